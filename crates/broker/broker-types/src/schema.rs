//! Schema types, definitions, versions and compatibility strategies.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The type of a schema, numbered as in the binary protocol.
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
    /// The definitions are in a registry outside the cluster.
    External = 22,
}

/// Every schema type a topic can have, with its name in the REST API, ordered by number.
const TYPES: [(SchemaType, &str); 22] = [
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
    (SchemaType::External, "EXTERNAL"),
];

impl SchemaType {
    /// Converts a protocol number. Returns `None` for a type that no topic can have (AUTO_CONSUME clients send 21).
    pub fn from_wire(number: i32) -> Option<Self> {
        TYPES.iter().map(|(kind, _)| *kind).find(|kind| kind.wire() == number)
    }

    /// Converts the number in a schema's ledger.
    pub fn from_stored(number: i32) -> Option<Self> {
        TYPES.iter().map(|(kind, _)| *kind).find(|kind| kind.stored() == number)
    }

    /// The type's number in a schema's ledger. These count from 1 and leave no gap for AUTO_CONSUME.
    pub fn stored(self) -> i32 {
        if self == Self::External { self.wire() } else { self.wire() + 1 }
    }

    /// The type's number in the binary protocol.
    pub fn wire(self) -> i32 {
        self as i32
    }

    /// Parses a name from the REST API. `BYTES` means no schema.
    pub fn from_name(name: &str) -> Option<Self> {
        if name == "BYTES" {
            return Some(SchemaType::None);
        }
        TYPES.iter().find(|(_, known)| *known == name).map(|(kind, _)| *kind)
    }

    /// The type's name in the REST API.
    pub fn name(self) -> &'static str {
        TYPES[self.stored() as usize - 1].1
    }
}

/// A schema definition as a client supplied it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    pub kind: SchemaType,
    /// Text of an Avro schema for AVRO, JSON and PROTOBUF; empty for most other types.
    pub data: Bytes,
    pub properties: BTreeMap<String, String>,
}

impl From<Schema> for pulsar_proto::proto::Schema {
    fn from(schema: Schema) -> Self {
        let properties = schema.properties.into_iter().map(|(key, value)| pulsar_proto::proto::KeyValue { key, value });
        Self {
            name: String::new(),
            schema_data: schema.data,
            r#type: schema.kind.wire(),
            properties: properties.collect(),
        }
    }
}

impl Schema {
    /// Splits a KEY_VALUE schema into the data of its two schemas. The layout is `length key length value` with
    /// big-endian lengths, where -1 means absent. Returns `None` if the data does not have that layout.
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

    /// Builds the data of a KEY_VALUE schema; the inverse of [`Self::key_and_value`].
    pub fn join_key_and_value(key: &[u8], value: &[u8]) -> Bytes {
        let mut data = Vec::with_capacity(8 + key.len() + value.len());
        for part in [key, value] {
            // No listener accepts a schema large enough to overflow this.
            data.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
            data.extend(part);
        }
        data.into()
    }
}

/// One version of a topic's schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaVersion {
    /// The version number, counted from 0.
    pub version: i64,
    /// When it was registered, in Unix milliseconds.
    pub registered_ms: i64,
    /// The schema was deleted with this version.
    pub deleted: bool,
    pub schema: Schema,
}

/// The ledger entry in which a schema version is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaLocation {
    pub version: i64,
    pub ledger: i64,
    pub entry: i64,
}

/// Pulsar's schema compatibility strategies (`schemaCompatibilityStrategy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaCompatibility {
    AlwaysIncompatible,
    AlwaysCompatible,
    /// The new schema can read data written with the previous version.
    Backward,
    /// The previous version can read data written with the new schema.
    Forward,
    /// Both backward and forward compatible.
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
    /// Parses a strategy name. Returns `None` for an unknown name and for `UNDEFINED`, which defers to the next policy
    /// level.
    pub fn from_name(name: &str) -> Option<Self> {
        NAMES.iter().find(|(_, known)| *known == name).map(|(strategy, _)| *strategy)
    }

    /// The strategy's name in policies and settings.
    pub fn name(self) -> &'static str {
        NAMES.iter().find(|(strategy, _)| *strategy == self).map_or("UNDEFINED", |(_, name)| name)
    }

    /// Whether a new schema is checked against all earlier versions, not only the latest.
    pub fn is_transitive(self) -> bool {
        use SchemaCompatibility::{BackwardTransitive, ForwardTransitive, FullTransitive};
        matches!(self, BackwardTransitive | ForwardTransitive | FullTransitive)
    }

    /// The strategy for checking a consumer's schema. A consumer only needs to be able to read, so `Forward`,
    /// `ForwardTransitive` and `Full` become `Backward`; the other strategies are unchanged.
    pub fn for_consumer(self) -> Self {
        use SchemaCompatibility::{Backward, Forward, ForwardTransitive, Full};
        match self {
            Backward | Forward | ForwardTransitive | Full => Backward,
            other => other,
        }
    }
}
