//! Keeps the [`TimeIndex`] of a topic, and stores it now and then.
//!
//! It grows by the publishes that announce their timestamps, and by what searches have read. What a crash loses of it is
//! read again by the first search that needs it.

use managed_ledger::leader_epoch::{self, OffsetHistory};
use managed_ledger::{Effect, ManagedLedger};

use super::{FollowedTopic, Follower, Request};
use crate::formats::cleaning::deleted_before;
use crate::formats::time_index::{PROPERTY, decode, encode};
use crate::time_index::{Stretch, TimeIndex, TimeRange};
use crate::topic::{ShardContext, TopicLog};

/// The index of fewer bytes is cheaper to build again than to store.
const MIN_STORED_BYTES: u64 = 256 << 10;

/// The index is stored at this interval, or earlier if it has grown by this many bytes of the log.
const STORE_INTERVAL_MS: u64 = 10 * 60 * 1000;
const MAX_UNSTORED_BYTES: u64 = 256 << 20;

/// The follower that keeps the index. It has no state until the topic needs that.
#[derive(Default)]
pub(in crate::topic) struct TimeIndexing(Option<Box<State>>);

struct State {
    index: TimeIndex,
    /// The offset after the last indexed publish, and the number of transaction markers that were written until then.
    published: Option<(u64, u64)>,
    /// The size of the entries that have been indexed since the last write.
    unstored_bytes: u64,
    /// The monotonic time from which the next write is due.
    store_at_ms: u64,
}

impl Follower for TimeIndexing {
    fn on_effect(&mut self, _: Effect, _: &mut FollowedTopic<'_>, _: &mut ShardContext<'_>) {
        unreachable!("the time index makes no requests to the log");
    }

    fn tick(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let (Some(state), now_ms) = (&mut self.0, ctx.now.monotonic_ms) else { return };
        if state.unstored_bytes >= if now_ms >= state.store_at_ms { MIN_STORED_BYTES } else { MAX_UNSTORED_BYTES } {
            state.store_at_ms = now_ms + STORE_INTERVAL_MS;
            state.store(topic);
        }
    }

    fn close(&mut self, topic: &mut FollowedTopic<'_>, _: &mut ShardContext<'_>) {
        if let Some(mut state) = self.0.take_if(|state| state.unstored_bytes >= MIN_STORED_BYTES) {
            state.store(topic);
        }
    }

    fn closed(&mut self) {
        self.0 = None;
    }
}

impl TimeIndexing {
    pub(in crate::topic) fn index(&mut self, log: &TopicLog) -> TimeIndex {
        self.state(log).map(|state| state.index.clone()).unwrap_or_default()
    }

    /// Indexes an entry of this size that has just been confirmed.
    pub(in crate::topic) fn published(&mut self, entry: Stretch, bytes: usize, topic: &FollowedTopic<'_>) {
        let (Some(state), markers) = (self.state(topic.log), markers_written(topic)) else { return };
        state.cover_markers(entry.offsets.start, markers);
        state.published = Some((entry.offsets.end, markers));
        state.index.insert(entry);
        state.unstored_bytes += bytes as u64;
    }

    /// Adds what a search has found in this many bytes.
    pub(in crate::topic) fn searched(&mut self, found: &TimeIndex, bytes: u64, log: &TopicLog) {
        let Some(state) = self.state(log) else { return };
        found.stretches().iter().for_each(|stretch| state.index.insert(stretch.clone()));
        state.unstored_bytes += bytes;
    }

    /// Returns `None` for a non-persistent topic.
    fn state(&mut self, log: &TopicLog) -> Option<&mut State> {
        let log = log.managed()?;
        Some(self.0.get_or_insert_with(|| Box::new(State::load(log))).as_mut())
    }
}

impl State {
    fn load(log: &ManagedLedger) -> State {
        let (stored, epoch) = log.property(PROPERTY).and_then(decode).unwrap_or_default();
        // After a truncation, other records have taken the offsets.
        let truncated_at = OffsetHistory::of(log).end_of(epoch.max(leader_epoch::FIRST));
        let mut index = stored.clone();
        index.keep_only(0..truncated_at.unwrap_or(u64::MAX).min(log.next_index()));
        let unstored_bytes = if index == stored { 0 } else { MAX_UNSTORED_BYTES };
        State { index, published: None, unstored_bytes, store_at_ms: 0 }
    }

    fn store(&mut self, topic: &mut FollowedTopic<'_>) {
        let Some(log) = topic.log.managed() else { return };
        self.unstored_bytes = 0;
        self.cover_markers(log.next_index(), markers_written(topic));
        self.index.keep_only(log.expired().offset.max(deleted_before(log).unwrap_or(0))..u64::MAX);
        let text = encode(&self.index, OffsetHistory::of(log).last_epoch());
        topic.ask(Request::SetProperty(PROPERTY, Some(text)));
    }

    /// Indexes the offsets from the last publish to `end`, if they all belong to markers.
    fn cover_markers(&mut self, end: u64, markers: u64) {
        if let Some((start, before)) = self.published
            && end > start
            && Some(end - start) == markers.checked_sub(before)
        {
            self.index.insert(Stretch::unordered(start..end, TimeRange::EMPTY));
            self.published = Some((end, markers));
        }
    }
}

fn markers_written(topic: &FollowedTopic<'_>) -> u64 {
    topic.transactions.as_ref().map_or(0, |buffer| buffer.markers_written())
}
