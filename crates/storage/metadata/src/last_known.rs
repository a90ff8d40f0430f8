//! A store that remembers parts of the tree, so that a process can go on serving while the servers are away.
//!
//! Only [`MetadataStore::get_or_last_known`] and [`MetadataStore::children_or_last_known`] answer from memory, and only
//! if the servers do not answer. [`subtree`] decides what is known, and a background task reads what has changed.
//!
//! **Invariant:** an answered write through this store, or a watch event, ends the knowledge of its node until that is read
//! again. The exception is the time around an outage ([`REJOIN_TIME`]). If the background task finds that what was known
//! is outdated, the watches get an event, so a cache that follows a watch may keep a last known value.

mod subtree;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use runtime::TaskKind;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

pub use self::subtree::Remember;
use self::subtree::{Read, Subtree};
use crate::watch::Watchers;
use crate::{
    CreateMode, Created, Event, Expected, MetadataError, MetadataStore, Node, Session, SessionState, SessionWatch,
    Stat, Watch,
};

/// The time that running processes get, after an outage of the store, to create their ephemeral nodes again. It covers
/// one attempt to get a session, the longest delay before the next, and the check of the new session.
pub const REJOIN_TIME: Duration = Duration::from_secs(15);

/// The servers count as silent when a read has taken this long, until they answer one.
const PATIENCE: Duration = Duration::from_millis(300);

/// The delay after a failed read in the background.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Adds the last known values of some subtrees to a remote store.
pub struct LastKnownStore {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    inner: Arc<dyn MetadataStore>,
    session: SessionWatch,
    /// The watches of this store's users, which the inner store feeds too.
    watchers: Watchers,
    memory: Mutex<Memory>,
    has_work: Notify,
}

struct Memory {
    subtrees: Vec<(Subtree, Watch)>,
    /// The path of a read that was not answered in time. The background task repeats it.
    unanswered: Option<String>,
    /// The session when it was last looked at.
    session: Session,
    contact: Contact,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Contact {
    Steady,
    /// The session was interrupted, and no read has succeeded since.
    Interrupted,
    /// Other processes may lack their ephemeral nodes until this time.
    Rejoining(Instant),
}

impl LastKnownStore {
    /// Begins to follow the subtrees with these roots, none of which may contain another. Needs a tokio runtime.
    pub fn start(inner: Arc<dyn MetadataStore>, roots: &[(&str, Remember)]) -> Arc<LastKnownStore> {
        let subtrees = roots.iter().map(|&(root, what)| (Subtree::new(root, what), inner.watch(root))).collect();
        let session = inner.session();
        let memory = Memory { subtrees, unanswered: None, session: session.current(), contact: Contact::Steady };
        let (watchers, has_work) = Default::default();
        let shared = Arc::new(Shared { inner, session, watchers, memory: Mutex::new(memory), has_work });
        let followed = shared.clone();
        let task = runtime::spawn(TaskKind::Critical("last known metadata"), async move {
            tokio::join!(followed.follow_events(), followed.follow_session(), followed.refresh());
        });
        Arc::new(LastKnownStore { shared, task })
    }
}

impl Drop for LastKnownStore {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    /// Runs `act` on the memory, after taking in the events that have arrived. `waker` is woken by the next one.
    fn with_memory<T>(&self, waker: Option<&Waker>, act: impl FnOnce(&mut Memory) -> T) -> T {
        let memory = &mut *self.memory.lock();
        let session = self.session.current();
        if std::mem::replace(&mut memory.session, session) != session {
            memory.contact = Contact::Interrupted;
            memory.unanswered.get_or_insert_with(|| "/".to_owned());
            self.has_work.notify_one();
        }
        for (subtree, watch) in &mut memory.subtrees {
            let mut next = || match waker {
                Some(waker) => watch.poll_next(&mut Context::from_waker(waker)),
                None => Poll::Ready(watch.try_next()),
            };
            while let Poll::Ready(Some(event)) = next() {
                subtree.on_event(&event, memory.contact != Contact::Steady);
                self.has_work.notify_one();
            }
        }
        act(memory)
    }

    /// Runs `act` on the subtree that contains `path`, if there is one. Its flag is set around an outage.
    fn with_subtree<T>(&self, path: &str, act: impl FnOnce(&mut Subtree, bool) -> Option<T>) -> Option<T> {
        self.with_memory(None, |memory| {
            let (subtree, _) = memory.subtrees.iter_mut().find(|(subtree, _)| subtree.contains(path))?;
            act(subtree, memory.contact != Contact::Steady)
        })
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
        path: &str,
        read: impl Future<Output = Result<T, MetadataError>>,
        recall: impl Fn() -> Option<T>,
    ) -> Result<T, MetadataError> {
        let mut read = pin!(read);
        if !self.is_silent() {
            match timeout(PATIENCE, &mut read).await {
                Ok(Err(error)) if error.is_retryable() => return recall().ok_or(error),
                Ok(answer) => return answer,
                Err(_) => self.note_silence(path),
            }
        }
        match recall() {
            Some(known) => Ok(known),
            None => read.await,
        }
    }

    /// Ends the knowledge of a node that a write has changed, or has found to be different.
    ///
    /// A write without an answer is left to the watch, because its node could not be read again during the outage.
    fn written<T>(
        &self,
        path: &str,
        event: fn(Arc<str>) -> Event,
        result: Result<T, MetadataError>,
    ) -> Result<T, MetadataError> {
        if !result.as_ref().is_err_and(|error| error.is_retryable() || error.is_outcome_unknown()) {
            self.with_subtree(path, |subtree, _| {
                subtree.on_event(&event(path.into()), false);
                self.has_work.notify_one();
                Some(())
            });
        }
        result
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
        let (Read::Children(path) | Read::Node(path, _)) = &read;
        let performed = async {
            match read {
                Read::Children(_) => {
                    let names = self.inner.children(path).await?;
                    self.with_subtree(path, |subtree, _| {
                        subtree.on_children(path, &names);
                        Some(())
                    });
                }
                Read::Node(_, stamp) => {
                    let node = self.inner.get(path).await?;
                    let missed = self.with_subtree(path, |subtree, is_rejoining| {
                        subtree.on_node(path, stamp, node.as_ref(), is_rejoining)
                    });
                    self.watchers.publish(missed.as_slice());
                }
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

impl Memory {
    fn next_reads(&mut self) -> Option<Vec<Read>> {
        if matches!(self.contact, Contact::Rejoining(end) if end <= Instant::now()) {
            self.contact = Contact::Steady;
            self.subtrees.iter_mut().for_each(|(subtree, _)| subtree.end_rejoining());
        }
        self.subtrees.iter().find_map(|(subtree, _)| subtree.next_reads())
    }
}

#[async_trait]
impl MetadataStore for LastKnownStore {
    async fn get_or_last_known(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        crate::path::check(path)?;
        let shared = &*self.shared;
        let read = async {
            let stamp = shared.with_subtree(path, |subtree, _| subtree.begin_read(path));
            let node = shared.inner.get(path).await?;
            let awaited = shared.with_subtree(path, |subtree, is_rejoining| {
                stamp.and_then(|stamp| subtree.on_node(path, stamp, node.as_ref(), is_rejoining));
                subtree.node(path)?.filter(|known| is_rejoining && known.stat.ephemeral)
            });
            Ok(node.or(awaited))
        };
        shared.read_or(path, read, || shared.with_subtree(path, |subtree, _| subtree.node(path))).await
    }

    async fn children_or_last_known(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        let shared = &*self.shared;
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
        shared.read_or(path, read, || shared.with_subtree(path, |subtree, _| subtree.children(path))).await
    }

    async fn is_answering(&self) -> bool {
        let read = async { self.shared.inner.exists("/").await.map(|_| true) };
        self.shared.read_or("/", read, || Some(false)).await.unwrap_or(true)
    }

    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.shared.inner.get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.shared.written(path, |path| Event::Modified { path }, self.shared.inner.put(path, value, expected).await)
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.shared.written(path, |path| Event::Created { path }, self.shared.inner.create(path, value, mode).await)
    }

    async fn take_sequence_number(&self, prefix: &str) -> Result<String, MetadataError> {
        self.shared.inner.take_sequence_number(prefix).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.shared.written(path, |path| Event::Deleted { path }, self.shared.inner.delete(path, expected).await)
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.shared.written(path, |path| Event::Deleted { path }, self.shared.inner.delete_recursive(path).await)
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.shared.inner.children(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.shared.inner.exists(path).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        let watch = self.shared.inner.watch(prefix);
        self.shared.watchers.adopt(prefix, &watch);
        watch
    }

    fn session(&self) -> SessionWatch {
        self.shared.inner.session()
    }

    async fn close(&self) {
        self.task.abort();
        self.shared.inner.close().await;
    }
}
