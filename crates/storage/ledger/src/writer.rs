use std::collections::VecDeque;

use bookkeeper_proto::wire::LacBlob;
use bookkeeper_proto::{
    AddDone, AddOp, BookieError, Digester, EntryBuf, EntryHeader, EntryId, LedgerId, LedgerMetadata, MasterKey, Remedy,
    Seat,
};
use bytes::Bytes;

use self::members::Members;
use crate::ExplicitLac;

mod members;
#[cfg(test)]
mod tests;

/// How many bookies hold a ledger, and how many of them each entry.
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

    pub fn of(metadata: &LedgerMetadata) -> Option<Quorums> {
        Quorums::new(metadata.ensemble_size, metadata.write_quorum, metadata.ack_quorum)
    }

    pub fn ensemble(self) -> usize {
        self.ensemble as usize
    }

    pub fn write(self) -> usize {
        self.write as usize
    }

    pub fn ack(self) -> usize {
        self.ack as usize
    }

    /// The bookies, as indexes in the ensemble, that an entry is written to.
    pub fn write_set(self, entry: EntryId) -> impl Iterator<Item = usize> + Clone {
        let (ensemble, first) = (self.ensemble(), entry.0.rem_euclid(i64::from(self.ensemble)) as usize);
        (0..self.write()).map(move |i| (first + i) % ensemble)
    }
}

/// Decides when an entry of one ledger counts as written.
///
/// Entries get their ids in the order of [`add`](Self::add), are sent to their write set, and are confirmed in that order,
/// each by `ack` different bookies, none after fencing or after a failure. The last confirmed id (LAC) rides in every entry's
/// header, so that readers and recovery learn it.
///
/// A bookie that fails leaves its place vacant, at once or when it has to ([`OnFailure`]), and counts for nothing from then on. The
/// writer asks for a successor, which gets every entry that is not confirmed yet; until the metadata name it nothing is confirmed, so
/// that it misses nothing of its part of the ledger. If there is nobody, the others go on as long as each entry finds its ack quorum.
///
/// Else the writer ends: it asks to be sealed at its LAC. Adds that failed have an unknown outcome until
/// [`Ledgers::close`](crate::Ledgers::close) returned for the effect [`WriterEffect::Seal`]; from then on they are certainly
/// not in the ledger and may be added to another one.
/// Source: BookKeeper protocol, "Ensemble change".
pub struct LedgerWriter {
    ledger: LedgerId,
    key: MasterKey,
    digester: Digester,
    quorums: Quorums,
    on_failure: OnFailure,
    state: State,
    members: Members,
    /// What the last bookie that failed said, or the one whose answer ended the writer.
    cause: Option<Box<BookieError>>,
    /// Sent and not yet confirmed, in the order of their ids.
    pending: VecDeque<PendingAdd>,
    next_entry: EntryId,
    /// Payload bytes up to the last entry sent.
    sent_length: u64,
    last_confirmed: EntryId,
    /// The LAC that bookies have been sent, with an entry or by itself.
    told_lac: EntryId,
    /// Payload bytes up to the last entry confirmed.
    confirmed_length: u64,
}

/// What a bookie's failure leads to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnFailure {
    /// The ledger ends behind what is confirmed: there is no other bookie.
    Seal,
    /// A successor is asked for.
    Replace,
    /// The bookie keeps its place until an entry finds no ack quorum without it, or it takes no writes any more: a short failure leaves
    /// a few entries with fewer replicas, and the ensemble as it was (`delayEnsembleChange`).
    ReplaceWhenNeeded,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Open,
    /// Takes no more adds and waits for the pending ones, to seal the ledger behind them.
    Closing,
    /// Has asked to be sealed, after `Closing` or after a failure.
    Sealing,
    /// Somebody else recovers the ledger and decides where it ends.
    Fenced,
}

struct PendingAdd {
    entry: EntryId,
    /// One bit per position in the ensemble: a bookie that answers twice is one ack.
    acked_by: u64,
    /// The same for bookies that have failed it and kept their place.
    failed_by: u64,
    /// For successors; `None` if there will be none.
    again: Option<EntryBuf>,
    length_after: u64,
    owner: u64,
    /// The entry as the first bookie committed it.
    stored: Bytes,
}

/// What is to be added. The ledger's entry holds `prefix ++ payload`.
pub struct NewAdd<'a> {
    pub prefix: &'a [u8],
    pub payload: Bytes,
    /// CRC-32C of `payload`.
    pub payload_crc: u32,
    /// Comes back in the effects about this entry, and in the bookie's `AddDone`.
    pub owner: u64,
}

#[derive(Clone, Debug)]
pub enum WriterEvent {
    /// A bookie answered.
    Added { seat: Seat, entry: EntryId, result: Result<Bytes, BookieError> },
    /// The answer to [`WriterEffect::ChangeEnsemble`]: who took over which position, durable in the ledger's metadata. Positions
    /// that are not named stay vacant.
    EnsembleChanged { successors: Vec<(usize, Seat)> },
    /// The other answer: the metadata say that somebody else recovers or has closed the ledger.
    Superseded,
    /// Some time has passed: there may be successors for vacant positions now.
    Retry,
    /// Readers shall know of all that is confirmed, though no entry follows.
    TellLac,
    /// The ledger shall end after what is pending.
    Close,
}

#[derive(Clone, Debug)]
pub enum WriterEffect {
    /// Send the add to the bookie in its seat.
    Send(AddOp),
    /// The entry is written: it will be there for every reader of the ledger, for ever. `bytes` is the whole entry.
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
    /// Find successors and put them into the metadata. One at a time.
    ChangeEnsemble(EnsembleChange),
    /// Send this to all bookies of the ensemble. Nobody waits for their answers.
    TellLac(ExplicitLac),
    /// Nothing will be added or confirmed any more: close the ledger with these values. Comes once, after all else.
    Seal {
        last_entry: EntryId,
        length: u64,
    },
}

/// Takes a writer's effects, in their order.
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
        WriterEvent::Added { seat: done.seat, entry: done.entry, result: done.result }
    }
}

/// Positions in the ensemble that need another bookie from an entry on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EnsembleChange {
    pub first_entry: EntryId,
    pub positions: Vec<usize>,
    /// Then those who just failed are no successors.
    pub is_first_try: bool,
}

/// Why an add was not confirmed. It may be in the ledger nevertheless.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AddError {
    /// Another owner recovers the ledger; its recovery decides.
    #[error("ledger {ledger} was fenced by a new owner while entry {entry} was being added")]
    Fenced { ledger: LedgerId, entry: EntryId },
    /// Closing the ledger at the writer's LAC decides.
    #[error("outcome of adding entry {entry} to ledger {ledger} is unknown: a bookie failed")]
    OutcomeUnknown { ledger: LedgerId, entry: EntryId, source: BookieError },
}

impl AddError {
    pub fn remedy(&self) -> Remedy {
        match self {
            AddError::Fenced { .. } | AddError::OutcomeUnknown { .. } => Remedy::OutcomeUnknown,
        }
    }
}

/// An add that was never sent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("ledger {ledger} takes no more entries from this writer")]
pub struct NotOpen {
    pub ledger: LedgerId,
}

impl LedgerWriter {
    /// The writer of a ledger that was just created and has no entry yet.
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
            state: State::Open,
            members: Members::new(quorums),
            cause: None,
            pending: VecDeque::new(),
            next_entry: EntryId(0),
            sent_length: 0,
            last_confirmed: EntryId::NONE,
            told_lac: EntryId::NONE,
            confirmed_length: 0,
        }
    }

    pub fn ledger(&self) -> LedgerId {
        self.ledger
    }

    /// The id that the next add will get.
    pub fn next_entry(&self) -> EntryId {
        self.next_entry
    }

    /// LAC: up to here every entry is confirmed. [`EntryId::NONE`] at first.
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

    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    pub fn is_open(&self) -> bool {
        self.state == State::Open
    }

    pub fn is_fenced(&self) -> bool {
        self.state == State::Fenced
    }

    /// Why the writer ended before it was closed; `None`: it did not.
    pub fn failure(&self) -> Option<&BookieError> {
        self.cause.as_deref().filter(|_| matches!(self.state, State::Sealing | State::Fenced))
    }

    /// Gives back room that is kept for adds to come.
    pub fn shrink(&mut self) {
        self.pending.shrink_to_fit();
    }

    /// Whether entries are written to fewer bookies than they should be: [`WriterEvent::Retry`] is due now and then.
    pub fn has_vacancies(&self) -> bool {
        self.members.has_vacancies()
    }

    /// Gives an entry its id and sends it to its write set.
    ///
    /// # Errors
    /// [`NotOpen`]: nothing was sent; the entry belongs into another ledger.
    pub fn add(&mut self, add: NewAdd<'_>, out: &mut impl WriterEffects) -> Result<EntryId, NotOpen> {
        if self.state != State::Open {
            return Err(NotOpen { ledger: self.ledger });
        }
        let entry = self.next_entry;
        assert!(self.last_confirmed < entry, "entry {entry} of ledger {} is confirmed before it is sent", self.ledger);
        self.next_entry = entry.next();
        self.sent_length += (add.prefix.len() + add.payload.len()) as u64;
        self.told_lac = self.last_confirmed;
        let header = EntryHeader {
            ledger: self.ledger,
            entry,
            last_add_confirmed: self.last_confirmed,
            length: self.sent_length,
        };
        let bytes = EntryBuf::new(&header, &self.digester, add.prefix, add.payload, add.payload_crc);
        if self.pending.is_empty() {
            // Of many ledgers most never have more under way.
            self.pending.reserve_exact(1);
        }
        self.pending.push_back(PendingAdd {
            entry,
            acked_by: 0,
            failed_by: 0,
            again: (self.on_failure != OnFailure::Seal).then(|| bytes.clone()),
            length_after: self.sent_length,
            owner: add.owner,
            stored: Bytes::new(),
        });

        let (ledger, key, owner) = (self.ledger, self.key, add.owner);
        let mut seats = self.quorums.write_set(entry).filter_map(|position| self.members.seat_at(position));
        // None at all: successors are on their way, and get it from what is pending.
        if let Some(first) = seats.next() {
            let op = AddOp { ledger, entry, key, recovery: false, bytes, owner, seat: first };
            seats.for_each(|seat| out.push(WriterEffect::Send(AddOp { seat, ..op.clone() })));
            out.push(WriterEffect::Send(op));
        }
        Ok(entry)
    }

    pub fn on_event(&mut self, event: WriterEvent, out: &mut impl WriterEffects) {
        match (self.state, event) {
            (State::Open | State::Closing, WriterEvent::Added { seat, entry, result: Ok(stored) }) => {
                if let Some(position) = self.members.position_of(seat) {
                    self.acked(position, entry, stored);
                    self.confirm(out);
                }
            }
            // Also from a bookie that was replaced: whoever fenced it is about to fence the others.
            (State::Open | State::Closing, WriterEvent::Added { result: Err(BookieError::Fenced { .. }), .. })
            | (State::Open | State::Closing, WriterEvent::Superseded) => {
                self.state = State::Fenced;
                // Their fate is up to the new owner's recovery: "outcome unknown", never "not written".
                let ledger = self.ledger;
                self.cause = Some(Box::new(BookieError::Fenced { ledger }));
                self.fail_pending(|entry| AddError::Fenced { ledger, entry }, out);
            }
            (State::Open | State::Closing, WriterEvent::Added { seat, entry, result: Err(error) }) => {
                // Its place is vacant, or somebody else's, already.
                let Some(position) = self.members.position_of(seat) else { return };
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
                    self.find_successors(true, out);
                }
            }
            (State::Open | State::Closing, WriterEvent::EnsembleChanged { successors }) => {
                for (position, seat) in successors {
                    self.members.take_over(position, seat);
                    self.send_pending(position, seat, out);
                }
                // Entries that counted on those who left may need those, too, who had failed them.
                let needed = self.pending.iter().map(|add| self.needed(add)).fold(0, |all, some| all | some);
                self.vacate(needed);
                let failed_meanwhile = self.members.end_change();
                self.confirm(out);
                if failed_meanwhile {
                    self.find_successors(true, out);
                } else if !self.members.can_serve(self.quorums) {
                    let error = self.cause.take().map_or(BookieError::Gone { ledger: self.ledger }, |cause| *cause);
                    self.end(error, out);
                }
            }
            (State::Open | State::Closing, WriterEvent::Retry) => self.find_successors(false, out),
            (State::Open | State::Closing, WriterEvent::TellLac) => {
                if self.told_lac < self.last_confirmed {
                    self.told_lac = self.last_confirmed;
                    out.push(WriterEffect::TellLac(self.explicit_lac()));
                }
            }
            (State::Open, WriterEvent::Close) if self.pending.is_empty() => self.close(out),
            (State::Open, WriterEvent::Close) => self.state = State::Closing,
            // Asked already, or nothing left to close.
            (State::Closing | State::Sealing | State::Fenced, WriterEvent::Close) => {}
            // The end is decided, or decided by others who may already be past these entries: a late answer proves nothing.
            (
                State::Sealing | State::Fenced,
                WriterEvent::Added { .. }
                | WriterEvent::EnsembleChanged { .. }
                | WriterEvent::Superseded
                | WriterEvent::Retry
                | WriterEvent::TellLac,
            ) => {}
        }
    }

    /// Notes an ack. Those for confirmed entries, and from bookies outside of the write set, count for nothing.
    fn acked(&mut self, position: usize, entry: EntryId, stored: Bytes) {
        if let Some(place) = self.place_of(entry)
            && self.quorums.write_set(entry).any(|member| member == position)
        {
            let add = &mut self.pending[place];
            add.acked_by |= 1 << position;
            if add.stored.is_empty() {
                add.stored = stored;
            }
        }
    }

    /// Notes that a bookie lacks an entry. Returns the positions that have to be filled anew because of that.
    fn failed(&mut self, position: usize, entry: EntryId, error: &BookieError) -> u64 {
        let Some(place) = self.place_of(entry) else { return 0 };
        self.pending[place].failed_by |= 1 << position;
        let add = &self.pending[place];
        if matches!(error, BookieError::ReadOnly { .. }) { add.failed_by } else { self.needed(add) }
    }

    /// Where an entry stands among the pending ones. They have no gaps: it is the distance from the first one.
    fn place_of(&self, entry: EntryId) -> Option<usize> {
        let place = usize::try_from(entry.0 - self.last_confirmed.next().0).ok();
        place.filter(|place| *place < self.pending.len())
    }

    /// Who has failed an entry that finds no ack quorum without them.
    fn needed(&self, add: &PendingAdd) -> u64 {
        let may_ack =
            |position: &usize| add.failed_by & 1 << position == 0 && self.members.seat_at(*position).is_some();
        let finds_quorum = self.quorums.write_set(add.entry).filter(may_ack).count() >= self.quorums.ack();
        if finds_quorum { 0 } else { add.failed_by }
    }

    fn vacate(&mut self, positions: u64) {
        self.members.vacate(positions);
        // What they took is durable there, but from here on the metadata may name other bookies instead.
        for add in &mut self.pending {
            add.acked_by &= !positions;
            add.failed_by &= !positions;
        }
    }

    /// Confirms what is complete. Readers trust everything up to LAC, so a complete entry still waits for those before it.
    fn confirm(&mut self, out: &mut impl WriterEffects) {
        // A successor's part of the ledger begins behind the LAC of when it was asked for, and is complete only if it gets all.
        if self.members.is_changing() {
            return;
        }
        let complete = |add: &mut PendingAdd| add.acked_by.count_ones() >= self.quorums.ack;
        while let Some(add) = self.pending.pop_front_if(complete) {
            assert_eq!(add.entry, self.last_confirmed.next(), "ledger {} confirms out of order", self.ledger);
            self.last_confirmed = add.entry;
            self.confirmed_length = add.length_after;
            out.push(WriterEffect::Confirmed { entry: add.entry, owner: add.owner, bytes: add.stored });
        }
        if self.state == State::Closing && self.pending.is_empty() {
            self.close(out);
        }
    }

    fn find_successors(&mut self, is_first_try: bool, out: &mut impl WriterEffects) {
        if let Some(positions) = self.members.begin_change() {
            let first_entry = self.last_confirmed.next();
            out.push(WriterEffect::ChangeEnsemble(EnsembleChange { first_entry, positions, is_first_try }));
        }
    }

    fn send_pending(&self, position: usize, seat: Seat, out: &mut impl WriterEffects) {
        for add in &self.pending {
            if self.quorums.write_set(add.entry).any(|member| member == position) {
                let bytes = add.again.clone().expect("kept where bookies are replaced");
                let (ledger, key) = (self.ledger, self.key);
                let op = AddOp { ledger, entry: add.entry, key, recovery: false, bytes, owner: add.owner, seat };
                out.push(WriterEffect::Send(op));
            }
        }
    }

    fn explicit_lac(&self) -> ExplicitLac {
        let (ledger, key, lac) = (self.ledger, self.key, self.last_confirmed);
        ExplicitLac { ledger, key, lac, body: LacBlob { ledger, lac }.encode(&self.digester) }
    }

    /// Everything is confirmed.
    fn close(&mut self, out: &mut impl WriterEffects) {
        self.state = State::Sealing;
        self.cause = None;
        out.push(self.seal());
    }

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
        WriterEffect::Seal { last_entry: self.last_confirmed, length: self.confirmed_length }
    }
}
