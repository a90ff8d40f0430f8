//! A ledger client that reaches the bookies of a cluster, put together for one command.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieId, DigestType, EntryId, LedgerMetadata, LedgersRoot};
use bytes::Bytes;
use ledger::remote::{Protocol, RemoteBookie, RemoteConfig, RemoteTlsFiles, ResolveError, resolve};
use ledger::{BookieAccess, Ledgers, LedgersConfig, OpenLedger, Quorums, Verify, WriteError};
use metadata::MetadataStore;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime::Handle;

use crate::{Failure, Settings};

/// Entries that are under way when one command writes many.
const WINDOW: usize = 64;

/// The connections to one bookie, found by its id.
pub(crate) async fn bookie(
    store: &dyn MetadataStore,
    settings: &Settings,
    id: &BookieId,
) -> Result<RemoteBookie, Failure> {
    let (host, port) = resolve(store, &LedgersRoot::default(), id).await?;
    Ok(RemoteBookie::new(&format!("{host}:{port}"), config(settings)?, &Handle::current()))
}

/// How bookies are talked to.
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

/// A client of ledgers on these bookies. Those that do not run and have a mere name for an id are left out: an operation that
/// needs one says so.
pub(crate) async fn over(
    store: &Arc<dyn MetadataStore>,
    settings: &Settings,
    bookies: &[BookieId],
    config: LedgersConfig,
) -> Result<Ledgers, Failure> {
    let mut reached: Vec<(BookieId, Arc<dyn BookieAccess>)> = Vec::new();
    for id in bookies {
        match bookie(&**store, settings, id).await {
            Ok(found) => reached.push((id.clone(), Arc::new(found))),
            Err(Failure::Resolve(ResolveError::NotRegistered { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    // The numbers drawn tell the creator of a ledger apart from another one, who draws others.
    Ok(Ledgers::new(store.clone(), reached, config, StdRng::from_os_rng()))
}

/// A client for a ledger that exists, with the password that its metadata holds.
pub(crate) async fn of(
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
    over(store, settings, &bookies, config).await
}

/// The settings of a ledger that a command creates: anybody may read it.
pub(crate) fn new_ledger(quorums: Quorums, digest: DigestType) -> LedgersConfig {
    LedgersConfig { quorums, digest, ..LedgersConfig::default() }
}

/// Writes `count` entries, the same bytes or others each, and closes the ledger behind them.
///
/// # Errors
/// [`Failure::Write`]: bookies failed, and there are no others. The ledger is closed behind what was confirmed.
pub(crate) async fn write(
    mut written: OpenLedger<'_>,
    count: usize,
    payload_of: impl Fn(usize) -> Bytes,
    mut progress: impl FnMut(usize) -> Result<(), Failure>,
) -> Result<EntryId, Failure> {
    let ledger = written.ledger();
    let mut reports = tokio::time::interval(Duration::from_secs(1));
    for entry in 0..count {
        // An add before it failed: closing tells why.
        if written.add(payload_of(entry)).is_err() {
            break;
        }
        while written.pending() >= WINDOW {
            // Both may be dropped half-way: nothing is taken out of either before it completes.
            tokio::select! {
                () = written.progress() => {}
                _ = reports.tick() => match written.last_confirmed().next().0 {
                    0 => {}
                    confirmed => progress(confirmed as usize)?,
                },
            }
        }
    }
    written.close().await.map_err(|error| match error {
        WriteError::Add(source) => Failure::Write { ledger, source },
        WriteError::Ledger(error) => error.into(),
    })
}
