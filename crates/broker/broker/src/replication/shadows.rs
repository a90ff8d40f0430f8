//! Shadow topics, as far as they need the metadata store or other brokers.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use topics::SHADOW_SOURCE;

use super::Replication;

/// Parses the value of the property that makes `shadow` a shadow topic.
///
/// # Errors
/// `PreconditionFailed` unless both are persistent topics and differ.
pub fn parse_shadow_source(shadow: &TopicName, source: &str) -> Result<TopicName, BrokerError> {
    let parsed = TopicName::parse(source).ok();
    let is_valid = |parsed: &TopicName| {
        parsed.as_str() == source
            && parsed.is_persistent()
            && parsed.is_classic()
            && shadow.is_persistent()
            && parsed != shadow
    };
    parsed.filter(is_valid).ok_or_else(|| {
        let message = format!(
            "{SHADOW_SOURCE} must be the full name of another persistent topic, and only a persistent topic can have it"
        );
        BrokerError::new(BrokerErrorKind::PreconditionFailed, message)
    })
}

impl Replication {
    /// Fails, with a reason for the statistics, unless `shadow` exists and names `source`. This comes before the
    /// producer, whose request alone could create a topic or register a schema.
    pub(super) async fn check_is_shadow(&self, shadow: &TopicName, source: &TopicName) -> Result<(), String> {
        let stored = self.tenancy.stored_info(shadow).await.map_err(|error| error.message)?;
        if stored
            .is_some_and(|stored| stored.properties.get(SHADOW_SOURCE).is_some_and(|named| named == source.as_str()))
        {
            return Ok(());
        }
        Err(format!("{shadow} is not a shadow of {source}: create it with `topics create-shadow-topic`"))
    }

    /// Opens a source on whichever broker owns it, if it has a replicator to `shadow`.
    pub(super) async fn open_shadow_source(self: Arc<Self>, source: TopicName, shadow: TopicName) {
        let open = async {
            let cursors = self.tenancy.stored_info(&source).await?.and_then(|stored| stored.cursors);
            if cursors.is_some_and(|cursors| cursors.contains_key(&replication::cursor_name(shadow.as_str()))) {
                self.router.subscriptions(&source).await?;
            }
            Ok::<(), BrokerError>(())
        };
        if let Err(error) = open.await {
            tracing::debug!(%source, %shadow, %error, "cannot open the source of a shadow topic, trying again");
        }
    }
}
