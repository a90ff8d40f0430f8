//! The typed way in: what the doors (binary protocol, admin REST, …) may ask, and how the broker answers. No command
//! frames, no HTTP.

use std::collections::BTreeMap;
use std::future::Future;
use std::num::NonZero;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_types::{
    BrokerConfig, BrokerError, BrokerErrorKind, Listener, Namespace, SharedLimits, TopicType, is_coordinator,
    is_coordinator_log, is_pending_ack_log, is_system, topic_not_found,
};
use bytes::Bytes;
use ledger::{Chain, LedgerError, Ledgers};
use managed_ledger::{Context, quorums_of_policy};
use metadata::CreateMode;
use packages::Packages;
use parking_lot::{Mutex, RwLock};
use policies::events::CHANGE_EVENTS;
use policies::{IsolationPolicies, PartitionedTopicMetadata, PersistencePolicies};
use pulsar_proto::{NamespaceName, TopicName};
use rate_limit::{Attempts, Rate};
use schemas::SchemaRegistry;
use tenancy::{
    Changed, ClusterUrls, NamespaceEphemeralData, Owner, OwnershipShell, Tenancy, TenancyLimits, metadata_error,
};
use tokio::runtime::RuntimeMetrics;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use topics::stats::QuotaChecks;
use topics::{
    Command, ConsumerHandle, Env, Grant, Mailbox, NewConsumer, NewProducer, OutboundBudget, Outbox, ProducerCreated,
    ProducerHandle, ProducerNames, ProducerOutcome, PublishLatencies, Reply, Retired, SubscriptionType, TopicRequest,
    start_shard,
};
use transactions::formats::snapshots::SNAPSHOTS;

use crate::admin::TopicsMode;
use crate::changing_settings::{ChangingSettings, CurrentSettings};
use crate::neighbours::Neighbours;
use crate::placement::{Choice, Isolation};
use crate::registration::Registration;
use crate::topic_policies::FollowedNamespaces;
use crate::transactions::Coordinators;

/// So many topics that nobody uses are deleted at a time.
const MAX_RETIRED: usize = 1024;

/// The tenant of the namespaces named after brokers, which each broker uses to check itself.
pub(crate) const HEARTBEAT_TENANT: &str = "pulsar";

const NO_TRANSACTIONS: &str = "this broker has no transactions: build the client without them";

/// Who serves a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lookup {
    pub service_url: String,
    pub service_url_tls: Option<String>,
    pub web_service_url: String,
    pub web_service_url_tls: Option<String>,
    /// True: connect there. False: ask there.
    pub authoritative: bool,
    /// The owner is this broker.
    pub local: bool,
    /// Further addresses of the owner. `None`: it has one for all, whatever name they ask for.
    pub listeners: Option<BTreeMap<String, Listener>>,
}

impl Lookup {
    /// At another broker.
    fn at(other: &NamespaceEphemeralData) -> Self {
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

    /// The same for a client that asks for the address of this name. `None`: there is none.
    pub fn through(self, listener: &str) -> Option<Lookup> {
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
    /// See [`Self::behind`].
    listener: Option<Arc<str>>,
}

pub(crate) struct Inner {
    /// As at the start. What may have changed since is in `settings`.
    pub(crate) config: BrokerConfig,
    pub(crate) followed: FollowedNamespaces,
    pub(crate) settings: RwLock<CurrentSettings>,
    pub(crate) changing: OnceLock<ChangingSettings>,
    pub(crate) taking_over: tokio::sync::Mutex<()>,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) ownership: Arc<OwnershipShell>,
    pub(crate) schemas: SchemaRegistry,
    pub(crate) packages: Packages,
    /// As it was read last.
    pub(crate) isolation: Mutex<Option<(IsolationPolicies, Arc<Isolation>)>>,
    pub(crate) ledgers: Arc<Ledgers>,
    pub(crate) registration: Arc<Registration>,
    pub(crate) coordinators: Coordinators,
    pub(crate) neighbours: OnceLock<Arc<dyn Neighbours>>,
    outbound: Arc<OutboundBudget>,
    pub(crate) quota_checks: Mutex<QuotaChecks>,
    pub(crate) rights: watch::Sender<()>,
    /// Lines of the log about those who lack one.
    pub(crate) refusals: Mutex<Attempts>,
    shards: Arc<[Arc<Mailbox>]>,
    /// Resolves when the shard's thread has ended.
    ended: Mutex<Vec<oneshot::Receiver<()>>>,
    threads: Vec<RuntimeMetrics>,
    lookups: Semaphore,
    next_outbox: AtomicU64,
    stopping: AtomicBool,
}

impl Broker {
    /// Starts the shards' threads, and tells the cluster that there is one more broker. The bookie and the metadata store are the
    /// caller's: they are closed after [`Broker::shutdown`].
    pub async fn start(config: BrokerConfig, storage: Context) -> Result<Broker, BrokerError> {
        let store = storage.metadata.clone();
        let tenancy = Arc::new(Tenancy::new(store.clone(), config.cluster.clone(), limits(&config)));
        let urls = ClusterUrls {
            web_service_url: &config.web_service_url,
            service_url: &config.service_url,
            web_service_url_tls: config.web_service_url_tls.as_deref(),
            service_url_tls: config.service_url_tls.as_deref(),
        };
        let initialise = async { if config.founds_cluster { tenancy.initialise(urls).await } else { Ok(()) } };
        let counter = "/counters/producer-name/-";
        let registration = Arc::new(Registration::new(store.clone(), &config));
        // Together: they share a commit.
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
        let us = NamespaceEphemeralData {
            native_url: config.service_url.clone(),
            native_url_tls: config.service_url_tls.clone(),
            http_url: config.web_service_url.clone(),
            http_url_tls: config.web_service_url_tls.clone(),
            disabled: false,
            advertised_listeners: config.listeners.clone(),
        };
        let ownership =
            Arc::new(OwnershipShell::new(store, &us, shards.iter().map(|shard| shard.clone() as _).collect()));
        let limits = SharedLimits::new(config.rates.publish, config.rates.dispatch, count);
        let (retired, mut retiring) = mpsc::channel(MAX_RETIRED);
        let (mut ended, mut threads) = (Vec::new(), Vec::new());
        for (index, mailbox) in shards.iter().enumerate() {
            let env = Env {
                config: config.clone(),
                mailbox: mailbox.clone(),
                producer_names: producer_names.clone(),
                outbound: outbound.clone(),
                limits: limits.clone(),
                shard: index,
                retired: retired.clone(),
                publishes: PublishLatencies::default(),
            };
            let thread = start_shard(index, count, env, storage.clone())?;
            ended.push(thread.ended);
            threads.push(thread.metrics);
        }
        let (news, mut newly_followed) = mpsc::unbounded_channel();
        let inner = Inner {
            followed: FollowedNamespaces::new(news),
            lookups: Semaphore::new(config.max_concurrent_lookups.min(Semaphore::MAX_PERMITS)),
            settings: RwLock::new(CurrentSettings::at_start(&config, limits)),
            changing: OnceLock::new(),
            taking_over: tokio::sync::Mutex::default(),
            config,
            tenancy: tenancy.clone(),
            ownership: ownership.clone(),
            schemas: SchemaRegistry::new(storage.metadata.clone(), storage.ledgers.clone()),
            isolation: Mutex::default(),
            packages: Packages::new(storage.metadata.clone(), storage.ledgers.clone()),
            ledgers: storage.ledgers.clone(),
            registration: registration.clone(),
            coordinators: Coordinators::default(),
            neighbours: OnceLock::new(),
            outbound,
            quota_checks: Mutex::default(),
            rights: watch::Sender::new(()),
            refusals: Mutex::new(Attempts::new(Rate::per_second(10))),
            shards,
            ended: Mutex::new(ended),
            threads,
            next_outbox: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
        };
        let broker = Broker { inner: Arc::new(inner), listener: None };
        // All end with shard 0.
        let cleaner = broker.clone();
        broker.spawn_on(0, move || async move {
            while let Some(Retired { topic, deleted }) = retiring.recv().await {
                // The partitions of a topic share one schema and their policies, which stay for those that come back.
                if topic.is_partition() || !matches!(deleted.await, Ok(Ok(()))) {
                    continue;
                }
                if let Err(error) = cleaner.delete_schema(&topic, true).await {
                    tracing::warn!(%topic, %error, "cannot delete the schema of a topic that was deleted");
                }
                cleaner.drop_topic_policies(&topic).await;
            }
        });
        if let Some(interval) = broker.config().backlog_quota_check_interval {
            let checked = broker.clone();
            broker.spawn_on(0, move || checked.keep_checking_quotas(interval));
        }
        let (session, nodes) = (ownership.clone().follow_session(tokio::time::sleep), ownership.follow_nodes());
        let registered = registration.keep();
        broker.spawn_on(0, move || session);
        broker.spawn_on(0, move || nodes);
        broker.spawn_on(0, move || registered);
        if broker.has_transactions() {
            let keeper = broker.clone();
            broker.spawn_on(0, move || keeper.keep_coordinators());
        }
        if broker.asks_for_rights() {
            let follower = broker.clone();
            broker.spawn_on(0, move || follower.follow_rights());
        }
        let mut watch = tenancy.watch_policies();
        let teller = broker.clone();
        broker.spawn_on(0, move || async move {
            loop {
                // Both keep what is not taken. One task tells everything, so that nobody hears old policies after new ones.
                let changed = tokio::select! {
                    event = watch.next() => match event {
                        Some(event) => tenancy.on_event(&event),
                        None => break,
                    },
                    Some(name) = newly_followed.recv() => Changed::Namespace(name),
                };
                let result = match changed {
                    Changed::Nothing => Ok(()),
                    Changed::Namespace(name) => teller.tell_policies(&[name]).await,
                    Changed::Anything => match tenancy.all_namespaces().await {
                        Ok(names) => teller.tell_policies(&names).await,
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

    /// Whether there are bookies enough for ledgers of that kind.
    ///
    /// # Errors
    /// `PreconditionFailed`, with how many there are.
    pub fn check_persistence(&self, policy: &PersistencePolicies) -> Result<(), BrokerError> {
        let refused = |message: String| BrokerError::new(BrokerErrorKind::PreconditionFailed, message);
        let PersistencePolicies { bookkeeper_ensemble, bookkeeper_write_quorum, bookkeeper_ack_quorum, .. } = *policy;
        let quorums = quorums_of_policy(bookkeeper_ensemble, bookkeeper_write_quorum, bookkeeper_ack_quorum)
            .ok_or_else(|| refused("no ledger can have such quorums".to_owned()))?;
        // What all ledgers have is not refused because a disk is full at the moment.
        if quorums.ensemble() <= self.inner.ledgers.quorums().ensemble() {
            return Ok(());
        }
        self.inner.ledgers.check_writable(quorums).map_err(|error| {
            refused(match error {
                LedgerError::NotEnoughBookies(too_few) => too_few.to_string(),
                error => Chain(&error).to_string(),
            })
        })
    }

    /// Takes no more work and begins to close all topics. On return every client has been told what became of the messages it
    /// sent, and that its producers and consumers are closed. What it has been told lies in the outboxes: the doors are to be
    /// stopped now, and not before, because clients send again what they have no receipt for. Takes a commit, and a few seconds at
    /// most where a bookie does not answer.
    pub async fn send_clients_away(&self) {
        self.inner.stopping.store(true, Ordering::SeqCst);
        let asked = self.inner.shards.iter().map(|shard| {
            let (reply, gone) = oneshot::channel();
            shard.post(Command::SendClientsAway { reply });
            gone
        });
        for gone in asked.collect::<Vec<_>>() {
            // A shard that has stopped has no clients.
            let _ = gone.await;
        }
    }

    /// Stops taking work, closes all topics, stores cursors and seals ledgers, ends the shards. Bounded by
    /// `brokerShutdownTimeoutMs`: what is not closed by then is recovered at the next start. To be called after
    /// [`Self::send_clients_away`] and the end of the doors, whose connections end with the shards.
    pub async fn shutdown(&self) {
        self.inner.stopping.store(true, Ordering::SeqCst);
        let ended = std::mem::take(&mut *self.inner.ended.lock());
        if ended.is_empty() {
            return;
        }
        self.inner.shards.iter().for_each(|shard| shard.post(Command::Stop));
        let all = async {
            self.inner.registration.leave().await;
            for shard in ended {
                // A dropped sender is an end, too.
                let _ = shard.await;
            }
        };
        if tokio::time::timeout(self.settings().shutdown_timeout, all).await.is_err() {
            // Their bundles stay ours until the session ends: somebody else must not open them now.
            tracing::error!("some topics could not be closed in time: they are recovered at the next start");
            return;
        }
        self.inner.ownership.release_all().await;
    }

    /// Shows the way to the other brokers, once. Without it, what they serve of a partitioned topic cannot be reached from here.
    pub fn meet(&self, neighbours: Arc<dyn Neighbours>) {
        // Whoever was first stays: all ways lead to the same brokers.
        let _ = self.inner.neighbours.set(neighbours);
    }

    /// The same broker for a door whose clients are told the addresses of this name, unless they ask for others.
    #[must_use]
    pub fn behind(&self, listener: &str) -> Broker {
        Broker { inner: self.inner.clone(), listener: Some(listener.into()) }
    }

    pub(crate) fn inner(&self) -> &Inner {
        &self.inner
    }

    pub fn config(&self) -> &BrokerConfig {
        &self.inner.config
    }

    /// Threads that own topics; connections live on them too.
    pub fn shards(&self) -> usize {
        self.inner.shards.len()
    }

    /// For how long the thread of a shard has had something to do.
    pub fn busy_time(&self, shard: usize) -> Duration {
        self.inner.threads[shard].worker_total_busy_duration(0)
    }

    /// The shard that a producer's or consumer's handle leads to.
    pub fn shard_with(&self, mailbox: &Mailbox) -> Option<usize> {
        self.inner.shards.iter().position(|shard| std::ptr::eq(&**shard, mailbox))
    }

    /// Starts a task on the thread of shard `shard` (a `current_thread` runtime with I/O and time). `make` runs there, so
    /// what it makes need not be `Send`.
    pub fn spawn_on<F>(&self, shard: usize, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.inner.shards[shard]
            .post(Command::Spawn(Box::new(move || Box::pin(make()) as Pin<Box<dyn Future<Output = ()>>>)));
    }

    /// Bytes that wait for sockets, over all connections.
    pub fn outbound_bytes(&self) -> usize {
        self.inner.outbound.used_bytes()
    }

    /// One for each connection.
    pub fn new_outbox(&self) -> Arc<Outbox> {
        let id = self.inner.next_outbox.fetch_add(1, Ordering::Relaxed);
        Arc::new(Outbox::new(id, self.inner.outbound.clone()))
    }

    /// Finds (or becomes) the owner of the topic. `TopicNotFound` when the namespace does not exist; `TooManyRequests`; `NotAllowed`
    /// for a coordinator of transactions that no other broker has, where there are none.
    pub async fn lookup(&self, topic: &TopicName) -> Result<Lookup, BrokerError> {
        let found = self.find(topic, Choice::Open).await?;
        let Some(listener) = &self.listener else { return Ok(found) };
        let missing = || format!("the broker of {topic} has no `{listener}` among its advertisedListeners");
        found.through(listener).ok_or_else(|| BrokerError::new(BrokerErrorKind::ServiceNotReady, missing()))
    }

    /// The same where another broker has chosen this one: only an isolation policy keeps it from taking a bundle that nobody has.
    pub async fn lookup_as_chosen(&self, topic: &TopicName) -> Result<Lookup, BrokerError> {
        self.find(topic, Choice::Made).await
    }

    async fn find(&self, topic: &TopicName, choice: Choice) -> Result<Lookup, BrokerError> {
        let Ok(_permit) = self.inner.lookups.try_acquire() else {
            return Err(BrokerError::new(BrokerErrorKind::TooManyRequests, "too many concurrent lookup requests"));
        };
        if is_coordinator(topic) && !self.has_transactions() {
            // Not owned by the question, so that a broker that has transactions may take it.
            let other = self.other_owner_of(topic).await?;
            let none = || BrokerError::new(BrokerErrorKind::NotAllowed, NO_TRANSACTIONS);
            return other.map(|other| Lookup::at(&other)).ok_or_else(none);
        }
        let config = &self.inner.config;
        // Who has the bundles of a namespace that is being deleted gives them up, and nobody is to take them again.
        self.growing_namespace_of(topic).await?;
        let (_, owner) = self.owner_by(topic, choice).await?;
        Ok(match owner {
            Owner::Us { .. } => Lookup {
                service_url: config.service_url.clone(),
                service_url_tls: config.service_url_tls.clone(),
                web_service_url: config.web_service_url.clone(),
                web_service_url_tls: config.web_service_url_tls.clone(),
                authoritative: true,
                local: true,
                // Clients of a node that is alone stay with the address that they used.
                listeners: Some(config.listeners.clone()).filter(|known| !known.is_empty() || !config.founds_cluster),
            },
            Owner::Other(other) => Lookup::at(&other),
        })
    }

    /// Number of partitions; 0 for a topic that is not partitioned, or may come into being as such on first use.
    /// `auto_create` as the client's `metadata_auto_creation_enabled`. `TopicNotFound` otherwise.
    pub async fn partitions(&self, topic: &TopicName, auto_create: bool) -> Result<u32, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        if topic.is_partition() {
            return match self.may_exist(topic, &namespace, Creation::Never).await? {
                Existence::Allowed => Ok(0),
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
                self.check_room_for_topics(topic, &namespace, partitions).await?;
                let metadata = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
                if self.inner.tenancy.create_partitioned(topic, &metadata).await? {
                    return Ok(partitions);
                }
                // Somebody else was faster.
                Ok(self.inner.tenancy.partitioned(topic).await?.map_or(0, |metadata| metadata.partitions))
            }
        }
    }

    pub async fn create_producer(
        &self,
        request: NewProducer,
    ) -> Result<(ProducerHandle, ProducerCreated), BrokerError> {
        let topic = request.topic.clone();
        check_holds_messages(&topic)?;
        let schema_version = self.schema_of_producer(&request).await?;
        let mut request = Box::new(request);
        loop {
            let ask = |reply| TopicRequest::CreateProducer { request, reply };
            match self.ask_topic(&topic, Creation::IfAllowed, ask).await? {
                ProducerOutcome::Created(handle, created) => {
                    return Ok((handle, ProducerCreated { schema_version, ..created }));
                }
                // A dead connection is closed by the question, and its producers with it.
                ProducerOutcome::NameTaken { request: again, by, error } => {
                    if by.is_alive(self.inner.config.connection_liveness_check_timeout).await {
                        return Err(error);
                    }
                    request = again;
                }
            }
        }
    }

    pub async fn subscribe(&self, request: NewConsumer) -> Result<ConsumerHandle, BrokerError> {
        let topic = request.topic.clone();
        check_holds_messages(&topic)?;
        let creation = if request.force_topic_creation { Creation::IfAllowed } else { Creation::Never };
        self.check_schema_of_consumer(&request, creation).await?;
        let can_be_alone = !matches!(request.sub_type, SubscriptionType::Shared | SubscriptionType::Failover);
        let again = can_be_alone.then(|| request.clone());
        let mut attempt = request;
        loop {
            let ask = |reply| TopicRequest::Subscribe { request: Box::new(attempt), reply };
            let refused = match self.ask_topic(&topic, creation, ask).await {
                Err(error) if matches!(error.kind, BrokerErrorKind::ConsumerBusy | BrokerErrorKind::ConsumerAssign) => {
                    error
                }
                result => return result,
            };
            let Some(same) = again.as_ref() else { return Err(refused) };
            let (subscription, sub_type) = (same.subscription.clone(), same.sub_type);
            let keys = same.key_shared.clone();
            let ask = |reply| TopicRequest::Rival { subscription, sub_type, keys, reply };
            match self.ask_topic(&topic, Creation::Never, ask).await {
                // A dead connection is closed by the question, and its consumers with it.
                Ok(Some(rival))
                    if rival.id() != same.outbox.id()
                        && !rival.is_alive(self.inner.config.connection_liveness_check_timeout).await =>
                {
                    attempt = same.clone();
                }
                Ok(_) | Err(_) => return Err(refused),
            }
        }
    }

    /// Asks the owner of a topic, which is opened if need be.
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

    async fn grant(&self, topic: &TopicName, creation: Creation) -> Result<Grant, BrokerError> {
        if self.inner.stopping.load(Ordering::Relaxed) {
            return Err(BrokerError::stopping());
        }
        let (namespace, owner) = self.owner(topic).await?;
        let (term, tenure) = match owner {
            Owner::Us { term, tenure } => (term, tenure),
            Owner::Other(other) => return Err(elsewhere(topic, &other)),
        };
        // What a crash has left of those goes with its namespace.
        if is_pending_ack_log(topic) && !namespace.policies.deleted {
            return Err(no_messages(topic));
        }
        let may_create = match (creation, self.may_exist(topic, &namespace, creation).await?) {
            (Creation::Always, _) => true,
            (_, Existence::Allowed) => true,
            // Brokers keep their notes there, whatever users may create.
            (Creation::IfAllowed, Existence::Unknown { auto }) => {
                auto || [CHANGE_EVENTS, SNAPSHOTS].contains(&topic.local_name())
            }
            (Creation::Never, Existence::Unknown { .. }) => false,
        };
        let create = may_create && !namespace.policies.deleted;
        if create {
            self.check_room_for_topic(topic, &namespace).await?;
        }
        let policies = self.in_force(topic, &namespace).await;
        Ok(Grant { term, tenure, namespace, policies, create })
    }

    /// Whether the very topic is there; a non-persistent one is while it is open.
    pub(crate) async fn is_stored_or_open(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        if topic.is_persistent() {
            return self.inner.tenancy.managed_ledger_exists(topic).await;
        }
        let (reply, answer) = oneshot::channel();
        self.shard_of(topic).post(Command::IsOpen { topic: topic.clone(), reply });
        // A shard that has stopped has no topics.
        Ok(answer.await.unwrap_or(false))
    }

    /// The open non-persistent topics of a namespace.
    pub(crate) async fn passing_topics(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        let found = self.ask_shards(|reply| Command::Passing { namespace: namespace.clone(), reply }).await;
        found.into_iter().flatten().collect()
    }

    /// The answers of all shards, asked one after the other.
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

    /// Whether the topic is there or there may be one more in its namespace.
    async fn check_room_for_topic(&self, topic: &TopicName, namespace: &Namespace) -> Result<(), BrokerError> {
        // The partitions of a partitioned topic were counted when it was created.
        let Some(_) = self.max_topics(topic, namespace) else { return Ok(()) };
        if self.is_stored_or_open(topic).await?
            || self.inner.tenancy.partitioned(&topic.partitioned_topic()).await?.is_some()
        {
            return Ok(());
        }
        self.check_room_for_topics(topic, namespace, 1).await
    }

    /// Whether `more` topics may come into being beside the present ones of the namespace: `TooManyRequests`.
    pub(crate) async fn check_room_for_topics(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        more: u32,
    ) -> Result<(), BrokerError> {
        let Some(max) = self.max_topics(topic, namespace) else { return Ok(()) };
        let present = self.topics(&topic.namespace(), TopicsMode::All, false).await?.len();
        if present as u64 + u64::from(more) > u64::from(max) {
            let message = "Exceed maximum number of topics in namespace.";
            return Err(BrokerError::new(BrokerErrorKind::TooManyRequests, message));
        }
        Ok(())
    }

    /// The limit that holds for the topic, if there is one.
    fn max_topics(&self, topic: &TopicName, namespace: &Namespace) -> Option<u32> {
        let max = namespace.policies.max_topics_per_namespace.or(self.settings().max_topics_per_namespace);
        max.filter(|max| *max > 0 && topic.namespace().tenant() != HEARTBEAT_TENANT && !is_system(topic))
    }

    /// Whether the topic may be opened under that name.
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
            (Some(metadata), Some(index)) if index < metadata.partitions => Ok(Existence::Allowed),
            (Some(metadata), Some(_)) => {
                let count = metadata.partitions;
                let message = format!("Illegal topic partition name {topic} with max allowed {count} partitions");
                let kind =
                    if topic.is_persistent() { BrokerErrorKind::NotAllowed } else { BrokerErrorKind::TopicNotFound };
                Err(BrokerError::new(kind, message))
            }
            // There are statistics and subscriptions of its partitions, none of itself.
            (Some(_), None) if creation == Creation::Never => Err(topic_not_found(topic)),
            (Some(_), None) => {
                let message =
                    format!("{topic} is a partitioned topic: use its partitions, {topic}-partition-0 and so on");
                Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
            }
        }
    }

    /// Whether topics come into being on first use, and with how many partitions.
    fn auto_creation(&self, namespace: &Namespace) -> (bool, Option<u32>) {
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
        match self.inner.tenancy.namespace(&name).await? {
            Some(namespace) => Ok(namespace),
            None => Err(BrokerError::new(BrokerErrorKind::TopicNotFound, "Namespace not found")),
        }
    }

    /// The same for a topic that is to come into being: in a namespace that is being deleted none does.
    pub(crate) async fn growing_namespace_of(&self, topic: &TopicName) -> Result<Arc<Namespace>, BrokerError> {
        let namespace = self.namespace_of(topic).await?;
        if namespace.policies.deleted {
            return Err(BrokerError::new(BrokerErrorKind::TopicNotFound, "Namespace not found"));
        }
        Ok(namespace)
    }

    /// Whether it is the namespace by which this broker checks itself.
    pub(crate) fn is_heartbeat(&self, name: &NamespaceName) -> bool {
        name.tenant() == HEARTBEAT_TENANT && name.local_name() == self.config().broker_id
    }

    /// That another broker serves the topic, if one does. Nobody comes to own it by this question.
    pub(crate) async fn other_owner(&self, topic: &TopicName) -> Result<Option<BrokerError>, BrokerError> {
        Ok(self.other_owner_of(topic).await?.map(|other| elsewhere(topic, &other)))
    }

    async fn other_owner_of(&self, topic: &TopicName) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        // Without a namespace there is no owner, either.
        let Some(namespace) = self.inner.tenancy.namespace(&topic.namespace()).await? else { return Ok(None) };
        let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
        self.inner.ownership.other_owner(&bundle).await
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

fn check_holds_messages(topic: &TopicName) -> Result<(), BrokerError> {
    if is_coordinator_log(topic) { Err(no_messages(topic)) } else { Ok(()) }
}

fn no_messages(topic: &TopicName) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotAllowed, format!("the name {topic} is kept for a log of transactions"))
}

pub(crate) fn limits(config: &BrokerConfig) -> TenancyLimits {
    TenancyLimits {
        default_bundles: config.default_number_of_namespace_bundles,
        max_tenants: config.max_tenants,
        max_namespaces_per_tenant: config.max_namespaces_per_tenant,
        threads: shards(config),
    }
}

/// How many threads own topics.
fn shards(config: &BrokerConfig) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    config.shards.unwrap_or(cores).clamp(1, 64)
}

/// Whether a request may bring its topic into being.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Creation {
    Never,
    IfAllowed,
    Always,
}

/// What the names alone say about a topic.
enum Existence {
    /// A partition of a partitioned topic: created on first use.
    Allowed,
    /// Only its managed ledger can tell; `auto`: it may come into being.
    Unknown { auto: bool },
}

pub(crate) fn elsewhere(topic: &TopicName, owner: &NamespaceEphemeralData) -> BrokerError {
    let message = format!("Namespace bundle for topic ({topic}) not served by this instance");
    BrokerError::served_elsewhere(message, owner.web_address())
}
