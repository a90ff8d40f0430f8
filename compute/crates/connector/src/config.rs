//! A connector's `configs`, checked against its table of keys.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use cluster_features::{ClusterVersion, Feature};
use serde_json::{Map, Value};

use crate::key::{Key, Kind};
use crate::{Connector, InvalidConfig};

/// The configuration of one instance. It has no `Debug`, because it contains secrets.
///
/// The getters return the default of a key that is absent, and otherwise an empty or zero value. They panic if the name
/// is not in the connector's table.
pub struct Config {
    pub instance: Identity,
    /// See [`Self::may_use`].
    pub(crate) cluster_version: Option<String>,
    entries: BTreeMap<&'static str, Entry>,
    /// What the instance logs when it starts.
    pub(crate) warnings: RefCell<Vec<String>>,
    pub(crate) needs_aws_credentials: Cell<bool>,
}

/// Which instance of which sink or source this is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub tenant: String,
    pub namespace: String,
    pub name: String,
    /// The index of the instance, which is below `parallelism`.
    pub id: u32,
    pub parallelism: u32,
    /// The destination topic of a source.
    pub output: Option<String>,
    /// Whether a sink reads one topic, which it names without a pattern.
    pub has_one_input: bool,
}

struct Entry {
    key: &'static Key,
    /// Null if the key is absent and has no default.
    value: Value,
    is_set: bool,
}

impl Identity {
    /// Returns the full name of a topic. A name without a slash is in the connector's own namespace.
    pub(crate) fn topic(&self, name: &str) -> String {
        match name.contains('/') {
            true => name.to_owned(),
            false => format!("persistent://{}/{}/{name}", self.tenant, self.namespace),
        }
    }
}

impl Config {
    pub(crate) fn new(
        connector: &Connector,
        configs: Map<String, Value>,
        secrets: &BTreeMap<String, String>,
        instance: Identity,
    ) -> Result<Self, String> {
        let mut given = BTreeMap::new();
        collect(connector, "", configs, &mut given)?;
        let mut entries = BTreeMap::new();
        for key in connector.all_keys() {
            let value = match (secrets.get(key.name).filter(|_| key.is_secret), given.remove(key.name)) {
                (Some(secret), _) => Some(secret.as_str().into()),
                (None, Some(value)) => Some(with_secrets(key, value, secrets)?),
                (None, None) if key.is_required => {
                    return Err(format!("the key `{}` is required. {}", key.name, key.help));
                }
                (None, None) => None,
            };
            let is_set = value.is_some();
            let value = value.or(key.default.map(Value::from)).map(|value| key.parse(&value)).transpose()?;
            entries.insert(key.name, Entry { key, value: value.unwrap_or_default(), is_set });
        }
        let ignored = entries.values().filter(|entry| entry.is_set && entry.key.kind == Kind::Ignored);
        let warnings = ignored.map(|Entry { key, .. }| format!("the key `{}` has no effect. {}", key.name, key.help));
        let warnings = RefCell::new(warnings.collect());
        Ok(Config { instance, cluster_version: None, warnings, needs_aws_credentials: Cell::new(false), entries })
    }

    /// Returns the configuration of the only instance of `public/default/test`, whose destination topic is `out`.
    ///
    /// # Errors
    /// `configs` does not match the connector's keys.
    pub fn for_test(connector: &Connector, configs: Value) -> Result<Self, InvalidConfig> {
        let [tenant, namespace, name, output] = ["public", "default", "test", "out"].map(str::to_owned);
        let instance =
            Identity { tenant, namespace, name, id: 0, parallelism: 1, output: Some(output), has_one_input: true };
        let Value::Object(configs) = configs else { return Err("the configuration must be a JSON object".into()) };
        Self::new(connector, configs, &BTreeMap::new(), instance).map_err(InvalidConfig)
    }

    /// Whether the instance may use a feature. It may not while its cluster can still go back to a release without it.
    pub fn may_use(&self, feature: Feature) -> bool {
        let Some(version) = &self.cluster_version else { return true };
        ClusterVersion::supported_by(version).is_some_and(|version| version.allows(feature))
    }

    pub fn text(&self, name: &str) -> &str {
        self.optional(name).unwrap_or_default()
    }

    pub fn optional(&self, name: &str) -> Option<&str> {
        self.entry(name).value.as_str()
    }

    pub fn int(&self, name: &str) -> i64 {
        self.entry(name).value.as_i64().unwrap_or(0)
    }

    /// Returns an integer, or 0 if it is negative.
    pub fn count(&self, name: &str) -> usize {
        self.int(name).try_into().unwrap_or(0)
    }

    /// Returns a number of milliseconds, or zero if it is negative.
    pub fn millis(&self, name: &str) -> Duration {
        Duration::from_millis(self.int(name).try_into().unwrap_or(0))
    }

    pub fn bool(&self, name: &str) -> bool {
        self.entry(name).value == true
    }

    pub fn list(&self, name: &str) -> Vec<String> {
        let items = self.entry(name).value.as_array().into_iter().flatten();
        items.filter_map(Value::as_str).map(str::to_owned).collect()
    }

    pub fn map(&self, name: &str) -> Map<String, Value> {
        self.entry(name).value.as_object().cloned().unwrap_or_default()
    }

    /// Returns whether the user has given the key.
    pub fn is_set(&self, name: &str) -> bool {
        self.entry(name).is_set
    }

    /// Notes that a part of a value, such as a parameter of a URL, has no effect. The instance logs it when it starts.
    pub fn warn(&self, text: String) {
        self.warnings.borrow_mut().push(text);
    }

    /// Notes that the connector uses the AWS credentials of its machine. The worker decides whether it may.
    pub fn need_aws_credentials(&self) {
        self.needs_aws_credentials.set(true);
    }

    fn entry(&self, name: &str) -> &Entry {
        self.entries.get(name).unwrap_or_else(|| panic!("`{name}` is not in the connector's table of keys"))
    }

    /// Returns the values of the keys of a kind.
    pub(crate) fn paths(&self, kind: Kind) -> Vec<String> {
        let entries = self.entries.values().filter(|entry| entry.key.kind == kind);
        entries.filter_map(|entry| entry.value.as_str()).map(str::to_owned).collect()
    }

    /// Returns the texts in the values of secret keys.
    pub(crate) fn secret_texts(&self) -> Vec<String> {
        let mut values: Vec<&Value> = self
            .entries
            .values()
            .filter(|entry| entry.key.is_secret && entry.is_set)
            .map(|entry| &entry.value)
            .collect();
        let mut texts = Vec::new();
        while let Some(value) = values.pop() {
            match value {
                Value::String(text) => texts.push(text.clone()),
                Value::Array(items) => values.extend(items),
                Value::Object(members) => values.extend(members.values()),
                Value::Null | Value::Bool(_) | Value::Number(_) => {}
            }
        }
        texts
    }
}

/// Adds the values of `configs` to `given`, by the names of their keys. `{"ssl":{"enabled":true}}` is `ssl.enabled`.
fn collect(
    connector: &Connector,
    prefix: &str,
    configs: Map<String, Value>,
    given: &mut BTreeMap<&'static str, Value>,
) -> Result<(), String> {
    for (name, value) in configs {
        let name = format!("{prefix}{name}");
        let key = connector.all_keys().find(|key| key.name == name || key.alias == Some(name.as_str()));
        let group = format!("{name}.");
        match (key, value) {
            (Some(_), value) if value.is_null() || value == "" => {}
            (Some(key), value) => {
                if given.insert(key.name, value.clone()).is_some_and(|other| other != value) {
                    return Err(format!("the key `{}` is given twice, with different values", key.name));
                }
            }
            (None, Value::Object(members)) if connector.all_keys().any(|key| key.name.starts_with(&group)) => {
                collect(connector, &group, members, given)?;
            }
            (None, value) => {
                let covers = |key: &&Key| key.name.strip_suffix('*').is_some_and(|start| name.starts_with(start));
                if let Some(key) = connector.all_keys().find(covers) {
                    given.insert(key.name, value);
                    continue;
                }
                let names = connector.all_keys().filter(|key| key.has_effect()).map(|key| key.name);
                let hint = nearest(&name, names).map(|near| format!(": the nearest is `{near}`")).unwrap_or_default();
                return Err(format!("the {} `{}` has no key `{name}`{hint}", connector.kind(), connector.name));
            }
        }
    }
    Ok(())
}

/// Returns the name that is most like `wrong`.
pub fn nearest(wrong: &str, names: impl Iterator<Item = &'static str>) -> Option<&'static str> {
    // The work grows with the product of the lengths.
    let wrong: String = wrong.to_lowercase().chars().take(100).collect();
    let likeness = |name: &str| {
        let name = name.to_lowercase();
        strsim::normalized_damerau_levenshtein(&wrong, &name) + strsim::sorensen_dice(&wrong, &name)
    };
    names.max_by(|one, other| likeness(one).total_cmp(&likeness(other)))
}

/// Replaces each text that is exactly `${name}` with the secret of that name.
fn with_secrets(key: &Key, value: Value, secrets: &BTreeMap<String, String>) -> Result<Value, String> {
    let replace = |value| with_secrets(key, value, secrets);
    match value {
        Value::String(text) => match text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
            Some(name) => secrets.get(name).map(|secret| secret.as_str().into()).ok_or_else(|| {
                format!("the key `{}` refers to a secret that is not among the connector's secrets", key.name)
            }),
            None => Ok(text.into()),
        },
        Value::Array(items) => items.into_iter().map(replace).collect(),
        Value::Object(members) => members.into_iter().map(|(name, value)| Ok((name, replace(value)?))).collect(),
        other => Ok(other),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Role;

    const CONNECTOR: Connector = Connector {
        name: "test",
        description: "",
        keys: &[&[
            Key::text("tableName", "The table.").required().alias("table"),
            Key::text("password", "").secret(),
            Key::int("batchSize", 1..=1000, "").default("200"),
            Key::choice("mode", &["INSERT", "UPSERT"], "").default("INSERT"),
            Key::list("columns", ""),
            Key::map("headers", "").secret(),
            Key::bool("ssl.enabled", ""),
            Key::file("ssl.file", ""),
            Key::fixed("workers", "1", "There is one."),
            Key::ignored("pool.*", "There is no pool."),
            Key::refused("plugin", "There is no JVM."),
        ]],
        role: Role::Sink(|_| Err("".into())),
    };

    #[test]
    fn values_are_read_in_the_forms_that_users_write() {
        let configs = json!({"table": 7, "batchSize": "10", "mode": "upsert", "columns": "a, b,", "password": "",
            "ssl": {"enabled": "TRUE"}, "workers": 1, "plugin": null});
        let config = Config::for_test(&CONNECTOR, configs).unwrap();
        assert_eq!((config.text("tableName"), config.int("batchSize"), config.text("mode")), ("7", 10, "UPSERT"));
        assert_eq!(config.list("columns"), ["a", "b"]);
        assert!(config.bool("ssl.enabled") && config.is_set("mode") && !config.is_set("password"));
        let config = Config::for_test(&CONNECTOR, json!({"tableName": "t"})).unwrap();
        assert_eq!((config.count("batchSize"), config.optional("password")), (200, None));
    }

    #[test]
    fn a_key_without_effect_is_a_warning() {
        let config = Config::for_test(&CONNECTOR, json!({"table": "t", "pool.min": 1, "pool": {"max": 2}})).unwrap();
        assert_eq!(config.warnings.take(), ["the key `pool.*` has no effect. There is no pool."]);
    }

    #[test]
    fn mistakes_are_named_without_their_values() {
        for (name, value, expected) in [
            ("batchsize", json!(1), "the sink `test` has no key `batchsize`: the nearest is `batchSize`"),
            ("pasword", json!("x"), "the sink `test` has no key `pasword`: the nearest is `password`"),
            ("ssl", json!({"enable": 1}), "the sink `test` has no key `ssl.enable`: the nearest is `ssl.enabled`"),
            ("batchSize", json!(0), "the key `batchSize` must be an integer from 1 to 1000"),
            ("batchSize", json!(1.5), "the key `batchSize` must be an integer from 1 to 1000"),
            ("mode", json!("x"), "the key `mode` must be one of `INSERT`, `UPSERT`"),
            ("ssl.file", json!("x"), "the key `ssl.file` must be an absolute path"),
            ("workers", json!(2), "the key `workers` can only be `1`. There is one."),
            ("plugin", json!("x"), "the key `plugin` is not supported. There is no JVM."),
            ("tableName", json!(null), "the key `tableName` is required. The table."),
            ("table", json!("u"), "the key `tableName` is given twice, with different values"),
            ("mode", json!("${x}"), "the key `mode` refers to a secret that is not among the connector's secrets"),
        ] {
            let mut configs = json!({"tableName": "t"});
            configs[name] = value;
            assert_eq!(Config::for_test(&CONNECTOR, configs).err(), Some(expected.into()));
        }
    }

    #[test]
    fn secrets_are_filled_in_by_reference_and_by_name() {
        let instance = Config::for_test(&CONNECTOR, json!({"table": "t"})).unwrap().instance;
        let secrets = [("password", "p"), ("token", "t"), ("mode", "UPSERT")].map(|(a, b)| (a.into(), b.into()));
        let Value::Object(configs) = json!({"table": "t", "headers": {"X": "${token}"}}) else { unreachable!() };
        let config = Config::new(&CONNECTOR, configs, &secrets.into(), instance).unwrap();
        assert_eq!((config.text("password"), config.text("mode")), ("p", "INSERT"));
        assert_eq!(config.secret_texts(), ["p", "t"]);
    }
}
