//! Finds a run in the file of a sealed segment whose runs are not in memory. A *run* summarizes the entries of one
//! ledger in one segment.
//!
//! The summary in the file has one row of fixed size for each run, sorted by ledger, and only one checksum. A *page* is
//! some adjacent rows. Memory holds the first ledger and a checksum of each page, so that a page can be read and
//! verified by itself.

use std::io;
use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use disk::DiskFile;

use crate::format::SegmentStamp;
use crate::index::{RUN_LEN, SealedRun, decode_run};
use crate::scrub::read_aligned;
use crate::sealed_runs::SealedRuns;

/// The length of every page but the last: 7 KB.
const PAGE_BYTES: usize = 128 * RUN_LEN;

/// The index of a sealed segment, as far as it is in memory.
#[derive(Clone, Debug)]
pub(crate) struct SealedIndex {
    pub(crate) pages: RunPages,
    /// `None` once the runs have been evicted to stay within [`crate::BookieConfig::summary_bytes`].
    pub(crate) runs: Option<SealedRuns>,
}

/// A ledger's run in a sealed segment, or where to look for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RunRef {
    Known(SealedRun),
    OnPage(RunPage),
}

/// The pages of one segment's runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunPages {
    /// The offset of the first row in the file, in bytes.
    at: u64,
    /// The total length of the rows, in bytes.
    len: usize,
    /// The first ledger and the checksum of each page.
    pages: Box<[(LedgerId, u32)]>,
}

/// The location and checksum of one page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RunPage {
    pub(crate) first: LedgerId,
    /// The offset in the file, in bytes.
    pub(crate) at: u64,
    pub(crate) len: usize,
    checksum: u32,
}

impl SealedIndex {
    pub(crate) fn new(runs: SealedRuns, pages: RunPages) -> SealedIndex {
        SealedIndex { pages, runs: Some(runs) }
    }

    /// All runs in order of ledger id, or none if they are evicted.
    pub(crate) fn known_runs(&self) -> impl Iterator<Item = (LedgerId, SealedRun)> {
        self.runs.iter().flat_map(SealedRuns::iter)
    }

    /// `None` means that the segment has no entries of the ledger.
    pub(crate) fn find(&self, ledger: LedgerId) -> Option<RunRef> {
        match &self.runs {
            Some(runs) => runs.get(ledger).map(RunRef::Known),
            None => self.pages.page_for(ledger).map(RunRef::OnPage),
        }
    }
}

impl RunPages {
    /// `rows` are the verified bytes at the offset `at` of the file.
    pub(crate) fn new(rows: &[u8], at: u64, stamp: &SegmentStamp) -> RunPages {
        let pages = rows.chunks(PAGE_BYTES).map(|page| (decode_run(page).0, stamp.checksum(page))).collect();
        RunPages { at, len: rows.len(), pages }
    }

    pub(crate) fn rows(&self) -> usize {
        self.len / RUN_LEN
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.pages)
    }

    /// Reads all runs, around the page cache. Returns `None` if any page is corrupt.
    pub(crate) fn read_all(&self, file: &Arc<dyn DiskFile>, stamp: &SegmentStamp) -> io::Result<Option<SealedRuns>> {
        let rows = read_aligned(file, self.at, self.at + self.len as u64)?;
        let is_intact = rows.len() == self.len && RunPages::new(&rows, self.at, stamp) == *self;
        Ok(is_intact.then(|| decode_rows(&rows)))
    }

    fn page_for(&self, ledger: LedgerId) -> Option<RunPage> {
        let index = self.pages.partition_point(|(first, _)| *first <= ledger).checked_sub(1)?;
        let ((first, checksum), before) = (self.pages[index], index * PAGE_BYTES);
        Some(RunPage { first, at: self.at + before as u64, len: PAGE_BYTES.min(self.len - before), checksum })
    }
}

impl RunPage {
    /// Returns `None` if the bytes are corrupt.
    pub(crate) fn decode(&self, bytes: &[u8], stamp: &SegmentStamp) -> Option<SealedRuns> {
        (bytes.len() == self.len && stamp.checksum(bytes) == self.checksum).then(|| decode_rows(bytes))
    }
}

fn decode_rows(rows: &[u8]) -> SealedRuns {
    SealedRuns::new(rows.as_chunks::<RUN_LEN>().0.iter().map(|row| decode_run(row)).collect())
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::EntryId;

    use super::*;
    use crate::format::SegmentId;
    use crate::index::{Location, OpenRun, encode};

    #[test]
    fn each_run_is_on_its_page_and_pages_are_verified_independently() {
        let stamp = SegmentStamp::new(1, SegmentId(2));
        for ledgers in [0, 1, 127, 128, 129, 400] {
            let run_of = |index| {
                let mut run = OpenRun::new();
                run.insert(EntryId(index), EntryId::NONE, Location { offset: 0, len: 9 }, 25);
                (LedgerId(5 + 2 * index), run)
            };
            let (mut file, _, summary) = encode(&stamp, 0, 8, &(0..ledgers).map(run_of).collect(), Vec::new());
            let decode = |file: &[u8], page: RunPage| page.decode(&file[page.at as usize..][..page.len], &stamp);
            for ledger in (0..10 + 2 * ledgers).map(LedgerId) {
                let found = summary.pages.page_for(ledger).and_then(|page| decode(&file, page).unwrap().get(ledger));
                assert_eq!(found, summary.runs.get(ledger), "ledger {ledger} of {ledgers}");
            }
            if ledgers > 128 {
                file[100] ^= 1;
                let is_intact = |ledger| decode(&file, summary.pages.page_for(LedgerId(ledger)).unwrap()).is_some();
                assert_eq!([5, i64::MAX].map(is_intact), [false, true]);
            }
        }
    }
}
