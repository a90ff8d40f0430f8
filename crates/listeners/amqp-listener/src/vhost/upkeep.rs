//! The background task of a virtual host: it follows the records, and cleans up after crashes and deleted namespaces.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use metadata::{Expected, MetadataStore as _};
use runtime::BackgroundJob;
use tokio::time::sleep;
use tracing::info;

use super::{OpenHosts, VirtualHost, store_failed};
use crate::exception::Exception;
use crate::policies::HostSettings;
use crate::queue::Queue;
use crate::routing::Name;
use crate::{delaying, sweeping};

/// The interval between two looks for what is left over.
const INTERVAL: Duration = Duration::from_secs(10);

/// An auto-delete queue is abandoned if it has no consumer at this many looks, a second apart. The consumers of a queue
/// that has moved return sooner.
const ABANDONED_LOOKS: usize = 6;

/// What the previous look has found. Only what two looks in a row find is taken over.
#[derive(Default)]
struct Suspects {
    deleting: BTreeSet<String>,
    without_broker: BTreeSet<u64>,
    has_checked_bindings: bool,
}

impl VirtualHost {
    /// Runs until the virtual host or the metadata store is closed, or the shard stops.
    pub(super) async fn keep_up(self: Arc<Self>, hosts: Arc<OpenHosts>) {
        // Neither has work that a dropped future could lose: both go by the records.
        runtime::select! {
            () = self.follow() => {}
            () = self.clean_up_periodically(&hosts) => {}
        }
    }

    /// Gives up what lasts only as long as this broker's process. No client has used the virtual host here yet.
    ///
    /// A cluster never restarts as a whole, so there a queue or exchange that is not durable stays.
    pub(super) async fn drop_leftovers(self: &Arc<Self>) -> Result<(), Exception> {
        let (is_alone, own_id) = (!self.is_clustered(), &self.broker().config().broker_id);
        for queue in self.queues() {
            let was_held_here =
                queue.spec.exclusive.as_ref().is_some_and(|holder| is_alone || holder.broker == *own_id);
            if was_held_here || is_alone && !queue.spec.durable {
                self.begin_deletion(&queue, Expected::Any).await?;
            }
        }
        let mut exchanges = self.topology.read().routes.exchanges.clone();
        exchanges.retain(|_, spec| is_alone && !spec.durable);
        for name in exchanges.keys() {
            self.delete_exchange(self.find_exchange(name).await?).await?;
        }
        Ok(())
    }

    async fn follow(self: &Arc<Self>) {
        let mut job = BackgroundJob::new("read changed AMQP declarations").about(&self.namespace).urgent();
        while self.mirror.until_outdated().await {
            job.retry(|| self.apply_changes()).await;
        }
    }

    async fn clean_up_periodically(self: &Arc<Self>, hosts: &OpenHosts) {
        let mut suspects = Suspects { deleting: self.topology.read().deleting.clone(), ..Suspects::default() };
        let mut job = BackgroundJob::new("clean up AMQP queues").about(&self.namespace);
        loop {
            let resumed = Box::pin(delaying::resume(self)).await;
            job.record(self.clean_up(&mut suspects).await.and(resumed));
            if !job.is_failing() && self.has_ended().await && hosts.close_if_unused(self) {
                return;
            }
            job.wait(INTERVAL).await;
        }
    }

    /// Whether the namespace is deleted, and no declaration is left to clean up.
    async fn has_ended(&self) -> bool {
        let is_empty = self.counts() == (0, 0)
            && self.topology.read().deleting.is_empty()
            && self.policies().settings == HostSettings::default();
        is_empty && matches!(self.broker().namespace(&self.namespace).await, Ok(None))
    }

    async fn clean_up(self: &Arc<Self>, suspects: &mut Suspects) -> Result<(), Exception> {
        let deleting = self.topology.read().deleting.clone();
        for name in deleting.intersection(&suspects.deleting) {
            self.finish_deletion(name).await?;
        }
        suspects.deleting = &self.topology.read().deleting & &deleting;
        let has_settings = self.policies().settings != HostSettings::default();
        if (self.counts() != (0, 0) || has_settings) && self.broker().namespace(&self.namespace).await?.is_none() {
            info!(namespace = %self.namespace, "deleting the AMQP declarations of a namespace that was deleted");
            let guard = self.broker().find().without_namespace(&self.namespace);
            guard.delete_recursive(&self.path_of_settings()).await.map_err(store_failed)?;
            let queues = self.queues().into_iter().map(|queue| Name::Queue(queue.name.clone()));
            let exchanges = self.topology.read().routes.exchanges.clone().into_keys().map(Name::Exchange);
            for name in queues.chain(exchanges) {
                self.update_in(&guard, &name, |record, _| Ok(record.take())).await?;
                suspects.has_checked_bindings = false;
            }
        }
        if !suspects.has_checked_bindings {
            self.delete_all_unused_sets().await?;
            suspects.has_checked_bindings = true;
        }
        let mut orphans = self.queues();
        orphans.retain(|queue| self.is_clustered() && queue.spec.exclusive.is_some());
        if !orphans.is_empty() {
            // After an outage of the store, this list also has the brokers that are about to register again.
            let brokers = self.store.children_from_view("/loadbalance/brokers").await.map_err(store_failed)?;
            let brokers = [brokers, self.broker().brokers().await?].concat();
            orphans
                .retain(|queue| queue.spec.exclusive.as_ref().is_some_and(|holder| !brokers.contains(&holder.broker)));
        }
        for queue in orphans.iter().filter(|queue| suspects.without_broker.contains(&queue.spec.id)) {
            info!(topic = %queue.topic, "deleting an exclusive AMQP queue whose broker has left the cluster");
            self.delete_queue(queue).await?;
        }
        suspects.without_broker = orphans.iter().map(|queue| queue.spec.id).collect();
        // Only the statistics tell a broker with long-lived consumers that the limits are in force again.
        for queue in self.queues() {
            if !queue.may_discard() {
                drop(queue.stats(self.broker()).await);
            }
        }
        self.delete_abandoned_queues().await
    }

    /// Deletes the auto-delete queues of this broker whose last consumer has gone together with its own broker.
    async fn delete_abandoned_queues(self: &Arc<Self>) -> Result<(), Exception> {
        let mut queues = self.queues();
        queues.retain(|queue| queue.was_consumed.load(Relaxed));
        for look in 1..=ABANDONED_LOOKS {
            for queue in std::mem::take(&mut queues) {
                match self.is_here_without_consumers(&queue).await {
                    true if look == ABANDONED_LOOKS => {
                        info!(topic = %queue.topic, "deleting an auto-delete AMQP queue whose consumers have gone");
                        self.delete_queue(&queue).await?;
                    }
                    true => queues.push(queue),
                    false => {}
                }
            }
            if queues.is_empty() {
                break;
            }
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn is_here_without_consumers(&self, queue: &Queue) -> bool {
        sweeping::is_local(self, queue).await
            && queue.depth(self.broker()).await.is_ok_and(|depth| depth.is_unused())
            && queue.may_discard()
            && self.reaches_store().await
    }
}
