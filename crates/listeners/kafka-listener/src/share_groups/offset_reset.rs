//! The values of the group config `share.auto.offset.reset`.

use std::time::Duration;

/// Where a group starts on a partition that has no subscription of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OffsetReset {
    Earliest,
    Latest,
    /// At the first record whose timestamp is at most this old.
    ByDuration(Duration),
}

impl OffsetReset {
    pub(crate) const CONFIG: &str = "share.auto.offset.reset";
    pub(crate) const EXPECTED: &str = "latest, earliest, or by_duration: with an ISO 8601 duration such as P1DT12H";

    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => parse_duration(text.strip_prefix("by_duration:")?).map(Self::ByDuration),
        }
    }
}

/// Parses `PnDTnHnMn.nS` in any case. Every part may be missing, but not all, nor all after a `T`.
fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.to_ascii_uppercase();
    let parts = text.strip_prefix('P').filter(|parts| !parts.is_empty() && !parts.ends_with('T'))?;
    let (mut date, mut time) = parts.split_once('T').unwrap_or((parts, ""));
    let whole = |rest: &mut &str, unit: char, seconds: u64| {
        let Some((count, after)) = rest.split_once(unit) else { return Some(0) };
        *rest = after;
        count.parse::<u64>().ok()?.checked_mul(seconds)
    };
    let mut seconds = whole(&mut date, 'D', 86_400)?;
    seconds = seconds.checked_add(whole(&mut time, 'H', 3600)?)?;
    seconds = seconds.checked_add(whole(&mut time, 'M', 60)?)?;
    let mut nanos = 0;
    if let Some(number) = time.strip_suffix('S') {
        let (count, fraction) = number.split_once(['.', ',']).unwrap_or((number, ""));
        seconds = seconds.checked_add(count.parse().ok()?)?;
        let is_fraction = fraction.len() <= 9 && fraction.bytes().all(|byte| byte.is_ascii_digit());
        nanos = format!("{fraction:0<9}").parse().ok().filter(|_| is_fraction)?;
        time = "";
    }
    (date.is_empty() && time.is_empty()).then(|| Duration::new(seconds, nanos))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_are_those_of_java() {
        for (text, ms) in
            [("PT1H", 3_600_000), ("P2D", 172_800_000), ("pt1m0.25s", 60_250), ("PT0S", 0), ("PT1,5S", 1500)]
        {
            let expected = OffsetReset::ByDuration(Duration::from_millis(ms));
            assert_eq!(OffsetReset::parse(&format!("by_duration:{text}")), Some(expected), "{text}");
        }
        for text in ["", "1h", "P", "PT", "P1DT", "-PT1H", "PT-1H", "P1M", "P1W", "PT1S1M", "PT1.5H", "PT.5S", "PT1"] {
            assert_eq!(OffsetReset::parse(&format!("by_duration:{text}")), None, "{text}");
        }
        assert_eq!(["none", "by_duration", "by_duration:P999999999999999999D"].map(OffsetReset::parse), [None; 3]);
    }

    proptest! {
        #[test]
        fn the_parts_of_a_duration_add_up(days: u16, hours: u16, minutes: u16, seconds: u16, ms in 0..1000_u64) {
            let [days, hours, minutes, seconds] = [days, hours, minutes, seconds].map(u64::from);
            let expected = Duration::from_millis((((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 1000 + ms);
            prop_assert_eq!(parse_duration(&format!("P{days}DT{hours}H{minutes}M{seconds}.{ms:03}S")), Some(expected));
        }
    }
}
