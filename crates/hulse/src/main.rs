//! The `hulse` binary: command line, configuration, and the composition of the rooms into processes.
//!
//! What lives here: [`config`] (published keys and where their values come from), [`standalone`] (one process with
//! everything in it), [`broker`] and [`bookie`] (the nodes of a cluster), [`founding`] (what a cluster needs before its first broker),
//! [`front`] (what clients see of a broker, the same in both; [`tls_ports`]: its certificates), [`process`] (what all of them have), [`autorecovery`] (what copies the entries of lost ones; [`recovering`]: the same
//! beside a bookie), [`data_folder`] (who owns a folder and which format it has), [`backup`] (copies of it; [`control`]: how a running
//! server is asked for one), [`halves`] (whether
//! metadata store and log belong together), [`bookie_access`] (the adapter
//! between the ledger client and a bookie in the same process). `hulse client`, `hulse perf` and `hulse tokens` are the room `tools`,
//! `hulse admin` is the room `admin-cli`; [`completion`] tells shells what may come next. [`proxy`] stands before
//! the brokers of a cluster; [`configuring`] says what a process would make of its keys.
//! What it must never know: how any of them works inside.

#![cfg_attr(
    not(test),
    deny(
        clippy::print_stdout,
        clippy::print_stderr,
        reason = "they panic when the reader has left: use those of `tools`"
    )
)]

mod autorecovery;
mod backup;
mod bookie;
mod bookie_access;
mod broker;
mod completion;
mod configuring;
mod control;
mod data_folder;
mod dialling;
mod found;
mod founding;
mod front;
mod garbage;
mod halves;
mod logging;
mod process;
mod process_list;
mod proxy;
mod recovering;
mod samples;
mod shell;
mod standalone;
mod tls_ports;

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum as _};

/// Apache Pulsar and Apache BookKeeper in one small, fast binary.
#[derive(Debug, Parser)]
#[command(name = "hulse", version = version(), arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a complete single-node service: broker, storage and metadata in this process
    Standalone(standalone::Args),
    /// Copy the data of a standalone service, whole and of one instant, also while it runs
    Backup(backup::Args),
    /// Run a broker of a cluster, on ZooKeeper or etcd and on bookies over the network
    Broker(broker::Args),
    /// Set up a new cluster in its metadata store, once, before its first broker starts
    InitializeClusterMetadata(founding::Args),
    /// Run one storage node of a cluster: an Apache BookKeeper bookie to its clients
    Bookie(bookie::Args),
    /// Copy the entries of lost bookies to others: auto-recovery as a process of its own
    #[command(name = "autorecovery")]
    AutoRecovery(autorecovery::Args),
    /// Run a proxy: one address at which clients reach all brokers of a cluster
    Proxy(proxy::Args),
    /// Look after any Pulsar server with the commands of the original's `pulsar-admin` (`hulse admin --help`)
    #[command(disable_help_flag = true)]
    Admin(AdminArgs),
    /// Produce, consume or read a few messages, on any Pulsar server
    Client(cli_tools::client::Arguments),
    /// Put load on any Pulsar server and measure it
    #[command(subcommand)]
    Perf(cli_tools::perf::Command),
    /// Create and check the keys and tokens by which clients prove who they are
    #[command(subcommand)]
    Tokens(cli_tools::tokens::Command),
    /// Look after bookies and ledgers with the commands of the original's `bookkeeper shell` (`hulse shell help`)
    #[command(disable_help_flag = true)]
    Shell(shell::Args),
    Completion(completion::Args),
    /// Show, check and explain a configuration without starting anything
    #[command(subcommand)]
    Config(configuring::Command),
    /// List the configuration keys that take effect, with unit, default and meaning
    Keys,
}

/// Everything is read by the room itself, in the original's way.
#[derive(Debug, clap::Args)]
struct AdminArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    arguments: Vec<String>,
}

fn main() -> ExitCode {
    match Cli::parse_from(cli_tools::long_options(cli_tools::called_as(process_list::take_arguments()))).command {
        Command::Standalone(args) => ended(standalone::run(args)),
        Command::Backup(args) => {
            logging::start_for_tool();
            ended(backup::run(&args))
        }
        Command::Broker(args) => ended(broker::run(args)),
        Command::InitializeClusterMetadata(args) => {
            logging::start_for_tool();
            ended(founding::run(args))
        }
        Command::Bookie(args) => ended(bookie::run(args)),
        Command::AutoRecovery(args) => ended(autorecovery::run(args)),
        Command::Proxy(args) => ended(proxy::run(args)),
        Command::Admin(args) => {
            logging::start_for_tool();
            admin_cli::run(&args.arguments)
        }
        Command::Client(arguments) => {
            logging::start_for_tool();
            cli_tools::client::run(arguments)
        }
        Command::Perf(command) => {
            logging::start_for_tool();
            cli_tools::perf::run(command)
        }
        Command::Tokens(command) => cli_tools::tokens::run(&command),
        Command::Shell(args) => {
            logging::start_for_tool();
            shell::run(args)
        }
        Command::Completion(args) => {
            cli_tools::say(&completion::text::<Cli>(args));
            ExitCode::SUCCESS
        }
        Command::Config(command) => {
            logging::start_for_tool();
            ended(configuring::run(command))
        }
        Command::Keys => {
            for (at, of) in hulse_config::Of::value_variants().iter().enumerate() {
                let (process, rows) = (of.name(), of.rows());
                let gap = if at == 0 { "" } else { "\n" };
                if !cli_tools::say(&format!("{gap}# hulse {process}\n{}", hulse_config::text(&rows).trim_end())) {
                    break;
                }
            }
            ExitCode::SUCCESS
        }
    }
}

/// Packages name their commit, too. Other builds do not: each commit would have them built anew.
fn version() -> &'static str {
    option_env!("HULSE_VERSION").unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// How a server ended, for whoever started it.
fn ended(result: Result<(), Box<dyn std::error::Error + Send + Sync>>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            cli_tools::complain(&format!("hulse: {}", cli_tools::chain(&*error)));
            ExitCode::FAILURE
        }
    }
}
