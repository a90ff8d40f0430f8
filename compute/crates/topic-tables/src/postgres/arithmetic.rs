//! Arithmetic that fails where DataFusion's would wrap around, cut digits or give infinity.

use std::sync::Arc;

use chrono::{Datelike as _, NaiveDateTime};
use datafusion::arrow::array::{AsArray as _, Decimal128Array, Float64Array, IntervalMonthDayNanoArray};
use datafusion::arrow::compute::kernels::numeric;
use datafusion::arrow::datatypes::{
    DataType, Decimal128Type, Float64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, i256,
};
use datafusion::common::{exec_datafusion_err, exec_err};
use datafusion::logical_expr::{Expr, Operator};

use super::casts::{INTERVAL, NUMERIC_SCALE, micros, strict};
use super::intervals::from_fractions;
use super::kernel::{kernel, pairwise};
use super::zone::{DAY_MICROS, calendar};

/// A decimal result that has to be rounded must keep at least ten digits.
const MIN_ROUNDED: u128 = 1_000_000_000;

/// Adds, subtracts or multiplies integers of the type `of`.
pub(super) fn integers(operator: Operator, operands: Vec<Expr>, of: DataType) -> Expr {
    let (name, compute): (_, fn(&_, &_) -> _) = match operator {
        Operator::Plus => ("add", |a, b| numeric::add(a, b)),
        Operator::Minus => ("subtract", |a, b| numeric::sub(a, b)),
        _ => ("multiply", |a, b| numeric::mul(a, b)),
    };
    kernel(name, operands, of.clone(), move |arrays| {
        compute(&strict(&arrays[0], &of)?, &strict(&arrays[1], &of)?)
            .map_err(|_| exec_datafusion_err!("integer out of range: cast an operand to bigint or numeric"))
    })
}

/// Computes with two floats, or with one twice. The result must be finite if the operands are.
pub(super) fn floats(name: &'static str, operands: Vec<Expr>, compute: fn(f64, f64) -> f64) -> Expr {
    kernel(name, operands, DataType::Float64, move |arrays| {
        let [left, right] = [0, arrays.len() - 1].map(|index| strict(&arrays[index], &DataType::Float64));
        let checked = |a: f64, b: f64| match compute(a, b) {
            result if result.is_normal() => Ok(result),
            _ if name == "divide" && b == 0.0 && !a.is_nan() => exec_err!("division by zero"),
            // Arrow would sort a NaN that has a sign before all numbers.
            result if !a.is_finite() || !b.is_finite() => Ok(if result.is_nan() { f64::NAN } else { result }),
            0.0 if a != 0.0 && b != 0.0 && ["multiply", "divide", "exp", "power"].contains(&name) => {
                exec_err!("the result of {name} is too small for a float")
            }
            result if result.is_finite() => Ok(result),
            _ => exec_err!("an argument of {name} is out of range"),
        };
        let results: Float64Array =
            pairwise(left?.as_primitive::<Float64Type>(), right?.as_primitive::<Float64Type>(), checked)?;
        Ok(Arc::new(results))
    })
}

/// Multiplies or divides decimals or integers with the given scales.
pub(super) fn decimals(operator: Operator, operands: Vec<Expr>, scales: [i8; 2]) -> Expr {
    let (is_product, [left_scale, right_scale]) = (operator == Operator::Multiply, scales);
    let max_scale = NUMERIC_SCALE.max(left_scale).max(right_scale);
    let scale = if is_product { max_scale.min(left_scale + right_scale) } else { max_scale };
    let compute = move |a: i128, b: i128| {
        let (wide_a, wide_b) = (i256::from_i128(a), i256::from_i128(b));
        if is_product {
            return rounded_quotient(wide_a * wide_b, power_of_ten(left_scale + right_scale - scale)?);
        }
        // A quotient has 16 significant digits or more, which PostgreSQL estimates from groups of four digits.
        let ((weight_a, first_a), (weight_b, first_b)) = (first_group(a, left_scale), first_group(b, right_scale));
        let places = 16 - 4 * (weight_a - weight_b - i32::from(first_a <= first_b));
        let places = places.clamp(left_scale.max(right_scale).into(), scale.into()) as i8;
        let dividend = wide_a.checked_mul(power_of_ten(places + right_scale - left_scale)?)?;
        rounded_quotient(dividend, wide_b)?.checked_mul(power_of_ten(scale - places)?)
    };
    let is_exact = move |a: i128, b: i128, result: i128| {
        let [a, b, result] = [a, b, result].map(i256::from_i128);
        let shifted = |number: i256, places| number.checked_mul(power_of_ten(places)?);
        match is_product {
            true => {
                left_scale + right_scale == scale || shifted(result, left_scale + right_scale - scale) == Some(a * b)
            }
            false => shifted(a, scale + right_scale - left_scale) == Some(result * b),
        }
    };
    kernel(if is_product { "multiply" } else { "divide" }, operands, DataType::Decimal128(38, scale), move |arrays| {
        let [left, right] = [0, 1].map(|index| strict(&arrays[index], &DataType::Decimal128(38, scales[index])));
        let checked = |a, b| match compute(a, b).and_then(i256::to_i128) {
            Some(result) if result.unsigned_abs() < MIN_ROUNDED && !is_exact(a, b, result) => {
                exec_err!("a numeric result needs more than {scale} decimal places: cast an operand to float8")
            }
            Some(result) if result.unsigned_abs() < 10_u128.pow(38) => Ok(result),
            _ if b == 0 => exec_err!("division by zero"),
            _ => exec_err!("a numeric result has more than 38 digits: cast an operand to float8"),
        };
        let results: Decimal128Array =
            pairwise(left?.as_primitive::<Decimal128Type>(), right?.as_primitive::<Decimal128Type>(), checked)?;
        Ok(Arc::new(results.with_precision_and_scale(38, scale)?))
    })
}

fn power_of_ten(exponent: i8) -> Option<i256> {
    i256::from_i128(10).checked_pow(exponent.try_into().ok()?)
}

/// Rounds a half away from zero.
fn rounded_quotient(dividend: i256, divisor: i256) -> Option<i256> {
    dividend.checked_add((divisor.wrapping_abs() >> 1_u8) * dividend.signum())?.checked_div(divisor)
}

/// Returns the exponent and the value of the first digit of a decimal in base 10 000.
fn first_group(unscaled: i128, scale: i8) -> (i32, u128) {
    let digits = unscaled.unsigned_abs();
    let Some(magnitude) = digits.checked_ilog10() else { return (0, 0) };
    let weight = (magnitude as i32 - i32::from(scale)).div_euclid(4);
    let shift = weight * 4 + i32::from(scale);
    let factor = 10_u128.pow(shift.unsigned_abs());
    (weight, if shift < 0 { digits * factor } else { digits / factor })
}

/// Multiplies or divides an interval by a float.
pub(super) fn scaled_interval(operator: Operator, interval: Expr, factor: Expr) -> Expr {
    let scaled = move |one: IntervalMonthDayNano, factor: f64| {
        let apply = |part: f64| if operator == Operator::Divide { part / factor } else { part * factor };
        from_fractions([one.months.into(), one.days.into(), (one.nanoseconds / 1000) as f64].map(apply))
            .ok_or_else(|| exec_datafusion_err!("interval out of range"))
    };
    kernel(format!("interval{operator}"), vec![interval, factor], INTERVAL, move |arrays| {
        let (intervals, factors) = (arrays[0].as_primitive::<IntervalMonthDayNanoType>(), &arrays[1]);
        let results: IntervalMonthDayNanoArray = pairwise(intervals, factors.as_primitive::<Float64Type>(), scaled)?;
        Ok(Arc::new(results))
    })
}

/// Subtracts local times field by field.
pub(super) fn age(end: Expr, start: Expr) -> Expr {
    let between = |end: i64, start: i64| {
        let (late, early) = (calendar(end.max(start))?, calendar(end.min(start))?);
        let month = |time: NaiveDateTime| time.year() * 12 + time.month() as i32;
        let days = late.day() as i32 - early.day() as i32 - i32::from(late.time() < early.time());
        let age = IntervalMonthDayNano::new(
            month(late) - month(early) - i32::from(days < 0),
            days + if days < 0 { early.num_days_in_month().into() } else { 0 },
            (end.abs_diff(start) % DAY_MICROS as u64) as i64 * 1000,
        );
        Ok(if end < start { age.wrapping_neg() } else { age })
    };
    kernel("age", vec![end, start], INTERVAL, move |arrays| {
        let ages: IntervalMonthDayNanoArray = pairwise(&micros(&arrays[0])?, &micros(&arrays[1])?, between)?;
        Ok(Arc::new(ages))
    })
}
