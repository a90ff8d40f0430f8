//! Avro schemas as Pulsar understands them, which is as Avro's Java library 1.11 does.
//!
//! This module parses a schema and decides whether two are the same. `resolution` decides whether one can read data
//! that was written with another. A parsed schema borrows all its names from the JSON tree, so it copies no text.

mod aliases;
mod defaults;
mod java_layout;
mod printing;
mod resolution;
mod rewriting;
#[cfg(test)]
mod tests;
mod to_json;
mod to_json_schema;

use std::fmt;

use runtime::{HashMap, HashSet};
use sha2::{Digest as _, Sha256};

pub(crate) use self::java_layout::in_java_layout;
pub(crate) use self::printing::self_contained;
pub(crate) use self::rewriting::{put_long, take_long, unify};
use super::json::{Json, hash_text};
use super::limits::{Problem, check_name_size};

/// The attributes of a type that are not compared as free properties.
const TYPE_ATTRIBUTES: &[&str] =
    &["aliases", "doc", "fields", "items", "name", "namespace", "size", "symbols", "type", "values"];
const ENUM_ATTRIBUTES: &[&str] =
    &["aliases", "default", "doc", "fields", "items", "name", "namespace", "size", "symbols", "type", "values"];
const FIELD_ATTRIBUTES: &[&str] = &["aliases", "doc", "name", "order", "type"];

/// A parsed schema. Named types are referenced by index, so that they can contain themselves.
#[derive(Clone, Debug)]
pub(super) struct Avro<'a> {
    root: Type<'a>,
    /// In the order of their definitions.
    named: Vec<Named<'a>>,
}

/// An Avro type. The JSON is its definition, which may have properties such as `logicalType`.
#[derive(Clone, Debug)]
enum Type<'a> {
    Primitive(Primitive, &'a Json),
    Array(Box<Type<'a>>, &'a Json),
    Map(Box<Type<'a>>, &'a Json),
    Union(Vec<Type<'a>>),
    /// An index into [`Avro::named`].
    Named(usize),
}

/// The identity of a union branch. A union may contain each only once.
#[derive(PartialEq, Eq, Hash)]
enum Branch {
    Primitive(Primitive),
    Array,
    Map,
    Named(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Primitive {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Name<'a> {
    simple: &'a str,
    namespace: &'a str,
}

/// The definition of a named type.
#[derive(Clone, Debug)]
struct Named<'a> {
    name: Name<'a>,
    shape: Shape<'a>,
    definition: &'a Json,
}

/// The contents of a named type.
#[derive(Clone, Debug)]
enum Shape<'a> {
    /// The fields, and their indexes by name.
    Record(Vec<Field<'a>>, HashMap<&'a str, usize>),
    Enum(Vec<&'a str>),
    Fixed(u64),
}

#[derive(Clone, Debug)]
struct Field<'a> {
    name: &'a str,
    kind: Type<'a>,
    has_default: bool,
    definition: &'a Json,
}

impl<'a> Avro<'a> {
    pub(super) fn parse(json: &'a Json) -> Result<Self, Problem> {
        let mut parser = Parser { named: Vec::new(), by_name: HashMap::default() };
        let root = parser.read(json, "")?;
        Ok(Self { root, named: parser.named })
    }

    /// Adds to a hash all that distinguishes two schemas. That excludes spelling, documentation, aliases and the
    /// default of an enum.
    pub(super) fn hash(&self, hash: &mut Sha256) {
        self.root.hash(hash);
        for Named { name, shape, definition } in &self.named {
            hash_text(b'N', name.namespace, hash);
            hash_text(b'.', name.simple, hash);
            let is_enum = matches!(shape, Shape::Enum(_));
            definition.hash_members_except(if is_enum { ENUM_ATTRIBUTES } else { TYPE_ATTRIBUTES }, hash);
            match shape {
                Shape::Record(fields, _) => {
                    hash.update(b"R");
                    for field in fields {
                        let order = field.definition.get("order").and_then(Json::as_str).unwrap_or("ascending");
                        hash_text(b'f', field.name, hash);
                        hash_text(b'o', &order.to_ascii_lowercase(), hash);
                        field.definition.hash_members_except(FIELD_ATTRIBUTES, hash);
                        field.kind.hash(hash);
                    }
                }
                Shape::Enum(symbols) => {
                    hash.update(b"E");
                    symbols.iter().for_each(|symbol| hash_text(b's', symbol, hash));
                }
                Shape::Fixed(size) => hash_text(b'F', &size.to_string(), hash),
            }
        }
    }
}

impl Type<'_> {
    fn hash(&self, hash: &mut Sha256) {
        match self {
            Type::Primitive(primitive, definition) => {
                hash.update([b'p', *primitive as u8]);
                definition.hash_members_except(TYPE_ATTRIBUTES, hash);
            }
            Type::Array(inner, definition) | Type::Map(inner, definition) => {
                hash.update(if matches!(self, Type::Array(..)) { b"a" } else { b"m" });
                definition.hash_members_except(TYPE_ATTRIBUTES, hash);
                inner.hash(hash);
            }
            Type::Union(branches) => {
                hash.update(b"(");
                branches.iter().for_each(|branch| branch.hash(hash));
                hash.update(b")");
            }
            Type::Named(index) => hash_text(b'@', &index.to_string(), hash),
        }
    }
}

impl<'a> Name<'a> {
    /// `namespace` applies unless the name has one of its own.
    fn new(name: &'a str, namespace: &'a str) -> Self {
        let (namespace, simple) = name.rsplit_once('.').unwrap_or((namespace, name));
        Self { simple, namespace }
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}{}{}`", self.namespace, if self.namespace.is_empty() { "" } else { "." }, self.simple)
    }
}

/// Collects the named types while a schema is parsed.
struct Parser<'a> {
    named: Vec<Named<'a>>,
    by_name: HashMap<Name<'a>, usize>,
}

impl<'a> Parser<'a> {
    fn read(&mut self, json: &'a Json, namespace: &'a str) -> Result<Type<'a>, Problem> {
        match (json, json.get("type")) {
            (Json::String(name), _) => self.by_reference(name, json, namespace),
            (Json::Array(branches), _) => self.read_union(branches, namespace),
            (_, Some(Json::String(kind))) => self.read_object(kind, json, namespace),
            (_, Some(inner)) => self.read(inner, namespace),
            (Json::Object(_), None) => Err("an object without `type`".into()),
            _ => Err("a type is neither a name, an object nor a union".into()),
        }
    }

    fn read_union(&mut self, branches: &'a [Json], namespace: &'a str) -> Result<Type<'a>, Problem> {
        let (mut read, mut seen) = (Vec::with_capacity(branches.len()), HashSet::default());
        for branch in branches {
            let branch = self.read(branch, namespace)?;
            let identity = match &branch {
                Type::Primitive(primitive, _) => Branch::Primitive(*primitive),
                Type::Array(..) => Branch::Array,
                Type::Map(..) => Branch::Map,
                Type::Named(index) => Branch::Named(*index),
                Type::Union(_) => return Err("a union may not contain a union".into()),
            };
            if !seen.insert(identity) {
                return Err("a union has a type twice".into());
            }
            read.push(branch);
        }
        Ok(Type::Union(read))
    }

    fn read_object(&mut self, kind: &'a str, object: &'a Json, namespace: &'a str) -> Result<Type<'a>, Problem> {
        let part = |name: &str| object.get(name).ok_or_else(|| format!("{kind} without `{name}`"));
        let index = match kind {
            "array" => return Ok(Type::Array(Box::new(self.read(part("items")?, namespace)?), object)),
            "map" => return Ok(Type::Map(Box::new(self.read(part("values")?, namespace)?), object)),
            "record" | "error" | "enum" | "fixed" => self.declare(object, namespace)?,
            name => return self.by_reference(name, object, namespace),
        };
        self.named[index].shape = match (kind, object.get("size")) {
            ("enum", _) => {
                let symbols = part("symbols")?.as_array().ok_or("`symbols` is not an array")?;
                let symbols: Vec<&str> = symbols.iter().filter_map(Json::as_str).collect();
                symbols.iter().try_for_each(|symbol| check_name_size(symbol.len()))?;
                Shape::Enum(symbols)
            }
            ("fixed", Some(Json::Number(size))) => Shape::Fixed(size.as_u64().ok_or("`size` is not a number")?),
            ("fixed", _) => return Err("fixed without a number as `size`".into()),
            _ => {
                let fields = part("fields")?.as_array().ok_or("`fields` is not an array")?;
                self.read_record(fields, self.named[index].name.namespace)?
            }
        };
        Ok(Type::Named(index))
    }

    fn read_record(&mut self, definitions: &'a [Json], namespace: &'a str) -> Result<Shape<'a>, Problem> {
        let (mut fields, mut by_name) = (Vec::with_capacity(definitions.len()), HashMap::default());
        for definition in definitions {
            let name = name_of(definition)?;
            if by_name.insert(name, fields.len()).is_some() {
                return Err(format!("field `{name}` comes twice").into());
            }
            let kind = definition.get("type").ok_or_else(|| format!("field `{name}` has no type"))?;
            let has_default = definition.get("default").is_some();
            fields.push(Field { name, kind: self.read(kind, namespace)?, has_default, definition });
        }
        Ok(Shape::Record(fields, by_name))
    }

    /// Assigns a named type its index before its parts are parsed, because they may refer to it.
    fn declare(&mut self, definition: &'a Json, namespace: &'a str) -> Result<usize, Problem> {
        let given = name_of(definition)?;
        if primitive(given).is_some() {
            return Err(format!("`{given}` is the name of a primitive type").into());
        }
        let name = Name::new(given, definition.get("namespace").and_then(Json::as_str).unwrap_or(namespace));
        check_name_size(name.namespace.len() + name.simple.len())?;
        if self.by_name.insert(name, self.named.len()).is_some() {
            return Err(format!("{name} is defined twice").into());
        }
        // The caller replaces the shape.
        self.named.push(Named { name, shape: Shape::Fixed(0), definition });
        Ok(self.named.len() - 1)
    }

    fn by_reference(&self, name: &'a str, definition: &'a Json, namespace: &'a str) -> Result<Type<'a>, Problem> {
        if let Some(primitive) = primitive(name) {
            return Ok(Type::Primitive(primitive, definition));
        }
        // The dot between the namespace and the name is not counted.
        check_name_size(name.len().saturating_sub(1))?;
        let found = [namespace, ""].into_iter().find_map(|namespace| self.by_name.get(&Name::new(name, namespace)));
        Ok(Type::Named(*found.ok_or_else(|| format!("undefined name `{name}`"))?))
    }
}

fn primitive(name: &str) -> Option<Primitive> {
    Some(match name {
        "null" => Primitive::Null,
        "boolean" => Primitive::Boolean,
        "int" => Primitive::Int,
        "long" => Primitive::Long,
        "float" => Primitive::Float,
        "double" => Primitive::Double,
        "bytes" => Primitive::Bytes,
        "string" => Primitive::String,
        _ => return None,
    })
}

/// Returns the name of a type or field, after checking its size and that of its aliases.
fn name_of(definition: &Json) -> Result<&str, Problem> {
    let name = definition.get("name").and_then(Json::as_str).ok_or("no `name`")?;
    aliases_of(definition).chain([name]).try_for_each(|name| check_name_size(name.len()))?;
    Ok(name)
}

fn aliases_of(definition: &Json) -> impl Iterator<Item = &str> {
    definition.get("aliases").and_then(Json::as_array).into_iter().flatten().filter_map(Json::as_str)
}
