//! Derives the settings of a node's broker and bookie from one configuration.

use hulse_config::memory::{Budget, ByteSize};
use hulse_config::{Bookie as BookieKeys, Cluster, ServingKeys, Values};
use ledger::Narrowing;
use thiserror::Error;

use super::Args;
use crate::exposure::is_loopback;
use crate::functions::FunctionsConfig;
use crate::machine::Machine;
use crate::process::AnyError;
use crate::{bookie, broker};

/// The smallest memory limit at which the bookie's quarter still holds the largest message.
const SMALLEST_LIMIT: ByteSize = ByteSize(128 << 20);

/// The allowance for the headers that a request to a bookie carries in addition to the message.
const HEADERS_BYTES: u32 = 64 << 10;

pub(super) struct Settings {
    pub(super) broker: broker::Config,
    pub(super) bookie: BookieKeys,
    /// The advertised host, as it is written before a port.
    pub(super) host: String,
    /// Whether the node advertises a loopback address without `allowLoopback`, although the store is on another machine.
    pub(super) has_doubtful_address: bool,
    /// The absolute path of the data directory.
    pub(super) folder: String,
    /// Whether the configuration store and BookKeeper's store are the metadata store.
    pub(super) has_one_store: bool,
    pub(super) has_authentication: bool,
    pub(super) has_own_recovery_delay: bool,
    pub(super) has_own_garbage_interval: bool,
    pub(super) narrowing: Narrowing,
    /// The limit of the whole process. The bookie has at most a quarter of it, and `budget` divides the other three.
    pub(super) memory: ByteSize,
    pub(super) bookie_memory: ByteSize,
    pub(super) budget: Budget,
    pub(super) data_dir: std::path::PathBuf,
}

#[derive(Debug, Error)]
enum SettingsError {
    #[error("the memory limit is too small for a node: it must be at least {SMALLEST_LIMIT}")]
    Memory,
    #[error("the path of the data directory must be UTF-8 without a comma")]
    Folder,
    #[error("metadataServiceUri names another store or root than the broker uses for its bookies: remove the key")]
    OtherStore,
}

impl Settings {
    pub(super) fn new(values: &mut Values, args: &Args, machine: &dyn Machine) -> Result<Settings, AnyError> {
        let folder = std::path::PathBuf::from_iter(std::path::absolute(&args.data_dir)?.components());
        let folder = folder.to_str().filter(|text| !text.contains(',')).ok_or(SettingsError::Folder)?.to_owned();
        values.set_default("journalDirectory", &folder);
        values.set_default("ledgerDirectories", &folder);
        let (has_one_store, keys) = (derive_bookie_keys(values)?, Cluster::parse(values)?);
        let host = broker::advertised_host(&keys.advertised_address, keys.bind_address.0)?;
        // Only a loopback address that nobody chose is a mistake, and only if the cluster has other machines.
        let is_chosen = !keys.advertised_address.is_empty() || !keys.bind_address.0.is_unspecified();
        let has_local_store = [&keys.metadata_store_url, &keys.zookeeper_servers]
            .iter()
            .any(|url| url.contains("[::1]") || url.split([':', '/', ',']).any(is_loopback));
        let has_doubtful_address = is_loopback(&host) && !has_local_store && !BookieKeys::parse(values)?.allow_loopback;
        if is_chosen || !has_doubtful_address {
            values.set_default("allowLoopback", "true");
        }
        values.set_default("advertisedAddress", &host);
        let bookie = BookieKeys::parse(values)?;
        let files = [&args.functions_worker_conf, &args.sources.conf].map(Option::as_deref);
        let functions = FunctionsConfig::read(values, files[0], files[1], None)?.on_node(&args.data_dir, &bookie);
        let memory =
            Some(args.limit.size(machine)).filter(|size| *size >= SMALLEST_LIMIT).ok_or(SettingsError::Memory)?;
        let has_ack_quorum = values.text("managedLedgerDefaultAckQuorum").is_some_and(|text| !text.is_empty());
        Ok(Settings {
            broker: broker::Config::parse(values, functions)?,
            bookie,
            data_dir: args.data_dir.clone(),
            host,
            has_doubtful_address,
            folder,
            has_one_store,
            has_authentication: hulse_config::AuthenticationKeys::parse(values)?.is_enabled,
            has_own_recovery_delay: values.is_chosen("lostBookieRecoveryDelay"),
            has_own_garbage_interval: values.is_chosen("gcWaitTime"),
            narrowing: if has_ack_quorum { Narrowing::ToAckQuorum } else { Narrowing::ToOnlyBookie },
            memory,
            bookie_memory: ByteSize(args.limit.storage_size(machine).0 / 4),
            budget: args.limit.budget_of(|whole| ByteSize(whole.0 / 4 * 3), machine),
        })
    }
}

/// Runs the configuration checks that startup performs before it opens anything.
pub(crate) fn check(values: &mut Values) -> Result<(), AnyError> {
    derive_bookie_keys(values)?;
    values.set_default("clusterName", super::joining::DEFAULT_NAME);
    broker::check(values)?;
    bookie::check(values)
}

/// Gives the bookie the broker's store and message size. Returns [`Settings::has_one_store`].
pub(super) fn derive_bookie_keys(values: &mut Values) -> Result<bool, AnyError> {
    let keys = Cluster::parse(values)?;
    let stores = broker::ClusterSettings::named(super::joining::DEFAULT_NAME, &keys)?;
    values.set_default("metadataServiceUri", &keys.bookkeeper_metadata_service_uri);
    values.set_default("metadataServiceUri", &format!("metadata-store:{}", stores.metadata));
    let frame_bytes = ServingKeys::parse(values)?.max_message_size.0.max(5 << 20) + HEADERS_BYTES;
    values.set_default("nettyMaxFrameSizeBytes", &frame_bytes.to_string());
    let own = bookie::ClusterSettings::from_keys(&BookieKeys::parse(values)?)?.metadata;
    if own.store != stores.bookkeeper.store || own.ledgers_root != stores.bookkeeper.ledgers_root {
        return Err(SettingsError::OtherStore.into());
    }
    Ok(own.store == stores.metadata && own.store == stores.configuration)
}
