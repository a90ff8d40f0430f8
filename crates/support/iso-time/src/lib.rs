//! Points in time as ISO 8601 text, with `chrono` as the calendar. All dates that Hulse reads or prints pass through here.
//!
//! This crate reads no clock and knows no time zones, only offsets. Read [`parse`] first. The tests are in this file.

use chrono::{DateTime, Datelike as _, Timelike as _};

/// The last millisecond of the year 9999. [`parse`] does not read the text of a later time.
pub const LAST_MS: u64 = 253_402_300_799_999;

/// The largest offset from UTC that Java accepts.
const MAX_OFFSET_SECONDS: i32 = 18 * 3600;

/// Parses a date and time with its offset from UTC into Unix milliseconds. Returns `None` if there is no such time.
///
/// The syntax is that of RFC 3339, as in `2030-06-28T18:53:08.120+02:00`. As in ISO 8601, the seconds and the colon of
/// the offset may be left out. A leap second is refused, because Unix time has no number for it.
pub fn parse(text: &str) -> Option<i64> {
    let (minutes, rest) = text.split_at_checked("2030-06-28T18:53".len())?;
    let (seconds, offset) = rest.split_at(rest.find(['Z', 'z', '+', '-'])?);
    let seconds = if seconds.is_empty() { ":00" } else { seconds };
    let whole = match offset.split_at_checked("+02".len()) {
        Some((hours, rest)) if !rest.starts_with(':') => format!("{minutes}{seconds}{hours}:{rest}"),
        _ => format!("{minutes}{seconds}{offset}"),
    };
    let time = DateTime::parse_from_rfc3339(&whole).ok()?;
    let is_valid = time.nanosecond() < 1_000_000_000 && time.offset().local_minus_utc().abs() <= MAX_OFFSET_SECONDS;
    is_valid.then(|| time.timestamp_millis())
}

/// Formats a time in UTC as Java does: like [`with_millis`], but without the milliseconds if they are 0.
pub fn iso(unix_ms: u64) -> String {
    match unix_ms % 1000 {
        0 => date_and_time((unix_ms / 1000).cast_signed()) + "Z",
        _ => with_millis(unix_ms),
    }
}

/// Formats a time in UTC, as in `2030-06-28T16:53:08.120Z`.
pub fn with_millis(unix_ms: u64) -> String {
    format!("{}.{:03}Z", date_and_time((unix_ms / 1000).cast_signed()), unix_ms % 1000)
}

/// Formats a time without a zone, and with the digits of the second that it needs. Returns `None` before the year 0.
pub fn without_zone(unix_nanos: i128) -> Option<String> {
    let whole = date_and_time(unix_nanos.div_euclid(1_000_000_000).try_into().ok()?);
    let fraction = format!(".{:09}", unix_nanos.rem_euclid(1_000_000_000));
    (!whole.starts_with('-')).then(|| whole + fraction.trim_end_matches(['0', '.']))
}

fn date_and_time(unix_seconds: i64) -> String {
    // Clients send times far beyond the library's last year, such as nanoseconds in the place of milliseconds. The
    // calendar repeats after 400 years.
    const CYCLE_SECONDS: i64 = 146_097 * 86_400;
    let time = DateTime::from_timestamp(unix_seconds.rem_euclid(CYCLE_SECONDS), 0).expect("it is before the year 2370");
    let year = i64::from(time.year()) + 400 * unix_seconds.div_euclid(CYCLE_SECONDS);
    let [month, day, hour, minute, second] = [time.month(), time.day(), time.hour(), time.minute(), time.second()];
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_printed() {
        for (unix_ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (951_868_799_900, "2000-02-29T23:59:59.900Z"),
            (1_795_999_999_999, "2026-11-30T00:53:19.999Z"),
            (4_107_542_399_000, "2100-02-28T23:59:59Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
            (LAST_MS, "9999-12-31T23:59:59.999Z"),
            (i64::MAX.cast_unsigned(), "292278994-08-17T07:12:55.807Z"),
        ] {
            assert_eq!(iso(unix_ms), text);
        }
        assert_eq!(with_millis(0), "1970-01-01T00:00:00.000Z");
        for (unix_nanos, text) in [
            (10_000_000_000, Some("1970-01-01T00:00:10")),
            (-1000, Some("1969-12-31T23:59:59.999999")),
            (-62_167_219_200_000_000_000, Some("0000-01-01T00:00:00")),
            (-62_167_219_200_000_000_001, None),
        ] {
            assert_eq!(without_zone(unix_nanos).as_deref(), text);
        }
    }

    #[test]
    fn printed_times_are_read_back() {
        for unix_ms in (0..5_000_000_000_000).step_by(86_399_999).chain([LAST_MS]) {
            assert_eq!([parse(&iso(unix_ms)), parse(&with_millis(unix_ms))], [Some(unix_ms.cast_signed()); 2]);
        }
    }

    #[test]
    fn times_are_read_in_any_offset() {
        for (text, unix_ms) in [
            ("1970-01-01T00:00Z", 0),
            ("1970-01-01T00:00:00+01:00", -3_600_000),
            ("2021-06-28T16:53:08.123456789+08:00", 1_624_870_388_123),
            ("2000-02-29T23:59:59.9-00:30", 951_870_599_900),
            ("2021-06-28 18:53:08+0200", 1_624_899_188_000),
            ("2021-06-28T18:53+02:00", 1_624_899_180_000),
            ("2026-11-29T19:53:19.999123-05:00", 1_795_999_999_999),
        ] {
            assert_eq!(parse(text), Some(unix_ms), "{text}");
        }
    }

    #[test]
    fn what_is_no_time_is_refused() {
        for text in [
            "2026-02-31T00:00:00Z",
            "2021-02-29T00:00:00Z",
            "2100-02-29T00:00:00Z",
            "2021-06-31T00:00:00Z",
            "2021-13-01T00:00:00Z",
            "2021-06-28T24:00:00Z",
            "2016-12-31T23:59:60Z",
            "2021-06-28T16:53:08+01:60",
            "2021-06-28T16:53:08+19:00",
            "2021-06-28T16:53.5Z",
            "21-06-28T16:53:08Z",
            "2021-06-28",
            "2021-06-28T16:53:08",
            "2026-11-30T01:53:19+",
            "2026-11-30T01:53:19+é",
            "T",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
