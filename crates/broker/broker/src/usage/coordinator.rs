//! The usage coordinator: adds up the reports of all brokers, and decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broker_types::{Fullness, LimitedResource, TenantLimiter, TenantLimiters};
use managed_ledger::Context;
use parking_lot::Mutex;
use pulsar_proto::TopicName;
use runtime::{BackgroundJob, TaskKind, random};
use tenancy::Tenancy;
use tokio::task::AbortHandle;

use super::ROUND;
use super::messages::{Admission, Advice, RateKey, RateOwner, Report, ResourceUsage, TenantUsage};
use super::rate_shares::ClusterRate;
use super::stored_bytes::{self, StoredBytes};
use crate::catalog::Catalog;
use crate::routing::TopicRouter;

/// What a broker has reported counts for this long.
const REPORT_LIFETIME: Duration = Duration::from_secs(4);

/// By then every broker has reported to a new coordinator.
const WARM_UP: Duration = Duration::from_secs(2);

/// A coordinator that has got no report for this long forgets everything.
const UNUSED_AFTER: Duration = Duration::from_secs(10);

/// The pause between two counts of a tenant's topics. They serve only to show its usage.
const TOPIC_COUNT_INTERVAL: Duration = Duration::from_secs(30);

/// Where the coordinator reads what no broker reports.
#[derive(Clone)]
pub(super) struct Sources {
    pub storage: Context,
    pub tenancy: Arc<Tenancy>,
    pub catalog: Arc<Catalog>,
    pub router: Arc<TopicRouter>,
    /// Held during the pause after some reads, so that all tenants together keep to one pace.
    pub pace: Arc<tokio::sync::Mutex<()>>,
}

pub(super) struct Coordinator {
    id: u64,
    began: Duration,
    reported_at: Duration,
    /// The connections of each broker by tenant, and when it has reported them.
    brokers: BTreeMap<String, (BTreeMap<String, u64>, Duration)>,
    /// [`Report::delayed`] of each of those brokers.
    delayed: BTreeMap<String, BTreeMap<String, u64>>,
    rates: BTreeMap<RateKey, ClusterRate>,
    storage: BTreeMap<String, Counting<StoredBytes>>,
    topics: BTreeMap<String, Counting<Option<u64>>>,
}

/// A figure, and the task that keeps it current until this is dropped.
#[derive(Default)]
struct Counting<T> {
    figure: Arc<Mutex<T>>,
    task: Option<AbortHandle>,
}

impl Coordinator {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            id: random::value(),
            began: now,
            reported_at: now,
            brokers: BTreeMap::new(),
            delayed: BTreeMap::new(),
            rates: BTreeMap::new(),
            storage: BTreeMap::new(),
            topics: BTreeMap::new(),
        }
    }

    pub(super) fn on_report(&mut self, report: &Report, limiters: &TenantLimiters, now: Duration) -> Advice {
        self.reported_at = now;
        self.brokers.insert(report.broker.clone(), (report.connections.clone(), now));
        self.delayed.insert(report.broker.clone(), report.delayed.clone());
        for (topic, size) in &report.sizes {
            let Ok(topic) = TopicName::parse(topic) else { continue };
            self.storage.entry(topic.tenant().to_owned()).or_default().figure.lock().on_size(topic, *size);
        }
        let shares = Vec::from_iter(report.rates.iter().map(|(key, demand)| {
            self.rates.entry(key.clone()).or_insert_with(|| ClusterRate::new(now)).share(&report.broker, *demand, now)
        }));
        let (mut full, mut undecided) = (BTreeMap::new(), BTreeSet::new());
        for (tenant, limiter) in limiters.all() {
            let Some(limit) = limiter.limit(LimitedResource::StorageBytes) else { continue };
            match self.stored_bytes(&tenant, now) {
                (bytes, _) if bytes >= limit => _ = full.insert(tenant, Fullness::of(bytes, limit)),
                (_, false) => _ = undecided.insert(tenant),
                (_, true) => {}
            }
        }
        let shares = (now >= self.began + WARM_UP).then_some(shares);
        Advice { coordinator: self.id, brokers: self.brokers.len(), shares, full, undecided }
    }

    pub(super) fn admit(&mut self, admission: &Admission, now: Duration) -> bool {
        let Admission { broker, tenant, connections, limit } = admission;
        let own = self.brokers.get(broker).and_then(|(tenants, _)| tenants.get(tenant)).copied().unwrap_or(0);
        let is_admitted = self.connections(tenant) - own + connections <= *limit;
        if is_admitted {
            let (tenants, _) = self.brokers.entry(broker.clone()).or_insert_with(|| (BTreeMap::new(), now));
            tenants.insert(tenant.clone(), own.max(*connections));
        }
        is_admitted
    }

    pub(super) fn usage(
        &self,
        only: Option<&str>,
        limiters: &TenantLimiters,
        now: Duration,
    ) -> BTreeMap<String, TenantUsage> {
        let wanted = limiters.all().into_iter().filter(|(tenant, _)| only.is_none_or(|only| only == tenant));
        wanted.map(|(tenant, limiter)| (tenant.clone(), self.usage_of(&tenant, &limiter, now))).collect()
    }

    pub(super) fn has_report_of(&self, broker: &str, now: Duration) -> bool {
        self.brokers.get(broker).is_some_and(|(_, at)| now < *at + REPORT_LIFETIME)
    }

    pub(super) fn is_unused(&self, now: Duration) -> bool {
        now >= self.reported_at + UNUSED_AFTER
    }

    /// Forgets the reports of brokers that have gone, and counts the bytes and topics of the tenants with such limits.
    pub(super) fn tend(&mut self, limiters: &TenantLimiters, sources: &Sources, now: Duration) {
        let oldest = now.saturating_sub(REPORT_LIFETIME);
        self.brokers.retain(|_, (_, at)| *at >= oldest);
        self.delayed.retain(|broker, _| self.brokers.contains_key(broker));
        self.rates.retain(|_, rate| rate.keep_since(oldest));
        let has =
            |tenant: &str, resource| limiters.get(tenant).is_some_and(|limiter| limiter.limit(resource).is_some());
        self.storage.retain(|tenant, _| has(tenant, LimitedResource::StorageBytes));
        self.topics.retain(|tenant, _| has(tenant, LimitedResource::Topics));
        // Counting reads many nodes. A broker may be asked just once, because another has answered late.
        if self.reported_at < self.began + ROUND / 2 || sources.router.has_stopped() {
            return;
        }
        for (tenant, limiter) in limiters.all() {
            if limiter.limit(LimitedResource::StorageBytes).is_some() {
                let counting = self.storage.entry(tenant.clone()).or_default();
                counting.run(|figure| stored_bytes::follow(sources.clone(), tenant.clone(), figure));
            }
            if limiter.limit(LimitedResource::Topics).is_some() {
                let counting = self.topics.entry(tenant.clone()).or_default();
                counting.run(|figure| keep_counting_topics(sources.catalog.clone(), tenant, figure));
            }
        }
    }

    fn usage_of(&self, tenant: &str, limiter: &TenantLimiter, now: Duration) -> TenantUsage {
        let of = |resource: LimitedResource, limit: u64| {
            let used = match resource {
                LimitedResource::StorageBytes => {
                    let (bytes, is_complete) = self.stored_bytes(tenant, now);
                    (is_complete || bytes >= limit).then_some(bytes)
                }
                LimitedResource::Connections => Some(self.connections(tenant)),
                LimitedResource::Topics => self.topics.get(tenant).and_then(|counting| *counting.figure.lock()),
                LimitedResource::PublishRateInMsgs
                | LimitedResource::PublishRateInBytes
                | LimitedResource::DispatchRateInMsgs
                | LimitedResource::DispatchRateInBytes => {
                    let rate = self.rates.get(&(RateOwner::Tenant(tenant.to_owned()), resource));
                    let (used, is_reached) = rate.map(ClusterRate::total).unwrap_or_default();
                    return ResourceUsage { limit, used: Some((used * limit as f64).round() as u64), is_reached };
                }
            };
            ResourceUsage { limit, used, is_reached: used >= Some(limit) }
        };
        limiter.limits.iter().map(|(resource, limit)| (*resource, of(*resource, *limit))).collect()
    }

    fn connections(&self, tenant: &str) -> u64 {
        self.brokers.values().filter_map(|(tenants, _)| tenants.get(tenant)).sum()
    }

    /// Returns the bytes that are known so far, and whether they are all.
    fn stored_bytes(&self, tenant: &str, now: Duration) -> (u64, bool) {
        let in_topics = self.storage.get(tenant).map(|counting| counting.figure.lock().total(now));
        let (bytes, is_complete) = in_topics.unwrap_or((0, false));
        (bytes + self.delayed.values().filter_map(|tenants| tenants.get(tenant)).sum::<u64>(), is_complete)
    }
}

impl<T> Counting<T> {
    /// Starts the task unless it has been started.
    fn run<F: Future<Output = ()> + Send + 'static>(&mut self, start: impl FnOnce(Arc<Mutex<T>>) -> F) {
        if self.task.is_none() {
            let kind = TaskKind::Critical("counting the usage of a tenant");
            self.task = Some(runtime::spawn(kind, start(self.figure.clone())).abort_handle());
        }
    }
}

impl<T> Drop for Counting<T> {
    fn drop(&mut self) {
        self.task.iter().for_each(AbortHandle::abort);
    }
}

async fn keep_counting_topics(catalog: Arc<Catalog>, tenant: String, figure: Arc<Mutex<Option<u64>>>) {
    // After a failure the last count stays.
    let count = || async {
        catalog.topics_of_tenant(&tenant).await.map(|topics| *figure.lock() = Some(topics.into_values().sum()))
    };
    BackgroundJob::new("count the topics of a tenant").about(&tenant).every(TOPIC_COUNT_INTERVAL, count).await;
}
