use std::fs;
use std::sync::Arc;

use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState};
use bytes::Bytes;
use ledger::{Ledgers, LedgersConfig};
use metadata::{Expected, MetadataStore};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::Call;
use crate::Failure;
use crate::failure::{file, metadata as metadata_failed};
use crate::formats::LedgerFormat;

/// `listledgers`: all of them, or those with entries on one bookie.
pub(super) async fn list(call: &mut Call<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let bookie = call.given.value("bookieid").map(BookieId::from);
    let with_metadata = call.given.has("meta");
    if let Some(name) = call.given.value("ledgerIdFormatter") {
        call.formats.ledger = LedgerFormat::parse(name)?;
    }
    for ledger in reading(store).list().await? {
        if !with_metadata && bookie.is_none() {
            say_id(call, ledger)?;
            continue;
        }
        // Deleted since it was listed, if there is nothing.
        let Some(node) = read(&**store, ledger).await? else { continue };
        if bookie.as_ref().is_some_and(|bookie| !has_entries_on(&node.metadata, bookie)) {
            continue;
        }
        say_id(call, ledger)?;
        if with_metadata {
            call.console.say(shown(&node))?;
        }
    }
    Ok(())
}

/// `ledgermetadata`: printed, or copied from or to a file.
pub(super) async fn metadata(call: &mut Call<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let ledger = call.formats.ledger.read(call.given.needed("ledgerid")?)?;
    match (call.given.value("dumptofile"), call.given.value("restorefromfile")) {
        (Some(_), Some(_)) => {
            Err(Failure::Usage("only one of -dumptofile and -restorefromfile can be given".to_owned()))
        }
        (Some(path), None) => {
            let node = read(&**store, ledger).await?.ok_or(Failure::NoLedger { ledger })?;
            fs::write(path, &node.bytes).map_err(file("write", path))
        }
        (None, Some(path)) => restore(call, &**store, ledger, path).await,
        (None, None) => {
            let node = read(&**store, ledger).await?.ok_or(Failure::NoLedger { ledger })?;
            say_id(call, ledger)?;
            call.console.say(shown(&node))
        }
    }
}

async fn restore(
    call: &mut Call<'_, '_>,
    store: &dyn MetadataStore,
    ledger: LedgerId,
    file_path: &str,
) -> Result<(), Failure> {
    let bytes = fs::read(file_path).map_err(file("read", file_path))?;
    // What nobody could read must not come into the store.
    if let Err(error) = LedgerMetadata::decode(&bytes) {
        return Err(Failure::BadNode { path: file_path.to_owned(), reason: error.to_string() });
    }
    let path = ledger_path(ledger);
    match store.put(&path, Bytes::from(bytes.clone()), Expected::Absent).await {
        Ok(_) => Ok(()),
        Err(error) if error.is_bad_version() && call.given.has("update") => {
            store.put(&path, Bytes::from(bytes), Expected::Any).await.map_err(metadata_failed("replace", &path))?;
            let id = call.formats.ledger.show(ledger);
            call.console.say(format!("successfully updated ledger metadata {id}"))
        }
        Err(error) if error.is_bad_version() => Err(Failure::Refused(format!(
            "ledger {ledger} has metadata already: `-update` replaces it, and nobody should use the ledger meanwhile"
        ))),
        Err(error) => Err(metadata_failed("create", &path)(error)),
    }
}

/// `deleteledger`, after a confirmation.
pub(super) async fn delete(call: &mut Call<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let ledger = call.formats.ledger.read(call.given.needed("ledgerid")?)?;
    let question = format!("Are your sure to delete Ledger : {}?", call.formats.ledger.show(ledger));
    if !call.given.has("force") && !call.console.confirm(&question)? {
        return Ok(());
    }
    let path = ledger_path(ledger);
    if !store.exists(&path).await.map_err(metadata_failed("read", &path))? {
        return Err(Failure::NoLedger { ledger });
    }
    Ok(reading(store).delete(ledger).await?)
}

/// A client that reaches no bookie: for what the metadata alone tells.
fn reading(store: &Arc<dyn MetadataStore>) -> Ledgers {
    Ledgers::new(store.clone(), Vec::new(), LedgersConfig::default(), StdRng::seed_from_u64(0))
}

/// A ledger's metadata, and the bytes that say so.
pub(super) struct Node {
    bytes: Bytes,
    pub(super) metadata: LedgerMetadata,
}

/// `None`: there is no such ledger.
pub(super) async fn read(store: &dyn MetadataStore, ledger: LedgerId) -> Result<Option<Node>, Failure> {
    let path = ledger_path(ledger);
    let Some(node) = store.get(&path).await.map_err(metadata_failed("read", &path))? else { return Ok(None) };
    match LedgerMetadata::decode(&node.value) {
        Ok(metadata) => Ok(Some(Node { bytes: node.value, metadata })),
        Err(error) => Err(Failure::BadNode { path, reason: error.to_string() }),
    }
}

/// Whether any entry may lie there: an empty ledger has none, and neither has a segment behind the end of a closed one.
fn has_entries_on(metadata: &LedgerMetadata, bookie: &BookieId) -> bool {
    metadata.segments.iter().any(|segment| {
        let may_hold = match metadata.state {
            LedgerState::Closed { last_entry, .. } => segment.first_entry <= last_entry,
            LedgerState::Open | LedgerState::InRecovery => true,
        };
        may_hold && segment.bookies.contains(bookie)
    })
}

fn say_id(call: &mut Call<'_, '_>, ledger: LedgerId) -> Result<(), Failure> {
    let id = call.formats.ledger.show(ledger);
    call.console.say(format!("ledgerID: {id}"))
}

fn shown(node: &Node) -> String {
    node.metadata.whole_line(&format_version(&node.bytes))
}

/// The number in the first line of the bytes, which were decoded before.
fn format_version(bytes: &[u8]) -> String {
    let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
    String::from_utf8_lossy(line).rsplit('\t').next().unwrap_or_default().to_owned()
}
