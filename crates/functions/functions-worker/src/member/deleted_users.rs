//! Stops the functions and connectors of deleted users.

use std::sync::Arc;

use authorization::Caller;
use broker::api::DeletedUser;
use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use runtime::BackgroundJob;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::Member;
use super::deleting::PATIENCE;
use crate::refusal::Refusal;
use crate::{RETRY_DELAY, creator};

impl Member {
    /// Returns when no function is left of an earlier user with the caller's name. A new one could be taken for such.
    pub(crate) async fn await_earlier_user(&self, caller: &Caller) -> Result<(), Refusal> {
        let Some(role) = creator::client_of(caller) else { return Ok(()) };
        let deadline = Instant::now() + PATIENCE;
        while self.pending_users().await?.iter().any(|user| user.name == role) {
            if Instant::now() > deadline {
                let reason = format!("The functions of the deleted user {role} are being stopped. Please retry again");
                return Err(Refusal::unavailable(reason));
            }
            sleep(RETRY_DELAY / 10).await;
        }
        Ok(())
    }

    /// Takes their creator from the functions of deleted users whenever this worker leads.
    pub(super) async fn follow_deleted_users(self: Arc<Self>) {
        let notices = self.deleted_users.lock().await.watch().into_stream().map(drop);
        let elections = runtime::changes_of(self.leader.subscribe());
        let work = || self.stop_functions_of_users().map_err(|refusal| refusal.reason);
        BackgroundJob::new("stop the functions of a deleted user").run(stream::select(notices, elections), work).await;
    }

    async fn stop_functions_of_users(&self) -> Result<(), Refusal> {
        while self.is_leader() && !self.pending_users().await?.is_empty() {
            self.logs.catch_up().await?;
            // The functions are listed first: once another leader has confirmed a deletion, there may be new ones.
            let functions = Vec::from_iter(self.logs.tables.borrow().functions.values().cloned());
            let functions = Vec::from_iter(functions.into_iter().map(|function| (function.creator(), function)));
            for user in self.pending_users().await? {
                for (creator, function) in &functions {
                    if creator.as_ref() == Some(&user.name) {
                        info!(function = %function.name, "stopping a function or connector whose user was deleted");
                        let spec = creator::of_deleted_user(&user.name);
                        self.commit(&function.next_version(|stored| stored.function_auth_spec = spec)).await?;
                    }
                }
                self.deleted_users.lock().await.confirm(&user).await.map_err(Refusal::failed)?;
            }
        }
        Ok(())
    }

    async fn pending_users(&self) -> Result<Vec<DeletedUser>, Refusal> {
        let mut deletions = self.deleted_users.lock().await;
        deletions.catch_up().await.map_err(Refusal::failed)?;
        Ok(deletions.pending().cloned().collect())
    }
}
