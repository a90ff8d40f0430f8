//! The rules of the coordinator, one request at a time.

use super::*;

const TIMEOUT_MS: u32 = 1000;
const EXPIRATION_MS: u64 = 50_000;

/// A coordinator whose writes and deliveries succeed at once.
struct Fixture {
    coordinator: Coordinator<()>,
    now_ms: u64,
    /// The producer id that was granted last.
    producer_id: i64,
}

impl Fixture {
    fn new(ids: BTreeMap<Arc<str>, IdState>) -> Self {
        let counter = Counter { number: 1, reserved: 0 };
        let limits = TimeLimits { max_timeout_ms: TIMEOUT_MS, expiration_ms: Some(EXPIRATION_MS) };
        let coordinator = Coordinator::new(counter, ids, limits, &mut Vec::new());
        Fixture { coordinator, now_ms: 0, producer_id: 7 }
    }

    /// Performs a step and describes the deliveries and answers that follow.
    ///
    /// A step is a verb with the producer's epoch and a partition, such as `add:0:a`. `init` is a new instance,
    /// `other` is one of another role, and `wait:N` lets N milliseconds pass.
    fn step(&mut self, step: &str) -> Vec<String> {
        let parts: Vec<&str> = step.split(':').collect();
        let producer = || Producer { id: self.producer_id, epoch: parts[1].parse().unwrap() };
        let participant = || Participant::Messages(parts[2].into());
        let action = match parts[0] {
            "init" | "other" => Action::Init { timeout_ms: TIMEOUT_MS, was: (parts.len() > 1).then(producer) },
            "forever" => Action::Init { timeout_ms: TIMEOUT_MS + 1, was: None },
            "add" => Action::Add { producer: producer(), participants: vec![participant()] },
            "write" => Action::Verify { producer: producer(), participant: participant() },
            "commit" => Action::End { producer: producer(), outcome: Outcome::Committed },
            "abort" => Action::End { producer: producer(), outcome: Outcome::Aborted },
            "commit+" => Action::EndEpoch { producer: producer(), outcome: Outcome::Committed },
            "abort+" => Action::EndEpoch { producer: producer(), outcome: Outcome::Aborted },
            _ => {
                self.now_ms += parts[1].parse::<u64>().unwrap();
                return self.run(Event::Tick);
            }
        };
        let caller = Caller { role: Some(if step == "other" { "you" } else { "me" }.into()), is_restricted: true };
        self.run(Event::Requested(Request { id: "id".into(), caller, action }, ()))
    }

    fn run(&mut self, event: Event<()>) -> Vec<String> {
        let (mut events, mut seen) = (std::collections::VecDeque::from([event]), Vec::new());
        while let Some(event) = events.pop_front() {
            let mut effects = Vec::new();
            self.coordinator.on_event(self.now_ms, event, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Write(_) => events.push_back(Event::Durable(self.coordinator.written)),
                    Effect::Deliver { id, participant, outcome, .. } => {
                        let sign = if outcome == Outcome::Committed { '+' } else { '-' };
                        seen.push(format!("{sign}{}", participant.topic()));
                        events.push_back(Event::Delivered { id, participant, succeeded: true });
                    }
                    Effect::Answer((), Ok(Granted { producer, .. })) => {
                        self.producer_id = producer.id;
                        seen.push(producer.epoch.to_string());
                    }
                    Effect::Answer((), Err(refusal)) => seen.push(format!("{refusal:?}")),
                }
            }
        }
        seen
    }

    /// A number in `expected` is an answer with that epoch, and `+a` and `-a` are deliveries to partition `a`.
    fn check(&mut self, steps: &str, expected: &str) {
        let seen: Vec<String> = steps.split(' ').flat_map(|step| self.step(step)).collect();
        assert_eq!(seen.join(" "), expected, "{steps}");
    }
}

#[test]
fn requests_follow_kafkas_rules() {
    for (steps, expected) in [
        ("init add:0:a add:0:b write:0:b commit:0", "0 0 0 0 +a +b 0"),
        ("init add:0:a abort:0 abort:0 commit:0", "0 0 -a 0 0 InvalidState"),
        ("init add:0:a commit:0 write:0:a add:0:b write:0:a abort:0", "0 0 +a 0 InvalidState 0 InvalidState -b 0"),
        ("init commit:0 write:0:a", "0 InvalidState InvalidState"),
        ("add:0:a forever", "UnknownProducer InvalidTimeout"),
        ("init other", "0 NotOwner"),
        // A new instance aborts the transaction of the old one and fences it.
        ("init add:0:a init commit:0 write:0:a add:0:a init:0", "0 0 -a 1 Fenced Fenced Fenced Fenced"),
        // An instance that asks for a new epoch may repeat that until the epoch is used or taken.
        ("init init:0 init:0 add:1:a init:0", "0 1 1 1 Fenced"),
        ("init init:0 init init:0 init:1", "0 1 2 Fenced Fenced"),
        // An end with a new epoch may be repeated until that epoch is used or taken.
        ("init add:0:a commit+:0 commit+:0 abort+:0 add:0:a", "0 0 +a 1 1 InvalidState Fenced"),
        ("init add:0:a commit+:0 add:1:b commit+:0 abort+:1", "0 0 +a 1 1 Fenced -b 2"),
        ("init add:0:a abort+:0 add:1:b abort+:0 commit+:1", "0 0 -a 1 1 Fenced +b 2"),
        ("init commit+:0 abort+:0 abort+:0 abort+:1 abort+:0", "0 InvalidState 1 1 2 Fenced"),
        ("init add:0:a init abort+:0", "0 0 -a 1 Fenced"),
        ("init add:0:a wait:1000 commit+:0 abort+:0 add:1:a", "0 0 -a Fenced 1 1"),
        // The timeout counts from the start of the transaction.
        ("init wait:5000 add:0:a wait:999 add:0:b wait:1 commit:0 init:0", "0 0 0 -a -b Fenced 1"),
        ("init wait:49999 init wait:50000 add:1:a other", "0 1 UnknownProducer 0"),
    ] {
        Fixture::new(BTreeMap::new()).check(steps, expected);
    }
}

#[test]
fn the_last_epoch_leads_to_a_new_producer_id() {
    for (steps, expected) in [
        ("add:32766:a init:32766", "32766 -a 0"),
        ("add:32766:a commit+:32766", "32766 +a 0"),
        ("add:32766:a wait:1000 commit:32766 init:32766", "32766 -a Fenced 0"),
    ] {
        let producer = Producer { id: 7, epoch: i16::MAX - 1 };
        let state = IdState {
            producer,
            previous: None,
            owner: None,
            timeout_ms: TIMEOUT_MS,
            updated_ms: 0,
            status: Status::Empty,
        };
        let mut fixture = Fixture::new([("id".into(), state)].into());
        fixture.check(steps, expected);
        assert!(fixture.producer_id >= 1 << 61);
    }
}

#[test]
fn memory_is_bounded_and_known_ids_keep_working() {
    let mut fixture = Fixture::new(BTreeMap::new());
    fixture.check(&format!("init add:0:{}", "a".repeat(MAX_ID_BYTES)), "0 TooLarge");
    let producer_id = fixture.producer_id;
    let init = |fixture: &mut Fixture, id: usize| {
        let action = Action::Init { timeout_ms: TIMEOUT_MS, was: None };
        fixture.run(Event::Requested(Request { id: id.to_string().into(), caller: Caller::default(), action }, ()))
    };
    let mut others = Vec::new();
    for id in 0..SPARE_TRANSACTIONS {
        assert_eq!(init(&mut fixture, id), ["0"]);
        others.push(Producer { id: fixture.producer_id, epoch: 0 });
    }
    fixture.coordinator.set_room(0);
    assert_eq!(init(&mut fixture, SPARE_TRANSACTIONS), ["Full"]);
    fixture.producer_id = producer_id;
    fixture.check(&format!("add:0:{} add:0:a commit:0", "a".repeat(SPARE_ID_BYTES)), "Full 0 +a 0");

    for (id, producer) in others.into_iter().enumerate() {
        let action = Action::Add { producer, participants: vec![Participant::Messages("a".into())] };
        let request = Request { id: id.to_string().into(), caller: Caller::default(), action };
        assert_eq!(fixture.run(Event::Requested(request, ())), ["0"]);
    }
    fixture.producer_id = producer_id;
    fixture.check("add:0:a", "Full");
}
