//! Answers operators: the groups, readers and open transactions on this broker, as far as their role may see them.

use std::net::SocketAddr;
use std::sync::Arc;

use authorization::{Permission, TopicOperation};
use broker::api::{BrokerError, BrokerErrorKind, NamespaceName, Resource, TopicName};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use network::{Inspector, Question, json_answer};

use crate::admin::{acl_views, config_views};
use crate::groups::{progress, views};
use crate::share_groups::start;
use crate::{Client, Code, Cx, Refusal, Shared, records, transactions};

pub(crate) const INSPECTOR: &str = "kafka";

impl Inspector for Shared {
    fn answer(self: Arc<Self>, question: Question) -> BoxFuture<'static, Result<Bytes, BrokerError>> {
        Box::pin(async move {
            let answer = match question.verb.as_str() {
                "groups" => views::list(&self, &question).await,
                "group" => views::describe(&self, &question).await,
                "reset" => views::reset(&self, &question).await,
                "readers" => records::list_readers(&self, &question).await,
                "reader-counts" => Ok(records::count_readers(&self)),
                "configs" => config_views::list(&self, &question).await,
                "set-config" => config_views::set(&self, &question).await,
                "remove-config" => config_views::remove(&self, &question).await,
                "acls" => acl_views::list(&self, &question).await,
                "add-acl" => acl_views::add(&self, &question).await,
                "remove-acl" => acl_views::remove(&self, &question).await,
                "transactions" => transactions::list_open(&self, &question).await,
                start::MEASURE => start::answer_measure(&self, &question).await,
                start::MOVE => start::answer_move(&self, &question).await,
                progress::VERB => return json_answer(&progress::answer(&self, &question).await?),
                _ => return Err(question.unknown()),
            };
            json_answer(&answer.map_err(to_broker_error)?)
        })
    }
}

impl Shared {
    /// Returns the namespaces that may have the logs of coordinators.
    pub(crate) async fn metadata_namespaces(&self) -> Result<Vec<NamespaceName>, BrokerError> {
        let default = &self.settings.metadata_namespace;
        let mut namespaces = vec![default.clone()];
        if self.settings.has_metadata_per_tenant {
            let others = self.broker.tenants().await?.into_iter().filter(|tenant| tenant != default.tenant());
            namespaces
                .extend(others.filter_map(|one| NamespaceName::parse(&format!("{one}/{}", default.local_name())).ok()));
        }
        Ok(namespaces)
    }
}

impl Cx {
    /// Returns the context that the operator would have as a Kafka client of `namespace`, so that the same ACLs apply.
    pub(crate) fn of_operator(shared: &Arc<Shared>, question: &Question, namespace: &NamespaceName) -> Cx {
        let caller = question.caller();
        let address = caller.address().unwrap_or(SocketAddr::from(([0; 4], 0)));
        let client = Client::new(shared, caller, address, Default::default(), Some(namespace.clone()));
        Cx { shared: Arc::clone(shared), client: Arc::new(client), version: 0, client_id: Default::default() }
    }

    /// Like [`Self::of_operator`], for the groups of the question's `tenant`, or else of the default one.
    pub(crate) fn of_operator_in_tenant(shared: &Arc<Shared>, question: &Question) -> Result<Cx, BrokerError> {
        let default = &shared.settings.metadata_namespace;
        let namespace = format!("{}/{}", question.text("tenant").unwrap_or(default.tenant()), default.local_name());
        let namespace =
            NamespaceName::parse(&namespace).map_err(|_| Question::invalid("tenant", "the name of a tenant"))?;
        Ok(Cx::of_operator(shared, question, &namespace))
    }

    /// Whoever may see the subscriptions and producers of a topic may also see its Kafka clients.
    pub(crate) async fn may_see_clients(&self, topic: &str) -> Result<bool, Refusal> {
        let Ok(topic) = TopicName::parse(topic) else { return Ok(false) };
        self.may(Permission::Topic(TopicOperation::GetStats), Resource::Topic(&topic)).await
    }
}

pub(crate) fn to_broker_error(refusal: Refusal) -> BrokerError {
    let kind = match refusal.code {
        Code::TopicAuthorizationFailed | Code::GroupAuthorizationFailed | Code::ClusterAuthorizationFailed => {
            BrokerErrorKind::Unauthorized
        }
        Code::UnknownTopicOrPartition | Code::GroupIdNotFound => BrokerErrorKind::NotFound,
        Code::InvalidRequest | Code::InvalidConfig | Code::InvalidGroupId | Code::InvalidTopicException => {
            BrokerErrorKind::InvalidArgument
        }
        Code::NonEmptyGroup | Code::UnknownMemberId | Code::PolicyViolation | Code::SecurityDisabled => {
            BrokerErrorKind::PreconditionFailed
        }
        _ => BrokerErrorKind::ServiceNotReady,
    };
    BrokerError::new(kind, refusal.message)
}
