//! What it costs to find and to fetch one old record of a long partition.

use client::{Batching, CompressionType, ProducerOptions, Transaction};
use kafka_protocol::ResponseError::OffsetOutOfRange;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, TopicName};
use kafka_protocol::records::RecordBatchDecoder;

use super::start;
use crate::simulation::protocols::kafka::{Connection, Routed};
use crate::simulation::script::*;

/// A partition has this many entries of this size, which makes 8 MB.
const ENTRIES: u64 = 400;
const ENTRY_BYTES: usize = 20_000;

/// The timestamp with which ListOffsets asks for the latest record.
const MAX_TIMESTAMP: i64 = -3;

/// The timestamps lie years back and are nearly in order, as a mirror leaves them. One record is from the far future.
fn time_of(offset: u64) -> u64 {
    if offset == 300 { 1 << 42 } else { 1_500_000_000_000 + 1000 * offset - 1500 * (offset % 2) }
}

fn first_from(time_ms: u64) -> i64 {
    (0..ENTRIES).find(|offset| time_of(*offset) >= time_ms).map_or(-1, |offset| offset as i64)
}

async fn mirror(kafka: &mut Connection) {
    for offset in 0..ENTRIES {
        kafka.try_produce("t", time_of(offset), &[("", vec![b'x'; ENTRY_BYTES])]).await.unwrap();
    }
}

/// Restarts the server, and opens the partition.
async fn restart(server: &Server) -> Connection {
    server.stop().await;
    server.start().await;
    server.get(&topic("t-partition-0/internalStats")).await;
    let mut kafka = server.kafka().await;
    assert_eq!(kafka.log_start("t").await, 0);
    kafka
}

/// Requires exact answers, and returns the most bytes that one of them has read from the disk.
async fn search(server: &Server, kafka: &mut Connection) -> u64 {
    let times = [time_of(250), time_of(101), time_of(102) + 1, 0, time_of(350), 1 << 42, (1 << 42) + 1];
    let mut most_bytes = 0;
    for (time_ms, expected) in times.map(|ms| (ms as i64, first_from(ms))).into_iter().chain([(MAX_TIMESTAMP, 300)]) {
        let before = server.disk().counts().read_bytes;
        assert_eq!(kafka.offset_at("t", time_ms).await, expected, "{time_ms}");
        most_bytes = most_bytes.max(server.disk().counts().read_bytes - before);
    }
    most_bytes
}

#[test]
fn a_search_among_old_timestamps_is_exact_and_reads_little() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=-1").await;
        mirror(&mut kafka).await;
        let read_bytes = search(&server, &mut restart(&server).await).await;
        assert!((100_000..600_000).contains(&read_bytes), "{read_bytes}");
    });
}

/// Searches a partition whose records have these timestamps, and requires the exact answer.
async fn check_search(kafka: &mut Connection, times_ms: &[i64], wanted_ms: i64) {
    let expected = times_ms.iter().position(|time_ms| *time_ms >= wanted_ms).map_or(-1, |offset| offset as i64);
    assert_eq!(kafka.offset_at("t", wanted_ms).await, expected, "{wanted_ms}");
}

#[test]
fn a_search_among_large_batches_at_a_steady_rate_reads_two_of_them() {
    // The nine records of a batch each have their own timestamp, or share one.
    for sharing in [1, 9] {
        script(async move || {
            runtime::simulation::speed_up_network();
            let (server, mut kafka) = start("retention.ms=-1").await;
            let times_ms = Vec::from_iter((0..16 * 9).map(|offset| 1_500_000_000_000 + offset / sharing * 10));
            for batch in times_ms.chunks(9) {
                kafka.produce_at("t", batch, &" ".repeat(100_000)).await;
            }
            let mut kafka = restart(&server).await;
            for wanted_ms in [times_ms[30], times_ms[72], times_ms[80] + 1, times_ms[107], times_ms[130] - 1] {
                let before = server.disk().counts().read_bytes;
                check_search(&mut kafka, &times_ms, wanted_ms).await;
                let read_bytes = server.disk().counts().read_bytes - before;
                assert!((900_000..2_000_000).contains(&read_bytes), "{wanted_ms}: {read_bytes}");
            }
        });
    }
}

#[test]
fn a_search_is_exact_if_the_rate_varies_and_batches_overlap_in_time() {
    script(async || {
        let (_server, mut kafka) = start("retention.ms=-1").await;
        // The distances grow from 0 to 500 ms, and a record is up to 22 ms ahead.
        let time_at = |offset: i64| 1_500_000_000_000 + offset.pow(4) / 50_000 + offset * 7919 % 23;
        let times_ms = Vec::from_iter((0..180).map(time_at));
        for batch in times_ms.chunks(3) {
            kafka.produce_at("t", batch, "x").await;
        }
        for wanted_ms in times_ms.iter().flat_map(|time_ms| [*time_ms, time_ms + 1]) {
            check_search(&mut kafka, &times_ms, wanted_ms).await;
        }
    });
}

#[test]
fn of_other_protocols_only_compressed_batches_are_read_and_only_once() {
    use CompressionType::{Lz4, None as Plain};
    for (is_batched, compression, is_read) in [(false, Lz4, false), (true, Plain, false), (true, Lz4, true)] {
        script(async move || {
            runtime::simulation::speed_up_network();
            let (server, _) = start("retention.ms=-1").await;
            let batching = is_batched.then(Batching::default);
            let options = ProducerOptions { batching, compression, ..ProducerOptions::default() };
            let producer = server.pulsar().producer("t", options).await.unwrap();
            // It does not get smaller.
            let value = bytes::Bytes::from_iter((0..ENTRY_BYTES).map(|_| runtime::random::value::<u8>()));
            for offset in 0..ENTRIES {
                let record = client::OutgoingMessage { event_time_ms: Some(time_of(offset)), ..value.clone().into() };
                producer.send(record).await.unwrap();
            }
            producer.close().await;
            for is_read in [is_read, false] {
                let read_bytes = search(&server, &mut restart(&server).await).await;
                assert!(if is_read { read_bytes > 4_000_000 } else { read_bytes < 600_000 }, "{read_bytes}");
            }
        });
    }
}

#[test]
fn a_search_is_exact_after_a_crash_has_lost_the_end_of_the_index() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=-1").await;
        mirror(&mut kafka).await;
        search(&server, &mut super::crash(&server).await).await;
    });
}

/// Fetches one batch with `read_committed`. Returns the error code, the last stable offset and the first value.
async fn fetch_committed(kafka: &mut Connection, offset: i64) -> (i16, i64, Option<String>) {
    let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1);
    let topic = FetchTopic::default().with_topic(TopicName("t".into())).with_partitions(vec![partition]);
    let request = FetchRequest::default().with_isolation_level(1).with_min_bytes(1).with_max_wait_ms(5000);
    let fetched = kafka.call(11, request.with_topics(vec![topic])).await.responses.remove(0).partitions.remove(0);
    let batches = RecordBatchDecoder::decode_all(&mut fetched.records.unwrap_or_default()).unwrap();
    let record = batches.into_iter().flat_map(|batch| batch.records).find(|record| !record.control);
    let value = record.map(|record| String::from_utf8_lossy(&record.value.unwrap()).trim_end().to_owned());
    (fetched.error_code, fetched.last_stable_offset, value)
}

/// Returns the first committed value from an offset on, as a consumer with `read_committed` finds it.
async fn first_committed(kafka: &mut Connection, mut offset: i64) -> String {
    loop {
        match fetch_committed(kafka, offset).await.2 {
            Some(value) => return value,
            None => offset += 1,
        }
    }
}

#[test]
fn a_fetch_among_large_batches_reads_few_of_them() {
    script(async || {
        runtime::simulation::speed_up_network();
        let (server, mut kafka) = start("retention.ms=-1").await;
        for offset in 0..32 {
            kafka.produce("t", &[("", offset.to_string() + &" ".repeat(400_000))]).await;
        }
        for offset in [0, 6, 30] {
            let (mut kafka, before) = (restart(&server).await, server.disk().counts().read_bytes);
            assert_eq!(first_committed(&mut kafka, offset).await, offset.to_string());
            let read_bytes = server.disk().counts().read_bytes - before;
            assert!(read_bytes < 1_800_000, "{offset}: {read_bytes}");
        }
    });
}

#[test]
fn an_aborted_record_stays_hidden_if_its_ledger_is_trimmed_while_it_is_read() {
    script(async || {
        runtime::simulation::speed_up_network();
        // The nodes stop one after the other at the end.
        announce("connection lost");
        let settings = "--kafka managedLedgerMaxEntriesPerLedger=3 managedLedgerMinLedgerRolloverTimeMinutes=0";
        let cluster: [Server; 3] = nodes(settings).await;
        cluster[0].kafka().await.create("t", "retention.ms=-1").await;
        let mut producer = Routed::transactional(cluster[0].host(), "t", "id");
        producer.transact(["aborted".to_owned(), " ".repeat(500_000)], false).await;
        wait(30 * SECOND).await;
        let mut consumer = producer.leader().await;
        cluster.iter().for_each(|node| node.set_disk_speed(Speed { bytes_per_second: 150_000, ..Speed::CLOUD_VOLUME }));
        let trimming = async {
            wait(500 * MILLISECOND).await;
            cluster[0].delete(&topic("t-partition-0/truncate")).await;
        };
        let ((code, _, value), ()) = tokio::join!(fetch_committed(&mut consumer, 0), trimming);
        assert_eq!((value, code), (None, OffsetOutOfRange.code()));
    });
}

#[test]
fn a_transaction_does_not_stay_open_because_its_marker_was_trimmed_before_it_was_read() {
    script(async || {
        runtime::simulation::speed_up_network();
        let (server, _) = start("retention.ms=-1").await;
        // This is too little for an index. The first ledger has the offsets up to 5, and the second 6 and 7.
        let mut producer = Routed::transactional(server.host(), "t", "id");
        producer.transact(["first"], true).await;
        producer.transact([200_000, 100_000, 200_000].map(|bytes| " ".repeat(bytes)), true).await;
        wait(30 * SECOND).await;
        restart(&server).await;
        Routed::transactional(server.host(), "t", "other").transact(["last"], true).await;
        wait(30 * SECOND).await;
        let mut kafka = restart(&server).await;
        // The search for the first marker ends within the second transaction.
        assert_eq!(first_committed(&mut kafka, 0).await, "first");
        kafka.delete_records("t", 6).await.unwrap();
        wait(10 * SECOND).await;
        assert_eq!(fetch_committed(&mut kafka, 6).await, (0, 8, Some("last".to_owned())));
    });
}

#[test]
fn an_early_record_of_a_transaction_is_fetched_without_the_rest_of_its_partition() {
    script(async || {
        let (server, _) = start("").await;
        let mut producer = Routed::transactional(server.host(), "t", "id");
        // Transaction `n` has the offsets from `10 * n`, of which the last is its marker. The even ones are aborted.
        for number in 0..ENTRIES / 10 {
            producer.transact(vec![format!("{number:<ENTRY_BYTES$}"); 9], number % 2 == 1).await;
        }
        wait(30 * SECOND).await;
        let mut kafka = restart(&server).await;
        let before = server.disk().counts().read_bytes;
        assert_eq!(first_committed(&mut kafka, 8).await, "1");
        wait(10 * SECOND).await;
        let read_bytes = server.disk().counts().read_bytes - before;
        assert!(read_bytes < 5_000_000, "{read_bytes}");
        assert_eq!(first_committed(&mut kafka, 308).await, "31");

        let read = server.read("t-partition-0").await;
        let committed = (1..ENTRIES / 10).step_by(2).flat_map(|number| [number; 9]);
        assert!(read.iter().map(|text| text.trim_end().parse::<u64>().unwrap()).eq(committed));
        // The markers between the records leave no gaps in the time index.
        let (mut kafka, before) = (restart(&server).await, server.disk().counts().read_bytes);
        assert_eq!(kafka.offset_at("t", unix_ms() as i64).await, -1);
        assert!(server.disk().counts().read_bytes - before < 600_000);
    });
}

/// Writes `before`, `long` in a transaction that stays open, `after`, and then 8 MB.
async fn begin_long_transaction(server: &Server, kafka: &mut Connection) -> Transaction {
    runtime::simulation::speed_up_network();
    let producer = server.producer("t").await;
    let mut long = server.pulsar().transaction(HOUR).await.unwrap();
    producer.publish(["before"]).await;
    long.queue(&producer, message("long")).await.unwrap();
    producer.publish(["after"]).await;
    producer.close().await;
    mirror(kafka).await;
    long
}

/// Opens the partition and fetches. Returns the first committed value from an offset on, and how many bytes that has read.
async fn fetch_cold(server: &Server, offset: i64) -> (String, u64) {
    let (before, mut kafka) = (server.disk().counts().read_bytes, server.kafka().await);
    assert_eq!(kafka.log_start("t").await, 0);
    let value = first_committed(&mut kafka, offset).await;
    wait(10 * SECOND).await;
    (value, server.disk().counts().read_bytes - before)
}

#[test]
fn the_outcome_of_a_long_transaction_is_known_without_reading_to_its_marker() {
    for (commits, crashes, expected) in [(true, false, "long"), (false, false, "after"), (false, true, "after")] {
        script(async move || {
            let (server, mut kafka) = start("retention.ms=-1").await;
            let long = begin_long_transaction(&server, &mut kafka).await;
            if commits { long.commit().await } else { long.abort().await }.unwrap();
            if crashes {
                wait(3 * SECOND).await;
                server.crash().await;
            } else {
                server.stop().await;
                server.start().await;
            }
            let (value, read_bytes) = fetch_cold(&server, 1).await;
            assert!(value == expected && read_bytes < 5_000_000, "{value} {read_bytes}");
            let before = server.disk().counts().read_bytes;
            let second = topic("t-partition-0/examinemessage?initialPosition=earliest&messagePosition=2");
            assert_eq!(server.get(&second).await, "long");
            // Any read that misses the cache takes 64 entries.
            assert!(server.disk().counts().read_bytes - before < 2_000_000);
        });
    }
}

#[test]
fn an_open_transaction_is_known_without_reading_what_follows_it_and_can_still_end() {
    for (commits, expected) in [(true, "long"), (false, "after")] {
        script(async move || {
            let (server, mut kafka) = start("retention.ms=-1").await;
            let long = begin_long_transaction(&server, &mut kafka).await;
            wait(3 * SECOND).await;
            server.crash().await;
            let (value, read_bytes) = fetch_cold(&server, 0).await;
            assert!(value == "before" && read_bytes < 5_000_000, "{value} {read_bytes}");
            assert_eq!(server.read("t-partition-0").await, ["before"]);
            if commits { long.commit().await } else { long.abort().await }.unwrap();
            assert_eq!(fetch_cold(&server, 1).await.0, expected);
            restart(&server).await;
            assert_eq!(fetch_cold(&server, 1).await.0, expected);
        });
    }
}

#[test]
fn an_index_of_aborted_transactions_that_is_missing_or_corrupt_is_built_again_once() {
    const KEY: &[u8] = b"hulse.aborted-index-1";
    // The first damage renames the property. The second changes the end of the aborted transaction's id.
    for is_missing in [true, false] {
        script(async move || {
            let (server, mut kafka) = start("retention.ms=-1").await;
            let long = begin_long_transaction(&server, &mut kafka).await;
            let id = format!(";{}:{}:", long.id().coordinator, long.id().sequence);
            long.abort().await.unwrap();
            wait(30 * SECOND).await;
            drop(kafka);
            server.put(&topic("t-partition-0/unload"), ()).await;
            let damage = |node: &mut [u8]| {
                let end_of = |part: &[u8]| node.windows(part.len()).rposition(|it| it == part).unwrap() + part.len();
                let at = if is_missing { end_of(KEY) - 1 } else { end_of(id.as_bytes()) - 2 };
                node[at] ^= 1;
            };
            server.damage_metadata("/managed-ledgers/public/default/persistent/t-partition-0", damage).await;
            for expected_bytes in [8_000_000..14_000_000, 0..5_000_000] {
                server.crash().await;
                let (value, read_bytes) = fetch_cold(&server, 1).await;
                assert!(value == "after" && expected_bytes.contains(&read_bytes), "{value} {read_bytes}");
            }
        });
    }
}

#[test]
fn more_aborted_transactions_than_the_index_lists_all_stay_hidden() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=-1").await;
        runtime::simulation::speed_up_network();
        let (client, producer) = (server.pulsar(), server.producer("t").await);
        let mut long = client.transaction(HOUR).await.unwrap();
        long.queue(&producer, message("long")).await.unwrap();
        // Transaction `n` has the offset `2 * n + 1`. Every eighth is committed.
        for number in 0..320 {
            let mut short = client.transaction(HOUR).await.unwrap();
            short.queue(&producer, message(&number.to_string())).await.unwrap();
            if number % 8 == 7 { short.commit().await } else { short.abort().await }.unwrap();
        }
        mirror(&mut kafka).await;
        long.commit().await.unwrap();
        producer.close().await;
        restart(&server).await;
        let (value, read_bytes) = fetch_cold(&server, 0).await;
        assert!(value == "long" && read_bytes < 5_000_000, "{value} {read_bytes}");
        assert_eq!(fetch_cold(&server, 1).await.0, "7");
        restart(&server).await;
        let committed = (7..320).step_by(8).map(|number| number.to_string());
        let read = server.read("t-partition-0").await;
        assert_eq!(read[..41], Vec::from_iter(["long".to_owned()].into_iter().chain(committed)));
        assert_eq!(read.len(), 41 + ENTRIES as usize);
    });
}

#[test]
fn crashes_at_any_stage_of_the_indexes_change_no_outcome() {
    script(async || {
        runtime::simulation::speed_up_network();
        let (server, _) = start("retention.ms=-1").await;
        let (client, mut open, mut committed) = (server.pulsar(), Vec::new(), Vec::new());
        // Each round begins a transaction, ends the one of the round before the last, and crashes a little later.
        for round in 0..10_u32 {
            let producer = server.producer("t").await;
            let mut transaction = client.transaction(HOUR).await.unwrap();
            transaction.queue(&producer, message(&round.to_string())).await.unwrap();
            producer.publish([" ".repeat(600_000)]).await;
            producer.close().await;
            open.push((round, transaction));
            let ending = if round == 9 { open.len() } else { open.len().saturating_sub(2) };
            for (number, transaction) in open.drain(..ending) {
                if number % 3 == 0 { transaction.abort().await } else { transaction.commit().await }.unwrap();
                committed.extend((number % 3 != 0).then(|| number.to_string()));
            }
            wait(round % 5 * 600 * MILLISECOND).await;
            server.crash().await;
            let read = server.read("t-partition-0").await;
            assert_eq!(Vec::from_iter(read.into_iter().filter(|text| text.len() < 10)), committed, "round {round}");
        }
    });
}

#[test]
fn a_backlog_on_many_partitions_is_read_while_the_client_is_busy() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone("--kafka").await;
        let mut kafka = server.kafka().await;
        let names = Vec::from_iter((0..20).map(|number| format!("t{number}")));
        for name in &names {
            kafka.create(name, "").await;
            for _ in 0..6 {
                kafka.produce(name, &[("", vec![b'x'; 40_000])]).await;
            }
        }
        server.crash().await;
        let mut kafka = server.kafka().await;
        for name in &names {
            server.get(&topic(&format!("{name}-partition-0/internalStats"))).await;
        }
        let mut converted = Vec::new();
        // The client goes back once, and must not get what was read ahead.
        for offset in [0, 1, 2, 0, 5] {
            let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1);
            let wanted = FetchTopic::default().with_partitions(vec![partition]);
            let topics = names.iter().map(|name| wanted.clone().with_topic(TopicName(name.clone().into())));
            for topic in kafka.call(11, FetchRequest::default().with_topics(topics.collect())).await.responses {
                let batches = RecordBatchDecoder::decode_all(&mut topic.partitions[0].records.clone().unwrap());
                assert_eq!(Vec::from_iter(batches.unwrap().iter().map(|batch| batch.records[0].offset)), [offset]);
            }
            wait(SECOND / 10).await;
            converted.push(server.metric_sum("kop_server_CONSUME_MESSAGE_CONVERSIONS", &[]).await);
        }
        assert_eq!(converted[..3], [40, 60, 80]);
    });
}

#[test]
fn partitions_with_a_backlog_are_served_in_turn() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone("--kafka").await;
        let mut kafka = server.kafka().await;
        let names = Vec::from_iter((0..12).map(|number| format!("t{number}")));
        for name in &names {
            kafka.create(name, "").await;
            for _ in 0..6 {
                kafka.produce(name, &[("", vec![b'x'; 1000])]).await;
            }
        }
        let mut offsets = [0_i64; 12];
        while offsets != [6; 12] {
            let topics = names.iter().zip(offsets).map(|(name, offset)| {
                let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1);
                FetchTopic::default().with_topic(TopicName(name.clone().into())).with_partitions(vec![partition])
            });
            // An answer has room for four batches.
            let request = FetchRequest::default().with_max_bytes(4500).with_topics(topics.collect());
            let answer = kafka.call(11, request).await;
            for (topic, offset) in answer.responses.iter().zip(&mut offsets) {
                *offset += i64::from(topic.partitions[0].records.as_ref().is_some_and(|records| !records.is_empty()));
            }
            assert!(offsets.iter().max().unwrap() - offsets.iter().min().unwrap() <= 2, "{offsets:?}");
            wait(SECOND / 10).await;
        }
    });
}

#[test]
fn a_full_answer_waits_for_no_other_read() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone("--kafka journalCommitOnIoThreads=false").await;
        let mut kafka = server.kafka().await;
        kafka.create("cold", "").await;
        kafka.produce("cold", &[("", vec![b'x'; 200_000])]).await;
        server.crash().await;
        let mut kafka = server.kafka().await;
        kafka.create("hot", "").await;
        kafka.produce("hot", &[("", "x")]).await;
        // Returns whether the answer, which has room for one batch, has that of `hot`.
        let mut fetch = async |cold_offset: i64| {
            let topics = [("hot", 0), ("cold", cold_offset)].map(|(name, offset)| {
                let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1);
                FetchTopic::default().with_topic(TopicName(name.into())).with_partitions(vec![partition])
            });
            let answer = kafka.call(11, FetchRequest::default().with_max_bytes(1).with_topics(topics.into())).await;
            answer.responses[0].partitions[0].records.as_ref().is_some_and(|records| !records.is_empty())
        };
        for _ in 0..2 {
            assert!(fetch(1).await);
            wait(SECOND).await;
        }
        server.disk().set_speed(Speed::CLOUD_VOLUME, |_| runtime::simulation::Device::idle().occupy(SECOND / 10));
        let asked = Instant::now();
        assert!(fetch(0).await);
        assert!(asked.elapsed() < SECOND / 50, "{:?}", asked.elapsed());
        server.set_disk_speed(Speed::CLOUD_VOLUME);
    });
}
