//! Transaction statistics for the admin API.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use pulsar_proto::TopicName;
use tokio::sync::oneshot;
use topics::stats::{BufferStats, LogStats, MessageState, PendingAckStats};
use topics::{SubscriptionRequest, TopicRequest};
use transactions::TxnId;
use transactions::coordinator::{Counters, Participant, Status};

use super::driver::CoordinatorCommand;
use super::{Transactions, log_topic};
use crate::catalog::Creation;

/// The state of one running transaction coordinator.
#[derive(Clone, Debug)]
pub struct CoordinatorStats {
    /// The newest sequence (the coordinator's counter within a transaction id) that was issued.
    pub newest: Option<u64>,
    /// Every transaction with a smaller sequence has ended on all participants.
    pub oldest: u64,
    /// Number of transactions that are open, committing or aborting.
    pub active: u64,
    pub counters: Counters,
    /// Start and end of the coordinator's recovery, in Unix milliseconds.
    pub recovered_ms: (u64, u64),
}

/// A transaction that is open, committing or aborting.
#[derive(Clone, Debug)]
pub struct ActiveTransaction {
    pub id: TxnId,
    pub status: Status,
    /// The role of the client that began the transaction.
    pub owner: Option<Arc<str>>,
    /// The start of the transaction, in Unix milliseconds.
    pub opened_ms: u64,
    pub age_ms: u64,
    /// The timeout: a transaction that is still open this long after its start is aborted.
    pub ttl_ms: u64,
    pub participants: Vec<Participant>,
}

impl Transactions {
    /// Returns a coordinator's statistics, starting it if necessary. Fails like [`Self::connect_coordinator`].
    pub async fn coordinator_stats(self: &Arc<Self>, id: u64) -> Result<CoordinatorStats, BrokerError> {
        self.connect_coordinator(id).await?;
        self.query_coordinator(id, CoordinatorCommand::Stats).await
    }

    /// Lists a coordinator's active transactions, oldest first. Fails like [`Self::connect_coordinator`].
    pub async fn active_transactions(self: &Arc<Self>, id: u64) -> Result<Vec<ActiveTransaction>, BrokerError> {
        self.connect_coordinator(id).await?;
        self.query_coordinator(id, CoordinatorCommand::Active).await
    }

    /// Returns the statistics of the coordinators that run on this broker, without starting any.
    pub async fn running_coordinators(&self) -> BTreeMap<u64, CoordinatorStats> {
        let ids: Vec<u64> = self.running.lock().keys().copied().collect();
        let mut all = BTreeMap::new();
        for id in ids {
            all.extend(self.query_coordinator(id, CoordinatorCommand::Stats).await.map(|stats| (id, stats)));
        }
        all
    }

    async fn query_coordinator<T>(
        &self,
        id: u64,
        ask: fn(oneshot::Sender<T>) -> CoordinatorCommand,
    ) -> Result<T, BrokerError> {
        let gone = || BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("coordinator {id} does not run here"));
        self.ask(id, ask).await.ok_or_else(gone)
    }

    /// Returns the statistics of a coordinator's log. Fails like [`Self::connect_coordinator`].
    pub async fn coordinator_log_stats(self: &Arc<Self>, id: u64) -> Result<LogStats, BrokerError> {
        self.connect_coordinator(id).await?;
        let log = log_topic(id);
        let managed_ledger_internal_stats = self.router.topic_internal_stats(&log).await?;
        Ok(LogStats { managed_ledger_name: log.managed_ledger_name(), managed_ledger_internal_stats })
    }

    /// Returns the state of a topic's transaction buffer, with details of the transaction `about` if one is given.
    pub async fn buffer_stats(&self, topic: &TopicName, about: Option<TxnId>) -> Result<BufferStats, BrokerError> {
        self.router
            .ask_topic(topic, Creation::Never, |reply| TopicRequest::Transactions { about, from: None, reply })
            .await
    }

    /// Returns the state of a subscription's transactional acknowledgements.
    pub async fn pending_ack_stats(
        &self,
        topic: &TopicName,
        subscription: &str,
    ) -> Result<PendingAckStats, BrokerError> {
        self.router.ask_subscription(topic, subscription, |reply| SubscriptionRequest::PendingAcks { reply }).await
    }

    /// Returns the statistics of a subscription's pending-ack log. Fails with `NotFound` while it has none.
    pub async fn pending_ack_log_stats(&self, topic: &TopicName, subscription: &str) -> Result<LogStats, BrokerError> {
        self.router.ask_subscription(topic, subscription, |reply| SubscriptionRequest::PendingAckLog { reply }).await
    }

    /// Returns whether a transaction holds an acknowledgement of an entry, or of the message at `index` in it.
    pub async fn message_state(
        &self,
        topic: &TopicName,
        subscription: &str,
        position: Position,
        index: Option<u32>,
    ) -> Result<MessageState, BrokerError> {
        self.router
            .ask_subscription(topic, subscription, |reply| SubscriptionRequest::MessageState { position, index, reply })
            .await
    }
}
