//! Peeks, which are read-only queries on stored entries: the last message id, a single entry, the position for a
//! publish time, and the contents of a backlog.
//!
//! They do not affect consumers and move no cursor.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::discarding::Reason;
use managed_ledger::{CursorId, Entry, Position, Read, ReadError, ReadLimit, Scanned};

use super::followers::compaction::CountedQuery;
use super::followers::transactions::{DeferredQuery, Visibility};
use super::followers::{Follower, Followers, LastMessageQuery};
use super::quota_checks::FirstMessagePeek;
use super::subscriptions::PendingOperation;
use super::tokens::TokenOwner;
use super::{ShardContext, Topic, client_position};
use crate::background_tasks::BackgroundTask;
use crate::background_tasks::compacted::{FindTrimmed, TimeBoundary, TrimmedEntries};
use crate::consuming::LastMessageId;
use crate::mailbox::{EntryChoice, Reply, Unacked};

/// The purpose of a read that is not for dispatch.
pub(super) enum Peek {
    /// Reads the last entry to count its messages. `subscription` is set if a consumer is asking.
    LastMessage {
        subscription: Option<Arc<str>>,
        reply: Reply<LastMessageId>,
    },
    Entry {
        reply: Reply<Option<Entry>>,
    },
    /// Reads the first entry of the backlog to find its age.
    First(FirstMessagePeek),
    /// The same for the backlog of this subscription.
    Oldest(Arc<str>),
    /// Reads a range of entries and returns those that the cursor has not acknowledged.
    Unacked {
        cursor: CursorId,
        reply: Reply<Vec<Unacked>>,
    },
}

/// The size limit of one read of a backlog.
const BACKLOG_READ_LIMIT: ReadLimit = ReadLimit { max_entries: 1000, max_bytes: 1 << 20 };

impl Topic {
    /// Replies with the id of the last message that consumers can receive. Broker markers do not count.
    pub(super) fn last_message_id(
        &mut self,
        subscription: Option<Arc<str>>,
        reply: Reply<LastMessageId>,
        ctx: &mut ShardContext<'_>,
    ) {
        // A checkpoint consumer leaves a sealed segment at this message, and would miss those that are committed later.
        if subscription.is_some() && self.sealing.is_sealed(&self.ledger) && self.ledger.terminated().is_none() {
            let message = format!("the last message of {} is not known until its transactions have ended", self.name);
            return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::TransactionConflict, message))));
        }
        self.follow(Followers::transactions, ctx, Follower::advance);
        if !self.followers.transactions.is_at_end() {
            let query = DeferredQuery::LastMessage(LastMessageQuery { subscription, reply });
            return self.follow(Followers::transactions, ctx, |one, topic, ctx| {
                one.defer(query, Position::LATEST, topic, ctx)
            });
        }
        let last = self.followers.transactions.last_possible_message(&self.ledger);
        self.last_message_through(last, subscription, reply, ctx);
    }

    /// Searches backwards from `last` for a message that consumers can receive. It loops instead of recursing because
    /// any number of entries may be aborted.
    fn last_message_through(
        &mut self,
        mut last: Position,
        subscription: Option<Arc<str>>,
        mut reply: Reply<LastMessageId>,
        ctx: &mut ShardContext<'_>,
    ) {
        let reader = self.tokens.next(TokenOwner::Peeks);
        loop {
            if let Some(found) = subscription.as_ref().and_then(|name| self.consuming.subscriptions.get(name))
                && let Some(compaction) = self.followers.compaction.if_used()
            {
                let Some(unanswered) = compaction.last_message(found, last, self.partition, &self.ledger, reply) else {
                    return;
                };
                reply = unanswered;
            }
            let limit = ReadLimit { max_entries: 1, max_bytes: 1 };
            let entry = match self.ledger.contains(last).then(|| self.ledger.read(reader, last, limit, ctx.effects)) {
                Some(Read::Ready(entries)) => entries.into_iter().next(),
                Some(Read::Pending) => {
                    return drop(self.peeks.insert(reader, Peek::LastMessage { subscription, reply }));
                }
                Some(Read::AtEnd) | None => None,
            };
            self.ledger.forget_reader(reader);
            let visibility =
                entry.as_ref().map(|entry| self.followers.transactions.visibility_of_last(&self.ledger, entry));
            if visibility != Some(Visibility::Aborted) {
                return self.finish_peek(Peek::LastMessage { subscription, reply }, entry.into_iter().collect(), ctx);
            }
            last = self.ledger.preceding(last);
        }
    }

    /// Reads one entry; `None` if it is not there.
    pub(super) fn entry(&mut self, which: EntryChoice, reply: Reply<Option<Entry>>, ctx: &mut ShardContext<'_>) {
        let position = match which {
            EntryChoice::At(position) => Some(position),
            EntryChoice::Nth(n) => self.ledger.nth(n),
            EntryChoice::NthFromEnd(n) => {
                let from_start = (self.ledger.stats().entries + 1).checked_sub(n);
                from_start.and_then(|n| self.ledger.nth(n))
            }
        };
        self.start_peek(position.unwrap_or(Position::LATEST), Peek::Entry { reply }, ctx);
    }

    /// The `n`th entry that the subscription has neither acknowledged nor postponed, counted from 1.
    pub(super) fn peek(&mut self, name: &Arc<str>, n: u64, reply: Reply<Option<Entry>>, ctx: &mut ShardContext<'_>) {
        let position = self.consuming.subscriptions.get(name).and_then(|subscription| {
            subscription.attempts.nth_ready(n, |n| self.ledger.nth_unacked(subscription.cursor, n))
        });
        self.start_peek(position.unwrap_or(Position::LATEST), Peek::Entry { reply }, ctx);
    }

    /// Replies with the next unacknowledged entries at or after `from` that are not postponed; empty at the end of the topic.
    pub(super) fn unacked(
        &mut self,
        name: &str,
        from: Position,
        reply: Reply<Vec<Unacked>>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(subscription) = self.consuming.subscriptions.get(name) else { return };
        let cursor = subscription.cursor;
        let first = subscription.attempts.next_ready(from, |from| self.ledger.next_unacked(cursor, from));
        self.start_peek(first, Peek::Unacked { cursor, reply }, ctx);
    }

    pub(super) fn start_peek(&mut self, position: Position, peek: Peek, ctx: &mut ShardContext<'_>) {
        if !self.ledger.contains(position) {
            return self.finish_peek(peek, Vec::new(), ctx);
        }
        let reader = self.tokens.next(TokenOwner::Peeks);
        let limit = if let Peek::Unacked { .. } = peek {
            BACKLOG_READ_LIMIT
        } else {
            ReadLimit { max_entries: 1, max_bytes: 1 }
        };
        match self.ledger.read(reader, position, limit, ctx.effects) {
            Read::Ready(entries) => {
                self.ledger.forget_reader(reader);
                self.finish_peek(peek, entries, ctx);
            }
            Read::Pending => drop(self.peeks.insert(reader, peek)),
            Read::AtEnd => {
                self.ledger.forget_reader(reader);
                self.finish_peek(peek, Vec::new(), ctx);
            }
        }
    }

    /// Handles the result of a peek's asynchronous read.
    pub(super) fn on_peek_read(
        &mut self,
        reader: u64,
        from: Position,
        result: Result<Vec<Entry>, ReadError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(peek) = self.peeks.remove(&reader) else { return };
        self.ledger.forget_reader(reader);
        match result {
            Ok(entries) => self.finish_peek(peek, entries, ctx),
            Err(error) => {
                let is_passed_over = self.ledger.skips_lost(&error);
                let error = read_error(&error);
                match peek {
                    // The ledger was trimmed during the read.
                    Peek::Entry { reply } if !self.ledger.contains(from) => drop(reply.send(Ok(None))),
                    Peek::LastMessage { subscription, reply } if !self.ledger.contains(from) => {
                        self.last_message_through(from, subscription, reply, ctx)
                    }
                    // The entry is lost and no consumer will receive it.
                    Peek::LastMessage { .. } if is_passed_over => {
                        self.start_peek(self.ledger.preceding(from), peek, ctx)
                    }
                    Peek::First(peek) => {
                        tracing::warn!(topic = %self.name, %error, "cannot read the first message of the backlog to determine its age");
                        self.first_message_read(peek, None, ctx);
                    }
                    Peek::Oldest(name) => self.maintenance.ages.on_read(name, None, ctx.now),
                    Peek::LastMessage { reply, .. } => drop(reply.send(Err(error))),
                    Peek::Entry { reply } => drop(reply.send(Err(error))),
                    Peek::Unacked { reply, .. } => drop(reply.send(Err(error))),
                }
            }
        }
    }

    fn finish_peek(&mut self, peek: Peek, entries: Vec<Entry>, ctx: &mut ShardContext<'_>) {
        let mut entries = entries.into_iter();
        match peek {
            Peek::Entry { reply } => drop(reply.send(Ok(entries.next()))),
            Peek::Oldest(name) => self.maintenance.ages.on_read(name, entries.next(), ctx.now),
            Peek::First(peek) => self.first_message_read(peek, entries.next().as_ref(), ctx),
            Peek::Unacked { cursor, reply } if self.ledger.mark_delete(cursor).is_none() => {
                let message = format!("a subscription of topic {} was deleted while it was read", self.name);
                drop(reply.send(Err(BrokerError::new(BrokerErrorKind::SubscriptionNotFound, message))));
            }
            Peek::Unacked { cursor, reply } => {
                let next = entries.as_slice().last().map(|last| last.position.next_entry());
                let subscription = self.consuming.subscriptions.values().find(|one| one.cursor == cursor);
                let unacked = entries.filter(|entry| {
                    !self.ledger.is_acked(cursor, entry.position)
                        && !subscription.is_some_and(|one| one.attempts.is_postponed(entry.position))
                });
                let with_bits = |entry: Entry| Unacked {
                    remaining: self.ledger.ack_set(cursor, entry.position).map(<[i64]>::to_vec),
                    entry,
                };
                let name = subscription.map(|subscription| subscription.name.clone());
                match (unacked.map(with_bits).collect::<Vec<_>>(), name.zip(next)) {
                    // All were acknowledged or postponed during the read. An empty reply would signal the end, so read on.
                    (none, Some((name, next))) if none.is_empty() => self.unacked(&name, next, reply, ctx),
                    (unacked, _) => drop(reply.send(Ok(unacked))),
                }
            }
            Peek::LastMessage { subscription, reply } => {
                let entry = entries.next();
                if let Some(entry) = &entry {
                    match self.followers.transactions.visibility_of_last(&self.ledger, entry) {
                        Visibility::Committed => {}
                        Visibility::Aborted => {
                            let before = self.ledger.preceding(entry.position);
                            return self.last_message_through(before, subscription, reply, ctx);
                        }
                        // Restart the search once the log has been scanned, before the first transaction that is open
                        // then.
                        Visibility::Open | Visibility::Unknown => {
                            let query = DeferredQuery::LastMessage(LastMessageQuery { subscription, reply });
                            return self.follow(Followers::transactions, ctx, |one, topic, ctx| {
                                one.defer(query, entry.position, topic, ctx)
                            });
                        }
                    }
                }
                let facts = entry.as_ref().map(|entry| entry.facts);
                let batch_index = facts.filter(|facts| facts.is_batch).map(|facts| facts.messages);
                let cursor =
                    subscription.and_then(|name| self.consuming.subscriptions.get(&name)).map(|found| found.cursor);
                let answer = LastMessageId {
                    position: entry.map_or(Position::EARLIEST, |entry| client_position(entry.position)),
                    batch_index: batch_index.and_then(|count| i32::try_from(count).ok()).map_or(-1, |count| count - 1),
                    partition: self.partition,
                    mark_delete: cursor
                        .and_then(|cursor| self.ledger.mark_delete(cursor))
                        .unwrap_or(Position::EARLIEST),
                };
                drop(reply.send(Ok(answer)));
            }
        }
    }

    /// Replies with the position of the first entry published at or after `at_ms`, or with the next position to be
    /// written if there is none.
    pub(super) fn find_published(&mut self, at_ms: u64, reply: Reply<Position>, ctx: &mut ShardContext<'_>) {
        let token = self.token(PendingOperation::Find(TimeSearch::Position { at_ms, reply }));
        self.ledger.find_published(at_ms, Position::EARLIEST, token, ctx.effects);
    }

    /// Scans up to `max_entries` entries of the subscription's backlog, starting at `from`.
    pub(super) fn scan(
        &mut self,
        name: &Arc<str>,
        from: Position,
        max_entries: u64,
        reply: Reply<Scanned>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(subscription) = self.consuming.subscriptions.get(name) else { return };
        let cursor = subscription.cursor;
        let token = self.token(PendingOperation::Scan { reply });
        self.ledger.scan(cursor, from, max_entries, token, ctx.effects);
    }

    pub(super) fn scanned(&mut self, token: u64, result: Result<Scanned, ReadError>) {
        let Some(PendingOperation::Scan { reply }) = self.waiting.remove(&token) else { return };
        drop(reply.send(result.map_err(|error| read_error(&error))));
    }

    /// Handles the result of a search of the log. If no entry is earlier there, the compacted ledger is searched too.
    pub(super) fn on_search_result(
        &mut self,
        token: u64,
        result: Result<Option<Position>, ReadError>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let (Ok(None), Some(PendingOperation::Find(find))) = (&result, self.waiting.get(&token))
            && let Some(at_ms) = find.time_to_find_in_compacted()
            && self.followers.compaction.has_ledger()
        {
            let (reply, entries) = tokio::sync::oneshot::channel();
            trimmed_entries(self, None, reply, ctx);
            return ctx.background_tasks.push(BackgroundTask::Find(FindTrimmed { token, at_ms, entries }));
        }
        let found = result.map(|last| TimeBoundary { last, next_trimmed: None });
        TimeSearch::finish(self, token, found.map_err(|error| read_error(&error)), ctx);
    }
}

/// The purpose of a search by time. `at_ms` is a publish time, in Unix milliseconds.
pub(super) enum TimeSearch {
    Position {
        at_ms: u64,
        reply: Reply<Position>,
    },
    Seek {
        at_ms: u64,
        name: Arc<str>,
        reply: Reply<()>,
    },
    /// A consumer that asked to start at a time in the past.
    Join {
        at_ms: u64,
        request: Box<crate::consuming::NewConsumer>,
        reply: Reply<crate::consuming::ConsumerHandle>,
    },
    Expire {
        name: Arc<str>,
        reason: Reason,
        reply: Reply<()>,
    },
}

impl TimeSearch {
    /// Answers the search that waits under this token.
    pub(super) fn finish(
        topic: &mut Topic,
        token: u64,
        found: Result<TimeBoundary, BrokerError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(PendingOperation::Find(find)) = topic.waiting.remove(&token) else { return };
        let last = |found: TimeBoundary| found.last;
        match find {
            TimeSearch::Position { reply, .. } => {
                let first = |TimeBoundary { last, next_trimmed }| {
                    let in_log = last.map_or(topic.ledger.start(), Position::next_entry);
                    next_trimmed.unwrap_or_else(|| topic.ledger.at_or_after(in_log))
                };
                drop(reply.send(found.map(first)));
            }
            TimeSearch::Seek { name, reply, .. } => match found.map(last) {
                // If no entry is earlier, seek to the start of the topic.
                Ok(last) => topic.reset(&name, last.map_or(Position::EARLIEST, Position::next_entry), None, reply, ctx),
                Err(error) => drop(reply.send(Err(error))),
            },
            TimeSearch::Join { request, reply, .. } => topic.on_rollback_found(request, reply, found.map(last), ctx),
            TimeSearch::Expire { name, reason, reply } => {
                topic.expire_found(&name, found.map(last), reason, reply, ctx)
            }
        }
    }

    fn time_to_find_in_compacted(&self) -> Option<u64> {
        match self {
            // A rewind needs no read of that ledger, and an expiry covers it with the first entry of the log.
            TimeSearch::Seek { at_ms: 0, .. } | TimeSearch::Expire { .. } => None,
            TimeSearch::Position { at_ms, .. } | TimeSearch::Seek { at_ms, .. } | TimeSearch::Join { at_ms, .. } => {
                Some(*at_ms)
            }
        }
    }
}

/// Replies with the entries that only the compacted ledger has, once that is open.
pub(super) fn trimmed_entries(
    topic: &mut Topic,
    subscription: Option<String>,
    reply: Reply<Option<TrimmedEntries>>,
    ctx: &mut ShardContext<'_>,
) {
    if !topic.followers.compaction.has_ledger() {
        return drop(reply.send(Ok(None)));
    }
    let query = CountedQuery::Trimmed { subscription, reply };
    topic.follow(Followers::compaction, ctx, |one, topic, ctx| one.count_for(query, topic, ctx));
}

pub(super) fn read_error(error: &ReadError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, ErrorChain(error).to_string())
}

/// The error for a subscription that does not exist.
pub(super) fn no_subscription(name: &str, topic: &str) -> BrokerError {
    BrokerError::new(BrokerErrorKind::SubscriptionNotFound, format!("Subscription {name} not found for topic {topic}"))
}
