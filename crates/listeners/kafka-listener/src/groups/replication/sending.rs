//! Tells the other clusters about the commits of one coordinator, until they have taken them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerErrorKind, TopicName};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use kafka_groups::{Partition, StoredOffset};
use runtime::clock::unix_ms;
use serde_json::json;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};

use super::partitions::Description;
use super::translation::{MAX_ORIGINS, Origin};
use super::{Commit, MAX_PARTITIONS, Outcome, PeerRequest, Update, VERSION, ask, invalid, unavailable};
use crate::groups::machine::{Tenure, inspect};
use crate::{Code, Refusal, Shared, Topic};

/// The shortest time between two updates of a group.
const INTERVAL: Duration = Duration::from_secs(1);

/// A job is repeated after an eighth of the time for which it has failed, but at least this often.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// How long a job fails before that is logged, and the time between such lines of one coordinator.
const WARN_AFTER: Duration = Duration::from_secs(30);
const WARN_EVERY: Duration = Duration::from_secs(600);

/// The jobs for one cluster that run at the same time. Only one of them may be for old commits.
const MAX_RUNNING: usize = 4;

/// The cluster that is to be told, and the group. A job without a cluster finds those of the group's topics.
type Key = (Option<String>, String);

#[derive(Clone, Copy)]
struct Job {
    /// The offsets that were committed at or after this time are sent.
    since_ms: i64,
    /// Whether a commit has caused it, and not a replay or a refresh.
    is_urgent: bool,
    created: Instant,
    due: Instant,
}

/// What is left to do after a job.
enum Next {
    Tell(BTreeSet<String>),
    Repeat { is_moving: bool },
}

#[derive(Default)]
struct Queue {
    waiting: BTreeMap<Key, Job>,
    running: BTreeMap<Key, Job>,
}

/// The update of one group for one cluster.
struct Sender<'a> {
    shared: &'a Arc<Shared>,
    tenure: &'a Tenure,
    cluster: &'a str,
    group: &'a str,
}

pub(crate) async fn follow(shared: &Arc<Shared>, tenure: &Tenure) -> Infallible {
    if !shared.broker.config().replication.replicates_subscriptions {
        std::future::pending::<!>().await;
    }
    let (mut queue, mut running) = (Queue::default(), FuturesUnordered::new());
    let (mut next_look, mut next_warning) = (Instant::now(), Instant::now());
    let look = |at: Instant| {
        Box::pin(async move {
            tenure.view().moved.notified().await;
            sleep_until(at).await;
            take_moved(shared, tenure).await
        })
    };
    let mut moved = look(next_look);
    loop {
        let now = Instant::now();
        while let Some((key, job)) = queue.start(now) {
            running.push(async move { (run(shared, tenure, &key, job.since_ms).await, key, job) });
        }
        let due = queue.waiting.values().map(|job| job.due).filter(|due| *due > now).min();
        // All branches keep their state outside, so their order does not matter.
        runtime::select! {
            groups = &mut moved => {
                let now = Instant::now();
                for (group, since_ms) in groups {
                    queue.add((None, group), Job { since_ms, is_urgent: since_ms > i64::MIN, created: now, due: now });
                }
                next_look = now + INTERVAL;
                moved = look(next_look);
            }
            Some((result, key, job)) = running.next() => {
                let now = Instant::now();
                let next = result.unwrap_or_else(|Refusal { message: error, .. }| {
                    let (cluster, group) = (key.0.as_deref(), key.1.as_str());
                    debug!(cluster, group, error, "cannot replicate the offsets of a Kafka group");
                    if cluster.is_some() && now >= next_warning.max(job.created + WARN_AFTER) {
                        warn!(cluster, group, error, "cannot replicate the offsets of a Kafka group, trying again");
                        next_warning = now + WARN_EVERY;
                    }
                    Next::Repeat { is_moving: false }
                });
                queue.finish(key, job, next, now);
            }
            () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
        }
    }
}

impl Queue {
    fn add(&mut self, key: Key, new: Job) {
        let job = self.waiting.entry(key).or_insert(new);
        (job.since_ms, job.is_urgent) = (job.since_ms.min(new.since_ms), job.is_urgent || new.is_urgent);
        (job.created, job.due) = (job.created.min(new.created), job.due.min(new.due));
    }

    /// Takes the job that has been due for longest, among those that may run now.
    fn start(&mut self, now: Instant) -> Option<(Key, Job)> {
        let may_start = |(key, job): &(&Key, &Job)| {
            let mut others = self.running.iter().filter(|(other, _)| other.0 == key.0);
            job.due <= now
                && others.clone().count() < MAX_RUNNING
                && others.all(|(other, running)| other != *key && (job.is_urgent || running.is_urgent))
        };
        let key = self.waiting.iter().filter(may_start).min_by_key(|(_, job)| job.due)?.0.clone();
        self.waiting.remove_entry(&key).inspect(|(_, job)| _ = self.running.insert(key, *job))
    }

    fn finish(&mut self, key: Key, job: Job, next: Next, now: Instant) {
        self.running.remove(&key);
        match next {
            Next::Tell(clusters) => clusters.into_iter().for_each(|one| self.add((Some(one), key.1.clone()), job)),
            Next::Repeat { is_moving: true } => self.add(key, Job { created: now, due: now, is_urgent: false, ..job }),
            Next::Repeat { is_moving: false } => {
                let delay = ((now - job.created) / 8).clamp(INTERVAL, MAX_RETRY_DELAY);
                self.add(key, Job { due: now + delay, ..job });
            }
        }
    }
}

/// Returns the groups whose offsets have moved, unless none of their topics is replicated.
async fn take_moved(shared: &Shared, tenure: &Tenure) -> BTreeMap<String, i64> {
    let taken = inspect(tenure, |all| {
        let groups = all.take_moved();
        let topics: BTreeSet<&str> = groups.keys().flat_map(|id| all.topics_of(id)).map(|(name, _)| name).collect();
        (topics.into_iter().filter_map(|name| TopicName::parse(name).ok()).collect::<Vec<_>>(), groups)
    });
    let (topics, groups) = taken.await.unwrap_or_default();
    for topic in topics {
        if !other_clusters(shared, &topic).await.is_ok_and(|others| others.is_empty()) {
            return groups;
        }
    }
    BTreeMap::new()
}

async fn other_clusters(shared: &Shared, topic: &TopicName) -> Result<Vec<String>, Refusal> {
    let own = &shared.broker.config().cluster;
    match shared.broker.effective_policies(topic).await {
        Err(error) if matches!(error.kind, BrokerErrorKind::NotFound | BrokerErrorKind::TopicNotFound) => {
            Ok(Vec::new())
        }
        policies => Ok(policies?.replication_clusters.iter().filter(|other| *other != own).cloned().collect()),
    }
}

async fn run(shared: &Arc<Shared>, tenure: &Tenure, (cluster, group): &Key, since_ms: i64) -> Result<Next, Refusal> {
    let id = group.clone();
    let topics: BTreeSet<String> =
        inspect(tenure, move |all| all.topics_of(&id).map(|(name, _)| name.to_owned()).collect()).await?;
    let (mut clusters, mut outcomes) = (BTreeSet::new(), Vec::new());
    for name in topics.iter().filter_map(|name| TopicName::parse(name).ok()) {
        let others = other_clusters(shared, &name).await?;
        match cluster {
            None => clusters.extend(others),
            Some(cluster) if others.contains(cluster) => {
                // A topic that fails does not keep the others from following.
                let sent =
                    Box::pin(Sender { shared, tenure, cluster, group }.send_topic(&name, since_ms, &mut outcomes))
                        .await;
                outcomes.extend(sent.err().map(Err));
            }
            Some(_) => {}
        }
    }
    let outcomes = outcomes.into_iter().collect::<Result<Vec<_>, _>>()?;
    let is_done = outcomes.iter().all(|outcome| *outcome == Outcome::Done);
    Ok(if is_done { Next::Tell(clusters) } else { Next::Repeat { is_moving: outcomes.contains(&Outcome::Unfinished) } })
}

impl Sender<'_> {
    async fn send_topic(
        self,
        name: &TopicName,
        since_ms: i64,
        outcomes: &mut Vec<Result<Outcome, Refusal>>,
    ) -> Result<(), Refusal> {
        let topic = match self.shared.topic(name).await {
            Err(refusal) if refusal.code == Code::UnknownTopicOrPartition => return Ok(()),
            topic => topic?,
        };
        // The copies belong to an empty group, and would expire while this one still has members.
        let recent_ms = unix_ms().saturating_sub(self.shared.settings.groups.offsets_retention.as_millis() as u64 / 2);
        let (id, name, topic_id) = (self.group.to_owned(), name.to_string(), topic.id.as_u128());
        let read = inspect(self.tenure, move |all| {
            let least_ms = if all.has_members(&id) { recent_ms as i64 } else { i64::MIN };
            let own = all
                .offsets_of(&id)
                .filter(|(at, one)| at.topic == name && [0, topic_id].contains(&one.offset.topic_id));
            let moved = own.filter(|(_, one)| !one.is_copy && one.commit_ms >= since_ms && one.offset.offset >= 0);
            moved
                .map(|(at, one)| (at, StoredOffset { commit_ms: one.commit_ms.max(least_ms), ..one }))
                .collect::<Vec<_>>()
        });
        for offsets in read.await?.chunks(MAX_PARTITIONS) {
            self.send(&topic, offsets, outcomes).await?;
        }
        Ok(())
    }

    /// Sends offsets, and again with the origins that the other cluster asks for.
    async fn send(
        &self,
        topic: &Topic,
        offsets: &[(Partition, StoredOffset)],
        outcomes: &mut Vec<Result<Outcome, Refusal>>,
    ) -> Result<(), Refusal> {
        let mut open: Vec<_> = offsets.iter().map(|(at, stored)| (at.index, stored, Vec::new())).collect();
        while !open.is_empty() {
            let described = open.iter().map(|(index, stored, origins)| self.describe(topic, *index, stored, origins));
            let described = join_all(described).await;
            let (mut commits, mut sent) = (Vec::new(), Vec::new());
            for (description, (partition, stored, origins)) in described.into_iter().zip(open.drain(..)) {
                match description {
                    Ok(Description { progress, is_copied }) => {
                        commits.push(Commit {
                            partition,
                            progress,
                            metadata: stored.offset.metadata.clone(),
                            commit_ms: stored.commit_ms,
                        });
                        sent.push((partition, stored, origins, is_copied));
                    }
                    Err(refusal) => outcomes.push(Err(refusal)),
                }
            }
            for (outcome, (partition, stored, mut origins, is_copied)) in
                self.call(topic, commits).await?.into_iter().zip(sent)
            {
                match outcome {
                    Outcome::Needs(origin) if origins.len() + 1 < MAX_ORIGINS => {
                        origins.push(origin);
                        open.push((partition, stored, origins));
                    }
                    // The offset has overtaken its messages.
                    Outcome::Done if !is_copied => outcomes.push(Ok(Outcome::Later)),
                    outcome => outcomes.push(Ok(outcome)),
                }
            }
        }
        Ok(())
    }

    async fn describe(
        &self,
        topic: &Topic,
        index: i32,
        stored: &StoredOffset,
        origins: &[Origin],
    ) -> Result<Description, Refusal> {
        let (name, offset, cluster) = (topic.partition(index)?, stored.offset.offset as u64, self.cluster.to_owned());
        ask(
            self.shared,
            &name,
            PeerRequest::Describe { partition: name.to_string(), offset, origins: origins.to_vec(), cluster },
        )
        .await
    }

    /// A cluster that keeps no offsets of Kafka's groups has no outcomes.
    async fn call(&self, topic: &Topic, commits: Vec<Commit>) -> Result<Vec<Outcome>, Refusal> {
        let tenant =
            Some(self.tenure.log().tenant()).filter(|own| *own != self.shared.settings.metadata_namespace.tenant());
        let update =
            Update { version: VERSION, tenant: tenant.map(str::to_owned), group: self.group.to_owned(), commits };
        let answer = self.shared.broker.replication().send_offsets(self.cluster, &topic.name, json!(update)).await;
        answer.map_err(unavailable)?.map_or(Ok(Vec::new()), serde_json::from_value).map_err(invalid)
    }
}
