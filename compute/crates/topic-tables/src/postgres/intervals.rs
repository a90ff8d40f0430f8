//! Reads and adds up intervals as PostgreSQL does.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray as _, IntervalMonthDayNanoArray};
use datafusion::arrow::datatypes::{
    DataType, Decimal128Type, Int64Type, IntervalMonthDayNano, IntervalMonthDayNanoType,
};
use datafusion::common::exec_datafusion_err;
use datafusion::logical_expr::Expr;
use datafusion::sql::sqlparser::ast::DateTimeField::{self, Day, Hour, Minute, Month, Year};

use super::casts::INTERVAL;
use super::kernel::{each, kernel};
use super::zone::DAY_MICROS;

/// Gives each number of an interval its unit, which Arrow needs, and rounds where Arrow would cut.
pub(super) fn interval_in_words(text: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    let lacks_unit =
        |words: &[String]| words.last().is_some_and(|last| last.ends_with(|one: char| one.is_ascii_digit()));
    for word in text.to_ascii_lowercase().split_whitespace() {
        let (sign, digits) = word.strip_prefix('-').map_or(("", word.trim_start_matches('+')), |digits| ("-", digits));
        if word.contains(':') {
            words.extend(lacks_unit(&words).then(|| "days".to_owned()));
            // Only seconds have a fraction, so `1:30.5` has no hours.
            let skipped = usize::from(word.contains('.') && word.matches(':').count() == 1);
            for (count, unit) in digits.splitn(3, ':').zip(["hours", "minutes", "seconds"].into_iter().skip(skipped)) {
                words.extend([format!("{sign}{count}"), unit.to_owned()]);
            }
        } else {
            words.push(format!("{sign}{digits}"));
        }
    }
    words.extend(lacks_unit(&words).then(|| "seconds".to_owned()));
    for at in 1..words.len() {
        let Some((_, places)) = words[at - 1].split_once('.') else { continue };
        match words[at - 1].parse::<f64>() {
            Ok(years) if words[at].starts_with('y') => {
                // This is a little more than the whole months, to which Arrow cuts it.
                words[at - 1] = format!("{:.3}", ((years * 12.0).round_ties_even() + 0.1_f64.copysign(years)) / 12.0);
            }
            Ok(seconds) if words[at].starts_with('s') && places.len() > 6 => words[at - 1] = format!("{seconds:.6}"),
            _ => {}
        }
    }
    words.join(" ")
}

/// Returns the number of `interval '1.5' hour`, which has nothing smaller than its field.
pub(super) fn whole_count(text: &str, field: &DateTimeField) -> Option<String> {
    let count: f64 = text.trim().parse().ok()?;
    match field {
        Year => Some(((count * 12.0).round_ties_even() / 12.0).trunc().to_string()),
        Month | Day | Hour | Minute => Some(count.trunc().to_string()),
        _ => None,
    }
}

/// Adds up months, days and time separately, and divides them by `count`. `sum` gives the aggregate of one of them.
pub(super) fn divided_sum(interval: &Expr, sum: impl Fn(Expr) -> Expr, count: Expr) -> Expr {
    const PART: DataType = DataType::Decimal128(19, 0);
    let part = |index: usize| {
        kernel(format!("interval_part[{index}]"), vec![interval.clone()], PART, move |arrays| {
            let part = |one: IntervalMonthDayNano| [one.months.into(), one.days.into(), one.nanoseconds.into()][index];
            let parts = arrays[0].as_primitive::<IntervalMonthDayNanoType>().unary::<_, Decimal128Type>(part);
            Ok(Arc::new(parts.with_data_type(PART)))
        })
    };
    kernel("interval_of_parts", (0..3).map(part).map(sum).chain([count]).collect(), INTERVAL, |arrays| {
        let interval = |row| {
            let [months, days, time] = [0, 1, 2].map(|index| arrays[index].as_primitive::<Decimal128Type>().value(row));
            match arrays[3].as_primitive::<Int64Type>().value(row) {
                1 => Some(IntervalMonthDayNano::new(
                    months.try_into().ok()?,
                    days.try_into().ok()?,
                    time.try_into().ok()?,
                )),
                count => from_fractions([months, days, time / 1000].map(|sum| sum as f64 / count as f64)),
            }
        };
        let rows = (0..arrays[0].len()).map(|row| arrays[0].is_valid(row).then_some(row));
        let too_long = || exec_datafusion_err!("interval out of range: add up extract(epoch from …) instead");
        Ok(Arc::new(each::<_, _, IntervalMonthDayNanoArray>(rows, |row| interval(row).ok_or_else(too_long))?))
    })
}

/// A fraction of a month becomes days, and one of a day becomes time. Returns `None` if a part is out of range.
pub(super) fn from_fractions([months, days, micros]: [f64; 3]) -> Option<IntervalMonthDayNano> {
    let days = days + (months.fract() * 30e6).round() / 1e6;
    let time = (micros + (days.fract() * DAY_MICROS as f64).round_ties_even()).round_ties_even();
    (months.abs() < 2e9 && days.abs() < 2e9 && time.abs() < 9e15)
        .then(|| IntervalMonthDayNano::new(months as i32, days as i32, time as i64 * 1000))
}
