//! The client for requests to the other brokers of the cluster, through their admin REST API.

use std::time::Duration;

use async_trait::async_trait;
use axum::http::{HeaderValue, Method, StatusCode, header};
use broker::api::{
    ClientOptions, ForwardedRequest, LeaderAnswer, MigratingTopic, NamespaceName, PeerBrokers, TopicName,
};
use broker::balancing::SplitAlgorithm;
use broker::stats::StatsDetail;
use broker::{BrokerError, BrokerErrorKind as Kind};
use bytes::Bytes;
use http_client::{HttpResponse, RequestError, escaped};
use serde_json::{Value, json};

use crate::request::{ForceQuery, Meant};
use crate::scalable::classic::FORWARDED;
use crate::scalable::{segments, stats};

/// Timeout and maximum response size of a request to another broker. The largest response is the statistics of a topic
/// with many consumers.
const LIMITS: http_client::Limits = http_client::Limits { time: Duration::from_secs(30), response_bytes: 64 << 20 };

/// The number of redirects after which a request to another cluster fails.
const MAX_REDIRECTS: usize = 5;

/// An HTTP client for other brokers, whether they run Hulse or Pulsar.
pub struct HttpPeerBrokers {
    /// The TLS trust settings and the credentials that this broker uses.
    pub options: ClientOptions,
}

#[async_trait]
impl PeerBrokers for HttpPeerBrokers {
    fn client_options(&self) -> ClientOptions {
        self.options.clone()
    }

    async fn send(&self, url: &str, topic: &TopicName, forwarded: &ForwardedRequest) -> Result<Value, BrokerError> {
        let (method, rest, body) = request(forwarded);
        let (root, namespace) = (root(&topic.namespace()), topic.namespace_str());
        let domain = if topic.is_scalable() { "scalable".to_owned() } else { topic.domain().to_string() };
        let path = format!("{root}/{domain}/{namespace}/{}{rest}", escaped(topic.local_name()));
        let (base, unanswered) = (url.trim_end_matches('/'), |cause| forwarded.unanswered(cause));
        let Some(pulsars) = segments::path_of(topic, forwarded) else {
            return parse(url, self.exchange_or(url, method, &format!("{base}{path}"), &body, unanswered).await?);
        };
        if pulsars.loses_detail {
            let response = self.exchange_or(url, method.clone(), &format!("{base}{path}"), &body, unanswered).await?;
            if !segments::is_unknown_path(&response) {
                return parse(url, response);
            }
        }
        let body = if matches!(forwarded, ForwardedRequest::CreateSegment) { body } else { Value::Null };
        let response = self.exchange_or(url, method, &format!("{base}{}", pulsars.path), &body, unanswered).await?;
        parse(url, response).map(stats::with_classic_names)
    }

    async fn take_bundle(&self, url: &str, topic: &TopicName) -> Result<(), BrokerError> {
        let path = format!("{}?authoritative=true", lookup_path(topic));
        self.call(url, Method::GET, &path, Value::Null).await.map(drop)
    }

    async fn prepare_migration(&self, url: &str, topic: &MigratingTopic) -> Result<(), BrokerError> {
        crate::migration::prepare(self, url, topic).await
    }

    async fn unload_bundle(&self, url: &str, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError> {
        let path = format!("{}/namespaces/{namespace}/{range}/unload", root(namespace));
        self.call(url, Method::PUT, &path, Value::Null).await.map(drop)
    }

    async fn delete_bundle(&self, url: &str, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError> {
        let path = format!("{}/namespaces/{namespace}/{range}", root(namespace));
        self.call(url, Method::DELETE, &path, Value::Null).await.map(drop)
    }

    async fn ping(&self, url: &str) -> Result<(), BrokerError> {
        let address = format!("{}/admin/v2/brokers/version", url.trim_end_matches('/'));
        self.exchange(url, Method::GET, &address, &Value::Null).await.map(drop)
    }

    async fn check_health(&self, url: &str) -> Result<(), BrokerError> {
        let address = format!("{}/admin/v2/brokers/health", url.trim_end_matches('/'));
        let response = self.exchange(url, Method::GET, &address, &Value::Null).await?;
        // The body of a success is plain text.
        if response.status.is_success() { Ok(()) } else { parse(url, response).map(drop) }
    }

    async fn ask_leader(&self, url: &str, topic: &TopicName, asked: &str) -> Result<LeaderAnswer, BrokerError> {
        let path = format!("{}?authoritative=false&askedBroker={}", lookup_path(topic), escaped(asked));
        let address = format!("{}{path}", url.trim_end_matches('/'));
        let response = self.exchange(url, Method::GET, &address, &Value::Null).await?;
        let location = response.headers.get(header::LOCATION).and_then(|location| location.to_str().ok());
        if let Some(chosen) = location.and_then(authoritative_target) {
            return Ok(LeaderAnswer::Chosen(chosen.to_owned()));
        }
        let chosen = parse(url, response)?["chosenBroker"].as_str().map(str::to_owned);
        Ok(chosen.map_or(LeaderAnswer::Owned, LeaderAnswer::Chosen))
    }

    async fn move_bundle(
        &self,
        url: &str,
        namespace: &NamespaceName,
        range: &str,
        to: &str,
    ) -> Result<(), BrokerError> {
        let path =
            format!("{}/namespaces/{namespace}/{range}/unload?destinationBroker={}", root(namespace), escaped(to));
        self.call(url, Method::PUT, &path, Value::Null).await.map(drop)
    }

    async fn split_bundle(
        &self,
        url: &str,
        namespace: &NamespaceName,
        range: &str,
        algorithm: SplitAlgorithm,
        unload: bool,
    ) -> Result<(), BrokerError> {
        let query = format!("unload={unload}&splitAlgorithmName={}", algorithm.name());
        let path = format!("{}/namespaces/{namespace}/{range}/split?{query}", root(namespace));
        self.call(url, Method::PUT, &path, Value::Null).await.map(drop)
    }

    async fn split_bundle_at(
        &self,
        url: &str,
        namespace: &NamespaceName,
        range: &str,
        cuts: &[u32],
    ) -> Result<(), BrokerError> {
        let algorithm = SplitAlgorithm::SpecifiedPositions.name();
        let path = format!("{}/namespaces/{namespace}/{range}/split?splitAlgorithmName={algorithm}", root(namespace));
        self.call(url, Method::PUT, &path, cuts.into()).await.map(drop)
    }
}

fn lookup_path(topic: &TopicName) -> String {
    let kind = if topic.cluster().is_some() { "destination" } else { "topic" };
    format!("/lookup/v2/{kind}/{}", topic.rest_path())
}

/// Returns the `host:port` of the broker that a Java leader has chosen, from the `Location` of its redirect.
fn authoritative_target(location: &str) -> Option<&str> {
    let (address, query) = location.split_once("://")?.1.split_once('?')?;
    address.split('/').next().filter(|_| query.split('&').any(|parameter| parameter == "authoritative=true"))
}

/// The root path of the admin API. V1 names, which contain a cluster, use the unversioned API.
pub(crate) fn root(namespace: &NamespaceName) -> &'static str {
    if namespace.cluster().is_some() { "/admin" } else { "/admin/v2" }
}

/// The HTTP method, the path after the topic name, and the body of a forwarded request.
fn request(forwarded: &ForwardedRequest) -> (Method, String, Value) {
    let subscription = |name: &str| format!("/subscription/{}", escaped(&escaped(name)));
    let (method, path) = match forwarded {
        ForwardedRequest::Stats(StatsDetail { publishers, consumers, backlog_size, earliest_time }) => {
            let query = format!(
                "excludePublishers={}&excludeConsumers={}&subscriptionBacklogSize={backlog_size}\
                 &getEarliestTimeInBacklog={earliest_time}",
                !publishers, !consumers
            );
            (Method::GET, format!("/stats?{query}"))
        }
        ForwardedRequest::InternalStats => (Method::GET, "/internalStats?endOffset=true".to_owned()),
        ForwardedRequest::Delete { incarnation, subscription, force, reason } => (
            Method::DELETE,
            ForceQuery::encode(*incarnation, *force, *reason) + &Meant::encode_with(subscription.as_ref()),
        ),
        ForwardedRequest::CreateSegment => return (Method::PUT, String::new(), json!([])),
        ForwardedRequest::ControllerStatus => (Method::GET, "/stats?controllerOnly=true".to_owned()),
        ForwardedRequest::Backlog { name } => (Method::GET, format!("{}/backlog", subscription(name))),
        ForwardedRequest::Create => (Method::PUT, String::new()),
        ForwardedRequest::Unload => (Method::PUT, "/unload".to_owned()),
        ForwardedRequest::Compact => (Method::PUT, "/compaction".to_owned()),
        ForwardedRequest::Terminate { incarnation } => {
            (Method::POST, format!("/terminate{}", Meant::encode(*incarnation)))
        }
        ForwardedRequest::Trim => (Method::POST, "/trim".to_owned()),
        ForwardedRequest::TrimBefore { ledger } => (Method::POST, format!("/trim?beforeLedger={ledger}")),
        ForwardedRequest::Truncate { incarnation } => {
            (Method::DELETE, format!("/truncate{}", Meant::encode(*incarnation)))
        }
        ForwardedRequest::Subscriptions => (Method::GET, "/subscriptions".to_owned()),
        ForwardedRequest::CreateSubscription { name, start } => {
            let id = json!({
                "ledgerId": start.position.ledger.0,
                "entryId": start.position.entry.0,
                "properties": start.properties,
            });
            return (Method::PUT, subscription(name), id);
        }
        ForwardedRequest::DeleteSubscription { name, incarnation, force, reason } => {
            (Method::DELETE, subscription(name) + &ForceQuery::encode(*incarnation, *force, *reason))
        }
        ForwardedRequest::SubscriptionProperties { name } => {
            (Method::GET, format!("{}/properties", subscription(name)))
        }
        ForwardedRequest::SetSubscriptionProperties { name, properties } => {
            return (Method::PUT, format!("{}/properties", subscription(name)), json!(properties));
        }
        ForwardedRequest::SetReplicated { name, is_replicated } => {
            return (
                Method::POST,
                format!("{}/replicatedSubscriptionStatus", subscription(name)),
                json!(is_replicated),
            );
        }
        ForwardedRequest::SkipAll { name, incarnation } => {
            (Method::POST, format!("{}/skip_all{}", subscription(name), Meant::encode(*incarnation)))
        }
        ForwardedRequest::ResetToTime { name, incarnation, time_ms } => (
            Method::POST,
            format!(
                "{}/resetcursor/{time_ms}{}",
                subscription(name),
                incarnation.map_or_else(String::new, Meant::encode)
            ),
        ),
        ForwardedRequest::Expire { name, incarnation, older_than_seconds } => (
            Method::POST,
            format!("{}/expireMessages/{older_than_seconds}{}", subscription(name), Meant::encode(*incarnation)),
        ),
    };
    (method, path, Value::Null)
}

impl HttpPeerBrokers {
    pub(crate) async fn call(&self, url: &str, method: Method, path: &str, body: Value) -> Result<Value, BrokerError> {
        let address = format!("{}{path}", url.trim_end_matches('/'));
        parse(url, self.exchange(url, method, &address, &body).await?)
    }

    /// Like [`Self::call`], for a cluster in which any broker may have to answer. It follows redirects, unless one
    /// would send the credentials without TLS.
    pub(crate) async fn call_any_broker(
        &self,
        url: &str,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Value, BrokerError> {
        let mut response =
            self.exchange(url, method.clone(), &format!("{}{path}", url.trim_end_matches('/')), &body).await?;
        for _ in 0..MAX_REDIRECTS {
            let location = response.headers.get(header::LOCATION).and_then(|location| location.to_str().ok());
            let is_safe = |location: &&str| location.starts_with("https://") || !url.starts_with("https://");
            match location.filter(is_safe).filter(|_| response.status == StatusCode::TEMPORARY_REDIRECT) {
                Some(location) => response = self.exchange(url, method.clone(), location, &body).await?,
                None => break,
            }
        }
        parse(url, response)
    }

    async fn exchange(
        &self,
        url: &str,
        method: Method,
        address: &str,
        body: &Value,
    ) -> Result<HttpResponse, BrokerError> {
        self.exchange_or(url, method, address, body, |cause| BrokerError::new(Kind::ServiceNotReady, cause)).await
    }

    /// `unanswered` makes the error for a request that may have arrived.
    async fn exchange_or(
        &self,
        url: &str,
        method: Method,
        address: &str,
        body: &Value,
        unanswered: impl FnOnce(String) -> BrokerError,
    ) -> Result<HttpResponse, BrokerError> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let mut request = http_client::Request { method, body, ..http_client::Request::get(address) };
        request.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        request.headers.insert(FORWARDED, HeaderValue::from_static("true"));
        let authorization = self.options.credentials.authorization().await.map_err(|error| {
            BrokerError::new(
                Kind::Unknown,
                format!("cannot obtain credentials for a request to the broker at {url}: {}", root_cause(&error)),
            )
        })?;
        if let Some(shown) = authorization.and_then(|shown| HeaderValue::from_str(&shown).ok()) {
            request.headers.insert(header::AUTHORIZATION, shown);
        }
        let answer = http_client::send(request, LIMITS, self.options.tls.as_ref()).await;
        answer.map_err(|error| {
            let cause = format!("the request to the broker at {url} failed: {}", root_cause(&error));
            match error {
                RequestError::Timeout { .. } | RequestError::TooLarge { .. } | RequestError::Http { .. } => {
                    unanswered(cause)
                }
                _ => BrokerError::new(Kind::ServiceNotReady, cause),
            }
        })
    }
}

/// Returns the JSON of a successful response of the broker at `url`, or the reason of its refusal.
pub(crate) fn parse(url: &str, HttpResponse { status, body, .. }: HttpResponse) -> Result<Value, BrokerError> {
    let value = if body.is_empty() { Some(Value::Null) } else { serde_json::from_slice(&body).ok() };
    if status.is_success() {
        return value.ok_or_else(|| {
            BrokerError::new(Kind::Unknown, format!("the response of the broker at {url} is not valid JSON"))
        });
    }
    let reason = value.as_ref().and_then(|value| value["reason"].as_str());
    let reason = reason.unwrap_or(match status {
        StatusCode::UNAUTHORIZED => "authentication with another broker failed: check brokerClientAuthenticationPlugin",
        _ => "another broker refused the request without giving a reason",
    });
    let limit = BrokerError::of_peer(Kind::TooManyRequests, reason);
    let is_limit = status == StatusCode::TOO_MANY_REQUESTS && (limit.is_tenant_limit() || limit.is_namespace_limit());
    Err(if is_limit { limit } else { BrokerError::new(kind(status), reason) })
}

/// Maps an HTTP error status to an error kind, distinguishing only the cases that callers act on.
fn kind(status: StatusCode) -> Kind {
    match status {
        StatusCode::NOT_FOUND => Kind::TopicNotFound,
        StatusCode::CONFLICT => Kind::AlreadyExists,
        StatusCode::PRECONDITION_FAILED => Kind::PreconditionFailed,
        StatusCode::METHOD_NOT_ALLOWED => Kind::NotAllowed,
        // Ownership has changed in the meantime.
        StatusCode::TEMPORARY_REDIRECT | StatusCode::SERVICE_UNAVAILABLE => Kind::ServiceNotReady,
        _ => Kind::Unknown,
    }
}

/// The message of the innermost error, which is the most specific one.
fn root_cause(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string()
}

#[cfg(test)]
mod tests {
    use broker::api::discarding::ReasonKind;

    use super::*;

    #[test]
    fn only_an_authoritative_redirect_is_a_decision() {
        let at = |query: &str| format!("http://b2:8080/lookup/v2/topic/persistent/t/n/x?{query}");
        assert_eq!(authoritative_target(&at("authoritative=true")), Some("b2:8080"));
        assert_eq!(authoritative_target(&at("authoritative=false")), None);
    }

    #[test]
    fn forwarded_requests_map_to_http_requests() {
        let name = || "a b/c".to_owned();
        let incarnation = broker::api::Incarnation(7);
        for (forwarded, expected) in [
            (
                ForwardedRequest::Delete {
                    incarnation,
                    subscription: None,
                    force: true,
                    reason: ReasonKind::Requested,
                },
                "DELETE ?incarnation=7&force=true",
            ),
            (
                ForwardedRequest::Delete {
                    incarnation,
                    subscription: Some((name(), incarnation)),
                    force: true,
                    reason: ReasonKind::Retention,
                },
                "DELETE ?incarnation=7&force=true&reason=retention&with=7:a%20b%2Fc",
            ),
            (
                ForwardedRequest::SkipAll { name: name(), incarnation },
                "POST /subscription/a%2520b%252Fc/skip_all?incarnation=7",
            ),
            (
                ForwardedRequest::Expire { name: name(), incarnation, older_than_seconds: 7 },
                "POST /subscription/a%2520b%252Fc/expireMessages/7?incarnation=7",
            ),
        ] {
            let (method, path, body) = request(&forwarded);
            assert_eq!((format!("{method} {path}").as_str(), body), (expected, Value::Null));
        }
    }
}
