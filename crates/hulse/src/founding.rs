//! `hulse initialize-cluster-metadata`: what a cluster needs before its first broker starts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use broker::NewCluster;
use broker::door::ClusterData;
use clap::Parser;
use metadata::{Address, ConnectOptions, MetadataStore};
use serde_json::Value;

use crate::process::{AnyError, stop_signal};

/// Names and meanings are the original's.
#[derive(Debug, Parser)]
#[command(after_help = "\
Run it once for each cluster; once more it changes nothing that is there. Then start bookies and brokers:
  hulse initialize-cluster-metadata -c demo -md zk:zk1:2181,zk2:2181 -uw http://pulsar:8080 -ub pulsar://pulsar:6650")]
pub(crate) struct Args {
    /// Name of the new cluster
    #[arg(short = 'c', long)]
    cluster: String,
    /// Where its metadata will be: zk:host:2181,host:2181 or etcd:http://host:2379 (-md)
    #[arg(long, value_name = "URL", required_unless_present = "zookeeper")]
    metadata_store: Option<Address>,
    /// Older form of the same (-zk)
    #[arg(long, value_name = "HOST:PORT,…", hide = true)]
    zookeeper: Option<Address>,
    /// Certificates and login for that store, as metadataStoreConfigPath names them (-mscp)
    #[arg(long, value_name = "FILE")]
    metadata_store_config_path: Option<PathBuf>,
    /// Where tenants, namespaces and clusters are, if several clusters share them (-cms)
    #[arg(long, value_name = "URL")]
    configuration_metadata_store: Option<Address>,
    /// Older form of the same (-cs)
    #[arg(long, value_name = "HOST:PORT,…", hide = true, alias = "global-zookeeper")]
    configuration_store: Option<Address>,
    /// Certificates and login for that one (-cmscp)
    #[arg(long, value_name = "FILE")]
    configuration_metadata_store_config_path: Option<PathBuf>,
    /// Where clients and other clusters will reach its admin REST: http://host:8080 (-uw)
    #[arg(long, value_name = "URL", value_parser = url("http://"))]
    web_service_url: String,
    /// The same with TLS (-tw)
    #[arg(long, value_name = "URL", value_parser = url("https://"))]
    web_service_url_tls: Option<String>,
    /// Where clients will reach its brokers: pulsar://host:6650 (-ub)
    #[arg(long, value_name = "URL", value_parser = url("pulsar://"))]
    broker_service_url: Option<String>,
    /// The same with TLS (-tb)
    #[arg(long, value_name = "URL", value_parser = url("pulsar+ssl://"))]
    broker_service_url_tls: Option<String>,
    /// Other clusters reach its brokers with TLS (-te)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    tls_enable: Option<bool>,
    /// How other clusters authenticate themselves there
    #[arg(long, value_name = "CLASS")]
    auth_plugin: Option<String>,
    /// Parameters of the same
    #[arg(long, value_name = "TEXT")]
    auth_parameters: Option<String>,
    /// A proxy before its brokers (-pu)
    #[arg(long, value_name = "URL")]
    proxy_url: Option<String>,
    /// What that proxy speaks: SNI (-pp)
    #[arg(long, value_name = "PROTOCOL")]
    proxy_protocol: Option<String>,
    /// Bundles of the namespace public/default; 16 if nobody says (-bn)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    default_namespace_bundle_number: Option<u32>,
    /// How many coordinators of transactions there will be
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    initial_num_transaction_coordinators: u32,
    /// Has no effect: there is no table service
    #[arg(long, value_name = "COUNT", hide = true)]
    initial_num_stream_storage_containers: Option<u32>,
    /// Bookies that are there already and register elsewhere: nothing is prepared for new ones
    #[arg(long, value_name = "URI", alias = "bookkeeper-metadata-service-uri")]
    existing_bk_metadata_service_uri: Option<String>,
    /// Of the session while it works
    #[arg(long, value_name = "MS", default_value_t = 30_000, hide = true)]
    zookeeper_session_timeout_ms: u32,
}

/// Reads an address that others will be told: with this scheme, then hosts and ports.
fn url(scheme: &'static str) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |text| match text.strip_prefix(scheme) {
        Some(places) if !places.is_empty() && !places.contains("://") => Ok(text.to_owned()),
        _ => Err(format!("expected {scheme}HOST:PORT")),
    }
}

pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        // Any order is right: what is left half-way is completed by the next run.
        tokio::select! {
            result = found(args) => result,
            signal = stop_signal() => Err(format!("stopped by {} before the cluster was set up: run it again", signal?).into()),
        }
    });
    runtime.shutdown_background();
    result
}

async fn found(args: Args) -> Result<(), AnyError> {
    let address = args.metadata_store.or(args.zookeeper).expect("one of them is required");
    let configuration = args.configuration_metadata_store.or(args.configuration_store);
    let options = |config_path| ConnectOptions {
        config_path,
        session_timeout: Duration::from_millis(args.zookeeper_session_timeout_ms.into()),
        ..ConnectOptions::default()
    };
    let local = metadata::connect(&address, &options(args.metadata_store_config_path)).await?;
    let shared: Arc<dyn MetadataStore> = match configuration.filter(|other| *other != address) {
        Some(other) => metadata::connect(&other, &options(args.configuration_metadata_store_config_path)).await?,
        None => local.clone(),
    };
    if args.existing_bk_metadata_service_uri.is_none() {
        ledger::initialize(&*local, &uuid::Uuid::new_v4().to_string()).await?;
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
    broker::found_cluster(&*local, shared.clone(), &cluster).await?;
    local.close().await;
    shared.close().await;
    cli_tools::say(&format!("cluster `{}` is set up in {address}", cluster.name));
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
