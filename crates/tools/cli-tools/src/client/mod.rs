//! `hulse client`: produces, consumes or reads a few messages from the command line.

pub(crate) mod consume;
mod produce;
pub(crate) mod read;
mod show;
mod value_schema;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::connection_args::ConnectionArgs;
use crate::failure::{Failure, exit_code};

/// The options shared by all subcommands of `hulse client`.
#[derive(Debug, Args)]
pub struct Arguments {
    /// Service URL of the cluster: pulsar://HOST:PORT[,HOST:PORT], or pulsar+ssl://… for TLS [default: brokerServiceUrl
    /// of the configuration file, else pulsar://localhost:6650]
    #[arg(short, long, global = true, value_name = "URL")]
    url: Option<String>,
    #[command(flatten)]
    access: ConnectionArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Produce messages to a topic
    Produce(produce::Arguments),
    /// Consume messages from a topic, with a subscription
    Consume(consume::Arguments),
    /// Read messages from a topic, without a subscription
    Read(read::Arguments),
}

/// The time after which the coordinator aborts a transaction of `--transaction`. It is the Java client's default.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `hulse client`. The exit code is 0 on success, or 1 with the reason on standard error.
pub fn run(arguments: Arguments) -> ExitCode {
    exit_code("client", execute(&arguments))
}

fn execute(Arguments { url, access, command }: &Arguments) -> Result<(), Failure> {
    let cluster = access.cluster(url.as_deref(), &["PULSAR_CLIENT_CONF"])?;
    match command {
        Command::Produce(arguments) => produce::run(&cluster, arguments),
        Command::Consume(arguments) => consume::run(&cluster, arguments),
        Command::Read(arguments) => read::run(&cluster, arguments),
    }
}
