//! One record of the trail.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use telemetry::{AuditKind, AuditReport, escaped, logged_role};

/// The size at which a value is cut, as in the log.
const MAX_VALUE_BYTES: usize = 8192;

/// The same for a login or a refusal, which needs no permission.
const MAX_ACCESS_VALUE_BYTES: usize = 256;

/// A record. Its JSON is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its time in microseconds since 1970, raised if necessary so that the numbers of one process rise.
    pub number: u64,
    pub message: String,
    /// The values are escaped, and the roles anonymized.
    pub fields: BTreeMap<String, String>,
    /// The tenants whose administrators may read it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub tenants: BTreeSet<String>,
}

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Ok,
    Denied,
    Failed,
}

impl Record {
    pub fn time_ms(&self) -> u64 {
        self.number / 1000
    }

    pub fn outcome(&self) -> Outcome {
        match self.field("status") {
            Some("401" | "403") => Outcome::Denied,
            Some(status) if status.starts_with(['4', '5']) => Outcome::Failed,
            _ => Outcome::Ok,
        }
    }

    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    /// The record gets its number when it is appended.
    pub(crate) fn of(report: &AuditReport<'_>) -> Record {
        let message = match (report.kind, report.status) {
            (AuditKind::Change, _) => "administrative change",
            (AuditKind::View, _) => "message view",
            (AuditKind::Access, 401) => "login refused",
            (AuditKind::Access, 403) => "permission refused",
            (AuditKind::Access, _) => "login",
        };
        let max_bytes = if report.kind == AuditKind::Access { MAX_ACCESS_VALUE_BYTES } else { MAX_VALUE_BYTES };
        let role = report.role.map(logged_role);
        let original = report.original.map(logged_role);
        let from = report.from.map(|address| address.to_string());
        let origin = [("role", role.as_deref()), ("original", original.as_deref()), ("from", from.as_deref())];
        let mut record = Record::new(message, report.status);
        for (name, value) in origin.iter().chain(report.fields) {
            record.fields.extend(value.map(|value| ((*name).to_owned(), escaped(format_args!("{value}"), max_bytes))));
        }
        record
    }

    /// Stands for the reports that exceed the rate limit.
    pub(crate) fn left_out(status: u16) -> Record {
        Record::new("records were left out", status)
    }

    pub(crate) fn with_count(mut self, count: u64) -> Record {
        self.fields.insert("count".to_owned(), count.to_string());
        self
    }

    fn new(message: &str, status: u16) -> Record {
        let fields = [("status".to_owned(), status.to_string())].into();
        Record { number: 0, message: message.to_owned(), fields, tenants: BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tenants_of_a_record_have_their_golden_text() {
        let golden = r#"{"number":0,"message":"login","fields":{"status":"200"},"tenants":["shop"]}"#;
        let record = Record { tenants: ["shop".to_owned()].into(), ..Record::new("login", 200) };
        assert_eq!(serde_json::to_string(&record).unwrap(), golden);
        assert_eq!(serde_json::from_str::<Record>(golden).unwrap(), record);
    }
}
