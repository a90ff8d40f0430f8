//! Debezium's keys and envelopes, as its JSON converter writes them without schemas.

use connector::OutgoingMessage;
use connector::schema::{self, Encoding};

use super::json::{self, Object};
use super::settings::{Decimals, Settings, Times};
use super::value::{Civil, Value, finite_decimal, time_text};
use super::{Change, Origin, Place, Table, geometry};
use crate::decimal;

pub(super) fn message(
    settings: &Settings,
    table: &Table,
    change: Change<'_>,
    origin: Origin<'_>,
    now_ms: i64,
) -> OutgoingMessage {
    let (operation, before, after) = match change {
        Change::Read(row) => ("r", None, Some(row)),
        Change::Create(row) => ("c", None, Some(row)),
        Change::Update { before, after } => ("u", before, Some(after)),
        Change::Delete(row) => ("d", Some(row), None),
        Change::Truncate => ("t", None, None),
    };
    let mut payload = Vec::with_capacity(1024);
    let mut envelope = Object::new(&mut payload);
    for (name, row) in [("before", before), ("after", after)] {
        let out = envelope.member(name);
        let Some(row) = row else {
            json::write(out, &());
            continue;
        };
        let mut object = Object::new(out);
        table.published(row).for_each(|(_, column, value)| write(settings, object.labelled(&column.label), value));
    }
    source(settings, table, origin, matches!(change, Change::Read(_)), Object::new(envelope.member("source")));
    envelope.field("op", operation).field("ts_ms", now_ms).field("transaction", ());
    drop(envelope);
    schema::pair(Encoding::Separated, &key(settings, table, after.or(before)), Some(&payload))
}

pub(super) fn tombstone(settings: &Settings, table: &Table, row: &[Value<'_>]) -> OutgoingMessage {
    schema::pair(Encoding::Separated, &key(settings, table, Some(row)), None)
}

/// Marks the envelope of a snapshot's row as the last one.
pub(super) fn mark_last(mut payload: Vec<u8>) -> Vec<u8> {
    const FIELD: &[u8] = br#""snapshot":"true""#;
    // A column may have this name and value too, but `source` comes after the row.
    if let Some(at) = payload.windows(FIELD.len()).rposition(|window| window == FIELD) {
        payload[at..at + FIELD.len()].copy_from_slice(br#""snapshot":"last""#);
    }
    payload
}

/// A table without a key has the empty key, which keeps all its changes in one partition and in order.
fn key(settings: &Settings, table: &Table, row: Option<&[Value<'_>]>) -> Vec<u8> {
    let mut key = Vec::new();
    if let Some(row) = row.filter(|_| !table.key.is_empty()) {
        let mut object = Object::new(&mut key);
        table.key.iter().for_each(|index| write(settings, object.labelled(&table.columns[*index].label), &row[*index]));
    }
    key
}

fn source(settings: &Settings, table: &Table, origin: Origin<'_>, is_snapshot: bool, mut source: Object<'_>) {
    source.field("version", concat!("hulse-", env!("CARGO_PKG_VERSION")));
    source.field("connector", if matches!(origin.place, Place::Wal { .. }) { "postgresql" } else { "mysql" });
    source.field("name", &settings.prefix).field("ts_ms", origin.time_ms);
    source.field("snapshot", if is_snapshot { "true" } else { "false" });
    match origin.place {
        Place::Binlog { server_id, gtid, file, position, row } => {
            source.field("db", &table.schema).field("sequence", ()).field("table", &table.name);
            source.field("server_id", server_id).field("gtid", gtid).field("file", file).field("pos", position);
            source.field("row", row).field("thread", ()).field("query", ());
        }
        Place::Wal { database, lsn } => {
            source.field("db", database).field("sequence", ()).field("schema", &table.schema);
            source.field("table", &table.name).field("txId", origin.transaction).field("lsn", lsn).field("xmin", ());
        }
    }
}

fn write(settings: &Settings, out: &mut Vec<u8>, value: &Value<'_>) {
    let times = settings.times;
    let iso = |at: &Civil| at.days().map(|_| format!("{}T{}Z", at.date_text(), time_text(at.micros, None)));
    match value {
        Value::Null | Value::Absent => json::write(out, &()),
        Value::Unchanged => json::write(out, &settings.placeholder),
        Value::Bool(value) | Value::Bit(value) => json::write(out, value),
        Value::Int(number) => json::write(out, number),
        Value::Unsigned(number) if settings.precise_unsigned => {
            json::base64(out, &decimal::to_unscaled(&number.to_string(), 0));
        }
        Value::Unsigned(number) => json::write(out, number),
        Value::Float(number) => json::float(out, *number),
        Value::Double(number) => json::float(out, *number),
        Value::Decimal { text, scale } => write_decimal(settings.decimals, out, text, *scale),
        Value::Text(text) | Value::Json(text) | Value::Set(text) => json::write(out, text),
        Value::Bytes(bytes) if settings.hex_bytes => {
            let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
            json::write(out, &digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect::<String>());
        }
        Value::Bytes(bytes) => json::base64(out, bytes),
        Value::Bits(bytes) => json::base64(out, &bytes.iter().rev().copied().collect::<Vec<u8>>()),
        Value::Date(date) if times == Times::IsoString => {
            json::write(out, &date.days().map(|_| date.date_text() + "Z"))
        }
        Value::Date(date) => json::write(out, &date.days()),
        Value::Time { micros, digits } => match (times, digits) {
            (Times::IsoString, _) => json::write(out, &(time_text(*micros, None) + "Z")),
            (Times::Connect, _) | (Times::Adaptive, ..=3) => json::write(out, &(micros / 1000)),
            (Times::Adaptive | Times::AdaptiveTimeMicroseconds, _) => json::write(out, micros),
        },
        Value::DateTime { at, digits } => match (times, digits) {
            (Times::IsoString, _) => json::write(out, &iso(at)),
            (Times::Connect, _) | (_, ..=3) => json::write(out, &at.epoch_micros().map(|at| at.div_euclid(1000))),
            _ => json::write(out, &at.epoch_micros()),
        },
        Value::Instant { at, .. } => json::write(out, &iso(at)),
        // These are the numbers of PostgreSQL's JDBC driver, which Debezium passes on.
        Value::Infinity { is_negative, is_date } => match (times, is_negative, is_date) {
            (Times::IsoString, ..) => json::write(out, if *is_negative { "-infinity" } else { "infinity" }),
            (_, _, true) => json::write(out, &if *is_negative { i32::MIN } else { i32::MAX }),
            (_, true, false) => json::write(out, &-9_223_372_036_832_400_000_i64),
            (_, false, false) => json::write(out, &9_223_372_036_825_200_000_i64),
        },
        Value::Interval { text, .. } if settings.text_intervals => json::write(out, text),
        Value::Interval { micros, .. } => json::write(out, micros),
        Value::Geometry { srid, wkb } => {
            let mut object = Object::new(out);
            if let Some([x, y]) = geometry::coordinates(wkb) {
                json::float(object.member("x"), x);
                json::float(object.member("y"), y);
            }
            json::base64(object.member("wkb"), wkb);
            object.field("srid", Some(*srid).filter(|srid| *srid != 0));
        }
        Value::Array(items) => json::array(out, items, |out, item| write(settings, out, item)),
    }
}

fn write_decimal(mode: Decimals, out: &mut Vec<u8>, text: &str, scale: Option<usize>) {
    match (mode, finite_decimal(text), scale) {
        (Decimals::Double, ..) => json::float(out, text.parse().unwrap_or(f64::NAN)),
        (Decimals::String, finite, _) => json::write(out, finite.as_deref().unwrap_or(text)),
        (Decimals::Precise, None, _) => json::write(out, &()),
        (Decimals::Precise, Some(text), Some(scale)) => json::base64(out, &decimal::to_unscaled(&text, scale)),
        (Decimals::Precise, Some(text), None) => {
            let scale = text.split_once('.').map_or(0, |(_, fraction)| fraction.len());
            let mut object = Object::new(out);
            json::base64(object.field("scale", scale).member("value"), &decimal::to_unscaled(&text, scale));
        }
    }
}

#[cfg(test)]
mod tests {
    use connector::json;

    use super::*;
    use crate::change::tests::settings;

    #[test]
    fn values_in_each_mode() {
        let at = Civil { year: 2018, month: 6, day: 20, micros: 23_823_120_000 };
        let price = Value::Decimal { text: "012.50".into(), scale: Some(2) };
        let (times, decimals) = ("time.precision.mode", "decimal.handling.mode");
        let cases = [
            (json!({}), price.clone(), r#""BOI=""#),
            (json!({decimals: "string"}), price.clone(), r#""12.50""#),
            (json!({decimals: "double"}), price, "12.5"),
            (json!({}), Value::Decimal { text: "-0.1".into(), scale: None }, r#"{"scale":1,"value":"/w=="}"#),
            (json!({}), Value::Decimal { text: "NaN".into(), scale: None }, "null"),
            (json!({}), Value::Double(f64::NEG_INFINITY), r#""-Infinity""#),
            (json!({}), Value::Float(0.1), "0.1"),
            (json!({}), Value::Date(at), "17702"),
            (json!({}), Value::Date(Civil::default()), "null"),
            (json!({}), Value::DateTime { at, digits: 3 }, "1529476623120"),
            (json!({}), Value::DateTime { at, digits: 6 }, "1529476623120000"),
            (json!({times: "connect"}), Value::DateTime { at, digits: 6 }, "1529476623120"),
            (json!({times: "isostring"}), Value::DateTime { at, digits: 6 }, r#""2018-06-20T06:37:03.12Z""#),
            (json!({}), Value::Time { micros: 2000, digits: 3 }, "2000"),
            (json!({times: "adaptive"}), Value::Time { micros: 2000, digits: 3 }, "2"),
            (json!({}), Value::Bits(vec![1, 2].into()), r#""AgE=""#),
            (json!({"binary.handling.mode": "hex"}), Value::Bytes(vec![1, 255].into()), r#""01ff""#),
        ];
        for (more, value, expected) in cases {
            let mut out = Vec::new();
            write(&settings(more), &mut out, &value);
            assert_eq!(String::from_utf8(out).unwrap(), expected, "{value:?}");
        }
    }

    #[test]
    fn only_the_source_is_marked_as_last() {
        let marked = mark_last(br#"{"after":{"snapshot":"true"},"source":{"snapshot":"true"}}"#.to_vec());
        assert_eq!(marked, br#"{"after":{"snapshot":"true"},"source":{"snapshot":"last"}}"#);
    }
}
