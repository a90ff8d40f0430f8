//! Makes a grant hold on this broker as soon as another one has confirmed it.
//!
//! Tenants and namespaces are kept in parsed form, and a task drops them when their watch reports a change. That comes a
//! moment after the change's announcement, so a denial compares them with the view first.

use std::sync::Arc;

use metadata::Revision;
use parking_lot::RwLock;
use pulsar_proto::NamespaceName;
use rustc_hash::FxHashMap;

use crate::{Tenancy, policies_path, tenant_path};

/// The parsed form of a node.
pub(crate) struct Cached<T> {
    pub(crate) value: Arc<T>,
    pub(crate) revision: Revision,
    /// The store's count of announcements before the node was last read.
    pub(crate) announcements: u64,
}

impl Tenancy {
    /// Drops a tenant and a namespace from the cache if they lack an announced change, and returns whether it did.
    pub async fn drop_outdated(&self, tenant: &str, namespace: Option<&NamespaceName>) -> bool {
        let mut has_dropped = false;
        if self.is_outdated(&self.cached_tenants, tenant, || tenant_path(tenant)).await {
            self.invalidate_tenant(tenant);
            has_dropped = true;
        }
        if let Some(name) = namespace
            && self.is_outdated(&self.namespaces, name.as_str(), || policies_path(name)).await
        {
            self.invalidate_namespace(name);
            has_dropped = true;
        }
        has_dropped
    }

    async fn is_outdated<T>(
        &self,
        cache: &RwLock<FxHashMap<String, Cached<T>>>,
        name: &str,
        path: impl FnOnce() -> String,
    ) -> bool {
        let announcements = self.store.announcements();
        if cache.read().get(name).is_none_or(|cached| cached.announcements == announcements) {
            return false;
        }
        // Without an answer, the denial stands.
        let Ok(node) = self.store.get_from_view(&path()).await else { return false };
        match cache.write().get_mut(name) {
            Some(cached) if Some(cached.revision) == node.map(|node| node.stat.revision()) => {
                cached.announcements = announcements;
                false
            }
            Some(_) | None => true,
        }
    }
}
