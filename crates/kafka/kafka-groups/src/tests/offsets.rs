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

/// `=5` commits 5, `1:5` stages it for producer 1, `1+` commits that producer's transaction and `1-` aborts it. The
/// coordinator restarts after each step.
fn check(steps: &str, expected: (Option<i64>, bool)) {
    let mut h = Harness::new();
    for step in steps.split(' ') {
        let number = |at: usize| i64::from(step.as_bytes()[at] - b'0');
        match step.as_bytes() {
            [b'=', _] => assert_eq!(h.commit(nobody(), number(1), None), Ok(Answer::Done)),
            [_, b':', _] => {
                let staging = Staging { producer_id: number(0), outcomes: h.outcomes() };
                assert_eq!(h.commit(nobody(), number(2), Some(staging)), Ok(Answer::Done));
            }
            _ => h.end(number(0), step.ends_with('+')),
        }
        let live = h.offset();
        h.restart();
        assert_eq!(h.offset(), live, "{steps}");
    }
    assert_eq!(h.offset(), expected, "{steps}");
}

#[test]
fn the_offset_that_arrived_last_wins_once_it_is_committed() {
    check("=5 =3", (Some(3), false));
    check("=1 1:5", (Some(1), true));
    check("=1 1:5 1-", (Some(1), false));
    check("=1 1:5 1+ 1+", (Some(5), false));
    check("1:5 =6 1+", (Some(6), false));
    check("1:5 2:6 1+", (Some(5), true));
    check("1:5 2:6 2+ 1+", (Some(6), false));
    check("1:5 2:6 2- 1+", (Some(5), false));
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
fn a_group_with_more_offsets_than_fit_in_a_batch_is_deleted() {
    let mut h = Harness::new();
    let offsets = (0..20_000).map(|index| (Partition { index, ..first_partition() }, Offset::default())).collect();
    h.call(Call::Commit(Commit { member: nobody(), offsets, ..Commit::default() })).unwrap();
    assert_eq!(h.call(Call::Delete), Ok(Answer::Done));
    h.restart();
    assert!(h.log.is_empty() && matches!(h.call(Call::Delete), Err(GroupIdNotFound(_))));
}
