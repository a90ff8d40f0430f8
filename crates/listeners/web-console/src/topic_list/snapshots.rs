//! Shares the results of collections that take long among all callers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use runtime::{HashMap, TaskKind};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// A snapshot is reused for this multiple of the time that it took, which bounds the share of a core that any number of
/// callers can use.
const REUSE_FACTOR: u32 = 10;

/// A snapshot is dropped between one and two of these periods after it was collected.
const KEPT: Duration = Duration::from_secs(30);

pub(super) trait Snapshot: Send + Sync + 'static {
    /// When its figures were collected.
    fn unix_ms(&self) -> u64;

    /// Whether it is large enough to be kept. Otherwise every caller gets a new one, which shows the caller's own changes.
    fn is_worth_keeping(&self) -> bool;
}

/// The last snapshot for each name.
pub(super) struct Snapshots<T>(Arc<Mutex<Slots<T>>>);

type Slots<T> = HashMap<String, Arc<Slot<T>>>;

struct Slot<T> {
    kept: Mutex<Kept<T>>,
    /// Held during a collection, so that concurrent callers wait for it instead of starting more.
    collecting: Mutex<()>,
}

struct Kept<T> {
    snapshot: Arc<T>,
    collected_at: Instant,
    reused_until: Instant,
}

impl<T> Default for Snapshots<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Snapshot> Snapshots<T> {
    /// Returns the kept snapshot if it is recent, or not older than `accepted_ms`. Otherwise it awaits `collect`.
    pub(super) async fn get<E>(
        &self,
        name: &str,
        accepted_ms: Option<u64>,
        collect: impl Future<Output = Result<T, E>>,
    ) -> Result<Arc<T>, E> {
        let slot = self.0.lock().await.get(name).cloned();
        let mut _collecting = None;
        if let Some(slot) = &slot {
            if let Some(snapshot) = slot.usable(accepted_ms).await {
                return Ok(snapshot);
            }
            _collecting = Some(slot.collecting.lock().await);
            if let Some(snapshot) = slot.usable(accepted_ms).await {
                return Ok(snapshot);
            }
        }
        let started = Instant::now();
        let snapshot = Arc::new(collect.await?);
        let collected_at = Instant::now();
        let reuse = if snapshot.is_worth_keeping() { (collected_at - started) * REUSE_FACTOR } else { Duration::ZERO };
        let kept = Kept { snapshot: Arc::clone(&snapshot), collected_at, reused_until: collected_at + reuse };
        let mut slots = self.0.lock().await;
        match slots.get(name) {
            Some(slot) => *slot.kept.lock().await = kept,
            None if snapshot.is_worth_keeping() => {
                slots.insert(name.to_owned(), Arc::new(Slot { kept: Mutex::new(kept), collecting: Mutex::new(()) }));
                runtime::spawn(
                    TaskKind::Job("expiry of a topic list"),
                    drop_when_old(Arc::downgrade(&self.0), name.to_owned()),
                );
            }
            None => {}
        }
        Ok(snapshot)
    }
}

impl<T: Snapshot> Slot<T> {
    async fn usable(&self, accepted_ms: Option<u64>) -> Option<Arc<T>> {
        let kept = self.kept.lock().await;
        let is_accepted = accepted_ms.is_some_and(|accepted| kept.snapshot.unix_ms() >= accepted);
        (is_accepted || Instant::now() < kept.reused_until).then(|| Arc::clone(&kept.snapshot))
    }
}

/// Runs as long as the slot exists. Nothing else removes a slot.
async fn drop_when_old<T>(slots: Weak<Mutex<Slots<T>>>, name: String) {
    loop {
        sleep(KEPT).await;
        let Some(slots) = slots.upgrade() else { return };
        let mut slots = slots.lock().await;
        let collected_at = slots[&name].kept.lock().await.collected_at;
        if collected_at.elapsed() >= KEPT {
            slots.remove(&name);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its time, and whether it is large.
    struct Taken(u64, bool);

    impl Snapshot for Taken {
        fn unix_ms(&self) -> u64 {
            self.0
        }

        fn is_worth_keeping(&self) -> bool {
            self.1
        }
    }

    /// Returns the time of the snapshot that a caller gets, if a new one takes a second.
    async fn get(all: &Snapshots<Taken>, accepted_ms: Option<u64>, new: Taken) -> u64 {
        let collect = async {
            sleep(Duration::from_secs(1)).await;
            Ok::<_, ()>(new)
        };
        all.get("n", accepted_ms, collect).await.unwrap().0
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_snapshot_is_shared_for_a_while_and_then_dropped() {
        let all = Snapshots::default();
        assert_eq!(get(&all, None, Taken(1, false)).await, 1);
        assert_eq!(get(&all, Some(1), Taken(2, true)).await, 2, "a small one is not kept");
        assert_eq!(get(&all, None, Taken(3, true)).await, 2);
        sleep(Duration::from_secs(11)).await;
        let callers = tokio::join!(
            get(&all, None, Taken(4, true)),
            get(&all, Some(2), Taken(5, true)),
            get(&all, Some(3), Taken(6, true))
        );
        assert_eq!(callers, (4, 2, 4));
        sleep(2 * KEPT).await;
        assert!(all.0.lock().await.is_empty());
    }
}
