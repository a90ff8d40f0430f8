//! HTTP endpoints for the cluster's bookies.

use std::collections::BTreeMap;

use axum::extract::{Query, State};
use axum::http::Method;
use axum::response::Response;
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use metadata::MetadataError;
use serde_json::json as value;

use super::autorecovery::AutoRecoveryState;
use super::responses::{Params, failed, json, not_found, require_method};
use super::{BookieHttpContext, Space};

pub(super) async fn list_bookies(
    State(context): State<BookieHttpContext>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    if let Err(wrong) = require_method(&Method::GET, &method) {
        return wrong;
    }
    let is_read_only = params.get("type").is_some_and(|kind| kind == "ro");
    let with_names = params.get("print_hostnames").is_some_and(|yes| yes == "true");
    let listed = async {
        let mut hosts = BTreeMap::new();
        for bookie in bookies(&context, is_read_only).await? {
            let host = if with_names { host(&context, &bookie).await? } else { None };
            hosts.insert(bookie.0, host);
        }
        Ok::<_, MetadataError>(hosts)
    };
    listed.await.map_or_else(failed, |hosts| json(&hosts))
}

async fn bookies(context: &BookieHttpContext, is_read_only: bool) -> Result<Vec<BookieId>, MetadataError> {
    let path = if is_read_only { context.root.read_only() } else { context.root.available() };
    let names = context.store.children(&path).await?;
    Ok(names.into_iter().filter(|name| name != LedgersRoot::READ_ONLY).map(BookieId).collect())
}

async fn host(context: &BookieHttpContext, bookie: &BookieId) -> Result<Option<String>, MetadataError> {
    for path in [context.root.writable_bookie(bookie), context.root.read_only_bookie(bookie)] {
        if let Some(node) = context.store.get(&path).await? {
            return Ok(ServiceInfo::address(bookie, &node.value).ok().flatten().map(|(host, _)| host));
        }
    }
    Ok(None)
}

pub(super) async fn list_bookie_info(State(context): State<BookieHttpContext>, method: Method) -> Response {
    if let Err(wrong) = require_method(&Method::GET, &method) {
        return wrong;
    }
    let all = async {
        let mut all = bookies(&context, false).await?;
        all.extend(bookies(&context, true).await?);
        Ok::<_, MetadataError>(all)
    };
    let all = match all.await {
        Ok(all) => all,
        Err(error) => return failed(error),
    };
    let (mut lines, mut sum) = (serde_json::Map::new(), Space::default());
    for bookie in all {
        // A bookie that does not answer is omitted.
        if let Ok(space) = context.peers.space(&bookie).await {
            lines.insert(bookie.0, format!(": {},", SpaceDisplay(space)).into());
            sum = Space { free: sum.free + space.free, total: sum.total + space.total };
        }
    }
    if lines.is_empty() {
        return not_found("Not found any Bookie info.");
    }
    lines.insert("ClusterInfo: ".to_owned(), SpaceDisplay(sum).to_string().into());
    json(&lines)
}

/// Displays free and total bytes in BookKeeper's format.
struct SpaceDisplay(Space);

impl std::fmt::Display for SpaceDisplay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Space { free, total } = self.0;
        write!(f, "{{Free: {free}{}, Total: {total}{}}}", size_suffix(free), size_suffix(total))
    }
}

/// Formats the size that BookKeeper appends to a byte count: in powers of 1000, rounded down to at most three decimals.
pub(super) fn size_suffix(bytes: u64) -> String {
    let (mut unit, mut scale) = (0, 1_u64);
    while bytes / scale >= 1000 && unit < 4 {
        (unit, scale) = (unit + 1, scale * 1000);
    }
    if unit == 0 {
        return String::new();
    }
    let thousandths = u128::from(bytes) * 1000 / u128::from(scale);
    let number = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    format!("({}{})", number.trim_end_matches('0').trim_end_matches('.'), ["", "KB", "MB", "GB", "TB"][unit])
}

pub(super) async fn cluster_info(
    State(context): State<BookieHttpContext>,
    State(recovery): State<AutoRecoveryState>,
    method: Method,
) -> Response {
    if method != Method::GET {
        return not_found("Only GET is supported.");
    }
    let gathered = async {
        let all = context.store.children(&context.root.cookies()).await?.len();
        let writable = bookies(&context, false).await?.len();
        let read_only = bookies(&context, true).await?.len();
        let auditor = recovery.auditor().await?;
        let missing = recovery.under_replicated().await?;
        Ok::<_, MetadataError>(value!({
            "auditorElected": auditor.is_some(),
            "auditorId": auditor.unwrap_or_default(),
            "clusterUnderReplicated": !missing.is_empty(),
            "ledgerReplicationEnabled": recovery.is_enabled().await?,
            "totalBookiesCount": all,
            "writableBookiesCount": writable,
            "readonlyBookiesCount": read_only,
            "unavailableBookiesCount": all.saturating_sub(writable + read_only),
        }))
    };
    gathered.await.map_or_else(failed, |info| json(&info))
}
