//! Asks bookies for a sign of life, to tell whether this process is cut off from them.

use std::time::Duration;

use bookkeeper_proto::BookieId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::{Directory, RegisteredBookies};

/// The delay before the remaining bookies are asked too, and before one that has failed is asked again.
const DELAY: Duration = Duration::from_millis(250);

impl RegisteredBookies {
    /// Returns when a remote bookie has answered, and none of its connections is overdue.
    pub async fn until_responsive(&self, bookie: &BookieId) {
        self.directory.until_answered(bookie.clone(), false).await;
        while self.directory.remote.known(bookie).is_some_and(|known| !known.is_responsive()) {
            sleep(DELAY).await;
        }
    }

    /// Ends the quarantine of a bookie.
    pub fn forget_failures(&self, bookie: &BookieId) {
        self.directory.state.lock().known.clear_history(bookie);
    }
}

impl Directory {
    /// See [`Bookies::until_reachable`](crate::Bookies::until_reachable).
    pub(super) async fn until_reachable(&self, count: usize) {
        let writable = || self.state.lock().known.registered().writable.clone();
        loop {
            let bookies = writable();
            if bookies.len() < count {
                return;
            }
            // The bookie in this process cannot be cut off.
            let mut remote = bookies.clone();
            let has_local = self.local.as_ref().is_some_and(|local| remote.remove(&local.id));
            let count = count.saturating_sub(has_local.into());
            let ask = |(index, bookie)| self.until_answered(bookie, index >= count);
            let answers: FuturesUnordered<_> = remote.into_iter().enumerate().map(ask).collect();
            let changed = async {
                while writable() == bookies {
                    sleep(DELAY).await;
                }
            };
            // The requests change nothing, so they may be dropped.
            runtime::select! {
                _ = answers.take(count).count() => return,
                () = changed => {}
            }
        }
    }

    async fn until_answered(&self, bookie: BookieId, is_spare: bool) {
        if is_spare {
            sleep(DELAY).await;
        }
        // The known address comes first, because the metadata store may be away.
        let mut access = self.remote.known(&bookie);
        loop {
            if let Some(access) = access {
                // This ends the back-off of the connections if the bookie has returned.
                access.is_responsive();
                if access.info().await.is_ok() {
                    return;
                }
                sleep(DELAY).await;
            }
            access = self.remote.find(&bookie).await;
            if access.is_none() {
                sleep(DELAY).await;
            }
        }
    }
}
