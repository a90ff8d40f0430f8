//! Translates between the offsets of one cluster and the positions of originals, which all clusters share.
//!
//! The messages of one origin reach each cluster in order, though some may come again. So what a group has consumed is
//! one [`Mark`] for each origin.
//!
//! Invariant: an offset moves forward only over entries that are at or before the mark of their origin.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Outcome;
use crate::Refusal;

/// The most origins that are followed in one partition.
pub(super) const MAX_ORIGINS: usize = 32;

/// The most offsets that a backward search reads before it notes how far it is.
const MAX_WINDOW: u64 = 1 << 14;

/// The cluster in which messages were published, and the epoch of its topic.
pub(super) type Origin = (String, u64);

/// The ledger and entry of an original, and a number of its messages.
pub(super) type Mark = (i64, i64, u64);

/// What a group has consumed. An origin without a mark has been searched for in vain.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress(pub(super) Vec<(Origin, Option<Mark>)>);

/// An entry that consumers get.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) offsets: Range<u64>,
    /// The mark is that of its last message. Copies from Pulsar do not name their originals.
    pub(super) original: Option<(Origin, Mark)>,
    /// Whether the groups that keep up have long passed it.
    pub(super) is_old: bool,
}

/// The highest marks from the start of a log up to an offset. It spares each new group from reading the whole log.
#[derive(Clone, Default)]
pub(super) struct Prefix {
    pub(super) end: u64,
    marks: BTreeMap<Origin, Mark>,
}

pub(super) trait Log: Send {
    /// From the log start to the last stable offset.
    fn offsets(&self) -> Range<u64>;

    /// Returns some entries from the one that holds `offset`, and a later offset at which to continue.
    fn read(&mut self, offset: u64) -> impl Future<Output = Result<(Vec<Item>, u64), Refusal>> + Send;

    /// Whether a translation should report how far it is.
    fn is_late(&self) -> bool;
}

impl Progress {
    /// The error is the outcome of a translation that stops for lack of the mark.
    pub(super) fn mark(&self, origin: &Origin) -> Result<Mark, Outcome> {
        let known = self.0.iter().find(|(known, _)| known == origin);
        known.ok_or_else(|| Outcome::Needs(origin.clone()))?.1.ok_or(Outcome::Done)
    }

    /// Returns the offset of the entry's first unconsumed message, or the one after the entry.
    fn reach(&self, item: &Item) -> Result<u64, Outcome> {
        let (origin, last) = item.original.as_ref().ok_or(Outcome::Done)?;
        let (ledger, entry, messages) = self.mark(origin)?.min(*last);
        Ok(item.offsets.start + if (ledger, entry) == (last.0, last.1) { messages } else { 0 })
    }
}

impl Item {
    /// Returns the mark of a group at `offset`, if no message of the same origin lies between the two.
    pub(super) fn mark_at(&self, offset: u64, origin: &Origin) -> Option<Mark> {
        let (_, (ledger, entry, messages)) = self.original.as_ref().filter(|(own, _)| own == origin)?;
        Some((*ledger, *entry, offset.saturating_sub(self.offsets.start).min(*messages)))
    }
}

/// Searches backward from `offset` for the mark of an origin. `gap` is a range of offsets that has no entry of it, and
/// is kept up to date so that a search that is cancelled can continue.
pub(super) async fn find_mark(
    log: &mut impl Log,
    offset: u64,
    origin: &Origin,
    gap: &mut Range<u64>,
) -> Result<Option<Mark>, Refusal> {
    let (start, offset) = (log.offsets().start, offset.min(log.offsets().end));
    let (mut end, mut window) = (offset, 1);
    loop {
        if gap.start <= offset && end <= gap.end {
            end = end.min(gap.start);
            *gap = end..offset.max(gap.end);
        } else if offset - end > gap.end - gap.start {
            *gap = end..offset;
        }
        if end <= start {
            return Ok(None);
        }
        let first = end.saturating_sub(window).max(start);
        let (mut next, mut mark) = (first, None);
        while next < end {
            let items;
            (items, next) = log.read(next).await?;
            let before = items.iter().filter(|item| item.offsets.start < end);
            mark = mark.max(before.filter_map(|item| item.mark_at(offset, origin)).max());
        }
        if mark.is_some() {
            return Ok(mark);
        }
        (end, window) = (first, (4 * window).min(MAX_WINDOW));
    }
}

/// Returns the offset of the first message that is not consumed. `from` is the group's offset here so far.
pub(super) async fn translate(
    log: &mut impl Log,
    from: Option<u64>,
    progress: &Progress,
    prefix: &mut Prefix,
) -> Result<(u64, Outcome), Refusal> {
    let Range { start, end } = log.offsets();
    let from = from.unwrap_or(start).min(end).max(start);
    let mut offset = match rewind(log, from, progress).await? {
        Ok(offset) => offset,
        Err(needs) => return Ok((from, needs)),
    };
    if !(start + 1..=end).contains(&prefix.end) {
        *prefix = Prefix { end: start, marks: BTreeMap::new() };
    }
    if prefix.marks.iter().all(|(origin, last)| progress.mark(origin).is_ok_and(|mark| mark >= *last)) {
        offset = offset.max(prefix.end);
    }
    let mut extends_prefix = offset <= prefix.end;
    while offset < end {
        let (items, next) = log.read(offset).await?;
        for item in items {
            match progress.reach(&item) {
                Ok(reach) if reach == item.offsets.end => {}
                Ok(reach) => return Ok((reach.max(start), Outcome::Done)),
                Err(outcome) => return Ok((item.offsets.start.max(offset), outcome)),
            }
            extends_prefix &= item.is_old && prefix.marks.len() < MAX_ORIGINS;
            if let Some((origin, last)) = item.original.filter(|_| extends_prefix) {
                prefix.marks.entry(origin).and_modify(|mark| *mark = last.max(*mark)).or_insert(last);
                prefix.end = prefix.end.max(item.offsets.end);
            }
        }
        offset = next;
        if offset < end && log.is_late() {
            return Ok((offset, Outcome::Unfinished));
        }
    }
    Ok((offset, Outcome::Done))
}

/// Follows a group that has been reset: goes back in growing steps until the messages there are known to be consumed.
async fn rewind(log: &mut impl Log, from: u64, progress: &Progress) -> Result<Result<u64, Outcome>, Refusal> {
    let (start, mut probe, mut offset, mut step) = (log.offsets().start, from, from, 1);
    while probe > start {
        (probe, step) = (probe.saturating_sub(step).max(start), 2 * step);
        let (mut items, _) = log.read(probe).await?;
        items.retain(|item| item.offsets.start < offset);
        let (mut is_ahead, mut is_consumed) = (false, false);
        for item in &items {
            match progress.reach(item) {
                Ok(reach) if reach < item.offsets.end.min(from) => is_ahead = true,
                Ok(_) => is_consumed = true,
                Err(needs @ Outcome::Needs(_)) => return Ok(Err(needs)),
                Err(_) => {}
            }
        }
        // The first unconsumed message may lie between this probe and the previous one.
        if is_ahead || offset < from {
            offset = probe;
        }
        if is_consumed && !is_ahead {
            break;
        }
    }
    Ok(Ok(offset))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures_util::FutureExt as _;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    impl Log for Vec<Item> {
        fn offsets(&self) -> Range<u64> {
            0..self.last().map_or(0, |last| last.offsets.end)
        }

        async fn read(&mut self, offset: u64) -> Result<(Vec<Item>, u64), Refusal> {
            let read = self.iter().filter(|item| item.offsets.end > offset && item.offsets.start < offset + 2);
            let read: Vec<Item> = read.cloned().collect();
            let next = read.last().map_or(offset + 2, |last| last.offsets.end);
            Ok((read, next))
        }

        fn is_late(&self) -> bool {
            self.len().is_multiple_of(2)
        }
    }

    /// Interleaves the batches of the origins with markers, and perhaps with batches that come again.
    fn log(random: &mut StdRng, origins: usize, repeats: bool) -> Vec<Item> {
        let (mut next, mut end) = (vec![0i64; origins], 0u64);
        let entries = (0..random.random_range(1..60)).map(|_| {
            let origin = random.random_range(0..origins);
            let entry: i64 = if repeats && random.random_bool(0.1) { next[origin] / 2 } else { next[origin] };
            let (start, messages) = (end + random.random_range(0..2u64), 1 + entry as u64 % 3);
            (next[origin], end) = (entry + 1, start + messages);
            let original = Some(((origin.to_string(), 1), (7, entry, messages)));
            Item { offsets: start..end, original, is_old: random.random_bool(0.95) }
        });
        entries.collect()
    }

    fn messages(log: &[Item]) -> impl Iterator<Item = (u64, (Origin, Option<Mark>))> {
        log.iter().flat_map(|item| {
            let origin = &item.original.as_ref().unwrap().0;
            item.offsets.clone().map(move |offset| (offset, (origin.clone(), item.mark_at(offset, origin))))
        })
    }

    #[test]
    fn a_group_resumes_at_the_first_message_that_it_has_not_consumed() {
        for seed in 0..600 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (origins, repeats) = (random.random_range(1..=3), random.random_bool(0.3));
            let (mut here, mut there) = (log(random, origins, repeats), log(random, origins, repeats));
            let (mut gaps, mut prefix, mut followed) = (BTreeMap::new(), Prefix::default(), None);
            let mut offset = here[0].offsets.end;
            for _ in 0..8 {
                let is_new = random.random_bool(0.3);
                followed = followed.filter(|_| !is_new);
                let least = if is_new || origins == 1 && !repeats { here[0].offsets.end } else { offset };
                offset = random.random_range(least..=here.offsets().end);
                let mut progress = Progress::default();
                let found = (0..1000).find_map(|_| {
                    let (at, outcome) =
                        translate(&mut there, followed, &progress, &mut prefix).now_or_never()?.unwrap();
                    followed = Some(at);
                    if let Outcome::Needs(origin) = &outcome {
                        let mark = find_mark(&mut here, offset, origin, gaps.entry(origin.clone()).or_default());
                        progress.0.push((origin.clone(), mark.now_or_never()?.unwrap()));
                    }
                    (outcome == Outcome::Done).then_some(at)
                });
                let consumed: BTreeSet<_> = messages(&here).filter(|(at, _)| *at < offset).map(|(_, id)| id).collect();
                let first = messages(&there).find(|(_, id)| !consumed.contains(id));
                let (found, expected) = (found.unwrap(), first.map_or(there.offsets().end, |(at, _)| at));
                assert!(found == expected || repeats && found < expected, "seed {seed}: {found}, not {expected}");
            }
        }
    }
}
