//! Decodes Avro's binary encoding into columns, resolving the writer's schema into the table's.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use datafusion::arrow::datatypes::{Decimal128Type, DecimalType as _};
use serde_json::Value;
use values::Type;
use values::avro::{self, Node, RecordField, Schema as AvroSchema};

use super::avro_schema::{MAX_PRECISION, unit};
use super::column::{Column, Corrupt, Effort, Kind, Scalar};
use super::{MAX_DEPTH, MAX_TYPES, json};

/// Decodes the messages of one schema version.
#[derive(Debug)]
pub(super) struct AvroDecoder {
    writer: Arc<AvroSchema>,
    root: Step,
}

/// What to do with a written value. Numbers are indexes of the writer's types.
#[derive(Debug)]
enum Step {
    Null,
    Scalar(usize),
    Json(usize),
    /// The value cannot become the column's type.
    Mismatch(usize),
    Union(Vec<Step>),
    Array(Box<Step>),
    Record {
        /// The type of each written field, and the column that it goes to.
        fields: Vec<(usize, Option<(usize, Step)>)>,
        /// The columns that the writer does not know, with their defaults as JSON.
        defaults: Vec<(usize, String)>,
    },
}

struct Resolver<'a> {
    writer: &'a AvroSchema,
    reader: Option<&'a AvroSchema>,
    steps_left: usize,
}

struct Input<'a> {
    types: &'a [Node],
    bytes: avro::Input<'a>,
    effort: &'a mut Effort,
}

impl AvroDecoder {
    /// `kind` is the type of the column, and `reader` the schema that it comes from, if that is an Avro schema.
    pub(super) fn new(writer: Arc<AvroSchema>, reader: Option<&AvroSchema>, kind: &Kind) -> Self {
        let mut resolver = Resolver { writer: &writer, reader, steps_left: 20 * MAX_TYPES };
        let root = resolver.step(writer.root, reader.map(|reader| reader.root), kind);
        AvroDecoder { writer, root }
    }

    pub(super) fn decode(&self, bytes: &[u8], column: &mut Column, effort: &mut Effort) -> Result<(), Corrupt> {
        let mut input = Input { types: &self.writer.nodes, bytes: avro::Input(bytes), effort };
        input.read(&self.root, column)?;
        if input.bytes.0.is_empty() { Ok(()) } else { Err("bytes follow the Avro data") }
    }
}

impl<'a> Resolver<'a> {
    /// The recursion is as deep as `kind`, and one level more for each union.
    fn step(&mut self, written: usize, read: Option<usize>, kind: &Kind) -> Step {
        let Some(left) = self.steps_left.checked_sub(1) else { return Step::Mismatch(written) };
        self.steps_left = left;
        let writer = self.writer;
        let expected = self.reader.zip(read).map(|(reader, read)| &reader.nodes[reader.without_null(read)]);
        match (&writer.nodes[written], kind) {
            (Node::Null, _) => Step::Null,
            (Node::Union(branches), _) => Step::Union(branches.iter().map(|one| self.step(*one, read, kind)).collect()),
            (_, Kind::Json) => Step::Json(written),
            (Node::Array(items), Kind::List(kind)) => {
                let read = if let Some(Node::Array(read)) = expected { Some(*read) } else { None };
                Step::Array(Box::new(self.step(*items, read, kind)))
            }
            (Node::Record(fields), Kind::Struct(columns)) if fields.len() + columns.len() <= self.steps_left => {
                self.steps_left -= fields.len() + columns.len();
                let expected = if let Some(Node::Record(expected)) = expected { expected.as_slice() } else { &[] };
                self.record(fields, expected, columns)
            }
            (Node::Array(_) | Node::Map(_) | Node::Record(_), _) => Step::Mismatch(written),
            _ => Step::Scalar(written),
        }
    }

    /// `expected` is empty, or has the reader's field for each column.
    fn record(&mut self, written: &[RecordField], expected: &'a [RecordField], columns: &[(String, Kind)]) -> Step {
        let mut unused: HashMap<&str, usize> = written.iter().map(|field| field.name.as_str()).zip(0..).collect();
        let mut fields: Vec<_> = written.iter().map(|field| (field.of, None)).collect();
        let mut defaults = Vec::new();
        let by_name: Vec<Option<usize>> = columns.iter().map(|(name, _)| unused.remove(name.as_str())).collect();
        for (column, (found, (_, kind))) in by_name.into_iter().zip(columns).enumerate() {
            let expected = expected.get(column);
            let by_alias = || expected?.aliases.iter().find_map(|alias| unused.remove(alias.as_str()));
            if let Some(at) = found.or_else(by_alias) {
                fields[at].1 = Some((column, self.step(written[at].of, expected.map(|field| field.of), kind)));
            } else if let Some(default) = expected.and_then(|field| field.default.as_ref()) {
                let text = default_as_json(default, kind);
                self.steps_left = self.steps_left.saturating_sub(text.len() / 64);
                defaults.push((column, text));
            }
        }
        Step::Record { fields, defaults }
    }
}

/// Converts a default to what a JSON message would contain. In a default, each character of a string is a byte.
fn default_as_json(default: &Value, kind: &Kind) -> String {
    let bytes = |text: &str| text.chars().map(|letter| letter as u8).collect::<Vec<u8>>();
    match (default, kind) {
        (Value::String(text), Kind::Bytes) => Value::from(STANDARD.encode(bytes(text))).to_string(),
        (Value::String(text), Kind::Decimal { precision, scale }) => unscaled(&bytes(text))
            .map_or_else(|| "null".to_owned(), |number| Decimal128Type::format_decimal(number, *precision, *scale)),
        _ => default.to_string(),
    }
}

/// Reads a big-endian number in two's complement.
fn unscaled(bytes: &[u8]) -> Option<i128> {
    let sign = if bytes.first().is_some_and(|first| *first >= 0x80) { -1 } else { 0 };
    bytes.iter().try_fold(sign, |number: i128, byte| Some(number.checked_mul(256)? | i128::from(*byte)))
}

impl<'a> Input<'a> {
    fn read(&mut self, step: &Step, column: &mut Column) -> Result<(), Corrupt> {
        match step {
            Step::Null => column.push_null(),
            Step::Scalar(written) => match self.scalar(*written)? {
                Some(value) => column.push(value, self.effort),
                None => column.push_mismatch(self.effort),
            },
            Step::Json(written) => {
                let mut text = String::new();
                self.write_json(*written, 0, &mut text)?;
                column.push(Scalar::Text(&text), self.effort);
            }
            Step::Mismatch(written) => {
                self.skip(*written, 0)?;
                column.push_mismatch(self.effort);
            }
            Step::Union(branches) => {
                let branch = self.bytes.choose(branches)?;
                self.read(branch, column)?;
            }
            Step::Array(step) => {
                let items = column.items().expect("the step was made for a list");
                self.each_item(|input| {
                    input.effort.spend(items.width())?;
                    input.read(step, items)
                })?;
                column.close();
            }
            Step::Record { fields, defaults } => {
                self.effort.spend(fields.len())?;
                for (written, target) in fields {
                    match target.as_ref().and_then(|(index, step)| Some((column.field(*index)?, step))) {
                        Some((field, step)) => self.read(step, field)?,
                        None => self.skip(*written, 0)?,
                    }
                }
                for (index, default) in defaults {
                    if let Some(field) = column.field(*index) {
                        self.effort.spend(default.len() / 8)?;
                        json::decode(default.as_bytes(), field, self.effort)?;
                    }
                }
                column.close();
            }
        }
        Ok(())
    }

    /// Returns `None` for a decimal that is too large, and for types that are not scalar.
    #[inline]
    fn scalar(&mut self, written: usize) -> Result<Option<Scalar<'a>>, Corrupt> {
        let types = self.types;
        Ok(Some(match &types[written] {
            Node::Boolean => Scalar::Bool(self.bytes.array::<1>()? != [0]),
            Node::Integer(Type::Time(digits) | Type::Instant(digits) | Type::DateTime(digits)) => {
                Scalar::Time(self.bytes.long()?, unit(*digits))
            }
            Node::Integer(_) => Scalar::Int(self.bytes.long()?),
            Node::Float => Scalar::Float(f32::from_le_bytes(self.bytes.array()?).into()),
            Node::Double => Scalar::Float(f64::from_le_bytes(self.bytes.array()?)),
            Node::String(_) => Scalar::Bytes(self.bytes.sized(None)?),
            Node::Bytes(size, Type::Decimal(Some((..=MAX_PRECISION, scale)))) => {
                let scale = *scale as i8;
                return Ok(unscaled(self.bytes.sized(*size)?).map(|unscaled| Scalar::Decimal { unscaled, scale }));
            }
            Node::Bytes(size, _) => Scalar::Bytes(self.bytes.sized(*size)?),
            Node::Enum(symbols) => {
                let symbol = self.bytes.choose(symbols)?;
                self.effort.spend(symbol.len() / 8)?;
                Scalar::Text(symbol)
            }
            Node::Null | Node::Array(_) | Node::Map(_) | Node::Union(_) | Node::Record(_) => return Ok(None),
        }))
    }

    fn skip(&mut self, written: usize, depth: usize) -> Result<(), Corrupt> {
        let types = self.types;
        match &types[written] {
            _ if depth > MAX_DEPTH => Err("the Avro data is nested too deeply"),
            Node::Union(branches) => {
                let branch = *self.bytes.choose(branches)?;
                self.skip(branch, depth + 1)
            }
            Node::Array(items) => self.each_item(|input| input.skip(*items, depth + 1)),
            Node::Map(values) => self.each_item(|input| {
                input.bytes.sized(None)?;
                input.skip(*values, depth + 1)
            }),
            Node::Record(fields) => {
                self.effort.spend(fields.len())?;
                fields.iter().try_for_each(|field| self.skip(field.of, depth + 1))
            }
            _ => self.scalar(written).map(drop),
        }
    }

    fn write_json(&mut self, written: usize, depth: usize, out: &mut String) -> Result<(), Corrupt> {
        let types = self.types;
        match &types[written] {
            _ if depth > MAX_DEPTH => return Err("the Avro data is nested too deeply"),
            Node::Union(branches) => {
                let branch = *self.bytes.choose(branches)?;
                self.write_json(branch, depth + 1, out)?;
            }
            Node::Array(items) => {
                out.push('[');
                self.each_item(|input| input.write_member(None, *items, depth, out))?;
                close(out, ']');
            }
            Node::Map(values) => {
                out.push('{');
                self.each_item(|input| {
                    let key = String::from_utf8_lossy(input.bytes.sized(None)?);
                    input.write_member(Some(&key), *values, depth, out)
                })?;
                close(out, '}');
            }
            Node::Record(fields) => {
                out.push('{');
                for field in fields {
                    self.effort.spend(1 + field.name.len() / 8)?;
                    self.write_member(Some(&field.name), field.of, depth, out)?;
                }
                close(out, '}');
            }
            other => {
                let value = match self.scalar(written)? {
                    None => Value::Null,
                    Some(Scalar::Bool(flag)) => flag.into(),
                    Some(Scalar::Int(number) | Scalar::Time(number, _)) => number.into(),
                    Some(Scalar::UInt(number)) => number.into(),
                    Some(Scalar::Float(number)) if !number.is_finite() => values::Value::Double(number).text().into(),
                    Some(Scalar::Float(number)) => number.into(),
                    Some(Scalar::Text(text)) => text.into(),
                    Some(Scalar::Bytes(text)) if matches!(other, Node::String(_)) => {
                        String::from_utf8_lossy(text).into()
                    }
                    Some(Scalar::Bytes(bytes)) => STANDARD.encode(bytes).into(),
                    Some(Scalar::Decimal { unscaled, scale }) => {
                        Decimal128Type::format_decimal(unscaled, 38, scale).into()
                    }
                };
                let _ = write!(out, "{value}");
            }
        }
        Ok(())
    }

    /// Writes an item or a member, and a comma.
    fn write_member(&mut self, key: Option<&str>, of: usize, depth: usize, out: &mut String) -> Result<(), Corrupt> {
        if let Some(key) = key {
            let _ = write!(out, "{}:", Value::from(key));
        }
        self.write_json(of, depth + 1, out)?;
        out.push(',');
        Ok(())
    }

    /// Reads the blocks of an array or a map.
    fn each_item(&mut self, mut item: impl FnMut(&mut Self) -> Result<(), Corrupt>) -> Result<(), Corrupt> {
        loop {
            let count = self.bytes.block()?;
            if count == 0 {
                return Ok(());
            }
            for _ in 0..count {
                self.effort.spend(1)?;
                item(self)?;
            }
        }
    }
}

fn close(out: &mut String, bracket: char) {
    if out.ends_with(',') {
        out.pop();
    }
    out.push(bracket);
}
