//! Gives the segments that are newer than the backup their place in the layouts of scalable topics.

use std::collections::BTreeMap;

use pulsar_proto::TopicName;
use scalable::{HashRange, Layout, SegmentId};

use super::{Note, Planner};
use crate::Error;
use crate::backup::{TOPICS, topic_at};

impl Planner<'_> {
    /// Runs after all managed ledgers have been planned.
    pub(super) fn layouts(&mut self) -> Result<(), Error> {
        let mut found = BTreeMap::<TopicName, BTreeMap<SegmentId, HashRange>>::new();
        for name in
            self.plan.nodes.keys().filter_map(|path| topic_at(path)).flat_map(TopicName::from_managed_ledger_name)
        {
            if let Some((id, range)) = name.segment_id().zip(HashRange::of_segment(&name)) {
                found.entry(name.partitioned_topic()).or_default().insert(id, range);
            }
        }
        for (classic, segments) in found {
            let (path, now_ms) = (format!("/topics/{}", classic.schema_id()), self.options.now_ms as u64);
            let mut layout = match self.plan.nodes.get(&path).filter(|value| !value.is_empty()) {
                Some(value) => Layout::decode(value).map_err(|_| Error::Node(path.clone()))?,
                None => self.layout_before_migration(&classic, &segments, now_ms),
            };
            if layout.recover(&segments, now_ms) {
                self.plan.nodes.insert(path, layout.to_json().to_string().into());
                self.note(Note::Recover, format!("layout of topic://{}, with its newer segments", classic.schema_id()));
            }
            for (id, range) in segments {
                if layout.segments.get(&id).is_some_and(|listed| listed.hash_range != range) {
                    let name = classic.segment(range.start..=range.end, id);
                    self.note(
                        Note::Untraced,
                        format!("{name} is not in the layout of its topic: read it by this name"),
                    );
                }
            }
        }
        Ok(())
    }

    /// Returns a layout of the classic topic that the segments follow. It is empty if there is none.
    fn layout_before_migration(
        &self,
        classic: &TopicName,
        segments: &BTreeMap<SegmentId, HashRange>,
        now_ms: u64,
    ) -> Layout {
        let is_stored =
            |name: &TopicName| self.plan.nodes.contains_key(&format!("{TOPICS}/{}", name.managed_ledger_name()));
        let first_id = segments.keys().next().map_or(0, |id| (*id).min(u16::MAX.into()) as u32);
        let names = (0..first_id).map(|index| classic.partition(index)).chain([classic.clone()]);
        let mut layout = Layout::of_classic(&Vec::from_iter(names.filter(is_stored).take(first_id as usize)), now_ms);
        layout.segments.values_mut().for_each(|segment| segment.hash_range = HashRange { start: 0, end: u16::MAX });
        layout
    }
}
