//! Dates and times in the proleptic Gregorian calendar.
//!
//! `chrono` ends long before PostgreSQL's year 5 874 897, so it gets each date moved by whole eras, after which the
//! calendar repeats.

use chrono::{Datelike as _, NaiveDate};

pub const SECOND_NANOS: i64 = 1_000_000_000;
pub const DAY_NANOS: i64 = 86_400 * SECOND_NANOS;

const ERA_YEARS: i32 = 400;
const ERA_DAYS: i64 = 146_097;

/// A date and a time of day. It may be invalid, as MySQL's `0000-00-00` is. The year 0 is 1 BC.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Civil {
    pub year: i32,
    pub month: u32,
    pub day: u32,
    pub nanos: i64,
}

impl Civil {
    /// Returns the midnight that is `days` after the start of 1970.
    pub fn from_days(days: i64) -> Option<Civil> {
        let date = NaiveDate::from_epoch_days(days.rem_euclid(ERA_DAYS) as i32)?;
        let year = (days.div_euclid(ERA_DAYS) * i64::from(ERA_YEARS) + i64::from(date.year())).try_into().ok()?;
        Some(Civil { year, month: date.month(), day: date.day(), nanos: 0 })
    }

    pub fn from_epoch_nanos(nanos: i128) -> Option<Civil> {
        let date = Civil::from_days(nanos.div_euclid(DAY_NANOS.into()).try_into().ok()?)?;
        Some(Civil { nanos: nanos.rem_euclid(DAY_NANOS.into()) as i64, ..date })
    }

    /// Returns the days since 1970, or `None` if the date is invalid.
    pub fn days(self) -> Option<i64> {
        let date = NaiveDate::from_ymd_opt(self.year.rem_euclid(ERA_YEARS), self.month, self.day)?;
        Some(i64::from(self.year.div_euclid(ERA_YEARS)) * ERA_DAYS + i64::from(date.to_epoch_days()))
    }

    pub fn epoch_nanos(self) -> Option<i128> {
        Some(i128::from(self.days()?) * i128::from(DAY_NANOS) + i128::from(self.nanos))
    }

    pub fn date_text(self) -> String {
        let sign = if self.year < 0 { "-" } else { "" };
        format!("{sign}{:04}-{:02}-{:02}", self.year.unsigned_abs(), self.month, self.day)
    }

    /// Parses `[-]YYYY-MM-DD`, which a space or `T` and a time, `Z` or `+00`, and ` BC` may follow.
    pub fn parse(text: &str) -> Option<Civil> {
        let (text, is_bc) = text.strip_suffix(" BC").map_or((text, false), |text| (text, true));
        let text = text.strip_suffix('Z').or_else(|| text.strip_suffix("+00")).unwrap_or(text);
        let (date, time) = text.split_once([' ', 'T']).unwrap_or((text, "0"));
        let mut parts = date.rsplitn(3, '-');
        let (day, month) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let year: i32 = parts.next()?.parse().ok()?;
        let nanos = parse_time(time).filter(|nanos| (0..DAY_NANOS).contains(nanos))?;
        Some(Civil { year: if is_bc { 1_i32.checked_sub(year)? } else { year }, month, day, nanos })
    }
}

/// Returns the nanoseconds of the last of `digits` digits after the second.
pub fn unit_nanos(digits: u8) -> i64 {
    10_i64.pow(9_u32.saturating_sub(digits.into()))
}

/// Writes `HH:MM:SS` and `digits` of the fraction. Without `digits`, the fraction has no trailing zeros.
pub fn time_text(nanos: i64, digits: Option<u8>) -> String {
    let (sign, seconds) = (if nanos < 0 { "-" } else { "" }, (nanos / SECOND_NANOS).abs());
    let fraction = format!("{:09}", (nanos % SECOND_NANOS).abs());
    let fraction = digits.map_or(fraction.trim_end_matches('0'), |digits| &fraction[..usize::from(digits.min(9))]);
    let point = if fraction.is_empty() { "" } else { "." };
    format!("{sign}{:02}:{:02}:{:02}{point}{fraction}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Parses `[+|-]HH[:MM[:SS[.fffffffff]]]` to nanoseconds. Unlike a time of day, it may have more than 23 hours.
pub fn parse_time(text: &str) -> Option<i64> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (whole, fraction) = match text.split_once('.') {
        Some((whole, _)) if whole.matches(':').count() != 2 => return None,
        parts => parts.unwrap_or((text, "0")),
    };
    let mut parts = whole.splitn(3, ':');
    let mut next = |limit: i64| number(parts.next().unwrap_or("0")).filter(|number| *number < limit);
    let seconds = (next(1 << 16)? * 60 + next(60)?) * 60 + next(60)?;
    let unit = (fraction.len() <= 9).then(|| unit_nanos(fraction.len() as u8))?;
    Some(sign * (seconds * SECOND_NANOS + number(fraction)? * unit))
}

fn number(digits: &str) -> Option<i64> {
    digits.parse().ok().filter(|_| digits.starts_with(|first: char| first.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;

    use super::*;

    #[test]
    fn the_calendar_agrees_with_chrono() {
        for days in (-90_000_000..90_000_000).step_by(9973).chain(10_000..12_000) {
            let (at, other) = (Civil::from_days(days).unwrap(), DateTime::from_timestamp(days * 86_400, 0).unwrap());
            assert_eq!((at.year, at.month, at.day), (other.year(), other.month(), other.day()));
            assert_eq!((at.days(), Civil::parse(&at.date_text())), (Some(days), Some(at)));
        }
        for invalid in ["0000-00-00", "1900-02-29", "2020-13-01", "2020-01-00"] {
            assert_eq!(Civil::parse(invalid).unwrap().days(), None);
        }
        // PostgreSQL 15 counts these days for its last date.
        assert_eq!(Civil::parse("5874897-12-31").unwrap().days(), Some(2_145_042_905));
        assert_eq!(Civil::from_days(2_145_042_905).unwrap().date_text(), "5874897-12-31");
        assert_eq!([i64::MIN, i64::MAX].map(Civil::from_days), [None; 2]);
    }

    #[test]
    fn a_time_that_no_clock_shows_is_refused() {
        let read = |text| parse_time(text).map(|nanos| time_text(nanos, None));
        assert_eq!(["-838:59:59.5", "+02"].map(read), [Some("-838:59:59.5".into()), Some("02:00:00".into())]);
        for invalid in ["10:75:00", "10:00:60", "10.5", "10:30.5", "10:+5", "10:00:00.+5", "--1", "", "1:2:3:4"] {
            assert_eq!(read(invalid), None, "{invalid}");
        }
    }
}
