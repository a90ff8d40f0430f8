//! Loads the partitions that no client uses, because retention and compaction work only on loaded topics.
//!
//! Each broker goes through the records of the catalog and loads its own partitions, one at a time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::log_configs::LogRules;
use broker::api::{BrokerError, TopicName};
use broker::log_rules::{LogRulesStore, RECORDS};
use runtime::clock::since_start;
use runtime::{BackgroundJob, HashMap, TaskKind};
use tokio::time::{sleep, timeout};
use tracing::debug;
use uuid::Uuid;

use crate::{Refusal, Shared};

/// The pauses after looking at a topic, and after loading a partition.
const TOPIC_PAUSE: Duration = Duration::from_millis(10);
const LOAD_PAUSE: Duration = Duration::from_millis(100);

/// A broker with many unused topics closes the partition again. It then rests for an eighth of the shortest time in its
/// configs, or of this one.
const LONGEST_TIME_MS: u64 = 8 * 24 * 60 * 60 * 1000;

/// The longest time before the first round, as in Kafka, and the longest wait for one partition.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// When each partition that was loaded here may be loaded again, and the size that it had.
type Resting = HashMap<TopicName, (Duration, i64)>;

pub(super) fn start(shared: &Arc<Shared>) {
    let (weak, interval) = (Arc::downgrade(shared), shared.settings.records.retention_check_interval);
    shared.broker.spawn(TaskKind::Critical("idle Kafka partitions"), move || keep_loading(weak, interval));
}

async fn keep_loading(shared: Weak<Shared>, interval: Duration) {
    let mut resting = Resting::default();
    let mut job = BackgroundJob::new("list the Kafka topics for their retention");
    // The failure of one topic must not bring the next round of all topics forward.
    let mut checks = BackgroundJob::new("check the retention of an idle Kafka topic");
    for pause in std::iter::once(interval.min(MAX_WAIT)).chain(std::iter::repeat(interval)) {
        job.wait(pause).await;
        let (Some(shared), now) = (shared.upgrade(), since_start()) else { return };
        resting.retain(|_, (until, _)| *until > now);
        let mut result = Ok(());
        for id in job.record(shared.store.children(RECORDS).await).unwrap_or_default() {
            let Ok(id) = id.parse::<Uuid>() else { continue };
            if let Err(refusal) = load_partitions(&shared, id, &mut resting).await {
                result = Err(refusal.message);
            }
            sleep(TOPIC_PAUSE).await;
        }
        checks.record(result);
    }
}

async fn load_partitions(shared: &Shared, id: Uuid, resting: &mut Resting) -> Result<(), Refusal> {
    let (Some(topic), broker) = (shared.recorded_name(id).await?, &shared.broker) else { return Ok(()) };
    if let Err(error) = broker.log_rules().reconcile(id, &topic).await {
        debug!(%topic, %error, "cannot reconcile the configs of a Kafka topic with their copy");
    }
    let policies = broker.effective_policies(&topic).await?;
    let Some(rules) = &policies.log else { return Ok(()) };
    let minutes = policies.retention.as_ref().and_then(|policy| policy.retention_time_in_minutes.try_into().ok());
    let limits_size = policies.retention.as_ref().is_some_and(|policy| policy.retention_size_in_mb > 0);
    let count = broker.partitioned_metadata(&topic).await?.map_or(0, |metadata| metadata.partitions);
    let mut owners = broker.owners().bundle_owners();
    let mut result = Ok(());
    for index in 0..count.max(1) {
        let partition = if count == 0 { topic.clone() } else { topic.partition(index) };
        let owner = owners.owner_of(&partition).await?;
        let rested_bytes = resting.get(&partition).filter(|_| owner.is_some()).map(|(_, bytes)| *bytes);
        if owner.is_some_and(|owner| owner != broker.config().broker_id) || rested_bytes.is_some() && !limits_size {
            continue;
        }
        match load_if_changed(broker.log_rules(), &partition, rested_bytes).await {
            Ok(None) => continue,
            Ok(Some(bytes)) => _ = resting.insert(partition, (since_start() + rest(rules, minutes), bytes)),
            Err(error) => result = Err(error.about(&partition)),
        }
        sleep(LOAD_PAUSE).await;
    }
    Ok(result?)
}

/// Returns the size that is left, or `None` if there was nothing to load. A partition can outgrow its size limit at any
/// time, so it rests only while it has `rested_bytes`.
async fn load_if_changed(
    rules: &LogRulesStore,
    partition: &TopicName,
    rested_bytes: Option<i64>,
) -> Result<Option<i64>, BrokerError> {
    if rules.is_loaded(partition).await {
        return Ok(None);
    }
    let Some(bytes) = rules.stored_bytes(partition).await?.filter(|bytes| Some(*bytes) != rested_bytes) else {
        return Ok(None);
    };
    // The work goes on after the timeout.
    timeout(MAX_WAIT, rules.load_topic(partition)).await.unwrap_or(Ok(()))?;
    // What has been written meanwhile has not been checked.
    Ok(rules.stored_bytes(partition).await?.min(Some(bytes)))
}

fn rest(rules: &LogRules, retention_minutes: Option<u64>) -> Duration {
    let compaction = [rules.delete_retention_ms, rules.max_compaction_lag_ms, rules.segment_ms];
    let retention = retention_minutes.map(|minutes| minutes.saturating_mul(60_000));
    let times = compaction.into_iter().filter(|_| rules.compacts).chain(retention);
    Duration::from_millis(times.fold(LONGEST_TIME_MS, u64::min) / 8)
}
