//! The traces of single messages, gathered from all nodes, and the sampling settings. Pulsar has none of these
//! endpoints.

use std::collections::BTreeSet;
use std::time::Duration;

use authorization::{Permission, TopicOperation};
use axum::Router;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use broker::api::{ErrorChain, TopicName, peer_url};
use broker::{BrokerError, BrokerErrorKind};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use traces::{Sampling, Span, Tracer, Tree};

use crate::Admin;
use crate::path::{PathParams, Topic};
use crate::peer_brokers::{self, HttpPeerBrokers};
use crate::permission_checks::{Routes, get, put};
use crate::reply::{self, Answer, Refusal};
use crate::request::Body;

/// How long a node has to answer, and the size of its answer.
pub const LIMITS: http_client::Limits = http_client::Limits { time: Duration::from_secs(2), response_bytes: 8 << 20 };

/// Where a broker and a bookie answer for themselves only.
const BROKER_ROOT: &str = "/admin/v2/traces/local";
const BOOKIE_ROOT: &str = "/api/v1/traces";

/// The routes below `/admin/v2/traces`.
pub(crate) fn routes() -> Routes {
    use Permission::SuperUser;
    Routes::new()
        .route("/", get(SuperUser, list_all))
        .route("/sampling", get(SuperUser, sampling).put(SuperUser, set_sampling_everywhere))
        .route("/local/spans", get(SuperUser, local_spans))
        .route("/local/sampling", put(SuperUser, set_sampling))
}

pub(crate) fn topic_routes() -> Routes {
    let stats = Permission::Topic(TopicOperation::GetStats);
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/traces", get(stats, list_of_topic))
        .route("/{tenant}/{namespace}/{topic}/traces/{ledgerId}/{entryId}", get(stats, trace))
}

/// The routes with which a bookie's admin port answers brokers.
pub fn bookie_trace_routes() -> Router {
    Router::new()
        .route(&format!("{BOOKIE_ROOT}/spans"), axum::routing::get(local_spans))
        .route(&format!("{BOOKIE_ROOT}/sampling"), axum::routing::get(sampling).put(set_sampling))
}

/// A node whose part of the answer is missing.
#[derive(Serialize)]
struct Unanswered {
    node: String,
    reason: String,
}

/// A request for other nodes, and what has come of it so far.
struct Gathering<'a> {
    admin: &'a Admin,
    method: Method,
    /// The path below a node's root.
    path: String,
    body: Value,
    spans: Vec<Span>,
    unanswered: Vec<Unanswered>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Format {
    Otlp,
}

#[derive(Deserialize)]
struct FormatQuery {
    format: Option<Format>,
}

fn tracer() -> Result<&'static Tracer, Refusal> {
    Tracer::installed().ok_or_else(|| Refusal::precondition("Tracing is off on this node: set tracingEnabled=true"))
}

async fn local_spans(Query(query): Query<traces::Query>) -> Answer {
    reply::json(tracer()?.find(&query))
}

async fn sampling() -> Answer {
    reply::json(tracer()?.sampling())
}

fn apply_sampling(body: Body) -> Result<Sampling, Refusal> {
    let sampling: Sampling = body.required("tracesPerSecond, sampleRatio and exportRatio")?;
    if !sampling.is_valid() {
        return Err(Refusal::precondition("sampleRatio and exportRatio must be between 0 and 1"));
    }
    tracer()?.set_sampling(sampling);
    Ok(sampling)
}

async fn set_sampling(body: Body) -> Answer {
    apply_sampling(body)?;
    reply::no_content()
}

async fn set_sampling_everywhere(State(admin): State<Admin>, body: Body) -> Answer {
    let mut gathering = Gathering::new(&admin, Method::PUT, "/sampling".to_owned(), json!(apply_sampling(body)?));
    gathering.ask_brokers().await;
    let bookies = gathering.look_up(admin.broker.bookie_cluster().bookies()).await;
    gathering.ask_bookies(bookies.into_iter().collect()).await;
    reply::json(json!({ "unanswered": gathering.unanswered }))
}

async fn list_all(State(admin): State<Admin>, Query(query): Query<traces::Query>) -> Answer {
    list(Gathering::search_newest(&admin, query).await?)
}

async fn list_of_topic(State(admin): State<Admin>, Topic(topic): Topic, Query(query): Query<traces::Query>) -> Answer {
    let found = Gathering::search_newest(&admin, traces::Query { topic: Some(topic.to_string()), ..query }).await?;
    found.check_topic(&topic).await?;
    list(found)
}

fn list(found: Gathering<'_>) -> Answer {
    reply::json(json!({ "traces": found.spans, "unanswered": found.unanswered }))
}

async fn trace(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    path: PathParams,
    Query(FormatQuery { format }): Query<FormatQuery>,
) -> Answer {
    let id = |name| {
        let id = path.param(name).and_then(|text| text.parse::<i64>().ok());
        id.ok_or_else(|| Refusal::new(StatusCode::BAD_REQUEST, format!("`{name}` must be a whole number")))
    };
    let (ledger, entry) = (id("ledgerId")?, id("entryId")?);
    let of_entry = traces::Query { ledger_id: Some(ledger), entry_id: Some(entry), ..traces::Query::default() };
    let of_topic = traces::Query { topic: Some(topic.to_string()), ..of_entry.clone() };
    let mut found = Gathering::search_brokers(&admin, &of_topic).await?;
    found.check_topic(&topic).await?;
    // Bookies know no topics. They are asked only once a broker has confirmed that the entry is one of this topic.
    found.path = spans_path(&of_entry);
    found.ask_bookies(found.spans.iter().filter_map(Span::bookie).map(str::to_owned).collect()).await;
    let Some(tree) = Tree::of(found.spans) else {
        let missing = found.unanswered.iter().map(|one| format!(". {} did not answer: {}", one.node, one.reason));
        return Err(Refusal::not_found(format!(
            "There is no trace of message {ledger}:{entry} of topic {topic}. It was not sampled, or newer traces have \
             displaced it{}",
            missing.collect::<String>()
        )));
    };
    if let Some(Format::Otlp) = format {
        return reply::json(traces::to_otlp_json(tree.spans.into_iter().map(|branch| branch.span)));
    }
    let mut answer = json!(tree);
    answer["unanswered"] = json!(found.unanswered);
    reply::json(answer)
}

fn spans_path(query: &traces::Query) -> String {
    format!("/spans?{}", query.to_url_query())
}

impl<'a> Gathering<'a> {
    fn new(admin: &'a Admin, method: Method, path: String, body: Value) -> Self {
        Self { admin, method, path, body, spans: Vec::new(), unanswered: Vec::new() }
    }

    /// Searches on this broker and on all others.
    async fn search_brokers(admin: &'a Admin, query: &traces::Query) -> Result<Self, Refusal> {
        let mut gathering = Self::new(admin, Method::GET, spans_path(query), Value::Null);
        gathering.spans = tracer()?.find(query);
        gathering.ask_brokers().await;
        Ok(gathering)
    }

    async fn search_newest(admin: &'a Admin, query: traces::Query) -> Result<Self, Refusal> {
        let mut found =
            Self::search_brokers(admin, &traces::Query { ledger_id: None, entry_id: None, ..query }).await?;
        traces::Query::keep_newest(&mut found.spans);
        Ok(found)
    }

    /// Fails if nothing was found because the topic does not exist. The traces of a deleted topic are still shown, and
    /// only its owner knows whether a non-persistent topic exists.
    async fn check_topic(&self, topic: &TopicName) -> Result<(), Refusal> {
        let is_in_doubt = self.spans.is_empty() && self.unanswered.is_empty() && topic.is_persistent();
        if is_in_doubt && matches!(in_time(self.admin.broker.topic_exists(topic)).await, Ok(false)) {
            return Err(Refusal::not_found(format!("Topic {topic} not found")));
        }
        Ok(())
    }

    /// Reads a list of nodes. Traces are needed most when something is down, so a failure is only noted.
    async fn look_up<T: Default>(&mut self, nodes: impl Future<Output = Result<T, BrokerError>>) -> T {
        in_time(nodes).await.unwrap_or_else(|error| {
            self.unanswered.push(Unanswered { node: "the metadata store".to_owned(), reason: error.message });
            T::default()
        })
    }

    async fn ask_brokers(&mut self) {
        let admin = self.admin;
        let brokers = self.look_up(admin.broker.load_manager().other_brokers()).await;
        let (peers, this) = (&HttpPeerBrokers { options: admin.settings().broker_client.clone() }, &*self);
        let asking = brokers.iter().map(|(id, address)| async move {
            let answer = async {
                let url = peer_url(peers, &address.url, address.url_tls.as_deref())?;
                peers.call(url, this.method.clone(), &format!("{BROKER_ROOT}{}", this.path), this.body.clone()).await
            };
            (format!("broker {id}"), in_time(answer).await)
        });
        let answers = join_all(asking).await;
        self.add(answers);
    }

    async fn ask_bookies(&mut self, mut bookies: BTreeSet<String>) {
        // The bookie of a standalone server shares its tracer with the broker.
        bookies.retain(|id| !self.admin.settings().bookies.contains(id));
        let this = &*self;
        let asking =
            bookies.iter().map(|id| async move { (format!("bookie {id}"), in_time(this.ask_bookie(id)).await) });
        let answers = join_all(asking).await;
        self.add(answers);
    }

    async fn ask_bookie(&self, id: &str) -> Result<Value, BrokerError> {
        let root = self.admin.broker.bookie_cluster().bookie_admin_url(id).await?;
        let url = format!("{root}{BOOKIE_ROOT}{}", self.path);
        let body = if self.body.is_null() { String::new() } else { self.body.to_string() }.into();
        let headers = bookie_headers(self.admin).await?;
        let request = http_client::Request { method: self.method.clone(), url: &url, headers, body };
        let response = http_client::send(request, LIMITS, None).await;
        let failed = |error| BrokerError::new(BrokerErrorKind::ServiceNotReady, ErrorChain(&error).to_string());
        peer_brokers::parse(&root, response.map_err(failed)?)
    }

    fn add(&mut self, answers: Vec<(String, Result<Value, BrokerError>)>) {
        for (node, answer) in answers {
            let reason = match answer.map(serde_json::from_value::<Option<Vec<Span>>>) {
                Ok(Ok(spans)) => {
                    self.spans.extend(spans.into_iter().flatten());
                    continue;
                }
                Ok(Err(error)) => format!("its answer cannot be read: {error}"),
                // This is the kind of any 404.
                Err(error) if error.kind == BrokerErrorKind::TopicNotFound => "it keeps no traces".to_owned(),
                Err(error) => error.message,
            };
            self.unanswered.push(Unanswered { node, reason });
        }
    }
}

/// Returns the headers of a request to a bookie's admin port. A bookie gets its own token, and none of the broker's
/// credentials.
pub async fn bookie_headers(admin: &Admin) -> Result<HeaderMap, BrokerError> {
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(token) = admin.broker.bookie_cluster().bookie_admin_token().await? {
        let value = HeaderValue::try_from(format!("Bearer {token}")).expect("a token is Base64");
        headers.insert(header::AUTHORIZATION, value);
    }
    Ok(headers)
}

pub async fn in_time<T>(request: impl Future<Output = Result<T, BrokerError>>) -> Result<T, BrokerError> {
    let late = |_| BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("no answer within {:?}", LIMITS.time));
    tokio::time::timeout(LIMITS.time, request).await.map_err(late)?
}
