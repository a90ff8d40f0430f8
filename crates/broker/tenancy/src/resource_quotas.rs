//! Resource quotas: the load that operators expect of a bundle. A `bundle` of `None` addresses the default quota, which
//! applies to all bundles without their own.

use broker_types::{BrokerError, Bundle};
use metadata::Expected;
use policies::ResourceQuota;

use crate::Tenancy;
use crate::metadata_error;

pub(crate) const QUOTAS: &str = "/loadbalance/resource-quota";

fn path(bundle: Option<&Bundle>) -> String {
    bundle.map_or_else(|| format!("{QUOTAS}/default"), |bundle| format!("{QUOTAS}/{bundle}"))
}

impl Tenancy {
    /// Returns the effective quota: the bundle's own, else the stored default, else [`ResourceQuota::INITIAL`].
    pub async fn resource_quota(&self, bundle: Option<&Bundle>) -> Result<ResourceQuota, BrokerError> {
        let found = match self.read(&path(bundle)).await? {
            None if bundle.is_some() => self.read(&path(None)).await?,
            found => found,
        };
        Ok(found.map_or(ResourceQuota::INITIAL, |(quota, _)| quota))
    }

    /// Stores a quota, or removes it (if it exists) when `quota` is `None`.
    pub async fn set_resource_quota(
        &self,
        bundle: Option<&Bundle>,
        quota: Option<ResourceQuota>,
    ) -> Result<(), BrokerError> {
        let path = path(bundle);
        if let Some(quota) = quota {
            return self.write(&path, &quota, Expected::Any).await;
        }
        match self.store.delete(&path, Expected::Any).await {
            Err(error) if error.is_not_found() => Ok(()),
            deleted => deleted.map_err(|error| metadata_error(&path, error)),
        }
    }
}
