//! Deletes the persistent nodes in which earlier releases stored a secret for their MQTT and RocketMQ ports. Each is
//! named after a URL of its broker's admin REST API.

use cluster_version::PULSAR_BROKERS;
use metadata::{Expected, MetadataError, MetadataStore};
use pulsar_proto::topic_name::encode_form;
use serde_json::Value;

use crate::member::Record;

const ROOTS: [&str; 2] = ["/mqtt/brokers", "/rocketmq/brokers"];

/// Deletes this broker's nodes. The others are deleted too, unless one of them belongs to a running broker: brokers
/// that are not upgraded yet reach each other through them, and write them only when they start.
pub(crate) async fn delete_secrets(store: &dyn MetadataStore, own: &Record) -> Result<(), MetadataError> {
    let own_urls = [Some(&own.web_service_url), own.web_service_url_tls.as_ref()];
    let own_names: Vec<String> = own_urls.into_iter().flatten().map(|url| encode_form(url)).collect();
    for root in ROOTS {
        // A broker registers for Pulsar's clients before it writes its node, so the nodes are listed first.
        let mut names = store.children(root).await?;
        if names.is_empty() {
            continue;
        }
        let running = names_of_running_brokers(store).await?;
        if names.iter().any(|name| running.contains(name) && !own_names.contains(name)) {
            names.retain(|name| own_names.contains(name));
        }
        for name in names {
            match store.delete(&format!("{root}/{name}"), Expected::Any).await {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

async fn names_of_running_brokers(store: &dyn MetadataStore) -> Result<Vec<String>, MetadataError> {
    let mut names = Vec::new();
    for id in store.children(PULSAR_BROKERS).await? {
        let Some(node) = store.get(&format!("{PULSAR_BROKERS}/{id}")).await? else { continue };
        let report: Value = serde_json::from_slice(&node.value).unwrap_or_default();
        names.extend(
            ["webServiceUrl", "webServiceUrlTls"].iter().filter_map(|key| report[*key].as_str().map(encode_form)),
        );
    }
    Ok(names)
}
