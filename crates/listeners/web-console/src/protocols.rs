//! The routes for the clients of Kafka and MQTT. They pass a request to the listeners of all brokers, which check the
//! caller's permissions, and join the answers. Pulsar does not have these endpoints.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, Routes, Viewed, delete, get, post};
use authorization::{Caller, Permission};
use axum::extract::{FromRequestParts, Query, RawPathParams};
use axum::http::StatusCode;
use axum::http::request::Parts;
use broker::{BrokerError, BrokerErrorKind};
use network::{Answers, Network, Question};
use serde_json::{Value, json};

use crate::Console;

/// How long a broker has for its part of a list, and for a request about one object.
const LIST_PATIENCE: Duration = Duration::from_secs(8);
const OBJECT_PATIENCE: Duration = Duration::from_secs(20);

const NO_GROUP: &str = "no such Kafka group is visible to this role: check its id and its tenant";
const NO_SESSION: &str = "no such MQTT session is visible to this role: check its client id and its role";

pub(crate) fn routes() -> Routes {
    let (open, admin) = (Permission::Open, Permission::TenantAdmin);
    let retained = get(admin, |asked: Asked| asked.retained("retained-message")).showing_messages();
    let root = Permission::SuperUser;
    let rules =
        get(root, |asked: Asked| asked.here("mqtt", "rules")).put(root, |asked: Asked| asked.here("mqtt", "set-rule"));
    let configs = get(open, |asked: Asked| asked.here("kafka", "configs"))
        .put(open, |asked: Asked| asked.here("kafka", "set-config"))
        .delete(open, |asked: Asked| asked.here("kafka", "remove-config"));
    let acls = get(open, |asked: Asked| asked.here("kafka", "acls"))
        .put(open, |asked: Asked| asked.here("kafka", "add-acl"))
        .delete(open, |asked: Asked| asked.here("kafka", "remove-acl"));
    Routes::new()
        .route("/kafka/acls", acls)
        .route("/kafka/configs", configs)
        .route("/kafka/groups", get(open, |asked: Asked| asked.list("kafka", "groups")))
        .route("/kafka/group", get(open, |asked: Asked| asked.one("kafka", "group", NO_GROUP)))
        .route("/kafka/group/reset", post(open, |asked: Asked| asked.one("kafka", "reset", NO_GROUP)))
        .route("/kafka/readers", get(open, |asked: Asked| asked.list("kafka", "readers")))
        .route("/kafka/transactions", get(open, |asked: Asked| asked.list("kafka", "transactions")))
        .route("/mqtt/rules", rules.delete(root, |asked: Asked| asked.here("mqtt", "remove-rule")))
        .route("/mqtt/sessions", get(open, |asked: Asked| asked.list("mqtt", "sessions")))
        .route("/mqtt/session", delete(open, |asked: Asked| asked.one("mqtt", "delete-session", NO_SESSION)))
        .route("/mqtt/connection", delete(open, |asked: Asked| asked.one("mqtt", "disconnect", NO_SESSION)))
        .route("/mqtt/retained/{tenant}/{namespace}", get(admin, |asked: Asked| asked.retained("retained")))
        .route(
            "/mqtt/retained/{tenant}/{namespace}/message",
            retained.delete(admin, |asked: Asked| asked.retained("delete-retained")),
        )
}

/// A request that becomes a [`Question`].
pub(crate) struct Asked {
    pub(crate) network: Network,
    caller: Caller,
    /// Those of the path replace those of the query, because the route's permission was checked for them.
    parameters: BTreeMap<String, String>,
}

impl FromRequestParts<Admin> for Asked {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let invalid = |reason: String| Refusal::new(StatusCode::BAD_REQUEST, reason);
        let query = Query::<BTreeMap<String, String>>::try_from_uri(&parts.uri);
        let Query(mut parameters) = query.map_err(|error| invalid(error.body_text()))?;
        let path = RawPathParams::from_request_parts(parts, admin).await.map_err(|error| invalid(error.body_text()))?;
        parameters.extend(path.iter().map(|(name, value)| (name.to_owned(), value.to_owned())));
        let caller = parts.extensions.get::<Caller>().cloned().unwrap_or_default();
        Ok(Asked { network: Console::of(admin).network.clone(), caller, parameters })
    }
}

impl Asked {
    pub(crate) fn question(&self, inspector: &str, verb: &str) -> Question {
        let mut question = Question::new(inspector, verb, &self.caller);
        question.parameters.clone_from(&self.parameters);
        question
    }

    /// Joins the lists of all brokers, and names those that are missing from the result.
    async fn list(self, protocol: &'static str, verb: &'static str) -> Answer {
        let question = self.question(protocol, verb);
        let limit = question.limit()?;
        let Answers { given, failed } = self.network.inspect_all::<Vec<Value>>(&question, LIST_PATIENCE).await;
        if given.is_empty() {
            return Err(failed.into_values().next().map_or_else(|| not_served(protocol), Refusal::from));
        }
        let mut items: Vec<Value> = given.into_iter().flatten().collect();
        // Each kind of item has only the fields by which its listener sorts it.
        items.sort_by_cached_key(|item| {
            let names = ["clientId", "role", "group", "topic"].map(|field| item[field].as_str().map(str::to_owned));
            (Reverse(item["lag"].as_u64()), item["startedAt"].as_u64(), names)
        });
        let has_more = items.len() > limit;
        items.truncate(limit);
        let unanswered = BTreeMap::from_iter(failed.into_iter().map(|(broker, error)| (broker, error.message)));
        reply::json(json!({ "items": items, "more": has_more, "unanswered": unanswered }))
    }

    /// Returns the answer of the broker that has the object.
    async fn one(self, protocol: &'static str, verb: &'static str, missing: &'static str) -> Answer {
        let question = self.question(protocol, verb);
        let ask = || ask_holder(&self.network, &question);
        let answer = self.network.broker().retry_while_moving(ask).await?;
        reply::json(answer.ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, missing))?)
    }

    /// Every broker can read and change MQTT's mapping rules, and Kafka's configs and ACLs.
    async fn here(self, protocol: &'static str, verb: &'static str) -> Answer {
        let answer: Option<Value> = self.network.inspect_here(&self.question(protocol, verb)).await?;
        reply::json(answer.ok_or_else(|| not_served(protocol))?)
    }

    /// Every broker reaches all retained messages.
    async fn retained(self, verb: &'static str) -> Answer {
        let question = self.question("mqtt", verb);
        let answer: Value = self.network.inspect_here(&question).await?.ok_or_else(|| not_served("mqtt"))?;
        let mut response = reply::confidential_json(answer)?;
        response.extensions_mut().insert(Viewed::Messages(question.text("name").unwrap_or_default().to_owned()));
        Ok(response)
    }
}

/// Returns `None` if no broker has the object.
async fn ask_holder(network: &Network, question: &Question) -> Result<Option<Value>, BrokerError> {
    let mut answers = network.inspect_all::<Value>(question, OBJECT_PATIENCE).await;
    // A refusal says more than the silence of a broker that has nothing to do with it.
    let error = answers.failed.into_values().min_by_key(|error| error.kind == BrokerErrorKind::ServiceNotReady);
    answers.given.pop().map(Ok).or(error.map(Err)).transpose()
}

fn not_served(protocol: &str) -> Refusal {
    Refusal::precondition(format!(
        "the protocol is off: start the brokers with --{protocol}, or set {protocol}Listeners"
    ))
}
