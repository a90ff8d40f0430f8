//! An in-memory store for tests. Any number of sessions share one tree, and a test can make each of them expire and
//! recover.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use runtime::HashMap;

use crate::path;
use crate::session::SessionCell;
use crate::tree::{self, ApplyContext, ApplyError, NodeStorage, Op, RecentDeletions, Record, Reply};
use crate::watch::Watchers;
use crate::{
    Clock, CreateMode, Created, Event, Expected, MetadataError, MetadataStore, Node, Session, SessionState,
    SessionWatch, Stat, Watch,
};

/// One session on a tree in memory. Nothing is durable.
pub struct MemoryStore {
    shared: Arc<Shared>,
    session: SessionCell,
    /// Generation of the newest session that expired without its users being notified, or 0 if there is none.
    expired: AtomicU64,
    watchers: Arc<Watchers>,
}

/// The state that all sessions on one tree share.
struct Shared {
    clock: Clock,
    tree: Mutex<Tree>,
}

/// The nodes and the watches, which are changed under one lock.
#[derive(Default)]
struct Tree {
    storage: MemoryStorage,
    deletions: RecentDeletions,
    /// The watches of all sessions, so that each receives the changes made by the others.
    watchers: Vec<Arc<Watchers>>,
    /// Generation of the most recently started session.
    last_session: u64,
}

impl Default for MemoryStore {
    fn default() -> MemoryStore {
        MemoryStore::new()
    }
}

impl MemoryStore {
    /// Creates an empty tree whose clock advances by one millisecond per write.
    pub fn new() -> MemoryStore {
        let ticks = AtomicU64::new(1);
        MemoryStore::with_clock(Arc::new(move || ticks.fetch_add(1, Ordering::Relaxed)))
    }

    /// Creates an empty tree that takes creation and modification times from `clock`.
    pub fn with_clock(clock: Clock) -> MemoryStore {
        MemoryStore::new_session(Arc::new(Shared { clock, tree: Mutex::default() }))
    }

    /// Opens another session on the same tree.
    pub fn connect(&self) -> MemoryStore {
        MemoryStore::new_session(self.shared.clone())
    }

    /// Ends the session. Its ephemeral nodes are deleted, and every call fails until [`MemoryStore::regain_session`].
    pub fn lose_session(&self) {
        let session = self.session.get();
        let generation = session.generation;
        let mut tree = self.shared.tree.lock();
        self.session.set(Session { state: SessionState::Lost, ..session });
        self.write(&mut tree, &Op::EndSession { session: generation }, generation)
            .expect("ending a session is never refused");
    }

    /// Starts a new session after a lost one, and sends [`Event::Resync`] to the watches.
    pub fn regain_session(&self) {
        let mut tree = self.shared.tree.lock();
        tree.last_session += 1;
        let session = self.session.get();
        self.session.set(Session { state: SessionState::Alive, generation: tree.last_session, ..session });
        self.watchers.publish(&[Event::Resync]);
    }

    /// Sets the session timeout that is reported to the session's users. This store does not enforce it.
    pub fn set_session_timeout(&self, timeout: Duration) {
        self.session.set(Session { timeout, ..self.session.get() });
    }

    /// Reports to the session's users that contact with the servers is lost or restored. Calls still succeed: blocking
    /// them is up to the code that simulates the network.
    pub fn suspend_session(&self, is_suspended: bool) {
        let session = self.session.get();
        let state = if is_suspended { SessionState::Suspended } else { SessionState::Alive };
        if session.state != SessionState::Lost && session.state != state {
            self.session.set(Session { state, ..session });
        }
    }

    /// Expires the session as a server does after the session timeout. Its ephemeral nodes are deleted and every call
    /// fails, but its users are not notified until [`MemoryStore::lose_session`].
    pub fn expire_session(&self) {
        let generation = self.session.get().generation;
        let mut tree = self.shared.tree.lock();
        self.expired.store(generation, Ordering::Relaxed);
        self.write(&mut tree, &Op::EndSession { session: generation }, generation)
            .expect("ending a session is never refused");
    }

    fn new_session(shared: Arc<Shared>) -> MemoryStore {
        let watchers = Arc::new(Watchers::default());
        let mut tree = shared.tree.lock();
        tree.last_session += 1;
        tree.watchers.push(watchers.clone());
        let session = SessionCell::new(tree.last_session);
        drop(tree);
        MemoryStore { shared, session, expired: AtomicU64::new(0), watchers }
    }

    fn end(&self) {
        if self.session.get().state != SessionState::Lost {
            self.lose_session();
        }
        self.shared.tree.lock().watchers.retain(|watchers| !Arc::ptr_eq(watchers, &self.watchers));
        self.watchers.close();
    }

    /// Returns the generation of the current session, or fails if that session has ended.
    fn alive(&self) -> Result<u64, MetadataError> {
        match self.session.get() {
            Session { state: SessionState::Alive | SessionState::Suspended, generation, .. }
                if self.expired.load(Ordering::Relaxed) != generation =>
            {
                Ok(generation)
            }
            _ => Err(MetadataError::SessionLost),
        }
    }

    fn submit(&self, op: &Op) -> Result<Reply, MetadataError> {
        let mut tree = self.shared.tree.lock();
        let session = self.alive()?;
        self.write(&mut tree, op, session)
    }

    fn write(&self, tree: &mut Tree, op: &Op, session: u64) -> Result<Reply, MetadataError> {
        let mut context = ApplyContext { unix_ms: (self.shared.clock)(), session, deletions: &mut tree.deletions };
        let mut events = Vec::new();
        let reply = match tree::apply(&mut tree.storage, op, &mut context, &mut events) {
            Ok(reply) => reply,
            Err(ApplyError::Refused(error)) => return Err(error),
            Err(ApplyError::Storage(never)) => match never {},
        };
        tree.watchers.iter().for_each(|watchers| watchers.publish(&events));
        Ok(reply)
    }
}

impl Drop for MemoryStore {
    fn drop(&mut self) {
        self.end();
    }
}

#[async_trait]
impl MetadataStore for MemoryStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        path::check(path)?;
        let session = self.alive()?;
        let Ok(record) = self.shared.tree.lock().storage.get(path);
        Ok(record.map(|record| record.into_node(session)))
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.submit(&Op::put(path, value, expected)?).map(Reply::into_stat)
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let session = self.alive()?;
        self.submit(&Op::create(path, value, mode, session)?).map(Reply::into_created)
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.submit(&Op::delete(path, expected)?).map(drop)
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.submit(&Op::delete_recursive(path)?).map(drop)
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        path::check(path)?;
        self.alive()?;
        let skip = if path == "/" { 1 } else { path.len() + 1 };
        let tree = self.shared.tree.lock();
        let children = tree.storage.below(path, 1).map(|path| path[skip..].to_owned());
        Ok(children.collect())
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        path::check(path)?;
        self.alive()?;
        let Ok(exists) = self.shared.tree.lock().storage.exists(path);
        Ok(exists)
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.watchers.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.session.watch()
    }

    async fn close(&self) {
        self.end();
    }
}

#[derive(Default)]
struct MemoryStorage {
    /// The nodes by their storage key (`path::key`).
    nodes: BTreeMap<Vec<u8>, Record>,
    /// The next sequence number of each parent path.
    numbers: HashMap<String, u64>,
}

impl MemoryStorage {
    fn below(&self, path: &str, levels: u16) -> impl Iterator<Item = &str> {
        let (first, end) = path::keys_below(path, levels);
        self.nodes.range(first..end).filter_map(|(key, _)| path::of_key(key))
    }
}

impl NodeStorage for MemoryStorage {
    type Error = Infallible;

    fn get(&self, path: &str) -> Result<Option<Record>, Infallible> {
        Ok(if path == "/" { Some(tree::root()) } else { self.nodes.get(&path::key(path)).cloned() })
    }

    fn exists(&self, path: &str) -> Result<bool, Infallible> {
        Ok(path == "/" || self.nodes.contains_key(&path::key(path)))
    }

    fn has_children(&self, path: &str) -> Result<bool, Infallible> {
        Ok(self.below(path, 1).next().is_some())
    }

    fn descendants(&self, path: &str) -> Result<Vec<String>, Infallible> {
        let levels = (1..).map(|levels| self.below(path, levels).map(str::to_owned).collect::<Vec<_>>());
        Ok(levels.take_while(|level| !level.is_empty()).flatten().collect())
    }

    fn ephemerals(&self, session: u64) -> Result<Vec<String>, Infallible> {
        let owned = self.nodes.iter().filter(|(_, record)| record.owner == Some(session));
        Ok(owned.filter_map(|(key, _)| path::of_key(key)).map(str::to_owned).collect())
    }

    fn put(&mut self, path: &str, record: &Record) -> Result<(), Infallible> {
        self.nodes.insert(path::key(path), record.clone());
        Ok(())
    }

    fn remove(&mut self, path: &str) -> Result<(), Infallible> {
        self.nodes.remove(&path::key(path));
        Ok(())
    }

    fn next_number(&mut self, parent: &str) -> Result<u64, Infallible> {
        let next = self.numbers.entry(parent.to_owned()).or_default();
        *next += 1;
        Ok(*next - 1)
    }
}
