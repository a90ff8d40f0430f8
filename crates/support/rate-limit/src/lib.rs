//! How fast things may go: so many messages and bytes in a period.
//!
//! Whoever has passed something on charges his limits with it ([`Pace`], [`Limit`]) and is told until when he has to rest.
//! Nothing is refused, and nobody asks twice: a batch or a message larger than what is left makes debt, and is waited out
//! exactly. [`Lines`] keep what comes meanwhile. [`Attempts`] is for what is refused instead. [`Tallies`] only count.
//!
//! Lives here: arithmetic of rates. Must never know: who is limited, by which policy, what time it is. Times are durations
//! since an origin that everybody who uses the same limit has in common.
//!
//! Tests are beside the code, on simulated time.

mod attempts;
mod limit;
mod lines;
mod meter;
mod pace;
mod rate;
#[cfg(test)]
mod simulated;
mod tallies;

pub use attempts::Attempts;
pub use limit::Limit;
pub use lines::Lines;
pub use pace::Pace;
pub use rate::{Rate, Rates};
pub use tallies::{Counts, TALLY_WINDOW, Tallies, Tally};
