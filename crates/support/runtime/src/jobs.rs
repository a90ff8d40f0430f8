//! Work that a server repeats in the background: periodically, after an event, or until it succeeds.
//!
//! A [`BackgroundJob`] decides when the next run is due and what the log says about a failure, and [`job_reports`] tells
//! the metrics and conditions. Work that has a cause waits for it with [`BackgroundJob::run`], and costs nothing until
//! then. [`BackgroundJob::every`] is for work whose only cause is time. No task is added for either.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::{Backoff, clock, server_local};

/// The period of work that must not depend on its causes alone, because a missed one would stop a whole cluster.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A job that waits for events mostly keeps a copy of something, which is out of date until it succeeds.
const EVENT_BACKOFF: Backoff = Backoff::from_millis(250, 2000);

/// The delay of a periodic job is also never longer than its period.
const PERIODIC_BACKOFF: Backoff = Backoff::from_millis(1000, 60_000);

/// Longer periods go by [`clock::sleep_long`].
const LONGEST_TIMER: Duration = Duration::from_secs(300);

/// The schedule and the record of one loop. Dropping it withdraws its failure.
///
/// ```text
/// let changes = store.watch(NODE).into_stream();
/// BackgroundJob::new("read the mapping rules").run(changes, || reload(&rules)).await;
/// ```
///
/// A loop that handles each of its events uses [`Self::record`] and the ways to wait directly.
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
    /// The delays after failures, unless the job is periodic.
    backoff: Backoff,
}

/// What a [`BackgroundJob`] repeats: a closure that returns a future, a [`Stateful`] one, or a type of its own.
pub trait Work {
    /// It must contain no secret.
    type Error: Display;

    fn run(&mut self) -> impl Future<Output = Result<Next, Self::Error>>;
}

/// An `async move` closure that changes what it owns from one run to the next. It must capture no reference, or the
/// compiler does not see that its task is `Send`.
pub struct Stateful<W>(pub W);

/// When [`Work`] that has succeeded runs again. A closure that returns `()` asks for [`Next::OnCause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    OnCause,
    /// After this time, or after a cause that comes sooner.
    Within(Duration),
    Never,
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

/// Returns the changes of a value as the causes of a job. They end with its sender.
pub fn changes_of<T>(value: watch::Receiver<T>) -> impl Stream<Item = ()> {
    stream::unfold(value, |mut value| async { value.changed().await.ok().map(|()| ((), value)) })
}

impl From<()> for Next {
    fn from((): ()) -> Next {
        Next::OnCause
    }
}

impl<W, F, T, E> Work for W
where
    W: FnMut() -> F,
    F: Future<Output = Result<T, E>>,
    T: Into<Next>,
    E: Display,
{
    type Error = E;

    async fn run(&mut self) -> Result<Next, E> {
        self().await.map(Into::into)
    }
}

impl<W: AsyncFnMut() -> Result<T, E>, T: Into<Next>, E: Display> Work for Stateful<W> {
    type Error = E;

    async fn run(&mut self) -> Result<Next, E> {
        (self.0)().await.map(Into::into)
    }
}

impl BackgroundJob {
    /// A job that fails for longer than this is a warning and a condition. Shorter failures come with every failover.
    pub const PATIENCE: Duration = Duration::from_secs(300);

    /// `name` follows "cannot" in the log and in the condition, and is a label of metrics.
    pub fn new(name: &'static str) -> Self {
        let record = server_local::<Registry>().record(name);
        let id = record.next_id.fetch_add(1, Ordering::Relaxed);
        BackgroundJob {
            record,
            id,
            subject: None,
            patience: Self::PATIENCE,
            failures: 0,
            has_warned: false,
            backoff: EVENT_BACKOFF,
        }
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

    /// Replaces the short delays after failures, for work whose attempts are expensive.
    #[must_use]
    pub fn with_backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// Does the work now, and again after each cause. One run stands for all causes that came before it, and a run that
    /// has failed is repeated without one. Returns when the work is done for good, or the causes have ended.
    pub async fn run(mut self, causes: impl Stream, mut work: impl Work) {
        let mut causes = pin!(causes.map(drop).fuse());
        loop {
            let next = self.record(work.run().await);
            match next {
                Some(Next::OnCause) => _ = causes.next().await,
                Some(Next::Within(time)) => _ = self.wait_or(time, causes.next()).await,
                Some(Next::Never) => return,
                None => self.back_off().await,
            }
            while let Some(Some(())) = causes.next().now_or_never() {}
            if causes.is_done() {
                return;
            }
        }
    }

    /// Does the work now, and again `period` after each run, which is its cause. A failure [shortens](Self::wait) that.
    pub async fn every(self, period: Duration, work: impl Work) {
        self.every_or(period, stream::pending::<()>(), work).await;
    }

    /// Like [`Self::every`], but the first run also waits for `period`.
    pub async fn after_each(self, period: Duration, work: impl Work) {
        self.wait(period).await;
        self.every(period, work).await;
    }

    /// Like [`Self::every`], but each of the `causes` ends the wait, also after a failure. Returns when they have ended.
    pub async fn every_or(mut self, period: Duration, causes: impl Stream, mut work: impl Work) {
        let mut causes = pin!(causes.map(drop));
        loop {
            let pause = match self.record(work.run().await) {
                Some(Next::OnCause) | None => period,
                Some(Next::Within(time)) => time.min(period),
                Some(Next::Never) => return,
            };
            if self.wait_or(pause, causes.next()).await == Some(None) {
                return;
            }
        }
    }

    /// Asks now and after each cause whether something holds. Returns once it does, or the causes have ended.
    pub async fn until<E: Display, F: Future<Output = Result<bool, E>>>(
        self,
        causes: impl Stream,
        mut holds: impl FnMut() -> F,
    ) {
        let next = |holds| if holds { Next::Never } else { Next::OnCause };
        self.run(causes, move || holds().map(move |result| result.map(next))).await;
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
            Some(earlier) => timeout(self.backoff.delay(earlier), event).await.ok(),
            None => Some(event.await),
        }
    }

    /// Waits until a run that has failed may be repeated. Unlike [`Self::wait_for`], no event shortens that.
    pub async fn back_off(&self) {
        sleep(self.backoff.delay(self.failures.saturating_sub(1))).await;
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

    /// Returns work that has these results in turn, and notes the milliseconds at which it runs.
    fn scripted<'a>(results: &'a [Result<Next, &'static str>], times: &'a mut Vec<u128>) -> impl Work + 'a {
        let began = Instant::now();
        move || {
            times.push(began.elapsed().as_millis());
            ready(results[times.len() - 1])
        }
    }

    /// Returns causes at these milliseconds from now, after which the stream ends.
    fn causes_at(times_ms: &[u64]) -> impl Stream {
        let began = Instant::now();
        stream::iter(times_ms).then(move |ms| tokio::time::sleep_until(began + Duration::from_millis(*ms)))
    }

    #[tokio::test(start_paused = true)]
    async fn work_waits_for_its_cause_unless_it_has_failed_or_named_a_time() {
        let (waits, soon) = (Ok(Next::OnCause), Ok(Next::Within(PERIOD)));
        for (causes_ms, results, expected_ms) in [
            (&[7000, 7000, 9000, 99_000][..], &[waits, waits, waits][..], &[0, 7000, 9000][..]),
            (&[100, 99_000], &[Err("e"), Err("e"), waits], &[0, 250, 750]),
            (&[7000, 99_000], &[soon, soon, Ok(Next::Never)], &[0, 5000, 7000]),
            // Work that fails because its store is closed does not go on for ever.
            (&[], &[Err("e")], &[0]),
        ] {
            let mut times = Vec::new();
            BackgroundJob::new("test").run(causes_at(causes_ms), scripted(results, &mut times)).await;
            assert_eq!(times, expected_ms, "{causes_ms:?} {results:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn periodic_work_runs_sooner_after_a_failure() {
        let (results, mut times) = ([Ok(Next::OnCause), Err("e"), Ok(Next::OnCause), Ok(Next::Never)], Vec::new());
        BackgroundJob::new("test").every(PERIOD, scripted(&results, &mut times)).await;
        assert_eq!(times, [0, 5000, 6000, 11_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cause_brings_periodic_work_forward_also_after_a_failure() {
        let (results, mut times) = ([Ok(Next::OnCause), Err("e"), Ok(Next::OnCause), Ok(Next::OnCause)], Vec::new());
        BackgroundJob::new("test").every_or(PERIOD, causes_at(&[5100, 5200]), scripted(&results, &mut times)).await;
        assert_eq!(times, [0, 5000, 5100, 5200]);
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
