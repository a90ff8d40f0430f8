//! Rebuilds a value from its files when they change, so that certificates can be rotated without a restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::TlsError;
use crate::expiry::{self, Sources, User, Validity};

/// A value built from the current files or, if those are unusable, from their last usable version.
pub(crate) struct Reloader<T> {
    sources: Sources,
    /// The minimum interval between checks of the files. `None` disables reloading.
    refresh: Option<Duration>,
    /// Builds the value from the files.
    make: Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>,
    current: Mutex<Current<T>>,
}

/// The value in use, and the state of its files at the last check.
struct Current<T> {
    value: T,
    validities: Vec<Validity>,
    /// One stamp for each file; `None` if the file could not be inspected.
    stamps: Vec<Option<Stamp>>,
    checked_at: Instant,
}

/// The modification time and length by which a change of a file is detected.
type Stamp = (SystemTime, u64);

impl<T: Clone + Send + 'static> Reloader<T> {
    pub(crate) fn start(
        sources: Sources,
        refresh: Option<Duration>,
        now: Instant,
        make: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, TlsError> {
        // Take the stamps before reading, so that a file that changes in between is read again at the next check.
        let stamps = stamps(&sources);
        let current = Mutex::new(Current { value: make()?, validities: sources.validities(), stamps, checked_at: now });
        let reloader = Arc::new(Self { sources, refresh, make: Box::new(make), current });
        expiry::register(reloader.clone());
        Ok(reloader)
    }

    pub(crate) fn get(&self, now: Instant) -> T {
        let mut current = self.current.lock();
        if self.refresh.is_some_and(|refresh| now.duration_since(current.checked_at) >= refresh) {
            current.checked_at = now;
            let stamps = stamps(&self.sources);
            if stamps != current.stamps {
                current.stamps = stamps;
                let files: Vec<_> = self.sources.files().map(|file| file.display().to_string()).collect();
                let files = files.join(", ");
                match (self.make)() {
                    Ok(made) => {
                        current.value = made;
                        current.validities = self.sources.validities();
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

impl<T: Clone + Send + 'static> User for Reloader<T> {
    fn validities(&self) -> Vec<Validity> {
        self.get(crate::server::now());
        self.current.lock().validities.clone()
    }
}

fn stamps(sources: &Sources) -> Vec<Option<Stamp>> {
    let stamp = |path: &PathBuf| {
        let found = std::fs::metadata(path).ok()?;
        Some((found.modified().ok()?, found.len()))
    };
    sources.files().map(stamp).collect()
}
