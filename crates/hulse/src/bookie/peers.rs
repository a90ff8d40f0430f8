//! Access to other bookies for the admin API, repairs and garbage collection, through the ledger client.

use std::sync::Arc;

use async_trait::async_trait;
use auto_recovery::GapSearch;
use bookie_server::garbage::{Holders, SilentBookie};
use bookie_server::http::{PeerError, Peers, Space};
use bookkeeper_proto::{BookieId, DigestType, EntryId, LedgerId, LedgerMetadata, LedgersRoot};
use bytes::Bytes;
use ledger::directory::RemoteBookies;
use ledger::remote::{RemoteBookie, RemoteConfig};
use ledger::{BookieAccess, Ledgers, LedgersConfig, Verify};
use metadata::MetadataStore;
use runtime::random;
use tokio::runtime::Handle;

/// Maximum size of one response in bytes. The admin API is for inspecting ledgers, not for copying them.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Reads ledgers and disk usage from the cluster's bookies for the admin API. Each request opens its own connections.
pub(super) struct RemotePeers {
    pub(super) store: Arc<dyn MetadataStore>,
    pub(super) root: LedgersRoot,
    /// The settings for connections to bookies, or the reason why they are invalid.
    pub(super) remote: Result<RemoteConfig, String>,
}

/// Asks the bookies of a ledger for the lists of their entries.
pub(super) struct RemoteHolders(pub(super) RemoteBookies);

impl RemotePeers {
    /// Returns a client for the bookies of one ledger.
    pub(super) async fn client(&self, ledger: LedgerId) -> Result<Ledgers, PeerError> {
        if self.root != LedgersRoot::default() {
            return Err(PeerError::OtherRoot { root: self.root.clone() });
        }
        let metadata = self.metadata(ledger).await?;
        let mut bookies: Vec<(BookieId, Arc<dyn BookieAccess>)> = Vec::new();
        for id in metadata.segments.iter().flat_map(|segment| &segment.bookies) {
            if bookies.iter().all(|(known, _)| known != id)
                && let Ok(found) = self.connect(id).await
            {
                bookies.push((id.clone(), found));
            }
        }
        let config = LedgersConfig {
            password: metadata.password.unwrap_or_default(),
            digest: metadata.digest.unwrap_or(DigestType::Crc32c),
            verify: Verify::Digest,
            ..LedgersConfig::default()
        };
        Ok(Ledgers::new(Arc::clone(&self.store), bookies, config, random::generator()))
    }

    async fn connect(&self, bookie: &BookieId) -> Result<Arc<RemoteBookie>, PeerError> {
        let remote = self.remote.clone().map_err(|reason| PeerError::Unavailable { reason })?;
        let bookies = RemoteBookies::new(self.store.clone(), self.root.clone(), remote, Handle::current());
        let unknown = || PeerError::Unavailable { reason: format!("cannot find the address of bookie {bookie}") };
        bookies.find(bookie).await.ok_or_else(unknown)
    }

    async fn metadata(&self, ledger: LedgerId) -> Result<LedgerMetadata, PeerError> {
        let node = self.store.get(&self.root.ledger(ledger)).await.map_err(unavailable)?;
        let node = node.ok_or(PeerError::NoLedger { ledger })?;
        LedgerMetadata::decode(&node.value).map_err(unavailable)
    }
}

#[async_trait]
impl Peers for RemotePeers {
    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: Option<EntryId>,
    ) -> Result<Vec<(EntryId, Bytes)>, PeerError> {
        let client = self.client(ledger).await?;
        let confirmed = client.open_read_only(ledger).await.map_err(unavailable)?.last_confirmed;
        let last = last.map_or(confirmed, |last| last.min(confirmed));
        let mut entries = Vec::new();
        let (mut next, mut bytes) = (first, 0);
        while next <= last && bytes < MAX_RESPONSE_BYTES {
            let read = client.read(ledger, next, last, MAX_RESPONSE_BYTES - bytes).await;
            for entry in read.map_err(unavailable)? {
                let payload = entry.payload();
                bytes += payload.len();
                entries.push((entry.header.entry, payload));
                next = entry.header.entry.next();
            }
        }
        Ok(entries)
    }

    async fn space(&self, bookie: &BookieId) -> Result<Space, PeerError> {
        let info = self.connect(bookie).await?.info().await.map_err(unavailable)?;
        let field =
            |field: Option<i64>| field.and_then(|bytes| u64::try_from(bytes).ok()).ok_or(PeerError::SpaceUnknown);
        Ok(Space { free: field(info.free_disk_bytes)?, total: field(info.total_disk_bytes)? })
    }
}

#[async_trait]
impl Holders for RemoteHolders {
    async fn have_all_entries(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Result<bool, SilentBookie> {
        let search = GapSearch::new(&self.0);
        let answer = search.has_all_replicas(ledger, metadata).await;
        search.into_silent().pop_first().map_or(Ok(answer == Some(true)), |bookie| Err(SilentBookie(bookie)))
    }
}

fn unavailable(error: impl std::error::Error) -> PeerError {
    PeerError::Unavailable { reason: cli_tools::chain(&error) }
}
