//! What a process of a cluster takes from outside, besides that which the `runtime` crate provides.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bookie::BookieConfig;
use broker::api::HostSample;
use disk::Disk;
use hulse_config::memory::ByteSize;
use metadata::{Address, ConnectError, ConnectOptions, MetadataStore};

use crate::data_folder::{self, DataFolderError};

/// The environment variable with a size that takes the place of the machine's memory. It is meant for tests.
const TEST_MEMORY: &str = "HULSE_TEST_MEMORY";

/// The machine on which a broker or a bookie runs. The simulation has the other implementation.
#[async_trait]
pub(crate) trait Machine: Sync {
    #[cfg(feature = "cli")]
    async fn connect_store(
        &self,
        address: &Address,
        options: &ConnectOptions,
    ) -> Result<Arc<dyn MetadataStore>, ConnectError>;

    /// Returns what opens a further connection to a bookie's store.
    #[cfg(feature = "cli")]
    fn reconnect(&self, address: Address, options: ConnectOptions) -> bookie_server::continuity::Reconnect;

    /// Locks a directory for this process.
    fn open_folder(&self, path: &Path) -> Result<OpenFolder, DataFolderError>;

    /// Returns what measures the space that a bookie with these directories reports to its clients.
    #[cfg(feature = "cli")]
    fn disk_space(&self, folders: Vec<std::path::PathBuf>) -> Arc<dyn bookie_server::wire::DiskSpace>;

    /// Returns the object store that takes the place of those which the settings name.
    #[cfg(feature = "tiered-storage")]
    fn object_store(&self) -> Option<Arc<dyn tiered_storage::ObjectStore>>;

    /// Returns the function that measures the load, given the memory limit in bytes.
    fn usage_probe(&self) -> fn(u64) -> HostSample;

    /// Returns the memory that the process could take, if that is known.
    fn memory(&self) -> Option<ByteSize> {
        None
    }

    /// Returns the settings of a log that no key changes.
    fn log_config(&self) -> BookieConfig {
        BookieConfig::default()
    }

    /// Whether machines outside the cluster may reach its ports.
    fn has_neighbours(&self) -> bool {
        false
    }

    /// Whether the process prints to standard output that it is ready.
    fn has_output(&self) -> bool;
}

#[derive(Clone)]
pub(crate) struct OpenFolder {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) supports_direct: bool,
}

pub(crate) struct RealMachine;

#[async_trait]
impl Machine for RealMachine {
    #[cfg(feature = "cli")]
    async fn connect_store(
        &self,
        address: &Address,
        options: &ConnectOptions,
    ) -> Result<Arc<dyn MetadataStore>, ConnectError> {
        metadata_remote::connect_server(address, options).await
    }

    #[cfg(feature = "cli")]
    fn reconnect(&self, address: Address, options: ConnectOptions) -> bookie_server::continuity::Reconnect {
        Box::new(move |within| {
            let address = address.clone();
            let options = ConnectOptions { connect_deadline: within, operation_timeout: within, ..options.clone() };
            Box::pin(async move { metadata_remote::connect(&address, &options).await.ok() })
        })
    }

    fn open_folder(&self, path: &Path) -> Result<OpenFolder, DataFolderError> {
        data_folder::open(path, false).map(|disk| OpenFolder { supports_direct: disk.supports_direct(), disk })
    }

    #[cfg(feature = "cli")]
    fn disk_space(&self, folders: Vec<std::path::PathBuf>) -> Arc<dyn bookie_server::wire::DiskSpace> {
        Arc::new(bookie_server::wire::Folders(folders))
    }

    #[cfg(feature = "tiered-storage")]
    fn object_store(&self) -> Option<Arc<dyn tiered_storage::ObjectStore>> {
        None
    }

    fn usage_probe(&self) -> fn(u64) -> HostSample {
        |memory_limit_bytes| {
            let platform::machine::Network { received_bytes, sent_bytes, nic_speeds_mbps } =
                platform::machine::network();
            HostSample {
                cpu_time: platform::process::cpu_time().unwrap_or_default(),
                // This takes the CPU quota of a container into account.
                cores: runtime::cores() as f64,
                resident_bytes: platform::process::resident_bytes().unwrap_or(0),
                memory_limit_bytes,
                received_bytes,
                sent_bytes,
                nic_speeds_mbps,
            }
        }
    }

    fn memory(&self) -> Option<ByteSize> {
        let pretended = std::env::var(TEST_MEMORY).ok().and_then(|text| text.parse().ok());
        platform::machine::memory_bytes().map(|bytes| pretended.unwrap_or(ByteSize(bytes)))
    }

    fn has_neighbours(&self) -> bool {
        true
    }

    fn has_output(&self) -> bool {
        true
    }
}
