//! The broker's HTTP listener: the admin REST API, HTTP lookup, publishing over REST, health checks, metrics and the
//! WebSocket routes.
//!
//! This crate implements Pulsar's paths, status codes and JSON on top of the broker's typed API. It must not depend on
//! topic internals, binary protocol frames or ledgers.
//!
//! Read first: [`serve`], then `reply` (the only place that maps broker errors to status codes) and `permission_checks`
//! (how a route is declared).
//!
//! The `tests` module sends tables of requests to an in-memory broker. `tests/e2e/test_admin.py` tests the binary.
//!
//! # Invariants
//!
//! - Every route declares the permission that it requires. A request whose authorization cannot be decided is refused.
//! - A client that disconnects neither interrupts its administrative change nor keeps it out of the audit log.
//!
//! # Where to make a change
//!
//! - To change an endpoint, start in the module of its resource, such as `topics`, `subscriptions` or `placement`.
//!   Status codes are in `reply`, and the parsing of bodies and queries is in `request`.
//! - To change a required permission, edit the route. Then run the tests of this crate and of `web-console` with
//!   `WRITE_DOCS=1` to regenerate `docs/reference/endpoints.md` and `docs/security/rights.md`.
//! - To change a namespace policy, start in `policies::table` and `policies::values`. For a topic policy, start in
//!   `topic_policies::table`.
//! - To change authentication, start in `authentication`. To change which requests are audited, start in `audit`.
//!   Requests that return messages are audited in `message_views`.
//! - To change requests to other brokers, start in `peer_brokers`. For redirects, start in `redirect`.
//! - To change the V1 paths, whose names contain a cluster, start in `v1_paths`.
//! - To change a topic metric, start in `metrics::families`. The pages that cover all topics are in `metrics` and
//!   `broker_stats`.
//! - To change what another crate can add, start in `extension`. The web console is the crate `web-console`.
//! - To change Confluent's Schema Registry API, start in `subjects`.
//! - To change the health check, start in `health`.
//! - To change publishing over REST, start in `producing`.
//! - To change WebSocket paths and their permissions, start in `websockets`.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod allowed;
mod audit;
mod authentication;
mod body_budget;
mod bookie_changes;
mod bookies;
mod broker_stats;
mod brokers;
mod cluster_version;
mod clusters;
mod compaction;
mod copies;
mod cross_site;
mod delayed_messages;
mod extension;
mod form;
#[doc(hidden)]
pub mod fuzz;
mod header_case;
mod health;
mod last_hour;
mod log_filter;
mod log_offsets;
mod lookup;
mod message_traces;
mod message_views;
mod metrics;
mod migration;
mod namespaces;
mod packages;
mod path;
mod peer_brokers;
mod permission_checks;
mod permissions;
mod placement;
mod policies;
mod producing;
mod redirect;
pub mod reply;
mod request;
mod resource_groups;
mod resource_quotas;
mod rights;
mod roles;
mod scalable;
mod schemas;
mod stored_message;
mod subjects;
mod subscriptions;
mod tenants;
#[cfg(test)]
mod tests;
mod tiered_storage;
mod topic_policies;
mod topics;
mod transactions;
mod unsupported;
mod users;
mod v1_paths;
mod websockets;

use std::any::Any;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};

use axum::extract::{DefaultBodyLimit, Request};
use axum::http::Uri;
use axum::{Router, middleware};
use broker::Broker;
use broker::api::{ClientOptions, Domain};
use network::Network;
use tokio::sync::Semaphore;
use tower::Layer;
use tower::util::{MapRequest, MapRequestLayer};
use websocket::WebSockets;

pub use authentication::Authentication;
pub use extension::{Extension, serve_extension};
pub use form::fields as form_fields;
pub use health::check as check_health;
pub use http_server::{Limits, Listener, LongRequests, OriginCheck, Site, UploadProbe};
pub use message_traces::bookie_trace_routes;
pub use subjects::SchemaRegistryApi;
pub use telemetry::Sample;

// What an extension writes its routes with, beside `reply`.
pub use audit::Changed;
pub use authentication::{METHOD as AUTHENTICATION_METHOD, bearer_token, name_and_password, unauthorized};
pub use cross_site::has_own_origin;
pub use message_traces::{LIMITS as NODE_LIMITS, bookie_headers, in_time};
pub use message_views::{TARGET as VIEWS_TARGET, Viewed};
pub use path::{Topic as TopicInPath, namespace as namespace_in_path};
pub use peer_brokers::HttpPeerBrokers;
pub use permission_checks::{Endpoint, RouteDeclaration, Routes, delete, get, post, put};
pub use producing::{SingleMessage, SinglePublisher};
pub use request::Body;
pub use stored_message::Page as MessagePage;
pub use users::check_grantee;

/// The state of the HTTP listener, shared by all request handlers. It is cheap to clone.
#[derive(Clone)]
pub struct Admin {
    pub broker: Broker,
    inner: Arc<Inner>,
    /// Has the publish buffer, which REST shares with the other listeners.
    network: Network,
    /// `None` if WebSockets are disabled.
    websockets: Option<WebSockets>,
    long_requests: LongRequests,
    extensions: Arc<Vec<Arc<dyn Extension>>>,
}

/// Settings of the HTTP listener. A field that comes from a configuration key names that key.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Starts a graceful shutdown of the process. `None` if a shutdown cannot be requested over HTTP.
    pub stop: Option<fn()>,
    /// The Pulsar version that is reported to clients.
    pub version: &'static str,
    /// `/status.html` responds with OK only while this file exists, or always if it is `None` (`statusFilePath`).
    pub status_file: Option<PathBuf>,
    /// Whether metrics are exposed per topic instead of summed per namespace (`exposeTopicLevelMetricsInPrometheus`).
    pub topic_metrics: bool,
    /// Whether metrics are exposed per consumer (`exposeConsumerLevelMetricsInPrometheus`).
    pub consumer_metrics: bool,
    /// Whether metrics are exposed per producer (`exposeProducerLevelMetricsInPrometheus`).
    pub producer_metrics: bool,
    /// Whether metrics are exposed per bundle (`exposeBundlesMetricsInPrometheus`).
    pub bundle_metrics: bool,
    /// `exposeManagedLedgerMetricsInPrometheus`
    pub ledger_metrics: bool,
    /// `exposeManagedCursorMetricsInPrometheus`
    pub cursor_metrics: bool,
    /// `splitTopicAndPartitionLabelInPrometheus`
    pub partition_label: bool,
    /// `allowedTopicPropertyKeysForMetrics`, if `exposeCustomTopicMetricLabelsEnabled` is set.
    pub property_labels: Option<Vec<String>>,
    /// `allowAclChangesOnNonExistentTopics`
    pub grants_on_missing_topics: bool,
    /// Whether any store can be used (`managedLedgerOffloadDriver`, `managedLedgerOffloadAllowedEndpoints`).
    pub has_tiered_storage: bool,
    /// URL of the cluster's metadata store.
    pub metadata_url: String,
    /// URL of the configuration metadata store, which holds tenants, namespaces and clusters.
    pub configuration_url: String,
    /// Whether a node has copied what it had missed before its start. `None` in other processes.
    pub is_caught_up: Option<Arc<AtomicBool>>,
    /// The bookie addresses to report. If it is empty, the bookies registered in the metadata store are reported.
    pub bookies: Vec<String>,
    /// Every configuration key with its value at startup. Secret values are masked.
    pub runtime: Vec<(&'static str, String)>,
    /// Tells whether the value of a configuration key is a secret. With `None`, no value is.
    pub is_secret: Option<fn(&str) -> bool>,
    /// `None` disables authentication.
    pub authentication: Option<Authentication>,
    pub users: Option<Arc<::authentication::UserStore>>,
    /// The credentials and TLS settings that this broker uses for requests to other brokers of its cluster.
    pub broker_client: ClientOptions,
}

impl Settings {
    /// Whether the value of this key is a secret that must never be shown.
    fn is_secret_key(&self, key: &str) -> bool {
        self.is_secret.is_some_and(|is_secret| is_secret(key))
    }
}

/// The part of [`Admin`] that its clones share.
struct Inner {
    settings: Settings,
    /// Collects the metric samples of the layers below the broker: storage, metadata and the process.
    samples: Box<dyn Fn() -> Vec<Sample> + Send + Sync>,
    /// Number of REST publish requests to partitioned topics, used to choose partitions round-robin.
    next_partition: AtomicU32,
    /// Bounds the memory of concurrent scrapes, which hold one permit for each topic whose metrics they keep in memory.
    scrape_permits: Arc<Semaphore>,
    compressed_pages: metrics::Turns<bytes::Bytes>,
    scraped_figures: metrics::Turns<Arc<metrics::Figures>>,
    shared_chunks: Arc<Semaphore>,
    /// The router of `allowed`. It is built for the first question to a broker with authorization.
    decisions: OnceLock<Router>,
}

impl Admin {
    /// Creates the listener's state and registers its HTTP client with the broker, for requests to other brokers.
    /// `samples` is called for each scrape and must be cheap.
    pub fn new(
        network: &Network,
        settings: Settings,
        samples: impl Fn() -> Vec<Sample> + Send + Sync + 'static,
    ) -> Self {
        let broker = network.broker().clone();
        broker.set_peer_brokers(Arc::new(peer_brokers::HttpPeerBrokers { options: settings.broker_client.clone() }));
        Self {
            broker,
            inner: Arc::new(Inner {
                settings,
                samples: Box::new(samples),
                next_partition: AtomicU32::new(0),
                decisions: OnceLock::new(),
                scrape_permits: Arc::new(Semaphore::new(metrics::MAX_SCRAPED_TOPICS)),
                compressed_pages: metrics::Turns::new(),
                scraped_figures: metrics::Turns::new(),
                shared_chunks: Arc::new(Semaphore::new(metrics::MAX_SHARED_CHUNKS)),
            }),
            network: network.clone(),
            websockets: None,
            long_requests: LongRequests::new(None),
            extensions: Arc::default(),
        }
    }

    /// Also serves producers, consumers and readers over WebSockets, unless the argument is `None`.
    #[must_use]
    pub fn with_websockets(self, websockets: Option<WebSockets>) -> Self {
        Self { websockets, ..self }
    }

    /// Keeps the WebSockets and the publishes of each tenant within a share of the limits that the server has.
    #[must_use]
    pub fn with_shares_of(self, limits: &Limits) -> Self {
        Self { long_requests: LongRequests::new(Some(limits)), ..self }
    }

    /// Also serves the routes of another crate, unless the argument is `None`. Each call adds one.
    #[must_use]
    pub fn with_extension(mut self, extension: Option<Arc<dyn Extension>>) -> Self {
        Arc::make_mut(&mut self.extensions).extend(extension);
        self
    }

    /// Returns the extension of this type, if it is mounted.
    pub fn extension<E: Extension>(&self) -> Option<&E> {
        self.extensions.iter().find_map(|extension| (&**extension as &dyn Any).downcast_ref())
    }

    /// Returns the routes of the listener and of its extensions.
    pub fn routes(&self) -> Routes {
        self.extensions.iter().fold(routes(), |all, extension| all.merge(extension.routes()))
    }

    /// Collects the metric samples of the other listeners and of the layers below the broker.
    pub fn samples(&self) -> Vec<Sample> {
        (self.inner.samples)()
    }

    pub fn settings(&self) -> &Settings {
        &self.inner.settings
    }
}

/// Serves requests until `stop` resolves, and then completes the requests in progress.
pub async fn serve(listeners: Vec<Listener>, limits: Limits, admin: Admin, stop: impl Future<Output = ()>) {
    http_server::serve(listeners, limits, service(admin), stop).await;
}

/// The routes below `/admin/v2/persistent` or `/admin/v2/non-persistent`.
fn topic_routes(domain: Domain) -> Routes {
    topics::routes()
        .merge(subscriptions::routes())
        .merge(delayed_messages::routes())
        .merge(permissions::topic_routes())
        .merge(tiered_storage::topic_routes())
        .merge(compaction::topic_routes())
        .merge(last_hour::topic_routes())
        .merge(log_offsets::topic_routes())
        .merge(message_traces::topic_routes())
        .merge(topic_policies::routes())
        .with_domain(domain)
}

/// The complete HTTP service: every route, with or without a trailing slash, and the V1 paths.
pub fn service(admin: Admin) -> MapRequest<Router, fn(Request) -> Request> {
    let normalize = |request| v1_paths::translate(trim_trailing_slash(request));
    MapRequestLayer::new(normalize as fn(Request) -> Request).layer(router(admin))
}

/// Removes a trailing slash from the path. Pulsar's tools treat both forms as the same path.
fn trim_trailing_slash(mut request: Request) -> Request {
    let (path, query) = (request.uri().path(), request.uri().query());
    // The trailing slash is part of the name of the metrics page.
    let trimmed = match path.strip_suffix('/') {
        Some(trimmed) if !trimmed.is_empty() && path != "/metrics/" => trimmed,
        _ => return request,
    };
    let path_and_query = match query {
        Some(query) => format!("{trimmed}?{query}"),
        None => trimmed.to_owned(),
    };
    let mut parts = request.uri().clone().into_parts();
    // A prefix of a valid path is valid, so parsing fails only for a path that would not be found anyway.
    if let Ok(valid) = path_and_query.parse() {
        parts.path_and_query = Some(valid);
    }
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    request
}

/// The listener's own routes.
fn routes() -> Routes {
    Routes::new()
        .nest("/admin/v2/brokers", brokers::routes())
        .nest("/admin/v2/clusters", clusters::routes())
        .nest("/admin/v2/tenants", tenants::routes())
        .nest("/admin/v2/namespaces", namespaces::routes())
        .nest("/admin/v2/persistent", topic_routes(Domain::Persistent))
        .nest("/admin/v2/non-persistent", topic_routes(Domain::NonPersistent))
        .nest("/admin/v2/broker-stats", broker_stats::routes())
        .nest("/admin/v2/traces", message_traces::routes())
        .nest("/admin/v2/bookies", bookies::routes())
        .nest("/admin/v2/schemas", schemas::routes())
        .nest("/admin/namespaces", namespaces::v1_routes())
        .nest("/topics", producing::routes())
        .nest("/lookup", lookup::routes())
        .nest("/admin/v2/resourcegroups", resource_groups::routes())
        .nest("/admin/v2/resource-quotas", resource_quotas::routes())
        .nest(transactions::ROOT, transactions::routes())
        .nest("/admin/v2/proxy-stats", websockets::stats_routes())
        .nest("/ws", websockets::routes())
        .merge(unsupported::routes())
        .merge(packages::routes())
        .merge(scalable::routes())
        .merge(metrics::routes())
        .merge(cluster_version::routes())
        .merge(copies::routes())
        .merge(users::routes())
        .merge(log_filter::routes())
        .merge(allowed::routes())
        .merge(rights::routes())
        .merge(roles::routes())
        .merge(bookie_changes::routes())
        .merge(brokers::status_routes())
}

/// Builds the router with its middleware. Unknown paths get a 404 response, as in Pulsar.
fn router(admin: Admin) -> Router {
    let routes =
        admin.routes().into_router().fallback(reply::unknown_path).method_not_allowed_fallback(reply::wrong_method);
    // Wrap all routes as a single service. Otherwise the router would copy each layer for every method of every path.
    let router = Router::new()
        .fallback_service(routes.with_state(admin.clone()))
        // The HTTP server enforces its own limit on the body size.
        .layer(DefaultBodyLimit::disable())
        .layer(middleware::from_fn_with_state(admin.clone(), extension::dispatch))
        .layer(middleware::from_fn(cross_site::refuse_forms));
    let router =
        admin.extensions.iter().fold(router, |router, extension| extension.after_authentication(&admin, router));
    let router = router
        .layer(middleware::from_fn_with_state(admin.clone(), audit::log_changes))
        .layer(middleware::from_fn(redirect::set_location))
        // The layer that is added last sees a request first.
        .layer(middleware::from_fn_with_state(admin.clone(), authentication::authenticate));
    admin.extensions.iter().fold(router, |router, extension| extension.before_authentication(&admin, router))
}
