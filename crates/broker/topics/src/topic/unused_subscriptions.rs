//! Subscription expiry: deletes unused subscriptions, with their backlog, if the policies say so.
//!
//! Only monotonic time during which a broker had the topic open or evicted counts, so neither a clock change nor brokers that are
//! down over a weekend age a subscription. The elapsed time is stored with the cursor; otherwise the count would
//! restart whenever the topic is reopened.

use std::sync::Arc;
use std::time::Duration;

use managed_ledger::discarding::{Reason, ReasonKind};

use super::{MAX_TICKS_APART, ShardContext, State, Topic, TopicLog, Window};
use crate::formats::cursors::UnusedRecord;
use crate::options::SubscriptionFlag;
use crate::subscription::Subscription;

/// Subscriptions are checked at every tick. A longer gap than this means that the process was paused and no consumer
/// could connect.
const MAX_TICK_GAP_MS: u64 = (MAX_TICKS_APART as u64 + 4) * 1000;

/// The time that such a pause counts for.
const PAUSE_COUNTS_AS_MS: u64 = 5000;

/// Whether a subscription is in use.
///
/// Invariant: a subscription with consumers is `Used` from the moment the first one joins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Usage {
    /// The topic has just been opened.
    #[default]
    Unknown,
    Used,
    Unused {
        /// How long the subscription had been unused at the last check.
        unused_ms: u64,
        /// The time of the last check, in monotonic milliseconds.
        checked_ms: u64,
        /// An [`UnusedRecord`] is stored with the cursor.
        is_recorded: bool,
    },
}

/// What to do with a subscription's [`UnusedRecord`], or with the subscription itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Nothing,
    Write(UnusedRecord),
    EraseRecord,
    DeleteSubscription(Reason),
}

impl Usage {
    /// Marks the subscription as used. `stored` reads the cursor's record; it is called only the first time after the
    /// topic is opened.
    fn mark_used(&mut self, stored: impl FnOnce() -> Option<UnusedRecord>) -> Action {
        let has_record = match *self {
            Usage::Used => false,
            Usage::Unknown => stored().is_some(),
            Usage::Unused { is_recorded, .. } => is_recorded,
        };
        *self = Usage::Used;
        if has_record { Action::EraseRecord } else { Action::Nothing }
    }

    /// Records a tick during which the subscription is unused. `now_ms` is monotonic time. `limit_ms` is the expiration
    /// time, and is given only when an expiry check is due.
    fn tick_unused(
        &mut self,
        entry: i64,
        stored: impl FnOnce() -> Option<UnusedRecord>,
        now_ms: u64,
        limit_ms: Option<u64>,
    ) -> Action {
        let (unused_ms, has_record) = match *self {
            Usage::Unknown => match stored() {
                Some(record) if record.entry == entry => (record.unused_ms, true),
                // The cursor has moved since, so a broker that does not know the record has served consumers.
                record => (0, record.is_some()),
            },
            Usage::Used => (0, false),
            Usage::Unused { unused_ms, checked_ms, is_recorded } => {
                let passed_ms = now_ms.saturating_sub(checked_ms);
                (
                    unused_ms.saturating_add(if passed_ms > MAX_TICK_GAP_MS { PAUSE_COUNTS_AS_MS } else { passed_ms }),
                    is_recorded,
                )
            }
        };
        let (is_recorded, step) = match limit_ms {
            Some(limit_ms) if unused_ms >= limit_ms => {
                let [unused, limit] = [unused_ms, limit_ms].map(Duration::from_millis);
                (has_record, Action::DeleteSubscription(Reason::UnusedSubscription { unused, limit }))
            }
            Some(_) => (true, Action::Write(UnusedRecord { unused_ms, entry })),
            None => (has_record, Action::Nothing),
        };
        *self = Usage::Unused { unused_ms, checked_ms: now_ms, is_recorded };
        step
    }
}

impl Subscription {
    /// A work queue would still be declared, and confirm messages that nothing keeps.
    fn may_expire(&self) -> bool {
        self.durable && !self.is_replicated && !SubscriptionFlag::WorkQueue.is_in(&self.properties)
    }

    /// Whether it has had no consumer since it was found unused for this reason.
    pub(super) fn is_expired_for(&self, reason: Reason) -> bool {
        let (Usage::Unused { unused_ms, .. }, Reason::UnusedSubscription { unused, .. }) = (self.in_use, reason) else {
            return false;
        };
        Duration::from_millis(unused_ms) >= unused && self.pending_joins == 0 && !self.resetting && !self.deleting
    }

    /// The unused time with which the subscription begins when its topic is opened; `None` if it has no record.
    fn stored_unused_ms(&self, log: &TopicLog) -> Option<u64> {
        let record: UnusedRecord = log.record(self.cursor)?;
        let entry = log.mark_delete(self.cursor).map_or(-1, |position| position.entry.0);
        Some(if record.entry == entry { record.unused_ms } else { 0 })
    }

    /// Records that a consumer has joined, because it may leave again before the next tick.
    pub(super) fn note_use(&mut self, log: &mut TopicLog, ctx: &mut ShardContext<'_>) {
        if self.durable && self.in_use.mark_used(|| log.record(self.cursor)) == Action::EraseRecord {
            log.set_record(ctx.now, self.cursor, None::<UnusedRecord>, None, ctx.effects);
        }
    }
}

impl Topic {
    /// How long it takes for the first subscription to expire if the topic is evicted now.
    pub(super) fn subscription_expiry_delay(&self) -> Option<Duration> {
        let limit_ms = self.unused_limit_ms()?;
        let expiring = self.consuming.subscriptions.values().filter(|one| one.may_expire());
        let unused_ms = expiring.map(|one| one.stored_unused_ms(&self.ledger).unwrap_or(0)).max()?;
        Some(Duration::from_millis(limit_ms.saturating_sub(unused_ms)))
    }

    /// Adds the time for which the topic was evicted. To be called when it has been opened, before any consumer joins.
    pub(super) fn age_subscriptions(&mut self, passed_ms: u64, now_ms: u64) {
        self.maintenance.unused_window = Window::new(0);
        for subscription in self.consuming.subscriptions.values_mut() {
            let stored_ms = subscription.stored_unused_ms(&self.ledger);
            let unused_ms = passed_ms.saturating_add(stored_ms.unwrap_or(0));
            subscription.in_use = Usage::Unused { unused_ms, checked_ms: now_ms, is_recorded: stored_ms.is_some() };
        }
    }

    fn unused_limit_ms(&self) -> Option<u64> {
        let limit_ms = self.policies.subscription_expiration?.as_millis() as u64;
        let applies = !self.is_for_survey && self.consuming.gate(&self.policies).allows(ReasonKind::UnusedSubscription);
        // A segment has no consumers while they read other segments, so its controller decides.
        (limit_ms > 0 && !self.sealing.is_in_layout(&self.ledger) && applies).then_some(limit_ms)
    }

    /// To be called once a second.
    pub(super) fn delete_unused_subscriptions(&mut self, ctx: &mut ShardContext<'_>) {
        let config = &ctx.env.config;
        let interval_ms = config.subscription_expiry_check_interval.as_millis() as u64;
        let is_due = self.maintenance.unused_window.ended(ctx.now.monotonic_ms, interval_ms).is_some();
        let limit_ms = if is_due { self.unused_limit_ms() } else { None };
        let (State::Open, ledger @ TopicLog::Managed(_)) = (&self.state, &mut self.ledger) else { return };
        let mut expired: Vec<(Arc<str>, Reason)> = Vec::new();
        for (name, subscription) in
            self.consuming.subscriptions.iter_mut().filter(|(_, subscription)| subscription.durable)
        {
            let cursor = subscription.cursor;
            let is_busy = subscription.pending_joins > 0 || subscription.resetting || subscription.deleting;
            let is_used = is_busy || !subscription.consumers().is_empty();
            let entry = ledger.mark_delete(cursor).map_or(-1, |position| position.entry.0);
            let stored = || ledger.record(cursor);
            let step = match is_used {
                true => subscription.in_use.mark_used(stored),
                false => subscription.in_use.tick_unused(entry, stored, ctx.now.monotonic_ms, limit_ms),
            };
            match step {
                Action::Nothing => {}
                Action::Write(record) => ledger.set_record(ctx.now, cursor, Some(record), None, ctx.effects),
                Action::EraseRecord => ledger.set_record(ctx.now, cursor, None::<UnusedRecord>, None, ctx.effects),
                Action::DeleteSubscription(_) if !subscription.may_expire() => {}
                Action::DeleteSubscription(reason) => expired.push((name.clone(), reason)),
            }
        }
        for (name, reason) in expired {
            super::Decision::DeleteSubscription { name, reason }.make(reason, self, ctx);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script in which `5 s unused` is five steps of a second each.
    ///
    /// A `check` is an unused second with an expiry check against a limit of 10 s. `reopen` takes a second, and the
    /// clock of the new process starts at 0. A `short visit` of a consumer takes no time, and neither does an
    /// acknowledgement through another broker or by expiry.
    fn check(input: &str, expected: &str) {
        let (mut state, mut kept, mut entry, mut second) = (Usage::default(), None, 7, 0);
        let mut seen = Vec::new();
        let events = input.split(", ").flat_map(|part| {
            let (seconds, event) = part.split_once(" s ").unwrap_or(("1", part));
            std::iter::repeat_n(event, seconds.parse().unwrap())
        });
        for event in events {
            let step = match event {
                "used" | "short visit" => state.mark_used(|| kept),
                "unused" => state.tick_unused(entry, || kept, second * 1000, None),
                "check" => state.tick_unused(entry, || kept, second * 1000, Some(10_000)),
                "ack elsewhere" => {
                    entry += 1;
                    Action::Nothing
                }
                "reopen" => {
                    (state, second) = (Usage::default(), 0);
                    Action::Nothing
                }
                "pause for a day" => {
                    second += 100_000;
                    Action::Nothing
                }
                other => panic!("unknown event `{other}`"),
            };
            second += u64::from(!matches!(event, "short visit" | "ack elsewhere"));
            match step {
                Action::Nothing => {}
                Action::Write(note) => {
                    kept = Some(note);
                    seen.push(format!("record {} s", note.unused_ms / 1000));
                }
                Action::EraseRecord => {
                    kept = None;
                    seen.push("erase the record".to_owned());
                }
                Action::DeleteSubscription(_) => seen.push("delete".to_owned()),
            }
        }
        assert_eq!(seen.join(", "), expected, "{input}");
    }

    #[test]
    fn subscription_unused_for_long_enough_is_deleted() {
        check("17 s used", "");
        check("1 s used, 10 s unused, check", "delete");
        check("1 s used, 9 s unused, check", "record 9 s");
        check("1 s used, 9 s unused, 1 s used, 9 s unused, check", "record 9 s");
        check("1 s used, 4 s unused, check, 4 s unused, check", "record 4 s, record 9 s");
        // Without a record, the time counts from when the topic was opened.
        check("10 s unused, check", "delete");
    }

    #[test]
    fn rare_ticks_count_for_all_their_time() {
        let mut state = Usage::Used;
        state.tick_unused(7, || None, 0, None);
        assert!(matches!(state.tick_unused(7, || None, 16_000, Some(16_000)), Action::DeleteSubscription(_)));
    }

    #[test]
    fn a_short_lived_consumer_counts_as_use() {
        check("1 s used, 5 s unused, short visit, 5 s unused, check", "record 5 s");
        check(
            "1 s used, 4 s unused, check, short visit, 5 s unused, check",
            "record 4 s, erase the record, record 5 s",
        );
        // The consumer joins before the first check of a reopened topic.
        check(
            "1 s used, 8 s unused, check, reopen, short visit, 3 s unused, check",
            "record 8 s, erase the record, record 3 s",
        );
    }

    #[test]
    fn only_time_with_an_open_topic_counts() {
        check("1 s used, 4 s unused, check, reopen, 4 s unused, check", "record 4 s, record 8 s");
        check(
            "1 s used, 4 s unused, check, reopen, 5 s unused, check, 1 s unused, check",
            "record 4 s, record 9 s, delete",
        );
        check(
            "1 s used, 4 s unused, check, reopen, 2 s unused, 1 s used, 3 s unused, check",
            "record 4 s, erase the record, record 3 s",
        );
        check(
            "1 s used, 3 s unused, pause for a day, check, check, check, check",
            "record 7 s, record 8 s, record 9 s, delete",
        );
        // A consumer that left shortly before the reopening may come back.
        check("1 s used, 4 s unused, reopen, 6 s unused, check", "record 6 s");
        // So may one that has consumed through another broker.
        check("1 s used, 4 s unused, check, reopen, ack elsewhere, 4 s unused, check", "record 4 s, record 4 s");
        check(
            "1 s used, 4 s unused, check, reopen, ack elsewhere, 2 s unused, 1 s used",
            "record 4 s, erase the record",
        );
        // Message expiry does not count as consumer activity.
        check(
            "1 s used, 4 s unused, check, ack elsewhere, 1 s unused, check, reopen, 3 s unused, check",
            "record 4 s, record 6 s, record 9 s",
        );
        check("1 s used, 4 s unused, check, reopen, 1 s used", "record 4 s, erase the record");
    }
}
