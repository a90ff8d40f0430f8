//! Makes a row of a record: its fields, and columns about its message, which have the names that they have in SQL.

use std::borrow::Cow;
use std::sync::Arc;

use connector::values::change::{self, Change, Operation};
use connector::values::{Fields, Shape, Type, Value};
use connector::{BadRecord, Record, SchemaType};

use crate::schema::Field;
use crate::untyped;

pub(crate) const PUBLISH_TIME: &str = "__publish_time__";
pub(crate) const MESSAGE_COLUMNS: [&str; 6] =
    ["__topic__", "__message_id__", PUBLISH_TIME, "__event_time__", "__key__", "__properties__"];
const VALUE: &str = "__value__";
pub(crate) const TEXT: &str = "__text__";
pub(crate) const BYTES: &str = "__bytes__";
const OPERATION: &str = "__operation__";
const UNCHANGED: &str = "__unchanged__";
const SOURCE_TABLE: &str = "__source_table__";
const ORDER: &str = "__order__";

pub(crate) struct Row<'a> {
    pub fields: Fields<'a>,
    pub declared: Declared<'a>,
}

/// What tells the types of a row's fields.
#[derive(Clone, PartialEq)]
pub(crate) enum Declared<'a> {
    Nothing,
    Schema(Arc<Shape>),
    /// The property of a change event that describes its table, unless that lacks the types.
    Change(Option<Cow<'a, str>>),
    Column(&'static str, Type),
}

impl<'a> Row<'a> {
    /// Returns the row with the record's own types. A payload that has none is read for the table's `columns`.
    pub(crate) fn of(record: &'a Record, columns: &[Field]) -> Result<Self, BadRecord> {
        let (datum, change) = (&record.value, record.change()?);
        let row = match (change, datum.bytes(), datum.shape()) {
            (Some(change), ..) => {
                let has_types = change.operation != Operation::Truncate || !record.lacks_types();
                let id = record.message.id().id();
                let types = record.property(change::TYPES).filter(|_| has_types);
                Row::of_change(change, types, (id.ledger_id, id.entry_id, id.batch_index))
            }
            (_, None, _) => Row { fields: Fields::default(), declared: Declared::Nothing },
            (_, _, Some(shape)) => {
                let fields = match **shape {
                    _ if datum.is_tombstone() => Fields::default(),
                    Shape::Record(_) => record.row()?,
                    _ => Fields(vec![(VALUE.into(), datum.value()?)]),
                };
                Row { fields, declared: Declared::Schema(shape.clone()) }
            }
            (_, Some(bytes), None) if is_untyped(record) => {
                untyped::row(bytes, columns, || untyped::fields_of(record, columns))?
            }
            _ => Row::of_column(VALUE, primitive_type(datum.kind()), datum.value()?),
        };
        row.with_message(record)
    }

    pub(crate) fn of_column(name: &'static str, of: Type, value: Value<'a>) -> Self {
        Row { fields: Fields(vec![(name.into(), value)]), declared: Declared::Column(name, of) }
    }

    /// `types` describes the event's table, and `id` has the ledger, the entry and the batch index of its message.
    pub(crate) fn of_change(change: Change<'a>, types: Option<&'a str>, id: (i64, i64, i32)) -> Self {
        let Change { table, operation, row: mut fields, .. } = change;
        let operation = match operation {
            Operation::Insert => "insert",
            Operation::Update => "update",
            Operation::Delete => "delete",
            Operation::Truncate => "truncate",
            Operation::Tombstone => "tombstone",
        };
        let unchanged = fields.0.iter().filter(|(_, value)| *value == Value::Unchanged);
        let unchanged = Value::Array(unchanged.map(|(name, _)| Value::Text(name.clone())).collect());
        // The source's own positions give no order: all rows of a snapshot have one, and another server has others.
        let order = format!("{}{:012}{:07}", id.0, id.1, id.2.max(0));
        fields.0.extend([
            (OPERATION.into(), Value::Text(operation.into())),
            (UNCHANGED.into(), unchanged),
            (SOURCE_TABLE.into(), Value::Text(format!("{}.{}", table.schema, table.name).into())),
            (ORDER.into(), Value::Decimal(order.into())),
        ]);
        Row { fields, declared: Declared::Change(types.map(Cow::Borrowed)) }
    }

    fn with_message(self, record: &'a Record) -> Result<Self, BadRecord> {
        let Row { mut fields, declared } = self;
        if let Some((name, _)) =
            fields.0.iter().find(|(name, _)| name.starts_with("__") && MESSAGE_COLUMNS.contains(&&**name))
        {
            return Err(format!("the name of the field `{name}` is reserved").into());
        }
        let (message, id) = (&record.message, record.message.id().id());
        let time = |ms: u64| {
            let time = i64::try_from(ms).ok().and_then(|ms| Type::Instant(3).counted(ms));
            if ms == 0 { Ok(Value::Null) } else { time.ok_or("a time of the message is out of range") }
        };
        let key = match (record.key.bytes(), record.key.kind()) {
            (None, _) => Value::Null,
            // The sources of change data publish JSON as bytes.
            (Some(_), SchemaType::None)
                if record.source_table().is_some()
                    && let Ok(json) = record.key.text() =>
            {
                Value::Text(json)
            }
            (Some(bytes), SchemaType::None) => Value::Text(Value::Bytes(bytes[..].into()).text().into_owned().into()),
            _ => record.key.value()?,
        };
        let is_change = matches!(declared, Declared::Change(_));
        let properties = message.properties.iter().filter(|(name, _)| !(is_change && name.starts_with("hulse.")));
        let values = [
            Value::Text(message.topic().into()),
            Value::Text(format!("({},{},{})", id.ledger_id, id.entry_id, id.batch_index.max(0)).into()),
            time(message.publish_time_ms())?,
            time(message.event_time_ms)?,
            key,
            Value::Record(Fields(properties.map(|(name, value)| (name.into(), Value::Text(value.into()))).collect())),
        ];
        fields.0.extend(MESSAGE_COLUMNS.map(Cow::Borrowed).into_iter().zip(values));
        Ok(Row { fields, declared })
    }
}

impl Declared<'_> {
    /// Like `==`, but it does not look into schemas.
    pub(crate) fn is(&self, other: &Declared<'_>) -> bool {
        if let (Declared::Schema(one), Declared::Schema(other)) = (self, other) {
            Arc::ptr_eq(one, other)
        } else {
            self == other
        }
    }

    pub(crate) fn into_owned(self) -> Declared<'static> {
        match self {
            Declared::Nothing => Declared::Nothing,
            Declared::Schema(shape) => Declared::Schema(shape),
            Declared::Change(types) => Declared::Change(types.map(|types| types.into_owned().into())),
            Declared::Column(name, of) => Declared::Column(name, of),
        }
    }

    /// Returns the columns that such rows need.
    pub(crate) fn columns(&self) -> Result<Vec<(String, Shape)>, BadRecord> {
        let (text, time) = (|| Shape::Scalar(Type::Text), || Shape::Scalar(Type::Instant(3)));
        let fields = |shape| if let Shape::Record(fields) = shape { fields } else { vec![(VALUE.into(), shape)] };
        let mut columns = match self {
            Declared::Nothing => Vec::new(),
            Declared::Schema(shape) => fields(Shape::clone(shape)),
            Declared::Change(types) => {
                let own = vec![
                    (OPERATION.into(), text()),
                    (UNCHANGED.into(), Shape::List(text().into())),
                    (SOURCE_TABLE.into(), text()),
                    (ORDER.into(), Shape::Scalar(Type::Decimal(Some((38, 0))))),
                ];
                let table = types.as_deref().map(change::Table::parse).transpose()?;
                [table.map_or_else(Vec::new, |table| fields(Shape::of_columns(&table.columns))), own].concat()
            }
            Declared::Column(name, of) => vec![((*name).into(), Shape::Scalar(of.clone()))],
        };
        columns.retain(|(name, _)| !MESSAGE_COLUMNS.contains(&name.as_str()));
        let shapes = [text(), text(), time(), time(), text(), Shape::Map(text().into())];
        columns.extend(MESSAGE_COLUMNS.map(String::from).into_iter().zip(shapes));
        Ok(columns)
    }
}

pub(crate) fn is_untyped(record: &Record) -> bool {
    record.value.shape().is_none() && matches!(record.value.kind(), SchemaType::None | SchemaType::Json)
}

fn primitive_type(kind: SchemaType) -> Type {
    match kind {
        SchemaType::String => Type::Text,
        SchemaType::Bool => Type::Bool,
        SchemaType::Int8 | SchemaType::Int16 | SchemaType::Int32 => Type::Int(32),
        SchemaType::Float => Type::Float,
        SchemaType::Double => Type::Double,
        SchemaType::Date | SchemaType::Timestamp => Type::Instant(3),
        _ => Type::Int(64),
    }
}
