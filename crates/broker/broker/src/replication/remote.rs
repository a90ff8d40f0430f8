//! The clients of a remote cluster, made from its registration under `/admin/clusters`.
//!
//! **Invariant:** every address that a replicator dials comes from that registration, which only a superuser can write,
//! or from the answers of the cluster that it names. A tenant can only choose among the clusters that it is allowed.
//! A copy gets no client of another cluster.
//!
//! Errors are sentences for the `reason` in the statistics, because all of them are answered by trying again.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, ClientOptions, Credentials, ServiceUrl};
use http_client::{Method, StatusCode, escaped, header};
use ledger::ErrorChain;
use parking_lot::Mutex;
use policies::ClusterData;
use pulsar_proto::TopicName;
use runtime::clock::since_start;
use runtime::{HashMap, TaskKind};
use serde_json::Value;
use tls::{ClientSettings, ClientTls, Identity};

use super::Replication;

/// How long a registration is used without reading it again, so that thousands of retrying links share one read.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// The key of this broker's own cluster among the remote ones. No cluster has this name.
const OWN: &str = "";

/// A dead connection is noticed after two to three times this.
const KEEP_ALIVE: Duration = Duration::from_secs(8);

const HTTP_LIMITS: http_client::Limits = http_client::Limits { time: Duration::from_secs(20), response_bytes: 1 << 20 };
const MAX_REDIRECTS: usize = 5;

/// The remote clusters that are in use, each with the time at which its registration was last read.
#[derive(Default)]
pub(super) struct RemoteClusters(Mutex<HashMap<String, (Arc<Remote>, Duration)>>);

/// One version of a remote cluster's registration.
pub(super) struct Remote {
    name: String,
    data: ClusterData,
    /// Whether the broker's own client settings were known when `options` was made.
    has_own_options: bool,
    options: ClientOptions,
    /// The clients by service URL, tenant and shard. The remote broker stops reading a connection whose tenant it holds
    /// back, and the tasks of a connection run on the thread that opened it.
    clients: Mutex<HashMap<(String, String, usize), Client>>,
}

impl Replication {
    /// Returns a cluster to which the topic may be replicated.
    pub(super) async fn remote_cluster(&self, cluster: &str, topic: &TopicName) -> Result<Arc<Remote>, String> {
        self.copy_status.require_original().await.map_err(|copy| copy.to_string())?;
        // Policies are checked when they are set, but a producer can write topic-level policies directly.
        let namespace = topic.namespace();
        let tenant = self.tenancy.cached_tenant(namespace.tenant()).await.map_err(|error| error.message)?;
        if !tenant.is_some_and(|tenant| tenant.allowed_clusters.iter().any(|allowed| allowed == cluster)) {
            return Err(format!(
                "cluster {cluster} is not among the allowed clusters of tenant {}",
                namespace.tenant()
            ));
        }
        let known = self.remote_clusters.0.lock().get(cluster).cloned();
        match known {
            Some((remote, read_at)) if since_start() < read_at + FRESH_FOR => Ok(remote),
            Some(_) | None => self.read_remote_cluster(cluster).await,
        }
    }

    /// Returns this broker's own cluster, as reached at the broker's advertised address.
    pub(super) async fn own_cluster(&self) -> Result<Arc<Remote>, String> {
        self.read_remote_cluster(OWN).await
    }

    /// Closes the connections to this broker's own cluster, which would be reported as lost when its listeners stop.
    pub(crate) async fn close_own_cluster(&self) {
        let own = self.remote_clusters.0.lock().get(OWN).map(|(own, _)| own.clone());
        let clients: Vec<Client> = own.map_or_else(Vec::new, |own| own.clients.lock().values().cloned().collect());
        for client in clients {
            client.close().await;
        }
    }

    /// Disconnects from the clusters whose registration has changed, whose links then use the new one. Also closes the
    /// clients of the tenants that have been deleted.
    pub(super) async fn refresh_remote_clusters(&self) {
        let names: Vec<String> = self.remote_clusters.0.lock().keys().cloned().collect();
        for name in names {
            // The links meet the same error and report it.
            let Ok(remote) = self.read_remote_cluster(&name).await else { continue };
            let tenants = BTreeSet::from_iter(remote.clients.lock().keys().map(|(_, tenant, _)| tenant.clone()));
            for tenant in tenants {
                if matches!(self.tenancy.cached_tenant(&tenant).await, Ok(None)) {
                    self.close_clients(&remote, |of| of == tenant);
                }
            }
        }
    }

    fn close_clients(&self, remote: &Remote, is_of: impl Fn(&str) -> bool) {
        remote.clients.lock().retain(|(_, tenant, shard), client| {
            let is_closed = is_of(tenant);
            if is_closed {
                let (kind, client) = (TaskKind::Connection("closing a remote cluster's client"), client.clone());
                self.shards.spawn_on(*shard, kind, move || async move { client.close().await });
            }
            !is_closed
        });
    }

    async fn read_remote_cluster(&self, cluster: &str) -> Result<Arc<Remote>, String> {
        let data = match cluster {
            OWN => Some(ClusterData {
                broker_service_url: Some(self.config.service_url.clone()),
                broker_service_url_tls: self.config.service_url_tls.clone(),
                ..ClusterData::default()
            }),
            _ => self.tenancy.cluster(cluster).await.map_err(|error| error.message)?,
        };
        let own = self.peers.get().map(|peers| peers.client_options());
        let mut all = self.remote_clusters.0.lock();
        if let Some((remote, read_at)) = all.get_mut(cluster)
            && Some(&remote.data) == data.as_ref()
            && remote.has_own_options == own.is_some()
        {
            *read_at = since_start();
            return Ok(remote.clone());
        }
        if let Some((outdated, _)) = all.remove(cluster) {
            self.close_clients(&outdated, |_| true);
        }
        let data = data.ok_or_else(|| format!("cluster {cluster} is not registered: use `clusters create`"))?;
        let has_own_options = own.is_some();
        let options = ClientOptions {
            connections_per_broker: self.config.replication.connections_per_broker.div_ceil(self.shards.all().len()),
            keep_alive: KEEP_ALIVE,
            ..client_options(&data, own.unwrap_or_default()).map_err(|why| format!("cluster {cluster}: {why}"))?
        };
        let remote =
            Arc::new(Remote { name: cluster.to_owned(), data, has_own_options, options, clients: Mutex::default() });
        all.insert(cluster.to_owned(), (remote.clone(), since_start()));
        Ok(remote)
    }
}

/// The settings of the registration, and the broker's own (`own`) where it has none.
fn client_options(data: &ClusterData, own: ClientOptions) -> Result<ClientOptions, String> {
    let text = |field: &str| data.rest.get(field).and_then(Value::as_str).filter(|text| !text.trim().is_empty());
    let is_set = |field: &str| data.rest.get(field).and_then(Value::as_bool) == Some(true);
    if text("proxyServiceUrl").is_some() {
        return Err(
            "SNI proxies (proxyServiceUrl) are not supported: give a Pulsar proxy as brokerServiceUrl".to_owned()
        );
    }
    if is_set("brokerClientTlsEnabledWithKeyStore") {
        return Err("Java key stores are not supported: give PEM files".to_owned());
    }
    let credentials = match (text("authenticationPlugin"), text("authenticationParameters").unwrap_or_default()) {
        // The admin API must not be a way to run programs on the broker's machine, or to read its environment.
        (Some(_), parameters) if ["exec:", "env:"].iter().any(|kind| parameters.trim().starts_with(kind)) => {
            return Err("a cluster's token must be given as text or as a file".to_owned());
        }
        (Some(plugin), parameters) => {
            Credentials::from_plugin(plugin, parameters).map_err(|error| ErrorChain(&error).to_string())?
        }
        (None, _) => own.credentials.clone(),
    };
    let files = text("brokerClientCertificateFilePath").zip(text("brokerClientKeyFilePath"));
    let files = files.map(|(certificates, key)| Identity { certificates: certificates.into(), key: key.into() });
    let settings = ClientSettings {
        trusted: text("brokerClientTrustCertsFilePath").map(PathBuf::from),
        identity: text("authenticationPlugin").and(credentials.certificate()).cloned().or(files),
        allow_insecure: is_set("tlsAllowInsecureConnection"),
        ..ClientSettings::default()
    };
    let has_settings = settings.trusted.is_some() || settings.identity.is_some() || settings.allow_insecure;
    let has_plaintext_url = given(&data.broker_service_url).or(given(&data.service_url)).is_some();
    let tls = match own.tls {
        Some(own) if !has_settings => Some(own),
        None if !is_set("brokerClientTlsEnabled") && has_plaintext_url => None,
        Some(_) | None => Some(ClientTls::new(settings).map_err(|error| ErrorChain(&error).to_string())?),
    };
    Ok(ClientOptions {
        tls,
        credentials,
        listener: text("listenerName").map(str::to_owned),
        ..ClientOptions::default()
    })
}

fn given(url: &Option<String>) -> Option<&str> {
    url.as_deref().filter(|url| !url.is_empty())
}

impl Remote {
    /// Returns the client with which a task on this shard reaches the topic.
    pub(super) async fn client(&self, topic: &TopicName, shard: usize) -> Result<Client, String> {
        let is_tls = self.options.tls.is_some();
        let url = match given(if is_tls { &self.data.broker_service_url_tls } else { &self.data.broker_service_url }) {
            Some(url) => url.to_owned(),
            // As in Pulsar, the web address is enough.
            None => {
                let kind = if topic.cluster().is_some() { "destination" } else { "topic" };
                let listener = self.options.listener.as_deref().map(|name| format!("?listenerName={}", escaped(name)));
                let path = format!("/lookup/v2/{kind}/{}{}", topic.rest_path(), listener.unwrap_or_default());
                let owner = self.call(Method::GET, &path, String::new(), &[]).await?;
                owner[if is_tls { "brokerUrlTls" } else { "brokerUrl" }].as_str().unwrap_or_default().to_owned()
            }
        };
        let parsed = url.parse::<ServiceUrl>().map_err(|error| error.to_string())?;
        if parsed.is_tls() != is_tls {
            return Err(format!("{url} does not fit the cluster's TLS settings"));
        }
        let key = (url, topic.tenant().to_owned(), shard);
        Ok(self.clients.lock().entry(key).or_insert_with(|| Client::new(parsed, self.options.clone())).clone())
    }

    pub(super) fn has_admin_url(&self) -> bool {
        given(if self.options.tls.is_some() { &self.data.service_url_tls } else { &self.data.service_url }).is_some()
    }

    /// Calls the admin API for a topic. The statuses in `accepted` count as success.
    pub(super) async fn call_topic(
        &self,
        method: Method,
        topic: &TopicName,
        rest: &str,
        body: String,
        accepted: &[StatusCode],
    ) -> Result<(), String> {
        let root = if topic.cluster().is_some() { "/admin" } else { "/admin/v2" };
        let path = format!("{root}/{}/{}/{}{rest}", topic.domain(), topic.namespace_str(), escaped(topic.local_name()));
        self.call(method, &path, body, accepted).await.map(drop)
    }

    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: String,
        accepted: &[StatusCode],
    ) -> Result<Value, String> {
        let (field, urls) = match self.options.tls {
            Some(_) => ("serviceUrlTls", &self.data.service_url_tls),
            None => ("serviceUrl", &self.data.service_url),
        };
        let (scheme, hosts) = given(urls)
            .and_then(|urls| urls.trim_end_matches('/').split_once("://"))
            .ok_or_else(|| format!("cluster {} has no {field}: set it with `clusters update`", self.name))?;
        let mut failed = String::new();
        for host in hosts.split(',') {
            match self.send(&method, format!("{scheme}://{host}{path}"), Bytes::from(body.clone())).await {
                Ok((status, value)) if status.is_success() || accepted.contains(&status) => return Ok(value),
                Ok((status, value)) => {
                    let reason = value["reason"]
                        .as_str()
                        .or(value["message"].as_str())
                        .or(status.canonical_reason())
                        .unwrap_or_default();
                    return Err(format!("{reason} (HTTP {})", status.as_u16()));
                }
                Err(why) => failed = why,
            }
        }
        Err(failed)
    }

    /// Sends one request, and follows redirects to other brokers unless they would give up TLS.
    async fn send(&self, method: &Method, mut url: String, body: Bytes) -> Result<(StatusCode, Value), String> {
        let authorization = self.options.credentials.authorization().await;
        let authorization = authorization.map_err(|error| ErrorChain(&error).to_string())?;
        for _ in 0..=MAX_REDIRECTS {
            let mut request =
                http_client::Request { method: method.clone(), body: body.clone(), ..http_client::Request::get(&url) };
            request.headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
            if let Some(value) = authorization.as_ref().and_then(|text| header::HeaderValue::from_str(text).ok()) {
                request.headers.insert(header::AUTHORIZATION, value);
            }
            let answer = http_client::send(request, HTTP_LIMITS, self.options.tls.as_ref()).await;
            let answer = answer.map_err(|error| ErrorChain(&error).to_string())?;
            let location = answer.headers.get(header::LOCATION).and_then(|location| location.to_str().ok());
            match location.filter(|next| self.options.tls.is_none() || next.starts_with("https://")) {
                Some(next) if answer.status == StatusCode::TEMPORARY_REDIRECT => url = next.to_owned(),
                Some(_) | None => return Ok((answer.status, serde_json::from_slice(&answer.body).unwrap_or_default())),
            }
        }
        Err(format!("cluster {} redirects more than {MAX_REDIRECTS} times", self.name))
    }
}
