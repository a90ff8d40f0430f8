//! Converts the field of a record to the value of a column. The databases round without an error, so whatever they
//! would round is refused here.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use connector::Datum;
use connector::values::time::{DAY_NANOS, time_text, unit_nanos};
use connector::values::{Civil, Times, Type, Value, decimal, hex};

use super::Dialect;

const INEXACT: &str = "the column cannot hold the value exactly: widen the column, or set roundValues";
const IMPOSSIBLE: &str = "the database has no such value: impossibleValues=NULL stores NULL instead";
const NO_INTEGER: &str = "expected an integer";
const NO_SECONDS: &str = "a number without a type counts seconds, and this one is over 31 years: convert it to text";
const NO_MILLISECONDS: &str = "a number without a type counts milliseconds, and this one is outside the years 0 to \
    9999: if it counts microseconds, convert it to text";

/// The types of columns for which a field needs a conversion or a check. The database parses the text of all others.
/// The number of a time is that of its digits after the second.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    /// With its bits, including a sign.
    Integer(u8),
    Float,
    Double,
    /// With precision and scale, if they are limited.
    Decimal(Option<(i64, i64)>),
    Binary,
    Json,
    Date,
    Time(u8),
    /// MySQL's `TIME`.
    Duration(u8),
    ZonedTime(u8),
    Timestamp(u8),
    /// A timestamp that needs a time zone.
    Instant(u8),
    Interval,
    /// A geometry of MySQL.
    Geometry,
    Array(Box<Kind>),
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Cell<'a> {
    /// The statement leaves the column out.
    Omitted,
    Null,
    Bool(bool),
    Integer(i64),
    Unsigned(u64),
    Text(Cow<'a, str>),
    Bytes(Vec<u8>),
    Array(Vec<Cell<'a>>),
}

/// How the fields of one record are converted.
#[derive(Clone, Copy)]
pub(super) struct Conversion {
    pub dialect: Dialect,
    pub format: Format,
    pub may_round: bool,
    pub takes_untyped_times: bool,
    pub nulls_impossible: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Bytes are Base64 text.
    Json,
    /// Bytes are plain text.
    PythonJson,
    /// Protobuf counts as this too.
    Avro,
    /// A time is never taken as the number that has encoded it.
    Change,
}

impl Format {
    pub(super) fn of(datum: &Datum) -> Format {
        if datum.is_binary_record() {
            Format::Avro
        } else if datum.has_base64_bytes() {
            Format::Json
        } else {
            Format::PythonJson
        }
    }
}

impl Conversion {
    /// The values that need no conversion are the most frequent, so they do without a call.
    #[inline]
    pub(super) fn cell<'a>(self, value: &Value<'a>, kind: &Kind) -> Result<Cell<'a>, String> {
        match (value, kind) {
            (Value::Int(number), Kind::Integer(_)) => Ok(Cell::Integer(*number)),
            (Value::Text(text) | Value::Json(text), Kind::Other | Kind::Json | Kind::Array(_))
                if !text.contains('\0') =>
            {
                Ok(Cell::Text(text.clone()))
            }
            _ if self.is_impossible(value, kind) => {
                if self.nulls_impossible {
                    Ok(Cell::Null)
                } else {
                    Err(IMPOSSIBLE.into())
                }
            }
            (Value::Text(text) | Value::Json(text), Kind::Other | Kind::Json | Kind::Array(_)) => {
                Ok(Cell::Text(text.clone()))
            }
            _ => self.converted(value, kind),
        }
    }

    /// Whether no column of this kind has the value in this database, however wide it is.
    fn is_impossible(self, value: &Value<'_>, kind: &Kind) -> bool {
        let is_postgres = self.dialect == Dialect::Postgres;
        match (value, kind) {
            (
                Value::Date(at) | Value::DateTime { at, .. } | Value::Instant { at, .. },
                Kind::Date | Kind::Timestamp(_) | Kind::Instant(_),
            ) => {
                if is_postgres {
                    at.days().is_none()
                } else {
                    !(0..=9999).contains(&at.year)
                }
            }
            (Value::Text(text), Kind::Other) => is_postgres && text.contains('\0'),
            _ if is_postgres => false,
            (Value::Infinity { .. }, Kind::Date | Kind::Timestamp(_)) => true,
            (Value::Float(number), Kind::Float | Kind::Double) => !number.is_finite(),
            (Value::Double(number), Kind::Float | Kind::Double) => !number.is_finite(),
            (Value::Decimal(text), Kind::Decimal(_)) => matches!(&**text, "NaN" | "Infinity" | "-Infinity"),
            _ => false,
        }
    }

    fn converted<'a>(self, value: &Value<'a>, kind: &Kind) -> Result<Cell<'a>, String> {
        let times = if self.format == Format::Change { Times::Text } else { Times::Numbers };
        let is_number =
            matches!(value, Value::Int(_) | Value::Float(_) | Value::Double(_) | Value::Decimal(_) | Value::Number(_));
        Ok(match (value, kind) {
            (Value::Null | Value::Absent, _) => Cell::Null,
            (Value::Unchanged, _) => Cell::Omitted,
            (Value::Text(text), Kind::Integer(_)) => Cell::text(text.clone(), kind)?,
            (Value::Bytes(bytes), Kind::Binary | Kind::Geometry) => Cell::Bytes(bytes.to_vec()),
            (Value::Geometry { srid, wkb }, Kind::Binary | Kind::Geometry) => {
                Cell::Bytes([&srid.to_le_bytes(), &wkb[..]].concat())
            }
            (Value::Bits(bits), Kind::Binary) => Cell::Bytes(hex::decode_bits(bits).unwrap_or_default()),
            (Value::Text(text), Kind::Binary) if self.format != Format::Json => Cell::Bytes(text.as_bytes().to_vec()),
            (Value::Text(text), Kind::Binary) => {
                Cell::Bytes(STANDARD.decode(&**text).map_err(|_| "expected bytes in Base64")?)
            }
            (_, Kind::Binary) => return Err("expected bytes in Base64".into()),
            (Value::Bytes(bytes), Kind::Other | Kind::Json) => {
                Cell::Text(String::from_utf8(bytes.to_vec()).map_err(|_| "the bytes are not UTF-8 text")?.into())
            }
            (Value::Bytes(_), _) => return Err("the column does not take bytes".into()),
            (Value::Array(items), Kind::Array(element)) => {
                // In a change event, a nested array is a dimension, and JSON has a type of its own.
                let nests = **element != Kind::Json || self.format == Format::Change || has_typed_json(value);
                let cell =
                    |item| self.cell(item, if nests && matches!(item, &Value::Array(_)) { kind } else { element });
                Cell::Array(items.iter().map(cell).collect::<Result<_, _>>()?)
            }
            (Value::Array(_) | Value::Record(_), Kind::Integer(_)) => return Err(NO_INTEGER.into()),
            (_, Kind::Json) | (Value::Array(_) | Value::Record(_), _) => Cell::Text(value.to_json(times).into()),
            (Value::Bool(flag), Kind::Integer(_)) => Cell::Integer(i64::from(*flag)),
            (Value::Bool(flag), _) => Cell::Bool(*flag),
            (Value::Bits(bits), Kind::Integer(_)) => Cell::integer(i128::from_str_radix(bits, 2).ok())?,
            (Value::Bits(_), Kind::Float | Kind::Double | Kind::Decimal(_)) => self.cell(value, &Kind::Integer(65))?,
            (
                Value::Int(_) | Value::Number(_),
                Kind::Interval
                | Kind::Time(_)
                | Kind::Duration(_)
                | Kind::ZonedTime(_)
                | Kind::Timestamp(_)
                | Kind::Instant(_),
            ) if !self.takes_untyped_times => return Err("the number has no type that tells its unit".into()),
            (Value::Int(seconds), Kind::Interval) if seconds.unsigned_abs() >= 1_000_000_000 => {
                return Err(NO_SECONDS.into());
            }
            (_, Kind::Interval) => Cell::Text(text(value)),
            (_, Kind::Date) => Cell::Text(self.temporal(value, kind, DAY_NANOS)?),
            (
                _,
                Kind::Time(digits)
                | Kind::Duration(digits)
                | Kind::ZonedTime(digits)
                | Kind::Timestamp(digits)
                | Kind::Instant(digits),
            ) => Cell::Text(self.temporal(value, kind, unit_nanos(*digits))?),
            _ if times == Times::Numbers
                && let Some(count) = value.count() =>
            {
                self.cell(&Value::Int(count), kind)?
            }
            (_, Kind::Integer(_)) => Cell::integer(value.exact_integer())?,
            (Value::Number(digits), Kind::Float) if let Ok(limit @ (f32::MIN | f32::MAX)) = digits.parse::<f32>() => {
                self.cell(&Value::Float(limit), kind)?
            }
            // A number of JSON has no type that would tell which of its digits count.
            (Value::Number(digits), Kind::Float | Kind::Double) => Cell::Text((*digits).into()),
            (_, Kind::Float | Kind::Double) if is_number => {
                // MySQL parses a float as a double, and finds the shortest text of the largest one out of range.
                let exact = if *kind == Kind::Float { value.exact_f32().map(f64::from) } else { value.exact_f64() };
                let is_json = matches!(self.format, Format::Json | Format::PythonJson);
                self.check(exact.is_some() || is_json && matches!(value, Value::Int(_)))?;
                Cell::Text(exact.map_or_else(|| text(value), |exact| text(&Value::Double(exact))))
            }
            (_, Kind::Decimal(Some((_, scale)))) => {
                let text = text(value);
                self.check(decimal::scale(text.trim()).is_none_or(|needed| needed <= *scale))?;
                Cell::Text(text)
            }
            _ => Cell::Text(text(value)),
        })
    }

    /// `unit` is the resolution of the column in nanoseconds.
    fn temporal<'a>(self, value: &Value<'a>, kind: &Kind, unit: i64) -> Result<Cow<'a, str>, String> {
        let is_time = matches!(kind, Kind::Time(_) | Kind::Duration(_) | Kind::ZonedTime(_));
        match (value, kind) {
            // Without a type, a number counts days for a date, and milliseconds otherwise.
            (Value::Int(count), _) => {
                let of = if *kind == Kind::Date {
                    Type::Date
                } else if is_time {
                    Type::Time(3)
                } else {
                    Type::Instant(3)
                };
                match of.counted(*count).ok_or("the number is out of range for a date or time")? {
                    Value::Instant { at, .. } if !(0..=9999).contains(&at.year) => Err(NO_MILLISECONDS.into()),
                    counted => self.temporal(&counted, kind, unit),
                }
            }
            (Value::Text(text), Kind::Date) => {
                self.check(Civil::parse(text).is_none_or(|at| at.nanos == 0)).map(|()| text.clone())
            }
            (Value::Text(text), _) => {
                let time = text.split_once(':').unwrap_or_default().1;
                // PostgreSQL ignores the zone of a time whose column has none.
                if self.dialect == Dialect::Postgres && matches!(kind, Kind::Time(_) | Kind::Timestamp(_)) {
                    self.check(
                        time.split_once(['+', '-']).is_none_or(|(_, zone)| zone.trim_matches(['0', ':']).is_empty()),
                    )?;
                }
                let fraction = time.split_once('.').unwrap_or_default().1;
                let mut dropped = fraction.bytes().take_while(u8::is_ascii_digit).skip(9 - unit.ilog10() as usize);
                self.check(dropped.all(|digit| digit == b'0')).map(|()| text.clone())
            }
            (Value::Time { nanos, .. }, Kind::Time(_) | Kind::ZonedTime(_)) if !(0..=DAY_NANOS).contains(nanos) => {
                Err("the value is not a time of day".into())
            }
            (Value::Time { nanos, .. }, _) | (Value::ZonedTime { nanos, .. }, Kind::ZonedTime(_)) if is_time => {
                self.check(nanos % unit == 0).map(|()| text(value))
            }
            (Value::DateTime { at, .. } | Value::Instant { at, .. }, _) if is_time => {
                self.check(false).map(|()| time_text(at.nanos, None).into())
            }
            (Value::Date(at) | Value::DateTime { at, .. } | Value::Instant { at, .. }, _) if !is_time => {
                self.check(at.nanos % unit == 0)?;
                // MySQL has a year 0, and refuses those before it.
                let is_bc = at.year < i32::from(self.dialect == Dialect::Postgres);
                let date =
                    Civil { year: if is_bc { 1_i32.saturating_sub(at.year) } else { at.year }, ..*at }.date_text();
                let (zone, era) =
                    (if matches!(kind, Kind::Instant(_)) { "+00" } else { "" }, if is_bc { " BC" } else { "" });
                Ok(if *kind == Kind::Date {
                    date + era
                } else {
                    format!("{date} {}{zone}{era}", time_text(at.nanos, None))
                }
                .into())
            }
            (Value::Infinity { .. }, _) => Ok(text(value)),
            _ => Err("the value is not a date or time of the column's kind".into()),
        }
    }

    fn check(self, is_exact: bool) -> Result<(), String> {
        if is_exact || self.may_round { Ok(()) } else { Err(INEXACT.into()) }
    }
}

impl<'a> Cell<'a> {
    /// Integers are checked here, because MySQL would take `7x` for the key 7.
    pub(super) fn text(text: Cow<'a, str>, kind: &Kind) -> Result<Cell<'a>, String> {
        if matches!(kind, Kind::Integer(_)) { Cell::integer(text.parse().ok()) } else { Ok(Cell::Text(text)) }
    }

    fn integer(number: Option<i128>) -> Result<Cell<'a>, String> {
        let number = number.ok_or(NO_INTEGER)?;
        number
            .try_into()
            .map(Cell::Integer)
            .or_else(|_| number.try_into().map(Cell::Unsigned))
            .map_err(|_| NO_INTEGER.into())
    }

    pub(super) fn is_absent(&self) -> bool {
        matches!(self, Cell::Omitted | Cell::Null)
    }
}

fn has_typed_json(value: &Value<'_>) -> bool {
    if let Value::Array(items) = value { items.iter().any(has_typed_json) } else { matches!(value, Value::Json(_)) }
}

/// Like [`Value::text`], but the result borrows from the record.
fn text<'a>(value: &Value<'a>) -> Cow<'a, str> {
    match value {
        Value::Text(text) => text.clone(),
        Value::Number(digits) => (*digits).into(),
        _ => value.text().into_owned().into(),
    }
}

#[cfg(test)]
mod tests {
    use connector::values::json;

    use super::*;

    #[test]
    fn fields_become_cells() {
        // A field without a type is JSON.
        for (of, field, kind, expected) in [
            ("", "3.0", Kind::Integer(32), "Integer(3)"),
            ("", "3.5", Kind::Integer(32), NO_INTEGER),
            ("", "18446744073709551615", Kind::Integer(65), "Unsigned(18446744073709551615)"),
            ("", r#""AAE=""#, Kind::Binary, "Bytes([0, 1])"),
            ("", r#""?""#, Kind::Binary, "expected bytes in Base64"),
            ("", "[true]", Kind::Json, r#"Text("[true]")"#),
            ("", "-1", Kind::Date, r#"Text("1969-12-31")"#),
            ("", "1500", Kind::Instant(6), r#"Text("1970-01-01 00:00:01.5+00")"#),
            ("", "9223372036854775807", Kind::Date, "the number is out of range for a date or time"),
            (
                "",
                "[[1],[null]]",
                Kind::Array(Box::new(Kind::Integer(32))),
                "Array([Array([Integer(1)]), Array([Null])])",
            ),
            ("", "1769821323456789", Kind::Timestamp(6), NO_MILLISECONDS),
            ("", "253402300799000", Kind::Timestamp(6), r#"Text("9999-12-31 23:59:59")"#),
            ("", "45015000000", Kind::Time(6), "the value is not a time of day"),
            ("", "1.123456789012345678", Kind::Decimal(Some((38, 18))), r#"Text("1.123456789012345678")"#),
            ("", "1.255", Kind::Decimal(Some((5, 2))), INEXACT),
            ("", r#""2020-01-01 00:00:00.0001""#, Kind::Timestamp(3), INEXACT),
            ("", r#""2020-01-01T00:00:00+02:00""#, Kind::Timestamp(3), INEXACT),
            ("decimal", "128.50", Kind::Double, r#"Text("128.5")"#),
            ("decimal", "128.50", Kind::Other, r#"Text("128.50")"#),
            ("decimal", "1.123456789012345678", Kind::Double, INEXACT),
            ("instant(6)", "1970-01-01 00:00:00.0015", Kind::Integer(64), "Integer(1500)"),
            ("instant(6)", "1970-01-01 00:00:00.0015", Kind::Date, INEXACT),
            ("time(6)", "00:01:00", Kind::Interval, r#"Text("00:01:00")"#),
            ("", "5400000000", Kind::Interval, NO_SECONDS),
            ("bits(4)", "1010", Kind::Decimal(None), "Integer(10)"),
            ("date", "-0043-03-15", Kind::Date, r#"Text("0044-03-15 BC")"#),
        ] {
            let value = Type::named(of).map_or_else(|| json::parse(field.as_bytes()).ok(), |of| of.parse(field.into()));
            let cell = Conversion {
                dialect: Dialect::Postgres,
                format: Format::Json,
                may_round: false,
                takes_untyped_times: true,
                nulls_impossible: false,
            }
            .cell(&value.unwrap(), &kind);
            assert_eq!(cell.map_or_else(|error| error, |cell| format!("{cell:?}")), expected, "{field}");
        }
    }

    #[test]
    fn an_impossible_value_is_refused_or_null() {
        for (of, text, kind, lacking) in [
            ("date", "0000-00-00", Kind::Date, Dialect::Postgres),
            ("datetime(0)", "2020-02-30 01:02:03", Kind::Timestamp(6), Dialect::Postgres),
            ("text", "a\0", Kind::Other, Dialect::Postgres),
            ("date", "10000-01-01", Kind::Date, Dialect::Mariadb),
            ("date", "infinity", Kind::Date, Dialect::Mariadb),
            ("double", "NaN", Kind::Double, Dialect::Mariadb),
            ("decimal", "NaN", Kind::Decimal(Some((9, 2))), Dialect::Mariadb),
        ] {
            let value = Type::named(of).unwrap().parse(text.into()).unwrap();
            let cell = |dialect, nulls_impossible| {
                let format = Format::Change;
                Conversion { dialect, format, may_round: false, takes_untyped_times: true, nulls_impossible }
                    .cell(&value, &kind)
            };
            assert_eq!([cell(lacking, false), cell(lacking, true)], [Err(IMPOSSIBLE.into()), Ok(Cell::Null)], "{text}");
            let other = if lacking == Dialect::Postgres { Dialect::Mariadb } else { Dialect::Postgres };
            assert!(matches!(cell(other, true), Ok(Cell::Text(_))), "{text}");
        }
    }
}
