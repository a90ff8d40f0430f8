//! Decides which worker runs which instance of a function. No I/O.
//!
//! The leader of the workers calls [`place`] and publishes the result as assignments. An assignment is only a wish:
//! workers learn of it at different times, and for a moment there may be two leaders. What keeps an instance from
//! running twice is the [`Leaseholder`] of each worker.
//!
//! The crate is generic over the names of instances, and must not know what a function is. The tests are beside the
//! code, and `sim::functions` plays both parts together on workers that crash and lose their network.

mod lease;
mod placement;

pub use crate::lease::{Effect, Event, Leaseholder, Record};
pub use crate::placement::place;
