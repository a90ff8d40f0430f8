//! Which segments are merged next. No I/O, no state.

use crate::format::SegmentId;
use crate::sorted::MAX_SOURCES;
use crate::state::Tier;

/// A segment with less to win waits for a periodic compaction, however little of it lives.
const WORTH_SWEEPING_BYTES: u64 = 4 << 20;

/// A sealed segment that is neither damaged nor in work.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Candidate {
    pub(super) id: SegmentId,
    pub(super) tier: Tier,
    /// What freeing it brings.
    pub(super) used_bytes: u64,
    /// One that was sealed early is mostly a hole, and takes no room.
    pub(super) was_filled: bool,
    pub(super) live_bytes: u64,
    /// Live ones, estimated.
    pub(super) entries: u64,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Want<'a> {
    /// Segments whose live share is below.
    Below(f64),
    /// Segments of the log whose live share is below, and so small that they need not wait for a periodic compaction.
    Crumbs(f64),
    /// All of the log.
    Log,
    /// These, of the log.
    These(&'a [SegmentId]),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Limits {
    /// Live bytes; a single segment may hold more.
    pub(super) batch_bytes: u64,
    /// A single segment may hold more.
    pub(super) entries: u64,
    /// What may be written.
    pub(super) space_bytes: u64,
    /// Sorted segments that are smaller go along with others.
    pub(super) small_bytes: u64,
}

impl Candidate {
    fn usage(&self) -> f64 {
        self.live_bytes as f64 / self.used_bytes.max(1) as f64
    }

    /// What compaction of segments below this usage wins with it.
    pub(super) fn gain(&self, threshold: f64) -> u64 {
        if self.usage() < threshold { self.used_bytes.saturating_sub(self.output_bytes()) } else { 0 }
    }

    /// An upper bound for what its live records take in a sorted segment.
    fn output_bytes(&self) -> u64 {
        self.live_bytes + self.live_bytes / 32 + self.entries * 16 + 4 * disk::BLOCK as u64
    }
}

/// The segments to merge, lowest usage first; empty if there is nothing to do, or no room for it.
pub(super) fn choose(mut all: Vec<Candidate>, want: Want<'_>, limits: Limits) -> Vec<SegmentId> {
    // What is dead will be freed without being read.
    all.retain(|candidate| candidate.live_bytes > 0);
    let is_wanted = |candidate: &Candidate| match want {
        Want::Below(threshold) => candidate.usage() < threshold,
        Want::Crumbs(threshold) => {
            candidate.tier == Tier::Log && candidate.was_filled && candidate.gain(threshold) >= WORTH_SWEEPING_BYTES
        }
        Want::Log => candidate.tier == Tier::Log,
        Want::These(ids) => ids.contains(&candidate.id),
    };
    let (mut wanted, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_wanted);
    match want {
        Want::Below(_) | Want::Crumbs(_) => {
            wanted.sort_by(|a, b| a.usage().total_cmp(&b.usage()).then(a.id.cmp(&b.id)))
        }
        Want::Log | Want::These(_) => wanted.sort_by_key(|candidate| candidate.id),
    }
    let mut chosen = Vec::new();
    let (mut live, mut entries, mut output) = (0, 0, 0);
    let mut take = |candidate: &Candidate, chosen: &mut Vec<SegmentId>| {
        let is_alone = chosen.is_empty();
        let fits = live + candidate.live_bytes <= limits.batch_bytes && entries + candidate.entries <= limits.entries;
        let has_room = output + candidate.output_bytes() <= limits.space_bytes && chosen.len() < MAX_SOURCES;
        if has_room && (fits || is_alone) {
            live += candidate.live_bytes;
            entries += candidate.entries;
            output += candidate.output_bytes();
            chosen.push(candidate.id);
        }
        live
    };
    let mut taken_bytes = 0;
    for candidate in &wanted {
        taken_bytes = take(candidate, &mut chosen);
    }
    // Without this the leftovers of many small merges would pile up. What is rewritten on this occasion is less than what is anyway.
    if !chosen.is_empty() && matches!(want, Want::Below(_) | Want::Crumbs(_)) {
        others.retain(|candidate| candidate.tier == Tier::Sorted && candidate.used_bytes < limits.small_bytes);
        others.sort_by_key(|candidate| (candidate.used_bytes, candidate.id));
        let mut small_bytes = 0;
        for candidate in &others {
            let goes_along = match want {
                // These merges are many: like the digits of a counter, their leftovers grow in size and not in number.
                Want::Crumbs(_) => candidate.live_bytes <= 2 * (taken_bytes + small_bytes),
                _ => small_bytes + candidate.live_bytes <= taken_bytes,
            };
            if !goes_along {
                break;
            }
            small_bytes += candidate.live_bytes;
            take(candidate, &mut chosen);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// Segments as `id:live` of 64 MB in the log; with `s` sorted, and as long as what lives in them but for 10 %.
    fn check(segments: &str, want: Want<'_>, limits: Limits, expected: &[u64]) {
        let candidate = |text: &str| {
            let (tier, text) = match text.strip_prefix('s') {
                Some(text) => (Tier::Sorted, text),
                None => (Tier::Log, text),
            };
            let (id, live) = text.split_once(':').unwrap();
            let live_bytes = live.parse::<u64>().unwrap() * MB;
            let used_bytes = if tier == Tier::Log { 64 * MB } else { live_bytes * 10 / 9 };
            Candidate {
                id: SegmentId(id.parse().unwrap()),
                tier,
                used_bytes,
                was_filled: true,
                live_bytes,
                entries: live_bytes >> 10,
            }
        };
        let chosen = choose(segments.split(' ').map(candidate).collect(), want, limits);
        assert_eq!(chosen.iter().map(|id| id.0).collect::<Vec<u64>>(), expected, "{segments} {want:?} {limits:?}");
    }

    #[test]
    fn what_is_merged_next() {
        let limits = Limits { batch_bytes: 100 * MB, entries: 1 << 20, space_bytes: 1000 * MB, small_bytes: 32 * MB };
        let below = Want::Below(0.5);
        check("1:60 2:30 3:10 4:0", below, limits, &[3, 2]);
        check("1:64 2:63", below, limits, &[]);
        check("1:31 2:30 3:29 4:28", below, limits, &[4, 3, 2]);
        check("5:60 3:60 4:0", Want::Log, limits, &[3]);
        check("5:40 3:40 s4:40", Want::Log, limits, &[3, 5]);
        check("5:60 3:30 6:20", Want::These(&[SegmentId(3), SegmentId(6)]), limits, &[3, 6]);
        // One that is too large goes alone.
        check("1:30 2:31", below, Limits { batch_bytes: MB, ..limits }, &[1]);
        check("1:30 2:31", below, Limits { entries: 1000, ..limits }, &[1]);
        // Little room: what fits.
        check("1:30 2:3 3:4", below, Limits { space_bytes: 5 * MB, ..limits }, &[2]);
        check("1:30 2:31", below, Limits { space_bytes: 5 * MB, ..limits }, &[]);
        // Small sorted ones go along, as long as they are less than the others.
        check("1:30 s2:20 s3:5 s4:10 s9:90", below, limits, &[1, 3, 4]);
        check("1:60 s2:20 s3:5", below, limits, &[]);
        check("1:30 s3:5", Want::Log, limits, &[1]);
        check("1:1 2:5 s3:2 s4:6 s5:19", Want::Crumbs(0.02), limits, &[1, 3, 4]);
        check("2:5 s3:2", Want::Crumbs(0.02), limits, &[]);
    }
}
