//! What a schema is, and which versions may follow each other.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Numbered as on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SchemaType {
    None = 0,
    String = 1,
    Json = 2,
    Protobuf = 3,
    Avro = 4,
    Boolean = 5,
    Int8 = 6,
    Int16 = 7,
    Int32 = 8,
    Int64 = 9,
    Float = 10,
    Double = 11,
    Date = 12,
    Time = 13,
    Timestamp = 14,
    KeyValue = 15,
    Instant = 16,
    LocalDate = 17,
    LocalTime = 18,
    LocalDateTime = 19,
    ProtobufNative = 20,
}

/// Every type a topic can have, with its name in REST, ordered by number.
const TYPES: [(SchemaType, &str); 21] = [
    (SchemaType::None, "NONE"),
    (SchemaType::String, "STRING"),
    (SchemaType::Json, "JSON"),
    (SchemaType::Protobuf, "PROTOBUF"),
    (SchemaType::Avro, "AVRO"),
    (SchemaType::Boolean, "BOOLEAN"),
    (SchemaType::Int8, "INT8"),
    (SchemaType::Int16, "INT16"),
    (SchemaType::Int32, "INT32"),
    (SchemaType::Int64, "INT64"),
    (SchemaType::Float, "FLOAT"),
    (SchemaType::Double, "DOUBLE"),
    (SchemaType::Date, "DATE"),
    (SchemaType::Time, "TIME"),
    (SchemaType::Timestamp, "TIMESTAMP"),
    (SchemaType::KeyValue, "KEY_VALUE"),
    (SchemaType::Instant, "INSTANT"),
    (SchemaType::LocalDate, "LOCAL_DATE"),
    (SchemaType::LocalTime, "LOCAL_TIME"),
    (SchemaType::LocalDateTime, "LOCAL_DATE_TIME"),
    (SchemaType::ProtobufNative, "PROTOBUF_NATIVE"),
];

impl SchemaType {
    /// `None`: no type a topic can have (clients of AUTO_CONSUME send 21).
    pub fn from_wire(number: i32) -> Option<Self> {
        TYPES.get(usize::try_from(number).ok()?).map(|(kind, _)| *kind)
    }

    pub fn wire(self) -> i32 {
        self as i32
    }

    /// As in REST. `BYTES` is what a topic without a type holds.
    pub fn from_name(name: &str) -> Option<Self> {
        if name == "BYTES" {
            return Some(SchemaType::None);
        }
        TYPES.iter().find(|(_, known)| *known == name).map(|(kind, _)| *kind)
    }

    pub fn name(self) -> &'static str {
        TYPES[self as usize].1
    }
}

/// A definition, as a client gave it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    pub kind: SchemaType,
    /// Text of an Avro schema for AVRO, JSON and PROTOBUF; empty for most other types.
    pub data: Bytes,
    pub properties: BTreeMap<String, String>,
}

impl Schema {
    /// The data of the two schemas of a KEY_VALUE schema: `length key length value`, big-endian; a length of -1 stands for
    /// none. `None`: it is not of that form.
    pub fn key_and_value(&self) -> Option<(Bytes, Bytes)> {
        let mut rest = self.data.clone();
        let mut take = || {
            let size = i32::from_be_bytes(rest.get(..4)?.try_into().ok()?);
            let end = 4 + usize::try_from(size).unwrap_or(0);
            if rest.len() < end {
                return None;
            }
            let part = rest.slice(4..end);
            rest = rest.slice(end..);
            Some(part)
        };
        Some((take()?, take()?))
    }

    /// The data of a KEY_VALUE schema.
    pub fn join_key_and_value(key: &[u8], value: &[u8]) -> Bytes {
        let mut data = Vec::with_capacity(8 + key.len() + value.len());
        for part in [key, value] {
            // A schema that large does not get through any door.
            data.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
            data.extend(part);
        }
        data.into()
    }
}

/// One version of a topic's schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaVersion {
    /// Counted from 0.
    pub version: i64,
    /// When it was registered, in Unix milliseconds.
    pub registered_ms: i64,
    /// The schema was deleted with this version.
    pub deleted: bool,
    pub schema: Schema,
}

/// Where the versions of a schema are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaPlace {
    pub version: i64,
    pub ledger: i64,
    pub entry: i64,
}

/// `schemaCompatibilityStrategy`, with the original's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaCompatibility {
    AlwaysIncompatible,
    AlwaysCompatible,
    Backward,
    Forward,
    Full,
    BackwardTransitive,
    ForwardTransitive,
    FullTransitive,
}

const NAMES: [(SchemaCompatibility, &str); 8] = [
    (SchemaCompatibility::AlwaysIncompatible, "ALWAYS_INCOMPATIBLE"),
    (SchemaCompatibility::AlwaysCompatible, "ALWAYS_COMPATIBLE"),
    (SchemaCompatibility::Backward, "BACKWARD"),
    (SchemaCompatibility::Forward, "FORWARD"),
    (SchemaCompatibility::Full, "FULL"),
    (SchemaCompatibility::BackwardTransitive, "BACKWARD_TRANSITIVE"),
    (SchemaCompatibility::ForwardTransitive, "FORWARD_TRANSITIVE"),
    (SchemaCompatibility::FullTransitive, "FULL_TRANSITIVE"),
];

impl SchemaCompatibility {
    /// `None`: `UNDEFINED`, which leaves it to the next level, or no strategy at all.
    pub fn from_name(name: &str) -> Option<Self> {
        NAMES.iter().find(|(_, known)| *known == name).map(|(strategy, _)| *strategy)
    }

    pub fn name(self) -> &'static str {
        NAMES.iter().find(|(strategy, _)| *strategy == self).map_or("UNDEFINED", |(_, name)| name)
    }

    pub fn is_transitive(self) -> bool {
        use SchemaCompatibility::{BackwardTransitive, ForwardTransitive, FullTransitive};
        matches!(self, BackwardTransitive | ForwardTransitive | FullTransitive)
    }

    /// For a consumer, it matters that it can read; with the strategies that look at all versions, all of them count.
    pub fn of_consumer(self) -> Self {
        use SchemaCompatibility::{Backward, Forward, ForwardTransitive, Full};
        match self {
            Backward | Forward | ForwardTransitive | Full => Backward,
            other => other,
        }
    }
}
