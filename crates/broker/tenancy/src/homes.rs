//! The stored home namespaces of roles. They are in the cluster's own metadata store, so each cluster has its own.

use bytes::Bytes;
use metadata::Mirrored;
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::{decode_form, encode_form};
use serde::{Deserialize, Serialize};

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

impl Home {
    pub fn encode(&self) -> Bytes {
        let by_superuser = self.giver == HomeGiver::Superuser;
        crate::encode(&StoredHome { version: VERSION, namespace: self.namespace.to_string(), by_superuser })
    }
}

impl Mirrored for Home {
    const ROOT: &str = HOMES;

    /// ZooKeeper refuses the names `.` and `..`.
    fn node_name(role: &str) -> String {
        encode_form(role).replace('.', "%2E")
    }

    fn key_of(node_name: &str) -> Option<String> {
        decode_form(node_name).map(String::from)
    }

    fn decode(value: &[u8]) -> Option<Home> {
        let stored = serde_json::from_slice::<StoredHome>(value).ok().filter(|stored| stored.version == VERSION)?;
        let giver = if stored.by_superuser { HomeGiver::Superuser } else { HomeGiver::TenantAdmin };
        Some(Home { namespace: NamespaceName::parse(&stored.namespace).ok()?, giver })
    }

    /// It counts as none, because a home gives no rights.
    fn unreadable(path: &str) -> Option<Home> {
        tracing::error!(path, "the home of a role is corrupt or of a later release, and is ignored: set it again");
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_home_has_its_golden_path_and_text() {
        let golden = r#"{"version":1,"namespace":"acme/shop","bySuperuser":true}"#;
        let home = Home { namespace: "acme/shop".parse().unwrap(), giver: HomeGiver::Superuser };
        assert_eq!(home.encode(), golden);
        assert_eq!(Home::decode(golden.as_bytes()), Some(home));
        assert_eq!(Home::decode(golden.replace('1', "2").as_bytes()), None);
        assert_eq!(Home::path("a.b/c d"), "/hulse/role-homes/a%2Eb%2Fc+d");
        assert_eq!(Home::key_of("a%2Eb%2Fc+d").unwrap(), "a.b/c d");
    }
}
