//! The HTTP admin API of a bookie, with the paths, responses and status codes of BookKeeper's HTTP server.
//!
//! Information about ledgers, other bookies and auto-recovery comes from the metadata store. Reading entries from other
//! bookies is delegated to [`Peers`], and re-replicating them to [`BookieRemoval`]. Endpoints that this version does
//! not implement return status 501.

mod access;
mod autorecovery;
mod bookie;
mod cluster;
mod ledgers;
mod metrics;
mod responses;
mod sanity;
mod summaries;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ::bookie::Storage;
use async_trait::async_trait;
pub use axum::Router;
use axum::extract::Query;
use axum::extract::{FromRef, Request};
use axum::http::Method;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::any;
use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgersRoot};
use bytes::Bytes;
use http_server::{AuditEvent, Limits, Listener, PeerInfo};
use metadata::MetadataStore;
use telemetry::log_filter;
use tokio::sync::watch;

pub use self::access::{Access, guarded};
use self::autorecovery::AutoRecoveryState;
pub use self::autorecovery::{BookieRemoval, RemovalRefused};
pub use self::metrics::{Family, Kind, Metric, Summary, metrics_source, write_families};
use crate::garbage::GarbageTask;
use crate::health::Health;
use crate::registration::Status;
use crate::wire::WireStats;

/// The state that a bookie's HTTP endpoints read and control.
#[derive(Clone)]
pub struct BookieHttpContext {
    pub bookie: BookieId,
    pub store: Arc<dyn MetadataStore>,
    pub root: LedgersRoot,
    pub storage: Arc<Storage>,
    pub health: Arc<Health>,
    pub garbage: Arc<GarbageTask>,
    /// The status of the bookie's registration in the metadata store.
    pub status: watch::Receiver<Status>,
    pub peers: Arc<dyn Peers>,
    pub removal: Arc<dyn BookieRemoval>,
    pub lifecycle: Arc<Lifecycle>,
    /// Every documented configuration key with its effective value.
    pub settings: Arc<[(&'static str, String)]>,
    /// The bookie's data directories: its subdirectory of each directory in its cookie.
    pub folders: Arc<[PathBuf]>,
    /// The statistics of the BookKeeper protocol listener.
    pub wire: Arc<WireStats>,
    /// Supplies additional metrics, such as those of the process.
    pub more_metrics: Arc<dyn Fn() -> Vec<Family> + Send + Sync>,
}

/// The startup and shutdown state of the process.
#[derive(Debug, Default)]
pub struct Lifecycle {
    /// The bookie serves its port and is registered in the cluster.
    pub is_ready: AtomicBool,
    /// The brokers that were asked to connect to this bookie have not done so yet.
    pub is_unreached: AtomicBool,
    /// Shutdown has been requested.
    pub is_stopping: AtomicBool,
}

/// Access to other bookies through a ledger client.
#[async_trait]
pub trait Peers: Send + Sync {
    /// Reads the payloads of the entries from `first` to `last` in order, or up to the LAC if `last` is `None`.
    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: Option<EntryId>,
    ) -> Result<Vec<(EntryId, Bytes)>, PeerError>;

    /// The disk space of a bookie.
    async fn space(&self, bookie: &BookieId) -> Result<Space, PeerError>;
}

/// Why [`Peers`] has no answer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("no ledger {ledger}")]
    NoLedger { ledger: LedgerId },
    #[error("entries can only be shown for clusters whose ledgers root is /ledgers; this cluster uses {root}")]
    OtherRoot { root: LedgersRoot },
    #[error("the bookie did not report its disk space")]
    SpaceUnknown,
    /// The metadata store or the bookies cannot be reached or understood.
    #[error("{reason}")]
    Unavailable { reason: String },
}

/// Disk space in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    pub free: u64,
    pub total: u64,
}

/// The state behind the HTTP endpoints of a process that runs only auto-recovery.
#[derive(Clone)]
pub struct AutoRecoveryHttpContext {
    pub store: Arc<dyn MetadataStore>,
    pub root: LedgersRoot,
    pub removal: Arc<dyn BookieRemoval>,
    /// Every documented configuration key with its effective value.
    pub settings: Arc<[(&'static str, String)]>,
    /// Supplies all metrics of the process.
    pub metrics: Arc<dyn Fn() -> Vec<Family> + Send + Sync>,
}

/// Serves HTTP requests on `listener` until `stop` resolves, then finishes the requests in progress.
pub async fn serve(listener: Listener, router: Router, stop: impl Future<Output = ()> + Send + 'static) {
    let router = router.layer(middleware::from_fn(audit));
    http_server::serve_router(vec![listener], Limits::default(), router, Box::pin(stop)).await;
}

/// Middleware that writes an audit log line for every request that is not a read.
async fn audit(request: Request, next: Next) -> Response {
    if AuditEvent::is_read_only(request.method()) {
        return next.run(request).await;
    }
    let from = request.extensions().get::<PeerInfo>().map(|remote| remote.address);
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let answer = next.run(request).await;
    let path = uri.path_and_query().map_or("", |path| path.as_str());
    AuditEvent { role: None, original: None, from, method: &method, path, status: answer.status() }.log();
    answer
}

/// The router state: the bookie's state, and the time window for the quantiles in `/metrics`.
#[derive(Clone)]
struct RouterState {
    context: BookieHttpContext,
    window: Arc<summaries::Window>,
}

impl FromRef<RouterState> for BookieHttpContext {
    fn from_ref(state: &RouterState) -> BookieHttpContext {
        state.context.clone()
    }
}

impl FromRef<RouterState> for AutoRecoveryState {
    fn from_ref(state: &RouterState) -> AutoRecoveryState {
        let BookieHttpContext { store, root, removal, .. } = &state.context;
        AutoRecoveryState { store: store.clone(), root: root.clone(), removal: removal.clone() }
    }
}

impl FromRef<AutoRecoveryHttpContext> for AutoRecoveryState {
    fn from_ref(context: &AutoRecoveryHttpContext) -> AutoRecoveryState {
        let AutoRecoveryHttpContext { store, root, removal, .. } = context;
        AutoRecoveryState { store: store.clone(), root: root.clone(), removal: removal.clone() }
    }
}

/// Builds the router with all endpoints of a bookie.
pub fn bookie_router(context: BookieHttpContext) -> Router {
    Router::new()
        .route("/heartbeat", any(async || "OK\n"))
        .route("/metrics", any(metrics::get_metrics))
        .route("/api/v1/config/server_config", any(bookie::config))
        .route("/api/v1/ledger/delete", any(ledgers::delete))
        .route("/api/v1/ledger/list", any(ledgers::list))
        .route("/api/v1/ledger/metadata", any(ledgers::metadata))
        .route("/api/v1/ledger/read", any(ledgers::read))
        .route("/api/v1/bookie/list_bookies", any(cluster::list_bookies))
        .route("/api/v1/bookie/list_bookie_info", any(cluster::list_bookie_info))
        .route("/api/v1/bookie/cluster_info", any(cluster::cluster_info))
        .route("/api/v1/bookie/last_log_mark", any(bookie::last_log_mark))
        .route("/api/v1/bookie/list_disk_file", any(bookie::list_disk_file))
        .route("/api/v1/bookie/expand_storage", any(bookie::expand_storage))
        .route("/api/v1/bookie/gc", any(bookie::gc))
        .route("/api/v1/bookie/gc_details", any(bookie::gc_details))
        .route("/api/v1/bookie/gc/suspend_compaction", any(bookie::suspend_compaction))
        .route("/api/v1/bookie/gc/resume_compaction", any(bookie::resume_compaction))
        .route("/api/v1/bookie/state", any(bookie::state))
        .route("/api/v1/bookie/state/readonly", any(bookie::read_only))
        .route("/api/v1/bookie/is_ready", any(bookie::is_ready))
        .route("/api/v1/bookie/info", any(bookie::info))
        .route("/api/v1/bookie/sanity", any(sanity::get_sanity))
        .route("/api/v1/bookie/entry_location_compact", any(bookie::entry_location_compact))
        .merge(shared_routes())
        .with_state(RouterState { context, window: Arc::default() })
}

/// Builds a router with `/metrics`, like BookKeeper's separate metrics port, and the probes.
pub fn bookie_metrics(context: BookieHttpContext) -> Router {
    Router::new()
        .route("/heartbeat", any(async || "OK\n"))
        .route("/api/v1/bookie/is_ready", any(bookie::is_ready))
        .route("/metrics", any(metrics::get_metrics))
        .with_state(RouterState { context, window: Arc::default() })
}

/// Builds the router with all endpoints of a process that runs only auto-recovery.
pub fn auto_recovery_router(context: AutoRecoveryHttpContext) -> Router {
    Router::new()
        .route("/heartbeat", any(async || "OK\n"))
        .route("/metrics", any(metrics::get_auto_recovery_metrics))
        .route("/api/v1/config/server_config", any(autorecovery::config))
        .merge(shared_routes())
        .with_state(context)
}

/// Builds a router with only `/metrics` and the probe for a process that runs only auto-recovery.
pub fn auto_recovery_metrics(context: AutoRecoveryHttpContext) -> Router {
    Router::new()
        .route("/heartbeat", any(async || "OK\n"))
        .route("/metrics", any(metrics::get_auto_recovery_metrics))
        .with_state(context)
}

/// Reads or changes the log levels of this process. BookKeeper has no such endpoint.
async fn answer_log_filter(method: Method, Query(parameters): Query<log_filter::Parameters>) -> Response {
    log_filter::answer(method.as_str(), &parameters)
        .map_or_else(|error| responses::bad_request(error.to_string()), |state| responses::json(&state))
}

/// Returns the routes that a bookie shares with a process that runs only auto-recovery.
fn shared_routes<S: Clone + Send + Sync + 'static>() -> Router<S>
where
    AutoRecoveryState: FromRef<S>,
{
    Router::new()
        .route("/api/v1/config/log_filter", any(answer_log_filter))
        .route("/api/v1/autorecovery/status", any(autorecovery::status))
        .route("/api/v1/autorecovery/list_under_replicated_ledger", any(autorecovery::list_under_replicated))
        .route("/api/v1/autorecovery/who_is_auditor", any(autorecovery::who_is_auditor))
        .route("/api/v1/autorecovery/lost_bookie_recovery_delay", any(autorecovery::lost_bookie_recovery_delay))
        .route("/api/v1/autorecovery/trigger_audit", any(autorecovery::trigger_audit))
        .route("/api/v1/autorecovery/bookie", any(autorecovery::recover))
        .route("/api/v1/autorecovery/decommission", any(autorecovery::decommission))
}
