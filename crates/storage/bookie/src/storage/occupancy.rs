//! How full the disks are on which a storage keeps its entries in the long run, and how much of that it can give back.

use std::io;

use bookkeeper_proto::LedgerId;

use super::Storage;
use crate::compaction::reclaimable_bytes;

/// The sums over the disks of the sorted tier. A disk that several directories share counts once for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Occupancy {
    pub total_bytes: u64,
    /// This includes the files of other programs.
    pub used_bytes: u64,
    /// The part of `used_bytes` that a major compaction would free.
    pub reclaimable_bytes: u64,
}

impl Storage {
    /// Measures the disks now, which may block.
    ///
    /// # Errors
    /// A file system cannot be queried.
    pub fn occupancy(&self) -> io::Result<Occupancy> {
        let mut sum = Occupancy::default();
        for log in self.shared.folders.iter().map(|folder| &folder.reader.shared) {
            let total_bytes = log.sorted_disk.total_bytes()?;
            let used_bytes = total_bytes.saturating_sub(log.sorted_disk.available_bytes()?);
            let reclaimable = reclaimable_bytes(&log.state.read(), log.config.compaction.major);
            sum.total_bytes = sum.total_bytes.saturating_add(total_bytes);
            sum.used_bytes = sum.used_bytes.saturating_add(used_bytes);
            sum.reclaimable_bytes += reclaimable.min(used_bytes);
        }
        Ok(sum)
    }

    /// Returns the deleted ledgers whose [fence has stayed](crate::Request::DeleteCopy), in no order.
    pub fn kept_fences(&self) -> Vec<LedgerId> {
        let mut kept = Vec::new();
        for folder in &self.shared.folders {
            let state = folder.reader.shared.state.read();
            kept.extend(state.ledgers.iter().filter(|(_, ledger)| ledger.deleted && ledger.fenced).map(|(id, _)| *id));
        }
        kept
    }

    /// Starts a major compaction in each directory, unless the operator has suspended or limited it. Until it has ended,
    /// the [status](Self::compaction_status) shows it as forced.
    pub fn compact_ahead_of_schedule(&self) {
        self.shared.folders.iter().for_each(|folder| folder.reader.shared.compact_ahead_of_schedule());
    }
}
