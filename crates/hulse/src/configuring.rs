//! `hulse config`: what a process would make of a configuration, without starting it.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hulse_config::{Of, Values};

use crate::process::AnyError;
use crate::{bookie, broker, proxy, standalone};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the keys that are set and take effect, each under its source; secrets are hidden
    Show {
        #[command(flatten)]
        given: Given,
        /// Also those that are left at their default
        #[arg(long)]
        all: bool,
    },
    /// Check values, their combinations, certificates and keys as a start does; no port, data folder or server is touched
    Check {
        #[command(flatten)]
        given: Given,
        /// Also fail for warnings, such as of keys that are unknown or have no effect
        #[arg(long)]
        strict: bool,
    },
    /// Say what a key means to each process, or why it has no effect
    Explain { key: String },
}

#[derive(Debug, Args)]
pub(crate) struct Given {
    /// Whose configuration it is
    #[arg(value_enum, default_value_t)]
    process: Of,
    /// Properties file with keys of the original
    #[arg(short, long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// One configuration key; wins over the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
}

pub(crate) fn run(command: Command) -> Result<(), AnyError> {
    let text = match command {
        Command::Show { given, all } => {
            let values = given.read()?;
            values.check_types()?;
            values.in_force(all).join("\n")
        }
        Command::Check { given, strict } => {
            let values = given.read()?;
            values.check_types()?;
            match given.process {
                Of::Standalone => standalone::check(&values)?,
                Of::Broker => broker::check(&values)?,
                Of::Bookie => bookie::check(&values)?,
                Of::Proxy => proxy::check(&values)?,
            }
            if strict && !values.warnings().is_empty() {
                return Err("--strict allows no warnings".into());
            }
            format!("`hulse {}` takes this configuration", given.process.name())
        }
        Command::Explain { key } => hulse_config::explain(&key)?,
    };
    cli_tools::say(&text);
    Ok(())
}

impl Given {
    /// Warns on the way: a mistyped key may be the cause of the error that follows.
    fn read(&self) -> Result<Values, AnyError> {
        let values = Values::read(self.process, self.conf.as_deref(), &self.sets)?;
        for warning in values.warnings() {
            cli_tools::complain(&format!("warning: {warning}"));
        }
        Ok(values)
    }
}
