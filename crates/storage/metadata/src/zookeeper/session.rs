//! Keeps a session: follows its events, tells watchers and users what becomes of it, and builds the next one.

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

/// How long an orderly end may take before it is left to the session's timeout.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);

/// Between tries to get the watch back.
const WATCH_AGAIN_AFTER: Duration = Duration::from_millis(50);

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
    /// The session; none while there is none. Events are taken and published under this lock, so that they stay in order.
    live: Mutex<Option<Live>>,
    closed: AtomicBool,
}

/// A session with its recursive watch.
struct Live {
    client: Client,
    events: PersistentWatcher,
    /// The connection was lost and is back; the watch is not.
    reconnected: bool,
    /// Of the task that waits for events.
    follower: Option<Waker>,
}

/// What the keeping task has to do.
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
                ZkError::NoAuth => NoSession::Ever(ConnectError::Refused { reason: "its nodes are not for us".into() }),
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

    /// One try to get a session.
    async fn open(&self) -> Result<Live, ZkError> {
        let mut client = self.way.session(self.session_timeout).await?;
        if let Some(chroot) = &self.chroot {
            client.mkdir(chroot, &self.way.new_node(CreateMode::Persistent)).await?;
            client = client.chroot(chroot.clone()).expect("the path of the chroot was checked");
        }
        let events = client.watch("/", AddWatchMode::PersistentRecursive).await?;
        Ok(Live { client, events, reconnected: false, follower: None })
    }

    /// The task that lives as long as the store.
    pub(super) async fn keep(self: Arc<Self>) {
        loop {
            match poll_fn(|cx| self.follow(cx)).await {
                Turn::Reconnected(client) => self.watch_again(&client).await,
                Turn::Over => self.replace().await,
            }
        }
    }

    /// The client (0.11) takes up one-time watches after a reconnection, but not recursive ones.
    async fn watch_again(&self, client: &Client) {
        match client.watch("/", AddWatchMode::PersistentRecursive).await {
            Ok(events) => {
                let mut place = self.live.lock();
                let Some(live) = &mut *place else { return };
                // The new watch hears at least what the old one hears from here on. It must be there before the old one
                // goes, or the client would take both back.
                live.events = events;
                live.reconnected = false;
                self.sizes.forget();
                self.set(SessionState::Alive);
                // ZooKeeper does not repeat what was missed.
                self.watchers.publish(&[Event::Resync]);
            }
            // Lost once more: there will be another turn.
            Err(error) => {
                tracing::debug!(servers = self.servers, %error, "no watch yet");
                tokio::time::sleep(WATCH_AGAIN_AFTER).await;
            }
        }
    }

    /// A new session after a lost one.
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
        // Resync is heard only when reads and writes work again.
        let Session { generation, .. } = self.session.get();
        self.session.set(Session { state: SessionState::Alive, generation: generation + 1, timeout });
        self.watchers.publish(&[Event::Resync]);
        drop(place);
        tracing::info!(servers = self.servers, "new metadata session");
    }

    /// Publishes events as they come, until there is something to do.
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

    /// Publishes what has arrived.
    fn drain(&self, place: &mut Option<Live>) {
        while let Some(live) = place {
            // Whoever drains must leave the follower's waker behind: the channel knows only one.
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
            // A recursive watch does not tell it; the birth or death of the child does.
            EventType::NodeChildrenChanged | EventType::Session => {}
        }
    }

    fn set(&self, state: SessionState) {
        let session = self.session.get();
        tell_interruption(&self.servers, session.state, state);
        self.session.set(Session { state, ..session });
    }

    /// The session to send a request in.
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
        // The event of a write arrives before its answer. So what has been acknowledged by now is published before the
        // new watch is there, which hears only what comes.
        let mut place = self.live.lock();
        self.drain(&mut place);
        self.watchers.watch(prefix)
    }

    /// Lets go of the session, which then ends in the background.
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
            // The session is closed when nobody can use it any more.
            drop(client);
            let closed = async { while !state.changed().await.is_terminated() {} };
            if tokio::time::timeout(CLOSE_WITHIN, closed).await.is_err() {
                tracing::warn!(servers = self.servers, "metadata session could not be closed; it will expire");
            }
        }
    }
}
