//! The conditions of slow disks. The load goes on after each cure, because without samples they would close too.

use bookkeeper_proto::{BookieId, EntryId, LedgerId};
use client::{Producer, ReaderOptions, StartPosition};
use ledger::BookieAccess as _;

use super::*;

const KEYS: &str = "transactionCoordinatorEnabled=false journalCommitOnIoThreads=false statsUpdateFrequencyInSecs=10";

/// Makes each operation take this long, however many there are.
fn slow_down(server: &Server, latency: Duration) {
    server.disk().set_speed(Speed::CLOUD_VOLUME, move |_| runtime::simulation::Device::idle().occupy(latency));
}

async fn replace_disks(servers: &[Server]) {
    servers.iter().for_each(|server| server.set_disk_speed(Speed::CLOUD_VOLUME));
}

/// Sends enough messages for a percentile in five seconds.
async fn publish_round(producer: &Producer) {
    tokio::join!(join_all((0..20).map(|_| producer.publish(["x"]))), wait(5 * SECOND));
}

#[test]
fn publishes_are_slow_until_the_disk_is_replaced() {
    script(async || {
        let all = [standalone(KEYS).await];
        let producer = all[0].producer("t").await;
        producer.publish(["first"]).await;
        slow_down(&all[0], 1500 * MILLISECOND);
        let steps = async {
            wait(3 * MINUTE).await;
            assert_eq!(all[0].findings().await.count(&list::SLOW_WRITES), 0, "it has not lasted long enough");
            all[0].cures(&[list::PUBLISH_P99, list::PUBLISH_P95, list::SLOW_WRITES], replace_disks(&all)).await;
        };
        // A simulated commit may be seen before its end, so only a write that waits for another is sure to be slow.
        let publish = async || {
            producer.publish(["ahead"]).await;
            publish_round(&producer).await;
        };
        repeating(publish, steps).await;
    });
}

#[test]
fn fsyncs_are_slow_until_the_disk_is_replaced() {
    script(async || {
        let all = [standalone(KEYS).await];
        let producer = all[0].producer("t").await;
        // The log measures the time within one step, which passes only by a leap.
        all[0].disk().set_speed(Speed { operations_per_second: 20, ..Speed::CLOUD_VOLUME }, runtime::simulation::leap);
        let steps = all[0].cures(&[list::JOURNAL_SYNC], replace_disks(&all));
        repeating(async || publish_round(&producer).await, steps).await;
    });
}

#[test]
fn adds_are_slow_until_the_disks_are_replaced() {
    script(async || {
        let all = nodes::<2>(KEYS).await;
        announce_fault(warnings::ABSENT_NODE);
        let producer = all[0].producer("t").await;
        slow_down(other_than_owner(&all, "t").await, 125 * MILLISECOND);
        let steps = all[0].cures(&[list::BOOKIE_ADD], replace_disks(&all));
        repeating(async || publish_round(&producer).await, steps).await;
    });
}

/// Stores entries of `t` that no cache has, and returns their ledger.
async fn store_uncached(server: &Server) -> LedgerId {
    announce_fault(warnings::ABSENT_NODE);
    server.subscribe("t", "s").await.close().await;
    server.publish("t", numbers(0..3)).await;
    server.crash().await;
    LedgerId(server.get(&topic("t/internalStats")).await["ledgers"][0]["ledgerId"].as_i64().unwrap())
}

#[test]
fn reads_of_a_broker_are_slow_until_the_disk_is_replaced() {
    script(async || {
        let all = [standalone(KEYS).await];
        store_uncached(&all[0]).await;
        slow_down(&all[0], 50 * MILLISECOND);
        let client = all[0].pulsar();
        let read = async || {
            let reader = client.reader("t", StartPosition::Earliest, ReaderOptions::default()).await.unwrap();
            tokio::join!(reader.next(), wait(450 * MILLISECOND)).0.unwrap();
            reader.close().await;
        };
        repeating(read, all[0].cures(&[list::READ_P99], replace_disks(&all))).await;
    });
}

#[test]
fn reads_of_a_bookie_are_slow_until_the_disk_is_replaced() {
    script(async || {
        let all = nodes::<1>(KEYS).await;
        let ledger = store_uncached(&all[0]).await;
        slow_down(&all[0], 1200 * MILLISECOND);
        let runtime = tokio::runtime::Handle::current();
        let bookies =
            ledger::directory::RemoteBookies::new(all[0].store(), Default::default(), Default::default(), runtime);
        let bookie = bookies.find(&BookieId(format!("{}:3181", all[0].host()))).await.unwrap();
        let read = async || {
            let reads = (0..12).map(|_| bookie.read(ledger, EntryId(1), EntryId(1), 1000));
            assert!(tokio::join!(join_all(reads), wait(5 * SECOND)).0.iter().all(Result::is_ok));
        };
        repeating(read, all[0].cures(&[list::BOOKIE_READ], replace_disks(&all))).await;
    });
}
