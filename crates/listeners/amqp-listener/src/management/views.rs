//! The JSON of the management API. The fields are RabbitMQ's, other than `namespace` and `topic`. No I/O.

use std::net::SocketAddr;

use amq_protocol::types::AMQPValue;
use broker::api::{NamespaceName, SubscribeOptions};
use broker::stats::{ConsumerStats, SubscriptionStats, TopicStats};
use pulsar_proto::topic_name::encode_form;
use serde_json::{Map, Value, json};

use crate::content;
use crate::inspection::{ChannelView, ConnectionView};
use crate::policies::{HostSettings, Policy};
use crate::queue::{CHANNEL, CONSUME_EXCLUSIVELY, Depth, NO_ACK, PEER, PREFETCH, Queue, has_purpose};
use crate::records::{Binding, ExchangeSpec, FEDERATION_TYPE, QueueSpec, without_nulls};
use crate::routing::Name;

pub(super) fn vhost(name: &str, namespace: &NamespaceName, settings: &HostSettings) -> Value {
    json!({
        "name": name,
        "namespace": namespace.as_str(),
        "description": settings.description,
        "tags": settings.tags,
        "default_queue_type": settings.default_queue_type,
        "metadata": metadata(settings),
        "tracing": false,
    })
}

pub(super) fn metadata(settings: &HostSettings) -> Value {
    json!({ "description": settings.description, "tags": settings.tags, "default_queue_type": settings.default_queue_type })
}

pub(super) fn policy(
    vhost: &str,
    name: &str,
    Policy { pattern, apply_to, priority, definition, .. }: &Policy,
) -> Value {
    json!({ "vhost": vhost, "name": name, "pattern": pattern, "apply-to": apply_to, "priority": priority, "definition": definition })
}

pub(super) fn exchange(vhost: &str, name: &str, spec: &ExchangeSpec) -> Value {
    let special = spec.delayed.then_some("x-delayed-message").or(spec.federated.as_ref().map(|_| FEDERATION_TYPE));
    json!({
        "vhost": vhost,
        "name": name,
        "type": special.map_or(json!(spec.kind), Value::from),
        "durable": spec.durable,
        "auto_delete": spec.auto_delete,
        "internal": spec.internal,
        "arguments": spec.shown_arguments(),
    })
}

pub(super) fn connection(connection: &ConnectionView) -> Value {
    let mut view = json!(connection);
    let client = json!({ "product": connection.product, "connection_name": connection.user_provided_name });
    view["client_properties"] = without_nulls(client).into();
    view["protocol"] = "AMQP 0-9-1".into();
    view["state"] = connection.state.as_deref().unwrap_or("running").into();
    view["type"] = "network".into();
    view
}

pub(super) fn channel_name(connection: &ConnectionView, channel: &ChannelView) -> String {
    format!("{} ({})", connection.name, channel.number)
}

pub(super) fn channel(connection: &ConnectionView, channel: &ChannelView) -> Value {
    let ConnectionView { name, vhost, user, node, peer_host, peer_port, .. } = connection;
    let mut view = json!(channel);
    view["name"] = channel_name(connection, channel).into();
    view["vhost"] = vhost.as_str().into();
    view["user"] = user.as_str().into();
    view["node"] = node.as_str().into();
    view["state"] = "running".into();
    view["connection_details"] = json!({ "name": name, "peer_host": peer_host, "peer_port": peer_port });
    view
}

/// Returns what tells a binding from others with the same source and destination.
pub(super) fn properties_key(binding: &Binding) -> String {
    match (encode_form(&binding.key), binding.arguments.inner().is_empty()) {
        (key, false) => format!("{key}~{:032x}", binding.id().0),
        (key, true) if key.is_empty() => "~".to_owned(),
        (key, true) => key,
    }
}

pub(super) fn binding(vhost: &str, destination: &Name, binding: &Binding) -> Value {
    let ((kind, destination), Binding { source, key, arguments }) = (destination.parts(), binding);
    json!({
        "vhost": vhost,
        "source": source,
        "destination": destination,
        "destination_type": kind,
        "routing_key": key,
        "arguments": content::json(&AMQPValue::FieldTable(arguments.clone())),
        "properties_key": properties_key(binding),
    })
}

pub(super) fn queue(vhost: &str, queue: &Queue) -> Value {
    let (Queue { name, topic, .. }, spec) = (queue, queue.current());
    let mut declared = spec.shown_arguments();
    if spec.implied_type {
        declared.remove("x-queue-type");
    }
    json!({
        "vhost": vhost,
        "name": name,
        "topic": topic.as_str(),
        "type": spec.declared_arguments().type_name(),
        "state": "running",
        "durable": spec.durable,
        "auto_delete": spec.auto_delete,
        "exclusive": spec.exclusive.is_some(),
        "arguments": declared,
        "policy": spec.by_policy().and_then(|applied| applied.policy.as_ref()),
        "operator_policy": spec.by_policy().and_then(|applied| applied.operator_policy.as_ref()),
        "effective_policy_definition": policy_definition(&spec),
    })
}

/// Returns the arguments of a queue that were not declared, as the keys of a policy.
pub(super) fn policy_definition(spec: &QueueSpec) -> Map<String, Value> {
    let declared = spec.declared_arguments().shown();
    let by_policy = spec.arguments.shown().into_iter().filter(|(name, value)| declared.get(name) != Some(value));
    by_policy.map(|(name, value)| (name.replacen("x-", "", 1), value)).collect()
}

pub(super) fn with_stats(mut queue: Value, topic: &TopicStats, subscription: &SubscriptionStats) -> Value {
    let depth = Depth::of(subscription);
    let delayed = if queue["type"] == "quorum" { depth.delayed } else { 0 };
    queue["messages"] = (depth.ready() + depth.unacked + delayed).into();
    queue["messages_delayed"] = depth.delayed.into();
    queue["messages_ready"] = depth.ready().into();
    queue["messages_unacknowledged"] = depth.unacked.into();
    queue["consumers"] = depth.consumers.into();
    queue["message_stats"] = json!({
        "publish": topic.msg_in_counter,
        "publish_details": { "rate": topic.msg_rate_in },
        "deliver_get": subscription.msg_out_counter,
        "deliver_get_details": { "rate": subscription.msg_rate_out },
        "ack_details": { "rate": subscription.message_ack_rate },
        "redeliver_details": { "rate": subscription.msg_rate_redeliver },
    });
    queue
}

/// Pulsar's consumers of the queue are listed too.
pub(super) fn consumers(vhost: &str, queue: &Queue, subscription: &SubscriptionStats) -> Vec<Value> {
    let turn_of = |consumer: &ConsumerStats| SubscribeOptions::from_metadata(&consumer.metadata).worker?.turn;
    let view = |consumer: &ConsumerStats| {
        let text = |key: &str| consumer.metadata.get(key).map(String::as_str);
        let number = |key: &str| text(key).and_then(|text| text.parse::<u16>().ok()).unwrap_or(0);
        let peer = text(PEER).unwrap_or(consumer.address.trim_start_matches('/'));
        let address = peer.parse::<SocketAddr>().ok();
        // The name of an AMQP consumer is its tag with a random suffix.
        let tag = text(PEER).and(consumer.consumer_name.rsplit_once('-')).map(|(tag, _)| tag);
        let status = match turn_of(consumer) {
            None => "up",
            Some(_) if consumer.blocked_consumer_on_unacked_msgs => "waiting",
            Some(_) => "single_active",
        };
        json!({
            "queue": { "vhost": vhost, "name": queue.name },
            "consumer_tag": tag.unwrap_or(&consumer.consumer_name),
            "ack_required": text(NO_ACK) != Some("true"),
            "prefetch_count": number(PREFETCH),
            "exclusive": has_purpose(consumer, CONSUME_EXCLUSIVELY),
            "active": status != "waiting",
            "activity_status": status,
            "channel_details": {
                "name": format!("{peer} ({})", number(CHANNEL)),
                "number": number(CHANNEL),
                "connection_name": peer,
                "peer_host": address.map(|address| address.ip().to_string()),
                "peer_port": address.map(|address| address.port()),
            },
        })
    };
    subscription.consumers.iter().map(view).collect()
}
