//! Commands that list and delete ledgers and that print, dump or restore their metadata.

use std::fs;
use std::sync::Arc;

use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState};
use bytes::Bytes;
use ledger::{Ledgers, LedgersConfig};
use metadata::{Expected, MetadataStore};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::CommandContext;
use crate::Failure;
use crate::failure::{file, metadata as metadata_failed};
use crate::formats::LedgerFormat;

/// `listledgers`: lists all ledgers, or those with entries on one bookie.
pub(super) async fn list(call: &mut CommandContext<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let bookie = call.args.value("bookieid").map(BookieId::from);
    let with_metadata = call.args.has("meta");
    if let Some(name) = call.args.value("ledgerIdFormatter") {
        call.formats.ledger = LedgerFormat::parse(name)?;
    }
    for ledger in metadata_client(store).list().await? {
        if !with_metadata && bookie.is_none() {
            print_id(call, ledger)?;
            continue;
        }
        // The ledger may have been deleted since it was listed.
        let Some(node) = read(&**store, ledger).await? else { continue };
        if bookie.as_ref().is_some_and(|bookie| !has_entries_on(&node.metadata, bookie)) {
            continue;
        }
        print_id(call, ledger)?;
        if with_metadata {
            call.console.print_line(format_metadata(&node))?;
        }
    }
    Ok(())
}

/// `ledgermetadata`: prints a ledger's metadata, dumps it to a file or restores it from one.
pub(super) async fn metadata(call: &mut CommandContext<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let ledger = call.formats.ledger.read(call.args.required("ledgerid")?)?;
    match (call.args.value("dumptofile"), call.args.value("restorefromfile")) {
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
            print_id(call, ledger)?;
            call.console.print_line(format_metadata(&node))
        }
    }
}

async fn restore(
    call: &mut CommandContext<'_, '_>,
    store: &dyn MetadataStore,
    ledger: LedgerId,
    file_path: &str,
) -> Result<(), Failure> {
    let bytes = fs::read(file_path).map_err(file("read", file_path))?;
    // Never store metadata that cannot be decoded.
    if let Err(error) = LedgerMetadata::decode(&bytes) {
        return Err(Failure::BadNode { path: file_path.to_owned(), reason: error.to_string() });
    }
    let path = ledger_path(ledger);
    match store.put(&path, Bytes::from(bytes.clone()), Expected::Absent).await {
        Ok(_) => Ok(()),
        Err(error) if error.is_bad_version() && call.args.has("update") => {
            store.put(&path, Bytes::from(bytes), Expected::Any).await.map_err(metadata_failed("replace", &path))?;
            let id = call.formats.ledger.show(ledger);
            call.console.print_line(format!("successfully updated ledger metadata {id}"))
        }
        Err(error) if error.is_bad_version() => Err(Failure::Refused(format!(
            "ledger {ledger} has metadata already: `-update` replaces it, but the ledger must not be in use"
        ))),
        Err(error) => Err(metadata_failed("create", &path)(error)),
    }
}

/// `deleteledger`: deletes a ledger after asking for confirmation.
pub(super) async fn delete(call: &mut CommandContext<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let ledger = call.formats.ledger.read(call.args.required("ledgerid")?)?;
    let question = format!("Are your sure to delete Ledger : {}?", call.formats.ledger.show(ledger));
    if !call.args.has("force") && !call.console.confirm(&question)? {
        return Ok(());
    }
    let path = ledger_path(ledger);
    if !store.exists(&path).await.map_err(metadata_failed("read", &path))? {
        return Err(Failure::NoLedger { ledger });
    }
    Ok(metadata_client(store).delete(ledger).await?)
}

/// Creates a ledger client without bookies, for operations that need only metadata.
fn metadata_client(store: &Arc<dyn MetadataStore>) -> Ledgers {
    Ledgers::new(store.clone(), Vec::new(), LedgersConfig::default(), StdRng::seed_from_u64(0))
}

/// A ledger's decoded metadata together with its stored bytes.
pub(super) struct Node {
    bytes: Bytes,
    pub(super) metadata: LedgerMetadata,
}

/// Reads a ledger's metadata. Returns `None` if the ledger does not exist.
pub(super) async fn read(store: &dyn MetadataStore, ledger: LedgerId) -> Result<Option<Node>, Failure> {
    let path = ledger_path(ledger);
    let Some(node) = store.get(&path).await.map_err(metadata_failed("read", &path))? else { return Ok(None) };
    match LedgerMetadata::decode(&node.value) {
        Ok(metadata) => Ok(Some(Node { bytes: node.value, metadata })),
        Err(error) => Err(Failure::BadNode { path, reason: error.to_string() }),
    }
}

/// Returns whether `bookie` may hold entries of the ledger. An empty ledger has none, nor does a `segment` (a range of
/// entries with one ensemble) that starts after the last entry of a closed ledger.
fn has_entries_on(metadata: &LedgerMetadata, bookie: &BookieId) -> bool {
    metadata.segments.iter().any(|segment| {
        let may_hold = match metadata.state {
            LedgerState::Closed { last_entry, .. } => segment.first_entry <= last_entry,
            LedgerState::Open | LedgerState::InRecovery => true,
        };
        may_hold && segment.bookies.contains(bookie)
    })
}

fn print_id(call: &mut CommandContext<'_, '_>, ledger: LedgerId) -> Result<(), Failure> {
    let id = call.formats.ledger.show(ledger);
    call.console.print_line(format!("ledgerID: {id}"))
}

fn format_metadata(node: &Node) -> String {
    node.metadata.line_with_password(&format_version(&node.bytes))
}

/// Returns the format version from the first line of stored metadata that has already been decoded successfully.
fn format_version(bytes: &[u8]) -> String {
    let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
    String::from_utf8_lossy(line).rsplit('\t').next().unwrap_or_default().to_owned()
}
