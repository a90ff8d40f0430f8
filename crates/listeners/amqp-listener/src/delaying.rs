//! Delayed exchanges. As in RabbitMQ's plug-in, a message waits outside the queues, and is routed when it is due.
//!
//! The waiting messages of a virtual host are delayed messages of one topic, which the first of them creates. Each has
//! its native data and the property [`ROUTE`]. `releasing` takes them from there.
//!
//! The broker writes that topic itself, and trusts the role that a message names. So only superusers may produce to it.

mod releasing;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use amq_protocol::types::{AMQPValue, FieldTable};
use broker::api::{Access, BrokerError, Domain, NamespaceName, Session, TopicName};
use gateway::{Message, now_ms};
use runtime::TaskKind;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::info;

use crate::admission::{host_of, roles_of};
use crate::codec::{as_integer, as_text};
use crate::content::Content;
use crate::exception::{Code, Exception};
use crate::exchange_rights::covering;
use crate::forwarding::Copies;
use crate::queue::Queue;
use crate::records::{QueueArguments, QueueSpec};
use crate::routing::Routed;
use crate::vhost::VirtualHost;

/// The local name of the topic. No queue can have it.
pub(crate) const TOPIC: &str = broker::api::AMQP_DELAYED;

pub(crate) const HEADER: &str = "x-delay";

/// The property that holds a [`DelayedRoute`] as JSON. This is a stored format.
const ROUTE: &str = "amqp-route";
const VERSION: u32 = 1;

/// The time between two attempts to create the topic.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// What one broker knows of the waiting messages of a virtual host.
pub(crate) struct Delays {
    /// The topic, as a queue that no client sees. Its single active consumer keeps the messages in order.
    waiting: Arc<Queue>,
    /// Whether the subscription exists, and this broker has a consumer of it.
    is_open: AtomicBool,
    /// Whether another broker may create the topic at any time.
    is_expected: AtomicBool,
    was_missing: AtomicBool,
    /// When the topic could last not be created.
    refused: Mutex<Option<Instant>>,
    /// Counts the messages that have reached no queue when they were due.
    pub(crate) unroutable: AtomicU64,
}

/// How a waiting message continues.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DelayedRoute {
    version: u32,
    /// The exchange that has delayed it.
    exchange: String,
    /// Its routing keys, including those of `BCC`.
    keys: Vec<String>,
    /// The role list with whose permissions it enters the queues.
    role: Option<String>,
    /// The publisher's address, because an ACL may depend on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host: Option<IpAddr>,
    /// Set for a copy that has been routed, and that its queue has not taken yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    queue: Option<String>,
}

impl Delays {
    pub(crate) fn new(namespace: &NamespaceName) -> Result<Delays, Exception> {
        let topic = TopicName::of(Domain::Persistent, namespace, TOPIC);
        let topic = topic.map_err(|error| Code::InternalError.because(error.to_string()))?;
        let arguments = QueueArguments { single_active_consumer: true, ..QueueArguments::default() };
        let waiting = Arc::new(Queue::new(TOPIC.to_owned(), topic, QueueSpec { arguments, ..QueueSpec::default() }));
        let (is_open, is_expected, was_missing, refused, unroutable) = Default::default();
        Ok(Delays { waiting, is_open, is_expected, was_missing, refused, unroutable })
    }

    pub(crate) fn expect_messages(&self) {
        self.is_expected.store(true, Relaxed);
    }

    /// Returns what must be stored to make a message wait.
    fn copies(&self, content: &Content, route: &DelayedRoute, due_ms: u64) -> Copies {
        let mut message = Message { deliver_at_ms: Some(due_ms), ..content.to_bare_message(now_ms()) };
        message.push(ROUTE, route.encode());
        Copies { message, queues: vec![self.waiting.clone()] }
    }
}

impl DelayedRoute {
    pub(crate) fn decode(bytes: &[u8]) -> Option<DelayedRoute> {
        serde_json::from_slice(bytes).ok().filter(|route: &DelayedRoute| route.version == VERSION)
    }

    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).expect("a route has only string keys")
    }
}

/// Whether a message must go through [`divert`].
pub(crate) fn is_delayed(vhost: &VirtualHost, content: &Content, headers: &FieldTable) -> bool {
    delay_ms(headers).is_some_and(i64::is_positive) && !vhost.route_delayed(&Routed::of(content, headers)).1.is_empty()
}

/// Refuses a publish whose delay is a string other than an integer, if it reaches a delayed exchange.
pub(crate) fn check_header(vhost: &VirtualHost, content: &Content, headers: &FieldTable) -> Result<(), Exception> {
    let is_malformed = headers.inner().get(HEADER).and_then(as_text).is_some() && delay_ms(headers).is_none();
    if is_malformed && !vhost.route_delayed(&Routed::of(content, headers)).1.is_empty() {
        return Err(Code::PreconditionFailed.because("the header x-delay must be a number of milliseconds"));
    }
    Ok(())
}

/// Takes the queues behind delayed exchanges out of `copies`, and returns what must be stored in their place.
///
/// If the topic cannot be created, the message waits in its queues instead.
pub(crate) async fn divert(
    vhost: &Arc<VirtualHost>,
    session: &Session,
    content: &Content,
    headers: &FieldTable,
    copies: &mut Copies,
) -> Result<Vec<Copies>, BrokerError> {
    let Some(delay_ms) = delay_ms(headers).filter(|ms| *ms > 0) else { return Ok(Vec::new()) };
    let (routed, due_ms) = (Routed::of(content, headers), now_ms().saturating_add_signed(delay_ms));
    let (at_once, exchanges) = vhost.route_delayed(&routed);
    if exchanges.is_empty() {
        return Ok(Vec::new());
    }
    let session = session.through(covering(vhost, &routed));
    // This is checked again when the message is due, but then nobody can be told.
    for queue in &copies.queues {
        session.authorize(&Access::produce(queue.topic.clone())).await?;
    }
    if !vhost.delays.is_open.load(Relaxed) && !Box::pin(try_to_open(vhost)).await {
        copies.message.deliver_at_ms = Some(due_ms);
        return Ok(Vec::new());
    }
    copies.queues.retain(|queue| at_once.binary_search(&queue.name).is_ok());
    // The negative delay tells consumers that the message has waited, and keeps other exchanges from delaying it.
    let mut content = content.clone();
    content.set_header(HEADER, AMQPValue::LongLongInt(-delay_ms));
    let route = |exchange| DelayedRoute {
        version: VERSION,
        exchange,
        keys: routed.keys.iter().map(|key| (*key).to_owned()).collect(),
        role: roles_of(session.caller()).map(str::to_owned),
        host: host_of(session.caller()),
        queue: None,
    };
    Ok(exchanges.into_iter().map(|exchange| vhost.delays.copies(&content, &route(exchange), due_ms)).collect())
}

/// Begins to release the messages that an earlier process or another broker has stored. It is called periodically.
pub(crate) async fn resume(vhost: &Arc<VirtualHost>) -> Result<(), Exception> {
    let Delays { waiting, is_open, is_expected, was_missing, .. } = &vhost.delays;
    if is_open.load(Relaxed) || was_missing.load(Relaxed) && !is_expected.load(Relaxed) {
        return Ok(());
    }
    let exists = match vhost.broker().topic_exists(&waiting.topic).await.map_err(Exception::from) {
        Err(error) if error.code == Code::NotFound => false,
        exists => exists?,
    };
    was_missing.store(!exists, Relaxed);
    if exists { open(vhost).await } else { Ok(()) }
}

async fn try_to_open(vhost: &Arc<VirtualHost>) -> bool {
    let mut refused = vhost.delays.refused.lock().await;
    if !vhost.delays.is_open.load(Relaxed)
        && refused.is_none_or(|at| at.elapsed() > RETRY_DELAY)
        && vhost.reaches_store().await
        && let Err(error) = open(vhost).await
    {
        info!(topic = %vhost.delays.waiting.topic, %error, "cannot create the topic: delayed AMQP messages wait in their queues");
        *refused = Some(Instant::now());
    }
    vhost.delays.is_open.load(Relaxed)
}

async fn open(vhost: &Arc<VirtualHost>) -> Result<(), Exception> {
    let (broker, topic) = (vhost.broker(), &vhost.delays.waiting.topic);
    vhost.create_subscription(topic).await?;
    if !vhost.delays.is_open.swap(true, Relaxed) {
        let (vhost, shard) = (vhost.clone(), topic.bundle_hash() as usize % broker.shards());
        broker.spawn_on(shard, TaskKind::Critical("delayed AMQP messages"), move || async move {
            runtime::restarting(|| releasing::run(vhost.clone())).await;
            vhost.delays.is_open.store(false, Relaxed);
        });
    }
    Ok(())
}

/// The plug-in also takes strings, and cuts off fractions.
fn delay_ms(headers: &FieldTable) -> Option<i64> {
    match headers.inner().get(HEADER)? {
        AMQPValue::Float(number) => Some(*number as i64),
        AMQPValue::Double(number) => Some(*number as i64),
        AMQPValue::ByteArray(text) => str::from_utf8(text.as_slice()).ok()?.parse().ok(),
        other => as_integer(other).or_else(|| as_text(other)?.parse().ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{table, text_value};

    #[test]
    fn a_route_of_version_1_is_read_and_written() {
        let routed = r#"{"version":1,"exchange":"x","keys":["k","b"],"role":"app","host":"::1","queue":"q"}"#;
        for stored in [routed, r#"{"version":1,"exchange":"x","keys":[""],"role":null}"#] {
            assert_eq!(DelayedRoute::decode(stored.as_bytes()).unwrap().encode(), stored);
            assert_eq!(DelayedRoute::decode(stored.replace('1', "2").as_bytes()), None);
        }
    }

    #[test]
    fn a_delay_is_any_number_or_the_text_of_an_integer() {
        for (value, expected) in [
            (AMQPValue::ShortInt(-5), Some(-5)),
            (AMQPValue::Double(7.9), Some(7)),
            (text_value("+60000"), Some(60_000)),
            (text_value("1.5"), None),
            (AMQPValue::Boolean(true), None),
        ] {
            assert_eq!(delay_ms(&table([(HEADER, value)])), expected);
        }
    }
}
