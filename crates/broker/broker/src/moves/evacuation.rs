//! Hands all bundles over when this broker cannot reach the bookies and another one can.
//!
//! **Invariant:** nothing moves unless another broker has stored a message during this broker's outage. If the bookies
//! themselves are down, the topics wait where they are.

use std::sync::Arc;
use std::time::Duration;

use ledger::Ledgers;
use load_balancer::LoadReport;
use runtime::TaskKind;
use tokio::time::{sleep, timeout};

use super::BundleMoves;
use crate::load_manager::web_address;

/// The pause between two checks. Longer waits are multiples of it, so that a pause of this process counts as one.
const STEP: Duration = Duration::from_secs(1);

/// The steps without an answer after which the load report says that this broker cannot store messages.
const SILENT_STEPS: usize = 3;

const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// All topics already stand still, so nothing is gained by moving few at a time.
const CONCURRENT_HANDOVERS: usize = 64;

impl BundleMoves {
    /// Never returns.
    pub(crate) async fn watch_bookies(self: &Arc<Self>, ledgers: &Ledgers) {
        loop {
            sleep(STEP).await;
            // An answer wins. Both branches are cancel-safe.
            let must_leave = runtime::select! {
                biased;
                () = ledgers.until_bookies_answer() => false,
                () = self.until_another_is_better_off() => true,
            };
            match (self.owners.set_without_bookies(must_leave), must_leave) {
                (false, true) => tracing::warn!(
                    "this broker cannot reach the bookies, but another one can: handing all bundles over; check the network"
                ),
                (true, false) => tracing::info!("this broker reaches the bookies again, and accepts bundles"),
                (false, false) | (true, true) => {}
            }
            if !must_leave {
                self.report_storage(true).await;
            } else if !self.movable_bundles().is_empty() {
                // A topic closes only when its pending writes have ended.
                ledgers.without_bookies(self.give_all_away(CONCURRENT_HANDOVERS)).await;
            }
        }
    }

    async fn until_another_is_better_off(&self) {
        for _ in 0..SILENT_STEPS {
            sleep(STEP).await;
        }
        loop {
            self.report_storage(false).await;
            // Brokers with the same problem have reported it by then.
            sleep(STEP * 3 / 2).await;
            if timeout(HEALTH_CHECK_TIMEOUT, self.check_another_broker()).await == Ok(Some(())) {
                // Bookies that have just returned may have answered the other broker first.
                return sleep(STEP).await;
            }
        }
    }

    /// Returns `Some` if one of the brokers that claim to store messages proves it.
    async fn check_another_broker(&self) -> Option<()> {
        let mut reports = self.load_manager.other_reports().await.ok()?;
        reports.retain(|report| report.persistent_topics_enabled);
        let address =
            web_address(&reports[runtime::random::value::<u32>().checked_rem(reports.len() as u32)? as usize]);
        let (peers, url) = self.peers.reach(&address).ok()?;
        let checked = peers.check_health(url).await;
        checked.inspect_err(|error| tracing::info!(url, %error, "another broker fails its health check too")).ok()
    }

    /// Hulse's and Pulsar's load managers place no bundles on a broker that reports no persistent topics.
    async fn report_storage(&self, is_working: bool) {
        let (registration, written) = (self.registration.clone(), self.registration.report());
        if written.persistent_topics_enabled == is_working {
            return;
        }
        let report = Arc::new(LoadReport { persistent_topics_enabled: is_working, ..LoadReport::clone(&written) });
        // This runs in its own task, because a cancelled write could take effect without being recorded.
        let writing = runtime::spawn(TaskKind::Job("writing the load report"), async move {
            if let Err(error) = registration.write_report(report).await {
                tracing::debug!(%error, "cannot write the load report; retrying");
            }
        });
        // The next round repeats a write that has failed.
        let _ = writing.await;
    }
}
