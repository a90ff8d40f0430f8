//! Chooses the index of a record.

use std::borrow::Cow;

use chrono::{DateTime, Datelike, Timelike, Utc};
use pulsar_proto::TopicName;

pub(crate) enum IndexName {
    Fixed(String),
    OfTopic,
    Dated(Vec<Part>),
}

pub(crate) enum Part {
    Text(String),
    /// A number of the time, and its digits.
    Time(fn(&DateTime<Utc>) -> u32, usize),
}

impl IndexName {
    pub(crate) fn new(pattern: Option<&str>) -> Result<Self, String> {
        let Some(pattern) = pattern else { return Ok(IndexName::OfTopic) };
        let mut pieces = pattern.split("%{+");
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let (format, rest) = piece.split_once('}').ok_or("the key `indexName` has `%{+` without `}`")?;
            let letters: Vec<char> = format.chars().collect();
            for run in letters.chunk_by(char::eq) {
                parts.push(Part::new(run.iter().collect())?);
            }
            parts.push(Part::Text(rest.to_owned()));
        }
        let name = if parts.len() == 1 { IndexName::Fixed(pattern.to_owned()) } else { IndexName::Dated(parts) };
        let sample = name.of("", 0);
        if sample.starts_with(['-', '_', '+']) || sample.contains(is_forbidden) || sample.trim_matches('.').is_empty() {
            return Err("the key `indexName` must be a valid name of an index, in lower case".to_owned());
        }
        Ok(name)
    }

    pub(crate) fn of(&self, topic: &str, time_ms: u64) -> Cow<'_, str> {
        match self {
            IndexName::Fixed(name) => name.into(),
            IndexName::OfTopic => {
                // All partitions of a topic have one index.
                let name = TopicName::parse(topic).map(|name| name.partitioned_topic().local_name().to_lowercase());
                name.unwrap_or_default()
                    .replace(is_forbidden, "_")
                    .trim_start_matches(['-', '_', '+'])
                    .to_owned()
                    .into()
            }
            IndexName::Dated(parts) => {
                let time = i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
                let text = |part: &Part| match part {
                    Part::Text(text) => text.clone(),
                    Part::Time(number, digits) => format!("{:0digits$}", number(&time)),
                };
                parts.iter().map(text).collect::<String>().into()
            }
        }
    }
}

impl Part {
    /// Reads a run of equal letters in a date pattern of Java.
    fn new(run: String) -> Result<Self, String> {
        let number: fn(&DateTime<Utc>) -> u32 = match run.as_str() {
            "yyyy" | "uuuu" => |time| time.year().unsigned_abs(),
            "yy" | "uu" => |time| time.year().unsigned_abs() % 100,
            "MM" | "M" => |time| time.month(),
            "dd" | "d" => |time| time.day(),
            "HH" | "H" => |time| time.hour(),
            "mm" | "m" => |time| time.minute(),
            _ if run.contains(char::is_alphabetic) => {
                return Err(format!(
                    "the key `indexName` has `{run}` in its date: there are yyyy, yy, MM, dd, HH and mm"
                ));
            }
            _ => return Ok(Part::Text(run)),
        };
        Ok(Part::Time(number, run.len()))
    }
}

fn is_forbidden(letter: char) -> bool {
    letter.is_uppercase() || "\\/*?\"<>| ,#:".contains(letter)
}

#[cfg(test)]
mod tests {
    use super::IndexName;

    #[test]
    fn an_index_is_fixed_dated_or_named_after_the_topic() {
        for (pattern, expected) in [
            (None, Some("orders_eu")),
            (Some("logs"), Some("logs")),
            (Some("logs-%{+yyyy.MM.dd}-%{+H}h"), Some("logs-2001.09.09-1h")),
            (Some("logs-%{+EEE}"), None),
            (Some("logs-%{+yyyy"), None),
            (Some("Logs"), None),
            (Some(".."), None),
        ] {
            let topic = "persistent://t/n/_Orders:EU-partition-2";
            let name = IndexName::new(pattern).map(|name| name.of(topic, 1_000_000_000_000).into_owned());
            assert_eq!(name.ok().as_deref(), expected, "{pattern:?}");
        }
    }
}
