//! Drives one [`Replicator`]: reads the log for it, performs its effects, and applies the rate limit.

use std::collections::VecDeque;
use std::sync::Arc;

use broker_types::iso;
use kafka_records::{conversion_bytes, to_pulsar};
use ledger::ErrorChain;
use managed_ledger::{Ack, CursorId, Entry, ManagedLedger, Now, Position, Read, ReadError, ReadLimit};
use pulsar_proto::TopicName;
use rate_limit::{Limit, SenderThrottle};
use replication::{Effect, Event, Offer, Replicator, Route, Window, shadow};

use super::head;
use crate::backoff::Backoff;
use crate::links::{Link, LinkCommand, LinkTarget, Room};
use crate::stats::ReplicatorStats;
use crate::topic::followers::transactions::Visibility;
use crate::topic::followers::{FollowedTopic, Request};
use crate::topic::log::TopicLog;
use crate::topic::throttling::replicator_rates;
use crate::topic::tokens::TokenOwner;
use crate::topic::traced::TracedCopies;
use crate::topic::{Rates, ShardContext};

/// The most entries in one read. Without a link, reading only serves to pass entries that are not to be sent.
const READ_ENTRIES: usize = 1000;
const UNCONNECTED_READ: ReadLimit = ReadLimit { max_entries: 64, max_bytes: 256 << 10 };

/// The decompressed bytes of Kafka batches that are converted before the shard does its other work, which takes a few
/// milliseconds. The remote cluster may be Pulsar, or have an earlier cluster version.
const CONVERTED_BYTES: usize = 512 << 10;

/// The stored bytes that usually decompress to as much.
const CONVERTED_READ_BYTES: usize = CONVERTED_BYTES / 8;

/// The usual size of a SEND command and of the fields that a copy adds.
const FRAME_BYTES: usize = 64;

/// How much of a non-persistent topic is kept while a link is opened or a schema is registered.
const MAX_HELD: ReadLimit = ReadLimit { max_entries: 1000, max_bytes: 1 << 20 };

/// A link has to fail for this long before that is logged. Shorter failures are normal when topics move.
const LOG_FAILURE_AFTER_MS: u64 = 30_000;

/// The most messages that one announcement counts for the statistics. A SEND with too many is refused.
const MAX_ANNOUNCED_MESSAGES: u64 = 1 << 20;

/// A running replicator.
pub(super) struct Forwarder {
    cluster: String,
    machine: Replicator,
    effects: Vec<Effect>,
    events: Vec<Event>,
    link: Option<Link>,
    /// When the last link was opened, in Unix milliseconds.
    connected_ms: Option<u64>,
    source: Source,
    /// While the [`head`] is being copied, the position after which the log is read instead.
    head_end: Option<Position>,
    /// The reader id in the log.
    reader: u64,
    /// What holds the replicator back in this cluster.
    obstacle: Option<Obstacle>,
    /// No policy names the cluster, and the cursor is kept only until a restore is accepted.
    pub(super) is_suspended: bool,
    throttle: Option<(Arc<Limit>, SenderThrottle)>,
    /// Since when links have failed, in monotonic milliseconds, and whether that has been logged.
    failing: Option<(u64, bool)>,
    /// Whether the cursor was behind the log at the end of the last call.
    has_backlog: bool,
    /// How much of the last read was converted.
    converted_bytes: usize,
    /// Messages stored, bytes stored, messages dropped.
    rates: Rates<3>,
    traced: TracedCopies,
}

enum Source {
    Persistent {
        cursor: CursorId,
        /// The position that the machine wanted when the read in flight was started.
        reading: Option<Position>,
        backoff: Backoff,
    },
    /// A shadow topic reads the entries itself.
    Shadowed {
        cursor: CursorId,
        /// The log's message index at the last announcement.
        announced_index: u64,
        /// The last position that the shadow has released. Until its first receipt, that of the cursor.
        released: Position,
    },
    /// Entries that cannot be sent at once are held for a short time, or dropped.
    NonPersistent { held: VecDeque<Entry>, held_bytes: usize, dropped: u64 },
}

enum Obstacle {
    Policies,
    Restore,
    RateLimit,
    Memory,
    Transaction(Position),
    Unreadable(String),
}

impl Forwarder {
    /// `stored` is the cursor and the topic's epoch, or `None` for a non-persistent topic.
    pub(super) fn new(
        cluster: &str,
        stored: Option<(CursorId, u64)>,
        topic: &mut FollowedTopic<'_>,
        ctx: &ShardContext<'_>,
    ) -> Box<Self> {
        let (config, (cursor, epoch)) = (&ctx.env.config, stored.unzip());
        let route = Route { local: config.cluster.clone(), remote: cluster.to_owned(), epoch };
        let window = Window { entries: config.replication.window_entries, bytes: config.replication.window_bytes };
        let mark_delete = cursor.and_then(|cursor| topic.log.mark_delete(cursor)).unwrap_or(Position::EARLIEST);
        let copied = cursor.and_then(|cursor| head::copied(cursor, topic.log)).filter(|copied| *copied < mark_delete);
        let mut forwarder = Box::new(Self {
            cluster: cluster.to_owned(),
            machine: Replicator::new(route, window, copied.unwrap_or(mark_delete)),
            head_end: copied.map(|_| mark_delete),
            effects: Vec::new(),
            events: Vec::new(),
            link: None,
            connected_ms: None,
            source: match cursor {
                Some(cursor) if shadow::is_shadow(cluster) => {
                    Source::Shadowed { cursor, announced_index: next_index(topic.log), released: mark_delete }
                }
                Some(cursor) => Source::Persistent { cursor, reading: None, backoff: Backoff::default() },
                None => Source::NonPersistent { held: VecDeque::new(), held_bytes: 0, dropped: 0 },
            },
            reader: topic.tokens.next(TokenOwner::Replication),
            obstacle: None,
            is_suspended: false,
            throttle: None,
            failing: None,
            has_backlog: false,
            converted_bytes: 0,
            rates: Rates::default(),
            traced: TracedCopies::default(),
        });
        forwarder.has_backlog = forwarder.backlog(topic.log) > 0;
        forwarder.set_rates(topic, ctx);
        forwarder
    }

    pub(super) fn reader(&self) -> u64 {
        self.reader
    }

    pub(super) fn cursor(&self) -> Option<CursorId> {
        match self.source {
            Source::Persistent { cursor, .. } | Source::Shadowed { cursor, .. } => Some(cursor),
            Source::NonPersistent { .. } => None,
        }
    }

    /// A head that is being copied counts as one entry.
    pub(super) fn backlog(&self, log: &TopicLog) -> u64 {
        self.cursor().map_or(0, |cursor| log.backlog_entries(cursor)) + u64::from(self.head_end.is_some())
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.machine.failure().is_none()
    }

    pub(super) fn is_resting(&self) -> bool {
        self.machine.is_idle()
    }

    /// Notes that an operator has moved the cursor.
    pub(super) fn follow_cursor(&mut self, log: &TopicLog) {
        if let Source::Persistent { cursor, backoff, .. } = &mut self.source {
            self.machine.skip(log.mark_delete(*cursor).unwrap_or(Position::EARLIEST));
            *backoff = Backoff::default();
        }
    }

    pub(super) fn set_rates(&mut self, topic: &FollowedTopic<'_>, ctx: &ShardContext<'_>) {
        let rates = replicator_rates(topic.policies, &ctx.env.config, topic.publish_rates());
        if !rates.is_limited() || broker_types::is_system(topic.name) {
            self.throttle = None;
            return;
        }
        let (limit, throttle) =
            self.throttle.get_or_insert_with(|| (Arc::new(Limit::new(rates)), SenderThrottle::new([].into())));
        limit.set(ctx.time(), rates);
        throttle.set_limits([limit.clone()].into());
    }

    /// Handles the link's events, and sends what can be sent.
    pub(super) fn advance(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        if let Some(link) = &self.link {
            link.take_events(&mut self.events);
        }
        for event in self.events.drain(..) {
            if matches!(event, Event::Connected { .. }) {
                self.connected_ms = Some(ctx.now.unix_ms);
            }
            self.machine.on_event(now_ms, event, &mut self.effects);
        }
        if topic.is_serving && topic.policies.is_provisional {
            self.obstacle = Some(Obstacle::Policies);
        } else if self.is_suspended {
            self.obstacle = Some(Obstacle::Restore);
        } else if topic.is_serving {
            self.machine.on_time(now_ms, &mut self.effects);
            match &mut self.source {
                &mut Source::Persistent { cursor, .. } => self.read(cursor, topic, ctx),
                Source::Shadowed { announced_index, .. } => {
                    let index = next_index(topic.log);
                    let messages = (index - *announced_index).min(MAX_ANNOUNCED_MESSAGES) as u32;
                    if self.machine.announce(now_ms, topic.log.last_confirmed(), messages, &mut self.effects) {
                        *announced_index = index;
                    }
                    self.obstacle = None;
                }
                Source::NonPersistent { .. } => self.read_non_persistent(topic, ctx),
            }
            if let Some(due_ms) = self.machine.due_ms() {
                topic.ask(Request::Timer(due_ms));
            }
        }
        self.perform(topic, ctx);
        // What a shadow has yet to consume is no work for this topic.
        self.has_backlog = self.backlog(topic.log) > 0 && !self.machine.has_announced(topic.log.last_confirmed());
    }

    /// `window_ms` is the length of the statistics window, if that has ended.
    pub(super) fn tick(
        &mut self,
        may_rest: bool,
        window_ms: Option<u64>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let now_ms = ctx.now.monotonic_ms;
        if let Some(elapsed_ms) = window_ms {
            let (messages, bytes) = self.machine.stored();
            let dropped = if let Source::NonPersistent { dropped, .. } = self.source { dropped } else { 0 };
            self.rates.roll([messages, bytes, dropped], elapsed_ms);
            self.set_rates(topic, ctx);
        }
        // Opening the link copies the configs of a Kafka topic, whose last change the other region may have missed.
        let owes_configs = topic.policies.log.is_some() && self.connected_ms.is_none();
        match may_rest && !owes_configs && self.backlog(topic.log) == 0 {
            true => self.machine.rest(&mut self.effects),
            false => self.machine.wake(now_ms, &mut self.effects),
        }
        // Time limits and failed reads need no timer.
        *topic.dirty |= self.backlog(topic.log) > 0 || !self.machine.is_connected() && !self.machine.is_idle();
        self.perform(topic, ctx);
        match (self.machine.failure(), &mut self.failing) {
            (Some(_), None) => self.failing = Some((now_ms, false)),
            (Some(reason), Some((since_ms, is_logged @ false))) if now_ms - *since_ms >= LOG_FAILURE_AFTER_MS => {
                *is_logged = true;
                tracing::warn!(topic = %topic.name, cluster = self.cluster, reason, "cannot replicate; the messages are kept, and it is tried again");
            }
            (Some(_), Some(_)) => {}
            (None, failing) => {
                if failing.take().is_some_and(|(_, is_logged)| is_logged) {
                    tracing::info!(topic = %topic.name, cluster = self.cluster, "replication resumed");
                }
            }
        }
    }

    /// Handles the result of an asynchronous read.
    pub(super) fn on_read(
        &mut self,
        at: Position,
        result: Result<Vec<Entry>, ReadError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Source::Persistent { cursor, reading, backoff } = &mut self.source else { return };
        // A failure of the link may have rewound the replicator meanwhile.
        let wanted = self.machine.next_read().map(|(from, _)| from);
        if reading.take().is_none_or(|from| Some(from) != wanted) || !topic.is_serving {
            return;
        }
        let error = match result {
            Ok(entries) => {
                *backoff = Backoff::default();
                self.offer_all(&entries, topic, ctx);
                return;
            }
            Err(error) => error,
        };
        if topic.log.skip_lost(ctx.now, *cursor, at, &error, ctx.effects).is_some() {
            tracing::error!(topic = %topic.name, cluster = self.cluster, position = %at, error = %ErrorChain(&error), "entries are lost; the replicator skips them (autoSkipNonRecoverableData)");
            return;
        }
        tracing::warn!(topic = %topic.name, cluster = self.cluster, position = %at, error = %ErrorChain(&error), "cannot read entries for the replicator, trying again");
        backoff.failed(ctx.now.monotonic_ms);
        self.obstacle = Some(Obstacle::Unreadable(format!("cannot read entry {at}: {}", ErrorChain(&error))));
    }

    pub(super) fn on_head_read(
        &mut self,
        result: Result<Vec<Entry>, String>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Source::Persistent { reading, backoff, .. } = &mut self.source else { return };
        let is_wanted = reading.take() == self.machine.next_read().map(|(from, _)| from) && topic.is_serving;
        let Some(end) = self.head_end.filter(|_| is_wanted) else { return };
        match result {
            Ok(mut entries) => {
                *backoff = Backoff::default();
                entries.retain(|entry| entry.position <= end);
                if entries.is_empty() {
                    self.machine.skip(end);
                }
                self.offer_all(&entries, topic, ctx);
            }
            Err(why) => {
                backoff.failed(ctx.now.monotonic_ms);
                self.obstacle = Some(Obstacle::Unreadable(format!("cannot read the compacted ledger: {why}")));
            }
        }
    }

    fn read(&mut self, cursor: CursorId, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        while let Source::Persistent { reading: None, backoff, .. } = &self.source
            && backoff.is_due(ctx.now.monotonic_ms)
        {
            self.obstacle.take_if(|obstacle| !matches!(obstacle, Obstacle::Unreadable(_)));
            let Some((from, window)) = self.machine.next_read() else {
                if !self.machine.is_connected() {
                    // The cache need not keep entries for a cluster that may be down for days.
                    topic.log.forget_reader(self.reader);
                }
                return;
            };
            let Some(limit) = self.read_limit(window, ctx) else { return };
            if Some(from) <= self.head_end {
                // No cache has these entries, so they are read only when they can be sent.
                if let Some(until) = self.throttle.as_ref().and_then(|(_, one)| one.throttled_until(ctx.time())) {
                    self.obstacle = Some(Obstacle::RateLimit);
                    topic.ask(Request::Timer(until.as_millis() as u64 + 1));
                } else if let Source::Persistent { reading, .. } = &mut self.source {
                    *reading = Some(from);
                    topic.ask(Request::ReadHead { reader: self.reader, from, limit });
                }
                return;
            }
            match topic.log.read(self.reader, topic.log.next_unacked(cursor, from), limit, ctx.effects) {
                Read::Ready(entries) => {
                    if !self.offer_all(&entries, topic, ctx) && self.obstacle.is_some() {
                        return;
                    }
                    if self.converted_bytes > 0 {
                        topic.ask(Request::Timer(ctx.now.monotonic_ms + 1));
                        return;
                    }
                }
                Read::Pending => {
                    if let Source::Persistent { reading, .. } = &mut self.source {
                        *reading = Some(from);
                    }
                }
                Read::AtEnd => {
                    self.obstacle = None;
                    return self.machine.reached_end();
                }
            }
        }
    }

    fn read_non_persistent(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Source::NonPersistent { held, .. } = &mut self.source else { return };
        let mut entries = Vec::from(std::mem::take(held));
        let were_held = entries.len();
        let all = ReadLimit { max_entries: usize::MAX, max_bytes: usize::MAX };
        if let Read::Ready(new) = topic.log.read(self.reader, Position::EARLIEST, all, ctx.effects) {
            entries.extend(new);
        }
        self.obstacle = None;
        let mut taken = 0;
        if let Some((_, window)) = self.machine.next_read().filter(|_| !entries.is_empty())
            && self.read_limit(window, ctx).is_some()
        {
            taken = self.offer(&entries, topic, ctx);
        }
        if taken == entries.len() {
            self.machine.reached_end();
        }
        let may_hold = self.machine.is_connected() || self.is_healthy();
        let Source::NonPersistent { held, held_bytes, dropped } = &mut self.source else { return };
        *held_bytes = 0;
        for (index, mut entry) in entries.into_iter().enumerate().skip(taken) {
            if may_hold && held.len() < MAX_HELD.max_entries && *held_bytes < MAX_HELD.max_bytes {
                if index >= were_held {
                    // A slice would keep the whole buffer of the producer's connection.
                    entry.data = entry.data.to_vec().into();
                }
                *held_bytes += entry.data.len();
                held.push_back(entry);
            } else {
                *dropped += u64::from(entry.facts.messages);
            }
        }
    }

    /// How much to read now, or `None` if nothing may be sent.
    fn read_limit(&mut self, window: ReadLimit, ctx: &ShardContext<'_>) -> Option<ReadLimit> {
        let Some(link) = self.link.as_ref().filter(|_| self.machine.is_connected()) else {
            return Some(UNCONNECTED_READ);
        };
        let room = match link.room() {
            Room::Bytes(bytes) => bytes,
            Room::Full => return None,
            Room::Contended => {
                self.obstacle = Some(Obstacle::Memory);
                return None;
            }
        };
        let mut limit =
            ReadLimit { max_entries: window.max_entries.min(READ_ENTRIES), max_bytes: window.max_bytes.min(room) };
        if self.converted_bytes > 0 {
            limit.max_bytes = limit.max_bytes.min(CONVERTED_READ_BYTES);
        }
        if let Some((_, throttle)) = &self.throttle {
            let messages = usize::try_from(throttle.capacity(ctx.time()).0).unwrap_or(usize::MAX);
            limit.max_entries = limit.max_entries.min(messages).max(1);
        }
        Some(limit)
    }

    /// Returns whether all entries were taken.
    fn offer_all(&mut self, entries: &[Entry], topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) -> bool {
        self.obstacle = None;
        self.offer(entries, topic, ctx) == entries.len()
    }

    /// Offers entries until one is not taken, and sends them. Returns how many were taken.
    fn offer(&mut self, entries: &[Entry], topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) -> usize {
        let mut upcoming_bytes: usize = entries.iter().map(|entry| entry.data.len() + FRAME_BYTES).sum();
        self.converted_bytes = 0;
        let not_taken = entries.iter().position(|entry| {
            let offer = self.offer_one(entry, upcoming_bytes, topic, ctx);
            upcoming_bytes -= entry.data.len() + FRAME_BYTES;
            offer == Offer::Later
        });
        self.machine.flush(&mut self.effects);
        self.perform(topic, ctx);
        not_taken.unwrap_or(entries.len())
    }

    fn offer_one(
        &mut self,
        entry: &Entry,
        upcoming_bytes: usize,
        topic: &mut FollowedTopic<'_>,
        ctx: &ShardContext<'_>,
    ) -> Offer {
        let is_acked = self.cursor().is_some_and(|cursor| topic.log.is_acked(cursor, entry.position));
        let throttled_until = self.throttle.as_ref().and_then(|(_, throttle)| throttle.throttled_until(ctx.time()));
        let visibility = match is_acked {
            _ if Some(entry.position) <= self.head_end => Visibility::Committed,
            true => Visibility::Aborted,
            false => topic.visibility(entry),
        };
        self.obstacle = match (visibility, throttled_until) {
            (Visibility::Aborted, _) => {
                self.machine.skip(entry.position);
                return Offer::Skipped;
            }
            (Visibility::Open | Visibility::Unknown, _) => Some(Obstacle::Transaction(entry.position)),
            (Visibility::Committed, Some(until)) => {
                topic.ask(Request::Timer(until.as_millis() as u64 + 1));
                Some(Obstacle::RateLimit)
            }
            (Visibility::Committed, None) => None,
        };
        if self.obstacle.is_some() || self.converted_bytes >= CONVERTED_BYTES {
            self.machine.hold(entry);
            return Offer::Later;
        }
        let converted = conversion_bytes(&entry.data).filter(|_| self.machine.is_connected()).map(|bytes| {
            self.converted_bytes += bytes;
            Entry::new(entry.position, to_pulsar(entry.payload()))
        });
        let offered = converted.as_ref().unwrap_or(entry);
        let offer = self.machine.offer(ctx.now.monotonic_ms, offered, upcoming_bytes, &mut self.effects);
        if offer == Offer::Sent
            && let Some(subject) = topic.traces.select(entry, ctx)
        {
            self.traced.sent(subject, ctx.now.monotonic_us);
        }
        if let (Offer::Sent, Some((_, throttle))) = (offer, &mut self.throttle) {
            let messages = if ctx.env.config.rates.dispatch_counts_batches { 1 } else { entry.facts.messages };
            throttle.charge(ctx.time(), ctx.env.shard, messages.into(), entry.data.len() as u64);
        }
        offer
    }

    fn perform(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let cursor = self.cursor();
        for effect in self.effects.drain(..) {
            match (effect, &self.link, cursor) {
                (Effect::Connect, ..) => {
                    let has_backlog = cursor.is_none_or(|cursor| topic.log.backlog_entries(cursor) > 0);
                    let shadow = TopicName::parse(&self.cluster).ok().filter(|_| shadow::is_shadow(&self.cluster));
                    let target = LinkTarget {
                        cluster: self.cluster.clone(),
                        producer_name: match &shadow {
                            Some(shadow) => shadow::producer_name(topic.name.as_str(), shadow.as_str()),
                            None => replication::producer_name(&ctx.env.config.cluster, &self.cluster),
                        },
                        remote_topic: shadow.unwrap_or_else(|| topic.name.clone()),
                        may_create: has_backlog || self.head_end.is_some() || self.connected_ms.is_none(),
                    };
                    self.link = Some(Link::open(topic.key, topic.name, target, ctx.env));
                }
                (Effect::Disconnect, ..) => self.link = None,
                (Effect::Send(frames), Some(link), _) => link.send(frames),
                (Effect::RegisterSchema(version), Some(link), _) => link.command(LinkCommand::RegisterSchema(version)),
                (Effect::Acknowledge(position), _, Some(cursor)) => {
                    // Only a step back of the shadow moves the cursor back, so that what an operator or a quota has
                    // skipped stays skipped. After a restart the two cannot be told apart, and the entries are kept.
                    if let Source::Shadowed { released, .. } = &mut self.source
                        && position < std::mem::replace(released, position)
                    {
                        topic.log.reset_cursor(ctx.now, cursor, position, None, ctx.effects);
                        continue;
                    }
                    self.traced.stored(position, &self.cluster, ctx);
                    if let Some(end) = self.head_end {
                        self.head_end = (position < end).then_some(end);
                        head::store(self.head_end.map(|_| position), cursor, topic.log, ctx);
                        if position <= end {
                            continue;
                        }
                    }
                    let ack = Ack::Cumulative { position, remaining: Vec::new() };
                    topic.log.ack(ctx.now, cursor, &ack, None, ctx.effects);
                }
                (Effect::Send(_) | Effect::RegisterSchema(_), None, _) | (Effect::Acknowledge(_), _, None) => {}
            }
        }
    }

    pub(super) fn stats(&self, log: &TopicLog, now: Now) -> ReplicatorStats {
        let ([msg_rate_out, msg_throughput_out, drop_rate], (messages, bytes)) =
            (self.rates.per_second(), self.machine.stored());
        let (backlog, connected) = (self.backlog(log), self.machine.is_connected());
        let oldest_ms = self.machine.oldest_publish_ms().filter(|_| backlog > 0).unwrap_or(now.unix_ms);
        let local = self.obstacle.as_ref().map(|obstacle| match obstacle {
            Obstacle::Policies => "the topic-level policies have not been read yet".to_owned(),
            Obstacle::Restore => "the restored policies do not name the cluster".to_owned(),
            Obstacle::RateLimit => "the replicator dispatch rate is reached".to_owned(),
            Obstacle::Memory => "the cluster does not read what other topics have sent to it".to_owned(),
            Obstacle::Transaction(position) => format!("entry {position} belongs to an open transaction"),
            Obstacle::Unreadable(why) => why.clone(),
        });
        ReplicatorStats {
            msg_rate_out,
            msg_out_count: messages,
            msg_throughput_out,
            bytes_out_count: bytes,
            replication_backlog: backlog,
            connected,
            replication_delay_in_seconds: now.unix_ms.saturating_sub(oldest_ms) / 1000,
            outbound_connection: self.link.as_ref().and_then(Link::connection).filter(|_| connected).cloned(),
            outbound_connected_since: self.connected_ms.filter(|_| connected).map(iso),
            msg_drop_rate: self.cursor().is_none().then_some(drop_rate),
            reason: self
                .machine
                .failure()
                .map(str::to_owned)
                .or(local)
                .or_else(|| self.machine.obstacle(now.monotonic_ms)),
            ..ReplicatorStats::default()
        }
    }
}

fn next_index(log: &TopicLog) -> u64 {
    log.managed().map_or(0, ManagedLedger::next_index)
}
