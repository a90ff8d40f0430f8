//! Table-driven and property tests of the producer state machine.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::decompress;
use pulsar_proto::frame::DEFAULT_MAX_MESSAGE_BYTES;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::{CommandSendReceipt, CompressionType, MessageIdData, ServerError};
use pulsar_proto::{Command, FrameDecoder};
use tokio::time::Instant;

use super::{Batching, Completion, Effect, PartitionConfig, ProducerStateMachine, PushError};
use crate::error::SendError;
use crate::message::OutgoingMessage;
use crate::time::Now;

fn rules() -> PartitionConfig {
    PartitionConfig {
        producer_id: 7,
        partition: -1,
        batching: Some(Batching { max_messages: 3, max_bytes: 1000, max_delay: Duration::from_millis(10) }),
        compression: CompressionType::None,
        max_pending_messages: 8,
        max_pending_bytes: 2000,
        send_timeout: Some(Duration::from_secs(1)),
        chunk_bytes: None,
        one_key_per_batch: false,
    }
}

fn start() -> Instant {
    Instant::now()
}

struct Fixture {
    machine: ProducerStateMachine<u32>,
    start: Instant,
    now_ms: u64,
    /// The observed effects, in the notation of `check`.
    seen: Vec<String>,
    frames: Vec<(Bytes, Bytes)>,
}

impl Fixture {
    fn new(rules: PartitionConfig) -> Self {
        Fixture {
            machine: ProducerStateMachine::new(rules),
            start: start(),
            now_ms: 0,
            seen: Vec::new(),
            frames: Vec::new(),
        }
    }

    fn now(&self) -> Now {
        Now { instant: self.start + Duration::from_millis(self.now_ms), wall_ms: 1_700_000_000_000 + self.now_ms }
    }

    fn push(&mut self, message: OutgoingMessage) {
        let (now, mut out) = (self.now(), Vec::new());
        let waiter = self.machine.next_sequence_id() as u32;
        match self.machine.push(message, Some(waiter), || now, &mut out) {
            Ok(sequence_id) => assert_eq!(sequence_id, u64::from(waiter)),
            Err(PushError::Full(back)) => self.seen.push(format!("full at {}", back.1.unwrap())),
            Err(PushError::Error(SendError::TooLarge { .. })) => self.seen.push("too large".to_owned()),
            Err(PushError::Error(_)) => self.seen.push("closed".to_owned()),
        }
        self.perform(out);
    }

    fn event(&mut self, event: &str) {
        let mut out = Vec::new();
        let (words, number) = (Vec::from_iter(event.split(' ')), |word: &str| word.parse::<u64>().unwrap());
        match words[..] {
            ["push"] => return self.push(Bytes::from(vec![b'x'; 10]).into()),
            ["push", size, "bytes"] => return self.push(Bytes::from(vec![b'x'; number(size) as usize]).into()),
            ["push", "delayed"] => {
                let message = OutgoingMessage { deliver_at_ms: Some(5), ..Bytes::from_static(b"x").into() };
                return self.push(message);
            }
            ["connection", epoch, "up"] => {
                self.machine.connected(number(epoch), "p".to_owned(), -1, DEFAULT_MAX_MESSAGE_BYTES, &mut out);
            }
            ["connection", epoch, "down"] => self.machine.disconnected(number(epoch), &mut out),
            ["receipt", "for", id, "on", epoch] => self.machine.receipt(number(epoch), &receipt(number(id)), &mut out),
            [.., "for", id, "on", epoch] => {
                let code = match words[0] {
                    "terminated" => ServerError::TopicTerminatedError,
                    "forbidden" => ServerError::NotAllowedError,
                    "storage" => ServerError::PersistenceError,
                    _ => panic!("{event}"),
                };
                self.machine.refused(number(epoch), number(id), code, "no".to_owned(), &mut out);
            }
            ["wait", ms, "ms"] => {
                self.now_ms += number(ms);
                let now = self.now().instant;
                self.machine.on_time(now, &mut out);
            }
            ["flush"] => self.machine.seal(&mut out),
            ["close"] => self.machine.close(SendError::Closed, &mut out),
            _ => panic!("{event}"),
        }
        self.perform(out);
    }

    fn perform(&mut self, out: Vec<Effect<u32>>) {
        for effect in out {
            let description = match effect {
                Effect::Send { head, payload } => {
                    let description = format!("send {}", sent(&head, &payload).0);
                    self.frames.push((head, payload));
                    description
                }
                Effect::Done(Completion { first_sequence_id, messages, outcome, attachments, .. }) => {
                    let expected: Vec<(u32, u32)> = (0..messages).map(|i| (i, first_sequence_id as u32 + i)).collect();
                    assert_eq!(attachments.waiters, expected);
                    let end = first_sequence_id + u64::from(messages);
                    format!("{} {first_sequence_id}..{end}", if outcome.is_ok() { "stored" } else { "failed" })
                }
                Effect::WakeAt(_) => continue,
                Effect::Reconnect => "reconnect".to_owned(),
            };
            self.seen.push(description);
        }
    }
}

fn receipt(sequence_id: u64) -> CommandSendReceipt {
    let message_id = Some(MessageIdData { ledger_id: 3, entry_id: sequence_id, ..Default::default() });
    CommandSendReceipt { producer_id: 7, sequence_id, message_id, ..Default::default() }
}

/// Decodes a SEND frame and returns its first and last sequence ids and its message bodies.
fn sent(head: &Bytes, payload: &Bytes) -> (u64, u64, Vec<Bytes>) {
    let mut bytes = BytesMut::from(&head[..]);
    bytes.extend_from_slice(payload);
    let frame = FrameDecoder::new(DEFAULT_MAX_MESSAGE_BYTES).decode(&mut bytes).unwrap().unwrap();
    let Command::Send(send) = frame.command else { panic!("not a SEND") };
    let block = frame.payload.unwrap();
    block.verify().unwrap();
    let metadata = MetadataPeek::parse(block.metadata().unwrap()).unwrap();
    assert_eq!((metadata.producer_name, metadata.sequence_id), ("p", send.sequence_id));
    let plain = decompress(
        metadata.compression,
        &block.payload().unwrap(),
        metadata.uncompressed_size_bytes as usize,
        DEFAULT_MAX_MESSAGE_BYTES,
    )
    .unwrap();
    let bodies = match metadata.num_messages_in_batch {
        Some(count) => BatchReader::new(plain, count as u32).map(|message| message.unwrap().body).collect(),
        None => vec![plain],
    };
    assert_eq!(send.num_messages() as usize, bodies.len());
    (send.sequence_id, metadata.highest_sequence_id.unwrap_or(send.sequence_id), bodies)
}

/// Entries and messages are named by sequence ids. `receipt for 3 on 1` arrives on connection 1.
fn check(events: &str, expected: &str) {
    check_with(rules(), events, expected);
}

fn check_with(rules: PartitionConfig, events: &str, expected: &str) {
    let mut fixture = Fixture::new(rules);
    events.split(", ").for_each(|event| fixture.event(event));
    assert_eq!(fixture.seen.join(", "), expected, "{events}");
}

#[test]
fn batches_end_when_they_are_full_or_late() {
    check("connection 0 up, push, push", "");
    check("connection 0 up, push, push, push", "send 0");
    check("connection 0 up, push, push, wait 9 ms", "");
    check("connection 0 up, push, push, wait 10 ms", "send 0");
    check("connection 0 up, push, push, wait 10 ms, push, flush, push", "send 0, send 2");
    check("connection 0 up, push 600 bytes, push 600 bytes", "send 0");
    check("connection 0 up, push 1500 bytes, push", "send 0");
    check_with(PartitionConfig { batching: None, ..rules() }, "connection 0 up, push, push", "send 0, send 1");
    // A message that cannot be batched is still sent in order.
    check("connection 0 up, push, push delayed, push, wait 10 ms", "send 0, send 1, send 2");
}

#[test]
fn receipts_complete_in_order_and_once() {
    check(
        "connection 0 up, push, push, push, push, wait 10 ms, receipt for 0 on 0, receipt for 3 on 0",
        "send 0, send 3, stored 0..3, stored 3..4",
    );
    check("connection 0 up, push, push, push, receipt for 0 on 0, receipt for 0 on 0", "send 0, stored 0..3");
    check("connection 0 up, receipt for 0 on 0", "");
    // A receipt is missing, so the producer reconnects and resends the pending entries.
    check(
        "connection 0 up, push, push, push, push, push, push, receipt for 3 on 0, connection 1 up, \
         receipt for 0 on 1, receipt for 3 on 1",
        "send 0, send 3, reconnect, send 0, send 3, stored 0..3, stored 3..6",
    );
}

#[test]
fn pending_entries_are_resent_and_completed_once() {
    check(
        "connection 0 up, push, push, push, connection 0 down, push, push, push, connection 1 up, \
         receipt for 0 on 1, receipt for 3 on 1",
        "send 0, reconnect, send 0, send 3, stored 0..3, stored 3..6",
    );
    // A receipt of the old connection comes too late, or twice.
    check(
        "connection 0 up, push, push, push, connection 0 down, receipt for 0 on 0, connection 1 up, \
         receipt for 0 on 1, receipt for 0 on 1",
        "send 0, reconnect, send 0, stored 0..3",
    );
    check(
        "connection 0 up, push, push, push, connection 1 up, receipt for 0 on 0, receipt for 0 on 1",
        "send 0, send 0, stored 0..3",
    );
    check("connection 0 up, connection 0 down, connection 0 down", "reconnect");
    check(
        "connection 0 up, push, push, connection 0 down, wait 10 ms, connection 1 up, wait 0 ms",
        "reconnect, send 0",
    );
}

#[test]
fn pending_limits_are_enforced() {
    check("connection 0 up, push, push, push, push, push, push, push, push, push", "send 0, send 3, full at 8");
    check(
        "connection 0 up, push, push, push, push, push, push, push, push, push, receipt for 0 on 0, push, \
         receipt for 3 on 0",
        "send 0, send 3, full at 8, stored 0..3, send 6, stored 3..6",
    );
    check("connection 0 up, push 900 bytes, push 900 bytes, push 900 bytes", "send 0, full at 2");
    // A message above the byte limit is accepted when nothing else is pending.
    check("connection 0 up, push 3000 bytes, push", "send 0, full at 1");
    check("connection 0 up, push 6000000 bytes", "too large");
}

#[test]
fn refusals() {
    check(
        "connection 0 up, push, push, push, push, push, push, forbidden for 0 on 0, receipt for 3 on 0",
        "send 0, send 3, failed 0..3, stored 3..6",
    );
    check(
        "connection 0 up, push, push, push, storage error for 0 on 0, connection 1 up, receipt for 0 on 1",
        "send 0, reconnect, send 0, stored 0..3",
    );
    check(
        "connection 0 up, push, push, push, push, terminated for 0 on 0, push",
        "send 0, failed 0..3, failed 3..4, reconnect, closed",
    );
}

#[test]
fn send_timeout_fails_pending_entries() {
    check("connection 0 up, push, push, push, wait 999 ms", "send 0");
    check("connection 0 up, push, push, push, wait 1000 ms, receipt for 0 on 0", "send 0, failed 0..3");
    check(
        "connection 0 up, push, push, push, wait 500 ms, push, push, push, wait 500 ms, receipt for 3 on 0",
        "send 0, send 3, failed 0..3, stored 3..6",
    );
    check(
        "connection 0 up, push, push, push, connection 0 down, wait 1000 ms, connection 1 up",
        "send 0, reconnect, failed 0..3",
    );
    check_with(
        PartitionConfig { send_timeout: None, ..rules() },
        "connection 0 up, push, push, push, wait 9000 ms, receipt for 0 on 0",
        "send 0, stored 0..3",
    );
}

#[test]
fn closing_fails_all_pending_messages() {
    check(
        "connection 0 up, push, push, push, push, close, push, close",
        "send 0, failed 0..3, failed 3..4, reconnect, closed",
    );
}

#[test]
fn sequence_ids_continue_from_the_servers_last_one() {
    let mut state_machine: ProducerStateMachine<u32> = ProducerStateMachine::new(rules());
    let mut out = Vec::new();
    state_machine.connected(0, "p".to_owned(), 41, DEFAULT_MAX_MESSAGE_BYTES, &mut out);
    assert_eq!(state_machine.next_sequence_id(), 42);
    state_machine.disconnected(0, &mut out);
    state_machine.connected(1, "other".to_owned(), 99, DEFAULT_MAX_MESSAGE_BYTES, &mut out);
    assert_eq!((state_machine.next_sequence_id(), state_machine.name()), (42, "p"));
}

#[test]
fn tags_come_back_in_order_and_counted() {
    let mut fixture = Fixture::new(PartitionConfig { batching: Some(Batching::default()), ..rules() });
    fixture.event("connection 0 up");
    for tag in [5, 5, 6, 5] {
        fixture.push(OutgoingMessage { tag: Some(tag), ..Bytes::from_static(b"x").into() });
    }
    fixture.event("flush");
    let mut out = Vec::new();
    fixture.machine.receipt(0, &receipt(0), &mut out);
    let [Effect::Done(Completion { attachments, .. })] = &out[..] else { panic!("one outcome") };
    assert_eq!(attachments.tags, [(5, 2), (6, 1), (5, 1)]);
}

#[test]
fn compressed_batches() {
    for compression in [CompressionType::Lz4, CompressionType::Zlib, CompressionType::Zstd, CompressionType::Snappy] {
        let mut fixture = Fixture::new(PartitionConfig { compression, ..rules() });
        for event in "connection 0 up, push 300 bytes, push 300 bytes, push 300 bytes".split(", ") {
            fixture.event(event);
        }
        let [(head, payload)] = &fixture.frames[..] else { panic!("one frame") };
        assert!(payload.len() < 300, "{compression:?}");
        let (first, last, bodies) = sent(head, payload);
        assert_eq!((first, last), (0, 2));
        assert!(bodies.iter().all(|body| body == &vec![b'x'; 300]));
    }
}

proptest! {
    /// For any sequence of events, each message completes exactly once and in order, and was sent with its own body.
    #[test]
    fn no_message_is_lost_or_completed_twice(events in proptest::collection::vec(0u8..9, 1..200)) {
        let mut rules = rules();
        (rules.send_timeout, rules.max_pending_messages, rules.max_pending_bytes) = (None, 1000, 1_000_000);
        let mut fixture = Fixture::new(rules);
        fixture.event("connection 0 up");
        let (mut epoch, mut up, mut acked) = (0, true, 0);
        // The first sequence ids of the entries that the server has stored but not yet confirmed.
        let mut stored = std::collections::VecDeque::new();
        for event in events {
            match event {
                0..=3 => {
                    let id = fixture.machine.next_sequence_id();
                    fixture.push(Bytes::from(id.to_be_bytes().to_vec()).into());
                }
                4 => fixture.event("wait 10 ms"),
                5 if up => {
                    fixture.event(&format!("connection {epoch} down"));
                    (up, epoch) = (false, epoch + 1);
                    stored.clear();
                }
                6 if !up => {
                    fixture.event(&format!("connection {epoch} up"));
                    up = true;
                }
                7 if up => {
                    if let Some(first) = stored.pop_front() {
                        let mut out = Vec::new();
                        fixture.machine.receipt(epoch, &receipt(first), &mut out);
                        fixture.perform(out);
                    }
                }
                _ => {}
            }
            for (head, payload) in fixture.frames.drain(..) {
                let (first, last, bodies) = sent(&head, &payload);
                let ids: Vec<Vec<u8>> = (first..=last).map(|id| id.to_be_bytes().to_vec()).collect();
                prop_assert_eq!(bodies, ids);
                stored.push_back(first);
            }
            for description in fixture.seen.drain(..) {
                if let Some(done) = description.strip_prefix("stored ") {
                    let (first, end) = done.split_once("..").unwrap();
                    prop_assert_eq!(first.parse::<u64>().unwrap(), acked);
                    acked = end.parse::<u64>().unwrap();
                }
                prop_assert!(!description.starts_with("failed") && !description.starts_with("full"));
            }
        }
        // After reconnecting, every message completes.
        if !up {
            fixture.event(&format!("connection {epoch} up"));
        }
        fixture.event("flush");
        stored.extend(fixture.frames.drain(..).map(|(head, payload)| sent(&head, &payload).0));
        for first in stored {
            let mut out = Vec::new();
            fixture.machine.receipt(epoch, &receipt(first), &mut out);
            for effect in out {
                if let Effect::Done(Completion { messages, outcome: Ok(_), .. }) = effect {
                    acked += u64::from(messages);
                }
            }
        }
        prop_assert_eq!(acked, fixture.machine.next_sequence_id());
        prop_assert!(fixture.machine.is_done(acked));
    }
}

#[test]
fn a_chunked_message_has_one_outcome() {
    let chunked = || PartitionConfig { chunk_bytes: Some(40), ..rules() };
    check_with(
        chunked(),
        "connection 0 up, push 100 bytes, receipt for 0 on 0, receipt for 0 on 0",
        "send 0, send 0, send 0",
    );
    check_with(
        chunked(),
        "connection 0 up, push, push 100 bytes, receipt for 0 on 0, receipt for 1 on 0, receipt for 1 on 0, \
         receipt for 1 on 0",
        "send 0, send 1, send 1, send 1, stored 0..1, stored 1..2",
    );
    check_with(
        chunked(),
        "connection 0 up, push 100 bytes, receipt for 0 on 0, connection 0 down, connection 1 up, \
         receipt for 0 on 1, receipt for 0 on 1",
        "send 0, send 0, send 0, reconnect, send 0, send 0, stored 0..1",
    );
    check_with(
        chunked(),
        "connection 0 up, push 100 bytes, push delayed, forbidden for 0 on 0, forbidden for 0 on 0, \
         receipt for 0 on 0, receipt for 1 on 0",
        "send 0, send 0, send 0, send 1, failed 0..1, stored 1..2",
    );
    check_with(
        chunked(),
        "connection 0 up, push 100 bytes, receipt for 0 on 0, wait 1000 ms",
        "send 0, send 0, send 0, failed 0..1",
    );

    let mut fixture = Fixture::new(chunked());
    "connection 0 up, push 100 bytes".split(", ").for_each(|event| fixture.event(event));
    let chunks = fixture.frames.iter().map(|(head, payload)| {
        let (send, metadata, _) = super::block::parts(head, payload).unwrap();
        assert!(send.is_chunk() && metadata.uuid.is_some());
        (metadata.chunk_id(), metadata.num_chunks_from_msg(), metadata.total_chunk_msg_size(), payload.len())
    });
    assert_eq!(chunks.collect::<Vec<_>>(), [(0, 3, 100, 40), (1, 3, 100, 40), (2, 3, 100, 20)]);
}

#[test]
fn a_batch_has_one_transaction_and_may_have_one_key() {
    let mut fixture = Fixture::new(PartitionConfig { one_key_per_batch: true, ..rules() });
    fixture.event("connection 0 up");
    for (key, transaction) in [("a", None), ("a", None), ("b", None), ("b", Some(1)), ("b", Some(1)), ("b", Some(2))] {
        let transaction = transaction.map(|sequence| pulsar_proto::TxnId::new(0, sequence));
        fixture.push(OutgoingMessage { key: Some(key.to_owned()), transaction, ..Default::default() });
    }
    fixture.event("flush");
    assert_eq!(fixture.seen.join(", "), "send 0, send 2, send 3, send 5");
    let sends = fixture.frames.iter().map(|(head, payload)| super::block::parts(head, payload).unwrap().0);
    assert_eq!(sends.map(|send| send.txnid_least_bits).collect::<Vec<_>>(), [None, None, Some(1), Some(2)]);
}

#[test]
fn resent_entries_get_the_schema_version_of_their_new_cluster() {
    let mut fixture = Fixture::new(rules());
    fixture.machine.set_schema_version(Some(Bytes::from_static(b"blue")));
    "connection 0 up, push, flush, connection 0 down".split(", ").for_each(|event| fixture.event(event));
    fixture.machine.set_schema_version(Some(Bytes::from_static(b"green")));
    fixture.event("connection 1 up");
    let metadata = fixture.frames.iter().map(|(head, payload)| super::block::parts(head, payload).unwrap().1);
    assert_eq!(metadata.map(|metadata| metadata.schema_version.unwrap()).collect::<Vec<_>>(), ["blue", "green"]);
}

#[test]
fn native_data_is_sent_outside_a_batch_and_outlasts_another_schema_version() {
    let mut fixture = Fixture::new(rules());
    let native = crate::Native { field: pulsar_proto::HulseField::Amqp, bytes: Bytes::from_static(b"typed") };
    fixture.event("connection 0 up");
    fixture.push(OutgoingMessage { native: Some(Box::new(native.clone())), ..Default::default() });
    fixture.event("connection 0 down");
    fixture.machine.set_schema_version(Some(Bytes::from_static(b"green")));
    fixture.event("connection 1 up");
    let sent = fixture.frames.iter().map(|(head, payload)| super::block::parts(head, payload).unwrap().2);
    let found = sent.map(|field| crate::Native::find(&field, false).unwrap());
    assert_eq!(found.collect::<Vec<_>>(), [native.clone(), native]);
}

#[test]
fn an_entry_that_is_too_large_does_not_use_its_sequence_id() {
    let (mut fixture, mut out) = (Fixture::new(rules()), Vec::new());
    fixture.event("connection 0 up");
    let (now, large) = (fixture.now(), Bytes::from(vec![0; DEFAULT_MAX_MESSAGE_BYTES]));
    fixture.machine.push_entry(7, vec![large.into()], now, &mut out).unwrap_err();
    assert!(out.is_empty());
    fixture.machine.push_entry(7, vec![OutgoingMessage::default(); 2], now, &mut out).unwrap();
    let Effect::Send { head, payload } = &out[0] else { panic!("{out:?}") };
    let (send, ..) = super::block::parts(head, payload).unwrap();
    assert_eq!((send.sequence_id, send.highest_sequence_id(), send.num_messages()), (7, 7, 2));
    assert_eq!(fixture.machine.next_sequence_id(), 8);
}
