//! Producer links that stand for a producer of a Pulsar client, which needs the topic's answer to the opening.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    BrokerError, BrokerErrorKind, Peer, Position, Producer, PublishHeader, PublishOptions, Schema, Session, TopicName,
};
use futures_util::future::try_join_all;
use pulsar_proto::PayloadBlock;
use tokio::time::{Instant, sleep};

use super::opening::{FIRST_DELAY, PATIENCE, persist};
use super::producer::{open, random_name};
use super::remote::RemoteProducer;
use super::{Context, Gateway, Incarnation, LinkEvent, Links, Opened, ProducerId, ProducerOptions};

/// How often a busy name is tried again. Another broker learns a little later that its previous holder has closed.
const BUSY_RETRIES: u32 = 6;

/// What the client has said about its producer.
#[derive(Clone, Default)]
pub(crate) struct Relayed {
    pub schema: Option<Schema>,
    pub encrypted: bool,
    pub metadata: BTreeMap<String, String>,
    pub options: PublishOptions,
    pub initial_subscription: Option<String>,
}

/// What a topic tells a new producer.
pub(crate) struct Admission {
    pub last_sequence_id: i64,
    pub schema_version: Option<i64>,
}

impl Gateway {
    /// Publishes one entry to a topic or partition of any broker, and returns when it is durable. `build` gets the version
    /// of the schema, which is registered if it is new.
    pub async fn publish_one(
        &self,
        session: Session,
        topic: TopicName,
        schema: Option<Schema>,
        build: impl FnOnce(Option<i64>) -> Result<PayloadBlock, BrokerError>,
    ) -> Result<Position, BrokerError> {
        let links = Links::for_task(self, session, Peer::default());
        let mut links = links.relaying(Relayed { schema, ..Relayed::default() });
        let (producer, admission) = links.open_producers(vec![topic.clone()], &random_name()).await?.remove(0);
        // Otherwise requests of one message each would pass every rate limit.
        links.wait_for_debt(topic.tenant(), false).await?;
        let block = build(admission.schema_version)?;
        links.publish_with(producer, (), |_, _| (PublishHeader { messages: 1, ..PublishHeader::default() }, block));
        loop {
            if let LinkEvent::Published { result, .. } = links.event().await {
                return result;
            }
        }
    }
}

impl<T> Links<T> {
    pub(crate) fn relaying(mut self, producer: Relayed) -> Self {
        self.context.relayed = Some(Arc::new(producer));
        self
    }

    /// Opens a producer on each topic now, or on none.
    pub(crate) async fn open_producers(
        &mut self,
        topics: Vec<TopicName>,
        name: &str,
    ) -> Result<Vec<(ProducerId, Admission)>, BrokerError> {
        let (mut ids, mut openings) = (Vec::new(), Vec::new());
        for topic in topics {
            let id =
                self.producer(topic.clone(), ProducerOptions { name: Some(name.to_owned()), ..Default::default() });
            openings.push(open_now(self.context.clone(), Incarnation::first(id.0), topic, name.to_owned()));
            ids.push(id);
        }
        let opened = try_join_all(openings).await.inspect_err(|_| self.producers.retain(|id, _| !ids.contains(id)))?;
        let adopt = |(id, (producer, admission)): (ProducerId, _)| {
            self.on_producer_opened(Incarnation::first(id.0), Ok(producer));
            (id, admission)
        };
        Ok(ids.into_iter().zip(opened).map(adopt).collect())
    }

    /// Asks a terminated topic for a producer's last sequence id. It is -1 if the topic is gone.
    pub(crate) fn last_sequence_id(
        &mut self,
        topic: TopicName,
        name: &str,
    ) -> impl Future<Output = Result<i64, BrokerError>> + use<T> {
        let mut probe = self.context.relayed.as_deref().cloned().unwrap_or_default();
        (probe.metadata, probe.initial_subscription) = (BTreeMap::new(), None);
        probe.options = PublishOptions { is_probe: true, follows_layout: true, ..PublishOptions::default() };
        let context = Context { relayed: Some(Arc::new(probe)), ..self.context.clone() };
        let (broker, name) = (context.gateway.broker.clone(), name.to_owned());
        let opening = open_now(context, Incarnation::first(self.new_id()), topic.clone(), name.clone());
        async move {
            match opening.await {
                Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Ok(-1),
                // Pulsar owns the topic, and does not admit the probe.
                Err(error) if error.kind == BrokerErrorKind::TopicTerminated => {
                    Ok(Box::pin(broker.scalable().stored_sequence_ids(&topic, &name)).await?.map_or(-1, |ids| ids.last))
                }
                opened => Ok(opened?.1.last_sequence_id),
            }
        }
    }
}

async fn open_now(
    context: Context,
    id: Incarnation,
    topic: TopicName,
    name: String,
) -> Result<(Opened<Producer, RemoteProducer>, Admission), BrokerError> {
    let (deadline, mut retries) = (Some(Instant::now() + PATIENCE), 0);
    loop {
        match persist(Duration::ZERO, deadline, &[], || open(&context, id, &topic, &name, false)).await {
            Err(error) if error.kind == BrokerErrorKind::ProducerBusy && retries < BUSY_RETRIES => {}
            outcome => return outcome,
        }
        sleep(FIRST_DELAY * (1 << retries)).await;
        retries += 1;
    }
}
