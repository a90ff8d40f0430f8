//! Checks all open logins again whenever a user, a revocation, a password file or a token key has changed.
//!
//! **Invariant:** a login is listed before its first check, so a change at any moment either refuses or revokes it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use metadata::{MetadataError, MetadataStore};
use runtime::TaskKind;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::Authenticator;
use crate::passwords::WRONG_PASSWORD;
use crate::validity::Proof;
use crate::{AuthenticationError, INTERNAL_ROLE_PREFIX, Identity, Origin, UserStore};

/// The interval at which files are looked at, and the least time between two passes over all logins.
const INTERVAL: Duration = Duration::from_secs(1);

const UNCONFIRMED_PASSWORD: &str = "the password was set while authentication was off: a superuser must run \
    `hulse admin users confirm-password`";

/// A pass lets the other tasks of its thread run after this many logins.
const LOGINS_AT_ONCE: usize = 1024;

impl Authenticator {
    /// Reads the users and the revocations in `store`, and starts the tasks that follow them and the files. Call it
    /// before any client is served. Dropping the result ends the tasks.
    pub async fn follow(&self, store: Option<&Arc<dyn MetadataStore>>) -> Result<JoinSet<()>, MetadataError> {
        let mut tasks = JoinSet::new();
        if let Some(store) = store {
            let users = UserStore::of(Some(self), store);
            runtime::spawn_in(&mut tasks, TaskKind::Critical("copy of the users"), users.clone().load().await?);
            self.inner.users.get_or_init(|| users);
        }
        runtime::spawn_in(&mut tasks, TaskKind::Critical("revocations"), self.clone().revoke_on_changes());
        Ok(tasks)
    }

    /// Like [`Self::follow`], for a proxy or a functions worker, which the store may not allow to read the users.
    pub async fn follow_if_allowed(
        &self,
        store: Option<&Arc<dyn MetadataStore>>,
    ) -> Result<JoinSet<()>, MetadataError> {
        match self.follow(store).await {
            Err(error) if !error.is_retryable() => {
                warn!(%error, "cannot read the users and the revoked tokens, so this process knows neither");
                self.follow(None).await
            }
            followed => followed,
        }
    }

    /// Gives an identity its validity, unless its credentials are revoked already.
    pub(super) fn admit(&self, mut identity: Identity, origin: Origin) -> Result<Identity, AuthenticationError> {
        if identity.role.starts_with(INTERNAL_ROLE_PREFIX) {
            return Err(AuthenticationError::new("the role is reserved for internal tokens"));
        }
        if let Proof::StoredPassword(hash) = identity.proof {
            let owner = self.user_store().and_then(|all| all.owner_of(&identity.role, hash));
            let refusal = || {
                let user = self.user_store().and_then(|all| all.known(&identity.role));
                let is_unconfirmed = user.is_some_and(|user| user.has_unconfirmed(hash));
                AuthenticationError::new(if is_unconfirmed { UNCONFIRMED_PASSWORD } else { WRONG_PASSWORD })
            };
            identity.user = Some(owner.ok_or_else(refusal)?);
        }
        let validity = self.inner.logins.add(&identity, origin);
        self.check_again(&identity).map_err(AuthenticationError::new)?;
        self.note_use(&identity);
        Ok(Identity { validity, ..identity })
    }

    async fn revoke_on_changes(self) {
        let changed = self.user_store().map(|users| users.changed.clone()).unwrap_or_default();
        let mut keys = None;
        let mut passwords = None;
        loop {
            let has_store_changed = timeout(INTERVAL, changed.notified()).await.is_ok();
            let have_keys_changed = is_replaced(&mut keys, self.token_provider());
            let have_passwords_changed = is_replaced(&mut passwords, self.password_file());
            if has_store_changed || have_keys_changed || have_passwords_changed {
                self.revoke_invalid_logins().await;
                sleep(INTERVAL).await;
            }
        }
    }

    async fn revoke_invalid_logins(&self) {
        let mut connections = 0_u64;
        for some in self.inner.logins.all().chunks(LOGINS_AT_ONCE) {
            for login in some.iter().filter_map(Weak::upgrade) {
                if self.check_again(&login.identity).is_err() && login.revoke() {
                    connections += 1;
                    let Identity { role, proof, .. } = &login.identity;
                    let method = if matches!(proof, Proof::Token(_)) { "token" } else { "basic" };
                    let reason = format!("the credentials of {} were revoked", telemetry::logged_role(role));
                    login.origin.audit(method, Err(&reason));
                }
            }
            tokio::task::yield_now().await;
        }
        if connections > 0 {
            info!(connections, "closing connections whose credentials were revoked");
        }
    }

    fn check_again(&self, Identity { role, other_roles, proof, user, .. }: &Identity) -> Result<(), &'static str> {
        let store = self.user_store();
        let has_password = match *proof {
            Proof::Irrevocable => true,
            Proof::StoredPassword(hash) => store.and_then(|all| all.owner_of(role, hash)) == *user,
            Proof::PasswordInFile(hash) => self.password_file().and_then(|file| file.hash_of(role)) == Some(hash),
            Proof::Token(token) => {
                if token.key.is_some_and(|key| self.token_provider().is_none_or(|keys| !keys.has(key))) {
                    return Err("the token's key has been removed");
                }
                let roles = other_roles.iter().map(String::as_str).chain([&**role]);
                return roles.filter_map(|role| store?.revocations.get(role)).try_for_each(|of| of.check(&token));
            }
        };
        if has_password { Ok(()) } else { Err(WRONG_PASSWORD) }
    }
}

fn is_replaced<T>(known: &mut Option<Arc<T>>, current: Option<Arc<T>>) -> bool {
    let before = std::mem::replace(known, current);
    before.as_ref().map(Arc::as_ptr) != known.as_ref().map(Arc::as_ptr)
}
