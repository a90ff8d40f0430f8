//! Partitioned topics: one name for many partitions, each of which is served like any other topic.

use broker_types::{BrokerError, BrokerErrorKind, topic_not_found};
use futures_util::future::{join_all, try_join_all};
use managed_ledger::Position;
use policies::PartitionedTopicMetadata;
use pulsar_proto::TopicName;
use tokio::sync::{MutexGuard, oneshot};
use topics::stats::{PartitionedInternalStats, PartitionedTopicStats, StatsDetail, TopicStats};
use topics::{Command, MovingTopics, SHADOW_SOURCE, SubscriptionStart, TopicRequest};

use crate::admin::TopicsMode;
use crate::catalog::Creation;
use crate::deletion::Deleted;
use crate::finding::{Found, Partitioned};
use crate::peer_brokers::ForwardedRequest;
use crate::serving::Broker;
use crate::subscriptions::FirstRefusal;

/// The number of partitions that are created at a time.
const CONCURRENT_WRITES: usize = 64;

/// The number of partitions that are deleted at a time. Each step of a deletion waits for a sync, which they share.
const CONCURRENT_DELETIONS: usize = 256;

/// Of a topic with more partitions, only the first is opened when it is created. Opening one takes several writes.
const MAX_OPENED_PARTITIONS: usize = 200;

impl Broker {
    /// Fails with `InvalidArgument` unless a topic may be given this number of partitions.
    pub fn check_partitions(&self, partitions: u32) -> Result<(), BrokerError> {
        self.inner().settings.check_partitions(partitions)
    }

    /// Fails with `NotAllowed` if a scalable topic has this name.
    pub async fn check_not_scalable(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if topic.is_persistent() && self.inner().tenancy.is_scalable(topic).await? {
            let message = format!("{topic} belongs to a scalable topic, which does not support this operation");
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        Ok(())
    }

    /// Returns the names of a topic's `count` partitions. Fails with `PreconditionFailed` if there are too many to go
    /// through.
    pub fn partition_names(&self, topic: &TopicName, count: u32) -> Result<Vec<TopicName>, BrokerError> {
        self.inner().settings.partition_names(topic, count)
    }

    /// Returns `None` if there is no partitioned topic of that name. A non-partitioned one may exist.
    pub async fn partitioned_metadata(
        &self,
        topic: &TopicName,
    ) -> Result<Option<PartitionedTopicMetadata>, BrokerError> {
        self.inner().tenancy.partitioned(topic).await
    }

    /// Fails with `AlreadyExists`, with `InvalidArgument` for a partition count that is not allowed, or with
    /// `TopicNotFound` if the namespace does not exist.
    pub async fn create_partitioned_topic(
        &self,
        topic: &TopicName,
        metadata: PartitionedTopicMetadata,
    ) -> Result<(), BrokerError> {
        let spreading = match self.create_partitioned_node(topic, &metadata).await {
            Err(error) if error.kind == BrokerErrorKind::AlreadyExists => {
                if self.partitioned_metadata(topic).await?.is_some_and(|stored| stored == metadata) {
                    // The refusal must not leave an earlier attempt half done.
                    self.store_partitions(topic, metadata.partitions).await?;
                }
                return Err(error);
            }
            created => created?,
        };
        let partitions = self.store_partitions(topic, metadata.partitions).await?;
        drop(spreading);
        self.open_partitions(topic, &partitions).await
    }

    /// Creates a partitioned topic for its first client, and returns the number of partitions that the topic really has.
    pub(crate) async fn auto_create_partitioned(&self, topic: &TopicName, partitions: u32) -> Result<u32, BrokerError> {
        let metadata = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
        match self.create_partitioned_node(topic, &metadata).await {
            Ok(Some(_spreading)) => self.store_partitions(topic, partitions).await.map(|_| partitions),
            Ok(None) => Ok(partitions),
            // A concurrent request has created the topic first, with or without partitions.
            Err(error) if error.kind == BrokerErrorKind::AlreadyExists => {
                Ok(self.partitioned_metadata(topic).await?.map_or(0, |metadata| metadata.partitions))
            }
            Err(error) => Err(error),
        }
    }

    /// Spreads the partitions of a new topic, and stores its metadata. Keep the result until the partitions are stored.
    async fn create_partitioned_node<'a>(
        &'a self,
        topic: &'a TopicName,
        metadata: &PartitionedTopicMetadata,
    ) -> Result<Option<MutexGuard<'a, ()>>, BrokerError> {
        let inner = self.inner();
        // This may take seconds, so the checks come after it.
        let spreading = match self.check_partitions(metadata.partitions) {
            Ok(()) => Ok(inner.bundle_moves.spread_partitions(topic, 0..metadata.partitions).await),
            Err(error) => Err(error),
        };
        let namespace = inner.catalog.namespace_for_new_topic(topic).await?;
        let spreading = spreading?;
        self.check_topic_name_unused(topic).await?;
        inner.catalog.check_topic_limit_for(topic, &namespace, metadata.partitions).await?;
        if !inner.tenancy.create_partitioned(topic, metadata).await? {
            return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, "This topic already exists"));
        }
        Ok(spreading)
    }

    /// Returns the number of partitions of a new partitioned topic whose creator names none, and whether the topic may
    /// be auto-created. Fails with `TopicNotFound` if the namespace does not exist.
    pub async fn default_partitions(&self, topic: &TopicName) -> Result<(u32, bool), BrokerError> {
        let (is_allowed, partitions) =
            self.inner().catalog.auto_creation(&*self.inner().catalog.namespace_for_new_topic(topic).await?);
        Ok((partitions.unwrap_or(self.settings().default_num_partitions.max(1)), is_allowed))
    }

    /// Creates the partitions that the metadata lists but that do not exist. Fails with `TopicNotFound`.
    pub async fn create_missed_partitions(&self, topic: &TopicName) -> Result<(), BrokerError> {
        match self.partitioned_metadata(topic).await? {
            Some(metadata) => {
                self.open_partitions(topic, &self.store_partitions(topic, metadata.partitions).await?).await
            }
            None => Err(topic_not_found(topic)),
        }
    }

    async fn open_partitions(&self, topic: &TopicName, partitions: &[TopicName]) -> Result<(), BrokerError> {
        let opened = if partitions.len() > MAX_OPENED_PARTITIONS { 1 } else { partitions.len() };
        for partition in &partitions[..opened] {
            match self.ask_topic(partition, Creation::IfAllowed, |reply| TopicRequest::Touch { reply }).await {
                // Another broker owns the partition or is about to, and opens it for its first client.
                Err(error) if error.kind == BrokerErrorKind::ServiceNotReady => {}
                // A scalable topic of this name was created a little later, and gives way.
                Err(error) if error.kind == BrokerErrorKind::TopicNotFound => {
                    self.inner().catalog.namespace_for_new_topic(topic).await?;
                    self.partitioned_metadata(topic).await?.ok_or(error)?;
                }
                opened => opened?,
            }
        }
        Ok(())
    }

    /// Gives each partition a node unless it has one, and returns their names. This needs no owner of any bundle.
    async fn store_partitions(&self, topic: &TopicName, count: u32) -> Result<Vec<TopicName>, BrokerError> {
        let properties = self.partitioned_metadata(topic).await?.and_then(|metadata| metadata.properties);
        let source = properties.and_then(|properties| TopicName::parse(properties.get(SHADOW_SOURCE)?).ok());
        // Partitions of a non-persistent topic are created by their first client.
        let mut partitions = self.partition_names(topic, if topic.is_persistent() { count } else { 0 })?;
        let (tenancy, source) = (&self.inner().tenancy, source.as_ref());
        let store = |partition: TopicName| async move {
            match source.zip(partition.partition_index()) {
                Some((source, index)) => tenancy.create_shadow_partition(&partition, &source.partition(index)).await,
                None => tenancy.create_partition_placeholder(&partition).await,
            }
        };
        for some in partitions.chunks(CONCURRENT_WRITES) {
            try_join_all(some.iter().cloned().map(store)).await?;
        }
        // A deletion that has begun meanwhile may have passed a partition before it got its node.
        let current = tenancy.partitioned_or_deleted(topic).await?.filter(|metadata| !metadata.deleted);
        let kept = current.map_or(0, |metadata| metadata.partitions as usize).min(partitions.len());
        for partition in partitions.split_off(kept) {
            let source = source.zip(partition.partition_index()).map(|(source, index)| source.partition(index));
            tenancy.delete_partition_placeholder(&tenancy.guard(), &partition, source.as_ref()).await?;
        }
        Ok(partitions)
    }

    /// Increases the number of partitions and copies the durable subscriptions of partition 0 to the others. Repeating
    /// the call with the same number completes an earlier attempt that failed.
    ///
    /// # Errors
    /// `InvalidArgument` for fewer partitions than now or more than allowed; `AlreadyExists` if the topic is not
    /// partitioned; `PreconditionFailed` if a topic has the name of a new partition and `force` is not set.
    pub async fn update_partitions(&self, topic: &TopicName, partitions: u32, force: bool) -> Result<(), BrokerError> {
        // Keys are found by their hash modulo the number of partitions.
        crate::system_log::check_not_system_log(topic, "repartitioned")?;
        self.check_not_scalable(topic).await?;
        let tenancy = &self.inner().tenancy;
        let Some(metadata) = tenancy.partitioned(topic).await? else {
            let message = format!("Topic {topic} is not the partitioned topic.");
            return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, message));
        };
        let refuse = |message: String| Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        let current = metadata.partitions;
        if partitions < current {
            return refuse(format!("Expect partitions {partitions} can't less than current partitions {current}."));
        }
        let max = self.inner().settings.max_partitions();
        if partitions > max {
            return refuse(format!("Expect partitions {partitions} grater than maximum partitions per topic {max}"));
        }
        let spreading = self.inner().bundle_moves.spread_partitions(topic, current..partitions).await;
        for index in current..partitions {
            let partition = topic.partition(index);
            if !force && self.inner().catalog.is_stored_or_open(&partition).await? {
                let message = format!(
                    "Already have non partition topic {partition} which contains partition suffix '-partition-' and end with \
                     numeric value smaller than the new number of partition. Update of partitioned topic {topic} could cause \
                     conflict."
                );
                return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
            }
        }
        self.inner().catalog.check_limit_of_tenant(topic, partitions).await?;
        let grow = |metadata: &mut PartitionedTopicMetadata| metadata.partitions = metadata.partitions.max(partitions);
        if tenancy.change_partitioned(topic, grow).await?.is_none() {
            return Err(topic_not_found(topic));
        }
        if !topic.is_persistent() {
            return Ok(());
        }
        let stored = self.store_partitions(topic, partitions).await?;
        drop(spreading);
        self.open_partitions(topic, &stored).await?;
        let first = self.topic_stats(&topic.partition(0)).await?;
        for (name, stats) in first.subscriptions.into_iter().filter(|(_, stats)| stats.is_durable) {
            // The subscription must not miss messages that were published before it is created.
            let start = SubscriptionStart { position: Position::EARLIEST, properties: stats.subscription_properties };
            for index in 1..partitions {
                match self.create_subscription_with(&topic.partition(index), &name, start.clone()).await {
                    Err(error) if error.kind != BrokerErrorKind::AlreadyExists => return Err(error),
                    Ok(()) | Err(_) => {}
                }
            }
            if stats.is_replicated {
                self.set_subscription_replicated(topic, &name, true).await?;
            }
        }
        Ok(())
    }

    /// Deletes the partitions and the metadata. A deletion that was interrupted by a crash is resumed.
    ///
    /// # Errors
    /// `TopicNotFound`; `PreconditionFailed` if any partition has producers or consumers and `force` is not set, in
    /// which case nothing is deleted.
    pub async fn delete_partitioned_topic(&self, topic: &Found<Partitioned>, force: bool) -> Result<(), BrokerError> {
        topic.unless_gone(&topic.name().0, Box::pin(self.delete_with_partitions(topic, force)).await).await
    }

    async fn delete_with_partitions(&self, found: &Found<Partitioned>, force: bool) -> Result<(), BrokerError> {
        let Partitioned(topic) = found.name();
        let guard = found.guard();
        let tenancy = &self.inner().tenancy;
        let Some(metadata) = tenancy.partitioned_or_deleted(topic).await? else { return Err(topic_not_found(topic)) };
        let partitions = match self.partition_names(topic, metadata.partitions) {
            Ok(all) => all,
            // A topic with too many partitions to go through must not stay for ever. Few of them will exist.
            Err(_) => {
                let existing = self.topics(&topic.namespace(), TopicsMode::All, true).await?;
                let is_own = |other: &TopicName| other.is_partition() && other.partitioned_topic() == *topic;
                existing.iter().filter_map(|name| TopicName::parse(name).ok()).filter(is_own).collect()
            }
        };
        if !force {
            for some in partitions.chunks(CONCURRENT_DELETIONS) {
                try_join_all(Vec::from_iter(some.iter().map(|partition| self.check_unused(partition)))).await?;
            }
        }
        // From here on, partitions are no longer created on demand from the metadata.
        tenancy.change_partitioned_in(guard, topic, |metadata| metadata.deleted = true).await?;
        for some in partitions.chunks(CONCURRENT_DELETIONS) {
            // No deletion may be under way when the topic is given back.
            let deletions = Vec::from_iter(some.iter().map(|partition| self.delete_partition(found, partition, force)));
            let mut errors = join_all(deletions).await.into_iter().filter_map(Result::err);
            if let Some(error) = errors.find(|error| error.kind != BrokerErrorKind::TopicNotFound) {
                tenancy.undelete_partitioned(guard, topic).await?;
                return Err(error);
            }
        }
        self.delete_marked(found, Deleted::Topic(topic)).await
    }

    async fn check_unused(&self, partition: &TopicName) -> Result<(), BrokerError> {
        let stats = self.partition_stats(partition, StatsDetail::default()).await?;
        if !stats.publishers.is_empty()
            || stats.offset_readers.is_some()
            || stats.subscriptions.values().any(|one| !one.consumers.is_empty())
        {
            let message = format!("Topic {partition} has active producers/subscriptions");
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        Ok(())
    }

    async fn delete_partition(
        &self,
        whole: &Found<Partitioned>,
        partition: &TopicName,
        force: bool,
    ) -> Result<(), BrokerError> {
        let finder = self.find().within(whole.guard());
        let delete = async || self.delete_topic(&finder.topic(partition).await?, force).await;
        match delete().await {
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => {}
            deleted => return deleted,
        }
        let tenancy = &self.inner().tenancy;
        tenancy.delete_partition_placeholder(whole.guard(), partition, None).await?;
        // A request from before the deletion may just have turned the placeholder into a topic.
        if tenancy.managed_ledger_exists(partition).await? { delete().await } else { Ok(()) }
    }

    /// Returns Pulsar's error for a partition that was not created because its topic is missing, and any other `error`
    /// as it is. Clients give up for good after `TopicNotFound`, whereas they retry this until the topic is back.
    pub async fn explain_missing_partition(&self, topic: &TopicName, error: BrokerError) -> BrokerError {
        let whole = topic.partitioned_topic();
        if error.kind == BrokerErrorKind::TopicNotFound
            && topic.is_partition()
            && matches!(self.default_partitions(topic).await, Ok((_, true)))
            && matches!(self.partitioned_metadata(&whole).await, Ok(None))
            && matches!(self.inner().catalog.is_taken_by_scalable(topic).await, Ok(false))
        {
            let message = format!("cannot open the partition {topic}: there is no partitioned topic {whole}");
            return BrokerError::new(BrokerErrorKind::NotAllowed, message);
        }
        error
    }

    /// Closes the topic, or all its partitions, and disconnects their clients, which reconnect and reopen them. Fails
    /// with `TopicNotFound`.
    pub async fn unload_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let mut refusal = FirstRefusal::default();
        for part in self.inner().catalog.partitions_or_self(topic).await? {
            let here = || self.unload_part(&part);
            refusal.note(self.at_owner(&part, here, || ForwardedRequest::Unload).await)?;
        }
        refusal.into_result()
    }

    async fn unload_part(&self, part: &TopicName) -> Result<(), BrokerError> {
        if let Some(other) = self.inner().owners.redirect_to_owner(part).await? {
            return Err(other);
        }
        let (reply, answer) = oneshot::channel();
        let _move = self.inner().bundle_moves.begin_move(MovingTopics::Topic(part.clone()));
        self.inner().closed_topics.forget(part);
        let Some(shard) = self.inner().shards.find(part) else { return Ok(()) };
        shard.post(Command::Unload { topic: part.clone(), reply });
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }

    /// Returns the statistics of a partition, or empty ones if it does not exist yet.
    async fn partition_stats(&self, partition: &TopicName, detail: StatsDetail) -> Result<TopicStats, BrokerError> {
        if !self.inner().catalog.is_stored_or_open(partition).await? {
            return Ok(TopicStats::default());
        }
        match self.topic_stats_with(partition, detail).await {
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Ok(TopicStats::default()),
            stats => stats,
        }
    }

    /// Returns the sum of the partitions' statistics and, with `per_partition`, those of each partition. Fails with
    /// `TopicNotFound`.
    pub async fn partitioned_stats(
        &self,
        topic: &TopicName,
        per_partition: bool,
        detail: StatsDetail,
    ) -> Result<PartitionedTopicStats, BrokerError> {
        let Some(metadata) = self.partitioned_metadata(topic).await? else { return Err(topic_not_found(topic)) };
        let mut all = PartitionedTopicStats::default();
        for partition in self.partition_names(topic, metadata.partitions)? {
            let stats = self.partition_stats(&partition, detail).await?;
            all.sum.add(&stats);
            if per_partition {
                all.partitions.insert(partition.to_string(), stats);
            }
        }
        all.metadata = metadata;
        Ok(all)
    }

    /// Returns the internal statistics of each existing partition. Fails with `TopicNotFound`.
    pub async fn partitioned_internal_stats(&self, topic: &TopicName) -> Result<PartitionedInternalStats, BrokerError> {
        let Some(metadata) = self.partitioned_metadata(topic).await? else { return Err(topic_not_found(topic)) };
        let mut all = PartitionedInternalStats::default();
        for partition in self.partition_names(topic, metadata.partitions)? {
            if self.inner().catalog.is_stored_or_open(&partition).await? {
                all.partitions.insert(partition.to_string(), self.topic_internal_stats(&partition).await?);
            }
        }
        all.metadata = metadata;
        Ok(all)
    }
}
