//! Finds a topic's controller: as in Pulsar, the broker that holds an ephemeral node below the layout.
//!
//! No guarantee depends on there being only one. So the node of a broker that has lost its registration is replaced
//! without waiting for its session to expire.

use std::sync::Arc;

use broker_types::BrokerError;
use load_balancer::LoadReport;
use metadata::{CreateMode, Expected};
use pulsar_proto::TopicName;
use serde_json::json;
use tenancy::{Probe, Prober as _, metadata_error};

use super::ScalableTopics;
use super::layouts::{metadata_path, not_found};
use crate::liveness::addresses;
use crate::owners::not_ready;
use crate::probing::TcpProber;
use crate::registration::REGISTRATIONS;

/// The number of reads of the node after which a request gives up.
const MAX_ATTEMPTS: usize = 8;

impl ScalableTopics {
    /// Whether the controller of a scalable topic is one of Pulsar's brokers. Without a controller, this broker becomes it.
    pub async fn has_java_controller(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        Ok(!topic.is_classic() && self.elect(topic).await?.is_some_and(|other| !other.is_hulse()))
    }

    /// Returns the registration of the controller, or `None` if it runs on this broker now.
    pub(crate) async fn elect(&self, topic: &TopicName) -> Result<Option<LoadReport>, BrokerError> {
        let topic = &topic.scalable_topic().ok_or_else(|| not_found(topic))?;
        let (store, path, own_id) = (&self.storage.metadata, controller_path(topic), &self.config.broker_id);
        let failed = |error| metadata_error(&path, error);
        self.check_enabled()?;
        for _ in 0..MAX_ATTEMPTS {
            let written = match store.get_from_view(&path).await.map_err(failed)? {
                _ if self.router.has_stopped() => return Err(BrokerError::stopping()),
                Some(node) if node.stat.mine => {
                    self.host.start_controller(topic)?;
                    return Ok(None);
                }
                Some(node) => {
                    let id: String = serde_json::from_slice(&node.value).unwrap_or_default();
                    let registration = store.get_from_view(&format!("{REGISTRATIONS}/{id}")).await.map_err(failed)?;
                    if let Some(registration) = registration.filter(|_| id != *own_id) {
                        let unreadable = |error| not_ready(format!("cannot parse the registration of {id}: {error}"));
                        return LoadReport::decode(&registration.value).map(Some).map_err(unreadable);
                    }
                    store.delete(&path, Expected::Version(node.stat.version)).await
                }
                None => {
                    self.live_layout(topic).await?;
                    store.create(&path, json!(own_id).to_string().into(), CreateMode::Ephemeral).await.map(drop)
                }
            };
            match written {
                Err(error) if !error.is_bad_version() && !error.is_not_found() => return Err(failed(error)),
                // The next read shows who has won.
                Ok(()) | Err(_) => {}
            }
        }
        Err(not_ready(format!("the controller of {topic} is changing")))
    }

    /// Deletes the node if the controller's ports refuse connections. Producers cannot wait until it is unregistered.
    pub(super) async fn depose_if_ended(&self, topic: &TopicName) {
        let Ok(Some(other)) = self.elect(topic).await else { return };
        if TcpProber::default().probe(&addresses(&other)).await == Probe::Refused {
            // After a failure the caller comes again.
            let _ = self.storage.metadata.delete(&controller_path(topic), Expected::Any).await;
        }
    }

    /// Waits until this broker no longer holds the node.
    pub(super) async fn until_deposed(self: Arc<Self>, topic: TopicName) -> BrokerError {
        let (store, path) = (&self.storage.metadata, controller_path(&topic));
        let mut events = store.watch(&path);
        // A read that fails proves nothing, and a new session brings an event.
        while store.get(&path).await.ok().is_none_or(|node| node.is_some_and(|node| node.stat.mine))
            && events.next().await.is_some()
        {}
        not_ready(format!("this broker is no longer the controller of {topic}"))
    }
}

fn controller_path(topic: &TopicName) -> String {
    format!("{}/controller", metadata_path(topic))
}
