//! Subscriptions over the REST API, where a scalable topic has other routes than its plain name suggests.

use function_model::proto::SubscriptionPosition;
use http_client::{Method, StatusCode, escaped};
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::encode_form;
use serde_json::{Map, Value, json};

use crate::Worker;
use crate::http::{Body, topic_path};
use crate::refusal::Refusal;

impl Worker {
    /// Returns `None` if the topic does not exist.
    pub(crate) async fn subscriptions(&self, topic: &TopicName) -> Result<Option<Vec<String>>, Refusal> {
        match self.scalable_subscriptions(topic).await? {
            Some(all) => Ok(Some(all.keys().cloned().collect())),
            None => self.find(&topic_path(topic, "/subscriptions")).await,
        }
    }

    /// Creates a subscription, unless it exists.
    pub(crate) async fn create_subscription(
        &self,
        topic: &TopicName,
        name: &str,
        position: SubscriptionPosition,
    ) -> Result<(), Refusal> {
        let (query, start) = match position {
            SubscriptionPosition::Earliest => ("", Body::json(json!({"ledgerId": -1, "entryId": -1}))),
            SubscriptionPosition::Latest => ("&latest=true", Body::default()),
        };
        match self.scalable_subscriptions(topic).await? {
            Some(all) if all.contains_key(name) => Ok(()),
            Some(_) => {
                let path = scalable_path(topic, &format!("/subscriptions/{}?type=QUEUE{query}", escaped(name)));
                self.create(&path, Body::default()).await
            }
            None => self.create(&classic_path(topic, name), start).await,
        }
    }

    /// Fails with status 412 while the subscription has consumers.
    pub(crate) async fn delete_subscription(&self, topic: &TopicName, name: &str) -> Result<(), Refusal> {
        let path = match self.scalable_subscriptions(topic).await? {
            // This route would disconnect them.
            Some(all) if all.get(name).is_some_and(|one| one["consumers"].get(0).is_some()) => {
                return Err(Refusal::new(
                    StatusCode::PRECONDITION_FAILED,
                    "Subscription has active connected consumers",
                ));
            }
            Some(_) => scalable_path(topic, &format!("/subscriptions/{}", escaped(name))),
            None => classic_path(topic, name),
        };
        self.admin(Method::DELETE, &path, Body::default()).await.map(drop)
    }

    /// Returns the statistics of the subscriptions by name, or `None` unless the topic is scalable.
    pub(crate) async fn scalable_subscriptions(
        &self,
        topic: &TopicName,
    ) -> Result<Option<Map<String, Value>>, Refusal> {
        if topic.is_partition() || topic.scalable_topic().is_none() {
            return Ok(None);
        }
        match self.admin_get::<Value>(&scalable_path(topic, "/stats")).await {
            Ok(stats) => Ok(stats["subscriptions"].as_object().cloned()),
            // Older brokers lack the route.
            Err(refusal) if refusal.status.is_client_error() => Ok(None),
            Err(refusal) => Err(refusal),
        }
    }
}

fn scalable_path(topic: &TopicName, rest: &str) -> String {
    topic_path(topic, rest).replacen("/persistent/", "/scalable/", 1)
}

/// Only the classic routes decode the name twice.
fn classic_path(topic: &TopicName, subscription: &str) -> String {
    topic_path(topic, &format!("/subscription/{}", escaped(&encode_form(subscription))))
}
