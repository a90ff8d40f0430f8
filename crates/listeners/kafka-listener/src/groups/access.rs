//! Who may do what with a group.
//!
//! A group that has ACLs follows them (`rights`). For the others, permissions follow from those on topics:
//!
//! - Subscribing to a topic, and reading or changing an offset for it, needs the permission to consume the topic.
//! - A group that has subscriptions or offsets is open only to roles that may consume one of its topics. A member has
//!   passed that check when it joined, and its id, which nobody else can guess or see, stands for it afterwards.
//! - The groups of a tenant other than the default one are open only to roles that have some permission in the
//!   namespace that they have logged in to.

use std::collections::BTreeSet;

use authorization::Permission;
use broker::api::{Resource, TopicName};
use kafka_groups::{Answer, Call, GroupError, MAX_STRING_BYTES, Resolved, Topic};
use policies::acls::{Kind, Operation};

use super::{Group, mismatch, retriable};
use crate::context::{CONSUME, DESCRIBE};
use crate::rights::Admission;
use crate::{Code, Cx, Refusal};

/// The most topics that a member may subscribe to.
const MAX_TOPICS: usize = 10_000;

/// Succeeds if the id is valid and neither its ACLs nor its tenant exclude the client.
pub(crate) async fn check_group_id(cx: &Cx, group: &str, operation: Operation) -> Result<Admission, Refusal> {
    if group.len() > MAX_STRING_BYTES {
        return Err(GroupError::InvalidGroupId.into());
    }
    let admission = cx.admit(operation, Kind::Group, group).await?;
    if admission == Admission::Implicit {
        cx.check_metadata_tenant(Code::GroupAuthorizationFailed).await?;
    }
    Ok(admission)
}

/// Returns whether an ACL allows an operation on the configs of a group, or the client is an admin of its tenant.
pub(crate) async fn may_on_configs(cx: &Cx, group: &str, operation: Operation) -> Result<bool, Refusal> {
    let tenant = Resource::Tenant(cx.client.metadata_namespace.tenant());
    match cx.admission(operation, Kind::Group, group).await? {
        Some(Admission::Explicit) => Ok(true),
        Some(Admission::Implicit) => cx.may(Permission::TenantAdmin, tenant).await,
        None => Ok(false),
    }
}

impl Group<'_> {
    /// Succeeds if the client may consume the topic in this group.
    pub(super) async fn check_topic(&self, topic: &TopicName) -> Result<(), Refusal> {
        self.cx.authorize(CONSUME, Resource::Topic(topic), Code::TopicAuthorizationFailed).await.map_err(retriable)?;
        if self.cx.shared.settings.groups.checks_group_id {
            let subscription = Resource::Subscription(topic, self.id);
            self.cx.authorize(CONSUME, subscription, Code::GroupAuthorizationFailed).await.map_err(retriable)?;
        }
        Ok(())
    }

    /// Like [`Self::check_topic`], for lists that leave out what the client may not see.
    pub(super) async fn may_consume(&self, topic: &TopicName) -> Result<bool, Refusal> {
        let checks_id = self.cx.shared.settings.groups.checks_group_id;
        let resource = if checks_id { Resource::Subscription(topic, self.id) } else { Resource::Topic(topic) };
        self.cx.may(CONSUME, resource).await.map_err(retriable)
    }

    /// Returns whether the client may read the group's offsets for a topic, although it may not consume that.
    pub(super) async fn may_monitor(&self, topic: &TopicName) -> Result<bool, Refusal> {
        Ok(self.admission == Admission::Explicit
            && self.cx.may(DESCRIBE, Resource::Topic(topic)).await.map_err(retriable)?)
    }

    /// Returns whether an ACL denies Describe on a topic. That hides its offsets even from those who may commit them.
    pub(super) async fn is_hidden(&self, topic: &TopicName) -> Result<bool, Refusal> {
        Ok(self.cx.permission_acl(DESCRIBE, Resource::Topic(topic)).await.map_err(retriable)? == Some(false))
    }

    /// Succeeds if the group has no topics, or the client may consume one of them.
    pub(super) async fn check_any_topic(&self) -> Result<(), Refusal> {
        let (allowed, denied) = self.count_topics().await?;
        if allowed > 0 || denied == 0 { Ok(()) } else { Err(not_authorized("none")) }
    }

    /// Succeeds if the client may consume all topics of the group.
    pub(super) async fn check_all_topics(&self) -> Result<(), Refusal> {
        if self.count_topics().await?.1 == 0 { Ok(()) } else { Err(not_authorized("not all")) }
    }

    /// Returns how many topics of the group the client may consume, and how many it may not. A deleted topic has lost
    /// its grants, and does not count against the client.
    async fn count_topics(&self) -> Result<(usize, usize), Refusal> {
        let (mut allowed, mut denied) = (0, 0);
        if self.admission == Admission::Explicit {
            return Ok((allowed, denied));
        }
        let Answer::Topics(names) = self.ask(Call::Topics).await? else { return Err(mismatch()) };
        for name in &names {
            let Ok(topic) = TopicName::parse(name) else { continue };
            if self.may_consume(&topic).await? {
                allowed += 1;
            } else if self.existing(&topic).await?.is_some() {
                denied += 1;
            }
        }
        Ok((allowed, denied))
    }

    /// Returns a topic, or `None` if it certainly does not exist.
    pub(super) async fn existing(&self, name: &TopicName) -> Result<Option<std::sync::Arc<crate::Topic>>, Refusal> {
        match self.cx.shared.topic(name).await {
            Ok(topic) => Ok(Some(topic)),
            Err(refusal) if refusal.code == Code::UnknownTopicOrPartition => Ok(None),
            Err(refusal) => Err(retriable(refusal)),
        }
    }

    /// Checks that the client may subscribe to these names, and returns the valid ones with their topics.
    pub(super) async fn check_names(&self, names: &BTreeSet<String>) -> Result<Vec<(String, TopicName)>, Refusal> {
        if names.len() > MAX_TOPICS {
            return Err(Refusal::new(Code::InvalidRequest, format!("a member can have at most {MAX_TOPICS} topics")));
        }
        let mut topics = Vec::new();
        for name in names {
            // The client learns of an invalid name from its metadata request.
            let Ok(topic) = self.cx.topic_name(name) else { continue };
            self.check_topic(&topic).await?;
            topics.push((name.clone(), topic));
        }
        Ok(topics)
    }

    /// Looks up the topics of a subscription. A regular expression matches only what the client may consume.
    pub(super) async fn resolve(&self, names: BTreeSet<String>, regex: Option<String>) -> Result<Resolved, Refusal> {
        let mut resolved = Resolved { names: names.iter().map(|name| (name.clone(), None)).collect(), regex: None };
        for (name, topic) in self.check_names(&names).await? {
            resolved.names.insert(name.clone(), self.lookup(name, &topic).await?);
        }
        let Some(regex) = regex else { return Ok(resolved) };
        let listed = self.cx.listed_topics().await?.into_iter();
        let named: Vec<_> = listed.map(|topic| (self.cx.kafka_name(&topic), topic)).collect();
        let pattern = regex.clone();
        // Compiling and matching can take many milliseconds, which a shard must not spend.
        let matching = runtime::blocking("topic pattern search", move || filter_by_regex(&pattern, named)).await;
        let mut topics = Vec::new();
        for (name, topic) in matching.map_err(|_| GroupError::CoordinatorNotAvailable)?? {
            if self.may_consume(&topic).await? {
                topics.extend(self.lookup(name, &topic).await?);
            }
        }
        resolved.regex = Some((regex, topics));
        Ok(resolved)
    }

    async fn lookup(&self, name: String, topic: &TopicName) -> Result<Option<Topic>, Refusal> {
        let Some(found) = self.existing(topic).await? else { return Ok(None) };
        Ok(Some(Topic { name, full_name: topic.to_string(), id: found.id.as_u128(), partitions: found.partitions }))
    }
}

fn not_authorized(which: &str) -> Refusal {
    Refusal::new(Code::GroupAuthorizationFailed, format!("the role may consume {which} of the group's topics"))
}

/// Keeps the topics whose whole name matches. Kafka defines the syntax as that of RE2/J, which has no look-around.
fn filter_by_regex(pattern: &str, mut topics: Vec<(String, TopicName)>) -> Result<Vec<(String, TopicName)>, Refusal> {
    let invalid = |why: &str| {
        Refusal::new(Code::InvalidRegularExpression, format!("cannot compile the subscription's pattern: {why}"))
    };
    let pattern = patterns::Pattern::whole(pattern).map_err(|error| invalid(&error.to_string()))?;
    if !pattern.is_linear() {
        return Err(invalid("expected the syntax of RE2/J, which has no look-around"));
    }
    topics.retain(|(name, _)| pattern.matches(name));
    Ok(topics)
}
