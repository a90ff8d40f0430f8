//! The subjects and ids of one namespace, and the rules for changing them. No I/O.
//!
//! **Invariant:** every version names a schema, every reference names a version, and `last_id` never falls.

use std::collections::BTreeSet;

use broker_types::SchemaCompatibility;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::SubjectError;
use super::changes::{Changes, Mode, Reference, StoredSchema, Subject, UNSET, Version};
use super::record_names::is_record_name;
use super::shared_map::SharedMap;

/// What an entry counts for besides its name and its value.
const ENTRY_BYTES: usize = 16;

/// Derived ids are the upper half of the positive numbers, and do not move the counter of the others.
const FIRST_DERIVED_ID: i32 = 1 << 30;

/// All that a namespace's registry has, except for the texts of the schemas. See [`Changes`] for the stored fields.
///
/// Only [`Self::apply`] changes the maps. Nothing but a listing looks at all their entries.
#[derive(Clone, Default)]
pub struct Index {
    pub(crate) last_id: i32,
    pub(crate) schemas: SharedMap<i32, StoredSchema>,
    /// Each has at least one version, which may be soft-deleted.
    pub(crate) subjects: SharedMap<String, Subject>,
    levels: SharedMap<String, String>,
    modes: SharedMap<String, i32>,
    normalizing: SharedMap<String, i32>,
    /// Each GUID with its ids.
    guids: SharedMap<(Vec<u8>, i32), ()>,
    /// Each id with the subjects that have it, and with those of them that are named like records.
    users: SharedMap<(i32, String), ()>,
    pub(super) record_users: SharedMap<(i32, String), ()>,
    /// Each subject with the ids that refer to it.
    referring: SharedMap<(String, i32), ()>,
    pub(super) live_versions: usize,
    /// About its stored size.
    pub(super) bytes: usize,
    /// What has changed since it was read.
    pub(super) unsaved: Changes,
}

/// Which versions a request sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visible {
    Live,
    All,
    Deleted,
}

/// How far a deletion goes. A permanent one must follow a soft one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    Soft,
    Permanent,
}

/// The numbers that an imported schema keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    pub id: Option<i32>,
    pub version: Option<i32>,
}

/// How a new schema gets its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Numbering {
    /// From 1 on, as in Confluent's registry.
    Sequential,
    /// From its content, so that clusters which cannot reach each other give one id to one schema.
    Derived,
}

impl Visible {
    fn shows(self, version: &Version) -> bool {
        self == Visible::All || version.is_deleted == (self == Visible::Deleted)
    }
}

impl Index {
    /// Returns the versions of all subjects with a prefix, ordered by subject and number.
    pub fn all_versions(&self, prefix: String, visible: Visible) -> impl Iterator<Item = (&str, Version)> {
        let subjects = self.subjects.iter_from(prefix.clone()).take_while(move |(name, _)| name.starts_with(&prefix));
        let all = subjects.flat_map(|(name, one)| one.versions.iter().map(move |version| (&**name, *version)));
        all.filter(move |(_, version)| visible.shows(version))
    }

    /// Returns the versions that have an id, ordered by subject and number.
    pub fn uses(&self, id: i32) -> Box<dyn Iterator<Item = (&str, Version)> + Send + '_> {
        let names = self.users.iter_from((id, String::new())).take_while(move |((used, _), ())| *used == id);
        Box::new(names.flat_map(move |((_, name), ())| {
            let versions = self.subjects.get(name).into_iter().flat_map(|subject| &subject.versions);
            versions.filter(move |version| version.id == id).map(move |version| (&**name, *version))
        }))
    }

    /// Returns at least one version, oldest first.
    pub fn versions(&self, subject: &str, visible: Visible) -> Result<Vec<Version>, SubjectError> {
        let all = self.subjects.get(subject).into_iter().flat_map(|subject| &subject.versions);
        let shown: Vec<_> = all.copied().filter(|version| visible.shows(version)).collect();
        if shown.is_empty() { Err(SubjectError::NoSubject(subject.to_owned())) } else { Ok(shown) }
    }

    /// Returns the version with this number, or for -1 the latest.
    pub fn version(&self, subject: &str, number: i32, visible: Visible) -> Result<Version, SubjectError> {
        let found = self.versions(subject, visible)?.into_iter().rfind(|one| number == -1 || one.number == number);
        found.ok_or(SubjectError::NoVersion(number))
    }

    pub fn guid(&self, id: i32) -> Option<&[u8]> {
        self.schemas.get(&id).map(|schema| &schema.guid[..])
    }

    pub fn id_of(&self, guid: &[u8]) -> Option<i32> {
        let ((found, id), ()) = self.guids.iter_from((guid.to_vec(), i32::MIN)).next()?;
        (found == guid).then_some(*id)
    }

    /// Returns the ids of the schemas that refer to a version.
    pub fn referrers(&self, subject: &str, number: i32) -> BTreeSet<i32> {
        let found = self.references_to(subject, Visible::Live).filter(|(.., to)| to.version == number);
        found.map(|(_, from, _)| from.id).collect()
    }

    /// Returns the level that is set on a subject, or for the empty name on the namespace.
    pub fn own_level(&self, subject: &str) -> Option<SchemaCompatibility> {
        SchemaCompatibility::from_name(self.levels.get(subject)?)
    }

    pub fn level(&self, subject: &str) -> SchemaCompatibility {
        self.own_level(subject).or(self.own_level("")).unwrap_or(SchemaCompatibility::Backward)
    }

    pub fn set_level(&mut self, subject: &str, level: Option<SchemaCompatibility>) -> Result<(), SubjectError> {
        self.check_writable(subject)?;
        if level != self.own_level(subject) {
            let levels = [(subject.to_owned(), level.map_or("", SchemaCompatibility::name).to_owned())].into();
            self.change(Changes { levels, ..Changes::default() });
        }
        Ok(())
    }

    /// Like [`Self::own_level`].
    pub fn own_normalizing(&self, subject: &str) -> Option<bool> {
        self.normalizing.get(subject).map(|stored| *stored == 1)
    }

    /// Returns whether the schemas of all requests are normalized, if that is set.
    pub fn normalizing(&self, subject: &str) -> Option<bool> {
        self.own_normalizing(subject).or(self.own_normalizing(""))
    }

    pub fn set_normalizing(&mut self, subject: &str, is_on: Option<bool>) -> Result<(), SubjectError> {
        self.check_writable(subject)?;
        if is_on != self.own_normalizing(subject) {
            let normalizing = [(subject.to_owned(), is_on.map_or(UNSET, i32::from))].into();
            self.change(Changes { normalizing, ..Changes::default() });
        }
        Ok(())
    }

    /// Like [`Self::own_level`].
    pub fn own_mode(&self, subject: &str) -> Option<Mode> {
        Mode::try_from(*self.modes.get(subject)?).ok()
    }

    pub fn mode(&self, subject: &str) -> Mode {
        self.own_mode(subject).or(self.own_mode("")).unwrap_or(Mode::ReadWrite)
    }

    pub fn set_mode(&mut self, subject: &str, mode: Option<Mode>, force: bool) -> Result<(), SubjectError> {
        let is_in_use = subject.is_empty() && self.live_versions > 0 || self.versions(subject, Visible::Live).is_ok();
        if mode == Some(Mode::Import) && self.mode(subject) != Mode::Import && is_in_use && !force {
            return Err(SubjectError::NotPermitted("there are schemas already: add `?force=true` to import".into()));
        }
        if mode != self.own_mode(subject) {
            let modes = [(subject.to_owned(), mode.map_or(UNSET, i32::from))].into();
            self.change(Changes { modes, ..Changes::default() });
        }
        Ok(())
    }

    /// Deletes one version or all, and returns their numbers.
    pub fn delete(&mut self, subject: &str, number: Option<i32>, removal: Removal) -> Result<Vec<i32>, SubjectError> {
        self.check_writable(subject)?;
        let remaining = if removal == Removal::Soft { Visible::Live } else { Visible::All };
        let mut doomed = match number {
            Some(-1) => vec![self.version(subject, -1, remaining)?],
            Some(number) => vec![self.version(subject, number, Visible::All)?],
            None => self.versions(subject, Visible::All)?,
        };
        match (removal, doomed.iter().all(|version| version.is_deleted)) {
            (Removal::Soft, true) => return Err(SubjectError::SoftDeleted(number)),
            (Removal::Permanent, false) => return Err(SubjectError::NotSoftDeleted(number)),
            _ => doomed.retain(|version| remaining.shows(version)),
        }
        let numbers: Vec<_> = doomed.iter().map(|version| version.number).collect();
        let is_doomed = |name: &str, number: i32| name == subject && numbers.binary_search(&number).is_ok();
        let referrer = self
            .references_to(subject, remaining)
            .find(|(name, from, to)| is_doomed(&to.subject, to.version) && !is_doomed(name, from.number));
        if let Some((name, from, _)) = referrer {
            return Err(SubjectError::Referenced { subject: name.to_owned(), version: from.number });
        }
        self.change_subject(subject, |Subject { versions, .. }| {
            versions.iter_mut().for_each(|version| version.is_deleted |= is_doomed(subject, version.number));
            versions.retain(|version| removal == Removal::Soft || !is_doomed(subject, version.number));
        });
        if self.versions(subject, Visible::Live).is_err() {
            self.set_level(subject, None)?;
            self.set_normalizing(subject, None)?;
            self.set_mode(subject, None, false)?;
        }
        let unused = doomed.iter().filter(|version| self.uses(version.id).next().is_none());
        let schemas = unused.map(|version| (version.id, StoredSchema::default())).collect();
        self.change(Changes { schemas, ..Changes::default() });
        Ok(numbers)
    }

    pub(crate) fn find(&self, subject: &str, guid: &[u8], visible: Visible) -> Result<Version, SubjectError> {
        let found = self.versions(subject, visible)?.into_iter().rfind(|version| self.guid(version.id) == Some(guid));
        found.ok_or(SubjectError::NoSchema)
    }

    /// Makes a schema a version of a subject, unless it is one. The caller checks its compatibility.
    pub(crate) fn add(
        &mut self,
        subject: &str,
        schema: StoredSchema,
        wanted: Imported,
        numbering: Numbering,
    ) -> Result<Version, SubjectError> {
        let versions = self.versions(subject, Visible::All).unwrap_or_default();
        let is_wanted = |one: &&Version| {
            (!one.is_deleted && self.guid(one.id) == Some(&schema.guid))
                && wanted.id.is_none_or(|id| id == one.id)
                && wanted.version.is_none_or(|number| number == one.number)
        };
        if let Some(known) = versions.iter().rfind(is_wanted) {
            return Ok(*known);
        }
        self.check_writable(subject)?;
        let refuse = |why: String| Err(SubjectError::NotPermitted(why));
        let next = versions.last().map_or(0, |last| last.number).checked_add(1);
        match (self.mode(subject) == Mode::Import, wanted.id) {
            (true, None) => {
                return refuse(format!("subject `{subject}` is in the mode IMPORT, so a schema needs an id"));
            }
            (false, _) if wanted.id.is_some() || wanted.version.is_some_and(|number| Some(number) != next) => {
                return refuse(format!("to choose an id or a version, set the mode of subject `{subject}` to IMPORT"));
            }
            _ => {}
        }
        let id = wanted.id.or_else(|| self.id_for(&schema, numbering));
        let Some((id, number)) = id.zip(wanted.version.or(next)) else {
            return refuse("the highest id or version is taken".into());
        };
        if self.guid(id).is_some_and(|other| other != schema.guid) {
            return refuse(format!("the id {id} belongs to another schema"));
        }
        let place = versions.binary_search_by_key(&number, |version| version.number);
        if place.is_ok_and(|at| versions[at].id != id) {
            return refuse(format!("version {number} of subject `{subject}` is another schema"));
        }
        if self.guid(id).is_none() {
            let is_derived = wanted.id.is_none() && numbering == Numbering::Derived;
            let last_id = if is_derived { 0 } else { id };
            self.change(Changes { last_id, schemas: [(id, schema)].into(), ..Changes::default() });
        }
        let version = Version { number, id, is_deleted: false };
        self.change_subject(subject, |Subject { versions, .. }| match place {
            Ok(at) => versions[at] = version,
            Err(at) => versions.insert(at, version),
        });
        Ok(version)
    }

    /// Adds a version of another cluster, unless the subject has its id. The caller checks that the id is free or names
    /// this schema.
    pub(super) fn add_replica(
        &mut self,
        subject: &str,
        schema: StoredSchema,
        version: Version,
        links: &[u64],
        level: Option<SchemaCompatibility>,
    ) -> Result<(), SubjectError> {
        let (id, versions) = (version.id, self.versions(subject, Visible::All).unwrap_or_default());
        if versions.iter().any(|known| known.id == id) {
            return Ok(());
        }
        let (at, number) = match versions.binary_search_by_key(&version.number, |known| known.number) {
            Ok(_) => (versions.len(), versions.last().and_then(|last| last.number.checked_add(1))),
            Err(at) => (at, Some(version.number)),
        };
        let number = number.ok_or_else(|| SubjectError::NotPermitted("the highest version is taken".into()))?;
        if self.guid(id).is_none() {
            let last_id = if id < FIRST_DERIVED_ID { id } else { 0 };
            self.change(Changes { last_id, schemas: [(id, schema)].into(), ..Changes::default() });
        }
        let has_level = self.own_level(subject).or(self.own_level("")).is_some();
        if let Some(level) = level.filter(|_| versions.is_empty() && !version.is_deleted && !has_level) {
            let levels = [(subject.to_owned(), level.name().to_owned())].into();
            self.change(Changes { levels, ..Changes::default() });
        }
        self.change_subject(subject, |subject| {
            subject.versions.insert(at, Version { number, ..version });
            links.iter().for_each(|key| _ = subject.links.entry(*key).or_insert(id));
        });
        Ok(())
    }

    /// Returns the version of a subject that has an id, and a live one if there is one.
    pub(super) fn version_with(&self, subject: &str, id: i32) -> Option<Version> {
        let versions = self.subjects.get(subject)?.versions.iter().filter(|version| version.id == id);
        versions.min_by_key(|version| version.is_deleted).copied()
    }

    pub(super) fn id_at(&self, reference: &Reference) -> Option<i32> {
        Some(self.version(&reference.subject, reference.version, Visible::All).ok()?.id)
    }

    pub(super) fn links_to(&self, subject: &str, id: i32) -> Vec<u64> {
        let links = self.subjects.get(subject).into_iter().flat_map(|subject| &subject.links);
        links.filter(|(_, linked)| **linked == id).map(|(key, _)| *key).collect()
    }

    /// Returns a hash that means one schema in all clusters. The GUID does not, because it has only the numbers of the
    /// versions that the schema refers to. Derived ids come from this hash, so it must never change.
    pub(super) fn fingerprint(&self, schema: &StoredSchema) -> u64 {
        let mut hash = Sha256::new().chain_update(&schema.guid);
        let mut references = Vec::from_iter(&schema.references);
        references.sort_by_key(|reference| &reference.name);
        for reference in references {
            hash.update(self.id_at(reference).unwrap_or(0).to_be_bytes());
        }
        u64::from_be_bytes(*hash.finalize().first_chunk().expect("the hash has 32 bytes"))
    }

    /// Returns the id that a schema has or is to get, or `None` if the highest one is taken.
    fn id_for(&self, schema: &StoredSchema, numbering: Numbering) -> Option<i32> {
        let fits = |id: &i32| self.guid(*id).is_none_or(|guid| guid == schema.guid);
        if numbering == Numbering::Sequential {
            return self.id_of(&schema.guid).or_else(|| (self.last_id.checked_add(1)?..=i32::MAX).find(fits));
        }
        // An id that has only deleted versions is not used again, because it may be another schema's in another cluster.
        let known = self.guids.iter_from((schema.guid.clone(), i32::MIN));
        let mut known = known.take_while(|((guid, _), ())| *guid == schema.guid).map(|((_, id), ())| *id);
        let first = FIRST_DERIVED_ID + (self.fingerprint(schema) % FIRST_DERIVED_ID as u64) as i32;
        known
            .find(|id| self.uses(*id).any(|(_, version)| !version.is_deleted))
            .or_else(|| (first..=i32::MAX).chain(FIRST_DERIVED_ID..first).find(fits))
    }

    /// Notes the id that a schema of the subject's topic has.
    pub(crate) fn link(&mut self, subject: &str, key: u64, id: i32) {
        self.change_subject(subject, |subject| _ = subject.links.insert(key, id));
    }

    /// Takes in changes that are stored already.
    pub(crate) fn apply(&mut self, changes: Changes) {
        self.last_id = self.last_id.max(changes.last_id);
        for (id, schema) in changes.schemas {
            let schema = Some(schema).filter(|schema| !schema.guid.is_empty());
            for (one, presence) in [(self.schemas.get(&id), None), (schema.as_ref(), Some(()))] {
                let Some(one) = one else { continue };
                self.guids.set((one.guid.clone(), id), presence);
                one.references.iter().for_each(|to| self.referring.set((to.subject.clone(), id), presence));
            }
            put(&mut self.schemas, id, schema, &mut self.bytes);
        }
        for (name, subject) in changes.subjects {
            let before = self.subjects.get(&name).map_or(&[][..], |before| &before.versions);
            let [old, new] = [before, &subject.versions].map(|all| BTreeSet::from_iter(all.iter().map(|one| one.id)));
            for id in old.symmetric_difference(&new) {
                self.users.set((*id, name.clone()), new.contains(id).then_some(()));
                if is_record_name(&name) {
                    self.record_users.set((*id, name.clone()), new.contains(id).then_some(()));
                }
            }
            let live = |all: &[Version]| all.iter().filter(|version| !version.is_deleted).count();
            self.live_versions = self.live_versions + live(&subject.versions) - live(before);
            put(&mut self.subjects, name, (!new.is_empty()).then_some(subject), &mut self.bytes);
        }
        for (name, level) in changes.levels {
            put(&mut self.levels, name, (!level.is_empty()).then_some(level), &mut self.bytes);
        }
        for (map, changed) in [(&mut self.modes, changes.modes), (&mut self.normalizing, changes.normalizing)] {
            changed
                .into_iter()
                .for_each(|(name, value)| put(map, name, (value != UNSET).then_some(value), &mut self.bytes));
        }
    }

    /// Encodes the whole index in at least one part. Only a part with a single entry exceeds `max_bytes`.
    pub(super) fn encode(&self, max_bytes: usize) -> Vec<Vec<u8>> {
        let none = Changes::default;
        let entries = (self.schemas.iter().map(|one| Changes { schemas: [one.clone()].into(), ..none() }))
            .chain(self.subjects.iter().map(|one| Changes { subjects: [one.clone()].into(), ..none() }))
            .chain(self.levels.iter().map(|one| Changes { levels: [one.clone()].into(), ..none() }))
            .chain(self.modes.iter().map(|one| Changes { modes: [one.clone()].into(), ..none() }))
            .chain(self.normalizing.iter().map(|one| Changes { normalizing: [one.clone()].into(), ..none() }));
        let mut parts = vec![Changes { last_id: self.last_id, ..none() }.encode_to_vec()];
        // Protobuf messages that follow each other are read as one.
        for entry in entries.map(|entry| entry.encode_to_vec()) {
            match parts.last_mut().filter(|part| part.len() + entry.len() <= max_bytes) {
                Some(part) => part.extend(entry),
                None => parts.push(entry),
            }
        }
        parts
    }

    fn change(&mut self, changes: Changes) {
        self.unsaved.extend(changes.clone());
        self.apply(changes);
    }

    fn change_subject(&mut self, name: &str, change: impl FnOnce(&mut Subject)) {
        let mut subject = self.subjects.get(name).cloned().unwrap_or_default();
        change(&mut subject);
        if self.subjects.get(name) != Some(&subject) {
            self.change(Changes { subjects: [(name.to_owned(), subject)].into(), ..Changes::default() });
        }
    }

    /// Returns each reference to a subject, with the subject and the version that have it.
    fn references_to<'a>(
        &'a self,
        subject: &'a str,
        visible: Visible,
    ) -> impl Iterator<Item = (&'a str, Version, &'a Reference)> {
        let ids =
            self.referring.iter_from((subject.to_owned(), i32::MIN)).take_while(move |((to, _), ())| to == subject);
        let versions = ids.flat_map(|((_, id), ())| self.uses(*id)).filter(move |(_, from)| visible.shows(from));
        versions.flat_map(move |(name, from)| {
            let references = self.schemas.get(&from.id).into_iter().flat_map(|one| &one.references);
            references.filter(move |to| to.subject == subject).map(move |to| (name, from, to))
        })
    }

    fn check_writable(&self, subject: &str) -> Result<(), SubjectError> {
        match self.mode(subject) {
            Mode::ReadOnly => Err(SubjectError::NotPermitted("the mode is READONLY: set it to READWRITE first".into())),
            Mode::ReadWrite | Mode::Import => Ok(()),
        }
    }
}

/// Sets an entry, and updates the size of its index.
fn put<K: Ord + prost::Message, V: prost::Message>(
    map: &mut SharedMap<K, V>,
    key: K,
    value: Option<V>,
    bytes: &mut usize,
) {
    let size = |value: Option<&V>| value.map_or(0, |value| ENTRY_BYTES + key.encoded_len() + value.encoded_len());
    *bytes = *bytes + size(value.as_ref()) - size(map.get(&key));
    map.set(key, value);
}
