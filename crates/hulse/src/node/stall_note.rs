//! Keeps the [note](broker_checks::stalls) of this node current.

use std::sync::{Arc, Weak};
use std::time::Duration;

use auto_recovery::Catalog;
use bookkeeper_proto::BookieId;
use broker_checks::stalls;
use cluster_version::Feature;
use conditions::{Check, Findings, Monitor, list};
use tokio::time::timeout;
use tracing::debug;

use crate::process::AnyError;

const PERIOD: Duration = Duration::from_secs(5);
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The place of this node's note.
#[derive(Clone)]
pub(super) struct StallNote {
    pub(super) catalog: Catalog,
    pub(super) id: BookieId,
}

struct Updating {
    note: StallNote,
    monitor: Weak<Monitor>,
    may_exist: bool,
}

impl StallNote {
    /// Deletes the note of an earlier process, and from then on stores what the monitor finds.
    pub(super) async fn follow(self, monitor: &Arc<Monitor>) {
        let may_exist = !self.store(&Findings::default()).await;
        monitor.add("its note", PERIOD, Updating { note: self, monitor: Arc::downgrade(monitor), may_exist });
    }

    /// Returns whether the store has confirmed it. Empty findings delete the note.
    pub(super) async fn store(&self, found: &Findings) -> bool {
        let storing = async {
            if found.is_empty() {
                stalls::delete(&*self.catalog.store, &self.id.0).await?;
            } else if self.catalog.allows(Feature::StallNotes).await? {
                stalls::write(&*self.catalog.store, &self.id.0, found).await?;
            }
            Ok::<_, AnyError>(())
        };
        let result = timeout(STORE_TIMEOUT, storing).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result.inspect_err(|error| debug!(%error, "cannot update the note on this node's stalls")).is_ok()
    }
}

impl Check for Updating {
    async fn run(&mut self, _: &mut Findings) -> Result<(), String> {
        let Some(found) = self.monitor.upgrade().map(|monitor| monitor.latest().only(&list::SERVER_STALLED)) else {
            return Ok(());
        };
        if self.may_exist || !found.is_empty() {
            self.may_exist = !self.note.store(&found).await || !found.is_empty();
        }
        Ok(())
    }
}
