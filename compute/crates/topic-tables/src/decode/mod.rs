//! Turns a topic's newest schema into columns, and decodes messages of any schema version into them. No I/O.

mod avro;
mod avro_schema;
mod change;
mod column;
mod json;
#[cfg(test)]
mod properties;
mod protobuf;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use client::schema::{Schema, SchemaType, integer, pair, type_named};
use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::TimeUnit;
use datafusion::arrow::error::ArrowError;
use prost_reflect::MessageDescriptor;
use values::avro::Schema as AvroSchema;

use self::avro::AvroDecoder;
pub(crate) use self::change::{ChangeDecoder, EventTables};
pub(crate) use self::column::{Column, Corrupt, Effort, Kind, Scalar, UTC, per_second};

/// The maximum nesting of values, in which a union counts as a level.
const MAX_DEPTH: usize = 64;
/// About the maximum number of types in a table. Further records are JSON text.
const MAX_TYPES: usize = 10_000;

/// The name of the column for a value that is not a record.
const VALUE: &str = "__value__";
/// What precedes the names of the columns for the key of a key-value schema.
const KEY_PREFIX: &str = "__key.";

/// One version of a topic's schema.
#[derive(Debug)]
pub(crate) struct Layout {
    key: Option<Part>,
    value: Part,
    /// Whether the key of a key-value pair is the message's key. Otherwise both are in the payload.
    is_separated: bool,
}

/// The key or the value of a schema.
#[derive(Debug)]
struct Part {
    format: Format,
    kind: Kind,
}

#[derive(Debug)]
enum Format {
    Primitive(SchemaType),
    Avro(Arc<AvroSchema>),
    Json(Option<AvroSchema>),
    Protobuf(MessageDescriptor),
}

/// Decodes the messages of one schema version into the columns of another.
#[derive(Debug)]
pub(crate) struct Decoder {
    key: Option<PartDecoder>,
    value: PartDecoder,
    is_separated: bool,
}

#[derive(Debug)]
enum PartDecoder {
    Primitive(SchemaType),
    Avro(AvroDecoder),
    Json,
    Protobuf(MessageDescriptor),
    Incompatible,
}

/// The columns that a schema gives a table, under construction.
#[derive(Debug)]
pub(crate) struct Records {
    key: Option<Column>,
    value: Column,
    rows: usize,
}

impl Layout {
    /// A topic without a schema, or with one that cannot be understood, has one column of bytes.
    pub(crate) fn new(schema: Option<&Schema>) -> Self {
        let Some(schema) = schema else { return Layout { key: None, value: Part::bytes(), is_separated: false } };
        let property = |name: &str| schema.properties.iter().find(|one| one.key == name).map(|one| one.value.as_str());
        if schema.r#type() != SchemaType::KeyValue {
            let value = Part::new(schema.r#type(), &schema.schema_data, property("__PARSING_INFO__"));
            return Layout { key: None, value, is_separated: false };
        }
        let [key, value] = pair(&schema.schema_data).unwrap_or_default();
        let part = |name: &str, definition: Option<&[u8]>| {
            let of = property(&format!("{name}.schema.type")).map_or(SchemaType::None, type_named);
            let properties = property(&format!("{name}.schema.properties")).unwrap_or_default();
            let properties: serde_json::Value = serde_json::from_str(properties).unwrap_or_default();
            Part::new(of, definition.unwrap_or_default(), properties["__PARSING_INFO__"].as_str())
        };
        let is_separated = property("kv.encoding.type") == Some("SEPARATED");
        Layout { key: Some(part("key", key)), value: part("value", value), is_separated }
    }

    pub(crate) fn of_changes(changes: &ChangeDecoder) -> Self {
        Layout { key: None, value: Part { format: Format::Json(None), kind: changes.kind() }, is_separated: false }
    }

    /// Returns whether the payload is just bytes.
    pub(crate) fn is_bytes(&self) -> bool {
        self.key.is_none() && self.value.kind == Kind::Bytes
    }

    /// Returns the names and types of the columns: those of the value, then those of the key.
    pub(crate) fn columns(&self) -> Vec<(String, Kind)> {
        let keys = self.key.iter().flat_map(Part::columns).map(|(name, kind)| (format!("{KEY_PREFIX}{name}"), kind));
        self.value.columns().into_iter().chain(keys).collect()
    }

    /// Returns the decoder for messages that were written with `writer`.
    pub(crate) fn decoder(&self, writer: &Layout) -> Decoder {
        let key = writer.key.as_ref().map(|written| match &self.key {
            Some(key) => key.decoder(written),
            None => PartDecoder::Incompatible,
        });
        Decoder { key, value: self.value.decoder(&writer.value), is_separated: writer.is_separated }
    }

    /// `is_wanted` tells for an index into [`columns`](Self::columns) whether the column is decoded.
    pub(crate) fn records(&self, is_wanted: impl Fn(usize) -> bool) -> Records {
        let first_key = self.value.kind.fields().len().max(1);
        let key =
            self.key.as_ref().map(|key| Column::with_fields("the key", &key.kind, |at| is_wanted(first_key + at)));
        Records { key, value: Column::with_fields("the value", &self.value.kind, is_wanted), rows: 0 }
    }
}

impl Part {
    fn bytes() -> Self {
        Part { format: Format::Primitive(SchemaType::None), kind: Kind::Bytes }
    }

    fn new(of: SchemaType, definition: &[u8], parsing_info: Option<&str>) -> Self {
        let protobuf = |message| Part { kind: protobuf::kind(&message), format: Format::Protobuf(message) };
        let part = match of {
            SchemaType::Avro => AvroSchema::parse(definition)
                .map(|schema| Part { kind: avro_schema::kind(&schema), format: Format::Avro(Arc::new(schema)) }),
            SchemaType::Json => {
                let schema = AvroSchema::parse(definition);
                Some(Part { kind: schema.as_ref().map_or(Kind::Json, avro_schema::kind), format: Format::Json(schema) })
            }
            SchemaType::Protobuf => parsing_info.and_then(protobuf::flat_descriptor).map(protobuf),
            SchemaType::ProtobufNative => values::protobuf::native_descriptor(definition).map(protobuf),
            _ => Some(Part { format: Format::Primitive(of), kind: primitive_kind(of) }),
        };
        part.unwrap_or_else(Part::bytes)
    }

    fn columns(&self) -> Vec<(String, Kind)> {
        match &self.kind {
            Kind::Struct(fields) => fields.to_vec(),
            other => vec![(VALUE.to_owned(), other.clone())],
        }
    }

    fn decoder(&self, writer: &Part) -> PartDecoder {
        match (&writer.format, &self.format) {
            // Fields are known by their numbers, so the newest descriptor reads all versions.
            (Format::Protobuf(_), Format::Protobuf(newest)) => PartDecoder::Protobuf(newest.clone()),
            (_, Format::Primitive(SchemaType::None)) => PartDecoder::Primitive(SchemaType::None),
            (Format::Protobuf(_), _) => PartDecoder::Incompatible,
            (Format::Avro(written), format) => {
                let reader = match format {
                    Format::Avro(reader) => Some(&**reader),
                    Format::Json(reader) => reader.as_ref(),
                    Format::Primitive(_) | Format::Protobuf(_) => None,
                };
                PartDecoder::Avro(AvroDecoder::new(written.clone(), reader, &self.kind))
            }
            (Format::Json(_), _) => PartDecoder::Json,
            (Format::Primitive(_), _) if self.kind == Kind::Json => PartDecoder::Json,
            (Format::Primitive(of), _) => PartDecoder::Primitive(*of),
        }
    }
}

fn primitive_kind(of: SchemaType) -> Kind {
    match of {
        SchemaType::String => Kind::Text,
        SchemaType::Bool => Kind::Bool,
        SchemaType::Int8 => Kind::Int8,
        SchemaType::Int16 => Kind::Int16,
        SchemaType::Int32 => Kind::Int32,
        SchemaType::Int64 => Kind::Int64,
        SchemaType::Float => Kind::Float32,
        SchemaType::Double => Kind::Float64,
        // Java's `Date` is a point in time.
        SchemaType::Date | SchemaType::Timestamp => Kind::Timestamp { unit: TimeUnit::Millisecond, is_utc: true },
        SchemaType::Instant => Kind::Timestamp { unit: TimeUnit::Microsecond, is_utc: true },
        SchemaType::LocalDateTime => Kind::Timestamp { unit: TimeUnit::Microsecond, is_utc: false },
        SchemaType::LocalDate => Kind::Date,
        SchemaType::Time => Kind::Time(TimeUnit::Millisecond),
        SchemaType::LocalTime => Kind::Time(TimeUnit::Nanosecond),
        _ => Kind::Bytes,
    }
}

/// Returns `None` if the size of the payload is not that of the type.
fn primitive(of: SchemaType, bytes: &[u8]) -> Option<Scalar<'_>> {
    let micros = |seconds: i64, nanos: &[u8]| {
        let micros = seconds.saturating_mul(1_000_000).saturating_add(integer(nanos) / 1000);
        Scalar::Time(micros, TimeUnit::Microsecond)
    };
    Some(match (of, bytes.len()) {
        (SchemaType::Bool, 1) => Scalar::Bool(bytes != [0]),
        (SchemaType::Int8, 1)
        | (SchemaType::Int16, 2)
        | (SchemaType::Int32, 4)
        | (SchemaType::Int64 | SchemaType::LocalDate, 8) => Scalar::Int(integer(bytes)),
        (SchemaType::Float, _) => Scalar::Float(f32::from_be_bytes(bytes.try_into().ok()?).into()),
        (SchemaType::Double, _) => Scalar::Float(f64::from_be_bytes(bytes.try_into().ok()?)),
        (SchemaType::Date | SchemaType::Timestamp, 8) => Scalar::Time(integer(bytes), TimeUnit::Millisecond),
        (SchemaType::Time, 8) => Scalar::Time(integer(bytes).rem_euclid(86_400_000), TimeUnit::Millisecond),
        (SchemaType::LocalTime, 8) => Scalar::Time(integer(bytes), TimeUnit::Nanosecond),
        (SchemaType::Instant, 12) => micros(integer(&bytes[..8]), &bytes[8..]),
        (SchemaType::LocalDateTime, 16) => micros(integer(&bytes[..8]).saturating_mul(86_400), &bytes[8..]),
        _ if matches!(primitive_kind(of), Kind::Bytes | Kind::Text) => Scalar::Bytes(bytes),
        _ => return None,
    })
}

impl Decoder {
    /// Returns whether [`Records::push`] needs the message's key.
    pub(crate) fn needs_key(&self) -> bool {
        self.is_separated
    }
}

impl PartDecoder {
    fn decode(&self, bytes: Option<&[u8]>, column: &mut Column, effort: &mut Effort) -> Result<(), Corrupt> {
        effort.spend(column.width())?;
        let Some(bytes) = bytes else {
            column.push_null();
            return Ok(());
        };
        match self {
            PartDecoder::Avro(decoder) => return decoder.decode(bytes, column, effort),
            PartDecoder::Json => return json::decode(bytes, column, effort),
            PartDecoder::Protobuf(descriptor) => return protobuf::decode(descriptor, bytes, column, effort),
            PartDecoder::Primitive(of) => match primitive(*of, bytes) {
                Some(value) => column.push(value, effort),
                None => column.push_mismatch(effort),
            },
            PartDecoder::Incompatible => return Err("the message's schema is of another type than the newest one"),
        }
        Ok(())
    }
}

impl Records {
    /// Appends a message. A `payload` of `None` is a null value.
    ///
    /// # Errors
    /// The message is corrupt. The row is appended nevertheless, with NULL in all columns.
    pub(crate) fn push(
        &mut self,
        decoder: &Decoder,
        key: Option<&[u8]>,
        payload: Option<&[u8]>,
        effort: &mut Effort,
    ) -> Result<(), Corrupt> {
        let pushed = self.try_push(decoder, key, payload, effort);
        self.end_row(pushed)
    }

    /// Like [`push`](Self::push), for the records of [`Layout::of_changes`].
    pub(crate) fn push_change(
        &mut self,
        decoder: &mut ChangeDecoder,
        message: &client::Message,
        effort: &mut Effort,
    ) -> Result<(), Corrupt> {
        let pushed = decoder.decode(message, &mut self.value, effort);
        self.end_row(pushed)
    }

    fn end_row(&mut self, pushed: Result<(), Corrupt>) -> Result<(), Corrupt> {
        match pushed {
            Ok(()) => self.rows += 1,
            Err(_) => self.push_nulls(),
        }
        pushed
    }

    fn try_push(
        &mut self,
        decoder: &Decoder,
        key: Option<&[u8]>,
        payload: Option<&[u8]>,
        effort: &mut Effort,
    ) -> Result<(), Corrupt> {
        let [key, value] = match (&decoder.key, payload) {
            (Some(_), Some(both)) if !decoder.is_separated => {
                pair(both).ok_or("the message is not a key-value pair")?
            }
            _ => [key, payload],
        };
        match (&mut self.key, &decoder.key) {
            (Some(column), Some(decoder)) => decoder.decode(key, column, effort)?,
            (Some(column), None) => column.push_null(),
            (None, _) => {}
        }
        decoder.value.decode(value, &mut self.value, effort)
    }

    pub(crate) fn push_nulls(&mut self) {
        for column in self.key.iter_mut().chain([&mut self.value]) {
            column.truncate(self.rows);
            column.push_null();
        }
        self.rows += 1;
    }

    /// Takes the rows. The arrays are in the order of [`Layout::columns`]; those that are not wanted may be missing.
    pub(crate) fn finish(&mut self) -> Result<Vec<Option<ArrayRef>>, ArrowError> {
        self.rows = 0;
        let mut arrays = Vec::new();
        for column in [&mut self.value].into_iter().chain(&mut self.key) {
            match column.kind() {
                Kind::Struct(_) => arrays.extend(column.finish_fields()?),
                _ => arrays.push(Some(column.finish()?)),
            }
        }
        Ok(arrays)
    }
}
