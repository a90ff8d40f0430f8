//! `hulse prepare-pod`: what the Helm chart does once for each new pod, before its server starts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use http_client::{Limits, Request, header};
use metadata::{Address, ConnectOptions};
use tls::{ClientSettings, ClientTls};

use crate::process::{self, AnyError};

const LIMITS: Limits = Limits { time: Duration::from_secs(30), response_bytes: 4 << 20 };

#[derive(Debug, Parser)]
pub(crate) struct Args {
    /// Take this long, so that no DNS cache has the address of the pod's predecessor any more
    #[arg(long, value_name = "SECONDS")]
    wait: u32,
    /// Give this bookie the zone of its host as its rack
    #[arg(long, value_name = "ID", requires_all = ["host_url", "account", "label", "metadata_store"])]
    bookie: Option<String>,
    /// URL of the host in the API of Kubernetes
    #[arg(long, value_name = "URL")]
    host_url: Option<String>,
    /// Directory with the files `token` and `ca.crt` for that API
    #[arg(long, value_name = "DIR")]
    account: Option<PathBuf>,
    /// Label of the host that names its zone
    #[arg(long)]
    label: Option<String>,
    /// URL of the cluster's metadata store
    #[arg(long, value_name = "URL")]
    metadata_store: Option<Address>,
    /// File with TLS certificates and credentials for the metadata store
    #[arg(long, value_name = "FILE")]
    metadata_store_config_path: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), AnyError> {
    process::block_on(async {
        let preparing = async {
            cli_tools::print_line(&format!("waiting {} seconds for DNS caches", args.wait));
            let waiting = tokio::time::sleep(Duration::from_secs(args.wait.into()));
            assign_rack(args).await?;
            waiting.await;
            Ok(())
        };
        // The next run repeats everything.
        runtime::select! {
            result = Box::pin(preparing) => result,
            signal = process::stop_signal() => Err(format!("stopped by {}", signal?).into()),
        }
    })
}

async fn assign_rack(args: &Args) -> Result<(), AnyError> {
    let (Some(bookie), Some(url), Some(account), Some(label), Some(address)) =
        (&args.bookie, &args.host_url, &args.account, &args.label, &args.metadata_store)
    else {
        return Ok(());
    };
    let rack = format!("/{}", label_of_host(url, account, label).await?);
    let options = ConnectOptions {
        config_path: args.metadata_store_config_path.clone(),
        watch_scope: metadata::WatchScope::ON_DEMAND,
        ..ConnectOptions::default()
    };
    let store = metadata_remote::connect(address, &options).await?;
    let assigned = broker::api::move_to_rack(store.clone(), bookie, &rack).await;
    store.close().await;
    assigned?;
    cli_tools::print_line(&format!("{bookie} is in the rack {rack}"));
    Ok(())
}

async fn label_of_host(url: &str, account: &Path, label: &str) -> Result<String, AnyError> {
    let tls = ClientTls::new(ClientSettings { trusted: Some(account.join("ca.crt")), ..ClientSettings::default() })?;
    let file = account.join("token");
    let token = std::fs::read_to_string(&file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    let mut request = Request::get(url);
    request.headers.insert(header::AUTHORIZATION, format!("Bearer {}", token.trim()).parse()?);
    let response = http_client::send(request, LIMITS, Some(&tls)).await?;
    if !response.status.is_success() {
        return Err(
            format!("{url} answers {}: the service account must be allowed to get nodes", response.status).into()
        );
    }
    let host: serde_json::Value = serde_json::from_slice(&response.body)?;
    match host["metadata"]["labels"][label].as_str() {
        None | Some("") => Err(format!("{url} has no label {label}: add it, or change the value zones.label").into()),
        Some(zone) => Ok(zone.to_owned()),
    }
}
