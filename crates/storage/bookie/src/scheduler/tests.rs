//! Plays the scheduler with a log and some threads on a model of a disk, in virtual time.
//!
//! The disk serves one operation at a time at its [`Speed`], and answers after a further latency. A commit is a write and
//! an fsync. Threads need up to 60 µs to wake up, and up to 6 ms if they find no free core, or 60 ms on
//! a machine that is overloaded.

use std::collections::BTreeMap;

use disk::simulated::Speed;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

const MB: usize = 1_000_000;
const MS: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug)]
struct Model {
    speed: Speed,
    latency: Duration,
    /// Whether an fsync is an operation. It is free on a volume that has no volatile cache.
    has_cache: bool,
}

const CLOUD: Model = Model { speed: Speed::CLOUD_VOLUME, latency: Duration::from_micros(500), has_cache: false };
const LOCAL: Model = Model {
    speed: Speed { operations_per_second: 50_000, bytes_per_second: 600_000_000 },
    latency: Duration::from_micros(80),
    has_cache: true,
};
const NVME: Model = Model {
    speed: Speed { operations_per_second: 400_000, bytes_per_second: 3_000_000_000 },
    latency: Duration::from_micros(80),
    has_cache: true,
};
const DISTANT: Model = Model {
    speed: Speed { operations_per_second: 20_000, bytes_per_second: 1_000_000_000 },
    latency: Duration::from_millis(2),
    has_cache: false,
};

/// What uses the disk.
#[derive(Clone, Default)]
struct Load {
    /// The mean time between two batches of messages, and their size.
    batches: Option<(Duration, usize)>,
    /// The account of each thread, and the size of its requests.
    threads: Vec<(Account, usize)>,
    pressure: f64,
    /// The chance that a thread finds no free core.
    cpu_shortage: f64,
    is_overloaded: bool,
    /// Whether the threads go straight to the disk.
    is_unscheduled: bool,
}

/// 10 000 messages of 1 KB a second, in batches of ten.
fn publishing() -> Load {
    Load { batches: Some((MS, 11_000)), ..Load::default() }
}

impl Load {
    fn with(mut self, threads: usize, account: impl Into<Account>, bytes: usize) -> Load {
        self.threads.extend(std::iter::repeat_n((account.into(), bytes), threads));
        self
    }
}

/// The figures of a run, after a time in which the scheduler learns.
#[derive(Debug, Default)]
struct Outcome {
    /// From the arrival of a batch to the end of its commit, in milliseconds.
    p50: f64,
    p99: f64,
    committed_mb_per_second: f64,
    /// The MB per second of each class and tenant.
    served: BTreeMap<(usize, u64), f64>,
}

impl Outcome {
    fn of(&self, class: IoClass) -> f64 {
        self.served.iter().filter(|((of, _), _)| *of == class as usize).map(|(_, rate)| rate).sum()
    }
}

#[derive(Clone, Copy)]
enum Step {
    Arrive,
    Written,
    Synced,
    Ask(usize),
    Submit(Grant),
    Complete(Grant),
    Tick,
}

struct World {
    model: Model,
    now: Duration,
    free_at: Duration,
    steps: BTreeMap<(Duration, u64), Step>,
    planned: u64,
    cpu_shortage: f64,
    longest_wait_us: u64,
    random: SmallRng,
}

impl World {
    fn plan(&mut self, at: Duration, step: Step) {
        self.planned += 1;
        self.steps.insert((at, self.planned), step);
    }

    fn wait_for_core(&mut self) -> Duration {
        let is_short = self.random.random_bool(self.cpu_shortage);
        Duration::from_micros(if is_short { self.random.random_range(0..self.longest_wait_us) } else { 0 })
    }

    fn operate(&mut self, bytes: usize, then: Step) {
        self.free_at = self.free_at.max(self.now) + self.model.speed.time_for(bytes);
        let at = self.free_at + self.model.latency + self.wait_for_core();
        self.plan(at, then);
    }
}

fn play(model: Model, load: &Load, seed: u64) -> Outcome {
    const MAX_COMMIT_BYTES: usize = 3 << 20;
    let (learning, measured) = (Duration::from_secs(2), Duration::from_secs(3));
    let mut world = World {
        model,
        now: Duration::ZERO,
        free_at: Duration::ZERO,
        steps: BTreeMap::new(),
        planned: 0,
        cpu_shortage: load.cpu_shortage,
        longest_wait_us: if load.is_overloaded { 60_000 } else { 6000 },
        random: SmallRng::seed_from_u64(!seed),
    };
    let (mut scheduler, mut random) = (Scheduler::default(), SmallRng::seed_from_u64(seed));
    scheduler.set_pressure(load.pressure);
    let mut left = Vec::from_iter(load.threads.iter().map(|(_, bytes)| *bytes));
    let (mut queued, mut committing, mut latencies) = (Vec::new(), Vec::new(), Vec::new());
    let (mut outcome, mut grants) = (Outcome::default(), Vec::new());
    let (interval, batch_bytes) = load.batches.unwrap_or_default();
    load.batches.inspect(|_| world.plan(Duration::ZERO, Step::Arrive));
    (0..left.len()).for_each(|thread| world.plan(Duration::ZERO, Step::Ask(thread)));
    while let Some(((now, _), step)) = world.steps.pop_first().filter(|((at, _), _)| *at < learning + measured) {
        world.now = now;
        let per_second = if now >= learning { 1.0 / measured.as_secs_f64() } else { 0.0 };
        let mut report = |event| scheduler.on_event(now, event, &mut grants);
        match step {
            Step::Arrive => {
                queued.extend((queued.len() * batch_bytes < 2 * MAX_COMMIT_BYTES).then_some(now));
                world.plan(now + interval.mul_f64(random.random_range(0.5..1.5)), Step::Arrive);
            }
            Step::Written if model.has_cache => world.operate(0, Step::Synced),
            Step::Written | Step::Synced => {
                outcome.committed_mb_per_second += (committing.len() * batch_bytes) as f64 / MB as f64 * per_second;
                latencies.extend(committing.drain(..).filter(|_| now >= learning).map(|came| now - came));
                report(Event::CommitEnded);
            }
            Step::Ask(thread) if load.is_unscheduled => {
                let grant = Grant {
                    ticket: thread as u64,
                    bytes: left[thread],
                    began: now,
                    at: now,
                    kind: GrantKind::Unmeasured,
                };
                world.plan(now, Step::Submit(grant));
            }
            Step::Ask(thread) => {
                let account = load.threads[thread].0;
                report(Event::Requested(IoRequest { ticket: thread as u64, account, bytes: left[thread] }));
            }
            Step::Submit(grant) => world.operate(grant.bytes, Step::Complete(Grant { began: now, ..grant })),
            Step::Complete(grant) => {
                let thread = grant.ticket as usize;
                let (account, bytes) = load.threads[thread];
                assert!(grant.bytes == left[thread] || grant.bytes > 0 && grant.bytes.is_multiple_of(BLOCK));
                left[thread] = Some(left[thread] - grant.bytes).filter(|left| *left > 0).unwrap_or(bytes);
                *outcome.served.entry((account.class as usize, account.tenant)).or_default() +=
                    grant.bytes as f64 / MB as f64 * per_second;
                if !load.is_unscheduled {
                    report(Event::Done(grant));
                }
                world.plan(now, Step::Ask(thread));
            }
            Step::Tick => report(Event::Tick),
        }
        if committing.is_empty() && !queued.is_empty() {
            committing.extend(queued.drain(..queued.len().min(MAX_COMMIT_BYTES / batch_bytes)));
            let bytes = (committing.len() * batch_bytes).next_multiple_of(BLOCK);
            scheduler.on_event(now, Event::CommitBegan { bytes }, &mut grants);
            world.operate(bytes, Step::Written);
            scheduler.deadline().inspect(|deadline| world.plan(*deadline, Step::Tick));
        }
        for grant in grants.drain(..) {
            let is_running = matches!(step, Step::Ask(thread) if thread as u64 == grant.ticket);
            let wake_up = Duration::from_micros(random.random_range(0..60)) + world.wait_for_core();
            world.plan(if is_running { now } else { now + wake_up }, Step::Submit(grant));
        }
    }
    latencies.sort_unstable();
    let ms =
        |percent: usize| latencies.get(latencies.len() * percent / 100).map_or(0.0, |time| time.div_duration_f64(MS));
    Outcome { p50: ms(50), p99: ms(99), ..outcome }
}

const MIB: usize = 1 << 20;
const ALL: [IoClass; CLASSES] =
    [IoClass::Read, IoClass::Recovery, IoClass::Offload, IoClass::Compaction, IoClass::Sorting, IoClass::Scrubbing];

/// More is published than the disk can take.
fn saturating() -> Load {
    Load { batches: Some((MS / 2, MB)), ..Load::default() }
}

#[test]
fn on_a_cloud_volume_a_cold_reader_gets_60_mb_and_at_most_triples_the_latency() {
    for seed in 0..3 {
        let calm = play(CLOUD, &publishing(), seed);
        for bytes in [104 << 10, MIB] {
            let busy = play(CLOUD, &publishing().with(8, IoClass::Read, bytes), seed);
            println!("{calm:.2?} {busy:.2?}");
            assert!(busy.p50 <= 3.0 * calm.p50 && busy.p99 <= 3.0 * calm.p99, "{calm:?} {busy:?}");
            assert!(busy.of(IoClass::Read) >= 60.0, "{busy:?}");
        }
    }
    let unscheduled = play(CLOUD, &Load { is_unscheduled: true, ..publishing().with(8, IoClass::Read, MIB) }, 0);
    assert!(unscheduled.p50 > 70.0, "{unscheduled:?}");
}

#[test]
fn the_speed_of_other_disks_is_learned() {
    // The longest median in milliseconds, and the fewest MB a second.
    for (model, p50, read) in [(LOCAL, 1.8, 480.0), (DISTANT, 4.0, 420.0)] {
        let busy = play(model, &publishing().with(8, IoClass::Read, MIB), 0);
        println!("{busy:.2?}");
        assert!(busy.p50 <= p50 && busy.of(IoClass::Read) >= read, "{model:?} {busy:?}");
    }
}

#[test]
fn a_fast_disk_reads_during_commits() {
    // With the shorter interval, one commit follows the other.
    for interval in [MS, MS / 10] {
        let busy =
            play(NVME, &Load { batches: Some((interval, 11_000)), ..Load::default() }.with(8, IoClass::Read, MIB), 0);
        println!("{busy:.2?}");
        assert!(busy.p50 <= 1.0 && busy.of(IoClass::Read) >= 2400.0, "{interval:?}: {busy:?}");
    }
}

/// The MB a second that the threads get, as a part of what they get without a scheduler.
fn part_of_unscheduled(model: Model, load: &Load) -> f64 {
    let [scheduled, direct] = [false, true].map(|is_unscheduled| {
        play(model, &Load { is_unscheduled, ..load.clone() }, 0).served.into_values().sum::<f64>()
    });
    scheduled / direct
}

#[test]
fn threads_that_wait_for_a_core_do_not_leave_the_disk_idle() {
    let shortages = [(0.2, false), (0.5, false), (0.9, false), (0.9, true)];
    let outcomes = [CLOUD, LOCAL].map(|model| {
        shortages.map(|(cpu_shortage, is_overloaded)| {
            let calm = Load { cpu_shortage, is_overloaded, ..publishing() };
            let busy = calm.clone().with(8, IoClass::Read, MIB);
            (part_of_unscheduled(model, &busy), play(model, &busy, 0).p99 / play(model, &calm, 0).p99)
        })
    });
    println!("{outcomes:.2?}");
    // With free cores, readers get six tenths of a cloud volume.
    assert!(outcomes.as_flattened().iter().all(|(part, slowdown)| *part >= 0.55 && *slowdown <= 5.0), "{outcomes:.2?}");
}

#[test]
fn an_idle_disk_serves_any_class_at_full_speed() {
    for (model, cpu_shortage) in [CLOUD, LOCAL, DISTANT].into_iter().flat_map(|one| [(one, 0.0), (one, 0.9)]) {
        let idle = || Load { cpu_shortage, ..Load::default() };
        let alone = ALL.into_iter().flat_map(|class| [1, 8].map(|threads| idle().with(threads, class, MIB)));
        for load in alone.chain([idle().with(7, IoClass::Read, MIB).with(1, IoClass::Sorting, MIB)]) {
            let part = part_of_unscheduled(model, &load);
            assert!(part >= 0.97, "{part} on {model:?} with {cpu_shortage} and {:?}", load.threads);
        }
    }
}

#[test]
fn the_classes_of_an_idle_disk_are_still_kept_apart() {
    let load = Load { pressure: 1.0, ..Load::default() }.with(16, IoClass::Read, MIB).with(1, IoClass::Compaction, MIB);
    let outcome = play(CLOUD, &load, 0);
    assert!(outcome.of(IoClass::Compaction) > outcome.of(IoClass::Read) / 8.0, "{outcome:?}");
}

#[test]
fn no_class_starves_and_commits_keep_most_of_a_saturated_disk() {
    for (load, committed) in [(publishing(), 10.5), (saturating(), 75.0)] {
        let load = ALL.into_iter().fold(load.with(7, IoClass::Read, MIB), |load, class| load.with(1, class, MIB));
        let outcome = play(CLOUD, &load, 0);
        println!("{outcome:.2?}");
        assert!(ALL.into_iter().all(|class| outcome.of(class) > 0.5), "{outcome:?}");
        assert!(outcome.of(IoClass::Read) > 4.0 * outcome.of(IoClass::Scrubbing), "{outcome:?}");
        assert!(outcome.committed_mb_per_second > committed, "{outcome:?}");
    }
}

#[test]
fn a_tenant_with_one_reader_gets_about_as_much_as_one_with_seven() {
    let of = |tenant| Account { class: IoClass::Read, tenant };
    let outcome = play(CLOUD, &publishing().with(7, of(1), MIB).with(1, of(2), MIB), 0);
    println!("{outcome:.2?}");
    assert!(outcome.served[&(0, 2)] > 0.7 * outcome.served[&(0, 1)], "{outcome:?}");
}

#[test]
fn compaction_gains_weight_as_the_disk_fills() {
    let load = publishing().with(8, IoClass::Read, MIB).with(1, IoClass::Compaction, MIB);
    let shares = [0.0, 1.0].map(|pressure| {
        let outcome = play(CLOUD, &Load { pressure, ..load.clone() }, 0);
        outcome.of(IoClass::Compaction) / outcome.of(IoClass::Read)
    });
    assert!(shares[0] < 0.6 && shares[1] > 1.5, "{shares:?}");
}

#[test]
fn a_commit_that_stalls_holds_the_others_only_briefly() {
    let (mut scheduler, mut grants) = (Scheduler::default(), Vec::new());
    let mut granted_after = |ms: u32, event| {
        scheduler.on_event(MS * ms, event, &mut grants);
        Vec::from_iter(grants.drain(..).map(|grant| grant.ticket))
    };
    let request = |ticket, bytes| Event::Requested(IoRequest { ticket, account: Account::default(), bytes });
    assert_eq!(granted_after(0, Event::CommitBegan { bytes: BLOCK }), [0; 0]);
    assert_eq!(granted_after(0, request(1, MIB)), [0; 0]);
    assert_eq!(granted_after(0, request(2, BLOCK)), [2], "one small read may be in the page cache");
    assert_eq!(granted_after(2, Event::Tick), [0; 0]);
    assert_eq!(granted_after(3, Event::Tick), [1]);
}
