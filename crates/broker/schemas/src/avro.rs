//! Avro's schema resolution rules: whether data written with one schema can be read with another.
//!
//! Source: the Avro specification, "Schema Resolution". Schemas come from untrusted clients, so depth and work are
//! bounded.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

/// Maximum number of type comparisons in one compatibility check. The largest schemas in use need a few thousand.
const MAX_STEPS: usize = 200_000;

/// Maximum nesting depth of types, whether inline or by name.
const MAX_DEPTH: usize = 256;

/// A parsed schema. Named types are referenced by index, so that they can contain themselves.
#[derive(Debug)]
pub(super) struct Avro {
    root: Type,
    named: Vec<Named>,
}

/// An Avro type.
#[derive(Clone, Debug)]
enum Type {
    Primitive(Primitive),
    Array(Box<Type>),
    Map(Box<Type>),
    Union(Vec<Type>),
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

/// The definition of a named type.
#[derive(Debug)]
struct Named {
    full_name: String,
    /// The aliases, as full names.
    aliases: Vec<String>,
    shape: Shape,
}

/// The contents of a named type.
#[derive(Debug)]
enum Shape {
    Record(Vec<Field>),
    Enum {
        symbols: HashSet<String>,
        has_default: bool,
    },
    Fixed {
        size: u64,
    },
    /// A placeholder while the type's parts are being parsed.
    Unfinished,
}

#[derive(Debug)]
struct Field {
    name: String,
    aliases: Vec<String>,
    has_default: bool,
    kind: Type,
}

impl Avro {
    /// Parses a schema from its JSON text.
    ///
    /// # Errors
    /// A human-readable description of the problem.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        let value: Value = serde_json::from_slice(text).map_err(|error| format!("not JSON: {error}"))?;
        let mut parser = Parser { named: Vec::new(), by_name: HashMap::new() };
        let root = parser.read(&value, "")?;
        Ok(Self { root, named: parser.named })
    }

    fn name(&self, index: usize) -> &Named {
        &self.named[index]
    }

    /// Checks that every value written with `writer` can be read with this schema.
    ///
    /// # Errors
    /// The first incompatibility, or that the schemas are too complex to compare.
    pub(super) fn can_read(&self, writer: &Avro) -> Result<(), String> {
        Resolution { reader: self, writer, assumed: HashSet::new(), steps: 0 }.check(&self.root, &writer.root, 0)
    }
}

/// Collects the named types while a schema is parsed.
struct Parser {
    named: Vec<Named>,
    by_name: HashMap<String, usize>,
}

impl Parser {
    fn read(&mut self, value: &Value, namespace: &str) -> Result<Type, String> {
        match value {
            Value::String(name) => self.by_reference(name, namespace),
            Value::Array(branches) => {
                let branches: Result<Vec<Type>, String> =
                    branches.iter().map(|branch| self.read(branch, namespace)).collect();
                let branches = branches?;
                let mut seen = HashSet::new();
                for branch in &branches {
                    let kind = match branch {
                        Type::Primitive(primitive) => Branch::Primitive(*primitive),
                        Type::Array(_) => Branch::Array,
                        Type::Map(_) => Branch::Map,
                        Type::Named(index) => Branch::Named(*index),
                        Type::Union(_) => return Err("a union may not contain a union".to_owned()),
                    };
                    if !seen.insert(kind) {
                        return Err("a union has a type twice".to_owned());
                    }
                }
                Ok(Type::Union(branches))
            }
            Value::Object(object) => match object.get("type") {
                Some(Value::String(kind)) => self.read_object(kind, object, namespace),
                Some(inner) => self.read(inner, namespace),
                None => Err("an object without `type`".to_owned()),
            },
            other => Err(format!("neither a name, an object nor a union: {other}")),
        }
    }

    fn read_object(&mut self, kind: &str, object: &Map<String, Value>, namespace: &str) -> Result<Type, String> {
        let part = |name: &str| object.get(name).ok_or_else(|| format!("{kind} without `{name}`"));
        match kind {
            "array" => Ok(Type::Array(Box::new(self.read(part("items")?, namespace)?))),
            "map" => Ok(Type::Map(Box::new(self.read(part("values")?, namespace)?))),
            "record" | "error" => {
                let (index, own) = self.declare(object, namespace)?;
                let fields = part("fields")?.as_array().ok_or("`fields` is not an array")?;
                let mut read = Vec::with_capacity(fields.len());
                let mut names = HashSet::new();
                for field in fields {
                    let field = field.as_object().ok_or("a field is not an object")?;
                    let name = text(field, "name")?;
                    if !names.insert(name) {
                        return Err(format!("field `{name}` comes twice"));
                    }
                    let kind = field.get("type").ok_or_else(|| format!("field `{name}` has no type"))?;
                    read.push(Field {
                        name: name.to_owned(),
                        aliases: strings(field, "aliases").map(str::to_owned).collect(),
                        has_default: field.contains_key("default"),
                        kind: self.read(kind, &own)?,
                    });
                }
                self.named[index].shape = Shape::Record(read);
                Ok(Type::Named(index))
            }
            "enum" => {
                let (index, _) = self.declare(object, namespace)?;
                part("symbols")?.as_array().ok_or("`symbols` is not an array")?;
                let symbols = strings(object, "symbols").map(str::to_owned).collect();
                self.named[index].shape = Shape::Enum { symbols, has_default: object.contains_key("default") };
                Ok(Type::Named(index))
            }
            "fixed" => {
                let (index, _) = self.declare(object, namespace)?;
                let size = part("size")?.as_u64().ok_or("`size` is not a number")?;
                self.named[index].shape = Shape::Fixed { size };
                Ok(Type::Named(index))
            }
            name => self.by_reference(name, namespace),
        }
    }

    /// Assigns a named type its index before its parts are parsed, because they may refer to it. Also returns the
    /// namespace for those parts.
    fn declare(&mut self, object: &Map<String, Value>, namespace: &str) -> Result<(usize, String), String> {
        let name = text(object, "name")?;
        let given = object.get("namespace").and_then(Value::as_str).unwrap_or(namespace);
        let full_name = qualified_name(name, given);
        let own = full_name.rsplit_once('.').map_or("", |(own, _)| own).to_owned();
        if primitive(name).is_some() {
            return Err(format!("`{name}` is the name of a primitive type"));
        }
        let aliases = strings(object, "aliases").map(|alias| qualified_name(alias, &own)).collect();
        let index = self.named.len();
        if self.by_name.insert(full_name.clone(), index).is_some() {
            return Err(format!("`{full_name}` is defined twice"));
        }
        self.named.push(Named { full_name, aliases, shape: Shape::Unfinished });
        Ok((index, own))
    }

    fn by_reference(&self, name: &str, namespace: &str) -> Result<Type, String> {
        if let Some(primitive) = primitive(name) {
            return Ok(Type::Primitive(primitive));
        }
        let found = self.by_name.get(&qualified_name(name, namespace)).or_else(|| self.by_name.get(name));
        found.map(|index| Type::Named(*index)).ok_or_else(|| format!("undefined name `{name}`"))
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

fn qualified_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }
}

fn text<'a>(object: &'a Map<String, Value>, name: &str) -> Result<&'a str, String> {
    object.get(name).and_then(Value::as_str).ok_or_else(|| format!("no `{name}`"))
}

fn strings<'a>(object: &'a Map<String, Value>, name: &str) -> impl Iterator<Item = &'a str> {
    object.get(name).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

/// One check of whether data written with the `writer` schema can be read with the `reader` schema.
struct Resolution<'a> {
    reader: &'a Avro,
    writer: &'a Avro,
    /// The pairs of named types that are assumed compatible while they are being compared: a recursive type is
    /// compatible if its other parts are.
    assumed: HashSet<(usize, usize)>,
    /// Number of type comparisons so far, limited by [`MAX_STEPS`].
    steps: usize,
}

impl Resolution<'_> {
    fn check(&mut self, reader: &Type, writer: &Type, depth: usize) -> Result<(), String> {
        self.steps += 1;
        if self.steps > MAX_STEPS || depth > MAX_DEPTH {
            return Err("the schemas are too complex to be compared".to_owned());
        }
        let deeper = depth + 1;
        match (reader, writer) {
            (_, Type::Union(written)) => written.iter().try_for_each(|branch| self.check(reader, branch, deeper)),
            (Type::Union(branches), _) => {
                let mut why = Err("an empty union reads nothing".to_owned());
                for branch in branches {
                    why = self.check(branch, writer, deeper);
                    if why.is_ok() {
                        return Ok(());
                    }
                }
                why
            }
            (Type::Array(reader), Type::Array(writer)) | (Type::Map(reader), Type::Map(writer)) => {
                self.check(reader, writer, deeper)
            }
            (Type::Primitive(reader), Type::Primitive(writer)) if can_read_primitive(*reader, *writer) => Ok(()),
            (Type::Named(reader), Type::Named(writer)) => {
                let pair = (*reader, *writer);
                if !self.assumed.insert(pair) {
                    return Ok(());
                }
                let result = self.check_named(*reader, *writer, deeper);
                if result.is_err() {
                    self.assumed.remove(&pair);
                }
                result
            }
            _ => Err(format!("{} cannot be read as {}", describe(self.writer, writer), describe(self.reader, reader))),
        }
    }

    fn check_named(&mut self, reader: usize, writer: usize, depth: usize) -> Result<(), String> {
        let (reading, writing) = (self.reader, self.writer);
        let (reader, writer) = (reading.name(reader), writing.name(writer));
        // Records are compared by their fields regardless of their names, as Pulsar's parser does.
        let same = matches!((&reader.shape, &writer.shape), (Shape::Record(_), Shape::Record(_)))
            || unqualified_name(&reader.full_name) == unqualified_name(&writer.full_name)
            || reader.aliases.contains(&writer.full_name);
        if !same {
            return Err(format!("`{}` is not `{}`", writer.full_name, reader.full_name));
        }
        match (&reader.shape, &writer.shape) {
            (Shape::Fixed { size }, Shape::Fixed { size: written }) if size == written => Ok(()),
            (Shape::Enum { symbols, has_default }, Shape::Enum { symbols: written, .. }) => {
                match written.iter().find(|symbol| !symbols.contains(*symbol)) {
                    Some(symbol) if !has_default => {
                        Err(format!("enum `{}` has no symbol `{symbol}`", reader.full_name))
                    }
                    _ => Ok(()),
                }
            }
            (Shape::Record(fields), Shape::Record(written)) => {
                let by_name: HashMap<&str, &Field> = written.iter().map(|field| (field.name.as_str(), field)).collect();
                for field in fields {
                    let names = std::iter::once(&field.name).chain(&field.aliases);
                    match names.into_iter().find_map(|name| by_name.get(name.as_str())) {
                        Some(found) => self.check(&field.kind, &found.kind, depth)?,
                        None if field.has_default || self.has_enum_default(&field.kind) => {}
                        None => {
                            let record = &reader.full_name;
                            return Err(format!("field `{}` of `{record}` is new and has no default", field.name));
                        }
                    }
                }
                Ok(())
            }
            _ => Err(format!("`{}` has another kind or size", writer.full_name)),
        }
    }

    fn has_enum_default(&self, kind: &Type) -> bool {
        matches!(kind, Type::Named(index)
            if matches!(self.reader.name(*index).shape, Shape::Enum { has_default: true, .. }))
    }
}

/// Returns whether the types are equal, or Avro promotes the writer's type to the reader's.
fn can_read_primitive(reader: Primitive, writer: Primitive) -> bool {
    use Primitive::{Bytes, Double, Float, Int, Long, String};
    match (reader, writer) {
        (Long, Int) | (Float, Int | Long) | (Double, Int | Long | Float) | (Bytes, String) | (String, Bytes) => true,
        _ => reader == writer,
    }
}

/// Returns a name without its namespace, which is allowed to change.
fn unqualified_name(name: &str) -> &str {
    name.rsplit_once('.').map_or(name, |(_, simple)| simple)
}

fn describe(schema: &Avro, kind: &Type) -> String {
    match kind {
        Type::Primitive(primitive) => format!("{primitive:?}").to_lowercase(),
        Type::Array(_) => "an array".to_owned(),
        Type::Map(_) => "a map".to_owned(),
        Type::Union(_) => "a union".to_owned(),
        Type::Named(index) => format!("`{}`", schema.name(*index).full_name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(fields: &str) -> String {
        format!(r#"{{"type":"record","name":"n.R","fields":[{fields}]}}"#)
    }

    fn field(name: &str, kind: &str) -> String {
        format!(r#"{{"name":"{name}","type":{kind}}}"#)
    }

    #[test]
    fn resolution() {
        let int = field("a", r#""int""#);
        let base = record(&int);
        let more = record(&format!("{int},{}", field("b", r#""string""#)));
        let with_default = record(&format!(r#"{int},{{"name":"b","type":"string","default":""}}"#));
        let by_alias = record(r#"{"name":"z","aliases":["a"],"type":"int"}"#);
        let other_namespace = base.replace("n.R", "m.R");
        let nested = |inner: &str| record(&field("a", inner));
        let enumeration = |rest: &str| format!(r#"{{"type":"enum","name":"E","symbols":{rest}}}"#);
        let list = |value: &str| {
            format!(
                r#"{{"type":"record","name":"L","fields":[{{"name":"v","type":"{value}"}},{{"name":"next","type":["null","L"]}}]}}"#
            )
        };
        let q = |name: &str| format!("\"{name}\"");
        // Each case has the reader's schema, the writer's, and whether they are compatible.
        let cases = [
            (base.clone(), base.clone(), true),
            (base.clone(), more.clone(), true),
            (more.clone(), base.clone(), false),
            (with_default.clone(), base.clone(), true),
            (by_alias.clone(), base.clone(), true),
            (base.clone(), by_alias, false),
            (base.clone(), other_namespace, true),
            (base.clone(), base.replace("n.R", "n.Q"), true),
            (record(&field("a", r#""long""#)), base.clone(), true),
            (base.clone(), record(&field("a", r#""long""#)), false),
            (nested(r#"["null","int"]"#), base.clone(), true),
            (base.clone(), nested(r#"["null","int"]"#), false),
            (nested(r#"["int","null"]"#), nested(r#"["null","int"]"#), true),
            (nested(r#"["null","int"]"#), nested(r#"["null","int","string"]"#), false),
            (q("double"), q("float"), true),
            (q("float"), q("double"), false),
            (q("bytes"), q("string"), true),
            (q("int"), q("boolean"), false),
            (r#"{"type":"array","items":"long"}"#.into(), r#"{"type":"array","items":"int"}"#.into(), true),
            (r#"{"type":"map","values":"int"}"#.into(), r#"{"type":"map","values":"long"}"#.into(), false),
            (enumeration(r#"["A","B"]"#), enumeration(r#"["A"]"#), true),
            (enumeration(r#"["A"]"#), enumeration(r#"["A","B"]"#), false),
            (enumeration(r#"["A"],"default":"A""#), enumeration(r#"["A","B"]"#), true),
            (r#"{"type":"fixed","name":"F","size":3}"#.into(), r#"{"type":"fixed","name":"F","size":4}"#.into(), false),
            (r#"{"type":"fixed","name":"F","size":3}"#.into(), r#"{"type":"fixed","name":"G","size":3}"#.into(), false),
            (list("long"), list("int"), true),
            (list("int"), list("long"), false),
            (r#"{"type":{"type":"int","logicalType":"date"}}"#.into(), q("int"), true),
        ];
        for (reader, writer, expected) in cases {
            let found = Avro::parse(reader.as_bytes()).unwrap().can_read(&Avro::parse(writer.as_bytes()).unwrap());
            assert_eq!(found.is_ok(), expected, "{reader} reads {writer}: {found:?}");
        }
    }

    #[test]
    fn invalid_schemas_are_refused() {
        for (text, why) in [
            ("", "not JSON"),
            ("{}", "without `type`"),
            ("7", "neither a name"),
            (r#""nope""#, "undefined name `nope`"),
            (r#"{"type":"record","name":"R"}"#, "record without `fields`"),
            (r#"{"type":"record","fields":[]}"#, "no `name`"),
            (r#"{"type":"record","name":"int","fields":[]}"#, "primitive"),
            (r#"["int","int"]"#, "twice"),
            (r#"["int",["string"]]"#, "may not contain a union"),
            (r#"{"type":"record","name":"R","fields":[{"name":"a"}]}"#, "field `a` has no type"),
        ] {
            let error = Avro::parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    /// An untrusted schema can exhaust neither the stack nor the CPU.
    #[test]
    fn deep_chains_and_quadratic_unions_are_too_complex() {
        let mut chain = String::from("[");
        for index in 0..20_000 {
            let kind = if index == 0 { "\"int\"".to_owned() } else { format!("\"R{}\"", index - 1) };
            chain += &format!(r#"{{"type":"record","name":"R{index}","fields":[{{"name":"a","type":{kind}}}]}},"#);
        }
        chain.pop();
        chain.push(']');
        // The last record of the chain contains all others.
        let deep = Avro::parse(chain.as_bytes()).unwrap();
        let wide = |count: usize| {
            let branches: Vec<String> =
                (0..count).map(|index| format!(r#"{{"type":"fixed","name":"F{index}","size":1}}"#)).collect();
            Avro::parse(format!("[{}]", branches.join(",")).as_bytes()).unwrap()
        };
        for (reader, writer) in [(&deep, &deep), (&wide(2000), &wide(2000))] {
            let error = reader.can_read(writer).unwrap_err();
            assert!(error.contains("too complex"), "{error}");
        }
    }
}
