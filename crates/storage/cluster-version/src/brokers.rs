//! Reads from the registrations of brokers which version each supports.

use std::collections::BTreeMap;

use metadata::{MetadataError, MetadataStore};
use serde::{Deserialize, Serialize};

use crate::ClusterVersion;

/// The parent of the registrations that the brokers of Hulse 0.4.0 and later have in addition.
pub const HULSE_BROKERS: &str = "/hulse/brokers";

/// The parent of the nodes by which brokers of any kind and release register for Pulsar's clients.
pub const PULSAR_BROKERS: &str = "/loadbalance/brokers";

/// Releases without a cluster version announce these instead, and look for them before they write. Add none.
const RELEASED_FLAGS: [(&str, ClusterVersion); 4] = [
    ("pages-1", ClusterVersion::V0_5),
    ("amqp-records-2", ClusterVersion::V0_5),
    ("remainders-1", ClusterVersion::V0_6),
    ("amqp-policies-1", ClusterVersion::V0_6),
];

/// The fields by which a registration below [`HULSE_BROKERS`] says what its broker supports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Announcement {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    formats: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    cluster_version: String,
}

/// The newest version that each broker below [`HULSE_BROKERS`] supports, by its id.
#[derive(Default)]
pub(crate) struct Brokers(pub(crate) BTreeMap<String, ClusterVersion>);

impl Announcement {
    pub fn of_this_release() -> Self {
        Self {
            formats: RELEASED_FLAGS.map(|(flag, _)| flag.to_owned()).into(),
            cluster_version: ClusterVersion::NEWEST.to_string(),
        }
    }

    fn supported(&self) -> ClusterVersion {
        let flags = RELEASED_FLAGS.into_iter().filter(|(flag, _)| self.formats.iter().any(|format| format == flag));
        ClusterVersion::supported_by(&self.cluster_version)
            .or_else(|| flags.map(|(_, version)| version).max())
            .unwrap_or(ClusterVersion::V0_4)
    }
}

impl Brokers {
    /// Reads the registrations that are not known yet. The caller removes those that have changed.
    pub(crate) async fn refresh(&mut self, store: &dyn MetadataStore) -> Result<(), MetadataError> {
        let ids = store.children_from_view(HULSE_BROKERS).await?;
        self.0.retain(|id, _| ids.contains(id));
        for id in ids {
            if !self.0.contains_key(&id)
                && let Some(node) = store.get_from_view(&format!("{HULSE_BROKERS}/{id}")).await?
            {
                self.0.insert(id, serde_json::from_slice::<Announcement>(&node.value).unwrap_or_default().supported());
            }
        }
        Ok(())
    }

    pub(crate) fn oldest(&self) -> ClusterVersion {
        self.0.values().copied().min().unwrap_or(ClusterVersion::NEWEST)
    }

    /// Returns the brokers that announce nothing: Java brokers, those before 0.4.0, and those that are starting.
    pub(crate) async fn unknown(&self, store: &dyn MetadataStore) -> Result<Vec<String>, MetadataError> {
        let mut ids = store.children_from_view(PULSAR_BROKERS).await?;
        ids.retain(|id| !self.0.contains_key(id));
        Ok(ids)
    }
}
