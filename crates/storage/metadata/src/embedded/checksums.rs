//! In-memory checksums of the blocks of the store's file, which detect on-disk corruption (bit rot) when a block is
//! read again.

use std::io;

use disk::{BLOCK, DiskFile};

/// A CRC32C of each block of the store's file, as last written or, until then, as found when the file was opened. This
/// costs four bytes of memory per block.
///
/// The checksums start at the file offset `begin` that is given to [`Checksums::of`]. All other offsets are in bytes,
/// relative to it.
#[derive(Debug)]
pub(super) struct Checksums {
    blocks: Vec<u32>,
    /// Content of the first block, which is the only one that is written partially.
    first: Box<[u8; BLOCK]>,
}

/// Size of one read while checksumming the file, in bytes.
const READ_CHUNK_BYTES: usize = 128 << 10;

impl Checksums {
    /// Computes the checksums of the file's current content.
    pub(super) fn of(file: &dyn DiskFile, begin: u64) -> io::Result<Checksums> {
        let mut checksums = Checksums { blocks: Vec::new(), first: Box::new([0; BLOCK]) };
        let mut chunk = vec![0; READ_CHUNK_BYTES];
        let mut offset = 0;
        loop {
            let read = file.read_at(&mut chunk, begin + offset)?;
            if offset == 0 {
                let head = read.min(BLOCK);
                checksums.first[..head].copy_from_slice(&chunk[..head]);
            }
            checksums.blocks.extend(chunk[..read].chunks(BLOCK).map(crc32c::crc32c));
            if read < READ_CHUNK_BYTES {
                return Ok(checksums);
            }
            offset += read as u64;
        }
    }

    /// Adjusts to a new file length. Added blocks are expected to hold zeros.
    pub(super) fn resize(&mut self, len: u64) {
        self.blocks.resize((len / BLOCK as u64) as usize, crc32c::crc32c(&[0; BLOCK]));
    }

    /// Updates the checksums for a write. Must be called before `bytes` are written.
    pub(super) fn record_write(&mut self, offset: u64, bytes: &[u8]) {
        let end = offset as usize + bytes.len();
        if end <= BLOCK {
            self.first[offset as usize..end].copy_from_slice(bytes);
            self.blocks[0] = crc32c::crc32c(&*self.first);
            return;
        }
        assert!(offset.is_multiple_of(BLOCK as u64) && end.is_multiple_of(BLOCK), "the database writes whole pages");
        let first = offset as usize / BLOCK;
        for (checksum, block) in self.blocks[first..].iter_mut().zip(bytes.chunks(BLOCK)) {
            *checksum = crc32c::crc32c(block);
        }
    }

    /// Returns the offset of the first block in `bytes` whose checksum does not match. Partial blocks are not checked.
    pub(super) fn find_corruption(&self, offset: u64, bytes: &[u8]) -> Option<u64> {
        if !offset.is_multiple_of(BLOCK as u64) {
            return None;
        }
        let (blocks, _) = bytes.as_chunks::<BLOCK>();
        let expected = self.blocks.get(offset as usize / BLOCK..)?;
        let corrupt = blocks.iter().zip(expected).position(|(block, expected)| crc32c::crc32c(block) != *expected)?;
        Some(offset + (corrupt * BLOCK) as u64)
    }

    /// Returns a checksum of the whole file. It changes with any single-byte change and is never all zeros.
    pub(super) fn file_checksum(&self) -> [u8; 8] {
        let all = self.blocks.iter().fold(0, |sum, block| crc32c::crc32c_append(sum, &block.to_be_bytes()));
        (1 << 32 | u64::from(all)).to_be_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::simulated::SimDisk;
    use disk::{Disk, OpenMode};

    use super::*;

    #[test]
    fn what_is_written_and_what_is_found_have_the_same_checksums() {
        let file = SimDisk::new(0).create(Path::new("file"), OpenMode::Write).unwrap();
        let mut expected = Checksums::of(&*file, 0).unwrap();
        let empty = expected.file_checksum();
        file.set_len(5 * BLOCK as u64).unwrap();
        expected.resize(5 * BLOCK as u64);
        let writes = [(0, vec![1; 320]), (9, vec![7]), (BLOCK, vec![2; 2 * BLOCK]), (4 * BLOCK, vec![3; BLOCK])];
        for (offset, bytes) in &writes {
            expected.record_write(*offset as u64, bytes);
            file.write_all_at(bytes, *offset as u64).unwrap();
        }
        let found = Checksums::of(&*file, 0).unwrap();
        assert_eq!((found.file_checksum(), &found.blocks), (expected.file_checksum(), &expected.blocks));
        assert_ne!(found.file_checksum(), empty);

        let mut bytes = vec![0; 5 * BLOCK];
        file.read_at(&mut bytes, 0).unwrap();
        assert_eq!(expected.find_corruption(0, &bytes), None);
        bytes[3 * BLOCK + 5] ^= 1;
        assert_eq!(expected.find_corruption(0, &bytes), Some(3 * BLOCK as u64));
        assert_eq!(expected.find_corruption(2 * BLOCK as u64, &bytes[2 * BLOCK..]), Some(3 * BLOCK as u64));
        expected.resize(2 * BLOCK as u64);
        assert_ne!(found.file_checksum(), expected.file_checksum());
    }
}
