//! Runs the worker threads of `hulse perf` and reports their statistics from the main thread.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::Common;
use super::meter::{Counts, Meter};
use super::report::{self, HistogramLog, Kind};
use crate::connection_args::Cluster;
use crate::failure::Failure;
use crate::runtime::{self, StopSignal};
use crate::terminal::{print_error, print_line};

/// The context of one worker thread.
#[derive(Clone)]
pub(super) struct Thread {
    pub(super) index: u32,
    pub(super) cluster: Arc<Cluster>,
    pub(super) meter: Arc<Meter>,
    pub(super) control: Control,
}

/// Synchronizes the start and the end of all worker threads.
#[derive(Clone)]
pub(super) struct Control {
    /// Whether the run has ended, so that the threads must stop.
    over: Arc<AtomicBool>,
    /// The start time of the run, set once all threads are ready.
    begin: watch::Receiver<Option<Instant>>,
    ready: std::sync::mpsc::Sender<()>,
}

impl Control {
    /// Signals that this thread is ready and waits for all others. Returns the start time of the run.
    pub(super) async fn begin(&mut self) -> Instant {
        // The main thread receives until all threads are ready. If the send fails, the run is already over.
        let _ = self.ready.send(());
        match self.begin.wait_for(Option::is_some).await {
            Ok(begin) => begin.unwrap_or_else(Instant::now),
            Err(_) => Instant::now(),
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Ends the run for all threads.
    pub(super) fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

/// How long threads may wait for outstanding receipts after the run is over.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs `work` on `threads` threads, and reports after every interval and at the end. `limit` is the maximum duration.
pub(super) fn run<F>(
    kind: Kind,
    common: &Common,
    threads: u32,
    limit: Option<Duration>,
    work: impl Fn(Thread) -> F + Send + Sync + 'static,
) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let cluster = Arc::new(common.cluster()?);
    let mut log = common.histogram_file.as_deref().map(HistogramLog::create).transpose()?;
    let (ready, is_ready) = std::sync::mpsc::channel();
    let (begin, begun) = watch::channel(None);
    let control = Control { over: Arc::default(), begin: begun, ready };
    let work = Arc::new(work);
    let mut running = Vec::new();
    let mut meters = Vec::new();
    for index in 0..threads {
        let thread = Thread { index, cluster: cluster.clone(), meter: Arc::default(), control: control.clone() };
        meters.push(thread.meter.clone());
        let work = work.clone();
        let body = move || {
            let control = thread.control.clone();
            // A thread that fails ends the run for all threads, which must not wait for it to become ready.
            runtime::block_on(work(thread)).inspect_err(|_| {
                control.end();
                let _ = control.ready.send(());
            })
        };
        let name = format!("perf-{index}");
        running.push(thread::Builder::new().name(name).spawn(body).map_err(Failure::Start)?);
    }
    let Control { over, ready, .. } = control;
    drop(ready);
    // Wait until all threads are ready, or have failed.
    for _ in 0..threads {
        if is_ready.recv().is_err() {
            break;
        }
    }
    let start = Instant::now();
    begin.send_replace(Some(start));
    let reporter = Reporter { kind, common, meters: &meters, over: &over, start };
    let is_done = || running.iter().all(thread::JoinHandle::is_finished);
    let total = runtime::block_on(reporter.report(limit, is_done, &mut log))?;
    let end = match total.complete {
        true => running.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|_| Err(Failure::Run("a thread of the generator panicked".to_owned())))
        }),
        false => Err(Failure::Run("the run ended before the server had responded to all requests".to_owned())),
    };
    // A run that failed before any message prints only its error.
    let was_printed = (end.is_ok() || total.counts.messages > 0)
        && print_line(&report::aggregated(kind, common.json, &total.counts, total.took));
    // If standard output is closed, the hint about the statistics is pointless.
    if was_printed && total.counts.messages > 0 && total.counts.latency.is_empty() {
        print_error(
            "hulse perf: the run ended during the warm-up, so no latency was recorded. Use --warmup-time 0 to record every message.",
        );
    }
    end
}

/// Collects the threads' counters on the main thread and prints the statistics of each interval.
struct Reporter<'a> {
    kind: Kind,
    common: &'a Common,
    meters: &'a [Arc<Meter>],
    over: &'a AtomicBool,
    start: Instant,
}

/// The measurements of the whole run.
struct Total {
    counts: Counts,
    took: Duration,
    /// Whether all threads have finished.
    complete: bool,
}

impl Reporter<'_> {
    /// Reports every interval until the threads finish or the wait for them times out.
    async fn report(
        &self,
        limit: Option<Duration>,
        is_done: impl Fn() -> bool,
        log: &mut Option<HistogramLog>,
    ) -> Result<Total, Failure> {
        let interval = Duration::from_secs(self.common.stats_interval_seconds);
        let (mut total, mut last, mut next) = (Counts::default(), self.start, self.start + interval);
        let end = limit.map(|limit| self.start + limit);
        let mut give_up = None;
        let mut stop = StopSignal::listen()?;
        loop {
            let now = Instant::now();
            let done = is_done();
            if end.is_some_and(|end| now >= end) {
                self.over.store(true, Ordering::Relaxed);
            }
            let over = self.over.load(Ordering::Relaxed);
            let gives_up = over && !done && now >= *give_up.get_or_insert(now + DRAIN_TIMEOUT);
            if done || gives_up || now >= next {
                let mut counts = Counts::default();
                self.meters.iter().for_each(|meter| meter.collect(&mut counts));
                total.add(&counts);
                if !done && !gives_up {
                    let line = report::interval(self.kind, self.common.json, &counts, total.messages, now - last);
                    if !print_line(&line) {
                        // Standard output is closed, so end the run.
                        self.over.store(true, Ordering::Relaxed);
                    }
                }
                if let Some(log) = log {
                    log.write(&counts, last - self.start, now - last)?;
                }
                (last, next) = (now, next + interval);
            }
            if done || gives_up {
                return Ok(Total { counts: total, took: now - self.start, complete: done });
            }
            // Both branches only wake this loop or mark the run as over, so nothing is lost when one is dropped.
            tokio::select! {
                () = stop.requested() => {
                    // After a second signal, do not wait for outstanding receipts.
                    if self.over.swap(true, Ordering::Relaxed) {
                        give_up = Some(now);
                    }
                }
                () = sleep_until(now + POLL_INTERVAL) => {}
            }
        }
    }
}
