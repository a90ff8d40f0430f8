//! Values as the text that PostgreSQL prints for them.

use std::fmt::{Display, LowerExp};

use chrono::Datelike as _;
use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, StringArray};
use datafusion::arrow::datatypes::{
    DataType, Float32Type, Float64Type, IntervalMonthDayNano, IntervalMonthDayNanoType,
};
use datafusion::common::Result;

use super::arrays::is_flat;
use super::casts::{INTERVAL, convert, micros, strict};
use super::json::{self, Json};
use super::kernel::each;
use super::numeric::{self, is_numeric};
use super::types::{is_row, textual_type};
use super::zone::{DAY_MICROS, SECOND_MICROS, Zone, calendar};
use crate::text;

/// Formats each value. What PostgreSQL has no type for becomes JSON.
pub fn to_text(array: &ArrayRef, zone: &Zone) -> Result<StringArray> {
    match array.data_type() {
        DataType::Dictionary(_, values) => to_text(&strict(array, values)?, zone),
        DataType::Boolean => each(array.as_boolean(), |flag| Ok(if flag { "t" } else { "f" })),
        DataType::Float32 => each(array.as_primitive::<Float32Type>(), |number| Ok(float(number, 6))),
        DataType::Float64 => each(array.as_primitive::<Float64Type>(), |number| Ok(float(number, 15))),
        of if is_numeric(of) || matches!(of, DataType::Decimal128(..)) => numeric::texts(array, None),
        DataType::Date32 => each(&micros(array)?, |time| Ok(timestamp(time, "")?.replace(" 00:00:00", ""))),
        DataType::Timestamp(_, None) => each(&micros(array)?, |time| timestamp(time, "")),
        DataType::Timestamp(..) => {
            each(&micros(array)?, |time| timestamp(zone.local(time)?, &offset(zone.offset(time)?)))
        }
        DataType::Time32(_) | DataType::Time64(_) => each(&micros(array)?, |time| Ok(clock(time))),
        DataType::Interval(_) | DataType::Duration(_) => {
            each(convert(array, &INTERVAL, zone)?.as_primitive::<IntervalMonthDayNanoType>(), |one| Ok(interval(one)))
        }
        of if Json::of(of).is_some() => Ok(json::texts(array).collect()),
        of if is_row(of) => {
            let columns = array.as_struct().columns().iter().map(|column| to_text(column, zone));
            let columns = columns.collect::<Result<Vec<_>>>()?;
            each((0..array.len()).map(|row| array.is_valid(row).then_some(row)), |row| {
                let fields = columns.iter().map(|column| field(column.is_valid(row).then(|| column.value(row))));
                Ok(format!("({})", fields.collect::<Vec<_>>().join(",")))
            })
        }
        of @ DataType::List(_) if is_flat(of) || textual_type(of).is_some() => {
            each(array.as_list::<i32>().iter(), |items| {
                Ok(format!("{{{}}}", to_text(&items, zone)?.iter().map(element).collect::<Vec<_>>().join(",")))
            })
        }
        bytes if bytes.is_binary() => each(&text::to_text(array)?, |digits| Ok(format!("\\x{digits}"))),
        plain if plain.is_string() || plain.is_integer() => Ok(strict(array, &DataType::Utf8)?.as_string().clone()),
        _ => Ok(text::to_text(array)?),
    }
}

/// Removes the zeros at the end of a number that has a decimal point.
fn without_zeros(digits: &str) -> &str {
    digits.trim_end_matches('0').trim_end_matches('.')
}

fn float(number: impl Display + LowerExp, max_digits: i32) -> String {
    let scientific = format!("{number:e}");
    match scientific.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((_, exponent)) if (-4..max_digits).contains(&exponent) => number.to_string(),
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
        None => scientific.replace("inf", "Infinity"),
    }
}

fn timestamp(local: i64, offset: &str) -> Result<String> {
    let (date, time) = (calendar(local)?, clock(local.rem_euclid(DAY_MICROS)));
    let (is_ad, year) = date.year_ce();
    Ok(format!("{year:04}-{:02}-{:02} {time}{offset}{}", date.month(), date.day(), if is_ad { "" } else { " BC" }))
}

pub(super) fn offset(micros: i64) -> String {
    format!("{}{}", if micros < 0 { '-' } else { '+' }, clock(micros.abs()).trim_end_matches(":00"))
}

fn clock(micros: i64) -> String {
    let (seconds, fraction) = (micros / SECOND_MICROS, micros % SECOND_MICROS);
    without_zeros(&format!("{:02}:{:02}:{:02}.{fraction:06}", seconds / 3600, seconds / 60 % 60, seconds % 60)).into()
}

fn interval(IntervalMonthDayNano { months, days, nanoseconds }: IntervalMonthDayNano) -> String {
    // A positive part has its sign if it follows a negative one.
    let (mut parts, mut plus) = (Vec::new(), "");
    for (count, unit) in [(months / 12, "year"), (months % 12, "mon"), (days, "day")] {
        if count != 0 {
            let plural = if count == 1 { "" } else { "s" };
            parts.push(format!("{}{count} {unit}{plural}", if count > 0 { plus } else { "" }));
            plus = if count < 0 { "+" } else { "" };
        }
    }
    if nanoseconds != 0 || parts.is_empty() {
        parts.push(format!("{}{}", if nanoseconds < 0 { "-" } else { plus }, clock((nanoseconds / 1000).abs())));
    }
    parts.join(" ")
}

fn field(text: Option<&str>) -> String {
    let is_special = |letter: char| letter.is_ascii_whitespace() || "(),\"\\\x0b".contains(letter);
    match text {
        Some(text) if text.is_empty() || text.contains(is_special) => {
            format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\"\""))
        }
        other => other.unwrap_or_default().to_owned(),
    }
}

fn element(text: Option<&str>) -> String {
    let is_special = |letter: char| letter.is_ascii_whitespace() || "{},\"\\\x0b".contains(letter);
    match text {
        None => "NULL".to_owned(),
        Some(text) if text.is_empty() || text.eq_ignore_ascii_case("null") || text.contains(is_special) => {
            format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
        }
        Some(text) => text.to_owned(),
    }
}
