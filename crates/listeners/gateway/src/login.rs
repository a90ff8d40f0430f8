//! Turns a user name and a password, or a certificate, into a principal.
//!
//! The credentials go to the same providers as those of Pulsar clients, and so yield the same roles.
//! `anonymousUserRole` does not apply.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use authentication::{Authenticator, Identity, Origin, PresentedCredentials, SelfAsPrincipal, Validity};
use authorization::{Caller, first_role, role_list};
use broker::api::Peer;
use tracing::info;

use crate::message::unix_ms;

/// A failure is reported after this delay, which slows guessing down.
const FAILURE_DELAY: Duration = Duration::from_millis(300);

/// What a client presents.
#[derive(Clone, Copy, Default)]
pub struct Credentials<'a> {
    pub user: Option<&'a str>,
    /// A JWT, `token:<JWT>`, `basic:<user>:<password>`, or the password of `user`.
    pub password: Option<&'a [u8]>,
    /// The verified mTLS certificate in DER format. It counts if there is no password.
    pub certificate: Option<&'a [u8]>,
}

/// An authenticated client.
#[derive(Clone)]
pub struct Principal {
    pub caller: Caller,
    /// `None` while authentication is disabled.
    pub role: Option<Arc<str>>,
    /// When the credentials expire, in Unix milliseconds. The listener must close the connection then.
    pub expires_at_ms: Option<u64>,
    /// The listener must pass this to its transport.
    pub validity: Validity,
}

/// The credentials are refused. The reason is only logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("authentication failed")]
pub struct Refused;

impl Credentials<'_> {
    /// Returns the name of Pulsar's authentication method for these credentials: `token`, `basic` or `tls`.
    pub fn method(self) -> Option<&'static str> {
        method_of(self).ok().map(|(method, _)| method)
    }
}

impl Principal {
    /// `roles` is the role list of the client.
    pub fn new(roles: Option<Arc<str>>, expires_at_ms: Option<u64>, address: SocketAddr) -> Principal {
        let role =
            roles.as_ref().map(|list| if first_role(list) == &**list { list.clone() } else { first_role(list).into() });
        Principal {
            caller: Caller::new(roles, None, Some(address)),
            role,
            expires_at_ms,
            validity: Validity::default(),
        }
    }

    /// See [`Caller::with_user`].
    #[must_use]
    pub fn with_user(self, node: Option<(String, u64)>) -> Principal {
        Principal { caller: self.caller.with_user(node), ..self }
    }

    /// Returns the role list. Renewed credentials must have the same, because the permissions were checked for it.
    pub fn roles(&self) -> Option<&str> {
        self.caller.roles()
    }

    /// Describes the client for the statistics of producers and consumers.
    pub fn peer(&self, client_version: &str) -> Peer {
        let address = self.caller.address().map(|address| format!("/{address}")).unwrap_or_default();
        Peer { address: address.into(), client_version: Some(client_version.into()), role: self.role.clone() }
    }
}

/// Authenticates a client. Without an authenticator, every client is accepted and has no role.
pub async fn authenticate(
    protocol: &'static str,
    authenticator: Option<&Authenticator>,
    credentials: Credentials<'_>,
    address: SocketAddr,
) -> Result<Principal, Refused> {
    let Some(authenticator) = authenticator else { return Ok(Principal::new(None, None, address)) };
    match identify(authenticator, credentials, Origin::new(protocol, address)).await {
        Ok(identity) => {
            let roles = role_list(&identity.role, &identity.other_roles);
            let principal = Principal::new(Some(roles), identity.expires.map(unix_ms), address);
            let principal = principal.with_user(identity.user_node());
            Ok(Principal { validity: identity.validity, ..principal })
        }
        Err(reason) => {
            info!(peer = %address, reason, "authentication failed");
            tokio::time::sleep(FAILURE_DELAY).await;
            Err(Refused)
        }
    }
}

async fn identify(
    authenticator: &Authenticator,
    credentials: Credentials<'_>,
    origin: Origin,
) -> Result<Identity, String> {
    let (method, data) = method_of(credentials)
        .inspect_err(|reason| telemetry::audit_login(origin.protocol, origin.peer, "unknown", Err(*reason)))?;
    let presented = PresentedCredentials { method, data: &data, certificate: credentials.certificate, origin };
    let identity = authenticator.authenticate_credentials(presented).await.map_err(|error| error.to_string())?;
    // A proxy's role is valid only together with that of its client, which these protocols cannot carry.
    let checked = authenticator.check_original_principal(&identity.role, None, SelfAsPrincipal::Refused);
    checked.map(|()| identity).map_err(|error| error.to_string())
}

/// Returns Pulsar's authentication method for the credentials, and its data.
fn method_of(credentials: Credentials<'_>) -> Result<(&'static str, Cow<'_, [u8]>), &'static str> {
    let Some(password) = credentials.password.filter(|password| !password.is_empty()) else {
        return credentials.certificate.map(|_| ("tls", Cow::default())).ok_or("there are no credentials");
    };
    // The header of a JWT is a JSON object in Base64.
    let is_jwt = password.starts_with(b"ey") && password.iter().filter(|byte| **byte == b'.').count() == 2;
    match (password.strip_prefix(b"token:"), password.strip_prefix(b"basic:"), credentials.user) {
        (Some(token), _, _) => Ok(("token", token.into())),
        (_, Some(pair), _) => Ok(("basic", pair.into())),
        _ if is_jwt => Ok(("token", password.into())),
        (_, _, None | Some("")) => Ok(("basic", password.into())),
        (_, _, Some(user)) if user.contains(':') => Err("the user name contains a colon"),
        (_, _, Some(user)) => Ok(("basic", [user.as_bytes(), b":", password].concat().into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_selects_the_method() {
        for (user, password, has_certificate, expected) in [
            ("any", "eyJ.a.b", true, Some("token eyJ.a.b")),
            ("any", "token:x", false, Some("token x")),
            ("any", "basic:joe:se:cret", false, Some("basic joe:se:cret")),
            ("joe", "a.b.c", false, Some("basic joe:a.b.c")),
            ("", "joe:secret", false, Some("basic joe:secret")),
            ("joe:se", "cret", false, None),
            ("joe", "", true, Some("tls ")),
            ("joe", "", false, None),
        ] {
            let certificate = has_certificate.then_some(&[][..]);
            let found = method_of(Credentials { user: Some(user), password: Some(password.as_bytes()), certificate });
            let found = found.ok().map(|(method, data)| format!("{method} {}", data.escape_ascii()));
            assert_eq!(found.as_deref(), expected, "{user} {password}");
        }
    }
}
