//! Replaces the corrupt entries that a read or a scrub finds on this bookie with the copies of other bookies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bookie::Storage;
use bookie_server::http::PeerError;
use bookkeeper_proto::{BookieId, EntryId, LedgerId};
use ledger::OnDamage;
use parking_lot::Mutex;
use runtime::TaskKind;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::peers::RemotePeers;
use crate::process::AnyError;

/// Further ledgers are left to the next read or scrub that finds them.
const MAX_WAITING_LEDGERS: usize = 100_000;

/// Corruption hits whole blocks, so a repair goes on until this many entries in a row are intact.
const NEIGHBOURS: i64 = 256;

/// The pause doubles from two seconds, so the attempts span about an hour.
const MAX_ATTEMPTS: u32 = 12;

/// The ledgers that wait for their repair.
#[derive(Default)]
struct Queue {
    waiting: Mutex<BTreeMap<LedgerId, Damage>>,
    has_grown: Notify,
}

/// The bounds of the entries that were reported.
#[derive(Clone, Copy, PartialEq)]
struct Damage {
    first: EntryId,
    last: EntryId,
}

/// Starts the task, which does nothing until an entry is reported. It may be aborted at any time.
pub(super) fn start(storage: &Storage, bookie: BookieId, peers: Arc<RemotePeers>) -> JoinHandle<()> {
    let queue = Arc::new(Queue::default());
    let reports = queue.clone();
    storage.watch_damaged_entries(move |ledger, entry| reports.add(ledger, entry));
    runtime::spawn(TaskKind::Critical("repairing corrupt entries"), async move { run(&queue, &bookie, &peers).await })
}

impl Queue {
    fn add(&self, ledger: LedgerId, entry: EntryId) {
        let mut waiting = self.waiting.lock();
        if let Some(known) = waiting.get_mut(&ledger) {
            *known = Damage { first: known.first.min(entry), last: known.last.max(entry) };
        } else if waiting.len() < MAX_WAITING_LEDGERS {
            waiting.insert(ledger, Damage { first: entry, last: entry });
            self.has_grown.notify_one();
        }
    }

    /// The repair's own reads report entries too, so a ledger is checked again only if its bounds have grown.
    fn finish(&self, ledger: LedgerId, repaired: Damage) {
        let mut waiting = self.waiting.lock();
        if waiting[&ledger] == repaired {
            waiting.remove(&ledger);
        } else {
            self.has_grown.notify_one();
        }
    }
}

async fn run(queue: &Queue, bookie: &BookieId, peers: &RemotePeers) {
    // The number of failed attempts of a ledger, and the time of its next one.
    let mut retries = BTreeMap::<LedgerId, (u32, Instant)>::new();
    loop {
        match retries.values().map(|(_, due)| *due).min() {
            Some(due) => drop(timeout_at(due, queue.has_grown.notified()).await),
            None => queue.has_grown.notified().await,
        }
        let mut ledgers: Vec<LedgerId> = queue.waiting.lock().keys().copied().collect();
        ledgers.retain(|ledger| retries.get(ledger).is_none_or(|(_, due)| *due <= Instant::now()));
        for ledger in ledgers {
            let attempts = retries.remove(&ledger).map_or(1, |(failed, _)| failed + 1);
            let damage = queue.waiting.lock()[&ledger];
            let Err(error) = repair(peers, bookie, ledger, damage).await else {
                queue.finish(ledger, damage);
                continue;
            };
            warn!(%ledger, attempts, error = cli_tools::chain(&*error), "cannot repair corrupt entries from other bookies");
            if attempts < MAX_ATTEMPTS {
                retries.insert(ledger, (attempts, Instant::now() + Duration::from_secs(1 << attempts)));
            } else {
                queue.waiting.lock().remove(&ledger);
            }
        }
    }
}

async fn repair(peers: &RemotePeers, bookie: &BookieId, ledger: LedgerId, damage: Damage) -> Result<(), AnyError> {
    let client = match peers.client(ledger).await {
        Err(PeerError::NoLedger { .. }) => return Ok(()),
        client => client?,
    };
    if client.metadata(ledger).await?.is_none_or(|metadata| metadata.write_quorum == 1) {
        return Ok(());
    }
    // The last entries of an open ledger are beyond the LAC that its bookies know. A client may have asked for any id.
    let confirmed = client.open_read_only(ledger).await?.last_confirmed.0;
    let end = damage.last.0.clamp(confirmed, confirmed.saturating_add(NEIGHBOURS)).saturating_add(1);
    let (mut next, mut last_bad, mut failure) = (damage.first.0.max(0), damage.last.0, None);
    loop {
        let entries = EntryId(next)..EntryId(last_bad.saturating_add(NEIGHBOURS).min(end));
        next = entries.end.0;
        let check = client.check_replica(ledger, bookie, entries, OnDamage::Repair).await?;
        failure = failure.or(check.first_damaged);
        if check.repaired == 0 {
            return failure.map_or(Ok(()), |(_, error)| Err(error.into()));
        }
        info!(%ledger, entries = check.repaired, "repaired corrupt entries from other bookies");
        last_bad = next;
    }
}
