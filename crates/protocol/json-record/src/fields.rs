//! The fields of a record that JSON has no type for.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use sha2::{Digest as _, Sha256};

/// Text, which the input may also give as a number or a boolean.
#[derive(Debug, Serialize)]
pub(crate) struct Scalar(pub(crate) String);

/// A JSON object that keeps the order and the repeated names of Kafka's headers.
#[derive(Debug, Default)]
pub(crate) struct Headers(pub(crate) Vec<(String, String)>);

impl Scalar {
    pub(crate) fn of_time(unix_ms: u64) -> Scalar {
        Scalar(if unix_ms <= iso_time::LAST_MS { iso_time::with_millis(unix_ms) } else { unix_ms.to_string() })
    }

    pub(crate) fn to_time(&self, field: &str) -> Result<u64, String> {
        let unix_ms = self.0.parse().ok().or_else(|| u64::try_from(iso_time::parse(&self.0)?).ok());
        unix_ms.ok_or_else(|| format!("`{field}` is neither Unix milliseconds nor a time such as 2030-06-28T16:53:08Z"))
    }
}

/// Returns 16 hexadecimal digits that tell one list of parts from another. Printed records have them, so they must stay.
pub(crate) fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finalize().iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn from_base64(field: &str, text: &str) -> Result<Bytes, String> {
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|error| format!("`{field}` is not Base64: {error}"))
}

pub(crate) fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        match raw.get() {
            text if text.starts_with('"') => serde_json::from_str(text).map(Scalar).map_err(D::Error::custom),
            text if text.starts_with(['{', '[', 'n']) => Err(D::Error::custom("expected a string or a number")),
            text => Ok(Scalar(text.to_owned())),
        }
    }
}

impl Headers {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Headers::default())
    }
}

impl<'de> Visitor<'de> for Headers {
    type Value = Headers;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("headers as an object of names and values")
    }

    /// `jq '{key, headers, value}'` writes `null` for a message without headers.
    fn visit_unit<E: serde::de::Error>(self) -> Result<Headers, E> {
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Headers, A::Error> {
        while let Some((name, Scalar(value))) = members.next_entry::<String, Scalar>()? {
            self.0.push((name, value));
        }
        Ok(self)
    }
}
