//! Deletes the ledgers that are consumed and beyond retention. They leave the node first.

use super::offloading::deletions_of;
use super::*;
use crate::Expired;
use crate::config::{Retention, RetentionTime};
use crate::discarding::{Answer, DiscardCounts, Gate};
use crate::limits::{has_expired, trimmable};

/// Hulse's property for a ledger id. The retention policy does not keep the ledgers before it.
pub const RELEASED_BEFORE: &str = "hulse.released-before-ledger";

/// The most ledgers that one write trims. It bounds the deletions that start at once, and the delay of a rollover.
const MAX_TRIMMED: usize = 1000;

/// Selects the ledgers that [`ManagedLedger::request_trim`] keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimKeeps {
    /// Keeps unconsumed ledgers and those within the retention policy.
    Retained,
    /// Like `Retained`, but the ledgers before this one are beyond the retention size, if there is one. This is for a log
    /// that shares that size with others.
    RetainedFrom(LedgerId),
    /// Keeps only unconsumed ledgers, ignoring the retention policy.
    Unconsumed,
}

/// Decides which ledgers are trimmed, and counts what is discarded.
///
/// Invariant: a trimmed ledger is closed, has a permit, and has no entry that a durable cursor has not acknowledged.
pub(super) struct Trimmer {
    /// See [`ManagedLedger::set_gate`].
    gate: Gate,
    discards: Option<Arc<DiscardCounts>>,
    /// Explicit trim requests with their tokens, waiting until the node can be written.
    requests: OnDemand<Vec<(TrimKeeps, u64)>>,
    /// See [`ManagedLedger::keep_after`].
    kept_after: Option<Box<(Position, Retention)>>,
    /// See [`ManagedLedger::limit_expiry`].
    expiry_limit: Position,
    question: Question,
}

/// What the source of the policies has said about the ledgers that retention does not keep.
#[derive(Default)]
enum Question {
    #[default]
    NotAsked,
    Asked,
    /// These ledgers are confirmed. An answer lapses at the next tick, so that a decision does not wait out an outage.
    Answered(Box<[LedgerId]>),
}

/// The ledgers that can be trimmed now, and the reasons for that.
struct Selection {
    ledgers: Vec<LedgerId>,
    by_policy: Reason,
    /// The value of [`RELEASED_BEFORE`], and the reason for the ledgers before it.
    replaced: Option<(LedgerId, Reason)>,
    /// Further ledgers follow in another write, for which the requests wait.
    is_partial: bool,
}

impl Selection {
    fn reason_of(&self, ledger: LedgerId) -> Reason {
        self.replaced.filter(|(kept, _)| ledger < *kept).map_or(self.by_policy, |(_, reason)| reason)
    }
}

impl ManagedLedger {
    /// Sets the gate that trimming must pass, and where it is counted. A log that is no topic has neither doubt nor counts.
    pub fn set_gate(&mut self, gate: Gate, counts: &Arc<DiscardCounts>) {
        self.trimmer.gate = gate;
        self.trimmer.discards.get_or_insert_with(|| counts.clone());
    }

    /// Deletes the ledgers that all durable cursors have consumed, without waiting for the next
    /// [`ManagedLedger::tick`]. The open ledger always stays. [`Effect::AckDone`] follows when the ledgers are no
    /// longer part of the topic, even if there were none.
    pub fn request_trim(&mut self, now: Now, keeps: TrimKeeps, token: u64, out: &mut Effects) {
        if let Err(error) = self.life.check() {
            return out.push(Effect::AckDone { token, result: Err(error) });
        }
        self.trimmer.requests.push((keeps, token));
        self.trimmer.forget_answer();
        self.trim(now, out);
    }

    /// Keeps the entries after `position` from being trimmed, as far as `limit` would retain them, unless the topic is
    /// truncated. It replaces the previous position, and is not stored.
    pub fn keep_after(&mut self, position: Position, limit: Retention) {
        self.trimmer.kept_after = (position != Position::LATEST).then(|| Box::new((position, limit)));
    }

    /// Keeps the entries after `position` from being trimmed for their age, unless the topic is truncated. It replaces
    /// the previous position, and is not stored.
    pub fn limit_expiry(&mut self, position: Position) {
        self.trimmer.expiry_limit = position;
    }

    /// Returns the position before the first entry that is not being trimmed. No durable cursor may be created at or
    /// reset to an earlier position.
    pub fn first_retained_position(&self) -> Position {
        let trimming = match self.node.pending() {
            Some(InfoChange::Trimmed { ledgers, .. }) => ledgers.as_slice(),
            _ => &[],
        };
        let first = self.log.ledger_list.iter().map(|(ledger, _)| ledger).find(|ledger| !trimming.contains(ledger));
        let end = self.log.ledger_list.last();
        first.map_or(end, |ledger| end.min(Position { ledger, entry: EntryId::NONE }))
    }

    /// Deletes the consumed ledgers that are outside the retention policy, or all consumed ledgers if a trim request
    /// asks for that.
    pub(super) fn trim(&mut self, now: Now, out: &mut Effects) {
        if self.node.is_busy() || !self.life.is_serving() || self.writer.is_about_to_switch() {
            return;
        }
        let keepers = self.gaps.keepers(&self.log, &self.cursors);
        let in_gaps =
            |slowest, retention| self.gaps.trimmable_after(now, &keepers, &self.trimmer, slowest, retention, out);
        let selection = self.trimmer.select(now, &self.log, &self.cursors, in_gaps);
        let Some(selection) = self.trimmer.confirmed_part(selection, out) else { return };
        if self.offloader.as_ref().is_some_and(|offloader| offloader.cancel_upload_of(&selection.ledgers)) {
            return;
        }
        if let Some(write) = self.trimmer.start(&self.log, selection, out) {
            self.write_node(write, out);
        }
    }
}

impl Trimmer {
    pub(super) fn new() -> Trimmer {
        Trimmer {
            gate: Gate::OPEN,
            discards: None,
            requests: OnDemand::default(),
            kept_after: None,
            expiry_limit: Position::LATEST,
            question: Question::NotAsked,
        }
    }

    /// Asks the gate for a permit to discard.
    pub(super) fn pass(&self, log: &Log, reason: Reason) -> Option<Permit> {
        self.gate.pass(&log.name, reason)
    }

    /// Like [`Self::pass`], for a reason that the source of the policies must have confirmed for this ledger.
    pub(super) fn pass_ledger(&self, log: &Log, ledger: LedgerId, reason: Reason) -> Option<Permit> {
        self.gate_of(ledger).pass(&log.name, reason)
    }

    fn gate_of(&self, ledger: LedgerId) -> Gate {
        match &self.question {
            Question::Answered(ledgers) if ledgers.contains(&ledger) => self.gate.with(Answer::Confirmed),
            Question::NotAsked | Question::Asked | Question::Answered(_) => self.gate,
        }
    }

    pub(super) fn needs_answer(&self, ledger: LedgerId, reason: Reason) -> bool {
        self.gate_of(ledger).needs_answer(reason)
    }

    /// Whether a change of the node discards something that has needed an answer.
    pub(super) fn rests_on_answer(&self, change: &InfoChange) -> bool {
        let permits = match change {
            InfoChange::Trimmed { permits, .. } => permits.as_slice(),
            InfoChange::Thinned(thinning) => std::slice::from_ref(&thinning.permit),
            _ => return false,
        };
        permits.iter().any(|permit| self.gate.needs_answer(permit.reason()))
    }

    /// Asks about these ledgers, unless a question is under way. Returns false if the last one has just been refused.
    pub(super) fn ask(&mut self, ledgers: &[LedgerId], out: &mut Effects) -> bool {
        match &self.question {
            Question::Answered(confirmed) if confirmed.is_empty() => return false,
            Question::Asked => {}
            Question::NotAsked | Question::Answered(_) => {
                self.question = Question::Asked;
                out.push(Effect::ConfirmTrim(ledgers.to_vec()));
            }
        }
        true
    }

    pub(super) fn on_answer(&mut self, confirmed: Vec<LedgerId>) {
        self.question = Question::Answered(confirmed.into());
    }

    pub(super) fn forget_answer(&mut self) {
        if matches!(self.question, Question::Answered(_)) {
            self.question = Question::NotAsked;
        }
    }

    /// Returns what one write may trim of a selection, or `None` if that waits for the source of the policies.
    fn confirmed_part(&mut self, mut selection: Selection, out: &mut Effects) -> Option<Selection> {
        let selected = selection.ledgers.len();
        selection.ledgers.truncate(MAX_TRIMMED);
        let needs_answer = |ledger: &LedgerId| self.needs_answer(*ledger, selection.reason_of(*ledger));
        match selection.ledgers.iter().position(needs_answer) {
            Some(0) if self.ask(&selection.ledgers, out) => return None,
            Some(count) => selection.ledgers.truncate(count),
            None => {}
        }
        selection.is_partial = (1..selected).contains(&selection.ledgers.len());
        Some(selection)
    }

    pub(super) fn admits(&self, reason: Reason) -> bool {
        self.gate.admits(reason)
    }

    pub(super) fn count_discarded(&self, permit: Permit, discarded: &[(Unit, u64)]) {
        if let Some(counts) = &self.discards {
            counts.add(permit, discarded);
        }
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub(super) fn fail_requests(&mut self, error: &CursorError, out: &mut Effects) {
        answer(self.requests.take_all().into_iter().map(|(_, token)| token), &Err(error.clone()), out);
    }

    /// `after` returns the ledgers after the slowest mark-delete position that can be trimmed under a retention.
    fn select(
        &self,
        now: Now,
        log: &Log,
        cursors: &Cursors,
        after: impl FnOnce(Position, Retention) -> Vec<LedgerId>,
    ) -> Selection {
        let is_truncated = self.requests.iter().any(|(kept, _)| *kept == TrimKeeps::Unconsumed);
        let by_policy = if is_truncated { Reason::Requested } else { Reason::Retention(log.config.retention) };
        let retention = match self.admits(by_policy) {
            true if is_truncated => Retention::default(),
            true => log.config.retention,
            false => Retention::from_policy(-1, -1),
        };
        let slowest = cursors.slowest_durable();
        let mut ledgers = trimmable(&log.ledger_list, slowest, retention, now.agreed_ms());
        let requested = self.requests.iter().filter_map(|(kept, _)| match kept {
            TrimKeeps::RetainedFrom(ledger) => (retention.size != crate::RetentionSize::Unlimited).then_some(*ledger),
            TrimKeeps::Retained | TrimKeeps::Unconsumed => None,
        });
        if let Some(kept) = requested.max() {
            let consumed = trimmable(&log.ledger_list, slowest, Retention::default(), now.agreed_ms());
            ledgers.extend(consumed.into_iter().skip(ledgers.len()).take_while(|ledger| *ledger < kept));
        }
        // Records expire for good, so a retention that is raised afterwards does not keep their ledgers.
        if let Some(&Expired { through, .. }) = log.properties.expired.as_deref()
            && self.expiry_limit != Position::LATEST
            && self.admits(by_policy)
            && self.admits(Reason::LogRetention { through })
        {
            let consumed = slowest.map_or(through, |slowest| slowest.min(through));
            let expired = trimmable(&log.ledger_list, Some(consumed), Retention::default(), now.agreed_ms());
            ledgers.extend(expired.into_iter().skip(ledgers.len()));
        }
        if !is_truncated && !ledgers.is_empty() {
            let count = |slowest, retention| trimmable(&log.ledger_list, slowest, retention, now.agreed_ms()).len();
            let by_size = Retention { time: RetentionTime::Unlimited, ..retention };
            let unexpired = (self.expiry_limit != Position::LATEST).then_some((self.expiry_limit, by_size));
            for (position, limit) in self.kept_after.as_deref().copied().into_iter().chain(unexpired) {
                ledgers.truncate(count(Some(position), Retention::default()).max(count(None, limit)));
            }
        }
        let mut replaced = None;
        if let Some(kept) = log.properties.get(RELEASED_BEFORE).and_then(|ledger| ledger.parse().ok()).map(LedgerId)
            && log.ledger_list.start().ledger < kept
            && self.admits(Reason::Replaced { before: kept })
        {
            let consumed = trimmable(&log.ledger_list, slowest, Retention::default(), now.agreed_ms());
            ledgers.extend(consumed.into_iter().skip(ledgers.len()).take_while(|ledger| *ledger < kept));
            replaced = Some((kept, Reason::Replaced { before: kept }));
        }
        if let (Some(newest), Some(slowest)) = (ledgers.last(), slowest) {
            assert!(*newest <= slowest.ledger, "ledger {newest} is trimmed while a durable cursor is at {slowest}");
        }
        if let Some(slowest) = slowest {
            ledgers.extend(after(slowest, retention));
        }
        // The last ledger of a terminated log stays, because Pulsar expects one.
        let last = log.ledger_list.newest().filter(|_| log.terminated.is_some()).map(|(last, _)| last);
        ledgers.retain(|ledger| !log.borrows(*ledger) && Some(*ledger) != last);
        if log.config.required_cursor.is_some_and(|name| cursors.named(name).is_none()) {
            ledgers.clear();
        }
        Selection { ledgers, by_policy, replaced, is_partial: false }
    }

    /// Returns the write that trims the selection. If that is empty, the requests are answered at once.
    fn start(&mut self, log: &Log, selection: Selection, out: &mut Effects) -> Option<NodeWrite> {
        let ledgers = selection.ledgers.clone();
        let completed = if selection.is_partial { Vec::new() } else { self.requests.take_all() };
        let tokens: Vec<u64> = completed.into_iter().map(|(_, token)| token).collect();
        if ledgers.is_empty() {
            answer(tokens, &Ok(()), out);
            return None;
        }
        for ledger in &ledgers {
            let is_closed = log.ledger_list.get(*ledger).is_some_and(|part| part.closed_ms.is_some());
            assert!(is_closed, "ledger {ledger} is trimmed although it is not closed");
        }
        let permit_of = |&ledger: &LedgerId| {
            self.pass_ledger(log, ledger, selection.reason_of(ledger)).expect("the gate has admitted each of them")
        };
        let permits = ledgers.iter().map(permit_of).collect();
        let changes = ledgers.iter().map(|&ledger| (ledger, None)).collect();
        let deletions = deletions_of(log, &ledgers);
        Some(NodeWrite {
            ledgers: changes,
            close: None,
            change: InfoChange::Trimmed { ledgers, permits, tokens, deletions },
        })
    }

    /// Deletes the ledgers that the node no longer lists.
    pub(super) fn remove(&self, log: &mut Log, trimmed: impl Iterator<Item = (LedgerId, Permit)>, out: &mut Effects) {
        for (ledger, permit) in trimmed {
            let stored_in = log.ledger_list.get(ledger).map_or(ledger, |part| part.stored_in(ledger));
            if let Some(part) = log.ledger_list.get(ledger) {
                self.count_discarded(permit, &[(Unit::Entries, part.count()), (Unit::Bytes, part.bytes)]);
            }
            tracing::info!(managed_ledger = %log.name, %ledger, "ledger trimmed");
            log.ledger_list.remove(ledger);
            out.push(delete_ledger(stored_in));
        }
    }

    /// Returns the closed ledgers, from that of the entry after `slowest` on, that nothing keeps but cursors.
    pub(super) fn released_from<'a>(
        &self,
        log: &'a Log,
        slowest: Position,
        retention: Retention,
        unix_ms: u64,
    ) -> impl Iterator<Item = (LedgerId, &'a LedgerSummary)> + use<'a> {
        // The ledger of the last entry stays, so that the end of the log never moves back.
        let end = self.kept_after.as_deref().map_or(Position::LATEST, |(kept, _)| *kept).min(log.ledger_list.last());
        let expiry_limit = self.expiry_limit;
        let keeps_nothing = matches!(retention.size, crate::RetentionSize::Bytes(0));
        log.ledger_list.starting_with(log.ledger_list.following(slowest).ledger).take_while(move |(ledger, part)| {
            let is_old = |closed_ms| {
                has_expired(retention, closed_ms, unix_ms)
                    && Position::new(ledger.0, part.entries as i64 - 1) <= expiry_limit
            };
            *ledger < end.ledger && part.closed_ms.is_some_and(|closed_ms| keeps_nothing || is_old(closed_ms))
        })
    }
}
