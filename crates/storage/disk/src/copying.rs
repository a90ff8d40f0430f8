//! Copies a file to another disk in small steps.

use std::io;
use std::sync::Arc;

use crate::{AlignedBuf, BLOCK, DiskFile, SyncPoint};

/// Bytes read and written per step. Other users of the disk wait for at most one such chunk.
const CHUNK_BYTES: usize = 256 << 10;

/// A copy of one file to another disk, made one chunk at a time.
///
/// Chunks that contain only zeros are not written, so a sparse file stays sparse.
#[derive(Debug)]
pub struct FileCopy {
    from: Arc<dyn DiskFile>,
    to: Arc<dyn DiskFile>,
    /// The offset of the next chunk, in bytes.
    at: u64,
    /// The offset at which copying stops, in bytes.
    end: u64,
    /// The final length of the destination.
    file_bytes: u64,
    buf: AlignedBuf,
}

impl FileCopy {
    /// Prepares to copy the first `end` bytes of `from` into `to`, which must not hold data in that range yet and will
    /// be `file_bytes` long. The content of `to` after `end` is left unchanged.
    pub fn new(from: Arc<dyn DiskFile>, to: Arc<dyn DiskFile>, end: u64, file_bytes: u64) -> FileCopy {
        assert!(end <= file_bytes, "the destination is at least as long as the copied range");
        let buf = AlignedBuf::zeroed(CHUNK_BYTES.min(end.next_multiple_of(BLOCK as u64) as usize));
        FileCopy { from, to, at: 0, end, file_bytes, buf }
    }

    /// Copies the next chunk and returns its length in bytes. Returns `None` when the copy is complete and durable,
    /// except for its directory entry.
    ///
    /// # Errors
    /// I/O errors of either disk, and `UnexpectedEof` if the source is shorter than the range to copy.
    pub fn step(&mut self, point: SyncPoint) -> io::Result<Option<u64>> {
        if self.at == self.end {
            self.to.set_len(self.file_bytes)?;
            self.to.sync(point)?;
            return Ok(None);
        }
        let len = (self.end - self.at).min(self.buf.len() as u64) as usize;
        // Direct I/O reads and writes whole blocks. The final `set_len` cuts off the excess of the last block.
        let blocks = len.next_multiple_of(BLOCK);
        let read = self.from.read_at(&mut self.buf[..blocks], self.at)?;
        if read < len {
            let message = format!("the file ends at {}, expected {} bytes", self.at + read as u64, self.end);
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
        }
        self.buf[len..blocks].fill(0);
        if self.buf[..len].iter().any(|byte| *byte != 0) {
            self.to.write_all_at(&self.buf[..blocks], self.at)?;
        }
        self.at += len as u64;
        Ok(Some(len as u64))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::simulated::SimDisk;
    use crate::{Disk, OpenMode, RealDisk};

    const POINT: SyncPoint = SyncPoint("test");

    /// Copies a file of a little over 3 chunks, whose second chunk is a hole, and checks the content of the copy.
    fn check(from: &dyn Disk, to: &dyn Disk, end: u64, file_bytes: u64) {
        let path = Path::new("file");
        let file = from.create(path, OpenMode::Write).unwrap();
        let piece = vec![7; CHUNK_BYTES];
        for at in [0, 2, 3] {
            file.write_all_at(&piece[..if at == 3 { 700 } else { CHUNK_BYTES }], at * CHUNK_BYTES as u64).unwrap();
        }
        for mode in [OpenMode::Write, OpenMode::Direct] {
            let name = format!("{mode:?} {end} {file_bytes}");
            let copy = to.create(Path::new(&name), mode).unwrap();
            let mut copying = FileCopy::new(from.open(path, mode).unwrap(), copy.clone(), end, file_bytes);
            let mut copied = 0;
            while let Some(bytes) = copying.step(POINT).unwrap() {
                copied += bytes;
            }
            assert_eq!((copied, copy.len().unwrap()), (end, file_bytes));
            let (mut was, mut is) = (vec![0; end as usize], vec![1; file_bytes as usize]);
            file.read_at(&mut was, 0).unwrap();
            let read = to.open(Path::new(&name), OpenMode::Read).unwrap().read_at(&mut is, 0).unwrap();
            assert_eq!(read as u64, file_bytes);
            assert!(is[..end as usize] == was && is[end as usize..].iter().all(|byte| *byte == 0), "{name}");
        }
        from.remove(path).unwrap();
    }

    #[test]
    fn a_copy_matches_the_source_up_to_the_end_offset() {
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [from, to] = folders.each_ref().map(|folder| RealDisk::open(folder.path()).unwrap());
        let whole = 3 * CHUNK_BYTES as u64 + 700;
        let [piece, longer] = [1, 4].map(|pieces| pieces * CHUNK_BYTES as u64);
        for (end, file_bytes) in [(0, 0), (0, 5000), (4096, 4096), (piece, longer), (whole, whole), (whole, 2 * longer)]
        {
            check(&from, &to, end, file_bytes);
            check(&SimDisk::new(1), &SimDisk::new(2), end, file_bytes);
        }
    }

    #[test]
    fn copying_a_file_that_is_too_short_fails() {
        let disk = SimDisk::new(1);
        let file = disk.create(Path::new("a"), OpenMode::Write).unwrap();
        file.write_all_at(&[1; 5000], 0).unwrap();
        let copy = disk.create(Path::new("b"), OpenMode::Write).unwrap();
        let error = FileCopy::new(file, copy, 8192, 8192).step(POINT).unwrap_err();
        assert_eq!(error.to_string(), "the file ends at 5000, expected 8192 bytes");
    }
}
