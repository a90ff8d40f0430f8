use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const PLENTY: Allowance = Allowance { records: u64::MAX, bytes: usize::MAX, mode: AcquireMode::BatchOptimized };
const LIMITS: Limits = Limits { deliveries: 5, locks: 2000 };

fn entry(offsets: Range<u64>) -> Dispatched<u64> {
    Dispatched { id: offsets.start, unfinished: vec![offsets.clone()], offsets, deliveries: 0, bytes: 100 }
}

fn lock(holder: u64, until_seconds: u64) -> Lock {
    Lock { holder, until: Duration::from_secs(until_seconds) }
}

fn acquire(window: &mut Window<u64>, holder: u64, mut allowance: Allowance) -> String {
    let acquired = window.acquire(lock(holder, 30), &mut allowance);
    acquired.iter().map(|run| format!("{:?}#{}", run.offsets, run.deliveries)).collect::<Vec<_>>().join(" ")
}

/// The entries with progress, each with its unfinished records.
fn progress(window: &mut Window<u64>) -> String {
    window.take_progress().iter().map(|one| format!("{}{:?}", one.id, one.unfinished)).collect::<Vec<_>>().join(" ")
}

/// Acquires and releases records until none is left, and returns what each request has got.
fn fail_all(window: &mut Window<u64>) -> String {
    let fail = || {
        let acquired = acquire(window, 1, PLENTY);
        window.release_if(|_| true).then_some(acquired)
    };
    Vec::from_iter(std::iter::from_fn(fail)).join(" | ")
}

#[test]
fn records_that_fail_come_in_smaller_parts_and_at_last_alone() {
    let mut window = Window::new(LIMITS);
    [0..1, 1..4].into_iter().for_each(|offsets| window.add(entry(offsets)));
    let together = "0..1#1 1..4#1 | 0..1#2 1..4#2 | 0..1#3 1..4#3";
    assert_eq!(
        fail_all(&mut window),
        format!("{together} | 0..1#4 1..2#4 | 0..1#5 | 1..2#5 | 2..4#4 | 2..3#5 | 3..4#5")
    );

    // The subscription has counted these deliveries.
    window.add(Dispatched { deliveries: 3, ..entry(4..8) });
    assert_eq!(fail_all(&mut window), "4..6#4 | 4..5#5 | 5..6#5 | 6..8#4 | 6..7#5 | 7..8#5");

    window.limits.deliveries = 2;
    window.add(entry(8..12));
    assert_eq!(fail_all(&mut window), "8..12#1 | 8..12#2");
}

#[test]
fn a_record_that_fails_does_not_come_with_those_of_other_batches() {
    let mut window = Window::new(LIMITS);
    window.add(entry(0..1));
    window.add(Dispatched { deliveries: 3, ..entry(1..2) });
    window.add(entry(2..3));
    assert_eq!([1, 2, 3].map(|holder| acquire(&mut window, holder, PLENTY)), ["0..1#1", "1..2#4", "2..3#1"]);
}

#[test]
fn released_records_come_again_until_the_delivery_limit() {
    let mut window = Window::new(LIMITS);
    window.add(entry(0..10));
    assert_eq!(acquire(&mut window, 1, PLENTY), "0..10#1");
    assert_eq!(acquire(&mut window, 2, PLENTY), "");
    window.settle(1, &[(0..5, Verdict::Finish), (5..10, Verdict::Release)]).unwrap();
    assert_eq!(progress(&mut window), "0[5..10]");
    assert_eq!(fail_all(&mut window), "5..10#2 | 5..10#3 | 5..10#4 | 5..6#5 | 6..7#5 | 7..8#5 | 8..9#5 | 9..10#5");
    assert_eq!(progress(&mut window), "0[]");
    assert!(window.entries.is_empty());
}

#[test]
fn a_verdict_on_a_record_that_the_holder_has_not_locked_changes_nothing() {
    let mut window = Window::new(LIMITS);
    [0..4, 4..8, 9..12].into_iter().for_each(|offsets| window.add(entry(offsets)));
    assert_eq!(acquire(&mut window, 1, Allowance { records: 1, ..PLENTY }), "0..4#1");
    assert_eq!(acquire(&mut window, 2, PLENTY), "4..8#1 9..12#1");
    for (holder, offsets) in [(1, 2..5), (2, 7..10), (2, 11..u64::MAX), (3, 0..1)] {
        assert_eq!(window.settle(holder, &[(offsets, Verdict::Finish)]), Err(NotLocked));
    }
    assert_eq!(window.settle(1, &[(0..2, Verdict::Finish), (4..5, Verdict::Finish)]), Err(NotLocked));
    assert_eq!(progress(&mut window), "");
    assert!(window.release_if(|lock| lock.holder == 1));
    assert_eq!(window.settle(1, &[(0..4, Verdict::Finish)]), Err(NotLocked));
    assert_eq!(acquire(&mut window, 3, Allowance { bytes: 1, ..PLENTY }), "0..4#2");
}

#[test]
fn a_huge_entry_is_locked_in_parts_and_stops_the_subscription() {
    let mut window = Window::new(LIMITS);
    assert_eq!(window.take_permits(), Some(2000));
    window.add(entry(0..3000));
    assert_eq!(window.take_permits(), None);
    assert_eq!(acquire(&mut window, 1, PLENTY), "0..2000#1");
    assert_eq!((acquire(&mut window, 2, PLENTY).as_str(), window.available_bytes(1)), ("", 0));
    window.settle(1, &[(0..1500, Verdict::Finish), (1500..2000, Verdict::Unsent)]).unwrap();
    // The entry has overdrawn the permits by 1000, and there is room for 500 records.
    assert_eq!(window.take_permits(), Some(1500));
    assert_eq!(window.available_bytes(1000), 100);
    assert_eq!(acquire(&mut window, 2, PLENTY), "1500..2000#1 2000..3000#1");
}

#[test]
fn what_the_subscription_remembers_of_an_entry_counts() {
    let mut window = Window::new(LIMITS);
    window.add(Dispatched { unfinished: vec![1..2, 3..5], deliveries: 2, ..entry(0..5) });
    window.add(Dispatched { deliveries: 5, ..entry(5..6) });
    window.add(entry(6..7));
    assert_eq!(progress(&mut window), "5[]");
    assert_eq!(acquire(&mut window, 1, PLENTY), "1..2#3 3..5#3 6..7#1");
}

#[test]
fn the_next_window_continues_the_count_of_each_record() {
    let mut window = Window::new(LIMITS);
    window.add(entry(10..16));
    acquire(&mut window, 1, PLENTY);
    window.settle(1, &[(10..11, Verdict::Release), (11..12, Verdict::Finish), (12..14, Verdict::Release)]).unwrap();
    assert_eq!(acquire(&mut window, 2, PLENTY), "10..11#2 12..14#2");
    window.settle(2, &[(13..14, Verdict::Release)]).unwrap();
    let [(10, failed)] = &window.take_failures()[..] else { panic!("one entry has failed records") };
    assert_eq!(*failed, [(0..3, 1), (3..4, 2)].map(|(indexes, failures)| FailedRecords { indexes, failures }));
    assert!(window.take_failures().is_empty());

    // Under the lower limit, the record that has failed twice comes alone, for the last time.
    for (deliveries, expected) in
        [(5, ["10..11#2 12..13#2 13..14#3 14..16#1", "", ""]), (2, ["10..11#2 12..13#2", "13..14#3", "14..16#1"])]
    {
        let mut next = Window::new(Limits { deliveries, ..LIMITS });
        next.add(Dispatched { unfinished: vec![10..11, 12..16], ..entry(10..16) });
        next.restore(10, failed);
        assert_eq!([1, 2, 3].map(|holder| acquire(&mut next, holder, PLENTY)), expected);
    }
}

#[test]
fn a_record_limit_ends_within_an_entry() {
    let mut window = Window::new(LIMITS);
    [0..5, 5..10].into_iter().for_each(|offsets| window.add(entry(offsets)));
    let exactly = |records| Allowance { records, mode: AcquireMode::RecordLimit, ..PLENTY };
    assert_eq!(acquire(&mut window, 1, exactly(2)), "0..2#1");
    assert_eq!(acquire(&mut window, 2, exactly(4)), "2..5#1 5..6#1");
    window.settle(1, &[(0..1, Verdict::Release)]).unwrap();
    assert_eq!(acquire(&mut window, 3, exactly(2)), "0..1#2 6..7#1");
    assert_eq!(acquire(&mut window, 3, Allowance { records: 1, ..PLENTY }), "7..10#1");
}

#[test]
fn a_renewed_lock_lasts_longer_and_is_no_delivery() {
    let mut window = Window::new(LIMITS);
    let expire = |window: &mut Window<u64>, seconds| window.release_if(|lock| lock.until.as_secs() <= seconds);
    let renew = Verdict::Renew { until: Duration::from_secs(50) };
    window.add(entry(0..3));
    assert_eq!(acquire(&mut window, 1, PLENTY), "0..3#1");
    assert_eq!(window.settle(2, &[(1..2, renew)]), Err(NotLocked));
    window.settle(1, &[(0..1, Verdict::Finish), (1..2, renew)]).unwrap();
    assert!(expire(&mut window, 49));
    assert_eq!(window.settle(1, &[(2..3, renew)]), Err(NotLocked));
    assert_eq!(acquire(&mut window, 2, PLENTY), "2..3#2");
    window.settle(2, &[(2..3, Verdict::Finish)]).unwrap();
    assert!(expire(&mut window, 50));
    assert_eq!(acquire(&mut window, 2, PLENTY), "1..2#2");
}

#[test]
fn the_limits_may_change_while_records_are_locked() {
    let mut window = Window::new(Limits { deliveries: 2, locks: 100 });
    window.add(entry(0..300));
    assert_eq!(acquire(&mut window, 1, PLENTY), "0..100#1");
    window.limits.locks = 200;
    assert_eq!(acquire(&mut window, 2, PLENTY), "100..200#1");
    window.limits.locks = 100;
    assert_eq!(acquire(&mut window, 2, PLENTY), "");
    window.release_if(|_| true);
    assert_eq!(acquire(&mut window, 1, PLENTY), "0..100#2");
    window.settle(1, &[(0..50, Verdict::Release)]).unwrap();
    window.limits.deliveries = 3;
    window.settle(1, &[(50..100, Verdict::Release)]).unwrap();
    assert_eq!(acquire(&mut window, 1, PLENTY), "50..51#3");
}

/// Plays holders that acquire, settle, stall and leave, against a model with one state for each record.
#[test]
fn the_window_agrees_with_a_model_of_single_records() {
    #[derive(Clone, Copy, Default)]
    struct Record {
        lock: Option<Lock>,
        deliveries: u16,
        is_finished: bool,
    }
    let apply = |record: &mut Record, verdict| {
        if let Verdict::Renew { until } = verdict {
            record.lock = record.lock.map(|lock| Lock { until, ..lock });
            return;
        }
        record.lock = None;
        record.deliveries -= u16::from(verdict == Verdict::Unsent);
        record.is_finished = verdict == Verdict::Finish || record.deliveries == LIMITS.deliveries;
    };
    let mut at_limit = 0;
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut window, mut model, mut reported) = (Window::new(LIMITS), Vec::<Record>::new(), BTreeSet::new());
        for now in 0..300 {
            let (holder, end) = (random.random_range(0..3), model.len() as u64);
            match random.random_range(0..8) {
                0 => {
                    model.resize(model.len() + random.random_range(1..8), Record::default());
                    window.add(entry(end..model.len() as u64));
                }
                1 | 2 => {
                    let (lock, records) = (lock(holder, now + 20), random.random_range(1..10));
                    let mode = [AcquireMode::BatchOptimized, AcquireMode::RecordLimit][random.random_range(0..2)];
                    let available = model.iter().filter(|record| record.lock.is_none() && !record.is_finished).count();
                    let acquired = window.acquire(lock, &mut Allowance { records, mode, ..PLENTY });
                    let count: u64 = acquired.iter().map(|run| run.offsets.end - run.offsets.start).sum();
                    assert!(count == 1 || acquired.iter().all(|run| run.deliveries < LIMITS.deliveries), "seed {seed}");
                    let is_halved =
                        |record: &Record| record.lock.is_none() && !record.is_finished && record.deliveries >= 3;
                    if mode == AcquireMode::RecordLimit && !model.iter().any(is_halved) {
                        assert_eq!(count, records.min(available as u64), "seed {seed}");
                    }
                    assert_eq!(!acquired.is_empty(), available > 0, "seed {seed}");
                    for run in acquired {
                        for record in &mut model[run.offsets.start as usize..run.offsets.end as usize] {
                            assert!(record.lock.is_none() && !record.is_finished, "seed {seed}");
                            (record.lock, record.deliveries) = (Some(lock), record.deliveries + 1);
                            assert_eq!(run.deliveries, record.deliveries, "seed {seed}");
                        }
                    }
                }
                3 => {
                    let leaves = random.random_bool(0.3);
                    let has_ended = |lock: Lock| lock.until.as_secs() <= now || (leaves && lock.holder == holder);
                    window.release_if(has_ended);
                    let ended = model.iter_mut().filter(|record| record.lock.is_some_and(has_ended));
                    ended.for_each(|record| apply(record, Verdict::Release));
                }
                _ => {
                    let start = random.random_range(window.unfinished_in(0..end).0.unwrap_or(0)..=end);
                    let offsets = start..start + random.random_range(1..4);
                    let renew = Verdict::Renew { until: Duration::from_secs(now + 20) };
                    let verdict =
                        [Verdict::Finish, Verdict::Release, Verdict::Unsent, renew][random.random_range(0..4)];
                    let is_own = |record: &Record| record.lock.is_some_and(|lock| lock.holder == holder);
                    let records = model.get_mut(offsets.start as usize..offsets.end as usize);
                    let records = records.filter(|records| records.iter().all(is_own));
                    assert_eq!(window.settle(holder, &[(offsets, verdict)]).is_ok(), records.is_some(), "seed {seed}");
                    records.into_iter().flatten().for_each(|record| apply(record, verdict));
                }
            }
            for Progress { offsets, unfinished, .. } in window.take_progress() {
                reported.extend(offsets.filter(|offset| !unfinished.iter().any(|run| run.contains(offset))));
            }
            let finished = (0..).zip(&model).filter(|(_, record)| record.is_finished).map(|(offset, _)| offset);
            assert_eq!(reported, finished.collect::<BTreeSet<u64>>(), "seed {seed}");
            assert_eq!(window.unfinished as usize, model.len() - reported.len(), "seed {seed}");
            assert_eq!(window.locked as usize, model.iter().filter(|record| record.lock.is_some()).count());
        }
        at_limit += model.iter().filter(|record| record.deliveries == LIMITS.deliveries).count();
    }
    assert!(at_limit > 100, "only {at_limit} records have reached the delivery limit");
}
