//! Reads an Avro value as JSON that needs no schema: decimals are numbers, times are ISO 8601, and bytes are Base64.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use broker_types::{Schema, SchemaType};

use super::rewriting::take_size;
use super::{Avro, Primitive, Shape, Type, take_long};
use crate::json::Json;
use crate::json_text::JsonText;
use crate::limits::MAX_DEPTH;

impl Avro<'_> {
    /// Returns `None` unless the bytes are exactly one value.
    pub(crate) fn to_json(&self, mut input: &[u8]) -> Option<String> {
        let mut out = JsonText::for_input(input);
        self.print(&self.root, &mut input, &mut out, MAX_DEPTH)?;
        input.is_empty().then(|| out.finish())
    }

    /// Like [`Self::to_json`]. Confluent's serializers write a value of the schema `bytes` without its length.
    pub(crate) fn confluent_to_json(&self, input: &[u8]) -> Option<String> {
        let Type::Primitive(Primitive::Bytes, definition) = &self.root else { return self.to_json(input) };
        let mut out = JsonText::for_input(input);
        bytes(input, definition, &mut out).map(|()| out.finish())
    }

    /// Whether Confluent's serializers leave out the length of the values of a topic's schema.
    pub(crate) fn is_bytes(schema: &Schema) -> bool {
        let tree = (schema.kind == SchemaType::Avro).then(|| Json::parse(&schema.data).ok()).flatten();
        tree.as_ref()
            .and_then(|tree| Avro::parse(tree).ok())
            .is_some_and(|avro| matches!(avro.root, Type::Primitive(Primitive::Bytes, _)))
    }

    fn print(&self, kind: &Type<'_>, input: &mut &[u8], out: &mut JsonText, levels: usize) -> Option<()> {
        let levels = levels.checked_sub(1)?;
        match kind {
            Type::Primitive(of, definition) => primitive(*of, definition, input, out),
            Type::Union(branches) => self.print(branches.get(take_size(input)?)?, input, out, levels),
            Type::Array(item, _) | Type::Map(item, _) => {
                let is_map = matches!(kind, Type::Map(..));
                out.raw(if is_map { "{" } else { "[" })?;
                while let count @ (..=-1 | 1..) = take_long(input)? {
                    // The size of the block follows a negative count.
                    if count < 0 {
                        take_long(input)?;
                    }
                    for _ in 0..count.unsigned_abs() {
                        if is_map {
                            out.name(str::from_utf8(take_bytes(input)?).ok()?)?;
                        }
                        self.print(item, input, out, levels)?;
                    }
                }
                out.close(if is_map { '}' } else { ']' })
            }
            Type::Named(index) => match &self.named[*index].shape {
                Shape::Enum(symbols) => out.string(symbols.get(take_size(input)?)?),
                Shape::Fixed(size) => bytes(input.split_off(..*size as usize)?, self.named[*index].definition, out),
                Shape::Record(fields, _) => {
                    out.raw("{")?;
                    for field in fields {
                        out.name(field.name)?;
                        self.print(&field.kind, input, out, levels)?;
                    }
                    out.close('}')
                }
            },
        }
    }
}

fn primitive(of: Primitive, definition: &Json, input: &mut &[u8], out: &mut JsonText) -> Option<()> {
    match of {
        Primitive::Null => out.raw("null"),
        Primitive::Boolean => out.raw([false, true].get(usize::from(*input.split_off_first()?))?),
        Primitive::Int | Primitive::Long => {
            let number = take_long(input)?;
            match logical_type(definition).and_then(|name| time(name, number.into())) {
                Some(text) => out.string(&text),
                None => out.raw(number),
            }
        }
        Primitive::Float => out.float(f32::from_le_bytes(*input.split_off(..4)?.first_chunk()?).into()),
        Primitive::Double => out.float(f64::from_le_bytes(*input.split_off(..8)?.first_chunk()?)),
        Primitive::Bytes => bytes(take_bytes(input)?, definition, out),
        Primitive::String => out.string(str::from_utf8(take_bytes(input)?).ok()?),
    }
}

fn time(logical_type: &str, count: i128) -> Option<String> {
    let (kind, unit) = logical_type.rsplit_once('-').unwrap_or((logical_type, "days"));
    let units = [("days", 86_400_000_000_000), ("millis", 1_000_000), ("micros", 1000), ("nanos", 1)];
    let text = iso_time::without_zone(count * units.iter().find(|(name, _)| *name == unit)?.1)?;
    match kind {
        "date" => Some(text.split_once('T')?.0.to_owned()),
        "time" => text.strip_prefix("1970-01-01T").map(String::from),
        "timestamp" => Some(text + "Z"),
        "local-timestamp" => Some(text),
        _ => None,
    }
}

fn bytes(bytes: &[u8], definition: &Json, out: &mut JsonText) -> Option<()> {
    let scale = if let Some(Json::Number(scale)) = definition.get("scale") { scale.as_u64() } else { Some(0) };
    let (Some("decimal"), Some(scale @ ..=38), 1..=16) = (logical_type(definition), scale, bytes.len()) else {
        return out.string(&BASE64_STANDARD.encode(bytes));
    };
    let unscaled = bytes.iter().fold(-i128::from(bytes[0] >> 7), |number, byte| number << 8 | i128::from(*byte));
    let digits = format!("{:01$}", unscaled.unsigned_abs(), scale as usize + 1);
    let (whole, places) = digits.split_at(digits.len() - scale as usize);
    out.raw(format!("{}{whole}.{places}", if unscaled < 0 { "-" } else { "" }).trim_end_matches('.'))
}

fn logical_type(definition: &Json) -> Option<&str> {
    definition.get("logicalType")?.as_str()
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let size = take_size(input)?;
    input.split_off(..size)
}
