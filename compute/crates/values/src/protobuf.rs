//! Reads Protobuf messages with the descriptors of a `PROTOBUF_NATIVE` schema.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub use prost_reflect::MessageDescriptor;
use prost_reflect::prost::Message as _;
use prost_reflect::prost_types::{FileDescriptorProto, FileDescriptorSet};
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, ReflectMessage as _, Value as Decoded};

use crate::time::SECOND_NANOS;
use crate::{Civil, Column, Fields, Type, Value};

/// The message type that is read as a point in time.
pub const TIMESTAMP: &str = "google.protobuf.Timestamp";
const TIMESTAMP_DIGITS: u8 = 6;

/// The memory for one decoded message. Two bytes can stand for a record with all its names and defaults.
const MAX_DECODED_BYTES: usize = 64 << 20;

/// Reads the definition of a `PROTOBUF_NATIVE` schema.
pub fn native_descriptor(definition: &[u8]) -> Option<MessageDescriptor> {
    let json: serde_json::Value = serde_json::from_slice(definition).ok()?;
    let files = STANDARD.decode(json["fileDescriptorSet"].as_str()?).ok()?;
    // The library panics on an unknown syntax, such as `editions`, and trusts other parts of a descriptor too.
    let is_known = |file: &FileDescriptorProto| matches!(file.syntax.as_deref(), None | Some("proto2" | "proto3"));
    if !FileDescriptorSet::decode(files.as_slice()).ok()?.file.iter().all(is_known) {
        return None;
    }
    let pool = std::panic::catch_unwind(|| DescriptorPool::decode(files.as_slice())).ok()?.ok()?;
    pool.get_message_by_name(json["rootMessageTypeName"].as_str()?)
}

/// Returns a column for each field. Maps and nested messages are JSON.
pub fn columns(message: &MessageDescriptor) -> Vec<Column> {
    let column = |field: FieldDescriptor| {
        let of = scalar_type(&field.kind());
        Column::new(field.name(), if field.is_list() && of != Type::Json { Type::Array(Box::new(of)) } else { of })
    };
    message.fields().map(column).collect()
}

pub(crate) fn scalar_type(kind: &Kind) -> Type {
    match kind {
        Kind::Double => Type::Double,
        Kind::Float => Type::Float,
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Type::Int(32),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 | Kind::Uint32 | Kind::Fixed32 => Type::Int(64),
        Kind::Uint64 | Kind::Fixed64 => Type::Unsigned,
        Kind::Bool => Type::Bool,
        Kind::String | Kind::Enum(_) => Type::Text,
        Kind::Bytes => Type::Bytes,
        Kind::Message(inner) if inner.full_name() == TIMESTAMP => Type::Instant(TIMESTAMP_DIGITS),
        Kind::Message(_) => Type::Json,
    }
}

/// Decodes a message. A field that is not set is null if Protobuf can tell that, and otherwise has its default.
///
/// # Errors
/// The bytes do not match the descriptor, or expand too much.
pub fn decode(descriptor: &MessageDescriptor, bytes: &[u8]) -> Result<Value<'static>, &'static str> {
    let message = DynamicMessage::decode(descriptor.clone(), bytes).map_err(|_| "it is not valid Protobuf")?;
    convert(&Decoded::Message(message), &Kind::Message(descriptor.clone()), &mut { MAX_DECODED_BYTES })
        .ok_or("it expands to too many values, or has a time that is out of range")
}

/// The library has limited the depth of `value`.
fn convert(value: &Decoded, of: &Kind, left_bytes: &mut usize) -> Option<Value<'static>> {
    *left_bytes = left_bytes.checked_sub(size_of::<Value<'_>>())?;
    Some(match value {
        Decoded::Bool(flag) => Value::Bool(*flag),
        Decoded::I32(number) => Value::Int((*number).into()),
        Decoded::U32(number) => Value::Int((*number).into()),
        Decoded::I64(number) => Value::Int(*number),
        Decoded::U64(number) => Value::unsigned(*number),
        Decoded::F32(number) => Value::Float(*number),
        Decoded::F64(number) => Value::Double(*number),
        Decoded::String(text) => Value::Text(text.clone().into()),
        Decoded::Bytes(bytes) => Value::Bytes(bytes.to_vec().into()),
        Decoded::EnumNumber(number) => {
            let name = of.as_enum()?.get_value(*number).map_or_else(|| number.to_string(), |one| one.name().to_owned());
            *left_bytes = left_bytes.checked_sub(name.len())?;
            Value::Text(name.into())
        }
        Decoded::List(items) => {
            Value::Array(items.iter().map(|item| convert(item, of, left_bytes)).collect::<Option<_>>()?)
        }
        Decoded::Map(entries) => {
            let (of, mut fields) = (of.as_message()?.get_field(2)?.kind(), Fields::default());
            for (key, value) in entries {
                let name = convert(&key.clone().into(), &of, left_bytes)?.text().into_owned();
                fields.0.push((name.into(), convert(value, &of, left_bytes)?));
            }
            fields.0.sort_by(|one, other| one.0.cmp(&other.0));
            Value::Record(fields)
        }
        Decoded::Message(time) if time.descriptor().full_name() == TIMESTAMP => {
            let (seconds, nanos) = (time.get_field_by_number(1)?.as_i64()?, time.get_field_by_number(2)?.as_i32()?);
            let at = Civil::from_epoch_nanos(i128::from(seconds) * i128::from(SECOND_NANOS) + i128::from(nanos))?;
            Value::Instant { at, digits: TIMESTAMP_DIGITS }
        }
        Decoded::Message(message) => {
            let mut fields = Fields::default();
            for field in message.descriptor().fields() {
                *left_bytes = left_bytes.checked_sub(size_of::<Value<'_>>() + field.name().len())?;
                let value = match field.supports_presence() && !message.has_field(&field) {
                    true => Value::Null,
                    false => convert(&message.get_field(&field), &field.kind(), left_bytes)?,
                };
                fields.0.push((field.name().to_owned().into(), value));
            }
            Value::Record(fields)
        }
    })
}
