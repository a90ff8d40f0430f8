//! Whether this broker has proof that its copy of the cluster's state is current.
//!
//! The copy is what the broker knows of the metadata, and the state of the topics that it has open. An answer whose error
//! costs only a retry needs no proof. A *final* one does: a confirmation, no route, out of range, no retained message.
//!
//! | Proof | Holds for |
//! |---|---|
//! | The metadata store has answered a read, and the watches have caught up with it. | [`Proof::LEASE`] from when the read was sent |
//! | The store is silent, and every other broker has vouched for this one (`peers::Standing`). | The same from when they were asked |
//!
//! Both rely on the other brokers to wait for a lease before they confirm a change without this one. They do not wait for a
//! broker that they take for dead or do not know, so a read is a proof only if this broker is *awaited*.
//!
//! A standalone needs none. In a cluster, a task of the binary (`broker/outages.rs`) collects the proofs, and decides when
//! the broker is *left behind*: it is then not ready and closes its clients, until the store answers.
//!
//! **Invariant:** a proof ends by the clock, so a process that has stood still wakes without one. All times are those of
//! [`session_time`].

use std::time::Duration;

use broker_types::BrokerError;
use metadata::REJOIN_TIME;
use runtime::clock::session_time;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::owners::not_ready;

/// For this long after a request has needed a proof, further ones are expected.
const DEMAND_TIME: Duration = Duration::from_secs(10);

/// The latest proof of one broker, which serves all its requests.
#[derive(Default)]
pub struct Proof {
    state: watch::Sender<State>,
    is_left_behind: watch::Sender<bool>,
}

/// What a proof says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proven {
    pub until: Duration,
    /// When the store has answered last, if the proof is the word of the other brokers. No read would succeed now.
    pub store_silent_since: Option<Duration>,
    /// Whether the broker has lately been without any proof or without its registration. Others may then have taken bundles
    /// that it has not given up yet.
    pub has_returned: bool,
}

#[derive(Clone, Copy, Default)]
struct State {
    is_required: bool,
    /// When the question was sent whose answer is the latest proof.
    proven_at: Option<Duration>,
    /// When the last read was sent that the store has answered.
    answered_at: Duration,
    /// When that answer has arrived.
    heard_at: Duration,
    /// Whether a read has failed or the session has changed since then.
    is_interrupted: bool,
    returned_at: Option<Duration>,
    store: Store,
    needed_at: Option<Duration>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Store {
    #[default]
    Answering,
    Silent,
    AnsweringAgainSince(Duration),
}

/// For requests.
impl Proof {
    pub const LEASE: Duration = metadata::LEASE;

    /// Returns a proof that holds now, or that was asked for after this call. It may wait for as long as an outage lasts.
    pub async fn wait(&self) -> Proven {
        self.wait_for_younger(Proof::LEASE).await
    }

    /// Like [`Self::wait`], for an answer that may be outdated after this `age` already.
    pub(crate) async fn wait_for_younger(&self, age: Duration) -> Proven {
        let began = session_time();
        self.note_quietly(|state| state.needed_at = Some(began));
        let mut changes = self.state.subscribe();
        loop {
            let proven = changes.borrow_and_update().proven(began, session_time(), age);
            if let Some(proven) = proven {
                return proven;
            }
            // The need is recorded again before it is forgotten. The sender lives as long as `self`.
            let _ = timeout(DEMAND_TIME / 2, changes.changed()).await;
            self.note_quietly(|state| state.needed_at = Some(session_time()));
        }
    }

    /// Like [`Self::wait`], but fails with `ServiceNotReady` after `patience`.
    pub async fn require(&self, patience: Duration) -> Result<Proven, BrokerError> {
        timeout(patience, self.wait()).await.map_err(|_| Proof::refusal())
    }

    /// Returns the error of a request that has no proof.
    pub fn refusal() -> BrokerError {
        not_ready("this broker cannot reach the metadata store, and may have missed changes".to_owned())
    }

    pub fn is_left_behind(&self) -> bool {
        *self.is_left_behind.borrow()
    }

    /// Follows [`Self::is_left_behind`].
    pub fn watch_left_behind(&self) -> watch::Receiver<bool> {
        self.is_left_behind.subscribe()
    }

    /// Whether the last regular read of the store has failed, or is overdue.
    pub fn is_store_silent(&self) -> bool {
        self.state.borrow().store == Store::Silent
    }

    /// Whether the store is silent, or has been within this time.
    pub fn was_store_silent_within(&self, time: Duration) -> bool {
        match self.state.borrow().store {
            Store::Answering => false,
            Store::Silent => true,
            Store::AnsweringAgainSince(since) => session_time() < since + time,
        }
    }
}

/// For the task that collects the proofs.
impl Proof {
    /// Until this call, everything counts as proven.
    pub fn begin_to_require(&self) {
        self.state.send_modify(|state| state.is_required = true);
    }

    /// Records that the store has answered a read which was sent at this time, and whether this broker was awaited then.
    pub fn note_answer(&self, asked_at: Duration, is_awaited: bool) {
        self.state.send_modify(|state| state.on_answer(asked_at, is_awaited, session_time()));
        self.is_left_behind.send_if_modified(std::mem::take);
    }

    /// Records that a read has failed or that the session has changed.
    pub fn note_interruption(&self) {
        self.note_quietly(|state| state.is_interrupted = true);
    }

    pub fn note_silence(&self) {
        self.state.send_if_modified(|state| std::mem::replace(&mut state.store, Store::Silent) != Store::Silent);
    }

    /// Records that all other brokers have vouched for this one, when they were asked at this time.
    pub fn note_vouched(&self, asked_at: Duration) {
        self.state.send_modify(|state| state.proven_at = state.proven_at.max(Some(asked_at)));
    }

    pub fn note_left_behind(&self) {
        self.is_left_behind.send_replace(true);
    }

    /// Returns when the store is silent.
    pub async fn until_store_is_silent(&self) {
        // The sender lives as long as `self`.
        let _ = self.state.subscribe().wait_for(|state| state.store == Store::Silent).await;
    }

    /// Returns when the last read was sent that the store has answered.
    pub fn answered_at(&self) -> Duration {
        self.state.borrow().answered_at
    }

    /// Whether a proof holds now.
    pub fn holds(&self) -> bool {
        let now = session_time();
        self.state.borrow().proven(now, now, Proof::LEASE).is_some()
    }

    /// Whether others may have taken this broker's bundles without its knowledge.
    pub(crate) fn is_ownership_in_doubt(&self) -> bool {
        let (state, now) = (*self.state.borrow(), session_time());
        state.proven_at.is_some() && state.proven(now, now, Proof::LEASE).is_none_or(|proven| proven.has_returned)
    }

    /// Records that this broker's registration may have been deleted, as is done before its bundles are taken.
    pub(crate) fn note_unregistered(&self) {
        self.note_quietly(|state| state.returned_at = Some(session_time()));
    }

    /// Whether a request has recently needed a proof.
    pub fn is_needed(&self) -> bool {
        self.state.borrow().needed_at.is_some_and(|at| session_time() < at + DEMAND_TIME)
    }

    /// Changes what nobody waits for.
    fn note_quietly(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            change(state);
            false
        });
    }
}

impl State {
    /// Returns the proof for a request that has arrived at `began`.
    fn proven(&self, began: Duration, now: Duration, age: Duration) -> Option<Proven> {
        let proven_at = if self.is_required { self.proven_at? } else { now };
        let until = proven_at + Proof::LEASE;
        let is_vouched = self.is_required && proven_at > self.answered_at;
        (now < proven_at + age || began <= proven_at).then(|| Proven {
            until,
            store_silent_since: is_vouched.then_some(self.answered_at),
            has_returned: self.returned_at.is_some_and(|at| !is_vouched && now < at + REJOIN_TIME),
        })
    }

    fn on_answer(&mut self, asked_at: Duration, is_awaited: bool, now: Duration) {
        // A store that is merely slow lets proofs end too, but nobody takes this broker for dead. A whole lease between two answers is more
        // than that: the process or its connection has stood still for as long as other brokers wait for it.
        let has_stood_still = now > self.heard_at + Proof::LEASE;
        if (self.is_interrupted || has_stood_still) && self.proven_at.is_some_and(|last| now > last + Proof::LEASE) {
            self.returned_at = Some(now);
        }
        self.is_interrupted = false;
        self.heard_at = now;
        if self.store == Store::Silent {
            self.store = Store::AnsweringAgainSince(now);
        }
        self.answered_at = asked_at;
        if is_awaited {
            self.proven_at = self.proven_at.max(Some(asked_at));
        } else if self.proven_at.is_some() {
            self.returned_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The store answers the reads that were sent at the seconds `answers`. The result is the end of the proof, and
    /// whether it follows a return, for a request that has waited from `began` until `now`.
    fn check(answers: &[u64], (began, now): (u64, u64), expected: Option<(u64, bool)>) {
        let (mut state, time) = (State { is_required: true, ..State::default() }, Duration::from_secs);
        answers.iter().for_each(|at| state.on_answer(time(*at), true, time(*at)));
        let proven = state.proven(time(began), time(now), Proof::LEASE);
        assert_eq!(proven.map(|it| (it.until.as_secs(), it.has_returned)), expected);
    }

    #[test]
    fn a_proof_serves_its_lease_and_the_requests_that_were_waiting() {
        check(&[], (0, 0), None);
        check(&[5, 6], (7, 7), Some((8, false)));
        check(&[5, 6], (8, 8), None);
        // The store has taken longer than the lease to answer.
        check(&[5, 6], (6, 9), Some((8, false)));
    }

    #[test]
    fn a_time_without_proof_is_remembered_for_a_while() {
        check(&[5, 9], (9, 9), Some((11, true)));
        check(&[5, 9, 11, 13, 15, 17, 19, 21, 23], (24, 24), Some((25, false)));
    }

    #[test]
    fn an_answer_is_no_proof_unless_the_broker_is_awaited() {
        let mut state = State { is_required: true, ..State::default() };
        for (second, is_awaited, expected) in [
            (1, false, None),
            (2, true, Some((4, false))),
            (3, false, Some((4, true))),
            (4, false, None),
            (5, true, Some((7, true))),
        ] {
            let now = Duration::from_secs(second);
            state.on_answer(now, is_awaited, now);
            let proven = state.proven(now, now, Proof::LEASE);
            assert_eq!(proven.map(|it| (it.until.as_secs(), it.has_returned)), expected, "{second}");
        }
    }

    #[test]
    fn a_late_answer_is_a_return_only_after_an_interruption() {
        let time = Duration::from_millis;
        for (answer_ms, is_interrupted, expected) in [(2500, false, false), (2500, true, true), (3500, false, true)] {
            let mut state = State { proven_at: Some(Duration::ZERO), is_interrupted, ..State::default() };
            state.heard_at = time(1000);
            state.on_answer(time(1100), true, time(answer_ms));
            assert_eq!(state.returned_at.is_some(), expected, "{answer_ms} {is_interrupted}");
        }
    }
}
