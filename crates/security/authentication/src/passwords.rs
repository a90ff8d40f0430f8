//! Basic authentication: users and password hashes in the format of `htpasswd`.

use runtime::HashMap;
use tracing::warn;

use crate::hash_queue::{FEW_WAITING, HashQueue, Verified};
use crate::hashes::Hash;
use crate::validity::{Fingerprint, Proof};
use crate::{AuthenticationError, BadSettings, Identity, source};

/// The maximum password length in bytes, because the time to hash a password grows with its length.
pub(crate) const MAX_PASSWORD: usize = 1024;

pub(crate) const WRONG_PASSWORD: &str = "unknown user or wrong password";

const KEY: &str = "basicAuthConf";

/// The basic authentication provider, which checks a user's password against its stored hash.
pub(crate) struct Passwords {
    users: HashMap<String, User>,
    /// The hash that is checked for unknown users, so that the response time does not reveal which users exist.
    decoy: Option<Hash>,
    queue: HashQueue,
}

struct User {
    hash: Hash,
    fingerprint: Fingerprint,
    verified: Verified,
}

impl Passwords {
    /// Loads the users from `value`, the value of `basicAuthConf`.
    pub(crate) fn new(value: &str) -> Result<Self, BadSettings> {
        if value.trim().is_empty() {
            return Err(BadSettings::Missing { key: KEY, provider: "AuthenticationProviderBasic" });
        }
        let bytes = source::read(value).map_err(|source| BadSettings::Source { key: KEY, source })?;
        let wrong = |why: String| BadSettings::Value { key: KEY, why };
        let text = java_properties::checked_text(&bytes, |line| !line.trim_start().starts_with('#'))
            .map_err(|error| wrong(error.to_string()))?;
        let (mut users, mut decoy) = (HashMap::default(), None);
        for (at, line) in
            text.lines().map(str::trim).enumerate().filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        {
            let (user, hash) = line
                .split_once(':')
                .filter(|(user, _)| !user.is_empty())
                .ok_or_else(|| wrong(format!("line {} is not `USER:HASH`, as htpasswd writes it", at + 1)))?;
            let fingerprint = Fingerprint::of(hash.as_bytes());
            let Some(hash) = Hash::parse(hash.trim_end_matches(':')) else {
                warn!(
                    user,
                    "this user cannot log in with basic authentication: the password hash is not in a supported htpasswd format"
                );
                users.remove(user);
                continue;
            };
            decoy.get_or_insert_with(|| hash.clone());
            users.insert(user.to_owned(), User { hash, fingerprint, verified: Verified::default() });
        }
        if users.is_empty() {
            warn!("no user can log in with basic authentication: {KEY} has no `USER:HASH` line in htpasswd format");
        }
        Ok(Self { users, decoy, queue: HashQueue::new(FEW_WAITING) })
    }

    /// Checks `credentials` of the form `user:password`.
    pub(crate) async fn check(&self, credentials: &[u8]) -> Result<Identity, AuthenticationError> {
        let (user, password) = split(credentials)?;
        let known = self.users.get(user);
        let hash = known.map(|known| &known.hash).or(self.decoy.as_ref()).cloned();
        let fingerprint = self.hash_of(user);
        let given = password.to_vec();
        let verify = move || if hash?.matches(&given) { fingerprint } else { None };
        let matched = self.queue.check(user, || known?.verified.recall(password), verify).await?;
        let (known, matched) = known.zip(matched).ok_or_else(|| AuthenticationError::new(WRONG_PASSWORD))?;
        Ok(Identity::proven(user, Proof::PasswordInFile(known.verified.remember(matched, password))))
    }

    pub(crate) fn hash_of(&self, user: &str) -> Option<Fingerprint> {
        self.users.get(user).map(|known| known.fingerprint)
    }
}

/// Splits `user:password`.
pub(crate) fn split(credentials: &[u8]) -> Result<(&str, &[u8]), AuthenticationError> {
    let at = credentials.iter().position(|byte| *byte == b':');
    let (user, password) = at.map(|at| (&credentials[..at], &credentials[at + 1..])).unwrap_or_default();
    let user = std::str::from_utf8(user).unwrap_or_default();
    if user.is_empty() || password.is_empty() || password.len() > MAX_PASSWORD {
        return Err(AuthenticationError::new("the credentials are not `user:password`"));
    }
    Ok((user, password))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "# from htpasswd\nold:abNANd1rDfiNc\r\nnew:$apr1$saltsalt$LrttParrLPdxvgutaSXWJ0\n\nsha:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\nplain:secret\n";

    #[tokio::test]
    async fn only_correct_passwords_are_accepted() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("users");
        std::fs::write(&file, LIST).unwrap();
        let passwords = Passwords::new(file.to_str().unwrap()).unwrap();
        let (unknown, malformed) = ("unknown user or wrong password", "the credentials are not `user:password`");
        let long = format!("new:{}", "x".repeat(MAX_PASSWORD + 1));
        for (credentials, expected) in [
            ("old:secret", Ok("old")),
            ("new:secret", Ok("new")),
            ("new:Secret", Err(unknown)),
            ("new:secret:", Err(unknown)),
            ("old:x", Err(unknown)),
            ("sha:secret", Ok("sha")),
            ("plain:secret", Err(unknown)),
            ("other:secret", Err(unknown)),
            ("", Err(malformed)),
            ("new", Err(malformed)),
            ("new:", Err(malformed)),
            (":secret", Err(malformed)),
            (&long, Err(malformed)),
        ] {
            let found = passwords.check(credentials.as_bytes()).await;
            let found = found.map(|identity| identity.role.to_string()).map_err(|refused| refused.to_string());
            assert_eq!(found, expected.map(str::to_owned).map_err(str::to_owned), "{credentials}");
        }
        assert!(passwords.check(&[0xff, b':', b'x']).await.is_err());

        let _guessing = passwords.queue.waiting.acquire_many(FEW_WAITING as u32).await.unwrap();
        passwords.check(b"new:secret").await.unwrap();
        assert_eq!(passwords.check(b"new:x").await.unwrap_err().to_string(), "too many password checks are pending");
    }

    #[test]
    fn invalid_password_files_are_rejected() {
        for (value, expected) in [
            ("", "basicAuthConf is needed by AuthenticationProviderBasic"),
            ("data:,user", "basicAuthConf: line 1 is not `USER:HASH`, as htpasswd writes it"),
            ("data:,a:b\n:b", "basicAuthConf: line 2 is not `USER:HASH`, as htpasswd writes it"),
            ("/nowhere/users!", "cannot read basicAuthConf"),
        ] {
            assert_eq!(Passwords::new(value).err().unwrap().to_string(), expected);
        }
    }
}
