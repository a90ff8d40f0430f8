//! The options of `pulsar standalone`, so that existing command lines keep working. Options that match what Hulse does
//! anyway are accepted; unsupported ones are rejected with the alternative to use.

use std::path::PathBuf;

use clap::Args;
use thiserror::Error;
use tracing::warn;

#[derive(Debug, Args)]
pub(super) struct Switches {
    /// Host that is advertised to clients; the same as the key advertisedAddress
    #[arg(short, long, value_name = "HOST")]
    advertised_address: Option<String>,
    /// Do not run Pulsar Functions (-nfw)
    #[arg(long)]
    no_functions_worker: bool,
    /// Has no effect: Hulse has no table service (-nss)
    #[arg(long, hide = true)]
    no_stream_storage: bool,
    #[arg(long, hide = true, value_name = "PORT")]
    bookkeeper_port: Option<u16>,
    #[arg(long, hide = true, value_name = "PORT")]
    zookeeper_port: Option<u16>,
    #[arg(long, hide = true, value_name = "PORT")]
    stream_storage_port: Option<u16>,
    #[arg(long, hide = true, value_name = "COUNT")]
    num_bookies: Option<u32>,
    #[arg(long, hide = true)]
    no_broker: bool,
    #[arg(long, hide = true)]
    only_broker: bool,
    #[arg(long, hide = true, value_name = "URL")]
    metadata_url: Option<String>,
    #[arg(long, hide = true, value_name = "DIR")]
    metadata_dir: Option<PathBuf>,
    #[arg(long, hide = true, value_name = "DIR")]
    zookeeper_dir: Option<PathBuf>,
    #[arg(long, hide = true, value_name = "DIR")]
    bookkeeper_dir: Option<PathBuf>,
    /// Run Pulsar Functions, configured by a file in the format of functions_worker.yml (-fwc)
    #[arg(long, value_name = "FILE")]
    functions_worker_conf: Option<PathBuf>,
}

/// An option of `pulsar standalone` that Hulse does not support, with the alternative to use.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("cannot start with {switch}: {instead}")]
pub(super) struct UnsupportedSwitch {
    switch: &'static str,
    instead: &'static str,
}

const ONE_FOLDER: &str = "all persistent data is stored in one directory; set it with --data-dir";
const CLUSTER: &str = "to run a broker with an external metadata store and bookies, use `hulse broker`";

impl Switches {
    pub(super) fn check(&self) -> Result<(), UnsupportedSwitch> {
        let refused = [
            (
                self.num_bookies.is_some_and(|count| count != 1),
                "--num-bookies",
                "a standalone server has exactly one bookie; for more, use `hulse bookie`",
            ),
            (self.no_broker, "--no-broker", "to run a bookie without a broker, use `hulse bookie`"),
            (self.only_broker, "--only-broker", CLUSTER),
            (self.metadata_url.is_some(), "--metadata-url", CLUSTER),
            (self.metadata_dir.is_some(), "--metadata-dir", ONE_FOLDER),
            (self.zookeeper_dir.is_some(), "--zookeeper-dir", ONE_FOLDER),
            (self.bookkeeper_dir.is_some(), "--bookkeeper-dir", ONE_FOLDER),
        ];
        let first = refused.into_iter().find(|(is_asked_for, ..)| *is_asked_for);
        first.map_or(Ok(()), |(_, switch, instead)| Err(UnsupportedSwitch { switch, instead }))
    }

    /// Returns the `KEY=VALUE` settings that the options stand for.
    pub(super) fn settings(&self) -> Vec<String> {
        let host = self.advertised_address.as_ref().map(|host| format!("advertisedAddress={host}"));
        let is_chosen = self.no_functions_worker || self.functions_worker_conf.is_some();
        host.into_iter()
            .chain(is_chosen.then(|| format!("functionsWorkerEnabled={}", !self.no_functions_worker)))
            .collect()
    }

    /// Returns the functions worker's configuration file, unless there is no worker.
    pub(super) fn worker_file(&self) -> Option<&std::path::Path> {
        self.functions_worker_conf.as_deref().filter(|_| !self.no_functions_worker)
    }

    /// Logs a warning for each port option, since none of these ports is opened. Call it after logging has started.
    pub(super) fn warn_about_unused_ports(&self) {
        let ports = [
            (self.bookkeeper_port, "--bookkeeper-port"),
            (self.zookeeper_port, "--zookeeper-port"),
            (self.stream_storage_port, "--stream-storage-port"),
        ];
        for (port, switch) in ports.into_iter().filter_map(|(port, switch)| Some((port?, switch))) {
            warn!(
                switch,
                port,
                "this port option has no effect: the bookie and the metadata store are only reachable inside this process"
            );
        }
    }
}

#[cfg(all(test, feature = "cli"))]
mod tests {
    use clap::Parser;

    use super::super::Args;

    /// Checks command lines of `pulsar standalone`, each with the option that is rejected, if any.
    #[test]
    fn pulsar_standalone_command_lines() {
        let check = |line: &str, expected: Option<&str>| {
            let line = ["hulse", "standalone"].into_iter().chain(line.split_whitespace()).map(Into::into);
            let arguments = cli_tools::long_options(line);
            let args = Args::try_parse_from(&arguments[1..]).unwrap();
            assert_eq!(args.original.check().err().map(|refused| refused.switch), expected, "{arguments:?}");
        };
        check("-nfw -nss", None);
        check("--no-functions-worker --no-stream-storage --wipe-data", None);
        check("-c standalone.conf -a localhost --num-bookies 1 --bookkeeper-port 3182", None);
        check("--config standalone.conf --advertised-address=localhost", None);
        check("-nfw -fwc conf/functions_worker.yml", None);
        check("-fwc conf/functions_worker.yml", None);
        check("--num-bookies 3", Some("--num-bookies"));
        check("--no-broker", Some("--no-broker"));
        check("--only-broker", Some("--only-broker"));
        check("--metadata-url zk:localhost:2181", Some("--metadata-url"));
        check("--zookeeper-dir a --bookkeeper-dir b", Some("--zookeeper-dir"));
    }
}
