//! Validation of policy values: converts a request body to the stored value, with Pulsar's error messages.

use axum::http::StatusCode;
use broker::api::{
    AutoSubscriptionCreationOverride, AutoTopicCreationOverride, InactiveTopicPolicies, PersistencePolicies,
    RetentionPolicies,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Admin;
use crate::reply::Refusal;
use crate::request::whole_number;

/// The value to store (`None` unsets the policy), or the error response for an invalid body.
type Accepted = Result<Option<Value>, Refusal>;

/// The schema compatibility strategies. `UNDEFINED` selects the broker's default.
pub(crate) const SCHEMA_STRATEGIES: &[&str] = &[
    "UNDEFINED",
    "ALWAYS_INCOMPATIBLE",
    "ALWAYS_COMPATIBLE",
    "BACKWARD",
    "FORWARD",
    "FULL",
    "BACKWARD_TRANSITIVE",
    "FORWARD_TRANSITIVE",
    "FULL_TRANSITIVE",
];

fn bad(reason: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, reason)
}

fn read<T: DeserializeOwned>(body: Option<Value>) -> Result<Option<T>, Refusal> {
    body.map(|value| lenient_json::from_value(value).map_err(Refusal::malformed)).transpose()
}

fn stored<T: Serialize>(value: &T) -> Accepted {
    serde_json::to_value(value).map(Some).map_err(Refusal::malformed)
}

/// Parses a required 32-bit integer.
fn number(body: Option<Value>) -> Result<i64, Refusal> {
    let Some(value) = body else { return Err(bad("The request entity cannot be empty.")) };
    let number = whole_number(&value).filter(|number| i32::try_from(*number).is_ok());
    number.ok_or_else(|| Refusal::malformed(format!("`{value}` is not a whole number of 32 bits")))
}

/// Accepts a non-negative 32-bit integer. A negative one gets 412 with the message `refusal`.
pub(crate) fn number_from_0(body: Option<Value>, refusal: &str) -> Accepted {
    match number(body)? {
        negative if negative < 0 => Err(Refusal::precondition(refusal)),
        number => Ok(Some(json!(number))),
    }
}

pub(crate) fn write_cache(body: Option<Value>) -> Accepted {
    let ms =
        broker::api::write_cache::check(number(body)?).map_err(|error| Refusal::precondition(error.to_string()))?;
    Ok(Some(json!(ms)))
}

/// Accepts any 64-bit integer. An empty body is refused.
pub(crate) fn any_number(body: Option<Value>) -> Accepted {
    let Some(value) = body else { return Err(bad("The request entity cannot be empty.")) };
    let number = whole_number(&value).ok_or_else(|| Refusal::malformed(format!("`{value}` is not a whole number")))?;
    Ok(Some(json!(number)))
}

/// Accepts a non-negative 64-bit integer. A negative one gets 412 with the message `refusal`.
pub(crate) fn non_negative_bytes(body: Option<Value>, refusal: &str) -> Accepted {
    let Some(value) = body else { return Err(bad("The request entity cannot be empty.")) };
    match whole_number(&value) {
        None => Err(Refusal::malformed(format!("`{value}` is not a whole number of 64 bits"))),
        Some(negative) if negative < 0 => Err(Refusal::precondition(refusal)),
        Some(number) => Ok(Some(json!(number))),
    }
}

/// Accepts a rate object of numbers and flags. Missing fields take their value from `defaults`, and unknown fields are
/// ignored.
fn rate(body: Option<Value>, defaults: &Value) -> Accepted {
    let Some(given) = read::<serde_json::Map<String, Value>>(body)? else { return Ok(None) };
    let mut rate = defaults.clone();
    for (name, value) in rate.as_object_mut().into_iter().flatten() {
        let Some(given) = given.get(name).filter(|given| !given.is_null()) else { continue };
        *value = match value {
            Value::Bool(_) => flag(Some(given.clone()))?.unwrap_or_default(),
            // Byte rates have 64 bits, and all other numbers have 32.
            _ if name.ends_with("Byte") => any_number(Some(given.clone()))?.unwrap_or_default(),
            _ => json!(number(Some(given.clone()))?),
        };
    }
    Ok(Some(rate))
}

pub(crate) fn publish_rate(body: Option<Value>) -> Accepted {
    rate(body, &json!({ "publishThrottlingRateInMsg": -1, "publishThrottlingRateInByte": -1 }))
}

pub(crate) fn dispatch_rate(body: Option<Value>) -> Accepted {
    let defaults = json!({
        "dispatchThrottlingRateInMsg": 0,
        "dispatchThrottlingRateInByte": 0,
        "relativeToPublishRate": false,
        "ratePeriodInSecond": 0,
    });
    rate(body, &defaults)
}

pub(crate) fn subscribe_rate(body: Option<Value>) -> Accepted {
    rate(body, &json!({ "subscribeThrottlingRatePerConsumer": -1, "ratePeriodInSecond": 30 }))
}

pub(crate) fn flag(body: Option<Value>) -> Accepted {
    let Some(value) = body else { return Err(bad("The request entity cannot be empty.")) };
    let flag = lenient_json::from_value::<bool>(value.clone());
    flag.map(|flag| Some(json!(flag))).map_err(|_| Refusal::malformed(format!("`{value}` is neither true nor false")))
}

/// Accepts one of the `known` names. Any other name is stored as `otherwise`, as in Pulsar.
pub(crate) fn one_of(body: Option<Value>, known: &[&str], otherwise: &str) -> Accepted {
    match body {
        Some(Value::String(text)) if known.contains(&text.as_str()) => Ok(Some(json!(text))),
        None | Some(Value::String(_)) => Ok(Some(json!(otherwise))),
        Some(other) => Err(Refusal::malformed(format!("`{other}` is not a name"))),
    }
}

pub(crate) fn retention(body: Option<Value>) -> Accepted {
    let Some(retention) = read::<RetentionPolicies>(body)? else { return Ok(None) };
    check_retention(&retention)?;
    stored(&retention)
}

pub(crate) fn inactive_topics(body: Option<Value>) -> Accepted {
    match read::<InactiveTopicPolicies>(body)? {
        Some(policies) => stored(&policies),
        None => Ok(None),
    }
}

pub(crate) fn check_retention(retention: &RetentionPolicies) -> Result<(), Refusal> {
    let (minutes, size) = (retention.retention_time_in_minutes, retention.retention_size_in_mb);
    if minutes < -1 {
        return Err(bad("Invalid retention policy: time limit must be >= -1"));
    }
    if size < -1 {
        return Err(bad("Invalid retention policy: size limit must be >= -1"));
    }
    // One zero limit with one non-zero limit would retain nothing, which is never the intent.
    if (minutes == 0) != (size == 0) {
        return Err(bad(
            "Invalid retention policy: Setting a single time or size limit to 0 is invalid when one of the limits has a \
             non-zero value. Use the value of -1 instead of 0 to ignore a specific limit. To disable retention both \
             limits must be set to 0.",
        ));
    }
    Ok(())
}

pub(crate) fn persistence(body: Option<Value>) -> Accepted {
    let Some(persistence) = read::<PersistencePolicies>(body)? else {
        return Err(bad("persistence policies should not be null"));
    };
    check_persistence(&persistence)?;
    stored(&persistence)
}

/// Refuses a changed persistence policy for which the cluster has too few bookies. An unchanged policy is not checked.
pub(crate) fn check_bookies(
    admin: &Admin,
    before: Option<&PersistencePolicies>,
    changed: Option<&PersistencePolicies>,
) -> Result<(), Refusal> {
    match changed {
        Some(changed) if before != Some(changed) => Ok(admin.broker.check_persistence(changed)?),
        _ => Ok(()),
    }
}

/// Refuses a changed policy that would create topics with more partitions than are allowed.
pub(crate) fn check_auto_created_partitions(
    admin: &Admin,
    before: Option<&AutoTopicCreationOverride>,
    changed: Option<&AutoTopicCreationOverride>,
) -> Result<(), Refusal> {
    let changed = changed.filter(|changed| changed.allow_auto_topic_creation && before != Some(changed));
    let Some(count @ 1..) = changed.and_then(|changed| changed.default_num_partitions) else { return Ok(()) };
    admin.broker.check_partitions(count).map_err(|error| Refusal::new(StatusCode::NOT_ACCEPTABLE, error.message))
}

pub(crate) fn check_persistence(persistence: &PersistencePolicies) -> Result<(), Refusal> {
    let PersistencePolicies { bookkeeper_ensemble: ensemble, bookkeeper_write_quorum: write, .. } = *persistence;
    let ack = persistence.bookkeeper_ack_quorum;
    let range = 1..=5;
    let counts = [("Ensemble", ensemble), ("WriteQuorum", write), ("AckQuorum", ack)];
    if let Some((name, _)) = counts.iter().find(|(_, count)| !range.contains(count)) {
        return Err(bad(format!("Bookkeeper-{name} must be <= 5 and > 0.")));
    }
    if ensemble < write || write < ack {
        return Err(bad(format!("Bookkeeper Ensemble ({ensemble}) >= WriteQuorum ({write}) >= AckQuorum ({ack})")));
    }
    Ok(())
}

pub(crate) fn auto_topic_creation(body: Option<Value>) -> Accepted {
    // Read the raw value first, because the stored type deserializes a negative number as absent.
    let partitions = body.as_ref().and_then(|body| whole_number(&body["defaultNumPartitions"]));
    let Some(policy) = read::<AutoTopicCreationOverride>(body)? else { return Ok(None) };
    let wrong = |detail: String| {
        let reason = format!("Invalid configuration for autoTopicCreationOverride. the detail is {detail}");
        Err(Refusal::precondition(reason))
    };
    if policy.allow_auto_topic_creation {
        match (policy.topic_type.as_deref(), partitions) {
            (Some("partitioned"), None) => {
                return wrong("[defaultNumPartitions] cannot be null when the type is partitioned.".to_owned());
            }
            (Some("partitioned"), Some(..=0)) => {
                return wrong("[defaultNumPartitions] cannot be less than 1 for partition type.".to_owned());
            }
            // Some tools always send a number. Pulsar stores 0 and 1, and ignores them.
            (Some("non-partitioned"), Some(..0 | 2..)) => {
                let detail = "[defaultNumPartitions] must be null, 0 or 1 when the type is non-partitioned.";
                return wrong(detail.to_owned());
            }
            (Some("partitioned" | "non-partitioned"), _) => {}
            (other, _) => return wrong(format!("Unknown topic type [{}]", other.unwrap_or("null"))),
        }
    }
    stored(&policy)
}

pub(crate) fn auto_subscription_creation(body: Option<Value>) -> Accepted {
    match read::<AutoSubscriptionCreationOverride>(body)? {
        Some(policy) => stored(&policy),
        None => Ok(None),
    }
}

/// The delayed delivery policy, with times in milliseconds. A tick time of 0 means the broker's setting, and a maximum
/// delay of 0 means no limit.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct DelayedDelivery {
    active: bool,
    tick_time: i64,
    max_delivery_delay_in_millis: i64,
}

pub(crate) fn delayed_delivery(body: Option<Value>) -> Accepted {
    let Some(policies) = read::<DelayedDelivery>(body)? else { return Ok(None) };
    if policies.active && policies.tick_time <= 0 {
        return Err(Refusal::precondition("Tick time must be greater than 0"));
    }
    stored(&policies)
}

/// Refuses every entry filter as unknown, because none can be installed.
pub(crate) fn entry_filters(body: Option<Value>) -> Accepted {
    let Some(filters) = body else { return Ok(None) };
    let names = filters.get("entryFilterNames").and_then(Value::as_str).unwrap_or_default();
    let first = names.split(',').next().unwrap_or_default();
    Err(bad(format!("Entry filter '{first}' not found")))
}

pub(crate) fn names(body: Option<Value>) -> Result<Vec<String>, Refusal> {
    Ok(read(body)?.unwrap_or_default())
}

pub(crate) fn subscription_types(body: Option<Value>) -> Accepted {
    let types = read::<Vec<String>>(body)?.unwrap_or_default();
    match types.iter().find(|name| !["Exclusive", "Shared", "Failover", "Key_Shared"].contains(&name.as_str())) {
        Some(unknown) => Err(Refusal::malformed(format!("`{unknown}` is not a subscription type"))),
        None => stored(&types),
    }
}
