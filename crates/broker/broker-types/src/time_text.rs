//! Formats and parses ISO 8601 timestamps.

/// Formats a time as ISO 8601 in UTC, for example `2026-11-30T06:15:36.123Z`. The milliseconds are omitted if they
/// are 0.
pub fn iso(unix_ms: u64) -> String {
    let (days, ms_of_day) = (unix_ms / 86_400_000, unix_ms % 86_400_000);
    let (seconds, ms) = (ms_of_day / 1000, ms_of_day % 1000);
    // Days since 0000-03-01, in eras of 400 years: leap days then end a year.
    let shifted = days + 719_468;
    let (era, day_of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    let fraction = if ms == 0 { String::new() } else { format!(".{ms:03}") };
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z")
}

/// Like [`iso`], for an optional time.
pub fn iso_opt(unix_ms: Option<u64>) -> Option<String> {
    unix_ms.map(iso)
}

/// Parses an ISO 8601 time with any UTC offset into Unix milliseconds. Returns `None` if it is invalid or before 1970.
pub fn parse_iso(text: &str) -> Option<u64> {
    let (date, time) = text.split_once('T')?;
    let [year, month, day] = numbers::<3>(date, '-')?;
    let at = time.find(['Z', '+', '-'])?;
    let (time, offset) = time.split_at(at);
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [hour, minute, second] = numbers::<3>(time, ':').or_else(|| numbers::<2>(time, ':').map(|[h, m]| [h, m, 0]))?;
    let offset_minutes = match offset {
        "Z" => 0,
        _ => {
            let [hours, minutes] = numbers::<2>(&offset[1..], ':')?;
            (hours * 60 + minutes) * if offset.starts_with('-') { -1 } else { 1 }
        }
    };
    let is_valid = (1970..=9999).contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    if !is_valid || hour > 23 || minute > 59 || second > 59 || fraction.len() > 9 || offset_minutes.abs() > 18 * 60 {
        return None;
    }
    let ms = format!("{fraction:0<3}").get(..3)?.parse::<i64>().ok()?;
    // As in `iso`: years begin in March.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = 365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1 - 719_468;
    let seconds = ((days * 24 + hour) * 60 + minute - offset_minutes) * 60 + second;
    u64::try_from(seconds * 1000 + ms).ok()
}

/// Parses exactly `N` numbers of two to four digits each.
fn numbers<const N: usize>(text: &str, separator: char) -> Option<[i64; N]> {
    let is_number = |part: &&str| (2..=4).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
    let parts: Vec<i64> =
        text.split(separator).map(|part| Some(part).filter(is_number)?.parse().ok()).collect::<Option<_>>()?;
    parts.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_iso_text() {
        let cases = [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_795_999_999_999, "2026-11-30T00:53:19.999Z"),
            (4_107_542_399_000, "2100-02-28T23:59:59Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ];
        for (unix_ms, text) in cases {
            assert_eq!(iso(unix_ms), text);
            assert_eq!(parse_iso(text), Some(unix_ms));
        }
    }

    #[test]
    fn times_are_read_in_any_offset() {
        let cases = [
            ("2026-11-30T01:53:19.9+01:00", Some(1_795_999_999_900)),
            ("2026-11-29T19:53:19.999123-05:00", Some(1_795_999_999_999)),
            ("1970-01-01T00:00Z", Some(0)),
            ("1970-01-01T00:00:00+01:00", None),
            ("2026-11-30 01:53:19Z", None),
            ("2026-13-30T01:53:19Z", None),
            ("2026-11-30T01:53:19", None),
            ("2026-11-30T01:53:19+", None),
            ("2026-11-30T01:53:19+é", None),
            ("T", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_iso(text), expected, "{text}");
        }
    }
}
