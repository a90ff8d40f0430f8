//! The type `numeric` without a declared scale, in which each value has its own number of places.
//!
//! Columns, constants, and their sums and products have one scale for all rows, so they stay Arrow's decimals, which are
//! faster. Any other exact number is a struct with one binary field: two bytes of the scale, and the digits in two's
//! complement, both little-endian. DataFusion converts no struct by itself, so a use that has no rule is an error.

mod number;
mod powers;
mod rules;
mod totals;

use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::{
    Array as _, ArrayRef, AsArray as _, BinaryBuilder, ListArray, StringArray, StructArray,
};
use datafusion::arrow::datatypes::DataType::{self, Binary, Decimal128, Float32, Float64, List, Struct, Utf8};
use datafusion::arrow::datatypes::{Decimal128Type, Field, Fields, Float64Type};
use datafusion::common::Result;
use num_bigint::BigInt;

use self::number::Number;
pub(super) use self::rules::{
    arithmetic, as_decimal, distinct_items, extreme, negated, with_first_scale, with_scale_of,
};
pub(super) use self::totals::Total;
use super::casts::strict;
use super::kernel::each;
use super::names::SEPARATOR;
use super::operators::scale;
use super::output::to_text;
use super::zone::Zone;

static FIELDS: LazyLock<Fields> =
    LazyLock::new(|| vec![Field::new(format!("numeric{SEPARATOR}"), Binary, true)].into());

pub fn numeric_type() -> DataType {
    Struct(FIELDS.clone())
}

pub(super) fn is_numeric(of: &DataType) -> bool {
    matches!(of, Struct(fields) if *fields == *FIELDS)
}

pub(super) fn is_exact(of: &DataType) -> bool {
    is_numeric(of) || scale(of).is_some()
}

pub(super) fn is_number(of: &DataType) -> bool {
    is_numeric(of) || of.is_numeric()
}

/// Returns whether these are exact numbers of which some would gain places in a common decimal type.
pub(super) fn have_own_scales(types: &[DataType]) -> bool {
    let known = || types.iter().filter(|of| !of.is_null());
    known().all(is_exact) && (known().any(is_numeric) || known().map(scale).min() != known().map(scale).max())
}

/// Returns the common type of such numbers, or of arrays of them.
pub(super) fn with_own_scales(types: &[DataType]) -> Option<DataType> {
    let element = |of: &DataType| if let List(items) = of { Some(items.data_type().clone()) } else { None };
    match types.iter().filter(|of| !of.is_null()).map(element).collect::<Option<Vec<_>>>() {
        Some(elements) => have_own_scales(&elements).then(|| DataType::new_list(numeric_type(), true)),
        None => have_own_scales(types).then(numeric_type),
    }
}

/// Converts numbers or their texts.
pub(super) fn from(array: &ArrayRef) -> Result<ArrayRef> {
    stored(numbers(array)?)
}

/// Returns the texts of numbers, rounded if a scale is given.
pub(super) fn texts(array: &ArrayRef, scale: Option<i8>) -> Result<StringArray> {
    let text = |number: Number| number.rounded(scale.map_or(number.scale, i32::from)).to_string();
    Ok(numbers(array)?.into_iter().map(|number| number.map(text)).collect())
}

/// Returns the type that has `other` in the place of `numeric`, also within arrays and rows.
pub(super) fn replaced(of: &DataType, other: &DataType) -> DataType {
    let within = |field: &Arc<Field>| Arc::new(Field::clone(field).with_data_type(replaced(field.data_type(), other)));
    match of {
        _ if is_numeric(of) => other.clone(),
        List(items) => List(within(items)),
        Struct(fields) => Struct(fields.iter().map(within).collect()),
        _ => of.clone(),
    }
}

pub(super) fn has_numeric(of: &DataType) -> bool {
    replaced(of, &Utf8) != *of
}

/// Replaces each `numeric`, also within arrays and rows, with a text that compares as its value does.
pub(super) fn keys(array: &ArrayRef) -> Result<ArrayRef> {
    Ok(match replaced(array.data_type(), &Utf8) {
        same if same == *array.data_type() => array.clone(),
        List(field) => {
            let (_, offsets, items, nulls) = array.as_list::<i32>().clone().into_parts();
            Arc::new(ListArray::try_new(field, offsets, keys(&items)?, nulls)?)
        }
        Struct(fields) => {
            let columns = array.as_struct().columns().iter().map(keys).collect::<Result<_>>()?;
            Arc::new(StructArray::try_new(fields, columns, array.nulls().cloned())?)
        }
        _ => Arc::new(numbers(array)?.iter().map(|one| one.as_ref().map(Number::key)).collect::<StringArray>()),
    })
}

fn numbers(array: &ArrayRef) -> Result<Vec<Option<Number>>> {
    match array.data_type() {
        of if is_numeric(of) => {
            let read = |(row, bytes): (usize, Option<&[u8]>)| {
                let (scale, digits) = bytes.filter(|_| array.is_valid(row))?.split_first_chunk()?;
                let digits = match digits.try_into() {
                    Ok(small) => i128::from_le_bytes(small).into(),
                    Err(_) => BigInt::from_signed_bytes_le(digits),
                };
                Some(Number { digits, scale: u16::from_le_bytes(*scale).into() })
            };
            Ok(array.as_struct().column(0).as_binary::<i32>().iter().enumerate().map(read).collect())
        }
        Decimal128(_, scale) => {
            let number = |digits: i128| Number::new(digits, (*scale).into());
            Ok(array.as_primitive::<Decimal128Type>().iter().map(|digits| digits.map(number)).collect())
        }
        of if of.is_integer() || of.is_null() => numbers(&strict(array, &Decimal128(38, 0))?),
        of @ (Float32 | Float64) => {
            // Only the digits count that the type always keeps.
            let places = if *of == Float32 { 5 } else { 14 };
            let number = |float: f64| Ok(Number::parse(&format!("{float:.places$e}"))?.trimmed());
            each(strict(array, &Float64)?.as_primitive::<Float64Type>(), number)
        }
        _ => each(&to_text(array, &Zone::default())?, Number::parse),
    }
}

fn stored(numbers: Vec<Option<Number>>) -> Result<ArrayRef> {
    let (mut values, mut bytes) = (BinaryBuilder::with_capacity(numbers.len(), 18 * numbers.len()), Vec::new());
    for number in numbers {
        let Some(number) = number else {
            values.append_null();
            continue;
        };
        number.check_size()?;
        bytes.clear();
        bytes.extend((number.scale as u16).to_le_bytes());
        match i128::try_from(&number.digits) {
            Ok(small) => bytes.extend(small.to_le_bytes()),
            Err(_) => bytes.extend(number.digits.to_signed_bytes_le()),
        }
        values.append_value(&bytes);
    }
    let values = values.finish();
    let nulls = values.nulls().cloned();
    Ok(Arc::new(StructArray::try_new(FIELDS.clone(), vec![Arc::new(values)], nulls)?))
}
