//! Large groups. A batch has 1 MiB here, a fifth of the default.

use super::consumer::heartbeat;
use super::*;
use crate::GroupError::GroupTooLarge;

fn topic_names(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("orders-of-a-shop-{number:03}"))
}

/// Returns the join of a member that subscribes to so many topics, and owns `owned`.
fn with_topics(join: Join, count: usize, owned: NamedPartitions) -> Join {
    let metadata = Subscription { topics: topic_names(count).collect(), owned }.encode();
    let topics = topic_names(count).map(|name| format!("persistent://public/default/{name}")).collect();
    Join { protocols: vec![Protocol { name: "range".to_owned(), metadata }], topics, ..join }
}

/// Offers members to a new group until one is refused, or `offered` have joined. Each then gets a partition of every
/// topic and reports those in a second rebalance. Returns their number.
fn fill_and_rebalance(h: &mut Harness, offered: usize, topics: usize) -> usize {
    h.config.initial_rebalance_delay_ms = 1;
    h.restart();
    let mut ids = Vec::new();
    for id in (0..offered).map(|number| format!("consumer-{number:04}")) {
        let token = h.send(Call::Join(with_topics(new_member(&id), topics, NamedPartitions::new())));
        match h.replies.remove(&token) {
            None => ids.push(id),
            Some(reply) => {
                assert_eq!(reply, Err(GroupTooLarge));
                break;
            }
        }
    }
    h.coordinator.set_room(0);
    let charged = h.coordinator.used_bytes();
    h.wait(1u32);
    let owned: NamedPartitions = topic_names(topics).map(|name| (name, [0].into())).collect();
    let assignment = consumer_protocol::encode_assignment(&owned);
    for generation in [1, 2] {
        let assignments = ids.iter().map(|id| (id.clone(), assignment.clone())).collect();
        let sync = SyncGroup { member: member(&ids[0], generation), assignments, ..SyncGroup::default() };
        assert!(matches!(h.call(Call::Sync(sync)), Ok(Answer::Synced { .. })), "generation {generation}");
        if generation == 1 {
            for id in &ids {
                h.send(Call::Join(with_topics(rejoin(id, ""), topics, owned.clone())));
            }
        }
    }
    assert!(h.replies.values().all(Result::is_ok));
    assert_eq!(h.coordinator.used_bytes(), charged, "the headroom was charged at the admission");
    ids.len()
}

#[test]
fn a_classic_group_admits_what_kafka_could_store_and_serves_all_that_it_admits() {
    // The subscriptions of these members alone take about a fifth of Kafka's limit.
    for (topics, members) in [(500, 19), (20, 430)] {
        let mut h = Harness::new();
        let admitted = fill_and_rebalance(&mut h, 2 * members, topics);
        assert!((members..2 * members).contains(&admitted), "{admitted} members of {topics} topics");
        h.restart();
        assert_eq!(h.state(), "Stable");
    }
}

#[test]
fn members_that_fill_their_tenants_memory_still_get_their_assignments() {
    let mut h = Harness::new();
    h.send(Call::Join(new_member("a")));
    h.coordinator.set_room(0);
    let sync = |generation, bytes| {
        let assignments = [("a".to_owned(), vec![0; bytes].into())].into();
        Call::Sync(SyncGroup { member: member("a", generation), assignments, ..SyncGroup::default() })
    };
    let charged = h.coordinator.used_bytes();
    assert!(h.call(sync(1, 4000)).is_ok());
    h.restart();
    h.coordinator.set_room(0);
    assert_eq!(h.coordinator.used_bytes(), charged);
    h.send(Call::Join(rejoin("a", "")));
    assert_eq!(h.call(sync(2, 8000)), Err(GroupTooLarge), "a replay brings no more headroom");
}

/// Returns a KIP-848 group whose records take several batches. Each member has two partitions.
fn large_consumer_group() -> Harness {
    let mut h = Harness::new();
    h.partitions = 80;
    for number in 0..40 {
        let client = ClientInfo { id: "c".repeat(30_000), host: "h".repeat(30_000) };
        let joining = ConsumerHeartbeat {
            client,
            assignor: Some(Assignor::Range),
            ..heartbeat(&format!("m{number:02}"), 0, None)
        };
        assert!(h.call(Call::ConsumerHeartbeat(joining)).is_ok(), "member {number}");
    }
    h
}

#[test]
fn a_rebalance_that_a_crash_has_cut_short_is_completed_by_the_replay() {
    let mut h = large_consumer_group();
    h.restart();
    let before = h.log.len();
    h.call(Call::Leave(vec![member("m39", 0).identity])).unwrap();
    let whole = h.log.clone();
    assert!(whole[before..].iter().map(Record::stored_bytes).sum::<usize>() > h.config.max_batch_bytes);
    for kept in [1, 2, 20] {
        h.log = whole[..before + kept].to_vec();
        h.restart();
        let Ok(Answer::Description(Description::Consumer { members, .. })) = h.call(Call::Describe) else { panic!() };
        let mut targets = Vec::from_iter(members.iter().flat_map(|one| &one.target).map(|(_, index)| *index));
        targets.sort_unstable();
        assert_eq!(targets, Vec::from_iter(0..80), "{kept} records");
    }
}

#[test]
fn a_member_keeps_its_partitions_if_its_topic_grows_beyond_a_limit() {
    let mut h = Harness::new();
    assert_eq!(h.shown(heartbeat("a", 0, None)), "1:0123");
    h.coordinator.set_room(0);
    assert_eq!(h.shown(heartbeat("b", 0, None)), "GroupTooLarge");
    for (partitions, epoch, expected, is_withheld) in [(6, 1, "2:012345", false), (1000, 2, "2:-", true)] {
        h.partitions = partitions;
        h.wait(2000u32);
        assert_eq!(h.shown(heartbeat("a", epoch, None)), expected);
        assert_eq!(h.coordinator.take_withheld(), is_withheld);
    }
}
