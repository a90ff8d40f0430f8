//! A deserializer that converts a scalar to the type that its reader asks for.
//!
//! A value that cannot be converted is passed to `serde_json` as it is, which words the error.

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Map, Value};

use crate::document::{Document, items_of};

pub(crate) struct Lenient(pub(crate) Document);

/// From this magnitude on, a double no longer stands for a single integer.
const FIRST_INEXACT: f64 = 9_007_199_254_740_992.0;

impl Lenient {
    fn integer(self) -> Value {
        let converted = match &self.0.value {
            Value::Number(number) if number.is_f64() => {
                number.as_f64().filter(|number| number.abs() < FIRST_INEXACT).map(|number| Value::from(number as i64))
            }
            Value::String(text) => match text.trim() {
                "" => Some(Value::from(0)),
                text => text.parse::<i64>().map(Value::from).or_else(|_| text.parse::<u64>().map(Value::from)).ok(),
            },
            _ => None,
        };
        converted.unwrap_or(self.0.value)
    }

    fn float(self) -> Value {
        let converted = self.0.value.as_str().and_then(|text| match text.trim() {
            "" => Some(0.0),
            text => text.parse::<f64>().ok().filter(|number| number.is_finite()),
        });
        converted.map_or(self.0.value, Value::from)
    }

    fn boolean(self) -> Value {
        let converted = match &self.0.value {
            Value::Number(number) if !number.is_f64() => Some(number.as_u64() != Some(0)),
            Value::String(text) => match text.trim() {
                text if text.eq_ignore_ascii_case("true") => Some(true),
                text if text.is_empty() || text.eq_ignore_ascii_case("false") => Some(false),
                _ => None,
            },
            _ => None,
        };
        converted.map_or(self.0.value, Value::Bool)
    }

    fn string(self) -> Value {
        match self.0.value {
            Value::Number(_) if self.0.written.is_string() => self.0.written,
            scalar @ (Value::Number(_) | Value::Bool(_)) => Value::String(scalar.to_string()),
            other => other,
        }
    }
}

/// The members that are not null. Names are lenient too, so that a map can have numbers as keys.
fn members<'de>(
    object: Map<String, Value>,
    mut written: Value,
) -> MapDeserializer<'de, impl Iterator<Item = (Lenient, Lenient)>, Error> {
    let present = object.into_iter().filter(|(_, value)| !value.is_null());
    MapDeserializer::new(present.map(move |(name, value)| {
        let written = written.get_mut(&name).map(Value::take).unwrap_or_default();
        (Lenient(Value::String(name).into()), Lenient(Document { value, written }))
    }))
}

/// Defines methods that apply `$convert` and then call the same method of [`Value`].
macro_rules! converting {
    ($convert:ident: $($method:ident)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$convert().$method(visitor)
        }
    )+};
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    converting!(integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128);
    converting!(integer: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128);
    converting!(float: deserialize_f32 deserialize_f64);
    converting!(boolean: deserialize_bool);
    converting!(string: deserialize_char deserialize_str deserialize_string);
    forward_to_deserialize_any!(bytes byte_buf unit unit_struct identifier);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.value.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0.value {
            Value::Array(items) => {
                SeqDeserializer::<_, Error>::new(items_of(items, self.0.written).map(Lenient)).deserialize_any(visitor)
            }
            other => other.deserialize_seq(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0.value {
            Value::Object(object) => members(object, self.0.written).deserialize_any(visitor),
            other => other.deserialize_map(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0.value {
            Value::Object(object) if object.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(members(object, self.0.written)))
            }
            other => other.deserialize_enum(name, variants, visitor),
        }
    }
}

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
