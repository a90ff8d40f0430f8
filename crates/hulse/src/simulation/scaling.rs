//! A scalable topic splits and merges during all kinds of faults. Its subscription must get every confirmed message in
//! the order of its key, and nothing may be left of it afterwards.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use broker::api::TopicName;
use broker::scalable::{Layout, metadata_path};
use bytes::Bytes;
use client::{Client, ClientOptions, ConsumerOptions, InitialPosition, ProducerOptions};
use futures_util::future::join_all;
use metadata::MetadataStore as _;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use runtime::random;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, NAMESPACE, Region};
use super::isolation::History;
use super::{Verdict, faults, in_time, remains};

const KEYS: u32 = 8;
const SECOND: Duration = Duration::from_secs(1);

struct Scene<'a> {
    home: &'a Region,
    client: Client,
    topic: TopicName,
    /// The topic's path in the admin API.
    path: String,
    is_calm: Cell<bool>,
}

async fn history(seed: u64) -> Verdict {
    let home = Region::start("home", 0, (3, 4), "scalableTopicAutoScaleIntervalSeconds=5").await;
    let cluster = Cluster::of(home);
    in_time("creating the namespace", cluster.create_namespace()).await?;
    let (home, path) = (&cluster.home, format!("scalable/{NAMESPACE}/x"));
    in_time("creating the topic", home.change("PUT", &path, Value::Null)).await?;
    in_time("subscribing", home.change("PUT", &format!("{path}/subscriptions/s"), Value::Null)).await?;
    let client = Client::new(home.url("pulsar", 6650).parse().unwrap(), ClientOptions::default());
    let topic = TopicName::parse(&format!("topic://{NAMESPACE}/x")).unwrap();
    let scene = Scene { home, client, topic, path, is_calm: Cell::new(false) };

    let faults = async {
        let happened = faults::inject(&cluster, &mut SmallRng::seed_from_u64(seed)).await;
        scene.is_calm.set(true);
        happened
    };
    let (happened, confirmed, ()) = tokio::join!(faults, scene.publish(), scene.scale());
    happened?;
    in_time("finishing the last change", scene.until(|layout| layout.pending.is_none())).await?;
    let layout = scene.layout().await;
    let received = in_time("reading the segments", join_all(layout.segments.keys().map(|id| scene.read(*id)))).await?;
    check(&confirmed, received.concat())?;
    for key in 0..KEYS {
        let resuming = async { while !scene.send(&scene.layout().await, key).await {} };
        in_time("publishing after the faults", resuming).await?;
    }
    let skip = format!("{}/subscriptions/s/skip-all", scene.path);
    in_time("draining", home.change("POST", &skip, Value::Null)).await?;
    in_time("removing sealed segments", scene.until(|layout| layout.segments.len() == layout.active().len())).await?;
    scene.client.close().await;
    remains::delete_and_check(&cluster, &[]).await?;
    cluster.check_processes()?;
    let figures = format!("{} segments, {} messages", layout.next_segment_id, confirmed.len());
    if layout.next_segment_id < 3 || confirmed.is_empty() { Err(figures) } else { Ok(BTreeSet::from([figures])) }
}

/// A message may be there twice, and one that was not confirmed may be anywhere.
fn check(confirmed: &[u32], mut received: Vec<u32>) -> Result<(), String> {
    let (mut expected, mut unseen) = (confirmed.to_vec(), BTreeSet::from_iter(confirmed.iter().copied()));
    received.retain(|number| unseen.remove(number));
    expected.sort_by_key(|number| number % KEYS);
    received.sort_by_key(|number| number % KEYS);
    if received == expected { Ok(()) } else { Err(format!("{unseen:?} are lost, and the order is {received:?}")) }
}

impl Scene<'_> {
    async fn layout(&self) -> Layout {
        Layout::decode(&self.home.store.get(&metadata_path(&self.topic)).await.unwrap().unwrap().value).unwrap()
    }

    async fn until(&self, holds: impl Fn(&Layout) -> bool) {
        while !holds(&self.layout().await) {
            sleep(SECOND).await;
        }
    }

    async fn scale(&self) {
        while !self.is_calm.get() {
            let layout = self.layout().await;
            let active = layout.active();
            let change = match &active[usize::from(random::value::<u8>()) % active.len()..] {
                [one, other, ..] => format!("merge/{}/{}", one.id, other.id),
                rest => format!("split/{}", rest[0].id),
            };
            self.home.admin("POST", &format!("{}/{change}", self.path), &Value::Null).await;
            sleep(Duration::from_millis(random::value::<u64>() % 2000)).await;
        }
    }

    /// Returns the confirmed numbers. Every third message tries a layout that may be stale, which only sealing makes safe.
    async fn publish(&self) -> Vec<u32> {
        let (mut stale, mut confirmed) = (self.layout().await, Vec::new());
        for number in (0..).take_while(|_| !self.is_calm.get()) {
            let current = self.layout().await;
            if self.send(if number % 3 == 0 { &stale } else { &current }, number).await {
                confirmed.push(number);
            } else {
                stale = current;
            }
        }
        confirmed
    }

    async fn send(&self, layout: &Layout, number: u32) -> bool {
        sleep(SECOND / 20).await;
        let segment = layout.route(number % KEYS * (u32::MAX / KEYS + 1)).topic(&self.topic);
        let opening = self.client.producer(segment.as_str(), ProducerOptions::default());
        let Ok(Ok(producer)) = timeout(3 * SECOND, opening).await else { return false };
        let sent = timeout(3 * SECOND, producer.send(Bytes::from(number.to_string()))).await;
        let _ = timeout(SECOND, producer.close()).await;
        matches!(sent, Ok(Ok(_)))
    }

    /// Returns nothing if the segment has not inherited the subscription, or has been removed.
    async fn read(&self, id: u64) -> Vec<u32> {
        let mut numbers = Vec::new();
        while let Some(segment) = self.layout().await.segments.get(&id) {
            let topics = [segment.topic(&self.topic).to_string()];
            let options = ConsumerOptions { initial_position: InitialPosition::Latest, ..ConsumerOptions::default() };
            let Ok(consumer) = self.client.subscribe(&topics, "s", options).await else {
                sleep(SECOND).await;
                continue;
            };
            while let Ok(Ok(message)) = timeout(30 * SECOND, consumer.receive()).await {
                numbers.push(String::from_utf8_lossy(&message.payload).parse().unwrap());
            }
            consumer.close().await;
            break;
        }
        numbers
    }
}

#[test]
#[ignore = "long"]
fn segments_change_safely_whatever_fails() {
    History::new(history).check([0]);
}
