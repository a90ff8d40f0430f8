//! What server code takes from its surroundings: time, randomness, sockets, threads and tasks.
//!
//! Each of them is real, unless the caller runs inside `simulation::run`. That module exists only with the feature
//! `simulation`, and never in a release build. This crate knows nothing about Pulsar. Read [`TaskKind`] first. The
//! tests are beside the code.
//!
//! | Instead of | Use |
//! |---|---|
//! | `tokio::spawn` and its relatives | [`spawn`] and its relatives, [`restarting`], [`blocking`] |
//! | a thread with a tokio runtime | [`Thread`] |
//! | a thread that blocks | [`Worker`], [`Condvar`] |
//! | `tokio::select!` | [`select!`] |
//! | the clocks of `std` | [`clock`] |
//! | a timer or an `Instant` for more than five minutes | [`clock::sleep_long`], [`clock::since_start`] |
//! | `rand::random`, `Uuid::new_v4` | [`random`] |
//! | the hash maps of `std` | [`HashMap`], [`HashSet`] |
//! | the TCP sockets of `std` and tokio | [`net`] |
//! | a loop that polls, retries and logs its failures | [`BackgroundJob`] |
//! | a static that belongs to one server | [`server_local()`] |
//! | a delay that doubles | [`Backoff`], [`RetryTimer`] |
//! | TCP keepalive, to notice a frozen peer | [`Heartbeat`], [`Cutoff`] |
//!
//! The timers, channels and locks of tokio are used directly, because a simulation controls tokio's clock.
//!
//! **Invariant:** every task declares by its [`TaskKind`] what its end or panic does. To change what follows from that,
//! start in `supervision`; its tests are in `simulation/tests.rs`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::disallowed_macros,
    reason = "this crate makes the calls for all others"
)]

/// Returns `$result` from the enclosing function if it is called inside a simulation.
macro_rules! return_if_simulated {
    ($world:pat => $result:expr) => {
        #[cfg(simulation)]
        if let Some($world) = crate::simulation::World::current() {
            return $result;
        }
    };
}

mod backoff;
pub mod clock;
mod cutoff;
mod error_chain;
mod hashing;
mod heartbeat;
mod jobs;
pub mod net;
pub mod random;
mod server_local;
#[cfg(simulation)]
pub mod simulation;
mod spawning;
mod supervision;
mod thread;
mod worker;

pub use backoff::{Backoff, RetryTimer};
pub use cutoff::{Cutoff, GuardedSocket};
pub use error_chain::ErrorChain;
pub use hashing::{HashMap, HashSet, RandomState};
pub use heartbeat::{Heartbeat, Liveness, Silence, probe};
pub use jobs::{BackgroundJob, JobReport, Next, RECHECK_INTERVAL, Stateful, Work, changes_of, job_reports};
pub use server_local::server_local;
pub use spawning::{
    Task, blocking, blocking_future, spawn, spawn_in, spawn_local, spawn_local_in, spawn_on, spawn_with_result,
};
pub use supervision::{TaskKind, restarting, while_serving};
pub use thread::{Thread, cores};
#[cfg(not(simulation))]
pub use tokio::select;
pub use worker::{Condvar, Worker};

/// Returns whether a simulation has asked for the bug of this name, to show that its checks find it.
///
/// It is constant in builds without simulation, so the compiler removes the bug from them.
#[inline]
#[cfg_attr(not(simulation), expect(unused_variables, reason = "no bug can be asked for"))]
pub fn has_injected_bug(name: &str) -> bool {
    return_if_simulated!(world => *world.injected_bug.lock() == Some(name));
    false
}

/// Works like `tokio::select!`, but draws the branch that is polled first from [`random`].
///
/// tokio's own generator can be seeded only with `--cfg tokio_unstable`, so test builds enter its macro at the rule
/// that takes the first branch. Other builds use the macro as it is.
#[cfg(simulation)]
#[macro_export]
macro_rules! select {
    (biased; $($branches:tt)*) => { ::tokio::select! { biased; $($branches)* } };
    ($($branches:tt)*) => { ::tokio::select! { @{ start={ $crate::random::first_branch() }; () } $($branches)* } };
}
