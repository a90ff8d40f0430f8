//! Checking the backlogs of all topics against their quotas.

use std::time::{Duration, Instant};

use tokio::time::MissedTickBehavior;
use topics::Command;
use topics::stats::QuotaChecks;

use crate::serving::Broker;

impl Broker {
    /// Does now what is otherwise done at the interval of `backlogQuotaCheckIntervalInSeconds`, also where that is switched off.
    /// On return every open topic has been looked at; what producers and subscriptions notice of it may still be under way.
    pub async fn check_backlog_quotas(&self) {
        #[expect(clippy::disallowed_methods, reason = "only measured, nothing depends on it")]
        let started = Instant::now();
        self.ask_shards(|reply| Command::CheckQuotas { reply }).await;
        self.inner().quota_checks.lock().add(started.elapsed());
    }

    /// How long the checks have taken.
    pub fn backlog_quota_checks(&self) -> QuotaChecks {
        *self.inner().quota_checks.lock()
    }

    /// Ends with the shard it runs on.
    pub(super) async fn keep_checking_quotas(self, interval: Duration) {
        let mut ticks = tokio::time::interval(interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first one comes at once.
        ticks.tick().await;
        loop {
            ticks.tick().await;
            self.check_backlog_quotas().await;
        }
    }
}
