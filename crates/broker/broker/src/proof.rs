//! Lets requests wait for the proof that this broker's copy of the cluster's state is current.
//!
//! An answer whose error costs only a retry needs no proof. A *final* one does: a confirmation, no route, out of range, no
//! retained message. The crate `proof` has the rule. In a cluster, `peers` asks the other brokers, and a task of the binary
//! (`broker/outages.rs`) asks the metadata store and decides when the broker is *left behind*: it is then not ready and closes
//! its clients, until the store answers. A standalone needs no proof.
//!
//! **Invariant:** the durations here decide whom to ask, and never whether an answer is a proof.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use broker_types::BrokerError;
use parking_lot::{Mutex, MutexGuard};
use runtime::clock::session_time;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::owners::not_ready;

/// The store is asked too if the other brokers take longer than this.
const MEMBERS_PATIENCE: Duration = Duration::from_millis(100);

/// Brokers are named by their ids, and their processes by their public keys.
pub type Prover = ::proof::Prover<String, String>;
pub type Question = ::proof::Question<String>;

/// The proofs of one broker. Cheap to clone.
#[derive(Clone, Default)]
pub struct Proof(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_required: AtomicBool,
    prover: Mutex<Prover>,
    /// Whether the last question to the other brokers has failed or is late.
    needs_store: AtomicBool,
    for_members: Notify,
    for_store: Notify,
    proven: Notify,
    missed: Notify,
    store: watch::Sender<Store>,
    is_left_behind: watch::Sender<bool>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Store {
    #[default]
    Answering,
    Silent,
    /// With a time of [`session_time`].
    AnsweringAgainSince(Duration),
}

/// For requests.
impl Proof {
    /// Returns when the watches have reported every change that any broker had confirmed before this call, or its writer has
    /// announced it here. That may take as long as an outage lasts. This is cancel-safe.
    pub async fn wait(&self) {
        if !self.is_required() {
            return;
        }
        let request = self.prover().on_request();
        self.0.for_members.notify_one();
        if self.0.needs_store.load(Relaxed) {
            self.0.for_store.notify_one();
        }
        let until_proven = async || loop {
            let proven = self.0.proven.notified();
            if self.prover().is_proven(request) {
                return;
            }
            proven.await;
        };
        if timeout(MEMBERS_PATIENCE, until_proven()).await.is_err() {
            self.turn_to_store();
            until_proven().await;
        }
    }

    /// Like [`Self::wait`], but fails with `ServiceNotReady` after `patience`.
    pub async fn require(&self, patience: Duration) -> Result<(), BrokerError> {
        timeout(patience, self.wait()).await.map_err(|_| Proof::refusal())
    }

    /// Returns the error of a request that has no proof.
    pub fn refusal() -> BrokerError {
        not_ready("this broker cannot reach the metadata store, and may have missed changes".to_owned())
    }

    pub(crate) fn is_required(&self) -> bool {
        self.0.is_required.load(Relaxed)
    }

    pub fn is_left_behind(&self) -> bool {
        *self.0.is_left_behind.borrow()
    }

    /// Follows [`Self::is_left_behind`].
    pub fn watch_left_behind(&self) -> watch::Receiver<bool> {
        self.0.is_left_behind.subscribe()
    }

    /// Whether the last regular read of the store has failed, or is overdue.
    pub fn is_store_silent(&self) -> bool {
        *self.0.store.borrow() == Store::Silent
    }

    /// Whether the store is silent, or has been within this time.
    pub fn was_store_silent_within(&self, time: Duration) -> bool {
        match *self.0.store.borrow() {
            Store::Answering => false,
            Store::Silent => true,
            Store::AnsweringAgainSince(since) => session_time() < since + time,
        }
    }
}

/// For the tasks that ask and answer. The `until` methods are cancel-safe.
impl Proof {
    /// Until this call, everything counts as proven.
    pub fn begin_to_require(&self) {
        self.0.is_required.store(true, Relaxed);
    }

    pub fn prover(&self) -> MutexGuard<'_, Prover> {
        self.0.prover.lock()
    }

    /// Returns when a request waits for a question to the other brokers.
    pub async fn until_members_are_needed(&self) {
        while !self.prover().has_waiting_requests() {
            self.0.for_members.notified().await;
        }
    }

    /// Records which brokers have said yes, and returns whether that is a proof.
    pub fn note_agreed(&self, question: &Question, agreeing: &BTreeSet<String>) -> bool {
        let is_proof = self.prover().on_agreed(question, agreeing);
        if is_proof {
            self.0.needs_store.store(false, Relaxed);
            self.0.proven.notify_waiters();
        }
        is_proof
    }

    /// Makes requests ask the store, until the other brokers have given a proof again.
    pub fn turn_to_store(&self) {
        self.0.needs_store.store(true, Relaxed);
        self.0.for_store.notify_one();
    }

    /// Returns when a request waits for a question to the store.
    pub async fn until_store_is_needed(&self) {
        while !(self.0.needs_store.load(Relaxed) && self.prover().has_waiting_requests()) {
            self.0.for_store.notified().await;
        }
    }

    /// Records that the watches have caught up with the store.
    pub fn note_synced(&self, question: &Question) {
        self.prover().on_synced(question);
        if self.is_store_silent() {
            self.0.store.send_replace(Store::AnsweringAgainSince(session_time()));
        }
        self.0.is_left_behind.send_if_modified(std::mem::take);
        self.note_missed();
        self.0.proven.notify_waiters();
    }

    /// Call this after a change is stored and before it is confirmed. `told` has the processes that know of it.
    pub fn note_change(&self, told: &BTreeSet<String>) {
        self.prover().on_change(|process| told.contains(process));
        self.note_missed();
    }

    /// Records that another broker may have to catch up.
    pub fn note_missed(&self) {
        self.0.missed.notify_one();
    }

    pub async fn until_missed(&self) {
        self.0.missed.notified().await;
    }

    pub fn note_silence(&self) {
        self.0.store.send_if_modified(|store| std::mem::replace(store, Store::Silent) != Store::Silent);
    }

    pub fn note_left_behind(&self) {
        self.0.is_left_behind.send_replace(true);
    }

    pub async fn until_store_is_silent(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.store.subscribe().wait_for(|store| *store == Store::Silent).await;
    }

    pub async fn until_store_answers(&self) {
        let _ = self.0.store.subscribe().wait_for(|store| *store != Store::Silent).await;
    }
}
