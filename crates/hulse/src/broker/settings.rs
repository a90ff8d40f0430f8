//! Converts the cluster keys of a broker into typed settings.

use bookkeeper_proto::LedgersRoot;
use hulse_config::Cluster as Keys;
use ledger::Quorums;
use metadata::{Address, AddressError, ServiceUri};
use thiserror::Error;

/// The cluster's name, the addresses of its metadata stores, and the default quorums of its ledgers.
#[derive(Debug)]
pub(crate) struct ClusterSettings {
    pub(crate) cluster: String,
    pub(crate) metadata: Address,
    /// The configuration store, which several clusters may share. The same as `metadata` if none is configured.
    pub(crate) configuration: Address,
    /// The store for bookie registrations and ledger metadata. The same as `metadata` if none is configured.
    pub(crate) bookkeeper: ServiceUri,
    pub(crate) quorums: Quorums,
}

/// A missing key or an invalid combination of keys.
#[derive(Debug, Error)]
pub(crate) enum SettingsError {
    #[error("clusterName is not set: set it to the name that was given to `hulse initialize-cluster-metadata`")]
    NoCluster,
    #[error(
        "metadataStoreUrl is not set: expected for example zk:host:2181 or etcd:http://host:2379; to run without a metadata store, use `hulse standalone`"
    )]
    NoMetadata,
    #[error("reppMinimumRegionsForDurability is {regions}, which needs bookkeeperClientRegionawarePolicyEnabled=true")]
    NotRegionAware { regions: u32 },
    #[error(
        "managedLedgerDefaultAckQuorum is {ack}, so a message cannot be confirmed by the {regions} regions of reppMinimumRegionsForDurability: raise the quorums"
    )]
    AckQuorumBelowRegions { ack: u32, regions: u32 },
    #[error("{key} is invalid")]
    Address { key: &'static str, source: AddressError },
    #[error(
        "{key}={address} is an in-memory store, but a broker shares its metadata with bookies and other brokers: expected zk: or etcd:, or use `hulse standalone` for a single process"
    )]
    InMemoryStore { key: &'static str, address: Address },
    #[error("bookkeeperMetadataServiceUri names the root `{root}`: only /ledgers is supported in this version")]
    Root { root: String },
    #[error(
        "managedLedgerDefaultEnsembleSize={ensemble}, managedLedgerDefaultWriteQuorum={write}, managedLedgerDefaultAckQuorum={ack}: expected ensemble size >= write quorum >= ack quorum"
    )]
    Quorums { ensemble: u32, write: u32, ack: u32 },
}

impl ClusterSettings {
    pub(crate) fn from_keys(keys: &Keys) -> Result<ClusterSettings, SettingsError> {
        Self::named(&keys.cluster_name, keys)
    }

    /// Like [`Self::from_keys`], for a node, which learns the cluster's name from the store.
    pub(crate) fn named(name: &str, keys: &Keys) -> Result<ClusterSettings, SettingsError> {
        if name.is_empty() {
            return Err(SettingsError::NoCluster);
        }
        let metadata =
            address(("metadataStoreUrl", &keys.metadata_store_url), ("zookeeperServers", &keys.zookeeper_servers))?
                .ok_or(SettingsError::NoMetadata)?;
        let configuration = address(
            ("configurationMetadataStoreUrl", &keys.configuration_metadata_store_url),
            match keys.configuration_store_servers.as_str() {
                "" => ("globalZookeeperServers", keys.global_zookeeper_servers.as_str()),
                servers => ("configurationStoreServers", servers),
            },
        )?;
        let bookkeeper = match keys.bookkeeper_metadata_service_uri.as_str() {
            "" => format!("metadata-store:{metadata}"),
            uri => uri.to_owned(),
        };
        let key = "bookkeeperMetadataServiceUri";
        let bookkeeper: ServiceUri = bookkeeper.parse().map_err(|source| SettingsError::Address { key, source })?;
        if bookkeeper.ledgers_root != LedgersRoot::default().as_str() {
            return Err(SettingsError::Root { root: bookkeeper.ledgers_root });
        }
        let (ensemble, write, ack) = (keys.ensemble_size.0, keys.write_quorum.0, keys.ack_quorum.0);
        match keys.durable_regions {
            0 | 1 => {}
            regions if !keys.is_region_aware => return Err(SettingsError::NotRegionAware { regions }),
            regions if ack < regions => return Err(SettingsError::AckQuorumBelowRegions { ack, regions }),
            _ => {}
        }
        Ok(ClusterSettings {
            cluster: name.to_owned(),
            configuration: configuration.unwrap_or_else(|| metadata.clone()),
            metadata,
            bookkeeper,
            quorums: Quorums::new(ensemble, write, ack).ok_or(SettingsError::Quorums { ensemble, write, ack })?,
        })
    }
}

/// Parses the address in `key`, or in its legacy form `legacy` if `key` is not set.
fn address(key: (&'static str, &str), legacy: (&'static str, &str)) -> Result<Option<Address>, SettingsError> {
    let Some((key, text)) = [key, legacy].into_iter().find(|(_, text)| !text.is_empty()) else { return Ok(None) };
    match text.parse().map_err(|source| SettingsError::Address { key, source })? {
        address @ Address::Memory { .. } => Err(SettingsError::InMemoryStore { key, address }),
        address => Ok(Some(address)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hulse_config::{ProcessKind, Values};

    fn site(sets: &str) -> Result<ClusterSettings, String> {
        let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        let values = Values::collect(ProcessKind::Broker, None, std::iter::empty(), &sets).unwrap();
        ClusterSettings::from_keys(&Keys::parse(&values).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn store_addresses_default_to_the_metadata_store() {
        let check = |sets: &str, metadata: &str, configuration: &str, bookkeeper: &str| {
            let site = site(&format!("clusterName=c {sets}")).unwrap();
            let found = (site.metadata.to_string(), site.configuration.to_string(), site.bookkeeper.store.to_string());
            assert_eq!(found, (metadata.to_owned(), configuration.to_owned(), bookkeeper.to_owned()), "{sets}");
        };
        check("metadataStoreUrl=zk:a:1/x", "zk:a:1/x", "zk:a:1/x", "zk:a:1/x");
        check("zookeeperServers=a,b:1", "zk:a:2181,b:1", "zk:a:2181,b:1", "zk:a:2181,b:1");
        check("zookeeperServers=a:1 globalZookeeperServers=g:1", "zk:a:1", "zk:g:1", "zk:a:1");
        let other = "metadataStoreUrl=etcd:http://e:1 configurationMetadataStoreUrl=zk:c:1 bookkeeperMetadataServiceUri=zk://b:1/ledgers";
        check(other, "etcd:http://e:1", "zk:c:1", "zk:b:1");
    }

    #[test]
    fn invalid_settings_are_rejected() {
        for (sets, expected) in [
            ("", "clusterName is not set"),
            ("clusterName=c", "metadataStoreUrl is not set"),
            ("clusterName=c metadataStoreUrl=zk://a", "metadataStoreUrl is invalid"),
            ("clusterName=c metadataStoreUrl=memory:local", "`hulse standalone`"),
            ("clusterName=c metadataStoreUrl=a bookkeeperMetadataServiceUri=zk://a/x", "only /ledgers"),
            (
                "clusterName=c metadataStoreUrl=a managedLedgerDefaultAckQuorum=3",
                "managedLedgerDefaultAckQuorum=3: expected",
            ),
        ] {
            let error = site(sets).unwrap_err();
            assert!(error.contains(expected), "{sets}: {error}");
        }
    }
}
