//! What keeps failing or waiting for the clients of a broker, whatever the cause and the protocol.
//!
//! Lookups, openings and reads by offset report their results to [`Symptoms`]. Publishes and deliveries do not, because
//! that would cost something for each message: `topic::waiting` looks at each active topic once a second. `streaks` decides
//! what has lasted, and the crate `broker-checks` turns that into conditions.
//!
//! **Invariant:** while nothing fails or waits, no lock is taken.

mod streaks;

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use futures_util::future::poll_immediate;
use parking_lot::Mutex;
use pulsar_proto::{TopicName, TxnId};
use runtime::clock::since_start;
use tokio::time::timeout;

use self::streaks::{Evidence, Streaks};

/// A request counts as waiting after this time, and again after each further one.
const WAITING_STEP: Duration = Duration::from_secs(2);

/// The symptoms of one broker. Times are those of [`since_start`].
#[derive(Default)]
pub struct Symptoms {
    streaks: Mutex<Streaks>,
    /// False only while `streaks` is empty.
    has_any: AtomicBool,
}

/// What a client wants. Each has its own streaks, because the success of one step says nothing about the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    CountPartitions,
    Lookup,
    OpenProducer,
    /// Opening a consumer, or a reader by offset.
    OpenReader,
    StartCoordinator,
    /// Connecting to another broker, which serves the client's topic, session or group.
    Forward,
    Publish,
    Dispatch,
    Fetch,
}

/// An operation and its object.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    operation: Operation,
    tenant: &'a str,
    subject: Subject<&'a str>,
}

/// The object of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<S = String> {
    Namespace(S),
    Topic(S),
    Subscription { topic: S, name: S },
    Offset { topic: S, offset: u64 },
    Broker(S),
}

/// Why an operation does not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Error {
        kind: BrokerErrorKind,
        message: String,
    },
    /// A backlog quota or a limit of the tenant is reached.
    Limit {
        message: String,
    },
    /// Stored entries cannot be read. If they are lost for good, `skipping` may say how to step over them.
    Unreadable {
        message: String,
        skipping: Option<String>,
    },
    /// The next message belongs to a transaction whose outcome is not known. This is the oldest open one.
    Transaction(Option<TxnId>),
}

/// An operation that has not succeeded for some time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Symptom {
    pub operation: Operation,
    pub subject: Subject,
    pub duration: Duration,
    /// The last one that was named. `None` means that the operation only waits.
    pub obstacle: Option<Obstacle>,
}

impl Symptoms {
    /// Runs a client's request for a topic, and records how it goes. That also counts for the namespace, because clients
    /// that use each topic only once may fail too.
    pub async fn observe<T>(
        &self,
        operation: Operation,
        topic: &TopicName,
        request: impl Future<Output = Result<T, BrokerError>> + Unpin,
    ) -> Result<T, BrokerError> {
        let attempts = || {
            let of_topic = Attempt::on_topic(operation, topic);
            [Attempt { subject: Subject::Namespace(topic.namespace_str()), ..of_topic }, of_topic]
        };
        let result = self.wait_for(attempts, request).await;
        // Any other answer shows that the broker works, also a redirect or the refusal of a mistake.
        if let Some(obstacle) = result.as_ref().err().and_then(Obstacle::of) {
            attempts().into_iter().for_each(|attempt| self.failed(attempt, obstacle.clone(), since_start()));
        } else if self.has_any() {
            attempts().into_iter().for_each(|attempt| self.succeeded(attempt));
        }
        result
    }

    /// Runs `work`, and records the `attempts` as waiting while it takes long. The caller records the result.
    pub async fn wait_for<'a, F: Future + Unpin, const COUNT: usize>(
        &self,
        attempts: impl Fn() -> [Attempt<'a>; COUNT],
        mut work: F,
    ) -> F::Output {
        if let Some(output) = poll_immediate(&mut work).await {
            return output;
        }
        loop {
            // The timer is boxed, so that it does not enlarge the future of every request.
            if let Ok(output) = Box::pin(timeout(WAITING_STEP, &mut work)).await {
                return output;
            }
            for attempt in attempts() {
                self.note(attempt, Evidence::Request, None, since_start());
            }
        }
    }

    pub fn failed(&self, attempt: Attempt<'_>, obstacle: Obstacle, now: Duration) {
        self.note(attempt, Evidence::Request, Some(obstacle), now);
    }

    pub fn succeeded(&self, attempt: Attempt<'_>) {
        if self.has_any() {
            self.streaks.lock().end(attempt);
        }
    }

    /// Returns what has not succeeded for more than `patience`, and forgets what is over.
    pub fn lasting(&self, patience: Duration) -> Vec<Symptom> {
        let mut streaks = self.streaks.lock();
        let lasting = streaks.lasting(patience, since_start());
        self.has_any.store(!streaks.is_empty(), Ordering::Relaxed);
        lasting
    }

    /// Records that a topic sees a client wait, which it repeats once a second. `progress` changes when the client gets on.
    pub(crate) fn waits(&self, attempt: Attempt<'_>, progress: u64, obstacle: Option<Obstacle>, now: Duration) {
        self.note(attempt, Evidence::Tick { progress }, obstacle, now);
    }

    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    fn note(&self, attempt: Attempt<'_>, evidence: Evidence, obstacle: Option<Obstacle>, now: Duration) {
        let mut streaks = self.streaks.lock();
        streaks.extend(attempt, evidence, obstacle, now);
        self.has_any.store(true, Ordering::Relaxed);
    }
}

impl<'a> Attempt<'a> {
    pub fn to_broker(id: &'a str) -> Self {
        Self { operation: Operation::Forward, tenant: "", subject: Subject::Broker(id) }
    }

    pub(crate) fn on_topic(operation: Operation, topic: &'a TopicName) -> Self {
        Self { operation, tenant: topic.tenant(), subject: Subject::Topic(topic.as_str()) }
    }

    pub(crate) fn dispatch(topic: &'a TopicName, name: &'a str) -> Self {
        let subject = Subject::Subscription { topic: topic.as_str(), name };
        Self { operation: Operation::Dispatch, tenant: topic.tenant(), subject }
    }

    pub(crate) fn fetch(topic: &'a TopicName, offset: u64) -> Self {
        let subject = Subject::Offset { topic: topic.as_str(), offset };
        Self { operation: Operation::Fetch, tenant: topic.tenant(), subject }
    }
}

impl<S: AsRef<str>> Subject<S> {
    fn map<'a, T>(&'a self, convert: impl Fn(&'a str) -> T) -> Subject<T> {
        match self {
            Subject::Namespace(name) => Subject::Namespace(convert(name.as_ref())),
            Subject::Topic(name) => Subject::Topic(convert(name.as_ref())),
            Subject::Subscription { topic, name } => {
                Subject::Subscription { topic: convert(topic.as_ref()), name: convert(name.as_ref()) }
            }
            Subject::Offset { topic, offset } => Subject::Offset { topic: convert(topic.as_ref()), offset: *offset },
            Subject::Broker(id) => Subject::Broker(convert(id.as_ref())),
        }
    }
}

impl Obstacle {
    /// Returns `None` for an error that says nothing about the broker's health, such as a client's own mistake.
    pub(crate) fn of(error: &BrokerError) -> Option<Self> {
        use BrokerErrorKind::{ProducerBlockedQuotaExceeded, ProducerFailedQuotaExceeded};
        if matches!(error.kind, ProducerBlockedQuotaExceeded | ProducerFailedQuotaExceeded) || error.is_tenant_limit() {
            return Some(Obstacle::Limit { message: error.message.clone() });
        }
        let is_expected = error.redirect_to.is_some() || error.is_stopping() || error.is_namespace_limit();
        let is_fault = error.is_transient() && !is_expected && !error.is_up_to_client();
        is_fault.then(|| Obstacle::Error { kind: error.kind, message: error.message.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_faults_and_limits_are_obstacles() {
        use BrokerErrorKind::*;
        let of_kind = |kind| BrokerError::new(kind, "why");
        for kind in [Unknown, Metadata, Persistence, ServiceNotReady, TooManyRequests] {
            assert_eq!(Obstacle::of(&of_kind(kind)), Some(Obstacle::Error { kind, message: "why".to_owned() }));
            assert_eq!(Obstacle::of(&of_kind(kind).up_to_client()), None);
        }
        for kind in [Unauthorized, TopicNotFound, IncompatibleSchema, ConsumerBusy, ProducerFenced, NotAllowed] {
            assert_eq!(Obstacle::of(&of_kind(kind)), None);
        }
        assert_eq!(Obstacle::of(&BrokerError::stopping()), None);
        assert_eq!(Obstacle::of(&BrokerError::namespace_limit()), None);
        let limit = Obstacle::Limit { message: "why".to_owned() };
        assert_eq!(Obstacle::of(&of_kind(ProducerFailedQuotaExceeded)), Some(limit));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_refusal_of_a_mistake_leaves_nothing() {
        let topic = TopicName::parse("persistent://t/n/x").unwrap();
        for (kind, is_left) in [(BrokerErrorKind::ProducerBusy, false), (BrokerErrorKind::Persistence, true)] {
            let symptoms = Symptoms::default();
            let request = Box::pin(async move {
                tokio::time::sleep(3 * WAITING_STEP).await;
                Err::<(), _>(BrokerError::new(kind, "why"))
            });
            assert!(symptoms.observe(Operation::OpenProducer, &topic, request).await.is_err());
            symptoms.lasting(Duration::ZERO);
            assert_eq!(symptoms.has_any(), is_left, "{kind:?}");
        }
    }
}
