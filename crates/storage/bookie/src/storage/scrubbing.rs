//! The rate-limited background thread that *scrubs* one log directory, and its statistics. Each *pass* verifies the
//! checksums of all sealed segments (the log's files that take no more writes), to find corruption before a client
//! needs the data.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use disk::{DiskFile, SyncPoint};
use parking_lot::{Condvar, Mutex};
use runtime::{TaskKind, Worker, clock};

use crate::scrub::{CorruptPart, ScrubConfig, ScrubFinding};
use crate::{BookieReader, OpenError};

/// The scrubbing statistics of one directory.
#[derive(Clone, Debug, Default)]
pub struct ScrubStats {
    /// The number of completed passes.
    pub passes: u64,
    pub read_bytes: u64,
    /// Corrupt ranges found in commits. Only these can mean data loss.
    pub corrupt_commits: u64,
    /// Corrupt headers and indexes found. These cause no data loss.
    pub corrupt_indexes: u64,
    /// Segments that could not be read at all.
    pub unreadable: u64,
    /// The number of segments in the current pass; `pass_done` counts those already verified. Both are 0 between
    /// passes.
    pub pass_segments: u64,
    pub pass_done: u64,
    pub last_pass: Option<ScrubPass>,
}

/// A completed scrubbing pass.
#[derive(Clone, Copy, Debug)]
pub struct ScrubPass {
    pub ended: SystemTime,
    pub took: Duration,
}

pub(super) type OnFinding = Box<dyn Fn(&ScrubFinding) + Send + Sync>;

/// The state shared by the scrubbing thread, its rate limiter, and callers.
pub(super) struct Scrubbing {
    path: String,
    stats: Mutex<ScrubStats>,
    is_stopped: Mutex<bool>,
    stopped: Condvar,
    /// Held during a pass, so that only one runs at a time.
    pass: Mutex<()>,
    on_finding: Mutex<Vec<Arc<OnFinding>>>,
}

/// Limits the read rate of a pass.
#[derive(Clone)]
struct ScrubThrottle {
    scrubbing: Arc<Scrubbing>,
    /// `None` means unlimited.
    bytes_per_second: Option<u64>,
}

impl Scrubbing {
    pub(super) fn new(path: &str) -> Arc<Scrubbing> {
        Arc::new(Scrubbing {
            path: path.to_owned(),
            stats: Mutex::default(),
            is_stopped: Mutex::new(false),
            stopped: Condvar::new(),
            pass: Mutex::new(()),
            on_finding: Mutex::default(),
        })
    }

    pub(super) fn stats(&self) -> ScrubStats {
        self.stats.lock().clone()
    }

    pub(super) fn watch(&self, on_finding: Arc<OnFinding>) {
        self.on_finding.lock().push(on_finding);
    }

    pub(super) fn stop(&self) {
        *self.is_stopped.lock() = true;
        self.stopped.notify_all();
    }

    /// Sleeps for `time` or until scrubbing is stopped. Returns whether to continue.
    fn pause(&self, time: Duration) -> bool {
        let mut is_stopped = self.is_stopped.lock();
        if !*is_stopped {
            self.stopped.wait_while_for(&mut is_stopped, |stopped| !*stopped, time);
        }
        !*is_stopped
    }

    /// Scrubs the segments that are sealed now. Returns the findings, or `None` if scrubbing was stopped.
    pub(super) fn pass(
        self: &Arc<Scrubbing>,
        reader: &BookieReader,
        bytes_per_second: Option<u64>,
    ) -> Option<Vec<ScrubFinding>> {
        let _one_at_a_time = self.pass.lock();
        let began = clock::now();
        let throttle = ScrubThrottle { scrubbing: self.clone(), bytes_per_second };
        let segments = reader.sealed_segments();
        self.stats.lock().pass_segments = segments.len() as u64;
        let mut all = Vec::new();
        for segment in segments {
            let found = reader.scrub(segment, |file| Arc::new(ThrottledFile { file, throttle: throttle.clone() }));
            if *self.is_stopped.lock() {
                return None;
            }
            match found {
                Ok(found) => {
                    self.report(&found);
                    all.extend(found);
                }
                Err(error) => {
                    self.stats.lock().unreadable += 1;
                    tracing::error!(folder = self.path, %segment, %error, "scrubbing cannot read a segment; check the disk");
                }
            }
            self.stats.lock().pass_done += 1;
        }
        let mut stats = self.stats.lock();
        stats.passes += 1;
        (stats.pass_segments, stats.pass_done) = (0, 0);
        let ended = clock::wall();
        stats.last_pass = Some(ScrubPass { ended, took: clock::now() - began });
        Some(all)
    }

    fn report(&self, found: &[ScrubFinding]) {
        for finding in found {
            let ScrubFinding { file, offset, len, part, entries } = finding;
            match part {
                CorruptPart::Commits => self.stats.lock().corrupt_commits += 1,
                CorruptPart::Header | CorruptPart::Index => self.stats.lock().corrupt_indexes += 1,
            }
            if !entries.is_empty() {
                let ledgers = finding.ledgers();
                let first = &ledgers[..ledgers.len().min(10)];
                tracing::error!(
                    file,
                    offset,
                    bytes = len,
                    entries = entries.len(),
                    ledgers = ledgers.len(),
                    ?first,
                    "scrubbing found corrupt entries: reads of them fail on this bookie until they are repaired from other bookies; check the disk"
                );
            } else {
                tracing::warn!(
                    file,
                    offset,
                    bytes = len,
                    ?part,
                    "scrubbing found corruption in a segment that affects no live entry; check the disk"
                );
            }
            let watches: Vec<Arc<OnFinding>> = self.on_finding.lock().clone();
            for watch in watches {
                watch(finding);
            }
        }
    }
}

/// Starts the scrubbing thread of one directory.
pub(super) fn spawn(scrubbing: Arc<Scrubbing>, reader: BookieReader, config: ScrubConfig) -> Result<Worker, OpenError> {
    // Its pauses block, also in the middle of a read, so a simulation must leave scrubbing off.
    let run = async move || {
        let mut wait = config.first_after;
        while scrubbing.pause(wait) {
            let began = clock::now();
            if scrubbing.pass(&reader, Some(config.bytes_per_second.max(1))).is_none() {
                break;
            }
            wait = config.interval.saturating_sub(clock::now() - began);
        }
    };
    Worker::start("bookie-scrub", TaskKind::Job("scrubbing"), run).map_err(|source| OpenError::Thread { source })
}

/// A read-only file whose reads are rate-limited.
struct ThrottledFile {
    file: Arc<dyn DiskFile>,
    throttle: ScrubThrottle,
}

impl std::fmt::Debug for ThrottledFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl DiskFile for ThrottledFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn is_direct(&self) -> bool {
        self.file.is_direct()
    }
    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let read = self.file.read_at(buf, offset)?;
        self.throttle.scrubbing.stats.lock().read_bytes += read as u64;
        let pause = self.throttle.bytes_per_second.map_or(0.0, |rate| read as f64 / rate as f64);
        if self.throttle.scrubbing.pause(Duration::from_secs_f64(pause)) {
            Ok(read)
        } else {
            Err(io::Error::other("the storage is closed"))
        }
    }
    fn write_all_at(&self, _buf: &[u8], _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
    fn sync(&self, _point: SyncPoint) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
