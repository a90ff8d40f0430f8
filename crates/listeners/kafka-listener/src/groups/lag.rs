//! The lag of groups, for metrics: the number of offsets between a committed offset and the end of its partition.
//!
//! The ends are read in the background, and only while somebody asks for metrics. So the first scrape has no lag.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::TopicName;
use futures_util::FutureExt;
use kafka_groups::{Coordinator, Offset, Partition, TopicId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::machine::{self, Tenure};
use crate::{Sample, Shared};

const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The number of refreshes that follow a scrape.
const REFRESHES: u32 = 30;

/// The id of each partition's topic, and its next offset.
type Ends = BTreeMap<Partition, Option<(TopicId, u64)>>;

/// The lag of the groups of one coordinator.
#[derive(Default)]
pub(super) struct Lag {
    scraped: Notify,
    samples: Mutex<Vec<Sample>>,
}

impl Lag {
    pub(super) fn samples(&self, out: &mut Vec<Sample>) {
        out.extend_from_slice(&self.samples.lock());
        self.scraped.notify_one();
    }
}

/// Keeps the lag of a coordinator's groups up to date.
pub(super) async fn follow(shared: &Arc<Shared>, tenure: &Tenure) -> Infallible {
    let lag = &tenure.view().lag;
    loop {
        lag.scraped.notified().await;
        let mut left = REFRESHES;
        while left > 0 {
            let samples = measure(shared, tenure).await;
            *lag.samples.lock() = samples;
            tokio::time::sleep(REFRESH_INTERVAL).await;
            left = if lag.scraped.notified().now_or_never().is_some() { REFRESHES } else { left - 1 };
        }
        *lag.samples.lock() = Vec::new();
    }
}

/// Returns a sample for each group and topic. One whose lag is not known for all its partitions has none, because a
/// value that is too low would hide a problem.
async fn measure(shared: &Arc<Shared>, tenure: &Tenure) -> Vec<Sample> {
    let partitions = machine::inspect(tenure, |all| {
        let mut ends = Ends::new();
        // Unlike `collect`, this does not hold the partitions of all groups at once.
        ends.extend(all.offsets().map(|(_, partition, _)| (partition, None)));
        ends
    });
    let mut ends = partitions.await.unwrap_or_default();
    for (partition, end) in &mut ends {
        *end = end_of(shared, partition).await;
    }
    let (log, lags) = (tenure.log(), machine::inspect(tenure, move |all| lags(all, &ends)).await.unwrap_or_default());
    let sample = |((group, topic), lag): ((String, String), Option<u64>)| {
        let labels = vec![("tenant", log.tenant().to_owned()), ("group", group), ("topic", topic)];
        Some(Sample { name: "kop_server_GROUP_LAG", kind: "gauge", labels, value: lag? as f64 })
    };
    lags.into_iter().filter_map(sample).collect()
}

fn lags(coordinator: &Coordinator, ends: &Ends) -> BTreeMap<(String, String), Option<u64>> {
    let mut lags = BTreeMap::new();
    for (group, partition, Offset { topic_id, offset, .. }) in coordinator.offsets() {
        let lag = match ends.get(&partition).copied().flatten() {
            Some((current_id, _)) if topic_id != 0 && topic_id != current_id => continue,
            Some((_, end)) => Some(end.saturating_sub(u64::try_from(offset).unwrap_or(0))),
            None => None,
        };
        let sum = lags.entry((group.to_owned(), partition.topic)).or_insert(Some(0u64));
        *sum = sum.zip(lag).map(|(sum, lag)| sum.saturating_add(lag));
    }
    lags
}

/// Returns the id of the partition's topic and its next offset, from whichever broker owns it.
async fn end_of(shared: &Arc<Shared>, partition: &Partition) -> Option<(TopicId, u64)> {
    let topic = shared.topic(&TopicName::parse(&partition.topic).ok()?).await.ok()?;
    let stats = shared.broker.topic_internal_stats(&topic.partition(partition.index).ok()?).await.ok()?;
    Some((topic.id.as_u128(), stats.end_offset?))
}
