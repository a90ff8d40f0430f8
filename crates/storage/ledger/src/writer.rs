//! The state machine that writes one ledger, and its quorum sizes.
//!
//! A *position* is an index in the ledger's ensemble of bookies. A *slot* identifies one bookie's tenure at a position,
//! so that a late response from a replaced bookie is not attributed to its replacement. A *segment* is a range of
//! entries that share one ensemble. To *seal* a ledger is to decide its last entry and ask the driver to close it
//! there.

use std::collections::VecDeque;

use bookkeeper_proto::wire::LacBlob;
use bookkeeper_proto::{
    AddDone, AddOp, BookieError, Digester, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, LedgerMetadata,
    MasterKey, Remedy,
};
use bytes::Bytes;

use self::members::Members;
use self::write_cache::WriteCache;
use crate::ExplicitLac;

mod members;
#[cfg(test)]
mod tests;
mod write_cache;

/// A ledger's ensemble size, write quorum and ack quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorums {
    ensemble: u32,
    write: u32,
    ack: u32,
}

impl Quorums {
    /// `None` unless `64 >= ensemble >= write >= ack >= 1`.
    pub fn new(ensemble: u32, write: u32, ack: u32) -> Option<Quorums> {
        let valid = 64 >= ensemble && ensemble >= write && write >= ack && ack >= 1;
        valid.then_some(Quorums { ensemble, write, ack })
    }

    /// Reads the quorums from a ledger's metadata; `None` if they are invalid.
    pub fn of(metadata: &LedgerMetadata) -> Option<Quorums> {
        Quorums::new(metadata.ensemble_size, metadata.write_quorum, metadata.ack_quorum)
    }

    /// Number of bookies over which the ledger's entries are spread.
    pub fn ensemble(self) -> usize {
        self.ensemble as usize
    }

    /// Number of bookies to which each entry is sent.
    pub fn write(self) -> usize {
        self.write as usize
    }

    /// Number of bookies that must acknowledge an entry before it is confirmed.
    pub fn ack(self) -> usize {
        self.ack as usize
    }

    /// The bookies, as indexes in the ensemble, that an entry is written to.
    pub fn write_set(self, entry: EntryId) -> impl Iterator<Item = usize> + Clone {
        let (ensemble, first) = (self.ensemble(), entry.0.rem_euclid(i64::from(self.ensemble)) as usize);
        (0..self.write()).map(move |i| (first + i) % ensemble)
    }

    /// Whether every write set still has an ack quorum without the positions that `is_vacant` selects.
    pub(crate) fn can_do_without(self, is_vacant: impl Fn(usize) -> bool) -> bool {
        (0..i64::from(self.ensemble))
            .all(|first| self.write_set(EntryId(first)).filter(|position| !is_vacant(*position)).count() >= self.ack())
    }

    /// Raises the ack quorum towards `ack`, at most to the write quorum. `None` if that changes nothing.
    pub fn raised_to(self, ack: usize) -> Option<Quorums> {
        let ack = ack.min(self.write()) as u32;
        (ack > self.ack).then_some(Quorums { ack, ..self })
    }

    /// The same write and ack quorums with each smaller ensemble, the largest first.
    pub(crate) fn narrower(self) -> impl Iterator<Item = Quorums> {
        (self.write..self.ensemble).rev().map(move |ensemble| Quorums { ensemble, ..self })
    }
}

/// Decides when an entry of one ledger counts as written.
///
/// Entries get their ids in the order of [`add`](Self::add), are sent to their write set, and are confirmed in that
/// order, each by `ack` different bookies, and none after fencing or after the writer has failed. Every entry's header
/// carries the last confirmed id (LAC), so that readers and recovery learn it.
///
/// When a bookie fails, its position becomes vacant, either immediately or when necessary ([`OnFailure`]), and its acks
/// no longer count. The writer requests a replacement bookie, which receives every unconfirmed entry. Nothing is
/// confirmed until the metadata names the replacement, so that the replacement misses no entry of its segment. Without
/// a replacement, the remaining bookies continue as long as every entry can reach its ack quorum.
///
/// Otherwise the writer ends and asks for the ledger to be closed at its LAC. Failed adds have an unknown outcome until
/// [`Ledgers::close`](crate::Ledgers::close) has returned for the effect [`WriterEffect::Seal`]. After that they are
/// certainly not in the ledger and may be added to another one. Source: BookKeeper protocol, "Ensemble change".
pub struct LedgerWriter {
    ledger: LedgerId,
    key: MasterKey,
    digester: Digester,
    quorums: Quorums,
    on_failure: OnFailure,
    /// Whether a confirmed entry has a buffer of its own. A slice of a local bookie's commit would keep the entries of
    /// other brokers in memory, which no cache counts.
    pub(crate) confirms_own_copy: bool,
    /// Whether the next entries may use the [reserve](crate::reserve) of their bookies.
    pub uses_reserve: bool,
    state: State,
    members: Members,
    /// The positions whose acks an entry needs even beyond its ack quorum, as a bit mask.
    awaited: u64,
    /// The most recent bookie error, or the error that ended the writer.
    cause: Option<Box<BookieError>>,
    /// Adds that were sent but are not confirmed yet, in the order of their ids.
    pending: VecDeque<PendingAdd>,
    next_entry: EntryId,
    /// Payload bytes up to the last entry sent.
    sent_length: u64,
    last_confirmed: EntryId,
    /// The latest LAC sent to the bookies, in an entry or as an explicit LAC.
    sent_lac: EntryId,
    /// Payload bytes up to the last entry confirmed.
    confirmed_length: u64,
    /// Only a ledger that may confirm entries from memory has one; see [`Self::add_cached`].
    cache: Option<Box<WriteCache>>,
}

/// What the writer does when a bookie fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnFailure {
    /// End the ledger after the last confirmed entry, because there is no other bookie.
    Seal,
    /// Request a replacement bookie immediately.
    Replace,
    /// Keep the bookie until an entry cannot reach its ack quorum without it, or until it is read-only
    /// (`delayEnsembleChange`). A short failure leaves a few entries with fewer replicas, and the ensemble unchanged.
    ReplaceWhenNeeded,
}

/// The lifecycle of a writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Open,
    /// The writer accepts no more adds, and seals the ledger once the pending ones are confirmed.
    Closing,
    /// The writer has emitted `Seal`, after `Closing` or after a failure.
    Sealing,
    /// Another client is recovering the ledger and decides where it ends.
    Fenced,
}

/// An add that was sent but is not confirmed yet.
struct PendingAdd {
    entry: EntryId,
    /// One bit per position in the ensemble: a bookie that answers twice is one ack.
    acked_by: u64,
    /// One bit per position whose bookie failed this add but stayed in the ensemble.
    failed_by: u64,
    /// A copy to send to replacement bookies; `None` if this writer never replaces bookies.
    resend_copy: Option<EntryBuf>,
    /// The length of [`NewAdd::payload`], with which the entry ends.
    payload_len: usize,
    /// Payload bytes of the ledger up to and including this entry.
    length_after: u64,
    /// The value of [`NewAdd::owner`].
    owner: u64,
    /// The entry as the first bookie committed it.
    stored: Bytes,
}

/// An entry to add. Its content in the ledger is `prefix` followed by `payload`.
pub struct NewAdd<'a> {
    pub prefix: &'a [u8],
    pub payload: Bytes,
    /// CRC-32C of `payload`.
    pub payload_crc: u32,
    /// An opaque value that is returned in the effects for this entry and in the bookie's `AddDone`.
    pub owner: u64,
}

/// An input of [`LedgerWriter::on_event`].
#[derive(Clone, Debug)]
pub enum WriterEvent {
    /// A bookie answered an add.
    Added { slot: EnsembleSlotId, entry: EntryId, result: Result<Bytes, BookieError> },
    /// The result of [`WriterEffect::ChangeEnsemble`]: the new slot of each replaced position, already durable in the
    /// ledger's metadata. Positions that are not listed stay vacant.
    EnsembleChanged { replacements: Vec<(usize, EnsembleSlotId)> },
    /// [`WriterEffect::ChangeEnsemble`] failed because another client is recovering the ledger or has closed it.
    Superseded,
    /// The bookie in this slot is slow, and another one could replace it.
    Slow { slot: EnsembleSlotId },
    /// Some time has passed, so replacements for vacant positions may be available now.
    Retry,
    /// Send an explicit LAC, so that readers see all confirmed entries even though no entry follows.
    SendLac,
    /// Close the ledger after the pending adds.
    Close,
}

/// An action that the driver of a [`LedgerWriter`] must perform, or a result that it must report.
#[derive(Clone, Debug)]
pub enum WriterEffect {
    /// Send the add to the bookie in the slot that the add names.
    Send(AddOp),
    /// The entry is durably written, unless [`LedgerWriter::add_cached`] has allowed less, and will be visible to every
    /// reader of the ledger. `bytes` is the whole entry.
    Confirmed {
        entry: EntryId,
        owner: u64,
        bytes: Bytes,
    },
    Failed {
        entry: EntryId,
        owner: u64,
        error: AddError,
    },
    /// Find replacement bookies and record them in the metadata. Only one ensemble change is outstanding at a time.
    ChangeEnsemble(EnsembleChange),
    /// Send this explicit LAC to all bookies of the ensemble. The writer does not wait for their responses.
    SendLac(ExplicitLac),
    /// Nothing more will be added or confirmed: close the ledger with these values. Emitted once, after all other
    /// effects.
    Seal {
        last_entry: EntryId,
        length: u64,
    },
}

/// Receives a writer's effects in order.
pub trait WriterEffects {
    fn push(&mut self, effect: WriterEffect);
}

impl WriterEffects for Vec<WriterEffect> {
    fn push(&mut self, effect: WriterEffect) {
        Vec::push(self, effect);
    }
}

impl From<AddDone> for WriterEvent {
    fn from(done: AddDone) -> WriterEvent {
        WriterEvent::Added { slot: done.slot, entry: done.entry, result: done.result }
    }
}

/// A request to replace the bookies at `positions` from `first_entry` on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EnsembleChange {
    pub first_entry: EntryId,
    pub positions: Vec<usize>,
    /// On the first try, the bookies that just failed are excluded as replacements.
    pub is_first_try: bool,
    pub reason: ChangeReason,
}

/// Why the most recently vacated position of an ensemble was vacated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeReason {
    Slow,
    /// The bookie failed, and may be back soon.
    Failed,
    /// The bookie refuses adds, usually because its disk is full.
    ReadOnly,
}

/// Why an add was not confirmed. The entry may nevertheless be in the ledger.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AddError {
    /// Another owner is recovering the ledger, and that recovery decides whether the entry is part of it.
    #[error("ledger {ledger} was fenced by a new owner while entry {entry} was being added")]
    Fenced { ledger: LedgerId, entry: EntryId },
    /// A bookie failed. Closing the ledger at the writer's LAC decides the outcome.
    #[error("outcome of adding entry {entry} to ledger {ledger} is unknown: a bookie failed")]
    OutcomeUnknown { ledger: LedgerId, entry: EntryId, source: BookieError },
}

impl AddError {
    /// Returns what the caller should do next, which is always to treat the outcome as unknown.
    pub fn remedy(&self) -> Remedy {
        match self {
            AddError::Fenced { .. } | AddError::OutcomeUnknown { .. } => Remedy::OutcomeUnknown,
        }
    }
}

/// The add was never sent, because the writer is no longer open.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("ledger {ledger} takes no more entries from this writer")]
pub struct NotOpen {
    pub ledger: LedgerId,
}

impl LedgerWriter {
    /// Creates the writer of a new, empty ledger.
    pub fn new(
        ledger: LedgerId,
        quorums: Quorums,
        on_failure: OnFailure,
        digester: Digester,
        key: MasterKey,
    ) -> LedgerWriter {
        LedgerWriter {
            ledger,
            key,
            digester,
            quorums,
            on_failure,
            confirms_own_copy: false,
            uses_reserve: false,
            state: State::Open,
            members: Members::new(quorums),
            awaited: 0,
            cause: None,
            pending: VecDeque::new(),
            next_entry: EntryId(0),
            sent_length: 0,
            last_confirmed: EntryId::NONE,
            sent_lac: EntryId::NONE,
            confirmed_length: 0,
            cache: None,
        }
    }

    pub fn quorums(&self) -> Quorums {
        self.quorums
    }

    pub fn ledger(&self) -> LedgerId {
        self.ledger
    }

    /// The id that the next add will get.
    pub fn next_entry(&self) -> EntryId {
        self.next_entry
    }

    /// The LAC: every entry up to this one is confirmed. Initially [`EntryId::NONE`].
    pub fn last_confirmed(&self) -> EntryId {
        self.last_confirmed
    }

    /// Payload bytes up to LAC.
    pub fn confirmed_length(&self) -> u64 {
        self.confirmed_length
    }

    /// Payload bytes sent so far, confirmed or not.
    pub fn sent_length(&self) -> u64 {
        self.sent_length
    }

    /// Number of adds that were sent but are not confirmed yet.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Whether the writer still accepts adds.
    pub fn is_open(&self) -> bool {
        self.state == State::Open
    }

    /// Whether another client has taken over the ledger to recover it.
    pub fn is_fenced(&self) -> bool {
        self.state == State::Fenced
    }

    /// The error that ended the writer, or `None` if it is still running or was closed normally.
    pub fn failure(&self) -> Option<&BookieError> {
        self.cause.as_deref().filter(|_| matches!(self.state, State::Sealing | State::Fenced))
    }

    /// Releases the capacity that is reserved for future adds.
    pub fn shrink(&mut self) {
        self.pending.shrink_to_fit();
    }

    /// Whether a position is vacant, so that entries get fewer replicas than configured. The driver should then send
    /// [`WriterEvent::Retry`] periodically.
    pub fn has_failed_slots(&self) -> bool {
        self.members.has_failed_slots()
    }

    /// From the next event on, entries also wait for the bookies at these positions, until those answer or are replaced.
    pub fn await_positions(&mut self, positions: u64) {
        self.awaited = positions;
    }

    /// The positions that the next entry waits for because of [`Self::await_positions`].
    pub fn held_for(&self) -> u64 {
        self.pending.front().map_or(0, |add| self.still_awaited(add))
    }

    /// The payloads of the pending adds, in order and without their prefixes.
    ///
    /// # Panics
    /// If the writer never replaces bookies, because it then keeps no payloads.
    pub fn pending_payloads(&self) -> impl Iterator<Item = Bytes> {
        self.pending.iter().map(|add| {
            // The buffer of a contiguous entry begins with the header and the prefix.
            let buffer = add.resend_copy.as_ref().expect("the writer replaces bookies").payload();
            buffer.slice(buffer.len() - add.payload_len..)
        })
    }

    /// Gives an entry its id and sends it to its write set.
    ///
    /// # Errors
    /// [`NotOpen`]: nothing was sent, and the entry must go to another ledger.
    pub fn add(&mut self, add: NewAdd<'_>, out: &mut impl WriterEffects) -> Result<EntryId, NotOpen> {
        if self.cache.is_some() { self.add_cached(add, 0, 0, out) } else { self.send(add, 0, out) }
    }

    fn send(&mut self, add: NewAdd<'_>, sync_delay_ms: u8, out: &mut impl WriterEffects) -> Result<EntryId, NotOpen> {
        if self.state != State::Open {
            return Err(NotOpen { ledger: self.ledger });
        }
        let entry = self.next_entry;
        assert!(self.last_confirmed < entry, "entry {entry} of ledger {} is confirmed before it is sent", self.ledger);
        self.next_entry = entry.next();
        self.sent_length += (add.prefix.len() + add.payload.len()) as u64;
        self.sent_lac = self.last_synced();
        let header =
            EntryHeader { ledger: self.ledger, entry, last_add_confirmed: self.sent_lac, length: self.sent_length };
        let payload_len = add.payload.len();
        let mut bytes = EntryBuf::new(&header, &self.digester, add.prefix, add.payload, add.payload_crc);
        bytes.set_sync_delay_ms(sync_delay_ms);
        bytes.set_uses_reserve(self.uses_reserve);
        // Each remote bookie would otherwise make its own copy.
        let bytes = if self.quorums.write() > 1 || self.confirms_own_copy { bytes.into_contiguous() } else { bytes };
        if self.pending.is_empty() {
            // There may be many ledgers, and most never have more than one add in flight.
            self.pending.reserve_exact(1);
        }
        self.pending.push_back(PendingAdd {
            entry,
            acked_by: 0,
            failed_by: 0,
            resend_copy: (self.on_failure != OnFailure::Seal).then(|| bytes.clone()),
            payload_len,
            length_after: self.sent_length,
            owner: add.owner,
            stored: if self.confirms_own_copy { bytes.payload().clone() } else { Bytes::new() },
        });

        let (ledger, key, owner) = (self.ledger, self.key, add.owner);
        let mut slots = self.quorums.write_set(entry).filter_map(|position| self.members.slot_at(position));
        // If the whole write set is vacant, an ensemble change is in progress and the replacements get the entry from
        // `pending`.
        if let Some(first) = slots.next() {
            let op = AddOp { ledger, entry, key, recovery: false, bytes, owner, slot: first };
            slots.for_each(|slot| out.push(WriterEffect::Send(AddOp { slot, ..op.clone() })));
            out.push(WriterEffect::Send(op));
        }
        Ok(entry)
    }

    /// Applies an event and pushes the resulting effects to `out`. Events are ignored once the writer is sealing or
    /// fenced.
    pub fn on_event(&mut self, event: WriterEvent, out: &mut impl WriterEffects) {
        if self.cache.is_some() { self.on_cached_event(event, out) } else { self.apply(event, out) }
    }

    fn apply(&mut self, event: WriterEvent, out: &mut impl WriterEffects) {
        match (self.state, event) {
            (State::Open | State::Closing, WriterEvent::Added { slot, entry, result: Ok(stored) }) => {
                if let Some(position) = self.members.position_of(slot) {
                    self.acked(position, entry, stored);
                    self.confirm(out);
                }
            }
            // This also applies to a bookie that was replaced: the client that fenced it is about to fence the others.
            (State::Open | State::Closing, WriterEvent::Added { result: Err(BookieError::Fenced { .. }), .. })
            | (State::Open | State::Closing, WriterEvent::Superseded) => {
                self.state = State::Fenced;
                // The new owner's recovery decides about pending adds: their outcome is "unknown", never "not written".
                let ledger = self.ledger;
                self.cause = Some(Box::new(BookieError::Fenced { ledger }));
                self.fail_pending(|entry| AddError::Fenced { ledger, entry }, out);
            }
            (State::Open | State::Closing, WriterEvent::Added { slot, entry, result: Err(error) }) => {
                // Ignore a bookie whose position is already vacant or has a replacement.
                let Some(position) = self.members.position_of(slot) else { return };
                if self.on_failure == OnFailure::Seal || error.remedy() == Remedy::GiveUp {
                    return self.end(error, out);
                }
                let gone = match self.on_failure {
                    OnFailure::ReplaceWhenNeeded => self.failed(position, entry, &error),
                    OnFailure::Seal | OnFailure::Replace => 1 << position,
                };
                self.cause = Some(Box::new(error));
                if gone != 0 {
                    self.vacate(gone);
                    self.request_ensemble_change(true, out);
                } else {
                    // The entry may have waited only for this bookie.
                    self.confirm(out);
                }
            }
            (State::Open | State::Closing, WriterEvent::EnsembleChanged { replacements }) => {
                for (position, slot) in replacements {
                    self.members.take_over(position, slot);
                    self.send_pending(position, slot, out);
                }
                // An entry that relied on the removed bookies may now need replacements for those that failed it
                // earlier.
                let needed =
                    self.pending.iter().map(|add| self.positions_to_replace(add)).fold(0, |all, some| all | some);
                self.vacate(needed);
                let failed_meanwhile = self.members.end_change();
                self.confirm(out);
                if failed_meanwhile {
                    self.request_ensemble_change(true, out);
                } else if !self.members.can_serve(self.quorums) {
                    let error = self.cause.take().map_or(BookieError::Gone { ledger: self.ledger }, |cause| *cause);
                    self.end(error, out);
                }
            }
            (State::Open | State::Closing, WriterEvent::Slow { slot }) => {
                let Some(position) = self.members.position_of(slot) else { return };
                let is_needed = self.pending.front().is_some_and(|add| {
                    add.acked_by & 1 << position == 0 && self.quorums.write_set(add.entry).any(|at| at == position)
                });
                if self.on_failure == OnFailure::Replace || self.on_failure == OnFailure::ReplaceWhenNeeded && is_needed
                {
                    self.cause = None;
                    self.vacate(1 << position);
                    self.request_ensemble_change(true, out);
                }
            }
            (State::Open | State::Closing, WriterEvent::Retry) => self.request_ensemble_change(false, out),
            (State::Open | State::Closing, WriterEvent::SendLac) => {
                if self.sent_lac < self.last_synced() {
                    self.sent_lac = self.last_synced();
                    out.push(WriterEffect::SendLac(self.explicit_lac()));
                }
            }
            (State::Open, WriterEvent::Close) if self.pending.is_empty() => self.close(out),
            (State::Open, WriterEvent::Close) => self.state = State::Closing,
            // Closing was already requested, or nothing is left to close.
            (State::Closing | State::Sealing | State::Fenced, WriterEvent::Close) => {}
            // The end is decided, possibly by a recovery that is already past these entries, so a late response proves
            // nothing.
            (
                State::Sealing | State::Fenced,
                WriterEvent::Added { .. }
                | WriterEvent::EnsembleChanged { .. }
                | WriterEvent::Superseded
                | WriterEvent::Slow { .. }
                | WriterEvent::Retry
                | WriterEvent::SendLac,
            ) => {}
        }
    }

    /// Records an ack. Acks for confirmed entries, and from bookies outside the write set, are ignored.
    fn acked(&mut self, position: usize, entry: EntryId, stored: Bytes) {
        if let Some(index) = self.pending_index(entry)
            && self.quorums.write_set(entry).any(|member| member == position)
        {
            let add = &mut self.pending[index];
            add.acked_by |= 1 << position;
            if add.stored.is_empty() {
                add.stored = stored;
            }
        }
    }

    /// Records that a bookie failed to store an entry. Returns the positions that must be replaced as a result.
    fn failed(&mut self, position: usize, entry: EntryId, error: &BookieError) -> u64 {
        let Some(index) = self.pending_index(entry) else { return 0 };
        self.pending[index].failed_by |= 1 << position;
        let add = &self.pending[index];
        if matches!(error, BookieError::ReadOnly { .. }) { add.failed_by } else { self.positions_to_replace(add) }
    }

    /// Returns the index of an entry in `pending`. Pending entries have no gaps, so the index is the distance from the
    /// first one.
    fn pending_index(&self, entry: EntryId) -> Option<usize> {
        let index = usize::try_from(entry.0 - self.last_confirmed.next().0).ok();
        index.filter(|position| *position < self.pending.len())
    }

    /// Returns the positions that failed `add` if it cannot reach its ack quorum without them, and otherwise 0.
    fn positions_to_replace(&self, add: &PendingAdd) -> u64 {
        let may_ack =
            |position: &usize| add.failed_by & 1 << position == 0 && self.members.slot_at(*position).is_some();
        let finds_quorum = self.quorums.write_set(add.entry).filter(may_ack).count() >= self.quorums.ack();
        if finds_quorum { 0 } else { add.failed_by }
    }

    fn still_awaited(&self, add: &PendingAdd) -> u64 {
        let unanswered = self.awaited & !add.acked_by & !add.failed_by;
        if unanswered == 0 {
            return 0;
        }
        let sent_to = self.quorums.write_set(add.entry).filter(|position| self.members.slot_at(*position).is_some());
        sent_to.fold(0, |all, position| all | 1 << position) & unanswered
    }

    /// Marks the positions in the bit mask as vacant and discards their responses to pending adds.
    fn vacate(&mut self, positions: u64) {
        self.members.vacate(positions);
        // The acked entries are durable on those bookies, but from now on the metadata may name other bookies instead.
        for add in &mut self.pending {
            add.acked_by &= !positions;
            add.failed_by &= !positions;
        }
    }

    /// Confirms the entries that have their ack quorum. Readers trust everything up to the LAC, so a complete entry
    /// still waits for those before it.
    fn confirm(&mut self, out: &mut impl WriterEffects) {
        // A replacement's segment starts after the LAC at the time of the request, and the replacement must receive all
        // of it.
        if self.members.is_changing() {
            return;
        }
        assert!(
            matches!(self.state, State::Open | State::Closing),
            "ledger {} confirms entries in state {:?}",
            self.ledger,
            self.state
        );
        while self.held_for() == 0
            && self.cache.as_mut().is_none_or(|cache| cache.may_confirm_after(self.last_confirmed))
            && let Some(add) = self.pending.pop_front_if(|add| add.acked_by.count_ones() >= self.quorums.ack)
        {
            assert_eq!(add.entry, self.last_confirmed.next(), "ledger {} confirms out of order", self.ledger);
            self.last_confirmed = add.entry;
            self.confirmed_length = add.length_after;
            out.push(WriterEffect::Confirmed { entry: add.entry, owner: add.owner, bytes: add.stored });
        }
        if self.state == State::Closing && self.pending.is_empty() {
            self.close(out);
        }
    }

    fn request_ensemble_change(&mut self, is_first_try: bool, out: &mut impl WriterEffects) {
        if let Some(positions) = self.members.begin_change() {
            let first_entry = self.last_confirmed.next();
            let reason = match self.cause.as_deref() {
                None => ChangeReason::Slow,
                Some(BookieError::ReadOnly { .. }) => ChangeReason::ReadOnly,
                Some(_) => ChangeReason::Failed,
            };
            out.push(WriterEffect::ChangeEnsemble(EnsembleChange { first_entry, positions, is_first_try, reason }));
        }
    }

    fn send_pending(&self, position: usize, slot: EnsembleSlotId, out: &mut impl WriterEffects) {
        for add in &self.pending {
            if self.quorums.write_set(add.entry).any(|member| member == position) {
                let bytes =
                    add.resend_copy.clone().expect("a writer that replaces bookies keeps a copy of each pending entry");
                let (ledger, key) = (self.ledger, self.key);
                let op = AddOp { ledger, entry: add.entry, key, recovery: false, bytes, owner: add.owner, slot };
                out.push(WriterEffect::Send(op));
            }
        }
    }

    fn explicit_lac(&self) -> ExplicitLac {
        let (ledger, key, lac) = (self.ledger, self.key, self.last_synced());
        ExplicitLac { ledger, key, lac, body: LacBlob { ledger, lac }.encode(&self.digester) }
    }

    /// Seals the ledger after all adds have been confirmed.
    fn close(&mut self, out: &mut impl WriterEffects) {
        self.state = State::Sealing;
        self.cause = None;
        out.push(self.seal());
    }

    /// Fails all pending adds with `cause` and seals the ledger at its LAC.
    fn end(&mut self, cause: BookieError, out: &mut impl WriterEffects) {
        self.state = State::Sealing;
        let ledger = self.ledger;
        self.fail_pending(|entry| AddError::OutcomeUnknown { ledger, entry, source: cause.clone() }, out);
        self.cause = Some(Box::new(cause));
        out.push(self.seal());
    }

    fn fail_pending(&mut self, error: impl Fn(EntryId) -> AddError, out: &mut impl WriterEffects) {
        for add in self.pending.drain(..) {
            out.push(WriterEffect::Failed { entry: add.entry, owner: add.owner, error: error(add.entry) });
        }
    }

    fn seal(&self) -> WriterEffect {
        assert!(self.pending.is_empty(), "ledger {} is sealed with {} adds pending", self.ledger, self.pending.len());
        WriterEffect::Seal { last_entry: self.last_confirmed, length: self.confirmed_length }
    }
}
