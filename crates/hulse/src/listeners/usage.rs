//! Connects a broker's [`UsageSharing`] to the other brokers, and turns the usage of tenants into metrics.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{UsageSharing, UsageTransport};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use metadata::MetadataError;
use network::{Listener, Network};
use parking_lot::Mutex;
use peers::{Offer, Owner, Peers, Service};
use telemetry::Sample;
use tokio::time::timeout;

use super::Served;

const SERVICE: Service = Service { name: "usage", ..peers::PULSAR };

/// While the metadata store is slower than this, the earlier candidates stay.
const REGISTRY_TIMEOUT: Duration = Duration::from_millis(500);

/// The usage coordinator is the serving broker whose name comes first.
struct ToCoordinator {
    peers: Peers,
    own_name: String,
    /// The candidates when the registry was last read.
    candidates: Mutex<Vec<Owner>>,
}

/// Lets the broker ask the others, and answers them. It has no address of its own.
pub(super) fn serve(network: &Network) -> Served {
    let (listener, sharing) = (serve_brokers(network), Arc::clone(network.broker().usage_sharing()));
    let stop = async move {
        if let Some(listener) = listener {
            listener.stop().await;
        }
    };
    Served { addresses: Vec::new(), samples: Arc::new(move || samples(&sharing)), stop: Box::pin(stop) }
}

/// Returns `None` on a standalone.
fn serve_brokers(network: &Network) -> Option<Listener> {
    let (peers, broker) = (network.peers()?.clone(), network.broker());
    let (config, sharing) = (broker.config(), Arc::clone(broker.usage_sharing()));
    let own_name = config.web_service_url_tls.as_ref().filter(|_| config.web_service_url.is_empty());
    let own_name = own_name.unwrap_or(&config.web_service_url).clone();
    sharing.set_transport(Box::new(ToCoordinator { peers, own_name, candidates: Mutex::default() }));
    Listener::serve_calls(network, &SERVICE, Offer::default(), move |request: Bytes| ready(sharing.answer(&request)))
}

/// Returns the limits and the usage of tenants. Only the usage coordinator has any, and they cover the whole cluster.
fn samples(sharing: &UsageSharing) -> Vec<Sample> {
    let mut samples = Vec::new();
    for (tenant, usage) in sharing.coordinated_usage() {
        for (resource, usage) in usage {
            let values = [
                ("hulse_tenant_limit", Some(usage.limit)),
                ("hulse_tenant_limit_reached", Some(usage.is_reached.into())),
                ("hulse_tenant_usage", usage.used),
            ];
            samples.extend(values.into_iter().filter_map(|(name, value)| {
                let labels = vec![("resource", resource.name().to_owned()), ("tenant", tenant.clone())];
                Some(Sample { labels, ..Sample::gauge(name, value?) })
            }));
        }
    }
    // The series of one name must be adjacent.
    samples.sort_by_key(|sample| sample.name);
    samples
}

impl UsageTransport for ToCoordinator {
    fn candidates(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            if let Ok(Ok(mut others)) = timeout(REGISTRY_TIMEOUT, self.peers.offering(&SERVICE)).await {
                others.retain(|other| other.name() < self.own_name.as_str());
                others.sort_by(|one, other| one.name().cmp(other.name()));
                *self.candidates.lock() = others;
            }
            self.candidates.lock().iter().map(|candidate| candidate.name().to_owned()).collect()
        })
    }

    fn outdated_broker(&self) -> BoxFuture<'_, Result<Option<String>, MetadataError>> {
        Box::pin(async {
            let members = self.peers.members().await?;
            Ok(members.iter().find(|member| member.offer(&SERVICE).is_none()).map(|member| member.id.clone()))
        })
    }

    fn call<'a>(&'a self, candidate: &'a str, request: &'a [u8]) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let owner = self.candidates.lock().iter().find(|owner| owner.name() == candidate).cloned()?;
            let answer = self.peers.call(&SERVICE, &owner, request).await;
            answer.inspect_err(|error| tracing::debug!(%error, "cannot reach the usage coordinator")).ok()
        })
    }
}
