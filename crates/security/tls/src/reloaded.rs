//! Rebuilds a value from its files when they change, so that certificates and keys are replaced without a restart.
//!
//! The files are looked at when the value is used, so there is no task, and an idle process does nothing.

use std::error::Error;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime::ErrorChain;
use runtime::clock::since_start;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

/// A value that is built from the current files or, while those are unusable, from their last usable version.
pub struct Reloaded<T> {
    /// What the log calls the files.
    kind: &'static str,
    files: Vec<PathBuf>,
    interval: Duration,
    load: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    current: Mutex<Current<T>>,
}

struct Current<T> {
    value: Arc<T>,
    /// The state of the files just before `value` was built.
    loaded: Stamps,
    /// The state of the files that the last warning was about. They are tried again, because the cause may pass.
    refused: Option<Stamps>,
    checked_at: Duration,
}

/// For each file that can be inspected: its inode, its length, and the seconds and nanoseconds of its last change.
/// Unlike the modification time, that time is not preserved by tools that copy files.
type Stamps = Vec<Option<(u64, u64, i64, i64)>>;

impl<T> Reloaded<T> {
    /// Builds the first value. The files are checked at most once in `interval`, which is a second by default.
    ///
    /// # Errors
    /// The first call of `load` has failed. Later failures are logged, so they must not contain secrets.
    pub fn new<E: Error + 'static>(
        kind: &'static str,
        files: Vec<PathBuf>,
        interval: Option<Duration>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        let loaded = stamps(&files);
        let current = Current { value: Arc::new(load()?), loaded, refused: None, checked_at: since_start() };
        let load = Box::new(move || load().map_err(|error| ErrorChain(&error).to_string()));
        Ok(Self { kind, files, interval: interval.unwrap_or(DEFAULT_INTERVAL), load, current: Mutex::new(current) })
    }

    /// Returns the value, after building it again if the files have changed.
    pub fn get(&self) -> Arc<T> {
        let mut current = self.current.lock();
        let now = since_start();
        if now.abs_diff(current.checked_at) >= self.interval {
            current.checked_at = now;
            self.check(&mut current);
        }
        Arc::clone(&current.value)
    }

    fn check(&self, current: &mut Current<T>) {
        let found = stamps(&self.files);
        if found == current.loaded {
            return;
        }
        let files = Vec::from_iter(self.files.iter().map(|file| file.display().to_string())).join(", ");
        match (self.load)() {
            Ok(value) => {
                current.value = Arc::new(value);
                current.loaded = found;
                current.refused = None;
                tracing::info!(files, "reloaded changed {} files", self.kind);
            }
            Err(_) if current.refused.as_ref() == Some(&found) => {}
            Err(error) => {
                current.refused = Some(found);
                tracing::warn!(%error, files, "changed {} files are unusable; keeping the previous ones", self.kind);
            }
        }
    }
}

fn stamps(files: &[PathBuf]) -> Stamps {
    let found = files.iter().map(|file| std::fs::metadata(file).ok());
    found.map(|file| file.map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()))).collect()
}
