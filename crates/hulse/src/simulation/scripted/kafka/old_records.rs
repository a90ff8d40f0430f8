//! What it costs to find and to fetch one old record of a long partition.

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

#[test]
fn what_the_time_index_lacks_is_read_once() {
    script(async || {
        let server = standalone("--kafka").await;
        server.kafka().await.create("t", "retention.ms=-1").await;
        let producer = server.producer("t").await;
        for offset in 0..ENTRIES {
            let mut record = message(&"x".repeat(ENTRY_BYTES));
            record.event_time_ms = Some(time_of(offset));
            producer.send(record).await.unwrap();
        }
        producer.close().await;
        let read_bytes = search(&server, &mut restart(&server).await).await;
        assert!(read_bytes > 4_000_000, "{read_bytes}");
        let read_bytes = search(&server, &mut restart(&server).await).await;
        assert!(read_bytes < 600_000, "{read_bytes}");
    });
}

#[test]
fn a_search_is_exact_after_a_crash_has_lost_the_end_of_the_index() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=-1").await;
        mirror(&mut kafka).await;
        search(&server, &mut super::crash(&server).await).await;
    });
}

/// Returns the first committed value from an offset on, as a consumer with `read_committed` finds it.
async fn first_committed(kafka: &mut Connection, mut offset: i64) -> String {
    loop {
        let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1);
        let topic = FetchTopic::default().with_topic(TopicName("t".into())).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_isolation_level(1).with_min_bytes(1).with_max_wait_ms(5000);
        let fetched = kafka.call(11, request.with_topics(vec![topic])).await.responses.remove(0).partitions.remove(0);
        let batches = RecordBatchDecoder::decode_all(&mut fetched.records.unwrap_or_default()).unwrap();
        match batches.into_iter().flat_map(|batch| batch.records).find(|record| !record.control) {
            Some(record) => return String::from_utf8_lossy(&record.value.unwrap()).trim_end().to_owned(),
            None => offset += 1,
        }
    }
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
        // Any fetch that misses the cache reads 4 MB.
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
