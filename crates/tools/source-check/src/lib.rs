//! `hulse check-source`: lists what would behave differently if a Pulsar, Kafka or RabbitMQ were replaced by Hulse.
//!
//! This crate reads the source, and asks the code that would get its settings what it makes of them: `hulse-config` for
//! Pulsar's keys, and the modules `compatibility` of the Kafka and AMQP listeners. It adds the way out. It must not keep
//! a list of its own where one of those has one.
//!
//! Read first: `report`, then the module of one source. Unit tests are beside the code, and
//! `tests/e2e/moves` runs the command against Hulse and against the real servers.
//!
//! # Invariants
//!
//! - It sends only requests that read, and none that makes the source load or create a topic.
//! - It prints names, and of values only those of Kafka's configs that hold a number or a keyword.
//! - What cannot be read is a finding of its own, and changes the exit code.

mod kafka;
mod pulsar;
mod rabbitmq;
mod report;

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use admin_cli::ReadOnlyClient;
use clap::{Args, Subcommand, ValueEnum};
use cli_common::chain;
use cli_common::terminal::{print_error, print_line};
use client::ClientConf;
use hulse_config::{KnownKeys, ProcessKind};

use crate::report::{INCOMPLETE, Report};

/// The timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(60);

const EXIT_CODES: &str = "\
Exit codes:
  0  Hulse refuses nothing; some things may be ignored or differ
  1  Hulse refuses something
  2  Something could not be checked";

type AnyError = Box<dyn Error + Send + Sync>;

/// The arguments of `hulse check-source`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub struct Arguments {
    #[command(subcommand)]
    source: Source,
    /// Output format; text names at most ten objects for each finding
    #[arg(long, global = true, value_enum, default_value = "text")]
    output: Format,
}

#[derive(Debug, Subcommand)]
enum Source {
    /// Check the configuration, clusters and namespaces of a running Pulsar, or a broker.conf
    Pulsar(Box<pulsar::Arguments>),
    /// Check the topics, configs, ACLs and quotas of a running Kafka
    Kafka(kafka::Arguments),
    /// Check the definitions, ports and connections of a running RabbitMQ, or a file of exported definitions
    Rabbitmq(rabbitmq::Arguments),
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    Text,
    Json,
}

/// Runs the command, prints its findings and returns its exit code. `keys` are those of the whole binary.
pub fn run(arguments: &Arguments, keys: &KnownKeys) -> ExitCode {
    match check(&arguments.source, keys) {
        Ok(report) => {
            print_line(&match arguments.output {
                Format::Text => report.to_text(),
                Format::Json => format!("{:#}", report.to_json()),
            });
            ExitCode::from(report.exit_code())
        }
        Err(error) => {
            print_error(&format!("hulse check-source: {}", chain(&*error)));
            ExitCode::from(INCOMPLETE)
        }
    }
}

fn check(source: &Source, keys: &KnownKeys) -> Result<Report, AnyError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        match source {
            Source::Pulsar(arguments) => pulsar::check(arguments, keys).await,
            Source::Kafka(arguments) => kafka::check(arguments, keys).await,
            Source::Rabbitmq(arguments) => rabbitmq::check(arguments, keys).await,
        }
    })
}

/// Returns the default of one of Hulse's keys.
fn default_of(keys: &KnownKeys, key: &str) -> &'static str {
    keys.rows(ProcessKind::Broker).iter().find(|row| row[0] == key).map_or("", |row| row[1])
}

/// Tells an address from the name of a file. It refuses one with a password, which messages would repeat.
fn is_url(source: &str) -> Result<bool, AnyError> {
    if source.contains('@') && !Path::new(source).exists() {
        return Err("the address must not contain a user or a password: see --help for the options".into());
    }
    Ok(source.contains("://"))
}

fn http_client(url: &str, mut conf: ClientConf) -> Result<ReadOnlyClient, AnyError> {
    conf.set("webServiceUrl", Some(url.to_owned()));
    Ok(ReadOnlyClient::new(&conf, TIMEOUT)?)
}

fn read(path: &Path) -> Result<Vec<u8>, AnyError> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()).into())
}

fn read_properties(path: &Path) -> Result<Vec<(String, String)>, AnyError> {
    java_properties::parse(&read(path)?)
        .map_err(|line| format!("cannot parse line {line} of {}: expected `key=value` in UTF-8", path.display()).into())
}

/// Returns the items of a JSON list. Anything else has none.
fn items(list: &serde_json::Value) -> &[serde_json::Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}
