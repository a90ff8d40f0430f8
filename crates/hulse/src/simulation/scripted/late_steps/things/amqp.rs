//! Queues, exchanges and virtual hosts.

use async_trait::async_trait;

use super::pulsar::{Topic, describe_log, in_default};
use super::{LIFETIME, Thing, column, messages, show};
use crate::simulation::protocols::amqp::{AUTO_DELETE, Channel, DURABLE};
use crate::simulation::script::*;

/// The records of the virtual host `default`.
const RECORDS: &str = "/amqp/public%2Fdefault";

pub(crate) enum Queue {
    Plain,
    /// Its topic is deleted, so an interrupted deletion is finished by repeating that.
    DeletedAsTopic,
    /// Its topic has a subscription of Pulsar too, and outlasts it.
    WithOtherReader,
    AutoDelete,
    /// It has `x-expires`.
    Expiring,
}

/// It is bound from another exchange, and to a queue of the same name, which outlasts it.
pub(crate) struct Exchange;

/// It has the queue `q` and the exchange `x`.
pub(crate) struct VirtualHost;

#[async_trait(?Send)]
impl Thing for Queue {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let (flags, arguments) = match self {
            Queue::Plain | Queue::DeletedAsTopic | Queue::WithOtherReader => (DURABLE, Value::Null),
            Queue::AutoDelete => (DURABLE | AUTO_DELETE, Value::Null),
            Queue::Expiring => (DURABLE, json!({"x-expires": LIFETIME.as_millis() as u64})),
        };
        let mut channel = node.amqp().await;
        channel.try_declare(name, flags, arguments).await.unwrap();
        channel.bind(name, "amq.direct", content).await;
        if let Queue::WithOtherReader = self {
            node.subscribe(name, "other").await.close().await;
        }
        channel.publish(name, messages(content)).await;
        channel.close().await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut found = describe_queue(node, "default", name).await;
        // With another reader, the topic also has the messages of the predecessor.
        if !matches!(self, Queue::WithOtherReader) {
            found["log"] = describe_log(node, &in_default(name)).await;
        }
        found
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("{RECORDS}/q-{name}"))
    }

    async fn remove(&self, node: &Server, name: &str) {
        match self {
            Queue::DeletedAsTopic => Topic.remove(node, name).await,
            _ => _ = node.amqp().await.delete(name).await.unwrap(),
        }
    }

    async fn discard(&self, node: &Server, name: &str) {
        self.remove(node, name).await;
        Topic.remove(node, name).await;
    }
}

#[async_trait(?Send)]
impl Thing for Exchange {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let mut channel = node.amqp().await;
        channel.declare(name, Value::Null).await;
        channel.declare_exchange(name, "direct", DURABLE, json!({"of": content})).await.unwrap();
        // The id of a binding follows from its key, so the successor has one binding with an old id.
        for key in ["same", content] {
            channel.bind(name, name, key).await;
            channel.bind_exchange(name, "amq.direct", key).await;
        }
        channel.close().await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let path = format!("/api/exchanges/%2F/{name}");
        json!({
            "arguments": show(node, &path).await["arguments"],
            "bindings from it": routing_keys(node, &format!("{path}/bindings/source")).await,
            "bindings to it": routing_keys(node, &format!("{path}/bindings/destination")).await,
        })
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("{RECORDS}/x-{name}"))
    }

    async fn remove(&self, node: &Server, name: &str) {
        node.amqp().await.delete_exchange(name).await.unwrap();
    }

    async fn discard(&self, node: &Server, name: &str) {
        self.remove(node, name).await;
        Queue::Plain.remove(node, name).await;
    }
}

#[async_trait(?Send)]
impl Thing for VirtualHost {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let (status, text) = node.call("PUT", &self.path(name), json!({"description": content})).await;
        assert_eq!(status, 201, "{text}");
        let mut channel = Channel::confirming(node.host(), name).await;
        channel.declare("q", Value::Null).await;
        channel.declare_exchange("x", "direct", DURABLE, Value::Null).await.unwrap();
        channel.bind("q", "x", content).await;
        channel.publish("q", messages(content)).await;
        channel.close().await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let description = show(node, &self.path(name)).await["description"].take();
        if description.is_null() {
            return json!({});
        }
        let mut found = describe_queue(node, name, "q").await;
        found["description"] = description;
        found["exchange"] = show(node, &format!("/api/exchanges/{name}/x")).await["type"].take();
        found["log"] = describe_log(node, &format!("public/{name}/q")).await;
        found
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/admin/policies/public/{name}"))
    }

    fn path(&self, name: &str) -> String {
        format!("/api/vhosts/{name}")
    }

    fn home(&self, name: &str) -> String {
        format!("persistent/public/{name}/q")
    }
}

async fn describe_queue(node: &Server, virtual_host: &str, name: &str) -> Value {
    let ready = Channel::open(node.host(), virtual_host).await.inspect(name).await;
    let ready = ready.map_or_else(|code| json!({"code": code}), |queue| json!(queue.ready));
    let virtual_host = if virtual_host == "default" { "%2F" } else { virtual_host };
    json!({"ready": ready, "bindings": routing_keys(node, &format!("/api/queues/{virtual_host}/{name}/bindings")).await})
}

/// Returns the sorted keys of a list of bindings, without that of the default exchange.
async fn routing_keys(node: &Server, path: &str) -> Value {
    let mut bindings = show(node, path).await;
    if let Some(bindings) = bindings.as_array_mut() {
        bindings.retain(|binding| binding["source"] != "");
        bindings.sort_by_key(|binding| (binding["routing_key"] != "same", binding["routing_key"].to_string()));
    }
    column(&bindings, "routing_key")
}
