//! Whether a broker is starting, serving or leaving.
//!
//! **Invariant:** the stage only advances. So an outage, which all brokers may share, takes none of them out of service.
//! Only a broker that is [left behind](Proof::is_left_behind) is not ready while it is serving.

use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::proof::Proof;

/// A polling client asks where its topics are at least this often. kafka-go does so within six seconds.
const POLL_PERIOD: Duration = Duration::from_secs(7);

/// The stage of a broker's process. It answers requests in all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It is given bundles only if no broker is serving. The text completes "it waits for".
    Starting(&'static str),
    /// With the time at which that began.
    Serving(Instant),
    /// It hands its bundles over and closes its clients, and stays registered meanwhile.
    Leaving,
}

/// Finds the reasons why stopping this broker now would interrupt clients or put messages at risk.
pub type StopCheck = Box<dyn Fn() -> BoxFuture<'static, Vec<String>> + Send + Sync>;

/// The stage of this broker, and what its stop depends on.
pub struct Lifecycle {
    pub(crate) proof: Proof,
    stage: Mutex<Stage>,
    last_poll: Mutex<Option<Instant>>,
    stop_check: OnceLock<StopCheck>,
}

impl Lifecycle {
    pub(crate) fn new(stage: Stage) -> Lifecycle {
        Lifecycle {
            proof: Proof::default(),
            stage: Mutex::new(stage),
            last_poll: Mutex::default(),
            stop_check: OnceLock::new(),
        }
    }

    pub fn stage(&self) -> Stage {
        *self.stage.lock()
    }

    /// Says why the broker is not ready, as a sentence without its subject.
    pub fn why_not_ready(&self) -> Option<String> {
        match self.stage() {
            Stage::Starting(awaited) => Some(format!("is starting, and waits for {awaited}")),
            Stage::Serving(_) if self.proof.is_left_behind() => {
                Some("is cut off from the metadata store, and left behind by the other brokers".to_owned())
            }
            Stage::Serving(_) => None,
            Stage::Leaving => Some("is leaving".to_owned()),
        }
    }

    /// Records what a starting broker waits for.
    pub fn note_awaited(&self, awaited: &'static str) {
        self.advance(Stage::Starting(awaited));
    }

    /// Records the request of a client that learns of moved topics only by a timer, and not from errors.
    pub fn note_polling_client(&self) {
        *self.last_poll.lock() = Some(Instant::now());
    }

    /// Only the first call has an effect.
    pub fn set_stop_check(&self, check: StopCheck) {
        self.stop_check.get_or_init(|| check);
    }

    /// Returns nothing if this broker can be stopped now.
    pub async fn reasons_not_to_stop(&self) -> Vec<String> {
        match self.stop_check.get() {
            Some(check) => check().await,
            None => vec!["no other broker is known that could take the topics".to_owned()],
        }
    }

    /// Returns false if the broker is past that stage.
    pub(crate) fn advance(&self, next: Stage) -> bool {
        let mut stage = self.stage.lock();
        let is_ahead = matches!((&*stage, &next), (Stage::Starting(_), _) | (Stage::Serving(_), Stage::Leaving));
        if is_ahead {
            *stage = next;
        }
        is_ahead
    }

    pub(crate) fn is_leaving(&self) -> bool {
        *self.stage.lock() == Stage::Leaving
    }

    /// Gives the polling clients, if there are any, the time to ask once more.
    pub(crate) async fn wait_for_polling_clients(&self, at_most: Duration) {
        let has_any = self.last_poll.lock().is_some_and(|at| at.elapsed() < POLL_PERIOD);
        if has_any {
            let time = POLL_PERIOD.min(at_most);
            tracing::info!(?time, "all topics are handed over; waiting for clients to learn of the new owners");
            sleep(time).await;
        }
    }
}
