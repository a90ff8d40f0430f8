//! Kafka's topic configs: which exist, and which values they take. `policies::log` has what they mean for the log. No
//! I/O.

use broker::api::log_configs::has_cleanup_policy;

use crate::share_groups::OffsetReset;
use crate::{Code, Refusal};

pub(crate) use broker::api::log_configs::Configs;

pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(crate) const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
pub(crate) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
pub(crate) const RETENTION_BYTES: &str = "retention.bytes";
pub(crate) const RETENTION_MS: &str = "retention.ms";
const COMPRESSION_TYPE: &str = "compression.type";
const TIMESTAMP_TYPE: &str = "message.timestamp.type";

const MAX_VALUE_BYTES: usize = 4096;
const LONG_MAX: &str = "9223372036854775807";
const CODECS: &[&str] = &["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];

/// A config with its default and its valid values.
pub(crate) struct Definition {
    pub(crate) name: &'static str,
    pub(crate) default: &'static str,
    pub(crate) kind: Kind,
}

/// The valid values of a config.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Boolean,
    Int {
        min: i32,
    },
    /// A whole number from the first to the second of these.
    Between([u32; 2]),
    Long {
        min: i64,
    },
    OffsetReset,
    Ratio,
    Text,
    OneOf(&'static [&'static str]),
    /// A comma-separated list of these words, or of any if there are none.
    List(&'static [&'static str]),
}

pub(crate) const fn define(name: &'static str, default: &'static str, kind: Kind) -> Definition {
    Definition { name, default, kind }
}

/// The topic configs of Kafka 2.8 to 4.3. Those that describe Kafka's files and replicas are only stored and
/// returned, because Kafka Streams, Connect and MirrorMaker set them.
pub(crate) const TOPIC_CONFIGS: &[Definition] = &[
    define(CLEANUP_POLICY, "delete", Kind::List(&["compact", "delete"])),
    define("compression.gzip.level", "-1", Kind::Int { min: -1 }),
    define("compression.lz4.level", "9", Kind::Int { min: 1 }),
    define(COMPRESSION_TYPE, "producer", Kind::OneOf(CODECS)),
    define("compression.zstd.level", "3", Kind::Int { min: -131_072 }),
    define("delete.retention.ms", "86400000", Kind::Long { min: 0 }),
    define("file.delete.delay.ms", "60000", Kind::Long { min: 0 }),
    define("flush.messages", LONG_MAX, Kind::Long { min: 1 }),
    define("flush.ms", LONG_MAX, Kind::Long { min: 0 }),
    define("follower.replication.throttled.replicas", "", Kind::List(&[])),
    define("index.interval.bytes", "4096", Kind::Int { min: 0 }),
    define("leader.replication.throttled.replicas", "", Kind::List(&[])),
    define("local.retention.bytes", "-2", Kind::Long { min: -2 }),
    define("local.retention.ms", "-2", Kind::Long { min: -2 }),
    define("max.compaction.lag.ms", LONG_MAX, Kind::Long { min: 1 }),
    define(MAX_MESSAGE_BYTES, "1048588", Kind::Int { min: 0 }),
    define("message.downconversion.enable", "true", Kind::Boolean),
    define("message.format.version", "3.0-IV1", Kind::Text),
    define("message.timestamp.after.max.ms", LONG_MAX, Kind::Long { min: 0 }),
    define("message.timestamp.before.max.ms", LONG_MAX, Kind::Long { min: 0 }),
    define("message.timestamp.difference.max.ms", LONG_MAX, Kind::Long { min: 0 }),
    define(TIMESTAMP_TYPE, "CreateTime", Kind::OneOf(&["CreateTime", "LogAppendTime"])),
    define("min.cleanable.dirty.ratio", "0.5", Kind::Ratio),
    define("min.compaction.lag.ms", "0", Kind::Long { min: 0 }),
    define(MIN_INSYNC_REPLICAS, "1", Kind::Int { min: 1 }),
    define("preallocate", "false", Kind::Boolean),
    define("remote.log.copy.disable", "false", Kind::Boolean),
    define("remote.log.delete.on.disable", "false", Kind::Boolean),
    define("remote.storage.enable", "false", Kind::Boolean),
    define(RETENTION_BYTES, "-1", Kind::Long { min: i64::MIN }),
    define(RETENTION_MS, "604800000", Kind::Long { min: -1 }),
    define("segment.bytes", "1073741824", Kind::Int { min: 14 }),
    define("segment.index.bytes", "10485760", Kind::Int { min: 4 }),
    define("segment.jitter.ms", "0", Kind::Long { min: 0 }),
    define("segment.ms", "604800000", Kind::Long { min: 1 }),
    define("unclean.leader.election.enable", "false", Kind::Boolean),
];

/// The prefixes of the [`TOPIC_CONFIGS`] that are only stored, each group with the reason.
const WITHOUT_EFFECT: &[(&[&str], &str)] = &[
    (&["compression.gzip.", "compression.lz4.", "compression.zstd."], "the level of compression cannot be chosen"),
    (&["flush."], "every record is synced to disk before it is acknowledged"),
    (&["file.", "index.", "preallocate", "segment.index.", "segment.jitter."], "the log has no files of its own"),
    (&["follower.", "leader.", "unclean."], "bookies replicate the data, so a partition has no followers"),
    (&["local.retention.", "remote."], "tiered storage follows Pulsar's offload policies"),
    (&["message.downconversion.", "message.format."], "records always have the format of Kafka 0.11 and later"),
];

/// The configs of a topic that Produce and Fetch apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicConfig {
    /// The largest record batch.
    pub(crate) max_message_bytes: usize,
    /// The size of the largest entry, if batches may be larger. The topic stores those in pieces.
    pub(crate) split_above_bytes: Option<usize>,
    /// The bytes that a connection may have in flight to one partition. All of them go into one ledger, which would
    /// otherwise be much larger than a small `retention.bytes`.
    pub(crate) window_bytes: Option<usize>,
    pub(crate) is_compacted: bool,
    pub(crate) uses_log_append_time: bool,
    /// How far a record's timestamp may be behind the broker's clock, and ahead of it.
    pub(crate) timestamp_limits_ms: Option<[i64; 2]>,
    /// `None` keeps the producer's codec.
    pub(crate) compression: Option<&'static str>,
}

impl TopicConfig {
    pub(crate) fn new(configs: &Configs, broker_max_message_bytes: usize) -> TopicConfig {
        let bytes = |name: &str| configs.get(name).and_then(|bytes| bytes.parse::<usize>().ok());
        let own_max = bytes(MAX_MESSAGE_BYTES);
        let window_bytes = bytes(RETENTION_BYTES).zip(bytes("segment.bytes")).map(|(all, one)| all.max(one) / 8);
        let codec = configs.get(COMPRESSION_TYPE);
        let uses_log_append_time = configs.get(TIMESTAMP_TYPE).is_some_and(|kind| kind == "LogAppendTime");
        let limit_ms = |side: &str| {
            configs.get(&format!("message.timestamp.{side}.max.ms"))?.parse::<i64>().ok().filter(|ms| *ms < i64::MAX)
        };
        let limits_ms = ["before", "after"].map(|side| limit_ms(side).or(limit_ms("difference")).unwrap_or(i64::MAX));
        TopicConfig {
            max_message_bytes: own_max.unwrap_or(broker_max_message_bytes),
            split_above_bytes: (own_max > Some(broker_max_message_bytes)).then_some(broker_max_message_bytes),
            window_bytes,
            is_compacted: has_cleanup_policy(configs, "compact"),
            uses_log_append_time,
            timestamp_limits_ms: (limits_ms != [i64::MAX; 2] && !uses_log_append_time).then_some(limits_ms),
            compression: CODECS[1..].iter().copied().find(|known| codec.is_some_and(|codec| codec == known)),
        }
    }
}

impl Kind {
    /// Returns Kafka's number for the type of the config.
    pub(crate) fn type_id(self) -> i8 {
        match self {
            Kind::Boolean => 1,
            Kind::Text | Kind::OneOf(_) | Kind::OffsetReset => 2,
            Kind::Int { .. } | Kind::Between(_) => 3,
            Kind::Long { .. } => 5,
            Kind::Ratio => 6,
            Kind::List(_) => 7,
        }
    }

    /// Returns a description of the valid values if `value` is not one of them.
    fn expected_instead_of(self, value: &str) -> Option<String> {
        let (is_valid, expected) = match self {
            _ if value.len() > MAX_VALUE_BYTES => (false, format!("at most {MAX_VALUE_BYTES} bytes")),
            Kind::Boolean => (value.to_ascii_lowercase().parse::<bool>().is_ok(), "true or false".to_owned()),
            Kind::Int { min } => {
                (value.parse().is_ok_and(|n: i32| n >= min), format!("a whole number from {min} to {}", i32::MAX))
            }
            Kind::Between([min, max]) => (
                value.parse().is_ok_and(|n: u32| (min..=max).contains(&n)),
                format!("a whole number from {min} to {max}"),
            ),
            Kind::Long { min } => (value.parse().is_ok_and(|n: i64| n >= min), format!("a whole number from {min}")),
            Kind::OffsetReset => (OffsetReset::parse(value).is_some(), OffsetReset::EXPECTED.to_owned()),
            Kind::Ratio => (value.parse().is_ok_and(|n: f64| (0.0..=1.0).contains(&n)), "0 to 1".to_owned()),
            Kind::Text | Kind::List([]) => return None,
            Kind::OneOf(words) => (words.contains(&value), format!("one of {}", words.join(", "))),
            Kind::List(words) => {
                (items(value).all(|item| words.contains(&item)), format!("a list of {}", words.join(", ")))
            }
        };
        (!is_valid).then_some(expected)
    }
}

/// Returns the items of a comma-separated list.
pub(crate) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

pub(crate) fn definition<'a>(table: &'a [Definition], name: &str) -> Result<&'a Definition, Refusal> {
    let unknown = || Refusal::new(Code::InvalidConfig, format!("Unknown config name: {name}"));
    table.iter().find(|known| known.name == name).ok_or_else(unknown)
}

/// Returns why a topic config is only stored, or `None` if it applies.
pub(crate) fn no_effect_reason(name: &str) -> Option<&'static str> {
    let has_name = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    WITHOUT_EFFECT.iter().find(|(prefixes, _)| has_name(prefixes)).map(|(_, why)| *why)
}

/// Sets a config, or fails with INVALID_CONFIG.
pub(crate) fn set(configs: &mut Configs, table: &[Definition], name: &str, value: Option<&str>) -> Result<(), Refusal> {
    let invalid = |message: String| Refusal::new(Code::InvalidConfig, message);
    let kind = definition(table, name)?.kind;
    let value = value.ok_or_else(|| invalid(format!("the value of {name} must not be null")))?.trim();
    if let Some(expected) = kind.expected_instead_of(value) {
        return Err(invalid(format!("Invalid value {value:.100} for configuration {name}: expected {expected}")));
    }
    configs.insert(name.to_owned(), value.to_owned());
    Ok(())
}

/// Fails with INVALID_CONFIG if a change of a topic's configs asks for something that cannot be done.
pub(crate) fn check_change(before: &Configs, after: &Configs) -> Result<(), Refusal> {
    let number = |name: &str| after.get(name).and_then(|value| value.parse::<usize>().ok());
    let is_changed = |name: &str| before.get(name) != after.get(name);
    let [min_lag, max_lag] = ["min.compaction.lag.ms", "max.compaction.lag.ms"];
    if (is_changed(min_lag) || is_changed(max_lag)) && number(max_lag).is_some_and(|max| number(min_lag) > Some(max)) {
        return Err(Refusal::new(Code::InvalidConfig, format!("{min_lag} must not be greater than {max_lag}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configs(text: &str) -> Result<Configs, Refusal> {
        let mut configs = Configs::new();
        for (name, value) in text.split_whitespace().filter_map(|pair| pair.split_once('=')) {
            set(&mut configs, TOPIC_CONFIGS, name, Some(value))?;
        }
        Ok(configs)
    }

    #[test]
    fn defaults_are_valid_and_nonsense_is_not() {
        for Definition { name, default, .. } in TOPIC_CONFIGS {
            configs(&format!("{name}={default}")).unwrap();
        }
        for text in ["x=1", "retention.ms=-2", "retention.ms=1d", "cleanup.policy=keep", "compression.type=brotli"] {
            assert_eq!(configs(text).unwrap_err().code, Code::InvalidConfig, "{text}");
        }
    }

    #[test]
    fn the_configs_without_effect_exist() {
        for prefix in WITHOUT_EFFECT.iter().flat_map(|(prefixes, _)| *prefixes) {
            assert!(TOPIC_CONFIGS.iter().any(|config| config.name.starts_with(prefix)), "{prefix}");
        }
        assert_eq!(["segment.bytes", "segment.ms", COMPRESSION_TYPE].map(no_effect_reason), [None; 3]);
    }

    #[test]
    fn the_limit_of_a_topic_replaces_that_of_the_broker() {
        let config = |text| TopicConfig::new(&configs(text).unwrap(), 100);
        assert_eq!(config("max.message.bytes=50").max_message_bytes, 50);
        assert_eq!(config("max.message.bytes=500").max_message_bytes, 500);
        assert_eq!(config("compression.type=producer").compression, None);
        assert_eq!(config("compression.type=lz4").compression, Some("lz4"));
    }
}
