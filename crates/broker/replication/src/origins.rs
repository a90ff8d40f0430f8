//! Translates between local positions and the positions that entries have in the clusters where they were published.
//!
//! The second kind names a message in all clusters alike. Each copy carries it, so the index is built by reading the
//! log, and nothing has to be stored.

use std::collections::VecDeque;
use std::ops::Range;

use managed_ledger::{Entry, Position};
use pulsar_proto::PayloadBlock;

use crate::copy::Header;
use crate::ranges::{FIRST, Ranges};

/// Beyond this many runs, the oldest are dropped. Their acknowledgements then follow only with the mark-delete position.
const MAX_RUNS: usize = 1 << 16;

/// Copies from further origins are treated like those that name none.
const MAX_ORIGINS: usize = 256;

/// The topic of one cluster in which messages were published.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    pub cluster: String,
    /// See [`crate::SourcePosition::epoch`].
    pub epoch: u64,
}

/// The origins of the messages in a part of the log.
pub(crate) struct OriginIndex {
    /// The known origins, the local one first, each with the position after its last entry that has been read.
    origins: Vec<(Origin, Position)>,
    /// In the order of the log. Markers have no run.
    runs: VecDeque<Run>,
    /// The position from which the log has not been read.
    end: Position,
}

/// Messages that are consecutive here and at their origin.
pub(crate) struct Run {
    local: Position,
    original: Position,
    entries: u32,
    /// An index into `origins`. `None` for copies from Pulsar, which do not say where their original is.
    origin: Option<u8>,
    /// The log has these messages at an earlier position too.
    is_repeat: bool,
}

impl OriginIndex {
    pub(crate) fn new(local: Origin) -> Self {
        Self { origins: vec![(local, FIRST)], runs: VecDeque::new(), end: FIRST }
    }

    pub(crate) fn local(&self) -> &Origin {
        &self.origins[0].0
    }

    pub(crate) fn end(&self) -> Position {
        self.end
    }

    /// The position at `origin` from which no entry has been read.
    pub(crate) fn end_at(&self, origin: &Origin) -> Position {
        match self.origins.iter().position(|(known, _)| known == origin) {
            Some(0) => self.end,
            Some(index) => self.origins[index].1,
            None => FIRST,
        }
    }

    /// Forgets everything, so that the log is read again.
    pub(crate) fn clear(&mut self) {
        self.origins.truncate(1);
        (self.runs, self.end) = (VecDeque::new(), FIRST);
    }

    /// Continues at `position`, if that is ahead.
    pub(crate) fn skip_to(&mut self, position: Position) {
        self.end = self.end.max(position);
    }

    /// Adds the next entry of the log.
    pub(crate) fn push(&mut self, entry: &Entry) {
        self.end = entry.position.next_entry();
        let block = PayloadBlock::parse(entry.payload()).ok();
        let header = block.as_ref().and_then(Header::of).unwrap_or_default();
        let (origin, original) = match (header.replicated_from, header.source) {
            (None, _) => (Some(0), entry.position),
            (Some(cluster), Some(source)) => (self.origin_index(cluster, source.epoch), source.position),
            (Some(_), None) => (None, entry.position),
        };
        let is_repeat = origin.is_some_and(|index| original < self.origins[usize::from(index)].1);
        if let Some(index) = origin {
            let end = &mut self.origins[usize::from(index)].1;
            *end = original.next_entry().max(*end);
        }
        if entry.facts.is_marker {
            return;
        }
        if let Some(last) = self.runs.back_mut()
            && (last.origin, last.local().end, last.original().end) == (origin, entry.position, original)
            && last.is_repeat == is_repeat
            && last.entries < u32::MAX
        {
            last.entries += 1;
            return;
        }
        if self.runs.len() == MAX_RUNS {
            self.runs.pop_front();
        }
        self.runs.push_back(Run { local: entry.position, original, entries: 1, origin, is_repeat });
    }

    fn origin_index(&mut self, cluster: &str, epoch: u64) -> Option<u8> {
        let known = self.origins.iter().position(|(origin, _)| origin.epoch == epoch && origin.cluster == cluster);
        if known.is_none() && self.origins.len() < MAX_ORIGINS {
            self.origins.push((Origin { cluster: cluster.to_owned(), epoch }, FIRST));
            return u8::try_from(self.origins.len() - 1).ok();
        }
        u8::try_from(known?).ok()
    }

    /// The messages among the `local` positions, in order: their local range, and their origin and range there.
    pub(crate) fn originals<'a>(
        &'a self,
        local: &'a Ranges,
    ) -> impl Iterator<Item = (Range<Position>, Option<(&'a Origin, Range<Position>)>)> {
        self.runs.iter().flat_map(move |run| {
            let origin = run.origin.map(|index| &self.origins[usize::from(index)].0);
            let both =
                move |part: Range<Position>| (part.clone(), origin.zip(Some(moved(part, run.local, run.original))));
            local.within(run.local()).map(both)
        })
    }

    /// The messages that have these positions at `origin`: their range there, and their local range.
    pub(crate) fn locals<'a>(
        &'a self,
        origin: &Origin,
        at: &'a Ranges,
    ) -> impl Iterator<Item = (Range<Position>, Range<Position>)> + use<'a> {
        let index = self.origins.iter().position(|(known, _)| known == origin);
        let runs = self.runs.iter().filter(move |run| index.is_some() && run.origin.map(usize::from) == index);
        runs.flat_map(|run| at.within(run.original()).map(|part| (part.clone(), moved(part, run.original, run.local))))
    }

    /// The local ranges of the repeated copies of the messages that have these positions at `origin`.
    pub(crate) fn repeats<'a>(&'a self, origin: &'a Origin, at: &'a Ranges) -> impl Iterator<Item = Range<Position>> {
        let is_from_there = move |index: u8| self.origins[usize::from(index)].0 == *origin;
        let runs = self.runs.iter().filter(move |run| run.is_repeat && run.origin.is_some_and(is_from_there));
        runs.flat_map(|run| at.within(run.original()).map(|part| moved(part, run.original, run.local)))
    }

    pub(crate) fn runs(&self) -> usize {
        self.runs.len()
    }

    /// Drops the runs whose local range nobody will ask about again.
    pub(crate) fn drop_where(&mut self, is_done: impl Fn(&Range<Position>) -> bool) {
        self.runs.retain(|run| !is_done(&run.local()));
        self.runs.shrink_to(2 * self.runs.len());
    }
}

impl Run {
    fn local(&self) -> Range<Position> {
        self.local..advanced(self.local, self.entries.into())
    }

    fn original(&self) -> Range<Position> {
        self.original..advanced(self.original, self.entries.into())
    }
}

/// The positions of a range within one ledger.
pub(crate) fn positions(range: Range<Position>) -> impl Iterator<Item = Position> {
    (0..range.end.entry.0 - range.start.entry.0).map(move |offset| advanced(range.start, offset))
}

/// The range that is to `to` what `range` is to `from`, which is in the same ledger.
fn moved(range: Range<Position>, from: Position, to: Position) -> Range<Position> {
    advanced(to, range.start.entry.0 - from.entry.0)..advanced(to, range.end.entry.0 - from.entry.0)
}

fn advanced(position: Position, entries: i64) -> Position {
    Position::new(position.ledger.0, position.entry.0 + entries)
}
