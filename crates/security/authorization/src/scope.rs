//! The roles of internal tokens, which carry their rights with them instead of having grants.

use pulsar_proto::TopicName;
use serde::{Deserialize, Serialize};

use crate::{NamespaceOperation, Permission, ResourceContext, TopicOperation};

/// The role of a functions worker. It has the rights of a superuser.
pub const WORKER_ROLE: &str = "hulse-internal:functions-worker";

/// The subscription that keeps the dead letters of a function or sink.
pub const DEAD_LETTER_SUBSCRIPTION: &str = "dead-letters";

const FUNCTION_ROLE_PREFIX: &str = "hulse-internal:function:";

/// All that the instances of one function, source or sink may do. Topics are full names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionScope {
    pub function: String,
    /// The only subscription that it may use.
    pub subscription: String,
    pub consume: Vec<String>,
    /// Topic names whose last part is a regular expression.
    pub patterns: Vec<String>,
    pub produce: Vec<String>,
    /// Patterns of further topics that it may produce to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub produce_patterns: Vec<String>,
    /// The topics on which it may create [`DEAD_LETTER_SUBSCRIPTION`], but not consume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead_letter: Vec<String>,
    /// The topics in which it keeps its own state: it may produce to them, and read them with any subscription.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub state: Vec<String>,
}

impl FunctionScope {
    pub fn role(&self) -> String {
        format!("{FUNCTION_ROLE_PREFIX}{}", serde_json::json!(self))
    }

    pub(crate) fn of_role(role: &str) -> Option<Self> {
        serde_json::from_str(role.strip_prefix(FUNCTION_ROLE_PREFIX)?).ok()
    }

    /// Whether `topic`, or the topic of which it is a partition, is an input.
    pub fn consumes(&self, topic: &TopicName) -> bool {
        is_listed(&self.consume, topic) || is_matched(&self.patterns, topic)
    }

    pub fn produces(&self, topic: &TopicName) -> bool {
        is_listed(&self.produce, topic) || is_listed(&self.state, topic) || is_matched(&self.produce_patterns, topic)
    }

    pub(crate) fn allows(&self, permission: Permission, resource: ResourceContext<'_>) -> bool {
        match (permission, resource.topic.filter(|_| !resource.is_system_topic)) {
            (Permission::Namespace(NamespaceOperation::GetTopics), _) => {
                parsed(&self.patterns).any(|pattern| Some(pattern.namespace_str()) == resource.namespace)
            }
            (Permission::Topic(TopicOperation::Lookup | TopicOperation::GetMetadata), Some(topic)) => {
                self.produces(topic) || self.consumes(topic)
            }
            (Permission::Topic(TopicOperation::Produce), Some(topic)) => self.produces(topic),
            (
                Permission::Topic(
                    operation @ (TopicOperation::Consume | TopicOperation::Subscribe | TopicOperation::ResetCursor),
                ),
                Some(topic),
            ) => {
                let keeps_dead_letters =
                    operation == TopicOperation::Subscribe && resource.subscription == Some(DEAD_LETTER_SUBSCRIPTION);
                is_listed(&self.state, topic)
                    || keeps_dead_letters && is_listed(&self.dead_letter, topic)
                    || resource.subscription == Some(&self.subscription) && self.consumes(topic)
            }
            _ => false,
        }
    }
}

fn parsed(patterns: &[String]) -> impl Iterator<Item = TopicName> {
    patterns.iter().filter_map(|pattern| TopicName::parse(pattern).ok())
}

fn is_matched(patterns: &[String], topic: &TopicName) -> bool {
    parsed(patterns).any(|pattern| {
        pattern.namespace_str() == topic.namespace_str()
            && patterns::Pattern::whole(pattern.local_name()).is_ok_and(|local| {
                local.matches(topic.local_name()) || local.matches(topic.partitioned_topic().local_name())
            })
    })
}

fn is_listed(topics: &[String], topic: &TopicName) -> bool {
    let whole = topic.partitioned_topic();
    topics.iter().any(|listed| listed == topic.as_str() || listed == whole.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TopicOperation::{Consume, Lookup, Produce, Subscribe, Terminate};
    use crate::{Authorization, Caller};

    #[test]
    fn a_function_has_rights_on_its_own_topics_only() {
        let full = |local: &str| vec![format!("persistent://t/n/{local}")];
        let scope = FunctionScope {
            function: "t/n/f".into(),
            subscription: "s".into(),
            consume: full("in"),
            patterns: full("p.*"),
            produce: full("out"),
            produce_patterns: full(r"db(\..*)?"),
            dead_letter: full("dead"),
            state: full("offsets"),
        };
        let caller = Caller::new(Some(scope.role().into()), None, None);
        for (operation, topic, subscription, expected) in [
            (Consume, "t/n/in-partition-1", "s", true),
            (Consume, "t/n/p1", "s", true),
            (Produce, "t/n/out", "", true),
            (Lookup, "t/n/out", "", true),
            (Consume, "t/n/in", "other", false),
            (Consume, "t/n/out", "s", false),
            (Consume, "t/other/p1", "s", false),
            (Consume, "t/n/xp", "s", false),
            (Produce, "t/n/in", "", false),
            (Produce, "t/n/db.shop.items", "", true),
            (Produce, "t/n/dbx", "", false),
            (Consume, "t/n/db.shop.items", "s", false),
            (Subscribe, "t/n/dead", "dead-letters", true),
            (Subscribe, "t/n/dead", "other", false),
            (Consume, "t/n/dead", "dead-letters", false),
            (Produce, "t/n/offsets", "", true),
            (Consume, "t/n/offsets", "reader", true),
            (Terminate, "t/n/out", "", false),
        ] {
            let topic = TopicName::parse(topic).unwrap();
            let resource =
                ResourceContext { topic: Some(&topic), subscription: Some(subscription), ..Default::default() };
            let decided = Authorization::default().decide(&caller, Permission::Topic(operation), resource);
            assert_eq!(decided.is_ok(), expected, "{operation:?} {topic}");
        }
    }
}
