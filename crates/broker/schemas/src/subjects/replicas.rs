//! Makes the versions of subjects travel to other clusters, with their ids.
//!
//! Records are replicated as they are, so an id must mean the same schema everywhere. Clusters cannot agree on a counter,
//! because each must work while the others are cut off. So a tenant with several clusters gets ids that are [derived
//! from the schema](Numbering::Derived). An id from before that may still be another schema's, and is then refused.
//!
//! The sender makes [`Offer`]s, and sends a [`Replica`] for each that the receiver lacks. Both are JSON, and another
//! meaning needs another path. Deletions and later changes of settings do not travel.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_types::SchemaCompatibility;
use metadata::Watch;
use pulsar_proto::{NamespaceName, TopicName};
use serde::{Deserialize, Serialize};

use super::changes::StoredSchema;
use super::definition::{COPIED, Resolved, link_key};
#[cfg(doc)]
use super::index::Numbering;
use super::indexes::index_path;
use super::store::Draft;
use super::{
    Definition, Format, Index, Reference, Style, SubjectError, Subjects, Version, Visible, if_possible, subject_of,
    topic_of,
};

/// Asks whether a subject has this schema under this id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Offer {
    pub subject: String,
    pub id: i32,
    /// See [`Index::fingerprint`].
    pub fingerprint: u64,
}

/// A version of a subject for another cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replica {
    pub subject: String,
    id: i32,
    /// The receiver gives it the next number if this one is taken.
    version: i32,
    pub is_deleted: bool,
    schema_type: Format,
    schema: String,
    references: Vec<ReferenceById>,
    /// The keys of the topic's schemas that it stands for.
    links: Vec<u64>,
    /// For a subject that is new to the receiver.
    level: Option<String>,
}

/// The numbers of versions may differ between clusters.
#[derive(Debug, Serialize, Deserialize)]
struct ReferenceById {
    name: String,
    subject: String,
    id: i32,
}

impl Index {
    /// Returns the offers for `TOPIC-value`, `TOPIC-key` and what they refer to, each after its references.
    pub fn offers_of(&self, topic: &TopicName) -> Vec<Offer> {
        let name = topic.partitioned_topic();
        self.offers(["value", "key"].map(|part| format!("{}-{part}", name.local_name())).iter())
    }

    /// Like [`Self::offers_of`], for the subjects that are not those of a topic. Any topic may have their records.
    pub fn common_offers(&self) -> Vec<Offer> {
        let is_of_topic = |name: &str| name.split('/').any(|part| part.ends_with("-value") || part.ends_with("-key"));
        self.offers(self.subjects.iter().map(|(name, _)| name).filter(|name| !is_of_topic(name)))
    }

    /// Whether the subject has the schema, if only as a soft-deleted version.
    pub fn has(&self, offer: &Offer) -> bool {
        self.version_with(&offer.subject, offer.id).is_some()
            && self.schemas.get(&offer.id).is_some_and(|schema| self.fingerprint(schema) == offer.fingerprint)
    }

    /// Returns the offers for what a schema refers to itself.
    pub fn references_of(&self, id: i32) -> Vec<Offer> {
        let references = self.schemas.get(&id).into_iter().flat_map(|schema| &schema.references);
        references.filter_map(|to| self.offer(&to.subject, self.id_at(to)?)).collect()
    }

    fn offers<'a>(&self, subjects: impl Iterator<Item = &'a String>) -> Vec<Offer> {
        let (mut seen, mut order) = (BTreeSet::new(), Vec::new());
        for subject in subjects {
            for version in self.versions(subject, Visible::All).unwrap_or_default() {
                if let Some(offer) = self.offer(subject, version.id) {
                    self.push_offer(offer, &mut seen, &mut order);
                }
            }
        }
        order
    }

    /// The recursion is limited by the number of imports that a schema may have.
    fn push_offer(&self, offer: Offer, seen: &mut BTreeSet<(String, i32)>, order: &mut Vec<Offer>) {
        if seen.insert((offer.subject.clone(), offer.id)) {
            for reference in self.references_of(offer.id) {
                self.push_offer(reference, seen, order);
            }
            order.push(offer);
        }
    }

    fn offer(&self, subject: &str, id: i32) -> Option<Offer> {
        Some(Offer { subject: subject.to_owned(), id, fingerprint: self.fingerprint(self.schemas.get(&id)?) })
    }
}

impl Subjects {
    /// Tells of each change of a namespace's index.
    pub fn watch(&self, namespace: &NamespaceName) -> Watch {
        self.store.watch(&index_path(namespace))
    }

    /// Like [`Self::index`], but does not wait for a store that is away.
    pub async fn latest_index(&self, namespace: &NamespaceName) -> Result<Arc<Index>, SubjectError> {
        Ok(self.read_unless_away(namespace).await?.index)
    }

    /// Returns what is sent for an offer of `index`.
    pub async fn replica(
        &self,
        namespace: &NamespaceName,
        index: &Arc<Index>,
        Offer { subject, id, .. }: &Offer,
    ) -> Result<Replica, SubjectError> {
        let version = index.version_with(subject, *id).ok_or(SubjectError::NoSchema)?;
        let Definition { format, text, references } = self.stored(&Draft::new(namespace, index), *id).await?;
        let by_id = |to: Reference| Some(ReferenceById { id: index.id_at(&to)?, name: to.name, subject: to.subject });
        Ok(Replica {
            subject: subject.clone(),
            id: *id,
            version: version.number,
            is_deleted: version.is_deleted,
            schema_type: format,
            schema: text,
            references: references.into_iter().map(by_id).collect::<Option<_>>().ok_or(SubjectError::NoSchema)?,
            links: index.links_to(subject, *id),
            level: index.own_level(subject).or(index.own_level("")).map(|level| level.name().to_owned()),
        })
    }

    /// Returns the schemas of Pulsar's clients from which a replica was adopted. The other cluster's topic should get
    /// them first, because it would otherwise get a conversion of the replica, which they may not be able to follow.
    pub async fn originals(
        &self,
        topic: &TopicName,
        replica: &Replica,
    ) -> Result<Vec<broker_types::Schema>, SubjectError> {
        if replica.subject != subject_of(topic) || replica.is_deleted {
            return Ok(Vec::new());
        }
        let mut all = self.topic_schemas(topic).await?;
        all.retain(|schema| !schema.properties.contains_key(COPIED) && replica.links.contains(&link_key(schema)));
        Ok(all)
    }

    /// Stores a version of another cluster, whatever the mode and the level are here. On return it is durable.
    ///
    /// # Errors
    /// `Incompatible` if its id is another schema's.
    pub async fn receive(&self, namespace: &NamespaceName, replica: &Replica) -> Result<(), SubjectError> {
        if replica.id <= 0 || replica.version <= 0 {
            return Err(SubjectError::Invalid("the id and the version must be positive".to_owned()));
        }
        let change = move |mut draft: Draft| async move {
            self.add_replica(&mut draft, replica).await?;
            Ok((draft, ()))
        };
        self.transact(namespace, |draft| Box::pin(change(draft))).await?;
        if let Some(topic) = topic_of(namespace, &replica.subject) {
            if_possible(self.copy_to_topic(&topic, &self.index(namespace).await?).await)?;
        }
        Ok(())
    }

    async fn add_replica(&self, draft: &mut Draft, replica: &Replica) -> Result<(), SubjectError> {
        let Replica { subject, id, .. } = replica;
        let mut references = Vec::new();
        for ReferenceById { name, subject, id } in &replica.references {
            let missing =
                || SubjectError::Invalid(format!("reference `{name}`: subject `{subject}` lacks the id {id}"));
            let version = draft.index.version_with(subject, *id).ok_or_else(missing)?.number;
            references.push(Reference { name: name.clone(), subject: subject.clone(), version });
        }
        let definition = Definition { format: replica.schema_type, text: replica.schema.clone(), references };
        let (schema, guid) = self.validate(draft, definition).await?;
        if draft.index.guid(*id).is_some_and(|known| known != guid) {
            // An import has stored the canonical text of a schema that an earlier release has kept as it was given.
            let (known, schema) = (self.resolved(draft, *id).await?, schema.clone());
            let canonical = |schema: &Resolved| schema.in_style(Style::Canonical).map(|(_, guid)| guid);
            if !self.compute(move || canonical(&known).is_some_and(|guid| Some(guid) == canonical(&schema))).await? {
                return Err(SubjectError::Incompatible(format!("the id {id} belongs to another schema")));
            }
        }
        let Definition { format, text, references } = schema.definition.clone();
        let stored =
            StoredSchema { guid: guid.into(), text: runtime::random::value(), format: format as i32, references };
        draft.texts.insert(stored.text, text);
        let version = Version { number: replica.version, id: *id, is_deleted: replica.is_deleted };
        let level = replica.level.as_deref().and_then(SchemaCompatibility::from_name);
        draft.index_mut().add_replica(subject, stored, version, &replica.links, level)
    }
}
