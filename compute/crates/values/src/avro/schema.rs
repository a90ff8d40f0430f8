//! Parses Avro schemas, which also describe the records of Pulsar's JSON schemas.

use std::collections::HashMap;

use serde_json::Value;

use super::MAX_FIELDS;
use crate::{Column, Type};

/// The most digits that a database lets a column declare. A larger decimal is taken as bytes.
const MAX_PRECISION: u64 = 1000;

/// A parsed schema. Nodes refer to each other by their index, because records may be recursive.
#[derive(Clone, Debug)]
pub struct Schema {
    pub nodes: Vec<Node>,
    pub root: usize,
}

#[derive(Clone, Debug)]
pub enum Node {
    Null,
    Boolean,
    /// An `int` or a `long`, with its logical type.
    Integer(Type),
    Float,
    Double,
    /// Text or a UUID.
    String(Type),
    /// `bytes`, or a `fixed` of this size, with its logical type.
    Bytes(Option<usize>, Type),
    Enum(Vec<String>),
    Array(usize),
    Map(usize),
    Union(Vec<usize>),
    Record(Vec<RecordField>),
}

#[derive(Clone, Debug)]
pub struct RecordField {
    pub name: String,
    pub aliases: Vec<String>,
    pub of: usize,
    pub default: Option<Value>,
}

#[derive(Default)]
struct Parser {
    nodes: Vec<Node>,
    named: HashMap<String, usize>,
}

impl Schema {
    /// Returns `None` if the schema is invalid or too large.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut parser = Parser::default();
        let root = parser.parse(&serde_json::from_slice(text).ok()?, "")?;
        Some(Schema { nodes: parser.nodes, root })
    }

    /// Returns the fields of a record as columns. What is nested, except for an array of scalars, is JSON.
    pub fn columns(&self) -> Vec<Column> {
        let Node::Record(fields) = &self.nodes[self.without_null(self.root)] else { return Vec::new() };
        let of = |index| match self.nodes[self.without_null(index)] {
            Node::Array(items) => self.scalar_type(items).map(|items| Type::Array(Box::new(items))),
            _ => self.scalar_type(index),
        };
        fields.iter().map(|field| Column::new(&field.name, of(field.of).unwrap_or(Type::Json))).collect()
    }

    /// Returns the schema whose values are the numbers and bytes below the logical types of this one.
    #[must_use]
    pub fn without_logical_types(mut self) -> Self {
        for node in &mut self.nodes {
            match node {
                Node::Integer(of) => *of = Type::Int(64),
                Node::Bytes(_, of) => *of = Type::Bytes,
                _ => {}
            }
        }
        self
    }

    pub fn has_fractions(&self) -> bool {
        self.nodes.iter().any(|node| matches!(node, Node::Float | Node::Double | Node::Bytes(_, Type::Decimal(_))))
    }

    /// Returns the type that remains of a union without `null`, if that is one type.
    pub fn without_null(&self, index: usize) -> usize {
        let Node::Union(branches) = &self.nodes[index] else { return index };
        let mut others = branches.iter().filter(|branch| !matches!(self.nodes[**branch], Node::Null));
        match (others.next(), others.next()) {
            (Some(only), None) => *only,
            _ => index,
        }
    }

    pub(crate) fn scalar_type(&self, index: usize) -> Option<Type> {
        Some(match &self.nodes[self.without_null(index)] {
            Node::Boolean => Type::Bool,
            Node::Integer(of) | Node::String(of) | Node::Bytes(_, of) => of.clone(),
            Node::Float => Type::Float,
            Node::Double => Type::Double,
            Node::Enum(_) => Type::Text,
            Node::Null | Node::Array(_) | Node::Map(_) | Node::Union(_) | Node::Record(_) => return None,
        })
    }
}

impl Parser {
    /// The JSON parser has limited the depth of `json`.
    fn parse(&mut self, json: &Value, namespace: &str) -> Option<usize> {
        let name = match json {
            Value::Array(branches) => {
                let branches = branches.iter().map(|branch| self.parse(branch, namespace)).collect::<Option<_>>()?;
                return self.add(Node::Union(branches));
            }
            Value::String(name) => name.as_str(),
            _ => match json.get("type")? {
                Value::String(name) => name.as_str(),
                inner => return self.parse(inner, namespace),
            },
        };
        let parsed = match name {
            "null" => Node::Null,
            "boolean" => Node::Boolean,
            "int" | "long" => Node::Integer(integer_type(name, json["logicalType"].as_str().unwrap_or_default())),
            "float" => Node::Float,
            "double" => Node::Double,
            "string" => Node::String(if json["logicalType"] == "uuid" { Type::Uuid } else { Type::Text }),
            "bytes" => bytes(json, None),
            "array" => Node::Array(self.parse(json.get("items")?, namespace)?),
            "map" => Node::Map(self.parse(json.get("values")?, namespace)?),
            "record" | "error" | "enum" | "fixed" if json.is_object() => return self.define(name, json, namespace),
            _ => return self.named.get(&format!("{namespace}.{name}")).or_else(|| self.named.get(name)).copied(),
        };
        self.add(parsed)
    }

    fn define(&mut self, what: &str, json: &Value, enclosing: &str) -> Option<usize> {
        let name = json["name"].as_str()?;
        let (namespace, name) =
            name.rsplit_once('.').unwrap_or((json["namespace"].as_str().unwrap_or(enclosing), name));
        if namespace.len() + name.len() > 1024 {
            return None;
        }
        let index = self.add(Node::Null)?;
        self.named.insert(if namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }, index);
        self.nodes[index] = match what {
            "enum" => Node::Enum(strings(&json["symbols"])?),
            "fixed" => bytes(json, Some(json["size"].as_u64()?.try_into().ok()?)),
            _ => {
                let fields = json["fields"].as_array().filter(|fields| fields.len() <= MAX_FIELDS)?;
                let field = |field: &Value| {
                    Some(RecordField {
                        name: field["name"].as_str().filter(|name| name.len() <= 1024)?.to_owned(),
                        aliases: strings(&field["aliases"]).unwrap_or_default(),
                        of: self.parse(field.get("type")?, namespace)?,
                        default: field.get("default").cloned(),
                    })
                };
                Node::Record(fields.iter().map(field).collect::<Option<_>>()?)
            }
        };
        Some(index)
    }

    fn add(&mut self, parsed: Node) -> Option<usize> {
        self.nodes.push(parsed);
        (self.nodes.len() <= 4 * MAX_FIELDS).then(|| self.nodes.len() - 1)
    }
}

fn strings(json: &Value) -> Option<Vec<String>> {
    json.as_array()?.iter().map(|text| text.as_str().map(str::to_owned)).collect()
}

fn integer_type(name: &str, logical_type: &str) -> Type {
    let (what, digits) = match logical_type.rsplit_once('-') {
        Some((what, "millis")) => (what, 3),
        Some((what, "micros")) => (what, 6),
        Some((what, "nanos")) => (what, 9),
        _ => ("", 0),
    };
    match (name, what) {
        ("int", _) if logical_type == "date" => Type::Date,
        (_, "time") => Type::Time(digits),
        ("long", "timestamp") => Type::Instant(digits),
        ("long", "local-timestamp") => Type::DateTime(digits),
        ("int", _) => Type::Int(32),
        _ => Type::Int(64),
    }
}

/// As the specification demands, a logical type that is invalid is ignored.
fn bytes(json: &Value, size: Option<usize>) -> Node {
    let [precision, scale] = ["precision", "scale"].map(|name| json[name].as_u64().unwrap_or(0));
    let of = match (json["logicalType"].as_str().unwrap_or_default(), size) {
        ("decimal", _) if (scale.max(1)..=MAX_PRECISION).contains(&precision) => {
            Type::Decimal(Some((precision as u16, scale as u16)))
        }
        ("big-decimal", None) => Type::Decimal(None),
        ("uuid", Some(16)) => Type::Uuid,
        ("duration", Some(12)) => Type::Interval,
        _ => Type::Bytes,
    };
    Node::Bytes(size, of)
}
