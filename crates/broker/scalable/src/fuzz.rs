//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::{Layout, remaining_steps};

/// A layout with the members of Pulsar 5.0.1, in which Hulse has recorded a split.
pub const LAYOUT: &str = concat!(
    r#"{"epoch":0,"nextSegmentId":1,"segments":{"0":{"segmentId":0,"hashRange":{"start":0,"end":65535},"#,
    r#""state":"ACTIVE","parentIds":[],"childIds":[],"createdAtEpoch":0,"sealedAtEpoch":-1,"createdAtMs":7,"#,
    r#""sealedAtMs":-1,"entryBucketSplits":[16384,32768,49152],"sealed":false,"active":true,"root":true,"leaf":true,"#,
    r#""legacy":false}},"properties":{},"deleted":false,"hulseChange1":{"split":0}}"#,
);

/// Parses a layout and uses it.
pub fn layout(input: &[u8]) {
    let Ok(layout) = Layout::decode(input) else { return };
    assert!(!layout.route(u32::MAX).bucket_ranges().is_empty());
    assert_eq!(remaining_steps(&layout, 0).is_some(), layout.pending.is_some());
}
