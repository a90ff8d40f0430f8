//! Decides for how long an operation has gone without success. This is a state machine without I/O.
//!
//! A *streak* is a series of failures and waits of one operation on one subject. It ends with a success, or when there
//! is no more evidence, because the client has given up or has gone to another broker.
//!
//! **Invariant:** its size is bounded, whatever names clients send, and one tenant cannot crowd out all others.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Attempt, Obstacle, Operation, Subject, Symptom};

const MAX_STREAKS: usize = 1024;
const MAX_STREAKS_PER_TENANT: usize = 64;

/// A subject with a longer name is not followed, and a longer message is cut.
const MAX_TEXT_BYTES: usize = 1000;

/// Clients double their delay after each failure, up to a minute. So the next request is awaited for as long as the
/// streak has lasted, within these bounds.
const SHORTEST_RETRY_GAP: Duration = Duration::from_secs(30);
const LONGEST_RETRY_GAP: Duration = Duration::from_secs(75);

/// A busy shard may tick late.
const TICK_GAP: Duration = Duration::from_secs(5);

/// The streaks by tenant. No list is empty.
#[derive(Default)]
pub(super) struct Streaks {
    by_tenant: BTreeMap<String, Vec<Streak>>,
    count: usize,
}

/// How a lack of success was seen.
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    /// A request has failed, or is taking long.
    Request,
    /// A topic has seen a client wait. Another value of `progress` shows a success in between.
    Tick { progress: u64 },
}

struct Streak {
    operation: Operation,
    subject: Subject,
    first: Duration,
    last: Duration,
    /// When it ends without further evidence.
    until: Duration,
    progress: Option<u64>,
    obstacle: Option<Obstacle>,
}

impl Streaks {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Begins or continues a streak. Without an `obstacle`, it keeps the last one.
    pub(super) fn extend(
        &mut self,
        attempt: Attempt<'_>,
        evidence: Evidence,
        obstacle: Option<Obstacle>,
        now: Duration,
    ) {
        let is_over = |streak: &Streak| match evidence {
            Evidence::Tick { progress } if streak.progress.is_some_and(|earlier| earlier != progress) => true,
            Evidence::Tick { .. } | Evidence::Request => streak.until <= now,
        };
        self.remove(attempt.tenant, |streak| if streak.is_of(attempt) { is_over(streak) } else { streak.until <= now });
        let Some(streak) = self.find_or_begin(attempt, now) else { return };
        streak.last = streak.last.max(now);
        let gap = match evidence {
            Evidence::Request => (streak.last - streak.first + SHORTEST_RETRY_GAP).min(LONGEST_RETRY_GAP),
            Evidence::Tick { progress } => {
                streak.progress = Some(progress);
                TICK_GAP
            }
        };
        streak.until = streak.until.max(now + gap);
        if let Some(obstacle) = obstacle {
            streak.obstacle = Some(shortened(obstacle));
        }
    }

    pub(super) fn end(&mut self, attempt: Attempt<'_>) {
        self.remove(attempt.tenant, |streak| streak.is_of(attempt));
    }

    /// Returns the streaks whose evidence spans more than `patience`, and forgets those that are over. A namespace is left
    /// out if one of its topics stands for it.
    pub(super) fn lasting(&mut self, patience: Duration, now: Duration) -> Vec<Symptom> {
        self.by_tenant.retain(|_, streaks| {
            streaks.retain(|streak| now < streak.until);
            !streaks.is_empty()
        });
        self.count = self.by_tenant.values().map(Vec::len).sum();
        let mut symptoms = Vec::new();
        for streaks in self.by_tenant.values() {
            let lasting = || streaks.iter().filter(|streak| streak.last - streak.first > patience);
            for streak in lasting().filter(|streak| !lasting().any(|other| other.is_part_of(streak))) {
                symptoms.push(Symptom {
                    operation: streak.operation,
                    subject: streak.subject.clone(),
                    duration: now.max(streak.last) - streak.first,
                    obstacle: streak.obstacle.clone(),
                });
            }
        }
        symptoms
    }

    /// Returns `None` if there is no room for it.
    fn find_or_begin(&mut self, attempt: Attempt<'_>, now: Duration) -> Option<&mut Streak> {
        let known = self.by_tenant.get(attempt.tenant).map_or(&[][..], Vec::as_slice);
        if let Some(index) = known.iter().position(|streak| streak.is_of(attempt)) {
            return self.by_tenant.get_mut(attempt.tenant)?.get_mut(index);
        }
        let name_bytes = match attempt.subject {
            Subject::Subscription { topic, name } => topic.len() + name.len(),
            Subject::Namespace(name) | Subject::Topic(name) | Subject::Broker(name) => name.len(),
            Subject::Offset { topic, .. } => topic.len(),
        };
        if self.count >= MAX_STREAKS || known.len() >= MAX_STREAKS_PER_TENANT || name_bytes > MAX_TEXT_BYTES {
            return None;
        }
        self.count += 1;
        let streaks = self.by_tenant.entry(attempt.tenant.to_owned()).or_default();
        let first = streaks.iter().find(|streak| streak.leads_to(attempt)).map_or(now, |streak| streak.first.min(now));
        streaks.push(Streak {
            operation: attempt.operation,
            subject: attempt.subject.map(str::to_owned),
            first,
            last: now,
            until: now,
            progress: None,
            obstacle: None,
        });
        streaks.last_mut()
    }

    fn remove(&mut self, tenant: &str, is_over: impl Fn(&Streak) -> bool) {
        let Some(streaks) = self.by_tenant.get_mut(tenant) else { return };
        self.count -= streaks.len();
        streaks.retain(|streak| !is_over(streak));
        self.count += streaks.len();
        if streaks.is_empty() {
            self.by_tenant.remove(tenant);
        }
    }
}

impl Streak {
    fn is_of(&self, attempt: Attempt<'_>) -> bool {
        self.operation == attempt.operation && self.subject.map(|text| text) == attempt.subject
    }

    /// Whether `attempt` goes on with this wait: a writer whose publish has failed must open its topic again.
    fn leads_to(&self, attempt: Attempt<'_>) -> bool {
        matches!(attempt.operation, Operation::OpenProducer | Operation::StartCoordinator)
            && self.is_of(Attempt { operation: Operation::Publish, ..attempt })
            // One slow opening would otherwise blame the cluster for all the time that a quota has refused publishes.
            && !matches!(self.obstacle, Some(Obstacle::Limit { .. }))
    }

    /// Whether this is the streak of a topic, and `whole` that of the same operation in its namespace.
    fn is_part_of(&self, whole: &Streak) -> bool {
        let (Subject::Topic(topic), Subject::Namespace(namespace)) = (&self.subject, &whole.subject) else {
            return false;
        };
        let rest = topic.split_once("://").and_then(|(_, path)| path.strip_prefix(namespace.as_str()));
        self.operation == whole.operation && rest.is_some_and(|rest| rest.starts_with('/'))
    }
}

/// Messages can repeat what a client has sent.
fn shortened(mut obstacle: Obstacle) -> Obstacle {
    match &mut obstacle {
        Obstacle::Error { message, .. } | Obstacle::Limit { message } | Obstacle::Unreadable { message, .. } => {
            message.truncate(message.floor_char_boundary(MAX_TEXT_BYTES));
            message.shrink_to_fit();
        }
        Obstacle::Transaction(_) => {}
    }
    obstacle
}

#[cfg(test)]
mod tests {
    use pulsar_proto::TopicName;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    fn topic(path: &str) -> TopicName {
        TopicName::parse(&format!("persistent://{path}")).unwrap()
    }

    fn limit(message: &str) -> Option<Obstacle> {
        Some(Obstacle::Limit { message: message.to_owned() })
    }

    fn fail(streaks: &mut Streaks, attempt: Attempt<'_>, second: u64) {
        streaks.extend(attempt, Evidence::Request, None, Duration::from_secs(second));
    }

    /// Each step is a letter and a second. `f`: a request fails; `s`: one succeeds; `a` and `b`: the ticks up to then see a
    /// client wait, at one of two places; `?`: asks for how many seconds the symptom has lasted.
    #[test]
    fn a_streak_lasts_until_a_success_or_until_the_client_has_gone() {
        for (steps, expected) in [
            ("f0 f10 f30 ?30 f31 ?35 s36 ?36", "- 35 -"),
            // These are the delays of a client that backs off.
            ("f0 f1 f3 f6 f13 f26 ?50 f51 ?51 f111 ?185 ?186", "- 51 185 -"),
            ("f0 f20 s21 f40 f60 ?60", "-"),
            // Failures that are far apart have nothing to do with each other.
            ("f0 f60 f120 f180 ?180", "-"),
            ("a30 ?30 a31 ?35 ?36", "- 35 -"),
            ("a25 b50 ?50 b57 ?57", "- 31"),
        ] {
            let name = topic("t/n/x");
            let attempt = Attempt::on_topic(Operation::Publish, &name);
            let mut streaks = Streaks::default();
            let mut ticks = 0..;
            let mut answers = Vec::new();
            for step in steps.split(' ') {
                let second = step[1..].parse().unwrap();
                match step.as_bytes()[0] {
                    b'f' => fail(&mut streaks, attempt, second),
                    b's' => streaks.end(attempt),
                    b'?' => {
                        let found = streaks.lasting(PATIENCE, Duration::from_secs(second)).pop();
                        answers.push(found.map_or("-".to_owned(), |symptom| symptom.duration.as_secs().to_string()));
                    }
                    place => {
                        for tick in ticks.start..=second {
                            let evidence = Evidence::Tick { progress: place.into() };
                            streaks.extend(attempt, evidence, None, Duration::from_secs(tick));
                        }
                        ticks = second + 1..;
                    }
                }
            }
            assert_eq!(answers.join(" "), expected, "{steps}");
        }
    }

    #[test]
    fn only_a_writers_opening_goes_on_with_the_wait_of_a_publish() {
        use Operation::*;
        for (obstacle, operation, path, expected) in [
            (None, OpenProducer, "t/n/x", Some(40)),
            (None, StartCoordinator, "t/n/x", Some(40)),
            (None, OpenProducer, "t/n/y", None),
            (None, OpenReader, "t/n/x", None),
            (limit("full"), OpenProducer, "t/n/x", None),
        ] {
            let (written, opened, mut streaks) = (topic("t/n/x"), topic(path), Streaks::default());
            for time in [0, 28].map(Duration::from_secs) {
                streaks.extend(Attempt::on_topic(Publish, &written), Evidence::Request, obstacle.clone(), time);
            }
            fail(&mut streaks, Attempt::on_topic(operation, &opened), 40);
            let found = streaks.lasting(PATIENCE, Duration::from_secs(40)).pop();
            assert_eq!(found.map(|symptom| symptom.duration.as_secs()), expected, "{operation:?} {path}");
        }
    }

    #[test]
    fn a_wait_keeps_the_last_error() {
        let name = topic("t/n/x");
        let mut streaks = Streaks::default();
        for (second, obstacle) in [(0, limit("first")), (20, limit("last")), (40, None)] {
            streaks.extend(Attempt::fetch(&name, 7), Evidence::Request, obstacle, Duration::from_secs(second));
        }
        assert_eq!(streaks.lasting(PATIENCE, Duration::from_secs(40))[0].obstacle, limit("last"));
    }

    #[test]
    fn a_topic_stands_for_its_namespace() {
        let name = topic("t/nn/x");
        let of_topic = Attempt::on_topic(Operation::Lookup, &name);
        let of_namespace = |name| Attempt { subject: Subject::Namespace(name), ..of_topic };
        let mut streaks = Streaks::default();
        for second in [0, 20, 40] {
            for attempt in [of_namespace("t/n"), of_namespace("t/nn"), of_topic] {
                fail(&mut streaks, attempt, second);
            }
        }
        let found = streaks.lasting(PATIENCE, Duration::from_secs(40)).into_iter().map(|symptom| symptom.subject);
        assert_eq!(Vec::from_iter(found), [Subject::Namespace("t/n".to_owned()), Subject::Topic(name.to_string())]);
    }

    #[test]
    fn its_size_is_bounded_and_a_tenant_leaves_room_for_others() {
        let mut streaks = Streaks::default();
        let mut fail_on = |path: String| {
            let attempt = Attempt { tenant: path.split('/').next().unwrap(), ..Attempt::to_broker(&path) };
            streaks.extend(attempt, Evidence::Request, limit(&"é".repeat(5000)), Duration::ZERO);
            streaks.count
        };
        assert_eq!(fail_on(format!("long/{}", "x".repeat(MAX_TEXT_BYTES))), 0);
        assert_eq!((0..200).map(|number| fail_on(format!("one/{number}"))).max(), Some(MAX_STREAKS_PER_TENANT));
        assert_eq!((0..2000).map(|number| fail_on(format!("t{number}/x"))).max(), Some(MAX_STREAKS));
        assert_eq!(streaks.by_tenant.len(), 1 + MAX_STREAKS - MAX_STREAKS_PER_TENANT);
        assert_eq!(streaks.by_tenant["one"][0].obstacle, limit(&"é".repeat(MAX_TEXT_BYTES / 2)));
        streaks.lasting(PATIENCE, SHORTEST_RETRY_GAP);
        assert!(streaks.is_empty() && streaks.by_tenant.is_empty());
    }
}
