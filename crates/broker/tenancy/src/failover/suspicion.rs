//! Decides whether the process of another broker has ended or stands still.

use std::time::Duration;

/// How long the registration of a broker must stay absent. A live broker needs a notification and one write to restore
/// it.
pub const GRACE: Duration = Duration::from_millis(500);

/// Replaces [`GRACE`] for a broker that leaves heartbeats unanswered, which may merely be slow.
const UNRESPONSIVE_GRACE: Duration = Duration::from_secs(1);

/// Interval between two looks at the registration during [`GRACE`].
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After this long without a look, the registration may have come and gone, and [`GRACE`] begins again.
const MAX_GAP: Duration = Duration::from_secs(2);

/// The minimum time between two challenges of the same process for refusing connections.
pub const QUIET_TIME: Duration = Duration::from_secs(300);

/// Identifies one process of a broker: the `startTimestamp` of its registration.
pub(super) type Incarnation = u64;

/// What this broker has concluded about another one. Times are durations since an origin that the caller chooses.
///
/// Invariant: except at its first refusal, a process is challenged again only after it has accepted a connection, and for
/// refusing only once in [`QUIET_TIME`]. A firewall therefore causes no cycle of takeovers.
#[derive(Default)]
pub(super) struct Suspicion {
    /// The first and the latest time of an unbroken series of observations without a registration.
    absent: Option<(Duration, Duration)>,
    challenge: Option<Challenge>,
    /// Whether the last observation was a refusal.
    is_refusing: bool,
}

/// The last time that this broker deleted the other's registration.
struct Challenge {
    incarnation: Incarnation,
    /// The end of the [`QUIET_TIME`]. A challenge for silence begins none, because a process that hung is often killed.
    quiet_until: Option<Duration>,
    /// Whether the other broker has accepted a connection since.
    was_reached: bool,
}

/// An input of [`Suspicion`].
#[derive(Clone, Copy)]
pub(super) enum Observation {
    Accepted,
    /// A connection attempt had no clear result, as with a machine that is down or cut off.
    Silent,
    /// The ports refuse connections, and the broker has this registration.
    Refused(Option<Incarnation>),
    /// The broker leaves heartbeats unanswered, and has this registration.
    Unresponsive(Option<Incarnation>),
    /// The completion of [`Step::Challenge`].
    Challenged(Incarnation),
}

/// What follows from an [`Observation`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// The broker keeps its bundles until its session ends.
    Trust,
    /// Like `Trust`, because the broker has restored its registration.
    Refuted,
    /// Delete the registration of this process.
    Challenge(Incarnation),
    /// Observe again after this time.
    Wait(Duration),
    /// The process has ended, and its bundles may be taken.
    Gone,
}

impl Suspicion {
    pub(super) fn on_event(&mut self, now: Duration, observation: Observation) -> Step {
        let absent = self.absent.take();
        let was_refusing = std::mem::replace(&mut self.is_refusing, matches!(observation, Observation::Refused(_)));
        let grace = if self.is_refusing { GRACE } else { UNRESPONSIVE_GRACE };
        let last_of = |incarnation| self.challenge.as_ref().filter(|last| last.incarnation == incarnation);
        match observation {
            Observation::Accepted => {
                self.challenge.iter_mut().for_each(|challenge| challenge.was_reached = true);
                Step::Trust
            }
            Observation::Silent => Step::Trust,
            Observation::Refused(Some(incarnation)) | Observation::Unresponsive(Some(incarnation)) => {
                // Silence needs no quiet time: the heartbeats themselves become more patient after a wrong suspicion.
                let is_due = |last: &Challenge| match self.is_refusing {
                    true => last.quiet_until.is_none_or(|until| last.was_reached && now >= until),
                    false => last.was_reached,
                };
                if last_of(incarnation).is_none_or(is_due) { Step::Challenge(incarnation) } else { Step::Refuted }
            }
            Observation::Challenged(incarnation) => {
                let earlier = last_of(incarnation).and_then(|last| last.quiet_until);
                let quiet_until = if was_refusing { Some(now + QUIET_TIME) } else { earlier };
                self.challenge = Some(Challenge { incarnation, quiet_until, was_reached: false });
                self.absent = Some((now, now));
                Step::Wait(POLL_INTERVAL)
            }
            Observation::Refused(None) | Observation::Unresponsive(None) => {
                let since = absent.filter(|(_, latest)| now <= *latest + MAX_GAP).map_or(now, |(since, _)| since);
                self.absent = Some((since, now));
                match (since + grace).saturating_sub(now) {
                    Duration::ZERO => Step::Gone,
                    left => Step::Wait(left.min(POLL_INTERVAL)),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each input is a time in milliseconds and what a probe has observed. `as a` names the process that is registered.
    /// A challenge completes at once.
    fn check(input: &str, expected: &str) {
        let mut suspicion = Suspicion::default();
        let steps = input.split(", ").map(|step| {
            let (ms, what) = step.split_once(": ").unwrap();
            let now = Duration::from_millis(ms.parse().unwrap());
            let observation = match what {
                "accepted" => Observation::Accepted,
                "silent" => Observation::Silent,
                "refused and unregistered" => Observation::Refused(None),
                "refused as a" => Observation::Refused(Some(b'a'.into())),
                "refused as b" => Observation::Refused(Some(b'b'.into())),
                "unresponsive and unregistered" => Observation::Unresponsive(None),
                "unresponsive as a" => Observation::Unresponsive(Some(b'a'.into())),
                other => panic!("unknown observation `{other}`"),
            };
            match suspicion.on_event(now, observation) {
                Step::Trust => "trust",
                Step::Refuted => "refuted",
                Step::Challenge(incarnation) => {
                    suspicion.on_event(now, Observation::Challenged(incarnation));
                    "challenge"
                }
                Step::Wait(_) => "wait",
                Step::Gone => "gone",
            }
        });
        assert_eq!(steps.collect::<Vec<_>>().join(", "), expected, "{input}");
    }

    #[test]
    fn a_broker_is_gone_when_its_registration_stays_away() {
        check(
            "0: accepted, 9: silent, 10: refused as a, 509: refused and unregistered, \
             510: refused and unregistered, 2000: refused and unregistered",
            "trust, trust, challenge, wait, gone, gone",
        );
        // Another broker has deleted the registration.
        check(
            "0: refused and unregistered, 499: refused and unregistered, 500: refused and unregistered",
            "wait, wait, gone",
        );
        check(
            "0: refused and unregistered, 400: accepted, 500: refused and unregistered, \
             999: refused and unregistered, 1000: refused and unregistered",
            "wait, trust, wait, wait, gone",
        );
        check("0: refused and unregistered, 400: silent, 500: refused and unregistered", "wait, trust, wait");
        check(
            "0: refused and unregistered, 500: refused and unregistered, 2501: refused and unregistered, \
             3001: refused and unregistered",
            "wait, gone, wait, gone",
        );
    }

    #[test]
    fn an_unresponsive_broker_is_challenged_once_in_each_silence() {
        check(
            "0: unresponsive as a, 999: unresponsive and unregistered, 1000: unresponsive and unregistered",
            "challenge, wait, gone",
        );
        check(
            "0: unresponsive as a, 100: unresponsive as a, 9000000: unresponsive as a",
            "challenge, refuted, refuted",
        );
        check(
            "0: unresponsive as a, 900: unresponsive and unregistered, 950: accepted, 5000: unresponsive as a, \
             5900: unresponsive and unregistered",
            "challenge, wait, trust, challenge, wait",
        );
    }

    #[test]
    fn a_broker_that_hung_is_challenged_again_when_it_is_killed() {
        check(
            "0: unresponsive as a, 1000: unresponsive and unregistered, 2000: accepted, 3000: refused as a, \
             3500: refused and unregistered",
            "challenge, gone, trust, challenge, gone",
        );
        check(
            "0: unresponsive as a, 100: unresponsive as a, 200: refused as a, 300: unresponsive as a, \
             9000000: refused as a",
            "challenge, refuted, challenge, refuted, refuted",
        );
        check(
            "0: refused as a, 100: accepted, 200: unresponsive as a, 300: accepted, 400: refused as a",
            "challenge, trust, challenge, trust, refuted",
        );
    }

    #[test]
    fn a_wrong_suspicion_is_not_repeated() {
        check(
            "0: refused as a, 100: refused as a, 200: refused as a, 9000000: refused as a",
            "challenge, refuted, refuted, refuted",
        );
        check("0: refused as a, 500: refused and unregistered, 600: refused as a", "challenge, gone, refuted");
        check(
            "0: refused as a, 100: refused as a, 200: accepted, 299999: refused as a, 300000: refused as a",
            "challenge, refuted, trust, refuted, challenge",
        );
        check(
            "0: refused as a, 100: refused as a, 200: refused as b, 700: refused and unregistered",
            "challenge, refuted, challenge, gone",
        );
    }
}
