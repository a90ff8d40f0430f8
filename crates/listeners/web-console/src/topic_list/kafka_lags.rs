//! The lag of Kafka's consumer groups on each topic. They have no subscription, so a topic's own figures lack it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use authorization::Caller;
use network::Question;
use runtime::clock;
use serde::Deserialize;

use super::snapshots::Snapshot;
use super::{PATIENCE, PageQuery};
use crate::Console;

/// The lags of the groups that one caller may see.
pub(super) struct KafkaLags {
    unix_ms: u64,
    /// The sum over all groups, by the name of the topic without a partition.
    by_topic: BTreeMap<String, u64>,
    /// Why the groups of a broker are missing, by its address.
    pub(super) unanswered: BTreeMap<String, String>,
}

/// A row of the Kafka listener's list of groups.
#[derive(Deserialize)]
struct GroupLag {
    topic: String,
    lag: Option<u64>,
}

impl KafkaLags {
    /// Returns `None` unless the query asks for them.
    pub(super) async fn get(console: &Console, caller: &Caller, query: &PageQuery) -> Option<Arc<KafkaLags>> {
        if !query.kafka_lag {
            return None;
        }
        let collect = async {
            let question =
                Question::new("kafka", "groups", caller).with("limit", Question::MAX_LIMIT).with("recent", true);
            let answers = console.network.inspect_all::<Vec<GroupLag>>(&question, PATIENCE).await;
            let mut by_topic = BTreeMap::new();
            for (topic, lag) in answers.given.into_iter().flatten().filter_map(|row| Some((row.topic, row.lag?))) {
                *by_topic.entry(topic).or_default() += lag;
            }
            let unanswered = answers.failed.into_iter().map(|(broker, error)| (broker, error.message)).collect();
            Ok::<_, Infallible>(KafkaLags { unix_ms: clock::unix_ms(), by_topic, unanswered })
        };
        // An ACL may name the caller's host.
        let viewer = (caller.roles(), caller.original_roles(), caller.address().map(|address| address.ip()));
        console.topic_snapshots.kafka_lags.get(&format!("{viewer:?}"), query.time, collect).await.ok()
    }

    pub(super) fn of(&self, topic: &str) -> u64 {
        self.by_topic.get(topic).copied().unwrap_or(0)
    }
}

impl Snapshot for KafkaLags {
    fn unix_ms(&self) -> u64 {
        self.unix_ms
    }

    /// Each row takes two checks of the caller's permissions.
    fn is_worth_keeping(&self) -> bool {
        !self.by_topic.is_empty()
    }
}
