//! Builds the ledger client that a single command uses to reach the cluster's bookies.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::identity::PortKey;
use bookkeeper_proto::{BookieId, DigestType, EntryId, LedgerMetadata, LedgersRoot};
use bytes::Bytes;
use ledger::remote::{Protocol, RemoteBookie, RemoteConfig, RemoteTlsFiles, ResolveError, locate};
use ledger::{BookieAccess, Ledgers, LedgersConfig, OpenLedger, Quorums, Verify, WriteError};
use metadata::MetadataStore;
use tokio::runtime::Handle;

use crate::failure::metadata as failed;
use crate::{Failure, Settings};

/// The maximum number of adds in flight when a command writes many entries.
const MAX_ADDS_IN_FLIGHT: usize = 64;

/// Returns a client for the bookie that an operator has named, by its id or by any of its addresses.
pub(crate) async fn bookie(
    store: &dyn MetadataStore,
    settings: &Settings,
    id: &BookieId,
) -> Result<RemoteBookie, Failure> {
    let cookie = LedgersRoot::default().cookie(id);
    let is_id = store.exists(&cookie).await.map_err(failed("read", &cookie))?;
    connect(store, settings, id, is_id.then(|| id.clone())).await
}

async fn connect(
    store: &dyn MetadataStore,
    settings: &Settings,
    name: &BookieId,
    must_be: Option<BookieId>,
) -> Result<RemoteBookie, Failure> {
    let (root, config) = (LedgersRoot::default(), config(settings)?);
    let ((address, mut expected), path) = (locate(store, &root, name).await?, PortKey::path(&root));
    let key = store.get(&path).await.map_err(failed("read", &path))?;
    *config.port_key.lock() = key.map(|node| PortKey(node.value));
    expected.bookie = must_be;
    Ok(RemoteBookie::expecting(&address, expected, config, &Handle::current()))
}

/// Returns the protocol, TLS and timeout settings for connections to bookies.
pub(crate) fn config(settings: &Settings) -> Result<RemoteConfig, Failure> {
    let tls = settings.tls.as_ref().map(RemoteTlsFiles::open).transpose()?;
    Ok(RemoteConfig {
        protocol: Protocol::V2,
        tls,
        add_timeout: settings.add_timeout,
        read_timeout: settings.read_timeout,
        ..RemoteConfig::default()
    })
}

/// Creates a ledger client over the given bookies. A bookie that is not registered and whose id is not an address is
/// skipped; an operation that needs it fails with an error.
pub(crate) async fn for_bookies(
    store: &Arc<dyn MetadataStore>,
    settings: &Settings,
    bookies: &[BookieId],
    config: LedgersConfig,
) -> Result<Ledgers, Failure> {
    let mut reached: Vec<(BookieId, Arc<dyn BookieAccess>)> = Vec::new();
    for id in bookies {
        match connect(&**store, settings, id, Some(id.clone())).await {
            Ok(found) => reached.push((id.clone(), Arc::new(found))),
            Err(Failure::Resolve(ResolveError::NotRegistered { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    // The random numbers distinguish this ledger creator from others, so the generator needs a unique seed.
    Ok(Ledgers::new(store.clone(), reached, config, rand::make_rng()))
}

/// Creates a client for an existing ledger, using the password from its metadata.
pub(crate) async fn for_ledger(
    store: &Arc<dyn MetadataStore>,
    settings: &Settings,
    metadata: &LedgerMetadata,
) -> Result<Ledgers, Failure> {
    let mut bookies: Vec<BookieId> = Vec::new();
    for bookie in metadata.segments.iter().flat_map(|segment| &segment.bookies) {
        if !bookies.contains(bookie) {
            bookies.push(bookie.clone());
        }
    }
    let config = LedgersConfig {
        password: metadata.password.clone().unwrap_or_default(),
        digest: metadata.digest.unwrap_or(DigestType::Crc32c),
        verify: Verify::Digest,
        ..LedgersConfig::default()
    };
    for_bookies(store, settings, &bookies, config).await
}

/// Returns the settings for a ledger that a command creates. It has no password.
pub(crate) fn new_ledger(quorums: Quorums, digest: DigestType) -> LedgersConfig {
    LedgersConfig { quorums, digest, ..LedgersConfig::default() }
}

/// Writes `count` entries with the payloads from `payload_of`, and closes the ledger.
///
/// # Errors
/// [`Failure::Write`] if bookies failed and could not be replaced. The ledger is then closed at the last confirmed
/// entry.
pub(crate) async fn write(
    mut writer: OpenLedger<'_>,
    count: usize,
    payload_of: impl Fn(usize) -> Bytes,
    mut progress: impl FnMut(usize) -> Result<(), Failure>,
) -> Result<EntryId, Failure> {
    let ledger = writer.ledger();
    let mut reports = tokio::time::interval(Duration::from_secs(1));
    for entry in 0..count {
        // An earlier add has failed; `close` reports the reason.
        if writer.add(payload_of(entry)).is_err() {
            break;
        }
        while writer.pending() >= MAX_ADDS_IN_FLIGHT {
            // Both branches are cancellation safe: neither consumes anything before it completes.
            tokio::select! {
                () = writer.progress() => {}
                _ = reports.tick() => match writer.last_confirmed().next().0 {
                    0 => {}
                    confirmed => progress(confirmed as usize)?,
                },
            }
        }
    }
    writer.close().await.map_err(|error| match error {
        WriteError::Add(source) => Failure::Write { ledger, source },
        WriteError::Ledger(error) => error.into(),
    })
}
