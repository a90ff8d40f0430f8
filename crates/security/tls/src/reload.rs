//! Rebuilds a value from its files when they change, so that certificates can be rotated without a restart.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::TlsError;

/// A value built from the current files or, if those are unusable, from their last usable version.
pub(crate) struct Reloader<T> {
    files: Vec<PathBuf>,
    /// The minimum interval between checks of the files. `None` disables reloading.
    refresh: Option<Duration>,
    /// Builds the value from the files.
    make: Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>,
    current: Mutex<Current<T>>,
}

/// The value in use, and the state of its files at the last check.
struct Current<T> {
    value: T,
    /// One stamp for each file; `None` if the file could not be inspected.
    stamps: Vec<Option<Stamp>>,
    checked_at: Instant,
}

/// The modification time and length by which a change of a file is detected.
type Stamp = (SystemTime, u64);

impl<T: Clone> Reloader<T> {
    pub(crate) fn start(
        files: Vec<PathBuf>,
        refresh: Option<Duration>,
        now: Instant,
        make: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        // Take the stamps before reading, so that a file that changes in between is read again at the next check.
        let stamps = stamps(&files);
        let current = Mutex::new(Current { value: make()?, stamps, checked_at: now });
        Ok(Self { files, refresh, make: Box::new(make), current })
    }

    pub(crate) fn get(&self, now: Instant) -> T {
        let mut current = self.current.lock();
        if self.refresh.is_some_and(|refresh| now.duration_since(current.checked_at) >= refresh) {
            current.checked_at = now;
            let stamps = stamps(&self.files);
            if stamps != current.stamps {
                current.stamps = stamps;
                let files: Vec<_> = self.files.iter().map(|file| file.display().to_string()).collect();
                let files = files.join(", ");
                match (self.make)() {
                    Ok(made) => {
                        current.value = made;
                        tracing::info!(files, "reloaded changed TLS files");
                    }
                    Err(error) => {
                        let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                        tracing::warn!(%error, cause, files, "changed TLS files are unusable; keeping the previous certificates and keys");
                    }
                }
            }
        }
        current.value.clone()
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    let stamp = |path: &PathBuf| {
        let found = std::fs::metadata(path).ok()?;
        Some((found.modified().ok()?, found.len()))
    };
    files.iter().map(stamp).collect()
}
