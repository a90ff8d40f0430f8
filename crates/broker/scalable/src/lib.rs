//! The decisions about scalable topics, whose segments split and merge while each key stays in order.
//!
//! The crate does no I/O: `broker::scalable` drives it. Read [`Layout`] first. The tests are beside the code.
//!
//! **Invariant:** the active segments of a layout cover every hash exactly once.

pub mod group;

mod layout;

pub use self::layout::{Change, HashRange, Layout, MAX_BUCKETS, MAX_SEGMENTS, Segment, SegmentId, SegmentState};
