//! Decides when a client leaves one server of an etcd cluster or a ZooKeeper ensemble for another.
//!
//! A frozen server keeps its connections open, so only its silence gives it away. Silence alone is no reason to leave:
//! that makes the outcome of every pending write unknown, and gains nothing if the whole store is slow or the client
//! was paused. A server is therefore left only if it stays silent while another one answers.

use std::future::pending;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The time for which the current server may be silent before the others are asked.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(300);
/// How much later than another server the current one may answer. After an outage, all answer at about the same time.
const MAX_LAG: Duration = Duration::from_millis(300);
/// Timeout of one round of probes.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the index of the server that should replace `current`, if any. `answers` probes one of `count` servers.
pub(crate) async fn replacement<F: Future<Output = bool>>(
    current: usize,
    count: usize,
    answers: impl Fn(usize) -> F,
) -> Option<usize> {
    let failed = Notify::new();
    let own = async {
        if !answers(current).await {
            failed.notify_one();
            pending().await
        }
    };
    let other = async {
        let has_failed = timeout(ASK_OTHERS_AFTER, failed.notified()).await.is_ok();
        let mut probes = FuturesUnordered::new();
        for index in (0..count).filter(|index| *index != current) {
            let answer = answers(index);
            probes.push(async move { answer.await.then_some(index) });
        }
        loop {
            if let Some(index) = probes.next().await? {
                if !has_failed {
                    sleep(MAX_LAG).await;
                }
                return Some(index);
            }
        }
    };
    // Probes change nothing, so they may be dropped. The current server wins a tie.
    runtime::select! {
        biased;
        () = own => None,
        found = timeout(ROUND_TIMEOUT, other) => found.ok().flatten(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const REFUSES: Option<u64> = None;
    const FROZEN: Option<u64> = Some(60_000);

    /// Each server answers at the given millisecond. The first is the current one.
    #[tokio::test(start_paused = true)]
    async fn a_server_is_left_only_while_another_answers() {
        for (servers, expected, after_ms) in [
            ([Some(250), Some(0), Some(0)], None, 250),
            ([FROZEN, FROZEN, Some(0)], Some(2), 600),
            ([FROZEN, REFUSES, Some(0)], Some(2), 600),
            ([REFUSES, Some(5), FROZEN], Some(1), 5),
            ([Some(2100), Some(2000), Some(2000)], None, 2100),
            ([FROZEN, FROZEN, FROZEN], None, 3000),
            ([REFUSES, REFUSES, REFUSES], None, 0),
        ] {
            let began = Instant::now();
            let answers = |index: usize| async move {
                let Some(at_ms) = servers[index] else { return false };
                tokio::time::sleep_until(began + Duration::from_millis(at_ms)).await;
                true
            };
            let found = replacement(0, 3, answers).await;
            assert_eq!((found, began.elapsed().as_millis()), (expected, after_ms), "{servers:?}");
        }
    }
}
