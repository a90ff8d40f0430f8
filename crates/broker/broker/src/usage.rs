//! Holds the limits of tenants, and the rates of resource groups, across the cluster.
//!
//! Once a second each broker reports what it has served to one broker, the *usage coordinator*. The answer has the
//! broker's share of each rate, and the tenants whose storage is full. Nothing of this is stored: a new coordinator
//! learns everything again from the reports and from the nodes of the topics. A broker without limits does nothing.
//!
//! | To change | start in |
//! |---|---|
//! | how a rate is divided between brokers | `rate_shares` |
//! | which bytes count as stored | `stored_bytes`, `delayed_bytes` |
//! | what counts as a connection, or as a topic | `connections`, `topic_limit` |
//! | what brokers send to each other | `messages` |

mod connections;
mod coordinator;
mod delayed_bytes;
mod messages;
mod rate_shares;
mod stored_bytes;
mod topic_limit;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_types::{
    BrokerConfig, BrokerError, BrokerErrorKind, Fullness, LimitedResource, SharedLimits, TenantLimiters, TenantLimits,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use metadata::{MetadataError, Mirror};
use parking_lot::Mutex;
use rate_limit::{Limit, Rates};
use runtime::clock::{since_start, unix_ms};
use runtime::{BackgroundJob, TaskKind};
use serde::de::DeserializeOwned;
use tenancy::{TENANT_LIMITS, Tenancy};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::connections::Connections;
pub(crate) use self::connections::CountedConnection;
use self::coordinator::{Coordinator, Sources};
use self::delayed_bytes::DelayedBytes;
use self::messages::{Advice, RateKey, RateOwner, Report, Request};
pub use self::messages::{ResourceUsage, TenantUsage};
use self::rate_shares::LocalRates;
pub(crate) use self::topic_limit::TopicLimits;
use crate::catalog::{Catalog, HEARTBEAT_TENANT};
use crate::parts::Resources;
use crate::routing::TopicRouter;
use crate::shards::Shards;

/// The pause between two reports.
const ROUND: Duration = Duration::from_secs(1);

/// After this time without an answer, the next candidate is asked.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A broker coordinates for itself if this many candidates do not answer.
const MAX_CANDIDATES: usize = 2;

/// Topics note their sizes again after this many rounds, which repairs what a coordinator has missed.
const ROUNDS_PER_CENSUS: u64 = 60;

/// Carries requests to the usage coordinator.
pub trait UsageTransport: Send + Sync {
    /// Returns the brokers that come before this one as the coordinator, in an order on which all brokers agree.
    fn candidates(&self) -> BoxFuture<'_, Vec<String>>;

    /// Returns the id of a broker that would not enforce limits, if there is one.
    fn outdated_broker(&self) -> BoxFuture<'_, Result<Option<String>, MetadataError>>;

    /// Has a candidate call [`UsageSharing::answer`]. Returns `None` if that fails.
    fn call<'a>(&'a self, candidate: &'a str, request: &'a [u8]) -> BoxFuture<'a, Option<Bytes>>;
}

/// The limits of tenants, and the exchange of usage that enforces them.
pub struct UsageSharing {
    config: Arc<BrokerConfig>,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    limiters: Arc<TenantLimiters>,
    connections: Arc<Connections>,
    delayed: Mutex<DelayedBytes>,
    /// Empty on a standalone.
    transport: OnceLock<Box<dyn UsageTransport>>,
    limits_changed: Notify,
    /// `None` unless brokers have reported here of late.
    coordinator: Mutex<Option<Coordinator>>,
    sources: Sources,
}

type RateVisitor<'a> = dyn FnMut(&RateOwner, [LimitedResource; 2], Rates, &Limit) + 'a;

/// What a broker remembers from one round to the next.
#[derive(Default)]
struct Rounds {
    count: u64,
    /// The id of the coordinator that has answered last.
    coordinator: Option<u64>,
    rates: LocalRates,
}

impl UsageSharing {
    pub(crate) fn new(resources: &Resources, catalog: &Arc<Catalog>, router: &Arc<TopicRouter>) -> Arc<Self> {
        let (storage, tenancy) = (resources.storage.clone(), resources.tenancy.clone());
        Arc::new(Self {
            config: resources.config.clone(),
            tenancy: tenancy.clone(),
            shards: resources.shards.clone(),
            limiters: resources.tenant_limiters.clone(),
            connections: Arc::default(),
            delayed: Mutex::default(),
            transport: OnceLock::new(),
            limits_changed: Notify::new(),
            coordinator: Mutex::default(),
            sources: Sources {
                storage,
                tenancy,
                catalog: catalog.clone(),
                router: router.clone(),
                pace: Arc::default(),
            },
        })
    }

    /// Reads the limits, so that they hold from the first client on, and starts to follow and to enforce them.
    pub(crate) async fn start(self: &Arc<Self>) {
        let mirror = Mirror::default();
        mirror.watch(self.tenancy.watch_below(TENANT_LIMITS), |event| {
            Some(event.path()?.strip_prefix(TENANT_LIMITS)?.strip_prefix('/')?.to_owned())
        });
        // The task repeats a reading that fails.
        let _ = self.read_changed_limits(&mirror).await;
        let sharing = self.clone();
        self.shards.spawn(TaskKind::Critical("limits of tenants"), move || async move {
            // One task changes all rates, because the changes of a limiter must not be concurrent. The first branch ends with
            // the store, and then nothing of the second is needed.
            runtime::select! {
                () = sharing.follow_limits(&mirror) => {}
                () = sharing.keep_reporting() => {}
            }
        });
    }

    /// Makes this broker one of a cluster. Call it once.
    pub fn set_transport(&self, transport: Box<dyn UsageTransport>) {
        self.transport.get_or_init(|| transport);
    }

    /// Returns the stored limits of a tenant.
    pub async fn limits(&self, tenant: &str) -> Result<TenantLimits, BrokerError> {
        self.tenancy.tenant_limits(tenant).await
    }

    /// Sets the given limits of a tenant, removes those that are `None`, and keeps the others.
    ///
    /// # Errors
    /// `NotFound` if there is no such tenant; `InvalidArgument` for a rate of 0, and for the tenant of the brokers;
    /// `PreconditionFailed` while a broker of an earlier release runs.
    pub async fn change_limits(
        &self,
        tenant: &str,
        changes: &BTreeMap<LimitedResource, Option<u64>>,
    ) -> Result<(), BrokerError> {
        let invalid = |message: String| Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        if tenant == HEARTBEAT_TENANT {
            return invalid(format!(
                "tenant `{tenant}` cannot have limits, because the brokers use it for all tenants"
            ));
        }
        if let Some((rate, _)) = changes.iter().find(|(resource, limit)| resource.is_rate() && **limit == Some(0)) {
            return invalid(format!("{} must be at least 1, or -1 for no limit", rate.name()));
        }
        if let Some(transport) = self.transport.get().filter(|_| changes.values().any(Option::is_some)) {
            let outdated = transport.outdated_broker().await;
            if let Some(broker) = outdated.map_err(|error| tenancy::metadata_error(TENANT_LIMITS, error))? {
                let message = format!("broker {broker} would not enforce the limits: upgrade all brokers first");
                return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
            }
        }
        self.tenancy.change_tenant_limits(tenant, changes).await
    }

    pub async fn remove_limits(&self, tenant: &str) -> Result<(), BrokerError> {
        self.tenancy.remove_tenant_limits(tenant).await
    }

    /// Counts bytes that a listener stores outside the tenant's topics for its storage limit, until a Unix time.
    pub fn count_until(&self, tenant: &str, bytes: usize, due_ms: u64) {
        if self.limiters.get(tenant).is_some_and(|limiter| limiter.limit(LimitedResource::StorageBytes).is_some()) {
            self.delayed.lock().add(tenant, bytes as u64, due_ms, unix_ms());
        }
    }

    /// Returns what one tenant, or each tenant with limits, uses in the whole cluster.
    pub async fn usage(&self, tenant: Option<&str>) -> BTreeMap<String, TenantUsage> {
        if self.limiters.is_empty() {
            return BTreeMap::new();
        }
        let request = Request::Usage { tenant: tenant.map(str::to_owned) };
        let asked = self.ask_other(&request).await;
        asked.unwrap_or_else(|| {
            self.as_coordinator(|coordinator| coordinator.usage(tenant, &self.limiters, since_start()))
        })
    }

    /// Like [`Self::usage`] for all tenants, but empty unless this broker is the coordinator.
    pub fn coordinated_usage(&self) -> BTreeMap<String, TenantUsage> {
        let (coordinator, now) = (self.coordinator.lock(), since_start());
        let current = coordinator.as_ref().filter(|coordinator| coordinator.has_report_of(&self.config.broker_id, now));
        current.map(|coordinator| coordinator.usage(None, &self.limiters, now)).unwrap_or_default()
    }

    /// Answers the request of another broker.
    pub fn answer(&self, request: &[u8]) -> Result<Bytes, BrokerError> {
        let invalid = |error: serde_json::Error| BrokerError::new(BrokerErrorKind::InvalidArgument, error.to_string());
        let (request, now) = (serde_json::from_slice(request).map_err(invalid)?, since_start());
        let answer = self.as_coordinator(|coordinator| match &request {
            Request::Report(report) => serde_json::to_vec(&coordinator.on_report(report, &self.limiters, now)),
            Request::Admit(admission) => serde_json::to_vec(&coordinator.admit(admission, now)),
            Request::Usage { tenant } => serde_json::to_vec(&coordinator.usage(tenant.as_deref(), &self.limiters, now)),
        });
        answer.map(Bytes::from).map_err(invalid)
    }

    /// Counts a client's connection for a tenant, for as long as the result or a clone of it exists.
    ///
    /// # Errors
    /// `TooManyRequests` if the connection is not counted yet, and the tenant has reached its limit.
    pub(crate) async fn count_connection(
        &self,
        tenant: &str,
        address: SocketAddr,
    ) -> Result<Arc<CountedConnection>, BrokerError> {
        let (connection, connections) = self.connections.count(tenant, address);
        let admit = || async {
            let Some(limit) = self.limiters.get(tenant).and_then(|one| one.limit(LimitedResource::Connections)) else {
                return Ok(());
            };
            if connections <= limit && Box::pin(self.is_admitted(tenant, connections, limit)).await {
                return Ok(());
            }
            Err(limit)
        };
        // The producers and consumers that a connection opens at once share one decision.
        let admission = *connection.admission.get_or_init(admit).await;
        match admission {
            Ok(()) => Ok(connection),
            Err(limit) => Err(BrokerError::tenant_limit(LimitedResource::Connections, tenant, limit)),
        }
    }

    async fn is_admitted(&self, tenant: &str, connections: u64, limit: u64) -> bool {
        let (broker, tenant) = (self.config.broker_id.clone(), tenant.to_owned());
        let admission = messages::Admission { broker, tenant, connections, limit };
        let asked = self.ask_other(&Request::Admit(admission.clone())).await;
        asked.unwrap_or_else(|| self.as_coordinator(|coordinator| coordinator.admit(&admission, since_start())))
    }

    /// Returns the answer of the coordinator, or `None` if this broker is the coordinator.
    async fn ask_other<T: DeserializeOwned>(&self, request: &Request) -> Option<T> {
        let transport = self.transport.get()?;
        let candidates = Some(transport.candidates().await).filter(|all| !all.is_empty())?;
        let request = serde_json::to_vec(request).expect("requests have only strings as keys");
        for candidate in candidates.iter().take(MAX_CANDIDATES) {
            let answer = timeout(ANSWER_TIMEOUT, transport.call(candidate, &request)).await.ok().flatten();
            if let Some(answer) = answer.and_then(|answer| serde_json::from_slice(&answer).ok()) {
                return Some(answer);
            }
        }
        None
    }

    fn as_coordinator<T>(&self, decide: impl FnOnce(&mut Coordinator) -> T) -> T {
        decide(self.coordinator.lock().get_or_insert_with(|| {
            // The rounds remove it again.
            self.limits_changed.notify_one();
            Coordinator::new(since_start())
        }))
    }

    /// Returns when the metadata store is closed.
    async fn follow_limits(&self, mirror: &Mirror<String>) {
        let mut job = BackgroundJob::new("read the limits of tenants").urgent();
        while mirror.until_outdated().await {
            if job.record(self.read_changed_limits(mirror).await).is_none() {
                sleep(ROUND).await;
            }
        }
    }

    /// Reads as many as it can, and returns the last failure. The former limits of the others hold.
    async fn read_changed_limits(&self, mirror: &Mirror<String>) -> Result<(), BrokerError> {
        let Some(mut reading) = mirror.begin_reading().await else { return Ok(()) };
        if reading.unread.is_everything {
            reading.unread.keys.extend(self.tenancy.limited_tenants().await?);
            reading.unread.keys.extend(self.limiters.all().into_iter().map(|(tenant, _)| tenant));
            reading.unread.is_everything = false;
        }
        let mut result = Ok(());
        for tenant in reading.unread.keys.clone() {
            match self.read_limits(&tenant).await {
                Ok(()) => _ = reading.unread.keys.remove(&tenant),
                Err(error) => result = Err(error),
            }
        }
        result.map(|()| reading.finish())
    }

    async fn read_limits(&self, tenant: &str) -> Result<(), BrokerError> {
        let limits = self.tenancy.tenant_limits(tenant).await?;
        self.limiters.set(tenant, limits, self.shards.all().len(), since_start());
        self.limits_changed.notify_one();
        Ok(())
    }

    async fn keep_reporting(&self) {
        let mut rounds = Rounds::default();
        loop {
            while self.limiters.is_empty()
                && !self.config.load_balancing.shares_group_rates
                && self.coordinator.lock().is_none()
            {
                self.limits_changed.notified().await;
            }
            sleep(ROUND).await;
            self.report(&mut rounds).await;
            let (mut coordinator, now) = (self.coordinator.lock(), since_start());
            coordinator.take_if(|coordinator| coordinator.is_unused(now));
            if let Some(coordinator) = coordinator.as_mut() {
                coordinator.tend(&self.limiters, &self.sources, now);
            }
        }
    }

    /// Tells the coordinator what this broker has served since the last round, and follows its advice.
    async fn report(&self, rounds: &mut Rounds) {
        let (tenants, mut has_limits) = (self.limiters.all(), !self.limiters.is_empty());
        let mut measuring = rounds.rates.measure(since_start());
        self.visit_rates(&mut |owner, resources, rates, limit| {
            has_limits = true;
            measuring.add(owner, resources, rates, limit);
        });
        let rates: Vec<(RateKey, _)> = measuring.finish();
        if !has_limits {
            return;
        }
        let limited = tenants.iter().filter(|(_, limiter)| limiter.limit(LimitedResource::Connections).is_some());
        let connections = limited.map(|(tenant, _)| (tenant.clone(), self.connections.of(tenant)));
        let delayed = self.delayed.lock().totals(unix_ms());
        let report = Report {
            delayed,
            broker: self.config.broker_id.clone(),
            rates,
            connections: connections.filter(|(_, count)| *count > 0).collect(),
            sizes: self.limiters.take_sizes().into_iter().map(|(topic, size)| (topic.to_string(), size)).collect(),
        };
        let advice: Advice = match self.ask_other(&Request::Report(report.clone())).await {
            Some(advice) => advice,
            None => self.as_coordinator(|coordinator| coordinator.on_report(&report, &self.limiters, since_start())),
        };

        rounds.count += 1;
        if rounds.coordinator.replace(advice.coordinator) != Some(advice.coordinator)
            || rounds.count.is_multiple_of(ROUNDS_PER_CENSUS)
        {
            self.limiters.begin_census();
        }
        if let Some(shares) = &advice.shares {
            let keys = report.rates.iter().map(|(key, _)| key);
            rounds.rates.set_shares(keys.zip(shares.iter().copied()), advice.brokers);
        }
        self.visit_rates(&mut |owner, resources, rates, limit| {
            limit.set(since_start(), rounds.rates.share_of(owner, resources, rates));
        });
        for (tenant, limiter) in
            self.limiters.all().into_iter().filter(|(tenant, _)| !advice.undecided.contains(tenant))
        {
            let has_limit = limiter.limit(LimitedResource::StorageBytes).is_some();
            let fullness = advice.full.get(&tenant).copied().filter(|_| has_limit).unwrap_or_default();
            if limiter.set_fullness(fullness) {
                let change = match fullness {
                    Fullness::Below => "storage below its limit: accepting the tenant's producers again",
                    Fullness::Full => "storage limit reached: refusing the tenant's producers",
                    Fullness::Exhausted => "twice the storage limit reached: also refusing dead letters and retries",
                };
                tracing::info!(tenant, "{change}");
            }
        }
    }

    /// Visits each limiter whose rates hold for the whole cluster, with those rates.
    fn visit_rates(&self, visit: &mut RateVisitor<'_>) {
        let mut visit_both = |owner: RateOwner, rates: [Rates; 2], limits: &SharedLimits| {
            let limits = [&limits.publish, &limits.dispatch];
            for ((resources, rates), limit) in LimitedResource::RATES.into_iter().zip(rates).zip(limits) {
                limit.iter().for_each(|limit| visit(&owner, resources, rates, limit));
            }
        };
        for (tenant, limiter) in self.limiters.all() {
            visit_both(RateOwner::Tenant(tenant), limiter.cluster_rates(), &limiter.rates);
        }
        if self.config.load_balancing.shares_group_rates {
            self.tenancy
                .visit_groups(|name, rates, limits| visit_both(RateOwner::Group(name.to_owned()), rates, limits));
        }
    }
}
