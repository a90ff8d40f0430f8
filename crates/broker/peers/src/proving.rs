//! The calls by which brokers give each other a [`Proof`](broker::Proof) without the metadata store.
//!
//! | Request | Answer |
//! |---|---|
//! | A question: the caller's id, its public key, `1` if it misses the store or else `0`, and the ids of all brokers that it asks, with zero bytes between them | One byte, a [`Standing`] |
//! | Nothing. The callee has missed a change of the caller. | Nothing, when the callee's watches have caught up with the store |

use std::collections::BTreeSet;
use std::time::Duration;

use broker::Question;
use broker::api::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use metadata::{LEASE, REJOIN_TIME};
use tokio::time::{sleep, timeout};

use crate::calling::CONNECT_TIMEOUT;
use crate::{Member, PULSAR, Peers, Problem, Service};

pub const PROOF: Service = Service { name: "proof", ..PULSAR };

/// Brokers get the store back one after the other. Those that have it say for this long that it is away, in which they also
/// leave all bundles to their last owners.
const RETURN_TIME: Duration = REJOIN_TIME.saturating_sub(LEASE.saturating_mul(2));

/// How long a question waits for the registry. The caller must get an answer, or it would take itself for isolated.
pub(crate) const REGISTRY_PATIENCE: Duration = Duration::from_secs(1);

/// The pause after a call that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// With more other brokers than this, one call to the store is cheaper than a call to each.
const MOST_ASKED: usize = 8;

/// What another broker says about this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is no longer registered, so its bundles are given to others.
    Unregistered = 0,
    /// It is registered, but may have missed changes.
    Behind = 1,
    /// It has all changes of the other broker.
    Current = 2,
    /// The same, but both have lost the store.
    CurrentWithoutStore = 3,
    /// The other broker cannot read the registry, or has refused the question.
    Unknown = 4,
}

impl Peers {
    /// Asks the other brokers on behalf of the requests that wait for a proof, and makes those catch up that have missed a
    /// change of this one. It never returns.
    pub async fn exchange_proofs(&self) {
        tokio::join!(self.ask_for_requests(), self.keep_others_current());
    }

    async fn ask_for_requests(&self) {
        let proof = &self.0.proof;
        loop {
            proof.until_members_are_needed().await;
            if !Box::pin(self.ask_members()).await {
                proof.turn_to_store();
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns whether that has given a proof.
    async fn ask_members(&self) -> bool {
        let proof = &self.0.proof;
        let Ok(Ok(listing)) = timeout(REGISTRY_PATIENCE, self.0.registry.listing()).await else { return false };
        let question = proof.prover().question();
        let is_asked = |member: &&Member| {
            question.members.contains(&member.id) && member.offer(&PROOF).is_some() && !self.is_dead(member)
        };
        let asked = Vec::from_iter(listing.members.iter().filter(is_asked));
        // Only the store knows of a broker that has joined while this one stood still.
        let prefers_store = !self.0.registry.store().has_lease() || asked.len() > MOST_ASKED;
        if asked.len() < question.members.len()
            || self.lacks_roster(&listing)
            || prefers_store && !proof.is_store_silent()
        {
            return false;
        }
        let ask = async |member: &Member| match self.ask_standing(member, &question).await? {
            Standing::Current | Standing::CurrentWithoutStore => Some(member.id.clone()),
            Standing::Unregistered | Standing::Behind | Standing::Unknown => None,
        };
        let agreeing = join_all(Vec::from_iter(asked.into_iter().map(ask))).await;
        proof.note_agreed(&question, &BTreeSet::from_iter(agreeing.into_iter().flatten()))
    }

    async fn keep_others_current(&self) {
        let proof = &self.0.proof;
        let mut calls = FuturesUnordered::new();
        let mut called = BTreeSet::new();
        loop {
            let registered = self.outdated_members().unwrap_or_default();
            for member in registered.iter().filter(|member| member.offer(&PROOF).is_some() && !self.is_dead(member)) {
                let process = &member.record.public_key;
                let missed = proof.prover().begin_catch_up(process);
                if let Some(missed) = missed
                    && called.insert(process.clone())
                {
                    let member = member.clone();
                    calls.push(async move {
                        let call = Box::pin(self.call_member(&PROOF, &member, &[]));
                        match timeout(CONNECT_TIMEOUT, call).await {
                            Ok(Ok(_)) => proof.prover().on_caught_up(&member.record.public_key, missed),
                            Ok(Err(_)) | Err(_) => sleep(RETRY_DELAY).await,
                        }
                        member.record.public_key
                    });
                }
            }
            // Both branches are cancel-safe, and lead to the same look at all brokers.
            runtime::select! {
                biased;
                Some(process) = calls.next() => {
                    called.remove(&process);
                }
                () = proof.until_missed() => {}
            }
        }
    }

    /// Asks another broker about this one. Returns `None` if it does not answer.
    pub async fn ask_standing(&self, member: &Member, question: &Question) -> Option<Standing> {
        match timeout(CONNECT_TIMEOUT, Box::pin(self.request_standing(member, question))).await.ok()? {
            Ok(standing) => Some(standing),
            Err(Problem::Refused(why)) if why == Problem::WrongKey.to_string() => Some(Standing::Unregistered),
            // A broker that refuses has been reached, and a mismatch of the settings says nothing about the network.
            Err(Problem::Refused(_) | Problem::NeedsTls | Problem::NoTlsPort) => Some(Standing::Unknown),
            Err(_) => None,
        }
    }

    /// Whether all other brokers say that this one is registered.
    pub async fn is_known_to_all(&self) -> bool {
        let Ok(members) = self.members().await else { return false };
        let question = self.0.proof.prover().question();
        let answers = join_all(members.iter().map(|member| self.request_standing(member, &question))).await;
        answers
            .iter()
            .all(|answer| matches!(answer, Ok(Standing::Behind | Standing::Current | Standing::CurrentWithoutStore)))
    }

    async fn request_standing(&self, member: &Member, question: &Question) -> Result<Standing, Problem> {
        if member.offer(&PROOF).is_none() {
            // The handshake shows whether this broker is registered.
            return self.connect(&PULSAR, member, &[]).await.map(|_| Standing::Behind);
        }
        let own_key = self.0.own.lock().public_key.clone();
        let misses_store = if self.0.proof.is_store_silent() { "1" } else { "0" };
        let fields = [self.0.registry.own_id(), &own_key, misses_store]
            .into_iter()
            .chain(question.members.iter().map(String::as_str));
        let answer = self.call_member(&PROOF, member, Vec::from_iter(fields).join("\0").as_bytes()).await?;
        use Standing::*;
        let known = [Unregistered, Behind, Current, CurrentWithoutStore, Unknown];
        known.into_iter().find(|one| answer.first() == Some(&(*one as u8))).ok_or(Problem::Malformed)
    }

    /// Answers a call of the service [`PROOF`].
    pub async fn answer_for_proof(&self, request: &[u8]) -> Result<Bytes, BrokerError> {
        if request.is_empty() {
            let synced = self.0.registry.store().sync_watches().await;
            return synced
                .map(|()| Bytes::new())
                .map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.to_string()));
        }
        let request = String::from_utf8_lossy(request);
        let mut fields = request.split('\0').map(str::to_owned);
        let (Some(caller), Some(process), Some(misses_store)) = (fields.next(), fields.next(), fields.next()) else {
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, Problem::Malformed.to_string()));
        };
        let standing = match self.standing_of(&caller, &process, &fields.collect()).await {
            Standing::Current if misses_store == "1" && self.is_store_away().await => Standing::CurrentWithoutStore,
            standing => standing,
        };
        Ok(Bytes::copy_from_slice(&[standing as u8]))
    }

    async fn standing_of(&self, caller: &String, process: &String, asked: &BTreeSet<String>) -> Standing {
        let proof = &self.0.proof;
        // The change that cannot be read may be the caller's removal or its return, so outdated members decide nothing.
        let Ok(Ok(members)) = timeout(REGISTRY_PATIENCE, self.members()).await else { return Standing::Unknown };
        if !members.iter().any(|member| member.is_serving && member.id == *caller) {
            Standing::Unregistered
        } else if !proof.prover().agrees(caller, process, asked) {
            proof.note_missed();
            Standing::Behind
        } else {
            Standing::Current
        }
    }

    async fn is_store_away(&self) -> bool {
        self.0.proof.was_store_silent_within(RETURN_TIME) || !self.0.registry.store().is_answering().await
    }
}
