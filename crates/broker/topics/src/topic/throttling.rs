//! Enforces a topic's rate limits.
//!
//! Publishing is throttled in the listeners, which can stop reading the socket; they are sent each producer's limits.
//! Dispatch is throttled here, per subscription, and for all readers by offset together.

use std::sync::Arc;
use std::time::Duration;

use ::rate_limit::{AttemptLimiter, Limit, Rate, Rates, SenderThrottle};
use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, SharedLimits, TenantLimiter, is_system};
use managed_ledger::ReadLimit;
use policies::{DispatchRate, Effective};
use pulsar_proto::TopicName;

use super::publishing::Publishing;
use super::subscriptions::Consuming;
use super::tenant_storage::SizeNotes;
use super::{ShardContext, Topic, TopicLog};
use crate::consuming::NewConsumer;
use crate::fetching::Traffic;
use crate::subscription::Subscription;

/// The rate limits of a topic.
#[derive(Default)]
pub(super) struct Throttling {
    /// The rate limits shared with the other topics of the resource group.
    pub group: SharedLimits,
    /// `None` if no rate limit applies.
    limiters: Option<Box<Limiters>>,
}

/// The rate limiter state of a topic to which limits apply.
struct Limiters {
    publish: Arc<Limit>,
    dispatch: Arc<Limit>,
    subscribe_limiter: AttemptLimiter,
    /// The limits for the topic's producers, as last sent to their listeners.
    producer_limits: Arc<[Arc<Limit>]>,
    /// Paces the readers by offset.
    fetches: SenderThrottle,
    /// The limits of the topic's tenant as they were last applied.
    tenant: Option<(Arc<TenantLimiter>, SizeNotes)>,
}

impl Default for Limiters {
    fn default() -> Self {
        let [publish, dispatch] = [Rates::NONE; 2].map(|rates| Arc::new(Limit::new(rates)));
        let fetches = SenderThrottle::new([].into());
        Self {
            publish,
            dispatch,
            subscribe_limiter: AttemptLimiter::new(None),
            producer_limits: [].into(),
            fetches,
            tenant: None,
        }
    }
}

/// The effective rates of a topic: those of its policies where set, otherwise the broker's.
#[derive(Debug, PartialEq)]
struct EffectiveRates {
    publish: Rates,
    dispatch: DispatchRates,
    subscribe: Option<Rate>,
}

/// The dispatch rates of a topic or subscription.
#[derive(Clone, Copy, Debug, PartialEq)]
struct DispatchRates {
    rates: Rates,
    /// The rates are added to the current publish rate.
    is_relative: bool,
}

impl EffectiveRates {
    fn of(policies: &Effective, config: &BrokerConfig) -> Self {
        let publish = policies.publish_rate.map(|rate| Rates {
            messages: Rate::per_second(rate.publish_throttling_rate_in_msg.into()),
            bytes: Rate::per_second(rate.publish_throttling_rate_in_byte),
        });
        let subscribe = policies.subscribe_rate.and_then(|rate| {
            Rate::new(rate.subscribe_throttling_rate_per_consumer.into(), rate.rate_period_in_second.into())
        });
        Self {
            publish: publish.unwrap_or(config.rates.publish_per_topic),
            dispatch: DispatchRates::of(policies.dispatch_rate, config.rates.dispatch_per_topic, config),
            subscribe: subscribe.or(config.rates.subscribe),
        }
    }

    fn is_limited(&self) -> bool {
        self.publish.is_limited() || self.dispatch.rates.is_limited() || self.subscribe.is_some()
    }
}

impl DispatchRates {
    /// `default` applies if there is no policy.
    fn of(policy: Option<DispatchRate>, default: Rates, config: &BrokerConfig) -> Self {
        match policy {
            Some(policy) => {
                let rate = |count| Rate::new(count, policy.rate_period_in_second.into());
                let messages = rate(policy.dispatch_throttling_rate_in_msg.into());
                let bytes = rate(policy.dispatch_throttling_rate_in_byte);
                Self { rates: Rates { messages, bytes }, is_relative: policy.relative_to_publish_rate }
            }
            None => Self { rates: default, is_relative: config.rates.dispatch_is_relative },
        }
    }

    fn of_subscription(name: &str, policies: &Effective, config: &BrokerConfig) -> Self {
        Self::of(policies.dispatch_rate_of(name), config.rates.dispatch_per_subscription, config)
    }

    /// Resolves relative rates. `published` is the publish rate in messages and bytes per second.
    fn with(self, published: (f64, f64)) -> Rates {
        let Rates { messages, bytes } = self.rates;
        match self.is_relative {
            true => Rates {
                messages: messages.map(|rate| rate.plus(published.0)),
                bytes: bytes.map(|rate| rate.plus(published.1)),
            },
            false => self.rates,
        }
    }
}

/// The rates of each of a topic's replicators. `published` is as for [`DispatchRates::with`].
pub(super) fn replicator_rates(policies: &Effective, config: &BrokerConfig, published: (f64, f64)) -> Rates {
    DispatchRates::of(policies.replicator_dispatch_rate, config.replication.rates, config).with(published)
}

impl ShardContext<'_> {
    /// The current monotonic time, in the form that rate limiters use.
    pub(super) fn time(&self) -> Duration {
        Duration::from_millis(self.now.monotonic_ms)
    }
}

impl Throttling {
    /// Applies the current rate policies and settings. What clients have already sent beyond their limits still counts,
    /// and a client that is throttled for longer than the new limits require is resumed.
    pub(super) fn set_rates(
        &mut self,
        topic: &TopicName,
        policies: &Effective,
        publishing: &Publishing,
        ctx: &mut ShardContext<'_>,
    ) {
        let effective = EffectiveRates::of(policies, &ctx.env.config);
        let [all, group] = [&ctx.env.limits, &self.group];
        let has_shared_limits =
            [&all.publish, &all.dispatch, &group.publish, &group.dispatch].into_iter().any(Option::is_some);
        let per_subscription = policies.subscription_dispatch_rate.is_some()
            || !policies.subscription_dispatch_rates.is_empty()
            || ctx.env.config.rates.dispatch_per_subscription.is_limited();
        let is_limited = (effective.is_limited() || per_subscription || has_shared_limits) && !is_system(topic);
        let tenant = ctx.env.tenant_limiters.of_topic(topic);
        if !is_limited && tenant.is_none() && self.limiters.is_none() {
            return;
        }
        let limiters = self.limiters.get_or_insert_default();
        limiters.publish.set(ctx.time(), effective.publish);
        limiters.subscribe_limiter.set(effective.subscribe);
        let mut limits: Vec<Arc<Limit>> = [&all.publish, &group.publish].into_iter().flatten().cloned().collect();
        limits.extend(tenant.as_ref().and_then(|tenant| tenant.rates.publish.clone()));
        limiters.tenant = tenant.map(|tenant| (tenant, SizeNotes::default()));
        // The topic's own limit also counts how often producers were throttled, by whichever limit.
        if effective.publish.is_limited() || !limits.is_empty() {
            limits.push(limiters.publish.clone());
        }
        if limits.len() + limiters.producer_limits.len() > 0 {
            limiters.producer_limits = limits.into();
            publishing.producers.values().for_each(|producer| producer.debt.set_limits(self.producer_limits()));
        }
    }

    /// `published` is as for [`DispatchRates::with`].
    fn set_dispatch_rates(
        &mut self,
        policies: &Effective,
        published: (f64, f64),
        consuming: &mut Consuming,
        only: Option<&str>,
        ctx: &ShardContext<'_>,
    ) {
        let Some(limiters) = &mut self.limiters else { return };
        let now = ctx.time();
        let effective = EffectiveRates::of(policies, &ctx.env.config);
        let rates = effective.dispatch.with(published);
        limiters.dispatch.set(now, rates);
        let of_tenant = limiters.tenant.as_ref().and_then(|(tenant, _)| tenant.rates.dispatch.as_ref());
        let shared = [&ctx.env.limits.dispatch, &self.group.dispatch].into_iter().flatten().chain(of_tenant);
        let shared: Vec<Arc<Limit>> = shared.chain(rates.is_limited().then_some(&limiters.dispatch)).cloned().collect();
        limiters.fetches.set_limits(shared.iter().cloned().collect());
        let set = |subscription: &mut Box<Subscription>| {
            let own = DispatchRates::of_subscription(&subscription.name, policies, &ctx.env.config).with(published);
            subscription.set_rates(now, own, &limiters.dispatch, &shared);
        };
        match only {
            Some(name) => consuming.subscriptions.get_mut(name).into_iter().for_each(set),
            None => consuming.subscriptions.values_mut().for_each(set),
        }
    }

    /// Caps a read by offset at what may be sent before the next pause.
    pub(super) fn cap_fetch(&self, limit: ReadLimit, ctx: &ShardContext<'_>) -> ReadLimit {
        let Some(limiters) = &self.limiters else { return limit };
        let (messages, bytes) = limiters.fetches.capacity(ctx.time());
        let least = |most: usize, allowance: u64| most.min(usize::try_from(allowance).unwrap_or(usize::MAX));
        ReadLimit { max_entries: least(limit.max_entries, messages), max_bytes: least(limit.max_bytes, bytes) }
    }

    /// Charges what a reader by offset has got to the dispatch rate limits. Returns whether it counts.
    pub(super) fn charge_fetch(&mut self, traffic: Traffic, ctx: &ShardContext<'_>) -> bool {
        let rates = &ctx.env.config.rates;
        if let Some(limiters) = self.limiters.as_mut().filter(|_| rates.dispatch_without_backlog || !traffic.is_tail) {
            let counted = if rates.dispatch_counts_batches { traffic.entries } else { traffic.messages };
            limiters.fetches.charge(ctx.time(), ctx.env.shard, counted, traffic.bytes);
            return true;
        }
        false
    }

    /// The limits of the topic's tenant that [`Self::set_rates`] has last applied.
    pub(super) fn tenant(&mut self) -> Option<&mut (Arc<TenantLimiter>, SizeNotes)> {
        self.limiters.as_mut()?.tenant.as_mut()
    }

    /// The publish rate limits of the topic's producers, if there are any.
    pub(super) fn producer_limits(&self) -> Option<Arc<[Arc<Limit>]>> {
        self.limiters.as_ref().map(|limiters| &limiters.producer_limits).filter(|limits| !limits.is_empty()).cloned()
    }

    /// How often a producer had to wait.
    pub(super) fn publish_waits(&self) -> u64 {
        self.limiters.as_ref().map_or(0, |limiters| limiters.publish.waits())
    }

    /// Counts a subscribe attempt, and fails if the consumer exceeds the subscribe rate.
    pub(super) fn check_subscribe_rate(
        &mut self,
        request: &NewConsumer,
        topic: &TopicName,
        log: &TopicLog,
        ctx: &ShardContext<'_>,
    ) -> Result<(), BrokerError> {
        let Some(limiters) = self.limiters.as_mut().filter(|_| log.managed().is_some()) else {
            return Ok(());
        };
        let host = request.peer.address.rsplit_once(':').map(|(host, _)| host);
        if limiters.subscribe_limiter.allow(ctx.time(), &(host, &request.name, request.consumer_id)) {
            return Ok(());
        }
        tracing::warn!(%topic, subscription = %request.subscription, consumer = %request.name, address = %request.peer.address,
            "consumer rejected by the subscribe rate limit");
        let message = "Subscribe limited by subscribe rate limit per consumer.";
        Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
    }

    #[inline]
    pub(super) fn is_limited(&self) -> bool {
        self.limiters.is_some()
    }

    /// Returns the monotonic time at which the readers by offset may continue, if they must wait.
    pub(super) fn fetches_due_ms(&self, ctx: &ShardContext<'_>) -> Option<u64> {
        Some(self.limiters.as_ref()?.fetches.throttled_until(ctx.time())?.as_millis() as u64 + 1)
    }

    /// Returns the monotonic time at which the first throttled subscription may continue.
    #[inline]
    pub(super) fn dispatch_due_ms(&self, consuming: &Consuming, ctx: &ShardContext<'_>) -> Option<u64> {
        let now = self.is_limited().then(|| ctx.time())?;
        let throttles = consuming.subscriptions.values().filter_map(|one| one.throttle.as_ref());
        Some(throttles.filter_map(|throttle| throttle.throttled_until(now)).min()?.as_millis() as u64 + 1)
    }
}

impl Topic {
    /// Updates the dispatch rates, which may depend on the publish rate, of the subscription `only` or of all.
    pub(super) fn set_dispatch_rates(&mut self, only: Option<&str>, ctx: &ShardContext<'_>) {
        // A non-persistent topic cannot hold messages back.
        if self.throttling.is_limited() && self.ledger.managed().is_some() {
            let [messages, bytes, ..] = self.meters.rates.per_second();
            self.throttling.set_dispatch_rates(&self.policies, (messages, bytes), &mut self.consuming, only, ctx);
            self.dirty = true;
        }
    }
}
