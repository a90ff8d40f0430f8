//! Parses a schema into the library's form.
//!
//! The library gets a copy with only what determines the bytes: no logical types, defaults or aliases. In that copy a
//! map is an array of entries, which has the same encoding, because the library would write a map in the random order
//! of a hash table.

use std::sync::Once;

use apache_avro::AvroResult;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{ResolvedSchema, Schema as Type};
use apache_avro::validator::{
    self, EnumSymbolNameValidator, RecordFieldNameValidator, SchemaNameValidator, SchemaNamespaceValidator,
};
use apache_avro::writer::datum::GenericDatumWriter;
use serde_json::{Map, Value, json};

use crate::{AvroError, MAX_DEPTH, invalid};

/// Maximum number of union branches and enum symbols, which are searched linearly.
const MAX_CHOICES: usize = 1024;
/// Maximum length of a name. A namespace is copied for each type in it, and a field's name for each value.
const MAX_NAME_BYTES: usize = 1024;
/// The start of the names of the records that stand for maps and their entries.
const RESERVED: char = '#';

/// A schema with its resolved names, reader and writer. Making them once keeps the work for a value independent of the
/// size of the schema.
#[ouroboros::self_referencing]
pub(crate) struct Definition {
    root: Type,
    #[borrows(root)]
    #[covariant]
    names: ResolvedSchema<'this>,
    #[borrows(root)]
    #[covariant]
    reader: GenericDatumReader<'this>,
    #[borrows(root)]
    #[covariant]
    writer: GenericDatumWriter<'this>,
}

impl Definition {
    pub(crate) fn parse(text: &[u8]) -> Result<Self, AvroError> {
        configure_library();
        let json: Value = serde_json::from_slice(text)
            .map_err(|error| AvroError(format!("the schema is not valid JSON: {error}")))?;
        let plain = Simplifier { maps: 0 }.simplify(&json, 0)?;
        let build = || {
            Self::try_new(
                Type::parse(plain)?,
                |root| ResolvedSchema::new(root),
                |root| GenericDatumReader::builder(root).build(),
                // The encoder makes only values that match.
                |root| GenericDatumWriter::builder(root).validate(false).build(),
            )
        };
        build().map_err(AvroError::of_library)
    }

    pub(crate) fn root(&self) -> &Type {
        self.borrow_root()
    }

    pub(crate) fn reader(&self) -> &GenericDatumReader<'_> {
        self.borrow_reader()
    }

    pub(crate) fn writer(&self) -> &GenericDatumWriter<'_> {
        self.borrow_writer()
    }

    /// Returns the definition of a type that may be a reference.
    pub(crate) fn resolve<'a>(&'a self, kind: &'a Type) -> Result<&'a Type, AvroError> {
        let Type::Ref { name } = kind else { return Ok(kind) };
        let found = self.borrow_names().get_names().get(name).copied();
        found.ok_or_else(|| AvroError(format!("the schema has no type `{name}`")))
    }
}

/// If `kind` stands for a map, returns the type of its values.
pub(crate) fn map_values(kind: &Type) -> Option<&Type> {
    let Type::Record(map) = kind else { return None };
    let entries = map.fields.first().filter(|_| map.name.name().starts_with(RESERVED))?;
    let Type::Array(entries) = &entries.schema else { return None };
    let Type::Record(entry) = &*entries.items else { return None };
    entry.fields.get(1).map(|value| &value.schema)
}

/// Makes the library's copy of a schema.
struct Simplifier {
    /// The number of maps so far, which makes their names unique.
    maps: usize,
}

impl Simplifier {
    fn simplify(&mut self, json: &Value, depth: usize) -> Result<Value, AvroError> {
        if depth > MAX_DEPTH {
            return invalid("the types of the schema are nested too deeply");
        }
        match json {
            Value::String(_) => name(json, "a type"),
            Value::Array(kinds) if kinds.len() > MAX_CHOICES => invalid("a union has too many branches"),
            Value::Array(kinds) => kinds.iter().map(|kind| self.simplify(kind, depth + 1)).collect(),
            Value::Object(_) => self.object(json, depth),
            other => invalid(format!("{other} is not an Avro type")),
        }
    }

    fn object(&mut self, json: &Value, depth: usize) -> Result<Value, AvroError> {
        let list = |member: &str| json[member].as_array().map_or(&[][..], Vec::as_slice);
        let (kind, member, content) = match json["type"].as_str() {
            Some("array") => return Ok(array(self.simplify(&json["items"], depth + 1)?)),
            Some("map") => {
                let values = self.simplify(&json["values"], depth + 1)?;
                self.maps += 1;
                let entry = vec![field("key".into(), "string".into()), field("value".into(), values)];
                let entry = record(format!("{RESERVED}entry{}", self.maps), entry);
                return Ok(record(format!("{RESERVED}map{}", self.maps), vec![field("entries".into(), array(entry))]));
            }
            Some("record" | "error") => {
                let simplify =
                    |one: &Value| Ok(field(name(&one["name"], "a field")?, self.simplify(&one["type"], depth + 1)?));
                ("record", "fields", list("fields").iter().map(simplify).collect::<Result<_, _>>()?)
            }
            Some("enum") if list("symbols").len() > MAX_CHOICES => return invalid("an enum has too many symbols"),
            Some("enum") => {
                let symbols = list("symbols").iter().map(|symbol| name(symbol, "a symbol"));
                ("enum", "symbols", symbols.collect::<Result<_, _>>()?)
            }
            Some("fixed") => ("fixed", "size", json["size"].clone()),
            // This is a type with extra properties, or one wrapped in another pair of braces.
            _ => return self.simplify(&json["type"], depth + 1),
        };
        let mut named = Map::from_iter([("type".to_owned(), kind.into()), (member.to_owned(), content)]);
        named.insert("name".to_owned(), name(&json["name"], "a named type")?);
        if json["namespace"].is_string() {
            named.insert("namespace".to_owned(), name(&json["namespace"], "a namespace")?);
        }
        Ok(Value::Object(named))
    }
}

fn name(json: &Value, of: &str) -> Result<Value, AvroError> {
    match json.as_str() {
        None => invalid(format!("{of} has no name")),
        Some(name) if name.len() > MAX_NAME_BYTES => invalid(format!("the name of {of} is too long")),
        Some(name) if name.contains(RESERVED) => invalid(format!("`{name}` is not a valid name")),
        Some(_) => Ok(json.clone()),
    }
}

fn array(items: Value) -> Value {
    json!({"type": "array", "items": items})
}

fn field(name: Value, kind: Value) -> Value {
    json!({"name": name, "type": kind})
}

fn record(name: String, fields: Vec<Value>) -> Value {
    json!({"type": "record", "name": name, "fields": fields})
}

/// Sets the library's process-wide options. Nothing else in the process uses it.
fn configure_library() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // One of our levels takes up to three of the library's: a map is a record, an array and a record.
        apache_avro::util::max_decode_recursion_depth(3 * (MAX_DEPTH + 1));
        let _ = validator::set_schema_name_validator(Box::new(AnyName));
        let _ = validator::set_schema_namespace_validator(Box::new(AnyName));
        let _ = validator::set_enum_symbol_name_validator(Box::new(AnyName));
        let _ = validator::set_record_field_name_validator(Box::new(AnyName));
    });
}

/// Accepts every name. Java and Python derive names from identifiers, which may contain `$` or any letter.
struct AnyName;

impl SchemaNameValidator for AnyName {
    /// Returns where the name begins after its namespace.
    fn validate(&self, name: &str) -> AvroResult<usize> {
        Ok(name.rfind('.').map_or(0, |dot| dot + 1))
    }
}

impl SchemaNamespaceValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl EnumSymbolNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl RecordFieldNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}
