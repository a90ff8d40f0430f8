//! Admin operations on subscriptions and stored messages.
//!
//! On a partitioned topic, an operation on the whole topic goes to each partition, even if an earlier one has refused it:
//! see [`FirstRefusal`]. An operation on a single message needs a partition, and fails with `NotAllowed` otherwise.

use std::collections::BTreeMap;
use std::ops::Range;

use broker_types::{BrokerError, BrokerErrorKind, topic_not_found};
use managed_ledger::discarding::Reason;
use managed_ledger::{Entry, Position, Scanned, TrimKeeps};
use metadata::Incarnation;
use pulsar_proto::TopicName;
use serde::Deserialize;
use tenancy::StoredTopicInfo;
use topics::options::SubscriptionFlag;
use topics::{
    EntryChoice, Expiry, LastMessageId, Reply, SeekTo, SubscriptionRequest, SubscriptionStart, TopicRequest,
    TrimmedEntries,
};
use transactions::TxnId;

use crate::catalog::Creation;
use crate::finding::{Found, FoundSubscription};
use crate::peer_brokers::ForwardedRequest;
use crate::serving::Broker;
use crate::stored_message::StoredMessage;

/// The target of a cursor reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResetTo {
    pub position: Position,
    /// The index within a batch, or -1 for the whole entry. Other values take effect only if batch index
    /// acknowledgement is enabled.
    pub batch_index: i32,
    /// If true, delivery resumes after this message rather than with it.
    pub excluded: bool,
}

/// Collects the outcomes of an operation on each partition. As in Pulsar, a partition that refuses it, for example because
/// it lacks the subscription, does not keep it from the others, and the whole fails with that refusal.
#[derive(Default)]
pub(crate) struct FirstRefusal(Option<BrokerError>);

impl FirstRefusal {
    /// Fails at once if the partition is unavailable, because each further one could take as long to fail.
    pub(crate) fn note(&mut self, outcome: Result<(), BrokerError>) -> Result<(), BrokerError> {
        use BrokerErrorKind::{AlreadyExists, ServiceNotReady, SubscriptionNotFound, TopicNotFound};
        // That one partition has nothing to do must not hide that another one has failed.
        let is_failure =
            |error: &BrokerError| !matches!(error.kind, AlreadyExists | SubscriptionNotFound | TopicNotFound);
        match outcome {
            Err(error) if error.kind == ServiceNotReady => return Err(error),
            Err(error) if self.0.as_ref().is_none_or(|first| !is_failure(first) && is_failure(&error)) => {
                self.0 = Some(error);
            }
            Ok(()) | Err(_) => {}
        }
        Ok(())
    }

    pub(crate) fn into_result(self) -> Result<(), BrokerError> {
        self.0.map_or(Ok(()), Err)
    }
}

/// Maximum number of entries that a backlog analysis reads (Pulsar's `subscriptionBacklogScanMaxEntries`).
const MAX_SCANNED_ENTRIES: u64 = 10_000;

impl Broker {
    /// Fails with `NotAllowed` and the message `refusal` if the topic is partitioned.
    pub(crate) async fn check_not_partitioned(&self, topic: &TopicName, refusal: &str) -> Result<(), BrokerError> {
        if self.inner().catalog.is_open_unpartitioned(topic).await {
            return Ok(());
        }
        match self.partitioned_metadata(topic).await? {
            Some(_) => Err(BrokerError::new(BrokerErrorKind::NotAllowed, refusal)),
            None => Ok(()),
        }
    }

    pub(crate) async fn ask_subscription<T>(
        &self,
        topic: &TopicName,
        subscription: &str,
        request: impl FnOnce(Reply<T>) -> SubscriptionRequest,
    ) -> Result<T, BrokerError> {
        self.inner().router.ask_subscription(topic, subscription, request).await
    }

    /// Fails with `InvalidArgument` if `strictlyVerifySubscriptionName` rules out a new durable subscription.
    pub async fn check_subscription_name(&self, topic: &TopicName, name: &str) -> Result<(), BrokerError> {
        if !self.config().strict_subscription_names
            || name.chars().all(|one| one.is_ascii_alphanumeric() || "_-=:.".contains(one))
        {
            return Ok(());
        }
        let oldest_segment =
            self.scalable().layout(topic).await?.and_then(|layout| Some(layout.segments.values().next()?.topic(topic)));
        let existing = self.inner().tenancy.cursor_names(oldest_segment.as_ref().unwrap_or(topic)).await?;
        if existing.iter().any(|one| one == name) {
            return Ok(());
        }
        let message = format!("with strictlyVerifySubscriptionName, `{name}` may have only letters, digits and _-=:.");
        Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message))
    }

    /// Lists the subscription names, sorted. For a partitioned topic this is the union over its partitions.
    pub async fn subscriptions(&self, topic: &TopicName) -> Result<Vec<String>, BrokerError> {
        self.inner().router.subscriptions(topic).await
    }

    /// Like [`Self::create_subscription_with`], without properties.
    pub async fn create_subscription(
        &self,
        topic: &TopicName,
        subscription: &str,
        at: Position,
    ) -> Result<(), BrokerError> {
        let start = SubscriptionStart { position: at, properties: Default::default() };
        self.create_subscription_with(topic, subscription, start).await
    }

    /// Creates a subscription, and the topic too if auto-creation is allowed. Fails with `AlreadyExists` if the
    /// subscription exists (for a partitioned topic: on every partition).
    pub async fn create_subscription_with(
        &self,
        topic: &TopicName,
        subscription: &str,
        start: SubscriptionStart,
    ) -> Result<(), BrokerError> {
        let parts = self.inner().catalog.partitions_or_self(topic).await?;
        let is_queue = SubscriptionFlag::WorkQueue.is_in(&start.properties);
        let creation = if is_queue { Creation::ForQueue } else { Creation::IfAllowed };
        let (mut exists, mut error) = (0, None);
        for part in &parts {
            let (name, start) = (subscription.to_owned(), start.clone());
            let request = || ForwardedRequest::CreateSubscription { name: name.clone(), start: start.clone() };
            let ask = |reply| TopicRequest::CreateSubscription { name: name.clone(), start: start.clone(), reply };
            let here = || self.ask_topic(part, creation, ask);
            match self.at_owner(part, here, request).await {
                Err(refused) if refused.kind == BrokerErrorKind::AlreadyExists => {
                    exists += 1;
                    if exists == parts.len() {
                        error = Some(refused);
                    }
                }
                // Each further partition could take as long to fail.
                Err(refused) if refused.kind == BrokerErrorKind::ServiceNotReady => return Err(refused),
                Err(refused) => error = Some(refused),
                Ok(()) => {}
            }
        }
        error.map_or(Ok(()), Err)
    }

    /// Returns a subscription's properties. For a partitioned topic, those of all partitions are merged.
    pub async fn subscription_properties(
        &self,
        topic: &TopicName,
        subscription: &str,
    ) -> Result<BTreeMap<String, String>, BrokerError> {
        let mut properties = BTreeMap::new();
        for part in self.inner().catalog.partitions_or_self(topic).await? {
            let ask = |reply| SubscriptionRequest::Properties { reply };
            let here = || self.ask_subscription(&part, subscription, ask);
            let request = || ForwardedRequest::SubscriptionProperties { name: subscription.to_owned() };
            properties.append(&mut self.at_owner(&part, here, request).await?);
        }
        Ok(properties)
    }

    /// Replaces a subscription's properties. The change is durable on return. Fails with `SubscriptionNotFound`.
    pub async fn set_subscription_properties(
        &self,
        topic: &TopicName,
        subscription: &str,
        properties: BTreeMap<String, String>,
    ) -> Result<(), BrokerError> {
        let mut refusal = FirstRefusal::default();
        for part in self.inner().catalog.partitions_or_self(topic).await? {
            let ask = |reply| SubscriptionRequest::SetProperties { properties: properties.clone(), reply };
            let here = || self.ask_subscription(&part, subscription, ask);
            let request = || ForwardedRequest::SetSubscriptionProperties {
                name: subscription.to_owned(),
                properties: properties.clone(),
            };
            refusal.note(self.at_owner(&part, here, request).await)?;
        }
        refusal.into_result()
    }

    /// Fails with `SubscriptionNotFound` if no partition has the subscription, or with `PreconditionFailed` if it has
    /// consumers and `force` is not set.
    pub async fn delete_subscription(&self, subscription: &FoundSubscription, force: bool) -> Result<(), BrokerError> {
        self.discard_subscription(subscription, force, Reason::Requested).await
    }

    /// Like [`Self::delete_subscription`], for a reason that the topic may refuse.
    pub async fn discard_subscription(
        &self,
        subscription: &FoundSubscription,
        force: bool,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        let (mut has_deleted, mut missing) = (false, None);
        let mut refusal = FirstRefusal::default();
        let name = subscription.name();
        for &(ref part, incarnation) in subscription.parts() {
            let ask = |reply| SubscriptionRequest::Delete { force, reason, reply };
            let here = || self.inner().router.ask_found_subscription(part, (name, incarnation), ask);
            let request = || ForwardedRequest::DeleteSubscription {
                name: name.to_owned(),
                incarnation,
                force,
                reason: reason.kind(),
            };
            match self.at_owner(part, here, request).await {
                Ok(()) => has_deleted = true,
                // An earlier attempt may have got this far. Another broker's answer does not tell the two kinds apart.
                Err(error)
                    if matches!(error.kind, BrokerErrorKind::SubscriptionNotFound | BrokerErrorKind::TopicNotFound) =>
                {
                    missing = missing.or(Some(error));
                }
                refused => refusal.note(refused)?,
            }
        }
        refusal.into_result()?;
        missing.filter(|_| !has_deleted).map_or(Ok(()), Err)
    }

    /// Returns whether the topic keeps messages for subscriptions that a restore of the metadata could not recover.
    pub async fn holds_restored_messages(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        Ok(self.subscriptions(topic).await?.iter().any(|name| name == broker_types::HOLDING_CURSOR))
    }

    /// Acknowledges the whole backlog of a subscription.
    pub async fn skip_all(&self, subscription: &FoundSubscription) -> Result<(), BrokerError> {
        let name = subscription.name();
        let mut refusal = FirstRefusal::default();
        for &(ref part, incarnation) in subscription.parts() {
            let ask = |reply| SubscriptionRequest::SkipAll { reply };
            let here = || self.inner().router.ask_found_subscription(part, (name, incarnation), ask);
            refusal.note(
                self.at_owner(part, here, || ForwardedRequest::SkipAll { name: name.to_owned(), incarnation }).await,
            )?;
        }
        refusal.into_result()
    }

    /// Acknowledges the oldest `entries` unacknowledged entries. Fails with `NotAllowed` on a partitioned topic.
    pub async fn skip(&self, topic: &TopicName, subscription: &str, entries: u64) -> Result<(), BrokerError> {
        self.check_not_partitioned(topic, "Skip messages on a partitioned topic is not allowed").await?;
        self.ask_subscription(topic, subscription, |reply| SubscriptionRequest::Skip { entries, reply }).await
    }

    /// Resets the cursor to the first message published at or after `time_ms` (Unix milliseconds), and tells consumers
    /// to reconnect. Fails with `ConsumerBusy` while another reset is in progress.
    pub async fn reset_cursor_to_time(
        &self,
        subscription: &FoundSubscription,
        time_ms: u64,
    ) -> Result<(), BrokerError> {
        let mut refusal = FirstRefusal::default();
        for (part, incarnation) in subscription.parts() {
            refusal.note(self.seek_to_time(part, subscription.name(), Some(*incarnation), time_ms).await)?;
        }
        refusal.into_result()
    }

    /// Resets the cursor of one topic or partition to its first message. That discards nothing, so it takes a name, and
    /// works while the metadata store is away.
    pub async fn rewind(&self, topic: &TopicName, subscription: &str) -> Result<(), BrokerError> {
        self.seek_to_time(topic, subscription, None, 0).await
    }

    async fn seek_to_time(
        &self,
        topic: &TopicName,
        name: &str,
        incarnation: Option<Incarnation>,
        time_ms: u64,
    ) -> Result<(), BrokerError> {
        let request = |reply| SubscriptionRequest::Seek { to: SeekTo::PublishTime(time_ms), reply };
        let ask = |reply| TopicRequest::Subscription { name: name.to_owned(), incarnation, request: request(reply) };
        let here = || self.ask_topic(topic, Creation::Never, ask);
        self.at_owner(topic, here, || ForwardedRequest::ResetToTime { name: name.to_owned(), incarnation, time_ms })
            .await
    }

    /// Resets the cursor to a message, and tells consumers to reconnect. Fails with `ConsumerBusy` while another reset
    /// is in progress, or with `NotAllowed` on a partitioned topic.
    pub async fn reset_cursor(&self, topic: &TopicName, subscription: &str, to: ResetTo) -> Result<(), BrokerError> {
        self.check_not_partitioned(topic, "Reset-cursor at position is not allowed for partitioned-topic").await?;
        let to = self.seek_to(topic, to).await?;
        self.ask_subscription(topic, subscription, |reply| SubscriptionRequest::Seek { to, reply }).await
    }

    /// Converts a reset target into a seek. An index inside a batch becomes the set of messages that remain to be
    /// delivered.
    async fn seek_to(&self, topic: &TopicName, to: ResetTo) -> Result<SeekTo, BrokerError> {
        let ResetTo { position, batch_index, excluded } = to;
        let is_earliest_or_latest = [Position::EARLIEST, Position::LATEST].contains(&position);
        let first = u32::try_from(batch_index).unwrap_or(0) + u32::from(excluded && batch_index >= 0);
        let entry = if batch_index >= 0 { self.entry_at(topic, position).await? } else { None };
        Ok(match entry.map(|entry| entry.facts.messages) {
            _ if is_earliest_or_latest => SeekTo::Position { position, ack_set: None },
            // The count is whatever the producer claimed.
            Some(count) if first > 0 && count > crate::api::MAX_BATCH_MESSAGES => {
                let message = format!("cannot seek inside entry {position}, which claims to hold {count} messages");
                return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
            }
            Some(count) if first < count => {
                SeekTo::Position { position, ack_set: (first > 0).then(|| bit_set(first, count)) }
            }
            Some(_) => SeekTo::Position { position: position.next_entry(), ack_set: None },
            None if excluded => SeekTo::Position { position: position.next_entry(), ack_set: None },
            None => SeekTo::Position { position, ack_set: None },
        })
    }

    /// Expires messages of a subscription.
    ///
    /// # Errors
    /// `AlreadyExists` if there is nothing to expire or an expiry is in progress; `SubscriptionNotFound`; `NotAllowed`
    /// for an expiry by position on a partitioned topic.
    pub async fn expire_messages(&self, subscription: &FoundSubscription, expiry: Expiry) -> Result<(), BrokerError> {
        let name = subscription.name();
        if matches!(expiry, Expiry::Through(_)) {
            self.check_not_partitioned(
                subscription.topic(),
                "Expire message at position is not supported for partitioned-topic",
            )
            .await?;
        }
        let mut refusal = FirstRefusal::default();
        for &(ref part, incarnation) in subscription.parts() {
            let ask = |reply| SubscriptionRequest::Expire { expiry, reason: Reason::Requested, reply };
            let here = || self.inner().router.ask_found_subscription(part, (name, incarnation), ask);
            // An expiry by position concerns a single topic, so the client is redirected instead of the request being
            // forwarded.
            let Expiry::OlderThan(age) = expiry else { return here().await };
            let request =
                || ForwardedRequest::Expire { name: name.to_owned(), incarnation, older_than_seconds: age.as_secs() };
            refusal.note(self.at_owner(part, here, request).await)?;
        }
        refusal.into_result()
    }

    /// Like [`Self::expire_messages`] for an unpartitioned topic of this broker, for a reason that the topic may refuse.
    pub async fn discard_messages(
        &self,
        subscription: &FoundSubscription,
        expiry: Expiry,
        reason: Reason,
    ) -> Result<(), BrokerError> {
        let (name, incarnation) = subscription.single();
        let ask = |reply| SubscriptionRequest::Expire { expiry, reason, reply };
        self.inner().router.ask_found_subscription(subscription.topic(), (&name, incarnation), ask).await
    }

    /// Runs [`Self::expire_messages`] on every subscription, and then returns the first error, if any.
    pub async fn expire_all_messages(&self, topic: &TopicName, expiry: Expiry) -> Result<(), BrokerError> {
        let mut refusal = FirstRefusal::default();
        for part in self.find().partitions_or_topic(topic).await? {
            for name in self.subscriptions(part.name()).await? {
                let subscription = self.find().within(part.guard()).subscription(part.name(), &name).await?;
                refusal.note(self.expire_messages(&subscription, expiry).await)?;
            }
        }
        refusal.into_result()
    }

    /// Returns the `n`th unacknowledged message, counted from 1, or `None` if there are fewer. A subscription that does
    /// not exist is treated as having acknowledged nothing, and is not created.
    pub async fn peek(
        &self,
        topic: &TopicName,
        subscription: &str,
        mut n: u64,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        self.check_not_partitioned(topic, "Peek messages on a partitioned topic is not allowed").await?;
        if let Some(trimmed) = self.trimmed(topic, Some(subscription)).await? {
            let ledgers = &self.inner().storage.ledgers;
            let count = trimmed.count(ledgers).await?;
            if n <= count {
                return self.stored_message(topic, trimmed.nth(n, ledgers).await?).await;
            }
            n -= count;
        }
        let entry = self.ask_subscription(topic, subscription, |reply| SubscriptionRequest::Peek { n, reply }).await;
        let entry = match entry {
            Err(error) if error.kind == BrokerErrorKind::SubscriptionNotFound => {
                self.read_entry(topic, EntryChoice::Nth(n)).await?
            }
            entry => entry?,
        };
        self.stored_message(topic, entry).await
    }

    /// Returns the next unacknowledged messages from a position on, about a megabyte of them, or none at the end of the
    /// topic. Unlike [`Self::peek`], it does not tell what has become of their transactions.
    pub async fn backlog_from(
        &self,
        topic: &TopicName,
        subscription: &str,
        from: Position,
    ) -> Result<impl Iterator<Item = Result<StoredMessage, BrokerError>> + use<>, BrokerError> {
        let ask = |reply| SubscriptionRequest::Unacked { from, reply };
        let entries = self.ask_subscription(topic, subscription, ask).await?;
        let max_bytes = self.max_uncompressed_bytes();
        Ok(entries.into_iter().map(move |unacked| StoredMessage::of(&unacked.entry, max_bytes)))
    }

    /// A message may exceed the maximum message size before compression.
    fn max_uncompressed_bytes(&self) -> usize {
        self.config().max_message_bytes * 8
    }

    /// Returns the message at a position, or `None` if it does not exist (any more).
    pub async fn message(&self, topic: &TopicName, position: Position) -> Result<Option<StoredMessage>, BrokerError> {
        let entry = self.entry_at(topic, position).await?;
        self.stored_message(topic, entry).await
    }

    /// Returns the `n`th stored message, counted from 1 from the oldest or the newest. Fails with `PreconditionFailed`
    /// if the topic is empty.
    pub async fn examine_message(
        &self,
        topic: &TopicName,
        n: u64,
        from_oldest: bool,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        let refusal = "Examine messages on a partitioned topic is not allowed, please try examine message on specific topic partition";
        self.check_not_partitioned(topic, refusal).await?;
        let (trimmed, ledgers) = (self.trimmed(topic, None).await?, &self.inner().storage.ledgers);
        let before_log = match &trimmed {
            Some(trimmed) => trimmed.count(ledgers).await?,
            None => 0,
        };
        if before_log == 0 && self.read_entry(topic, EntryChoice::Nth(1)).await?.is_none() {
            let message = "Could not examine messages due to the total message is zero";
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        let entry = match (trimmed, from_oldest) {
            (Some(trimmed), true) if n <= before_log => trimmed.nth(n, ledgers).await?,
            (Some(trimmed), false) if n > trimmed.log_entries => {
                trimmed.nth((before_log + trimmed.log_entries + 1).saturating_sub(n), ledgers).await?
            }
            (_, true) => self.read_entry(topic, EntryChoice::Nth(n - before_log)).await?,
            (_, false) => self.read_entry(topic, EntryChoice::NthFromEnd(n)).await?,
        };
        self.stored_message(topic, entry).await
    }

    /// Returns the positions of the first `count` entries within a range that only the compacted ledger has, in order.
    pub async fn first_trimmed(
        &self,
        topic: &TopicName,
        within: Range<Position>,
        count: u32,
    ) -> Result<Vec<Position>, BrokerError> {
        let Some(trimmed) = self.trimmed(topic, None).await? else { return Ok(Vec::new()) };
        trimmed.first_positions(within, count, &self.inner().storage.ledgers).await
    }

    /// Like [`Self::first_trimmed`], for the last entries.
    pub async fn last_trimmed(
        &self,
        topic: &TopicName,
        within: Range<Position>,
        count: u32,
    ) -> Result<Vec<Position>, BrokerError> {
        let Some(trimmed) = self.trimmed(topic, None).await? else { return Ok(Vec::new()) };
        trimmed.last_positions(within, count, &self.inner().storage.ledgers).await
    }

    async fn trimmed(
        &self,
        topic: &TopicName,
        subscription: Option<&str>,
    ) -> Result<Option<TrimmedEntries>, BrokerError> {
        let ask = |reply| TopicRequest::Trimmed { subscription: subscription.map(str::to_owned), reply };
        self.ask_topic(topic, Creation::Never, ask).await
    }

    /// The log is asked first, so that an entry that is trimmed in between is found too.
    async fn entry_at(&self, topic: &TopicName, position: Position) -> Result<Option<Entry>, BrokerError> {
        if let Some(entry) = self.read_entry(topic, EntryChoice::At(position)).await? {
            return Ok(Some(entry));
        }
        let Some(trimmed) = self.trimmed(topic, None).await? else { return Ok(None) };
        trimmed.at(position, &self.inner().storage.ledgers).await
    }

    /// Reads an entry of the log.
    async fn read_entry(&self, topic: &TopicName, which: EntryChoice) -> Result<Option<Entry>, BrokerError> {
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::Entry { which, reply }).await
    }

    async fn stored_message(
        &self,
        topic: &TopicName,
        entry: Option<Entry>,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        let Some(entry) = entry else { return Ok(None) };
        let mut message = StoredMessage::of(&entry, self.max_uncompressed_bytes())?;
        let transaction = message.metadata.txnid_most_bits.zip(message.metadata.txnid_least_bits);
        let transaction = transaction.map(|(coordinator, sequence)| TxnId::new(coordinator, sequence));
        let ask =
            |reply| TopicRequest::Transactions { about: transaction, from: transaction.map(|_| entry.position), reply };
        let known = self.ask_topic(topic, Creation::Never, ask).await?;
        (message.is_aborted, message.is_held_back) = (known.is_aborted, entry.position > known.last_readable);
        Ok(Some(message))
    }

    /// Returns the position of the first message published at or after `at_ms` (Unix milliseconds). If there is none,
    /// returns the position of the next message to be published.
    pub async fn message_id_by_time(&self, topic: &TopicName, at_ms: u64) -> Result<Position, BrokerError> {
        let refusal = "Get message ID by timestamp on a partitioned topic is not allowed, please try do it on specific topic partition";
        self.check_not_partitioned(topic, refusal).await?;
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::FindPublished { at_ms, reply }).await
    }

    /// Returns the id of the topic's last message, or (-1,-1) if there is none.
    pub async fn last_message_id(&self, topic: &TopicName) -> Result<LastMessageId, BrokerError> {
        let mut last = self.ask_topic(topic, Creation::Never, |reply| TopicRequest::LastMessageId { reply }).await?;
        if last.position == Position::EARLIEST
            && let Some((position, batch_index)) = self.trimmed(topic, None).await?.and_then(|all| all.last_message())
        {
            last = LastMessageId { position, batch_index, ..last };
        }
        Ok(last)
    }

    /// Reads a backlog from a position on, at most 10 000 entries, and counts what it contains.
    pub async fn analyze_backlog(
        &self,
        topic: &TopicName,
        subscription: &str,
        from: Position,
    ) -> Result<Scanned, BrokerError> {
        let refusal =
            "Analyze backlog on a partitioned topic is not allowed, please try do it on specific topic partition";
        self.check_not_partitioned(topic, refusal).await?;
        let ask = |reply| SubscriptionRequest::Scan { from, max_entries: MAX_SCANNED_ENTRIES, reply };
        self.ask_subscription(topic, subscription, ask).await
    }

    /// Returns a topic's stored metadata without opening it; for a partitioned topic, that of each existing partition.
    /// Fails with `TopicNotFound`.
    pub async fn stored_info(&self, topic: &TopicName) -> Result<StoredTopicInfo, BrokerError> {
        let tenancy = &self.inner().tenancy;
        if self.partitioned_metadata(topic).await?.is_none() {
            return tenancy.stored_info(topic).await?.ok_or_else(|| topic_not_found(topic));
        }
        let mut partitions = BTreeMap::new();
        for part in self.inner().catalog.partitions_or_self(topic).await? {
            partitions.extend(tenancy.stored_info(&part).await?.map(|info| (part.to_string(), info)));
        }
        Ok(StoredTopicInfo { partitions: Some(partitions), ..StoredTopicInfo::default() })
    }

    /// Returns when a persistent topic or partition was created, in Unix milliseconds, or `None` if it is not stored.
    /// Any broker can tell.
    pub async fn topic_created_ms(&self, topic: &TopicName) -> Result<Option<u64>, BrokerError> {
        self.inner().tenancy.managed_ledger_created_ms(topic).await
    }

    /// Deletes consumed ledgers that retention does not keep, immediately rather than with the next periodic check
    /// (within a second).
    pub async fn trim_topic(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let mut refusal = FirstRefusal::default();
        for part in self.inner().catalog.partitions_or_self(topic).await? {
            let ask = |reply| TopicRequest::Trim { kept: TrimKeeps::Retained, reply };
            let here = || self.ask_topic(&part, Creation::Never, ask);
            refusal.note(self.at_owner(&part, here, || ForwardedRequest::Trim).await)?;
        }
        refusal.into_result()
    }

    /// Asks a topic of this broker to start a new ledger, because only closed ones are trimmed. It does not wait for that.
    pub async fn roll_over(&self, topic: &TopicName) -> Result<(), BrokerError> {
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::RollOver { reply }).await
    }

    /// Acknowledges everything on all subscriptions and deletes the stored messages, regardless of retention. The
    /// ledger that is being written is kept with its contents. A compacted ledger is deleted.
    pub async fn truncate_topic(&self, topic: &Found<TopicName>) -> Result<(), BrokerError> {
        check_not_system_topic(topic.name(), self.config(), "Truncation")?;
        let request = || ForwardedRequest::Truncate { incarnation: topic.incarnation() };
        self.at_owner(topic.name(), || self.truncate_here(topic), request).await
    }

    async fn truncate_here(&self, topic: &Found<TopicName>) -> Result<(), BrokerError> {
        let router = &self.inner().router;
        for name in router.ask_found_topic(topic, |reply| TopicRequest::Subscriptions { reply }).await? {
            let request = |reply| SubscriptionRequest::SkipAll { reply };
            let ask = |reply| TopicRequest::Subscription { name, incarnation: None, request: request(reply) };
            match router.ask_found_topic(topic, ask).await {
                // The subscription was deleted in the meantime, so it retains nothing.
                Err(error) if error.kind == BrokerErrorKind::SubscriptionNotFound => {}
                result => result?,
            }
        }
        router.ask_found_topic(topic, |reply| TopicRequest::DiscardCompacted { reply }).await?;
        router.ask_found_topic(topic, |reply| TopicRequest::Trim { kept: TrimKeeps::Unconsumed, reply }).await
    }

    /// Terminates the topic permanently, and returns its last position (entry -1 if it has none). Durable on return,
    /// and idempotent. Fails with `NotAllowed` for a partitioned topic.
    pub async fn terminate_topic(&self, found: &Found<TopicName>) -> Result<Position, BrokerError> {
        let topic = found.name();
        check_not_system_topic(topic, self.config(), "Termination")?;
        self.check_not_partitioned(topic, "Termination of a partitioned topic is not allowed").await?;
        self.scalable().mark_if_migrated(topic).await?;
        self.inner().router.ask_found_topic(found, |reply| TopicRequest::Terminate { reply }).await
    }

    /// Terminates each partition in order. Fails with `TopicNotFound` if the topic is not partitioned.
    pub async fn terminate_partitions(&self, topic: &TopicName) -> Result<Vec<Position>, BrokerError> {
        if self.partitioned_metadata(topic).await?.is_none() {
            return Err(topic_not_found(topic));
        }
        // A partition without a node would stay open for later messages.
        self.create_missed_partitions(topic).await?;
        let mut ends = Vec::new();
        for partition in self.find().partitions_or_topic(topic).await? {
            let in_rest_form = |end: Position| RestPosition { ledger_id: end.ledger.0, entry_id: end.entry.0 };
            let here = || async { self.terminate_topic(&partition).await.map(in_rest_form) };
            let RestPosition { ledger_id, entry_id } = self
                .at_owner(partition.name(), here, || ForwardedRequest::Terminate {
                    incarnation: partition.incarnation(),
                })
                .await?;
            ends.push(Position::new(ledger_id, entry_id));
        }
        Ok(ends)
    }

    /// Sets whether a durable subscription is replicated. The change is durable on return.
    pub async fn set_subscription_replicated(
        &self,
        topic: &TopicName,
        subscription: &str,
        is_replicated: bool,
    ) -> Result<(), BrokerError> {
        let mut refusal = FirstRefusal::default();
        for part in self.inner().catalog.partitions_or_self(topic).await? {
            let ask = |reply| SubscriptionRequest::SetReplicated { is_replicated, reply };
            let here = || self.ask_subscription(&part, subscription, ask);
            let request = || ForwardedRequest::SetReplicated { name: subscription.to_owned(), is_replicated };
            refusal.note(self.at_owner(&part, here, request).await)?;
        }
        refusal.into_result()
    }
}

/// A position in the JSON form of the admin REST API.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RestPosition {
    ledger_id: i64,
    entry_id: i64,
}

/// Returns a bit set in which the bits `first..end` are set.
pub(crate) fn bit_set(first: u32, end: u32) -> Box<[i64]> {
    let mut words = vec![0u64; end.div_ceil(64) as usize];
    (first..end).for_each(|bit| words[bit as usize / 64] |= 1 << (bit % 64));
    words.into_iter().map(|word| word as i64).collect()
}

/// Refuses an operation on a system topic, because it would break topic policies or discard the brokers' state.
fn check_not_system_topic(
    topic: &TopicName,
    config: &broker_types::BrokerConfig,
    what: &str,
) -> Result<(), BrokerError> {
    if broker_types::is_system(topic) || broker_types::holds_broker_state(topic, config) {
        return Err(BrokerError::new(BrokerErrorKind::NotAllowed, format!("{what} of a system topic is not allowed")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_sets_have_the_layout_of_java() {
        assert_eq!(*bit_set(0, 3), [0b111]);
        assert_eq!(*bit_set(2, 5), [0b11100]);
        assert_eq!(*bit_set(63, 66), [i64::MIN, 0b11]);
    }
}
