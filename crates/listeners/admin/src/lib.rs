//! The HTTP door: admin REST, lookup, health and metrics.
//!
//! What lives here: the original's paths, status codes and JSON on top of the broker's typed door. What it must never
//! know: how topics work, command frames, ledgers. Read first: [`serve`], then `reply` (the one place that chooses
//! status codes). Tests: `tests/` (requests against a broker in memory, as tables) and `tests/e2e/test_admin.py` (the binary).

mod absent;
mod audit;
mod authentication;
mod bookies;
mod broker_stats;
mod brokers;
mod clusters;
mod compaction;
mod elsewhere;
mod form;
mod health;
mod lookup;
mod metrics;
mod namespaces;
mod neighbours;
mod old_paths;
mod packages;
mod path;
mod permissions;
mod placement;
mod policies;
mod producing;
mod reply;
mod request;
mod resource_groups;
mod resource_quotas;
mod rights;
mod schemas;
mod sockets;
mod spelling;
mod stored_message;
mod subscriptions;
mod tenants;
#[cfg(test)]
mod tests;
mod topic_policies;
mod topics;
mod transactions;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use axum::extract::{DefaultBodyLimit, Request};
use axum::http::Uri;
use axum::{Router, middleware};
use broker::Broker;
use broker::door::{ClientOptions, Domain};
use tokio::sync::Semaphore;
use tower::Layer;
use tower::util::{MapRequest, MapRequestLayer};
use websocket::WebSockets;

use self::rights::Routes;

pub use authentication::Authentication;
pub use http_server::{Limits, Listener};
pub use metrics::Sample;

/// What the HTTP door stands on.
#[derive(Clone)]
pub struct Admin {
    broker: Broker,
    inner: Arc<Inner>,
    /// `None`: there are none.
    sockets: Option<WebSockets>,
}

/// The settings of this room, typed. The names of the published keys are in each field's documentation.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Begins the clean stop of the process. `None`: it cannot be asked for.
    pub stop: Option<fn()>,
    /// Version of the original that clients are told.
    pub version: &'static str,
    /// `statusFilePath`: `/status.html` answers OK only while this file exists; `None`: always.
    pub status_file: Option<PathBuf>,
    /// `exposeTopicLevelMetricsInPrometheus`; else there is one sum for each namespace.
    pub topic_metrics: bool,
    /// `exposeConsumerLevelMetricsInPrometheus`
    pub consumer_metrics: bool,
    /// `exposeProducerLevelMetricsInPrometheus`
    pub producer_metrics: bool,
    /// `exposeBundlesMetricsInPrometheus`
    pub bundle_metrics: bool,
    /// Where the cluster's metadata is.
    pub metadata_url: String,
    /// Where tenants, namespaces and clusters are.
    pub configuration_url: String,
    /// Addresses of the bookies; empty: those that are registered.
    pub bookies: Vec<String>,
    /// Every published key with its value at the start, secrets hidden.
    pub runtime: Vec<(&'static str, String)>,
    /// Whether the value of a key is one. `None`: none is.
    pub is_secret: Option<fn(&str) -> bool>,
    /// `None`: everybody is let in.
    pub authentication: Option<Authentication>,
    /// What this broker shows to others of its cluster.
    pub between_brokers: ClientOptions,
}

impl Settings {
    /// Whether the value of this key is never shown.
    fn hides(&self, key: &str) -> bool {
        self.is_secret.is_some_and(|is_secret| is_secret(key))
    }
}

struct Inner {
    settings: Settings,
    /// Samples of the rooms below the broker (storage, metadata, process), gathered when asked.
    samples: Box<dyn Fn() -> Vec<Sample> + Send + Sync>,
    /// Requests that have published to a partitioned topic.
    produced: AtomicU32,
    /// A permit for each topic whose numbers a scrape holds.
    scraped: Arc<Semaphore>,
}

impl Admin {
    /// `samples` is called for each scrape and must be cheap.
    pub fn new(broker: Broker, settings: Settings, samples: impl Fn() -> Vec<Sample> + Send + Sync + 'static) -> Self {
        broker.meet(Arc::new(neighbours::OverHttp { options: settings.between_brokers.clone() }));
        Self {
            broker,
            inner: Arc::new(Inner {
                settings,
                samples: Box::new(samples),
                produced: AtomicU32::new(0),
                scraped: Arc::new(Semaphore::new(metrics::HELD_TOPICS)),
            }),
            sockets: None,
        }
    }

    /// Serves producers and consumers over WebSockets, too.
    #[must_use]
    pub fn with_sockets(self, sockets: Option<WebSockets>) -> Self {
        Self { sockets, ..self }
    }

    fn settings(&self) -> &Settings {
        &self.inner.settings
    }
}

/// Answers requests until `stop` resolves; those under way are answered first.
pub async fn serve(listeners: Vec<Listener>, limits: Limits, admin: Admin, stop: impl Future<Output = ()>) {
    http_server::serve(listeners, limits, service(admin), stop).await;
}

/// What is served below `/admin/v2/persistent` and `/admin/v2/non-persistent`.
fn of_topics(domain: Domain) -> Routes {
    topics::routes()
        .merge(subscriptions::routes())
        .merge(permissions::topic_routes())
        .merge(absent::of_topics())
        .merge(compaction::of_topics())
        .merge(topic_policies::routes())
        .of(domain)
}

/// Every path that is served, with and without a slash at its end, and those of the first admin REST.
fn service(admin: Admin) -> MapRequest<Router, fn(Request) -> Request> {
    let renew = |request| old_paths::renew(trim(request));
    MapRequestLayer::new(renew as fn(Request) -> Request).layer(router(admin))
}

/// Takes the slash away from the end of the path: to the original's tools it is the same path.
fn trim(mut request: Request) -> Request {
    let (path, query) = (request.uri().path(), request.uri().query());
    // The page of metrics has its slash by name.
    let trimmed = match path.strip_suffix('/') {
        Some(trimmed) if !trimmed.is_empty() && path != "/metrics/" => trimmed,
        _ => return request,
    };
    let path_and_query = match query {
        Some(query) => format!("{trimmed}?{query}"),
        None => trimmed.to_owned(),
    };
    let mut parts = request.uri().clone().into_parts();
    // A part of a valid path is one, so this only fails for what would not be found, either.
    if let Ok(valid) = path_and_query.parse() {
        parts.path_and_query = Some(valid);
    }
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    request
}

/// Everything that is served.
fn routes() -> Routes {
    Routes::new()
        .nest("/admin/v2/brokers", brokers::routes())
        .nest("/admin/v2/clusters", clusters::routes())
        .nest("/admin/v2/tenants", tenants::routes())
        .nest("/admin/v2/namespaces", namespaces::routes())
        .nest("/admin/v2/persistent", of_topics(Domain::Persistent))
        .nest("/admin/v2/non-persistent", of_topics(Domain::NonPersistent))
        .nest("/admin/v2/broker-stats", broker_stats::routes())
        .nest("/admin/v2/bookies", bookies::routes())
        .nest("/admin/v2/schemas", schemas::routes())
        .nest("/admin/namespaces", namespaces::old_routes())
        .nest("/topics", producing::routes())
        .nest("/lookup", lookup::routes())
        .nest("/admin/v2/resourcegroups", resource_groups::routes())
        .nest("/admin/v2/resource-quotas", resource_quotas::routes())
        .nest(transactions::ROOT, transactions::routes())
        .nest("/admin/v2/proxy-stats", sockets::stats_routes())
        .nest("/ws", sockets::routes())
        .merge(absent::routes())
        .merge(packages::routes())
        .merge(metrics::routes())
        .merge(brokers::status_routes())
}

/// All others answer 404 as the original does.
fn router(admin: Admin) -> Router {
    let routes = routes().into_router().fallback(reply::unknown_path).method_not_allowed_fallback(reply::wrong_method);
    // Around all routes as one: a router puts a copy of each layer around each method of each path.
    Router::new()
        .fallback_service(routes.with_state(admin.clone()))
        // The port has a limit.
        .layer(DefaultBodyLimit::disable())
        .layer(middleware::from_fn_with_state(admin.clone(), audit::note))
        .layer(middleware::from_fn(elsewhere::show_the_way))
        // The last layer is the first that sees a request.
        .layer(middleware::from_fn_with_state(admin, authentication::find_out_who))
}
