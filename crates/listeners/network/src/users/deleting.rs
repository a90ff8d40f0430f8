//! Deletes users with all that their roles have.
//!
//! The passwords go first, and the user's own node last. So an interrupted deletion leaves a user without a password, and
//! can be repeated. Each step is guarded by that node, so one that comes late spares the next user of the name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use authentication::{FoundUser, UserError};
use authorization::Caller;
use broker::Broker;
use broker::api::{BrokerError, BrokerErrorKind, Feature, Guard, Incarnation};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Users, failed};
use crate::Question;

const USERS_AT_ONCE: usize = 64;

/// For how long the brokers are asked again to end the MQTT sessions, and the pause in between.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(250);

/// How long a broker has for one answer. It may first wait five seconds for connections to close.
const ANSWER_TIME: Duration = Duration::from_secs(8);

const GONE: &str = "another request has deleted the user";
const TENANT_GONE: &str = "another request has deleted or created the tenant";

/// The users that a [`Question`] with the verb [`Self::VERB`] names, each with its incarnation.
pub struct DeletedUsers(BTreeMap<String, u64>);

impl Users<'_> {
    /// Fails with `NotFound` if another request finishes the deletion first.
    pub async fn delete(self, user: &FoundUser) -> Result<(), UserError> {
        self.delete_all(std::slice::from_ref(user)).await
    }

    /// Deletes the users of a tenant, so that a later tenant of that name does not inherit them. The other clusters of the
    /// configuration store follow. `guard` must end before a later tenant exists.
    pub async fn delete_of_tenant(self, tenant: &str, guard: &Guard) -> Result<(), UserError> {
        self.delete_here(tenant, guard).await?;
        let broker = self.network.broker();
        if broker.cluster_version().allows(Feature::UserDeletion) {
            broker.roles().end_tenant_elsewhere(tenant, guard).await.map_err(|error| failed(error, TENANT_GONE))?;
        }
        Ok(())
    }

    /// Deletes the users that a tenant has in this cluster, while `guard` holds.
    pub(super) async fn delete_here(self, tenant: &str, guard: &Guard) -> Result<(), UserError> {
        loop {
            let mut has_found = false;
            for listed in self.store.list(Some(tenant)).await?.chunks(USERS_AT_ONCE) {
                let found = try_join_all(Vec::from_iter(listed.iter().map(|(name, _)| self.store.find(name)))).await?;
                let own = found.into_iter().flatten().filter(|found| found.user.tenant.as_deref() == Some(tenant));
                let own = Vec::from_iter(own);
                guard.confirm().await.map_err(|error| match error.is_superseded() {
                    true => UserError::NotFound(TENANT_GONE),
                    false => error.into(),
                })?;
                has_found |= !own.is_empty();
                match self.delete_all(&own).await {
                    // The next round finds the others again.
                    Ok(()) | Err(UserError::NotFound(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            if !has_found {
                return Ok(());
            }
        }
    }

    async fn delete_all(self, users: &[FoundUser]) -> Result<(), UserError> {
        let in_force = self.network.broker().cluster_version();
        if in_force.allows(Feature::UserDeletion) {
            let removals = Vec::from_iter(users.iter().map(|user| self.store.remove_passwords(user, in_force)));
            try_join_all(removals).await.map_err(unless_superseded)?;
            let ending = Vec::from_iter(users.iter().filter(|user| !self.is_configured(&user.name)));
            self.end_roles(&ending).await.map_err(|error| match failed(error, GONE) {
                UserError::Unavailable(why) => UserError::Unavailable(format!(
                    "the passwords are revoked, but the deletion has not finished, so repeat it: {why}"
                )),
                other => other,
            })?;
        }
        let deleted = try_join_all(Vec::from_iter(users.iter().map(|user| self.store.delete(user)))).await;
        deleted.map(drop).map_err(|error| unless_superseded(error.into()))
    }

    async fn end_roles(self, users: &[&FoundUser]) -> Result<(), BrokerError> {
        if users.is_empty() {
            return Ok(());
        }
        // A session needs the rights of its role to remove its subscriptions, so it ends before them.
        self.end_sessions(users).await?;
        let guards = BTreeMap::from_iter(users.iter().map(|user| (user.name.clone(), self.store.guard_of(user))));
        self.network.broker().roles().remove_users(&guards).await
    }

    /// Returns when each partition of MQTT's sessions has had an owner that found none of the users' left.
    async fn end_sessions(self, users: &[&FoundUser]) -> Result<(), BrokerError> {
        let named = BTreeMap::from_iter(users.iter().map(|user| (user.name.as_str(), user.incarnation.0)));
        let question = Question::new("mqtt", DeletedUsers::VERB, &Caller::default()).with("users", json!(named));
        let deadline = Instant::now() + PATIENCE;
        // It stays `None` until a broker with an MQTT port answers.
        let mut doubtful: Option<BTreeSet<u32>> = None;
        loop {
            let answers = self.network.inspect_all::<BTreeSet<u32>>(&question, ANSWER_TIME).await;
            if let Some(error) = answers.failed.values().find(|error| error.kind == BrokerErrorKind::NotFound) {
                return Err(error.clone());
            }
            doubtful = doubtful.into_iter().chain(answers.given).reduce(|one, other| &one & &other);
            if doubtful.as_ref().map_or(answers.failed.is_empty(), BTreeSet::is_empty) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                // The names and errors of the brokers are not for tenants.
                let why = "a broker has not ended the MQTT sessions";
                return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, why));
            }
            sleep(PAUSE).await;
        }
    }
}

impl DeletedUsers {
    /// Orders a listener to end the sessions of the users. No route passes it on, and the broker that asks has checked the
    /// permission. The answer is the set of the partitions that may still have some, such as those of other owners.
    pub const VERB: &str = "delete-users";

    pub fn of(question: &Question) -> Result<DeletedUsers, BrokerError> {
        serde_json::from_str(question.required("users")?).map(Self).map_err(|_| Question::invalid("users", "JSON"))
    }

    pub fn contains(&self, role: &str) -> bool {
        self.0.contains_key(role)
    }

    /// Fails with `NotFound` if the deletion of one of the users has finished. Otherwise all that was read by their names
    /// before the call is their own.
    pub async fn confirm(&self, broker: &Broker) -> Result<(), BrokerError> {
        let add = |guard, (name, number): (&String, &u64)| FoundUser::while_exists(guard, name, Incarnation(*number));
        let guard = self.0.iter().fold(broker.roles().guard(), add);
        guard.confirm().await.map_err(|error| {
            let kind = if error.is_superseded() { BrokerErrorKind::NotFound } else { BrokerErrorKind::Metadata };
            BrokerError::new(kind, error.to_string())
        })
    }
}

fn unless_superseded(error: UserError) -> UserError {
    match error {
        UserError::Store(error) if error.is_superseded() => UserError::NotFound(GONE),
        other => other,
    }
}
