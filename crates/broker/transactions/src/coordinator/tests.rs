//! Tests of the transaction coordinator, written as sequences of events with their expected effects.

use super::*;

const COORDINATOR: u64 = 3;

/// Feeds events to a coordinator that allows two active transactions, and renders the effects of each.
struct Fixture {
    coordinator: Coordinator,
    now_ms: u64,
    requests: u64,
    records: i64,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture { coordinator: Coordinator::new(COORDINATOR, Some(2), None), now_ms: 0, requests: 0, records: 0 }
    }

    fn play(&mut self, event: &str) -> String {
        let words: Vec<&str> = event.split(' ').collect();
        let id = || TxnId::new(COORDINATOR, words[1].parse().unwrap());
        let caller = words.get(3).map_or(Caller::Unrestricted, |role| Caller::Role((*role).into()));
        let asked = |requests: &mut u64, what| {
            *requests += 1;
            Event::Requested { request: RequestId(*requests), what }
        };
        let end = |outcome, caller| Request::End { id: id(), caller, outcome };
        let event = match words[0] {
            "begin" => {
                let owner = words.get(1).map(|role| (*role).into());
                asked(&mut self.requests, Request::Begin { ttl_ms: 60_000, owner })
            }
            "join" => {
                let participants = words[2].split(',').map(participant).collect();
                asked(&mut self.requests, Request::Join { id: id(), caller, participants })
            }
            "commit" => asked(&mut self.requests, end(Outcome::Committed, caller)),
            "abort" => asked(&mut self.requests, end(Outcome::Aborted, caller)),
            "durable" => {
                self.records += 1;
                Event::Written(Position::new(1, self.records - 1))
            }
            "lost" => Event::LogLost,
            "knows" | "fails" => {
                Event::Notified { id: id(), participant: participant(words[2]), succeeded: words[0] == "knows" }
            }
            "wait" => {
                self.now_ms += words[1].parse::<u64>().unwrap();
                Event::Tick
            }
            other => panic!("no event is called `{other}`"),
        };
        let mut effects = Vec::new();
        self.coordinator.on_event(self.now_ms, event, &mut effects);
        effects.iter().map(show).collect::<Vec<_>>().join(", ")
    }
}

/// Parses a participant: `t` is a topic, and `t/s` a subscription.
fn participant(name: &str) -> Participant {
    match name.split_once('/') {
        None => Participant::Topic(name.into()),
        Some((topic, name)) => Participant::Subscription { topic: topic.into(), name: name.into() },
    }
}

fn show(effect: &Effect) -> String {
    match effect {
        Effect::Write(Record { id, what, .. }) => match what {
            Step::Begin { .. } => format!("write {} NEW", id.sequence),
            Step::JoinTopics(topics) => format!("write {} +{}", id.sequence, topics.join("+")),
            Step::JoinSubscriptions(all) => {
                let names: Vec<_> = all.iter().map(|(topic, name)| format!("{topic}/{name}")).collect();
                format!("write {} +{}", id.sequence, names.join("+"))
            }
            Step::ChangeStatus { to, .. } => format!("write {} {to}", id.sequence),
        },
        Effect::Notify { id, participant, outcome, oldest } => {
            let name = match participant {
                Participant::Topic(topic) => topic.to_string(),
                Participant::Subscription { topic, name } => format!("{topic}/{name}"),
            };
            format!("tell {name} {} {outcome:?} (oldest {oldest})", id.sequence)
        }
        Effect::Answer { request, result: Ok(id) } => format!("#{} ok {}", request.0, id.sequence),
        Effect::Answer { request, result: Err(refusal) } => format!("#{} {}", request.0, refused(*refusal)),
        Effect::Forget(records) => format!("forget {} records", records.len()),
    }
}

fn refused(refusal: CoordinatorRefusal) -> String {
    match refusal {
        CoordinatorRefusal::TooMany { limit, .. } => format!("more than {limit}"),
        CoordinatorRefusal::Full { .. } => "full".to_owned(),
        CoordinatorRefusal::NotFound { .. } => "not found".to_owned(),
        CoordinatorRefusal::WrongStatus { is, .. } => format!("is {is}"),
        CoordinatorRefusal::NotReady { .. } => "not ready".to_owned(),
    }
}

/// Checks a sequence of events against the expected effects of each.
fn check(steps: &[(&str, &str)]) {
    let mut fixture = Fixture::new();
    for (step, (event, expected)) in steps.iter().enumerate() {
        assert_eq!(fixture.play(event), *expected, "step {step}, {event}");
    }
}

#[test]
fn a_client_is_answered_only_when_the_result_is_durable() {
    check(&[
        ("begin", "write 0 NEW"),
        ("join 0 t", "#2 not found"),
        ("durable", "#1 ok 0"),
        ("join 0 t,u,t/s", "write 0 +t+u, write 0 +t/s"),
        ("durable", ""),
        ("durable", "#3 ok 0"),
        ("join 0 u,t", "#4 ok 0"),
        ("commit 0", "write 0 COMMITTING"),
        ("join 0 v", "#6 is COMMITTING"),
        ("durable", "tell t 0 Committed (oldest 0), tell u 0 Committed (oldest 0), tell t/s 0 Committed (oldest 0)"),
        ("knows 0 t", ""),
        ("knows 0 t", ""),
        ("commit 0", ""),
        ("abort 0", "#8 is COMMITTING"),
        ("knows 0 t/s", ""),
        ("knows 0 u", "#5 ok 0, #7 ok 0, write 0 COMMITTED"),
        ("commit 0", "#9 not found"),
        ("durable", "forget 5 records"),
        ("commit 0", "#10 not found"),
    ]);
}

#[test]
fn a_failed_notification_is_retried() {
    check(&[
        ("begin", "write 0 NEW"),
        ("durable", "#1 ok 0"),
        ("begin", "write 1 NEW"),
        ("durable", "#2 ok 1"),
        ("join 1 t,u", "write 1 +t+u"),
        ("durable", "#3 ok 1"),
        ("abort 1", "write 1 ABORTING"),
        ("durable", "tell t 1 Aborted (oldest 0), tell u 1 Aborted (oldest 0)"),
        ("fails 1 u", ""),
        ("wait 999", ""),
        ("wait 1", "tell u 1 Aborted (oldest 0)"),
        ("knows 1 u", ""),
        ("knows 1 t", "#4 ok 1, write 1 ABORTED"),
    ]);
}

#[test]
fn only_open_transactions_time_out() {
    check(&[
        ("begin", "write 0 NEW"),
        ("durable", "#1 ok 0"),
        ("begin", "write 1 NEW"),
        ("durable", "#2 ok 1"),
        ("begin", "#3 more than 2"),
        ("join 0 t", "write 0 +t"),
        ("commit 1", "write 1 COMMITTING"),
        // A participant is joining the transaction. Its record comes first in the log, so it is notified of the abort.
        ("wait 60000", "write 0 ABORTING"),
        ("durable", "#4 ok 0"),
        ("durable", "#5 ok 1, write 1 COMMITTED"),
        ("durable", "tell t 0 Aborted (oldest 0)"),
        ("commit 0", "#6 is ABORTING"),
        // A client that has learned of an end may begin the next transaction.
        ("begin", "write 2 NEW"),
        ("begin", "#8 more than 2"),
        ("durable", "forget 3 records"),
        ("durable", "#7 ok 2"),
    ]);
}

#[test]
fn a_transaction_is_visible_only_to_its_owner() {
    check(&[
        ("begin alice", "write 0 NEW"),
        ("durable", "#1 ok 0"),
        ("join 0 t bob", "#2 not found"),
        ("commit 0 - bob", "#3 not found"),
        ("join 0 t alice", "write 0 +t"),
        ("abort 0", "write 0 ABORTING"),
    ]);
}

#[test]
fn a_coordinator_that_lost_its_log_refuses_everything() {
    check(&[
        ("begin", "write 0 NEW"),
        ("durable", "#1 ok 0"),
        ("join 0 t", "write 0 +t"),
        ("begin", "write 1 NEW"),
        ("commit 0", "write 0 COMMITTING"),
        ("lost", "#2 not ready, #3 not ready, #4 not ready"),
        ("durable", ""),
        ("wait 100000", ""),
        ("begin", "#5 not ready"),
    ]);
}

/// Each case gives the log at the time of a crash, and what the next coordinator does.
#[test]
fn the_next_coordinator_continues_where_the_log_ends() {
    let begin = |id| (id, Step::Begin { opened_ms: 0, ttl_ms: 60_000, owner: None });
    let join = |id| (id, Step::JoinTopics(vec!["t".into()]));
    let to = |id, from, to| (id, Step::ChangeStatus { from, to });
    use Status::{Aborted, Aborting, Committed, Committing, Open};
    for (log, expected) in [
        (vec![], ""),
        (vec![begin(4), join(4)], ""),
        (vec![begin(4), join(4), to(4, Open, Committing)], "tell t 4 Committed (oldest 4)"),
        (vec![begin(4), join(4), to(4, Open, Aborting)], "tell t 4 Aborted (oldest 4)"),
        (vec![begin(4), to(4, Open, Aborting)], "write 4 ABORTED"),
        (vec![begin(4), join(4), to(4, Open, Committing), to(4, Committing, Committed)], ""),
        // Pulsar's brokers write a record before they validate it, so an invalid transition is ignored.
        (vec![begin(4), join(4), to(4, Open, Aborting), to(4, Open, Committing)], "tell t 4 Aborted (oldest 4)"),
        (vec![join(4), to(4, Aborting, Aborted)], ""),
    ] {
        let mut coordinator = Coordinator::new(COORDINATOR, None, Some(2));
        for (at, (sequence, what)) in log.iter().enumerate() {
            let id = TxnId::new(COORDINATOR, *sequence);
            coordinator
                .replay(Record { id, written_ms: 0, newest: 6, what: what.clone() }, Position::new(1, at as i64));
        }
        let mut effects = Vec::new();
        coordinator.recovered(0, &mut effects);
        assert_eq!(effects.iter().map(show).collect::<Vec<_>>().join(", "), expected, "{log:?}");
        assert_eq!(coordinator.newest(), Some(if log.is_empty() { 2 } else { 6 }), "no id is given out twice");
    }
}

/// Returns the answer to a request when every record is written at once and every notification succeeds.
fn answered(coordinator: &mut Coordinator, what: Request) -> Result<TxnId, CoordinatorRefusal> {
    let (mut effects, mut answer) = (Vec::new(), None);
    coordinator.on_event(0, Event::Requested { request: RequestId(0), what }, &mut effects);
    while let Some(effect) = effects.pop() {
        match effect {
            Effect::Write(_) => coordinator.on_event(0, Event::Written(Position::new(0, 0)), &mut effects),
            Effect::Notify { id, participant, .. } => {
                coordinator.on_event(0, Event::Notified { id, participant, succeeded: true }, &mut effects);
            }
            Effect::Answer { result, .. } => answer = Some(result),
            Effect::Forget(_) => {}
        }
    }
    answer.unwrap()
}

#[test]
fn a_full_coordinator_has_capacity_again_when_transactions_end() {
    let mut coordinator = Coordinator::new(0, None, None);
    let mut ask = |what| answered(&mut coordinator, what);
    let begin = || Request::Begin { ttl_ms: 1000, owner: None };
    let large = Participant::Topic("x".repeat(MAX_BYTES - 2 * TRANSACTION_BYTES - PARTICIPANT_BYTES).into());
    let join = |id| Request::Join { id, caller: Caller::Unrestricted, participants: vec![large.clone()] };
    let (first, second) = (ask(begin()).unwrap(), ask(begin()).unwrap());
    assert_eq!(ask(join(first)), Ok(first));
    assert_eq!([ask(begin()), ask(join(second))], [Err(CoordinatorRefusal::Full { coordinator: 0 }); 2]);
    assert_eq!(ask(Request::End { id: first, caller: Caller::Unrestricted, outcome: Outcome::Committed }), Ok(first));
    assert_eq!([ask(begin()), ask(join(second))], [Ok(TxnId::new(0, 2)), Ok(second)]);
}

#[test]
fn partly_written_snapshot_records_replay_to_the_same_state() {
    let begin = || Step::Begin { opened_ms: 1, ttl_ms: 2, owner: None };
    let join = || Step::JoinTopics(vec!["t".into()]);
    let decide = || Step::ChangeStatus { from: Status::Open, to: Status::Committing };
    let end = Step::ChangeStatus { from: Status::Committing, to: Status::Committed };
    let steps = [
        (0, begin()),
        (1, begin()),
        (0, join()),
        (1, join()),
        (1, decide()),
        (2, begin()),
        (2, join()),
        (2, decide()),
        (2, end),
    ];
    let old = steps.map(|(sequence, what)| Record {
        id: TxnId::new(COORDINATOR, sequence),
        written_ms: 1,
        newest: sequence,
        what,
    });
    let replayed = |log: &[Record]| {
        let mut coordinator = Coordinator::new(COORDINATOR, None, None);
        log.iter()
            .zip(0..)
            .for_each(|(record, entry)| drop(coordinator.replay(record.clone(), Position::new(1, entry))));
        coordinator
    };
    let new = replayed(&old).snapshot_records();
    let cut = (0..=new.len()).map(|written| [&old, &new[..written]].concat());
    for log in cut.chain([new.clone()]) {
        let coordinator = replayed(&log);
        let active: Vec<_> =
            coordinator.active().map(|one| (one.id.sequence, one.status, one.participants.len())).collect();
        assert_eq!(active, [(0, Status::Open, 1), (1, Status::Committing, 1)], "{log:?}");
        assert_eq!(log.last().unwrap().newest, 2, "{log:?}");
        assert_eq!(coordinator.snapshot_records(), new, "the next attempt writes no more");
    }
}

#[test]
#[should_panic(expected = "coordinator 3 issues sequence 0 after 0")]
fn an_id_is_never_issued_twice() {
    let mut fixture = Fixture::new();
    fixture.play("begin");
    fixture.coordinator.next = 0;
    fixture.play("begin");
}

#[test]
#[should_panic(expected = "is decided as Aborted, but it is already COMMITTING")]
fn a_transaction_never_gets_both_outcomes() {
    let mut fixture = Fixture::new();
    for event in ["begin", "durable", "commit 0"] {
        fixture.play(event);
    }
    fixture.coordinator.decide(0, Outcome::Aborted, 0, &mut Vec::new());
}
