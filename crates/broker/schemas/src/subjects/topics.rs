//! Keeps the subject `T-value` and the schema of the topic `T` in step.
//!
//! A subject *adopts* the versions that Pulsar's clients give the topic, and its own versions are *copied* to the topic.
//! Both steps are repeated whenever something is found missing, so neither needs to be atomic with the other.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, Schema, SchemaCompatibility};
use pulsar_proto::{Domain, NamespaceName, TopicName};

use super::definition::{COPIED, Converted, Resolved, Root, convert, link_key, native};
use super::store::Draft;
use super::{
    Definition, Format, Imported, Index, Mode, Reference, Registration, Style, SubjectError, Subjects, UNCHECKED,
    Version, Visible,
};
use crate::avro::put_long;

/// The number of latest versions among which the Protobuf files of a Pulsar client are looked for.
const MAX_COMPARED_VERSIONS: usize = 32;

/// Returns the topic whose values a subject describes.
pub fn topic_of(namespace: &NamespaceName, subject: &str) -> Option<TopicName> {
    let name = subject.strip_suffix("-value").filter(|name| !name.contains('/'))?;
    TopicName::of(Domain::Persistent, namespace, name).ok().filter(|topic| !topic.is_partition())
}

pub(crate) fn subject_of(topic: &TopicName) -> String {
    format!("{}-value", topic.partitioned_topic().local_name())
}

impl Subjects {
    /// Returns the index after the subject, if it exists, has adopted the new versions of its topic.
    pub async fn index_for(&self, namespace: &NamespaceName, subject: &str) -> Result<Arc<Index>, SubjectError> {
        let index = self.index(namespace).await?;
        match topic_of(namespace, subject).filter(|_| index.versions(subject, Visible::Live).is_ok()) {
            Some(topic) if !self.unadopted(&index, &topic).await?.is_empty() => {
                Ok(if_possible(self.adopt(&topic).await)?.unwrap_or(index))
            }
            _ => Ok(index),
        }
    }

    /// Adds the versions of a topic's schema to its subject, which need not exist.
    pub async fn adopt(&self, topic: &TopicName) -> Result<Arc<Index>, SubjectError> {
        let change = move |mut draft: Draft| async move {
            self.adopt_all(&mut draft, topic).await?;
            let index = draft.index.clone();
            Ok((draft, index))
        };
        self.transact(&topic.namespace(), |draft| Box::pin(change(draft))).await
    }

    /// Gives a topic without a schema that of its subject, and returns whether it has a subject. A subject outlives the
    /// deletion of its topic, and serializers do not register again.
    pub async fn restore(&self, topic: &TopicName) -> Result<bool, BrokerError> {
        let index = self.read_cached(&topic.namespace()).await?.index;
        Ok(if_possible(self.copy_to_topic(topic, &index).await)?.is_some()
            || if_possible(Box::pin(self.copy_record_subjects(topic, &index)).await)? == Some(true))
    }

    /// Checks a schema that a Pulsar client wants to give a topic like a registration under the topic's subject, which
    /// would adopt it. Fails with `IncompatibleSchema`.
    pub async fn check_for_topic(&self, topic: &TopicName, schema: &Schema) -> Result<(), BrokerError> {
        let subject = subject_of(topic);
        let has_subject = |index: &Index| index.versions(&subject, Visible::Live).is_ok();
        if Format::of(schema.kind).is_none()
            || !has_subject(&self.read_cached(&topic.namespace()).await?.index)
            || self.schemas.find(&topic.schema_id(), schema).await?.is_some()
        {
            return Ok(());
        }
        let mut draft = self.draft_of(topic).await?;
        let is_linked = draft.index.subjects.get(&subject).is_some_and(|one| one.links.contains_key(&link_key(schema)));
        if is_linked || draft.index.mode(&subject) == Mode::Import {
            return Ok(());
        }
        let check = async {
            self.adopt_all(&mut draft, topic).await?;
            let earlier = draft.index.versions(&subject, Visible::Live)?;
            let version = self.adopt_one(&mut draft, &subject, schema).await?;
            // Pulsar cannot close a JSON schema, so the default level would refuse every new field.
            let has_level = [&*subject, ""].iter().any(|name| draft.index.own_level(name).is_some());
            if earlier.contains(&version) || Format::of(schema.kind) == Some(Format::Json) && !has_level {
                return Ok(());
            }
            let adopted = Arc::new(self.resolved(&draft, version.id).await?);
            self.check_against(&draft, &adopted, &earlier, draft.index.level(&subject)).await
        };
        match check.await {
            Err(SubjectError::Incompatible(why) | SubjectError::NotPermitted(why)) => {
                let message = format!("the subject `{subject}` of the schema registry refuses the schema: {why}");
                Err(BrokerError::new(BrokerErrorKind::IncompatibleSchema, message))
            }
            // A schema that has no counterpart is never adopted.
            other => if_possible(other).map(drop),
        }
    }

    /// Returns whether a consumer's Protobuf message type is one of those in the latest version of the topic's subject.
    pub async fn has_message_type(&self, topic: &TopicName, schema: &Schema) -> Result<bool, BrokerError> {
        let Some(name) = native(schema).map(|native| native.root_message_type_name) else { return Ok(false) };
        let draft = self.draft_of(topic).await?;
        let Ok(latest) = draft.index.version(&subject_of(topic), -1, Visible::Live) else { return Ok(false) };
        Ok(if_possible(self.message_indexes(&draft, latest.id, name).await)?.is_some())
    }

    /// Returns the topic's version for an id of its subject and, with Protobuf, a message type.
    pub(crate) async fn topic_version(
        &self,
        topic: &TopicName,
        id: i32,
        indexes: Vec<usize>,
    ) -> Result<Option<i64>, BrokerError> {
        let draft = self.draft_of(topic).await?;
        // The versions must reach a new topic in their order, because its last one counts as the newest.
        if_possible(self.copy_to_topic(topic, &draft.index).await)?;
        if_possible(Box::pin(self.copy_record_subjects(topic, &draft.index)).await)?;
        Ok(if_possible(self.copy(&draft, topic, id, Root::At(indexes)).await)?.flatten())
    }

    /// Returns what Confluent's serializers put before a value of this version of the topic's schema.
    pub(crate) async fn prefix(&self, topic: &TopicName, version: i64) -> Result<Option<Vec<u8>>, BrokerError> {
        let Some(found) = self.schemas.version(&topic.schema_id(), Some(version)).await? else { return Ok(None) };
        let (schema, subject) = (&found.schema, &subject_of(topic));
        let linked = |index: &Index| {
            index.subjects.get(subject)?.links.get(&link_key(schema)).copied().filter(|id| index.guid(*id).is_some())
        };
        let change = move |mut draft: Draft| async move {
            draft.index.versions(subject, Visible::All)?;
            self.adopt_all(&mut draft, topic).await?;
            if linked(&draft.index).is_none() {
                self.adopt_one(&mut draft, subject, schema).await?;
            }
            let index = draft.index.clone();
            Ok((draft, index))
        };
        let mut draft = self.draft_of(topic).await?;
        if linked(&draft.index).is_none() {
            let adopted = self.transact(&draft.namespace, |draft| Box::pin(change(draft))).await;
            draft.index = if_possible(adopted)?.unwrap_or(draft.index);
        }
        let Some(id) = linked(&draft.index) else { return Ok(None) };
        let mut prefix = [&[0][..], &id.to_be_bytes()].concat();
        if let Some(native) = native(schema) {
            match if_possible(self.message_indexes(&draft, id, native.root_message_type_name).await)?.as_deref() {
                None => return Ok(None),
                Some([0]) => prefix.push(0),
                Some(all) => [all.len() as i64].iter().chain(all).for_each(|number| put_long(*number, &mut prefix)),
            }
        }
        Ok(Some(prefix))
    }

    pub(super) async fn adopt_all(&self, draft: &mut Draft, topic: &TopicName) -> Result<(), SubjectError> {
        for schema in self.unadopted(&draft.index, topic).await? {
            if_possible(self.adopt_one(draft, &subject_of(topic), &schema).await)?;
        }
        Ok(())
    }

    /// Notes which schema of the topic a new version will be, after checking it under `strategy`.
    pub(super) async fn link(
        &self,
        draft: &mut Draft,
        topic: &TopicName,
        schema: Arc<Resolved>,
        id: i32,
        strategy: Option<SchemaCompatibility>,
    ) -> Result<(), SubjectError> {
        let (subject, schema_id) = (subject_of(topic), topic.schema_id());
        let newest = self.schemas.version(&schema_id, None).await?.map(|version| version.schema);
        let root = root_like(newest.as_ref());
        let Some(copy) = self.compute(move || schema.for_topic(&root)).await?? else { return Ok(()) };
        if let Some((strategy, newest)) = strategy.zip(newest) {
            if Format::of(newest.kind).is_none() && draft.index.level(&subject) != SchemaCompatibility::AlwaysCompatible
            {
                return Err(SubjectError::Incompatible(format!("topic {topic} has a {} schema", newest.kind.name())));
            }
            if !self.schemas.may_follow(&schema_id, &copy, strategy).await? {
                return Err(SubjectError::Incompatible(format!("topic {topic} has the strategy {}", strategy.name())));
            }
        }
        draft.index_mut().link(&subject, link_key(&copy), id);
        Ok(())
    }

    /// Copies the versions of the subject that come after the last one that the topic has.
    pub(super) async fn copy_to_topic(&self, topic: &TopicName, index: &Arc<Index>) -> Result<(), SubjectError> {
        let (subject, draft) = (subject_of(topic), Draft::new(&topic.namespace(), index));
        let versions = index.versions(&subject, Visible::Live)?;
        let present = self.topic_schemas(topic).await?;
        let links = &index.subjects.get(&subject).expect("it has versions").links;
        let ids: runtime::HashSet<_> = present.iter().filter_map(|schema| links.get(&link_key(schema))).collect();
        let first = versions.iter().rposition(|version| ids.contains(&version.id)).map_or(0, |last| last + 1);
        for version in &versions[first..] {
            if_possible(self.copy(&draft, topic, version.id, root_like(present.last())).await)?;
        }
        Ok(())
    }

    pub(super) async fn copy(
        &self,
        draft: &Draft,
        topic: &TopicName,
        id: i32,
        root: Root,
    ) -> Result<Option<i64>, SubjectError> {
        let schema = self.resolved(draft, id).await?;
        let Some(copy) = self.compute(move || schema.for_topic(&root)).await?? else { return Ok(None) };
        // An adopted schema is not converted back, because the result may differ from the original.
        let links = draft.index.subjects.get(&subject_of(topic)).map(|subject| &subject.links);
        let root_name = |schema: &Schema| native(schema).map(|native| native.root_message_type_name);
        let original = self.topic_schemas(topic).await?.into_iter().find(|schema| {
            links.and_then(|links| links.get(&link_key(schema))) == Some(&id) && root_name(schema) == root_name(&copy)
        });
        Ok(Some(self.schemas.put(&topic.schema_id(), &original.unwrap_or(copy), UNCHECKED).await?))
    }

    async fn unadopted(&self, index: &Index, topic: &TopicName) -> Result<Vec<Schema>, SubjectError> {
        let subject = subject_of(topic);
        if index.mode(&subject) != Mode::ReadWrite {
            return Ok(Vec::new());
        }
        let mut all = self.topic_schemas(topic).await?;
        all.retain(|schema| {
            let is_linked = index.subjects.get(&subject).is_some_and(|one| one.links.contains_key(&link_key(schema)));
            Format::of(schema.kind).is_some() && !schema.properties.contains_key(COPIED) && !is_linked
        });
        Ok(all)
    }

    /// The files that a Protobuf schema imports get the subjects `SUBJECT/FILE`.
    async fn adopt_one(&self, draft: &mut Draft, subject: &str, schema: &Schema) -> Result<Version, SubjectError> {
        let owned = schema.clone();
        let files = self.compute(move || convert(&owned)).await?.ok_or(SubjectError::NoSchema)?;
        let (count, mut added) = (files.len(), Vec::<Reference>::new());
        let mut found = self.version_with_files(draft, subject, &files).await?;
        for file in if found.is_none() { files } else { Vec::new() } {
            let references = file.imports.iter().filter_map(|index| added.get(*index).cloned()).collect();
            let request = Registration {
                subject: if added.len() + 1 == count { subject.to_owned() } else { format!("{subject}/{}", file.name) },
                definition: Definition { format: file.format, text: file.text, references },
                imported: Imported::default(),
                style: Style::Canonical,
            };
            let version = found.insert(self.add(draft, &request).await?.1);
            added.push(Reference { name: file.name, subject: request.subject, version: version.number });
        }
        let version = found.ok_or(SubjectError::NoSchema)?;
        draft.index_mut().link(subject, link_key(schema), version.id);
        Ok(version)
    }

    /// Finds a version with the same Protobuf files. Its GUID differs if it has its imports under other subjects.
    async fn version_with_files(
        &self,
        draft: &Draft,
        subject: &str,
        files: &[Converted],
    ) -> Result<Option<Version>, SubjectError> {
        let [imports @ .., root @ Converted { format: Format::Protobuf, .. }] = files else { return Ok(None) };
        let definition = Definition { format: root.format, text: root.text.clone(), references: Vec::new() };
        let imports = imports.iter().map(|file| (file.name.clone(), file.text.clone())).collect();
        let Some(wanted) = self.compute(move || Resolved { definition, imports }.protobuf_files()).await? else {
            return Ok(None);
        };
        let versions = draft.index.versions(subject, Visible::Live).unwrap_or_default();
        for version in versions.into_iter().rev().take(MAX_COMPARED_VERSIONS) {
            let schema = self.resolved(draft, version.id).await?;
            if self.compute(move || schema.protobuf_files()).await?.as_ref() == Some(&wanted) {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }

    async fn message_indexes(&self, draft: &Draft, id: i32, name: String) -> Result<Vec<i64>, SubjectError> {
        let schema = self.resolved(draft, id).await?;
        let message = self.compute(move || schema.protobuf().ok()?.message_named(&name)).await?;
        // The path has the number of a descriptor's field before each index.
        Ok(message.ok_or(SubjectError::NoSchema)?.path().iter().skip(1).step_by(2).map(|at| i64::from(*at)).collect())
    }

    pub(crate) async fn topic_schemas(&self, topic: &TopicName) -> Result<Vec<Schema>, BrokerError> {
        Ok(self.schemas.versions(&topic.schema_id()).await?.into_iter().map(|version| version.schema).collect())
    }

    pub(crate) async fn draft_of(&self, topic: &TopicName) -> Result<Draft, BrokerError> {
        let namespace = topic.namespace();
        Ok(Draft::new(&namespace, &self.read_unless_away(&namespace).await?.index))
    }
}

fn root_like(schema: Option<&Schema>) -> Root {
    Root::Preferably(schema.and_then(native).map(|native| native.root_message_type_name).unwrap_or_default())
}

/// Keeps only the errors after which a retry may succeed.
pub(crate) fn if_possible<T>(result: Result<T, SubjectError>) -> Result<Option<T>, BrokerError> {
    use broker_types::BrokerErrorKind::{IncompatibleSchema, InvalidSchema, NotAllowed};
    match result {
        Err(SubjectError::Broker(error)) if !matches!(error.kind, IncompatibleSchema | InvalidSchema | NotAllowed) => {
            Err(error)
        }
        result => Ok(result.ok()),
    }
}
