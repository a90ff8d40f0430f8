//! Creates queues and exchanges, and notes their use. Callers have checked the permissions.
//!
//! A queue's subscription exists for as long as clients can see the queue, so it is created before the record.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, Feature, Position, SubscriptionFlag, SubscriptionStart, TopicName};
use gateway::now_ms;
use tokio::time::sleep;

use super::{VirtualHost, store_failed};
use crate::exception::{Code, Exception};
use crate::queue::{self, Queue, SUBSCRIPTION, patiently};
use crate::records::{Declared, ExchangeSpec, QueueSpec, Record};
use crate::routing::Name;

/// The most exchanges of a virtual host. Queues are limited as topics are.
const MAX_EXCHANGES: usize = 1 << 16;

/// How often and at what interval a declaration looks whether the deletion of its predecessor has ended.
const DELETION_POLLS: u32 = 1500;
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps this broker from expiring a queue, until it is dropped.
pub(crate) struct Declaration<'a> {
    vhost: &'a VirtualHost,
    name: String,
}

impl Drop for Declaration<'_> {
    fn drop(&mut self) {
        let mut names = self.vhost.declarations.lock();
        if let Some(index) = names.iter().position(|name| *name == self.name) {
            names.swap_remove(index);
        }
    }
}

impl VirtualHost {
    pub(crate) fn begin_declaration(&self, name: &str) -> Declaration<'_> {
        self.declarations.lock().push(name.to_owned());
        Declaration { vhost: self, name: name.to_owned() }
    }

    pub(crate) fn is_being_declared(&self, queue: &Queue) -> bool {
        self.declarations.lock().contains(&queue.name)
    }

    /// Returns the queue of this name, which is created with `spec` if there is none.
    pub(crate) async fn declare_queue(self: &Arc<Self>, name: &str, spec: &QueueSpec) -> Result<Arc<Queue>, Exception> {
        let (topic, key) = (queue::topic_of(&self.namespace, name)?, Name::Queue(name.to_owned()));
        let _declaration = self.begin_declaration(name);
        for _ in 0..DELETION_POLLS {
            let created_topic = match self.read(&key).await?.0 {
                Some(record) if record.is_deleting => {
                    sleep(DELETION_POLL_INTERVAL).await;
                    continue;
                }
                Some(_) => None,
                None => {
                    self.check_brokers_serve(&Declared::Queue(spec.clone()))?;
                    Some(self.create_subscription(&topic).await?)
                }
            };
            let joined_subscription =
                created_topic == Some(false) && spec.is_temporary() && self.has_undeclared_subscription(&topic).await?;
            let new =
                created_topic.map(|created_topic| QueueSpec { created_topic, joined_subscription, ..spec.clone() });
            self.update(&key, |record| {
                *record = record.take().or_else(|| new.clone().map(Declared::Queue).map(Record::new));
                Ok(())
            })
            .await?;
            if let Some(queue) = self.queue(name) {
                // A whole deletion may have come between the two steps above.
                if new.is_some() {
                    self.create_subscription(&topic).await?;
                }
                return Ok(queue);
            }
        }
        Err(Code::InternalError.because(format!("{} is still being deleted", self.describe(&key))))
    }

    fn check_brokers_serve(&self, declared: &Declared) -> Result<(), Exception> {
        if declared.is_extended() { self.require(Feature::AmqpExtendedTypes, "this type") } else { Ok(()) }
    }

    /// Creates a queue's subscription and topic, unless they exist. Returns whether the topic is new.
    pub(crate) async fn create_subscription(&self, topic: &TopicName) -> Result<bool, Exception> {
        let broker = self.broker();
        broker.scalable().check_has_classic_log(topic).await?;
        let is_new = match broker.partitions(topic, false).await {
            Ok(0) => false,
            Ok(_) => {
                let text = format!("{topic} is partitioned: name one of its partitions as the queue");
                return Err(Code::PreconditionFailed.because(text));
            }
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => true,
            Err(error) => return Err(error.into()),
        };
        let is_own = is_new
            || match patiently(|| broker.holds_restored_messages(topic)).await {
                Err(error) if error.kind == BrokerErrorKind::TopicNotFound => false,
                holds => holds?,
            };
        let position = if is_own { Position::EARLIEST } else { Position::LATEST };
        let start = SubscriptionStart { position, properties: SubscriptionFlag::WorkQueue.to_properties() };
        match patiently(|| broker.create_subscription_with(topic, SUBSCRIPTION, start.clone())).await {
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Err(Code::AccessRefused
                .because(format!("{topic} does not exist, and its namespace does not create topics automatically"))),
            Err(error) if error.kind != BrokerErrorKind::AlreadyExists => Err(error.into()),
            Ok(()) | Err(_) => Ok(is_new),
        }
    }

    async fn has_undeclared_subscription(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        use BrokerErrorKind::{SubscriptionNotFound, TopicNotFound};
        match patiently(|| self.broker().subscription_properties(topic, SUBSCRIPTION)).await {
            Err(BrokerError { kind: TopicNotFound | SubscriptionNotFound, .. }) => Ok(false),
            properties => Ok(!SubscriptionFlag::WorkQueue.is_in(&properties?)),
        }
    }

    /// Notes a use of a queue, which keeps it from expiring. If it is too late for that, the queue is marked as deleted
    /// on return.
    pub(crate) async fn touch(self: &Arc<Self>, queue: &Queue) -> Result<(), Exception> {
        let Some(expires_ms) = queue.current().arguments.expires_ms else { return Ok(()) };
        let _expiry = queue.expiry.lock().await;
        let now = now_ms();
        queue.used_ms.store(now, Relaxed);
        if !self.is_clustered() || now.saturating_sub(queue.announced_ms.load(Relaxed)) < expires_ms / 4 {
            return Ok(());
        }
        queue.announced_ms.store(now, Relaxed);
        let name = Name::Queue(queue.name.clone());
        let (record, expected) = self.read(&name).await?;
        if let Some(record) = record.filter(|record| !record.is_deleting && queue.spec.is_same(record.queue())) {
            match self.store.put(&self.path_of(&name), record.encode(), expected).await {
                Ok(_) => return Ok(()),
                // Any other write has the same effect, unless it began a deletion.
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(store_failed(error)),
            }
        }
        Box::pin(self.reload(&name)).await
    }

    /// Records that an auto-delete queue has a consumer, so that it also goes if that consumer's broker does.
    pub(crate) async fn note_consumer(self: &Arc<Self>, queue: &Queue) -> Result<(), Exception> {
        let may_be_orphaned = self.is_clustered() && queue.spec.auto_delete && queue.spec.exclusive.is_none();
        if !may_be_orphaned || queue.was_consumed.load(Relaxed) {
            return Ok(());
        }
        self.update(&Name::Queue(queue.name.clone()), |record| {
            record.iter_mut().filter(|one| queue.spec.is_same(one.queue())).for_each(|one| one.was_consumed = true);
            Ok(())
        })
        .await
    }

    /// Returns the exchange of this name, which is created with `spec` if there is none.
    pub(crate) async fn declare_exchange(
        self: &Arc<Self>,
        name: &str,
        spec: &ExchangeSpec,
    ) -> Result<Option<ExchangeSpec>, Exception> {
        self.check_brokers_serve(&Declared::Exchange(spec.clone()))?;
        self.update(&Name::Exchange(name.to_owned()), |record| {
            if record.is_none() && self.counts().1 >= MAX_EXCHANGES {
                return Err(Code::PreconditionFailed.because(format!("a vhost has at most {MAX_EXCHANGES} exchanges")));
            }
            record.get_or_insert_with(|| Record::new(Declared::Exchange(spec.clone())));
            Ok(())
        })
        .await?;
        self.announce(&Name::Exchange(name.to_owned())).await?;
        Ok(self.exchange(name))
    }
}
