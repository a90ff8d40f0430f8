//! The registry as Confluent's clients know it: in each namespace, subjects whose versions name schemas by id.
//!
//! `index` has the rules, `changes` their stored form, and `store` and `indexes` make them durable. `topics` keeps the
//! subject `T-value` and the schema of the topic `T` in step. `replicas` takes versions to other clusters.

pub(crate) mod changes;
pub(crate) mod definition;
mod index;
pub(crate) mod indexes;
mod record_names;
mod replicas;
mod shared_map;
mod store;
#[cfg(test)]
mod tests;
mod topics;

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, SchemaCompatibility};
use metadata::MetadataStore;
use pulsar_proto::NamespaceName;
use tenancy::Tenancy;
use tokio::sync::Semaphore;

use self::changes::StoredSchema;
pub use self::changes::{Mode, Reference, Version};
use self::definition::Resolved;
pub use self::definition::{Definition, Format, Style};
use self::index::Numbering;
pub use self::index::{Imported, Index, Removal, Visible};
pub use self::indexes::SUBJECT_PAGES;
use self::indexes::{Indexes, Turns};
pub use self::replicas::{Offer, Replica};
use self::store::Draft;
pub use self::topics::topic_of;
pub(crate) use self::topics::{if_possible, subject_of};
use crate::limits::{MAX_IMPORTS, MAX_RESOLVED_BYTES, Problem, Work};
use crate::{SchemaRegistry, SchemaRules, rules};

/// The rules for a version that its subject has already accepted.
const UNCHECKED: SchemaRules =
    SchemaRules { compatibility: SchemaCompatibility::AlwaysCompatible, auto_update: true, legacy_json: true };

/// The subjects of all namespaces.
pub struct Subjects {
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) schemas: Arc<SchemaRegistry>,
    indexes: Arc<Indexes>,
    tenancy: Arc<Tenancy>,
    /// The name of this broker's cluster.
    cluster: String,
    /// The writers of one broker take turns, so that only brokers race.
    writers: Turns,
    /// Limits the schemas and batches that are unpacked at the same time.
    computing: Arc<Semaphore>,
}

/// A request to find or add a version of a subject.
pub struct Registration {
    pub subject: String,
    pub definition: Definition,
    pub imported: Imported,
    /// The settings of the subject may ask for normalization too.
    pub style: Style,
}

/// The form in which a Protobuf schema is returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rendering {
    Text,
    /// A `FileDescriptorProto` in Base64.
    Serialized,
}

/// Why a request about subjects failed. Only after `Broker` may a retry succeed, or a change have taken effect.
#[derive(Debug, thiserror::Error)]
pub enum SubjectError {
    #[error("Subject '{0}' not found.")]
    NoSubject(String),
    #[error("Version {0} not found.")]
    NoVersion(i32),
    #[error("Schema not found")]
    NoSchema,
    /// The value is the version, or `None` for the whole subject.
    #[error("it is already soft-deleted: add `?permanent=true` to delete it permanently")]
    SoftDeleted(Option<i32>),
    #[error("it must be soft-deleted before it is deleted permanently")]
    NotSoftDeleted(Option<i32>),
    #[error("version {version} of subject `{subject}` refers to it: delete that first")]
    Referenced { subject: String, version: i32 },
    #[error("Schema being registered is incompatible with an earlier schema: {0}")]
    Incompatible(String),
    #[error("Invalid schema: {0:.1000}")]
    Invalid(String),
    #[error("{0}")]
    TooLarge(String),
    #[error("{0}")]
    NotPermitted(String),
    #[error(transparent)]
    Broker(#[from] BrokerError),
}

impl From<Problem> for SubjectError {
    fn from(problem: Problem) -> Self {
        match problem {
            Problem::Invalid(why) => SubjectError::Invalid(why),
            Problem::TooLarge(why) => SubjectError::TooLarge(format!("the schema exceeds a limit: {why}")),
        }
    }
}

impl Subjects {
    pub fn new(
        store: Arc<dyn MetadataStore>,
        schemas: Arc<SchemaRegistry>,
        tenancy: Arc<Tenancy>,
        cluster: String,
    ) -> Self {
        let (indexes, writers) = (Indexes::new(store.clone()), Turns::default());
        Self { store, schemas, indexes, tenancy, cluster, writers, computing: Arc::new(Semaphore::new(2)) }
    }

    /// Returns the index with every change that any broker has confirmed.
    pub async fn index(&self, namespace: &NamespaceName) -> Result<Arc<Index>, SubjectError> {
        Ok(self.read(namespace).await?.index)
    }

    /// Changes the index durably. `change` is called again if another broker was first.
    pub async fn update<T: Send>(
        &self,
        namespace: &NamespaceName,
        change: impl Fn(&mut Index) -> Result<T, SubjectError>,
    ) -> Result<T, SubjectError> {
        self.transact(namespace, move |mut draft| {
            let result = change(draft.index_mut());
            Box::pin(std::future::ready(result.map(|result| (draft, result))))
        })
        .await
    }

    /// Returns the schema that has an id in the namespace's `index`.
    pub async fn definition(
        &self,
        namespace: &NamespaceName,
        index: &Arc<Index>,
        id: i32,
        rendering: Rendering,
    ) -> Result<Definition, SubjectError> {
        let draft = Draft::new(namespace, index);
        let (schema, guid) = (self.resolved(&draft, id).await?, index.guid(id).unwrap_or_default().to_vec());
        self.compute(move || {
            let text = match (schema.definition.format, rendering) {
                (Format::Protobuf, Rendering::Serialized) => schema.protobuf()?.serialized(),
                // A client that sends the text back must get the same id.
                _ => match schema.in_style(Style::Canonical).filter(|(_, other)| guid == other) {
                    Some((canonical, _)) => canonical.definition.text,
                    None => schema.as_text()?,
                },
            };
            Ok(Definition { text, ..schema.definition })
        })
        .await?
    }

    /// Finds the version of a subject that has this definition.
    pub async fn look_up(
        &self,
        namespace: &NamespaceName,
        index: &Arc<Index>,
        request: &Registration,
        visible: Visible,
    ) -> Result<Version, SubjectError> {
        index.versions(&request.subject, visible)?;
        let (_, guid) = self.identify(&Draft::new(namespace, index), request, visible).await?;
        index.find(&request.subject, &guid, visible)
    }

    /// Checks a schema against one version of a subject, or against those that a registration is checked against.
    pub async fn check(
        &self,
        namespace: &NamespaceName,
        index: &Arc<Index>,
        subject: &str,
        definition: Definition,
        version: Option<Version>,
    ) -> Result<(), SubjectError> {
        let draft = Draft::new(namespace, index);
        let (schema, _) = self.validate(&draft, definition).await?;
        let versions =
            version.map_or_else(|| index.versions(subject, Visible::Live).unwrap_or_default(), |one| vec![one]);
        self.check_against(&draft, &schema, &versions, index.level(subject)).await
    }

    /// Returns the version that has the definition, adding it if necessary. On return it is durable, and the subject's
    /// topic has it too. `of_topic` is a strategy that it must satisfy there.
    pub async fn register(
        &self,
        namespace: &NamespaceName,
        request: &Registration,
        of_topic: SchemaCompatibility,
    ) -> Result<Version, SubjectError> {
        let (subject, topic) = (&request.subject, &topic_of(namespace, &request.subject));
        let change = move |mut draft: Draft| async move {
            if let Some(topic) = topic {
                self.adopt_all(&mut draft, topic).await?;
            }
            let earlier = draft.index.versions(subject, Visible::Live).unwrap_or_default();
            let (schema, version) = self.add(&mut draft, request).await?;
            let is_checked = !earlier.contains(&version) && request.imported.id.is_none();
            if is_checked {
                self.check_against(&draft, &schema, &earlier, draft.index.level(subject)).await?;
            }
            if let Some(topic) = topic.as_ref().filter(|_| !earlier.contains(&version)) {
                self.link(&mut draft, topic, schema, version.id, is_checked.then_some(of_topic)).await?;
            }
            Ok((draft, version))
        };
        let version = self.transact(namespace, |draft| Box::pin(change(draft))).await?;
        if let Some(topic) = topic {
            self.copy_to_topic(topic, &self.index(namespace).await?).await?;
        }
        Ok(version)
    }

    /// Runs work that may take many milliseconds on another thread.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let permit = self.computing.clone().acquire_owned().await;
        let done = runtime::blocking("schema conversion", move || {
            let _permit = permit;
            work()
        })
        .await;
        done.map_err(|_| BrokerError::new(BrokerErrorKind::ServiceNotReady, "the conversion of a schema was aborted"))
    }

    async fn add(&self, draft: &mut Draft, request: &Registration) -> Result<(Arc<Resolved>, Version), SubjectError> {
        let (schema, guid) = self.identify(draft, request, Visible::Live).await?;
        let Definition { format, text, references } = schema.definition.clone();
        let stored =
            StoredSchema { guid: guid.into(), text: runtime::random::value(), format: format as i32, references };
        draft.texts.insert(stored.text, text);
        let numbering = self.numbering(&draft.namespace).await?;
        Ok((schema, draft.index_mut().add(&request.subject, stored, request.imported, numbering)?))
    }

    /// The tenant decides, because a single topic may be replicated, and a namespace may be later.
    async fn numbering(&self, namespace: &NamespaceName) -> Result<Numbering, BrokerError> {
        let tenant = self.tenancy.cached_tenant(namespace.tenant()).await?;
        let is_other = |cluster: &String| *cluster != self.cluster && cluster != "global";
        let has_others = tenant.is_some_and(|tenant| tenant.allowed_clusters.iter().any(is_other));
        Ok(if has_others { Numbering::Derived } else { Numbering::Sequential })
    }

    async fn check_against(
        &self,
        draft: &Draft,
        schema: &Arc<Resolved>,
        versions: &[Version],
        level: SchemaCompatibility,
    ) -> Result<(), SubjectError> {
        if level == SchemaCompatibility::AlwaysCompatible {
            return Ok(());
        }
        let mut work = Work::for_check();
        for version in rules::checked_versions(versions, level) {
            let (schema, before) = (schema.clone(), self.resolved(draft, version.id).await?);
            let verdict = self.compute(move || schema.follows(&before, level, &mut work).map(|()| work)).await?;
            let explain = |why| format!("version {} under the level {}: {why}", version.number, level.name());
            work = verdict.map_err(explain).map_err(SubjectError::Incompatible)?;
        }
        Ok(())
    }

    /// Returns the form in which a schema is stored, and its GUID. That is Confluent's form, unless the schema is known
    /// as it is given, as those are that earlier releases have stored.
    async fn identify(
        &self,
        draft: &Draft,
        request: &Registration,
        visible: Visible,
    ) -> Result<(Arc<Resolved>, [u8; 16]), SubjectError> {
        let ((given, guid), index) = (self.validate(draft, request.definition.clone()).await?, &draft.index);
        let normalizes = request.imported.id.is_none()
            && (request.style == Style::Normalized || index.normalizing(&request.subject) == Some(true));
        let is_version = |guid: &[u8]| index.find(&request.subject, guid, visible).is_ok();
        if is_version(&guid) {
            return Ok((given, guid));
        }
        let in_style = |style| {
            let given = given.clone();
            self.compute(move || given.in_style(style).map(|(schema, guid)| (Arc::new(schema), guid)))
        };
        let canonical = in_style(Style::Canonical).await?.filter(|(_, other)| *other != guid);
        let normalized = if normalizes { in_style(Style::Normalized).await? } else { None };
        Ok(match (canonical, normalized) {
            (Some(canonical), _) if is_version(&canonical.1) => canonical,
            (_, Some(normalized)) => normalized,
            (Some(canonical), None) if index.id_of(&guid).is_none() => canonical,
            (_, None) => (given, guid),
        })
    }

    async fn validate(&self, draft: &Draft, definition: Definition) -> Result<(Arc<Resolved>, [u8; 16]), SubjectError> {
        let schema = self.resolve(draft, definition).await?;
        Ok(self.compute(move || schema.guid().map(|guid| (Arc::new(schema), guid))).await??)
    }

    async fn stored(&self, draft: &Draft, id: i32) -> Result<Definition, SubjectError> {
        let schema = draft.index.schemas.get(&id).ok_or(SubjectError::NoSchema)?;
        let text = self.text(draft, schema.text).await?;
        Ok(Definition { format: schema.format(), text, references: schema.references.clone() })
    }

    pub(crate) async fn resolved(&self, draft: &Draft, id: i32) -> Result<Resolved, SubjectError> {
        self.resolve(draft, self.stored(draft, id).await?).await
    }

    /// Loads all that a definition refers to, and replaces each version -1 by the number that it stands for.
    async fn resolve(&self, draft: &Draft, mut definition: Definition) -> Result<Resolved, SubjectError> {
        let mut order = Vec::new();
        collect_imports(&draft.index, &mut definition.references, &mut Vec::new(), &mut order)?;
        let (mut schema, mut order) = (Resolved { definition, imports: Vec::new() }, order.into_iter());
        while schema.bytes() <= MAX_RESOLVED_BYTES {
            let Some((name, text)) = order.next() else { return Ok(schema) };
            schema.imports.push((name, self.text(draft, text).await?));
        }
        Err(Problem::TooLarge(format!("with its references it has more than {MAX_RESOLVED_BYTES} bytes")).into())
    }
}

/// Appends the name and the text's name of each import to `order`, after those of its own imports.
fn collect_imports(
    index: &Index,
    references: &mut [Reference],
    seen: &mut Vec<String>,
    order: &mut Vec<(String, u64)>,
) -> Result<(), SubjectError> {
    for Reference { name, subject, version } in references {
        let found = index.version(subject, *version, if *version == -1 { Visible::Live } else { Visible::All });
        let found = found.map_err(|why| SubjectError::Invalid(format!("reference `{name}`: {why}")))?;
        *version = found.number;
        if seen.contains(name) {
            continue;
        }
        crate::limits::check_name_size(name.len())?;
        if seen.len() == MAX_IMPORTS {
            return Err(Problem::TooLarge(format!("it uses more than {MAX_IMPORTS} other schemas")).into());
        }
        seen.push(name.clone());
        let schema = index.schemas.get(&found.id).ok_or(SubjectError::NoSchema)?;
        collect_imports(index, &mut schema.references.clone(), seen, order)?;
        order.push((name.clone(), schema.text));
    }
    Ok(())
}
