//! Plans the functions and operators of arrays.

use std::sync::Arc;

use chrono::Datelike as _;
use datafusion::arrow::array::{AsArray as _, ListArray};
use datafusion::arrow::datatypes::DataType::{self, Date32, Float64, Int32, Int64, List, Timestamp, Utf8};
use datafusion::arrow::datatypes::{Field, TimeUnit};
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::functions::expr_fn as built_in;
use datafusion::functions_nested::expr_fn as arrays;
use datafusion::logical_expr::Operator::StringConcat;
use datafusion::logical_expr::{Expr, cast, lit, when};

use super::casts::{INTERVAL, micros, timestamptz};
use super::comparisons::By;
use super::kernel::kernel;
use super::numeric::{has_numeric, have_own_scales, is_numeric, numeric_type};
use super::operators::{Scope, constant, take};
use super::output::to_text;
use super::zone::{DAY_MICROS, LAST_LISTED_YEAR, calendar};
use crate::text::is_text;

impl Scope<'_> {
    pub(super) fn array_function(
        &self,
        name: &str,
        arguments: &mut [Expr],
        types: &[DataType],
    ) -> Result<Option<Expr>> {
        let to = |argument: &mut Expr, to: &DataType| self.cast(take(argument), to);
        if ["||", "array_append", "array_cat", "array_position", "array_prepend", "array_remove", "array_replace"]
            .contains(&name)
        {
            self.unify_elements(arguments, types)?;
        }
        Ok(Some(match (name, &mut *arguments) {
            ("||", [array, more]) if constant(more).is_some_and(|text| text.starts_with('{')) => {
                arrays::array_concat(vec![take(array), to(more, &types[0])?])
            }
            ("||", [array, Expr::Literal(ScalarValue::Null, _)] | [Expr::Literal(ScalarValue::Null, _), array]) => {
                take(array)
            }
            ("series_bound", [bound]) => match &types[0] {
                Timestamp(_, None) => cast(take(bound), Timestamp(TimeUnit::Nanosecond, None)),
                Timestamp(..) | Date32 => cast(
                    self.series_bound(to(bound, &timestamptz())?),
                    Timestamp(TimeUnit::Nanosecond, Some(self.zone.name().into())),
                ),
                Utf8 => to(bound, &INTERVAL)?,
                Int32 => cast(take(bound), Int64),
                _ => take(bound),
            },
            ("array_of" | "item_of", [array, item])
                if types.iter().any(has_numeric) || types[1].is_decimal() && !matches!(types[0], List(_)) =>
            {
                let of = if types.iter().any(|of| element(of).is_floating()) { Float64 } else { numeric_type() };
                let mut side =
                    if name == "item_of" { to(item, &of)? } else { to(array, &DataType::new_list(of, true))? };
                self.use_keys(By::Equality, [&mut side])?;
                side
            }
            ("item_of", [_, item]) => take(item),
            ("array_of", [array, _]) if matches!(array, Expr::Literal(..) | Expr::Placeholder(_)) => {
                let item = if types[1].is_null() || is_text(&types[1]) { Utf8 } else { types[1].clone() };
                if let List(_) = types[0] { take(array) } else { to(array, &DataType::new_list(item, true))? }
            }
            ("array_of", [array, _]) => take(array),
            // DataFusion counts a negative index from the end.
            ("subscript", [_, index]) if matches!(types[0], List(_)) && types[1].is_integer() => {
                *index = built_in::greatest(vec![take(index), lit(0_i64)]);
                return Ok(None);
            }
            ("subscript", [array, first, last, _]) if matches!(types[0], List(_)) => {
                *array = when(first.clone().is_not_null().and(last.clone().is_not_null()), take(array)).end()?;
                *first = built_in::greatest(vec![take(first), lit(1_i64)]);
                *last = built_in::greatest(vec![take(last), lit(0_i64)]);
                return Ok(None);
            }
            ("array_length", all @ [_, _]) => {
                let length = datafusion::functions_nested::length::array_length_udf().call(all.to_vec());
                built_in::nullif(cast(length, Int32), lit(0))
            }
            // NULL is equal to no element.
            ("&&" | "@>", [array, other]) => {
                self.unify(&mut [&mut *array, &mut *other])?;
                let test = if name == "&&" { arrays::array_has_any } else { arrays::array_has_all };
                let are_known = array.clone().is_not_null().and(other.clone().is_not_null());
                when(are_known, test(arrays::array_compact(take(array)), take(other))).end()?
            }
            ("array_replace", all) => datafusion::functions_nested::replace::array_replace_all_udf().call(all.to_vec()),
            ("array_remove", [array, item]) => match item.as_literal().map(ScalarValue::is_null) {
                Some(true) => arrays::array_compact(take(array)),
                Some(false) => arrays::array_remove_all(take(array), take(item)),
                None => when(item.clone().is_null(), arrays::array_compact(array.clone()))
                    .otherwise(arrays::array_remove_all(take(array), take(item)))?,
            },
            ("array_to_string", [array, ..]) if is_flat(&types[0]) => {
                let zone = self.zone.clone();
                *array = kernel("printed_items", vec![take(array)], DataType::new_list(Utf8, true), move |arrays| {
                    let (_, offsets, items, nulls) = arrays[0].as_list::<i32>().clone().into_parts();
                    let field = Arc::new(Field::new_list_field(Utf8, true));
                    Ok(Arc::new(ListArray::try_new(field, offsets, Arc::new(to_text(&items, &zone)?), nulls)?))
                });
                return Ok(None);
            }
            ("array_dims", [array]) => {
                let lengths = arrays::array_to_string(arrays::array_dims(take(array)), lit("][1:"));
                self.binary(self.binary(lit("[1:"), StringConcat, lengths)?, StringConcat, lit("]"))?
            }
            ("array_ndims", [array]) => cast(arrays::cardinality(arrays::array_dims(take(array))), Int32),
            ("cardinality", [array]) => cast(arrays::cardinality(take(array)), Int32),
            ("array_position", [array, item]) => {
                cast(arrays::array_position(take(array), take(item), lit(1_i64)), Int32)
            }
            _ => return self.time_function(name, arguments, types),
        }))
    }

    /// Lets the numbers keep their places, both in arrays and beside them.
    fn unify_elements(&self, arguments: &mut [Expr], types: &[DataType]) -> Result<()> {
        let elements: Vec<_> = types.iter().map(element).cloned().collect();
        let common = match have_own_scales(&elements) {
            true => numeric_type(),
            false if elements.iter().any(is_numeric) && elements.iter().any(DataType::is_floating) => Float64,
            false => return Ok(()),
        };
        for (argument, of) in arguments.iter_mut().zip(types).filter(|(_, of)| !of.is_null()) {
            let to = if let List(_) = of { DataType::new_list(common.clone(), true) } else { common.clone() };
            *argument = self.cast(take(argument), &to)?;
        }
        Ok(())
    }

    /// DataFusion computes the series, and knows summer time only for the listed years.
    fn series_bound(&self, bound: Expr) -> Expr {
        let zone = self.zone.clone();
        kernel("series_bound", vec![bound], timestamptz(), move |arrays| {
            for time in micros(&arrays[0])?.iter().flatten() {
                let is_other_season = |days: i64| zone.offset(time + days * DAY_MICROS).ok() != zone.offset(time).ok();
                if calendar(time)?.year() > LAST_LISTED_YEAR && [90, 180, 270].into_iter().any(is_other_season) {
                    return exec_err!(
                        "a series with summer time must end by {LAST_LISTED_YEAR}: cast its bounds to timestamp"
                    );
                }
            }
            Ok(arrays[0].clone())
        })
    }
}

pub(super) fn is_flat(of: &DataType) -> bool {
    matches!(of, List(items) if !items.data_type().is_nested() || is_numeric(items.data_type()))
}

fn element(of: &DataType) -> &DataType {
    if let List(items) = of { items.data_type() } else { of }
}
