//! The rate-limited background thread that *scrubs* one log directory, and its statistics. Each *pass* verifies the
//! checksums of all sealed segments (the log's files that take no more writes), to find corruption before a client
//! needs the data.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use disk::{DiskFile, SyncPoint};
use parking_lot::Mutex;
use runtime::{Condvar, TaskKind, Worker, clock};

use super::scrub_progress::Progress;
use crate::format::SegmentId;
use crate::scrub::{CorruptPart, ScrubConfig, ScrubFinding};
use crate::segment_file::SegmentHandle;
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
    /// The pauses that reads could not take, because a simulation cannot block. They follow the segment instead.
    owed: Mutex<Duration>,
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
            stopped: Condvar::default(),
            owed: Mutex::default(),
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
    #[expect(clippy::await_holding_lock, reason = "the wait unlocks the mutex")]
    async fn pause(&self, time: Duration) -> bool {
        let (until, mut is_stopped) = (clock::since_start().saturating_add(time), self.is_stopped.lock());
        while !*is_stopped && let Some(left) = until.checked_sub(clock::since_start()).filter(|left| !left.is_zero()) {
            (is_stopped, _) = self.stopped.wait(is_stopped, clock::now().checked_add(left)).await;
        }
        !*is_stopped
    }

    /// Scrubs the segments that are sealed now, without a rate limit. The background passes are not affected.
    pub(super) fn pass_now(self: &Arc<Scrubbing>, reader: &BookieReader) -> Vec<ScrubFinding> {
        poll_once(self.pass(reader, new_pass(reader), None, drop)).flatten().unwrap_or_default()
    }

    /// Continues the `last` background pass, or makes the next. Returns its end, or `None` if scrubbing was stopped.
    async fn pass_after(
        self: &Arc<Scrubbing>,
        last: Option<Progress>,
        reader: &BookieReader,
        config: &ScrubConfig,
    ) -> Option<Progress> {
        let start = last.filter(|last| !last.is_complete()).unwrap_or_else(|| new_pass(reader));
        let store = |progress: Progress| {
            if let Err(error) = progress.write(&*reader.shared.disk) {
                tracing::debug!(folder = self.path, %error, "cannot store the progress of scrubbing");
            }
        };
        let stats = reader.stats();
        self.pass(reader, start, Some(config.rate_for(stats.segment_bytes + stats.sorted_bytes)), store).await?;
        Some(Progress { next: start.end, ..start })
    }

    /// Scrubs the sealed segments that `start` has left. Returns the findings, or `None` if scrubbing was stopped.
    #[expect(clippy::await_holding_lock, reason = "only a simulation leaves the thread, and it has no other pass")]
    async fn pass(
        self: &Arc<Scrubbing>,
        reader: &BookieReader,
        start: Progress,
        bytes_per_second: Option<u64>,
        on_progress: impl Fn(Progress),
    ) -> Option<Vec<ScrubFinding>> {
        let _one_at_a_time = self.pass.lock();
        let throttle = ScrubThrottle { scrubbing: self.clone(), bytes_per_second };
        let mut segments = reader.sealed_segments();
        segments.retain(|id| (start.next..start.end).contains(id));
        self.stats.lock().pass_segments = segments.len() as u64;
        let mut all = Vec::new();
        for segment in segments {
            let found = reader
                .scrub(segment, |file, segment| Arc::new(ThrottledFile { file, segment, throttle: throttle.clone() }));
            let owed = std::mem::take(&mut *self.owed.lock());
            if !self.pause(owed).await {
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
            on_progress(Progress { next: SegmentId(segment.0 + 1), ..start });
        }
        on_progress(Progress { next: start.end, ..start });
        let mut stats = self.stats.lock();
        stats.passes += 1;
        (stats.pass_segments, stats.pass_done) = (0, 0);
        let ended = clock::wall();
        stats.last_pass = Some(ScrubPass { ended, took: start.age(clock::unix_ms()) });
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
                    "scrubbing found corrupt entries: reads of them fail on this bookie until they are repaired from other bookies or restored from a backup; check the disk"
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

/// Returns `None` only in a simulation: on a real thread, every wait blocks.
fn poll_once<T>(work: impl Future<Output = T>) -> Option<T> {
    match std::pin::pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

fn new_pass(reader: &BookieReader) -> Progress {
    Progress { began_unix_ms: clock::unix_ms(), next: SegmentId(0), end: reader.shared.next_id() }
}

/// Starts the scrubbing thread of one directory.
pub(super) fn spawn(scrubbing: Arc<Scrubbing>, reader: BookieReader, config: ScrubConfig) -> Result<Worker, OpenError> {
    let run = async move || {
        let mut last = Progress::read(&*reader.shared.disk);
        let mut wait = Progress::first_pause(last, &config, clock::unix_ms());
        while scrubbing.pause(wait).await {
            let Some(ended) = scrubbing.pass_after(last, &reader, &config).await else { break };
            (last, wait) = (Some(ended), ended.pause(&config, clock::unix_ms()));
        }
    };
    Worker::start("bookie-scrub", TaskKind::Job("scrubbing"), run).map_err(|source| OpenError::Thread { source })
}

/// A read-only file whose reads are rate-limited. They fail once the log wants to free the segment, which would otherwise
/// keep its disk space for minutes.
struct ThrottledFile {
    file: Arc<dyn DiskFile>,
    segment: SegmentHandle,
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
        if self.segment.is_retired() {
            return Err(io::Error::other("the segment is dead"));
        }
        let read = self.file.read_at(buf, offset)?;
        self.throttle.scrubbing.stats.lock().read_bytes += read as u64;
        let pause = self.throttle.bytes_per_second.map_or(0.0, |rate| read as f64 / rate as f64);
        let (scrubbing, pause) = (&self.throttle.scrubbing, Duration::from_secs_f64(pause));
        match poll_once(scrubbing.pause(pause)) {
            Some(true) => {}
            Some(false) => return Err(io::Error::other("the storage is closed")),
            None => *scrubbing.owed.lock() += pause,
        }
        Ok(read)
    }
    fn write_all_at(&self, _buf: &[u8], _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
    fn sync(&self, _point: SyncPoint) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bookkeeper_proto::{LedgerId, MasterKey};
    use disk::simulated::SimDisk;

    use super::*;
    use crate::{BookieConfig, BookieStateMachine, Request};

    #[test]
    fn a_pass_continues_after_a_restart() {
        let disk = SimDisk::new(1);
        let config = BookieConfig { segment_bytes: 32 << 10, ..BookieConfig::default() };
        let (mut log, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
        for ledger in (0..6).map(LedgerId) {
            log.commit_only([Request::Fence { ledger, key: MasterKey([0; 20]), done: Box::new(drop) }].into());
            log.seal();
        }
        // Each segment has a finding, which shows that it was verified.
        (1..=6).for_each(|id| disk.flip_bit(Path::new(&format!("log/{id}.seg")), 20, 0).unwrap());
        // Runs the scrubbing of one process until the pass ends or has verified `limit` segments.
        let process = |limit: usize| {
            let (scrubbing, verified) = (Scrubbing::new(""), Arc::new(Mutex::new(String::new())));
            let (to_stop, to) = (Arc::downgrade(&scrubbing), verified.clone());
            scrubbing.watch(Arc::new(Box::new(move |finding: &ScrubFinding| {
                to.lock().push_str(&finding.file["log/".len()..][..1]);
                if to.lock().len() == limit {
                    to_stop.upgrade().unwrap().stop();
                }
            })));
            let config = ScrubConfig { bytes_per_second: u64::MAX, ..ScrubConfig::default() };
            poll_once(scrubbing.pass_after(Progress::read(&disk), &log.reader(), &config)).unwrap();
            verified.lock().clone()
        };
        assert_eq!([2, 3, 9, 9].map(process), ["12", "345", "6", "123456"]);
    }

    #[test]
    fn a_segment_that_dies_is_not_read_further_and_is_freed() {
        let disk = SimDisk::new(1);
        let config = BookieConfig { segment_bytes: 32 << 10, ..BookieConfig::default() };
        let (mut log, _) = BookieStateMachine::open(config, Arc::new(disk.clone())).unwrap();
        log.commit_only([Request::Fence { ledger: LedgerId(1), key: MasterKey([0; 20]), done: Box::new(drop) }].into());
        log.seal();
        let exists = || disk.files().contains_key(Path::new("log/1.seg"));
        let found = log.reader().scrub(SegmentId(1), |file, segment| {
            // The segment has no entries, so this finds it dead.
            log.tick();
            assert!(exists());
            let throttle = ScrubThrottle { scrubbing: Scrubbing::new(""), bytes_per_second: None };
            Arc::new(ThrottledFile { file, segment, throttle })
        });
        assert_eq!((found.unwrap(), disk.read_bytes()), (Vec::new(), 0));
        log.tick();
        assert!(!exists());
    }

    #[test]
    fn a_pass_ends_within_a_week_unless_a_rate_is_set() {
        const TB: u64 = 1_000_000_000_000;
        let days = |config: ScrubConfig, bytes| bytes / config.rate_for(bytes) / 86_400;
        assert_eq!([TB / 2, 10 * TB, 100 * TB].map(|bytes| days(ScrubConfig::default(), bytes)), [1, 5, 5]);
        assert_eq!(days(ScrubConfig { bytes_per_second: 5_000_000, ..ScrubConfig::default() }, 10 * TB), 23);
    }
}
