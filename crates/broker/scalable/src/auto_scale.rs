//! Decides from rates and consumers whether a topic's segments should change.

use std::collections::BTreeMap;

use broker_types::{AutoScalePolicy, BrokerError, BrokerErrorKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::status::{Obstacle, Status};
use crate::{Change, Layout, Segment, SegmentId};

/// The rates of a segment per second, as its owner stores them.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Load {
    pub msg_rate_in: f64,
    pub byte_rate_in: f64,
    pub msg_rate_out: f64,
    pub byte_rate_out: f64,
}

/// What a controller has found out about its topic.
#[derive(Clone, Debug)]
pub struct Survey {
    pub policy: AutoScalePolicy,
    pub max_buckets: u32,
    /// A segment that is missing here is idle.
    pub loads: BTreeMap<SegmentId, Load>,
    /// The number of stream or Key_Shared consumers of the subscription that has most.
    pub consumers: usize,
    /// The size of the largest checkpoint group, whose members cannot share a segment.
    pub readers: usize,
    /// The sealed segments that are drained and past their retention, as are all their ancestors.
    pub expired: Vec<SegmentId>,
}

/// What the decisions remember. All times are Unix milliseconds.
#[derive(Default)]
pub(crate) struct AutoScaler {
    split_ms: u64,
    merged_ms: u64,
    rebucketed_ms: u64,
    obstacle: Option<Obstacle>,
    cold_since_ms: BTreeMap<SegmentId, u64>,
}

/// Applies the JSON of a namespace's and then a topic's policy. Fails with `PreconditionFailed` if the result is invalid.
pub fn overridden(policy: &AutoScalePolicy, overrides: [Option<&Value>; 2]) -> Result<AutoScalePolicy, BrokerError> {
    let invalid =
        |why: &str| BrokerError::new(BrokerErrorKind::PreconditionFailed, format!("invalid auto-scale policy: {why}"));
    let merged = merged_policy(policy, overrides);
    let merged: AutoScalePolicy = serde_json::from_value(merged).map_err(|error| invalid(&error.to_string()))?;
    merged.check().map_err(|rule| invalid(&rule.to_string()))?;
    Ok(merged)
}

/// Like [`overridden`], without the check.
pub fn merged_policy(policy: &AutoScalePolicy, overrides: [Option<&Value>; 2]) -> Value {
    let mut merged = json!(policy);
    let members = overrides.into_iter().flatten().filter_map(Value::as_object).flatten();
    members.filter(|(_, value)| !value.is_null()).for_each(|(name, value)| merged[name] = value.clone());
    merged
}

impl Load {
    /// Whether any rate differs from the earlier one by more than this fraction of it.
    pub fn differs_from(self, earlier: Load, fraction: f64) -> bool {
        self.rates().into_iter().zip(earlier.rates()).any(|(now, then)| (now - then).abs() > then * fraction)
    }

    fn rates(self) -> [f64; 4] {
        [self.msg_rate_in, self.byte_rate_in, self.msg_rate_out, self.byte_rate_out]
    }
}

impl Survey {
    fn load(&self, segment: &Segment) -> Load {
        self.loads.get(&segment.id).copied().unwrap_or_default()
    }

    /// Returns the highest ratio of one of the segment's rates to its split threshold.
    fn pressure(&self, segment: &Segment) -> f64 {
        let rates = self.load(segment).rates().into_iter();
        rates.zip(self.policy.split_rates()).map(|(rate, limit)| rate / limit).fold(0.0, f64::max)
    }

    fn wants_split(&self, segment: &Segment, active: usize) -> bool {
        let is_busy = self.load(segment).msg_rate_in >= self.policy.split_vs_rebucket_min_msg_rate_in_threshold;
        self.pressure(segment) > 1.0 || is_busy && self.consumers.max(self.readers) > active
    }

    fn is_cold(&self, segment: &Segment) -> bool {
        self.load(segment).rates().into_iter().zip(self.policy.merge_rates()).all(|(rate, limit)| rate < limit)
    }
}

impl AutoScaler {
    /// Learns the times of changes from the layout, so that those of an earlier controller count too.
    pub(crate) fn observe(&mut self, layout: &Layout) {
        for parent in layout.segments.values().filter(|segment| segment.legacy_topic_name.is_none()) {
            let Some(child) = parent.child_ids.first().and_then(|id| layout.segments.get(id)) else { continue };
            let last_ms = match parent.child_ids.len() {
                1 if child.hash_range == parent.hash_range => &mut self.rebucketed_ms,
                1 => &mut self.merged_ms,
                _ => &mut self.split_ms,
            };
            *last_ms = child.created_at_ms.max(*last_ms);
        }
    }

    pub(crate) fn status(&self) -> Status {
        let AutoScaler { split_ms, merged_ms, rebucketed_ms, obstacle, .. } = *self;
        Status { last: None, obstacle, split_ms, merged_ms, rebucketed_ms }
    }

    pub(crate) fn decide(&mut self, layout: &Layout, survey: &Survey, now_ms: u64) -> Option<Change> {
        self.obstacle = obstacle(&layout.active(), survey).filter(|_| survey.policy.enabled);
        let change = self.choose(layout, survey, now_ms);
        self.obstacle.take_if(|_| change.is_some());
        change
    }

    fn choose(&mut self, layout: &Layout, survey: &Survey, now_ms: u64) -> Option<Change> {
        let (active, policy) = (layout.active(), &survey.policy);
        let since = |segment: &&Segment| (segment.id, self.cold_since_ms.get(&segment.id).copied().unwrap_or(now_ms));
        self.cold_since_ms = active.iter().filter(|segment| survey.is_cold(segment)).map(since).collect();
        if !policy.enabled {
            return None;
        }
        let has_passed = |seconds: u64, since_ms: u64| now_ms.saturating_sub(since_ms) / 1000 >= seconds;
        if let Some(segment) = to_split(&active, survey) {
            return has_passed(policy.split_cooldown_seconds, self.split_ms).then_some(Change::Split(segment));
        }
        if survey.consumers.max(survey.readers) >= active.len() {
            return rebucket(&active, survey)
                .filter(|_| has_passed(policy.rebucket_cooldown_seconds, self.rebucketed_ms));
        }
        if active.len() <= policy.min_segments as usize || !has_passed(policy.merge_cooldown_seconds, self.merged_ms) {
            return None;
        }
        let depths = merge_depths(layout);
        let has_stayed_cold = |segment: &&Segment| {
            self.cold_since_ms.get(&segment.id).is_some_and(|ms| has_passed(policy.merge_window_seconds, *ms))
        };
        let pressure = |pair: &[&Segment]| survey.pressure(pair[0]) + survey.pressure(pair[1]);
        let cold = Vec::from_iter(active.windows(2).filter(|pair| pair.iter().all(has_stayed_cold)));
        self.obstacle = self.obstacle.or(cold.first().map(|_| Obstacle::MaxDagDepth));
        let pairs = cold.into_iter().filter(|pair| pair.iter().all(|one| depths[&one.id] < policy.max_dag_depth));
        pairs.min_by(|a, b| pressure(a).total_cmp(&pressure(b))).map(|pair| Change::Merge(pair[0].id, pair[1].id))
    }
}

fn to_split(active: &[&Segment], survey: &Survey) -> Option<SegmentId> {
    let wants_split =
        |one: &&Segment| one.hash_range.start < one.hash_range.end && survey.wants_split(one, active.len());
    let wanting = active.iter().copied().filter(wants_split);
    let hottest = wanting.max_by(|a, b| survey.pressure(a).total_cmp(&survey.pressure(b)))?;
    (active.len() < survey.policy.max_segments as usize).then_some(hottest.id)
}

/// Returns what keeps the topic from growing, if it should.
fn obstacle(active: &[&Segment], survey: &Survey) -> Option<Obstacle> {
    let is_hot = active.iter().any(|segment| survey.pressure(segment) > 1.0);
    let is_stuck = |one: &&Segment| one.hash_range.start == one.hash_range.end && survey.wants_split(one, active.len());
    let buckets: usize = active.iter().map(|segment| segment.buckets() as usize).sum();
    if active.len() >= survey.policy.max_segments as usize && (is_hot || survey.readers > active.len()) {
        Some(Obstacle::MaxSegments)
    } else if active.iter().any(is_stuck) {
        Some(Obstacle::Unsplittable)
    } else {
        (survey.consumers > buckets && rebucket(active, survey).is_none()).then_some(Obstacle::MaxEntryBuckets)
    }
}

/// Gives the segment with the fewest entry buckets more, if there are consumers without one.
fn rebucket(active: &[&Segment], survey: &Survey) -> Option<Change> {
    let total: usize = active.iter().map(|segment| segment.buckets() as usize).sum();
    let segment = active.iter().min_by_key(|segment| segment.buckets())?;
    let buckets = survey.consumers.div_ceil(active.len()).next_power_of_two().min(survey.max_buckets as usize) as u32;
    (survey.consumers > total && buckets > segment.buckets())
        .then_some(Change::Rebucket { segment: segment.id, buckets })
}

/// Returns for each segment the most merges on a path from a root to it.
fn merge_depths(layout: &Layout) -> BTreeMap<SegmentId, u32> {
    let mut depths = BTreeMap::<SegmentId, u32>::new();
    for segment in layout.segments.values() {
        let inherited = segment.parent_ids.iter().filter_map(|id| depths.get(id).copied()).max().unwrap_or(0);
        depths.insert(segment.id, inherited + u32::from(segment.parent_ids.len() > 1));
    }
    depths
}
