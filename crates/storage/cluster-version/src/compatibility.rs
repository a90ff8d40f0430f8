//! What a broker may write now, and the task that keeps that up to date.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use metadata::{Event, MetadataStore, Watch};
use runtime::BackgroundJob;

use crate::brokers::{Brokers, HULSE_BROKERS, PULSAR_BROKERS};
use crate::stored::{NODE, stored};
use crate::{ClusterVersion, Feature, VersionError};

/// What the other readers of this broker's data understand. Asking takes no lock.
#[derive(Debug)]
pub struct Compatibility {
    stored: AtomicUsize,
    oldest_broker: AtomicUsize,
    has_unknown_brokers: AtomicBool,
}

/// Keeps the [`Compatibility`] of a cluster's broker up to date.
///
/// Only the node that has changed is read again, so a restart costs each broker the same in a cluster of any size.
pub struct Follower {
    store: Arc<dyn MetadataStore>,
    compatibility: Arc<Compatibility>,
    brokers: Brokers,
    is_version_current: bool,
    version_changes: Watch,
    hulse_changes: Watch,
    pulsar_changes: Watch,
}

/// Reads [`Compatibility::in_force`] from the store, for a rare decision of code that has nothing but the store.
pub async fn in_force(store: &dyn MetadataStore) -> Result<ClusterVersion, VersionError> {
    let mut brokers = Brokers::default();
    brokers.refresh(store).await?;
    Ok(stored(store).await?.min(brokers.oldest()))
}

impl Default for Compatibility {
    fn default() -> Self {
        Self {
            stored: AtomicUsize::new(ClusterVersion::UNRECORDED as usize),
            oldest_broker: AtomicUsize::new(ClusterVersion::NEWEST as usize),
            has_unknown_brokers: AtomicBool::new(false),
        }
    }
}

impl Compatibility {
    #[inline]
    pub fn stored(&self) -> ClusterVersion {
        ClusterVersion::ALL[self.stored.load(Relaxed)]
    }

    /// Returns the version that decides what is written. It is below the stored one only beside a broker of 0.6.0 or
    /// earlier, because those start under any version.
    #[inline]
    pub fn in_force(&self) -> ClusterVersion {
        self.stored().min(ClusterVersion::ALL[self.oldest_broker.load(Relaxed)])
    }

    /// Whether a topic may be stored in the format of this feature, which Java brokers cannot take over.
    pub fn allows_own_format(&self, feature: Feature) -> bool {
        self.in_force().allows(feature) && !self.has_unknown_brokers.load(Relaxed)
    }

    /// Takes note of a version that was read or stored. A late report of an earlier one has no effect.
    pub fn note_stored(&self, version: ClusterVersion) {
        self.stored.fetch_max(version as usize, Relaxed);
    }

    pub fn note_oldest_broker(&self, supported: ClusterVersion) {
        self.oldest_broker.store(supported as usize, Relaxed);
    }
}

impl Follower {
    /// On return, `compatibility` is up to date.
    pub async fn start(store: Arc<dyn MetadataStore>, compatibility: Arc<Compatibility>) -> Result<Self, VersionError> {
        let mut follower = Self {
            version_changes: store.watch(NODE),
            hulse_changes: store.watch(HULSE_BROKERS),
            pulsar_changes: store.watch(PULSAR_BROKERS),
            store,
            compatibility,
            brokers: Brokers::default(),
            is_version_current: false,
        };
        follower.refresh().await?;
        Ok(follower)
    }

    /// Returns when the metadata store is closed.
    pub async fn run(mut self) {
        let mut job = BackgroundJob::new("read the cluster version");
        while self.changed().await.is_some() {
            while job.record(self.refresh().await).is_none() {
                self.compatibility.has_unknown_brokers.store(true, Relaxed);
                job.back_off().await;
            }
        }
    }

    async fn refresh(&mut self) -> Result<(), VersionError> {
        self.brokers.refresh(&*self.store).await?;
        self.compatibility.note_oldest_broker(self.brokers.oldest());
        if !self.is_version_current {
            self.compatibility.note_stored(stored(&*self.store).await?);
            self.is_version_current = true;
        }
        let unknown = self.brokers.unknown(&*self.store).await?;
        self.compatibility.has_unknown_brokers.store(!unknown.is_empty(), Relaxed);
        Ok(())
    }

    /// Waits for a change, and forgets what it outdates.
    async fn changed(&mut self) -> Option<()> {
        loop {
            // All branches are cancel-safe. Load reports change often, so they come last.
            let event = runtime::select! {
                biased;
                event = self.version_changes.next() => {
                    self.is_version_current = false;
                    return event.map(drop);
                }
                event = self.hulse_changes.next() => event?,
                event = self.pulsar_changes.next() => event?,
            };
            match event {
                Event::Created { path } | Event::Deleted { path } => {
                    self.brokers.0.remove(path.rsplit('/').next().unwrap_or_default());
                }
                Event::Resync => self.brokers.0.clear(),
                // Only load reports are modified.
                Event::Modified { .. } | Event::ChildrenChanged { .. } => continue,
            }
            return Some(());
        }
    }
}
