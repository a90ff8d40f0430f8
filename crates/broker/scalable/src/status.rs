//! What a controller tells in the statistics of its topic, with Pulsar's names. It is not stored.

use broker_types::iso;
use serde_json::{Value, json};

use crate::{Change, SegmentId};

/// What a controller has done and decided. All times are Unix milliseconds, or 0.
#[derive(Clone, Default)]
pub struct Status {
    pub(crate) last: Option<(Operation, Outcome, u64)>,
    pub(crate) obstacle: Option<Obstacle>,
    pub(crate) split_ms: u64,
    pub(crate) merged_ms: u64,
    pub(crate) rebucketed_ms: u64,
}

/// Work on a layout.
#[derive(Clone)]
pub(crate) enum Operation {
    Requested(Change),
    Automatic(Change),
    Removal(Vec<SegmentId>),
}

/// How an operation has ended, with its error.
#[derive(Clone)]
pub(crate) enum Outcome {
    Success,
    Refused(String),
    /// The controller goes on trying.
    Interrupted(String),
}

/// The limit that keeps a topic from scaling as its load or its consumers ask.
#[derive(Clone, Copy, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Obstacle {
    MaxSegments,
    MaxEntryBuckets,
    MaxDagDepth,
    Unsplittable,
}

impl Status {
    /// Returns the members of the topic's statistics that only its controller knows.
    pub fn to_json(&self) -> Value {
        let mut json = json!({ "autoScale": {}, "layout": {} });
        let times =
            [("lastSplitAt", self.split_ms), ("lastMergeAt", self.merged_ms), ("lastRebucketAt", self.rebucketed_ms)];
        for (name, time_ms) in times.into_iter().filter(|(_, time_ms)| *time_ms > 0) {
            json["autoScale"][name] = json!(iso(time_ms));
        }
        if let Some(obstacle) = self.obstacle {
            json["autoScale"]["blockedReason"] = json!(obstacle);
        }
        let Some((operation, outcome, at_ms)) = &self.last else { return json };
        let (name, segments) = match operation {
            Operation::Removal(segments) => ("prune", segments.clone()),
            Operation::Requested(change) | Operation::Automatic(change) => match *change {
                Change::Create => return json,
                Change::Split(segment) => ("split", vec![segment]),
                Change::Merge(one, other) => ("merge", vec![one, other]),
                Change::Rebucket { segment, .. } => ("rebucket", vec![segment]),
            },
        };
        let trigger = if matches!(operation, Operation::Requested(_)) { "manual" } else { "auto" };
        let last = &mut json["layout"]["lastOperation"];
        *last = json!({ "operation": name, "trigger": trigger, "segmentIds": segments, "at": iso(*at_ms) });
        match outcome {
            Outcome::Success => last["status"] = json!("success"),
            Outcome::Refused(error) => (last["status"], last["error"]) = (json!("failure"), json!(error)),
            Outcome::Interrupted(error) => (last["status"], last["error"]) = (json!("partial"), json!(error)),
        }
        json
    }
}
