//! A copy of the node's data, taken while it works.

use std::path::Path;
use std::sync::Arc;

use bookie::LogCopy;
use disk::simulated::SimDisk;
use rand::Rng;
use rand::rngs::SmallRng;

use super::{Failed, Node, NodeHistory, NodePromises};
use crate::broken::Broken;
use crate::harness::{Record, Subject};
use crate::sorted_writes::SortedWrites;

/// Histories of a node of which copies are taken at any time; each of them keeps what was promised before it was begun.
pub struct CopiedHistory;

/// The log's part is still being copied; that of the metadata store is there.
pub(super) struct Copying {
    log: LogCopy,
    disk: SimDisk,
    promises: NodePromises,
}

impl Subject for CopiedHistory {
    type Promises = NodePromises;

    fn live(
        disk: &SimDisk,
        promises: &mut NodePromises,
        rng: &mut SmallRng,
        steps: u32,
        record: &mut Record,
    ) -> Result<(), Broken> {
        NodeHistory::live_copied(disk, promises, rng, steps, record, true)
    }
}

impl Node<'_> {
    /// Begins a copy, or copies the next segment and, behind the last one, looks what the copy is worth.
    pub(super) fn copy_on(&mut self, rng: &mut SmallRng) -> Result<(), Failed> {
        let Some(mut copying) = self.copying.take() else {
            if rng.random_bool(0.1) {
                self.copying = Some(self.begin_copy(rng)?);
            }
            return Ok(());
        };
        let copied = copying.log.step(&copying.disk);
        match copied.map_err(|error| Broken(format!("the log cannot be copied: {error}")))? {
            Some(_) => self.copying = Some(copying),
            None => {
                let Copying { disk, mut promises, .. } = copying;
                let mut record = Record::default();
                NodeHistory::live(&disk.after_crash(rng.random()), &mut promises, rng, 0, &mut record)
                    .map_err(|Broken(why)| Broken(format!("of a copy: {why}")))?;
                self.count("copied");
            }
        }
        Ok(())
    }

    fn begin_copy(&self, rng: &mut SmallRng) -> Result<Copying, Failed> {
        let disk = SimDisk::new(rng.random());
        let bookie = &self.machine.bookie;
        let cut = self.machine.store.copy(|| {
            // Between the two cuts the log goes on.
            bookie.commit();
            bookie.copy()
        });
        let (store, log) = cut.map_err(|error| Broken(format!("the metadata store cannot be copied: {error}")))?;
        let sorted = SortedWrites(Arc::new(disk.clone()));
        let written = store.write(&sorted, Path::new("metadata"), &mut |_| Ok(()));
        written.map_err(|error| Broken(format!("the metadata store cannot be copied: {error}")))?;
        Ok(Copying { log, disk, promises: self.promises.clone() })
    }
}
