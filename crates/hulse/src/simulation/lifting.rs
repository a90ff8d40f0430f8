//! Plays nodes with the usual faults and wrong clocks, while an administrator sets short policies and lifts them in time.
//! Nothing that the policies in force keep may be discarded.

use std::cell::Cell;
use std::time::Duration;

use client::ProducerOptions;
use futures_util::future::join_all;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::clients::retry;
use super::cluster::{BROKER_KEYS, Cluster, Region, TENANT};
use super::isolation::History;
use super::protocols::POLL_TIME;
use super::{PATIENCE, Verdict, draw, eventually, faults, in_time, node_clusters, pause};

const TTL: Duration = Duration::from_secs(5);
const WEEK_SECONDS: u64 = 7 * 86_400;
const ADMINISTRATORS: usize = 3;

pub(super) async fn history(seed: u64, shards: usize) -> Verdict {
    let cluster = Cluster::of(node_clusters::start_with(3, shards, BROKER_KEYS).await);
    in_time("creating the namespace", cluster.create_namespace()).await?;
    let (home, is_calm, mut random) = (&cluster.home, Cell::new(false), SmallRng::seed_from_u64(seed));
    let faults = async {
        let happened = faults::inject(&cluster, &mut random).await;
        is_calm.set(true);
        happened
    };
    let lifting = join_all((0..ADMINISTRATORS).map(|number| lift(home, number, &is_calm)));
    let (happened, kept, ()) = tokio::join!(faults, lifting, set_clocks(home, &is_calm));
    let kept = kept.concat();
    if kept.is_empty() {
        return Err("no policy was lifted in time".to_owned());
    }
    for topic in kept {
        let read = async || match home.admin("GET", &format!("persistent/{topic}/stats"), &Value::Null).await {
            Some((200, body)) => Ok(serde_json::from_slice::<Value>(&body).unwrap_or_default()),
            other => Err(format!("{topic} has no statistics: {other:?}")),
        };
        if eventually(PATIENCE, POLL_TIME, read).await?["subscriptions"]["s"]["msgBacklog"].as_u64() < Some(1) {
            return Err(format!("the message of {topic} is lost"));
        }
    }
    cluster.check_processes()?;
    happened
}

/// Gives one node at a time a clock that is a year ahead or behind.
async fn set_clocks(region: &Region, is_calm: &Cell<bool>) {
    while !is_calm.get() {
        let process = region.brokers[draw(0..region.brokers.len())].process();
        let year = Duration::from_secs(365 * 86_400);
        if draw(0..2) == 0 {
            process.set_clock_ahead(year)
        } else {
            process.set_clock_behind(year)
        }
        pause(100..8000).await;
        process.set_clock_ahead(Duration::ZERO);
        process.set_clock_behind(Duration::ZERO);
        pause(3000..6000).await;
    }
}

/// Returns the topics whose TTL was lifted before their message was that old. A topic applies its TTL when it is opened.
async fn lift(region: &Region, administrator: usize, is_calm: &Cell<bool>) -> Vec<String> {
    let (client, mut kept) = (region.client(), Vec::new());
    for round in (0..).take_while(|_| !is_calm.get()) {
        let namespace = format!("{TENANT}/lifted-{administrator}-{round}");
        let policies = json!({"replication_clusters": [region.name], "message_ttl_in_seconds": TTL.as_secs()});
        region.change("PUT", &format!("namespaces/{namespace}"), policies).await;
        let topic = format!("{namespace}/t");
        let names = [format!("persistent://{topic}")];
        retry(|| client.subscribe(&names, "s", Default::default())).await.close().await;
        let options = ProducerOptions { send_timeout: None, ..ProducerOptions::default() };
        let producer = retry(|| client.producer(&names[0], options.clone())).await;
        let began = Instant::now();
        let is_stored = producer.send(super::script::message("m")).await.is_ok();
        pause(0..3000).await;
        let path = match draw(0..2) {
            0 => format!("namespaces/{namespace}/messageTTL"),
            _ => format!("persistent/{topic}/messageTTL?messageTTL={WEEK_SECONDS}"),
        };
        region.change("POST", &path, json!(WEEK_SECONDS)).await;
        if is_stored && began.elapsed() < TTL {
            kept.push(topic.clone());
        }
        producer.close().await;
        sleep(TTL).await;
        region.admin("PUT", &format!("persistent/{topic}/unload"), &Value::Null).await;
        region.admin("GET", &format!("persistent/{topic}/stats"), &Value::Null).await;
    }
    client.close().await;
    kept
}

#[test]
fn lifted_policies_and_wrong_clocks_discard_nothing() {
    History::new(async |seed| history(seed, runtime::cores()).await).check([0]);
}

#[test]
#[ignore = "long"]
fn believing_a_wrong_clock_is_found() {
    let history = History::new(async |seed| history(seed, runtime::cores()).await);
    history.check_finds("the own clock is believed", "is lost", 0..5);
}
