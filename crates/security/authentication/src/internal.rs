//! Internal tokens, which a functions worker issues to itself and to the instances of functions.
//!
//! A token is `hulse1.<Base64 of "EXPIRY ROLE">.<Base64 of the HMAC-SHA256 of all before>`, with the expiry in Unix
//! seconds or 0. Clients send it like a JWT. Its key belongs to the cluster, so it works with every provider.

use std::pin::Pin;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::hmac;

use crate::{AuthenticationError, Identity};

/// The start of every role of an internal token. No provider can authenticate such a role.
pub const INTERNAL_ROLE_PREFIX: &str = "hulse-internal:";

const TOKEN_PREFIX: &str = "hulse1.";

/// Reads the cluster's key. `None` if there is none yet, or it cannot be read now.
pub type InternalKeySource = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Option<InternalKey>> + Send>> + Send + Sync>;

/// The key that signs and verifies internal tokens.
#[derive(Clone)]
pub struct InternalKey(hmac::Key);

/// Verifies internal tokens. The key is read when the first one arrives.
#[derive(Default)]
pub(crate) struct InternalTokens {
    pub(crate) source: OnceLock<InternalKeySource>,
    key: OnceLock<InternalKey>,
}

impl InternalKey {
    /// Returns `None` if the secret is shorter than 32 bytes.
    pub fn new(secret: &[u8]) -> Option<Self> {
        (secret.len() >= 32).then(|| Self(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    /// Issues a token. It is accepted only if `role` starts with [`INTERNAL_ROLE_PREFIX`].
    pub fn token(&self, role: &str, expires: Option<SystemTime>) -> String {
        let expiry = expires.map_or(0, |at| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().max(1));
        let signed = format!("{TOKEN_PREFIX}{}", BASE64.encode(format!("{expiry} {role}")));
        format!("{signed}.{}", BASE64.encode(hmac::sign(&self.0, signed.as_bytes())))
    }

    fn identity(&self, token: &[u8]) -> Option<Identity> {
        let (signed, signature) = std::str::from_utf8(token).ok()?.trim().rsplit_once('.')?;
        hmac::verify(&self.0, signed.as_bytes(), &BASE64.decode(signature).ok()?).ok()?;
        let claims = String::from_utf8(BASE64.decode(signed.strip_prefix(TOKEN_PREFIX)?).ok()?).ok()?;
        let (expiry, role) = claims.split_once(' ').filter(|(_, role)| role.starts_with(INTERNAL_ROLE_PREFIX))?;
        let expires = match expiry.parse().ok()? {
            0 => None,
            seconds => Some(UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?),
        };
        Some(Identity { expires, ..Identity::without_expiry(role) })
    }
}

impl InternalTokens {
    pub(crate) fn is_one(method: &str, data: &[u8]) -> bool {
        method == "token" && data.starts_with(TOKEN_PREFIX.as_bytes())
    }

    pub(crate) async fn check(&self, token: &[u8], now: SystemTime) -> Result<Identity, AuthenticationError> {
        if let (None, Some(source)) = (self.key.get(), self.source.get())
            && let Some(key) = source().await
        {
            self.key.get_or_init(|| key);
        }
        match self.key.get().and_then(|key| key.identity(token)) {
            None => Err(AuthenticationError::new("the token of a function was not issued by this cluster")),
            Some(identity) if identity.expires.is_some_and(|at| at <= now) => {
                Err(AuthenticationError::new("the token of a function has expired"))
            }
            Some(identity) => Ok(identity),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_unchanged_and_unexpired_tokens_of_this_cluster_pass() {
        let (key, other) = (InternalKey::new(&[1; 32]).unwrap(), InternalKey::new(&[2; 32]).unwrap());
        let tokens = InternalTokens { key: key.clone().into(), ..Default::default() };
        let (role, now) = ("hulse-internal:a b", UNIX_EPOCH + Duration::from_secs(100));
        let good = key.token(role, Some(now + Duration::from_secs(1)));
        assert_eq!(&*tokens.check(good.as_bytes(), now).await.unwrap().role, role);
        let changed = (0..good.len()).map(|at| format!("{}{}", &good[..at], &good[at + 1..]));
        for bad in changed.chain([key.token(role, Some(now)), other.token(role, None), key.token("admin", None)]) {
            assert!(tokens.check(bad.as_bytes(), now).await.is_err(), "{bad}");
        }
    }
}
