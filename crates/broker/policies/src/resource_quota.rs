//! Resource quotas, stored at `/loadbalance/resource-quota/default` and `/loadbalance/resource-quota/<bundle>`.

use serde::{Deserialize, Serialize};

/// The expected load of a bundle, as a hint for load managers. It limits nothing.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResourceQuota {
    pub msg_rate_in: f64,
    pub msg_rate_out: f64,
    /// Bytes per second, like `bandwidth_out`.
    pub bandwidth_in: f64,
    pub bandwidth_out: f64,
    /// Memory in megabytes.
    pub memory: f64,
    /// If true, measured values may replace this quota.
    pub dynamic: bool,
}

impl ResourceQuota {
    /// The quota that Pulsar assumes while none is stored.
    pub const INITIAL: Self = Self {
        msg_rate_in: 40.0,
        msg_rate_out: 120.0,
        bandwidth_in: 100_000.0,
        bandwidth_out: 300_000.0,
        memory: 80.0,
        dynamic: true,
    };
}

impl Default for ResourceQuota {
    fn default() -> Self {
        Self { msg_rate_in: 0.0, msg_rate_out: 0.0, bandwidth_in: 0.0, bandwidth_out: 0.0, memory: 0.0, dynamic: true }
    }
}
