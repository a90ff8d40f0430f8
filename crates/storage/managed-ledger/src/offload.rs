//! What a managed ledger knows of tiered storage: its settings, and the [`TieredStorage`] trait behind which the object
//! stores are. The state machine that offloads ledgers is in `managed_ledger::offloading`.

pub(crate) mod deletions;
pub mod known_stores;
pub(crate) mod work;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::LedgerId;
use copy_status::CopyStatus;
use ledger::Ledgers;

use crate::formats::{KeyValue, LedgerInfo, OffloadContext};
use crate::source::LedgerSource;
use crate::task::Context;

/// The stores to which a process offloads ledgers. The futures need no particular runtime.
#[async_trait]
pub trait TieredStorage: Send + Sync {
    /// Makes every later write depend on the status, and on who owns its store. `cluster` tells this cluster and its
    /// copies from others that use the same store. Only the first call counts.
    fn guard_writes(&self, _status: &CopyStatus, _cluster: &[u8]) {}

    /// Fails while this server is a copy of another one, and so writes to no store.
    fn check_original(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Chooses the unique name and the place of a new copy. Nothing is written yet.
    fn plan(&self, store: &StoreSettings) -> Result<OffloadContext, StorageError>;

    /// Copies a closed ledger from its bookies. It may be repeated after a failure. On success the copy is durable.
    async fn upload(
        &self,
        copy: OffloadedLedger,
        bookies: Arc<Ledgers>,
        transfer: Arc<Transfer>,
    ) -> Result<(), StorageError>;

    /// Reads entries of a copy from the store itself, not from a cache, and checks them.
    async fn verify(&self, copy: OffloadedLedger, what: Verification) -> Result<(), StorageError>;

    /// Returns the source of the entries of a complete copy.
    fn open(&self, copy: OffloadedLedger) -> Box<dyn LedgerSource>;

    /// Whether a read from the store of this copy has failed recently.
    fn is_failing(&self, copy: &OffloadedLedger) -> bool;

    /// Whether the store may still carry out a request of the copy's upload, which its sender has given up or has not
    /// survived. While this is so, removing the copy has to be repeated. The time counts from the first call.
    fn may_reappear(&self, copy: &OffloadedLedger) -> bool;

    /// Removes the objects and the unfinished uploads of a copy. Idempotent.
    async fn remove(&self, copy: OffloadedLedger) -> Result<(), StorageError>;

    /// Calls [`finish_deletions`](crate::finish_deletions) in the background: soon, and again until none is left.
    fn retry_deletions(&self, context: &Context);

    /// Ends what [`Self::retry_deletions`] has started, before its stores are closed. The deletions stay recorded.
    async fn stop_deletions(&self);

    /// Checks that the settings are allowed, and that objects can be written, read and deleted with them.
    async fn check(&self, store: &StoreSettings) -> Result<(), StorageError>;

    /// Lists the objects and unfinished uploads of ledgers in a store, whichever topic they belong to. The store is
    /// that of `like`, or else the one that the settings name.
    async fn list(
        &self,
        store: &StoreSettings,
        like: Option<&OffloadContext>,
    ) -> Result<Vec<StoredObject>, StorageError>;

    /// Returns what a copy says about itself, or `None` if its index is missing or corrupt. The index is written last.
    async fn summary(&self, copy: &OffloadedLedger) -> Result<Option<CopySummary>, StorageError>;
}

/// What the index of a complete copy says.
#[derive(Clone, Debug, Default)]
pub struct CopySummary {
    pub managed_ledger: Option<String>,
    pub entries: u64,
    /// The size of all entries.
    pub bytes: u64,
    pub is_from_hulse: bool,
}

impl CopySummary {
    /// Returns what a managed ledger lists if it has only this copy of a ledger. The time of its closing is unknown.
    #[must_use]
    pub fn to_info(&self, copy: &OffloadedLedger) -> LedgerInfo {
        let context = OffloadContext::clone(&copy.context);
        LedgerInfo {
            ledger_id: copy.ledger.0,
            entries: Some(self.entries as i64),
            size: Some(self.bytes as i64),
            timestamp: None,
            offload_context: Some(OffloadContext { complete: Some(true), bookkeeper_deleted: Some(true), ..context }),
            remainder: None,
        }
    }
}

/// When and where the ledgers of a managed ledger are offloaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffloadConfig {
    /// The bytes of closed ledgers that are not offloaded (`managedLedgerOffloadAutoTriggerSizeThresholdBytes`).
    pub threshold_bytes: Option<u64>,
    /// The time after its closing at which a ledger is offloaded (`managedLedgerOffloadThresholdInSeconds`).
    pub threshold_age: Option<Duration>,
    /// How long an offloaded ledger also stays on its bookies (`managedLedgerOffloadDeletionLagMs`); `None`: for ever.
    pub deletion_lag: Option<Duration>,
    /// Whether a ledger that is in both places is read from bookies (`managedLedgerDataReadPriority`).
    pub prefers_bookies: bool,
    pub store: StoreSettings,
}

impl Default for OffloadConfig {
    fn default() -> Self {
        OffloadConfig {
            threshold_bytes: None,
            threshold_age: None,
            deletion_lag: Some(Duration::from_secs(4 * 3600)),
            prefers_bookies: false,
            store: StoreSettings::default(),
        }
    }
}

/// The driver, bucket and credentials of a store, by name. Only a [`TieredStorage`] interprets them. Cheap to clone.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoreSettings(pub Option<Arc<BTreeMap<String, String>>>);

impl StoreSettings {
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.as_ref()?.get(name).map(String::as_str)
    }

    /// Whether the settings name a store at all.
    #[must_use]
    pub fn has_driver(&self) -> bool {
        self.get("driver").is_some()
    }

    pub(crate) fn to_pairs(&self) -> Vec<KeyValue> {
        let pairs = self.0.iter().flat_map(|settings| settings.iter());
        pairs.map(|(key, value)| KeyValue { key: key.clone(), value: value.clone() }).collect()
    }
}

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for StoreSettings {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        Self(Some(Arc::new(pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect())))
    }
}

/// Shows no values, because some are secrets.
impl fmt::Debug for StoreSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.iter().flat_map(|settings| settings.keys())).finish()
    }
}

/// One copy of a ledger in tiered storage, complete or not.
#[derive(Clone, Debug)]
pub struct OffloadedLedger {
    pub managed_ledger: Arc<str>,
    pub ledger: LedgerId,
    /// The name and the place of the copy.
    pub context: Arc<OffloadContext>,
    /// The current settings of the topic, which supply the credentials.
    pub store: StoreSettings,
}

/// What [`TieredStorage::verify`] checks.
#[derive(Clone)]
pub struct Verification {
    /// The number of entries that the copy must have.
    pub entries: u64,
    /// The ids of the entries to read.
    pub range: Range<u64>,
    /// The bookies whose entries must be the same, as far as they still have them.
    pub bookies: Option<Arc<Ledgers>>,
    /// Whether this is the offloader's check, which shares the limits of uploads, rather than an operator's.
    pub is_background: bool,
    pub transfer: Arc<Transfer>,
}

/// An object or an unfinished upload in a store.
#[derive(Clone, Debug)]
pub struct StoredObject {
    pub name: String,
    /// The object's URL, such as `s3://bucket/name`.
    pub url: String,
    pub ledger: LedgerId,
    /// The name and the place of the copy that the object is part of.
    pub context: Arc<OffloadContext>,
    pub bytes: u64,
    /// When the object was written, in Unix milliseconds; 0 if that is unknown.
    pub modified_ms: u64,
    pub is_unfinished: bool,
}

/// The progress of an upload or a verification, and the means to cancel it.
#[derive(Debug, Default)]
pub struct Transfer {
    bytes: AtomicU64,
    is_cancelled: AtomicBool,
}

impl Transfer {
    /// Counts the bytes of entries that were transferred.
    pub fn advance(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// Why an operation on tiered storage failed. The message names the object, and contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct StorageError {
    pub kind: StorageErrorKind,
    pub message: String,
}

/// What a [`StorageError`] says about a later attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageErrorKind {
    /// The store or the bookies did not do what was asked. A later attempt may succeed.
    Unavailable,
    /// The settings are invalid or not allowed.
    Settings,
    /// An object is missing, truncated or corrupt.
    Damaged,
    /// The ledger cannot be uploaded, because its bookies have lost entries.
    SourceLost,
}

impl StorageError {
    pub fn new(kind: StorageErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StorageErrorKind::Unavailable, message)
    }
}

/// The driver property that marks the copies made by Hulse. Pulsar ignores it.
pub(crate) const WRITTEN_BY: &str = "hulse.version";

impl OffloadContext {
    /// Whether tiered storage has a complete copy of the ledger.
    #[must_use]
    pub fn is_offloaded(&self) -> bool {
        self.complete() || self.bookkeeper_deleted()
    }

    /// The UUID in the names of the copy's objects.
    #[must_use]
    pub fn uuid(&self) -> Option<u128> {
        Some(u128::from(self.uid_msb? as u64) << 64 | u128::from(self.uid_lsb? as u64))
    }

    /// The UUID in its usual text form.
    #[must_use]
    pub fn uuid_text(&self) -> Option<String> {
        let hex = format!("{:032x}", self.uuid()?);
        Some([&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
    }

    /// Returns a property of the driver that made the copy, unless it is empty.
    #[must_use]
    pub fn driver_property(&self, key: &str) -> Option<&str> {
        let found = self.driver_metadata.as_ref()?.properties.iter().find(|property| property.key == key);
        found.map(|property| property.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Describes the format of the copy if it is one that Hulse can neither read nor delete.
    pub(crate) fn unsupported_format(&self) -> Option<&'static str> {
        if self.driver_metadata.as_ref().is_some_and(|driver| driver.name.eq_ignore_ascii_case("filesystem")) {
            return Some("a Hadoop MapFile of Pulsar's `filesystem` driver");
        }
        (!self.offload_segment.is_empty()).then_some("a segment of Pulsar's streaming offloader")
    }

    /// Whether the context names objects that can be removed.
    #[must_use]
    pub fn names_objects(&self) -> bool {
        self.uuid().is_some()
            && (self.driver_metadata.is_some() || self.is_offloaded())
            && self.unsupported_format().is_none()
    }
}
