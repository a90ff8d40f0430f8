//! Server-side watches for paths outside the [`WatchScope`], which exist only while a process watches them.
//!
//! Each watched path has its own task and its own server-side watch, and delivers only to the watches of exactly that
//! path. So paths may overlap without an event arriving twice.
//!
//! [`WatchScope`]: metadata::WatchScope

use std::sync::Arc;

use metadata::backend::Watchers;
use metadata::{Event, Watch};
use parking_lot::Mutex;
use runtime::{HashMap, TaskKind};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The watched paths of one store.
pub(crate) struct OnDemand {
    runtime: Handle,
    /// `None` once the store is closed.
    paths: Mutex<Option<HashMap<String, WatchedPath>>>,
}

/// The watches of one path, and the task that feeds them. Dropping this ends both.
struct WatchedPath {
    watchers: Arc<Watchers>,
    task: JoinHandle<()>,
}

impl OnDemand {
    /// The tasks will run on the current runtime.
    pub(crate) fn new() -> OnDemand {
        OnDemand { runtime: Handle::current(), paths: Mutex::new(Some(HashMap::default())) }
    }

    /// Starts a watch that ignores revisions up to `after`. If it is the first of its path, the future that `follow`
    /// returns is spawned to publish the path's events.
    pub(crate) fn watch<F>(&self, prefix: &str, after: i64, follow: impl FnOnce(Arc<Watchers>) -> F) -> Watch
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut paths = self.paths.lock();
        if let Some(path) = paths.as_ref().and_then(|paths| paths.get(prefix)) {
            return path.watchers.watch_after(prefix, after);
        }
        let watchers = Arc::new(Watchers::default());
        // The watch must exist before the task can publish.
        let watch = watchers.watch_after(prefix, after);
        match &mut *paths {
            Some(paths) => {
                paths.retain(|_, path| path.watchers.is_used());
                let task =
                    runtime::spawn_on(&self.runtime, TaskKind::Critical("metadata watch"), follow(watchers.clone()));
                paths.insert(prefix.to_owned(), WatchedPath { watchers, task });
            }
            None => watchers.close(),
        }
        watch
    }

    /// Delivers [`Event::Resync`] to every watch.
    pub(crate) fn resync(&self) {
        let all: Vec<_> =
            self.paths.lock().iter().flat_map(HashMap::values).map(|path| path.watchers.clone()).collect();
        all.iter().for_each(|watchers| watchers.publish(&[Event::Resync]));
    }

    /// Ends every watch, present and future.
    pub(crate) fn close(&self) {
        let paths = self.paths.lock().take();
        // Dropped outside the lock, because that wakes the watches.
        drop(paths);
    }
}

impl Drop for WatchedPath {
    fn drop(&mut self) {
        self.task.abort();
        self.watchers.close();
    }
}
