//! Read-only queries on stored entries: the last message id, a single entry, the position for a publish time, and the
//! contents of a backlog.
//!
//! They do not affect consumers and move no cursor.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::Chain;
use managed_ledger::{CursorId, Entry, Position, Read, ReadError, ReadLimit, Scanned};

use super::followers::transactions::{Asking, Fate, fate};
use super::owners::Owner;
use super::quota_checks::FirstLook;
use super::subscriptions::Waiting;
use super::{Topic, Turn, shown};
use crate::consuming::LastMessageId;
use crate::mailbox::{EntryChoice, Reply, Unacked};

/// The purpose of a read that is not for dispatch.
pub(super) enum Look {
    /// Reads the last entry to count its messages. `subscription` is set if a consumer is asking.
    LastMessage {
        subscription: Option<Arc<str>>,
        reply: Reply<LastMessageId>,
    },
    Entry {
        reply: Reply<Option<Entry>>,
    },
    /// Reads the first entry of the backlog to find its age.
    First(FirstLook),
    /// Reads a range of entries and returns those that the cursor has not acknowledged.
    Unacked {
        cursor: CursorId,
        reply: Reply<Vec<Unacked>>,
    },
}

/// The size limit of one read of a backlog.
const BACKLOG_PART: ReadLimit = ReadLimit { max_entries: 1000, max_bytes: 1 << 20 };

impl Topic {
    /// Replies with the id of the last message that consumers can receive. Broker markers do not count.
    pub(super) fn last_message_id(
        &mut self,
        subscription: Option<Arc<str>>,
        reply: Reply<LastMessageId>,
        turn: &mut Turn<'_>,
    ) {
        if !self.knows_recent_transactions(turn) {
            return self.wait_for_transactions(Asking::LastMessage { subscription, reply }, Position::LATEST, turn);
        }
        self.last_message_through(self.last_possible_message(), subscription, reply, turn);
    }

    /// Searches backwards from `last` for a message that consumers can receive. It loops instead of recursing because
    /// any number of entries may be aborted.
    fn last_message_through(
        &mut self,
        mut last: Position,
        subscription: Option<Arc<str>>,
        mut reply: Reply<LastMessageId>,
        turn: &mut Turn<'_>,
    ) {
        let reader = self.tokens.next(Owner::Looks);
        loop {
            if let Some(name) = &subscription {
                let Some(unanswered) = self.last_compacted(name, last, reply) else { return };
                reply = unanswered;
            }
            let limit = ReadLimit { max_entries: 1, max_bytes: 1 };
            let entry = match self.ledger.contains(last).then(|| self.ledger.read(reader, last, limit, turn.effects)) {
                Some(Read::Ready(entries)) => entries.into_iter().next(),
                Some(Read::Pending) => {
                    return drop(self.looks.insert(reader, Look::LastMessage { subscription, reply }));
                }
                Some(Read::AtEnd) | None => None,
            };
            self.ledger.forget_reader(reader);
            if entry.as_ref().is_none_or(|entry| self.fate_of_last(entry) != Fate::Aborted) {
                return self.seen(Look::LastMessage { subscription, reply }, entry.into_iter().collect(), turn);
            }
            last = self.ledger.preceding(last);
        }
    }

    fn fate_of_last(&mut self, entry: &Entry) -> Fate {
        match entry.facts {
            facts if facts.is_marker => Fate::Aborted,
            facts if facts.is_transactional => {
                let is_known = self.followers.transactions.as_ref().is_some_and(|known| known.reaches(entry.position));
                if !is_known {
                    // Each step back rescans everything after it, so step back a whole ledger.
                    self.know_transactions_from(Position::new(entry.position.ledger.0, 0));
                }
                fate(&mut self.followers.transactions, &self.ledger, entry)
            }
            _ => Fate::Committed,
        }
    }

    /// Reads one entry; `None` if it is not there.
    pub(super) fn entry(&mut self, which: EntryChoice, reply: Reply<Option<Entry>>, turn: &mut Turn<'_>) {
        let position = match which {
            EntryChoice::At(position) => Some(position),
            EntryChoice::Nth(n) => self.ledger.nth(n),
            EntryChoice::NthFromEnd(n) => {
                let from_start = (self.ledger.stats().entries + 1).checked_sub(n);
                from_start.and_then(|n| self.ledger.nth(n))
            }
        };
        self.look(position.unwrap_or(Position::LATEST), Look::Entry { reply }, turn);
    }

    /// The `n`th entry that the subscription has not acknowledged, counted from 1.
    pub(super) fn peek(&mut self, name: &Arc<str>, n: u64, reply: Reply<Option<Entry>>, turn: &mut Turn<'_>) {
        let cursor = self.consuming.subscriptions.get(name).map(|subscription| subscription.cursor);
        let position = cursor.and_then(|cursor| self.ledger.nth_unacked(cursor, n));
        self.look(position.unwrap_or(Position::LATEST), Look::Entry { reply }, turn);
    }

    /// Replies with the next unacknowledged entries at or after `from`; empty at the end of the topic.
    pub(super) fn unacked(&mut self, name: &str, from: Position, reply: Reply<Vec<Unacked>>, turn: &mut Turn<'_>) {
        let Some(cursor) = self.consuming.subscriptions.get(name).map(|subscription| subscription.cursor) else {
            return;
        };
        self.look(self.ledger.next_unacked(cursor, from), Look::Unacked { cursor, reply }, turn);
    }

    pub(super) fn look(&mut self, position: Position, look: Look, turn: &mut Turn<'_>) {
        if !self.ledger.contains(position) {
            return self.seen(look, Vec::new(), turn);
        }
        let reader = self.tokens.next(Owner::Looks);
        let limit =
            if let Look::Unacked { .. } = look { BACKLOG_PART } else { ReadLimit { max_entries: 1, max_bytes: 1 } };
        match self.ledger.read(reader, position, limit, turn.effects) {
            Read::Ready(entries) => {
                self.ledger.forget_reader(reader);
                self.seen(look, entries, turn);
            }
            Read::Pending => drop(self.looks.insert(reader, look)),
            Read::AtEnd => {
                self.ledger.forget_reader(reader);
                self.seen(look, Vec::new(), turn);
            }
        }
    }

    /// Handles the result of a peek's asynchronous read.
    pub(super) fn looked(
        &mut self,
        reader: u64,
        from: Position,
        result: Result<Vec<Entry>, ReadError>,
        turn: &mut Turn<'_>,
    ) {
        let Some(look) = self.looks.remove(&reader) else { return };
        self.ledger.forget_reader(reader);
        match result {
            Ok(entries) => self.seen(look, entries, turn),
            Err(error) => {
                let is_passed_over = self.ledger.passes_over(&error);
                let error = read_error(&error);
                match look {
                    // The entry is lost and no consumer will receive it.
                    Look::LastMessage { .. } if is_passed_over => self.look(self.ledger.preceding(from), look, turn),
                    Look::First(look) => {
                        tracing::warn!(topic = %self.name, %error, "cannot read the first message of the backlog to determine its age");
                        self.first_message_read(look, None, turn);
                    }
                    Look::LastMessage { reply, .. } => drop(reply.send(Err(error))),
                    Look::Entry { reply } => drop(reply.send(Err(error))),
                    Look::Unacked { reply, .. } => drop(reply.send(Err(error))),
                }
            }
        }
    }

    fn seen(&mut self, look: Look, entries: Vec<Entry>, turn: &mut Turn<'_>) {
        let mut entries = entries.into_iter();
        match look {
            Look::Entry { reply } => drop(reply.send(Ok(entries.next()))),
            Look::First(look) => self.first_message_read(look, entries.next().as_ref(), turn),
            Look::Unacked { cursor, reply } if self.ledger.mark_delete(cursor).is_none() => {
                let message = format!("a subscription of topic {} was deleted while it was read", self.name);
                drop(reply.send(Err(BrokerError::new(BrokerErrorKind::SubscriptionNotFound, message))));
            }
            Look::Unacked { cursor, reply } => {
                let behind = entries.as_slice().last().map(|last| last.position.next_entry());
                let unacked = entries.filter(|entry| !self.ledger.is_acked(cursor, entry.position));
                let with_bits = |entry: Entry| Unacked {
                    remaining: self.ledger.ack_set(cursor, entry.position).map(<[i64]>::to_vec),
                    entry,
                };
                match (unacked.map(with_bits).collect::<Vec<_>>(), behind) {
                    // All were acknowledged during the read. An empty reply would signal the end, so read on.
                    (none, Some(behind)) if none.is_empty() => {
                        self.look(self.ledger.next_unacked(cursor, behind), Look::Unacked { cursor, reply }, turn);
                    }
                    (unacked, _) => drop(reply.send(Ok(unacked))),
                }
            }
            Look::LastMessage { subscription, reply } => {
                let entry = entries.next();
                if let Some(entry) = &entry {
                    match self.fate_of_last(entry) {
                        Fate::Committed => {}
                        Fate::Aborted => {
                            let before = self.ledger.preceding(entry.position);
                            return self.last_message_through(before, subscription, reply, turn);
                        }
                        // Restart the search once the log has been scanned, before the first transaction that is open
                        // then.
                        Fate::Open | Fate::Unknown => {
                            let asking = Asking::LastMessage { subscription, reply };
                            return self.wait_for_transactions(asking, entry.position, turn);
                        }
                    }
                }
                let facts = entry.as_ref().map(|entry| entry.facts);
                let batch_index = facts.filter(|facts| facts.is_batch).map(|facts| facts.messages);
                let cursor =
                    subscription.and_then(|name| self.consuming.subscriptions.get(&name)).map(|found| found.cursor);
                let answer = LastMessageId {
                    position: entry.map_or(Position::EARLIEST, |entry| shown(entry.position)),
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
    pub(super) fn find_published(&mut self, at_ms: u64, reply: Reply<Position>, turn: &mut Turn<'_>) {
        let token = self.token(Waiting::Find(Find::Position { reply }));
        self.ledger.find_published(at_ms, Position::EARLIEST, token, turn.effects);
    }

    /// Scans up to `max_entries` entries of the subscription's backlog, starting at `from`.
    pub(super) fn scan(
        &mut self,
        name: &Arc<str>,
        from: Position,
        max_entries: u64,
        reply: Reply<Scanned>,
        turn: &mut Turn<'_>,
    ) {
        let Some(subscription) = self.consuming.subscriptions.get(name) else { return };
        let cursor = subscription.cursor;
        let token = self.token(Waiting::Scan { reply });
        self.ledger.scan(cursor, from, max_entries, token, turn.effects);
    }

    pub(super) fn scanned(&mut self, token: u64, result: Result<Scanned, ReadError>) {
        let Some(Waiting::Scan { reply }) = self.waiting.remove(&token) else { return };
        drop(reply.send(result.map_err(|error| read_error(&error))));
    }

    pub(super) fn found(&mut self, token: u64, result: Result<Option<Position>, ReadError>, turn: &mut Turn<'_>) {
        let Some(Waiting::Find(find)) = self.waiting.remove(&token) else { return };
        match find {
            Find::Position { reply } => {
                let first = |last: Option<Position>| match last {
                    Some(last) => self.ledger.at_or_after(last.next_entry()),
                    None => self.ledger.at_or_after(self.ledger.start()),
                };
                drop(reply.send(result.map(first).map_err(|error| read_error(&error))));
            }
            Find::Seek { name, reply } => match result {
                // If no entry is earlier, seek to the start of the topic.
                Ok(last) => self.reset(&name, last.map_or(Position::EARLIEST, Position::next_entry), None, reply, turn),
                Err(error) => drop(reply.send(Err(read_error(&error)))),
            },
            Find::Join { request, reply } => self.begin_at(request, reply, result, turn),
            Find::Expire { name, reply } => self.expire_found(&name, result, reply, turn),
        }
    }
}

/// The purpose of a search by publish time.
pub(super) enum Find {
    Position {
        reply: Reply<Position>,
    },
    Seek {
        name: Arc<str>,
        reply: Reply<()>,
    },
    /// A consumer that asked to start at a time in the past.
    Join {
        request: Box<crate::consuming::NewConsumer>,
        reply: Reply<crate::consuming::ConsumerHandle>,
    },
    Expire {
        name: Arc<str>,
        reply: Reply<()>,
    },
}

pub(super) fn read_error(error: &ReadError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, Chain(error).to_string())
}

/// The error for a subscription that does not exist.
pub(super) fn no_subscription(name: &str, topic: &str) -> BrokerError {
    BrokerError::new(BrokerErrorKind::SubscriptionNotFound, format!("Subscription {name} not found for topic {topic}"))
}
