//! Deletes the users of the tenants that other clusters have deleted.
//!
//! Clusters that share a configuration store share their tenants, but each has its own users. So the cluster that
//! deletes a tenant leaves a notice for each of the others.
//!
//! Invariant: a tenant gets no user while its notice is pending. So the users that it has then are the deleted tenant's.

use std::time::Duration;

use authentication::{Authenticator, UserError};
use broker::api::{DeletedTenant, Deletions};
use runtime::{BackgroundJob, TaskKind};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::{Users, unavailable};
use crate::Network;

const JOB: &str = "delete the users of a deleted tenant";

/// For how long a new user waits for the end of an earlier tenant, and how often it looks.
const PATIENCE: Duration = Duration::from_secs(10);
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Carries out the notices of this cluster until the broker stops. All its brokers do that.
pub fn follow_deleted_tenants(network: &Network, authenticator: Authenticator) {
    let owned = network.clone();
    network.broker().spawn(TaskKind::Job(JOB), move || async move {
        let Some(store) = authenticator.user_store() else { return };
        let users = Users { network: &owned, store, authenticator: Some(&authenticator) };
        let mut job = BackgroundJob::new(JOB);
        let notices = job.retry(|| owned.broker().roles().follow_deleted_tenants()).await;
        let causes = notices.watch().into_stream();
        let notices = Mutex::new(notices);
        job.run(causes, || async { users.end_deleted_tenants(&mut *notices.lock().await).await }).await;
    });
}

impl Users<'_> {
    pub(super) async fn await_earlier_tenant(self, tenant: &str) -> Result<(), UserError> {
        let deadline = Instant::now() + PATIENCE;
        while self.network.broker().roles().is_tenant_ending(tenant).await.map_err(unavailable)? {
            if Instant::now() >= deadline {
                let why = "the users of an earlier tenant of this name are still being deleted: repeat the request";
                return Err(UserError::Unavailable(why.to_owned()));
            }
            sleep(LOOK_INTERVAL).await;
        }
        Ok(())
    }

    async fn end_deleted_tenants(self, notices: &mut Deletions<DeletedTenant>) -> Result<(), UserError> {
        notices.refresh().await.map_err(unavailable)?;
        for tenant in Vec::from_iter(notices.pending().cloned()) {
            match self.delete_here(&tenant.name, &notices.guard_of(&tenant)).await {
                Ok(()) => notices.confirm(&tenant).await.map_err(unavailable)?,
                // Another broker has confirmed the notice, or a newer one has replaced it.
                Err(UserError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
