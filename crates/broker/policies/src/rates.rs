//! Rate limits in the form that policies store them. A value of 0 or less means unlimited.

use serde::{Deserialize, Serialize};

/// A rate limit on dispatching to consumers, subscriptions or other clusters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DispatchRate {
    pub dispatch_throttling_rate_in_msg: i32,
    pub dispatch_throttling_rate_in_byte: i64,
    /// If true, the rate is added to the amount published in the same period.
    pub relative_to_publish_rate: bool,
    pub rate_period_in_second: i32,
}

impl DispatchRate {
    /// Returns `None` for a rate that limits nothing, so that the rate of the namespace or the broker applies instead.
    pub(crate) fn if_limiting(self) -> Option<Self> {
        (self.dispatch_throttling_rate_in_msg > 0 || self.dispatch_throttling_rate_in_byte > 0).then_some(self)
    }
}

/// A rate limit per second on all producers of a topic together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PublishRate {
    pub publish_throttling_rate_in_msg: i32,
    pub publish_throttling_rate_in_byte: i64,
}

impl Default for PublishRate {
    fn default() -> Self {
        Self { publish_throttling_rate_in_msg: -1, publish_throttling_rate_in_byte: -1 }
    }
}

impl PublishRate {
    pub(crate) fn if_limiting(self) -> Option<Self> {
        (self.publish_throttling_rate_in_msg > 0 || self.publish_throttling_rate_in_byte > 0).then_some(self)
    }
}

/// A limit on how often one consumer may subscribe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SubscribeRate {
    pub subscribe_throttling_rate_per_consumer: i32,
    pub rate_period_in_second: i32,
}

impl Default for SubscribeRate {
    fn default() -> Self {
        Self { subscribe_throttling_rate_per_consumer: -1, rate_period_in_second: 30 }
    }
}

impl SubscribeRate {
    pub(crate) fn if_limiting(self) -> Option<Self> {
        (self.subscribe_throttling_rate_per_consumer > 0 && self.rate_period_in_second > 0).then_some(self)
    }
}
