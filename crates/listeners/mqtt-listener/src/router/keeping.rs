//! Drives the keeper of a partition: its checkpoints, and its answers to the sessions.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, LogRecord, Position, TopicName};
use futures_util::future::join_all;
use gateway::ConsumerId;
use runtime::{BackgroundJob, HashMap};
use tokio::time::{sleep, timeout};

use super::index::{Located, Page};
use super::table::{Audience, Link, Table};
use super::{Backlog, CONCURRENT_TOPICS, Lease, PATIENCE, POLL_INTERVAL, Router, discover, grants, holder_name, moved};
use crate::calls::{self, Answer, Keep, KeepStep, Positions, Request};
use crate::listener::Shared;
use crate::names::{Filter, Subscription};
use crate::partition::Partition;
use crate::records::{self, Contents, KeeperRecord, SessionKey};
use crate::refusal::unavailable;

/// A crash repeats what clients have acknowledged for up to this long.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// For how long a returning client waits to learn which of its messages have expired.
const EXPIRY_PATIENCE: Duration = Duration::from_secs(2);

/// For how long a page is looked for in the log. It may have been removed meanwhile.
pub(super) const PAGE_PATIENCE: Duration = Duration::from_secs(5);

pub(crate) type Backlogs = HashMap<TopicName, Backlog>;

/// The keeper of an open partition. Dropping it closes the keeper.
pub(crate) struct KeeperHandle {
    router: Arc<Router>,
    partition: u32,
    pub(crate) audience: Audience,
}

/// Asks the keeper of a session for its backlog in the topics of some filters, and in `topics`.
pub(crate) async fn ask_keeper(
    shared: &Arc<Shared>,
    key: &SessionKey,
    step: KeepStep,
    filters: &[&Filter],
    topics: &[TopicName],
) -> Result<Backlogs, BrokerError> {
    let slot = shared.partitions.of_session(key);
    if let Some(partition) = slot.here()
        && let Ok(backlogs) = Box::pin(partition.keeper.backlogs(shared, key, step, filters, topics)).await
    {
        return Ok(backlogs);
    }
    let request = Request::Keep(Keep {
        name: Some(key.into()),
        step: step as i32,
        filters: filters.iter().map(|filter| format!("{}{}", filter.scope, filter.path())).collect(),
        topics: topics.iter().map(TopicName::to_string).collect(),
        rules_version: shared.rules().version(),
        after: None,
    });
    let records = Box::pin(calls::ask_owner(shared, &slot.topic, &request)).await?.records;
    let backlog = |calls::Record { key, value }| match KeeperRecord::of(&LogRecord { key, value }) {
        Some(KeeperRecord::Progress(_, topic, backlog)) => Ok((topic, backlog)),
        _ => Err(unavailable("an answer is malformed")),
    };
    records.into_iter().map(backlog).collect()
}

/// Asks the keeper of a session for the positions of its next entries. It has all from the returned position to the last
/// of the page. The result is `None` if it has no index there, as a keeper of an earlier release never has.
pub(super) async fn ask_for_positions(
    shared: &Arc<Shared>,
    key: &SessionKey,
    topic: &TopicName,
    after: Position,
) -> Result<Option<(Position, Page)>, BrokerError> {
    let request = Request::Keep(Keep {
        name: Some(key.into()),
        step: KeepStep::Resume as i32,
        filters: Vec::new(),
        topics: vec![topic.to_string()],
        rules_version: 0,
        after: Some(after.into()),
    });
    let answer = Box::pin(calls::ask_owner(shared, &shared.partitions.of_session(key).topic, &request)).await?;
    let decode = |Positions { after, page }| Some((after.into(), Page::decode(page, Position::EARLIEST)?));
    Ok(answer.positions.and_then(decode))
}

/// Whether a topic was created since a Unix time. If that is unknown, some old messages are better than lost ones.
pub(crate) async fn is_newer(shared: &Shared, topic: &TopicName, since_ms: u64) -> Result<bool, BrokerError> {
    let created_ms = Box::pin(shared.broker.topic_created_ms(topic)).await?;
    Ok(created_ms.is_none_or(|created_ms| created_ms == 0 || created_ms >= since_ms))
}

/// Returns where a new tap begins. A keeper may have missed the creation of a topic.
pub(super) async fn start_of(
    shared: &Shared,
    of: Audience,
    topic: &TopicName,
) -> Result<Option<Position>, BrokerError> {
    if of == Audience::CONNECTIONS {
        return Ok(None);
    }
    let since_ms = {
        let table = shared.router.table.lock();
        table.readers_of(topic, Some(of)).filter_map(|member| member.reads_since(&table.rules, topic)).min()
    };
    let Some(since_ms) = since_ms else { return Ok(None) };
    Ok(is_newer(shared, topic, since_ms).await?.then_some(Position::EARLIEST))
}

impl KeeperHandle {
    pub(crate) fn open(router: &Arc<Router>, partition: u32, contents: &mut Contents) -> KeeperHandle {
        let audience = router.change(|table| table.add_keeper(partition, contents));
        KeeperHandle { router: Arc::clone(router), partition, audience }
    }

    pub(crate) fn close(&self) {
        self.router.change(|table| table.remove_keeper(self.audience));
    }

    /// Returns what the log must store for records of sessions. The caller appends that before anything else, and
    /// after the entry at `log_end`.
    pub(crate) fn apply(&self, records: Vec<LogRecord>, adds_checkpoint: bool, log_end: Position) -> Vec<LogRecord> {
        let mut out = Vec::with_capacity(records.len());
        for record in records {
            match KeeperRecord::of(&record) {
                Some(meaning) => self.router.table.lock().apply(self.audience, (meaning, record), log_end, &mut out),
                None => out.push(record),
            }
        }
        if adds_checkpoint {
            self.router.table.lock().checkpoint(self.audience, log_end, &mut out);
        }
        out
    }

    /// Notes progress without a record. The next checkpoint makes it durable.
    pub(crate) fn note_progress(&self, key: &SessionKey, topic: &TopicName, progress: Backlog) {
        self.router.table.lock().note_progress(self.audience, key, topic, progress);
    }

    pub(crate) fn deduplicate(&self, key: &SessionKey, filters: &[Arc<Subscription>]) {
        self.router.table.lock().deduplicate(self.audience, key, filters);
    }

    /// Returns how many entries wait in each topic, for each of these sessions.
    pub(crate) fn count_backlogs(&self, keys: &[&SessionKey]) -> Vec<Vec<(TopicName, u64)>> {
        self.router.table.lock().count_backlogs(self.audience, keys)
    }

    /// Runs until the partition closes.
    pub(crate) async fn run(&self, shared: &Shared, partition: &Partition) {
        let discovering = async {
            let mut job = BackgroundJob::new("find the topics of MQTT sessions").about(self.partition);
            job.retry(|| Box::pin(discover(shared, self.audience))).await;
        };
        tokio::join!(discovering, self.write_checkpoints(shared, partition));
    }

    async fn write_checkpoints(&self, shared: &Shared, partition: &Partition) -> Option<()> {
        let (table, audience) = (&self.router.table, self.audience);
        let hurry = Arc::clone(&table.lock().keepers.get(&audience)?.hurry);
        loop {
            let _ = timeout(CHECKPOINT_INTERVAL, hurry.notified()).await;
            let Some(floors) = table.lock().floors(audience) else { continue };
            // A wildcard must not keep the entries of a topic that its role has never been allowed to consume.
            for (topic, _) in &floors {
                let keys = table.lock().unchecked(audience, topic);
                for key in keys {
                    let actor = table.lock().stored_actor(audience, &key);
                    let filters = table.lock().stored_filters(audience, &key);
                    let Ok(is_permitted) = grants::keeps(shared, &actor, &filters, topic).await else { break };
                    table.lock().on_checked(audience, &key, topic, is_permitted);
                    tokio::task::coop::consume_budget().await;
                }
            }
            partition.checkpoint().await.ok()?;
            self.router.change(|table| table.settle(audience, floors));
        }
    }

    /// Answers [`Request::Keep`].
    pub(crate) async fn answer(
        &self,
        shared: &Shared,
        key: &SessionKey,
        request: &Keep,
    ) -> Result<Answer, BrokerError> {
        let parse = |text: &String| Filter::parse(text.clone(), &shared.settings.scope).ok();
        let filters: Vec<Filter> = request.filters.iter().filter_map(parse).collect();
        let topics: Vec<TopicName> = request.topics.iter().filter_map(|name| TopicName::parse(name).ok()).collect();
        if let Some((after, topic)) = request.after.clone().zip(topics.first()) {
            let positions = self.locate(shared, key, topic, after.into()).await?;
            return Ok(Answer { positions, ..Answer::default() });
        }
        let backlogs = self.backlogs(shared, key, request.step(), &Vec::from_iter(&filters), &topics).await?;
        let records = backlogs.iter().map(|(topic, backlog)| key.progress(topic, backlog).into()).collect();
        Ok(Answer { records, ..Answer::default() })
    }

    async fn locate(
        &self,
        shared: &Shared,
        key: &SessionKey,
        topic: &TopicName,
        after: Position,
    ) -> Result<Option<Positions>, BrokerError> {
        let located = self.router.table.lock().locate(self.audience, key, topic, after);
        let Some(Located { after, number, mut page }) = located else { return Ok(None) };
        if page.is_on_disk() {
            let (wanted, last) = (key.page(topic, number, None).key, page.last);
            // An earlier backlog of the session may have had a page with this number.
            let find = |record: LogRecord| {
                record.value.filter(|_| record.key == wanted).and_then(records::page_of).filter(|one| one.last == last)
            };
            let log = &shared.partitions.of_session(key).topic;
            let found = Box::pin(shared.broker.find_in_system_log(log, page.stored_after, find));
            let Ok(found) = timeout(PAGE_PATIENCE, found).await else { return Ok(None) };
            page = found?;
            self.router.table.lock().put_back(self.audience, key, topic, &page);
        }
        Ok(Some(Positions { after: after.into(), page: page.bytes }))
    }

    async fn backlogs(
        &self,
        shared: &Shared,
        key: &SessionKey,
        step: KeepStep,
        filters: &[&Filter],
        topics: &[TopicName],
    ) -> Result<Backlogs, BrokerError> {
        let (router, audience, mut lease) = (&self.router, self.audience, Lease::of(shared, filters).await?);
        let required = if step == KeepStep::Prepare { topics } else { &[] };
        lease.topics.extend(topics.iter().cloned());
        let actor = router.table.lock().stored_actor(audience, key);
        lease.tap(shared, audience, Some(&actor), required, true).await?;
        if step == KeepStep::Prepare {
            lease.catch_up(router, audience, required).await?;
        } else {
            for part in Vec::from_iter(&lease.topics).chunks(CONCURRENT_TOPICS) {
                let all: Vec<_> = part.iter().map(|topic| self.agree_with_holder(shared, key, topic, step)).collect();
                let outcomes =
                    timeout(PATIENCE, join_all(all)).await.map_err(|_| unavailable("a topic is unavailable"))?;
                outcomes.into_iter().collect::<Result<(), _>>()?;
            }
        }
        let mut table = router.table.lock();
        table.keepers.get(&audience).ok_or_else(moved)?;
        let backlog = |topic: &TopicName| Some((topic.clone(), table.backlog_of(audience, key, topic)?));
        Ok(lease.topics.iter().filter_map(backlog).collect())
    }

    /// Handles a backlog that begins before its holder. Either the session has just brought it, and the holder goes
    /// back, or a TTL, a quota or an operator has moved the holder, and the backlog follows.
    async fn agree_with_holder(
        &self,
        shared: &Shared,
        key: &SessionKey,
        topic: &TopicName,
        step: KeepStep,
    ) -> Result<(), BrokerError> {
        let (router, audience) = (&self.router, self.audience);
        let floor = router.until(|table| {
            let source = table.sources.get_mut(topic).filter(|source| !matches!(source.reader, Link::Failed(_)));
            let is_unlocated = source.and_then(|source| source.tap(audience)).is_some_and(|tap| tap.through.is_none());
            (!is_unlocated).then(|| table.backlog_of(audience, key, topic)?.floor())
        });
        let Some(floor) = floor.await else { return Ok(()) };
        if step == KeepStep::Resume {
            let passed = timeout(EXPIRY_PATIENCE, self.holder_position(topic)).await.ok().flatten();
            if let Some(passed) = passed.filter(|at| *at > floor) {
                self.note_progress(key, topic, Backlog::empty(passed));
            }
            return Ok(());
        }
        let start = router.change(|table| Some(Arc::clone(&table.tap(topic, audience)?.kept.as_ref()?.start)));
        let Some(start) = start else { return Ok(()) };
        // Sessions that come together would otherwise close the holder for each other again and again.
        let mut start = start.lock().await;
        // The holder may also have acknowledged ranges that were found without this backlog.
        let counts = |table: &mut Table| table.restart_releases(audience, topic).map(|of| (of.sent, of.revoked));
        let (sent, revoked) = router.change(counts).unwrap_or_default();
        if self.holder_position(topic).await > Some(floor.max(*start)) || sent > revoked {
            let name = holder_name(self.partition);
            let reset = async {
                shared.broker.reset_cursor_to_time(&shared.broker.find().subscription(topic, &name).await?, 0).await
            };
            Box::pin(reset).await.map_err(|error| unavailable(error.message))?;
            // The holder is opened again and acknowledges up to the floor. Without ranges, a later position is the topic's start.
            let position = self.holder_position(topic).await;
            let has_no_ranges = router.change(|table| {
                table.restart_releases(audience, topic).is_some_and(|releases| {
                    releases.revoked = sent;
                    releases.sent == sent
                })
            });
            *start = position.filter(|at| *at > floor && has_no_ranges).unwrap_or(*start);
        }
        Ok(())
    }

    /// Returns up to where the holder has acknowledged, or `None` if the topic is no longer kept.
    async fn holder_position(&self, topic: &TopicName) -> Option<Position> {
        let audience = self.audience;
        let holder = |table: &mut Table| -> Option<Option<ConsumerId>> {
            let Some(kept) = table.tap(topic, audience).and_then(|tap| tap.kept.as_ref()) else { return Some(None) };
            if let Link::Open(consumer) = kept.holder { Some(Some(consumer)) } else { None }
        };
        loop {
            let consumer = self.router.until(holder).await?;
            if let Some(bounds) = self.router.bounds(consumer).await {
                return Some(bounds.mark_delete);
            }
            sleep(POLL_INTERVAL / 4).await;
        }
    }
}

impl Drop for KeeperHandle {
    fn drop(&mut self) {
        self.close();
    }
}
