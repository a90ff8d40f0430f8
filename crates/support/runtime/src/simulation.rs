//! Runs several processes on one thread, with a virtual clock and a network in memory. One seed decides the order of
//! tasks, the delays of the network and all random values.
//!
//! Time passes only while no task can run. The caller injects faults through [`Process`] and [`partition`].

mod device;
pub(crate) mod network;
mod scheduler;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

pub use self::device::Device;
use self::network::Network;
pub(crate) use self::scheduler::scheduled;
use self::scheduler::{ProcessState, Scheduler, Status};
use crate::TaskKind;

/// The wall-clock time at which every simulation starts.
const UNIX_START: Duration = Duration::from_secs(1_800_000_000);

thread_local! {
    static WORLD: RefCell<Option<Arc<World>>> = const { RefCell::new(None) };
}

/// How a simulation ended.
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome<T> {
    pub result: T,
    /// A hash of every step of every task, and of the size of every delivery on the network, with their times.
    pub trace: u64,
    /// The tasks that panicked and the duties that returned, each with the cause.
    pub failures: Vec<String>,
}

/// A simulated process: a task, and all tasks that descend from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process(usize);

/// Is given the receiver and the bytes of a write to a socket. It runs as part of the process that writes.
pub type WriteObserver = fn(SocketAddr, &[IoSlice<'_>]);

/// The state of one simulation.
pub(crate) struct World {
    pub(crate) seed: u64,
    /// The generator behind [`crate::random`]. The scheduler and the network have their own.
    pub(crate) values: Mutex<SmallRng>,
    pub(crate) failures: Mutex<Vec<String>>,
    pub(crate) injected_bug: Mutex<Option<&'static str>>,
    /// The sum of all leaps.
    skipped: Mutex<Duration>,
    /// Wakes its waiters at each leap.
    pub(crate) on_leap: Notify,
    began: Instant,
    scheduler: Mutex<Scheduler>,
    network: Mutex<Network>,
    trace: Mutex<DefaultHasher>,
}

/// Runs `main` to its end as the first process, whose address is 127.0.0.1. A panic of `main` is passed on.
pub fn run<T: 'static>(seed: u64, main: impl Future<Output = T> + 'static) -> Outcome<T> {
    // Without an I/O driver, code that bypasses this crate to use a real socket panics.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build_local(Default::default()).expect("it needs no I/O");
    let mut streams = SmallRng::seed_from_u64(seed);
    let world = Arc::new(World {
        seed,
        values: Mutex::new(SmallRng::from_rng(&mut streams)),
        failures: Mutex::default(),
        injected_bug: Mutex::default(),
        skipped: Mutex::default(),
        on_leap: Notify::new(),
        began: runtime.block_on(async { Instant::now() }),
        scheduler: Mutex::new(Scheduler::new(SmallRng::from_rng(&mut streams))),
        network: Mutex::new(Network::new(SmallRng::from_rng(&mut streams))),
        trace: Mutex::default(),
    });
    WORLD.set(Some(world.clone()));
    runtime.spawn_local(scheduler::give_turns(world.clone()));
    let result = runtime.block_on(runtime.spawn_local(scheduled("main", Box::pin(main))));
    let (trace, failures) = (world.trace.lock().finish(), world.failures.lock().clone());
    drop(runtime);
    WORLD.set(None);
    match result {
        Ok(result) => Outcome { result, trace, failures },
        Err(error) => panic!("seed {seed}: {error}; failed tasks: {failures:?}"),
    }
}

/// Holds back everything that the two hosts send to each other, until [`heal`].
pub fn partition(one: IpAddr, other: IpAddr) {
    World::entered().network.lock().cuts.extend([(one, other), (other, one)]);
}

/// Holds back what one host sends to another, until [`heal`]. The other direction works.
pub fn partition_one_way(from: IpAddr, to: IpAddr) {
    World::entered().network.lock().cuts.insert((from, to));
}

/// Gives every connection a delay of a millisecond and no limit on its bandwidth. Otherwise it carries about 4 MB a second,
/// in small pieces that take up to three milliseconds each.
pub fn speed_up_network() {
    World::entered().network.lock().is_fast = true;
}

/// Makes new connections from other hosts to this one fail as a lookup of its name would, until [`heal`].
pub fn remove_name(host: IpAddr) {
    World::entered().network.lock().nameless.insert(host);
}

/// Calls `observer` before each write to a socket. If it freezes the writing process, the write waits until that resumes.
pub fn observe_writes(observer: WriteObserver) {
    World::entered().network.lock().write_observer = Some(observer);
}

/// Is pending while the running process is frozen. A task that freezes its own process runs on until it yields, so it
/// polls this before anything that others could see.
pub fn poll_unfrozen(cx: &mut Context<'_>) -> Poll<()> {
    if World::current().is_some_and(|world| world.with_running(|process| process.status == Status::Frozen)) {
        // A combinator such as `FuturesUnordered` polls only the futures that were woken.
        cx.waker().wake_by_ref();
        return Poll::Pending;
    }
    Poll::Ready(())
}

/// Ends all partitions, and brings all names back.
pub fn heal() {
    World::entered().network.lock().cuts.clear();
    World::entered().network.lock().nameless.clear();
}

/// Skips time in all processes. The wall clock, [`since_start`](crate::clock::since_start) and
/// [`sleep_long`](crate::clock::sleep_long) count it, and workers wake up to look at the time. tokio's timers and an
/// `Instant` do not notice, so no timeout or keep-alive expires.
pub fn leap(time: Duration) {
    let world = World::entered();
    *world.skipped.lock() += time;
    world.on_leap.notify_waiters();
}

/// Switches on the code behind [`has_injected_bug`](crate::has_injected_bug) with this name, in all processes.
pub fn inject_bug(name: &'static str) {
    *World::entered().injected_bug.lock() = Some(name);
}

impl Process {
    const FIRST: Process = Process(0);

    /// Starts a process on the host with this address. It ends when `main` does.
    pub fn start(host: IpAddr, main: impl Future<Output = ()> + 'static) -> Process {
        let world = World::entered();
        let process = world.scheduler.lock().add_process(host);
        let _inside = world.enter(process);
        crate::spawn_local(TaskKind::Critical("main"), async move {
            main.await;
            process.kill();
        });
        process
    }

    /// Returns the process whose code is running, unless that is the first one or there is no simulation.
    pub fn running() -> Option<Process> {
        World::current().map(|world| world.running()).filter(|process| *process != Process::FIRST)
    }

    /// Drops the tasks of the process without polling them again, which closes its sockets.
    pub fn kill(self) {
        assert_ne!(self, Process::FIRST, "the first process cannot be killed");
        World::entered().scheduler.lock().set_status(self, Status::Dead);
    }

    /// Stops the process as SIGSTOP does, until [`Self::resume`].
    pub fn freeze(self) {
        World::entered().scheduler.lock().set_status(self, Status::Frozen);
    }

    pub fn resume(self) {
        World::entered().scheduler.lock().set_status(self, Status::Running);
    }

    /// Like [`Self::resume`], after a freeze of this length in which [`since_start`](crate::clock::since_start) has stood still, as
    /// in a virtual machine that was paused. tokio's timers and an `Instant` have gone on.
    pub fn resume_with_stopped_clock(self, frozen_for: Duration) {
        World::entered().scheduler.lock().processes[self.0].clock_stopped += frozen_for;
        self.resume();
    }

    /// Sets the wall clock of the process so far ahead of the true time.
    pub fn set_clock_ahead(self, time: Duration) {
        World::entered().scheduler.lock().processes[self.0].clock_ahead = time;
    }

    /// Sets the wall clock of the process so far behind the true time.
    pub fn set_clock_behind(self, time: Duration) {
        World::entered().scheduler.lock().processes[self.0].clock_behind = time;
    }

    /// Returns the name of each task that has not ended.
    pub fn tasks(self) -> Vec<&'static str> {
        World::entered().scheduler.lock().tasks_of(self)
    }

    pub fn is_alive(self) -> bool {
        World::entered().scheduler.lock().processes[self.0].status != Status::Dead
    }
}

impl World {
    pub(crate) fn current() -> Option<Arc<World>> {
        // The destructor of another thread-local value may ask after this one is gone.
        WORLD.try_with(|world| world.borrow().clone()).ok().flatten()
    }

    fn entered() -> Arc<World> {
        World::current().expect("only code inside `simulation::run` may call this")
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn skipped(&self) -> Duration {
        *self.skipped.lock()
    }

    pub(crate) async fn sleep_long(&self, time: Duration) {
        let now = || self.elapsed() + self.skipped();
        let began = now();
        while timeout(time.saturating_sub(now() - began), self.on_leap.notified()).await.is_ok() {}
    }

    /// The wall-clock time since 1970.
    pub(crate) fn unix(&self) -> Duration {
        let start = self.with_running(|process| UNIX_START + process.clock_ahead - process.clock_behind);
        start + self.skipped() + self.elapsed()
    }

    /// The process whose code is running.
    pub(crate) fn running(&self) -> Process {
        self.scheduler.lock().running
    }

    pub(crate) fn with_running<T>(&self, access: impl FnOnce(&mut ProcessState) -> T) -> T {
        let Process(index) = self.running();
        access(&mut self.scheduler.lock().processes[index])
    }

    /// Makes `process` the running one until the result is dropped.
    fn enter(&self, process: Process) -> impl Drop {
        struct Inside<'a>(&'a World, Process);
        impl Drop for Inside<'_> {
            fn drop(&mut self) {
                self.0.scheduler.lock().running = self.1;
            }
        }
        Inside(self, std::mem::replace(&mut self.scheduler.lock().running, process))
    }

    fn record(&self, event: impl Hash) {
        (self.elapsed(), event).hash(&mut *self.trace.lock());
    }
}
