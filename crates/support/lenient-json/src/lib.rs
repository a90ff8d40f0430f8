//! Reads JSON as leniently as Pulsar's JSON library, Jackson, reads it, and in bounded memory.
//!
//! [`from_slice`], [`from_str`] and [`from_value`] replace the functions of `serde_json` for everything that a caller
//! sends. Stored data is read strictly. A [`Value`] has forgotten how its numbers were written, and a [`Document`] has not.
//!
//! | Expected | Also accepted |
//! |---|---|
//! | an integer | a number with a fraction, which is truncated; a string of digits; `""` as 0 |
//! | a floating-point number | a string that holds a number; `""` as 0 |
//! | a boolean | `"true"` and `"false"` in any letter case; an integer, of which only 0 is false; `""` as false |
//! | a string | a boolean; a number, as it is written |
//! | an object or an array | `null` members, which are treated as absent |
//!
//! Of two members with the same name the last counts. A [`Value`] is passed on unchanged, and so is whatever serde
//! buffers before it knows the type: the contents of `untagged` and internally tagged enums, and of `flatten` fields.

mod coercion;
mod document;
pub mod fuzz;
#[cfg(test)]
mod tests;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine as _, alphabet};
use serde::de::{DeserializeOwned, Deserializer, Error as _};
use serde_json::{Error, Value};

pub use self::document::Document;

/// The most names and values that a document may have, with an object counting as ten values.
///
/// The size of the text is no useful bound: `{"":0},` takes a hundred times as much memory once it is parsed. A
/// document at this limit takes about 50 MB, in addition to its strings.
pub const MAX_VALUES: usize = 500_000;

/// Each object allocates a B-tree node for eleven members.
const VALUES_PER_OBJECT: usize = 10;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Parses a document and converts it to `T`.
///
/// # Errors
/// The text is not JSON, exceeds [`MAX_VALUES`] or 127 levels of nesting, or does not have the shape of `T`.
pub fn from_slice<T: DeserializeOwned>(text: &[u8]) -> Result<T, Error> {
    Document::parse(text)?.read()
}

/// Like [`from_slice`], for a string.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    from_slice(text.as_bytes())
}

/// Converts a parsed document to `T`. Its strings are moved, not copied.
pub fn from_value<T: DeserializeOwned>(value: Value) -> Result<T, Error> {
    T::deserialize(deserializer(value))
}

/// Returns the deserializer that [`from_value`] uses.
pub fn deserializer<'de>(value: Value) -> impl Deserializer<'de, Error = Error> {
    coercion::Lenient(value.into())
}

/// Parses a document within the limits of [`from_slice`], without converting it.
pub fn parse(text: &[u8]) -> Result<Value, Error> {
    // A short text cannot exceed the limit, so it is read only once.
    if text.len() > MAX_VALUES / VALUES_PER_OBJECT && count_values(text) > MAX_VALUES {
        return Err(Error::custom(format_args!(
            "the document is too large: expected at most {MAX_VALUES} names and values, with an object counting as \
             {VALUES_PER_OBJECT}"
        )));
    }
    serde_json::from_slice(text)
}

/// Decodes Base64 as Java does: with the standard alphabet, with or without padding, and whatever the unused bits of
/// the last character are.
pub fn decode_base64(text: impl AsRef<[u8]>) -> Result<Vec<u8>, DecodeError> {
    BASE64.decode(text)
}

/// Counts what [`MAX_VALUES`] limits, by the punctuation that precedes each name and value. Allocates nothing.
pub fn count_values(text: &[u8]) -> usize {
    let (mut count, mut in_string, mut bytes) = (0, false, text.iter());
    while let Some(byte) = bytes.next() {
        match (in_string, byte) {
            (_, b'"') => in_string = !in_string,
            (true, b'\\') => _ = bytes.next(),
            (false, b'{') => count += VALUES_PER_OBJECT,
            (false, b'[' | b',' | b':') => count += 1,
            _ => {}
        }
    }
    count
}
