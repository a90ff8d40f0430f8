//! Simulates a whole node (metadata store, bookie, ledgers, managed ledgers and cursors) under a workload of producers
//! and consumers.
//!
//! A *history* is one simulated execution. It consists of several *lives*, or incarnations, each from a start of the
//! process to its crash.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use disk::simulated::{Op, SimDisk};
use managed_ledger::{
    AddError, CursorId, Effect, Effects, Event, InitialPosition, ManagedLedger, ManagedLedgerConfig, Now, OpenError,
    OpenOptions, Position, Read, ReadLimit, TaskResult,
};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::executor::Executor;
use crate::harness::{DiskFault, Record, Subject};
use crate::invariant::InvariantError;
use crate::machine::{MAX_POLLS, Machine};
use crate::model::{AckedBits, Model, ObservedEntry, SeenCursor};

mod copying;
mod work;

pub use self::copying::CopiedHistory;
use self::copying::Copying;

/// A workload of adds, reads, acknowledgements, creation and deletion of cursors and topics, and clock ticks, with
/// commits and tasks in random order.
pub struct NodeHistory;

/// The models of all topics, and the virtual clock.
#[derive(Clone, Default)]
pub struct NodeModel {
    topics: BTreeMap<u32, Model>,
    clock_ms: u64,
}

const TOPICS: u32 = 2;
const CURSORS: u32 = 3;

/// The state of one life of the node.
struct Node<'a> {
    machine: Machine,
    topics: BTreeMap<u32, ManagedLedger>,
    tasks: Executor<(u32, TaskResult)>,
    model: &'a mut NodeModel,
    record: &'a mut Record,
    next_token: u64,
    /// Requests that have no response yet, by topic and token.
    pending: BTreeMap<(u32, u64), Request>,
    /// Results of reads, by reader.
    read: BTreeMap<u64, Vec<ObservedEntry>>,
    /// The position of each topic's last confirmed add, used to notice a rollover.
    last_ledger: BTreeMap<u32, Position>,
    /// The backup in progress, if any.
    copying: Option<Copying>,
    /// Whether backups are taken during this life.
    takes_backups: bool,
}

/// A pending request, kept to interpret its response.
#[derive(Clone, Debug)]
enum Request {
    Ack { cursor: String, ack: AckedBits },
    Seek { cursor: String, to: u64 },
    CreateCursor { cursor: String, initial: InitialPosition, end: Position },
    DeleteCursor { cursor: String },
    Close,
}

impl Subject for NodeHistory {
    type Model = NodeModel;

    fn run_incarnation(
        disk: &SimDisk,
        model: &mut NodeModel,
        rng: &mut SmallRng,
        steps: u32,
        record: &mut Record,
    ) -> Result<(), InvariantError> {
        NodeHistory::run_incarnation_with_copies(disk, model, rng, steps, record, false)
    }

    /// Returns all segments, including sorted ones, except the newest of the log, whose last commit cannot be
    /// distinguished from an unfinished one if it is corrupt.
    fn corruptible_files(disk: &SimDisk) -> Vec<(PathBuf, u64)> {
        let segments = disk.files().into_iter().filter(|(path, _)| has_suffix(path, "seg"));
        let number = |path: &PathBuf| path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        let mut segments: Vec<(PathBuf, u64)> = segments.collect();
        segments.sort_by_key(|(path, _)| number(path));
        segments.pop();
        segments.extend(disk.files().into_iter().filter(|(path, _)| has_suffix(path, "sorted")));
        segments
    }
}

impl NodeHistory {
    /// Works like [`Subject::run_incarnation`]. With `takes_backups`, backups are taken during the life.
    fn run_incarnation_with_copies(
        disk: &SimDisk,
        model: &mut NodeModel,
        rng: &mut SmallRng,
        steps: u32,
        record: &mut Record,
        takes_backups: bool,
    ) -> Result<(), InvariantError> {
        let machine = match Machine::start(disk, &Arc::new(config()), rng, record) {
            Ok(Some(machine)) => machine,
            Err(error) if record.disk_fault() == DiskFault::None => return Err(error),
            _ => return Ok(()),
        };
        let mut node = Node {
            machine,
            topics: BTreeMap::new(),
            tasks: Executor::default(),
            model,
            record,
            next_token: 1 << 32,
            pending: BTreeMap::new(),
            read: BTreeMap::new(),
            last_ledger: BTreeMap::new(),
            copying: None,
            takes_backups,
        };
        let lived = node.run(rng, steps);
        let reused = |op: &Op| matches!(op, Op::Rename(from, to) if has_suffix(from, "free") && has_suffix(to, "seg"));
        if disk.ops().iter().any(reused) {
            node.count("segment reused");
        }
        let compaction = node.machine.bookie.compaction_status();
        if compaction.merges > 0 {
            node.count("merged");
        }
        if compaction.partial_sources > 0 {
            node.count("partly sorted");
        }
        // Crash now, because dropping the metadata store would close it cleanly.
        disk.crash_now();
        match lived {
            // The product may fail in any way that a failing disk causes, but what it returned and acknowledged is
            // still checked.
            Err(Failed::Stopped) => Ok(()),
            Err(Failed::Violated(broken)) => Err(broken),
            Ok(()) => Ok(()),
        }
    }
}

/// Why a life ended before its last step.
enum Failed {
    /// The disk crashed, or failed so that work cannot continue.
    Stopped,
    Violated(InvariantError),
}

impl From<InvariantError> for Failed {
    fn from(error: InvariantError) -> Failed {
        Failed::Violated(error)
    }
}

/// Returns settings so small that all kinds of ledgers roll over within one history.
fn config() -> ManagedLedgerConfig {
    ManagedLedgerConfig {
        max_entries_per_ledger: 6,
        max_bytes_per_ledger: 30_000,
        min_rollover_time: Duration::ZERO,
        max_rollover_time: Duration::from_secs(60),
        lazy_cursor_interval: Duration::from_millis(100),
        max_entries_per_cursor_ledger: 5,
        max_ranges_in_metadata: 2,
        max_ranges_per_cursor_entry: 2,
        read_bytes: 4000,
        ..ManagedLedgerConfig::default()
    }
}

impl Node<'_> {
    fn run(&mut self, rng: &mut SmallRng, steps: u32) -> Result<(), Failed> {
        for topic in 0..TOPICS {
            self.model.topics.entry(topic).or_insert_with(|| Model::new(topic));
            if self.open(topic, false)? {
                self.check(topic, rng)?;
            } else {
                self.topic_model(topic).not_found()?;
            }
        }
        if steps == 0 {
            return Ok(());
        }
        for topic in 0..TOPICS {
            if !self.topics.contains_key(&topic) {
                self.open(topic, true)?;
                self.create_cursor(topic, rng)?;
            }
        }
        for _ in 0..steps {
            self.step(rng)?;
            self.alive()?;
            if self.takes_backups {
                self.advance_copy(rng)?;
            }
        }
        if self.record.disk_fault() == DiskFault::Full {
            self.space_comes_back(rng)?;
        }
        if rng.random_bool(0.5) {
            self.settle(rng)?;
        }
        if rng.random_bool(0.3) {
            for topic in 0..TOPICS {
                self.close(topic, rng)?;
            }
        }
        Ok(())
    }

    /// Frees disk space after the disk was full, and checks that all topics work again without a restart.
    fn space_comes_back(&mut self, rng: &mut SmallRng) -> Result<(), Failed> {
        self.machine.disk.set_capacity_bytes(None);
        for _ in 0..5 {
            self.tick_all(2000)?;
            self.run_until(rng, Node::is_idle)?;
        }
        self.record.space_restored();
        for topic in 0..TOPICS {
            self.add(topic, rng)?;
        }
        self.settle(rng)?;
        self.count("space came back");
        Ok(())
    }

    /// Advances the clock, and runs the timers of all topics and the bookie.
    fn tick_all(&mut self, ms: u64) -> Result<(), Failed> {
        self.model.clock_ms += ms;
        for topic in self.topics.keys().copied().collect::<Vec<_>>() {
            let now = self.now();
            let mut out = Effects::new();
            self.managed_ledger(topic).tick(now, &mut out);
            self.perform(topic, out)?;
        }
        self.machine.bookie.tick();
        for _ in 0..20 {
            self.machine.bookie.compact(self.model.clock_ms);
        }
        self.machine.bookie.tick();
        Ok(())
    }

    fn alive(&self) -> Result<(), Failed> {
        if self.machine.disk.has_crashed() { Err(Failed::Stopped) } else { Ok(()) }
    }

    /// Handles a failure, which only a disk fault may cause. After a crash the life ends, with another disk fault it
    /// continues, and on a healthy disk the failure is a violation.
    fn require_disk_fault(&self, what: impl FnOnce() -> String) -> Result<(), Failed> {
        self.alive()?;
        if self.record.disk_fault() == DiskFault::None { Err(InvariantError(what()).into()) } else { Ok(()) }
    }

    fn topic_model(&mut self, topic: u32) -> &mut Model {
        self.model.topics.get_mut(&topic).expect("every topic has a model")
    }

    fn count(&mut self, what: &'static str) {
        self.record.count(what);
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        let at = self.machine.disk.op_count();
        self.record.log(|| format!("{at:>5} {}", line()));
    }

    fn now(&self) -> Now {
        let ms = self.model.clock_ms;
        Now { unix_ms: ms, monotonic_ms: ms, monotonic_us: 1000 * ms, doubt_ms: 0 }
    }

    /// Registers a pending request and returns its token.
    fn token(&mut self, topic: u32, request: Request) -> u64 {
        self.next_token += 1;
        self.pending.insert((topic, self.next_token), request);
        self.next_token
    }

    /// Opens a topic. Returns false if it does not exist and `create_if_missing` is not set.
    fn open(&mut self, topic: u32, create_if_missing: bool) -> Result<bool, Failed> {
        let options = OpenOptions {
            owner: u64::from(topic),
            create_if_missing,
            config: None,
            properties: Vec::new(),
            now: self.now(),
        };
        let name = name(topic);
        let opened = self.machine.run(ManagedLedger::open(&self.machine.context, &name, options))?;
        match opened {
            Ok(managed_ledger) => {
                self.topics.insert(topic, managed_ledger);
                self.topic_model(topic).opened();
                Ok(true)
            }
            Err(OpenError::NotFound { .. }) => Ok(false),
            Err(error) => {
                self.require_disk_fault(|| format!("topic {topic} does not open: {error:?}"))?;
                Err(Failed::Stopped)
            }
        }
    }

    /// Compares a topic's entries and cursors with its model.
    fn check(&mut self, topic: u32, rng: &mut SmallRng) -> Result<(), Failed> {
        let entries = self.read_from(topic, Position::EARLIEST, usize::MAX, rng)?;
        let managed_ledger = &self.topics[&topic];
        let mut cursors = BTreeMap::new();
        let ids: Vec<(CursorId, String)> =
            managed_ledger.cursors().map(|(id, cursor)| (id, cursor.to_owned())).collect();
        for (id, cursor) in ids {
            let mut seen = SeenCursor::default();
            for entry in &entries {
                if !managed_ledger.is_acked(id, entry.position) {
                    let remaining = managed_ledger.ack_set(id, entry.position);
                    let bits = remaining.map_or(u64::MAX, |words| words.first().map_or(0, |word| word.cast_unsigned()));
                    seen.unacked.insert(entry.position, bits);
                }
            }
            cursors.insert(cursor, seen);
        }
        self.log(|| {
            let positions: Vec<String> = entries.iter().map(|entry| format!("{}", entry.position)).collect();
            format!("topic {topic} shows {} and cursors {cursors:?}", positions.join(" "))
        });
        let is_corrupt = self.record.disk_fault() == DiskFault::Corrupt;
        let model = self.topic_model(topic);
        let trimmed = model.check_entries(&entries)?;
        model.check_cursors(&cursors, &entries, is_corrupt)?;
        if trimmed > 0 {
            self.count("trimmed");
        }
        Ok(())
    }

    /// Reads confirmed entries until the end of the topic or until at least `max_entries` are read.
    fn read_from(
        &mut self,
        topic: u32,
        mut from: Position,
        max_entries: usize,
        rng: &mut SmallRng,
    ) -> Result<Vec<ObservedEntry>, Failed> {
        let mut all = Vec::new();
        self.next_token += 1;
        let reader = self.next_token;
        while all.len() < max_entries {
            let limit = ReadLimit { max_entries: rng.random_range(1..20), max_bytes: rng.random_range(1..20_000) };
            let mut out = Effects::new();
            let read = self.managed_ledger(topic).read(reader, from, limit, &mut out);
            self.perform(topic, out)?;
            let batch = match read {
                Read::Ready(entries) => entries.iter().map(observed_entry).collect(),
                Read::AtEnd => break,
                Read::Pending => {
                    self.run_until(rng, |node| node.read.contains_key(&reader))?;
                    self.read.remove(&reader).unwrap_or_default()
                }
            };
            let Some(last) = batch.last() else {
                // An empty result is allowed only if the entries were trimmed during the read.
                let start = self.managed_ledger(topic).start();
                if start <= from {
                    return Err(InvariantError(format!("a read at {from} brought nothing")).into());
                }
                from = start;
                continue;
            };
            from = last.position.next_entry();
            all.extend(batch);
        }
        self.managed_ledger(topic).forget_reader(reader);
        Ok(all)
    }

    fn managed_ledger(&mut self, topic: u32) -> &mut ManagedLedger {
        self.topics.get_mut(&topic).expect("the topic is open")
    }

    /// Runs one randomly chosen piece of work: a task, a commit, a compaction step, or the delivery of bookie
    /// responses.
    fn run_once(&mut self, rng: &mut SmallRng) -> Result<(), Failed> {
        let choices = self.tasks.len() + 3;
        let choice = rng.random_range(0..choices);
        if choice < self.tasks.len() {
            if let Some((topic, result)) = self.tasks.poll(choice)
                && let Some(managed_ledger) = self.topics.get_mut(&topic)
            {
                let mut out = Effects::new();
                let now = Now { unix_ms: self.model.clock_ms, monotonic_ms: self.model.clock_ms, ..Now::default() };
                managed_ledger.on_event(now, Event::Finished(result), &mut out);
                self.perform(topic, out)?;
            }
        } else if choice == self.tasks.len() {
            self.machine.bookie.commit();
        } else if choice == self.tasks.len() + 1 {
            self.machine.bookie.compact(self.model.clock_ms);
        } else {
            let mut of_topics = BTreeMap::<u32, Vec<_>>::new();
            for done in self.machine.responses.take() {
                of_topics.entry(done.owner as u32).or_default().push(done);
            }
            for (topic, done) in of_topics {
                let now = self.now();
                let mut out = Effects::new();
                if let Some(managed_ledger) = self.topics.get_mut(&topic) {
                    managed_ledger.appended(now, done, &mut out);
                }
                self.perform(topic, out)?;
            }
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        self.tasks.is_empty() && self.machine.responses.is_empty() && !self.machine.bookie.has_waiting()
    }

    fn run_until(&mut self, rng: &mut SmallRng, mut done: impl FnMut(&Self) -> bool) -> Result<(), Failed> {
        for _ in 0..MAX_POLLS {
            if done(self) {
                return Ok(());
            }
            self.run_once(rng)?;
            self.alive()?;
            if self.is_idle() && !done(self) {
                // No work is pending, so only a timer can make progress.
                self.tick_all(1000)?;
            }
        }
        self.require_disk_fault(|| format!("a request never completes; pending: {:?}", self.pending))?;
        Err(Failed::Stopped)
    }

    /// Runs until every request is answered, which must happen on a healthy disk.
    fn settle(&mut self, rng: &mut SmallRng) -> Result<(), Failed> {
        self.run_until(rng, |node| node.pending.is_empty() && node.is_idle())?;
        self.count("settled");
        let stats: Vec<usize> = self.topics.values().map(|topic| topic.stats().pending_adds).collect();
        if stats.iter().any(|&adds| adds > 0) {
            self.require_disk_fault(|| format!("adds are never answered: {stats:?}"))?;
        }
        Ok(())
    }

    /// Performs the effects in their order.
    fn perform(&mut self, topic: u32, effects: Effects) -> Result<(), Failed> {
        for effect in effects {
            self.log(|| match &effect {
                Effect::Append { op, .. } => format!("topic {topic}: append {}:{}", op.ledger, op.entry),
                other => format!("topic {topic}: {other:?}"),
            });
            match effect {
                Effect::Append { bookie, op } => bookie.add(op, &self.machine.sink),
                Effect::Run(task) => {
                    let context = self.machine.context.clone();
                    self.tasks.spawn(async move { (topic, task.run(&context).await) });
                }
                Effect::Added { token, position, index } => {
                    self.topic_model(topic).added(token, position, index)?;
                    self.count("added");
                    let last = self.last_ledger.insert(topic, position);
                    if last.is_some_and(|last| last.ledger != position.ledger) {
                        self.count("rolled over");
                    }
                }
                Effect::AddFailed { error: AddError::OutcomeUnknown(_), .. } => self.count("add unknown"),
                Effect::AddFailed { token, error } => {
                    self.count("add refused");
                    self.topic_model(topic).refused(token)?;
                    self.require_disk_fault(|| format!("add {token} failed: {error}"))?;
                }
                Effect::EntriesRead { reader, from, result } => match result {
                    Err(_) if from < self.managed_ledger(topic).start() => {
                        self.read.insert(reader, Vec::new());
                    }
                    Ok(entries) => {
                        self.read.insert(reader, entries.iter().map(observed_entry).collect());
                    }
                    Err(error) => {
                        self.require_disk_fault(|| format!("topic {topic} cannot be read: {error:?}"))?;
                        return Err(Failed::Stopped);
                    }
                },
                Effect::AckDone { token, result: Ok(()) }
                | Effect::CursorDeleted { token, result: Ok(()) }
                | Effect::Closed { token, result: Ok(()) } => self.answered(topic, token),
                Effect::CursorCreated { token, result: Ok(id) } => {
                    let Some(Request::CreateCursor { cursor, initial, end }) = self.pending.remove(&(topic, token))
                    else {
                        return Err(InvariantError("a cursor is created without a request".to_owned()).into());
                    };
                    let start = self.managed_ledger(topic).mark_delete(id).unwrap_or(Position::LATEST);
                    if initial == InitialPosition::Earliest && start.entry.0 >= 0 && start != end {
                        return Err(InvariantError(format!(
                            "cursor `{cursor}` starts at {start} instead of the first entry"
                        ))
                        .into());
                    }
                    self.topic_model(topic).created_cursor(&cursor, start);
                    self.count("cursor created");
                }
                Effect::AckDone { token, result: Err(error) }
                | Effect::CursorDeleted { token, result: Err(error) }
                | Effect::CursorCreated { token, result: Err(error) } => {
                    let request = self.pending.remove(&(topic, token));
                    // Deleting a cursor fails its pending receipts.
                    let expected = matches!(request, Some(Request::Ack { .. } | Request::Seek { .. }));
                    if !expected {
                        self.require_disk_fault(|| format!("{request:?} failed: {error:?}"))?;
                    }
                }
                Effect::Closed { token, result: Err(error) } => {
                    self.pending.remove(&(topic, token));
                    self.require_disk_fault(|| format!("topic {topic} cannot be closed: {error}"))?;
                }
                Effect::Fenced { reason } => {
                    self.require_disk_fault(|| format!("topic {topic} is fenced without another owner: {reason}"))?;
                }
                Effect::Found { .. } | Effect::Scanned { .. } | Effect::Terminated { .. } => {
                    return Err(InvariantError(format!("topic {topic} responds without a request: {effect:?}")).into());
                }
                Effect::NewEntries | Effect::WritesInterrupted { .. } | Effect::WritesResumed => {}
                Effect::ConfirmTrim(_) => unreachable!("these logs have no gate"),
            }
        }
        Ok(())
    }

    fn answered(&mut self, topic: u32, token: u64) {
        match self.pending.remove(&(topic, token)) {
            Some(Request::Ack { cursor, ack }) => {
                self.topic_model(topic).acked(&cursor, &ack);
                self.count("acked");
            }
            Some(Request::Seek { cursor, to }) => self.topic_model(topic).seek_confirmed(&cursor, to),
            Some(Request::DeleteCursor { cursor }) => {
                self.topic_model(topic).deleted_cursor(&cursor);
                self.count("cursor deleted");
            }
            Some(Request::CreateCursor { .. } | Request::Close) | None => {}
        }
    }
}

impl Request {
    fn is_about(&self, name: &str) -> bool {
        match self {
            Request::Ack { cursor, .. }
            | Request::Seek { cursor, .. }
            | Request::CreateCursor { cursor, .. }
            | Request::DeleteCursor { cursor } => cursor == name,
            Request::Close => false,
        }
    }
}

fn observed_entry(entry: &managed_ledger::Entry) -> ObservedEntry {
    ObservedEntry {
        position: entry.position,
        payload: entry.payload(),
        index: entry.broker_metadata().and_then(|metadata| metadata.index),
    }
}

fn has_suffix(path: &Path, suffix: &str) -> bool {
    path.extension().is_some_and(|extension| extension == suffix)
}

fn name(topic: u32) -> String {
    format!("public/default/persistent/t{topic}")
}
