//! Authentication. RocketMQ has no handshake: every request carries an access key and a signature.
//!
//! An access key that the operator has listed with its secret is a role, and each of its requests must have the right
//! signature. Any other access key is a credential by itself, such as a token, and its signature is not looked at.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use authentication::Reloaded;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use gateway::{Credentials, Principal, Refused, now_ms};
use ring::{digest, hmac};
use runtime::HashMap;
use tracing::info;

use crate::Settings;
use crate::wire::Command;

const ACCESS_KEY: &str = "AccessKey";
const SIGNATURE: &str = "Signature";

/// The fields that prove who sends a request.
pub(crate) const CREDENTIAL_FIELDS: [&str; 3] = [ACCESS_KEY, SIGNATURE, "SecurityToken"];

/// A wrong signature is reported after this delay, which slows guessing down.
const FAILURE_DELAY: Duration = Duration::from_millis(300);

/// The access keys and their secrets, from a file of lines `accessKey=secretKey`.
pub struct AccessKeys(Reloaded<HashMap<String, Secret>>);

/// The keys that sign for an access key. A secret in quotes has two, because the quotes may or may not be part of it.
type Secret = Arc<[hmac::Key]>;

/// Why the file of access keys is unusable.
#[derive(Debug, thiserror::Error)]
pub enum AccessKeysError {
    #[error("cannot read {} (rocketmqAccessKeysFile): {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    #[error("cannot parse {} (rocketmqAccessKeysFile): each line must be `accessKey=secretKey`", .0.display())]
    Parse(PathBuf),
    #[error("cannot parse line {} of {} (rocketmqAccessKeysFile): expected `accessKey=secretKey` in UTF-8", .1, .0.display())]
    Line(PathBuf, usize),
}

/// Who the client of a connection is, and what its further requests must show.
pub(crate) struct Login {
    pub(crate) principal: Principal,
    proof: Proof,
}

enum Proof {
    /// Authentication is disabled, or another broker checks the requests.
    Unneeded,
    /// The same access key. A client with a certificate has none.
    Credential(Option<String>),
    /// The principal's role as the access key, and its signature.
    Signature,
}

impl AccessKeys {
    pub fn read(path: PathBuf) -> Result<AccessKeys, AccessKeysError> {
        Reloaded::new("access key", vec![path.clone()], None, move || read_keys(&path)).map(AccessKeys)
    }

    fn get(&self, name: &str) -> Option<Secret> {
        self.0.get().get(name).cloned()
    }
}

impl Login {
    /// The login of a client that another broker has authenticated.
    pub(crate) fn vouched(principal: Principal) -> Login {
        Login { principal, proof: Proof::Unneeded }
    }

    /// Authenticates the sender of a request. A failure is logged.
    pub(crate) async fn of(
        request: &Command,
        settings: &Settings,
        certificate: Option<&[u8]>,
        address: SocketAddr,
    ) -> Result<Login, Refused> {
        let access_key = request.fields.get(ACCESS_KEY);
        if let Some(secret) = secret_of(request, settings) {
            if is_signed(request, &secret) {
                telemetry::audit_login("RocketMQ", Some(address), "signature", Ok(access_key.unwrap_or_default()));
                let principal = Principal::new(access_key.map(Into::into), None, address);
                return Ok(Login { principal, proof: Proof::Signature });
            }
            telemetry::audit_login("RocketMQ", Some(address), "signature", Err("the signature is wrong"));
            info!(peer = %address, reason = "the signature is wrong", "authentication failed");
            tokio::time::sleep(FAILURE_DELAY).await;
            return Err(Refused);
        }
        let credentials = Credentials { user: None, password: access_key.map(str::as_bytes), certificate };
        let principal =
            gateway::authenticate("RocketMQ", settings.authenticator.as_ref(), credentials, address).await?;
        let proof =
            if principal.role.is_some() { Proof::Credential(access_key.map(Into::into)) } else { Proof::Unneeded };
        Ok(Login { principal, proof })
    }

    /// Returns whether the request is from this client. If not, it may have new credentials.
    pub(crate) fn covers(&self, request: &Command, settings: &Settings) -> bool {
        match &self.proof {
            Proof::Unneeded => true,
            Proof::Credential(known) => request.fields.get(ACCESS_KEY) == known.as_deref() && !self.has_expired(),
            Proof::Signature => {
                request.fields.get(ACCESS_KEY) == self.principal.role.as_deref()
                    && secret_of(request, settings).is_some_and(|secret| is_signed(request, &secret))
            }
        }
    }

    fn has_expired(&self) -> bool {
        self.principal.expires_at_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms())
    }
}

/// Returns whether the request can be authenticated only together with its body.
pub(crate) fn needs_body(request: &Command, settings: &Settings) -> bool {
    secret_of(request, settings).is_some()
}

/// Compares two secrets in a time that tells nothing about them.
fn is_same_secret(a: &[u8], b: &[u8]) -> bool {
    digest::digest(&digest::SHA256, a).as_ref() == digest::digest(&digest::SHA256, b).as_ref()
}

fn secret_of(request: &Command, settings: &Settings) -> Option<Secret> {
    settings.authenticator.as_ref().and(settings.access_keys.as_ref())?.get(request.fields.get(ACCESS_KEY)?)
}

/// The signature covers the values of all other fields in the order of their names, and then the body.
fn is_signed(request: &Command, secret: &[hmac::Key]) -> bool {
    let mut fields: BTreeMap<&str, &str> = request.fields.iter().collect();
    let Some(Ok(signature)) = fields.remove(SIGNATURE).map(|signature| BASE64.decode(signature)) else { return false };
    secret.iter().any(|key| {
        let mut expected = hmac::Context::with_key(key);
        fields.values().for_each(|value| expected.update(value.as_bytes()));
        expected.update(&request.body);
        is_same_secret(expected.sign().as_ref(), &signature)
    })
}

fn read_keys(path: &Path) -> Result<HashMap<String, Secret>, AccessKeysError> {
    let file = std::fs::read(path).map_err(|error| AccessKeysError::Read(path.into(), error))?;
    let invalid = || AccessKeysError::Parse(path.into());
    let mut keys = HashMap::default();
    for (name, secret) in java_properties::parse(&file).map_err(|line| AccessKeysError::Line(path.into(), line))? {
        if spellings(&name).chain(spellings(&secret)).any(str::is_empty) {
            return Err(invalid());
        }
        keys.extend(spellings(&name).map(|name| (name.to_owned(), signing_key(&secret))));
    }
    Ok(keys)
}

fn signing_key(secret: &str) -> Secret {
    spellings(secret).map(|text| hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes())).collect()
}

/// Returns the text as it is written and, if quotes surround it as in RocketMQ's YAML files, also without them.
fn spellings(text: &str) -> impl Iterator<Item = &str> {
    let unquoted = ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    std::iter::once(text).chain(unquoted)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The signature is the second test case of RFC 2202, whose text is "what do ya want for nothing?".
    #[test]
    fn a_signature_covers_the_sorted_fields_and_the_body() {
        let request = Command { body: "nothing?".into(), ..Command::new(1) }
            .with("topic", "want for ")
            .with(SIGNATURE, "7/zfauXrL6LSdBbV8YTfnCWafHk=")
            .with(ACCESS_KEY, "what do ya ");
        assert!(is_signed(&request, &signing_key("Jefe")));
        assert!(!is_signed(&request, &signing_key("jefe")));
        assert!(!is_signed(&request.clone().with("topic", "other"), &signing_key("Jefe")));
        assert!(!is_signed(&request.clone().with(SIGNATURE, ""), &signing_key("Jefe")));
        assert!(!is_signed(&Command { body: "nothing!".into(), ..request }, &signing_key("Jefe")));
    }
}
