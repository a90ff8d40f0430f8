//! Decides who may manage which user, and creates and deletes users. The REST API, Kafka's requests and RabbitMQ's
//! management API all ask here.
//!
//! A user belongs to its tenant for life. Its name is checked once, when it is created: a tenant gets no name that has
//! been given anything elsewhere. What others grant the user later, they grant to that tenant's user, and it ends with it.
//! So they may do that only if the name shows whose user it is.

mod deleting;
mod other_clusters;
mod uses;

use authentication::{Authenticator, User, UserError, UserStore, check_user_name};
use authorization::{Caller, Permission};
use broker::api::{AuthorizationError, BrokerError, Feature, Resource};
use broker::{Broker, BrokerErrorKind};

pub use self::deleting::DeletedUsers;
pub use self::other_clusters::follow_deleted_tenants;
pub use self::uses::keep_password_uses;
use crate::Network;

/// Every server keeps all users in memory, so only a superuser may give a tenant more.
const MAX_USERS_OF_TENANT: usize = 20_000;

/// The right by which a caller manages users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserAdmin<'a> {
    Superuser,
    OfTenant(&'a str),
}

/// The users of a cluster, with what their management needs.
#[derive(Clone, Copy)]
pub struct Users<'a> {
    pub network: &'a Network,
    pub store: &'a UserStore,
    /// `None` if authentication is disabled.
    pub authenticator: Option<&'a Authenticator>,
}

impl<'a> UserAdmin<'a> {
    /// Requires that `caller` may see, delete and create the users of `tenant`, or those without a tenant.
    pub async fn authorize(broker: &Broker, caller: &Caller, tenant: Option<&'a str>) -> Result<Self, BrokerError> {
        let denied = match broker.authorize(caller, Permission::SuperUser, Resource::Cluster).await {
            Ok(()) => return Ok(Self::Superuser),
            Err(AuthorizationError::Denied(denied)) => denied,
            Err(AuthorizationError::Undecided(error)) => return Err(error),
        };
        if let Some(tenant) = tenant {
            match broker.authorize(caller, Permission::TenantAdmin, Resource::Tenant(tenant)).await {
                Ok(()) => return Ok(Self::OfTenant(tenant)),
                Err(AuthorizationError::Denied(_)) => {}
                Err(AuthorizationError::Undecided(error)) => return Err(error),
            }
        }
        broker.log_denial(caller, Permission::SuperUser, Resource::Cluster, &denied);
        let why = "only superusers and the administrators of a user's tenant may manage it";
        Err(BrokerError::new(BrokerErrorKind::Unauthorized, why))
    }
}

impl Users<'_> {
    /// Requires that the caller may give a password to a user that it manages.
    pub fn authorize_password(self, right: UserAdmin<'_>, name: &str) -> Result<(), UserError> {
        if right != UserAdmin::Superuser && self.is_configured(name) {
            return Err(UserError::Denied(format!(
                "the servers' configuration uses the role `{name}`: ask a superuser"
            )));
        }
        Ok(())
    }

    /// Requires that `tenant` can see who gets the rights that it grants to `role`. If that is the user of another tenant,
    /// the administrators of that one get them too, because they control its passwords.
    pub fn check_grantee(self, role: &str, tenant: &str) -> Result<(), UserError> {
        match self.other_owner(role, tenant) {
            Some(owner) if !shows_owner(role, &owner, tenant) => Err(UserError::Invalid(format!(
                "the role `{role}` is a user of the tenant {owner}, whose administrators control its password and would \
                 get these rights: grant them to another role, or to a user that is named `{owner}-…` and not after {tenant}"
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Requires that no other tenant controls a new administrator of `tenant`.
    pub fn check_admin(self, role: &str, tenant: &str) -> Result<(), UserError> {
        let Some(owner) = self.other_owner(role, tenant) else { return Ok(()) };
        Err(UserError::Invalid(format!(
            "the role `{role}` is a user of the tenant {owner}, whose administrators control its password and would \
             administer {tenant}: name another role, or delete that user first"
        )))
    }

    /// Stores a new user, whose tenant `right` covers.
    pub async fn create(self, right: UserAdmin<'_>, name: &str, user: &User) -> Result<(), UserError> {
        check_user_name(name)?;
        let broker = self.network.broker();
        let in_force = broker.cluster_version();
        let Some(tenant) = &user.tenant else { return self.store.replace(name, in_force, None, Some(user)).await };
        let found = broker.find().tenant(tenant).await.map_err(|error| failed(error, "Tenant does not exist"))?;
        self.await_earlier_tenant(tenant).await?;
        if self.store.user(name).await?.is_some_and(|present| present.tenant == user.tenant) {
            return Err(UserError::EXISTS);
        }
        self.check_unused(right, name, tenant).await?;
        if right != UserAdmin::Superuser {
            self.check_own_name(name, tenant).await?;
        }
        self.store.replace(name, in_force, None, Some(user)).await?;
        if let Err(error) = found.confirm().await {
            // The deletion of the tenant may have missed the user.
            self.store.replace(name, in_force, Some(user), None).await?;
            return Err(failed(error, "the tenant has been deleted"));
        }
        Ok(())
    }

    /// The administrators of a user's tenant can get its rights. Those that the name has now were meant for somebody else,
    /// unless the administrators have them already, through a wildcard that matches another of their users.
    async fn check_unused(self, right: UserAdmin<'_>, name: &str, tenant: &str) -> Result<(), UserError> {
        let place = if self.is_configured(name) {
            Some("the servers' configuration".to_owned())
        } else {
            let listed = self.store.list(Some(tenant)).await?.into_iter().map(|(other, _)| other);
            let users = Vec::from_iter(listed.filter(|other| !self.is_configured(other)));
            self.network.broker().roles().use_outside(name, tenant, &users).await.map_err(unavailable)?
        };
        let Some(place) = place else { return Ok(()) };
        Err(match right {
            UserAdmin::Superuser => UserError::InUse(place),
            UserAdmin::OfTenant(_) => UserError::Denied(format!(
                "the role `{name}` is in use outside the tenant {tenant}: choose another name, or ask a superuser"
            )),
        })
    }

    /// A name that has no rights today may get some later, from somebody who means a token or a user of their own. A
    /// tenant therefore gets only the names that show whose they are.
    async fn check_own_name(self, name: &str, tenant: &str) -> Result<(), UserError> {
        let denied = |why: String| Err(UserError::Denied(why));
        if self.store.count(tenant) >= MAX_USERS_OF_TENANT {
            return denied(format!("the tenant has {MAX_USERS_OF_TENANT} users: only a superuser may add more"));
        }
        if !is_named_after(name, tenant) {
            return denied(format!("begin the user's name with `{tenant}-`, or ask a superuser"));
        }
        let tenants = self.network.broker().tenants().await.map_err(unavailable)?;
        if tenants.iter().any(|other| !shows_owner(name, tenant, other)) {
            return denied("the name begins like those of another tenant: ask a superuser".to_owned());
        }
        Ok(())
    }

    fn other_owner(self, role: &str, tenant: &str) -> Option<String> {
        let is_checked = self.network.broker().cluster_version().allows(Feature::CheckedGrantees);
        self.store.known(role)?.tenant.clone().filter(|owner| is_checked && owner != tenant)
    }

    /// Such a role has its meaning from the operator, with or without a user.
    fn is_configured(self, role: &str) -> bool {
        self.network.broker().roles().is_configured(role)
            || self.authenticator.is_some_and(|authenticator| authenticator.is_configured_role(role))
    }
}

/// Returns whether a name has the form `TENANT-…`.
pub fn is_named_after(name: &str, tenant: &str) -> bool {
    name.strip_prefix(tenant).is_some_and(|rest| rest.starts_with('-'))
}

/// Returns whether a user's name is taken for one of `owner` rather than of `other`. It belongs to the longest tenant that
/// fits, and a tenant's own name fits too.
pub fn shows_owner(name: &str, owner: &str, other: &str) -> bool {
    let fits_other = name == other || is_named_after(name, other);
    is_named_after(name, owner) && !(fits_other && other.len() > owner.len())
}

fn failed(error: BrokerError, when_not_found: &'static str) -> UserError {
    if error.kind == BrokerErrorKind::NotFound { UserError::NotFound(when_not_found) } else { unavailable(error) }
}

fn unavailable(error: BrokerError) -> UserError {
    UserError::Unavailable(error.message)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_name_belongs_to_the_longest_tenant_that_fits() {
        for (name, owner, other, expected) in [
            ("red-app", "red", "blue", true),
            ("red-app", "red", "red", true),
            ("red-us-app", "red-us", "red", true),
            ("red-user", "red", "red-us", true),
            ("red-us", "red", "red-us", false),
            ("red-us-app", "red", "red-us", false),
            ("billing", "red", "blue", false),
        ] {
            assert_eq!(super::shows_owner(name, owner, other), expected, "{name} of {owner} beside {other}");
        }
    }
}
