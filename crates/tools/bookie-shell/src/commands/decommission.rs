//! Commands that remove bookies from the cluster by re-replicating their entries to other bookies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use auto_recovery::worker::{DeferralConfig, Outcome};
use auto_recovery::{Catalog, Decommission, Locks, Repairer, Stats, UnderReplication, WorkerConfig};
use bookkeeper_proto::{BookieId, LedgerId, LedgerState, LedgersRoot};
use ledger::directory::RemoteBookies;
use ledger::placement::Policy;
use metadata::{Expected, MetadataStore};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::runtime::Handle;

use super::CommandContext;
use crate::failure::metadata as failed;
use crate::{Failure, client};

/// The interval between scans of all ledger metadata.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The holder name stored in a ledger's replication lock while this process repairs the ledger.
const HOLDER: &str = "hulse-shell-recover";

/// The maximum number of entries that are copied in one batch.
const BATCH: usize = 1000;

/// `decommissionbookie`: waits until the cluster's auto-recovery has replaced a stopped bookie everywhere, and deletes its cookie.
pub(super) async fn decommission(
    call: &mut CommandContext<'_, '_>,
    store: &Arc<dyn MetadataStore>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    let id = call.args.value("bookieid").or(call.settings.bookie_id.as_deref());
    let id = id.ok_or_else(|| Failure::Usage("name the bookie with -bookieid".to_owned()))?;
    let bookie = BookieId::parse(id).map_err(|error| Failure::Usage(error.to_string()))?;
    let catalog = catalog(store);
    let decommission = Decommission {
        catalog,
        nodes: under_replication.clone(),
        bookie: bookie.clone(),
        poll_interval: RESCAN_INTERVAL,
    };
    let (mut last, mut printed) = (None, Ok(()));
    let waited = decommission.run(|left| {
        // An output error is reported only at the end, because it does not affect the cluster's progress.
        if last.replace(left) != Some(left) && printed.is_ok() {
            printed =
                call.console.print_line(format!("Ledgers of bookie {bookie} that are not replicated yet: {left}"));
        }
    });
    waited.await?;
    printed?;
    call.console.print_line(format!(
        "The ledgers stored in the given decommissioning bookie: {bookie} are properly replicated"
    ))?;
    if delete_cookie(&**store, &bookie).await? {
        call.console.print_line(format!("Cookie of the decommissioned bookie: {bookie} is deleted successfully"))?;
    }
    Ok(())
}

/// `recover`: re-replicates the ledgers of the named bookies from this process.
pub(super) async fn recover(
    call: &mut CommandContext<'_, '_>,
    store: &Arc<dyn MetadataStore>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    let [names] = &call.args.arguments[..] else {
        return Err(Failure::Usage("`recover` needs one argument: bookie ids, separated by commas".to_owned()));
    };
    let parsed: Result<BTreeSet<BookieId>, _> = names.split(',').map(BookieId::parse).collect();
    let leaving = parsed.map_err(|error| Failure::Usage(error.to_string()))?;
    let catalog = catalog(store);
    let ledgers = ledgers_of(call, &catalog, &leaving).await?;
    if call.args.has("query") || call.args.has("dryrun") {
        for ledger in &ledgers {
            call.console.print_line(format!("ledgerID: {}", call.formats.ledger.show(*ledger)))?;
        }
        return call.console.print_line(format!("Ledgers to recover: {}", ledgers.len()));
    }
    if !call.args.has("force") {
        call.console.print_line(format!("Bookies : {names}"))?;
        if !call.console.confirm("Are you sure to recover them :")? {
            return Err(Failure::Refused("nothing was changed".to_owned()));
        }
    }
    let mut repairer = repairer(call, store, catalog)?.without(leaving.iter().cloned().collect());
    let mut locks = Locks::new(under_replication.clone(), HOLDER.to_owned(), rand::make_rng::<StdRng>().random());
    let (mut recovered, mut left) = (0, 0);
    for ledger in ledgers {
        if !locks.claim(ledger).await? {
            left += 1;
            call.console
                .print_line(format!("Ledger {ledger} is not recovered: another process holds its replication lock"))?;
            continue;
        }
        let result = repairer.repair(ledger, true).await;
        locks.release(ledger).await?;
        let problem = match result {
            Ok(done) if done.outcome == Outcome::Complete => {
                recovered += 1;
                continue;
            }
            Ok(_) => "some of its bookies did not report which entries they have".to_owned(),
            Err(error) if call.args.has("skipUnrecoverableLedgers") => error.to_string(),
            Err(error) => return Err(Failure::Repair { ledger, source: Box::new(error) }),
        };
        left += 1;
        call.console.print_line(format!("Ledger {ledger} is not recovered: {problem}"))?;
    }
    call.console.print_line(format!("Recovered ledgers: {recovered}"))?;
    if left > 0 {
        return Err(Failure::Refused(format!("{left} ledgers are not recovered")));
    }
    if call.args.has("deleteCookie") {
        for bookie in &leaving {
            delete_cookie(&**store, bookie).await?;
        }
    }
    Ok(())
}

/// Returns the ledgers that have a replica on one of the `leaving` bookies, restricted by `-ledger` and
/// `-skipOpenLedgers`.
async fn ledgers_of(
    call: &CommandContext<'_, '_>,
    catalog: &Catalog,
    leaving: &BTreeSet<BookieId>,
) -> Result<BTreeSet<LedgerId>, Failure> {
    let mut index = catalog.index().await?;
    let mut ledgers: BTreeSet<LedgerId> = leaving.iter().filter_map(|bookie| index.remove(bookie)).flatten().collect();
    if let Some(text) = call.args.value("ledger") {
        let only = call.formats.ledger.read(text)?;
        ledgers.retain(|ledger| *ledger == only);
    }
    if call.args.has("skipOpenLedgers") {
        let mut closed = BTreeSet::new();
        for ledger in ledgers {
            let found = catalog.find(ledger).await?;
            if found.is_some_and(|found| matches!(found.metadata.state, LedgerState::Closed { .. })) {
                closed.insert(ledger);
            }
        }
        ledgers = closed;
    }
    Ok(ledgers)
}

fn repairer(
    call: &CommandContext<'_, '_>,
    store: &Arc<dyn MetadataStore>,
    catalog: Catalog,
) -> Result<Repairer, Failure> {
    let config = client::config(call.settings)?;
    let bookies = RemoteBookies::new(store.clone(), LedgersRoot::default(), config, Handle::current());
    let config = WorkerConfig {
        holder: HOLDER.to_owned(),
        // Try each ledger once without delays, because an operator is waiting.
        waits: DeferralConfig {
            open_ledger: Duration::ZERO,
            initial_backoff: Duration::ZERO,
            max_backoff: Duration::ZERO,
        },
        batch_size: BATCH,
        bytes_per_second: call.args.number::<u64>("replicationRate")?.filter(|rate| *rate > 0),
        policy: Policy::default(),
        repairs_placement: false,
    };
    Ok(Repairer::new(catalog, Arc::new(bookies), &config, Arc::new(Stats::default())))
}

fn catalog(store: &Arc<dyn MetadataStore>) -> Catalog {
    Catalog { store: store.clone(), root: LedgersRoot::default() }
}

/// Deletes a bookie's cookie. Returns `false` if it had none.
async fn delete_cookie(store: &dyn MetadataStore, bookie: &BookieId) -> Result<bool, Failure> {
    let path = LedgersRoot::default().cookie(bookie);
    match store.delete(&path, Expected::Any).await {
        Ok(()) => Ok(true),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(failed("delete", &path)(error)),
    }
}
