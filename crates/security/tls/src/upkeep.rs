//! What is made of files, made anew when they change.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::TlsError;

/// What was made of the files as they are now, or as they last were of use.
pub(crate) struct Upkeep<T> {
    files: Vec<PathBuf>,
    /// How often the files are looked at, at most. `None`: never again.
    refresh: Option<Duration>,
    make: Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>,
    current: Mutex<Current<T>>,
}

struct Current<T> {
    made: T,
    stamps: Vec<Option<Stamp>>,
    looked_at: Instant,
}

/// By which a changed file is known.
type Stamp = (SystemTime, u64);

impl<T: Clone> Upkeep<T> {
    pub(crate) fn start(
        files: Vec<PathBuf>,
        refresh: Option<Duration>,
        now: Instant,
        make: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        // Before reading: a file that changes in between is read again the next time.
        let stamps = stamps(&files);
        let current = Mutex::new(Current { made: make()?, stamps, looked_at: now });
        Ok(Self { files, refresh, make: Box::new(make), current })
    }

    pub(crate) fn get(&self, now: Instant) -> T {
        let mut current = self.current.lock();
        if self.refresh.is_some_and(|refresh| now.duration_since(current.looked_at) >= refresh) {
            current.looked_at = now;
            let stamps = stamps(&self.files);
            if stamps != current.stamps {
                current.stamps = stamps;
                let files: Vec<_> = self.files.iter().map(|file| file.display().to_string()).collect();
                let files = files.join(", ");
                match (self.make)() {
                    Ok(made) => {
                        current.made = made;
                        tracing::info!(files, "read changed TLS files");
                    }
                    Err(error) => {
                        let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                        tracing::warn!(%error, cause, files, "changed TLS files are unusable, what they held before stays in use");
                    }
                }
            }
        }
        current.made.clone()
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    let stamp = |path: &PathBuf| {
        let found = std::fs::metadata(path).ok()?;
        Some((found.modified().ok()?, found.len()))
    };
    files.iter().map(stamp).collect()
}
