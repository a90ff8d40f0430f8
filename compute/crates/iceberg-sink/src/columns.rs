//! Splits rows into Parquet's columns with their definition and repetition levels, and writes them as one file.

use std::ops::Range;
use std::sync::Arc;

use connector::Bytes;
use connector::values::{Fields, Value};
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as Physical};
use parquet::column::writer::{ColumnWriter, ColumnWriterImpl};
use parquet::data_type::{ByteArray, DataType};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::{Type, TypePtr};

use crate::cell::{Cell, Conversion, decimal_bytes};
use crate::metrics::{Metrics, Modes};
use crate::scalar::Scalar;
use crate::schema::{Field, Kind, Primitive, column_for, is_alike};

/// About this many values are handed to the library at a time. Its form of a string is larger than most strings.
const SLICE: usize = 4096;
/// The limit on the values and nulls of one row. One byte of a message can stand for a null in thousands of columns.
const MAX_CELLS: usize = 4 << 20;

/// Where the fields of a schema are among the columns of a file.
pub(crate) struct Layout {
    fields: Vec<Node>,
    columns: usize,
}

struct Node {
    parquet: TypePtr,
    is_required: bool,
    /// The value of a field that a row lacks.
    default: Value<'static>,
    /// The columns below this node.
    columns: Range<usize>,
    content: Content,
}

enum Content {
    Primitive(Primitive),
    Struct(Vec<Node>),
    List(Box<Node>),
    Map(Box<[Node; 2]>),
}

/// The rows of one file.
pub(crate) struct Rows {
    columns: Vec<Column>,
    /// The values and nulls of the latest row.
    cells: usize,
    pub count: usize,
    /// The memory in use.
    pub bytes: usize,
}

#[derive(Clone, Default)]
struct Column {
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    /// One for each value that is not null: the number, or where its bytes end.
    numbers: Vec<i64>,
    bytes: Vec<u8>,
    /// The lengths of the levels, the numbers and the bytes after the last whole row.
    complete: [usize; 3],
}

#[derive(Clone, Copy, Default)]
struct Levels {
    definition: i16,
    repetition: i16,
    /// The number of enclosing lists and maps.
    depth: i16,
}

impl Layout {
    pub(crate) fn new(fields: &[Field]) -> Result<Self, ParquetError> {
        let mut columns = 0;
        Ok(Layout { fields: Node::all(fields, &mut columns)?, columns })
    }

    /// Returns what [`Rows::push`] stores for the column with this id, which is in no list or map.
    pub(crate) fn value_of<'a>(&'a self, id: i32, row: &'a Fields<'a>) -> Option<&'a Value<'a>> {
        value_of(&self.fields, id, row).filter(|value| !is_null(value))
    }
}

fn value_of<'a>(nodes: &'a [Node], id: i32, row: &'a Fields<'a>) -> Option<&'a Value<'a>> {
    let (place, node) = nodes.iter().enumerate().find(|(_, node)| node.contains(id))?;
    let own = || row.0.iter().filter(|(name, _)| is_for(name, place, nodes)).map(|(_, value)| value);
    // If a row has several fields for a column, it is stored with the only one that is not null, or not at all.
    let value = own().find(|value| !is_null(value)).or_else(|| own().next()).unwrap_or(&node.default);
    match (&node.content, value) {
        (Content::Struct(nodes), Value::Record(fields)) => value_of(nodes, id, fields),
        (Content::Struct(_), _) => None,
        _ => Some(value),
    }
}

/// Returns whether a field belongs to the node at `place`.
fn is_for(field: &str, place: usize, nodes: &[Node]) -> bool {
    let name = nodes[place].parquet.name();
    field == name || is_alike(field, name) && column_for(field, names(nodes)) == Some(place)
}

fn names(nodes: &[Node]) -> impl Iterator<Item = &str> + Clone {
    nodes.iter().map(|node| node.parquet.name())
}

impl Node {
    fn all(fields: &[Field], next: &mut usize) -> Result<Vec<Node>, ParquetError> {
        let node = |field: &Field| -> Result<Node, ParquetError> {
            let node = Node::new(&field.name, field.id, field.required, &field.kind, next)?;
            Ok(Node { default: field.write_default(), ..node })
        };
        fields.iter().filter(|field| field.required || field.kind.is_written()).map(node).collect()
    }

    fn id(&self) -> i32 {
        self.parquet.get_basic_info().id()
    }

    fn contains(&self, id: i32) -> bool {
        self.id() == id || matches!(&self.content, Content::Struct(nodes) if nodes.iter().any(|node| node.contains(id)))
    }

    fn new(name: &str, id: i32, is_required: bool, kind: &Kind, next: &mut usize) -> Result<Node, ParquetError> {
        let (first, repetition) = (*next, if is_required { Repetition::REQUIRED } else { Repetition::OPTIONAL });
        let group = Type::group_type_builder(name).with_id(Some(id)).with_repetition(repetition);
        let repeated = |name, nodes: &[Node]| {
            let group = Type::group_type_builder(name).with_repetition(Repetition::REPEATED);
            group.with_fields(types(nodes)).build().map(|group| vec![Arc::new(group)])
        };
        let (parquet, content) = match kind {
            Kind::Primitive(of) => {
                *next += 1;
                let (physical, logical, length) = stored_as(*of);
                let mut column =
                    Type::primitive_type_builder(name, physical).with_logical_type(logical).with_length(length);
                if let Primitive::Decimal { precision, scale } = *of {
                    column = column.with_precision(precision.into()).with_scale(scale.into());
                }
                (column.with_id(Some(id)).with_repetition(repetition).build(), Content::Primitive(*of))
            }
            Kind::Struct { fields } => {
                let nodes = Node::all(fields, next)?;
                (group.with_fields(types(&nodes)).build(), Content::Struct(nodes))
            }
            Kind::List { element_id, element, element_required } => {
                let node = Node::new("element", *element_id, *element_required, element, next)?;
                let group = group.with_fields(repeated("list", std::slice::from_ref(&node))?);
                (group.with_logical_type(Some(LogicalType::List)).build(), Content::List(node.into()))
            }
            Kind::Map { key_id, key, value_id, value, value_required } => {
                let nodes = [
                    Node::new("key", *key_id, true, key, next)?,
                    Node::new("value", *value_id, *value_required, value, next)?,
                ];
                let group = group.with_fields(repeated("key_value", &nodes)?);
                (group.with_logical_type(Some(LogicalType::Map)).build(), Content::Map(nodes.into()))
            }
            Kind::Unsupported(of) => {
                return Err(ParquetError::General(format!("`{name}` is required, and the sink cannot write {of}")));
            }
        };
        Ok(Node { parquet: Arc::new(parquet?), is_required, default: Value::Null, columns: first..*next, content })
    }
}

fn types(nodes: &[Node]) -> Vec<TypePtr> {
    nodes.iter().map(|node| node.parquet.clone()).collect()
}

/// Returns Parquet's types and the fixed length, as in appendix A of Iceberg's specification.
fn stored_as(of: Primitive) -> (Physical, Option<LogicalType>, i32) {
    match of {
        Primitive::Boolean => (Physical::BOOLEAN, None, -1),
        Primitive::Int => (Physical::INT32, None, -1),
        Primitive::Long => (Physical::INT64, None, -1),
        Primitive::Float => (Physical::FLOAT, None, -1),
        Primitive::Double => (Physical::DOUBLE, None, -1),
        Primitive::Decimal { precision, scale } => {
            let logical = Some(LogicalType::decimal(scale.into(), precision.into()));
            match decimal_bytes(precision) {
                ..=4 => (Physical::INT32, logical, -1),
                5..=8 => (Physical::INT64, logical, -1),
                bytes => (Physical::FIXED_LEN_BYTE_ARRAY, logical, bytes as i32),
            }
        }
        Primitive::Date => (Physical::INT32, Some(LogicalType::Date), -1),
        Primitive::Time => (Physical::INT64, Some(LogicalType::time(false, TimeUnit::MICROS)), -1),
        Primitive::Timestamp => (Physical::INT64, Some(LogicalType::timestamp(false, TimeUnit::MICROS)), -1),
        Primitive::Timestamptz => (Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::MICROS)), -1),
        Primitive::TimestampNs => (Physical::INT64, Some(LogicalType::timestamp(false, TimeUnit::NANOS)), -1),
        Primitive::TimestamptzNs => (Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::NANOS)), -1),
        Primitive::String => (Physical::BYTE_ARRAY, Some(LogicalType::String), -1),
        Primitive::Uuid => (Physical::FIXED_LEN_BYTE_ARRAY, Some(LogicalType::Uuid), 16),
        Primitive::Fixed(bytes) => (Physical::FIXED_LEN_BYTE_ARRAY, None, bytes.into()),
        Primitive::Binary => (Physical::BYTE_ARRAY, None, -1),
    }
}

impl Levels {
    /// Returns the levels of an item of a list or a map that has these.
    fn of_item(self, index: usize) -> Levels {
        let depth = self.depth + 1;
        Levels { definition: self.definition + 1, repetition: if index == 0 { self.repetition } else { depth }, depth }
    }
}

impl Rows {
    pub(crate) fn new(layout: &Layout) -> Self {
        Rows { columns: vec![Column::default(); layout.columns], cells: 0, count: 0, bytes: 0 }
    }

    /// Adds a whole row, or nothing. The error says why it does not fit.
    pub(crate) fn push(&mut self, layout: &Layout, row: &Fields<'_>, conversion: Conversion) -> Result<(), String> {
        self.cells = 0;
        let outcome = self.push_fields(&layout.fields, row, Levels::default(), conversion);
        self.count += usize::from(outcome.is_ok());
        self.bytes = size_of_val(&self.columns[..]);
        for Column { definitions, repetitions, numbers, bytes, complete } in &mut self.columns {
            if outcome.is_err() {
                definitions.truncate(complete[0]);
                repetitions.truncate(complete[0]);
                numbers.truncate(complete[1]);
                bytes.truncate(complete[2]);
            }
            *complete = [definitions.len(), numbers.len(), bytes.len()];
            self.bytes += 4 * definitions.len() + 8 * numbers.len() + bytes.len();
        }
        outcome
    }

    fn push_fields(
        &mut self,
        nodes: &[Node],
        fields: &Fields<'_>,
        levels: Levels,
        conversion: Conversion,
    ) -> Result<(), String> {
        let (Fields(fields), mut next, mut taken) = (fields, 0, 0);
        for (place, node) in nodes.iter().enumerate() {
            // Fields mostly have the order of their columns.
            let name = node.parquet.name();
            let found = (next..fields.len()).chain(0..next).find(|index| is_for(&fields[*index].0, place, nodes));
            let value = found.map_or(&node.default, |index| &fields[index].1);
            next = found.map_or(next, |index| index + 1);
            taken += usize::from(found.is_some() && !is_null(value));
            self.push_value(node, value, levels, conversion).map_err(|reason| format!("field `{name}`: {reason}"))?;
        }
        let mut present = fields.iter().filter(|(_, value)| !is_null(value));
        if present.clone().count() == taken {
            return Ok(());
        }
        Err(match present.find(|(name, _)| column_for(name, names(nodes)).is_none()) {
            Some((name, _)) => format!("field `{name}` is neither in the schema nor in the table"),
            None => "two fields have the same name".into(),
        })
    }

    fn push_value(
        &mut self,
        node: &Node,
        value: &Value<'_>,
        mut levels: Levels,
        conversion: Conversion,
    ) -> Result<(), String> {
        if self.cells > MAX_CELLS {
            return Err("the record has too many values".into());
        }
        if is_null(value) {
            self.push_levels(node, levels);
            return if node.is_required { Err("the column is required".into()) } else { Ok(()) };
        }
        levels.definition += i16::from(!node.is_required);
        match (&node.content, value) {
            (Content::Primitive(of), _) => {
                let column = &mut self.columns[node.columns.start];
                match conversion.cell(value, *of) {
                    Some(Cell::Number(number)) => column.numbers.push(number),
                    Some(Cell::Bytes(bytes)) => {
                        column.bytes.extend_from_slice(&bytes);
                        column.numbers.push(column.bytes.len() as i64);
                    }
                    None => return Err(conversion.refusal(value, *of)),
                }
                self.push_levels(node, levels);
            }
            (Content::Struct(nodes), Value::Record(fields)) => self.push_fields(nodes, fields, levels, conversion)?,
            (Content::List(_), Value::Array(items)) if items.is_empty() => self.push_levels(node, levels),
            (Content::Map(_), Value::Record(entries)) if entries.is_empty() => self.push_levels(node, levels),
            (Content::List(element), Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    self.push_value(element, item, levels.of_item(index), conversion)?;
                }
            }
            (Content::Map(nodes), Value::Record(entries)) => {
                // One repeated key would make some readers refuse the file.
                let mut entries: Vec<_> = entries.0.iter().rev().collect();
                entries.sort_by(|one, other| one.0.cmp(&other.0));
                entries.dedup_by(|one, other| one.0 == other.0);
                for (index, (key, item)) in entries.into_iter().enumerate() {
                    self.push_value(&nodes[0], &Value::Text((&**key).into()), levels.of_item(index), conversion)?;
                    self.push_value(&nodes[1], item, levels.of_item(index), conversion)?;
                }
            }
            _ => return Err("the value is not nested as its column is".into()),
        }
        Ok(())
    }

    fn push_levels(&mut self, node: &Node, levels: Levels) {
        self.cells += node.columns.len();
        for column in &mut self.columns[node.columns.clone()] {
            column.definitions.push(levels.definition);
            column.repetitions.push(levels.repetition);
        }
    }

    /// Returns what lets a reader skip the file, for all columns outside lists and maps.
    pub(crate) fn metrics(&self, layout: &Layout, modes: &Modes) -> Vec<Metrics> {
        self.metrics_of(&layout.fields, "", modes)
    }

    fn metrics_of(&self, nodes: &[Node], prefix: &str, modes: &Modes) -> Vec<Metrics> {
        let mut all = Vec::new();
        for node in nodes {
            let path = format!("{prefix}{}", node.parquet.name());
            match &node.content {
                Content::Primitive(of) => {
                    let values = self.columns[node.columns.start].values(*of);
                    all.extend(Metrics::new(node.id(), *of, self.count, values, modes.of(&path)));
                }
                Content::Struct(nodes) => all.extend(self.metrics_of(nodes, &format!("{path}."), modes)),
                Content::List(_) | Content::Map(_) => {}
            }
        }
        all
    }

    pub(crate) fn into_file(self, layout: &Layout, compression: Compression) -> Result<Vec<u8>, ParquetError> {
        let schema = Type::group_type_builder("table").with_fields(types(&layout.fields)).build()?;
        let properties = WriterProperties::builder().set_compression(compression).build();
        let mut file = SerializedFileWriter::new(Vec::new(), schema.into(), properties.into())?;
        let mut group = file.next_row_group()?;
        for mut column in self.columns {
            let mut writer = group.next_column()?.expect("the layout has counted the columns of this schema");
            let (bytes, mut start) = (Bytes::from(std::mem::take(&mut column.bytes)), 0);
            let mut up_to =
                |end: i64| ByteArray::from(bytes.slice(std::mem::replace(&mut start, end as usize)..end as usize));
            match writer.untyped() {
                ColumnWriter::BoolColumnWriter(out) => column.write(out, |number| number != 0),
                ColumnWriter::Int32ColumnWriter(out) => column.write(out, |number| number as i32),
                ColumnWriter::Int64ColumnWriter(out) => column.write(out, |number| number),
                ColumnWriter::FloatColumnWriter(out) => column.write(out, |bits| f32::from_bits(bits as u32)),
                ColumnWriter::DoubleColumnWriter(out) => column.write(out, |bits| f64::from_bits(bits.cast_unsigned())),
                ColumnWriter::ByteArrayColumnWriter(out) => column.write(out, up_to),
                ColumnWriter::FixedLenByteArrayColumnWriter(out) => column.write(out, |end| up_to(end).into()),
                ColumnWriter::Int96ColumnWriter(_) => unreachable!("no type is stored as INT96"),
            }?;
            writer.close()?;
        }
        group.close()?;
        file.into_inner()
    }
}

impl Column {
    fn values(&self, of: Primitive) -> impl Iterator<Item = Scalar<'_>> {
        let has_bytes = matches!(stored_as(of).0, Physical::BYTE_ARRAY | Physical::FIXED_LEN_BYTE_ARRAY);
        let mut start = 0;
        self.numbers.iter().map(move |number| {
            if !has_bytes {
                return Scalar::of_cell(Cell::Number(*number), of);
            }
            let end = *number as usize;
            Scalar::of_cell(Cell::Bytes(self.bytes[std::mem::replace(&mut start, end)..end].into()), of)
        })
    }

    fn write<T: DataType>(
        &self,
        out: &mut ColumnWriterImpl<'_, T>,
        convert: impl FnMut(i64) -> T::T,
    ) -> Result<(), ParquetError> {
        let (defined, length) = (out.get_descriptor().max_def_level(), self.definitions.len());
        let (mut values, mut start) = (self.numbers.iter().copied().map(convert), 0);
        while start < length {
            // A slice must end with a row.
            let end = (start + SLICE..length).find(|index| self.repetitions[*index] == 0).unwrap_or(length);
            let definitions = &self.definitions[start..end];
            let slice: Vec<_> =
                values.by_ref().take(definitions.iter().filter(|level| **level == defined).count()).collect();
            out.write_batch(&slice, Some(definitions), Some(&self.repetitions[start..end]))?;
            start = end;
        }
        Ok(())
    }
}

fn is_null(value: &Value<'_>) -> bool {
    matches!(value, Value::Null | Value::Absent | Value::Unchanged)
}
