//! [`Ledgers`]: creating, opening, closing, deleting and listing ledgers.
//!
//! A *segment* is a range of a ledger's entries that share one ensemble of bookies. The LAC (last add confirmed) is the
//! highest entry id that the writer has confirmed.

pub(crate) mod abandoned;
mod following;
pub(crate) mod given_up;
mod ids;
pub(crate) mod narrowing;
mod reading;
mod repairing;
mod replicas;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bookkeeper_proto::id_counter::IdCounter;
use bookkeeper_proto::label::LabelKey;
use bookkeeper_proto::layout::ID_GENERATOR_PREFIX;
use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{
    BookieId, DigestType, Digester, EntryId, LedgerId, LedgerMetadata, LedgerState, MasterKey, Segment,
};
use bytes::Bytes;
use cluster_version::Compatibility;
use metadata::{Expected, MetadataError, MetadataStore};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use runtime::{Cutoff, HashMap};

use self::abandoned::Abandoned;
use self::narrowing::{Narrowing, set_wanted_replicas, wanted_replicas};
pub use self::repairing::{OnDamage, ReplicaCheck};
pub use self::replicas::Speculation;
use crate::bookies::{Bookies, FixedBookies, NotEnoughBookies};
use crate::placement::Groups;
use crate::{
    BookieAccess, EnsembleSlots, LedgerError, LedgerWriter, OnFailure, Quorums, list, recover, reserve, write_cache,
};

/// Maximum attempts of a contended compare-and-set. Every lost attempt means that another client made progress, so this
/// is plenty.
pub(crate) const MAX_TRIES: usize = 32;

/// Maximum number of ledgers whose [`Layout`] is cached, at about 200 bytes each.
const MAX_CACHED_LAYOUTS: usize = 16_384;

/// Settings for creating and reading ledgers.
#[derive(Clone, Debug)]
pub struct LedgersConfig {
    pub quorums: Quorums,
    pub digest: DigestType,
    pub password: Bytes,
    pub verify: Verify,
    /// Replace a failed bookie only when an entry cannot reach its ack quorum without that bookie.
    pub delays_ensemble_changes: bool,
    /// How long adds wait for a bookie that a ledger cannot do without and that no other can replace. Waiting needs a
    /// tokio runtime.
    pub bookie_wait: Duration,
    /// If too few bookies are available for a new ledger, give it a smaller ensemble, down to its write quorum.
    pub opportunistic_striping: bool,
    pub narrowing: Narrowing,
    /// Send all reads of a ledger to the same bookie as long as it answers, so that its read-ahead is effective.
    /// Applies only to ledgers in which every bookie holds all entries.
    pub sticky_reads: bool,
    /// Speculative reads, which need a tokio runtime. With `None`, a reader waits for a slow bookie.
    pub speculation: Option<Speculation>,
}

/// How an entry is verified before a reader gets it. Its ledger id and entry id are always checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verify {
    /// Also verify the digest. Use this for bytes from the network, or from a bookie that does not verify what it reads
    /// from disk.
    Digest,
    /// Check only the ids. Use this for a bookie in this process, which has verified its record checksum over the same
    /// bytes.
    Identity,
}

/// The defaults are quorums of 1/1/1, CRC-32C, an empty password, digest verification, immediate replacement of failed
/// bookies, no waiting for them, no opportunistic striping, and neither sticky nor speculative reads.
impl Default for LedgersConfig {
    fn default() -> Self {
        LedgersConfig {
            quorums: Quorums::new(1, 1, 1).expect("1/1/1 is valid"),
            digest: DigestType::Crc32c,
            password: Bytes::new(),
            verify: Verify::Digest,
            delays_ensemble_changes: false,
            bookie_wait: Duration::ZERO,
            opportunistic_striping: false,
            narrowing: Narrowing::Never,
            sticky_reads: false,
            speculation: None,
        }
    }
}

/// The entry point for operations on the ledgers of a cluster.
pub struct Ledgers {
    store: Arc<dyn MetadataStore>,
    bookies: Arc<dyn Bookies>,
    config: LedgersConfig,
    /// Generates the creator token in each new ledger's metadata, by which this client recognizes its own write after
    /// an unknown outcome.
    token_rng: Mutex<StdRng>,
    layouts: Mutex<HashMap<LedgerId, Arc<Layout>>>,
    /// The replacements, with their positions, that a ledger's metadata may name after writes with an unknown outcome.
    pub(crate) unsettled_ensembles: Mutex<HashMap<LedgerId, BTreeSet<(usize, BookieId)>>>,
    /// Set by [`Self::allow_overlap`].
    may_overlap: AtomicBool,
    compatibility: Arc<Compatibility>,
    /// The number of fenced writers, and the ledgers of the latest, so that a repeated report does not count.
    fenced_writers: Mutex<(u64, BTreeSet<LedgerId>)>,
    /// Set by [`Self::stop_waiting`].
    is_stopping: AtomicBool,
    /// The latest counter from which this client has taken a ledger id.
    id_counter: Mutex<Option<IdCounter>>,
    /// Allocated and unused ledger ids; see [`Self::reserve_ids`].
    reserved_ids: Mutex<BTreeSet<LedgerId>>,
    abandoned: Abandoned,
    /// Whether a ledger has been denied its write cache, which is logged once.
    has_denied_cache: AtomicBool,
    label_key: Option<Arc<LabelKey>>,
}

/// A newly created ledger: its only writer, and access to its bookies.
pub struct NewLedger {
    pub writer: LedgerWriter,
    pub slots: EnsembleSlots,
}

/// The state of a ledger at the time it was opened.
#[derive(Clone, Debug)]
pub struct LedgerHandle {
    pub ledger: LedgerId,
    pub metadata: LedgerMetadata,
    /// The last entry that may be read: the end of a closed ledger, or the LAC of an open one.
    pub last_confirmed: EntryId,
}

/// Which bookies store a ledger's entries, and how the entries are verified.
pub(crate) struct Layout {
    pub(crate) quorums: Quorums,
    pub(crate) segments: Vec<Segment>,
    pub(crate) digester: Digester,
    pub(crate) groups: Option<Box<Groups>>,
    given_up: Option<Box<bookkeeper_proto::wire::Availability>>,
    /// The position, modulo the ensemble size, of the bookie that sticky reads ask first: the one that answered last.
    /// The initial value differs between ledgers.
    sticky_read_position: AtomicI64,
    /// Whether this client has created the ledger.
    is_own: AtomicBool,
    /// See [`reading::tenant_of`].
    tenant: u8,
    /// Whether a confirmed entry may still be on its way to the disks.
    has_write_cache: bool,
}

/// Ledger metadata with the version that a compare-and-set needs.
pub(crate) struct Versioned {
    pub(crate) metadata: LedgerMetadata,
    version: i64,
    unknown: Vec<u8>,
}

/// A ledger that is about to be created.
struct LedgerDraft {
    quorums: Quorums,
    ensemble: Vec<(BookieId, Arc<dyn BookieAccess>)>,
    metadata: LedgerMetadata,
    uses_reserve: bool,
}

/// The owner of a ledger id after an attempt to create the ledger.
enum Claim {
    Ours,
    Theirs,
    /// The ledger does not exist, but this client's write may still take effect.
    Unknown(MetadataError),
}

/// The result of a compare-and-set on a ledger's metadata.
pub(crate) enum MetadataUpdate {
    Applied,
    /// Another client updated the metadata first, or the outcome is unknown. The caller must read it and decide again.
    ReadAgain(MetadataError),
}

impl Ledgers {
    /// Creates a client for a fixed set of bookies. New ledgers are placed on the first bookies of the list.
    pub fn new(
        store: Arc<dyn MetadataStore>,
        bookies: Vec<(BookieId, Arc<dyn BookieAccess>)>,
        config: LedgersConfig,
        rng: StdRng,
    ) -> Ledgers {
        Ledgers::with_bookies(store, Arc::new(FixedBookies(bookies)), config, rng)
    }

    /// Creates a client for any implementation of [`Bookies`]. `rng` generates the tokens by which a creator recognizes
    /// its own ledger.
    pub fn with_bookies(
        store: Arc<dyn MetadataStore>,
        bookies: Arc<dyn Bookies>,
        config: LedgersConfig,
        rng: StdRng,
    ) -> Ledgers {
        let is_stopping = AtomicBool::new(false);
        Ledgers {
            store,
            bookies,
            config,
            token_rng: Mutex::new(rng),
            layouts: Mutex::default(),
            unsettled_ensembles: Mutex::default(),
            may_overlap: AtomicBool::new(false),
            compatibility: Arc::default(),
            fenced_writers: Mutex::default(),
            is_stopping,
            id_counter: Mutex::default(),
            reserved_ids: Mutex::default(),
            abandoned: Abandoned::default(),
            has_denied_cache: AtomicBool::new(false),
            label_key: None,
        }
    }

    /// Lets the writers of new ledgers label them; see [`EnsembleSlots::label`].
    #[must_use]
    pub fn with_label_key(self, key: LabelKey) -> Ledgers {
        Ledgers { label_key: Some(Arc::new(key)), ..self }
    }

    /// Ends all present and future waiting for bookies, so that a process that is stopping can close its ledgers.
    pub fn stop_waiting(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns what the clients that may take over a log of this one can read. The broker keeps it up to date.
    #[inline]
    pub fn compatibility(&self) -> &Arc<Compatibility> {
        &self.compatibility
    }

    /// Says whether every client that may take over a log of this one recovers two open ledgers at its end.
    pub fn allow_overlap(&self, is_allowed: bool) {
        self.may_overlap.store(is_allowed, Ordering::Relaxed);
    }

    /// Returns whether a log may use its next ledger before the current one is closed. At first it may not.
    pub fn may_overlap(&self) -> bool {
        self.may_overlap.load(Ordering::Relaxed)
    }

    /// See [`Bookies::spare_bytes`].
    pub fn spare_bytes(&self) -> Option<u64> {
        self.bookies.spare_bytes()
    }

    /// Records that another client has fenced a ledger that this one was writing.
    pub fn note_fenced_writer(&self, ledger: LedgerId) {
        let (count, ledgers) = &mut *self.fenced_writers.lock();
        *count += u64::from(ledgers.insert(ledger));
        if ledgers.len() > MAX_CACHED_LAYOUTS {
            ledgers.pop_first();
        }
    }

    /// Returns a number that rises with each [`Self::note_fenced_writer`]. Only a client that reaches the metadata store
    /// can fence a ledger.
    pub fn fenced_writers(&self) -> u64 {
        self.fenced_writers.lock().0
    }

    /// Returns when enough bookies for the default ack quorum have answered a request, or too few are registered.
    pub async fn until_bookies_answer(&self) {
        self.bookies.until_reachable(self.config.quorums.ack()).await;
    }

    /// Fails all pending and new requests to remote bookies until `work` has ended. Must not be cancelled while this
    /// client stays in use.
    pub async fn without_bookies(&self, work: impl Future<Output = ()>) {
        let cutoff = self.bookies.cutoff().cloned().unwrap_or_default();
        cutoff.set(true);
        work.await;
        cutoff.set(false);
    }

    pub(crate) fn bookie_wait(&self) -> Duration {
        if self.is_stopping.load(Ordering::Relaxed) || self.bookies.cutoff().is_some_and(Cutoff::is_set) {
            Duration::ZERO
        } else {
            self.config.bookie_wait
        }
    }

    /// Creates a ledger with the key-value pairs `custom` as its custom metadata. No bookie is contacted.
    pub async fn create(&self, custom: Vec<(String, Bytes)>) -> Result<NewLedger, LedgerError> {
        self.create_on(self.config.quorums, custom).await
    }

    /// Like [`create`](Self::create), with the given quorums. A [`Groups::to_custom_metadata`] pair in `custom`
    /// restricts the ledger to those isolation groups.
    pub async fn create_on(&self, quorums: Quorums, custom: Vec<(String, Bytes)>) -> Result<NewLedger, LedgerError> {
        self.create_after(None, quorums, custom).await
    }

    /// Like [`create_on`](Self::create_on). With `previous`, the id need only be greater than that one, so it may be one
    /// from [`reserve_ids`](Self::reserve_ids).
    pub async fn create_after(
        &self,
        previous: Option<LedgerId>,
        quorums: Quorums,
        custom: Vec<(String, Bytes)>,
    ) -> Result<NewLedger, LedgerError> {
        let draft = self.draft(quorums, self.config.digest, custom).await?;
        for _ in 0..MAX_TRIES {
            let ledger = match previous.and_then(|previous| self.take_reserved_id(previous)) {
                Some(reserved) => reserved,
                None => self.allocate_id().await?,
            };
            match self.claim(ledger, &draft.metadata).await.inspect_err(|_| self.abandon(ledger, None))? {
                Claim::Ours => return self.begin(ledger, draft),
                Claim::Theirs => {}
                Claim::Unknown(_) => self.abandon(ledger, None),
            }
        }
        Err(LedgerError::Contended { path: ID_GENERATOR_PREFIX.to_owned() })
    }

    /// Creates a ledger with an id that the caller chooses. The id must be non-negative and never used before, because
    /// bookies may still hold entries of an earlier ledger with that id. [`create`](Self::create) allocates ids below
    /// 2^31.
    ///
    /// # Errors
    /// [`LedgerError::Exists`] if the id is in use. After an unknown outcome the ledger may exist now or appear later,
    /// so choose another id.
    pub async fn create_as(&self, ledger: LedgerId, custom: Vec<(String, Bytes)>) -> Result<NewLedger, LedgerError> {
        self.create_with(ledger, None, self.config.digest, custom).await
    }

    pub(crate) async fn create_with(
        &self,
        ledger: LedgerId,
        quorums: Option<Quorums>,
        digest: DigestType,
        custom: Vec<(String, Bytes)>,
    ) -> Result<NewLedger, LedgerError> {
        let draft = self.draft(quorums.unwrap_or(self.config.quorums), digest, custom).await?;
        match self.claim(ledger, &draft.metadata).await? {
            Claim::Ours => self.begin(ledger, draft),
            Claim::Theirs => Err(LedgerError::Exists { ledger }),
            Claim::Unknown(source) => Err(LedgerError::Metadata { doing: "create", path: ledger_path(ledger), source }),
        }
    }

    /// Opens a ledger for reading and closes it, if it is not closed, at the highest entry that may have been acknowledged,
    /// after fencing its bookies.
    ///
    /// On return no earlier writer can get another add confirmed (fenced on enough bookies that no ack quorum is left).
    /// Idempotent; two recoveries may race, and the metadata version decides. Source: BookKeeper protocol, "Ledger recovery".
    /// # Errors
    /// [`LedgerError::Recovery`]: too few bookies answered to determine the end; the ledger is fenced but stays open.
    /// Retry later.
    pub async fn open_recover(&self, ledger: LedgerId) -> Result<LedgerHandle, LedgerError> {
        let (mut failed, mut written) = (None, None);
        for _ in 0..MAX_TRIES {
            let found = match written.take() {
                Some(written) => written,
                None => self.metadata_of(ledger).await?,
            };
            let layout = self.cache_layout(ledger, &found.metadata)?;
            let metadata = match found.metadata.state {
                LedgerState::Closed { last_entry, .. } => {
                    return Ok(LedgerHandle { ledger, metadata: found.metadata, last_confirmed: last_entry });
                }
                // This comes first, so that the writer can no longer change the ensemble that recovery is about to
                // query.
                LedgerState::Open => LedgerMetadata { state: LedgerState::InRecovery, ..found.metadata.clone() },
                LedgerState::InRecovery => {
                    let end = recover::find_end(self, ledger, &layout, self.key()).await?;
                    let state = LedgerState::Closed { last_entry: end.last_entry, length: end.length };
                    let mut custom = found.metadata.custom.clone();
                    if write_cache::may_have_lost_tail(self, ledger, &found.metadata, end.last_entry, self.key()).await
                    {
                        custom.push((given_up::END_UNKNOWN.to_owned(), "true".into()));
                    }
                    LedgerMetadata { state, segments: end.segments, custom, ..found.metadata.clone() }
                }
            };
            match self.replace(ledger, &found, &metadata).await? {
                MetadataUpdate::Applied => {
                    written = Some(Versioned { metadata, version: found.version + 1, unknown: found.unknown })
                }
                MetadataUpdate::ReadAgain(error) => failed = Some(error),
            }
        }
        Err(self.retries_exhausted(ledger, failed))
    }

    /// Opens a ledger for reading without disturbing its writer. Writes nothing.
    pub async fn open_read_only(&self, ledger: LedgerId) -> Result<LedgerHandle, LedgerError> {
        let Versioned { metadata, .. } = self.metadata_of(ledger).await?;
        self.cache_layout(ledger, &metadata)?;
        let last_confirmed = match metadata.state {
            LedgerState::Closed { last_entry, .. } => last_entry,
            LedgerState::Open | LedgerState::InRecovery => self.highest_lac(ledger, &metadata).await?,
        };
        Ok(LedgerHandle { ledger, metadata, last_confirmed })
    }

    /// Closes a ledger with the values of its writer's [`WriterEffect::Seal`](crate::WriterEffect). Idempotent.
    ///
    /// On return the end is durable, and entries after it will never be visible. It is safe to close a ledger that
    /// another client is recovering: that recovery has not finished, and every confirmed entry is covered by the
    /// writer's LAC.
    /// # Errors
    /// [`LedgerError::ClosedElsewhere`]: a recovery finished first and found a different end. If that end is after
    /// `last_entry`, some adds with an unknown outcome are in the ledger.
    pub async fn close(&self, ledger: LedgerId, last_entry: EntryId, length: u64) -> Result<(), LedgerError> {
        let end = LedgerState::Closed { last_entry, length };
        let mut failed = None;
        for _ in 0..MAX_TRIES {
            let found = self.metadata_of(ledger).await?;
            match found.metadata.state {
                LedgerState::Closed { .. } if found.metadata.state == end => return Ok(()),
                LedgerState::Closed { last_entry: found_last_entry, length: found_length } => {
                    let found = (found_last_entry, found_length);
                    return Err(LedgerError::ClosedElsewhere {
                        ledger,
                        last_entry,
                        length,
                        found_last_entry: found.0,
                        found_length: found.1,
                    });
                }
                LedgerState::Open | LedgerState::InRecovery => match self.set_state(ledger, &found, end).await? {
                    MetadataUpdate::Applied => return Ok(()),
                    MetadataUpdate::ReadAgain(error) => failed = Some(error),
                },
            }
        }
        Err(self.retries_exhausted(ledger, failed))
    }

    /// Deletes a ledger, whether open or closed. Idempotent: a missing ledger is not an error.
    ///
    /// On return the metadata is permanently deleted. Bookies reclaim the space during garbage collection.
    pub async fn delete(&self, ledger: LedgerId) -> Result<(), LedgerError> {
        let path = ledger_path(ledger);
        match self.store.delete(&path, Expected::Any).await {
            Ok(()) | Err(MetadataError::NotFound { .. }) => {}
            // Bookies are notified only after the metadata is certainly deleted.
            Err(source) => return Err(LedgerError::Metadata { doing: "delete", path, source }),
        }
        self.layouts.lock().remove(&ledger);
        self.unsettled_ensembles.lock().remove(&ledger);
        for (id, bookie) in self.bookies.deletion_listeners() {
            if let Err(error) = bookie.forget(ledger).await {
                // The bookie's garbage collection will still find that the ledger is no longer listed.
                tracing::warn!(%ledger, bookie = %id, %error, "cannot notify a bookie of a deleted ledger; its garbage collection will remove the entries");
            }
        }
        Ok(())
    }

    /// Lists all ledgers of the cluster in ascending order.
    ///
    /// # Errors
    /// Any failure that could make the list incomplete, because garbage collection treats absence from the list as
    /// proof of deletion. (Ledgers created after the call began may be missing.)
    pub async fn list(&self) -> Result<Vec<LedgerId>, LedgerError> {
        list::list(&*self.store).await
    }

    /// Checks whether a new ledger with these quorums could accept entries now.
    ///
    /// # Errors
    /// [`LedgerError::NotEnoughBookies`]: there are too few bookies, or too many are read-only.
    pub fn check_writable(&self, quorums: Quorums) -> Result<(), LedgerError> {
        Ok(self.bookies.check_writable(self.available_quorums(self.bookies(), None, quorums))?)
    }

    /// Reads the metadata of a ledger; `None` if the ledger does not exist.
    ///
    /// # Errors
    /// [`LedgerError::Metadata`] and [`LedgerError::BadMetadata`].
    pub async fn metadata(&self, ledger: LedgerId) -> Result<Option<LedgerMetadata>, LedgerError> {
        match self.metadata_of(ledger).await {
            Ok(found) => Ok(Some(found.metadata)),
            Err(LedgerError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns access to one of the ledger's bookies.
    pub(crate) async fn access_to(
        &self,
        ledger: LedgerId,
        id: &BookieId,
    ) -> Result<Arc<dyn BookieAccess>, LedgerError> {
        self.bookies.reach(id).await.ok_or_else(|| LedgerError::UnknownBookie { ledger, bookie: id.clone() })
    }

    /// The default quorums of new ledgers.
    pub fn quorums(&self) -> Quorums {
        self.config.quorums
    }

    /// Whether one bookie alone confirms the entries of a new ledger with the default quorums.
    pub fn has_single_copies(&self) -> bool {
        self.config.quorums.ack() == 1 || self.config.narrowing != Narrowing::Never && self.bookies.is_alone()
    }

    /// Whether one of the cluster's bookies shares this process.
    pub fn has_local_bookie(&self) -> bool {
        self.bookies.local().is_some()
    }

    /// The store of the ledgers' metadata, in which the bookies register.
    pub fn store(&self) -> &Arc<dyn MetadataStore> {
        &self.store
    }

    pub fn bookies(&self) -> &dyn Bookies {
        &*self.bookies
    }

    /// Whether opportunistic striping gives a new ledger a smaller ensemble than that of `quorums`.
    pub(crate) fn can_narrow(&self, groups: Option<&Groups>, quorums: Quorums) -> bool {
        let has_bookies = |quorums| self.bookies.choose_healthy(groups, quorums).is_ok();
        self.config.opportunistic_striping && !has_bookies(quorums) && quorums.narrower().any(has_bookies)
    }

    /// Returns the quorums for a new ledger: `wanted`, unless opportunistic striping or narrowing has to reduce them.
    fn available_quorums(&self, bookies: &dyn Bookies, groups: Option<&Groups>, wanted: Quorums) -> Quorums {
        let LedgersConfig { opportunistic_striping, narrowing, .. } = self.config;
        if !opportunistic_striping && narrowing == Narrowing::Never {
            return wanted;
        }
        let is_alone = wanted == self.config.quorums && bookies.is_alone();
        let all = || std::iter::once(wanted).chain(wanted.narrower()).chain(narrowing.below(wanted, is_alone));
        let healthy = all().find(|quorums| bookies.choose_healthy(groups, *quorums).is_ok());
        healthy.or_else(|| all().find(|quorums| bookies.choose_in(groups, *quorums).is_ok())).unwrap_or(wanted)
    }

    /// Chooses the ensemble and builds the metadata of a new ledger, which has no id yet.
    async fn draft(
        &self,
        quorums: Quorums,
        digest: DigestType,
        mut custom: Vec<(String, Bytes)>,
    ) -> Result<LedgerDraft, LedgerError> {
        let groups = Groups::of(&custom);
        let uses_reserve = reserve::take_request(&mut custom);
        let wanted = quorums;
        let mut bookies = self.bookies.clone();
        let mut quorums = self.available_quorums(&*bookies, groups.as_ref(), wanted);
        if uses_reserve
            && bookies.choose_healthy(groups.as_ref(), quorums).is_err()
            && let Some(all) = bookies.including_read_only()
        {
            quorums = self.available_quorums(&*all, groups.as_ref(), wanted);
            bookies = all;
        }
        let ensemble = choose_ensemble(&*bookies, quorums, groups).await?;
        let mut metadata = LedgerMetadata {
            ensemble_size: quorums.ensemble() as u32,
            write_quorum: quorums.write() as u32,
            ack_quorum: quorums.ack() as u32,
            state: LedgerState::Open,
            segments: vec![Segment {
                first_entry: EntryId(0),
                bookies: ensemble.iter().map(|(id, _)| id.clone()).collect(),
            }],
            digest: Some(digest),
            password: Some(self.config.password.clone()),
            created_ms: None,
            custom,
            creator_token: Some(self.token_rng.lock().random_range(0..=i64::MAX)),
        };
        set_wanted_replicas(&mut metadata, wanted.write());
        if quorums.ack() == 1 && write_cache::is_used(&metadata) {
            metadata.custom.retain(|(key, _)| key != write_cache::KEY);
            if !self.has_denied_cache.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    "the write cache policy needs an ack quorum of at least 2; topics with a lower one sync each message before they confirm it"
                );
            }
        }
        Ok(LedgerDraft { quorums, ensemble, metadata, uses_reserve })
    }

    /// Builds the writer of a ledger whose metadata has just been created.
    fn begin(
        &self,
        ledger: LedgerId,
        LedgerDraft { quorums, ensemble, metadata, uses_reserve }: LedgerDraft,
    ) -> Result<NewLedger, LedgerError> {
        let layout = self.cache_layout(ledger, &metadata)?;
        layout.is_own.store(true, Ordering::Relaxed);
        let on_failure = match self.bookies.can_replace() {
            false => OnFailure::Seal,
            true if self.config.delays_ensemble_changes => OnFailure::ReplaceWhenNeeded,
            true => OnFailure::Replace,
        };
        let mut writer = LedgerWriter::new(ledger, quorums, on_failure, layout.digester.clone(), self.key());
        writer.confirms_own_copy = self.has_local_bookie();
        writer.uses_reserve = uses_reserve;
        if layout.has_write_cache {
            writer.enable_write_cache();
        }
        let mut slots = EnsembleSlots::new(ledger, &layout, ensemble, self.bookies.clone());
        slots.label_key = self.label_key.clone();
        slots.uses_reserve = uses_reserve;
        let wanted = wanted_replicas(&metadata);
        slots.wanted_replicas = if wanted > quorums.write() { wanted as u32 } else { 0 };
        Ok(NewLedger { writer, slots })
    }

    fn key(&self) -> MasterKey {
        MasterKey::from_password(&self.config.password)
    }

    /// Writes the metadata of a new ledger.
    ///
    /// The write is never retried: a second write could take effect after the ledger has been used and deleted, and
    /// would recreate it.
    async fn claim(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Result<Claim, LedgerError> {
        let path = ledger_path(ledger);
        match self.store.put(&path, metadata.encode(), Expected::Absent).await {
            Ok(_) => Ok(Claim::Ours),
            Err(error) if error.is_bad_version() => Ok(Claim::Theirs),
            Err(error) if error.is_outcome_unknown() => Ok(match self.metadata(ledger).await? {
                Some(found) if found.creator_token == metadata.creator_token => Claim::Ours,
                Some(_) => Claim::Theirs,
                None => Claim::Unknown(error),
            }),
            Err(source) => Err(LedgerError::Metadata { doing: "create", path, source }),
        }
    }

    pub(crate) async fn metadata_of(&self, ledger: LedgerId) -> Result<Versioned, LedgerError> {
        if ledger.0 < 0 {
            return Err(LedgerError::NotFound { ledger });
        }
        let path = ledger_path(ledger);
        let node = match self.store.get(&path).await {
            Ok(node) => node.ok_or(LedgerError::NotFound { ledger })?,
            Err(source) => return Err(LedgerError::Metadata { doing: "read", path, source }),
        };
        match LedgerMetadata::decode(&node.value) {
            Ok(metadata) => Ok(Versioned {
                metadata,
                version: node.stat.version,
                unknown: LedgerMetadata::unknown_fields(&node.value),
            }),
            Err(source) => Err(LedgerError::BadMetadata { path, source }),
        }
    }

    /// Sets the ledger's state to `state` if its metadata still has the version in `found`.
    async fn set_state(
        &self,
        ledger: LedgerId,
        found: &Versioned,
        state: LedgerState,
    ) -> Result<MetadataUpdate, LedgerError> {
        self.replace(ledger, found, &LedgerMetadata { state, ..found.metadata.clone() }).await
    }

    /// Writes `metadata` if the stored metadata still has the version in `found`.
    pub(crate) async fn replace(
        &self,
        ledger: LedgerId,
        found: &Versioned,
        metadata: &LedgerMetadata,
    ) -> Result<MetadataUpdate, LedgerError> {
        let path = ledger_path(ledger);
        match self.store.put(&path, metadata.encode_with(&found.unknown), Expected::Version(found.version)).await {
            Ok(_) => Ok(MetadataUpdate::Applied),
            Err(error) if error.is_bad_version() || error.is_outcome_unknown() => Ok(MetadataUpdate::ReadAgain(error)),
            Err(source) => Err(LedgerError::Metadata { doing: "replace", path, source }),
        }
    }

    pub(crate) fn retries_exhausted(&self, ledger: LedgerId, failed: Option<MetadataError>) -> LedgerError {
        let path = ledger_path(ledger);
        match failed {
            Some(source) if source.is_outcome_unknown() => LedgerError::Metadata { doing: "write", path, source },
            _ => LedgerError::Contended { path },
        }
    }

    /// Checks the ledger's password and quorums, then caches and returns its layout.
    pub(crate) fn cache_layout(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Result<Arc<Layout>, LedgerError> {
        if metadata.password.as_ref().is_some_and(|password| *password != self.config.password) {
            return Err(LedgerError::WrongPassword { ledger });
        }
        let (ensemble, write, ack) = (metadata.ensemble_size, metadata.write_quorum, metadata.ack_quorum);
        let Some(quorums) = Quorums::new(ensemble, write, ack) else {
            return Err(LedgerError::Quorums { ledger, ensemble, write, ack });
        };
        let digest = metadata.digest.unwrap_or(self.config.digest);
        let mut layouts = self.layouts.lock();
        let known = layouts.get(&ledger);
        let layout = Arc::new(Layout {
            quorums,
            segments: metadata.segments.clone(),
            groups: Groups::of(&metadata.custom).map(Box::new),
            given_up: given_up::given_up_entries(metadata).map(Box::new),
            digester: Digester::new(digest, &self.config.password),
            sticky_read_position: known
                .map_or(ledger.0, |known| known.sticky_read_position.load(Ordering::Relaxed))
                .into(),
            is_own: known.is_some_and(|known| known.is_own.load(Ordering::Relaxed)).into(),
            tenant: reading::tenant_of(metadata),
            has_write_cache: write_cache::is_used(metadata),
        });
        if layouts.len() >= MAX_CACHED_LAYOUTS {
            // Evict only an eighth: clearing the cache would leave no hits for a client that cycles through more
            // ledgers than fit. The oldest ledgers are the least likely to be read again.
            let mut ids: Vec<LedgerId> = layouts.keys().copied().collect();
            let (oldest, ..) = ids.select_nth_unstable(MAX_CACHED_LAYOUTS / 8);
            oldest.iter().for_each(|ledger| drop(layouts.remove(ledger)));
        }
        layouts.insert(ledger, layout.clone());
        Ok(layout)
    }

    pub(crate) async fn layout_of(&self, ledger: LedgerId) -> Result<Arc<Layout>, LedgerError> {
        let known = self.layouts.lock().get(&ledger).cloned();
        match known {
            Some(layout) => Ok(layout),
            None => self.cache_layout(ledger, &self.metadata_of(ledger).await?.metadata),
        }
    }

    /// Returns the highest LAC that the bookies of the last segment report.
    async fn highest_lac(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Result<EntryId, LedgerError> {
        let segment = metadata.last_segment();
        let mut highest = segment.first_entry.previous();
        let mut failed = None;
        for id in &segment.bookies {
            let bookie = match self.access_to(ledger, id).await {
                Ok(bookie) => bookie,
                Err(error) => {
                    failed = Some(error);
                    continue;
                }
            };
            match bookie.read_lac(ledger).await {
                Ok(lac) => highest = highest.max(lac),
                Err(error) if error.proves_absence() => {}
                Err(source) => {
                    let bookie = id.clone();
                    failed = Some(LedgerError::Bookie { doing: "read LAC of", ledger, bookie, source });
                }
            }
        }
        // A LAC that is too low only hides entries for a while, so the answer of one bookie is enough.
        match failed {
            Some(error) if highest < segment.first_entry => Err(error),
            _ => Ok(highest),
        }
    }
}

impl Layout {
    /// Returns the segment that contains `entry`, and the next segment if there is one.
    pub(crate) fn segment_of(&self, entry: EntryId) -> (&Segment, Option<&Segment>) {
        let after = self.segments.partition_point(|segment| segment.first_entry <= entry);
        (&self.segments[after.saturating_sub(1)], self.segments.get(after))
    }
}

/// Chooses the bookies for a new ledger and resolves them.
async fn choose_ensemble(
    bookies: &dyn Bookies,
    quorums: Quorums,
    groups: Option<Groups>,
) -> Result<Vec<(BookieId, Arc<dyn BookieAccess>)>, LedgerError> {
    let wanted = quorums.ensemble();
    let mut available = 0;
    for _ in 0..MAX_TRIES {
        let mut reached = Vec::with_capacity(wanted);
        for id in bookies.choose_in(groups.as_ref(), quorums)? {
            match bookies.reach(&id).await {
                Some(access) => reached.push((id, access)),
                // The bookie has just disappeared; the next attempt chooses another one.
                None => bookies.note_failure(&id),
            }
        }
        if reached.len() == wanted {
            return Ok(reached);
        }
        available = reached.len();
    }
    Err(NotEnoughBookies { wanted, available }.into())
}
