//! The sessions of MQTT.

use async_trait::async_trait;
use tokio::time::timeout;

use super::{Thing, messages};
use crate::simulation::protocols::mqtt::Login;
use crate::simulation::script::*;
use crate::simulation::scripted::mqtt_backlogs::LOG;

/// It has a filter and a backlog, and lasts for an hour.
pub(crate) struct Session;

#[async_trait(?Send)]
impl Thing for Session {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let mut device = node.mqtt(Login::lasting(name)).await;
        device.subscribe(&format!("d/{name}")).await;
        device.disconnect().await;
        let mut publisher = node.mqtt(Login::clean("")).await;
        for message in messages(content) {
            publisher.publish(&format!("d/{name}"), &message).await;
        }
        publisher.disconnect().await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut device = node.mqtt(Login::lasting(name)).await;
        let mut backlog = Vec::new();
        while let Ok(message) = timeout(2 * SECOND, device.delivery()).await {
            backlog.push(message.payload);
        }
        device.disconnect().await;
        json!({"resumed": device.has_resumed, "backlog": backlog})
    }

    fn record(&self, _: &str) -> Option<String> {
        None
    }

    fn home(&self, _: &str) -> String {
        LOG.to_owned()
    }

    async fn remove(&self, node: &Server, name: &str) {
        node.mqtt(Login::clean(name)).await.disconnect().await;
    }

    async fn unload(&self, node: &Server, _: &str) {
        for namespace in ["public/default", "public/__mqtt"] {
            node.put(&format!("namespaces/{namespace}/unload"), ()).await;
        }
    }
}
