//! Authentication of HTTP requests. It runs before any route and attaches a [`Caller`] to the request.

use std::borrow::Cow;
use std::sync::Arc;

use authentication::{AuthenticationError, Authenticator, Identity, Origin, PresentedCredentials, SelfAsPrincipal};
use authorization::{Caller, role_list};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker::api::{ClusterVersion, Feature};
use http_server::PeerInfo;
use hyper::ext::ReasonPhrase;
use tracing::info;

use crate::{Admin, audit};

/// Authentication settings of the HTTP listener.
#[derive(Clone, Debug)]
pub struct Authentication {
    pub authenticator: Authenticator,
    /// Whether the metrics endpoint also requires authentication (`authenticateMetricsEndpoint`). With `None`, the
    /// cluster version decides.
    pub authenticates_metrics: Option<bool>,
    /// Whether requests never get the anonymous role (`strictAuthMethod`).
    pub is_strict: bool,
}

/// The header in which Pulsar's clients name their authentication method. If it is present, no other method is tried.
pub const METHOD: &str = "x-pulsar-auth-method-name";
/// The header in which a proxy names the original principal.
const ORIGINAL: &str = "x-original-principal";

/// The credentials in a request.
struct RawCredentials<'a> {
    method: &'static str,
    data: Cow<'a, [u8]>,
}

impl Authentication {
    /// Whether a path is served without authentication. Load balancers have no credentials.
    pub(crate) fn is_public(&self, path: &str, in_force: ClusterVersion) -> bool {
        let guards_metrics = self.authenticates_metrics.unwrap_or(in_force.allows(Feature::ClosedPorts));
        path == "/status.html" || is_metrics(path) && !guards_metrics
    }

    /// Whether a path is that of the metrics, and only those who may monitor the whole cluster get them. They name the
    /// topics of all tenants.
    pub(crate) fn restricts_metrics(&self, path: &str, in_force: ClusterVersion) -> bool {
        is_metrics(path) && !self.is_public(path, in_force) && in_force.allows(Feature::ClosedPorts)
    }

    /// Authenticates a request by its headers and the mTLS certificate of its connection.
    ///
    /// # Errors
    /// Fails if the request has no valid credentials and the anonymous role is not configured or does not apply.
    pub async fn identity(
        &self,
        headers: &HeaderMap,
        remote: Option<&PeerInfo>,
    ) -> Result<Identity, AuthenticationError> {
        let authenticator = &self.authenticator;
        let certificate = remote.and_then(|remote| remote.certificate.as_deref());
        let origin = Origin { protocol: Origin::HTTP, peer: remote.map(|remote| remote.address) };
        let (credentials, named_method) =
            (credentials_in(headers), headers.get(METHOD).map(|name| name.to_str().unwrap_or_default()));
        if let Some(method) = named_method {
            let data = credentials
                .as_ref()
                .filter(|credentials| credentials.method == method)
                .map_or(&[][..], |shown| &shown.data);
            return authenticator
                .authenticate_credentials(PresentedCredentials { method, data, certificate, origin })
                .await;
        }
        let mut refused = None;
        let certificate_alone = certificate.map(|_| RawCredentials { method: "tls", data: Cow::Borrowed(&[]) });
        let token = credentials.as_ref().and_then(token_as_password);
        for RawCredentials { method, data } in token.into_iter().chain(credentials).chain(certificate_alone) {
            match authenticator
                .authenticate_credentials(PresentedCredentials { method, data: &data, certificate, origin })
                .await
            {
                Ok(identity) => return Ok(identity),
                Err(reason) => refused = Some(reason),
            }
        }
        // As in Pulsar, a request without valid credentials gets the anonymous role.
        let anonymous = authenticator.anonymous().filter(|_| !self.is_strict);
        anonymous.cloned().ok_or_else(|| refused.unwrap_or_else(AuthenticationError::no_credentials))
    }

    pub(crate) async fn caller(
        &self,
        headers: &HeaderMap,
        remote: Option<&PeerInfo>,
    ) -> Result<(Caller, Identity), AuthenticationError> {
        let identity = self.identity(headers, remote).await?;
        // A non-ASCII name must not be treated as absent, or the request would get the proxy's own permissions.
        let original = headers.get(ORIGINAL).map(|name| String::from_utf8_lossy(name.as_bytes()));
        let original = original.as_deref().filter(|name| !name.is_empty());
        self.authenticator.check_original_principal(&identity.role, original, SelfAsPrincipal::Allowed)?;
        let address = remote.map(|remote| remote.address);
        let roles = role_list(&identity.role, &identity.other_roles);
        // A proxy that forwards a client's token names that client too.
        let original = original.map(|name| if name == &*identity.role { roles.clone() } else { Arc::from(name) });
        Ok((Caller::new(Some(roles), original, address).with_user(identity.user_node()), identity))
    }
}

pub(crate) fn is_metrics(path: &str) -> bool {
    path.trim_end_matches('/') == "/metrics"
}

/// The token that a handler passes on in the caller's name.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// The `NAME:PASSWORD` that a handler passes on in the caller's name.
pub fn name_and_password(headers: &HeaderMap) -> Option<String> {
    let given = credentials_in(headers).filter(|given| given.method == "basic")?;
    String::from_utf8(given.data.into_owned()).ok().filter(|pair| pair.contains(':') && !pair.contains('\0'))
}

/// Parses `Authorization: Bearer TOKEN` or `Authorization: Basic BASE64`.
fn credentials_in(headers: &HeaderMap) -> Option<RawCredentials<'_>> {
    let (scheme, rest) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(RawCredentials { method: "token", data: Cow::Borrowed(rest.trim().as_bytes()) }),
        "basic" => Some(RawCredentials { method: "basic", data: Cow::Owned(STANDARD.decode(rest.trim()).ok()?) }),
        _ => None,
    }
}

/// Tools such as KEDA know only basic authentication, so the password may be `token:JWT`, or a JWT alone.
fn token_as_password<'a>(given: &RawCredentials<'a>) -> Option<RawCredentials<'a>> {
    let (_, password) = str::from_utf8(&given.data).ok().filter(|_| given.method == "basic")?.split_once(':')?;
    // The header of a JWT is a JSON object in Base64.
    let is_jwt = password.starts_with("ey") && password.matches('.').count() == 2;
    let token = password.strip_prefix("token:").or(is_jwt.then_some(password))?;
    Some(RawCredentials { method: "token", data: Cow::Owned(token.as_bytes().to_vec()) })
}

/// Middleware that responds with 401 to unauthenticated requests if authentication is enabled.
pub(crate) async fn authenticate(State(admin): State<Admin>, mut request: Request, next: Next) -> Response {
    let remote = request.extensions().get::<PeerInfo>();
    let caller = match &admin.settings().authentication {
        // With authentication disabled, the code that embeds this service may have set the caller itself.
        None => {
            let preset = request.extensions().get::<Caller>().cloned();
            preset.unwrap_or_else(|| Caller::new(None, None, remote.map(|remote| remote.address)))
        }
        Some(authentication) if authentication.is_public(request.uri().path(), admin.broker.cluster_version()) => {
            return next.run(request).await;
        }
        Some(authentication) => match authentication.caller(request.headers(), remote).await {
            Ok((caller, identity)) => {
                // Sessions that outlive the request need the identity's expiry time.
                request.extensions_mut().insert(identity);
                caller
            }
            Err(reason) => {
                let path = audit::without_secret(request.uri().path(), |key| admin.settings().is_secret_key(key));
                let from = remote.map(|remote| tracing::field::display(remote.address));
                info!(from, path = %format_args!("{path:.500}"), %reason, "authentication failed for an HTTP request");
                return unauthorized();
            }
        },
    };
    request.extensions_mut().insert(caller);
    next.run(request).await
}

/// The 401 response. The reason is also in the status line, because clients display that line.
pub fn unauthorized() -> Response {
    const REASON: &str = "Authentication required";
    let page = format!(
        "<html><head><title>Error 401 {REASON}</title></head><body><h2>HTTP ERROR 401 {REASON}</h2></body></html>"
    );
    let mut answer = (StatusCode::UNAUTHORIZED, Html(page)).into_response();
    answer.extensions_mut().insert(ReasonPhrase::from_static(REASON.as_bytes()));
    answer
}
