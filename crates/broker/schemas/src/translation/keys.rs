//! Turns the keys of Confluent's serializers into text, which is what a key is to Pulsar's clients. No I/O.

use crate::avro::Avro;
use crate::json::Json;
use crate::protobuf::Protobuf;
use crate::subjects::Format;
use crate::subjects::definition::Resolved;

/// A larger key, and one with a larger schema, stays bytes. Parsed, each takes many times its size.
const MAX_BYTES: usize = 64 << 10;

/// A version of the subject `TOPIC-key`.
pub(crate) enum KeySchema {
    Avro(Json),
    Json,
    Protobuf(Protobuf),
}

impl KeySchema {
    pub(crate) fn new(schema: &Resolved) -> Option<Self> {
        match schema.definition.format {
            Format::Json => Some(Self::Json),
            _ if schema.bytes() > MAX_BYTES => None,
            Format::Avro => Json::parse(schema.avro().ok()?.as_bytes()).ok().map(Self::Avro),
            Format::Protobuf => schema.protobuf().ok().map(Self::Protobuf),
        }
    }

    /// Returns a function from a key's message indexes and bytes to its JSON, in which a lone string has no quotes.
    pub(crate) fn decoder(&self) -> impl Fn(&[usize], &[u8]) -> Option<String> {
        let avro = if let Self::Avro(tree) = self { Avro::parse(tree).ok() } else { None };
        move |indexes: &[usize], key: &[u8]| {
            let json = match self {
                _ if key.len() > MAX_BYTES => return None,
                Self::Avro(_) => avro.as_ref()?.confluent_to_json(key)?,
                Self::Json => {
                    serde_json::from_slice::<serde::de::IgnoredAny>(key).ok()?;
                    str::from_utf8(key).ok()?.to_owned()
                }
                Self::Protobuf(file) => file.to_json(indexes, key)?,
            };
            if json.starts_with('"') { serde_json::from_str(&json).ok() } else { Some(json) }
        }
    }
}
