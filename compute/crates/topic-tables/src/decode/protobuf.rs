//! Protobuf messages: their descriptors in Pulsar's two schema types, their column types, and their decoding.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use datafusion::arrow::datatypes::TimeUnit;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto};
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind as FieldKind, MapKey, MessageDescriptor, ReflectMessage as _,
    Value,
};
use serde_json::Value as Json;
use values::protobuf::TIMESTAMP;

use super::column::{Column, Corrupt, Effort, Kind, Scalar};
use super::{MAX_DEPTH, MAX_TYPES};

/// Reads the property `__PARSING_INFO__` of a `PROTOBUF` schema. It has only the fields of the outer message, so
/// nested messages stay bytes, and enums stay numbers.
pub(super) fn flat_descriptor(parsing_info: &str) -> Option<MessageDescriptor> {
    let field = |json: &Json| {
        let of = match Type::from_str_name(&format!("TYPE_{}", json["type"].as_str()?))? {
            Type::Message => Type::Bytes,
            Type::Enum => Type::Int32,
            other => other,
        };
        let label = if json["label"] == "LABEL_REPEATED" { Label::Repeated } else { Label::Optional };
        Some(FieldDescriptorProto {
            name: Some(json["name"].as_str()?.to_owned()),
            number: Some(json["number"].as_i64()?.try_into().ok()?),
            label: Some(label.into()),
            r#type: Some(of.into()),
            ..Default::default()
        })
    };
    let field = serde_json::from_str::<Vec<Json>>(parsing_info).ok()?.iter().map(field).collect::<Option<_>>()?;
    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_proto(FileDescriptorProto {
        name: Some("root.proto".to_owned()),
        syntax: Some("proto3".to_owned()),
        message_type: vec![DescriptorProto { name: Some("Root".to_owned()), field, ..Default::default() }],
        ..Default::default()
    })
    .ok()?;
    pool.get_message_by_name("Root")
}

pub(super) fn kind(message: &MessageDescriptor) -> Kind {
    message_kind(message, &mut Vec::new(), &mut { MAX_TYPES })
}

/// `path` has the enclosing messages. What is recursive, too deep or beyond `left` types becomes JSON.
fn message_kind(message: &MessageDescriptor, path: &mut Vec<MessageDescriptor>, left: &mut usize) -> Kind {
    let count = message.fields().len();
    if message.full_name() == TIMESTAMP {
        return Kind::Timestamp { unit: TimeUnit::Microsecond, is_utc: true };
    }
    if count == 0 || count > *left || path.len() >= MAX_DEPTH / 4 || path.contains(message) {
        return Kind::Json;
    }
    *left -= count;
    path.push(message.clone());
    let column = |field: FieldDescriptor| {
        let kind = match field.kind() {
            _ if field.is_map() => Kind::Json,
            FieldKind::Double => Kind::Float64,
            FieldKind::Float => Kind::Float32,
            FieldKind::Int32 | FieldKind::Sint32 | FieldKind::Sfixed32 => Kind::Int32,
            FieldKind::Int64 | FieldKind::Sint64 | FieldKind::Sfixed64 | FieldKind::Uint32 | FieldKind::Fixed32 => {
                Kind::Int64
            }
            FieldKind::Uint64 | FieldKind::Fixed64 => Kind::UInt64,
            FieldKind::Bool => Kind::Bool,
            FieldKind::String | FieldKind::Enum(_) => Kind::Text,
            FieldKind::Bytes => Kind::Bytes,
            FieldKind::Message(inner) => message_kind(&inner, path, left),
        };
        (field.name().to_owned(), if field.is_list() { Kind::List(Box::new(kind)) } else { kind })
    };
    let fields = message.fields().map(column).collect();
    path.pop();
    Kind::Struct(fields)
}

/// `column` must have the [`kind`] of `descriptor`.
pub(super) fn decode(
    descriptor: &MessageDescriptor,
    bytes: &[u8],
    column: &mut Column,
    effort: &mut Effort,
) -> Result<(), Corrupt> {
    let message = DynamicMessage::decode(descriptor.clone(), bytes).map_err(|_| "the message is not valid Protobuf")?;
    push(&Value::Message(message), &FieldKind::Message(descriptor.clone()), column, effort)
}

fn push(value: &Value, of: &FieldKind, column: &mut Column, effort: &mut Effort) -> Result<(), Corrupt> {
    let text;
    let scalar = match (value, column.kind()) {
        (Value::List(values), Kind::List(_)) => {
            let items = column.items().expect("it is a list");
            for value in values {
                effort.spend(items.width())?;
                push(value, of, items, effort)?;
            }
            column.close();
            return Ok(());
        }
        (Value::Message(message), Kind::Struct(_)) => {
            for (index, field) in message.descriptor().fields().enumerate() {
                let is_null = field.supports_presence() && !message.has_field(&field);
                if let Some(column) = column.field(index).filter(|_| !is_null) {
                    push(&message.get_field(&field), &field.kind(), column, effort)?;
                }
            }
            column.close();
            return Ok(());
        }
        (Value::Message(message), Kind::Timestamp { .. }) => {
            let seconds = message.get_field_by_number(1).and_then(|value| value.as_i64()).unwrap_or(0);
            let nanos = message.get_field_by_number(2).and_then(|value| value.as_i32()).unwrap_or(0);
            Scalar::Int(seconds.saturating_mul(1_000_000).saturating_add(i64::from(nanos / 1000)))
        }
        (Value::Message(_) | Value::List(_) | Value::Map(_), _) => {
            text = to_json(value, of, effort)?.to_string();
            Scalar::Text(&text)
        }
        (Value::EnumNumber(number), _) => {
            text = symbol(*number, of, effort)?;
            Scalar::Text(&text)
        }
        (Value::Bool(flag), _) => Scalar::Bool(*flag),
        (Value::I32(number), _) => Scalar::Int((*number).into()),
        (Value::U32(number), _) => Scalar::Int((*number).into()),
        (Value::I64(number), _) => Scalar::Int(*number),
        (Value::U64(number), _) => Scalar::UInt(*number),
        (Value::F32(number), _) => Scalar::Float((*number).into()),
        (Value::F64(number), _) => Scalar::Float(*number),
        (Value::String(text), _) => Scalar::Text(text),
        (Value::Bytes(bytes), _) => Scalar::Bytes(bytes),
    };
    column.push(scalar, effort);
    Ok(())
}

/// Returns the name of an enum's value, or its number if it has none.
fn symbol(number: i32, of: &FieldKind, effort: &mut Effort) -> Result<String, Corrupt> {
    let value = of.as_enum().and_then(|values| values.get_value(number));
    let name = value.map_or_else(|| number.to_string(), |value| value.name().to_owned());
    effort.spend(name.len() / 8)?;
    Ok(name)
}

/// The Protobuf decoder has limited the depth of `value`.
fn to_json(value: &Value, of: &FieldKind, effort: &mut Effort) -> Result<Json, Corrupt> {
    effort.spend(4)?;
    Ok(match value {
        Value::Bool(flag) => (*flag).into(),
        Value::I32(number) => (*number).into(),
        Value::I64(number) => (*number).into(),
        Value::U32(number) => (*number).into(),
        Value::U64(number) => (*number).into(),
        Value::F32(number) => (*number).into(),
        Value::F64(number) => (*number).into(),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => STANDARD.encode(bytes).into(),
        Value::EnumNumber(number) => symbol(*number, of, effort)?.into(),
        Value::List(values) => values.iter().map(|value| to_json(value, of, effort)).collect::<Result<_, _>>()?,
        Value::Message(message) => {
            let member = |(field, value): (FieldDescriptor, &Value)| {
                effort.spend(field.name().len() / 8)?;
                Ok((field.name().to_owned(), to_json(value, &field.kind(), effort)?))
            };
            Json::Object(message.fields().map(member).collect::<Result<_, Corrupt>>()?)
        }
        Value::Map(entries) => {
            let of = of.as_message().map_or(FieldKind::Bytes, |entry| entry.map_entry_value_field().kind());
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_unstable_by_key(|(key, _)| *key);
            let member = |(key, value): (&MapKey, &Value)| {
                let key = match to_json(&key.clone().into(), &of, effort)? {
                    Json::String(text) => text,
                    other => other.to_string(),
                };
                Ok((key, to_json(value, &of, effort)?))
            };
            Json::Object(entries.into_iter().map(member).collect::<Result<_, Corrupt>>()?)
        }
    })
}
