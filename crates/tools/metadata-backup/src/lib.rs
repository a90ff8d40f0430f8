//! Backups of a metadata store, and their restoration against what bookies and tiered storage hold by then.
//!
//! A restore has four steps. [`Objects`] and [`Survey`] read what is stored, [`Plan`] decides without I/O, and
//! [`restore`] writes. Ledgers that the [`Backup`] does not know are traced by their [labels](bookkeeper_proto::label).
//! A store that was restored from a snapshot takes the same steps in place, as a [`Reconciliation`].
//!
//! The crate knows no command line and no configuration keys. Table tests are beside the code, and whole clusters are
//! restored in `tests/e2e/clusters/test_metadata_restore.py`.
//!
//! # Invariants
//!
//! - A restore writes nothing, to the store or to a bookie, before [`restore`] is called, nor while a bookie serves a
//!   cluster.
//! - A restored cluster is a [copy](copy_status), and accepts no process of a bookie that has started with the former store.
//! - A ledger counts as gone only if all its bookies have answered.
//! - The plan names every store that is known and was not searched.
//! - A ledger that cannot be traced gets metadata too, so that garbage collection leaves it alone.
//! - No bookie accepts the store before all of it is written, and no ledger id is issued again.
//!
//! To change what a restore recovers, or the counters that it advances, start in `plan` and `restoring`.

mod backup;
mod collected;
mod ensembles;
#[doc(hidden)]
pub mod fuzz;
mod holding;
mod moving;
mod objects;
mod plan;
mod reconciling;
mod restoring;
mod survey;

use bookkeeper_proto::{BookieError, BookieId};
use futures_util::{StreamExt, stream};

pub use self::backup::Backup;
pub use self::holding::{hold_namespace, namespace_to_hold};
pub use self::moving::{MOVING, is_being_filled, move_into, rename_bookie};
pub use self::objects::Objects;
pub use self::plan::{Plan, PlanOptions};
pub use self::reconciling::Reconciliation;
pub use self::restoring::{check_target, restore};
pub use self::survey::{Inventory, Survey, SurveyOptions};

/// Is told the name of a step, and how many of how many items are done.
pub type Progress<'a> = &'a dyn Fn(&str, usize, usize);

/// Why a backup or a restore failed. It can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the file is not a metadata backup")]
    NoBackup,
    #[error("the backup has format version {0}, which needs a newer Hulse")]
    Version(u32),
    #[error("the backup is truncated or corrupt: use another one")]
    Corrupt,
    #[error("cannot decode the node `{0}` of the backup")]
    Node(String),
    #[error("the store holds no cluster: check its address")]
    NoCluster,
    #[error(
        "the store has only one of `/ledgers` and `/managed-ledgers`: a cluster whose BookKeeper has a store of its own needs the snapshots of ZooKeeper or etcd"
    )]
    SeparateBookKeeper,
    #[error("the store is not empty, it has `/{0}`: restore into a new store, or into a new chroot of ZooKeeper")]
    NotEmpty(String),
    #[error(
        "cannot list what bookie {bookie} holds. Start it with `hulse bookie --without-metadata`; if it is lost or a Java bookie, add --without-bookie {bookie}"
    )]
    Bookie { bookie: BookieId, source: BookieError },
    #[error(
        "bookie {0} still serves a cluster, whose ledgers a restore would fence; nothing was changed. To replace that cluster's store, stop its brokers and restart every bookie with --without-metadata. To test the backup, leave out --yes"
    )]
    InService(BookieId),
    #[error("cannot ask bookie {bookie} whether it still serves a cluster")]
    Greeting { bookie: BookieId, source: std::io::Error },
    #[error("another process is reconciling the store with the bookies")]
    Reconciling,
    #[error("the address of bookie {0} is unknown: add --bookie {0}=HOST:PORT, or --without-bookie {0}")]
    NoAddress(BookieId),
    #[error("bookie {0} has changed since the plan was made: stop all brokers, and repeat the restore")]
    StillWritten(BookieId),
    #[error("the namespace {0} must be created, and the backup has several clusters: add --set clusterName=NAME")]
    NoClusterName(String),
    #[error(
        "cannot search tiered storage. Name the brokers' configuration with --conf, or add --without-tiered-storage"
    )]
    Objects(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Metadata(#[from] metadata::MetadataError),
    #[error(transparent)]
    Ledger(#[from] Box<ledger::LedgerError>),
    #[error(transparent)]
    List(#[from] Box<managed_ledger::OpenError>),
}

/// Does `work` for several items at a time, and returns the results in order.
async fn for_each<I, T>(
    (progress, step): (Progress<'_>, &str),
    items: impl IntoIterator<Item = I, IntoIter: ExactSizeIterator>,
    work: impl AsyncFn(I) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    const CONCURRENCY: usize = 32;
    let (items, work) = (items.into_iter(), &work);
    let (total, mut done) = (items.len(), Vec::new());
    let mut results = stream::iter(items).map(|item| async move { work(item).await }).buffered(CONCURRENCY);
    while let Some(result) = results.next().await {
        done.push(result?);
        progress(step, done.len(), total);
    }
    Ok(done)
}
