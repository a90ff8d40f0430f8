//! Checks the backlogs (unacknowledged messages) of all open topics against their quotas. Each shard thread checks its
//! own topics; this module triggers the check and measures how long it takes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use runtime::{BackgroundJob, TaskKind, clock};
use topics::Command;
use topics::stats::QuotaChecks;

use crate::parts::Resources;
use crate::shards::Shards;

/// Triggers the checks of backlog quotas.
pub struct BacklogQuotaChecker {
    /// The durations of the checks.
    quota_checks: Mutex<QuotaChecks>,
    shards: Arc<Shards>,
}

impl BacklogQuotaChecker {
    pub(crate) fn new(resources: &Resources) -> Arc<Self> {
        Arc::new(Self { quota_checks: Mutex::default(), shards: resources.shards.clone() })
    }

    /// Starts checking periodically.
    pub(crate) fn start(self: &Arc<Self>, interval: Duration) {
        let checked = self.clone();
        self.shards.spawn(TaskKind::Duty("backlog quota checks"), move || {
            runtime::restarting(move || checked.clone().keep_checking_quotas(interval))
        });
    }

    /// Runs the check that normally runs every `backlogQuotaCheckIntervalInSeconds`, even if the periodic check is
    /// disabled. On return every open topic has been checked; the effects on producers and subscriptions may still be
    /// in progress.
    pub async fn check_backlog_quotas(&self) {
        let started = clock::now();
        self.shards.ask_all(|reply| Command::CheckQuotas { reply }).await;
        self.quota_checks.lock().add(clock::now() - started);
    }

    /// Returns how long the backlog quota checks have taken.
    pub fn backlog_quota_checks(&self) -> QuotaChecks {
        *self.quota_checks.lock()
    }

    /// Runs the check periodically, until the shard that runs this task stops.
    async fn keep_checking_quotas(self: Arc<Self>, interval: Duration) {
        let check = || self.check_backlog_quotas().map(Ok::<_, Infallible>);
        BackgroundJob::new("check the backlog quotas").after_each(interval, check).await;
    }
}
