//! A compacted topic without subscriptions, so that cleaning deletes its ledgers while the faults happen.

use std::cell::Cell;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use serde_json::json;
use tokio::time::sleep;

use super::connection::{fetch, take_batch};
use super::{Kafka, PORT};
use crate::simulation::cluster::{Cluster, NAMESPACE};
use crate::simulation::protocols::{Attempt, Client as _, connect, expect, require, retry};
use crate::simulation::{checker, in_time};

const TOPIC: &str = "changelog";

/// Records with even numbers have keys of their own, and the others share one.
pub(crate) struct Changelog<'a>(&'a Cluster);

impl<'a> Changelog<'a> {
    pub(crate) async fn create(cluster: &'a Cluster) -> Self {
        // The other region would get the topic in the background, which may be after the faults begin.
        for region in cluster.regions() {
            region.change("PUT", &format!("persistent/{NAMESPACE}/{TOPIC}/partitions"), json!(1)).await;
        }
        let changelog = Changelog(cluster);
        changelog.configure(2, "compact").await;
        changelog
    }

    /// Publishes until the faults are over. Every region must then have exactly the latest record of each key, and
    /// nothing once retention applies.
    pub(crate) async fn run(&self, is_calm: &Cell<bool>) -> Result<(), String> {
        let (mut producer, mut sent) = (Kafka::new(TOPIC), 0);
        while !is_calm.get() {
            let payload = checker::payload(TOPIC, sent);
            producer.key = (sent % 2 == 1).then_some(Bytes::from_static(b"odd"));
            let publishing = retry(&self.0.home, async |broker| producer.publish(broker, &payload).await);
            // While the faults last, this may take any time, so the same record is sent again.
            match in_time("publishing to the changelog", publishing).await {
                Err(_) if !is_calm.get() => continue,
                published => published??,
            }
            sent += 1;
            sleep(Duration::from_secs(1)).await;
        }
        let latest = (0..sent).filter(|number| number % 2 == 0 || number + 2 >= sent);
        let latest: Vec<Bytes> = latest.map(|number| checker::payload(TOPIC, number)).collect();
        for (index, region) in self.0.regions().enumerate() {
            let mut reader = Reader::default();
            let compacted = retry(region, async |broker| {
                let read = reader.read_all(broker).await?;
                // Copies may still be on their way to the other region.
                let lost = latest.iter().find(|payload| index == 0 && !read.contains(payload));
                require(lost.is_none(), format_args!("reading the changelog: {lost:?} is lost"))?;
                expect(read == latest, read)
            });
            in_time("compacting the changelog", compacted).await??;
        }
        in_time("changing the changelog's configs", self.configure(3, "compact,delete")).await?;
        let expired = retry(&self.0.home, async |broker| {
            let answer = fetch(&mut connect(broker, PORT).await?, Kafka::new(TOPIC).topic, sent as i64 - 1).await?;
            expect(answer.error_code == ResponseError::OffsetOutOfRange.code(), answer)
        });
        in_time("expiring the changelog", expired).await?
    }

    async fn configure(&self, revision: u64, policy: &str) {
        let configs = json!({"cleanup.policy": policy, "max.compaction.lag.ms": "10000", "retention.ms": "5000"});
        for region in self.0.regions() {
            let path = format!("persistent/{NAMESPACE}/{TOPIC}/logConfigs");
            region.change("POST", &path, json!({"revision": revision, "configs": configs})).await;
        }
    }
}

/// A consumer that keeps its position when a broker fails.
#[derive(Default)]
struct Reader {
    offset: i64,
    values: Vec<Bytes>,
}

impl Reader {
    /// Reads to the end of the log and returns all values. The next call starts over.
    async fn read_all(&mut self, broker: IpAddr) -> Attempt<Vec<Bytes>> {
        let mut socket = connect(broker, PORT).await?;
        loop {
            let answer = fetch(&mut socket, Kafka::new(TOPIC).topic, self.offset).await?;
            expect(answer.error_code == 0, &answer)?;
            if self.offset == answer.high_watermark {
                return Ok(std::mem::take(self).values);
            }
            let mut batches = answer.records.unwrap_or_default();
            expect(!batches.is_empty(), "the answer has no batch")?;
            while !batches.is_empty() {
                let (records, end) = take_batch(&mut batches, self.offset)?;
                require(end > self.offset, format_args!("reading the changelog: stuck at offset {}", self.offset))?;
                self.values.extend(records.into_iter().filter_map(|record| record.value));
                self.offset = end;
            }
        }
    }
}
