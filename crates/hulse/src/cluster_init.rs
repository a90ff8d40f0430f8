//! `hulse initialize-cluster-metadata`: creates the metadata that a cluster needs before its first broker starts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use broker::NewCluster;
use broker::api::ClusterData;
use clap::Parser;
use metadata::{Address, ConnectOptions, MetadataStore};
use runtime::random;
use serde_json::Value;

use crate::machine::{Machine, RealMachine};
use crate::process::{AnyError, stop_signal};

/// The options have the same names and meanings as in Pulsar.
#[derive(Debug, Parser)]
#[command(after_help = "\
Run this once for each cluster; running it again leaves existing metadata unchanged. Then start bookies and brokers:
  hulse initialize-cluster-metadata -c demo -md zk:zk1:2181,zk2:2181 -uw http://pulsar:8080 -ub pulsar://pulsar:6650")]
pub(crate) struct Args {
    /// Name of the new cluster
    #[arg(short = 'c', long)]
    cluster: String,
    /// URL of the cluster's metadata store: zk:host:2181,host:2181 or etcd:http://host:2379 (-md)
    #[arg(long, value_name = "URL", required_unless_present = "zookeeper")]
    metadata_store: Option<Address>,
    /// Legacy form of --metadata-store (-zk)
    #[arg(long, value_name = "HOST:PORT,…", hide = true)]
    zookeeper: Option<Address>,
    /// File with TLS certificates and credentials for the metadata store, as for metadataStoreConfigPath (-mscp)
    #[arg(long, value_name = "FILE")]
    metadata_store_config_path: Option<PathBuf>,
    /// URL of the configuration store, if several clusters share tenants, namespaces and clusters (-cms)
    #[arg(long, value_name = "URL")]
    configuration_metadata_store: Option<Address>,
    /// Legacy form of --configuration-metadata-store (-cs)
    #[arg(long, value_name = "HOST:PORT,…", hide = true, alias = "global-zookeeper")]
    configuration_store: Option<Address>,
    /// File with TLS certificates and credentials for the configuration store (-cmscp)
    #[arg(long, value_name = "FILE")]
    configuration_metadata_store_config_path: Option<PathBuf>,
    /// URL of the cluster's admin REST API for clients and other clusters: http://host:8080 (-uw)
    #[arg(long, value_name = "URL", value_parser = url("http://"))]
    web_service_url: String,
    /// HTTPS URL of the cluster's admin REST API (-tw)
    #[arg(long, value_name = "URL", value_parser = url("https://"))]
    web_service_url_tls: Option<String>,
    /// URL at which clients reach the cluster's brokers: pulsar://host:6650 (-ub)
    #[arg(long, value_name = "URL", value_parser = url("pulsar://"))]
    broker_service_url: Option<String>,
    /// URL at which clients reach the cluster's brokers over TLS (-tb)
    #[arg(long, value_name = "URL", value_parser = url("pulsar+ssl://"))]
    broker_service_url_tls: Option<String>,
    /// Whether other clusters connect to this cluster's brokers over TLS (-te)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    tls_enable: Option<bool>,
    /// Authentication plugin that other clusters use to connect to this cluster
    #[arg(long, value_name = "CLASS")]
    auth_plugin: Option<String>,
    /// Parameters of the authentication plugin
    #[arg(long, value_name = "TEXT")]
    auth_parameters: Option<String>,
    /// URL of a proxy in front of the cluster's brokers (-pu)
    #[arg(long, value_name = "URL")]
    proxy_url: Option<String>,
    /// Protocol of the proxy: SNI (-pp)
    #[arg(long, value_name = "PROTOCOL")]
    proxy_protocol: Option<String>,
    /// Number of bundles of the namespace public/default; 16 by default (-bn)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    default_namespace_bundle_number: Option<u32>,
    /// Change nothing if the cluster was set up before. Without this, a run brings back a deleted public/default
    #[arg(long)]
    only_if_new: bool,
    /// Number of transaction coordinators
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    initial_num_transaction_coordinators: u32,
    /// Has no effect: Hulse has no table service
    #[arg(long, value_name = "COUNT", hide = true)]
    initial_num_stream_storage_containers: Option<u32>,
    /// Metadata URI of an existing BookKeeper cluster; if set, no BookKeeper metadata is created
    #[arg(long, value_name = "URI", alias = "bookkeeper-metadata-service-uri")]
    existing_bk_metadata_service_uri: Option<String>,
    /// Timeout of this command's metadata session
    #[arg(long, value_name = "MS", default_value_t = 30_000, hide = true)]
    zookeeper_session_timeout_ms: u32,
}

/// Returns a parser for an advertised URL: `scheme` followed by hosts and ports.
fn url(scheme: &'static str) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |text| match text.strip_prefix(scheme) {
        Some(hosts) if !hosts.is_empty() && !hosts.contains("://") => Ok(text.to_owned()),
        _ => Err(format!("expected {scheme}HOST:PORT")),
    }
}

pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        // The branch order does not matter: the next run completes an interrupted initialization.
        runtime::select! {
            result = initialize(args, &RealMachine) => result,
            signal = stop_signal() => Err(format!("stopped by {} before the cluster was set up: run it again", signal?).into()),
        }
    });
    runtime.shutdown_background();
    result
}

pub(crate) async fn initialize(args: Args, machine: &dyn Machine) -> Result<(), AnyError> {
    let address = args.metadata_store.or(args.zookeeper).expect("one of them is required");
    let configuration = args.configuration_metadata_store.or(args.configuration_store);
    let options = |config_path| ConnectOptions {
        config_path,
        session_timeout: Duration::from_millis(args.zookeeper_session_timeout_ms.into()),
        watch_scope: metadata::WatchScope::ON_DEMAND,
        ..ConnectOptions::default()
    };
    let local = machine.connect_store(&address, &options(args.metadata_store_config_path)).await?;
    cluster_version::stored(&*local).await?;
    let shared: Arc<dyn MetadataStore> = match configuration.filter(|other| *other != address) {
        Some(other) => machine.connect_store(&other, &options(args.configuration_metadata_store_config_path)).await?,
        None => local.clone(),
    };
    if args.only_if_new && broker::is_initialized(&*shared, &args.cluster).await? {
        local.close().await;
        shared.close().await;
        cli_tools::print_line(&format!("cluster `{}` is already set up in {address}", args.cluster));
        return Ok(());
    }
    if args.existing_bk_metadata_service_uri.is_none() {
        ledger::initialize(&*local, &random::uuid().to_string()).await?;
    }
    let more = [
        ("brokerClientTlsEnabled", args.tls_enable.map(Value::from)),
        ("authenticationPlugin", args.auth_plugin.map(Value::from)),
        ("authenticationParameters", args.auth_parameters.map(Value::from)),
        ("proxyServiceUrl", args.proxy_url.map(Value::from)),
        ("proxyProtocol", args.proxy_protocol.map(Value::from)),
    ];
    let cluster = NewCluster {
        data: ClusterData {
            service_url: Some(args.web_service_url),
            service_url_tls: args.web_service_url_tls,
            broker_service_url: args.broker_service_url,
            broker_service_url_tls: args.broker_service_url_tls,
            rest: more.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect(),
        },
        name: args.cluster,
        default_namespace_bundles: args.default_namespace_bundle_number,
        transaction_coordinators: args.initial_num_transaction_coordinators,
    };
    broker::initialize_cluster(&*local, shared.clone(), &cluster).await?;
    local.close().await;
    shared.close().await;
    if machine.has_output() {
        cli_tools::print_line(&format!("cluster `{}` is set up in {address}", cluster.name));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::url;

    #[test]
    fn addresses_have_their_scheme() {
        for (scheme, text, is_right) in [
            ("http://", "http://pulsar:8080", true),
            ("http://", "http://one:8080,two:8080", true),
            ("pulsar://", "pulsar:6650", false),
            ("pulsar://", "pulsar://http://pulsar:6650", false),
            ("pulsar://", "http://pulsar:8080", false),
            ("pulsar://", "pulsar://", false),
        ] {
            assert_eq!(url(scheme)(text).is_ok(), is_right, "{text}");
        }
    }
}
