//! The stored home namespaces of roles. They are in the cluster's own metadata store, so each cluster has its own.

use broker_types::BrokerError;
use metadata::{Expected, Guard, MetadataStore as _};
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::{decode_form, encode_form};
use serde::{Deserialize, Serialize};

use super::{Tenancy, metadata_error};

/// The parent of one node for each role that has a home.
pub const HOMES: &str = "/hulse/role-homes";

const VERSION: u32 = 1;

/// The namespace in which the short names of a role resolve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Home {
    pub namespace: NamespaceName,
    pub giver: HomeGiver,
}

/// Who has decided that a role belongs to the tenant of its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HomeGiver {
    Superuser,
    TenantAdmin,
}

/// The value of a role's node. This is a stored format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredHome {
    version: u32,
    namespace: String,
    by_superuser: bool,
}

/// Returns the role whose home is at this path.
pub fn role_of_home(path: &str) -> Option<String> {
    decode_form(path.strip_prefix(HOMES)?.strip_prefix('/')?).map(String::from)
}

impl Tenancy {
    pub async fn roles_with_homes(&self) -> Result<Vec<String>, BrokerError> {
        Ok(self.children(HOMES).await?.iter().filter_map(|name| decode_form(name).map(String::from)).collect())
    }

    /// Reads a home from the store, with the version of its node. One that is corrupt counts as none, because it gives no rights.
    pub async fn home(&self, role: &str) -> Result<(Option<Home>, Expected), BrokerError> {
        let path = path(role);
        let node = self.store.get(&path).await.map_err(|error| metadata_error(&path, error))?;
        let Some(node) = node else { return Ok((None, Expected::Absent)) };
        let home = decode(&node.value);
        if home.is_none() {
            tracing::error!(path, "the home of a role is corrupt or of a later release, and is ignored: set it again");
        }
        Ok((home, node.stat.unchanged()))
    }

    pub async fn write_home(&self, role: &str, home: &Home, expected: Expected) -> Result<(), BrokerError> {
        self.write(&path(role), &StoredHome::from(home), expected).await
    }

    /// Idempotent.
    pub async fn remove_home(&self, role: &str) -> Result<(), BrokerError> {
        let path = path(role);
        match self.store.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    /// Removes a role's home if it is in this tenant, which `guard` is for.
    pub async fn remove_home_in(&self, guard: &Guard, tenant: &str, role: &str) -> Result<(), BrokerError> {
        let path = path(role);
        while let (Some(home), expected) = self.home(role).await?
            && home.namespace.tenant() == tenant
        {
            match guard.delete(&path, expected).await {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                deleted => return deleted.map_err(|error| metadata_error(&path, error)),
            }
        }
        Ok(())
    }
}

impl From<&Home> for StoredHome {
    fn from(Home { namespace, giver }: &Home) -> StoredHome {
        StoredHome { version: VERSION, namespace: namespace.to_string(), by_superuser: *giver == HomeGiver::Superuser }
    }
}

fn decode(value: &[u8]) -> Option<Home> {
    let stored = serde_json::from_slice::<StoredHome>(value).ok().filter(|stored| stored.version == VERSION)?;
    let giver = if stored.by_superuser { HomeGiver::Superuser } else { HomeGiver::TenantAdmin };
    Some(Home { namespace: NamespaceName::parse(&stored.namespace).ok()?, giver })
}

/// ZooKeeper refuses the names `.` and `..`.
fn path(role: &str) -> String {
    format!("{HOMES}/{}", encode_form(role).replace('.', "%2E"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_home_has_its_golden_path_and_text() {
        let golden = r#"{"version":1,"namespace":"acme/shop","bySuperuser":true}"#;
        let home = Home { namespace: "acme/shop".parse().unwrap(), giver: HomeGiver::Superuser };
        assert_eq!(crate::encode(&StoredHome::from(&home)), golden);
        assert_eq!(decode(golden.as_bytes()), Some(home));
        assert_eq!(decode(golden.replace('1', "2").as_bytes()), None);
        assert_eq!(path("a.b/c d"), "/hulse/role-homes/a%2Eb%2Fc+d");
        assert_eq!(role_of_home(&path("a.b/c d")).unwrap(), "a.b/c d");
    }
}
