//! Runs the checks of one process, and keeps what each has found last.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use rate_limit::aligned_pause;
use runtime::TaskKind;
use runtime::clock::since_start;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::log::Log;
use crate::{Findings, list};

/// A check that takes longer has failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// A request gets the earlier findings of a check that takes longer.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(2500);

/// Reports the figures of one part of the server. A closure that cannot fail or wait is a check too.
pub trait Check: Send + 'static {
    /// Judges all its subjects anew. The error says why it cannot, and must contain no secret.
    fn run(&mut self, found: &mut Findings) -> impl Future<Output = Result<(), String>> + Send;
}

/// The checks of one process. They end when it is dropped, so none may own it.
pub struct Monitor {
    shared: Arc<Shared>,
    tasks: Mutex<JoinSet<()>>,
}

struct Shared {
    server: String,
    /// The number of calls of [`Monitor::refresh`].
    requests: watch::Sender<u64>,
    /// One for each check.
    results: watch::Sender<Vec<Outcome>>,
    log: Mutex<Log>,
}

#[derive(Default)]
struct Outcome {
    /// The number of requests when the last run began.
    requests: u64,
    /// Of the last run that has succeeded.
    found: Findings,
    failure: Findings,
}

impl<F: FnMut(&mut Findings) + Send + 'static> Check for F {
    async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
        self(found);
        Ok(())
    }
}

impl Monitor {
    /// `server` names the process: by the id of its bookie if that is a member of a cluster, else of its broker.
    pub fn new(server: &str) -> Arc<Monitor> {
        let shared = Shared {
            server: server.to_owned(),
            requests: watch::Sender::default(),
            results: watch::Sender::default(),
            log: Mutex::default(),
        };
        Arc::new(Monitor { shared: Arc::new(shared), tasks: Mutex::default() })
    }

    pub fn server(&self) -> &str {
        &self.shared.server
    }

    /// Runs a check on the current runtime, once in each `period` and on request. `name` follows "cannot check".
    pub fn add(&self, name: &'static str, period: Duration, check: impl Check) {
        let (shared, requests, mut index) = (self.shared.clone(), self.shared.requests.subscribe(), 0);
        shared.results.send_modify(|all| {
            index = all.len();
            all.push(Outcome { requests: *requests.borrow(), ..Outcome::default() });
        });
        let repeating = async move { shared.repeat(name, period, check, index, requests).await };
        runtime::spawn_in(&mut self.tasks.lock(), TaskKind::Job("checking conditions"), repeating);
    }

    /// Returns what the checks have found last, without any work for them.
    pub fn latest(&self) -> Findings {
        self.shared.latest()
    }

    /// Runs all checks now. Concurrent callers share a run.
    pub async fn refresh(&self) -> Findings {
        self.shared.requests.send_modify(|count| *count += 1);
        let (wanted, mut results) = (*self.shared.requests.borrow(), self.shared.results.subscribe());
        let finished = async { _ = results.wait_for(|all| all.iter().all(|one| one.requests >= wanted)).await };
        // A slow check goes on, and fails at its own timeout.
        let _ = timeout(REFRESH_TIMEOUT, finished).await;
        self.latest()
    }

    /// Ends the checks and forgets their findings. Call it before the parts stop, whose stop is no fault.
    pub fn stop(&self) {
        self.tasks.lock().abort_all();
        self.shared.results.send_modify(Vec::clear);
    }
}

impl Shared {
    async fn repeat(
        &self,
        name: &str,
        period: Duration,
        mut check: impl Check,
        index: usize,
        mut requests: watch::Receiver<u64>,
    ) {
        loop {
            // Either is a reason to run, and the next line takes note of a request in both cases.
            runtime::select! {
                biased;
                _ = requests.changed() => {}
                () = sleep(aligned_pause(period, since_start())) => {}
            }
            let served = *requests.borrow_and_update();
            let mut found = Findings::default();
            let result = match timeout(CHECK_TIMEOUT, AssertUnwindSafe(check.run(&mut found)).catch_unwind()).await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => Err("the check has panicked".to_owned()),
                Err(_) => Err(format!("no result within {CHECK_TIMEOUT:?}")),
            };
            self.results.send_modify(|all| {
                let Some(outcome) = all.get_mut(index) else { return };
                outcome.requests = served;
                outcome.failure = Findings::default();
                match result {
                    Ok(()) => outcome.found = found,
                    Err(reason) => {
                        outcome.failure.open(
                            &list::CHECK_FAILED,
                            &[("server", &self.server), ("check", name)],
                            &reason,
                        );
                    }
                }
            });
            self.log.lock().write(Instant::now(), &self.latest().explained());
        }
    }

    fn latest(&self) -> Findings {
        let mut all = Findings::default();
        for outcome in self.results.borrow().iter() {
            all.merge(outcome.found.clone());
            all.merge(outcome.failure.clone());
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(10);
    const DISK: &str = "BookieDiskFilling warning";
    const FAILED: &str = "CheckFailed warning the disks s";

    /// Does what the word says that the test has set.
    struct Scripted(Arc<Mutex<&'static str>>);

    impl Check for Scripted {
        async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
            let word = *self.0.lock();
            match word {
                "open" => _ = found.judge(&list::DISK_FILLING, 80.0, &[]),
                "fail" => return Err("why".to_owned()),
                "hang" => std::future::pending::<()>().await,
                "panic" => panic!("on purpose"),
                _ => {}
            }
            Ok(())
        }
    }

    fn start(word: &'static str) -> (Arc<Monitor>, Arc<Mutex<&'static str>>) {
        let (monitor, word) = (Monitor::new("s"), Arc::new(Mutex::new(word)));
        monitor.add("the disks", PERIOD, Scripted(word.clone()));
        (monitor, word)
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_runs_periodically_and_on_request_until_the_monitor_is_dropped() {
        let (monitor, word) = start("open");
        assert!(monitor.latest().is_empty());
        sleep(PERIOD + Duration::from_secs(1)).await;
        assert_eq!(monitor.latest().lines(), [DISK]);
        *word.lock() = "closed";
        let began = Instant::now();
        assert!(monitor.refresh().await.is_empty() && began.elapsed().is_zero());
        drop(monitor);
        sleep(PERIOD).await;
        assert_eq!(Arc::strong_count(&word), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_that_fails_is_a_condition_and_closes_nothing() {
        for fault in ["fail", "panic", "hang"] {
            let (monitor, word) = start("open");
            monitor.refresh().await;
            *word.lock() = fault;
            let began = Instant::now();
            assert_eq!(monitor.refresh().await.lines()[0], DISK);
            assert!(began.elapsed() <= REFRESH_TIMEOUT);
            sleep(CHECK_TIMEOUT).await;
            assert_eq!(monitor.latest().lines(), [DISK, FAILED], "{fault}");
            *word.lock() = "closed";
            sleep(CHECK_TIMEOUT + PERIOD).await;
            assert!(monitor.latest().is_empty(), "{fault}");
        }
    }
}
