//! Table tests of recovery: given what the bookies of the last ensemble hold, where does the ledger end?
//!
//! A bookie is described by these words:
//! - `3`: holds entry 3.
//! - `3X`: held entry 3, which is now corrupt.
//! - `3D`: may have held entry 3 and later entries.
//! - `3B`: returns entry 3 with a wrong byte.
//! - `L3`: has the explicit LAC 3.
//! - `?`: is unreachable.
//! - `h`: hangs and never answers.
//! - `u`: has lost its state.
//! - `w`: cannot write.
//! - `l`: fails the first fence request and answers afterwards.
//!
//! Entry n has the LAC n-2 in its header, and each entry adds 10 bytes to the ledger. The outcome is described by:
//! - `lost 3`: entry 3 stays in the ledger although it cannot be read.
//! - `b<3`: entry 3 is written to bookie b, which did not hold it; `b<<3`: it is written to the replacement of b.
//! - `end 3 40`: the ledger ends at entry 3 with 40 bytes.
//! - `fence b`, `read b 3`, `bad b`, `write b 3`: recovery fails because of that response from bookie b.

use std::collections::VecDeque;

use bookkeeper_proto::{
    BookieError, DigestType, Digester, EntryBuf, EntryHeader, EntryId, Fenced, LedgerId, MasterKey,
};
use bytes::Bytes;

use super::{Recovery, RecoveryEffect, RecoveryError, RecoveryEvent};
use crate::Quorums;

const LEDGER: LedgerId = LedgerId(7);

#[test]
fn one_bookie() {
    let check = |bookie, expected| check((1, 1, 1), 0, [bookie], expected);
    check("", "end -1 0");
    check("0", "end 0 10");
    check("0 1 2 3", "end 3 40");
    // An entry after a gap was never acknowledged, because entries are confirmed in order.
    check("0 1 3", "end 1 20");
    check("0 1 2 3 L3", "end 3 40");
    // An explicit LAC confirms entry 3, so its absence is a loss and not the end of the ledger.
    check("0 1 2 L3", "read a 3");
    check("?", "fence a");
}

#[test]
fn only_a_proven_missing_entry_ends_the_ledger() {
    let check = |bookie, expected| check((1, 1, 1), 0, [bookie], expected);
    check("0 1 2B 3", "bad a");
    check("0X 1 2 3 L2", "end 3 40");
    check("u", "read a 0");
    check("0 1 u", "read a 0");
}

/// The ledger's length is that of the last readable entry.
#[test]
fn an_entry_lost_on_all_bookies_stays_in_the_ledger() {
    let one = |bookie, expected| check((1, 1, 1), 0, [bookie], expected);
    one("0 1 2X", "lost 2 end 2 20");
    one("0 1 2X 3X", "lost 2 lost 3 end 3 20");
    one("0 1 2X 3", "lost 2 end 3 40");
    one("0X", "lost 0 end 0 0");
    one("0 1 2D", "lost 2 end 2 20");
    one("0 1X 2D", "lost 1 lost 2 end 2 10");
    one("0D", "lost 0 end 0 0");
    let two = |bookies: [&str; 2], expected| check((2, 2, 1), 0, bookies, expected);
    two(["0 1", "0 1 2X"], "lost 2 end 2 20");
    two(["0 1 2D", "0 1 2D"], "lost 2 end 2 20");
    two(["0 1 2D", "0 1 2X 3"], "lost 2 a<3 lost 4 end 4 40");
    two(["0 1 2X", "0 1 ?"], "fence b");
}

#[test]
fn one_entry_needs_both_of_two() {
    let check = |bookies: [&str; 2], expected| check((2, 2, 2), 0, bookies, expected);
    check(["0 1 2", "0 1 2"], "end 2 30");
    check(["0 1 2", "0 1"], "b<2 end 2 30");
    // Entry 2 was not acknowledged, so keeping it is harmless but not required. (Here the first bookie of the write set
    // answers first.)
    check(["0 1", "0 1 2"], "end 1 20");
    check(["0 1", "0 2"], "end 0 10");
    check(["0 1 2", "0 1X 2"], "b<1 end 2 30");
    check(["0 1 2", "0 1B 2"], "b<1 end 2 30");
    check(["0 1 2", "0 1 w"], "b<2 write b 2");
    // One fenced bookie is enough, because no add can get two acks. One proof of absence is enough too: entry 2 cannot
    // have had both.
    check(["0 1", "?"], "b<0 write b 0");
    check(["", "?"], "end -1 0");
    check(["", "0X"], "end -1 0");
    check(["?", "?"], "fence a");
}

#[test]
fn one_ack_of_two_may_be_anywhere() {
    let check = |bookies: [&str; 2], expected| check((2, 2, 1), 0, bookies, expected);
    check(["0 1 2", "0 1"], "b<2 end 2 30");
    check(["0 1", "?"], "fence b");
    check(["0 1 2", "0 1 w"], "b<2 end 2 30");
    check(["0 1 2", "0 1 2X"], "b<2 end 2 30");
}

#[test]
fn striped_over_three() {
    // Write sets: 0 on a b, 1 on b c, 2 on c a, 3 on a b.
    let check = |bookies: [&str; 3], expected| check((3, 2, 2), 0, bookies, expected);
    check(["0 2 3", "0 1 3", "1 2"], "end 3 40");
    check(["0 2 3", "0 1", "1 2"], "b<3 end 3 40");
    check(["0 3", "0 1 3", "1"], "end 1 20");
    check(["0 2 3", "0 1 3", "?"], "c<2 write c 2");
    check(["0 2", "?", "?"], "fence b");
}

#[test]
fn two_of_three() {
    let check = |bookies: [&str; 3], expected| check((3, 3, 2), 0, bookies, expected);
    check(["0 1", "0 1", "?"], "c<0 c<1 end 1 20");
    check(["0", "0 1", ""], "c<0 c<1 a<1 end 1 20");
    // Two of three bookies lack entry 1, so it does not matter whether the third holds it.
    check(["0 1", "0", ""], "c<0 end 0 10");
    check(["0 1X", "0", "0"], "end 0 10");
    check(["0 1X", "0", "?"], "c<0 read a 1");
}

#[test]
fn later_segments_start_after_the_confirmed_entries() {
    let check = |bookie, expected| check((1, 1, 1), 5, [bookie], expected);
    check("5 6", "end 6 70");
    // This segment is empty, so the end is in the previous one (served by the same bookie here).
    check("4", "end 4 50");
    check("", "read a 4");
}

#[test]
fn bookies_that_refuse_recovered_entries_are_replaced() {
    let check = |bookies: [&str; 2], spares, expected| check_with_spares((2, 2, 2), 0, bookies, spares, expected);
    check(["0 1", "?"], 1, "b<0 b<<0 b<<1 end 1 20");
    check(["0 1 2", "0 1 w"], 1, "b<2 b<<2 end 2 30");
    // Entries that the writer sent to b no longer count: its replacement must have them.
    check(["0 1 2 3", "0 1 3 w"], 1, "b<2 b<<2 b<<3 end 3 40");
    check_with_spares((3, 3, 2), 0, ["0", "?", "w"], 1, "b<0 c<0 b<<0 end 0 10");
}

#[test]
fn recovery_does_not_wait_for_a_bookie_that_hangs() {
    let check = |bookies: [&str; 3], expected| check((3, 3, 2), 0, bookies, expected);
    check(["0 1", "0 1", "h"], "c<0 c<1 end 1 20");
    check(["h", "0 1", "0"], "a<0 c<1 a<1 end 1 20");
    check(["", "h", ""], "end -1 0");
}

/// Bookie c does not know yet that the ledger is fenced, so its lack of an entry proves nothing: it would still accept
/// the entry from the writer, which already has the ack of a.
#[test]
fn only_a_fenced_bookie_proves_an_absence() {
    check((3, 3, 2), 0, ["0 1", "0", "l"], "c<0 end 0 10");
    check((3, 3, 2), 0, ["0 1X", "0", "0 l"], "end 0 10");
}

#[track_caller]
fn check<const N: usize>(quorums: (u32, u32, u32), last_segment_at: i64, bookies: [&str; N], expected: &str) {
    check_with_spares(quorums, last_segment_at, bookies, 0, expected);
}

#[track_caller]
fn check_with_spares<const N: usize>(
    (ensemble, write, ack): (u32, u32, u32),
    last_segment_at: i64,
    bookies: [&str; N],
    mut spares: usize,
    expected: &str,
) {
    let mut is_replaced = [false; N];
    let quorums = Quorums::new(ensemble, write, ack).expect("quorums of a test");
    let mut bookies: Vec<FakeBookie> = bookies.iter().map(|words| FakeBookie::parse(words)).collect();
    let mut first_effects = Vec::new();
    let key = MasterKey::from_password(b"");
    let mut recovery = Recovery::new(LEDGER, quorums, EntryId(last_segment_at), digester(), key, &mut first_effects);
    let mut todo = VecDeque::from(first_effects);
    let mut log = Vec::new();
    while let Some(effect) = todo.pop_front() {
        let event = match effect {
            RecoveryEffect::Fence { bookie, .. } | RecoveryEffect::Read { bookie, .. } if bookies[bookie].hangs => {
                continue;
            }
            RecoveryEffect::Fence { bookie, .. } => RecoveryEvent::Fenced { bookie, result: bookies[bookie].fence() },
            RecoveryEffect::Read { bookie, entry, fence } => {
                let fenced = fence.map_or(Ok(()), |_| bookies[bookie].fence().map(drop));
                RecoveryEvent::Read { bookie, entry, result: fenced.and_then(|()| bookies[bookie].read(entry)) }
            }
            RecoveryEffect::Replace { bookie, .. } => {
                let is_found = spares > 0;
                spares -= usize::from(is_found);
                is_replaced[bookie] |= is_found;
                RecoveryEvent::Replaced { bookie, is_found }
            }
            RecoveryEffect::Add { bookie, op } if is_replaced[bookie] => {
                log.push(format!("{}<<{}", name(bookie), op.entry));
                RecoveryEvent::Added { bookie, entry: op.entry, result: Ok(()) }
            }
            RecoveryEffect::Add { bookie, op } => {
                assert!(op.recovery, "a fenced bookie takes recovery adds only");
                assert_eq!(op.bytes.to_bytes(), entry_bytes(op.entry.0), "entries are copied byte for byte");
                if !bookies[bookie].entries.contains(&op.entry.0) {
                    log.push(format!("{}<{}", name(bookie), op.entry));
                }
                if bookies[bookie].hangs {
                    continue;
                }
                RecoveryEvent::Added { bookie, entry: op.entry, result: bookies[bookie].add(op.entry) }
            }
            RecoveryEffect::Lost { entry, .. } => {
                log.push(format!("lost {entry}"));
                continue;
            }
            RecoveryEffect::Close { last_entry, length } => {
                log.push(format!("end {last_entry} {length}"));
                continue;
            }
            RecoveryEffect::Fail(error) => {
                log.push(show(&error));
                continue;
            }
        };
        let mut out = Vec::new();
        recovery.on_event(event, &mut out);
        todo.extend(out);
    }
    assert_eq!(log.join(" "), expected);
}

#[derive(Default)]
struct FakeBookie {
    entries: Vec<i64>,
    unreadable: Vec<i64>,
    doubtful_from: Option<i64>,
    wrong: Vec<i64>,
    explicit_lac: Option<i64>,
    silent: bool,
    hangs: bool,
    lost_state: bool,
    read_only: bool,
    /// Number of fence requests that fail before one succeeds.
    fences_to_fail: usize,
    is_fenced: bool,
}

impl FakeBookie {
    fn parse(words: &str) -> FakeBookie {
        let mut bookie = FakeBookie::default();
        let number = |digits: &str| digits.parse().expect("an entry id");
        for word in words.split_whitespace() {
            match (word, word.chars().last()) {
                ("?", _) => bookie.silent = true,
                ("h", _) => bookie.hangs = true,
                ("u", _) => bookie.lost_state = true,
                ("w", _) => bookie.read_only = true,
                ("l", _) => bookie.fences_to_fail = 1,
                (_, Some('X')) => bookie.unreadable.push(number(&word[..1])),
                (_, Some('D')) => bookie.doubtful_from = Some(number(&word[..1])),
                (_, Some('B')) => bookie.wrong.push(number(&word[..1])),
                (_, _) if word.starts_with('L') => bookie.explicit_lac = Some(number(&word[1..])),
                _ => bookie.entries.push(number(word)),
            }
        }
        bookie
    }

    fn fence(&mut self) -> Result<Fenced, BookieError> {
        if self.silent || self.fences_to_fail > 0 {
            self.fences_to_fail = self.fences_to_fail.saturating_sub(1);
            return Err(BookieError::Gone { ledger: LEDGER });
        }
        self.is_fenced = true;
        let last = self.entries.iter().max();
        let from_headers = last.map_or(-1, |last| lac_in(*last));
        Ok(Fenced {
            last_add_confirmed: EntryId(from_headers.max(self.explicit_lac.unwrap_or(-1))),
            last_entry: last.map(|last| entry_bytes(*last)),
        })
    }

    fn read(&self, entry: EntryId) -> Result<Bytes, BookieError> {
        if self.silent {
            return Err(BookieError::Gone { ledger: LEDGER });
        }
        assert!(self.is_fenced, "recovery reads from a bookie that is not fenced");
        if self.lost_state {
            return Err(BookieError::UnknownLedgerState { ledger: LEDGER, detail: "folder lost".into() });
        }
        if self.unreadable.contains(&entry.0) {
            let (file, detail) = ("segment".into(), "checksum".into());
            return Err(BookieError::Corrupt { ledger: LEDGER, entry, file, offset: 0, detail });
        }
        if self.wrong.contains(&entry.0) {
            let mut bytes = entry_bytes(entry.0).to_vec();
            bytes[40] ^= 1;
            return Ok(bytes.into());
        }
        if self.entries.contains(&entry.0) {
            return Ok(entry_bytes(entry.0));
        }
        if self.doubtful_from.is_some_and(|from| entry.0 >= from) {
            return Err(BookieError::InDoubt { ledger: LEDGER, entry, file: "segment".into(), offset: 0 });
        }
        Err(BookieError::NoEntry { ledger: LEDGER, entry })
    }

    fn add(&mut self, entry: EntryId) -> Result<(), BookieError> {
        if self.silent || self.read_only {
            return Err(BookieError::ReadOnly { ledger: LEDGER, reason: "test".into() });
        }
        self.entries.push(entry.0);
        Ok(())
    }
}

fn show(error: &RecoveryError) -> String {
    match error {
        RecoveryError::Fence { bookie, .. } => format!("fence {}", name(*bookie)),
        RecoveryError::Read { bookie, entry, .. } => format!("read {} {entry}", name(*bookie)),
        RecoveryError::BadEntry { bookie, .. } => format!("bad {}", name(*bookie)),
        RecoveryError::Rewrite { bookie, entry, .. } => format!("write {} {entry}", name(*bookie)),
    }
}

fn name(bookie: usize) -> char {
    char::from(b'a' + bookie as u8)
}

fn digester() -> Digester {
    Digester::new(DigestType::Crc32c, b"")
}

fn lac_in(entry: i64) -> i64 {
    (entry - 2).max(-1)
}

fn entry_bytes(entry: i64) -> Bytes {
    let header = EntryHeader {
        ledger: LEDGER,
        entry: EntryId(entry),
        last_add_confirmed: EntryId(lac_in(entry)),
        length: (entry as u64 + 1) * 10,
    };
    let payload = Bytes::from(vec![b'0' + entry as u8; 10]);
    let payload_crc = crc32c::crc32c(&payload);
    EntryBuf::new(&header, &digester(), b"", payload, payload_crc).to_bytes()
}

#[test]
fn duplicate_and_late_responses_are_ignored() {
    let quorums = Quorums::new(3, 3, 2).expect("valid");
    let mut out = Vec::new();
    let mut recovery = Recovery::new(LEDGER, quorums, EntryId(0), digester(), MasterKey::from_password(b""), &mut out);
    out.clear();
    let fenced = |bookie| RecoveryEvent::Fenced {
        bookie,
        result: Ok(Fenced { last_add_confirmed: EntryId::NONE, last_entry: None }),
    };
    recovery.on_event(fenced(0), &mut out);
    recovery.on_event(fenced(0), &mut out);
    assert!(out.is_empty(), "one bookie that answers twice is one bookie: {out:?}");
    recovery.on_event(fenced(1), &mut out);
    assert_eq!(out.len(), 3, "covered: reads entry 0 from all: {out:?}");
    out.clear();
    let read = |entry| RecoveryEvent::Read { bookie: 0, entry: EntryId(entry), result: Ok(entry_bytes(entry)) };
    recovery.on_event(fenced(2), &mut out);
    recovery.on_event(read(5), &mut out);
    let added = RecoveryEvent::Added { bookie: 0, entry: EntryId(0), result: Ok(()) };
    recovery.on_event(added, &mut out);
    assert!(out.is_empty(), "{out:?}");
}
