//! How fast clients may be served: what the broker is set to, and the limits that many topics share.

use std::sync::Arc;
use std::time::Duration;

use rate_limit::{Limit, Rate, Rates};

/// What the broker is set to, for topics whose namespace does not say, and for all of them together.
#[derive(Clone, Copy, Debug)]
pub struct RatesConfig {
    /// `brokerPublisherThrottlingMaxMessageRate`, `brokerPublisherThrottlingMaxByteRate`: all topics together.
    pub publish: Rates,
    /// `maxPublishRatePerTopicInMessages`, `maxPublishRatePerTopicInBytes`
    pub publish_per_topic: Rates,
    /// `dispatchThrottlingRateInMsg`, `dispatchThrottlingRateInByte`: all topics together.
    pub dispatch: Rates,
    /// `dispatchThrottlingRatePerTopicInMsg`, `dispatchThrottlingRatePerTopicInByte`
    pub dispatch_per_topic: Rates,
    /// `dispatchThrottlingRatePerSubscriptionInMsg`, `dispatchThrottlingRatePerSubscriptionInByte`
    pub dispatch_per_subscription: Rates,
    /// `dispatchThrottlingRateRelativeToPublishRate`: the last two come on top of what is published.
    pub dispatch_is_relative: bool,
    /// `dispatchThrottlingOnBatchMessageEnabled`: a batch counts as one message.
    pub dispatch_counts_batches: bool,
    /// `dispatchThrottlingOnNonBacklogConsumerEnabled`: also subscriptions without a backlog are held up.
    pub dispatch_without_backlog: bool,
    /// `subscribeThrottlingRatePerConsumer` in `subscribeRatePeriodPerConsumerInSecond`
    pub subscribe: Option<Rate>,
}

impl Default for RatesConfig {
    fn default() -> Self {
        Self {
            publish: Rates::NONE,
            publish_per_topic: Rates::NONE,
            dispatch: Rates::NONE,
            dispatch_per_topic: Rates::NONE,
            dispatch_per_subscription: Rates::NONE,
            dispatch_is_relative: false,
            dispatch_counts_batches: false,
            dispatch_without_backlog: true,
            subscribe: None,
        }
    }
}

/// Limits by which topics are held up together: those of a broker, or of a resource group.
#[derive(Clone, Debug, Default)]
pub struct SharedLimits {
    pub publish: Option<Arc<Limit>>,
    pub dispatch: Option<Arc<Limit>>,
}

impl SharedLimits {
    /// `threads`: as in [`Limit::shared`].
    pub fn new(publish: Rates, dispatch: Rates, threads: usize) -> Self {
        let limit = |rates: Rates| rates.is_limited().then(|| Arc::new(Limit::shared(rates, threads)));
        Self { publish: limit(publish), dispatch: limit(dispatch) }
    }
}

/// The time by which limits are kept: one clock for all threads, since limits are shared.
#[expect(clippy::disallowed_methods, reason = "shells ask for it, and hand it to their cores")]
pub fn since_start() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}
