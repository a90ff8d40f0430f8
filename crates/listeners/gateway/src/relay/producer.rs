//! The relay of a producer. A publish is answered when all its pieces and all earlier publishes are.
//!
//! It learns of a new layout when a sealed segment refuses a piece. It then sends nothing until every piece has an
//! outcome, so that none is overtaken, and cuts what is not stored again. The receipts of a sealed segment may have
//! been lost in a crash, so each one is asked for the last sequence id that it has of this producer.
//!
//! All chunks of a message must be in one segment. If a seal comes between them, the earlier ones are copied to the child.
//!
//! A producer that starts again is told the highest sequence id of all segments: after a lower one, it would reuse ids,
//! and deduplication would drop new messages. So no message below that id may be missing. A relay whose client is gone
//! still stores what it has received, and holds the name meanwhile. In case its broker dies too, it writes a [`Journal`]
//! before it sends a piece that could be stored without a lower id. The next relay of that name resends the journal's
//! end before it answers its client, so the topic has whole publishes without a gap, as one log would.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    AccessMode, BrokerError, BrokerErrorKind, Command, NewProducer, Outgoing, Position, Producer, ProducerCreated,
    PublishHeader, PublishOptions, Session,
};
use broker::scalable::{HashRange, Journal, Layout, LayoutWatch, Segment, SegmentId, StoredIds};
use broker::stats::StatsDetail;
use bytes::Bytes;
use futures_util::future::{OptionFuture, try_join_all};
use pulsar_proto::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;
use runtime::{TaskKind, random};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use super::pieces::{Chunked, Cuts, Piece, Place, cut, uncut};
use super::{ClientEnd, current, refusal};
use crate::links::{PATIENCE, Relayed};
use crate::{Gateway, LinkEvent, Links, ProducerId};

/// No publish is cut while pieces of this weight are unconfirmed. The listener has charged the publishes themselves.
const WINDOW_BYTES: usize = 1 << 20;

/// The time after which sealed segments are tried again without a new layout, because a change may have been given up.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// How often the only active segment is asked whether it takes batches uncut.
const MIXING_CHECK: Duration = Duration::from_secs(1);

/// How many chunked messages are remembered. The threads of one producer can send several at once.
const MAX_CHUNKED: usize = 32;

/// A later refusal is not marked as final, because the C++ client can crash on one for a send that has timed out.
const PROMPT_REFUSAL: Duration = Duration::from_secs(1);

struct Relay {
    /// The token is the number of a publish, with the indexes of the piece's messages.
    links: Links<(u64, Vec<usize>)>,
    client: ClientEnd,
    request: NewProducer,
    name: String,
    layouts: LayoutWatch,
    layout: Arc<Layout>,
    active: BTreeMap<SegmentId, ProducerId>,
    /// The last sequence id in each sealed segment, or -1. It has no entry with a higher id. A
    /// migrated partition has no range, because the client chose its messages.
    sealed: BTreeMap<SegmentId, (Option<HashRange>, i64)>,
    /// Which messages a sealed segment has. This is read only when an entry is not after its last id, and is `None` if
    /// the storage lags behind its owner. Then the last id decides, as in Pulsar.
    sealed_ids: BTreeMap<SegmentId, Option<StoredIds>>,
    unanswered: VecDeque<Unanswered>,
    /// The number of the first of `unanswered`.
    first: u64,
    /// How many of `unanswered` have been cut for the current layout.
    sent: usize,
    /// Why a piece has failed. Nothing is sent while this is set.
    failure: Option<BrokerError>,
    /// The latest chunked messages, each with the segment that has its chunks, or `None` if one is missing.
    chunked: VecDeque<(Chunked, Option<SegmentId>)>,
    /// Whether a batch has had several buckets. Key-based batches are never stored uncut, so consumers can share them.
    mixes_keys: bool,
    /// Whether the only active segment takes batches uncut, and (next field) until when that answer holds.
    takes_mixed: bool,
    mixing_known_until: Instant,
    /// Whether the topic had deduplication when the segments were last opened.
    deduplicates: bool,
    /// Set when the client is gone, or while a journal is replayed: until when its publishes are still sent.
    finishes_until: Option<Instant>,
    journalling: Journalling,
}

/// Whether publishes are written to the journal.
#[derive(Clone, Copy)]
enum Journalling {
    /// No producer will start again under this name.
    Off,
    /// The publishes come from a journal. They are not paused for a rate limit, because the client would give up.
    Replaying,
    /// All pieces so far are stored in the order of their publishes. The latest went to this segment.
    Unneeded(Option<SegmentId>),
    /// The journal has the unanswered publishes below this number.
    Before(u64),
}

struct Unanswered {
    entry: Bytes,
    sequence_id: u64,
    highest_sequence_id: u64,
    messages: u32,
    arrived: Instant,
    /// The indexes of the messages that have an outcome.
    settled: Vec<usize>,
    /// The number of pieces that have none.
    pieces: usize,
    outcome: Result<Position, BrokerError>,
}

/// What must be looked up or written before the next publish can be cut.
enum Missing {
    /// The journal has only this many of the unanswered publishes.
    Journal(usize),
    SealedIds(BTreeSet<SegmentId>),
    /// Whether the topic has deduplication.
    Policy,
    Mixing(SegmentId),
    /// The earlier chunks of a message, which may be in another segment than the one with this index.
    Chunks(Chunked, i32),
}

pub(super) async fn start(
    gateway: &Gateway,
    session: &Session,
    request: NewProducer,
    mut layouts: LayoutWatch,
) -> Result<(Producer, ProducerCreated), BrokerError> {
    if request.access_mode != AccessMode::Shared {
        return Err(refusal(&request.topic, "exclusive access would end with a split, so use the access mode Shared"));
    }
    if request.is_replicator() {
        return Err(refusal(&request.topic, "it cannot be the target of replication"));
    }
    gateway.pauses.wait(&request.topic).await;
    let relayed = Relayed {
        schema: request.schema.clone(),
        encrypted: request.encrypted,
        metadata: request.metadata.clone(),
        options: PublishOptions { is_relayed: true, ..request.options },
        initial_subscription: request.initial_subscription.clone(),
    };
    let client = ClientEnd::new(gateway, &request.outbox);
    let mut relay = Relay {
        links: Links::new(gateway, session.clone(), request.peer.clone(), client.own.clone()).relaying(relayed),
        client,
        name: request.name.clone().unwrap_or_else(|| format!("classic-{:024x}", random::value::<u128>() >> 32)),
        layout: current(&mut layouts)?,
        layouts,
        request,
        active: BTreeMap::new(),
        sealed: BTreeMap::new(),
        sealed_ids: BTreeMap::new(),
        unanswered: VecDeque::new(),
        first: 0,
        sent: 0,
        failure: None,
        chunked: VecDeque::new(),
        mixes_keys: false,
        takes_mixed: false,
        mixing_known_until: Instant::now(),
        deduplicates: false,
        finishes_until: None,
        journalling: Journalling::Off,
    };
    relay.links.set_retried(true);
    if relay.request.name.is_none() {
        // No segment knows a new name.
        relay
            .sealed
            .extend(relay.layout.segments.values().filter(|one| !one.is_active()).map(|one| (one.id, (None, -1))));
    }
    let (mut last_sequence_id, schema_version) = relay.follow_layout().await?;
    if relay.request.name.is_some() && relay.request.user_provided_name {
        if relay.deduplicates {
            last_sequence_id = Box::pin(relay.replay_journals(last_sequence_id)).await?;
        }
        relay.journalling = Journalling::Unneeded(None);
    }
    let created = ProducerCreated {
        name: relay.name.clone(),
        schema_version,
        last_sequence_id,
        topic_epoch: None,
        // The producers on the segments check it.
        encryption_required: false,
        is_non_persistent: false,
        is_replicator: false,
    };
    let (producer, closer) = session.relayed_producer(&relay.request, relay.client.mailbox.clone(), &created);
    relay.client.closer = Some(closer);
    let pauses = gateway.pauses.clone();
    runtime::spawn(TaskKind::Job("relay of a producer"), async move {
        let closed = relay.finish().await;
        if closed.as_ref().is_err_and(BrokerError::has_given_way) {
            pauses.begin(relay.request.topic.clone());
        }
        // The name must be free before the client's close is answered, which dropping the sender does.
        drop(relay);
        if let Err(error) = closed {
            tracing::debug!(%error, "closing a classic producer of a scalable topic");
        }
    });
    Ok((producer, created))
}

impl Unanswered {
    fn new(entry: Bytes, sequence_id: u64, highest_sequence_id: Option<u64>, messages: u32) -> Self {
        Self {
            entry,
            sequence_id,
            highest_sequence_id: highest_sequence_id.unwrap_or(0),
            messages,
            arrived: Instant::now(),
            settled: Vec::new(),
            pieces: 0,
            outcome: Ok(Position::EARLIEST),
        }
    }

    fn from_journal(entry: Bytes) -> Option<Self> {
        let block = PayloadBlock::parse(entry.clone()).ok()?;
        let peek = MetadataPeek::parse(block.metadata().ok()?).ok()?;
        Some(Self::new(entry, peek.sequence_id, peek.highest_sequence_id, peek.messages()))
    }
}

impl Relay {
    /// Stores what earlier relays have left unfinished, and returns the last sequence id after that.
    async fn replay_journals(&mut self, mut last_sequence_id: i64) -> Result<i64, BrokerError> {
        let broker = self.links.session().broker().clone();
        self.journalling = Journalling::Replaying;
        for journal in broker.scalable().journals(&self.request.topic, Some(&self.name)).await? {
            let entries = broker.scalable().unanswered_publishes(&journal).await?;
            // If no segment knows the producer, nothing is skipped, and nothing would recognise a confirmed message.
            if last_sequence_id >= 0 {
                self.unanswered.extend(entries.into_iter().filter_map(Unanswered::from_journal));
                // The next attempt would begin at the first publish again, so this one lasts while it makes progress.
                while !self.unanswered.is_empty() {
                    let first = self.first;
                    self.finishes_until = Some(Instant::now() + PATIENCE);
                    self.finish().await?;
                    if self.first == first {
                        let message = "a segment does not take the producer's earlier messages yet";
                        return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
                    }
                }
                self.finishes_until = None;
                last_sequence_id = self.reopen().await?;
            }
            broker.scalable().discard_journal(&journal).await;
        }
        Ok(last_sequence_id)
    }

    /// Asks all segments for the last sequence id again.
    async fn reopen(&mut self) -> Result<i64, BrokerError> {
        self.active.retain(|_, link| !self.links.close_producer(*link));
        self.sealed.clear();
        Ok(self.follow_layout().await?.0)
    }

    /// Like [`Self::run`], with a journal that is left behind only if it is needed.
    async fn finish(&mut self) -> Result<Option<oneshot::Sender<()>>, BrokerError> {
        let broker = self.links.session().broker().clone();
        let mut journal = broker.scalable().journal(&self.request.topic, &self.name);
        let outcome = self.run(&mut journal).await;
        if self.unanswered.is_empty() || self.layouts.borrow().is_none() {
            journal.clear().await;
        }
        outcome
    }

    /// Serves the client until it closes the producer, and returns the reply that it waits for.
    async fn run(&mut self, journal: &mut Journal<'_>) -> Result<Option<oneshot::Sender<()>>, BrokerError> {
        let (mut commands, mut closing, mut cuts) = (Vec::new(), None, None);
        loop {
            self.client.mailbox.take(&mut commands);
            for command in commands.drain(..) {
                match command {
                    Command::Publish { publish, .. } => self.unanswered.push_back(Unanswered::new(
                        publish.payload,
                        publish.sequence_id,
                        publish.highest_sequence_id,
                        publish.messages,
                    )),
                    Command::CloseProducer { reply: None, .. } if self.deduplicates && self.active.len() > 1 => {
                        self.finishes_until = Some(Instant::now() + PATIENCE);
                    }
                    Command::CloseProducer { reply: None, .. } => return Ok(None),
                    Command::CloseProducer { reply, .. } => closing = reply,
                    _ => {}
                }
            }
            // All failures must be known before anything is sent: a link that has given up would open again.
            while let Some(LinkEvent::Published { token, result, .. }) = self.links.next_event() {
                self.on_outcome(token, result);
            }
            // Without an open link, nothing keeps a successor from using the same sequence ids.
            if let Some(until) = self.finishes_until
                && (until <= Instant::now() || self.links.producer_topics().is_empty())
            {
                return Ok(None);
            }
            if let Err(missing) = self.send(cuts) {
                cuts = Box::pin(self.look_up(missing, journal)).await?.or(cuts);
                continue;
            }
            cuts = None;
            self.answer();
            if self.links.unconfirmed() == 0
                && let Some(failure) = self.failure.take()
            {
                if !means_sealed(&failure) {
                    return Err(failure);
                }
                if failure.kind == BrokerErrorKind::TopicNotFound {
                    // The topic may have been created again, with other ranges under the same ids.
                    self.active.retain(|_, link| !self.links.close_producer(*link));
                    self.sealed.clear();
                }
                let _ = timeout(RETRY_AFTER, self.layouts.changed()).await;
                self.follow_layout().await?;
                continue;
            }
            if (closing.is_some() || self.finishes_until.is_some()) && self.unanswered.is_empty() {
                return Ok(closing);
            }
            self.client.pass_probes(&self.links);
            let is_answered = matches!(self.journalling, Journalling::Before(end) if end <= self.first);
            let idle_at = journal.idle_at().filter(|_| is_answered);
            let may_give_way = self.may_give_way() && closing.is_none();
            let paid = self.has_unsent().then(|| self.links.wait_for_debt(self.request.topic.tenant(), may_give_way));
            // Each branch is cancel-safe, and the loop looks at everything.
            runtime::select! {
                () = self.client.mailbox.posted() => {}
                () = self.links.outbox().ready() => {}
                Some(paid) = OptionFuture::from(paid) => self.failure = paid.err(),
                Some(()) = OptionFuture::from(self.finishes_until.map(sleep_until)) => {}
                Some(()) = OptionFuture::from(idle_at.map(sleep_until)) => journal.clear_idle().await,
            }
        }
    }

    fn has_unsent(&self) -> bool {
        self.failure.is_none() && self.sent < self.unanswered.len() && self.links.unconfirmed_bytes() < WINDOW_BYTES
    }

    fn is_in_debt(&self) -> bool {
        !matches!(self.journalling, Journalling::Replaying)
            && !self.links.remaining_wait(self.request.topic.tenant()).is_zero()
    }

    /// Whether the client would send the unanswered publishes again. Those of a journal would be replayed instead, and
    /// so pass the rate limits.
    fn may_give_way(&self) -> bool {
        self.finishes_until.is_none() && matches!(self.journalling, Journalling::Off | Journalling::Unneeded(_))
    }

    async fn look_up(&mut self, missing: Missing, journal: &mut Journal<'_>) -> Result<Option<Cuts>, BrokerError> {
        let (broker, topic) = (self.links.session().broker().clone(), &self.request.topic);
        match missing {
            Missing::Journal(written) => {
                journal.write(&Vec::from_iter(self.unanswered.iter().map(|one| &one.entry)), written).await?;
                self.journalling = Journalling::Before(self.first + self.unanswered.len() as u64);
            }
            Missing::Policy => {
                let deduplicates = broker.effective_policies(topic).await?.deduplication;
                return Ok(Some(if deduplicates { Cuts::AtHigherIds } else { Cuts::AtEveryBucket }));
            }
            Missing::SealedIds(segments) => {
                for id in segments {
                    let segment = self.layout.segments[&id].topic(topic);
                    let ids = broker.scalable().stored_sequence_ids(&segment, &self.name).await?;
                    self.sealed_ids.insert(id, ids.filter(|ids| ids.last == self.sealed[&id].1));
                }
            }
            Missing::Mixing(id) => {
                let detail = StatsDetail { publishers: false, consumers: false, ..StatsDetail::default() };
                let segment = self.layout.segments[&id].topic(topic);
                let stats = timeout(MIXING_CHECK, broker.topic_stats_with(&segment, detail)).await;
                // A Java broker that gets the segment later would not keep the keys of such batches in order.
                let agrees =
                    matches!(stats, Ok(Ok(stats)) if stats.takes_mixed_batches) && !broker.scalable().is_beside_java();
                (self.takes_mixed, self.mixing_known_until) = (agrees, Instant::now() + MIXING_CHECK);
            }
            Missing::Chunks(message, index) => {
                let is_complete = self.copy_chunks(&message, index).await?;
                if self.failure.is_none() {
                    let segment = self.layout.route(message.hash).id;
                    self.remember(message, is_complete.then_some(segment));
                }
            }
        }
        Ok(None)
    }

    /// Copies the first `count` chunks of a message to its active segment, if a sealed one has them. Returns false if
    /// one has been deleted. They are read from storage, because the client may have sent them to an earlier relay.
    ///
    /// The newest segments are searched first, so only what was stored since the message began is read.
    async fn copy_chunks(&mut self, message: &Chunked, count: i32) -> Result<bool, BrokerError> {
        let (broker, layout) = (self.links.session().broker().clone(), self.layout.clone());
        let target = layout.route(message.hash).id;
        let is_ancestor = |one: &&Segment| !one.is_active() && one.hash_range.contains((message.hash >> 16) as u16);
        let ancestors: Vec<&Segment> = layout.segments.values().rev().filter(is_ancestor).collect();
        let is_elsewhere = self.chunked.iter().any(|(known, _)| known == message);
        if !is_elsewhere && !ancestors.is_empty() {
            let segment = layout.segments[&target].topic(&self.request.topic);
            let stats = broker.topic_internal_stats(&segment).await.ok();
            let Some(confirmed) = stats.and_then(|stats| Position::parse(&stats.last_confirmed_entry)) else {
                let why = format!("cannot find the last entry of {segment}");
                return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, why));
            };
            let index_of = |entry| message.index_of(target, entry);
            if broker.scalable().find_chunks(&segment, Some(confirmed), index_of).await?.contains_key(&(count - 1)) {
                return Ok(true);
            }
        }
        for sealed in ancestors {
            let (segment, index_of) = (sealed.topic(&self.request.topic), |entry| message.index_of(sealed.id, entry));
            let found = broker.scalable().find_chunks(&segment, None, index_of).await?;
            if !found.contains_key(&(count - 1)) {
                continue;
            }
            self.unanswered[self.sent].pieces = 0;
            for index in 0..count {
                let Some(position) = found.get(&index) else { return Ok(false) };
                let stored = PayloadBlock::parse(broker.scalable().stored_entry(*position).await?).ok();
                let Some(block) = stored.and_then(|chunk| message.chunk_for(target, &chunk)) else { return Ok(false) };
                let (sequence_id, chunk) = (self.unanswered[self.sent].sequence_id, Some((message.clone(), index)));
                self.publish(Piece {
                    segment: target,
                    indexes: Vec::new(),
                    sequence_id,
                    repeats_id: false,
                    chunk,
                    block,
                });
                while self.links.unconfirmed() > 0 {
                    if let LinkEvent::Published { token, result, .. } = self.links.event().await {
                        self.on_outcome(token, result);
                    }
                }
                if self.failure.is_some() || self.unanswered[self.sent].outcome.is_err() {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        // The previous chunk went to the active segment, unless this relay knows that it went to another one.
        Ok(!is_elsewhere)
    }

    fn remember(&mut self, message: Chunked, segment: Option<SegmentId>) {
        self.chunked.retain(|(known, _)| *known != message);
        self.chunked.truncate(MAX_CHUNKED - 1);
        self.chunked.push_front((message, segment));
    }

    /// `cuts` is known if the policy has just been looked up.
    fn send(&mut self, cuts: Option<Cuts>) -> Result<(), Missing> {
        while self.has_unsent() && !self.is_in_debt() {
            let follows_unconfirmed = self.links.unconfirmed() > 0;
            if let Journalling::Before(end) = self.journalling
                && self.deduplicates
                && end <= self.first + self.sent as u64
                && (follows_unconfirmed || self.unanswered[self.sent].messages > 1)
            {
                return Err(Missing::Journal(end.saturating_sub(self.first) as usize));
            }
            let mut pieces = self.cut_next(cuts)?;
            if let (Journalling::Unneeded(latest), Ok([piece, others @ ..])) = (self.journalling, pieces.as_deref()) {
                let may_overtake = !others.is_empty() || follows_unconfirmed && latest != Some(piece.segment);
                if may_overtake && self.deduplicates {
                    return Err(Missing::Journal(0));
                }
                self.journalling = Journalling::Unneeded(Some(piece.segment));
            }
            if let Ok([Piece { segment, chunk: Some((message, index)), .. }]) = pieces.as_deref() {
                match self.chunked.iter().find(|(known, _)| known == message).map(|(_, segment)| *segment) {
                    _ if *index <= 0 => self.remember(message.clone(), Some(*segment)),
                    Some(Some(earlier)) if earlier == *segment => {}
                    Some(None) => pieces = Err("the first chunks of the message have been deleted: send it again"),
                    Some(Some(_)) | None => return Err(Missing::Chunks(message.clone(), *index)),
                }
            }
            self.unanswered[self.sent].pieces = 0;
            match pieces {
                Ok(pieces) => {
                    self.mixes_keys |= pieces.len() > 1;
                    pieces.into_iter().for_each(|piece| self.publish(piece));
                }
                Err(why) => self.unanswered[self.sent].outcome = Err(refusal(&self.request.topic, why)),
            }
            self.sent += 1;
        }
        Ok(())
    }

    /// Returns the pieces of the next publish that are not stored yet, or why it is refused.
    fn cut_next(&mut self, cuts: Option<Cuts>) -> Result<Result<Vec<Piece>, &'static str>, Missing> {
        let (max_bytes, next) =
            (self.links.session().broker().config().max_message_bytes, &mut self.unanswered[self.sent]);
        let is_stale = self.mixing_known_until <= Instant::now();
        if self.mixes_keys
            && next.settled.is_empty()
            && (is_stale || self.takes_mixed)
            && let Some(&only) = self.active.keys().next().filter(|_| self.active.len() == 1)
            && let Some(piece) = uncut(&next.entry, only, max_bytes)
        {
            return if is_stale { Err(Missing::Mixing(only)) } else { Ok(Ok(vec![piece])) };
        }
        next.settled.sort_unstable();
        let newest_sealed = self.sealed.values().map(|(_, last)| *last).max().unwrap_or(-1);
        let (mut unread, reaches) =
            (BTreeSet::new(), |last: i64, id: u64| u64::try_from(last).is_ok_and(|last| id <= last));
        let is_stored = |Place { index, hash, sequence_id, lowest_id, own_id }| {
            let mut has_message = |segment: SegmentId, last: i64| match self.sealed_ids.get(&segment) {
                Some(Some(ids)) => ids.contains(own_id as i64),
                Some(None) => reaches(last, sequence_id),
                None => {
                    unread.insert(segment);
                    true
                }
            };
            next.settled.binary_search(&index).is_ok()
                || reaches(newest_sealed, lowest_id)
                    && self.sealed.iter().any(|(id, (range, last))| {
                        reaches(*last, lowest_id)
                            && range.is_some_and(|range| range.contains((hash >> 16) as u16))
                            && has_message(*id, *last)
                    })
        };
        let pieces = cut(&next.entry, &self.layout, max_bytes, cuts.unwrap_or(Cuts::AtEveryBucket), is_stored);
        if !unread.is_empty() {
            return Err(Missing::SealedIds(unread));
        }
        if cuts.is_none() && pieces.iter().flatten().any(|piece| piece.repeats_id) {
            return Err(Missing::Policy);
        }
        Ok(pieces)
    }

    /// Sends a piece of the next publish. The copy of an earlier chunk has none of its messages.
    fn publish(&mut self, Piece { segment, indexes, sequence_id, chunk, block, .. }: Piece) {
        let (messages, is_chunk) = (indexes.len().max(1) as u32, chunk.is_some());
        let header = PublishHeader { sequence_id, messages, is_chunk, ..PublishHeader::default() };
        let token = (self.first + self.sent as u64, indexes);
        self.links.set_retried(self.may_give_way());
        self.links.publish_with(self.active[&segment], token, |_, _| (header, block));
        self.unanswered[self.sent].pieces += 1;
    }

    fn on_outcome(&mut self, (number, indexes): (u64, Vec<usize>), result: Result<Position, BrokerError>) {
        let of = &mut self.unanswered[(number - self.first) as usize];
        match result {
            Err(error) if error.kind != BrokerErrorKind::NotAllowed => {
                self.failure = self.failure.take().filter(|earlier| !means_sealed(earlier)).or(Some(error));
                return;
            }
            // The client would derive wrong ids for a divided batch from the position of one piece.
            Ok(_) if indexes.len() < of.messages as usize => {}
            Ok(_) if of.outcome.is_err() => {}
            outcome => of.outcome = outcome,
        }
        of.settled.extend(indexes);
        of.pieces -= 1;
    }

    fn answer(&mut self) {
        let producer_id = self.request.producer_id;
        while self.sent > 0
            && let Some(Unanswered { sequence_id, highest_sequence_id, arrived, outcome, .. }) =
                self.unanswered.pop_front_if(|one| one.pieces == 0)
        {
            (self.first, self.sent) = (self.first + 1, self.sent - 1);
            self.client.unsent.push(match outcome {
                Ok(position) => {
                    Outgoing::Receipt { producer_id, sequence_id, highest_sequence_id, position, first_index: None }
                }
                Err(error) => {
                    let kind =
                        if arrived.elapsed() < PROMPT_REFUSAL { BrokerErrorKind::InvalidArgument } else { error.kind };
                    Outgoing::SendError { producer_id, sequence_id, error: BrokerError::new(kind, error.message) }
                }
            });
        }
        if self.finishes_until.is_some() {
            // The connection may have another producer with this id by now.
            self.client.unsent.clear();
        }
        self.client.flush();
    }

    /// Adopts the newest layout, while no piece is unconfirmed. Returns the last sequence id and the schema version.
    async fn follow_layout(&mut self) -> Result<(i64, Option<i64>), BrokerError> {
        let deadline = Instant::now() + PATIENCE;
        self.sent = 0;
        self.sealed_ids.clear();
        self.mixing_known_until = Instant::now();
        loop {
            self.layout = current(&mut self.layouts)?;
            match self.open_segments().await {
                // A client gives up for good after `TopicTerminated`.
                Err(error) if means_sealed(&error) && deadline < Instant::now() => {
                    return Err(BrokerError::new(
                        BrokerErrorKind::ServiceNotReady,
                        "the topic's segments are changing",
                    ));
                }
                Err(error) if means_sealed(&error) => _ = timeout(RETRY_AFTER, self.layouts.changed()).await,
                outcome => return outcome,
            }
        }
    }

    async fn open_segments(&mut self) -> Result<(i64, Option<i64>), BrokerError> {
        let (topic, segments) = (&self.request.topic, &self.layout.segments);
        self.active.retain(|id, link| {
            segments.get(id).is_some_and(|one| one.is_active()) || !self.links.close_producer(*link)
        });
        self.sealed.retain(|id, _| segments.contains_key(id));
        let broker = self.links.session().broker().clone();
        self.deduplicates = broker.effective_policies(topic).await?.deduplication;
        if self.deduplicates {
            let unknown = segments.values().filter(|one| !one.is_active());
            let unknown: Vec<_> = unknown.filter(|one| !self.sealed.contains_key(&one.id)).collect();
            let probes: Vec<_> =
                unknown.iter().map(|one| self.links.last_sequence_id(one.topic(topic), &self.name)).collect();
            let lasts = try_join_all(probes).await?;
            let range = |one: &Segment| (!one.topic(topic).is_partition()).then_some(one.hash_range);
            self.sealed.extend(unknown.iter().zip(lasts).map(|(one, last)| (one.id, (range(one), last))));
        }
        let new: Vec<_> =
            segments.values().filter(|one| one.is_active() && !self.active.contains_key(&one.id)).collect();
        let topics = new.iter().map(|one| one.topic(topic)).collect();
        let opened = self.links.open_producers(topics, &self.name).await?;
        self.active.extend(new.iter().zip(&opened).map(|(one, (link, _))| (one.id, *link)));
        let lasts = opened.iter().map(|(_, told)| told.last_sequence_id).chain(self.sealed.values().map(|one| one.1));
        Ok((lasts.max().unwrap_or(-1), opened.first().and_then(|(_, told)| told.schema_version)))
    }
}

/// Whether the segment takes no more messages. One that is not found has been drained and removed.
fn means_sealed(error: &BrokerError) -> bool {
    matches!(error.kind, BrokerErrorKind::TopicTerminated | BrokerErrorKind::TopicNotFound)
}
