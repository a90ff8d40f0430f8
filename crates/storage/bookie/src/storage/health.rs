//! Feeds the disk usage and the log's state of each log directory into the `DiskUse` state machine, which decides which
//! adds are accepted, and passes its decisions on to the logs and to watchers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::Shared;
use super::disk_use::{DiskLevel, DiskSpace, DiskUse, DiskUseConfig, Event, StorageState};

type Watch = Box<dyn Fn(&Arc<StorageState>) + Send>;

/// Which adds the log directories currently accept, and the callbacks that watch this.
pub(super) struct Health {
    decisions: Mutex<Decisions>,
    /// Locked separately from `decisions`, so that a watcher can read it during its callback.
    state: Mutex<Arc<StorageState>>,
}

/// The state machine and its watchers, under one lock so that watchers see the changes in order.
struct Decisions {
    disk_use: DiskUse,
    watches: Vec<Watch>,
}

impl Health {
    pub(super) fn new(config: &DiskUseConfig, paths: impl IntoIterator<Item = String>) -> Health {
        let disk_use = DiskUse::new(config.clone(), paths);
        let state = Mutex::new(Arc::new(disk_use.state()));
        Health { decisions: Mutex::new(Decisions { disk_use, watches: Vec::new() }), state }
    }

    pub(super) fn state(&self) -> Arc<StorageState> {
        self.state.lock().clone()
    }

    pub(super) fn watch(&self, watch: Watch) {
        let mut decisions = self.decisions.lock();
        watch(&self.state());
        decisions.watches.push(watch);
    }
}

impl Shared {
    /// Measures the space of all disks and updates the state.
    pub(super) fn measure(&self) {
        let measured = |(i, folder): (usize, &super::Folder)| {
            let space = folder.disk.total_bytes().and_then(|total| {
                let usable = folder.disk.available_bytes()?;
                Ok(DiskSpace { total, usable })
            });
            Event::Measured { folder: i, space: space.map_err(|error| error.to_string().into()) }
        };
        self.apply_events(self.folders.iter().enumerate().map(measured).collect());
    }

    /// Updates the state from each log's current condition.
    pub(super) fn refresh_state(&self) {
        self.apply_events(Vec::new());
    }

    pub(super) fn set_read_only(&self, read_only: bool) {
        self.apply_events(vec![Event::SetReadOnly { read_only }]);
    }

    fn apply_events(&self, events: Vec<Event>) {
        let mut decisions = self.health.decisions.lock();
        for event in events {
            decisions.disk_use.on_event(event);
        }
        for (i, folder) in self.folders.iter().enumerate() {
            let refuses = folder.reader.shared.gate.log_refusal();
            let refuses_new_ledgers = folder.refuses_new_ledgers.load(Ordering::Relaxed);
            decisions.disk_use.on_event(Event::Log { folder: i, refuses, refuses_new_ledgers });
        }
        let state = Arc::new(decisions.disk_use.state());
        for (i, (folder, now)) in self.folders.iter().zip(&state.folders).enumerate() {
            let log = &folder.reader.shared;
            log.gate.set(now.admission, &now.reason);
            log.headroom.set_threshold_bytes(decisions.disk_use.threshold_bytes(i));
            if now.level == DiskLevel::Full {
                log.compaction.wake_compactor();
            }
        }
        let before = std::mem::replace(&mut *self.health.state.lock(), state.clone());
        if before.is_equivalent_to(&state) {
            return;
        }
        for (before, now) in before.folders.iter().zip(&state.folders) {
            if (before.level, before.admission) != (now.level, now.admission) {
                tracing::warn!(folder = now.path, level = ?now.level, admission = ?now.admission, reason = %now.reason, "disk usage level or write admission of a log directory changed");
            }
        }
        match (&before.read_only, &state.read_only) {
            (None, Some(reason)) => tracing::warn!(%reason, "storage is read-only"),
            (Some(_), None) => tracing::info!("storage accepts entries again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        for watch in &decisions.watches {
            watch(&state);
        }
    }
}
