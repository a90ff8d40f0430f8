//! The offloader: moves closed ledgers to tiered storage, one at a time and oldest first.
//!
//! A ledger goes through these steps, which are Pulsar's. The table shows what the node says about the ledger after
//! each, and what the next owner does if this one crashes there.
//!
//! | step | the node says | the next owner |
//! |---|---|---|
//! | name the copy | UUID and place | deletes the copy, which may be partial |
//! | upload data and index | the same | the same |
//! | mark it complete | `complete` | goes on |
//! | wait for the deletion lag, then verify | the same | verifies again |
//! | drop the copy on bookies | `bookkeeperDeleted` | finishes the recorded deletion |
//!
//! So every object is named before it exists, a complete copy is never missing, and the copy on bookies outlives the
//! verification. `offload::deletions` explains why nothing is left over.
//!
//! Pulsar drops the last ledger from the list if bookies do not have it. So that one gets an empty successor first.

use std::collections::BTreeSet;

use super::*;
use crate::formats::OffloadContext;
use crate::offload::deletions::{Deletion, Doomed};
use crate::offload::work::{OffloadOutcome, OffloadWork};
use crate::offload::{OffloadedLedger, StorageError, StorageErrorKind, StoreSettings, Transfer};

/// The state of the last or current offload of a managed ledger since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum OffloadStatus {
    #[default]
    NotRun,
    Running(OffloadProgress),
    Succeeded {
        /// The first entry of the oldest ledger that is not offloaded.
        first_unoffloaded: Position,
    },
    Failed(String),
}

/// How much of a running offload is done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffloadProgress {
    pub ledgers_done: u64,
    pub ledgers: u64,
    pub bytes_done: u64,
    pub bytes: u64,
}

/// The figures of offloading for topic statistics. Times are Unix milliseconds, and 0 means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffloadStats {
    pub offloaded_bytes: u64,
    /// The ledger that was offloaded last, or 0.
    pub last_ledger: i64,
    pub succeeded_ms: u64,
    pub failed_ms: u64,
}

/// Why [`ManagedLedger::request_offload`] started nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OffloadRefusal {
    #[error("Offload already in progress")]
    Running,
    #[error(
        "no offload driver is configured: set managedLedgerOffloadDriver, or the offload policies of the namespace or topic"
    )]
    NoDriver,
    #[error("a shadow topic has no ledgers of its own: offload its source")]
    Shadow,
}

/// The offloader of one managed ledger. It exists only once there was something to offload.
#[derive(Default)]
pub(super) struct Offloader {
    step: Step,
    /// The ledgers with a lower id are only in tiered storage or thinned, so the search for work skips them.
    settled_before: i64,
    /// Set while an explicit request runs: the closed ledgers before this one are to be offloaded.
    requested_before: Option<LedgerId>,
    /// The incomplete copy that this owner has named, and its settings. A failed upload is repeated under the same
    /// name, so that an outage of the store does not pile up deletions.
    attempt: Option<(LedgerId, StoreSettings)>,
    /// Ledgers that are passed over, because their bookies have lost entries.
    unreadable: BTreeSet<LedgerId>,
    uploads: Backoff,
    verifications: Backoff,
    /// The ledger whose verification failed last. The later ones go first, so that it does not hold them up.
    unverified: Option<LedgerId>,
    /// The ledgers and bytes that the current run has offloaded; `None` between runs.
    run: Option<(u64, u64)>,
    last_run: OffloadStatus,
    failed_ms: u64,
}

/// What the offloader is doing.
#[derive(Default)]
enum Step {
    /// There was nothing to do at the last look. The next tick looks again.
    #[default]
    Idle,
    /// The next thing to do is to be chosen.
    Choosing,
    Planning(LedgerId, StoreSettings),
    Uploading(OffloadedLedger, CancelOnDrop),
    Verifying(OffloadedLedger, #[expect(dead_code, reason = "held to be dropped")] CancelOnDrop),
    /// The change waits until the node can be written.
    Changing(OffloadChange),
    /// The change is being written.
    Writing(OffloadChange),
}

/// A change of what the node says about one ledger.
struct OffloadChange {
    ledger: LedgerId,
    context: Option<Arc<OffloadContext>>,
    /// The copy to which the change drops the reference.
    deletion: Option<Deletion>,
}

/// Cancels a transfer when the offloader no longer waits for it.
#[derive(Default)]
struct CancelOnDrop(Option<Arc<Transfer>>);

impl CancelOnDrop {
    /// Notes that the transfer has ended, and returns whether it had been cancelled.
    fn disarm(mut self) -> bool {
        self.0.take().is_some_and(|transfer| transfer.is_cancelled())
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(|transfer| transfer.cancel());
    }
}

/// A wait that doubles with each failure, in monotonic milliseconds.
type Backoff = runtime::RetryTimer<RETRY_MS, 60_000>;

impl ManagedLedger {
    /// Starts offloading the closed ledgers before `before`, whatever the thresholds. See [`Self::offload_status`].
    ///
    /// # Errors
    /// There is no store, or an earlier request is still running.
    pub fn request_offload(&mut self, now: Now, before: LedgerId, out: &mut Effects) -> Result<(), OffloadRefusal> {
        if self.log.is_shadow() {
            return Err(OffloadRefusal::Shadow);
        }
        if !self.log.config.offload.store.has_driver() {
            return Err(OffloadRefusal::NoDriver);
        }
        // Ledgers that are closed after the request are not part of it.
        let open = self.log.ledger_list.iter().find(|(_, part)| part.closed_ms.is_none());
        let before = open.map_or(before, |(open, _)| before.min(open));
        let offloader = self.offloader.get_or_insert_default();
        if offloader.requested_before.is_some() {
            return Err(OffloadRefusal::Running);
        }
        offloader.requested_before = Some(before);
        offloader.run.get_or_insert_default();
        offloader.unreadable.clear();
        offloader.uploads = Backoff::default();
        self.wake_offloader(now, out);
        Ok(())
    }

    /// Returns the state of the last or current offload, whether a request or a threshold started it.
    #[must_use]
    pub fn offload_status(&self, now: Now) -> OffloadStatus {
        let Some(offloader) = &self.offloader else { return OffloadStatus::NotRun };
        let Some((ledgers_done, bytes_done)) = offloader.run else { return offloader.last_run.clone() };
        let mut progress = OffloadProgress { ledgers_done, ledgers: ledgers_done, bytes_done, bytes: bytes_done };
        for (_, part) in offloader.ledgers_to_offload(&self.log, now) {
            progress.ledgers += 1;
            progress.bytes += part.bytes;
        }
        if let Step::Uploading(_, CancelOnDrop(Some(transfer))) = &offloader.step {
            progress.bytes_done = progress.bytes.min(bytes_done + transfer.bytes());
        }
        OffloadStatus::Running(progress)
    }

    #[must_use]
    pub fn offload_stats(&self) -> OffloadStats {
        let failed_ms = self.offloader.as_ref().map_or(0, |offloader| offloader.failed_ms);
        let mut stats = OffloadStats { failed_ms, ..OffloadStats::default() };
        for (ledger, part) in self.log.ledger_list.iter() {
            let Some(context) = part.offloaded() else { continue };
            stats.offloaded_bytes += part.bytes;
            (stats.succeeded_ms, stats.last_ledger) =
                (stats.succeeded_ms, stats.last_ledger).max((context.timestamp() as u64, ledger.0));
        }
        stats
    }

    /// Whether closing now would cancel an upload, a verification or a requested offload.
    #[must_use]
    pub fn is_offloading(&self) -> bool {
        self.offloader.as_ref().is_some_and(|one| !matches!(one.step, Step::Idle) || one.requested_before.is_some())
    }

    /// Makes the offloader look for work. It is created if thresholds apply or any ledger has a copy.
    pub(super) fn wake_offloader(&mut self, now: Now, out: &mut Effects) {
        let config = &self.log.config.offload;
        let has_threshold = config.threshold_bytes.is_some() || config.threshold_age.is_some();
        let may_have_work = |(_, part): (LedgerId, &LedgerSummary)| {
            part.offload_context.is_some() || has_threshold && part.closed_ms.is_some()
        };
        if self.log.is_shadow() || self.offloader.is_none() && !self.log.ledger_list.iter().any(may_have_work) {
            return;
        }
        let offloader = self.offloader.get_or_insert_default();
        if matches!(offloader.step, Step::Idle) {
            offloader.step = Step::Choosing;
        }
        self.drive_offloader(now, out);
    }

    /// Takes the offloader's next step, if it is not waiting for anything.
    pub(super) fn drive_offloader(&mut self, now: Now, out: &mut Effects) {
        if self.offloader.is_none() || !self.life.is_serving() {
            return;
        }
        if self.log.ledger_list.newest().is_some_and(|(_, part)| part.offloaded().is_some()) {
            self.expect_adds(out);
        }
        let access = self.node_access();
        if let Some(write) = self.offloader.as_mut().and_then(|offloader| offloader.drive(&self.log, now, access, out))
        {
            self.write_node(write, out);
        }
    }
}

impl Offloader {
    fn drive(&mut self, log: &Log, now: Now, access: NodeAccess, out: &mut Effects) -> Option<NodeWrite> {
        // The write in flight may be a trim, after which an upload of its ledgers would leave objects behind.
        if matches!(self.step, Step::Choosing) && access != NodeAccess::Busy {
            self.step = self.choose(log, now, out);
        }
        let mut write = None;
        self.step = match std::mem::take(&mut self.step) {
            Step::Changing(change) => match log.ledger_list.get(change.ledger) {
                // The trim has deleted every copy that the node named, and no other copy exists.
                None => Step::Choosing,
                Some(listed) if access == NodeAccess::Free => {
                    let summary = LedgerSummary { offload_context: change.context.clone(), ..listed.clone() };
                    let then = InfoChange::Offloaded { deletions: change.deletion.iter().cloned().collect() };
                    write =
                        Some(NodeWrite { ledgers: vec![(change.ledger, Some(summary))], close: None, change: then });
                    Step::Writing(change)
                }
                Some(_) => Step::Changing(change),
            },
            step => step,
        };
        write
    }

    fn choose(&mut self, log: &Log, now: Now, out: &mut Effects) -> Step {
        let config = &log.config.offload;
        let is_settled = |part: &LedgerSummary| match &part.offload_context {
            Some(context) => context.bookkeeper_deleted(),
            None => part.remainder.is_some(),
        };
        let settled = log.ledger_list.starting_with(LedgerId(self.settled_before));
        if let Some((last, _)) = settled.take_while(|(_, part)| is_settled(part)).last() {
            self.settled_before = last.0 + 1;
        }
        let first_unsettled = LedgerId(self.settled_before);
        let unsettled = || log.ledger_list.starting_with(first_unsettled);
        let next = self.ledgers_to_offload(log, now).last();
        self.attempt.take_if(|(ledger, store)| Some(*ledger) != next.map(|(next, _)| next) || *store != config.store);
        let attempt = self.attempt.as_ref().map(|(ledger, _)| *ledger);

        // Copies that an earlier attempt or owner left incomplete.
        for (ledger, part) in unsettled().filter(|(ledger, _)| Some(*ledger) != attempt) {
            let context = part.offload_context.clone().filter(|context| !context.is_offloaded());
            let deletion = context.and_then(|context| Deletion::of_objects(&log.name, ledger, context, &config.store));
            if deletion.is_some() {
                return Step::Changing(OffloadChange { ledger, context: None, deletion });
            }
        }

        if next.is_none() && self.run.take().is_some() {
            let first = unsettled().find(|(_, part)| part.offloaded().is_none() && part.remainder.is_none());
            let after_last = log.ledger_list.last().next_entry();
            let first_unoffloaded = first.map_or(after_last, |(ledger, _)| Position { ledger, entry: EntryId(0) });
            (self.last_run, self.requested_before) = (OffloadStatus::Succeeded { first_unoffloaded }, None);
        }

        // Freeing the bookies comes before the next upload, so that their disks empty while a long backlog moves.
        if let Some(lag) = config.deletion_lag.filter(|_| self.verifications.is_due(now.monotonic_ms)) {
            let is_later = |(ledger, _): &(LedgerId, _)| Some(*ledger) > self.unverified;
            let last = log.ledger_list.newest().filter(|_| log.terminated.is_none()).map(|(last, _)| last);
            for (ledger, part) in unsettled().filter(is_later).chain(unsettled()).filter(|(one, _)| Some(*one) != last)
            {
                let Some(context) = part.offloaded().filter(|context| !context.bookkeeper_deleted()) else { continue };
                if age(now, context.timestamp() as u64) >= lag {
                    let (copy, transfer) = (copy_of(log, ledger, context.clone()), Arc::<Transfer>::default());
                    let work =
                        OffloadWork::Verify { copy: copy.clone(), entries: part.entries, transfer: transfer.clone() };
                    run_offload(out, Purpose::Offload, work);
                    return Step::Verifying(copy, CancelOnDrop(Some(transfer)));
                }
            }
        }

        let Some((ledger, part)) = next.filter(|_| self.uploads.is_due(now.monotonic_ms)) else {
            return Step::Idle;
        };
        self.run.get_or_insert_default();
        match part.offload_context.clone().filter(|_| attempt.is_some()) {
            Some(context) => {
                let (copy, transfer) = (copy_of(log, ledger, context), Arc::<Transfer>::default());
                run_offload(out, Purpose::Offload, OffloadWork::Upload(copy.clone(), transfer.clone()));
                Step::Uploading(copy, CancelOnDrop(Some(transfer)))
            }
            None => {
                run_offload(out, Purpose::Offload, OffloadWork::Plan(config.store.clone()));
                Step::Planning(ledger, config.store.clone())
            }
        }
    }

    /// Returns the ledgers that are due and not offloaded yet, newest first. As in Pulsar, a ledger is over the size
    /// threshold if it and the closed ledgers after it together are. A thinned ledger stays on bookies.
    fn ledgers_to_offload<'a>(
        &self,
        log: &'a Log,
        now: Now,
    ) -> impl Iterator<Item = (LedgerId, &'a LedgerSummary)> + use<'a> {
        let config = &log.config.offload;
        let (requested_before, unreadable) = (self.requested_before, self.unreadable.clone());
        let (has_driver, mut bytes) = (config.store.has_driver(), 0);
        log.ledger_list.starting_with(LedgerId(self.settled_before)).rev().filter(move |(ledger, part)| {
            let Some(closed_ms) = part.closed_ms.filter(|_| part.remainder.is_none()) else { return false };
            bytes += part.bytes;
            let is_due = requested_before.is_some_and(|before| *ledger < before)
                || config.threshold_bytes.is_some_and(|threshold| bytes > threshold)
                || config.threshold_age.is_some_and(|threshold| age(now, closed_ms) >= threshold);
            has_driver && is_due && part.entries > 0 && part.offloaded().is_none() && !unreadable.contains(ledger)
        })
    }

    pub(super) fn step_finished(&mut self, log: &Log, now: Now, outcome: OffloadOutcome) {
        let name = &log.name;
        self.step = match (std::mem::take(&mut self.step), outcome) {
            (Step::Planning(ledger, store), OffloadOutcome::Planned(Ok(context))) => {
                self.attempt = Some((ledger, store));
                Step::Changing(OffloadChange { ledger, context: Some(context), deletion: None })
            }
            (Step::Planning(ledger, _), OffloadOutcome::Planned(Err(error))) => {
                tracing::warn!(managed_ledger = %name, %ledger, %error, "cannot offload ledger");
                self.fail(now, ledger, &error);
                Step::Idle
            }
            (Step::Uploading(copy, transfer), OffloadOutcome::Uploaded(result)) => match (transfer.disarm(), result) {
                // A trim waits for the ledger, and comes first.
                (true, _) => Step::Idle,
                (false, Ok(())) => {
                    let (complete, timestamp) = (Some(true), Some(now.unix_ms as i64));
                    let context = Arc::new(OffloadContext { complete, timestamp, ..(*copy.context).clone() });
                    Step::Changing(OffloadChange { ledger: copy.ledger, context: Some(context), deletion: None })
                }
                (false, Err(error)) => {
                    tracing::warn!(managed_ledger = %name, ledger = %copy.ledger, %error, "cannot offload ledger; it stays on its bookies");
                    if error.kind == StorageErrorKind::SourceLost {
                        self.unreadable.insert(copy.ledger);
                    }
                    self.fail(now, copy.ledger, &error);
                    Step::Choosing
                }
            },
            (Step::Verifying(copy, _), OffloadOutcome::Verified(_)) if log.ledger_list.get(copy.ledger).is_none() => {
                Step::Choosing
            }
            (Step::Verifying(copy, _), OffloadOutcome::Verified(Ok(()))) => {
                (self.verifications, self.unverified) = (Backoff::default(), None);
                let context = Arc::new(OffloadContext { bookkeeper_deleted: Some(true), ..(*copy.context).clone() });
                let (ledger, deletion) = (copy.ledger, Some(Deletion { copy, of: Doomed::BookieCopy }));
                Step::Changing(OffloadChange { ledger, context: Some(context), deletion })
            }
            (Step::Verifying(copy, _), OffloadOutcome::Verified(Err(error))) => {
                self.verifications.failed(now.monotonic_ms);
                let ledger = copy.ledger;
                self.unverified = Some(ledger);
                if error.kind == StorageErrorKind::Damaged {
                    tracing::error!(managed_ledger = %name, %ledger, %error, "an offloaded ledger is damaged; it stays on its bookies and counts as not offloaded");
                    self.fail(now, ledger, &error);
                    let deletion = Some(Deletion { copy, of: Doomed::Objects });
                    Step::Changing(OffloadChange { ledger, context: None, deletion })
                } else {
                    tracing::warn!(managed_ledger = %name, %ledger, %error, "cannot verify an offloaded ledger; it also stays on its bookies for now");
                    Step::Choosing
                }
            }
            (_, outcome) => unreachable!("the offloader of `{name}` was not waiting for {outcome:?}"),
        };
    }

    /// Applies the offloader's change, which is now in the node.
    pub(super) fn context_was_put(&mut self, log: &mut Log) {
        let Step::Writing(OffloadChange { ledger, context, .. }) = std::mem::replace(&mut self.step, Step::Choosing)
        else {
            unreachable!("only the offloader changes an offload context");
        };
        let part = log.ledger_list.get_mut(ledger).expect("no trim runs during another write of the node");
        match &context {
            Some(context) if context.bookkeeper_deleted() => {
                tracing::info!(managed_ledger = %log.name, %ledger, "offloaded ledger verified; deleting it from its bookies");
            }
            Some(context) if context.complete() => {
                tracing::info!(managed_ledger = %log.name, %ledger, bytes = part.bytes, "ledger offloaded");
                (self.attempt, self.uploads) = (None, Backoff::default());
                self.run = self.run.map(|(ledgers, bytes)| (ledgers + 1, bytes + part.bytes));
            }
            Some(_) | None => {}
        }
        part.offload_context = context;
    }

    /// Cancels the upload of any of these ledgers, and returns whether one is running. Its ledger may be trimmed only
    /// after it has ended, or it could write objects after they were deleted.
    pub(super) fn cancel_upload_of(&self, ledgers: &[LedgerId]) -> bool {
        match &self.step {
            Step::Uploading(copy, CancelOnDrop(Some(transfer))) if ledgers.contains(&copy.ledger) => {
                transfer.cancel();
                true
            }
            _ => false,
        }
    }

    /// Ends the current run, and any explicit request, with an error. Thresholds start the next run.
    fn fail(&mut self, now: Now, ledger: LedgerId, error: &StorageError) {
        self.last_run = OffloadStatus::Failed(format!("cannot offload ledger {ledger}: {error}"));
        (self.run, self.requested_before, self.failed_ms) = (None, None, now.unix_ms);
        self.uploads.failed(now.monotonic_ms);
    }
}

fn copy_of(log: &Log, ledger: LedgerId, context: Arc<OffloadContext>) -> OffloadedLedger {
    OffloadedLedger { managed_ledger: log.name.clone(), ledger, context, store: log.config.offload.store.clone() }
}

/// Returns the deletions of the objects of these ledgers.
pub(super) fn deletions_of(log: &Log, ledgers: &[LedgerId]) -> Vec<Deletion> {
    let deletion = |&ledger: &LedgerId| {
        let context = log.ledger_list.get(ledger)?.offload_context.clone()?;
        Deletion::of_objects(&log.name, ledger, context, &log.config.offload.store)
    };
    ledgers.iter().filter_map(deletion).collect()
}

/// Cleans up after fencing. The new owner may have cleaned up before this one's last attempt to upload,
/// which can leave objects even if it failed.
pub(super) fn discard_incomplete_copies(log: &Log, out: &mut Effects) {
    for (ledger, part) in log.ledger_list.iter() {
        let context = part.offload_context.clone();
        if let Some(context) = context.filter(|context| context.names_objects() && !context.is_offloaded()) {
            run_offload(out, Purpose::Cleanup, OffloadWork::Discard(copy_of(log, ledger, context)));
        }
    }
}

pub(super) fn run_offload(out: &mut Effects, purpose: Purpose, work: OffloadWork) {
    run(out, purpose, Work::Offload(Box::new(work)));
}

fn age(now: Now, since_unix_ms: u64) -> Duration {
    Duration::from_millis(now.unix_ms.saturating_sub(since_unix_ms))
}
