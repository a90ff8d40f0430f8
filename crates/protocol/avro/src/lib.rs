//! Converts between JSON values and Avro's binary encoding, with `apache-avro` as the codec. No I/O.
//!
//! Schemas and bytes come from strangers. This crate adds the bounds that the library lacks, and presents logical types
//! as the types below them. It must not know what the values mean.
//!
//! Read [`Schema`] first. The tests are below, and the fuzz target is `policy_formats` of the `policies` crate.
//!
//! **Invariant:** memory is allocated only for values whose bytes are present (`bounds`).
//!
//! **Invariant:** the same value always gives the same bytes (`definition`).

mod bounds;
mod decoding;
mod definition;
mod encoding;
pub mod numbers;

use std::fmt;
use std::sync::Arc;

use serde_json::Value;

use self::decoding::Nulls;
use self::definition::Definition;
use self::encoding::{Dialect, Encoder};

/// Maximum nesting depth of types and values.
const MAX_DEPTH: usize = 32;

/// An invalid schema, or bytes or a value that do not match a schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AvroError(String);

/// A parsed Avro schema. The bytes contain only what the schema names, so they can be decoded only with the schema that
/// they were written with.
///
/// In the JSON values, a union is the plain value of its branch, and bytes are a string with one character per byte.
/// Floats and doubles are those of [`numbers`].
#[derive(Clone)]
pub struct Schema(Arc<Definition>);

/// A schema for converting values from Avro's JSON encoding, in which a union value names its branch and a record has
/// all its fields. No branch has to be tried, so the work is proportional to the text even with an untrusted schema.
pub struct AvroJson(Definition);

impl Schema {
    /// Parses a schema from its JSON text.
    ///
    /// # Errors
    /// The text is not a valid schema, or is nested too deeply.
    pub fn parse(text: &[u8]) -> Result<Self, AvroError> {
        Definition::parse(text).map(Arc::new).map(Self)
    }

    /// Decodes one value. A record becomes an object without its null fields.
    ///
    /// # Errors
    /// The bytes are truncated, continue after the value, or contain something that the schema does not allow.
    pub fn decode(&self, bytes: &[u8]) -> Result<Value, AvroError> {
        decoding::decode(&self.0, bytes, Nulls::Omit)
    }

    /// Like [`decode`](Self::decode), but a record keeps its null fields.
    ///
    /// # Errors
    /// As [`decode`](Self::decode).
    pub fn decode_with_nulls(&self, bytes: &[u8]) -> Result<Value, AvroError> {
        decoding::decode(&self.0, bytes, Nulls::Keep)
    }

    /// Encodes one value. Object members for which the schema has no field are omitted, and missing ones are null.
    ///
    /// # Errors
    /// The value does not match the schema.
    pub fn encode(&self, value: &Value) -> Result<Vec<u8>, AvroError> {
        Encoder::encode(&self.0, value, Dialect::Plain)
    }
}

impl fmt::Debug for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schema").finish_non_exhaustive()
    }
}

impl AvroJson {
    /// Parses a schema from its JSON text.
    ///
    /// # Errors
    /// As [`Schema::parse`].
    pub fn parse(schema: &[u8]) -> Result<Self, AvroError> {
        Definition::parse(schema).map(Self)
    }

    /// Converts a JSON-encoded value to binary.
    ///
    /// # Errors
    /// The text is not valid JSON, or the value does not match the schema.
    pub fn encode(&self, text: &str) -> Result<Vec<u8>, AvroError> {
        let value =
            serde_json::from_str(text).map_err(|error| AvroError(format!("the value is not valid JSON: {error}")))?;
        Encoder::encode(&self.0, &value, Dialect::AvroJson)
    }
}

fn invalid<T>(what: impl Into<String>) -> Result<T, AvroError> {
    Err(AvroError(what.into()))
}

impl AvroError {
    fn of_library(error: apache_avro::Error) -> Self {
        Self(error.to_string())
    }

    fn in_field(self, name: &str) -> Self {
        Self(format!("{name}: {self}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{AvroJson, Schema};

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn parse(schema: &Value) -> Schema {
        Schema::parse(schema.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn values_have_the_bytes_of_the_specification() {
        let map = json!({"type": "map", "values": "int"});
        let list =
            json!({"type": "record", "name": "a.Outer$.Lïst", "fields": [{"name": "ü", "type": ["null", "Lïst"]}]});
        for (schema, value, expected) in [
            (json!("long"), json!(-65), "8101"),
            (json!("float"), json!(1.5), "0000c03f"),
            (json!("string"), json!("foo"), "06666f6f"),
            (json!("bytes"), json!("\u{ff}"), "02ff"),
            (json!({"type": "array", "items": "long"}), json!([3, 27]), "04063600"),
            (json!({"type": "enum", "name": "E", "symbols": ["A", "B"]}), json!("B"), "02"),
            (json!({"type": "fixed", "name": "F", "size": 2}), json!("ab"), "6162"),
            (map.clone(), json!({}), "00"),
            (map.clone(), json!({"a": 1, "b": 2, "c": 3, "d": 4}), "0802610202620402630602640800"),
            (json!([{"type": "array", "items": "int"}, map]), json!({"a": 1}), "020202610200"),
            (list, json!({"ü": {"ü": {}}}), "020200"),
            // Logical types, and defaults that do not fit, change nothing.
            (json!({"type": "bytes", "logicalType": "decimal", "precision": 4}), json!("\u{1}"), "0201"),
            (json!({"type": "string", "logicalType": "uuid"}), json!("x"), "0278"),
            (
                json!({"type": "error", "name": "R", "fields": [{"name": "a", "type": "int", "default": "x"}]}),
                json!({"a": 1}),
                "02",
            ),
        ] {
            let parsed = parse(&schema);
            let bytes = parsed.encode(&value).unwrap();
            assert_eq!(hex(&bytes), expected, "{schema}");
            assert_eq!(parsed.decode(&bytes).unwrap(), value, "{schema}");
        }
    }

    #[test]
    fn numbers_are_stored_exactly() {
        let double = |number: f64| hex(&number.to_le_bytes());
        let float = |number: f32| hex(&number.to_le_bytes());
        for (schema, text, expected) in [
            (json!("double"), "38.448624110701644", double(38.448_624_110_701_644)),
            (json!("double"), "-0.0", double(-0.0)),
            (json!("double"), r#""NaN""#, double(f64::NAN)),
            (json!("float"), "0.1", float(0.1)),
            (json!("float"), "7.038531e-26", float(7.038_531e-26)),
            (json!("float"), "3.4028235e38", float(f32::MAX)),
            (json!("float"), r#""-Infinity""#, float(f32::NEG_INFINITY)),
            // A union takes the first branch that holds the value.
            (json!(["float", "double"]), "0.1", format!("00{}", float(0.1))),
            (json!(["float", "double"]), "38.448624110701644", format!("02{}", double(38.448_624_110_701_644))),
            (json!(["float", "int"]), "16777217", "0282808010".to_owned()),
            (json!(["double", "long"]), "9007199254740993", "028280808080808020".to_owned()),
            (json!(["double", "string"]), r#""NaN""#, "02064e614e".to_owned()),
            (json!(["null", "double"]), r#""Infinity""#, format!("02{}", double(f64::INFINITY))),
        ] {
            let value: Value = text.parse().unwrap();
            let bytes = parse(&schema).encode(&value).unwrap();
            assert_eq!(hex(&bytes), expected, "{schema} {text}");
            assert_eq!(parse(&schema).decode(&bytes).unwrap(), value, "{schema} {text}");
        }
        for value in [json!(1e39), json!("1.5"), json!("nan")] {
            parse(&json!("float")).encode(&value).unwrap_err();
        }
    }

    #[test]
    fn blocks_with_sizes_and_null_fields_are_read() {
        let array = parse(&json!({"type": "array", "items": "int"}));
        assert_eq!(array.decode(&[3, 4, 2, 4, 2, 6, 0]).unwrap(), json!([1, 2, 3]));
        let record = parse(&json!({"type": "record", "name": "R", "fields": [{"name": "a", "type": "null"}]}));
        assert_eq!((record.decode(&[]), record.decode_with_nulls(&[])), (Ok(json!({})), Ok(json!({"a": null}))));
    }

    #[test]
    fn the_json_encoding_names_branches() {
        let map = json!({"type": "map", "values": "n.F"});
        let schema = json!(["null", {"type": "fixed", "name": "F", "namespace": "n", "size": 1}, map]);
        let schema = AvroJson::parse(schema.to_string().as_bytes()).unwrap();
        for (text, expected) in [
            ("null", Some("00")),
            (r#"{"n.F":"a"}"#, Some("0261")),
            (r#"{"map":{"k":"a"}}"#, Some("0402026b6100")),
            (r#""a""#, None),
            (r#"{"int":1}"#, None),
        ] {
            assert_eq!(schema.encode(text).ok().map(|bytes| hex(&bytes)).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_schemas_are_refused() {
        let field = json!({"name": "a", "type": "int"});
        for schema in [
            json!("nothing"),
            json!({"type": "record", "name": "R", "fields": [field, field]}),
            json!({"type": "fixed", "name": "#map0", "size": 1}),
            json!({"type": "fixed", "name": "x".repeat(2000), "size": 1}),
            json!({"type": "enum", "name": "E", "symbols": (0..2000).map(|n| format!("s{n}")).collect::<Vec<_>>()}),
        ] {
            Schema::parse(schema.to_string().as_bytes()).unwrap_err();
        }
    }
}
