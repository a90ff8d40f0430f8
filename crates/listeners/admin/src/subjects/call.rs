//! One request to the schema registry: its parameters, and what its caller may do.

use std::collections::BTreeMap;

use authorization::{Caller, NamespaceOperation, Permission, TopicOperation};
use axum::extract::{Query, Request};
use broker::Broker;
use broker::api::subjects::{SubjectError, Subjects, Visible};
use broker::api::{AuthorizationError, Domain, NamespaceName, Resource, TopicName};
use bytes::Bytes;
use pulsar_proto::topic_name::encode_form;
use serde::de::DeserializeOwned;

use super::failure::{FORBIDDEN, Failure, INVALID_SUBJECT};

/// A schema of the largest size fits, with a backslash before every other character.
const MAX_BODY_BYTES: usize = 3 << 19;
const MAX_BODY_VALUES: usize = 2000;
const MAX_SUBJECT_BYTES: usize = 512;

pub(super) struct Call<'a> {
    pub(super) broker: &'a Broker,
    pub(super) namespace: NamespaceName,
    caller: Caller,
    query: BTreeMap<String, String>,
    body: Bytes,
}

/// What a request does with a subject.
#[derive(Clone, Copy)]
pub(super) enum Need {
    Read,
    Write,
    Manage,
}

impl<'a> Call<'a> {
    pub(super) async fn new(
        broker: &'a Broker,
        caller: Caller,
        namespace: NamespaceName,
        request: Request,
    ) -> Result<Self, Failure> {
        let Query(query) = Query::try_from_uri(request.uri()).map_err(|error| Failure::new(400, error.body_text()))?;
        let body = axum::body::to_bytes(request.into_body(), MAX_BODY_BYTES).await.ok();
        let body = body.filter(|body| lenient_json::count_values(body) <= MAX_BODY_VALUES).ok_or_else(|| {
            SubjectError::TooLarge(format!(
                "a request may have {MAX_BODY_BYTES} bytes and {MAX_BODY_VALUES} JSON values"
            ))
        })?;
        Ok(Self { broker, namespace, caller, query, body })
    }

    pub(super) fn subjects(&self) -> &Subjects {
        self.broker.topic_schemas().subjects()
    }

    /// Returns the name under which a subject is stored, if the caller may use it.
    pub(super) async fn subject<'n>(&self, name: &'n str, need: Need) -> Result<&'n str, Failure> {
        let subject = local_name(&self.namespace, name).map_err(|why| Failure::new(INVALID_SUBJECT, why))?;
        self.require(subject, need).await.map(|()| subject)
    }

    /// Checks the permission on a subject, or for the empty name on all, and that the namespace exists.
    pub(super) async fn require(&self, subject: &str, need: Need) -> Result<(), Failure> {
        let topic = self.guarding_topic(subject);
        let (permission, resource) = self.permission(topic.as_ref(), need);
        match self.broker.authorize(&self.caller, permission, resource).await {
            Ok(()) => {}
            Err(AuthorizationError::Undecided(error)) => return Err(error.into()),
            Err(AuthorizationError::Denied(denied)) => {
                self.broker.log_denial(&self.caller, permission, resource, &denied);
                return Err(Failure::new(
                    FORBIDDEN,
                    format!("this needs the permission {permission} on {}", resource.name()),
                ));
            }
        }
        match self.broker.namespace(&self.namespace).await? {
            Some(policies) if !policies.deleted => Ok(()),
            _ => Err(Failure::new(404, format!("namespace {} does not exist", self.namespace))),
        }
    }

    pub(super) async fn may_read(&self, subject: &str) -> Result<bool, Failure> {
        let topic = self.guarding_topic(subject);
        let (permission, resource) = self.permission(topic.as_ref(), Need::Read);
        match self.broker.authorize(&self.caller, permission, resource).await {
            Err(AuthorizationError::Undecided(error)) => Err(error.into()),
            decided => Ok(decided.is_ok()),
        }
    }

    /// `code` is the error for JSON of the wrong shape.
    pub(super) fn body<T: DeserializeOwned>(&self, code: u16) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| {
            Failure::new(
                if error.is_data() { code } else { 400 },
                format!("cannot read the body: {:.500}", error.to_string()),
            )
        })
    }

    pub(super) fn text(&self, parameter: &str) -> &str {
        self.query.get(parameter).map_or("", String::as_str)
    }

    pub(super) fn flag(&self, parameter: &str) -> bool {
        self.text(parameter).eq_ignore_ascii_case("true")
    }

    pub(super) fn visible(&self) -> Visible {
        // The Python client has a spelling of its own.
        match (self.flag("deletedOnly") || self.flag("deleted_only"), self.flag("deleted")) {
            (true, _) => Visible::Deleted,
            (false, true) => Visible::All,
            (false, false) => Visible::Live,
        }
    }

    /// Applies `offset` and `limit`. A negative limit means none.
    pub(super) fn page<T>(&self, all: impl IntoIterator<Item = T>) -> Vec<T> {
        let (offset, limit) = (self.text("offset").parse(), self.text("limit").parse());
        all.into_iter().skip(offset.unwrap_or(0)).take(limit.unwrap_or(usize::MAX)).collect()
    }

    /// Returns the topic whose grants apply to a subject. A subject that belongs to none counts as a topic itself.
    fn guarding_topic(&self, subject: &str) -> Option<TopicName> {
        let head = subject.split('/').next().filter(|_| !subject.is_empty())?;
        let name = topic_in(head).map_or_else(|| encode_form(subject), str::to_owned);
        TopicName::of(Domain::Persistent, &self.namespace, &name).ok()
    }

    fn permission<'r>(&'r self, topic: Option<&'r TopicName>, need: Need) -> (Permission, Resource<'r>) {
        let namespace = Resource::Namespace(&self.namespace);
        match (need, topic) {
            (Need::Read, Some(topic)) => (Permission::Topic(TopicOperation::GetMetadata), Resource::Topic(topic)),
            (Need::Write, Some(topic)) => (Permission::Topic(TopicOperation::Produce), Resource::Topic(topic)),
            (Need::Read, None) => (Permission::Namespace(NamespaceOperation::GetTopics), namespace),
            (Need::Write, None) | (Need::Manage, _) => (Permission::TenantAdmin, namespace),
        }
    }
}

fn topic_in(subject: &str) -> Option<&str> {
    subject.strip_suffix("-value").or(subject.strip_suffix("-key"))
}

/// Removes the default context, and the namespace that a Kafka client may have in the name of its topic.
fn local_name<'n>(namespace: &NamespaceName, name: &'n str) -> Result<&'n str, String> {
    let name = name.strip_prefix(":.:").unwrap_or(name);
    if !(1..=MAX_SUBJECT_BYTES).contains(&name.len()) || name.contains(char::is_control) {
        return Err(format!("a subject has 1 to {MAX_SUBJECT_BYTES} bytes and no control characters"));
    }
    if name.starts_with(":.") {
        return Err("there are no contexts: use the registry of another namespace".to_owned());
    }
    match name.strip_prefix("persistent://").unwrap_or(name).rsplit_once('/').filter(|_| topic_in(name).is_some()) {
        Some((own, local)) if own == namespace.as_str() => Ok(local),
        // Its ids would mean other schemas to the readers of that topic.
        Some((other, _)) if other.contains('/') => Err(format!("its topic has the registry {}{other}", super::ROOT)),
        _ => Ok(name),
    }
}
