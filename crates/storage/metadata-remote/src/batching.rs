//! Collects concurrent requests to a remote store, so that one call can carry many. A call costs both sides many times
//! more than a part of one does, which matters when a broker opens thousands of topics at once. While few requests are
//! in flight, each is sent alone and without delay.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use runtime::TaskKind;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Requests are batched while this many are in flight.
const BUSY_REQUESTS: usize = 16;

/// How long the first request of a batch waits for others.
const LINGER: Duration = Duration::from_millis(2);

/// Collects the requests of one store. Each backend adds the methods that send its kind of part.
pub(crate) struct Batcher<Part> {
    runtime: Handle,
    in_flight: AtomicUsize,
    /// Bounded by the store's limit on calls in flight. A task is about to take them unless there are none.
    queued: Arc<Mutex<Vec<Part>>>,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct Counted<'a>(&'a AtomicUsize);

impl<Part: Send + 'static> Batcher<Part> {
    /// The batches will be sent on the current runtime.
    pub(crate) fn new() -> Self {
        Batcher { runtime: Handle::current(), in_flight: AtomicUsize::new(0), queued: Arc::default() }
    }

    pub(crate) fn count(&self) -> Counted<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        Counted(&self.in_flight)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) >= BUSY_REQUESTS
    }

    /// Queues a part. If it is the first, `send` is called a moment later with all that are queued by then.
    pub(crate) fn queue<F>(&self, part: Part, send: impl FnOnce(Vec<Part>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let is_first = {
            let mut queued = self.queued.lock();
            queued.push(part);
            queued.len() == 1
        };
        if is_first {
            let queued = self.queued.clone();
            // The task ends when the store has answered or no caller waits any more.
            runtime::spawn_on(&self.runtime, TaskKind::Job("batch of metadata requests"), async move {
                tokio::time::sleep(LINGER).await;
                let parts = std::mem::take(&mut *queued.lock());
                send(parts).await;
            });
        }
    }
}

/// Waits for `call` while any of its callers does.
pub(crate) async fn while_awaited<T, R>(
    call: impl Future<Output = T>,
    replies: &mut [oneshot::Sender<R>],
) -> Option<T> {
    let abandoned = async {
        for reply in replies {
            reply.closed().await;
        }
    };
    // Callers that have given up already take the outcome for unknown.
    runtime::select! {
        answer = call => Some(answer),
        () = abandoned => None,
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
