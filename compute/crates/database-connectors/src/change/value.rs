//! The value of a column, independent of the database and of the envelope.

use std::borrow::Cow;

use chrono::{NaiveDate, NaiveTime};

pub(crate) const DAY_MICROS: i64 = 86_400_000_000;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value<'a> {
    Null,
    /// A column of a former row that PostgreSQL has not logged.
    Absent,
    /// A large value that an update has left alone, and that PostgreSQL has therefore not logged.
    Unchanged,
    Bool(bool),
    /// A `BIT(1)`.
    Bit(bool),
    Int(i64),
    /// A `BIGINT UNSIGNED`.
    Unsigned(u64),
    Float(f32),
    Double(f64),
    /// Digits with an optional sign and point, or `NaN` or an infinity. Without `scale`, each value has its own.
    Decimal {
        text: Cow<'a, str>,
        scale: Option<usize>,
    },
    Text(Cow<'a, str>),
    /// Valid JSON.
    Json(Cow<'a, str>),
    /// The members of a `SET`, separated by commas.
    Set(Cow<'a, str>),
    Bytes(Cow<'a, [u8]>),
    /// A string of more than one bit, as a big-endian number.
    Bits(Cow<'a, [u8]>),
    Date(Civil),
    /// A time of day, or MySQL's duration. `digits` is the precision of the column's fraction.
    Time {
        micros: i64,
        digits: u8,
    },
    DateTime {
        at: Civil,
        digits: u8,
    },
    /// A point in time, in UTC.
    Instant {
        at: Civil,
        digits: u8,
    },
    /// PostgreSQL's infinite date or timestamp.
    Infinity {
        is_negative: bool,
        is_date: bool,
    },
    /// `text` is in the format of ISO 8601.
    Interval {
        text: &'a str,
        micros: i64,
    },
    Geometry {
        srid: u32,
        wkb: &'a [u8],
    },
    Array(Vec<Value<'a>>),
}

/// A date and a time of day. It may be invalid, as MySQL's `0000-00-00` is.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Civil {
    pub year: i32,
    pub month: u32,
    pub day: u32,
    pub micros: i64,
}

impl Civil {
    pub(crate) fn days(self) -> Option<i64> {
        let midnight = NaiveDate::from_ymd_opt(self.year, self.month, self.day)?.and_time(NaiveTime::MIN);
        Some(midnight.and_utc().timestamp() / 86_400)
    }

    pub(crate) fn epoch_micros(self) -> Option<i64> {
        self.days()?.checked_mul(DAY_MICROS)?.checked_add(self.micros)
    }

    pub(crate) fn date_text(self) -> String {
        format!("{}{:04}-{:02}-{:02}", if self.year < 0 { "-" } else { "" }, self.year.abs(), self.month, self.day)
    }
}

pub(crate) fn clock_micros(hours: u64, minutes: u64, seconds: u64, micros: u64) -> i64 {
    (((hours * 60 + minutes) * 60 + seconds) * 1_000_000 + micros) as i64
}

/// Writes `HH:MM:SS` and `digits` of the fraction. Without `digits`, the fraction has no trailing zeros.
pub(crate) fn time_text(micros: i64, digits: Option<u8>) -> String {
    let (sign, seconds) = (if micros < 0 { "-" } else { "" }, micros.unsigned_abs() / 1_000_000);
    let fraction = format!("{:06}", micros.unsigned_abs() % 1_000_000);
    let fraction = digits.map_or(fraction.trim_end_matches('0'), |digits| &fraction[..usize::from(digits.min(6))]);
    let point = if fraction.is_empty() { "" } else { "." };
    format!("{sign}{:02}:{:02}:{:02}{point}{fraction}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Returns a decimal without leading zeros, or `None` if it is NaN or infinite.
pub(crate) fn finite_decimal(text: &str) -> Option<String> {
    let (sign, digits) = text.strip_prefix('-').map_or(("", text), |digits| ("-", digits));
    if !digits.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let digits = digits.trim_start_matches('0');
    Some(format!("{sign}{}{digits}", if digits.is_empty() || digits.starts_with('.') { "0" } else { "" }))
}
