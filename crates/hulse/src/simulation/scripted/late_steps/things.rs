//! What can be deleted and created again.

mod amqp;
mod kafka;
mod mqtt;
mod pulsar;

use async_trait::async_trait;

pub(super) use self::amqp::{Exchange, Queue, VirtualHost};
pub(super) use self::kafka::{KafkaGroup, KafkaTopic, SharedTopic};
pub(super) use self::mqtt::Session;
pub(super) use self::pulsar::*;
use crate::simulation::script::*;

/// The time after which an unused queue or subscription expires, if it does. A successor is checked sooner.
pub(super) const LIFETIME: Duration = Duration::from_secs(120);

/// How often a deletion that fails is repeated, a second apart.
const REPETITIONS: usize = 30;

#[async_trait(?Send)]
pub(super) trait Thing: Sync {
    /// Creates and fills the thing. Its messages and settings contain the text `content`.
    async fn create(&self, node: &Server, name: &str, content: &str);

    /// Returns an object with all that clients can see of the thing, and changes none of it.
    async fn describe(&self, node: &Server, name: &str) -> Value;

    /// Returns the path of the thing's own node in the metadata store, if it has one.
    fn record(&self, name: &str) -> Option<String>;

    /// Returns the paths that a node must read to know which thing has the name.
    fn records(&self, name: &str) -> Vec<String> {
        Vec::from_iter(self.record(name))
    }

    /// Returns the path whose `DELETE` deletes the thing.
    fn path(&self, name: &str) -> String {
        format!("/admin/v2/{}?force=true", topic(name))
    }

    /// Returns the admin API's path of the topic whose owner does most of the deletion.
    fn home(&self, name: &str) -> String {
        topic(name)
    }

    /// Deletes the thing, or what is left of it.
    async fn remove(&self, node: &Server, name: &str) {
        delete(node, &self.path(name)).await;
    }

    /// Deletes all that [`Self::create`] has made.
    async fn discard(&self, node: &Server, name: &str) {
        self.remove(node, name).await;
    }

    /// Makes the nodes read the thing from the stores again.
    async fn unload(&self, node: &Server, name: &str) {
        let home = self.home(name);
        let namespace = Vec::from_iter(home.split('/').skip(1).take(2)).join("/");
        node.put(&format!("namespaces/{namespace}/unload"), ()).await;
    }
}

/// Repeats a `DELETE` until it succeeds or finds nothing.
pub(super) async fn delete(node: &Server, path: &str) {
    for repetition in 0.. {
        let (status, text) = node.call("DELETE", path, ()).await;
        if matches!(status, 200 | 204 | 404) {
            return;
        }
        assert!(repetition < REPETITIONS, "DELETE {path}: {status} {text}");
        wait(SECOND).await;
    }
}

/// Returns the body of a `GET`, or its status if that is not 200.
async fn show(node: &Server, path: &str) -> Value {
    match node.call("GET", path, ()).await {
        (200, text) => serde_json::from_str(&text).unwrap_or(Value::String(text)),
        (status, _) => json!({"status": status}),
    }
}

/// Returns one field of each object in an array.
fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().into_iter().flatten().map(|row| row[field].clone()).collect()
}

fn messages(content: &str) -> [String; 3] {
    [1, 2, 3].map(|number| format!("{content} {number}"))
}
