//! LACs that travel by themselves.

use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId, MasterKey};
use bytes::Bytes;

use crate::BookieAccess;
use crate::requests::Requests;

/// The LAC of a ledger to which nothing is being added, so that no entry carries it to the bookies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExplicitLac {
    pub ledger: LedgerId,
    pub key: MasterKey,
    pub lac: EntryId,
    /// A [`LacBlob`](bookkeeper_proto::wire::LacBlob).
    pub body: Bytes,
}

/// An explicit LAC with those who are to hear of it.
#[derive(Clone, Debug)]
pub struct LacNews {
    pub(crate) lac: ExplicitLac,
    pub(crate) bookies: Vec<Arc<dyn BookieAccess>>,
}

impl LacNews {
    /// Returns when everybody has answered, or failed to: then readers hear of it later, with the next entry or at the ledger's end.
    pub async fn tell(&self) {
        let mut requests = Requests::new();
        self.bookies.iter().for_each(|bookie| requests.push(bookie.write_lac(self.lac.clone())));
        while !requests.is_empty() {
            if let Err(error) = requests.next().await {
                tracing::debug!(ledger = %self.lac.ledger, lac = %self.lac.lac, %error, "a bookie did not take an explicit LAC");
            }
        }
    }
}
