//! What the servers of a cluster ask each other when one of them starts or is about to be stopped.
//!
//! A broker keeps its own [`Stage`]. `arrival` decides when a start is over, `departure` whether a node can be stopped,
//! and `command` is `hulse node can-stop`. Both decisions call the [`SERVICE`] of other brokers.

#[cfg(feature = "cli")]
pub(crate) mod arrival;
#[cfg(feature = "cli")]
pub(crate) mod command;
#[cfg(feature = "cli")]
pub(crate) mod departure;

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broker::{Lifecycle, Stage};
use bytes::Bytes;
use conditions::list::TOLERATED_LAG_BYTES;
use network::{Listener, Network};
use peers::{Offer, Service};

/// The request is empty. The answer says why the broker cannot stand in for another one, as a sentence without its
/// subject, and is empty if it can. A broker that offers this also confirms arrivals.
const SERVICE: Service = Service { name: "lifecycle", ..peers::PULSAR };

/// Clients need this long to replace the connections that a restart has closed. Until then, kafka-go could miss the
/// next handover.
const SETTLING_TIME: Duration = Duration::from_secs(5);

/// What a node knows about its own replicas.
#[derive(Clone)]
pub(crate) struct Replicas {
    /// Whether it has copied what it had missed before its start.
    pub(crate) is_caught_up: Arc<AtomicBool>,
    pub(crate) missing_bytes: Arc<dyn Fn() -> u64 + Send + Sync>,
}

/// Answers the other brokers. Returns `None` on a standalone.
pub(crate) fn serve(network: &Network, replicas: Option<Replicas>) -> Option<Listener> {
    let lifecycle = network.broker().lifecycle().clone();
    Listener::serve_calls(network, &SERVICE, Offer::default(), move |_| {
        ready(Ok(Bytes::from(why_no_substitute(&lifecycle, replicas.as_ref()).unwrap_or_default())))
    })
}

/// Answers the brokers that ask whether they have missed a change. Returns `None` on a standalone.
pub(crate) fn give_proofs(network: &Network) -> Option<Listener> {
    let peers = network.peers()?.clone();
    Listener::serve_calls(network, &peers::PROOF, Offer::default(), move |request| {
        let peers = peers.clone();
        async move { peers.answer_for_proof(&request).await }
    })
}

/// Answers the brokers that have changed the metadata. Returns `None` on a standalone.
pub(crate) fn take_announcements(network: &Network, view: Option<Arc<metadata::View>>) -> Option<Listener> {
    let view = view?;
    Listener::serve_calls(network, &peers::CHANGES, Offer::default(), move |paths| {
        let view = view.clone();
        async move {
            let paths = String::from_utf8_lossy(&paths);
            view.take_announcement(&Vec::from_iter(paths.split('\0'))).await;
            Ok(Bytes::new())
        }
    })
}

fn why_no_substitute(lifecycle: &Lifecycle, replicas: Option<&Replicas>) -> Option<String> {
    if let Some(why) = lifecycle.why_not_ready() {
        return Some(why);
    }
    if replicas
        .is_some_and(|own| !own.is_caught_up.load(Ordering::Relaxed) || (own.missing_bytes)() > TOLERATED_LAG_BYTES)
    {
        return Some("is copying the entries that it has missed".to_owned());
    }
    let is_settled = matches!(lifecycle.stage(), Stage::Serving(since) if since.elapsed() >= SETTLING_TIME);
    (!is_settled).then(|| "has only just started".to_owned())
}
