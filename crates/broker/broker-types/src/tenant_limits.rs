//! The limits that an operator gives a tenant, and what the topics of a broker need to enforce them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use pulsar_proto::TopicName;
use rate_limit::{Limit, Rate, Rates};
use runtime::HashMap;
use serde::{Deserialize, Serialize};

use crate::error::{BrokerError, BrokerErrorKind};
use crate::limits::SharedLimits;
use crate::system_topics::{is_pending_ack_log, is_system_log};

/// Something of which a tenant's use can be limited. The serialized names are stored, and are a public interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LimitedResource {
    StorageBytes,
    PublishRateInMsgs,
    PublishRateInBytes,
    DispatchRateInMsgs,
    DispatchRateInBytes,
    Connections,
    Topics,
}

/// Follows the name of a tenant in its refusal. Brokers recognise it in the errors of each other, so it must not change.
pub(crate) const LIMIT_REACHED: &str = "` has reached its limit of ";

/// The limits of one tenant in one cluster. Rates are per second.
pub type TenantLimits = BTreeMap<LimitedResource, u64>;

/// The tenants that have limits, as this broker knows them.
#[derive(Default)]
pub struct TenantLimiters {
    /// Whether the map has an entry. A broker without limits looks at nothing else.
    has_any: AtomicBool,
    by_tenant: RwLock<HashMap<String, Arc<TenantLimiter>>>,
    /// What topics have noted since the last [`Self::take_sizes`].
    sizes: Mutex<HashMap<TopicName, LiveSize>>,
    /// A topic notes its size again when this number has changed.
    census: AtomicU64,
}

/// Enforces the limits of one tenant on one broker. A change of the limits replaces it.
#[derive(Debug)]
pub struct TenantLimiter {
    pub limits: TenantLimits,
    /// The limiters of its rates, which run at this broker's share.
    pub rates: SharedLimits,
    fullness: Mutex<Fullness>,
}

/// How much a tenant stores, measured by its storage limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fullness {
    #[default]
    Below,
    /// Only the copies that consuming needs are stored: dead letters, retries and delayed messages that are due.
    Full,
    /// Nothing is stored. Any client can pass its messages off as copies, so those need a limit too.
    Exhausted,
}

/// The bytes of a loaded topic that its node in the metadata store does not show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LiveSize {
    /// The id of its newest ledger.
    pub ledger: i64,
    pub ledger_bytes: u64,
    pub compacted_bytes: u64,
}

/// Whether the limits of a topic's tenant apply to it. They do not apply to the topics that brokers keep their own state
/// in, so that a tenant at its limits can still acknowledge, commit and change policies.
pub fn counts_for_tenant(topic: &TopicName) -> bool {
    let is_own = |name: &str| name == "__change_events" || name.starts_with("__transaction_buffer_snapshot");
    !topic.local_name().contains("__")
        || !(is_own(topic.partitioned_topic().local_name()) || is_system_log(topic) || is_pending_ack_log(topic))
}

impl Fullness {
    /// A tenant is exhausted at twice its limit, so that each of its messages can be copied once.
    pub fn of(stored_bytes: u64, limit: u64) -> Self {
        match stored_bytes {
            _ if stored_bytes < limit => Self::Below,
            _ if stored_bytes / 2 < limit => Self::Full,
            _ => Self::Exhausted,
        }
    }

    pub fn admits(self, stores_copies: bool) -> bool {
        self == Self::Below || self == Self::Full && stores_copies
    }
}

impl LimitedResource {
    /// The rates of publishing and of dispatch, each in messages and in bytes.
    pub const RATES: [[LimitedResource; 2]; 2] =
        [[Self::PublishRateInMsgs, Self::PublishRateInBytes], [Self::DispatchRateInMsgs, Self::DispatchRateInBytes]];

    /// The same as the serialized name.
    pub fn name(self) -> &'static str {
        match self {
            Self::StorageBytes => "storageBytes",
            Self::PublishRateInMsgs => "publishRateInMsgs",
            Self::PublishRateInBytes => "publishRateInBytes",
            Self::DispatchRateInMsgs => "dispatchRateInMsgs",
            Self::DispatchRateInBytes => "dispatchRateInBytes",
            Self::Connections => "connections",
            Self::Topics => "topics",
        }
    }

    pub fn is_rate(self) -> bool {
        Self::RATES.as_flattened().contains(&self)
    }

    /// The text of the error for a tenant that has reached this limit.
    pub fn reached_by(self, tenant: &str, limit: u64) -> String {
        let (unit, way_out) = match self {
            Self::StorageBytes => ("stored bytes", "consume or delete messages"),
            Self::Connections => ("connections", "close or share connections"),
            Self::Topics => ("topics and partitions", "delete topics"),
            Self::PublishRateInMsgs | Self::DispatchRateInMsgs => ("messages a second", "slow down"),
            Self::PublishRateInBytes | Self::DispatchRateInBytes => ("bytes a second", "slow down"),
        };
        format!("tenant `{tenant}{LIMIT_REACHED}{limit} {unit}: {way_out}, or ask the operator to raise it")
    }
}

impl TenantLimiters {
    pub fn is_empty(&self) -> bool {
        !self.has_any.load(Relaxed)
    }

    pub fn get(&self, tenant: &str) -> Option<Arc<TenantLimiter>> {
        if self.is_empty() { None } else { self.by_tenant.read().get(tenant).cloned() }
    }

    /// Returns the limiter that applies to a topic.
    pub fn of_topic(&self, topic: &TopicName) -> Option<Arc<TenantLimiter>> {
        self.get(topic.tenant()).filter(|_| counts_for_tenant(topic))
    }

    pub fn all(&self) -> Vec<(String, Arc<TenantLimiter>)> {
        self.by_tenant.read().iter().map(|(tenant, limiter)| (tenant.clone(), limiter.clone())).collect()
    }

    /// Replaces a tenant's limits. Its rate limiters are changed in place, because clients may be waiting for their debt.
    /// See [`Limit::shared`] for `threads`.
    pub fn set(&self, tenant: &str, limits: TenantLimits, threads: usize, now: Duration) {
        let mut all = self.by_tenant.write();
        if all.get(tenant).map_or(limits.is_empty(), |old| old.limits == limits) {
            return;
        }
        let old = all.remove(tenant);
        let SharedLimits { publish, dispatch } = old.as_ref().map(|old| old.rates.clone()).unwrap_or_default();
        let limiter = |old: Option<Arc<Limit>>, rates: Rates| {
            old.iter().for_each(|limit| limit.set(now, rates));
            rates.is_limited().then(|| old.unwrap_or_else(|| Arc::new(Limit::shared(rates, threads))))
        };
        let [of_publish, of_dispatch] = rates_of(&limits);
        let rates = SharedLimits { publish: limiter(publish, of_publish), dispatch: limiter(dispatch, of_dispatch) };
        let still_limited = old.filter(|_| limits.contains_key(&LimitedResource::StorageBytes));
        let fullness = Mutex::new(still_limited.map(|old| old.fullness()).unwrap_or_default());
        if !limits.is_empty() {
            all.insert(tenant.to_owned(), Arc::new(TenantLimiter { limits, rates, fullness }));
        }
        self.has_any.store(!all.is_empty(), Relaxed);
    }

    pub fn note_size(&self, topic: &TopicName, size: LiveSize) {
        self.sizes.lock().insert(topic.clone(), size);
    }

    pub fn take_sizes(&self) -> HashMap<TopicName, LiveSize> {
        std::mem::take(&mut *self.sizes.lock())
    }

    pub fn census(&self) -> u64 {
        self.census.load(Relaxed)
    }

    /// Has every topic with a storage limit note its size, also if that has not changed.
    pub fn begin_census(&self) {
        self.census.fetch_add(1, Relaxed);
    }
}

impl TenantLimiter {
    pub fn limit(&self, resource: LimitedResource) -> Option<u64> {
        self.limits.get(&resource).copied()
    }

    /// The rates of publishing and of dispatch for the whole cluster.
    pub fn cluster_rates(&self) -> [Rates; 2] {
        rates_of(&self.limits)
    }

    pub fn fullness(&self) -> Fullness {
        *self.fullness.lock()
    }

    /// Returns whether this is a change.
    pub fn set_fullness(&self, fullness: Fullness) -> bool {
        std::mem::replace(&mut *self.fullness.lock(), fullness) != fullness
    }

    /// Fails while the tenant may store nothing more of this kind.
    pub fn check_storage(&self, tenant: &str, stores_copies: bool) -> Result<(), BrokerError> {
        match self.limit(LimitedResource::StorageBytes).filter(|_| !self.fullness().admits(stores_copies)) {
            Some(limit) => {
                let message = LimitedResource::StorageBytes.reached_by(tenant, limit);
                Err(BrokerError::new(BrokerErrorKind::ProducerFailedQuotaExceeded, message))
            }
            None => Ok(()),
        }
    }
}

fn rates_of(limits: &TenantLimits) -> [Rates; 2] {
    let rate = |resource| Rate::per_second(i64::try_from(*limits.get(&resource)?).unwrap_or(i64::MAX));
    LimitedResource::RATES.map(|[messages, bytes]| Rates { messages: rate(messages), bytes: rate(bytes) })
}
