//! The partitions of the system log. The owner of a partition runs its sessions and keeps its retained messages.

mod deleting;
mod hosting;
mod remote_sessions;
mod residents;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::discarding::Unit;
use broker::api::{BrokerError, BrokerErrorKind, Deletions, LogRecord, TopicName};
use broker::coordinator::{Coordinators, Input, Log, Replay, StateMachine, Tenure};
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join_all, join4, join5};
use gateway::now_ms;
use mqtt_proto::{Reason, Violation};
use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{debug, warn};

pub(crate) use self::deleting::DeletedNamespaces;
use self::deleting::Round;
pub(crate) use self::hosting::{Address, Presence};
use self::hosting::{Connections, Former};
use self::remote_sessions::RemoteSessions;
pub(crate) use self::residents::Resident;
use crate::calls::{self, LeaveGroup, Request};
use crate::groups::Members;
use crate::idle_names;
use crate::listener::Shared;
use crate::names::Scope;
use crate::records::{self, Contents, SessionKey};
use crate::refusal::unavailable;
use crate::retained::Retained;
use crate::router::KeeperHandle;
use crate::rule_changes;
use crate::session::{Newcomer, Notice, Session};

/// How often partitions without an owner are looked for, and how often expired messages are.
const SUPERVISION_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// How often each broker asks whether all partitions are open, and how long it waits for the answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// All partitions of the log.
pub(crate) struct Partitions(Box<[Slot]>);

/// One partition, on whichever broker.
pub(crate) struct Slot {
    pub(crate) topic: TopicName,
    open: Mutex<Option<Arc<Partition>>>,
    former: Mutex<Vec<Former>>,
    /// The sessions that this broker has borrowed, and when their lease ends.
    borrowed: Connections,
    loans_end: Mutex<Instant>,
    coordinator: Coordinators<Machine>,
}

/// A partition, for as long as this broker writes its log.
pub(crate) struct Partition {
    /// Each session and each connection waits for one write before it sends the next, which bounds the queue.
    tenure: Tenure<Machine>,
    max_batch_bytes: usize,
    sessions: Mutex<HashMap<SessionKey, Resident>>,
    /// Those of them that have a connection. They outlast the partition.
    connected: Connections,
    /// Locked before `sessions`.
    remote: Mutex<RemoteSessions>,
    /// No dormant session is due before this Unix time.
    next_expiry_ms: AtomicU64,
    pub(crate) keeper: KeeperHandle,
    pub(crate) members: Mutex<Members>,
    pub(crate) retained: Mutex<Retained>,
    /// The deletions that concern retained messages. Locked while one is carried out.
    pub(crate) deletions: tokio::sync::Mutex<Deletions>,
}

/// Resolves when a write is durable, and fails if the partition was closed first.
pub(crate) type Written = oneshot::Receiver<()>;

/// The state machine of a partition only writes. The sessions have tasks of their own.
struct Machine {
    shared: Arc<Shared>,
    partition: Arc<Partition>,
    /// The deletions that concern sessions, and the round that the replayed sessions were started with.
    deletions: Option<(Deletions, Round)>,
    /// The version of the rules that the log has a copy of.
    rules_version: u64,
}

struct Write {
    records: Vec<LogRecord>,
    adds_checkpoint: bool,
    done: oneshot::Sender<()>,
}

impl Partitions {
    pub(crate) fn new(log: &TopicName, count: u32) -> Partitions {
        let slot = |index| Slot {
            topic: log.partition(index),
            open: Mutex::default(),
            former: Mutex::default(),
            borrowed: Connections::default(),
            loans_end: Mutex::new(Instant::now()),
            coordinator: Default::default(),
        };
        Partitions((0..count).map(slot).collect())
    }

    pub(crate) fn of_session(&self, key: &SessionKey) -> &Slot {
        &self.0[(key.digest() % self.0.len() as u64) as usize]
    }

    pub(crate) fn of_scope(&self, scope: &Scope) -> &Slot {
        &self.0[(records::digest(&[scope.namespace.as_str()]) % self.0.len() as u64) as usize]
    }

    fn of_log(&self, topic: &TopicName) -> &Slot {
        &self.0[index_of(topic) as usize]
    }

    pub(crate) fn all(&self) -> &[Slot] {
        &self.0
    }

    /// The partitions that are open on this broker.
    pub(crate) fn here(&self) -> impl Iterator<Item = Arc<Partition>> {
        self.0.iter().filter_map(Slot::here)
    }

    /// The partitions that are not open on this broker.
    fn elsewhere(&self) -> Vec<&Slot> {
        self.0.iter().filter(|slot| slot.here().is_none()).collect()
    }
}

/// Keeps every partition open on its owner, because wills, expiry and new topics do not wait for a client.
pub(crate) async fn supervise(shared: Arc<Shared>) {
    let opening = async {
        loop {
            let attempts: Vec<_> =
                shared.partitions.elsewhere().into_iter().map(|slot| slot.open_if_owned(&shared)).collect();
            join_all(attempts).await;
            tokio::time::sleep(SUPERVISION_INTERVAL).await;
        }
    };
    // Leases also end while an attempt hangs.
    let expiring = async {
        loop {
            shared.partitions.all().iter().for_each(Slot::end_expired_leases);
            tokio::time::sleep(SUPERVISION_INTERVAL).await;
        }
    };
    // The sessions of a closed partition cannot subscribe to new topics, so those must keep their messages.
    let probing = async {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            shared.index.release_unused();
            let probes: Vec<_> =
                shared.partitions.elsewhere().into_iter().map(|slot| slot.is_open_anywhere(&shared)).collect();
            shared.index.set_sessions_late(join_all(probes).await.contains(&false));
        }
    };
    let (sweeping, following) = (Box::pin(idle_names::sweep(&shared)), Box::pin(rule_changes::follow(&shared)));
    let ((), (), (), (), ()) = join5(opening, expiring, probing, sweeping, following).await;
}

pub(crate) fn index_of(log: &TopicName) -> u32 {
    log.partition_index().unwrap_or(0)
}

impl Slot {
    pub(crate) fn here(&self) -> Option<Arc<Partition>> {
        self.open.lock().as_ref().filter(|partition| !partition.is_closed()).cloned()
    }

    /// Asks for the members of a group without a name, which changes nothing.
    async fn is_open_anywhere(&self, shared: &Arc<Shared>) -> bool {
        let request = Request::LeaveGroup(LeaveGroup { partition: index_of(&self.topic), ..LeaveGroup::default() });
        matches!(tokio::time::timeout(PROBE_INTERVAL, calls::ask_owner(shared, &self.topic, &request)).await, Ok(Ok(_)))
    }

    async fn open_if_owned(&self, shared: &Arc<Shared>) {
        if matches!(shared.other_owner(&self.topic).await, Ok(None))
            && let Err(error) = self.open(shared).await
        {
            debug!(topic = %self.topic, %error, "cannot open a partition of the MQTT sessions, will try again");
        }
    }

    /// Returns the partition, after replaying its log if necessary. It fails if another broker owns it.
    pub(crate) async fn open(&self, shared: &Arc<Shared>) -> Result<Arc<Partition>, BrokerError> {
        self.coordinator.start(&shared.broker, shared, &self.topic).started().await?;
        self.here().ok_or_else(|| unavailable("the partition has moved to another broker"))
    }
}

impl StateMachine for Machine {
    const NAME: &'static str = "MQTT sessions";
    type Context = Shared;
    type Request = Write;
    type Event = Infallible;
    type View = ();

    async fn start(shared: &Arc<Shared>, tenure: &Tenure<Self>, replay: Replay) -> Result<(Self, Log), BrokerError> {
        let (topic, mut last) = (tenure.log(), HashMap::default());
        let mut members = Members::default();
        let apply = |record: LogRecord| {
            members.apply(&record);
            let LogRecord { key, value } = record;
            match value {
                // A slice would keep its whole entry in memory.
                Some(value) => last.insert(key, Bytes::copy_from_slice(&value)),
                None => last.remove(&key),
            };
            Ok::<_, Infallible>(())
        };
        let log = replay.run(apply).await?;
        let mut contents = Contents::default();
        if let Err(why) = last.iter().try_for_each(|(key, value)| contents.add(key, value.clone())) {
            tracing::error!(%topic, why, "cannot read the MQTT sessions: they stay unavailable");
            return Err(BrokerError::new(BrokerErrorKind::Metadata, why));
        }
        let (of_retained, of_sessions) = deleting::follow(shared, topic).await?;
        let (round, deleted) = Round::begin(&of_sessions);
        // The first version has only what the key says. Without a copy of it, 0.4.0 can still read the log.
        let rules_version = contents.rules.as_ref().map_or(1, |copy| copy.version);
        // The last owner may have routed by newer rules than this broker has heard of.
        rule_changes::recover(shared, contents.rules.take()).await?;
        let keeper = KeeperHandle::open(&shared.router, index_of(topic), &mut contents);
        let mut remote = RemoteSessions::find(shared, index_of(topic), &mut contents, last).await?;
        remote.deleting = (!deleted.namespaces.is_empty()).then(|| Arc::clone(&deleted));
        let mut retained = Retained::new(shared.broker.session_memory().clone());
        for (scope, path, entry) in contents.retained {
            retained.set(&scope, &path, Some(entry), None);
        }
        let partition = Arc::new(Partition {
            tenure: tenure.clone(),
            max_batch_bytes: log.max_batch_bytes(),
            sessions: Mutex::default(),
            connected: Connections::default(),
            remote: Mutex::new(remote),
            next_expiry_ms: AtomicU64::new(u64::MAX),
            keeper,
            members: Mutex::new(members),
            retained: Mutex::new(retained),
            deletions: of_retained.into(),
        });
        let deletions = Some((of_sessions, round));
        let machine =
            Machine { shared: Arc::clone(shared), partition: Arc::clone(&partition), deletions, rules_version };
        let mut sessions = partition.sessions.lock();
        for (index, (key, stored)) in contents.sessions.into_iter().enumerate() {
            let shard = index % shared.broker.shards();
            sessions.insert(key.clone(), Session::start(shared, &partition, key, Some((stored, &deleted)), shard));
        }
        drop(sessions);
        *shared.partitions.of_log(topic).open.lock() = Some(partition);
        Ok((machine, log))
    }

    fn handle(&mut self, input: Input<Self>, log: &mut Log) {
        if let Input::Request(Write { records, adds_checkpoint, done }) = input {
            if self.shared.rule_store.version() > self.rules_version {
                self.copy_rules(log);
            }
            let mut members = self.partition.members.lock();
            records.iter().for_each(|record| members.apply(record));
            log.append_all(&self.partition.keeper.apply(records, adds_checkpoint, log.end()));
            log.reply(done, ());
        }
    }

    fn background(&mut self) -> LocalBoxFuture<'static, Infallible> {
        let (shared, partition) = (Arc::clone(&self.shared), Arc::clone(&self.partition));
        let (of_sessions, round) = self.deletions.take().expect("the background work is started once");
        Box::pin(async move {
            let following = partition.follow_deletions(&shared, of_sessions, round);
            let sweeping = async {
                loop {
                    tokio::time::sleep(SWEEP_INTERVAL).await;
                    partition.sweep(&shared).await;
                }
            };
            let (keeping, hosting) = (partition.keeper.run(&shared, &partition), partition.follow_hosts(&shared));
            // Neither branch ends.
            runtime::select! {
                never = following => never,
                (never, (), (), ()) = join4(sweeping, hosting, keeping, partition.expire_dormant()) => never,
            }
        })
    }
}

impl Machine {
    fn copy_rules(&mut self, log: &mut Log) {
        let rules = self.shared.rules();
        let record = records::rules(rules.stored());
        self.rules_version = rules.version();
        if record.size() <= log.max_batch_bytes() {
            log.append(&[record]);
        } else {
            warn!("MQTT's mapping rules exceed maxMessageSize: only a new backup of the metadata protects them");
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.shared.partitions.of_log(self.partition.tenure.log()).begin_hosting(Arc::clone(&self.partition));
        *self.partition.remote.lock() = RemoteSessions::default();
        self.partition.retained.lock().clear();
        self.partition.keeper.close();
        let sessions = std::mem::take(&mut *self.partition.sessions.lock());
        sessions.values().filter_map(Resident::task).for_each(|session| session.send(Notice::Closed));
    }
}

impl Partition {
    pub(crate) fn is_closed(&self) -> bool {
        !self.tenure.is_current()
    }

    /// Returns whether a session runs here or is lent.
    pub(crate) fn has_session(&self, key: &SessionKey) -> Result<bool, BrokerError> {
        let remote = self.remote.lock();
        let is_present = remote.host_of(key).is_some() || self.sessions.lock().contains_key(key);
        // A partition forgets its sessions when it closes.
        if self.is_closed() { Err(unavailable("the partition has moved to another broker")) } else { Ok(is_present) }
    }

    /// Appends records after those of all earlier calls. After a crash, a prefix of them is stored.
    pub(crate) fn write(&self, records: Vec<LogRecord>) -> Written {
        let (done, written) = oneshot::channel();
        self.tenure.post(Write { records, adds_checkpoint: false, done });
        written
    }

    /// Stores what has changed in the keeper.
    pub(crate) fn checkpoint(&self) -> Written {
        let (done, written) = oneshot::channel();
        self.tenure.post(Write { records: Vec::new(), adds_checkpoint: true, done });
        written
    }

    /// Succeeds if earlier writes are durable and the log has no new owner. A broker that was frozen or cut off learns
    /// of one only when it writes.
    pub(crate) async fn check_tenure(&self, shared: &Shared) -> Result<(), BrokerError> {
        // No message has this path.
        let written = self.write(vec![records::retained(&shared.settings.scope, "", None)]);
        written.await.map_err(|_| unavailable("the partition has moved to another broker"))
    }

    /// Passes a new connection to the task of its session, or returns it with the reason to refuse it.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        key: &SessionKey,
        newcomer: Newcomer,
    ) -> Result<(), (Newcomer, Violation)> {
        // The session may be lent again while it is recalled.
        loop {
            let (host, connection) = {
                let remote = self.remote.lock();
                let Some(lent) = remote.host_of(key) else { return self.admit_here(shared, key, newcomer) };
                lent
            };
            if matches!(&newcomer, Newcomer::Elsewhere(loan) if loan.connection == connection) {
                // Its request was repeated, and the next repetition gets the answer.
                return Ok(());
            }
            self.recall(shared, key, &host, connection).await;
        }
    }

    fn admit_here(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        key: &SessionKey,
        newcomer: Newcomer,
    ) -> Result<(), (Newcomer, Violation)> {
        let mut sessions = self.sessions.lock();
        if self.is_closed() {
            return Err((newcomer, Violation { reason: Reason::SERVER_UNAVAILABLE, why: "its session is moving" }));
        }
        let is_full = shared.counters.sessions.load(Relaxed) >= shared.settings.max_sessions;
        if is_full && !sessions.contains_key(key) {
            return Err((
                newcomer,
                Violation { reason: Reason::QUOTA_EXCEEDED, why: "the broker has mqttMaxSessions" },
            ));
        }
        let shard = match &newcomer {
            Newcomer::Here(arrival) => arrival.transport.shard(),
            Newcomer::Elsewhere(loan) => loan.connection as usize % shared.broker.shards(),
        };
        let start = |key: &SessionKey| Session::start(shared, self, key.clone(), None, shard);
        sessions.entry(key.clone()).or_insert_with_key(start).send(self, key, shard, Some(Notice::Arrival(newcomer)));
        Ok(())
    }

    /// Forgets a session if `is_unused`, which is asked while no connection can be admitted.
    pub(crate) fn remove_if(&self, key: &SessionKey, is_unused: impl FnOnce() -> bool) -> bool {
        let mut sessions = self.sessions.lock();
        let is_unused = is_unused();
        if is_unused {
            sessions.remove(key);
        }
        is_unused
    }

    /// Sets retained messages durably, and returns which of them were within the limits. An empty entry removes one.
    pub(crate) async fn retain(
        &self,
        scope: &Scope,
        messages: Vec<(String, Bytes)>,
        limit_bytes: usize,
    ) -> Result<Vec<bool>, BrokerError> {
        let (mut records, mut accepted) = (Vec::new(), Vec::new());
        // The write is queued under the lock, so that the log has the order of the memory.
        let written = {
            let mut retained = self.retained.lock();
            for (path, entry) in &messages {
                // The entry may be a slice of a read buffer.
                let record = records::retained(scope, path, (!entry.is_empty()).then(|| Bytes::copy_from_slice(entry)));
                let fits = record.size() <= self.max_batch_bytes
                    && retained.set(scope, path, record.value.clone(), Some(limit_bytes));
                accepted.push(fits);
                records.extend(fits.then_some(record));
            }
            self.write(records)
        };
        written.await.map_err(|_| unavailable("the retained messages have moved to another broker"))?;
        Ok(accepted)
    }

    /// Removes the retained messages that have expired, and those of namespaces that were deleted without a notice.
    async fn sweep(&self, shared: &Shared) {
        let scopes = self.retained.lock().scopes();
        for scope in scopes {
            let is_deleted = matches!(shared.broker.namespace(&scope.namespace).await, Ok(None))
                && !runtime::has_injected_bug("retained message outlives its tenant");
            let mut retained = self.retained.lock();
            let (expired, reasons) =
                if is_deleted { (retained.paths(&scope), Vec::new()) } else { retained.expired(&scope, now_ms()) };
            reasons.into_iter().for_each(|reason| shared.broker.discards().note(reason, Unit::Entries, 1));
            // Nothing depends on the outcome: the next owner sweeps too.
            self.remove_retained(&mut retained, &scope, &expired);
        }
    }

    /// Removes retained messages, without waiting for the log.
    fn remove_retained(&self, retained: &mut Retained, scope: &Scope, paths: &[String]) {
        for path in paths {
            retained.set(scope, path, None, None);
        }
        drop(self.write(paths.iter().map(|path| records::retained(scope, path, None)).collect()));
    }
}
