//! Converts values from Avro's JSON encoding to its binary encoding.
//!
//! In the JSON encoding a union value names its branch and a record has all its fields, so no branch has to be tried.
//! The work is proportional to the length of the text, even with an untrusted schema.

use std::collections::HashSet;

use serde_json::Value;

use super::{AvroError, Kind, Named, Schema, invalid, write_bytes, write_long};

/// Maximum number of union branches and enum symbols, which are searched linearly.
const MAX_CHOICES: usize = 1024;

/// A schema for converting values from Avro's JSON encoding.
pub struct AvroJson(Schema);

impl AvroJson {
    /// Parses a schema from its JSON text.
    ///
    /// # Errors
    /// The text is not a valid schema, or encoding with it would be too expensive.
    pub fn parse(schema: &[u8]) -> Result<Self, AvroError> {
        let schema = Schema::parse(schema)?;
        for named in &schema.named {
            let mut seen = HashSet::new();
            match named {
                Named::Enum(symbols) if symbols.len() > MAX_CHOICES => return invalid("an enum has too many symbols"),
                // With duplicate field names, one value would be written twice at each nesting level.
                Named::Record(fields) if !fields.iter().all(|field| seen.insert(&field.name)) => {
                    return invalid("a record has a field twice");
                }
                Named::Enum(_) | Named::Record(_) | Named::Fixed(_) => {}
            }
        }
        Ok(Self(schema))
    }

    /// Converts a JSON-encoded value to binary.
    ///
    /// # Errors
    /// The text is not valid JSON, or the value does not match the schema.
    pub fn encode(&self, text: &str) -> Result<Vec<u8>, AvroError> {
        let value =
            serde_json::from_str(text).map_err(|error| AvroError(format!("the value is not valid JSON: {error}")))?;
        let mut bytes = Vec::new();
        self.write(&self.0.root, &value, &mut bytes)?;
        Ok(bytes)
    }

    fn write(&self, kind: &Kind, value: &Value, to: &mut Vec<u8>) -> Result<(), AvroError> {
        match (kind, value) {
            (Kind::Union(kinds), _) if kinds.len() > MAX_CHOICES => return invalid("a union has too many branches"),
            (Kind::Union(kinds), _) => {
                let only = value.as_object().filter(|members| members.len() == 1).and_then(|one| one.iter().next());
                let (name, value) = match only {
                    Some((name, value)) => (name.as_str(), value),
                    None if value.is_null() => ("null", value),
                    None => return invalid(r#"the value of a union names its type, as {"int":1} does"#),
                };
                let named = self.0.names.get(name);
                let Some(branch) = kinds.iter().position(|kind| has_name(kind, name, named)) else {
                    return invalid(format!("the union has no type `{name}`"));
                };
                write_long(branch as i64, to);
                self.write(&kinds[branch], value, to)?;
            }
            (Kind::Array(kind), Value::Array(items)) if !items.is_empty() => {
                write_long(items.len() as i64, to);
                items.iter().try_for_each(|item| self.write(kind, item, to))?;
                to.push(0);
            }
            (Kind::Map(kind), Value::Object(members)) if !members.is_empty() => {
                write_long(members.len() as i64, to);
                for (name, value) in members {
                    write_bytes(name.as_bytes(), to);
                    self.write(kind, value, to)?;
                }
                to.push(0);
            }
            (Kind::Named(index), _) => match (&self.0.named[*index], value) {
                (Named::Record(fields), Value::Object(members)) => {
                    for field in fields {
                        let Some(value) = members.get(&field.name) else {
                            return invalid(format!("`{}` is missing", field.name));
                        };
                        self.write(&field.kind, value, to)
                            .map_err(|error| AvroError(format!("{}: {error}", field.name)))?;
                    }
                }
                (named, _) => self.0.write_named(named, value, to)?,
            },
            // Values without nested values are the same in both encodings.
            _ => self.0.write(kind, value, to)?,
        }
        Ok(())
    }
}

/// Returns whether a union branch has this name. `named` is the index of the named type with that name, if there is
/// one.
fn has_name(kind: &Kind, name: &str, named: Option<&usize>) -> bool {
    match kind {
        Kind::Named(index) => named == Some(index),
        Kind::Union(_) => false,
        Kind::Null => name == "null",
        Kind::Boolean => name == "boolean",
        Kind::Int => name == "int",
        Kind::Long => name == "long",
        Kind::Float => name == "float",
        Kind::Double => name == "double",
        Kind::Bytes => name == "bytes",
        Kind::String => name == "string",
        Kind::Array(_) => name == "array",
        Kind::Map(_) => name == "map",
    }
}
