//! `hulse config`: shows, checks and explains a configuration without starting a process.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hulse_config::{ProcessKind, Values};

use crate::process::AnyError;
use crate::{bookie, broker, proxy, standalone};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the supported keys that are set, grouped by source; secrets are hidden
    Show {
        #[command(flatten)]
        given: ConfigSources,
        /// Also print the keys that have their default value
        #[arg(long)]
        all: bool,
    },
    /// Validate values, their combinations, certificates and keys as at startup, without touching any port, data
    /// directory or server
    Check {
        #[command(flatten)]
        given: ConfigSources,
        /// Also fail on warnings, such as for keys that are unknown or have no effect
        #[arg(long)]
        strict: bool,
    },
    /// Describe what a key means to each process, or why it has no effect
    Explain { key: String },
}

#[derive(Debug, Args)]
pub(crate) struct ConfigSources {
    /// The process that the configuration is for
    #[arg(value_enum, default_value_t)]
    process: ProcessKind,
    /// Configuration file with Pulsar or BookKeeper keys
    #[arg(short, long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
}

pub(crate) fn run(command: Command) -> Result<(), AnyError> {
    let text = match command {
        Command::Show { given, all } => {
            let values = given.read()?;
            values.check_types()?;
            values.effective_lines(all).join("\n")
        }
        Command::Check { given, strict } => {
            let values = given.read()?;
            values.check_types()?;
            match given.process {
                ProcessKind::Standalone => standalone::check(&values)?,
                ProcessKind::Broker => broker::check(&values)?,
                ProcessKind::Bookie => bookie::check(&values)?,
                ProcessKind::Proxy => proxy::check(&values)?,
            }
            if strict && !values.warnings().is_empty() {
                return Err("--strict allows no warnings".into());
            }
            format!("`hulse {}` accepts this configuration", given.process.name())
        }
        Command::Explain { key } => hulse_config::explain(&key)?,
    };
    cli_tools::print_line(&text);
    Ok(())
}

impl ConfigSources {
    /// Reads the configuration and prints its warnings right away, because a mistyped key may be the cause of a later
    /// error.
    fn read(&self) -> Result<Values, AnyError> {
        let values = Values::read(self.process, self.conf.as_deref(), &self.sets)?;
        for warning in values.warnings() {
            cli_tools::print_error(&format!("warning: {warning}"));
        }
        Ok(values)
    }
}
