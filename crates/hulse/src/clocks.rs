//! Decides what time it is, and sets the [bounds](clock::set_bounds) by which this server stamps and expires.
//!
//! The time is that of the majority of the clocks that a broker hears, including its own. A server that hears none goes by
//! the last agreed time, which it advances with the monotonic clock and stores for its next start. [`Judge`] has the rule.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker::Broker;
use bytes::Bytes;
use conditions::{Findings, Monitor, list};
use futures_util::future::join_all;
use metadata::{Expected, MetadataError, MetadataStore};
use network::Listener;
use peers::{Member, Offer, Peers, Service};
use rate_limit::aligned_pause;
use runtime::clock::{self, Bounds, TOLERANCE_MS};
use runtime::{TaskKind, random};
use tokio::time::{sleep, timeout};

use crate::listeners::Services;
use crate::monitoring::SHORT_PERIOD;

/// The request is empty. The answer is the machine's wall clock in Unix milliseconds, as decimal text.
const SERVICE: Service = Service { name: "clock", ..peers::PULSAR };

/// The node with the last agreed time, in the same form. Its name has the version of that format.
const MARK: &str = "/hulse/clock-1";
const MARK_INTERVAL_MS: u64 = 3_600_000;

/// The key with which an operator tells the time, in Unix seconds. It confirms a clock that is this near.
const CONFIRMATION_KEY: &str = "confirmedUnixTime";
const CONFIRMATION_REACH_MS: u64 = 3_600_000;

/// A lone server cannot tell a jump of its clock from a time in which its machine was off. It believes one of a weekend.
const LONGEST_ABSENCE_MS: u64 = 3 * 86_400_000;

/// For how long such a jump must last, unless it lies between two runs. NTP corrects a wrong clock sooner.
const SETTLING_MS: u64 = 600_000;

/// The most brokers that are asked, so that the work does not grow with the cluster.
const WITNESSES: usize = 4;

/// A reading of another clock is worthless if it takes much of the tolerance.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the own clock is looked at. A jump has no effect meanwhile.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// How often the clocks are compared without a cause. That finds one which drifts.
const COMPARISON_INTERVAL_MS: u64 = 300_000;

/// Keeps the bounds of this process up to date.
struct Clocks {
    store: Arc<dyn MetadataStore>,
    judge: Judge,
    mark_ms: Option<u64>,
    /// The value of [`CONFIRMATION_KEY`] at the start.
    confirmed_seconds: u64,
    /// By how much the own clock differs from the farther bound.
    error_ms: Arc<AtomicU64>,
}

/// Decides between the clocks. It has no I/O.
struct Judge {
    /// The last agreed time, and the monotonic time at which it was.
    last: Option<(u64, u64)>,
    /// `last` is from an earlier run.
    has_restarted: bool,
    /// Since when the own clock has stood alone, in monotonic time.
    alone_since_ms: Option<u64>,
}

/// The clocks at one moment, in milliseconds.
#[derive(Default)]
struct Readings {
    monotonic_ms: u64,
    own_ms: u64,
    others_ms: Vec<u64>,
    /// Whether a broker has not answered.
    is_incomplete: bool,
}

/// Call this before the listeners start. It returns what answers the other brokers, which is `None` on a standalone.
pub(crate) async fn start(services: &Services<'_>) -> Result<Option<Listener>, MetadataError> {
    let (network, store) = (services.network, services.storage.metadata.clone());
    let (broker, peers) = (network.broker().clone(), network.peers().cloned());
    let mut clocks = Clocks::read(store, services.serving.confirmed_unix_time).await?;
    clocks.add_check_to(services.monitor);
    if peers.is_none() {
        clocks.compare(Readings::of_own_clock(), &broker);
    }
    network.broker().spawn(TaskKind::Critical("comparing the clocks"), move || clocks.run(broker, peers));
    let answer = |_| ready(Ok(Bytes::from(clock::wall_ms().to_string())));
    Ok(Listener::serve_calls(network, &SERVICE, Offer::default(), answer))
}

impl Clocks {
    /// Until the first [`Self::compare`], only what was due in the last run expires.
    async fn read(store: Arc<dyn MetadataStore>, confirmed_seconds: u64) -> Result<Clocks, MetadataError> {
        let mark_ms = store.get(MARK).await?.and_then(|node| parse(&node.value));
        let (own_ms, elapsed) = (clock::wall_ms(), clock::since_start());
        clock::set_bounds(own_ms, elapsed, Bounds::exactly(own_ms).including(mark_ms.unwrap_or(0)));
        let last = mark_ms.map(|mark_ms| (mark_ms, elapsed.as_millis() as u64));
        let judge = Judge { last, has_restarted: true, alone_since_ms: None };
        Ok(Clocks { store, judge, mark_ms, confirmed_seconds, error_ms: Arc::default() })
    }

    fn add_check_to(&self, monitor: &Monitor) {
        let (error_ms, server) = (self.error_ms.clone(), monitor.server().to_owned());
        monitor.add("the clock", SHORT_PERIOD, move |found: &mut Findings| {
            let seconds = error_ms.load(Ordering::Relaxed) as f64 / 1000.0;
            found.judge(&list::CLOCK_CONTRADICTED, seconds, &[("server", &server)]);
        });
    }

    /// Compares the clocks after a jump, after a change of the brokers, while they disagree, and from time to time.
    async fn run(mut self, broker: Broker, peers: Option<Peers>) {
        // The others refuse the calls of a broker that has not registered.
        while peers.as_ref().is_some_and(|peers| !peers.is_registered()) {
            sleep(LOOK_INTERVAL / 20).await;
        }
        let (mut known, mut due_ms) = (None::<Arc<[Member]>>, 0);
        let mut compared = Readings::default();
        loop {
            let members = match &peers {
                Some(peers) => timeout(CALL_TIMEOUT, peers.members()).await.ok().and_then(Result::ok),
                None => Some(known.clone().unwrap_or_default()),
            };
            let members = members.or_else(|| known.clone());
            let has_changed = members.as_ref().map(Arc::as_ptr) != known.as_ref().map(Arc::as_ptr);
            known = members;
            let Readings { monotonic_ms: now_ms, own_ms, .. } = Readings::of_own_clock();
            let has_jumped = !agree(own_ms, compared.own_ms + (now_ms - compared.monotonic_ms));
            if has_changed || has_jumped || now_ms >= due_ms || !clock::bounds().is_agreed() {
                let readings = match &peers {
                    Some(peers) => ask(peers, known.as_deref()).await,
                    None => Some(Readings::of_own_clock()),
                };
                if let Some(readings) = readings {
                    due_ms = now_ms + COMPARISON_INTERVAL_MS;
                    compared = Readings { others_ms: Vec::new(), ..readings };
                    self.compare(readings, &broker);
                    self.store_mark().await;
                }
            }
            sleep(aligned_pause(LOOK_INTERVAL, clock::since_start())).await;
        }
    }

    fn compare(&mut self, mut readings: Readings, broker: &Broker) {
        let own_ms = readings.own_ms;
        let changed = broker.overrides_in_effect().get(CONFIRMATION_KEY).and_then(|text| text.trim().parse().ok());
        let confirms = |seconds: u64| seconds.saturating_mul(1000).abs_diff(own_ms) <= CONFIRMATION_REACH_MS;
        if changed.into_iter().chain([self.confirmed_seconds]).any(|seconds| seconds > 0 && confirms(seconds)) {
            readings.others_ms.push(own_ms);
        }
        let is_gullible = runtime::has_injected_bug("the own clock is believed");
        let bounds = if is_gullible { Bounds::exactly(own_ms) } else { self.judge.decide(&readings) };
        clock::set_bounds(own_ms, Duration::from_millis(readings.monotonic_ms), bounds);
        let error_ms = own_ms.abs_diff(bounds.earliest_ms).max(own_ms.abs_diff(bounds.latest_ms));
        // A start whose questions have had no answer yet has found no contradiction.
        let is_unheard = self.judge.has_restarted
            && readings.is_incomplete
            && readings.others_ms.is_empty()
            && (error_ms <= LONGEST_ABSENCE_MS || self.mark_ms.is_none());
        self.error_ms.store(if is_unheard { 0 } else { error_ms }, Ordering::Relaxed);
    }

    async fn store_mark(&mut self) {
        let bounds = clock::bounds();
        let now_ms = bounds.earliest_ms;
        let is_recent = |mark_ms: u64| (mark_ms..mark_ms.saturating_add(MARK_INTERVAL_MS)).contains(&now_ms);
        if !bounds.is_agreed() || self.mark_ms.is_some_and(is_recent) {
            return;
        }
        match timeout(CALL_TIMEOUT, self.store.put(MARK, now_ms.to_string().into(), Expected::Any)).await {
            Ok(Ok(_)) => self.mark_ms = Some(now_ms),
            Ok(Err(_)) | Err(_) => tracing::debug!("cannot store the agreed time; the next comparison tries again"),
        }
    }
}

/// Returns `None` if this process has paused or its clock has jumped meanwhile. `members` is `None` if they are unknown.
async fn ask(peers: &Peers, members: Option<&[Member]>) -> Option<Readings> {
    let mut asked = Vec::from_iter(members.into_iter().flatten().filter(|one| one.offer(&SERVICE).is_some()));
    asked.sort_by_cached_key(|one| (!one.is_serving, random::value::<u32>()));
    asked.truncate(WITNESSES);
    let before = Readings::of_own_clock();
    let mut calls = Vec::new();
    for member in &asked {
        let owner = member.as_owner();
        calls.push(async move { parse(&timeout(CALL_TIMEOUT, peers.call(&SERVICE, &owner, &[])).await.ok()?.ok()?) });
    }
    let others_ms = Vec::from_iter(join_all(calls).await.into_iter().flatten());
    let is_incomplete = members.is_none() || others_ms.len() < asked.len();
    let is_prompt = clock::wall_ms().abs_diff(before.own_ms) <= TOLERANCE_MS / 2;
    is_prompt.then_some(Readings { others_ms, is_incomplete, ..before })
}

fn parse(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|unix_ms| *unix_ms < 1 << 60)
}

impl Readings {
    fn of_own_clock() -> Readings {
        let monotonic_ms = clock::since_start().as_millis() as u64;
        Readings { monotonic_ms, own_ms: clock::wall_ms(), ..Readings::default() }
    }
}

impl Judge {
    fn decide(&mut self, readings: &Readings) -> Bounds {
        let &Readings { monotonic_ms, own_ms, .. } = readings;
        let expected_ms = self.last.map(|(agreed_ms, at_ms)| agreed_ms + monotonic_ms.saturating_sub(at_ms));
        let mut clocks = [&readings.others_ms[..], &[own_ms]].concat();
        let agreed_ms = if readings.others_ms.is_empty() {
            self.believes(readings, expected_ms).then_some(own_ms)
        } else {
            self.alone_since_ms = None;
            // The last agreed time breaks a tie.
            majority(clocks.clone()).or_else(|| majority([&clocks[..], &[expected_ms?]].concat()))
        };
        let Some(agreed_ms) = agreed_ms else {
            if readings.others_ms.is_empty() || !self.has_restarted {
                clocks.push(expected_ms.unwrap_or(0));
            }
            return clocks.into_iter().fold(Bounds::exactly(own_ms), Bounds::including);
        };
        // Readings of other clocks jitter, so a time that continues is preferred.
        let continued_ms = [Some(own_ms), expected_ms].into_iter().flatten().find(|one| agree(*one, agreed_ms));
        let agreed_ms = continued_ms.unwrap_or(agreed_ms);
        *self = Judge { last: Some((agreed_ms, monotonic_ms)), has_restarted: false, alone_since_ms: None };
        Bounds::exactly(agreed_ms)
    }

    /// Whether a server that hears no other clock believes its own.
    fn believes(&mut self, readings: &Readings, expected_ms: Option<u64>) -> bool {
        let &Readings { monotonic_ms, own_ms, is_incomplete, .. } = readings;
        let has_settled = monotonic_ms.saturating_sub(*self.alone_since_ms.get_or_insert(monotonic_ms)) >= SETTLING_MS;
        let Some(expected_ms) = expected_ms else { return !is_incomplete || has_settled };
        let was_off = self.has_restarted && !is_incomplete && own_ms > expected_ms;
        agree(own_ms, expected_ms) || own_ms.abs_diff(expected_ms) <= LONGEST_ABSENCE_MS && (was_off || has_settled)
    }
}

/// Returns the median if more than half of the clocks agree with it.
fn majority(mut clocks: Vec<u64>) -> Option<u64> {
    clocks.sort_unstable();
    let median = clocks[(clocks.len() - 1) / 2];
    (2 * clocks.iter().filter(|one| agree(**one, median)).count() > clocks.len()).then_some(median)
}

fn agree(one_ms: u64, other_ms: u64) -> bool {
    one_ms.abs_diff(other_ms) <= TOLERANCE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server starts with the stored time `mark`. Each step has the minutes since then, its own clock and the other clocks,
    /// of which `?` is silent. All times are hours from the true time at the start. The result is that of the last step.
    fn check(mark: Option<i64>, steps: &str, expected: [i64; 2]) {
        let unix_ms = |hours: i64, minutes: i64| (1_800_000_000_000 + hours * 3_600_000 + minutes * 60_000) as u64;
        let last = mark.map(|hours| (unix_ms(hours, 0), 0));
        let mut judge = Judge { last, has_restarted: true, alone_since_ms: None };
        let mut results = Vec::new();
        for step in steps.split(", ") {
            let (minutes, clocks) = step.split_once(": ").unwrap();
            let minutes = minutes.parse().unwrap();
            let mut heard = clocks.split(' ').filter_map(|hours| Some(unix_ms(hours.parse().ok()?, minutes)));
            let own_ms = heard.next().unwrap();
            let is_incomplete = clocks.contains('?');
            let readings =
                Readings { monotonic_ms: 60_000 * minutes as u64, own_ms, others_ms: heard.collect(), is_incomplete };
            let Bounds { earliest_ms, latest_ms } = judge.decide(&readings);
            results.push(([earliest_ms, latest_ms], expected.map(|hours| unix_ms(hours, minutes))));
        }
        let (found, expected) = results.pop().unwrap();
        assert_eq!(found, expected, "{steps}");
    }

    #[test]
    fn the_majority_decides_and_the_last_agreed_time_breaks_a_tie() {
        check(Some(-1), "0: 9000 0 0", [0, 0]);
        check(Some(-1), "0: -9000 0 0", [0, 0]);
        check(Some(-1), "0: 0 9000 0", [0, 0]);
        check(Some(-9000), "0: 0 0", [0, 0]);
        check(Some(-1), "0: 9000 0", [0, 9000]);
        check(Some(-1), "0: 0 0, 1: 9000 0", [0, 0]);
        check(Some(-1), "0: 0 0, 1: 0 9000", [0, 0]);
        check(Some(-1), "0: 0 5 9", [0, 9]);
        check(Some(-1), "0: 9000 0 0, 1: 9000 ? ?, 99: 9000 ? ?", [0, 9000]);
        check(Some(-1), "0: 48 ? ?", [-1, 48]);
    }

    #[test]
    fn a_lone_server_believes_a_weekend_and_no_more() {
        check(None, "0: 0", [0, 0]);
        check(Some(-64), "0: 0", [0, 0]);
        check(Some(-1), "0: 100, 999: 100", [-1, 100]);
        check(Some(-1), "0: -9000, 999: -9000", [-9000, -1]);
        check(Some(-1), "0: 100, 1: 0", [0, 0]);
        check(Some(-1), "0: 0, 1: 8, 10: 8", [0, 8]);
        check(Some(-1), "0: 0, 1: 8, 11: 8", [8, 8]);
        check(Some(-1), "0: 0, 1: 100, 999: 100", [0, 100]);
        check(Some(-1), "0: 0, 1: 100, 2: 0", [0, 0]);
    }

    #[test]
    fn golden_mark() {
        assert_eq!(parse(b"1800000000000"), Some(1_800_000_000_000));
        assert_eq!(parse(b"18446744073709551615"), None);
    }
}
