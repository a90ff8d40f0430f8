//! Creates, lists, updates and caches clusters, tenants and namespaces.
//!
//! A namespace has two metadata nodes: its policies, which all clusters share, and its local policies, which apply in
//! this cluster only and hold the boundaries of its bundles (the hash ranges by which topics are assigned to brokers).

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, Bundles, Namespace, SharedLimits};
use futures_util::future::BoxFuture;
use metadata::{Event, Expected, Guard, MetadataStore, Watch};
use policies::{ClusterData, LeaderBroker, LocalPolicies, Policies, TenantInfo};
use pulsar_proto::NamespaceName;

use super::resource_groups::{RESOURCE_GROUPS, group_of};
use super::{Tenancy, metadata_error, unless_superseded};

/// The namespaces whose policies a metadata event may have changed.
pub enum ChangedNamespaces {
    NoNamespace,
    Namespace(NamespaceName),
    AllNamespaces,
}

/// Watches all metadata that the namespace cache depends on. The nodes may be in two stores, one of which several
/// clusters share.
pub struct PoliciesWatch([Watch; 3]);

impl PoliciesWatch {
    /// See [`Watch::with_announcements`].
    pub fn with_announcements(self) -> PoliciesWatch {
        PoliciesWatch(self.0.map(Watch::with_announcements))
    }

    /// Returns the next change, to be passed to [`Tenancy::on_event`], or `None` once a store is closed. Cancel-safe.
    pub async fn next(&mut self) -> Option<Event> {
        poll_fn(|cx| {
            let ready = self.0.iter_mut().map(|watch| watch.poll_next(cx)).find(Poll::is_ready);
            ready.unwrap_or(Poll::Pending)
        })
        .await
    }
}

pub(crate) fn local_policies_path(namespace: impl std::fmt::Display) -> String {
    format!("/admin/local-policies/{namespace}")
}

/// Returns the path of the node that makes a namespace exist.
pub fn policies_path(namespace: &NamespaceName) -> String {
    format!("/admin/policies/{}", namespace.as_str())
}

/// Returns the path of the node that makes a tenant exist.
pub fn tenant_path(tenant: &str) -> String {
    format!("/admin/policies/{tenant}")
}

pub(super) fn not_found(what: &str, name: &str) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotFound, format!("{what} `{name}` does not exist"))
}

fn already_exists(what: &str, name: &str) -> BrokerError {
    BrokerError::new(BrokerErrorKind::AlreadyExists, format!("{what} `{name}` already exists"))
}

/// Fails with `TooManyRequests` if one more than `present` would exceed `limit`.
fn check_count_limit(what: &str, limit: Option<u32>, present: usize) -> Result<(), BrokerError> {
    match limit {
        Some(limit) if present >= limit as usize => {
            let message = format!("there are {present} {what}, and no more than {limit} are allowed");
            Err(BrokerError::new(BrokerErrorKind::TooManyRequests, message))
        }
        _ => Ok(()),
    }
}

pub(super) fn check_name(what: &str, name: &str) -> Result<(), BrokerError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-=:._".contains(c);
    if name.is_empty() || !name.chars().all(is_allowed) {
        let message = format!("{what} name `{name}` is not valid: letters, digits and `-=:._` are allowed");
        return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
    }
    Ok(())
}

impl Tenancy {
    /// Returns a namespace, from the cache if possible. A namespace that is being deleted is returned too (see its
    /// policies), because its topics and bundles still have to be removed one by one.
    pub async fn namespace(&self, name: &NamespaceName) -> Result<Option<Arc<Namespace>>, BrokerError> {
        if let Some(namespace) = self.namespaces.read().get(name.as_str()) {
            return Ok(Some(namespace.clone()));
        }
        self.load_namespace(name).await
    }

    /// Returns a number above 0 that rises before [`Self::namespace`] or [`Self::cached_tenant`] returns anything new.
    pub fn reads_of_rights(&self) -> u64 {
        self.reads_of_rights.load(Ordering::Acquire)
    }

    /// Reads a namespace from the metadata store into the cache.
    fn load_namespace<'a>(
        &'a self,
        name: &'a NamespaceName,
    ) -> BoxFuture<'a, Result<Option<Arc<Namespace>>, BrokerError>> {
        Box::pin(async move {
            let fill = self.namespaces.begin_fill(name.as_str().to_owned());
            let found = self.read_from_view(&policies_path(name)).await?;
            let Some((policies, ..)) = self.with_all_acls(name, found).await? else {
                return Ok(None);
            };
            let (local, bundles) = self.local_policies(name, &policies).await?;
            let group = match group_of(&policies) {
                Some(group) => self.group_limits(group).await?,
                None => SharedLimits::default(),
            };
            let mut namespace = Namespace::new(policies, bundles, group);
            namespace.local = local;
            let namespace = Arc::new(namespace);
            self.reads_of_rights.fetch_add(1, Ordering::AcqRel);
            fill.finish(|cache| drop(cache.insert(name.as_str().to_owned(), namespace.clone())));
            Ok(Some(namespace))
        })
    }

    /// Fails with `NotFound` unless the namespace exists and is not being deleted. Reads the store directly, because
    /// the cache lags behind changes made by other brokers.
    pub async fn check_not_deleted(&self, name: &NamespaceName) -> Result<(), BrokerError> {
        let found = self.read::<Policies>(&policies_path(name)).await?;
        found.filter(|(policies, _)| !policies.deleted).map(drop).ok_or_else(|| not_found("namespace", name.as_str()))
    }

    /// Reads a namespace's policies from the store. Permissions that are kept in pages are missing.
    pub async fn stored_policies(&self, name: &NamespaceName) -> Result<Option<Policies>, BrokerError> {
        Ok(self.read(&policies_path(name)).await?.map(|(policies, _)| policies))
    }

    /// Returns the local policies and the authoritative bundle boundaries. On first use they are created from the
    /// namespace's policies, unless the namespace is being deleted: the node could then outlive it.
    async fn local_policies(
        &self,
        name: &NamespaceName,
        policies: &Policies,
    ) -> Result<(LocalPolicies, Bundles), BrokerError> {
        let path = local_policies_path(name);
        loop {
            let found = self.read_from_view::<LocalPolicies>(&path).await?.map(|(local, _)| local);
            let initial = policies.bundles.as_ref().filter(|data| !data.boundaries.is_empty());
            let data = found.as_ref().and_then(|local| local.bundles.as_ref()).or(initial);
            let bundles = data.map_or(Ok(Bundles::even(1)), Bundles::parse).map_err(|reason| {
                BrokerError::new(BrokerErrorKind::Metadata, format!("cannot use `{path}`: {reason}"))
            })?;
            if let Some(local) = found {
                return Ok((local, bundles));
            }
            let local = LocalPolicies { bundles: Some(bundles.data()), ..LocalPolicies::default() };
            if policies.deleted {
                return Ok((local, bundles));
            }
            // If another broker created the node first, its boundaries apply.
            if self.create_object(&path, &local).await? {
                // A deletion removes the policies and then this node, so one of us sees what the other has done.
                if self.read::<Policies>(&policies_path(name)).await?.is_none() {
                    self.delete_local_policies(name).await?;
                    let tenant = local_policies_path(name.tenant());
                    self.delete_empty_cluster_nodes(&tenant).await?;
                    self.delete_if_empty(&tenant).await?;
                }
                return Ok((local, bundles));
            }
        }
    }

    /// Updates the local policies by read-modify-write, retrying on a version conflict. The namespace must have been
    /// loaded by [`Self::namespace`], which creates the node.
    pub async fn update_local_policies(
        &self,
        name: &NamespaceName,
        change: &(dyn Fn(&mut LocalPolicies) -> Result<(), BrokerError> + Sync),
    ) -> Result<(), BrokerError> {
        let path = local_policies_path(name);
        loop {
            let (mut local, revision) = self.read(&path).await?.ok_or_else(|| not_found("namespace", name.as_str()))?;
            change(&mut local)?;
            let written =
                self.store.put(&path, self.rewritten(&path, local.clone()).await?, Expected::Revision(revision)).await;
            self.invalidate_namespace(name);
            match written {
                Err(error) if error.is_bad_version() => {}
                written => return written.map(drop).map_err(|error| metadata_error(&path, error)),
            }
        }
    }

    /// Returns whether the store shows that the bundle has been split. From then on, [`Self::namespace`] shows that too.
    pub async fn has_been_split(&self, bundle: &Bundle) -> Result<bool, BrokerError> {
        let is_split = crate::ownership::is_split(&*self.store, bundle).await?;
        if is_split && let Ok(name) = NamespaceName::parse(bundle.namespace()) {
            self.invalidate_namespace(&name);
        }
        Ok(is_split)
    }

    /// Drops a namespace from the cache, so that this broker reads its own write before the watch event arrives.
    fn invalidate_namespace(&self, namespace: &NamespaceName) {
        self.namespaces.invalidate(namespace.as_str(), |cache| drop(cache.remove(namespace.as_str())));
    }

    pub(super) fn invalidate_all_namespaces(&self) {
        self.namespaces.invalidate_any(|cache| cache.clear());
    }

    fn invalidate_tenant(&self, tenant: &str) {
        self.cached_tenants.invalidate(tenant, |cache| drop(cache.remove(tenant)));
    }

    /// Watches a node and all nodes below it.
    pub fn watch_below(&self, path: &str) -> Watch {
        self.store.watch(path)
    }

    /// See [`metadata::MetadataStore::are_copies_current`].
    pub async fn are_policies_current(&self) -> bool {
        self.store.are_copies_current("/admin/policies").await
    }

    /// Watches policies, local policies and resource groups. Pass the events to [`Self::on_event`].
    pub fn watch_policies(&self) -> PoliciesWatch {
        PoliciesWatch(["/admin/policies", "/admin/local-policies", RESOURCE_GROUPS].map(|path| self.store.watch(path)))
    }

    /// Invalidates the cache entries that an event affects, and returns which namespaces may have changed.
    pub fn on_event(&self, event: &Event) -> ChangedNamespaces {
        let Some(path) = event.path() else {
            self.invalidate_all_namespaces();
            self.cached_tenants.invalidate_any(|cache| cache.clear());
            return ChangedNamespaces::AllNamespaces;
        };
        // A resource group does not list its namespaces, so any namespace may be affected.
        if path.starts_with(RESOURCE_GROUPS) {
            self.invalidate_all_namespaces();
            return ChangedNamespaces::AllNamespaces;
        }
        let below = path.strip_prefix("/admin/policies/").or_else(|| path.strip_prefix("/admin/local-policies/"));
        let Some(name) = below else { return ChangedNamespaces::NoNamespace };
        match NamespaceName::parse(name) {
            Ok(namespace) => {
                self.invalidate_namespace(&namespace);
                ChangedNamespaces::Namespace(namespace)
            }
            Err(_) => {
                self.invalidate_tenant(name);
                ChangedNamespaces::NoNamespace
            }
        }
    }

    /// Lists the namespaces of all tenants.
    pub async fn all_namespaces(&self) -> Result<Vec<NamespaceName>, BrokerError> {
        let mut all = Vec::new();
        for tenant in self.tenants().await? {
            all.extend(self.namespaces(&tenant).await?.iter().filter_map(|name| NamespaceName::parse(name).ok()));
        }
        Ok(all)
    }

    /// Returns all tenants from the view and the cache.
    pub async fn known_tenants(&self) -> Result<Vec<(String, Arc<TenantInfo>)>, BrokerError> {
        let mut all = Vec::new();
        for name in self.children_from_view("/admin/policies").await? {
            all.extend(self.cached_tenant(&name).await?.map(|info| (name, info)));
        }
        Ok(all)
    }

    /// Returns the namespaces of a tenant from the view and the cache.
    pub async fn known_namespaces(&self, tenant: &str) -> Result<Vec<(NamespaceName, Arc<Namespace>)>, BrokerError> {
        let mut all = Vec::new();
        let mut names = Vec::new();
        names.extend(
            self.children_from_view(&tenant_path(tenant)).await?.iter().map(|child| format!("{tenant}/{child}")),
        );
        while let Some(name) = names.pop() {
            let Ok(name) = NamespaceName::parse(&name) else { continue };
            match self.namespace(&name).await? {
                Some(namespace) => all.push((name, namespace)),
                // It is the cluster part of legacy names (`tenant/cluster/namespace`).
                None if name.cluster().is_none() => {
                    let children = self.children_from_view(&policies_path(&name)).await?;
                    names.extend(children.iter().map(|child| format!("{name}/{child}")));
                }
                None => {}
            }
        }
        Ok(all)
    }

    /// Lists the ids of the registered brokers.
    pub async fn brokers(&self) -> Result<Vec<String>, BrokerError> {
        self.children("/loadbalance/brokers").await
    }

    /// Returns the leader broker, if one is elected.
    pub async fn leader(&self) -> Result<Option<LeaderBroker>, BrokerError> {
        Ok(self.read("/loadbalance/leader").await?.map(|(leader, _)| leader))
    }

    /// Lists the names of all clusters.
    pub async fn clusters(&self) -> Result<Vec<String>, BrokerError> {
        self.children("/admin/clusters").await
    }

    pub async fn cluster(&self, cluster: &str) -> Result<Option<ClusterData>, BrokerError> {
        Ok(self.read(&format!("/admin/clusters/{cluster}")).await?.map(|(data, _)| data))
    }

    /// Fails with `InvalidArgument` for an invalid name, or with `AlreadyExists`.
    pub async fn create_cluster(&self, cluster: &str, data: &ClusterData) -> Result<(), BrokerError> {
        check_name("cluster", cluster)?;
        match self.create_object(&format!("/admin/clusters/{cluster}"), data).await? {
            true => Ok(()),
            false => Err(already_exists("cluster", cluster)),
        }
    }

    /// Updates a cluster by read-modify-write, retrying on a version conflict. Fails with `NotFound` if it does not
    /// exist.
    pub async fn update_cluster(
        &self,
        cluster: &str,
        mut change: impl FnMut(&mut ClusterData) + Send,
    ) -> Result<(), BrokerError> {
        let path = format!("/admin/clusters/{cluster}");
        loop {
            let Some((mut data, revision)) = self.read::<ClusterData>(&path).await? else {
                return Err(not_found("cluster", cluster));
            };
            change(&mut data);
            match self.store.put(&path, super::encode(&data), Expected::Revision(revision)).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(metadata_error(&path, error)),
            }
        }
    }

    /// Deletes a cluster. Fails with `PreconditionFailed` while it has isolation policies or namespaces with legacy
    /// names (`tenant/cluster/namespace`).
    pub async fn delete_cluster(&self, cluster: &str) -> Result<(), BrokerError> {
        let path = format!("/admin/clusters/{cluster}");
        if self.read::<ClusterData>(&path).await?.is_none() {
            return Err(not_found("cluster", cluster));
        }
        if self.isolation_policies(cluster).await?.is_some_and(|policies| !policies.is_empty()) {
            let message = format!("cluster `{cluster}` has isolation policies");
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        for tenant in self.tenants().await? {
            let legacy_path = format!("/admin/policies/{tenant}/{cluster}");
            if self.read::<Policies>(&legacy_path).await?.is_none() && !self.children(&legacy_path).await?.is_empty() {
                let message = format!("cluster `{cluster}` has namespaces of tenant `{tenant}`");
                return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
            }
        }
        self.store.delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))
    }

    pub async fn tenants(&self) -> Result<Vec<String>, BrokerError> {
        self.children("/admin/policies").await
    }

    /// Reads a tenant from the store, bypassing the cache.
    pub async fn tenant(&self, tenant: &str) -> Result<Option<TenantInfo>, BrokerError> {
        Ok(self.read(&tenant_path(tenant)).await?.map(|(info, _)| info))
    }

    /// Also denies a tenant during an outage of the store. The view knows the list of tenants, but no absent node.
    pub async fn has_tenant(&self, tenant: &str) -> Result<bool, BrokerError> {
        let is_listed = self.children_from_view("/admin/policies").await?.iter().any(|name| name == tenant);
        Ok(is_listed && self.cached_tenant(tenant).await?.is_some())
    }

    /// Like [`Self::tenant`], but answers from a cache that is invalidated when the tenant changes.
    pub async fn cached_tenant(&self, tenant: &str) -> Result<Option<Arc<TenantInfo>>, BrokerError> {
        if let Some(info) = self.cached_tenants.read().get(tenant) {
            return Ok(Some(info.clone()));
        }
        let fill = self.cached_tenants.begin_fill(tenant.to_owned());
        let found = self.read_from_view::<TenantInfo>(&tenant_path(tenant)).await?;
        let Some(info) = found.map(|(info, _)| Arc::new(info)) else { return Ok(None) };
        self.reads_of_rights.fetch_add(1, Ordering::AcqRel);
        fill.finish(|cache| drop(cache.insert(tenant.to_owned(), info.clone())));
        Ok(Some(info))
    }

    async fn check_tenant(&self, tenant: &str, info: &TenantInfo) -> Result<(), BrokerError> {
        check_name("tenant", tenant)?;
        if info.allowed_clusters.is_empty() {
            let message = format!("tenant `{tenant}` needs at least one allowed cluster");
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        }
        let known = self.clusters().await?;
        match info.allowed_clusters.iter().find(|cluster| *cluster != "global" && !known.contains(cluster)) {
            Some(unknown) => {
                Err(BrokerError::new(BrokerErrorKind::InvalidArgument, format!("cluster `{unknown}` does not exist")))
            }
            None => Ok(()),
        }
    }

    /// Fails with `AlreadyExists`, with `TooManyRequests` beyond the tenant limit, or with `InvalidArgument` for an
    /// invalid name or a list of clusters that is empty or names an unknown one.
    pub async fn create_tenant(&self, tenant: &str, info: &TenantInfo) -> Result<(), BrokerError> {
        self.check_tenant(tenant, info).await?;
        if self.tenant(tenant).await?.is_some() {
            return Err(already_exists("tenant", tenant));
        }
        let limit = self.limits.read().max_tenants;
        check_count_limit("tenants", limit, self.tenants().await?.len())?;
        // An earlier tenant of this name has left them if its deletion was interrupted, or was made in another cluster.
        self.remove_limits_of_deleted(tenant).await?;
        match self.create_object(&tenant_path(tenant), info).await? {
            true => Ok(()),
            false => Err(already_exists("tenant", tenant)),
        }
    }

    /// Replaces an existing tenant. Fails with `NotFound`, or with `InvalidArgument` like [`Self::create_tenant`].
    pub async fn update_tenant(&self, tenant: &str, info: &TenantInfo) -> Result<(), BrokerError> {
        let path = tenant_path(tenant);
        let Some((_, revision)) = self.read::<TenantInfo>(&path).await? else {
            return Err(not_found("tenant", tenant));
        };
        self.check_tenant(tenant, info).await?;
        self.write(&path, info, Expected::Revision(revision)).await?;
        self.invalidate_tenant(tenant);
        Ok(())
    }

    /// Changes the admin roles of a tenant by read-modify-write, retrying on a conflict. Fails with `NotFound`.
    pub async fn change_admin_roles(
        &self,
        guard: &Guard,
        tenant: &str,
        change: impl Fn(&mut Vec<String>),
    ) -> Result<(), BrokerError> {
        let path = tenant_path(tenant);
        loop {
            let (mut info, revision) =
                self.read::<TenantInfo>(&path).await?.ok_or_else(|| not_found("tenant", tenant))?;
            let roles = info.admin_roles.get_or_insert_default();
            let before = roles.clone();
            change(roles);
            if *roles == before {
                return Ok(());
            }
            let written = guard.put(&path, super::encode(&info), Expected::Revision(revision)).await;
            self.invalidate_tenant(tenant);
            match written {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                written => return written.map(drop).map_err(|error| metadata_error(&path, error)),
            }
        }
    }

    /// Fails with `NotFound`, or with `PreconditionFailed` while the tenant has namespaces.
    pub async fn delete_tenant(&self, guard: &Guard, tenant: &str) -> Result<(), BrokerError> {
        let path = tenant_path(tenant);
        let Some((_, revision)) = self.read::<TenantInfo>(&path).await? else {
            return Err(not_found("tenant", tenant));
        };
        self.delete_empty_cluster_nodes(&path).await?;
        match guard.delete(&path, Expected::Revision(revision)).await {
            Ok(()) => {
                self.invalidate_tenant(tenant);
                // The limits go last, because otherwise a tenant could remove them with a deletion that fails.
                self.remove_limits_of_deleted(tenant).await?;
                self.remove_audit_start(tenant).await
            }
            Err(metadata::MetadataError::NotEmpty { .. }) => {
                let message = format!("tenant `{tenant}` still has namespaces");
                Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))
            }
            Err(error) => Err(metadata_error(&path, error)),
        }
    }

    /// Deletes the nodes that were created as parents of those of a tenant's namespaces.
    pub async fn delete_empty_parents(&self, tenant: &str) -> Result<(), BrokerError> {
        let quotas = crate::resource_quotas::QUOTAS;
        for root in [
            "/admin/local-policies",
            "/admin/partitioned-topics",
            "/managed-ledgers",
            "/namespace",
            "/schemas",
            "/topics",
            quotas,
        ] {
            let path = format!("{root}/{tenant}");
            self.delete_empty_cluster_nodes(&path).await?;
            self.delete_if_empty(&path).await?;
        }
        Ok(())
    }

    /// Deletes the nodes that a tenant's legacy namespaces (`tenant/cluster/namespace`) have left for their clusters.
    async fn delete_empty_cluster_nodes(&self, tenant_path: &str) -> Result<(), BrokerError> {
        for child in self.children(tenant_path).await? {
            // A node that has namespaces, or has just become one, stays and prevents the deletion of the tenant.
            self.delete_if_empty(&format!("{tenant_path}/{child}")).await?;
        }
        Ok(())
    }

    /// Deletes a node that has neither a value nor children.
    pub(crate) async fn delete_if_empty(&self, path: &str) -> Result<(), BrokerError> {
        let node = self.store.get(path).await.map_err(|error| metadata_error(path, error))?;
        let Some(node) = node.filter(|node| node.value.is_empty()) else { return Ok(()) };
        match self.store.delete(path, node.stat.unchanged()).await {
            Ok(()) | Err(metadata::MetadataError::NotEmpty { .. }) => Ok(()),
            Err(error) if error.is_not_found() || error.is_bad_version() => Ok(()),
            Err(error) => Err(metadata_error(path, error)),
        }
    }

    /// Lists the ids under which a namespace has schemas.
    pub async fn schema_ids(&self, namespace: &NamespaceName) -> Result<Vec<String>, BrokerError> {
        let mut ids = Vec::new();
        for child in self.children(&format!("/schemas/{namespace}")).await? {
            let path = format!("/schemas/{namespace}/{child}");
            let node = self.store.get(&path).await.map_err(|error| metadata_error(&path, error))?;
            // An empty node is the parent of the schemas of a legacy namespace.
            ids.extend(node.filter(|node| !node.value.is_empty()).map(|_| format!("{namespace}/{child}")));
        }
        Ok(ids)
    }

    /// Lists the full names of a tenant's namespaces. Fails with `NotFound` if the tenant does not exist.
    pub async fn namespaces(&self, tenant: &str) -> Result<Vec<String>, BrokerError> {
        if self.tenant(tenant).await?.is_none() {
            return Err(not_found("tenant", tenant));
        }
        let mut names = Vec::new();
        for child in self.children(&tenant_path(tenant)).await? {
            let path = format!("/admin/policies/{tenant}/{child}");
            if self.read::<Policies>(&path).await?.is_some() {
                names.push(format!("{tenant}/{child}"));
                continue;
            }
            // The child is the cluster part of legacy names (`tenant/cluster/namespace`).
            names.extend(self.children(&path).await?.iter().map(|namespace| format!("{tenant}/{child}/{namespace}")));
        }
        Ok(names)
    }

    /// Creates a namespace. Replication clusters and bundles that `policies` does not specify get their defaults.
    pub async fn create_namespace(
        &self,
        namespace: &NamespaceName,
        policies: Option<Policies>,
    ) -> Result<(), BrokerError> {
        if self.tenant(namespace.tenant()).await?.is_none() {
            return Err(not_found("tenant", namespace.tenant()));
        }
        if self.read::<Policies>(&policies_path(namespace)).await?.is_some() {
            return Err(already_exists("namespace", namespace.as_str()));
        }
        let limit = self.limits.read().max_namespaces_per_tenant;
        if limit.is_some() {
            check_count_limit("namespaces", limit, self.namespaces(namespace.tenant()).await?.len())?;
        }
        let defaults = self.default_policies();
        let mut policies = policies.unwrap_or_default();
        // A legacy name (`tenant/cluster/namespace`) already includes the cluster.
        if policies.replication_clusters.is_empty() && namespace.cluster().is_none() {
            policies.replication_clusters = defaults.replication_clusters;
        }
        if let Some(data) = &policies.bundles {
            Bundles::check_count(data.boundaries.len().checked_sub(1).unwrap_or(data.num_bundles as usize))?;
        }
        policies.bundles = match policies.bundles.take() {
            Some(data) if !data.boundaries.is_empty() => Some(
                Bundles::parse(&data)
                    .map_err(|error| BrokerError::new(BrokerErrorKind::InvalidArgument, error.to_string()))?
                    .data(),
            ),
            Some(data) if data.num_bundles > 0 => Some(Bundles::even(data.num_bundles).data()),
            _ => defaults.bundles,
        };
        match self.create_object(&policies_path(namespace), &policies).await? {
            true => Ok(()),
            false => Err(already_exists("namespace", namespace.as_str())),
        }
    }

    /// Updates the policies by read-modify-write, retrying on a version conflict. Fails with `NotFound` or the error of
    /// `change`.
    pub async fn update_namespace<E: From<BrokerError>>(
        &self,
        namespace: &NamespaceName,
        change: impl FnMut(&mut Policies) -> Result<(), E> + Send,
    ) -> Result<(), E> {
        self.update_namespace_in(&*self.store, namespace, change).await
    }

    /// Like [`Self::update_namespace`], but writes to `store`, which may be a [`Guard`].
    pub async fn update_namespace_in<E: From<BrokerError>>(
        &self,
        store: &dyn MetadataStore,
        namespace: &NamespaceName,
        mut change: impl FnMut(&mut Policies) -> Result<(), E> + Send,
    ) -> Result<(), E> {
        let path = policies_path(namespace);
        loop {
            let Some((mut policies, revision, paged)) = self.with_all_acls(namespace, self.read(&path).await?).await?
            else {
                return Err(not_found("namespace", namespace.as_str()).into());
            };
            change(&mut policies)?;
            if Box::pin(self.write_policies(store, namespace, (policies, revision, paged))).await? {
                self.invalidate_namespace(namespace);
                return Ok(());
            }
        }
    }

    /// Deletes the metadata nodes of a namespace. The caller must have ensured that it has no topics.
    pub async fn delete_namespace(&self, guard: &Guard, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let path = policies_path(namespace);
        if self.read::<Policies>(&path).await?.is_none() {
            return Err(not_found("namespace", namespace.as_str()));
        }
        // With a legacy name this would be the path of another namespace's scalable topic.
        if namespace.cluster().is_none() {
            let layouts = format!("/topics/{namespace}");
            guard.delete_recursive(&layouts).await.map_err(|error| metadata_error(&layouts, error))?;
        }
        for root in ["/schemas", "/namespace"] {
            self.delete_if_empty(&format!("{root}/{namespace}")).await?;
        }
        for path in [
            format!("/admin/partitioned-topics/{}", namespace.as_str()),
            format!("/managed-ledgers/{}", namespace.as_str()),
            format!("{}/{namespace}", crate::resource_quotas::QUOTAS),
            local_policies_path(namespace),
            path,
        ] {
            guard.delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))?;
        }
        // A broker that read the policies before they were marked as deleted may have created this node again.
        self.delete_local_policies(namespace).await?;
        self.invalidate_namespace(namespace);
        // Policies without their pages would be corrupt, whereas a later namespace ignores pages that a crash has left.
        unless_superseded(self.delete_acl_pages(&self.guard().while_absent(policies_path(namespace)), namespace).await)
    }

    /// Deletes the local policies of a namespace that is gone, unless it has been created again.
    async fn delete_local_policies(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let path = local_policies_path(namespace);
        let deleted = self.guard().while_absent(policies_path(namespace)).delete_recursive(&path).await;
        unless_superseded(deleted.map_err(|error| metadata_error(&path, error)))
    }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;
    use crate::TenancyLimits;

    #[tokio::test]
    async fn reading_a_namespace_during_its_deletion_leaves_no_node() {
        let store = Arc::new(MemoryStore::new());
        let limits =
            TenancyLimits { default_bundles: 4, max_tenants: None, max_namespaces_per_tenant: None, threads: 1 };
        let (tenancy, name) =
            (Tenancy::new(store.clone(), "c".to_owned(), limits), NamespaceName::parse("t/n").unwrap());

        let marked = Policies { deleted: true, ..Policies::default() };
        tenancy.create_object(&policies_path(&name), &marked).await.unwrap();
        assert!(tenancy.namespace(&name).await.unwrap().is_some());
        assert!(!store.exists("/admin/local-policies/t").await.unwrap());

        // This reader got the policies before the mark, and goes on when the deletion has ended.
        tenancy.delete_namespace(&tenancy.guard(), &name).await.unwrap();
        tenancy.local_policies(&name, &Policies::default()).await.unwrap();
        assert!(!store.exists("/admin/local-policies/t").await.unwrap());
    }
}
