//! Tells all brokers of a change before it is confirmed, so that none gives a final answer without it.
//!
//! A broker that does not answer is waited for only as long as a [`Proof`] lasts. Its next proof includes the change.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use broker::Proof;
use futures_util::future::join_all;
use metadata::MetadataError;
use runtime::Backoff;
use thiserror::Error;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{Member, Owner, PULSAR, PeerError, Peers, Problem, Service};

/// Says that the caller has changed nodes of a [`metadata::View`]. The request has their paths with zero bytes between them,
/// and the answer is empty. A broker that offers this also calls it.
pub const CHANGES: Service = Service { name: "metadata-changes", ..PULSAR };

/// How long an announcement waits for a broker that answers, but refuses it.
const PATIENCE: Duration = Duration::from_secs(45);

/// Why a broker may lack a change.
#[derive(Debug, Error)]
pub enum AnnounceError {
    #[error(transparent)]
    Registry(#[from] MetadataError),
    #[error(transparent)]
    Refused(#[from] PeerError),
}

impl Peers {
    /// Calls a service on all brokers that offer it. On return, each has answered, or needs a new proof.
    pub async fn announce(&self, service: &Service, request: &[u8]) -> Result<(), AnnounceError> {
        // Without a lease, this broker may not know of one that has just registered.
        let (store, leases_end) = (self.0.registry.store(), Instant::now() + Proof::LEASE);
        if !store.has_lease() && !matches!(timeout_at(leases_end, store.sync_watches()).await, Ok(Ok(()))) {
            sleep_until(leases_end).await;
        }
        let (members, now) = (self.members().await?, Instant::now());
        // One that was taken for dead wrongly registers again as soon as its watch tells it so. It gets no further
        // proof until then.
        let lease_end = |member: &Member| member.left_at.filter(|_| self.is_dead(member)).unwrap_or(now) + Proof::LEASE;
        let (members, unconcerned): (Vec<_>, Vec<_>) =
            members.iter().partition(|member| member.offer(service).is_some());
        let brokers = Vec::from_iter(members.iter().map(|member| member.as_owner()));
        let calls =
            brokers.iter().zip(members).map(|(broker, one)| self.tell(service, broker, request, lease_end(one)));
        let answers = join_all(Vec::from_iter(calls)).await;
        let mut told = BTreeSet::from_iter(unconcerned.into_iter().map(Member::name));
        for (broker, has_answered) in brokers.iter().zip(answers) {
            told.extend(has_answered?.then(|| broker.name()));
        }
        self.go_on_with(&told).await;
        Ok(())
    }

    /// Returns true when the broker has answered, and false when its proof has ended.
    async fn tell(
        &self,
        service: &Service,
        broker: &Owner,
        request: &[u8],
        mut lease_end: Instant,
    ) -> Result<bool, PeerError> {
        let deadline = Instant::now() + PATIENCE;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        while Instant::now() < lease_end
            && let Ok(answer) = timeout_at(lease_end, self.call(service, broker, request)).await
        {
            let Err(error) = answer else { return Ok(true) };
            match &error.problem {
                // The process has probably ended. But a firewall may reject for one that serves until its proof ends.
                Problem::Connect { address, error } if error.kind() == ErrorKind::ConnectionRefused => {
                    lease_end =
                        self.refusing_since(address).map_or(lease_end, |since| lease_end.min(since + Proof::LEASE));
                }
                // It has stopped, or its session has expired, which takes longer than a proof lasts.
                Problem::NotRegistered => break,
                Problem::Refused(_) if Instant::now() >= deadline => return Err(error),
                Problem::Refused(_) => lease_end = Instant::now() + Proof::LEASE,
                _ => {}
            }
            let _ = timeout_at(lease_end, backoff.wait()).await;
        }
        Ok(false)
    }
}
