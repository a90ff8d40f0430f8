//! Who sends a request: found out before anything else looks at it, and told to all others as its [`Caller`].

use std::borrow::Cow;
use std::sync::Arc;

use authentication::{Authenticator, Identity, OwnName, Presented, Refused};
use authorization::Caller;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_server::Remote;
use hyper::ext::ReasonPhrase;
use tracing::info;

use crate::{Admin, audit};

/// How those who send requests have to prove who they are.
#[derive(Clone, Debug)]
pub struct Authentication {
    pub authenticator: Authenticator,
    /// `authenticateMetricsEndpoint`: whoever reads the metrics, too.
    pub guards_metrics: bool,
}

/// The original's clients name the way that they use, so that no other is tried.
const METHOD: &str = "x-pulsar-auth-method-name";
/// For whom a proxy asks.
const ORIGINAL: &str = "x-original-principal";

/// What a request shows.
struct Shown<'a> {
    method: &'static str,
    data: Cow<'a, [u8]>,
}

impl Authentication {
    /// Load balancers and Prometheus have no credentials.
    fn is_open(&self, path: &str) -> bool {
        match path {
            "/status.html" => true,
            "/metrics" | "/metrics/" => !self.guards_metrics,
            _ => false,
        }
    }

    /// Who sends a request with these headers, over a connection with this certificate.
    ///
    /// # Errors
    /// Nothing of it proves anything, and nobody is let in without.
    pub async fn identity(&self, headers: &HeaderMap, certificate: Option<&[u8]>) -> Result<Identity, Refused> {
        let authenticator = &self.authenticator;
        let (shown, named) = (shown(headers), headers.get(METHOD).map(|name| name.to_str().unwrap_or_default()));
        if let Some(method) = named {
            let data = shown.as_ref().filter(|shown| shown.method == method).map_or(&[][..], |shown| &shown.data);
            return authenticator.prove(Presented { method, data, certificate }).await;
        }
        let mut refused = None;
        let certificate_alone = certificate.map(|_| Shown { method: "tls", data: Cow::Borrowed(&[]) });
        for Shown { method, data } in shown.into_iter().chain(certificate_alone) {
            match authenticator.prove(Presented { method, data: &data, certificate }).await {
                Ok(identity) => return Ok(identity),
                Err(reason) => refused = Some(reason),
            }
        }
        // To the original, too, whoever shows nothing that holds is nobody in particular.
        authenticator.anonymous().cloned().ok_or_else(|| refused.unwrap_or_else(Refused::no_credentials))
    }

    async fn caller(&self, headers: &HeaderMap, remote: Option<&Remote>) -> Result<(Caller, Identity), Refused> {
        let identity = self.identity(headers, remote.and_then(|remote| remote.certificate.as_deref())).await?;
        // A name that is no ASCII must not pass for none: the request would have the proxy's own rights.
        let original = headers.get(ORIGINAL).map(|name| String::from_utf8_lossy(name.as_bytes()));
        let original = original.as_deref().filter(|name| !name.is_empty());
        self.authenticator.check_original(&identity.role, original, OwnName::Allowed)?;
        let address = remote.map(|remote| remote.address);
        Ok((Caller::new(Some(identity.role.clone()), original.map(Arc::from), address), identity))
    }
}

/// `Authorization: Bearer TOKEN` or `Basic BASE64`.
fn shown(headers: &HeaderMap) -> Option<Shown<'_>> {
    let (scheme, rest) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(Shown { method: "token", data: Cow::Borrowed(rest.trim().as_bytes()) }),
        "basic" => Some(Shown { method: "basic", data: Cow::Owned(STANDARD.decode(rest.trim()).ok()?) }),
        _ => None,
    }
}

/// Lets nobody pass who has not proved who he is, where that is asked.
pub(crate) async fn find_out_who(State(admin): State<Admin>, mut request: Request, next: Next) -> Response {
    let remote = request.extensions().get::<Remote>();
    let caller = match &admin.settings().authentication {
        // Whoever serves without it may have said by himself who asks.
        None => {
            let said = request.extensions().get::<Caller>().cloned();
            said.unwrap_or_else(|| Caller::new(None, None, remote.map(|remote| remote.address)))
        }
        Some(authentication) if authentication.is_open(request.uri().path()) => return next.run(request).await,
        Some(authentication) => match authentication.caller(request.headers(), remote).await {
            Ok((caller, identity)) => {
                // For what outlasts the request.
                request.extensions_mut().insert(identity);
                caller
            }
            Err(reason) => {
                let path = audit::without_secret(request.uri().path(), |key| admin.settings().hides(key));
                let from = remote.map(|remote| tracing::field::display(remote.address));
                info!(from, %path, %reason, "a request was refused: nobody knows who sends it");
                return unauthorized();
            }
        },
    };
    request.extensions_mut().insert(caller);
    next.run(request).await
}

/// Clients read the first line, and show it.
fn unauthorized() -> Response {
    const REASON: &str = "Authentication required";
    let page = format!(
        "<html><head><title>Error 401 {REASON}</title></head><body><h2>HTTP ERROR 401 {REASON}</h2></body></html>"
    );
    let mut answer = (StatusCode::UNAUTHORIZED, Html(page)).into_response();
    answer.extensions_mut().insert(ReasonPhrase::from_static(REASON.as_bytes()));
    answer
}
