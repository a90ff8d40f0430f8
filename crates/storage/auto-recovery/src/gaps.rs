//! Finds and fills the *gaps* of a bookie: entries that were confirmed without it while no spare bookie could replace it.
//!
//! The metadata still names the bookie for them, and the auditor looks only at the ends of a fragment. Filling a gap
//! changes no metadata and acknowledges nothing to a writer, so it needs no lock, and the ledger may be open.
//!
//! The search also measures the narrow ledgers that were written without the bookie. `widening` copies those.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{BookieId, EntryHeader, EntryId, LedgerId, LedgerMetadata, LedgerState};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use ledger::directory::RETURNS;
use ledger::placement::Groups;
use ledger::{ErrorChain, Quorums, wanted_replicas};
use parking_lot::Mutex;
use runtime::{BackgroundJob, Backoff};
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use crate::bookies::Bookies;
use crate::catalog::{BATCHED_READS, CONCURRENT_READS, VersionedMetadata};
use crate::fragments::{Fragment, all_fragments, bookie_at, entries_at};
use crate::inspect::ENTRY_BYTES;
use crate::replica_placement::ReplicaPlacement;
use crate::replicas::missing_replicas;
use crate::widening::is_narrow;
use crate::{CONCURRENT_COPIES, Catalog, CatalogError, RepairError, Repairer, UnderReplication};

/// An entry that a bookie lacks for less than this is taken to be on its way there.
const IN_FLIGHT: Duration = Duration::from_millis(200);

/// The interval between searches grows from the first of these to the second. It begins anew when the bookie returns,
/// which its registration or a broker tells.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const USUAL_INTERVAL: Duration = Duration::from_secs(60);

/// While nothing is missing, the usual searches list all ledgers only this often. In between, they look at the stored
/// ledgers and the known ones.
const LISTING_INTERVAL: Duration = Duration::from_secs(900);

/// While entries are being copied, [`GapProgress::missing_bytes`] is brought up to date this often.
const MEASURING_INTERVAL: Duration = Duration::from_secs(10);

/// After this long, the writers of open ledgers use a bookie again that has started.
const WRITERS_RETURN: Duration = Duration::from_secs(12);

const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// What a search takes beyond this time lengthens the next pause [`PAUSE_FACTOR`] times, up to [`LONGEST_PAUSE`]. That
/// holds only if it has found all in order, and until the bookie returns, because timeouts make a search long too.
const SHORT_SEARCH: Duration = Duration::from_secs(6);
const PAUSE_FACTOR: u32 = 20;
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// Every search looks at all open ledgers. While no gap is known, it waits this long between two batches, so that it
/// leaves the metadata store to the brokers. All its waits together take at most [`LONGEST_PAUSE`].
const BATCH_INTERVAL: Duration = Duration::from_secs(1);

/// An open ledger of other bookies may gain this one, so it is read again. Their number grows with the cluster, so they are
/// spread over one search for each this many bookies. A ledger of which the bookie has received anything does not wait.
const BOOKIES_PER_SEARCH: usize = 3;

/// The missing entries of each fragment that has some.
pub type Gaps = Vec<(Fragment, Availability)>;

/// What [`fill_gaps`] tells about its bookie.
#[derive(Debug, Default)]
pub struct GapProgress {
    /// The size of the entries that the bookie lacks, in gaps and in narrow ledgers.
    pub missing_bytes: AtomicU64,
    /// Whether the bookie has copied what it had missed before its start.
    pub has_caught_up: AtomicBool,
}

/// A ledger with gaps.
struct Due {
    ledger: LedgerId,
    metadata: LedgerMetadata,
    gaps: Gaps,
    bytes: u64,
}

/// One search through many ledgers.
pub struct GapSearch<'a> {
    bookies: &'a dyn Bookies,
    /// The bookies that have not answered in time, which are not asked again.
    silent: Mutex<BTreeSet<BookieId>>,
}

/// What the earlier searches of a bookie have found. The lists are sorted.
#[derive(Default)]
struct Searched {
    count: usize,
    /// Whether the last search has ended without finding a gap.
    was_whole: bool,
    /// Whether the last search has seen all that it should, or auto-recovery is off.
    was_thorough: bool,
    /// How long the current search has waited between its batches.
    waited: Duration,
    /// The closed ledgers that need not be looked at again.
    complete: Vec<LedgerId>,
    /// The other ledgers.
    unfinished: Vec<LedgerId>,
    /// Whether the next search does without a listing of all ledgers.
    skips_listing: bool,
    /// The open ledgers that did not name the bookie.
    foreign: Vec<LedgerId>,
    /// The size of the narrow ledgers that the bookie lacked at the last search.
    narrow_bytes: u64,
}

impl Searched {
    /// Whether the last search has seen everything, and found nothing missing.
    fn is_settled(&self) -> bool {
        self.was_thorough && self.was_whole && self.narrow_bytes == 0
    }
}

impl<'a> GapSearch<'a> {
    pub fn new(bookies: &'a dyn Bookies) -> Self {
        GapSearch { bookies, silent: Mutex::default() }
    }

    /// Returns `None` if the bookie does not tell what it has.
    pub async fn gaps(&self, ledger: LedgerId, metadata: &LedgerMetadata, bookie: &BookieId) -> Option<Gaps> {
        let mut members = BTreeSet::from_iter(metadata.segments.iter().flat_map(|segment| &segment.bookies));
        if !members.remove(bookie) {
            return Some(Gaps::new());
        }
        let mut others = Vec::new();
        if !is_closed(metadata) {
            for other in members {
                others.extend(self.list(other, ledger).await);
            }
        }
        if gaps(metadata, bookie, &self.list(bookie, ledger).await?, &others).is_empty() {
            return Some(Gaps::new());
        }
        sleep(IN_FLIGHT).await;
        Some(gaps(metadata, bookie, &self.list(bookie, ledger).await?, &others))
    }

    /// Returns the size of these gaps by the ledger's average entry, or that of the whole ledger for `None`.
    pub async fn bytes(&self, ledger: LedgerId, metadata: &LedgerMetadata, gaps: Option<&Gaps>) -> u64 {
        let Some((last_entry, length)) = self.end(ledger, metadata).await else { return 0 };
        let Some(gaps) = gaps else { return length };
        let missing: f64 = gaps.iter().map(|(_, missing)| missing.count() as f64).sum();
        (length as f64 * missing / (last_entry.0 + 1).max(1) as f64).ceil() as u64
    }

    /// Returns the last entry of a ledger and its length in bytes. `None` if it is open and no bookie shows an entry.
    async fn end(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Option<(EntryId, u64)> {
        if let LedgerState::Closed { last_entry, length } = metadata.state {
            return Some((last_entry, length));
        }
        let mut furthest = None;
        for bookie in &metadata.last_segment().bookies {
            let last = self.list(bookie, ledger).await.and_then(|held| last_of(&held));
            furthest = furthest.max(last.map(|last| (last, bookie)));
        }
        let (last, bookie) = furthest?;
        let access = self.bookies.reach(bookie).await?;
        let read = timeout(LIST_TIMEOUT, access.read(ledger, last, last, ENTRY_BYTES)).await.ok()?.ok()?;
        Some((last, EntryHeader::decode(read.first()?).ok()?.length))
    }

    /// Whether each bookie of a closed ledger lists all entries that it should hold. `None` if one does not tell.
    pub async fn has_all_replicas(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Option<bool> {
        let mut held = BTreeMap::new();
        for bookie in BTreeSet::from_iter(metadata.segments.iter().flat_map(|segment| &segment.bookies)) {
            held.insert(bookie.clone(), self.list(bookie, ledger).await?);
        }
        Some(missing_replicas(Quorums::of(metadata)?, metadata, &held).is_none())
    }

    /// Returns the bookies that have not answered in time.
    pub fn into_silent(self) -> BTreeSet<BookieId> {
        self.silent.into_inner()
    }

    pub(crate) async fn list(&self, bookie: &BookieId, ledger: LedgerId) -> Option<Availability> {
        if self.silent.lock().contains(bookie) {
            return None;
        }
        let listed = timeout(LIST_TIMEOUT, self.bookies.entries_of(bookie, ledger)).await;
        listed.inspect_err(|_| _ = self.silent.lock().insert(bookie.clone())).ok()?
    }
}

/// Fills the gaps of one bookie, whose own ledgers `stored` lists in ascending order. Never returns.
pub async fn fill_gaps(
    repairer: Repairer,
    bookie: BookieId,
    stored: impl Fn() -> Vec<LedgerId>,
    progress: Arc<GapProgress>,
) {
    let Catalog { store, root } = &repairer.catalog;
    let mut returns = store.watch(&format!("{RETURNS}/{bookie}"));
    let mut registrations = store.watch(&root.writable_bookie(&bookie));
    let (mut backoff, mut searched) = (Backoff::new(FIRST_INTERVAL, USUAL_INTERVAL), Searched::default());
    let (started, mut listed) = (Instant::now(), Instant::now());
    let mut job = BackgroundJob::new("copy the entries that its bookie has missed");
    let mut pause = Duration::ZERO;
    loop {
        let interval = backoff.next_delay();
        sleep(FIRST_INTERVAL).await;
        // Both branches are cancel-safe, and lead to the same search.
        let returned = async {
            runtime::select! {
                biased;
                Some(_) = returns.next() => {}
                Some(_) = registrations.next() => {}
                else => std::future::pending().await,
            }
        };
        let has_returned = job.wait_or(pause + interval.saturating_sub(FIRST_INTERVAL), returned).await.is_some();
        if has_returned {
            while returns.try_next().or_else(|| registrations.try_next()).is_some() {}
            backoff.reset();
            searched.was_whole = false;
        }
        let began = Instant::now();
        // Only a listing finds the next ledger that is opened without a bookie that is behind.
        let is_usual = !has_returned && interval == USUAL_INTERVAL && searched.is_settled();
        searched.skips_listing = is_usual && began - listed < LISTING_INTERVAL;
        if !searched.skips_listing {
            listed = began;
        }
        let (due, due_bytes) = match measure(&repairer, &bookie, &stored, &mut searched, &progress).await {
            Ok(found) => found,
            Err(error) => {
                job.failed(&ErrorChain(&error));
                searched.waited = Duration::ZERO;
                continue;
            }
        };
        let (took, waited) = (began.elapsed(), std::mem::take(&mut searched.waited));
        let excess = if searched.is_settled() { took.saturating_sub(waited + SHORT_SEARCH) } else { Duration::ZERO };
        pause = LONGEST_PAUSE.min(excess * PAUSE_FACTOR).saturating_sub(waited);
        let is_caught_up = searched.was_thorough && (due.is_empty() || began - started >= WRITERS_RETURN);
        let mut has_measured_again = false;
        let measuring = async {
            loop {
                sleep(MEASURING_INTERVAL.max(took * PAUSE_FACTOR)).await;
                searched.skips_listing = searched.count > 0;
                // After a failure the last value stays.
                let _ = measure(&repairer, &bookie, &stored, &mut searched, &progress).await;
                has_measured_again = true;
            }
        };
        // A search only reads, so it may be dropped.
        let (left_bytes, copied) = runtime::select! {
            biased;
            left = fill_all(&repairer, due, due_bytes) => left,
            () = measuring => continue,
        };
        // More may have been missed during a long copy.
        if has_measured_again {
            backoff.reset();
        } else {
            // The narrow ledgers remain.
            progress.missing_bytes.fetch_sub(due_bytes - left_bytes, Ordering::Relaxed);
        }
        progress.has_caught_up.fetch_or(is_caught_up && left_bytes == 0, Ordering::Relaxed);
        job.record(copied);
    }
}

/// Searches, and publishes how much is missing. Returns the ledgers with gaps, and the size of all gaps in bytes.
async fn measure(
    repairer: &Repairer,
    bookie: &BookieId,
    stored: impl Fn() -> Vec<LedgerId>,
    searched: &mut Searched,
    progress: &GapProgress,
) -> Result<(Vec<Due>, u64), RepairError> {
    let due = search(repairer, bookie, stored, searched).await?;
    let due_bytes: u64 = due.iter().map(|due| due.bytes).sum();
    progress.missing_bytes.store(due_bytes + searched.narrow_bytes, Ordering::Relaxed);
    Ok((due, due_bytes))
}

/// Returns the bytes that could not be copied, and one of the reasons.
async fn fill_all(repairer: &Repairer, due: Vec<Due>, bytes: u64) -> (u64, Result<(), String>) {
    if !due.is_empty() {
        info!(ledgers = due.len(), bytes, "this bookie lacks entries that the others have; copying them");
    }
    let fill = |Due { ledger, metadata, gaps, bytes }: Due| async move {
        match repairer.fill(ledger, &metadata, gaps).await {
            Ok(entries) => {
                info!(%ledger, entries, "copied the entries that this bookie had missed");
                (0, Ok(()))
            }
            Err(error) => {
                info!(%ledger, error = %ErrorChain(&error), "cannot copy missed entries yet; retrying");
                (bytes, Err(format!("ledger {ledger}: {}", ErrorChain(&error))))
            }
        }
    };
    let left: Vec<_> = stream::iter(due).map(fill).buffer_unordered(CONCURRENT_COPIES).collect().await;
    (left.iter().map(|(bytes, _)| bytes).sum(), left.into_iter().try_for_each(|(_, result)| result))
}

async fn search(
    repairer: &Repairer,
    bookie: &BookieId,
    stored: impl Fn() -> Vec<LedgerId>,
    searched: &mut Searched,
) -> Result<Vec<Due>, RepairError> {
    let (catalog, search, mut due) = (&repairer.catalog, &GapSearch::new(&*repairer.bookies), Vec::new());
    let settings = UnderReplication::new(catalog.store.clone(), &catalog.root);
    searched.was_thorough = false;
    let (writable, is_enabled) = (catalog.registered().await?.writable, settings.is_enabled().await?);
    if !is_enabled || !writable.contains(bookie) {
        (searched.was_whole, searched.was_thorough, searched.narrow_bytes) = (false, !is_enabled, 0);
        return Ok(due);
    }
    let all = match searched.skips_listing {
        true => Vec::from_iter(BTreeSet::from_iter(
            [&searched.complete[..], &searched.unfinished[..], &stored()[..]].concat(),
        )),
        false => catalog.ledgers().await?,
    };
    let (mut known, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|ledger| searched.complete.binary_search(ledger).is_ok());
    let mut unfinished = others.clone();
    let turns = (writable.len() / BOOKIES_PER_SEARCH).max(1);
    if turns > 1 {
        let stored = stored();
        searched.foreign.retain(|ledger| stored.binary_search(ledger).is_err());
    }
    let may_wait = |ledger: &LedgerId| {
        ledger.0 as usize % turns != searched.count % turns && searched.foreign.binary_search(ledger).is_ok()
    };
    let (mut foreign, others): (Vec<_>, Vec<_>) = others.into_iter().partition(may_wait);
    let writable = &writable;
    let mut narrow_bytes = 0;
    let look = |(ledger, found): (LedgerId, Result<Option<VersionedMetadata>, CatalogError>)| async move {
        let Some(found) = found? else { return Ok(None) };
        let Some(gaps) = search.gaps(ledger, &found.metadata, bookie).await else { return Ok(None) };
        let bytes = if !gaps.is_empty() {
            search.bytes(ledger, &found.metadata, Some(&gaps)).await
        } else if awaits(repairer, &found.metadata, bookie, writable).await? {
            search.bytes(ledger, &found.metadata, None).await
        } else {
            0
        };
        Ok::<_, CatalogError>(Some(Due { ledger, metadata: found.metadata, gaps, bytes }))
    };
    let read = |ledger: LedgerId| async move { (ledger, catalog.find(ledger).await) };
    let interval = BATCH_INTERVAL.min(LONGEST_PAUSE / (others.len() / BATCHED_READS + 1) as u32);
    for (index, batch) in others.chunks(BATCHED_READS).enumerate() {
        if index > 0 && searched.was_whole && due.is_empty() {
            sleep(interval).await;
            searched.waited += interval;
        }
        let reads = join_all(batch.iter().copied().map(read));
        let mut looks = stream::iter(reads.await).map(look).buffer_unordered(CONCURRENT_READS);
        while let Some(found) = looks.next().await {
            match found {
                Ok(Some(found)) if !found.gaps.is_empty() => due.push(found),
                Ok(Some(Due { bytes, .. })) if bytes > 0 => narrow_bytes += bytes,
                Ok(Some(Due { ledger, metadata, .. })) if is_closed(&metadata) => known.push(ledger),
                Ok(Some(Due { ledger, metadata, .. }))
                    if !metadata.segments.iter().any(|it| it.bookies.contains(bookie)) =>
                {
                    foreign.push(ledger);
                }
                // The auditor reports unreadable metadata.
                Ok(_) | Err(CatalogError::BadMetadata { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    searched.was_thorough = search.silent.lock().is_empty();
    known.sort_unstable();
    foreign.sort_unstable();
    unfinished.retain(|ledger| known.binary_search(ledger).is_err());
    *searched = Searched {
        count: searched.count + 1,
        was_whole: due.is_empty(),
        complete: known,
        unfinished,
        foreign,
        narrow_bytes,
        ..*searched
    };
    Ok(due)
}

/// Whether a ledger lacks a replica that `bookie` could hold, in a cluster that has enough bookies for all its replicas.
async fn awaits(
    repairer: &Repairer,
    metadata: &LedgerMetadata,
    bookie: &BookieId,
    writable: &BTreeSet<BookieId>,
) -> Result<bool, CatalogError> {
    let members = &metadata.last_segment().bookies;
    if !is_narrow(metadata) || members.contains(bookie) {
        return Ok(false);
    }
    let spare = writable.iter().filter(|other| !members.contains(other)).count();
    if members.len() + spare < wanted_replicas(metadata) {
        return Ok(false);
    }
    // Most ledgers have no isolation groups, and need no read of the racks.
    if Groups::of(&metadata.custom).is_none() {
        return Ok(true);
    }
    let racks = repairer.catalog.racks().await?;
    Ok(ReplicaPlacement { policy: &repairer.policy, racks: &racks }.admitted(metadata, writable).contains(bookie))
}

/// Compares what `bookie` holds with what it should. An open ledger consists of what its other bookies hold.
fn gaps(metadata: &LedgerMetadata, bookie: &BookieId, held: &Availability, others: &[Availability]) -> Gaps {
    let mut bounded = metadata.clone();
    if !is_closed(metadata) {
        let last_entry = others.iter().filter_map(last_of).max().unwrap_or(EntryId::NONE);
        bounded.state = LedgerState::Closed { last_entry, length: 0 };
    }
    let exists = |entry| is_closed(metadata) || others.iter().any(|other| other.contains(entry));
    let is_missing = |entry: &EntryId| !held.contains(*entry) && exists(*entry);
    all_fragments(&bounded)
        .filter(|fragment| bookie_at(&bounded, *fragment) == bookie)
        .map(|fragment| (fragment, Availability::of(entries_at(&bounded, fragment).filter(is_missing))))
        .filter(|(_, missing)| missing.count() > 0)
        .collect()
}

fn last_of(held: &Availability) -> Option<EntryId> {
    held.groups().iter().map(|runs| EntryId(runs.last + i64::from(runs.len - 1))).max()
}

fn is_closed(metadata: &LedgerMetadata) -> bool {
    matches!(metadata.state, LedgerState::Closed { .. })
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::LedgersRoot;
    use metadata::{Expected, MetadataStore};

    use super::*;
    use crate::locks::tests::LossyStore;
    use crate::widening::tests::ledger_with;
    use crate::worker::tests::{NoBookies, config};

    /// Bookies that have all entries, except that `b:2` lacks those of one ledger.
    struct Lacking(Mutex<Option<LedgerId>>);

    #[async_trait::async_trait]
    impl Bookies for Lacking {
        async fn reach(&self, _bookie: &BookieId) -> Option<Arc<dyn ledger::BookieAccess>> {
            None
        }

        async fn entries_of(&self, bookie: &BookieId, ledger: LedgerId) -> Option<Availability> {
            let count = if bookie.0 == "b:2" && *self.0.lock() == Some(ledger) { 0 } else { 10 };
            Some(Availability::of((0..count).map(EntryId)))
        }
    }

    /// Returns the node of an open ledger that wants no more replicas than it has.
    fn open_on(replicas: u32) -> bytes::Bytes {
        let closed = LedgerMetadata::decode(&ledger_with(replicas)).unwrap();
        LedgerMetadata { state: LedgerState::Open, custom: Vec::new(), ..closed }.encode()
    }

    #[tokio::test(start_paused = true)]
    async fn a_search_is_paced_only_while_no_gap_is_known() {
        let (store, root, own) = (LossyStore::new(), LedgersRoot::default(), BookieId::from("b:2"));
        let ledgers = (0..4 * BATCHED_READS as i64).map(|id| root.ledger(LedgerId(id)));
        for path in ledgers.chain([root.writable_bookie(&own)]) {
            store.put(&path, open_on(3), Expected::Any).await.unwrap();
        }
        let bookies = Arc::new(Lacking(Mutex::default()));
        let repairer = Repairer::new(Catalog { store, root }, bookies.clone(), &config(), Arc::default());
        let (mut searched, in_second_batch) = (Searched::default(), Some(LedgerId(BATCHED_READS as i64)));
        for (lacking, seconds) in [(None, 0), (None, 3), (in_second_batch, 1), (None, 0), (None, 3)] {
            *bookies.0.lock() = lacking;
            let began = Instant::now();
            let due = search(&repairer, &own, Vec::new, &mut searched).await.unwrap();
            assert_eq!((due.first().map(|due| due.ledger), began.elapsed().as_secs()), (lacking, seconds));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ledgers_are_listed_rarely_unless_the_bookie_has_returned() {
        let (store, root, own) = (LossyStore::new(), LedgersRoot::default(), BookieId::from("b:2"));
        let put = async |path: String, value| _ = store.put(&path, value, Expected::Any).await.unwrap();
        put(root.writable_bookie(&own), bytes::Bytes::new()).await;
        let (bookies, progress) = (Arc::new(Lacking(Mutex::new(Some(LedgerId(7))))), Arc::<GapProgress>::default());
        let catalog = Catalog { store: store.clone(), root: root.clone() };
        let repairer = Repairer::new(catalog, bookies.clone(), &config(), Arc::default());
        tokio::spawn(fill_gaps(repairer, own.clone(), Vec::new, progress.clone()));
        let missing_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            progress.missing_bytes.load(Ordering::Relaxed)
        };
        assert_eq!((missing_after(100).await, progress.has_caught_up.load(Ordering::Relaxed)), (0, true));
        put(root.ledger(LedgerId(7)), ledger_with(3)).await;
        assert_eq!(missing_after(600).await, 0);
        put(format!("{RETURNS}/{own}"), bytes::Bytes::new()).await;
        assert_eq!(missing_after(2).await, 9);

        *bookies.0.lock() = Some(LedgerId(8));
        assert_eq!(missing_after(100).await, 0);
        put(root.ledger(LedgerId(8)), ledger_with(3)).await;
        assert_eq!(missing_after(1000).await, 9, "without a hint");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_large_cluster_reads_the_open_ledgers_of_others_in_turns() {
        for (bookies, stored, expected) in [(5, 0, [300; 3]), (9, 0, [100, 200, 300]), (30, 300, [300; 3])] {
            let (store, root, own) = (LossyStore::new(), LedgersRoot::default(), BookieId::from("b:2"));
            let put = async |path: String, value| _ = store.inner.put(&path, value, Expected::Any).await.unwrap();
            for number in 0..bookies {
                put(root.writable_bookie(&BookieId(format!("b:{number}"))), bytes::Bytes::new()).await;
            }
            let catalog = Catalog { store: store.clone(), root: root.clone() };
            let repairer = Repairer::new(catalog, Arc::new(NoBookies), &config(), Arc::default());
            let (mut searched, mut reads) = (Searched::default(), Vec::new());
            // The ledgers gain the bookie after its first search.
            for replicas in [2, 3, 3, 3] {
                for ledger in 0..300 {
                    put(root.ledger(LedgerId(ledger)), open_on(replicas)).await;
                }
                search(&repairer, &own, || (0..stored).map(LedgerId).collect(), &mut searched).await.unwrap();
                // The rounding leaves out the few listings.
                reads.push(store.requests.swap(0, Ordering::Relaxed) / 100 * 100);
            }
            assert_eq!(reads[1..], expected);
        }
    }
}
