//! What callers may do, and what a function may do on their behalf.

use authorization::{
    Authorization, Caller, FunctionScope, NamespaceOperation, Permission, ResourceContext, TopicOperation,
};
use broker::Broker;
use broker::api::{AuthorizationError, Grants, Policies, Resource, TenantInfo, is_system};
use function_model::FunctionName;
use function_model::proto::FunctionDetails;
use http_client::StatusCode;
use pulsar_proto::{NamespaceName, TopicName};
use serde_json::Value;

use crate::Worker;
use crate::refusal::Refusal;

/// Who decides about permissions.
pub enum Rights {
    /// The broker in this process.
    Broker(Broker),
    /// The worker, with the grants that it reads from the brokers. `None` if authorization is disabled.
    Own(Option<Authorization>),
}

pub(crate) fn topic(name: &str) -> Result<TopicName, Refusal> {
    TopicName::parse(name).map_err(|error| Refusal::invalid(error.to_string()))
}

pub(crate) fn namespace_of(function: &FunctionName) -> Result<NamespaceName, Refusal> {
    NamespaceName::parse(&format!("{}/{}", function.tenant(), function.namespace()))
        .map_err(|error| Refusal::invalid(error.to_string()))
}

/// Returns the topics of a function. `customRuntimeOptions` may name more, as `{"publishTopics": […]}`.
pub(crate) fn scope(details: &FunctionDetails) -> Result<FunctionScope, Refusal> {
    let mut scope = FunctionScope {
        function: details.function_name()?.to_string(),
        subscription: details.subscription(),
        ..Default::default()
    };
    let mut outputs: Vec<String> =
        details.output().into_iter().chain([details.log_topic.as_str()]).map(str::to_owned).collect();
    for (input, is_pattern) in details.inputs() {
        let input = topic(input)?;
        outputs.extend(details.dead_letter_topic(&input));
        if is_pattern { &mut scope.patterns } else { &mut scope.consume }.push(input.to_string());
    }
    outputs.extend(details.window().and_then(|window| window.late_data_topic));
    let options: Value = serde_json::from_str(&details.custom_runtime_options).unwrap_or_default();
    outputs
        .extend(options["publishTopics"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned));
    for output in outputs.iter().filter(|output| !output.is_empty()) {
        scope.produce.push(topic(output)?.to_string());
    }
    scope.produce.dedup();
    Ok(scope)
}

impl Worker {
    pub(crate) async fn require(
        &self,
        caller: &Caller,
        permission: Permission,
        resource: Resource<'_>,
    ) -> Result<(), Refusal> {
        let is_allowed = match &self.settings.rights {
            Rights::Own(None) => true,
            Rights::Own(Some(authorization)) => self.decide(authorization, caller, permission, resource).await?,
            Rights::Broker(broker) => match broker.authorize(caller, permission, resource).await {
                Ok(()) => true,
                Err(AuthorizationError::Undecided(error)) => return Err(Refusal::failed(error)),
                Err(AuthorizationError::Denied(denied)) => {
                    broker.log_denial(caller, permission, resource, &denied);
                    false
                }
            },
        };
        if is_allowed {
            return Ok(());
        }
        let reason = format!("Client is not authorized to perform operation [{permission}] {}", resource.name());
        Err(Refusal::new(StatusCode::UNAUTHORIZED, reason.trim_end()))
    }

    async fn decide(
        &self,
        authorization: &Authorization,
        caller: &Caller,
        permission: Permission,
        resource: Resource<'_>,
    ) -> Result<bool, Refusal> {
        if authorization.decide(caller, permission, ResourceContext::default()).is_ok() {
            return Ok(true);
        }
        let (namespace, topic, subscription) = match resource {
            Resource::Cluster | Resource::Tenant(_) => return Ok(false),
            Resource::Namespace(namespace) => (namespace.clone(), None, None),
            Resource::Topic(topic) => (topic.namespace(), Some(topic), None),
            Resource::Subscription(topic, subscription) => (topic.namespace(), Some(topic), Some(subscription)),
        };
        let tenant: Option<TenantInfo> = self.find(&format!("/admin/v2/tenants/{}", namespace.tenant())).await?;
        let policies: Option<Policies> = self.find(&format!("/admin/v2/namespaces/{}", namespace.as_str())).await?;
        let grants = policies.and_then(|policies| Grants::of(&policies).ok());
        let is_system_topic = topic.is_some_and(is_system) || namespace.as_str() == "pulsar/system";
        let context = ResourceContext {
            tenant: tenant.as_ref(),
            namespace: Some(namespace.as_str()),
            grants: grants.as_ref(),
            topic,
            is_system_topic,
            subscription,
        };
        Ok(authorization.decide(caller, permission, context).is_ok())
    }

    pub(crate) async fn find<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Refusal> {
        self.admin_get(path).await.or_else(|refusal| if refusal.is_missing() { Ok(None) } else { Err(refusal) })
    }

    /// Checks that the caller could do by hand all that the function will be allowed to do.
    pub(crate) async fn require_scope(&self, caller: &Caller, scope: &FunctionScope) -> Result<(), Refusal> {
        for name in scope.consume.iter().chain(&scope.patterns).chain(&scope.produce) {
            if topic(name)?.namespace() == self.settings.namespace {
                return Err(Refusal::invalid(format!("{name} is in the namespace of the functions workers")));
            }
        }
        for name in scope.consume.iter().chain(&scope.patterns) {
            let input = topic(name)?;
            self.require(
                caller,
                Permission::Topic(TopicOperation::Consume),
                Resource::Subscription(&input, &scope.subscription),
            )
            .await?;
        }
        for pattern in &scope.patterns {
            // This is the permission that `consume` on a whole namespace gives.
            let (permission, namespace) =
                (Permission::Namespace(NamespaceOperation::Unsubscribe), topic(pattern)?.namespace());
            self.require(caller, permission, Resource::Namespace(&namespace)).await?;
        }
        for output in &scope.produce {
            self.require(caller, Permission::Topic(TopicOperation::Produce), Resource::Topic(&topic(output)?)).await?;
        }
        Ok(())
    }
}
