//! Decides whether the bookie port demands the cluster's [`PortKey`], and warns of what a secured node leaves open.
//!
//! The key is in the metadata store, so the port admits exactly those who may use that store. Unless
//! `bookieAuthenticationEnabled` says otherwise, a bookie demands the key if the cluster has one.

use std::net::IpAddr;
use std::path::PathBuf;
use std::{fs, io};

use bookkeeper_proto::LedgersRoot;
use bookkeeper_proto::identity::PortKey;
use hulse_config::Bookie as Keys;
use metadata::{Address, Expected, MetadataError, MetadataStore};
use runtime::random;
use tracing::warn;

use super::ClusterSettings;
use crate::files::write_durably;
use crate::process::AnyError;

/// A copy of the key in each directory, for a start without metadata.
const KEY_FILE: &str = "PORT_KEY-1";

/// Returns the key that the port demands. `is_first` says that this node has authentication, and has just formed its cluster.
pub(super) async fn port_key(
    keys: &Keys,
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    is_first: bool,
) -> Result<Option<PortKey>, MetadataError> {
    let (path, configured) = (PortKey::path(root), keys.authenticates_clients.0);
    loop {
        match store.get(&path).await? {
            None if configured.unwrap_or(is_first) => {}
            node => return Ok(node.filter(|_| configured != Some(false)).map(|node| PortKey(node.value))),
        }
        match store.put(&path, random::value::<[u8; 32]>().to_vec().into(), Expected::Absent).await {
            Err(error) if !error.is_bad_version() => return Err(error),
            _ => {}
        }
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

/// Names the ways around the authentication of a node.
pub(super) fn warn_of_open_access(keys: &Keys, cluster: &ClusterSettings, key: Option<&PortKey>) {
    let tls = super::settings::tls(keys).ok().flatten();
    if key.is_none() && !tls.is_some_and(|tls| tls.is_required && tls.require_client_certificate) {
        warn!(
            port = keys.bookie_port,
            "anyone who reaches the bookie port can read and write messages; once all servers run this release, restart the \
             nodes one by one with bookieAuthenticationEnabled=true"
        );
    }
    if keys.http_server_enabled && !keys.http_server_host.parse().is_ok_and(|host: IpAddr| host.is_loopback()) {
        warn!(
            port = keys.http_server_port,
            "the bookie's HTTP API has no authentication; restrict it with httpServerHost"
        );
    }
    let options = &cluster.connect_options;
    let file = options.config_path.as_ref().and_then(|path| fs::read(path).ok()).unwrap_or_default();
    let file = java_properties::text(&file);
    if !matches!(cluster.metadata.store, Address::Memory { .. }) && !options.private_nodes && !restricts_access(&file) {
        warn!(
            "anyone who reaches the metadata store can read the key of the bookie ports there, which gives access to all \
             messages, and can gain all rights by writing to it; make the store demand credentials, and name them in \
             metadataStoreConfigPath"
        );
    }
}

/// Whether a store's configuration file has a client certificate, a user of etcd, or ZooKeeper's ACLs.
fn restricts_access(file: &str) -> bool {
    file.lines().filter_map(|line| line.split_once(['=', ':'])).any(|(key, value)| {
        ["tlsKeyFilePath", "user", "zookeeper.ssl.keyStore.location", "zkEnableSecurity"].contains(&key.trim())
            && !["", "false"].contains(&value.trim())
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn encryption_alone_does_not_restrict_a_store() {
        let files = ["", "useTls: true\n# user: a", "zkEnableSecurity=false", "user: a", "zkEnableSecurity = true"];
        assert_eq!(files.map(super::restricts_access), [false, false, false, true, true]);
    }
}
