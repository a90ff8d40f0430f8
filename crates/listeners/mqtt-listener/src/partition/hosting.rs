//! The connected sessions that run on this broker, their *host*, although it does not own their partition: it has
//! borrowed them, or the partition has moved.
//!
//! Such a session sends its records to the new owner, and ends with its connection. `remote_sessions` is the owner's
//! side. A session that no owner has asked for in a while is closed, because it may have been started elsewhere.

use std::sync::Arc;
use std::time::Duration;

use broker::api::NamespaceName;
use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{DeletedNamespaces, Partition, Resident, Slot};
use crate::calls::{HostedSession, ListHosted};
use crate::connection::Cause;
use crate::records::SessionKey;
use crate::session::{Handle, Notice};

/// For how long sessions run without a call from the owner of their partition.
const LEASE: Duration = Duration::from_secs(30);

/// How often and at what interval the first call of a new owner looks whether the partition has closed here.
const CLOSING_POLLS: usize = 100;
const CLOSING_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Sessions by the numbers of their connections.
pub(super) type Connections = Arc<Mutex<HashMap<u64, Connected>>>;

/// A session that has a connection.
pub(super) struct Connected {
    key: SessionKey,
    is_logged: bool,
    /// It is being borrowed.
    is_pending: bool,
    handle: Handle,
    /// Dropped when the connection has ended and its last records are durable.
    waiters: Vec<oneshot::Sender<()>>,
}

/// Lists a session among those with a connection until it is dropped.
pub(crate) struct Presence {
    all: Connections,
    pub(crate) key: SessionKey,
    pub(crate) connection: u64,
}

/// The way to a session on this broker.
pub(crate) enum Address {
    Hosted(Handle),
    Resident(Arc<Partition>),
}

/// A closed partition that may still have connections.
pub(super) struct Former {
    partition: Arc<Partition>,
    lease_end: Instant,
}

impl Partition {
    /// Returns `None` if the partition has closed, because its next owner may not learn of the connection.
    pub(crate) fn enter(&self, key: &SessionKey, connection: u64, is_logged: bool, handle: Handle) -> Option<Presence> {
        let presence = Presence::new(&self.connected, key, connection, handle);
        presence.confirm(is_logged);
        (!self.is_closed()).then_some(presence)
    }
}

impl Address {
    pub(crate) fn send(&self, key: &SessionKey, notice: Notice) {
        match self {
            Address::Hosted(handle) => handle.send(notice),
            Address::Resident(partition) => partition.tell(key, notice),
        }
    }
}

impl Presence {
    fn new(all: &Connections, key: &SessionKey, connection: u64, handle: Handle) -> Presence {
        let session = Connected { key: key.clone(), is_logged: false, is_pending: true, handle, waiters: Vec::new() };
        all.lock().insert(connection, session);
        Presence { all: Arc::clone(all), key: key.clone(), connection }
    }

    /// Notes that the session runs.
    pub(crate) fn confirm(&self, is_logged: bool) {
        if let Some(session) = self.all.lock().get_mut(&self.connection) {
            (session.is_logged, session.is_pending) = (is_logged, false);
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.all.lock().remove(&self.connection);
    }
}

impl Slot {
    pub(crate) fn expect_loan(&self, key: &SessionKey, connection: u64, handle: Handle) -> Presence {
        Presence::new(&self.borrowed, key, connection, handle)
    }

    /// Notes that the owner knows this broker as a host.
    pub(crate) fn renew_loans(&self) {
        *self.loans_end.lock() = Instant::now() + LEASE;
    }

    /// Notes that the partition has closed on this broker.
    pub(super) fn begin_hosting(&self, partition: Arc<Partition>) {
        self.former.lock().push(Former { partition, lease_end: Instant::now() + LEASE });
        *self.open.lock() = None;
    }

    /// Answers the periodic call of the partition's owner.
    pub(crate) async fn list_hosted(&self, request: &ListHosted) -> Vec<HostedSession> {
        for _ in 0..CLOSING_POLLS {
            if !request.is_first || self.open.lock().is_none() {
                break;
            }
            sleep(CLOSING_POLL_INTERVAL).await;
        }
        for connection in &request.unknown {
            self.dismiss(*connection, Cause::Unavailable, None);
        }
        if !request.deleted.is_empty() {
            let namespaces = request.deleted.iter().filter_map(|name| NamespaceName::parse(name).ok()).collect();
            let (deleted, mut released) = DeletedNamespaces::new(namespaces);
            // A pending loan may be waiting for this call to end.
            let (unawaited, _) = DeletedNamespaces::new(deleted.namespaces.clone());
            self.for_each_hosted(move |_, Connected { handle, is_pending, .. }| {
                handle.send(Notice::Deleted(Arc::clone(if *is_pending { &unawaited } else { &deleted })));
            });
            released.recv().await;
        }
        self.former.lock().iter_mut().for_each(|former| former.lease_end = Instant::now() + LEASE);
        self.renew_loans();
        let mut hosted = Vec::new();
        self.for_each_hosted(|connection, Connected { key, is_logged, is_pending, .. }| {
            let name = request.is_first.then(|| key.into());
            hosted.push(HostedSession { connection, name, is_logged: *is_logged, is_pending: *is_pending });
        });
        hosted
    }

    /// Ends a connection whose client has connected again, and returns when its session has stored its last records.
    pub(crate) async fn take_over(&self, connection: u64) {
        let (waiter, ended) = oneshot::channel();
        self.dismiss(connection, Cause::TakenOver, Some(waiter));
        // The sender is only ever dropped.
        let _ = ended.await;
    }

    /// Returns the sessions of this partition that run on this broker, as its owner or as their host.
    pub(crate) fn sessions(&self) -> Vec<(SessionKey, Address)> {
        let mut all = Vec::new();
        self.for_each_hosted(|_, session| all.push((session.key.clone(), Address::Hosted(session.handle.clone()))));
        if let Some(partition) = self.here() {
            all.extend(
                partition.sessions.lock().keys().map(|key| (key.clone(), Address::Resident(Arc::clone(&partition)))),
            );
        }
        all
    }

    /// Returns those of them that are not dormant. A partition that is closing has them in one list or the other.
    pub(crate) fn tasks(&self) -> Vec<Handle> {
        let (mut all, open) = (Vec::new(), self.open.lock().clone());
        if let Some(partition) = open {
            all.extend(partition.sessions.lock().values().filter_map(Resident::task).cloned());
        }
        self.for_each_hosted(|_, session| all.push(session.handle.clone()));
        all
    }

    pub(super) fn end_expired_leases(&self) {
        if *self.loans_end.lock() <= Instant::now() {
            for session in self.borrowed.lock().values().filter(|session| !session.is_pending) {
                session.handle.send(Notice::Dismissed(Cause::Unavailable));
            }
        }
        self.former.lock().retain(|Former { partition, lease_end }| {
            let (connected, has_expired) = (partition.connected.lock(), *lease_end <= Instant::now());
            if has_expired {
                connected.values().for_each(|session| session.handle.send(Notice::Dismissed(Cause::Unavailable)));
            }
            !has_expired && (!connected.is_empty() || !partition.is_closed())
        });
    }

    fn dismiss(&self, connection: u64, cause: Cause, mut waiter: Option<oneshot::Sender<()>>) {
        for connections in self.hosted() {
            if let Some(session) = connections.lock().get_mut(&connection) {
                session.waiters.extend(waiter.take());
                session.handle.send(Notice::Dismissed(cause));
            }
        }
    }

    fn hosted(&self) -> Vec<Connections> {
        self.former.lock().iter().map(|former| &former.partition.connected).chain([&self.borrowed]).cloned().collect()
    }

    fn for_each_hosted(&self, mut visit: impl FnMut(u64, &Connected)) {
        for connections in self.hosted() {
            connections.lock().iter().for_each(|(connection, session)| visit(*connection, session));
        }
    }
}
