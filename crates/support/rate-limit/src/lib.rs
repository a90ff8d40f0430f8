//! Rate limits in messages and bytes per period.
//!
//! A sender charges its limits for what it has sent ([`SenderThrottle`], [`Limit`]) and gets the time until which it is
//! throttled. Nothing is rejected and nothing has to be retried: a batch or message that is larger than the remaining
//! allowance creates debt, which is waited out exactly.
//! [`AttemptLimiter`] is for operations that are rejected instead of delayed. [`TrafficCounters`] only counts.
//! [`aligned_pause`] paces periodic work.
//!
//! The crate contains only the arithmetic. It must not depend on who is limited or by which policy, and it never reads
//! a clock: times are durations since an origin that all users of a limit share. The tests are in the modules and in
//! `simulated.rs`, on simulated time.
//!
//! # Where to change what
//!
//! - The precision of a limit: `meter`, and `limit` for limits that threads share.
//! - How long a sender is throttled: `throttle`.

mod attempts;
mod limit;
mod meter;
mod pacing;
mod rate;
#[cfg(test)]
mod simulated;
mod throttle;
mod traffic_counters;

pub use attempts::AttemptLimiter;
pub use limit::{Charged, Limit};
pub use pacing::aligned_pause;
pub use rate::{Rate, Rates};
pub use throttle::SenderThrottle;
pub use traffic_counters::{COUNTER_WINDOW, Counts, TrafficCounter, TrafficCounters};
