//! Decides whether the ports of a bookie demand the cluster's [`PortKey`], and warns of what a secured one leaves open.
//!
//! The key is in the metadata store, so the ports admit exactly those who may use that store. Unless
//! `bookieAuthenticationEnabled` is false, a bookie demands the key from the moment at which the cluster has one. A secured
//! server creates it as soon as the cluster version allows that. Clients read it when they are first challenged, so nothing
//! needs a restart.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bookie_server::http::Access;
use bookie_server::wire::Server;
use bookkeeper_proto::LedgersRoot;
use bookkeeper_proto::identity::PortKey;
use cluster_version::{Feature, VersionError};
use conditions::Monitor;
use futures_util::stream;
use hulse_config::Bookie as Keys;
use metadata::{Expected, MetadataError, MetadataStore};
use runtime::{BackgroundJob, random};
use tokio::sync::watch;
use tracing::{info, warn};

use super::ClusterSettings;
use crate::files::write_durably;
use crate::process::AnyError;

/// A copy of the key in each directory, for a start without metadata.
const KEY_FILE: &str = "PORT_KEY-1";

/// Each bookie ends its earlier connections at a random time within this, so that a writer loses only one at once.
const ENDING_MS: u64 = 5000;

/// What the ports of a bookie or of auto-recovery demand at present.
pub(crate) struct Admission<'a> {
    keys: &'a Keys,
    root: LedgersRoot,
    access: watch::Sender<Access>,
}

impl<'a> Admission<'a> {
    /// Reads what the cluster demands. `closes_cluster` says that the key is to be created, unless the keys forbid that.
    pub(crate) async fn start(
        keys: &'a Keys,
        store: &dyn MetadataStore,
        root: &LedgersRoot,
        closes_cluster: bool,
    ) -> Result<Self, VersionError> {
        if keys.authenticates_clients.0.unwrap_or(closes_cluster) {
            create_key(store, root).await?;
        }
        let admission = Admission { keys, root: root.clone(), access: watch::Sender::default() };
        admission.refresh(store).await?;
        Ok(admission)
    }

    pub(crate) fn access(&self) -> watch::Receiver<Access> {
        self.access.subscribe()
    }

    pub(super) fn key(&self) -> Option<PortKey> {
        self.access.borrow().key.clone()
    }

    /// Keeps [`Self::access`] up to date.
    pub(crate) async fn follow(&self, store: &dyn MetadataStore) -> Infallible {
        let paths = [PortKey::path(&self.root), cluster_version::NODE.to_owned()];
        let changes = stream::select_all(paths.map(|path| store.watch(&path).into_stream()));
        BackgroundJob::new("look for the key of the bookie ports").run(changes, || self.refresh(store)).await;
        std::future::pending().await
    }

    /// Closes the bookie port when the cluster gets its key.
    pub(super) async fn close_in_time(&self, server: &Server, folders: &[PathBuf]) -> Infallible {
        let key =
            self.access().wait_for(|access| access.key.is_some()).await.ok().and_then(|access| access.key.clone());
        if let Some(earlier) = key.clone().and_then(|key| server.demand(key)) {
            info!("the bookie port demands the cluster's key from now on");
            if let Err(error) = save(key.as_ref(), folders) {
                warn!(%error, "cannot save the key of the bookie port; a start without metadata would leave the port open");
            }
            tokio::time::sleep(Duration::from_millis(random::value::<u64>() % ENDING_MS)).await;
            earlier.end();
        }
        std::future::pending().await
    }

    /// Tells the log and the monitor of a secured server about the ways around its authentication.
    pub(super) fn report_open_access(&self, cluster: &ClusterSettings, monitor: &Monitor, host: &str) {
        let tls = super::settings::tls(self.keys).ok().flatten();
        if self.key().is_none() && !tls.is_some_and(|tls| tls.is_required && tls.require_client_certificate) {
            let is_chosen = self.keys.authenticates_clients.0 == Some(false);
            let cure = match is_chosen {
                true => "remove bookieAuthenticationEnabled=false, or set tlsClientAuthentication=true",
                false => "finalize the upgrade, or set bookieAuthenticationEnabled=true",
            };
            warn!(port = self.keys.bookie_port, cure, "anyone who reaches the bookie port can read and write messages");
            let access = self.access();
            let is_open = move || !is_chosen && access.borrow().key.is_none();
            crate::exposure::watch_port(monitor, host, "the bookie port", is_open);
        }
        if cluster.store().lacks_credentials() {
            warn!(
                "anyone who reaches the metadata store can read the key of the bookie ports there, which gives access to all \
                 messages, and can gain all rights by writing to it; make the store demand credentials, and name them in \
                 metadataStoreConfigPath"
            );
        }
    }

    /// A running process never opens a port again, and keeps its first key.
    async fn refresh(&self, store: &dyn MetadataStore) -> Result<(), VersionError> {
        if self.keys.authenticates_clients.0 == Some(false) {
            return Ok(());
        }
        let Some(key) = store.get(&PortKey::path(&self.root)).await? else { return Ok(()) };
        // BookKeeper alone stores no cluster version, so it has no upgrade to wait for.
        let guards_http = match store.get(cluster_version::NODE).await? {
            Some(version) => cluster_version::decode(Some(&version.value[..]))?.allows(Feature::ClosedPorts),
            None => true,
        };
        self.access.send_modify(|access| {
            access.key.get_or_insert(PortKey(key.value));
            access.guards_api |= guards_http;
            access.guards_metrics = access.guards_api && self.keys.guards_metrics.0 != Some(false);
        });
        Ok(())
    }
}

/// Makes all bookies of a cluster close their ports, as soon as its version allows that. Brokers with authentication run this.
pub(crate) async fn close_all_ports(store: Arc<dyn MetadataStore>, bookkeeper: Arc<dyn MetadataStore>) {
    let changes = store.watch(cluster_version::NODE).into_stream();
    let close = || async {
        let is_allowed = cluster_version::stored(&*store).await?.allows(Feature::ClosedPorts);
        if is_allowed {
            create_key(&*bookkeeper, &LedgersRoot::default()).await?;
        }
        Ok::<_, VersionError>(is_allowed)
    };
    BackgroundJob::new("close the ports of the bookies").until(changes, close).await;
}

/// Idempotent.
async fn create_key(store: &dyn MetadataStore, root: &LedgersRoot) -> Result<(), MetadataError> {
    let path = PortKey::path(root);
    if store.exists(&path).await? {
        return Ok(());
    }
    match store.put(&path, random::value::<[u8; 32]>().to_vec().into(), Expected::Absent).await {
        Err(error) if !error.is_bad_version() => Err(error),
        _ => Ok(()),
    }
}

/// Makes the directories' copies equal to `key`.
pub(super) fn save(key: Option<&PortKey>, folders: &[PathBuf]) -> Result<(), AnyError> {
    for file in folders.iter().map(|folder| folder.join(KEY_FILE)) {
        let saved = match key {
            Some(key) if !fs::read(&file).is_ok_and(|found| found == key.0) => write_durably(&file, &key.0),
            None if file.exists() => fs::remove_file(&file),
            Some(_) | None => Ok(()),
        };
        saved.map_err(|error| format!("cannot write `{}`: {error}", file.display()))?;
    }
    Ok(())
}

/// Returns the key that the port demanded at the last start with metadata.
pub(super) fn saved_key(keys: &Keys, folders: &[PathBuf]) -> Result<Option<PortKey>, AnyError> {
    let file = folders.first().ok_or("no directory is usable")?.join(KEY_FILE);
    match (keys.authenticates_clients.0, fs::read(&file)) {
        (Some(false), _) => Ok(None),
        (None, Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        (_, Ok(key)) => Ok(Some(PortKey(key.into()))),
        (_, Err(error)) => Err(format!("cannot read `{}`: {error}", file.display()).into()),
    }
}
