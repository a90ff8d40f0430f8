//! The permissions granted in a namespace, as stored in its policies.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::acls::Acls;
use crate::stored::Policies;

/// The granted actions, by role.
pub type ByRole = BTreeMap<String, Vec<String>>;

/// The `auth_policies` field of a namespace's policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// Grants on the whole namespace.
    #[serde(deserialize_with = "or_nothing")]
    pub namespace_auth: ByRole,
    /// Grants on single topics, by full topic name.
    #[serde(deserialize_with = "or_nothing")]
    pub destination_auth: BTreeMap<String, ByRole>,
    /// The roles that may use a subscription, by subscription name. If none is listed, every role may.
    #[serde(deserialize_with = "or_nothing")]
    pub subscription_auth_roles: BTreeMap<String, Vec<String>>,
    /// The fields that this version does not know.
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
    /// True if the sibling field `subscription_auth_mode` requires subscription names to start with the role that uses
    /// them.
    #[serde(skip)]
    pub subscriptions_have_prefix: bool,
    /// Kafka's ACLs, which are stored in a sibling field too.
    #[serde(skip)]
    pub acls: Acls,
}

/// The name of the policies field that holds the grants.
pub const AUTH_POLICIES: &str = "auth_policies";

/// Deserializes `null` as the default value, because some tools write `null` for an empty collection.
pub(crate) fn or_nothing<'de, T: Default + Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

impl Grants {
    /// Extracts the grants from a namespace's policies.
    ///
    /// # Errors
    /// The grants are malformed. Permissions then cannot be determined, so access must be denied.
    pub fn of(policies: &Policies) -> Result<Grants, serde_json::Error> {
        #[derive(Default, Deserialize, PartialEq)]
        enum Mode {
            #[default]
            None,
            Prefix,
        }
        let grants: Grants = match policies.rest.get(AUTH_POLICIES) {
            Some(value) => Option::deserialize(value)?.unwrap_or_default(),
            None => Grants::default(),
        };
        let mode = match policies.rest.get("subscription_auth_mode") {
            Some(value) => Option::<Mode>::deserialize(value)?.unwrap_or_default(),
            None => Mode::None,
        };
        Ok(Grants { subscriptions_have_prefix: mode == Mode::Prefix, acls: Acls::of(policies)?, ..grants })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn grants_are_read_exactly_or_rejected() {
        let read = |value| Grants::of(&serde_json::from_value(value).unwrap());
        assert_eq!(read(json!({})).unwrap(), Grants::default());
        let nothing = json!({"auth_policies": {"namespace_auth": null}, "subscription_auth_mode": null});
        assert_eq!(read(nothing).unwrap(), Grants::default());
        let grants = read(json!({
            "auth_policies": {
                "namespace_auth": {"a": ["produce", "consume"]},
                "destination_auth": {"persistent://t/n/x": {"b": ["consume"]}},
                "subscription_auth_roles": {"s": ["a"]},
            },
            "subscription_auth_mode": "Prefix",
        }));
        let grants = grants.unwrap();
        assert_eq!(grants.namespace_auth["a"], ["produce", "consume"]);
        assert_eq!(grants.destination_auth["persistent://t/n/x"]["b"], ["consume"]);
        assert_eq!(grants.subscription_auth_roles["s"], ["a"]);
        assert!(grants.subscriptions_have_prefix);
        for wrong in [
            json!({"auth_policies": "x"}),
            json!({"auth_policies": {"namespace_auth": {"a": "produce"}}}),
            json!({"subscription_auth_mode": "Suffix"}),
        ] {
            assert!(read(wrong.clone()).is_err(), "{wrong}");
        }
    }
}
