//! A run: threads that work, a main thread that reports.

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
use crate::access::Cluster;
use crate::failure::Failure;
use crate::runtime::{self, Stop};
use crate::terminal::{complain, say};

/// What a thread is given.
#[derive(Clone)]
pub(super) struct Thread {
    pub(super) index: u32,
    pub(super) cluster: Arc<Cluster>,
    pub(super) meter: Arc<Meter>,
    pub(super) control: Control,
}

/// How threads begin together and end together.
#[derive(Clone)]
pub(super) struct Control {
    over: Arc<AtomicBool>,
    /// The time when the run begins, once everybody is ready.
    begin: watch::Receiver<Option<Instant>>,
    ready: std::sync::mpsc::Sender<()>,
}

impl Control {
    /// Says that this thread is ready and waits for all others. Returns when the run began.
    pub(super) async fn begin(&mut self) -> Instant {
        // The main thread listens for as long as threads are not ready; else the run is over.
        let _ = self.ready.send(());
        match self.begin.wait_for(Option::is_some).await {
            Ok(begin) => begin.unwrap_or_else(Instant::now),
            Err(_) => Instant::now(),
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Ends the run of all threads.
    pub(super) fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

/// How long threads may take to end after the run is over: receipts that are under way.
const LAST_RECEIPTS: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(10);

/// Runs `work` on so many threads, reports every interval and at the end. `limit`: how long.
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
            // A thread that fails ends the run of all.
            runtime::block_on(work(thread)).inspect_err(|_| control.end())
        };
        let name = format!("perf-{index}");
        running.push(thread::Builder::new().name(name).spawn(body).map_err(Failure::Start)?);
    }
    let Control { over, ready, .. } = control;
    drop(ready);
    // Ends when all are ready, or when one has failed and dropped its end.
    for _ in 0..threads {
        if is_ready.recv().is_err() {
            break;
        }
    }
    let start = Instant::now();
    begin.send_replace(Some(start));
    let watching = Watching { kind, common, meters: &meters, over: &over, start };
    let is_done = || running.iter().all(thread::JoinHandle::is_finished);
    let total = runtime::block_on(watching.report(limit, is_done, &mut log))?;
    let end = match total.complete {
        true => running.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|_| Err(Failure::Run("a thread of the generator panicked".to_owned())))
        }),
        false => Err(Failure::Run("it was over before the server had answered everything".to_owned())),
    };
    // What failed before it began has nothing to tell but why.
    let is_heard = (end.is_ok() || total.counts.messages > 0)
        && say(&report::aggregated(kind, common.json, &total.counts, total.took));
    // Whoever has left with the figures needs no advice on them.
    if is_heard && total.counts.messages > 0 && total.counts.latency.is_empty() {
        complain(
            "hulse perf: it was over within the warm-up, so no latency counts. With --warmup-time 0 every message counts.",
        );
    }
    end
}

struct Watching<'a> {
    kind: Kind,
    common: &'a Common,
    meters: &'a [Arc<Meter>],
    over: &'a AtomicBool,
    start: Instant,
}

struct Total {
    counts: Counts,
    took: Duration,
    /// All threads have ended.
    complete: bool,
}

impl Watching<'_> {
    /// Until the threads are done.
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
        let mut stop = Stop::listen()?;
        loop {
            let now = Instant::now();
            let done = is_done();
            if end.is_some_and(|end| now >= end) {
                self.over.store(true, Ordering::Relaxed);
            }
            let over = self.over.load(Ordering::Relaxed);
            let gives_up = over && !done && now >= *give_up.get_or_insert(now + LAST_RECEIPTS);
            if done || gives_up || now >= next {
                let mut counts = Counts::default();
                self.meters.iter().for_each(|meter| meter.collect(&mut counts));
                total.add(&counts);
                if !done && !gives_up {
                    let line = report::interval(self.kind, self.common.json, &counts, total.messages, now - last);
                    if !say(&line) {
                        // Whoever read has seen enough.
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
            // Both only wake us, or say that it is over: nothing is lost when one is dropped.
            tokio::select! {
                () = stop.requested() => {
                    // Asked twice, the last receipts are not waited for.
                    if self.over.swap(true, Ordering::Relaxed) {
                        give_up = Some(now);
                    }
                }
                () = sleep_until(now + LOOK) => {}
            }
        }
    }
}
