//! The state and the main figures of each bookie, for the web console. Pulsar does not have these endpoints.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::reply::{self, Answer};
use admin::{Admin, NODE_LIMITS, Routes, get, in_time};
use authorization::{Caller, Permission};
use axum::Extension;
use axum::extract::State;
use broker::api::ErrorChain;
use broker::{BrokerError, BrokerErrorKind};
use conditions::BookieFigures as Figures;
use futures_util::future::join_all;
use network::Question;
use serde::Serialize;
use serde_json::json;
use telemetry::{Page, Sample};

use crate::{Console, INSPECTOR};

/// The question for the metrics of a node's bookie, and the time for its answer.
pub(crate) const VERB: &str = "bookie";
const PATIENCE: Duration = Duration::from_secs(3);

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/admin/v2/bookie-states", get(Permission::Monitor, states))
        .route("/admin/v2/bookie-figures", get(Permission::Monitor, figures))
}

/// How full etcd is, as this broker sees it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct StoreFigures {
    usage_percent: f64,
    /// `None` if it is not known to grow.
    seconds_left: Option<f64>,
}

async fn states(State(admin): State<Admin>) -> Answer {
    reply::json(states_of_all(&admin).await?)
}

async fn figures(State(admin): State<Admin>, Extension(caller): Extension<Caller>) -> Answer {
    let (bookies, lacking) = (figures_of_running(&admin, &caller).await?, under_replicated_ledgers(&admin).await?);
    let store = StoreFigures::of(&admin.samples());
    reply::json(json!({ "bookies": bookies, "underReplicatedLedgers": lacking, "metadataStore": store }))
}

/// Returns the id of the bookie in this process, with a page of its metrics.
pub(crate) fn own_page(console: &Console) -> Option<(&str, String)> {
    let ((id, samples), mut page) = (console.own_bookie.get()?, Page::default());
    let mut samples = samples();
    samples.retain(|sample| {
        ["bookie_", "hulse_disk_", "hulse_missing_"].iter().any(|start| sample.name.starts_with(start))
    });
    page.samples(&samples);
    Some((id, page.text().to_owned()))
}

/// Returns `writable`, `readOnly` or `down` for each bookie that has joined the cluster, and `running` for that of a
/// standalone server.
pub(crate) async fn states_of_all(admin: &Admin) -> Result<BTreeMap<String, &'static str>, BrokerError> {
    let mut states: BTreeMap<String, &str> =
        admin.settings().bookies.iter().map(|id| (id.clone(), "running")).collect();
    if states.is_empty() {
        let (writable, read_only) = admin.broker.bookie_cluster().running_bookies().await?;
        for (ids, state) in
            [(admin.broker.bookie_cluster().bookies().await?, "down"), (writable, "writable"), (read_only, "readOnly")]
        {
            states.extend(ids.into_iter().map(|id| (id, state)));
        }
    }
    Ok(states)
}

/// Reads the metrics page of each running bookie, because bookies of Hulse and of BookKeeper both have one.
async fn figures_of_running(admin: &Admin, caller: &Caller) -> Result<BTreeMap<String, Figures>, BrokerError> {
    if let [own] = &admin.settings().bookies[..] {
        let mut page = Page::default();
        page.samples(&admin.samples());
        return Ok([(own.clone(), Figures::of(page.text()))].into());
    }
    let (writable, read_only) = in_time(admin.broker.bookie_cluster().running_bookies()).await?;
    let asking = ask_all(admin, [writable, read_only].concat());
    let (mut figures, of_nodes) = tokio::join!(asking, pages_of_nodes(Console::of(admin), caller));
    for (id, page) in of_nodes {
        match (figures.get_mut(&id), Figures::of(&page)) {
            (Some(failed @ Figures { error: Some(_), .. }), of_node) => *failed = of_node,
            (Some(of_port), of_node) => of_port.missing_replica_bytes = of_node.missing_replica_bytes,
            (None, _) => {}
        }
    }
    Ok(figures)
}

/// Reads the metrics pages of these bookies from their admin ports.
pub(crate) async fn ask_all(admin: &Admin, ids: Vec<String>) -> BTreeMap<String, Figures> {
    let asking = ids.into_iter().map(|id| async move {
        let figures = in_time(ask(admin, &id)).await.unwrap_or_else(|error| Figures::failed(error.message));
        (id, figures)
    });
    join_all(asking).await.into_iter().collect()
}

/// In a cluster of nodes, asks each broker for the metrics of its bookie.
async fn pages_of_nodes(console: &Console, caller: &Caller) -> Vec<(String, String)> {
    match console.own_bookie.get() {
        Some(_) => console.network.inspect_all(&Question::new(INSPECTOR, VERB, caller), PATIENCE).await.given,
        None => Vec::new(),
    }
}

/// A standalone server has no auditor that would mark any.
pub(crate) async fn under_replicated_ledgers(admin: &Admin) -> Result<usize, BrokerError> {
    if admin.settings().bookies.is_empty() {
        admin.broker.bookie_cluster().under_replicated_ledgers().await
    } else {
        Ok(0)
    }
}

async fn ask(admin: &Admin, id: &str) -> Result<Figures, BrokerError> {
    let root = admin.broker.bookie_cluster().bookie_admin_url(id).await.map_err(|mut error| {
        // The figures of a node's bookie come from its broker, so it needs no admin port.
        if error.kind == BrokerErrorKind::PreconditionFailed && Console::of(admin).own_bookie.get().is_some() {
            error.message = format!("its node does not answer. If it is a separate bookie, {}", error.message);
        }
        error
    });
    let url = format!("{}/metrics", root?);
    let failed = |reason| BrokerError::new(BrokerErrorKind::ServiceNotReady, reason);
    let request =
        http_client::Request { headers: admin::bookie_headers(admin).await?, ..http_client::Request::get(&url) };
    match http_client::send(request, NODE_LIMITS, None).await {
        Ok(response) if response.status.is_success() => Ok(Figures::of(&String::from_utf8_lossy(&response.body))),
        Ok(response) => Err(failed(format!("{url} responded with status {}", response.status))),
        Err(error) => Err(failed(ErrorChain(&error).to_string())),
    }
}

impl StoreFigures {
    /// Returns `None` for another store than etcd.
    fn of(samples: &[Sample]) -> Option<Self> {
        let value = |name: &str| samples.iter().find(|sample| sample.name == name).map(|sample| sample.value);
        Some(Self {
            usage_percent: 100.0 * value("hulse_metadata_store_used_bytes")?
                / value("hulse_metadata_store_quota_bytes")?,
            seconds_left: value("hulse_metadata_store_seconds_until_full").filter(|seconds| seconds.is_finite()),
        })
    }
}
