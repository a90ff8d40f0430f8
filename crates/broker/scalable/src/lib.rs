//! The decisions about scalable topics, whose segments split and merge while each key stays in order.
//!
//! The crate does no I/O: `broker::scalable` drives it. Read [`Layout`] and [`Controller`] first. The tests are in
//! `tests`. Whole servers run in `crates/hulse/src/simulation/scaling.rs`,
//! `tests/e2e/clusters/test_scalable_topics.py`, `tests/e2e/clusters/test_streams.py` and `cargo xtask clients
//! pulsar-5`.
//!
//! **Invariant:** the active segments of a layout cover every hash exactly once.
//!
//! **Invariant:** a change is recorded in the layout before its first step.
//!
//! - To change how segments split, merge and are removed, start in `controller`.
//! - To change which V5 consumer reads which segment, start in `group`.

mod auto_scale;
mod controller;
#[doc(hidden)]
pub mod fuzz;
pub mod group;
pub mod retention;

mod layout;
mod status;
#[cfg(test)]
mod tests;

pub use self::auto_scale::{Load, Survey, merged_policy, overridden};
pub use self::controller::{Controller, Effect, Event, Step, remaining_steps};
pub use self::layout::{
    Change, HashRange, InvalidLayout, Layout, MAX_BUCKETS, MAX_SEGMENTS, Segment, SegmentId, SegmentState,
};
pub use self::status::Status;
