//! Commands that list bookies, their endpoints and a summary of the cluster.

use auto_recovery::UnderReplication;
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use metadata::MetadataStore;

use super::CommandContext;
use crate::{Failure, bookies};

/// `listbookies`: lists the writable, read-only or all bookies. Without an option it prints all three lists.
pub(super) async fn list(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let asked = ["readwrite", "readonly", "all"].map(|kind| call.args.has(kind));
    let wanted = if asked.contains(&true) { asked } else { [true; 3] };
    let mut is_empty = true;
    for (kind, heading) in ["ReadWrite Bookies :", "Readonly Bookies :", "All Bookies :"].into_iter().enumerate() {
        if !wanted[kind] {
            continue;
        }
        let found = match kind {
            0 => bookies::writable(store).await?,
            1 => bookies::read_only(store).await?,
            _ => bookies::all(store).await?,
        };
        if !found.is_empty() {
            is_empty = false;
            call.console.print_line(heading)?;
        }
        for bookie in &found {
            call.console.print_line(bookies::describe(store, bookie).await?)?;
        }
    }
    if is_empty { call.console.print_line("No bookie exists!") } else { Ok(()) }
}

/// `endpointinfo`: prints the endpoints that a bookie has published.
pub(super) async fn endpoints(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let id = call.args.required("bookieid")?;
    let bookie = BookieId::parse(id).map_err(|error| Failure::Usage(error.to_string()))?;
    let value = bookies::registered(store, &bookie).await?;
    let known = bookies::all(store).await?;
    if value.is_none() && !known.contains(&bookie) {
        let known = known.iter().map(|known| known.0.as_str()).collect::<Vec<_>>().join(", ");
        return Err(Failure::Refused(format!("Bookie {bookie} does not exist, only [{known}]")));
    }
    let bad = |error: bookkeeper_proto::service_info::ServiceInfoError| Failure::BadNode {
        path: LedgersRoot::default().writable_bookie(&bookie),
        reason: error.to_string(),
    };
    let info = ServiceInfo::decode(&value.unwrap_or_default()).map_err(bad)?.unwrap_or_default();
    call.console.print_line(format!("BookiedId: {bookie}"))?;
    if !info.properties.is_empty() {
        call.console.print_line("Properties")?;
    }
    for (key, value) in &info.properties {
        call.console.print_line(format!("{key} : {value}"))?;
    }
    for endpoint in &info.endpoints {
        call.console.print_line(format!("Endpoint: {}", endpoint.id))?;
        call.console.print_line(format!("Protocol: {}", endpoint.protocol))?;
        call.console.print_line(format!("Address: {} : {}", endpoint.host, endpoint.port))?;
        call.console.print_line(format!("Auth: [{}]", endpoint.auth.join(", ")))?;
        call.console.print_line(format!("Extensions: [{}]", endpoint.extensions.join(", ")))?;
    }
    if info.endpoints.is_empty() {
        return Err(Failure::Refused("Bookie did not publish any endpoint info. Maybe it is down".to_owned()));
    }
    Ok(())
}

/// `clusterinfo`: prints bookie counts and the auto-recovery state as JSON.
pub(super) async fn cluster_info(
    call: &mut CommandContext<'_, '_>,
    store: &dyn MetadataStore,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    let auditor = under_replication.auditor().await?;
    let is_under_replicated = !under_replication.list().await?.is_empty();
    let is_enabled = under_replication.is_enabled().await?;
    let all = bookies::all(store).await?.len();
    let writable = bookies::writable(store).await?.len();
    let read_only = bookies::read_only(store).await?.len();
    call.console.print_line("--------- Cluster Info ---------")?;
    let fields = [
        ("auditorElected", auditor.is_some().to_string()),
        ("auditorId", format!("\"{}\"", auditor.unwrap_or_default())),
        ("clusterUnderReplicated", is_under_replicated.to_string()),
        ("ledgerReplicationEnabled", is_enabled.to_string()),
        ("totalBookiesCount", all.to_string()),
        ("writableBookiesCount", writable.to_string()),
        ("readonlyBookiesCount", read_only.to_string()),
        // A running bookie may have no cookie, so the difference could be negative.
        ("unavailableBookiesCount", all.saturating_sub(writable + read_only).to_string()),
    ];
    let lines = fields.map(|(name, value)| format!("  \"{name}\" : {value}")).join(",\n");
    call.console.print_line(format!("{{\n{lines}\n}}"))
}
