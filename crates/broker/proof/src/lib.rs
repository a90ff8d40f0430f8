//! Decides when a broker may give a *final* answer from its copy of the metadata, such as the confirmation of a routed
//! message or the end of a topic. It has no I/O and no clock.
//!
//! A final answer rests on a question that was asked after its request arrived. The question goes to the metadata store,
//! or to all other *members* of the cluster. A member says yes if the asker has every change that this member has confirmed.
//! So a broker that makes a change needs nobody else: it only remembers whom it could not tell.
//!
//! Read [`Prover`]. `broker::Proof` shares one between requests, and `peers` asks and answers the questions.
//! `interleavings` plays every order of events on three brokers.
//!
//! # Invariants
//!
//! - When a request is proven, the asker has every change that any member confirmed before the request arrived.
//! - A broker is a member for all others once one member knows it, because that one says no to those who do not. The
//!   roster of `peers` keeps a new broker from confirming a change before that.

#[cfg(test)]
mod interleavings;

use std::collections::{BTreeMap, BTreeSet};

/// The state of one broker process. `B` names a broker across its restarts, and `P` one process of another broker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Prover<B, P> {
    last_request: Request,
    /// This request and all earlier ones may be answered.
    proven: Request,
    /// The other brokers that the store has listed last.
    listed: BTreeSet<B>,
    /// Counts the different lists. It is 0 until one has been read.
    listing: u64,
    /// Also has the brokers that are no longer listed, until a sync has brought their last changes.
    members: BTreeSet<B>,
    last_change: Change,
    /// The last change that a process has missed, or `None` if it has all. One without an entry has missed all.
    missed: BTreeMap<P, Option<Change>>,
}

/// Numbers the requests of one process in the order of their arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Request(u64);

/// Numbers the changes of one process. The first number stands for all that the broker's earlier processes have made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Change(u64);

/// One question, which serves all requests that have arrived before it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Question<B> {
    last_request: Request,
    listing: u64,
    /// The brokers that must all say yes. Each is told this list.
    pub members: BTreeSet<B>,
}

impl<B, P> Default for Prover<B, P> {
    fn default() -> Self {
        Prover {
            last_request: Request::default(),
            proven: Request::default(),
            listed: BTreeSet::new(),
            listing: 0,
            members: BTreeSet::new(),
            last_change: Change::default(),
            missed: BTreeMap::new(),
        }
    }
}

/// The side that asks.
impl<B: Clone + Ord, P: Clone + Ord> Prover<B, P> {
    pub fn on_request(&mut self) -> Request {
        self.last_request.0 += 1;
        self.last_request
    }

    pub fn is_proven(&self, request: Request) -> bool {
        request <= self.proven
    }

    pub fn has_waiting_requests(&self) -> bool {
        !self.is_proven(self.last_request)
    }

    /// Takes in the other brokers that the store lists.
    pub fn on_listed(&mut self, others: BTreeSet<B>) {
        if self.listing == 0 || self.listed != others {
            self.listing += 1;
            self.members.extend(others.iter().cloned());
            self.listed = others;
        }
    }

    /// Call this before the question is sent.
    pub fn question(&self) -> Question<B> {
        Question { last_request: self.last_request, listing: self.listing, members: self.members.clone() }
    }

    /// The store has answered, and the copy has all that was written before the question.
    pub fn on_synced(&mut self, question: &Question<B>) {
        self.proven = self.proven.max(question.last_request);
        if question.listing == self.listing && self.members != self.listed {
            self.members.clone_from(&self.listed);
            // The others may never have heard of the broker that has left, or of its changes.
            self.on_change(|_| false);
        }
    }

    /// These brokers have said yes. Returns whether that is a proof.
    pub fn on_agreed(&mut self, question: &Question<B>, agreeing: &BTreeSet<B>) -> bool {
        // The others have said yes on the condition that all who were asked do, even one that is no longer a member.
        let is_unanimous =
            question.listing > 0 && self.members.union(&question.members).all(|one| agreeing.contains(one));
        if is_unanimous {
            self.proven = self.proven.max(question.last_request);
        }
        is_unanimous
    }
}

/// The side that makes changes, and answers.
impl<B: Ord, P: Clone + Ord> Prover<B, P> {
    /// Call this after a change is stored and before it is confirmed. `is_told` says who has it in its copy.
    pub fn on_change(&mut self, is_told: impl Fn(&P) -> bool) {
        self.last_change.0 += 1;
        for (process, missed) in &mut self.missed {
            if !is_told(process) {
                *missed = Some(self.last_change);
            }
        }
    }

    /// Answers the question of another broker's process, which also asks the `members`.
    pub fn agrees(&self, asker: &B, process: &P, members: &BTreeSet<B>) -> bool {
        let asks_all = self.members.iter().all(|member| member == asker || members.contains(member));
        self.listing > 0 && asks_all && self.missed.get(process) == Some(&None)
    }

    /// Returns the last change that a process has missed, if there is one. It must then be made to sync with the store.
    pub fn begin_catch_up(&mut self, process: &P) -> Option<Change> {
        *self.missed.entry(process.clone()).or_insert(Some(self.last_change))
    }

    /// The process has made a sync that began after [`Self::begin_catch_up`] returned this change.
    pub fn on_caught_up(&mut self, process: &P, through: Change) {
        if let Some(missed) = self.missed.get_mut(process) {
            missed.take_if(|missed| *missed <= through);
        }
    }

    /// Forgets the processes that have ended. A wrong guess costs only a sync.
    pub fn retain_processes(&mut self, is_running: impl Fn(&P) -> bool) {
        self.missed.retain(|process, _| is_running(process));
    }
}
