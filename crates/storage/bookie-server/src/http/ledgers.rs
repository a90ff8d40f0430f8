//! HTTP endpoints for the cluster's ledgers.

use axum::extract::{Query, State};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use bookkeeper_proto::{AcceptedPaths, EntryId, LedgerId, LedgerMetadata, LedgerState, LedgerTreeWalk};
use metadata::Expected;
use serde_json::{Map, Value, json as value};

use super::BookieHttpContext;
use super::responses::{Params, bad_request, failed, json, not_found, number, require_method, text};

/// Ledgers per page of a listing that includes metadata.
const LEDGERS_PER_PAGE: usize = 100;
/// Entries per page.
const ENTRIES_PER_PAGE: i64 = 1000;

/// Parses the `ledger_id` parameter, which must not be negative.
fn ledger(params: &Params) -> Result<Option<LedgerId>, Response> {
    match number(params, "ledger_id")? {
        Some(id) if id < 0 => Err(bad_request(format!("ledger_id={id}: expected the id of a ledger"))),
        id => Ok(id.map(LedgerId)),
    }
}

/// Reads a ledger's metadata from whichever path holds it, and returns the path too.
async fn read_metadata(context: &BookieHttpContext, ledger: LedgerId) -> Result<(String, LedgerMetadata), Response> {
    for path in context.root.possible_paths(ledger) {
        if let Some(node) = context.store.get(&path).await.map_err(failed)? {
            return LedgerMetadata::decode(&node.value).map(|metadata| (path, metadata)).map_err(failed);
        }
    }
    Err(failed(format!("no ledger {ledger}")))
}

pub(super) async fn delete(
    State(context): State<BookieHttpContext>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    if method != Method::DELETE {
        return not_found("Not found method. Should be DELETE method");
    }
    let done = async {
        let Some(ledger) = ledger(&params)? else {
            return Err(not_found("Not ledger found. Should provide ledger_id=<id>"));
        };
        let (path, _) = read_metadata(&context, ledger).await?;
        context.store.delete(&path, Expected::Any).await.map_err(failed)?;
        Ok(json(&format!("Deleted ledger: {ledger}")))
    };
    done.await.unwrap_or_else(|refused| refused)
}

pub(super) async fn list(
    State(context): State<BookieHttpContext>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    if let Err(wrong) = require_method(&Method::GET, &method) {
        return wrong;
    }
    let listed = async {
        let mut walk = LedgerTreeWalk::new(context.root.as_str(), AcceptedPaths::PossiblePaths);
        while let Some(directory) = walk.next_directory() {
            let children = context.store.children(directory).await.map_err(failed)?;
            walk.listed(&children).map_err(failed)?;
        }
        let with_metadata = params.get("print_metadata").is_some_and(|yes| yes == "true");
        let ledgers = walk.into_ledgers();
        if !with_metadata {
            return Ok(ledgers.iter().map(|ledger| (ledger.to_string(), Value::Null)).collect());
        }
        // Pages are counted from 1.
        let page = number(&params, "page")?.and_then(|page| usize::try_from(page).ok()).filter(|page| *page > 0);
        let selected = match page {
            Some(page) => ledgers.chunks(LEDGERS_PER_PAGE).nth(page - 1).unwrap_or_default(),
            None => &ledgers[..],
        };
        let mut found = Map::new();
        for &ledger in selected {
            // A ledger that cannot be read is assumed to have been deleted after it was listed.
            if let Ok((_, metadata)) = read_metadata(&context, ledger).await {
                found.insert(ledger.to_string(), metadata_json(ledger, &metadata));
            }
        }
        Ok::<_, Response>(found)
    };
    listed.await.map_or_else(|refused| refused, |found| json(&found))
}

pub(super) async fn metadata(
    State(context): State<BookieHttpContext>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    let asked = match ledger(&params) {
        Ok(Some(ledger)) if method == Method::GET => ledger,
        Ok(_) => return not_found("Not found method. Should be GET method"),
        Err(wrong) => return wrong,
    };
    match read_metadata(&context, asked).await {
        Ok((_, metadata)) => json(&Map::from_iter([(asked.to_string(), metadata_json(asked, &metadata))])),
        Err(refused) => refused,
    }
}

/// Renders the metadata with BookKeeper's field names. The password is omitted on purpose.
fn metadata_json(ledger: LedgerId, metadata: &LedgerMetadata) -> Value {
    let (state, last_entry, length) = match metadata.state {
        LedgerState::Open => ("OPEN", EntryId::NONE, 0),
        LedgerState::InRecovery => ("IN_RECOVERY", EntryId::NONE, 0),
        LedgerState::Closed { last_entry, length } => ("CLOSED", last_entry, length),
    };
    let segments = metadata.segments.iter().map(|segment| {
        let bookies: Vec<Value> = segment.bookies.iter().map(|bookie| value!({ "id": bookie.0 })).collect();
        (segment.first_entry.to_string(), Value::from(bookies))
    });
    let base64 = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
    let custom = metadata.custom.iter().map(|(key, value)| (key.clone(), Value::from(base64(value))));
    value!({
        "ledgerId": ledger.0,
        "metadataFormatVersion": 3,
        "ensembleSize": metadata.ensemble_size,
        "writeQuorumSize": metadata.write_quorum,
        "ackQuorumSize": metadata.ack_quorum,
        "state": state,
        "lastEntryId": last_entry.0,
        "length": length,
        "digestType": metadata.digest.map(|digest| format!("{digest:?}").to_uppercase()),
        "ctime": metadata.created_ms.unwrap_or(-1),
        "closed": state == "CLOSED",
        "allEnsembles": segments.collect::<Map<_, _>>(),
        "customMetadata": custom.collect::<Map<_, _>>(),
    })
}

pub(super) async fn read(
    State(context): State<BookieHttpContext>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    let asked = match ledger(&params) {
        Ok(Some(ledger)) if method == Method::GET => ledger,
        Ok(_) => return not_found("Not found method. Should be GET method, with ledger_id provided"),
        Err(wrong) => return wrong,
    };
    let entries = async {
        let mut first = number(&params, "start_entry_id")?.unwrap_or(0).max(0);
        let mut last = number(&params, "end_entry_id")?.unwrap_or(-1);
        let page = number(&params, "page")?.filter(|page| *page > 0);
        let mut found = Map::new();
        if let Some(page) = page {
            let start = (page - 1).saturating_mul(ENTRIES_PER_PAGE);
            let end = start.saturating_add(ENTRIES_PER_PAGE - 1);
            first = first.max(start);
            last = if last == -1 { end } else { last.min(end) };
            found.insert("Entries for page: ".to_owned(), page.to_string().into());
        }
        if last != -1 && first > last {
            let page = page.unwrap_or(-1);
            let conflict =
                format!("parameter for start_entry_id: {first} and end_entry_id: {last} conflict with page={page}");
            return Err(text(StatusCode::INTERNAL_SERVER_ERROR, conflict));
        }
        let last = (last >= 0).then_some(EntryId(last));
        for (entry, payload) in context.peers.read(asked, EntryId(first), last).await.map_err(failed)? {
            // Like BookKeeper, show bytes that are not ASCII as replacement characters.
            let characters =
                payload.iter().map(|byte| if byte.is_ascii() { *byte as char } else { char::REPLACEMENT_CHARACTER });
            found.insert(entry.to_string(), characters.collect::<String>().into());
        }
        Ok(found)
    };
    entries.await.map_or_else(|refused| refused, |found| json(&found))
}
