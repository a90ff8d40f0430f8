//! Tests of the rate limits with greedy senders on simulated time.

use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;
use std::{cmp::Reverse, ops::Range};

use proptest::prelude::*;

use crate::{Limit, Rate, Rates, SenderThrottle};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn rates(messages: i64, bytes: i64) -> Rates {
    Rates { messages: Rate::per_second(messages), bytes: Rate::per_second(bytes) }
}

/// Each row is a charge: its time in ms, its messages and bytes, and the expected end of throttling in ms (0 if the
/// sender is not throttled).
fn check(limit: &Limit, rows: &[(u64, u64, u64, u64)]) {
    for &(at, messages, bytes, until) in rows {
        let resume_at = limit.charge(ms(at), 0, messages, bytes);
        let resume_at = if resume_at > ms(at) { resume_at } else { Duration::ZERO };
        assert_eq!(resume_at, ms(until), "{messages} messages, {bytes} bytes at {at} ms");
    }
}

#[test]
fn debt_is_waited_out_exactly() {
    // At ten messages per second, the eleventh creates debt.
    check(
        &Limit::new(rates(10, -1)),
        &[
            (5000, 9, 0, 0),
            (5000, 1, 0, 0),
            (5000, 1, 0, 5100),
            (5000, 1, 0, 5200),
            // A sender that resumes late keeps the allowance that accrued meanwhile.
            (5350, 1, 0, 0),
            (5350, 1, 0, 5400),
            // After a pause of any length, the burst is one second's worth.
            (60_000, 10, 0, 0),
            (60_000, 1, 0, 60_100),
        ],
    );
    // A message worth five seconds passes whole, and the next one waits for it, even if the other limit would allow it.
    check(
        &Limit::new(rates(100, 1000)),
        &[(0, 1, 5000, 4000), (4000, 1, 1000, 5000), (4000, 200, 1, 5010), (5010, 100, 1, 6010), (9000, 1, 1, 0)],
    );
    check(
        &Limit::new(Rates { messages: Rate::new(10, 5), bytes: None }),
        &[(9000, 10, 1 << 40, 0), (9000, 1, 0, 9500), (9500, 1, 0, 10_000)],
    );
    check(&Limit::new(Rates::NONE), &[(0, u64::MAX, u64::MAX, 0), (0, 1, 1, 0)]);
}

#[test]
fn debt_is_capped_at_one_hour() {
    let limit = Limit::new(rates(1, 1));
    let hour = 3_600_000;
    check(&limit, &[(10, u64::MAX, u64::MAX, hour - 990), (20, u64::MAX, 0, hour + 20)]);
}

#[test]
fn a_rate_change_keeps_the_remaining_tokens_and_the_debt() {
    // Columns: the old rate, the messages charged at 10 s, the new rate, and the end of throttling after one more
    // message at 10 s.
    for (before, charged, after, until) in [
        (10, 30, 100, 10_210),
        (100, 300, 10, 30_100),
        (10, 30, 10, 12_100),
        (10, 4, 6, 0),
        (10, 4, 1000, 0),
        (10, 10, 1000, 10_001),
        (10, 30, -1, 0),
        (-1, 1_000_000, 10, 0),
        (10, 10, 0, 0),
    ] {
        let limit = Limit::new(rates(before, -1));
        limit.charge(ms(10_000), 0, charged, 0);
        limit.set(ms(10_000), rates(after, -1));
        check(&limit, &[(10_000, 1, 0, until)]);
    }
}

#[test]
fn a_raised_limit_releases_throttled_senders() {
    let limit = Limit::new(rates(1, -1));
    let resume_at = limit.charge(ms(0), 0, 101, 0);
    assert_eq!((resume_at, limit.paid_at()), (ms(100_000), ms(100_000)));
    limit.set(ms(10_000), rates(1000, -1));
    assert_eq!(limit.paid_at(), ms(10_090));
    limit.set(ms(10_000), Rates::NONE);
    assert_eq!(limit.paid_at(), Duration::ZERO);
}

/// Lets `senders` send messages of the given sizes in turn, as soon as they may, during `time`. Each wakes up to 2 ms
/// late. Returns the messages and bytes sent.
fn play(limit: Limit, senders: usize, sizes: &[(u64, u64)], time: Range<Duration>) -> (u64, u64) {
    let limits: Arc<[_]> = [Arc::new(limit)].into();
    let mut throttles = vec![SenderThrottle::new(limits); senders];
    let mut due: BinaryHeap<_> = (0..senders).map(|sender| Reverse((time.start, sender))).collect();
    let (mut sent, mut bytes) = (0, 0);
    for (count, (messages, size)) in sizes.iter().cycle().enumerate() {
        let Some(Reverse((now, sender))) = due.pop().filter(|Reverse((now, _))| *now < time.end) else { break };
        throttles[sender].charge(now, sender, *messages, *size);
        let late = Duration::from_micros(count as u64 * 7919 % 2000);
        // No sender sends more than one message per 10 µs.
        let next = throttles[sender].throttled_until(now).map_or(now + Duration::from_micros(10), |until| until + late);
        due.push(Reverse((next, sender)));
        sent += messages;
        bytes += size;
    }
    (sent, bytes)
}

/// Checks that the traffic in `seconds`, beyond the first burst, matches the tighter of the two limits. The tolerance
/// is 1% plus the last message of each sender.
fn assert_matches_limits(passed: (u64, u64), limits: (i64, i64), largest: (u64, u64), senders: u64, seconds: u64) {
    let share = |passed: u64, limit: i64, largest: u64| {
        let allowed = limit as f64 * (seconds + 1) as f64;
        let slack = (senders * largest) as f64 + 0.01 * allowed;
        (passed as f64 - slack <= allowed, passed as f64 + slack >= allowed)
    };
    let (messages, bytes) = (share(passed.0, limits.0, largest.0), share(passed.1, limits.1, largest.1));
    assert!(messages.0 && bytes.0, "{passed:?} is more than {limits:?} for {seconds} s");
    assert!(messages.1 || bytes.1, "{passed:?} is less than {limits:?} for {seconds} s");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_average_is_right_for_any_mix_of_sizes(
        messages in 1_i64..20_000,
        bytes in 100_i64..100_000_000,
        sizes in prop::collection::vec((1_u64..50, 1_u64..2000), 1..20),
        senders in 1_usize..8,
        threads in 0_usize..6,
    ) {
        let largest = (sizes.iter().map(|size| size.0).max().unwrap(), sizes.iter().map(|size| size.1).max().unwrap());
        let start = ms(77_000);
        let seconds = 60;
        let time = start..start + Duration::from_secs(seconds);
        let limit = Limit::shared(rates(messages, bytes), threads);
        let passed = play(limit, senders, &sizes, time);
        assert_matches_limits(passed, (messages, bytes), largest, senders as u64, seconds);
    }
}

#[test]
fn after_any_pause_a_burst_is_a_second_s_worth() {
    let limit = Limit::shared(rates(1000, -1), 8);
    for pause in [0, 1, 10, 3600] {
        let start = Duration::from_secs(pause * 1000);
        let at_once = (0..10_000).take_while(|thread| limit.charge(start, *thread, 1, 0) <= start).count();
        // The reserves of all threads may add to the burst.
        assert!((990..=1010).contains(&at_once), "{at_once} after {pause} s");
    }
}

#[test]
fn a_throttle_follows_its_slowest_limit() {
    let limit = |messages| Arc::new(Limit::new(rates(messages, -1)));
    let (slow, fast) = (limit(10), limit(1000));
    let mut throttle = SenderThrottle::new([slow.clone(), fast.clone()].into());
    let now = ms(5000);
    assert_eq!(throttle.capacity(now), (10, u64::MAX));
    throttle.charge(now, 0, 20, 1);
    assert_eq!((throttle.capacity(now), throttle.capacity(ms(5995))), ((0, u64::MAX), (0, u64::MAX)));
    assert_eq!(throttle.capacity(ms(6200)), (2, u64::MAX));
    assert_eq!((throttle.throttled_until(now), throttle.throttled_until(ms(6000))), (Some(ms(6000)), None));
    // Waits that are too short for a timer accumulate.
    throttle.set_limits([fast.clone()].into());
    assert_eq!(throttle.throttled_until(now), None);
    throttle.charge(now, 0, 983, 1);
    assert_eq!(throttle.throttled_until(now), None);
    throttle.charge(now, 0, 10, 1);
    assert_eq!(throttle.throttled_until(now), Some(ms(5013)));
    // A rate change can shorten a wait, but never lengthens it.
    fast.set(now, rates(100, -1));
    throttle.set_limits([fast.clone()].into());
    assert_eq!(throttle.throttled_until(now), Some(ms(5013)));
    fast.set(now, rates(100_000, -1));
    throttle.set_limits([fast].into());
    assert_eq!(throttle.throttled_until(now), Some(now + Duration::from_micros(130)));
    throttle.set_limits([].into());
    assert_eq!(throttle.throttled_until(now), None);
}

#[test]
fn threads_share_one_limit() {
    let limit = Limit::shared(rates(1_000_000, -1), 4);
    let now = ms(1000);
    // Each thread charges single messages until it is throttled. Together they send one second's worth, however fast
    // each one runs.
    let passed: u64 = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|thread| {
                let limit = &limit;
                scope.spawn(move || (1_u64..).find(|_| limit.charge(now, thread, 1, 0) > now).unwrap_or_default())
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert!((990_000..=1_010_000).contains(&passed), "{passed}");
}
