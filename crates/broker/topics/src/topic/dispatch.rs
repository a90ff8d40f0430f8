//! Dispatch: reads entries from the managed ledger and hands them to the subscriptions.

use std::borrow::Cow;
use std::num::NonZeroU64;

use ledger::ErrorChain;
use managed_ledger::{Ack, Entry, Position, Read, ReadError, ReadLimit};
use tenant_budget::Purpose;

use super::delayed::IndexCursor;
use super::followers::compaction::{Compaction, Source};
use super::followers::transactions::{TransactionBuffer, Visibility};
use super::followers::{Follower, Followers};
use super::pending_acks::Dispatchable;
use super::subscriptions::Consuming;
use super::traced::TopicTraces;
use super::{ShardContext, Topic, TopicLog, waiting};
use crate::background_tasks::BackgroundTask;
use crate::background_tasks::delayed::DelayTask;
use crate::subscription::{Deliverable, ReadKind, Subscription};

impl Topic {
    /// Sends everything that can be sent. Called once at the end of a loop iteration in which the topic changed.
    pub(crate) fn dispatch(&mut self, ctx: &mut ShardContext<'_>) {
        self.dirty = false;
        if self.followers.transactions.is_tracking() {
            self.follow(Followers::transactions, ctx, Follower::advance);
        }
        let mut indexed = Vec::new();
        for subscription in self.consuming.subscriptions.values_mut() {
            let before = subscription.counters.messages_out;
            subscription.release_postponed(ctx.now.agreed_ms());
            subscription.charge_attempts(|| ctx.env.client_memory.account(self.name.tenant(), Purpose::Stored));
            if subscription.delays.is_some() {
                subscription.discard_unwanted_delays();
                step_over_delayed(subscription, &self.ledger);
                subscription.release_due(ctx.now.agreed_ms(), &IndexCursor(&self.ledger, subscription.cursor), ctx.out);
            }
            dispatch(subscription, &mut self.ledger, &mut self.followers, &mut self.traces, ctx);
            if subscription.delays.is_some() {
                subscription.plan_release(ctx.out);
                indexed.push(subscription.name.clone());
            }
            if subscription.reading.is_some() {
                self.consuming.readers.entry(subscription.reader).or_insert_with(|| subscription.name.clone());
            }
            if let TopicLog::NonPersistent(log) = &self.ledger {
                let taken = subscription.counters.messages_out - before;
                subscription.discard_read_entries(log.messages().saturating_sub(taken));
            }
        }
        // This comes after the subscriptions, which may have found a transactional entry.
        if self.followers.are_tailing() {
            self.tell_followers(ctx, Follower::advance);
        }
        if self.fetching.is_some() {
            self.advance_fetching(ctx);
        }
        if let TopicLog::NonPersistent(log) = &mut self.ledger {
            log.clear();
        }
        indexed.iter().for_each(|name| self.start_index_jobs(name, ctx));
        self.request_delay_timer(ctx);
        self.request_timer(self.throttling.dispatch_due_ms(&self.consuming, ctx));
        self.notify_end_of_topic(ctx);
    }

    /// Whether a subscription waits for a read.
    pub(crate) fn is_reading(&self) -> bool {
        self.consuming.subscriptions.values().any(|subscription| subscription.reading.is_some())
    }

    /// Handles the result of an asynchronous read.
    pub(super) fn entries_read(
        &mut self,
        reader: u64,
        from: Position,
        result: Result<Vec<Entry>, ReadError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(subscription) = self.consuming.reader(reader) else {
            return;
        };
        // Any other result belongs to a read from before a rewind.
        let Some((expected, kind)) = subscription.reading.filter(|(expected, _)| *expected == from) else { return };
        subscription.reading = None;
        match result {
            Ok(entries) => {
                subscription.retries.succeeded(kind);
                subscription.unreadable.take_if(|at| entries.iter().any(|entry| entry.position == *at));
                let (transactions, traces) = (&mut self.followers.transactions, &mut self.traces);
                traces.read_since_us = NonZeroU64::new(subscription.reading_since_us);
                deliver(subscription, &mut self.ledger, transactions, traces, (expected, kind), entries, ctx);
                traces.read_since_us = None;
                self.dirty = true;
            }
            // The source has trimmed the entry, so the next read starts after it.
            Err(_) if self.ledger.is_shadow() && !self.ledger.contains(from) => {
                subscription.retries.failed(kind, ctx.now.monotonic_ms);
            }
            Err(error) => {
                let resume_at = self.ledger.skip_lost(ctx.now, subscription.cursor, from, &error, ctx.effects);
                let (topic, name) = (&self.name, &subscription.name);
                match resume_at {
                    Some(resume_at) => {
                        tracing::error!(%topic, subscription = %name, position = %from, error = %ErrorChain(&error),
                            "entries are lost; the subscription skips them (autoSkipNonRecoverableData)");
                        subscription.skip_range(kind, from, resume_at);
                        self.dirty = true;
                        return;
                    }
                    None if error.lost().is_some() => {
                        subscription.unreadable = Some(from);
                        let command = skip_instruction(&self.ledger, subscription, topic.as_str(), from);
                        tracing::error!(%topic, subscription = %name, position = %from, error = %ErrorChain(&error),
                            "an entry cannot be read, and the subscription stops before it: {command}");
                        waiting::read_failed(topic, subscription, &error, Some(command), ctx);
                    }
                    None => {
                        tracing::warn!(%topic, subscription = %name, position = %from, error = %ErrorChain(&error), "cannot read entries for the subscription, trying again");
                        waiting::read_failed(topic, subscription, &error, None, ctx);
                    }
                }
                subscription.retries.failed(kind, ctx.now.monotonic_ms);
            }
        }
    }
}

impl Consuming {
    /// Retries the failed reads whose backoff has elapsed. Returns whether there are any.
    pub(super) fn retry_reads(&mut self, now_ms: u64) -> bool {
        self.subscriptions.values_mut().fold(false, |any, subscription| subscription.retries.resume_due(now_ms) | any)
    }
}

/// For throttling, a subscription with at least this many unacknowledged entries counts as having a backlog.
const BACKLOG_ENTRIES: u64 = 1000;

fn dispatch(
    subscription: &mut Subscription,
    ledger: &mut TopicLog,
    followers: &mut Followers,
    traces: &mut TopicTraces,
    ctx: &mut ShardContext<'_>,
) {
    let compaction: &Compaction = &followers.compaction;
    let max_bytes = ctx.env.config.dispatcher_max_read_bytes;
    if let Some(throttle) = &mut subscription.throttle {
        throttle.is_suspended = !ctx.env.config.rates.dispatch_without_backlog
            && ledger.backlog_entries(subscription.cursor) < BACKLOG_ENTRIES;
        if throttle.throttled_until(ctx.time()).is_some() {
            return;
        }
    }
    while let Some(request) = subscription.next_read(ctx.out) {
        if request.kind == ReadKind::Next
            && let Source::Later = compaction.source(subscription, &request, ledger, ctx)
        {
            return;
        }
        if subscription.has_trimmed_backlog()
            && let Source::Later = compaction.shared_source(subscription, &request, ctx)
        {
            return;
        }
        let cursor = subscription.cursor;
        let (from, scattered) = match request.kind {
            ReadKind::Next => (subscription.next_to_read(request.from, |from| ledger.next_unacked(cursor, from)), None),
            ReadKind::Replay => (request.from, subscription.scattered_positions(request.from, ctx.out)),
        };
        let max_entries = scattered.as_ref().map_or(subscription.entries_to_read(request), Vec::len);
        let mut limit = ReadLimit { max_entries, max_bytes };
        if let Some(throttle) = &subscription.throttle {
            limit = throttle.cap_read(ctx.time(), limit);
        }
        if let Some((mut positions, log)) = scattered.zip(ledger.managed()) {
            positions.truncate(limit.max_entries);
            let locations = log.locations(positions.iter().map(|position| position.ledger));
            let gather =
                DelayTask::Gather { reader: subscription.reader, locations, positions, max_bytes: limit.max_bytes };
            ctx.background_tasks.push(BackgroundTask::Delays(Box::new(gather)));
            subscription.reading = Some((from, ReadKind::Replay));
            subscription.reading_since_us = ctx.now.monotonic_us;
            return;
        }
        match ledger.read(subscription.reader, from, limit, ctx.effects) {
            Read::Ready(entries) => {
                let transactions = &mut followers.transactions;
                let goes_on = deliver(subscription, ledger, transactions, traces, (from, request.kind), entries, ctx);
                step_over_delayed(subscription, ledger);
                if !goes_on {
                    return;
                }
            }
            Read::Pending => {
                subscription.reading = Some((ledger.at_or_after(from), request.kind));
                subscription.reading_since_us = ctx.now.monotonic_us;
                return;
            }
            Read::AtEnd => match request.kind {
                ReadKind::Next if subscription.choose_by_priority(request.entries) => {}
                ReadKind::Next => return,
                // No entry from this position on exists any more.
                ReadKind::Replay => subscription.forget_replay(from, Position::LATEST),
            },
        }
    }
}

fn step_over_delayed(subscription: &mut Subscription, ledger: &TopicLog) {
    if subscription.delays.is_some() {
        subscription.step_over_delayed(ledger.last_confirmed(), &IndexCursor(ledger, subscription.cursor));
    }
}

/// The instruction that tells an operator how to skip a lost entry.
fn skip_instruction(ledger: &TopicLog, subscription: &Subscription, topic: &str, lost: Position) -> String {
    let is_first = ledger.next_unacked(subscription.cursor, Position::EARLIEST) == lost;
    let when = if is_first { "" } else { ", once all before it is acknowledged," };
    let [subscription, topic] = [&*subscription.name, topic].map(shell_word);
    format!("step over it{when} with `hulse admin topics skip --count 1 --subscription {subscription} {topic}`")
}

/// Quotes client-controlled text as one shell word, because operators paste the command.
fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "_-./:@%+=,".contains(char);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into();
    }
    if !text.contains(char::is_control) {
        return format!("'{}'", text.replace('\'', r"'\''")).into();
    }
    let escaped = text.bytes().map(|byte| match byte {
        b' '..=b'~' if byte != b'\'' && byte != b'\\' => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    });
    format!("$'{}'", escaped.collect::<String>()).into()
}

/// Dispatches entries that were read. Returns false if dispatch stopped early, for example because consumers are full
/// or the subscription is throttled; the remaining entries are read again later.
fn deliver(
    subscription: &mut Subscription,
    ledger: &mut TopicLog,
    transactions: &mut TransactionBuffer,
    traces: &mut TopicTraces,
    (from, kind): (Position, ReadKind),
    entries: Vec<Entry>,
    ctx: &mut ShardContext<'_>,
) -> bool {
    subscription.begin_batch();
    if let (ReadKind::Replay, Some(first)) = (kind, entries.first()) {
        // Replay entries that no longer exist have been trimmed, so they were acknowledged.
        subscription.forget_replay(from, first.position);
    }
    for entry in entries {
        let position = entry.position;
        if !subscription.wants(kind, position) {
            continue;
        }
        if ledger.is_acked(subscription.cursor, position)
            || kind == ReadKind::Next && subscription.skips_delayed(position)
        {
            subscription.skip(kind, position);
            continue;
        }
        if entry.facts.is_transactional
            && !entry.facts.is_marker
            && ledger.managed().is_some()
            && !subscription.consumers().read_uncommitted()
        {
            match transactions.visibility(ledger, &entry) {
                Visibility::Committed => {}
                Visibility::Aborted => {
                    ack_and_skip(subscription, ledger, kind, position, ctx);
                    continue;
                }
                Visibility::Open | Visibility::Unknown => {
                    subscription.retries.pause_for_transaction(kind, ctx.now.monotonic_ms);
                    return false;
                }
            }
        }
        if !deliver_entry(subscription, ledger, traces, kind, entry, ctx) {
            return false;
        }
    }
    true
}

/// Dispatches one unacknowledged entry. Returns false if dispatch must stop, for example because consumers are full or
/// the subscription is now throttled.
pub(super) fn deliver_entry(
    subscription: &mut Subscription,
    ledger: &mut TopicLog,
    traces: &mut TopicTraces,
    kind: ReadKind,
    entry: Entry,
    ctx: &mut ShardContext<'_>,
) -> bool {
    let position = entry.position;
    let facts = entry.facts;
    if facts.is_marker {
        ack_and_skip(subscription, ledger, kind, position, ctx);
        return true;
    }
    let ack_set = ledger.ack_set(subscription.cursor, position);
    let ack_set = match subscription
        .pending_acks
        .as_ref()
        .map_or(Dispatchable::All, |pending_acks| pending_acks.dispatchable(position, ack_set))
    {
        Dispatchable::All => ack_set.map(Box::from),
        Dispatchable::Some(left) => Some(left),
        Dispatchable::Nothing => {
            subscription.withhold(kind, position, ledger.key_hash(&entry));
            return true;
        }
        Dispatchable::NotYet => {
            subscription.retries.pause_for_transaction(kind, ctx.now.monotonic_ms);
            return false;
        }
    };
    let deliverable = Deliverable {
        position,
        first_index: entry.indexes().map(|indexes| indexes.start),
        messages: ack_set.as_deref().map_or(facts.messages, count_unacked).max(1),
        ack_set,
        key_hash: if subscription.needs_keys() || facts.deliver_at_ms.is_some() { ledger.key_hash(&entry) } else { 0 },
        payload: if subscription.sends_entry_metadata { entry.data.clone() } else { entry.payload() },
        chunk: facts.chunk,
        deliver_at_ms: facts.deliver_at_ms,
    };
    let (messages_before, bytes_before) = (subscription.counters.messages_out, subscription.counters.bytes_out);
    if !subscription.deliver(kind, deliverable, ctx.now, ctx.out) {
        return false;
    }
    // An entry that is delayed or set aside has not been sent.
    if subscription.counters.messages_out > messages_before
        && let Some(subject) = traces.select(&entry, ctx)
    {
        traces.dispatched(subject, subscription, ctx);
    }
    let Some(throttle) = &mut subscription.throttle else { return true };
    let messages = subscription.counters.messages_out - messages_before;
    let counted = if ctx.env.config.rates.dispatch_counts_batches { messages.min(1) } else { messages };
    throttle.charge(ctx.time(), ctx.env.shard, counted, subscription.counters.bytes_out - bytes_before);
    throttle.throttled_until(ctx.time()).is_none()
}

/// Acknowledges and skips an entry that no consumer may see.
fn ack_and_skip(
    subscription: &mut Subscription,
    ledger: &mut TopicLog,
    kind: ReadKind,
    position: Position,
    ctx: &mut ShardContext<'_>,
) {
    let ack = Ack::Individual { position, remaining: Vec::new() };
    ledger.ack(ctx.now, subscription.cursor, &ack, None, ctx.effects);
    subscription.skip(kind, position);
}

/// Counts the set bits of an ack set, which are the batch's unacknowledged messages.
pub(super) fn count_unacked(words: &[i64]) -> u32 {
    words.iter().map(|word| word.count_ones()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_suggested_commands_are_shell_quoted() {
        for (name, word) in [
            ("persistent://public/default/a-b_c", "persistent://public/default/a-b_c"),
            ("", "''"),
            ("x; rm -rf ~ #", "'x; rm -rf ~ #'"),
            ("it's", r"'it'\''s'"),
            ("über `id`", "'über `id`'"),
            ("a\nERROR 'b'", r"$'a\x0aERROR \x27b\x27'"),
        ] {
            assert_eq!(shell_word(name), word);
        }
    }
}
