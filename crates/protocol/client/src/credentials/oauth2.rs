//! Fetches and caches tokens with the OAuth 2.0 client credentials flow (RFC 6749, section 4.4).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http_client::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use http_client::{Limits, Method, Request, StatusCode, escaped};
use serde::Deserialize;
use tls::{ClientSettings, ClientTls};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::CredentialsError;
use super::plugin::{PluginError, file};

/// An OAuth2 client for one issuer (authorization server).
pub(super) struct OAuth2 {
    issuer: String,
    /// The URL of the issuer's discovery document, which lists its endpoints.
    discovery_url: String,
    key: KeySource,
    audience: Option<String>,
    scope: Option<String>,
    tls: Option<ClientTls>,
    /// The cached token. The task that holds the lock fetches a token, while the others wait and then share it.
    cached: Mutex<Option<CachedToken>>,
}

/// The source of the client id and secret. It is read again for each token request.
enum KeySource {
    File(PathBuf),
    Text(String),
}

struct CachedToken {
    token: String,
    /// The time from which the token is no longer used, shortly before it expires.
    until: Instant,
}

/// The key file that the issuer provides to a client.
#[derive(Deserialize)]
struct KeyFile {
    client_id: String,
    client_secret: String,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    token_endpoint: String,
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: String,
    /// The lifetime of the token in seconds. Some issuers send it as a string, or send -1 for an unknown lifetime.
    #[serde(default)]
    expires_in: Option<i64>,
}

#[derive(Deserialize)]
struct ErrorResponse {
    error: String,
    #[serde(default)]
    error_description: Option<String>,
}

const PLUGIN: &str = "oauth2";
const EXPECTED: &str = "{\"issuerUrl\":\"https://…\",\"privateKey\":\"file:///PATH\",\"audience\":\"…\"}";
const LIMITS: Limits = Limits { time: Duration::from_secs(30), response_bytes: 1 << 20 };
/// The lifetime assumed for a token whose response has no `expires_in`.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(60);

impl OAuth2 {
    pub(super) fn new(params: &BTreeMap<String, String>) -> Result<Self, PluginError> {
        let value =
            |name: &str| params.get(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
        let needed = |missing: &'static str| {
            value(missing).ok_or(PluginError::Missing { plugin: PLUGIN, missing, expected: EXPECTED })
        };
        let path = |name: &str| value(name).map(PathBuf::from);
        if let Some(name) = ["connectTimeout", "readTimeout"].into_iter().find(|name| params.contains_key(*name)) {
            let hint = "remove it, the timeout for requests to the issuer is fixed at 30 seconds";
            return Err(PluginError::Parameter { plugin: PLUGIN, name: name.to_owned(), hint });
        }
        if value("type").is_some_and(|kind| kind != "client_credentials") {
            return Err(PluginError::Value { plugin: PLUGIN, name: "type", expected: "client_credentials" });
        }
        let issuer = needed("issuerUrl")?;
        let expected = "a URL that begins with https://, or http:// for testing";
        let tls = match issuer.split_once("://") {
            Some(("https", _)) => {
                let identity = path("tlsCertFile").zip(path("tlsKeyFile"));
                let identity = identity.map(|(certificates, key)| tls::Identity { certificates, key });
                let trusted = path("trustCertsFilePath");
                Some(ClientTls::new(ClientSettings { trusted, identity, ..ClientSettings::default() })?)
            }
            Some(("http", _)) => None,
            _ => return Err(PluginError::Value { plugin: PLUGIN, name: "issuerUrl", expected }),
        };
        let wellknown =
            value("wellKnownMetadataPath").unwrap_or_else(|| "/.well-known/openid-configuration".to_owned());
        let discovery_url = format!("{}/{}", issuer.trim_end_matches('/'), wellknown.trim_start_matches('/'));
        let key = KeySource::parse(&needed("privateKey")?)?;
        Ok(OAuth2 {
            issuer,
            discovery_url,
            key,
            audience: value("audience"),
            scope: value("scope"),
            tls,
            cached: Mutex::default(),
        })
    }

    /// Returns a token that is not about to expire. A cached token equal to `rejected` is replaced.
    pub(super) async fn token(&self, rejected: Option<&[u8]>) -> Result<String, CredentialsError> {
        let mut cached = self.cached.lock().await;
        let is_good =
            |cached: &&CachedToken| Instant::now() < cached.until && Some(cached.token.as_bytes()) != rejected;
        if let Some(cached) = cached.as_ref().filter(is_good) {
            return Ok(cached.token.clone());
        }
        let asked_at = Instant::now();
        let TokenResponse { access_token: token, expires_in } = self.fetch().await?;
        let expires_in = expires_in.and_then(|seconds| u64::try_from(seconds).ok());
        let lifetime =
            expires_in.map_or(DEFAULT_TOKEN_LIFETIME, |seconds| Duration::from_secs(seconds.min(u64::from(u32::MAX))));
        // Stop using a token in the last tenth of its lifetime, when it could expire in transit.
        *cached = Some(CachedToken { token: token.clone(), until: asked_at + lifetime * 9 / 10 });
        Ok(token)
    }

    async fn fetch(&self) -> Result<TokenResponse, CredentialsError> {
        let key = self.key.read()?;
        let (status, discovery) = self.send(Request::get(&self.discovery_url)).await?;
        let discovery: Option<DiscoveryDocument> =
            serde_json::from_slice(&discovery).ok().filter(|_| status.is_success());
        let discovery = discovery.ok_or_else(|| {
            self.refused(format!("its discovery document is unavailable or has no token_endpoint ({status})"))
        })?;
        let endpoint = discovery.token_endpoint;
        if self.tls.is_some() && !endpoint.starts_with("https://") {
            return Err(
                self.refused("its token_endpoint does not use TLS, which would expose the client secret".to_owned())
            );
        }
        let mut form = format!(
            "grant_type=client_credentials&client_id={}&client_secret={}",
            escaped(&key.client_id),
            escaped(&key.client_secret)
        );
        for (name, value) in [("audience", &self.audience), ("scope", &self.scope)] {
            if let Some(value) = value {
                form.push_str(&format!("&{name}={}", escaped(value)));
            }
        }
        let mut request = Request { method: Method::POST, body: form.into(), ..Request::get(&endpoint) };
        request.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        let (status, answer) = self.send(request).await?;
        if !status.is_success() {
            let denied: Option<ErrorResponse> = lenient_json::from_slice(&answer).ok();
            let reason = denied.map(|ErrorResponse { error, error_description }| match error_description {
                Some(description) => format!("{error}, {description}"),
                None => error,
            });
            return Err(self.refused(reason.unwrap_or_else(|| status.to_string())));
        }
        let granted: Option<TokenResponse> = lenient_json::from_slice(&answer).ok();
        let granted = granted.filter(|granted| !granted.access_token.is_empty());
        granted.ok_or_else(|| self.refused("its response contains no access_token".to_owned()))
    }

    async fn send(&self, mut request: Request<'_>) -> Result<(StatusCode, bytes::Bytes), CredentialsError> {
        request.headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
        let answer = http_client::send(request, LIMITS, self.tls.as_ref()).await;
        let failed = |source| CredentialsError::Issuer { issuer: self.issuer.clone(), source: Arc::new(source) };
        answer.map(|answer| (answer.status, answer.body)).map_err(failed)
    }

    fn refused(&self, reason: String) -> CredentialsError {
        CredentialsError::Refused { issuer: self.issuer.clone(), reason }
    }
}

impl KeySource {
    /// Parses `file:///PATH`, `data:application/json;base64,…`, or a plain path.
    fn parse(text: &str) -> Result<Self, PluginError> {
        let expected = "file:///PATH, or data:application/json;base64,TEXT";
        let wrong = || PluginError::Value { plugin: PLUGIN, name: "privateKey", expected };
        match text.split_once(':') {
            Some(("file", path)) => Ok(KeySource::File(file(path))),
            Some(("data", data)) => {
                let (kind, data) = data.split_once(',').ok_or_else(wrong)?;
                if !kind.ends_with(";base64") {
                    return Ok(KeySource::Text(data.to_owned()));
                }
                let json = BASE64_STANDARD.decode(data).ok().and_then(|bytes| String::from_utf8(bytes).ok());
                Ok(KeySource::Text(json.ok_or_else(wrong)?))
            }
            Some(_) => Err(wrong()),
            None => Ok(KeySource::File(text.into())),
        }
    }

    fn read(&self) -> Result<KeyFile, CredentialsError> {
        let (text, from) = match self {
            KeySource::Text(text) => (text.clone(), "privateKey".to_owned()),
            KeySource::File(path) => {
                let failed = |source| CredentialsError::File { path: path.clone(), source: Arc::new(source) };
                let text = std::fs::read(path).and_then(|bytes| java_properties::whole_text(&bytes));
                (text.map_err(failed)?, path.display().to_string())
            }
        };
        serde_json::from_str(&text).map_err(|_| CredentialsError::Key { from })
    }
}
