//! Decides when the readers of interleaved ledgers share one read. This module has no I/O and no clock.
//!
//! Each reader states its *demand*: what its own reads cost, as a fraction of reading the same part of a log segment
//! whole. Once the demands add up to that, the first reader to reach a *span* of the segment reads all of it into the page
//! cache, where the others find their entries. They drift too far apart for a cache within the memory limit.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::format::SegmentId;

/// One more read costs a disk as much as this many more bytes. That is 30 reads for each MB.
pub(crate) const READ_COST_BYTES: u64 = 32 << 10;
pub(crate) const SPAN_BYTES: u64 = 1 << 20;
/// A segment is forgotten after this time, because its readers may have gone, and its spans may have been evicted.
const LIFETIME: Duration = Duration::from_secs(30);
const MAX_SEGMENTS: usize = 64;
/// Sharing takes three readers. Two gain little, and often read one after the other, as a coordinator and its topic do.
const MAX_DEMAND: f64 = 0.45;

/// The segments that are being read, in the order of their first reads.
#[derive(Default)]
pub(crate) struct SharedSpans(VecDeque<Wanted>);

struct Wanted {
    segment: SegmentId,
    since: Duration,
    /// The ledgers that count in `demand`. None is added once that has reached 1.
    ledgers: FxHashSet<LedgerId>,
    demand: f64,
    /// Whether the segment before this one had enough demand. Its first readers arrive here ahead of the others.
    follows_shared: bool,
    /// The spans that readers have reached, by number.
    spans: FxHashMap<u64, SpanRead>,
}

/// The one read of a span. Whoever arrives during it must wait, or would fetch its own pages from the disk.
pub(crate) type SpanRead = Arc<OnceLock<()>>;

impl SharedSpans {
    /// Counts the demand of a ledger's reader, once. `previous` is the log segment before `segment`.
    pub(crate) fn want(
        &mut self,
        now: Duration,
        segment: SegmentId,
        previous: Option<SegmentId>,
        ledger: LedgerId,
        demand: f64,
    ) {
        self.expire(now);
        let follows_shared = self.0.iter().any(|one| Some(one.segment) == previous && one.demand >= 1.0);
        let at = self.0.iter().position(|one| one.segment == segment).unwrap_or_else(|| {
            self.0.push_back(Wanted {
                segment,
                since: now,
                ledgers: FxHashSet::default(),
                demand: 0.0,
                follows_shared,
                spans: FxHashMap::default(),
            });
            self.0.len() - 1
        });
        let wanted = &mut self.0[at];
        wanted.follows_shared |= follows_shared;
        if wanted.demand < 1.0 && wanted.ledgers.insert(ledger) {
            wanted.demand += demand.min(MAX_DEMAND);
        }
    }

    /// Returns the read of the span around `offset`, if that is shared.
    pub(crate) fn on_read(&mut self, now: Duration, segment: SegmentId, offset: u64) -> Option<SpanRead> {
        self.expire(now);
        let wanted = self.0.iter_mut().rfind(|one| one.segment == segment)?;
        let is_shared = wanted.demand >= 1.0 || wanted.follows_shared;
        is_shared.then(|| wanted.spans.entry(offset / SPAN_BYTES).or_default().clone())
    }

    fn expire(&mut self, now: Duration) {
        while self.0.len() > MAX_SEGMENTS || self.0.front().is_some_and(|one| now >= one.since + LIFETIME) {
            self.0.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_is_read_whole_and_once_while_its_readers_want_enough() {
        let mut spans = SharedSpans::default();
        let [alone, first, cached] = [None, Some(true), Some(false)];
        for (second, segment, ledger, demand, span, expected, why) in [
            (0, 1, 1, 4.0, 0, alone, "one reader"),
            (0, 1, 1, 4.0, 0, alone, "the same again"),
            (0, 1, 2, 0.3, 0, alone, "too little"),
            (0, 1, 3, 0.3, 0, first, "enough"),
            (0, 1, 1, 0.3, 0, cached, "the same span"),
            (0, 1, 1, 0.3, 1, first, "the next span"),
            (0, 2, 1, 0.3, 0, first, "ahead of the others"),
            (0, 3, 1, 0.3, 0, alone, "nobody has followed"),
            (30, 1, 1, 4.0, 0, alone, "the others have gone"),
            (30, 1, 2, 4.0, 0, alone, "two readers"),
        ] {
            let now = Duration::from_secs(second);
            spans.want(now, SegmentId(segment), Some(SegmentId(segment - 1)), LedgerId(ledger), demand);
            let read = spans.on_read(now, SegmentId(segment), span * SPAN_BYTES + 5);
            assert_eq!(read.map(|read| read.set(()).is_ok()), expected, "{why}");
        }
        (0..1000).for_each(|id| spans.want(LIFETIME, SegmentId(id), None, LedgerId(1), 0.1));
        assert_eq!(spans.0.len(), MAX_SEGMENTS + 1);
    }
}
