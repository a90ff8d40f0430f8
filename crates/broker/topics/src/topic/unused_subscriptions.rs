//! Subscriptions that nobody uses: deleted with their backlog where the settings say so.
//!
//! Only time during which a broker had the topic open counts, by the monotonic clock: neither a clock that is set nor brokers that
//! stand still over a weekend make a subscription old. How long it has been is kept with its cursor, or a topic that is opened anew
//! would begin to count again.

use std::sync::Arc;

use managed_ledger::{CursorId, ManagedLedger};

use super::{MAX_TICKS_APART, State, Topic, Turn};

/// Numbers that are kept with a cursor: how long it has been unused, in milliseconds, and the entry of its mark-delete position then.
const UNUSED: &str = "hulse.unused-ms";
const ENTRY: &str = "hulse.unused-entry";

/// There is a look at every tick. When more than this has passed the process stood still, and nobody could come.
const LONGEST_MS: u64 = (MAX_TICKS_APART as u64 + 4) * 1000;

/// What such a time counts for.
const STANDSTILL_MS: u64 = 5000;

/// The same of the original: a subscription that other clusters have, too.
const REPLICATED: &str = "pulsar.replicated.subscription";

/// Whether a subscription is used. Invariant: one that has consumers is `Used`, from the moment at which the first one joins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Use {
    /// The topic has just been opened.
    #[default]
    Unknown,
    Used,
    Unused {
        /// For how long, at the last look.
        unused_ms: u64,
        /// When that was, in monotonic milliseconds.
        looked_ms: u64,
        /// Something of that stands with the cursor.
        is_noted: bool,
    },
}

/// What is kept with a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Note {
    unused_ms: u64,
    entry: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    Write(Note),
    Erase,
    Delete,
}

impl Use {
    /// Somebody uses it. `kept`: with the cursor; asked for after the topic has been opened.
    fn begin(&mut self, kept: impl FnOnce() -> Option<Note>) -> Step {
        let is_noted = match *self {
            Use::Used => false,
            Use::Unknown => kept().is_some(),
            Use::Unused { is_noted, .. } => is_noted,
        };
        *self = Use::Used;
        if is_noted { Step::Erase } else { Step::Nothing }
    }

    /// A second has passed, and nobody uses it. `now_ms`: monotonic. `limit_ms`: given when it is time to look for what is to be
    /// deleted.
    fn rest(&mut self, entry: i64, kept: impl FnOnce() -> Option<Note>, now_ms: u64, limit_ms: Option<u64>) -> Step {
        let (unused_ms, is_noted) = match *self {
            Use::Unknown => match kept() {
                Some(note) if note.entry == entry => (note.unused_ms, true),
                // Acknowledged since: a broker that knows nothing of the note has had consumers.
                note => (0, note.is_some()),
            },
            Use::Used => (0, false),
            Use::Unused { unused_ms, looked_ms, is_noted } => {
                let passed_ms = now_ms.saturating_sub(looked_ms);
                (unused_ms.saturating_add(if passed_ms > LONGEST_MS { STANDSTILL_MS } else { passed_ms }), is_noted)
            }
        };
        let (is_noted, step) = match limit_ms {
            Some(limit_ms) if unused_ms >= limit_ms => (is_noted, Step::Delete),
            Some(_) => (true, Step::Write(Note { unused_ms, entry })),
            None => (is_noted, Step::Nothing),
        };
        *self = Use::Unused { unused_ms, looked_ms: now_ms, is_noted };
        step
    }
}

impl Topic {
    /// A consumer has joined. It may have left before the next second.
    pub(super) fn note_use(&mut self, name: &Arc<str>, turn: &mut Turn<'_>) {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name).filter(|subscription| subscription.durable)
        else {
            return;
        };
        let Some(ledger) = self.ledger.managed_mut() else { return };
        let cursor = subscription.cursor;
        if subscription.in_use.begin(|| kept(ledger, cursor)) == Step::Erase {
            keep(ledger, cursor, None, turn);
        }
    }

    /// To be called once a second.
    pub(super) fn delete_unused_subscriptions(&mut self, turn: &mut Turn<'_>) {
        let config = &turn.env.config;
        let interval_ms = config.subscription_expiry_check_interval.as_millis() as u64;
        let is_due = self.upkeep.unused_window.ended(turn.now.monotonic_ms, interval_ms).is_some();
        let limit_ms = self.policies.subscription_expiration.map_or(0, |time| time.as_millis() as u64);
        let limit_ms = Some(limit_ms).filter(|limit_ms| is_due && *limit_ms > 0);
        let (State::Open, Some(ledger)) = (&self.state, self.ledger.managed_mut()) else { return };
        let mut expired: Vec<Arc<str>> = Vec::new();
        for (name, subscription) in
            self.consuming.subscriptions.iter_mut().filter(|(_, subscription)| subscription.durable)
        {
            let cursor = subscription.cursor;
            let is_busy = subscription.expected > 0 || subscription.resetting || subscription.deleting;
            let is_used = is_busy || !subscription.consumers().is_empty();
            let entry = ledger.mark_delete(cursor).map_or(-1, |position| position.entry.0);
            let kept = || kept(ledger, cursor);
            let step = match is_used {
                true => subscription.in_use.begin(kept),
                false => subscription.in_use.rest(entry, kept, turn.now.monotonic_ms, limit_ms),
            };
            match step {
                Step::Nothing => {}
                Step::Write(note) => keep(ledger, cursor, Some(note), turn),
                Step::Erase => keep(ledger, cursor, None, turn),
                Step::Delete if is_replicated(ledger, cursor) => {}
                Step::Delete => expired.push(name.clone()),
            }
        }
        for name in expired {
            tracing::info!(topic = %self.name, subscription = %name, "nobody uses the subscription: deleting it");
            // Nobody waits for that.
            let (reply, _) = tokio::sync::oneshot::channel();
            self.delete_cursor(&name, reply, turn);
        }
    }
}

fn numbers(ledger: &ManagedLedger, cursor: CursorId) -> Vec<(String, i64)> {
    ledger.cursor_stats(cursor, 0).map(|stats| stats.properties).unwrap_or_default()
}

fn kept(ledger: &ManagedLedger, cursor: CursorId) -> Option<Note> {
    let numbers = numbers(ledger, cursor);
    let number = |wanted: &str| numbers.iter().find(|(name, _)| name == wanted).map(|(_, number)| *number);
    Some(Note { unused_ms: u64::try_from(number(UNUSED)?).ok()?, entry: number(ENTRY)? })
}

fn keep(ledger: &mut ManagedLedger, cursor: CursorId, note: Option<Note>, turn: &mut Turn<'_>) {
    let mut numbers = numbers(ledger, cursor);
    numbers.retain(|(name, _)| name != UNUSED && name != ENTRY);
    if let Some(Note { unused_ms, entry }) = note {
        numbers.extend([(UNUSED.to_owned(), unused_ms as i64), (ENTRY.to_owned(), entry)]);
    }
    ledger.set_cursor_properties(turn.now, cursor, numbers, None, turn.effects);
}

fn is_replicated(ledger: &ManagedLedger, cursor: CursorId) -> bool {
    numbers(ledger, cursor).iter().any(|(name, number)| name == REPLICATED && *number == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times are seconds. `u`: used; `.`: unused; `!`: unused, and it is time to look for what has been so for 10; `o`: the topic is opened
    /// anew, by a process whose clock begins at 0. Each of these takes a second. `j`: a consumer joins and leaves within the second; `a`:
    /// something is acknowledged by another broker, or expires; `s`: the process stands still for a day. Seen: `w3` that it has been unused for 3 is written down; `e` that is
    /// erased; `d` the subscription is deleted.
    fn check(input: &str, expected: &str) {
        let (mut state, mut kept, mut entry, mut second) = (Use::default(), None, 7, 0);
        let mut seen = Vec::new();
        for letter in input.chars() {
            let step = match letter {
                'u' | 'j' => state.begin(|| kept),
                '.' => state.rest(entry, || kept, second * 1000, None),
                '!' => state.rest(entry, || kept, second * 1000, Some(10_000)),
                'a' => {
                    entry += 1;
                    Step::Nothing
                }
                'o' => {
                    (state, second) = (Use::default(), 0);
                    Step::Nothing
                }
                's' => {
                    second += 100_000;
                    Step::Nothing
                }
                other => panic!("no such letter: {other}"),
            };
            second += u64::from(!"ja".contains(letter));
            match step {
                Step::Nothing => {}
                Step::Write(note) => {
                    kept = Some(note);
                    seen.push(format!("w{}", note.unused_ms / 1000));
                }
                Step::Erase => {
                    kept = None;
                    seen.push("e".to_owned());
                }
                Step::Delete => seen.push("d".to_owned()),
            }
        }
        assert_eq!(seen.join(" "), expected, "{input}");
    }

    #[test]
    fn what_is_unused_for_long_enough_is_deleted() {
        check("uuuuuuuuuuuuuuuuu", "");
        check("u..........!", "d");
        check("u.........!", "w9");
        check("u.........u.........!", "w9");
        check("u....!....!", "w4 w9");
        // Since it was opened, as far as is known.
        check("..........!", "d");
    }

    #[test]
    fn rare_ticks_count_for_all_their_time() {
        let mut state = Use::Used;
        state.rest(7, || None, 0, None);
        assert!(matches!(state.rest(7, || None, 16_000, Some(16_000)), Step::Delete));
    }

    #[test]
    fn a_short_visit_is_use() {
        check("u.....j.....!", "w5");
        check("u....!j.....!", "w4 e w5");
        // Before the first look of a topic that was opened anew.
        check("u........!oj...!", "w8 e w3");
    }

    #[test]
    fn only_time_with_an_open_topic_counts() {
        check("u....!o....!", "w4 w8");
        check("u....!o.....!.!", "w4 w9 d");
        check("u....!o..u...!", "w4 e w3");
        check("u...s!!!!", "w7 w8 w9 d");
        // Who left shortly before that may come back.
        check("u....o......!", "w6");
        // Who has consumed elsewhere, too.
        check("u....!oa....!", "w4 w4");
        check("u....!oa..u", "w4 e");
        // What expires by itself means no consumer.
        check("u....!a.!o...!", "w4 w6 w9");
        check("u....!ou", "w4 e");
    }
}
