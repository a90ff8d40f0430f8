//! Gives *narrow* ledgers, which were written while the cluster had too few bookies, their remaining replicas.
//!
//! Several processes may do this at once, and the ledgers' locks divide the work. An open ledger is left to its writer
//! unless it has only one replica.
//!
//! Only the removal of a node takes replicas from a ledger. So a ledger that has them all is read again after a removal,
//! but not when a bookie merely comes or goes.

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bookkeeper_proto::{LedgerId, LedgerMetadata, LedgerState};
use futures_util::{StreamExt as _, stream};
use ledger::directory::RETURNS;
use ledger::{ErrorChain, wanted_replicas};
use metadata::Event;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use crate::catalog::{self, BATCHED_READS};
use crate::{CONCURRENT_COPIES, Catalog, CatalogError, Locks, RepairError, Repairer, UnderReplication};

/// The pause between two passes grows from the first of these to the second, and starts again when the bookies change.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// Every pass lists the complete ledgers and reads the narrow ones. Unless a bookie has come, it waits one more second
/// for each this many. That leaves the store to the failover when a node has gone.
const LISTED_PER_SECOND: usize = 10_000;
const READ_PER_SECOND: usize = 250;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The task that widens ledgers.
pub struct Widener {
    pub catalog: Catalog,
    pub repairer: Repairer,
    pub locks: Locks,
    /// Receives the number of narrow ledgers, except the open ones that have several replicas.
    pub narrow_ledgers: Arc<AtomicU64>,
    /// Is set once a pass has found nothing to do.
    pub has_caught_up: Arc<AtomicBool>,
    /// The path of the ephemeral node that exists while a command removes or abandons nodes.
    pub removal_lock: &'static str,
}

/// The ledgers that had all their replicas when they were read.
#[derive(Default)]
struct Complete {
    /// In ascending order.
    ledgers: Vec<LedgerId>,
    /// Whether a removal may have narrowed some of them since.
    is_outdated: bool,
    /// The number of other ledgers that could not gain a replica yet.
    waiting: usize,
}

impl Widener {
    /// Runs until the store is closed. `first_pass` is dropped when all ledgers have been tried once.
    pub async fn run(mut self, first_pass: oneshot::Sender<()>) {
        let Catalog { store, root } = &self.catalog;
        let (mut registrations, mut lock) = (store.watch(&root.available()), store.watch(self.removal_lock));
        // A removal that has lost its session goes on without the lock, and deletes the cookie at its end.
        let mut cookies = store.watch(&root.cookies());
        let (mut arrivals, mut returns) = (store.watch(&root.available()), store.watch(RETURNS));
        let (mut first_pass, mut pause, mut complete) = (Some(first_pass), FIRST_PAUSE, Complete::default());
        // A lost connection reaches all watches. The other two also begin with this event on ZooKeeper.
        let has_missed_events = |event: Event| event == Event::Resync;
        let has_removed = |event: Event| matches!(event, Event::Deleted { .. });
        let may_have_come = |event: Event| matches!(event, Event::Created { .. } | Event::Resync);
        loop {
            while arrivals.try_next().or_else(|| returns.try_next()).is_some() {}
            if let Err(error) = self.pass(&mut complete, pause).await {
                debug!(error = %ErrorChain(&error), "cannot look for ledgers that lack replicas; retrying");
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
            match timeout(pause, change).await {
                Err(_) => pause = LONGEST_PAUSE.min(pause * 3 / 2),
                Ok(None) => return,
                Ok(Some(first)) => {
                    let missed = iter::from_fn(|| registrations.try_next()).map(has_missed_events);
                    let removed = iter::from_fn(|| lock.try_next().or_else(|| cookies.try_next())).map(has_removed);
                    missed.chain(removed).chain([first]).for_each(|outdates| complete.is_outdated |= outdates);
                    pause = FIRST_PAUSE;
                }
            }
            if let seconds @ 1.. = complete.ledgers.len() / LISTED_PER_SECOND + complete.waiting / READ_PER_SECOND {
                let arrival = async { while !arrivals.next().await.is_none_or(may_have_come) {} };
                // The next pass follows either way.
                let _ = timeout(LONGEST_PAUSE.min(Duration::from_secs(seconds as u64)), arrival).await;
            }
        }
    }

    async fn pass(&mut self, complete: &mut Complete, pause: Duration) -> Result<(), RepairError> {
        self.locks.release_all().await?;
        self.forget_after_removal(complete).await?;
        let due = self.scan(complete).await?;
        let settings = UnderReplication::new(self.catalog.store.clone(), &self.catalog.root);
        let (total, mut reported, mut done, mut failed) = (due.len(), Instant::now(), 0, None);
        if total == 0 || !settings.is_enabled().await? {
            self.has_caught_up.store(true, Ordering::Relaxed);
            return Ok(());
        }
        // Writers leave their single replica before the copying, which may take long.
        for &(ledger, is_open) in &due {
            if is_open {
                failed = self.repairer.close(ledger).await.err().or(failed);
            }
        }
        let Widener { catalog, repairer, locks, narrow_ledgers, .. } = self;
        let (catalog, repairer, narrow_ledgers) = (&*catalog, &*repairer, &*narrow_ledgers);
        let (locks, settings, mut left) = (&Mutex::new(locks), &settings, total);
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
        match failed {
            // Failures are normal for a while after the bookies have changed.
            Some(error) if pause > PROGRESS_INTERVAL => {
                warn!(done, total, error = %ErrorChain(&error), "cannot add all replicas; `hulse verify` finds damaged ledgers")
            }
            Some(error) => info!(done, total, error = %ErrorChain(&error), "cannot add all replicas yet; retrying"),
            None if done > 0 => info!(done, total, "added replicas to ledgers"),
            None => {}
        }
        Ok(())
    }

    /// Forgets the complete ledgers once a removal has ended, so that each removal causes one scan of all ledgers.
    async fn forget_after_removal(&self, complete: &mut Complete) -> Result<(), CatalogError> {
        let lock = self.removal_lock;
        if self.catalog.store.exists(lock).await.map_err(catalog::failed("read", lock))? {
            complete.is_outdated = true;
        } else if complete.is_outdated {
            *complete = Complete::default();
        }
        Ok(())
    }

    /// Returns the ledgers that can gain a replica now, each with whether it is open.
    async fn scan(&self, complete: &mut Complete) -> Result<Vec<(LedgerId, bool)>, CatalogError> {
        let (catalog, mut due, mut narrow, mut open) = (&self.catalog, Vec::new(), 0, 0);
        let (mut known, others): (Vec<_>, Vec<_>) =
            catalog.ledgers().await?.into_iter().partition(|ledger| complete.ledgers.binary_search(ledger).is_ok());
        let writable = if others.is_empty() { BTreeSet::new() } else { catalog.registered().await?.writable };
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
            } else if !is_open || metadata.write_quorum == 1 {
                narrow += 1;
                if writable.iter().any(|bookie| !metadata.last_segment().bookies.contains(bookie)) {
                    due.push((ledger, is_open));
                }
            } else {
                open += 1;
            }
        }
        known.sort_unstable();
        (complete.ledgers, complete.waiting) = (known, open + narrow - due.len());
        self.narrow_ledgers.store(narrow as u64, Ordering::Relaxed);
        Ok(due)
    }
}

/// Whether a ledger has fewer than its [`wanted_replicas`].
pub fn is_narrow(metadata: &LedgerMetadata) -> bool {
    wanted_replicas(metadata) > metadata.write_quorum as usize
}

#[cfg(test)]
pub(crate) mod tests {
    use bookkeeper_proto::{BookieId, EntryId, LedgersRoot, Segment};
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
            has_caught_up: Arc::default(),
            removal_lock: LOCK,
        };
        tokio::spawn(widener.run(oneshot::channel().0));
        narrow_ledgers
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
