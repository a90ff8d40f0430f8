//! Parses the values of options and arguments: sizes, durations, names and positions.

use std::fs;

use pulsar_proto::{NamespaceName, TopicName};
use serde_json::{Map, Value, json};

/// The type of an option's value. Parsed values are stored as the JSON that requests carry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A flag that is `true` when present. `--name=false` is also accepted.
    Flag,
    /// A flag with some names that mean `true` and others that mean `false`.
    Either,
    Text,
    /// A 32-bit integer.
    Int,
    /// A positive 32-bit integer.
    Count,
    /// A 64-bit integer.
    Long,
    /// Comma-separated 64-bit integers.
    Longs,
    Double,
    /// A size such as `10M` or `-1`, converted to bytes.
    Bytes,
    /// A positive size in bytes that fits in a signed 32-bit integer.
    Bytes32,
    /// A size, converted to megabytes.
    Megabytes,
    /// A duration such as `3h` or `-1`, converted to seconds.
    Seconds,
    /// A duration, converted to minutes.
    Minutes,
    /// A duration, converted to milliseconds.
    Millis,
    /// Like [`Kind::Date`], but a plain number is the seconds before now.
    Ago,
    /// A time such as `2021-06-28T16:53:08Z` or `3h`, converted to Unix milliseconds.
    Date,
    /// A comma-separated list. If choices are given, only these are allowed as items.
    List(&'static str),
    /// `NAME=VALUE` pairs. The option may be repeated.
    Pairs,
    /// One of these choices, ignoring letter case and the difference between `-` and `_`.
    Choice(&'static str),
    /// A message id: `latest`, `earliest` or `LEDGER:ENTRY`.
    Message,
    /// `LEDGER:ENTRY`, a position in the partition named by the topic argument.
    Position,
    Topic,
    /// The name of a persistent topic.
    Persistent,
    Namespace,
    Package,
    /// The path of a JSON file, whose contents are the value.
    File,
    /// The path of a file with a password or a token, which is the value.
    Secret,
}

impl Kind {
    pub(crate) fn parse(text: &'static str) -> Kind {
        match text {
            "flag" => Kind::Flag,
            "either" => Kind::Either,
            "text" => Kind::Text,
            "int" => Kind::Int,
            "count" => Kind::Count,
            "long" => Kind::Long,
            "longs" => Kind::Longs,
            "double" => Kind::Double,
            "bytes" => Kind::Bytes,
            "bytes32" => Kind::Bytes32,
            "megabytes" => Kind::Megabytes,
            "seconds" => Kind::Seconds,
            "minutes" => Kind::Minutes,
            "millis" => Kind::Millis,
            "ago" => Kind::Ago,
            "date" => Kind::Date,
            "list" => Kind::List(""),
            "pairs" => Kind::Pairs,
            "message" => Kind::Message,
            "position" => Kind::Position,
            "topic" => Kind::Topic,
            "persistent" => Kind::Persistent,
            "namespace" => Kind::Namespace,
            "package" => Kind::Package,
            "file" => Kind::File,
            "secret" => Kind::Secret,
            _ => text.strip_prefix("list:").map_or(Kind::Choice(text), Kind::List),
        }
    }

    /// Returns whether the option consumes the next argument as its value.
    pub(crate) fn takes_value(self) -> bool {
        !matches!(self, Kind::Flag | Kind::Either)
    }

    /// Returns the name of the value as shown in the help.
    pub(crate) fn placeholder(self) -> &'static str {
        match self {
            Kind::Flag | Kind::Either => "",
            Kind::Text => "TEXT",
            Kind::Int | Kind::Count | Kind::Long | Kind::Double => "NUMBER",
            Kind::Longs => "NUMBER,…",
            Kind::Bytes | Kind::Bytes32 | Kind::Megabytes => "SIZE",
            Kind::Seconds | Kind::Minutes | Kind::Millis | Kind::Ago => "TIME",
            Kind::Date => "DATE",
            Kind::List("") => "TEXT,…",
            Kind::List(choices) | Kind::Choice(choices) => choices,
            Kind::Pairs => "NAME=VALUE",
            Kind::Message | Kind::Position => "ID",
            Kind::Topic | Kind::Persistent => "TOPIC",
            Kind::Namespace => "TENANT/NAMESPACE",
            Kind::Package => "TYPE://TENANT/NAMESPACE/NAME@VERSION",
            Kind::File | Kind::Secret => "FILE",
        }
    }

    /// Parses `text` into a JSON value. The error describes the expected input. `now_ms` is the Unix time in
    /// milliseconds.
    pub(crate) fn read(self, text: &str, now_ms: i64) -> Result<Value, String> {
        let wrong = |expected: &str| format!("expected {expected}");
        match self {
            Kind::Flag | Kind::Either => match text {
                "true" => Ok(Value::Bool(true)),
                "false" => Ok(Value::Bool(false)),
                _ => Err(wrong("true or false")),
            },
            Kind::Text => Ok(text.into()),
            Kind::Int => text.parse::<i32>().map(Value::from).map_err(|_| wrong("a whole number of 32 bits")),
            Kind::Count => match text.parse::<i32>() {
                Ok(number) if number > 0 => Ok(number.into()),
                _ => Err(wrong("a whole number above 0")),
            },
            Kind::Long => text.parse::<i64>().map(Value::from).map_err(|_| wrong("a whole number")),
            Kind::Longs => {
                let numbers: Option<Vec<i64>> = text.split(',').map(|number| parse_whole(number.trim())).collect();
                numbers.map(Value::from).ok_or_else(|| wrong("whole numbers, separated by commas"))
            }
            Kind::Double => text
                .parse::<f64>()
                .ok()
                .filter(|number| *number >= 0.0)
                .map(Value::from)
                .ok_or_else(|| wrong("a number that is not below 0")),
            Kind::Bytes => bytes(text).map(Value::from),
            Kind::Bytes32 => match bytes(text)? {
                size @ 1..=0x7fff_ffff => Ok(size.into()),
                _ => Err(wrong("a size above 0 and below 2G")),
            },
            Kind::Megabytes => in_units(bytes(text)?, 1 << 20).ok_or_else(|| {
                "the size is stored in whole megabytes and would become 0; a plain number is bytes, so add a unit, \
                 as in 100M or 16G"
                    .to_owned()
            }),
            Kind::Seconds => match seconds(text)? {
                time if i32::try_from(time).is_ok() => Ok(time.into()),
                _ => Err(wrong("at most 68 years")),
            },
            Kind::Minutes => in_units(seconds(text)?, 60).ok_or_else(|| {
                "the time is stored in whole minutes and would become 0; a plain number is seconds, so add a unit, \
                 as in 30m, 3h or 2d"
                    .to_owned()
            }),
            Kind::Millis => seconds(text)?.checked_mul(1000).map(Value::from).ok_or_else(|| wrong("a shorter time")),
            Kind::Ago => {
                let seconds = match seconds(text) {
                    Ok(seconds) => seconds,
                    Err(expected) => return point_in_time(text, now_ms).map_err(|_| expected),
                };
                let time = seconds.checked_mul(1000).and_then(|ms| now_ms.checked_sub(ms));
                time.map(Value::from).ok_or_else(|| wrong("a shorter time"))
            }
            Kind::Date => point_in_time(text, now_ms),
            Kind::List(choices) => {
                let items = text.split(',').filter(|item| !item.is_empty());
                let items: Result<Vec<Value>, String> = items
                    .map(|item| if choices.is_empty() { Ok(item.into()) } else { choice(choices, item) })
                    .collect();
                items.map(Value::from)
            }
            Kind::Pairs => {
                let pairs = text.split(',').filter(|pair| !pair.is_empty());
                let pair = |pair: &str| match pair.split_once('=') {
                    Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.into())),
                    _ => Err(wrong("NAME=VALUE")),
                };
                pairs.map(pair).collect::<Result<Map<String, Value>, String>>().map(Value::from)
            }
            Kind::Choice(choices) => choice(choices, text),
            Kind::Message => match text {
                "latest" => Ok(position(i64::MAX, i64::MAX)),
                "earliest" => Ok(position(-1, -1)),
                _ => read_position(text).ok_or_else(|| wrong("latest, earliest or LEDGER:ENTRY")),
            },
            Kind::Position => read_position(text).ok_or_else(|| wrong("LEDGER:ENTRY")),
            Kind::Topic => topic(text).map(|topic| topic.as_str().into()),
            Kind::Persistent => match topic(text)? {
                topic if topic.is_persistent() => Ok(topic.as_str().into()),
                _ => Err(wrong("a persistent topic")),
            },
            Kind::Namespace => match NamespaceName::parse(text) {
                Ok(namespace) => Ok(namespace.as_str().into()),
                Err(error) => Err(error.to_string()),
            },
            Kind::Package => match package(text) {
                Some(_) => Ok(text.into()),
                None => Err(wrong("function://, sink:// or source:// and TENANT/NAMESPACE/NAME[@VERSION]")),
            },
            Kind::Secret => {
                let content = fs::read_to_string(text).map_err(|error| format!("cannot read it: {error}"))?;
                Ok(content.trim_end_matches(['\r', '\n']).into())
            }
            Kind::File => {
                let content = fs::read(text).map_err(|error| format!("cannot read it: {error}"))?;
                serde_json::from_slice(&content).map_err(|error| format!("it does not hold JSON: {error}"))
            }
        }
    }
}

/// Parses a topic name. A short one is in `public/default`.
pub(crate) fn topic(text: &str) -> Result<TopicName, String> {
    cli_tools::topic_in_home(text, None).map_err(|error| error.to_string())
}

fn point_in_time(text: &str, now_ms: i64) -> Result<Value, String> {
    cli_tools::time::parse(text, now_ms).map(Value::from)
}

/// Converts a package name to the path `type/tenant/namespace/name[/version]`.
pub(crate) fn package(text: &str) -> Option<String> {
    let (kind, rest) = text.split_once("://")?;
    let (name, version) = rest.split_once('@').map_or((rest, None), |(name, version)| (name, Some(version)));
    let is_valid = ["function", "sink", "source"].contains(&kind) && name.split('/').count() == 3;
    is_valid.then(|| [Some(kind), Some(name), version].into_iter().flatten().collect::<Vec<_>>().join("/"))
}

/// Converts to a larger unit, rounding down. -1 stays "no limit". Returns `None` if another amount than 0 would become
/// 0, which switches a setting off.
fn in_units(amount: i64, unit: i64) -> Option<Value> {
    match amount {
        -1 | 0 => Some(amount.into()),
        _ => Some(amount / unit).filter(|units| *units != 0).map(Value::from),
    }
}

fn parse_whole(text: &str) -> Option<i64> {
    text.parse().ok()
}

fn choice(choices: &str, text: &str) -> Result<Value, String> {
    let plain = text.replace('-', "_");
    let found = choices.split('|').find(|choice| choice.replace('-', "_").eq_ignore_ascii_case(&plain));
    found.map(Value::from).ok_or_else(|| format!("expected one of {}", choices.replace('|', ", ")))
}

fn position(ledger: i64, entry: i64) -> Value {
    json!({"ledgerId": ledger, "entryId": entry, "partitionIndex": -1})
}

fn read_position(text: &str) -> Option<Value> {
    let (ledger, entry) = text.split_once(':')?;
    Some(position(parse_whole(ledger)?, parse_whole(entry)?))
}

/// Parses a size such as `4096`, `100K`, `10M`, `16G`, `2T` or `-1`.
fn bytes(text: &str) -> Result<i64, String> {
    let shift = match text.bytes().last().map(|unit| unit.to_ascii_lowercase()) {
        Some(b'k') => 10,
        Some(b'm') => 20,
        Some(b'g') => 30,
        Some(b't') => 40,
        _ => 0,
    };
    let digits = if shift == 0 { text } else { &text[..text.len() - 1] };
    let size = parse_whole(digits).and_then(|number| number.checked_mul(1 << shift));
    size.ok_or_else(|| "expected a size like 4096, 100K, 10M, 16G or 2T".to_owned())
}

/// Parses a duration such as `30`, `30s`, `100m`, `3h`, `2d`, `5w`, `1y` or `-1`.
fn seconds(text: &str) -> Result<i64, String> {
    let unit = match text.bytes().last().map(|unit| unit.to_ascii_lowercase()) {
        Some(b's') => Some(1),
        Some(b'm') => Some(60),
        Some(b'h') => Some(3600),
        Some(b'd') => Some(86_400),
        Some(b'w') => Some(7 * 86_400),
        Some(b'y') => Some(365 * 86_400),
        _ => None,
    };
    let digits = if unit.is_some() { &text[..text.len() - 1] } else { text };
    let time = parse_whole(digits).and_then(|number| number.checked_mul(unit.unwrap_or(1)));
    time.ok_or_else(|| "expected a time like 30, 100m, 3h, 2d or 5w".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_every_kind() {
        let check = |kind: &'static str, text: &str, expected: &str| {
            let read = match Kind::parse(kind).read(text, 10_000_000) {
                Ok(value) => value.to_string(),
                Err(error) => format!("! {error}"),
            };
            assert_eq!(read, expected, "{kind} {text}");
        };
        check("bytes", "10M", "10485760");
        check("bytes", "-1", "-1");
        check("bytes", "1t", "1099511627776");
        check("bytes", "9999999999G", "! expected a size like 4096, 100K, 10M, 16G or 2T");
        check("bytes", "M", "! expected a size like 4096, 100K, 10M, 16G or 2T");
        check("bytes", "ü", "! expected a size like 4096, 100K, 10M, 16G or 2T");
        check("megabytes", "10G", "10240");
        check("megabytes", "0", "0");
        check("megabytes", "1536K", "1");
        check("minutes", "0", "0");
        check("minutes", "90", "1");
        check("megabytes", "-1", "-1");
        check("seconds", "3h", "10800");
        check("seconds", "-1", "-1");
        check("seconds", "100y", "! expected at most 68 years");
        check("seconds", "", "! expected a time like 30, 100m, 3h, 2d or 5w");
        check("minutes", "120", "2");
        check("minutes", "-1", "-1");
        check("millis", "1s", "1000");
        check("ago", "1m", "9940000");
        check("ago", "60", "9940000");
        check("ago", "1970-01-01T00:00:05Z", "5000");
        check("date", "1m", "9940000");
        check("count", "0", "! expected a whole number above 0");
        check("int", "3000000000", "! expected a whole number of 32 bits");
        check("longs", "1,2", "[1,2]");
        check("list", "a,b,", r#"["a","b"]"#);
        check("list:Exclusive|Shared", "shared", r#"["Shared"]"#);
        check("list:Exclusive|Shared", "a", "! expected one of Exclusive, Shared");
        check("pairs", "a=1,b=x=y", r#"{"a":"1","b":"x=y"}"#);
        check("pairs", "a", "! expected NAME=VALUE");
        check("message", "earliest", r#"{"entryId":-1,"ledgerId":-1,"partitionIndex":-1}"#);
        check("message", "5:", "! expected latest, earliest or LEDGER:ENTRY");
        check("topic", "t", r#""persistent://public/default/t""#);
        check("persistent", "non-persistent://a/b/c", "! expected a persistent topic");
        check("package", "sink://a/b/c@1", r#""sink://a/b/c@1""#);
        check("package", "a/b/c", "! expected function://, sink:// or source:// and TENANT/NAMESPACE/NAME[@VERSION]");
    }
}
