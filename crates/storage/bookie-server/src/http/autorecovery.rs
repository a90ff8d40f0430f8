//! HTTP endpoints for auto-recovery, which read and change its state in the metadata store. The *auditor* is the
//! elected daemon that finds under-replicated ledgers.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use axum::extract::{Query, State};
use axum::http::Method;
use axum::response::Response;
use bookkeeper_proto::under_replication::decode_holder;
use bookkeeper_proto::{BookieId, LedgersRoot, UnderReplicated, UnderReplicationPaths};
use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore};
use serde_json::{Value, json as value};

use super::AutoRecoveryHttpContext;
use super::bookie::settings;
use super::responses::{Params, bad_request, failed, json, not_found, ok, require_method};

/// The state that the auto-recovery endpoints need.
#[derive(Clone)]
pub(super) struct AutoRecoveryState {
    pub(super) store: Arc<dyn MetadataStore>,
    pub(super) root: LedgersRoot,
    pub(super) removal: Arc<dyn BookieRemoval>,
}

/// Operations that remove a bookie from the cluster.
#[async_trait]
pub trait BookieRemoval: Send + Sync {
    /// Starts re-replicating all ledgers of the bookie to other bookies, and returns immediately. With `delete_cookie`,
    /// its cookie is deleted at the end.
    fn recover(&self, bookie: BookieId, delete_cookie: bool);

    /// Starts waiting in the background until auto-recovery has replaced a stopped bookie in all ledgers.
    async fn decommission(&self, bookie: BookieId) -> Result<(), RemovalRefused>;
}

/// A decommissioning cannot start, for example because the bookie is still running.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct RemovalRefused {
    pub reason: String,
}

impl AutoRecoveryState {
    fn paths(&self) -> UnderReplicationPaths {
        UnderReplicationPaths::new(&self.root)
    }

    async fn read_text(&self, path: &str) -> Result<Option<String>, MetadataError> {
        let node = self.store.get(path).await?;
        Ok(node.map(|node| String::from_utf8_lossy(&node.value).into_owned()))
    }

    /// The auditor of the cluster, if one was elected.
    pub(super) async fn auditor(&self) -> Result<Option<String>, MetadataError> {
        let election = self.paths().election();
        if self.store.children(&election).await?.is_empty() {
            // With a `metadata-store:` address, this node holds the auditor's id as a JSON string.
            let leader = self.read_text(&self.paths().leader()).await?;
            return Ok(leader.map(|text| text.trim().trim_matches('"').to_owned()).filter(|id| !id.is_empty()));
        }
        let node = self.store.get(&election).await?;
        Ok(node.and_then(|node| decode_holder(&node.value).ok().flatten()))
    }

    /// Whether auto-recovery is enabled for the cluster.
    pub(super) async fn is_enabled(&self) -> Result<bool, MetadataError> {
        Ok(!self.store.exists(&self.paths().disable()).await?)
    }

    /// Returns the under-replicated ledgers, each with the bookies whose replicas are missing.
    pub(super) async fn under_replicated(&self) -> Result<BTreeMap<i64, Vec<String>>, MetadataError> {
        // Four levels of directories for the four 16-bit parts of the id.
        let mut paths = vec![self.paths().ledgers()];
        for _ in 0..5 {
            let mut below = Vec::new();
            for directory in &paths {
                let names = self.store.children(directory).await?;
                below.extend(names.into_iter().map(|name| format!("{directory}/{name}")));
            }
            paths = below;
        }
        let mut found = BTreeMap::new();
        for path in paths {
            let ledger = path.rsplit('/').next().and_then(UnderReplicationPaths::parse_name);
            // If the node is gone, the ledger was replicated after it was listed.
            if let (Some(ledger), Some(node)) = (ledger, self.store.get(&path).await?)
                && let Ok(marker) = UnderReplicated::decode(&node.value)
            {
                found.insert(ledger.0, marker.missing);
            }
        }
        Ok(found)
    }

    async fn set_enabled(&self, enable: bool) -> Result<(), MetadataError> {
        let path = self.paths().disable();
        let result = if enable {
            self.store.delete(&path, Expected::Any).await
        } else {
            self.store.put(&path, Bytes::new(), Expected::Absent).await.map(drop)
        };
        match result {
            Err(error) if error.is_not_found() || error.is_bad_version() => Ok(()),
            other => other,
        }
    }
}

/// Shows the configuration of a process that runs only auto-recovery.
pub(super) async fn config(State(context): State<AutoRecoveryHttpContext>, method: Method) -> Response {
    settings(&context.settings, &method)
}

pub(super) async fn status(
    State(recovery): State<AutoRecoveryState>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    let switched = match method {
        Method::GET => Ok(()),
        Method::PUT => {
            let Some(enabled) = params.get("enabled") else {
                return bad_request("Param 'enabled' not found in the query");
            };
            recovery.set_enabled(enabled == "true").await
        }
        _ => return not_found("Not found method. Should be GET or PUT method"),
    };
    match (switched, recovery.is_enabled().await) {
        (Ok(()), Ok(enabled)) => json(&value!({ "enabled": enabled })),
        (Err(error), _) | (_, Err(error)) => failed(error),
    }
}

pub(super) async fn list_under_replicated(
    State(recovery): State<AutoRecoveryState>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    if let Err(wrong) = require_method(&Method::GET, &method) {
        return wrong;
    }
    let mut found = match recovery.under_replicated().await {
        Ok(found) => found,
        Err(error) => return not_found(format!("Exception when get.{error}")),
    };
    let named = |name: &str| params.get(name).filter(|bookie| !bookie.is_empty());
    let (with, without) = (named("missingreplica"), named("excludingmissingreplica"));
    found.retain(|_, replicas| {
        with.is_none_or(|bookie| replicas.contains(bookie)) && without.is_none_or(|bookie| !replicas.contains(bookie))
    });
    if found.is_empty() {
        return not_found("No under replicated ledgers found");
    }
    if params.contains_key("printmissingreplica") { json(&found) } else { json(&found.keys().collect::<Vec<_>>()) }
}

pub(super) async fn who_is_auditor(State(recovery): State<AutoRecoveryState>, method: Method) -> Response {
    if let Err(wrong) = require_method(&Method::GET, &method) {
        return wrong;
    }
    match recovery.auditor().await {
        Ok(Some(auditor)) => ok(format!("Auditor: {auditor}")),
        Ok(None) => not_found("No auditor elected"),
        Err(error) => not_found(format!("Exception when get.{error}")),
    }
}

pub(super) async fn lost_bookie_recovery_delay(
    State(recovery): State<AutoRecoveryState>,
    method: Method,
    body: String,
) -> Response {
    let path = recovery.paths().lost_bookie_recovery_delay();
    match method {
        Method::GET => match recovery.read_text(&path).await {
            Ok(Some(delay)) => ok(format!("lostBookieRecoveryDelay value: {delay}")),
            Ok(None) => not_found("Exception when get lostBookieRecoveryDelay.it was never set"),
            Err(error) => not_found(format!("Exception when get lostBookieRecoveryDelay.{error}")),
        },
        Method::PUT => {
            let delay = serde_json::from_str::<Value>(&body).ok().and_then(|body| body.get("delay_seconds")?.as_u64());
            let Some(delay) = delay else {
                return not_found("Request body not contains lostBookieRecoveryDelay.");
            };
            match recovery.store.put(&path, Bytes::from(delay.to_string()), Expected::Any).await {
                Ok(_) => ok(format!("Success set lostBookieRecoveryDelay to {delay}")),
                Err(error) => failed(error),
            }
        }
        _ => not_found("Not found method. Should be PUT method"),
    }
}

/// Triggers an audit by rewriting the recovery delay: the auditor checks the bookies on every write, even if the value
/// is unchanged.
pub(super) async fn trigger_audit(State(recovery): State<AutoRecoveryState>, method: Method) -> Response {
    if let Err(wrong) = require_method(&Method::PUT, &method) {
        return wrong;
    }
    let path = recovery.paths().lost_bookie_recovery_delay();
    let written = async {
        let delay = recovery.read_text(&path).await?.unwrap_or_else(|| "0".to_owned());
        recovery.store.put(&path, Bytes::from(delay), Expected::Any).await
    };
    match written.await {
        Ok(_) => ok("Success trigger audit."),
        Err(error) => not_found(format!("Exception when do operation.{error}")),
    }
}

/// Re-replicates a bookie's ledgers in the background.
pub(super) async fn recover(State(recovery): State<AutoRecoveryState>, method: Method, body: String) -> Response {
    if let Err(wrong) = require_method(&Method::PUT, &method) {
        return wrong;
    }
    let body = serde_json::from_str::<Value>(&body).unwrap_or_default();
    let first = body.get("bookie_src").and_then(|sources| sources.get(0)?.as_str());
    let Some(id) = first else {
        return not_found("ERROR parameters: expected {\"bookie_src\": [\"BOOKIE\"], \"delete_cookie\": false}");
    };
    let delete_cookie = body.get("delete_cookie").and_then(Value::as_bool).unwrap_or_default();
    match BookieId::parse(id) {
        Ok(bookie) => {
            recovery.removal.recover(bookie, delete_cookie);
            ok("Success send recovery request command.")
        }
        Err(error) => not_found(format!("ERROR parameters: {error}")),
    }
}

/// Waits in the background until a stopped bookie is replaced everywhere.
pub(super) async fn decommission(State(recovery): State<AutoRecoveryState>, method: Method, body: String) -> Response {
    if let Err(wrong) = require_method(&Method::PUT, &method) {
        return wrong;
    }
    let body = serde_json::from_str::<Value>(&body).unwrap_or_default();
    let Some(id) = body.get("bookie_src").and_then(Value::as_str) else {
        return not_found("Request body not contains bookie_src.");
    };
    let begun = match BookieId::parse(id) {
        Ok(bookie) => recovery.removal.decommission(bookie).await.map_err(|refused| refused.reason),
        Err(error) => Err(error.to_string()),
    };
    match begun {
        Ok(()) => ok(format!("Success send decommission Bookie command {id}")),
        Err(why) => not_found(format!("Exception when send decommission command.{why}")),
    }
}
