//! Enforces a topic's rate limits.
//!
//! Publishing is throttled in the listeners, which can stop reading the socket; they are sent each producer's limits.
//! Dispatch is throttled here, per subscription, and for all readers by offset together.

use std::sync::Arc;
use std::time::Duration;

use ::rate_limit::{AttemptLimiter, Limit, Rate, Rates, SenderThrottle};
use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, is_system};
use managed_ledger::ReadLimit;
use policies::{DispatchRate, Effective};

use super::{ShardContext, Topic};
use crate::consuming::NewConsumer;
use crate::fetching::Traffic;
use crate::outbound::Outgoing;
use crate::subscription::Subscription;

/// The rate limiter state of a topic to which limits apply.
pub(super) struct Throttling {
    publish: Arc<Limit>,
    dispatch: Arc<Limit>,
    subscribe_limiter: AttemptLimiter,
    /// The limits for the topic's producers, as last sent to their listeners.
    producer_limits: Arc<[Arc<Limit>]>,
    /// Paces the readers by offset.
    fetches: SenderThrottle,
}

impl Default for Throttling {
    fn default() -> Self {
        let [publish, dispatch] = [Rates::NONE; 2].map(|rates| Arc::new(Limit::new(rates)));
        let fetches = SenderThrottle::new([].into());
        Self { publish, dispatch, subscribe_limiter: AttemptLimiter::new(None), producer_limits: [].into(), fetches }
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

impl Topic {
    /// Applies the current rate policies and settings. What clients have already sent beyond their limits still counts,
    /// and a client that is throttled for longer than the new limits require is resumed.
    pub(super) fn set_rates(&mut self, ctx: &mut ShardContext<'_>) {
        let effective = EffectiveRates::of(&self.policies, &ctx.env.config);
        let [all, group] = [&ctx.env.limits, &self.group];
        let has_shared_limits =
            [&all.publish, &all.dispatch, &group.publish, &group.dispatch].into_iter().any(Option::is_some);
        let per_subscription = self.policies.subscription_dispatch_rate.is_some()
            || !self.policies.subscription_dispatch_rates.is_empty()
            || ctx.env.config.rates.dispatch_per_subscription.is_limited();
        let is_limited = (effective.is_limited() || per_subscription || has_shared_limits) && !is_system(&self.name);
        if !is_limited && self.throttling.is_none() {
            return;
        }
        let throttling = self.throttling.get_or_insert_default();
        throttling.publish.set(ctx.time(), effective.publish);
        throttling.subscribe_limiter.set(effective.subscribe);
        let mut limits: Vec<Arc<Limit>> = [&all.publish, &group.publish].into_iter().flatten().cloned().collect();
        // The topic's own limit also counts how often producers were throttled, by whichever limit.
        if effective.publish.is_limited() || !limits.is_empty() {
            limits.push(throttling.publish.clone());
        }
        if limits.len() + throttling.producer_limits.len() > 0 {
            throttling.producer_limits = limits.into();
            for producer in self.publishing.producers.values() {
                let limits = throttling.producer_limits.clone();
                ctx.out.push(producer.slot, Outgoing::Limits { producer_id: producer.producer_id, limits });
            }
        }
        self.set_dispatch_rates(ctx);
    }

    /// Updates only the dispatch rates, which may depend on the publish rate.
    pub(super) fn set_dispatch_rates(&mut self, ctx: &mut ShardContext<'_>) {
        self.set_dispatch_rates_of(None, ctx);
    }

    /// Updates the dispatch rates of the subscription `only`, or of all if it is `None`.
    pub(super) fn set_dispatch_rates_of(&mut self, only: Option<&str>, ctx: &mut ShardContext<'_>) {
        // A non-persistent topic cannot hold messages back.
        let Some(throttling) = self.throttling.as_mut().filter(|_| self.ledger.managed().is_some()) else { return };
        let now = ctx.time();
        let effective = EffectiveRates::of(&self.policies, &ctx.env.config);
        let [messages, bytes, ..] = self.meters.rates.per_second();
        let rates = effective.dispatch.with((messages, bytes));
        throttling.dispatch.set(now, rates);
        let shared = [&ctx.env.limits.dispatch, &self.group.dispatch].into_iter().flatten();
        let shared: Vec<Arc<Limit>> =
            shared.chain(rates.is_limited().then_some(&throttling.dispatch)).cloned().collect();
        throttling.fetches.set_limits(shared.iter().cloned().collect());
        let set = |subscription: &mut Box<Subscription>| {
            let own = DispatchRates::of_subscription(&subscription.name, &self.policies, &ctx.env.config)
                .with((messages, bytes));
            subscription.set_rates(now, own, &throttling.dispatch, &shared);
        };
        match only {
            Some(name) => self.consuming.subscriptions.get_mut(name).into_iter().for_each(set),
            None => self.consuming.subscriptions.values_mut().for_each(set),
        }
        self.dirty = true;
    }

    /// Whether the readers by offset must wait. If so, a timer is requested for when they may continue.
    pub(super) fn are_fetches_throttled(&mut self, ctx: &ShardContext<'_>) -> bool {
        let until = self.throttling.as_ref().and_then(|throttling| throttling.fetches.throttled_until(ctx.time()));
        self.request_timer(until.map(|until| until.as_millis() as u64 + 1));
        until.is_some()
    }

    /// Caps a read by offset at what may be sent before the next pause.
    pub(super) fn cap_fetch(&self, limit: ReadLimit, ctx: &ShardContext<'_>) -> ReadLimit {
        let Some(throttling) = &self.throttling else { return limit };
        let (messages, bytes) = throttling.fetches.capacity(ctx.time());
        let least = |most: usize, allowance: u64| most.min(usize::try_from(allowance).unwrap_or(usize::MAX));
        ReadLimit { max_entries: least(limit.max_entries, messages), max_bytes: least(limit.max_bytes, bytes) }
    }

    /// Charges what a reader by offset has got to the dispatch rate limits.
    pub(super) fn charge_fetch(&mut self, traffic: Traffic, ctx: &ShardContext<'_>) {
        let rates = &ctx.env.config.rates;
        if let Some(throttling) =
            self.throttling.as_mut().filter(|_| rates.dispatch_without_backlog || !traffic.is_tail)
        {
            let counted = if rates.dispatch_counts_batches { traffic.entries } else { traffic.messages };
            throttling.fetches.charge(ctx.time(), ctx.env.shard, counted, traffic.bytes);
            // The dispatch tells the readers if they must wait.
            self.dirty = true;
        }
    }

    /// Sends a new producer's rate limits to its listener.
    pub(super) fn send_limits(&self, producer: u64, ctx: &mut ShardContext<'_>) {
        let Some(throttling) = self.throttling.as_ref().filter(|own| !own.producer_limits.is_empty()) else { return };
        if let Some(producer) = self.publishing.producers.get(&producer) {
            let limits = throttling.producer_limits.clone();
            ctx.out.push(producer.slot, Outgoing::Limits { producer_id: producer.producer_id, limits });
            // The limits must arrive before the client is told that it may publish.
            ctx.out.flush_slot(producer.slot);
        }
    }

    /// How often a producer had to wait.
    pub(super) fn publish_waits(&self) -> u64 {
        self.throttling.as_ref().map_or(0, |throttling| throttling.publish.waits())
    }

    /// Counts a subscribe attempt, and fails if the consumer exceeds the subscribe rate.
    pub(super) fn check_subscribe_rate(
        &mut self,
        request: &NewConsumer,
        ctx: &ShardContext<'_>,
    ) -> Result<(), BrokerError> {
        let Some(throttling) = self.throttling.as_mut().filter(|_| self.ledger.managed().is_some()) else {
            return Ok(());
        };
        let host = request.peer.address.rsplit_once(':').map(|(host, _)| host);
        if throttling.subscribe_limiter.allow(ctx.time(), &(host, &request.name, request.consumer_id)) {
            return Ok(());
        }
        tracing::warn!(topic = %self.name, subscription = %request.subscription, consumer = %request.name, address = %request.peer.address,
            "consumer rejected by the subscribe rate limit");
        let message = "Subscribe limited by subscribe rate limit per consumer.";
        Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
    }

    /// Requests a timer for when the first throttled subscription may continue.
    pub(super) fn request_throttle_timer(&mut self, ctx: &ShardContext<'_>) {
        if self.throttling.is_some() {
            let now = ctx.time();
            let throttles = self.consuming.subscriptions.values().filter_map(|one| one.throttle.as_ref());
            let next = throttles.filter_map(|throttle| throttle.throttled_until(now)).min();
            self.request_timer(next.map(|until| until.as_millis() as u64 + 1));
        }
    }
}
