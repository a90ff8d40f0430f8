//! A parsed document that remembers how its numbers were written.

use serde::de::DeserializeOwned;
use serde_json::{Error, Value};

use crate::coercion::Lenient;

/// A parsed document, or a part of one. Where a string is expected, its `1.10` gives `"1.10"` and not `"1.1"`.
pub struct Document {
    pub value: Value,
    /// The same tree with each number as the string of its characters. It is null if all numbers are integers of up to
    /// 64 bits, which JSON can write in only one way.
    pub(crate) written: Value,
}

impl Document {
    /// Parses a document within the limits of [`from_slice`](crate::from_slice).
    pub fn parse(text: &[u8]) -> Result<Self, Error> {
        let value = crate::parse(text)?;
        let written = if has_float(&value) { serde_json::from_slice(&with_quoted_numbers(text))? } else { Value::Null };
        Ok(Self { value, written })
    }

    /// Converts the document to `T`. Its strings are moved, not copied.
    pub fn read<T: DeserializeOwned>(self) -> Result<T, Error> {
        T::deserialize(Lenient(self))
    }

    /// Removes a member that is an array, and returns its items other than null.
    pub fn take_items(&mut self, name: &str) -> Option<Vec<Self>> {
        let Value::Array(items) = self.value.as_object_mut()?.remove(name)? else { return None };
        Some(items_of(items, self.written.get_mut(name).map(Value::take).unwrap_or_default()).collect())
    }
}

impl From<Value> for Document {
    fn from(value: Value) -> Self {
        Self { value, written: Value::Null }
    }
}

/// Pairs the items other than null with their written form.
pub(crate) fn items_of(items: Vec<Value>, mut written: Value) -> impl Iterator<Item = Document> {
    let present = items.into_iter().enumerate().filter(|(_, value)| !value.is_null());
    present.map(move |(index, value)| Document {
        value,
        written: written.get_mut(index).map(Value::take).unwrap_or_default(),
    })
}

fn has_float(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_float),
        Value::Object(members) => members.values().any(has_float),
        scalar => scalar.is_f64(),
    }
}

/// Puts the numbers of valid JSON in quotes.
fn with_quoted_numbers(text: &[u8]) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied().peekable();
    let mut in_string = false;
    while let Some(byte) = bytes.next() {
        match (in_string, byte) {
            (false, b'-' | b'0'..=b'9') => {
                quoted.extend([b'"', byte]);
                quoted.extend(std::iter::from_fn(|| bytes.next_if(|next| b"0123456789.eE+-".contains(next))));
                quoted.push(b'"');
            }
            (true, b'\\') => quoted.extend([byte].into_iter().chain(bytes.next())),
            _ => {
                in_string ^= byte == b'"';
                quoted.push(byte);
            }
        }
    }
    quoted
}
