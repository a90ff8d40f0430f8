//! The one syntax in which the tools take a point in time.

pub use iso_time::{parse as date, with_millis as text};

use crate::runtime::wall_clock_ms;

const DAY_MS: i64 = 86_400_000;

const UNITS: [(char, i64); 6] =
    [('s', 1000), ('m', 60_000), ('h', 3_600_000), ('d', DAY_MS), ('w', 7 * DAY_MS), ('y', 365 * DAY_MS)];

const EXPECTED: &str = "expected earliest, now, an age such as 30s, 10m, 2h or 7d, a time with its zone such as \
                        2030-06-28T16:53:08Z or 2030-06-28T18:53+02:00, or Unix milliseconds";

/// Parses a point in time into Unix milliseconds. The error describes the expected input.
///
/// What could be misread is refused: a time without a zone, `1M`, and a number that is too short for milliseconds.
pub fn parse(text: &str, now_ms: i64) -> Result<i64, String> {
    let whole = |digits: &str| digits.parse::<i64>().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let age = |(unit, unit_ms): &(char, i64)| whole(text.strip_suffix(*unit)?)?.checked_mul(*unit_ms);
    let time = match text {
        "earliest" => Some(0),
        "now" | "latest" => Some(now_ms),
        _ => match UNITS.iter().find_map(age) {
            Some(age_ms) => Some(now_ms - age_ms),
            None => whole(text).filter(|_| text.len() == 13).or_else(|| date(text)),
        },
    };
    time.ok_or_else(|| EXPECTED.to_owned())
}

/// The value parser of an option that takes a point in time.
pub fn argument(text: &str) -> Result<u64, String> {
    parse(text, wall_clock_ms().cast_signed()).map(|unix_ms| unix_ms.max(0).cast_unsigned())
}

/// Like [`argument`], but any number is Unix milliseconds.
pub(crate) fn argument_or_milliseconds(text: &str) -> Result<u64, String> {
    text.parse().or_else(|_| argument(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_in_time() {
        let now_ms = 1_624_899_188_000;
        for (given, expected) in [
            ("earliest", 0),
            ("now", now_ms),
            ("90s", now_ms - 90_000),
            ("10m", now_ms - 600_000),
            ("2w", now_ms - 1_209_600_000),
            ("1624899188000", now_ms),
            ("2021-06-28 18:53:08+02:00", now_ms),
            ("2021-06-28T16:53Z", now_ms - 8000),
        ] {
            assert_eq!(parse(given, now_ms), Ok(expected), "{given}");
        }
        let in_seconds = "1624899188";
        for given in ["", "m", "ü", "10", in_seconds, "1M", "-1h", "1.5h", "2021-06-28", "99999999999999999y"] {
            assert_eq!(parse(given, now_ms), Err(EXPECTED.to_owned()), "{given}");
        }
    }
}
