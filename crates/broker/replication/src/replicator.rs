//! Copies one topic to one remote cluster.
//!
//! A *link* is a producer in the remote cluster. The driver opens one on [`Effect::Connect`], and after
//! [`Effect::Disconnect`] passes on none of its events. The entries sent on a link are numbered from 0, and receipts
//! name these numbers, so the sequence ids of the original producers play no part.
//!
//! A replicator keeps no payloads. After a failure it reads the unconfirmed entries from the log again.

mod announcing;

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use managed_ledger::{Entry, Position, ReadLimit};
use pulsar_proto::PayloadBlock;
use pulsar_proto::frame::FRAME_OVERHEAD_BYTES;
use pulsar_proto::proto::CommandSend;
use runtime::Backoff;

use crate::copy::{Additions, COPY_OVERHEAD_BYTES, Header, SourcePosition};
use crate::markers::crosses_clusters;

/// The first and the longest delay before a failed link is replaced.
const FIRST_RETRY_MS: u64 = 100;
const LONGEST_RETRY_MS: u64 = 5000;

/// A link fails if the remote cluster owes an answer and gives none for this long.
const ANSWER_TIMEOUT_MS: u64 = 60_000;

/// After this long without an answer, the statistics say that the remote cluster is slow.
const SLOW_MS: u64 = 5000;

/// Copies the entries of a log to a remote cluster, in order and at least once.
///
/// Invariant: every entry up to `passed` is either in `in_flight`, or stored remotely, or not meant for the remote
/// cluster.
pub struct Replicator {
    route: Route,
    window: Window,
    state: State,
    /// The last entry that was sent or skipped.
    passed: Position,
    /// The last position given to [`Effect::Acknowledge`].
    acknowledged: Position,
    /// The publish time of the entry that was offered last, in Unix milliseconds.
    offered_ms: Option<u64>,
    /// The last entry offered was not taken, and no event since has changed that.
    is_blocked: bool,
    /// The delay before the next link after a failure. It is reset by progress, not by connecting.
    backoff: Backoff,
    /// Why the last link failed, until the replicator works again.
    failure: Option<String>,
    /// The messages and bytes that the remote cluster has confirmed.
    stored: (u64, u64),
}

/// The two ends of a replicator.
#[derive(Clone, Debug)]
pub struct Route {
    pub local: String,
    /// A cluster, or a [`crate::shadow`] topic.
    pub remote: String,
    /// See [`SourcePosition::epoch`]. `None` for a non-persistent topic, whose entries have no position.
    pub epoch: Option<u64>,
}

/// The most that may be sent and not yet confirmed. One entry of any size always fits.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub entries: usize,
    pub bytes: usize,
}

/// What happened on the current link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Connected {
        producer_id: u64,
        max_message_bytes: usize,
    },
    /// The remote cluster has stored `count` consecutive entries, or had them already.
    Stored {
        first: u64,
        count: u64,
    },
    /// A shadow topic has taken an announcement, and needs no entry up to this position any more.
    Released {
        through: Position,
    },
    /// Answers [`Effect::RegisterSchema`]. `remote` is `None` if the local schema does not exist any more.
    SchemaRegistered {
        local: Bytes,
        remote: Option<Bytes>,
    },
    /// The link could not be opened, was lost, or had an entry or a schema refused.
    Failed {
        reason: String,
    },
}

/// What the driver must do, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Connect,
    Disconnect,
    /// Write these SEND frames.
    Send(Bytes),
    /// Register the schema that has this local version with the remote topic.
    RegisterSchema(Bytes),
    /// Move the cursor to this position. Only a shadow topic moves it back.
    Acknowledge(Position),
}

/// The result of [`Replicator::offer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    Sent,
    /// The entry is not meant for the remote cluster.
    Skipped,
    /// The entry must be offered again when [`Replicator::next_read`] asks for it.
    Later,
}

enum State {
    /// There is no link until an entry has to be sent.
    Idle,
    /// The next link is opened at this monotonic time.
    Waiting {
        until_ms: u64,
    },
    Connecting {
        since_ms: u64,
    },
    Connected(Box<Link>),
}

/// The state of an open link.
struct Link {
    producer_id: u64,
    max_message_bytes: usize,
    in_flight: VecDeque<Sent>,
    in_flight_bytes: usize,
    /// The number of the first entry of `in_flight`.
    first: u64,
    /// When the remote cluster last answered, or was asked while it owed nothing.
    heard_ms: u64,
    /// The remote version of each local schema version.
    schemas: BTreeMap<Bytes, Option<Bytes>>,
    is_registering: bool,
    /// The last position that was announced to a shadow topic.
    announced: Option<Position>,
    /// The frames since the last flush.
    frames: BytesMut,
    scratch: Vec<u8>,
}

/// An entry that awaits its receipt, or the receipt of an earlier one.
struct Sent {
    /// The position that was passed before this entry.
    after: Position,
    publish_ms: Option<u64>,
    messages: u32,
    bytes: usize,
    is_stored: bool,
}

impl Replicator {
    /// Creates a replicator whose cursor is at `mark_delete`. It connects at the first [`Self::on_time`].
    pub fn new(route: Route, window: Window, mark_delete: Position) -> Self {
        Self {
            route,
            window,
            state: State::Waiting { until_ms: 0 },
            passed: mark_delete,
            acknowledged: mark_delete,
            offered_ms: None,
            is_blocked: false,
            backoff: Backoff::from_millis(FIRST_RETRY_MS, LONGEST_RETRY_MS),
            failure: None,
            stored: (0, 0),
        }
    }

    /// Handles an event of the current link. `now_ms` is monotonic time, here and in all other methods.
    pub fn on_event(&mut self, now_ms: u64, event: Event, out: &mut Vec<Effect>) {
        self.is_blocked = false;
        match (&mut self.state, event) {
            (State::Connecting { .. }, Event::Connected { producer_id, max_message_bytes }) => {
                self.state = State::Connected(Box::new(Link::new(producer_id, max_message_bytes, now_ms)));
            }
            (State::Connected(link), Event::Stored { first, count }) => {
                link.heard_ms = now_ms;
                // Pulsar answers a duplicate at once, ahead of earlier entries that it is still writing.
                let index = |number: u64| number.saturating_sub(link.first).min(link.in_flight.len() as u64) as usize;
                let answered = index(first)..index(first.saturating_add(count));
                link.in_flight.range_mut(answered).for_each(|sent| sent.is_stored = true);
                while let Some(sent) = link.in_flight.pop_front_if(|sent| sent.is_stored) {
                    link.first += 1;
                    link.in_flight_bytes -= sent.bytes;
                    self.stored = (self.stored.0 + u64::from(sent.messages), self.stored.1 + sent.bytes as u64);
                    self.backoff.reset();
                    self.failure = None;
                }
                self.acknowledge(out);
            }
            (State::Connected(_), Event::Released { through }) => self.released(now_ms, through, out),
            (State::Connected(link), Event::SchemaRegistered { local, remote }) => {
                (link.heard_ms, link.is_registering) = (now_ms, false);
                link.schemas.insert(local, remote);
            }
            (State::Connecting { .. } | State::Connected(_), Event::Failed { reason }) => {
                self.fail(now_ms, reason, out);
            }
            // Nothing has been asked of a link that is not open yet, and a link opens once.
            (
                State::Connecting { .. },
                Event::Stored { .. } | Event::Released { .. } | Event::SchemaRegistered { .. },
            )
            | (State::Connected(_), Event::Connected { .. })
            | (State::Idle | State::Waiting { .. }, _) => {}
        }
    }

    /// Connects when a retry is due, and gives up a link that does not answer.
    pub fn on_time(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        if matches!(self.state, State::Waiting { until_ms } if until_ms <= now_ms) {
            self.connect(now_ms, out);
        } else if self.unanswered_ms(now_ms) >= ANSWER_TIMEOUT_MS {
            let reason = format!("the cluster has not answered for {} s", ANSWER_TIMEOUT_MS / 1000);
            self.fail(now_ms, reason, out);
        }
    }

    /// When [`Self::on_time`] must be called to connect. Time limits need only an occasional call.
    pub fn due_ms(&self) -> Option<u64> {
        if let State::Waiting { until_ms } = self.state { Some(until_ms) } else { None }
    }

    /// Where to read and how much, or `None` if no entry can be taken now. Entries are also wanted without a link, so
    /// that those which are not meant for the remote cluster do not pile up.
    pub fn next_read(&self) -> Option<(Position, ReadLimit)> {
        let (entries, bytes) = match &self.state {
            State::Connected(link) => (link.in_flight.len(), link.in_flight_bytes),
            State::Idle | State::Waiting { .. } | State::Connecting { .. } => (0, 0),
        };
        let limit = ReadLimit {
            max_entries: self.window.entries.saturating_sub(entries),
            max_bytes: self.window.bytes.saturating_sub(bytes),
        };
        (!self.is_blocked && limit.max_entries > 0 && limit.max_bytes > 0).then(|| (self.passed.next_entry(), limit))
    }

    /// Takes the next entry of the log, which must not belong to an open or aborted transaction. Call [`Self::flush`]
    /// after a series of offers. `upcoming_bytes` estimates the size of the series from this entry on.
    pub fn offer(&mut self, now_ms: u64, entry: &Entry, upcoming_bytes: usize, out: &mut Vec<Effect>) -> Offer {
        self.offered_ms = entry.facts.publish_time_ms;
        let block = PayloadBlock::parse(entry.payload()).ok();
        // No consumer can read an entry with malformed metadata either.
        let header = block.as_ref().and_then(Header::of).filter(|header| {
            header.replicated_from.is_none()
                && header.marker_type.is_none_or(crosses_clusters)
                && header.is_for(&self.route.remote)
        });
        let (Some(block), Some(header)) = (&block, header) else {
            self.skip(entry.position);
            return Offer::Skipped;
        };
        let bytes = block.bytes().len();
        let link = match &mut self.state {
            State::Connected(link) => link,
            State::Idle => {
                self.connect(now_ms, out);
                return self.block();
            }
            State::Waiting { .. } | State::Connecting { .. } => return self.block(),
        };
        if link.in_flight.len() >= self.window.entries || link.in_flight_bytes >= self.window.bytes {
            return self.block();
        }
        // The remote broker would close the connection, which other topics share.
        if bytes + COPY_OVERHEAD_BYTES > link.max_message_bytes + FRAME_OVERHEAD_BYTES {
            if link.in_flight.is_empty() {
                let (at, max) = (entry.position, link.max_message_bytes);
                let reason = format!("entry {at} has {bytes} bytes, but maxMessageSize is {max} there: raise it");
                self.fail(now_ms, reason, out);
            }
            return self.block();
        }
        if !link.owes_answer() {
            link.heard_ms = now_ms;
        }
        let schema_version = match header.schema_version.map(|local| (local, link.schemas.get(local))) {
            None => None,
            Some((_, Some(remote))) => remote.as_deref(),
            Some((local, None)) => {
                // A refusal fails the link, so the earlier entries are confirmed first: they would be sent twice.
                if !link.owes_answer() {
                    link.is_registering = true;
                    out.push(Effect::RegisterSchema(Bytes::copy_from_slice(local)));
                }
                return self.block();
            }
        };
        let messages = entry.facts.messages;
        let command = CommandSend {
            producer_id: link.producer_id,
            sequence_id: link.first + link.in_flight.len() as u64,
            num_messages: i32::try_from(messages).ok().filter(|count| *count > 1),
            is_chunk: entry.facts.chunk.map(|_| true),
            marker: header.marker_type.map(|_| true),
            ..CommandSend::default()
        };
        let source = self.route.epoch.map(|epoch| SourcePosition { epoch, position: entry.position });
        let additions = Additions {
            source_cluster: &self.route.local,
            source,
            source_stored_ms: entry.stored_ms(),
            schema_version,
        };
        if link.frames.is_empty() {
            link.frames.reserve(upcoming_bytes);
        }
        header.write_copy(block, &additions, command, &mut link.scratch, &mut link.frames);
        let after = std::mem::replace(&mut self.passed, entry.position);
        link.in_flight.push_back(Sent { after, publish_ms: self.offered_ms, messages, bytes, is_stored: false });
        link.in_flight_bytes += bytes;
        Offer::Sent
    }

    /// Passes everything up to and including `position` without sending it.
    pub fn skip(&mut self, position: Position) {
        if position > self.passed {
            (self.passed, self.is_blocked) = (position, false);
        }
    }

    /// Notes that the driver holds the next entry back, so that its age counts as the delay.
    pub fn hold(&mut self, entry: &Entry) {
        self.offered_ms = entry.facts.publish_time_ms;
    }

    /// Sends what was offered, and moves the cursor past what was skipped.
    pub fn flush(&mut self, out: &mut Vec<Effect>) {
        if let State::Connected(link) = &mut self.state
            && !link.frames.is_empty()
        {
            out.push(Effect::Send(std::mem::take(&mut link.frames).freeze()));
        }
        self.acknowledge(out);
    }

    /// Notes that the log has been read to its end. An open link with nothing left to confirm works.
    pub fn reached_end(&mut self) {
        if matches!(&self.state, State::Connected(link) if !link.owes_answer()) {
            self.failure = None;
        }
    }

    /// Closes the link of a replicator without a backlog, so that both topics can count as unused.
    pub fn rest(&mut self, out: &mut Vec<Effect>) {
        match &self.state {
            State::Connected(link) if link.owes_answer() => return,
            State::Connected(_) | State::Connecting { .. } => out.push(Effect::Disconnect),
            State::Idle | State::Waiting { .. } => {}
        }
        (self.state, self.is_blocked, self.failure) = (State::Idle, false, None);
    }

    /// Ends the effect of [`Self::rest`].
    pub fn wake(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        if self.is_idle() {
            self.connect(now_ms, out);
        }
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle)
    }

    pub fn is_connected(&self) -> bool {
        matches!(self.state, State::Connected(_))
    }

    /// Why the last link failed, unless the replicator has worked since.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Says in words why nothing is moving, if the cause is on the link.
    pub fn obstacle(&self, now_ms: u64) -> Option<String> {
        let unanswered_ms = self.unanswered_ms(now_ms);
        match (&self.failure, &self.state) {
            (Some(failure), _) => Some(failure.clone()),
            (None, _) if unanswered_ms >= SLOW_MS => {
                Some(format!("the cluster has not answered for {} s", unanswered_ms / 1000))
            }
            (None, State::Idle) => Some("the topic is not in use".to_owned()),
            (None, State::Waiting { .. } | State::Connecting { .. }) => Some("connecting".to_owned()),
            (None, State::Connected(_)) => None,
        }
    }

    /// The publish time, in Unix milliseconds, of the oldest entry of the backlog as far as it is known.
    pub fn oldest_publish_ms(&self) -> Option<u64> {
        self.oldest_in_flight().map_or(self.offered_ms, |sent| sent.publish_ms)
    }

    /// The messages and bytes that the remote cluster has confirmed.
    pub fn stored(&self) -> (u64, u64) {
        self.stored
    }

    fn oldest_in_flight(&self) -> Option<&Sent> {
        if let State::Connected(link) = &self.state { link.in_flight.front() } else { None }
    }

    fn unanswered_ms(&self, now_ms: u64) -> u64 {
        match &self.state {
            State::Connecting { since_ms } => now_ms.saturating_sub(*since_ms),
            State::Connected(link) if link.owes_answer() => now_ms.saturating_sub(link.heard_ms),
            State::Connected(_) | State::Idle | State::Waiting { .. } => 0,
        }
    }

    fn block(&mut self) -> Offer {
        self.is_blocked = true;
        Offer::Later
    }

    fn connect(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        self.state = State::Connecting { since_ms: now_ms };
        out.push(Effect::Connect);
    }

    fn acknowledge(&mut self, out: &mut Vec<Effect>) {
        let done = self.oldest_in_flight().map_or(self.passed, |sent| sent.after);
        if done > self.acknowledged {
            self.acknowledged = done;
            out.push(Effect::Acknowledge(done));
        }
    }

    /// Gives up the link and rewinds. Receipts for later entries are worth nothing while an earlier one is missing.
    fn fail(&mut self, now_ms: u64, reason: String, out: &mut Vec<Effect>) {
        self.acknowledge(out);
        self.offered_ms = self.oldest_publish_ms();
        (self.passed, self.is_blocked, self.failure) = (self.acknowledged, false, Some(reason));
        self.state = State::Waiting { until_ms: now_ms + self.backoff.next_delay().as_millis() as u64 };
        out.push(Effect::Disconnect);
    }
}

impl Link {
    fn new(producer_id: u64, max_message_bytes: usize, now_ms: u64) -> Self {
        Self {
            producer_id,
            max_message_bytes,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            first: 0,
            heard_ms: now_ms,
            schemas: BTreeMap::new(),
            is_registering: false,
            announced: None,
            frames: BytesMut::new(),
            scratch: Vec::new(),
        }
    }

    fn owes_answer(&self) -> bool {
        self.is_registering || !self.in_flight.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::FrameDecoder;
    use pulsar_proto::proto::MessageMetadata;

    use super::*;

    /// The entries of a log, counted from 0.
    fn entries(log: &str) -> Vec<Entry> {
        let entry = |(id, kind): (i64, &str)| {
            let metadata = MessageMetadata {
                replicated_from: (kind == "copy").then(|| "c".to_owned()),
                replicate_to: if kind == "local message" { vec!["__local__".to_owned()] } else { Vec::new() },
                marker_type: (kind == "marker").then_some(21),
                schema_version: (kind == "message with schema").then(|| Bytes::from_static(b"v")),
                ..Default::default()
            };
            let payload = vec![0; if kind == "large message" { 20_000 } else { 1 }];
            Entry::new(Position::new(1, id), PayloadBlock::build(&metadata, &payload).into_bytes())
        };
        (0..).zip(log.split(", ")).map(entry).collect()
    }

    /// Three entries may be in flight. A receipt names a send of the current link, counted from 0.
    #[track_caller]
    fn check(log: &str, events: &str, expected: &str) {
        let (log, mut now_ms, mut out) = (entries(log), 0, Vec::new());
        let route = Route { local: "a".into(), remote: "b".into(), epoch: Some(1) };
        let mut replicator = Replicator::new(route, Window { entries: 3, bytes: 1 << 20 }, Position::new(1, -1));
        for step in std::iter::once("wait 0 ms").chain(events.split_terminator(", ")) {
            let (words, mut event) = (Vec::from_iter(step.split(' ')), None);
            match words[..] {
                ["link", "up"] => event = Some(Event::Connected { producer_id: 1, max_message_bytes: 1000 }),
                ["link", "down"] => event = Some(Event::Failed { reason: "down".into() }),
                ["schema", "registered"] => {
                    event = Some(Event::SchemaRegistered { local: Bytes::from_static(b"v"), remote: None });
                }
                ["receipt", number] => event = Some(Event::Stored { first: number.parse().unwrap(), count: 1 }),
                ["rest"] => replicator.rest(&mut out),
                ["wait", ms, "ms"] => now_ms += ms.parse::<u64>().unwrap(),
                _ => panic!("unknown event `{step}`"),
            }
            if let Some(event) = event {
                replicator.on_event(now_ms, event, &mut out);
            }
            replicator.on_time(now_ms, &mut out);
            while let Some(entry) = replicator.next_read().and_then(|(from, _)| log.get(from.entry.0 as usize)) {
                replicator.offer(now_ms, entry, 0, &mut out);
            }
            replicator.flush(&mut out);
        }
        let words = |effect: Effect| match effect {
            Effect::Connect => vec!["connect".to_owned()],
            Effect::Disconnect => vec!["disconnect".to_owned()],
            Effect::RegisterSchema(_) => vec!["register schema".to_owned()],
            Effect::Acknowledge(position) => vec![format!("cursor to {}", position.entry.0)],
            Effect::Send(frames) => {
                let mut frames = BytesMut::from(frames);
                let blocks = std::iter::from_fn(|| FrameDecoder::new(1 << 20).decode(&mut frames).unwrap()?.payload);
                blocks
                    .map(|block| format!("send {}", Header::of(&block).unwrap().source.unwrap().position.entry.0))
                    .collect()
            }
        };
        assert_eq!(out.into_iter().flat_map(words).collect::<Vec<_>>().join(", "), expected);
    }

    #[test]
    fn the_cursor_follows_the_receipts_in_order() {
        check(
            "message, message, message, message",
            "link up, receipt 0, receipt 1, receipt 2, receipt 3",
            "connect, send 0, send 1, send 2, cursor to 0, send 3, cursor to 1, cursor to 2, cursor to 3",
        );
        check("message, message, message", "link up, receipt 2, receipt 1", "connect, send 0, send 1, send 2");
        check(
            "message, message, message",
            "link up, receipt 2, receipt 1, receipt 0",
            "connect, send 0, send 1, send 2, cursor to 2",
        );
        check("message, message", "link up, receipt 0, receipt 0, receipt 9", "connect, send 0, send 1, cursor to 0");
    }

    #[test]
    fn entries_for_nobody_are_passed_even_without_a_link() {
        check("copy, local message, marker, message", "", "connect, cursor to 2");
        check(
            "message, copy, message, local message, marker",
            "link up, receipt 0, receipt 1",
            "connect, send 0, send 2, cursor to 1, cursor to 4",
        );
    }

    #[test]
    fn a_failure_resends_everything_after_the_first_missing_receipt() {
        check(
            "message, message, message",
            "link up, receipt 0, receipt 2, link down, wait 100 ms, link up, receipt 0, receipt 1",
            "connect, send 0, send 1, send 2, cursor to 0, disconnect, connect, send 1, send 2, cursor to 1, \
             cursor to 2",
        );
        check(
            "message",
            "link up, wait 60000 ms, wait 100 ms, link up",
            "connect, send 0, disconnect, connect, send 0",
        );
        check("message", "wait 60000 ms, wait 100 ms", "connect, disconnect, connect");
    }

    #[test]
    fn retries_slow_down_until_an_entry_is_stored() {
        check(
            "message",
            "link down, wait 100 ms, link up, link down, wait 199 ms",
            "connect, disconnect, connect, send 0, disconnect",
        );
        check(
            "message, message",
            "link down, wait 100 ms, link up, receipt 0, link down, wait 100 ms",
            "connect, disconnect, connect, send 0, send 1, cursor to 0, disconnect, connect",
        );
    }

    #[test]
    fn schemas_are_registered_once_for_each_link() {
        check(
            "message, message with schema, message with schema",
            "link up, receipt 0, schema registered",
            "connect, send 0, cursor to 0, register schema, send 1, send 2",
        );
        check(
            "message with schema",
            "link up, schema registered, link down, wait 100 ms, link up",
            "connect, register schema, send 0, disconnect, connect, register schema",
        );
    }

    #[test]
    fn an_entry_that_is_too_large_stops_the_replicator_before_it() {
        check(
            "message, large message, message",
            "link up, receipt 0, wait 100 ms, link up",
            "connect, send 0, cursor to 0, disconnect, connect, disconnect",
        );
    }

    #[test]
    fn only_a_replicator_without_a_backlog_rests() {
        check("message", "link up, rest", "connect, send 0");
        check("message", "link up, receipt 0, rest, wait 100000 ms", "connect, send 0, cursor to 0, disconnect");
        check("message", "rest", "connect, disconnect, connect");
    }
}
