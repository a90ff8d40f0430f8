//! Converts JSON to the library's values.

use apache_avro::schema::{RecordSchema, Schema as Type, SchemaKind, UnionSchema};
use apache_avro::types::Value as Datum;
use serde_json::{Map, Number, Value};

use crate::definition::{Definition, map_values};
use crate::{AvroError, invalid, numbers};

/// How unions and records are written in JSON.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// A union takes the first branch that changes the value least, and a missing field is null.
    Plain,
    /// Avro's JSON encoding.
    AvroJson,
}

pub(crate) struct Encoder<'a> {
    definition: &'a Definition,
    dialect: Dialect,
}

impl Encoder<'_> {
    pub(crate) fn encode(definition: &Definition, value: &Value, dialect: Dialect) -> Result<Vec<u8>, AvroError> {
        let datum = Encoder { definition, dialect }.datum(definition.root(), value)?;
        definition.writer().write_value_to_vec(datum).map_err(AvroError::of_library)
    }

    fn datum(&self, kind: &Type, value: &Value) -> Result<Datum, AvroError> {
        let kind = self.definition.resolve(kind)?;
        if let (Some(values), Value::Object(members)) = (map_values(kind), value) {
            let entry = |(key, value): (&String, &Value)| {
                let value = self.datum(values, value)?;
                Ok(Datum::Record(vec![("key".to_owned(), Datum::String(key.clone())), ("value".to_owned(), value)]))
            };
            let entries = members.iter().map(entry).collect::<Result<_, _>>()?;
            return Ok(Datum::Record(vec![("entries".to_owned(), Datum::Array(entries))]));
        }
        Ok(match (kind, value) {
            (Type::Null, Value::Null) => Datum::Null,
            (Type::Boolean, Value::Bool(flag)) => Datum::Boolean(*flag),
            (Type::Int, Value::Number(number)) => match number.as_i64().and_then(|one| i32::try_from(one).ok()) {
                Some(number) => Datum::Int(number),
                None => return invalid(format!("{number} is not a 32-bit integer")),
            },
            (Type::Long, Value::Number(number)) => match number.as_i64() {
                Some(number) => Datum::Long(number),
                None => return invalid(format!("{number} is not a 64-bit integer")),
            },
            (Type::Float, _) if let Some(number) = numbers::to_float(value) => Datum::Float(number),
            (Type::Double, _) if let Some(number) = numbers::to_double(value) => Datum::Double(number),
            (Type::String, Value::String(text)) => Datum::String(text.clone()),
            (Type::Bytes, Value::String(text)) => Datum::Bytes(from_latin(text)?),
            (Type::Fixed(fixed), Value::String(text)) => match from_latin(text)? {
                bytes if bytes.len() == fixed.size => Datum::Fixed(fixed.size, bytes),
                bytes => return invalid(format!("{} bytes where there must be {}", bytes.len(), fixed.size)),
            },
            (Type::Enum(choices), Value::String(text)) => match choices.symbols.iter().position(|one| one == text) {
                Some(index) => Datum::Enum(index as u32, text.clone()),
                None => return invalid(format!("`{text}` is not one of {}", choices.symbols.join(", "))),
            },
            (Type::Array(array), Value::Array(items)) => {
                Datum::Array(items.iter().map(|item| self.datum(&array.items, item)).collect::<Result<_, _>>()?)
            }
            (Type::Record(record), Value::Object(members)) => self.record(record, members)?,
            (Type::Union(union), _) if self.dialect == Dialect::Plain => self.closest_branch(union, value)?,
            (Type::Union(union), _) => self.named_branch(union, value)?,
            _ => return invalid(format!("{value} is not of type {}", name_of(kind))),
        })
    }

    fn record(&self, record: &RecordSchema, members: &Map<String, Value>) -> Result<Datum, AvroError> {
        let mut fields = Vec::new();
        for field in &record.fields {
            let value = match (members.get(&field.name), self.dialect) {
                (Some(value), _) => value,
                (None, Dialect::Plain) => &Value::Null,
                (None, Dialect::AvroJson) => return invalid(format!("`{}` is missing", field.name)),
            };
            let value = self.datum(&field.schema, value).map_err(|error| error.in_field(&field.name))?;
            fields.push((field.name.clone(), value));
        }
        Ok(Datum::Record(fields))
    }

    fn closest_branch(&self, union: &UnionSchema, value: &Value) -> Result<Datum, AvroError> {
        let mut failure = invalid("a union without types");
        let mut closest = None;
        for (kind, branch) in union.variants().iter().zip(0..) {
            // Most unions are optional values, whose error would be formatted for nothing.
            if matches!(kind, Type::Null) && !value.is_null() && union.variants().len() > 1 {
                continue;
            }
            match self.datum(kind, value) {
                Ok(datum) if holds(&datum, value) => return Ok(Datum::Union(branch, Box::new(datum))),
                Ok(Datum::Float(_)) if closest.is_some() => {}
                Ok(datum) => closest = Some(Datum::Union(branch, Box::new(datum))),
                Err(error) => failure = Err(error),
            }
        }
        closest.map_or(failure, Ok)
    }

    fn named_branch(&self, union: &UnionSchema, value: &Value) -> Result<Datum, AvroError> {
        let only = value.as_object().filter(|members| members.len() == 1).and_then(|one| one.iter().next());
        let (name, value) = match only {
            Some((name, value)) => (name.as_str(), value),
            None if value.is_null() => ("null", value),
            None => return invalid(r#"the value of a union names its type, as {"int":1} does"#),
        };
        match union.variants().iter().zip(0..).find(|(kind, _)| name_of(kind) == name) {
            Some((kind, branch)) => Ok(Datum::Union(branch, Box::new(self.datum(kind, value)?))),
            None => invalid(format!("the union has no type `{name}`")),
        }
    }
}

/// Returns whether a datum is exactly the value from which it was made. A string is better kept as one.
fn holds(datum: &Datum, value: &Value) -> bool {
    let is_exact = |stored: f64| match value.as_number().and_then(Number::as_i128) {
        Some(integer) => stored as i128 == integer,
        None => value.as_f64() == Some(stored),
    };
    match datum {
        Datum::Float(number) => is_exact(f64::from(*number)) || value.is_f64() && numbers::of_float(*number) == *value,
        Datum::Double(number) => is_exact(*number),
        _ => true,
    }
}

/// Returns the name by which Avro's JSON encoding knows a type.
fn name_of(kind: &Type) -> &str {
    match (kind.name(), SchemaKind::from(kind)) {
        _ if map_values(kind).is_some() => "map",
        (Some(name), _) => name.as_ref(),
        (None, SchemaKind::Null) => "null",
        (None, SchemaKind::Boolean) => "boolean",
        (None, SchemaKind::Int) => "int",
        (None, SchemaKind::Long) => "long",
        (None, SchemaKind::Float) => "float",
        (None, SchemaKind::Double) => "double",
        (None, SchemaKind::Bytes) => "bytes",
        (None, SchemaKind::String) => "string",
        (None, SchemaKind::Array) => "array",
        (None, _) => "union",
    }
}

/// Converts a string to bytes. JSON has no bytes, so each byte is the character with that code point, as in Avro's JSON
/// encoding.
fn from_latin(text: &str) -> Result<Vec<u8>, AvroError> {
    let bytes = text.chars().map(|character| u8::try_from(character).ok()).collect::<Option<_>>();
    bytes.ok_or_else(|| AvroError(format!("`{text}` does not stand for bytes")))
}
