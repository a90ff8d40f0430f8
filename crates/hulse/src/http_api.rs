//! Assembles what a broker serves on its HTTP ports: the REST API with the metrics, the WebSockets and the console.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use admin::serve;
use admin::{Admin, Settings};
use audit_trail::AuditTrail;
use broker::Broker;
use client::{ClientOptions, UrlError};
use hulse_config::memory::Budget;
use hulse_config::{HttpAuthentication, ServingKeys};
use network::Network;
use pulsar_listener::LocalPort;
use telemetry::{Page, Sample};
pub(crate) use web_console::keep_log_line;
use web_console::{Console, OpenIdClient, OpenIdClientSettings, SqlService, TokenIssuing};
pub(crate) use websocket::WebSockets;

use crate::frontend::{BookieMetrics, Deployment};
use crate::listeners::{PULSAR_VERSION, Services};
use crate::process::AnyError;

/// Routes that another crate adds to the REST API.
pub(crate) type Extension = Arc<dyn admin::Extension>;

/// The checked settings of the API, before the listeners have started.
pub(crate) struct HttpApi {
    authentication: Option<admin::Authentication>,
    console: web_console::Settings,
    audit_trail: Arc<AuditTrail>,
}

/// Adds metrics of a node's bookie to the broker's page.
struct OwnBookie {
    cluster: String,
    write: BookieMetrics,
}

impl admin::Extension for OwnBookie {
    fn write_metrics(&self, out: &mut String) {
        let mut page = Page::new(&[("cluster", &self.cluster)]);
        (self.write)(&mut page);
        out.push_str(page.text());
    }
}

impl HttpApi {
    pub(crate) fn new(
        keys: &ServingKeys,
        deployment: &Deployment,
        broker: &Broker,
        settings: Option<HttpAuthentication>,
        audit_trail: Arc<AuditTrail>,
    ) -> Result<Self, AnyError> {
        let authentication = settings.map(authentication);
        let open_id = OpenIdClientSettings {
            id: &keys.console_open_id_client,
            secret_file: &keys.console_open_id_auth_file,
            scopes: &keys.console_open_id_scopes,
        };
        let amqp_tenant = deployment.runtime.iter().find(|(key, _)| *key == "amqpTenant");
        let console = web_console::Settings {
            token_issuing: TokenIssuing::new(
                keys.console_jwt_max_seconds,
                authentication.as_ref(),
                broker.is_authorization_enabled(),
            )?,
            open_id: OpenIdClient::new(&open_id, authentication.as_ref().map(|one| &one.authenticator))?,
            sql: SqlService::new(&keys.sql_service_url, &keys.sql_service_trusted)?,
            is_read_only: keys.console_read_only,
            is_local_only: authentication.is_none() && !deployment.is_console_open,
            are_payloads_hidden: keys.console_hide_payloads,
            masked_fields: keys.console_masked_fields.clone(),
            protocols: Vec::new(),
            users: authentication.as_ref().and_then(|one| one.authenticator.user_store().cloned()),
            amqp_tenant: amqp_tenant.map(|(_, tenant)| tenant.clone()).unwrap_or_default(),
        };
        Ok(Self { authentication, console, audit_trail })
    }

    /// Returns the service for [`serve`], and the WebSocket service if it is enabled. Call it when the listeners of
    /// `protocols` have started.
    pub(crate) fn start(
        self,
        services: &Services<'_>,
        deployment: &Deployment,
        budget: &Budget,
        limits: &http_server::Limits,
        protocols: Vec<&'static str>,
        samples: impl Fn() -> Vec<Sample> + Send + Sync + 'static,
    ) -> Result<(Admin, Option<WebSockets>), AnyError> {
        let (keys, broker) = (services.serving, services.network.broker());
        let sockets = (services.local_port.take().filter(|_| deployment.web_sockets))
            .map(|local| sockets(keys, budget, services.network, local, services.to_brokers.clone()))
            .transpose()?;
        let console = Console::new(
            web_console::Settings { protocols, ..self.console },
            services.network,
            services.monitor.clone(),
            self.audit_trail,
        );
        let samples = Arc::new(samples);
        if let Some(bookie) = deployment.own_bookie.clone().filter(|_| !deployment.is_standalone) {
            console.show_own_bookie(bookie, samples.clone());
        }
        let authenticator = services.authentication.map(|one| &one.authenticator);
        if let Some(authenticator) = authenticator {
            network::keep_password_uses(services.network, authenticator.clone());
            network::follow_deleted_tenants(services.network, authenticator.clone());
        }
        let settings = Settings {
            authentication: self.authentication,
            users: Some(authentication::UserStore::of(authenticator, &services.storage.metadata)),
            broker_client: services.to_brokers.clone(),
            version: PULSAR_VERSION,
            status_file: (!keys.status_file_path.is_empty()).then(|| PathBuf::from(&keys.status_file_path)),
            topic_metrics: keys.expose_topic_level_metrics,
            consumer_metrics: keys.expose_consumer_level_metrics,
            producer_metrics: keys.expose_producer_level_metrics,
            bundle_metrics: keys.expose_bundles_metrics,
            ledger_metrics: keys.expose_ledger_metrics,
            cursor_metrics: keys.expose_cursor_metrics,
            partition_label: keys.split_partition_label,
            property_labels: keys.expose_property_labels.then(|| Vec::from_iter(keys.property_labels.0.clone())),
            grants_on_missing_topics: keys.grants_on_missing_topics,
            has_tiered_storage: deployment.offloading.is_usable,
            metadata_url: deployment.metadata_url.clone(),
            configuration_url: deployment.configuration_url.clone(),
            bookies: deployment.bookies.clone(),
            runtime: [&deployment.runtime, deployment.functions.runtime(), &deployment.tracing.runtime].concat(),
            is_caught_up: deployment.replicas.as_ref().map(|replicas| replicas.is_caught_up.clone()),
            stop: deployment.stop,
            is_secret: Some(hulse_config::is_secret),
        };
        // Of two keys with one name, that of the broker is shown.
        let all_keys = [&deployment.bookie_settings[..], &settings.runtime].concat();
        console.show_process(web_console::Process { settings: all_keys, samples: samples.clone() });
        let of_bookie = |write| Arc::new(OwnBookie { cluster: deployment.cluster.clone(), write }) as Extension;
        let admin = Admin::new(services.network, settings, move || samples())
            .with_shares_of(limits)
            .with_websockets(sockets.clone())
            .with_extension(Some(console))
            .with_extension(deployment.bookie_metrics.clone().map(of_bookie))
            .with_extension(Some(Arc::new(admin::SchemaRegistryApi(broker.clone()))));
        Ok((services.web_apis.take().into_iter().map(Some).fold(admin, Admin::with_extension), sockets))
    }
}

pub(crate) fn authentication(settings: HttpAuthentication) -> admin::Authentication {
    let HttpAuthentication { authenticator, authenticates_metrics, is_strict } = settings;
    admin::Authentication { authenticator, authenticates_metrics, is_strict }
}

/// Builds the WebSocket service. Its sessions reach this broker through `local`, and other brokers with `options`.
fn sockets(
    keys: &ServingKeys,
    budget: &Budget,
    network: &Network,
    local: LocalPort,
    options: ClientOptions,
) -> Result<WebSockets, UrlError> {
    let settings = websocket::Settings {
        max_frame_bytes: keys.web_socket_max_frame_bytes.0 as usize,
        idle_timeout: Duration::from_millis(keys.web_socket_idle_timeout_ms.0.into()),
        ping_every: u64::try_from(keys.web_socket_ping_seconds)
            .ok()
            .filter(|every| *every > 0)
            .map(Duration::from_secs),
        shared_memory_bytes: budget.web_sockets(),
    };
    let config = network.broker().config();
    let own_url = config.service_url_tls.as_ref().filter(|_| options.tls.is_some()).unwrap_or(&config.service_url);
    let connect = Box::new(move |caller| local.connect(caller));
    Ok(WebSockets::new(websocket::Brokers { own_url: own_url.parse()?, connect, options }, network.clone(), settings))
}
