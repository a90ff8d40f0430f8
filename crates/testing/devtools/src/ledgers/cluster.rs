//! Creates clients of the cluster under test, and kills and restarts its bookies.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieId, LedgersRoot};
use bytes::Bytes;
use ledger::directory::{DirectoryConfig, DirectoryStores, RegisteredBookies};
use ledger::remote::{RemoteBookie, RemoteConfig, resolve};
use ledger::{Ledgers, LedgersConfig, Quorums};
use metadata::{ConnectOptions, MetadataStore, ServiceUri};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::outcome::{NotPassed, Outcome, equal};
use crate::bench::bookie::Version;
use crate::run;

/// The ledger password, which the test programs of other clients also use.
const PASSWORD: &[u8] = b"secret";

/// The timeout of one request to a bookie.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for work that runs while bookies are down.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(150);

/// The commands that kill and restart bookies.
#[derive(clap::Args, Clone, Default)]
pub(crate) struct BookieControl {
    /// Command that kills a bookie; the port is appended. Without it, `kill PORT` is printed and an input line signals
    /// completion
    #[arg(long, value_name = "COMMAND", requires = "start")]
    kill: Option<String>,
    /// Command that restarts a bookie on its existing data and returns once it is serving
    #[arg(long, value_name = "COMMAND", requires = "kill")]
    start: Option<String>,
}

/// A running cluster.
pub(super) struct Cluster {
    uri: ServiceUri,
    version: Version,
    control: BookieControl,
}

impl Cluster {
    pub(super) fn new(uri: &ServiceUri, version: Version, bookie_control: &BookieControl) -> Cluster {
        Cluster { uri: uri.clone(), version, control: bookie_control.clone() }
    }

    /// Creates a client with its own session and connections, so that it shares only the bookies and the metadata with
    /// other clients.
    pub(super) async fn client(&self) -> Outcome<Client> {
        let root = LedgersRoot::default();
        equal(self.uri.ledgers_root.as_str(), root.as_str(), "the ledgers root")?;
        let store = metadata_remote::connect(&self.uri.store, &ConnectOptions::default()).await?;
        let config = RemoteConfig {
            protocol: self.version.protocol(),
            add_timeout: REQUEST_TIMEOUT,
            read_timeout: REQUEST_TIMEOUT,
            ..RemoteConfig::default()
        };
        let stores = DirectoryStores { ledgers: store.clone(), root, racks: store.clone() };
        let (placement, rng) = (DirectoryConfig::default(), rand::make_rng());
        let bookies = RegisteredBookies::follow(stores, placement, config.clone(), rng, &Handle::current()).await?;
        Ok(Client { store, bookies: Arc::new(bookies), config })
    }

    /// Kills `bookies`, runs `work`, and restarts them whether or not it succeeded.
    pub(super) async fn without<T>(&self, bookies: &[BookieId], work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        for bookie in bookies {
            self.kill(bookie).await?;
        }
        let done = timeout(OUTAGE_TIMEOUT, work).await;
        for bookie in bookies {
            self.control_bookie("start", self.control.start.as_deref(), bookie).await?;
        }
        done?
    }

    pub(super) async fn kill(&self, bookie: &BookieId) -> Outcome {
        self.control_bookie("kill", self.control.kill.as_deref(), bookie).await
    }

    async fn control_bookie(&self, what: &str, command: Option<&str>, bookie: &BookieId) -> Outcome {
        let port = bookie.0.rsplit(':').next().unwrap_or_default();
        let (request_line, command) = (format!("{what} {port}"), command.map(|command| format!("{command} {port}")));
        // Block on another thread, because this one serves the sessions and connections.
        let done = spawn_blocking(move || match command {
            Some(command) => {
                run::command("sh", &["-c", &command], &[]).map_err(|run::Failed(why)| NotPassed::Failed(why))
            }
            None => prompt(&request_line),
        });
        done.await?
    }
}

/// Prints a line and waits for a line on standard input.
pub(super) fn prompt(line: &str) -> Outcome {
    println!("{line}");
    match std::io::stdin().read_line(&mut String::new())? {
        0 => Err(NotPassed::Skipped(format!("no response to `{line}` on standard input"))),
        _ => Ok(()),
    }
}

/// A metadata session and bookie connections, from which ledger clients are created.
pub(super) struct Client {
    pub(super) store: Arc<dyn MetadataStore>,
    pub(super) bookies: Arc<RegisteredBookies>,
    config: RemoteConfig,
}

impl Client {
    /// Returns a ledger client. `quorums` are the ensemble size, write quorum and ack quorum of new ledgers.
    pub(super) fn ledgers(&self, quorums: (u32, u32, u32)) -> Ledgers {
        let password = Bytes::from_static(PASSWORD);
        self.ledgers_with(quorums, LedgersConfig { password, ..LedgersConfig::default() })
    }

    pub(super) fn ledgers_with(&self, (ensemble, write, ack): (u32, u32, u32), config: LedgersConfig) -> Ledgers {
        let quorums = Quorums::new(ensemble, write, ack).expect("the cases use valid quorums");
        let config = LedgersConfig { quorums, ..config };
        Ledgers::with_bookies(self.store.clone(), self.bookies.clone(), config, rand::make_rng())
    }

    /// Returns a client for requests to one specific bookie.
    pub(super) async fn bookie(&self, id: &BookieId) -> Outcome<RemoteBookie> {
        let (host, port) = resolve(&*self.store, &LedgersRoot::default(), id).await?;
        Ok(RemoteBookie::new(&format!("{host}:{port}"), self.config.clone(), &Handle::current()))
    }
}
