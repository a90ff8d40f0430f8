//! The home namespaces of roles, and changes of their rights.
//!
//! A home decides only what a short name means, and gives no permission. A listener asks for it once, after the login. All
//! homes are in memory, so a login does not read the metadata store, and works while that is away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use authorization::stored_acls::{self, Change, ChangeError, MAX_NAME_BYTES};
use authorization::{Authorization, Caller, first_role};
use broker_types::{BrokerError, BrokerErrorKind};
use cluster_version::Feature;
use futures_util::future::try_join_all;
use ledger::Ledgers;
use metadata::{Event, Watch};
use parking_lot::RwLock;
use policies::acls::{Acl, Kind, Operation, Pattern, WILDCARD};
use policies::{Grants, Policies};
use pulsar_proto::NamespaceName;
use runtime::{BackgroundJob, HashMap, TaskKind};
use tenancy::{HOMES, Home, HomeGiver, Tenancy, role_of_home};

use crate::dynamic_settings::Settings;
use crate::finding::{Found, Tenant};
use crate::parts::Resources;

/// What an application needs on its topics in any protocol.
pub const APPLICATION_OPERATIONS: [Operation; 3] = [Operation::Read, Operation::Write, Operation::Create];

const CONCURRENT_READS: usize = 64;

/// The pause of a login between two looks at homes that may be outdated.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Every broker keeps all homes in memory, and a home outlives its user. So only a superuser may give a tenant more.
const MAX_HOMES_IN_TENANT: usize = 20_000;

/// Knows the home of each role.
pub struct Roles {
    tenancy: Arc<Tenancy>,
    settings: Arc<Settings>,
    ledgers: Arc<Ledgers>,
    homes: RwLock<HashMap<String, Home>>,
    /// Held from a read of the store until its result is in `homes`, so that an older result cannot replace a newer one.
    read_order: tokio::sync::Mutex<()>,
}

impl Roles {
    /// Reads the homes, so that they hold from the first client on, and starts to follow them.
    pub(crate) async fn start(resources: &Resources) -> Result<Arc<Roles>, BrokerError> {
        let roles = Arc::new(Roles {
            tenancy: resources.tenancy.clone(),
            settings: resources.settings.clone(),
            ledgers: resources.storage.ledgers.clone(),
            homes: RwLock::default(),
            read_order: tokio::sync::Mutex::default(),
        });
        if resources.config.authorization.is_some() {
            let watch = roles.tenancy.watch_below(HOMES).with_announcements();
            roles.read_all().await?;
            let follower = roles.clone();
            resources.shards.spawn(TaskKind::Critical("homes of roles"), move || follower.follow(watch));
        }
        Ok(roles)
    }

    /// Returns when [`Self::home_of`] knows every home that any broker has confirmed. A connection keeps its home, so a
    /// listener awaits this in each login. On a broker that is cut off, that lasts until it is back.
    pub async fn until_home_is_known(&self, roles: Option<&str>) {
        let may_have_home =
            |roles| self.settings.current().authorization.is_some() && !self.is_reserved(first_role(roles));
        while roles.is_some_and(may_have_home) && !self.tenancy.are_homes_current().await {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Returns the namespace of a client's short names, unless that is the default one of its protocol.
    pub fn home_of(&self, caller: &Caller) -> Option<NamespaceName> {
        let roles = caller.original_roles().or(caller.roles())?;
        let name = first_role(roles);
        let home = self.homes.read().get(name).cloned()?;
        // The further roles of a token may belong to another tenant, which nobody could check when the home was given.
        let is_trusted = home.giver == HomeGiver::Superuser || name == roles;
        (is_trusted && !self.is_reserved(name)).then_some(home.namespace)
    }

    /// Returns the homes in a tenant by their roles, as this broker knows them.
    pub fn homes_in(&self, tenant: &str) -> BTreeMap<String, NamespaceName> {
        let homes = self.homes.read();
        let in_tenant = homes.iter().filter(|(_, home)| home.namespace.tenant() == tenant);
        in_tenant.map(|(role, home)| (role.clone(), home.namespace.clone())).collect()
    }

    /// Reads the home of a role from the store.
    pub async fn home(&self, role: &str) -> Result<Option<NamespaceName>, BrokerError> {
        Ok(self.tenancy.home(role).await?.0.map(|home| home.namespace))
    }

    /// Gives a role a home, for its later connections. A tenant's admin can move a home within the tenant, or give one to a
    /// role that is [confined](Self::check_confined_to) to it.
    pub async fn set_home(&self, role: &str, namespace: &NamespaceName, giver: HomeGiver) -> Result<(), BrokerError> {
        let invalid = |why: String| Err(BrokerError::new(BrokerErrorKind::InvalidArgument, why));
        let Some(authorization) = self.settings.current().authorization.clone() else {
            return invalid("a home needs authorization: set authorizationEnabled=true".to_owned());
        };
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
        let (present, expected) = self.tenancy.home(role).await?;
        let giver = match (giver, present.filter(|home| home.namespace.tenant() == tenant)) {
            (HomeGiver::Superuser, _) => giver,
            (HomeGiver::TenantAdmin, Some(present)) => present.giver,
            (HomeGiver::TenantAdmin, None) => {
                self.check_room_in(tenant)?;
                self.check_confined_to(role, tenant).await?;
                // An application of this name may then be using its short names there, without a grant of its own.
                if tenant != "public" && self.has_rights_in(&authorization, WILDCARD, "public").await? {
                    let why = "all roles have rights in the tenant `public`, so only a superuser may give one a home";
                    return Err(BrokerError::new(BrokerErrorKind::Unauthorized, why));
                }
                giver
            }
        };
        self.tenancy.write_home(role, &Home { namespace: namespace.clone(), giver }, expected).await?;
        self.read_one(role).await
    }

    /// Idempotent.
    pub async fn remove_home(&self, role: &str) -> Result<(), BrokerError> {
        self.tenancy.remove_home(role).await?;
        self.read_one(role).await
    }

    /// Removes the homes in a tenant that is being deleted, because a later one of that name may belong to another team.
    pub(crate) async fn remove_homes_in(&self, tenant: &Found<Tenant>) -> Result<(), BrokerError> {
        let Tenant(name) = tenant.name();
        for role in self.homes_in(name).into_keys() {
            self.tenancy.remove_home_in(tenant.guard(), name, &role).await?;
            self.read_one(&role).await?;
        }
        Ok(())
    }

    /// Fails with `Unauthorized` if a role has rights of its own or a home outside a tenant. The error does not say where.
    pub async fn check_confined_to(&self, role: &str, tenant: &str) -> Result<(), BrokerError> {
        let authorization = self.settings.current().authorization.clone().unwrap_or_default();
        let mut is_outside = self.is_reserved(role)
            || authorization.read_only.contains(role)
            || self.home(role).await?.is_some_and(|home| home.tenant() != tenant);
        for other in self.tenancy.tenants().await? {
            is_outside = is_outside || other != tenant && self.has_rights_in(&authorization, role, &other).await?;
        }
        if is_outside {
            let why = format!(
                "the role `{role:.200}` is in use outside the tenant {tenant}: choose another name, or ask a superuser"
            );
            return Err(BrokerError::new(BrokerErrorKind::Unauthorized, why));
        }
        Ok(())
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
            stored_acls::apply(policies, namespace, acls.iter().map(|acl| (acl, change))).map_err(|error| {
                let kind = match error {
                    ChangeError::Malformed(_) => BrokerErrorKind::Metadata,
                    ChangeError::TooLarge(_) => BrokerErrorKind::PreconditionFailed,
                };
                BrokerError::new(kind, error.to_string())
            })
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
        if self.homes.read().values().filter(|home| home.namespace.tenant() == tenant).count() < MAX_HOMES_IN_TENANT {
            return Ok(());
        }
        let why =
            format!("the tenant has {MAX_HOMES_IN_TENANT} homes: remove those of deleted users, or ask a superuser");
        Err(BrokerError::new(BrokerErrorKind::Unauthorized, why))
    }

    fn require(&self, feature: Feature, attempt: &str) -> Result<(), BrokerError> {
        let required = self.ledgers.compatibility().in_force().require(feature, attempt);
        required.map_err(|error| BrokerError::new(BrokerErrorKind::PreconditionFailed, error.to_string()))
    }

    async fn has_rights_in(
        &self,
        authorization: &Authorization,
        role: &str,
        tenant: &str,
    ) -> Result<bool, BrokerError> {
        let Some(info) = self.tenancy.tenant(tenant).await? else { return Ok(false) };
        if info.admin_roles.iter().flatten().any(|admin| admin == role) {
            return Ok(true);
        }
        for name in self.tenancy.namespaces(tenant).await? {
            let Ok(name) = NamespaceName::parse(&name) else { continue };
            let Some(namespace) = self.tenancy.namespace(&name).await? else { continue };
            // Grants that cannot be read give nothing. A tenant can store such, and must not block the others with them.
            if namespace.grants().is_some_and(|grants| authorization.has_grants(grants, role)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns when the metadata store is closed.
    async fn follow(self: Arc<Self>, mut watch: Watch) {
        let mut job = BackgroundJob::new("read the homes of roles").urgent();
        while let Some(first) = watch.next().await {
            let events = Vec::from_iter(std::iter::once(first).chain(std::iter::from_fn(|| watch.try_next())));
            let roles =
                Vec::from_iter(BTreeSet::from_iter(events.iter().filter_map(|event| role_of_home(event.path()?))));
            loop {
                let result =
                    if events.contains(&Event::Resync) { self.read_all().await } else { self.read(&roles).await };
                job.record(result.as_ref());
                if result.is_ok() {
                    break;
                }
                job.back_off().await;
            }
        }
    }

    async fn read_one(&self, role: &str) -> Result<(), BrokerError> {
        self.read(&[role.to_owned()]).await
    }

    async fn read(&self, roles: &[String]) -> Result<(), BrokerError> {
        for roles in roles.chunks(CONCURRENT_READS) {
            let _order = self.read_order.lock().await;
            let found = try_join_all(Vec::from_iter(roles.iter().map(|role| self.tenancy.home(role)))).await?;
            let mut homes = self.homes.write();
            for (role, (home, _)) in roles.iter().zip(found) {
                match home {
                    Some(home) => homes.insert(role.clone(), home),
                    None => homes.remove(role),
                };
            }
        }
        Ok(())
    }

    async fn read_all(&self) -> Result<(), BrokerError> {
        let mut roles = BTreeSet::from_iter(self.tenancy.roles_with_homes().await?);
        roles.extend(self.homes.read().keys().cloned());
        self.read(&Vec::from_iter(roles)).await
    }
}
