//! Points in time as ISO 8601.

/// The last millisecond of the year 9999.
pub(crate) const LAST_MS: u64 = 253_402_300_799_999;

pub const DAY_MS: i64 = 86_400_000;

/// Formats a time in UTC, as in `2030-06-28T16:53:08.120Z`. A time after the year 9999 is shown as the end of that year.
pub fn text(unix_ms: u64) -> String {
    let unix_ms = unix_ms.min(LAST_MS).cast_signed();
    let days = unix_ms / DAY_MS;
    let year = (1970..=1970 + days / 365).rfind(|year| days_before(*year, 1) <= days).unwrap_or(1970);
    let month = (1..=12).rfind(|month| days_before(year, *month) <= days).unwrap_or(1);
    let day = days - days_before(year, month) + 1;
    let [hour, minute, second, ms] =
        [(3_600_000, 24), (60_000, 60), (1000, 60), (1, 1000)].map(|(unit_ms, count)| unix_ms / unit_ms % count);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

/// Parses an ISO 8601 date and time with a UTC offset into Unix milliseconds.
pub fn date(text: &str) -> Option<i64> {
    let (day, rest) = text.split_once(['T', ' '])?;
    let (time, offset) = match rest.strip_suffix('Z') {
        Some(time) => (time, 0),
        None => {
            let at = rest.rfind(['+', '-'])?;
            let (hours, minutes) = rest.get(at + 1..)?.split_at_checked(2)?;
            let minutes = minutes.strip_prefix(':').unwrap_or(minutes);
            let minutes = number(hours, 2, 18)? * 60 + number(minutes, 2, 59)?;
            (&rest[..at], if rest[at..].starts_with('-') { -minutes } else { minutes })
        }
    };
    let mut day = day.split('-');
    let (year, month, date) = (number(day.next()?, 4, 9999)?, number(day.next()?, 2, 12)?, number(day.next()?, 2, 31)?);
    let (time, fraction) = time.split_once('.').unwrap_or((time, ""));
    let mut time = time.split(':');
    let (hour, minute) = (number(time.next()?, 2, 23)?, number(time.next()?, 2, 59)?);
    let second = time.next().map_or(Some(0), |second| number(second, 2, 59))?;
    if day.next().is_some()
        || time.next().is_some()
        || month == 0
        || !(1..=days_of_month(year, month)).contains(&date)
        || !fraction.bytes().all(|b| b.is_ascii_digit())
    {
        return None;
    }
    let millis = fraction.bytes().chain(*b"000").take(3).fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0'));
    let days = days_before(year, month) + date - 1;
    Some(((days * 24 + hour) * 60 + minute - offset) * 60_000 + second * 1000 + millis)
}

/// Returns the number of days from 1970-01-01 to the first day of a month.
fn days_before(year: i64, month: i64) -> i64 {
    // Years start in March here, so that the leap day is the last day of the year.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    year * 365 + year / 4 - year / 100 + year / 400 + (month * 153 + 2) / 5 - 719_468
}

fn days_of_month(year: i64, month: i64) -> i64 {
    match month {
        2 => 28 + i64::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// Parses a number of exactly `digits` digits that is at most `most`.
fn number(text: &str, digits: usize, most: i64) -> Option<i64> {
    let is_plain = text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|number| is_plain && *number <= most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_times_are_read_back() {
        assert_eq!(text(951_868_799_900), "2000-02-29T23:59:59.900Z");
        assert_eq!(text(u64::MAX), "9999-12-31T23:59:59.999Z");
        for unix_ms in (0..5_000_000_000_000).step_by(86_399_999) {
            assert_eq!(date(&text(unix_ms)), Some(unix_ms.cast_signed()));
        }
    }

    #[test]
    fn dates() {
        for (text, expected) in [
            ("1970-01-01T00:00:00Z", Some(0)),
            ("2021-06-28T16:53:08Z", Some(1_624_899_188_000)),
            ("2021-06-28T16:53:08.123456789+08:00", Some(1_624_870_388_123)),
            ("2000-02-29T23:59:59.9-00:30", Some(951_870_599_900)),
            ("2021-06-28 18:53:08+0200", Some(1_624_899_188_000)),
            ("2021-06-28", None),
            ("2021-02-29T00:00:00Z", None),
            ("2021-06-31T00:00:00Z", None),
            ("2021-13-01T00:00:00Z", None),
            ("2021-06-28T16:53:08", None),
        ] {
            assert_eq!(date(text), expected, "{text}");
        }
    }
}
