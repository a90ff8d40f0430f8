//! Converts a value to what Parquet stores for a type of Iceberg.

use std::borrow::Cow;

use connector::values::time::DAY_NANOS;
use connector::values::{Civil, Type, Value, decimal};

use crate::schema::Primitive;

pub(crate) enum Cell<'a> {
    /// A boolean, an integer, or the bits of a float.
    Number(i64),
    Bytes(Cow<'a, [u8]>),
}

/// How the fields of one record are converted.
#[derive(Clone, Copy, Default)]
pub(crate) struct Conversion {
    /// Bytes are Base64 text.
    pub has_base64_bytes: bool,
    pub truncates_nanos: bool,
}

impl Conversion {
    /// Returns `None` if the column cannot hold the value exactly.
    pub(crate) fn cell<'a>(self, value: &'a Value<'_>, column: Primitive) -> Option<Cell<'a>> {
        use Primitive as P;
        let micros = |nanos: i128| {
            i64::try_from(nanos.div_euclid(1000)).ok().filter(|_| self.truncates_nanos || nanos % 1000 == 0)
        };
        let days = |at: Civil| i32::try_from(at.days()?).ok().filter(|_| at.nanos == 0).map(i64::from);
        Some(Cell::Number(match (column, value) {
            (P::String | P::Binary | P::Fixed(_) | P::Uuid, _) => return self.bytes(value, column).map(Cell::Bytes),
            (P::Boolean, Value::Bool(flag)) => (*flag).into(),
            (P::Int, _) => i32::try_from(value.exact_integer()?).ok()?.into(),
            (P::Long, Value::DateTime { digits: 7.., .. } | Value::Instant { digits: 7.., .. }) => value.count()?,
            (P::Long, _) => value.exact_integer()?.try_into().ok()?,
            // A number of JSON does not tell which of its digits count.
            (P::Float, Value::Number(digits)) => {
                digits.parse::<f32>().ok().filter(|one| one.is_finite())?.to_bits().into()
            }
            (P::Double, Value::Number(digits)) => {
                digits.parse::<f64>().ok().filter(|one| one.is_finite())?.to_bits().cast_signed()
            }
            (P::Float | P::Double, Value::Text(word)) if matches!(&**word, "NaN" | "Infinity" | "-Infinity") => {
                self.number(&Value::Double(word.parse().ok()?), column)?
            }
            (P::Float, _) => value.exact_f32()?.to_bits().into(),
            (P::Double, _) => value.exact_f64()?.to_bits().cast_signed(),
            (
                P::Decimal { precision, scale },
                Value::Decimal(_) | Value::Number(_) | Value::Int(_) | Value::Text(_),
            ) => {
                let unscaled = decimal::scaled_integer(&value.text(), scale.into())?;
                match decimal_bytes(precision) {
                    _ if unscaled.unsigned_abs() >= 10_u128.pow(precision.into()) => return None,
                    ..=8 => unscaled as i64,
                    bytes => return Some(Cell::Bytes(unscaled.to_be_bytes()[16 - bytes..].to_vec().into())),
                }
            }
            (P::Date, Value::Date(at)) => days(*at)?,
            (P::Date, Value::Text(text)) => days(Civil::parse(text)?)?,
            (P::Time, Value::Time { nanos: nanos @ 0..DAY_NANOS, .. }) => micros((*nanos).into())?,
            (P::Timestamp, Value::DateTime { at, .. }) | (P::Timestamptz, Value::Instant { at, .. }) => {
                micros(at.epoch_nanos()?)?
            }
            (P::Timestamp | P::Timestamptz, Value::Text(text)) => micros(Civil::parse(text)?.epoch_nanos()?)?,
            (P::TimestampNs, Value::DateTime { at, .. }) | (P::TimestamptzNs, Value::Instant { at, .. }) => {
                at.epoch_nanos()?.try_into().ok()?
            }
            (P::TimestampNs | P::TimestamptzNs, Value::Text(text)) => {
                Civil::parse(text)?.epoch_nanos()?.try_into().ok()?
            }
            _ => return None,
        }))
    }

    /// Says why a value has no [cell](Self::cell), and names the setting that would give it one.
    pub(crate) fn refusal(self, value: &Value<'_>, column: Primitive) -> String {
        let is_only_too_fine = Conversion { truncates_nanos: true, ..self }.cell(value, column).is_some();
        let way_out = if is_only_too_fine { ": truncateNanos=true cuts it to microseconds" } else { "" };
        format!("the type {} cannot hold the value exactly{way_out}", String::from(column))
    }

    fn number(self, value: &Value<'_>, column: Primitive) -> Option<i64> {
        if let Cell::Number(number) = self.cell(value, column)? { Some(number) } else { None }
    }

    fn bytes<'a>(self, value: &'a Value<'_>, column: Primitive) -> Option<Cow<'a, [u8]>> {
        let bytes: Cow<'a, [u8]> = match (column, value) {
            (Primitive::String, Value::Bytes(bytes)) => std::str::from_utf8(bytes).ok()?.as_bytes().into(),
            (Primitive::String, _) => match value.text() {
                Cow::Borrowed(text) => text.as_bytes().into(),
                Cow::Owned(text) => text.into_bytes().into(),
            },
            (Primitive::Uuid, Value::Text(text)) => uuid::Uuid::try_parse(text).ok()?.as_bytes().to_vec().into(),
            (_, Value::Bytes(bytes)) => Cow::Borrowed(bytes),
            (_, Value::Text(text)) if self.has_base64_bytes => match Type::Bytes.parse(Cow::Borrowed(text))? {
                Value::Bytes(bytes) => bytes,
                _ => return None,
            },
            (_, Value::Text(text)) => text.as_bytes().into(),
            _ => return None,
        };
        match column {
            Primitive::Fixed(length) if bytes.len() != usize::from(length) => None,
            Primitive::Uuid if bytes.len() != 16 => None,
            _ => Some(bytes),
        }
    }
}

/// Returns the fewest bytes that hold this many digits and a sign.
pub(crate) fn decimal_bytes(precision: u16) -> usize {
    (10_u128.pow(precision.into()).ilog2() as usize + 2).div_ceil(8)
}
