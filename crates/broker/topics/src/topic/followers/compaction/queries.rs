//! Requests whose answer depends on the compacted ledger: statistics, the entries before the log, and skipping messages
//! of a trimmed backlog.
//!
//! They wait while that ledger is being opened. Only the ledger knows how many messages a trimmed backlog has, so a
//! background task counts them.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::Position;

use super::trimmed::Count;
use super::{CompactedLedgerState, Compaction};
use crate::TrimmedEntries;
use crate::background_tasks::BackgroundTask;
use crate::background_tasks::compacted::{CompactedError, CountCompacted, Counted, CountedBacklog};
use crate::mailbox::Reply;
use crate::topic::ShardContext;
use crate::topic::followers::{FollowedTopic, Request};
use crate::topic::peeks::no_subscription;
use crate::topic::stats::StatsQuery;

/// What to do once the trimmed backlogs are counted.
pub(crate) enum CountedQuery {
    /// Nothing: the count keeps the metrics up to date.
    Refresh,
    Stats(StatsQuery),
    /// Acknowledge the first `entries` entries of a subscription that has a trimmed backlog.
    Skip {
        subscription: Arc<str>,
        entries: u64,
        reply: Reply<()>,
    },
    /// See [`crate::TopicRequest::Trimmed`]. It needs no count.
    Trimmed {
        subscription: Option<String>,
        reply: Reply<Option<TrimmedEntries>>,
    },
}

impl Compaction {
    /// Counts the trimmed backlogs that `query` needs, and then has the topic answer it.
    pub(in crate::topic) fn count_for(
        &mut self,
        query: CountedQuery,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let compacted = match &self.latest {
            CompactedLedgerState::Opening(_) => return self.waiting_counts.push(query),
            CompactedLedgerState::Unreadable { error, .. } => return self.finish(query, Err(error.clone()), topic),
            CompactedLedgerState::Open(compacted) => Some(compacted.clone()),
            CompactedLedgerState::None => None,
        };
        let ledger = self.latest_ledger();
        let mut backlogs = Vec::new();
        for subscription in topic.consuming.subscriptions.values() {
            let Some(backlog) = &subscription.trimmed else { continue };
            let revision = match &query {
                CountedQuery::Skip { subscription: name, .. } => (*name == subscription.name).then_some(0),
                CountedQuery::Refresh | CountedQuery::Stats(_) => backlog.revision_to_count(ledger),
                CountedQuery::Trimmed { .. } => None,
            };
            backlogs.extend(revision.map(|revision| CountedBacklog {
                subscription: subscription.name.clone(),
                cursor: subscription.cursor,
                of: (revision, ledger),
                ranges: backlog.stored_ranges(),
            }));
        }
        if backlogs.is_empty() {
            return self.finish(query, Ok(Counted::default()), topic);
        }
        let limit = if let CountedQuery::Skip { entries, .. } = query { entries } else { u64::MAX };
        ctx.background_tasks.push(BackgroundTask::Count(Box::new(CountCompacted {
            compacted,
            backlogs,
            limit,
            query,
        })));
    }

    /// Handles the result of a count.
    pub(super) fn on_count(
        &mut self,
        task: CountCompacted,
        result: Result<Vec<Counted>, CompactedError>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let counts = match result {
            Ok(counts) => counts,
            Err(error) => {
                let error = ErrorChain(&error).to_string();
                tracing::warn!(topic = %topic.name, error, "cannot count the backlog in the compacted topic, trying again");
                self.count_backoff.failed(ctx.now.monotonic_ms);
                return self.finish(task.query, Err(error), topic);
            }
        };
        self.count_backoff = Default::default();
        // A count for skipping stops early.
        let complete = task.backlogs.iter().zip(&counts).filter(|_| !matches!(task.query, CountedQuery::Skip { .. }));
        for (counted, Counted { entries, bytes, .. }) in complete {
            if let Some(subscription) = topic.consuming.subscriptions.get_mut(&counted.subscription)
                && subscription.cursor == counted.cursor
                && let Some(backlog) = &mut subscription.trimmed
                && backlog.counted(Count { of: counted.of, entries: *entries, bytes: *bytes })
            {
                backlog.store(counted.cursor, None, topic.log, ctx);
                // The subscription may have reached the end of a terminated topic.
                *topic.dirty = true;
            }
        }
        self.finish(task.query, Ok(counts.first().copied().unwrap_or_default()), topic);
    }

    fn finish(&mut self, query: CountedQuery, counted: Result<Counted, String>, topic: &mut FollowedTopic<'_>) {
        match (query, counted) {
            (CountedQuery::Refresh, _) => self.is_refreshing = false,
            // After a failure the statistics show the last count.
            (CountedQuery::Stats(query), _) => topic.ask(Request::Stats(query)),
            (CountedQuery::Skip { reply, .. }, Err(error)) => drop(reply.send(Err(unreadable(topic, &error)))),
            (CountedQuery::Trimmed { reply, .. }, Err(error)) => drop(reply.send(Err(unreadable(topic, &error)))),
            (CountedQuery::Trimmed { subscription, reply }, Ok(_)) => {
                drop(reply.send(Ok(self.trimmed_entries(subscription.as_deref(), topic))));
            }
            (CountedQuery::Skip { subscription, entries, reply }, Ok(counted)) => {
                let Some(cursor) = topic.consuming.subscriptions.get(&subscription).map(|found| found.cursor) else {
                    return drop(reply.send(Err(no_subscription(&subscription, topic.name.as_str()))));
                };
                let in_log = || topic.log.nth_unacked(cursor, entries - counted.entries);
                let position = counted.at_limit.or_else(in_log).unwrap_or(topic.log.last_confirmed());
                topic.ask(Request::AcknowledgeThrough { subscription, position, reply });
            }
        }
    }

    fn trimmed_entries(&self, subscription: Option<&str>, topic: &FollowedTopic<'_>) -> Option<TrimmedEntries> {
        let compacted = self.readable_ledger()?.ok()??;
        let log_start = topic.log.start();
        let ranges = match subscription.filter(|name| topic.log.cursor_named(name).is_some()) {
            Some(name) => {
                let backlog = topic.consuming.subscriptions.get(name)?.trimmed.as_ref();
                backlog.filter(|backlog| backlog.is_pending())?.stored_ranges()
            }
            None => vec![Position::EARLIEST..log_start],
        };
        Some(TrimmedEntries { compacted, ranges, log_start, log_entries: topic.log.stats().entries })
    }
}

fn unreadable(topic: &FollowedTopic<'_>, error: &str) -> BrokerError {
    let message = format!("cannot read the compacted ledger of topic {}: {error}", topic.name);
    BrokerError::new(BrokerErrorKind::Persistence, message)
}
