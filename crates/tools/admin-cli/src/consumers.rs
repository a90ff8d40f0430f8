//! `hulse lag` and `hulse replay`, which treat the consumers of all protocols alike.
//!
//! `survey` finds the subscriptions, Kafka groups and MQTT sessions of a topic in the REST API, and both commands work on
//! its rows. `tests/e2e/operations/test_everyday.py` tests them with the clients of each protocol.

mod lag;
mod replay;
mod survey;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cli_tools::connection_args::ConnectionArgs;
use cli_tools::{chain, print_error, topic_in_home, topic_name_note};
use http_client::StatusCode;
use pulsar_proto::{Domain, NamespaceName, TopicName};
use serde_json::Value;

pub use self::lag::LagArguments;
pub use self::replay::ReplayArguments;
use crate::failure::Failure;
use crate::request::Request;
use crate::server::{HttpServer, Server, is_missing};
use crate::{hints, home};

/// The cluster whose REST API is asked.
#[derive(Debug, Args)]
struct Connection {
    /// HTTP address of a broker or proxy [default: that of the context, else http://localhost:8080]
    #[arg(long, value_name = "URL")]
    admin_url: Option<String>,
    #[command(flatten)]
    access: ConnectionArgs,
    /// How long each request may take
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    request_timeout: u32,
}

/// An existing topic. `partitions` is 0 if it is not partitioned.
struct Topic {
    name: TopicName,
    partitions: u32,
}

/// Runs `hulse lag`. The exit code is 1 if it has failed or its list is incomplete.
pub fn lag(arguments: &LagArguments) -> ExitCode {
    run("lag", &arguments.connection, async |server, home| lag::run(arguments, server, home).await)
}

/// Runs `hulse replay`. The exit code is 0 on success, or 1 with the reason on standard error.
pub fn replay(arguments: &ReplayArguments) -> ExitCode {
    run("replay", &arguments.connection, async |server, home| replay::run(arguments, server, home).await)
}

/// `work` gets the caller's home, if it has one.
fn run(
    command: &str,
    connection: &Connection,
    work: impl AsyncFnOnce(&mut HttpServer, Option<&NamespaceName>) -> Result<(), Failure>,
) -> ExitCode {
    let done = connection.server().and_then(|mut server| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Start)?;
        let home = runtime.block_on(home::of_caller(&mut server))?;
        runtime.block_on(work(&mut server, home.as_ref()))
    });
    let Err(failure) = done else { return ExitCode::SUCCESS };
    print_error(&format!("hulse {command}: {}", chain(&failure)));
    // The other hints for credentials and certificates name the options of `hulse admin`.
    match (&failure, hints::for_any_request(&failure)) {
        (Failure::Refused { status: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, .. }, _) => {
            print_error(
                "Use a role that may do this: --context NAME, or --auth-plugin token --auth-params file:///PATH.",
            );
        }
        (_, Some(hint)) => print_error(&hint.replace("--tls-trust-cert-path", "--trust-cert-file")),
        (_, None) => {}
    }
    ExitCode::FAILURE
}

impl Connection {
    fn server(&self) -> Result<HttpServer, Failure> {
        let mut conf = self.access.conf(None, &["PULSAR_CLIENT_CONF"])?;
        conf.set("webServiceUrl", self.admin_url.clone());
        HttpServer::of_conf(&conf, Duration::from_secs(self.request_timeout.into()))
    }
}

impl Topic {
    /// Looks up the topic that the user has named, without creating it.
    async fn find(server: &mut impl Server, typed: &str, home: Option<&NamespaceName>) -> Result<Topic, Failure> {
        let name = classic_name(topic_in_home(typed, home).map_err(|error| Failure::Usage(error.to_string()))?);
        match get(server, path(&name, "partitions")).await {
            Ok(metadata) => Ok(Topic { partitions: metadata["partitions"].as_u64().unwrap_or(0) as u32, name }),
            Err(failure) if is_missing(&failure) => {
                let list = || format!("`hulse admin topics list {}` lists the topics.", name.namespace_str());
                Err(Failure::Usage(format!(
                    "{name} does not exist\n{}",
                    topic_name_note(typed, home).unwrap_or_else(list)
                )))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Returns the partitions, or else the topic itself.
    fn parts(&self) -> Vec<TopicName> {
        match self.partitions {
            0 => vec![self.name.clone()],
            count => (0..count).map(|index| self.name.partition(index)).collect(),
        }
    }
}

/// The routes of persistent topics also serve a scalable topic, under its `persistent://` name.
fn classic_name(topic: TopicName) -> TopicName {
    let classic = TopicName::of(Domain::Persistent, &topic.namespace(), topic.local_name());
    classic.ok().filter(|_| topic.is_scalable()).unwrap_or(topic)
}

fn path(topic: &TopicName, rest: &str) -> String {
    let root = if topic.cluster().is_some() { "/admin" } else { "/admin/v2" };
    format!("{root}/{}/{rest}", topic.rest_path())
}

async fn get(server: &mut impl Server, path: String) -> Result<Value, Failure> {
    server.request(Request::get(path)).await?.json()
}

/// Returns a short name of a topic that the commands take for the same topic. A user with a home sees every namespace.
fn short_name<'a>(topic: &'a str, home: Option<&NamespaceName>) -> &'a str {
    let bare = topic.strip_prefix("persistent://public/default/").filter(|_| home.is_none());
    let is_same = |short: &&str| topic_in_home(short, home).is_ok_and(|name| name.as_str() == topic);
    [bare, topic.strip_prefix("persistent://")].into_iter().flatten().find(is_same).unwrap_or(topic)
}

/// Formats a figure that may be unknown.
fn figure(number: Option<u64>) -> String {
    number.map_or_else(|| "?".to_owned(), |number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::short_name;

    #[test]
    fn short_names_mean_the_same_topic() {
        for (topic, expected) in [
            ("persistent://public/default/plant%2F1", "plant%2F1"),
            ("persistent://shop/orders/placed", "shop/orders/placed"),
            ("persistent://shop/east/orders/placed", "persistent://shop/east/orders/placed"),
            ("non-persistent://public/default/t", "non-persistent://public/default/t"),
        ] {
            assert_eq!(short_name(topic, None), expected);
        }
        for name in ["public/default/orders", "red/n/orders"] {
            assert_eq!(short_name(&format!("persistent://{name}"), Some(&"red/n".parse().unwrap())), name);
        }
    }
}
