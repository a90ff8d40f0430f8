//! Registers this broker in the metadata store, so that other brokers and tools can find it, and registers it again
//! after a lost session.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broker_types::BrokerConfig;
use bytes::Bytes;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore, SessionState};
use serde_json::json;

/// Delay between attempts to register after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The metadata store counts as unavailable if it takes longer than this to answer.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The ephemeral node through which other brokers and tools find this broker. The broker serves clients even without
/// it.
pub(super) struct Registration {
    store: Arc<dyn MetadataStore>,
    path: String,
    value: Bytes,
}

impl Registration {
    pub(super) fn new(store: Arc<dyn MetadataStore>, config: &BrokerConfig) -> Registration {
        #[expect(clippy::disallowed_methods, reason = "driver code may read the clock")]
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // These are the fields that Pulsar's load managers expect of a broker. The load itself is not reported.
        let data = json!({
            "webServiceUrl": config.web_service_url,
            "webServiceUrlTls": config.web_service_url_tls,
            "pulsarServiceUrl": config.service_url,
            "pulsarServiceUrlTls": config.service_url_tls,
            "persistentTopicsEnabled": true,
            "nonPersistentTopicsEnabled": true,
            "advertisedListeners": config.listeners,
            "protocols": {},
            "brokerVersionString": concat!("hulse ", env!("CARGO_PKG_VERSION")),
            "loadManagerClassName": "org.apache.pulsar.broker.loadbalance.impl.ModularLoadManagerImpl",
            "startTimestamp": started.as_millis() as u64,
            "loadReportType": "LocalBrokerData",
        });
        let path = format!("/loadbalance/brokers/{}", config.broker_id);
        Registration { store, path, value: Bytes::from(data.to_string()) }
    }

    /// Creates the node and returns whether that succeeded. A failure is logged.
    pub(super) async fn register(&self) -> bool {
        let create = || self.store.create(&self.path, self.value.clone(), CreateMode::Ephemeral);
        let mut created = create().await;
        if matches!(created, Err(MetadataError::BadVersion { .. }))
            && self.store.delete(&self.path, Expected::Any).await.is_ok()
        {
            // The node was left by an earlier run or session of this broker that has not expired yet.
            created = create().await;
        }
        if let Err(error) = &created {
            tracing::warn!(path = self.path, %error, "cannot register this broker");
        }
        created.is_ok()
    }

    /// Registers again after each lost session, until the returned future is dropped.
    ///
    /// The watch starts with this call rather than with the first poll, so that a session loss in between is not
    /// missed.
    pub(super) fn keep_registered(self: Arc<Self>) -> impl Future<Output = ()> + Send + 'static {
        let mut watch = self.store.session();
        let mut generation = watch.current().generation;
        async move {
            loop {
                let session = watch.changed().await;
                if session.state != SessionState::Alive || session.generation == generation {
                    continue;
                }
                generation = session.generation;
                while watch.current() == session && !self.register().await {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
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
            match self.store.put(&self.path, self.value.clone(), Expected::Version(i64::MAX)).await {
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

    /// Deletes the node, so that no more clients are sent to this broker.
    pub(super) async fn unregister(&self) {
        // A node that is not deleted here disappears with the session.
        if let Err(error) = self.store.delete(&self.path, Expected::Any).await {
            tracing::debug!(path = self.path, %error, "broker not unregistered");
        }
    }
}
