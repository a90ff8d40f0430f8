//! Parses the text in which PostgreSQL writes values, under the session's options.

use std::borrow::Cow;

use crate::change::value::{Civil, DAY_MICROS, Value, clock_micros, time_text};
use crate::reader::Malformed;

/// The most dimensions that PostgreSQL allows.
const MAX_DIMENSIONS: usize = 6;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    Bool,
    Integer,
    Float,
    Double,
    Numeric {
        scale: Option<usize>,
    },
    Money,
    Bytes,
    Json,
    Bit,
    Bits,
    Date,
    Time {
        digits: u8,
    },
    ZonedTime,
    Timestamp {
        digits: u8,
    },
    ZonedTimestamp {
        digits: u8,
    },
    Interval,
    Array(Box<Kind>),
    /// Every other type is published as its text.
    Text,
}

impl Kind {
    /// Returns `None` for a type that may be a domain or an array.
    pub(super) fn built_in(type_id: u32, modifier: i32) -> Option<Kind> {
        let digits = u8::try_from(modifier).unwrap_or(6);
        Some(match type_id {
            16 => Kind::Bool,
            17 => Kind::Bytes,
            20 | 21 | 23 | 26 => Kind::Integer,
            25 | 1042 | 1043 | 2950 => Kind::Text,
            114 | 3802 => Kind::Json,
            700 => Kind::Float,
            701 => Kind::Double,
            790 => Kind::Money,
            1082 => Kind::Date,
            1083 => Kind::Time { digits },
            1114 => Kind::Timestamp { digits },
            1184 => Kind::ZonedTimestamp { digits },
            1186 => Kind::Interval,
            1266 => Kind::ZonedTime,
            1560 if modifier == 1 => Kind::Bit,
            1560 | 1562 => Kind::Bits,
            // The scale has 11 bits. A negative one is treated as none.
            1700 => {
                Kind::Numeric { scale: (modifier >= 4).then(|| (modifier - 4) as usize & 0x7ff).filter(|s| *s < 0x400) }
            }
            _ => return None,
        })
    }

    pub(super) fn parse<'a>(&self, text: &'a str) -> Result<Value<'a>, Malformed> {
        self.value(text).ok_or(Malformed("a value does not have the format of its type"))
    }

    fn value<'a>(&self, text: &'a str) -> Option<Value<'a>> {
        Some(match (self, text) {
            (Kind::Text, _) | (Kind::ZonedTimestamp { .. } | Kind::Interval, "infinity" | "-infinity") => {
                Value::Text(text.into())
            }
            (Kind::Date | Kind::Timestamp { .. }, "infinity" | "-infinity") => {
                Value::Infinity { is_negative: text.starts_with('-'), is_date: *self == Kind::Date }
            }
            (Kind::Bool, _) => Value::Bool(text == "t"),
            (Kind::Bit, _) => Value::Bit(text == "1"),
            (Kind::Integer, _) => Value::Int(text.parse().ok()?),
            (Kind::Float, _) => Value::Float(text.parse().ok()?),
            (Kind::Double, _) => Value::Double(text.parse().ok()?),
            (Kind::Numeric { scale }, _) => Value::Decimal { text: text.into(), scale: *scale },
            (Kind::Money, _) => Value::Decimal { text: text.replace(['$', ','], "").into(), scale: Some(2) },
            (Kind::Json, _) => Value::Json(text.into()),
            (Kind::Bytes, _) => Value::Bytes(bytes(text.strip_prefix("\\x")?, 2, 16)?.into()),
            (Kind::Bits, _) => Value::Bits(bytes(text, 8, 2)?.into()),
            (Kind::Date, _) => Value::Date(civil(text)?),
            (Kind::Time { digits }, _) => Value::Time { micros: clock(text)?, digits: *digits },
            (Kind::Timestamp { digits }, _) => Value::DateTime { at: civil(text)?, digits: *digits },
            (Kind::ZonedTimestamp { digits }, _) => Value::Instant { at: civil(text)?, digits: *digits },
            (Kind::ZonedTime, _) => {
                let (time, zone) = text.split_at(text.find(['+', '-'])?);
                let offset = clock(&zone[1..])? * if zone.starts_with('-') { -1 } else { 1 };
                Value::Text((time_text((clock(time)? - offset).rem_euclid(DAY_MICROS), None) + "Z").into())
            }
            (Kind::Interval, _) => Value::Interval { text, micros: interval(text)? },
            (Kind::Array(element), _) => {
                // Bounds that do not start at 1 come first, as in `[0:1]={a,b}`.
                let mut rest = &text[text.find('{')?..];
                array(&mut rest, element, MAX_DIMENSIONS)?
            }
        })
    }
}

/// Takes `width` digits for each byte. The first byte may have fewer.
fn bytes(digits: &str, width: usize, radix: u32) -> Option<Vec<u8>> {
    let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok();
    digits.as_bytes().rchunks(width).rev().map(byte).collect()
}

/// Parses `HH[:MM[:SS[.ffffff]]]`.
fn clock(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut parts = whole.split(':').map(|part| part.parse::<u8>().ok().map(u64::from));
    let mut next = || parts.next().unwrap_or(Some(0));
    Some(clock_micros(next()?, next()?, next()?, fraction_micros(fraction)?))
}

fn fraction_micros(digits: &str) -> Option<u64> {
    let padded = digits.chars().chain(std::iter::repeat('0')).take(6);
    padded.map(|digit| digit.to_digit(10)).try_fold(0, |micros, digit| Some(micros * 10 + u64::from(digit?)))
}

/// Parses `YYYY-MM-DD[ HH:MM:SS[.ffffff][+00]][ BC]`.
fn civil(text: &str) -> Option<Civil> {
    let (text, is_bc) = text.strip_suffix(" BC").map_or((text, false), |text| (text, true));
    let (date, time) = text.split_once(' ').unwrap_or((text, "0"));
    let mut parts = date.splitn(3, '-');
    let year: i32 = parts.next()?.parse().ok()?;
    Some(Civil {
        year: if is_bc { 1 - year } else { year },
        month: parts.next()?.parse().ok()?,
        day: parts.next()?.parse().ok()?,
        micros: clock(time.strip_suffix("+00").unwrap_or(time))?,
    })
}

/// Parses an interval such as `P1Y-2M3DT4H5M-6.5S`. As in Debezium, a month has 365.25 / 12 days.
fn interval(text: &str) -> Option<i64> {
    const MONTH_MICROS: i64 = DAY_MICROS * 1461 / 48;
    let (mut total, mut is_time) = (0_i64, false);
    for part in text.strip_prefix('P')?.split_inclusive(|character: char| character.is_ascii_uppercase()) {
        let (number, unit) = part.split_at_checked(part.len() - 1)?;
        let unit_micros = match (unit, is_time) {
            ("T", _) => {
                is_time = true;
                continue;
            }
            ("Y", false) => 12 * MONTH_MICROS,
            ("M", false) => MONTH_MICROS,
            ("D", false) => DAY_MICROS,
            ("H", true) => 3_600_000_000,
            ("M", true) => 60_000_000,
            ("S", true) => 1_000_000,
            _ => return None,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let fraction = fraction_micros(fraction)? as i64 * if whole.starts_with('-') { -1 } else { 1 };
        total = total.saturating_add(whole.parse::<i64>().ok()?.saturating_mul(unit_micros)).saturating_add(fraction);
    }
    Some(total)
}

/// Parses the array at the start of `rest`, and moves past it.
fn array<'a>(rest: &mut &'a str, element: &Kind, dimensions: usize) -> Option<Value<'a>> {
    *rest = rest.strip_prefix('{')?;
    let mut items = Vec::new();
    while !rest.starts_with('}') {
        let text: &'a str = rest;
        items.push(if text.starts_with('{') {
            array(rest, element, dimensions.checked_sub(1).filter(|left| *left > 0)?)?
        } else if let Some(quoted) = text.strip_prefix('"') {
            let (mut unescaped, mut characters) = (String::new(), quoted.chars());
            loop {
                match characters.next()? {
                    '"' => break,
                    '\\' => unescaped.push(characters.next()?),
                    other => unescaped.push(other),
                }
            }
            *rest = characters.as_str();
            owned(element.value(&unescaped)?)?
        } else {
            let item;
            (item, *rest) = text.split_at(text.find([',', '}'])?);
            if item == "NULL" { Value::Null } else { element.value(item)? }
        });
        *rest = rest.strip_prefix(',').unwrap_or(rest);
    }
    *rest = &rest[1..];
    Some(Value::Array(items))
}

/// Detaches a value from its text. It covers the types whose text can need quotes in an array.
fn owned(value: Value<'_>) -> Option<Value<'static>> {
    let detach = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
    Some(match value {
        Value::Text(text) => Value::Text(detach(text)),
        Value::Json(text) => Value::Json(detach(text)),
        Value::Decimal { text, scale } => Value::Decimal { text: detach(text), scale },
        Value::Bytes(bytes) => Value::Bytes(bytes.into_owned().into()),
        Value::Bits(bytes) => Value::Bits(bytes.into_owned().into()),
        Value::Date(date) => Value::Date(date),
        Value::DateTime { at, digits } => Value::DateTime { at, digits },
        Value::Instant { at, digits } => Value::Instant { at, digits },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::mutate;

    #[test]
    fn texts_become_values() {
        let text = |text: &'static str| Value::Text(text.into());
        let array = |element| Kind::Array(Box::new(element));
        let at = Civil { year: -43, month: 3, day: 15, micros: 3_723_500_000 };
        let nested = vec![Value::Array(vec![Value::Int(1)]), Value::Array(vec![Value::Null])];
        let cases = [
            (Kind::Bytes, "\\x00ff", Value::Bytes(vec![0, 255].into())),
            (Kind::Bits, "1000000001", Value::Bits(vec![2, 1].into())),
            (Kind::Money, "-$1,234.50", Value::Decimal { text: "-1234.50".into(), scale: Some(2) }),
            (Kind::Double, "-Infinity", Value::Double(f64::NEG_INFINITY)),
            (Kind::ZonedTimestamp { digits: 6 }, "0044-03-15 01:02:03.5+00 BC", Value::Instant { at, digits: 6 }),
            (Kind::Date, "-infinity", Value::Infinity { is_negative: true, is_date: true }),
            (Kind::ZonedTime, "01:00:00.25+05:30", text("19:30:00.25Z")),
            (Kind::Interval, "P1M-1DT-0.5S", Value::Interval { text: "P1M-1DT-0.5S", micros: 2_543_399_500_000 }),
            (array(Kind::Integer), "[0:1][1:1]={{1},{NULL}}", Value::Array(nested)),
            (array(Kind::Integer), "{}", Value::Array(vec![])),
            (array(Kind::Text), r#"{é,"NULL","\"\\,}"}"#, Value::Array(vec![text("é"), text("NULL"), text("\"\\,}")])),
        ];
        for (kind, text, value) in cases {
            assert_eq!(kind.parse(text), Ok(value), "{text}");
            mutate(text.as_bytes(), |bytes| drop(kind.parse(&String::from_utf8_lossy(bytes))));
        }
        assert!(array(Kind::Integer).parse(&"{".repeat(100_000)).is_err());
    }
}
