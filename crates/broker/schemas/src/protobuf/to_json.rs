//! Reads a Protobuf message as JSON with all its fields, so that equal messages have equal texts.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use protox::prost_reflect::{DynamicMessage, Kind, ReflectMessage as _, Value};

use super::Protobuf;
use crate::json_text::JsonText;

impl Protobuf {
    /// Returns `None` unless the bytes are a message of the type at `indexes`.
    pub(crate) fn to_json(&self, indexes: &[usize], input: &[u8]) -> Option<String> {
        let (of, mut out) = (self.message_at(indexes)?, JsonText::for_input(input));
        print(&Value::Message(DynamicMessage::decode(of.clone(), input).ok()?), &Kind::Message(of), &mut out)?;
        Some(out.finish())
    }
}

/// The library has limited the depth of `value`.
fn print(value: &Value, of: &Kind, out: &mut JsonText) -> Option<()> {
    match value {
        Value::Bool(flag) => out.raw(flag),
        Value::I32(number) => out.raw(number),
        Value::I64(number) => out.raw(number),
        Value::U32(number) => out.raw(number),
        Value::U64(number) => out.raw(number),
        Value::F32(number) => out.float((*number).into()),
        Value::F64(number) => out.float(*number),
        Value::String(text) => out.string(text),
        Value::Bytes(bytes) => out.string(&BASE64_STANDARD.encode(bytes)),
        Value::EnumNumber(number) => match of.as_enum()?.get_value(*number) {
            Some(symbol) => out.string(symbol.name()),
            None => out.raw(number),
        },
        Value::List(items) => {
            out.raw("[")?;
            items.iter().try_for_each(|item| print(item, of, out))?;
            out.close(']')
        }
        Value::Map(entries) => {
            let (of, mut entries) = (of.as_message()?.get_field(2)?.kind(), Vec::from_iter(entries));
            entries.sort_unstable_by_key(|(key, _)| *key);
            out.raw("{")?;
            for (key, item) in entries {
                let mut number = JsonText::for_input(&[]);
                match key.as_str() {
                    Some(name) => out.name(name)?,
                    None => print(&key.clone().into(), &of, &mut number).and_then(|()| out.name(&number.finish()))?,
                }
                print(item, &of, out)?;
            }
            out.close('}')
        }
        Value::Message(time) if time.descriptor().full_name() == "google.protobuf.Timestamp" => {
            let (seconds, nanos) = (time.get_field_by_number(1)?.as_i64()?, time.get_field_by_number(2)?.as_i32()?);
            out.string(&(iso_time::without_zone(i128::from(seconds) * 1_000_000_000 + i128::from(nanos))? + "Z"))
        }
        Value::Message(message) => {
            out.raw("{")?;
            for field in message.descriptor().fields() {
                out.name(field.name())?;
                match field.supports_presence() && !message.has_field(&field) {
                    true => out.raw("null")?,
                    false => print(&message.get_field(&field), &field.kind(), out)?,
                }
            }
            out.close('}')
        }
    }
}
