//! Who owns a topic, how many partitions it has, which topics there are.

use pulsar_proto::Command;
use pulsar_proto::proto::command_get_topics_of_namespace::Mode;
use pulsar_proto::proto::command_lookup_topic_response::LookupType;
use pulsar_proto::proto::command_partitioned_topic_metadata_response::LookupType as Metadata;
use pulsar_proto::proto::{
    CommandGetTopicsOfNamespace, CommandLookupTopic, CommandLookupTopicResponse, CommandPartitionedTopicMetadata,
};

use crate::address::ServiceUrl;
use crate::client::Client;
use crate::connection::{Connection, Target};
use crate::error::RequestError;

/// What an answer to a lookup means.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// The owner.
    Connect(Target),
    /// Somebody who knows better.
    Ask {
        target: Target,
        authoritative: bool,
    },
    Refused,
}

/// `asked`: where the answer came from. `is_tls`: how brokers are spoken to; who has begun with TLS never goes on in clear.
fn next_step(answer: &CommandLookupTopicResponse, asked: &Target, is_tls: bool) -> Step {
    let url = if is_tls { &answer.broker_service_url_tls } else { &answer.broker_service_url };
    let address = url.as_deref().and_then(|url| url.parse::<ServiceUrl>().ok()).filter(|url| url.is_tls() == is_tls);
    let address = address.and_then(|url| url.hosts().first().cloned());
    match (answer.response(), address) {
        // Through the address that was asked: a proxy passes it on, a standalone server is meant itself.
        (LookupType::Connect, Some(broker)) if answer.proxy_through_service_url() && broker != asked.physical => {
            Step::Connect(Target { physical: asked.physical.clone(), behind_proxy: Some(broker) })
        }
        (LookupType::Connect, _) if answer.proxy_through_service_url() => Step::Connect(asked.clone()),
        (LookupType::Connect, Some(broker)) => Step::Connect(Target::direct(&broker)),
        (LookupType::Redirect, Some(broker)) => {
            Step::Ask { target: Target::direct(&broker), authoritative: answer.authoritative() }
        }
        // An address that we cannot use is as good as none.
        (LookupType::Failed, _) | (LookupType::Connect | LookupType::Redirect, None) => Step::Refused,
    }
}

/// As many as the original's clients follow.
const MAX_REDIRECTS: u32 = 20;

impl Client {
    /// A connection to the broker that owns `topic` (a partition or a topic without partitions).
    pub(crate) async fn owner(&self, topic: &str) -> Result<Connection, RequestError> {
        let (mut asked, mut connection) = self.any_broker().await?;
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
                Step::Connect(target) => return Ok(self.connection(&target).await?),
                Step::Ask { target, authoritative: now } => {
                    connection = self.lookup_connection(&target).await?;
                    (asked, authoritative) = (target, now);
                }
                Step::Refused => {
                    return Err(RequestError::Refused { code: answer.error(), message: answer.message().to_owned() });
                }
            }
        }
        Err(RequestError::Redirects { redirects: MAX_REDIRECTS })
    }

    /// How many partitions a topic has; 0: it is not partitioned. May create it, as the server's settings say.
    pub(crate) async fn partitions(&self, topic: &str) -> Result<u32, RequestError> {
        let (_, connection) = self.any_broker().await?;
        let ask =
            |request_id| CommandPartitionedTopicMetadata { topic: topic.to_owned(), request_id, ..Default::default() };
        match connection.request(ask).await? {
            Command::PartitionMetadataResponse(answer) if answer.response() == Metadata::Success => {
                Ok(answer.partitions())
            }
            Command::PartitionMetadataResponse(answer) => {
                Err(RequestError::Refused { code: answer.error(), message: answer.message().to_owned() })
            }
            _ => Err(connection.unexpected()),
        }
    }

    /// The persistent topics of a namespace, partitions one by one.
    pub(crate) async fn topics(&self, namespace: &str) -> Result<Vec<String>, RequestError> {
        let (_, connection) = self.any_broker().await?;
        let ask = |request_id| CommandGetTopicsOfNamespace {
            request_id,
            namespace: namespace.to_owned(),
            mode: Some(Mode::Persistent as i32),
            ..Default::default()
        };
        match connection.request(ask).await? {
            Command::GetTopicsOfNamespaceResponse(answer) => Ok(answer.topics),
            _ => Err(connection.unexpected()),
        }
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::proto::CommandLookupTopicResponse;
    use pulsar_proto::proto::command_lookup_topic_response::LookupType::{self, Connect, Failed, Redirect};

    use super::{Step, Target, next_step};

    #[test]
    fn answers() {
        let check = |response: LookupType, url: &str, authoritative, proxy, expected: Step| {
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
        check(Connect, "pulsar://b:2", true, false, Step::Connect(b.clone()));
        check(Connect, "pulsar://b:2", true, true, Step::Connect(behind));
        check(Connect, "pulsar://p:1", true, true, Step::Connect(Target::direct("p:1")));
        check(Redirect, "pulsar://b:2", false, false, Step::Ask { target: b.clone(), authoritative: false });
        check(Redirect, "pulsar://b:2", true, false, Step::Ask { target: b, authoritative: true });
        check(Failed, "pulsar://b:2", false, false, Step::Refused);
        check(Redirect, "pulsar+ssl://b:2", false, false, Step::Refused);
    }

    #[test]
    fn who_speaks_tls_goes_on_with_tls() {
        for (clear, tls, expected) in [
            (Some("pulsar://b:2"), Some("pulsar+ssl://b:3"), Step::Connect(Target::direct("b:3"))),
            (Some("pulsar://b:2"), None, Step::Refused),
            (None, Some("pulsar://b:2"), Step::Refused),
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
