//! The home namespaces of roles, and their rights across all tenants.
//!
//! A home decides only what a short name means, and gives no permission. A listener asks for it once, after the login. All
//! homes are in memory, so a login does not read the metadata store, and works while that is away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use authorization::amqp_permissions::{self, Permissions};
use authorization::stored_acls::{self, Change, ChangeError, MAX_NAME_BYTES};
use authorization::{Authorization, Caller, Rights, first_role};
use broker_types::{BrokerError, BrokerErrorKind};
use cluster_version::Feature;
use futures_util::future::try_join_all;
use ledger::Ledgers;
use metadata::{Guard, MetadataError, RecordMirror, Update};
use policies::acls::{Acl, Kind, Operation, Pattern, WILDCARD};
use policies::{Grants, Policies, TenantInfo};
use pulsar_proto::NamespaceName;
use runtime::{BackgroundJob, TaskKind};
use tenancy::{HOMES, Home, HomeGiver, Tenancy, metadata_error};

use crate::deletion::{DeletedTenant, Deletions, is_tenant_pending, post_deleted_tenant, post_deleted_user};
use crate::dynamic_settings::Settings;
use crate::finding::{Found, Tenant, confirm};
use crate::parts::Resources;

/// What an application needs on its topics in any protocol.
pub const APPLICATION_OPERATIONS: [Operation; 3] = [Operation::Read, Operation::Write, Operation::Create];

/// The pause of a login between two looks at homes that may be outdated.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Every broker keeps all homes in memory, so only a superuser may give a tenant more.
const MAX_HOMES_IN_TENANT: usize = 20_000;

/// Knows the home of each role.
pub struct Roles {
    tenancy: Arc<Tenancy>,
    settings: Arc<Settings>,
    ledgers: Arc<Ledgers>,
    homes: RecordMirror<Home>,
    cluster: String,
}

/// What tenants have given a client. The roles of the servers' configuration have more.
#[derive(Default)]
pub struct CallerRights {
    /// The tenants that it administers.
    pub tenants: Vec<String>,
    pub namespaces: BTreeMap<String, Rights>,
}

impl Roles {
    /// Reads the homes, so that they hold from the first client on, and starts to follow them.
    pub(crate) async fn start(resources: &Resources) -> Result<Arc<Roles>, BrokerError> {
        let roles = Arc::new(Roles {
            tenancy: resources.tenancy.clone(),
            settings: resources.settings.clone(),
            ledgers: resources.storage.ledgers.clone(),
            homes: RecordMirror::new(resources.storage.metadata.clone(), Arc::default()),
            cluster: resources.config.cluster.clone(),
        });
        if resources.config.authorization.is_some() {
            roles.homes.load().await.map_err(homes_failed)?;
            let follower = roles.clone();
            resources.shards.spawn(TaskKind::Critical("homes of roles"), move || async move {
                follower.homes.follow(BackgroundJob::new("read the homes of roles").urgent()).await;
            });
        }
        Ok(roles)
    }

    /// Returns when [`Self::home_of`] knows every home that any broker has confirmed. A connection keeps its home, so a
    /// listener awaits this in each login. On a broker that is cut off, that lasts until it is back.
    pub async fn until_home_is_known(&self, roles: Option<&str>) {
        let may_have_home =
            |roles| self.settings.current().authorization.is_some() && !self.is_reserved(first_role(roles));
        while roles.is_some_and(may_have_home) && !self.homes.catch_up().await {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Returns the namespace of a client's short names, unless that is the default one of its protocol.
    pub fn home_of(&self, caller: &Caller) -> Option<NamespaceName> {
        let roles = caller.original_roles().or(caller.roles())?;
        let name = first_role(roles);
        let home = self.homes.get(name)?;
        // The further roles of a token may belong to another tenant, which nobody could check when the home was given.
        let is_trusted = home.giver == HomeGiver::Superuser || name == roles;
        (is_trusted && !self.is_reserved(name)).then(|| home.namespace.clone())
    }

    /// Returns whether a name that a client gives in its login is a tenant. It also answers during an outage of the store.
    pub async fn is_tenant(&self, name: &str) -> Result<bool, BrokerError> {
        self.tenancy.has_tenant(name).await
    }

    /// Returns the homes in a tenant by their roles, as this broker knows them.
    pub fn homes_in(&self, tenant: &str) -> BTreeMap<String, NamespaceName> {
        let homes = self.homes.records();
        let in_tenant = homes.iter().filter(|(_, home)| home.record.namespace.tenant() == tenant);
        in_tenant.map(|(role, home)| (role.clone(), home.record.namespace.clone())).collect()
    }

    /// Reads the home of a role from the store.
    pub async fn home(&self, role: &str) -> Result<Option<NamespaceName>, BrokerError> {
        Ok(self.homes.read(role).await.map_err(homes_failed)?.0.map(|home| home.namespace))
    }

    /// Gives a role a home, for its later connections. The caller has checked that the role is the giver's to manage.
    pub async fn set_home(&self, role: &str, namespace: &NamespaceName, giver: HomeGiver) -> Result<(), BrokerError> {
        let invalid = |why: String| Err(BrokerError::new(BrokerErrorKind::InvalidArgument, why));
        if self.settings.current().authorization.is_none() {
            return invalid("a home needs authorization: set authorizationEnabled=true".to_owned());
        }
        self.require(Feature::Homes, "home namespaces")?;
        if !(1..=MAX_NAME_BYTES).contains(&role.len()) || role == WILDCARD || self.is_reserved(role) {
            return invalid(format!("a home is for one role of 1 to {MAX_NAME_BYTES} bytes that is not a superuser"));
        }
        let tenant = namespace.tenant();
        if namespace.cluster().is_some() || namespace.local_name().starts_with("__") || tenant == "pulsar" {
            return invalid(format!(
                "{namespace} cannot be a home: give a TENANT/NAMESPACE that is not the broker's own"
            ));
        }
        self.tenancy.check_not_deleted(namespace).await?;
        if giver == HomeGiver::TenantAdmin && self.homes.get(role).is_none_or(|home| home.namespace.tenant() != tenant)
        {
            self.check_room_in(tenant)?;
        }
        let update = |present: Option<Home>| {
            // A move within the tenant keeps what a superuser has decided.
            let moved = present.filter(|home| giver == HomeGiver::TenantAdmin && home.namespace.tenant() == tenant);
            let giver = moved.map_or(giver, |home| home.giver);
            Ok(Update::Write(Home { namespace: namespace.clone(), giver }.encode()))
        };
        self.homes.update(role, update).await.map_err(homes_failed)
    }

    /// Idempotent.
    pub async fn remove_home(&self, role: &str) -> Result<(), BrokerError> {
        self.homes.update(role, |_| Ok(Update::Delete)).await.map_err(homes_failed)
    }

    /// Removes the homes in a tenant that is being deleted, because a later one of that name may belong to another team.
    pub(crate) async fn remove_homes_in(&self, tenant: &Found<Tenant>) -> Result<(), BrokerError> {
        let Tenant(name) = tenant.name();
        let update = |home: Option<Home>| {
            Ok(if home.is_some_and(|home| home.namespace.tenant() == name) { Update::Delete } else { Update::Keep })
        };
        for role in self.homes_in(name).into_keys() {
            self.homes.update_in(tenant.guard(), &role, update).await.map_err(homes_failed)?;
        }
        Ok(())
    }

    /// Returns whether the settings of authorization give a role its rights.
    pub fn is_configured(&self, role: &str) -> bool {
        self.is_reserved(role) || self.authorization().read_only.contains(role)
    }

    /// Returns a tenant or a namespace outside this tenant in which a role has rights of its own, or its home. A wildcard
    /// that matches one of the tenant's `users` is not the role's own.
    pub async fn use_outside(&self, role: &str, tenant: &str, users: &[String]) -> Result<Option<String>, BrokerError> {
        if let Some(home) = self.home(role).await?.filter(|home| home.tenant() != tenant) {
            return Ok(Some(home.to_string()));
        }
        let authorization = self.authorization();
        for (other, info) in self.current_tenants().await? {
            if other == tenant {
                continue;
            }
            if admins(&info).any(|admin| admin == role) {
                return Ok(Some(other));
            }
            for (name, namespace) in self.tenancy.known_namespaces(&other).await? {
                // Grants that cannot be read give nothing. A tenant can store such, and must not block the others with them.
                if namespace.grants().is_some_and(|grants| authorization.has_grants(grants, role, users)) {
                    return Ok(Some(name.to_string()));
                }
            }
        }
        Ok(None)
    }

    /// Returns what all tenants have given a client, from this broker's copy of them.
    pub async fn rights_of(&self, caller: &Caller) -> Result<CallerRights, BrokerError> {
        let roles = Vec::from_iter(caller.principals().last().into_iter().flatten().map(|principal| principal.role));
        let mut all = CallerRights::default();
        let Some(authorization) = self.settings.current().authorization.clone() else { return Ok(all) };
        for (tenant, info) in self.tenancy.known_tenants().await? {
            for (name, namespace) in self.tenancy.known_namespaces(&tenant).await? {
                let rights = namespace.grants().map(|grants| authorization.rights_in(grants, &roles));
                all.namespaces
                    .extend(rights.filter(|one| *one != Rights::default()).map(|one| (name.to_string(), one)));
            }
            if admins(&info).any(|admin| roles.contains(&admin.as_str())) {
                all.tenants.push(tenant);
            }
        }
        Ok(all)
    }

    /// Removes what the roles of users that are being deleted have been given in any tenant, and tells the readers of such
    /// deletions. Each role comes with the guard of its user. Fails with `NotFound` if one of those has ended.
    pub async fn remove_users(&self, users: &BTreeMap<String, Guard>) -> Result<(), BrokerError> {
        try_join_all(Vec::from_iter(users.iter().map(|(role, guard)| self.end_role(role, guard)))).await?;
        let guard_of = |roles: &BTreeSet<String>| roles.iter().fold(self.guard(), |all, role| all.and(&users[role]));
        for (tenant, info) in self.current_tenants().await? {
            let roles = BTreeSet::from_iter(admins(&info).filter(|role| users.contains_key(*role)).cloned());
            if !roles.is_empty() {
                let guard = guard_of(&roles);
                let remove = |admins: &mut Vec<String>| admins.retain(|role| !roles.contains(role));
                unless_gone(self.tenancy.change_admin_roles(&guard, &tenant, remove).await, &guard).await?;
            }
            for (name, namespace) in self.tenancy.known_namespaces(&tenant).await? {
                let Some(grants) = namespace.grants() else { continue };
                let mut roles = stored_acls::named_roles(&namespace.policies, grants);
                roles.retain(|role| users.contains_key(role));
                if !roles.is_empty() {
                    let guard = guard_of(&roles);
                    let remove = |policies: &mut Policies| stored_acls::remove_roles(policies, &roles).map_err(refused);
                    unless_gone(self.tenancy.update_namespace_in(&guard, &name, remove).await, &guard).await?;
                }
            }
        }
        Ok(())
    }

    /// Has the other clusters of the configuration store delete their users of a tenant. Fails with `NotFound` if the
    /// guard has ended.
    pub async fn end_tenant_elsewhere(&self, tenant: &str, guard: &Guard) -> Result<(), BrokerError> {
        post_deleted_tenant(guard, tenant, &self.cluster).await
    }

    /// Returns the tenants whose users this cluster has to delete.
    pub async fn follow_deleted_tenants(&self) -> Result<Deletions<DeletedTenant>, BrokerError> {
        Deletions::follow_tenants(self.homes.store().clone(), &self.cluster).await
    }

    /// Returns whether a tenant is among those.
    pub async fn is_tenant_ending(&self, tenant: &str) -> Result<bool, BrokerError> {
        is_tenant_pending(&**self.homes.store(), tenant, &self.cluster).await
    }

    /// Returns a guard without conditions.
    pub fn guard(&self) -> Guard {
        self.tenancy.guard()
    }

    /// Changes the admin roles of a tenant.
    pub async fn change_admins(&self, tenant: &str, change: impl Fn(&mut Vec<String>)) -> Result<(), BrokerError> {
        self.tenancy.change_admin_roles(&self.guard(), tenant, change).await
    }

    /// Returns the time in Unix milliseconds before which the audit records of a tenant are those of an earlier one.
    pub async fn audit_start_ms(&self, tenant: &str) -> Result<u64, BrokerError> {
        self.require(Feature::TenantAudit, "the audit records of a tenant")?;
        self.tenancy.audit_start_ms(tenant).await
    }

    /// Returns what RabbitMQ's management API has set for a role, from the cache that authorization uses.
    pub async fn amqp_permissions(&self, role: &str, name: &NamespaceName) -> Result<Option<Permissions>, BrokerError> {
        let Some(namespace) = self.tenancy.namespace(name).await? else { return Ok(None) };
        amqp_permissions::of_role(&namespace.policies, role).map_err(|error| refused(error.into()))
    }

    /// Allows a role the [`APPLICATION_OPERATIONS`] on all topics of a namespace.
    pub async fn grant_namespace(&self, role: &str, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let pattern = Pattern { kind: Kind::Topic, name: WILDCARD.to_owned(), is_prefix: false };
        let acl =
            |operation| Acl { pattern: pattern.clone(), role: role.to_owned(), host: None, operation, allows: true };
        self.change_acls(namespace, &APPLICATION_OPERATIONS.map(acl), Change::Add).await.map(drop)
    }

    /// Adds or removes ACLs of a namespace with one write. Returns whether any of them was there before.
    pub async fn change_acls(
        &self,
        namespace: &NamespaceName,
        acls: &[Acl],
        change: Change,
    ) -> Result<bool, BrokerError> {
        if change != Change::Remove && acls.iter().any(|acl| acl.pattern.kind == Kind::Exchange) {
            self.require(Feature::ExchangeRights, "rights on exchanges")?;
        }
        let mut was_there = false;
        let apply = |policies: &mut Policies| {
            let present = Grants::of(policies).map(|grants| stored_acls::list(&grants));
            was_there |= present.is_ok_and(|present| acls.iter().any(|acl| present.contains(acl)));
            stored_acls::apply(policies, namespace, acls.iter().map(|acl| (acl, change))).map_err(refused)
        };
        self.tenancy.update_namespace(namespace, apply).await?;
        Ok(was_there)
    }

    /// Brokers and functions use these roles, and must reach the topics that they name.
    fn is_reserved(&self, role: &str) -> bool {
        role.starts_with("hulse-internal:")
            || self
                .settings
                .current()
                .authorization
                .as_ref()
                .is_some_and(|settings| settings.super_users.contains(role))
    }

    fn check_room_in(&self, tenant: &str) -> Result<(), BrokerError> {
        let count = self.homes.records().values().filter(|home| home.record.namespace.tenant() == tenant).count();
        if count < MAX_HOMES_IN_TENANT {
            return Ok(());
        }
        let why = format!("the tenant has {MAX_HOMES_IN_TENANT} homes: remove some, or ask a superuser");
        Err(BrokerError::new(BrokerErrorKind::Unauthorized, why))
    }

    fn require(&self, feature: Feature, attempt: &str) -> Result<(), BrokerError> {
        let required = self.ledgers.compatibility().in_force().require(feature, attempt);
        required.map_err(|error| BrokerError::new(BrokerErrorKind::PreconditionFailed, error.to_string()))
    }

    fn authorization(&self) -> Authorization {
        self.settings.current().authorization.clone().unwrap_or_default()
    }

    /// Returns the tenants once this broker has every grant that was confirmed before the call.
    async fn current_tenants(&self) -> Result<Vec<(String, Arc<TenantInfo>)>, BrokerError> {
        if !self.tenancy.are_policies_current().await {
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, "this broker may have missed a grant"));
        }
        self.tenancy.known_tenants().await
    }

    async fn end_role(&self, role: &str, guard: &Guard) -> Result<(), BrokerError> {
        post_deleted_user(guard, role).await?;
        self.homes.update_in(guard, role, |_| Ok(Update::Delete)).await.map_err(homes_failed)
    }
}

fn admins(tenant: &TenantInfo) -> impl Iterator<Item = &String> {
    tenant.admin_roles.iter().flatten()
}

/// A tenant or a namespace that has just been deleted grants nothing. The end of the guard has the same kind of error.
async fn unless_gone(changed: Result<(), BrokerError>, guard: &Guard) -> Result<(), BrokerError> {
    match changed {
        Err(error) if error.kind == BrokerErrorKind::NotFound => confirm(guard).await,
        changed => changed,
    }
}

fn refused(error: ChangeError) -> BrokerError {
    let kind = match error {
        ChangeError::Malformed(_) => BrokerErrorKind::Metadata,
        ChangeError::TooLarge(_) | ChangeError::TooManyPermissions => BrokerErrorKind::PreconditionFailed,
    };
    BrokerError::new(kind, error.to_string())
}

fn homes_failed(error: MetadataError) -> BrokerError {
    metadata_error(HOMES, error)
}
