//! Tokens of issuers that tell their keys by themselves: OpenID Connect.
//!
//! Only issuers that the operator has named are ever asked, so there are as many sets of keys as he has named issuers. Whoever
//! comes while keys are fetched waits and shares them.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use http_client::{Limits, Request};
use serde::Deserialize;
use serde_json::Value;
use tls::{ClientSettings, ClientTls};
use tokio::sync::Mutex;
use tracing::{info, warn};

use crate::authenticator::now;
use crate::keys::Key;
use crate::token::{Claims, Token, decode};
use crate::{BadSettings, Identity, Refused};

/// Settings of issuers. The names of the published keys are in each field's documentation.
#[derive(Clone, Debug)]
pub struct OpenIdSettings {
    /// `openIDAllowedTokenIssuers`
    pub issuers: Vec<String>,
    /// `openIDAllowedAudiences`: a token is for one of them.
    pub audiences: Vec<String>,
    /// `openIDRoleClaim`
    pub role_claim: String,
    /// `openIDAcceptedTimeLeewaySeconds`
    pub clock_skew: Duration,
    /// `openIDTokenIssuerTrustCertsFilePath`: authorities of the issuers' certificates, in PEM; `None`: those of the system.
    pub trusted: Option<PathBuf>,
    /// `openIDRequireIssuersUseHttps`
    pub must_be_encrypted: bool,
    /// `openIDHttpConnectionTimeoutMillis` and `openIDHttpReadTimeoutMillis` together.
    pub patience: Duration,
    pub upkeep: Upkeep,
}

/// When keys are asked for again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upkeep {
    /// `openIDCacheRefreshAfterWriteSeconds`
    pub refresh: Duration,
    /// `openIDCacheExpirationSeconds`: older keys are worth nothing, also when there are no others.
    pub expiry: Duration,
    /// `openIDKeyIdCacheMissRefreshSeconds`: for a token with an unknown key, an issuer is asked at most so often.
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
            must_be_encrypted: true,
            patience: Duration::from_secs(20),
            upkeep: Upkeep {
                refresh: Duration::from_secs(18 * 3600),
                expiry: Duration::from_secs(24 * 3600),
                unknown_key: Duration::from_secs(300),
            },
        }
    }
}

/// After an issuer did not answer, it is left alone for so long.
const RETRY: Duration = Duration::from_secs(10);

/// Sets of keys have a few kilobytes.
const ANSWER_BYTES: usize = 1 << 20;

pub(crate) struct OpenId {
    issuers: Vec<Issuer>,
    claims: Claims,
    upkeep: Upkeep,
    limits: Limits,
    tls: Option<ClientTls>,
}

struct Issuer {
    url: String,
    kept: RwLock<Kept>,
    /// Who holds it may fetch.
    turn: Mutex<()>,
}

#[derive(Clone, Default)]
struct Kept {
    keys: Arc<[IssuedKey]>,
    fetched: Option<SystemTime>,
    tried: Option<SystemTime>,
}

struct IssuedKey {
    id: String,
    /// The only algorithm that it is meant for, if the issuer says so.
    algorithm: Option<String>,
    key: Key,
}

#[derive(Deserialize)]
struct About {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeySet {
    /// One by one: an issuer may have keys of kinds that are not known here.
    keys: Vec<Value>,
}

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
        if let Some(clear) = settings.issuers.iter().find(|url| settings.must_be_encrypted && !is_encrypted(url)) {
            let why = format!("the issuer {clear} is not asked over https");
            return Err(BadSettings::Value { key: "openIDAllowedTokenIssuers", why });
        }
        let tls = ClientTls::new(ClientSettings { trusted: settings.trusted.clone(), ..Default::default() });
        let tls = match tls {
            Ok(tls) => Some(tls),
            // Whoever speaks in clear text only needs none.
            Err(_) if settings.trusted.is_none() && !settings.issuers.iter().any(is_encrypted) => None,
            Err(error) => {
                return Err(BadSettings::Value { key: "openIDTokenIssuerTrustCertsFilePath", why: error.to_string() });
            }
        };
        let issuer = |url: &String| Issuer { url: url.clone(), kept: RwLock::default(), turn: Mutex::default() };
        Ok(Self {
            issuers: settings.issuers.iter().map(issuer).collect(),
            claims: Claims {
                role: settings.role_claim.clone(),
                audience: Some(("aud".to_owned(), settings.audiences.clone())),
                clock_skew: settings.clock_skew,
            },
            upkeep: settings.upkeep,
            limits: Limits { time: settings.patience, answer_bytes: ANSWER_BYTES },
            tls,
        })
    }

    pub(crate) async fn check(&self, token: &[u8]) -> Result<Identity, Refused> {
        let token = Token::parse(token)?;
        let claims = token.claims()?;
        let named = claims.get("iss").and_then(Value::as_str);
        let issuer = self.issuers.iter().find(|issuer| Some(issuer.url.as_str()) == named);
        let issuer =
            issuer.ok_or_else(|| Refused::new("the token's issuer is not one of openIDAllowedTokenIssuers"))?;
        let id = token.key_id().ok_or_else(|| Refused::new("the token does not say which key has signed it"))?;
        // Nobody may have an issuer asked with a token that would not hold anyway.
        let identity = self.claims.check(&claims, now())?;
        if identity.expires.is_none() {
            return Err(Refused::new("the token has no end"));
        }
        let keys = self.keys(issuer, id).await;
        let key = keys.iter().find(|key| key.id == id);
        let key = key.ok_or_else(|| Refused::new("the token's issuer has no such key"))?;
        if key.algorithm.as_deref().is_some_and(|algorithm| !token.is_signed_by(algorithm)) {
            return Err(Refused::new("the token's algorithm is not one of the key"));
        }
        token.verify(&key.key)?;
        Ok(identity)
    }

    /// The keys of an issuer, fetched if that may bring the one with this id.
    async fn keys(&self, issuer: &Issuer, id: &str) -> Arc<[IssuedKey]> {
        let kept = issuer.kept();
        let has_key = kept.usable(&self.upkeep, now()).iter().any(|key| key.id == id);
        let turn = match has_key {
            true if !kept.is_to_be_fetched(&self.upkeep, id, now()) => None,
            // Others go on with the keys that there are.
            true => issuer.turn.try_lock().ok(),
            false => Some(issuer.turn.lock().await),
        };
        if turn.is_some() && issuer.kept().is_to_be_fetched(&self.upkeep, id, now()) {
            issuer.change(|kept| kept.tried = Some(now()));
            match self.fetch(&issuer.url).await {
                Ok(keys) => {
                    info!(issuer = issuer.url, keys = keys.len(), "fetched the keys of an issuer of tokens");
                    issuer.change(|kept| (kept.keys, kept.fetched) = (keys.into(), Some(now())));
                }
                Err(reason) => warn!(issuer = issuer.url, reason, "cannot fetch the keys of an issuer of tokens"),
            }
            // Those who have waited would otherwise try it one after the other.
            issuer.change(|kept| kept.tried = Some(now()));
        }
        issuer.kept().usable(&self.upkeep, now())
    }

    async fn fetch(&self, issuer: &str) -> Result<Vec<IssuedKey>, String> {
        let about = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let about: About = self.get(&about).await?;
        let set: KeySet = self.get(about.place_of_keys(issuer)?).await?;
        Ok(set.keys.into_iter().filter_map(|key| IssuedKey::read(serde_json::from_value(key).ok()?)).collect())
    }

    async fn get<T: for<'de> Deserialize<'de>>(&self, url: &str) -> Result<T, String> {
        let answer = http_client::send(Request::get(url), self.limits, self.tls.as_ref()).await;
        let answer = answer.map_err(|error| error.to_string())?;
        if !answer.status.is_success() {
            return Err(format!("it answers {}", answer.status));
        }
        serde_json::from_slice(&answer.body).map_err(|_| "it answers something else than was asked".to_owned())
    }
}

impl About {
    fn place_of_keys(&self, issuer: &str) -> Result<&str, &'static str> {
        if self.issuer != issuer {
            return Err("it says of itself that it is another");
        }
        if issuer.starts_with("https://") && !self.jwks_uri.starts_with("https://") {
            return Err("its keys would come in clear text");
        }
        Ok(&self.jwks_uri)
    }
}

impl Kept {
    fn is_to_be_fetched(&self, upkeep: &Upkeep, id: &str, now: SystemTime) -> bool {
        // A clock that was set back makes everything old.
        let age = |then: Option<SystemTime>| {
            then.map_or(Duration::MAX, |then| now.duration_since(then).unwrap_or(Duration::MAX))
        };
        let (keys, tried) = (age(self.fetched), age(self.tried));
        let is_known = self.keys.iter().any(|key| key.id == id);
        let is_old = keys >= upkeep.refresh.min(upkeep.expiry);
        (is_old && tried >= RETRY) || (!is_known && tried >= upkeep.unknown_key)
    }

    /// Keys that are too old are none.
    fn usable(&self, upkeep: &Upkeep, now: SystemTime) -> Arc<[IssuedKey]> {
        let age = self.fetched.map(|fetched| now.duration_since(fetched).unwrap_or_default());
        if age.is_some_and(|age| age < upkeep.expiry) { Arc::clone(&self.keys) } else { Arc::default() }
    }
}

impl Issuer {
    fn kept(&self) -> Kept {
        self.kept.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn change(&self, change: impl FnOnce(&mut Kept)) {
        change(&mut self.kept.write().unwrap_or_else(PoisonError::into_inner));
    }
}

impl IssuedKey {
    /// `None`: of a kind that is not known here.
    fn read(json: JsonKey) -> Option<Self> {
        let number = |text: &Option<String>| decode(text.as_deref()?);
        let key = match (json.kty.as_str(), json.crv.as_deref()) {
            ("RSA", _) => Key::rsa(&number(&json.n)?, &number(&json.e)?).ok()?,
            ("EC", Some(curve)) => Key::point(curve, &number(&json.x)?, &number(&json.y)?)?,
            _ => return None,
        };
        Some(Self { id: json.kid, algorithm: json.alg, key })
    }
}

#[cfg(test)]
mod tests;
