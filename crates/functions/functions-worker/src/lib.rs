//! The functions worker: its REST API, metadata and assignments. Sources and sinks are stored and run as
//! functions are, so "function" means any of the three wherever the code does not ask for the kind.
//!
//! The worker reaches the brokers as any client does, so it is the same in `standalone`, in a broker and in a process
//! of its own. It must not depend on how an instance runs, which is the subject of `function-runtime`.
//!
//! Read [`Worker`] and `member` first. The tests are in `tests/e2e/functions/test_functions.py` and
//! `test_connector_api.py`.
//!
//! | To change | Start in |
//! |---|---|
//! | an endpoint or its right | `routes`, then `api` |
//! | what is stored in the metadata and assignments topics | `logs` |
//! | who leads, and what the leader writes | `leader` |
//! | when an instance starts and stops | `leases`, `instances` |
//! | where a pattern starts on a new topic | `patterns` |
//! | where code may come from | `packages` |
//! | what callers and instances may do | `rights`, `credentials`, `creator` |
//! | what the deletion of a namespace or a user does | `member::deleting`, `member::deleted_users` |
//! | how a source or sink is checked, and which runtime it gets | `api::connectors` |
//!
//! # Invariants
//!
//! - A worker that has not joined has no task, timer, connection or topic.
//! - A function has no right that the caller who last changed it lacks.
//! - The code of a function never runs in the worker's process.

mod api;
mod checks;
mod creator;
mod credentials;
mod dead_letters;
mod http;
mod instances;
mod leader;
mod leases;
mod logs;
mod member;
mod output_limit;
mod packages;
mod patterns;
mod refusal;
mod rights;
mod routes;
mod subscriptions;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ::patterns::Pattern;
use broker::api::Packages;
use client::{ClientOptions, ServiceUrl};
use function_model::WorkerInfo;
use function_runtime::{BrokerAccess, StateStore, Supervisor};
use metadata::MetadataStore;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::{BackgroundJob, TaskKind, clock};
use tenant_budget::Pool;
use tokio::sync::OnceCell;

use crate::member::Member;
use crate::refusal::Refusal;

pub use crate::credentials::key_source;
pub use crate::packages::MAX_PACKAGE_BYTES;
pub use crate::rights::Rights;
pub use crate::routes::UPLOAD_LIMITS;

/// The pause before a failed background step is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a worker is told by the process that it runs in.
pub struct Settings {
    /// This worker, and where the others reach it.
    pub own: WorkerInfo,
    /// Whether workers reach each other over HTTPS.
    pub uses_https: bool,
    /// Returns the lines with which `/metrics` begins if the worker has a process of its own.
    pub process_metrics: fn() -> String,
    pub service_url: ServiceUrl,
    pub web_service_url: String,
    /// The worker's own access to brokers. Without credentials in it, an internal token is used where one is needed.
    pub client: ClientOptions,
    /// The access of instances to brokers, without credentials.
    pub instance_access: BrokerAccess,
    pub is_authentication_enabled: bool,
    pub rights: Rights,
    /// Whether requests that a proxy has forwarded are refused, because only the loopback address guards the worker.
    pub refuses_proxies: bool,
    /// The namespace of the three topics below.
    pub namespace: NamespaceName,
    pub metadata_topic: TopicName,
    pub assignments_topic: TopicName,
    pub coordination_topic: TopicName,
    /// Whether the metadata topic is written in its compacted form. Both forms are always read.
    pub compacts_metadata: bool,
    /// The brokers' metadata store. It holds the leases, the state of functions and the key of internal tokens.
    pub store: Arc<dyn MetadataStore>,
    /// A copy runs no instance, because any of them may change something outside it.
    pub copy_status: copy_status::CopyStatus,
    /// `None` if there cannot be another worker.
    pub lease: Option<Duration>,
    /// `None` if packages are reached through the brokers' REST API.
    pub packages: Option<Packages>,
    /// The directory of built-in functions, and the only one that `file://` URLs may name by default.
    pub functions_directory: PathBuf,
    /// The other URLs from which packages may be read.
    pub allowed_urls: Vec<Pattern>,
    /// The same two for sources and sinks.
    pub connectors_directory: PathBuf,
    pub allowed_connector_urls: Vec<Pattern>,
    pub state_bytes: u64,
    pub runtime: function_runtime::Settings,
}

/// A functions worker. Mount it as an [`admin::Extension`].
pub struct Worker {
    settings: Settings,
    supervisor: Supervisor,
    state: StateStore,
    key: OnceCell<authentication::InternalKey>,
    member: OnceCell<Arc<Member>>,
    /// Bounds the packages that are downloaded or examined at once.
    package_permits: Pool,
    /// Bounds the packages that are being sent to callers. A slow caller must not hold up the start of instances.
    download_permits: Pool,
    /// The task that keeps trying to join, if [`Worker::start`] was called.
    joining: parking_lot::Mutex<Option<tokio::task::JoinHandle<()>>>,
}

impl Worker {
    /// Creates a worker that joins the others when the first function is created.
    pub fn new(settings: Settings) -> Arc<Self> {
        let state = StateStore::new(settings.store.clone(), settings.state_bytes);
        let supervisor = Supervisor::new(settings.runtime.clone(), Some(state.clone()));
        Arc::new(Self {
            settings,
            supervisor,
            state,
            key: OnceCell::new(),
            member: OnceCell::new(),
            package_permits: Pool::new(5),
            download_permits: Pool::new(5),
            joining: Default::default(),
        })
    }

    /// Joins the workers in the background, and keeps trying until the brokers can be reached.
    pub fn start(self: &Arc<Self>) {
        let worker = self.clone();
        *self.joining.lock() = Some(runtime::spawn(TaskKind::Critical("joining the functions workers"), async move {
            let job = BackgroundJob::new("start the functions worker");
            // In a cluster, the brokers and bookies may still be starting.
            let mut job = if worker.settings.lease.is_none() { job.urgent() } else { job };
            job.retry(|| async { worker.join().await.map_err(|refusal| refusal.reason) }).await;
        }));
    }

    /// Stops the instances, and hands them over to the other workers.
    pub async fn stop(&self) {
        self.joining.lock().iter().for_each(tokio::task::JoinHandle::abort);
        if let Some(member) = self.member.get() {
            member.leave().await;
        }
    }

    async fn join(self: &Arc<Self>) -> Result<&Arc<Member>, Refusal> {
        self.member.get_or_try_init(|| Member::join(self.clone())).await
    }

    /// Returns the membership with every change that was confirmed before the call, or `None` if there has never been
    /// a function.
    async fn current(self: &Arc<Self>) -> Result<Option<&Arc<Member>>, Refusal> {
        if !self.member.initialized() && self.joining.lock().is_none() {
            return Ok(None);
        }
        let member = self.join().await?;
        member.logs.catch_up().await?;
        Ok(Some(member))
    }
}

fn now() -> std::time::SystemTime {
    clock::wall()
}
