//! Tells all brokers of a change before it is confirmed.
//!
//! A broker that does not answer is waited for only as long as the lease of its view lasts. The [`Proof`] remembers that it has
//! missed the change, so it gives no final answer before it has caught up with the store.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use broker::Proof;
use futures_util::future::join_all;
use metadata::{LEASE, MetadataError};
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
    #[error(
        "none of the brokers that ran before this one ({brokers}) has heard of it, and they may still be running: \
         start one of them or give it the metadata store back, or, if all have ended, start one broker with \
         amqpAwaitFormerBrokers=false"
    )]
    NotOnRoster { brokers: String },
}

/// Records a change when it is dropped, because its writer may go on also after an error or a timeout.
struct Announcement<'a> {
    proof: &'a Proof,
    /// The public keys of the processes that have the change, or do not need it.
    told: BTreeSet<String>,
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        self.proof.note_change(&self.told);
    }
}

impl Peers {
    /// Calls a service on all brokers that offer it. On return, each has answered, or needs the store for its next proof.
    pub async fn announce(&self, service: &Service, request: &[u8]) -> Result<(), AnnounceError> {
        let mut announcement = Announcement { proof: &self.0.proof, told: BTreeSet::new() };
        // Without a lease, this broker may not know of one that has just registered.
        let (store, leases_end) = (self.0.registry.store(), Instant::now() + LEASE);
        if !store.has_lease() && !matches!(timeout_at(leases_end, store.sync_watches()).await, Ok(Ok(()))) {
            sleep_until(leases_end).await;
        }
        let (members, now) = (self.members().await?, Instant::now());
        // One that was taken for dead wrongly registers again as soon as its watch tells it so. It gets no further
        // lease until then.
        let lease_end = |member: &Member| member.left_at.filter(|_| self.is_dead(member)).unwrap_or(now) + LEASE;
        let has_or_spares = async |member: &Member| match member.offer(service) {
            Some(_) => self.tell(service, &member.as_owner(), request, lease_end(member)).await,
            None => Ok(true),
        };
        let answers = join_all(Vec::from_iter(members.iter().map(has_or_spares))).await;
        let told = members.iter().zip(&answers).filter(|(_, answer)| matches!(answer, Ok(true)));
        announcement.told.extend(told.map(|(member, _)| member.record.public_key.clone()));
        Ok(answers.into_iter().try_for_each(|answer| answer.map(drop))?)
    }

    /// Returns true when the broker has answered, and false when its lease has ended.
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
                // The process has probably ended. But a firewall may reject for one that serves until its lease ends.
                Problem::Connect { address, error } if error.kind() == ErrorKind::ConnectionRefused => {
                    lease_end = self.refusing_since(address).map_or(lease_end, |since| lease_end.min(since + LEASE));
                }
                // It has stopped, or its session has expired, which takes longer than a lease lasts.
                Problem::NotRegistered => break,
                Problem::Refused(_) if Instant::now() >= deadline => return Err(error),
                Problem::Refused(_) => lease_end = Instant::now() + LEASE,
                _ => {}
            }
            let _ = timeout_at(lease_end, backoff.wait()).await;
        }
        Ok(false)
    }
}
