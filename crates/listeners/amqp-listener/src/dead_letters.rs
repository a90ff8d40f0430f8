//! Makes the dead letter of a message, with RabbitMQ's `x-death` headers. No I/O.
//!
//! As in RabbitMQ 4, the history of a message begins when a client publishes it. A worker that publishes a received job
//! again also copies these headers. They reach consumers as they are, and the job's first death replaces them.

use amq_protocol::types::{AMQPValue, FieldTable};
use gateway::Message;

use crate::codec::{self, as_integer, as_text, short, table, text_value};
use crate::content::Content;
use crate::properties::Field;
use crate::records::QueueArguments;

/// The most routing keys in the headers of a message. Each is compared with every binding of a topic exchange.
pub(crate) const MAX_EXTRA_KEYS: usize = 100;

/// Why a message leaves its queue without having been acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Rejected,
    Expired,
    MaxLength,
    DeliveryLimit,
}

/// A message on its way to a dead letter exchange.
#[derive(Clone)]
pub(crate) struct DeadLetter {
    pub(crate) content: Content,
    pub(crate) headers: FieldTable,
}

impl Reason {
    fn name(self) -> &'static str {
        match self {
            Reason::Rejected => "rejected",
            Reason::Expired => "expired",
            Reason::MaxLength => "maxlen",
            Reason::DeliveryLimit => "delivery_limit",
        }
    }
}

impl DeadLetter {
    /// Returns `None` if the queue has no dead letter exchange.
    pub(crate) fn of(
        message: &Message,
        queue: &str,
        arguments: &QueueArguments,
        reason: Reason,
        now_ms: u64,
    ) -> Option<DeadLetter> {
        let exchange = arguments.dead_letter_exchange.clone()?;
        let mut content = Content::of(message, queue);
        let mut headers = content.headers();
        let is_same = |death: &FieldTable| (text(death, "queue"), text(death, "reason")) == (queue, reason.name());
        let is_first = !std::mem::replace(&mut content.is_dead_letter, true);
        let (same, others): (Vec<_>, Vec<_>) = deaths(&headers).filter(|_| !is_first).cloned().partition(is_same);
        let mut death = same.into_iter().next().unwrap_or_else(|| {
            let keys = routing_keys(&content.routing_key, &headers).into_iter().map(text_value).collect::<Vec<_>>();
            let mut death = table([
                ("reason", text_value(reason.name())),
                ("queue", text_value(queue)),
                ("time", AMQPValue::Timestamp(now_ms / 1000)),
                ("exchange", text_value(content.exchange.as_str())),
                ("routing-keys", AMQPValue::FieldArray(keys.into())),
            ]);
            if let Some(expiration) = content.properties().get(Field::Expiration) {
                death.insert(short("original-expiration"), text_value(expiration));
            }
            death
        });
        let count = death.inner().get("count").and_then(as_integer).unwrap_or(0).saturating_add(1);
        death.insert(short("count"), AMQPValue::LongLongInt(count));
        let all: Vec<_> = [death].into_iter().chain(others).map(AMQPValue::FieldTable).collect();
        headers.insert(short("x-death"), AMQPValue::FieldArray(all.into()));
        for (name, value) in [("reason", reason.name()), ("queue", queue), ("exchange", &content.exchange)] {
            if is_first {
                headers.insert(short(&format!("x-first-death-{name}")), text_value(value));
            }
            headers.insert(short(&format!("x-last-death-{name}")), text_value(value));
        }
        // A publish loses this header, so only a producer of another protocol can have stored it.
        headers = without(headers, "BCC");
        if let Some(key) = &arguments.dead_letter_routing_key {
            content.routing_key.clone_from(key);
            headers = without(headers, "CC");
        }
        content.exchange = exchange;
        content.set(Field::Expiration, None);
        content.set(Field::Headers, Some(&codec::encode_table(&headers)));
        Some(DeadLetter { content, headers })
    }

    pub(crate) fn to_message(&self, now_ms: u64) -> Message {
        self.content.to_message(&self.headers, now_ms).expect("a dead letter has no expiration")
    }

    /// Returns the queues in which the message has died, the last one first.
    pub(crate) fn queues(&self) -> impl Iterator<Item = &str> {
        deaths(&self.headers).map(|death| text(death, "queue"))
    }

    /// Whether the message has died in this queue before, and no client has rejected it since. It would go round for
    /// ever.
    pub(crate) fn would_cycle(&self, queue: &str) -> bool {
        let by_clients = [Reason::Rejected.name(), Reason::DeliveryLimit.name()];
        let mut automatic = deaths(&self.headers).take_while(|death| !by_clients.contains(&text(death, "reason")));
        automatic.any(|death| text(death, "queue") == queue)
    }
}

/// Returns the routing key of a message, and those of its headers `CC` and `BCC`.
pub(crate) fn routing_keys<'a>(key: &'a str, headers: &'a FieldTable) -> Vec<&'a str> {
    [key].into_iter().chain(extra_keys(headers).take(MAX_EXTRA_KEYS)).collect()
}

pub(crate) fn extra_keys(headers: &FieldTable) -> impl Iterator<Item = &str> {
    array(headers, "CC").iter().chain(array(headers, "BCC")).filter_map(as_text)
}

pub(crate) fn without(headers: FieldTable, name: &str) -> FieldTable {
    let mut fields = headers.inner().clone();
    fields.remove(name);
    fields.into()
}

fn array<'a>(table: &'a FieldTable, name: &str) -> &'a [AMQPValue] {
    if let Some(AMQPValue::FieldArray(values)) = table.inner().get(name) { values.as_slice() } else { &[] }
}

fn deaths(headers: &FieldTable) -> impl Iterator<Item = &FieldTable> {
    array(headers, "x-death").iter().filter_map(AMQPValue::as_field_table)
}

fn text<'a>(table: &'a FieldTable, name: &str) -> &'a str {
    table.inner().get(name).and_then(as_text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn die(history: &[(&str, Reason)]) -> DeadLetter {
        let arguments = QueueArguments { dead_letter_exchange: Some("dlx".into()), ..QueueArguments::default() };
        let mut message = Message::default();
        let letters = history.iter().map(|(queue, reason)| {
            let letter = DeadLetter::of(&message, queue, &arguments, *reason, 0).unwrap();
            message = letter.to_message(0);
            letter
        });
        letters.collect::<Vec<_>>().pop().unwrap()
    }

    #[test]
    fn deaths_are_counted_by_queue_and_reason_and_the_newest_comes_first() {
        let letter = die(&[("work", Reason::Rejected), ("wait", Reason::Expired), ("work", Reason::Rejected)]);
        let counts = deaths(&letter.headers).map(|death| (text(death, "queue"), as_integer(&death.inner()["count"])));
        assert_eq!(counts.collect::<Vec<_>>(), [("work", Some(2)), ("wait", Some(1))]);
        assert_eq!(text(&letter.headers, "x-first-death-exchange"), "");
        assert_eq!(text(&letter.headers, "x-last-death-exchange"), "dlx");
    }

    #[test]
    fn the_routing_key_of_the_queue_replaces_all_that_a_producer_has_stored() {
        let other = || AMQPValue::FieldArray(vec![text_value("other")].into());
        let headers = table([("CC", other()), ("BCC", other())]);
        let mut content = Content::of(&Message::default(), "q");
        content.set(Field::Headers, Some(&codec::encode_table(&headers)));
        let arguments = QueueArguments {
            dead_letter_exchange: Some(String::new()),
            dead_letter_routing_key: Some("dead".into()),
            ..QueueArguments::default()
        };
        let message = content.to_message(&headers, 0).unwrap();
        let letter = DeadLetter::of(&message, "q", &arguments, Reason::Expired, 0).unwrap();
        assert_eq!(routing_keys(&letter.content.routing_key, &letter.headers), ["dead"]);
    }

    #[test]
    fn the_deaths_that_a_client_has_copied_are_replaced() {
        let Content { properties, body, .. } = die(&[("a", Reason::Expired), ("b", Reason::Expired)]).content;
        let (_, again) = Content::new(String::new(), "b".into(), properties, body).accept(0).unwrap();
        let arguments = QueueArguments { dead_letter_exchange: Some("dlx".into()), ..QueueArguments::default() };
        let letter = DeadLetter::of(&again, "b", &arguments, Reason::Expired, 0).unwrap();
        let counts = deaths(&letter.headers).map(|death| (text(death, "queue"), as_integer(&death.inner()["count"])));
        assert_eq!(counts.collect::<Vec<_>>(), [("b", Some(1))]);
        assert_eq!(text(&letter.headers, "x-first-death-queue"), "b");
        assert!(!letter.would_cycle("a"));
    }

    #[test]
    fn only_a_cycle_without_a_rejection_is_cut() {
        assert!(die(&[("a", Reason::Expired), ("b", Reason::MaxLength)]).would_cycle("a"));
        assert!(!die(&[("a", Reason::Expired), ("b", Reason::MaxLength)]).would_cycle("c"));
        assert!(!die(&[("a", Reason::Rejected), ("b", Reason::Expired)]).would_cycle("a"));
        assert!(!die(&[("a", Reason::Expired), ("b", Reason::Rejected)]).would_cycle("a"));
    }
}
