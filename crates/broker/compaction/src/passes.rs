//! The passes: which message of each key is the newest, then everything that stays.
//!
//! Two, because values may be far larger than memory, and places of messages are not. If even those of all keys are, the first pass is
//! made several times, each time for a share of the keys.

use bytes::Bytes;
use pulsar_proto::MessageId;
use rustc_hash::FxHashMap;

use crate::entry;
use crate::walk::{Key, Keyed, Kind, Place, Walk};

/// What the owner of a topic has decided.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// `topicCompactionRetainNullKey`: messages without a key stay. Otherwise they go.
    pub retain_keyless: bool,
    /// How many keys one pass remembers; each takes up to [`BYTES_PER_KEY`].
    pub keys_per_pass: usize,
    /// Batches that are larger once decompressed stay whole.
    pub max_batch_bytes: usize,
}

/// What the first pass holds in memory for a key, at worst: while its table grows by half, the old one is still there.
pub const BYTES_PER_KEY: usize = 90;

/// Topics with more keys than so many passes remember are not compacted.
pub const MAX_PASSES: usize = 64;

/// Why there is no compacted ledger this time. The topic is as it was.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CompactionError {
    #[error("the topic has too many keys: there is memory for about {max_keys}")]
    TooManyKeys { max_keys: usize },
    #[error("the topic has too many messages: there is memory for {max_messages}")]
    TooManyMessages { max_messages: u64 },
    #[error("entry {at} was read after {last}")]
    OutOfOrder { at: MessageId, last: MessageId },
    #[error("{first} entries up to {first_last:?} were read the first time, {now} up to {now_last:?} later")]
    Changed { first: u64, first_last: Option<MessageId>, now: u64, now_last: Option<MessageId> },
}

/// Sees every entry and remembers the newest message of each key.
///
/// What to give it: the entries of the last compacted ledger, then those of the topic behind them.
#[derive(Debug)]
pub struct FirstPass {
    rules: Rules,
    walk: Walk,
    /// Of the keys in `share`.
    newest: FxHashMap<Key, Place>,
    share: Share,
    /// For later passes.
    shares: Vec<Share>,
    /// Of the passes before.
    stays: Places,
    seen: Option<Seen>,
}

/// How many entries there were, and which was the last.
type Seen = (u64, Option<MessageId>);

/// What comes after a first pass.
#[derive(Debug)]
pub enum Next {
    /// The same entries again, for other keys.
    Again(FirstPass),
    Second(SecondPass),
}

impl FirstPass {
    pub fn new(rules: Rules) -> Self {
        FirstPass {
            rules,
            walk: Walk::new(rules),
            newest: FxHashMap::default(),
            share: Share::ALL,
            shares: Vec::new(),
            stays: Places::default(),
            seen: None,
        }
    }

    /// `block`: the entry as it is stored, with or without what the broker wrote in front of it.
    pub fn see(&mut self, at: MessageId, block: &Bytes) -> Result<(), CompactionError> {
        let (newest, share) = (&mut self.newest, self.share);
        self.walk.next(at, block, |Keyed { key, place, kind }| {
            let key = Key::of(key);
            match kind {
                _ if !share.has(key) => {}
                Kind::Value => drop(newest.insert(key, place)),
                Kind::Tombstone => drop(newest.remove(&key)),
                Kind::Beginning => {}
            }
            true
        })?;
        let keys_per_pass = self.rules.keys_per_pass;
        while self.newest.len() + self.walk.chunks().len() > keys_per_pass {
            let Some(others) = self.share.halve() else {
                return Err(CompactionError::TooManyKeys { max_keys: keys_per_pass * MAX_PASSES });
            };
            self.shares.push(others);
            let share = self.share;
            self.newest.retain(|key, _| share.has(*key));
        }
        // The places take no more than the keys.
        let max_messages = (keys_per_pass * BYTES_PER_KEY) as u64 * 8;
        if self.walk.messages() > max_messages {
            return Err(CompactionError::TooManyMessages { max_messages });
        }
        Ok(())
    }

    /// Everything was seen; now it must come once more, the same entries in the same order.
    ///
    /// # Errors
    /// [`CompactionError::Changed`]
    pub fn finish(mut self) -> Result<Next, CompactionError> {
        let seen = self.walk.seen();
        check_same(self.seen.unwrap_or(seen), seen)?;
        self.newest.drain().for_each(|(_, place)| self.stays.add(place));
        // Their last chunks lie behind the entries seen, so what there is of them is still needed.
        self.walk.chunks().places().for_each(|place| self.stays.add(place));
        Ok(match self.shares.pop() {
            Some(share) => Next::Again(FirstPass { walk: Walk::new(self.rules), share, seen: Some(seen), ..self }),
            None => Next::Second(SecondPass { walk: Walk::new(self.rules), stays: self.stays, seen }),
        })
    }
}

/// Sees the entries for the last time and gives out what stays.
#[derive(Debug)]
pub struct SecondPass {
    walk: Walk,
    stays: Places,
    seen: Seen,
}

/// What compaction did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// The last entry seen; `None`: there was none.
    pub last: Option<MessageId>,
    pub removed_messages: u64,
}

impl SecondPass {
    /// The entry to append to the compacted ledger, if anything of `block` stays.
    pub fn see(&mut self, at: MessageId, block: &Bytes) -> Result<Option<Bytes>, CompactionError> {
        let stays = &self.stays;
        let left = self.walk.next(at, block, |message| match message.kind {
            Kind::Value | Kind::Beginning => stays.has(message.place),
            Kind::Tombstone => false,
        })?;
        Ok(left.map(|block| entry::encode(&at, &block)))
    }

    /// Only after this may the compacted ledger take the place of what was read.
    ///
    /// # Errors
    /// [`CompactionError::Changed`]: an entry was missing this time, so what was given out is not the whole.
    pub fn finish(self) -> Result<Summary, CompactionError> {
        let seen = self.walk.seen();
        check_same(self.seen, seen)?;
        Ok(Summary { last: seen.1, removed_messages: self.walk.removed() })
    }
}

/// Both came in order, and nothing is written between old entries: the same number and the same end are the same entries.
fn check_same((first, first_last): Seen, (now, now_last): Seen) -> Result<(), CompactionError> {
    if (first, first_last) == (now, now_last) {
        return Ok(());
    }
    Err(CompactionError::Changed { first, first_last, now, now_last })
}

/// The keys whose hash has these lowest bits.
#[derive(Debug, Clone, Copy)]
struct Share {
    bits: u64,
    mask: u64,
}

impl Share {
    const ALL: Share = Share { bits: 0, mask: 0 };

    fn has(self, Key([low, _]): Key) -> bool {
        low & self.mask == self.bits
    }

    /// Keeps half of it and gives back the other one, unless it is as small as it may be.
    fn halve(&mut self) -> Option<Share> {
        let bit = self.mask + 1;
        if bit >= MAX_PASSES as u64 {
            return None;
        }
        self.mask |= bit;
        Some(Share { bits: self.bits | bit, mask: self.mask })
    }
}

/// A set of messages, a bit for each.
#[derive(Debug, Default)]
struct Places(Vec<u64>);

impl Places {
    fn add(&mut self, Place(number): Place) {
        let word = (number / 64) as usize;
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (number % 64);
    }

    fn has(&self, Place(number): Place) -> bool {
        self.0.get((number / 64) as usize).is_some_and(|word| word >> (number % 64) & 1 == 1)
    }
}
