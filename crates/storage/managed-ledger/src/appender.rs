//! Adapts the writer of one ledger to this crate: adds go out as effects, and confirmed entries come back as payloads.

use std::collections::VecDeque;
use std::time::Duration;

use bookkeeper_proto::label::{Label, insert_label};
use bookkeeper_proto::{AddDone, BookieError, DigestType, EntryId, EntryView, LedgerId};
use bytes::Bytes;
use ledger::{
    AbandonOnDrop, EnsembleChangeOutcome, EnsembleSlots, Lag, LedgerWriter, NewAdd, NewLedger, WriterEffect,
    WriterEffects, WriterEvent,
};
use pulsar_proto::entry_metadata::ENTRY_METADATA_MAGIC;
use small_collections::OnDemand;

use crate::effect::{Effect, Effects, Now};
use crate::position::Position;
use crate::task::{Purpose, Task, Work};

/// Delay before another attempt to replace a failed bookie for which no replacement was found.
const RETRY_MS: u64 = 10_000;

/// Each ensemble change adds a fragment to the ledger's metadata node. After this many, the ledger is rolled over.
const MAX_ENSEMBLE_CHANGES: u8 = 32;

/// Consumers keep up if they acknowledge an entry within this many ticks.
const CATCH_UP_TICKS: u8 = 10;

/// The writer of one open ledger together with its connections to the bookies of the ensemble.
pub(crate) struct Appender {
    writer: LedgerWriter,
    ensemble: EnsembleSlots,
    digest: DigestType,
    /// The encoded label, until the first entry takes it.
    label: Box<[u8]>,
    /// The bytes that precede the payload in a labelled first entry.
    labelled_prefix_len: u32,
    ensemble_changes: u8,
    /// The answer of [`EnsembleSlots::should_widen`] at the last tick.
    pub(crate) should_widen: bool,
    /// When to look for replacement bookies again, in monotonic milliseconds.
    retry_at: u64,
    /// When to send the next explicit LAC, in monotonic milliseconds, if nothing is added until then.
    explicit_lac_at: u64,
    /// The writer's next entry id at the previous explicit LAC check.
    next_entry_at_last_check: EntryId,
    /// The last confirmed entry at the previous tick.
    confirmed_at_last_tick: EntryId,
    /// Whether an entry was confirmed between the two previous ticks.
    was_confirming: bool,
    /// Whether the next entry tells the bookies that those before it will not be read again.
    pub(crate) is_caught_up: bool,
    /// The entry that the consumers have to acknowledge to be caught up, and the ticks that are left for that.
    catch_up_to: EntryId,
    catch_up_ticks: u8,
    /// Whether the ledger lacks bookies and its adds are to be repeated in a new one. It confirms nothing meanwhile.
    pub(crate) is_stuck: bool,
    /// The value of [`ledger::Ledgers::may_overlap`] when the ledger was created.
    pub(crate) may_overlap: bool,
    /// Has the ledger deleted if the topic is lost before its node names the ledger.
    pub(crate) cleanup: AbandonOnDrop,
    /// Whether the ledger was asked to have a write cache. It has none if its ack quorum is 1.
    pub(crate) wanted_write_cache: bool,
    /// Writes of cursors and of the node, in order. Each waits until the entry beside it is synced.
    pub(crate) after_sync: OnDemand<VecDeque<(EntryId, Effect)>>,
}

/// A response that a ledger's writer is waiting for.
pub(crate) enum WriterResponse {
    Added(AddDone),
    /// The result of an ensemble change, which replaces failed bookies.
    EnsembleChanged {
        ledger: LedgerId,
        change: EnsembleChangeOutcome,
    },
}

impl WriterResponse {
    pub(crate) fn ledger(&self) -> LedgerId {
        match self {
            WriterResponse::Added(done) => done.ledger,
            WriterResponse::EnsembleChanged { ledger, .. } => *ledger,
        }
    }
}

impl Appender {
    pub(crate) fn new(NewLedger { writer, slots }: NewLedger, digest: DigestType) -> Appender {
        Appender {
            writer,
            ensemble: slots,
            ensemble_changes: 0,
            should_widen: false,
            digest,
            label: Box::default(),
            labelled_prefix_len: 0,
            retry_at: 0,
            explicit_lac_at: 0,
            next_entry_at_last_check: EntryId(0),
            confirmed_at_last_tick: EntryId::NONE,
            was_confirming: false,
            is_caught_up: false,
            catch_up_to: EntryId::NONE,
            catch_up_ticks: 0,
            is_stuck: false,
            may_overlap: false,
            cleanup: AbandonOnDrop::default(),
            wanted_write_cache: false,
            after_sync: OnDemand::default(),
        }
    }

    pub(crate) fn ledger(&self) -> LedgerId {
        self.writer.ledger()
    }

    pub(crate) fn replicas(&self) -> usize {
        self.writer.quorums().write()
    }

    /// Sets whether the following entries may be written into the [reserve](ledger::reserve) of full disks.
    #[inline]
    pub(crate) fn use_reserve(&mut self, uses_reserve: bool) {
        self.writer.uses_reserve = uses_reserve;
    }

    pub(crate) fn uses_reserve(&self) -> bool {
        self.writer.uses_reserve
    }

    pub(crate) fn ack_quorum(&self) -> usize {
        self.writer.quorums().ack()
    }

    /// Whether no entry has been confirmed for at least the time between two ticks.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.was_confirming && self.confirmed_at_last_tick == self.writer.last_confirmed()
    }

    pub(crate) fn last_confirmed(&self) -> EntryId {
        self.writer.last_confirmed()
    }

    pub(crate) fn has_write_cache(&self) -> bool {
        self.writer.has_write_cache()
    }

    /// See [`LedgerWriter::last_synced`].
    pub(crate) fn last_synced(&self) -> EntryId {
        self.writer.last_synced()
    }

    /// The number of entries that are confirmed from memory and not synced yet.
    #[inline]
    pub(crate) fn unsynced(&self) -> u64 {
        (self.writer.last_confirmed().0 - self.writer.last_synced().0) as u64
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.writer.failure().is_some()
    }

    #[inline]
    pub(crate) fn next_entry(&self) -> EntryId {
        self.writer.next_entry()
    }

    pub(crate) fn ensemble(&self) -> &EnsembleSlots {
        &self.ensemble
    }

    /// Bytes up to the last confirmed entry.
    pub(crate) fn length(&self) -> u64 {
        self.writer.confirmed_length()
    }

    /// The bytes of all entries, including those that are not confirmed.
    pub(crate) fn sent_length(&self) -> u64 {
        self.writer.sent_length()
    }

    pub(crate) fn has_many_fragments(&self) -> bool {
        self.ensemble_changes >= MAX_ENSEMBLE_CHANGES && !self.last_confirmed().is_none()
    }

    /// Returns whether the ensemble has more than one bookie.
    pub(crate) fn is_replicated(&self) -> bool {
        self.ensemble.ensemble().len() > 1
    }

    /// See [`EnsembleSlots::never_wait`].
    pub(crate) fn never_wait(&mut self) {
        self.ensemble.never_wait();
    }

    /// The payloads of the unconfirmed entries of a stuck ledger, in order.
    pub(crate) fn unconfirmed_payloads(&self) -> impl Iterator<Item = Bytes> {
        let mut skipped = if self.last_confirmed().is_none() { self.labelled_prefix_len as usize } else { 0 };
        self.writer.pending_payloads().map(move |payload| payload.slice(std::mem::take(&mut skipped)..))
    }

    /// Sets the label of an empty ledger, and returns the bytes that it adds to the first entry. That entry must have
    /// broker entry metadata as its prefix, or be a protobuf message.
    pub(crate) fn set_label(&mut self, label: Label) -> usize {
        self.label = self.ensemble.label(label).into();
        self.label.len()
    }

    /// The label does not fit into a prefix, so this one entry of the ledger is copied.
    #[cold]
    fn append_labelled(&mut self, prefix: &[u8], payload: &[u8], owner: u64, out: &mut Effects) -> EntryId {
        let label = std::mem::take(&mut self.label);
        let prefix =
            if prefix.is_empty() { label.into() } else { insert_label(&label, prefix, ENTRY_METADATA_MAGIC.len()) };
        self.labelled_prefix_len = prefix.len() as u32;
        let entry = [&prefix[..], payload].concat();
        let crc = crc32c::crc32c(&entry);
        self.append(&[], entry.into(), crc, owner, out)
    }

    /// Sends an entry. `owner` identifies the topic within its shard, and is returned in the bookies' responses. The
    /// writer must be open: nothing failed, and it was not closed.
    pub(crate) fn append(
        &mut self,
        prefix: &[u8],
        payload: Bytes,
        payload_crc: u32,
        owner: u64,
        out: &mut Effects,
    ) -> EntryId {
        if !self.label.is_empty() {
            return self.append_labelled(prefix, &payload, owner, out);
        }
        let (ledger, digest) = (self.writer.ledger(), self.digest);
        let (ensemble, is_caught_up) = (&mut self.ensemble, std::mem::take(&mut self.is_caught_up));
        let mut out = EffectTranslator { ledger, digest, ensemble, is_caught_up, out, confirmed: never_confirms };
        let add = NewAdd { prefix, payload, payload_crc, owner };
        self.writer.add(add, &mut out).expect("a failed writer is dropped at once and gets no more adds")
    }

    /// Like [`Self::append`] for a ledger with a write cache; see [`LedgerWriter::add_cached`].
    pub(crate) fn append_cached(&mut self, add: NewAdd<'_>, window_ms: u32, now: Now, out: &mut Effects) -> EntryId {
        if !self.label.is_empty() {
            return self.append_labelled(add.prefix, &add.payload, add.owner, out);
        }
        let (ledger, digest) = (self.writer.ledger(), self.digest);
        let (ensemble, is_caught_up) = (&mut self.ensemble, std::mem::take(&mut self.is_caught_up));
        let mut out = EffectTranslator { ledger, digest, ensemble, is_caught_up, out, confirmed: never_confirms };
        let added = self.writer.add_cached(add, window_ms, now.monotonic_ms, &mut out);
        added.expect("a failed writer is dropped at once and gets no more adds")
    }

    /// Handles a response. `confirmed` is called in order for each entry that is now confirmed, with its payload
    /// (without header and digest).
    ///
    /// # Errors
    /// The ledger accepts no more entries, and the outcome of the unconfirmed ones is unknown.
    pub(crate) fn on_answer(
        &mut self,
        answer: WriterResponse,
        out: &mut Effects,
        confirmed: impl FnMut(EntryId, Bytes, &mut Effects),
    ) -> Result<(), BookieError> {
        let event = match answer {
            WriterResponse::Added(done) => done.into(),
            WriterResponse::EnsembleChanged { change, .. } => {
                let before = self.ensemble.ensemble().to_vec();
                let event = self.ensemble.apply_change(change);
                let is_changed = before != self.ensemble.ensemble();
                self.ensemble_changes = self.ensemble_changes.saturating_add(is_changed.into());
                event
            }
        };
        self.writer.await_positions(self.ensemble.positions_with(Lag::Large));
        self.on_event(event, out, confirmed)
    }

    pub(crate) fn shrink(&mut self) {
        self.writer.shrink();
    }

    /// Replaces a slow bookie if the ledger is being written to, gives up waiting for a stalled one, and periodically
    /// retries the ensemble change while failed bookies have no replacement.
    pub(crate) fn tick(&mut self, now: Now, out: &mut Effects) {
        let confirmed_before = std::mem::replace(&mut self.confirmed_at_last_tick, self.writer.last_confirmed());
        self.was_confirming = confirmed_before != self.confirmed_at_last_tick;
        self.should_widen = self.ensemble.should_widen();
        if confirmed_before.next() < self.writer.next_entry()
            && let Some(slot) = self.ensemble.replaceable_slow_slot()
        {
            self.hint(WriterEvent::Slow { slot }, out);
        }
        if let held_for @ 1.. = self.writer.held_for()
            && let stalled @ 1.. = held_for & self.ensemble.positions_with(Lag::Stalled)
        {
            let slot = self.ensemble.ensemble()[stalled.trailing_zeros() as usize];
            self.hint(WriterEvent::Slow { slot }, out);
        }
        if self.writer.has_failed_slots() && self.retry_at <= now.monotonic_ms {
            self.retry_at = now.monotonic_ms + RETRY_MS;
            self.hint(WriterEvent::Retry, out);
        }
    }

    /// Finds out whether the consumers keep up, so that the bookies need not sort the entries. It is called at each tick of
    /// a ledger without retention. `slowest` is the mark-delete position of the slowest durable cursor, if there is one.
    pub(crate) fn watch_consumers(&mut self, slowest: Option<Position>) {
        let (ledger, last) = (self.ledger(), self.writer.last_confirmed());
        let has_reached = |entry: EntryId| slowest.is_none_or(|slowest| slowest >= Position { ledger, entry });
        let is_waiting = self.catch_up_ticks > 0;
        let has_arrived = has_reached(if is_waiting { self.catch_up_to } else { last });
        self.is_caught_up |= has_arrived && !last.is_none();
        if is_waiting && !has_arrived {
            self.catch_up_ticks -= 1;
        } else {
            // An entry that is acknowledged already would prove nothing about those that follow.
            (self.catch_up_to, self.catch_up_ticks) =
                (last, if last.is_none() || has_reached(last) { 0 } else { CATCH_UP_TICKS });
        }
    }

    /// Sends an explicit LAC for readers in other processes once per `interval`, unless new entries have carried the
    /// LAC.
    pub(crate) fn send_explicit_lac(&mut self, now: Now, interval: Duration, out: &mut Effects) {
        if now.monotonic_ms < self.explicit_lac_at {
            return;
        }
        self.explicit_lac_at = now.monotonic_ms + interval.as_millis() as u64;
        let next_entry = self.writer.next_entry();
        if std::mem::replace(&mut self.next_entry_at_last_check, next_entry) == next_entry {
            self.hint(WriterEvent::SendLac, out);
        }
    }

    /// Passes on an event that is no response. It fails the writer only if an unsynced entry needs a bookie that is slow.
    fn hint(&mut self, event: WriterEvent, out: &mut Effects) {
        let result = self.on_event(event, out, never_confirms);
        assert!(result.is_ok() || self.unsynced() > 0, "a hint has failed the writer: {result:?}");
    }

    fn on_event(
        &mut self,
        event: WriterEvent,
        out: &mut Effects,
        confirmed: impl FnMut(EntryId, Bytes, &mut Effects),
    ) -> Result<(), BookieError> {
        let (ledger, digest) = (self.writer.ledger(), self.digest);
        let ensemble = &mut self.ensemble;
        self.writer
            .on_event(event, &mut EffectTranslator { ledger, digest, ensemble, is_caught_up: false, out, confirmed });
        self.writer.failure().cloned().map_or(Ok(()), Err)
    }
}

/// Translates the effects of a ledger writer to the effects of this crate.
struct EffectTranslator<'a, F> {
    ledger: LedgerId,
    digest: DigestType,
    ensemble: &'a mut EnsembleSlots,
    /// See [`Appender::is_caught_up`].
    is_caught_up: bool,
    out: &'a mut Effects,
    confirmed: F,
}

impl<F: FnMut(EntryId, Bytes, &mut Effects)> WriterEffects for EffectTranslator<'_, F> {
    fn push(&mut self, effect: WriterEffect) {
        match effect {
            WriterEffect::Send(mut op) => {
                op.bytes.set_caught_up(self.is_caught_up);
                self.out.push(Effect::Append { bookie: self.ensemble.at(op.slot).clone(), op });
            }
            WriterEffect::Confirmed { entry, bytes, .. } => {
                let view =
                    EntryView::parse(bytes, self.digest).expect("a confirmed entry has the bytes that were sent");
                (self.confirmed)(entry, view.payload(), self.out);
            }
            WriterEffect::ChangeEnsemble(change) => {
                let work = Work::ReplaceBookies(self.ensemble.failed_slots(&change));
                self.out.push(Effect::Run(Task { purpose: Purpose::Ensemble(self.ledger), work }));
            }
            WriterEffect::SendLac(lac) => {
                let work = Work::SendExplicitLac(self.ensemble.lac_broadcast(lac));
                self.out.push(Effect::Run(Task { purpose: Purpose::Cleanup, work }));
            }
            WriterEffect::Failed { .. } | WriterEffect::Seal { .. } => {}
        }
    }
}

fn never_confirms(entry: EntryId, _: Bytes, _: &mut Effects) {
    unreachable!("entry {entry} is confirmed without an answer");
}

impl std::fmt::Debug for Appender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Appender").field("ledger", &self.ledger()).finish_non_exhaustive()
    }
}
