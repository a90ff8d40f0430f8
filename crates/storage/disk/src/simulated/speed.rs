//! How long the operations of a simulated disk take, and how many there were.

use std::time::Duration;

/// The limits of a disk. It serves one operation at a time, and has no cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Speed {
    /// Each read, write and fsync is one operation. It must not be zero.
    pub operations_per_second: u32,
    /// It must not be zero.
    pub bytes_per_second: u64,
}

impl Speed {
    /// The network volume that cloud providers offer by default.
    pub const CLOUD_VOLUME: Speed = Speed { operations_per_second: 3000, bytes_per_second: 125_000_000 };

    /// Returns for how long one operation on this many bytes occupies the disk.
    pub fn time_for(self, bytes: usize) -> Duration {
        let transfer = Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.bytes_per_second);
        transfer.max(Duration::from_secs(1) / self.operations_per_second)
    }
}

/// What a simulated disk has done since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub reads: u64,
    /// The bytes that the reads asked for.
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
    /// The fsyncs of files and directories.
    pub syncs: u64,
}

/// A speed, and the function that makes the caller of an operation wait.
pub(super) struct Throttle {
    pub(super) speed: Speed,
    pub(super) occupy: Box<dyn Fn(Duration) + Send + Sync>,
}
