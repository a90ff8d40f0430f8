//! A simulated bookie machine: the product's state machine on a disk that loses unsynced data.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bookie::{BookieConfig, BookieStateMachine, Priority};
use bookkeeper_proto::{AddDone, AddSink, BookieError, BookieId, EntryId, LedgerId, LedgersRoot};
use bytes::Bytes;
use disk::simulated::{Fault, SimDisk};
use metadata::{CreateMode, MemoryStore, MetadataStore};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::client::bookie_id;
use super::context::SimContext;
use super::event_queue::{Event, SimTime};
use super::injected_bug::InjectedBug;
use super::network::{Network, Reply, Request, Route};
use super::plan::Plan;
use crate::executor;
use crate::invariant::{InvariantError, ensure_invariant};
use crate::streams::stream;

/// The machine of one bookie. It keeps its disk across crashes and restarts of the process.
pub(super) struct Machine {
    number: usize,
    id: BookieId,
    sim: SimContext,
    network: Network,
    /// The metadata store in which the bookie registers.
    metadata: Arc<MemoryStore>,
    disk: SimDisk,
    process: Process,
    /// Number of processes started so far. It identifies commits of earlier processes, which are ignored.
    incarnation: u32,
    rng: SmallRng,
    /// The end of a slow-disk fault, and the time that it adds to each commit until then.
    slow: (SimTime, Duration),
    /// The ledgers for which a fence has ever arrived. Their adds are not held.
    fenced: BTreeSet<LedgerId>,
}

/// Whether the bookie process is running and, if not, why.
enum Process {
    Runs(Box<Running>),
    /// The process was killed, so requests are refused.
    Killed,
    /// The machine has no power, so requests get no response.
    WithoutPower,
    /// The machine is permanently lost, and requests get no response.
    Lost,
}

/// The in-memory state of a running bookie, which a crash loses.
struct Running {
    state_machine: BookieStateMachine,
    /// The session that keeps the bookie registered.
    _session: MemoryStore,
    /// The requests that wait for the next commit.
    waiting: Vec<bookie::Request>,
    /// The requests of the commit in progress.
    committing: Option<Vec<bookie::Request>>,
}

/// How a bookie crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crash {
    /// `kill -9`: the disk keeps everything.
    Kill,
    /// Unsynced data may be lost. The power fails during the disk operation with number `after`, counted from now; 0
    /// means at once.
    PowerLoss { after: u64 },
    /// The machine never comes back.
    ForEver,
}

impl Machine {
    pub(super) fn new(
        plan: &Plan,
        number: usize,
        sim: SimContext,
        network: Network,
        metadata: Arc<MemoryStore>,
    ) -> Machine {
        let mut rng = stream(plan.seed, ("machine", number));
        let disk = SimDisk::new(rng.random());
        if plan.injected_bug == Some(InjectedBug::AnswersBeforeSync) {
            disk.skip_sync(bookie::SYNC_COMMIT);
        }
        let slow = (SimTime::ZERO, Duration::ZERO);
        Machine {
            number,
            id: bookie_id(number),
            sim,
            network,
            metadata,
            disk,
            process: Process::Killed,
            incarnation: 0,
            rng,
            slow,
            fenced: BTreeSet::new(),
        }
    }

    pub(super) fn disk(&self) -> &SimDisk {
        &self.disk
    }

    pub(super) fn id(&self) -> &BookieId {
        &self.id
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.process, Process::Lost)
    }

    /// Returns whether the bookie is running and reports that it definitely does not have the entry.
    pub(super) fn lacks(&self, ledger: LedgerId, entry: EntryId) -> bool {
        let Process::Runs(running) = &self.process else { return false };
        running.state_machine.reader().read(ledger, entry).is_err_and(|error| error.proves_absence())
    }

    /// Starts the bookie from the content of its disk, unless it is running or permanently lost.
    pub(super) fn start(&mut self) -> Result<(), InvariantError> {
        if matches!(self.process, Process::Runs(_) | Process::Lost) {
            return Ok(());
        }
        let number = self.number;
        let opened = BookieStateMachine::open(config(number), Arc::new(self.disk.clone()));
        let (state_machine, recovered) =
            opened.map_err(|error| InvariantError(format!("bookie {number} does not start: {error}")))?;
        ensure_invariant!(
            recovered.corruption.is_empty(),
            "bookie {number} finds corruption after a crash: {:?}",
            recovered.corruption
        );
        self.sim.log(|| format!("bookie {number} starts, {} ledgers", recovered.ledgers));
        self.incarnation += 1;
        let session = self.metadata.connect();
        let path = LedgersRoot::default().writable_bookie(&self.id);
        let registered = executor::run(session.create(&path, Bytes::new(), CreateMode::Ephemeral), 1, || ());
        ensure_invariant!(matches!(registered, Some(Ok(_))), "bookie {number} cannot register: {registered:?}");
        let running = Running { state_machine, _session: session, waiting: Vec::new(), committing: None };
        self.process = Process::Runs(Box::new(running));
        Ok(())
    }

    /// Handles a request that has arrived at the machine.
    pub(super) fn receive(&mut self, route: Route, request: Request) {
        let reply_path = ReplyPath { network: self.network.clone(), route, disk: self.disk.clone() };
        let running = match &mut self.process {
            Process::Runs(running) => running,
            Process::Killed => return request.refuse(&self.network, route),
            Process::WithoutPower | Process::Lost => return,
        };
        let posted = match request {
            Request::Add { op, reply, held } => {
                let ledger = op.ledger;
                let at_risk = held.filter(|_| !self.fenced.contains(&ledger)).map(|held| {
                    reply_path.answer(held, Err(BookieError::NotYetDurable { ledger }));
                    (self.sim.clone(), ledger)
                });
                let priority = Priority::of(&op);
                let sink: Arc<dyn AddSink> =
                    Arc::new(AnswerAdd { reply_path, reply: Mutex::new(Some(reply)), at_risk: Mutex::new(at_risk) });
                bookie::Request::Add { op, priority, sink }
            }
            Request::Fence { key, reply } => {
                let (ledger, reader) = (reply.ledger(), running.state_machine.reader());
                self.fenced.insert(ledger);
                let done = Box::new(move |result: Result<(), BookieError>| {
                    reply_path.answer(reply, result.and_then(|()| reader.fenced(ledger)));
                });
                bookie::Request::Fence { ledger, key, done }
            }
            Request::Forget { reply } => {
                let ledger = reply.ledger();
                bookie::Request::Delete { ledger, done: Box::new(move |result| reply_path.answer(reply, result)) }
            }
            Request::Read { first, last, max_bytes, reply } => {
                let found = running.state_machine.reader().read_many(reply.ledger(), first, last, max_bytes);
                return reply_path.answer(reply, found);
            }
            Request::ReadLac { reply } => {
                let found = running.state_machine.reader().read_lac(reply.ledger());
                return reply_path.answer(reply, found.map(|lac| lac.last_add_confirmed));
            }
        };
        running.waiting.push(posted);
        self.commit_soon();
    }

    /// Starts a commit of the waiting requests if the disk is idle.
    fn commit_soon(&mut self) {
        let Process::Runs(running) = &mut self.process else { return };
        if running.committing.is_some() || running.waiting.is_empty() {
            return;
        }
        let delay_ms = |request: &bookie::Request| match request {
            bookie::Request::Add { op, .. } => op.bytes.sync_delay_ms(),
            _ => 0,
        };
        let delay = Duration::from_millis(running.waiting.iter().map(delay_ms).min().unwrap_or(0).into());
        running.committing = Some(std::mem::take(&mut running.waiting));
        let (slow_until, slow) = self.slow;
        let usual = delay + Duration::from_micros(self.rng.random_range(80..400));
        let takes = if self.sim.events.now() < slow_until { usual + slow } else { usual };
        self.sim.events.after(takes, Event::Committed { bookie: self.number, incarnation: self.incarnation });
    }

    /// Completes the commit in progress, which applies and answers its requests.
    pub(super) fn committed(&mut self, incarnation: u32) {
        let Process::Runs(running) = &mut self.process else { return };
        if incarnation != self.incarnation {
            return;
        }
        if running.state_machine.is_read_only() {
            self.sim.count("commit while read-only");
            // There may be free space again. In production a timer checks that.
            running.state_machine.tick();
        }
        running.state_machine.commit(running.committing.take().unwrap_or_default());
        if self.disk.has_crashed() {
            self.lose_power();
        } else {
            self.commit_soon();
        }
    }

    pub(super) fn crash(&mut self, crash: Crash) {
        let number = self.number;
        if !matches!(self.process, Process::Runs(_)) {
            return;
        }
        match crash {
            Crash::Kill => {
                self.sim.log(|| format!("bookie {number} is killed"));
                self.sim.count("bookie killed");
                self.disk.crash_now();
                self.disk = self.disk.after_kill(self.rng.random());
                self.process = Process::Killed;
            }
            Crash::PowerLoss { after: 0 } => self.lose_power(),
            Crash::ForEver => {
                self.sim.log(|| format!("bookie {number} is lost for ever"));
                self.sim.count("bookie lost for ever");
                self.disk.crash_now();
                self.process = Process::Lost;
            }
            Crash::PowerLoss { after } => self.disk.crash_at(self.disk.op_count() + after),
        }
    }

    fn lose_power(&mut self) {
        let number = self.number;
        self.sim.log(|| format!("bookie {number} loses power"));
        self.sim.count("bookie lost power");
        self.disk.crash_now();
        self.disk = self.disk.after_crash(self.rng.random());
        self.process = Process::WithoutPower;
    }

    /// Makes the disk operation with number `after`, counted from now, fail.
    pub(super) fn fail_disk(&mut self, after: u64) {
        if let Process::Runs(_) = self.process {
            self.disk.fail_op(self.disk.op_count() + after, Fault::Io);
        }
    }

    pub(super) fn fill_disk(&mut self) {
        self.disk.set_capacity_bytes(Some(self.disk.used_bytes()));
    }

    pub(super) fn empty_disk(&mut self) {
        self.disk.set_capacity_bytes(None);
    }

    pub(super) fn slow_down(&mut self, until: SimTime, commit: Duration) {
        self.slow = (until, commit);
    }
}

/// Returns settings so small that segments are sealed, freed and reused within one history.
fn config(number: usize) -> BookieConfig {
    BookieConfig {
        folder: PathBuf::from("log"),
        segment_bytes: 48 << 10,
        commit_bytes: 16 << 10,
        recent_bytes: 16 << 10,
        index_cache_bytes: 8 << 10,
        read_ahead_bytes: 0,
        reserve_bytes: 64 << 10,
        pool_segments: 2,
        log_number: Some(number as u64 + 1),
        ..BookieConfig::default()
    }
}

/// The path from a bookie back to the requesting client. Responses are dropped once the machine has crashed.
struct ReplyPath {
    network: Network,
    route: Route,
    disk: SimDisk,
}

impl ReplyPath {
    fn answer<T: Send + 'static>(&self, reply: Reply<T>, result: Result<T, BookieError>) {
        if !self.disk.has_crashed() {
            self.network.answer(self.route, reply, result);
        }
    }
}

/// Forwards the result of one add to its client.
struct AnswerAdd {
    reply_path: ReplyPath,
    reply: Mutex<Option<Reply<Bytes>>>,
    /// The ledger, while the bookie has said that it holds the entry and has not made it durable.
    at_risk: Mutex<Option<(SimContext, LedgerId)>>,
}

impl AddSink for AnswerAdd {
    fn added(&self, done: Vec<AddDone>) {
        let reply = self.reply.lock().take();
        if let (Some(reply), Some(done)) = (reply, done.into_iter().next()) {
            self.at_risk.lock().take_if(|_| done.result.is_ok() && !self.reply_path.disk.has_crashed());
            self.reply_path.answer(reply, done.result);
        }
    }
}

impl Drop for AnswerAdd {
    fn drop(&mut self) {
        if let Some((sim, ledger)) = self.at_risk.get_mut().take() {
            sim.with_model(|model| {
                model.lost_from_memory(ledger);
                Ok(())
            });
        }
    }
}
