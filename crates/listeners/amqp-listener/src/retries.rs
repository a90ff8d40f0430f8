//! What the return of a message means in a quorum queue, as in RabbitMQ 4.3: whether it is a failure, and for how long the
//! message then waits. The subscription keeps the counts and the due times. No I/O.

use broker::api::work_queue::Return;
use serde_json::{Map, Value, json};

use crate::records::without_nulls;

/// The start of the keys of a policy. The arguments of a queue have `x-` before it.
const FAMILY: &str = "delayed-retry-";

pub(crate) const KEYS: [&str; 3] = ["delayed-retry-type", "delayed-retry-min", "delayed-retry-max"];

/// Why a message goes back to its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// `basic.reject`, or the end of its channel.
    Failure,
    /// `basic.nack`, `basic.recover` or a consumer timeout.
    Release,
}

/// The delayed retries that the arguments of a queue or a policy ask for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DelayedRetry {
    kind: Option<Kind>,
    min_ms: Option<u64>,
    max_ms: Option<u64>,
}

/// The returns that are delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    All,
    Failed,
    Returned,
    Disabled,
}

impl DelayedRetry {
    /// Reads the [`KEYS`] with this prefix. It leaves out invalid values, because earlier releases have stored any.
    pub(crate) fn of(all: &Map<String, Value>, prefix: &str) -> DelayedRetry {
        let [kind, min, max] = KEYS.map(|key| all.get(&format!("{prefix}{key}")));
        DelayedRetry { kind: kind.and_then(kind_of), min_ms: min.and_then(delay_of), max_ms: max.and_then(delay_of) }
    }

    /// Returns the names of the family with this prefix, unless they turn delayed retries off.
    pub(crate) fn names<'a>(all: &'a Map<String, Value>, prefix: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let is_disabled = DelayedRetry::of(all, prefix).kind == Some(Kind::Disabled);
        let family = format!("{prefix}{FAMILY}");
        all.keys().map(String::as_str).filter(move |name| !is_disabled && name.starts_with(&family))
    }

    /// Returns why one of the [names](Self::names), without its prefix, would have no effect.
    pub(crate) fn fault(key: &str, value: &Value) -> Option<&'static str> {
        match key.strip_prefix(FAMILY) {
            Some("type") => kind_of(value).is_none().then_some("expected all, failed, returned or disabled"),
            Some("min" | "max") => delay_of(value).is_none().then_some("expected an integer of at least 1"),
            _ => Some("delayed retries have only a type, a min and a max"),
        }
    }

    /// Returns a tenant's policy as the operator's changes it.
    pub(crate) fn under_operator(self, operator: DelayedRetry) -> DelayedRetry {
        DelayedRetry { min_ms: self.min_ms.max(operator.min_ms), ..self.under_policy(operator) }
    }

    /// Returns the arguments of a queue as a policy changes them.
    pub(crate) fn under_policy(self, policy: DelayedRetry) -> DelayedRetry {
        let lower = |own: Option<u64>, other: Option<u64>| own.into_iter().chain(other).min();
        DelayedRetry {
            kind: policy.kind.or(self.kind),
            min_ms: lower(self.min_ms, policy.min_ms),
            max_ms: lower(self.max_ms, policy.max_ms),
        }
    }

    /// Returns them as the arguments of a queue.
    pub(crate) fn shown(self) -> Map<String, Value> {
        without_nulls(json!({
            "x-delayed-retry-type": self.kind,
            "x-delayed-retry-min": self.min_ms,
            "x-delayed-retry-max": self.max_ms,
        }))
    }

    /// Returns how a message goes back that has failed so many times before.
    pub(crate) fn decide(self, cause: Cause, failures: u32) -> Return {
        let is_failure = cause == Cause::Failure;
        // RabbitMQ ignores a delay without a type, and drops a rejected message after 21 attempts in a row.
        let is_delayed = match self.kind.unwrap_or(Kind::All) {
            Kind::All => true,
            Kind::Failed => is_failure,
            Kind::Returned => !is_failure,
            Kind::Disabled => false,
        };
        let min_ms = self.min_ms.filter(|_| is_delayed).unwrap_or(0);
        let steps = (u64::from(failures) + u64::from(is_failure)).max(1);
        let delay_ms = min_ms.saturating_mul(steps).min(self.max_ms.unwrap_or(min_ms));
        Return { is_failure, delay_ms: delay_ms.try_into().unwrap_or(u32::MAX) }
    }
}

fn kind_of(value: &Value) -> Option<Kind> {
    serde_json::from_value(value.as_str()?.into()).ok()
}

fn delay_of(value: &Value) -> Option<u64> {
    value.as_u64().filter(|delay_ms| *delay_ms > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retry(kind: Option<&str>, min: Option<u64>, max: Option<u64>) -> DelayedRetry {
        let values = [json!(kind), json!(min), json!(max)];
        DelayedRetry::of(&KEYS.map(str::to_owned).into_iter().zip(values).collect(), "")
    }

    #[test]
    fn the_delay_grows_with_the_failures_up_to_its_limit() {
        // The delays of a first, a second and a fourth failure, and of a release after no failure and after two.
        for (retry, expected) in [
            (retry(Some("all"), Some(10), Some(35)), [10, 20, 35, 10, 20]),
            (retry(None, Some(10), None), [10; 5]),
            (retry(Some("failed"), Some(10), Some(99)), [10, 20, 40, 0, 0]),
            (retry(Some("returned"), Some(10), Some(99)), [0, 0, 0, 10, 20]),
            (retry(Some("disabled"), Some(10), Some(99)), [0; 5]),
            (retry(Some("all"), None, Some(99)), [0; 5]),
            (retry(Some("all"), Some(u64::MAX), None), [u32::MAX; 5]),
        ] {
            let returns = [
                (Cause::Failure, 0),
                (Cause::Failure, 1),
                (Cause::Failure, 3),
                (Cause::Release, 0),
                (Cause::Release, 2),
            ];
            assert_eq!(returns.map(|(cause, failures)| retry.decide(cause, failures).delay_ms), expected, "{retry:?}");
        }
    }

    #[test]
    fn a_policy_chooses_the_type_and_only_an_operator_can_lengthen_the_delay() {
        let (own, other) = (retry(Some("all"), Some(10), Some(50)), retry(Some("failed"), Some(20), Some(40)));
        assert_eq!(own.under_policy(other), retry(Some("failed"), Some(10), Some(40)));
        assert_eq!(own.under_operator(other), other);
        assert_eq!([own.under_policy(DelayedRetry::default()), own.under_operator(DelayedRetry::default())], [own; 2]);
    }
}
