//! Keeps a topic that somebody has configured from being deleted by the default rule for inactive topics.

use broker_types::BrokerError;
use policies::Scope;
use pulsar_proto::TopicName;

use crate::catalog::Creation;
use crate::permission_checks::has_grants;
use crate::serving::Broker;

/// Returns why an inactive topic stays, or `None` if it has nothing that its clients would not create again, or if
/// somebody has asked for such deletions. A partition has the configuration of its topic.
pub(super) async fn protection(
    broker: &Broker,
    topic: &TopicName,
    has_properties: bool,
) -> Result<Option<&'static str>, BrokerError> {
    let (inner, whole) = (broker.inner(), topic.partitioned_topic());
    if inner.settings.current().deletes_configured_topics {
        return Ok(None);
    }
    let grant = inner.router.grant(topic, Creation::Never).await?;
    if grant.policies.for_topic(topic).is_in_doubt {
        return Ok(Some("its policies are in doubt"));
    }
    let own = [Scope::Local, Scope::Global].map(|scope| grant.policies.topic_policies(topic, scope));
    if grant.namespace.policies.inactive_topic_policies.is_some()
        || own.iter().flatten().any(|policies| policies.inactive_topic_policies.is_some())
    {
        return Ok(None);
    }
    let is_created_on_use = topic.is_partition() || inner.catalog.auto_creation(&grant.namespace).0;
    let known = [
        (own.iter().any(Option::is_some), "it has policies"),
        (has_grants(&grant.namespace, &whole), "it has grants"),
        (has_properties, "it has properties"),
        (!is_created_on_use, "its clients could not create it again"),
    ];
    if let Some((_, because)) = known.into_iter().find(|(holds, _)| *holds) {
        return Ok(Some(because));
    }
    Ok(inner.topic_schemas.is_uploaded(&whole).await?.then_some("it has an uploaded schema"))
}
