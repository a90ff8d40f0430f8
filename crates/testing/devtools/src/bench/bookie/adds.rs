//! Generates adds from a single thread. Each response triggers the next add, so more writers need no extra threads or
//! wake-ups.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use bookkeeper_proto::{
    AddDone, AddOp, AddSink, Digester, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, MasterKey,
};
use bytes::Bytes;
use ledger::BookieAccess;
use ledger::remote::{RemoteBookie, RemoteConfig};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::bench::latencies::Latencies;
use crate::bench::{incompressible, locked, wall_clock_ms};
use crate::run::Failed;

/// The interval at which due adds are sent at a fixed rate.
const TICK: Duration = Duration::from_millis(1);
/// How long to wait for in-flight adds after the load has ended.
const DRAIN: Duration = Duration::from_secs(30);

/// Describes the entries that were written round-robin: add number `n` is entry `n / ledgers` of ledger `first + n %
/// ledgers`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Written {
    pub(super) first_ledger: i64,
    pub(super) ledgers: u64,
    pub(super) entries: u64,
    /// The payload size of each entry in bytes.
    pub(super) size: u32,
}

/// The measurements of the adds in the measured window.
#[derive(Debug, Clone, Default)]
pub(super) struct Outcome {
    pub(super) latencies: Latencies,
    pub(super) entries: u64,
    pub(super) bytes: u64,
    /// The length of the measured window: the period after the warm-up in which adds are counted.
    pub(super) window: Duration,
}

/// A load generator for one bookie. It can be started only once.
pub(super) struct Load {
    inner: Arc<Inner>,
}

/// The load's settings and counters, shared with the callback that receives the bookie's responses.
struct Inner {
    me: Weak<Inner>,
    bookie: RemoteBookie,
    key: MasterKey,
    payload: Bytes,
    payload_crc: u32,
    /// The maximum number of adds in flight.
    writers: u32,
    /// The fixed rate in adds per second, or `None` for the maximum.
    rate: Option<u64>,
    first_ledger: i64,
    ledgers: u64,
    sent: AtomicU64,
    answered: AtomicU64,
    /// The total number of adds after which no more are sent.
    stop_after: AtomicU64,
    started: Instant,
    is_measured: AtomicBool,
    /// The start time of a fixed-rate load.
    rate_since: OnceLock<Instant>,
    /// Wakes the task that waits for the load to finish or fail.
    wake: Notify,
    state: Mutex<State>,
}

/// The measurements so far, and the first error.
#[derive(Default)]
struct State {
    outcome: Outcome,
    measured_since: Option<Instant>,
    failed: Option<String>,
}

impl Load {
    pub(super) fn new(
        address: &str,
        config: RemoteConfig,
        size: u32,
        writers: u32,
        ledgers: u64,
        rate: Option<u64>,
    ) -> Load {
        let payload = incompressible(size as usize);
        Load {
            inner: Arc::new_cyclic(|me| Inner {
                me: me.clone(),
                bookie: RemoteBookie::new(address, config, &Handle::current()),
                key: MasterKey::from_password(b""),
                payload_crc: crc32c::crc32c(&payload),
                payload,
                writers,
                rate,
                // Derive the ledger ids from the clock, so that no two runs share a ledger.
                first_ledger: (wall_clock_ms() as i64) << 20,
                ledgers: ledgers.max(1),
                sent: AtomicU64::new(0),
                answered: AtomicU64::new(0),
                stop_after: AtomicU64::new(u64::MAX),
                started: Instant::now(),
                is_measured: AtomicBool::new(false),
                rate_since: OnceLock::new(),
                wake: Notify::new(),
                state: Mutex::default(),
            }),
        }
    }

    pub(super) fn start(&self) {
        match self.inner.rate {
            None => (0..self.inner.writers).for_each(|_| self.inner.send(Instant::now())),
            Some(_) => {
                self.inner.rate_since.get_or_init(Instant::now);
                tokio::spawn(self.inner.clone().tick());
            }
        }
    }

    /// Writes `entries` entries and waits for all responses.
    pub(super) async fn write_entries(&self, entries: u64) -> Result<(), Failed> {
        self.inner.stop_after.store(entries.max(1), Ordering::Relaxed);
        self.start();
        while self.inner.answered.load(Ordering::Relaxed) < entries.max(1) {
            self.check()?;
            self.inner.wake.notified().await;
        }
        self.check()
    }

    /// Lets the load run for `duration`, returning early if an add fails.
    pub(super) async fn run_for(&self, duration: Duration) -> Result<(), Failed> {
        let failed = async {
            while locked(&self.inner.state).failed.is_none() {
                self.inner.wake.notified().await;
            }
        };
        // The timeout is the normal outcome.
        let _ = timeout(duration, failed).await;
        self.check()
    }

    /// Starts or ends the measured window.
    pub(super) fn measure(&self, is_measured: bool) {
        self.inner.is_measured.store(is_measured, Ordering::Relaxed);
        let mut state = locked(&self.inner.state);
        let now = Instant::now();
        match state.measured_since.replace(now) {
            Some(since) if !is_measured => state.outcome.window = now - since,
            _ => {}
        }
    }

    /// Stops sending and waits for the adds in flight.
    pub(super) async fn stop(&self) -> Result<(), Failed> {
        self.inner.stop_after.store(0, Ordering::Relaxed);
        let drained = async {
            while self.inner.answered.load(Ordering::Relaxed) < self.inner.sent.load(Ordering::Relaxed) {
                self.inner.wake.notified().await;
            }
        };
        let drained = timeout(DRAIN, drained).await;
        self.check()?;
        drained.map_err(|_| Failed("not all adds were answered".to_owned()))
    }

    pub(super) fn outcome(&self) -> Outcome {
        locked(&self.inner.state).outcome.clone()
    }

    pub(super) fn written(&self) -> Written {
        Written {
            first_ledger: self.inner.first_ledger,
            ledgers: self.inner.ledgers,
            entries: self.inner.answered.load(Ordering::Relaxed),
            size: self.inner.payload.len() as u32,
        }
    }

    fn check(&self) -> Result<(), Failed> {
        match &locked(&self.inner.state).failed {
            Some(why) => Err(Failed(format!("an add failed: {why}"))),
            None => Ok(()),
        }
    }
}

impl Inner {
    fn may_send(&self) -> bool {
        self.sent.load(Ordering::Relaxed) < self.stop_after.load(Ordering::Relaxed)
    }

    /// Sends the next entry. Its latency is measured from `due`.
    fn send(&self, due: Instant) {
        if !self.may_send() {
            return;
        }
        let Some(sink) = self.me.upgrade() else { return };
        let sink: Arc<dyn AddSink> = sink;
        let number = self.sent.fetch_add(1, Ordering::Relaxed);
        let ledger = LedgerId(self.first_ledger + (number % self.ledgers) as i64);
        let entry = EntryId((number / self.ledgers) as i64);
        let length = (entry.0 as u64 + 1) * self.payload.len() as u64;
        let header = EntryHeader { ledger, entry, last_add_confirmed: entry.previous(), length };
        // Bookies do not verify digests, so none is computed.
        let bytes = EntryBuf::new(&header, &Digester::Dummy, b"", self.payload.clone(), self.payload_crc);
        let owner = self.micros(due);
        self.bookie
            .add(AddOp { ledger, entry, key: self.key, recovery: false, bytes, owner, slot: EnsembleSlotId(0) }, &sink);
    }

    /// Sends all adds that are due, up to the limit of writers. The latency of a delayed add is measured from when it
    /// was due.
    fn send_due(&self, rate: u64) {
        let Some(since) = self.rate_since.get() else { return };
        let due = since.elapsed().as_secs_f64() * rate as f64;
        loop {
            let (sent, answered) = (self.sent.load(Ordering::Relaxed), self.answered.load(Ordering::Relaxed));
            if sent as f64 >= due || sent - answered >= u64::from(self.writers) || !self.may_send() {
                return;
            }
            self.send(*since + Duration::from_secs_f64(sent as f64 / rate as f64));
        }
    }

    async fn tick(self: Arc<Self>) {
        let started = Instant::now();
        for tick in 1.. {
            sleep_until(started + TICK * tick).await;
            self.send_due(self.rate.unwrap_or(0));
            if !self.may_send() {
                return;
            }
        }
    }

    fn micros(&self, at: Instant) -> u64 {
        u64::try_from((at - self.started).as_micros()).unwrap_or(u64::MAX)
    }
}

impl AddSink for Inner {
    fn added(&self, done: Vec<AddDone>) {
        let now = Instant::now();
        let answered = done.len() as u64;
        {
            let mut state = locked(&self.state);
            let is_measured = self.is_measured.load(Ordering::Relaxed);
            for done in done {
                match done.result {
                    Ok(_) if is_measured => {
                        state.outcome.latencies.record(self.micros(now).saturating_sub(done.owner), 1);
                        state.outcome.entries += 1;
                        state.outcome.bytes += self.payload.len() as u64;
                    }
                    Ok(_) => {}
                    Err(error) => {
                        self.stop_after.store(0, Ordering::Relaxed);
                        state.failed.get_or_insert(error.to_string());
                    }
                }
            }
        }
        self.answered.fetch_add(answered, Ordering::Relaxed);
        match self.rate {
            None => (0..answered).for_each(|_| self.send(now)),
            Some(rate) => self.send_due(rate),
        }
        if !self.may_send() {
            self.wake.notify_one();
        }
    }
}
