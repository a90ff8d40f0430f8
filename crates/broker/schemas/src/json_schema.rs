//! JSON Schema documents: their references, their types, and the Avro definition that Pulsar's `JSON` type needs for
//! them. `inclusion` decides compatibility. A `$ref` is looked up in the given documents, and is never fetched.

mod inclusion;

use serde_json::{Value, json};

use crate::json::Json;
use crate::limits::{Problem, Work};

/// Each type with its bits. A number is an integer or a fraction.
const TYPES: [(&str, u8); 7] = [
    ("null", NULL),
    ("boolean", BOOLEAN),
    ("integer", INTEGER),
    ("number", NUMBER),
    ("string", STRING),
    ("array", ARRAY),
    ("object", OBJECT),
];
const NULL: u8 = 1;
const BOOLEAN: u8 = 2;
const INTEGER: u8 = 4;
const NUMBER: u8 = 8 | INTEGER;
const STRING: u8 = 16;
const ARRAY: u8 = 32;
const OBJECT: u8 = 64;
const ANY_TYPE: u8 = 127;

/// The longest chain of `$ref`s that is followed.
const MAX_HOPS: usize = 16;

/// What is deeper, or comes after this much text, has no particular type in the Avro definition.
const MAX_AVRO_DEPTH: usize = 16;
const MAX_AVRO_BYTES: usize = 1 << 20;

/// A schema after the documents that it refers to, each with the name under which it is imported.
pub(crate) struct JsonSchema<'a>(Vec<(&'a str, Json)>);

/// A schema within a document.
#[derive(Clone, Copy)]
struct Node<'a> {
    all: &'a JsonSchema<'a>,
    document: &'a Json,
    json: &'a Json,
    /// The types of values that are being considered.
    mask: u8,
}

impl<'a> JsonSchema<'a> {
    pub(crate) fn parse(text: &'a str, imports: &'a [(String, String)]) -> Result<Self, Problem> {
        let texts = imports.iter().map(|(name, text)| (&**name, &**text)).chain([("", text)]);
        let documents = texts.map(|(name, text)| Ok((name, Json::parse(text.as_bytes())?)));
        let schema = Self(documents.collect::<Result<_, Problem>>()?);
        schema.root().validate()?;
        Ok(schema)
    }

    /// Returns the text without white space, and with sorted members.
    pub(crate) fn canonical(&self) -> String {
        self.root().json.to_string()
    }

    pub(crate) fn to_avro(&self) -> String {
        let mut describer = Describer { path: Vec::new(), records: 0, room: Work { steps_left: MAX_AVRO_BYTES } };
        describer.describe(self.root()).to_string()
    }

    fn root(&self) -> Node<'_> {
        let (_, document) = self.0.last().expect("the schema itself is a document");
        Node { all: self, document, json: document, mask: ANY_TYPE }
    }
}

impl<'a> Node<'a> {
    fn at(self, json: &'a Json) -> Self {
        Node { json, mask: ANY_TYPE, ..self }
    }

    fn list(self, keyword: &str) -> &'a [Json] {
        self.json.get(keyword).and_then(Json::as_array).unwrap_or_default()
    }

    fn members(self, keyword: &str) -> impl Iterator<Item = (&'a str, &'a Json)> + use<'a> {
        self.json.get(keyword).into_iter().flat_map(Json::members)
    }

    fn alternatives(self) -> &'a [Json] {
        self.list(if self.json.get("oneOf").is_some() { "oneOf" } else { "anyOf" })
    }

    /// Returns the values of `const` or `enum`.
    fn values(self) -> Option<&'a [Json]> {
        self.json.get("const").map(std::slice::from_ref).or(self.json.get("enum").and_then(Json::as_array))
    }

    fn required(self) -> impl Iterator<Item = &'a str> {
        self.list("required").iter().filter_map(Json::as_str)
    }

    fn type_names(self) -> Option<&'a [Json]> {
        self.json.get("type").map(|names| names.as_array().unwrap_or(std::slice::from_ref(names)))
    }

    /// Returns the types that the node's own keywords allow.
    fn types(self) -> u8 {
        let union = |all: &[Json], bits: fn(&Json) -> u8| all.iter().fold(0, |sum, one| sum | bits(one));
        let named = self.type_names().map_or(ANY_TYPE, |names| union(names, type_by_name));
        let listed = self.values().map_or(ANY_TYPE, |values| union(values, type_of_value));
        if matches!(self.json, Json::Bool(false)) { 0 } else { named & listed & self.mask }
    }

    /// Follows `$ref` as far as it leads to something.
    fn resolved(self) -> Self {
        std::iter::successors(Some(self), |node| node.target()).take(MAX_HOPS).last().unwrap_or(self)
    }

    fn target(self) -> Option<Self> {
        let target = self.json.get("$ref")?.as_str()?;
        let (name, pointer) = target.split_once('#').unwrap_or((target, ""));
        let is_named = |(known, json): &&(&str, Json)| {
            *known == name.trim_start_matches("./")
                || *known == name
                || json.get("$id").and_then(Json::as_str) == Some(name)
        };
        let document = if name.is_empty() { self.document } else { &self.all.0.iter().find(is_named)?.1 };
        let mut steps = pointer.split('/');
        steps.next().filter(|anchor| anchor.is_empty())?;
        let json = steps.try_fold(document, |json, step| match json.as_array() {
            Some(items) => items.get(step.parse::<usize>().ok()?),
            None => json.get(&step.replace("~1", "/").replace("~0", "~")),
        })?;
        Some(Node { document, json, ..self })
    }

    fn validate(self) -> Result<(), Problem> {
        if !matches!(self.json, Json::Bool(_) | Json::Object(_)) {
            return Err("a schema must be an object or a boolean".into());
        }
        if let Some(name) = self.type_names().into_iter().flatten().find(|name| type_by_name(name) == 0) {
            return Err(format!("{:.100} is not a type of JSON Schema", name.to_string()).into());
        }
        let named = ["properties", "definitions", "$defs"].into_iter().flat_map(|keyword| self.members(keyword));
        let listed = ["allOf", "anyOf", "oneOf", "items"].into_iter().flat_map(|keyword| self.list(keyword));
        let single = ["items", "additionalProperties", "not"].into_iter().filter_map(|keyword| self.json.get(keyword));
        let mut all = named.map(|(_, json)| json).chain(listed).chain(single.filter(|json| json.as_array().is_none()));
        all.try_for_each(|json| self.at(json).validate())
    }

    /// Estimates the work of looking at the node's own keywords.
    fn size(self) -> usize {
        let size = |json: &Json| match json {
            Json::String(text) => text.len() / 16,
            Json::Array(items) => items.len(),
            _ => json.members().count(),
        };
        4 + self.json.members().map(|(_, json)| 1 + size(json)).sum::<usize>()
    }
}

fn type_by_name(name: &Json) -> u8 {
    TYPES.iter().find(|(known, _)| name.as_str() == Some(known)).map_or(0, |(_, bits)| *bits)
}

fn type_of_value(value: &Json) -> u8 {
    match value {
        Json::Null => NULL,
        Json::Bool(_) => BOOLEAN,
        Json::Number(number) if number.is_f64() => NUMBER,
        Json::Number(_) => INTEGER,
        Json::String(_) => STRING,
        Json::Array(_) => ARRAY,
        Json::Object(_) => OBJECT,
    }
}

/// Builds an Avro definition.
struct Describer {
    /// The schemas that enclose the current one.
    path: Vec<*const Json>,
    records: usize,
    room: Work,
}

impl Describer {
    fn describe(&mut self, node: Node<'_>) -> Value {
        let node = node.resolved();
        let size = 32 + node.size() + node.members("properties").map(|(name, _)| 96 + name.len()).sum::<usize>();
        let address = std::ptr::from_ref(node.json);
        if self.path.len() > MAX_AVRO_DEPTH || self.path.contains(&address) || self.room.spend(size).is_err() {
            return any_value();
        }
        self.path.push(address);
        let described = self.describe_resolved(node);
        self.path.pop();
        described
    }

    fn describe_resolved(&mut self, node: Node<'_>) -> Value {
        let has_properties = node.members("properties").next().is_some();
        let types = if node.types() == ANY_TYPE && has_properties { OBJECT } else { node.types() };
        let mut part = |keyword| node.json.get(keyword).map_or_else(any_value, |json| self.describe(node.at(json)));
        let described = match types & !NULL {
            BOOLEAN => json!("boolean"),
            INTEGER => json!("long"),
            NUMBER => json!("double"),
            STRING => json!("string"),
            ARRAY => json!({"type": "array", "items": part("items")}),
            OBJECT if has_properties => self.record(node),
            OBJECT => json!({"type": "map", "values": part("additionalProperties")}),
            _ => {
                return match (node.alternatives(), node.list("allOf")) {
                    ([only], []) | ([], [only]) => self.describe(node.at(only)),
                    ([null, other] | [other, null], []) if node.at(null).types() == NULL => {
                        nullable(self.describe(node.at(other)))
                    }
                    _ => any_value(),
                };
            }
        };
        if types & NULL == 0 { described } else { nullable(described) }
    }

    fn record(&mut self, node: Node<'_>) -> Value {
        self.records += 1;
        let name = format!("Record{}", self.records);
        let required: runtime::HashSet<_> = node.required().collect();
        let fields = node.members("properties").map(|(name, json)| match self.describe(node.at(json)) {
            kind if required.contains(name) => json!({"name": name, "type": kind}),
            kind => json!({"name": name, "type": nullable(kind), "default": null}),
        });
        json!({"type": "record", "name": name, "fields": Vec::from_iter(fields)})
    }
}

/// Avro has no type for any value. Readers of JSON take a union of several types for one.
fn any_value() -> Value {
    json!(["null", "boolean", "double", "string"])
}

/// Every union that is built here begins with null.
fn nullable(kind: Value) -> Value {
    if kind.is_array() { kind } else { json!(["null", kind]) }
}
