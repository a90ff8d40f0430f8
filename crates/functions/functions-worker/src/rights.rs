//! What callers may do, and what a function may do on their behalf.

use authorization::{
    Authorization, Caller, DEAD_LETTER_SUBSCRIPTION, FunctionScope, NamespaceOperation, Permission, ResourceContext,
    TopicOperation,
};
use broker::Broker;
use broker::api::{AuthorizationError, Grants, Policies, Resource, TenantInfo, is_system};
use function_model::proto::FunctionDetails;
use function_model::{FunctionName, Kind};
use function_runtime::Needs;
use http_client::StatusCode;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::random;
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

/// The permission to manage everything of this kind in a namespace.
pub(crate) fn permission_for(kind: Kind) -> Permission {
    Permission::Namespace(match kind {
        Kind::Function => NamespaceOperation::Functions,
        Kind::Source => NamespaceOperation::Sources,
        Kind::Sink => NamespaceOperation::Sinks,
    })
}

/// What follows the name of a source in the name of the topic in which it keeps its position: for a native source, a
/// Java batch source, and Pulsar's Debezium sources.
const OFFSETS: &str = "-source-offsets";
const BATCH_TASKS: &str = "-intermediate";
const DEBEZIUM_OFFSETS: &str = "-debezium-offset-topic";
const DEBEZIUM_HISTORY: &str = "-debezium-history-topic";

fn own_topic(details: &FunctionDetails, ending: &str) -> String {
    format!("persistent://{}/{}/{}{ending}", details.tenant, details.namespace, details.name)
}

/// Adds the topics that follow from the `configs` of a Java source.
fn add_source_topics(details: &FunctionDetails, scope: &mut FunctionScope) {
    scope.state.extend(details.is_batch_source().then(|| own_topic(details, BATCH_TASKS)));
    let configs = details.with_secrets_in_configs().configs();
    let given = |keys: &[&str]| keys.iter().find_map(|key| configs.get(*key)?.as_str().filter(|text| !text.is_empty()));
    // Change data goes to one topic for each table.
    let Some(prefix) = given(&["topic.prefix", "database.server.name"]) else { return };
    let own_namespace = format!("{}/{}", details.tenant, details.namespace);
    let namespace = given(&["topic.namespace"]).unwrap_or(&own_namespace);
    scope.produce_patterns.push(format!(r"persistent://{namespace}/{}(\..*)?", regex::escape(prefix)));
    let history = ["database.history.pulsar.topic", "schema.history.internal.pulsar.topic"];
    for (keys, ending) in [(&["offset.storage.topic"][..], DEBEZIUM_OFFSETS), (&history[..], DEBEZIUM_HISTORY)] {
        scope.state.push(given(keys).map_or_else(|| own_topic(details, ending), str::to_owned));
    }
}

/// Returns the topics of a function. `customRuntimeOptions` may name more, as `{"publishTopics": […]}`, and for a
/// connector also as `publishPatterns` and `stateTopics`.
pub(crate) fn scope(details: &FunctionDetails, needs: &Needs) -> Result<FunctionScope, Refusal> {
    let mut scope = FunctionScope {
        function: details.function_name()?.to_string(),
        subscription: details.subscription(),
        produce_patterns: needs.produce_patterns.clone(),
        state: needs.offset_topics.clone(),
        ..Default::default()
    };
    let mut outputs: Vec<String> =
        details.output().into_iter().chain([details.log_topic.as_str()]).map(str::to_owned).collect();
    for (input, is_pattern) in details.inputs() {
        let input = topic(input)?;
        let dead_letter = details.dead_letter_topic(&input);
        // A native sink creates a subscription there, so that its dead letters are kept.
        scope.dead_letter.extend(dead_letter.clone().filter(|_| details.native_connector().is_some()));
        outputs.extend(dead_letter);
        if is_pattern { &mut scope.patterns } else { &mut scope.consume }.push(input.to_string());
    }
    outputs.extend(details.window().and_then(|window| window.late_data_topic));
    let options: Value = serde_json::from_str(&details.custom_runtime_options).unwrap_or_default();
    let named = |key: &str| options[key].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned);
    outputs.extend(named("publishTopics"));
    if details.kind() != Kind::Function {
        scope.produce_patterns.extend(named("publishPatterns"));
        scope.state.extend(named("stateTopics"));
    }
    if details.kind() == Kind::Source && details.native_connector().is_none() {
        add_source_topics(details, &mut scope);
    }
    for name in scope.dead_letter.iter_mut().chain(&mut scope.produce_patterns).chain(&mut scope.state) {
        *name = topic(name)?.to_string();
    }
    scope.dead_letter.dedup();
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
            exchange: None,
        };
        Ok(authorization.decide(caller, permission, context).is_ok())
    }

    pub(crate) async fn find<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Refusal> {
        self.admin_get(path).await.or_else(|refusal| if refusal.is_missing() { Ok(None) } else { Err(refusal) })
    }

    /// Checks that the caller could do by hand all that the function will be allowed to do.
    pub(crate) async fn require_scope(&self, caller: &Caller, scope: &FunctionScope) -> Result<(), Refusal> {
        let lists = [&scope.consume, &scope.patterns, &scope.produce, &scope.produce_patterns, &scope.state];
        for name in lists.into_iter().flatten() {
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
        let produce = Permission::Topic(TopicOperation::Produce);
        for output in scope.produce.iter().chain(&scope.state) {
            self.require(caller, produce, Resource::Topic(&topic(output)?)).await?;
        }
        for name in &scope.dead_letter {
            let subscribe = Permission::Topic(TopicOperation::Subscribe);
            self.require(caller, subscribe, Resource::Subscription(&topic(name)?, DEAD_LETTER_SUBSCRIPTION)).await?;
        }
        for pattern in &scope.produce_patterns {
            // No grant on a single topic covers a name that nobody knows.
            let any = topic(&format!("{}/any-topic-{}", topic(pattern)?.namespace_str(), random::uuid().simple()))?;
            self.require(caller, produce, Resource::Topic(&any)).await.map_err(|refusal| match refusal.status {
                StatusCode::UNAUTHORIZED => Refusal::new(
                    refusal.status,
                    format!(
                        "Client is not authorized to produce to all of {}, which {pattern} needs",
                        any.namespace_str()
                    ),
                ),
                _ => refusal,
            })?;
        }
        for name in &scope.state {
            let state = topic(name)?;
            let ending = name.strip_prefix("persistent://").and_then(|name| name.strip_prefix(&scope.function));
            if ending.is_some_and(|ending| [OFFSETS, BATCH_TASKS, DEBEZIUM_OFFSETS, DEBEZIUM_HISTORY].contains(&ending))
            {
                self.require(caller, Permission::Topic(TopicOperation::Consume), Resource::Topic(&state)).await?;
            } else {
                // The instance may use every subscription of this topic, also those that are reserved for other roles.
                let grant = Permission::Namespace(NamespaceOperation::GrantPermission);
                self.require(caller, grant, Resource::Namespace(&state.namespace())).await?;
            }
        }
        Ok(())
    }
}
