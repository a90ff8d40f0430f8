//! Decides who may use the HTTP ports of a bookie or of auto-recovery.
//!
//! A bookie knows no roles and no signing key. Its bearer tokens are derived from the key of the bookie ports, so they
//! are known to exactly those who may use the metadata store.

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use bookkeeper_proto::identity::{HttpRight, PortKey};
use http_server::PeerInfo;
use tokio::sync::watch;

/// They tell only whether the process runs and serves.
const PROBES: [&str; 3] = ["/heartbeat", "/api/v1/bookie/is_ready", "/api/v1/bookie/state"];

const NEEDS_TOKEN: &str =
    "this server requires `Authorization: Bearer TOKEN`: `hulse shell httptoken` prints the token\n";
const NO_LEDGERS: &str = "this bookie authenticates its clients: use `hulse shell`\n";

/// What the HTTP ports require. The default is nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The key that the bookie port demands.
    pub key: Option<PortKey>,
    /// Whether the admin API requires a token of the key.
    pub guards_api: bool,
    pub guards_metrics: bool,
}

/// What a client has shown.
#[derive(Clone, Copy)]
enum Credentials<'a> {
    None,
    Token(&'a str),
    /// A CA of `httpServerTrustStorePath` has issued its certificate.
    Certificate,
}

/// Puts the check in front of all routes. A path that is not listed here needs the token of the admin API.
pub fn guarded(router: Router, access: watch::Receiver<Access>) -> Router {
    router.layer(middleware::from_fn_with_state(access, check))
}

async fn check(State(access): State<watch::Receiver<Access>>, request: Request, next: Next) -> Response {
    let has_certificate = request.extensions().get::<PeerInfo>().is_some_and(|peer| peer.certificate.is_some());
    let authorization = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let credentials = match authorization.and_then(|text| text.split_once(' ')) {
        _ if has_certificate => Credentials::Certificate,
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Credentials::Token(token.trim()),
        _ => Credentials::None,
    };
    let decision = access.borrow().decide(request.uri().path(), credentials);
    match decision {
        Ok(()) => next.run(request).await,
        Err(refusal) => refusal.into_response(),
    }
}

impl Access {
    fn decide(&self, path: &str, credentials: Credentials<'_>) -> Result<(), (StatusCode, &'static str)> {
        let Some(key) = &self.key else { return Ok(()) };
        // A token may travel in plaintext, so it must not lead to messages.
        if path.starts_with("/api/v1/ledger/") {
            return Err((StatusCode::FORBIDDEN, NO_LEDGERS));
        }
        let (is_guarded, sufficient): (bool, &[HttpRight]) = match path {
            "/metrics" => (self.guards_metrics, &[HttpRight::Metrics, HttpRight::Admin]),
            _ => (self.guards_api && !PROBES.contains(&path), &[HttpRight::Admin]),
        };
        let is_known = match credentials {
            Credentials::None => false,
            Credentials::Token(token) => sufficient.iter().any(|right| key.accepts_http_token(*right, token)),
            Credentials::Certificate => true,
        };
        if is_guarded && !is_known { Err((StatusCode::UNAUTHORIZED, NEEDS_TOKEN)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The statuses are those without credentials, with another cluster's token, with the token of the metrics, with that
    /// of the admin API, and with a certificate.
    #[test]
    fn only_probes_need_no_credentials() {
        let key = PortKey("key".into());
        let foreign = PortKey("other".into()).http_token(HttpRight::Admin);
        let [metrics, admin] = [HttpRight::Metrics, HttpRight::Admin].map(|right| key.http_token(right));
        let closed = Access { key: Some(key), guards_api: true, guards_metrics: true };
        let for_scrapers = Access { guards_metrics: false, ..closed.clone() };
        let not_finalized = Access { guards_api: false, ..for_scrapers.clone() };
        for (access, path, expected) in [
            (&Access::default(), "/api/v1/ledger/delete", [200; 5]),
            (&closed, "/heartbeat", [200; 5]),
            (&closed, "/api/v1/bookie/state", [200; 5]),
            (&closed, "/api/v1/bookie/state/readonly", [401, 401, 401, 200, 200]),
            (&closed, "/a/later/endpoint", [401, 401, 401, 200, 200]),
            (&closed, "/metrics", [401, 401, 200, 200, 200]),
            (&closed, "/api/v1/ledger/delete", [403; 5]),
            (&for_scrapers, "/metrics", [200; 5]),
            (&for_scrapers, "/api/v1/bookie/gc", [401, 401, 401, 200, 200]),
            (&not_finalized, "/api/v1/bookie/gc", [200; 5]),
            (&not_finalized, "/api/v1/ledger/read", [403; 5]),
        ] {
            let shown = [
                Credentials::None,
                Credentials::Token(&foreign),
                Credentials::Token(&metrics),
                Credentials::Token(&admin),
                Credentials::Certificate,
            ];
            let statuses =
                shown.map(|one| access.decide(path, one).map_or_else(|(status, _)| status.as_u16(), |()| 200));
            assert_eq!(statuses, expected, "{path} with {access:?}");
        }
    }
}
