//! Gives *narrow* ledgers, which were written while the cluster had too few bookies, their remaining replicas.
//!
//! Several processes may do this at once, and the ledgers' locks divide the work. An open ledger is left to its writer,
//! which rolls it over, unless it has only one replica or [seems to have no writer](OpenLedgers).
//!
//! Only the removal of a node takes replicas from a ledger. So a ledger that has them all is read again after a removal
//! that has done so, but not when a bookie merely comes or goes.

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState};
use cluster_version::Feature;
use futures_util::{StreamExt as _, stream};
use ledger::directory::RETURNS;
use ledger::placement::RackMap;
use ledger::{ErrorChain, wanted_replicas};
use metadata::Event;
use runtime::BackgroundJob;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout};
use tracing::info;

use crate::catalog::{self, BATCHED_READS};
use crate::replica_placement::ReplicaPlacement;
use crate::{CONCURRENT_COPIES, Catalog, CatalogError, Locks, RepairError, Repairer, UnderReplication};

/// The pause between two passes grows from the first of these to the second, and starts again when the bookies change.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// The longest pause while a ledger could gain a replica.
const BUSY_PAUSE: Duration = Duration::from_secs(15);

/// Every pass lists the complete ledgers and reads the narrow ones. Unless a bookie has come, it waits one more second
/// for each this many. That leaves the store to the failover when a node has gone.
const LISTED_PER_SECOND: usize = 10_000;
const READ_PER_SECOND: usize = 250;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Writers have had their turn when none has closed a ledger for this long. An idle topic looks every 16 seconds.
const WRITERS_TURN: Duration = Duration::from_secs(40);

/// The task that widens ledgers.
pub struct Widener {
    pub catalog: Catalog,
    pub repairer: Repairer,
    pub locks: Locks,
    /// Receives the number of narrow ledgers, except the open ones that have several replicas.
    pub narrow_ledgers: Arc<AtomicU64>,
    /// Receives the number of narrow ledgers for which the cluster has another bookie, even if that is down.
    pub lacking_ledgers: Arc<AtomicU64>,
    /// Is set once a pass has found nothing to do.
    pub has_caught_up: Arc<AtomicBool>,
    /// The path of the ephemeral node that exists while a command removes or abandons nodes.
    pub removal_lock: &'static str,
}

/// What the earlier passes have found.
#[derive(Default)]
struct Progress {
    /// The ledgers that had all their replicas when they were read, in ascending order.
    complete: Vec<LedgerId>,
    /// Whether a removal may have narrowed some of them since.
    is_outdated: bool,
    /// The value of [`Catalog::narrowings`] before the first of them was read.
    narrowings: Option<i64>,
    /// The number of other ledgers that could not gain a replica yet.
    waiting: usize,
    open: OpenLedgers,
    /// Whether the last pass has found a ledger that could gain a replica.
    is_busy: bool,
    /// Whether the last attempt has written entries and then failed, as with a damaged ledger. Each attempt writes them
    /// again, so frequent ones would fill a disk, and a node that never stops copying does not become ready.
    has_copied_in_vain: bool,
}

/// Decides which open ledgers are closed by recovery, because a crash or a lost session has left them without a writer.
///
/// A writer that cannot reach the free bookie looks the same, and closing its ledger interrupts it. So only ledgers that
/// were open when a bookie registered are closed, and not their successors.
#[derive(Default)]
struct OpenLedgers {
    /// Those of them that are still open, and when their number last changed. `None` after a registration.
    suspects: Option<(BTreeSet<LedgerId>, Instant)>,
}

impl OpenLedgers {
    /// Takes the open ledgers that could gain a replica, and returns those to close.
    fn overdue(&mut self, now: Instant, open: &BTreeSet<LedgerId>) -> Vec<LedgerId> {
        let (suspects, since) = self.suspects.get_or_insert_with(|| (open.clone(), now));
        if !suspects.is_subset(open) {
            suspects.retain(|ledger| open.contains(ledger));
            *since = now;
        }
        if now - *since >= WRITERS_TURN { suspects.iter().copied().collect() } else { Vec::new() }
    }
}

impl Widener {
    /// Runs until the store is closed. `first_pass` is dropped when all ledgers have been tried once.
    pub async fn run(mut self, first_pass: oneshot::Sender<()>) {
        let Catalog { store, root } = &self.catalog;
        let (mut registrations, mut lock) = (store.watch(&root.available()), store.watch(self.removal_lock));
        // A removal that has lost its session goes on without the lock, and deletes the cookie at its end.
        let mut cookies = store.watch(&root.cookies());
        let (mut arrivals, mut returns) = (store.watch(&root.available()), store.watch(RETURNS));
        let (mut first_pass, mut pause) = (Some(first_pass), FIRST_PAUSE);
        let mut progress = Progress { is_outdated: true, ..Progress::default() };
        // A lost connection reaches all watches. The other two also begin with this event on ZooKeeper.
        let has_missed_events = |event: Event| event == Event::Resync;
        let has_removed = |event: Event| matches!(event, Event::Deleted { .. });
        let may_have_come = |event: Event| matches!(event, Event::Created { .. } | Event::Resync);
        let mut job = BackgroundJob::new("add replicas to ledgers");
        loop {
            while returns.try_next().is_some() {}
            if iter::from_fn(|| arrivals.try_next()).map(may_have_come).max() == Some(true) {
                progress.open = OpenLedgers::default();
            }
            job.record(self.pass(&mut progress).await.map_err(|error| ErrorChain(&error).to_string()));
            if progress.is_busy && !progress.has_copied_in_vain {
                pause = pause.min(BUSY_PAUSE);
            }
            first_pass.take();
            // All branches are cancel-safe, and their order does not matter.
            let change = async {
                runtime::select! {
                    event = registrations.next() => event.map(has_missed_events),
                    event = lock.next() => event.map(has_removed),
                    event = cookies.next() => event.map(has_removed),
                    event = returns.next() => event.map(|_| false),
                }
            };
            let changed = match progress.has_copied_in_vain {
                true => timeout(pause, change).await.ok(),
                false => job.wait_or(pause, change).await,
            };
            match changed {
                None => pause = LONGEST_PAUSE.min(pause * 3 / 2),
                Some(None) => return,
                Some(Some(first)) => {
                    let missed = iter::from_fn(|| registrations.try_next()).map(has_missed_events);
                    let removed = iter::from_fn(|| lock.try_next().or_else(|| cookies.try_next())).map(has_removed);
                    missed.chain(removed).chain([first]).for_each(|outdates| progress.is_outdated |= outdates);
                    pause = FIRST_PAUSE;
                }
            }
            if let seconds @ 1.. = progress.complete.len() / LISTED_PER_SECOND + progress.waiting / READ_PER_SECOND {
                let arrival = async { while !arrivals.next().await.is_none_or(may_have_come) {} };
                if timeout(LONGEST_PAUSE.min(Duration::from_secs(seconds as u64)), arrival).await.is_ok() {
                    progress.open = OpenLedgers::default();
                }
            }
        }
    }

    async fn pass(&mut self, progress: &mut Progress) -> Result<(), RepairError> {
        self.locks.release_all().await?;
        self.forget_after_removal(progress).await?;
        let due = self.scan(progress).await?;
        let settings = UnderReplication::new(self.catalog.store.clone(), &self.catalog.root);
        let (total, mut reported, mut done, mut failed) = (due.len(), Instant::now(), 0, None);
        progress.has_copied_in_vain &= total > 0;
        if !progress.is_busy || !settings.is_enabled().await? {
            self.has_caught_up.store(true, Ordering::Relaxed);
            return Ok(());
        }
        // Writers leave their single replica before the copying, which may take long.
        for &(ledger, is_urgent) in &due {
            if is_urgent {
                failed = self.repairer.close(ledger).await.err().or(failed);
            }
        }
        let Widener { catalog, repairer, locks, narrow_ledgers, .. } = self;
        let (catalog, repairer, narrow_ledgers) = (&*catalog, &*repairer, &*narrow_ledgers);
        let (locks, settings, mut left) = (&Mutex::new(locks), &settings, total);
        let written_bytes = &repairer.stats.worker.bytes_written;
        let written_before = written_bytes.load(Ordering::Relaxed);
        // The inner result is that of the copying, if this process has done any.
        let widen = |(ledger, _): (LedgerId, bool)| async move {
            // Another process may have been faster.
            if catalog.find(ledger).await?.is_none_or(|found| !is_narrow(&found.metadata)) {
                narrow_ledgers.fetch_sub(1, Ordering::Relaxed);
                return Ok(None);
            }
            if !settings.is_enabled().await? || !locks.lock().await.claim(ledger).await? {
                return Ok(None);
            }
            let resized = repairer.another().resize(ledger).await;
            locks.lock().await.release(ledger).await?;
            Ok::<_, RepairError>(Some(resized))
        };
        let mut widened = stream::iter(due.into_iter().rev()).map(widen).buffer_unordered(CONCURRENT_COPIES);
        while let Some(resized) = widened.next().await {
            left -= 1;
            match resized? {
                Some(Ok(is_complete)) => {
                    narrow_ledgers.fetch_sub(is_complete.into(), Ordering::Relaxed);
                    done += 1;
                }
                Some(Err(error)) => failed = Some(error),
                None => {}
            }
            if reported.elapsed() >= PROGRESS_INTERVAL {
                info!(left, total, "adding replicas to ledgers");
                reported = Instant::now();
            }
        }
        if done > 0 {
            info!(done, total, "added replicas to ledgers");
        }
        if let Some(error) = &failed {
            progress.has_copied_in_vain = done == 0 && written_bytes.load(Ordering::Relaxed) > written_before;
            info!(done, total, error = %ErrorChain(error), "cannot add all replicas yet; `hulse verify` finds damaged ledgers");
        }
        failed.map_or(Ok(()), Err)
    }

    /// Forgets the complete ledgers once a removal has ended, so that it causes at most one scan of all ledgers.
    async fn forget_after_removal(&self, progress: &mut Progress) -> Result<(), CatalogError> {
        let lock = self.removal_lock;
        if self.catalog.store.exists(lock).await.map_err(catalog::failed("read", lock))? {
            progress.is_outdated = true;
        } else if progress.is_outdated {
            let narrowings = self.catalog.narrowings().await?;
            if narrowings.is_none() || narrowings != progress.narrowings {
                *progress = Progress { narrowings, ..Progress::default() };
            }
            progress.is_outdated = false;
        }
        Ok(())
    }

    /// Returns the ledgers that can gain a replica now, each with whether it is being written with only one.
    async fn scan(&self, progress: &mut Progress) -> Result<Vec<(LedgerId, bool)>, CatalogError> {
        let (catalog, mut due, mut narrow, mut open) = (&self.catalog, Vec::new(), 0, 0);
        let (mut known, others): (Vec<_>, Vec<_>) =
            catalog.ledgers().await?.into_iter().partition(|ledger| progress.complete.binary_search(ledger).is_ok());
        let bookies = if others.is_empty() { SpareBookies::default() } else { SpareBookies::read(catalog).await? };
        let sites = ReplicaPlacement { policy: &self.repairer.policy, racks: &bookies.racks };
        let mut awaited = BTreeSet::new();
        let mut lacking = 0;
        let read = |ledger: LedgerId| async move { (ledger, catalog.find(ledger).await) };
        let mut reads = stream::iter(others).map(read).buffered(BATCHED_READS);
        while let Some((ledger, found)) = reads.next().await {
            let metadata = match found {
                Ok(Some(found)) => found.metadata,
                // The auditor reports unreadable metadata.
                Ok(None) | Err(CatalogError::BadMetadata { .. }) => continue,
                Err(error) => return Err(error),
            };
            let is_open = !matches!(metadata.state, LedgerState::Closed { .. });
            if !is_narrow(&metadata) {
                known.push(ledger);
                continue;
            }
            let has_spare =
                |among| sites.admitted(&metadata, among).iter().any(|it| !metadata.last_segment().bookies.contains(it));
            lacking += u64::from(has_spare(&bookies.members));
            if !is_open || metadata.write_quorum == 1 {
                narrow += 1;
                due.extend(has_spare(&bookies.writable).then_some((ledger, is_open)));
            } else {
                open += 1;
                // A copy needs one writable bookie, but the writer's next ledger needs a whole ensemble of them.
                let can_roll_over = sites.admitted(&metadata, &bookies.writable).len() > metadata.write_quorum as usize;
                awaited.extend(can_roll_over.then_some(ledger));
            }
        }
        if !awaited.is_empty() && !writers_roll_over(catalog).await? {
            awaited.clear();
        }
        known.sort_unstable();
        (progress.complete, progress.waiting) = (known, open + narrow - due.len());
        progress.is_busy = !due.is_empty() || !awaited.is_empty();
        let overdue = progress.open.overdue(Instant::now(), &awaited);
        self.narrow_ledgers.store((narrow + overdue.len()) as u64, Ordering::Relaxed);
        self.lacking_ledgers.store(lacking, Ordering::Relaxed);
        due.extend(overdue.into_iter().map(|ledger| (ledger, false)));
        Ok(due)
    }
}

/// Where further replicas could go.
#[derive(Default)]
struct SpareBookies {
    writable: BTreeSet<BookieId>,
    /// All bookies, including those that are down.
    members: BTreeSet<BookieId>,
    racks: RackMap,
}

impl SpareBookies {
    async fn read(catalog: &Catalog) -> Result<Self, CatalogError> {
        let cookies = catalog.root.cookies();
        let members = catalog.store.children(&cookies).await.map_err(catalog::failed("list", &cookies))?;
        Ok(SpareBookies {
            writable: catalog.registered().await?.writable,
            members: members.into_iter().map(BookieId).collect(),
            racks: catalog.racks().await?,
        })
    }
}

/// Whether a ledger has fewer than its [`wanted_replicas`].
pub fn is_narrow(metadata: &LedgerMetadata) -> bool {
    wanted_replicas(metadata) > metadata.write_quorum as usize
}

/// Whether all brokers roll their narrow ledgers over when a bookie is back. Those of 0.6 do not, so until the upgrade
/// is finalized, an open ledger is neither waited for nor closed.
pub async fn writers_roll_over(catalog: &Catalog) -> Result<bool, CatalogError> {
    catalog.allows(Feature::NarrowLedgerRollover).await
}

#[cfg(test)]
pub(crate) mod tests {
    use bookkeeper_proto::{EntryId, LedgersRoot, Segment};
    use bytes::Bytes;
    use metadata::{Expected, MetadataStore};
    use tokio::time::sleep;

    use super::*;
    use crate::locks::tests::LossyStore;
    use crate::worker::tests::{NoBookies, config};

    const LEDGERS: u64 = 500;
    const LOCK: &str = "/removal";

    /// Returns the node of a closed ledger that wants three replicas.
    pub(crate) fn ledger_with(replicas: u32) -> Bytes {
        let bookies = (0..replicas).map(|number| BookieId(format!("b:{number}"))).collect();
        let mut metadata = LedgerMetadata {
            ensemble_size: replicas,
            write_quorum: replicas,
            ack_quorum: 2,
            state: LedgerState::Closed { last_entry: EntryId(9), length: 9 },
            segments: vec![Segment { first_entry: EntryId(0), bookies }],
            digest: None,
            password: None,
            created_ms: None,
            custom: Vec::new(),
            creator_token: None,
        };
        ledger::set_wanted_replicas(&mut metadata, 3);
        metadata.encode()
    }

    /// Starts a widener, and returns its number of narrow ledgers.
    fn start(store: &Arc<LossyStore>) -> Arc<AtomicU64> {
        let root = LedgersRoot::default();
        let (catalog, narrow_ledgers) = (Catalog { store: store.clone(), root: root.clone() }, Arc::default());
        let widener = Widener {
            repairer: Repairer::new(catalog.clone(), Arc::new(NoBookies), &config(), Arc::default()),
            locks: Locks::new(UnderReplication::new(store.clone(), &root), "host".to_owned(), 0),
            catalog,
            narrow_ledgers: Arc::clone(&narrow_ledgers),
            lacking_ledgers: Arc::default(),
            has_caught_up: Arc::default(),
            removal_lock: LOCK,
        };
        tokio::spawn(widener.run(oneshot::channel().0));
        narrow_ledgers
    }

    #[test]
    fn open_ledgers_are_closed_when_writers_have_had_their_turn_and_their_successors_never() {
        let began = Instant::now();
        let mut ledgers = OpenLedgers::default();
        for (second, open, expected) in [
            (0, [1, 2], None),
            (30, [2, 3], None),
            (69, [2, 3], None),
            (70, [2, 3], Some(2)),
            (71, [3, 4], None),
            (999, [3, 4], None),
        ] {
            let overdue = ledgers.overdue(began + Duration::from_secs(second), &open.map(LedgerId).into());
            assert_eq!(overdue, Vec::from_iter(expected.map(LedgerId)), "second {second}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_ledgers_delay_a_pass_unless_a_bookie_has_come() {
        for (count, replicas) in [(LISTED_PER_SECOND, 3), (READ_PER_SECOND, 2)] {
            let (store, root, value) = (LossyStore::new(), LedgersRoot::default(), ledger_with(replicas));
            let bookie = root.writable_bookie(&"b:0".into());
            for path in (0..count as i64).map(|id| root.ledger(LedgerId(id))).chain([bookie.clone()]) {
                store.inner.put(&path, value.clone(), Expected::Any).await.unwrap();
            }
            start(&store);
            let has_asked_within = async |ms| {
                sleep(Duration::from_millis(ms)).await;
                store.requests.swap(0, Ordering::Relaxed) > 0
            };
            assert!(has_asked_within(100).await);
            store.inner.delete(&bookie, Expected::Any).await.unwrap();
            assert_eq!([has_asked_within(900).await, has_asked_within(200).await], [false, true]);
            assert!(!has_asked_within(500).await);
            store.inner.put(&bookie, value, Expected::Any).await.unwrap();
            assert!(has_asked_within(1).await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_removal_that_takes_no_replica_makes_no_node_read_all_ledgers() {
        let (store, root) = (LossyStore::new(), LedgersRoot::default());
        cluster_version::initialize(&*store).await.unwrap();
        for ledger in (0..LEDGERS as i64).map(LedgerId) {
            store.inner.put(&root.ledger(ledger), ledger_with(3), Expected::Any).await.unwrap();
        }
        let (catalog, narrow_ledgers) = (Catalog { store: store.clone(), root }, start(&store));
        sleep(Duration::from_secs(2)).await;
        for (replicas, expected) in [(3, (0, 0)), (2, (1, 1)), (2, (0, 1))] {
            store.requests.store(0, Ordering::Relaxed);
            store.inner.put(LOCK, Bytes::new(), Expected::Any).await.unwrap();
            let found = catalog.find(LedgerId(0)).await.unwrap().unwrap();
            assert!(catalog.replace(&found, &LedgerMetadata::decode(&ledger_with(replicas)).unwrap()).await.unwrap());
            store.inner.delete(LOCK, Expected::Any).await.unwrap();
            sleep(Duration::from_secs(2)).await;
            let scans = store.requests.load(Ordering::Relaxed) / LEDGERS;
            assert_eq!((scans, narrow_ledgers.load(Ordering::Relaxed)), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn complete_ledgers_are_read_again_only_after_a_removal() {
        let (store, root) = (LossyStore::new(), LedgersRoot::default());
        let put = async |path: &str, value| _ = store.inner.put(path, value, Expected::Any).await.unwrap();
        let delete = async |path: &str| store.inner.delete(path, Expected::Any).await.unwrap();
        let narrow = async |ledger| put(&root.ledger(LedgerId(ledger)), ledger_with(2)).await;
        for ledger in 0..LEDGERS {
            put(&root.ledger(LedgerId(ledger as i64)), ledger_with(3)).await;
        }
        let (bookie, cookie) = (root.writable_bookie(&"b:0".into()), root.cookie(&"b:2".into()));
        let narrow_ledgers = start(&store);
        // Returns how often all ledgers were read since the last call, and how many are known to be narrow.
        let observe = async || {
            sleep(Duration::from_secs(2)).await;
            (store.requests.swap(0, Ordering::Relaxed) / LEDGERS, narrow_ledgers.load(Ordering::Relaxed))
        };
        assert_eq!(observe().await, (1, 0), "the start");

        put(&cookie, Bytes::new()).await;
        put(&bookie, Bytes::new()).await;
        assert_eq!(observe().await, (0, 0), "a bookie comes");
        delete(&bookie).await;
        narrow(LEDGERS as i64).await;
        assert_eq!(observe().await, (0, 1), "a bookie goes, and a new ledger is narrow");

        put(LOCK, Bytes::new()).await;
        narrow(0).await;
        delete(&cookie).await;
        assert_eq!(observe().await, (0, 1), "a removal runs");
        delete(LOCK).await;
        assert_eq!(observe().await, (1, 2), "it has ended");

        put(LOCK, Bytes::new()).await;
        narrow(1).await;
        delete(LOCK).await;
        assert_eq!(observe().await, (1, 3), "a removal is interrupted between two passes");

        put(&cookie, Bytes::new()).await;
        narrow(2).await;
        delete(&cookie).await;
        assert_eq!(observe().await, (1, 4), "a removal ends without its lock");

        store.inner.lose_session();
        store.inner.regain_session();
        assert_eq!(observe().await, (1, 4), "events may have been missed");
    }
}
