//! `/loadbalance/resource-quota/default`, and `…/<bundle>`

use serde::{Deserialize, Serialize};

/// The load that a bundle is expected to bring, for those who balance load. It limits nothing.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResourceQuota {
    pub msg_rate_in: f64,
    pub msg_rate_out: f64,
    /// Bytes a second, as the next.
    pub bandwidth_in: f64,
    pub bandwidth_out: f64,
    /// Megabytes.
    pub memory: f64,
    /// What is measured may take its place.
    pub dynamic: bool,
}

impl ResourceQuota {
    /// What the original assumes while nothing is stored.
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
