//! Disk capacity and free space, for GET_BOOKIE_INFO.

use std::io;
use std::path::PathBuf;

/// Bytes on all file systems that hold ledgers, each counted once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    pub total_bytes: u64,
    /// Bytes available to an unprivileged user.
    pub free_bytes: u64,
}

/// Reports disk space. It is called on a thread that may block.
pub trait DiskSpace: Send + Sync {
    /// Returns the total and free bytes.
    ///
    /// # Errors
    /// A file system cannot be queried; the client then gets "I/O error".
    fn space(&self) -> io::Result<Space>;
}

/// Reports the space of the file systems that hold these directories.
#[derive(Clone, Debug)]
pub struct Folders(pub Vec<PathBuf>);

impl DiskSpace for Folders {
    fn space(&self) -> io::Result<Space> {
        let mut seen = Vec::new();
        let mut sum = Space { total_bytes: 0, free_bytes: 0 };
        for folder in &self.0 {
            let device = rustix::fs::stat(folder)?.st_dev;
            if seen.contains(&device) {
                continue;
            }
            seen.push(device);
            let found = rustix::fs::statvfs(folder)?;
            sum.total_bytes += found.f_blocks * found.f_frsize;
            sum.free_bytes += found.f_bavail * found.f_frsize;
        }
        Ok(sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_counts_once() {
        let folder = tempfile::tempdir().expect("a directory");
        let once = Folders(vec![folder.path().to_owned()]).space().expect("it is there");
        let twice = Folders(vec![folder.path().to_owned(); 2]).space().expect("it is there");
        assert_eq!(once.total_bytes, twice.total_bytes);
        assert!(once.total_bytes >= once.free_bytes && once.total_bytes > 0);
        assert!(Folders(vec![folder.path().join("missing")]).space().is_err());
    }
}
