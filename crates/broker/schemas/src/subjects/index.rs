//! The subjects and ids of one namespace, and the rules for changing them. No I/O. The messages are a stored format.
//!
//! **Invariant:** every version names a schema, every reference names a version, and `last_id` never falls.

use std::collections::{BTreeMap, BTreeSet};

use broker_types::SchemaCompatibility;
use serde::{Deserialize, Serialize};

use super::{Format, SubjectError};

pub(crate) const FORMAT_VERSION: u32 = 1;

/// All that a namespace's registry has, except for the texts of the schemas.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Index {
    #[prost(uint32, tag = "1")]
    pub(crate) format_version: u32,
    /// The highest id that was ever given out or imported.
    #[prost(int32, tag = "2")]
    pub(crate) last_id: i32,
    #[prost(btree_map = "int32, message", tag = "3")]
    pub(crate) schemas: BTreeMap<i32, StoredSchema>,
    /// Each has at least one version, which may be soft-deleted.
    #[prost(btree_map = "string, message", tag = "4")]
    pub(crate) subjects: BTreeMap<String, Subject>,
    /// The names of compatibility strategies by subject. The empty name stands for the namespace.
    #[prost(btree_map = "string, string", tag = "5")]
    levels: BTreeMap<String, String>,
    /// Keyed like `levels`.
    #[prost(btree_map = "string, int32", tag = "6")]
    modes: BTreeMap<String, i32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StoredSchema {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) guid: Vec<u8>,
    /// The random name of the text. No later schema has it, so deleting a text cannot race with a registration.
    #[prost(fixed64, tag = "2")]
    pub(crate) text: u64,
    #[prost(enumeration = "Format", tag = "3")]
    pub(crate) format: i32,
    #[prost(message, repeated, tag = "4")]
    pub(crate) references: Vec<Reference>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Subject {
    /// Ordered by number.
    #[prost(message, repeated, tag = "1")]
    pub(crate) versions: Vec<Version>,
    /// The ids of the schemas of the subject's topic, by their `link_key`.
    #[prost(btree_map = "fixed64, int32", tag = "2")]
    pub(crate) links: BTreeMap<u64, i32>,
}

/// One version of a subject.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Version {
    /// Counts from 1.
    #[prost(int32, tag = "1")]
    pub number: i32,
    #[prost(int32, tag = "2")]
    pub id: i32,
    /// The version is soft-deleted: it is not listed, but its id still resolves.
    #[prost(bool, tag = "3")]
    pub is_deleted: bool,
}

/// A version of another subject, and the type name, URL or file name under which a schema uses it.
#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
pub struct Reference {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub subject: String,
    /// In a request, -1 means the latest.
    #[prost(int32, tag = "3")]
    pub version: i32,
}

/// Which changes a subject accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, prost::Enumeration)]
#[serde(rename_all = "UPPERCASE")]
pub enum Mode {
    ReadWrite = 0,
    ReadOnly = 1,
    /// Registrations bring their own ids, and are not checked for compatibility.
    Import = 2,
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

impl Visible {
    fn shows(self, version: &Version) -> bool {
        self == Visible::All || version.is_deleted == (self == Visible::Deleted)
    }
}

impl Index {
    /// Returns the versions of all subjects, ordered by subject and number.
    pub fn all_versions(&self, visible: Visible) -> impl Iterator<Item = (&str, Version)> {
        let all =
            self.subjects.iter().flat_map(|(name, one)| one.versions.iter().map(move |version| (&**name, *version)));
        all.filter(move |(_, version)| visible.shows(version))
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
        self.schemas.iter().find(|(_, schema)| schema.guid == guid).map(|(id, _)| *id)
    }

    /// Returns the ids of the schemas that refer to a version.
    pub fn referrers(&self, subject: &str, number: i32) -> BTreeSet<i32> {
        let found = self.references(Visible::Live).filter(|(.., to)| to.subject == subject && to.version == number);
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
        self.levels.remove(subject);
        self.levels.extend(level.map(|level| (subject.to_owned(), level.name().to_owned())));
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
        let is_in_use = self.all_versions(Visible::Live).any(|(name, _)| subject.is_empty() || name == subject);
        if mode == Some(Mode::Import) && self.mode(subject) != Mode::Import && is_in_use && !force {
            return Err(SubjectError::NotPermitted("there are schemas already: add `?force=true` to import".into()));
        }
        self.modes.remove(subject);
        self.modes.extend(mode.map(|mode| (subject.to_owned(), mode as i32)));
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
            .references(remaining)
            .find(|(name, from, to)| is_doomed(&to.subject, to.version) && !is_doomed(name, from.number));
        if let Some((name, from, _)) = referrer {
            return Err(SubjectError::Referenced { subject: name.to_owned(), version: from.number });
        }
        let versions = &mut self.subjects.get_mut(subject).expect("it has versions").versions;
        versions.iter_mut().for_each(|version| version.is_deleted |= is_doomed(subject, version.number));
        versions.retain(|version| removal == Removal::Soft || !is_doomed(subject, version.number));
        if versions.iter().all(|version| version.is_deleted) {
            self.levels.remove(subject);
            self.modes.remove(subject);
        }
        self.subjects.retain(|_, subject| !subject.versions.is_empty());
        let used: BTreeSet<_> = self.all_versions(Visible::All).map(|(_, version)| version.id).collect();
        self.schemas.retain(|id, _| used.contains(id));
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
        let id = wanted.id.or_else(|| self.id_of(&schema.guid)).or(self.last_id.checked_add(1));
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
        self.last_id = self.last_id.max(id);
        self.schemas.entry(id).or_insert(schema);
        let version = Version { number, id, is_deleted: false };
        let versions = &mut self.subjects.entry(subject.to_owned()).or_default().versions;
        match place {
            Ok(at) => versions[at] = version,
            Err(at) => versions.insert(at, version),
        }
        Ok(version)
    }

    /// Returns each reference with the subject and the version that have it.
    fn references(&self, visible: Visible) -> impl Iterator<Item = (&str, Version, &Reference)> {
        self.all_versions(visible).flat_map(|(name, from)| {
            self.schemas.get(&from.id).into_iter().flat_map(|one| &one.references).map(move |to| (name, from, to))
        })
    }

    fn check_writable(&self, subject: &str) -> Result<(), SubjectError> {
        match self.mode(subject) {
            Mode::ReadOnly => Err(SubjectError::NotPermitted("the mode is READONLY: set it to READWRITE first".into())),
            Mode::ReadWrite | Mode::Import => Ok(()),
        }
    }
}
