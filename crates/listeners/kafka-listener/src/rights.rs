//! Applies ACLs to what only Kafka's protocol has: groups, transactional ids and its administration of topics.
//!
//! The broker itself applies those on reading and writing topics. ACLs are cached with the policies of their namespace.

use authorization::{Access, Denied, NamespaceOperation, Permission, PolicyName, TopicOperation};
use broker::api::{NamespaceName, Resource, TopicName};
use policies::acls::{Kind, Operation, Verdict};

use crate::{Code, Cx, Refusal};

/// The name of the only resource of [`Kind::Cluster`].
pub(crate) const CLUSTER: &str = "kafka-cluster";

/// Why a client may use a group or a transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// An ACL allows it, or the client needs none.
    Explicit,
    /// No ACL decides, so the group's topics or the id's owner do.
    Implicit,
}

impl Cx {
    /// Everything is allowed to a superuser, and while authorization is disabled. A read-only role may describe everything.
    pub(crate) async fn verdict(
        &self,
        namespace: &NamespaceName,
        operation: Operation,
        kind: Kind,
        name: &str,
    ) -> Result<Verdict, Refusal> {
        if self.is_granted(Permission::SuperUser, Resource::Cluster).await? {
            return Ok(Verdict::Allowed);
        }
        let is_monitor = self.is_granted(Permission::Monitor, Resource::Cluster).await?;
        if is_monitor && matches!(operation, Operation::Describe | Operation::DescribeConfigs) {
            return Ok(Verdict::Allowed);
        }
        // A monitor sees the ids of members, which would let it act for them in a group that has no ACLs.
        let least = if is_monitor { Verdict::NotListed } else { Verdict::Unmanaged };
        let acls = self.broker().acls(namespace).await?;
        let verdict = |principal| acls.verdict(principal, operation, kind, name).max(least);
        let verdicts = self.client.caller.principals().filter_map(|roles| roles.map(verdict).max());
        Ok(verdicts.min_by_key(|verdict| (*verdict != Verdict::Denied, *verdict)).unwrap_or(Verdict::Denied))
    }

    pub(crate) async fn cluster_verdict(
        &self,
        namespace: &NamespaceName,
        operation: Operation,
    ) -> Result<Verdict, Refusal> {
        self.verdict(namespace, operation, Kind::Cluster, CLUSTER).await
    }

    /// Returns whether Describe on the cluster lets the client list the ACLs or groups that a namespace holds.
    pub(crate) async fn may_describe_cluster(&self, namespace: &NamespaceName) -> Result<bool, Refusal> {
        let own = &self.client.namespace;
        let is_own = *namespace == self.client.metadata_namespace && namespace.tenant() == own.tenant();
        Ok(self.cluster_verdict(if is_own { own } else { namespace }, Operation::Describe).await? == Verdict::Allowed)
    }

    /// Returns whether ACLs allow or deny an operation on a topic, or `None` if they leave that to the grants.
    pub(crate) async fn topic_acl(&self, topic: &TopicName, operation: Operation) -> Result<Option<bool>, Refusal> {
        let (namespace, topic) = (topic.namespace(), topic.partitioned_topic());
        if operation == Operation::Create && self.cluster_verdict(&namespace, operation).await? == Verdict::Allowed {
            return Ok(Some(true));
        }
        Ok(match self.verdict(&namespace, operation, Kind::Topic, topic.local_name()).await? {
            Verdict::Allowed => Some(true),
            Verdict::Denied => Some(false),
            Verdict::Unmanaged | Verdict::NotListed => None,
        })
    }

    /// Like [`Self::topic_acl`], for the operation that a request with this permission is in Kafka.
    pub(crate) async fn permission_acl(
        &self,
        permission: Permission,
        resource: Resource<'_>,
    ) -> Result<Option<bool>, Refusal> {
        let (Resource::Topic(topic), true) = (resource, self.broker().is_authorization_enabled()) else {
            return Ok(None);
        };
        let operation = match permission {
            Permission::Topic(TopicOperation::Lookup) => Operation::Describe,
            Permission::Namespace(NamespaceOperation::CreateTopic) => Operation::Create,
            Permission::Namespace(NamespaceOperation::DeleteTopic) | Permission::Topic(TopicOperation::TrimTopic) => {
                Operation::Delete
            }
            Permission::TopicPolicy(PolicyName::Partition, Access::Write) => Operation::Alter,
            Permission::TopicPolicy(PolicyName::All, Access::Write) => Operation::AlterConfigs,
            _ => return Ok(None),
        };
        Box::pin(self.topic_acl(topic, operation)).await
    }

    /// Returns whether an ACL allows an operation that, without one, comes with reading or writing the topic.
    pub(crate) async fn may_as_user(&self, topic: &TopicName, operation: Operation) -> Result<bool, Refusal> {
        match self.topic_acl(topic, operation).await? {
            Some(is_allowed) => Ok(is_allowed),
            None => self.is_granted(crate::context::DESCRIBE, Resource::Topic(topic)).await,
        }
    }

    /// Decides about a group or a transactional id. Once an ACL allows something on it, it is closed to the roles that
    /// have none, except for the admins of its tenant.
    pub(crate) async fn admission(
        &self,
        operation: Operation,
        kind: Kind,
        id: &str,
    ) -> Result<Option<Admission>, Refusal> {
        let namespace = &self.client.metadata_namespace;
        let decided = async {
            Ok(match self.verdict(namespace, operation, kind, id).await? {
                Verdict::Allowed => Some(Admission::Explicit),
                Verdict::Denied => None,
                Verdict::Unmanaged => Some(Admission::Implicit),
                Verdict::NotListed => {
                    let tenant = Resource::Tenant(namespace.tenant());
                    self.is_granted(Permission::TenantAdmin, tenant).await?.then_some(Admission::Implicit)
                }
            })
        };
        decided.await.map_err(|refusal: Refusal| refusal.retried_as(Code::CoordinatorNotAvailable))
    }

    /// Like [`Self::admission`], but fails and logs that if the client is not admitted.
    pub(crate) async fn admit(&self, operation: Operation, kind: Kind, id: &str) -> Result<Admission, Refusal> {
        self.admission(operation, kind, id).await?.ok_or_else(|| {
            let code = if kind == Kind::Group {
                Code::GroupAuthorizationFailed
            } else {
                Code::TransactionalIdAuthorizationFailed
            };
            let object = format!("{} ({operation:?} on {kind:?} {id:?})", self.client.metadata_namespace.tenant());
            self.log_denial(Permission::TenantAdmin, Resource::Tenant(&object));
            Refusal::new(code, format!("the ACLs of `{id:.300}` do not allow {operation:?} to this role"))
        })
    }

    pub(crate) fn log_denial(&self, permission: Permission, resource: Resource<'_>) {
        let denied = Denied::NoPermission { role: self.client.caller.role().unwrap_or_default().to_owned() };
        self.broker().log_denial(&self.client.caller, permission, resource, &denied);
    }
}

#[cfg(test)]
mod tests {
    use policies::acls::{Acls, Principal};
    use serde_json::json;

    use super::*;

    #[test]
    fn golden_acls_decide_as_in_kafka() {
        let mut golden = json!({"hulse_kafka_acls": {"version": 1, "acls": [
            {"pattern": {"kind": "Group", "name": "app", "is_prefix": true}, "role": "*", "host": null, "operation": "Read", "allows": true},
            {"pattern": {"kind": "Group", "name": "*", "is_prefix": false}, "role": "eve", "host": "10.0.0.1", "operation": "Read", "allows": false},
            {"pattern": {"kind": "Group", "name": "x", "is_prefix": false}, "role": "ann", "host": "10.0.0.1", "operation": "All", "allows": true},
        ]}});
        let acls = Acls::of(&serde_json::from_value(golden.clone()).unwrap()).unwrap();
        for (role, host, operation, group, expected) in [
            ("ann", "10.0.0.1", Operation::Read, "app1", Verdict::Allowed),
            ("ann", "10.0.0.1", Operation::Delete, "app1", Verdict::NotListed),
            ("ann", "10.0.0.1", Operation::Read, "ap", Verdict::Unmanaged),
            ("ann", "10.0.0.1", Operation::Delete, "x", Verdict::Allowed),
            ("ann", "unknown", Operation::Delete, "x", Verdict::NotListed),
            ("eve", "::ffff:10.0.0.1", Operation::Read, "app1", Verdict::Denied),
            ("eve", "unknown", Operation::Read, "app1", Verdict::Denied),
            ("eve", "10.0.0.2", Operation::Read, "app1", Verdict::Allowed),
            ("eve", "10.0.0.1", Operation::Describe, "app1", Verdict::Allowed),
        ] {
            let principal = Principal { role, host: host.parse().ok() };
            assert_eq!(acls.verdict(principal, operation, Kind::Group, group), expected, "{role} {host} {group}");
            assert_eq!(acls.verdict(principal, operation, Kind::Topic, group), Verdict::Unmanaged);
        }
        golden["hulse_kafka_acls"]["version"] = json!(2);
        assert!(Acls::of(&serde_json::from_value(golden).unwrap()).is_err());
    }
}
