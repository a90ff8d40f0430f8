//! Registers this broker in the metadata store, so that other brokers and tools can find it, and registers it again
//! when the node is lost. The node's value is the broker's load report.
//!
//! The report shows the broker's [`Stage`] in two fields that all load managers obey, also Pulsar's: a starting broker
//! enables no persistent topics, and a leaving one no topics at all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use broker_types::{BrokerConfig, Listener};
use bytes::Bytes;
use leader_election::Election;
use load_balancer::{LoadReport, MODULAR_LOAD_MANAGER};
use metadata::{CreateMode, Event, Expected, MetadataError, MetadataStore, SessionState};
use parking_lot::Mutex;
use policies::LeaderBroker;
use runtime::{BackgroundJob, clock};
use tokio::time::Instant;

use crate::lifecycle::{Lifecycle, Stage};

/// The parent of the nodes of all brokers.
pub(crate) const REGISTRATIONS: &str = cluster_version::PULSAR_BROKERS;

/// The node of the leader broker.
const LEADER: &str = "/loadbalance/leader";

/// The name of a background job.
const RESTORING: &str = "restore the registration of this broker";

/// A metadata store that is away delays a stop by this long.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(1);

/// The metadata store counts as unavailable if it takes longer than this to answer.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The ephemeral node through which other brokers and tools find this broker, and its candidacy for the leader. The
/// broker serves clients even without them.
pub(super) struct Registration {
    pub(super) store: Arc<dyn MetadataStore>,
    /// `None` for a standalone broker.
    pub(super) election: Option<Election>,
    pub(super) lifecycle: Arc<Lifecycle>,
    path: String,
    /// The report that was written last, without the stage.
    report: Mutex<Arc<LoadReport>>,
    /// Locked while the node is created, so that it does not come back after [`Self::unregister`].
    is_withdrawn: tokio::sync::Mutex<bool>,
    /// The number of running calls of [`Self::without_restoring`].
    absences: AtomicUsize,
}

impl Registration {
    pub(super) fn new(store: Arc<dyn MetadataStore>, config: &BrokerConfig) -> Registration {
        let started_ms = unix_ms();
        let report = LoadReport {
            web_service_url: Some(config.web_service_url.clone()),
            web_service_url_tls: config.web_service_url_tls.clone(),
            pulsar_service_url: Some(config.service_url.clone()),
            pulsar_service_url_tls: config.service_url_tls.clone(),
            persistent_topics_enabled: true,
            non_persistent_topics_enabled: true,
            advertised_listeners: announced_listeners(config),
            broker_version_string: Some(concat!("hulse ", env!("CARGO_PKG_VERSION")).to_owned()),
            load_manager_class_name: Some(MODULAR_LOAD_MANAGER.to_owned()),
            start_timestamp: started_ms,
            last_update: started_ms,
            load_report_type: "LocalBrokerData".to_owned(),
            ..LoadReport::default()
        };
        let election = (!config.initializes_cluster).then(|| {
            let own = LeaderBroker { broker_id: config.broker_id.clone(), service_url: config.web_service_url.clone() };
            let value = serde_json::to_vec(&own).expect("a struct of strings always encodes");
            Election::new(store.clone(), LEADER.to_owned(), value.into())
        });
        let stage = match config.initializes_cluster {
            true => Stage::Serving(Instant::now()),
            false => Stage::Starting("an answer of the bookies"),
        };
        Registration {
            store,
            lifecycle: Arc::new(Lifecycle::new(stage)),
            election,
            path: format!("{REGISTRATIONS}/{}", config.broker_id),
            report: Mutex::new(Arc::new(report)),
            is_withdrawn: tokio::sync::Mutex::new(false),
            absences: AtomicUsize::new(0),
        }
    }

    /// Creates the node, in place of any that exists.
    pub(super) async fn register(&self) -> Result<(), MetadataError> {
        let mut created = self.create().await;
        if matches!(created, Err(MetadataError::BadVersion { .. }))
            && self.store.delete(&self.path, Expected::Any).await.is_ok()
        {
            // The node was left by an earlier run or session of this broker that has not expired yet.
            created = self.create().await;
        }
        created
    }

    /// Creates the node if it is missing. An existing node is left alone: two brokers with the same id would otherwise
    /// replace each other's without end.
    async fn restore(&self) -> Result<(), MetadataError> {
        self.create().await.or_else(|error| if error.is_bad_version() { Ok(()) } else { Err(error) })
    }

    async fn create(&self) -> Result<(), MetadataError> {
        let is_withdrawn = self.is_withdrawn.lock().await;
        if *is_withdrawn || self.absences.load(Ordering::Relaxed) > 0 {
            return Ok(());
        }
        self.store.create(&self.path, self.encode(&self.report()), CreateMode::Ephemeral).await.map(drop)
    }

    fn encode(&self, report: &LoadReport) -> Bytes {
        let non_persistent_topics_enabled = match self.lifecycle.stage() {
            Stage::Serving(_) => return report.encode().into(),
            Stage::Starting(_) => true,
            Stage::Leaving => false,
        };
        LoadReport { persistent_topics_enabled: false, non_persistent_topics_enabled, ..report.clone() }.encode().into()
    }

    /// Ends the start, and returns when the other brokers can see that.
    pub(super) async fn begin_serving(&self) {
        self.lifecycle.advance(Stage::Serving(Instant::now()));
        BackgroundJob::new("tell the other brokers that this one is serving").retry(|| self.write_stage()).await;
    }

    /// Tells the other brokers to send no more bundles here, and gives up the leadership.
    pub(super) async fn announce_leaving(&self) {
        if self.write_stage().await.is_err() {
            // A full store still deletes.
            self.unregister().await;
        } else if let Some(election) = &self.election {
            election.resign().await;
        }
    }

    async fn write_stage(&self) -> Result<(), MetadataError> {
        loop {
            match self.write_report(self.report()).await {
                Err(error) if error.is_bad_version() => {}
                written => return written,
            }
        }
    }

    /// Registers again if the first attempt has failed, after each lost session, and whenever the node is deleted, until
    /// the returned future is dropped.
    ///
    /// The watches start with this call rather than with the first poll, so that a loss in between is not missed.
    pub(super) fn keep_registered(
        self: Arc<Self>,
        first_attempt: Result<(), MetadataError>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut watch = self.store.session();
        let mut generation = watch.current().generation;
        // A standalone broker has no peer that could delete its node.
        let mut node = self.election.is_some().then(|| self.store.watch(&self.path));
        async move {
            let mut job = BackgroundJob::new("register this broker").urgent();
            if job.record(first_attempt).is_none() {
                job.retry(|| self.register()).await;
            }
            loop {
                let node_lost = async {
                    while let Some(node) = &mut node
                        && let Some(event) = node.next().await
                    {
                        if matches!(event, Event::Deleted { .. } | Event::Resync) {
                            return;
                        }
                    }
                    std::future::pending().await
                };
                // Both branches are cancel-safe, and the session is read afterwards in either case.
                let may_be_lost = runtime::select! {
                    _ = watch.changed() => false,
                    () = node_lost => true,
                };
                let session = watch.current();
                if session.state == SessionState::Alive && session.generation != generation {
                    while watch.current() == session {
                        if job.record(self.register().await).is_some() {
                            generation = session.generation;
                            break;
                        }
                        job.back_off().await;
                    }
                } else if may_be_lost {
                    let mut job = BackgroundJob::new(RESTORING);
                    while watch.current().generation == generation && job.record(self.restore().await).is_none() {
                        job.back_off().await;
                    }
                }
            }
        }
    }

    /// Lets a deleted node stay away until `work` has ended. Brokers that get no heartbeats from this one then take it for
    /// dead. Must not be cancelled while the broker keeps running.
    pub(super) async fn without_restoring(&self, work: impl Future<Output = ()>) {
        self.absences.fetch_add(1, Ordering::Relaxed);
        work.await;
        self.absences.fetch_sub(1, Ordering::Relaxed);
        BackgroundJob::new(RESTORING).retry(|| self.restore()).await;
    }

    /// Deletes the node, with as many attempts as that takes.
    pub(super) async fn delete(&self) {
        // A creation that is under way ends first.
        drop(self.is_withdrawn.lock().await);
        let delete = || async {
            let deleted = self.store.delete(&self.path, Expected::Any).await;
            deleted.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
        };
        BackgroundJob::new("withdraw the registration of this broker").retry(delete).await;
    }

    /// Returns the load report that was written last.
    pub(super) fn report(&self) -> Arc<LoadReport> {
        self.report.lock().clone()
    }

    /// Writes a new load report into the node. Fails with `NotFound` while this broker is not registered.
    pub(super) async fn write_report(&self, report: Arc<LoadReport>) -> Result<(), MetadataError> {
        // The write needs a version: without one it would create a missing node as a persistent one.
        let node = self.store.get(&self.path).await?.filter(|node| node.stat.mine);
        let node = node.ok_or_else(|| MetadataError::NotFound { path: self.path.clone() })?;
        self.store.put(&self.path, self.encode(&report), Expected::Version(node.stat.version)).await?;
        *self.report.lock() = report;
        Ok(())
    }

    /// Checks that the store accepts writes, without writing: it attempts a write with an impossible version, to which
    /// a healthy store answers only with a version conflict.
    pub(super) async fn check_store(&self) -> Result<(), MetadataError> {
        let check = async {
            let mut session = self.store.session();
            // A suspension usually ends before any client notices it.
            while session.current().state == SessionState::Suspended {
                session.changed().await;
            }
            match self.store.put(&self.path, Bytes::from_static(b"{}"), Expected::Version(i64::MAX)).await {
                Err(error) if !error.is_bad_version() => Err(error),
                _ => Ok(()),
            }
        };
        tokio::time::timeout(STORE_CHECK_TIMEOUT, check).await.unwrap_or_else(|_| {
            Err(MetadataError::Unreachable {
                reason: format!("it has not answered for {STORE_CHECK_TIMEOUT:?}").into(),
            })
        })
    }

    /// Deletes the node for good and gives up the leadership, so that no more clients or bundles are sent to this
    /// broker. Idempotent.
    pub(super) async fn unregister(&self) {
        // Both nodes also disappear with the session.
        let _ = tokio::time::timeout(UNREGISTER_TIMEOUT, self.delete_for_good()).await;
    }

    async fn delete_for_good(&self) {
        if std::mem::replace(&mut *self.is_withdrawn.lock().await, true) {
            return;
        }
        if let Err(error) = self.store.delete(&self.path, Expected::Any).await {
            tracing::debug!(path = self.path, %error, "broker not unregistered");
        }
        if let Some(election) = &self.election {
            election.resign().await;
        }
    }
}

/// Whether this is the report of a broker in [`Stage::Leaving`].
pub(crate) fn is_leaving(report: &LoadReport) -> bool {
    is_of_hulse(report) && !report.persistent_topics_enabled && !report.non_persistent_topics_enabled
}

pub(crate) fn is_of_hulse(report: &LoadReport) -> bool {
    report.broker_version_string.as_ref().is_some_and(|version| version.starts_with("hulse"))
}

/// Returns the listeners that other brokers are told. Pulsar 5 calls the default addresses `internal`, and its
/// lookups fail for an owner without that listener.
pub(crate) fn announced_listeners(config: &BrokerConfig) -> BTreeMap<String, Listener> {
    let url = |url: &String| Some(url.clone()).filter(|url| !url.is_empty());
    let mut listeners = config.listeners.clone();
    listeners.entry("internal".to_owned()).or_insert_with(|| Listener {
        broker_service_url: url(&config.service_url),
        broker_service_url_tls: config.service_url_tls.clone(),
        broker_http_url: url(&config.web_service_url),
        broker_https_url: config.web_service_url_tls.clone(),
    });
    listeners
}

/// Returns the milliseconds since the Unix epoch.
pub(crate) fn unix_ms() -> u64 {
    clock::unix_ms()
}
