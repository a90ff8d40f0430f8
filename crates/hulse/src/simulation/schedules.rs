//! Plays *schedules*: consumers of all four subscription types join, leave, stall and acknowledge at random, while their
//! topics are unloaded and the standalone server is stopped or loses its power.
//!
//! Read [`model`] first. It has the guarantees of a subscription that has one owner at a time. The weaker ones that hold
//! while a former owner still dispatches are checked in the random histories, by [`super::subscriptions`].

mod consumer;
mod model;
mod topic;

use client::SubscriptionType::{Exclusive, Failover, KeyShared, Shared};
use futures_util::future::join;
use tokio::sync::Mutex;

use self::topic::{Case, Phase, Topic};
use super::script::{Duration, Instant, SECOND, Server, join_all, script, standalone};
use super::{draw, pause};

/// Ledgers are small, so that some are closed and deleted between the restarts.
const SMALL_LEDGERS: &str = "managedLedgerMaxEntriesPerLedger=50 managedLedgerMinLedgerRolloverTimeMinutes=0";

#[test]
fn a_short_schedule_keeps_every_guarantee() {
    script(async || play(0, SECOND).await);
}

/// Each subscription type meets each combination of batches, partitions, keys and batch index acknowledgement.
#[test]
#[ignore = "long"]
fn all_schedules_keep_every_guarantee() {
    for combination in 0..16 {
        script(async move || play(combination, 5 * SECOND).await);
    }
}

async fn play(combination: u8, time_of_faults: Duration) {
    let batch_index = combination < 8;
    let server = standalone(&format!("{SMALL_LEDGERS} acknowledgmentAtBatchIndexLevelEnabled={batch_index}")).await;
    let (client, takeback_lock) = (topic::connect(&server), Mutex::new(()));
    let mut topics = Vec::new();
    for (kind, offset) in [(Exclusive, 0), (Failover, 3), (Shared, 6), (KeyShared, 1)] {
        let has = |bit: u8| (combination + offset) & bit == 0;
        let (partitions, keys) = (if has(2) { 1 } else { 4 }, if has(4) { 0 } else { 10 });
        let case = Case { kind, batched: has(1), partitions, keys, batch_index };
        topics.push(Topic::create(case, &server, &client, &takeback_lock).await);
    }
    let faults = async {
        let end = Instant::now() + time_of_faults;
        while Instant::now() < end {
            pause(300..2500).await;
            restart(&server, &topics, &takeback_lock, draw(0..3) == 0).await;
        }
        topics.iter().for_each(|topic| topic.phase.set(Phase::Draining));
        join_all(topics.iter().map(Topic::drain)).await;
        // After one more crash, new messages arrive, and none returns whose acknowledgement was confirmed.
        restart(&server, &topics, &takeback_lock, false).await;
        join_all(topics.iter().map(Topic::finish)).await;
    };
    join(faults, join_all(topics.iter().map(Topic::run))).await;
    join_all(topics.into_iter().map(Topic::check_and_delete)).await;
    client.close().await;
}

async fn restart(server: &Server, topics: &[Topic<'_>], takeback_lock: &Mutex<()>, is_clean: bool) {
    let _turn = takeback_lock.lock().await;
    for topic in topics {
        topic.begin_takeback(if is_clean { "the server is stopped" } else { "the server loses its power" });
    }
    if is_clean {
        server.stop().await
    } else {
        server.cut_power()
    }
    for topic in topics {
        topic.wait_for_in_flight().await;
        topic.with_both(model::Model::ended);
    }
    server.start().await;
}
