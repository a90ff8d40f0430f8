//! Topic lookup: finds a topic's owner and partition count, and lists the topics of a namespace.

use pulsar_proto::proto::command_get_topics_of_namespace::Mode;
use pulsar_proto::proto::command_lookup_topic_response::LookupType;
use pulsar_proto::proto::command_partitioned_topic_metadata_response::LookupType as Metadata;
use pulsar_proto::proto::{
    CommandGetTopicsOfNamespace, CommandLookupTopic, CommandLookupTopicResponse, CommandPartitionedTopicMetadata,
    ServerError,
};
use pulsar_proto::{Command, Domain};

use crate::address::ServiceUrl;
use crate::client::Client;
use crate::connection::{Connection, Target};
use crate::error::RequestError;

/// The next action after a lookup response.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LookupStep {
    /// Connect to the topic's owner.
    Connect(Target),
    /// Repeat the lookup at another broker.
    Redirect {
        target: Target,
        authoritative: bool,
    },
    Refused,
}

/// Interprets a lookup response from the broker `asked`. If `is_tls` is set, only TLS addresses are accepted, so a TLS
/// client never falls back to plaintext.
fn next_step(answer: &CommandLookupTopicResponse, asked: &Target, is_tls: bool) -> LookupStep {
    let url = if is_tls { &answer.broker_service_url_tls } else { &answer.broker_service_url };
    let address = url.as_deref().and_then(|url| url.parse::<ServiceUrl>().ok()).filter(|url| url.is_tls() == is_tls);
    let address = address.and_then(|url| url.hosts().first().cloned());
    match (answer.response(), address) {
        // Connect through the address that was asked: a proxy forwards to the broker, and a standalone server is the
        // broker itself.
        (LookupType::Connect, Some(broker)) if answer.proxy_through_service_url() && broker != asked.physical => {
            LookupStep::Connect(Target { physical: asked.physical.clone(), behind_proxy: Some(broker) })
        }
        (LookupType::Connect, _) if answer.proxy_through_service_url() => LookupStep::Connect(asked.clone()),
        (LookupType::Connect, Some(broker)) => LookupStep::Connect(Target::direct(&broker)),
        (LookupType::Redirect, Some(broker)) => {
            LookupStep::Redirect { target: Target::direct(&broker), authoritative: answer.authoritative() }
        }
        // An unusable address is treated like a missing one.
        (LookupType::Failed, _) | (LookupType::Connect | LookupType::Redirect, None) => LookupStep::Refused,
    }
}

/// The maximum number of lookup redirects, as in Pulsar's clients.
const MAX_REDIRECTS: u32 = 20;

impl Client {
    /// Returns a connection to the broker that owns `topic`, which is a partition or a non-partitioned topic.
    pub(crate) async fn owner(&self, topic: &str) -> Result<Connection, RequestError> {
        self.ask_any_broker(|asked, connection| self.follow_lookup(topic, asked, connection)).await
    }

    async fn follow_lookup(
        &self,
        topic: &str,
        mut asked: Target,
        mut connection: Connection,
    ) -> Result<Connection, RequestError> {
        let mut authoritative = false;
        for _ in 0..=MAX_REDIRECTS {
            let answer = connection
                .request(|request_id| CommandLookupTopic {
                    topic: topic.to_owned(),
                    request_id,
                    authoritative: Some(authoritative),
                    advertised_listener_name: self.listener().map(str::to_owned),
                    ..Default::default()
                })
                .await?;
            let Command::LookupTopicResponse(answer) = answer else { return Err(connection.unexpected()) };
            match next_step(&answer, &asked, self.is_tls()) {
                LookupStep::Connect(target) => return Ok(self.connection(&target).await?),
                LookupStep::Redirect { target, authoritative: is_authoritative } => {
                    connection = self.lookup_connection(&target).await?;
                    (asked, authoritative) = (target, is_authoritative);
                }
                LookupStep::Refused => {
                    return Err(RequestError::Refused { code: answer.error(), message: answer.message().to_owned() });
                }
            }
        }
        Err(RequestError::Redirects { redirects: MAX_REDIRECTS })
    }

    /// Returns the number of partitions of `topic`, or 0 if it is not partitioned. Depending on the server's settings,
    /// this may create the topic.
    pub(crate) async fn partitions(&self, topic: &str) -> Result<u32, RequestError> {
        self.ask_partitions(CommandPartitionedTopicMetadata { topic: topic.to_owned(), ..Default::default() }).await
    }

    /// Returns the number of partitions of `topic`, 0 if it is not partitioned, or `None` if it does not exist. It is
    /// not created.
    ///
    /// # Errors
    /// [`RequestError`] if the request fails.
    pub async fn existing_partitions(&self, topic: &str) -> Result<Option<u32>, RequestError> {
        let (topic, metadata_auto_creation_enabled) = (topic.to_owned(), Some(false));
        let request = CommandPartitionedTopicMetadata { topic, metadata_auto_creation_enabled, ..Default::default() };
        match self.ask_partitions(request).await {
            Err(RequestError::Refused { code: ServerError::TopicNotFound, .. }) => Ok(None),
            answer => answer.map(Some),
        }
    }

    async fn ask_partitions(&self, request: CommandPartitionedTopicMetadata) -> Result<u32, RequestError> {
        let ask = |request_id| CommandPartitionedTopicMetadata { request_id, ..request };
        self.ask_any_broker(|_, connection| async move {
            match connection.request(ask).await? {
                Command::PartitionMetadataResponse(answer) if answer.response() == Metadata::Success => {
                    Ok(answer.partitions())
                }
                Command::PartitionMetadataResponse(answer) => {
                    Err(RequestError::Refused { code: answer.error(), message: answer.message().to_owned() })
                }
                _ => Err(connection.unexpected()),
            }
        })
        .await
    }

    /// Lists the topics of a namespace, with each partition listed separately.
    pub(crate) async fn topics(&self, namespace: &str, domain: Domain) -> Result<Vec<String>, RequestError> {
        let mode = if domain == Domain::Persistent { Mode::Persistent } else { Mode::NonPersistent };
        let ask = |request_id| CommandGetTopicsOfNamespace {
            request_id,
            namespace: namespace.to_owned(),
            mode: Some(mode as i32),
            ..Default::default()
        };
        self.ask_any_broker(|_, connection| async move {
            match connection.request(ask).await? {
                Command::GetTopicsOfNamespaceResponse(answer) => Ok(answer.topics),
                _ => Err(connection.unexpected()),
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::proto::CommandLookupTopicResponse;
    use pulsar_proto::proto::command_lookup_topic_response::LookupType::{self, Connect, Failed, Redirect};

    use super::{LookupStep, Target, next_step};

    #[test]
    fn lookup_responses_map_to_steps() {
        let check = |response: LookupType, url: &str, authoritative, proxy, expected: LookupStep| {
            let answer = CommandLookupTopicResponse {
                broker_service_url: Some(url.to_owned()),
                response: Some(response as i32),
                authoritative: Some(authoritative),
                proxy_through_service_url: Some(proxy),
                ..Default::default()
            };
            assert_eq!(next_step(&answer, &Target::direct("p:1"), false), expected, "{answer:?}");
        };
        let b = Target::direct("b:2");
        let behind = Target { physical: "p:1".to_owned(), behind_proxy: Some("b:2".to_owned()) };
        check(Connect, "pulsar://b:2", true, false, LookupStep::Connect(b.clone()));
        check(Connect, "pulsar://b:2", true, true, LookupStep::Connect(behind));
        check(Connect, "pulsar://p:1", true, true, LookupStep::Connect(Target::direct("p:1")));
        check(Redirect, "pulsar://b:2", false, false, LookupStep::Redirect { target: b.clone(), authoritative: false });
        check(Redirect, "pulsar://b:2", true, false, LookupStep::Redirect { target: b, authoritative: true });
        check(Failed, "pulsar://b:2", false, false, LookupStep::Refused);
        check(Redirect, "pulsar+ssl://b:2", false, false, LookupStep::Refused);
    }

    #[test]
    fn a_tls_client_never_falls_back_to_plaintext() {
        for (clear, tls, expected) in [
            (Some("pulsar://b:2"), Some("pulsar+ssl://b:3"), LookupStep::Connect(Target::direct("b:3"))),
            (Some("pulsar://b:2"), None, LookupStep::Refused),
            (None, Some("pulsar://b:2"), LookupStep::Refused),
        ] {
            let answer = CommandLookupTopicResponse {
                broker_service_url: clear.map(str::to_owned),
                broker_service_url_tls: tls.map(str::to_owned),
                response: Some(Connect as i32),
                ..Default::default()
            };
            assert_eq!(next_step(&answer, &Target::direct("p:1"), true), expected, "{answer:?}");
        }
    }
}
