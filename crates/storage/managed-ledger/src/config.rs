//! Typed settings of managed ledgers. Each field's documentation gives Pulsar's key and default.

use std::time::Duration;

use ledger::Quorums;
use ledger::placement::Groups;

use crate::formats::NodeCompression;
use crate::offload::OffloadConfig;

/// Settings for ledger rollover, retention and cursor persistence. All managed ledgers of a namespace share one value;
/// the broker passes a modified copy where policies override it.
#[derive(Clone, Debug, PartialEq)]
pub struct ManagedLedgerConfig {
    /// Ensemble size and quorums of new ledgers, including cursor ledgers (`PersistencePolicies`). `None` uses the
    /// defaults of the process (`managedLedgerDefaultEnsembleSize` and related keys).
    pub quorums: Option<Quorums>,
    /// The bookie affinity groups on which new ledgers are placed. `None` uses the default of the process.
    pub groups: Option<Groups>,
    /// Number of entries at which a ledger is full (`managedLedgerMaxEntriesPerLedger`, default 50 000).
    pub max_entries_per_ledger: u64,
    /// Size in bytes at which a ledger is full (`managedLedgerMaxSizePerLedgerMbytes`, default 2048 MB).
    pub max_bytes_per_ledger: u64,
    /// Minimum age of a ledger before rollover (`managedLedgerMinLedgerRolloverTimeMinutes`, default 10). With zero, a
    /// full ledger rolls over at once.
    pub min_rollover_time: Duration,
    /// Age at which a ledger is rolled over (`managedLedgerMaxLedgerRolloverTimeMinutes`, default 240). With zero, age
    /// alone never causes a rollover.
    pub max_rollover_time: Duration,
    /// Limits at which a ledger is rolled over before the minimum age too. Specific to Hulse.
    pub early_rollover: Option<EarlyRollover>,
    /// Retention of consumed ledgers: `defaultRetentionTimeInMinutes`, `defaultRetentionSizeInMB`.
    pub retention: Retention,
    /// Which cursors have their remainders carried aside. Specific to Hulse.
    pub carrying: Carrying,
    /// Tiered storage.
    pub offload: OffloadConfig,
    /// How the list of ledgers is stored.
    pub list: ListConfig,
    /// Compression of the nodes of cursors (`managedCursorInfoCompressionType`, default none).
    pub cursor_compression: NodeCompression,
    /// Minimum time between two writes of a cursor for acknowledgements that need no receipt
    /// (`managedLedgerDefaultMarkDeleteRateLimit`, default 1 per second).
    pub lazy_cursor_interval: Duration,
    /// Number of entries at which a cursor ledger is rolled over (`managedLedgerCursorMaxEntriesPerLedger`, default
    /// 50,000).
    pub max_entries_per_cursor_ledger: u64,
    /// Size in bytes at which a cursor ledger is rolled over, on top of a multiple of the size of the cursor's state.
    /// Each entry is large if the cursor has many acknowledgement holes.
    pub max_cursor_ledger_bytes: u64,
    /// Age at which a cursor ledger is rolled over (`managedLedgerCursorRolloverTimeInSeconds`, default 14 400).
    pub cursor_rollover_time: Duration,
    /// Maximum number of acknowledged ranges in a cursor's metadata node
    /// (`managedLedgerMaxUnackedRangesToPersistInMetadataStore`, default 1000). With more, the state of a closed cursor
    /// stays in its ledger.
    pub max_ranges_in_metadata: usize,
    /// How often an idle topic sends an explicit LAC for readers of its ledgers in other processes
    /// (`bookkeeperExplicitLacIntervalInMills`). With `None` it never does, and those readers learn of an entry only
    /// with the next one.
    pub explicit_lac_interval: Option<Duration>,
    /// Whether readers skip entries that are lost (`autoSkipNonRecoverableData`, default off); see
    /// [`ManagedLedger::skip_lost`](crate::ManagedLedger::skip_lost).
    pub skips_lost_entries: bool,
    /// Maximum number of ranges, and of partly acknowledged batches, in one entry of a cursor ledger
    /// (`managedLedgerMaxUnackedRangesToPersist`, default 10 000). A Pulsar broker that takes over the topic sees only
    /// that many; Hulse recovers all of them.
    pub max_ranges_per_cursor_entry: usize,
    /// Whether every entry of a cursor ledger holds the state that a Pulsar broker would take over after a crash. Without
    /// it, only the changes of a large state are written. Specific to Hulse.
    pub repeats_cursor_state: bool,
    /// Maximum bytes of one read from a bookie. Specific to Hulse.
    pub read_bytes: usize,
    /// Whether entries are prefixed with broker entry metadata (timestamp and index). It is off for logs whose entries
    /// are not messages and whose readers expect no prefix. Specific to Hulse.
    pub adds_entry_metadata: bool,
    /// The most messages that the caller puts into one entry. The index skips this many values for each lost entry at
    /// the end of the log. With `None` the index is only a count, and may repeat values after a loss. Specific to Hulse.
    pub max_messages_per_entry: Option<u32>,
    /// Nothing is trimmed while the cursor of this name does not exist. Specific to Hulse.
    pub required_cursor: Option<&'static str>,
    /// If this is not 0, a message is confirmed when its ack quorum holds it in memory, and a power loss of all bookies can
    /// take those of this many milliseconds. Specific to Hulse.
    pub write_cache_ms: u32,
    /// Whether the log is written while the disks are full, into their [reserve](ledger::reserve). Specific to Hulse.
    pub uses_reserve: bool,
}

impl Default for ManagedLedgerConfig {
    fn default() -> Self {
        ManagedLedgerConfig {
            quorums: None,
            groups: None,
            max_entries_per_ledger: 50_000,
            max_bytes_per_ledger: 2048 << 20,
            min_rollover_time: Duration::from_secs(10 * 60),
            max_rollover_time: Duration::from_secs(240 * 60),
            early_rollover: None,
            retention: Retention::default(),
            carrying: Carrying::OnRequest,
            offload: OffloadConfig::default(),
            list: ListConfig::default(),
            cursor_compression: NodeCompression::default(),
            lazy_cursor_interval: Duration::from_secs(1),
            max_cursor_ledger_bytes: 256 << 20,
            max_entries_per_cursor_ledger: 50_000,
            cursor_rollover_time: Duration::from_secs(14_400),
            max_ranges_in_metadata: 1000,
            explicit_lac_interval: None,
            skips_lost_entries: false,
            max_ranges_per_cursor_entry: 10_000,
            repeats_cursor_state: true,
            read_bytes: 1 << 20,
            adds_entry_metadata: true,
            max_messages_per_entry: None,
            required_cursor: None,
            write_cache_ms: 0,
            uses_reserve: false,
        }
    }
}

impl ManagedLedgerConfig {
    /// A log whose entries are not messages is always synced.
    pub(crate) fn wants_write_cache(&self) -> bool {
        self.write_cache_ms > 0 && self.adds_entry_metadata
    }

    /// Converts a rate limit to a [`Self::lazy_cursor_interval`]. As in Pulsar, 0 or less means no limit.
    #[must_use]
    pub fn interval_of_rate(writes_per_second: f64) -> Duration {
        if writes_per_second > 0.0 {
            Duration::try_from_secs_f64(1.0 / writes_per_second).unwrap_or(Duration::MAX)
        } else {
            Duration::ZERO
        }
    }
}

/// Says for which cursors a ledger is replaced by its [remainder](crate::remainder).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrying {
    Never,
    /// For those of a work queue, and those that [allow it](crate::ManagedLedger::allow_gaps_of). Every other cursor
    /// keeps all ledgers from its mark-delete position on.
    OnRequest,
    Always,
}

/// Settings of [`stored_list`](crate::stored_list).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListConfig {
    /// Compression of a list that is one node (`managedLedgerInfoCompressionType`, default none).
    pub compression: NodeCompression,
    /// Size above which the list is paged even if the store would accept it (`managedLedgerInfoMaxSizeInBytes`).
    pub max_node_bytes: Option<u32>,
}

/// Converts the numbers of a persistence policy to quorums. Returns `None` if they are not valid for a ledger.
#[must_use]
pub fn quorums_of_policy(ensemble: i32, write_quorum: i32, ack_quorum: i32) -> Option<Quorums> {
    let [ensemble, write, ack] = [ensemble, write_quorum, ack_quorum].map(|count| u32::try_from(count).unwrap_or(0));
    Quorums::new(ensemble, write, ack)
}

/// The size and the age at which the ledgers of one topic are rolled over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlyRollover {
    pub bytes: u64,
    pub age: Duration,
}

/// The retention policy for consumed ledgers. The default deletes them as soon as they are consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub time: RetentionTime,
    pub size: RetentionSize,
}

impl Default for Retention {
    fn default() -> Self {
        Retention { time: RetentionTime::For(Duration::ZERO), size: RetentionSize::Bytes(0) }
    }
}

/// Retention limit on the time since a ledger was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionTime {
    /// Ledgers are never deleted because of their age (-1 in a policy).
    Unlimited,
    /// A consumed ledger older than this may be deleted.
    For(Duration),
}

/// Retention limit on the total size of the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionSize {
    /// Ledgers are never deleted because of the topic's size (-1 in a policy).
    Unlimited,
    /// Consumed ledgers may be deleted as long as the topic keeps at least this many bytes.
    Bytes(u64),
}

impl Retention {
    /// Whether ledgers are deleted as soon as they are consumed and closed.
    pub(crate) fn keeps_nothing(self) -> bool {
        self.time == RetentionTime::For(Duration::ZERO) || self.size == RetentionSize::Bytes(0)
    }

    /// Converts the numbers of a retention policy, in which a negative value means unlimited.
    #[must_use]
    pub fn from_policy(retention_time_minutes: i64, retention_size_mb: i64) -> Retention {
        let time = match u64::try_from(retention_time_minutes) {
            Ok(minutes) => RetentionTime::For(Duration::from_secs(minutes.saturating_mul(60))),
            Err(_) => RetentionTime::Unlimited,
        };
        let size = match u64::try_from(retention_size_mb) {
            Ok(mb) => RetentionSize::Bytes(mb.saturating_mul(1 << 20)),
            Err(_) => RetentionSize::Unlimited,
        };
        Retention { time, size }
    }
}
