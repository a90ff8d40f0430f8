//! Configuration: Pulsar's and BookKeeper's keys, read from a properties file, the environment and `--set`, and parsed
//! once into types.
//!
//! Later sources override earlier ones: defaults, `--conf FILE`, environment variables named like a Pulsar key,
//! `PULSAR_PREFIX_<key>` variables (for a bookie also `BK_<key>`), `--set KEY=VALUE`. `${NAME}` in a value is replaced
//! by the environment variable or key of that name.
//!
//! This crate builds the settings of the other crates; it starts nothing and must not depend on the binary. Read
//! [`Values`] and [`ProcessKind`] first. The tests are in the modules themselves.
//!
//! # Invariants
//!
//! - A key that has no effect is named in a warning.
//! - An invalid value is an error that names the key, the value and what is allowed.
//! - No process starts with a security key that it cannot enforce.
//!
//! # Where to change what
//!
//! - A key of `broker.conf`: `keys` (shared with standalone) or `cluster_keys`, then `crate_settings`, which passes the
//!   value on.
//! - A key of Kafka, MQTT, AMQP or RocketMQ: the binary, which passes their tables in as [`KnownKeys`].
//! - A key of `bookkeeper.conf`: `bookie_keys`. A key of `proxy.conf`: `proxy_keys`.
//! - The reason why a key has no effect: `bookie_ignored` and `broker_ignored`.
//! - The list of Pulsar's keys and their default values: `original.tsv`, read by `pulsar_keys`.
//! - Security keys that prevent startup: `security_keys`. Keys whose values are hidden: `secrets`.
//! - Whether a server may listen beyond loopback, and what it leaves open: `exposure`.
//! - Keys that can change while a broker runs: `dynamic_keys`.
//! - The output of `hulse config` and `docs/reference/keys.md`: `report`. What `hulse check-source` says about a key: `review`.
//! - How `--memory-limit` is divided: [`memory`].

mod authentication_keys;
mod authorization;
mod bookie_ignored;
mod bookie_keys;
mod broker_ignored;
mod cluster_keys;
mod crate_settings;
mod dynamic_keys;
mod exposure;
mod function_keys;
mod keys;
mod known_keys;
mod limit_keys;
mod load_balancer_keys;
pub mod memory;
mod node_defaults;
mod offload_keys;
mod proxy_keys;
mod pulsar_keys;
mod report;
mod review;
mod secrets;
mod security_directory;
mod security_keys;
pub mod table;
mod tls_keys;
mod tracing_keys;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use thiserror::Error;
use tracing::warn;

pub use authentication_keys::{AuthenticationKeys, HttpAuthentication, ListenerAuthentication, OwnCredentialsError};
pub use bookie_ignored::IgnoredKey;
pub use bookie_keys::{Bookie, PolicyClass};
pub use cluster_keys::{Cluster, Names, SessionExpiredPolicy};
pub use crate_settings::{
    broker_config, check_auto_scale, compaction_config, first_listener, limit, managed_ledger_config,
};
pub use dynamic_keys::DYNAMIC_KEYS;
pub use function_keys::{FunctionKeys, WorkerKeys};
pub use keys::{ServingKeys, Standalone};
pub use known_keys::{KnownKeys, ListenerKeys};
pub use limit_keys::ClientLimits;
pub use load_balancer_keys::{CLUSTER_DYNAMIC_KEYS, LoadBalancerKeys};
pub use offload_keys::OffloadKeys;
pub use proxy_keys::Proxy;
pub use report::UnknownKey;
pub use review::KeyVerdict;
pub use secrets::is_secret;
pub use security_directory::Rollout;
pub use table::{AtLeastOne, Host, format_table};
pub use tls_keys::{BookieTls, BrokerClientTls, ListenerConfig, OptionalBool, StoreType, Tls};
pub use tracing_keys::TracingKeys;

/// The kind of process that a configuration is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ProcessKind {
    #[default]
    Standalone,
    Broker,
    /// A bookie, auto-recovery or the bookie shell
    Bookie,
    Proxy,
    /// A broker and a bookie in one process
    Node,
}

impl ProcessKind {
    /// The processes that have tables of keys. A node uses those of a broker and of a bookie.
    pub const WITH_OWN_KEYS: &[ProcessKind] = &[Self::Standalone, Self::Broker, Self::Bookie, Self::Proxy];

    /// Returns the name of the process as it is written on the command line.
    pub fn name(self) -> &'static str {
        match self {
            ProcessKind::Standalone => "standalone",
            ProcessKind::Broker => "broker",
            ProcessKind::Bookie => "bookie",
            ProcessKind::Proxy => "proxy",
            ProcessKind::Node => "node",
        }
    }

    /// Returns the keys that this process uses, without those of the listeners.
    fn rows(self) -> Vec<[&'static str; 4]> {
        let serving = [
            ServingKeys::rows(),
            OffloadKeys::rows(),
            TracingKeys::rows(),
            FunctionKeys::rows(),
            Tls::rows(),
            BrokerClientTls::rows(),
            ClientLimits::rows(),
            AuthenticationKeys::rows(),
        ]
        .concat();
        match self {
            ProcessKind::Standalone => [Standalone::rows(), &serving].concat(),
            ProcessKind::Broker => [Cluster::rows(), LoadBalancerKeys::rows(), BookieTls::rows(), &serving].concat(),
            ProcessKind::Bookie => [Bookie::rows(), TracingKeys::rows()].concat(),
            ProcessKind::Proxy => proxy_keys::rows().collect(),
            ProcessKind::Node => {
                let of_bookie = Self::Bookie.rows().into_iter().filter(|row| !Self::Broker.uses_key(row[0]));
                Self::Broker.rows().into_iter().chain(of_bookie).collect()
            }
        }
    }

    /// Returns the prefixes that Pulsar's and BookKeeper's container images use to override keys in the environment.
    fn env_prefixes(self) -> &'static [&'static str] {
        match self {
            ProcessKind::Standalone | ProcessKind::Broker | ProcessKind::Proxy => &["PULSAR_PREFIX_"],
            ProcessKind::Bookie | ProcessKind::Node => &["PULSAR_PREFIX_", "BK_"],
        }
    }

    fn uses_key(self, key: &str) -> bool {
        match self {
            ProcessKind::Standalone => is_common_broker_key(key) || Standalone::is_known(key),
            ProcessKind::Broker => {
                is_common_broker_key(key)
                    || BookieTls::is_known(key)
                    || Cluster::is_known(key)
                    || LoadBalancerKeys::is_known(key)
            }
            ProcessKind::Bookie => Bookie::is_known(key) || TracingKeys::is_known(key),
            ProcessKind::Proxy => proxy_keys::rows().any(|row| row[0] == key),
            ProcessKind::Node => Self::Broker.uses_key(key) || Self::Bookie.uses_key(key),
        }
    }
}

fn is_common_broker_key(key: &str) -> bool {
    ServingKeys::is_known(key)
        || OffloadKeys::is_known(key)
        || TracingKeys::is_known(key)
        || FunctionKeys::is_known(key)
        || Tls::is_known(key)
        || BrokerClientTls::is_known(key)
        || ClientLimits::is_known(key)
        || AuthenticationKeys::is_known(key)
}

/// Raw values by key, with the source of each for error messages.
#[derive(Debug, Default)]
pub struct Values {
    known: KnownKeys,
    process: ProcessKind,
    by_key: BTreeMap<String, Value>,
}

/// The unparsed value of one key, with its source.
#[derive(Debug, Clone)]
struct Value {
    text: String,
    source: Source,
    /// The first environment variable that the text refers to and that is not set.
    unset: Option<String>,
}

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Default,
    File(PathBuf),
    /// The environment variable of this name.
    Variable(String),
    /// A `--set` argument.
    Set,
    /// A dynamic configuration change while the broker runs.
    Changed,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Default => f.write_str("default"),
            Source::File(path) => path.display().fmt(f),
            Source::Variable(name) => write!(f, "environment variable {name}"),
            Source::Set => f.write_str("--set"),
            Source::Changed => f.write_str("changed while the broker runs"),
        }
    }
}

/// The reason why a configuration was rejected.
#[derive(Debug, Error)]
pub enum ConfigError {
    #[error("cannot read the configuration file {}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("cannot parse line {line} of {}: expected `key=value` in UTF-8", path.display())]
    BadLine { path: PathBuf, line: usize },
    #[error("cannot parse `--set {argument}`: expected `KEY=VALUE`")]
    BadSet { argument: String },
    #[error("{key}={value} ({from}) is not allowed: expected {expected}")]
    BadValue { key: &'static str, value: String, from: Source, expected: &'static str },
    #[error(
        "{key} ({from}) refers to an environment variable that is not set: set {variable}, or write the value itself"
    )]
    Unset { key: &'static str, from: Source, variable: String },
    #[error("internalListenerName=`{name}` is not one of the names in advertisedListeners")]
    NoListener { name: String },
    #[error("the scalableTopic keys contradict each other: {rule}")]
    AutoScale { rule: broker::api::InvalidAutoScalePolicy },
    #[error(
        "authorizationEnabled=true needs authenticationEnabled=true: permissions can only be checked for authenticated clients"
    )]
    AuthorizationWithoutAuthentication,
    #[error(
        "{key} is set but has no effect on its own: set {switch}=true to enforce it, or {switch}=false to run without it"
    )]
    SwitchNotSet { key: &'static str, switch: &'static str },
    #[error(
        "{key} lets other machines reach this server at {address}, and it has no authentication: secure it with \
         securityDirectory=DIRECTORY or authenticationEnabled=true, or set authenticationEnabled=false to give all rights \
         to whoever reaches it; for this machine alone, use the address 127.0.0.1"
    )]
    Exposed { key: String, address: String },
    #[error(transparent)]
    UnsupportedSecurityKey(#[from] UnsupportedSecurityKey),
}

/// A security key that is set but that this process cannot enforce. The error omits the value, which may be a secret.
#[derive(Debug, Error)]
#[error("cannot start with {key} ({from}): {why}; to run without it, remove the key or add `--set {without}`")]
pub struct UnsupportedSecurityKey {
    key: String,
    from: Source,
    why: String,
    /// The `KEY=VALUE` setting with which the operator can opt out of the feature.
    without: String,
}

/// Keys that were set but that this process does not use.
#[derive(Debug, PartialEq, Eq)]
struct UnusedKeys<'a> {
    /// Keys that Pulsar or BookKeeper has.
    known: Vec<&'a str>,
    /// Keys that neither of them has, each with the most similar known key, if any.
    unknown: Vec<(&'a str, Option<&'static str>)>,
}

impl Values {
    /// Reads the configuration from `file`, the process environment and the `--set` arguments.
    pub fn read(
        known: KnownKeys,
        process: ProcessKind,
        file: Option<&Path>,
        sets: &[String],
    ) -> Result<Self, ConfigError> {
        // Variables that are not valid UTF-8 belong to other programs.
        let environment =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::collect_known(known, process, file, environment, sets)
    }

    /// Like [`Values::read`] without listeners, and with an explicit environment, so that tests need not change that of
    /// the process.
    pub fn collect(
        process: ProcessKind,
        file: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
        sets: &[String],
    ) -> Result<Self, ConfigError> {
        Self::collect_known(KnownKeys::default(), process, file, environment, sets)
    }

    /// Like [`Values::read`], with an explicit environment.
    pub fn collect_known(
        known: KnownKeys,
        process: ProcessKind,
        file: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
        sets: &[String],
    ) -> Result<Self, ConfigError> {
        let environment: BTreeMap<String, String> = environment.collect();
        let mut values = Self { known: known.clone(), process, by_key: BTreeMap::new() };
        if let Some(path) = file {
            let bytes =
                std::fs::read(path).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
            let lines =
                java_properties::parse(&bytes).map_err(|line| ConfigError::BadLine { path: path.to_owned(), line })?;
            for (key, value) in lines {
                // If a key appears twice, a BookKeeper bookie uses the first value and a Pulsar broker the last.
                if process != ProcessKind::Bookie || !values.by_key.contains_key(&key) {
                    values.insert(key, &value, Source::File(path.to_owned()));
                }
            }
        }
        // Pulsar's container images accept variables that are named like a key. Only names with an upper-case letter
        // count: the variables of other programs are never spelled in camel case.
        let is_key = |name: &str| {
            name.contains(|char: char| char.is_ascii_uppercase()) && (known.contains(name) || process.uses_key(name))
        };
        for (name, value) in environment.iter().filter(|(name, _)| is_key(name)) {
            values.insert(name.clone(), value, Source::Variable(name.clone()));
        }
        for (name, value) in &environment {
            let key = process.env_prefixes().iter().find_map(|prefix| name.strip_prefix(prefix));
            // The container images use the same prefix for their own variables, such as `BK_DATA_DIR`.
            if let Some(key) = key.filter(|key| key.starts_with(|first: char| first.is_ascii_lowercase())) {
                values.insert(key.to_owned(), value, Source::Variable(name.clone()));
            }
        }
        for argument in sets {
            let Some((key, value)) = argument.split_once('=') else {
                return Err(ConfigError::BadSet { argument: secrets::redacted(argument, argument).to_owned() });
            };
            values.insert(key.trim().to_owned(), value, Source::Set);
        }
        let texts: BTreeMap<String, String> =
            values.by_key.iter().map(|(key, value)| (key.clone(), value.text.clone())).collect();
        let value_of = |name: &str| environment.get(name).or_else(|| texts.get(name)).map(String::as_str);
        values.by_key.values_mut().for_each(|value| value.substitute_variables(value_of));
        values.set_security_defaults()?;
        if process == ProcessKind::Node {
            values.set_node_defaults();
        }
        values.check_security_keys()?;
        authorization::check(&values)?;
        Ok(values)
    }

    fn insert(&mut self, key: String, text: &str, source: Source) {
        self.by_key.insert(key, Value { text: text.trim().to_owned(), source, unset: None });
    }

    fn is_used(&self, key: &str) -> bool {
        self.known.is_used(self.process, key)
    }

    /// Returns whether the key was explicitly set to `false`; a default does not count.
    fn is_off(&self, key: &str) -> bool {
        self.text(key).is_some_and(|text| text.eq_ignore_ascii_case("false"))
    }

    fn check_security_keys(&self) -> Result<(), UnsupportedSecurityKey> {
        let is_off = |key: &str| self.is_off(key) || key == security_keys::DATA_SWITCH && !self.is_used(key);
        let refused = self.by_key.iter().filter(|(key, _)| !self.is_used(key)).filter_map(|(key, value)| {
            // An operator who mistypes a security key relies on it just as much, so the most similar known key is
            // checked.
            let meant = if self.known.contains(key) { None } else { pulsar_keys::nearest(key) };
            Some((key, value, meant, security_keys::refusal(meant.unwrap_or(key), &value.text, is_off)?))
        });
        // Prefer to report a switch (a key that enables a feature, such as `authenticationEnabled`) over the keys that
        // depend on it: turning the switch off resolves those as well.
        let Some((key, value, meant, refusal)) = refused.min_by_key(|(.., refusal)| refusal.has_switch) else {
            return Ok(());
        };
        let (why, without) = match meant {
            Some(meant) => {
                (format!("the key is unknown, and if you meant {meant}, {}", refusal.why), format!("{key}="))
            }
            None => (refusal.why.to_owned(), refusal.without),
        };
        Err(UnsupportedSecurityKey { key: key.clone(), from: value.source.clone(), why, without })
    }

    /// Checks that every value is valid for its key, except those of the listeners.
    pub fn check_types(&self) -> Result<(), ConfigError> {
        if self.process != ProcessKind::Proxy {
            TracingKeys::parse(self)?;
        }
        match self.process {
            ProcessKind::Standalone => drop((
                ServingKeys::parse(self)?,
                Standalone::parse(self)?,
                ListenerConfig::parse(self)?,
                OffloadKeys::parse(self)?,
                FunctionKeys::parse(self)?,
            )),
            ProcessKind::Broker | ProcessKind::Node => {
                if self.process == ProcessKind::Node {
                    Bookie::parse(self)?;
                }
                drop((
                    ServingKeys::parse(self)?,
                    Cluster::parse(self)?,
                    LoadBalancerKeys::parse(self)?,
                    ListenerConfig::parse(self)?,
                    BookieTls::parse(self)?,
                    OffloadKeys::parse(self)?,
                    FunctionKeys::parse(self)?,
                ));
            }
            ProcessKind::Bookie => drop(Bookie::parse(self)?),
            ProcessKind::Proxy => drop((Proxy::parse(self)?, ListenerConfig::parse(self)?)),
        }
        Ok(())
    }

    /// Returns the unparsed value of a key, or `None` if the key was not set.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.by_key.get(key).map(|value| value.text.as_str())
    }

    pub fn process(&self) -> ProcessKind {
        self.process
    }

    /// Returns the error for a value that does not fit those of other keys.
    pub fn bad_value(&self, key: &'static str, expected: &'static str) -> ConfigError {
        let value = secrets::redacted(key, self.text(key).unwrap_or_default()).to_owned();
        ConfigError::BadValue { key, value, from: self.source(key), expected }
    }

    /// Returns the error for a security key that cannot be enforced. `off` is the value with which it asks for nothing.
    pub fn unenforced(&self, key: &str, off: &str, why: &str) -> ConfigError {
        let (from, without) = (self.source(key), format!("{key}={off}"));
        UnsupportedSecurityKey { key: key.to_owned(), from, why: why.to_owned(), without }.into()
    }

    fn source(&self, key: &str) -> Source {
        self.by_key.get(key).map_or(Source::Default, |value| value.source.clone())
    }

    /// Logs warnings about suspicious values and about keys that a broker or proxy does not use. Call it after logging
    /// has started.
    pub fn warn_about_unused_keys(&self) {
        self.suspicious_values().iter().for_each(|doubt| warn!("{doubt}"));
        let UnusedKeys { known, unknown } = self.unused_keys();
        for (key, meant) in unknown {
            match meant {
                Some(meant) => warn!(key, "unknown configuration key; did you mean {meant}?"),
                None => warn!(key, "unknown configuration key"),
            }
        }
        if !known.is_empty() {
            warn!(
                keys = known.join(", "),
                "these configuration keys have no effect in this version; run `hulse config explain KEY` for the reason"
            );
        }
    }

    fn unused_keys(&self) -> UnusedKeys<'_> {
        let mut found = UnusedKeys { known: Vec::new(), unknown: Vec::new() };
        for (key, Value { text, source, .. }) in self.by_key.iter().filter(|(key, _)| !self.is_used(key)) {
            // Pulsar's configuration files ship with hundreds of keys at their default values; those get no warning.
            let is_untouched = matches!(source, Source::File(_)) && pulsar_keys::is_default_value(key, text);
            if !self.known.contains(key) {
                found.unknown.push((key, pulsar_keys::nearest(key)));
            } else if !text.is_empty() && !is_untouched {
                found.known.push(key);
            }
        }
        found
    }

    /// Returns the keys that were set but that a bookie does not use, each with its value (secrets hidden) and the
    /// reason.
    pub fn ignored_bookie_keys(&self) -> Vec<(&str, &str, IgnoredKey)> {
        let unknown = self.by_key.iter().filter(|(key, _)| !ProcessKind::Bookie.uses_key(key));
        unknown
            .map(|(key, value)| {
                (
                    key.as_str(),
                    secrets::redacted(key, &value.text),
                    bookie_ignored::classify(&self.known, key, &value.text),
                )
            })
            .collect()
    }
}

impl Value {
    /// Replaces each `${NAME}` and `${env:NAME}` with the value that `value_of` returns for the name.
    fn substitute_variables<'a>(&mut self, value_of: impl Fn(&str) -> Option<&'a str>) {
        let mut rest = self.text.as_str();
        let mut filled = String::new();
        while let Some((before, (reference, after))) =
            rest.split_once("${").and_then(|(before, rest)| Some((before, rest.split_once('}')?)))
        {
            let name = reference.strip_prefix("env:").unwrap_or(reference);
            filled.push_str(before);
            match value_of(name) {
                Some(value) => filled.push_str(value),
                None => {
                    filled.push_str(&format!("${{{reference}}}"));
                    self.unset.get_or_insert_with(|| name.to_owned());
                }
            }
            rest = after;
        }
        filled.push_str(rest);
        self.text = filled.trim().to_owned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect(env: &[(&str, &str)], sets: &[&str]) -> Result<Values, ConfigError> {
        let env = env.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        let sets: Vec<String> = sets.iter().map(|s| (*s).to_owned()).collect();
        Values::collect(ProcessKind::Standalone, None, env, &sets)
    }

    #[test]
    fn later_sources_win_and_foreign_variables_are_left_alone() {
        let plain = ("webServicePort", "1");
        let ordinary = [("HOME", "/x"), ("throttle", "1"), ("STORAGE", "x"), ("webServicePrt", "3")];
        let check = |variables: &[(&str, &str)], sets: &[&str], port: u16| {
            let values = collect(&[variables, &ordinary].concat(), sets).unwrap();
            assert_eq!(ServingKeys::parse(&values).unwrap().web_service_port, port);
            assert_eq!(values.unused_keys(), UnusedKeys { known: vec![], unknown: vec![] });
        };
        check(&[], &[], 8080);
        check(&[plain], &[], 1);
        check(&[plain, ("PULSAR_PREFIX_webServicePort", "2")], &[], 2);
        check(&[plain, ("PULSAR_PREFIX_webServicePort", "2")], &["webServicePort=18080"], 18080);
    }

    #[test]
    fn keys_without_effect_are_distinguished_from_unknown_keys() {
        let variables = [("loadBalancerSheddingEnabled", "true"), ("PULSAR_PREFIX_noSuchListeners", "x")];
        let sets = ["zooKeeperServers=x", "brokerServicePort=6650", "brokerServicPort=1", "webSocketNumIoThreads=9"];
        let values = collect(&variables, &sets).unwrap();
        let expected = UnusedKeys {
            known: vec!["loadBalancerSheddingEnabled", "webSocketNumIoThreads"],
            unknown: vec![
                ("brokerServicPort", Some("brokerServicePort")),
                ("noSuchListeners", None),
                ("zooKeeperServers", Some("zookeeperServers")),
            ],
        };
        assert_eq!(values.unused_keys(), expected);
    }

    /// Pulsar's stock configuration files are accepted by `hulse standalone` and `hulse broker` without warnings.
    #[test]
    fn stock_pulsar_files_are_accepted_without_warnings() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("standalone.conf");
        for version in 0..3 {
            std::fs::write(&file, pulsar_keys::file(version)).unwrap();
            let values = |of| Values::collect(of, Some(&file), std::iter::empty(), &[]).unwrap();
            let (standalone, broker) = (values(ProcessKind::Standalone), values(ProcessKind::Broker));
            ServingKeys::parse(&standalone).unwrap();
            Standalone::parse(&standalone).unwrap();
            Cluster::parse(&broker).unwrap();
            LoadBalancerKeys::parse(&broker).unwrap();
            for values in [standalone, broker] {
                assert_eq!(values.unused_keys(), UnusedKeys { known: vec![], unknown: vec![] });
            }
        }
    }

    #[test]
    fn keys_that_change_messages_prevent_the_start_of_a_broker() {
        let error = |of, sets: &[&str]| {
            let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
            Values::collect(of, None, std::iter::empty(), &sets).err().map(|error| error.to_string())
        };
        let accept = "refuseUnsupportedDataSettings=false";
        for set in [
            "brokerEntryPayloadProcessors=a.Encrypt",
            "entryFilterNames=jms",
            "allowOverrideEntryFilters=true",
            "replicatorPrefix=geo",
        ] {
            for of in [ProcessKind::Standalone, ProcessKind::Broker, ProcessKind::Node] {
                assert!(error(of, &[set]).unwrap().ends_with(&format!("`--set {accept}`")), "{set}");
                assert_eq!(error(of, &[set, accept]), None);
            }
            assert_eq!([ProcessKind::Bookie, ProcessKind::Proxy].map(|of| error(of, &[set])), [None, None]);
        }
        let variables = [("entryFilterNames", "jms"), (security_keys::DATA_SWITCH, "false")];
        let variables = variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(Values::collect(ProcessKind::Broker, None, variables, &[]).unwrap().warnings().len(), 1);
        assert!(error(ProcessKind::Broker, &["jsseProvider=BCJSSE", accept]).is_some());
    }

    #[test]
    fn unsupported_security_keys_prevent_startup() {
        // Brokers support this key; bookies do not.
        let key = "authenticationEnabled";
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("any.conf");
        std::fs::write(&file, format!("{key}=true\n")).unwrap();
        for of in [ProcessKind::Standalone, ProcessKind::Broker, ProcessKind::Bookie] {
            let refused = |file: Option<&Path>, variable: &str, set: &str| {
                let variables = std::iter::once((variable.to_owned(), "true".to_owned()));
                let sets: Vec<String> = set.split_whitespace().map(str::to_owned).collect();
                Values::collect(of, file, variables, &sets).map_err(|error| error.to_string()).err()
            };
            let mistyped = refused(None, "X", "authenticatonEnabled=true").unwrap();
            assert!(mistyped.contains("if you meant authenticationEnabled, access"), "{mistyped}");
            if of != ProcessKind::Bookie {
                assert_eq!(refused(None, key, ""), None);
                continue;
            }
            let text = |from: &str| {
                Some(format!(
                    "cannot start with {key} ({from}): access would not be restricted; to run without it, remove the key or add `--set {key}=false`"
                ))
            };
            assert_eq!(refused(Some(&file), "X", ""), text(&file.display().to_string()));
            assert_eq!(refused(None, key, ""), text(&format!("environment variable {key}")));
            assert_eq!(
                refused(None, &format!("PULSAR_PREFIX_{key}"), ""),
                text(&format!("environment variable PULSAR_PREFIX_{key}"))
            );
            assert_eq!(refused(None, "X", &format!("{key}=true")), text("--set"));
            assert_eq!(refused(Some(&file), "X", "anonymousUserRole=x"), text(&file.display().to_string()));
            assert_eq!(refused(Some(&file), key, &format!("{key}=false tokenSecretKey=x")), None);
        }
        // `tlsTrustStore` is a PEM file for a bookie, and a key store for a broker, which checks it as it starts.
        let tls = |of| Values::collect(of, None, std::iter::empty(), &["tlsTrustStore=/ca.pem".to_owned()]);
        assert!([ProcessKind::Bookie, ProcessKind::Standalone, ProcessKind::Broker].map(tls).iter().all(Result::is_ok));
    }

    #[test]
    fn an_empty_value_is_the_default() {
        let values = collect(&[], &["numIOThreads=", "keepAliveIntervalSeconds=", "clusterName= "]).unwrap();
        let parsed = ServingKeys::parse(&values).unwrap();
        assert_eq!((parsed.num_io_threads, parsed.keep_alive_interval_seconds.0), (0, 30));
        let parsed = Standalone::parse(&values).unwrap();
        assert_eq!(parsed.cluster_name, "standalone");
        assert!(parsed.runtime.contains(&("clusterName", "standalone".to_owned())));
    }

    #[test]
    fn environment_variables_in_values() {
        let name = |value: &str| {
            let values =
                collect(&[("NAME", "demo"), ("EMPTY", "")], &["maxTenants=5", &format!("clusterName={value}")])
                    .unwrap();
            Standalone::parse(&values).map(|keys| keys.cluster_name).map_err(|error| error.to_string())
        };
        for (value, expected) in [
            ("${NAME}", "demo"),
            ("${env:NAME}", "demo"),
            ("a-${NAME}-${NAME}", "a-demo-demo"),
            ("${EMPTY}", "standalone"),
            ("c${maxTenants}", "c5"),
            ("$NAME", "$NAME"),
            ("${NAME", "${NAME"),
        ] {
            assert_eq!(name(value).as_deref(), Ok(expected), "{value}");
        }
        let unset = "clusterName (--set) refers to an environment variable that is not set: set OTHER, or write the value itself";
        assert_eq!(name("x${OTHER}"), Err(unset.to_owned()));
        // An unset variable is an error only in a key that the process uses.
        assert!(collect(&[], &["narExtractionDirectory=${java.io.tmpdir}"]).is_ok());
    }

    #[test]
    fn sources_of_a_bookie() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("bookkeeper.conf");
        std::fs::write(&file, "bookiePort=1\nbookiePort=2\nzkTimeout=3\n").unwrap();
        let variables = [("BK_zkTimeout", "4"), ("BK_DATA_DIR", "/x"), ("PULSAR_PREFIX_allowLoopback", "true")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let values = Values::collect(ProcessKind::Bookie, Some(&file), variables.into_iter(), &[]).unwrap();
        let keys = Bookie::parse(&values).unwrap();
        assert_eq!((keys.bookie_port, keys.zk_timeout.0, keys.allow_loopback), (1, 4, true));
        assert!(values.ignored_bookie_keys().is_empty());
        let file = Path::new("/nowhere");
        assert!(Values::collect(ProcessKind::Bookie, Some(file), std::iter::empty(), &[]).is_err());
    }

    #[test]
    fn a_wrong_value_names_key_value_source_and_what_is_allowed() {
        for (set, message) in [
            (
                "brokerServicePort=http",
                "brokerServicePort=http (--set) is not allowed: expected a port from 0 to 65535",
            ),
            ("allowAutoTopicCreation=yes", "allowAutoTopicCreation=yes (--set) is not allowed: expected true or false"),
            (
                "allowAutoTopicCreationType=both",
                "allowAutoTopicCreationType=both (--set) is not allowed: expected partitioned or non-partitioned",
            ),
            ("maxMessageSize=0", "maxMessageSize=0 (--set) is not allowed: expected bytes from 1 to 1073741824"),
        ] {
            let values = collect(&[], &[set]).unwrap();
            assert_eq!(ServingKeys::parse(&values).unwrap_err().to_string(), message);
        }
        assert_eq!(collect(&[], &["x"]).unwrap_err().to_string(), "cannot parse `--set x`: expected `KEY=VALUE`");
    }
}
