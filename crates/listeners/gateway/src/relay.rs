//! Serves a scalable topic to Pulsar's classic clients, under its `persistent://` name.
//!
//! A *relay* is a task that stands in for the shard of one producer or consumer: the client's handle posts to the
//! relay's mailbox, and the relay answers through the client's outbox. So the listener treats it like any other, and
//! classic topics pay nothing. The relay reaches the segments through [`Links`]. It stores only a producer's journal.

mod consumer;
mod migrated;
mod numbering;
mod pauses;
pub(crate) mod pieces;
mod producer;
mod sources;
mod subscription;

use std::sync::Arc;

use broker::api::{
    Access, BrokerError, BrokerErrorKind, Closer, Consumer, Mailbox, NewConsumer, NewProducer, Outbox, Outgoing,
    Producer, ProducerCreated, Session, TopicName,
};
use broker::scalable::{Layout, LayoutWatch};
use runtime::TaskKind;

pub use self::migrated::segment_spelling;
pub(crate) use self::pauses::Pauses;
use crate::{Gateway, Links};

/// A relay's end of its client. Dropping it makes the client reconnect, unless the client has left.
struct ClientEnd {
    mailbox: Arc<Mailbox>,
    outbox: Arc<Outbox>,
    /// The outbox of the relay's links.
    own: Arc<Outbox>,
    /// What is sent with the next flush.
    unsent: Vec<Outgoing>,
    /// `None` until the client has a handle.
    closer: Option<Closer>,
}

impl Gateway {
    /// Like [`Session::create_producer`], but also takes the classic name of a scalable topic.
    pub async fn create_producer(
        &self,
        session: &Session,
        mut request: NewProducer,
    ) -> Result<(Producer, ProducerCreated), BrokerError> {
        let queued = request.queued.take();
        match session.create_producer(NewProducer { queued, ..request.copy() }).await {
            Err(error) if !request.options.follows_layout && self.may_relay(&request.topic, &error).await => {
                let Some(layouts) = Box::pin(self.layouts(&request.topic)).await? else {
                    return Err(Box::pin(self.broker().explain_missing_partition(&request.topic, error)).await);
                };
                Box::pin(producer::start(self, session, request, layouts)).await
            }
            outcome => outcome,
        }
    }

    /// Like [`Session::subscribe`], but also takes the classic name of a scalable topic. `spelling` is the topic's name as
    /// the client has sent it.
    pub async fn subscribe(
        &self,
        session: &Session,
        request: NewConsumer,
        spelling: &str,
    ) -> Result<Consumer, BrokerError> {
        if request.durable && self.broker().config().strict_subscription_names {
            let (topic, subscription) = (request.topic.clone(), Some(request.subscription.clone()));
            session.authorize(&Access::Consume { topic, subscription }).await?;
            // The gateways of other brokers use the names of their protocols.
            if request.peer.client_version.as_deref().is_none_or(|client| !client.starts_with("hulse-")) {
                Box::pin(self.broker().check_subscription_name(&request.topic, &request.subscription)).await?;
            }
        }
        if request.options.follows_layout {
            return session.subscribe(request).await;
        }
        let error = if !migrated::means_segment(&request) && self.broker().scalable().is_migrated(&request.topic).await
        {
            let (topic, subscription) = (request.topic.clone(), Some(request.subscription.clone()));
            session.authorize(&Access::Consume { topic, subscription }).await?;
            // A consumer that cannot be relayed reads the old messages, for as long as those are all.
            if consumer::check(&request).is_err()
                && (!Box::pin(self.broker().scalable().has_new_messages(&request.topic)).await?
                    || Box::pin(migrated::may_be_checkpoint_consumer(self.broker(), &request, spelling)).await?)
            {
                return session.subscribe(request).await;
            }
            deleted()
        } else {
            match session.subscribe(request.clone()).await {
                Err(error) if self.may_relay(&request.topic, &error).await => error,
                outcome => return outcome,
            }
        };
        match Box::pin(self.layouts(&request.topic)).await? {
            Some(layouts) => Box::pin(consumer::start(self, session, request, layouts)).await,
            None if request.force_topic_creation => {
                Err(Box::pin(self.broker().explain_missing_partition(&request.topic, error)).await)
            }
            None => Err(error),
        }
    }

    /// Whether the topic may have refused a client because it is scalable.
    async fn may_relay(&self, topic: &TopicName, error: &BrokerError) -> bool {
        let broker = self.broker();
        match error.kind {
            BrokerErrorKind::TopicNotFound => true,
            BrokerErrorKind::TopicTerminated => broker.scalable().is_migrated(topic).await,
            _ => error.redirect_to.is_some() && broker.scalable().relays_for_owner(topic).await,
        }
    }

    /// Returns `None` unless this is the classic name of a scalable topic.
    async fn layouts(&self, topic: &TopicName) -> Result<Option<LayoutWatch>, BrokerError> {
        if !topic.is_classic() || topic.is_partition() || self.broker().scalable().layout(topic).await?.is_none() {
            return Ok(None);
        }
        self.broker().scalable().watch_layout(topic).await.map(Some)
    }
}

impl ClientEnd {
    fn new(gateway: &Gateway, outbox: &Arc<Outbox>) -> Self {
        ClientEnd {
            mailbox: Arc::default(),
            outbox: outbox.clone(),
            own: gateway.broker().new_outbox(),
            unsent: Vec::new(),
            closer: None,
        }
    }

    fn flush(&mut self) {
        self.outbox.push_all(&mut self.unsent);
    }

    /// Passes on a segment's question whether the holder of a name is alive, which closes a dead connection.
    fn pass_probes<T>(&self, links: &Links<T>) {
        for probe in links.outbox().take_probes() {
            let (client, limit) =
                (self.outbox.clone(), links.session().broker().config().connection_liveness_check_timeout);
            runtime::spawn(TaskKind::Job("probing a relay's client"), async move {
                client.is_alive(limit).await;
                // The relay holds the name until it ends. The one who asks tries again for that long.
                let _ = probe.send(());
            });
        }
    }
}

impl Drop for ClientEnd {
    fn drop(&mut self) {
        self.mailbox.close();
        self.own.close();
        self.flush();
    }
}

fn current(layouts: &mut LayoutWatch) -> Result<Arc<Layout>, BrokerError> {
    layouts.borrow_and_update().clone().ok_or_else(deleted)
}

fn deleted() -> BrokerError {
    BrokerError::new(BrokerErrorKind::TopicNotFound, "the scalable topic has been deleted")
}

fn refusal(topic: &TopicName, why: &str) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotAllowed, format!("{topic} is a scalable topic: {why}"))
}
