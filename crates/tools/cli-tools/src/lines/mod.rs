//! `hulse tail` and `hulse publish`, which convert between a topic and lines of text.

mod decoding;
mod input;
mod offsets;
mod originals;
mod partitioner;
mod producers;
mod publish;
mod rest;
mod selection;
mod stored;
mod tail;

use std::process::ExitCode;

use clap::Args;
use client::{Client, ConnectError, OpenError};
use pulsar_proto::proto::ServerError;
use pulsar_proto::{NamespaceName, TopicName};

pub use self::publish::PublishArguments;
use self::rest::Rest;
pub use self::rest::{ConnectRest, RestAnswer, RestApi, RestError};
pub use self::tail::TailArguments;
use crate::connection_args::ConnectionArgs;
use crate::contexts::is_default_address;
use crate::failure::{Failure, exit_code};
use crate::runtime::block_on;
use crate::terminal::print_error;
use crate::topic_argument::{topic_in_home, topic_name_note};

/// The topic, and the cluster that has it.
#[derive(Debug, Args)]
struct Target {
    /// Topic: NAME or TENANT/NAMESPACE/NAME. A Kafka topic, an AMQP queue or an MQTT name such as plant/1 works too
    topic: String,
    /// Service URL: pulsar://HOST:PORT, or pulsar+ssl://… for TLS [default: that of the context, else
    /// pulsar://localhost:6650]
    #[arg(short, long, value_name = "URL", help_heading = "Connection")]
    url: Option<String>,
    /// HTTP address of the cluster that --url names. It tells your home namespace, and what Kafka's clients see [default:
    /// that of the context, unless --url names another cluster]
    #[arg(long, value_name = "URL", requires = "url", help_heading = "Connection")]
    admin_url: Option<String>,
    #[command(flatten, next_help_heading = "Connection")]
    access: ConnectionArgs,
}

/// The topic under its true name, and the clients of its cluster.
struct Reached {
    topic: TopicName,
    /// The [`topic_name_note`].
    note: Option<String>,
    client: Client,
    rest: Rest,
}

/// Runs `hulse tail`. The exit code is 0 on success, or 1 with the reason on standard error.
pub fn tail(arguments: &TailArguments, connect: ConnectRest) -> ExitCode {
    exit_code("tail", block_on(tail::run(arguments, connect)))
}

/// Runs `hulse publish`. The exit code is 0 only if the server has confirmed every line.
pub fn publish(arguments: &PublishArguments, connect: ConnectRest) -> ExitCode {
    exit_code("publish", block_on(publish::run(arguments, connect)))
}

impl Target {
    /// `without_rest` says what the command cannot do if the REST API is not available.
    async fn reach(&self, connect: ConnectRest, without_rest: &'static str) -> Result<Reached, Failure> {
        let named = topic_in_home(&self.topic, None).map_err(OpenError::Name)?;
        let mut conf = self.access.conf(None, &["PULSAR_CLIENT_CONF"])?;
        // The HTTP address of the context may be that of another cluster than `--url` names.
        let is_same_cluster = self.url.as_deref().is_none_or(|url| is_same_url(url, conf.value("brokerServiceUrl")));
        let has_address = conf.value("webServiceUrl").or(conf.value("serviceUrl")).is_some();
        conf.set("brokerServiceUrl", self.url.clone());
        conf.set("webServiceUrl", self.admin_url.clone());
        let client = self.access.cluster_of(&conf)?.client();
        // If the cluster is down or refuses the credentials, that is the only thing to say.
        match client.connect().await {
            // The first request waits for a server that is starting.
            Ok(())
            | Err(ConnectError::Refused {
                code: ServerError::ServiceNotReady | ServerError::TooManyRequests, ..
            }) => {}
            Err(error) => {
                let topic = self.topic.clone();
                return Err(OpenError::Request { doing: "find topic", topic, source: error.into() }.into());
            }
        }

        let is_known = self.admin_url.is_some() || is_same_cluster && has_address;
        let mut rest = Rest::new(is_known.then(|| connect(&conf)), without_rest);
        let home = if named.namespace_str() == "public/default" { rest.home().await } else { None };
        let topic = match &home {
            Some(home) => self.in_home(&named, home)?,
            None => named,
        };
        Ok(Reached { topic, note: topic_name_note(&self.topic, home.as_ref()), client, rest })
    }

    /// In Pulsar's protocol the server takes all of `public/default` for the home, also if the user has written it out.
    fn in_home(&self, named: &TopicName, home: &NamespaceName) -> Result<TopicName, Failure> {
        let topic = TopicName::of(named.domain(), home, named.local_name()).map_err(OpenError::Name)?;
        if topic != *named && !crate::is_short_name(&self.topic) {
            print_error(&format!(
                "note: using {topic}, because public/default stands for your home in Pulsar's protocol. `hulse lag`, \
                 `replay` and `admin` take a full name as it is."
            ));
        }
        Ok(topic)
    }
}

fn is_same_url(given: &str, configured: Option<&str>) -> bool {
    configured.is_some_and(|configured| {
        given.trim_end_matches('/') == configured.trim_end_matches('/')
            || is_default_address(given) && is_default_address(configured)
    })
}

/// Returns the one of a topic's `parts` that `--partition` names. A topic without partitions has partition 0.
fn chosen_partition(topic: &TopicName, parts: Vec<TopicName>, index: u32) -> Result<TopicName, Failure> {
    let count = parts.len();
    if parts.iter().any(TopicName::is_scalable) {
        return Err(Failure::Usage(format!("{topic} is scalable, and has no partitions")));
    }
    let missing = || Failure::Usage(format!("{topic} has no partition {index}: it has {count}, counted from 0"));
    parts.into_iter().find(|part| part.partition_index().unwrap_or(0) == index).ok_or_else(missing)
}

/// Returns the partitions of a topic, or `None` if it does not exist. It does not create the topic.
async fn parts_of(client: &Client, topic: &TopicName) -> Result<Option<Vec<TopicName>>, Failure> {
    let failed = |source| OpenError::Request { doing: "find topic", topic: topic.to_string(), source };
    Ok(client.parts_to_scan(topic).await.map_err(failed)?)
}
