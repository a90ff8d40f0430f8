//! `hulse tail` and `hulse publish`, which convert between a topic and lines of text.

mod format;
mod input;
mod publish;
mod tail;

use std::process::ExitCode;

use clap::Args;
use client::{Client, OpenError};
use pulsar_proto::TopicName;

pub use self::publish::PublishArguments;
pub use self::tail::TailArguments;
use crate::connection_args::ConnectionArgs;
use crate::failure::{Failure, exit_code};
use crate::runtime::block_on;
use crate::topic_argument::stored_topic_name;

/// The topic, and the cluster that has it.
#[derive(Debug, Args)]
struct Target {
    /// Topic: NAME or TENANT/NAMESPACE/NAME. A Kafka topic, an AMQP queue or an MQTT name such as plant/1 works too
    topic: String,
    /// Service URL: pulsar://HOST:PORT, or pulsar+ssl://… for TLS [default: that of the context, else
    /// pulsar://localhost:6650]
    #[arg(short, long, value_name = "URL", help_heading = "Connection")]
    url: Option<String>,
    #[command(flatten, next_help_heading = "Connection")]
    access: ConnectionArgs,
}

/// Runs `hulse tail`. The exit code is 0 on success, or 1 with the reason on standard error.
pub fn tail(arguments: &TailArguments) -> ExitCode {
    exit_code("tail", block_on(tail::run(arguments)))
}

/// Runs `hulse publish`. The exit code is 0 only if the server has confirmed every line.
pub fn publish(arguments: &PublishArguments) -> ExitCode {
    exit_code("publish", block_on(publish::run(arguments)))
}

impl Target {
    fn name(&self) -> Result<TopicName, Failure> {
        Ok(TopicName::parse(&stored_topic_name(&self.topic)).map_err(OpenError::Name)?)
    }

    fn client(&self) -> Result<Client, Failure> {
        Ok(self.access.cluster(self.url.as_deref(), &["PULSAR_CLIENT_CONF"])?.client())
    }
}

/// Returns the partitions of a topic, or `None` if it does not exist. It does not create the topic.
async fn parts_of(client: &Client, topic: &TopicName) -> Result<Option<Vec<TopicName>>, Failure> {
    let failed = |source| OpenError::Request { doing: "find topic", topic: topic.to_string(), source };
    Ok(client.parts_to_scan(topic).await.map_err(failed)?)
}
