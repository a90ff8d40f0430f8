//! Minimal executors that poll futures on the caller's thread, without a runtime.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// Polls futures on the caller's thread, in the order the caller chooses. Wake-ups are ignored: a future that is pending
/// is simply polled again, after something else has happened.
pub struct Executor<T> {
    tasks: Vec<Pin<Box<dyn Future<Output = T>>>>,
}

impl<T> Default for Executor<T> {
    fn default() -> Self {
        Executor { tasks: Vec::new() }
    }
}

impl<T> Executor<T> {
    /// Adds a future. It does not run until it is polled.
    pub fn spawn(&mut self, task: impl Future<Output = T> + 'static) {
        self.tasks.push(Box::pin(task));
    }

    /// Returns the number of unfinished tasks.
    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Whether all tasks have ended.
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Polls task number `index` once. If it finishes, it is removed and its output is returned.
    pub fn poll(&mut self, index: usize) -> Option<T> {
        let poll = self.tasks[index].as_mut().poll(&mut Context::from_waker(Waker::noop()));
        match poll {
            Poll::Ready(output) => {
                // Not `swap_remove`: the order of the others must not depend on which one ended.
                drop(self.tasks.remove(index));
                Some(output)
            }
            Poll::Pending => None,
        }
    }
}

/// Runs one future to completion, calling `meanwhile` whenever it is pending. Returns `None` if it is still pending
/// after `max_polls` polls, which is taken to mean that it is stuck.
pub fn run<T>(task: impl Future<Output = T>, max_polls: usize, mut meanwhile: impl FnMut()) -> Option<T> {
    let mut task = std::pin::pin!(task);
    for _ in 0..max_polls {
        if let Poll::Ready(output) = task.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return Some(output);
        }
        meanwhile();
    }
    None
}
