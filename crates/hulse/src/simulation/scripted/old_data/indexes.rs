//! What it costs SQL to read a short range of publish times from a long topic.

use std::ops::RangeInclusive;

use client::ScanOptions;

use crate::simulation::script::*;

const RETENTION: &str = "defaultRetentionTimeInMinutes=600 defaultRetentionSizeInMB=-1";

/// Publishes a message of 20 KB every second, and returns when the one with the number 100 was sent.
async fn publish(server: &Server, messages: u64) -> u64 {
    server.subscribe("t", "s").await.close().await;
    let (producer, mut sent_ms) = (server.producer("t").await, Vec::new());
    for number in 0..messages {
        sent_ms.push(unix_ms());
        producer.publish([format!("{number:<20000}")]).await;
        wait(SECOND).await;
    }
    producer.close().await;
    sent_ms[100]
}

/// Restarts the server and scans. Returns the numbers of the messages, and how many bytes the disk has read.
async fn scan(server: &Server, times_ms: RangeInclusive<u64>) -> (Vec<u64>, u64) {
    server.stop().await;
    server.start().await;
    let before = server.disk().counts().read_bytes;
    (published_within(server, times_ms).await, server.disk().counts().read_bytes - before)
}

async fn published_within(server: &Server, times_ms: RangeInclusive<u64>) -> Vec<u64> {
    let options = ScanOptions {
        name: "sql".to_owned(),
        published_from_ms: None,
        published_within_ms: Some(times_ms),
        read_compacted: false,
        buffer_bytes: 100_000,
    };
    let (mut scan, mut messages, mut numbers) =
        (server.pulsar().scan("t", options).await.unwrap(), Vec::new(), Vec::new());
    while scan.next_entry(&mut messages).await.unwrap() {
        numbers.extend(
            messages.iter().map(|one| str::from_utf8(&one.payload).unwrap().trim_end().parse::<u64>().unwrap()),
        );
    }
    numbers
}

#[test]
fn a_range_of_publish_times_costs_the_same_in_a_longer_topic() {
    script(async || {
        runtime::simulation::speed_up_network();
        let mut costs = Vec::new();
        for messages in [200, 600] {
            let server = standalone(RETENTION).await;
            let from_ms = publish(&server, messages).await;
            let (numbers, read_bytes) = scan(&server, from_ms..=from_ms + 2500).await;
            assert_eq!(numbers, [100, 101, 102]);
            assert_eq!(scan(&server, 0..=1).await.0, [0; 0]);
            costs.push(read_bytes);
        }
        assert!(costs[1] < 2_000_000 && costs[1] <= costs[0] * 3 / 2, "{costs:?}");
    });
}

#[test]
fn the_publish_times_of_a_topic_without_an_index_are_read_once_however_long_that_takes() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone("").await;
        let from_ms = publish(&server, 400).await;
        server.set_disk_speed(Speed { bytes_per_second: 1_000_000, ..Speed::CLOUD_VOLUME });
        for expected_bytes in [8_000_000..11_000_000, 0..2_000_000] {
            let (numbers, read_bytes) = scan(&server, from_ms..=from_ms + 2500).await;
            assert!(numbers == [100, 101, 102] && expected_bytes.contains(&read_bytes), "{numbers:?} {read_bytes}");
        }
    });
}

/// Returns the offset at which the stored index of publish times ends.
async fn indexed_before(server: &Server) -> Option<u64> {
    let info = server.get(&topic("t/internal-info")).await;
    let stretches = info["properties"]["hulse.publish-time-index-1"].as_str()?.split(';').nth(1)?;
    stretches.rsplit(',').next()?.split(':').nth(1)?.parse().ok()
}

/// Without Kafka's clients, new messages take the offsets of the lost ones.
#[test]
fn a_write_cache_loses_no_message_that_the_stored_index_describes() {
    script(async || {
        announce("several bookies have crashed");
        announce_fault(warnings::ABSENT_NODE);
        runtime::simulation::speed_up_network();
        let servers: [Server; 3] = nodes(RETENTION).await;
        let server = &servers[0];
        let black_out = async || {
            servers.iter().for_each(Server::cut_power);
            wait(7 * SECOND).await;
            join_all(servers.iter().map(Server::start)).await;
            Server::close_pulsar_clients().await;
        };
        server.post("namespaces/public/default/writeCache", 1000).await;
        wait(SECOND).await;
        // The power fails one message after the index is stored.
        let (producer, mut sent, mut indexed) = (server.producer("t").await, 0, None);
        while indexed.is_none() {
            indexed = indexed_before(server).await;
            producer.publish([format!("{sent:<10000}")]).await;
            sent += 1;
        }
        black_out().await;

        // It fails again when the new messages are synced, before the index is stored again.
        let from_ms = unix_ms();
        server.publish("t", numbers(9000..9003)).await;
        wait(200 * MILLISECOND).await;
        black_out().await;
        assert_eq!(indexed_before(server).await, indexed);

        assert_eq!(published_within(server, from_ms..=unix_ms()).await, [9000, 9001, 9002]);
        let kept = published_within(server, 0..=from_ms - 1).await;
        assert!(kept.iter().copied().eq(0..kept.len() as u64), "{kept:?}");
        assert!((indexed.unwrap()..sent).contains(&(kept.len() as u64)), "{indexed:?} {} {sent}", kept.len());
    });
}
