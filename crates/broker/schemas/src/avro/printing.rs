//! Writes an Avro schema in one spelling, with the types that it takes from other schemas defined where it first uses them.

use super::{Avro, Named, Parser, Shape, Type};
use crate::json::Json;
use crate::limits::{MAX_RESOLVED_BYTES, Problem};

/// A record takes three levels of JSON, and parsers stop at 128.
const MAX_DEPTH: usize = 40;

/// Returns the text of `root`, which may use the named types of `imports`. Each import may use those before it.
pub(crate) fn self_contained(root: &Json, imports: &[Json]) -> Result<String, Problem> {
    let mut parser = Parser { named: Vec::new(), by_name: Default::default() };
    for import in imports {
        parser.read(import, "")?;
    }
    let schema = Avro { root: parser.read(root, "")?, named: parser.named };
    let mut printer = Printer { named: &schema.named, is_defined: vec![false; schema.named.len()], out: String::new() };
    printer.print(&schema.root, "", 0)?;
    Ok(printer.out)
}

struct Printer<'a> {
    named: &'a [Named<'a>],
    is_defined: Vec<bool>,
    out: String,
}

impl Printer<'_> {
    fn print(&mut self, kind: &Type<'_>, namespace: &str, depth: usize) -> Result<(), Problem> {
        if depth > MAX_DEPTH || self.out.len() > MAX_RESOLVED_BYTES {
            return Err(Problem::TooLarge("it is too large or too deep with its references".to_owned()));
        }
        match kind {
            Type::Primitive(_, Json::Object(members)) if members.len() == 1 => self.out += &members[0].1.to_string(),
            Type::Primitive(_, definition) => self.out += &definition.to_string(),
            Type::Array(inner, definition) | Type::Map(inner, definition) => {
                let member = if matches!(kind, Type::Array(..)) { "items" } else { "values" };
                self.open(definition, &[member]);
                self.out += &format!("\"{member}\":");
                self.print(inner, namespace, depth + 1)?;
                self.out.push('}');
            }
            Type::Union(branches) => {
                self.out.push('[');
                for (index, branch) in branches.iter().enumerate() {
                    self.out += if index > 0 { "," } else { "" };
                    self.print(branch, namespace, depth)?;
                }
                self.out.push(']');
            }
            Type::Named(index) => self.print_named(*index, namespace, depth)?,
        }
        Ok(())
    }

    fn print_named(&mut self, index: usize, namespace: &str, depth: usize) -> Result<(), Problem> {
        let Named { name, shape, definition } = &self.named[index];
        if std::mem::replace(&mut self.is_defined[index], true) {
            self.out += &quoted(format!("{}.{}", name.namespace, name.simple).trim_start_matches('.'));
            return Ok(());
        }
        self.open(definition, &["name", "namespace", "fields"]);
        self.out += &format!("\"name\":{}", quoted(name.simple));
        if name.namespace != namespace {
            self.out += &format!(",\"namespace\":{}", quoted(name.namespace));
        }
        if let Shape::Record(fields, _) = shape {
            self.out += ",\"fields\":[";
            for (index, field) in fields.iter().enumerate() {
                self.out += if index > 0 { "," } else { "" };
                self.open(field.definition, &["type"]);
                self.out += "\"type\":";
                self.print(&field.kind, name.namespace, depth + 1)?;
                self.out.push('}');
            }
            self.out.push(']');
        }
        self.out.push('}');
        Ok(())
    }

    /// Begins an object with the members that are copied as they are.
    fn open(&mut self, definition: &Json, except: &[&str]) {
        self.out.push('{');
        for (name, value) in definition.members().filter(|(name, _)| !except.contains(name)) {
            self.out += &format!("{}:{value},", quoted(name));
        }
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
