//! Maxwell's keys and messages.

use connector::OutgoingMessage;

use super::json::{self, Object};
use super::value::{Value, finite_decimal, time_text};
use super::{Change, Origin, Table, geometry};

/// Maxwell has no message for a truncation.
pub(super) fn message(table: &Table, change: Change<'_>, origin: Origin<'_>) -> Option<OutgoingMessage> {
    let (kind, row, before) = match change {
        Change::Read(row) => ("bootstrap-insert", row, None),
        Change::Create(row) => ("insert", row, None),
        Change::Update { before, after } => ("update", after, before),
        Change::Delete(row) => ("delete", row, None),
        Change::Truncate => return None,
    };
    let is_known = |value: &Value<'_>| !matches!(value, Value::Absent | Value::Unchanged);
    let mut payload = Vec::with_capacity(512);
    let mut object = Object::new(&mut payload);
    object.field("database", &table.schema).field("table", &table.name);
    object.field("type", kind).field("ts", origin.time_ms / 1000);
    if let Some(transaction) = origin.transaction {
        object.field("xid", transaction);
    }
    match change {
        Change::Read(_) => &mut object,
        _ if origin.ends_transaction => object.field("commit", true),
        _ => object.field("xoffset", origin.index),
    };
    let mut data = Object::new(object.member("data"));
    for (_, column, value) in table.published(row).filter(|(_, _, value)| is_known(value)) {
        write(data.labelled(&column.label), value);
    }
    drop(data);
    let former = before.into_iter().flat_map(|before| table.published(before));
    let mut changed = former.filter(|(index, _, value)| is_known(value) && **value != row[*index]).peekable();
    if changed.peek().is_some() {
        let mut old = Object::new(object.member("old"));
        changed.for_each(|(_, column, value)| write(old.labelled(&column.label), value));
    }
    drop(object);

    let mut key = Vec::new();
    let mut object = Object::new(&mut key);
    object.field("database", &table.schema).field("table", &table.name);
    for index in &table.key {
        write(object.member(&format!("pk.{}", table.columns[*index].name.to_lowercase())), &row[*index]);
    }
    drop(object);
    let key = String::from_utf8(key).expect("JSON is UTF-8");
    Some(OutgoingMessage { payload: payload.into(), key: Some(key), ..OutgoingMessage::default() })
}

fn write(out: &mut Vec<u8>, value: &Value<'_>) {
    match value {
        Value::Null | Value::Absent | Value::Unchanged => json::write(out, &()),
        Value::Bool(value) => json::write(out, value),
        Value::Bit(value) => json::write(out, &u8::from(*value)),
        Value::Int(number) => json::write(out, number),
        Value::Unsigned(number) => json::write(out, number),
        Value::Float(number) => json::float(out, *number),
        Value::Double(number) => json::float(out, *number),
        Value::Decimal { text, .. } => match finite_decimal(text) {
            Some(number) => out.extend_from_slice(number.as_bytes()),
            None => json::write(out, text),
        },
        Value::Text(text) => json::write(out, text),
        Value::Json(text) => out.extend_from_slice(text.as_bytes()),
        Value::Set(members) => json::array(out, members.split(',').filter(|member| !member.is_empty()), json::write),
        Value::Bytes(bytes) => json::base64(out, bytes),
        Value::Bits(bytes) if bytes.len() <= 8 => {
            json::write(out, &bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)));
        }
        Value::Bits(bytes) => json::base64(out, bytes),
        Value::Date(date) => json::write(out, &date.date_text()),
        Value::Time { micros, digits } => json::write(out, &time_text(*micros, Some(*digits))),
        Value::DateTime { at, digits } | Value::Instant { at, digits } => {
            json::write(out, &format!("{} {}", at.date_text(), time_text(at.micros, Some(*digits))));
        }
        Value::Infinity { is_negative, .. } => json::write(out, if *is_negative { "-infinity" } else { "infinity" }),
        Value::Interval { text, .. } => json::write(out, text),
        Value::Geometry { wkb, .. } => match geometry::text(wkb) {
            Some(text) => json::write(out, &text),
            None => json::base64(out, wkb),
        },
        Value::Array(items) => json::array(out, items, write),
    }
}
