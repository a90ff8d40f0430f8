//! Tests with many consumers on one subscription. Cost is measured by counting checks, not by time.

use super::*;

const CONSUMERS: u64 = 1000;

fn with_many_consumers(sub_type: SubscriptionType) -> Fixture {
    let mut fixture =
        Fixture::new(sub_type, DispatchLimits { max_consumers: usize::MAX, ring_points: Some(3), ..limits() });
    fixture.subscription.partition = 0;
    (1..=CONSUMERS).for_each(|key| fixture.run_step(&format!("+{key}")));
    fixture
}

/// Publishes `entries` entries with different keys one by one, and returns the average number of consumer checks per
/// entry.
fn checks_per_entry(fixture: &mut Fixture, entries: u32) -> usize {
    CONSUMER_CHECKS.set(0);
    for entry in 0..entries {
        fixture.entries.push(entry * 7919);
        fixture.run_step("d");
    }
    CONSUMER_CHECKS.get() / entries as usize
}

#[test]
fn a_message_takes_few_checks_however_many_consumers_have_permits() {
    for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared, SubscriptionType::Failover] {
        for (first, permits) in [(1, 1), (1, 1000), (CONSUMERS, 1000)] {
            let mut fixture = with_many_consumers(sub_type);
            (first..=CONSUMERS).for_each(|key| fixture.run_step(&format!("f{key}*{permits}")));
            let checks = checks_per_entry(&mut fixture, 200);
            assert!(checks <= 10, "{checks} looks: {sub_type:?}, {permits} permits from consumer {first} on");
            fixture.taken();
            (1..=CONSUMERS).for_each(|key| fixture.run_step(&format!("f{key}*200")));
            fixture.run_step("d");
            assert_eq!(fixture.subscription.counters.messages_out, 200);
        }
    }
}

#[test]
fn no_consumer_is_checked_while_all_connections_are_full() {
    let mut fixture = with_many_consumers(SubscriptionType::Shared);
    (1..=CONSUMERS).for_each(|key| fixture.run_step(&format!("f{key}*9")));
    for consumer in fixture.subscription.consumers().iter() {
        while fixture.out.admits(consumer.slot, 0, 1) {
            fixture.out.push(consumer.slot, Outgoing::ReachedEnd { consumer_id: 0 });
        }
    }
    assert_eq!(checks_per_entry(&mut fixture, 5), 0);
    fixture.taken();
    fixture.run_step("d");
    assert_eq!(fixture.subscription.unacked(), 5);
}

#[test]
fn failover_with_many_consumers_notifies_only_those_affected() {
    let mut fixture = with_many_consumers(SubscriptionType::Failover);
    let mut last_notified = BTreeMap::new();
    for round in 0..50 {
        let notified = fixture.taken();
        assert!(round == 0 || notified.len() <= 2, "{} were told", notified.len());
        for (_, item) in notified {
            let Outgoing::ActiveConsumerChange { consumer_id, is_active } = item else { panic!("{item:?}") };
            last_notified.insert(consumer_id, is_active);
        }
        let active = fixture.subscription.active_key().unwrap();
        assert!(fixture.subscription.consumers().iter().all(|one| last_notified[&one.key] == (one.key == active)));
        fixture.run_step(&if round % 3 == 0 { format!("+{}p-1", 2 * CONSUMERS + round) } else { format!("-{active}") });
    }
}

#[test]
fn long_unacknowledged_entries_survive_pruning_of_sent_positions() {
    let mut fixture = Fixture::new(SubscriptionType::Shared, limits());
    "+1 +2 f1*999 e e d".split(' ').for_each(|word| fixture.run_step(word));
    for entry in 2..100 {
        format!("e r1:1 d a2:{entry}").split(' ').for_each(|word| fixture.run_step(word));
        fixture.taken();
    }
    assert!(fixture.subscription.consumer(1).unwrap().sent.len() < 30);
    "-1 f2*9 d".split(' ').for_each(|word| fixture.run_step(word));
    assert_eq!(fixture.output(), "2=0 2=1+98");
}

#[test]
fn a_higher_limit_lets_a_blocked_consumer_go_on() {
    let mut fixture = Fixture::new(SubscriptionType::Shared, DispatchLimits { unacked_per_consumer: 1, ..limits() });
    "+1 f1*9 e e d".split(' ').for_each(|word| fixture.run_step(word));
    assert!(fixture.subscription.set_limits(limits()));
    fixture.run_step("d");
    assert_eq!(fixture.output(), "1=0 1=1");
}

#[test]
fn an_idle_subscription_is_small() {
    assert!(size_of::<Subscription>() <= 800, "{} bytes", size_of::<Subscription>());
}
