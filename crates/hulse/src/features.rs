//! The Cargo features that a [`Server`](crate::Server) can lack, and the refusal of settings and data that need one.

use hulse_config::ProcessKind;
use managed_ledger::known_stores;
use metadata::{MetadataError, MetadataStore};
use thiserror::Error;

use crate::listeners;

const FEATURES: &[Feature] = &[
    Feature {
        name: "kafka",
        is_built: cfg!(feature = "kafka"),
        keys: Keys::OfListener,
        nodes: &["/kafka/topics", "/kafka/group-configs"],
    },
    Feature { name: "mqtt", is_built: cfg!(feature = "mqtt"), keys: Keys::OfListener, nodes: &["/hulse/mqtt-rules"] },
    Feature { name: "amqp", is_built: cfg!(feature = "amqp"), keys: Keys::OfListener, nodes: &["/amqp"] },
    Feature { name: "rocketmq", is_built: cfg!(feature = "rocketmq"), keys: Keys::OfListener, nodes: &[] },
    Feature { name: "http", is_built: cfg!(feature = "http"), keys: Keys::Chosen(is_http_key), nodes: &[] },
    Feature {
        name: "tiered-storage",
        is_built: cfg!(feature = "tiered-storage"),
        keys: Keys::Chosen(hulse_config::OffloadKeys::is_known),
        nodes: &[known_stores::ROOT],
    },
];

/// A setting or stored data that needs a feature which is not built.
#[derive(Debug, Error)]
pub(crate) enum MissingFeature {
    #[error("cannot start with {key}: enable the Cargo feature `{feature}` of the crate hulse, or remove the key")]
    Key { key: String, feature: &'static str },
    #[error(
        "cannot start with {key}, which this build does not use: if it is a key of a protocol, enable that Cargo feature \
         of the crate hulse ({features}); otherwise remove the key"
    )]
    UnusedKey { key: String, features: String },
    #[error(
        "cannot open a data directory that has the metadata `{node}`: enable the Cargo feature `{feature}` of the crate \
         hulse, or open it with `hulse standalone`"
    )]
    Data { node: &'static str, feature: &'static str },
    #[error(transparent)]
    Unreadable(#[from] MetadataError),
}

#[derive(Clone, Copy)]
struct Feature {
    name: &'static str,
    is_built: bool,
    keys: Keys,
    /// The metadata that must follow the deletion of topics and namespaces, which only this feature can do.
    nodes: &'static [&'static str],
}

/// The configuration keys of a feature.
#[derive(Clone, Copy)]
enum Keys {
    /// They are unknown without the feature. Most of them begin with its name.
    OfListener,
    Chosen(fn(&str) -> bool),
}

/// Refuses a setting that asks for a feature which is not built.
pub(crate) fn check_setting(key: &str, value: &str) -> Result<(), MissingFeature> {
    check_setting_of(FEATURES, key, value)
}

/// Refuses a metadata store with data that a feature which is not built has to keep up to date.
pub(crate) async fn check_data(store: &dyn MetadataStore) -> Result<(), MissingFeature> {
    check_data_of(FEATURES, store).await
}

fn check_setting_of(features: &[Feature], key: &str, value: &str) -> Result<(), MissingFeature> {
    let (key, value) = (key.trim(), value.trim());
    if value.is_empty() || value.eq_ignore_ascii_case("false") {
        return Ok(());
    }
    let missing = features.iter().filter(|feature| !feature.is_built);
    let has_key = |feature: &&Feature| match feature.keys {
        Keys::OfListener => key.starts_with(feature.name),
        Keys::Chosen(has) => has(key),
    };
    if let Some(feature) = missing.clone().find(has_key) {
        return Err(MissingFeature::Key { key: key.to_owned(), feature: feature.name });
    }
    let protocols = Vec::from_iter(missing.filter(|it| matches!(it.keys, Keys::OfListener)).map(|it| it.name));
    if protocols.is_empty() || listeners::known_keys().is_used(ProcessKind::Standalone, key) {
        return Ok(());
    }
    Err(MissingFeature::UnusedKey { key: key.to_owned(), features: protocols.join(", ") })
}

async fn check_data_of(features: &[Feature], store: &dyn MetadataStore) -> Result<(), MissingFeature> {
    for feature in features.iter().filter(|feature| !feature.is_built) {
        for &node in feature.nodes {
            let has_value = store.get(node).await?.is_some_and(|found| !found.value.is_empty());
            if has_value || !store.children(node).await?.is_empty() {
                return Err(MissingFeature::Data { node, feature: feature.name });
            }
        }
    }
    Ok(())
}

/// Whether only the REST API, its metrics, the WebSockets or the console use a key.
fn is_http_key(key: &str) -> bool {
    const OTHERS: [&str; 4] = [
        "allowAclChangesOnNonExistentTopics",
        "allowedTopicPropertyKeysForMetrics",
        "authenticateMetricsEndpoint",
        "statusFilePath",
    ];
    let prefixes = ["console", "expose", "sqlService", "webSocket"];
    prefixes.iter().any(|prefix| key.starts_with(prefix)) || key.ends_with("InPrometheus") || OTHERS.contains(&key)
}

#[cfg(test)]
mod tests {
    use metadata::{Expected, MemoryStore};

    use super::*;

    fn without(name: &str) -> Vec<Feature> {
        FEATURES.iter().map(|feature| Feature { is_built: feature.name != name, ..*feature }).collect()
    }

    #[test]
    fn a_setting_is_refused_only_if_it_asks_for_a_missing_feature() {
        for (missing, key, value, is_refused) in [
            ("kafka", "kafkaListeners", "PLAINTEXT://:0", true),
            ("kafka", "kafkaListeners", "", false),
            ("kafka", "mqttListeners", "mqtt://:0", false),
            ("kafka", "numIOThreads", "2", false),
            ("kafka", "keyOfNoBuiltListener", "1", true),
            ("http", "keyOfNoBuiltListener", "1", false),
            ("http", "webSocketServiceEnabled", "true", true),
            ("http", "webSocketServiceEnabled", "false", false),
            ("http", "webServicePort", "0", false),
            ("tiered-storage", "managedLedgerOffloadDriver", "filesystem", true),
            ("tiered-storage", "fileSystemURI", "file:///objects", true),
        ] {
            let refusal = check_setting_of(&without(missing), key, value).err().map(|error| error.to_string());
            let names_both = refusal.map(|text| text.contains(key) && text.contains(missing));
            assert_eq!(names_both, is_refused.then_some(true), "{key}={value} without {missing}");
        }
    }

    #[tokio::test]
    async fn data_is_refused_only_if_its_feature_is_missing() {
        let offload_store = format!("{}/a", known_stores::ROOT);
        for (missing, node, value, is_refused) in [
            ("amqp", "/amqp/vhost", "", true),
            ("amqp", "/amqp", "", false),
            ("mqtt", "/amqp/vhost", "", false),
            ("mqtt", "/hulse/mqtt-rules", "rules", true),
            ("tiered-storage", offload_store.as_str(), "store", true),
        ] {
            let store = MemoryStore::new();
            store.put(node, value.into(), Expected::Any).await.unwrap();
            let refusal = check_data_of(&without(missing), &store).await.err().map(|error| error.to_string());
            let names_feature = refusal.map(|text| text.contains(&format!("`{missing}`")));
            assert_eq!(names_feature, is_refused.then_some(true), "{node} without {missing}");
        }
    }
}
