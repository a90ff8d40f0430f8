//! The HTTP ports of a bookie: the admin API, and a separate metrics port if the configuration asks for one.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use admin::{Listener, OriginCheck};
use bookie_server::http::{self, Access, Family, Kind, Metric, Router};
use hulse_config::Bookie as Keys;
use runtime::TaskKind;
use runtime::net::BoundPort;
use thiserror::Error;
use tls::{ClientAuth, Identity, ProtocolSettings, ServerSettings, ServerTls, TlsError};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::warn;

use crate::{origins, samples};

/// HTTP ports that are bound but not served yet.
pub(crate) struct HttpPorts {
    admin: Option<BoundPort>,
    /// The TLS settings of the admin port.
    tls: Option<ServerTls>,
    metrics: Option<BoundPort>,
    origins: OriginCheck,
}

/// The running HTTP servers of a bookie.
pub(crate) struct HttpServers {
    /// The address of the admin port, if it is enabled.
    pub(crate) address: Option<SocketAddr>,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

/// The reason why an HTTP port cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum WebError {
    #[error(
        "cannot listen on {host}:{port} ({key}); another program may use the port: choose one with --set {key}=PORT"
    )]
    Listen { key: &'static str, host: String, port: u16, source: std::io::Error },
    #[error("httpServerTlsEnable needs httpServerKeyStorePath: certificate and private key in one PEM file")]
    NoFile,
    #[error("cannot serve the admin API over HTTPS")]
    Tls(#[from] TlsError),
}

impl HttpPorts {
    pub(crate) fn bind(keys: &Keys) -> Result<HttpPorts, WebError> {
        let is_prometheus = keys.stats_provider_class.ends_with("PrometheusMetricsProvider");
        // As in BookKeeper, the admin port also serves the metrics, so they need no separate port if it is enabled.
        let own_port = is_prometheus && keys.prometheus_stats_http_enable && !keys.http_server_enabled;
        let admin = || listen("httpServerPort", &keys.http_server_host, keys.http_server_port);
        let metrics =
            || listen("prometheusStatsHttpPort", &keys.prometheus_stats_http_address, keys.prometheus_stats_http_port);
        let hosts = [&*keys.advertised_address, &*keys.http_server_host, &*keys.prometheus_stats_http_address];
        let is_authenticated = keys.http_server_enabled && keys.http_server_tls && !keys.http_server_trusted.is_empty();
        let origins =
            if is_authenticated { OriginCheck::default() } else { origins::allowing(&keys.allowed_origins.0) };
        Ok(HttpPorts {
            origins: origins.with_hosts(hosts),
            tls: keys.http_server_tls.then(|| tls(keys)).transpose()?,
            admin: keys.http_server_enabled.then(admin).transpose()?,
            metrics: own_port.then(metrics).transpose()?,
        })
    }

    /// Serves `pages` on the admin port and only `metrics` on the metrics port, to the clients that `access` admits.
    pub(crate) fn serve(
        self,
        pages: Router,
        metrics: Router,
        access: &watch::Receiver<Access>,
    ) -> std::io::Result<HttpServers> {
        let [pages, metrics] = [pages, metrics].map(|router| http::guarded(router, access.clone()));
        let (stop, stopping) = watch::channel(false);
        let stopped = || {
            let mut stopping = stopping.clone();
            async move {
                // Dropping the sender also stops the servers.
                let _ = stopping.wait_for(|stop| *stop).await;
            }
        };
        let address = self.admin.as_ref().map(BoundPort::local_addr).transpose()?;
        let mut tasks = Vec::new();
        if let Some(listener) = self.admin {
            let listener = Listener::new(listener, self.tls, &self.origins)?;
            tasks.push(runtime::spawn(TaskKind::Duty("HTTP server"), http::serve(listener, pages, stopped())));
        }
        if let Some(listener) = self.metrics {
            let listener = Listener::new(listener, None, &self.origins)?;
            tasks.push(runtime::spawn(TaskKind::Duty("metrics server"), http::serve(listener, metrics, stopped())));
        }
        Ok(HttpServers { address, stop, tasks })
    }
}

impl HttpServers {
    /// Stops the servers. Requests in progress get a short grace period, enough for a client that reads its response.
    pub(crate) async fn stop(self) {
        const GRACE_PERIOD: std::time::Duration = std::time::Duration::from_secs(2);
        let _ = self.stop.send(true);
        for task in self.tasks {
            let abort = task.abort_handle();
            match tokio::time::timeout(GRACE_PERIOD, task).await {
                Ok(Ok(())) => {}
                Ok(Err(problem)) => warn!(?problem, "the admin HTTP server stopped unexpectedly"),
                Err(_) => abort.abort(),
            }
        }
    }
}

fn tls(keys: &Keys) -> Result<ServerTls, WebError> {
    if keys.http_server_identity.is_empty() {
        return Err(WebError::NoFile);
    }
    tls::set_store_password(&keys.http_server_identity, &keys.http_key_password);
    tls::set_store_password(&keys.http_server_trusted, &keys.http_trust_password);
    let file = PathBuf::from(&keys.http_server_identity);
    let trusted = (!keys.http_server_trusted.is_empty()).then(|| PathBuf::from(&keys.http_server_trusted));
    Ok(ServerTls::new(ServerSettings {
        identity: Identity { certificates: file.clone(), key: file },
        clients: if trusted.is_some() { ClientAuth::Required } else { ClientAuth::Optional },
        trusted,
        protocol_settings: ProtocolSettings::default(),
        refresh: None,
        protocols: vec![b"http/1.1".to_vec()],
    })?)
}

fn listen(key: &'static str, host: &str, port: u16) -> Result<BoundPort, WebError> {
    let open = || {
        let address = (host, port).to_socket_addrs()?.next();
        let address = address.ok_or_else(|| std::io::Error::other("the host has no address"))?;
        BoundPort::bind(address)
    };
    open().map_err(|source| WebError::Listen { key, host: host.to_owned(), port, source })
}

/// Returns the operating system's metrics of this process.
pub(crate) fn process_metrics() -> Vec<Family> {
    families(samples::process())
}

pub(crate) fn families(samples: Vec<admin::Sample>) -> Vec<Family> {
    let metric = |sample: &admin::Sample| Metric { suffix: "", labels: sample.labels.clone(), value: sample.value };
    let family = |same: &[admin::Sample]| Family {
        name: same[0].name.to_owned(),
        kind: if same[0].kind == "counter" { Kind::Counter } else { Kind::Gauge },
        metrics: same.iter().map(metric).collect(),
    };
    samples.chunk_by(|one, next| one.name == next.name).map(family).collect()
}
