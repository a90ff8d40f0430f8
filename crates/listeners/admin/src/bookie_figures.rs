//! The state and the main figures of each bookie, for the web console. Pulsar does not have these endpoints.

use std::collections::BTreeMap;

use authorization::Permission;
use axum::extract::State;
use broker::api::ErrorChain;
use broker::{BrokerError, BrokerErrorKind};
use futures_util::future::join_all;
use serde::Serialize;
use serde_json::json;
use telemetry::Page;

use crate::Admin;
use crate::message_traces::{LIMITS, in_time};
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/admin/v2/bookie-states", get(Permission::SuperUser, states))
        .route("/admin/v2/bookie-figures", get(Permission::SuperUser, figures))
}

/// Each figure is that of the bookie's worst directory.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Figures {
    disk_usage_percent: Option<f64>,
    journal_sync_p99_ms: Option<f64>,
    /// Why the bookie's metrics cannot be read.
    error: Option<String>,
}

/// Responds with `writable`, `readOnly` or `down` for each bookie that has joined the cluster, and with `running` for
/// that of a standalone server.
async fn states(State(admin): State<Admin>) -> Answer {
    let mut states: BTreeMap<String, &str> =
        admin.settings().bookies.iter().map(|id| (id.clone(), "running")).collect();
    if states.is_empty() {
        let (writable, read_only) = admin.broker.running_bookies().await?;
        for (ids, state) in [(admin.broker.bookies().await?, "down"), (writable, "writable"), (read_only, "readOnly")] {
            states.extend(ids.into_iter().map(|id| (id, state)));
        }
    }
    reply::json(states)
}

/// Reads the metrics page of each running bookie, because bookies of Hulse and of BookKeeper both have one.
async fn figures(State(admin): State<Admin>) -> Answer {
    if let [own] = &admin.settings().bookies[..] {
        let mut page = Page::default();
        page.samples(&(admin.inner.samples)());
        return reply::json(json!({ "bookies": { own: Figures::of(page.text()) }, "underReplicatedLedgers": 0 }));
    }
    let (writable, read_only) = admin.broker.running_bookies().await?;
    let admin = &admin;
    let asking = writable.into_iter().chain(read_only).map(|id| async move {
        let failed = |error: BrokerError| Figures { error: Some(error.message), ..Figures::default() };
        let figures = in_time(ask(admin, &id)).await.unwrap_or_else(failed);
        (id, figures)
    });
    let bookies: BTreeMap<String, Figures> = join_all(asking).await.into_iter().collect();
    reply::json(json!({ "bookies": bookies, "underReplicatedLedgers": admin.broker.under_replicated_ledgers().await? }))
}

/// A bookie gets none of the broker's credentials.
async fn ask(admin: &Admin, id: &str) -> Result<Figures, BrokerError> {
    let url = format!("{}/metrics", admin.broker.bookie_admin_url(id).await?);
    let failed = |reason| BrokerError::new(BrokerErrorKind::ServiceNotReady, reason);
    match http_client::send(http_client::Request::get(&url), LIMITS, None).await {
        Ok(response) if response.status.is_success() => Ok(Figures::of(&String::from_utf8_lossy(&response.body))),
        Ok(response) => Err(failed(format!("{url} responded with status {}", response.status))),
        Err(error) => Err(failed(ErrorChain(&error).to_string())),
    }
}

impl Figures {
    /// Finds the figures on a metrics page. Lines that cannot be read are skipped.
    fn of(page: &str) -> Self {
        let highest = |is_wanted: fn(&str, &str) -> bool| {
            let series = page.lines().filter_map(|line| line.rsplit_once(' '));
            let wanted = series.filter(|(series, _)| {
                let (name, labels) = series.split_once('{').unwrap_or((series, ""));
                is_wanted(name, labels)
            });
            wanted.filter_map(|(_, value)| value.parse::<f64>().ok()).filter(|value| value.is_finite()).reduce(f64::max)
        };
        Self {
            disk_usage_percent: highest(|name, _| name.starts_with("bookie_ledger_dir_") && name.ends_with("_usage")),
            journal_sync_p99_ms: highest(|name, labels| {
                name == "bookie_journal_JOURNAL_SYNC" && labels.contains("quantile=\"0.99\"")
            }),
            error: None,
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
        let expected = Figures { disk_usage_percent: Some(80.0), journal_sync_p99_ms: Some(2.5), error: None };
        assert_eq!(Figures::of(page), expected);
        assert_eq!(Figures::of("<html>"), Figures::default());
    }
}
