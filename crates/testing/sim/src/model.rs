//! The model of what one topic has acknowledged so far, and the invariants checked against it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use managed_ledger::Position;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::invariant::{InvariantError, ensure_invariant};

/// The model of one topic: all requests made to it and their results.
///
/// An add is identified by its number, which is the token that it is sent with and is also in its payload. An entry
/// found after a crash can therefore be matched to its add.
#[derive(Clone, Debug)]
pub struct Model {
    topic: u32,
    adds: Vec<Add>,
    /// The token, position and message index of the last confirmed add.
    last_added: Option<(u64, Position, u64)>,
    cursors: BTreeMap<String, Cursor>,
    exists: bool,
    deleting: bool,
}

/// An acknowledgement of the messages in `bits` of one add and, if it is cumulative, of everything before that add.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckedBits {
    pub token: u64,
    pub bits: u64,
    pub cumulative: bool,
}

impl AckedBits {
    fn through(token: u64, bits: u64) -> AckedBits {
        AckedBits { token, bits, cumulative: true }
    }
}

/// One add.
#[derive(Clone, Debug)]
struct Add {
    len: usize,
    messages: u32,
    outcome: Outcome,
}

/// Whether the entry of an add must, may or must not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The entry may or may not exist: the add has no response yet, or its outcome is unknown.
    Unknown,
    /// The entry was confirmed, or was read after a crash. It must stay at this position until every cursor has
    /// acknowledged it.
    Present(Position),
    /// The entry was rejected, was missing after a crash, or was consumed and trimmed. It must never appear.
    Absent,
}

/// The model of one cursor. Acknowledged messages are stored as bits by their index in the entry.
#[derive(Clone, Debug)]
struct Cursor {
    state: Existence,
    /// Adds up to and including this one precede the cursor's start, so nothing is guaranteed about them.
    skips_to: Option<u64>,
    /// The messages whose acknowledgement was sent, by the token of their add.
    acks_sent: BTreeMap<u64, u64>,
    /// The messages whose acknowledgement must survive a crash, by the token of their add.
    durable: BTreeMap<u64, u64>,
}

/// Whether a cursor exists. That is unknown while it is being created or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Existence {
    Unknown,
    Exists,
    Gone,
}

/// An entry as a reader saw it.
#[derive(Clone, Debug)]
pub struct ObservedEntry {
    pub position: Position,
    pub payload: Bytes,
    /// Index of the entry's last message.
    pub index: Option<u64>,
}

/// The messages that a recovered cursor would deliver. Positions that are not listed are acknowledged.
#[derive(Clone, Debug, Default)]
pub struct SeenCursor {
    /// By position, bits of the messages that would be delivered.
    pub unacked: BTreeMap<Position, u64>,
}

impl Model {
    /// Creates an empty model.
    pub fn new(topic: u32) -> Model {
        Model { topic, adds: Vec::new(), last_added: None, cursors: BTreeMap::new(), exists: false, deleting: false }
    }

    /// Returns the number of adds so far.
    pub fn add_count(&self) -> u64 {
        self.adds.len() as u64
    }

    /// A new add of `messages` messages; returns its token and payload.
    pub fn new_add(&mut self, len: usize, messages: u32) -> (u64, Bytes) {
        let token = self.adds.len() as u64;
        self.adds.push(Add { len, messages, outcome: Outcome::Unknown });
        (token, self.payload(token))
    }

    /// Returns the payload of an add: topic, token, and pseudo-random bytes derived from them, so that any corruption
    /// is detected.
    fn payload(&self, token: u64) -> Bytes {
        let len = self.adds[token as usize].len.max(12);
        let mut bytes = vec![0; len];
        bytes[..4].copy_from_slice(&self.topic.to_be_bytes());
        bytes[4..12].copy_from_slice(&token.to_be_bytes());
        SmallRng::seed_from_u64(token << 8 | u64::from(self.topic)).fill_bytes(&mut bytes[12..]);
        bytes.into()
    }

    /// Records that an add was confirmed, and checks its order.
    pub fn added(&mut self, token: u64, position: Position, index: u64) -> Result<(), InvariantError> {
        let add = &mut self.adds[token as usize];
        ensure_invariant!(
            add.outcome == Outcome::Unknown,
            "add {token} confirmed at {position} after {:?}",
            add.outcome
        );
        if let Some((last, last_position, last_index)) = self.last_added {
            ensure_invariant!(
                token > last && position > last_position && index >= last_index + u64::from(add.messages),
                "add {token} confirmed at {position}, index {index}, after add {last} at {last_position}, index {last_index}"
            );
        }
        add.outcome = Outcome::Present(position);
        self.last_added = Some((token, position, index));
        Ok(())
    }

    /// Records that an add failed with an error that says it was not written.
    pub fn refused(&mut self, token: u64) -> Result<(), InvariantError> {
        let add = &mut self.adds[token as usize];
        ensure_invariant!(add.outcome == Outcome::Unknown, "add {token} refused after {:?}", add.outcome);
        add.outcome = Outcome::Absent;
        Ok(())
    }

    /// Records a request to create a cursor. `start` is the position before its first entry, as far as that is known.
    pub fn creating_cursor(&mut self, name: &str, start: Position) {
        let skips_to = self.last_token_at(start);
        let cursor =
            Cursor { state: Existence::Unknown, skips_to, acks_sent: BTreeMap::new(), durable: BTreeMap::new() };
        self.cursors.insert(name.to_owned(), cursor);
    }

    /// Records that a cursor was created, and starts after `start`.
    pub fn created_cursor(&mut self, name: &str, start: Position) {
        let before = self.last_token_at(start);
        if let Some(cursor) = self.cursors.get_mut(name) {
            cursor.state = Existence::Exists;
            cursor.skips_to = cursor.skips_to.max(before);
        }
    }

    /// Returns the last add that is known to be stored at or before this position.
    pub fn last_token_at(&self, position: Position) -> Option<u64> {
        let before = |add: &Add| matches!(add.outcome, Outcome::Present(at) if at <= position);
        self.adds.iter().rposition(before).map(|token| token as u64)
    }

    /// Records a request to delete a cursor.
    pub fn deleting_cursor(&mut self, name: &str) {
        self.set_existence(name, Existence::Unknown);
    }

    /// Records that the deletion of a cursor was confirmed.
    pub fn deleted_cursor(&mut self, name: &str) {
        self.set_existence(name, Existence::Gone);
    }

    fn set_existence(&mut self, name: &str, state: Existence) {
        if let Some(cursor) = self.cursors.get_mut(name) {
            cursor.state = state;
        }
    }

    /// The token of a present entry.
    pub fn token_at(&self, position: Position) -> Option<u64> {
        self.adds.iter().position(|add| add.outcome == Outcome::Present(position)).map(|token| token as u64)
    }

    /// Returns the position and message count of every entry that must exist.
    pub fn present(&self) -> impl DoubleEndedIterator<Item = (Position, u32)> {
        self.adds.iter().filter_map(|add| match add.outcome {
            Outcome::Present(position) => Some((position, add.messages)),
            Outcome::Unknown | Outcome::Absent => None,
        })
    }

    /// Records that an acknowledgement was sent.
    pub fn acking(&mut self, cursor: &str, ack: &AckedBits) {
        self.merge(cursor, ack, |cursor| &mut cursor.acks_sent);
    }

    /// Records the receipt for an acknowledgement.
    pub fn acked(&mut self, cursor: &str, ack: &AckedBits) {
        self.merge(cursor, ack, |cursor| &mut cursor.durable);
    }

    fn merge(&mut self, cursor: &str, ack: &AckedBits, of: impl FnOnce(&mut Cursor) -> &mut BTreeMap<u64, u64>) {
        let before = if ack.cumulative { 0..ack.token } else { 0..0 };
        let all: Vec<(u64, u64)> = before.map(|token| (token, self.all_bits(token))).collect();
        let Some(cursor) = self.cursors.get_mut(cursor) else { return };
        let acked = of(cursor);
        for (token, bits) in all.into_iter().chain([(ack.token, ack.bits)]) {
            *acked.entry(token).or_default() |= bits;
        }
    }

    /// Records a request to seek, which revokes all acknowledgements after add `to`. Until the response, both the old
    /// and the new state are valid.
    pub fn seeking(&mut self, cursor: &str, to: u64) {
        if let Some(cursor) = self.cursors.get_mut(cursor) {
            cursor.durable.clear();
        }
        self.acking(cursor, &AckedBits::through(to, self.all_bits(to)));
    }

    /// Records that a seek was confirmed, so that exactly the entries up to add `to` are acknowledged.
    pub fn seek_confirmed(&mut self, cursor: &str, to: u64) {
        if let Some(cursor) = self.cursors.get_mut(cursor) {
            cursor.acks_sent.clear();
        }
        let through = AckedBits::through(to, self.all_bits(to));
        self.acking(cursor, &through);
        self.acked(cursor, &through);
    }

    /// Returns a mask with one bit for each message of an add.
    pub fn all_bits(&self, token: u64) -> u64 {
        (1 << self.adds[token as usize].messages) - 1
    }

    /// Records a request to delete the topic. Its cursors are deleted first, one by one.
    pub fn deleting(&mut self) {
        self.cursors.values_mut().for_each(|cursor| cursor.state = Existence::Unknown);
        self.deleting = true;
    }

    /// Records that the topic is deleted. None of its data may reappear.
    pub fn deleted(&mut self) {
        self.cursors.values_mut().for_each(|cursor| cursor.state = Existence::Gone);
        self.adds.iter_mut().for_each(|add| add.outcome = Outcome::Absent);
        self.last_added = None;
        self.exists = false;
        self.deleting = false;
    }

    /// Records that the topic was opened or created.
    pub fn opened(&mut self) {
        self.exists = true;
        self.deleting = false;
    }

    /// Records that the topic was not found, which is allowed only if it did not exist or was being deleted.
    pub fn not_found(&mut self) -> Result<(), InvariantError> {
        ensure_invariant!(!self.exists || self.deleting, "topic {} is lost", self.topic);
        self.deleted();
        Ok(())
    }

    /// Compares the entries read from the recovered topic with the model. Adds with an unknown outcome are settled by
    /// whether they were read.
    ///
    /// Returns the number of confirmed entries that were trimmed since the previous check.
    pub fn check_entries(&mut self, seen: &[ObservedEntry]) -> Result<u64, InvariantError> {
        let mut trimmed = 0;
        let mut found = BTreeMap::new();
        let mut last: Option<(u64, &ObservedEntry)> = None;
        for entry in seen {
            let token = self.recognise(entry)?;
            if let Some((last_token, last)) = last {
                let next_index = last.index.map(|index| index + u64::from(self.adds[token as usize].messages));
                ensure_invariant!(
                    token > last_token && entry.position > last.position && entry.index >= next_index,
                    "add {token} at {}, index {:?}, comes after add {last_token} at {}, index {:?}",
                    entry.position,
                    entry.index,
                    last.position,
                    last.index
                );
            }
            last = Some((token, entry));
            found.insert(token, entry.position);
        }
        for token in 0..self.add_count() {
            let outcome = self.adds[token as usize].outcome;
            let decided = match (outcome, found.get(&token)) {
                (Outcome::Unknown, Some(position)) => Outcome::Present(*position),
                (Outcome::Unknown, None) | (Outcome::Absent, None) => Outcome::Absent,
                (Outcome::Absent, Some(position)) => {
                    return Err(InvariantError(format!(
                        "add {token} was refused or lost, and is now seen at {position}"
                    )));
                }
                (Outcome::Present(position), Some(at)) => {
                    ensure_invariant!(position == *at, "add {token} moved from {position} to {at}");
                    outcome
                }
                (Outcome::Present(position), None) => {
                    self.may_be_trimmed(token, position, seen)?;
                    trimmed += 1;
                    Outcome::Absent
                }
            };
            self.adds[token as usize].outcome = decided;
        }
        Ok(trimmed)
    }

    /// Returns the token of the add that wrote an entry, and checks the entry's payload.
    fn recognise(&self, entry: &ObservedEntry) -> Result<u64, InvariantError> {
        let position = entry.position;
        ensure_invariant!(
            entry.payload.len() >= 12,
            "{} bytes at {position}: too short for any add that was sent",
            entry.payload.len()
        );
        let token = u64::from_be_bytes(entry.payload[4..12].try_into().expect("eight bytes"));
        ensure_invariant!(token < self.add_count(), "add {token} at {position} was never sent");
        ensure_invariant!(
            entry.payload == self.payload(token),
            "the bytes of add {token} at {position} are not what was sent"
        );
        Ok(token)
    }

    /// Checks that a missing confirmed entry was trimmed: it must precede all entries read, and every cursor must have
    /// acknowledged it.
    fn may_be_trimmed(&self, token: u64, position: Position, seen: &[ObservedEntry]) -> Result<(), InvariantError> {
        if let Some(first) = seen.first() {
            ensure_invariant!(position.ledger < first.position.ledger, "confirmed add {token} at {position} is lost");
        }
        let all = self.all_bits(token);
        for (name, cursor) in &self.cursors {
            if cursor.state == Existence::Exists && cursor.skips_to.is_none_or(|skipped| token > skipped) {
                let asked = cursor.acks_sent.get(&token).copied().unwrap_or(0);
                ensure_invariant!(
                    asked == all,
                    "confirmed add {token} at {position} is lost; cursor `{name}` never acknowledged it"
                );
            }
        }
        Ok(())
    }

    /// Compares the recovered cursors with the model. Call it after [`Model::check_entries`]. With `is_corrupt`, the
    /// stored cursor state may be corrupt, so messages may be redelivered, but still none may be skipped.
    pub fn check_cursors(
        &mut self,
        seen: &BTreeMap<String, SeenCursor>,
        entries: &[ObservedEntry],
        is_corrupt: bool,
    ) -> Result<(), InvariantError> {
        for name in seen.keys() {
            ensure_invariant!(self.cursors.contains_key(name), "cursor `{name}` was never created");
        }
        let tokens: Vec<(u64, Position)> = entries
            .iter()
            .map(|entry| Ok((self.recognise(entry)?, entry.position)))
            .collect::<Result<_, InvariantError>>()?;
        let added = self.add_count();
        let bits: BTreeMap<u64, u64> = tokens.iter().map(|(token, _)| (*token, self.all_bits(*token))).collect();
        for (name, cursor) in &mut self.cursors {
            let Some(recovered) = seen.get(name) else {
                ensure_invariant!(cursor.state != Existence::Exists, "cursor `{name}` is lost");
                cursor.state = Existence::Gone;
                continue;
            };
            ensure_invariant!(cursor.state != Existence::Gone, "deleted cursor `{name}` is back");
            if cursor.state == Existence::Unknown {
                // Entries may have been trimmed between the request and the moment it took effect.
                let first = tokens.first().map_or(added, |(token, _)| *token);
                cursor.skips_to = cursor.skips_to.max(first.checked_sub(1));
            }
            cursor.state = Existence::Exists;
            for (token, position) in &tokens {
                if cursor.skips_to.is_some_and(|skipped| *token <= skipped) {
                    continue;
                }
                let all = bits[token];
                let acked = all & !recovered.unacked.get(position).copied().unwrap_or(0);
                let durable = cursor.durable.get(token).copied().unwrap_or(0);
                let asked = cursor.acks_sent.get(token).copied().unwrap_or(0);
                ensure_invariant!(
                    is_corrupt || durable & !acked == 0,
                    "cursor `{name}` would deliver add {token} at {position} again: {durable:b} acknowledged with a receipt, {acked:b} recovered"
                );
                ensure_invariant!(
                    acked & !asked == 0,
                    "cursor `{name}` skips add {token} at {position}: {asked:b} acknowledged, {acked:b} recovered"
                );
                // Recovered acknowledgements are on the disk, so they must stay durable.
                if acked != 0 {
                    cursor.durable.insert(*token, acked);
                }
            }
        }
        Ok(())
    }

    /// Names of the cursors that exist.
    pub fn cursors(&self) -> BTreeSet<String> {
        let existing = self.cursors.iter().filter(|(_, cursor)| cursor.state == Existence::Exists);
        existing.map(|(name, _)| name.clone()).collect()
    }
}
