//! The limit on the number of a tenant's topics, in which each partition counts as one.
//!
//! The metadata store has the topics of all brokers, so they are listed when one is created. Only a listing refuses a topic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, LimitedResource, TenantLimiters};
use parking_lot::Mutex;
use pulsar_proto::TopicName;
use runtime::clock::since_start;

/// A tenant that is further than this from its limit is not listed for each topic.
const MARGIN: u64 = 500;

/// Such a tenant is listed again after this time, to find the topics of other brokers.
const LISTING_LIFETIME: Duration = Duration::from_secs(5);

/// An admitted topic counts for this long, or until it is listed.
const CREATED_WITHIN: Duration = Duration::from_secs(2);

/// After a listing has refused a topic, others are refused for this long without one, because clients retry at once.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(1);

/// Admits the new topics of tenants with a limit.
pub(crate) struct TopicLimits {
    limiters: Arc<TenantLimiters>,
    tenants: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Admitted>>>>,
}

/// What this broker knows about the topics of one tenant.
#[derive(Default)]
struct Admitted {
    /// The number at the last listing plus all that were admitted since, and the time of that listing.
    bound: Option<(u64, Duration)>,
    /// The topics that may not be stored yet, with their partitions and the time of their admission.
    recent: BTreeMap<TopicName, (u64, Duration)>,
    /// The fewest partitions that a listing has refused of late, the limit, and the end of that listing.
    refused: Option<(u64, u64, Duration)>,
}

impl TopicLimits {
    pub(crate) fn new(limiters: Arc<TenantLimiters>) -> Self {
        Self { limiters, tenants: Mutex::default() }
    }

    /// Returns the limit of the topic's tenant, if the topic counts towards one.
    pub(crate) fn limit_for(&self, topic: &TopicName) -> Option<u64> {
        self.limiters.of_topic(topic).filter(|_| !topic.is_segment())?.limit(LimitedResource::Topics)
    }

    /// Fails with `TooManyRequests` if the tenant would exceed its limit with this topic at this many partitions. `list`
    /// returns the partitions of each of its topics, and is awaited only if needed.
    pub(crate) async fn admit(
        &self,
        topic: &TopicName,
        partitions: u64,
        list: impl Future<Output = Result<BTreeMap<TopicName, u64>, BrokerError>>,
    ) -> Result<(), BrokerError> {
        let Some(limit) = self.limit_for(topic) else { return Ok(()) };
        let admitted = {
            let mut tenants = self.tenants.lock();
            tenants.retain(|tenant, _| self.limiters.get(tenant).is_some());
            tenants.entry(topic.tenant().to_owned()).or_default().clone()
        };
        // The topics that are created at once on this broker are admitted one after another.
        let Admitted { bound, recent, refused } = &mut *admitted.lock().await;
        let now = since_start();
        recent.retain(|_, (_, at)| now < *at + CREATED_WITHIN);
        let refusal = || BrokerError::tenant_limit(LimitedResource::Topics, topic.tenant(), limit);
        if let Some((fewest, refusing_limit, at)) = *refused
            && partitions >= fewest
            && limit == refusing_limit
            && now < at + REFUSAL_LIFETIME
            && !recent.contains_key(topic)
        {
            return Err(refusal());
        }
        match bound {
            Some((count, at)) if now < *at + LISTING_LIFETIME && *count + partitions + MARGIN <= limit => {
                *count += partitions;
            }
            _ => {
                let mut topics = list.await?;
                recent.retain(|name, (partitions, _)| topics.get(name).is_none_or(|listed| *listed < *partitions));
                topics.extend(recent.iter().map(|(name, (partitions, _))| (name.clone(), *partitions)));
                let more = partitions.saturating_sub(topics.get(topic).copied().unwrap_or(0));
                let count = topics.into_values().sum::<u64>() + more;
                if more > 0 && count > limit {
                    *refused = Some((partitions, limit, since_start()));
                    return Err(refusal());
                }
                *bound = Some((count, now));
            }
        }
        recent.insert(topic.clone(), (partitions, since_start()));
        Ok(())
    }
}
