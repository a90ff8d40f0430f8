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
        .route("/admin/v2/bookie-states", get(Permission::SuperUser, states))
        .route("/admin/v2/bookie-figures", get(Permission::SuperUser, figures))
}

/// Each figure is that of the bookie's worst directory.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Figures {
    pub(crate) disk_usage_percent: Option<f64>,
    /// `None` if no disk is known to grow.
    pub(crate) disk_seconds_left: Option<f64>,
    pub(crate) journal_sync_p99_ms: Option<f64>,
    /// The size of the entries that a node's bookie has missed.
    pub(crate) missing_replica_bytes: Option<f64>,
    /// Why the bookie's metrics cannot be read.
    pub(crate) error: Option<String>,
    #[serde(skip)]
    pub(crate) add_p99_ms: Option<f64>,
    #[serde(skip)]
    pub(crate) read_p99_ms: Option<f64>,
    /// The number of adds since the bookie started.
    #[serde(skip)]
    pub(crate) adds: Option<f64>,
    #[serde(skip)]
    pub(crate) reads: Option<f64>,
    #[serde(skip)]
    pub(crate) is_log_read_only: bool,
}

/// How full etcd is, as this broker sees it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoreFigures {
    pub(crate) usage_percent: f64,
    /// `None` if it is not known to grow.
    pub(crate) seconds_left: Option<f64>,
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
pub(crate) async fn figures_of_running(
    admin: &Admin,
    caller: &Caller,
) -> Result<BTreeMap<String, Figures>, BrokerError> {
    if let [own] = &admin.settings().bookies[..] {
        let mut page = Page::default();
        page.samples(&admin.samples());
        return Ok([(own.clone(), Figures::of(page.text()))].into());
    }
    let (writable, read_only) = in_time(admin.broker.bookie_cluster().running_bookies()).await?;
    let asking = writable.into_iter().chain(read_only).map(|id| async move {
        let failed = |error: BrokerError| Figures { error: Some(error.message), ..Figures::default() };
        let figures = in_time(ask(admin, &id)).await.unwrap_or_else(failed);
        (id, figures)
    });
    let (figures, of_nodes) = tokio::join!(join_all(asking), pages_of_nodes(Console::of(admin), caller));
    let mut figures = BTreeMap::from_iter(figures);
    for (id, page) in of_nodes {
        match (figures.get_mut(&id), Figures::of(&page)) {
            (Some(failed @ Figures { error: Some(_), .. }), of_node) => *failed = of_node,
            (Some(of_port), of_node) => of_port.missing_replica_bytes = of_node.missing_replica_bytes,
            (None, _) => {}
        }
    }
    Ok(figures)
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

/// A bookie gets none of the broker's credentials.
async fn ask(admin: &Admin, id: &str) -> Result<Figures, BrokerError> {
    let url = format!("{}/metrics", admin.broker.bookie_cluster().bookie_admin_url(id).await?);
    let failed = |reason| BrokerError::new(BrokerErrorKind::ServiceNotReady, reason);
    match http_client::send(http_client::Request::get(&url), NODE_LIMITS, None).await {
        Ok(response) if response.status.is_success() => Ok(Figures::of(&String::from_utf8_lossy(&response.body))),
        Ok(response) => Err(failed(format!("{url} responded with status {}", response.status))),
        Err(error) => Err(failed(ErrorChain(&error).to_string())),
    }
}

impl StoreFigures {
    /// Returns `None` for another store than etcd.
    pub(crate) fn of(samples: &[Sample]) -> Option<Self> {
        let value = |name: &str| samples.iter().find(|sample| sample.name == name).map(|sample| sample.value);
        Some(Self {
            usage_percent: 100.0 * value("hulse_metadata_store_used_bytes")?
                / value("hulse_metadata_store_quota_bytes")?,
            seconds_left: value("hulse_metadata_store_seconds_until_full").filter(|seconds| seconds.is_finite()),
        })
    }
}

impl Figures {
    /// Finds the figures on a metrics page. Lines that cannot be read are skipped.
    fn of(page: &str) -> Self {
        let highest = |is_wanted: &dyn Fn(&str, &str) -> bool| {
            let series = page.lines().filter_map(|line| line.rsplit_once(' '));
            let wanted = series.filter(|(series, _)| {
                let (name, labels) = series.split_once('{').unwrap_or((series, ""));
                is_wanted(name, labels)
            });
            wanted.filter_map(|(_, value)| value.parse::<f64>().ok()).filter(|value| value.is_finite()).reduce(f64::max)
        };
        let of_successes = |wanted: &str, label: &str| {
            highest(&|name, labels| name == wanted && labels.contains("success=\"true\"") && labels.contains(label))
        };
        let p99 = |name| of_successes(name, "quantile=\"0.99\"");
        Self {
            disk_usage_percent: highest(&|name, _| name.starts_with("bookie_ledger_dir_") && name.ends_with("_usage")),
            disk_seconds_left: highest(&|name, _| name == "hulse_disk_seconds_until_full"),
            journal_sync_p99_ms: p99("bookie_journal_JOURNAL_SYNC"),
            missing_replica_bytes: highest(&|name, _| name == "hulse_missing_replica_bytes"),
            error: None,
            add_p99_ms: p99("bookkeeper_server_ADD_ENTRY_REQUEST"),
            read_p99_ms: p99("bookkeeper_server_READ_ENTRY_REQUEST"),
            adds: of_successes("bookkeeper_server_ADD_ENTRY_REQUEST_count", ""),
            reads: of_successes("bookkeeper_server_READ_ENTRY_REQUEST_count", ""),
            is_log_read_only: highest(&|name, _| name == "hulse_log_read_only") == Some(1.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_directory_counts() {
        let page = r#"# TYPE bookie_ledger_dir_a_usage gauge
bookie_ledger_dir_a_usage{} 12.5
bookie_ledger_dir_b_usage 80.0
bookie_ledger_dir_c_usage much
bookie_journal_JOURNAL_SYNC{success="false",quantile="0.99", journalIndex="0"} NaN
bookie_journal_JOURNAL_SYNC{success="true",quantile="0.99", journalIndex="0"} 2.5
bookie_journal_JOURNAL_SYNC{success="true",journalIndex="1",quantile="0.99"} 1.0
bookie_journal_JOURNAL_SYNC{success="true",journalIndex="1",quantile="0.999"} 9.0
bookie_journal_JOURNAL_SYNC_count{success="true"} 700"#;
        let expected = Figures { disk_usage_percent: Some(80.0), journal_sync_p99_ms: Some(2.5), ..Figures::default() };
        assert_eq!(Figures::of(page), expected);
        assert_eq!(Figures::of("<html>"), Figures::default());
    }

    #[test]
    fn only_requests_that_succeed_count() {
        let page = r#"bookkeeper_server_ADD_ENTRY_REQUEST{success="false",quantile="0.99"} 900.0
bookkeeper_server_ADD_ENTRY_REQUEST{success="true",quantile="0.99"} 3.0
bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"} 70
bookkeeper_server_READ_ENTRY_REQUEST{success="true",quantile="0.99"} 4.0
bookkeeper_server_READ_ENTRY_REQUEST_count{success="false"} 90
bookkeeper_server_READ_ENTRY_REQUEST_count{success="true"} 80
hulse_log_read_only{cluster="a"} 1"#;
        let found = Figures::of(page);
        assert_eq!([found.add_p99_ms, found.read_p99_ms, found.adds, found.reads], [3.0, 4.0, 70.0, 80.0].map(Some));
        assert!(found.is_log_read_only);
    }
}
