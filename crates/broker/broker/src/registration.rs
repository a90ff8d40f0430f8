//! Tells the cluster that this broker is here.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broker_types::BrokerConfig;
use bytes::Bytes;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore, SessionState};
use serde_json::json;

/// Between tries to register after a failure.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// A store that takes longer to answer does not serve.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// The ephemeral node under which brokers and tools find this one. It serves without it, too.
pub(super) struct Registration {
    store: Arc<dyn MetadataStore>,
    path: String,
    value: Bytes,
}

impl Registration {
    pub(super) fn new(store: Arc<dyn MetadataStore>, config: &BrokerConfig) -> Registration {
        #[expect(clippy::disallowed_methods, reason = "the shell reads the clock")]
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // What load balancers of the original want to know of each other; the load itself is not told.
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

    /// A failure is told, and whether there was one.
    pub(super) async fn register(&self) -> bool {
        let create = || self.store.create(&self.path, self.value.clone(), CreateMode::Ephemeral);
        let mut created = create().await;
        if matches!(created, Err(MetadataError::BadVersion { .. }))
            && self.store.delete(&self.path, Expected::Any).await.is_ok()
        {
            // Left by a run of this broker, or a session of it, that has not expired yet.
            created = create().await;
        }
        if let Err(error) = &created {
            tracing::warn!(path = self.path, %error, "cannot register this broker");
        }
        created.is_ok()
    }

    /// Registers again after each lost session, until it is dropped.
    ///
    /// Watches from the call on, not from the first poll: a loss in between must not be missed.
    pub(super) fn keep(self: Arc<Self>) -> impl Future<Output = ()> + Send + 'static {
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
                    tokio::time::sleep(AGAIN_AFTER).await;
                }
            }
        }
    }

    /// Asks for a write that no version of the node allows: a store that takes writes says only that. Nothing is written.
    pub(super) async fn check_store(&self) -> Result<(), MetadataError> {
        let check = async {
            let mut session = self.store.session();
            // Mostly over before anybody notices.
            while session.current().state == SessionState::Suspended {
                session.changed().await;
            }
            match self.store.put(&self.path, self.value.clone(), Expected::Version(i64::MAX)).await {
                Err(error) if !error.is_bad_version() => Err(error),
                _ => Ok(()),
            }
        };
        tokio::time::timeout(ANSWER_WITHIN, check).await.unwrap_or_else(|_| {
            Err(MetadataError::Unreachable { reason: format!("it has not answered for {ANSWER_WITHIN:?}").into() })
        })
    }

    /// Nobody is sent here any more.
    pub(super) async fn leave(&self) {
        // What is not deleted goes with the session.
        if let Err(error) = self.store.delete(&self.path, Expected::Any).await {
            tracing::debug!(path = self.path, %error, "broker not unregistered");
        }
    }
}
