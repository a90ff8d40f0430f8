//! The stored limits of tenants. They are in the cluster's own metadata store, so each cluster has its own.

use std::collections::BTreeMap;

use broker_types::{BrokerError, BrokerErrorKind, LimitedResource, TenantLimits};
use metadata::{Expected, Guard, MetadataStore as _, Revision};
use serde::{Deserialize, Serialize};

use super::namespaces::{check_name, not_found};
use super::{Tenancy, encode, metadata_error};

/// The parent of one node for each tenant that has limits.
pub const TENANT_LIMITS: &str = "/hulse/tenant-limits";

const VERSION: u32 = 1;

/// The value of a tenant's node. This is a stored format.
#[derive(Serialize, Deserialize)]
struct StoredLimits {
    version: u32,
    /// The limits by the name of their resource. Those of a later release are kept, and have no effect.
    #[serde(default)]
    limits: BTreeMap<String, u64>,
}

impl StoredLimits {
    fn known(&self) -> TenantLimits {
        let resource = |name: &str| serde_json::from_value(name.into()).ok();
        self.limits.iter().filter_map(|(name, limit)| Some((resource(name)?, *limit))).collect()
    }
}

fn path(tenant: &str) -> String {
    format!("{TENANT_LIMITS}/{tenant}")
}

impl Tenancy {
    /// Lists the tenants that have limits.
    pub async fn limited_tenants(&self) -> Result<Vec<String>, BrokerError> {
        self.children(TENANT_LIMITS).await
    }

    /// Reads a tenant's limits from the store. They are empty if it has none.
    pub async fn tenant_limits(&self, tenant: &str) -> Result<TenantLimits, BrokerError> {
        Ok(self.stored_limits(tenant).await?.map(|(stored, _)| stored.known()).unwrap_or_default())
    }

    /// Sets the given limits, removes those that are `None`, and keeps the others. Fails with `NotFound` if the tenant does
    /// not exist.
    pub async fn change_tenant_limits(
        &self,
        tenant: &str,
        changes: &BTreeMap<LimitedResource, Option<u64>>,
    ) -> Result<(), BrokerError> {
        check_name("tenant", tenant)?;
        self.tenant(tenant).await?.ok_or_else(|| not_found("tenant", tenant))?;
        let path = path(tenant);
        loop {
            let (mut stored, expected) = match self.stored_limits(tenant).await? {
                Some((stored, revision)) => (stored, Expected::Revision(revision)),
                None => (StoredLimits { version: VERSION, limits: BTreeMap::new() }, Expected::Absent),
            };
            for (resource, limit) in changes {
                match limit {
                    Some(limit) => stored.limits.insert(resource.name().to_owned(), *limit),
                    None => stored.limits.remove(resource.name()),
                };
            }
            match self.store.put(&path, encode(&stored), expected).await {
                Ok(_) => break,
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(metadata_error(&path, error)),
            }
        }
        // A deletion removes the tenant and then its limits, so one of the two sees what the other has done.
        if self.tenant(tenant).await?.is_none() {
            self.remove_limits_of_deleted(tenant).await?;
            return Err(not_found("tenant", tenant));
        }
        Ok(())
    }

    /// Removes all limits of a tenant, also those that cannot be read. Idempotent.
    pub async fn remove_tenant_limits(&self, tenant: &str) -> Result<(), BrokerError> {
        self.remove_limits(&self.guard(), tenant).await
    }

    /// Like [`Self::remove_tenant_limits`], unless a tenant of this name exists.
    pub(crate) async fn remove_limits_of_deleted(&self, tenant: &str) -> Result<(), BrokerError> {
        let guard = self.guard().while_absent(crate::tenant_path(tenant));
        crate::unless_superseded(self.remove_limits(&guard, tenant).await)
    }

    async fn remove_limits(&self, guard: &Guard, tenant: &str) -> Result<(), BrokerError> {
        let path = path(tenant);
        match guard.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    async fn stored_limits(&self, tenant: &str) -> Result<Option<(StoredLimits, Revision)>, BrokerError> {
        match self.read::<StoredLimits>(&path(tenant)).await? {
            Some((StoredLimits { version, .. }, _)) if version != VERSION => {
                let message = format!("the limits of tenant `{tenant}` have format {version}: upgrade this broker");
                Err(BrokerError::new(BrokerErrorKind::Metadata, message))
            }
            found => Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use metadata::{MemoryStore, MetadataStore};

    use super::*;
    use crate::TenancyLimits;

    const GOLDEN: &str = include_str!("../tests/golden/tenant-limits-1/shop.json");

    #[tokio::test]
    async fn format_1_is_read_and_written_and_a_later_one_is_refused() {
        let store = Arc::new(MemoryStore::new());
        let limits =
            TenancyLimits { default_bundles: 4, max_tenants: None, max_namespaces_per_tenant: None, threads: 1 };
        let tenancy = Tenancy::new(store.clone(), "a".to_owned(), limits);
        let put = async |path: &str, text: &str| {
            store.put(path, Bytes::copy_from_slice(text.as_bytes()), Expected::Any).await.unwrap();
        };
        let stored = async || store.get(&path("shop")).await.unwrap().unwrap().value;
        put("/admin/policies/shop", r#"{"allowedClusters":["a"]}"#).await;

        put(&path("shop"), GOLDEN).await;
        let read = tenancy.tenant_limits("shop").await.unwrap();
        assert_eq!(Vec::from_iter(read.values().copied()), [10_737_418_240, 200, 1_048_576, 400, 2_097_152, 50, 100]);
        tenancy.remove_tenant_limits("shop").await.unwrap();
        let all = read.into_iter().map(|(resource, limit)| (resource, Some(limit))).collect();
        tenancy.change_tenant_limits("shop", &all).await.unwrap();
        assert_eq!(stored().await, GOLDEN.trim_end());

        put(&path("shop"), r#"{"version":1,"limits":{"later":1,"topics":2}}"#).await;
        tenancy.change_tenant_limits("shop", &[(LimitedResource::Topics, None)].into()).await.unwrap();
        assert_eq!(stored().await, r#"{"version":1,"limits":{"later":1}}"#);
        put(&path("shop"), r#"{"version":2}"#).await;
        assert!(tenancy.tenant_limits("shop").await.is_err());
        assert!(tenancy.change_tenant_limits("shop", &all).await.is_err());
    }
}
