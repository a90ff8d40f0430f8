//! Gets a person's token from an OpenID Connect issuer, by the authorization code flow with PKCE (RFC 7636).

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http_client::header::{self, HeaderValue};
use http_client::{Method, Request, escaped};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use tokio::sync::{Mutex, Semaphore};
use tracing::warn;

use super::{Issuer, OpenId, RETRY};
use crate::authenticator::now;
use crate::{Authenticator, BadSettings, Identity};

const ENDPOINTS_KEPT: Duration = Duration::from_secs(300);

/// Anybody can ask to sign in, so the requests to the issuer are limited.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// How the web console is registered with the issuer. An empty value is one that is not set.
pub struct OpenIdClientSettings<'a> {
    /// `consoleOpenIDClientId`
    pub id: &'a str,
    /// `consoleOpenIDClientAuthFilePath`
    pub secret_file: &'a str,
    /// `consoleOpenIDScopes`
    pub scopes: &'a str,
}

/// A client of the first issuer in `openIDAllowedTokenIssuers`.
pub struct OpenIdClient {
    provider: OpenId,
    id: String,
    secret: Option<String>,
    scopes: String,
    endpoints: Mutex<Option<Discovery>>,
    requests: Semaphore,
}

/// What is exchanged for a token.
pub enum Grant<'a> {
    Code { code: &'a str, verifier: &'a str, redirect_uri: &'a str },
    Refresh { token: &'a str },
}

/// A token that this server accepts.
pub struct Granted {
    pub token: String,
    pub identity: Identity,
    pub refresh_token: Option<String>,
}

/// Why there is no token. The message may be shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum SignInError {
    #[error("the broker gets no usable answer from the OpenID Connect provider; its log has the reason")]
    Unavailable,
    #[error("the OpenID Connect provider has refused: {0:.300}")]
    Refused(String),
    #[error("the broker does not accept the provider's token; its log has the reason")]
    NotAccepted,
}

/// When the endpoints were last asked for, and the result if that succeeded.
type Discovery = (SystemTime, Option<Arc<Endpoints>>);

/// The part of the discovery document that a client needs.
#[derive(Deserialize)]
struct Endpoints {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: Option<String>,
    id_token: Option<String>,
    refresh_token: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

impl OpenIdClient {
    /// Returns `None` if no client is configured.
    ///
    /// # Errors
    /// OpenID Connect is not enabled, or the secret cannot be read.
    pub fn new(
        settings: &OpenIdClientSettings<'_>,
        authenticator: Option<&Authenticator>,
    ) -> Result<Option<Arc<Self>>, BadSettings> {
        let bad_file = |why: String| BadSettings::Value { key: "consoleOpenIDClientAuthFilePath", why };
        let secret = match (settings.id, settings.secret_file) {
            ("", "") => return Ok(None),
            ("", _) => return Err(bad_file("it needs consoleOpenIDClientId".to_owned())),
            (_, "") => None,
            (_, path) => {
                let text = std::fs::read(path).and_then(|bytes| java_properties::whole_text(&bytes));
                Some(text.map_err(|error| bad_file(error.to_string()))?)
            }
        };
        let provider = authenticator.and_then(Authenticator::open_id).ok_or_else(|| BadSettings::Value {
            key: "consoleOpenIDClientId",
            why: "it needs authenticationEnabled=true and AuthenticationProviderOpenID".to_owned(),
        })?;
        Ok(Some(Arc::new(Self {
            provider: provider.clone(),
            id: settings.id.to_owned(),
            secret: secret.map(|text| text.trim().to_owned()),
            scopes: Vec::from_iter(settings.scopes.split([',', ' ']).filter(|scope| !scope.is_empty())).join(" "),
            endpoints: Mutex::default(),
            requests: Semaphore::new(MAX_CONCURRENT_REQUESTS),
        })))
    }

    pub fn issuer_url(&self) -> &str {
        &self.issuer().url
    }

    /// Returns the issuer's page at which the user signs in. `state` and `verifier` must be random.
    pub async fn authorization_url(
        &self,
        redirect_uri: &str,
        state: &str,
        verifier: &str,
    ) -> Result<String, SignInError> {
        let page = &self.endpoints().await?.authorization_endpoint;
        let query = form(&[
            ("response_type", "code"),
            ("client_id", &self.id),
            ("scope", &self.scopes),
            ("redirect_uri", redirect_uri),
            ("state", state),
            ("code_challenge", &URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()))),
            ("code_challenge_method", "S256"),
        ]);
        Ok(format!("{page}{}{query}{}", if page.contains('?') { '&' } else { '?' }, renewal_query(self.issuer_url())))
    }

    /// Returns the access token, or else the ID token: some issuers' access tokens are opaque or for another audience.
    pub async fn redeem(&self, grant: Grant<'_>) -> Result<Granted, SignInError> {
        let response = self.request_tokens(grant).await?;
        if let Some(error) = response.error {
            return Err(SignInError::Refused(response.error_description.unwrap_or(error)));
        }
        let mut reasons = Vec::new();
        for token in [response.access_token, response.id_token].into_iter().flatten() {
            match self.provider.check(token.as_bytes()).await {
                Ok(identity) => return Ok(Granted { token, identity, refresh_token: response.refresh_token }),
                Err(reason) => reasons.push(reason.to_string()),
            }
        }
        warn!(
            issuer = self.issuer_url(),
            ?reasons,
            "neither the access token nor the ID token of a sign-in is accepted"
        );
        Err(SignInError::NotAccepted)
    }

    async fn request_tokens(&self, grant: Grant<'_>) -> Result<TokenResponse, SignInError> {
        let (issuer, endpoints) = (self.issuer(), self.endpoints().await?);
        let mut fields = match grant {
            Grant::Code { code, verifier, redirect_uri } => vec![
                ("grant_type", "authorization_code"),
                ("code", code),
                ("code_verifier", verifier),
                ("redirect_uri", redirect_uri),
            ],
            Grant::Refresh { token } => vec![("grant_type", "refresh_token"), ("refresh_token", token)],
        };
        let mut request = Request { method: Method::POST, ..Request::get(&endpoints.token_endpoint) };
        request.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        if let Some(secret) = &self.secret {
            let basic = format!("Basic {}", STANDARD.encode(format!("{}:{}", escaped(&self.id), escaped(secret))));
            request.headers.insert(header::AUTHORIZATION, basic.try_into().expect("Base64 is valid in a header"));
        } else {
            fields.push(("client_id", &self.id));
        }
        request.body = form(&fields).into();
        let _permit = self.requests.acquire().await;
        let answer = http_client::send(request, issuer.limits, issuer.tls.as_ref()).await;
        let answer = answer.map_err(|error| self.unavailable(&error.to_string()))?;
        let response = serde_json::from_slice(&answer.body).ok().filter(|_| !answer.status.is_server_error());
        response.ok_or_else(|| self.unavailable(&format!("the token endpoint responded with {}", answer.status)))
    }

    async fn endpoints(&self) -> Result<Arc<Endpoints>, SignInError> {
        let (issuer, mut kept) = (self.issuer(), self.endpoints.lock().await);
        if let Some((asked, found)) = &*kept
            && now().duration_since(*asked).is_ok_and(|age| age < if found.is_some() { ENDPOINTS_KEPT } else { RETRY })
        {
            return found.clone().ok_or(SignInError::Unavailable);
        }
        let found = issuer.get::<Endpoints>(&issuer.discovery_url()).await.and_then(|found| found.checked(&issuer.url));
        let found = found.map(Arc::new).map_err(|reason| self.unavailable(&reason));
        *kept = Some((now(), found.as_ref().ok().cloned()));
        found
    }

    /// A provider has at least one issuer.
    fn issuer(&self) -> &Issuer {
        &self.provider.issuers[0]
    }

    fn unavailable(&self, reason: &str) -> SignInError {
        warn!(issuer = self.issuer_url(), reason, "cannot sign a user in with an OpenID Connect issuer");
        SignInError::Unavailable
    }
}

impl fmt::Debug for OpenIdClient {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("OpenIdClient").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Endpoints {
    fn checked(self, issuer: &str) -> Result<Self, String> {
        let is_safe =
            |url: &str| url.starts_with("https://") || url.starts_with("http://") && issuer.starts_with("http://");
        if self.issuer != issuer {
            return Err("the discovery document names a different issuer".to_owned());
        }
        if !is_safe(&self.authorization_endpoint) || !is_safe(&self.token_endpoint) {
            return Err("the discovery document has an endpoint that does not use https".to_owned());
        }
        Ok(self)
    }
}

/// What an issuer needs besides the scopes to grant a refresh token. Google refuses the scope `offline_access`, and
/// grants one only in a sign-in in which it has asked for consent.
fn renewal_query(issuer_url: &str) -> &'static str {
    match issuer_url.trim_end_matches('/') {
        "https://accounts.google.com" => "&access_type=offline&prompt=consent%20select_account",
        _ => "",
    }
}

fn form(fields: &[(&str, &str)]) -> String {
    Vec::from_iter(fields.iter().map(|(name, value)| format!("{name}={}", escaped(value)))).join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_google_is_asked_for_offline_access() {
        let query = renewal_query("https://accounts.google.com");
        assert_eq!(query, "&access_type=offline&prompt=consent%20select_account");
        assert_eq!(renewal_query("https://keycloak.example.com/realms/hulse"), "");
    }
}
