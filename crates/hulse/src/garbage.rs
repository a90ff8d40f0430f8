//! Garbage collection for `hulse standalone`: deletes ledgers whose metadata is gone but whose entries are still in the
//! log, as after a crash between the two deletions.

use std::sync::Arc;

use async_trait::async_trait;
use bookie::Storage;
use bookie_server::cluster::Cluster;
use bookie_server::garbage::{Collector, GarbageConfig, GarbageError, LocalLedgers};
use bookkeeper_proto::{BookieError, LedgerId};
use ledger::BookieAccess;
use metadata::MetadataStore;
use tokio::sync::oneshot;
use tracing::warn;

/// The ledgers of the bookie in this process. They are deleted through the same path as the broker uses.
struct Local {
    bookie: Arc<Storage>,
    access: Arc<dyn BookieAccess>,
}

#[async_trait]
impl LocalLedgers for Local {
    fn ledgers(&self) -> Vec<LedgerId> {
        self.bookie.ledgers()
    }

    fn kept_fences(&self) -> Vec<LedgerId> {
        self.bookie.kept_fences()
    }

    async fn delete(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.access.forget(ledger).await
    }

    async fn delete_copy(&self, ledger: LedgerId) -> Result<(), BookieError> {
        self.bookie.delete_copy(ledger).await
    }
}

/// A background task that runs once after startup and deletes the entries of ledgers that are proven to be deleted. One
/// pass is enough: no other process writes to this metadata store, so its listing is never stale.
pub(crate) struct StartupCollection {
    stop: oneshot::Sender<()>,
    ended: runtime::Task<()>,
}

impl StartupCollection {
    /// Starts the task on the blocking pool, because the store is read on the calling thread and the main thread must
    /// accept clients.
    pub(crate) fn begin(
        bookie: Arc<Storage>,
        access: Arc<dyn BookieAccess>,
        metadata: Arc<dyn MetadataStore>,
        instance_id: String,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let ended = runtime::blocking_future("garbage collection at startup", async move {
            // The next start collects what is left.
            runtime::select! {
                () = collect(bookie, access, metadata, instance_id) => {}
                _ = stopped => {}
            }
        });
        Self { stop, ended }
    }

    pub(crate) async fn stop(self) {
        drop(self.stop);
        // A panic has already been reported by the thread that panicked.
        let _ = self.ended.await;
    }
}

async fn collect(
    bookie: Arc<Storage>,
    access: Arc<dyn BookieAccess>,
    metadata: Arc<dyn MetadataStore>,
    instance_id: String,
) {
    let config = GarbageConfig { passes: 1, max_share: 1.0, always_allowed: 0, reads_per_second: u32::MAX };
    let cluster = Cluster { root: Default::default(), instance_id: Some(instance_id) };
    let mut collector =
        Collector::new(metadata, cluster, super::standalone::BOOKIE.into(), Arc::new(Local { bookie, access }), config);
    match collector.pass().await {
        // `Empty` occurs, for example, after a start in which the metadata was discarded together with the log.
        Ok(_) | Err(GarbageError::Empty) => {}
        Err(error) => {
            warn!(
                error = cli_common::chain(&error),
                "cannot garbage-collect the ledgers that were deleted before the last shutdown"
            )
        }
    }
}
