//! What an audit record has of a request's body.
//!
//! Both lists name what is recorded, so that a new route or field reveals no secret.

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use serde_json::Value;

use crate::reply::Refusal;

/// The paths below which bodies are settings, and neither credentials nor messages.
const RECORDED_PATHS: &[&str] = &[
    "/admin/v2/bookie-states/",
    "/admin/v2/bookies/",
    "/admin/v2/clusters/",
    "/admin/v2/namespaces/",
    "/admin/v2/non-persistent/",
    "/admin/v2/persistent/",
    "/admin/v2/resource-quotas",
    "/admin/v2/resourcegroups/",
    "/admin/v2/rights/",
    "/admin/v2/roles/",
    "/admin/v2/scalable/",
    "/admin/v2/tenants/",
    "/api/operator-policies/",
    "/api/permissions/",
    "/api/policies/",
    "/api/queues/",
    "/api/vhost-limits/",
];

/// The fields whose texts are recorded, with those of everything inside them.
const RECORDED_TEXTS: &[&str] = &[
    "actions",
    "adminRoles",
    "allowedClusters",
    "allowed_clusters",
    "apply-to",
    "auth_policies",
    "brokers",
    "configure",
    "definition",
    "exchange",
    "host",
    "inactiveTopicDeleteMode",
    "kind",
    "name",
    "namespace",
    "namespaces",
    "operation",
    "operations",
    "pattern",
    "peerClusterNames",
    "policy",
    "primary",
    "rack",
    "read",
    "replication_clusters",
    "role",
    "secondary",
    "topic",
    "topicType",
    "write",
];

/// Of a larger body, only the size is recorded.
const MAX_PARSED_BYTES: usize = 64 << 10;

const HIDDEN: &str = "****";

/// Returns the request, and its body if that is recorded.
pub(super) async fn copy(request: Request) -> Result<(Request, Option<Bytes>), Refusal> {
    if !RECORDED_PATHS.iter().any(|root| request.uri().path().starts_with(root)) {
        return Ok((request, None));
    }
    let (parts, body) = request.into_parts();
    // The HTTP server has already received the whole body, within its limit.
    let bytes = to_bytes(body, usize::MAX).await.map_err(Refusal::malformed)?;
    let copy = (!bytes.is_empty() && bytes != "null").then(|| bytes.clone());
    Ok((Request::from_parts(parts, Body::from(bytes)), copy))
}

/// Returns the body as JSON, without the values that may be secret.
pub(super) fn describe(body: &[u8], is_secret: &dyn Fn(&str) -> bool) -> String {
    let parsed = (body.len() <= MAX_PARSED_BYTES).then(|| serde_json::from_slice::<Value>(body));
    let Some(Ok(mut value)) = parsed else { return format!("{} bytes", body.len()) };
    hide(&mut value, Place::Top, is_secret);
    value.to_string()
}

/// Where a value is in its body.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// It is in no field. Such texts are roles, actions, clusters and modes.
    Top,
    RecordedField,
    OtherField,
}

fn hide(value: &mut Value, place: Place, is_secret: &dyn Fn(&str) -> bool) {
    match value {
        Value::String(_) if place == Place::OtherField => *value = HIDDEN.into(),
        Value::Array(items) => items.iter_mut().for_each(|item| hide(item, place, is_secret)),
        Value::Object(fields) => {
            for (name, value) in fields {
                if is_secret(name) && !value.is_null() {
                    *value = HIDDEN.into();
                } else if place == Place::RecordedField || RECORDED_TEXTS.contains(&name.as_str()) {
                    hide(value, Place::RecordedField, is_secret);
                } else {
                    hide(value, Place::OtherField, is_secret);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_and_known_texts_are_recorded() {
        for (body, expected) in [
            (r#"["produce"]"#, r#"["produce"]"#),
            (r#"{"limit": 5, "policy": "hold"}"#, r#"{"limit":5,"policy":"hold"}"#),
            (r#"[{"a":{"b":["c"]},"role":"r"}]"#, r#"[{"a":{"b":["****"]},"role":"r"}]"#),
            (r#"{"definition":{"a":"b","secret":1234}}"#, r#"{"definition":{"a":"b","secret":"****"}}"#),
            ("password", "8 bytes"),
        ] {
            assert_eq!(describe(body.as_bytes(), &|name| name == "secret"), expected);
        }
    }
}
