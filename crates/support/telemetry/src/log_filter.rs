//! Reads and changes the log filter of the running process. Each server mounts [`answer`] on its HTTP port.

use std::sync::OnceLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long a changed filter applies unless the request says otherwise. Verbose logs fill disks when forgotten.
const DEFAULT_SECONDS: u64 = 15 * 60;

const MAX_SECONDS: u64 = 7 * 24 * 60 * 60;
const MAX_FILTER_BYTES: usize = 1024;

/// The log of the process.
pub trait Log: Send + Sync {
    fn state(&self) -> State;

    /// Applies `filter` for `duration`, or returns what is wrong with it.
    fn change(&self, filter: &str, duration: Duration) -> Result<(), FilterError>;

    /// Returns to the filter that the process started with.
    fn reset(&self);
}

/// The answer to every request.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    /// The filter in force, in the syntax of `HULSE_LOG`.
    pub filter: String,
    /// The time after which the process returns to the filter that it started with.
    pub seconds_left: Option<u64>,
}

/// The query parameters of a change.
#[derive(Debug, Default, Deserialize)]
pub struct Parameters {
    pub filter: Option<String>,
    pub seconds: Option<u64>,
}

/// Why a request about the log filter is refused. The HTTP status is 400.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("the log filter of this process cannot be changed")]
    NotInstalled,
    #[error("the method must be GET, PUT or DELETE")]
    Method,
    #[error("give the parameter `filter` with at most {MAX_FILTER_BYTES} bytes, such as filter=info,broker=debug")]
    Length,
    #[error("seconds={seconds}: expected 1 to {MAX_SECONDS}. Set HULSE_LOG for a lasting change")]
    Duration { seconds: u64 },
    #[error("`{directive}` is neither a level nor crate=level. The levels are off, error, warn, info, debug and trace")]
    Syntax { directive: String },
    #[error("`{directive}`: this library may log secrets, so only HULSE_LOG can set its level")]
    MayLogSecrets { directive: String },
}

static LOG: OnceLock<Box<dyn Log>> = OnceLock::new();

/// Makes the log available to [`answer`]. Only the first call has an effect.
pub fn install(log: impl Log + 'static) {
    LOG.get_or_init(|| Box::new(log));
}

/// Answers a request: `GET` reads the filter, `PUT` changes it, and `DELETE` resets it.
pub fn answer(method: &str, Parameters { filter, seconds }: &Parameters) -> Result<State, FilterError> {
    let log = LOG.get().ok_or(FilterError::NotInstalled)?;
    match method {
        "GET" | "HEAD" => {}
        "DELETE" => log.reset(),
        "PUT" => {
            let filter = filter.as_deref().filter(|filter| (1..=MAX_FILTER_BYTES).contains(&filter.trim().len()));
            let filter = filter.ok_or(FilterError::Length)?;
            let seconds = seconds.unwrap_or(DEFAULT_SECONDS);
            if !(1..=MAX_SECONDS).contains(&seconds) {
                return Err(FilterError::Duration { seconds });
            }
            log.change(filter.trim(), Duration::from_secs(seconds))?;
        }
        _ => return Err(FilterError::Method),
    }
    Ok(log.state())
}
