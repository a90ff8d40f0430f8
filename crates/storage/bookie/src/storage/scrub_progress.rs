//! How far the background scrubbing of a log has come, so that a restart continues the pass.
//!
//! The file `scrub.progress` is beside the log's directory. It has one line: `hulse scrub 1`, the start of the pass in
//! milliseconds since the Unix epoch, the id of the next segment, and the id before which the pass ends. It needs no
//! fsync: if it is old, missing or unreadable, segments are only verified again.

use std::io;
use std::path::Path;
use std::time::Duration;

use disk::{Disk, OpenMode};

use crate::ScrubConfig;
use crate::format::SegmentId;

const FILE: &str = "scrub.progress";
/// The format's name and version.
const PREFIX: &str = "hulse scrub 1 ";
/// The time from a start to a pass that is due or was interrupted.
const RESUME_AFTER: Duration = Duration::from_secs(60);

/// The latest pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Progress {
    pub(super) began_unix_ms: u64,
    /// The pass has yet to verify the segments from `next` to before `end`.
    pub(super) next: SegmentId,
    pub(super) end: SegmentId,
}

impl Progress {
    pub(super) fn is_complete(self) -> bool {
        self.next >= self.end
    }

    pub(super) fn age(self, unix_ms: u64) -> Duration {
        Duration::from_millis(unix_ms.saturating_sub(self.began_unix_ms))
    }

    /// The time until there is something to verify.
    pub(super) fn pause(self, config: &ScrubConfig, unix_ms: u64) -> Duration {
        if self.is_complete() { config.interval.saturating_sub(self.age(unix_ms)) } else { Duration::ZERO }
    }

    /// Like [`Progress::pause`] for a process that has just started.
    pub(super) fn first_pause(found: Option<Progress>, config: &ScrubConfig, unix_ms: u64) -> Duration {
        found.map_or(config.first_after, |found| found.pause(config, unix_ms).max(config.first_after.min(RESUME_AFTER)))
    }

    pub(super) fn read(disk: &dyn Disk) -> Option<Progress> {
        let mut bytes = [0; 128];
        let read = disk.open(Path::new(FILE), OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0)).ok()?;
        Progress::decode(std::str::from_utf8(&bytes[..read]).ok()?)
    }

    pub(super) fn write(self, disk: &dyn Disk) -> io::Result<()> {
        let file = match disk.open(Path::new(FILE), OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(Path::new(FILE), OpenMode::Write),
            opened => opened,
        };
        file?.write_all_at(self.encode().as_bytes(), 0)
    }

    /// The line always has the same length, so that it covers the one before.
    fn encode(self) -> String {
        format!("{PREFIX}{:020} {:020} {:020}\n", self.began_unix_ms, self.next.0, self.end.0)
    }

    fn decode(text: &str) -> Option<Progress> {
        let mut numbers = text.strip_prefix(PREFIX)?.split_once('\n')?.0.split(' ').map(|number| number.parse().ok());
        let mut number = || numbers.next().flatten();
        Some(Progress { began_unix_ms: number()?, next: SegmentId(number()?), end: SegmentId(number()?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../tests/golden/scrub-progress-1/scrub.progress");

    #[test]
    fn version_1_is_read_and_written() {
        let progress = Progress { began_unix_ms: 1_700_000_000_000, next: SegmentId(7), end: SegmentId(12) };
        assert_eq!((Progress::decode(GOLDEN), progress.encode().as_str()), (Some(progress), GOLDEN));
        assert_eq!(Progress::decode(&GOLDEN.replace("scrub 1", "scrub 2")), None);
        assert!((0..GOLDEN.len()).all(|len| Progress::decode(&GOLDEN[..len]).is_none()));
    }

    #[test]
    fn a_restart_keeps_the_schedule() {
        const DAY: u64 = 86_400;
        // The next segment of five in a pass that began on day 10, the day of the start, and the pause in seconds.
        for (next, day, expected) in
            [(None, 12, 3600), (Some(3), 12, 60), (Some(5), 12, 5 * DAY), (Some(5), 30, 60), (Some(5), 1, 7 * DAY)]
        {
            let progress = |next| Progress { began_unix_ms: 10 * DAY * 1000, next: SegmentId(next), end: SegmentId(5) };
            let pause = Progress::first_pause(next.map(progress), &ScrubConfig::default(), day * DAY * 1000);
            assert_eq!(pause.as_secs(), expected, "{next:?} {day}");
        }
    }
}
