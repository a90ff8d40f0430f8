//! Requests: bodies and query parameters, read with the leniency of the original's JSON library and its refusals.

use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::reply::{self, Refusal};

/// A JSON body; empty is `None`.
///
/// 415 for another content type (an empty body needs none), 400 with plain text for malformed JSON.
pub(crate) struct Body(Option<Value>);

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let is_json = is_json(request.headers());
        let bytes = Bytes::from_request(request, state).await.map_err(IntoResponse::into_response)?;
        if bytes.iter().all(u8::is_ascii_whitespace) {
            return Ok(Self(None));
        }
        if !is_json {
            let reason = "the body has to be JSON, and to say so: send the header `Content-Type: application/json`";
            return Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason).into_response());
        }
        match serde_json::from_slice(&bytes) {
            Ok(Value::Null) => Ok(Self(None)),
            Ok(value) => Ok(Self(Some(value))),
            Err(error) => Err(Refusal::malformed(error).into_response()),
        }
    }
}

/// `application/json` and what is derived from it (`application/vnd.….+json`).
fn is_json(headers: &HeaderMap) -> bool {
    let Some(Ok(text)) = headers.get(header::CONTENT_TYPE).map(|value| value.to_str()) else { return false };
    let kind = text.split(';').next().unwrap_or(text).trim().to_ascii_lowercase();
    kind == "application/json" || kind.starts_with("application/") && kind.ends_with("+json")
}

impl Body {
    #[cfg(test)]
    pub(crate) fn of(value: Value) -> Self {
        Self(Some(value))
    }

    pub(crate) fn value(self) -> Option<Value> {
        self.0
    }

    /// For requests that bring the bundles of a namespace, or all its policies: the policies either way.
    pub(crate) fn or_bundles(self) -> Self {
        let is_bundles = |value: &Value| value.get("numBundles").is_some() || value.get("boundaries").is_some();
        Self(self.0.map(|value| if is_bundles(&value) { json!({ "bundles": value }) } else { value }))
    }

    /// 400 when it is empty, with `what` it should hold.
    pub(crate) fn required<T: DeserializeOwned>(self, what: &str) -> Result<T, Refusal> {
        self.parse()?
            .ok_or_else(|| Refusal::new(StatusCode::BAD_REQUEST, format!("the body is empty: send {what} as JSON")))
    }

    /// `None` when it is empty; 400 when its shape is wrong. Unknown fields are ignored.
    pub(crate) fn parse<T: DeserializeOwned>(self) -> Result<Option<T>, Refusal> {
        self.0.map(|value| serde_json::from_value(value).map_err(Refusal::malformed)).transpose()
    }
}

/// Query parameters. One that cannot be read makes the whole path unknown, as in the original.
pub(crate) struct Asked<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Asked<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        match Query::<T>::try_from_uri(&parts.uri) {
            Ok(Query(value)) => Ok(Self(value)),
            Err(_) => Err(reply::unknown()),
        }
    }
}

/// A boolean parameter: `true` in any case is true, everything else is false.
pub(crate) fn flag<'de, D: Deserializer<'de>>(from: D) -> Result<Option<bool>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.map(|text| text.eq_ignore_ascii_case("true")))
}

/// A whole number as the original reads it: fractions are cut off, text with digits counts.
pub(crate) fn whole_number(value: &Value) -> Option<i64> {
    match value {
        Value::Number(number) => number.as_i64().or_else(|| {
            let number = number.as_f64()?.trunc();
            // Beyond this range a double does not name one whole number any more.
            (number.abs() < 9_007_199_254_740_992.0).then_some(number as i64)
        }),
        Value::String(text) => text.trim().parse().ok(),
        _ => None,
    }
}

/// What every deletion may be asked.
#[derive(Deserialize)]
pub(crate) struct ForceQuery {
    #[serde(default, deserialize_with = "flag")]
    force: Option<bool>,
}

impl ForceQuery {
    /// Whether to delete what is in use, too.
    pub(crate) fn force(&self) -> bool {
        self.force.unwrap_or(false)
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
