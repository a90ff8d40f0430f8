//! Calls that block, such as those of a disk.
//!
//! A step of a task takes no time, so such a call returns at once and is only noted. After the step, the task waits for
//! each device in turn, and wakes the tasks that the step has woken after that call. Its result waits too.
//!
//! A task that something else wakes meanwhile sees the effects of the step early. So throughput is exact, while a
//! latency under load is a lower bound.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::World;
use super::scheduler::TaskId;

/// The resolution of tokio's timers. A task queues up this much work at a time.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Something that serves one blocking call at a time, in the order of arrival. Clones are the same device.
#[derive(Clone)]
pub struct Device {
    world: Weak<World>,
    free_at: Arc<Mutex<Instant>>,
}

/// What a step has done from its first blocking call on.
pub(super) enum Deferred {
    Call(Device, Duration),
    Wake(TaskId),
}

impl Device {
    /// Creates a device that is free.
    pub fn idle() -> Device {
        Device { world: Arc::downgrade(&World::entered()), free_at: Arc::new(Mutex::new(Instant::now())) }
    }

    /// Notes that the running task has made a call that occupies this device for `time`.
    pub fn occupy(&self, time: Duration) {
        if let Some(world) = self.world.upgrade() {
            world.scheduler.lock().defer_call(self.clone(), time);
        }
    }

    /// Queues a call that arrives at `arrival`, and returns when it ends.
    fn reserve(&self, arrival: Instant, time: Duration) -> Instant {
        let mut free_at = self.free_at.lock();
        *free_at = arrival.max(*free_at) + time;
        *free_at
    }
}

/// Lets the time pass that a step has spent in blocking calls.
pub(super) async fn replay(world: Arc<World>, step: Vec<Deferred>) {
    // The task's own time is not rounded to that of the timers.
    let mut reached = Instant::now();
    for deferred in step {
        match deferred {
            Deferred::Call(device, time) => {
                if reached >= Instant::now() + TIMER_RESOLUTION {
                    sleep_until(reached).await;
                }
                reached = device.reserve(reached, time);
            }
            Deferred::Wake(task) => {
                sleep_until(reached).await;
                world.scheduler.lock().wake(task);
            }
        }
    }
    sleep_until(reached).await;
}
