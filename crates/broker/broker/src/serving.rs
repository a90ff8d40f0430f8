//! The [`Broker`] type: startup and shutdown, lookup, creation of producers and consumers, and routing of requests to
//! the shard of a topic.
//!
//! A shard is a thread that serves a share of the topics and receives commands through its mailbox. A bundle is a hash
//! range of a namespace's topics, and the unit that a broker owns. An outbox is the queue of what is to be sent to one
//! connection.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_types::{
    BrokerConfig, BrokerError, BrokerErrorKind, Listener, Namespace, SharedLimits, TopicType, is_coordinator,
    is_coordinator_log, is_pending_ack_log, is_system, topic_not_found,
};
use bytes::Bytes;
use ledger::{ErrorChain, LedgerError, Ledgers};
use managed_ledger::{Context, quorums_of_policy};
use metadata::CreateMode;
use packages::Packages;
use parking_lot::{Mutex, RwLock};
use policies::events::CHANGE_EVENTS;
use policies::{IsolationPolicies, PartitionedTopicMetadata, PersistencePolicies};
use pulsar_proto::{NamespaceName, TopicName};
use rate_limit::{AttemptLimiter, Rate};
use runtime::TaskKind;
use schemas::SchemaRegistry;
use tenancy::{
    ChangedNamespaces, ClusterUrls, Failover, NamespaceEphemeralData, Owner, OwnershipDriver, Tenancy, TenancyLimits,
    metadata_error,
};
use tenant_budget::TenantBudget;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use topics::stats::QuotaChecks;
use topics::{
    Command, ConsumerHandle, Env, Mailbox, NewConsumer, NewProducer, OutboundBudget, Outbox, OwnershipGrant,
    ProducerCreated, ProducerHandle, ProducerNames, ProducerOutcome, PublishLatencies, Remotes, Reply,
    SubscriptionType, TopicRequest, start_shard,
};
use transactions::formats::snapshots::SNAPSHOTS;

use crate::admin::TopicsMode;
use crate::deletion::DeleteNodes;
use crate::dynamic_settings::{CurrentSettings, DynamicSettings};
use crate::load_manager::{LoadManager, check_load_managers};
use crate::owners::BrokerChoice;
use crate::peer_brokers::PeerBrokers;
use crate::placement::Isolation;
use crate::registration::Registration;
use crate::replication::RemoteClusters;
use crate::topic_policies::FollowedNamespaces;
use crate::transactions::Coordinators;
use crate::watcher_memory::WatcherMemory;

/// Maximum number of inactive topics whose deletion is in progress at once.
const MAX_PENDING_DELETIONS: usize = 1024;

/// The tenant of the heartbeat namespaces, which are named after brokers and used for their health checks.
pub(crate) const HEARTBEAT_TENANT: &str = "pulsar";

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

/// The state that all clones of a [`Broker`] share.
pub(crate) struct Inner {
    /// The configuration at startup. Values that may have changed since are in `settings`.
    pub(crate) config: BrokerConfig,
    /// The namespaces whose policies this broker keeps up to date for its open topics.
    pub(crate) followed: FollowedNamespaces,
    pub(crate) settings: RwLock<CurrentSettings>,
    pub(crate) dynamic_settings: OnceLock<DynamicSettings>,
    pub(crate) settings_reload_lock: tokio::sync::Mutex<()>,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) ownership: Arc<OwnershipDriver>,
    /// Set if fast failover is enabled.
    pub(crate) failover: OnceLock<Arc<Failover>>,
    /// Set once the broker has begun to hand its bundles over because it is stopping.
    pub(crate) is_leaving: AtomicBool,
    pub(crate) schemas: SchemaRegistry,
    pub(crate) packages: Packages,
    pub(crate) delete_nodes: Mutex<Vec<DeleteNodes>>,
    /// The isolation policies that were read last, and their compiled form.
    pub(crate) isolation: Mutex<Option<(IsolationPolicies, Arc<Isolation>)>>,
    pub(crate) ledgers: Arc<Ledgers>,
    pub(crate) storage: Context,
    pub(crate) registration: Arc<Registration>,
    pub(crate) load_manager: OnceLock<Box<LoadManager>>,
    pub(crate) coordinators: Coordinators,
    pub(crate) peers: OnceLock<Arc<dyn PeerBrokers>>,
    pub(crate) remote_clusters: RemoteClusters,
    /// The limit on the bytes that wait in all outboxes.
    outbound: Arc<OutboundBudget>,
    /// The durations of the backlog quota checks.
    pub(crate) quota_checks: Mutex<QuotaChecks>,
    /// Signalled whenever a permission may have been granted or revoked.
    pub(crate) permission_changes: watch::Sender<()>,
    /// Rate limit for the log lines about denied requests.
    pub(crate) denial_log_limit: Mutex<AttemptLimiter>,
    pub(crate) watcher_memory: Arc<WatcherMemory>,
    memory: TenantBudget,
    /// Held by the one topic list watcher that may use the blocking pool to match its pattern.
    pub(crate) long_search: Arc<tokio::sync::Mutex<()>>,
    shards: Arc<[Arc<Mailbox>]>,
    /// Whether [`Broker::shutdown`] has been called.
    is_shut_down: AtomicBool,
    /// The thread of each shard.
    threads: Vec<runtime::Thread>,
    /// Limits the number of concurrent lookups.
    lookups: Semaphore,
    /// The id of the next outbox.
    next_outbox: AtomicU64,
    stopping: AtomicBool,
}

impl Broker {
    /// Starts the shard threads and registers the broker in the cluster. The caller owns the bookie and the metadata
    /// store, and closes them after [`Broker::shutdown`].
    pub async fn start(config: BrokerConfig, storage: Context) -> Result<Broker, BrokerError> {
        let store = storage.metadata.clone();
        if !config.initializes_cluster {
            check_load_managers(&*store, &config.broker_id).await?;
        }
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
        let (initialised, instance, _) = tokio::join!(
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
            advertised_listeners: config.listeners.clone(),
        };
        let ownership = Arc::new(OwnershipDriver::new(
            store,
            &own_addresses,
            shards.iter().map(|shard| shard.clone() as _).collect(),
        ));
        let limits = SharedLimits::new(config.rates.publish, config.rates.dispatch, count);
        let (deletions_tx, deletions_rx) = mpsc::channel(MAX_PENDING_DELETIONS);
        let (remotes, remote_tasks) = Remotes::new();
        let mut threads = Vec::new();
        for (index, mailbox) in shards.iter().enumerate() {
            let env = Env {
                config: config.clone(),
                mailbox: mailbox.clone(),
                producer_names: producer_names.clone(),
                outbound: outbound.clone(),
                limits: limits.clone(),
                shard: index,
                inactive_deletions: deletions_tx.clone(),
                publish_latencies: PublishLatencies::default(),
                migration_target: None,
                remotes: remotes.clone(),
            };
            threads.push(start_shard(index, count, env, storage.clone())?);
        }
        let (refresh_requests, mut newly_followed) = mpsc::unbounded_channel();
        let inner = Inner {
            followed: FollowedNamespaces::new(refresh_requests),
            lookups: Semaphore::new(config.max_concurrent_lookups.min(Semaphore::MAX_PERMITS)),
            long_search: Arc::default(),
            watcher_memory: WatcherMemory::new(config.max_publish_buffer_bytes),
            // The publish buffer is three sixteenths of the limit, and this is the quarter that no cache gets.
            memory: TenantBudget::new("--memory-limit", config.max_publish_buffer_bytes / 3 * 4),
            settings: RwLock::new(CurrentSettings::at_start(&config, limits)),
            dynamic_settings: OnceLock::new(),
            settings_reload_lock: tokio::sync::Mutex::default(),
            config,
            tenancy: tenancy.clone(),
            ownership: ownership.clone(),
            failover: OnceLock::new(),
            is_leaving: AtomicBool::new(false),
            schemas: SchemaRegistry::new(storage.metadata.clone(), storage.ledgers.clone()),
            isolation: Mutex::default(),
            delete_nodes: Mutex::default(),
            packages: Packages::new(storage.metadata.clone(), storage.ledgers.clone()),
            ledgers: storage.ledgers.clone(),
            storage: storage.clone(),
            registration: registration.clone(),
            load_manager: OnceLock::new(),
            coordinators: Coordinators::default(),
            peers: OnceLock::new(),
            remote_clusters: RemoteClusters::default(),
            outbound,
            quota_checks: Mutex::default(),
            permission_changes: watch::Sender::new(()),
            denial_log_limit: Mutex::new(AttemptLimiter::new(Rate::per_second(10))),
            shards,
            is_shut_down: AtomicBool::new(false),
            threads,
            next_outbox: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
        };
        let broker = Broker { inner: Arc::new(inner), listener: None };
        // All background tasks below end when shard 0 stops. Those that follow a watch also end with the metadata store.
        let (cleaner, finisher) = (broker.clone(), broker.clone());
        broker.spawn_on(0, TaskKind::Duty("deleting inactive topics"), move || {
            cleaner.delete_inactive_topics(deletions_rx)
        });
        broker.spawn_on(0, TaskKind::Critical("deleting leftover ledgers"), move || finisher.delete_leftover_ledgers());
        if let Some(interval) = broker.config().migration_check_interval {
            let checked = broker.clone();
            broker.spawn_on(0, TaskKind::Duty("migration checks"), move || {
                runtime::restarting(move || checked.clone().keep_checking_migration(interval))
            });
        }
        if let Some(interval) = broker.config().backlog_quota_check_interval {
            let checked = broker.clone();
            broker.spawn_on(0, TaskKind::Duty("backlog quota checks"), move || {
                runtime::restarting(move || checked.clone().keep_checking_quotas(interval))
            });
        }
        let (session, nodes) =
            (ownership.clone().follow_session(tokio::time::sleep), ownership.follow_nodes(tokio::time::sleep));
        let registered = registration.keep_registered();
        broker.spawn_on(0, TaskKind::Duty("metadata session"), move || session);
        broker.spawn_on(0, TaskKind::Critical("ownership nodes"), move || nodes);
        broker.spawn_on(0, TaskKind::Duty("broker registration"), move || registered);
        let (linker, resumer) = (broker.clone(), broker.clone());
        broker.spawn_on(0, TaskKind::Duty("replication requests"), move || linker.serve_replication(remote_tasks));
        broker.spawn_on(0, TaskKind::Critical("resuming replication"), move || {
            runtime::restarting(move || resumer.clone().resume_replication())
        });
        if broker.has_transactions() {
            let supervisor = broker.clone();
            broker.spawn_on(0, TaskKind::Duty("transaction coordinators"), move || {
                runtime::restarting(move || supervisor.clone().supervise_coordinators())
            });
        }
        if broker.is_authorization_enabled() {
            let follower = broker.clone();
            broker.spawn_on(0, TaskKind::Critical("permission changes"), move || follower.follow_permission_changes());
        }
        let mut watch = tenancy.watch_policies();
        let policy_broker = broker.clone();
        broker.spawn_on(0, TaskKind::Critical("namespace policies"), move || async move {
            loop {
                // Both branches are cancel-safe. A single task pushes all changes, so that no topic receives old
                // policies after new ones.
                let changed = runtime::select! {
                    event = watch.next() => match event {
                        Some(event) => tenancy.on_event(&event),
                        None => break,
                    },
                    Some(name) = newly_followed.recv() => ChangedNamespaces::Namespace(name),
                };
                let result = match changed {
                    ChangedNamespaces::NoNamespace => Ok(()),
                    ChangedNamespaces::Namespace(name) => policy_broker.push_namespace_policies(&[name]).await,
                    ChangedNamespaces::AllNamespaces => match tenancy.all_namespaces().await {
                        Ok(names) => policy_broker.push_namespace_policies(&names).await,
                        Err(error) => Err(error),
                    },
                };
                if let Err(error) = result {
                    tracing::warn!(%error, "cannot read changed policies: open topics keep the old ones");
                }
            }
        });
        Ok(broker)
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

    /// Hands the bundles over to other brokers, if there are any. Then stops accepting work and starts closing the
    /// remaining topics.
    ///
    /// On return the outboxes hold, for every client, the outcome of the messages it sent and the notice that its
    /// producers and consumers are closed. Stop the listeners after this call and not before, because clients resend
    /// messages for which they have no receipt. Closing takes one commit, or at most a few seconds if a bookie does
    /// not answer.
    pub async fn close_clients(&self) {
        self.inner.ledgers.stop_waiting();
        self.leave_cluster().await;
        self.inner.stopping.store(true, Ordering::SeqCst);
        let asked = self.inner.shards.iter().map(|shard| {
            let (reply, gone) = oneshot::channel();
            shard.post(Command::DisconnectClients { reply });
            gone
        });
        for gone in asked.collect::<Vec<_>>() {
            // A shard that has stopped has no clients.
            let _ = gone.await;
        }
        self.close_own_cluster().await;
    }

    /// Stops accepting work, closes all topics, persists cursors, seals ledgers and stops the shards.
    ///
    /// The time is bounded by `brokerShutdownTimeoutMs`; topics that are not closed by then are recovered at the next
    /// start. Call this after [`Self::close_clients`] and after stopping the listeners, whose connections end with the
    /// shards.
    pub async fn shutdown(&self) {
        self.inner.stopping.store(true, Ordering::SeqCst);
        if self.inner.is_shut_down.swap(true, Ordering::SeqCst) {
            return;
        }
        self.inner.shards.iter().for_each(|shard| shard.post(Command::Stop));
        let all = async {
            self.inner.registration.unregister().await;
            for thread in &self.inner.threads {
                thread.ended().await;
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
        // If this is called twice, the first client is kept: both reach the same brokers.
        let _ = self.inner.peers.set(peers);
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

    /// Returns the budget, in bytes, for the state that clients make this broker hold outside its caches and buffers.
    pub fn memory(&self) -> &TenantBudget {
        &self.inner.memory
    }

    /// Returns the number of shards: the threads that own topics and also serve connections.
    pub fn shards(&self) -> usize {
        self.inner.shards.len()
    }

    /// Returns the total time for which a shard's thread has been busy with work that no other thread could do.
    pub fn busy_time(&self, shard: usize) -> Duration {
        self.inner.threads[shard].busy_time().saturating_sub(self.inner.shards[shard].spare_time_used())
    }

    /// Returns the index of the shard that has this mailbox, as found in a producer or consumer handle.
    pub fn shard_with(&self, mailbox: &Mailbox) -> Option<usize> {
        self.inner.shards.iter().position(|shard| std::ptr::eq(&**shard, mailbox))
    }

    /// Starts a task on the thread of shard `shard` (a `current_thread` runtime with I/O and timers). `make` runs on
    /// that thread, so the future that it returns need not be `Send`.
    pub fn spawn_on<F>(&self, shard: usize, kind: TaskKind, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.inner.shards[shard]
            .post(Command::Spawn(kind, Box::new(move || Box::pin(make()) as Pin<Box<dyn Future<Output = ()>>>)));
    }

    /// Returns the number of bytes waiting to be written to sockets, over all connections.
    pub fn outbound_bytes(&self) -> usize {
        self.inner.outbound.used_bytes()
    }

    /// Creates the outbox for a new connection.
    pub fn new_outbox(&self) -> Arc<Outbox> {
        let id = self.inner.next_outbox.fetch_add(1, Ordering::Relaxed);
        Arc::new(Outbox::new(id, self.inner.outbound.clone()))
    }

    /// Finds the owner of the topic, acquiring its bundle if necessary.
    ///
    /// # Errors
    /// `TopicNotFound` if the namespace does not exist; `TooManyRequests`; `NotAllowed` for a transaction coordinator
    /// if transactions are disabled here and no other broker owns it.
    pub async fn lookup(&self, topic: &TopicName) -> Result<Lookup, BrokerError> {
        self.for_default_listener(topic, self.find(topic, BrokerChoice::Undecided).await?)
    }

    fn for_default_listener(&self, topic: &TopicName, found: Lookup) -> Result<Lookup, BrokerError> {
        let Some(listener) = &self.listener else { return Ok(found) };
        let missing = || format!("the broker of {topic} has no `{listener}` among its advertisedListeners");
        found.for_listener(listener).ok_or_else(|| BrokerError::new(BrokerErrorKind::ServiceNotReady, missing()))
    }

    /// Like [`Self::lookup`], after another broker has chosen this one: only an isolation policy keeps it from taking
    /// an unowned bundle.
    pub async fn lookup_authoritative(&self, topic: &TopicName) -> Result<Lookup, BrokerError> {
        self.for_default_listener(topic, self.find(topic, BrokerChoice::ThisBroker).await?)
    }

    async fn find(&self, topic: &TopicName, choice: BrokerChoice) -> Result<Lookup, BrokerError> {
        let Ok(_permit) = self.inner.lookups.try_acquire() else {
            return Err(BrokerError::new(BrokerErrorKind::TooManyRequests, "too many concurrent lookup requests"));
        };
        if is_coordinator(topic) && !self.has_transactions() {
            // The lookup must not acquire the bundle, so that a broker with transactions enabled can take it.
            let other = self.other_owner_of(topic).await?;
            let none = || BrokerError::new(BrokerErrorKind::NotAllowed, NO_TRANSACTIONS);
            return other.map(|other| Lookup::of_other_broker(&other)).ok_or_else(none);
        }
        let config = &self.inner.config;
        // The bundles of a namespace that is being deleted are being released, and must not be acquired again.
        self.check_served_here(topic, &*self.namespace_for_new_topic(topic).await?)?;
        let (_, owner) = self.resolve_owner(topic, choice).await?;
        Ok(match owner {
            Owner::Us { .. } => Lookup {
                service_url: config.service_url.clone(),
                service_url_tls: config.service_url_tls.clone(),
                web_service_url: config.web_service_url.clone(),
                web_service_url_tls: config.web_service_url_tls.clone(),
                authoritative: true,
                local: true,
                // Clients of a standalone broker keep using the address that they connected to.
                listeners: Some(config.listeners.clone())
                    .filter(|known| !known.is_empty() || !config.initializes_cluster),
            },
            Owner::Other(other) => Lookup::of_other_broker(&other),
        })
    }

    /// Returns the number of partitions: 0 for a non-partitioned topic, or for one that may be auto-created as such.
    /// `auto_create` is the client's `metadata_auto_creation_enabled`. Fails with `TopicNotFound` if the topic neither
    /// exists nor may be created.
    pub async fn partitions(&self, topic: &TopicName, auto_create: bool) -> Result<u32, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        self.check_served_here(topic, &namespace)?;
        if topic.is_partition() {
            return match self.may_exist(topic, &namespace, Creation::Never).await? {
                Existence::Partition => Ok(0),
                Existence::Unknown { auto } if auto && auto_create => Ok(0),
                Existence::Unknown { .. } if self.is_stored_or_open(topic).await? => Ok(0),
                Existence::Unknown { .. } => Err(topic_not_found(topic)),
            };
        }
        if let Some(metadata) = self.inner.tenancy.partitioned(topic).await? {
            return Ok(metadata.partitions);
        }
        if self.is_stored_or_open(topic).await? {
            return Ok(0);
        }
        let (allowed, partitions) = self.auto_creation(&namespace);
        match partitions {
            _ if !allowed || !auto_create => Err(topic_not_found(topic)),
            None => Ok(0),
            Some(partitions) => {
                self.check_partitions(partitions)?;
                self.check_topic_limit_for(topic, &namespace, partitions).await?;
                let metadata = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
                if self.inner.tenancy.create_partitioned(topic, &metadata).await? {
                    return Ok(partitions);
                }
                // A concurrent request created the topic first.
                Ok(self.inner.tenancy.partitioned(topic).await?.map_or(0, |metadata| metadata.partitions))
            }
        }
    }

    /// Attaches a producer to a topic, after checking or registering its schema. The topic is created if auto-creation
    /// is allowed. If the producer name is held by a dead connection, that connection is closed and the request is
    /// retried.
    pub(crate) async fn create_producer(
        &self,
        request: NewProducer,
    ) -> Result<(ProducerHandle, ProducerCreated), BrokerError> {
        let topic = request.topic.clone();
        check_not_coordinator_log(&topic)?;
        crate::system_log::check_not_system_log(&topic, "written")?;
        self.check_served_here(&topic, &*self.namespace_of(&topic).await?)?;
        let schema_version = self.schema_of_producer(&request).await?;
        let mut request = Box::new(request);
        loop {
            let ask = |reply| TopicRequest::CreateProducer { request, reply };
            match self.ask_topic(&topic, Creation::IfAllowed, ask).await? {
                ProducerOutcome::Created(handle, created) => {
                    return Ok((handle, ProducerCreated { schema_version, ..created }));
                }
                // The liveness check closes a dead connection, and its producers with it.
                ProducerOutcome::NameTaken { request: again, by, error } => {
                    if by.is_alive(self.inner.config.connection_liveness_check_timeout).await {
                        return Err(error);
                    }
                    request = again;
                }
            }
        }
    }

    /// Attaches a consumer to a subscription, after checking its schema. If a consumer on a dead connection is in the
    /// way, that connection is closed and the request is retried.
    pub(crate) async fn subscribe(&self, request: NewConsumer) -> Result<ConsumerHandle, BrokerError> {
        let topic = request.topic.clone();
        check_not_coordinator_log(&topic)?;
        self.check_served_here(&topic, &*self.namespace_of(&topic).await?)?;
        let creation = if request.force_topic_creation { Creation::IfAllowed } else { Creation::Never };
        self.check_schema_of_consumer(&request, creation).await?;
        let may_conflict = !matches!(request.sub_type, SubscriptionType::Shared | SubscriptionType::Failover);
        let retry_request = may_conflict.then(|| request.clone());
        let mut attempt = request;
        loop {
            let ask = |reply| TopicRequest::Subscribe { request: Box::new(attempt), reply };
            let refused = match self.ask_topic(&topic, creation, ask).await {
                Err(error) if matches!(error.kind, BrokerErrorKind::ConsumerBusy | BrokerErrorKind::ConsumerAssign) => {
                    error
                }
                result => return result,
            };
            let Some(original) = retry_request.as_ref() else { return Err(refused) };
            let (subscription, sub_type) = (original.subscription.clone(), original.sub_type);
            let keys = original.key_shared.clone();
            let ask = |reply| TopicRequest::ConflictingConsumer { subscription, sub_type, keys, reply };
            match self.ask_topic(&topic, Creation::Never, ask).await {
                // The liveness check closes a dead connection, and its consumers with it.
                Ok(Some(other_connection))
                    if other_connection.id() != original.outbox.id()
                        && !other_connection.is_alive(self.inner.config.connection_liveness_check_timeout).await =>
                {
                    attempt = original.clone();
                }
                Ok(_) | Err(_) => return Err(refused),
            }
        }
    }

    /// Sends a request to the shard of a topic that this broker owns, opening the topic if necessary.
    pub(crate) async fn ask_topic<T>(
        &self,
        topic: &TopicName,
        creation: Creation,
        request: impl FnOnce(Reply<T>) -> TopicRequest,
    ) -> Result<T, BrokerError> {
        let grant = self.grant(topic, creation).await?;
        let (reply, answer) = oneshot::channel();
        let command = Command::Open { topic: topic.clone(), grant, request: request(reply) };
        self.shard_of(topic).post(command);
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }

    /// Checks that this broker owns the topic, and collects what its shard needs to open it: proof of ownership, the
    /// policies, and whether the topic may be created.
    pub(crate) async fn grant(&self, topic: &TopicName, creation: Creation) -> Result<OwnershipGrant, BrokerError> {
        if self.inner.stopping.load(Ordering::Relaxed) {
            return Err(BrokerError::stopping());
        }
        let (namespace, owner) = self.owner(topic).await?;
        let (term, tenure) = match owner {
            Owner::Us { term, tenure } => (term, tenure),
            Owner::Other(other) => return Err(served_elsewhere_error(topic, &other)),
        };
        // A pending-ack log is opened as a topic only so that the deletion of its namespace can remove what a crash
        // left behind.
        if is_pending_ack_log(topic) && !namespace.policies.deleted {
            return Err(reserved_name_error(topic));
        }
        let may_create = match (creation, self.may_exist(topic, &namespace, creation).await?) {
            (Creation::Always, _) => true,
            (_, Existence::Partition) => true,
            // Brokers need these system topics regardless of the auto-creation policy.
            (Creation::IfAllowed, Existence::Unknown { auto }) => {
                auto || [CHANGE_EVENTS, SNAPSHOTS].contains(&topic.local_name())
            }
            (Creation::Never, Existence::Unknown { .. }) => false,
        };
        let create = may_create && !namespace.policies.deleted;
        if create {
            self.check_topic_limit(topic, &namespace).await?;
        }
        let policies = self.load_effective_policies(topic, &namespace).await;
        Ok(OwnershipGrant { term, tenure, namespace, policies, create })
    }

    /// Returns whether exactly this topic exists. A non-persistent topic exists while it is open.
    pub(crate) async fn is_stored_or_open(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        if topic.is_persistent() {
            return self.inner.tenancy.managed_ledger_exists(topic).await;
        }
        let (reply, answer) = oneshot::channel();
        self.shard_of(topic).post(Command::IsOpen { topic: topic.clone(), reply });
        // A shard that has stopped has no topics.
        Ok(answer.await.unwrap_or(false))
    }

    /// Returns the open non-persistent topics of a namespace.
    pub(crate) async fn non_persistent_topics(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        let found = self.ask_shards(|reply| Command::NonPersistentTopics { namespace: namespace.clone(), reply }).await;
        found.into_iter().flatten().collect()
    }

    /// Sends a command to each shard in turn, and collects the answers.
    pub(crate) async fn ask_shards<T>(&self, command: impl Fn(oneshot::Sender<T>) -> Command) -> Vec<T> {
        let mut answers = Vec::new();
        for shard in self.all_shards() {
            let (reply, answer) = oneshot::channel();
            shard.post(command(reply));
            // A shard that has stopped has no topics.
            answers.extend(answer.await);
        }
        answers
    }

    /// Succeeds if the topic already exists or its namespace may have one more topic.
    async fn check_topic_limit(&self, topic: &TopicName, namespace: &Namespace) -> Result<(), BrokerError> {
        // The partitions of a partitioned topic were counted when it was created.
        let Some(_) = self.max_topics(topic, namespace) else { return Ok(()) };
        if self.is_stored_or_open(topic).await?
            || self.inner.tenancy.partitioned(&topic.partitioned_topic()).await?.is_some()
        {
            return Ok(());
        }
        self.check_topic_limit_for(topic, namespace, 1).await
    }

    /// Fails with `TooManyRequests` if `more` additional topics would exceed the namespace's topic limit.
    pub(crate) async fn check_topic_limit_for(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        more: u32,
    ) -> Result<(), BrokerError> {
        let Some(max) = self.max_topics(topic, namespace) else { return Ok(()) };
        let present = self.matching_topics(&topic.namespace(), TopicsMode::All, None).await?.len();
        if present as u64 + u64::from(more) > u64::from(max) {
            let message = "Exceed maximum number of topics in namespace.";
            return Err(BrokerError::new(BrokerErrorKind::TooManyRequests, message));
        }
        Ok(())
    }

    /// Returns the namespace's topic limit, if there is one and it applies to this topic.
    fn max_topics(&self, topic: &TopicName, namespace: &Namespace) -> Option<u32> {
        let max = namespace.policies.max_topics_per_namespace.or(self.settings().max_topics_per_namespace);
        max.filter(|max| *max > 0 && topic.namespace().tenant() != HEARTBEAT_TENANT && !is_system(topic))
    }

    /// Checks the name against the partitioned-topic metadata, to decide whether a topic may be opened under it.
    async fn may_exist(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        creation: Creation,
    ) -> Result<Existence, BrokerError> {
        let (auto, _) = self.auto_creation(namespace);
        let base = topic.partitioned_topic();
        match (self.inner.tenancy.partitioned(&base).await?, topic.partition_index()) {
            (None, _) => Ok(Existence::Unknown { auto }),
            (Some(metadata), Some(index)) if index < metadata.partitions => Ok(Existence::Partition),
            (Some(metadata), Some(_)) => {
                let count = metadata.partitions;
                let message = format!("Illegal topic partition name {topic} with max allowed {count} partitions");
                let kind =
                    if topic.is_persistent() { BrokerErrorKind::NotAllowed } else { BrokerErrorKind::TopicNotFound };
                Err(BrokerError::new(kind, message))
            }
            // Only the partitions have statistics and subscriptions, not the partitioned topic itself.
            (Some(_), None) if creation == Creation::Never => Err(topic_not_found(topic)),
            (Some(_), None) => {
                let message =
                    format!("{topic} is a partitioned topic: use its partitions, {topic}-partition-0 and so on");
                Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
            }
        }
    }

    /// Returns whether topics are auto-created on first use, and with how many partitions.
    pub(crate) fn auto_creation(&self, namespace: &Namespace) -> (bool, Option<u32>) {
        let config = self.settings();
        let (mut allowed, mut topic_type) = (config.allow_auto_topic_creation, config.auto_topic_creation_type);
        let mut partitions = config.default_num_partitions;
        if let Some(policy) = &namespace.policies.auto_topic_creation_override {
            allowed = policy.allow_auto_topic_creation;
            match policy.topic_type.as_deref() {
                Some("partitioned") => topic_type = TopicType::Partitioned,
                Some(_) => topic_type = TopicType::NonPartitioned,
                None => {}
            }
            partitions = policy.default_num_partitions.unwrap_or(partitions);
        }
        let allowed = allowed && !namespace.policies.deleted;
        (allowed, (topic_type == TopicType::Partitioned).then_some(partitions.max(1)))
    }

    pub(crate) async fn namespace_of(&self, topic: &TopicName) -> Result<Arc<Namespace>, BrokerError> {
        let name = topic.namespace();
        if self.is_heartbeat(&name) {
            return Ok(Arc::new(Namespace::heartbeat()));
        }
        match self.served_namespace(&name).await? {
            Some(namespace) => Ok(namespace),
            None => Err(BrokerError::new(BrokerErrorKind::TopicNotFound, "Namespace not found")),
        }
    }

    /// Returns a namespace whose topics can be served: one that exists, or one that needs no creation.
    pub(crate) async fn served_namespace(&self, name: &NamespaceName) -> Result<Option<Arc<Namespace>>, BrokerError> {
        let stored = self.inner.tenancy.namespace(name).await?;
        Ok(stored.or_else(|| self.needs_no_creation(name).then(|| Arc::new(Namespace::implicit()))))
    }

    /// Returns whether this is a legacy name (`tenant/cluster/namespace`) of a single cluster, which Pulsar serves
    /// whether or not it was created.
    ///
    /// With authorization it must be created. Otherwise a tenant could escape its limits, and its topics would outlive
    /// it and pass to the next tenant of that name.
    pub(crate) fn needs_no_creation(&self, name: &NamespaceName) -> bool {
        let is_local = |cluster: &str| cluster != "global" && !self.is_authorization_enabled();
        // The metadata of `a/b/persistent` would be among that of the topics of `a/b`.
        name.cluster().is_some_and(is_local) && name.local_name().parse::<pulsar_proto::Domain>().is_err()
    }

    /// Like [`Self::namespace_of`], for a topic that is to be created: fails if the namespace is being deleted.
    pub(crate) async fn namespace_for_new_topic(&self, topic: &TopicName) -> Result<Arc<Namespace>, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        if namespace.policies.deleted {
            return Err(BrokerError::new(BrokerErrorKind::TopicNotFound, "Namespace not found"));
        }
        Ok(namespace)
    }

    /// Returns whether this is the heartbeat namespace that this broker uses for its health check.
    pub(crate) fn is_heartbeat(&self, name: &NamespaceName) -> bool {
        name.tenant() == HEARTBEAT_TENANT && name.local_name() == self.config().broker_id
    }

    /// Returns the redirect error if another broker owns the topic. Never acquires the bundle.
    pub(crate) async fn redirect_to_owner(&self, topic: &TopicName) -> Result<Option<BrokerError>, BrokerError> {
        Ok(self.other_owner_of(topic).await?.map(|other| served_elsewhere_error(topic, &other)))
    }

    async fn other_owner_of(&self, topic: &TopicName) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        // A namespace that does not exist has no owner.
        let Some(namespace) = self.served_namespace(&topic.namespace()).await? else { return Ok(None) };
        let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
        self.live_owner(&bundle).await
    }

    pub(crate) fn shard_of(&self, topic: &TopicName) -> &Mailbox {
        &self.inner.shards[self.shard_index(topic)]
    }

    pub(crate) fn shard_index(&self, topic: &TopicName) -> usize {
        topic.bundle_hash() as usize % self.shards()
    }

    pub(crate) fn all_shards(&self) -> &[Arc<Mailbox>] {
        &self.inner.shards
    }
}

fn check_not_coordinator_log(topic: &TopicName) -> Result<(), BrokerError> {
    if is_coordinator_log(topic) { Err(reserved_name_error(topic)) } else { Ok(()) }
}

fn reserved_name_error(topic: &TopicName) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotAllowed, format!("the name {topic} is reserved for a transaction log"))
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

/// Whether a request may create its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Creation {
    Never,
    /// The topic is created only if the auto-creation policy allows it.
    IfAllowed,
    Always,
}

/// What can be told about a topic's existence from its name and the partitioned-topic metadata.
enum Existence {
    /// The topic is a partition of a partitioned topic, and is created on first use.
    Partition,
    /// Only the topic's managed ledger can tell. `auto` is true if the topic may be auto-created.
    Unknown { auto: bool },
}

pub(crate) fn served_elsewhere_error(topic: &TopicName, owner: &NamespaceEphemeralData) -> BrokerError {
    let message = format!("Namespace bundle for topic ({topic}) not served by this instance");
    BrokerError::served_elsewhere(message, owner.web_address())
}
