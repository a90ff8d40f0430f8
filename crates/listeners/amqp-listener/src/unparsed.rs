//! The arguments that are stored as they were declared, and the policy keys on which Hulse does not act. No I/O.
//!
//! Only those of [delayed retries](crate::retries) have an effect. Most others are harmless, such as RabbitMQ's storage
//! hints and the labels of applications. They are stored and shown, because tools such as Terraform replace a queue whose
//! arguments differ from those that they have set. Those whose neglect could lose messages are refused, but only for a new
//! queue or policy, and only once [`Feature::AmqpRefusedArguments`] is in force. So an application that ran against an
//! earlier release still starts.

use amq_protocol::types::FieldTable;
use broker::api::{ClusterVersion, Feature};
use serde_json::{Map, Value};

use crate::content;
use crate::definitions::checked_table;
use crate::exception::{Code, Exception};
use crate::records::{QueueSpec, invalid};
use crate::retries::DelayedRetry;

/// The most JSON that a client can have stored in this way for one queue or exchange. Every broker keeps it in memory.
const MAX_BYTES: usize = 16 << 10;

/// The same in [names and values](lenient_json::count_values), each of which takes about a hundred bytes once it is parsed.
const MAX_VALUES: usize = 256;

const CONSEQUENCE: &str = "if it were ignored, a failing message could use up its delivery limit too soon";

type Object = Map<String, Value>;

/// Returns the declared arguments that are missing from `shown`, or have another value there.
pub(crate) fn rest_of(declared: &FieldTable, shown: &Object) -> Option<Box<Object>> {
    let all = declared.into_iter().map(|(name, value)| (name.to_string(), content::json(value)));
    let rest = Object::from_iter(all.filter(|(name, value)| shown.get(name) != Some(value)));
    (!rest.is_empty()).then(|| Box::new(rest))
}

/// Returns what is stored of these arguments of a client.
///
/// # Errors
/// They exceed a limit. While `version` allows no refusal, none of them is stored instead, as in release 0.7.0.
pub(crate) fn storable(rest: Option<Box<Object>>, version: ClusterVersion) -> Result<Option<Box<Object>>, Exception> {
    match rest.as_deref().map_or(Ok(()), check_limits) {
        Ok(()) => Ok(rest),
        Err(refusal) if version.allows(Feature::AmqpRefusedArguments) => Err(refusal),
        Err(_) => Ok(None),
    }
}

/// Fails if a queue could lose messages because one of its arguments is ignored.
pub(crate) fn check_queue(spec: &QueueSpec) -> Result<(), Exception> {
    let Some(rest) = spec.unparsed.as_deref() else { return Ok(()) };
    // A policy can give a limit to a quorum queue that was declared without one.
    let fault = if spec.arguments.quorum {
        retry_fault(rest, "x-")
    } else {
        let name = DelayedRetry::names(rest, "x-").next().filter(|_| spec.arguments.delivery_limit.is_some());
        name.map(|name| (name, "only quorum queues have it"))
    };
    fault.map_or(Ok(()), |(name, why)| Err(invalid(&format!("{name:.32}"), &format!("{why}; {CONSEQUENCE}"))))
}

/// Fails if the queues of a policy could lose messages because a key of its definition is ignored.
pub(crate) fn check_policy(definition: &Object) -> Result<(), Exception> {
    let Some((key, why)) = retry_fault(definition, "") else { return Ok(()) };
    Err(Code::PreconditionFailed.because(format!("invalid key '{key:.32}': {why}; {CONSEQUENCE}")))
}

fn check_limits(rest: &Object) -> Result<(), Exception> {
    let text = serde_json::to_vec(rest).expect("arguments have only string keys");
    if text.len() > MAX_BYTES || lenient_json::count_values(&text) > MAX_VALUES {
        return Err(Code::PreconditionFailed.because(format!(
            "the arguments without an effect may have {MAX_BYTES} bytes of JSON, and {MAX_VALUES} names and values"
        )));
    }
    // An import must accept them, or one client could spoil the export of its whole virtual host.
    checked_table(Value::Object(rest.clone())).map(drop)
}

/// Returns a name that asks for delayed retries in vain, and the reason. An argument is the key of a policy with a `prefix`.
///
/// The whole family is matched, so that members which later releases of RabbitMQ add are refused too.
fn retry_fault<'a>(all: &'a Object, prefix: &str) -> Option<(&'a str, &'static str)> {
    DelayedRetry::names(all, prefix)
        .find_map(|name| Some((name, DelayedRetry::fault(&name[prefix.len()..], &all[name])?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::codec::MAX_DEPTH;
    use crate::compatibility::TrialImport;
    use crate::records::{Declared, QueueArguments, Record};

    fn queue(arguments: Value) -> QueueSpec {
        let table = checked_table(arguments).unwrap();
        let arguments = QueueArguments::parse(&table).unwrap();
        QueueSpec { unparsed: rest_of(&table, &arguments.shown()), arguments, ..QueueSpec::default() }
    }

    #[test]
    fn only_what_could_lose_messages_is_refused() {
        for (definition, is_refused) in [
            (json!({"delayed-retry-type": "failed", "delayed-retry-min": 4000, "delayed-retry-max": 9000}), false),
            (json!({"delayed-retry-min": "4000"}), true),
            (json!({"delayed-retry-max": 0}), true),
            (json!({"delayed-retry-type": "always"}), true),
            (json!({format!("delayed-retry-{}", "x".repeat(200)): 1}), true),
            (json!({"delayed-retry-type": "disabled", "delayed-retry-multiplier": 2}), false),
            // Many applications declare the first of these, which RabbitMQ ignores too.
            (json!({"dead-letter-queue": "q", "dead-letter-strategy": "at-least-once"}), false),
            (json!({"consumer-disconnected-timeout": 1, "queue-version": 2, "unknown": 1}), false),
        ] {
            let keys = definition.as_object().unwrap();
            assert_eq!(check_policy(keys).is_err(), is_refused, "{definition}");
            let refusal = |prefix: &str, name: &str, value: Value| {
                let all = keys.iter().map(|(key, value)| (format!("{prefix}{key}"), value.clone()));
                check_queue(&queue(all.chain([(name.to_owned(), value)]).collect())).err()
            };
            let of_quorum = refusal("x-", "x-queue-type", "quorum".into());
            assert_eq!(of_quorum.is_some(), is_refused, "{definition}");
            assert!(of_quorum.is_none_or(|refusal| refusal.to_string().len() <= 255), "a reply text would be cut");
            let is_valid_retry = definition["delayed-retry-type"] == "failed";
            assert_eq!(refusal("x-", "x-delivery-limit", 3.into()).is_some(), is_refused || is_valid_retry);
            assert_eq!(refusal("x-", "x-queue-type", "classic".into()), None);
            // Without the prefix, they are an application's own.
            assert_eq!(refusal("", "x-queue-type", "quorum".into()), None);
        }
    }

    #[test]
    fn the_check_before_a_move_refuses_them_too() {
        let queue = json!({"name": "q", "type": "quorum", "arguments": {"x-delayed-retry-multiplier": 2}});
        let policy = json!({"name": "p", "pattern": "", "definition": {"delayed-retry-multiplier": 2}});
        for (section, item) in [("queues", queue), ("policies", policy)] {
            let why = TrialImport::new("public").add(section, "/", &item).unwrap_err();
            assert!(why.ends_with(CONSEQUENCE), "{why}");
        }
        let valid = json!({"name": "q", "type": "quorum", "arguments": {"x-delayed-retry-min": 1, "x-other": 1}});
        assert_eq!(TrialImport::new("public").add("queues", "/", &valid).unwrap(), ["x-other"]);
    }

    #[test]
    fn nothing_is_stored_that_is_large_or_could_not_be_read_again() {
        let nested = |levels: u32| (0..levels).fold(json!(0), |inner, _| json!([inner]));
        // The object around the value takes 8 bytes, 11 values and one level.
        for (value, fits) in [
            (json!("x".repeat(MAX_BYTES - 8)), true),
            (json!("x".repeat(MAX_BYTES - 7)), false),
            (json!(vec![0; MAX_VALUES - 11]), true),
            (json!(vec![0; MAX_VALUES - 10]), false),
            (nested(MAX_DEPTH - 1), true),
            (nested(MAX_DEPTH), false),
            (json!([i64::MAX]), true),
            (json!([1_u64 << 63]), false),
            (json!({"$serde_json::private::RawValue": "{"}), false),
        ] {
            let rest = Some(Box::new(Object::from_iter([("a".to_owned(), value)])));
            assert_eq!(storable(rest.clone(), ClusterVersion::NEWEST).ok(), fits.then(|| rest.clone()));
            let unparsed = storable(rest.clone(), ClusterVersion::UNRECORDED).unwrap();
            assert_eq!(unparsed, rest.filter(|_| fits));
            let record = Record::new(Declared::Queue(QueueSpec { unparsed, ..QueueSpec::default() }));
            assert_eq!(Record::decode(&record.encode()), Ok(record));
        }
    }
}
