//! The permissions that RabbitMQ's management API has set, as they are stored in the policies of a namespace.
//!
//! They allow nothing: ACLs that are written with them do that. They are kept so that they read back as they were given,
//! and because no ACL expresses the limit on what a role may declare and delete.

use std::collections::BTreeMap;

use policies::Policies;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::stored_acls::ChangeError;

const FIELD: &str = "hulse_amqp_permissions";
const VERSION: u32 = 1;

/// A quarter of what a node of the metadata store holds.
pub(crate) const MAX_BYTES: usize = 256 << 10;

/// The three regular expressions of one role in one virtual host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    pub configure: String,
    pub write: String,
    pub read: String,
}

/// Returns the permissions of a role. After an error, what they could limit must be denied.
pub fn of_role(policies: &Policies, role: &str) -> Result<Option<Permissions>, serde_json::Error> {
    by_role(policies)?.and_then(|all| all.get(role)).map(Permissions::deserialize).transpose()
}

/// Returns the permissions of all roles.
pub fn all(policies: &Policies) -> Result<BTreeMap<String, Permissions>, serde_json::Error> {
    by_role(policies)?.map_or(Ok(BTreeMap::new()), BTreeMap::deserialize)
}

/// Sets or removes the permissions of a role. After an error, discard the policies.
pub fn set(policies: &mut Policies, role: &str, permissions: Option<&Permissions>) -> Result<(), ChangeError> {
    let mut roles = all(policies)?;
    match permissions {
        Some(permissions) => roles.insert(role.to_owned(), permissions.clone()),
        None => roles.remove(role),
    };
    let stored = json!({ "version": VERSION, "roles": roles });
    if permissions.is_some() && stored.to_string().len() > MAX_BYTES {
        return Err(ChangeError::TooManyPermissions);
    }
    if roles.is_empty() {
        policies.rest.remove(FIELD);
    } else {
        policies.rest.insert(FIELD.to_owned(), stored);
    }
    Ok(())
}

fn by_role(policies: &Policies) -> Result<Option<&Value>, serde_json::Error> {
    match policies.rest.get(FIELD) {
        None => Ok(None),
        Some(stored) if stored["version"] == VERSION => Ok(Some(&stored["roles"])),
        Some(_) => Err(serde_json::Error::custom(format!("only version {VERSION} of `{FIELD}` is known"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_have_their_golden_form() {
        let golden = r#"{"version":1,"roles":{"app":{"configure":"^$","write":"^orders$","read":".*"}}}"#;
        let given = Permissions { configure: "^$".into(), write: "^orders$".into(), read: ".*".into() };
        let mut policies = Policies::default();
        set(&mut policies, "app", Some(&given)).unwrap();
        assert_eq!(policies.rest["hulse_amqp_permissions"], golden.parse::<Value>().unwrap());
        assert_eq!([of_role(&policies, "app").unwrap(), of_role(&policies, "other").unwrap()], [Some(given), None]);

        let mut newer = policies.clone();
        newer.rest[FIELD]["version"] = json!(2);
        assert!(of_role(&newer, "other").is_err());
        set(&mut policies, "app", None).unwrap();
        assert!(!policies.rest.contains_key(FIELD));
    }
}
