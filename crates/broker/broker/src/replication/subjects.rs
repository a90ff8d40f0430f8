//! Sends the subjects of the schema registry to another cluster, ahead of the records that name their ids.
//!
//! A link does so before its first message, and after each change of its namespace's index. It fails while an id of its
//! topic is another schema's there, because consumers would decode the records wrongly.

use std::sync::{Arc, Weak};
use std::time::Duration;

use client::RawProducer;
use http_client::{Method, StatusCode};
use metadata::Watch;
use parking_lot::Mutex;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::clock::since_start;
use runtime::{HashMap, HashSet};
use schemas::subjects::{Index, Offer};
use serde_json::Value;

use super::Replication;
use super::remote::Remote;

/// So many fit into one request of the registry.
const OFFERS_AT_ONCE: usize = 400;

/// The error code with which the registry refuses a role.
const FORBIDDEN: u64 = 40301;

/// What the open links know, by cluster and namespace. It is forgotten with the last of them, because the other cluster
/// may then be restored or replaced.
#[derive(Default)]
pub(super) struct SentSubjects(Mutex<HashMap<(String, NamespaceName), Weak<SharedSent>>>);

/// What one link needs to send the subjects of its topic.
pub(super) struct SubjectSender {
    pub(super) changes: Watch,
    sent: Arc<SharedSent>,
}

/// It stays locked while a link sends, so that the others do not send the same.
type SharedSent = tokio::sync::Mutex<Sent>;

#[derive(Default)]
struct Sent {
    index: Arc<Index>,
    /// When the read of `index` began.
    read_at: Duration,
    /// The versions of `index` that the other cluster has.
    accepted: HashSet<Offer>,
    /// Whether those that name no topic have been sent.
    has_common: bool,
    has_warned: bool,
}

impl Replication {
    /// Returns `None` for a topic that has no subjects to send.
    pub(super) fn subject_sender(&self, cluster: &str, topic: &TopicName) -> Option<SubjectSender> {
        if replication::shadow::is_shadow(cluster) || !topic.is_persistent() || broker_types::is_system(topic) {
            return None;
        }
        let (key, mut all) = ((cluster.to_owned(), topic.namespace()), self.sent_subjects.0.lock());
        let sent = all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let sent = Arc::default();
            all.retain(|_, sent| sent.strong_count() > 0);
            all.insert(key, Arc::downgrade(&sent));
            sent
        });
        Some(SubjectSender { changes: self.topic_schemas.subjects().watch(&topic.namespace()), sent })
    }

    /// On success the cluster has each version that was registered before the call, unless it takes none at all.
    pub(super) async fn send_subjects(
        &self,
        sender: &mut SubjectSender,
        (cluster, topic): (&str, &TopicName),
        producer: &RawProducer,
    ) -> Result<(), String> {
        while sender.changes.try_next().is_some() {}
        let (namespace, called_at) = (topic.namespace(), since_start());
        let mut sent = sender.sent.lock().await;
        // All links of the namespace learn of a change at once, and share one read.
        if sent.read_at <= called_at {
            let began = since_start();
            let index = self.topic_schemas.subjects().latest_index(&namespace).await;
            sent.update(index.map_err(|error| format!("cannot read the subjects of {namespace}: {error}"))?, began);
        }
        let mut offers = sent.index.offers_of(topic);
        if !sent.has_common {
            offers.extend(sent.index.common_offers());
        }
        offers.retain(|offer| !sent.accepted.contains(offer));
        for offers in offers.chunks(OFFERS_AT_ONCE) {
            let remote = self.remote_cluster(cluster, topic).await?;
            let answer = remote.offer_subjects(&namespace, offers).await?;
            let Some(missing) = answer.as_array() else {
                if answer["error_code"] == FORBIDDEN && !std::mem::replace(&mut sent.has_warned, true) {
                    tracing::warn!(%namespace, cluster, "cannot replicate the subjects of the schema registry, so consumers there cannot decode their records; make the replicator's role an admin of the tenant");
                }
                return Ok(());
            };
            let missing = HashSet::from_iter(missing.iter().filter_map(Value::as_u64));
            for (offer, at) in offers.iter().zip(0u64..) {
                if !missing.contains(&at) || self.send_version(&remote, &sent, offer, topic, producer).await? {
                    sent.accepted.insert(offer.clone());
                }
            }
        }
        sent.has_common = true;
        Ok(())
    }

    /// Returns false for a soft-deleted version that the cluster cannot take. Deleting is the way out of a conflict.
    async fn send_version(
        &self,
        remote: &Remote,
        sent: &Sent,
        offer: &Offer,
        topic: &TopicName,
        producer: &RawProducer,
    ) -> Result<bool, String> {
        let (subjects, namespace, Offer { subject, id, .. }) =
            (self.topic_schemas.subjects(), topic.namespace(), offer);
        let unreadable = |error| format!("cannot read the id {id} of subject `{subject}`: {error}");
        let replica = subjects.replica(&namespace, &sent.index, offer).await.map_err(unreadable)?;
        let conflict = |Offer { subject, id, .. }: &Offer| match replica.is_deleted {
            true => Ok(false),
            false => Err(format!(
                "the id {id} of subject `{subject}` belongs to another schema there: delete its versions in both \
                 clusters, and register the schemas again"
            )),
        };
        if let Some(refused) = sent.index.references_of(*id).iter().find(|to| !sent.accepted.contains(*to)) {
            return conflict(refused);
        }
        for schema in subjects.originals(topic, &replica).await.map_err(unreadable)? {
            // The first message with this schema meets the same refusal, and reports it.
            drop(producer.register_schema(schema.into()).await);
        }
        let body = serde_json::to_string(&replica).map_err(|error| error.to_string())?;
        let answer = remote.call(Method::POST, &format!("/schema-registry/{namespace}/replicas"), body, &[]).await;
        let answer = answer.map_err(|why| format!("cannot copy the id {id} of subject `{subject}`: {why}"))?;
        if answer["isStored"] == true { Ok(true) } else { conflict(offer) }
    }
}

impl Sent {
    fn update(&mut self, index: Arc<Index>, read_at: Duration) {
        self.read_at = read_at;
        if !Arc::ptr_eq(&self.index, &index) {
            self.accepted.retain(|offer| index.has(offer));
            self.has_common = false;
            self.index = index;
        }
    }
}

impl Remote {
    /// Returns the list of the offers' places that the cluster lacks, or else why it takes no subjects.
    async fn offer_subjects(&self, namespace: &NamespaceName, offers: &[Offer]) -> Result<Value, String> {
        if !self.has_admin_url() {
            return Ok(Value::Null);
        }
        // Messages are still replicated to a cluster that lacks the endpoint, or lets this one only produce.
        let refused =
            [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN];
        let body = serde_json::to_string(offers).map_err(|error| error.to_string())?;
        let path = format!("/schema-registry/{namespace}/replicas/missing");
        let answer = self.call(Method::POST, &path, body, &refused).await;
        answer.map_err(|why| format!("cannot compare the subjects of {namespace}: {why}"))
    }
}
