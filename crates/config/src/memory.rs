//! The memory budget of a broker or standalone server: divides `--memory-limit` among the caches and buffers that grow
//! with load.
//!
//! A commit block is the buffer that the bookie writes to its log in one group commit. A cached entry is a slice of
//! such a block and keeps all of it in memory. A segment is one file of that log.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// An amount of memory or disk, in bytes. Parses `512MB`, `1G`, `65536`; units are powers of 1024.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// The reason why a text is not accepted as a size.
#[derive(Debug, Error)]
pub enum SizeError {
    #[error("`{0}` is not a size: expected for example 512MB, 2G or 65536")]
    UnknownUnit(String),
    #[error("`{0}` does not start with a number")]
    NoNumber(String),
    #[error("`{0}` is too large")]
    TooLarge(String),
    #[error("the memory limit is too small: it must be at least {SMALLEST_LIMIT}")]
    LimitTooSmall,
}

impl FromStr for ByteSize {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let shift = match text[digits..].trim().to_ascii_uppercase().as_str() {
            "" | "B" => 0,
            "K" | "KB" | "KIB" => 10,
            "M" | "MB" | "MIB" => 20,
            "G" | "GB" | "GIB" => 30,
            _ => return Err(SizeError::UnknownUnit(text.to_owned())),
        };
        let number: u64 = text[..digits].parse().map_err(|_| SizeError::NoNumber(text.to_owned()))?;
        number.checked_mul(1 << shift).map(Self).ok_or_else(|| SizeError::TooLarge(text.to_owned()))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            bytes if bytes >= 1 << 30 && bytes % (1 << 30) == 0 => write!(f, "{}GB", bytes >> 30),
            bytes if bytes >= 1 << 20 => write!(f, "{}MB", bytes >> 20),
            bytes => write!(f, "{bytes}B"),
        }
    }
}

/// The shares of `--memory-limit`, in bytes. The remainder is left for code, stacks, topic state and the allocator.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Entries cached for consumers that are caught up or nearly so, counted by the commit blocks they pin.
    pub entry_cache: usize,
    /// The recent commit blocks that the bookie keeps. These are the newest of the blocks that the entry cache pins, so
    /// they are part of its share.
    pub recent_blocks: usize,
    /// Entries read from disk and cached for other consumers of the same backlog.
    pub read_cache: usize,
    /// Disk reads in progress, over all topics. A server with a bookie divides it; see [`Budget::shared_reads`].
    pub reads: usize,
    /// Publishes received and not yet durable, over all connections.
    pub publish_buffer: usize,
    /// Messages handed to connections and not yet written to the socket, over all connections.
    pub outbound_buffer: usize,
    /// Index tables of the bookie's sealed segments.
    pub index_cache: usize,
    /// The buffers of the bookie's compaction while it merges segments.
    pub compaction: usize,
    /// The message keys of topics that are being compacted.
    pub topic_compaction: usize,
    /// Uploads, read-ahead and the cache of tiered storage; see [`Budget::with_tiered_storage`].
    pub tiered_storage: usize,
    /// The state that clients make a broker keep. It comes from the remainder.
    pub clients: usize,
    /// Open topics, and the records of evicted ones. It comes from the remainder, and any excess from the entry cache.
    pub topics: usize,
    /// A broker's copy of the metadata of its cluster. It comes from the remainder.
    pub metadata_view: usize,
    /// What sessions and retained messages may take on top of the limit; see [`default_sessions`].
    pub sessions: Option<usize>,
}

/// The default of `--memory-limit` on a machine of medium or unknown size.
pub const BASE_LIMIT: ByteSize = ByteSize(512 << 20);

/// The bounds of the default. A node does not start with less, and caches gain little from more.
const SMALLEST_DEFAULT: ByteSize = ByteSize(128 << 20);
const LARGEST_DEFAULT: ByteSize = ByteSize(8 << 30);

/// The smallest limit at which every share can still hold the largest message.
const SMALLEST_LIMIT: ByteSize = ByteSize(64 << 20);

/// Parses the value of `--memory-limit` and rejects a limit that is too small.
pub fn parse_limit(text: &str) -> Result<ByteSize, SizeError> {
    let limit = text.parse()?;
    if limit < SMALLEST_LIMIT {
        return Err(SizeError::LimitTooSmall);
    }
    Ok(limit)
}

/// Returns the default of `--memory-limit` for the memory of a machine or cgroup. A server cannot know what else runs
/// there, so it takes only an eighth of a large one.
pub fn default_limit(machine: Option<ByteSize>) -> ByteSize {
    let Some(ByteSize(machine)) = machine else { return BASE_LIMIT };
    let bytes = (machine / 4 * 3).min(BASE_LIMIT.0).max(machine / 8);
    ByteSize(bytes >> 20 << 20).clamp(SMALLEST_DEFAULT, LARGEST_DEFAULT)
}

/// Returns [`Budget::sessions`] if `--memory-limit` is not given. The number of sessions is the user's to choose, so
/// they get half of what the machine has beyond [`BASE_LIMIT`], if this is more than that limit has for them.
pub fn default_sessions(machine: Option<ByteSize>) -> Option<usize> {
    let spare = machine?.0.saturating_sub(BASE_LIMIT.0) / 2;
    usize::try_from(spare).ok().filter(|_| spare > BASE_LIMIT.0 / 4)
}

impl Budget {
    /// Divides `limit`, which must be at least [`SMALLEST_LIMIT`], into shares.
    pub fn divide(limit: ByteSize) -> Self {
        // Part of the limit is reserved for memory that no share counts. Measured: 17 MB for the process (12 MB of it
        // code pages) and 15 MB for 1000 topics with one producer each. The rest of the reserve is for the commit that
        // is being written.
        let counted = (limit.0 - (limit.0 / 4).max(52 << 20).min(limit.0 / 2)) as usize;
        Self {
            entry_cache: counted / 4,
            recent_blocks: counted / 16,
            read_cache: counted / 16,
            reads: counted / 8,
            publish_buffer: counted / 4,
            outbound_buffer: counted / 16 * 3,
            index_cache: counted / 32,
            compaction: counted / 32,
            topic_compaction: counted / 16,
            tiered_storage: 0,
            clients: counted / 4 / 3 * 4,
            topics: limit.0 as usize / 8,
            metadata_view: (limit.0 as usize / 16).max(8 << 20),
            sessions: None,
        }
    }

    /// Sizes the shares of storage for another limit. They should not grow just because the machine is large: the log's
    /// caches stay full while the server is idle, and a longer queue before the same disk turns back-pressure into
    /// timeouts.
    #[must_use]
    pub fn with_storage_of(self, limit: ByteSize) -> Self {
        let Self { recent_blocks, publish_buffer, index_cache, compaction, .. } = Self::divide(limit);
        Self { recent_blocks, publish_buffer, index_cache, compaction, ..self }
    }

    /// Gives half of the entry cache to tiered storage.
    #[must_use]
    pub fn with_tiered_storage(self) -> Self {
        let half = self.entry_cache / 2;
        Self { entry_cache: half, recent_blocks: self.recent_blocks / 2, tiered_storage: half, ..self }
    }

    /// Returns the part of [`Budget::reads`] in which the server's own bookie keeps what the readers of interleaved topics share.
    pub fn shared_reads(&self) -> usize {
        self.reads / 3
    }

    /// Returns the rest of [`Budget::reads`], for the reads from the server's own bookie.
    pub fn local_reads(&self) -> usize {
        self.reads - self.shared_reads()
    }

    /// Returns the most memory that is kept for the buffers of backlogs, which is that of the shares that they count for.
    pub fn pooled_buffers(&self) -> usize {
        self.reads + self.read_cache
    }

    /// Returns the bytes that all WebSocket sessions share for large messages. They come from the remainder, so that a
    /// server without WebSockets gives up nothing for them.
    pub fn web_sockets(&self) -> usize {
        self.reads
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_and_print() {
        for (text, bytes, printed) in [
            ("512MB", 512 << 20, "512MB"),
            ("1g", 1 << 30, "1GB"),
            ("65536", 65536, "65536B"),
            ("3 KiB", 3072, "3072B"),
        ] {
            let size: ByteSize = text.parse().unwrap();
            assert_eq!((size.0, size.to_string().as_str()), (bytes, printed));
        }
        for wrong in ["", "MB", "12 parsecs", "99999999999G", "-1"] {
            assert!(wrong.parse::<ByteSize>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn sessions_get_more_than_the_default_limit_only_on_a_machine_that_has_it() {
        for (machine_mb, sessions_mb) in [(None, None), (Some(256), None), (Some(768), None), (Some(2048), Some(768))] {
            let sessions = default_sessions(machine_mb.map(|mb: u64| ByteSize(mb << 20)));
            assert_eq!(sessions.map(|bytes| bytes >> 20), sessions_mb);
        }
    }

    #[test]
    fn the_default_limit_follows_the_machine() {
        assert_eq!(default_limit(None), BASE_LIMIT);
        for (machine, limit) in [
            ("100M", "128MB"),
            ("256M", "192MB"),
            ("512M", "384MB"),
            ("683M", "512MB"),
            ("4G", "512MB"),
            ("15999M", "1999MB"),
            ("64G", "8GB"),
            ("1024G", "8GB"),
        ] {
            assert_eq!(default_limit(machine.parse().ok()), limit.parse().unwrap(), "{machine}");
        }
    }

    #[test]
    fn the_shares_of_storage_can_stay_small() {
        let budget = Budget::divide(LARGEST_DEFAULT).with_storage_of(BASE_LIMIT);
        let of_storage = [budget.recent_blocks, budget.publish_buffer, budget.index_cache, budget.compaction];
        assert_eq!(of_storage.map(|bytes| bytes >> 20), [24, 96, 12, 12]);
        assert_eq!(
            [budget.entry_cache, budget.topic_compaction, budget.clients].map(|bytes| bytes >> 20),
            [1536, 384, 2048]
        );
    }

    #[test]
    fn parts_stay_below_the_limit() {
        for mb in [64u64, 128, 512, 16384] {
            let budget = Budget::divide(ByteSize(mb << 20)).with_tiered_storage();
            let sum = budget.entry_cache
                + budget.tiered_storage
                + budget.read_cache
                + budget.reads
                + budget.publish_buffer
                + budget.outbound_buffer
                + budget.index_cache
                + budget.compaction
                + budget.topic_compaction;
            assert!(sum as u64 <= (mb << 20) * 3 / 4, "{mb} MB: {budget:?}");
        }
    }
}
