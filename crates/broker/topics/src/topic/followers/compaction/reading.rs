//! What consumers read that want only the newest message of each key: the compacted ledger, and behind its end the log.

use std::sync::Arc;

use bookkeeper_proto::EntryId;
use ledger::Chain;
use managed_ledger::Position;

use super::{Compaction, Latest};
use crate::chores::Chore;
use crate::chores::compacted::{Compacted, CompactedError, Portion, ReadCompacted};
use crate::consuming::{InitialPosition, LastMessageId, NewConsumer};
use crate::mailbox::Reply;
use crate::subscription::{ReadKind, Subscription, Wish};
use crate::topic::dispatch::deliver_entry;
use crate::topic::log::TopicLog;
use crate::topic::{Topic, Turn};

/// How far such a subscription is.
#[derive(Debug)]
pub(crate) struct ReadsCompacted {
    /// Where it begins as long as nothing that the log still has is acknowledged: the cursor knows nothing of what is trimmed.
    begin: Position,
    /// From there on it reads the log, as long as that has what comes next: there it hears of keys that are removed.
    in_log_from: Option<Position>,
    /// What it reads it reads to the end, even if there is a newer one.
    compacted: Option<Arc<Compacted>>,
    /// What was read last.
    portion: Option<(EntryId, Vec<Position>)>,
}

/// Where the next entries come from.
pub(in crate::topic) enum Source {
    Log,
    /// They have been sent for, or it is not known yet.
    Later,
}

pub(in crate::topic) struct Asking {
    pub subscription: Arc<str>,
    pub reply: Reply<LastMessageId>,
}

impl ReadsCompacted {
    /// `mark_delete`: of the subscription. `sought`: where somebody has moved it.
    pub(in crate::topic) fn new(request: &NewConsumer, mark_delete: Position, sought: Option<Position>) -> Self {
        let start = sought.or(request.start_at.filter(|_| !request.durable));
        let begin = match (start, request.initial_position) {
            (Some(start), _) => start,
            (None, InitialPosition::Earliest) => Position::EARLIEST,
            (None, InitialPosition::Latest | InitialPosition::LatestUnlessCreated { .. }) => mark_delete.next_entry(),
        };
        // A reader that names a message comes back: what it has read may have been removed since.
        let in_log_from = start.filter(|start| !request.durable && *start > Position::EARLIEST);
        Self { begin, in_log_from, compacted: None, portion: None }
    }

    /// The place of the first entry at or behind `from`, if the last portion tells.
    fn place(&self, from: Position) -> Option<EntryId> {
        let (first, positions) = self.portion.as_ref()?;
        let passed = positions.partition_point(|position| *position < from);
        (passed > 0).then(|| EntryId(first.0 + passed as i64))
    }
}

impl Compaction {
    /// What a subscription reads next; what it gets from the compacted ledger comes by [`Topic::compacted_read`].
    pub(in crate::topic) fn source(
        &self,
        subscription: &mut Subscription,
        wish: &Wish,
        log: &TopicLog,
        turn: &mut Turn<'_>,
    ) -> Source {
        let mark_delete = log.mark_delete(subscription.cursor).unwrap_or(Position::EARLIEST);
        let reader = subscription.reader;
        let Some(reads) = &mut subscription.compacted else { return Source::Log };
        let from = match wish.from {
            Position::EARLIEST if mark_delete.entry.is_none() => reads.begin,
            Position::EARLIEST => mark_delete.next_entry(),
            from => from,
        };
        if reads.compacted.take_if(|compacted| from > compacted.end).is_some() {
            reads.in_log_from = Some(from);
        }
        if reads.in_log_from.is_some() && from > log.start() {
            return Source::Log;
        }
        let compacted = match (reads.compacted.take(), &self.latest) {
            (Some(compacted), _) => compacted,
            (None, Latest::Open(compacted)) if from <= compacted.end => {
                reads.portion = None;
                compacted.clone()
            }
            (None, Latest::None | Latest::Open(_)) => {
                reads.in_log_from = reads.in_log_from.or(Some(from));
                return Source::Log;
            }
            (None, Latest::Opening(_) | Latest::Unreadable { .. }) => return Source::Later,
        };
        turn.chores.push(Chore::Read(ReadCompacted {
            compacted: compacted.clone(),
            reader,
            from,
            at: reads.place(from),
            max_entries: wish.entries,
            max_bytes: turn.env.config.dispatcher_max_read_bytes,
        }));
        reads.compacted = Some(compacted);
        subscription.reading = Some((from, ReadKind::Next));
        Source::Later
    }
}

impl Topic {
    /// Entries of the compacted ledger for a subscription, or not.
    pub(super) fn compacted_read(
        &mut self,
        reader: u64,
        from: Position,
        result: Result<Portion, CompactedError>,
        turn: &mut Turn<'_>,
    ) {
        let Some(subscription) = self.consuming.reader(reader) else { return };
        // Anything else was asked for before a rewind.
        if subscription.reading != Some((from, ReadKind::Next)) {
            return;
        }
        subscription.reading = None;
        self.dirty = true;
        let portion = match result {
            Ok(portion) => portion,
            Err(error) => {
                tracing::warn!(topic = %self.name, subscription = %subscription.name, error = %Chain(&error),
                    "cannot read the compacted topic, trying again");
                return subscription.read_failed(ReadKind::Next, turn.now.monotonic_ms);
            }
        };
        subscription.read_succeeded(ReadKind::Next);
        let Some(reads) = &mut subscription.compacted else { return };
        let end = reads.compacted.as_ref().map_or(from, |compacted| compacted.end.next_entry());
        reads.portion = Some((portion.first, portion.entries.iter().map(|entry| entry.position).collect()));
        let cursor = subscription.cursor;
        // Nobody will ever acknowledge what lies between the entries.
        let mut behind = Position { entry: EntryId(from.entry.0.max(0) - 1), ..from };
        if portion.entries.is_empty() {
            (reads.compacted, reads.portion, reads.in_log_from) = (None, None, Some(end));
            self.ledger.ack_between(turn.now, cursor, behind, end, turn.effects);
            return subscription.pass_over(ReadKind::Next, from, end);
        }
        subscription.begin_batch();
        for entry in portion.entries {
            let position = entry.position;
            self.ledger.ack_between(turn.now, cursor, behind, position, turn.effects);
            behind = position;
            // Of what is trimmed the cursor only knows that it is not there.
            if self.ledger.contains(position) && self.ledger.is_acked(cursor, position) {
                subscription.skip(ReadKind::Next, position);
            } else if !deliver_entry(subscription, &mut self.ledger, ReadKind::Next, entry, turn) {
                return;
            }
        }
    }

    /// Answers a consumer that will get no message from the log: the last one it can get is in the compacted ledger. `last`: the log has
    /// no message behind it.
    pub(in crate::topic) fn last_compacted(
        &mut self,
        name: &Arc<str>,
        last: Position,
        reply: Reply<LastMessageId>,
    ) -> Option<Reply<LastMessageId>> {
        let Some(subscription) = self.consuming.subscriptions.get(name) else { return Some(reply) };
        let Some(reads) = &subscription.compacted else { return Some(reply) };
        let compacted = match (&reads.compacted, &self.followers.compaction.latest) {
            (Some(compacted), _) | (None, Latest::Open(compacted)) => compacted,
            (None, Latest::Opening(_)) => {
                self.followers.compaction.asking.push(Asking { subscription: name.clone(), reply });
                return None;
            }
            (None, Latest::None | Latest::Unreadable { .. }) => return Some(reply),
        };
        let is_in_log = last > compacted.end || reads.in_log_from.is_some_and(|from| from <= last);
        if is_in_log && self.ledger.contains(last) {
            return Some(reply);
        }
        let (position, batch_index) = compacted.last_message.unwrap_or((Position::EARLIEST, -1));
        let mark_delete = self.ledger.mark_delete(subscription.cursor).unwrap_or(Position::EARLIEST);
        drop(reply.send(Ok(LastMessageId { position, batch_index, partition: self.partition, mark_delete })));
        None
    }
}
