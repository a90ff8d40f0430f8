//! The role that last changed a function or connector. Its instances run only while that role has their rights.

use std::sync::Arc;
use std::time::Duration;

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

impl Worker {
    /// How often [`Worker::require_creator`] is repeated while an instance runs. A worker of its own asks a broker.
    pub(crate) fn creator_check_interval(&self) -> Duration {
        Duration::from_secs(if matches!(self.settings.rights, Rights::Broker(_)) { 5 } else { 30 })
    }

    /// Checks that the creator still has the rights on the function's topics. The status 401 means that it has not.
    pub(crate) async fn require_creator(&self, function: &Function, scope: &FunctionScope) -> Result<(), Refusal> {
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
}
