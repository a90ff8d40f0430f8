//! Transactions: the coordinators that run on this broker, and their connection to the participating topics.
//!
//! A coordinator issues transaction ids and decides whether each transaction commits or aborts. It runs on the broker
//! that owns its log topic. The participants are the topics and subscriptions that a transaction has used.

mod driver;
mod external;
mod issued_ids;
mod participants;
mod record_log;
mod recovering;
mod snapshot_stub;
mod stats;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind};
use metadata::MetadataStore;
use parking_lot::Mutex;
use policies::PartitionedTopicMetadata;
use pulsar_proto::TopicName;
use pulsar_proto::transaction::TxnId;
use runtime::{BackgroundJob, HashMap, HashSet, TaskKind};
use tenancy::{Owner, Tenancy};
use tenant_budget::{Account, NO_TENANT, Purpose};
use tokio::sync::{Notify, mpsc, oneshot};
use topics::Command;
use transactions::coordinator::{CoordinatorRefusal, Request};

use self::driver::{CoordinatorCommand, CoordinatorDriver};
use self::issued_ids::IssuedIds;
use self::participants::PeerKey;
use crate::catalog::Catalog;
use crate::dynamic_settings::Settings;
use crate::owners::{Owners, served_elsewhere_error};
use crate::parts::Resources;
use crate::peer_client::{PeerClient, ScopedClient};
use crate::routing::TopicRouter;
use crate::shards::Shards;
use crate::system_events::EventPublisher;

pub use self::external::ExternalCoordinator;
pub use self::stats::{ActiveTransaction, CoordinatorStats};

/// How often open topics are told which transactions have ended, so that they abort messages that arrived after the
/// end.
const LOW_WATER_MARK_INTERVAL: Duration = Duration::from_secs(2);

/// The broker looks for coordinators that no broker runs once in this many [`LOW_WATER_MARK_INTERVAL`]s.
const RESUME_ROUNDS: u64 = 3;

/// The metadata of the coordinators' logs is below this path.
const LOGS_PATH: &str = "/managed-ledgers/pulsar/system";

/// Capacity of a coordinator's request queue. When it is full, callers wait.
const MAX_WAITING: usize = 1000;

/// Runs the transaction coordinators of this broker, and ends transactions in topics and subscriptions.
pub struct Transactions {
    /// The command queue of each coordinator. A closed queue means that the coordinator has stopped.
    running: Mutex<HashMap<u64, mpsc::Sender<CoordinatorCommand>>>,
    /// Ensures that only one coordinator starts at a time.
    start_lock: tokio::sync::Mutex<()>,
    /// Notified whenever a coordinator has started.
    started: Notify,
    issued_ids: Mutex<IssuedIds>,
    /// Topics for which this broker has written an empty transaction buffer snapshot; see `snapshot_stub`.
    announced: Mutex<HashSet<TopicName>>,
    /// Clients for the other brokers that serve participants.
    peer_clients: Arc<Mutex<HashMap<PeerKey, Arc<ScopedClient>>>>,
    external: OnceLock<Box<dyn ExternalCoordinator>>,
    /// A transaction belongs to no tenant, because it may use the topics of many.
    memory: Account,
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    store: Arc<dyn MetadataStore>,
    ledgers: Arc<ledger::Ledgers>,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    owners: Arc<Owners>,
    router: Arc<TopicRouter>,
    events: Arc<EventPublisher>,
}

/// Returns the partitioned topic that has one partition for each transaction coordinator.
pub fn coordinators_topic() -> TopicName {
    TopicName::parse("persistent://pulsar/system/transaction_coordinator_assign").expect("the topic name is valid")
}

/// Returns the topic that holds a coordinator's log.
fn log_topic(coordinator: u64) -> TopicName {
    TopicName::parse(&format!("persistent://pulsar/system/__transaction_log_{coordinator}"))
        .expect("the topic name is valid")
}

/// The reason why a request to a coordinator failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The coordinator does not run on this broker. The client must look it up again.
    #[error("{0}")]
    NotHere(String),
    #[error(transparent)]
    Refused(#[from] CoordinatorRefusal),
}

impl Transactions {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        owners: &Arc<Owners>,
        router: &Arc<TopicRouter>,
        events: &Arc<EventPublisher>,
    ) -> Arc<Self> {
        Arc::new(Self {
            running: Mutex::default(),
            start_lock: tokio::sync::Mutex::default(),
            started: Notify::new(),
            issued_ids: Mutex::default(),
            announced: Mutex::default(),
            peer_clients: Arc::default(),
            external: OnceLock::new(),
            memory: resources.memory.account(NO_TENANT, Purpose::Coordination),
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            store: resources.storage.metadata.clone(),
            ledgers: resources.storage.ledgers.clone(),
            tenancy: resources.tenancy.clone(),
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            owners: owners.clone(),
            router: router.clone(),
            events: events.clone(),
        })
    }

    /// Starts the task that keeps coordinators running, if transactions are enabled.
    pub(crate) fn start(self: &Arc<Self>) {
        if self.config.transactions.is_some() {
            let supervisor = self.clone();
            self.shards.spawn(TaskKind::Duty("transaction coordinators"), move || {
                runtime::restarting(move || supervisor.clone().supervise_coordinators())
            });
        }
    }

    /// Returns false if no coordinator has issued the id. Only a standalone broker can know that; any other returns
    /// true.
    pub fn may_have_transaction(&self, id: TxnId) -> bool {
        !self.config.initializes_cluster || self.issued_ids.lock().may_be_issued(id)
    }

    /// Returns the number of transaction coordinators in the cluster.
    pub async fn coordinators(&self) -> Result<u32, BrokerError> {
        Ok(self.tenancy.partitioned(&coordinators_topic()).await?.map_or(0, |metadata| metadata.partitions))
    }

    /// Raises the number of coordinators to at least `count`. Only clients that are created afterwards use the new
    /// ones.
    pub async fn add_coordinators(&self, count: u32) -> Result<(), BrokerError> {
        self.settings.check_partitions(count)?;
        let grow = |metadata: &mut PartitionedTopicMetadata| metadata.partitions = metadata.partitions.max(count);
        let topic = coordinators_topic();
        let changed = self.tenancy.change_partitioned(&topic, grow).await?;
        changed.map(drop).ok_or_else(|| broker_types::topic_not_found(&topic))
    }

    /// Ensures that the coordinator runs on this broker, recovering it from its log if necessary. Call this before
    /// [`Self::ask_coordinator`].
    ///
    /// # Errors
    /// `NotFound`; `ServiceNotReady` if another broker owns the coordinator or its log cannot be read at the moment.
    pub async fn connect_coordinator(self: &Arc<Self>, id: u64) -> Result<(), BrokerError> {
        let Some(config) = &self.config.transactions else {
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, "this broker has no transactions"));
        };
        if self.runs(id) {
            return Ok(());
        }
        // Clients learn the number of coordinators from the topic's partitions. A higher id must not create a log.
        if id >= u64::from(self.coordinators().await?) {
            return Err(BrokerError::new(BrokerErrorKind::NotFound, format!("there is no coordinator {id}")));
        }
        let log = log_topic(id);
        if let (_, Owner::Other(other)) = self.owners.owner(&log).await? {
            return Err(served_elsewhere_error(&log, &other));
        }
        let _start_guard = self.start_lock.lock().await;
        if self.runs(id) {
            return Ok(());
        }
        let driver = CoordinatorDriver::start(self, id, config.max_active).await?;
        let (commands_tx, commands_rx) = mpsc::channel(MAX_WAITING);
        let previous = self.running.lock().insert(id, commands_tx);
        // Two coordinators with one id would issue the same transaction ids.
        assert!(previous.is_none_or(|previous| previous.is_closed()), "coordinator {id} is started while it runs");
        self.started.notify_one();
        // The task ends when its log is closed, which happens with the broker's other topics.
        self.shards.spawn_beside(&log, TaskKind::Job("transaction coordinator"), move || driver.run(commands_rx));
        Ok(())
    }

    /// Sends a request to a coordinator. Returns when the result is durable and, for a commit or abort, applied by all
    /// participants.
    ///
    /// # Errors
    /// [`CoordinatorError::NotHere`] means that the outcome is unknown.
    pub async fn ask_coordinator(&self, id: u64, what: Request) -> Result<TxnId, CoordinatorError> {
        let gone = || CoordinatorError::NotHere(format!("coordinator {id} does not run here"));
        let answer = self.ask(id, |reply| CoordinatorCommand::Request { what, reply }).await;
        Ok(answer.ok_or_else(gone)??)
    }

    /// Keeps coordinators running, so that transactions end even if no client returns for them. Runs until its shard
    /// stops.
    async fn supervise_coordinators(self: Arc<Self>) {
        let mut rounds = 0u64;
        let mut job = BackgroundJob::new("start a transaction coordinator").urgent();
        loop {
            if rounds.is_multiple_of(RESUME_ROUNDS) {
                let mut changes = self.store.watch(LOGS_PATH);
                let resumed = self.resume_coordinators().await;
                if !resumed.as_ref().is_err_and(|error| error.kind == BrokerErrorKind::ServiceNotReady) {
                    job.record(resumed.as_ref());
                }
                match resumed {
                    // No other broker creates a log for a standalone broker, so wait until a coordinator starts here.
                    Ok(0) if self.config.initializes_cluster => self.started.notified().await,
                    // It may have read the last known state of a store that was away.
                    Ok(0) => drop(tokio::time::timeout(runtime::RECHECK_INTERVAL, changes.next()).await),
                    Ok(_) | Err(_) => {}
                }
            }
            rounds += 1;
            let running = self.running_coordinators().await;
            let oldest: Arc<[TxnId]> = running.iter().map(|(id, stats)| TxnId::new(*id, stats.oldest)).collect();
            if !oldest.is_empty() {
                self.shards.all().iter().for_each(|shard| shard.post(Command::OldestTransactions(oldest.clone())));
            }
            job.wait(LOW_WATER_MARK_INTERVAL).await;
        }
    }

    /// Starts the coordinators that have a log and that no other broker owns. Returns how many coordinators have a log.
    async fn resume_coordinators(self: &Arc<Self>) -> Result<u32, BrokerError> {
        let (mut logs, mut failed) = (0, None);
        for id in (0..self.coordinators().await?).map(u64::from) {
            if self.runs(id) || self.catalog.is_stored_or_open(&log_topic(id)).await? {
                logs += 1;
                let begun = self.connect_coordinator(id).await;
                failed = begun.err().filter(|error| error.redirect_to.is_none()).or(failed);
            }
        }
        self.issued_ids.lock().is_complete |= failed.is_none();
        failed.map_or(Ok(logs), Err)
    }

    fn runs(&self, id: u64) -> bool {
        self.running.lock().get(&id).is_some_and(|running| !running.is_closed())
    }

    /// Sends a command to a coordinator. Returns `None` if it does not run on this broker or stopped without answering.
    async fn ask<T>(&self, id: u64, ask: impl FnOnce(oneshot::Sender<T>) -> CoordinatorCommand) -> Option<T> {
        let running = self.running.lock().get(&id).cloned()?;
        let (reply, answer) = oneshot::channel();
        running.send(ask(reply)).await.ok()?;
        answer.await.ok()
    }
}
