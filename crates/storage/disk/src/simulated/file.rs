//! The content of a simulated file, tracked block by block.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::CrashModel;
use crate::BLOCK;

const SECTOR: usize = 512;

type Block = [u8; BLOCK];

/// The content of one file: what readers see, what is durable, and every intermediate state that a crash may leave.
#[derive(Clone, Default)]
pub(super) struct FileContent {
    /// The blocks that were ever written, by block number.
    blocks: BTreeMap<u64, BlockVersions>,
    /// Blocks with versions that were not fsynced.
    dirty: BTreeSet<u64>,
    len: u64,
    durable_len: u64,
    /// Lengths the file has had since its last fsync, oldest first.
    unsynced_lens: Vec<u64>,
}

/// One block's history since its last fsync. A block that was never written has no history and reads as zeros.
#[derive(Clone)]
struct BlockVersions {
    current: Arc<Block>,
    durable: Option<Arc<Block>>,
    /// States of the block since its last fsync, oldest first. Any of them may have reached the storage medium.
    unsynced: Vec<Arc<Block>>,
}

impl FileContent {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the total size of the blocks that were ever written, in bytes.
    pub(super) fn allocated_bytes(&self) -> u64 {
        (self.blocks.len() * BLOCK) as u64
    }

    /// Bytes that writing `len` bytes at `offset` would newly allocate.
    pub(super) fn bytes_to_allocate(&self, offset: u64, len: usize) -> u64 {
        let missing = blocks_of(offset, len).filter(|index| !self.blocks.contains_key(index)).count();
        (missing * BLOCK) as u64
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let readable = self.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        for index in blocks_of(offset, readable) {
            let (block_range, buf_range) = overlap(index, offset, readable);
            match self.blocks.get(&index) {
                Some(versions) => buf[buf_range].copy_from_slice(&versions.current[block_range]),
                None => buf[buf_range].fill(0),
            }
        }
        readable
    }

    pub(super) fn write(&mut self, buf: &[u8], offset: u64) {
        for index in blocks_of(offset, buf.len()) {
            let (block_range, buf_range) = overlap(index, offset, buf.len());
            self.change(index, |block| block[block_range].copy_from_slice(&buf[buf_range]));
        }
        let end = offset + buf.len() as u64;
        if end > self.len {
            self.len = end;
            self.unsynced_lens.push(end);
        }
    }

    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            let first = len / BLOCK as u64;
            let cut: Vec<u64> = self.blocks.range(first..).map(|(index, _)| *index).collect();
            for index in cut {
                let keep = len.saturating_sub(index * BLOCK as u64).min(BLOCK as u64) as usize;
                self.change(index, |block| block[keep..].fill(0));
            }
        }
        self.len = len;
        self.unsynced_lens.push(len);
    }

    pub(super) fn sync(&mut self) {
        for index in std::mem::take(&mut self.dirty) {
            if let Some(versions) = self.blocks.get_mut(&index) {
                versions.durable = Some(versions.current.clone());
                versions.unsynced.clear();
            }
        }
        self.durable_len = self.len;
        self.unsynced_lens.clear();
    }

    /// Simulates a failed fsync. As on Linux, the dirty blocks count as clean afterwards: some of them reached the
    /// storage medium, readers still see all of them, and no later fsync writes the rest.
    pub(super) fn fail_sync(&mut self, rng: &mut SmallRng) {
        let crash_model = CrashModel::draw(rng);
        for index in std::mem::take(&mut self.dirty) {
            if let Some(versions) = self.blocks.get_mut(&index) {
                versions.durable = versions.survivor(&crash_model, rng);
                versions.unsynced.clear();
            }
        }
        self.durable_len = self.surviving_len(&crash_model, rng);
        self.unsynced_lens.clear();
    }

    /// Returns the content that survives a crash.
    pub(super) fn after_crash(&self, crash_model: &CrashModel, rng: &mut SmallRng) -> FileContent {
        let len = self.surviving_len(crash_model, rng);
        let mut found = FileContent { len, durable_len: len, ..FileContent::default() };
        for (index, versions) in &self.blocks {
            if let Some(block) = versions.survivor(crash_model, rng) {
                let versions = BlockVersions { current: block.clone(), durable: Some(block), unsynced: Vec::new() };
                found.blocks.insert(*index, versions);
            }
        }
        // Bytes beyond the end do not come back when the file grows again.
        found.set_len(len);
        found.sync();
        found
    }

    pub(super) fn flip_bit(&mut self, offset: u64, bit: u8) {
        let index = offset / BLOCK as u64;
        let Some(versions) = self.blocks.get_mut(&index) else { return };
        let at = (offset % BLOCK as u64) as usize;
        let all = versions.unsynced.iter_mut().chain(&mut versions.durable).chain([&mut versions.current]);
        for block in all {
            Arc::make_mut(block)[at] ^= 1 << bit;
        }
    }

    fn change(&mut self, index: u64, edit: impl FnOnce(&mut Block)) {
        let zero = || BlockVersions { current: Arc::new([0; BLOCK]), durable: None, unsynced: Vec::new() };
        let versions = self.blocks.entry(index).or_insert_with(zero);
        let mut block = *versions.current;
        edit(&mut block);
        versions.current = Arc::new(block);
        versions.unsynced.push(versions.current.clone());
        self.dirty.insert(index);
    }

    fn surviving_len(&self, crash_model: &CrashModel, rng: &mut SmallRng) -> u64 {
        match crash_model.pick(self.unsynced_lens.len(), rng) {
            0 => self.durable_len,
            n => self.unsynced_lens[n - 1],
        }
    }
}

impl BlockVersions {
    /// Picks a state that the block may have on the storage medium: any of its versions, or a sector-wise mix of two.
    fn survivor(&self, crash_model: &CrashModel, rng: &mut SmallRng) -> Option<Arc<Block>> {
        let version = |n: usize| match n {
            0 => self.durable.clone(),
            n => Some(self.unsynced[n - 1].clone()),
        };
        let one = version(crash_model.pick(self.unsynced.len(), rng));
        if self.unsynced.is_empty() || !crash_model.tears(rng) {
            return one;
        }
        let other = version(crash_model.pick(self.unsynced.len(), rng));
        let mut mixed = one.map_or([0; BLOCK], |block| *block);
        let other = other.map_or([0; BLOCK], |block| *block);
        for sector in (0..BLOCK).step_by(SECTOR) {
            if rng.random_bool(0.5) {
                mixed[sector..sector + SECTOR].copy_from_slice(&other[sector..sector + SECTOR]);
            }
        }
        Some(Arc::new(mixed))
    }
}

fn blocks_of(offset: u64, len: usize) -> std::ops::Range<u64> {
    let block = BLOCK as u64;
    if len == 0 { 0..0 } else { offset / block..(offset + len as u64).div_ceil(block) }
}

/// Which bytes of block `index` the range `offset..offset + len` covers, and which bytes of the range those are.
fn overlap(index: u64, offset: u64, len: usize) -> (std::ops::Range<usize>, std::ops::Range<usize>) {
    let start = index * BLOCK as u64;
    let from = start.max(offset);
    let to = (start + BLOCK as u64).min(offset + len as u64);
    ((from - start) as usize..(to - start) as usize, (from - offset) as usize..(to - offset) as usize)
}
