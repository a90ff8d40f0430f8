//! The types and values of the parameters of prepared statements.

use bytes::Buf as _;
use datafusion::arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use datafusion::common::ScalarValue;
use datafusion_postgres::arrow_pg::datatypes::into_pg_type;
use datafusion_postgres::pgwire::api::Type;
use postgres_types::Kind;
use topic_tables::postgres::{Zone, convert, numeric_type};

use super::error::Refusal;

/// PostgreSQL counts dates and times from the year 2000.
const EPOCH_DAYS: i32 = 10_957;
const EPOCH_MICROS: i64 = EPOCH_DAYS as i64 * 86_400_000_000;

/// One parameter of a statement.
pub(super) struct Parameter {
    /// The type in which the client sends it.
    pub(super) sent_as: Type,
    pub(super) data_type: DataType,
    /// The elements, if it is an array.
    element: Option<Box<Parameter>>,
}

impl Parameter {
    /// Returns the type of a parameter if its declaration settles it.
    pub(super) fn declared_type(oid: u32) -> Option<DataType> {
        Type::from_oid(oid).filter(|declared| *declared != Type::UNKNOWN)?;
        Some(Parameter::new(oid, None).ok()?.data_type)
    }

    /// `oid` is the type that the client has declared, or 0. `implied` is the type that the statement suggests.
    pub(super) fn new(oid: u32, implied: Option<DataType>) -> Result<Self, Refusal> {
        let declared = Type::from_oid(oid).filter(|declared| *declared != Type::UNKNOWN);
        let suggested = || match implied.as_ref()? {
            DataType::List(items) if *items.data_type() == DataType::UInt32 => Some(Type::OID_ARRAY),
            DataType::List(items) if *items.data_type() == numeric_type() => Some(Type::NUMERIC_ARRAY),
            other if *other == numeric_type() => Some(Type::NUMERIC),
            other => into_pg_type(other).ok().filter(|one| *one != Type::UNKNOWN),
        };
        let sent_as = declared.or_else(suggested).unwrap_or(Type::TEXT);
        if let Kind::Array(of) = sent_as.kind() {
            let element = Box::new(Parameter::new(of.oid(), None)?);
            let data_type = DataType::new_list(element.data_type.clone(), true);
            return Ok(Parameter { sent_as, data_type, element: Some(element) });
        }
        let data_type = match sent_as {
            Type::BOOL => DataType::Boolean,
            Type::INT2 | Type::INT4 => DataType::Int32,
            Type::INT8 | Type::OID => DataType::Int64,
            Type::FLOAT4 => DataType::Float32,
            Type::FLOAT8 => DataType::Float64,
            Type::NUMERIC => numeric_type(),
            Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::CHAR | Type::JSON => DataType::Utf8,
            Type::BYTEA => DataType::Binary,
            Type::DATE => DataType::Date32,
            Type::TIME => DataType::Time64(TimeUnit::Microsecond),
            Type::TIMESTAMP => DataType::Timestamp(TimeUnit::Microsecond, None),
            Type::TIMESTAMPTZ => DataType::Timestamp(TimeUnit::Microsecond, Some("+00:00".into())),
            Type::INTERVAL => DataType::Interval(IntervalUnit::MonthDayNano),
            _ => {
                return Err(Refusal::new(
                    "0A000",
                    format!("parameters of type {sent_as} are not supported: send text"),
                ));
            }
        };
        Ok(Parameter { sent_as, data_type, element: None })
    }

    pub(super) fn null(&self) -> Result<ScalarValue, Refusal> {
        Ok(ScalarValue::try_from(&self.data_type)?)
    }

    pub(super) fn value(&self, bytes: &[u8], is_binary: bool, zone: &Zone) -> Result<ScalarValue, Refusal> {
        let value = match (is_binary, &self.element) {
            (true, Some(element)) => element.binary_array(bytes),
            (true, None) => self.binary(bytes).and_then(|value| value.cast_to(&self.data_type).ok()),
            (false, _) => self.text(bytes, zone),
        };
        value.ok_or_else(|| Refusal::new("22P02", format!("a parameter is not a valid {}", self.sent_as)))
    }

    fn text(&self, bytes: &[u8], zone: &Zone) -> Option<ScalarValue> {
        let text = ScalarValue::from(std::str::from_utf8(bytes).ok()?).to_array().ok()?;
        ScalarValue::try_from_array(&convert(&text, &self.data_type, zone).ok()?, 0).ok()
    }

    /// Reads an array of such values: its number of dimensions, flags and element type, the length and lower bound of
    /// each dimension, and each element after its size.
    fn binary_array(&self, mut bytes: &[u8]) -> Option<ScalarValue> {
        let dimensions = bytes.try_get_u32().ok().filter(|count| *count <= 1)?;
        bytes.split_off(..8 + 8 * dimensions as usize)?;
        let mut items = Vec::new();
        while !bytes.is_empty() {
            items.push(match usize::try_from(bytes.try_get_i32().ok()?) {
                Ok(size) => self.binary(bytes.split_off(..size)?)?.cast_to(&self.data_type).ok()?,
                Err(_) => self.null().ok()?,
            });
        }
        Some(ScalarValue::List(ScalarValue::new_list_nullable(&items, &self.data_type)))
    }

    fn binary(&self, bytes: &[u8]) -> Option<ScalarValue> {
        let int32 = |bytes: &[u8]| bytes.try_into().ok().map(i32::from_be_bytes);
        let int64 = |bytes: &[u8]| bytes.try_into().ok().map(i64::from_be_bytes);
        Some(match self.sent_as {
            Type::BOOL => (<[u8; 1]>::try_from(bytes).ok()? != [0]).into(),
            Type::INT2 => i16::from_be_bytes(bytes.try_into().ok()?).into(),
            Type::INT4 | Type::OID => int32(bytes)?.into(),
            Type::INT8 => int64(bytes)?.into(),
            Type::FLOAT4 => f32::from_be_bytes(bytes.try_into().ok()?).into(),
            Type::FLOAT8 => f64::from_be_bytes(bytes.try_into().ok()?).into(),
            Type::NUMERIC => self.text(numeric(bytes)?.as_bytes(), &Zone::default())?,
            Type::BYTEA => ScalarValue::Binary(Some(bytes.to_vec())),
            Type::DATE => ScalarValue::Date32(Some(int32(bytes)?.checked_add(EPOCH_DAYS)?)),
            Type::TIME => ScalarValue::Time64Microsecond(Some(int64(bytes)?)),
            Type::TIMESTAMP | Type::TIMESTAMPTZ => {
                ScalarValue::TimestampMicrosecond(Some(int64(bytes)?.checked_add(EPOCH_MICROS)?), None)
            }
            Type::INTERVAL if bytes.len() == 16 => {
                let nanos = int64(&bytes[..8])?.checked_mul(1000)?;
                ScalarValue::new_interval_mdn(int32(&bytes[12..])?, int32(&bytes[8..12])?, nanos)
            }
            Type::INTERVAL => return None,
            _ => std::str::from_utf8(bytes).ok()?.into(),
        })
    }
}

/// Converts a binary `numeric` to text. It is a list of 16-bit words: the number of digits, the weight of the first
/// one, the sign, the scale, and the digits in base 10 000.
fn numeric(bytes: &[u8]) -> Option<String> {
    let words: Vec<i16> = bytes.as_chunks().0.iter().map(|word| i16::from_be_bytes(*word)).collect();
    let &[_, weight @ -500..=500, sign @ (0 | 0x4000), scale @ 0..=2000, ref digits @ ..] = words.as_slice() else {
        return None;
    };
    let digit =
        |power: i16| usize::try_from(weight - power).ok().and_then(|at| digits.get(at)).map_or(0, |digit| *digit);
    let mut text = String::from(if sign == 0 { "" } else { "-" });
    for power in (-1 - scale / 4..=weight.max(0)).rev() {
        text.push_str(&format!("{:04}{}", digit(power), if power == 0 { "." } else { "" }));
    }
    text.truncate(text.len() - 4 + scale as usize % 4);
    Some(text)
}
