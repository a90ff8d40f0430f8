//! Dispatch: reads entries from the managed ledger and hands them to the subscriptions.

use std::borrow::Cow;

use ledger::Chain;
use managed_ledger::{Ack, Entry, Position, Read, ReadError, ReadLimit};

use super::delayed::Acked;
use super::followers::Followers;
use super::followers::compaction::{Compaction, Source};
use super::followers::transactions::{Fate, Transactions, fate};
use super::pending_acks::Free;
use super::{Topic, TopicLog, Turn};
use crate::chores::Chore;
use crate::chores::delayed::DelayChore;
use crate::subscription::{Deliverable, ReadKind, Subscription};

impl Topic {
    /// Sends everything that can be sent. Called once at the end of a loop iteration in which the topic changed.
    pub(crate) fn dispatch(&mut self, turn: &mut Turn<'_>) {
        self.dirty = false;
        self.read_transactions(turn);
        let mut indexed = Vec::new();
        for subscription in self.consuming.subscriptions.values_mut() {
            let before = subscription.counters.messages_out;
            if subscription.delays.is_some() {
                subscription.discard_unwanted_delays();
                step_over_delayed(subscription, &self.ledger);
                subscription.release_due(turn.now.unix_ms, &Acked(&self.ledger, subscription.cursor), turn.out);
            }
            dispatch(subscription, &mut self.ledger, &mut self.followers, turn);
            if subscription.delays.is_some() {
                subscription.plan_release(turn.out);
                indexed.push(subscription.name.clone());
            }
            if subscription.reading.is_some() {
                self.consuming.readers.entry(subscription.reader).or_insert_with(|| subscription.name.clone());
            }
            if let TopicLog::Passing(passing) = &self.ledger {
                let taken = subscription.counters.messages_out - before;
                subscription.let_go(passing.messages().saturating_sub(taken));
            }
        }
        if let TopicLog::Passing(passing) = &mut self.ledger {
            passing.let_go();
        }
        indexed.iter().for_each(|name| self.serve_index(name, turn));
        // Dispatch may have found a transactional entry.
        self.read_transactions(turn);
        self.call_for_delayed(turn);
        self.call_for_rested(turn);
        self.tell_ends(turn);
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
        turn: &mut Turn<'_>,
    ) {
        let Some(subscription) = self.consuming.reader(reader) else {
            return;
        };
        // Any other result belongs to a read from before a rewind.
        let Some((expected, kind)) = subscription.reading.filter(|(expected, _)| *expected == from) else { return };
        subscription.reading = None;
        match result {
            Ok(entries) => {
                subscription.read_succeeded(kind);
                subscription.unreadable.take_if(|at| entries.iter().any(|entry| entry.position == *at));
                let transactions = &mut self.followers.transactions;
                deliver(subscription, &mut self.ledger, transactions, kind, expected, entries, turn);
                self.dirty = true;
            }
            Err(error) => {
                let behind = self.ledger.skip_lost(turn.now, subscription.cursor, from, &error, turn.effects);
                let (topic, name) = (&self.name, &subscription.name);
                match behind {
                    Some(behind) => {
                        tracing::error!(%topic, subscription = %name, position = %from, error = %Chain(&error),
                            "entries are lost; the subscription skips them (autoSkipNonRecoverableData)");
                        subscription.pass_over(kind, from, behind);
                        self.dirty = true;
                        return;
                    }
                    None if error.lost().is_some() => {
                        subscription.unreadable = Some(from);
                        let command = way_past(&self.ledger, subscription, topic.as_str(), from);
                        tracing::error!(%topic, subscription = %name, position = %from, error = %Chain(&error),
                            "an entry cannot be read, and the subscription stops before it: {command}");
                    }
                    None => {
                        tracing::warn!(%topic, subscription = %name, position = %from, error = %Chain(&error), "cannot read entries for the subscription, trying again");
                    }
                }
                subscription.read_failed(kind, turn.now.monotonic_ms);
            }
        }
    }

    /// Retries the failed reads whose backoff has elapsed.
    pub(super) fn retry_reads(&mut self, now_ms: u64) {
        for subscription in self.consuming.subscriptions.values_mut() {
            self.dirty |= subscription.retry_reads(now_ms);
        }
    }
}

/// For throttling, a subscription with at least this many unacknowledged entries counts as having a backlog.
const BACKLOG_ENTRIES: u64 = 1000;

fn dispatch(subscription: &mut Subscription, ledger: &mut TopicLog, followers: &mut Followers, turn: &mut Turn<'_>) {
    let compaction: &Compaction = &followers.compaction;
    let max_bytes = turn.env.config.dispatcher_max_read_bytes;
    if let Some(throttle) = &mut subscription.throttle {
        throttle.is_off = !turn.env.config.rates.dispatch_without_backlog
            && ledger.backlog_entries(subscription.cursor) < BACKLOG_ENTRIES;
        if throttle.rests_until(turn.time()).is_some() {
            return;
        }
    }
    while let Some(wish) = subscription.wish(turn.out) {
        if wish.kind == ReadKind::Next
            && let Source::Later = compaction.source(subscription, &wish, ledger, turn)
        {
            return;
        }
        let (from, scattered) = match wish.kind {
            ReadKind::Next => (ledger.next_unacked(subscription.cursor, wish.from), None),
            ReadKind::Replay => (wish.from, subscription.scattered(wish.from, turn.out)),
        };
        let mut limit = ReadLimit { max_entries: scattered.as_ref().map_or(wish.entries, Vec::len), max_bytes };
        if let Some(throttle) = &subscription.throttle {
            limit = throttle.worth_reading(turn.time(), limit);
        }
        if let Some(mut positions) = scattered {
            positions.truncate(limit.max_entries);
            let gather = DelayChore::Gather { reader: subscription.reader, positions, max_bytes: limit.max_bytes };
            turn.chores.push(Chore::Delays(Box::new(gather)));
            subscription.reading = Some((from, ReadKind::Replay));
            return;
        }
        match ledger.read(subscription.reader, from, limit, turn.effects) {
            Read::Ready(entries) => {
                let goes_on =
                    deliver(subscription, ledger, &mut followers.transactions, wish.kind, from, entries, turn);
                step_over_delayed(subscription, ledger);
                if !goes_on {
                    return;
                }
            }
            Read::Pending => {
                subscription.reading = Some((ledger.at_or_after(from), wish.kind));
                return;
            }
            Read::AtEnd => match wish.kind {
                ReadKind::Next => return,
                // No entry from this position on exists any more.
                ReadKind::Replay => subscription.forget_replay(from, Position::LATEST),
            },
        }
    }
}

fn step_over_delayed(subscription: &mut Subscription, ledger: &TopicLog) {
    if subscription.delays.is_some() {
        subscription.step_over_delayed(ledger.last_confirmed(), &Acked(ledger, subscription.cursor));
    }
}

/// The instruction that tells an operator how to skip a lost entry.
fn way_past(ledger: &TopicLog, subscription: &Subscription, topic: &str, lost: Position) -> String {
    let is_first = ledger.next_unacked(subscription.cursor, Position::EARLIEST) == lost;
    let when = if is_first { "" } else { ", once all before it is acknowledged," };
    let [subscription, topic] = [&*subscription.name, topic].map(shell_word);
    format!("step over it{when} with `pulsar-admin topics skip --count 1 --subscription {subscription} {topic}`")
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
    transactions: &mut Option<Box<Transactions>>,
    kind: ReadKind,
    from: Position,
    entries: Vec<Entry>,
    turn: &mut Turn<'_>,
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
        if ledger.is_acked(subscription.cursor, position) || kind == ReadKind::Next && subscription.leaves_out(position)
        {
            subscription.skip(kind, position);
            continue;
        }
        if entry.facts.is_transactional && !entry.facts.is_marker && ledger.managed().is_some() {
            match fate(transactions, ledger, &entry) {
                Fate::Committed => {}
                Fate::Aborted => {
                    pass_by(subscription, ledger, kind, position, turn);
                    continue;
                }
                Fate::Open | Fate::Unknown => {
                    subscription.hold(kind, turn.now.monotonic_ms);
                    return false;
                }
            }
        }
        if !deliver_entry(subscription, ledger, kind, entry, turn) {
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
    kind: ReadKind,
    entry: Entry,
    turn: &mut Turn<'_>,
) -> bool {
    let position = entry.position;
    let facts = entry.facts;
    if facts.is_marker {
        pass_by(subscription, ledger, kind, position, turn);
        return true;
    }
    let ack_set = ledger.ack_set(subscription.cursor, position);
    let ack_set = match subscription.holds.as_ref().map_or(Free::All, |holds| holds.free(position, ack_set)) {
        Free::All => ack_set.map(Box::from),
        Free::Some(left) => Some(left),
        Free::Nothing => {
            subscription.withhold(kind, position, ledger.key_hash(&entry));
            return true;
        }
        Free::NotYet => {
            subscription.hold(kind, turn.now.monotonic_ms);
            return false;
        }
    };
    let entry = Deliverable {
        position,
        messages: ack_set.as_deref().map_or(facts.messages, count_unacked).max(1),
        ack_set,
        key_hash: if subscription.needs_keys() || facts.deliver_at_ms.is_some() { ledger.key_hash(&entry) } else { 0 },
        payload: entry.payload(),
        chunk: facts.chunk,
        deliver_at_ms: facts.deliver_at_ms,
    };
    let (messages_before, bytes_before) = (subscription.counters.messages_out, subscription.counters.bytes_out);
    if !subscription.deliver(kind, entry, turn.now.unix_ms, turn.out) {
        return false;
    }
    let Some(throttle) = &mut subscription.throttle else { return true };
    let messages = subscription.counters.messages_out - messages_before;
    let counted = if turn.env.config.rates.dispatch_counts_batches { messages.min(1) } else { messages };
    throttle.charge(turn.time(), turn.env.shard, counted, subscription.counters.bytes_out - bytes_before);
    throttle.rests_until(turn.time()).is_none()
}

/// Acknowledges and skips an entry that no consumer may see.
fn pass_by(
    subscription: &mut Subscription,
    ledger: &mut TopicLog,
    kind: ReadKind,
    position: Position,
    turn: &mut Turn<'_>,
) {
    let ack = Ack::Individual { position, remaining: Vec::new() };
    ledger.ack(turn.now, subscription.cursor, &ack, None, turn.effects);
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
    fn names_in_commands_stay_one_word() {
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
