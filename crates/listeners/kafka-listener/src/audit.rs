//! Names the objects and the outcomes of administrative requests for the audit log.

use network::{AuditedChange, AuditedError};

use crate::{Code, Cx, Refusal};

/// A topic has fewer configs.
const MAX_LISTED: usize = 64;

/// Joins the parts of one change.
pub(crate) fn list(parts: impl Iterator<Item = String>) -> String {
    Vec::from_iter(parts.take(MAX_LISTED)).join(" ")
}

impl Cx {
    pub(crate) fn audit(&self, method: &'static str, path: String) -> AuditedChange {
        self.shared.settings.audit.begin(&self.client.caller, method, path)
    }

    /// The record has the full name, because what a short one means depends on the client.
    pub(crate) fn audit_topic(&self, method: &'static str, name: &str) -> AuditedChange {
        self.audit(method, self.topic_name(name).map_or_else(|_| name.to_owned(), |topic| topic.to_string()))
    }

    pub(crate) fn audit_group(&self, method: &'static str, id: &str) -> AuditedChange {
        self.audit(method, format!("groups/{}/{id}", self.client.metadata_namespace.tenant()))
    }
}

impl AuditedError for Refusal {
    fn outcome(&self) -> (u16, String) {
        let status = match self.code {
            Code::TopicAuthorizationFailed | Code::GroupAuthorizationFailed | Code::ClusterAuthorizationFailed => 403,
            Code::UnknownTopicOrPartition | Code::UnknownTopicId | Code::GroupIdNotFound | Code::ResourceNotFound => {
                404
            }
            code if code.is_retriable() => 503,
            _ => 400,
        };
        (status, format!("{:?}", self.code))
    }
}
