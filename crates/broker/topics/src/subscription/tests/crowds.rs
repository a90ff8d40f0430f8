//! Tests with many consumers on one subscription. Cost is measured by counting checks, not by time.

use super::*;

const CROWD: u64 = 1000;

fn crowd(sub_type: SubscriptionType) -> Play {
    let mut play = Play::new(sub_type, DispatchLimits { max_consumers: usize::MAX, ring_points: Some(3), ..limits() });
    play.subscription.partition = 0;
    (1..=CROWD).for_each(|key| play.word(&format!("+{key}")));
    play
}

/// Publishes `entries` entries with different keys one by one, and returns the average number of consumer checks per
/// entry.
fn looks_for_each(play: &mut Play, entries: u32) -> usize {
    LOOKS.set(0);
    for entry in 0..entries {
        play.entries.push(entry * 7919);
        play.word("d");
    }
    LOOKS.get() / entries as usize
}

#[test]
fn a_message_takes_a_few_looks_however_many_have_permits() {
    for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared, SubscriptionType::Failover] {
        for (first, permits) in [(1, 1), (1, 1000), (CROWD, 1000)] {
            let mut play = crowd(sub_type);
            (first..=CROWD).for_each(|key| play.word(&format!("f{key}*{permits}")));
            let looks = looks_for_each(&mut play, 200);
            assert!(looks <= 10, "{looks} looks: {sub_type:?}, {permits} permits from consumer {first} on");
            play.taken();
            (1..=CROWD).for_each(|key| play.word(&format!("f{key}*200")));
            play.word("d");
            assert_eq!(play.subscription.counters.messages_out, 200);
        }
    }
}

#[test]
fn nobody_is_looked_at_while_all_connections_are_full() {
    let mut play = crowd(SubscriptionType::Shared);
    (1..=CROWD).for_each(|key| play.word(&format!("f{key}*9")));
    for consumer in play.subscription.consumers().iter() {
        while play.out.admits(consumer.slot, 0, 1) {
            play.out.push(consumer.slot, Outgoing::ReachedEnd { consumer_id: 0 });
        }
    }
    assert_eq!(looks_for_each(&mut play, 5), 0);
    play.taken();
    play.word("d");
    assert_eq!(play.subscription.unacked(), 5);
}

#[test]
fn a_crowd_knows_who_is_active_without_all_being_told_each_time() {
    let mut play = crowd(SubscriptionType::Failover);
    let mut beliefs = BTreeMap::new();
    for round in 0..50 {
        let told = play.taken();
        assert!(round == 0 || told.len() <= 2, "{} were told", told.len());
        for (_, item) in told {
            let Outgoing::ActiveConsumerChange { consumer_id, is_active } = item else { panic!("{item:?}") };
            beliefs.insert(consumer_id, is_active);
        }
        let active = play.subscription.active_key().unwrap();
        assert!(play.subscription.consumers().iter().all(|one| beliefs[&one.key] == (one.key == active)));
        play.word(&if round % 3 == 0 { format!("+{}p-1", 2 * CROWD + round) } else { format!("-{active}") });
    }
}

#[test]
fn what_is_held_for_long_is_found_behind_much_that_came_and_went() {
    let mut play = Play::new(SubscriptionType::Shared, limits());
    "+1 +2 f1*999 e e d".split(' ').for_each(|word| play.word(word));
    for entry in 2..100 {
        format!("e r1:1 d a2:{entry}").split(' ').for_each(|word| play.word(word));
        play.taken();
    }
    assert!(play.subscription.consumer(1).unwrap().sent.len() < 30);
    "-1 f2*9 d".split(' ').for_each(|word| play.word(word));
    assert_eq!(play.seen(), "2=0 2=1+98");
}

#[test]
fn a_higher_limit_lets_a_blocked_consumer_go_on() {
    let mut play = Play::new(SubscriptionType::Shared, DispatchLimits { unacked_per_consumer: 1, ..limits() });
    "+1 f1*9 e e d".split(' ').for_each(|word| play.word(word));
    assert!(play.subscription.set_limits(limits()));
    play.word("d");
    assert_eq!(play.seen(), "1=0 1=1");
}

#[test]
fn an_idle_subscription_is_small() {
    assert!(size_of::<Subscription>() <= 800, "{} bytes", size_of::<Subscription>());
}
