//! The interface between replicators and the tasks that connect them to remote clusters.
//!
//! A *link* is one producer in a remote cluster. A topic holds one end ([`Link`]) and the broker's task the other
//! ([`LinkRequest`]). Dropping the topic's end closes the producer.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake};

use bytes::Bytes;
use parking_lot::Mutex;
use pulsar_proto::TopicName;
use replication::Event;
use runtime::HashMap;
use tenant_budget::{Pool, Share};
use tokio::sync::mpsc;

use crate::mailbox::{Command, Mailbox};
use crate::topic::Env;

/// The most that one link may have queued for its socket. More does not make the socket faster.
const MAX_UNWRITTEN_BYTES: usize = 1 << 20;

/// The links to one remote cluster together may queue this fraction of the broker's outbound memory.
const CLUSTER_SHARE: usize = 8;

/// What a link asks the pool for if its tenant has no room. A read can exceed it by one entry.
const MIN_READ_BYTES: usize = 32 << 10;

/// Passes the topics' requests concerning remote clusters to the broker. Cheap to clone.
#[derive(Clone)]
pub struct Remotes {
    /// Holds at most one task for each replicator.
    tasks: mpsc::UnboundedSender<RemoteTask>,
    /// The bytes queued for the sockets of each remote cluster, so that a cluster or a tenant that stalls leaves the
    /// others their memory.
    unwritten: Arc<Mutex<HashMap<String, Pool>>>,
    /// Each topic adds to these a few times per snapshot interval.
    pub(crate) snapshots: Arc<Mutex<crate::stats::SnapshotStats>>,
}

/// What a topic asks the broker to do.
pub enum RemoteTask {
    Link(Box<LinkRequest>),
    /// The topic was closed with entries left to replicate. No client may ever open it again.
    Reopen(TopicName),
    /// A shadow topic has consumers, and its source is not connected to it. No client may ever open the source again.
    OpenSource {
        source: TopicName,
        shadow: TopicName,
    },
}

/// A request to open a link and to serve it until `commands` ends.
pub struct LinkRequest {
    pub topic: TopicName,
    pub cluster: String,
    pub remote_topic: TopicName,
    pub producer_name: String,
    /// Whether a missing remote topic is to be created. It is not after somebody has deleted it, until there is
    /// something to send.
    pub may_create: bool,
    /// The topic's shard. The task runs there, so that sending wakes no other thread.
    pub shard: usize,
    pub commands: mpsc::UnboundedReceiver<LinkCommand>,
    pub events: LinkEvents,
}

/// What the topic wants done on an open link. The replicator's window bounds how many are queued.
pub enum LinkCommand {
    /// Write these SEND frames. Their memory is accounted for until they are dropped.
    Send(Bytes),
    /// Register the local topic's schema of this version with the remote topic.
    RegisterSchema(Bytes),
}

/// Reports the events of a link to its topic. Cheap to clone.
#[derive(Clone)]
pub struct LinkEvents(Arc<Shared>);

/// The topic's end of a link.
pub(crate) struct Link {
    commands: mpsc::UnboundedSender<LinkCommand>,
    shared: Arc<Shared>,
    /// Wakes the topic after [`Room::Contended`].
    freed: Cell<Option<Freed>>,
}

type Freed = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Shared {
    mailbox: Arc<Mailbox>,
    /// The topic's key in its shard.
    topic: u64,
    events: Mutex<Vec<Event>>,
    connection: OnceLock<String>,
    unwritten: AtomicUsize,
    tenant_unwritten: Share,
    /// The topic is to be woken when frames have been written.
    wants_room: AtomicBool,
}

/// Frames that count as unwritten until they are dropped.
struct Unwritten {
    frames: Bytes,
    shared: Arc<Shared>,
}

/// How much a link can take.
pub(crate) enum Room {
    Bytes(usize),
    /// The topic is woken when the link's own frames have been written.
    Full,
    /// Other links to the cluster leave nothing of the tenant's share. The topic is woken when they have freed some.
    Contended,
}

impl Remotes {
    /// Returns the topics' end, and the queue that the broker must serve.
    pub fn new() -> (Self, mpsc::UnboundedReceiver<RemoteTask>) {
        let (tasks, queue) = mpsc::unbounded_channel();
        (Self { tasks, unwritten: Arc::default(), snapshots: Arc::default() }, queue)
    }

    pub(crate) fn open_source(&self, source: TopicName, shadow: TopicName) {
        // The queue is closed only while the broker stops.
        let _ = self.tasks.send(RemoteTask::OpenSource { source, shadow });
    }

    pub(crate) fn reopen(&self, topic: TopicName) {
        // The queue is closed only while the broker stops.
        let _ = self.tasks.send(RemoteTask::Reopen(topic));
    }
}

/// The remote end of a link that is to be opened. See [`LinkRequest`].
pub(crate) struct LinkTarget {
    pub cluster: String,
    pub remote_topic: TopicName,
    pub producer_name: String,
    pub may_create: bool,
}

impl Link {
    /// Starts opening a link for the topic with this key and name.
    pub(crate) fn open(key: u64, topic: &TopicName, target: LinkTarget, env: &Env) -> Self {
        let LinkTarget { cluster, remote_topic, producer_name, may_create } = target;
        let empty = || Pool::new(env.config.max_outbound_bytes / CLUSTER_SHARE);
        let cluster_unwritten = env.remotes.unwritten.lock().entry(cluster.clone()).or_insert_with(empty).clone();
        let shared = Arc::new(Shared {
            mailbox: env.mailbox.clone(),
            topic: key,
            events: Mutex::default(),
            connection: OnceLock::new(),
            unwritten: AtomicUsize::new(0),
            tenant_unwritten: cluster_unwritten.share(topic.tenant()),
            wants_room: AtomicBool::new(false),
        });
        let (sender, commands) = mpsc::unbounded_channel();
        let (topic, shard, events) = (topic.clone(), env.shard, LinkEvents(shared.clone()));
        let request = LinkRequest { topic, cluster, remote_topic, producer_name, may_create, shard, commands, events };
        // The queue is closed only while the broker stops.
        let _ = env.remotes.tasks.send(RemoteTask::Link(Box::new(request)));
        Self { commands: sender, shared, freed: Cell::new(None) }
    }

    /// Moves the events so far into the empty `events`.
    pub(crate) fn take_events(&self, events: &mut Vec<Event>) {
        std::mem::swap(&mut *self.shared.events.lock(), events);
    }

    /// The address of the remote broker, once it is known.
    pub(crate) fn connection(&self) -> Option<&String> {
        self.shared.connection.get()
    }

    pub(crate) fn room(&self) -> Room {
        let shared = &self.shared;
        let free = || {
            let share = &shared.tenant_unwritten;
            let of_tenant = share.room().max(if share.would_grant(MIN_READ_BYTES) { MIN_READ_BYTES } else { 0 });
            MAX_UNWRITTEN_BYTES.saturating_sub(shared.unwritten.load(SeqCst)).min(of_tenant)
        };
        if let bytes @ 1.. = free() {
            return Room::Bytes(bytes);
        }
        // The flag is set before the second look, so that frames dropped in between cannot go unnoticed.
        shared.wants_room.store(true, SeqCst);
        match free() {
            0 if shared.unwritten.load(SeqCst) > 0 => Room::Full,
            0 => self.await_room(),
            bytes => Room::Bytes(bytes),
        }
    }

    #[cold]
    fn await_room(&self) -> Room {
        let share = self.shared.tenant_unwritten.clone();
        let mut freed = Box::pin(async move { share.until_room(MIN_READ_BYTES).await });
        if freed.as_mut().poll(&mut Context::from_waker(&self.shared.clone().into())).is_ready() {
            return Room::Bytes(MIN_READ_BYTES);
        }
        self.freed.set(Some(freed));
        Room::Contended
    }

    pub(crate) fn send(&self, frames: Bytes) {
        self.shared.unwritten.fetch_add(frames.len(), SeqCst);
        self.shared.tenant_unwritten.charge(frames.len());
        self.command(LinkCommand::Send(Bytes::from_owner(Unwritten { frames, shared: self.shared.clone() })));
    }

    pub(crate) fn command(&self, command: LinkCommand) {
        // A task that has ended has reported why.
        let _ = self.commands.send(command);
    }
}

impl LinkEvents {
    /// Reports an event. The topic is woken once for all events that it has not taken yet.
    pub fn push(&self, event: Event) {
        let mut events = self.0.events.lock();
        let was_empty = events.is_empty();
        match (events.last_mut(), event) {
            (Some(Event::Stored { first, count }), Event::Stored { first: next, count: more })
                if first.checked_add(*count) == Some(next) =>
            {
                *count += more;
            }
            // The topic gives the link up at the first failure.
            (Some(Event::Failed { .. }), _) => {}
            (_, event) => events.push(event),
        }
        drop(events);
        if was_empty {
            self.0.wake_topic();
        }
    }

    /// Records the address of the remote broker, for statistics.
    pub fn set_connection(&self, address: &str) {
        self.0.connection.get_or_init(|| address.to_owned());
    }
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.wake_topic();
    }
}

impl Shared {
    fn wake_topic(&self) {
        self.mailbox.post(Command::Dispatch { topic: self.topic });
    }
}

impl AsRef<[u8]> for Unwritten {
    fn as_ref(&self) -> &[u8] {
        &self.frames
    }
}

impl Drop for Unwritten {
    fn drop(&mut self) {
        self.shared.unwritten.fetch_sub(self.frames.len(), SeqCst);
        self.shared.tenant_unwritten.release(self.frames.len());
        if self.shared.wants_room.swap(false, SeqCst) {
            self.shared.wake_topic();
        }
    }
}
