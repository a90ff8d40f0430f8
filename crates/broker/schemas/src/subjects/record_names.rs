//! Finds the subjects that Confluent's record name strategies use for a topic.
//!
//! A subject `TOPIC-RECORD` belongs to its topic by name. A subject `RECORD` names no topic, and counts for those whose
//! own subject has one of its schemas. Otherwise a role could read any schema of the namespace by publishing its id.

use std::collections::BTreeSet;
use std::sync::Arc;

use pulsar_proto::TopicName;

use super::definition::{Resolved, Root};
use super::store::Draft;
use super::{Format, Index, SubjectError, Subjects, Version, if_possible};

impl Index {
    /// Returns the record name and the versions of each subject `TOPIC-RECORD`.
    pub(crate) fn record_subjects(&self, topic: &TopicName) -> impl Iterator<Item = (&str, &[Version])> {
        let prefix = format!("{}-", topic.partitioned_topic().local_name());
        let following = self.subjects.iter_from(prefix.clone());
        following
            .map_while(move |(name, subject)| Some((name.strip_prefix(prefix.as_str())?, &subject.versions[..])))
            .filter(|(name, _)| is_record_name(name))
    }

    /// Returns the ids of a subject, and of each subject `RECORD` that has one of them.
    pub(crate) fn ids_with_record_names(&self, subject: &str) -> BTreeSet<i32> {
        let Some(own) = self.subjects.get(subject) else { return BTreeSet::new() };
        let own: BTreeSet<_> = own.versions.iter().map(|version| version.id).collect();
        let users =
            |id: i32| self.record_users.iter_from((id, String::new())).take_while(move |((used, _), ())| *used == id);
        let named: BTreeSet<_> = own.iter().copied().flat_map(users).map(|((_, name), ())| name).collect();
        let linked = named.into_iter().filter_map(|name| self.subjects.get(name)).flat_map(|subject| &subject.versions);
        linked.map(|version| version.id).chain(own).collect()
    }
}

impl Subjects {
    /// Gives a topic without a schema the versions of its subjects `TOPIC-RECORD`, in the order of their registration.
    /// Returns whether there were any.
    pub(super) async fn copy_record_subjects(
        &self,
        topic: &TopicName,
        index: &Arc<Index>,
    ) -> Result<bool, SubjectError> {
        let mut wanted = BTreeSet::new();
        for (name, versions) in index.record_subjects(topic) {
            wanted.extend(versions.iter().filter(|one| !one.is_deleted).map(|one| (one.id, name.to_owned())));
        }
        if wanted.is_empty() || self.schemas.version(&topic.schema_id(), None).await?.is_some() {
            return Ok(false);
        }
        let (draft, mut has_copied) = (Draft::new(&topic.namespace(), index), false);
        for (id, name) in wanted {
            let (schema, root) = (self.resolved(&draft, id).await?, Root::Preferably(name.clone()));
            // A subject such as `orders-common` may have nothing to do with the topic `orders`.
            if self.compute(move || defines(&schema, &name)).await? == Some(true) {
                has_copied |= if_possible(self.copy(&draft, topic, id, root).await)?.flatten().is_some();
            }
        }
        Ok(has_copied)
    }
}

pub(super) fn is_record_name(name: &str) -> bool {
    !name.contains(['-', '/']) && !["key", "value"].contains(&name)
}

/// Whether serializers give the records of a schema this name.
fn defines(schema: &Resolved, name: &str) -> Option<bool> {
    let json = || serde_json::from_str::<serde_json::Value>(&schema.definition.text).ok();
    Some(match schema.definition.format {
        Format::Avro => json()?["name"].as_str()?.rsplit('.').next() == name.rsplit('.').next(),
        Format::Json => json()?["title"] == name,
        Format::Protobuf => schema.protobuf().ok()?.message_named(name).is_some(),
    })
}
