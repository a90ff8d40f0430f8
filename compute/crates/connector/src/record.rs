//! The records that a sink writes: messages, split into key and value and decoded by their schema.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::Message;
use client::schema::{self, Codec, Schema, SchemaType};
use serde_json::{Map, Value};
use values::change::{self, Change, Table};
use values::{BadRecord, Column, Shape, Type, avro, confluent, protobuf};

use crate::json::{self, parse};

/// One record for a sink.
#[derive(Debug, Clone)]
pub struct Record {
    /// The key of a key-value pair, or else the key of the message. It is null if there is none.
    pub key: Datum,
    /// The value of a key-value pair, or else the payload.
    pub value: Datum,
    pub is_key_value: bool,
    pub message: Message,
    /// The message as it was received, and the index of this record among its outputs, if a function has transformed it.
    pub(crate) transformed: Option<Box<(Message, usize)>>,
    /// The table that the properties of a change event describe.
    pub(crate) table: Option<Arc<Result<Table, BadRecord>>>,
    /// Why the record goes to the dead letter topic without being shown to the sink.
    pub(crate) defect: Option<String>,
}

/// A key or a value. It is decoded when that is first needed.
#[derive(Debug, Clone, Default)]
pub struct Datum {
    bytes: Option<Bytes>,
    format: Format,
    /// The value, or for a string the JSON in it.
    decoded: OnceLock<Box<Result<Value, BadRecord>>>,
    /// The value of a string.
    string: OnceLock<Box<Result<Value, BadRecord>>>,
}

#[derive(Debug, Clone, Default)]
enum Format {
    #[default]
    Bytes,
    String,
    Typed(Arc<Typed>),
}

#[derive(Debug)]
struct Typed {
    kind: SchemaType,
    decoder: Decoder,
    columns: Vec<Column>,
    shape: Option<Arc<Shape>>,
    /// The schema of JSON, if it has floats or decimals.
    fractions: Option<avro::Schema>,
}

#[derive(Debug)]
enum Decoder {
    /// `plain` is the same schema without its logical types.
    Avro {
        logical: avro::Schema,
        plain: avro::Schema,
    },
    /// With the schema, if that gives numbers a logical type.
    Json(Option<avro::Schema>),
    Protobuf(protobuf::MessageDescriptor),
    Primitive(Codec),
    /// JSON that a transform function has made of this Avro record.
    Transformed(Datum),
}

/// Where the messages of one schema have their key and their value, and in which formats.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    /// `None` unless the schema is that of key-value pairs.
    key: Option<Format>,
    value: Format,
    is_inline: bool,
}

impl Record {
    pub(crate) fn new(message: Message, layout: &Layout) -> Self {
        let mut key = Datum::key_of(&message);
        let mut value = Datum::new((!message.is_null).then(|| message.payload.clone()), layout.value.clone());
        let mut defect = confluent::check_translated(&message.payload, &message.properties).err().map(String::from);
        match &layout.key {
            None => {}
            Some(format) if !layout.is_inline => key.format = format.clone(),
            // A null has no inline key.
            Some(_) if message.is_null => {}
            Some(format) => match schema::pair(&message.payload) {
                Some(parts) => {
                    let [first, second] = parts.map(|part| part.map(|part| message.payload.slice_ref(part)));
                    (key, value.bytes) = (Datum::new(first, format.clone()), second);
                }
                None => defect = Some("the payload is not a key-value pair".to_owned()),
            },
        }
        Record { key, value, is_key_value: layout.key.is_some(), message, transformed: None, table: None, defect }
    }

    pub(crate) fn defective(message: Message, reason: String) -> Self {
        Record { defect: Some(reason), ..Self::new(message, &Layout::default()) }
    }

    /// Returns the message as it was received.
    pub(crate) fn original(&self) -> &Message {
        self.transformed.as_ref().map_or(&self.message, |transformed| &transformed.0)
    }

    #[inline]
    pub fn property(&self, name: &str) -> Option<&str> {
        self.message.properties.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// Returns whether the key was written with a schema, so that it may have fields.
    #[inline]
    pub fn has_typed_key(&self) -> bool {
        self.is_key_value || self.property(confluent::ORIGINAL_KEY).is_some()
    }

    /// Returns the table of the change event that the record is, or that a function has made it of.
    #[inline]
    pub fn source_table(&self) -> Option<&Table> {
        self.table.as_deref()?.as_ref().ok()
    }

    /// Returns whether the record is a truncation that [lacks the types](Table::lacks_types) of its table.
    pub fn lacks_types(&self) -> bool {
        // PostgreSQL logs the types, and a snapshot of MySQL, whose server has the id 0, reads them. A dropped table has none.
        let has_types =
            |envelope: Value| envelope["source"]["connector"] == "postgresql" || envelope["source"]["server_id"] == 0;
        self.source_table().zip(self.value.bytes()).is_some_and(|(table, payload)| {
            table.lacks_types(payload)
                && (table.columns.is_empty() || !serde_json::from_slice(payload).is_ok_and(has_types))
        })
    }

    /// Returns the change if the record is a change event that carries its types. It is decoded at each call.
    ///
    /// # Errors
    /// The event's values cannot be read exactly.
    #[inline]
    pub fn change(&self) -> Result<Option<Change<'_>>, BadRecord> {
        let Some(table) = self.table.as_deref() else { return Ok(None) };
        let table = table.as_ref().map_err(BadRecord::clone)?;
        match self.value.bytes().filter(|bytes| !bytes.is_empty()) {
            Some(payload) => table.change(payload, self.property(change::EXACT)),
            None => Ok(self.is_key_value.then(|| table.tombstone())),
        }
    }

    /// Returns the fields of the value. If a function has taken them out of a change event, some may be unchanged.
    ///
    /// # Errors
    /// As [`Datum::row`].
    #[inline]
    pub fn row(&self) -> Result<values::Fields<'_>, BadRecord> {
        let Some(exact) = self.property(change::EXACT) else { return self.value.row() };
        let mut row = self.value.row()?;
        change::mark_unchanged(&mut row, exact)?;
        Ok(row)
    }

    /// Gives the fields that a function has taken out of a change event the source's values, where their target
    /// `is_wanted` with that type.
    ///
    /// # Errors
    /// The event does not tell what a field means.
    #[inline]
    pub fn restore<'a>(
        &'a self,
        row: &mut values::Fields<'a>,
        is_wanted: impl Fn(&str, &Type) -> bool,
    ) -> Result<(), BadRecord> {
        let Some(table) = self.source_table() else { return Ok(()) };
        table.restore(
            row,
            [change::ENCODED, change::EXACT, change::AMBIGUOUS].map(|name| self.property(name)),
            is_wanted,
        )
    }

    /// Returns whether it is no loss if the target lacks the record's unchanged values, because a later change removes them.
    pub fn is_superseded(&self) -> bool {
        self.property(crate::changes::SUPERSEDED) == Some("true")
    }

    /// Returns a text that no other record has, and that stays the same when the message is delivered again.
    pub fn unique_id(&self) -> String {
        let message = &self.message;
        // Another cluster has the same message ids.
        let mut id = format!("{}@{}-{}", message.topic(), message.id(), message.publish_time_ms());
        if message.topic().starts_with("non-persistent:") {
            // Its messages all have the same id.
            id += &format!("-{}-{}", message.producer_name(), message.sequence_id);
        }
        if let Some((_, index @ 1..)) = self.transformed.as_deref() {
            id += &format!("#{index}");
        }
        id
    }

    /// Returns the event time, or else the publish time, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        Some(self.message.event_time_ms).filter(|time| *time != 0).unwrap_or(self.message.publish_time_ms())
    }
}

impl Datum {
    fn new(bytes: Option<Bytes>, format: Format) -> Self {
        Datum { bytes, format, ..Datum::default() }
    }

    fn key_of(message: &Message) -> Self {
        let Some(key) = &message.key else { return Self::null() };
        match message.key_is_base64.then(|| STANDARD.decode(key).ok()).flatten() {
            Some(bytes) => Self::raw(bytes),
            None => Self::string(key),
        }
    }

    pub fn null() -> Self {
        Self::default()
    }

    /// Returns bytes that have no schema.
    pub fn raw(bytes: impl Into<Bytes>) -> Self {
        Self::new(Some(bytes.into()), Format::Bytes)
    }

    pub fn string(text: &str) -> Self {
        Self::new(Some(Bytes::copy_from_slice(text.as_bytes())), Format::String)
    }

    /// Returns a value of a JSON schema that has no definition.
    pub fn of_json(value: &Value) -> Self {
        let format = Format::new(SchemaType::Json, b"").expect("only the definitions of Avro are checked");
        Self::new(Some(value.to_string().into()), format)
    }

    pub fn is_null(&self) -> bool {
        self.bytes.is_none()
    }

    /// Returns the bytes as they were published, or `None` for a null.
    pub fn bytes(&self) -> Option<&Bytes> {
        self.bytes.as_ref()
    }

    /// Returns the type of the schema, which is `SchemaType::None` for plain bytes.
    pub fn kind(&self) -> SchemaType {
        match &self.format {
            Format::Bytes => SchemaType::None,
            Format::String => SchemaType::String,
            Format::Typed(typed) => typed.kind,
        }
    }

    /// Returns whether this is null or, as for compaction, empty. An empty Protobuf message is one of defaults.
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.bytes.as_ref().is_none_or(|bytes| bytes.is_empty() && self.kind() != SchemaType::ProtobufNative)
    }

    /// Returns whether the encoding has types that JSON lacks, such as bytes.
    #[inline]
    pub fn is_binary_record(&self) -> bool {
        matches!(self.kind(), SchemaType::Avro | SchemaType::ProtobufNative)
    }

    /// Returns whether a string that stands for bytes is Base64, and not those bytes themselves.
    #[inline]
    pub fn has_base64_bytes(&self) -> bool {
        let is_of_python =
            self.kind() == SchemaType::Json && self.bytes.as_deref().is_some_and(values::json::has_plain_bytes);
        !self.is_binary_record() && !is_of_python
    }

    /// Returns whether the value has Avro's types, which its [`text`](Self::text) lacks.
    #[inline]
    pub fn has_avro_types(&self) -> bool {
        matches!(&self.format, Format::Typed(typed) if matches!(typed.decoder, Decoder::Avro { .. } | Decoder::Transformed(_)))
    }

    /// Gives the fields that a function has passed on from `input` their types again. In the function's JSON, the
    /// decimal 128.50 is the text `22`, which a sink would take for a number.
    pub(crate) fn keep_types_of(&mut self, input: &Datum) {
        let restores = || Some(json::restore_types(&mut self.value().ok()?, input.json().ok()?, input.value().ok()?));
        if input.has_avro_types() && restores() == Some(true) {
            let decoder = Decoder::Transformed(input.clone());
            self.format = Format::Typed(Arc::new(Typed {
                kind: SchemaType::None,
                decoder,
                columns: Vec::new(),
                shape: None,
                fractions: None,
            }));
        }
    }

    /// Returns the fields that the schema declares, which are none unless it is that of a record.
    pub fn columns(&self) -> &[Column] {
        match &self.format {
            Format::Bytes | Format::String => &[],
            Format::Typed(typed) => &typed.columns,
        }
    }

    /// Returns the nested types that a schema of Avro, JSON or Protobuf declares.
    #[inline]
    pub fn shape(&self) -> Option<&Arc<Shape>> {
        if let Format::Typed(typed) = &self.format { typed.shape.as_ref() } else { None }
    }

    /// Returns the value with the logical types of its schema. Plain bytes are parsed as JSON text. Nothing is kept.
    ///
    /// # Errors
    /// The bytes do not match the schema.
    pub fn value(&self) -> Result<values::Value<'_>, BadRecord> {
        let Some(bytes) = &self.bytes else { return Ok(values::Value::Null) };
        match &self.format {
            Format::Bytes => values::json::parse(bytes),
            Format::String => Ok(values::Value::Text(utf8(bytes)?.into())),
            Format::Typed(typed) => typed.value(bytes),
        }
    }

    /// Returns the typed fields of a record, or those of the JSON object in plain bytes or in a string.
    ///
    /// # Errors
    /// The value is something else.
    pub fn row(&self) -> Result<values::Fields<'_>, BadRecord> {
        let text = self.bytes.as_ref().filter(|_| matches!(self.format, Format::String));
        match text.map_or_else(|| self.value(), |text| values::json::parse(text))? {
            values::Value::Record(fields) => Ok(fields),
            _ => Err("the record is not a JSON object".into()),
        }
    }

    /// Returns the [row](Self::row) with `20.0` for each `20` that a JSON schema declares as a float or a decimal, if there
    /// is one outside the fields that are `kept`. Some targets give a column the type of its first value.
    pub fn row_with_fractions(&self, kept: &dyn Fn(&str) -> bool) -> Option<values::Fields<'_>> {
        let Format::Typed(typed) = &self.format else { return None };
        let (schema, mut value) = (typed.fractions.as_ref()?, self.value().ok()?);
        match (schema.add_fractions(schema.root, &mut value, kept), value) {
            (true, values::Value::Record(fields)) => Some(fields),
            _ => None,
        }
    }

    /// Returns the value without logical types. Plain bytes are parsed as JSON text. Avro's bytes become a string with
    /// one character for each byte.
    ///
    /// # Errors
    /// The bytes do not match the schema.
    pub fn json(&self) -> Result<&Value, BadRecord> {
        let Some(bytes) = &self.bytes else { return Ok(&Value::Null) };
        let value = match &self.format {
            Format::String => self.string.get_or_init(|| Box::new(utf8(bytes).map(Value::from))),
            Format::Typed(typed) => self.decoded.get_or_init(|| Box::new(typed.json(bytes))),
            Format::Bytes => self.decoded.get_or_init(|| Box::new(parse(bytes))),
        };
        Result::as_ref(value).map_err(BadRecord::clone)
    }

    /// Returns the fields of a record, or of the JSON object in plain bytes or in a string.
    ///
    /// # Errors
    /// The value is something else.
    pub fn object(&self) -> Result<&Map<String, Value>, BadRecord> {
        let value = match (&self.format, &self.bytes) {
            (Format::String, Some(bytes)) => {
                Result::as_ref(self.decoded.get_or_init(|| Box::new(parse(bytes)))).map_err(BadRecord::clone)?
            }
            _ => self.json()?,
        };
        value.as_object().ok_or_else(|| "the record is not a JSON object".into())
    }

    /// Like [`text`](Self::text), but Avro's decimals are numbers with all their digits.
    ///
    /// # Errors
    /// As [`text`](Self::text).
    pub fn exact_text(&self) -> Result<Cow<'_, str>, BadRecord> {
        if !self.has_avro_types() || self.is_null() {
            return self.text();
        }
        let mut value = self.value()?;
        json::make_plain(&mut value);
        Ok(value.to_json(values::Times::Numbers).into())
    }

    /// Returns the text of [`json`](Self::json), in which the numbers of JSON keep all their digits.
    pub(crate) fn json_text(&self) -> Result<String, BadRecord> {
        let value = self.json()?;
        let is_json = matches!(self.kind(), SchemaType::None | SchemaType::Json) && !self.is_null();
        Ok(if is_json { self.value()?.to_json(values::Times::Numbers) } else { value.to_string() })
    }

    /// Returns whether the bytes are taken as text, and need no decoding by a schema.
    fn is_text(&self) -> bool {
        matches!(self.kind(), SchemaType::None | SchemaType::String | SchemaType::Json)
    }

    /// Returns plain bytes, a string or JSON unchanged, and a value of another schema as JSON text.
    ///
    /// # Errors
    /// The value is null, is not UTF-8, or does not match its schema.
    pub fn text(&self) -> Result<Cow<'_, str>, BadRecord> {
        let bytes = self.bytes.as_ref().ok_or("the value is null")?;
        if self.is_text() { utf8(bytes).map(Cow::Borrowed) } else { self.json().map(|value| value.to_string().into()) }
    }
}

impl Format {
    fn new(kind: SchemaType, definition: &[u8]) -> Result<Self, String> {
        match kind {
            SchemaType::None => return Ok(Format::Bytes),
            SchemaType::String => return Ok(Format::String),
            _ => {}
        }
        let is_record = matches!(kind, SchemaType::Avro | SchemaType::Json);
        let parsed = is_record.then(|| avro::Schema::parse(definition)).flatten();
        let mut columns = parsed.as_ref().map(avro::Schema::columns).unwrap_or_default();
        let mut shape = parsed.as_ref().map(Shape::of_avro);
        let fractions = parsed.as_ref().filter(|schema| kind == SchemaType::Json && schema.has_fractions()).cloned();
        let decoder = match kind {
            SchemaType::Avro => {
                let logical = parsed.ok_or("cannot use the record's schema: it is not valid Avro, or is too large")?;
                Decoder::Avro { plain: logical.clone().without_logical_types(), logical }
            }
            SchemaType::Json => Decoder::Json(parsed.filter(avro::Schema::has_logical_numbers)),
            SchemaType::ProtobufNative if let Some(message) = protobuf::native_descriptor(definition) => {
                columns = protobuf::columns(&message);
                shape = Some(Shape::of_protobuf(&message));
                Decoder::Protobuf(message)
            }
            _ => {
                let schema = Schema { schema_data: Bytes::copy_from_slice(definition), ..schema::of(kind, "") };
                Decoder::Primitive(
                    Codec::new(&schema).map_err(|error| format!("cannot use the record's schema: {error}"))?,
                )
            }
        };
        Ok(Format::Typed(Arc::new(Typed { kind, decoder, columns, shape: shape.map(Arc::new), fractions })))
    }
}

impl Typed {
    fn value<'a>(&'a self, bytes: &'a [u8]) -> Result<values::Value<'a>, BadRecord> {
        let primitive = match (&self.decoder, self.kind) {
            (Decoder::Avro { logical, .. }, _) => return logical.decode(bytes).map_err(undecodable),
            (Decoder::Protobuf(message), _) => return protobuf::decode(message, bytes).map_err(undecodable),
            (Decoder::Transformed(input), _) => {
                let mut value = values::json::parse(bytes)?;
                json::restore_types(&mut value, input.json()?, input.value()?);
                return Ok(value);
            }
            (Decoder::Json(schema), _) => {
                let mut value = values::json::parse(bytes)?;
                if let Some(schema) = schema {
                    schema.annotate(schema.root, &mut value);
                }
                return Ok(value);
            }
            (_, SchemaType::Float) => bytes.try_into().ok().map(f32::from_be_bytes).map(values::Value::Float),
            (_, SchemaType::Double) => bytes.try_into().ok().map(f64::from_be_bytes).map(values::Value::Double),
            (_, SchemaType::Bool) => self.json(bytes)?.as_bool().map(values::Value::Bool),
            // Java's `Date` is a point in time too.
            (_, SchemaType::Date | SchemaType::Timestamp) => {
                self.json(bytes)?.as_i64().and_then(|millis| Type::Instant(3).counted(millis))
            }
            _ => self.json(bytes)?.as_i64().map(values::Value::Int),
        };
        primitive.ok_or_else(|| undecodable(schema::SchemaError::Mismatch(self.kind)))
    }

    fn json(&self, bytes: &[u8]) -> Result<Value, BadRecord> {
        match &self.decoder {
            Decoder::Avro { plain, .. } => plain.decode(bytes).and_then(json::of_avro).map_err(undecodable),
            Decoder::Json(_) | Decoder::Transformed(_) => parse(bytes),
            Decoder::Protobuf(_) => parse(self.value(bytes)?.to_json(values::Times::Text).as_bytes()),
            Decoder::Primitive(codec) => codec.decode(None, Some(bytes)).map_err(undecodable),
        }
    }
}

impl Layout {
    pub(crate) fn new(schema: &Schema) -> Result<Self, String> {
        if schema.r#type() != SchemaType::KeyValue {
            return Ok(Layout { value: Format::new(schema.r#type(), &schema.schema_data)?, ..Layout::default() });
        }
        let property = |name| schema.properties.iter().find(|one| one.key == name).map(|one| one.value.as_str());
        let format = |name, definition: Option<&[u8]>| {
            Format::new(property(name).map_or(SchemaType::None, schema::type_named), definition.unwrap_or_default())
        };
        let [key, value] = schema::pair(&schema.schema_data).ok_or("the record's key-value schema is invalid")?;
        Ok(Layout {
            key: Some(format("key.schema.type", key)?),
            value: format("value.schema.type", value)?,
            is_inline: property("kv.encoding.type") != Some("SEPARATED"),
        })
    }
}

fn undecodable(cause: impl std::fmt::Display) -> BadRecord {
    BadRecord(format!("cannot decode the record: {cause}"))
}

fn utf8(bytes: &[u8]) -> Result<&str, BadRecord> {
    std::str::from_utf8(bytes).map_err(|_| "the record is not UTF-8 text".into())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use serde_json::json;

    use super::*;

    #[test]
    fn data_are_read_by_their_schema() {
        let record = br#"{"type":"record","name":"R","fields":[{"name":"a","type":["null","int"]}]}"#;
        let typed = |kind, bytes| Datum::new(Some(Bytes::from_static(bytes)), Format::new(kind, record).unwrap());
        let (object, text) = (json!({"a": 1}), r#"{"a":1}"#);
        for (datum, json, is_object, expected_text) in [
            (Datum::raw(text), Some(object.clone()), true, Some(text)),
            (Datum::raw("{"), None, false, Some("{")),
            (Datum::raw(&b"\xff"[..]), None, false, None),
            (Datum::string(text), Some(json!(text)), true, Some(text)),
            (Datum::of_json(&json!([1])), Some(json!([1])), false, Some("[1]")),
            (typed(SchemaType::Avro, b"\x02\x02"), Some(object.clone()), true, Some(text)),
            (typed(SchemaType::Avro, b"\x02"), None, false, None),
            (typed(SchemaType::Int16, b"\x01\x02"), Some(json!(258)), false, Some("258")),
            (Datum::null(), Some(Value::Null), false, None),
        ] {
            assert_eq!(datum.object().ok(), object.as_object().filter(|_| is_object), "{datum:?}");
            assert_eq!(datum.exact_text().ok(), datum.text().ok(), "{datum:?}");
            assert_eq!(datum.row().is_ok(), is_object, "{datum:?}");
            let typed = datum.value().ok().map(|value| value.to_json(values::Times::Text));
            assert_eq!(typed, json.as_ref().map(Value::to_string), "{datum:?}");
            assert_eq!(datum.json().ok(), json.as_ref(), "{datum:?}");
            assert_eq!(datum.text().ok().as_deref(), expected_text, "{datum:?}");
        }
    }

    #[test]
    fn drawn_numbers_keep_every_digit_in_each_form_that_a_sink_reads() {
        let mut random = StdRng::seed_from_u64(1);
        let money = json!({"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18});
        let fields = [("d", json!("double")), ("n", json!("long")), ("x", money)];
        let fields = fields.map(|(name, of)| json!({"name": name, "type": of}));
        let schema = json!({"type": "record", "name": "R", "fields": fields}).to_string();
        let formats = [Format::Bytes, Format::new(SchemaType::Json, schema.as_bytes()).unwrap()];
        for _ in 0..2000 {
            let double = Some(f64::from_bits(random.random())).filter(|one| one.is_finite()).unwrap_or(0.1);
            let long = random.random::<i64>() >> random.random_range(0..64);
            let unscaled = random.random::<i128>() % 10_i128.pow(38);
            let decimal = values::decimal::from_unscaled(&unscaled.to_be_bytes(), 18).unwrap();
            let text = format!(r#"{{"d":{double:e},"n":{long},"x":{decimal}}}"#);
            for format in &formats {
                let datum = Datum::new(Some(text.clone().into()), format.clone());
                let (row, object) = (datum.row().unwrap(), datum.object().unwrap());
                assert_eq!([row.get("d").unwrap().exact_f64(), object["d"].as_f64()], [Some(double); 2], "{text}");
                assert_eq!((row.get("n"), object["n"].as_i64()), (Some(&values::Value::Int(long)), Some(long)));
                assert_eq!(row.get("x").unwrap().text(), decimal);
                assert_eq!([datum.json_text().unwrap().as_str(), &datum.exact_text().unwrap()], [&text; 2]);
            }
        }
    }
}
