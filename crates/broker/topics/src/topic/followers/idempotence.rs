//! Idempotent producers: a batch that is sent again is stored once, and gets the offset that it had the first time.
//!
//! [`producers`] makes the decision. Its state is a snapshot in the properties of the `hulse.idempotence` cursor, plus
//! the entries after that cursor. The cursor is created before the first batch of an idempotent producer is stored, and
//! deleted when all producers have expired. While the state is not known, such batches are *held*, and with them all
//! later publishes of the same connection's producer. Batches that wait to be split by key are held here too.

mod producers;

use std::collections::VecDeque;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::{Ack, AddError, CursorError, CursorId, Effect, Entry, InitialPosition, Position, ReadLimit};
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;

use self::producers::{Producers, Verdict};
use super::{FollowedTopic, Follower, Followers, LogReader, ReadProgress, Request, SystemCursor};
use crate::backoff::Backoff;
use crate::idempotence::{ProducerSequence, ProducerState, Sequencing};
use crate::mailbox::Reply;
use crate::outbound::Outgoing;
use crate::producing::Publish;
use crate::topic::publishing::splits_by_size;
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, Topic};

/// The name of the cursor. This is a Hulse extension.
pub(in crate::topic) const CURSOR: &str = broker_types::IDEMPOTENCE_CURSOR;

/// A snapshot is taken when the last one is this old, or this many entries behind.
const SNAPSHOT_INTERVAL_MS: u64 = 10_000;
const SNAPSHOT_ENTRIES: u64 = 20_000;

/// The number of entries per read of a replay.
const READ_ENTRIES: usize = 1000;

/// The follower that knows the last batches of idempotent producers.
#[derive(Default)]
pub(in crate::topic) struct Idempotence {
    /// `None` on a topic without idempotent producers.
    state: Option<Box<State>>,
}

struct State {
    step: Step,
    producers: Producers,
    cursor: SystemCursor,
    /// The last entry that the newest snapshot covers.
    snapshot: Position,
    /// When a snapshot was last considered, in monotonic milliseconds.
    checked_ms: u64,
    /// A batch has been split since then, so the follower stays.
    has_split: bool,
    backoff: Backoff,
    /// The held publishes in order, each with the key of its producer. The listeners bound their size.
    held: VecDeque<(u64, Publish)>,
    /// The requests for the list of producers that wait for the replay.
    listing: Vec<Reply<Vec<ProducerState>>>,
}

enum Step {
    /// The cursor is being created.
    Creating,
    /// The entries after the cursor are being replayed.
    Reading(LogReader),
    /// The state covers every confirmed entry.
    On,
    /// The outcome of a write is unknown. The log is replayed when its ledger has been recovered.
    Interrupted,
    /// Creating or reading failed and will be retried. Until then, batches are refused for this reason.
    Failed(String),
    /// The cursor is being deleted.
    Removing,
}

impl Follower for Idempotence {
    fn open(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if topic.log.cursor_named(CURSOR).is_some() {
            self.start(topic, ctx);
        }
    }

    fn on_effect(&mut self, effect: Effect, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.state else { return };
        match effect {
            Effect::CursorCreated { token, result } => self.on_cursor_result(token, result.map(drop), topic, ctx),
            Effect::CursorDeleted { token, result } | Effect::AckDone { token, result } => {
                self.on_cursor_result(token, result, topic, ctx);
            }
            Effect::EntriesRead { reader, from, result } => {
                let Step::Reading(log_reader) = &mut state.step else { return };
                match log_reader.on_read(reader, from, result, topic.log) {
                    Some(Ok(entries)) => {
                        state.replay(&entries);
                        state.continue_replay(topic, ctx);
                    }
                    Some(Err(error)) => state.fail(&error, topic, ctx),
                    // The result belongs to an abandoned replay.
                    None => {}
                }
            }
            _ => unreachable!("idempotence makes no other requests"),
        }
    }

    fn writes_resumed(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        if let Some(state) = &mut self.state
            && let (Step::Interrupted, Some(cursor)) = (&state.step, state.cursor.id(topic.log))
        {
            state.start_replay(cursor, topic, ctx);
        }
    }

    fn tick(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = self.state.as_mut().filter(|state| topic.is_serving && !state.cursor.is_busy()) else {
            return;
        };
        match (&state.step, state.cursor.id(topic.log)) {
            (Step::On, Some(cursor)) => state.maintain(cursor, topic, ctx),
            // Writes may resume only when ledgers are trimmed, which needs a new snapshot.
            (Step::Interrupted, Some(cursor)) if topic.log.managed().is_some_and(|log| log.has_recovered()) => {
                state.start_replay(cursor, topic, ctx);
            }
            (Step::Failed(_), _) if state.backoff.is_due(ctx.now.monotonic_ms) => self.start(topic, ctx),
            (_, _) => {}
        }
    }

    /// Writes a last snapshot, so that the next owner has nothing to replay.
    fn close(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let end = topic.log.last_confirmed();
        if let Some(state) = &mut self.state
            && let (Step::On, Some(cursor)) = (&state.step, state.cursor.id(topic.log))
            && let Some(log) = topic.log.managed_mut()
            && log.backlog_entries(cursor) > 0
        {
            state.cursor.forget();
            log.set_cursor_properties(ctx.now, cursor, state.producers.snapshot(), None, ctx.effects);
            log.ack(ctx.now, cursor, &Ack::Cumulative { position: end, remaining: Vec::new() }, None, ctx.effects);
        }
    }

    fn closed(&mut self) {
        self.state = None;
    }
}

impl Idempotence {
    /// Whether publishes wait until the state is known.
    pub(in crate::topic) fn holds_publishes(&self) -> bool {
        self.state.as_ref().is_some_and(|state| !state.held.is_empty())
    }

    /// Whether publishes and their results must be passed to this follower.
    #[inline]
    pub(in crate::topic) fn is_tracking(&self) -> bool {
        self.state.is_some()
    }

    /// Records that the entry with this token is durable.
    #[inline]
    pub(in crate::topic) fn stored(&mut self, token: u64, last_index: u64, now_ms: u64) {
        if let Some(state) = &mut self.state {
            state.producers.stored(token, last_index, now_ms);
        }
    }

    pub(in crate::topic) fn failed(&mut self, token: u64, error: &AddError) {
        let Some(state) = &mut self.state else { return };
        state.producers.failed(token);
        if matches!((&state.step, error), (Step::On, AddError::OutcomeUnknown(_))) {
            state.step = Step::Interrupted;
        }
    }

    pub(in crate::topic) fn list(&mut self, reply: Reply<Vec<ProducerState>>) {
        match &mut self.state {
            Some(state) if matches!(state.step, Step::Reading(_)) => state.listing.push(reply),
            state => drop(reply.send(Ok(state.as_ref().map(|state| state.producers.list()).unwrap_or_default()))),
        }
    }

    /// Loads the state from the cursor, or creates the cursor.
    fn start(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let state = self.state.get_or_insert_with(|| {
            Box::new(State {
                step: Step::Creating,
                producers: Producers::default(),
                cursor: SystemCursor::new(CURSOR, TokenOwner::Idempotence),
                snapshot: Position::EARLIEST,
                checked_ms: ctx.now.monotonic_ms,
                has_split: false,
                backoff: Backoff::default(),
                held: VecDeque::new(),
                listing: Vec::new(),
            })
        });
        let Some(cursor) = state.cursor.id(topic.log) else {
            state.step = Step::Creating;
            return state.cursor.create(InitialPosition::Latest, topic, ctx);
        };
        if state.producers.is_empty() {
            let snapshot = topic.log.cursor_stats(cursor, 0).map(|stats| stats.properties).unwrap_or_default();
            state.producers = Producers::restore(&snapshot);
        }
        state.start_replay(cursor, topic, ctx);
    }

    /// Handles the result of creating, writing or deleting the cursor.
    fn on_cursor_result(
        &mut self,
        token: u64,
        result: Result<(), CursorError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(state) = &mut self.state else { return };
        if !state.cursor.is_done(token) || !topic.is_serving {
            return;
        }
        match (&state.step, result, state.cursor.id(topic.log)) {
            (Step::Creating, Ok(()), _) => state.step = Step::On,
            // An attempt with an unknown outcome left the cursor behind. Reopening the topic finds it.
            (Step::Creating, Err(CursorError::Exists { .. }), _) => topic.ask(Request::Reopen),
            (Step::Creating, Err(error), _) => state.fail(&error, topic, ctx),
            (Step::Removing, Ok(()), _) if state.held.is_empty() => self.state = None,
            (Step::Removing, Ok(()), _) => self.start(topic, ctx),
            // It is unknown whether the cursor is still stored.
            (Step::Removing, Err(_), _) => topic.ask(Request::Reopen),
            // A snapshot is durable, so the entries that it covers may be trimmed.
            (_, Ok(()), Some(cursor)) => {
                let ack = Ack::Cumulative { position: state.snapshot, remaining: Vec::new() };
                topic.log.ack(ctx.now, cursor, &ack, None, ctx.effects);
            }
            // The cursor was fenced; the topic is notified separately.
            (_, _, _) => {}
        }
    }
}

impl State {
    fn start_replay(&mut self, cursor: CursorId, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let from = topic.log.mark_delete(cursor).unwrap_or(Position::EARLIEST).next_entry();
        self.step = Step::Reading(LogReader::new(from, TokenOwner::Idempotence, topic.tokens));
        self.continue_replay(topic, ctx);
    }

    fn continue_replay(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let limit = ReadLimit { max_entries: READ_ENTRIES, max_bytes: ctx.env.config.dispatcher_max_read_bytes };
        while let Step::Reading(log_reader) = &mut self.step {
            match log_reader.next(limit, topic.log, ctx.effects) {
                ReadProgress::Entries(entries) => self.replay(&entries),
                ReadProgress::Pending => return,
                ReadProgress::End => {
                    (self.step, self.backoff) = (Step::On, Backoff::default());
                    self.listing.drain(..).for_each(|reply| drop(reply.send(Ok(self.producers.list()))));
                }
            }
        }
    }

    fn replay(&mut self, entries: &[Entry]) {
        for entry in entries {
            let block = PayloadBlock::parse(entry.payload()).ok();
            let metadata = block.as_ref().and_then(|block| MetadataPeek::parse(block.metadata().ok()?).ok());
            // A chunked message is stored only with its last chunk.
            let metadata =
                metadata.filter(|one| one.chunk_id.map(|id| id.saturating_add(1)) >= one.num_chunks_from_msg);
            if let (Some(sequence), Some(indexes)) = (metadata.as_ref().and_then(ProducerSequence::of), entry.indexes())
            {
                let stored_ms = entry.broker_metadata().and_then(|metadata| metadata.broker_timestamp);
                // A piece of a batch stands for the batch up to its own end.
                let after_first = metadata.and_then(|one| one.highest_sequence_id?.checked_sub(one.sequence_id));
                let messages = after_first.and_then(|count| u32::try_from(count).ok()?.checked_add(1));
                let messages = messages.unwrap_or(entry.facts.messages);
                self.producers.replay(
                    sequence,
                    messages,
                    indexes.end.saturating_sub(messages.into()),
                    stored_ms.unwrap_or(0),
                );
            }
        }
    }

    fn fail(&mut self, error: &dyn std::error::Error, topic: &FollowedTopic<'_>, ctx: &ShardContext<'_>) {
        let error = ErrorChain(error);
        tracing::warn!(topic = %topic.name, %error, "cannot recover the state of idempotent producers, trying again");
        let why = format!("cannot recover the state of the idempotent producers of topic {}: {error}", topic.name);
        let refusal = BrokerError::new(BrokerErrorKind::Persistence, why.clone());
        self.listing.drain(..).for_each(|reply| drop(reply.send(Err(refusal.clone()))));
        self.backoff.failed(ctx.now.monotonic_ms);
        self.step = Step::Failed(why);
    }

    /// Expires producers and takes a snapshot when these are due.
    fn maintain(&mut self, cursor: CursorId, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let behind = topic.log.backlog_entries(cursor);
        if behind < SNAPSHOT_ENTRIES && ctx.now.monotonic_ms < self.checked_ms + SNAPSHOT_INTERVAL_MS {
            return;
        }
        self.checked_ms = ctx.now.monotonic_ms;
        let has_expired = self.producers.expire(ctx.now.agreed_ms());
        if !std::mem::take(&mut self.has_split) && self.producers.is_empty() {
            self.step = Step::Removing;
            self.cursor.delete(cursor, topic, ctx);
        } else if behind > 0 || has_expired {
            self.snapshot = topic.log.last_confirmed();
            self.cursor.write(cursor, self.producers.snapshot(), topic, ctx);
        }
    }
}

impl Topic {
    /// Handles a publish from a listener.
    #[inline]
    pub(crate) fn on_publish(&mut self, key: u64, publish: Publish, ctx: &mut ShardContext<'_>) {
        if self.followers.idempotence.is_tracking()
            || matches!(publish.sequencing, Sequencing::Idempotent(_))
            || self.splits_by_key(&publish)
            || splits_by_size(&publish, ctx)
        {
            self.publish_in_sequence(key, publish, ctx);
        } else {
            self.publish(key, publish, ctx);
        }
    }

    /// Retries the held publishes, if there are any and the state is known.
    #[inline]
    pub(in crate::topic) fn release_held_publishes(&mut self, ctx: &mut ShardContext<'_>) {
        if let Some(state) = &mut self.followers.idempotence.state
            && !state.held.is_empty()
            && matches!(state.step, Step::On | Step::Interrupted | Step::Failed(_))
        {
            for (key, publish) in std::mem::take(&mut state.held) {
                self.publish_in_sequence(key, publish, ctx);
            }
        }
    }

    /// Publishes a batch in pieces, from its message `from` on. Returns false if no piece begins there.
    #[cold]
    fn publish_split(&mut self, key: u64, publish: &Publish, from: u32, ctx: &mut ShardContext<'_>) -> bool {
        let mut pieces = self.pieces_of(publish, ctx);
        if pieces.iter().all(|piece| piece.start != from) {
            return false;
        }
        pieces.retain(|piece| piece.start >= from);
        let sent = self.publish_pieces(key, publish, pieces, ctx);
        if let (Sequencing::Idempotent(sequence), Some(state)) =
            (publish.sequencing, &mut self.followers.idempotence.state)
        {
            sent.into_iter()
                .for_each(|(token, messages)| state.producers.sent(token, sequence, messages, ctx.now.unix_ms));
        }
        true
    }

    fn publish_in_sequence(&mut self, key: u64, publish: Publish, ctx: &mut ShardContext<'_>) {
        // A producer that is being closed gets no answers, not even for duplicates, because they would be out of order.
        let Some(producer) = self.publishing.producers.get(&key).filter(|_| self.takes_publishes()) else { return };
        let (producer_id, sequence_id) = (producer.producer_id, publish.sequence_id);
        if !self.followers.idempotence.is_tracking() && self.ledger.managed().is_some() {
            self.follow(Followers::idempotence, ctx, Idempotence::start);
        }
        let splits_by_key = self.splits_by_key(&publish);
        let must_wait = splits_by_key && !self.publishing.has_room_for_pieces();
        let splits = splits_by_key || splits_by_size(&publish, ctx);
        let Some(state) = &mut self.followers.idempotence.state else { return self.publish_whole(key, publish, ctx) };
        state.has_split |= splits;
        if must_wait || state.held.iter().any(|(other, _)| *other == key) {
            return state.held.push_back((key, publish));
        }
        let messages = publish.messages.max(1);
        let is_after_loss = match (publish.sequencing, &state.step, self.ledger.managed()) {
            (Sequencing::Idempotent(sequence), Step::On, Some(log)) => {
                state.producers.resume(sequence, |index, stored_ms| log.may_have_lost_after(index, stored_ms))
            }
            _ => false,
        };
        let split_from = match (publish.sequencing, &state.step) {
            (Sequencing::Idempotent(sequence), Step::On) => {
                let is_new = || state.producers.classify(sequence, messages) == Verdict::New;
                state.producers.stored_part(sequence, messages).or((splits && is_new()).then_some(0))
            }
            (Sequencing::Idempotent(_), _) => None,
            (Sequencing::ByName | Sequencing::Unchecked, _) => splits.then_some(0),
        };
        if split_from.is_some_and(|from| self.publish_split(key, &publish, from, ctx)) {
            return;
        }
        let (Sequencing::Idempotent(sequence), Some(state)) =
            (publish.sequencing, &mut self.followers.idempotence.state)
        else {
            return self.publish_whole(key, publish, ctx);
        };
        let refusal =
            |kind, why: String| Outgoing::SendError { producer_id, sequence_id, error: BrokerError::new(kind, why) };
        let ProducerSequence { producer, epoch, first } = sequence;
        let answer = match (&state.step, state.producers.classify(sequence, messages)) {
            (Step::Creating | Step::Reading(_) | Step::Removing, _) | (Step::On, Verdict::Undecided) => {
                return state.held.push_back((key, publish));
            }
            (Step::Interrupted, _) => {
                refusal(BrokerErrorKind::Persistence, "the outcome of an earlier write is not known yet".to_owned())
            }
            (Step::Failed(why), _) => refusal(BrokerErrorKind::Persistence, why.clone()),
            (Step::On, Verdict::New) => {
                let before = self.publishing.last_token();
                self.publish_whole(key, publish, ctx);
                if let Some(token) = self.publishing.last_token().filter(|token| Some(*token) != before)
                    && let Some(state) = &mut self.followers.idempotence.state
                {
                    state.producers.sent(token, sequence, messages, ctx.now.unix_ms);
                }
                return;
            }
            (Step::On, Verdict::Duplicate(first_index)) => Outgoing::Receipt {
                producer_id,
                sequence_id,
                highest_sequence_id: publish.highest_sequence_id.unwrap_or(0),
                position: Position::EARLIEST,
                first_index: Some(first_index),
            },
            (Step::On, Verdict::OutOfOrder { .. }) if is_after_loss => refusal(
                BrokerErrorKind::Persistence,
                format!("earlier batches of producer {producer} may be lost: send this one again"),
            ),
            (Step::On, Verdict::OutOfOrder { expected }) => refusal(
                BrokerErrorKind::PreconditionFailed,
                format!("producer {producer} sent sequence number {first} in epoch {epoch}, but {expected} is next"),
            ),
            (Step::On, Verdict::Fenced { epoch: current }) => refusal(
                BrokerErrorKind::ProducerFenced,
                format!("epoch {epoch} of producer {producer} is older than its current epoch {current}"),
            ),
        };
        self.answer_in_order(key, answer, ctx);
    }
}
