//! Decides which task runs next.
//!
//! tokio runs tasks in the order of their wake-ups, and its `watch` channel wakes receivers in an order that no seed
//! controls. So a wake-up only adds its task to a set, from which the next turn is drawn.

use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::device::{self, Deferred, Device};
use super::{Process, World};

pub(super) type TaskId = usize;

pub(super) struct Scheduler {
    pub(super) processes: Vec<ProcessState>,
    pub(super) running: Process,
    /// The process of each task that has not ended, the waker that makes tokio poll it, and its name.
    tasks: Vec<Option<(Process, Waker, &'static str)>>,
    /// The tasks that were woken, sorted. Each is in `tasks`, and its process is not frozen.
    ready: Vec<TaskId>,
    /// The task that is taking a step, or may do so when tokio polls it.
    turn: Option<TaskId>,
    /// What the current step has done from its first blocking call on.
    deferred: Vec<Deferred>,
    is_in_step: bool,
    /// Wakes [`give_turns`].
    waker: Waker,
    random: SmallRng,
}

pub(crate) struct ProcessState {
    pub(super) host: IpAddr,
    pub(super) status: Status,
    pub(super) clock_ahead: Duration,
    pub(super) clock_behind: Duration,
    /// For how long its monotonic clock has stood still.
    pub(crate) clock_stopped: Duration,
    pub(crate) origins: crate::clock::Origins,
    pub(crate) is_serving: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Running,
    Frozen,
    Dead,
}

/// Inside a simulation, makes `future` a task of the running process that moves only in its turns.
pub(crate) fn scheduled<F: Future + Unpin>(name: &'static str, future: F) -> impl Future<Output = F::Output> {
    let Some(world) = World::current() else { return Either::Left(future) };
    let (id, process) = world.scheduler.lock().add_task(name);
    let waker = Arc::new(TaskWaker(Arc::downgrade(&world), id)).into();
    Either::Right(Box::new(Scheduled { world, id, process, waker, future: Some(future), blocked: None }))
}

/// Draws a turn when something other than a step has woken tasks, such as a timer. It never ends.
pub(super) async fn give_turns(world: Arc<World>) {
    poll_fn(|cx| {
        let mut scheduler = world.scheduler.lock();
        scheduler.waker.clone_from(cx.waker());
        if scheduler.turn.is_none() {
            scheduler.draw_turn(&world);
        }
        Poll::Pending
    })
    .await
}

impl Scheduler {
    pub(super) fn new(random: SmallRng) -> Self {
        let mut scheduler = Scheduler {
            processes: Vec::new(),
            running: Process::FIRST,
            tasks: Vec::new(),
            ready: Vec::new(),
            turn: None,
            deferred: Vec::new(),
            is_in_step: false,
            waker: Waker::noop().clone(),
            random,
        };
        scheduler.add_process(Ipv4Addr::LOCALHOST.into());
        scheduler
    }

    pub(super) fn add_process(&mut self, host: IpAddr) -> Process {
        self.processes.push(ProcessState {
            host,
            status: Status::Running,
            clock_ahead: Duration::ZERO,
            clock_behind: Duration::ZERO,
            clock_stopped: Duration::ZERO,
            origins: crate::clock::Origins::new(),
            is_serving: false,
        });
        Process(self.processes.len() - 1)
    }

    /// Changes the status of a process, unless it is dead.
    pub(super) fn set_status(&mut self, process: Process, status: Status) {
        if self.processes[process.0].status != Status::Dead {
            self.processes[process.0].status = status;
            let is_own = |id: &TaskId| matches!(&self.tasks[*id], Some((owner, ..)) if *owner == process);
            self.ready.retain(|id| !is_own(id));
            // This also makes up for the wake-ups that were ignored while the process was frozen.
            Vec::from_iter((0..self.tasks.len()).filter(is_own)).into_iter().for_each(|id| self.wake(id));
        }
    }

    pub(super) fn tasks_of(&self, process: Process) -> Vec<&'static str> {
        self.tasks.iter().flatten().filter(|(owner, ..)| *owner == process).map(|(.., name)| *name).collect()
    }

    fn add_task(&mut self, name: &'static str) -> (TaskId, Process) {
        let id = self.tasks.len();
        // tokio polls a new task without a wake-up.
        self.tasks.push(Some((self.running, Waker::noop().clone(), name)));
        self.wake(id);
        (id, self.running)
    }

    fn remove_task(&mut self, id: TaskId) {
        self.tasks[id] = None;
        if let Ok(place) = self.ready.binary_search(&id) {
            self.ready.remove(place);
        }
        if self.turn == Some(id) {
            self.turn = None;
            self.waker.wake_by_ref();
            // The task has panicked in its step.
            for deferred in self.end_step() {
                if let Deferred::Wake(id) = deferred {
                    self.wake(id);
                }
            }
        }
    }

    /// A call outside of any step, as from a destructor at the end of a task, takes no time.
    pub(super) fn defer_call(&mut self, device: Device, time: Duration) {
        if self.is_in_step {
            self.deferred.push(Deferred::Call(device, time));
        }
    }

    pub(super) fn wake(&mut self, id: TaskId) {
        if !self.deferred.is_empty() {
            self.deferred.push(Deferred::Wake(id));
        } else if let Some((process, ..)) = &self.tasks[id]
            && self.processes[process.0].status != Status::Frozen
            && let Err(place) = self.ready.binary_search(&id)
        {
            self.ready.insert(place, id);
            if self.turn.is_none() {
                self.waker.wake_by_ref();
            }
        }
    }

    fn end_step(&mut self) -> Vec<Deferred> {
        self.is_in_step = false;
        std::mem::take(&mut self.deferred)
    }

    /// Ends the current turn, and gives the next one to any task that is ready.
    fn draw_turn(&mut self, world: &World) {
        self.turn = match self.ready.len() {
            0 | 1 => self.ready.pop(),
            count => Some(self.ready.remove(self.random.random_range(0..count))),
        };
        if let Some(id) = self.turn {
            self.tasks[id].as_ref().expect("a task that is ready has not ended").1.wake_by_ref();
            world.record(id);
        }
    }

    /// Notes how to make tokio poll a task, and returns whether it is its turn.
    fn has_turn(&mut self, id: TaskId, waker: &Waker) -> bool {
        self.tasks[id].as_mut().expect("a task that is polled has not ended").1.clone_from(waker);
        self.turn == Some(id)
    }
}

struct TaskWaker(Weak<World>, TaskId);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if let Some(world) = self.0.upgrade() {
            world.scheduler.lock().wake(self.1);
        }
    }
}

struct Scheduled<F: Future> {
    world: Arc<World>,
    id: TaskId,
    process: Process,
    waker: Waker,
    /// `None` after the process has died.
    future: Option<F>,
    blocked: Option<Blocked<F::Output>>,
}

/// A step that is still in its blocking calls.
struct Blocked<T> {
    calls: BoxFuture<'static, ()>,
    result: Poll<Box<T>>,
}

impl<F: Future + Unpin> Future for Scheduled<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Scheduled { world, id, process, waker, future, blocked } = self.get_mut();
        let mut scheduler = world.scheduler.lock();
        if !scheduler.has_turn(*id, cx.waker()) {
            return Poll::Pending;
        }
        let is_dead = scheduler.processes[process.0].status == Status::Dead;
        drop(scheduler);
        let _inside = world.enter(*process);
        if is_dead {
            (*future, *blocked) = (None, None);
        }
        let cx = &mut Context::from_waker(waker);
        let polled = loop {
            if let Some(mut step) = blocked.take() {
                if step.calls.as_mut().poll(cx).is_pending() {
                    *blocked = Some(step);
                    break Poll::Pending;
                }
                if let Poll::Ready(result) = step.result {
                    break Poll::Ready(*result);
                }
            }
            let Some(future) = future else { break Poll::Pending };
            world.scheduler.lock().is_in_step = true;
            let result = Pin::new(future).poll(cx);
            let deferred = world.scheduler.lock().end_step();
            if deferred.is_empty() {
                break result;
            }
            let calls = Box::pin(device::replay(world.clone(), deferred));
            *blocked = Some(Blocked { calls, result: result.map(Box::new) });
        };
        world.scheduler.lock().draw_turn(world);
        polled
    }
}

impl<F: Future> Drop for Scheduled<F> {
    fn drop(&mut self) {
        // A destructor may start tasks, which belong to the same process.
        let _inside = self.world.enter(self.process);
        (self.future, self.blocked) = (None, None);
        self.world.scheduler.lock().remove_task(self.id);
    }
}
