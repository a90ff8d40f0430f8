//! Asks the server for the caller's home, which is the namespace of its short names in every tool.

use cli_tools::tokens::claimed_role;
use http_client::StatusCode;
use pulsar_proto::NamespaceName;
use serde_json::Value;

use crate::failure::Failure;
use crate::request::Request;
use crate::server::{HttpServer, Server, is_missing};

/// Returns the caller's home, or `None` if its short names are in `public/default`, as on a server of Pulsar.
///
/// # Errors
/// The server has not told. A tool must not guess then, because another team may have a topic of the same name.
pub(crate) async fn of_caller(server: &mut HttpServer) -> Result<Option<NamespaceName>, Failure> {
    match get(server, "/admin/v2/whoami?rights=false").await? {
        Some(caller) => namespace(&caller["home"]),
        None => on_older_server(server).await,
    }
}

/// A server of 0.7 tells a role its home, but has no request that tells a caller its role.
async fn on_older_server(server: &mut HttpServer) -> Result<Option<NamespaceName>, Failure> {
    // This is true for a super-user and without authorization, and Pulsar does not have the route.
    if get(server, "/admin/v2/allowed?GET=/admin/v2/revocations").await?.is_none_or(|answers| answers[0] != false) {
        return Ok(None);
    }
    if let Some(role) = server.authorization().await?.as_deref().and_then(claimed_role) {
        match of_role(server, &role).await {
            // The server takes the role from another claim.
            Err(Failure::Refused { status: StatusCode::FORBIDDEN, .. }) => {}
            home => return home,
        }
    }
    // The refusal to list the tenants names the caller. It comes last, because the server logs it.
    match get(server, "/admin/v2/tenants").await {
        Err(Failure::Refused { ref reason, .. }) if let Some(role) = refused_role(reason) => {
            of_role(server, role).await
        }
        listed => listed.map(|_| None),
    }
}

async fn of_role(server: &mut HttpServer, role: &str) -> Result<Option<NamespaceName>, Failure> {
    let home = get(server, &format!("/admin/v2/roles/{}/home", http_client::escaped(role))).await?;
    namespace(&home.unwrap_or_default()["namespace"])
}

/// Behind a proxy, the caller is the client on whose behalf the proxy asks.
fn refused_role(reason: &str) -> Option<&str> {
    let (original, rest) = reason.split_once("originalPrincipal [")?.1.split_once("] and clientAppId [")?;
    if original == "null" { Some(rest.split_once("] about operation")?.0) } else { Some(original) }
}

fn namespace(name: &Value) -> Result<Option<NamespaceName>, Failure> {
    name.as_str().map(NamespaceName::parse).transpose().map_err(|error| Failure::Answer(error.to_string()))
}

/// Returns the JSON at a path, or `None` if the server answers "not found".
pub(crate) async fn get(server: &mut impl Server, path: &str) -> Result<Option<Value>, Failure> {
    match server.request(Request::get(path.to_owned())).await {
        Err(failure) if is_missing(&failure) => Ok(None),
        reply => reply?.json().map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_server_is_asked_about_the_role_of_the_credentials_or_of_its_refusal() {
        assert_eq!(claimed_role("Basic cmVkLWFwcDpwOnc=").as_deref(), Some("red-app"));
        assert_eq!(claimed_role("Bearer e30.eyJzdWIiOiJyZWQifQ.c2ln").as_deref(), Some("red"));
        assert_eq!(claimed_role("Bearer opaque"), None);
        for (original, expected) in [("null", "peer"), ("red", "red")] {
            let reason = format!(
                "Unauthorized to validateTenantOperation for originalPrincipal [{original}] and clientAppId [peer] about \
                 operation [LIST_TENANTS] on tenant [null]"
            );
            assert_eq!(refused_role(&reason), Some(expected));
        }
    }
}
