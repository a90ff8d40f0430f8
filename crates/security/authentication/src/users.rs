//! The store of users and of revoked tokens. It does not decide who may change them.

pub(crate) mod revocations;
pub(crate) mod user;
pub(crate) mod uses;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use cluster_version::{ClusterVersion, Feature, NotInForce};
use metadata::{Expected, Guard, Incarnation, MetadataError, MetadataStore, Mirrored as _, RecordMirror, Update};
use pulsar_proto::topic_name::{decode_form, encode_form};
use runtime::BackgroundJob;
use tokio::sync::Notify;
use tracing::warn;

use self::revocations::Revocations;
use self::user::User;
use self::uses::SeenUses;
use crate::hash_queue::{FEW_WAITING, HashQueue};
use crate::passwords::{self, WRONG_PASSWORD};
use crate::scram::{self, Hash, Verifier};
use crate::validity::{Fingerprint, Proof};
use crate::{AuthenticationError, Authenticator, Identity, Origin};

/// The parent of the node of each user.
pub const USERS: &str = "/kafka/scram";

/// So many connections may wait for their first password check, as a fleet of devices does after a restart.
const WAITING_CONNECTIONS: usize = 16_384;

/// The users and the revoked tokens of a cluster.
pub struct UserStore {
    pub(crate) users: RecordMirror<User>,
    pub(crate) revocations: RecordMirror<Revocations>,
    pub(crate) changed: Arc<Notify>,
    pub(crate) uses: SeenUses,
    is_followed: AtomicBool,
    /// Whether the server has no authentication, so that anybody can set a password through it.
    is_open: bool,
    connections: HashQueue,
    /// The HTTP server has far fewer connections to spare.
    requests: HashQueue,
    /// The key from which the salts of unknown users are derived, so that they look like those of known ones.
    decoy_key: [u8; 32],
}

/// The user that had a name when it was looked up. A deletion takes this, so that a late step spares the next one.
#[derive(Clone)]
pub struct FoundUser {
    pub name: String,
    pub user: User,
    pub incarnation: Incarnation,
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
    /// The name of a tenant's new user has rights in this place, which only a superuser may be told.
    #[error(
        "the role is in use in {0}, and the tenant's administrators would get its rights: choose another name, revoke \
         those rights first, or create the user without a tenant and a namespace"
    )]
    InUse(String),
    #[error("{0}")]
    Denied(String),
    /// The request can be repeated.
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    NotInForce(#[from] NotInForce),
    #[error(transparent)]
    Store(#[from] MetadataError),
}

impl UserError {
    pub const EXISTS: Self = Self::Conflict("a user of this name exists already");
    pub const NO_USER: Self = Self::NotFound("there is no such user");
}

impl FoundUser {
    /// Adds the condition that the user with this name and incarnation still exists.
    pub fn while_exists(guard: Guard, name: &str, incarnation: Incarnation) -> Guard {
        guard.while_exists(User::path(name), incarnation)
    }
}

impl UserStore {
    /// Returns the store that the authenticator follows. Without one, users can be prepared for a later start,
    /// after which a superuser must confirm their passwords.
    pub fn of(authenticator: Option<&Authenticator>, store: &Arc<dyn MetadataStore>) -> Arc<Self> {
        authenticator.and_then(Authenticator::user_store).cloned().unwrap_or_else(|| {
            let changed = Arc::<Notify>::default();
            Arc::new(Self {
                users: RecordMirror::new(store.clone(), changed.clone()),
                revocations: RecordMirror::new(store.clone(), changed.clone()),
                changed,
                uses: SeenUses::default(),
                is_followed: AtomicBool::new(false),
                is_open: authenticator.is_none(),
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

    /// Like [`Self::user`], with the incarnation.
    pub async fn find(&self, name: &str) -> Result<Option<FoundUser>, UserError> {
        let (Some(user), Expected::Revision(revision)) = self.users.read(name).await? else { return Ok(None) };
        Ok(Some(FoundUser { name: name.to_owned(), user, incarnation: revision.incarnation }))
    }

    /// Returns a user as this server knows it, without reading the metadata store.
    pub fn known(&self, name: &str) -> Option<Arc<User>> {
        self.users.get(name)
    }

    /// Returns the store for the steps of a deletion. They fail once the user is gone.
    pub fn guard_of(&self, found: &FoundUser) -> Guard {
        FoundUser::while_exists(Guard::unconditional(self.users.store().clone()), &found.name, found.incarnation)
    }

    /// Lists all users, or those of one tenant. A server that is cut off may lack the latest changes.
    pub async fn list(&self, tenant: Option<&str>) -> Result<Vec<(String, Arc<User>)>, UserError> {
        if self.is_followed.load(Relaxed) {
            self.users.catch_up().await;
        } else {
            self.users.reload().await?;
        }
        let all = self.users.records();
        let chosen = all.iter().filter(|(_, user)| tenant.is_none() || user.record.tenant.as_deref() == tenant);
        Ok(chosen.map(|(name, user)| (name.clone(), user.record.clone())).collect())
    }

    /// Counts the users of a tenant that this server knows.
    pub fn count(&self, tenant: &str) -> usize {
        self.users.records().values().filter(|user| user.record.tenant.as_deref() == Some(tenant)).count()
    }

    /// Creates, changes or deletes the record of a user. `None` stands for one that does not exist.
    pub async fn change_user(
        &self,
        name: &str,
        in_force: ClusterVersion,
        change: impl Fn(Option<User>) -> Result<Option<User>, UserError>,
    ) -> Result<(), UserError> {
        let update = |before: Option<User>| {
            let Some(mut after) = change(before.clone())? else { return Ok(Update::Delete) };
            if self.is_open && in_force.allows(Feature::UnconfirmedPasswords) {
                after.distrust_new_passwords(before.as_ref());
            }
            if before.as_ref() == Some(&after) {
                return Ok(Update::Keep);
            }
            Ok(Update::Write(after.encode(in_force)?.into()))
        };
        self.users.update(name, update).await
    }

    /// Stores `after` if the user is still `before`, for which the caller was authorized.
    pub async fn replace(
        &self,
        name: &str,
        in_force: ClusterVersion,
        before: Option<&User>,
        after: Option<&User>,
    ) -> Result<(), UserError> {
        // A caller does not know of the marks that `change_user` has added to what it has written.
        let is = |found: Option<&User>, given: Option<&User>| match found.zip(given) {
            Some((found, given)) if self.is_open => found.equals_apart_from_marks(given),
            Some(_) | None => found == given,
        };
        let change = |found: Option<User>| match before {
            // A write whose answer was lost is found as a conflict with itself.
            _ if is(found.as_ref(), before) || is(found.as_ref(), after) => Ok(after.cloned()),
            Some(_) => Err(UserError::Conflict("the user was changed at the same time: repeat the request")),
            None => Err(UserError::EXISTS),
        };
        self.change_user(name, in_force, change).await
    }

    /// The first step of a deletion. It closes the user's connections.
    pub async fn remove_passwords(&self, found: &FoundUser, in_force: ClusterVersion) -> Result<(), UserError> {
        let update = |user: Option<User>| {
            let Some(mut user) = user.filter(|user| !user.credentials().is_empty()) else { return Ok(Update::Keep) };
            user.remove_passwords();
            Ok(Update::Write(user.encode(in_force)?.into()))
        };
        self.users.update_in(&self.guard_of(found), &found.name, update).await
    }

    /// The last step of a deletion.
    pub async fn delete(&self, found: &FoundUser) -> Result<(), MetadataError> {
        let guard = self.guard_of(found);
        uses::delete(&guard, &found.name).await?;
        self.users.update_in(&guard, &found.name, |_| Ok(Update::Delete)).await
    }

    /// Returns the revocations of each role that has some.
    pub async fn revocations(&self) -> Result<BTreeMap<String, Revocations>, UserError> {
        self.revocations.reload().await?;
        Ok(self.revocations.records().iter().map(|(role, of)| (role.clone(), Revocations::clone(&of.record))).collect())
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
            revocations.forget_expired(runtime::clock::agreed_ms());
            change(&mut revocations)?;
            if revocations == Revocations::default() {
                return Ok(Update::Delete);
            }
            Ok(Update::Write(revocations.encode(in_force)?.into()))
        };
        self.revocations.update(role, change).await
    }

    /// Reads everything, and returns the future that keeps it up to date.
    pub(crate) async fn load(self: Arc<Self>) -> Result<impl Future<Output = ()> + Send, MetadataError> {
        self.revocations.load().await?;
        self.users.load().await?;
        self.is_followed.store(true, Relaxed);
        Ok(async move {
            let job = |root| BackgroundJob::new("read users and revocations").about(root);
            let revocations = self.revocations.follow(job(Revocations::ROOT));
            tokio::join!(revocations, self.users.follow(job(USERS)));
        })
    }

    /// Returns what verifies the passwords of a user. An unknown user gets a verifier that no password matches.
    pub(crate) fn verifiers(&self, name: &str, hash: Hash) -> Vec<Verifier> {
        let known = self.users.get(name).map(|user| Vec::from_iter(user.verifiers(hash).cloned()));
        known.filter(|all| !all.is_empty()).unwrap_or_else(|| vec![Verifier::decoy(hash, &self.decoy_key, name)])
    }

    /// Returns the incarnation of the user with this name, if it has the password.
    pub(crate) fn owner_of(&self, name: &str, password: Fingerprint) -> Option<Incarnation> {
        self.users.records().get(name).filter(|user| user.record.has(password)).map(|user| user.incarnation)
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

/// The prefix keeps the names `.` and `..` out of paths.
fn node_name(prefix: &str, name: &str) -> String {
    format!("{prefix}{}", encode_form(name))
}

fn name_in(prefix: &str, node_name: &str) -> Option<String> {
    Some(decode_form(node_name.strip_prefix(prefix)?)?.into_owned())
}

fn warn_of_unreadable(path: &str) {
    warn!(path, "cannot parse a metadata node; its credentials are refused until it is deleted");
}
