//! Figures that the web console shows, without the cost of a scrape of all topics. Pulsar does not have these endpoints.

use std::collections::BTreeMap;

use admin::reply::{self, Answer};
use admin::{Admin, Routes, get};
use authorization::Permission;
use axum::extract::{Query, State};
use serde::{Deserialize, Serialize};
use serde_json::json;
use telemetry::{LatencyCounts, Sample};

use crate::Console;

const MAX_GROUP_ROWS: usize = 100;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/admin/v2/console", get(Permission::Open, settings))
        .route("/admin/v2/latencies", get(Permission::Monitor, latencies))
        .route("/admin/v2/kafka-groups", get(Permission::Monitor, kafka_groups))
}

#[derive(Deserialize)]
struct GroupQuery {
    /// Text that the name of the group or topic must contain, in any letter case.
    #[serde(default)]
    filter: String,
}

/// The lag of one group on one topic.
#[derive(Serialize)]
struct GroupLag {
    /// The tenant, the group and the topic.
    #[serde(flatten)]
    names: BTreeMap<&'static str, String>,
    lag: u64,
}

/// Tells the pages what they may offer.
async fn settings(State(admin): State<Admin>) -> Answer {
    let settings = &Console::of(&admin).settings;
    reply::json(json!({
        "readOnly": settings.is_read_only,
        "protocols": settings.protocols,
        "broker": admin.broker.config().broker_id,
        "cluster": admin.broker.config().cluster,
        "persistence": admin.broker.bookie_cluster().default_persistence(),
        "sql": settings.sql.is_some(),
        "hidesPayloads": settings.are_payloads_hidden,
        "maskedFields": settings.masked_fields,
    }))
}

async fn latencies() -> Answer {
    let [write, read] = ["hulse_write_latency_seconds", "hulse_read_latency_seconds"].map(LatencyCounts::summed);
    reply::json(json!({ "write": write, "read": read }))
}

/// Lists the groups that this broker coordinates, with the largest lag first.
async fn kafka_groups(State(admin): State<Admin>, Query(query): Query<GroupQuery>) -> Answer {
    let filter = query.filter.to_lowercase();
    let is_wanted = |sample: &Sample| {
        let matches = |(label, name): &(&str, String)| *label != "tenant" && name.to_lowercase().contains(&filter);
        sample.name == "kop_server_GROUP_LAG" && sample.labels.iter().any(matches)
    };
    let row = |sample: Sample| GroupLag { names: sample.labels.into_iter().collect(), lag: sample.value as u64 };
    let mut rows: Vec<GroupLag> = admin.samples().into_iter().filter(is_wanted).map(row).collect();
    let count = rows.len();
    rows.sort_unstable_by(|one, other| other.lag.cmp(&one.lag).then_with(|| one.names.cmp(&other.names)));
    rows.truncate(MAX_GROUP_ROWS);
    reply::json(json!({ "groups": rows, "count": count }))
}
