//! Explicit LACs, which are sent to bookies without an entry.
//!
//! The LAC (last add confirmed) is the highest entry id that the writer has confirmed. Readers may read up to it, and
//! normally learn it from the header of a later entry.

use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId, MasterKey};
use bytes::Bytes;

use crate::BookieAccess;
use crate::requests::Requests;

/// The LAC of an idle ledger, sent separately because no new entry carries it to the bookies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExplicitLac {
    pub ledger: LedgerId,
    pub key: MasterKey,
    pub lac: EntryId,
    /// An encoded [`LacBlob`](bookkeeper_proto::wire::LacBlob).
    pub body: Bytes,
}

/// An explicit LAC and the bookies to send it to.
#[derive(Clone, Debug)]
pub struct LacBroadcast {
    pub(crate) lac: ExplicitLac,
    pub(crate) bookies: Vec<Arc<dyn BookieAccess>>,
}

impl LacBroadcast {
    /// Sends the LAC and waits until every bookie has answered or failed. After a failure, readers learn the LAC later:
    /// from the next entry, or when the ledger is closed.
    pub async fn send(&self) {
        let mut requests = Requests::new();
        self.bookies.iter().for_each(|bookie| requests.push(bookie.write_lac(self.lac.clone())));
        while !requests.is_empty() {
            if let Err(error) = requests.next().await {
                tracing::debug!(ledger = %self.lac.ledger, lac = %self.lac.lac, %error, "cannot write an explicit LAC to a bookie");
            }
        }
    }
}
