//! Decides which member of a consumer group reads which segments.
//!
//! The result depends only on the layout, the members' names and the drained segments, so all brokers arrive at the same.
//!
//! **Invariant:** a stream consumer is given a segment only when all of its ancestors are drained.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::{Layout, Segment, SegmentId};

/// The number of checks in a row at which a consumer is silent before its first restart.
const SILENT_CHECKS: u32 = 6;

/// How the members of a group read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    /// Through a subscription, with each key in order.
    Stream,
    /// With readers, whose progress the broker does not know.
    Checkpoint,
}

/// What is known about one group.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    kind: GroupKind,
    layout: Arc<Layout>,
    members: BTreeMap<String, Presence>,
    /// The sealed segments of which the subscription has acknowledged everything.
    drained: BTreeSet<SegmentId>,
    /// The draining segments with a silent consumer: how many messages it has got, and at how many checks in a row.
    silences: BTreeMap<SegmentId, (u64, u32)>,
}

/// Whether a member is connected. An absent one keeps its segments for the grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Connected { connection: u64 },
    Absent { since_ms: u64 },
}

/// A segment that a member reads.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share<'a> {
    pub segment: &'a Segment,
    /// Whether other members read it too. Its broker then divides the entry buckets.
    pub is_shared: bool,
}

impl Group {
    pub fn new(kind: GroupKind, layout: Arc<Layout>) -> Group {
        Group { kind, layout, members: BTreeMap::new(), drained: BTreeSet::new(), silences: BTreeMap::new() }
    }

    pub fn kind(&self) -> GroupKind {
        self.kind
    }

    pub fn members(&self) -> &BTreeMap<String, Presence> {
        &self.members
    }

    /// Returns the segments that wait for an ancestor.
    pub fn blocked(&self) -> BTreeSet<SegmentId> {
        let open: BTreeSet<_> = self.readable().iter().map(|segment| segment.id).chain(self.drained()).collect();
        self.layout.segments.keys().copied().filter(|id| !open.contains(id)).collect()
    }

    pub fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    pub fn set_layout(&mut self, layout: Arc<Layout>) {
        // A topic that was deleted and created again uses the same ids.
        let sealed_ms = |layout: &Layout, id| layout.segments.get(&id).map(|segment| segment.sealed_at_ms);
        self.drained.retain(|id| sealed_ms(&self.layout, *id) == sealed_ms(&layout, *id));
        self.layout = layout;
    }

    /// Replaces the members. A name may be listed with several connections, of which the highest counts.
    pub fn set_members(&mut self, listed: BTreeSet<(String, Option<u64>)>, now_ms: u64) {
        let before = std::mem::take(&mut self.members);
        for (name, connection) in listed {
            let presence = match (connection, before.get(&name)) {
                (Some(connection), _) => Presence::Connected { connection },
                (None, Some(absent @ Presence::Absent { .. })) => *absent,
                (None, Some(Presence::Connected { .. }) | None) => Presence::Absent { since_ms: now_ms },
            };
            self.members.insert(name, presence);
        }
    }

    pub fn presence(&self, name: &str) -> Option<Presence> {
        self.members.get(name).copied()
    }

    /// Returns since when the member that has been absent longest is absent, and its name.
    pub fn longest_absent(&self) -> Option<(u64, &str)> {
        let absent = self.members.iter().filter_map(|(name, presence)| match presence {
            Presence::Absent { since_ms } => Some((*since_ms, name.as_str())),
            Presence::Connected { .. } => None,
        });
        absent.min()
    }

    pub fn drained(&self) -> Vec<SegmentId> {
        self.drained.iter().copied().collect()
    }

    /// Records whether a sealed segment is drained. Returns whether that is news.
    pub fn set_drained(&mut self, segment: SegmentId, is_drained: bool) -> bool {
        if is_drained { self.drained.insert(segment) } else { self.drained.remove(&segment) }
    }

    /// Returns the sealed segments that are being read, and for which their children wait.
    pub fn draining(&self) -> Vec<SegmentId> {
        let is_awaited = |segment: &&Segment| self.kind == GroupKind::Stream && !segment.is_active();
        self.readable().into_iter().filter(is_awaited).map(|segment| segment.id).collect()
    }

    /// Records a check for *silent* consumers, which have been sent these numbers of messages and acknowledged none.
    pub fn set_silent(&mut self, delivered: impl IntoIterator<Item = (SegmentId, u64)>) {
        let before = std::mem::take(&mut self.silences);
        for (segment, messages) in delivered {
            let checks =
                before.get(&segment).filter(|(earlier, _)| *earlier == messages).map_or(0, |(_, checks)| *checks);
            self.silences.insert(segment, (messages, checks.saturating_add(1)));
        }
    }

    /// Whenever this number grows, the segment must be taken from its member and given back.
    ///
    /// The Java client never repeats a cumulative acknowledgement that was lost with a connection, and discards those
    /// messages when they come again. On a sealed segment no later one follows, so only a new consumer can drain it.
    /// An application that is merely slow is no longer silent by then, because its client answers the segment's probe.
    pub fn restarts(&self, segment: SegmentId) -> u32 {
        self.silences.get(&segment).map_or(0, |(_, checks)| (checks / SILENT_CHECKS + 1).ilog2())
    }

    /// Returns what a member reads. Segments are dealt in turn, and surplus members share those with buckets to spare.
    pub fn shares(&self, name: &str) -> Vec<Share<'_>> {
        let Some(rank) = self.members.keys().position(|member| member == name) else { return Vec::new() };
        let (segments, members) = (self.readable(), self.members.len());
        if members <= segments.len() || self.kind == GroupKind::Checkpoint {
            let own = segments.into_iter().skip(rank).step_by(members);
            return own.map(|segment| Share { segment, is_shared: false }).collect();
        }
        let rounds = segments.iter().map(|segment| segment.buckets()).max().unwrap_or(0);
        let round = |round| segments.iter().copied().filter(move |segment| segment.buckets() > round);
        let dealt: Vec<_> = (0..rounds).flat_map(round).take(members).collect();
        let is_shared = |id| dealt[segments.len()..].iter().any(|other| other.id == id);
        Vec::from_iter(dealt.get(rank).map(|&segment| Share { segment, is_shared: is_shared(segment.id) }))
    }

    fn readable(&self) -> Vec<&Segment> {
        let (mut readable, mut unfinished) = (Vec::new(), BTreeSet::new());
        // Parents come first. An empty segment is drained before its parents are, and must still hold its children up.
        for segment in self.layout.segments.values() {
            if self.kind == GroupKind::Stream && segment.parent_ids.iter().any(|parent| unfinished.contains(parent)) {
                unfinished.insert(segment.id);
            } else if !self.drained.contains(&segment.id) {
                unfinished.insert(segment.id);
                readable.push(segment);
            }
        }
        readable.sort_by_key(|segment| segment.hash_range);
        readable
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;

    /// Segment 0 with four buckets is split into 1 and 2, which are merged into 3.
    fn group(kind: GroupKind) -> Group {
        let split = Layout::new(1, 4, 0).changed(Change::Split(0), 1).unwrap();
        Group::new(kind, split.changed(Change::Merge(1, 2), 2).unwrap().into())
    }

    /// `expected` has the segments of each member. A `*` marks a shared one.
    fn check(kind: GroupKind, drained: &[SegmentId], expected: &[&str]) {
        let (mut group, names) = (group(kind), (0..expected.len()).map(|rank| rank.to_string()));
        group.drained.extend(drained);
        group.set_members(names.clone().map(|name| (name, None)).collect(), 0);
        let text = |share: Share<'_>| share.segment.id.to_string() + if share.is_shared { "*" } else { "" };
        let shares: Vec<String> = names.map(|name| group.shares(&name).into_iter().map(text).collect()).collect();
        assert_eq!(shares, expected, "drained: {drained:?}");
    }

    #[test]
    fn children_wait_for_all_ancestors_and_surplus_members_share() {
        check(GroupKind::Stream, &[], &["0"]);
        check(GroupKind::Stream, &[1, 2], &["0"]);
        check(GroupKind::Stream, &[0], &["12"]);
        check(GroupKind::Stream, &[0, 1], &["2"]);
        check(GroupKind::Stream, &[0, 1, 2], &["3"]);
        check(GroupKind::Stream, &[0], &["1", "2"]);
        check(GroupKind::Stream, &[0], &["1*", "2", "1*"]);
        check(GroupKind::Stream, &[0], &["1*", "2*", "1*", "2*", ""]);
        check(GroupKind::Checkpoint, &[], &["13", "02"]);
        check(GroupKind::Checkpoint, &[], &["1", "0", "3", "2", ""]);
    }

    #[test]
    fn an_absence_counts_from_its_beginning() {
        let mut group = group(GroupKind::Stream);
        for (now_ms, connection, since_ms) in
            [(1, None, Some(1)), (2, None, Some(1)), (3, Some(7), None), (4, None, Some(4))]
        {
            group.set_members([("a".to_owned(), None), ("a".to_owned(), connection)].into(), now_ms);
            assert_eq!(group.longest_absent(), since_ms.map(|since_ms| (since_ms, "a")));
        }
    }
}
