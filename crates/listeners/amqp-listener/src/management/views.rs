//! The JSON of the management API. The fields are RabbitMQ's, other than `namespace` and `topic`. No I/O.

use std::net::SocketAddr;

use amq_protocol::types::AMQPValue;
use broker::api::{NamespaceName, SubscribeOptions};
use broker::stats::{ConsumerStats, SubscriptionStats, TopicStats};
use pulsar_proto::topic_name::encode_form;
use serde_json::{Map, Value, json};

use crate::content;
use crate::inspection::ConnectionView;
use crate::queue::{CHANNEL, CONSUME_EXCLUSIVELY, Depth, NO_ACK, PEER, PREFETCH, Queue, has_purpose};
use crate::records::{Binding, ExchangeSpec, Hashed, Overflow, QueueArguments};
use crate::routing::Name;

pub(super) fn vhost(name: &str, namespace: &NamespaceName) -> Value {
    json!({
        "name": name,
        "namespace": namespace.as_str(),
        "description": "",
        "tags": [],
        "default_queue_type": "classic",
        "tracing": false,
    })
}

pub(super) fn exchange(vhost: &str, name: &str, spec: &ExchangeSpec) -> Value {
    let (header, property) = match &spec.hashed {
        Some(Hashed::Header(name)) => (Some(name), None),
        property => (None, property.as_ref()),
    };
    let arguments = json!({
        "alternate-exchange": spec.alternate_exchange,
        "x-delayed-type": spec.delayed.then_some(spec.kind),
        "hash-header": header,
        "hash-property": property,
    });
    json!({
        "vhost": vhost,
        "name": name,
        "type": if spec.delayed { json!("x-delayed-message") } else { json!(spec.kind) },
        "durable": spec.durable,
        "auto_delete": spec.auto_delete,
        "internal": spec.internal,
        "arguments": without_nulls(arguments),
    })
}

pub(super) fn connection(connection: &ConnectionView) -> Value {
    let mut view = json!(connection);
    let client = json!({ "product": connection.product, "connection_name": connection.user_provided_name });
    view["client_properties"] = without_nulls(client).into();
    view["protocol"] = "AMQP 0-9-1".into();
    view["state"] = "running".into();
    view["type"] = "network".into();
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

pub(super) fn queue(vhost: &str, Queue { name, topic, spec, .. }: &Queue) -> Value {
    let declared = arguments(spec.declared_arguments());
    let by_policy = arguments(&spec.arguments).into_iter().filter(|(name, value)| declared.get(name) != Some(value));
    let by_policy = Map::from_iter(by_policy.map(|(name, value)| (name.replacen("x-", "", 1), value)));
    json!({
        "vhost": vhost,
        "name": name,
        "topic": topic.as_str(),
        "type": declared["x-queue-type"],
        "state": "running",
        "durable": spec.durable,
        "auto_delete": spec.auto_delete,
        "exclusive": spec.exclusive.is_some(),
        "arguments": declared,
        "effective_policy_definition": by_policy,
    })
}

pub(super) fn with_stats(mut queue: Value, topic: &TopicStats, subscription: &SubscriptionStats) -> Value {
    let depth = Depth::of(subscription);
    queue["messages"] = (depth.ready() + depth.unacked).into();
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

fn arguments(arguments: &QueueArguments) -> Map<String, Value> {
    let is_unlimited = arguments.quorum && arguments.effective_delivery_limit().is_none();
    without_nulls(json!({
        "x-queue-type": arguments.type_name(),
        "x-max-age": arguments.max_age(),
        "x-stream-max-segment-size-bytes": arguments.segment_bytes(),
        "x-message-ttl": arguments.message_ttl_ms,
        "x-expires": arguments.expires_ms,
        "x-max-length": arguments.max_length,
        "x-max-length-bytes": arguments.max_bytes(),
        "x-overflow": (arguments.overflow != Overflow::DropHead).then_some(arguments.overflow),
        "x-dead-letter-exchange": arguments.dead_letter_exchange,
        "x-dead-letter-routing-key": arguments.dead_letter_routing_key,
        "x-max-priority": arguments.max_priority,
        "x-delivery-limit": if is_unlimited { json!(-1) } else { json!(arguments.delivery_limit) },
        "x-consumer-timeout": arguments.consumer_timeout_ms,
        "x-single-active-consumer": arguments.single_active_consumer.then_some(true),
    }))
}

fn without_nulls(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else { return Map::new() };
    fields.retain(|_, value| !value.is_null());
    fields
}
