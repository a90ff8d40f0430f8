//! A clock that is behind for a while must not make retention delete young messages.

use managed_ledger::{Effects, ManagedLedger, ManagedLedgerConfig, Retention};

use crate::fixture::{Driver, Fixture};

const DAY_MS: u64 = 86_400_000;

/// Returns the entries that are left after the periodic work.
fn entries_after_tick(fixture: &mut Fixture, ml: &mut ManagedLedger) -> u64 {
    let mut driver = Driver::default();
    driver.tick(fixture, ml);
    driver.settle(fixture, ml);
    ml.stats().entries
}

#[test]
fn a_ledger_is_never_older_than_its_last_entry() {
    for is_restarted in [true, false] {
        let retention = Retention::from_policy(7 * 24 * 60, -1);
        let mut fixture = Fixture::new(1, ManagedLedgerConfig { retention, ..ManagedLedgerConfig::default() });
        fixture.advance_clock(400 * DAY_MS);
        let (mut ml, mut driver) = (fixture.open(), Driver::default());
        (0..100).for_each(|token| driver.add(&fixture, &mut ml, token, 1));
        driver.settle(&mut fixture, &mut ml);

        fixture.now.unix_ms -= 365 * DAY_MS;
        if is_restarted {
            ml = fixture.open();
        } else {
            let mut out = Effects::new();
            ml.request_rollover(&mut out);
            driver.take(&mut out);
            driver.settle(&mut fixture, &mut ml);
        }
        assert_eq!(entries_after_tick(&mut fixture, &mut ml), 100);
        assert!(ml.stats().ledgers[0].closed_ms.is_some());
        fixture.now.unix_ms += 365 * DAY_MS;

        fixture.advance_clock(6 * DAY_MS);
        assert_eq!(entries_after_tick(&mut fixture, &mut ml), 100, "restarted: {is_restarted}");
        fixture.advance_clock(2 * DAY_MS);
        assert_eq!(entries_after_tick(&mut fixture, &mut ml), 0, "restarted: {is_restarted}");
    }
}
