//! The routes for the backlogs of a topic in messages, and for the last minutes of the charts. Each joins the parts of
//! all brokers, and loads no topic. Pulsar does not have these endpoints.

mod history;

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use admin::reply::{self, Answer};
use admin::{Routes, TopicInPath, get};
use authorization::{Permission, TopicOperation};
use broker::api::{Broker, BrokerError, Domain, IsolationLevel, TopicName};
use broker::readable::{self, Reader};
use broker_checks::is_internal;
use network::Question;
use runtime::clock::since_start;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::history::History;
use self::history::{Point, Round};
use crate::protocols::Asked;
use crate::{Console, INSPECTOR};

/// The questions for a broker's part. The broker that asks has checked the permission.
pub(crate) const BACKLOGS: &str = "backlogs";
pub(crate) const HISTORY: &str = "history";

const PATIENCE: Duration = Duration::from_secs(2);

/// The time between two rounds, unless the statistics interval is shorter.
const INTERVAL: Duration = Duration::from_secs(10);

/// With many topics the rounds are further apart, so that they take the same small share of a core.
const INTERVAL_PER_TOPIC: Duration = Duration::from_millis(2);

pub(crate) fn routes() -> Routes {
    let stats = Permission::Topic(TopicOperation::GetStats);
    let of_topic = |TopicInPath(topic): TopicInPath, asked: Asked| history(asked, topic.to_string());
    Routes::new()
        .route("/admin/v2/non-persistent/{tenant}/{namespace}/{topic}/history", get(stats, of_topic))
        .with_domain(Domain::NonPersistent)
        .route("/admin/v2/history", get(Permission::Monitor, |asked: Asked| history(asked, String::new())))
        .route("/admin/v2/persistent/{tenant}/{namespace}/{topic}/history", get(stats, of_topic))
        .route("/admin/v2/persistent/{tenant}/{namespace}/{topic}/messageBacklogs", get(stats, backlogs))
}

/// Notes the counters of this broker's topics for as long as the console exists.
pub(crate) async fn record(console: Weak<Console>) {
    let mut pause = Duration::ZERO;
    loop {
        tokio::time::sleep(pause).await;
        let Some(console) = console.upgrade() else { return };
        let (broker, mut round, mut topics) = (console.network.broker(), Round::new(since_start()), 0);
        for batch in broker.stats_collector().open_topics().await {
            topics += batch.count() as u32;
            let figures = broker.stats_collector().figures_of(batch).await;
            figures.into_iter().filter(|one| !is_internal(&one.topic)).for_each(|one| round.add(one));
        }
        console.history.push(round);
        pause = broker.config().stats_window.clamp(Duration::from_secs(1), INTERVAL).max(INTERVAL_PER_TOPIC * topics);
    }
}

/// Returns the backlogs of the loaded parts of a topic, by part and subscription.
pub(crate) async fn own_backlogs(broker: &Broker, question: &Question) -> Result<Value, BrokerError> {
    let collector = broker.stats_collector();
    let mut parts = collector.figures_by_name(parts_of(broker, question.topic("topic")?).await?).await;
    collector.count_backlogs(&mut parts).await;
    let deadline = Instant::now() + PATIENCE / 2;
    let mut answer = json!({});
    for part in &mut parts {
        for one in &mut part.backlogs {
            if one.has_markers && one.entries > 0 {
                let counting = count_readable(broker, &part.topic, &one.subscription, one.entries);
                let counted = timeout_at(deadline, counting).await.ok().flatten();
                one.is_exact = counted.is_some();
                one.messages = counted.unwrap_or(one.messages);
            }
            answer[part.topic.as_str()][&*one.subscription] =
                json!({ "entries": one.entries, "messages": one.messages, "exact": one.is_exact });
        }
    }
    Ok(answer)
}

/// Counts a backlog without the markers of transactions and the aborted messages, unless it is long or a
/// transaction is open.
async fn count_readable(broker: &Broker, topic: &TopicName, subscription: &str, entries: u64) -> Option<u64> {
    if entries > readable::MAX_COUNTED_ENTRIES {
        return None;
    }
    let mut log = broker.internal_session().inspect_log(topic).await.ok()?;
    // What follows an open transaction waits too, although no consumer gets it yet.
    let offsets = log.offsets().ok()?;
    if offsets.limit(IsolationLevel::ReadCommitted) < offsets.end {
        return None;
    }
    let reader = Reader { topic, subscription, isolation: IsolationLevel::ReadCommitted, from_index: 0 };
    readable::count(broker, &mut log, reader, entries).await.ok()?.messages
}

pub(crate) async fn own_history(console: &Console, question: &Question) -> Result<Vec<Point>, BrokerError> {
    let Some(topic) = question.optional_topic("topic")? else { return Ok(console.history.of_broker(since_start())) };
    let parts = parts_of(console.network.broker(), topic).await?;
    Ok(console.history.of_topics(&parts, question.text("subscription"), since_start()))
}

async fn backlogs(TopicInPath(topic): TopicInPath, asked: Asked) -> Answer {
    let question = asked.question(INSPECTOR, BACKLOGS).with("topic", topic);
    let answers = asked.network.inspect_all::<BTreeMap<String, Value>>(&question, PATIENCE).await;
    reply::json(BTreeMap::from_iter(answers.given.into_iter().flatten()))
}

async fn history(asked: Asked, topic: String) -> Answer {
    let question = asked.question(INSPECTOR, HISTORY).with("topic", topic);
    reply::json(history::sum(&asked.network.inspect_all::<Vec<Point>>(&question, PATIENCE).await.given))
}

/// Returns the partitions or segments of a topic, or else the topic itself.
async fn parts_of(broker: &Broker, topic: TopicName) -> Result<Vec<TopicName>, BrokerError> {
    if topic.domain() != Domain::Persistent || topic.is_partition() {
        return Ok(vec![topic]);
    }
    if let Ok(layout) = broker.scalable().existing_layout(&topic).await {
        return Ok(layout.topics(&topic));
    }
    Ok(match broker.partitioned_metadata(&topic).await? {
        Some(metadata) => (0..metadata.partitions).map(|index| topic.partition(index)).collect(),
        None => vec![topic],
    })
}
