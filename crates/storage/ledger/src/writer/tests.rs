//! Table tests of the writer. Three adds of 10, 20 and 30 bytes are pending on bookies a, b and c; each test states its
//! quorums.
//!
//! Input:
//! - `1a`: bookie a acks entry 1. With a suffix it returns an error: `1aF` fenced, `1aX` failed, `1aU` wrong key, `1aR`
//!   read-only.
//! - `b=d`: bookie d replaces b; `b=`: no replacement is found.
//! - `~b`: bookie b is slow, and there is a spare one.
//! - `&c`: entries also wait for bookie c; `&`: for none.
//! - `M`: another client has taken over the metadata; `R`: retry; `L`: send the LAC; `C`: close.
//!
//! Output:
//! - `+1`: entry 1 is confirmed; `!1`: fenced, outcome unknown; `?1`: a bookie failed, outcome unknown.
//! - `b@1`: a replacement for b is requested from entry 1 on; `1>d`: entry 1 is sent to bookie d.
//! - `L1`: the explicit LAC is 1; `S1:30`: seal at entry 1 with 30 bytes.

use bookkeeper_proto::{BookieError, DigestType, Digester, EnsembleSlotId, EntryId, EntryView, LedgerId, MasterKey};
use bytes::Bytes;

use super::{AddError, LedgerWriter, NewAdd, NotOpen, OnFailure, Quorums, WriterEffect, WriterEvent};

const LEDGER: LedgerId = LedgerId(7);

#[test]
fn one_bookie() {
    let check = |input, expected| check((1, 1, 1), input, expected);
    check("0a 1a 2a", "+0 +1 +2");
    check("2a 1a 0a", "+0 +1 +2");
    check("1a", "");
    check("0a 0a 0a 1a", "+0 +1");
    check("0a 1aF", "+0 !1 !2");
    check("0aF 0a 1a 2a", "!0 !1 !2");
    check("1a 0aF", "!0 !1 !2");
    check("0aX", "?0 ?1 ?2 S-1:0");
    check("0a 1aX 1a 2a", "+0 ?1 ?2 S0:10");
    check("1a 2a 0aX", "?0 ?1 ?2 S-1:0");
    check("0aX 1aX 2aX C", "?0 ?1 ?2 S-1:0");
    check("0a 1aX 2aF", "+0 ?1 ?2 S0:10");
    check("0a 1aF 2aX C", "+0 !1 !2");
    check("0b 0c", "");
    check("3a 0a", "+0");
}

#[test]
fn closing_waits_for_what_is_pending() {
    let check = |input, expected| check((1, 1, 1), input, expected);
    check("C 0a 1a 2a", "+0 +1 +2 S2:60");
    check("0a 1a 2a C", "+0 +1 +2 S2:60");
    check("0a C C 1a 2a C 2a", "+0 +1 +2 S2:60");
    check("C 0a 1aX", "+0 ?1 ?2 S0:10");
    check("C 0a 1aF 2a C", "+0 !1 !2");
}

#[test]
fn two_of_two_in_an_ensemble_of_three() {
    // Write sets: 0 on a b, 1 on b c, 2 on c a.
    let check = |input, expected| check((3, 2, 2), input, expected);
    check("0a 0b 1b 1c 2c 2a", "+0 +1 +2");
    check("0a 0a", "");
    check("0a 0c", "");
    check("1b 1c 2c 2a 0b 0a", "+0 +1 +2");
    check("1b 1c 0a", "");
    check("1b 1c 0a 0bF", "!0 !1 !2");
    check("0a 0b 1b 1cF 1c", "+0 !1 !2");
    check("0a 0b 2aX", "+0 ?1 ?2 S0:10");
}

#[test]
fn two_of_three() {
    let check = |input, expected| check((3, 3, 2), input, expected);
    check("0a 0c 1a 1b", "+0 +1");
    check("0a 0b 0c 0cF", "+0 !1 !2");
    check("0a 0b 0cX", "+0 ?1 ?2 S0:10");
    check("0a 1a 2a 0b 2b 1c C", "+0 +1 +2 S2:60");
}

#[test]
fn a_replacement_gets_all_unconfirmed_entries() {
    let check = |input, expected| check_replacing((2, 2, 2), input, expected);
    check("0a 0b 1a 1bX b=c 1c 2c 2a", "+0 b@1 1>c 2>c +1 +2");
    // Acks from b no longer count, because the metadata may already name c.
    check("0b 0a 1b 2bX 1a b=c 1c", "+0 b@1 1>c 2>c +1");
    check("0aX a=c 0a 0b 0c", "a@0 0>c 1>c 2>c +0");
    // The replacement fails too.
    check("0bX b=c 0cX b=d 0a 0d", "b@0 0>c 1>c 2>c b@0 0>d 1>d 2>d +0");
}

#[test]
fn nothing_is_confirmed_while_the_ensemble_changes() {
    let check = |input, expected| check_replacing((3, 3, 2), input, expected);
    check("0a 0bX 0c 1a 1c b=d 2a 2c", "b@0 0>d 1>d 2>d +0 +1 +2");
    check("0bX 0cX 1bX b=d c=e 0b 0a 0e", "b@0 0>d 1>d 2>d c@0 0>e 1>e 2>e +0");
    check("C 0bX 0a 0c 1a 1c 2a 2c b=d", "b@0 0>d 1>d 2>d +0 +1 +2 S2:60");
}

#[test]
fn without_a_replacement_an_ack_quorum_is_enough() {
    let check = |input, expected| check_replacing((3, 3, 2), input, expected);
    check("0b 1bX b= 0a 0c", "b@0 +0");
    check("0bX b= R b=d 0a 0d", "b@0 b@0 0>d 1>d 2>d +0");
    check("R 0a 0c R", "+0");
    check("0bX b= 0a 0c 1aX a=", "b@0 +0 a,b@1 ?1 ?2 S0:10");
    check_replacing((2, 2, 2), "0a 0b 1bX b=", "+0 b@1 ?1 ?2 S0:10");
    // Entry 1 is written only to b and c.
    check_replacing((3, 2, 1), "0bX b= 0a 1c 2c", "b@0 +0 +1 +2");
    check_replacing((3, 2, 2), "0bX b=", "b@0 ?0 ?1 ?2 S-1:0");
}

#[test]
fn a_delayed_ensemble_change_waits_until_an_entry_needs_it() {
    let check = |quorums, input, expected| check_with(OnFailure::ReplaceWhenNeeded, quorums, input, expected);
    check((3, 3, 2), "0bX 0a 0c 1a 1b R", "+0 +1");
    check((3, 3, 2), "0bX 0cX b=d 0a 0d", "b,c@0 0>d 1>d 2>d +0");
    check((3, 3, 2), "0a 0c 0bX 1bR", "+0 b@1");
    check((2, 2, 2), "0bX b=c 0a 0c", "b@0 0>c 1>c 2>c +0");
    // The failed bookie's acks still count for other entries.
    check((3, 3, 2), "0bX 1b 1a 0a 0c", "+0 +1");
    // Entry 0 relied on b and c; without them it needs a replacement for a.
    check((3, 3, 2), "0aX 1bX 1cX b=d a=e 0d 0e", "b,c@0 0>d 1>d 2>d a,c@0 0>e 1>e 2>e +0");
    check((3, 3, 2), "0aX 1bX 1cX b=d a=", "b,c@0 0>d 1>d 2>d a,c@0 ?0 ?1 ?2 S-1:0");
    check((3, 3, 2), "0bX 1aF", "!0 !1 !2");
}

#[test]
fn a_slow_bookie_is_replaced_like_a_failed_one() {
    check_replacing((2, 2, 2), "0a 0b 1a ~b 1b b=c 1c", "+0 b@1 1>c 2>c +1");
    check_replacing((2, 2, 2), "~b ~b b=c ~b 0a 0c", "b@0 0>c 1>c 2>c +0");
    // The spare bookie has disappeared in the meantime.
    check_replacing((2, 2, 2), "~b b=", "b@0 ?0 ?1 ?2 S-1:0");
    check((2, 2, 2), "~b 0a 0b", "+0");
    // A delayed ensemble change waits until the slow bookie holds up an entry.
    let delayed = |input, expected| check_with(OnFailure::ReplaceWhenNeeded, (3, 3, 2), input, expected);
    delayed("0a 0c 1a 1c 2a 2c ~b", "+0 +1 +2");
    delayed("0a ~a ~b", "b@0");
}

#[test]
fn entries_wait_for_a_lagging_bookie_until_it_answers_or_is_given_up() {
    let check = |input, expected| check_replacing((3, 3, 2), input, expected);
    check("&c 0a 0b 1a 1b", "");
    check("&c 0a 0b 1a 1b 0c", "+0");
    check("&c 0a 0b 1a 1b & 0c", "+0 +1");
    check("&c 0c", "");
    check("&c 0a 0b 1a 1b ~c c=", "c@0 +0 +1");
    check("&c 0a 0b 0cX c=", "c@0 +0");
    check_with(OnFailure::ReplaceWhenNeeded, (3, 3, 2), "&c 0a 0b 0cX", "+0");
    // Entry 0 is not written to c.
    check_replacing((3, 2, 1), "&c 0a 1b", "+0");
}

#[test]
fn each_explicit_lac_is_sent_once() {
    let check = |input, expected| check((1, 1, 1), input, expected);
    check("L 0a L L 2a L 1a L", "+0 L0 +1 +2 L2");
    check("0a C L 1a 2a L", "+0 L0 +1 +2 S2:60");
    check("0a 1aF L", "+0 !1 !2");
}

#[test]
fn another_owner_ends_every_change() {
    let check = |input, expected| check_replacing((3, 3, 2), input, expected);
    check("0bX 0aF b=d", "b@0 !0 !1 !2");
    check("0bX M", "b@0 !0 !1 !2");
    check("0bX b=d 1bF 0a 0c", "b@0 0>d 1>d 2>d !0 !1 !2");
    check("0aU 0b", "?0 ?1 ?2 S-1:0");
}

#[track_caller]
fn check(quorums: (u32, u32, u32), input: &str, expected: &str) {
    check_with(OnFailure::Seal, quorums, input, expected);
}

#[track_caller]
fn check_replacing(quorums: (u32, u32, u32), input: &str, expected: &str) {
    check_with(OnFailure::Replace, quorums, input, expected);
}

#[track_caller]
fn check_with(on_failure: OnFailure, (ensemble, write, ack): (u32, u32, u32), input: &str, expected: &str) {
    let mut writer = writer(Quorums::new(ensemble, write, ack).expect("quorums of a test"), on_failure);
    let mut out = Vec::new();
    for len in [10, 20, 30] {
        add(&mut writer, len, &mut out).expect("a new writer is open");
    }
    assert!(out.iter().all(|effect| matches!(effect, WriterEffect::Send(_))), "{out:?}");
    out.clear();
    for word in input.split_whitespace() {
        match word.strip_prefix('&') {
            Some(names) => writer.await_positions(names.bytes().map(|name| 1u64 << (name - b'a')).sum()),
            None => writer.on_event(event(word), &mut out),
        }
    }
    let found: Vec<String> = out.iter().map(show).collect();
    assert_eq!(found.join(" "), expected, "after `{input}`");
}

fn event(word: &str) -> WriterEvent {
    let bytes = word.as_bytes();
    let index_of = |name: u8| u32::from(name - b'a');
    match (bytes, word) {
        (_, "C") => return WriterEvent::Close,
        (_, "R") => return WriterEvent::Retry,
        (_, "L") => return WriterEvent::SendLac,
        (_, "M") => return WriterEvent::Superseded,
        ([b'~', slot], _) => return WriterEvent::Slow { slot: EnsembleSlotId(index_of(*slot)) },
        ([position, b'=', slot @ ..], _) => {
            let replacements =
                slot.iter().map(|slot_name| (index_of(*position) as usize, EnsembleSlotId(index_of(*slot_name))));
            return WriterEvent::EnsembleChanged { replacements: replacements.collect() };
        }
        _ => {}
    }
    let entry = EntryId(i64::from(bytes[0] - b'0'));
    let result = match bytes.get(2) {
        None => Ok(Bytes::from(vec![bytes[0]; 40])),
        Some(b'F') => Err(BookieError::Fenced { ledger: LEDGER }),
        Some(b'U') => Err(BookieError::Unauthorized { ledger: LEDGER }),
        Some(b'R') => Err(BookieError::ReadOnly { ledger: LEDGER, reason: "test".into() }),
        Some(_) => Err(BookieError::Gone { ledger: LEDGER }),
    };
    WriterEvent::Added { slot: EnsembleSlotId(index_of(bytes[1])), entry, result }
}

fn show(effect: &WriterEffect) -> String {
    match effect {
        WriterEffect::Send(op) => format!("{}>{}", op.entry, char::from(b'a' + op.slot.0 as u8)),
        WriterEffect::ChangeEnsemble(change) => {
            let names: Vec<String> =
                change.positions.iter().map(|at| char::from(b'a' + *at as u8).to_string()).collect();
            format!("{}@{}", names.join(","), change.first_entry)
        }
        WriterEffect::Confirmed { entry, owner, bytes } => {
            assert_eq!(
                (*owner, bytes[0]),
                (entry.0 as u64 + 100, b'0' + entry.0 as u8),
                "the entry's own owner and bytes"
            );
            format!("+{entry}")
        }
        WriterEffect::Failed { entry, error: AddError::Fenced { .. }, .. } => format!("!{entry}"),
        WriterEffect::Failed { entry, error: AddError::OutcomeUnknown { .. }, .. } => format!("?{entry}"),
        WriterEffect::SendLac(lac) => format!("L{}", lac.lac),
        WriterEffect::Seal { last_entry, length } => format!("S{last_entry}:{length}"),
    }
}

fn writer(quorums: Quorums, on_failure: OnFailure) -> LedgerWriter {
    let digester = Digester::new(DigestType::Crc32c, b"");
    LedgerWriter::new(LEDGER, quorums, on_failure, digester, MasterKey::from_password(b""))
}

fn add(writer: &mut LedgerWriter, len: usize, out: &mut Vec<WriterEffect>) -> Result<EntryId, NotOpen> {
    let payload = Bytes::from(vec![b'.'; len]);
    let payload_crc = crc32c::crc32c(&payload);
    let owner = writer.next_entry().0 as u64 + 100;
    writer.add(NewAdd { prefix: b"", payload, payload_crc, owner }, out)
}

#[test]
fn adds_go_to_their_write_set() {
    let mut writer = writer(Quorums::new(3, 2, 2).expect("valid"), OnFailure::Seal);
    let mut out = Vec::new();
    for _ in 0..3 {
        add(&mut writer, 1, &mut out).expect("open");
    }
    let mut sent: Vec<String> = out.iter().map(show).collect();
    sent.sort();
    assert_eq!(sent, ["0>a", "0>b", "1>b", "1>c", "2>a", "2>c"]);
}

#[test]
fn headers_carry_lac_and_length() {
    let mut writer = writer(Quorums::new(1, 1, 1).expect("valid"), OnFailure::Seal);
    let mut out = Vec::new();
    let digester = Digester::new(DigestType::Crc32c, b"");
    for (prefix, acked, expected) in
        [("", "0a", (-1, 5)), ("ab", "", (0, 12)), ("", "1a", (0, 17)), ("abc", "2a", (1, 25))]
    {
        let payload = Bytes::from_static(b"hello");
        let payload_crc = crc32c::crc32c(&payload);
        let new = NewAdd { prefix: prefix.as_bytes(), payload, payload_crc, owner: 0 };
        writer.add(new, &mut out).expect("open");
        let Some(WriterEffect::Send(op)) = out.pop() else { panic!("sends first: {out:?}") };
        let view = EntryView::parse(op.bytes.to_bytes(), DigestType::Crc32c).expect("an entry");
        view.check_digest(&digester).expect("digest");
        assert_eq!((view.header.last_add_confirmed.0, view.header.length), expected);
        assert_eq!(view.payload(), format!("{prefix}hello"));
        if !acked.is_empty() {
            writer.on_event(event(acked), &mut out);
        }
        out.clear();
    }
}

#[test]
fn an_ended_writer_refuses_adds() {
    for (input, is_fenced) in [("C", false), ("0a C", false), ("0aX", false), ("0aF", true)] {
        let mut writer = writer(Quorums::new(1, 1, 1).expect("valid"), OnFailure::Seal);
        let mut out = Vec::new();
        add(&mut writer, 1, &mut out).expect("open");
        input.split_whitespace().for_each(|word| writer.on_event(event(word), &mut out));
        let len = out.len();
        assert_eq!(add(&mut writer, 1, &mut out), Err(NotOpen { ledger: LEDGER }), "after `{input}`");
        assert_eq!((out.len(), writer.is_fenced(), writer.is_open()), (len, is_fenced, false), "after `{input}`");
    }
}

#[test]
fn invalid_quorums_are_rejected() {
    for (ensemble, write, ack) in [(0, 0, 0), (1, 1, 0), (1, 2, 1), (2, 1, 2), (65, 1, 1)] {
        assert_eq!(Quorums::new(ensemble, write, ack), None, "{ensemble}/{write}/{ack}");
    }
}

#[test]
#[should_panic(expected = "ledger 7 confirms out of order")]
fn the_lac_never_moves_back() {
    let mut writer = writer(Quorums::new(1, 1, 1).expect("valid"), OnFailure::Seal);
    let mut out = Vec::new();
    add(&mut writer, 1, &mut out).expect("open");
    writer.pending[0].acked_by = 1;
    writer.last_confirmed = EntryId(5);
    writer.confirm(&mut out);
}
