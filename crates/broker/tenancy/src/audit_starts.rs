//! The time from which the audit records with a tenant's name are its own, and not those of an earlier tenant.
//!
//! The node `/hulse/audit-starts-1/<tenant>` has Unix milliseconds in decimal. Another format gets another root. A tenant
//! without one is older than all records that name a tenant.

use broker_types::{BrokerError, BrokerErrorKind};
use metadata::{Expected, MetadataStore as _};

use crate::namespaces::{check_name, tenant_path};
use crate::{Tenancy, metadata_error, unless_superseded};

impl Tenancy {
    pub async fn audit_start_ms(&self, tenant: &str) -> Result<u64, BrokerError> {
        check_name("tenant", tenant)?;
        let path = path(tenant);
        let Some(node) = self.store.get(&path).await.map_err(|error| metadata_error(&path, error))? else {
            return Ok(0);
        };
        let start_ms = str::from_utf8(&node.value).ok().and_then(|text| text.parse().ok());
        start_ms.ok_or_else(|| BrokerError::new(BrokerErrorKind::Metadata, format!("cannot parse `{path}`")))
    }

    /// Call it before the tenant is created. It does nothing if that exists.
    pub async fn start_audit(&self, tenant: &str) -> Result<(), BrokerError> {
        check_name("tenant", tenant)?;
        let path = path(tenant);
        let now = runtime::clock::unix_ms().to_string();
        let written = self.guard().while_absent(tenant_path(tenant)).put(&path, now.into(), Expected::Any).await;
        unless_superseded(written.map(drop).map_err(|error| metadata_error(&path, error)))
    }

    /// Call it after the tenant's node has been deleted, or a deletion that fails would show the tenant older records.
    pub(crate) async fn remove_audit_start(&self, tenant: &str) -> Result<(), BrokerError> {
        let path = path(tenant);
        let deleted = self.guard().while_absent(tenant_path(tenant)).delete_recursive(&path).await;
        unless_superseded(deleted.map_err(|error| metadata_error(&path, error)))
    }
}

fn path(tenant: &str) -> String {
    format!("/hulse/audit-starts-1/{tenant}")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use metadata::MemoryStore;

    use super::*;
    use crate::TenancyLimits;

    #[tokio::test]
    async fn the_golden_start_stays_while_its_tenant_exists() {
        let store = Arc::new(MemoryStore::new());
        let limits =
            TenancyLimits { default_bundles: 4, max_tenants: None, max_namespaces_per_tenant: None, threads: 1 };
        let tenancy = Tenancy::new(store.clone(), "c".to_owned(), limits);
        for (path, value) in [("/hulse/audit-starts-1/shop", "1800000000000"), ("/admin/policies/shop", "{}")] {
            store.put(path, value.into(), Expected::Any).await.unwrap();
        }
        tenancy.start_audit("shop").await.unwrap();
        tenancy.remove_audit_start("shop").await.unwrap();
        assert_eq!(tenancy.audit_start_ms("shop").await.unwrap(), 1_800_000_000_000);
        tenancy.delete_tenant(&tenancy.guard(), "shop").await.unwrap();
        assert_eq!(tenancy.audit_start_ms("shop").await.unwrap(), 0);
    }
}
