//! Finds out whether a topic would take a message, before the listener reads that message into memory.

use std::time::Duration;

use broker::api::{Access, BrokerErrorKind, TopicName};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::opening::{PATIENCE, persist};
use super::producer::{open, random_name};
use super::{Incarnation, Links, Opened};

/// A connection with more producers is not searched for each of its messages.
const MAX_SEARCHED: usize = 64;

/// How long a message waits for its topic after it has waited for [`PATIENCE`] in its socket.
const LAST_PATIENCE: Duration = Duration::from_millis(200);

/// The time within which that message is expected.
const OVERDUE_FOR: Duration = Duration::from_secs(5);

/// The topics for which a probe has waited in vain, each with the time at which it has given up.
#[derive(Default)]
pub(super) struct Overdue(Mutex<Vec<(TopicName, Instant)>>);

impl<T> Links<T> {
    /// Returns a future of the topic, if the session may produce to it.
    pub fn if_permitted(&self, topic: TopicName) -> BoxFuture<'static, Option<TopicName>> {
        let session = self.context.session.clone();
        Box::pin(async move { session.authorize(&Access::produce(topic.clone())).await.ok().map(|()| topic) })
    }

    /// Returns a future that ends when a publish to a topic would no longer have to wait, or `None` if that is known now.
    /// Of a partitioned topic, it asks the given partition. It creates no topic.
    ///
    /// It waits no longer than a publish would. The next publish to the topic is then refused almost at once.
    pub fn until_admitted(&self, topic: TopicName, partition: usize) -> Option<BoxFuture<'static, ()>> {
        let whole = topic.partitioned_topic();
        if self.producers.len() > MAX_SEARCHED
            || self.producer_topics().iter().any(|one| one.partitioned_topic() == whole)
        {
            return None;
        }
        let context = self.context.clone();
        Some(Box::pin(async move {
            let Ok(partitions) = context.gateway.partitions(&topic, false).await else { return };
            let partition = &partitions[partition % partitions.len()];
            // No link has this id, so whatever the topic sends to it is ignored.
            let id = Incarnation::first(0);
            let name = random_name();
            let held = [BrokerErrorKind::ProducerBusy, BrokerErrorKind::ProducerBlockedQuotaExceeded];
            let admitted = async {
                let opened = persist(Duration::ZERO, None, &held, || open(&context, id, partition, &name, true)).await;
                if let Ok((Opened::Local(producer), _)) = &opened {
                    producer.debt().paid().await;
                }
            };
            if timeout_at(Instant::now() + PATIENCE, admitted).await.is_err() {
                context.inbox.overdue.add(partition.clone());
            }
        }))
    }
}

impl Overdue {
    /// Returns how long a producer that is opened now waits for its topic.
    pub(super) fn patience_for(&self, topic: &TopicName) -> Duration {
        let mut all = self.0.lock();
        let found = all.iter().position(|(one, _)| one == topic).map(|at| all.swap_remove(at));
        if found.is_some_and(|(_, at)| at.elapsed() < OVERDUE_FOR) { LAST_PATIENCE } else { PATIENCE }
    }

    fn add(&self, topic: TopicName) {
        let mut all = self.0.lock();
        all.retain(|(_, at)| at.elapsed() < OVERDUE_FOR);
        all.push((topic, Instant::now()));
    }
}
