//! Simulates backups of a node's data, taken while it is running, and checks that a node can start from each of them.

use std::path::Path;
use std::sync::Arc;

use bookie::LogCopy;
use disk::simulated::SimDisk;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::{Failed, Node, NodeHistory, NodeModel};
use crate::harness::{Record, Subject};
use crate::invariant::InvariantError;
use crate::sorted_writes::SortedWrites;

/// A node workload during which backups are taken at random times. Each backup must contain everything that was
/// acknowledged before it began.
pub struct CopiedHistory;

/// A backup in progress: the metadata store has been copied, and the log is still being copied.
pub(super) struct Copying {
    log: LogCopy,
    /// The disk to which the backup is written.
    disk: SimDisk,
    /// What had been acknowledged when the backup began.
    model: NodeModel,
}

impl Subject for CopiedHistory {
    type Model = NodeModel;

    fn run_incarnation(
        disk: &SimDisk,
        model: &mut NodeModel,
        rng: &mut SmallRng,
        steps: u32,
        record: &mut Record,
    ) -> Result<(), InvariantError> {
        NodeHistory::run_incarnation_with_copies(disk, model, rng, steps, record, true)
    }
}

impl Node<'_> {
    /// Advances the backup: may start one, copies the next segment, or after the last segment checks the copy against
    /// the model.
    pub(super) fn advance_copy(&mut self, rng: &mut SmallRng) -> Result<(), Failed> {
        let Some(mut copying) = self.copying.take() else {
            if rng.random_bool(0.1) {
                self.copying = Some(self.begin_copy(rng)?);
            }
            return Ok(());
        };
        let copied = copying.log.step(&copying.disk);
        match copied.map_err(|error| InvariantError(format!("the log cannot be copied: {error}")))? {
            Some(_) => self.copying = Some(copying),
            None => {
                let Copying { disk, mut model, .. } = copying;
                let mut record = Record::default();
                NodeHistory::run_incarnation(&disk.after_crash(rng.random()), &mut model, rng, 0, &mut record)
                    .map_err(|InvariantError(why)| InvariantError(format!("in a backup: {why}")))?;
                self.count("copied");
            }
        }
        Ok(())
    }

    fn begin_copy(&self, rng: &mut SmallRng) -> Result<Copying, Failed> {
        let disk = SimDisk::new(rng.random());
        let bookie = &self.machine.bookie;
        let snapshots = self.machine.store.copy(|| {
            // The log keeps committing between the snapshot of the metadata store and that of the log.
            bookie.commit();
            bookie.copy()
        });
        let (store, log) =
            snapshots.map_err(|error| InvariantError(format!("the metadata store cannot be copied: {error}")))?;
        let sorted = SortedWrites(Arc::new(disk.clone()));
        let written = store.write(&sorted, Path::new("metadata"), &mut |_| Ok(()));
        written.map_err(|error| InvariantError(format!("the metadata store cannot be copied: {error}")))?;
        Ok(Copying { log, disk, model: self.model.clone() })
    }
}
