//! The driver of [`Recovery`], which finds the end of a ledger whose writer is gone: sends its requests to the bookies
//! and feeds it the responses.
//!
//! In effects and events, `bookie` is a position in the ensemble. A *segment* is a range of the ledger's entries that
//! share one ensemble.

mod read_ahead;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, BookieId, EntryId, Fenced, LedgerId, MasterKey, Segment};
use bytes::Bytes;
use futures_util::future::{Either, OptionFuture, select};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::read_ahead::ReadAhead;
use crate::ensemble_change::{change_ensemble, find_replacement};
use crate::ledgers::Layout;
use crate::requests::Requests;
use crate::{BookieAccess, ErrorChain, LedgerError, Ledgers, Recovery, RecoveryEffect, RecoveryEvent};

/// How often an unanswered add checks whether its bookie has been found slow.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How often, and at which interval, a bookie that answers "unknown" is asked again. After a crash, it needs a moment to
/// compare the ledger with the other replicas.
const UNKNOWN_RETRIES: u32 = 150;
const UNKNOWN_INTERVAL: Duration = Duration::from_millis(100);

/// The end of a ledger, as found by recovery.
pub(crate) struct RecoveredEnd {
    pub(crate) last_entry: EntryId,
    pub(crate) length: u64,
    /// The ledger's segments after recovery, which may have replaced failed bookies.
    pub(crate) segments: Vec<Segment>,
}

/// Runs the recovery of a ledger. On success the bookies are fenced, and every entry up to the end is on an ack quorum.
pub(crate) async fn find_end(
    ledgers: &Ledgers,
    ledger: LedgerId,
    layout: &Layout,
    key: MasterKey,
) -> Result<RecoveredEnd, LedgerError> {
    let last_segment = layout.segments.last().expect("decoded metadata has a segment");
    let mut out = Vec::new();
    let digester = layout.digester.clone();
    let mut recovery = Recovery::new(ledger, layout.quorums, last_segment.first_entry, digester, key, &mut out);
    let mut segments = layout.segments.clone();
    let mut avoided = BTreeSet::new();
    let mut read_ahead = ReadAhead::new(ledgers, ledger, layout);
    let mut requests = Requests::new();
    loop {
        for effect in std::mem::take(&mut out) {
            match effect {
                RecoveryEffect::Fence { bookie, key } => {
                    let id = &last_segment.bookies[bookie];
                    requests.push(async move {
                        let result = fence_one(ledgers, id, ledger, key).await;
                        RecoveryEvent::Fenced { bookie, result }
                    });
                }
                RecoveryEffect::Read { bookie, entry, fence } => {
                    let id = &layout.segment_of(entry).0.bookies[bookie];
                    let ahead = fence.is_none().then(|| read_ahead.entry(bookie, entry)).flatten();
                    requests.push(async move {
                        let result = match OptionFuture::from(ahead).await.flatten() {
                            Some(bytes) => Ok(bytes),
                            None => read_one(ledgers, id, (ledger, entry), fence).await,
                        };
                        RecoveryEvent::Read { bookie, entry, result }
                    });
                }
                RecoveryEffect::Add { bookie, op } => {
                    let at = segments.partition_point(|segment| segment.first_entry <= op.entry) - 1;
                    let (id, entry) = (segments[at].bookies[bookie].clone(), op.entry);
                    let (ensemble, avoided) = (segments[at].bookies.clone(), avoided.clone());
                    let has_spare = move || {
                        let groups = layout.groups.as_deref();
                        ledgers.bookies().replace_in(groups, layout.quorums, &ensemble, bookie, &avoided).is_ok()
                    };
                    requests.push(async move {
                        let result = add_one(ledgers, &id, op, has_spare).await;
                        RecoveryEvent::Added { bookie, entry, result }
                    });
                }
                RecoveryEffect::Replace { bookie, entry } => {
                    let mut ensemble = segments.last().expect("decoded metadata has a segment").bookies.clone();
                    avoided.insert(ensemble[bookie].clone());
                    let wanted = (layout.quorums, layout.groups.as_deref());
                    let replacement =
                        find_replacement(ledgers.bookies(), ledger, wanted, &ensemble, bookie, avoided.clone()).await;
                    let is_found = replacement.is_some();
                    if let Some(replacement) = replacement {
                        tracing::info!(%ledger, from = %entry, failed = %ensemble[bookie], successor = %replacement.bookie, "bookie replaced during recovery");
                        ensemble[bookie] = replacement.bookie;
                        change_ensemble(&mut segments, entry, &ensemble);
                    }
                    recovery.on_event(RecoveryEvent::Replaced { bookie, is_found }, &mut out);
                }
                RecoveryEffect::Lost { entry, source } => {
                    let error = ErrorChain(&source);
                    tracing::error!(%ledger, %entry, %error, "recovery found a lost entry at the end of a ledger; the entry keeps its id but cannot be read");
                }
                RecoveryEffect::Close { last_entry, length } => {
                    return Ok(RecoveredEnd { last_entry, length, segments });
                }
                RecoveryEffect::Fail(source) => return Err(LedgerError::Recovery { ledger, source }),
            }
        }
        if out.is_empty() {
            recovery.on_event(requests.next().await, &mut out);
        }
    }
}

async fn access_to(ledgers: &Ledgers, ledger: LedgerId, id: &BookieId) -> Result<Arc<dyn BookieAccess>, BookieError> {
    ledgers.access_to(ledger, id).await.map_err(|_| BookieError::Gone { ledger })
}

async fn fence_one(ledgers: &Ledgers, id: &BookieId, ledger: LedgerId, key: MasterKey) -> Result<Fenced, BookieError> {
    let fenced = if runtime::has_injected_bug("no fencing") { LedgerId(i64::MAX) } else { ledger };
    access_to(ledgers, ledger, id).await?.fence(fenced, key).await
}

pub(crate) async fn read_one(
    ledgers: &Ledgers,
    id: &BookieId,
    (ledger, entry): (LedgerId, EntryId),
    fence: Option<MasterKey>,
) -> Result<Bytes, BookieError> {
    if let Some(key) = fence {
        fence_one(ledgers, id, ledger, key).await?;
    }
    // A client that never waits for bookies may have no timers.
    let mut retries = if ledgers.bookie_wait().is_zero() { 0 } else { UNKNOWN_RETRIES };
    let entries = loop {
        match access_to(ledgers, ledger, id).await?.read(ledger, entry, entry, usize::MAX).await {
            Err(BookieError::UnknownLedgerState { .. }) if retries > 0 => retries -= 1,
            read => break read?,
        }
        tokio::time::sleep(UNKNOWN_INTERVAL).await;
    };
    // An empty result breaks the contract of `read`, so it is not a proof of absence.
    entries.into_iter().next().ok_or_else(|| BookieError::UnknownLedgerState { ledger, detail: "empty answer".into() })
}

/// Fails early if the bookie is slow and `has_spare` says that another one can replace it.
async fn add_one(ledgers: &Ledgers, id: &BookieId, op: AddOp, has_spare: impl Fn() -> bool) -> Result<(), BookieError> {
    let ledger = op.ledger;
    let (sender, receiver) = oneshot::channel();
    let sink: Arc<dyn AddSink> = Arc::new(OneAdd(Mutex::new(Some(sender))));
    let bookie = access_to(ledgers, ledger, id).await?;
    bookie.add(op, &sink);
    // If the bookie drops its reference without answering, the receiver notices only if this reference is gone too.
    drop(sink);
    let is_replaceable = async {
        // A client that never waits for bookies may have no timers.
        if ledgers.bookie_wait().is_zero() {
            return std::future::pending().await;
        }
        while !(bookie.is_slow() && has_spare()) {
            tokio::time::sleep(SLOW_CHECK_INTERVAL).await;
        }
    };
    match select(receiver, pin!(is_replaceable)).await {
        Either::Left((answer, _)) => answer.unwrap_or(Err(BookieError::Gone { ledger })),
        Either::Right(((), _)) => {
            tracing::debug!(%ledger, bookie = %id, "recovery does not wait for a slow bookie");
            Err(BookieError::Gone { ledger })
        }
    }
}

/// Receives the result of a single add.
struct OneAdd(Mutex<Option<oneshot::Sender<Result<(), BookieError>>>>);

impl AddSink for OneAdd {
    fn added(&self, done: Vec<AddDone>) {
        let sender = self.0.lock().take();
        if let (Some(sender), Some(done)) = (sender, done.into_iter().next()) {
            // The send fails only if the recovery was cancelled.
            let _ = sender.send(done.result.map(drop));
        }
    }
}
