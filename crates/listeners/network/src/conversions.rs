//! Runs conversions that take milliseconds on other threads, so that they do not delay the topics of a shard.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use runtime::TaskKind;
use tokio::sync::{Semaphore, oneshot};

/// With fewer, one long conversion would hold up all others.
const MIN_PERMITS: usize = 2;

/// The conversions that may run at once in the process. Each may hold a few times the limit of a decompressed batch.
static RUNNING: Semaphore = Semaphore::const_new(MIN_PERMITS);
static PERMITS: AtomicUsize = AtomicUsize::new(MIN_PERMITS);

/// Lets at least `count` conversions run at once. The servers of one process share them, as they share its cores.
pub fn allow_conversions(count: usize) {
    RUNNING.add_permits(count.saturating_sub(PERMITS.fetch_max(count, Relaxed)));
}

/// Runs `work` on the blocking pool, in the order of arrival. Returns `None` if the broker is stopping.
pub async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (mut reply, result) = oneshot::channel();
    // A task of its own waits for the permit, because the caller may be a read that no request polls for a while. The
    // task ends with the work, or when the caller stops waiting.
    runtime::spawn(TaskKind::Job("Kafka record conversion"), async move {
        let permit = runtime::select! {
            biased;
            () = reply.closed() => return,
            permit = RUNNING.acquire() => permit,
        };
        runtime::blocking("Kafka record conversion", move || {
            let _permit = permit;
            // The caller may have gone meanwhile.
            let _ = reply.send(work());
        });
    });
    result.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_server_of_a_process_decides_the_number_of_conversions() {
        for (count, expected) in [(1, 2), (64, 64), (64, 64), (8, 64)] {
            allow_conversions(count);
            assert_eq!(RUNNING.available_permits(), expected);
        }
    }
}
