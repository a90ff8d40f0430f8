//! The stored form of an index. No I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Format;

/// The versions of the format. In the first, a namespace's node has its whole index.
pub(crate) const WHOLE: u32 = 1;
pub(crate) const PAGED: u32 = 2;

/// The number that removes a setting.
pub(super) const UNSET: i32 = -1;

/// Entries of an index, which replace those with the same keys. An empty value or [`UNSET`] removes an entry.
///
/// A namespace's node and its pages have this message. Only the node has the version and the fields about pages.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Changes {
    #[prost(uint32, tag = "1")]
    pub(crate) format_version: u32,
    /// The highest id that was ever given out or imported, except for derived ones.
    #[prost(int32, tag = "2")]
    pub(crate) last_id: i32,
    #[prost(btree_map = "int32, message", tag = "3")]
    pub(crate) schemas: BTreeMap<i32, StoredSchema>,
    #[prost(btree_map = "string, message", tag = "4")]
    pub(crate) subjects: BTreeMap<String, Subject>,
    /// The names of compatibility strategies by subject. The empty name stands for the namespace.
    #[prost(btree_map = "string, string", tag = "5")]
    pub(crate) levels: BTreeMap<String, String>,
    /// Keyed like `levels`.
    #[prost(btree_map = "string, int32", tag = "6")]
    pub(crate) modes: BTreeMap<String, i32>,
    /// 1 if schemas are normalized, and otherwise 0. Keyed like `levels`.
    #[prost(btree_map = "string, int32", tag = "7")]
    pub(crate) normalizing: BTreeMap<String, i32>,
    /// This and the next are a [`tenancy::pages::Chain`].
    #[prost(fixed64, tag = "8")]
    pub(crate) page: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) spare_bytes: u64,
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

impl Changes {
    /// Adds later changes.
    pub(super) fn extend(&mut self, later: Changes) {
        self.last_id = self.last_id.max(later.last_id);
        self.schemas.extend(later.schemas);
        self.subjects.extend(later.subjects);
        self.levels.extend(later.levels);
        self.modes.extend(later.modes);
        self.normalizing.extend(later.normalizing);
    }
}
