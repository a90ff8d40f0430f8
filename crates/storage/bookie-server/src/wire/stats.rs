//! Counters and latency histograms of the wire server. Each I/O thread has its own, so that recording never waits for
//! another thread; readers sum them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

/// The kinds of requests that are timed, from the arrival of a request's last byte to the encoding of its response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(usize)]
pub enum Op {
    /// `ADD_ENTRY`, `ADD_ENTRY_REQUEST`
    Add,
    /// Adds from recovery and replication. They are also counted under [`Op::Add`].
    RecoveryAdd,
    /// `READ_ENTRY`, `READ_ENTRY_REQUEST`
    Read,
    /// `READ_ENTRY_FENCE_READ`, `READ_ENTRY_FENCE_REQUEST`
    FenceRead,
    /// `READ_ENTRY_LONG_POLL_READ`, `READ_ENTRY_LONG_POLL_REQUEST`; includes the time it was meant to wait.
    LongPollRead,
    BatchRead,
    ReadLac,
    WriteLac,
    ForceLedger,
    BookieInfo,
    ListEntries,
    Auth,
    StartTls,
    /// A request with an unknown operation.
    Unknown,
}

impl Op {
    /// All kinds, in the order of their discriminants.
    pub const ALL: [Op; 14] = [
        Op::Add,
        Op::RecoveryAdd,
        Op::Read,
        Op::FenceRead,
        Op::LongPollRead,
        Op::BatchRead,
        Op::ReadLac,
        Op::WriteLac,
        Op::ForceLedger,
        Op::BookieInfo,
        Op::ListEntries,
        Op::Auth,
        Op::StartTls,
        Op::Unknown,
    ];
}

/// Eight buckets for each power of two: a quantile is at most an eighth too high.
const BUCKETS_PER_POWER: usize = 8;
const BUCKETS: usize = 64 * BUCKETS_PER_POWER;

/// Which bucket holds `nanos`.
fn bucket(nanos: u64) -> usize {
    if nanos < BUCKETS_PER_POWER as u64 {
        return nanos as usize;
    }
    let power = nanos.ilog2() as usize;
    let within = (nanos >> (power - 3)) as usize & (BUCKETS_PER_POWER - 1);
    (power - 2) * BUCKETS_PER_POWER + within
}

/// The largest value of a bucket.
fn upper_bound(bucket: usize) -> u64 {
    if bucket < BUCKETS_PER_POWER {
        return bucket as u64;
    }
    let power = bucket / BUCKETS_PER_POWER + 2;
    let within = (bucket % BUCKETS_PER_POWER) as u128;
    let next = (1u128 << power) + ((within + 1) << (power - 3));
    u64::try_from(next - 1).unwrap_or(u64::MAX)
}

/// A latency histogram for one kind of request, recorded by one thread.
#[derive(Debug)]
struct Recorder {
    buckets: Box<[AtomicU64]>,
    sum_nanos: AtomicU64,
}

impl Recorder {
    fn new() -> Recorder {
        let buckets = (0..BUCKETS).map(|_| AtomicU64::new(0)).collect();
        Recorder { buckets, sum_nanos: AtomicU64::new(0) }
    }

    fn record(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[bucket(nanos)].fetch_add(1, Relaxed);
        self.sum_nanos.fetch_add(nanos, Relaxed);
    }

    fn add_to(&self, latencies: &mut Latencies) {
        for (sum, count) in latencies.buckets.iter_mut().zip(&self.buckets) {
            *sum += count.load(Relaxed);
        }
        latencies.sum_nanos = latencies.sum_nanos.wrapping_add(self.sum_nanos.load(Relaxed));
    }
}

/// A latency histogram for requests of one kind and outcome, since startup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Latencies {
    buckets: Vec<u64>,
    sum_nanos: u64,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies { buckets: vec![0; BUCKETS], sum_nanos: 0 }
    }
}

impl Latencies {
    /// Number of recorded requests.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Total duration of the recorded requests.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos)
    }

    /// Returns the latency at `quantile` (0.0 to 1.0), overestimated by at most an eighth. Returns zero if no request
    /// was recorded.
    pub fn quantile(&self, quantile: f64) -> Duration {
        let count = self.count();
        let wanted = ((count as f64 * quantile).ceil() as u64).clamp(1, count.max(1));
        let mut seen = 0;
        for (index, found) in self.buckets.iter().enumerate() {
            seen += found;
            if seen >= wanted {
                return Duration::from_nanos(upper_bound(index));
            }
        }
        Duration::ZERO
    }

    /// Returns the requests recorded after `earlier`, a snapshot of the same counters.
    #[must_use]
    pub fn since(&self, earlier: &Latencies) -> Latencies {
        let buckets = self.buckets.iter().zip(&earlier.buckets).map(|(now, then)| now.saturating_sub(*then));
        Latencies { buckets: buckets.collect(), sum_nanos: self.sum_nanos.wrapping_sub(earlier.sum_nanos) }
    }
}

/// Latencies by outcome, as in BookKeeper's summaries (`success="true"`, `success="false"`).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OpLatencies {
    pub success: Latencies,
    pub failure: Latencies,
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// What one I/O thread counts.
        #[derive(Debug, Default)]
        pub(super) struct Counts {
            $(pub(super) $name: AtomicU64,)*
        }

        /// The counters summed over all threads. They are read one by one, so they may be slightly inconsistent with
        /// each other.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct WireCounts {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counts {
            fn add_to(&self, sum: &mut WireCounts) {
                // A gauge may be incremented on one thread and decremented on another, so only the sum is meaningful.
                $(sum.$name = sum.$name.wrapping_add(self.$name.load(Relaxed));)*
            }
        }
    };
}

counters! {
    /// Connections accepted since startup.
    connections_opened,
    /// Connections that are open now.
    connections,
    /// Connections refused because of the connection limit.
    connections_refused,
    /// Connections closed because of a protocol violation.
    connections_broken,
    /// Connections closed because they held memory that others waited for, and neither sent nor read.
    connections_stalled,
    /// Failed TLS handshakes, and connections closed because they did not use the required TLS.
    tls_failures,
    /// Bytes read from sockets.
    received_bytes,
    /// Bytes written to sockets.
    sent_bytes,
    /// `ADD_ENTRY_BYTES`: bytes of acknowledged entries.
    added_bytes,
    /// `READ_ENTRY_BYTES`: bytes of entries in responses.
    read_bytes,
    /// `ADD_ENTRY_IN_PROGRESS`
    adds_in_progress,
    /// `READ_ENTRY_IN_PROGRESS`
    reads_in_progress,
    /// Long polls that wait now.
    long_polls_waiting,
    /// `ADD_ENTRY_REJECTED`: adds answered with "too many requests".
    adds_rejected,
    /// `READ_ENTRY_REJECTED`: reads answered with "too many requests".
    reads_rejected,
    /// `ADD_ENTRY_BLOCKED`, `READ_ENTRY_BLOCKED`: connections that are not read now because a limit is reached.
    connections_blocked,
    /// Reads that were not answered from memory and went to the read pool.
    reads_from_disk,
    /// Write calls; `CHANNEL_WRITE`.
    writes,
}

/// The counters of one I/O thread.
#[derive(Debug)]
pub(super) struct ThreadStats {
    pub(super) counts: Counts,
    success: Vec<Recorder>,
    failure: Vec<Recorder>,
}

impl ThreadStats {
    fn new() -> ThreadStats {
        let recorders = || Op::ALL.iter().map(|_| Recorder::new()).collect();
        ThreadStats { counts: Counts::default(), success: recorders(), failure: recorders() }
    }

    pub(super) fn record(&self, op: Op, is_ok: bool, took: Duration) {
        let recorders = if is_ok { &self.success } else { &self.failure };
        recorders[op as usize].record(took);
    }
}

pub(super) fn increment(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Relaxed);
}

pub(super) fn decrement(counter: &AtomicU64, by: u64) {
    counter.fetch_sub(by, Relaxed);
}

/// All statistics of the wire server, shared with the code that exports them.
#[derive(Debug, Default)]
pub struct WireStats {
    threads: Mutex<Vec<Arc<ThreadStats>>>,
}

impl WireStats {
    /// Creates and registers the counters of a new I/O thread.
    pub(super) fn register(&self) -> Arc<ThreadStats> {
        let thread = Arc::new(ThreadStats::new());
        self.threads.lock().push(thread.clone());
        thread
    }

    /// Returns the counters, summed over all threads.
    pub fn counts(&self) -> WireCounts {
        let mut sum = WireCounts::default();
        self.threads.lock().iter().for_each(|thread| thread.counts.add_to(&mut sum));
        sum
    }

    /// Returns the latencies of one kind of request since startup. Copies a few kilobytes.
    pub fn latencies(&self, op: Op) -> OpLatencies {
        let mut found = OpLatencies::default();
        for thread in self.threads.lock().iter() {
            thread.success[op as usize].add_to(&mut found.success);
            thread.failure[op as usize].add_to(&mut found.failure);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_hold_their_values() {
        for nanos in (0..2000).chain([1 << 20, (1 << 40) + 12345, u64::MAX / 2, u64::MAX - 1, u64::MAX]) {
            let bound = upper_bound(bucket(nanos));
            assert!(bound >= nanos && bound - nanos <= nanos / 8, "{nanos} in a bucket up to {bound}");
            assert!(bucket(nanos) < BUCKETS);
        }
        assert!((1..BUCKETS - 16).all(|bucket| upper_bound(bucket - 1) < upper_bound(bucket)));
    }

    #[test]
    fn quantiles() {
        let stats = WireStats::default();
        let (one, other) = (stats.register(), stats.register());
        for micros in 1..=100 {
            let thread = if micros % 2 == 0 { &one } else { &other };
            thread.record(Op::Read, true, Duration::from_micros(micros));
        }
        let found = stats.latencies(Op::Read);
        assert_eq!((found.success.count(), found.failure.count()), (100, 0));
        assert_eq!(found.success.sum(), Duration::from_micros(5050));
        for (quantile, micros) in [(0.0, 1), (0.5, 50), (0.99, 99), (1.0, 100)] {
            let nanos = found.success.quantile(quantile).as_nanos() as u64;
            assert!((micros * 1000..=micros * 1125).contains(&nanos), "{quantile}: {nanos}");
        }
        assert_eq!(Latencies::default().quantile(0.5), Duration::ZERO);
        one.record(Op::Read, true, Duration::from_millis(1));
        let later = stats.latencies(Op::Read).success.since(&found.success);
        assert_eq!((later.count(), later.sum()), (1, Duration::from_millis(1)));
    }
}
