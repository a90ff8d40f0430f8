//! Maintains the ZooKeeper session: forwards its events to watches, publishes its state, and replaces it when it is
//! lost.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use zookeeper_client::{
    AddWatchMode, Client, CreateMode, Error as ZkError, EventType, PersistentWatcher, SessionState as ZkState,
    WatchedEvent,
};

use super::sizes::Sizes;
use super::way::Way;
use crate::remote::{Attempts, Backoff, NoSession, Room, first_session, tell_interruption};
use crate::session::SessionCell;
use crate::watch::Watchers;
use crate::{ConnectError, ConnectOptions, Event, MetadataError, Session, SessionState, Watch, parent_of};

/// Timeout for closing the session. After that, the session is left to expire.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);

/// Delay between attempts to restore the watch.
const WATCH_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// The ZooKeeper client and its current session, shared by requests and the background task.
pub(super) struct Keeper {
    servers: String,
    pub(super) way: Arc<Way>,
    chroot: Option<String>,
    session_timeout: Duration,
    pub(super) operation_timeout: Duration,
    pub(super) session: SessionCell,
    pub(super) attempts: Attempts,
    pub(super) room: Room,
    pub(super) sizes: Sizes,
    watchers: Watchers,
    /// The current session, or `None` between sessions. Events are received and published under this lock, so that they
    /// stay in order.
    live: Mutex<Option<Live>>,
    closed: AtomicBool,
}

/// A session with its recursive watch.
struct Live {
    client: Client,
    events: PersistentWatcher,
    /// Set when the connection is back after a loss but the watch has not been restored yet.
    reconnected: bool,
    /// Waker of the background task that waits for events.
    follower: Option<Waker>,
}

/// What the background task has to do next.
enum Turn {
    Reconnected(Client),
    Over,
}

impl Keeper {
    pub(super) async fn connect(
        servers: &[String],
        chroot: Option<&str>,
        options: &ConnectOptions,
    ) -> Result<Keeper, ConnectError> {
        let way = Arc::new(Way::to(servers, options).await?);
        let keeper = Keeper {
            sizes: Sizes::new(way.clone(), options),
            way,
            servers: servers.join(","),
            chroot: chroot.map(str::to_owned),
            session_timeout: options.session_timeout,
            operation_timeout: options.operation_timeout,
            session: SessionCell::new(1),
            attempts: Attempts::default(),
            room: Room::new(),
            watchers: Watchers::default(),
            live: Mutex::new(None),
            closed: AtomicBool::new(false),
        };
        let open = || async {
            keeper.open().await.map_err(|error| match error {
                ZkError::Unimplemented => NoSession::Ever(ConnectError::TooOld { service: "ZooKeeper", oldest: "3.6" }),
                ZkError::AuthFailed => {
                    NoSession::Ever(ConnectError::Refused { reason: "authentication failed".into() })
                }
                ZkError::NoAuth => NoSession::Ever(ConnectError::Refused {
                    reason: "this client is not authorized to access its nodes".into(),
                }),
                ZkError::NoHosts => NoSession::Yet(keeper.way.obstacle()),
                error => NoSession::Yet(error.to_string()),
            })
        };
        let first = first_session(&keeper.servers, options.connect_deadline, open).await?;
        let session = keeper.session.get();
        keeper.session.set(Session { timeout: first.client.session_timeout(), ..session });
        *keeper.live.lock() = Some(first);
        Ok(keeper)
    }

    /// Makes one attempt to get a session.
    async fn open(&self) -> Result<Live, ZkError> {
        let mut client = self.way.session(self.session_timeout).await?;
        if let Some(chroot) = &self.chroot {
            client.mkdir(chroot, &self.way.new_node(CreateMode::Persistent)).await?;
            client = client.chroot(chroot.clone()).expect("the path of the chroot was checked");
        }
        let events = client.watch("/", AddWatchMode::PersistentRecursive).await?;
        Ok(Live { client, events, reconnected: false, follower: None })
    }

    /// Background task that runs for the lifetime of the store.
    pub(super) async fn keep(self: Arc<Self>) {
        loop {
            match poll_fn(|cx| self.follow(cx)).await {
                Turn::Reconnected(client) => self.watch_again(&client).await,
                Turn::Over => self.replace().await,
            }
        }
    }

    /// Restores the recursive watch. After a reconnection, `zookeeper-client` 0.11 restores one-time watches but not
    /// recursive ones.
    async fn watch_again(&self, client: &Client) {
        match client.watch("/", AddWatchMode::PersistentRecursive).await {
            Ok(events) => {
                let mut place = self.live.lock();
                let Some(live) = &mut *place else { return };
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
    async fn replace(&self) {
        tracing::warn!(servers = self.servers, "metadata session lost");
        self.attempts.clear();
        self.sizes.forget();
        self.set(SessionState::Lost);
        let mut backoff = Backoff::new();
        let live = loop {
            match self.open().await {
                Ok(live) => break live,
                Err(error) => tracing::debug!(servers = self.servers, %error, "no new metadata session yet"),
            }
            backoff.wait().await;
        };
        let mut place = self.live.lock();
        if self.closed.load(Ordering::Acquire) {
            return;
        }
        let timeout = live.client.session_timeout();
        *place = Some(live);
        // Publish `Resync` only once reads and writes work again.
        let Session { generation, .. } = self.session.get();
        self.session.set(Session { state: SessionState::Alive, generation: generation + 1, timeout });
        self.watchers.publish(&[Event::Resync]);
        drop(place);
        tracing::info!(servers = self.servers, "new metadata session");
    }

    /// Publishes events as they arrive, until the watch must be restored or the session replaced.
    fn follow(&self, cx: &mut Context<'_>) -> Poll<Turn> {
        let mut place = self.live.lock();
        if let Some(live) = &mut *place {
            live.follower = Some(cx.waker().clone());
        }
        self.drain(&mut place);
        match &*place {
            None => Poll::Ready(Turn::Over),
            Some(live) if live.reconnected => Poll::Ready(Turn::Reconnected(live.client.clone())),
            Some(_) => Poll::Pending,
        }
    }

    /// Publishes the events that have already arrived.
    fn drain(&self, place: &mut Option<Live>) {
        while let Some(live) = place {
            // The channel stores only one waker, so every caller must register the background task's waker.
            let waker = live.follower.clone().unwrap_or_else(|| Waker::noop().clone());
            let Poll::Ready(event) = pin!(live.events.changed()).poll(&mut Context::from_waker(&waker)) else {
                return;
            };
            if event.event_type == EventType::Session {
                match event.session_state {
                    ZkState::Disconnected | ZkState::ConnectedReadOnly => self.set(SessionState::Suspended),
                    ZkState::SyncConnected => live.reconnected = true,
                    ZkState::AuthFailed | ZkState::Expired | ZkState::Closed => *place = None,
                }
                waker.wake();
            } else {
                self.publish(event);
            }
        }
    }

    fn publish(&self, event: WatchedEvent) {
        let path: Arc<str> = event.path.into();
        let with_parent = |event| match parent_of(&path) {
            Some(parent) => vec![event, Event::ChildrenChanged { path: parent.into() }],
            None => vec![event],
        };
        match event.event_type {
            EventType::NodeCreated => self.watchers.publish(&with_parent(Event::Created { path: path.clone() })),
            EventType::NodeDeleted => self.watchers.publish(&with_parent(Event::Deleted { path: path.clone() })),
            EventType::NodeDataChanged => self.watchers.publish(&[Event::Modified { path }]),
            // A recursive watch does not report changed children. That event is derived from the child's creation or
            // deletion.
            EventType::NodeChildrenChanged | EventType::Session => {}
        }
    }

    fn set(&self, state: SessionState) {
        let session = self.session.get();
        tell_interruption(&self.servers, session.state, state);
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

    pub(super) fn watch(&self, prefix: &str) -> Watch {
        // The event of a write arrives before its response. Draining first therefore publishes all acknowledged writes
        // before the new watch exists, and the watch receives only later changes.
        let mut place = self.live.lock();
        self.drain(&mut place);
        self.watchers.watch(prefix)
    }

    /// Marks the store as closed and releases the session, which then ends in the background.
    pub(super) fn end(&self) -> Option<Client> {
        self.closed.store(true, Ordering::Release);
        let live = self.live.lock().take();
        self.set(SessionState::Lost);
        self.watchers.close();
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
