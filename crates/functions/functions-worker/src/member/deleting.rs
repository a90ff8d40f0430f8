//! Deletes a function or connector, and all those of a deleted namespace.

use std::sync::Arc;
use std::time::Duration;

use broker::api::Deletion;
use function_model::FunctionName;
use function_runtime::Needs;
use futures_util::{StreamExt as _, stream};
use runtime::{BackgroundJob, changes_of};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::Member;
use crate::RETRY_DELAY;
use crate::api::topics;
use crate::logs::{Change, Function};
use crate::refusal::Refusal;

/// How long a request waits for the leader to deal with the functions of an earlier namespace or user.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

impl Member {
    /// Deletes a function with its uploaded code, its state and its subscriptions. Returns the sentences in which a
    /// native connector names what it leaves behind.
    pub(crate) async fn delete(&self, function: &Function) -> Result<Vec<String>, Refusal> {
        self.commit(&Change { is_deletion: true, ..function.next_version(|_| {}) }).await?;
        let (name, mut peers) = (&function.name, self.peers.subscribe());
        let ended =
            peers.wait_for(|peers| peers.values().all(|peer| peer.claims.iter().all(|claim| claim.function != *name)));
        // The claims of a dead worker last until its lease ends. The function is deleted either way.
        let _ = timeout(Duration::from_secs(20), ended).await.is_ok();
        self.worker.delete_upload(name, &function.package().package_path).await;
        // The state and the subscriptions are found by name, so a function that has been created meanwhile has them now.
        let has_successor = || self.logs.tables.borrow().functions.contains_key(name);
        if has_successor() || self.logs.catch_up().await.is_ok() && has_successor() {
            return Ok(Vec::new());
        }
        let cleared =
            self.worker.state.of(name.tenant(), name.namespace(), name.name()).clear().await.map_err(Refusal::failed);
        if let Err(refusal) = topics::unsubscribe(self, &function.details).await.and(cleared) {
            warn!(function = %name, reason = refusal.reason, "a deleted function has left a subscription or its state behind");
        }
        // A connector can also be deleted when `hulse-io` is gone.
        let leftovers = Needs::of(&function.details).await.unwrap_or_default().leftovers;
        for notice in &leftovers {
            info!(function = %name, notice, "a deleted connector has left something behind");
        }
        Ok(leftovers)
    }

    /// Returns when the tables have no function of a deleted namespace whose name is that of this function's.
    pub(crate) async fn await_deletion(&self, name: &FunctionName) -> Result<(), Refusal> {
        let (namespace, deadline) = (namespace_of(name), Instant::now() + PATIENCE);
        while self.deleted_namespaces().await?.iter().any(|deletion| deletion.namespace.as_str() == namespace) {
            if Instant::now() > deadline {
                let reason =
                    format!("The functions of the deleted namespace {namespace} are being removed. Please retry again");
                return Err(Refusal::unavailable(reason));
            }
            sleep(RETRY_DELAY / 10).await;
        }
        self.logs.catch_up().await
    }

    /// Deletes the functions of deleted namespaces whenever this worker leads.
    pub(super) async fn follow_deletions(self: Arc<Self>) {
        let notices = self.deletions.lock().await.watch().into_stream().map(drop);
        let causes = stream::select(notices, changes_of(self.leader.subscribe()));
        let delete = || async {
            if self.is_leader() { self.delete_namespaces().await.map_err(|refusal| refusal.reason) } else { Ok(()) }
        };
        BackgroundJob::new("delete the functions of a deleted namespace").run(causes, delete).await;
    }

    async fn delete_namespaces(&self) -> Result<(), Refusal> {
        while !self.deleted_namespaces().await?.is_empty() {
            self.logs.catch_up().await?;
            // The functions are listed first: once another leader has confirmed a deletion, there may be new ones.
            let mut functions = Vec::from_iter(self.logs.tables.borrow().functions.values().cloned());
            let Some(deletion) = self.deleted_namespaces().await?.pop() else { break };
            let namespace = &deletion.namespace;
            functions.retain(|function| namespace_of(&function.name) == namespace.as_str());
            for function in functions {
                info!(function = %function.name, "deleting a function or connector whose namespace was deleted");
                self.delete(&function).await?;
            }
            if namespace.cluster().is_none() {
                let cleared = self.worker.state.clear_namespace(namespace.tenant(), namespace.local_name()).await;
                cleared.map_err(Refusal::failed)?;
            }
            self.deletions.lock().await.confirm(&deletion).await.map_err(Refusal::failed)?;
        }
        Ok(())
    }

    async fn deleted_namespaces(&self) -> Result<Vec<Deletion>, Refusal> {
        let mut deletions = self.deletions.lock().await;
        deletions.refresh().await.map_err(Refusal::failed)?;
        Ok(deletions.pending().cloned().collect())
    }
}

fn namespace_of(name: &FunctionName) -> String {
    format!("{}/{}", name.tenant(), name.namespace())
}
