//! Limits the jobs that run at once, so that a tenant whose jobs hang leaves a permit for the others.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore with one permit more than a single tenant may hold. Waiting jobs are served in order.
///
/// **Invariant:** a job that waits for its tenant's limit has neither a shared permit nor a place in their queue.
#[derive(Debug)]
pub struct TenantPermits {
    per_tenant: usize,
    shared: Arc<Semaphore>,
    /// The limit of each tenant. It lives as long as a job of that tenant runs or waits.
    tenants: Mutex<HashMap<Box<str>, Weak<Semaphore>>>,
}

/// Lets one job run until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct TenantPermit {
    _shared: OwnedSemaphorePermit,
    _of_tenant: OwnedSemaphorePermit,
}

impl TenantPermits {
    /// Creates `per_tenant + 1` permits.
    pub fn new(per_tenant: usize) -> Self {
        Self { per_tenant, shared: Arc::new(Semaphore::new(per_tenant + 1)), tenants: Mutex::default() }
    }

    /// Waits for a permit. Dropping the future loses only its place in the queue.
    pub async fn acquire(&self, tenant: &str) -> TenantPermit {
        let of_tenant = self.limit_of(tenant).acquire_owned().await.expect("the semaphore is never closed");
        let shared = self.shared.clone().acquire_owned().await.expect("the semaphore is never closed");
        TenantPermit { _shared: shared, _of_tenant: of_tenant }
    }

    fn limit_of(&self, tenant: &str) -> Arc<Semaphore> {
        let mut tenants = self.tenants.lock();
        if let Some(limit) = tenants.get(tenant).and_then(Weak::upgrade) {
            return limit;
        }
        tenants.retain(|_, limit| limit.strong_count() > 0);
        let limit = Arc::new(Semaphore::new(self.per_tenant));
        tenants.insert(tenant.into(), Arc::downgrade(&limit));
        limit
    }
}
