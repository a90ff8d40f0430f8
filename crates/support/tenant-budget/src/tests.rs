use std::pin::pin;
use std::task::{Context, Waker};

use super::Purpose::{Connections, Count, Deliveries, Stored};
use super::*;

/// Each account in turn takes all the room that it has, which must be the amount given with it.
fn check(limit: usize, turns: &[(&str, Purpose, usize)]) {
    let budget = TenantBudget::new("the limit", limit);
    let mut charges = Vec::new();
    for (tenant, purpose, expected) in turns {
        let account = budget.account(tenant, *purpose);
        assert_eq!(account.room(), *expected, "{tenant} {purpose:?}");
        assert!(account.try_charge(expected + 1).is_err());
        let before = account.used();
        charges.push(account.try_charge(*expected).unwrap());
        assert_eq!(account.used(), before + expected);
    }
    assert_eq!(budget.used(), turns.iter().map(|(.., amount)| amount).sum());
    drop(charges);
    assert_eq!((budget.used(), budget.used_by_tenant()), (0, Vec::new()));
}

#[test]
fn a_tenant_leaves_room_for_the_next() {
    check(1000, &[("a", Count, 900), ("a", Count, 0), ("b", Count, 90), (NO_TENANT, Count, 9), ("a", Count, 0)]);
    check(3, &[("a", Count, 3), ("b", Count, 0)]);
}

#[test]
fn a_purpose_leaves_room_for_the_other_purposes_of_its_tenant() {
    check(6400, &[("a", Stored, 4320), ("a", Deliveries, 1080), ("a", Connections, 270), ("b", Stored, 493)]);
}

#[test]
fn a_forced_charge_exceeds_the_limit_but_leaves_room_for_others() {
    let budget = TenantBudget::new("the limit", 100);
    let mut replayed = budget.account("a", Stored).force_charge(150);
    assert_eq!(replayed.try_grow(1).unwrap_err().to_string(), "tenant `a` has used up its share of the limit");
    assert_eq!((budget.account("b", Stored).room(), budget.account("a", Connections).room()), (22, 17));
    replayed.try_resize(120).unwrap();
    assert_eq!(budget.used_by_tenant(), [("a".into(), 120)]);
}

#[test]
fn a_waiter_continues_when_another_tenant_has_released_enough() {
    let budget = TenantBudget::new("the limit", 100);
    let (mut held, account) = (budget.account("a", Count).force_charge(90), budget.account("b", Count));
    let (mut waiting, cx) = (pin!(account.wait_for_room(18)), &mut Context::from_waker(Waker::noop()));
    assert!(waiting.as_mut().poll(cx).is_pending());
    held.shrink(5);
    assert!(waiting.as_mut().poll(cx).is_pending());
    held.shrink(5);
    assert!(waiting.as_mut().poll(cx).is_ready());
}

#[test]
fn a_coarse_charge_takes_half_of_what_is_left_and_always_gets_one_step() {
    let budget = TenantBudget::new("the limit", 1000);
    let account = budget.account("a", Count);
    let fill = || {
        let mut charge = CoarseCharge::new(&account, 10);
        ((0..).find(|amount| !charge.update(*amount)).unwrap(), charge)
    };
    let mut holders: Vec<_> = (0..8).map(|_| fill()).collect();
    assert_eq!(holders.iter().map(|(amount, _)| *amount).collect::<Vec<_>>(), [460, 230, 110, 60, 30, 10, 10, 10]);
    assert!(holders[0].1.update(9));
    assert_eq!(budget.used(), 460);
    assert!(holders[1].1.update(230));
}
