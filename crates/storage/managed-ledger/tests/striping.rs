//! A ledger of three bookies loses one, and there is no spare.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bookkeeper_proto::label::LabelKey;
use bookkeeper_proto::{BookieId, EntryId};
use ledger::{BookieAccess, Bookies, Ledgers, LedgersConfig, NotEnoughBookies, Quorums};
use managed_ledger::{Effect, Effects, ManagedLedger, ManagedLedgerConfig, Retention};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::fixture::{Driver, Fixture, block_on};

/// One bookie under `running` different ids.
struct Cluster {
    bookie: Arc<dyn BookieAccess>,
    running: AtomicUsize,
}

#[async_trait]
impl Bookies for Cluster {
    async fn reach(&self, _: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        Some(self.bookie.clone())
    }

    fn choose(&self, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.check_writable(quorums)?;
        Ok((0..quorums.ensemble()).map(|number| BookieId(format!("bookie-{number}:3181"))).collect())
    }

    fn replace(
        &self,
        _: Quorums,
        _: &[BookieId],
        _: usize,
        _: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies> {
        Err(NotEnoughBookies { wanted: 1, available: 0 })
    }

    fn can_replace(&self) -> bool {
        true
    }

    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies> {
        let (wanted, available) = (quorums.ensemble(), self.running.load(Ordering::Relaxed));
        if available < wanted { Err(NotEnoughBookies { wanted, available }) } else { Ok(()) }
    }
}

/// Confirms add 0, and loses a bookie while adds 1 and 2 are in flight. Returns once the ledger is stuck.
fn stuck() -> (Fixture, Arc<Cluster>, ManagedLedger, Driver) {
    stuck_after(1)
}

fn stuck_after(confirmed: u64) -> (Fixture, Arc<Cluster>, ManagedLedger, Driver) {
    let retention = Retention::from_policy(-1, -1);
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { retention, ..ManagedLedgerConfig::default() });
    let cluster = Arc::new(Cluster { bookie: fixture.bookie.clone(), running: 3.into() });
    let quorums = Quorums::new(3, 2, 2).unwrap();
    let config = LedgersConfig { quorums, opportunistic_striping: true, ..LedgersConfig::default() };
    let (store, rng) = (fixture.context.metadata.clone(), StdRng::seed_from_u64(1));
    fixture.context.ledgers =
        Arc::new(Ledgers::with_bookies(store, cluster.clone(), config, rng).with_label_key(LabelKey::new(b"secret")));
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    (0..confirmed).for_each(|token| driver.add(&fixture, &mut ml, token, 1));
    driver.settle(&mut fixture, &mut ml);
    driver.add(&fixture, &mut ml, 1, 2);
    driver.add(&fixture, &mut ml, 2, 1);
    cluster.running.store(2, Ordering::Relaxed);
    driver.fail_one(&fixture, &mut ml, true);
    driver.run_task(&fixture, &mut ml, 0);
    (fixture, cluster, ml, driver)
}

/// Lists the results of the adds as `token@entry#index`, or `token!` for a failure.
fn results(driver: &Driver) -> String {
    let result = |effect: &Effect| match effect {
        Effect::Added { token, position, index } => Some(format!("{token}@{}#{index}", position.entry)),
        Effect::AddFailed { token, .. } => Some(format!("{token}!")),
        _ => None,
    };
    driver.seen.iter().filter_map(result).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_adds_in_flight_go_to_a_ledger_with_a_smaller_ensemble() {
    for is_closing in [false, true] {
        let (mut fixture, _, mut ml, mut driver) = stuck();
        driver.add(&fixture, &mut ml, 3, 1);
        if is_closing {
            let mut out = Effects::new();
            ml.close(fixture.now, 9, &mut out);
            driver.take(&mut out);
        }
        driver.settle(&mut fixture, &mut ml);
        assert_eq!(results(&driver), "0@0#0 1@0#2 2@1#3 3@2#4");
        assert_eq!(
            driver.seen.iter().any(|effect| matches!(effect, Effect::Closed { result: Ok(()), .. })),
            is_closing
        );

        let (ledgers, last) = (&fixture.context.ledgers, ml.last_confirmed().ledger);
        assert_eq!(block_on(ledgers.metadata(last)).unwrap().unwrap().ensemble_size, 2);
        let entries = block_on(ledgers.read(last, EntryId(0), EntryId(2), 1 << 20)).unwrap();
        // The broker entry metadata comes first: a magic number of two bytes, a size of four, and that many bytes.
        let payloads = entries.iter().map(|entry| entry.payload().slice(6 + usize::from(entry.payload()[5])..));
        assert_eq!(payloads.collect::<Vec<_>>(), ["payload 1", "payload 2", "payload 3"]);
        assert_eq!(fixture.open().stats().entries, 4);
    }
}

#[test]
fn they_fail_if_that_ledger_cannot_be_created() {
    let (mut fixture, cluster, mut ml, mut driver) = stuck();
    cluster.running.store(1, Ordering::Relaxed);
    driver.settle(&mut fixture, &mut ml);
    assert_eq!(results(&driver), "0@0#0 1! 2!");
}

#[test]
fn a_repeated_first_entry_has_only_the_label_of_its_new_ledger() {
    let (mut fixture, _, mut ml, mut driver) = stuck_after(0);
    driver.settle(&mut fixture, &mut ml);
    let last = ml.last_confirmed().ledger;
    let entries = block_on(fixture.context.ledgers.read(last, EntryId(0), EntryId(1), 1 << 20)).unwrap();
    let first = entries[0].payload();
    assert_eq!(LabelKey::new(b"secret").find(last, &first).unwrap().bookies.len(), 2);
    assert_eq!(first.slice(6 + usize::from(first[5])..), "payload 1");
    assert_eq!(ml.stats().bytes, entries[1].header.length);
}
