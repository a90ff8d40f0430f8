//! Makes a row of a payload that has no schema, for the columns that the table has.
//!
//! **Invariant:** a field of a JSON object that has a column fills it, or the record is rejected. If a field has none,
//! the row also keeps the whole payload.

use connector::values::change;
use connector::values::time::SECOND_NANOS;
use connector::values::{Civil, Fields, Type, Value};
use connector::{BadRecord, Record};

use crate::row::{BYTES, Declared, MESSAGE_COLUMNS, Row, TEXT};
use crate::schema::{Field, Kind, Primitive, column_for};

/// The counts that are taken for milliseconds, which give the years 1973 to 5138. Today's times in seconds are below
/// them, and those in microseconds above.
const MILLIS: std::ops::Range<u64> = 100_000_000_000..100_000_000_000_000;
const MAX_OFFSET_NANOS: i64 = 18 * 3600 * SECOND_NANOS;

/// Returns the row of a payload. `fields` reads it as a JSON object.
pub(crate) fn row<'a>(
    payload: &'a [u8],
    columns: &[Field],
    fields: impl FnOnce() -> Result<Fields<'a>, BadRecord>,
) -> Result<Row<'a>, BadRecord> {
    let Ok(text) = std::str::from_utf8(payload) else {
        return Ok(Row::of_column(BYTES, Type::Bytes, Value::Bytes(payload.into())));
    };
    let mut whole = Row::of_column(TEXT, Type::Text, Value::Text(text.into()));
    let has_columns = columns.iter().any(|column| !(column.name.starts_with("__") && column.name.ends_with("__")));
    // What only looks like an object, or is an array of objects, is meant for the columns too, and is rejected.
    let start = text.trim_start_matches(|one: char| one.is_whitespace() || matches!(one, '\u{feff}' | '['));
    if !has_columns || !start.starts_with('{') {
        return Ok(whole);
    }
    let mut fields = fields()?;
    if adapt_fields(&mut fields, columns) && fields.0.iter().any(|(_, value)| *value != Value::Null) {
        return Ok(Row { fields, declared: Declared::Nothing });
    }
    whole.fields.0.append(&mut fields.0);
    Ok(whole)
}

/// Returns the fields of a record's JSON object. Those that a function has taken out of a change event do not mean what
/// they seem to, and get the source's values.
pub(crate) fn fields_of<'a>(record: &'a Record, columns: &[Field]) -> Result<Fields<'a>, BadRecord> {
    let takes = |name: &str, of: &Type| column_of(name, columns).is_some_and(|column| column.kind.takes(of));
    let mut fields = record.row()?;
    if let Some(marks) = record.property(change::AMBIGUOUS).filter(|_| record.source_table().is_none()) {
        change::refuse_ambiguous(&fields, marks, takes)?;
    }
    record.restore(&mut fields, takes)?;
    Ok(fields)
}

fn column_of<'a>(field: &str, columns: &'a [Field]) -> Option<&'a Field> {
    let column = &columns[column_for(field, columns.iter().map(|column| column.name.as_str()))?];
    let is_reserved = column.name == TEXT || MESSAGE_COLUMNS.contains(&column.name.as_str());
    (column.kind.is_written() && !is_reserved).then_some(column)
}

/// Converts the fields for their columns, and removes those that have none. Returns whether all values are left.
fn adapt_fields(fields: &mut Fields<'_>, columns: &[Field]) -> bool {
    let mut is_whole = true;
    fields.0.retain_mut(|(name, value)| {
        let column = column_of(name, columns);
        is_whole &= match column {
            Some(column) => adapt(value, &column.kind),
            None => *value == Value::Null,
        };
        column.is_some()
    });
    is_whole
}

fn adapt(value: &mut Value<'_>, kind: &Kind) -> bool {
    let mut is_whole = *value != Value::Unchanged;
    match (kind, &mut *value) {
        (Kind::Struct { fields: columns }, Value::Record(fields)) => is_whole = adapt_fields(fields, columns),
        (Kind::List { element, .. }, Value::Array(items)) => {
            items.iter_mut().for_each(|item| is_whole &= adapt(item, element));
        }
        (Kind::Map { value: of, .. }, Value::Record(entries)) => {
            entries.0.iter_mut().for_each(|(_, item)| is_whole &= adapt(item, of));
        }
        (Kind::Primitive(of), _) => {
            if let Some(converted) = converted(value, *of) {
                *value = converted;
            }
        }
        _ => {}
    }
    is_whole
}

/// Returns the value that JSON has spelt in another way than its column takes it.
fn converted(value: &Value<'_>, column: Primitive) -> Option<Value<'static>> {
    use Primitive as P;
    let is_millis = |count: &i64| *count == 0 || MILLIS.contains(&count.unsigned_abs());
    match (column, value) {
        (P::Boolean, Value::Text(text)) => text.parse().ok().map(Value::Bool),
        (P::Int | P::Long, Value::Text(text)) => Some(Value::Decimal(text.to_string().into())),
        (P::Float, Value::Text(text)) => text.parse().ok().filter(|one: &f32| one.is_finite()).map(Value::Float),
        (P::Double, Value::Text(text)) => text.parse().ok().filter(|one: &f64| one.is_finite()).map(Value::Double),
        (P::Time, Value::Text(text)) if text.contains(':') => Type::Time(9).parse(text.to_string().into()),
        (P::Timestamp | P::TimestampNs, Value::Int(count)) if is_millis(count) => Type::DateTime(3).counted(*count),
        (P::Timestamptz | P::TimestamptzNs, Value::Int(count)) if is_millis(count) => Type::Instant(3).counted(*count),
        (P::Timestamptz | P::TimestamptzNs, Value::Text(text)) => {
            let (date, time) = text.split_once(['T', ' '])?;
            let Value::ZonedTime { nanos, offset_nanos } = Type::ZonedTime.parse(time.into())? else { return None };
            let local = Civil::parse(&format!("{date}T{}", Value::Time { nanos, digits: 9 }.text()))?;
            let at = Civil::from_epoch_nanos(local.epoch_nanos()? - i128::from(offset_nanos))?;
            (offset_nanos.abs() <= MAX_OFFSET_NANOS).then_some(Value::Instant { at, digits: 9 })
        }
        _ => None,
    }
}
