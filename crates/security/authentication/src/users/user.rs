//! A user, and its node `/kafka/scram/user-<name>`. The name is the role.
//!
//! Version 1 has a verifier for each SCRAM mechanism, and is written whenever it can express the user. Version 2 adds the
//! tenant, and passwords that have a verifier for both mechanisms. Version 3 adds the tags, and version 4 marks the passwords
//! that wait for a superuser's confirmation.

use std::collections::BTreeMap;

use cluster_version::{ClusterVersion, Feature};
use metadata::Mirrored;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{name_in, node_name, warn_of_unreadable};
use crate::UserError;
use crate::hash_queue::Verified;
use crate::passwords::MAX_PASSWORD;
use crate::scram::{self, Hash, Verifier};
use crate::validity::Fingerprint;

const MIN_PASSWORD: usize = 8;
const MAX_NAME_BYTES: usize = 256;

pub(super) const PREFIX: &str = "user-";

/// New passwords are hashed one at a time.
static HASHING: Semaphore = Semaphore::const_new(1);

/// **Invariant:** at most two credentials have the same mechanism, and they share its salt and iterations, because a
/// SCRAM server must name those before it learns which password the client has.
#[derive(Clone, Default, PartialEq)]
pub struct User {
    /// The tenant whose administrators manage the user. It never changes.
    pub tenant: Option<String>,
    /// What RabbitMQ's management API shows as the user's tags. They give no permission.
    pub tags: Vec<String>,
    credentials: Vec<Credential>,
}

/// The salted hashes of one password.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credential {
    pub id: u32,
    verifiers: BTreeMap<Hash, Verifier>,
    /// It was set on a server without authentication, so anybody may have set it. It admits nobody.
    #[serde(default, rename = "unconfirmed", skip_serializing_if = "std::ops::Not::not")]
    pub is_unconfirmed: bool,
    #[serde(skip)]
    verified: Verified,
}

#[derive(Serialize, Deserialize)]
struct Stored<C> {
    version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
    credentials: C,
}

/// Returns a password of 128 random bits, which needs no escaping in a URL or a configuration file.
pub fn new_password() -> String {
    Vec::from_iter(scram::random()[..16].iter().map(|byte| format!("{byte:02x}"))).concat()
}

impl User {
    pub fn new(tenant: Option<String>) -> Self {
        Self { tenant, ..Self::default() }
    }

    pub fn credentials(&self) -> &[Credential] {
        &self.credentials
    }

    pub fn verifiers(&self, hash: Hash) -> impl Iterator<Item = &Verifier> {
        self.credentials.iter().filter_map(move |credential| credential.verifiers.get(&hash))
    }

    /// Makes a change that hashes a password, on a thread that may block.
    pub async fn hashing(
        mut self,
        change: impl FnOnce(&mut User) -> Result<(), UserError> + Send + 'static,
    ) -> Result<User, UserError> {
        let _turn = HASHING.acquire().await;
        let changed = runtime::blocking("password hash", move || change(&mut self).map(|()| self)).await;
        changed.map_err(|_| UserError::Unavailable("cannot hash the password".to_owned()))?
    }

    /// Adds a credential. This computes for some milliseconds.
    pub fn add_password(&mut self, password: &str) -> Result<(), UserError> {
        check_password(password)?;
        if Hash::ALL.into_iter().any(|hash| self.verifiers(hash).count() > 1) {
            return Err(UserError::Conflict("the user has two passwords already: remove one first"));
        }
        let verifier = |hash| (hash, Verifier::of_password(hash, password.as_bytes(), self.verifiers(hash).next()));
        let verifiers = Hash::ALL.map(verifier);
        self.push(verifiers.into());
        Ok(())
    }

    /// Makes this the only password, unless the user has it already. This computes for some milliseconds.
    pub fn set_password(&mut self, password: &str) -> Result<(), UserError> {
        if password.len() <= MAX_PASSWORD && self.verify(password.as_bytes()).is_some_and(|one| self.has(one)) {
            return Ok(());
        }
        self.remove_passwords();
        self.add_password(password)
    }

    pub fn remove_passwords(&mut self) {
        self.credentials.clear();
    }

    pub fn remove_credential(&mut self, id: u32) -> Result<(), UserError> {
        self.credentials.remove(self.index_of(id)?);
        Ok(())
    }

    /// Lets a password work that was set without authentication.
    pub fn confirm_credential(&mut self, id: u32) -> Result<(), UserError> {
        let index = self.index_of(id)?;
        self.credentials[index].is_unconfirmed = false;
        Ok(())
    }

    /// Replaces every password that works with a mechanism.
    pub fn set_mechanism(&mut self, hash: Hash, verifier: Verifier) {
        self.remove_mechanism(hash);
        self.push([(hash, verifier)].into());
    }

    /// Removes every password that works with a mechanism, so that it does not stay valid through the other one.
    pub fn remove_mechanism(&mut self, hash: Hash) {
        self.credentials.retain(|credential| !credential.verifiers.contains_key(&hash));
    }

    /// Whether this is one of the passwords that work.
    pub(crate) fn has(&self, verifier: Fingerprint) -> bool {
        self.credentials.iter().any(|one| !one.is_unconfirmed && one.matches(verifier))
    }

    pub(crate) fn has_unconfirmed(&self, verifier: Fingerprint) -> bool {
        self.credentials.iter().any(|one| one.is_unconfirmed && one.matches(verifier))
    }

    /// Marks each password as unconfirmed, unless it has worked `before`.
    pub(super) fn distrust_new_passwords(&mut self, before: Option<&User>) {
        let earlier = before.map_or(&[][..], User::credentials);
        for credential in &mut self.credentials {
            credential.is_unconfirmed =
                !earlier.iter().any(|one| one.is_same_password(credential) && !one.is_unconfirmed);
        }
    }

    /// Like `==`, but without regard to which passwords are confirmed.
    pub(super) fn equals_apart_from_marks(&self, other: &User) -> bool {
        self.tenant == other.tenant
            && self.tags == other.tags
            && self.credentials.len() == other.credentials.len()
            && self.credentials.iter().zip(&other.credentials).all(|(one, other)| one.is_same_password(other))
    }

    /// Returns the verifier that a password matches. This computes for some milliseconds.
    pub(crate) fn verify(&self, password: &[u8]) -> Option<Fingerprint> {
        self.credentials.iter().find_map(|credential| {
            let (hash, verifier) = credential.verifiers.first_key_value()?;
            verifier.matches(*hash, password).then(|| credential.verified.remember(verifier.fingerprint(), password))
        })
    }

    /// Like [`Self::verify`], but fast, and only for a password that it has accepted before.
    pub(crate) fn recall(&self, password: &[u8]) -> Option<Fingerprint> {
        self.credentials.iter().find_map(|credential| credential.verified.recall(password))
    }

    pub(super) fn encode(&self, in_force: ClusterVersion) -> Result<Vec<u8>, UserError> {
        let tenant = self.tenant.clone();
        let tags = self.tags.clone();
        let encoded = if self.credentials.iter().any(|one| one.is_unconfirmed) {
            in_force.require(Feature::UnconfirmedPasswords, "a password that waits for its confirmation")?;
            serde_json::to_vec(&Stored { version: 4, tenant, tags, credentials: &self.credentials })
        } else if !tags.is_empty() {
            in_force.require(Feature::AmqpUsers, "the tags of a user")?;
            serde_json::to_vec(&Stored { version: 3, tenant, tags, credentials: &self.credentials })
        } else if tenant.is_some() || self.credentials.iter().any(|one| one.verifiers.len() != 1) {
            in_force.require(Feature::Users, "users other than a superuser's SCRAM credentials")?;
            serde_json::to_vec(&Stored { version: 2, tenant, tags, credentials: &self.credentials })
        } else {
            let credentials = BTreeMap::from_iter(self.credentials.iter().flat_map(|one| &one.verifiers));
            serde_json::to_vec(&Stored { version: 1, tenant, tags, credentials })
        };
        Ok(encoded.expect("a struct of strings and numbers encodes"))
    }

    fn index_of(&self, id: u32) -> Result<usize, UserError> {
        let index = self.credentials.iter().position(|credential| credential.id == id);
        index.ok_or(UserError::NotFound("the user has no password with this number"))
    }

    fn push(&mut self, verifiers: BTreeMap<Hash, Verifier>) {
        let id = self.credentials.last().map_or(1, |last| last.id.wrapping_add(1));
        self.credentials.push(Credential { id, verifiers, is_unconfirmed: false, verified: Verified::default() });
    }
}

impl Credential {
    pub fn mechanisms(&self) -> Vec<Hash> {
        self.verifiers.keys().copied().collect()
    }

    pub(crate) fn fingerprints(&self) -> impl Iterator<Item = Fingerprint> {
        self.verifiers.values().map(Verifier::fingerprint)
    }

    fn is_same_password(&self, other: &Self) -> bool {
        self.id == other.id && self.verifiers == other.verifiers
    }

    fn matches(&self, verifier: Fingerprint) -> bool {
        self.fingerprints().any(|one| one == verifier)
    }
}

impl PartialEq for Credential {
    fn eq(&self, other: &Self) -> bool {
        self.is_same_password(other) && self.is_unconfirmed == other.is_unconfirmed
    }
}

impl Mirrored for User {
    const ROOT: &str = super::USERS;

    fn node_name(name: &str) -> String {
        node_name(PREFIX, name)
    }

    fn key_of(node_name: &str) -> Option<String> {
        name_in(PREFIX, node_name)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        if let Ok(Stored { version: 2..=4, tenant, tags, credentials }) = serde_json::from_slice(bytes) {
            return Some(Self { tenant, tags, credentials });
        }
        let stored: Stored<BTreeMap<Hash, Verifier>> = serde_json::from_slice(bytes).ok()?;
        let mut user = Self::default();
        stored.credentials.into_iter().for_each(|(hash, verifier)| user.set_mechanism(hash, verifier));
        (stored.version == 1).then_some(user)
    }

    fn unreadable(path: &str) -> Option<Self> {
        warn_of_unreadable(path);
        Some(Self::default())
    }
}

/// The rule for the names of new users. Basic authentication ends a name at its first colon, and grants take `*` for a
/// wildcard.
pub fn check_user_name(name: &str) -> Result<(), UserError> {
    let has_reserved = name.contains([':', '*']) || name.contains(char::is_control);
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.trim() != name || has_reserved {
        return Err(UserError::Invalid(format!(
            "a user's name has 1 to {MAX_NAME_BYTES} bytes, no `:`, `*` or control character, and no spaces around it"
        )));
    }
    Ok(())
}

/// Refuses a password that some protocol could not carry, or would take for a token.
fn check_password(password: &str) -> Result<(), UserError> {
    if !(MIN_PASSWORD..=MAX_PASSWORD).contains(&password.len()) || password.contains(char::is_control) {
        let rule = format!("a password has {MIN_PASSWORD} to {MAX_PASSWORD} bytes, and no control characters");
        return Err(UserError::Invalid(rule));
    }
    let is_jwt = password.starts_with("ey") && password.matches('.').count() == 2;
    if is_jwt || password.starts_with("token:") || password.starts_with("basic:") {
        return Err(UserError::Invalid(
            "a password must not look like a JWT, or begin with `token:` or `basic:`".into(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The credential of the example in RFC 7677, whose password is `pencil`.
    const GOLDEN_1: &str = r#"{"version":1,"credentials":{"SCRAM-SHA-256":{"iterations":4096,"salt":"W22ZaJ0SNY7soEsUEjb6gQ==","storedKey":"WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=","serverKey":"wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="}}}"#;
    const GOLDEN_2: &str = r#"{"version":2,"tenant":"shop","credentials":[{"id":3,"verifiers":{"SCRAM-SHA-256":{"iterations":4096,"salt":"W22ZaJ0SNY7soEsUEjb6gQ==","storedKey":"WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=","serverKey":"wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="}}}]}"#;

    #[test]
    fn golden_users_verify_their_password() {
        for golden in [GOLDEN_1, GOLDEN_2] {
            let user = User::decode(golden.as_bytes()).unwrap();
            assert!(user.recall(b"pencil").is_none() && user.verify(b"pencil").is_some());
            assert!(user.recall(b"pencil").is_some() && user.recall(b"pen").or(user.verify(b"pen")).is_none());
            assert_eq!(user.encode(ClusterVersion::V0_7).unwrap(), golden.as_bytes());
            assert_eq!(user.encode(ClusterVersion::V0_6).is_ok(), golden == GOLDEN_1);
            assert!(User::decode(golden.replace("version\":", "version\":1").as_bytes()).is_none());
        }
    }

    #[test]
    fn golden_tags_wait_for_their_cluster_version() {
        let golden = r#"{"version":3,"tenant":"shop","tags":["management"],"credentials":[]}"#;
        let user = User::decode(golden.as_bytes()).unwrap();
        assert_eq!(user.tags, ["management"]);
        assert_eq!(user.encode(ClusterVersion::V0_8).unwrap(), golden.as_bytes());
        assert!(user.encode(ClusterVersion::V0_7).is_err());
    }

    #[test]
    fn a_golden_unconfirmed_password_works_only_after_its_confirmation() {
        let golden = GOLDEN_2.replace(r#""version":2"#, r#""version":4"#).replace("}}}]", r#"}},"unconfirmed":true}]"#);
        let mut user = User::decode(golden.as_bytes()).unwrap();
        assert_eq!(user.encode(ClusterVersion::V0_9).unwrap(), golden.as_bytes());
        assert!(user.encode(ClusterVersion::V0_8).is_err());
        let password = user.verify(b"pencil").unwrap();
        assert!(!user.has(password) && user.has_unconfirmed(password));
        user.confirm_credential(3).unwrap();
        assert!(user.has(password));
        assert_eq!(user.encode(ClusterVersion::V0_9).unwrap(), GOLDEN_2.as_bytes());
    }

    #[test]
    fn a_server_without_authentication_cannot_make_a_password_work() {
        let marks = |user: &User| Vec::from_iter(user.credentials().iter().map(|one| one.is_unconfirmed));
        let working = User::decode(GOLDEN_2.as_bytes()).unwrap();
        let mut planted = working.clone();
        planted.add_password("of a stranger").unwrap();
        let mut again = planted.clone();
        planted.distrust_new_passwords(Some(&working));
        assert_eq!(marks(&planted), [false, true]);
        // The copies of other servers change only if a user differs.
        assert!(again != planted && again.equals_apart_from_marks(&planted));
        // Kafka's requests can set the very same verifier a second time.
        again.distrust_new_passwords(Some(&planted));
        assert_eq!(marks(&again), [false, true]);
    }

    #[test]
    fn a_name_must_work_in_every_protocol_and_in_grants() {
        for name in ["", "*", "a*", "a:b", "a\nb", " a", "a ", &"a".repeat(257)] {
            assert!(check_user_name(name).is_err(), "{name}");
        }
        for name in ["a b", "..", "a/b@ü", &"a".repeat(256)] {
            assert!(check_user_name(name).is_ok(), "{name}");
        }
    }

    #[test]
    fn two_passwords_are_valid_until_kafka_replaces_them() {
        let mut user = User::decode(GOLDEN_1.as_bytes()).unwrap();
        user.add_password("the second").unwrap();
        assert!(matches!(user.add_password("the third"), Err(UserError::Conflict(_))));
        let valid = |user: &User| ["pencil", "the second", "new"].map(|one| user.verify(one.as_bytes()).is_some());
        assert_eq!(valid(&user), [true, true, false]);
        user.set_mechanism(Hash::Sha256, Verifier::of_password(Hash::Sha256, b"new", None));
        assert_eq!(valid(&user), [false, false, true]);
    }

    #[test]
    fn a_password_must_work_in_every_protocol() {
        for password in ["short", "with a \0 byte", "token:abcdef", "basic:abc:def", "eyes.and.ears"] {
            assert!(check_password(password).is_err(), "{password}");
        }
    }
}
