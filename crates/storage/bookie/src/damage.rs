//! Corrupt ranges of the log, and the ledgers whose records they may have held.
//!
//! Each commit carries a *trail*: a list of the ledgers that the preceding commits wrote to. When a commit is lost, the
//! next intact commit therefore shows which ledgers may have lost records, and all other ledgers are known to be
//! unaffected.

use bookkeeper_proto::LedgerId;

use crate::format::LedgerHash;
use crate::state::NUMBER_KEEPER;

/// A range of a segment whose content can no longer be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DamagedRange {
    /// The start of the range in the file, in bytes.
    pub(crate) offset: u64,
    /// The length of the range, in bytes.
    pub(crate) len: u64,
    pub(crate) suspects: Suspects,
    pub(crate) content: Content,
}

/// What a corrupt range held, as far as an intact record head shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Anything,
    /// Exactly one entry.
    Entry,
    /// A record that is not an entry.
    State,
}

impl DamagedRange {
    /// Creates a range of unknown content.
    pub(crate) fn unknown(offset: u64, len: u64, suspects: Suspects) -> DamagedRange {
        DamagedRange { offset, len, suspects, content: Content::Anything }
    }

    /// Whether the range is certain to have held one entry of this ledger.
    pub(crate) fn was_entry_of(&self, ledger: LedgerId) -> bool {
        self.content == Content::Entry
            && matches!(&self.suspects, Suspects::Only(ledgers) if ledgers.as_slice() == [ledger])
    }
}

/// The ledgers whose records a corrupt range may have held.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Suspects {
    Anybody,
    /// Any ledger whose id has this hash.
    Like(LedgerHash),
    /// Only these ledgers, sorted.
    Only(Vec<LedgerId>),
}

impl Suspects {
    /// No ledger, for example because the operator has accepted the loss of the range.
    pub(crate) const NOBODY: Suspects = Suspects::Only(Vec::new());

    pub(crate) fn include(&self, ledger: LedgerId) -> bool {
        match self {
            Suspects::Anybody => true,
            Suspects::Like(hash) => LedgerHash::from(ledger) == *hash,
            Suspects::Only(ledgers) => ledgers.binary_search(&ledger).is_ok(),
        }
    }

    /// Narrows the set to the ledgers whose id has this hash.
    pub(crate) fn like(mut self, hash: LedgerHash) -> Suspects {
        if let Suspects::Only(ledgers) = &mut self {
            ledgers.retain(|ledger| LedgerHash::from(*ledger) == hash);
            return self;
        }
        Suspects::Like(hash)
    }

    /// Removes a ledger whose records are no longer needed. Returns whether it was listed.
    pub(crate) fn strike(&mut self, ledger: LedgerId) -> bool {
        let Suspects::Only(ledgers) = self else { return false };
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
            Err(_) if ledger == NUMBER_KEEPER => {}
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
        self.sort_in();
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
            self.sort_in();
            self.keep_newest(MAX_LISTED);
        }
    }

    fn sort_in(&mut self) {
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
        trail.sort_in();
        Some(trail)
    }

    /// Returns the ledgers that the commits from this sequence number on wrote to.
    pub(crate) fn suspects_since(&self, sequence: u64) -> Suspects {
        if sequence < self.complete_from {
            return Suspects::Anybody;
        }
        let written_since = self.ledgers.iter().chain(&self.new).filter(|(_, written)| *written >= sequence);
        let mut ledgers: Vec<LedgerId> = written_since.map(|(ledger, _)| *ledger).collect();
        ledgers.sort_unstable();
        ledgers.dedup();
        Suspects::Only(ledgers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(ledgers: &[i64]) -> Suspects {
        Suspects::Only(ledgers.iter().copied().map(LedgerId).collect())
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
    fn the_trail_names_who_wrote_since() {
        let trail = after(&[7, 8, 7, 9, 8], 0);
        let cases: [(u64, &[i64]); 6] =
            [(1, &[7, 8, 9]), (2, &[7, 8, 9]), (3, &[7, 8, 9]), (4, &[8, 9]), (5, &[8]), (6, &[])];
        for (since, expected) in cases {
            assert_eq!(trail.suspects_since(since), only(expected), "{since}");
        }
        assert_eq!(trail.suspects_since(0), Suspects::Anybody, "nothing is known of what came before");
    }

    #[test]
    fn a_trail_that_had_to_forget_says_so() {
        let many: Vec<i64> = (0..40).collect();
        let trail = after(&many, 0);
        assert_eq!(trail.suspects_since(8), Suspects::Anybody);
        assert_eq!(trail.suspects_since(9), only(&many[8..]));
        let longer = after(&many, 40 << 10);
        assert_eq!(longer.suspects_since(1), only(&many), "a long commit has space for more ledgers");
        let long_ago: Vec<i64> = [1].into_iter().chain([2; 300]).collect();
        let trail = after(&long_ago, 0);
        assert_eq!(trail.suspects_since(45), Suspects::Anybody);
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
        assert_eq!(trail.suspects_since(1), Suspects::Anybody);
        assert_eq!(trail.suspects_since(2), only(&[50]));
    }

    #[test]
    fn other_bytes_are_no_trail() {
        for bad in [&[][..], &[1; 7], &[0; 9], &[0; 23]] {
            assert_eq!(Trail::decode(bad), None, "{bad:?}");
        }
        let nobody = Trail::decode(&[0; 8]).expect("an empty list");
        assert_eq!(nobody.suspects_since(0), only(&[]));
        assert!(!Suspects::NOBODY.include(LedgerId(0)) && Suspects::Anybody.include(LedgerId(0)));
        let hash = LedgerHash::from(LedgerId(3));
        assert_eq!(only(&[2, 3, 4]).like(hash), only(&[3]));
        let alike = Suspects::Anybody.like(hash);
        assert!(alike.include(LedgerId(3)) && !alike.include(LedgerId(4)));
        let mut suspects = only(&[3, 4]);
        assert!(suspects.strike(LedgerId(3)) && !suspects.strike(LedgerId(5)));
        assert_eq!(suspects, only(&[4]));
    }
}
