//! `/admin/v2/brokers`: the brokers of the cluster and their bundles, configuration, readiness and health.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use authorization::{BrokerOperation as Do, Permission};
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use broker::BrokerErrorKind as Kind;
use broker::api::{ClusterData, LeaderBroker, WebAddress};
use serde::Deserialize;
use serde_json::json;

use crate::permission_checks::{Routes, delete, get, post};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::QueryParams;
use crate::{Admin, health};

pub(crate) fn routes() -> Routes {
    let dynamic = Permission::Broker(Do::ListDynamicConfigurations);
    Routes::new()
        .route("/", get(Permission::Broker(Do::ListBrokers), active))
        .route("/{cluster}", get(Permission::Broker(Do::ListBrokers), active_in))
        .route("/health", get(Permission::Broker(Do::HealthCheck), health_check))
        .route("/ready", get(Permission::Open, ready))
        .route("/shutdown", post(Permission::SuperUser, shut_down))
        .route("/shutdown/check", get(Permission::Broker(Do::HealthCheck), check_shutdown))
        .route("/version", get(Permission::Open, version))
        .route("/leaderBroker", get(Permission::Broker(Do::GetLeaderBroker), leader))
        .route(
            "/internal-configuration",
            get(Permission::Broker(Do::GetInternalConfigurationData), internal_configuration),
        )
        .route("/backlog-quota-check", get(Permission::Broker(Do::CheckBacklogQuota), check_quotas))
        .route("/configuration", get(dynamic, dynamic_keys))
        .route("/configuration/values", get(dynamic, dynamic_values))
        .route("/configuration/runtime", get(Permission::Broker(Do::ListRuntimeConfigurations), runtime_configuration))
        .route("/configuration/{key}", delete(Permission::Broker(Do::DeleteDynamicConfiguration), delete_dynamic))
        .route("/configuration/{key}/{value}", post(Permission::Broker(Do::UpdateDynamicConfiguration), set_dynamic))
        .route("/{cluster}/{broker}/ownedNamespaces", get(Permission::Broker(Do::ListOwnedNamespaces), owned))
        .route("/{cluster}/{broker}/drain", post(Permission::SuperUser, drain))
}

pub(crate) fn status_routes() -> Routes {
    Routes::new().route("/status.html", get(Permission::Public, status))
}

async fn active(State(admin): State<Admin>) -> Answer {
    reply::json(admin.broker.brokers().await?)
}

/// Lists the brokers of a cluster. A request for another cluster is redirected there, and an unknown name counts as the
/// local cluster.
async fn active_in(State(admin): State<Admin>, Path(cluster): Path<String>) -> Answer {
    match admin.broker.cluster(&cluster).await? {
        Some(ClusterData { service_url: Some(url), service_url_tls: url_tls, .. })
            if cluster != admin.broker.config().cluster =>
        {
            Err(Refusal::redirect(WebAddress { url, url_tls }))
        }
        _ => active(State(admin)).await,
    }
}

#[derive(Clone, Copy, Default, Deserialize)]
enum TopicVersion {
    V1,
    #[default]
    V2,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HealthQuery {
    /// The naming format of the health check topic. The check is the same for both versions.
    #[serde(default)]
    topic_version: TopicVersion,
    broker_id: Option<String>,
}

async fn health_check(State(admin): State<Admin>, QueryParams(query): QueryParams<HealthQuery>) -> Answer {
    if let Some(broker) = query.broker_id.filter(|broker| !broker.is_empty()) {
        check_broker(&admin, &broker).await?;
    }
    match query.topic_version {
        TopicVersion::V1 | TopicVersion::V2 => health::check(&admin.broker).await?,
    }
    reply::bare_string("ok")
}

/// Succeeds if `broker` is this broker. Otherwise redirects to it, or responds with 404 if it is unknown.
async fn check_broker(admin: &Admin, broker: &str) -> Result<(), Refusal> {
    if broker == admin.broker.config().broker_id {
        return Ok(());
    }
    if admin.broker.brokers().await?.iter().any(|known| known == broker) {
        return Err(Refusal::redirect(WebAddress { url: format!("http://{broker}"), url_tls: None }));
    }
    Err(Refusal::not_found(format!("Broker id '{broker}' not found in available brokers.")))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ShutdownQuery {
    max_concurrent_unload_per_sec: Option<i64>,
}

/// Starts a shutdown and responds immediately. Forced or not, clients first receive the outcome of their pending
/// messages.
async fn shut_down(State(admin): State<Admin>, QueryParams(query): QueryParams<ShutdownQuery>) -> Answer {
    if query.max_concurrent_unload_per_sec.is_some_and(|rate| rate > 0) {
        return Err(Refusal::not_implemented("unloading bundles at a limited rate (`maxConcurrentUnloadPerSec`) is"));
    }
    let stop = admin.settings().stop.ok_or_else(|| {
        Refusal::precondition("this broker cannot be shut down over HTTP because it does not run in its own process")
    })?;
    stop();
    reply::no_content()
}

/// Answers whether this broker can be stopped now. Pulsar does not have this.
async fn check_shutdown(State(admin): State<Admin>) -> Answer {
    let id = &admin.broker.config().broker_id;
    let reasons = admin.broker.lifecycle().reasons_not_to_stop().await;
    if !reasons.is_empty() {
        return Err(Refusal::new(StatusCode::CONFLICT, format!("{id} cannot be stopped now: {}", reasons.join("; "))));
    }
    reply::json(json!({ "broker": id, "canStop": true }))
}

async fn ready(State(admin): State<Admin>) -> Answer {
    check_serving(&admin)?;
    reply::bare_string("ok")
}

fn check_serving(admin: &Admin) -> Result<(), Refusal> {
    match admin.broker.lifecycle().why_not_ready() {
        Some(why) => Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, format!("this server {why}"))),
        None => Ok(()),
    }
}

async fn version(State(admin): State<Admin>) -> Answer {
    reply::bare_string(admin.settings().version)
}

/// While no broker is elected, and in a standalone server, a broker decides by itself and reports itself.
async fn leader(State(admin): State<Admin>) -> Answer {
    let config = admin.broker.config();
    let own = || LeaderBroker { broker_id: config.broker_id.clone(), service_url: config.web_service_url.clone() };
    reply::json(admin.broker.leader().await?.unwrap_or_else(own))
}

async fn check_quotas(State(admin): State<Admin>) -> Answer {
    admin.broker.backlog_quotas().check_backlog_quotas().await;
    reply::no_content()
}

async fn internal_configuration(State(admin): State<Admin>) -> Answer {
    let (url, configuration_url) = (&admin.settings().metadata_url, &admin.settings().configuration_url);
    reply::json(json!({
        "zookeeperServers": url,
        "configurationStoreServers": configuration_url,
        "metadataStoreUrl": url,
        "configurationMetadataStoreUrl": configuration_url,
        "ledgersRootPath": "/ledgers",
    }))
}

async fn dynamic_keys(State(admin): State<Admin>) -> Answer {
    reply::json(admin.broker.dynamic_keys())
}

async fn dynamic_values(State(admin): State<Admin>) -> Answer {
    let mut changed = admin.broker.changed_settings().await?;
    // Pulsar brokers may store more keys there than this broker applies, including secrets.
    for (_, value) in changed.iter_mut().filter(|(key, _)| admin.settings().is_secret_key(key)) {
        *value = "****".to_owned();
    }
    reply::json(changed)
}

async fn set_dynamic(State(admin): State<Admin>, Path((key, value)): Path<(String, String)>) -> Answer {
    let done = admin.broker.change_setting(&key, Some(&value)).await;
    let reason = "Can't update non-dynamic configuration";
    done.override_error(Kind::PreconditionFailed, StatusCode::PRECONDITION_FAILED, reason)?;
    reply::empty_ok()
}

async fn delete_dynamic(State(admin): State<Admin>, Path(key): Path<String>) -> Answer {
    let done = admin.broker.change_setting(&key, None).await;
    let reason = "Can't delete non-dynamic configuration";
    done.override_error(Kind::PreconditionFailed, StatusCode::PRECONDITION_FAILED, reason)?;
    reply::empty_ok()
}

async fn runtime_configuration(State(admin): State<Admin>) -> Answer {
    let changes = admin.broker.overrides_in_effect();
    let at_start = admin.settings().runtime.iter().map(|(key, value)| (*key, value.as_str()));
    let mut keys: BTreeMap<&str, &str> = at_start.collect();
    keys.extend(changes.iter().map(|(key, value)| (key.as_str(), value.as_str())));
    reply::json(keys)
}

async fn owned(State(admin): State<Admin>, Path((_, broker)): Path<(String, String)>) -> Answer {
    check_broker(&admin, &broker).await?;
    let (isolation, mut owned) = (admin.broker.placement().isolation().await?, BTreeMap::new());
    for bundle in admin.broker.owned_bundles() {
        let rule = bundle.rsplit_once('/').and_then(|(namespace, _)| isolation.rule_for(namespace));
        let assignment = match rule {
            Some(rule) if rule.is_primary(&broker) => "primary",
            Some(rule) if rule.is_secondary(&broker) => "secondary",
            Some(_) | None => "shared",
        };
        owned.insert(
            bundle,
            json!({ "broker_assignment": assignment, "is_controlled": rule.is_some(), "is_active": true }),
        );
    }
    reply::json(owned)
}

/// Hands all bundles of a broker over to the others, and responds when that is done. Pulsar does not have this.
async fn drain(State(admin): State<Admin>, Path((_, broker)): Path<(String, String)>) -> Answer {
    check_broker(&admin, &broker).await?;
    reply::json(json!({ "bundlesLeft": admin.broker.bundle_moves().drain().await? }))
}

/// With the query `state=serving`, a broker is not OK while it starts or leaves. With `replicas=complete`, a node must
/// also have copied what it had missed before its start.
async fn status(State(admin): State<Admin>, RawQuery(query): RawQuery) -> Answer {
    if matches!(query.as_deref(), Some("state=serving" | "replicas=complete")) {
        check_serving(&admin)?;
    }
    let is_behind = admin.settings().is_caught_up.as_ref().is_some_and(|flag| !flag.load(Ordering::Relaxed));
    if query.is_some_and(|query| query == "replicas=complete") && is_behind {
        return Err(Refusal::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "this node is copying the entries that it has missed",
        ));
    }
    if admin.settings().status_file.as_ref().is_some_and(|file| !file.exists()) {
        return Err(Refusal::not_found("the status file does not exist"));
    }
    reply::text("OK")
}
