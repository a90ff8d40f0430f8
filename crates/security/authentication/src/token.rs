//! JWT authentication: parses a JSON Web Token, verifies its signature and claims, and extracts the role.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tls::Reloaded;
use tracing::warn;

use crate::internal::INTERNAL_ROLE_PREFIX;
use crate::keys::{self, Key, Mismatch};
use crate::signing::{BadKey, SigningKey};
use crate::validity::{Fingerprint, Proof, TokenProof};
use crate::{AuthenticationError, BadSettings, Identity, source};

const BASE64URL: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The size of all roles of a token. Sessions and queues store them, and 400 UUIDs fit.
const MAX_ROLES_BYTES: usize = 16 << 10;

/// The lifetime of the tokens that a server issues to itself.
const OWN_LIFETIME: Duration = Duration::from_secs(3600);

/// The JWT settings as they are configured. An empty string means that the key is not set.
#[derive(Clone, Debug, Default)]
pub struct TokenSettings {
    /// `tokenSecretKey`; takes precedence over the public key.
    pub secret_key: String,
    /// `tokenPublicKey`
    pub public_key: String,
    /// `tokenOtherKeyFiles`
    pub other_key_files: Vec<PathBuf>,
    /// `tokenPublicAlg`; if empty, it is derived from the key.
    pub public_algorithm: String,
    /// `tokenAuthClaim`; if empty, `sub` is used.
    pub role_claim: String,
    /// `tokenAudienceClaim`; if empty, the audience is not checked.
    pub audience_claim: String,
    /// `tokenAudience`
    pub audience: String,
    /// `tokenAllowedClockSkewSeconds`
    pub clock_skew: Duration,
}

/// The provider for tokens that are signed with a configured key.
pub(crate) struct TokenProvider {
    /// The key that also signs, and then the others.
    keys: Vec<(Fingerprint, Key)>,
    claims: ClaimRules,
}

/// The requirements on a token's claims.
pub(crate) struct ClaimRules {
    /// The name of the claim that holds the role.
    pub(crate) role: String,
    /// The name of the audience claim, and the accepted audiences.
    pub(crate) audience: Option<(String, Vec<String>)>,
    pub(crate) clock_skew: Duration,
}

/// Returns a source of short-lived tokens for `role`, which are signed with the current secret key.
pub fn own_tokens(
    settings: &TokenSettings,
    role: String,
) -> Result<impl Fn() -> String + Send + Sync + use<>, BadSettings> {
    let provider = TokenProvider::reloaded(settings)?;
    let issue = move || provider.get().issue(&role, runtime::clock::wall() + OWN_LIFETIME);
    issue().map_err(|_| BadSettings::Missing { key: "tokenSecretKey", provider: "brokerClientTokenRole" })?;
    Ok(move || issue().unwrap_or_default())
}

impl TokenProvider {
    /// Creates a provider that follows its key files.
    pub(crate) fn reloaded(settings: &TokenSettings) -> Result<Reloaded<Self>, BadSettings> {
        let mut settings = settings.clone();
        settings.secret_key = source::pinned(&settings.secret_key);
        settings.public_key = source::pinned(&settings.public_key);
        let first = source::file(&settings.secret_key).into_iter().chain(source::file(&settings.public_key));
        let files = first.chain(settings.other_key_files.clone()).collect();
        Reloaded::new("token key", files, None, move || Self::new(&settings))
    }

    pub(crate) fn new(settings: &TokenSettings) -> Result<Self, BadSettings> {
        let first = if !settings.secret_key.trim().is_empty() {
            let key = "tokenSecretKey";
            let bytes = source::read(&settings.secret_key).map_err(|source| BadSettings::Source { key, source })?;
            if let Some(warning) = keys::secret_warning(&bytes) {
                warn!(key, "{warning}");
            }
            (Fingerprint::of(&bytes), Key::secret(bytes).map_err(|why| BadSettings::Value { key, why })?)
        } else if !settings.public_key.trim().is_empty() {
            let name = "tokenPublicKey";
            let bytes =
                source::read(&settings.public_key).map_err(|source| BadSettings::Source { key: name, source })?;
            let key = Key::public(&bytes).map_err(|why| BadSettings::Value { key: name, why })?;
            let algorithm = settings.public_algorithm.trim();
            if !algorithm.is_empty() && !key.is_for(algorithm) {
                let why = format!("`{algorithm}` does not match the key in tokenPublicKey");
                return Err(BadSettings::Value { key: "tokenPublicAlg", why });
            }
            (Fingerprint::of(&bytes), key)
        } else {
            return Err(BadSettings::Missing {
                key: "tokenSecretKey or tokenPublicKey",
                provider: "AuthenticationProviderToken",
            });
        };
        // All keys are of one kind. A public key that was taken for a secret would let anybody sign.
        let is_secret = matches!(first.1, Key::Secret(_));
        let mut keys = vec![first];
        for path in &settings.other_key_files {
            let wrong =
                |why| BadSettings::Value { key: "tokenOtherKeyFiles", why: format!("{}: {why}", path.display()) };
            let bytes = match std::fs::read(path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                read => read.map_err(|error| wrong(error.to_string()))?,
            };
            let key = match Key::public(&bytes) {
                Ok(_) if is_secret => Err("expected a secret key, as in tokenSecretKey".to_owned()),
                Err(_) if is_secret => Key::secret(bytes.clone()),
                public => public,
            };
            keys.push((Fingerprint::of(&bytes), key.map_err(wrong)?));
        }
        let audience = match (settings.audience_claim.trim(), settings.audience.trim()) {
            ("", "") => None,
            ("", _) => return Err(BadSettings::Missing { key: "tokenAudienceClaim", provider: "tokenAudience" }),
            (_, "") => {
                return Err(BadSettings::Missing { key: "tokenAudience", provider: "tokenAudienceClaim" });
            }
            (claim, audience) => Some((claim.to_owned(), vec![audience.to_owned()])),
        };
        let role = match settings.role_claim.trim() {
            "" => "sub".to_owned(),
            claim => claim.to_owned(),
        };
        Ok(Self { keys, claims: ClaimRules { role, audience, clock_skew: settings.clock_skew } })
    }

    pub(crate) fn check(&self, token: &[u8], now: SystemTime) -> Result<Identity, AuthenticationError> {
        let token = Token::parse(token)?;
        let verify = |(id, key): &(Fingerprint, Key)| token.verify(key).map(|()| *id);
        let key =
            verify(&self.keys[0]).or_else(|why| self.keys[1..].iter().find_map(|key| verify(key).ok()).ok_or(why))?;
        let claims = token.claims()?;
        Ok(Identity { proof: token.proof(&claims, Some(key)), ..self.claims.check(&claims, now)? })
    }

    pub(crate) fn has(&self, key: Fingerprint) -> bool {
        self.keys.iter().any(|(id, _)| *id == key)
    }

    /// Returns the key, if it can also sign.
    pub(crate) fn signing_key(&self) -> Option<SigningKey> {
        let Key::Secret(bytes) = &self.keys[0].1 else { return None };
        SigningKey::of_secret(bytes.clone()).ok()
    }

    /// Creates a token with the claims that this provider requires.
    pub(crate) fn issue(&self, role: &str, expires: SystemTime) -> Result<String, IssueError> {
        let key = self.signing_key().ok_or(IssueError::PublicKey)?;
        let mut claims = json!({ &self.claims.role: role });
        if let Some((claim, audiences)) = &self.claims.audience {
            claims[claim] = json!(audiences);
        }
        claims["exp"] = expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().into();
        claims["iat"] = issued_at(runtime::clock::wall());
        let header = json!({ "alg": key.algorithm() });
        Ok(key.sign_json(&header.to_string(), &claims.to_string())?)
    }
}

/// Why a token cannot be issued.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error("roles that begin with `{INTERNAL_ROLE_PREFIX}` are reserved")]
    ReservedRole,
    #[error("tokens are not enabled")]
    Disabled,
    #[error("a public key cannot sign tokens")]
    PublicKey,
    #[error(transparent)]
    Signing(#[from] BadKey),
}

/// A token that is split into its parts but not verified yet.
pub(crate) struct Token<'a> {
    header: Header,
    /// The header and claims exactly as they were signed.
    signed: &'a str,
    claims: &'a str,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    /// The id of the signing key, if the issuer has several.
    #[serde(default)]
    kid: Option<String>,
    /// Critical extensions. None is supported, so a token that lists any is rejected.
    #[serde(default)]
    crit: Option<serde::de::IgnoredAny>,
    /// The compression algorithm. None is supported, so a token that names one is rejected.
    #[serde(default)]
    zip: Option<serde::de::IgnoredAny>,
}

impl<'a> Token<'a> {
    pub(crate) fn parse(token: &'a [u8]) -> Result<Self, AuthenticationError> {
        // Tokens are often read from files and then end with a newline.
        let token =
            std::str::from_utf8(token).map_err(|_| AuthenticationError::new("the token is not valid UTF-8"))?.trim();
        if token.is_empty() {
            return Err(AuthenticationError::new("the token is empty"));
        }
        let malformed = || AuthenticationError::new("the token does not have three parts");
        let (signed, signature) = token.rsplit_once('.').ok_or_else(malformed)?;
        let (header, claims) = signed.split_once('.').ok_or_else(malformed)?;
        if claims.contains('.') {
            return Err(malformed());
        }
        if signature.is_empty() {
            return Err(AuthenticationError::new("the token is not signed"));
        }
        let header: Header = decode(header)
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .ok_or_else(|| AuthenticationError::new("the token's header cannot be read"))?;
        if header.crit.is_some() || header.zip.is_some() {
            return Err(AuthenticationError::new("the token has extensions that are not supported"));
        }
        let signature =
            decode(signature).ok_or_else(|| AuthenticationError::new("the token's signature cannot be read"))?;
        Ok(Self { header, signed, claims, signature })
    }

    pub(crate) fn proof(&self, claims: &Map<String, Value>, key: Option<Fingerprint>) -> Proof {
        let issued_ms = time(claims, "iat").ok().flatten().map(unix_ms);
        Proof::Token(TokenProof { digest: Fingerprint::of(self.signed.as_bytes()), issued_ms, key })
    }

    pub(crate) fn key_id(&self) -> Option<&str> {
        self.header.kid.as_deref()
    }

    /// Returns whether the header names `algorithm`. Only [`Self::verify`] checks the signature.
    pub(crate) fn names_algorithm(&self, algorithm: &str) -> bool {
        self.header.alg.eq_ignore_ascii_case(algorithm)
    }

    pub(crate) fn verify(&self, key: &Key) -> Result<(), AuthenticationError> {
        key.verify(&self.header.alg, self.signed.as_bytes(), &self.signature).map_err(|mismatch| {
            AuthenticationError::new(match mismatch {
                Mismatch::Algorithm => "the token's algorithm does not match the key",
                Mismatch::Weak => "the key is too short for the token's algorithm",
                Mismatch::Signature => "the token is signed with another key, or was changed",
            })
        })
    }

    /// Returns the JSON of the claims exactly as it was written.
    pub(crate) fn claims_text(&self) -> Option<Vec<u8>> {
        decode(self.claims)
    }

    pub(crate) fn claims(&self) -> Result<Map<String, Value>, AuthenticationError> {
        decode(self.claims)
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .ok_or_else(|| AuthenticationError::new("the token's claims cannot be read"))
    }
}

pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Returns the claim `iat`. Its milliseconds let a token follow a revocation within the same second.
pub(crate) fn issued_at(time: SystemTime) -> Value {
    (unix_ms(time) as f64 / 1000.0).into()
}

/// Decodes one base64url part of a token.
pub(crate) fn decode(part: &str) -> Option<Vec<u8>> {
    BASE64URL.decode(part).ok()
}

pub(crate) fn encode(part: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(part)
}

impl ClaimRules {
    /// Checks validity period and audience, and extracts the role. The caller must also verify the token's signature.
    pub(crate) fn check(&self, claims: &Map<String, Value>, now: SystemTime) -> Result<Identity, AuthenticationError> {
        let expires = check_times(claims, self.clock_skew, now)?;
        if let Some((claim, allowed)) = &self.audience {
            let is_allowed = |value: &Value| value.as_str().is_some_and(|name| allowed.iter().any(|one| one == name));
            let is_for_us = match claims.get(claim) {
                Some(Value::Array(names)) => names.iter().any(is_allowed),
                Some(name) => is_allowed(name),
                None => false,
            };
            if !is_for_us {
                return Err(AuthenticationError::new("the token is for another audience"));
            }
        }
        let role = match claims.get(&self.role) {
            Some(Value::Array(roles)) => roles.first(),
            role => role,
        };
        match role.and_then(Value::as_str) {
            Some(role) if !role.trim().is_empty() => Ok(Identity { expires, ..Identity::without_expiry(role) }),
            _ => Err(AuthenticationError::new(format!("the token names no role in its claim `{}`", self.role))),
        }
    }
}

/// Returns the roles other than `first` in a claim of a token that has been verified.
pub(crate) fn other_roles(token: &[u8], claim: &str, first: &str) -> Result<Vec<String>, AuthenticationError> {
    let claims = Token::parse(token)?.claims()?;
    let values = claims.get(claim).map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    let named = values.into_iter().flatten().filter_map(Value::as_str);
    let roles = BTreeSet::from_iter(named.filter(|role| *role != first && !role.trim().is_empty()));
    // Leaving a role out would also leave out what is denied to it.
    let is_unusable = |role: &&str| role.starts_with(INTERNAL_ROLE_PREFIX) || role.contains('\n');
    if !roles.is_empty() && roles.iter().chain([&first]).any(is_unusable) {
        return Err(AuthenticationError::new("a role of the token is reserved, or contains a line feed"));
    }
    if roles.iter().map(|role| role.len() + 1).sum::<usize>() > MAX_ROLES_BYTES {
        return Err(AuthenticationError::new(format!("the roles in `{claim}` exceed {MAX_ROLES_BYTES} bytes")));
    }
    Ok(roles.into_iter().map(str::to_owned).collect())
}

/// Checks the `exp` and `nbf` claims against `now`. Returns the token's expiration time including the clock skew, if it
/// has one.
pub(crate) fn check_times(
    claims: &Map<String, Value>,
    clock_skew: Duration,
    now: SystemTime,
) -> Result<Option<SystemTime>, AuthenticationError> {
    let expires = time(claims, "exp")?.and_then(|end| end.checked_add(clock_skew));
    if expires.is_some_and(|end| end <= now) {
        return Err(AuthenticationError::new("the token has expired"));
    }
    let begins = time(claims, "nbf")?.map(|begin| begin.checked_sub(clock_skew).unwrap_or(UNIX_EPOCH));
    if begins.is_some_and(|begin| begin > now) {
        return Err(AuthenticationError::new("the token is not valid yet"));
    }
    Ok(expires)
}

/// Reads a claim that holds a time in seconds. An unreadable time rejects the token, which would otherwise be valid
/// forever.
fn time(claims: &Map<String, Value>, name: &str) -> Result<Option<SystemTime>, AuthenticationError> {
    let seconds = match claims.get(name) {
        None | Some(Value::Null) => return Ok(None),
        Some(Value::String(text)) => text.parse().ok(),
        Some(value) => value.as_f64(),
    };
    // Times are capped so that they cannot overflow the clock; times that far away need not be told apart.
    let since = seconds.filter(|seconds| *seconds >= 0.0).map(|seconds| Duration::from_secs_f64(seconds.min(1e11)));
    match since.and_then(|since| UNIX_EPOCH.checked_add(since)) {
        Some(time) => Ok(Some(time)),
        None => Err(AuthenticationError::new(format!("the token's claim `{name}` is not a valid timestamp"))),
    }
}

#[cfg(test)]
mod tests;
