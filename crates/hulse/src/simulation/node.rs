//! A simulated machine, and the process that runs on it.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bookie::BookieConfig;
use bookie_server::wire::{DiskSpace, Space};
use broker::api::HostSample;
use clap::Parser as _;
use disk::simulated::SimDisk;
use metadata::{Address, ConnectError, ConnectOptions, EmbeddedStore, Event, MemoryStore, MetadataStore};
use runtime::TaskKind;
use runtime::simulation::Process;
use tiered_storage::ObjectStore;
use tokio::sync::oneshot;

use super::objects::Objects;
use super::store::{SESSION_TIMEOUT, StoreConnection};
use crate::cli::{Cli, Command};
use crate::data_folder::DataFolderError;
use crate::machine::{Machine, OpenFolder};
use crate::process::{AnyError, ShutdownSignal};
use crate::{cluster_init, standalone};

const DATA_DIR: &str = "--data-dir=";
const BOOKIE_ID: &str = "--set=bookieId=";

thread_local! {
    static LOG_CONFIG: RefCell<BookieConfig> = RefCell::default();
    static REPORTED_SESSION_TIMEOUT: Cell<Duration> = const { Cell::new(SESSION_TIMEOUT) };
}

/// Tells the servers that start from now on that their session lasts this long, so that they keep their topics in a
/// shorter pause. The session of one that is cut from the store still expires after [`SESSION_TIMEOUT`].
pub(super) fn report_session_timeout(timeout: Duration) {
    REPORTED_SESSION_TIMEOUT.set(timeout);
}

/// Gives the servers that start from now on smaller segments and a smaller reserve, so that their disks fill cheaply.
pub(super) fn shrink_logs(segment_bytes: u64, reserve_bytes: u64) {
    let commit_bytes = segment_bytes as usize / 16;
    LOG_CONFIG.set(BookieConfig { segment_bytes, reserve_bytes, commit_bytes, ..BookieConfig::default() });
}

/// A machine with one process. Clones are the same machine.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) host: IpAddr,
    command_line: Rc<RefCell<Vec<String>>>,
    life: Rc<RefCell<Life>>,
}

/// One run of a node's process.
struct Life {
    process: Process,
    machine: SimulatedMachine,
    signal: Option<oneshot::Sender<&'static str>>,
    error: Rc<RefCell<String>>,
}

#[derive(Clone)]
pub(super) struct SimulatedMachine {
    pub(super) store: Arc<StoreConnection>,
    pub(super) disk: SimDisk,
    /// The store of a standalone, which takes the place of `store`.
    pub(super) embedded: Arc<OnceLock<Weak<EmbeddedStore>>>,
    pub(super) objects: Objects,
}

/// The space that every bookie reports to its clients. The real disk's would change the history of a seed.
struct FixedSpace;

impl Node {
    pub(super) fn start(host: IpAddr, command_line: Vec<String>, machine: SimulatedMachine) -> Node {
        Node {
            host,
            life: Rc::new(Life::start(host, command_line.clone(), machine).into()),
            command_line: Rc::new(command_line.into()),
        }
    }

    /// Fails if the process has ended.
    pub(super) fn check(&self) -> Result<(), String> {
        match self.process().is_alive() {
            true => Ok(()),
            false => Err(format!("{} has exited: {}", self.host, self.error())),
        }
    }

    pub(super) fn process(&self) -> Process {
        self.life.borrow().process
    }

    pub(super) fn machine(&self) -> SimulatedMachine {
        self.life.borrow().machine.clone()
    }

    pub(super) fn ask_to_stop(&self) {
        // The process may have ended.
        let _ = self.life.borrow_mut().signal.take().map(|signal| signal.send("SIGTERM"));
    }

    /// Starts the process again, after it has ended.
    pub(super) fn restart(&self, disk: SimDisk) {
        let SimulatedMachine { store, objects, .. } = self.machine();
        let machine = SimulatedMachine::new(&store.0, objects, disk);
        self.life.replace(Life::start(self.host, self.command_line.borrow().clone(), machine));
    }

    /// Gives a key this value from the next start on. `setting` has the form `KEY=VALUE`, or is an option.
    pub(super) fn set(&self, setting: &str) {
        if setting.starts_with("--") {
            return self.command_line.borrow_mut().push(setting.to_owned());
        }
        let (mut words, earlier) =
            (self.command_line.borrow_mut(), format!("--set={}=", setting.split('=').next().unwrap()));
        words.retain(|word| !word.starts_with(&earlier));
        words.push(format!("--set={setting}"));
    }

    /// The error with which the process has ended, or an empty text.
    pub(super) fn error(&self) -> String {
        self.life.borrow().error.borrow().clone()
    }

    /// The directory with the cookie and the store mark of `hulse node`.
    pub(super) fn folder(&self) -> PathBuf {
        self.command_line.borrow().iter().find_map(|word| word.strip_prefix(DATA_DIR)).unwrap().into()
    }

    /// Gives each of two machines the directory of the other, from their next start on.
    pub(super) fn swap_folders(&self, other: &Node) {
        for (ours, theirs) in self.command_line.borrow_mut().iter_mut().zip(&mut *other.command_line.borrow_mut()) {
            if ours.starts_with(DATA_DIR) || ours.starts_with(BOOKIE_ID) {
                std::mem::swap(ours, theirs);
            }
        }
    }

    /// Starts another machine with a copy of the disk, and with `folder` as its directory.
    pub(super) fn start_clone(&self, host: IpAddr, folder: &Path) -> Node {
        let adapt = |word: &String| match word {
            _ if word.starts_with(DATA_DIR) => format!("{DATA_DIR}{}", folder.display()),
            _ if word.starts_with(BOOKIE_ID) => word.clone(),
            _ => word.replace(&self.host.to_string(), &host.to_string()),
        };
        let SimulatedMachine { store, objects, disk, .. } = self.machine();
        let machine = SimulatedMachine::new(&store.0, objects, disk.after_kill(0));
        Node::start(host, self.command_line.borrow().iter().map(adapt).collect(), machine)
    }
}

impl Life {
    fn start(host: IpAddr, command_line: Vec<String>, machine: SimulatedMachine) -> Life {
        let ((signal, shutdown), error) = (ShutdownSignal::new(), Rc::<RefCell<String>>::default());
        let (own_machine, own_error) = (machine.clone(), error.clone());
        let process = Process::start(host, async move {
            if let Err(error) = Box::pin(run(&command_line, &own_machine, shutdown)).await {
                own_error.replace(cli_tools::chain(&*error));
            }
        });
        Life { process, machine, signal: Some(signal), error }
    }
}

pub(super) async fn run(
    command_line: &[String],
    machine: &SimulatedMachine,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    match Cli::try_parse_from(command_line)?.command {
        Command::InitializeClusterMetadata(args) => cluster_init::initialize(args, machine).await,
        Command::Bookie(args) => crate::bookie::configure(&args, machine)?(shutdown).await,
        Command::Broker(args) => crate::broker::configure(&args, machine)?(shutdown).await,
        Command::Node(args) => crate::node::configure(&args, machine)?(shutdown).await,
        Command::Standalone(args) => Box::pin(run_standalone(&args, machine, shutdown)).await,
        other => panic!("{other:?} is not simulated"),
    }
}

async fn run_standalone(
    args: &standalone::Args,
    machine: &SimulatedMachine,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    let (config, values) = standalone::configure(args)?;
    values.warn_about_unused_keys();
    let server =
        standalone::Running::start_on(machine, Some(Arc::new(machine.disk.clone())), args, config, None).await?;
    machine.embedded.get_or_init(|| Arc::downgrade(&server.storage.metadata));
    // The machine's own store only counts.
    let (mut changes, counter) = (server.storage.metadata.watch("/"), machine.store.clone());
    runtime::spawn(TaskKind::Job("counting metadata writes"), async move {
        while let Some(event) = changes.next().await {
            if !matches!(event, Event::ChildrenChanged { .. }) {
                counter.count_write();
            }
        }
    });
    shutdown.wait().await;
    server.stop().await;
    Ok(())
}

impl SimulatedMachine {
    pub(super) fn new(store: &MemoryStore, objects: Objects, disk: SimDisk) -> Self {
        let session = store.connect();
        session.set_session_timeout(REPORTED_SESSION_TIMEOUT.get());
        SimulatedMachine { store: Arc::new(StoreConnection::new(session)), disk, embedded: Arc::default(), objects }
    }
}

#[async_trait]
impl Machine for SimulatedMachine {
    async fn connect_store(&self, _: &Address, _: &ConnectOptions) -> Result<Arc<dyn MetadataStore>, ConnectError> {
        Ok(self.store.clone())
    }

    /// The simulated store never goes back in time, so a process without a session gets no other one either.
    fn reconnect(&self, _: Address, _: ConnectOptions) -> bookie_server::continuity::Reconnect {
        Box::new(|within| {
            Box::pin(async move {
                tokio::time::sleep(within).await;
                None
            })
        })
    }

    fn open_folder(&self, _: &Path) -> Result<OpenFolder, DataFolderError> {
        Ok(OpenFolder { disk: Arc::new(self.disk.clone()), supports_direct: true })
    }

    fn disk_space(&self, _: Vec<PathBuf>) -> Arc<dyn DiskSpace> {
        Arc::new(FixedSpace)
    }

    fn object_store(&self) -> Option<Arc<dyn ObjectStore>> {
        Some(Arc::new(self.objects.clone()))
    }

    fn usage_probe(&self) -> fn(u64) -> HostSample {
        |memory_limit_bytes| HostSample { memory_limit_bytes, cores: runtime::cores() as f64, ..HostSample::default() }
    }

    fn log_config(&self) -> BookieConfig {
        LOG_CONFIG.with_borrow(Clone::clone)
    }

    fn has_output(&self) -> bool {
        false
    }
}

impl DiskSpace for FixedSpace {
    fn space(&self) -> std::io::Result<Space> {
        Ok(Space { total_bytes: 256 << 30, free_bytes: 128 << 30 })
    }
}
