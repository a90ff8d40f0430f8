use super::*;
use crate::GroupError::*;

/// The instance id is the first letter of the member id.
fn as_static(mut join: Join) -> Join {
    join.identity.instance_id = Some(join.new_member_id[..1].to_owned());
    join
}

#[test]
fn a_new_member_gets_its_id_first_and_then_a_generation() {
    let mut h = Harness::new();
    let first = Join { can_repeat: true, ..new_member("a") };
    assert_eq!(h.call(Call::Join(first.clone())), Ok(Answer::MemberIdRequired("a".to_owned())));
    h.wait(SESSION_MS);
    assert_eq!((h.call(Call::Join(rejoin("a", ""))), h.coordinator.used_bytes()), (Err(UnknownMember), 0));

    h.call(Call::Join(first)).unwrap();
    let token = h.send(Call::Join(rejoin("a", "")));
    let joined = h.joined(token);
    assert_eq!((joined.generation, joined.leader.as_str(), joined.members.len()), (1, "a", 1));
    assert_eq!(h.commit(member("a", 1), 5, None), Err(RebalanceInProgress));
    let token = h.sync("a", 1, &[("a", "0123")]);
    assert_eq!(h.synced(token), "0123");
    assert_eq!((h.heartbeat("a", 0), h.heartbeat("x", 1)), (Err(IllegalGeneration), Err(UnknownMember)));
}

#[test]
fn wrong_joins_are_refused() {
    let mut h = Harness::with_two_members(|join| join);
    let other = vec![Protocol { name: "sticky".to_owned(), metadata: Bytes::new() }];
    let large = vec![Protocol { name: "range".to_owned(), metadata: vec![0; 600_000].into() }];
    for (join, error) in [
        (Join { session_timeout_ms: 999, ..new_member("c") }, InvalidSessionTimeout),
        (Join { protocols: other, ..new_member("c") }, InconsistentProtocol),
        (Join { protocol_type: "connect".to_owned(), ..new_member("c") }, InconsistentProtocol),
        (Join { protocols: large, ..new_member("c") }, GroupTooLarge),
        (rejoin("c", ""), UnknownMember),
    ] {
        assert_eq!((h.call(Call::Join(join)), h.state()), (Err(error), "Stable"));
    }
    h.coordinator.set_room(0);
    assert_eq!(h.call(Call::Join(new_member("c"))), Err(GroupTooLarge));
    h.send(Call::Join(rejoin("b", "23")));
    assert_eq!(h.state(), "PreparingRebalance", "existing members need no room");
}

#[test]
fn a_member_that_leaves_completes_the_rebalance_that_waits_for_it() {
    let mut h = Harness::with_two_members(|join| join);
    let token = h.send(Call::Join(rejoin("a", "")));
    assert_eq!(h.heartbeat("b", 2), Err(RebalanceInProgress));
    assert_eq!(h.commit(member("b", 2), 5, None), Ok(Answer::Done));
    let leaving = vec![member("b", 0).identity, member("x", 0).identity];
    assert_eq!(h.call(Call::Leave(leaving)), Ok(Answer::Each(vec![Ok(()), Err(UnknownMember)])));
    assert_eq!(h.joined(token).generation, 3);
}

#[test]
fn members_that_do_not_join_or_sync_in_time_are_removed() {
    let mut h = Harness::with_two_members(|join| join);
    let token = h.send(Call::Join(new_member("c")));
    // `a` vanishes, and `b` only sends heartbeats.
    for _ in 0..6 {
        assert_eq!((h.heartbeat("b", 2), h.replies.contains_key(&token)), (Err(RebalanceInProgress), false));
        h.wait(REBALANCE_MS / 6);
    }
    assert_eq!(h.joined(token).members.len(), 1);
    for _ in 0..6 {
        assert_eq!(h.heartbeat("c", 3), Ok(Answer::Done));
        h.wait(REBALANCE_MS / 6);
    }
    assert_eq!(h.heartbeat("c", 3), Err(UnknownMember));
}

#[test]
fn the_initial_delay_gathers_members_in_one_generation() {
    let mut h = Harness::new();
    h.config.initial_rebalance_delay_ms = 3000;
    h.restart();
    let token = h.send(Call::Join(new_member("a")));
    h.wait(2000u32);
    h.send(Call::Join(new_member("b")));
    h.wait(2999u32);
    assert!(h.replies.is_empty());
    h.wait(1u32);
    assert_eq!(h.joined(token).members.len(), 2);
}

#[test]
fn a_static_member_comes_back_without_a_rebalance() {
    let mut h = Harness::with_two_members(as_static);
    let token = h.send(Call::Join(as_static(new_member("a2"))));
    let joined = h.joined(token);
    assert_eq!((joined.generation, joined.leader.as_str(), joined.members.len()), (2, "a", 0));
    h.restart();
    let token = h.sync("a2", 2, &[]);
    assert_eq!((h.synced(token).as_str(), h.heartbeat("b", 2)), ("01", Ok(Answer::Done)));
    let old = Identity { member_id: "a".to_owned(), instance_id: Some("a".to_owned()) };
    assert_eq!(h.call(Call::Heartbeat(Membership { identity: old, generation: 2 })), Err(FencedInstance));

    let token = h.send(Call::Join(Join { can_skip_assignment: true, ..as_static(new_member("a3")) }));
    let joined = h.joined(token);
    assert_eq!((joined.leader.as_str(), joined.members.len(), joined.skips_assignment), ("a3", 2, true));
}

#[test]
fn no_reply_leaves_before_its_records_are_durable() {
    let mut h = Harness::new();
    h.is_writing = false;
    let tokens = [h.send(Call::Join(new_member("a"))), h.send(Call::Describe)];
    assert!(h.replies.is_empty());
    h.event(Event::Durable { batch: 1 });
    assert_eq!(h.replies.keys().copied().collect::<Vec<_>>(), tokens);
    h.is_writing = true;
    h.restart();
    assert_eq!(h.heartbeat("a", 1), Err(RebalanceInProgress));
}
