//! OpenID Connect: verifies JWTs with the signing keys that their issuer publishes (JWKS).
//!
//! Only configured issuers are ever contacted, so the number of cached key sets is bounded by the configuration.
//! Keys are fetched in a task of their own, so a client that hangs up does not cancel the fetch. Clients whose key is
//! not cached wait for that task and share its result.

pub(crate) mod client;

use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use http_client::{Limits, Request};
use runtime::TaskKind;
use serde::Deserialize;
use serde_json::Value;
use tls::{ClientSettings, ClientTls};
use tokio::sync::Mutex;
use tracing::{info, warn};

use crate::authenticator::now;
use crate::keys::Key;
use crate::token::{ClaimRules, Token, decode};
use crate::{AuthenticationError, BadSettings, Identity};

/// The OpenID Connect settings. Each field's documentation names its configuration key.
#[derive(Clone, Debug)]
pub struct OpenIdSettings {
    /// `openIDAllowedTokenIssuers`
    pub issuers: Vec<String>,
    /// `openIDAllowedAudiences`: a token must list one of these.
    pub audiences: Vec<String>,
    /// `openIDRoleClaim`
    pub role_claim: String,
    /// `openIDAcceptedTimeLeewaySeconds`
    pub clock_skew: Duration,
    /// `openIDTokenIssuerTrustCertsFilePath`: a PEM file with the CA certificates that verify the issuers. `None`
    /// selects the system's.
    pub trusted: Option<PathBuf>,
    /// `openIDRequireIssuersUseHttps`
    pub require_https: bool,
    /// The request timeout: the sum of `openIDHttpConnectionTimeoutMillis` and `openIDHttpReadTimeoutMillis`.
    pub timeout: Duration,
    pub key_cache: KeyCacheSettings,
}

/// The intervals at which an issuer's cached keys are refreshed and expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyCacheSettings {
    /// `openIDCacheRefreshAfterWriteSeconds`
    pub refresh: Duration,
    /// `openIDCacheExpirationSeconds`: older keys are not used, even if no new ones can be fetched.
    pub expiry: Duration,
    /// `openIDKeyIdCacheMissRefreshSeconds`: the minimum interval between fetches that tokens with an unknown key id
    /// cause.
    pub unknown_key: Duration,
}

impl Default for OpenIdSettings {
    fn default() -> Self {
        Self {
            issuers: Vec::new(),
            audiences: Vec::new(),
            role_claim: "sub".to_owned(),
            clock_skew: Duration::ZERO,
            trusted: None,
            require_https: true,
            timeout: Duration::from_secs(20),
            key_cache: KeyCacheSettings {
                refresh: Duration::from_secs(18 * 3600),
                expiry: Duration::from_secs(24 * 3600),
                unknown_key: Duration::from_secs(300),
            },
        }
    }
}

/// The minimum delay before a failed fetch from an issuer is retried.
const RETRY: Duration = Duration::from_secs(5);

/// The maximum size of an issuer's response. Real key sets have a few kilobytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The authentication provider for tokens from the configured OpenID Connect issuers.
#[derive(Clone)]
pub(crate) struct OpenId {
    issuers: Vec<Arc<Issuer>>,
    claims: Arc<ClaimRules>,
    key_cache: KeyCacheSettings,
}

/// A trusted issuer with its cached signing keys.
struct Issuer {
    url: String,
    limits: Limits,
    tls: Option<ClientTls>,
    cached: RwLock<CachedKeys>,
    /// Only the task that holds this lock may fetch the keys.
    fetch_lock: Arc<Mutex<()>>,
}

#[derive(Clone, Default)]
struct CachedKeys {
    keys: Arc<[IssuedKey]>,
    /// The time of the last successful fetch.
    fetched: Option<SystemTime>,
    /// The time at which the last fetch failed. `None` if it succeeded.
    failed: Option<SystemTime>,
}

/// A signing key that an issuer has published.
struct IssuedKey {
    id: String,
    /// The only algorithm that the key may be used with, if the issuer specifies one.
    algorithm: Option<String>,
    key: Key,
}

/// The relevant fields of an issuer's discovery document, `/.well-known/openid-configuration`.
#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

/// A JSON Web Key Set (JWKS).
#[derive(Deserialize)]
struct KeySet {
    /// The keys are parsed one by one, because an issuer may also have keys of unsupported types.
    keys: Vec<Value>,
}

/// A JSON Web Key (RFC 7517): its id, type and algorithm, then `n` and `e` for RSA, or `crv`, `x` and `y` for an
/// elliptic curve.
#[derive(Deserialize)]
struct JsonKey {
    kid: String,
    kty: String,
    alg: Option<String>,
    n: Option<String>,
    e: Option<String>,
    crv: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl OpenId {
    pub(crate) fn new(settings: &OpenIdSettings) -> Result<Self, BadSettings> {
        let provider = "AuthenticationProviderOpenID";
        if settings.issuers.is_empty() {
            return Err(BadSettings::Missing { key: "openIDAllowedTokenIssuers", provider });
        }
        if settings.audiences.is_empty() {
            return Err(BadSettings::Missing { key: "openIDAllowedAudiences", provider });
        }
        let is_encrypted = |url: &String| url.get(..8).is_some_and(|scheme| scheme.eq_ignore_ascii_case("https://"));
        if let Some(clear) = settings.issuers.iter().find(|url| settings.require_https && !is_encrypted(url)) {
            let why = format!("the issuer {clear} does not use https");
            return Err(BadSettings::Value { key: "openIDAllowedTokenIssuers", why });
        }
        let tls = ClientTls::new(ClientSettings { trusted: settings.trusted.clone(), ..Default::default() });
        let tls = match tls {
            Ok(tls) => Some(tls),
            // No CA certificates are needed if all issuers use plain HTTP.
            Err(_) if settings.trusted.is_none() && !settings.issuers.iter().any(is_encrypted) => None,
            Err(error) => {
                return Err(BadSettings::Value { key: "openIDTokenIssuerTrustCertsFilePath", why: error.to_string() });
            }
        };
        let limits = Limits { time: settings.timeout, response_bytes: MAX_RESPONSE_BYTES };
        let issuer = |url: &String| {
            let (cached, fetch_lock) = (RwLock::default(), Arc::default());
            Arc::new(Issuer { url: url.clone(), limits, tls: tls.clone(), cached, fetch_lock })
        };
        Ok(Self {
            issuers: settings.issuers.iter().map(issuer).collect(),
            claims: Arc::new(ClaimRules {
                role: settings.role_claim.clone(),
                audience: Some(("aud".to_owned(), settings.audiences.clone())),
                clock_skew: settings.clock_skew,
            }),
            key_cache: settings.key_cache,
        })
    }

    pub(crate) async fn check(&self, token: &[u8]) -> Result<Identity, AuthenticationError> {
        let token = Token::parse(token)?;
        let claims = token.claims()?;
        let named = claims.get("iss").and_then(Value::as_str);
        let issuer = self.issuers.iter().find(|issuer| Some(issuer.url.as_str()) == named);
        let issuer = issuer
            .ok_or_else(|| AuthenticationError::new("the token's issuer is not one of openIDAllowedTokenIssuers"))?;
        let id = token.key_id().ok_or_else(|| AuthenticationError::new("the token has no key id (`kid` header)"))?;
        // Check the claims first, so that a token that would be rejected anyway cannot trigger a request to the issuer.
        let identity = Identity { proof: token.proof(&claims, None), ..self.claims.check(&claims, now())? };
        if identity.expires.is_none() {
            return Err(AuthenticationError::new("the token has no expiration time (`exp` claim)"));
        }
        let keys = self.keys(issuer, id).await;
        let key = keys.iter().find(|key| key.id == id);
        let key = key.ok_or_else(|| AuthenticationError::new("the token's issuer has no such key"))?;
        if key.algorithm.as_deref().is_some_and(|algorithm| !token.names_algorithm(algorithm)) {
            return Err(AuthenticationError::new("the token's algorithm does not match the key"));
        }
        token.verify(&key.key)?;
        Ok(identity)
    }

    /// Returns the usable keys of an issuer. If the key `id` is not among them, waits for a fetch that might bring it.
    /// Keys that are merely due for a refresh are returned at once and refreshed in the background.
    async fn keys(&self, issuer: &Arc<Issuer>, id: &str) -> Arc<[IssuedKey]> {
        let cached = issuer.cached();
        let has_key = cached.usable(&self.key_cache, now()).iter().any(|key| key.id == id);
        let fetch_guard = match has_key {
            true if !cached.needs_fetch(&self.key_cache, id, now()) => None,
            true => Arc::clone(&issuer.fetch_lock).try_lock_owned().ok(),
            false => Some(Arc::clone(&issuer.fetch_lock).lock_owned().await),
        };
        if let Some(guard) = fetch_guard.filter(|_| issuer.cached().needs_fetch(&self.key_cache, id, now())) {
            let issuer = Arc::clone(issuer);
            // The task ends within the timeouts of its two requests.
            let task = runtime::spawn(TaskKind::Job("refreshing OpenID keys"), async move {
                issuer.refresh().await;
                drop(guard);
            });
            if !has_key {
                // The task is cancelled only when the process stops, and then the cached keys decide.
                let _ = task.await;
            }
        }
        issuer.cached().usable(&self.key_cache, now())
    }
}

impl Issuer {
    fn cached(&self) -> CachedKeys {
        self.cached.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Fetches the keys and records the outcome.
    async fn refresh(&self) {
        let cached = match self.fetch().await {
            Ok(keys) => {
                info!(issuer = self.url, keys = keys.len(), "fetched the signing keys of an OpenID Connect issuer");
                CachedKeys { keys: keys.into(), fetched: Some(now()), failed: None }
            }
            Err(reason) => {
                warn!(issuer = self.url, reason, "cannot fetch the signing keys of an OpenID Connect issuer");
                CachedKeys { failed: Some(now()), ..self.cached() }
            }
        };
        *self.cached.write().unwrap_or_else(PoisonError::into_inner) = cached;
    }

    async fn fetch(&self) -> Result<Vec<IssuedKey>, String> {
        let discovery: DiscoveryDocument = self.get(&self.discovery_url()).await?;
        let set: KeySet = self.get(discovery.jwks_url(&self.url)?).await?;
        Ok(set.keys.into_iter().filter_map(|key| IssuedKey::read(serde_json::from_value(key).ok()?)).collect())
    }

    fn discovery_url(&self) -> String {
        format!("{}/.well-known/openid-configuration", self.url.trim_end_matches('/'))
    }

    async fn get<T: for<'de> Deserialize<'de>>(&self, url: &str) -> Result<T, String> {
        let answer = http_client::send(Request::get(url), self.limits, self.tls.as_ref()).await;
        let answer = answer.map_err(|error| error.to_string())?;
        if !answer.status.is_success() {
            return Err(format!("the issuer responded with {}", answer.status));
        }
        serde_json::from_slice(&answer.body)
            .map_err(|_| "the issuer's response is not the expected JSON document".to_owned())
    }
}

impl DiscoveryDocument {
    fn jwks_url(&self, issuer: &str) -> Result<&str, &'static str> {
        if self.issuer != issuer {
            return Err("the discovery document names a different issuer");
        }
        if issuer.starts_with("https://") && !self.jwks_uri.starts_with("https://") {
            return Err("the issuer uses https, but its jwks_uri does not");
        }
        Ok(&self.jwks_uri)
    }
}

impl CachedKeys {
    fn needs_fetch(&self, settings: &KeyCacheSettings, id: &str, now: SystemTime) -> bool {
        // If the clock was set back, everything counts as stale.
        let age = |then: Option<SystemTime>| {
            then.map_or(Duration::MAX, |then| now.duration_since(then).unwrap_or(Duration::MAX))
        };
        let is_known = self.keys.iter().any(|key| key.id == id);
        let is_old = age(self.fetched) >= settings.refresh.min(settings.expiry);
        // Only a successful fetch shows that a key id does not exist, so a failure does not restart that interval.
        let may_be_new = !is_known && age(self.fetched) >= settings.unknown_key;
        (is_old || may_be_new) && age(self.failed) >= RETRY
    }

    /// Returns the keys, or none if they have expired.
    fn usable(&self, settings: &KeyCacheSettings, now: SystemTime) -> Arc<[IssuedKey]> {
        let age = self.fetched.map(|fetched| now.duration_since(fetched).unwrap_or_default());
        if age.is_some_and(|age| age < settings.expiry) { Arc::clone(&self.keys) } else { Arc::default() }
    }
}

impl IssuedKey {
    /// Converts a JWK. Returns `None` if its type is not supported.
    fn read(json: JsonKey) -> Option<Self> {
        let number = |text: &Option<String>| decode(text.as_deref()?);
        let key = match (json.kty.as_str(), json.crv.as_deref()) {
            ("RSA", _) => Key::rsa(&number(&json.n)?, &number(&json.e)?).ok()?,
            ("EC", Some(curve)) => Key::from_curve_point(curve, &number(&json.x)?, &number(&json.y)?)?,
            _ => return None,
        };
        Some(Self { id: json.kid, algorithm: json.alg, key })
    }
}

#[cfg(test)]
mod tests;
