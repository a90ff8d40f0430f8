//! A codec for Avro's binary encoding, driven by a schema. Values are JSON, and a record is an object without its null
//! fields.
//!
//! The bytes contain only what the schema names, so they can be decoded only with the schema that they were written
//! with.

mod json;

use std::collections::HashMap;

use serde_json::{Map, Number, Value};

pub use self::json::AvroJson;

/// Maximum nesting depth of types and values.
const MAX_DEPTH: usize = 32;
/// Number of values allowed beyond one per input byte, because some values, such as nulls, take no bytes.
const SPARE_VALUES: usize = 1024;

/// An invalid schema, or bytes or a value that do not match a schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AvroError(String);

fn invalid<T>(what: impl Into<String>) -> Result<T, AvroError> {
    Err(AvroError(what.into()))
}

/// A parsed Avro schema.
#[derive(Clone, Debug)]
pub struct Schema {
    /// Indexes into `named`, by full name.
    names: HashMap<String, usize>,
    root: Kind,
    /// The definitions of all named types.
    named: Vec<Named>,
}

/// An Avro type.
#[derive(Clone, Debug)]
enum Kind {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    /// An index into `Schema::named`. The indirection lets such types contain themselves.
    Named(usize),
    Array(Box<Kind>),
    Map(Box<Kind>),
    Union(Vec<Kind>),
}

/// The definition of a named Avro type: a record's fields, an enum's symbols, or a fixed size in bytes.
#[derive(Clone, Debug)]
enum Named {
    Record(Vec<Field>),
    Enum(Vec<String>),
    Fixed(usize),
}

#[derive(Clone, Debug)]
struct Field {
    name: String,
    kind: Kind,
}

impl Schema {
    /// Parses a schema from its JSON text.
    ///
    /// # Errors
    /// The text is not a valid schema, or is nested too deeply.
    pub fn parse(text: &[u8]) -> Result<Self, AvroError> {
        let json: Value = serde_json::from_slice(text)
            .map_err(|error| AvroError(format!("the schema is not valid JSON: {error}")))?;
        let mut parser = Parser { named: Vec::new(), names: HashMap::new() };
        let root = parser.kind(&json, "", 0)?;
        Ok(Self { root, named: parser.named, names: parser.names })
    }

    /// Decodes one value.
    ///
    /// # Errors
    /// The bytes are truncated, continue after the value, or contain something that the schema does not allow.
    pub fn decode(&self, bytes: &[u8]) -> Result<Value, AvroError> {
        let mut reader = Reader { schema: self, bytes, values_left: bytes.len() + SPARE_VALUES };
        let value = reader.value(&self.root, 0)?;
        if !reader.bytes.is_empty() {
            return invalid(format!("{} bytes follow the value", reader.bytes.len()));
        }
        Ok(value)
    }

    /// Encodes one value. Object members for which the schema has no field are omitted.
    ///
    /// # Errors
    /// The value does not match the schema.
    pub fn encode(&self, value: &Value) -> Result<Vec<u8>, AvroError> {
        let mut bytes = Vec::new();
        self.write(&self.root, value, &mut bytes)?;
        Ok(bytes)
    }

    fn write(&self, kind: &Kind, value: &Value, to: &mut Vec<u8>) -> Result<(), AvroError> {
        match (kind, value) {
            (Kind::Null, Value::Null) => {}
            (Kind::Boolean, Value::Bool(flag)) => to.push(u8::from(*flag)),
            (Kind::Int, Value::Number(number)) => match number.as_i64().filter(|one| i32::try_from(*one).is_ok()) {
                Some(number) => write_long(number, to),
                None => return invalid(format!("{number} is not a 32-bit integer")),
            },
            (Kind::Long, Value::Number(number)) => match number.as_i64() {
                Some(number) => write_long(number, to),
                None => return invalid(format!("{number} is not a 64-bit integer")),
            },
            (Kind::Float, Value::Number(number)) => {
                to.extend_from_slice(&(number.as_f64().unwrap_or_default() as f32).to_le_bytes());
            }
            (Kind::Double, Value::Number(number)) => {
                to.extend_from_slice(&number.as_f64().unwrap_or_default().to_le_bytes());
            }
            (Kind::String, Value::String(text)) => write_bytes(text.as_bytes(), to),
            (Kind::Bytes, Value::String(text)) => write_bytes(&from_latin(text)?, to),
            (Kind::Named(index), value) => return self.write_named(&self.named[*index], value, to),
            (Kind::Array(kind), Value::Array(items)) => {
                if !items.is_empty() {
                    write_long(items.len() as i64, to);
                    items.iter().try_for_each(|item| self.write(kind, item, to))?;
                }
                to.push(0);
            }
            (Kind::Map(kind), Value::Object(members)) => {
                if !members.is_empty() {
                    write_long(members.len() as i64, to);
                    for (name, value) in members {
                        write_bytes(name.as_bytes(), to);
                        self.write(kind, value, to)?;
                    }
                }
                to.push(0);
            }
            (Kind::Union(kinds), value) => {
                let start = to.len();
                let mut last = AvroError("a union without types".to_owned());
                for (branch, kind) in kinds.iter().enumerate() {
                    write_long(branch as i64, to);
                    match self.write(kind, value, to) {
                        Ok(()) => return Ok(()),
                        Err(error) => last = error,
                    }
                    to.truncate(start);
                }
                return Err(last);
            }
            (kind, value) => return invalid(format!("{value} is not of type {kind:?}")),
        }
        Ok(())
    }

    fn write_named(&self, named: &Named, value: &Value, to: &mut Vec<u8>) -> Result<(), AvroError> {
        match (named, value) {
            (Named::Record(fields), Value::Object(members)) => {
                for field in fields {
                    let value = members.get(&field.name).unwrap_or(&Value::Null);
                    let within = |error: AvroError| AvroError(format!("{}: {error}", field.name));
                    self.write(&field.kind, value, to).map_err(within)?;
                }
                Ok(())
            }
            (Named::Enum(symbols), Value::String(text)) => {
                let Some(index) = symbols.iter().position(|symbol| symbol == text) else {
                    return invalid(format!("`{text}` is not one of {}", symbols.join(", ")));
                };
                write_long(index as i64, to);
                Ok(())
            }
            (Named::Fixed(length), Value::String(text)) => {
                let bytes = from_latin(text)?;
                if bytes.len() != *length {
                    return invalid(format!("{} bytes where there must be {length}", bytes.len()));
                }
                to.extend_from_slice(&bytes);
                Ok(())
            }
            (_, value) => invalid(format!("{value} does not match the type in the schema")),
        }
    }
}

fn write_long(number: i64, to: &mut Vec<u8>) {
    // Zigzag encoding makes numbers near 0 short, whatever their sign.
    let mut rest = ((number << 1) ^ (number >> 63)) as u64;
    while rest >= 0x80 {
        to.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    to.push(rest as u8);
}

fn write_bytes(bytes: &[u8], to: &mut Vec<u8>) {
    write_long(bytes.len() as i64, to);
    to.extend_from_slice(bytes);
}

/// Converts a string to bytes. JSON has no bytes, so each byte is the character with that code point, as in Avro's JSON
/// encoding.
fn from_latin(text: &str) -> Result<Vec<u8>, AvroError> {
    let bytes = text.chars().map(|character| u8::try_from(character).ok()).collect::<Option<_>>();
    bytes.ok_or_else(|| AvroError(format!("`{text}` does not stand for bytes")))
}

/// Collects the named types while a schema is parsed.
struct Parser {
    named: Vec<Named>,
    /// Indexes into `named`, by full name.
    names: HashMap<String, usize>,
}

impl Parser {
    fn kind(&mut self, json: &Value, namespace: &str, depth: usize) -> Result<Kind, AvroError> {
        if depth > MAX_DEPTH {
            return invalid("the types of the schema are nested too deeply");
        }
        match json {
            Value::String(name) => self.by_name(name, namespace),
            Value::Array(kinds) => {
                let kinds = kinds.iter().map(|kind| self.kind(kind, namespace, depth + 1));
                Ok(Kind::Union(kinds.collect::<Result<_, _>>()?))
            }
            Value::Object(object) => self.object(object, namespace, depth),
            other => invalid(format!("{other} is not an Avro type")),
        }
    }

    fn by_name(&self, name: &str, namespace: &str) -> Result<Kind, AvroError> {
        Ok(match name {
            "null" => Kind::Null,
            "boolean" => Kind::Boolean,
            "int" => Kind::Int,
            "long" => Kind::Long,
            "float" => Kind::Float,
            "double" => Kind::Double,
            "bytes" => Kind::Bytes,
            "string" => Kind::String,
            name => {
                let found = self.names.get(&full_name(name, namespace)).or_else(|| self.names.get(name));
                match found {
                    Some(index) => Kind::Named(*index),
                    None => return invalid(format!("the schema has no type `{name}`")),
                }
            }
        })
    }

    fn object(&mut self, object: &Map<String, Value>, namespace: &str, depth: usize) -> Result<Kind, AvroError> {
        let part = |name: &str| object.get(name).unwrap_or(&Value::Null);
        let kind = part("type");
        match kind.as_str() {
            Some("array") => Ok(Kind::Array(Box::new(self.kind(part("items"), namespace, depth + 1)?))),
            Some("map") => Ok(Kind::Map(Box::new(self.kind(part("values"), namespace, depth + 1)?))),
            Some(kind @ ("record" | "error" | "enum" | "fixed")) => {
                let Some(name) = part("name").as_str() else { return invalid(format!("a type `{kind}` has no name")) };
                let name = full_name(name, part("namespace").as_str().unwrap_or(namespace));
                let index = self.named.len();
                self.names.insert(name.clone(), index);
                // Reserve the index first, because a record may refer to itself.
                self.named.push(Named::Record(Vec::new()));
                let namespace = name.rsplit_once('.').map_or("", |(namespace, _)| namespace);
                self.named[index] = match kind {
                    "enum" => {
                        let symbols = part("symbols").as_array().into_iter().flatten();
                        Named::Enum(symbols.filter_map(|symbol| Some(symbol.as_str()?.to_owned())).collect())
                    }
                    "fixed" => match part("size").as_u64().and_then(|size| usize::try_from(size).ok()) {
                        Some(size) => Named::Fixed(size),
                        None => return invalid(format!("`{name}` has no size")),
                    },
                    _ => Named::Record(self.fields(part("fields"), namespace, depth)?),
                };
                Ok(Kind::Named(index))
            }
            // This is a type with extra properties, or one wrapped in another pair of braces.
            _ => self.kind(kind, namespace, depth + 1),
        }
    }

    fn fields(&mut self, fields: &Value, namespace: &str, depth: usize) -> Result<Vec<Field>, AvroError> {
        let mut all = Vec::new();
        for field in fields.as_array().into_iter().flatten() {
            let Some(name) = field.get("name").and_then(Value::as_str) else { return invalid("a field has no name") };
            let kind = self.kind(field.get("type").unwrap_or(&Value::Null), namespace, depth + 1)?;
            all.push(Field { name: name.to_owned(), kind });
        }
        Ok(all)
    }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }
}

/// Decodes values from the bytes that remain.
struct Reader<'a> {
    schema: &'a Schema,
    bytes: &'a [u8],
    /// Number of values that may still be decoded. This bounds the work for malformed input.
    values_left: usize,
}

impl<'a> Reader<'a> {
    fn value(&mut self, kind: &Kind, depth: usize) -> Result<Value, AvroError> {
        if depth > MAX_DEPTH {
            return invalid("the values are nested too deeply");
        }
        match self.values_left.checked_sub(1) {
            Some(left) => self.values_left = left,
            None => return invalid("more values than their bytes can hold"),
        }
        Ok(match kind {
            Kind::Null => Value::Null,
            Kind::Boolean => Value::Bool(self.take(1)?[0] != 0),
            Kind::Int => match i32::try_from(self.long()?) {
                Ok(number) => number.into(),
                Err(_) => return invalid("a number has more than 32 bits"),
            },
            Kind::Long => self.long()?.into(),
            Kind::Float => finite(f64::from(f32::from_le_bytes(self.array()?)))?,
            Kind::Double => finite(f64::from_le_bytes(self.array()?))?,
            Kind::String => Value::String(self.text()?),
            Kind::Bytes => {
                let length = self.length()?;
                latin(self.take(length)?)
            }
            Kind::Array(kind) => {
                let mut items = Vec::new();
                while let Some(count) = self.block()? {
                    for _ in 0..count {
                        items.push(self.value(kind, depth + 1)?);
                    }
                }
                Value::Array(items)
            }
            Kind::Map(kind) => {
                let mut members = Map::new();
                while let Some(count) = self.block()? {
                    for _ in 0..count {
                        let name = self.text()?;
                        members.insert(name, self.value(kind, depth + 1)?);
                    }
                }
                Value::Object(members)
            }
            Kind::Union(kinds) => {
                let branch = self.long()?;
                match usize::try_from(branch).ok().and_then(|branch| kinds.get(branch)) {
                    Some(kind) => self.value(kind, depth + 1)?,
                    None => return invalid(format!("a union has no type {branch}")),
                }
            }
            Kind::Named(index) => self.named(&self.schema.named[*index], depth)?,
        })
    }

    fn named(&mut self, named: &Named, depth: usize) -> Result<Value, AvroError> {
        Ok(match named {
            Named::Record(fields) => {
                let mut members = Map::new();
                for field in fields {
                    let within = |error: AvroError| AvroError(format!("{}: {error}", field.name));
                    let value = self.value(&field.kind, depth + 1).map_err(within)?;
                    if !value.is_null() {
                        members.insert(field.name.clone(), value);
                    }
                }
                Value::Object(members)
            }
            Named::Enum(symbols) => {
                let index = self.long()?;
                match usize::try_from(index).ok().and_then(|index| symbols.get(index)) {
                    Some(symbol) => Value::String(symbol.clone()),
                    None => return invalid(format!("an enum has no symbol {index}")),
                }
            }
            Named::Fixed(length) => latin(self.take(*length)?),
        })
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], AvroError> {
        match self.bytes.split_at_checked(length) {
            Some((taken, rest)) => {
                self.bytes = rest;
                Ok(taken)
            }
            None => invalid("the bytes end within a value"),
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], AvroError> {
        let mut bytes = [0; N];
        bytes.copy_from_slice(self.take(N)?);
        Ok(bytes)
    }

    fn long(&mut self) -> Result<i64, AvroError> {
        let mut number = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.take(1)?[0];
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok((number >> 1) as i64 ^ -((number & 1) as i64));
            }
        }
        invalid("a number has more than 64 bits")
    }

    fn length(&mut self) -> Result<usize, AvroError> {
        let length = self.long()?;
        usize::try_from(length).or_else(|_| invalid(format!("{length} is not a valid length")))
    }

    fn text(&mut self) -> Result<String, AvroError> {
        let length = self.length()?;
        match std::str::from_utf8(self.take(length)?) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => invalid("a string is not valid UTF-8"),
        }
    }

    /// Reads a block header and returns the number of items that follow, or `None` at the end.
    fn block(&mut self) -> Result<Option<u64>, AvroError> {
        let count = self.long()?;
        if count < 0 {
            // A negative count is followed by the block's size in bytes, for readers that want to skip it.
            self.long()?;
        }
        Ok(Some(count.unsigned_abs()).filter(|count| *count > 0))
    }
}

fn finite(number: f64) -> Result<Value, AvroError> {
    match Number::from_f64(number) {
        Some(number) => Ok(Value::Number(number)),
        None => invalid("a number is not finite"),
    }
}

/// Converts bytes to a string with one character per byte; the inverse of `from_latin`.
fn latin(bytes: &[u8]) -> Value {
    Value::String(bytes.iter().copied().map(char::from).collect())
}
