//! The log of an instance: its standard output and error, in two files of bounded size.

use std::fs::{self, File};
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILE_BYTES: u64 = 10 << 20;
/// A function that writes faster than this has to wait, so that it cannot occupy the disk that the broker writes to.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// How much of the end of the output goes into the status.
const TAIL_BYTES: usize = 2000;
/// How much of the end of a log can be read through the worker.
const SHOWN_BYTES: u64 = 64 << 10;

pub(super) struct Log {
    /// Without a path, the log goes to the standard output.
    path: Option<PathBuf>,
    /// The open file and its size.
    file: Option<(File, u64)>,
    file_bytes: u64,
}

impl Log {
    pub(super) fn new(path: Option<PathBuf>) -> Self {
        Log { path, file: None, file_bytes: FILE_BYTES }
    }

    /// Copies `output` into the log until it ends, and returns its last lines.
    pub(super) fn copy(mut self, mut output: impl Read) -> String {
        let (mut buffer, mut tail, mut is_cut) = (vec![0; 64 << 10], Vec::new(), false);
        while let Ok(count @ 1..) = output.read(&mut buffer) {
            // A full disk loses lines of the log, but does not stop the function.
            let _ = self.write(&buffer[..count]);
            tail.extend_from_slice(&buffer[..count]);
            is_cut |= tail.drain(..tail.len().saturating_sub(TAIL_BYTES)).len() > 0;
            std::thread::sleep(Duration::from_micros(count as u64 * 1_000_000 / BYTES_PER_SECOND));
        }
        let tail = String::from_utf8_lossy(&tail);
        let tail = tail.trim();
        tail.split_once('\n').filter(|_| is_cut).map_or(tail, |(_, whole_lines)| whole_lines).to_owned()
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(path) = &self.path else { return io::stdout().write_all(bytes) };
        let open = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let file = File::options().create(true).append(true).mode(0o640).open(path)?;
            file.metadata().map(|found| (file, found.len()))
        };
        let (mut file, mut size) = self.file.take().map_or_else(open, Ok)?;
        if size + bytes.len() as u64 > self.file_bytes {
            // Somebody may have deleted the file to free its space.
            let _ = fs::rename(path, older_file(path));
            (file, size) = open()?;
        }
        file.write_all(bytes)?;
        self.file = Some((file, size + bytes.len() as u64));
        Ok(())
    }
}

/// Returns the end of the log at `path`, which is empty if nothing was written. It begins with a whole line if it has one.
pub(crate) fn read_end(path: &Path) -> io::Result<String> {
    let (mut end, mut is_cut) = (Vec::new(), false);
    for path in [path, &older_file(path)] {
        let mut file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let (wanted, mut part) = (SHOWN_BYTES - end.len() as u64, Vec::new());
        is_cut |= file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(wanted)))? > 0;
        file.take(wanted).read_to_end(&mut part)?;
        end.splice(..0, part);
    }
    let end = String::from_utf8_lossy(&end);
    let whole_lines = end.split_once('\n').map(|(_, rest)| rest).filter(|rest| is_cut && !rest.is_empty());
    Ok(whole_lines.unwrap_or(&end).to_owned())
}

fn older_file(path: &Path) -> PathBuf {
    path.with_extension("log.1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_log_is_bounded_and_continues_in_the_older_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f-0.log");
        assert_eq!(read_end(&path).unwrap(), "");
        fs::write(&path, b"new \xff\n").unwrap();
        assert_eq!(read_end(&path).unwrap(), "new \u{fffd}\n");
        fs::write(older_file(&path), "an old line\n".repeat(10_000)).unwrap();
        assert_eq!(read_end(&path).unwrap(), "an old line\n".repeat(5460) + "new \u{fffd}\n");
        fs::write(&path, "x".repeat(100_000) + "\n").unwrap();
        assert_eq!(read_end(&path).unwrap(), "x".repeat(65_535) + "\n");
    }

    #[test]
    fn a_flood_leaves_two_bounded_files_and_whole_last_lines() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f/f-0.log");
        let output = "a line of output\n".repeat(50_000) + "the end\n";
        let tail = Log { file_bytes: 100_000, ..Log::new(Some(path.clone())) }.copy(output.as_bytes());
        assert!(tail.starts_with("a line of output\n") && tail.ends_with("the end") && tail.len() <= TAIL_BYTES);
        let files = fs::read_dir(directory.path().join("f")).unwrap();
        let sizes: Vec<u64> = files.map(|file| file.unwrap().metadata().unwrap().len()).collect();
        assert!(sizes.len() == 2 && sizes.iter().all(|size| *size <= 100_000), "{sizes:?}");
        assert!(fs::read_to_string(path).unwrap().ends_with("the end\n"));
    }
}
