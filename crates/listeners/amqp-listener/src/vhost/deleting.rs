//! Deletes queues, exchanges and bindings. Callers have checked the permissions.
//!
//! The deletion of a queue first marks its record, which hides the queue and keeps its name taken until the topic is dealt
//! with. Any broker may finish it. Each step goes through the [`Guard`] of the record, so one that comes late changes
//! nothing of the next queue or exchange of that name.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker::api::{BrokerError, BrokerErrorKind, FoundSubscription, SubscriptionFlag, TopicName};
use metadata::{Expected, Guard};

use super::{VirtualHost, store_failed};
use crate::exception::Exception;
use crate::queue::{self, Queue, SUBSCRIPTION, patiently};
use crate::records::{Binding, QueueSpec, Record};
use crate::routing::{Name, by_id};
use crate::streams;

/// The exchange that had a name when it was looked up, or its absence.
pub(crate) struct FoundExchange {
    name: String,
    guard: Guard,
}

impl VirtualHost {
    /// Deletes a queue with its messages and bindings, unless it has gone already.
    pub(crate) async fn delete_queue(self: &Arc<Self>, queue: &Queue) -> Result<(), Exception> {
        self.delete_queue_at(queue, Expected::Any).await
    }

    /// Like [`Self::delete_queue`], but only if the queue's record still has this revision.
    pub(crate) async fn delete_queue_at(self: &Arc<Self>, queue: &Queue, revision: Expected) -> Result<(), Exception> {
        if self.begin_deletion(queue, revision).await? {
            // A broker that has not heard of the deletion would refuse the publishes that also reach this queue.
            let announced = self.announce(&Name::Queue(queue.name.clone())).await;
            return Box::pin(self.finish_deletion(&queue.name)).await.and(announced);
        }
        Ok(())
    }

    /// Returns whether this call has marked the record.
    pub(super) async fn begin_deletion(self: &Arc<Self>, queue: &Queue, revision: Expected) -> Result<bool, Exception> {
        self.update_in(&*self.store, &Name::Queue(queue.name.clone()), |record, found| {
            let is_unchanged = revision == Expected::Any || revision == found;
            let record = record.as_mut().filter(|record| is_unchanged && queue.spec.is_same(record.queue()));
            Ok(record.is_some_and(|record| !std::mem::replace(&mut record.is_deleting, true)))
        })
        .await
    }

    /// Does nothing unless the record of this name is marked.
    pub(super) async fn finish_deletion(self: &Arc<Self>, name: &str) -> Result<(), Exception> {
        let key = Name::Queue(name.to_owned());
        let (record, guard) = self.find(&key).await?;
        let Some(marked) = record.filter(|record| record.is_deleting) else { return Ok(()) };
        let removed = async {
            // What other subscriptions have not read yet is not the queue's to delete.
            if let Some(spec) = marked.queue().filter(|spec| !spec.joined_subscription) {
                let topic = queue::topic_of(&self.namespace, name)?;
                patiently(|| self.delete_messages(&guard, &topic, spec)).await?;
            }
            let bindings = match marked.binding_set() {
                Some(set) => self.read_binding_set(&key, set).await?,
                None => by_id(marked.bindings.clone()),
            };
            self.remove_record(&guard, &key, bindings.into_values()).await
        };
        let sources = unless_finished(&guard, removed.await).await?;
        self.delete_unused_sets(&key).await?;
        self.delete_unused_exchanges(sources).await
    }

    /// Deletes the topic of a marked queue, or only its subscription if the topic is not the queue's alone.
    async fn delete_messages(&self, guard: &Guard, topic: &TopicName, spec: &QueueSpec) -> Result<(), BrokerError> {
        let broker = self.broker();
        let found = broker.find().topic(topic).await?;
        let subscription = broker.find().within(guard).subscription(topic, SUBSCRIPTION).await?;
        // Without the subscription, the queue's topic may be gone, and a client of another protocol may have created this one.
        if !subscription.is_stored() {
            return Ok(());
        }
        let deleted = async {
            if spec.created_topic && !self.has_other_readers(topic, spec.arguments.stream.is_some()).await? {
                broker.delete_topic(&found, true).await
            } else {
                broker.delete_subscription(&subscription, true).await
            }
        };
        match deleted.await {
            Err(BrokerError {
                kind: BrokerErrorKind::TopicNotFound | BrokerErrorKind::SubscriptionNotFound, ..
            }) => Ok(()),
            deleted => deleted,
        }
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

    /// Finds the subscription of this queue, and fails if a later queue has its name.
    pub(crate) async fn find_subscription(&self, queue: &Queue) -> Result<FoundSubscription, Exception> {
        let subscription = self.broker().find().subscription(&queue.topic, SUBSCRIPTION).await?;
        let key = Name::Queue(queue.name.clone());
        match self.find(&key).await?.0 {
            Some(record) if queue.spec.is_same(record.queue()) => Ok(subscription),
            Some(_) | None => Err(self.not_found(&key)),
        }
    }

    pub(crate) async fn find_exchange(&self, name: &str) -> Result<FoundExchange, Exception> {
        let (_, guard) = self.find(&Name::Exchange(name.to_owned())).await?;
        Ok(FoundExchange { name: name.to_owned(), guard })
    }

    /// Deletes an exchange with the bindings from and to it.
    pub(crate) async fn delete_exchange(self: &Arc<Self>, exchange: FoundExchange) -> Result<(), Exception> {
        let sources = self.remove_exchange(&exchange).await?;
        self.delete_unused_exchanges(sources).await
    }

    pub(crate) async fn unbind(self: &Arc<Self>, destination: &Name, binding: &Binding) -> Result<(), Exception> {
        let sources = self.find_auto_delete([binding.source.clone()].into()).await?;
        if self.remove_bindings(&*self.store, destination, &[binding.id()].into()).await? {
            self.delete_unused_exchanges(sources).await?;
        }
        self.announce_binding(destination, binding.id()).await
    }

    /// Returns the auto-delete exchanges that it was bound to. Its own bindings go first, so that a crash leaves none
    /// without it.
    async fn remove_exchange(self: &Arc<Self>, exchange: &FoundExchange) -> Result<Vec<FoundExchange>, Exception> {
        let FoundExchange { name, guard } = exchange;
        let key = Name::Exchange(name.clone());
        let removed = async {
            self.catch_up().await?;
            let bound = self.topology.read().routes.bindings_from(name);
            for (destination, ids) in &bound {
                self.remove_bindings(guard, destination, ids).await?;
            }
            self.remove_record(guard, &key, self.bindings_to(&key)).await
        };
        let sources = unless_finished(guard, removed.await).await?;
        self.announce(&key).await?;
        self.delete_unused_sets(&key).await?;
        Ok(sources)
    }

    /// Removes a record, and returns the auto-delete exchanges among the sources of its `bindings`.
    async fn remove_record(
        self: &Arc<Self>,
        guard: &Guard,
        name: &Name,
        bindings: impl IntoIterator<Item = Arc<Binding>>,
    ) -> Result<Vec<FoundExchange>, Exception> {
        let names = BTreeSet::from_iter(bindings.into_iter().map(|binding| binding.source.clone()));
        let sources = self.find_auto_delete(names).await?;
        let removed = self.update_in(guard, name, |record, _| Ok(record.take())).await?;
        // If somebody else has removed the record, the sources may be successors already.
        Ok(if removed.is_some() { sources } else { Vec::new() })
    }

    async fn find_auto_delete(&self, names: BTreeSet<String>) -> Result<Vec<FoundExchange>, Exception> {
        let mut found = Vec::new();
        for name in names.iter().filter(|name| self.exchange(name).is_some_and(|spec| spec.auto_delete)) {
            found.push(self.find_exchange(name).await?);
        }
        Ok(found)
    }

    /// Deletes those auto-delete exchanges that have lost their last binding.
    async fn delete_unused_exchanges(self: &Arc<Self>, mut sources: Vec<FoundExchange>) -> Result<(), Exception> {
        while let Some(source) = sources.pop() {
            self.catch_up().await?;
            if self.exchange(&source.name).is_some_and(|spec| spec.auto_delete) && !self.has_bindings_from(&source.name)
            {
                sources.extend(self.remove_exchange(&source).await?);
            }
        }
        Ok(())
    }

    /// Reads a record from the store itself, with a guard that holds while it exists or, if there is none, is absent.
    async fn find(&self, name: &Name) -> Result<(Option<Record>, Guard), Exception> {
        let path = self.path_of(name);
        let node = self.store.get(&path).await.map_err(store_failed)?;
        let guard = Guard::unconditional(self.store.clone());
        let guard = match &node {
            Some(node) => guard.while_exists(path.clone(), node.stat.incarnation),
            None => guard.while_absent(path.clone()),
        };
        Ok((Self::decode(&path, node)?.0, guard))
    }
}

/// Drops the error of a deletion that somebody else has finished, who also deals with its sources.
async fn unless_finished(
    guard: &Guard,
    removed: Result<Vec<FoundExchange>, Exception>,
) -> Result<Vec<FoundExchange>, Exception> {
    match removed {
        Err(_) if guard.has_ended().await => Ok(Vec::new()),
        removed => removed,
    }
}
