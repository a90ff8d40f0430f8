//! Creates and deletes queues, exchanges and bindings. Callers have checked the permissions.
//!
//! A queue's subscription exists for as long as clients can see the queue. So it is created before the record, and a
//! deletion first marks the record, which hides the queue and keeps its name taken until the topic is dealt with.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, Feature, Position, SubscriptionFlag, SubscriptionStart, TopicName};
use gateway::now_ms;
use metadata::Expected;
use tokio::time::sleep;

use super::{VirtualHost, store_failed};
use crate::exception::{Code, Exception};
use crate::queue::{self, Queue, SUBSCRIPTION, patiently};
use crate::records::{Binding, Declared, ExchangeSpec, QueueSpec, Record};
use crate::routing::{Name, by_id};
use crate::streams;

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

    /// Deletes a queue with its messages and bindings, unless it has gone already.
    pub(crate) async fn delete_queue(self: &Arc<Self>, queue: &Queue) -> Result<(), Exception> {
        self.delete_queue_at(queue, Expected::Any).await
    }

    /// Like [`Self::delete_queue`], but only if the queue's record still has this version.
    pub(crate) async fn delete_queue_at(self: &Arc<Self>, queue: &Queue, version: Expected) -> Result<(), Exception> {
        if self.begin_deletion(queue, version).await? {
            // A broker that has not heard of the deletion would refuse the publishes that also reach this queue.
            let announced = self.announce(&Name::Queue(queue.name.clone())).await;
            return Box::pin(self.finish_deletion(&queue.name)).await.and(announced);
        }
        Ok(())
    }

    /// Returns whether this call has marked the record.
    pub(super) async fn begin_deletion(self: &Arc<Self>, queue: &Queue, version: Expected) -> Result<bool, Exception> {
        self.update_with_version(&Name::Queue(queue.name.clone()), |record, found| {
            let is_unchanged = version == Expected::Any || version == found;
            let record = record.as_mut().filter(|record| is_unchanged && queue.spec.is_same(record.queue()));
            Ok(record.is_some_and(|record| !std::mem::replace(&mut record.is_deleting, true)))
        })
        .await
    }

    pub(super) async fn finish_deletion(self: &Arc<Self>, name: &str) -> Result<(), Exception> {
        let (broker, key) = (self.broker(), Name::Queue(name.to_owned()));
        let Some(marked) = self.read(&key).await?.0.filter(|record| record.is_deleting) else { return Ok(()) };
        let topic = queue::topic_of(&self.namespace, name)?;
        let created_topic = marked.queue().is_some_and(|spec| spec.created_topic);
        let is_stream = marked.queue().is_some_and(|spec| spec.arguments.stream.is_some());
        let delete = || async {
            // What other subscriptions have not read yet is not the queue's to delete.
            if marked.queue().is_some_and(|spec| spec.joined_subscription) {
                Ok(())
            } else if created_topic && !self.has_other_readers(&topic, is_stream).await? {
                broker.delete_topic(&topic, true).await
            } else {
                broker.delete_subscription(&topic, SUBSCRIPTION, true).await
            }
        };
        match patiently(delete).await {
            Ok(())
            | Err(BrokerError {
                kind: BrokerErrorKind::TopicNotFound | BrokerErrorKind::SubscriptionNotFound, ..
            }) => {}
            Err(error) => return Err(error.into()),
        }
        let bindings = match marked.binding_set() {
            Some(set) => self.read_binding_set(&key, set).await?,
            None => by_id(marked.bindings.clone()),
        };
        let is_marked = |record: &mut Record| marked.queue().is_some_and(|spec| spec.is_same(record.queue()));
        self.update(&key, |record| Ok(record.take_if(is_marked))).await?;
        self.delete_unused_sets(&key).await?;
        self.delete_unused_exchanges(sources_of(bindings.into_values())).await
    }

    /// Whether a subscription that is not the queue's keeps its topic.
    pub(crate) async fn has_other_readers(&self, topic: &TopicName, is_stream: bool) -> Result<bool, BrokerError> {
        let is_own = |name: &str| name == SUBSCRIPTION || is_stream && name.starts_with(streams::READER_PREFIX);
        for name in self.broker().subscriptions(topic).await? {
            if is_own(&name) {
                continue;
            }
            match self.broker().subscription_properties(topic, &name).await {
                Ok(properties) if !SubscriptionFlag::Incidental.is_in(&properties) => return Ok(true),
                Err(error) if error.kind != BrokerErrorKind::SubscriptionNotFound => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(false)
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

    /// Deletes an exchange with the bindings from and to it.
    pub(crate) async fn delete_exchange(self: &Arc<Self>, name: &str) -> Result<(), Exception> {
        let sources = self.remove_exchange(name).await?;
        self.delete_unused_exchanges(sources).await
    }

    pub(crate) async fn unbind(self: &Arc<Self>, destination: &Name, binding: &Binding) -> Result<(), Exception> {
        if self.remove_bindings(destination, &[binding.id()].into()).await? {
            self.delete_unused_exchanges([binding.source.clone()].into()).await?;
        }
        self.announce_binding(destination, binding.id()).await
    }

    /// Returns the exchanges that it was bound to. Its own bindings go first, so that a crash leaves none without it.
    async fn remove_exchange(self: &Arc<Self>, name: &str) -> Result<BTreeSet<String>, Exception> {
        self.catch_up().await?;
        let bound = self.topology.read().routes.bindings_from(name);
        for (destination, ids) in &bound {
            self.remove_bindings(destination, ids).await?;
        }
        let key = Name::Exchange(name.to_owned());
        let sources = sources_of(self.bindings_to(&key));
        self.update(&key, |record| Ok(record.take())).await?;
        self.announce(&key).await?;
        self.delete_unused_sets(&key).await?;
        Ok(sources)
    }

    /// Deletes the auto-delete exchanges among those that have lost a binding, if it was their last.
    async fn delete_unused_exchanges(self: &Arc<Self>, mut sources: BTreeSet<String>) -> Result<(), Exception> {
        while let Some(source) = sources.pop_first() {
            if self.exchange(&source).is_some_and(|spec| spec.auto_delete) {
                self.catch_up().await?;
                if !self.has_bindings_from(&source) {
                    sources.extend(self.remove_exchange(&source).await?);
                }
            }
        }
        Ok(())
    }
}

fn sources_of(bindings: impl IntoIterator<Item = Arc<Binding>>) -> BTreeSet<String> {
    bindings.into_iter().map(|binding| binding.source.clone()).collect()
}
