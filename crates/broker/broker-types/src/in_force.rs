//! The policies in force for the topics of one namespace, as all who serve them see it.

use std::sync::Arc;

use parking_lot::RwLock;
use policies::avro::Schema;
use policies::events::{EventError, TopicPoliciesTable};
use policies::{Effective, Scope, TopicPolicies};
use pulsar_proto::TopicName;

use crate::limits::SharedLimits;
use crate::system_topics::is_system;

/// Whoever asks gets the newest. Only asked when a topic opens or its policies change.
pub struct InForce {
    state: RwLock<State>,
}

struct State {
    /// Shared by all topics that have no policies of their own.
    of_namespace: Arc<Effective>,
    of_system_topics: Arc<Effective>,
    own: TopicPoliciesTable,
    /// Of the resource group that the namespace is in.
    group: SharedLimits,
}

impl InForce {
    /// Nothing is known of policies of single topics yet.
    pub fn new(of_namespace: Effective, group: SharedLimits) -> Self {
        let of_system_topics = Arc::new(of_namespace.of_system_topic());
        let (of_namespace, own) = (Arc::new(of_namespace), TopicPoliciesTable::default());
        let state = State { of_namespace, of_system_topics, own, group };
        Self { state: RwLock::new(state) }
    }

    /// For a topic or one of its partitions.
    pub fn of(&self, topic: &TopicName) -> Arc<Effective> {
        let state = self.state.read();
        if is_system(topic) {
            return state.of_system_topics.clone();
        }
        match state.own.in_force(topic) {
            Some(own) => Arc::new(state.of_namespace.of_topic(own)),
            None => state.of_namespace.clone(),
        }
    }

    /// What has been set for the topic itself.
    pub fn own(&self, topic: &TopicName, scope: Scope) -> Option<Arc<TopicPolicies>> {
        self.state.read().own.get(topic, scope).cloned()
    }

    /// What all topics share with those of the same resource group.
    pub fn group(&self) -> SharedLimits {
        self.state.read().group.clone()
    }

    /// The namespace has other policies now.
    pub fn set_namespace(&self, of_namespace: Effective, group: SharedLimits) {
        let mut state = self.state.write();
        state.group = group;
        state.of_system_topics = Arc::new(of_namespace.of_system_topic());
        state.of_namespace = Arc::new(of_namespace);
    }

    /// All policies of topics have been read anew. Whether there are any, or were before.
    pub fn set_topics(&self, own: TopicPoliciesTable) -> bool {
        let has_some = own.topics().next().is_some();
        let old = std::mem::replace(&mut self.state.write().own, own);
        has_some || old.topics().next().is_some()
    }

    /// One more event about a topic; see [`TopicPoliciesTable::apply`].
    ///
    /// # Errors
    /// It cannot be read, and has changed nothing.
    pub fn apply(&self, key: &str, value: Option<&[u8]>, schema: &Schema) -> Result<Option<TopicName>, EventError> {
        self.state.write().own.apply(key, value, schema)
    }
}
