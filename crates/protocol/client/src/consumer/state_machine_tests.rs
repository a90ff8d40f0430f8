//! Table-driven tests of the consumer state machine.

use std::time::Duration;

use bytes::Bytes;
use pulsar_proto::MessageId as Id;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchBuilder;
use pulsar_proto::compression::compress;
use pulsar_proto::proto::{
    CommandMessage, CompressionType, EncryptionKeys, MessageIdData, MessageMetadata, SingleMessageMetadata,
};
use tokio::time::Instant;

use super::{AckCommand, ConsumerStateMachine, Demand, Effect, Grouping, OnEncrypted, PartitionConfig, Start};
use crate::error::ReceiveError;
use crate::memory::{MemoryPool, OWN_BYTES};
use crate::message::MessageId;

fn start() -> Instant {
    Instant::now()
}

fn rules() -> PartitionConfig {
    PartitionConfig {
        topic: "persistent://public/default/t".into(),
        part: 0,
        receiver_queue: 4,
        defers_prefetch: false,
        grouping: Grouping { delay: Duration::from_millis(100), batch_index: false },
        redelivery_delay: Duration::from_secs(60),
        is_shared: false,
        max_message_bytes: 1000,
        on_encrypted: OnEncrypted::Fail,
        memory: None,
        demand: None,
    }
}

fn metadata() -> MessageMetadata {
    MessageMetadata { producer_name: "p".to_owned(), sequence_id: 1, publish_time: 2, ..Default::default() }
}

fn single(entry: u64) -> PayloadBlock {
    PayloadBlock::build(&metadata(), entry.to_string().as_bytes())
}

fn batch(entry: u64, size: u32) -> PayloadBlock {
    let mut builder = BatchBuilder::new();
    for index in 0..size {
        builder.push(SingleMessageMetadata::default(), format!("{entry}.{index}").as_bytes());
    }
    let metadata = MessageMetadata { num_messages_in_batch: Some(size as i32), ..metadata() };
    PayloadBlock::build(&metadata, &builder.finish())
}

fn chunk(index: i32, count: i32) -> PayloadBlock {
    let metadata = MessageMetadata {
        uuid: Some("u".to_owned()),
        chunk_id: Some(index),
        num_chunks_from_msg: Some(count),
        ..metadata()
    };
    PayloadBlock::build(&metadata, index.to_string().as_bytes())
}

struct Fixture {
    machine: ConsumerStateMachine,
    start: Instant,
    now: Instant,
    handed_out: Vec<MessageId>,
    seen: Vec<String>,
    sent_consumer_epoch: Option<Option<u64>>,
}

impl Fixture {
    fn new(rules: PartitionConfig, from: Option<Start>) -> Self {
        let now = start();
        Fixture {
            machine: ConsumerStateMachine::new(rules, from),
            start: now,
            now,
            handed_out: Vec::new(),
            seen: Vec::new(),
            sent_consumer_epoch: None,
        }
    }

    /// Applies one event. `m1`: entry 1 arrives. `b1=3`: it arrives as a batch of three. `b1=3/6`: the server also
    /// reports messages 1 and 2 as unacknowledged. `?`: all buffered messages are delivered. `a0`, `c0`, `n0`: the
    /// first delivered message is acknowledged individually, cumulatively or negatively.
    fn event(&mut self, event: &str) {
        let mut out = Vec::new();
        let (kind, rest) = event.split_at(1);
        let number = || rest.parse::<u64>().unwrap();
        let now = self.now;
        match kind {
            "m" => self.arrives(number(), single(number()), Vec::new(), &mut out),
            "b" => {
                let (entry, rest) = rest.split_once('=').unwrap();
                let (size, ack_set) = rest.split_once('/').unwrap_or((rest, ""));
                let ack_set = ack_set.parse::<i64>().map_or(Vec::new(), |word| vec![word]);
                let entry: u64 = entry.parse().unwrap();
                self.arrives(entry, batch(entry, size.parse().unwrap()), ack_set, &mut out);
            }
            // `k3=1/2`: entry 3 is chunk 1 of 2.
            "k" => {
                let (entry, rest) = rest.split_once('=').unwrap();
                let (index, count) = rest.split_once('/').unwrap();
                let block = chunk(index.parse().unwrap(), count.parse().unwrap());
                self.arrives(entry.parse().unwrap(), block, Vec::new(), &mut out);
            }
            // An encrypted batch of three.
            "e" => {
                let encryption_keys = vec![EncryptionKeys::default()];
                let metadata = MessageMetadata { encryption_keys, num_messages_in_batch: Some(3), ..metadata() };
                self.arrives(number(), PayloadBlock::build(&metadata, b"secret"), Vec::new(), &mut out);
            }
            // An entry that was corrupted in transit.
            "d" => {
                let mut bytes = single(number()).into_bytes().to_vec();
                *bytes.last_mut().unwrap() ^= 1;
                self.arrives(number(), PayloadBlock::parse(bytes.into()).unwrap(), Vec::new(), &mut out);
            }
            // An entry that was sent before the server received the request to redeliver everything.
            "o" => {
                let message_id = MessageIdData { ledger_id: 5, entry_id: number(), ..Default::default() };
                let message = CommandMessage { message_id, consumer_epoch: Some(0), ..Default::default() };
                self.machine.message(0, message, single(number()), &mut out);
            }
            "G" => self.machine.migrate(),
            // `S` begins a seek, `Y3` ends it at entry 3, and `N` ends it with a failure.
            "S" => self.machine.begin_seek(&mut out),
            "Y" => {
                let start = Start { id: Id::new(5, number() as i64, -1), inclusive: true };
                self.machine.end_seek(Some(start), &mut out);
            }
            "N" => self.machine.end_seek(None, &mut out),
            // Delivers only the next message.
            "1" => {
                if let Some(Ok(message)) = self.machine.next(&mut out) {
                    self.seen.push(String::from_utf8(message.payload.to_vec()).unwrap());
                    self.handed_out.push(message.id());
                }
            }
            "?" => {
                while let Some(received) = self.machine.next(&mut out) {
                    match received {
                        Ok(message) => {
                            self.seen.push(String::from_utf8(message.payload.to_vec()).unwrap());
                            self.handed_out.push(message.id());
                        }
                        Err(ReceiveError::Unreadable { id, .. }) => {
                            self.seen.push(format!("unreadable{}", id.entry_id))
                        }
                        Err(_) => {
                            self.seen.push("closed".to_owned());
                            break;
                        }
                    }
                }
            }
            "a" => self.machine.acknowledge(self.handed_out[number() as usize], || now, &mut out),
            "c" => self.machine.acknowledge_cumulative(self.handed_out[number() as usize], || now, &mut out),
            // Confirmed acknowledgements. The commands that are sent as requests are shown in brackets.
            "A" | "C" => {
                let id = self.handed_out[number() as usize];
                let taken = match kind {
                    "A" => self.machine.acknowledge_now(id, || now),
                    _ => self.machine.acknowledge_cumulative_now(id, || now),
                };
                self.seen.push(match taken {
                    None => "later".to_owned(),
                    Some((outcome, commands)) => {
                        format!("{outcome:?}[{}]", commands.iter().map(shown).collect::<String>())
                    }
                });
            }
            "n" => self.machine.negative_acknowledge(self.handed_out[number() as usize], now, &mut out),
            // SUBSCRIBE is sent with the current consumer epoch. Without this event, it counts as sent just before the
            // response (`^`).
            "s" => self.sent_consumer_epoch = Some(self.machine.consumer_epoch()),
            "^" => {
                let epoch = self.sent_consumer_epoch.take().unwrap_or_else(|| self.machine.consumer_epoch());
                self.machine.connected(number(), epoch, &mut out);
            }
            "v" => self.machine.disconnected(number(), &mut out),
            "R" => self.machine.redeliver_all(&mut out),
            "x" => self.machine.close(ReceiveError::Closed, &mut out),
            // Sets the clock to this many milliseconds after the start.
            "@" => {
                self.now = self.start + Duration::from_millis(number());
                self.machine.on_time(self.now, &mut out);
            }
            _ => panic!("{event}"),
        }
        self.seen.extend(out.into_iter().filter_map(|effect| match effect {
            Effect::Flow { permits } => Some(format!("flow{permits}")),
            Effect::Ack(command) => Some(shown(&command)),
            Effect::Discard { id, .. } => Some(format!("discard{}", show(&[id]))),
            Effect::Redeliver(ids) => Some(format!("again{}", show(&ids))),
            Effect::Reconnect => Some("reconnect".to_owned()),
            Effect::Arrived | Effect::WakeAt(_) => None,
        }));
    }

    fn arrives(&mut self, entry: u64, block: PayloadBlock, ack_set: Vec<i64>, out: &mut Vec<Effect>) {
        let message_id = MessageIdData { ledger_id: 5, entry_id: entry, ..Default::default() };
        let message = CommandMessage { message_id, ack_set, ..Default::default() };
        // Connection 9 is never up.
        self.machine.message(if entry == 9 { 9 } else { u64::MAX }, message.clone(), block.clone(), out);
        for epoch in 0..3 {
            self.machine.message(epoch, message.clone(), block.clone(), out);
        }
    }
}

fn show(ids: &[MessageIdData]) -> String {
    ids.iter().map(|id| id.entry_id.to_string()).collect::<Vec<_>>().join(",")
}

fn shown(command: &AckCommand) -> String {
    match command {
        AckCommand::Individual(ids) => format!("i{}", show(ids)),
        AckCommand::Cumulative(id) => format!("c{}", show(std::slice::from_ref(id))),
    }
}

fn check(events: &str, expected: &str) {
    check_with(rules(), None, events, expected);
}

fn check_with(rules: PartitionConfig, from: Option<Start>, events: &str, expected: &str) {
    let mut fixture = Fixture::new(rules, from);
    events.split(' ').for_each(|event| fixture.event(event));
    assert_eq!(fixture.seen.join(" "), expected, "{events}");
}

#[test]
fn permits_are_returned_half_a_queue_at_a_time() {
    check("^0 m1 m2 m3 m4", "flow4");
    check("^0 m1 ?", "flow4 1");
    check("^0 m1 m2 ? m3 ? m4 ?", "flow4 1 2 flow2 3 4 flow2");
    // A batch may contain more messages than there were permits.
    check("^0 b1=6 ?", "flow4 1.0 1.1 1.2 1.3 1.4 1.5 flow2 flow2 flow2");
    // Messages that the server knows to be acknowledged are not delivered and use no permits.
    check("^0 b1=3/6 ?", "flow4 1.1 1.2 flow2");
    check("^0 b1=3/2 m2 ?", "flow4 1.1 2 flow2");
}

#[test]
fn acknowledgements_are_grouped() {
    check("^0 m1 m2 ? a0 @50 a1 @99", "flow4 1 2 flow2");
    check("^0 m1 m2 ? a0 @50 a1 @100", "flow4 1 2 flow2 i1,2");
    check("^0 m1 m2 m3 ? c1 a2 @100", "flow4 1 2 3 flow2 c2 i3");
    let at_once = PartitionConfig { grouping: Grouping { delay: Duration::ZERO, batch_index: false }, ..rules() };
    check_with(at_once, None, "^0 m1 ? a0", "flow4 1 i1");
    check("^0 m1 ? a0 x ?", "flow4 1 i1 reconnect closed");
}

#[test]
fn a_confirmed_acknowledgement_flushes_all_pending_ones() {
    let at_once = PartitionConfig { grouping: Grouping { delay: Duration::ZERO, batch_index: false }, ..rules() };
    check_with(at_once, None, "^0 m1 ? A0", "flow4 1 Stored[i1]");
    check("^0 m1 m2 ? a0 A1 @100", "flow4 1 2 flow2 Stored[i1,2]");
    // A later unconfirmed acknowledgement is still sent when its group is due.
    check("^0 m1 m2 ? A0 a1 @100", "flow4 1 2 flow2 Stored[i1] i2");
    check("^0 m1 m2 ? C1", "flow4 1 2 flow2 Stored[c2]");
    check("^0 b1=2 ? A0 A1", "flow4 1.0 1.1 flow2 WithItsBatch[] Stored[i1]");
    check("^0 b1=2 ? C0 C1", "flow4 1.0 1.1 flow2 WithItsBatch[c0] Stored[c1]");
    check("^0 b1=2 ? R A1 C0", "flow4 1.0 1.1 flow2 again WithItsBatch[] WithItsBatch[c0]");
    check("^0 m1 ? v0 A0 ^1", "flow4 1 reconnect later i1 flow4");
}

#[test]
fn after_a_reconnection_acks_are_sent_first_and_the_rest_is_redelivered() {
    check("^0 m1 m2 m3 ? a0 v0 ^1 m2 m3 ?", "flow4 1 2 3 flow2 reconnect i1 flow4 2 3 flow2");
    check("^0 m1 m2 v0 ? ^1 m1 ?", "flow4 reconnect 1 2 flow4 1");
    // On an exclusive subscription, batch messages that were acknowledged locally are not delivered again.
    check("^0 b1=3 ? a0 a2 v0 ^1 b1=3 ? a1 @100", "flow4 1.0 1.1 1.2 flow2 reconnect flow4 1.1 flow2 i1");
    // On a shared subscription they are, because another consumer may have received the batch in the meantime.
    let shared = PartitionConfig { is_shared: true, ..rules() };
    check_with(shared, None, "^0 b1=2 ? a0 v0 ^1 b1=2 ?", "flow4 1.0 1.1 flow2 reconnect flow4 1.0 1.1 flow2");
}

#[test]
fn events_of_an_old_connection_are_ignored() {
    check("^0 v1 m1 ?", "flow4 1");
    check("m1 ?", "");
}

#[test]
fn negative_acknowledgement_and_redelivery() {
    check("^0 m1 m2 ? n0 n0 @59999", "flow4 1 2 flow2");
    check("^0 m1 m2 ? n0 n0 @60000 @70000", "flow4 1 2 flow2 again1");
    check("^0 b1=3 ? a0 n1 @60000 b1=3 ?", "flow4 1.0 1.1 1.2 flow2 again1 1.0 1.1 1.2 flow2 flow2");
    check("^0 m1 m2 m3 R m1 ?", "flow4 again flow3 1");
    check("^0 o1 o2 ? R o3 m1 ?", "flow4 1 2 flow2 again 1 flow2");
    // If redelivery is requested while resubscribing, the server learns of it before it sends any message.
    check("^0 v0 s R ^1 m1 ?", "flow4 reconnect again flow4 1");
    check("^0 v0 R s ^1 m1 ?", "flow4 reconnect flow4 1");
    let shared = PartitionConfig { is_shared: true, ..rules() };
    check_with(shared, None, "^0 o1 o2 ? R o3 m1 ?", "flow4 1 2 flow2 again 3 1 flow2");
    // If a batch is negatively acknowledged during delivery, its remaining messages still precede later entries.
    check("^0 b1=3 m2 1? n0 ?", "flow4 1.0 1.1 1.2 2 flow2 flow2");
    check("^0 b1=3 1? a0 1? n1 ? a2 @60000 b1=3 ?", "flow4 1.0 1.1 flow2 1.2 again1 1.0 1.1 1.2 flow2 flow2");
}

#[test]
fn a_corrupt_entry_is_reported_and_discarded() {
    check("^0 d1 m2 ?", "flow4 unreadable1 2 discard1 flow2");
}

#[test]
fn chunks_are_joined_and_acknowledged_together() {
    check("^0 k1=0/3 k2=1/3 ?", "flow4 flow2");
    check("^0 k1=0/3 k2=1/3 k3=2/3 ? a0 @100", "flow4 012 flow2 i1,2,3");
    check("^0 k1=0/2 m2 k3=1/2 ? c1 @100", "flow4 2 01 flow2 c3");
    check("^0 k1=0/2 k2=1/2 ? n0 @60000 k1=0/2 k2=1/2 ?", "flow4 01 flow2 again1,2 01 flow2");
    // A message started on the old connection is redelivered from its first chunk.
    check("^0 k1=0/2 ? v0 ^1 k1=0/2 k2=1/2 ?", "flow4 reconnect flow4 01 flow2");
    // If the producer resent a chunk, the duplicate is acknowledged immediately.
    check("^0 k1=0/2 k2=0/2 k3=1/2 ? a0 @100", "flow4 01 i1 flow2 i2,3");
}

#[test]
fn an_encrypted_entry_stays_unacknowledged() {
    let encrypted =
        MessageMetadata { encryption_keys: vec![pulsar_proto::proto::EncryptionKeys::default()], ..metadata() };
    let mut fixture = Fixture::new(rules(), None);
    fixture.event("^0");
    fixture.arrives(1, PayloadBlock::build(&encrypted, b"x"), Vec::new(), &mut Vec::new());
    fixture.event("?");
    assert_eq!(fixture.seen.join(" "), "flow4 unreadable1");
}

#[test]
fn a_reader_resumes_at_its_position() {
    let at = |entry_id, batch_index, inclusive| {
        Some(Start { id: Id { ledger_id: 5, entry_id, partition: -1, batch_index }, inclusive })
    };
    check_with(rules(), at(1, 1, false), "^0 b1=3 ?", "flow4 1.2 flow2");
    check_with(rules(), at(1, 1, true), "^0 b1=3 ?", "flow4 1.1 1.2 flow2");
    check_with(rules(), at(0, -1, false), "^0 b1=3 m2 ?", "flow4 1.0 1.1 1.2 2 flow2 flow2");
    let started = |from: Option<Start>, events: &str| {
        let mut fixture = Fixture::new(rules(), from);
        events.split(' ').for_each(|event| fixture.event(event));
        let start = fixture.machine.start().unwrap();
        (start.entry_id as i64, start.batch_index())
    };
    // The server starts at the entry of the start position.
    check_with(rules(), at(7, -1, false), "^0 m7 m8 ?", "flow4 8 flow2");
    check_with(rules(), at(7, -1, true), "^0 m7 m8 ?", "flow4 7 8 flow2");
    check_with(rules(), at(7, -1, false), "^0 b7=2 m8 ?", "flow4 8 flow2");
    check_with(rules(), at(7, -1, true), "^0 b7=2 m8 ?", "flow4 7.0 7.1 8 flow2");
    check_with(rules(), Some(Start { id: Id::LATEST, inclusive: false }), "^0 m7 ?", "flow4 7");
    assert_eq!(started(at(7, -1, true), "^0"), (7, -1));
    assert_eq!(started(at(7, 2, true), "^0"), (7, 2));
    assert_eq!(started(Some(Start { id: Id::EARLIEST, inclusive: true }), "^0"), (-1, -1));
    assert_eq!(started(at(7, -1, false), "^0 m8 b10=3 ? v0"), (10, 2));
    check_with(rules(), at(1, -1, false), "^0 b2=2 ? v0 ^1 b2=2 m3 ?", "flow4 2.0 2.1 flow2 reconnect flow4 3 flow2");
}

#[test]
fn a_batch_with_an_impossible_message_count_is_discarded() {
    let claims = |count| MessageMetadata { num_messages_in_batch: Some(count), ..metadata() };
    let mut fixture = Fixture::new(rules(), None);
    fixture.event("^0");
    for entry in 1..4 {
        let block = PayloadBlock::build(&claims(i32::MAX), &batch(entry, 2).payload().unwrap());
        fixture.arrives(entry, block, Vec::new(), &mut Vec::new());
    }
    fixture.event("?");
    assert!(fixture.seen.join(" ").starts_with("flow4 unreadable1 unreadable2 unreadable3 discard1"));
    let mut fixture = Fixture::new(rules(), None);
    fixture.event("^0");
    fixture.arrives(1, PayloadBlock::build(&claims(i32::MAX), b""), Vec::new(), &mut Vec::new());
    fixture.event("R");
    assert_eq!(fixture.seen.join(" "), "flow4 again flow2147483647");
}

#[test]
fn compressed_and_corrupt_batches() {
    use pulsar_proto::proto::CompressionType;
    let plain = batch(1, 2).payload().unwrap();
    let compressed = |size: usize, plain: &Bytes| {
        let metadata = MessageMetadata {
            num_messages_in_batch: Some(2),
            compression: Some(CompressionType::Zlib as i32),
            uncompressed_size: Some(size as u32),
            ..metadata()
        };
        PayloadBlock::build(&metadata, &pulsar_proto::compression::compress(CompressionType::Zlib, plain))
    };
    let check = |block: PayloadBlock, expected: &str| {
        let mut fixture = Fixture::new(rules(), None);
        fixture.event("^0");
        fixture.arrives(1, block, Vec::new(), &mut Vec::new());
        fixture.event("?");
        assert_eq!(fixture.seen.join(" "), expected);
    };
    check(compressed(plain.len(), &plain), "flow4 1.0 1.1 flow2");
    check(compressed(plain.len() + 1, &plain), "flow4 unreadable1 discard1 flow2");
    // A client with a higher limit may be able to read this one, so it is not acknowledged.
    check(compressed(100_000_000, &plain), "flow4 unreadable1 flow2");
    // The second message is truncated. The first is delivered, and then the whole entry is discarded.
    let cut = plain.slice(..plain.len() - 1);
    check(compressed(cut.len(), &cut), "flow4 1.0 unreadable1 discard1 flow2");
}

#[test]
fn an_encrypted_entry_is_kept_discarded_or_delivered() {
    for (on_encrypted, expected) in [
        (OnEncrypted::Fail, "flow4 unreadable1 flow3"),
        (OnEncrypted::Discard, "flow4 discard1 flow3"),
        (OnEncrypted::Deliver, "flow4 secret flow2"),
    ] {
        check_with(PartitionConfig { on_encrypted, ..rules() }, None, "^0 e1 ?", expected);
    }
}

#[test]
fn permits_on_demand_are_granted_only_when_the_application_waits() {
    let on_demand = || PartitionConfig { demand: Some(Demand::new(1000, 4)), ..rules() };
    check_with(on_demand(), None, "^0", "");
    check_with(on_demand(), None, "^0 ? ? m1 1?", "flow1 1");
    check_with(on_demand(), None, "^0 ? m1 ? v0 ? ^1 ?", "flow1 1 flow2 reconnect flow2");
}

#[test]
fn a_deferred_prefetch_begins_when_the_application_first_asks() {
    let deferred = || PartitionConfig { defers_prefetch: true, ..rules() };
    check_with(deferred(), None, "^0 v0 ^1", "reconnect");
    check_with(deferred(), None, "^0 ? ? m1 ? v0 ^1", "flow4 1 reconnect flow4");
    check_with(deferred(), None, "^0 v0 ? ^1 ?", "reconnect flow4");
}

#[test]
fn decompression_waits_for_memory_and_an_oversize_entry_stays_unacknowledged() {
    const LIMIT: usize = 2 * OWN_BYTES;
    for codec in [CompressionType::Lz4, CompressionType::Zlib, CompressionType::Zstd, CompressionType::Snappy] {
        let pool = MemoryPool::new(LIMIT);
        let account = pool.account("a");
        let config = PartitionConfig { memory: Some(account.clone()), max_message_bytes: LIMIT, ..rules() };
        let (mut fixture, mut out) = (Fixture::new(config, None), Vec::new());
        fixture.event("^0");
        for (entry, size) in [(1, LIMIT), (2, LIMIT + 1)] {
            let (compression, uncompressed_size) = (Some(codec as i32), Some(size as u32));
            let metadata = MessageMetadata { compression, uncompressed_size, ..metadata() };
            let block = PayloadBlock::build(&metadata, &compress(codec, &vec![0; size].into()));
            fixture.arrives(entry, block, Vec::new(), &mut out);
        }
        let others = pool.account("b").try_acquire(4 * LIMIT).unwrap();
        assert!(fixture.machine.next(&mut out).is_none());
        assert_eq!(fixture.machine.missing_memory(), Some(LIMIT));
        drop(others);
        let message = fixture.machine.next(&mut out).unwrap().unwrap();
        assert_eq!((message.payload.len(), account.working_bytes()), (LIMIT, LIMIT));
        drop(message);
        assert!(matches!(fixture.machine.next(&mut out), Some(Err(ReceiveError::Unreadable { .. }))));
        assert!(!out.iter().any(|effect| matches!(effect, Effect::Discard { .. })));
        assert_eq!(account.working_bytes(), 0);
    }
}

#[test]
fn nothing_about_the_old_cluster_reaches_the_new_one() {
    // Entry 1 of the new cluster is another message than entry 1 of the old one.
    check("^0 m1 ? a0 v0 G ^1 @500", "flow4 1 reconnect flow4");
    check("^0 m1 ? v0 G ^1 a0 c0 n0 @90000", "flow4 1 reconnect flow4");
    check("^0 m1 ? v0 G ^1 m1 ? a1 @500", "flow4 1 reconnect flow4 1 i1");
    let from = Some(Start { id: Id::LATEST, inclusive: false });
    check_with(rules(), from, "^0 m5 ? v0 G ^1 m1 ?", "flow4 5 reconnect flow4 1");
}

#[test]
fn a_seek_separates_old_messages_from_new_ones() {
    check("^0 m5 m6 1 a0 S ? v0 Y1 ? ^1 m1 ?", "flow4 5 i5 reconnect reconnect flow4 1");
    check("^0 m5 S ? N ?", "flow4 reconnect 5");
    let from = Some(Start { id: Id::EARLIEST, inclusive: false });
    check_with(rules(), from, "^0 m5 ? S Y2 ^1 m2 ?", "flow4 5 reconnect flow4 2");
}

#[test]
fn an_entry_is_taken_whole_and_a_transaction_acknowledges_single_messages() {
    let mut fixture = Fixture::new(rules(), None);
    "^0 b1=3/3 m2".split(' ').for_each(|event| fixture.event(event));
    let mut messages = Vec::new();
    fixture.machine.next_entry(&mut messages, &mut Vec::new()).unwrap().unwrap();
    assert_eq!(messages.iter().map(|message| &message.payload).collect::<Vec<_>>(), ["1.0", "1.1"]);
    let ids = fixture.machine.acknowledge_in_transaction(messages[1].id()).unwrap();
    assert_eq!((ids.len(), &ids[0].ack_set[..], ids[0].batch_size()), (1, &[0b101][..], 3));
    // The transaction is aborted, so the message comes again.
    "? b1=3/2 ?".split(' ').for_each(|event| fixture.event(event));
    assert!(fixture.seen.contains(&"1.1".to_owned()), "{:?}", fixture.seen);
}
