//! The limits on the memory of a session process.

use std::{fs, io};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// What a process may keep without a turn, such as prepared statements, beyond what it had at its start.
pub(super) const MAX_KEPT_BYTES: u64 = 64 << 20;
/// The exit code of a process that keeps more.
pub(super) const EXIT_KEEPS_TOO_MUCH: i32 = 3;

/// The room for what DataFusion does not count: plans, read buffers, and the batches that are on their way.
const UNCOUNTED_BYTES: u64 = 256 << 20;
/// The growth from which free memory is returned to the system, which takes a few milliseconds.
const TRIM_BYTES: u64 = 16 << 20;

pub(super) struct Memory {
    resident_at_start: u64,
}

impl Memory {
    /// Makes the kernel refuse allocations beyond what a query needs whose operators may have `query_bytes`.
    pub(super) fn limit(query_bytes: usize) -> io::Result<Self> {
        allocator::release_large_blocks();
        // Operators count a table or a buffer after they have doubled it.
        let room = (query_bytes as u64).saturating_mul(2).saturating_add(UNCOUNTED_BYTES);
        let bytes = status_bytes("VmData:")?.saturating_add(room).min(getrlimit(Resource::RLIMIT_DATA)?.0);
        setrlimit(Resource::RLIMIT_DATA, bytes, bytes)?;
        // Reaching the limit aborts the process, and any user could fill the disk with core dumps. Unlike a limit on
        // their size, this also holds where they are piped to a program.
        nix::sys::prctl::set_dumpable(false)?;
        Ok(Memory { resident_at_start: status_bytes("RssAnon:")? })
    }

    /// Returns whether the process has more than it may keep without a turn.
    pub(super) fn is_large(&self) -> bool {
        let growth = || status_bytes("RssAnon:").map_or(u64::MAX, |now| now.saturating_sub(self.resident_at_start));
        if growth() <= TRIM_BYTES {
            return false;
        }
        allocator::release_free_pages();
        growth() > MAX_KEPT_BYTES
    }
}

fn status_bytes(name: &str) -> io::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let value =
        status.lines().find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    value.map(|kibibytes| kibibytes << 10).ok_or_else(|| io::Error::other(format!("/proc/self/status lacks {name}")))
}
