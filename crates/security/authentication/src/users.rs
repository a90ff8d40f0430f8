//! The store of users and of revoked tokens. It does not decide who may change them.

pub(crate) mod revocations;
pub(crate) mod user;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use cluster_version::{ClusterVersion, NotInForce};
use metadata::{MetadataError, MetadataStore};
use tokio::sync::Notify;

use self::revocations::Revocations;
use self::user::User;
use crate::hash_queue::{FEW_WAITING, HashQueue};
use crate::mirror::Mirror;
use crate::passwords::{self, WRONG_PASSWORD};
use crate::scram::{self, Hash, Verifier};
use crate::validity::Proof;
use crate::{AuthenticationError, Authenticator, Identity, Origin};

/// The parent of the node of each user.
pub const USERS: &str = "/kafka/scram";

/// So many connections may wait for their first password check, as a fleet of devices does after a restart.
const WAITING_CONNECTIONS: usize = 16_384;

/// The users and the revoked tokens of a cluster.
pub struct UserStore {
    pub(crate) users: Mirror<User>,
    pub(crate) revocations: Mirror<Revocations>,
    pub(crate) changed: Arc<Notify>,
    is_followed: AtomicBool,
    connections: HashQueue,
    /// The HTTP server has far fewer connections to spare.
    requests: HashQueue,
    /// The key from which the salts of unknown users are derived, so that they look like those of known ones.
    decoy_key: [u8; 32],
}

/// Why a user or a revocation cannot be read or changed. The message is for the client, and has no secret.
#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(&'static str),
    #[error("{0}")]
    Conflict(&'static str),
    #[error(transparent)]
    NotInForce(#[from] NotInForce),
    #[error(transparent)]
    Store(#[from] MetadataError),
}

impl UserStore {
    /// Returns the store that the authenticator follows. Without one, users can be prepared for a later start.
    pub fn of(authenticator: Option<&Authenticator>, store: &Arc<dyn MetadataStore>) -> Arc<Self> {
        authenticator.and_then(Authenticator::user_store).cloned().unwrap_or_else(|| {
            let changed = Arc::<Notify>::default();
            Arc::new(Self {
                users: Mirror::new(store.clone(), changed.clone()),
                revocations: Mirror::new(store.clone(), changed.clone()),
                changed,
                is_followed: AtomicBool::new(false),
                connections: HashQueue::new(WAITING_CONNECTIONS),
                requests: HashQueue::new(FEW_WAITING),
                decoy_key: scram::random(),
            })
        })
    }

    /// Reads a user from the metadata store.
    pub async fn user(&self, name: &str) -> Result<Option<User>, UserError> {
        Ok(self.users.read(name).await?.0)
    }

    /// Lists all users, or those of one tenant. A change through another server may be missing for a moment.
    pub async fn list(&self, tenant: Option<&str>) -> Result<Vec<(String, Arc<User>)>, UserError> {
        if !self.is_followed.load(Relaxed) {
            self.users.load().await?;
        }
        let all = self.users.records.read();
        let chosen = all.iter().filter(|(_, user)| tenant.is_none() || user.tenant.as_deref() == tenant);
        Ok(chosen.map(|(name, user)| (name.clone(), user.clone())).collect())
    }

    /// Counts the users of a tenant that this server knows.
    pub fn count(&self, tenant: &str) -> usize {
        self.users.records.read().values().filter(|user| user.tenant.as_deref() == Some(tenant)).count()
    }

    /// Creates, changes or deletes a user. `None` stands for one that does not exist.
    pub async fn change_user(
        &self,
        name: &str,
        in_force: ClusterVersion,
        change: impl Fn(Option<User>) -> Result<Option<User>, UserError>,
    ) -> Result<(), UserError> {
        self.users.update(name, in_force, change).await
    }

    /// Returns the revocations of each role that has some.
    pub async fn revocations(&self) -> Result<BTreeMap<String, Revocations>, UserError> {
        self.revocations.load().await?;
        Ok(self.revocations.records.read().iter().map(|(role, of)| (role.clone(), Revocations::clone(of))).collect())
    }

    /// Changes which tokens of a role are revoked, and forgets those that have expired.
    pub async fn change_revocations(
        &self,
        role: &str,
        in_force: ClusterVersion,
        change: impl Fn(&mut Revocations) -> Result<(), UserError>,
    ) -> Result<(), UserError> {
        let change = |before: Option<Revocations>| {
            let mut revocations = before.unwrap_or_default();
            revocations.forget_expired(runtime::clock::unix_ms());
            change(&mut revocations)?;
            Ok(Some(revocations).filter(|after| *after != Revocations::default()))
        };
        self.revocations.update(role, in_force, change).await
    }

    /// Reads everything, and returns the future that keeps it up to date.
    pub(crate) async fn load(self: Arc<Self>) -> Result<impl Future<Output = ()> + Send, MetadataError> {
        let of_users = self.users.watch();
        let of_revocations = self.revocations.watch();
        self.revocations.load().await?;
        self.users.load().await?;
        self.is_followed.store(true, Relaxed);
        Ok(async move {
            tokio::join!(self.revocations.follow(of_revocations), self.users.follow(of_users));
        })
    }

    /// Returns what verifies the passwords of a user. An unknown user gets a verifier that no password matches.
    pub(crate) fn verifiers(&self, name: &str, hash: Hash) -> Vec<Verifier> {
        let known = self.users.get(name).map(|user| Vec::from_iter(user.verifiers(hash).cloned()));
        known.filter(|all| !all.is_empty()).unwrap_or_else(|| vec![Verifier::decoy(hash, &self.decoy_key, name)])
    }

    /// Checks `credentials` of the form `user:password`.
    pub(crate) async fn check(&self, credentials: &[u8], origin: Origin) -> Result<Identity, AuthenticationError> {
        let (name, password) = passwords::split(credentials)?;
        let user = self.users.get(name).unwrap_or_else(|| {
            let mut decoy = User::default();
            decoy.set_mechanism(Hash::Sha256, Verifier::decoy(Hash::Sha256, &self.decoy_key, name));
            Arc::new(decoy)
        });
        let hashed = user.clone();
        let given = password.to_vec();
        let queue = if origin.protocol == Origin::HTTP { &self.requests } else { &self.connections };
        let matched = queue.check(name, || user.recall(password), move || hashed.verify(&given)).await?;
        let matched = matched.ok_or_else(|| AuthenticationError::new(WRONG_PASSWORD))?;
        Ok(Identity::proven(name, Proof::StoredPassword(matched)))
    }
}

impl fmt::Debug for UserStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserStore").finish_non_exhaustive()
    }
}
