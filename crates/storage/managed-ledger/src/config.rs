//! The settings of managed ledgers, typed. The original's keys and defaults are in each field's doc.

use std::time::Duration;

use ledger::Quorums;
use ledger::placement::Groups;

/// When ledgers roll over, what is retained, how cursors are written. Shared by all managed ledgers of a namespace;
/// the broker hands over an overridden copy where policies say so.
#[derive(Clone, Debug, PartialEq)]
pub struct ManagedLedgerConfig {
    /// On how many bookies new ledgers lie, those of cursors included (`PersistencePolicies`). `None`: as all of this process
    /// (`managedLedgerDefaultEnsembleSize` and its like).
    pub quorums: Option<Quorums>,
    /// On which bookies they lie (the bookie affinity group). `None`: as all of this process.
    pub groups: Option<Groups>,
    /// `managedLedgerMaxEntriesPerLedger`, 50 000.
    pub max_entries_per_ledger: u64,
    /// `managedLedgerMaxSizePerLedgerMbytes`, 2048 MB. In bytes.
    pub max_bytes_per_ledger: u64,
    /// `managedLedgerMinLedgerRolloverTimeMinutes`, 10. Zero: a full ledger rolls at once.
    pub min_rollover_time: Duration,
    /// `managedLedgerMaxLedgerRolloverTimeMinutes`, 240. Zero: age alone never rolls a ledger.
    pub max_rollover_time: Duration,
    /// Retention of consumed ledgers: `defaultRetentionTimeInMinutes`, `defaultRetentionSizeInMB`.
    pub retention: Retention,
    /// `managedLedgerDefaultMarkDeleteRateLimit`, 1 per second. The shortest time between two writes of a cursor for
    /// acknowledgements without a receipt.
    pub lazy_cursor_interval: Duration,
    /// `managedLedgerCursorMaxEntriesPerLedger`, 50 000.
    pub max_entries_per_cursor_ledger: u64,
    /// Its bytes, beside a few times those of the cursor's state. With many holes each entry is large.
    pub max_cursor_ledger_bytes: u64,
    /// `managedLedgerCursorRolloverTimeInSeconds`, 14 400 s.
    pub cursor_rollover_time: Duration,
    /// `managedLedgerMaxUnackedRangesToPersistInMetadataStore`, 1000. Above it a closed cursor stays in its ledger.
    pub max_ranges_in_metadata: usize,
    /// `bookkeeperExplicitLacIntervalInMills`: how often a topic to which nothing is added tells readers of its ledgers elsewhere what is
    /// confirmed. `None`: never; they hear of an entry with the next one.
    pub explicit_lac_interval: Option<Duration>,
    /// `autoSkipNonRecoverableData`, off. Whether readers go on behind entries that are lost; see
    /// [`ManagedLedger::skip_lost`](crate::ManagedLedger::skip_lost).
    pub skips_lost_entries: bool,
    /// `managedLedgerMaxUnackedRangesToPersist`, 10 000: the most ranges, and the most partly acknowledged batches, in one entry of a cursor
    /// ledger. A broker of the original that takes over knows no more; our own go on with all there are.
    pub max_ranges_per_cursor_entry: usize,
    /// Ours: bytes one read from a bookie may bring.
    pub read_bytes: usize,
    /// Ours: whether entries get a time and an index. Not where they are no messages, and readers expect nothing before them.
    pub adds_entry_metadata: bool,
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
            retention: Retention::default(),
            lazy_cursor_interval: Duration::from_secs(1),
            max_cursor_ledger_bytes: 256 << 20,
            max_entries_per_cursor_ledger: 50_000,
            cursor_rollover_time: Duration::from_secs(14_400),
            max_ranges_in_metadata: 1000,
            explicit_lac_interval: None,
            skips_lost_entries: false,
            max_ranges_per_cursor_entry: 10_000,
            read_bytes: 1 << 20,
            adds_entry_metadata: true,
        }
    }
}

impl ManagedLedgerConfig {
    /// The [`Self::lazy_cursor_interval`] for so many writes a second; 0 and less are no limit, as in the original.
    #[must_use]
    pub fn interval_of_rate(writes_per_second: f64) -> Duration {
        if writes_per_second > 0.0 {
            Duration::try_from_secs_f64(1.0 / writes_per_second).unwrap_or(Duration::MAX)
        } else {
            Duration::ZERO
        }
    }
}

/// The numbers of a persistence policy; `None` if no ledger can have them.
#[must_use]
pub fn quorums_of_policy(ensemble: i32, write_quorum: i32, ack_quorum: i32) -> Option<Quorums> {
    let [ensemble, write, ack] = [ensemble, write_quorum, ack_quorum].map(|count| u32::try_from(count).unwrap_or(0));
    Quorums::new(ensemble, write, ack)
}

/// What is kept of consumed ledgers. The default deletes on consumption.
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

/// Limit of age since a ledger was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionTime {
    /// -1: age never deletes.
    Unlimited,
    /// A ledger older than this may go.
    For(Duration),
}

/// Limit of the topic's total size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionSize {
    /// -1: size never deletes.
    Unlimited,
    /// Ledgers may go for as long as the topic stays at or above this.
    Bytes(u64),
}

impl Retention {
    /// From the numbers of a retention policy: negative means unlimited.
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
