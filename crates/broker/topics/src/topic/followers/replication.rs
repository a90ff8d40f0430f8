//! Geo-replication: the driver of the state machines in the `replication` crate.
//!
//! This module keeps one replicator for each remote cluster that the policies name, each with its cursor
//! `pulsar.repl.<cluster>`. [`forwarding`] moves the entries, and [`subscriptions`] handles replicated subscriptions.
//! What arrives from other clusters is published like any other message. A replicator to one of the topic's [`shadows`]
//! has that topic's name in place of a cluster's.

mod forwarding;
mod head;
pub(in crate::topic) mod shadows;
mod subscriptions;

use std::collections::BTreeMap;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, is_amqp_delayed, is_system, iso};
use ledger::ErrorChain;
use managed_ledger::discarding::{Permit, Reason, Unit};
use managed_ledger::{Ack, CursorError, CursorId, Effect, Entry, InitialPosition, NewCursor, Now, Position};
use policies::events::CHANGE_EVENTS;
use pulsar_proto::TopicName;
use replication::shadow;

use self::forwarding::Forwarder;
use self::subscriptions::Markers;
use super::{FollowedTopic, Follower, Request, compaction};
use crate::backoff::Backoff;
use crate::consuming::Expiry;
use crate::fetching::LogReplication;
use crate::formats::cursors::{CursorRecord as _, HeadCopied, ReplicationEpoch};
use crate::links::Remotes;
use crate::mailbox::{Reply, SubscriptionRequest};
use crate::stats::{ReplicationMetrics, ReplicatorStats};
use crate::topic::ShardContext;
use crate::topic::log::TopicLog;
use crate::topic::peeks::{no_subscription, read_error};
use crate::topic::publishing::Publishing;
use crate::topic::rates::Window;
use crate::topic::subscriptions::{PendingJoin, cursor_error};
use crate::topic::tokens::TokenOwner;

/// The replicators and replicated subscriptions of a topic.
#[derive(Default)]
pub(in crate::topic) struct Replication {
    /// `None` until the topic has a replicator or gets a marker.
    state: Option<Box<State>>,
}

struct State {
    topic: TopicName,
    remotes: Remotes,
    epoch: u64,
    replicators: BTreeMap<String, Stage>,
    /// Producers that wait until all cursors exist. A message confirmed before that would never be copied if the broker
    /// crashed.
    waiting: Vec<PendingJoin>,
    skips: Vec<Skip>,
    markers: Markers,
    /// Since when the topic has had no local producer and no subscription, in monotonic milliseconds.
    unused_since_ms: Option<u64>,
    rates_window: Window,
    /// When this shadow topic last asked for its source to be opened, in monotonic milliseconds.
    source_asked_ms: Option<u64>,
}

/// An operator's request to give up entries of a replicator, which waits for the log.
struct Skip {
    token: u64,
    cursor: CursorId,
    reply: Reply<()>,
}

/// The stage of life of one replicator.
enum Stage {
    /// The cursor is being created, or will be again after a failure.
    Creating {
        after: Position,
        token: Option<u64>,
        backoff: Backoff,
        error: Option<String>,
    },
    Running(Box<Forwarder>),
    /// The cursor is being deleted, or will be again after a failure.
    Deleting {
        cursor: CursorId,
        token: Option<u64>,
        backoff: Backoff,
    },
}

impl Replication {
    #[inline]
    pub(in crate::topic) fn is_active(&self) -> bool {
        self.state.is_some()
    }

    /// Fails if the producer is this topic's own replicator, because a cluster is registered with a wrong address.
    pub(in crate::topic) fn check_not_own(&self, producer: &str, local: &str) -> Result<(), BrokerError> {
        let mut clusters = self.state.iter().flat_map(|state| state.replicators.keys());
        let Some(cluster) = clusters.find(|cluster| replication::producer_name(local, cluster) == producer) else {
            return Ok(());
        };
        let message = format!("the address of cluster {cluster} leads back to cluster {local}: use `clusters update`");
        Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
    }

    fn replicates_to(&self, cluster: &str) -> bool {
        self.state.as_ref().is_some_and(|state| state.replicators.contains_key(cluster))
    }

    /// Whether new producers must be passed to [`Self::wait`].
    pub(in crate::topic) fn holds_producers(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.is_creating())
    }

    pub(in crate::topic) fn wait(&mut self, joining: PendingJoin) {
        if let Some(state) = &mut self.state {
            state.waiting.retain(|other| !other.is_abandoned());
            state.waiting.push(joining);
        }
    }

    /// The mark-delete position of the replicator that is furthest behind.
    pub(in crate::topic) fn slowest(&self, log: &TopicLog) -> Option<Position> {
        self.state.as_ref()?.running().filter_map(|(_, forwarder)| log.mark_delete(forwarder.cursor()?)).min()
    }

    /// Fails if deleting the topic would lose messages that another cluster has not got, or leave a shadow behind.
    pub(in crate::topic) fn check_no_backlog(&self) -> Result<(), BrokerError> {
        let Some(state) = &self.state else { return Ok(()) };
        if let Some((shadow, _)) = state.running().find(|(destination, _)| shadow::is_shadow(destination)) {
            let message =
                format!("Topic {} has the shadow topic {shadow}: use `topics remove-shadow-topics` first", state.topic);
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        let Some((cluster, _)) = state.running().find(|(_, forwarder)| forwarder.has_backlog()) else { return Ok(()) };
        let message = format!(
            "Topic {} has messages that are not replicated to cluster {cluster} yet: wait, or delete it with force",
            state.topic
        );
        Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))
    }

    /// Handles a request to a subscription that does not exist. As in Pulsar, an operator can skip a replicator's
    /// entries by using its cursor's name.
    pub(in crate::topic) fn request(
        &mut self,
        name: &str,
        request: SubscriptionRequest,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let cursor = topic.log.cursor_named(name).filter(|_| replication::destination_of(name).is_some());
        let (Some(state), Some(cursor)) = (&mut self.state, cursor) else {
            return request.refuse(no_subscription(name, topic.name.as_str()));
        };
        let nth = |entries: u64| topic.log.nth_unacked(cursor, entries.min(topic.log.backlog_entries(cursor)));
        let (through, reply) = match request {
            SubscriptionRequest::Skip { entries, reply } => (nth(entries).filter(|_| entries > 0), reply),
            SubscriptionRequest::SkipAll { reply } => (nth(u64::MAX), reply),
            SubscriptionRequest::Expire { expiry: Expiry::Through(position), reply, .. } => (Some(position), reply),
            // As for a subscription, an age of zero expires nothing.
            SubscriptionRequest::Expire { expiry: Expiry::OlderThan(Duration::ZERO), reply, .. } => (None, reply),
            SubscriptionRequest::Expire { expiry: Expiry::OlderThan(age), reply, .. } => {
                let before_ms = ctx.now.unix_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                let after = topic.log.mark_delete(cursor).unwrap_or(Position::EARLIEST);
                let token = topic.tokens.next(TokenOwner::Replication);
                state.skips.push(Skip { token, cursor, reply });
                return topic.log.find_expired(before_ms, after, token, ctx.effects);
            }
            other => {
                let message = format!("{name} is a replicator: its messages can only be skipped or expired");
                return other.refuse(BrokerError::new(BrokerErrorKind::NotAllowed, message));
            }
        };
        state.skip(cursor, through, reply, topic, ctx);
    }

    /// Takes the result of [`Request::ReadHead`].
    pub(in crate::topic) fn on_head_read(
        &mut self,
        reader: u64,
        result: Result<Vec<Entry>, String>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(state) = &mut self.state else { return };
        if let Some(forwarder) = state.running_mut().find(|forwarder| forwarder.reader() == reader) {
            forwarder.on_head_read(result, topic, ctx);
        }
        *topic.dirty = true;
    }

    /// The statistics of each cluster that the topic sends to or receives from.
    pub(in crate::topic) fn stats(
        &self,
        log: &TopicLog,
        publishing: &Publishing,
        now: Now,
    ) -> BTreeMap<String, ReplicatorStats> {
        let mut all = BTreeMap::new();
        for (cluster, stage) in self.state.iter().flat_map(|state| &state.replicators) {
            let stats = match stage {
                Stage::Running(forwarder) => forwarder.stats(log, now),
                Stage::Creating { error, .. } => {
                    let reason = error.as_ref().map_or_else(|| "starting".to_owned(), String::clone);
                    ReplicatorStats { reason: Some(reason), ..ReplicatorStats::default() }
                }
                Stage::Deleting { .. } => continue,
            };
            all.insert(cluster.clone(), stats);
        }
        for producer in publishing.producers.values().filter(|producer| producer.is_replicator) {
            let cluster = replication::source_of(&producer.name).or(log.shadow_source()).unwrap_or_default();
            let stats: &mut ReplicatorStats = all.entry(cluster.to_owned()).or_default();
            [stats.msg_rate_in, stats.msg_throughput_in, _] = producer.rates.per_second();
            (stats.msg_in_count, stats.bytes_in_count) = (producer.messages_in, producer.bytes_in);
            stats.inbound_connection = Some(producer.peer.address.to_string());
            stats.inbound_connected_since = Some(iso(producer.connected_since_ms));
        }
        all
    }

    pub(in crate::topic) fn metrics(
        &self,
        log: &TopicLog,
        publishing: &Publishing,
        now: Now,
    ) -> Vec<ReplicationMetrics> {
        let metrics = |(cluster, stats): (String, ReplicatorStats)| ReplicationMetrics {
            connected: stats.connected.into(),
            disconnected: (!stats.connected && self.replicates_to(&cluster)).into(),
            cluster,
            stats,
        };
        self.stats(log, publishing, now).into_iter().map(metrics).collect()
    }

    fn ensure_state(&mut self, topic: &FollowedTopic<'_>, ctx: &ShardContext<'_>) -> &mut State {
        self.state.get_or_insert_with(|| {
            Box::new(State {
                topic: topic.name.clone(),
                remotes: ctx.env.remotes.clone(),
                epoch: stored_epoch(topic.log).unwrap_or(ctx.now.unix_ms),
                replicators: BTreeMap::new(),
                waiting: Vec::new(),
                skips: Vec::new(),
                markers: Markers::default(),
                unused_since_ms: None,
                rates_window: Window::new(ctx.now.monotonic_ms),
                source_asked_ms: None,
            })
        })
    }
}

impl Follower for Replication {
    fn open(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        subscriptions::load_flags(topic);
        for (cursor, cluster) in cursors(topic.log) {
            let state = self.ensure_state(topic, ctx);
            let forwarder = Forwarder::new(&cluster, Some((cursor, state.epoch)), topic, ctx);
            state.replicators.insert(cluster, Stage::Running(forwarder));
        }
    }

    fn reconcile(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        // Without its source the topic is an ordinary one, which needs a ledger to write to.
        if topic.is_serving && topic.log.is_shadow() && topic.log.shadow_source().is_none() {
            return topic.ask(Request::Reopen);
        }
        if topic.is_serving
            && (self.is_active() || topic.log.shadow_source().is_some() || !wanted(topic, ctx).is_empty())
        {
            self.ensure_state(topic, ctx).reconcile(topic, ctx);
        }
    }

    fn on_effect(&mut self, effect: Effect, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.state else { return };
        match effect {
            Effect::CursorCreated { token, result } => state.cursor_created(token, result, topic, ctx),
            Effect::CursorDeleted { token, result } => state.cursor_deleted(token, result, topic, ctx),
            Effect::AckDone { token, result } => {
                let Some(Skip { cursor, reply, .. }) = state.take_skip(token) else { return };
                // The replicator follows only now, because the cursor refuses a position beyond the end.
                if let Some(forwarder) = state.running_mut().find(|forwarder| forwarder.cursor() == Some(cursor)) {
                    forwarder.follow_cursor(topic.log);
                }
                *topic.dirty = true;
                drop(reply.send(result.map_err(|error| cursor_error(&error))));
            }
            Effect::Found { token, result } => match (state.take_skip(token), result) {
                (Some(Skip { cursor, reply, .. }), Ok(through)) => state.skip(cursor, through, reply, topic, ctx),
                (Some(Skip { reply, .. }), Err(error)) => drop(reply.send(Err(read_error(&error)))),
                (None, _) => {}
            },
            Effect::EntriesRead { reader, from, result } => {
                let forwarder = state.running_mut().find(|forwarder| forwarder.reader() == reader);
                match forwarder {
                    Some(forwarder) => forwarder.on_read(from, result, topic, ctx),
                    None => state.markers.on_read(reader, from, result, topic, ctx),
                }
                *topic.dirty = true;
            }
            Effect::Added { position, .. } => state.markers.stored(position, topic, ctx),
            // A snapshot that has lost a marker times out, and a later update replaces a lost one.
            _ => {}
        }
    }

    fn advance(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.state else { return };
        state.running_mut().for_each(|forwarder| forwarder.advance(topic, ctx));
        if state.markers.is_in_use() && topic.is_serving {
            // No snapshot can be completed without all clusters.
            let is_healthy = |stage: &Stage| matches!(stage, Stage::Running(forwarder) if forwarder.is_healthy());
            let clusters = state.replicators.iter().filter(|(destination, _)| !shadow::is_shadow(destination));
            let remotes =
                clusters.clone().all(|(_, stage)| is_healthy(stage)).then(|| clusters.clone().map(|(name, _)| name));
            state.markers.advance(remotes.into_iter().flatten(), clusters.count() > 0, topic, ctx);
        }
    }

    fn tick(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = self.state.as_mut().filter(|_| topic.is_serving) else { return };
        let now_ms = ctx.now.monotonic_ms;
        if !state.replicators.values().all(|stage| matches!(stage, Stage::Running(_))) {
            state.reconcile(topic, ctx);
        }
        if let Some(source) = shadows::source_to_open(topic, &mut state.source_asked_ms, now_ms) {
            state.remotes.open_source(source, topic.name.clone());
        }
        // The producers of two replicators would otherwise keep each other's topics in use for ever.
        let is_unused = topic.consuming.subscriptions.is_empty()
            && topic.publishing.producers.values().all(|producer| producer.is_replicator);
        state.unused_since_ms = is_unused.then(|| state.unused_since_ms.unwrap_or(now_ms));
        let rest_after_ms = 1000 * u64::from(topic.policies.inactive_topics.max_inactive_duration_seconds);
        let may_rest = state.unused_since_ms.is_some_and(|since_ms| now_ms - since_ms >= rest_after_ms);
        let window_ms = state.rates_window.ended(now_ms, ctx.env.config.stats_window.as_millis() as u64);
        for forwarder in state.running_mut() {
            forwarder.tick(may_rest, window_ms, topic, ctx);
        }
    }

    fn close(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        // The receipts that have arrived spare the next owner from sending those entries again.
        self.advance(topic, ctx);
    }

    fn closed(&mut self) {
        if let Some(state) = self.state.take()
            && state.running().any(|(_, forwarder)| forwarder.has_backlog())
        {
            state.remotes.reopen(state.topic);
        }
    }

    fn is_busy(&self) -> bool {
        let is_busy = |stage: &Stage| !matches!(stage, Stage::Running(forwarder) if !forwarder.has_backlog());
        self.state.as_ref().is_some_and(|state| state.replicators.values().any(is_busy))
    }

    fn keeps_topic(&self, log: &TopicLog) -> bool {
        // Only a resting replicator lets the remote topic be deleted too.
        let keeps = |(destination, forwarder): (&String, &Forwarder)| {
            shadow::is_shadow(destination) || !forwarder.is_resting() || forwarder.backlog(log) > 0
        };
        log.shadow_source().is_some() || self.state.as_ref().is_some_and(|state| state.running().any(keeps))
    }
}

impl State {
    fn running(&self) -> impl Iterator<Item = (&String, &Forwarder)> {
        self.replicators.iter().filter_map(|(cluster, stage)| match stage {
            Stage::Running(forwarder) => Some((cluster, &**forwarder)),
            Stage::Creating { .. } | Stage::Deleting { .. } => None,
        })
    }

    fn running_mut(&mut self) -> impl Iterator<Item = &mut Forwarder> {
        self.replicators.values_mut().filter_map(|stage| match stage {
            Stage::Running(forwarder) => Some(&mut **forwarder),
            Stage::Creating { .. } | Stage::Deleting { .. } => None,
        })
    }

    fn is_creating(&self) -> bool {
        self.replicators.values().any(|stage| matches!(stage, Stage::Creating { .. }))
    }

    /// Gives up a replicator's entries up to and including `through`.
    fn skip(
        &mut self,
        cursor: CursorId,
        through: Option<Position>,
        reply: Reply<()>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some((position, permit)) = through.zip(topic.permit(Reason::Requested)) else {
            return drop(reply.send(Ok(())));
        };
        let cluster = self.running().find(|(_, forwarder)| forwarder.cursor() == Some(cursor)).map(|(name, _)| name);
        tracing::info!(topic = %topic.name, cluster, through = %position, "entries are skipped on request and will not be replicated");
        let token = topic.tokens.next(TokenOwner::Replication);
        self.skips.push(Skip { token, cursor, reply });
        let before = topic.log.backlog_entries(cursor);
        topic.log.ack(ctx.now, cursor, &Ack::Cumulative { position, remaining: Vec::new() }, Some(token), ctx.effects);
        ctx.env.discards.add(permit, &[(Unit::Entries, before.saturating_sub(topic.log.backlog_entries(cursor)))]);
    }

    fn take_skip(&mut self, token: u64) -> Option<Skip> {
        self.skips.extract_if(.., |skip| skip.token == token).next()
    }

    /// Starts and ends replicators to match the policies, and retries what has failed.
    fn reconcile(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let wanted = wanted(topic, ctx);
        for cluster in &wanted {
            self.replicators.entry(cluster.clone()).or_insert_with(|| {
                if topic.log.managed().is_none() {
                    return Stage::Running(Forwarder::new(cluster, None, topic, ctx));
                }
                let is_earliest = ctx.env.config.replication.starts_at_earliest || shadow::is_shadow(cluster);
                let after = if is_earliest { Position::EARLIEST } else { topic.log.last_confirmed() };
                Stage::Creating { after, token: None, backoff: Backoff::default(), error: None }
            });
        }
        let epoch = self.epoch;
        let is_removed = |(cluster, stage): (&_, &Stage)| {
            !wanted.contains(cluster) && matches!(stage, Stage::Running(_) | Stage::Creating { token: None, .. })
        };
        let asks = topic.gate().needs_answer(Reason::RemovedCluster) && self.replicators.iter().any(is_removed);
        if asks {
            topic.ask(Request::Confirm(crate::topic::Decision::RemoveReplicators));
        }
        self.replicators.retain(|cluster, stage| {
            // Topic-level policies that are unread or unreadable may name the cluster, and so may those that a restore lost.
            let removal = if wanted.contains(cluster) { None } else { topic.permit(Reason::RemovedCluster) };
            if let Stage::Running(forwarder) = stage {
                forwarder.is_suspended = !wanted.contains(cluster) && (asks || topic.consuming.is_held());
            }
            stage.reconcile(cluster, removal, epoch, topic, ctx)
        });
        if !self.waiting.is_empty() && !self.is_creating() {
            topic.ask(Request::Admit(std::mem::take(&mut self.waiting)));
        }
        if !self.replicators.is_empty() {
            self.markers.track_replicated(self.epoch, topic, ctx);
        }
        *topic.dirty = true;
    }

    fn cursor_created(
        &mut self,
        token: u64,
        result: Result<CursorId, CursorError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let mut stages = self.replicators.iter_mut();
        let found =
            stages.find(|(_, stage)| matches!(stage, Stage::Creating { token: Some(own), .. } if *own == token));
        let Some((cluster, stage)) = found.filter(|_| topic.is_serving) else { return };
        match (result, &mut *stage) {
            (Ok(cursor), _) => {
                tracing::info!(topic = %topic.name, cluster, "replicator created");
                *stage = Stage::Running(Forwarder::new(cluster, Some((cursor, self.epoch)), topic, ctx));
                self.markers.announce_replicated(self.epoch, topic, ctx);
            }
            // An attempt with an unknown outcome left the cursor behind. Reopening the topic finds it.
            (Err(CursorError::Exists { .. }), _) => return topic.ask(Request::Reopen),
            (Err(failed), Stage::Creating { token, backoff, error, .. }) => {
                tracing::warn!(topic = %topic.name, cluster, error = %ErrorChain(&failed), "cannot create the replicator's cursor; new producers wait while it is tried again");
                (*token, *error) = (None, Some(ErrorChain(&failed).to_string()));
                backoff.failed(ctx.now.monotonic_ms);
            }
            (Err(_), Stage::Running(_) | Stage::Deleting { .. }) => {}
        }
        self.reconcile(topic, ctx);
    }

    fn cursor_deleted(
        &mut self,
        done: u64,
        result: Result<(), CursorError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        self.replicators.retain(|cluster, stage| match (stage, &result) {
            (Stage::Deleting { token, .. }, Ok(()) | Err(CursorError::NotFound)) => *token != Some(done),
            (Stage::Deleting { token, backoff, .. }, Err(error)) if *token == Some(done) => {
                tracing::warn!(topic = %topic.name, cluster, error = %ErrorChain(error), "cannot delete the replicator's cursor, trying again");
                *token = None;
                backoff.failed(ctx.now.monotonic_ms);
                true
            }
            _ => true,
        });
        if topic.is_serving {
            self.reconcile(topic, ctx);
        }
    }
}

impl Stage {
    /// Takes the next step towards running, or with `removal` towards being gone. Returns false once the replicator is gone.
    fn reconcile(
        &mut self,
        cluster: &str,
        removal: Option<Permit>,
        epoch: u64,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) -> bool {
        let now_ms = ctx.now.monotonic_ms;
        match self {
            Stage::Creating { token: None, .. } if removal.is_some() => return false,
            Stage::Creating { after, token: token @ None, backoff, .. } if backoff.is_due(now_ms) => {
                let may_have_head = *after == Position::EARLIEST
                    && !shadow::is_shadow(cluster)
                    && !is_system(topic.name)
                    && topic.log.cursor_named(compaction::CURSOR).is_some();
                let mut properties = ReplicationEpoch(epoch).encode();
                if may_have_head {
                    properties.extend(HeadCopied(Position::EARLIEST).encode());
                }
                let new = NewCursor {
                    name: replication::cursor_name(cluster),
                    initial: InitialPosition::After(*after),
                    durable: true,
                    properties,
                    cursor_properties: Vec::new(),
                };
                let token = *token.insert(topic.tokens.next(TokenOwner::Replication));
                topic.log.create_cursor(ctx.now, new, token, ctx.effects);
            }
            Stage::Running(forwarder) => {
                let Some(permit) = removal else {
                    forwarder.set_rates(topic, ctx);
                    return true;
                };
                topic.log.forget_reader(forwarder.reader());
                let Some(cursor) = forwarder.cursor() else { return false };
                match forwarder.backlog(topic.log) {
                    0 => tracing::info!(topic = %topic.name, cluster, "replicator removed"),
                    entries => {
                        ctx.env.discards.add(permit, &[(Unit::Entries, entries)]);
                        tracing::warn!(topic = %topic.name, cluster, entries, "replicator removed with a backlog: the cluster will not get these entries");
                    }
                }
                *self = Stage::Deleting { cursor, token: None, backoff: Backoff::default() };
                return self.reconcile(cluster, None, epoch, topic, ctx);
            }
            Stage::Deleting { cursor, token: token @ None, backoff } if backoff.is_due(now_ms) => {
                let token = *token.insert(topic.tokens.next(TokenOwner::Replication));
                #[expect(clippy::disallowed_methods, reason = "only a permit for the removal leads to this stage")]
                topic.log.delete_cursor(*cursor, token, ctx.effects);
            }
            Stage::Creating { .. } | Stage::Deleting { .. } => {}
        }
        true
    }
}

/// The clusters and shadow topics to which the topic must be copied. Of the system topics, only the one with the
/// topic-level policies is. The messages of a shadow topic are its source's to replicate.
fn wanted(topic: &FollowedTopic<'_>, ctx: &ShardContext<'_>) -> Vec<String> {
    if topic.log.shadow_source().is_some() || topic.name.is_segment() {
        return Vec::new();
    }
    let (name, local) = (topic.name, &ctx.env.config.cluster);
    let is_replicated =
        || !(is_system(name) || is_amqp_delayed(name)) || name.partitioned_topic().local_name() == CHANGE_EVENTS;
    let clusters = topic.policies.replication_clusters.iter().filter(|cluster| *cluster != local && is_replicated());
    clusters.cloned().chain(shadows::wanted(topic)).collect()
}

pub(in crate::topic) fn progress(log: &TopicLog) -> LogReplication {
    let first_unsent = |cursor: CursorId| match head::copied(cursor, log) {
        Some(copied) => Some(copied.next_entry()),
        None if log.backlog_entries(cursor) > 0 => log.nth_unacked(cursor, 1),
        None => None,
    };
    LogReplication {
        epoch: stored_epoch(log),
        end: (log.managed().map_or(0, |log| log.next_index()), log.last_confirmed()),
        unsent: cursors(log)
            .into_iter()
            .filter_map(|(cursor, cluster)| Some((cluster, first_unsent(cursor)?)))
            .collect(),
    }
}

/// The replicators' cursors, with their clusters.
fn cursors(log: &TopicLog) -> Vec<(CursorId, String)> {
    let all = log.managed().into_iter().flat_map(|log| log.cursors());
    all.filter_map(|(id, name)| Some((id, replication::destination_of(name)?))).collect()
}

/// The epoch that the existing cursors have. It is 0 if Pulsar has created them.
fn stored_epoch(log: &TopicLog) -> Option<u64> {
    let epoch = |(cursor, _)| {
        let properties = log.cursor_stats(cursor, 0).map(|stats| stats.properties).unwrap_or_default();
        ReplicationEpoch::decode(&properties).map_or(0, |epoch| epoch.0)
    };
    cursors(log).into_iter().map(epoch).max()
}
