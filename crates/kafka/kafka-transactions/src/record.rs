//! The records of a partition of `__transaction_state`. The last value of each key is the state.
//!
//! Numbers are big-endian, and a *text* is a `u32` length followed by UTF-8. A key begins with its `u16` kind. Kafka and
//! Kafka-on-Pulsar use kind 0, and their records are ignored. A value begins with its version, the byte 1.
//!
//! | Kind | Rest of the key | Rest of the value |
//! |---|---|---|
//! | `0x4801` | | The [`Counter`]: `u32` number, `u64` reserved |
//! | `0x4802` | The transactional id, UTF-8 | The [`IdState`] as below; a tombstone when the id has expired |
//!
//! | Field | Encoding |
//! |---|---|
//! | producer, previous producer | `i64` id and `i16` epoch each; -1 and -1 for none |
//! | owner | text, empty for none |
//! | timeout, time of the last change | `u32` and `u64` milliseconds |
//! | status | `u8`: 0 empty, 1 ongoing, 2 committing, 3 aborting, 4 committed, 5 aborted |
//! | transaction, for status 1 to 3 | `u64` sequence, `i64` producer id, `u64` start, `u32` number of participants |
//! | each participant | `u8` 0 for messages or 1 for offsets, and the topic as text |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, TryGetError};

use crate::state::{IdState, Outcome, Participant, Producer, Status, Transaction};

const COUNTER_KEY: u16 = 0x4801;
const ID_KEY: u16 = 0x4802;
const VERSION: u8 = 1;

const NO_PRODUCER: Producer = Producer { id: -1, epoch: -1 };

/// One record of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    Counter(Counter),
    /// The state of a transactional id; `None` when it has expired.
    Id(Arc<str>, Option<IdState>),
}

/// The source of a coordinator's producer ids and transaction ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counter {
    /// Identifies this log among all that the cluster ever had. It is below [`Counter::NUMBERS`].
    pub number: u32,
    /// Sequences from this one on have not been used.
    pub reserved: u64,
}

/// The state that the records of a log add up to.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    /// `None` in a new log.
    pub counter: Option<Counter>,
    pub ids: BTreeMap<Arc<str>, IdState>,
}

/// Why a record cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("a record of the transaction log ends within its fields")]
    Truncated,
    #[error("a record of the transaction log has version {0}, which only a later release can read")]
    Version(u8),
    #[error("a record of the transaction log has an invalid {0}")]
    Invalid(&'static str),
}

impl From<TryGetError> for FormatError {
    fn from(_: TryGetError) -> Self {
        FormatError::Truncated
    }
}

impl Counter {
    /// How many logs a cluster can have over its lifetime.
    pub const NUMBERS: u32 = 1 << 19;
}

impl Stored {
    pub fn apply(&mut self, record: Record) {
        match record {
            Record::Counter(counter) => self.counter = Some(counter),
            Record::Id(id, Some(state)) => drop(self.ids.insert(id, state)),
            Record::Id(id, None) => drop(self.ids.remove(&id)),
        }
    }
}

impl Record {
    /// Returns the key and the value, which is `None` for a tombstone.
    pub fn encode(&self) -> (Bytes, Option<Bytes>) {
        let mut value = vec![VERSION];
        match self {
            Record::Counter(Counter { number, reserved }) => {
                value.put_u32(*number);
                value.put_u64(*reserved);
                (COUNTER_KEY.to_be_bytes().to_vec().into(), Some(value.into()))
            }
            Record::Id(id, state) => {
                let value = state.as_ref().map(|state| {
                    put_state(&mut value, state);
                    value.into()
                });
                ([&ID_KEY.to_be_bytes(), id.as_bytes()].concat().into(), value)
            }
        }
    }

    /// Returns `None` for a record of another kind.
    pub fn decode(mut key: &[u8], value: Option<&[u8]>) -> Result<Option<Record>, FormatError> {
        Ok(match (key.try_get_u16()?, value) {
            (COUNTER_KEY, Some(value)) => {
                let mut value = after_version(value)?;
                let counter = Counter { number: value.try_get_u32()?, reserved: value.try_get_u64()? };
                let is_valid = counter.number < Counter::NUMBERS && counter.reserved < 1 << 42;
                Some(Record::Counter(is_valid.then_some(counter).ok_or(FormatError::Invalid("counter"))?))
            }
            (ID_KEY, value) => {
                let state = value.map(|value| get_state(&mut after_version(value)?)).transpose()?;
                Some(Record::Id(text(key)?, state))
            }
            (_, _) => None,
        })
    }
}

fn put_state(out: &mut Vec<u8>, state: &IdState) {
    for producer in [state.producer, state.previous.unwrap_or(NO_PRODUCER)] {
        out.put_i64(producer.id);
        out.put_i16(producer.epoch);
    }
    put_text(out, state.owner.as_deref().unwrap_or_default());
    out.put_u32(state.timeout_ms);
    out.put_u64(state.updated_ms);
    out.put_u8(match state.status {
        Status::Empty => 0,
        Status::Ongoing(_) => 1,
        Status::Ending(_, Outcome::Committed) => 2,
        Status::Ending(_, Outcome::Aborted) => 3,
        Status::Ended(Outcome::Committed) => 4,
        Status::Ended(Outcome::Aborted) => 5,
    });
    let Some(transaction) = state.status.transaction() else { return };
    out.put_u64(transaction.sequence);
    out.put_i64(transaction.producer_id);
    out.put_u64(transaction.started_ms);
    out.put_u32(transaction.participants.len() as u32);
    for participant in &transaction.participants {
        out.put_u8(u8::from(matches!(participant, Participant::Offsets(_))));
        put_text(out, participant.topic());
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_u32(text.len() as u32);
    out.put_slice(text.as_bytes());
}

fn after_version(mut value: &[u8]) -> Result<&[u8], FormatError> {
    match value.try_get_u8()? {
        VERSION => Ok(value),
        version => Err(FormatError::Version(version)),
    }
}

fn get_state(input: &mut &[u8]) -> Result<IdState, FormatError> {
    let mut producer = || Ok::<_, FormatError>(Producer { id: input.try_get_i64()?, epoch: input.try_get_i16()? });
    let (producer, previous) = (producer()?, Some(producer()?).filter(|previous| *previous != NO_PRODUCER));
    let owner = Some(get_text(input)?).filter(|owner| !owner.is_empty());
    let (timeout_ms, updated_ms) = (input.try_get_u32()?, input.try_get_u64()?);
    let status = match input.try_get_u8()? {
        0 => Status::Empty,
        1 => Status::Ongoing(get_transaction(input)?),
        2 => Status::Ending(get_transaction(input)?, Outcome::Committed),
        3 => Status::Ending(get_transaction(input)?, Outcome::Aborted),
        4 => Status::Ended(Outcome::Committed),
        5 => Status::Ended(Outcome::Aborted),
        _ => return Err(FormatError::Invalid("status")),
    };
    Ok(IdState { producer, previous, owner, timeout_ms, updated_ms, status })
}

fn get_transaction(input: &mut &[u8]) -> Result<Transaction, FormatError> {
    let (sequence, producer_id, started_ms) = (input.try_get_u64()?, input.try_get_i64()?, input.try_get_u64()?);
    let mut participants = BTreeSet::new();
    for _ in 0..input.try_get_u32()? {
        participants.insert(match input.try_get_u8()? {
            0 => Participant::Messages(get_text(input)?),
            1 => Participant::Offsets(get_text(input)?),
            _ => return Err(FormatError::Invalid("participant")),
        });
    }
    Ok(Transaction { sequence, producer_id, started_ms, participants })
}

fn get_text(input: &mut &[u8]) -> Result<Arc<str>, FormatError> {
    let len = input.try_get_u32()? as usize;
    text(input.split_off(..len).ok_or(FormatError::Truncated)?)
}

fn text(bytes: &[u8]) -> Result<Arc<str>, FormatError> {
    std::str::from_utf8(bytes).map(Arc::from).map_err(|_| FormatError::Invalid("name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let hex = hex.replace(' ', "");
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    #[test]
    fn stored_form_is_stable() {
        let participants = [Participant::Messages("t".into()), Participant::Offsets("o".into())].into();
        let transaction = Transaction { sequence: 9, producer_id: 7, started_ms: 5, participants };
        let state = IdState {
            producer: Producer { id: 7, epoch: 2 },
            previous: None,
            owner: Some("me".into()),
            timeout_ms: 60_000,
            updated_ms: 6,
            status: Status::Ending(transaction, Outcome::Committed),
        };
        let ending = "01 0000000000000007 0002 ffffffffffffffff ffff 00000002 6d65 0000ea60 0000000000000006 02 \
                      0000000000000009 0000000000000007 0000000000000005 00000002 00 00000001 74 01 00000001 6f";
        for (record, key, value) in [
            (Record::Counter(Counter { number: 3, reserved: 4096 }), "4801", Some("01 00000003 0000000000001000")),
            (Record::Id("id".into(), Some(state)), "4802 6964", Some(ending)),
            (Record::Id("id".into(), None), "4802 6964", None),
        ] {
            let (key, value) = (bytes(key), value.map(bytes));
            assert_eq!(record.encode(), (key.clone().into(), value.clone().map(Bytes::from)));
            assert_eq!(Record::decode(&key, value.as_deref()), Ok(Some(record)));
            let value = value.unwrap_or_default();
            for len in 0..value.len() {
                assert_eq!(Record::decode(&key, Some(&value[..len])), Err(FormatError::Truncated));
            }
        }
    }

    #[test]
    fn other_kinds_are_ignored_and_later_versions_are_refused() {
        assert_eq!(Record::decode(&bytes("0000 0002 6964"), Some(b"anything")), Ok(None));
        assert_eq!(Record::decode(&bytes("4802 6964"), Some(&[2])), Err(FormatError::Version(2)));
    }
}
