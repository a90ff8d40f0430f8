//! Arithmetic that fails where DataFusion's would wrap around, cut digits or give infinity.

use std::sync::Arc;

use chrono::{Datelike as _, Months, NaiveDateTime};
use datafusion::arrow::array::{AsArray as _, Decimal128Array, Float64Array, IntervalMonthDayNanoArray};
use datafusion::arrow::compute::kernels::numeric;
use datafusion::arrow::datatypes::{
    DataType, Decimal128Type, Float64Type, IntervalMonthDayNano, IntervalMonthDayNanoType,
};
use datafusion::common::{exec_datafusion_err, exec_err};
use datafusion::logical_expr::{Expr, Operator};

use super::casts::{INTERVAL, from_micros, micros, strict, timestamptz};
use super::intervals::from_fractions;
use super::kernel::{kernel, pairwise};
use super::zone::{DAY_MICROS, Zone, calendar};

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

/// Multiplies decimals or integers with the given scales.
pub(super) fn decimal_product(operands: Vec<Expr>, scales: [i8; 2]) -> Expr {
    let of = DataType::Decimal128(38, scales[0] + scales[1]);
    kernel("multiply", operands, of.clone(), move |arrays| {
        let [left, right] = [0, 1].map(|index| strict(&arrays[index], &DataType::Decimal128(38, scales[index])));
        let checked = |a: i128, b: i128| match a.checked_mul(b) {
            Some(product) if product.unsigned_abs() < 10_u128.pow(38) => Ok(product),
            _ => exec_err!("a product has more than 38 digits: cast an operand to plain numeric"),
        };
        let results: Decimal128Array =
            pairwise(left?.as_primitive::<Decimal128Type>(), right?.as_primitive::<Decimal128Type>(), checked)?;
        Ok(Arc::new(results.with_data_type(of.clone())))
    })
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

/// Adds an interval to an instant, or subtracts it. Months and days count by the calendar of the zone.
pub(super) fn shifted(time: Expr, operator: Operator, interval: Expr, zone: Zone) -> Expr {
    let name = format!("instant[{operator}, {}]", zone.name());
    let shift = move |mut time: i64, by: IntervalMonthDayNano| {
        let by = if operator == Operator::Minus { by.checked_neg()? } else { by };
        if by.months != 0 {
            let (local, months) = (calendar(zone.local(time).ok()?).ok()?, Months::new(by.months.unsigned_abs()));
            let local = if by.months < 0 { local.checked_sub_months(months) } else { local.checked_add_months(months) };
            time = zone.instant(local?.and_utc().timestamp_micros()).ok()?;
        }
        if by.days != 0 {
            time = zone.instant(zone.local(time).ok()?.checked_add(DAY_MICROS.checked_mul(by.days.into())?)?).ok()?;
        }
        time.checked_add(by.nanoseconds / 1000)
    };
    kernel(name, vec![time, interval], timestamptz(), move |arrays| {
        let checked = |time, by| shift(time, by).ok_or_else(|| exec_datafusion_err!("timestamp out of range"));
        let intervals = arrays[1].as_primitive::<IntervalMonthDayNanoType>();
        from_micros(pairwise(&micros(&arrays[0])?, intervals, checked)?, &timestamptz())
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
