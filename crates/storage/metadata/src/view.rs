//! A broker's view of the metadata: a copy of some subtrees, which a watch keeps up to date.
//!
//! [`MetadataStore::get_from_view`] and [`MetadataStore::children_from_view`] answer from memory while the view is current,
//! and while the servers do not answer. [`subtree`] decides what is known, [`lease`] whether that is
//! current, and a background task reads what has changed.
//!
//! # Invariants
//!
//! - An answered write through this store, a watch event, or a read that finds something else ends the knowledge of its node
//!   until that is read again. The exception is the time around an outage ([`REJOIN_TIME`]).
//! - When a write to an [announced](Trust::Announced) node returns, no view that is current lacks it.
//! - If the background task finds that what was known is outdated, the watches get an event. So a cache that follows a
//!   watch may keep a value from the view.

mod lease;
mod memory;
mod subtree;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use runtime::TaskKind;
use runtime::clock::session_time;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

pub use self::lease::LEASE;
use self::lease::StandIn;
use self::memory::{Contact, Followed, Memory};
use self::subtree::{Read, Subtree};
pub use self::subtree::{Remember, Trust};
use crate::{
    CreateMode, Created, Event, Expected, MetadataError, MetadataStore, Node, SessionState, SessionWatch, Stat, Watch,
};

/// The time that running processes get, after an outage of the store, to create their ephemeral nodes again. It covers
/// one attempt to get a session, the longest delay before the next, and the check of the new session.
pub const REJOIN_TIME: Duration = Duration::from_secs(15);

/// The servers count as silent when a read has taken this long, until they answer one.
const PATIENCE: Duration = Duration::from_millis(300);

/// How long a read waits for silent servers if memory may not stand in. Its client can then try another broker.
const VOUCHING_PATIENCE: Duration = Duration::from_millis(2500);

/// How long an announcement waits for a parsed copy, which may need servers that do not answer. This is shorter than a
/// lease, so that the writer learns that the view has the change.
const COPY_PATIENCE: Duration = Duration::from_secs(1);

/// The delay after a failed read in the background.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Adds a copy of some subtrees to a remote store.
pub struct View {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

/// A write that returns when this is dropped.
pub struct Unannounced {
    pub path: String,
    _writer: oneshot::Sender<()>,
}

struct Shared {
    inner: Arc<dyn MetadataStore>,
    session: SessionWatch,
    /// The root of each subtree of the memory.
    roots: Vec<String>,
    memory: Mutex<Memory>,
    has_work: Notify,
    /// Wakes the reads that wait for memory to stand in.
    lease_changed: Notify,
    /// Whether a wait for the parsed copies has failed since they were last current. Further ones then fail at once.
    are_copies_overdue: AtomicBool,
    /// Each entry has a writer that waits for it.
    unannounced: Mutex<Option<mpsc::UnboundedSender<Unannounced>>>,
    /// Counts the calls of [`MetadataStore::sync_watches`].
    syncs_asked: AtomicU64,
    /// The number of those calls that have been served. It is held during a sync, so that those who wait share the next.
    syncs_served: tokio::sync::Mutex<u64>,
}

impl View {
    /// Begins to follow the subtrees with these roots, none of which may contain another. Beyond `max_bytes`, nodes are
    /// forgotten. Needs a tokio runtime.
    pub fn start(inner: Arc<dyn MetadataStore>, roots: &[(&str, Remember)], max_bytes: usize) -> Arc<View> {
        let subtrees =
            roots.iter().map(|&(root, what)| Followed::new(root, what, inner.watch(root), max_bytes)).collect();
        let session = inner.session();
        let shared = Arc::new(Shared {
            memory: Mutex::new(Memory::new(subtrees, max_bytes, session.current())),
            inner,
            session,
            roots: roots.iter().map(|(root, _)| (*root).to_owned()).collect(),
            has_work: Notify::new(),
            lease_changed: Notify::new(),
            are_copies_overdue: AtomicBool::new(false),
            unannounced: Mutex::default(),
            syncs_asked: AtomicU64::new(0),
            syncs_served: tokio::sync::Mutex::default(),
        });
        let followed = shared.clone();
        let task = runtime::spawn(TaskKind::Critical("view of the metadata"), async move {
            tokio::join!(followed.follow_events(), followed.follow_session(), followed.refresh());
        });
        Arc::new(View { shared, task })
    }

    /// Like [`MetadataStore::sync_watches`], but waits for no other call.
    pub async fn sync_alone(&self) -> Result<(), MetadataError> {
        self.shared.inner.sync_watches().await?;
        self.shared.with_memory(None, |_| ());
        Ok(())
    }

    /// Makes the view current for [`LEASE`] from the start of a sync that has succeeded. All times are those of [`session_time`].
    pub fn renew(&self, sync_began: Duration) {
        self.shared.memory.lock().lease.renewed_at = Some(sync_began);
        if self.has_lease() {
            self.shared.are_copies_overdue.store(false, Ordering::Relaxed);
            self.shared.lease_changed.notify_waiters();
        }
    }

    /// Takes the place of [`Self::renew`] while the other writers do not wait for a lease. The sync then serves only those who
    /// were waiting for a parsed copy when it began.
    pub fn note_synced(&self, sync_began: Duration) {
        self.shared.memory.lock().lease.synced_at = Some(sync_began);
        self.shared.are_copies_overdue.store(false, Ordering::Relaxed);
        self.shared.lease_changed.notify_waiters();
    }

    /// Records that the other writers had no store either, when they were asked at this time.
    pub fn note_vouched(&self, asked_at: Duration) {
        self.shared.with_memory(None, |memory| memory.lease.vouched_at = memory.lease.vouched_at.max(Some(asked_at)));
        self.shared.lease_changed.notify_waiters();
    }

    /// Says whether every other writer announces its changes to this process. Until then, announced nodes are not trusted.
    pub fn set_all_announce(&self, do_all_announce: bool) {
        self.shared.memory.lock().lease.do_all_announce = do_all_announce;
    }

    /// Records that another process has written or deleted these nodes, and waits for the
    /// [parsed copies](Watch::with_announcements) of them.
    pub async fn take_announcement(&self, paths: &[&str]) {
        let mut copies = Vec::new();
        for path in paths {
            self.shared.forget(path);
            let announce = |memory: &mut Memory, index: usize| Some(memory.subtrees[index].watchers.announce(path));
            copies.extend(self.shared.with_memory_of(path, announce).into_iter().flatten());
        }
        let _ = timeout(COPY_PATIENCE, join_all(copies)).await;
    }

    /// Returns the writes to announced nodes from now on. Without a receiver, they wait for nothing.
    ///
    /// Drop each one when all other views have [taken](Self::take_announcement) it, or their leases have ended.
    pub fn writes_to_announce(&self) -> mpsc::UnboundedReceiver<Unannounced> {
        let (sender, receiver) = mpsc::unbounded_channel();
        *self.shared.unannounced.lock() = Some(sender);
        receiver
    }

    /// Returns an estimate of the memory that the copy takes.
    pub fn bytes(&self) -> usize {
        self.shared.memory.lock().bytes()
    }

    fn stop(&self) {
        self.task.abort();
        self.shared.memory.lock().subtrees.iter().for_each(|followed| followed.watchers.close());
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    /// Runs `act` on the memory, after taking in the events that have arrived. `waker` is woken by the next one.
    fn with_memory<T>(&self, waker: Option<&Waker>, act: impl FnOnce(&mut Memory) -> T) -> T {
        let memory = &mut *self.memory.lock();
        self.take_in(memory, 0..self.roots.len(), waker);
        act(memory)
    }

    /// Like [`Self::with_memory`], for the subtree that contains `path`, if there is one. `act` gets its index.
    fn with_memory_of<T>(&self, path: &str, act: impl FnOnce(&mut Memory, usize) -> Option<T>) -> Option<T> {
        let index = self.roots.iter().position(|root| crate::path::is_covered(path, root))?;
        let memory = &mut *self.memory.lock();
        self.take_in(memory, index..index + 1, None);
        act(memory, index)
    }

    /// Runs `act` on the subtree that contains `path`, if there is one. Its flag is set around an outage.
    fn with_subtree<T>(&self, path: &str, act: impl FnOnce(&mut Subtree, bool) -> Option<T>) -> Option<T> {
        self.with_memory_of(path, |memory, index| {
            let is_rejoining = memory.is_rejoining();
            act(memory.growing(index), is_rejoining)
        })
    }

    fn take_in(&self, memory: &mut Memory, subtrees: std::ops::Range<usize>, waker: Option<&Waker>) {
        let mut has_work = memory.note_session(self.session.current());
        for index in subtrees {
            has_work |= memory.take_events(index, waker);
        }
        if has_work {
            self.has_work.notify_one();
        }
    }

    /// Returns the result of `recall` if the view is current for the level that is `deeper` levels below `path`.
    fn if_current<T>(&self, path: &str, deeper: usize, recall: impl FnOnce(&Subtree) -> Option<T>) -> Option<T> {
        self.with_memory_of(path, |memory, index| {
            let subtree = &memory.subtrees[index].subtree;
            memory.is_current(subtree.trust(path, deeper)).then(|| recall(subtree))?
        })
    }

    fn forget(&self, path: &str) {
        self.with_subtree(path, |subtree, _| {
            subtree.forget(path);
            self.has_work.notify_one();
            Some(())
        });
    }

    fn stand_in(&self, path: &str, deeper: usize) -> StandIn {
        let decide = |memory: &mut Memory, index: usize| {
            Some(memory.lease.stand_in(memory.subtrees[index].subtree.trust(path, deeper), session_time()))
        };
        self.with_memory_of(path, decide).unwrap_or(StandIn::LastKnown)
    }

    /// A parsed copy is trusted like the view itself, once its owner has handled the events that the view has had.
    async fn until_copies_are_current(&self, root: &str) {
        let unhandled = |memory: &mut Memory, index: usize| Some(memory.subtrees[index].watchers.unhandled(root));
        let began = session_time();
        let is_synced = || self.memory.lock().lease.synced_at >= Some(began);
        let mut copies = None;
        loop {
            let changed = self.lease_changed.notified();
            match self.stand_in(root, 1) {
                StandIn::LastKnown => return,
                StandIn::Nothing if !is_synced() => {}
                StandIn::Settled | StandIn::Nothing => {
                    copies.get_or_insert_with(|| join_all(self.with_memory_of(root, unhandled).unwrap_or_default()));
                }
            }
            match &mut copies {
                // Both are cancel-safe. An owner that waits for silent servers is not awaited once the others vouch.
                Some(copies) => runtime::select! {
                    biased;
                    _ = copies => return,
                    () = changed => {}
                },
                None => changed.await,
            }
        }
    }

    fn is_silent(&self) -> bool {
        self.with_memory(None, |memory| memory.unanswered.is_some())
    }

    fn note_silence(&self, path: &str) {
        self.memory.lock().unanswered = Some(path.to_owned());
        self.has_work.notify_one();
    }

    /// Returns the result of `read`, or that of `recall` if the servers are silent and it has one.
    async fn read_or<T>(
        &self,
        (path, deeper): (&str, usize),
        read: impl Future<Output = Result<T, MetadataError>>,
        recall: impl Fn(StandIn) -> Option<T>,
    ) -> Result<T, MetadataError> {
        let mut read = pin!(read);
        let stand_in = || recall(self.stand_in(path, deeper));
        let or_stand_in = |answer: Result<T, MetadataError>| {
            answer.or_else(|error| error.is_retryable().then(stand_in).flatten().ok_or(error))
        };
        if !self.is_silent() {
            match timeout(PATIENCE, &mut read).await {
                Ok(answer) => return or_stand_in(answer),
                Err(_) => self.note_silence(path),
            }
        }
        let mut refusal = pin!(sleep(VOUCHING_PATIENCE));
        loop {
            let changed = self.lease_changed.notified();
            if let Some(known) = stand_in() {
                return Ok(known);
            }
            // The read and the timer are not dropped, and the servers' answer is the best one.
            runtime::select! {
                biased;
                answer = &mut read => return or_stand_in(answer),
                () = changed => {}
                () = &mut refusal, if self.stand_in(path, deeper) != StandIn::LastKnown => {
                    return Err(MetadataError::Unreachable { reason: "this broker may have missed changes".into() });
                }
            }
        }
    }

    /// Ends the knowledge of a node that a write has changed, or has found to be different, and announces a change.
    ///
    /// A write without an answer is left to the watch, because its node could not be read again during the outage.
    async fn written<T>(&self, path: &str, event: Event, result: Result<T, MetadataError>) -> Result<T, MetadataError> {
        if result.as_ref().is_err_and(|error| error.is_retryable() || error.is_outcome_unknown()) {
            return result;
        }
        let is_announced = self.with_subtree(path, |subtree, _| {
            subtree.on_event(&event, false);
            self.has_work.notify_one();
            Some(subtree.is_announced(&event))
        });
        if is_announced == Some(true) && result.is_ok() {
            self.forget(path);
            let (writer, announced) = oneshot::channel();
            // Without a receiver, the entry is dropped at once.
            drop(
                self.unannounced
                    .lock()
                    .as_ref()
                    .map(|to| to.send(Unannounced { path: path.to_owned(), _writer: writer })),
            );
            let _ = announced.await;
        }
        result
    }

    /// Records the result of a read. The watches get an event if it contradicts what was known.
    fn record(&self, path: &str, stamp: u64, node: Option<&Node>) {
        self.with_memory_of(path, |memory, index| {
            let is_rejoining = memory.is_rejoining();
            let missed = memory.growing(index).on_node(path, stamp, node, is_rejoining)?;
            memory.subtrees[index].watchers.publish(&[missed]);
            Some(())
        });
    }

    /// Keeps the queues of the watches from overflowing while [`Self::refresh`] waits.
    async fn follow_events(&self) {
        poll_fn(|cx| self.with_memory(Some(cx.waker()), |_| Poll::<()>::Pending)).await;
    }

    async fn follow_session(&self) {
        let mut session = self.session.clone();
        loop {
            session.changed().await;
            self.with_memory(None, |_| ());
        }
    }

    /// Makes one read or one batch of reads at a time, so that it adds little to the load of the servers.
    async fn refresh(&self) {
        loop {
            let (unanswered, reads, contact) =
                self.with_memory(None, |memory| (memory.unanswered.clone(), memory.next_reads(), memory.contact));
            let has_succeeded = match (unanswered, reads, contact) {
                (Some(path), ..) => self.probe(&path).await,
                (None, Some(reads), _) => {
                    join_all(reads.into_iter().map(|read| self.perform(read))).await.iter().all(Result::is_ok)
                }
                (None, None, Contact::Rejoining(end)) => {
                    // The next round tells which of the two has happened.
                    let _ = tokio::time::timeout_at(end, self.has_work.notified()).await;
                    true
                }
                (None, None, Contact::Steady | Contact::Interrupted) => {
                    self.has_work.notified().await;
                    true
                }
            };
            if !has_succeeded {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn probe(&self, path: &str) -> bool {
        let session = self.session.current();
        let is_answered = session.state == SessionState::Alive
            && !self.inner.exists(path).await.is_err_and(|error| error.is_retryable());
        self.with_memory(None, |memory| {
            if is_answered && memory.session == session {
                memory.unanswered = None;
                if memory.contact == Contact::Interrupted {
                    memory.contact = Contact::Rejoining(Instant::now() + REJOIN_TIME);
                }
            }
        });
        is_answered
    }

    async fn perform(&self, read: Read) -> Result<(), MetadataError> {
        let (Read::Children(path, _) | Read::Node(path, _)) = &read;
        let performed = async {
            match read {
                Read::Children(_, stamp) => {
                    let names = self.inner.children(path).await?;
                    self.with_subtree(path, |subtree, _| {
                        subtree.on_children(path, stamp, &names);
                        Some(())
                    });
                }
                Read::Node(_, stamp) => self.record(path, stamp, self.inner.get(path).await?.as_ref()),
            }
            Ok(())
        };
        performed.await.inspect_err(|error: &MetadataError| {
            // A node that cannot be read must not hold up the others.
            if !error.is_retryable() {
                self.with_subtree(path, |subtree, _| {
                    subtree.give_up(path);
                    Some(())
                });
            }
        })
    }
}

#[async_trait]
impl MetadataStore for View {
    async fn get_from_view(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        crate::path::check(path)?;
        let shared = &*self.shared;
        if let Some(known) = shared.if_current(path, 0, |subtree| subtree.settled_node(path)) {
            return Ok(known);
        }
        let read = async {
            let stamp = shared.with_subtree(path, |subtree, _| subtree.begin_read(path));
            let node = self.get(path).await?;
            if let Some(stamp) = stamp {
                shared.record(path, stamp, node.as_ref());
            }
            let awaited = shared.with_subtree(path, |subtree, is_rejoining| {
                subtree.node(path)?.filter(|known| is_rejoining && known.stat.ephemeral)
            });
            Ok(node.or(awaited))
        };
        let recall = |stand_in| {
            shared.with_subtree(path, |subtree, _| match stand_in {
                StandIn::Nothing => None,
                StandIn::Settled => subtree.settled_node(path),
                StandIn::LastKnown => subtree.node(path),
            })
        };
        shared.read_or((path, 0), read, recall).await
    }

    async fn get_as_synced(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        let recall = |memory: &mut Memory, index: usize| match memory.contact {
            // Memory still has the ephemeral nodes that have vanished.
            Contact::Rejoining(_) => None,
            Contact::Steady | Contact::Interrupted => memory.subtrees[index].subtree.settled_node(path),
        };
        match self.shared.with_memory_of(path, recall) {
            Some(known) => Ok(known),
            None => self.get(path).await,
        }
    }

    async fn children_from_view(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        let shared = &*self.shared;
        if let Some(known) = shared.if_current(path, 1, |subtree| subtree.settled_children(path)) {
            return Ok(known);
        }
        let read = async {
            let mut names = shared.inner.children(path).await?;
            let awaited = |subtree: &mut Subtree, is_rejoining: bool| is_rejoining.then(|| subtree.ephemerals(path));
            if let Some(awaited) = shared.with_subtree(path, awaited) {
                names.extend(awaited);
                names.sort_unstable();
                names.dedup();
            }
            Ok(names)
        };
        let recall = |stand_in| {
            shared.with_subtree(path, |subtree, _| match stand_in {
                StandIn::Nothing => None,
                StandIn::Settled => subtree.settled_children(path),
                StandIn::LastKnown => subtree.children(path),
            })
        };
        shared.read_or((path, 1), read, recall).await
    }

    async fn are_copies_current(&self, root: &str) -> bool {
        let overdue = &self.shared.are_copies_overdue;
        let patience = if overdue.load(Ordering::Relaxed) { Duration::ZERO } else { VOUCHING_PATIENCE };
        let are_current = timeout(patience, self.shared.until_copies_are_current(root)).await.is_ok();
        overdue.store(!are_current, Ordering::Relaxed);
        are_current
    }

    fn has_lease(&self) -> bool {
        self.shared.memory.lock().lease.is_current(Trust::Watched, session_time())
    }

    async fn is_answering(&self) -> bool {
        let read = async { self.shared.inner.exists("/").await.map(|_| true) };
        self.shared.read_or(("/", 0), read, |_| Some(false)).await.unwrap_or(true)
    }

    async fn sync_watches(&self) -> Result<(), MetadataError> {
        let shared = &*self.shared;
        let number = shared.syncs_asked.fetch_add(1, Ordering::AcqRel) + 1;
        let mut served = shared.syncs_served.lock().await;
        if *served < number {
            let asked = shared.syncs_asked.load(Ordering::Acquire);
            self.sync_alone().await?;
            *served = asked;
        }
        Ok(())
    }

    async fn sync_configuration(&self) -> Result<(), MetadataError> {
        self.shared.inner.sync_configuration().await
    }

    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        let shared = &*self.shared;
        let node = shared.inner.get(path).await?;
        shared.with_memory_of(path, |memory, index| {
            let is_trusted = !memory.is_rejoining() && memory.subtrees[index].subtree.trust(path, 0) != Trust::Never;
            (is_trusted && memory.growing(index).compare(path, node.as_ref())).then(|| shared.has_work.notify_one())
        });
        Ok(node)
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        let result = self.shared.inner.put(path, value, expected).await;
        let is_new = result.as_ref().map_or(expected == Expected::Absent, |stat| stat.version == 0);
        let event = if is_new { Event::Created { path: path.into() } } else { Event::Modified { path: path.into() } };
        self.shared.written(path, event, result).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let result = self.shared.inner.create(path, value, mode).await;
        self.shared.written(path, Event::Created { path: path.into() }, result).await
    }

    async fn take_sequence_number(&self, prefix: &str) -> Result<String, MetadataError> {
        self.shared.inner.take_sequence_number(prefix).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        let result = self.shared.inner.delete(path, expected).await;
        self.shared.written(path, Event::Deleted { path: path.into() }, result).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        let result = self.shared.inner.delete_recursive(path).await;
        self.shared.written(path, Event::Deleted { path: path.into() }, result).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.shared.inner.children(path).await
    }

    async fn grandchildren(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.shared.inner.grandchildren(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.shared.inner.exists(path).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        let watch = |memory: &mut Memory, index: usize| Some(memory.subtrees[index].watchers.watch(prefix));
        self.shared.with_memory_of(prefix, watch).unwrap_or_else(|| self.shared.inner.watch(prefix))
    }

    fn session(&self) -> SessionWatch {
        self.shared.inner.session()
    }

    async fn close(&self) {
        self.stop();
        self.shared.inner.close().await;
    }
}
