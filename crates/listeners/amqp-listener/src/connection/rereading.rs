//! Reads the body of a delivered message again, for its dead letter. A connection that kept all bodies could not fill a
//! large prefetch limit.

use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, NewConsumer, Peer, Position, Session, SubscriptionType, TopicName};
use bytes::Bytes;
use gateway::{Gateway, LinkEvent, Links, Unpacked, new_consumer};
use tokio::time::timeout;

use super::consuming::random_name;
use crate::listener::max_unpacked_bytes;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Where the body of a message is that has an entry of its own.
#[derive(Clone)]
pub(super) struct StoredBody {
    pub(super) topic: TopicName,
    pub(super) position: Position,
}

impl StoredBody {
    /// This is cancel-safe.
    pub(super) async fn read(&self, gateway: &Gateway, session: Session) -> Result<Bytes, BrokerError> {
        let broker = gateway.broker();
        // The owner of a migrated topic serves the old messages only to the reader of a named protocol.
        let peer = Peer { client_version: Some("AMQP".into()), ..Peer::default() };
        let mut links = Links::<()>::for_task(gateway, session, peer);
        links.subscribe(NewConsumer {
            sub_type: SubscriptionType::Exclusive,
            durable: false,
            start_at: Some(self.position),
            force_topic_creation: false,
            ..new_consumer(self.topic.clone(), random_name("amqp-dead-letter-"), links.outbox())
        });
        while let Ok(event) = timeout(TIMEOUT, links.event()).await {
            match event {
                LinkEvent::Subscribed { consumer, .. } => links.flow(consumer, 1),
                LinkEvent::Entry { entry, .. } => {
                    if entry.position == self.position
                        && let Unpacked::Messages(mut messages) =
                            gateway::unpack(&entry.entry, max_unpacked_bytes(broker))
                        && let Some((_, message)) = messages.next()
                    {
                        return Ok(message.body);
                    }
                    break;
                }
                LinkEvent::ConsumerFailed { error, .. } => return Err(error),
                LinkEvent::Published { .. } | LinkEvent::Acked { .. } => {}
            }
        }
        let why = format!("message {} of {} cannot be read again", self.position, self.topic);
        Err(BrokerError::new(BrokerErrorKind::NotFound, why))
    }
}
