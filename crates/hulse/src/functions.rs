//! Assembles the functions worker: inside `hulse standalone` and `hulse broker`, and as `hulse functions-worker`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use broker::api::{Domain, NamespaceName, Packages, TopicName};
use clap::Parser;
use client::{ClientOptions, Credentials, ServiceUrl};
use copy_status::CopyStatus;
use function_model::WorkerInfo;
use function_runtime::BrokerAccess;
pub(crate) use functions_worker::Worker;
use functions_worker::{Rights, Settings, UPLOAD_LIMITS, key_source};
use hulse_config::{FunctionKeys, ListenerConfig, ProcessKind, ServingKeys, Values, WorkerKeys};
use metadata::{ConnectOptions, MetadataStore};
use runtime::TaskKind;
use runtime::net::BoundPort;
use tls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tls::{ClientSettings, ClientTls};
use tracing::{info, warn};
use x509_cert::der::Decode as _;

use crate::frontend::WorkerHost;
use crate::http_api::{self, Extension};
use crate::process::{self, AnyError, Log, ShutdownSignal};
use crate::{listeners, origins, outbound_tls, tls_ports};

pub(crate) const OPEN_TO_ALL: &str = "  WARNING   anyone who can reach this address can run code on this machine: \
    set authenticationEnabled=true, or bindAddress=127.0.0.1";

#[derive(Debug, Parser)]
#[command(after_help = format!(
    "Besides these keys it uses those of a broker for functions, TLS and authentication (`hulse keys`):\n\n{}",
    hulse_config::format_table(WorkerKeys::rows())
))]
pub(crate) struct Args {
    /// Configuration file in the format of functions_worker.yml
    #[arg(short, long, value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[command(flatten)]
    log: Log,
}

/// The parsed configuration of a worker, before its addresses are known.
#[derive(Clone)]
pub(crate) struct FunctionsConfig {
    keys: FunctionKeys,
    /// The data directory of a standalone server.
    data_dir: Option<PathBuf>,
    /// The data directory of a node.
    node_dir: Option<PathBuf>,
    /// The files of the server that no function may read.
    hidden: Vec<PathBuf>,
    closed_ports: BTreeSet<u16>,
    unused_keys: Vec<String>,
    has_anonymous_role: bool,
    trusted: Option<PathBuf>,
    /// The server's own certificate.
    certificate: Option<PathBuf>,
    verifies_host: bool,
    /// Whether `httpMaxRequestSize` is set, so that it also limits uploads.
    has_body_limit: bool,
}

impl FunctionsConfig {
    /// `file` is a `functions_worker.yml`, and `conf` the file that `values` come from.
    pub(crate) fn read(
        values: &mut Values,
        file: Option<&Path>,
        conf: Option<&Path>,
        data_dir: Option<&Path>,
    ) -> Result<Self, AnyError> {
        let unused_keys =
            file.map(|file| values.add_worker_file(file, false, parse_yaml)).transpose()?.unwrap_or_default();
        Self::parse(values, [file, conf, data_dir], unused_keys)
    }

    fn parse(values: &Values, paths: [Option<&Path>; 3], unused_keys: Vec<String>) -> Result<Self, AnyError> {
        let given = |key| values.text(key).filter(|text| !text.is_empty());
        let secrets = [
            "tokenSecretKey",
            "basicAuthConf",
            "tlsKeyFilePath",
            "brokerClientKeyFilePath",
            "tlsKeyStore",
            "brokerClientTlsKeyStore",
            "bookkeeperTLSKeyFilePath",
            "bookkeeperTLSKeyStorePasswordPath",
            "brokerClientAuthenticationParameters",
        ];
        let secrets = secrets.into_iter().filter_map(given).map(|text| Path::new(text.trim_start_matches("file://")));
        let keys = FunctionKeys::parse(values)?;
        keys.isolation
            .parse::<function_runtime::Isolation>()
            .map_err(|_| "functionIsolation must be none, basic or strict")?;
        Ok(Self {
            closed_ports: closed_ports(&keys, values, paths[2].is_some())?,
            keys,
            data_dir: paths[2].map(Path::to_owned),
            node_dir: None,
            hidden: paths
                .into_iter()
                .flatten()
                .chain(secrets.filter(|path| path.is_file()))
                .map(Path::to_owned)
                .collect(),
            unused_keys,
            has_anonymous_role: given("anonymousUserRole").is_some(),
            trusted: given("brokerClientTrustCertsFilePath").map(PathBuf::from),
            certificate: given("tlsCertificateFilePath").map(PathBuf::from),
            verifies_host: given("tlsHostnameVerificationEnabled")
                .is_none_or(|text| !text.eq_ignore_ascii_case("false")),
            has_body_limit: given("httpMaxRequestSize")
                .is_some_and(|text| text.parse::<i64>().is_ok_and(|bytes| bytes > 0)),
        })
    }

    /// Keeps functions away from these directories.
    pub(crate) fn hiding(mut self, folders: &[String]) -> Self {
        self.hidden.extend(folders.iter().map(PathBuf::from));
        self
    }

    /// Keeps functions away from the files and ports of a node's bookie.
    pub(crate) fn on_node(mut self, data_dir: &Path, bookie: &hulse_config::Bookie) -> Self {
        let folders = [&bookie.journal_directory, &bookie.journal_directories, &bookie.ledger_directories];
        let paths = folders.into_iter().flat_map(|folders| &folders.0);
        let paths = paths.chain([&bookie.tls_key_store, &bookie.client_key_store, &bookie.http_server_identity]);
        self.hidden.extend(paths.filter(|path| !path.is_empty()).map(PathBuf::from).chain([data_dir.to_owned()]));
        if self.keys.closed_ports.0.is_empty() {
            self.closed_ports.insert(bookie.bookie_port);
            self.closed_ports.extend(bookie.http_server_enabled.then_some(bookie.http_server_port));
        }
        Self { node_dir: Some(data_dir.to_owned()), ..self }
    }

    /// Each key with its effective value.
    pub(crate) fn runtime(&self) -> &[(&'static str, String)] {
        &self.keys.runtime
    }

    pub(crate) fn with_uploads(&self, limits: admin::Limits) -> admin::Limits {
        admin::Limits { uploads: if self.has_body_limit { &[] } else { UPLOAD_LIMITS }, ..limits }
    }

    /// Returns the worker of a broker, or `None` if it has none. Every broker accepts the tokens of functions.
    pub(crate) async fn embedded(&self, host: WorkerHost<'_>) -> Result<Option<Arc<Worker>>, AnyError> {
        let (store, config) = (host.storage.metadata.clone(), host.broker.config());
        if let Some(authenticator) = host.authenticator {
            authenticator.accept_internal_tokens(key_source(store.clone()));
        }
        let is_standalone = self.data_dir.is_some();
        // The anonymous role may be a tenant's admin, now or later.
        let is_guarded = host.authenticator.is_some() && !self.has_anonymous_role;
        // Nodes go on with the functions of the standalone server that they have grown from, under the same conditions.
        let is_expected = is_standalone || self.node_dir.is_some() && self.has_had_functions(&*store).await?;
        if !self.keys.is_enabled.0.unwrap_or(is_expected && (host.is_loopback || is_guarded)) {
            if is_expected && self.has_had_functions(&*store).await? {
                match self.keys.is_enabled.0 {
                    Some(_) => {
                        info!("stored functions and connectors do not run, because functionsWorkerEnabled=false")
                    }
                    None => warn!(
                        "stored functions and connectors do not run, because anyone who can reach this server could \
                         create one: require authentication, listen on loopback only, or set functionsWorkerEnabled=true"
                    ),
                }
            }
            return Ok(None);
        }
        // A standalone server connects only to itself, so it needs no keys to trust a certificate that has no CA.
        let lacks_tls = is_standalone && host.client.tls.is_none() && host.ports.iter().any(Option::is_none);
        let own_certificate = self.certificate.clone().filter(|file| lacks_tls && is_self_signed(file));
        let tls = match &own_certificate {
            None => host.client.tls.clone(),
            Some(file) => Some(ClientTls::new(ClientSettings {
                trusted: Some(file.clone()),
                checks_host: self.verifies_host,
                ..ClientSettings::default()
            })?),
        };
        let uses_tls = tls.is_some();
        let url = |scheme: &str,
                   port: Option<&BoundPort>,
                   secured: &Option<String>,
                   advertised: &String|
         -> Result<String, AnyError> {
            Ok(match (secured, port) {
                (Some(secured), _) if uses_tls => secured.clone(),
                (_, Some(port)) => format!("{scheme}://{}", reachable(port.local_addr()?)),
                (_, None) => advertised.clone(),
            })
        };
        let service_url = url("pulsar", host.ports[0], &config.service_url_tls, &config.service_url)?;
        let web_service_url = url("http", host.ports[1], &config.web_service_url_tls, &config.web_service_url)?;
        let port = web_service_url.trim_end_matches('/').rsplit(':').next().unwrap_or_default().parse()?;
        let own = WorkerInfo {
            worker_id: default_id(&config.cluster, host.advertised, port),
            worker_hostname: host.advertised.to_owned(),
            port,
        };
        let (urls, copy_status) = ([service_url, web_service_url], host.broker.copy_status().clone());
        let defaults = self.settings(own, &config.cluster, urls, store.clone(), copy_status)?;
        let worker = Worker::new(Settings {
            client: ClientOptions { credentials: Credentials::default(), tls, ..host.client.clone() },
            instance_access: BrokerAccess {
                tls_trust_certs: own_certificate.or_else(|| self.trusted.clone()),
                ..defaults.instance_access
            },
            is_authentication_enabled: host.authenticator.is_some(),
            rights: Rights::Broker(host.broker.clone()),
            refuses_proxies: !is_guarded && self.keys.is_enabled.0.is_none(),
            lease: defaults.lease.filter(|_| !is_standalone),
            packages: Some(Packages::new(store, host.storage.ledgers.clone())),
            ..defaults
        });
        if !is_standalone || self.has_had_functions(&*host.storage.metadata).await? {
            worker.start();
        }
        if self.keys.is_enabled.0.is_some() {
            // Testcontainers' Pulsar module waits for these words.
            info!("Function worker service started");
        }
        Ok(Some(worker))
    }

    /// Whether a worker has ever joined this cluster, so that there may be functions to run.
    async fn has_had_functions(&self, store: &dyn MetadataStore) -> Result<bool, AnyError> {
        let namespace = NamespaceName::parse(&self.keys.namespace).ok();
        let topic = namespace.and_then(|name| TopicName::of(Domain::Persistent, &name, &self.keys.metadata_topic).ok());
        let Some(topic) = topic else { return Ok(false) };
        Ok(store.exists(&format!("/managed-ledgers/{}", topic.managed_ledger_name())).await?)
    }

    /// Returns the settings of a worker without security.
    fn settings(
        &self,
        own: WorkerInfo,
        cluster: &str,
        [service_url, web_service_url]: [String; 2],
        store: Arc<dyn MetadataStore>,
        copy_status: CopyStatus,
    ) -> Result<Settings, AnyError> {
        let keys = &self.keys;
        if !self.unused_keys.is_empty() {
            warn!(
                keys = self.unused_keys.join(", "),
                "these keys of the functions worker's configuration file have no effect"
            );
        }
        let path = |text: &str| (!text.is_empty()).then(|| PathBuf::from(text));
        let default_directory = match self.data_dir.as_ref().or(self.node_dir.as_ref()) {
            Some(data_dir) => data_dir.join("functions"),
            None => Path::new("download/pulsar_functions").join(function_model::safe_file_name(&own.worker_id)),
        };
        let namespace =
            NamespaceName::parse(&keys.namespace).map_err(|error| format!("pulsarFunctionsNamespace: {error}"))?;
        let topic = |local: &str| TopicName::of(Domain::Persistent, &namespace, local);
        let whole = |pattern: &String| patterns::Pattern::whole(pattern);
        Ok(Settings {
            own,
            uses_https: web_service_url.starts_with("https:"),
            process_metrics: crate::samples::process_page,
            service_url: service_url.parse::<ServiceUrl>()?,
            instance_access: BrokerAccess {
                service_url,
                web_service_url: Some(web_service_url.clone()),
                tls_trust_certs: self.trusted.clone(),
                tls_verify_hostname: self.verifies_host,
                ..BrokerAccess::default()
            },
            web_service_url,
            client: ClientOptions::default(),
            is_authentication_enabled: false,
            rights: Rights::Own(None),
            refuses_proxies: false,
            metadata_topic: topic(&keys.metadata_topic)?,
            assignments_topic: topic(&keys.assignments_topic)?,
            coordination_topic: topic(&keys.coordination_topic)?,
            namespace,
            compacts_metadata: keys.compacts_metadata,
            store,
            copy_status,
            lease: Some(Duration::from_millis(keys.lease_ms.0.max(1000).into())),
            packages: None,
            functions_directory: keys.functions_directory.clone().into(),
            connectors_directory: keys.connectors_directory.clone().into(),
            allowed_connector_urls: (keys.connector_url_patterns.0.iter().map(whole))
                .collect::<Result<_, _>>()
                .map_err(|error| format!("additionalEnabledConnectorUrlPatterns: {error}"))?,
            allowed_urls: (keys.url_patterns.0.iter().map(whole))
                .collect::<Result<_, _>>()
                .map_err(|error| format!("additionalEnabledFunctionsUrlPatterns: {error}"))?,
            state_bytes: keys.state_bytes.0.into(),
            runtime: function_runtime::Settings {
                isolation: keys.isolation.parse().map_err(|_| "invalid functionIsolation")?,
                runs_as_root: keys.runs_as_root,
                python: keys.python.clone().into(),
                python_indexes: keys.installs_dependencies.then(|| function_runtime::PythonIndexes {
                    main: Some(keys.python_index.clone()).filter(|url| !url.is_empty()),
                    extra: Some(keys.python_extra_index.clone()).filter(|url| !url.is_empty()),
                }),
                java: path(&keys.java),
                java_jars: path(&keys.java_jars),
                readable: keys.readable.0.iter().map(PathBuf::from).collect(),
                file_directories: keys.file_directories.0.iter().map(PathBuf::from).collect(),
                aws_tenants: keys.aws_tenants.0.clone(),
                hidden: self.hidden.clone(),
                closed_ports: self.closed_ports.clone(),
                cluster: cluster.to_owned(),
                ..function_runtime::Settings::new(std::path::absolute(
                    path(&keys.directory).unwrap_or(default_directory),
                )?)
            },
        })
    }
}

pub(crate) fn check_instances(monitor: &conditions::Monitor, worker: &Arc<Worker>) {
    let worker = worker.clone();
    let check = move |found: &mut conditions::Findings| worker.judge_instances(found);
    monitor.add("the functions", crate::monitoring::SHORT_PERIOD, check);
}

/// Returns the routes that a broker's worker adds to its REST API.
pub(crate) fn web_apis(worker: Option<&Arc<Worker>>) -> Vec<Extension> {
    Vec::from_iter(worker.map(|worker| worker.clone() as Extension))
}

/// Keeps only the line of an error, because its message may quote a secret.
fn parse_yaml(file: &[u8]) -> Result<BTreeMap<String, serde_json::Value>, u64> {
    yaml_file::read_as_written(file).map_err(|error| error.line)
}

/// Metadata stores and bookies usually serve whoever connects, and they hold the key of the worker's tokens and the data
/// of all tenants.
fn closed_ports(keys: &FunctionKeys, values: &Values, is_standalone: bool) -> Result<BTreeSet<u16>, AnyError> {
    const ZOOKEEPER_ETCD_BOOKIE: [u16; 3] = [2181, 2379, 3181];
    const STORE_KEYS: [&str; 5] = [
        "metadataStoreUrl",
        "zookeeperServers",
        "configurationMetadataStoreUrl",
        "configurationStoreServers",
        "bookkeeperMetadataServiceUri",
    ];
    if is_standalone || !keys.closed_ports.0.is_empty() {
        let ports = keys.closed_ports.0.iter().map(|port| port.parse()).filter(|port| *port != Ok(0));
        return Ok(ports
            .collect::<Result<_, _>>()
            .map_err(|_| "functionClosedPorts must be ports, separated by commas")?);
    }
    let servers = STORE_KEYS.into_iter().filter_map(|key| values.text(key)).flat_map(|url| url.split([',', ';', '/']));
    let ports = servers.filter_map(|server| server.rsplit_once(':')?.1.trim().parse().ok());
    Ok(ports.chain(ZOOKEEPER_ETCD_BOOKIE).collect())
}

/// Whether the first certificate of a PEM file names itself as its issuer.
fn is_self_signed(file: &Path) -> bool {
    let text = tls::pem_text(&std::fs::read(file).unwrap_or_default());
    let first = CertificateDer::from_pem_slice(text.as_bytes())
        .ok()
        .and_then(|der| x509_cert::Certificate::from_der(&der).ok());
    first.is_some_and(|first| first.tbs_certificate().issuer() == first.tbs_certificate().subject())
}

fn default_id(cluster: &str, host: &str, port: u16) -> String {
    format!("c-{cluster}-fw-{host}-{port}")
}

/// Returns an address at which this machine reaches a socket that is bound to `bound`.
fn reachable(bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified() { SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), bound.port()) } else { bound }
}

/// Runs `hulse functions-worker` until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let mut values = Values::read(listeners::known_keys(), ProcessKind::Broker, None, &args.sets)?;
    let mut unused = args
        .conf
        .as_deref()
        .map(|file| values.add_worker_file(file, true, parse_yaml))
        .transpose()?
        .unwrap_or_default();
    let is_used = |key: &str| WorkerKeys::is_known(key) || listeners::known_keys().is_used(ProcessKind::Broker, key);
    unused.extend(
        args.sets.iter().filter_map(|set| set.split('=').next()).filter(|key| !is_used(key)).map(str::to_owned),
    );
    let config = FunctionsConfig::parse(&values, [args.conf.as_deref(), None, None], unused)?;
    args.log.start();
    process::start_and_serve(async |shutdown| serve(&values, config, shutdown).await)
}

async fn serve(values: &Values, config: FunctionsConfig, shutdown: ShutdownSignal) -> Result<(), AnyError> {
    let (keys, listener, serving) =
        (WorkerKeys::parse(values)?, ListenerConfig::parse(values)?, ServingKeys::parse(values)?);
    let Some(store_url) = [&keys.store, &keys.configuration_store].into_iter().find(|url| !url.is_empty()) else {
        return Err(
            "a functions worker needs the brokers' metadata store: set metadataStoreUrl, such as zk:HOST:2181".into()
        );
    };
    let authentication =
        listener.authentication.listener_authentication()?.map(|(_, http)| http_api::authentication(http));
    let is_tls = keys.service_url.starts_with("pulsar+ssl:").then_some(true).or(listener.broker_client_tls.is_on.0);
    let credentials = listener.authentication.own_credentials()?;
    let client = outbound_tls::to_brokers_with_switch(
        ("brokerClientTlsEnabled", is_tls),
        &listener.broker_client_tls,
        credentials,
    )?;
    crate::exposure::check(values)?;
    let address = keys.bind_address.0;
    let mut sockets = vec![(listeners::listen_at(address, keys.port, "workerPort")?, None)];
    if tls_ports::key_requiring_tls(&listener.tls).is_some() {
        let port = keys.port_tls.0.ok_or("TLS needs a port: set workerPortTls")?;
        sockets.push((
            listeners::listen_at(address, port, "workerPortTls")?,
            Some(tls_ports::server_tls(&listener.tls.for_https())?),
        ));
    }
    let uses_https = client.tls.is_some() && sockets.len() > 1;
    let (port, host) =
        (sockets[usize::from(uses_https)].0.local_addr()?.port(), keys.host.before_port().unwrap_or_default());
    let worker_id = if keys.id.is_empty() { default_id(&keys.cluster, &host, port) } else { keys.id.clone() };
    let ready = format!(
        "{}\n  worker    {worker_id}\n  REST      http://{}",
        process::ready_line(),
        sockets[0].0.local_addr()?
    );
    let store =
        metadata_remote::connect_server(&store_url.parse::<metadata::Address>()?, &ConnectOptions::default()).await?;
    // A worker has no credentials for the store, so it may not be allowed to read the brokers' nodes.
    crate::release::check_supports(&*store).await?;
    let in_force = cluster_version::stored(&*store).await.unwrap_or(cluster_version::ClusterVersion::NEWEST);
    let _credentials = match &authentication {
        Some(admin::Authentication { authenticator, .. }) => {
            authenticator.accept_internal_tokens(key_source(store.clone()));
            Some(authenticator.follow_if_allowed(Some(&store)).await?)
        }
        None => None,
    };
    let monitor = crate::monitoring::start_for_process(&worker_id);
    crate::monitoring::check_store(monitor, &*store);
    let own = WorkerInfo { worker_id, worker_hostname: host.clone(), port };
    let copy_status = CopyStatus::open(store.clone()).await?;
    // The task ends with the store.
    runtime::spawn(TaskKind::Critical("following the status of a copy"), copy_status.clone().follow());
    let urls = [keys.service_url.clone(), keys.web_service_url.clone()];
    let defaults = config.settings(own, &keys.cluster, urls, store.clone(), copy_status)?;
    let authorization = serving.authorization_enabled.then(|| authorization::Authorization {
        super_users: serving.super_user_roles.0.clone(),
        read_only: serving.read_only_roles.0.clone(),
        wildcards: serving.authorization_allow_wildcards_matching,
    });
    let worker = Worker::new(Settings {
        uses_https,
        client,
        is_authentication_enabled: authentication.is_some(),
        rights: Rights::Own(authorization.clone()),
        ..defaults
    });
    worker.start();
    check_instances(monitor, &worker);
    cli_tools::print_line(&ready);
    if authentication.is_none() && !address.is_loopback() {
        cli_tools::print_line(OPEN_TO_ALL);
    }
    let origins = origins::for_clients(&listener).with_hosts([&*host]);
    let to_listener = |(socket, tls)| admin::Listener::new(socket, tls, &origins);
    let listeners = sockets.into_iter().map(to_listener).collect::<std::io::Result<_>>()?;
    let limits = config.with_uploads(listener.limits.http_limits(process::max_open_files()));
    let web = runtime::spawn(
        TaskKind::Critical("HTTP server"),
        admin::serve_extension(
            listeners,
            limits,
            authentication,
            authorization,
            in_force,
            worker.clone(),
            Box::pin(std::future::pending()),
        ),
    );

    let result = shutdown.wait_unless(cluster_version::until_unsupported(&*store)).await;
    monitor.stop();
    worker.stop().await;
    web.abort();
    store.close().await;
    info!("server stopped");
    result
}
