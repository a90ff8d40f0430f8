//! Transactions: the coordinators that this broker has, and topics that take part.

mod announcing;
mod coordinating;
mod given_out;
mod looking;
mod record_log;
mod recovering;
mod telling;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use parking_lot::Mutex;
use policies::PartitionedTopicMetadata;
use pulsar_proto::TopicName;
use pulsar_proto::transaction::TxnId;
use tenancy::Owner;
use tokio::sync::{Notify, mpsc, oneshot};
use topics::Command;
use transactions::coordinator::{Refusal, Request};

use self::coordinating::{Asked, Coordinating};
use self::given_out::GivenOut;
use crate::serving::{Broker, elsewhere};

pub use self::looking::{ActiveTransaction, CoordinatorStats};

/// How often open topics hear which transactions are over, so that they abort what came too late for its end.
const ROUND: Duration = Duration::from_secs(2);

/// In every so many of those rounds coordinators are looked for that nobody runs.
const RESUME_ROUNDS: u64 = 3;

/// So many requests wait for a coordinator before those who ask wait themselves.
const MAX_WAITING: usize = 1000;

/// The coordinators that run here, by id.
#[derive(Default)]
pub(crate) struct Coordinators {
    running: Mutex<HashMap<u64, mpsc::Sender<Asked>>>,
    /// One begins at a time.
    beginning: tokio::sync::Mutex<()>,
    begun: Notify,
    given_out: Mutex<GivenOut>,
    /// Topics whose snapshot this broker has written.
    announced: Mutex<HashSet<TopicName>>,
    /// The ways to other brokers that have participants, by their addresses in clear and with TLS.
    others: Mutex<HashMap<(String, Option<String>), client::Client>>,
}

impl Coordinators {
    fn runs(&self, id: u64) -> bool {
        self.running.lock().get(&id).is_some_and(|running| !running.is_closed())
    }

    /// `None`: it does not run here, or has ended without an answer.
    async fn ask<T>(&self, id: u64, ask: impl FnOnce(oneshot::Sender<T>) -> Asked) -> Option<T> {
        let running = self.running.lock().get(&id).cloned()?;
        let (reply, answer) = oneshot::channel();
        running.send(ask(reply)).await.ok()?;
        answer.await.ok()
    }
}

/// The topic whose partitions stand for coordinators.
pub fn coordinators_topic() -> TopicName {
    TopicName::parse("persistent://pulsar/system/transaction_coordinator_assign").expect("it is a name")
}

fn log_of(coordinator: u64) -> TopicName {
    TopicName::parse(&format!("persistent://pulsar/system/__transaction_log_{coordinator}")).expect("it is a name")
}

/// Why a coordinator does not do what it is asked for.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// Whoever asks has to look it up again.
    #[error("{0}")]
    NotHere(String),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl Broker {
    /// Whether clients find coordinators here.
    pub fn has_transactions(&self) -> bool {
        self.config().transactions.is_some()
    }

    /// False if no coordinator has given out the id. Only a broker that is alone can know that.
    pub fn may_have_transaction(&self, id: TxnId) -> bool {
        !self.config().founds_cluster || self.inner().coordinators.given_out.lock().may_have(id)
    }

    /// How many the cluster has.
    pub async fn coordinators(&self) -> Result<u32, BrokerError> {
        Ok(self.partitioned_metadata(&coordinators_topic()).await?.map_or(0, |metadata| metadata.partitions))
    }

    /// From now on there are so many at least, for clients that are built afterwards.
    pub async fn add_coordinators(&self, count: u32) -> Result<(), BrokerError> {
        let grow = |metadata: &mut PartitionedTopicMetadata| metadata.partitions = metadata.partitions.max(count);
        let topic = coordinators_topic();
        let changed = self.inner().tenancy.change_partitioned(&topic, grow).await?;
        changed.map(drop).ok_or_else(|| broker_types::topic_not_found(&topic))
    }

    /// Sees to it that the coordinator runs here: its log is read. To be called before [`Self::ask_coordinator`].
    ///
    /// # Errors
    /// `NotFound`; `ServiceNotReady`: it belongs to another broker, or its log cannot be read now.
    pub async fn connect_coordinator(&self, id: u64) -> Result<(), BrokerError> {
        let Some(config) = &self.config().transactions else {
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, "this broker has no transactions"));
        };
        let coordinators = &self.inner().coordinators;
        if coordinators.runs(id) {
            return Ok(());
        }
        // A client knows the number from the topic's partitions; others must not make logs.
        if id >= u64::from(self.coordinators().await?) {
            return Err(BrokerError::new(BrokerErrorKind::NotFound, format!("there is no coordinator {id}")));
        }
        let log = log_of(id);
        if let (_, Owner::Other(other)) = self.owner(&log).await? {
            return Err(elsewhere(&log, &other));
        }
        let _turn = coordinators.beginning.lock().await;
        if coordinators.runs(id) {
            return Ok(());
        }
        let coordinating = Coordinating::begin(self, id, config.max_active).await?;
        let (running, asked) = mpsc::channel(MAX_WAITING);
        coordinators.running.lock().insert(id, running);
        coordinators.begun.notify_one();
        // Ends with its log, which is closed with the broker's topics.
        self.spawn_on(self.shard_index(&log), move || coordinating.run(asked));
        Ok(())
    }

    /// Returns when what was asked for is durable, and an end everywhere.
    ///
    /// # Errors
    /// [`CoordinatorError::NotHere`]: nobody knows what became of it.
    pub async fn ask_coordinator(&self, id: u64, what: Request) -> Result<TxnId, CoordinatorError> {
        let gone = || CoordinatorError::NotHere(format!("coordinator {id} does not run here"));
        let answer = self.inner().coordinators.ask(id, |reply| Asked::Request { what, reply }).await;
        Ok(answer.ok_or_else(gone)??)
    }

    /// Sees to it that transactions end although no client comes back for them. Ends with its shard.
    pub(crate) async fn keep_coordinators(self) {
        let mut rounds = 0u64;
        loop {
            if rounds.is_multiple_of(RESUME_ROUNDS) {
                match self.resume_coordinators().await {
                    // Nobody else makes a log for a broker that is alone.
                    Ok(0) if self.config().founds_cluster => self.inner().coordinators.begun.notified().await,
                    Err(error) if error.kind != BrokerErrorKind::ServiceNotReady => {
                        tracing::warn!(%error, "a coordinator of transactions cannot begin, trying again");
                    }
                    Ok(_) | Err(_) => {}
                }
            }
            rounds += 1;
            let running = self.running_coordinators().await;
            let oldest: Arc<[TxnId]> = running.iter().map(|(id, stats)| TxnId::new(*id, stats.oldest)).collect();
            if !oldest.is_empty() {
                self.all_shards().iter().for_each(|shard| shard.post(Command::OldestTransactions(oldest.clone())));
            }
            tokio::time::sleep(ROUND).await;
        }
    }

    /// Lets those begin that have a log and that no other broker has. Returns how many have a log.
    async fn resume_coordinators(&self) -> Result<u32, BrokerError> {
        let (mut logs, mut failed) = (0, None);
        for id in (0..self.coordinators().await?).map(u64::from) {
            if self.inner().coordinators.runs(id) || self.is_stored_or_open(&log_of(id)).await? {
                logs += 1;
                let begun = self.connect_coordinator(id).await;
                failed = begun.err().filter(|error| error.elsewhere.is_none()).or(failed);
            }
        }
        self.inner().coordinators.given_out.lock().is_complete |= failed.is_none();
        failed.map_or(Ok(logs), Err)
    }
}
