//! Corrupt ranges of the log, and the ledgers whose records they may have held.
//!
//! Each commit carries a *trail*: a list of the ledgers that the preceding commits wrote to. When a commit is lost, the
//! next intact commit therefore shows which ledgers may have lost records, and all other ledgers are known to be
//! unaffected.

use bookkeeper_proto::LedgerId;

use crate::format::LedgerHash;
use crate::state::COUNTER_LEDGER;

/// A range of a segment whose content can no longer be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CorruptRange {
    /// The start of the range in the file, in bytes.
    pub(crate) offset: u64,
    /// The length of the range, in bytes.
    pub(crate) len: u64,
    /// The ledgers whose records the range may have held.
    pub(crate) suspects: SuspectLedgers,
    pub(crate) content: CorruptContent,
}

/// What a corrupt range held, as far as an intact record head shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CorruptContent {
    Anything,
    /// Exactly one entry.
    Entry,
    /// A record that is not an entry.
    State,
}

impl CorruptRange {
    /// Creates a range of unknown content.
    pub(crate) fn unknown(offset: u64, len: u64, suspects: SuspectLedgers) -> CorruptRange {
        CorruptRange { offset, len, suspects, content: CorruptContent::Anything }
    }

    /// Whether the range is certain to have held one entry of this ledger.
    pub(crate) fn was_entry_of(&self, ledger: LedgerId) -> bool {
        self.content == CorruptContent::Entry
            && matches!(&self.suspects, SuspectLedgers::Only(ledgers) if ledgers.as_slice() == [ledger])
    }
}

/// The ledgers whose records a corrupt range may have held.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SuspectLedgers {
    Any,
    /// Any ledger whose id has this hash.
    WithHash(LedgerHash),
    /// Only these ledgers, sorted.
    Only(Vec<LedgerId>),
}

impl SuspectLedgers {
    /// No ledger, for example because the operator has accepted the loss of the range.
    pub(crate) const NONE: SuspectLedgers = SuspectLedgers::Only(Vec::new());

    pub(crate) fn include(&self, ledger: LedgerId) -> bool {
        match self {
            SuspectLedgers::Any => true,
            SuspectLedgers::WithHash(hash) => LedgerHash::from(ledger) == *hash,
            SuspectLedgers::Only(ledgers) => ledgers.binary_search(&ledger).is_ok(),
        }
    }

    /// Narrows the set to the ledgers whose id has this hash.
    pub(crate) fn with_hash(mut self, hash: LedgerHash) -> SuspectLedgers {
        if let SuspectLedgers::Only(ledgers) = &mut self {
            ledgers.retain(|ledger| LedgerHash::from(*ledger) == hash);
            return self;
        }
        SuspectLedgers::WithHash(hash)
    }

    /// Removes a ledger whose records are no longer needed. Returns whether it was listed.
    pub(crate) fn remove(&mut self, ledger: LedgerId) -> bool {
        let SuspectLedgers::Only(ledgers) = self else { return false };
        let before = ledgers.len();
        ledgers.retain(|suspect| *suspect != ledger);
        ledgers.len() < before
    }
}

/// The ledgers that the most recent commits wrote to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Trail {
    /// Sorted and unique, each with the sequence number of the last commit that wrote to it.
    ledgers: Vec<(LedgerId, u64)>,
    /// Pairs that have not been merged into `ledgers` yet, in arrival order and possibly with duplicates.
    new: Vec<(LedgerId, u64)>,
    /// Every ledger that was written by a commit with this sequence number or a higher one is in `ledgers` or `new`.
    complete_from: u64,
}

/// How many commits back a trail reaches. If more consecutive commits are lost, any ledger may be affected.
const REACH_COMMITS: u64 = 256;
/// The number of ledgers that every trail may list. Longer commits may list more.
const MIN_LISTED: usize = 32;
/// Bytes of a commit for each ledger that its trail may list: a trail costs at most 1/64 of a long commit.
const BYTES_PER_LISTED: usize = 1024;
const MAX_LISTED: usize = 1024;
/// The encoded size of one listed ledger, in bytes.
const LISTED_LEN: usize = 16;

impl Trail {
    /// Creates an empty trail for a log whose next commit has this sequence number.
    pub(crate) fn starting_at(sequence: u64) -> Trail {
        Trail { ledgers: Vec::new(), new: Vec::new(), complete_from: sequence }
    }

    /// Records that the commit `sequence`, which must be the newest so far, wrote to the ledger.
    pub(crate) fn note(&mut self, ledger: LedgerId, sequence: u64) {
        match self.ledgers.binary_search_by_key(&ledger, |(known, _)| *known) {
            Ok(at) => self.ledgers[at].1 = sequence,
            Err(_) if ledger == COUNTER_LEDGER => {}
            Err(_) => self.new.push((ledger, sequence)),
        }
    }

    /// The maximum length of a trail's body in a commit with `record_bytes` of other records.
    pub(crate) fn max_len(record_bytes: usize) -> usize {
        8 + Self::max_listed(record_bytes) * LISTED_LEN
    }

    fn max_listed(record_bytes: usize) -> usize {
        (record_bytes / BYTES_PER_LISTED).clamp(MIN_LISTED, MAX_LISTED)
    }

    /// Encodes the trail for the commit `sequence`, which has `record_bytes` of other records. The oldest ledgers that
    /// do not fit are dropped.
    ///
    /// Layout, little-endian: the sequence number from which the trail is complete (u64), then for each ledger its id
    /// (i64) and sequence number (u64).
    pub(crate) fn encode(&mut self, sequence: u64, record_bytes: usize) -> Vec<u8> {
        self.merge_new();
        let reach = sequence.saturating_sub(REACH_COMMITS);
        if self.complete_from < reach {
            self.complete_from = reach;
            self.ledgers.retain(|(_, written)| *written >= reach);
        }
        self.keep_newest(Self::max_listed(record_bytes));
        let mut bytes = Vec::with_capacity(8 + self.ledgers.len() * LISTED_LEN);
        bytes.extend_from_slice(&self.complete_from.to_le_bytes());
        for (ledger, written) in &self.ledgers {
            bytes.extend_from_slice(&ledger.0.to_le_bytes());
            bytes.extend_from_slice(&written.to_le_bytes());
        }
        bytes
    }

    /// Drops the ledgers that no trail would list, to bound memory while scanning many commits. Call it only between
    /// two commits.
    pub(crate) fn forget_surplus(&mut self) {
        if self.ledgers.len() + self.new.len() > 3 * MAX_LISTED {
            self.merge_new();
            self.keep_newest(MAX_LISTED);
        }
    }

    fn merge_new(&mut self) {
        if self.new.is_empty() {
            return;
        }
        self.ledgers.append(&mut self.new);
        // The stable sort is fast on input that is mostly sorted.
        self.ledgers.sort_by_key(|(ledger, written)| (*ledger, std::cmp::Reverse(*written)));
        self.ledgers.dedup_by_key(|(ledger, _)| *ledger);
    }

    fn keep_newest(&mut self, max: usize) {
        if self.ledgers.len() > max {
            let mut written: Vec<u64> = self.ledgers.iter().map(|(_, written)| *written).collect();
            let (_, newest_left_out, _) = written.select_nth_unstable_by(max, |a, b| b.cmp(a));
            let from = *newest_left_out + 1;
            self.complete_from = self.complete_from.max(from);
            self.ledgers.retain(|(_, written)| *written >= from);
        }
    }

    /// Returns `None` if the bytes are not a trail.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Trail> {
        let (complete_from, listed) = bytes.split_first_chunk()?;
        let (listed, []) = listed.as_chunks::<LISTED_LEN>() else { return None };
        let word = |bytes: &[u8]| u64::from_le_bytes(std::array::from_fn(|i| bytes[i]));
        let ledger = |bytes: &[u8; LISTED_LEN]| (LedgerId(word(bytes) as i64), word(&bytes[8..]));
        let mut trail = Trail::starting_at(u64::from_le_bytes(*complete_from));
        trail.new.extend(listed.iter().map(ledger));
        trail.merge_new();
        Some(trail)
    }

    /// Returns the ledgers that the commits from this sequence number on wrote to.
    pub(crate) fn suspects_since(&self, sequence: u64) -> SuspectLedgers {
        if sequence < self.complete_from {
            return SuspectLedgers::Any;
        }
        let written_since = self.ledgers.iter().chain(&self.new).filter(|(_, written)| *written >= sequence);
        let mut ledgers: Vec<LedgerId> = written_since.map(|(ledger, _)| *ledger).collect();
        ledgers.sort_unstable();
        ledgers.dedup();
        SuspectLedgers::Only(ledgers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(ledgers: &[i64]) -> SuspectLedgers {
        SuspectLedgers::Only(ledgers.iter().copied().map(LedgerId).collect())
    }

    /// Returns the trail as read back from disk after one commit per ledger, starting with commit 1.
    fn after(ledgers: &[i64], record_bytes: usize) -> Trail {
        let mut trail = Trail::starting_at(1);
        for (i, ledger) in ledgers.iter().enumerate() {
            trail.note(LedgerId(*ledger), i as u64 + 1);
        }
        let bytes = trail.encode(ledgers.len() as u64 + 1, record_bytes);
        assert!(bytes.len() <= Trail::max_len(record_bytes));
        let decoded = Trail::decode(&bytes).expect("just encoded");
        assert_eq!(decoded, trail);
        decoded
    }

    #[test]
    fn the_trail_lists_ledgers_written_since_a_commit() {
        let trail = after(&[7, 8, 7, 9, 8], 0);
        let cases: [(u64, &[i64]); 6] =
            [(1, &[7, 8, 9]), (2, &[7, 8, 9]), (3, &[7, 8, 9]), (4, &[8, 9]), (5, &[8]), (6, &[])];
        for (since, expected) in cases {
            assert_eq!(trail.suspects_since(since), only(expected), "{since}");
        }
        assert_eq!(trail.suspects_since(0), SuspectLedgers::Any, "nothing is known of what came before");
    }

    #[test]
    fn a_truncated_trail_suspects_every_ledger() {
        let many: Vec<i64> = (0..40).collect();
        let trail = after(&many, 0);
        assert_eq!(trail.suspects_since(8), SuspectLedgers::Any);
        assert_eq!(trail.suspects_since(9), only(&many[8..]));
        let longer = after(&many, 40 << 10);
        assert_eq!(longer.suspects_since(1), only(&many), "a long commit has space for more ledgers");
        let long_ago: Vec<i64> = [1].into_iter().chain([2; 300]).collect();
        let trail = after(&long_ago, 0);
        assert_eq!(trail.suspects_since(45), SuspectLedgers::Any);
        assert_eq!(trail.suspects_since(46), only(&[2]));
    }

    #[test]
    fn several_ledgers_of_one_commit_are_forgotten_together() {
        let mut trail = Trail::starting_at(1);
        for ledger in 0..40 {
            trail.note(LedgerId(ledger), 1);
        }
        trail.note(LedgerId(50), 2);
        let trail = Trail::decode(&trail.encode(3, 0)).expect("just encoded");
        assert_eq!(trail.suspects_since(1), SuspectLedgers::Any);
        assert_eq!(trail.suspects_since(2), only(&[50]));
    }

    #[test]
    fn malformed_bytes_are_not_a_trail() {
        for bad in [&[][..], &[1; 7], &[0; 9], &[0; 23]] {
            assert_eq!(Trail::decode(bad), None, "{bad:?}");
        }
        let empty = Trail::decode(&[0; 8]).expect("an empty list");
        assert_eq!(empty.suspects_since(0), only(&[]));
        assert!(!SuspectLedgers::NONE.include(LedgerId(0)) && SuspectLedgers::Any.include(LedgerId(0)));
        let hash = LedgerHash::from(LedgerId(3));
        assert_eq!(only(&[2, 3, 4]).with_hash(hash), only(&[3]));
        let alike = SuspectLedgers::Any.with_hash(hash);
        assert!(alike.include(LedgerId(3)) && !alike.include(LedgerId(4)));
        let mut suspects = only(&[3, 4]);
        assert!(suspects.remove(LedgerId(3)) && !suspects.remove(LedgerId(5)));
        assert_eq!(suspects, only(&[4]));
    }
}
