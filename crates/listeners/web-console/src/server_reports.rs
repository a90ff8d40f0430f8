//! What each broker tells about its own process, for `hulse bug-report`. Pulsar does not have this endpoint.
//!
//! A broker answers from memory, so it needs no metadata store. The size of its answer does not depend on its topics.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::reply::{self, Answer};
use admin::{Admin, Routes, get};
use authorization::{Caller, Permission};
use axum::Extension;
use axum::extract::State;
use network::{Answers, Question};
use serde_json::{Value, json};
use telemetry::Page;
use tracing::Level;

use crate::{Console, INSPECTOR, Samples, recent_log};

/// The question for a broker's report, and the time for its answer. The broker that asks has checked the permission.
pub(crate) const VERB: &str = "server-report";
const PATIENCE: Duration = Duration::from_secs(10);

/// Warnings have room of their own, so that a busy log does not hide how a problem began.
const LOG_BYTES: usize = 192 << 10;
const WARNING_BYTES: usize = 64 << 10;

const MAX_SERIES_PER_METRIC: usize = 100;

/// What only the assembly of a process knows about it.
pub struct Process {
    /// The configuration keys with their values at the start. Secrets are hidden.
    pub settings: Vec<(&'static str, String)>,
    pub samples: Samples,
}

pub(crate) fn routes() -> Routes {
    Routes::new().route("/admin/v2/server-reports", get(Permission::SuperUser, of_all))
}

/// Returns the name of this server with its report.
pub(crate) fn own(console: &Console) -> (&str, Value) {
    let broker = console.gateway.broker();
    let process = console.process.get();
    let report = json!({
        "broker": broker.config().broker_id,
        "unixMs": runtime::clock::unix_ms(),
        "system": format!("{} {}", std::env::consts::OS, std::env::consts::ARCH),
        "cores": runtime::cores(),
        "shards": broker.shards(),
        "ownedBundles": broker.owned_bundles().len(),
        "settings": process.map(|process| BTreeMap::from_iter(process.settings.clone())),
        "dynamicSettings": broker.overrides_in_effect(),
        "metrics": process.map(|process| metrics(&process.samples)),
        "failingJobs": failing_jobs(),
        "warnings": recent_log::newest_as_text(Level::WARN, WARNING_BYTES),
        "log": recent_log::newest_as_text(Level::INFO, LOG_BYTES),
    });
    (console.monitor.server(), report)
}

async fn of_all(State(admin): State<Admin>, Extension(caller): Extension<Caller>) -> Answer {
    let question = Question::new(INSPECTOR, VERB, &caller);
    let Answers { given, failed } =
        Console::of(&admin).network.inspect_all::<(String, Value)>(&question, PATIENCE).await;
    let unanswered = BTreeMap::from_iter(failed.into_iter().map(|(broker, error)| (broker, error.message)));
    reply::confidential_json(json!({ "servers": BTreeMap::from_iter(given), "unanswered": unanswered }))
}

fn failing_jobs() -> BTreeMap<&'static str, Value> {
    let failing = runtime::job_reports().into_iter().filter_map(|job| Some((job.name, job.failure?)));
    failing.map(|(name, (time, reason))| (name, json!({ "seconds": time.as_secs(), "reason": reason }))).collect()
}

/// Returns lines of Prometheus's text format.
fn metrics(samples: &Samples) -> Vec<String> {
    let mut page = Page::default();
    page.samples(&samples());
    page.registered();
    let families = page.text().split("# TYPE ");
    families.flat_map(|family| family.lines().skip(1).take(MAX_SERIES_PER_METRIC)).map(str::to_owned).collect()
}
