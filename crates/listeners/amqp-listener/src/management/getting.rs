//! Takes messages from the head of a queue, with the checks that `basic.get` passes.
//!
//! Nothing is settled before the whole answer is made and all dead letters are durable. After a failure, every message
//! returns to the queue.

use std::sync::Arc;

use amq_protocol::types::AMQPValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use broker::api::discarding::{self, Unit};
use broker::api::work_queue::Notice;
use broker::api::{NewConsumer, Peer};
use bytes::Bytes;
use gateway::{LinkEvent, Links, now_ms};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::publishing::PROPERTIES;
use super::{Answer, Call, Rows, bad_request};
use crate::content::{self, Content};
use crate::dead_letters::{DeadLetter, Reason};
use crate::exception::{Code, Exception};
use crate::feed::{Effects, Feed, Item, requests_for};
use crate::forwarding::{Forwarder, route_dead_letter};
use crate::listener::max_unpacked_bytes;
use crate::properties::Field;
use crate::queue::{GET, Queue};
use crate::retries::Cause;
use crate::routing::Name;
use crate::sweeping;
use crate::vhost::VirtualHost;

/// An answer ends with the message that takes it beyond this size.
const MAX_ANSWER_BYTES: usize = 16 << 20;

#[derive(Deserialize)]
struct Body {
    count: u64,
    ackmode: String,
    encoding: String,
    /// The most bytes of each payload that are shown.
    truncate: Option<usize>,
}

/// What becomes of the messages of the answer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Requeued(Cause),
    Acknowledged,
    Rejected,
}

impl Call {
    pub(super) async fn get(&self, vhost: &str, name: &str, body: Bytes) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let queue = self.declarer(&vhost).readable_queue(name).await?;
        let _held_until_answered = self.admit_long_request(&vhost, body.len())?;
        let (body, _charge) = self.parse::<Body>(vhost.namespace.tenant(), body).await?;
        let fate = body.check()?;
        if queue.is_stream() {
            return Err(bad_request("a stream has no get: consume from it"));
        }
        vhost.touch(&queue).await?;
        sweeping::bring_up_to_date_briefly(&vhost, &queue).await;
        let depth = queue.depth(vhost.broker()).await?;
        if depth.has_exclusive_consumer {
            let what = vhost.describe(&Name::Queue(queue.name.clone()));
            return Err(Code::AccessRefused.because(format!("{what} in exclusive use")));
        }
        Box::pin(self.take(&vhost, &queue, &body, fate, depth.ready())).await.map(Answer::Json)
    }

    /// Takes the entries one at a time, because one that is returned unseen may count against the delivery limit.
    async fn take(
        &self,
        vhost: &Arc<VirtualHost>,
        queue: &Arc<Queue>,
        body: &Body,
        fate: Fate,
        mut ready: u64,
    ) -> Result<String, Exception> {
        let broker = vhost.broker();
        let mut links = Links::<()>::for_task(&vhost.gateway, self.session.clone(), Peer::default());
        let request = queue.new_consumer(GET, links.outbox());
        let consumer =
            links.subscribe(NewConsumer { name: "amqp-management".to_owned(), force_topic_creation: false, ..request });
        if let LinkEvent::ConsumerFailed { error, .. } = links.event().await {
            return Err(error.into());
        }
        let mut feed = Feed::new(max_unpacked_bytes(broker));
        let publisher = self.session.through(queue.current().arguments.dead_letter_exchange.as_deref());
        let mut forwarder = Forwarder::new(vhost, publisher).for_copies();
        let mut rows = Rows::new(self);
        let mut requeued = Vec::new();
        let mut overdue = 0;
        while (rows.count as u64) < body.count && rows.text.len() < MAX_ANSWER_BYTES {
            let Some(item) = feed.next() else {
                if ready == 0 || sweeping::take(queue, &mut links, consumer, &mut feed, 1).await == 0 {
                    break;
                }
                ready -= 1;
                continue;
            };
            let decided_ms = now_ms();
            if queue.has_expired(&item.message, decided_ms) || queue.exceeds_delivery_limit(item.returns.failures) {
                crate::vhost::confirming::confirm(vhost, queue).await?;
            }
            let reason = if queue.has_expired(&item.message, decided_ms) {
                Some(Reason::Expired)
            } else {
                queue.exceeds_delivery_limit(item.returns.failures).then_some(Reason::DeliveryLimit)
            };
            if reason.is_some() {
                overdue += 1;
            } else {
                // A classic queue does not count the overdue messages that have come to its head now.
                if ready > 0 && !queue.spec.arguments.quorum && sweeping::is_swept_here(vhost, queue).await {
                    sweeping::bring_up_to_date_briefly(vhost, queue).await;
                    ready = ready.min(queue.depth(broker).await?.ready());
                }
                rows.push(&self.view(queue, &item, body, ready).to_string())?;
                if let Fate::Requeued(cause) = fate {
                    let how = queue.return_of(broker, cause, item.returns.failures);
                    requeued.push((item.id, item.is_batched.then_some(item.message), how));
                    continue;
                }
            }
            let reason = reason.or((fate == Fate::Rejected).then_some(Reason::Rejected));
            let letter_for =
                |reason| DeadLetter::of(&item.message, &queue.name, &queue.current().arguments, reason, now_ms());
            if let Some(letter) = reason.and_then(letter_for) {
                vhost.require_current().await?;
                forwarder.send(route_dead_letter(vhost, &self.session, queue, &letter).await?, ()).await;
            }
            feed.settle(item.id);
        }
        if let Some(((), error)) = forwarder.flush().await.pop() {
            return Err(error.into());
        }
        broker.discards().note(discarding::Reason::QueueLimit, Unit::Entries, overdue);
        requeued.into_iter().for_each(|(id, message, how)| feed.requeue(id, message, how));
        let Effects { acks, returns, .. } = feed.take_effects();
        // A permit that is left must not bring back what is returned.
        links.redeliver(consumer, Notice::Cancelled.about([]));
        requests_for(&returns).for_each(|request| links.redeliver(consumer, request));
        sweeping::acknowledge(vhost, queue, &mut links, consumer, acks).await;
        Ok(rows.finish())
    }

    fn view(&self, queue: &Queue, item: &Item, body: &Body, ready: u64) -> Value {
        let mut content = Content::of(&item.message, &queue.name);
        queue.show_returns(self.session.broker(), item.returns, &mut content);
        let shown = &content.body[..content.body.len().min(body.truncate.unwrap_or(usize::MAX))];
        let (payload, encoding) = match str::from_utf8(shown) {
            Ok(text) if body.encoding == "auto" => (text.to_owned(), "string"),
            Ok(_) | Err(_) => (BASE64.encode(shown), "base64"),
        };
        json!({
            "exchange": content.exchange,
            "routing_key": content.routing_key,
            "redelivered": item.is_redelivered,
            "message_count": ready,
            "properties": properties_of(&content),
            "payload": payload,
            "payload_bytes": content.body.len(),
            "payload_encoding": encoding,
        })
    }
}

impl Body {
    fn check(&self) -> Result<Fate, Exception> {
        match (self.encoding.as_str(), self.ackmode.as_str()) {
            ("auto" | "base64", "ack_requeue_true") => Ok(Fate::Requeued(Cause::Release)),
            ("auto" | "base64", "reject_requeue_true") => Ok(Fate::Requeued(Cause::Failure)),
            ("auto" | "base64", "ack_requeue_false") => Ok(Fate::Acknowledged),
            ("auto" | "base64", "reject_requeue_false") => Ok(Fate::Rejected),
            ("auto" | "base64", _) => Err(bad_request(
                "ackmode must be ack_requeue_true, ack_requeue_false, reject_requeue_true or reject_requeue_false",
            )),
            _ => Err(bad_request("encoding must be auto or base64")),
        }
    }
}

fn properties_of(content: &Content) -> Map<String, Value> {
    let properties = content.properties();
    let show = |(name, field): (&str, Field)| {
        let bytes = properties.get(field)?;
        let value = match field {
            Field::Headers => content::json(&AMQPValue::FieldTable(content.headers())),
            Field::DeliveryMode | Field::Priority => (*bytes.first()?).into(),
            Field::Timestamp => u64::from_be_bytes(*bytes.first_chunk()?).into(),
            _ => String::from_utf8_lossy(bytes).into(),
        };
        Some((name.to_owned(), value))
    };
    PROPERTIES.into_iter().filter_map(show).collect()
}
