//! Decides what happens to half messages. No I/O.
//!
//! Invariants:
//! - A message is released only after a producer has committed it, and the first decision is final.
//! - A message that is not rolled back is acknowledged only when it is durable in the next place.
//! - Only checks that have reached a producer count towards giving up.
//!
//! Decisions are not stored: after a crash, every unacknowledged message is undecided again and its producer is asked.

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;

use runtime::HashMap;

use crate::TransactionSettings;

/// The time after which a release that has failed, or a check that has found no producer, is repeated.
const RETRY_MS: u64 = 2000;

/// A message whose producers stay away is given up after they have had this long to return: RocketMQ's retention.
const MAX_AGE_MS: u64 = 72 * 3_600_000;

/// A producer's decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Commit,
    RollBack,
}

/// `H` is the driver's handle of a half message.
pub(super) enum Event<H> {
    Stored {
        id: u64,
        half: H,
        first_check_ms: u64,
    },
    Ended {
        id: u64,
        outcome: Outcome,
    },
    /// The answer to [`Effect::Check`].
    Checked {
        id: u64,
        is_asked: bool,
    },
    /// The answer to [`Effect::Release`] or [`Effect::SetAside`].
    Released {
        id: u64,
        is_durable: bool,
    },
    Tick,
}

pub(super) enum Effect<H> {
    /// Ask a producer. The checks of a message are numbered from 1.
    Check {
        id: u64,
        number: u32,
    },
    Release {
        id: u64,
    },
    Acknowledge(H),
    /// Copy the message, which is undecided, to the undeliverable ones.
    SetAside {
        id: u64,
    },
}

/// The half messages that are not acknowledged, by the ids of their transactions.
pub(super) struct Decider<H> {
    settings: TransactionSettings,
    transactions: HashMap<u64, Transaction<H>>,
    /// The due time and the id of each transaction whose state has one.
    timers: BTreeSet<(u64, u64)>,
}

struct Transaction<H> {
    half: H,
    /// The time for which the broker was down does not count.
    give_up_ms: u64,
    checks: u32,
    state: State,
}

#[derive(Clone, Copy)]
enum State {
    Undecided { due_ms: u64 },
    Checking,
    Releasing,
    ReleaseFailed { due_ms: u64 },
    SettingAside,
}

impl<H> Decider<H> {
    pub(super) fn new(settings: TransactionSettings) -> Self {
        Decider { settings, transactions: HashMap::default(), timers: BTreeSet::new() }
    }

    pub(super) fn half(&self, id: u64) -> Option<&H> {
        self.transactions.get(&id).map(|transaction| &transaction.half)
    }

    /// Returns when [`Event::Tick`] is needed next.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.timers.first().map(|(due_ms, _)| *due_ms)
    }

    pub(super) fn on_event(&mut self, now_ms: u64, event: Event<H>, out: &mut Vec<Effect<H>>) {
        match event {
            Event::Stored { id, half, first_check_ms } => match self.transactions.entry(id) {
                // A write whose outcome was unknown has been repeated.
                Entry::Occupied(_) => out.push(Effect::Acknowledge(half)),
                Entry::Vacant(new) => {
                    let give_up_ms = first_check_ms.max(now_ms) + MAX_AGE_MS;
                    new.insert(Transaction { half, give_up_ms, checks: 0, state: State::Checking });
                    self.set_state(id, State::Undecided { due_ms: first_check_ms });
                }
            },
            Event::Ended { id, outcome } => match (self.state(id), outcome) {
                (Some(State::Undecided { .. } | State::Checking), Outcome::Commit) => self.release(id, out),
                (Some(State::Undecided { .. } | State::Checking), Outcome::RollBack) => {
                    out.extend(self.remove(id).map(Effect::Acknowledge));
                }
                (Some(State::Releasing | State::ReleaseFailed { .. } | State::SettingAside) | None, _) => {}
            },
            Event::Checked { id, is_asked } => {
                // In any other state the transaction has been decided meanwhile.
                if let Some(Transaction { state: State::Checking, checks, .. }) = self.transactions.get_mut(&id) {
                    *checks += u32::from(is_asked);
                    let interval_ms = self.settings.check_interval.as_millis() as u64;
                    let wait_ms = if is_asked { interval_ms } else { interval_ms.min(RETRY_MS) };
                    self.set_state(id, State::Undecided { due_ms: now_ms + wait_ms });
                }
            }
            Event::Released { id, is_durable: true } => out.extend(self.remove(id).map(Effect::Acknowledge)),
            Event::Released { id, is_durable: false } => {
                let (due_ms, is_undecided) = (now_ms + RETRY_MS, matches!(self.state(id), Some(State::SettingAside)));
                self.set_state(
                    id,
                    if is_undecided { State::Undecided { due_ms } } else { State::ReleaseFailed { due_ms } },
                );
            }
            Event::Tick => {
                while let Some(&(_, id)) = self.timers.first().filter(|(due_ms, _)| *due_ms <= now_ms) {
                    let Transaction { give_up_ms, checks, state, .. } = self.transactions[&id];
                    if matches!(state, State::ReleaseFailed { .. }) {
                        self.release(id, out);
                    } else if checks >= self.settings.max_checks || now_ms >= give_up_ms {
                        self.set_state(id, State::SettingAside);
                        out.push(Effect::SetAside { id });
                    } else {
                        self.set_state(id, State::Checking);
                        out.push(Effect::Check { id, number: checks + 1 });
                    }
                }
            }
        }
    }

    fn state(&self, id: u64) -> Option<State> {
        self.transactions.get(&id).map(|transaction| transaction.state)
    }

    fn release(&mut self, id: u64, out: &mut Vec<Effect<H>>) {
        self.set_state(id, State::Releasing);
        out.push(Effect::Release { id });
    }

    fn set_state(&mut self, id: u64, state: State) {
        let Some(transaction) = self.transactions.get_mut(&id) else { return };
        if let Some(due_ms) = std::mem::replace(&mut transaction.state, state).due_ms() {
            self.timers.remove(&(due_ms, id));
        }
        self.timers.extend(state.due_ms().map(|due_ms| (due_ms, id)));
    }

    fn remove(&mut self, id: u64) -> Option<H> {
        self.set_state(id, State::Checking);
        self.transactions.remove(&id).map(|transaction| transaction.half)
    }
}

impl State {
    fn due_ms(self) -> Option<u64> {
        match self {
            State::Undecided { due_ms } | State::ReleaseFailed { due_ms } => Some(due_ms),
            State::Checking | State::Releasing | State::SettingAside => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn decider(max_checks: u32) -> Decider<u64> {
        let second = Duration::from_secs(1);
        Decider::new(TransactionSettings { timeout: second, check_interval: second, max_checks })
    }

    /// Plays one transaction with two checks at most. Each tick comes a second after the previous one.
    fn check(events: &str, expected: &str) {
        let (mut decider, mut now_ms, mut effects, id) = (decider(2), 0, Vec::new(), 7);
        for event in events.split(", ") {
            now_ms += if event == "tick" { 1000 } else { 0 };
            let event = match event {
                "store" => Event::Stored { id, half: 0, first_check_ms: 1000 },
                "commit" => Event::Ended { id, outcome: Outcome::Commit },
                "rollback" => Event::Ended { id, outcome: Outcome::RollBack },
                "asked" | "nobody to ask" => Event::Checked { id, is_asked: event == "asked" },
                "released" | "release fails" => Event::Released { id, is_durable: event == "released" },
                "tick" => Event::Tick,
                other => panic!("unknown event `{other}`"),
            };
            decider.on_event(now_ms, event, &mut effects);
        }
        let shown = effects.iter().map(|effect| match effect {
            Effect::Check { number, .. } => format!("check {number}"),
            Effect::Release { .. } => "release".to_owned(),
            Effect::Acknowledge(_) => "ack".to_owned(),
            Effect::SetAside { .. } => "set aside".to_owned(),
        });
        assert_eq!(shown.collect::<Vec<_>>().join(", "), expected, "{events}");
    }

    #[test]
    fn the_first_decision_is_final_and_only_real_checks_count() {
        check("store, commit, commit, rollback, tick, tick", "release");
        check("store, commit, release fails, rollback, tick, tick, released, commit, tick", "release, release, ack");
        check("store, rollback, commit, tick", "ack");
        check("store, tick, commit, asked, tick, tick, released", "check 1, release, ack");
        check(
            "store, tick, nobody to ask, tick, nobody to ask, tick, asked, tick, asked, tick, commit",
            "check 1, check 1, check 1, check 2, set aside",
        );
        check(
            "store, tick, asked, tick, asked, tick, release fails, tick, tick, released",
            "check 1, check 2, set aside, set aside, ack",
        );
        check("store, store, commit, released", "ack, release, ack");
    }

    /// Producers commit the even ids and roll the odd ones back. Requests are lost, releases fail, and the broker
    /// crashes before it has done what it has decided.
    #[test]
    fn exactly_the_committed_messages_are_released() {
        for seed in 0..100 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut stored, mut released, mut crashes): (BTreeSet<u64>, _, _) =
                ((0..20).collect(), BTreeSet::new(), 0);
            let (mut decider, mut events, mut now_ms) = (decider(1000), Vec::new(), 0);
            let end = |id| Event::Ended { id, outcome: if id % 2 == 0 { Outcome::Commit } else { Outcome::RollBack } };
            while !stored.is_empty() {
                assert!(now_ms < 1_000_000, "seed {seed}: {stored:?} are left over");
                if now_ms == 0 || now_ms < 20_000 && random.random_bool(0.03) {
                    (decider, crashes) = (self::decider(1000), crashes + 1);
                    events = stored.iter().map(|&id| Event::Stored { id, half: id, first_check_ms: 1000 }).collect();
                    events.extend(stored.iter().filter(|_| random.random_bool(0.3)).map(|id| end(*id)));
                }
                now_ms += random.random_range(1..100);
                let at = random.random_range(0..=events.len());
                let (event, mut effects) =
                    (if at < events.len() { events.remove(at) } else { Event::Tick }, Vec::new());
                decider.on_event(now_ms, event, &mut effects);
                for effect in effects {
                    let works = random.random_bool(0.6);
                    match effect {
                        Effect::Check { id, .. } => {
                            events.push(Event::Checked { id, is_asked: works });
                            events.extend((works && random.random_bool(0.7)).then(|| end(id)));
                        }
                        Effect::Release { id } => {
                            released.extend((works || random.random_bool(0.5)).then_some(id));
                            events.push(Event::Released { id, is_durable: works });
                        }
                        Effect::Acknowledge(id) => assert!(stored.remove(&id)),
                        Effect::SetAside { id } => panic!("seed {seed}: {id} is given up"),
                    }
                }
            }
            assert_eq!(released, (0..20).step_by(2).collect(), "seed {seed}");
            assert!(crashes > 1 && decider.next_due_ms().is_none(), "seed {seed}");
        }
    }
}
