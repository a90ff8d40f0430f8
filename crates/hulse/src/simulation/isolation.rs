//! Plays each history in a new process, so that nothing but the seed decides it.
//!
//! tokio's `watch` channel wakes its receivers in a random order, which becomes the order of a `FuturesUnordered`. tokio
//! derives that randomness from a counter of the process and from the keys of `std`'s hash maps. A new process has the
//! same counter, and [`getrandom`] gives it the same keys. It also has none of the statics of earlier histories.

use std::cell::Cell;
use std::ops::Range;
use std::process::{Command, Stdio};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use runtime::simulation::{self, Outcome};

use super::{Verdict, log};

/// The variable that makes a test play one history and exit. It has the history's number, the seed and the bug.
const ORDER: &str = "SIM_HISTORY";
const OUTCOME_PREFIX: &str = "outcome=";

thread_local! {
    static HAS_FIXED_KEYS: Cell<bool> = const { Cell::new(false) };
    /// The number of histories that the test on this thread has defined.
    static DEFINED: Cell<usize> = const { Cell::new(0) };
}

type Body = Box<dyn FnOnce(u64) -> LocalBoxFuture<'static, Verdict> + Send>;

/// What happens in a simulation, as a function of its seed.
///
/// A new process finds the history by running the same test up to [`History::new`]. So a test must do nothing slow or
/// random before that, and it may call [`History::play`] only on its last history.
pub(super) struct History {
    test: String,
    number: usize,
}

impl History {
    /// Call this on the thread of the test, whose name it has.
    pub(super) fn new(body: impl AsyncFnOnce(u64) -> Verdict + Send + 'static) -> History {
        let history = History {
            test: std::thread::current().name().unwrap().to_owned(),
            number: DEFINED.replace(DEFINED.get() + 1),
        };
        history.serve_parent(Box::new(move |seed| async move { body(seed).await }.boxed_local()));
        history
    }

    /// Plays one seed in a new process. `bug` is a name for [`simulation::inject_bug`], or empty.
    pub(super) fn play(&self, seed: u64, bug: &str) -> Outcome<Verdict> {
        assert!(!is_child(), "only the last history of a test can be played");
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args([&self.test, "--exact", "--include-ignored", "--nocapture"]);
        child.stderr(if log::is_wanted() { Stdio::inherit() } else { Stdio::piped() });
        let output = child.env(ORDER, format!("{} {seed} {bug}", self.number)).output().unwrap();
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        let (result, trace, failures) = match String::from_utf8_lossy(&output.stdout).split_once(OUTCOME_PREFIX) {
            Some((_, outcome)) => serde_json::from_str(outcome).unwrap(),
            None => (Err(format!("the history has ended with {}", output.status)), 0, Vec::new()),
        };
        Outcome { result, trace, failures }
    }

    /// Requires these seeds to pass, or those of `SIM_SEEDS` instead.
    pub(super) fn check(&self, seeds: impl IntoIterator<Item = u64>) {
        let seeds = chosen_seeds().map_or_else(|| Vec::from_iter(seeds), Vec::from_iter);
        for seed in seeds.into_iter().filter(|_| !is_child()) {
            let outcome = self.play(seed, "");
            println!("seed {seed}: {outcome:?}");
            assert!(outcome.result.is_ok() && outcome.failures.is_empty(), "seed {seed}: {outcome:?}");
        }
    }

    /// Requires one of these seeds to show the symptom of an injected bug. Any change of the servers changes the
    /// histories, so a seed that is known to show it may stop doing so.
    pub(super) fn check_finds(&self, bug: &str, symptom: &str, seeds: impl IntoIterator<Item = u64>) {
        let is_found = |seed| {
            let outcome = format!("{:?}", self.play(seed, bug));
            println!("{bug}, seed {seed}: {outcome}");
            outcome.contains(symptom)
        };
        assert!(is_child() || seeds.into_iter().any(is_found), "`{bug}` was not found");
    }

    /// In a process that was started for this history, plays it and exits.
    fn serve_parent(&self, body: Body) {
        let Ok(order) = std::env::var(ORDER) else { return };
        let order: &'static str = order.leak();
        let Some(order) = order.strip_prefix(&format!("{} ", self.number)) else { return };
        let (seed, bug) = order.split_once(' ').unwrap();
        let seed = seed.parse().unwrap();
        let run = move || {
            // A thread gets its keys when it first needs them.
            HAS_FIXED_KEYS.set(true);
            #[expect(clippy::disallowed_types, reason = "tokio uses this one")]
            std::hint::black_box(std::hash::RandomState::new());
            HAS_FIXED_KEYS.set(false);
            let _log = log::start();
            simulation::run(seed, async move {
                simulation::inject_bug(bug);
                body(seed).await
            })
        };
        // The futures of a whole process need the stack of a main thread.
        let thread = std::thread::Builder::new().stack_size(16 << 20);
        // A panic has printed its message.
        let Ok(Outcome { result, trace, failures }) = thread.spawn(run).unwrap().join() else {
            std::process::exit(101)
        };
        println!("{OUTCOME_PREFIX}{}", serde_json::json!([result, trace, failures]));
        std::process::exit(0);
    }
}

/// Returns the seeds of `SIM_SEEDS=FIRST..END`.
pub(super) fn chosen_seeds() -> Option<Range<u64>> {
    let seeds = std::env::var("SIM_SEEDS").ok()?;
    let (first, end) = seeds.split_once("..").expect("SIM_SEEDS has the form FIRST..END");
    Some(first.parse().unwrap()..end.parse().unwrap())
}

fn is_child() -> bool {
    std::env::var_os(ORDER).is_some()
}

/// Replaces the C library's function in the test program. `std` links it weakly to allow that.
///
/// # Safety
/// `buffer` must be writable for `length` bytes.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "a function of the C library is replaced")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    // SAFETY: both branches write at most `length` bytes to `buffer`, which the caller allows.
    unsafe {
        if HAS_FIXED_KEYS.get() {
            buffer.write_bytes(1, length);
            return length as isize;
        }
        libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize
    }
}
