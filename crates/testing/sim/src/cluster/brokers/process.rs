//! A simulated broker process: the product's shards and bundle ownership, running on virtual time.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::DigestType;
use broker_types::{BrokerConfig, Bundle, Bundles, Namespace, SharedLimits};
use ledger::Quorums;
use managed_ledger::{CacheBudget, Context, ManagedLedgerConfig, Now};
use metadata::{MemoryStore, MetadataStore};
use policies::{Defaults, Policies, RetentionPolicies};
use pulsar_proto::TopicName;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use tenancy::{Failover, NamespaceEphemeralData, OwnershipDriver};
use tokio::sync::{mpsc, oneshot};
use topics::{
    Command, Env, InactiveTopicDeletion, Mailbox, OutboundBudget, ProducerNames, PublishLatencies, ShardPlacement,
    ShardRuntime, run_shard,
};

use super::super::client::Client;
use super::super::context::SimContext;
use super::super::event_queue::{Event, EventQueue, SimTime};
use super::super::injected_bug::InjectedBug as LedgerBug;
use super::super::network::Network;
use super::super::tasks::Tasks;
use super::failover::{AuditedStore, Ports, SimProber, keep_registered, web_url};
use super::history::TaskOutput;
use super::injected_bug::{BuggyStore, InjectedBug};
use super::model::Incarnation;
use super::plan::{Plan, TopicPlan};
use crate::streams::stream;

/// The brokers' metadata session timeout.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(6);

/// One run of a broker, from its start until it is killed.
pub(super) struct Process {
    pub(super) incarnation: Incarnation,
    /// The broker's connections to the bookies and the metadata store.
    pub(super) client: Client,
    pub(super) ownership: Arc<OwnershipDriver>,
    pub(super) failover: Option<Arc<Failover>>,
    /// The mailbox of each shard.
    pub(super) shards: Arc<[Arc<Mailbox>]>,
    pub(super) placement: Arc<ShardPlacement>,
    pub(super) outbound: Arc<OutboundBudget>,
    pub(super) tasks: Tasks<TaskOutput>,
    /// Tasks that other tasks have spawned and that have not been scheduled yet.
    spawned: SpawnQueue,
    /// The settings that apply to the broker's topics unless a policy overrides them.
    pub defaults: Defaults,
}

type SpawnQueue = Rc<RefCell<Vec<Pin<Box<dyn Future<Output = ()>>>>>>;

/// The simulated runtime of a broker's shards: virtual clock, timers and task spawning.
struct SimRuntime {
    broker: usize,
    events: EventQueue,
    started: SimTime,
    spawned: SpawnQueue,
}

/// The wall clock of all brokers at the start of a history, in Unix milliseconds.
const BEGAN_MS: u64 = 1_700_000_000_000;

impl ShardRuntime for SimRuntime {
    type Sleep = Pin<Box<dyn Future<Output = ()>>>;

    fn now(&self) -> Now {
        let now = self.events.now();
        let unix_ms = BEGAN_MS + now.as_millis() as u64;
        let since = now - self.started;
        Now { unix_ms, monotonic_ms: since.as_millis() as u64, monotonic_us: since.as_micros() as u64, doubt_ms: 0 }
    }

    fn sleep(&self, time: Duration) -> Self::Sleep {
        let (wake, alarm) = oneshot::channel();
        self.events.after(time, Event::Alarm { client: self.broker, wake });
        Box::pin(async move {
            // The sender is dropped only when the history is over, and the task is not polled after that.
            let _ = alarm.await;
        })
    }

    fn reset_sleep(&self, mut sleep: Pin<&mut Self::Sleep>, time: Duration) {
        sleep.set(self.sleep(time));
    }

    fn spawn(&self, _: runtime::TaskKind, task: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push(Box::pin(task));
    }
}

impl Process {
    pub(super) fn start(
        plan: &Plan,
        incarnation: Incarnation,
        sim: &SimContext,
        (network, ports): (&Network, &Ports),
        session: MemoryStore,
    ) -> Process {
        session.set_session_timeout(SESSION_TIMEOUT);
        let mut client = Client::start(&plan.cluster, incarnation, sim, network, session);
        let mut rng = stream(plan.cluster.seed, ("settings of brokers", incarnation));
        let config = config(&mut rng);
        let quorums = if plan.cluster.bookies > 3 { (3, 3, 2) } else { (2, 2, 2) };
        let quorums = Quorums::new(quorums.0, quorums.1, quorums.2).expect("valid sizes");
        let affects_recovery = |injected_bug: &LedgerBug| injected_bug.affects_recovery();
        let store: Arc<dyn MetadataStore> = match plan.injected_bug {
            Some(bug) => Arc::new(BuggyStore::new(client.store.clone(), bug)),
            None => client.store.clone(),
        };
        let context = Context {
            metadata: store.clone(),
            ledgers: client.ledgers_with(quorums, plan.cluster.injected_bug.filter(affects_recovery)),
            digest: DigestType::Crc32c,
            config: Arc::new(ledger_config(&mut rng)),
            cache: Arc::new(CacheBudget::new(*[0, 2_000, 1 << 20].choose(&mut rng).expect("a choice"))),
            tiered: None,
        };
        let shards: Arc<[Arc<Mailbox>]> = (0..plan.shards).map(|_| Arc::default()).collect();
        let outbound = Arc::new(OutboundBudget::new(1 << 20, shards.clone()));
        let (native_url, http_url) = (url(incarnation.0), web_url(incarnation.0));
        let us = NamespaceEphemeralData { native_url, http_url, ..NamespaceEphemeralData::default() };
        let session = client.store.clone();
        let store =
            Arc::new(AuditedStore { store, session, process: incarnation, ports: ports.clone(), sim: sim.clone() });
        let ownership =
            Arc::new(OwnershipDriver::new(store, &us, shards.iter().map(|shard| shard.clone() as _).collect()));
        if plan.keeps_bundles {
            ownership.keep_bundles_without_session();
        }
        let prober = Box::new(SimProber { broker: incarnation.0, ports: ports.clone(), sim: sim.clone() });
        ports.open(incarnation);
        let mut process = Process {
            failover: plan.has_fast_failover.then(|| Failover::new(ownership.clone(), prober)),
            incarnation,
            client,
            ownership,
            shards,
            placement: ShardPlacement::new(plan.shards),
            outbound,
            defaults: config.policies(),
            tasks: Tasks::default(),
            spawned: SpawnQueue::default(),
        };
        let names = Arc::new(ProducerNames::new("sim", incarnation.0 as u64));
        // No topic is deleted for inactivity, so the receiver is not needed.
        let (retired, _) = mpsc::channel::<InactiveTopicDeletion>(1);
        let memory = Arc::new(topics::TopicMemory::new(config.max_topic_bytes, context.cache.clone()));
        for (index, mailbox) in process.shards.iter().enumerate() {
            let env = Env {
                compatibility: Default::default(),
                unacked: Default::default(),
                rotations: Default::default(),
                memory: memory.clone(),
                discards: Default::default(),
                symptoms: Default::default(),
                compaction_pool: Default::default(),
                remotes: topics::Remotes::new().0,
                config: config.clone(),
                mailbox: mailbox.clone(),
                producer_names: names.clone(),
                outbound: process.outbound.clone(),
                limits: SharedLimits::default(),
                tenant_limiters: Default::default(),
                client_memory: tenant_budget::TenantBudget::new("--memory-limit", config.max_client_bytes),
                shard: index,
                placement: process.placement.clone(),
                inactive_deletions: retired.clone(),
                publish_latencies: PublishLatencies::default(),
                policy_questions: None,
                migration_target: None,
                spare_disk_bytes: None,
            };
            let events = sim.events.clone();
            let runtime =
                SimRuntime { broker: incarnation.0, started: events.now(), events, spawned: process.spawned.clone() };
            let shard = run_shard(index, process.shards.len(), env, context.clone(), runtime);
            process.tasks.spawn(incarnation.0, async move {
                shard.await;
                TaskOutput::Shard
            });
        }
        let (events, broker) = (sim.events.clone(), incarnation.0);
        let sleep = move |time| {
            let events = events.clone();
            async move { events.pause(broker, time).await }
        };
        process.spawn(process.ownership.clone().follow_session(sleep.clone()));
        process.spawn(process.ownership.clone().follow_nodes(sleep));
        if plan.has_fast_failover {
            let changes_identity = plan.injected_bug == Some(InjectedBug::ForgetsRefutations);
            process.spawn(keep_registered(process.client.store.clone(), incarnation, sim.clone(), changes_identity));
        }
        process
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push(Box::pin(task));
    }

    /// Schedules the tasks that other tasks have spawned, and returns whether there were any.
    pub(super) fn schedule_spawned(&mut self) -> bool {
        let spawned = std::mem::take(&mut *self.spawned.borrow_mut());
        let has_spawned = !spawned.is_empty();
        for task in spawned {
            self.tasks.spawn(self.incarnation.0, async move {
                task.await;
                TaskOutput::Nothing
            });
        }
        has_spawned
    }

    pub(super) fn close_topic(&self, topic: TopicName) {
        // The reply is not needed.
        let (reply, _) = oneshot::channel();
        self.shards[self.placement.pin(&topic).shard()].post(Command::Unload { topic, reply });
    }
}

pub(super) fn url(broker: usize) -> String {
    format!("pulsar://broker-{broker}:6650")
}

/// Returns the number of the broker with this URL.
pub(super) fn broker_at(url: &str) -> Option<usize> {
    url.strip_prefix("pulsar://broker-")?.strip_suffix(":6650")?.parse().ok()
}

pub(super) fn topic_name(topic: usize) -> TopicName {
    TopicName::parse(&format!("persistent://sim/namespace-{topic}/topic")).expect("a valid name")
}

pub(super) fn namespace(plan: &TopicPlan) -> Namespace {
    let everything = RetentionPolicies { retention_time_in_minutes: -1, retention_size_in_mb: -1 };
    let policies = Policies {
        retention_policies: plan.keeps_all.then_some(everything),
        deduplication_enabled: Some(plan.deduplicates),
        ..Policies::default()
    };
    Namespace::new(policies, Bundles::even(1), SharedLimits::default())
}

pub(super) fn bundle(topic: usize) -> Bundle {
    let topic = topic_name(topic);
    Bundles::even(1).of(topic.namespace_str(), topic.bundle_hash())
}

/// Returns broker settings whose limits are small enough to be reached.
fn config(rng: &mut impl Rng) -> BrokerConfig {
    BrokerConfig {
        cluster: "sim".into(),
        dispatcher_max_read_entries: rng.random_range(2..20),
        dispatcher_max_round_robin_entries: rng.random_range(1..5),
        max_unacked_messages_per_consumer: rng.random_bool(0.3).then_some(5),
        inactive_topics: None,
        backlog_quota_check_interval: None,
        ..BrokerConfig::default()
    }
}

/// Returns managed ledger settings with which ledgers roll over often.
fn ledger_config(rng: &mut impl Rng) -> ManagedLedgerConfig {
    ManagedLedgerConfig {
        max_entries_per_ledger: rng.random_range(5..60),
        min_rollover_time: Duration::ZERO,
        lazy_cursor_interval: Duration::from_millis(rng.random_range(0..1_000)),
        max_entries_per_cursor_ledger: rng.random_range(5..60),
        max_ranges_per_cursor_entry: rng.random_range(1..20),
        read_bytes: 1_000,
        ..ManagedLedgerConfig::default()
    }
}
