//! PostgreSQL's casts, which include how it reads constants and parameters from text.

use std::sync::Arc;

use chrono::{NaiveDate, NaiveTime};
use datafusion::arrow::array::{
    Array as _, ArrayRef, AsArray as _, BinaryArray, Float32Array, Int64Array, IntervalMonthDayNanoArray, ListArray,
    ListBuilder, StringArray, StringBuilder,
};
use datafusion::arrow::compute::kernels::cast_utils::string_to_time_nanoseconds;
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::TimeUnit::Microsecond;
use datafusion::arrow::datatypes::{
    DataType, Float64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit,
};
use datafusion::common::{Result, exec_datafusion_err, exec_err};

use super::intervals::interval_in_words;
use super::json::{self, Json};
use super::kernel::each;
use super::numeric::{self, is_numeric};
use super::operators::scale;
use super::output::to_text;
use super::zone::{DAY_MICROS, SECOND_MICROS, Zone};
use crate::decode::UTC;
use crate::text::is_text;

pub(super) const TIMESTAMP: DataType = DataType::Timestamp(Microsecond, None);
pub(super) const TIME: DataType = DataType::Time64(Microsecond);
pub(super) const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);
pub(super) const DURATION: DataType = DataType::Duration(Microsecond);

pub(super) fn timestamptz() -> DataType {
    DataType::Timestamp(Microsecond, Some(UTC.into()))
}

/// Casts each value. Local times are those of `zone`.
pub fn convert(array: &ArrayRef, to: &DataType, zone: &Zone) -> Result<ArrayRef> {
    use DataType::{Boolean, Date32, Decimal128, Duration, Float32, Float64, Interval, List, Time64, Timestamp, Utf8};
    let near: ArrayRef = match (array.data_type(), to) {
        (from, to) if from == to || from.is_null() => array.clone(),
        (from, to) if to.is_string() && *from != Boolean => Arc::new(to_text(array, zone)?),
        (_, to) if let Some(json) = Json::of(to) => json.parse(&to_text(array, zone)?)?,
        (from, to) if Json::of(from).is_some() => {
            let texts: ArrayRef = Arc::new(to_text(array, zone)?);
            if *to == Boolean && !json::texts(array).flatten().all(|text| ["true", "false"].contains(&text)) {
                return exec_err!("only true and false can be cast from JSON to boolean");
            }
            if to.is_integer() { strict(&texts, &Decimal128(38, 0))? } else { convert(&texts, to, zone)? }
        }
        (_, to) if is_numeric(to) => numeric::from(array)?,
        (_, Decimal128(_, scale @ ..0)) => {
            strict(&(Arc::new(numeric::texts(array, Some(*scale))?) as ArrayRef), &Decimal128(38, 0))?
        }
        (from, Decimal128(_, scale)) if from.is_floating() || is_text(from) => {
            Arc::new(numeric::texts(array, Some(*scale))?)
        }
        (from, to) if is_numeric(from) => parse(&numeric::texts(array, scale(to))?, to, zone)?,
        (Float64, Float32) => Arc::new(each::<_, _, Float32Array>(array.as_primitive::<Float64Type>(), |wide| {
            let narrow = wide as f32;
            let fits = (narrow.is_finite(), narrow == 0.0) == (wide.is_finite(), wide == 0.0);
            if fits { Ok(narrow) } else { exec_err!("{wide:e} is out of range for type real") }
        })?),
        (from, to) if is_text(from) => parse(strict(array, &Utf8)?.as_string(), to, zone)?,
        (List(_), List(field)) => {
            let lists = array.as_list::<i32>();
            let items = convert(lists.values(), field.data_type(), zone)?;
            Arc::new(ListArray::try_new(field.clone(), lists.offsets().clone(), items, lists.nulls().cloned())?)
        }
        (Float32 | Float64, to) if to.is_integer() => {
            let floats = strict(array, &Float64)?;
            Arc::new(floats.as_primitive::<Float64Type>().unary::<_, Float64Type>(f64::round_ties_even))
        }
        (Decimal128(..), to) if to.is_integer() => strict(array, &Decimal128(38, 0))?,
        // Arrow would round twice.
        (Decimal128(16.., 1..), Float32 | Float64) => strict(array, &Utf8)?,
        (Timestamp(_, Some(_)), Timestamp(_, None) | Date32 | Time64(_)) => {
            from_micros(each(&micros(array)?, |time| zone.local(time))?, &TIMESTAMP)?
        }
        (Timestamp(_, None) | Date32, Timestamp(_, Some(_))) => {
            from_micros(each(&micros(array)?, |time| zone.instant(time))?, &timestamptz())?
        }
        (Duration(_), Interval(_)) => Arc::new(each::<_, _, IntervalMonthDayNanoArray>(&micros(array)?, |length| {
            Ok(IntervalMonthDayNano::new(0, (length / DAY_MICROS) as i32, length % DAY_MICROS * 1000))
        })?),
        (Interval(_), Duration(_)) => {
            let length = |one: IntervalMonthDayNano| {
                let days = (i64::from(one.months) * 30 + i64::from(one.days)).checked_mul(DAY_MICROS);
                let length = days.and_then(|days| days.checked_add(one.nanoseconds / 1000));
                length.ok_or_else(|| exec_datafusion_err!("interval out of range"))
            };
            from_micros(each(strict(array, &INTERVAL)?.as_primitive::<IntervalMonthDayNanoType>(), length)?, &DURATION)?
        }
        _ => array.clone(),
    };
    strict(&near, to)
}

/// Arrow's cast, with an error instead of NULL for a value that does not fit.
pub(super) fn strict(array: &ArrayRef, to: &DataType) -> Result<ArrayRef> {
    Ok(cast_with_options(array, to, &CastOptions { safe: false, ..CastOptions::default() })?)
}

/// Returns dates, timestamps, times or durations as microseconds.
pub(super) fn micros(array: &ArrayRef) -> Result<Int64Array> {
    let same_kind = match array.data_type() {
        DataType::Time32(_) | DataType::Time64(_) => TIME,
        DataType::Duration(_) => DURATION,
        _ => TIMESTAMP,
    };
    Ok(strict(&strict(array, &same_kind)?, &DataType::Int64)?.as_primitive().clone())
}

pub(super) fn from_micros(values: Int64Array, to: &DataType) -> Result<ArrayRef> {
    strict(&(Arc::new(values) as ArrayRef), to)
}

/// Returns values that Arrow can cast to `to`.
fn parse(texts: &StringArray, to: &DataType, zone: &Zone) -> Result<ArrayRef> {
    let invalid =
        |text: &str, example: &str| exec_datafusion_err!("invalid input \"{text}\": write it as in {example}");
    Ok(match to {
        DataType::Timestamp(..) | DataType::Date32 => {
            let zone = matches!(to, DataType::Timestamp(_, Some(_))).then_some(zone);
            let time = |text| timestamp(text, zone).ok_or_else(|| invalid(text, "'2026-01-31 08:00:00+02'"));
            from_micros(each(texts, time)?, &zone.map_or(TIMESTAMP, |_| timestamptz()))?
        }
        DataType::Interval(_) | DataType::Duration(_) => {
            let texts: ArrayRef = Arc::new(each::<_, _, StringArray>(texts, |text| Ok(interval_in_words(text)))?);
            convert(&strict(&texts, &INTERVAL)?, to, zone)?
        }
        // Arrow would cut the digits beyond microseconds.
        &TIME if texts.iter().flatten().any(|text| text.contains('.')) => {
            from_micros(each(texts, |text| Ok((string_to_time_nanoseconds(text.trim())? + 500) / 1000))?, &TIME)?
        }
        DataType::List(_) => {
            let mut lists = ListBuilder::new(StringBuilder::new());
            for text in texts {
                lists.append_option(
                    text.map(|text| elements(text).ok_or_else(|| invalid(text, "'{1,2}'"))).transpose()?,
                );
            }
            convert(&(Arc::new(lists.finish()) as ArrayRef), to, zone)?
        }
        to if to.is_binary() => {
            Arc::new(each::<_, _, BinaryArray>(texts, |text| bytes(text).ok_or_else(|| invalid(text, "'\\x00ff'")))?)
        }
        _ => Arc::new(each::<_, _, StringArray>(texts, |text| match text.trim() {
            "" | "." | "-" | "+" => Err(exec_datafusion_err!("invalid input \"{text}\" for {to}")),
            text if to.is_floating() && exceeds_float(text, to) => exec_err!("{text} is out of range for {to}"),
            text => Ok(text),
        })?),
    })
}

/// Returns whether a number would become infinite or zero.
fn exceeds_float(text: &str, to: &DataType) -> bool {
    let number = if *to == DataType::Float32 { text.parse::<f32>().map(f64::from) } else { text.parse() };
    number.is_ok_and(|number| number.is_infinite() || number == 0.0)
        && text.bytes().take_while(|byte| !byte.is_ascii_alphabetic()).any(|byte| matches!(byte, b'1'..=b'9'))
}

/// Reads ISO 8601. Without `zone`, the result is the local time, and an offset in the text is ignored.
fn timestamp(text: &str, zone: Option<&Zone>) -> Option<i64> {
    let text = if text == "epoch" { "1970-01-01 00:00Z" } else { text.trim() };
    // PostgreSQL takes a short first number for the month.
    text.get(..4)?.parse::<u16>().ok()?;
    let formats = ["%Y-%m-%d", "%Y/%m/%d", "%Y%m%d"];
    let (date, rest) = formats.iter().find_map(|format| NaiveDate::parse_and_remainder(text, format).ok())?;
    let rest = rest.trim_start_matches([' ', 'T', 't']);
    let (time, suffix) = rest.split_at(rest.find(|letter| !matches!(letter, '0'..=':' | '.')).unwrap_or(rest.len()));
    let nanos = if time.is_empty() { 0 } else { string_to_time_nanoseconds(time).ok()? };
    let local = date.and_time(NaiveTime::MIN).and_utc().timestamp_micros() + (nanos + 500) / 1000;
    let instant = match suffix.trim() {
        "" => return zone.map_or(Some(local), |zone| zone.instant(local).ok()),
        offset if offset.starts_with(['+', '-']) => {
            let digits = offset[1..].replace(':', "");
            let number = i64::from(digits.parse::<u32>().ok()?) * [10_000, 100, 1].get((digits.len() - 1) / 2)?;
            let seconds = number / 10_000 * 3600 + number / 100 % 100 * 60 + number % 100;
            local + seconds * if offset.starts_with('-') { SECOND_MICROS } else { -SECOND_MICROS }
        }
        name => Zone::parse_in_expression(name).ok()?.instant(local).ok()?,
    };
    Some(if zone.is_some() { instant } else { local })
}

fn bytes(text: &str) -> Option<Vec<u8>> {
    if let Some(hex) = text.strip_prefix("\\x") {
        return (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok()).collect();
    }
    let (mut bytes, mut rest) = (Vec::new(), text);
    while let Some((plain, escaped)) = rest.split_once('\\') {
        let (byte, length) =
            if escaped.starts_with('\\') { (b'\\', 1) } else { (u8::from_str_radix(escaped.get(..3)?, 8).ok()?, 3) };
        bytes.extend(plain.bytes().chain([byte]));
        rest = &escaped[length..];
    }
    bytes.extend(rest.bytes());
    Some(bytes)
}

/// Reads an array of one dimension, such as `{a,"b c",NULL}`.
pub(super) fn elements(text: &str) -> Option<Vec<Option<String>>> {
    let (mut rest, mut items) = (text.trim().strip_prefix('{')?.strip_suffix('}')?.trim_ascii(), Vec::new());
    while !rest.is_empty() {
        if !items.is_empty() {
            rest = rest.strip_prefix(',')?.trim_ascii_start();
        }
        if let Some(quoted) = rest.strip_prefix('"') {
            let (mut letters, mut item) = (quoted.chars(), String::new());
            loop {
                match letters.next()? {
                    '"' => break,
                    '\\' => item.push(letters.next()?),
                    letter => item.push(letter),
                }
            }
            items.push(Some(item));
            rest = letters.as_str().trim_ascii_start();
        } else {
            let (item, after) = rest.split_at(rest.find([',', '{', '}', '"', '\\']).unwrap_or(rest.len()));
            let item = Some(item.trim_ascii_end()).filter(|item| !item.is_empty())?;
            items.push((!item.eq_ignore_ascii_case("null")).then(|| item.to_owned()));
            rest = after;
        }
    }
    Some(items)
}
