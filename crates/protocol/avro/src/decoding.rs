//! Converts the library's values to JSON.

use apache_avro::schema::Schema as Type;
use apache_avro::types::Value as Datum;
use serde_json::{Map, Value};

use crate::definition::{Definition, map_values};
use crate::{AvroError, bounds, invalid, numbers};

/// What becomes of a record's null fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nulls {
    Omit,
    Keep,
}

pub(crate) fn decode(definition: &Definition, mut bytes: &[u8], nulls: Nulls) -> Result<Value, AvroError> {
    bounds::check(definition, bytes)?;
    let datum = definition.reader().read_value(&mut bytes).map_err(AvroError::of_library)?;
    to_json(definition, definition.root(), datum, nulls)
}

fn to_json(definition: &Definition, kind: &Type, datum: Datum, nulls: Nulls) -> Result<Value, AvroError> {
    let kind = definition.resolve(kind)?;
    let nested = |kind, datum| to_json(definition, kind, datum, nulls);
    if let Some(values) = map_values(kind) {
        let Some([Datum::Array(entries)]) = fields(datum) else { return mismatch() };
        let member = |entry| match fields(entry) {
            Some([Datum::String(key), value]) => Ok((key, nested(values, value)?)),
            _ => mismatch(),
        };
        return entries.into_iter().map(member).collect::<Result<_, _>>().map(Value::Object);
    }
    Ok(match (kind, datum) {
        (_, Datum::Null) => Value::Null,
        (_, Datum::Boolean(flag)) => flag.into(),
        (_, Datum::Int(number)) => number.into(),
        (_, Datum::Long(number)) => number.into(),
        (_, Datum::Float(number)) => numbers::of_float(number),
        (_, Datum::Double(number)) => numbers::of_double(number),
        (_, Datum::String(text) | Datum::Enum(_, text)) => text.into(),
        (_, Datum::Bytes(bytes) | Datum::Fixed(_, bytes)) => Value::String(bytes.into_iter().map(char::from).collect()),
        (Type::Array(array), Datum::Array(items)) => {
            items.into_iter().map(|item| nested(&array.items, item)).collect::<Result<_, _>>()?
        }
        (Type::Union(union), Datum::Union(branch, value)) => {
            nested(union.get_variant(branch as usize).map_err(AvroError::of_library)?, *value)?
        }
        (Type::Record(record), Datum::Record(values)) => {
            let mut members = Map::new();
            for (field, (name, value)) in record.fields.iter().zip(values) {
                let value = nested(&field.schema, value).map_err(|error| error.in_field(&name))?;
                if nulls == Nulls::Keep || !value.is_null() {
                    members.insert(name, value);
                }
            }
            Value::Object(members)
        }
        _ => return mismatch(),
    })
}

/// Returns the values of a record that has `N` fields.
fn fields<const N: usize>(record: Datum) -> Option<[Datum; N]> {
    let Datum::Record(fields) = record else { return None };
    <[_; N]>::try_from(fields).ok().map(|fields| fields.map(|(_, value)| value))
}

fn mismatch<T>() -> Result<T, AvroError> {
    invalid("a decoded value does not match its type")
}
