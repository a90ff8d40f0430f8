//! The errors and the result of opening a bookie's log, a directory of append-only *segment* files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why a log cannot be opened. The log's content is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use segments of {given} bytes: expected a multiple of 4096 from {least} to {most}")]
    SegmentBytes { given: u64, least: u64, most: u64 },
    #[error("cannot {tried} `{}`", .path.display())]
    Io { tried: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "`{}` has format version {version}, but this program reads version {known}: use the {} version of hulse that wrote it",
        .path.display(), if version > known { "newer" } else { "older" }
    )]
    OtherVersion { path: PathBuf, version: u32, known: u32 },
    #[error(
        "`{}` is not a segment of this log (it belongs to another log, was renamed, or is too corrupt to identify): move it away if it was put here by mistake, otherwise restore it from a backup",
        .path.display()
    )]
    Foreign { path: PathBuf },
    #[error("`{}` is missing although ledgers may have entries in it: put it back", .path.display())]
    Missing { path: PathBuf },
    /// Like [`OpenError::Missing`], for a segment that may have been in either tier.
    #[error(
        "`{}` or `{}` is missing although ledgers may have entries in it: put it back", .log.display(), .sorted.display()
    )]
    MissingInEitherTier { log: PathBuf, sorted: PathBuf },
    #[error(
        "the process has run out of file descriptors, and no data is lost: raise the limit of open files (`ulimit -n`, or LimitNOFILE with systemd); {detail}"
    )]
    Descriptors { detail: Arc<str> },
    #[error("cannot start the log thread")]
    Thread { source: io::Error },
    /// The caller cancelled the open; see [`Bookie::open_if`](crate::Bookie::open_if).
    #[error("opening the log was cancelled")]
    Cancelled,
}

impl OpenError {
    /// Replaces the disk-relative paths with full paths, for messages to operators.
    pub(crate) fn with_paths(mut self, full: impl Fn(&Path) -> PathBuf) -> OpenError {
        match &mut self {
            OpenError::Io { path, .. }
            | OpenError::OtherVersion { path, .. }
            | OpenError::Foreign { path }
            | OpenError::Missing { path } => *path = full(path),
            OpenError::MissingInEitherTier { log, sorted } => (*log, *sorted) = (full(log), full(sorted)),
            OpenError::SegmentBytes { .. }
            | OpenError::Descriptors { .. }
            | OpenError::Thread { .. }
            | OpenError::Cancelled => {}
        }
        self
    }

    /// Whether the cause is in the log's directory or disk, and not in the settings or limits of the process.
    pub(crate) fn concerns_the_directory(&self) -> bool {
        !matches!(self, OpenError::SegmentBytes { .. } | OpenError::Descriptors { .. } | OpenError::Thread { .. })
    }

    /// The error of a failed operation on a file or directory.
    pub(crate) fn io(tried: &'static str, path: &Path, source: io::Error) -> OpenError {
        match source.to_string() {
            detail if is_lack_of_descriptors(&detail) => OpenError::Descriptors { detail: detail.into() },
            _ => OpenError::Io { tried, path: path.to_owned(), source },
        }
    }
}

/// Whether this is the message of `ENFILE` or `EMFILE`, which say nothing about the file. They have no stable
/// [`io::ErrorKind`], and their number remains only in the message once a path has been added.
pub(crate) fn is_lack_of_descriptors(message: &str) -> bool {
    message.ends_with("(os error 23)") || message.ends_with("(os error 24)")
}

/// A corrupt range of a file. Reads of entries in it fail; entries after it are served.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Corruption {
    pub path: PathBuf,
    /// The start of the range in the file, in bytes.
    pub offset: u64,
    /// The length of the range, in bytes.
    pub len: u64,
}

/// What was found when a log was opened. The caller is responsible for logging the corruption.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovered {
    /// The number of log segments, sorted ones excluded.
    pub segments: usize,
    /// Segments of the sorted tier.
    pub sorted_segments: usize,
    /// Segments whose commits had to be read because they were not sealed.
    pub scanned_segments: usize,
    /// The number of ledgers that are not deleted.
    pub ledgers: usize,
    pub corruption: Vec<Corruption>,
    /// The last commit, if it is incomplete. Either a crash interrupted its write, in which case it was never
    /// acknowledged, or it has been corrupted since.
    pub torn: Option<Corruption>,
}
