//! Schemas of topics: the registry operations, and the checks of producers and consumers.
//!
//! The `schemas` crate stores and compares the schemas. This module applies each topic's policies to it.

use std::sync::{Arc, Weak};

use broker_types::{BrokerError, BrokerErrorKind, Schema, SchemaCompatibility, SchemaLocation, SchemaVersion};
use futures_util::future::{BoxFuture, join_all};
use metadata::Guard;
use parking_lot::Mutex;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::HashMap;
use schemas::subjects::{Registration, Replica, SubjectError, Subjects, Version, topic_of};
use schemas::{SchemaRegistry, SchemaRules, Translator};
use tenancy::Tenancy;
use topics::{NewConsumer, NewProducer, SHADOW_SOURCE, TopicRequest};

use crate::catalog::{Catalog, Creation};
use crate::dynamic_settings::Settings;
use crate::parts::Resources;
use crate::routing::TopicRouter;
use crate::topic_policies::FollowedNamespaces;

/// The number of schemas of a namespace that are deleted at once.
const CONCURRENT_DELETIONS: usize = 64;

/// The schema registry, under the policies of each topic.
pub struct TopicSchemas {
    schemas: Arc<SchemaRegistry>,
    subjects: Arc<Subjects>,
    /// The translators in use, by partitioned topic.
    translators: Mutex<HashMap<TopicName, Weak<Translator>>>,
    max_message_bytes: usize,
    settings: Arc<Settings>,
    tenancy: Arc<Tenancy>,
    catalog: Arc<Catalog>,
    followed: Arc<FollowedNamespaces>,
    router: Arc<TopicRouter>,
}

impl TopicSchemas {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        followed: &Arc<FollowedNamespaces>,
        router: &Arc<TopicRouter>,
    ) -> Arc<Self> {
        let store = &resources.storage.metadata;
        let schemas = Arc::new(SchemaRegistry::new(store.clone(), resources.storage.ledgers.clone()));
        Arc::new(Self {
            subjects: Arc::new(Subjects::new(
                store.clone(),
                schemas.clone(),
                resources.tenancy.clone(),
                resources.config.cluster.clone(),
            )),
            schemas,
            translators: Mutex::default(),
            max_message_bytes: resources.config.max_message_bytes,
            settings: resources.settings.clone(),
            tenancy: resources.tenancy.clone(),
            catalog: catalog.clone(),
            followed: followed.clone(),
            router: router.clone(),
        })
    }

    /// Returns the given schema version, or the newest one. Returns `None` once the schema is deleted. A shadow topic has
    /// the schemas of its source.
    pub async fn schema(&self, topic: &TopicName, version: Option<i64>) -> Result<Option<SchemaVersion>, BrokerError> {
        let schemas = &self.schemas;
        match schemas.version(&topic.schema_id(), version).await? {
            None if let Some(source) = Box::pin(self.lender_of_schemas(topic)).await? => {
                schemas.version(&source.schema_id(), version).await
            }
            None if version.is_none() && self.restore(topic).await? => schemas.version(&topic.schema_id(), None).await,
            own => Ok(own),
        }
    }

    /// Returns the versions since the last deletion, oldest first.
    pub async fn schemas(&self, topic: &TopicName) -> Result<Vec<SchemaVersion>, BrokerError> {
        let source = self.lender_of_schemas(topic).await?;
        self.schemas.versions(&source.as_ref().unwrap_or(topic).schema_id()).await
    }

    /// Returns the storage locations of the versions, oldest first.
    pub async fn schema_locations(&self, topic: &TopicName) -> Result<Vec<SchemaLocation>, BrokerError> {
        self.schemas.locations(&topic.schema_id()).await
    }

    /// Finds the version that has this definition. Fails with `InvalidSchema`.
    pub async fn schema_version(&self, topic: &TopicName, schema: &Schema) -> Result<Option<i64>, BrokerError> {
        self.schemas.find(&topic.schema_id(), schema).await
    }

    /// Returns the topic's compatibility strategy, and whether the schema would be accepted as its next version. Fails
    /// with `InvalidSchema`.
    pub async fn schema_compatibility(
        &self,
        topic: &TopicName,
        schema: &Schema,
    ) -> Result<(SchemaCompatibility, bool), BrokerError> {
        let strategy = self.schema_rules(topic).await?.compatibility;
        match Box::pin(self.subjects.check_for_topic(topic, schema)).await {
            Ok(()) => Ok((strategy, self.schemas.may_follow(&topic.schema_id(), schema, strategy).await?)),
            Err(error) if error.kind == BrokerErrorKind::IncompatibleSchema => Ok((strategy, false)),
            Err(error) => Err(error),
        }
    }

    /// Registers a schema as an administrator: the topic need not exist, and the auto-update policy for producers does
    /// not apply.
    ///
    /// # Errors
    /// `InvalidSchema`; `IncompatibleSchema`; `TopicNotFound` if the namespace does not exist; `PreconditionFailed` for
    /// a shadow topic, whose messages would be decoded with the wrong versions.
    pub async fn register_schema(&self, topic: &TopicName, schema: &Schema) -> Result<i64, BrokerError> {
        let rules = SchemaRules { auto_update: true, ..self.schema_rules(topic).await? };
        if let Some(source) = self.catalog.shadow_source(topic).await? {
            let message = format!("topic {topic} is a shadow of {source} and has its schemas: upload the schema there");
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        Box::pin(self.subjects.check_for_topic(topic, schema)).await?;
        self.schemas.put(&topic.schema_id(), schema, rules).await
    }

    /// Returns the version of a schema that a client wants to use, registering it under the rules for producers. Raw
    /// bytes (`None`) have no version. Also fails with `TopicNotFound` if the topic does not exist.
    pub async fn get_or_create_schema(
        &self,
        topic: &TopicName,
        schema: Option<&Schema>,
    ) -> Result<Option<i64>, BrokerError> {
        self.router.ask_topic(topic, Creation::Never, |reply| TopicRequest::Touch { reply }).await?;
        self.version_for_producer(topic, schema).await.map_err(with_exception_name)
    }

    /// Deletes the schema by writing a tombstone, so that version numbers continue, or with `force` removes it
    /// entirely. Returns the version of the tombstone or (with `force`) the newest version, or `None` if there is no
    /// schema.
    pub async fn delete_schema(&self, topic: &TopicName, force: bool) -> Result<Option<i64>, BrokerError> {
        let (schemas, id) = (&self.schemas, topic.schema_id());
        if force { schemas.delete(&id).await } else { schemas.mark_deleted(&id).await }
    }

    /// Removes the schema of a topic that is being deleted.
    pub(crate) async fn delete_with_topic(&self, guard: &Guard, topic: &TopicName) -> Result<(), BrokerError> {
        self.schemas.delete_in(guard, &topic.schema_id()).await.map(drop)
    }

    /// Returns the registry as Confluent's clients know it.
    pub fn subjects(&self) -> &Subjects {
        &self.subjects
    }

    /// Adds a version to a subject, under the strategy of the subject's topic as well as its own level.
    pub async fn register_subject(
        &self,
        namespace: &NamespaceName,
        request: &Registration,
    ) -> Result<Version, SubjectError> {
        let mut strategy = None;
        if let Some(topic) = topic_of(namespace, &request.subject) {
            self.check_takes_subject(&topic).await?;
            // Pulsar's default would refuse changes that Confluent's default allows.
            strategy =
                Some(self.schema_rules(&topic).await?.compatibility).filter(|one| *one != SchemaCompatibility::Full);
        }
        self.subjects.register(namespace, request, strategy.unwrap_or(SchemaCompatibility::AlwaysCompatible)).await
    }

    /// Stores a version that another cluster has sent; see [`Subjects::receive`].
    pub async fn receive_subject(&self, namespace: &NamespaceName, replica: &Replica) -> Result<(), SubjectError> {
        if let Some(topic) = topic_of(namespace, &replica.subject) {
            self.check_takes_subject(&topic).await?;
        }
        self.subjects.receive(namespace, replica).await
    }

    async fn check_takes_subject(&self, topic: &TopicName) -> Result<(), SubjectError> {
        if broker_types::is_system(topic) || self.catalog.shadow_source(topic).await?.is_some() {
            return Err(SubjectError::NotPermitted(format!(
                "{topic} is a system or shadow topic, and takes no schema"
            )));
        }
        Ok(())
    }

    /// Returns the translator that all readers of a topic share.
    pub fn translator(&self, topic: &TopicName) -> Arc<Translator> {
        let (topic, mut all) = (topic.partitioned_topic(), self.translators.lock());
        if let Some(shared) = all.get(&topic).and_then(Weak::upgrade) {
            return shared;
        }
        if all.len() == all.capacity() {
            all.retain(|_, translator| translator.strong_count() > 0);
            let in_use = all.len();
            all.reserve(in_use);
        }
        let translator = Arc::new(Translator::new(self.subjects.clone(), topic.clone(), self.max_message_bytes));
        all.insert(topic, Arc::downgrade(&translator));
        translator
    }

    /// Like [`Self::translator`], for a topic of this broker that may be a shadow. The topic itself is asked, because it
    /// also answers while the metadata store is away.
    pub async fn translator_with_source(&self, topic: &TopicName) -> Result<Arc<Translator>, BrokerError> {
        let translator = self.translator(topic);
        if topic.is_persistent() && topic.is_classic() {
            let own = self.router.ask_topic(topic, Creation::Never, |reply| TopicRequest::Properties { reply }).await?;
            let source = own.get(SHADOW_SOURCE).and_then(|source| TopicName::parse(source).ok());
            translator.set_source(source.map(|source| source.partitioned_topic()));
        }
        Ok(translator)
    }

    /// Gives a topic without a schema that of its subject, and returns whether it has one now.
    fn restore<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<bool, BrokerError>> {
        Box::pin(self.subjects.restore(topic))
    }

    /// Removes the schemas of a namespace, which may belong to topics that never existed.
    pub(crate) async fn delete_all(&self, guard: &Guard, namespace: &NamespaceName) -> Result<(), BrokerError> {
        self.subjects.delete_index(guard, namespace).await?;
        for ids in self.tenancy.schema_ids(namespace).await?.chunks(CONCURRENT_DELETIONS) {
            join_all(ids.iter().map(|id| self.schemas.delete_in(guard, id)))
                .await
                .into_iter()
                .try_for_each(|one| one.map(drop))?;
        }
        Ok(())
    }

    async fn add_schema(&self, topic: &TopicName, schema: &Schema) -> Result<i64, BrokerError> {
        let mut rules = self.schema_rules(topic).await?;
        // The root message of the topic's schema may be only a guess from the subject's file.
        if self.restore(topic).await?
            && rules.compatibility != SchemaCompatibility::AlwaysIncompatible
            && Box::pin(self.subjects.has_message_type(topic, schema)).await?
        {
            rules.compatibility = SchemaCompatibility::AlwaysCompatible;
        }
        Box::pin(self.subjects.check_for_topic(topic, schema)).await?;
        self.schemas.put_for_client(&topic.schema_id(), schema, rules).await
    }

    /// See [`SchemaRegistry::is_uploaded`].
    pub(crate) async fn is_uploaded(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        self.schemas.is_uploaded(&topic.schema_id()).await
    }

    /// Checks or registers a producer's schema, and returns the version that its messages will have.
    pub(super) async fn schema_of_producer(&self, request: &NewProducer) -> Result<Option<i64>, BrokerError> {
        if request.schema.is_some() {
            // Open the topic first, so that a topic that may not be created leaves no schema behind.
            self.router.ask_topic(&request.topic, Creation::ForProducer, |reply| TopicRequest::Touch { reply }).await?;
        }
        if request.is_replicator()
            && let Some(version) = self.version_for_replicator(&request.topic, request.schema.as_ref()).await?
        {
            return Ok(Some(version));
        }
        self.version_for_producer(&request.topic, request.schema.as_ref()).await.map_err(with_exception_name)
    }

    /// Registers a replicator's schema if only replicators may add versions. `None` leaves it to the rules for producers.
    pub async fn version_for_replicator(
        &self,
        topic: &TopicName,
        schema: Option<&Schema>,
    ) -> Result<Option<i64>, BrokerError> {
        let Some(schema) = schema else { return Ok(None) };
        let policies = self.followed.effective_policies(topic).await?;
        if policies.schema_auto_update || !policies.replicators_update_schema {
            return Ok(None);
        }
        self.router.ask_topic(topic, Creation::Never, |reply| TopicRequest::Touch { reply }).await?;
        Box::pin(self.register_schema(topic, schema)).await.map(Some).map_err(with_exception_name)
    }

    /// Like [`Self::get_or_create_schema`], for a topic that the caller knows to exist.
    pub async fn version_for_producer(
        &self,
        topic: &TopicName,
        schema: Option<&Schema>,
    ) -> Result<Option<i64>, BrokerError> {
        if let Some(schema) = schema {
            // The producer would be refused, but its schema would stay and hide those of the source.
            if self.schemas.version(&topic.schema_id(), None).await?.is_none()
                && let Some(source) = Box::pin(self.catalog.shadow_source(topic)).await?
            {
                let message =
                    format!("topic {topic} is a shadow of {source} and takes no messages: publish to its source");
                return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
            }
            return self.add_schema(topic, schema).await.map(Some);
        }
        let policies = self.followed.effective_policies(topic).await?;
        if policies.schema_validation_enforced && self.schema(topic, None).await?.is_some() {
            return Err(BrokerError::new(
                BrokerErrorKind::IncompatibleSchema,
                "Producers cannot connect or send message without a schema to topics with a schema\
                 when SchemaValidationEnforced is enabled",
            ));
        }
        Ok(None)
    }

    /// Checks a consumer's schema, or registers it if the topic is unused and has no schema yet.
    pub(super) async fn check_schema_of_consumer(
        &self,
        request: &NewConsumer,
        creation: Creation,
    ) -> Result<(), BrokerError> {
        let topic = &request.topic;
        // A listener takes the translator for a consumer before it subscribes.
        let is_held =
            || self.translators.lock().get(&topic.partitioned_topic()).is_some_and(|one| one.strong_count() > 0);
        if (request.schema.is_some() || request.takes_any_schema) && !broker_types::is_system(topic) && is_held() {
            self.router.ask_topic(topic, creation, |reply| TopicRequest::Touch { reply }).await?;
            Box::pin(self.translator_with_source(topic)).await?;
        }
        let Some(schema) = &request.schema else { return Ok(()) };
        self.translator(topic).prepare().await?;
        let is_idle = self.router.ask_topic(topic, creation, |reply| TopicRequest::IsIdle { reply }).await?;
        let has_schema = self.schemas.version(&topic.schema_id(), None).await?.is_some();
        if !has_schema && self.catalog.shadow_source(topic).await?.is_some() {
            // A schema registered here would hide those of the source.
            let Some(source) = self.lender_of_schemas(topic).await? else { return Ok(()) };
            if self.schema(&source, None).await?.is_none() {
                return Ok(());
            }
            let strategy = self.schema_rules(topic).await?.compatibility;
            return self.schemas.check_consumer(&source.schema_id(), schema, strategy).await;
        }
        if !has_schema && !self.restore(topic).await? && is_idle {
            return self.add_schema(topic, schema).await.map(drop);
        }
        let strategy = self.schema_rules(topic).await?.compatibility;
        match self.schemas.check_consumer(&topic.schema_id(), schema, strategy).await {
            // A subject does not say which message type of its file the records have.
            Err(_) if Box::pin(self.subjects.has_message_type(topic, schema)).await? => Ok(()),
            verdict => verdict,
        }
    }

    async fn schema_rules(&self, topic: &TopicName) -> Result<SchemaRules, BrokerError> {
        let policies = self.followed.effective_policies(topic).await?;
        let own = SchemaCompatibility::from_name(&policies.schema_compatibility);
        Ok(SchemaRules {
            compatibility: own.unwrap_or(self.settings.current().schema_compatibility),
            auto_update: policies.schema_auto_update,
            legacy_json: self.settings.current().legacy_json_schemas,
        })
    }

    /// Returns the topic whose schemas describe the messages of `topic`, if that is a shadow which its source lists.
    async fn lender_of_schemas(&self, topic: &TopicName) -> Result<Option<TopicName>, BrokerError> {
        let Some(source) = self.catalog.shadow_source(topic).await? else { return Ok(None) };
        let (listed, shadow) = (self.followed.effective_policies(&source).await, topic.partitioned_topic());
        let is_listed = listed.is_ok_and(|policies| policies.shadow_topics.iter().any(|one| one == shadow.as_str()));
        Ok(is_listed.then_some(source))
    }
}

/// Starts the refusal of a producer's schema with the name of Pulsar's exception, which applications match. Pulsar
/// sends no such name to consumers and administrators.
fn with_exception_name(mut error: BrokerError) -> BrokerError {
    let name = match error.kind {
        BrokerErrorKind::IncompatibleSchema => "IncompatibleSchemaException",
        BrokerErrorKind::InvalidSchema => "InvalidSchemaDataException",
        _ => return error,
    };
    error.message = format!("org.apache.pulsar.broker.service.schema.exceptions.{name}: {}", error.message);
    error
}
