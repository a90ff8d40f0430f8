//! `hulse client`: a few messages by hand.

pub(crate) mod consume;
mod produce;
pub(crate) mod read;
mod show;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use crate::access::Access;
use crate::failure::Failure;
use crate::terminal::complain;

/// Options that all of them have.
#[derive(Debug, Args)]
pub struct Arguments {
    /// Binary protocol address of the cluster; several brokers with commas: pulsar://HOST:PORT,HOST:PORT; over TLS: pulsar+ssl://…
    /// [default: brokerServiceUrl of the configuration file, else pulsar://localhost:6650]
    #[arg(short, long, global = true, value_name = "URL")]
    url: Option<String>,
    #[command(flatten)]
    access: Access,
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

/// 0: everything was done; 1: not everything, and standard error says why.
pub fn run(arguments: Arguments) -> ExitCode {
    match serve(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            complain(&format!("hulse client: {}", failure.explain()));
            ExitCode::FAILURE
        }
    }
}

fn serve(Arguments { url, access, command }: &Arguments) -> Result<(), Failure> {
    let cluster = access.cluster(url.as_deref(), &["PULSAR_CLIENT_CONF"])?;
    match command {
        Command::Produce(arguments) => produce::run(&cluster, arguments),
        Command::Consume(arguments) => consume::run(&cluster, arguments),
        Command::Read(arguments) => read::run(&cluster, arguments),
    }
}
