//! The carrier: frees a closed ledger of which little is still wanted, by copying its [remainder](crate::remainder) to a
//! small ledger. It works on one ledger at a time, among those that [gaps](super::gaps) may be made of.
//!
//! | step | the node names | after a crash here |
//! |---|---|---|
//! | write and close the remainder | the ledger | the remainder is an orphan |
//! | check that it has all that is wanted now, and name it | either | one of the two is an orphan |
//! | delete the ledger | the remainder | the next owner deletes the ledger |
//!
//! So every entry that a cursor has not acknowledged is always in a ledger that the node names. A remainder is carried
//! again in the same way when half of it is acknowledged, which makes all copies together smaller than the ledger.

use metadata::Expected;

use super::*;
use crate::remainder::{self, Copied, CopyError, CopyWork, Header};

/// A ledger is thinned once what is wanted of it has shrunk by less than a quarter between two looks, this far apart.
const LOOK_INTERVAL_MS: u64 = 5000;

/// The delay after a copy has failed.
const COPY_RETRY_MS: u64 = 30_000;

/// Less than this is not worth a write of the node.
const MIN_FREED_BYTES: u64 = 64 << 10;

/// The state of the carrier. Its counts of wanted entries are sums over the cursors.
#[derive(Default)]
pub(super) struct Carrier {
    step: Step,
    /// When to look for work next, in monotonic milliseconds.
    look_at_ms: u64,
    /// The counts of the ledgers that were worth thinning at the last look.
    seen: BTreeMap<LedgerId, u64>,
    /// Those of them that were so at the look before too, newest first.
    due: Vec<LedgerId>,
    /// The ledgers that are passed over until their counts have fallen to these.
    declined: BTreeMap<LedgerId, u64>,
}

/// What the carrier is doing.
#[derive(Default)]
enum Step {
    #[default]
    Idle,
    /// The remainder of this ledger is being written.
    Copying(LedgerId),
    /// The remainder waits until the node can be written.
    Copied(Box<Copied>),
}

/// A change of the node that names a remainder.
pub(super) struct Thinning {
    ledger: LedgerId,
    summary: LedgerSummary,
    pub(super) permit: Permit,
    copied: Box<Copied>,
}

/// What the carrier uses of the other parts.
struct CarryContext<'a> {
    keepers: Keepers<'a>,
    gaps: &'a Gaps,
    trimmer: &'a Trimmer,
    /// The version of the node, which the next write expects.
    expected: Expected,
}

impl ManagedLedger {
    /// Takes the carrier's next step, if it is not waiting for anything.
    pub(super) fn drive_carrier(&mut self, now: Now, out: &mut Effects) {
        if !self.gaps.are_possible() {
            return;
        }
        let mut access = self.node_access();
        // After a refusal the remainder gets no permit, and is deleted.
        if let Some(ledger) = self.carrier.as_ref().and_then(|carrier| carrier.copied_ledger())
            && self.trimmer.needs_answer(ledger, Reason::Carried(self.log.config.retention))
            && self.trimmer.ask(&[ledger], out)
        {
            access = NodeAccess::Reserved;
        }
        let keepers = self.gaps.keepers(&self.log, &self.cursors);
        let cx = CarryContext { keepers, gaps: &self.gaps, trimmer: &self.trimmer, expected: self.node.expected() };
        if let Some(write) = self.carrier.get_or_insert_default().drive(now, &self.life, access, &cx, out) {
            self.write_node(write, out);
        }
    }
}

impl Carrier {
    /// The ledger whose remainder waits to be named.
    fn copied_ledger(&self) -> Option<LedgerId> {
        let Step::Copied(copied) = &self.step else { return None };
        Some(copied.remainder.header.as_ref()?.thinned)
    }

    fn drive(
        &mut self,
        now: Now,
        life: &Lifecycle,
        access: NodeAccess,
        cx: &CarryContext<'_>,
        out: &mut Effects,
    ) -> Option<NodeWrite> {
        if matches!(self.step, Step::Idle) && self.due.is_empty() && now.monotonic_ms < self.look_at_ms {
            return None;
        }
        match std::mem::take(&mut self.step) {
            Step::Copied(copied) if !life.is_serving() => discard(*copied, out),
            Step::Copied(copied) if access == NodeAccess::Free => return cx.name_remainder(now, copied, out),
            // The write in flight may be a trim of the next ledger, or the naming of the previous remainder.
            Step::Idle if life.is_serving() && access != NodeAccess::Busy => self.step = self.start_copy(now, cx, out),
            step @ (Step::Idle | Step::Copying(_) | Step::Copied(_)) => self.step = step,
        }
        None
    }

    fn look(&mut self, thinnable: &[(LedgerId, &LedgerSummary)], cx: &CarryContext<'_>) {
        self.declined.retain(|ledger, _| cx.keepers.log.ledger_list.get(*ledger).is_some());
        let before = std::mem::take(&mut self.seen);
        for &(ledger, part) in thinnable.iter().rev() {
            let counts = cx.keepers.cursors.slots().map(|slot| slot.acks().unacked_count(ledger, part));
            let (most, sum) = counts.fold((0, 0), |(most, sum): (u64, u64), count| (most.max(count), sum + count));
            if is_worth_thinning(part, most) && self.declined.get(&ledger).is_none_or(|limit| sum <= *limit) {
                self.seen.insert(ledger, sum);
                self.due.extend(before.get(&ledger).filter(|before| 4 * sum > 3 * **before).map(|_| ledger));
            }
        }
    }

    fn start_copy(&mut self, now: Now, cx: &CarryContext<'_>, out: &mut Effects) -> Step {
        let thinnable = cx.thinnable(now).map(|(_, ledgers)| ledgers).unwrap_or_default();
        if self.due.is_empty() {
            self.look_at_ms = now.monotonic_ms + LOOK_INTERVAL_MS;
            self.look(&thinnable, cx);
        }
        while let Some(ledger) = self.due.pop() {
            let count = self.seen.remove(&ledger).unwrap_or(0);
            let Some(part) = find(&thinnable, ledger) else { continue };
            let Some(ids) = cx.wanted(ledger, part).filter(|ids| is_worth_thinning(part, ids.len() as u64)) else {
                self.declined.insert(ledger, count / 4 * 3);
                continue;
            };
            let may_have_markers = cx.gaps.may_have_markers(ledger) && part.remainder.is_none();
            let work = CopyWork {
                locations: cx.keepers.log.locations([ledger]),
                header: Header { thinned: ledger, replaces: part.stored_in(ledger), ids: ids.into() },
                entry_bytes: part.bytes / part.count(),
                created_ms: cx.keepers.log.created_ms,
                markers_through: may_have_markers.then(|| Position::new(ledger.0, part.entries as i64 - 1)),
            };
            run(out, Purpose::Carry, Work::Carry(Box::new(work)));
            return Step::Copying(ledger);
        }
        Step::Idle
    }

    pub(super) fn copied(&mut self, log: &Log, now: Now, result: Result<Box<Copied>, CopyError>) {
        let Step::Copying(ledger) = std::mem::take(&mut self.step) else {
            unreachable!("the carrier of `{}` was not waiting for a copy", log.name);
        };
        match result {
            Ok(copied) => self.step = Step::Copied(copied),
            Err(_) if log.ledger_list.get(ledger).is_none() => {}
            Err(error) => {
                tracing::info!(managed_ledger = %log.name, %ledger, reason = %ErrorChain(&error), "a ledger stays whole although little of it is wanted");
                match error {
                    CopyError::Marker => _ = self.declined.insert(ledger, 0),
                    CopyError::Read(error) if error.lost().is_some() => _ = self.declined.insert(ledger, 0),
                    CopyError::OlderBroker | CopyError::Read(_) | CopyError::Write(_) => {
                        // The others go first at the next attempt.
                        self.seen.remove(&ledger);
                        (self.due, self.look_at_ms) = (Vec::new(), now.monotonic_ms + COPY_RETRY_MS);
                    }
                }
            }
        }
    }
}

impl CarryContext<'_> {
    /// Returns the reason for thinning, and the ledgers that neither a policy nor a reader keeps whole.
    fn thinnable(&self, now: Now) -> Option<(Reason, Vec<(LedgerId, &LedgerSummary)>)> {
        let (retention, slowest) = (self.keepers.log.config.retention, self.keepers.cursors.slowest_durable()?);
        let reason =
            Some(Reason::Carried(retention)).filter(|it| self.trimmer.admits(*it) && self.keepers.may_thin())?;
        // A consumer that has not gone beyond a ledger is about to finish it.
        let end = self.keepers.end_of_gaps();
        let ledgers = self
            .trimmer
            .released_from(self.keepers.log, slowest, retention, now.agreed_ms())
            .take_while(|(ledger, _)| *ledger < end);
        let is_plain = |part: &LedgerSummary| part.offload_context.is_none() && part.entries < u64::from(u32::MAX);
        Some((reason, ledgers.filter(|(_, part)| is_plain(part) && part.knows_its_entries()).collect()))
    }

    /// Returns the ids of the entries that any cursor has not acknowledged, or `None` if they are too many.
    fn wanted(&self, ledger: LedgerId, part: &LedgerSummary) -> Option<Vec<u32>> {
        let mut ids = Vec::new();
        for slot in self.keepers.cursors.slots() {
            let unacked = slot.acks().unacked_runs(ledger, part).flatten();
            ids.extend(unacked.take(remainder::MAX_ENTRIES as usize + 1).map(|id| id as u32));
            ids.sort();
            ids.dedup();
            if ids.len() as u64 > remainder::MAX_ENTRIES {
                return None;
            }
        }
        Some(ids)
    }

    /// Returns the write that names a remainder, unless a cursor, a policy or the list has changed during the copy.
    fn name_remainder(&self, now: Now, mut copied: Box<Copied>, out: &mut Effects) -> Option<NodeWrite> {
        let remainder = copied.remainder.clone();
        let header = remainder.header.as_ref().expect("a new remainder has its header");
        let ledger = header.thinned;
        let checked = self.thinnable(now).and_then(|(reason, thinnable)| {
            let part = find(&thinnable, ledger)?;
            let has_all = self.wanted(ledger, part)?.iter().all(|id| header.ids.binary_search(id).is_ok());
            let permit = self.trimmer.pass_ledger(self.keepers.log, ledger, reason)?;
            has_all.then_some((permit, part.closed_ms))
        });
        let Some((permit, closed_ms)) = checked else {
            discard(*copied, out);
            return None;
        };
        let (entries, bytes) = (header.end(), copied.bytes);
        let summary = LedgerSummary { entries, bytes, closed_ms, offload_context: None, remainder: Some(remainder) };
        copied.cleanup.naming(self.expected);
        let ledgers = vec![(ledger, Some(summary.clone()))];
        let change = InfoChange::Thinned(Box::new(Thinning { ledger, summary, permit, copied }));
        Some(NodeWrite { ledgers, close: None, change })
    }
}

impl Thinning {
    /// Applies a thinning that is now in the node.
    pub(super) fn apply(self, log: &mut Log, trimmer: &Trimmer, out: &mut Effects) {
        let Thinning { ledger, summary, permit, mut copied } = self;
        copied.cleanup.named();
        let before = log.ledger_list.get(ledger).expect("no trim runs during another write of the node");
        let (replaced, freed_bytes) = (before.stored_in(ledger), before.bytes.saturating_sub(summary.bytes));
        trimmer
            .count_discarded(permit, &[(Unit::Entries, before.count() - summary.count()), (Unit::Bytes, freed_bytes)]);
        tracing::info!(managed_ledger = %log.name, %ledger, remainder = %copied.remainder.ledger, entries = summary.count(), freed_bytes, "ledger thinned");
        log.ledger_list.insert(ledger, summary);

        out.push(delete_ledger(replaced));
    }

    /// Deletes the remainder of a thinning whose write has lost.
    pub(super) fn undo(self, out: &mut Effects) {
        discard(*self.copied, out);
    }
}

/// Whether a ledger is thinned if this many of its entries are wanted.
fn is_worth_thinning(part: &LedgerSummary, wanted: u64) -> bool {
    (1..=remainder::MAX_ENTRIES.min(part.count() / 2)).contains(&wanted)
        && part.bytes / part.count() * (part.count() - wanted) >= MIN_FREED_BYTES
}

fn find<'a>(ledgers: &[(LedgerId, &'a LedgerSummary)], ledger: LedgerId) -> Option<&'a LedgerSummary> {
    ledgers.binary_search_by_key(&ledger, |(ledger, _)| *ledger).ok().map(|index| ledgers[index].1)
}

/// Deletes a remainder that no write has named.
fn discard(mut copied: Copied, out: &mut Effects) {
    copied.cleanup.named();
    out.push(delete_ledger(copied.remainder.ledger));
}
