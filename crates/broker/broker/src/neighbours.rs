//! What is asked here of a partitioned topic or a whole namespace, and lies at other brokers in part.

use std::collections::BTreeMap;

use async_trait::async_trait;
use broker_types::{BrokerError, BrokerErrorKind};
use client::ClientOptions;
use pulsar_proto::{NamespaceName, TopicName};
use serde::de::DeserializeOwned;
use serde_json::Value;
use topics::SubscriptionStart;
use topics::stats::StatsDetail;

use crate::serving::Broker;

/// What another broker is asked to do with a topic that it serves.
#[derive(Clone, Debug)]
pub enum Errand {
    Stats(StatsDetail),
    InternalStats,
    Delete { force: bool },
    Unload,
    Terminate,
    Trim,
    Truncate,
    Compact,
    Subscriptions,
    CreateSubscription { name: String, start: SubscriptionStart },
    DeleteSubscription { name: String, force: bool },
    SubscriptionProperties { name: String },
    SetSubscriptionProperties { name: String, properties: BTreeMap<String, String> },
    SkipAll { name: String },
    ResetToTime { name: String, time_ms: u64 },
    Expire { name: String, older_than_seconds: u64 },
}

/// The way to the other brokers of the cluster. `url`: of the admin REST of one of them.
#[async_trait]
pub trait Neighbours: Send + Sync {
    /// How this broker comes to others as a client of theirs: what it shows to be let in.
    fn client_options(&self) -> ClientOptions {
        ClientOptions::default()
    }

    /// The answer in the JSON of the admin REST; `null` if it has none.
    async fn send(&self, url: &str, topic: &TopicName, errand: &Errand) -> Result<Value, BrokerError>;

    /// It is to own the bundle of the topic, unless somebody does.
    async fn take_bundle(&self, url: &str, topic: &TopicName) -> Result<(), BrokerError>;

    /// `range`: as `0xlow_0xhigh`.
    async fn unload_bundle(&self, url: &str, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError>;

    /// The same for one of a namespace that is being deleted.
    async fn delete_bundle(&self, url: &str, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError>;
}

impl Broker {
    /// What was done here; or, if another broker serves the topic, what that one does.
    pub(super) async fn or_there<T: DeserializeOwned>(
        &self,
        topic: &TopicName,
        here: Result<T, BrokerError>,
        errand: impl FnOnce() -> Errand,
    ) -> Result<T, BrokerError> {
        let (Err(BrokerError { elsewhere: Some(there), .. }), Some(neighbours)) =
            (&here, self.inner().neighbours.get())
        else {
            return here;
        };
        let url = asked_at(&**neighbours, &there.url, there.url_tls.as_deref())?;
        let answer = neighbours.send(url, topic, &errand()).await?;
        serde_json::from_value(answer).map_err(|error| {
            let message = format!("cannot understand what the broker at {url} says about {topic}: {error}");
            BrokerError::new(BrokerErrorKind::Unknown, message)
        })
    }
}

/// Which of its addresses another broker is asked at. Who is told to use TLS asks nobody without it.
pub fn asked_at<'a>(
    neighbours: &dyn Neighbours,
    clear: &'a str,
    secured: Option<&'a str>,
) -> Result<&'a str, BrokerError> {
    match (neighbours.client_options().tls, secured) {
        (None, _) => Ok(clear),
        (Some(_), Some(secured)) => Ok(secured),
        (Some(_), None) => {
            let message =
                format!("the broker at {clear} has no address for TLS, and brokerClientTlsEnabled asks for one");
            Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
        }
    }
}
