use super::*;
use crate::GroupError::*;

fn nobody() -> Membership {
    member("", -1)
}

impl Harness {
    fn outcomes(&mut self) -> u64 {
        let token = self.request(Request::CountOutcomes);
        let Ok(Answer::Outcomes(outcomes)) = self.reply(token) else { panic!("no count") };
        outcomes
    }

    fn end(&mut self, producer_id: i64, is_committed: bool) {
        let token = self.request(Request::EndTransaction { producer_id, is_committed });
        assert_eq!(self.reply(token), Ok(Answer::Done));
    }
}

/// The coordinator restarts after each step. `expected` has the committed offset, and whether another one is staged.
fn check(steps: &str, expected: (Option<i64>, bool)) {
    let mut h = Harness::new();
    for step in steps.split(", ") {
        let (words, number) = (Vec::from_iter(step.split(' ')), |word: &str| word.parse::<i64>().unwrap());
        match words[..] {
            ["commit", offset] => assert_eq!(h.commit(nobody(), number(offset), None), Ok(Answer::Done)),
            ["producer", id, "stages", offset] => {
                let staging = Staging { producer_id: number(id), outcomes: h.outcomes() };
                assert_eq!(h.commit(nobody(), number(offset), Some(staging)), Ok(Answer::Done));
            }
            ["producer", id, "commits"] => h.end(number(id), true),
            ["producer", id, "aborts"] => h.end(number(id), false),
            _ => panic!("unknown step `{step}`"),
        }
        let live = h.offset();
        h.restart();
        assert_eq!(h.offset(), live, "{steps}");
    }
    assert_eq!(h.offset(), expected, "{steps}");
}

#[test]
fn the_offset_that_arrived_last_wins_once_it_is_committed() {
    check("commit 5, commit 3", (Some(3), false));
    check("commit 1, producer 1 stages 5", (Some(1), true));
    check("commit 1, producer 1 stages 5, producer 1 aborts", (Some(1), false));
    check("commit 1, producer 1 stages 5, producer 1 commits, producer 1 commits", (Some(5), false));
    check("producer 1 stages 5, commit 6, producer 1 commits", (Some(6), false));
    check("producer 1 stages 5, producer 2 stages 6, producer 1 commits", (Some(5), true));
    check("producer 1 stages 5, producer 2 stages 6, producer 2 commits, producer 1 commits", (Some(6), false));
    check("producer 1 stages 5, producer 2 stages 6, producer 2 aborts, producer 1 commits", (Some(5), false));
}

#[test]
fn offsets_that_arrive_after_their_transaction_are_refused() {
    let mut h = Harness::new();
    let outcomes = h.outcomes();
    h.end(1, false);
    assert_eq!(h.commit(nobody(), 5, Some(Staging { producer_id: 1, outcomes })), Err(TransactionEnded));
    assert_eq!(h.commit(nobody(), 5, Some(Staging { producer_id: 2, outcomes })), Ok(Answer::Done));
}

#[test]
fn offsets_expire_only_after_the_group_has_been_empty_for_the_retention() {
    let mut h = Harness::with_two_members(|join| join);
    assert_eq!(h.commit(nobody(), 5, None), Err(UnknownMember));
    h.commit(member("a", 2), 5, None).unwrap();
    for _ in 0..30 {
        h.wait(SESSION_MS / 2);
        h.heartbeat("a", 2).and(h.heartbeat("b", 2)).unwrap();
    }
    assert_eq!(h.call(Call::Delete), Err(NonEmptyGroup));
    assert_eq!(h.call(Call::DeleteOffsets(vec![first_partition()])), Ok(Answer::Each(vec![Err(SubscribedToTopic)])));
    h.wait(u64::from(SESSION_MS) + RETENTION_MS - 1);
    h.restart();
    assert_eq!((h.offset().0, h.state()), (Some(5), "Empty"));
    h.wait(1000u32);
    assert_eq!((h.offset().0, h.state(), h.coordinator.used_bytes()), (None, "Dead", 0));
    h.restart();
    assert_eq!((h.log.len(), h.coordinator.next_tick()), (0, None));
}

#[test]
fn staged_offsets_never_expire() {
    let mut h = Harness::new();
    h.commit(nobody(), 1, None).unwrap();
    h.commit(nobody(), 5, Some(Staging { producer_id: 1, outcomes: 0 })).unwrap();
    h.wait(2 * RETENTION_MS);
    assert_eq!(h.offset(), (Some(1), true));
}

#[test]
fn without_room_only_existing_offsets_move() {
    let mut h = Harness::new();
    h.coordinator.set_room(0);
    assert_eq!((h.commit(nobody(), 1, None), h.state()), (Err(TooManyOffsets), "Dead"));
    h.coordinator.set_room(usize::MAX);
    h.commit(nobody(), 1, None).unwrap();
    h.coordinator.set_room(0);
    assert_eq!(h.commit(nobody(), 2, None), Ok(Answer::Done));
}

#[test]
fn twenty_thousand_abandoned_groups_of_a_hundred_partitions_fit_the_default_share() {
    let mut h = Harness::with_two_members(|join| join);
    let offsets = (0..100).map(|index| (Partition { index, ..first_partition() }, Offset::default())).collect();
    h.call(Call::Commit(Commit { member: member("a", 2), offsets, ..Commit::default() })).unwrap();
    h.wait(2 * SESSION_MS);
    assert_eq!(h.state(), "Empty");
    let long_names = 3 * 64 + 64;
    assert!(20_000 * (h.coordinator.used_bytes() + long_names) < (86 << 20) / 8 * 7);
}

#[test]
fn the_reserve_is_for_existing_groups_and_their_members_need_no_room() {
    let mut h = Harness::new();
    h.coordinator.set_reserve(1 << 20);
    h.coordinator.set_room(1 << 20);
    assert_eq!(
        (h.commit(nobody(), 1, None), h.call(Call::Join(new_member("a")))),
        (Err(TooManyOffsets), Err(GroupTooLarge))
    );
    h.coordinator.set_room(2 << 20);
    h.commit(nobody(), 1, None).unwrap();
    h.coordinator.set_room(0);
    let mut is_refused = |number: &u32| {
        let token = h.send(Call::Join(new_member(&number.to_string())));
        h.replies.get(&token) == Some(&Err(GroupTooLarge))
    };
    assert!(matches!((0..100).find(&mut is_refused), Some(15..20)), "32 KB are guaranteed");
}

#[test]
fn copies_yield_to_members_and_newer_commits_and_are_not_passed_on() {
    let copy = |offset, commit_ms| {
        let offset = Offset { offset, ..Offset::default() };
        Call::Follow(vec![(first_partition(), StoredOffset { offset, commit_ms, expire_ms: None, is_copy: true })])
    };
    assert_eq!(Harness::with_two_members(|join| join).call(copy(9, i64::MAX)), Err(NonEmptyGroup));
    let mut h = Harness::new();
    h.commit(nobody(), 5, None).unwrap();
    assert_eq!(h.coordinator.take_moved(), [("g".to_owned(), NOW.unix_ms)].into());
    for (offset, later_ms, expected) in [(9, -1, 5), (3, 1, 3), (4, 1, 4), (9, 0, 4)] {
        h.call(copy(offset, NOW.unix_ms + later_ms)).unwrap();
        assert_eq!((h.offset().0, h.coordinator.has_moved()), (Some(expected), false));
    }
    h.restart();
    let (_, stored) = h.coordinator.offsets_of("g").next().unwrap();
    let golden = b"\0\x04\0\0\0\0\0\0\0\x04\0\0\0\0\x01\0\0\0\0\0\x0f\x42\x41\x01\xe9\x07\0";
    assert_eq!(format::encode_offset(&stored), golden[..]);
}

#[test]
fn the_compact_offsets_behave_like_a_map() {
    let (mut compact, mut model, mut state) = (committed::Committed::default(), BTreeMap::new(), 1u64);
    let mut draw = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    for commit_ms in 0..3000 {
        let partition = Partition { topic: draw(3).to_string(), index: draw(6) as i32 };
        let (metadata, topic_id) = ("m".repeat(draw(3) as usize), draw(2).into());
        let offset = Offset { offset: commit_ms, leader_epoch: draw(3) as i32, metadata, topic_id };
        let stored = StoredOffset { offset, commit_ms, expire_ms: (draw(3) == 0).then_some(7), is_copy: draw(2) == 0 };
        if draw(3) == 0 {
            compact.remove(&partition);
            model.remove(&partition);
        } else {
            compact.insert(&partition, stored.clone());
            model.insert(partition.clone(), stored);
        }
        assert_eq!((compact.get(&partition).as_ref(), compact.iter().count()), (model.get(&partition), model.len()));
        assert_eq!(compact.iter().collect::<BTreeMap<_, _>>(), model);
    }
    model.keys().for_each(|partition| compact.remove(partition));
    assert_eq!((compact.is_empty(), compact.bytes()), (true, 0));
}

#[test]
fn a_group_with_more_offsets_than_fit_in_a_batch_is_deleted() {
    let mut h = Harness::new();
    let offsets = (0..20_000).map(|index| (Partition { index, ..first_partition() }, Offset::default())).collect();
    h.call(Call::Commit(Commit { member: nobody(), offsets, ..Commit::default() })).unwrap();
    assert_eq!(h.call(Call::Delete), Ok(Answer::Done));
    h.restart();
    assert!(h.log.is_empty() && matches!(h.call(Call::Delete), Err(GroupIdNotFound(_))));
}
