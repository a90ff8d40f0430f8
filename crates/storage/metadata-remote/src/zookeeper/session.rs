//! Maintains the ZooKeeper session: forwards its events to watches, publishes its state, and replaces it when it is
//! lost.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::try_join_all;
use metadata::backend::{SessionCell, Watchers};
use metadata::{
    ConnectError, ConnectOptions, Event, MIGRATION_STATE, MetadataError, Migrated, Session, SessionState, Watch,
    WatchScope, parent_of,
};
use parking_lot::Mutex;
use zookeeper_client::{
    AddWatchMode, Client, CreateMode, Error as ZkError, EventType, PersistentWatcher, SessionState as ZkState,
    WatchedEvent,
};

use super::batching::Batcher;
use super::connector::Connector;
use super::migration::is_preparing;
use super::sizes::SizeLimits;
use crate::on_demand::OnDemand;
use crate::remote::{Attempts, BACKOFF, InFlightLimit, NoSession, first_session, log_interruption};

/// Timeout for closing the session. After that, the session is left to expire.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);

/// Delay between attempts to restore the watch.
const WATCH_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// A path at which no node is created. The library reports the session's events only to watches, in order with the
/// changes, so a store with an empty scope watches this path.
const QUIET_PATH: &str = "/hulse-session-events";

/// The ZooKeeper client and its current session, shared by requests and the background task.
pub(super) struct ZooKeeperSession {
    servers: String,
    pub(super) connector: Arc<Connector>,
    chroot: Option<String>,
    session_timeout: Duration,
    pub(super) operation_timeout: Duration,
    /// The session state that users of the store observe.
    pub(super) session: SessionCell,
    /// The attempts to create ephemeral nodes, used to settle the outcome after a lost response.
    pub(super) attempts: Attempts,
    pub(super) in_flight: InFlightLimit,
    pub(super) batcher: Batcher,
    pub(super) sizes: SizeLimits,
    scope: WatchScope,
    /// The watches inside the scope. The others are in `on_demand`.
    watchers: Watchers,
    on_demand: OnDemand,
    /// The current session, or `None` between sessions. Events are received and published under this lock, so that they
    /// stay in order.
    live: Mutex<Option<LiveSession>>,
    closed: AtomicBool,
}

/// A session with a recursive watch for each root of the scope. Each of them also reports the session's events.
struct LiveSession {
    client: Client,
    events: Vec<PersistentWatcher>,
    /// Set when the connection is back after a loss but the watch has not been restored yet.
    reconnected: bool,
    /// Waker of the background task that waits for events.
    task_waker: Option<Waker>,
}

/// What the background task has to do next.
enum NextAction {
    RestoreWatch(Client),
    ReplaceSession,
}

impl ZooKeeperSession {
    pub(super) async fn connect(
        servers: &[String],
        chroot: Option<&str>,
        options: &ConnectOptions,
    ) -> Result<ZooKeeperSession, ConnectError> {
        let connector = Arc::new(Connector::new(servers, options).await?);
        let zk_session = ZooKeeperSession {
            sizes: SizeLimits::new(connector.clone(), options),
            connector,
            servers: servers.join(","),
            chroot: chroot.map(str::to_owned),
            session_timeout: options.session_timeout,
            operation_timeout: options.operation_timeout,
            session: SessionCell::new(1),
            attempts: Attempts::default(),
            in_flight: InFlightLimit::new("zookeeper"),
            batcher: Batcher::new(),
            watchers: Watchers::default(),
            scope: options.watch_scope,
            on_demand: OnDemand::new(),
            live: Mutex::new(None),
            closed: AtomicBool::new(false),
        };
        let open = || async {
            zk_session.open().await.map_err(|error| match error {
                ZkError::Unimplemented => {
                    NoSession::Permanent(ConnectError::TooOld { service: "ZooKeeper", oldest: "3.6" })
                }
                ZkError::AuthFailed => {
                    NoSession::Permanent(ConnectError::Refused { reason: "authentication failed".into() })
                }
                ZkError::NoAuth => NoSession::Permanent(ConnectError::Refused {
                    reason: "this client is not authorized to access its nodes".into(),
                }),
                ZkError::NoHosts => NoSession::Temporary(zk_session.connector.failure_reason()),
                error => NoSession::Temporary(error.to_string()),
            })
        };
        let first = first_session(&zk_session.servers, options.connect_deadline, open).await??;
        let session = zk_session.session.get();
        zk_session.session.set(Session { timeout: first.client.session_timeout(), ..session });
        *zk_session.live.lock() = Some(first);
        Ok(zk_session)
    }

    /// Makes one attempt to get a session.
    async fn open(&self) -> Result<Result<LiveSession, Migrated>, ZkError> {
        let mut client = self.connector.session(self.session_timeout).await?;
        if let Some(chroot) = &self.chroot {
            client.mkdir(chroot, &self.connector.new_node(CreateMode::Persistent)).await?;
            client = client.chroot(chroot.clone()).expect("the path of the chroot was checked");
        }
        let events = self.watch_scope(&client).await?;
        let state = match client.get_data(MIGRATION_STATE).await {
            Ok((state, _)) => state,
            // A node that this client may not read belongs to another cluster.
            Err(ZkError::NoNode | ZkError::NoAuth) => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(is_preparing(&state).map(|_| LiveSession { client, events, reconnected: false, task_waker: None }))
    }

    async fn watch_scope(&self, client: &Client) -> Result<Vec<PersistentWatcher>, ZkError> {
        let roots = if self.scope.0.is_empty() { &[QUIET_PATH] } else { self.scope.0 };
        try_join_all(Vec::from_iter(roots.iter().map(|root| client.watch(root, AddWatchMode::PersistentRecursive))))
            .await
    }

    /// Background task that runs for the lifetime of the store, unless a new session finds it migrated.
    pub(super) async fn maintain(self: Arc<Self>) -> Migrated {
        loop {
            match poll_fn(|cx| self.follow(cx)).await {
                NextAction::RestoreWatch(client) => self.watch_again(&client).await,
                NextAction::ReplaceSession => {
                    if let Err(migrated) = self.replace().await {
                        return migrated;
                    }
                }
            }
        }
    }

    /// Restores the recursive watch. After a reconnection, `zookeeper-client` 0.11 restores one-time watches but not
    /// recursive ones.
    async fn watch_again(&self, client: &Client) {
        match self.watch_scope(client).await {
            Ok(events) => {
                let mut current = self.live.lock();
                let Some(live) = &mut *current else { return };
                // From here on, the new watch receives at least what the old one does. It must exist before the old one
                // is dropped, or the client library would remove both.
                live.events = events;
                live.reconnected = false;
                self.sizes.forget();
                self.set(SessionState::Alive);
                // ZooKeeper does not replay missed events.
                self.watchers.publish(&[Event::Resync]);
            }
            // The connection was lost again, so the background task will retry.
            Err(error) => {
                tracing::debug!(servers = self.servers, %error, "cannot restore the ZooKeeper watch yet");
                tokio::time::sleep(WATCH_AGAIN_AFTER).await;
            }
        }
    }

    /// Reports the session as lost, and retries until it has a new one.
    async fn replace(&self) -> Result<(), Migrated> {
        tracing::warn!(servers = self.servers, "metadata session lost");
        self.attempts.clear();
        self.sizes.forget();
        self.set(SessionState::Lost);
        let mut backoff = BACKOFF;
        let live = loop {
            match self.open().await {
                Ok(live) => break live?,
                Err(error) => tracing::debug!(servers = self.servers, %error, "no new metadata session yet"),
            }
            backoff.wait().await;
        };
        let mut current = self.live.lock();
        if self.closed.load(Ordering::Acquire) {
            return Ok(());
        }
        let timeout = live.client.session_timeout();
        *current = Some(live);
        // Publish `Resync` only once reads and writes work again.
        let Session { generation, .. } = self.session.get();
        self.session.set(Session { state: SessionState::Alive, generation: generation + 1, timeout });
        self.watchers.publish(&[Event::Resync]);
        drop(current);
        tracing::info!(servers = self.servers, "new metadata session");
        Ok(())
    }

    /// Publishes events as they arrive, until the watch must be restored or the session replaced.
    fn follow(&self, cx: &mut Context<'_>) -> Poll<NextAction> {
        let mut current = self.live.lock();
        if let Some(live) = &mut *current {
            live.task_waker = Some(cx.waker().clone());
        }
        self.drain(&mut current);
        match &*current {
            None => Poll::Ready(NextAction::ReplaceSession),
            Some(live) if live.reconnected => Poll::Ready(NextAction::RestoreWatch(live.client.clone())),
            Some(_) => Poll::Pending,
        }
    }

    /// Publishes the events of all writes that came before the last answer, because ZooKeeper sends those first. Fails if the
    /// watch has been interrupted, and that is not reported yet.
    pub(super) fn publish_arrived(&self) -> Result<(), MetadataError> {
        let mut current = self.live.lock();
        self.drain(&mut current);
        match &*current {
            None => Err(MetadataError::SessionLost),
            Some(live) if live.reconnected || self.session.get().state != SessionState::Alive => {
                Err(MetadataError::Unreachable { reason: "the watch has not been restored yet".into() })
            }
            Some(_) => Ok(()),
        }
    }

    /// Publishes the events that have already arrived.
    fn drain(&self, current: &mut Option<LiveSession>) {
        while let Some(live) = current {
            // The channel stores only one waker, so every caller must register the background task's waker.
            let waker = live.task_waker.clone().unwrap_or_else(|| Waker::noop().clone());
            let poll = |events: &mut PersistentWatcher| pin!(events.changed()).poll(&mut Context::from_waker(&waker));
            let Some(Poll::Ready(event)) = live.events.iter_mut().map(poll).find(Poll::is_ready) else { return };
            if event.event_type == EventType::Session {
                match event.session_state {
                    ZkState::Disconnected | ZkState::ConnectedReadOnly => self.set(SessionState::Suspended),
                    ZkState::SyncConnected => live.reconnected = true,
                    ZkState::AuthFailed | ZkState::Expired | ZkState::Closed => *current = None,
                }
                waker.wake();
            } else {
                publish(&self.watchers, event);
            }
        }
    }

    /// Background task that publishes the changes at and below `prefix`, across connections and sessions, until it is
    /// aborted.
    async fn follow_path(self: Arc<Self>, prefix: String, watchers: Arc<Watchers>) {
        let mut current = None;
        loop {
            let added = match self.client() {
                Ok(client) => client.watch(&prefix, AddWatchMode::PersistentRecursive).await.ok(),
                Err(_) => None,
            };
            let Some(added) = added else {
                tokio::time::sleep(WATCH_AGAIN_AFTER).await;
                continue;
            };
            // As in `watch_again`, the old watch is dropped only now.
            let events = current.insert(added);
            watchers.publish(&[Event::Resync]);
            loop {
                let event = events.changed().await;
                match (event.event_type, event.session_state) {
                    (EventType::Session, ZkState::Disconnected | ZkState::ConnectedReadOnly) => {}
                    // The connection is back, or the session has ended. Either way the server has no watch.
                    (EventType::Session, _) => break,
                    _ => publish(&watchers, event),
                }
            }
        }
    }

    fn set(&self, state: SessionState) {
        let session = self.session.get();
        log_interruption(&self.servers, session.state, state);
        self.session.set(Session { state, ..session });
    }

    /// Returns the client of the current session.
    pub(super) fn client(&self) -> Result<Client, MetadataError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(MetadataError::Closed);
        }
        match &*self.live.lock() {
            Some(live) => Ok(live.client.clone()),
            None => Err(MetadataError::SessionLost),
        }
    }

    pub(super) fn watch(self: &Arc<Self>, prefix: &str) -> Watch {
        if !self.scope.covers(prefix) {
            let follow = |watchers| self.clone().follow_path(prefix.to_owned(), watchers);
            return self.on_demand.watch(prefix, i64::MIN, follow);
        }
        // The event of a write arrives before its response. Draining first therefore publishes all acknowledged writes
        // before the new watch exists, and the watch receives only later changes.
        let mut current = self.live.lock();
        self.drain(&mut current);
        self.watchers.watch(prefix)
    }

    /// Marks the store as closed and releases the session, which then ends in the background.
    pub(super) fn end(&self) -> Option<Client> {
        self.closed.store(true, Ordering::Release);
        let live = self.live.lock().take();
        self.set(SessionState::Lost);
        self.watchers.close();
        self.on_demand.close();
        live.map(|live| live.client)
    }

    pub(super) async fn close(&self) {
        if let Some(client) = self.end() {
            let mut state = client.state_watcher();
            // The library closes the session when its last client handle is dropped.
            drop(client);
            let closed = async { while !state.changed().await.is_terminated() {} };
            if tokio::time::timeout(CLOSE_WITHIN, closed).await.is_err() {
                tracing::warn!(servers = self.servers, "metadata session could not be closed; it will expire");
            }
        }
    }
}

fn publish(watchers: &Watchers, event: WatchedEvent) {
    let path: Arc<str> = event.path.into();
    let with_parent = |event| match parent_of(&path) {
        Some(parent) => vec![event, Event::ChildrenChanged { path: parent.into() }],
        None => vec![event],
    };
    match event.event_type {
        EventType::NodeCreated => watchers.publish(&with_parent(Event::Created { path: path.clone() })),
        EventType::NodeDeleted => watchers.publish(&with_parent(Event::Deleted { path: path.clone() })),
        EventType::NodeDataChanged => watchers.publish(&[Event::Modified { path }]),
        // A recursive watch does not report changed children. That event is derived from the child's creation or
        // deletion.
        EventType::NodeChildrenChanged | EventType::Session => {}
    }
}
