//! Time zones, and conversions between instants and local times.

use std::sync::Arc;

use chrono::{DateTime, Datelike as _, NaiveDate, NaiveDateTime, Offset as _, TimeZone as _};
use datafusion::arrow::array::timezone::Tz;
use datafusion::common::{Result, exec_datafusion_err, plan_datafusion_err};

pub(super) const SECOND_MICROS: i64 = 1_000_000;
pub(super) const DAY_MICROS: i64 = 86_400 * SECOND_MICROS;

/// The last year for which the library lists the changes to and from summer time.
pub(super) const LAST_LISTED_YEAR: i32 = 2099;

/// A zone of the IANA database.
#[derive(Debug, Clone)]
pub struct Zone {
    name: Arc<str>,
    /// `None` for UTC.
    rules: Option<Tz>,
}

impl Default for Zone {
    fn default() -> Self {
        Zone { name: "UTC".into(), rules: None }
    }
}

impl Zone {
    /// Accepts a name, or whole hours in the style of POSIX, in which `UTC+2` is west of Greenwich.
    pub fn parse(text: &str) -> Result<Self> {
        let upper = text.to_ascii_uppercase();
        let hours = upper.trim_start_matches("UTC").trim_start_matches("GMT").trim_end_matches(":00");
        let name = match hours.parse::<i8>() {
            _ if matches!(hours, "" | "Z") && !text.is_empty() => return Ok(Zone::default()),
            Ok(hours) => format!("Etc/GMT{hours:+}"),
            Err(_) => text.to_owned(),
        };
        let rules = name.parse().ok().filter(|_| !name.starts_with(['+', '-']));
        let unknown = || plan_datafusion_err!("time zone \"{text}\" is not known: use a name such as Europe/Berlin");
        Ok(Zone { name: name.into(), rules: Some(rules.ok_or_else(unknown)?) })
    }

    /// Within an expression, an abbreviation has no summer time, although the database has a zone of its name.
    pub(super) fn parse_in_expression(text: &str) -> Result<Self> {
        Zone::parse(match text.to_ascii_uppercase().as_str() {
            "WET" => "UTC",
            "CET" | "MET" => "UTC-1",
            "EET" => "UTC-2",
            _ => text,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn is_utc(&self) -> bool {
        self.rules.is_none()
    }

    /// Returns how many microseconds the local time is ahead at an instant.
    pub(super) fn offset(&self, instant: i64) -> Result<i64> {
        let Some(rules) = self.rules else { return Ok(0) };
        Ok(i64::from(rules.offset_from_utc_datetime(&listed(instant)?).fix().local_minus_utc()) * SECOND_MICROS)
    }

    pub(super) fn local(&self, instant: i64) -> Result<i64> {
        Ok(instant + self.offset(instant)?)
    }

    /// A time that occurs twice is the later one. A time that is skipped has the offset from before the change.
    pub(super) fn instant(&self, local: i64) -> Result<i64> {
        let Some(rules) = self.rules else { return Ok(local) };
        match rules.offset_from_local_datetime(&listed(local)?).latest() {
            Some(offset) => Ok(local - i64::from(offset.fix().local_minus_utc()) * SECOND_MICROS),
            None => Ok(local - self.offset(local - DAY_MICROS)?),
        }
    }
}

/// Returns the date and time that is `micros` after the start of 1970.
pub(super) fn calendar(micros: i64) -> Result<NaiveDateTime> {
    let time = DateTime::from_timestamp_micros(micros).ok_or_else(|| exec_datafusion_err!("timestamp out of range"))?;
    Ok(time.naive_utc())
}

/// Returns a time in a listed year that has the same offset. The rules depend only on the month, the day and the weekday.
fn listed(micros: i64) -> Result<NaiveDateTime> {
    let time = calendar(micros)?;
    if time.year() <= LAST_LISTED_YEAR {
        return Ok(time);
    }
    let day = if time.month() == 2 { time.day().min(28) } else { time.day() };
    let mut dates = (0..=LAST_LISTED_YEAR).rev().filter_map(|year| NaiveDate::from_ymd_opt(year, time.month(), day));
    Ok(dates.find(|date| date.weekday() == time.weekday()).map_or(time, |date| date.and_time(time.time())))
}
