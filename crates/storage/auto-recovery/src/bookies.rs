//! The interface through which auto-recovery accesses bookies.

use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{BookieId, LedgerId};
use ledger::BookieAccess;
use ledger::directory::RemoteBookies;

/// Access to the bookies of a cluster by their ids.
#[async_trait]
pub trait Bookies: Send + Sync {
    /// Returns access to a bookie, or `None` if its address is unknown. `None` says nothing about the entries that the
    /// bookie holds.
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>>;

    /// Lists the entries of the ledger that the bookie holds. `None` means that no list is available, which proves
    /// nothing; the default implementation always returns it.
    async fn entries_of(&self, _bookie: &BookieId, _ledger: LedgerId) -> Option<Availability> {
        None
    }
}

#[async_trait]
impl Bookies for RemoteBookies {
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        RemoteBookies::access_to(self, bookie).await
    }

    async fn entries_of(&self, bookie: &BookieId, ledger: LedgerId) -> Option<Availability> {
        match self.find(bookie).await?.list_entries(ledger).await {
            Ok(entries) => Some(entries),
            Err(error) if error.proves_absence() => Some(Availability::default()),
            Err(_) => None,
        }
    }
}
