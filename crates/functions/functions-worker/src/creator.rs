//! The role that last changed a function or connector. Its instances run only while that role has their rights.
//!
//! When a user is deleted, the leader replaces its role in the stored functions. So they stay stopped if the name is used
//! again.

use std::sync::Arc;
use std::time::Duration;

use authorization::stored_acls::DELETED_USER;
use authorization::{Caller, FunctionScope};
use function_model::proto::FunctionAuthenticationSpec;
use http_client::StatusCode;
use serde::{Deserialize, Serialize};

use crate::logs::Function;
use crate::refusal::Refusal;
use crate::{Rights, Worker};

/// Marks a [`Creator`] in the stored function. Another format would get another name.
const PROVIDER: &str = "hulse-role-1";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Creator {
    role: String,
    /// The client, if `role` is that of a proxy.
    original_principal: Option<String>,
}

/// Returns what is stored about the caller, or `None` if callers are not authenticated.
pub(crate) fn stored(caller: &Caller) -> Option<FunctionAuthenticationSpec> {
    let creator =
        Creator { role: caller.roles()?.to_owned(), original_principal: caller.original_roles().map(str::to_owned) };
    Some(FunctionAuthenticationSpec { data: serde_json::to_vec(&creator).ok()?, provider: PROVIDER.to_owned() })
}

/// Returns `None` for a function that Pulsar, or a worker without authentication, has stored.
pub(crate) fn caller_in(spec: Option<&FunctionAuthenticationSpec>) -> Result<Option<Caller>, Refusal> {
    let Some(spec) = spec.filter(|spec| spec.provider == PROVIDER) else { return Ok(None) };
    let Creator { role, original_principal } = serde_json::from_slice(&spec.data).map_err(Refusal::failed)?;
    Ok(Some(Caller::new(Some(role.into()), original_principal.map(Arc::from), None)))
}

/// Returns the role list of the client, also if it has come through a proxy.
pub(crate) fn client_of(caller: &Caller) -> Option<&str> {
    caller.original_roles().or(caller.roles())
}

/// Returns what replaces a creator that has been deleted.
pub(crate) fn of_deleted_user(name: &str) -> Option<FunctionAuthenticationSpec> {
    stored(&Caller::new(Some(format!("{DELETED_USER}{name}").into()), None, None))
}

impl Function {
    /// Returns the role list of the client that last changed it, if that is known.
    pub(crate) fn creator(&self) -> Option<String> {
        client_of(&caller_in(self.stored.function_auth_spec.as_ref()).ok()??).map(str::to_owned)
    }

    /// Returns the name of its creator if that was a user who has been deleted.
    pub(crate) fn deleted_creator(&self) -> Option<String> {
        self.creator()?.strip_prefix(DELETED_USER).map(str::to_owned)
    }
}

impl Worker {
    /// How often [`Worker::require_creator`] is repeated while an instance runs. A worker of its own asks a broker.
    pub(crate) fn creator_check_interval(&self) -> Duration {
        Duration::from_secs(if matches!(self.settings.rights, Rights::Broker(_)) { 5 } else { 30 })
    }

    /// Checks that the creator still has the rights on the function's topics. The status 401 means that it has not.
    pub(crate) async fn require_creator(&self, function: &Function, scope: &FunctionScope) -> Result<(), Refusal> {
        if let Some(name) = function.deleted_creator() {
            let reason = format!(
                "The user {name} that last changed the {} has been deleted. Run `update --update-auth-data` with a role \
                 that has the rights on its topics",
                function.details.kind().word(),
            );
            return Err(Refusal::new(StatusCode::UNAUTHORIZED, reason));
        }
        let Some(creator) = caller_in(function.stored.function_auth_spec.as_ref())? else { return Ok(()) };
        match self.require_scope(&creator, scope).await {
            Err(Refusal { status: status @ StatusCode::UNAUTHORIZED, reason }) => Err(Refusal::new(
                status,
                format!(
                    "The role {} that last changed the {} has lost a right on its topics: {reason}. Grant it again, or \
                     run `update --update-auth-data` with a role that has it",
                    creator.original_principal().or(creator.role()).unwrap_or_default(),
                    function.details.kind().word(),
                ),
            )),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_creator_of_format_1_is_read_and_written() {
        let golden = FunctionAuthenticationSpec {
            data: br#"{"role":"proxy","originalPrincipal":"dev"}"#.to_vec(),
            provider: "hulse-role-1".to_owned(),
        };
        let caller = caller_in(Some(&golden)).unwrap().unwrap();
        assert_eq!((caller.role(), caller.original_principal()), (Some("proxy"), Some("dev")));
        assert_eq!(stored(&caller), Some(golden));
    }

    #[test]
    fn a_deleted_user_has_its_golden_role() {
        let golden = br#"{"role":"hulse-internal:deleted-user-1:red-app","originalPrincipal":null}"#;
        assert_eq!(of_deleted_user("red-app").unwrap().data, golden);
    }
}
