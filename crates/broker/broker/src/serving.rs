//! The [`Broker`] type: startup, which assembles its parts, shutdown and lookup.
//!
//! A bundle is a hash range of a namespace's topics, and the unit that a broker owns.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use broker_types::{
    BrokerConfig, BrokerError, BrokerErrorKind, Listener, SharedLimits, is_coordinator, topic_not_found,
};
use bytes::Bytes;
use cluster_version::{ClusterVersion, Feature};
use copy_status::CopyStatus;
use futures_util::future::BoxFuture;
use ledger::{ErrorChain, LedgerError, Ledgers};
use managed_ledger::discarding::DiscardCounts;
use managed_ledger::{Context, quorums_of_policy};
use metadata::CreateMode;
use packages::Packages;
use parking_lot::Mutex;
use policies::PersistencePolicies;
use pulsar_proto::TopicName;
use rate_limit::{AttemptLimiter, Rate};
use runtime::TaskKind;
use tenancy::{
    ClusterUrls, NamespaceEphemeralData, Owner, OwnershipDriver, Tenancy, TenancyLimits, metadata_error, version_error,
};
use tenant_budget::{Pool, TenantBudget};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use topics::symptoms::{Operation, Symptoms};
use topics::{
    Command, Env, Mailbox, Moved, OutboundBudget, Outbox, ProducerNames, PublishLatencies, Remotes, Reply,
    TopicRequest, start_shard,
};

use crate::attaching::TopicClients;
use crate::backlog_quotas::BacklogQuotaChecker;
use crate::bookie_cluster::BookieCluster;
use crate::catalog::{Catalog, Creation, Existence};
use crate::closed_topics::ClosedTopics;
use crate::deletion::{DeleteNodes, delete_leftover_ledgers};
use crate::dynamic_settings::{DynamicSettings, Settings};
use crate::liveness::{PeerMonitor, watch_shards};
use crate::load_manager::{HostSample, LoadManager, Rebalancer, check_load_managers};
use crate::log_rules::{LogRecords, LogRulesStore};
use crate::migration::Migration;
use crate::moves::BundleMoves;
use crate::orphans::{MAX_WAITING_NAMESPACES, delete_abandoned_ledgers, delete_orphans_of_namespaces};
use crate::owners::{BrokerChoice, Owners};
use crate::parts::Resources;
use crate::peer_brokers::PeerBrokers;
use crate::peer_client::PeerClient;
use crate::placement::Placement;
use crate::registration::{Registration, announced_listeners};
use crate::replication::Replication;
use crate::roles::Roles;
use crate::routing::TopicRouter;
use crate::scalable::{ScalableTopics, SegmentHost};
use crate::schema_checks::TopicSchemas;
use crate::shards::{CONTROL_SHARD, Shards};
use crate::stats_collection::StatsCollector;
use crate::streams::Streams;
use crate::system_events::EventPublisher;
use crate::tiered_storage::TieredStorage;
use crate::topic_policies::{FollowedNamespaces, PolicyRequests, PolicySources, TopicPolicyStore};
use crate::transactions::Transactions;
use crate::upgrades::Upgrades;
use crate::upkeep::Upkeep;
use crate::usage::UsageSharing;

/// Maximum number of inactive topics whose deletion is in progress at once.
const MAX_PENDING_DELETIONS: usize = 1024;

/// How long to wait for the next owner. After that the client is better off doing its own lookup.
const NEXT_OWNER_TIMEOUT: Duration = Duration::from_secs(1);

const NO_TRANSACTIONS: &str = "this broker has no transactions: build the client without them";

/// The result of a topic lookup: the broker that serves the topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lookup {
    pub service_url: String,
    pub service_url_tls: Option<String>,
    pub web_service_url: String,
    pub web_service_url_tls: Option<String>,
    /// True if the client should connect to this broker, false if it should repeat the lookup there.
    pub authoritative: bool,
    /// True if the owner is this broker.
    pub local: bool,
    /// The owner's advertised listeners. `None` means that it has one address, whichever listener name a client asks
    /// for.
    pub listeners: Option<BTreeMap<String, Listener>>,
}

impl Lookup {
    /// Returns the result for a topic that another broker owns.
    fn of_other_broker(other: &NamespaceEphemeralData) -> Self {
        Self {
            service_url: other.native_url.clone(),
            service_url_tls: other.native_url_tls.clone(),
            web_service_url: other.http_url.clone(),
            web_service_url_tls: other.http_url_tls.clone(),
            authoritative: true,
            local: false,
            listeners: Some(other.advertised_listeners.clone()),
        }
    }

    /// Whether every client gets these service URLs, whichever listener it names.
    fn has_one_address(&self) -> bool {
        self.listeners.iter().flat_map(BTreeMap::values).all(|named| {
            named.broker_service_url.as_deref().unwrap_or_default() == self.service_url
                && named.broker_service_url_tls == self.service_url_tls
        })
    }

    /// Replaces the service URLs with those of the named advertised listener. Returns `None` if the owner has no such
    /// listener.
    pub fn for_listener(self, listener: &str) -> Option<Lookup> {
        let Some(listeners) = &self.listeners else { return Some(self) };
        let Listener { broker_service_url, broker_service_url_tls, .. } = listeners.get(listener)?.clone();
        let service_url = broker_service_url.unwrap_or_default();
        Some(Lookup { service_url, service_url_tls: broker_service_url_tls, ..self })
    }
}

/// A running broker. Cheap to clone.
#[derive(Clone)]
pub struct Broker {
    inner: Arc<Inner>,
    /// The default advertised listener for lookups. See [`Self::with_default_listener`].
    listener: Option<Arc<str>>,
}

/// A reference that does not keep the broker alive, for the traits through which a part calls upwards.
#[derive(Default)]
pub(crate) struct WeakBroker(OnceLock<Weak<Inner>>);

impl WeakBroker {
    pub(crate) fn upgrade(&self) -> Result<Broker, BrokerError> {
        let inner = self.0.get().and_then(Weak::upgrade).ok_or_else(BrokerError::stopping)?;
        Ok(Broker { inner, listener: None })
    }
}

/// The state that all clones of a [`Broker`] share.
pub(crate) struct Inner {
    /// The configuration at startup. Values that may have changed since are in `settings`.
    pub(crate) config: Arc<BrokerConfig>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) dynamic_settings: OnceLock<DynamicSettings>,
    pub(crate) stored_settings: metadata::Mirror<()>,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) ownership: Arc<OwnershipDriver>,
    pub(crate) packages: Packages,
    pub(crate) delete_nodes: Mutex<Vec<DeleteNodes>>,
    /// Takes the namespaces whose orphaned ledgers are to be deleted.
    pub(crate) deleted_namespaces: mpsc::Sender<pulsar_proto::NamespaceName>,
    pub(crate) ledgers: Arc<Ledgers>,
    pub(crate) storage: Context,
    pub(crate) copy_status: CopyStatus,
    pub(crate) registration: Arc<Registration>,
    pub(crate) peers: Arc<PeerClient>,
    /// Signalled whenever a permission may have been granted or revoked.
    pub(crate) permission_changes: watch::Sender<()>,
    /// Rate limit for the log lines about denied requests.
    pub(crate) denial_log_limit: Mutex<AttemptLimiter>,
    memory: TenantBudget,
    session_memory: Option<TenantBudget>,
    publish_buffer: Pool,
    topic_memory: Arc<topics::TopicMemory>,
    discards: Arc<DiscardCounts>,
    pub(crate) symptoms: Arc<Symptoms>,
    /// Held by the one topic list watcher that may use the blocking pool to match its pattern.
    pub(crate) long_search: Arc<tokio::sync::Mutex<()>>,
    pub(crate) shards: Arc<Shards>,
    /// Whether [`Broker::shutdown`] has been called.
    is_shut_down: AtomicBool,
    /// Limits the number of concurrent lookups.
    lookups: Semaphore,
    /// See [`Broker::indexing_permits`].
    pub(crate) indexing: Pool,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) followed: Arc<FollowedNamespaces>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) stats_collector: Arc<StatsCollector>,
    pub(crate) closed_topics: Arc<ClosedTopics>,
    pub(crate) load_manager: Arc<LoadManager>,
    pub(crate) owners: Arc<Owners>,
    pub(crate) bundle_moves: Arc<BundleMoves>,
    pub(crate) rebalancer: Arc<Rebalancer>,
    pub(crate) router: Arc<TopicRouter>,
    pub(crate) topic_schemas: Arc<TopicSchemas>,
    pub(crate) clients: Arc<TopicClients>,
    pub(crate) topic_policy_store: Arc<TopicPolicyStore>,
    pub(crate) log_rules: LogRulesStore,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) migration: Arc<Migration>,
    pub(crate) scalable: Arc<ScalableTopics>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) tiered_storage: Arc<TieredStorage>,
    pub(crate) backlog_quotas: Arc<BacklogQuotaChecker>,
    pub(crate) bookie_cluster: Arc<BookieCluster>,
    pub(crate) usage_sharing: Arc<UsageSharing>,
    pub(crate) roles: Arc<Roles>,
    upgrades: Upgrades,
}

impl Broker {
    /// Starts the shard threads and registers the broker in the cluster. The caller owns the bookie and the metadata
    /// store, and closes them after [`Broker::shutdown`].
    pub async fn start(config: BrokerConfig, storage: Context) -> Result<Broker, BrokerError> {
        let store = storage.metadata.clone();
        let (upgrades, version_follower) =
            Upgrades::open(storage.clone(), config.initializes_cluster).await.map_err(version_error)?;
        if !config.initializes_cluster {
            check_load_managers(&*store, &config.broker_id).await?;
        }
        let copy_status = crate::copies::open(&storage, &config.cluster).await?;
        let tenancy = Arc::new(Tenancy::new(store.clone(), config.cluster.clone(), limits(&config)));
        let urls = ClusterUrls {
            web_service_url: &config.web_service_url,
            service_url: &config.service_url,
            web_service_url_tls: config.web_service_url_tls.as_deref(),
            service_url_tls: config.service_url_tls.as_deref(),
        };
        let initialise = async { if config.initializes_cluster { tenancy.initialise(urls).await } else { Ok(()) } };
        let counter = "/counters/producer-name/-";
        let registration = Arc::new(Registration::new(store.clone(), &config));
        // These writes run concurrently so that they share one commit.
        let (initialised, instance, first_registration) = tokio::join!(
            initialise,
            store.create(counter, Bytes::new(), CreateMode::EphemeralSequential),
            registration.register(),
        );
        initialised?;
        let instance = instance.map_err(|error| metadata_error(counter, error))?;
        let number = instance.path.rsplit('-').next().and_then(|digits| digits.parse().ok()).unwrap_or(0);
        let producer_names = Arc::new(ProducerNames::new(&config.cluster, number));

        let shards: Arc<[Arc<Mailbox>]> = (0..shards(&config)).map(|_| Arc::default()).collect();
        let count = shards.len();
        let outbound = Arc::new(OutboundBudget::new(config.max_outbound_bytes, shards.clone()));
        let own_addresses = NamespaceEphemeralData {
            native_url: config.service_url.clone(),
            native_url_tls: config.service_url_tls.clone(),
            http_url: config.web_service_url.clone(),
            http_url_tls: config.web_service_url_tls.clone(),
            disabled: false,
            advertised_listeners: announced_listeners(&config),
        };
        let ownership = Arc::new(OwnershipDriver::new(
            store,
            &own_addresses,
            shards.iter().map(|shard| shard.clone() as _).collect(),
        ));
        let limits = SharedLimits::new(config.rates.publish, config.rates.dispatch, count);
        let (deletions_tx, deletions_rx) = mpsc::channel(MAX_PENDING_DELETIONS);
        let (deleted_namespaces, namespaces_to_sweep) = mpsc::channel(MAX_WAITING_NAMESPACES);
        let (policy_questions, asked_questions) = mpsc::unbounded_channel();
        let (remotes, remote_tasks) = Remotes::new();
        let (unacked, rotations) = (Arc::new(topics::BrokerUnacked::default()), Arc::default());
        let topic_memory = Arc::new(topics::TopicMemory::new(config.max_topic_bytes, storage.cache.clone()));
        let client_memory = TenantBudget::new("--memory-limit", config.max_client_bytes);
        let discards = Arc::new(DiscardCounts::default());
        let symptoms = Arc::<Symptoms>::default();
        let compaction_pool = Arc::new(topics::CompactionPool::default());
        let shard_placement = topics::ShardPlacement::new(count);
        let tenant_limiters = Arc::new(broker_types::TenantLimiters::default());
        let mut threads = Vec::new();
        for (index, mailbox) in shards.iter().enumerate() {
            let env = Env {
                config: config.clone(),
                mailbox: mailbox.clone(),
                producer_names: producer_names.clone(),
                outbound: outbound.clone(),
                limits: limits.clone(),
                tenant_limiters: tenant_limiters.clone(),
                unacked: unacked.clone(),
                rotations: Arc::clone(&rotations),
                memory: topic_memory.clone(),
                client_memory: client_memory.clone(),
                discards: discards.clone(),
                symptoms: symptoms.clone(),
                compaction_pool: compaction_pool.clone(),
                shard: index,
                placement: shard_placement.clone(),
                inactive_deletions: deletions_tx.clone(),
                publish_latencies: PublishLatencies::default(),
                policy_questions: Some(policy_questions.clone()),
                migration_target: None,
                remotes: remotes.clone(),
                spare_disk_bytes: None,
                compatibility: storage.ledgers.compatibility().clone(),
            };
            threads.push(start_shard(index, count, env, storage.clone())?);
        }
        let resources = Resources {
            config: Arc::new(config.clone()),
            settings: Arc::new(Settings::at_start(&config, limits)),
            storage: storage.clone(),
            tenancy: tenancy.clone(),
            ownership: ownership.clone(),
            registration: registration.clone(),
            shards: Arc::new(Shards::new(shards, threads.into(), shard_placement, outbound)),
            peers: Arc::default(),
            memory: client_memory,
            tenant_limiters,
            symptoms: symptoms.clone(),
            copy_status,
        };
        let (policy_requests, policy_queues) = PolicyRequests::new(policy_questions);
        // Each part uses only parts that are created before it, and none of them knows the broker.
        let catalog = Catalog::new(&resources);
        let followed = FollowedNamespaces::new(&resources, &catalog, policy_requests);
        let placement = Placement::new(&resources);
        let stats_collector = StatsCollector::new(&resources, &catalog);
        let load_manager = LoadManager::new(&resources, &catalog, &placement, &stats_collector);
        let owners = Owners::new(&resources, &catalog, &followed, &placement, &load_manager);
        let bundle_moves = BundleMoves::new(&resources, &catalog, &placement, &load_manager, &owners);
        let rebalancer = Rebalancer::new(&resources, &catalog, &placement, &load_manager, &owners, &bundle_moves);
        let log_records = LogRecords::start(&resources, &followed);
        let router = TopicRouter::new(&resources, &catalog, &followed, &log_records, &owners);
        let topic_schemas = TopicSchemas::new(&resources, &catalog, &followed, &router);
        let clients = TopicClients::new(&resources, &catalog, &router, &topic_schemas);
        let events = EventPublisher::new(&resources, &owners, &topic_schemas, &clients);
        let topic_policy_store =
            TopicPolicyStore::new(&resources, &catalog, &followed, &owners, &topic_schemas, &clients, &events);
        let log_rules = LogRulesStore::new(&resources, &catalog, &followed, &log_records, &router, &topic_policy_store);
        let transactions = Transactions::new(&resources, &catalog, &owners, &router, &events);
        let replication = Replication::new(&resources, &followed, &owners, &router, &topic_schemas);
        let migration = Migration::new(&resources, &catalog, &stats_collector, &router);
        let tiered_storage = TieredStorage::new(&resources, &catalog, &followed, &router);
        let backlog_quotas = BacklogQuotaChecker::new(&resources);
        let bookie_cluster = BookieCluster::new(&resources);
        let usage_sharing = UsageSharing::new(&resources, &catalog, &router);
        usage_sharing.start().await;
        let roles = Roles::start(&resources).await?;
        let weak = Arc::new(WeakBroker::default());
        let host: Arc<dyn SegmentHost> = weak.clone();
        let scalable =
            ScalableTopics::new(&resources, &catalog, &followed, &stats_collector, &load_manager, &router, &host);
        let streams = Streams::new(&resources, &followed, &scalable, &host);
        let closed_topics =
            ClosedTopics::new(&resources, &topic_memory, &catalog, &followed, &log_records, &owners, &router);
        let sources = PolicySources {
            store: storage.metadata.clone(),
            policies: topic_policy_store.clone(),
            records: log_records,
        };
        let upkeep = Upkeep {
            closed: closed_topics.clone(),
            config: resources.config.clone(),
            memory: topic_memory.clone(),
            ownership: ownership.clone(),
            storage: storage.clone(),
            tenancy: tenancy.clone(),
            registration: registration.clone(),
            settings: resources.settings.clone(),
            owners: owners.clone(),
            catalog: catalog.clone(),
            followed: followed.clone(),
            router: router.clone(),
        };
        let inner = Inner {
            lookups: Semaphore::new(config.max_concurrent_lookups.min(Semaphore::MAX_PERMITS)),
            indexing: Pool::new(3),
            long_search: Arc::default(),
            settings: resources.settings,
            memory: resources.memory,
            session_memory: config.max_session_bytes.map(|bytes| TenantBudget::new("the memory for sessions", bytes)),
            publish_buffer: Pool::new(config.max_publish_buffer_bytes),
            topic_memory,
            discards,
            symptoms,
            dynamic_settings: OnceLock::new(),
            stored_settings: metadata::Mirror::default(),
            config: resources.config,
            tenancy,
            ownership: ownership.clone(),
            delete_nodes: Mutex::new(vec![crate::scalable::delete_nodes as DeleteNodes]),
            deleted_namespaces,
            packages: Packages::new(storage.metadata.clone(), storage.ledgers.clone()),
            ledgers: storage.ledgers.clone(),
            storage: storage.clone(),
            registration: registration.clone(),
            peers: resources.peers,
            copy_status: resources.copy_status,
            permission_changes: watch::Sender::new(()),
            denial_log_limit: Mutex::new(AttemptLimiter::new(Rate::per_second(10))),
            shards: resources.shards,
            is_shut_down: AtomicBool::new(false),
            catalog,
            followed,
            placement,
            stats_collector,
            closed_topics,
            load_manager,
            owners,
            bundle_moves,
            rebalancer,
            router,
            topic_schemas,
            clients,
            topic_policy_store,
            log_rules,
            transactions,
            replication,
            migration,
            scalable,
            streams,
            tiered_storage,
            backlog_quotas,
            bookie_cluster,
            usage_sharing,
            roles,
            upgrades,
        };
        let broker = Broker { inner: Arc::new(inner), listener: None };
        weak.0.get_or_init(|| Arc::downgrade(&broker.inner));
        // All background tasks below end with their shards. Those that follow a watch also end with the metadata store.
        if let Some(follower) = version_follower {
            broker.spawn(TaskKind::Critical("following the cluster version"), move || follower.run());
        }
        let copy_status = broker.copy_status().clone();
        broker.spawn(TaskKind::Critical("following the status of a copy"), move || copy_status.follow());
        let cleaner = broker.clone();
        broker.spawn(TaskKind::Duty("deleting inactive topics"), move || cleaner.delete_inactive_topics(deletions_rx));
        let context = storage.clone();
        broker.spawn(TaskKind::Critical("deleting abandoned ledgers"), move || delete_abandoned_ledgers(context));
        let context = storage.clone();
        broker.spawn(TaskKind::Duty("deleting orphaned ledgers"), move || {
            delete_orphans_of_namespaces(context, namespaces_to_sweep)
        });
        broker.spawn(TaskKind::Critical("deleting leftover ledgers"), move || delete_leftover_ledgers(storage));
        broker.spawn(TaskKind::Critical("upkeep of evicted topics"), move || upkeep.run());
        broker.spawn(TaskKind::Critical("confirming policies"), move || sources.answer(asked_questions));
        broker.inner.migration.start();
        let tending = broker.scalable().clone();
        broker.spawn(TaskKind::Critical("scalable topics"), move || tending.tend());
        if let Some(interval) = broker.config().backlog_quota_check_interval {
            broker.inner.backlog_quotas.start(interval);
        }
        let (session, nodes) =
            (ownership.clone().follow_session(tokio::time::sleep), ownership.follow_nodes(tokio::time::sleep));
        let registered = registration.keep_registered(first_registration);
        broker.spawn_on(CONTROL_SHARD, TaskKind::Duty("metadata session"), move || session);
        broker.spawn_on(CONTROL_SHARD, TaskKind::Critical("ownership nodes"), move || nodes);
        broker.spawn_on(CONTROL_SHARD, TaskKind::Duty("broker registration"), move || registered);
        broker.inner.replication.start(remote_tasks);
        broker.inner.transactions.start();
        if broker.is_authorization_enabled() {
            let follower = broker.clone();
            broker.spawn(TaskKind::Critical("permission changes"), move || follower.follow_permission_changes());
        }
        broker.inner.topic_policy_store.start(policy_queues);
        Ok(broker)
    }

    /// Runs the load manager until the future is dropped. Call this once, after [`Self::set_peer_brokers`]. `probe`
    /// measures the resources of this process and machine. For a standalone broker it returns at once.
    pub async fn manage_load(self, probe: impl Fn() -> HostSample + Send + Sync) {
        self.inner.load_manager.run(&self.inner.rebalancer, probe).await;
    }

    /// From now on, takes the bundles of a broker that has ended or stands still, and gives the own ones away while the
    /// bookies are out of reach. The returned future watches for both until it is dropped. `heartbeats` opens the stream
    /// of heartbeats of a broker, given the URL of its admin REST API.
    pub fn enable_fast_failover(&self, heartbeats: client::Dial) -> BoxFuture<'static, ()> {
        let (inner, failover) = (self.inner.clone(), self.inner.owners.enable_fast_failover());
        Box::pin(async move {
            let monitor = PeerMonitor {
                own_name: &inner.config.web_service_url,
                dial: &heartbeats,
                liveness: &inner.peers.liveness,
                failover: &failover,
                ledgers: &inner.storage.ledgers,
                load_manager: &inner.load_manager,
                store: &*inner.storage.metadata,
            };
            let shards = watch_shards(&inner.shards, &inner.peers.liveness, &inner.registration);
            tokio::join!(monitor.run(), shards, inner.bundle_moves.watch_bookies(&inner.ledgers));
        })
    }

    /// Checks that there are enough bookies for ledgers with this persistence policy.
    ///
    /// # Errors
    /// `PreconditionFailed`, with the number of available bookies in the message.
    pub fn check_persistence(&self, policy: &PersistencePolicies) -> Result<(), BrokerError> {
        let refused = |message: String| BrokerError::new(BrokerErrorKind::PreconditionFailed, message);
        let PersistencePolicies { bookkeeper_ensemble, bookkeeper_write_quorum, bookkeeper_ack_quorum, .. } = *policy;
        let quorums = quorums_of_policy(bookkeeper_ensemble, bookkeeper_write_quorum, bookkeeper_ack_quorum)
            .ok_or_else(|| refused("no ledger can have such quorums".to_owned()))?;
        // An ensemble no larger than the default is not refused merely because a disk is full at the moment.
        if quorums.ensemble() <= self.inner.ledgers.quorums().ensemble() {
            return Ok(());
        }
        self.inner.ledgers.check_writable(quorums).map_err(|error| {
            refused(match error {
                LedgerError::NotEnoughBookies(too_few) => too_few.to_string(),
                error => ErrorChain(&error).to_string(),
            })
        })
    }

    /// Ends the start of a broker in a cluster, and returns when the others can see that.
    pub async fn begin_serving(&self) {
        self.inner.registration.begin_serving().await;
    }

    /// Begins to leave: hands the bundles over to other brokers, and gives the clients time to follow. Returns whether
    /// this call has left all topics to other brokers. This one goes on answering requests.
    pub async fn hand_over(&self) -> bool {
        self.inner.ledgers.stop_waiting();
        let is_replaced = self.inner.bundle_moves.leave_cluster().await;
        if is_replaced {
            self.lifecycle().wait_for_polling_clients(self.settings().shutdown_timeout / 4).await;
        }
        is_replaced
    }

    /// Calls [`Self::hand_over`]. Then stops accepting work and starts closing the remaining topics.
    ///
    /// On return the outboxes hold, for every client, the outcome of the messages it sent and the notice that its
    /// producers and consumers are closed. Stop the listeners after this call and not before, because clients resend
    /// messages for which they have no receipt. Closing takes one commit, or at most a few seconds if a bookie does
    /// not answer.
    pub async fn close_clients(&self) {
        self.hand_over().await;
        self.inner.router.stop();
        let asked = self.inner.shards.all().iter().map(|shard| {
            let (reply, gone) = oneshot::channel();
            shard.post(Command::DisconnectClients { reply });
            gone
        });
        for gone in asked.collect::<Vec<_>>() {
            // A shard that has stopped has no clients.
            let _ = gone.await;
        }
        self.inner.replication.close_own_cluster().await;
        // The ports close next, so no client or broker must be sent here any more.
        self.inner.registration.unregister().await;
    }

    /// Whether [`Self::close_clients`] has given up the topics, so that the ports are about to close.
    pub fn is_closing_clients(&self) -> bool {
        self.inner.router.has_stopped()
    }

    /// Stops accepting work, closes all topics, persists cursors, seals ledgers and stops the shards.
    ///
    /// The time is bounded by `brokerShutdownTimeoutMs`; topics that are not closed by then are recovered at the next
    /// start. Call this after [`Self::close_clients`] and after stopping the listeners, whose connections end with the
    /// shards.
    pub async fn shutdown(&self) {
        self.inner.router.stop();
        if self.inner.is_shut_down.swap(true, Ordering::SeqCst) {
            return;
        }
        self.inner.shards.all().iter().for_each(|shard| shard.post(Command::Stop));
        let all = async {
            self.inner.registration.unregister().await;
            self.inner.shards.ended().await;
            if let Some(tiered) = &self.inner.storage.tiered {
                tiered.stop_deletions().await;
            }
        };
        if tokio::time::timeout(self.settings().shutdown_timeout, all).await.is_err() {
            // Their bundles stay owned until the session ends, because no other broker may open them now.
            tracing::error!("some topics could not be closed in time: they are recovered at the next start");
            return;
        }
        self.inner.ownership.release_all().await;
    }

    /// Sets the client for other brokers. Without it, this broker cannot reach partitions that other brokers serve.
    pub fn set_peer_brokers(&self, peers: Arc<dyn PeerBrokers>) {
        self.inner.peers.set(peers);
    }

    /// Returns a handle to the same broker whose lookups answer with the addresses of this advertised listener, unless
    /// a client asks for another one.
    #[must_use]
    pub fn with_default_listener(&self, listener: &str) -> Broker {
        Broker { inner: self.inner.clone(), listener: Some(listener.into()) }
    }

    #[inline]
    pub(crate) fn inner(&self) -> &Inner {
        &self.inner
    }

    /// Returns the configuration at startup. For values that can change at run time, use [`Self::settings`].
    #[inline]
    pub fn config(&self) -> &BrokerConfig {
        &self.inner.config
    }

    /// Returns the cluster version that decides what may be written now.
    #[inline]
    pub fn cluster_version(&self) -> ClusterVersion {
        self.inner.ledgers.compatibility().in_force()
    }

    /// Whether messages may be stored in the format of this feature, which Java brokers do not know.
    pub fn allows_own_format(&self, feature: Feature) -> bool {
        self.inner.ledgers.compatibility().allows_own_format(feature)
    }

    /// Returns the version that the operator has finalized, as last read from the metadata store.
    pub fn stored_cluster_version(&self) -> ClusterVersion {
        self.inner.ledgers.compatibility().stored()
    }

    pub fn upgrades(&self) -> &Upgrades {
        &self.inner.upgrades
    }

    /// Returns the budget, in bytes, for the state that clients make this broker hold outside its caches and buffers.
    pub fn memory(&self) -> &TenantBudget {
        &self.inner.memory
    }

    /// Returns the budget for sessions and retained messages. It is [`Broker::memory`] if `--memory-limit` is given.
    pub fn session_memory(&self) -> &TenantBudget {
        self.inner.session_memory.as_ref().unwrap_or(self.memory())
    }

    /// Returns the memory for the messages that clients have published and that are not answered yet.
    pub fn publish_buffer(&self) -> &Pool {
        &self.inner.publish_buffer
    }

    /// Returns the memory of the open topics, and the records of the evicted ones.
    pub fn topic_memory(&self) -> &topics::TopicMemory {
        &self.inner.topic_memory
    }

    /// Returns what this broker has discarded, by reason.
    pub fn discards(&self) -> &DiscardCounts {
        &self.inner.discards
    }

    /// Returns each budget for the state of clients once.
    pub fn memory_budgets(&self) -> impl Iterator<Item = &TenantBudget> {
        std::iter::once(self.memory()).chain(&self.inner.session_memory)
    }

    /// Returns the number of shards: the threads that own topics and also serve connections.
    pub fn shards(&self) -> usize {
        self.inner.shards.all().len()
    }

    /// Returns the total time for which a shard's thread has been busy with work that no other thread could do.
    pub fn busy_time(&self, shard: usize) -> Duration {
        self.inner.shards.busy_time(shard)
    }

    /// Has the topics of this broker report to `watch`. Returns false if they report to another one.
    pub fn watch_traffic(&self, watch: &Arc<topics::TrafficWatch>) -> bool {
        self.inner.shards.all().iter().all(|shard| shard.traffic_watch.set(Arc::clone(watch)).is_ok())
    }

    /// Returns the index of the shard that has this mailbox, as found in a producer or consumer handle.
    pub fn shard_with(&self, mailbox: &Mailbox) -> Option<usize> {
        self.inner.shards.all().iter().position(|shard| std::ptr::eq(&**shard, mailbox))
    }

    /// Starts a task on the thread of shard `shard` (a `current_thread` runtime with I/O and timers). `make` runs on
    /// that thread, so the future that it returns need not be `Send`.
    pub fn spawn_on<F>(&self, shard: usize, kind: TaskKind, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.inner.shards.spawn_on(shard, kind, make);
    }

    /// Like [`Self::spawn_on`], for background work that can run on any thread. The shards take turns.
    pub fn spawn<F>(&self, kind: TaskKind, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.inner.shards.spawn(kind, make);
    }

    /// Creates the outbox for a new connection.
    pub fn new_outbox(&self) -> Arc<Outbox> {
        self.inner.shards.new_outbox()
    }

    /// Finds the owner of the topic, acquiring its bundle if necessary.
    ///
    /// # Errors
    /// `TopicNotFound` if the namespace does not exist; `TooManyRequests`; `NotAllowed` for a transaction coordinator
    /// if transactions are disabled here and no other broker owns it.
    pub async fn lookup(&self, topic: &TopicName) -> Result<Lookup, BrokerError> {
        self.for_default_listener(topic, self.find_owner(topic, BrokerChoice::Undecided).await?)
    }

    fn for_default_listener(&self, topic: &TopicName, found: Lookup) -> Result<Lookup, BrokerError> {
        let Some(listener) = &self.listener else { return Ok(found) };
        let missing = || format!("the broker of {topic} has no `{listener}` among its advertisedListeners");
        found.for_listener(listener).ok_or_else(|| BrokerError::new(BrokerErrorKind::ServiceNotReady, missing()))
    }

    /// Like [`Self::lookup`], after another broker has chosen this one: only an isolation policy keeps it from taking
    /// an unowned bundle.
    pub async fn lookup_authoritative(&self, topic: &TopicName) -> Result<Lookup, BrokerError> {
        self.for_default_listener(topic, self.find_owner(topic, BrokerChoice::ThisBroker).await?)
    }

    async fn find_owner(&self, topic: &TopicName, choice: BrokerChoice) -> Result<Lookup, BrokerError> {
        self.symptoms().observe(Operation::Lookup, topic, pin!(self.find_or_assign_owner(topic, choice))).await
    }

    async fn find_or_assign_owner(&self, topic: &TopicName, choice: BrokerChoice) -> Result<Lookup, BrokerError> {
        let Ok(_permit) = self.inner.lookups.try_acquire() else {
            return Err(BrokerError::new(BrokerErrorKind::TooManyRequests, "too many concurrent lookup requests"));
        };
        if is_coordinator(topic) && !self.has_transactions() {
            // The lookup must not acquire the bundle, so that a broker with transactions enabled can take it.
            let other = self.inner.owners.other_owner_of(topic).await?;
            let none = || BrokerError::new(BrokerErrorKind::NotAllowed, NO_TRANSACTIONS);
            return other.map(|other| Lookup::of_other_broker(&other)).ok_or_else(none);
        }
        // The bundles of a namespace that is being deleted are being released, and must not be acquired again.
        self.inner.catalog.check_served_here(topic, &*self.inner.catalog.namespace_for_new_topic(topic).await?)?;
        let (_, owner) = self.inner.owners.resolve_owner(topic, choice).await?;
        Ok(match owner {
            Owner::Us { .. } => self.own_addresses(),
            Owner::Other(other) => Lookup::of_other_broker(&other),
        })
    }

    /// Returns the controller of a scalable topic, and becomes it if there is none. For a classic name it returns the
    /// owner of that name.
    pub async fn controller_of(&self, topic: &TopicName) -> Result<Lookup, BrokerError> {
        if topic.is_classic() {
            return self.lookup(topic).await;
        }
        let (other, own) = (self.scalable().elect(topic).await?, self.inner.registration.report());
        let report = other.as_ref().unwrap_or(&*own);
        let found = Lookup {
            service_url: report.pulsar_service_url.clone().unwrap_or_default(),
            service_url_tls: report.pulsar_service_url_tls.clone(),
            web_service_url: report.web_service_url.clone().unwrap_or_default(),
            web_service_url_tls: report.web_service_url_tls.clone(),
            authoritative: true,
            local: other.is_none(),
            listeners: (!self.config().listeners.is_empty()).then(|| report.advertised_listeners.clone()),
        };
        self.for_default_listener(topic, found)
    }

    /// Returns the broker to which a client is sent for a topic with this owner.
    pub async fn for_classic_client(&self, topic: &TopicName, owner: Lookup) -> Result<Lookup, BrokerError> {
        if self.scalable().relays_for_owner(topic).await {
            return self.for_default_listener(topic, self.own_addresses());
        }
        Ok(owner)
    }

    fn own_addresses(&self) -> Lookup {
        let config = &self.inner.config;
        Lookup {
            service_url: config.service_url.clone(),
            service_url_tls: config.service_url_tls.clone(),
            web_service_url: config.web_service_url.clone(),
            web_service_url_tls: config.web_service_url_tls.clone(),
            authoritative: true,
            local: true,
            // Clients of a standalone broker keep using the address that they connected to.
            listeners: (!config.listeners.is_empty() || !config.initializes_cluster)
                .then(|| announced_listeners(config)),
        }
    }

    /// Returns the number of partitions: 0 for a non-partitioned topic, or for one that may be auto-created as such.
    /// `auto_create` is the client's `metadata_auto_creation_enabled`. Fails with `TopicNotFound` if the topic neither
    /// exists nor may be created.
    pub async fn partitions(&self, topic: &TopicName, auto_create: bool) -> Result<u32, BrokerError> {
        self.symptoms()
            .observe(Operation::CountPartitions, topic, pin!(self.count_partitions(topic, auto_create)))
            .await
    }

    async fn count_partitions(&self, topic: &TopicName, auto_create: bool) -> Result<u32, BrokerError> {
        let namespace = self.inner.catalog.namespace_of(topic).await?;
        self.inner.catalog.check_served_here(topic, &namespace)?;
        if topic.is_partition() || topic.is_segment() {
            return match self.inner.catalog.may_exist(topic, &namespace, Creation::Never).await? {
                Existence::Partition { .. } => Ok(0),
                // As in Pulsar, only the producer or consumer is refused, and learns the reason.
                Existence::Unknown { .. }
                    if auto_create && topic.is_classic() && self.inner.catalog.auto_creation(&namespace).0 =>
                {
                    Ok(0)
                }
                Existence::Unknown { .. } if self.inner.catalog.is_stored_or_open(topic).await? => Ok(0),
                Existence::Unknown { .. } => Err(topic_not_found(topic)),
            };
        }
        if let Some(metadata) = self.inner.tenancy.partitioned(topic).await? {
            return Ok(metadata.partitions);
        }
        let (allowed, partitions) = self.inner.catalog.auto_creation(&namespace);
        // The metadata store, which may be away, is asked only if its answer matters.
        if allowed && auto_create && partitions.is_none() || self.inner.catalog.is_stored_or_open(topic).await? {
            return Ok(0);
        }
        match partitions {
            _ if topic.is_persistent() && self.inner.tenancy.is_scalable(topic).await? => Ok(0),
            _ if !allowed || !auto_create || topic.is_scalable() => Err(topic_not_found(topic)),
            None => Ok(0),
            Some(partitions) => Box::pin(self.auto_create_partitioned(topic, partitions)).await,
        }
    }

    /// Sends a request to the shard of a topic that this broker owns, opening the topic if necessary.
    pub(crate) async fn ask_topic<T>(
        &self,
        topic: &TopicName,
        creation: Creation,
        request: impl FnOnce(Reply<T>) -> TopicRequest,
    ) -> Result<T, BrokerError> {
        self.inner.router.ask_topic(topic, creation, request).await
    }

    /// Waits for a move to end and returns the topic's new owner. Returns `None` if the owner is unknown or its address
    /// depends on the client.
    pub async fn owner_after(&self, Moved { topic, end }: Moved) -> Option<Lookup> {
        let found = tokio::time::timeout(NEXT_OWNER_TIMEOUT, async {
            end.reached().await;
            self.lookup(&topic).await.ok()
        });
        found.await.ok().flatten().filter(Lookup::has_one_address)
    }

    /// Returns whether transactions are enabled on this broker.
    pub fn has_transactions(&self) -> bool {
        self.config().transactions.is_some()
    }
}

pub(crate) fn limits(config: &BrokerConfig) -> TenancyLimits {
    TenancyLimits {
        default_bundles: config.default_number_of_namespace_bundles,
        max_tenants: config.max_tenants,
        max_namespaces_per_tenant: config.max_namespaces_per_tenant,
        threads: shards(config),
    }
}

/// Returns the number of shard threads.
fn shards(config: &BrokerConfig) -> usize {
    let cores = runtime::cores();
    config.shards.unwrap_or(cores).clamp(1, 64)
}
