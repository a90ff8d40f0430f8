//! Topic lookup over HTTP.

use authorization::{NamespaceOperation, Permission, TopicOperation};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use broker::BrokerErrorKind as Kind;
use serde::Deserialize;
use serde_json::json;
use tracing::warn;

use crate::Admin;
use crate::path::Topic;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, OverrideError, Refusal};
use crate::request::{QueryParams, flag};

pub(crate) fn routes() -> Routes {
    let topic = "/v2/topic/{domain}/{tenant}/{namespace}/{topic}";
    Routes::new()
        .route(topic, get(Permission::Topic(TopicOperation::Lookup), lookup))
        .route(&format!("{topic}/bundle"), get(Permission::Namespace(NamespaceOperation::GetBundle), bundle))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LookupQuery {
    listener_name: Option<String>,
    #[serde(default, deserialize_with = "flag")]
    authoritative: Option<bool>,
    /// Set by a Hulse broker, to its own id, when it asks the leader only for a decision. Pulsar ignores it.
    asked_broker: Option<String>,
}

async fn lookup(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    QueryParams(query): QueryParams<LookupQuery>,
    headers: HeaderMap,
) -> Answer {
    if let Some(asked) = &query.asked_broker {
        return reply::json(
            json!({ "chosenBroker": admin.broker.load_manager().choose_broker_for(&topic, asked).await? }),
        );
    }
    let named = headers.get("X-Pulsar-ListenerName").and_then(|name| name.to_str().ok());
    let owner = match query.authoritative {
        Some(true) => admin.broker.lookup_authoritative(&topic).await,
        Some(false) | None => admin.broker.lookup(&topic).await,
    };
    if let Err(error) = &owner
        && error.kind == Kind::NotAllowed
    {
        let client = headers.get(header::USER_AGENT).and_then(|name| name.to_str().ok()).unwrap_or_default();
        warn!(
            client,
            "refused a client that has transactions enabled (`enableTransaction`): transactionCoordinatorEnabled is false"
        );
        // 404 is the only status after which clients do not retry.
        return Err(Refusal::not_found(error.message.clone()));
    }
    let owner = owner.override_error(Kind::TopicNotFound, StatusCode::NOT_FOUND, "Namespace not found")?;
    let mut owner = admin.broker.for_classic_client(&topic, owner).await?;
    let is_name = |name: &&str| !name.trim().is_empty();
    if let Some(listener) = query.listener_name.as_deref().filter(is_name).or(named).filter(is_name) {
        let missing = || format!("the broker do not have {listener} listener");
        let for_listener = owner.for_listener(listener);
        owner = for_listener.ok_or_else(|| Refusal::new(StatusCode::PRECONDITION_FAILED, missing()))?;
    }
    let mut answer = json!({
        "brokerUrl": owner.service_url,
        "httpUrl": owner.web_service_url,
        "nativeUrl": owner.service_url,
        "brokerUrlSsl": "",
    });
    if let Some(url) = owner.service_url_tls {
        answer["brokerUrlTls"] = url.into();
    }
    if let Some(url) = owner.web_service_url_tls {
        answer["httpUrlTls"] = url.into();
    }
    reply::json(answer)
}

async fn bundle(State(admin): State<Admin>, Topic(topic): Topic) -> Answer {
    let range = admin.broker.bundle_of(&topic).await;
    reply::bare_string(range.override_error(Kind::TopicNotFound, StatusCode::NOT_FOUND, "Namespace not found")?)
}
