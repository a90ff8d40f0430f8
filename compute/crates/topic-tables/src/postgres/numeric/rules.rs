//! Plans the operators and functions whose result is `numeric`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use datafusion::arrow::array::{AsArray as _, Decimal128Array, ListArray, ListBuilder, StringArray, StringBuilder};
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::DataType::{self, Decimal128, Int32, Utf8};
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::logical_expr::{Expr, Operator};
use parking_lot::Mutex;

use super::number::{MAX_DIGITS, Number, too_long};
use super::{is_exact, is_numeric, numbers, numeric_type, stored};
use crate::postgres::casts::strict;
use crate::postgres::kernel::{each, kernel};
use crate::postgres::operators::{Scope, constant};

type Compute = fn(&[Number]) -> Result<Number>;

impl Scope<'_> {
    /// Returns `None` if PostgreSQL computes the call with another type, or if Arrow's decimals give its answer.
    pub(in crate::postgres) fn numeric_function(
        &self,
        name: &str,
        arguments: &[Expr],
        types: &[DataType],
    ) -> Result<Option<Expr>> {
        let fits = |(argument, of): (&Expr, &DataType)| is_exact(of) || of.is_null() || constant(argument).is_some();
        let is_needed = match (name, arguments) {
            ("abs" | "ceiling" | "floor" | "round" | "trunc", [_])
            | ("round" | "trunc", [_, Expr::Literal(ScalarValue::Int64(Some(0..=18)), _)]) => is_numeric(&types[0]),
            ("div" | "log" | "round" | "trunc", [_, _]) | ("factorial", _) => true,
            _ => types.iter().any(|of| of.is_decimal() || is_numeric(of)),
        };
        let compute: Compute = match (name, arguments.len()) {
            _ if !is_needed || !arguments.iter().zip(types).all(fits) => return Ok(None),
            ("abs", 1) => |x| Ok(x[0].abs()),
            ("sign", 1) => |x| Ok(Number::new(x[0].signum(), 0)),
            ("ceiling", 1) => |x| Ok(x[0].whole_towards(1)),
            ("floor", 1) => |x| Ok(x[0].whole_towards(-1)),
            ("round", 1 | 2) => |x| Ok(x[0].rounded(x.get(1).map_or(Ok(0), small)?)),
            ("trunc", 1 | 2) => |x| Ok(x[0].truncated(x.get(1).map_or(Ok(0), small)?)),
            ("div", 2) => |x| x[0].whole_quotient(&x[1]),
            ("sqrt", 1) => |x| x[0].sqrt(),
            ("exp", 1) => |x| x[0].exp(),
            ("ln", 1) => |x| x[0].ln(),
            ("log" | "log10", 1) => |x| x[0].log(&Number::new(10, 0)),
            ("log", 2) => |x| x[1].log(&x[0]),
            ("pow" | "power", 2) => |x| x[0].power(&x[1]),
            ("factorial", 1) => |x| factorial(small(&x[0])?),
            ("width_bucket", 4) => |x| bucket(&x[0], &x[1], &x[2], &x[3]),
            _ => return Ok(None),
        };
        // This gives parameters their types.
        let typed = |(index, argument): (usize, &Expr)| match (name, index) {
            _ if !types[index].is_null() => Ok(argument.clone()),
            ("round" | "trunc", 1) | ("width_bucket", 3) | ("factorial", _) => self.cast(argument.clone(), &Int32),
            _ => self.cast(argument.clone(), &numeric_type()),
        };
        let result = computed(name, arguments.iter().enumerate().map(typed).collect::<Result<_>>()?, compute);
        Ok(Some(if name == "width_bucket" { self.cast(result, &Int32)? } else { result }))
    }
}

/// The operands can be any exact numbers.
pub(in crate::postgres) fn arithmetic(left: Expr, operator: Operator, right: Expr) -> Expr {
    let (name, compute): (_, Compute) = match operator {
        Operator::Plus => ("add", |x| Ok(&x[0] + &x[1])),
        Operator::Minus => ("subtract", |x| Ok(&x[0] - &x[1])),
        Operator::Multiply => ("multiply", |x| Ok(&x[0] * &x[1])),
        Operator::Divide => ("divide", |x| x[0].divided(&x[1])),
        _ => ("modulo", |x| x[0].remainder(&x[1])),
    };
    computed(name, vec![left, right], compute)
}

pub(in crate::postgres) fn negated(value: Expr) -> Expr {
    computed("negate", vec![value], |x| Ok(-&x[0]))
}

/// Gives each number the scale of the first equal one, so that a grouping set can compare the bytes.
pub(in crate::postgres) fn with_first_scale(value: Expr) -> Expr {
    let scales = Mutex::new(HashMap::new());
    kernel("first_scale", vec![value], numeric_type(), move |arrays| {
        let shown = |one: Number| Ok(one.truncated(*scales.lock().entry(one.key()).or_insert(one.scale)));
        stored(each(numbers(&arrays[0])?, shown)?)
    })
}

/// Gives the elements that equal `item` its scale, so that DataFusion finds them by their texts.
pub(in crate::postgres) fn with_scale_of(list: Expr, item: Expr) -> Expr {
    kernel("scale_of", vec![list, item], DataType::new_list(numeric_type(), true), |arrays| {
        let (field, offsets, elements, nulls) = arrays[0].as_list::<i32>().clone().into_parts();
        let mut elements = numbers(&elements)?;
        for (ends, item) in offsets.windows(2).zip(numbers(&arrays[1])?) {
            let key = item.as_ref().map(Number::key);
            let own = elements[ends[0] as usize..ends[1] as usize].iter_mut();
            own.filter(|one| one.as_ref().map(Number::key) == key).for_each(|one| one.clone_from(&item));
        }
        Ok(Arc::new(ListArray::try_new(field, offsets, stored(elements)?, nulls)?))
    })
}

/// Converts the key of a window to a type to which DataFusion can add the offset of `RANGE`.
pub(in crate::postgres) fn as_decimal(value: Expr) -> Expr {
    const SCALE: i8 = 24;
    kernel("decimal", vec![value], Decimal128(38, SCALE), |arrays| {
        let digits = |one: Number| match i128::try_from(one.digits_at(SCALE.into())) {
            Ok(digits) if one.scale <= SCALE.into() => Ok(digits),
            _ => exec_err!("the key of RANGE has too many digits: cast it, as in ::numeric(38, 6)"),
        };
        Ok(Arc::new(each::<_, _, Decimal128Array>(numbers(&arrays[0])?, digits)?.with_precision_and_scale(38, SCALE)?))
    })
}

/// Sorts the numbers in each list of texts, and keeps one of those that are equal.
pub(in crate::postgres) fn distinct_items(lists: Expr, order: SortOptions) -> Expr {
    kernel(format!("distinct[{order}]"), vec![lists], DataType::new_list(Utf8, true), move |arrays| {
        let mut results = ListBuilder::new(StringBuilder::new());
        for list in arrays[0].as_list::<i32>().iter() {
            let keyed = |one: Option<Number>| {
                let is_late = one.is_none() == (order.nulls_first == order.descending);
                ((is_late, one.as_ref().map(Number::key)), one.map(|one| one.to_string()))
            };
            results.append_option(list.as_ref().map(numbers).transpose()?.map(|all| {
                let sorted = all.into_iter().map(keyed).collect::<BTreeMap<_, _>>().into_values();
                if order.descending { sorted.rev().collect::<Vec<_>>() } else { sorted.collect() }
            }));
        }
        Ok(Arc::new(results.finish()))
    })
}

/// Applies `min` or `max` to texts that have each number after its key.
pub(in crate::postgres) fn extreme(value: Expr, aggregate: impl FnOnce(Expr) -> Expr) -> Expr {
    let rank = kernel("numeric_rank", vec![value], Utf8, |arrays| {
        Ok(Arc::new(each::<_, _, StringArray>(numbers(&arrays[0])?, |one| Ok(format!("{} {one}", one.key())))?))
    });
    kernel("ranked_numeric", vec![aggregate(rank)], numeric_type(), |arrays| {
        let number = |rank: &str| Number::parse(rank.split_once(' ').unwrap_or_default().1);
        stored(each(strict(&arrays[0], &Utf8)?.as_string::<i32>(), number)?)
    })
}

fn computed(name: &str, arguments: Vec<Expr>, compute: Compute) -> Expr {
    kernel(format!("numeric_{name}"), arguments, numeric_type(), move |arrays| {
        let (mut columns, mut operands) = (arrays.iter().map(numbers).collect::<Result<Vec<_>>>()?, Vec::new());
        let result = |row: usize| {
            operands.clear();
            operands.extend(columns.iter_mut().filter_map(|column| column[row].take()));
            (operands.len() == arrays.len()).then(|| compute(&operands)).transpose()
        };
        stored((0..arrays[0].len()).map(result).collect::<Result<_>>()?)
    })
}

/// Returns an argument on which the number of a result's digits depends.
fn small(number: &Number) -> Result<i32> {
    let count = i32::try_from(number.digits_at(0)).ok().filter(|count| (-MAX_DIGITS..=MAX_DIGITS).contains(count));
    count.map_or_else(too_long, Ok)
}

fn factorial(count: i32) -> Result<Number> {
    if count < 0 {
        return exec_err!("the factorial of a negative number is undefined");
    }
    Ok((1..=count).fold(Number::new(1, 0), |product, factor| &product * &Number::new(factor, 0)))
}

fn bucket(value: &Number, start: &Number, end: &Number, count: &Number) -> Result<Number> {
    let (offset, width) = (value - start, end - start);
    if count.signum() <= 0 || width.signum() == 0 {
        return exec_err!("width_bucket needs two different bounds and a positive count");
    } else if offset.signum() == -width.signum() {
        return Ok(Number::default());
    }
    Ok(Number::new((&offset * count).whole_quotient(&width)?.digits.min(count.digits_at(0)) + 1, 0))
}
