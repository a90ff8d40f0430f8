//! Work that a server repeats in the background: periodically, after an event, or until it succeeds.
//!
//! The caller keeps its loop and its state. A [`BackgroundJob`] decides when the next run is due and what the log says
//! about a failure, and [`job_reports`] tells the metrics and conditions. No task or timer is added for that.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::{Backoff, clock, server_local};

/// A job that waits for events mostly keeps a copy of something, which is out of date until it succeeds.
const EVENT_BACKOFF: Backoff = Backoff::from_millis(250, 2000);

/// The delay of a periodic job is also never longer than its period.
const PERIODIC_BACKOFF: Backoff = Backoff::from_millis(1000, 60_000);

/// Longer periods go by [`clock::sleep_long`].
const LONGEST_TIMER: Duration = Duration::from_secs(300);

/// The schedule and the record of one loop. Dropping it withdraws its failure.
///
/// ```text
/// let mut job = BackgroundJob::new("count the topics of a tenant").about(&tenant);
/// loop {
///     job.record(count(&tenant).await);
///     job.wait(INTERVAL).await;
/// }
/// ```
pub struct BackgroundJob {
    record: Arc<Record>,
    /// Tells this job from the others of its name.
    id: u64,
    subject: Option<String>,
    /// How long it may fail before the log warns.
    patience: Duration,
    /// The number of runs that have failed since the last success.
    failures: u32,
    has_warned: bool,
}

/// The state of all jobs of one name.
#[derive(Debug)]
pub struct JobReport {
    pub name: &'static str,
    /// When any of them last succeeded, in Unix seconds.
    pub last_success: Option<u64>,
    /// The longest time for which one of them has been failing, with its subject and last error.
    pub failure: Option<(Duration, String)>,
}

/// The jobs of one server.
#[derive(Default)]
struct Registry(Mutex<BTreeMap<&'static str, Weak<Record>>>);

/// What the jobs of one name share.
#[derive(Default)]
struct Record {
    name: &'static str,
    next_id: AtomicU64,
    /// In Unix seconds, or 0.
    last_success: AtomicU64,
    failing: Mutex<BTreeMap<u64, Failure>>,
}

struct Failure {
    /// The [`clock::session_time`] of the first failure in a row.
    since: Duration,
    reason: String,
}

/// Returns the state of the jobs that the calling server has now.
pub fn job_reports() -> Vec<JobReport> {
    let report = |record: Arc<Record>| {
        let failing = record.failing.lock();
        let oldest = failing.values().min_by_key(|failure| failure.since);
        JobReport {
            name: record.name,
            last_success: Some(record.last_success.load(Ordering::Relaxed)).filter(|seconds| *seconds > 0),
            failure: oldest.map(|failure| (clock::session_time() - failure.since, failure.reason.clone())),
        }
    };
    server_local::<Registry>().0.lock().values().filter_map(Weak::upgrade).map(report).collect()
}

impl BackgroundJob {
    /// A job that fails for longer than this is a warning and a condition. Shorter failures come with every failover.
    pub const PATIENCE: Duration = Duration::from_secs(300);

    /// `name` follows "cannot" in the log and in the condition, and is a label of metrics.
    pub fn new(name: &'static str) -> Self {
        let record = server_local::<Registry>().record(name);
        let id = record.next_id.fetch_add(1, Ordering::Relaxed);
        BackgroundJob { record, id, subject: None, patience: Self::PATIENCE, failures: 0, has_warned: false }
    }

    /// Names what the job works on, such as a namespace, if a server has several of its name.
    #[must_use]
    pub fn about(mut self, subject: impl Display) -> Self {
        self.subject = Some(subject.to_string());
        self
    }

    /// Makes the first failure a warning, for a job whose delay users notice.
    #[must_use]
    pub fn urgent(mut self) -> Self {
        self.patience = Duration::ZERO;
        self
    }

    /// Records the result of a run, and returns its value. The error must contain no secret.
    pub fn record<T>(&mut self, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => self.succeeded(),
            Err(error) => self.failed(error),
        }
        result.ok()
    }

    /// Records a run that has succeeded, or had nothing to do.
    pub fn succeeded(&mut self) {
        self.record.last_success.store(clock::unix().as_secs(), Ordering::Relaxed);
        if std::mem::take(&mut self.failures) > 0 {
            self.record.failing.lock().remove(&self.id);
        }
        if std::mem::take(&mut self.has_warned) {
            info!(job = self.record.name, subject = self.subject, "a background job succeeds again");
        }
    }

    /// Records a run that has failed. The log warns once for a series of failures.
    pub fn failed(&mut self, error: &dyn Display) {
        let now = clock::session_time();
        let subject = self.subject.as_deref();
        let reason = subject.map_or_else(|| error.to_string(), |subject| format!("{subject}: {error}"));
        let mut failing = self.record.failing.lock();
        let since = failing.get(&self.id).map_or(now, |earlier| earlier.since);
        failing.insert(self.id, Failure { since, reason });
        drop(failing);
        self.failures = self.failures.saturating_add(1);
        if !self.has_warned && now - since >= self.patience {
            self.has_warned = true;
            warn!(subject, %error, failures = self.failures, "cannot {}, trying again", self.record.name);
        } else {
            debug!(subject, %error, failures = self.failures, "cannot {}, trying again", self.record.name);
        }
    }

    /// Whether the last run has failed.
    pub fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Waits for `period`, or after a failure for a back-off that grows up to it.
    pub async fn wait(&self, period: Duration) {
        match self.failures.checked_sub(1) {
            Some(earlier) => sleep(PERIODIC_BACKOFF.delay(earlier).min(period)).await,
            None if period > LONGEST_TIMER => clock::sleep_long(period).await,
            None => sleep(period).await,
        }
    }

    /// Like [`Self::wait`], but returns early with the output of `event`, which must be cancel-safe.
    pub async fn wait_or<T>(&self, period: Duration, event: impl Future<Output = T>) -> Option<T> {
        // The event comes first, because the timer may be due at once.
        tokio::select! {
            biased;
            output = event => Some(output),
            () = self.wait(period) => None,
        }
    }

    /// Waits for `event`, which must be cancel-safe. Only a failure sets a timer, at whose end this returns `None`.
    pub async fn wait_for<T>(&self, event: impl Future<Output = T>) -> Option<T> {
        match self.failures.checked_sub(1) {
            Some(earlier) => timeout(EVENT_BACKOFF.delay(earlier), event).await.ok(),
            None => Some(event.await),
        }
    }

    /// Waits until a run that has failed may be repeated. Unlike [`Self::wait_for`], no event shortens that.
    pub async fn back_off(&self) {
        sleep(EVENT_BACKOFF.delay(self.failures.saturating_sub(1))).await;
    }

    /// Repeats `run` until it succeeds.
    pub async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(&mut self, mut run: impl FnMut() -> F) -> T {
        loop {
            if let Some(value) = self.record(run().await) {
                return value;
            }
            self.back_off().await;
        }
    }
}

impl Drop for BackgroundJob {
    fn drop(&mut self) {
        self.record.failing.lock().remove(&self.id);
    }
}

impl Registry {
    fn record(&self, name: &'static str) -> Arc<Record> {
        let mut all = self.0.lock();
        all.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let record = Arc::new(Record { name, ..Record::default() });
            all.insert(name, Arc::downgrade(&record));
            record
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::Instant;

    use super::*;
    use crate::{TaskKind, Thread};

    const PERIOD: Duration = Duration::from_secs(5);

    async fn millis_of(waiting: impl Future) -> u128 {
        let began = Instant::now();
        let _ = timeout(Duration::from_secs(99), waiting).await;
        began.elapsed().as_millis()
    }

    fn reasons() -> Vec<String> {
        job_reports().into_iter().filter_map(|report| Some(report.failure?.1)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_failure_brings_the_next_run_forward() {
        let mut job = BackgroundJob::new("test");
        for (result, periodic_ms, for_event_ms) in [
            (Err("e"), 1000, 250),
            (Err("e"), 2000, 500),
            (Err("e"), 4000, 1000),
            (Err("e"), 5000, 2000),
            (Err("e"), 5000, 2000),
            (Ok(()), 5000, 99_000),
            (Err("e"), 1000, 250),
        ] {
            job.record(result);
            assert_eq!(millis_of(job.wait(PERIOD)).await, periodic_ms);
            assert_eq!(millis_of(job.wait_for(pending::<()>())).await, for_event_ms);
            assert_eq!([job.wait_for(ready(1)).await, job.wait_or(PERIOD, ready(1)).await], [Some(1); 2]);
        }
    }

    #[test]
    fn a_failure_lasts_until_that_job_succeeds_or_ends() {
        let [mut a, mut b, mut c] = ["a", "b", "c"].map(|subject| BackgroundJob::new("test").about(subject));
        a.failed(&"first");
        b.failed(&"second");
        a.failed(&"third");
        assert_eq!(job_reports()[0].last_success, None);
        c.succeeded();
        assert!(job_reports()[0].last_success.is_some());
        assert_eq!(reasons(), ["a: third"]);
        a.succeeded();
        assert_eq!(reasons(), ["b: second"]);
        drop(b);
        assert!(reasons().is_empty());
        drop((a, c));
        assert!(job_reports().is_empty());
    }

    #[tokio::test]
    async fn only_the_threads_of_one_server_share_their_jobs() {
        let mut job = BackgroundJob::new("test");
        job.failed(&"e");
        let (tell, told) = tokio::sync::oneshot::channel();
        Thread::start("test", TaskKind::Job("test"), async || drop(tell.send(reasons()))).unwrap();
        assert_eq!(told.await.unwrap(), ["e"]);
        assert_eq!(crate::blocking("test", reasons).await.unwrap(), ["e"]);
        assert!(std::thread::spawn(reasons).join().unwrap().is_empty());
    }
}
