//! Tells a cluster of nodes when a bookie responds again that has missed entries or ledgers, so that the repair begins at
//! once. Its registration does not show that: it may have lasted through a partition or an overload.

use std::collections::BTreeMap;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use bytes::Bytes;
use metadata::Expected;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Directory;
use crate::BookieAccess as _;

/// Has an empty child for a bookie, which is rewritten at each such return. It is only a hint.
pub const RETURNS: &str = "/hulse/nodes-1/returns";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Each announcement makes the nodes list the ledgers, so a bookie that keeps failing is announced only this often.
const QUIET_TIME: Duration = Duration::from_secs(4);

/// The bookies that have missed something of this process since their last announced return.
#[derive(Default)]
pub(super) struct Missed {
    /// Each with whether it has been unreachable.
    bookies: Mutex<BTreeMap<BookieId, bool>>,
    added: Notify,
}

impl Directory {
    /// Separate bookies do not copy what they have missed, so only a node keeps track.
    pub(super) fn note_missed(&self, bookie: &BookieId) {
        if self.local.is_some() {
            self.missed.bookies.lock().entry(bookie.clone()).or_default();
            self.missed.added.notify_one();
        }
    }

    /// Never returns.
    pub(super) async fn announce_returns(&self) {
        loop {
            if self.missed.bookies.lock().is_empty() {
                self.missed.added.notified().await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (bookies, mut has_announced) = (std::mem::take(&mut *self.missed.bookies.lock()), false);
            for (bookie, was_unreachable) in bookies {
                // The next registration starts the repair.
                if !self.state.lock().known.registered().writable.contains(&bookie) {
                    continue;
                }
                if let Some(away) = self.remote.known(&bookie).filter(|known| !known.is_responsive()) {
                    // A network that drops all packets also makes adds overdue, but a bookie with a slow disk still answers.
                    let is_unreachable = was_unreachable
                        || !away.is_slow()
                        || tokio::time::timeout(ANSWER_TIMEOUT, away.info()).await.is_err();
                    self.missed.bookies.lock().insert(bookie, is_unreachable);
                    continue;
                }
                // A quarantine would leave new ledgers without this replica for long after the network has healed.
                if was_unreachable {
                    self.state.lock().known.clear_history(&bookie);
                }
                if self.stores.ledgers.put(&format!("{RETURNS}/{bookie}"), Bytes::new(), Expected::Any).await.is_err() {
                    self.note_missed(&bookie);
                }
                has_announced = true;
            }
            if has_announced {
                tokio::time::sleep(QUIET_TIME).await;
            }
        }
    }
}
