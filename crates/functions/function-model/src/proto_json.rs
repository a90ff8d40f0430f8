//! The parts of protobuf's JSON mapping that serde does not do by itself.

use std::fmt::Display;
use std::str::FromStr;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A 64-bit integer is written as a string, and read from a string or a number.
pub(crate) mod long {
    use super::*;

    pub(crate) fn serialize<T: Display, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T: FromStr, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        let text = match Value::deserialize(from)? {
            Value::String(text) => text,
            other => other.to_string(),
        };
        text.parse().map_err(|_| D::Error::custom(format_args!("expected a 64-bit integer, found `{text}`")))
    }
}

/// An enumeration is written by name, and read by name or number. A number without a name is kept.
pub(crate) struct Named<E>(E);

impl<E: Serialize + DeserializeOwned + TryFrom<i32> + Into<i32>> Named<E> {
    pub(crate) fn serialize<S: Serializer>(number: &i32, to: S) -> Result<S::Ok, S::Error> {
        match E::try_from(*number) {
            Ok(known) => known.serialize(to),
            Err(_) => to.serialize_i32(*number),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i32, D::Error> {
        match Value::deserialize(from)? {
            name @ Value::String(_) => E::deserialize(name).map(E::into).map_err(D::Error::custom),
            number => i32::deserialize(number).map_err(D::Error::custom),
        }
    }
}
