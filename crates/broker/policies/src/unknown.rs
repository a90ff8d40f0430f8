//! Preserves the members of JSON objects that their Rust types have no field for, so that writing an object back loses
//! nothing.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// Returns `changed` as JSON, with the members of its `stored` form that the type does not know.
pub fn with_unknown_members<T: Serialize + DeserializeOwned>(changed: &T, stored: &Value) -> Value {
    let (known, mut written) = (json!(T::deserialize(stored).ok()), json!(changed));
    if let (Value::Object(stored), Value::Object(known), Value::Object(written)) = (stored, &known, &mut written) {
        Unknown::between(stored, known).fill(written);
    }
    written
}

/// The members of an object, at any depth, that its type does not read and write.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Unknown(BTreeMap<String, Member>);

/// What is preserved of one member (a key and its value) of a JSON object.
#[derive(Clone, Debug, PartialEq)]
enum Member {
    /// The type has no such member, or omits it because its value means "not set".
    Whole(Value),
    /// The member is known, but contains unknown members.
    Inside(Unknown),
}

impl Unknown {
    /// Returns what is in `stored` but not in `known`, which is the same object after a round trip through its type.
    pub(crate) fn between(stored: &Map<String, Value>, known: &Map<String, Value>) -> Self {
        let mut unknown = BTreeMap::new();
        for (name, value) in stored.iter().filter(|(_, value)| !value.is_null()) {
            let member = match (value, known.get(name)) {
                (_, None) => Member::Whole(value.clone()),
                (Value::Object(stored), Some(Value::Object(known))) => Member::Inside(Self::between(stored, known)),
                (_, Some(_)) => continue,
            };
            if member != Member::Inside(Self::default()) {
                unknown.insert(name.clone(), member);
            }
        }
        Self(unknown)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the preserved members to `known`. Values that the type wrote take precedence, and nothing is restored into
    /// an object that was removed.
    pub(crate) fn fill(&self, known: &mut Map<String, Value>) {
        for (name, member) in &self.0 {
            match (member, known.get_mut(name)) {
                (Member::Whole(value), None) => drop(known.insert(name.clone(), value.clone())),
                (Member::Inside(unknown), Some(Value::Object(known))) => unknown.fill(known),
                (Member::Whole(_), Some(_)) | (Member::Inside(_), _) => {}
            }
        }
    }
}

/// Implements `Serialize` and `Deserialize` for a type with a field `unknown: Unknown`, by wrapping the code derived
/// with `#[serde(remote = "Self")]`.
macro_rules! keep_unknown_members {
    ($type:ty) => {
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let stored = serde_json::Map::deserialize(from)?;
                let stored = serde_json::Value::Object(stored);
                let mut read = <$type>::deserialize(&stored).map_err(serde::de::Error::custom)?;
                let known =
                    <$type>::serialize(&read, serde_json::value::Serializer).map_err(serde::de::Error::custom)?;
                if let (serde_json::Value::Object(stored), serde_json::Value::Object(known)) = (&stored, &known) {
                    read.unknown = $crate::unknown::Unknown::between(stored, known);
                }
                Ok(read)
            }
        }

        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                if self.unknown.is_empty() {
                    return <$type>::serialize(self, to);
                }
                let mut known =
                    <$type>::serialize(self, serde_json::value::Serializer).map_err(serde::ser::Error::custom)?;
                if let serde_json::Value::Object(known) = &mut known {
                    self.unknown.fill(known);
                }
                known.serialize(to)
            }
        }
    };
}

pub(crate) use keep_unknown_members;
