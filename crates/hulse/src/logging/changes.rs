//! Changes the log filter of the running process for a limited time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use runtime::{TaskKind, clock};
use telemetry::log_filter::{FilterError, Log, State};
use tokio::task::AbortHandle;
use tracing::{Level, info};
use tracing_subscriber::{EnvFilter, Registry, reload};

use super::with_current_targets;

/// Libraries whose debug lines can contain credentials or payloads. A changed filter shows only their errors.
const QUIET_LIBRARIES: [&str; 7] =
    ["h2", "hyper", "hyper_util", "object_store", "reqwest", "tonic", "zookeeper_client"];

#[derive(Clone)]
pub(super) struct ChangeableFilter(Arc<Shared>);

struct Shared {
    handle: reload::Handle<EnvFilter, Registry>,
    /// The filter that the process started with.
    initial: String,
    /// The directives for the audit lines that the initial filter lets through. A change cannot turn those off.
    audit: String,
    change: Mutex<Option<Change>>,
}

struct Change {
    filter: String,
    ends: Instant,
    /// The task that ends the change.
    timer: AbortHandle,
}

impl ChangeableFilter {
    /// Call this once the subscriber with the filter `initial` is installed.
    pub(super) fn new(handle: reload::Handle<EnvFilter, Registry>, initial: String) -> Self {
        let changes = if tracing::enabled!(target: "audit", Level::INFO) { ",audit=info" } else { "" };
        let views =
            if tracing::enabled!(target: "audit::messages", Level::INFO) { ",audit::messages=info" } else { "" };
        let audit = [changes, views].concat();
        Self(Arc::new(Shared { handle, initial, audit, change: Mutex::new(None) }))
    }

    fn apply(&self, filter: EnvFilter, change: Option<Change>) {
        let mut current = self.0.change.lock();
        // The subscriber is global, so it is never gone.
        let _ = self.0.handle.reload(filter);
        if let Some(earlier) = std::mem::replace(&mut *current, change) {
            earlier.timer.abort();
        }
    }
}

impl Log for ChangeableFilter {
    fn state(&self) -> State {
        let change = self.0.change.lock();
        State {
            filter: change.as_ref().map_or(&self.0.initial, |change| &change.filter).clone(),
            seconds_left: change.as_ref().map(|change| change.ends.saturating_duration_since(clock::now()).as_secs()),
        }
    }

    fn change(&self, filter: &str, duration: Duration) -> Result<(), FilterError> {
        let parsed = EnvFilter::new(effective(filter, &self.0.audit)?);
        info!(target: "audit", filter, seconds = duration.as_secs(), "the log filter is changed");
        let this = self.clone();
        let timer = runtime::spawn(TaskKind::Job("resetting the log filter"), async move {
            tokio::time::sleep(duration).await;
            this.reset();
        });
        let change = Change { filter: filter.to_owned(), ends: clock::now() + duration, timer: timer.abort_handle() };
        self.apply(parsed, Some(change));
        Ok(())
    }

    fn reset(&self) {
        self.apply(EnvFilter::new(&self.0.initial), None);
        info!(target: "audit", filter = self.0.initial, "the log filter is reset");
    }
}

/// Checks a caller's filter, and returns the directives that apply for it.
fn effective(filter: &str, audit: &str) -> Result<String, FilterError> {
    let is_level = |text: &str| ["off", "error", "warn", "info", "debug", "trace"].contains(&text);
    let is_target =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "_:".contains(c));
    for directive in filter.split(',') {
        let (target, level) =
            directive.split_once('=').map_or((None, directive), |(target, level)| (Some(target), level));
        if !is_level(level) || !target.is_none_or(is_target) {
            return Err(FilterError::Syntax { directive: directive.to_owned() });
        }
        if target.and_then(|target| target.split(':').next()).is_some_and(|name| QUIET_LIBRARIES.contains(&name)) {
            return Err(FilterError::MayLogSecrets { directive: directive.to_owned() });
        }
    }
    let quiet = QUIET_LIBRARIES.map(|name| format!(",{name}=error")).concat();
    Ok(format!("{}{quiet}{audit}", with_current_targets(filter)))
}
