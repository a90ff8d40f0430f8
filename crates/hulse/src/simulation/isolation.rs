//! Plays each history in a new process, so that nothing but the seed decides it.
//!
//! tokio's `watch` channel wakes its receivers in a random order, which becomes the order of a `FuturesUnordered`. tokio
//! derives that randomness from a counter of the process and from the keys of `std`'s hash maps. A new process has the
//! same counter, and [`getrandom`] gives it the same keys. It also has none of the statics of earlier histories.

use std::cell::Cell;
use std::process::{Command, Stdio};

use runtime::simulation::{self, Outcome};
use tracing_subscriber::fmt::format::Writer;

use super::{Verdict, history};

/// The variable that makes a test program play one history instead of its test. It has the seed and the bug.
const ORDER: &str = "SIM_HISTORY";
const OUTCOME_PREFIX: &str = "outcome=";

thread_local! {
    static HAS_FIXED_KEYS: Cell<bool> = const { Cell::new(false) };
}

/// Starts this program again for one history. `bug` is a name for [`simulation::inject_bug`], or empty.
pub(super) fn play(seed: u64, bug: &str) -> Outcome<Verdict> {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["simulation::clients_lose_nothing_whatever_fails", "--exact", "--nocapture"]);
    let output = child.env(ORDER, format!("{seed} {bug}")).stderr(Stdio::inherit()).output().unwrap();
    let (result, trace, failures) = match String::from_utf8_lossy(&output.stdout).split_once(OUTCOME_PREFIX) {
        Some((_, outcome)) => serde_json::from_str(outcome).unwrap(),
        None => (Err(format!("the history has ended with {}", output.status)), 0, Vec::new()),
    };
    Outcome { result, trace, failures }
}

/// In a process that [`play`] has started, plays the history and exits.
pub(super) fn serve_parent() {
    let Ok(order) = std::env::var(ORDER) else { return };
    let (seed, bug) = order.leak().split_once(' ').unwrap();
    let seed = seed.parse().unwrap();
    let run = move || {
        // A thread gets its keys when it first needs them.
        HAS_FIXED_KEYS.set(true);
        #[expect(clippy::disallowed_types, reason = "tokio uses this one")]
        std::hint::black_box(std::hash::RandomState::new());
        HAS_FIXED_KEYS.set(false);
        let time: fn(&mut Writer<'_>) -> std::fmt::Result = |out| write!(out, "{:.3?}", runtime::clock::since_start());
        let filter = std::env::var("SIM_LOG").unwrap_or_else(|_| "off".to_owned());
        let log = tracing_subscriber::fmt().with_env_filter(filter).with_timer(time).with_ansi(false);
        let _log = tracing::subscriber::set_default(log.with_writer(std::io::stderr).finish());
        simulation::run(seed, history(seed, bug))
    };
    // The futures of a whole process need the stack of a main thread.
    let thread = std::thread::Builder::new().stack_size(16 << 20);
    let Outcome { result, trace, failures } = thread.spawn(run).unwrap().join().unwrap();
    println!("{OUTCOME_PREFIX}{}", serde_json::json!([result, trace, failures]));
    std::process::exit(0);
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
