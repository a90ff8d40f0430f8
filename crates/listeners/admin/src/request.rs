//! Extractors for request bodies and query parameters. They follow the lenient parsing of Pulsar's JSON library, and
//! Pulsar's error responses.

use authorization::Caller;
use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use broker::api::discarding::{Reason, ReasonKind};
use broker::api::{BrokerError, Found, FoundSubscription, Incarnation, TopicName};
use bytes::Bytes;
use lenient_json::Document;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::Admin;
use crate::reply::{self, Refusal};

/// A JSON request body, which holds `None` if it is empty.
///
/// Extraction fails with 415 for another content type (an empty body needs none), and with a plain-text 400 for
/// malformed JSON.
pub struct Body(Option<Document>);

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let is_json = is_json(request.headers());
        let bytes = Bytes::from_request(request, state).await.map_err(IntoResponse::into_response)?;
        if bytes.iter().all(u8::is_ascii_whitespace) {
            return Ok(Self(None));
        }
        if !is_json {
            let reason = "the body has to be JSON: send the header `Content-Type: application/json`";
            return Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason).into_response());
        }
        match Document::parse(&bytes) {
            Ok(document) => Ok(Self(Some(document).filter(|document| !document.value.is_null()))),
            Err(error) => Err(Refusal::malformed(error).into_response()),
        }
    }
}

/// Whether the content type is `application/json` or derived from it (`application/vnd.….+json`).
fn is_json(headers: &HeaderMap) -> bool {
    let Some(Ok(text)) = headers.get(header::CONTENT_TYPE).map(|value| value.to_str()) else { return false };
    let kind = text.split(';').next().unwrap_or(text).trim().to_ascii_lowercase();
    kind == "application/json" || kind.starts_with("application/") && kind.ends_with("+json")
}

impl Body {
    #[cfg(test)]
    pub(crate) fn of(value: Value) -> Self {
        Self(Some(value.into()))
    }

    pub(crate) fn value(self) -> Option<Value> {
        self.0.map(|document| document.value)
    }

    pub(crate) fn document(self) -> Option<Document> {
        self.0
    }

    /// Normalizes a body that holds either a namespace's bundles or all of its policies to the latter form.
    pub(crate) fn or_bundles(self) -> Self {
        let is_bundles = |value: &Value| value.get("numBundles").is_some() || value.get("boundaries").is_some();
        Self(self.0.map(|body| if is_bundles(&body.value) { json!({ "bundles": body.value }).into() } else { body }))
    }

    /// Parses a body that must not be empty. `what` describes the expected content in the 400 response.
    pub fn required<T: DeserializeOwned>(self, what: &str) -> Result<T, Refusal> {
        self.parse()?
            .ok_or_else(|| Refusal::new(StatusCode::BAD_REQUEST, format!("the body is empty: send {what} as JSON")))
    }

    /// Parses the body. Returns `None` if it is empty, and 400 if it has the wrong shape. Unknown fields are ignored.
    pub(crate) fn parse<T: DeserializeOwned>(self) -> Result<Option<T>, Refusal> {
        self.0.map(|document| document.read().map_err(Refusal::malformed)).transpose()
    }
}

/// Extracts query parameters. An invalid parameter gives the 404 of an unknown path, as in Pulsar.
pub(crate) struct QueryParams<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryParams<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        match Query::<T>::try_from_uri(&parts.uri) {
            Ok(Query(value)) => Ok(Self(value)),
            Err(_) => Err(reply::unknown()),
        }
    }
}

/// Deserializes a boolean parameter: `true` in any letter case is true, and everything else is false.
pub(crate) fn flag<'de, D: Deserializer<'de>>(from: D) -> Result<Option<bool>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.map(|text| text.eq_ignore_ascii_case("true")))
}

/// Reads an integer as Pulsar does: fractions are truncated, and strings of digits are accepted.
pub(crate) fn whole_number(value: &Value) -> Option<i64> {
    // Elsewhere an empty string is read as 0, but here the number is all that the request says.
    lenient_json::from_value(value.clone()).ok().filter(|_| value.as_str().is_none_or(|text| !text.trim().is_empty()))
}

/// The `force` query parameter of deletions.
#[derive(Deserialize)]
pub(crate) struct ForceQuery {
    #[serde(default, deserialize_with = "flag")]
    force: Option<bool>,
}

impl ForceQuery {
    /// Whether to delete the resource even if it is in use.
    pub(crate) fn force(&self) -> bool {
        self.force.unwrap_or(false)
    }

    /// Returns the query of a forwarded deletion.
    pub(crate) fn encode(incarnation: Incarnation, force: bool, reason: ReasonKind) -> String {
        let meant = Meant::encode(incarnation);
        match reason {
            ReasonKind::Requested => format!("{meant}&force={force}"),
            _ => format!("{meant}&force={force}&reason={}", reason.label()),
        }
    }
}

/// The `incarnation` query parameter, with which another broker says which topic or subscription of a name it means.
/// Without it, a request means the one that has the name now.
#[derive(Deserialize)]
pub(crate) struct Meant {
    incarnation: Option<u64>,
    /// A subscription that a topic must still have to be deleted, as `INCARNATION:NAME`.
    with: Option<String>,
}

impl Meant {
    pub(crate) fn encode(incarnation: Incarnation) -> String {
        format!("?incarnation={incarnation}")
    }

    /// Returns the parameter that follows those of a topic's deletion.
    pub(crate) fn encode_with(subscription: Option<&(String, Incarnation)>) -> String {
        subscription.map_or_else(String::new, |(name, incarnation)| {
            format!("&with={incarnation}:{}", http_client::escaped(name))
        })
    }

    pub(crate) fn with(&self, topic: &TopicName) -> Option<FoundSubscription> {
        let (incarnation, name) = self.with.as_ref()?.split_once(':')?;
        Some(FoundSubscription::named(topic, name, Incarnation(incarnation.parse().ok()?)))
    }

    pub(crate) async fn topic(&self, admin: &Admin, topic: &TopicName) -> Result<Found<TopicName>, BrokerError> {
        match self.incarnation {
            Some(incarnation) => Ok(admin.broker.find().named_topic(topic, Incarnation(incarnation))),
            None => admin.broker.find().topic(topic).await,
        }
    }

    /// Returns a topic, or each of its partitions.
    pub(crate) async fn partitions(
        &self,
        admin: &Admin,
        topic: &TopicName,
    ) -> Result<Vec<Found<TopicName>>, BrokerError> {
        match self.incarnation {
            Some(_) => Ok(vec![self.topic(admin, topic).await?]),
            None => admin.broker.find().partitions_or_topic(topic).await,
        }
    }

    pub(crate) async fn subscription(
        &self,
        admin: &Admin,
        topic: &TopicName,
        name: &str,
    ) -> Result<FoundSubscription, BrokerError> {
        match self.incarnation {
            Some(incarnation) => Ok(FoundSubscription::named(topic, name, Incarnation(incarnation))),
            None => admin.broker.find().subscription(topic, name).await,
        }
    }
}

/// Why a topic or a subscription is deleted. Only the parameter `reason` of another broker can say that a policy has
/// decided it, so that no client hides its deletions in the metrics.
pub(crate) struct DeletionReason(pub Reason);

impl FromRequestParts<Admin> for DeletionReason {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Self::Rejection> {
        let label = parts.uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("reason="));
        let Some(kind) = label.and_then(ReasonKind::from_label) else { return Ok(Self(Reason::Requested)) };
        let session = admin.broker.session(parts.extensions.get::<Caller>().cloned().unwrap_or_default());
        Ok(Self(if session.is_superuser().await { Reason::Decided(kind) } else { Reason::Requested }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_numbers_are_read_leniently() {
        for (value, expected) in [
            (json!(5), Some(5)),
            (json!(-1), Some(-1)),
            (json!(1.9), Some(1)),
            (json!("7"), Some(7)),
            (json!("abc"), None),
            (json!({}), None),
            (json!(true), None),
            (json!(1e300), None),
        ] {
            assert_eq!(whole_number(&value), expected, "{value}");
        }
    }
}
