//! `hulse config`: shows, checks and explains a configuration without starting a process.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use conditions::Findings;
use hulse_config::{ProcessKind, Values};

use crate::exposure::store::Store;
use crate::process::{self, AnyError};
use crate::{bookie, broker, exposure, listeners, monitoring, node, proxy, standalone};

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
    /// Validate values, their combinations, certificates and keys as at startup, without touching any port or data
    /// directory
    Check {
        #[command(flatten)]
        given: ConfigSources,
        /// Also fail on warnings: keys that are unknown or have no effect, certificates that expire, and what is open to
        /// other machines. This also asks etcd for its version, and whether it demands credentials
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
            values.effective_lines(all).join("\n")
        }
        Command::Check { given, strict } => {
            let mut values = given.read()?;
            tls::keep_certificates();
            match given.process {
                ProcessKind::Standalone => standalone::check(&values)?,
                ProcessKind::Broker => broker::check(&values)?,
                ProcessKind::Bookie => bookie::check(&values)?,
                ProcessKind::Proxy => proxy::check(&values)?,
                ProcessKind::Node => node::check(&mut values)?,
            }
            exposure::check(&values)?;
            let warnings = warnings_about_deployment(&values, strict)?;
            warnings.iter().for_each(|warning| cli_tools::print_error(&format!("warning: {warning}")));
            if strict && !(values.warnings().is_empty() && warnings.is_empty()) {
                return Err("--strict allows no warnings".into());
            }
            format!("`hulse {}` accepts this configuration", given.process.name())
        }
        Command::Explain { key } => listeners::known_keys().explain(&key)?,
    };
    cli_tools::print_line(&text);
    Ok(())
}

/// Judges the certificates that the checks have loaded, the ports and the metadata stores.
fn warnings_about_deployment(values: &Values, asks_stores: bool) -> Result<Vec<String>, AnyError> {
    let mut found = Findings::default();
    monitoring::judge_certificates(&mut found, "this configuration");
    let mut warnings = Vec::from_iter(found.cases().into_iter().map(|(_, case)| case.cause.clone()));
    warnings.extend(values.open_access().into_iter().map(str::to_owned));
    let stores: Vec<Store> = match values.process() {
        ProcessKind::Standalone => Vec::new(),
        ProcessKind::Broker | ProcessKind::Node => broker::stores(values)?,
        ProcessKind::Bookie => vec![bookie::ClusterSettings::from_keys(&hulse_config::Bookie::parse(values)?)?.store()],
        ProcessKind::Proxy => proxy::stores(values)?,
    };
    for store in stores {
        let address = &store.address;
        if store.lacks_credentials() {
            warnings.push(format!(
                "anyone who reaches the metadata store {address} can gain all rights: make it demand credentials, and name \
                 them in metadataStoreConfigPath"
            ));
        }
        if asks_stores {
            process::block_on(async {
                match store.warnings_of_members().await? {
                    Some(of_members) => warnings.extend(of_members),
                    None => cli_tools::print_error(&format!("note: {address} does not answer, so it was not judged")),
                }
                Ok(())
            })?;
        }
    }
    Ok(warnings)
}

impl ConfigSources {
    /// Reads the configuration and checks each value. The warnings are printed first, because a mistyped key may be the
    /// cause of an error.
    fn read(&self) -> Result<Values, AnyError> {
        let values = Values::read(listeners::known_keys(), self.process, self.conf.as_deref(), &self.sets)?;
        for warning in values.warnings() {
            cli_tools::print_error(&format!("warning: {warning}"));
        }
        values.check_types()?;
        if self.process.has_listeners() {
            listeners::Listeners::parse(&values)?;
        }
        Ok(values)
    }
}

#[cfg(test)]
mod tests {
    use hulse_config::{CLUSTER_DYNAMIC_KEYS, DYNAMIC_KEYS};

    use super::*;

    #[test]
    fn the_page_of_keys_is_current() {
        let known = listeners::known_keys();
        let [standalone, broker] = [ProcessKind::Standalone, ProcessKind::Broker].map(|process| known.rows(process));
        let (both, alone): (Vec<_>, Vec<_>) = standalone.into_iter().partition(|row| broker.contains(row));
        let clustered = broker.into_iter().filter(|row| !both.contains(row)).collect();
        let mut page = "# Configuration keys\n\nThis page lists every configuration key that Hulse supports. It is generated from the source code. \
            [Configuration](../operating/configuration.md) explains how to set keys.\nKeys marked with ↻ can be changed while a broker runs \
            (`hulse admin brokers update-dynamic-config`).\n"
            .to_owned();
        let mut described: Vec<[&str; 4]> = Vec::new();
        for (title, rows, changing) in [
            ("`hulse standalone` and `hulse broker`", both, DYNAMIC_KEYS),
            ("`hulse standalone` only", alone, &[]),
            ("`hulse broker` only", clustered, CLUSTER_DYNAMIC_KEYS.as_slice()),
            ("`hulse bookie` and `hulse autorecovery`", known.rows(ProcessKind::Bookie), &[]),
            ("`hulse proxy`", known.rows(ProcessKind::Proxy), &[]),
        ] {
            page += &format!("\n## {title}\n\n");
            // A key that has had several descriptions is repeated, because "above" would be ambiguous.
            let (repeated, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| {
                described.iter().filter(|earlier| earlier[0] == row[0]).eq([row]) && !changing.contains(&row[0])
            });
            if !repeated.is_empty() {
                let keys = Vec::from_iter(repeated.iter().map(|row| row[0])).join("`, `");
                page += &format!("These keys have the same default and meaning as above: `{keys}`.\n\n");
            }
            described.extend(rows.iter().copied());
            page += "| Key | Default | Unit | Description |\n|--|--|--|--|\n";
            for [key, default, unit, meaning] in rows {
                let mark = if changing.contains(&key) { " ↻" } else { "" };
                let default = if default.is_empty() { String::new() } else { format!("`{default}`") };
                page += &format!("| `{key}`{mark} | {default} | {unit} | {} |\n", meaning.replace('|', "\\|"));
            }
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/keys.md");
        if std::env::var_os("WRITE_DOCS").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        let is_current = std::fs::read_to_string(path).unwrap() == page;
        assert!(is_current, "docs/reference/keys.md is not current: run this test with WRITE_DOCS=1");
    }
}
