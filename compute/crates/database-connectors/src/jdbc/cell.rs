//! Converts the field of a record to the value of a column.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use chrono::DateTime;
use connector::{Datum, Field, SchemaType, Value};

use crate::decimal;

/// The most bytes, and the largest scale, of an Avro decimal. No database stores more than 1000 declared digits.
const MAX_DECIMAL: usize = 1000;

/// The types of columns for which a field needs a conversion. The database parses the text of all others.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    Integer,
    Decimal,
    Binary,
    Json,
    Date,
    Time,
    Timestamp,
    /// A timestamp that needs a time zone.
    Instant,
    Array(Box<Kind>),
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Cell<'a> {
    /// The statement leaves the column out.
    Omitted,
    Null,
    Bool(bool),
    Integer(i64),
    Text(Cow<'a, str>),
    Bytes(Vec<u8>),
    Array(Vec<Cell<'a>>),
}

impl<'a> Cell<'a> {
    /// Converts the field `name` of `datum`, whose schema may give it a logical type.
    pub(super) fn new(field: &Field<'a>, kind: &Kind, datum: &Datum, name: &str) -> Result<Cell<'a>, String> {
        match field {
            Field::String(text) => Cell::of_string(text.clone(), kind, datum, name),
            Field::Other(value) => Cell::of_value(value, kind, datum, name),
        }
    }

    fn of_string(text: Cow<'a, str>, kind: &Kind, datum: &Datum, name: &str) -> Result<Cell<'a>, String> {
        let is_avro = || datum.kind() == SchemaType::Avro;
        Ok(match kind {
            Kind::Binary if is_avro() => Cell::Bytes(avro_bytes(&text)),
            Kind::Binary => Cell::Bytes(STANDARD.decode(&*text).map_err(|_| "expected bytes in Base64")?),
            Kind::Decimal if is_avro() => match datum.definition().and_then(|schema| logical_type(schema, name)) {
                Some(logical) if logical["logicalType"] == "decimal" => {
                    let (bytes, scale) = (avro_bytes(&text), logical["scale"].as_u64().unwrap_or(0) as usize);
                    if bytes.len().max(scale) > MAX_DECIMAL {
                        return Err("the decimal has too many digits".into());
                    }
                    Cell::Text(decimal::from_unscaled(bytes, scale).into())
                }
                _ => Cell::Text(text),
            },
            _ => Cell::text(text, kind)?,
        })
    }

    fn of_value(field: &Value, kind: &Kind, datum: &Datum, name: &str) -> Result<Cell<'a>, String> {
        let logical = || datum.definition().and_then(|schema| logical_type(schema, name));
        Ok(match (field, kind) {
            (Value::Null, _) => Cell::Null,
            (Value::String(text), _) => Cell::of_string(text.clone().into(), kind, datum, name)?,
            (_, Kind::Binary) => return Err("expected bytes in Base64".into()),
            (_, Kind::Json) => Cell::Text(field.to_string().into()),
            (Value::Bool(value), Kind::Integer) => Cell::Integer(i64::from(*value)),
            (Value::Bool(value), _) => Cell::Bool(*value),
            (Value::Number(number), Kind::Date | Kind::Time | Kind::Timestamp | Kind::Instant) => {
                let unit = logical().and_then(|logical| logical["logicalType"].as_str()).unwrap_or("");
                let text = number.as_i64().and_then(|number| temporal(number, unit, kind));
                Cell::Text(text.ok_or("the number is out of range for a date or time")?.into())
            }
            (Value::Number(number), Kind::Integer) => match (number.as_i64(), number.as_f64()) {
                (Some(number), _) => Cell::Integer(number),
                (None, Some(float)) if float.fract() == 0.0 && float.abs() < 9e15 => Cell::Integer(float as i64),
                (None, _) => Cell::text(number.to_string().into(), kind)?,
            },
            (Value::Array(items), Kind::Array(element)) => {
                let inner = |item: &Value| if item.is_array() && **element != Kind::Json { kind } else { &**element };
                let cells = items.iter().map(|item| Cell::of_value(item, inner(item), datum, name));
                Cell::Array(cells.collect::<Result<_, _>>()?)
            }
            (Value::Array(_) | Value::Object(_), Kind::Integer) => return Err("expected an integer".into()),
            (Value::Number(_) | Value::Array(_) | Value::Object(_), _) => Cell::Text(field.to_string().into()),
        })
    }

    /// Integers are checked here, because MySQL would take `7x` for the key 7.
    pub(super) fn text(text: Cow<'a, str>, kind: &Kind) -> Result<Cell<'a>, String> {
        match kind {
            Kind::Integer if text.parse::<u64>().is_ok_and(|number| number > i64::MAX as u64) => Ok(Cell::Text(text)),
            Kind::Integer => text.parse().map(Cell::Integer).map_err(|_| "expected an integer".into()),
            _ => Ok(Cell::Text(text)),
        }
    }

    pub(super) fn is_absent(&self) -> bool {
        matches!(self, Cell::Omitted | Cell::Null)
    }
}

fn avro_bytes(text: &str) -> Vec<u8> {
    text.chars().map(|byte| byte as u8).collect()
}

/// Finds the type with a `logicalType` of a field of an Avro record, also within a union or an array.
fn logical_type<'a>(record: &'a Value, name: &str) -> Option<&'a Value> {
    fn within(schema: &Value) -> Option<&Value> {
        match schema {
            Value::Array(union) => union.iter().find_map(within),
            Value::Object(fields) if fields.contains_key("logicalType") => Some(schema),
            Value::Object(fields) => within(fields.get("items")?),
            _ => None,
        }
    }
    within(&record["fields"].as_array()?.iter().find(|field| field["name"] == name)?["type"])
}

/// Without a logical type, a number counts days for a date, and milliseconds otherwise.
fn temporal(number: i64, logical_type: &str, kind: &Kind) -> Option<String> {
    let micros = match logical_type {
        unit if unit.ends_with("-nanos") => number.div_euclid(1000),
        unit if unit.ends_with("-micros") => number,
        unit if unit == "date" || (unit.is_empty() && *kind == Kind::Date) => number.checked_mul(86_400_000_000)?,
        _ => number.checked_mul(1000)?,
    };
    let pattern = match kind {
        Kind::Date => "%Y-%m-%d",
        Kind::Time => "%H:%M:%S%.6f",
        Kind::Instant => "%Y-%m-%d %H:%M:%S%.6f+00",
        _ => "%Y-%m-%d %H:%M:%S%.6f",
    };
    Some(DateTime::from_timestamp_micros(micros)?.format(pattern).to_string())
}

#[cfg(test)]
mod tests {
    use connector::json;

    use super::*;

    fn check(field: Value, kind: Kind, expected: &str) {
        let found = Cell::new(&Field::from(&field), &kind, &Datum::null(), "f")
            .map_or_else(|error| error, |cell| format!("{cell:?}"));
        assert_eq!(found, expected);
    }

    #[test]
    fn fields_become_cells() {
        check(json!(3.0), Kind::Integer, "Integer(3)");
        check(json!(3.5), Kind::Integer, "expected an integer");
        check(json!(u64::MAX), Kind::Integer, r#"Text("18446744073709551615")"#);
        check(json!("AAE="), Kind::Binary, "Bytes([0, 1])");
        check(json!("?"), Kind::Binary, "expected bytes in Base64");
        check(json!([true]), Kind::Json, r#"Text("[true]")"#);
        check(json!(-1), Kind::Date, r#"Text("1969-12-31")"#);
        check(json!(1500), Kind::Instant, r#"Text("1970-01-01 00:00:01.500000+00")"#);
        check(json!(i64::MAX), Kind::Timestamp, "the number is out of range for a date or time");
        check(
            json!([[1], [null]]),
            Kind::Array(Box::new(Kind::Integer)),
            "Array([Array([Integer(1)]), Array([Null])])",
        );
    }

    #[test]
    fn a_logical_type_gives_the_unit() {
        let micros = json!({"type": "long", "logicalType": "timestamp-micros"});
        let record = json!({"fields": [{"name": "a", "type": "int"}, {"name": "b", "type": ["null", micros]}]});
        assert_eq!((logical_type(&record, "a"), logical_type(&record, "b")), (None, Some(&micros)));
        assert_eq!(temporal(1500, "timestamp-micros", &Kind::Timestamp).unwrap(), "1970-01-01 00:00:00.001500");
    }
}
