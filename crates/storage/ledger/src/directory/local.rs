//! The bookie that runs in this process, and whether new ledgers prefer it.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use futures_util::future::join_all;

use super::Directory;
use crate::BookieAccess;

const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The share of its disk by which the local bookie may be fuller than the average before it loses its preference.
const IMBALANCE: f64 = 0.05;

/// A registered bookie that is reached without a socket.
#[derive(Clone, Debug)]
pub struct LocalBookie {
    pub id: BookieId,
    pub access: Arc<dyn BookieAccess>,
}

impl Directory {
    /// Compares the local bookie's disk with those of all writable bookies. Never returns.
    pub(super) async fn compare_disks(&self) {
        let Some(local) = &self.local else { return std::future::pending().await };
        loop {
            tokio::time::sleep(DISK_CHECK_INTERVAL).await;
            let bookies = self.state.lock().known.registered().writable.clone();
            let shares = join_all(bookies.into_iter().map(|bookie| self.used_share(bookie))).await;
            if let Some(own) = self.used_share(local.id.clone()).await {
                let all = Vec::from_iter(shares.into_iter().flatten());
                self.state.lock().known.prefers_local = is_balanced(own, &all);
            }
        }
    }

    async fn used_share(&self, bookie: BookieId) -> Option<f64> {
        let info = self.remote.find(&bookie).await?.info().await.ok()?;
        Some(1.0 - info.free_disk_bytes? as f64 / info.total_disk_bytes.filter(|total| *total > 0)? as f64)
    }
}

fn is_balanced(own: f64, all: &[f64]) -> bool {
    (own - IMBALANCE) * all.len() as f64 <= all.iter().sum()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_disk_well_above_the_average_is_not_balanced() {
        let all = [0.3, 0.52, 0.58, 0.6];
        assert_eq!(all.map(|own| super::is_balanced(own, &all)), [true, true, false, false]);
    }
}
