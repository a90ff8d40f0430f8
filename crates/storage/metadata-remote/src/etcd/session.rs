//! Maintains the etcd session, which is a lease: renews it, publishes its state, and replaces it when it is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use metadata::backend::{SessionCell, Watchers};
use metadata::{ConnectError, ConnectOptions, Event, MetadataError, Session, SessionState, Watch, WatchScope};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};

use super::batching::Batcher;
use super::changes::{self, Delivery};
use super::config::Config;
use super::members::Members;
use super::wire::proto::{RangeRequest, ResponseHeader};
use super::wire::{Etcd, Failure, NO_SPACE, below, describe};
use crate::on_demand::OnDemand;
use crate::remote::{Attempts, BACKOFF, InFlightLimit, NoSession, first_session, log_interruption};

/// Timeout for revoking the lease on close. After that, the lease is left to expire.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);
/// Timeout of one attempt to get a lease.
const GRANT_WITHIN: Duration = Duration::from_secs(5);
/// Delay between attempts to renew an overdue lease.
const RENEW_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// The etcd client and its current lease, shared by requests and background tasks.
pub(super) struct EtcdSession {
    pub(super) etcd: Etcd,
    /// The endpoints separated by commas, for messages.
    endpoints: String,
    /// The time to live that is requested for each lease.
    ttl_seconds: i64,
    pub(super) operation_timeout: Duration,
    /// The session state that users of the store observe.
    pub(super) session: SessionCell,
    /// The attempts to create ephemeral nodes, used to settle the outcome after a lost response.
    pub(super) attempts: Attempts,
    pub(super) in_flight: InFlightLimit,
    pub(super) batcher: Batcher,
    pub(super) scope: WatchScope,
    /// The watches inside the scope. The others are in `on_demand`.
    pub(super) watchers: Arc<Watchers>,
    pub(super) delivery: Arc<Delivery>,
    on_demand: OnDemand,
    /// The current lease, or `None` between sessions and after the store is closed.
    lease: Mutex<Option<Lease>>,
    /// The highest etcd revision seen in any response.
    revision: AtomicI64,
    /// Whether the store has answered with a revision below `revision`. There is no session until it is back there,
    /// because the watches would wait for a revision in the future.
    is_behind: watch::Sender<bool>,
    closed: AtomicBool,
}

/// An etcd lease. Its keys are deleted unless it is renewed within `ttl`.
#[derive(Clone, Copy, Debug)]
struct Lease {
    id: i64,
    ttl: Duration,
    /// When the last successful grant or renewal was sent. The server restarted the time to live no earlier than this.
    renewed: Instant,
}

impl EtcdSession {
    /// Connects and gets the first lease. Also returns the store's revision at that time.
    pub(super) async fn connect(
        endpoints: &[String],
        options: &ConnectOptions,
    ) -> Result<(EtcdSession, i64), ConnectError> {
        let config = Config::read(options)?;
        let etcd_session = EtcdSession {
            etcd: Etcd::new(Members::new(endpoints, &config)?, config.login),
            endpoints: endpoints.join(","),
            // etcd counts whole seconds.
            ttl_seconds: options.session_timeout.as_secs().max(1).try_into().unwrap_or(i64::MAX),
            operation_timeout: options.operation_timeout,
            session: SessionCell::new(1),
            attempts: Attempts::default(),
            in_flight: InFlightLimit::new("etcd"),
            batcher: Batcher::new(),
            watchers: Arc::default(),
            delivery: Arc::default(),
            scope: options.watch_scope,
            on_demand: OnDemand::new(),
            lease: Mutex::new(None),
            revision: AtomicI64::new(0),
            is_behind: watch::Sender::new(false),
            closed: AtomicBool::new(false),
        };
        let open = || async {
            etcd_session.first_lease().await.map_err(|status| match status.code() {
                // etcd reports a wrong or missing password as `InvalidArgument`.
                Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => {
                    NoSession::Permanent(ConnectError::Refused { reason: status.message().to_owned() })
                }
                _ if Failure::of(&status) == Failure::NoSpace => NoSession::Temporary(NO_SPACE.to_owned()),
                _ => NoSession::Temporary(describe(&status)),
            })
        };
        let first = first_session(&etcd_session.endpoints, options.connect_deadline, open).await?;
        let session = etcd_session.session.get();
        etcd_session.session.set(Session { timeout: first.ttl, ..session });
        *etcd_session.lease.lock() = Some(first);
        let revision = etcd_session.revision();
        Ok((etcd_session, revision))
    }

    /// Reads a key and then gets a lease. etcd grants leases to unauthenticated clients too, so only the read shows
    /// whether this client is authorized.
    async fn first_lease(&self) -> Result<Lease, Status> {
        self.read_header("/").await?;
        self.grant().await
    }

    /// Returns the header of a linearizable read below `path`.
    async fn read_header(&self, path: &str) -> Result<Option<ResponseHeader>, Status> {
        let (key, range_end) = below(path);
        let any = RangeRequest { key, range_end, limit: 1, keys_only: true, ..RangeRequest::default() };
        let answer = timeout(GRANT_WITHIN, self.etcd.range(any)).await;
        Ok(answer.map_err(|_| Status::deadline_exceeded("no answer"))??.header)
    }

    /// Returns whether the store answers, and has reached every revision seen so far.
    async fn is_current(&self) -> bool {
        let seen = self.revision();
        // etcd counts all keys of a range, so an empty one is read.
        self.read_header("/hulse-revision").await.is_ok_and(|header| self.check_revision(seen, header).is_ok())
    }

    /// Returns when the store has gone back in time. A lease survives the restore of a snapshot, so a client that only
    /// watches needs a read every `interval` to notice.
    async fn until_behind(&self, interval: Duration) {
        let mut is_behind = self.is_behind.subscribe();
        while timeout(interval, is_behind.wait_for(|is_behind| *is_behind)).await.is_err() {
            self.is_current().await;
        }
    }

    async fn grant(&self) -> Result<Lease, Status> {
        let sent_at = Instant::now();
        let granted = timeout(GRANT_WITHIN, self.etcd.grant(self.ttl_seconds)).await;
        let granted = granted.map_err(|_| Status::deadline_exceeded("no answer"))??;
        self.observe_revision(granted.header.map_or(0, |header| header.revision));
        Ok(Lease { id: granted.id, ttl: seconds(granted.ttl), renewed: sent_at })
    }

    /// Background task that runs for the lifetime of the store. Each loop iteration covers one session.
    pub(super) async fn maintain(self: Arc<Self>) {
        loop {
            let Some(lease) = *self.lease.lock() else { return };
            // Either branch ends the session, so nothing is lost when the other one is dropped.
            runtime::select! {
                () = self.renew_until_lost(lease) => {}
                () = self.until_behind(lease.ttl / 3) => {}
            }
            self.set(SessionState::Lost);
            *self.lease.lock() = None;
            self.attempts.clear();
            tracing::warn!(endpoints = self.endpoints, "metadata session lost");

            let next = self.replace(lease.id).await;
            let mut current = self.lease.lock();
            if self.closed.load(Ordering::Acquire) {
                return;
            }
            *current = Some(next);
            let Session { generation, .. } = self.session.get();
            // Publish `Resync` only once reads and writes work again.
            self.session.set(Session { state: SessionState::Alive, generation: generation + 1, timeout: next.ttl });
            self.watchers.publish(&[Event::Resync]);
            self.on_demand.resync();
            drop(current);
            tracing::info!(endpoints = self.endpoints, "new metadata session");
        }
    }

    async fn renew_until_lost(&self, mut lease: Lease) {
        loop {
            let due = lease.renewed + lease.ttl / 3;
            sleep_until(due).await;
            // Until this deadline, a renewal may have reached the server even if its response was lost. After it, other
            // clients may have taken over this session's ephemeral nodes.
            let expires_at = lease.renewed + lease.ttl;
            loop {
                let sent_at = Instant::now();
                if sent_at >= expires_at {
                    return;
                }
                match timeout((lease.ttl / 3).min(expires_at - sent_at), self.etcd.keep_alive(lease.id)).await {
                    Ok(Ok(0)) => return,
                    Ok(Ok(ttl)) => {
                        lease = Lease { ttl: seconds(ttl), renewed: sent_at, ..lease };
                        self.set(SessionState::Alive);
                        break;
                    }
                    Ok(Err(error)) => {
                        tracing::debug!(endpoints = self.endpoints, %error, "cannot renew the etcd lease")
                    }
                    Err(_) => tracing::debug!(endpoints = self.endpoints, "etcd lease renewal timed out"),
                }
                self.set(SessionState::Suspended);
                sleep(RENEW_AGAIN_AFTER).await;
            }
        }
    }

    /// Revokes the old lease and then gets a new one. The order ensures that no ephemeral node outlives the session
    /// that was reported as lost.
    async fn replace(&self, old: i64) -> Lease {
        let mut backoff = BACKOFF;
        loop {
            match timeout(GRANT_WITHIN, self.etcd.revoke(old)).await {
                Ok(Ok(())) => break,
                Ok(Err(error)) => {
                    tracing::debug!(endpoints = self.endpoints, %error, "cannot revoke the old etcd lease yet")
                }
                Err(_) => {}
            }
            backoff.wait().await;
        }
        while !self.is_current().await {
            backoff.wait().await;
        }
        self.is_behind.send_replace(false);
        loop {
            match self.grant().await {
                Ok(lease) => return lease,
                Err(error) => tracing::debug!(endpoints = self.endpoints, %error, "cannot get a new etcd lease yet"),
            }
            backoff.wait().await;
        }
    }

    /// Publishes a new session state, unless the store has been closed.
    fn set(&self, state: SessionState) {
        let lease = self.lease.lock();
        let session = self.session.get();
        if lease.is_some() && session.state != state {
            log_interruption(&self.endpoints, session.state, state);
            self.session.set(Session { state, ..session });
        }
    }

    /// Returns the id of the current lease.
    pub(super) fn lease(&self) -> Result<i64, MetadataError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(MetadataError::Closed);
        }
        let is_behind = *self.is_behind.borrow();
        self.lease.lock().filter(|_| !is_behind).map(|lease| lease.id).ok_or(MetadataError::SessionLost)
    }

    /// Records the revision of a linearizable response, and ends the session if it is below `seen`, the highest one
    /// before the request was sent. A lagging member catches up before it gives such a response.
    pub(super) fn check_revision(&self, seen: i64, header: Option<ResponseHeader>) -> Result<(), MetadataError> {
        let found = header.map_or(seen, |header| header.revision);
        if found >= seen {
            self.observe_revision(found);
            return Ok(());
        }
        if !self.is_behind.send_replace(true) {
            tracing::error!(
                endpoints = self.endpoints,
                seen,
                found,
                "the metadata store went back in time and is not used; bring back the current store, or stop all \
                 brokers and proxies and start every bookie once with --accept-older-store"
            );
        }
        Err(MetadataError::SessionLost)
    }

    /// Records the store revision reported in a response.
    fn observe_revision(&self, revision: i64) {
        self.revision.fetch_max(revision, Ordering::AcqRel);
    }

    /// Returns the highest revision seen in any response.
    pub(super) fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Starts a watch that receives only changes newer than every response seen so far.
    pub(super) fn watch(&self, prefix: &str) -> Watch {
        let after = self.revision();
        if self.scope.covers(prefix) {
            return self.watchers.watch_after(prefix, after);
        }
        let follow = |watchers| changes::follow(self.etcd.clone(), vec![prefix.to_owned()], watchers, after + 1, None);
        self.on_demand.watch(prefix, after, follow)
    }

    /// Marks the store as closed, and returns the lease that the caller must still revoke.
    pub(super) fn end(&self) -> Option<i64> {
        self.closed.store(true, Ordering::Release);
        let lease = self.lease.lock().take();
        let session = self.session.get();
        self.session.set(Session { state: SessionState::Lost, ..session });
        self.watchers.close();
        self.on_demand.close();
        lease.map(|lease| lease.id)
    }

    pub(super) async fn release(&self, lease: i64) {
        if !matches!(timeout(CLOSE_WITHIN, self.etcd.revoke(lease)).await, Ok(Ok(()))) {
            tracing::warn!(endpoints = self.endpoints, "metadata session could not be closed; it will expire");
        }
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.try_into().unwrap_or_default())
}
