//! Scalable topics: their layouts in the metadata store, and the work of their controllers.
//!
//! The decisions are in the `scalable` crate. A segment is an ordinary topic, so no message passes through this module.

pub use ::scalable::{Change, HashRange, Layout, Segment, SegmentId, SegmentState};

pub(crate) use self::layouts::ScalableTopics;
pub use self::layouts::{LayoutWatch, metadata_path, subscription_path};

mod changes;
mod controller;
mod election;
mod layouts;
mod lifecycle;
mod upkeep;
