//! Decides who may manage which user. The REST API and Kafka's requests both ask here.

use authentication::{Authenticator, UserStore};
use authorization::{Caller, Permission};
use broker::api::{AuthorizationError, BrokerError, Resource};
use broker::{Broker, BrokerErrorKind};

/// Every server keeps all users in memory, so only a superuser may give a tenant more.
const MAX_USERS_OF_TENANT: usize = 20_000;

/// The right by which a caller manages users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserAdmin<'a> {
    Superuser,
    OfTenant(&'a str),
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
        Err(unauthorized("only superusers and the administrators of a user's tenant may manage it".to_owned()))
    }

    /// Requires that the caller may also give a password to `name`, with which it gets all rights of that role.
    pub async fn authorize_password(
        self,
        broker: &Broker,
        authenticator: Option<&Authenticator>,
        name: &str,
    ) -> Result<(), BrokerError> {
        let Self::OfTenant(tenant) = self else { return Ok(()) };
        if authenticator.is_some_and(|authenticator| authenticator.is_configured_role(name)) {
            return Err(unauthorized(format!(
                "the servers' configuration uses the role `{name}`: choose another name"
            )));
        }
        broker.roles().check_confined_to(name, tenant).await
    }

    /// Requires that the caller may also create a user of this name.
    ///
    /// A name that has no rights today may get some later, from somebody who means a token or a user of their own. A
    /// tenant therefore gets only the names that show whose they are.
    pub async fn authorize_new(self, broker: &Broker, users: &UserStore, name: &str) -> Result<(), BrokerError> {
        let Self::OfTenant(tenant) = self else { return Ok(()) };
        if users.count(tenant) >= MAX_USERS_OF_TENANT {
            let why = format!("the tenant has {MAX_USERS_OF_TENANT} users: only a superuser may add more");
            return Err(unauthorized(why));
        }
        if !is_named_after(name, tenant) {
            return Err(unauthorized(format!("begin the user's name with `{tenant}-`, or ask a superuser")));
        }
        let tenants = broker.tenants().await?;
        if tenants.iter().any(|other| other.len() > tenant.len() && is_named_after(name, other)) {
            return Err(unauthorized("the name begins like those of another tenant: ask a superuser".to_owned()));
        }
        Ok(())
    }
}

/// Returns whether a user's name has the form `TENANT-…`.
pub fn is_named_after(name: &str, tenant: &str) -> bool {
    name.strip_prefix(tenant).is_some_and(|rest| rest.starts_with('-'))
}

fn unauthorized(message: String) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Unauthorized, message)
}
