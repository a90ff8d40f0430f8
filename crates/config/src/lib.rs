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
//! - A key of `bookkeeper.conf`: `bookie_keys`. A key of `proxy.conf`: `proxy_keys`.
//! - The reason why a key has no effect: `bookie_ignored` and `broker_ignored`.
//! - The list of Pulsar's keys and their default values: `original.tsv`, read by `pulsar_keys`.
//! - Security keys that prevent startup: `security_keys`. Keys whose values are hidden: `secrets`.
//! - Keys that can change while a broker runs: `dynamic_keys`.
//! - The output of `hulse config` and `docs/keys.md`: `report`.
//! - How `--memory-limit` is divided: [`memory`].

mod authorization;
mod bookie_absent;
mod bookie_keys;
mod broker_absent;
mod changing;
mod cluster_keys;
mod identity_keys;
mod keys;
pub mod memory;
mod original;
mod protection;
mod proxy_keys;
mod report;
mod rooms;
mod secrets;
mod table;
mod tls_keys;
mod web_keys;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use thiserror::Error;
use tracing::warn;

pub use bookie_absent::Absent;
pub use bookie_keys::{Bookie, PolicyClass};
pub use changing::CHANGING;
pub use cluster_keys::Cluster;
pub use identity_keys::{Doorkeepers, Identity, OwnCredentialsError};
pub use keys::{Serving, Standalone};
pub use proxy_keys::Proxy;
pub use report::explain;
pub use rooms::{broker_config, compaction_config, first_listener, limit, managed_ledger_config};
pub use secrets::is_secret;
pub use table::{AtLeastOne, Host, text};
pub use tls_keys::{Between, BookieTls, Offer, Tls};
pub use web_keys::Strangers;

/// The kind of process that a configuration is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Of {
    #[default]
    Standalone,
    Broker,
    /// A bookie, auto-recovery or the bookie shell
    Bookie,
    Proxy,
}

impl Of {
    /// Returns the name of the process as it is written on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Of::Standalone => "standalone",
            Of::Broker => "broker",
            Of::Bookie => "bookie",
            Of::Proxy => "proxy",
        }
    }

    /// Returns the keys that this process uses, each as key, default, unit and description.
    pub fn rows(self) -> Vec<[&'static str; 4]> {
        let serving = [Serving::rows(), Tls::rows(), Between::rows(), Strangers::rows(), Identity::rows()].concat();
        match self {
            Of::Standalone => [Standalone::rows(), &serving].concat(),
            Of::Broker => [Cluster::rows(), BookieTls::rows(), &serving].concat(),
            Of::Bookie => Bookie::rows().to_vec(),
            Of::Proxy => proxy_keys::rows().collect(),
        }
    }

    /// Returns the prefixes that Pulsar's and BookKeeper's container images use to override keys in the environment.
    fn env_prefixes(self) -> &'static [&'static str] {
        match self {
            Of::Standalone | Of::Broker | Of::Proxy => &["PULSAR_PREFIX_"],
            Of::Bookie => &["PULSAR_PREFIX_", "BK_"],
        }
    }

    fn acts_on(self, key: &str) -> bool {
        match self {
            Of::Standalone => of_brokers(key) || Standalone::is_known(key),
            Of::Broker => of_brokers(key) || BookieTls::is_known(key) || Cluster::is_known(key),
            Of::Bookie => Bookie::is_known(key),
            Of::Proxy => proxy_keys::rows().any(|row| row[0] == key),
        }
    }
}

fn of_brokers(key: &str) -> bool {
    Serving::is_known(key)
        || Tls::is_known(key)
        || Between::is_known(key)
        || Strangers::is_known(key)
        || Identity::is_known(key)
}

/// Raw values by key, with the source of each for error messages.
#[derive(Debug, Default)]
pub struct Values {
    of: Of,
    by_key: BTreeMap<String, Value>,
}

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
    Variable(String),
    Set,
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
    #[error("cannot parse line {line} of {}: expected `key=value`", path.display())]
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
    #[error(
        "authorizationEnabled=true needs authenticationEnabled=true: permissions can only be checked for authenticated clients"
    )]
    RightsOfNobody,
    #[error(
        "{key} is set but has no effect on its own: set {switch}=true to enforce it, or {switch}=false to run without it"
    )]
    Unsaid { key: &'static str, switch: &'static str },
    #[error(transparent)]
    Unprotected(#[from] Unprotected),
}

/// A security key that is set but that this process cannot enforce. The error omits the value, which may be a secret.
#[derive(Debug, Error)]
#[error("cannot start with {key} ({from}): {why}; to run without it, remove the key or add `--set {without}`")]
pub struct Unprotected {
    key: String,
    from: Source,
    why: String,
    without: String,
}

/// Keys that were set but that this process does not use.
#[derive(Debug, PartialEq, Eq)]
struct WithoutEffect<'a> {
    /// Keys that Pulsar or BookKeeper has.
    known: Vec<&'a str>,
    /// Keys that neither of them has, each with the most similar known key, if any.
    unknown: Vec<(&'a str, Option<&'static str>)>,
}

impl Values {
    /// Reads the configuration from `file`, the process environment and the `--set` arguments.
    pub fn read(of: Of, file: Option<&Path>, sets: &[String]) -> Result<Self, ConfigError> {
        // Variables that are not valid UTF-8 belong to other programs.
        let environment =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::collect(of, file, environment, sets)
    }

    /// Like [`Values::read`], but with an explicit environment, so that tests need not change that of the process.
    pub fn collect(
        of: Of,
        file: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
        sets: &[String],
    ) -> Result<Self, ConfigError> {
        let environment: BTreeMap<String, String> = environment.collect();
        let mut values = Self { of, by_key: BTreeMap::new() };
        if let Some(path) = file {
            let bytes =
                std::fs::read(path).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
            let lines =
                java_properties::parse(&bytes).map_err(|line| ConfigError::BadLine { path: path.to_owned(), line })?;
            for (key, value) in lines {
                // If a key appears twice, a BookKeeper bookie uses the first value and a Pulsar broker the last.
                if of != Of::Bookie || !values.by_key.contains_key(&key) {
                    values.insert(key, &value, Source::File(path.to_owned()));
                }
            }
        }
        // Pulsar's container images accept variables that are named like a key. Only names with an upper-case letter
        // count: the variables of other programs are never spelled in camel case.
        let is_key = |name: &str| name.contains(|char: char| char.is_ascii_uppercase()) && original::has(name);
        for (name, value) in environment.iter().filter(|(name, _)| is_key(name)) {
            values.insert(name.clone(), value, Source::Variable(name.clone()));
        }
        for (name, value) in &environment {
            let key = of.env_prefixes().iter().find_map(|prefix| name.strip_prefix(prefix));
            // The container images use the same prefix for their own variables, such as `BK_DATA_DIR`.
            if let Some(key) = key.filter(|key| key.starts_with(|first: char| first.is_ascii_lowercase())) {
                values.insert(key.to_owned(), value, Source::Variable(name.clone()));
            }
        }
        for argument in sets {
            let Some((key, value)) = argument.split_once('=') else {
                return Err(ConfigError::BadSet { argument: secrets::shown(argument, argument).to_owned() });
            };
            values.insert(key.trim().to_owned(), value, Source::Set);
        }
        let texts: BTreeMap<String, String> =
            values.by_key.iter().map(|(key, value)| (key.clone(), value.text.clone())).collect();
        let value_of = |name: &str| environment.get(name).or_else(|| texts.get(name)).map(String::as_str);
        values.by_key.values_mut().for_each(|value| value.fill_in(value_of));
        values.check_protection()?;
        authorization::check(&values)?;
        Ok(values)
    }

    fn insert(&mut self, key: String, text: &str, source: Source) {
        self.by_key.insert(key, Value { text: text.trim().to_owned(), source, unset: None });
    }

    /// Returns whether the key was explicitly set to `false`; a default does not count.
    fn is_off(&self, key: &str) -> bool {
        self.text(key).is_some_and(|text| text.eq_ignore_ascii_case("false"))
    }

    fn check_protection(&self) -> Result<(), Unprotected> {
        let refused = self.by_key.iter().filter(|(key, _)| !self.of.acts_on(key)).filter_map(|(key, value)| {
            // An operator who mistypes a security key relies on it just as much, so the most similar known key is
            // checked.
            let meant = if original::has(key) { None } else { original::nearest(key) };
            Some((key, value, meant, protection::refusal(meant.unwrap_or(key), &value.text, |key| self.is_off(key))?))
        });
        // Prefer to report a switch over the keys that depend on it: turning the switch off resolves those as well.
        let Some((key, value, meant, refusal)) = refused.min_by_key(|(.., refusal)| refusal.is_detail) else {
            return Ok(());
        };
        let (why, without) = match meant {
            Some(meant) => {
                (format!("the key is unknown, and if you meant {meant}, {}", refusal.why), format!("{key}="))
            }
            None => (refusal.why.to_owned(), refusal.without),
        };
        Err(Unprotected { key: key.clone(), from: value.source.clone(), why, without })
    }

    /// Checks that every value is valid for its key.
    pub fn check_types(&self) -> Result<(), ConfigError> {
        match self.of {
            Of::Standalone => drop((Serving::parse(self)?, Standalone::parse(self)?, Offer::parse(self)?)),
            Of::Broker => {
                drop((Serving::parse(self)?, Cluster::parse(self)?, Offer::parse(self)?, BookieTls::parse(self)?));
            }
            Of::Bookie => drop(Bookie::parse(self)?),
            Of::Proxy => drop((Proxy::parse(self)?, Offer::parse(self)?)),
        }
        Ok(())
    }

    /// Returns the unparsed value of a key, or `None` if the key was not set.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.by_key.get(key).map(|value| value.text.as_str())
    }

    /// Logs warnings about suspicious values and about keys that a broker or proxy does not use. Call it after logging
    /// has started.
    pub fn tell_without_effect(&self) {
        self.doubts().iter().for_each(|doubt| warn!("{doubt}"));
        let WithoutEffect { known, unknown } = self.without_effect();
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

    fn without_effect(&self) -> WithoutEffect<'_> {
        let mut found = WithoutEffect { known: Vec::new(), unknown: Vec::new() };
        for (key, Value { text, source, .. }) in self.by_key.iter().filter(|(key, _)| !self.of.acts_on(key)) {
            // Pulsar's configuration files ship with hundreds of keys at their default values; those get no warning.
            let is_untouched = matches!(source, Source::File(_)) && original::says_nothing(key, text);
            if !original::has(key) {
                found.unknown.push((key, original::nearest(key)));
            } else if !text.is_empty() && !is_untouched {
                found.known.push(key);
            }
        }
        found
    }

    /// Returns the keys that were set but that a bookie does not use, each with its value (secrets hidden) and the
    /// reason.
    pub fn absent_of_bookie(&self) -> Vec<(&str, &str, Absent)> {
        let unknown = self.by_key.iter().filter(|(key, _)| !Bookie::is_known(key));
        unknown
            .map(|(key, value)| (key.as_str(), secrets::shown(key, &value.text), bookie_absent::of(key, &value.text)))
            .collect()
    }
}

impl Value {
    /// Replaces each `${NAME}` and `${env:NAME}` with the value that `value_of` returns for the name.
    fn fill_in<'a>(&mut self, value_of: impl Fn(&str) -> Option<&'a str>) {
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
        Values::collect(Of::Standalone, None, env, &sets)
    }

    #[test]
    fn later_sources_win_and_foreign_variables_are_left_alone() {
        let plain = ("webServicePort", "1");
        let ordinary = [("HOME", "/x"), ("throttle", "1"), ("STORAGE", "x"), ("webServicePrt", "3")];
        let check = |variables: &[(&str, &str)], sets: &[&str], port: u16| {
            let values = collect(&[variables, &ordinary].concat(), sets).unwrap();
            assert_eq!(Serving::parse(&values).unwrap().web_service_port, port);
            assert_eq!(values.without_effect(), WithoutEffect { known: vec![], unknown: vec![] });
        };
        check(&[], &[], 8080);
        check(&[plain], &[], 1);
        check(&[plain, ("PULSAR_PREFIX_webServicePort", "2")], &[], 2);
        check(&[plain, ("PULSAR_PREFIX_webServicePort", "2")], &["webServicePort=18080"], 18080);
    }

    #[test]
    fn keys_without_effect_are_told_from_unknown_ones() {
        let variables = [("loadBalancerSheddingEnabled", "true"), ("PULSAR_PREFIX_kafkaListeners", "x")];
        let sets = ["zooKeeperServers=x", "brokerServicePort=6650", "brokerServicPort=1", "webSocketNumIoThreads=9"];
        let values = collect(&variables, &sets).unwrap();
        let expected = WithoutEffect {
            known: vec!["loadBalancerSheddingEnabled", "webSocketNumIoThreads"],
            unknown: vec![
                ("brokerServicPort", Some("brokerServicePort")),
                ("kafkaListeners", None),
                ("zooKeeperServers", Some("zookeeperServers")),
            ],
        };
        assert_eq!(values.without_effect(), expected);
    }

    /// Pulsar's stock configuration files are accepted by `hulse standalone` and `hulse broker` without warnings.
    #[test]
    fn files_of_the_original_are_taken_as_they_are() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("standalone.conf");
        for version in 0..3 {
            std::fs::write(&file, original::file(version)).unwrap();
            let values = |of| Values::collect(of, Some(&file), std::iter::empty(), &[]).unwrap();
            let (standalone, broker) = (values(Of::Standalone), values(Of::Broker));
            Serving::parse(&standalone).unwrap();
            Standalone::parse(&standalone).unwrap();
            Cluster::parse(&broker).unwrap();
            for values in [standalone, broker] {
                assert_eq!(values.without_effect(), WithoutEffect { known: vec![], unknown: vec![] });
            }
        }
    }

    #[test]
    fn nothing_starts_without_the_protection_that_it_was_told_to_have() {
        // Brokers support this key; bookies do not.
        let key = "authenticationEnabled";
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("any.conf");
        std::fs::write(&file, format!("{key}=true\n")).unwrap();
        for of in [Of::Standalone, Of::Broker, Of::Bookie] {
            let refused = |file: Option<&Path>, variable: &str, set: &str| {
                let variables = std::iter::once((variable.to_owned(), "true".to_owned()));
                let sets: Vec<String> = set.split_whitespace().map(str::to_owned).collect();
                Values::collect(of, file, variables, &sets).map_err(|error| error.to_string()).err()
            };
            let mistyped = refused(None, "X", "authenticatonEnabled=true").unwrap();
            assert!(mistyped.contains("if you meant authenticationEnabled, access"), "{mistyped}");
            if of != Of::Bookie {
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
        // `tlsTrustStore` is a PEM file for a bookie, but a Java key store for a broker, which rejects it.
        let tls = |of| Values::collect(of, None, std::iter::empty(), &["tlsTrustStore=/ca.pem".to_owned()]);
        assert!(tls(Of::Bookie).is_ok() && tls(Of::Standalone).is_err() && tls(Of::Broker).is_err());
    }

    #[test]
    fn an_empty_value_is_the_default() {
        let values = collect(&[], &["numIOThreads=", "keepAliveIntervalSeconds=", "clusterName= "]).unwrap();
        let parsed = Serving::parse(&values).unwrap();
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
        let values = Values::collect(Of::Bookie, Some(&file), variables.into_iter(), &[]).unwrap();
        let keys = Bookie::parse(&values).unwrap();
        assert_eq!((keys.bookie_port, keys.zk_timeout.0, keys.allow_loopback), (1, 4, true));
        assert!(values.absent_of_bookie().is_empty());
        let file = Path::new("/nowhere");
        assert!(Values::collect(Of::Bookie, Some(file), std::iter::empty(), &[]).is_err());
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
            assert_eq!(Serving::parse(&values).unwrap_err().to_string(), message);
        }
        assert_eq!(collect(&[], &["x"]).unwrap_err().to_string(), "cannot parse `--set x`: expected `KEY=VALUE`");
    }
}
