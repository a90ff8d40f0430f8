//! Asks the REST API what Pulsar's protocol does not tell: the caller's home, the rules of a topic, and its offsets.
//!
//! Both commands also work without it. They then say so once.

use std::pin::Pin;

use client::ClientConf;
use pulsar_proto::{NamespaceName, TopicName};
use serde_json::Value;

use crate::terminal::print_error;

/// Creates the HTTP client for the `webServiceUrl` of a configuration. `admin-cli` has the implementation.
pub type ConnectRest = fn(&ClientConf) -> Result<Box<dyn RestApi>, RestError>;

/// The result of a request to the REST API.
pub type RestAnswer<'a, T> = Pin<Box<dyn Future<Output = Result<T, RestError>> + 'a>>;

/// The requests that `hulse tail` and `hulse publish` send to the REST API. They change nothing.
pub trait RestApi {
    /// Returns the JSON at a path, or `None` if the server answers "not found".
    fn get(&mut self, path: String) -> RestAnswer<'_, Option<Value>>;
    /// Returns the namespace of the caller's short names, unless that is `public/default`.
    fn home(&mut self) -> RestAnswer<'_, Option<NamespaceName>>;
}

/// A request to the REST API has failed.
#[derive(Debug)]
pub struct RestError {
    pub reason: String,
    /// Whether the same request may succeed in a moment.
    pub is_transient: bool,
}

/// The REST API, for as long as it answers.
pub(super) struct Rest {
    api: Option<Box<dyn RestApi>>,
    /// What the command cannot do without it, as the end of a sentence.
    consequence: &'static str,
}

/// How a topic keeps its messages. What the server does not tell is `None`.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pub(super) is_kafka: Option<bool>,
    /// Whether Kafka's compaction moves the older records into a compacted ledger.
    pub(super) is_compacted: bool,
    /// Whether messages stay without a subscription.
    pub(super) retains: Option<bool>,
}

impl Rest {
    /// `api` is `None` if the HTTP address of the cluster is not known.
    pub(super) fn new(api: Option<Result<Box<dyn RestApi>, RestError>>, consequence: &'static str) -> Rest {
        let mut rest = Rest { api: None, consequence };
        match api {
            Some(Ok(api)) => rest.api = Some(api),
            Some(Err(error)) => rest.give_up(&error),
            None => print_error(&format!("note: without --admin-url or the webServiceUrl of a context, {consequence}")),
        }
        rest
    }

    pub(super) async fn home(&mut self) -> Option<NamespaceName> {
        let answer = self.api.as_mut()?.home().await;
        answer.unwrap_or_else(|error| {
            self.give_up(&error);
            None
        })
    }

    pub(super) async fn rules(&mut self, topic: &TopicName) -> Rules {
        if !topic.is_persistent() {
            return Rules { is_kafka: Some(false), ..Rules::default() };
        }
        let answer = self.get(topic, "logRules").await.unwrap_or_default();
        Rules {
            is_kafka: answer["kafka"].as_bool(),
            is_compacted: answer["compacted"] == true,
            retains: answer["retains"].as_bool(),
        }
    }

    /// Returns whether a partitioned topic has the id that it gets when a Kafka client first sees it.
    pub(super) async fn has_kafka_id(&mut self, topic: &TopicName) -> bool {
        self.get(topic, "properties").await.is_some_and(|properties| properties["kafkaTopicUUID"].is_string())
    }

    /// Returns whether a durable subscription or a replicator keeps the new messages of a topic.
    pub(super) async fn has_durable_reader(&mut self, topic: &TopicName, is_partitioned: bool) -> Option<bool> {
        let route = if is_partitioned { "partitioned-stats?perPartition=false&" } else { "stats?" };
        let stats = self.get(topic, &format!("{route}excludePublishers=true&excludeConsumers=true")).await?;
        let is_durable = stats["subscriptions"].as_object()?.values().any(|one| one["durable"] != false);
        Some(is_durable || stats["replication"].as_object().is_some_and(|clusters| !clusters.is_empty()))
    }

    /// Returns the JSON of a route below a topic, or `None` if there is no such route or topic, or no REST API.
    pub(super) async fn try_get(&mut self, topic: &TopicName, route: &str) -> Result<Option<Value>, RestError> {
        let Some(api) = &mut self.api else { return Ok(None) };
        let root = if topic.cluster().is_some() { "/admin" } else { "/admin/v2" };
        api.get(format!("{root}/{}/{route}", topic.rest_path())).await
    }

    pub(super) fn is_available(&self) -> bool {
        self.api.is_some()
    }

    /// Sends no further request, and says so.
    pub(super) fn give_up(&mut self, error: &RestError) {
        self.api = None;
        print_error(&format!("warning: cannot ask the REST API: {}\nWithout it, {}.", error.reason, self.consequence));
    }

    async fn get(&mut self, topic: &TopicName, route: &str) -> Option<Value> {
        self.try_get(topic, route).await.unwrap_or_else(|error| {
            self.give_up(&error);
            None
        })
    }
}
