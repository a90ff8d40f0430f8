//! Decides whether the bookie is writable, from disk usage, the configuration and an operator's requests.
//!
//! The bookie's storage engine ([`Storage`]) tracks disk usage and refuses adds by itself. This module adds the operator's requests and publishes the
//! combined state, mainly for the registration.

use std::sync::Arc;

use bookie::Storage;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::registration::Mode;

/// Settings for read-only mode.
#[derive(Clone, Copy, Debug)]
pub struct HealthConfig {
    /// `forceReadOnlyBookie`: the bookie is always read-only.
    pub force_read_only: bool,
    /// `readOnlyModeEnabled`: if off, a bookie that cannot accept writes shuts down.
    pub read_only_mode_enabled: bool,
}

/// The bookie's mode, or the reason why the process must shut down.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum State {
    Serving(Mode),
    /// The bookie cannot accept writes, and read-only mode is disabled.
    MustShutDown {
        reason: Arc<str>,
    },
}

impl State {
    /// The mode to register with. A bookie that must shut down counts as read-only.
    pub fn mode(&self) -> Mode {
        match self {
            State::Serving(mode) => *mode,
            State::MustShutDown { .. } => Mode::ReadOnly,
        }
    }
}

/// Why a request to change read-only mode is refused. The messages are BookKeeper's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ModeChangeRefused {
    #[error("Bookie is in forceReadOnly mode, cannot transit to writable mode")]
    Forced,
    #[error("Bookie is disabled ReadOnly mode, cannot transit to readOnly mode")]
    Disabled,
}

/// Tracks and controls whether a bookie is writable.
#[derive(Debug)]
pub struct Health {
    storage: Arc<Storage>,
    config: HealthConfig,
    /// Whether an operator requested read-only mode. The lock serializes such requests.
    requested_read_only: Mutex<bool>,
    state: watch::Receiver<State>,
}

impl Health {
    /// Applies `force_read_only` to the storage and starts tracking the storage's state.
    pub fn start(storage: Arc<Storage>, config: HealthConfig) -> Health {
        if config.force_read_only {
            storage.set_read_only(true);
        }
        let (sender, state) = watch::channel(State::Serving(Mode::Writable));
        storage.watch(move |storage| {
            let new = match &storage.read_only {
                None => State::Serving(Mode::Writable),
                Some(reason) if !config.read_only_mode_enabled && !config.force_read_only => {
                    State::MustShutDown { reason: Arc::clone(reason) }
                }
                Some(_) => State::Serving(Mode::ReadOnly),
            };
            // The storage has already logged the change.
            sender.send_if_modified(|state| std::mem::replace(state, new.clone()) != new);
        });
        Health { storage, config, requested_read_only: Mutex::new(false), state }
    }

    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Subscribes to changes of the state.
    pub fn watch(&self) -> watch::Receiver<State> {
        self.state.clone()
    }

    pub fn is_read_only(&self) -> bool {
        self.state().mode() == Mode::ReadOnly
    }

    /// Whether the bookie accepts high-priority writes (from recovery and replication), which it may do even while
    /// read-only.
    pub fn takes_high_priority(&self) -> bool {
        self.storage.state().takes_high_priority
    }

    /// Switches read-only mode on an operator's request. The storage has applied it on return, but a full disk may keep
    /// the bookie read-only.
    pub fn request_read_only(&self, read_only: bool) -> Result<(), ModeChangeRefused> {
        let mut requested = self.requested_read_only.lock();
        if !read_only && self.config.force_read_only {
            return Err(ModeChangeRefused::Forced);
        }
        if read_only && !self.config.read_only_mode_enabled {
            return Err(ModeChangeRefused::Disabled);
        }
        if *requested != read_only {
            *requested = read_only;
            self.storage.set_read_only(read_only || self.config.force_read_only);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bookie::{DiskUseConfig, LogFolder, StorageConfig};
    use disk::{Disk, RealDisk};

    use super::*;

    fn storage(folder: &tempfile::TempDir) -> Arc<Storage> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(folder.path()).unwrap());
        let folder = LogFolder { path: "log".to_owned(), disk: Ok(disk) };
        // The test must pass however full the machine's disk is.
        let disk_use = DiskUseConfig { threshold: 1.0, ..DiskUseConfig::default() };
        Arc::new(Storage::open(&StorageConfig { disk_use, ..StorageConfig::default() }, vec![folder]).unwrap().0)
    }

    fn health(folder: &tempfile::TempDir, force_read_only: bool, read_only_mode_enabled: bool) -> Health {
        Health::start(storage(folder), HealthConfig { force_read_only, read_only_mode_enabled })
    }

    #[tokio::test]
    async fn read_only_mode_can_be_requested_and_reverted() {
        let folder = tempfile::tempdir().unwrap();
        let health = health(&folder, false, true);
        let mut states = health.watch();
        assert_eq!(health.state(), State::Serving(Mode::Writable));
        for _ in 0..2 {
            health.request_read_only(true).unwrap();
            assert!(health.is_read_only() && states.has_changed().unwrap());
            assert_eq!(*states.borrow_and_update(), State::Serving(Mode::ReadOnly));
            assert!(health.takes_high_priority());
            health.request_read_only(true).unwrap();
            assert!(!states.has_changed().unwrap());
            health.request_read_only(false).unwrap();
            assert_eq!(*states.borrow_and_update(), State::Serving(Mode::Writable));
        }
    }

    #[tokio::test]
    async fn mode_changes_against_the_configuration_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let forced = health(&folder, true, true);
        assert!(forced.is_read_only());
        assert_eq!(forced.request_read_only(false), Err(ModeChangeRefused::Forced));
        assert!(forced.is_read_only());
        drop(forced);
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(health(&folder, false, false).request_read_only(true), Err(ModeChangeRefused::Disabled));
    }
}
