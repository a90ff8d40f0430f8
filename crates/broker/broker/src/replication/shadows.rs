//! Shadow topics, as far as they need the metadata store or other brokers.

use std::collections::BTreeMap;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use topics::{SHADOW_SOURCE, TopicRequest};

use crate::serving::{Broker, Creation};

/// Parses the value of the property that makes `shadow` a shadow topic.
///
/// # Errors
/// `PreconditionFailed` unless both are persistent topics and differ.
pub fn parse_shadow_source(shadow: &TopicName, source: &str) -> Result<TopicName, BrokerError> {
    let parsed = TopicName::parse(source).ok();
    let is_valid = |parsed: &TopicName| {
        parsed.as_str() == source && parsed.is_persistent() && shadow.is_persistent() && parsed != shadow
    };
    parsed.filter(is_valid).ok_or_else(|| {
        let message = format!(
            "{SHADOW_SOURCE} must be the full name of another persistent topic, and only a persistent topic can have it"
        );
        BrokerError::new(BrokerErrorKind::PreconditionFailed, message)
    })
}

impl Broker {
    /// Creates a non-partitioned topic whose `properties` name a source. It fails like [`Self::create_topic`].
    ///
    /// The topic must never be open as an ordinary one. Its cursors would get positions in a ledger that is newer than
    /// the source's, and the shadow would take everything before those for announced.
    pub async fn create_shadow_topic(
        &self,
        topic: &TopicName,
        properties: BTreeMap<String, String>,
    ) -> Result<(), BrokerError> {
        self.namespace_for_new_topic(topic).await?;
        self.check_topic_name_unused(topic).await?;
        // Without the node, opening fails with the reason why the topic may not be created.
        let may_create = self.grant(topic, Creation::Always).await?.create;
        if may_create && !self.inner().tenancy.create_stored(topic, properties).await? {
            return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, "This topic already exists"));
        }
        self.ask_topic(topic, Creation::Never, |reply| TopicRequest::Touch { reply }).await
    }

    /// Fails, with a reason for the statistics, unless `shadow` exists and names `source`. This comes before the
    /// producer, whose request alone could create a topic or register a schema.
    pub(super) async fn check_is_shadow(&self, shadow: &TopicName, source: &TopicName) -> Result<(), String> {
        let stored = self.inner().tenancy.stored_info(shadow).await.map_err(|error| error.message)?;
        if stored
            .is_some_and(|stored| stored.properties.get(SHADOW_SOURCE).is_some_and(|named| named == source.as_str()))
        {
            return Ok(());
        }
        Err(format!("{shadow} is not a shadow of {source}: create it with `topics create-shadow-topic`"))
    }

    /// Returns the source of a shadow topic or of one of its partitions, or `None` for any other topic.
    pub(crate) async fn shadow_source(&self, topic: &TopicName) -> Result<Option<TopicName>, BrokerError> {
        if !topic.is_persistent() {
            return Ok(None);
        }
        let named = match self.partitioned_metadata(&topic.partitioned_topic()).await? {
            Some(partitioned) => partitioned.properties.and_then(|mut properties| properties.remove(SHADOW_SOURCE)),
            None => {
                let (store, name) = (&*self.inner().storage.metadata, topic.managed_ledger_name());
                let stored = managed_ledger::stored_shadow_source(store, &name).await;
                stored.map_err(|error| tenancy::metadata_error(&name, error))?
            }
        };
        Ok(named.and_then(|source| TopicName::parse(&source).ok()))
    }

    /// Returns the topic whose schemas describe the messages of `topic`, if that is a shadow which its source lists.
    pub(crate) async fn lender_of_schemas(&self, topic: &TopicName) -> Result<Option<TopicName>, BrokerError> {
        let Some(source) = self.shadow_source(topic).await? else { return Ok(None) };
        let (listed, shadow) = (self.effective_policies(&source).await, topic.partitioned_topic());
        let is_listed = listed.is_ok_and(|policies| policies.shadow_topics.iter().any(|one| one == shadow.as_str()));
        Ok(is_listed.then_some(source))
    }

    /// Opens a source on whichever broker owns it, if it has a replicator to `shadow`.
    pub(super) async fn open_shadow_source(self, source: TopicName, shadow: TopicName) {
        let open = async {
            let cursors = self.inner().tenancy.stored_info(&source).await?.and_then(|stored| stored.cursors);
            if cursors.is_some_and(|cursors| cursors.contains_key(&replication::cursor_name(shadow.as_str()))) {
                self.subscriptions(&source).await?;
            }
            Ok::<(), BrokerError>(())
        };
        if let Err(error) = open.await {
            tracing::debug!(%source, %shadow, %error, "cannot open the source of a shadow topic, trying again");
        }
    }
}
