//! The command line of the `hulse` binary.

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::health_command::bug_report;
use crate::{
    autorecovery, backup, bookie, broker, cluster_init, completion, config_command, container, functions,
    health_command, java_runtime, listeners, logging, metadata_command, node, process_list, proxy, shell, sql,
    standalone,
};

/// Apache Pulsar and Apache BookKeeper in one small, fast binary, which also serves Kafka, MQTT, AMQP and RocketMQ clients.
#[derive(Debug, Parser)]
#[command(name = "hulse", version = crate::release::name(), arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a complete single-node service: broker, storage and metadata in this process
    Standalone(standalone::Args),
    /// Run a node of a cluster: broker, storage and auto-recovery in this process, with ZooKeeper or etcd for metadata
    Node(node::Args),
    /// Follow a topic as JSON lines, decoded by its schema, without leaving a subscription
    Tail(cli_tools::lines::TailArguments),
    /// Publish the lines of standard input, or the output of `hulse tail`
    Publish(cli_tools::lines::PublishArguments),
    /// Show who is behind, by how many messages and seconds: subscriptions, groups, queues and sessions
    Lag(admin_cli::consumers::LagArguments),
    /// Show what is wrong with a server or cluster, and the cure; the exit code tells the severity
    Health(health_command::Args),
    /// Collect the versions, settings, conditions, metrics and logs of all servers, without secrets or messages
    BugReport(bug_report::Args),
    /// Deliver a topic's messages again from a point in time, after a preview
    Replay(admin_cli::consumers::ReplayArguments),
    /// Add, list and switch the clusters that the commands talk to
    Context(cli_tools::context::Arguments),
    /// Take a consistent backup of a standalone service's data, even while it runs
    Backup(backup::Args),
    /// Back up the metadata of a cluster, or restore it and recover what was written since
    #[command(subcommand)]
    Metadata(metadata_command::Command),
    /// Run a broker of a cluster, using ZooKeeper or etcd for metadata and remote bookies for storage
    Broker(broker::Args),
    /// Initialize the metadata of a new cluster; run once, before its first broker starts
    InitializeClusterMetadata(cluster_init::Args),
    /// Run a bookie: a storage node that is compatible with Apache BookKeeper
    Bookie(bookie::Args),
    /// Run auto-recovery as a separate process, to re-replicate the entries of lost bookies
    #[command(name = "autorecovery")]
    AutoRecovery(autorecovery::Args),
    /// Run a proxy: one address at which clients reach all brokers of a cluster
    Proxy(proxy::Args),
    /// Run Pulsar Functions in a process of their own, beside the brokers of a cluster
    FunctionsWorker(functions::Args),
    /// Administer any Pulsar server with the commands of `pulsar-admin` (see `hulse admin --help`)
    #[command(disable_help_flag = true)]
    Admin(AdminArgs),
    /// Check that every ledger of a topic or namespace is complete, on bookies and in tiered storage, and repair what can be
    #[command(disable_help_flag = true)]
    Verify(AdminArgs),
    /// Show the way of one message through broker and bookies to its consumers, with the slowest step marked
    #[command(disable_help_flag = true)]
    Trace(AdminArgs),
    /// List what would behave differently if Hulse replaced a Pulsar, Kafka or RabbitMQ; changes nothing there
    CheckSource(source_check::Arguments),
    /// Produce, consume or read a few messages, on any Pulsar server
    Client(cli_tools::client::Arguments),
    /// Run a load test against any Pulsar server
    #[command(subcommand)]
    Perf(cli_tools::perf::Command),
    /// Query topics with SQL, on any Pulsar server, or serve them to PostgreSQL clients
    Sql(Box<cli_tools::sql::Arguments>),
    /// Create and validate JWTs and signing keys for client authentication
    #[command(subcommand)]
    Tokens(cli_tools::tokens::Command),
    /// Administer bookies and ledgers with the commands of `bookkeeper shell` (see `hulse shell help`)
    #[command(disable_help_flag = true)]
    Shell(shell::Args),
    /// Download the jars of Pulsar that Java functions run on
    InstallJavaRuntime(java_runtime::Args),
    /// Start and watch an instance of a function; only the functions worker runs this
    #[command(name = function_runtime::sandbox::COMMAND, hide = true)]
    FunctionSandbox {
        stage: String,
    },
    /// Prepare a new pod for its server; only the Helm chart runs this
    #[command(hide = true)]
    PreparePod(container::pod::Args),
    Completion(completion::Args),
    /// Show, check and explain a configuration without starting anything
    #[command(subcommand)]
    Config(config_command::Command),
    /// List the supported configuration keys with their defaults, units and descriptions
    Keys,
}

/// The arguments of `hulse admin`, which are parsed in the same way as by `pulsar-admin`.
#[derive(Debug, clap::Args)]
pub(crate) struct AdminArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    arguments: Vec<String>,
}

/// Runs the command that the arguments of the process name. `commit` is that of the sources, or empty.
pub fn main(commit: &str) -> ExitCode {
    crate::release::set_commit(commit);
    let words = process_list::take_arguments();
    if let Some(result) = container::entry::run(&words) {
        return exit_code(result);
    }
    let words = cli_tools::long_options(cli_tools::expand_program_name(words));
    match Cli::parse_from(&words).command {
        Command::Standalone(args) => exit_code(standalone::run(args)),
        Command::Node(args) => exit_code(node::run(args)),
        Command::Tail(arguments) => {
            logging::start_for_tool();
            admin_cli::tail(&arguments)
        }
        Command::Publish(arguments) => {
            logging::start_for_tool();
            admin_cli::publish(&arguments)
        }
        Command::Lag(arguments) => {
            logging::start_for_tool();
            admin_cli::consumers::lag(&arguments)
        }
        Command::Health(args) => {
            logging::start_for_tool();
            health_command::run(&args)
        }
        Command::BugReport(args) => {
            logging::start_for_tool();
            bug_report::run(&args)
        }
        Command::Replay(arguments) => {
            logging::start_for_tool();
            admin_cli::consumers::replay(&arguments)
        }
        Command::Context(arguments) => cli_tools::context::run(&arguments),
        Command::Backup(args) => {
            logging::start_for_tool();
            exit_code(backup::run(&args))
        }
        Command::Metadata(command) => {
            logging::start_for_tool();
            exit_code(metadata_command::run(&command))
        }
        Command::Broker(args) => exit_code(broker::run(args)),
        Command::InitializeClusterMetadata(args) => {
            logging::start_for_tool();
            exit_code(cluster_init::run(args))
        }
        Command::Bookie(args) => exit_code(bookie::run(args)),
        Command::AutoRecovery(args) => exit_code(autorecovery::run(args)),
        Command::Proxy(args) => exit_code(proxy::run(args)),
        Command::FunctionsWorker(args) => exit_code(functions::run(args)),
        Command::Admin(args) => {
            logging::start_for_tool();
            admin_cli::run(&args.arguments)
        }
        Command::Verify(args) => {
            logging::start_for_tool();
            admin_cli::verify(&args.arguments)
        }
        Command::Trace(args) => {
            logging::start_for_tool();
            admin_cli::trace(&args.arguments)
        }
        Command::CheckSource(arguments) => source_check::run(&arguments, &listeners::known_keys()),
        Command::Client(arguments) => {
            logging::start_for_tool();
            cli_tools::client::run(arguments)
        }
        Command::Perf(command) => {
            logging::start_for_tool();
            cli_tools::perf::run(command)
        }
        Command::Sql(_) => exit_code(sql::run(&words[2..])),
        Command::Tokens(command) => cli_tools::tokens::run(&command),
        Command::Shell(args) => {
            logging::start_for_tool();
            shell::run(args)
        }
        Command::InstallJavaRuntime(args) => exit_code(java_runtime::run(args)),
        Command::FunctionSandbox { stage } => function_runtime::sandbox::run(&stage),
        Command::PreparePod(args) => {
            logging::start_for_tool();
            exit_code(container::pod::run(&args))
        }
        Command::Completion(args) => {
            cli_tools::print_line(&completion::text::<Cli>(args));
            ExitCode::SUCCESS
        }
        Command::Config(command) => {
            logging::start_for_tool();
            exit_code(config_command::run(command))
        }
        Command::Keys => {
            for (at, kind) in hulse_config::ProcessKind::WITH_OWN_KEYS.iter().enumerate() {
                let (process, rows) = (kind.name(), listeners::known_keys().rows(*kind));
                let gap = if at == 0 { "" } else { "\n" };
                if !cli_tools::print_line(&format!(
                    "{gap}# hulse {process}\n{}",
                    hulse_config::format_table(&rows).trim_end()
                )) {
                    break;
                }
            }
            ExitCode::SUCCESS
        }
    }
}

/// Converts a command's result into an exit code, and prints the error chain if it failed.
fn exit_code(result: Result<(), Box<dyn std::error::Error + Send + Sync>>) -> ExitCode {
    let is_log_read = logging::finish();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // Printing would wait for ever.
        Err(_) if !is_log_read => ExitCode::FAILURE,
        Err(error) => {
            let message = cli_tools::chain(&*error);
            cli_tools::print_error(&format!("hulse: {message}"));
            if let Some(advice) = container::advice(&message) {
                cli_tools::print_error(&advice);
            }
            ExitCode::FAILURE
        }
    }
}
