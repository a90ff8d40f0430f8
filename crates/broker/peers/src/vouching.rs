//! How brokers vouch for each other while the metadata store is silent, which gives them a [`Proof`] without it.
//!
//! A broker vouches for a caller if the store is away here too, and it has not gone on without the caller. That is also a
//! promise: for [`Proof::LEASE`], it completes no change of which the caller has not heard ([`Peers::announce`]).
//!
//! The request is the time since the store has last answered the caller, in milliseconds as a big-endian 64-bit integer,
//! and the URL of the caller's admin REST API. The answer is one byte, a [`Standing`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broker::Proof;
use broker::api::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use futures_util::future::join_all;
use metadata::REJOIN_TIME;
use runtime::clock::session_time;
use tokio::time::{sleep, timeout};

use crate::calling::CONNECT_TIMEOUT;
use crate::{Member, PULSAR, Peers, Problem, Service};

pub const VOUCHING: Service = Service { name: "vouching", ..PULSAR };

/// Brokers get the store back one after the other. Those that have it vouch for this long, in which they also leave all
/// bundles to their last owners.
const RETURN_TIME: Duration = REJOIN_TIME.saturating_sub(Proof::LEASE.saturating_mul(2));

/// How long a question waits for the registry. The caller must get an answer, or it would take itself for isolated.
pub(crate) const REGISTRY_PATIENCE: Duration = Duration::from_secs(1);

/// What another broker says about this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is no longer registered, so its bundles are given to others.
    Unregistered = 0,
    /// It is registered, but may have missed changes.
    Registered = 1,
    Vouched = 2,
    /// The other broker cannot read the registry, or has refused the question.
    Unknown = 3,
}

/// What this broker has promised to the others, and what they have missed. The times are those of [`session_time`].
#[derive(Default)]
pub(crate) struct Vouchers {
    by_name: BTreeMap<String, Voucher>,
    /// When this broker last completed a change. A broker without an entry has missed it, even if it has registered since.
    changed_at: Option<Duration>,
}

struct Voucher {
    expires_at: Duration,
    /// When this broker last completed a change without an answer of that one.
    missed_at: Option<Duration>,
}

impl Peers {
    /// Asks another broker about this one. Returns `None` if it does not answer.
    pub async fn ask_standing(&self, member: &Member, proof: &Proof) -> Option<Standing> {
        match timeout(CONNECT_TIMEOUT, Box::pin(self.request_standing(member, proof))).await.ok()? {
            Ok(standing) => Some(standing),
            Err(Problem::Refused(why)) if why == Problem::WrongKey.to_string() => Some(Standing::Unregistered),
            // A broker that refuses has been reached, and a mismatch of the settings says nothing about the network.
            Err(Problem::Refused(_) | Problem::NeedsTls | Problem::NoTlsPort) => Some(Standing::Unknown),
            Err(_) => None,
        }
    }

    /// Whether all other brokers say that this one is registered.
    pub async fn is_known_to_all(&self, proof: &Proof) -> bool {
        let Ok(members) = self.members().await else { return false };
        let answers = join_all(members.iter().map(|member| self.request_standing(member, proof))).await;
        answers.iter().all(|answer| matches!(answer, Ok(Standing::Registered | Standing::Vouched)))
    }

    async fn request_standing(&self, member: &Member, proof: &Proof) -> Result<Standing, Problem> {
        if member.offer(&VOUCHING).is_none() {
            // A broker of 0.7.0 tells only whether this one is registered. It announces its changes for as long as it
            // is reached, so it can extend a proof, but cannot give one back.
            self.connect(&PULSAR, member, &[]).await?;
            return Ok(if proof.holds() { Standing::Vouched } else { Standing::Registered });
        }
        let silence_ms = session_time().saturating_sub(proof.answered_at()).as_millis() as u64;
        let request = [&silence_ms.to_be_bytes(), self.own_name().as_bytes()].concat();
        let answer = self.call_member(&VOUCHING, member, &request).await?;
        let known = [Standing::Unregistered, Standing::Registered, Standing::Vouched, Standing::Unknown];
        known.into_iter().find(|one| answer.first() == Some(&(*one as u8))).ok_or(Problem::Malformed)
    }

    /// Answers [`Self::ask_standing`].
    pub async fn answer_standing(&self, proof: &Proof, request: &[u8]) -> Result<Bytes, BrokerError> {
        let malformed = || BrokerError::new(BrokerErrorKind::InvalidArgument, Problem::Malformed.to_string());
        let (silence_ms, caller) = request.split_first_chunk().ok_or_else(malformed)?;
        let answered_at = session_time().saturating_sub(Duration::from_millis(u64::from_be_bytes(*silence_ms)));
        let caller = str::from_utf8(caller).map_err(|_| malformed())?;
        let is_away = proof.was_store_silent_within(RETURN_TIME) || !self.0.registry.store().is_answering().await;
        let Ok(Ok(members)) = timeout(REGISTRY_PATIENCE, self.members()).await else {
            // The change that cannot be read may be the caller's removal or its return, so outdated members decide nothing.
            return Ok(Bytes::copy_from_slice(&[Standing::Unknown as u8]));
        };
        let standing = match members.iter().any(|member| member.is_serving && member.name() == caller) {
            false => Standing::Unregistered,
            true if is_away && self.0.vouchers.lock().issue(caller, answered_at, &members) => Standing::Vouched,
            true => Standing::Registered,
        };
        Ok(Bytes::copy_from_slice(&[standing as u8]))
    }

    /// Call this before a change is confirmed that only the `told` brokers have or do not need. No other is vouched for until
    /// it has caught up with the store. It returns when only the former can still rely on this broker.
    pub(crate) async fn go_on_with(&self, told: &BTreeSet<&str>) {
        let now = session_time();
        let last_expiry = self.0.vouchers.lock().note_change(told, now);
        if let Some(left) = last_expiry.and_then(|expiry| expiry.checked_sub(now)) {
            sleep(left).await;
        }
    }

    fn own_name(&self) -> String {
        self.0.own.lock().name().to_owned()
    }
}

impl Vouchers {
    fn of(&mut self, name: &str) -> &mut Voucher {
        let missed_at = self.changed_at;
        self.by_name.entry(name.to_owned()).or_insert(Voucher { expires_at: Duration::ZERO, missed_at })
    }

    /// Returns when the last voucher expires of a broker that has not been told.
    fn note_change(&mut self, told: &BTreeSet<&str>, now: Duration) -> Option<Duration> {
        for name in told {
            self.of(name);
        }
        self.changed_at = Some(now);
        self.by_name.retain(|name, voucher| voucher.expires_at > now || told.contains(&**name));
        let mut last_expiry = None;
        for (_, voucher) in self.by_name.iter_mut().filter(|(name, _)| !told.contains(name.as_str())) {
            voucher.missed_at = Some(now);
            last_expiry = last_expiry.max(Some(voucher.expires_at));
        }
        last_expiry
    }

    /// Returns false if the broker has missed a change since the store has answered it.
    fn issue(&mut self, name: &str, answered_at: Duration, members: &[Member]) -> bool {
        let now = session_time();
        if self.by_name.len() > 2 * members.len() {
            self.by_name
                .retain(|name, voucher| voucher.expires_at > now || members.iter().any(|one| one.name() == name));
        }
        let voucher = self.of(name);
        let is_current = voucher.missed_at.is_none_or(|missed_at| missed_at < answered_at);
        if is_current {
            voucher.expires_at = now + Proof::LEASE;
        }
        is_current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_that_was_not_told_must_have_caught_up_since_whether_it_was_registered_or_not() {
        let (mut vouchers, at) = (Vouchers::default(), Duration::from_secs);
        vouchers.note_change(&["early", "gone"].into(), at(10));
        vouchers.note_change(&["early"].into(), at(20));
        vouchers.note_change(&["early", "late"].into(), at(30));
        let missed = ["early", "late", "gone", "unknown"].map(|name| vouchers.of(name).missed_at);
        assert_eq!(missed, [None, Some(at(20)), Some(at(30)), Some(at(30))]);
    }
}
