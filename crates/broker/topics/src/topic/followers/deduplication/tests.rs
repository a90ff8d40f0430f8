//! Tests of duplicate detection: a table of histories, and random histories with crashes and resending clients.

use std::collections::VecDeque;

use managed_ledger::Position;
use proptest::prelude::*;
use pulsar_proto::message_metadata::MetadataPeek;

use super::numbering::{SequenceIds, merge_from};
use super::sequences::{Sequences, Verdict};
use super::{StoredIds, snapshot};

fn single(producer: &str, first: i64) -> SequenceIds<'_> {
    SequenceIds::in_order(producer, first, first)
}

/// Runs a history, and compares the verdicts on what is sent. The oldest message in flight is the one that is stored
/// or fails. A restart uses a snapshot that is taken at that moment.
fn check(history: &str, expected: &str) {
    let mut sequences = Sequences::default();
    let (mut taken, mut tokens) = (VecDeque::new(), 0..);
    let mut verdicts = Vec::new();
    for step in history.split(", ") {
        match step {
            "store" => _ = sequences.stored(taken.pop_front().unwrap()),
            "fail" => sequences.failed(taken.pop_front().unwrap()),
            "restart" => {
                sequences = Sequences::restore(sequences.snapshot(100), 0);
                taken.clear();
            }
            sent => {
                let words = Vec::from_iter(sent.split(' '));
                let (producer, first, last, is_continued) = match words[..] {
                    [producer, "sends", id] => (producer, id, id, false),
                    [producer, "sends", first, "to", last] => (producer, first, last, false),
                    [producer, "sends", "part", "of", id] => (producer, id, id, true),
                    [producer, "sends", "end", "of", id] => (producer, id, id, false),
                    _ => panic!("unknown step `{sent}`"),
                };
                let (first, last) = (first.parse().unwrap(), last.parse().unwrap());
                let token = tokens.next().unwrap();
                let verdict = sequences.classify(
                    SequenceIds { is_continued, ..SequenceIds::in_order(producer, first, last) },
                    token,
                    0,
                );
                if matches!(verdict, Verdict::New | Verdict::PartlyNew) {
                    taken.push_back(token);
                }
                verdicts.push(match verdict {
                    Verdict::New => "new".to_owned(),
                    Verdict::PartlyNew => format!("new after {}", sequences.stored_ids(producer).unwrap().last),
                    Verdict::Duplicate => "duplicate".to_owned(),
                    Verdict::Undecided => "undecided".to_owned(),
                });
            }
        }
    }
    assert_eq!(verdicts.join(", "), expected, "{history}");
}

#[test]
fn stored_messages_are_duplicates_and_in_flight_ones_are_undecided() {
    check("a sends 0, a sends 1, store, store, a sends 0, a sends 1, a sends 2", "new, new, duplicate, duplicate, new");
    check(
        "a sends 0, a sends 1, a sends 0, a sends 1, store, a sends 0, a sends 1, store, a sends 1",
        "new, new, undecided, undecided, duplicate, undecided, duplicate",
    );
    check("a sends 7, store, b sends 7, b sends 3, store, b sends 3", "new, new, undecided, duplicate");
    // Ids may have gaps, but may not decrease.
    check("a sends 10, store, a sends 20, store, a sends 15, a sends 21", "new, new, duplicate, new");
    // Failed messages are accepted again.
    check(
        "a sends 0, a sends 1, a sends 2, store, fail, fail, a sends 0, a sends 1, a sends 2",
        "new, new, new, duplicate, new, new",
    );
}

#[test]
fn the_rest_of_a_partly_stored_batch_is_not_a_duplicate() {
    check(
        "a sends 0 to 9, store, a sends 0 to 9, a sends 5, a sends 9, a sends 10",
        "new, duplicate, duplicate, duplicate, new",
    );
    check(
        "a sends 0 to 9, a sends 0 to 9, a sends 9, a sends 10, store, a sends 0 to 9",
        "new, undecided, undecided, new, duplicate",
    );
    check(
        "a sends 0 to 9, store, a sends 5 to 14, store, a sends 10 to 14, a sends 15",
        "new, new after 9, duplicate, new",
    );
    check(
        "a sends 0 to 9, store, a sends 5 to 14, a sends 5 to 14, fail, a sends 9 to 14, store, \
         a sends 14 to 15",
        "new, new after 9, undecided, new after 9, new after 14",
    );
}

#[test]
fn a_chunked_message_is_stored_with_its_last_chunk() {
    check(
        "a sends 0, a sends part of 1, a sends part of 1, a sends end of 1, store, store, store, \
         a sends part of 1, a sends end of 1, a sends part of 2",
        "new, new, new, new, undecided, undecided, new",
    );
    check(
        "a sends 0, a sends part of 1, a sends part of 1, a sends end of 1, store, store, store, store, \
         a sends part of 1, a sends end of 1, a sends part of 2",
        "new, new, new, new, duplicate, duplicate, new",
    );
    // Some chunks were stored, and then the connection broke.
    check(
        "a sends part of 1, store, a sends part of 1, a sends part of 1, a sends end of 1, store, store, \
         store, a sends end of 1",
        "new, new, new, new, duplicate",
    );
    check(
        "a sends part of 1, store, restart, a sends part of 1, a sends end of 1, store, store, a sends end of 1",
        "new, new, new, duplicate",
    );
}

#[test]
fn a_restart_knows_what_is_stored_and_nothing_else() {
    check(
        "a sends 0, a sends 1, a sends 2, store, store, restart, a sends 0, a sends 1, a sends 2",
        "new, new, new, duplicate, duplicate, new",
    );
}

#[test]
fn sequence_ids_are_read_from_the_metadata() {
    let check = |metadata: MetadataPeek<'_>, expected: Option<(i64, i64, bool)>| {
        let got = SequenceIds::of(&MetadataPeek { producer_name: "p", sequence_id: 5, ..metadata }, || None);
        assert_eq!(got.map(|one| (one.first, one.last, one.is_continued)), expected, "{metadata:?}");
    };
    let plain = MetadataPeek::default();
    check(plain, Some((5, 5, false)));
    check(
        MetadataPeek { highest_sequence_id: Some(30), num_messages_in_batch: Some(3), ..plain },
        Some((5, 30, false)),
    );
    check(MetadataPeek { num_messages_in_batch: Some(3), ..plain }, Some((5, 5, false)));
    check(MetadataPeek { highest_sequence_id: Some(0), ..plain }, Some((5, 5, false)));
    check(MetadataPeek { chunk_id: Some(1), num_chunks_from_msg: Some(3), ..plain }, Some((5, 5, true)));
    check(MetadataPeek { chunk_id: Some(2), num_chunks_from_msg: Some(3), ..plain }, Some((5, 5, false)));
    check(MetadataPeek { marker_type: Some(10), ..plain }, None);
}

#[test]
fn a_producer_continues_after_its_last_message() {
    let mut sequences = Sequences::default();
    assert_eq!(sequences.last("a"), -1);
    sequences.classify(single("a", 4), 1, 0);
    assert!(sequences.is_in_flight("a"));
    assert_eq!(sequences.last("a"), 4);
    sequences.failed(1);
    assert_eq!((sequences.last("a"), sequences.is_in_flight("a")), (-1, false));
    sequences.classify(single("a", 4), 2, 0);
    sequences.classify(single("a", 5), 3, 0);
    assert_eq!((sequences.stored(2).is_some(), sequences.stored(3).is_some()), (false, true));
    assert_eq!(sequences.last("a"), 5);
}

#[test]
fn a_producer_is_expected_after_a_crash_for_its_longest_back_off() {
    // When it connects, and until when its resends are awaited.
    for (connects_ms, until_ms) in [(None, 70_000), (Some(1000), 11_000), (Some(69_000), 79_000)] {
        let mut sequences = Sequences::default();
        sequences.replay(&single("a", 0), 0);
        connects_ms.into_iter().for_each(|ms| sequences.producer_connected("a", ms));
        let awaits = |ms| sequences.awaits_resends(ms, |_| connects_ms.is_some());
        assert_eq!([until_ms - 1, until_ms].map(awaits), [true, false]);
    }
}

#[test]
fn unused_producers_are_forgotten_and_may_restart_their_sequence() {
    let mut sequences = Sequences::default();
    for (token, producer, at_ms) in [(1, "old", 0), (2, "here", 0), (3, "left", 0), (4, "new", 50)] {
        sequences.classify(single(producer, 9), token, at_ms);
        sequences.stored(token);
    }
    sequences.producer_disconnected("left", 60);
    assert!(sequences.forget_unused(120, 100, |name| name == "here"));
    assert!(!sequences.forget_unused(120, 100, |name| name == "here"));
    assert_eq!(["old", "here", "left", "new"].map(|name| sequences.last(name)), [-1, 9, 9, 9]);
    // An older snapshot still has the producer, but later entries in the log override it.
    let mut restored = Sequences::restore([("old".to_owned(), 9)], 0);
    restored.replay(&single("old", 0), 0);
    assert_eq!(restored.last("old"), 0);
}

#[test]
fn a_snapshot_keeps_the_most_recently_used_producers() {
    let mut sequences = Sequences::default();
    for (token, producer) in ["a", "b", "c", "d"].into_iter().enumerate() {
        sequences.classify(single(producer, 1), token as u64, token as u64);
        sequences.stored(token as u64);
    }
    sequences.classify(single("a", 2), 9, 9);
    let mut names: Vec<String> = sequences.snapshot(2).into_iter().map(|(name, _)| name).collect();
    names.sort();
    assert_eq!(names, ["a", "d"]);
    assert_eq!(sequences.last("b"), -1);
}

#[test]
fn a_snapshot_fits_into_a_node_whatever_producers_are_called() {
    let name = |token: u64| format!("{token:01000}");
    let mut sequences = Sequences::default();
    for token in 0..2000 {
        sequences.classify(single(&name(token), 1), token, token);
        if token < 1000 {
            sequences.stored(token);
        }
    }
    let bytes = |snapshot: &[(String, i64)]| snapshot.iter().map(|(name, _)| name.len()).sum::<usize>();
    // Producers with messages in flight exceed the snapshot's size, and stay in memory anyway.
    assert!(bytes(&sequences.snapshot(10_000)) < 1 << 20);
    assert!((1000..2000).all(|token| sequences.last(&name(token)) == 1));
    assert!((1000..2000).all(|token| sequences.stored(token).is_some()));
    let snapshot = sequences.snapshot(10_000);
    assert!((700_000..800_000).contains(&bytes(&snapshot)), "{}", bytes(&snapshot));
    assert!(snapshot.contains(&(name(1999), 1)));
}

/// One send of a client: a message, a batch, or a chunk.
#[derive(Clone, Copy, Debug, PartialEq)]
struct SentEntry {
    client: usize,
    first: i64,
    last: i64,
    chunk: i32,
    chunks: i32,
}

const NAMES: [&str; 2] = ["a", "b"];

impl SentEntry {
    fn numbered(&self) -> SequenceIds<'static> {
        let is_continued = self.chunk < self.chunks - 1;
        SequenceIds { is_continued, ..SequenceIds::in_order(NAMES[self.client], self.first, self.last) }
    }
}

/// A model of an official client: whenever it connects, it resends everything without a receipt, in order.
#[derive(Default)]
struct Sender {
    next_id: i64,
    unanswered: VecDeque<SentEntry>,
    /// How many of `unanswered` were sent over the current connection.
    sent: usize,
    connection: u32,
}

#[derive(Default)]
struct Fixture {
    log: Vec<SentEntry>,
    /// The writes in flight: token, sender's connection, entry, and the first sequence id that is written.
    in_flight: VecDeque<(u64, u32, SentEntry, i64)>,
    last_token: u64,
    sequences: Sequences,
    snapshot: (Vec<(String, i64)>, usize),
    senders: [Sender; 2],
}

impl Fixture {
    fn create(&mut self, client: usize, messages: i64, chunks: i32) {
        let sender = &mut self.senders[client];
        let (first, last) = (sender.next_id, sender.next_id + messages - 1);
        sender.next_id = last + 1;
        sender.unanswered.extend((0..chunks).map(|chunk| SentEntry { client, first, last, chunk, chunks }));
    }

    fn reconnect(&mut self, client: usize) {
        self.senders[client].sent = 0;
        self.senders[client].connection += 1;
    }

    /// Restarts the client's program. It resumes after its last receipt and re-batches the remaining messages with
    /// another batch size.
    fn restart(&mut self, client: usize, size: i64) {
        self.reconnect(client);
        let mut parts: VecDeque<SentEntry> = VecDeque::new();
        for part in std::mem::take(&mut self.senders[client].unanswered) {
            if part.chunks > 1 {
                parts.push_back(part);
                continue;
            }
            for id in part.first..=part.last {
                match parts.back_mut() {
                    Some(batch) if batch.chunks == 1 && batch.last - batch.first + 1 < size => batch.last = id,
                    _ => parts.push_back(SentEntry { first: id, last: id, ..part }),
                }
            }
        }
        self.senders[client].unanswered = parts;
    }

    fn send(&mut self, client: usize) {
        let sender = &mut self.senders[client];
        let Some(part) = sender.unanswered.get(sender.sent).copied() else { return };
        sender.sent += 1;
        self.last_token += 1;
        match self.sequences.classify(part.numbered(), self.last_token, 0) {
            Verdict::New => self.in_flight.push_back((self.last_token, sender.connection, part, part.first)),
            Verdict::PartlyNew => {
                let stored = self.sequences.stored_ids(NAMES[client]).unwrap().last;
                self.in_flight.push_back((self.last_token, sender.connection, part, stored + 1));
            }
            // Responses follow the order of the sends, so all earlier ones are answered first.
            Verdict::Duplicate => {
                let connection = sender.connection;
                while self.in_flight.iter().any(|(_, of, other, _)| *of == connection && other.client == client) {
                    self.store();
                }
                self.answer(connection, part);
            }
            Verdict::Undecided => self.reconnect(client),
        }
    }

    fn store(&mut self) {
        let Some((token, connection, part, first)) = self.in_flight.pop_front() else { return };
        self.log.push(SentEntry { first, ..part });
        self.sequences.stored(token);
        self.answer(connection, part);
    }

    fn answer(&mut self, connection: u32, part: SentEntry) {
        let sender = &mut self.senders[part.client];
        if sender.connection == connection {
            assert_eq!(sender.unanswered.pop_front(), Some(part));
            sender.sent -= 1;
        }
    }

    /// Fails a write: nothing in flight is stored, and all producers are disconnected.
    fn fail(&mut self) {
        for (token, _, _, _) in std::mem::take(&mut self.in_flight) {
            self.sequences.failed(token);
        }
        (0..2).for_each(|client| self.reconnect(client));
    }

    /// Crashes the broker. The first `written` entries in flight reach the disk without a receipt.
    fn crash(&mut self, written: usize) {
        let in_flight = std::mem::take(&mut self.in_flight);
        self.log.extend(in_flight.into_iter().take(written).map(|(_, _, part, first)| SentEntry { first, ..part }));
        let (snapshot, covered) = &self.snapshot;
        self.sequences = Sequences::restore(snapshot.clone(), 0);
        self.log[*covered..].iter().for_each(|part| self.sequences.replay(&part.numbered(), 0));
        (0..2).for_each(|client| self.reconnect(client));
    }

    fn finish(&mut self) {
        while self.senders.iter().any(|sender| !sender.unanswered.is_empty()) {
            while !self.in_flight.is_empty() {
                self.store();
            }
            (0..2).for_each(|client| self.send(client));
        }
    }

    /// The ids of a client's messages after a consumer has reassembled the chunks.
    fn consumed(&self, client: usize) -> Vec<i64> {
        let mut ids = Vec::new();
        // The message being reassembled, and its next expected chunk.
        let (mut message, mut next_chunk) = (-1, 0);
        for part in self.log.iter().filter(|part| part.client == client) {
            if part.first != message {
                (message, next_chunk) = (part.first, 0);
            }
            assert!(part.chunk <= next_chunk, "{part:?} came without those before it");
            next_chunk = next_chunk.max(part.chunk + 1);
            if part.chunk == part.chunks - 1 {
                ids.extend(part.first..=part.last);
            }
        }
        ids
    }
}

proptest! {
    #[test]
    fn every_message_is_stored_exactly_once(steps in prop::collection::vec((0..15u8, 0..2usize, 1..5usize), 1..200)) {
        let mut fixture = Fixture::default();
        for (step, client, size) in steps {
            match step {
                0 | 1 => fixture.create(client, 1, 1),
                2 => fixture.create(client, size as i64, 1),
                3 => fixture.create(client, 1, size as i32),
                4..=7 => fixture.send(client),
                8..=9 => fixture.store(),
                10 => fixture.reconnect(client),
                11 => fixture.snapshot = (fixture.sequences.snapshot(10), fixture.log.len()),
                12 => fixture.fail(),
                13 => fixture.restart(client, size as i64),
                _ => fixture.crash(size),
            }
        }
        fixture.finish();
        for client in 0..2 {
            let sent: Vec<i64> = (0..fixture.senders[client].next_id).collect();
            prop_assert_eq!(fixture.consumed(client), sent);
        }
    }
}

#[test]
fn a_copy_that_is_younger_than_all_stored_ones_is_new() {
    use Verdict::{Duplicate, New};

    let copy = |entry, ms| SequenceIds { published_ms: Some(ms), ..single("a", entry) };
    let mut sequences = Sequences::default();
    let history = [(0, 20, New), (1, 10, New), (0, 20, Duplicate), (0, 30, New), (1, 15, New), (1, 15, Duplicate)];
    for (entry, ms, expected) in history {
        assert_eq!(sequences.classify(copy(entry, ms), 0, 0), expected, "{entry} at {ms}");
        sequences.stored(0);
        sequences = Sequences::restore(sequences.snapshot(1), 0);
    }
    assert_eq!(sequences.snapshot(1), [("a".to_owned(), 1), ("hulse.dedup.time-1:a".to_owned(), 30)]);
}

#[test]
fn a_copy_whose_original_was_stored_later_is_new_whatever_its_publish_time() {
    use Verdict::{Duplicate, New};

    let copy = |entry, stored_ms| SequenceIds { published_ms: Some(5), stored_ms, ..single("a", entry) };
    let mut sequences = Sequences::default();
    let history = [(0, 20, New), (1, 21, New), (0, 20, Duplicate), (0, 30, New), (1, 30, New), (0, 30, Duplicate)];
    for (entry, ms, expected) in history {
        assert_eq!(sequences.classify(copy(entry, Some(ms)), 0, 0), expected, "{entry} at {ms}");
        sequences.stored(0);
        sequences = Sequences::restore(sequences.snapshot(1), 0);
    }
    let golden = [("a", 1), ("hulse.dedup.time-1:a", 5), ("hulse.dedup.stored-1:a", 30)];
    assert_eq!(sequences.snapshot(1), golden.map(|(name, value)| (name.to_owned(), value)));
    // An upgraded broker resends what its earlier release has sent without that time.
    assert_eq!(sequences.classify(copy(2, None), 0, 0), New);
    sequences.stored(0);
    assert_eq!(sequences.classify(copy(2, Some(40)), 0, 0), Duplicate);
}

#[test]
fn golden_snapshot() {
    let ids = StoredIds::new(1, 1, &[(3, 3), (5, 8)]);
    let golden = [("p:1", 1), ("hulse.dedup.ids-1:2,2+3,:p:1", 1), ("hulse.dedup.end-1:3:4", 7_127_754_875)];
    let mut golden = golden.map(|(name, value)| (name.to_owned(), value)).to_vec();
    let written = [vec![("p:1".to_owned(), 1)], snapshot::details("p:1", &ids)].concat();
    assert_eq!(snapshot::seal(written, Position::new(3, 4)), golden);
    golden.reverse();
    assert_eq!(snapshot::verify(&mut golden), Some(Position::new(3, 4)));
    assert_eq!(snapshot::producers(golden.clone())["p:1"], ids);
    // Another broker has stored a message.
    golden[2].1 = 2;
    assert_eq!(snapshot::verify(&mut golden), None);
    assert_eq!(golden, [("p:1".to_owned(), 2)]);
}

/// Numbers a batch by its first id (style 0), by its last (1), by its last in both fields (2), or by both (3).
fn batch(style: u8, ids: &[i64], is_readable: bool) -> SequenceIds<'static> {
    let (first, last) = (ids[0] as u64, ids[ids.len() - 1] as u64);
    let metadata = MetadataPeek {
        producer_name: "a",
        sequence_id: if matches!(style, 1 | 2) { last } else { first },
        highest_sequence_id: (style >= 2).then_some(last),
        num_messages_in_batch: Some(ids.len() as i32),
        ..MetadataPeek::default()
    };
    let mut runs = ids.iter().map(|id| (*id, *id)).collect();
    merge_from(&mut runs, 0);
    SequenceIds::of(&metadata, || is_readable.then_some(runs)).unwrap()
}

/// Returns the ids in the key-based batches of messages with these keys, in the order in which they are sent.
fn by_key(style: u8, keys: &[u8], flush: usize, step: usize) -> Vec<Vec<i64>> {
    let messages = Vec::from_iter(keys.iter().copied().zip((0..).step_by(step)));
    let of_key =
        |flushed: &[(u8, i64)], key| Vec::from_iter(flushed.iter().filter(|one| one.0 == key).map(|one| one.1));
    let batches = messages.chunks(flush).flat_map(|flushed| (0..4).map(move |key| of_key(flushed, key)));
    let mut batches = Vec::from_iter(batches.filter(|ids| !ids.is_empty()));
    batches.sort_by_key(|ids| batch(style, ids, true).first);
    batches
}

#[test]
fn gaps_take_bounded_memory() {
    let mut stored = None;
    (0..5000).for_each(|id| StoredIds::add(&mut stored, &batch(0, &[4 * id, 4 * id + 2], true)));
    let stored = stored.unwrap();
    assert!(stored.details().unwrap().1.len() <= 1025);
    assert_eq!([1, 19_001, 19_997, 19_998].map(|id| stored.contains(id)), [true, false, false, true]);
}

proptest! {
    #[test]
    fn key_based_batches_are_new_once(
        keys in prop::collection::vec(0..4u8, 1..40), style in 0..4u8, flush in 1..20usize, step in 1..3usize, is_readable: bool,
    ) {
        let batches = by_key(style, &keys, flush, step);
        let entries = Vec::from_iter(batches.iter().map(|ids| batch(style, ids, is_readable || style == 3)));
        let (mut pipelined, mut reloaded, mut replayed) = <(Sequences, Sequences, Sequences)>::default();
        for (token, entry) in (0..).zip(&entries) {
            for sequences in [&mut pipelined, &mut reloaded, &mut replayed] {
                prop_assert_eq!(sequences.classify(entry.clone(), token, 0), Verdict::New);
                prop_assert_eq!(sequences.classify(entry.clone(), token, 0), Verdict::Undecided);
            }
            reloaded.stored(token);
            reloaded = Sequences::restore(reloaded.snapshot(1), 0);
            replayed.failed(token);
            replayed.replay(entry, 0);
            prop_assert_eq!(reloaded.stored_ids("a"), replayed.stored_ids("a"));
            for earlier in &entries[..=token as usize] {
                prop_assert_eq!(reloaded.classify(earlier.clone(), token, 0), Verdict::Duplicate);
            }
        }
    }

    #[test]
    fn a_program_that_starts_again_with_other_batches_loses_nothing(
        keys in prop::collection::vec(0..4u8, 1..40), flushes in [1..20usize, 1..20usize], stored_batches in 0..12usize,
    ) {
        let (mut sequences, mut missing) = (Sequences::default(), Vec::from_iter(0..keys.len() as i64));
        let [before, after] = flushes.map(|flush| by_key(0, &keys, flush, 1));
        for (token, ids) in (0..).zip(before.iter().take(stored_batches).chain(&after)) {
            let verdict = sequences.classify(batch(0, ids, true), token, 0);
            let is_dropped = |id| verdict != Verdict::New && sequences.stored_ids("a").unwrap().contains(id);
            missing.retain(|id| !ids.contains(id) || is_dropped(*id));
            sequences.stored(token);
        }
        prop_assert_eq!(missing.len(), 0);
    }
}
