//! Weighs the bookies by their free disk space.

use std::collections::BTreeMap;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use futures_util::future::join_all;

use super::Directory;

const INTERVAL: Duration = Duration::from_secs(60);

/// No bookie weighs more than this many times the median, so that a new, empty one does not get all writes.
const MAX_MULTIPLE: u64 = 3;

/// The free bytes of the bookies that have reported them. All others count as the median.
#[derive(Default)]
pub(super) struct DiskWeights {
    free_bytes: BTreeMap<BookieId, u64>,
    median: u64,
}

impl DiskWeights {
    pub(super) fn of(&self, bookie: &BookieId) -> u64 {
        let free = self.free_bytes.get(bookie).copied().unwrap_or(self.median);
        free.min(self.median.saturating_mul(MAX_MULTIPLE)).max(1)
    }
}

impl Directory {
    /// Keeps the weights up to date. Never returns.
    pub(super) async fn weigh_disks(&self) {
        loop {
            let bookies = self.state.lock().known.registered().writable.clone();
            let answers = join_all(bookies.into_iter().map(|bookie| self.free_bytes(bookie))).await;
            let free_bytes = BTreeMap::from_iter(answers.into_iter().flatten());
            let mut sorted = Vec::from_iter(free_bytes.values().copied());
            sorted.sort_unstable();
            let median = sorted.get(sorted.len() / 2).copied().unwrap_or(0);
            self.state.lock().known.weights = DiskWeights { free_bytes, median };
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn free_bytes(&self, bookie: BookieId) -> Option<(BookieId, u64)> {
        let info = self.remote.find(&bookie).await?.info().await.ok()?;
        Some((bookie, u64::try_from(info.free_disk_bytes?).ok()?))
    }
}
