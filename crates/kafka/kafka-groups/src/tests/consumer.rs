use super::*;
use crate::GroupError::*;

pub(super) fn heartbeat(id: &str, epoch: i32, owned: Option<&str>) -> ConsumerHeartbeat {
    let is_joining = epoch == 0;
    ConsumerHeartbeat {
        member: member(id, epoch),
        rebalance_timeout_ms: is_joining.then_some(REBALANCE_MS),
        names: is_joining.then(|| ["t".to_owned(), "missing".to_owned()].into()),
        owned: owned.map(|digits| indexes(digits).map(|index| (TOPIC_ID, index)).collect()),
        session_timeout_ms: SESSION_MS,
        heartbeat_interval_ms: 1000,
        ..ConsumerHeartbeat::default()
    }
}

impl Harness {
    /// Shows the answer as `epoch:partitions`, with `-` for an unchanged assignment.
    pub(super) fn shown(&mut self, heartbeat: ConsumerHeartbeat) -> String {
        match self.call(Call::ConsumerHeartbeat(heartbeat)) {
            Ok(Answer::Reconciled { epoch, assignment: None, .. }) => format!("{epoch}:-"),
            Ok(Answer::Reconciled { epoch, assignment: Some(assignment), .. }) => {
                format!("{epoch}:{}", assignment.iter().map(|(_, index)| index.to_string()).collect::<String>())
            }
            other => format!("{:?}", other.unwrap_err()),
        }
    }

    /// Each row is a member, its epoch and what it owns, and the answer. The coordinator restarts after each.
    fn check(&mut self, rows: &[(&str, i32, Option<&str>, &str)]) {
        for row @ (id, epoch, owned, expected) in rows {
            assert_eq!(self.shown(heartbeat(id, *epoch, *owned)), *expected, "{row:?}");
            let live = self.call(Call::Describe);
            self.restart();
            if let Ok(Answer::Description(Description::Consumer { state: "Stable" | "Reconciling", .. })) = live {
                assert_eq!(self.call(Call::Describe), live);
            }
        }
    }
}

#[test]
fn a_partition_moves_only_after_it_was_released() {
    let mut h = Harness::new();
    h.check(&[
        ("a", 0, None, "1:0123"),
        ("b", 0, None, "2:"),
        ("a", 1, None, "1:01"),
        ("b", 2, None, "2:-"),
        ("a", 1, Some("012"), "1:01"),
        ("b", 2, None, "2:-"),
        ("a", 1, Some("01"), "2:01"),
        // The answer was lost.
        ("a", 1, Some("01"), "2:01"),
        ("a", 1, Some("012"), "FencedMemberEpoch"),
        ("a", 3, None, "FencedMemberEpoch"),
        ("b", 2, None, "2:23"),
        ("x", 2, None, "UnknownMember"),
    ]);
    assert_eq!(h.state(), "Stable");
    assert_eq!(h.commit(member("a", 1), 5, None), Err(StaleMemberEpoch));
    assert_eq!(h.commit(member("a", 2), 5, None), Ok(Answer::Done));
    h.partitions = 6;
    h.check(&[("a", 2, None, "3:014"), ("b", 2, None, "4:235"), ("a", -1, None, "-1:-"), ("b", 4, None, "5:012345")]);
}

#[test]
fn a_member_that_does_not_release_its_partitions_is_removed() {
    let mut h = Harness::new();
    h.check(&[("a", 0, None, "1:0123"), ("b", 0, None, "2:"), ("a", 1, None, "1:01")]);
    for _ in 0..6 {
        assert_eq!([h.shown(heartbeat("a", 1, None)), h.shown(heartbeat("b", 2, None))], ["1:-", "2:-"]);
        h.wait(REBALANCE_MS / 6);
    }
    h.check(&[("a", 1, None, "UnknownMember"), ("b", 2, None, "3:0123")]);
}

#[test]
fn a_static_member_keeps_its_partitions_while_it_restarts() {
    let mut h = Harness::new();
    let with_instance = |id, epoch| {
        let mut heartbeat = heartbeat(id, epoch, None);
        heartbeat.member.identity.instance_id = Some("i".to_owned());
        heartbeat
    };
    let steps =
        [("a", 0), ("b", 0), ("a", -2), ("b", 0), ("a", 1)].map(|(id, epoch)| h.shown(with_instance(id, epoch)));
    assert_eq!(steps, ["1:0123", "UnreleasedInstance", "-2:-", "1:0123", "FencedInstance"]);
}

#[test]
fn a_regular_expression_subscribes_until_it_is_cleared() {
    let mut h = Harness::new();
    let joining = ConsumerHeartbeat { names: None, regex: Some("t.*".to_owned()), ..heartbeat("a", 0, None) };
    assert_eq!(h.shown(joining), "1:0123");
    assert_eq!(h.shown(ConsumerHeartbeat { regex: Some(String::new()), ..heartbeat("a", 1, None) }), "1:");
}

#[test]
fn a_classic_group_is_upgraded_and_downgraded_while_it_runs() {
    let mut h = Harness::with_two_members(|join| join);
    h.partitions = 3;
    h.check(&[("c", 0, None, "3:")]);
    assert_eq!(h.heartbeat("a", 2), Err(RebalanceInProgress));
    // A cooperative member joins twice: first to learn what it must give up.
    for (id, owned, generation, assigned) in [("a", "01", 2, "0"), ("a", "0", 3, "0"), ("b", "", 3, "2")] {
        let token = h.send(Call::Join(rejoin(id, owned)));
        let joined = h.joined(token);
        let token = h.sync(id, generation, &[]);
        assert_eq!((joined.generation, joined.leader.as_str(), h.synced(token).as_str()), (generation, "", assigned));
    }
    h.check(&[("c", 3, None, "3:1"), ("c", -1, None, "-1:-")]);
    assert_eq!((h.state(), h.heartbeat("a", 3)), ("PreparingRebalance", Err(RebalanceInProgress)));
    assert_eq!(h.log.len(), 1, "only the record of the classic group is left");
}

#[test]
fn a_group_that_is_not_made_of_consumers_is_not_upgraded() {
    let mut h = Harness::new();
    h.send(Call::Join(Join { protocol_type: "connect".to_owned(), ..new_member("a") }));
    assert!(h.shown(heartbeat("c", 0, None)).starts_with("GroupIdNotFound"));
    assert_eq!(h.state(), "CompletingRebalance");
}
