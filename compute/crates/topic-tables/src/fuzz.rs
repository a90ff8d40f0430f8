//! The fuzz entry point of the decoders. `decode::properties` runs it on seeded mutations.

use std::sync::Arc;

use client::schema::{Schema, SchemaType};
use datafusion::arrow::array::{ArrayRef, StringArray};
use datafusion::arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use pulsar_proto::proto::KeyValue;

use crate::decode::{Effort, Layout};
use crate::postgres::{self, Json, Matcher, Zone};
use crate::text::to_text;

/// What separates the parts of an input.
pub const SEPARATOR: u8 = 0xf5;

/// Decodes messages that were written with one schema into the columns of another.
///
/// The parts of the input are the newest schema, the writer's schema, and any number of payloads. The first byte of a
/// schema is its type, and the rest is its definition.
///
/// # Panics
/// A column is invalid, or a row depends on the messages around it.
pub fn messages_to_columns(input: &[u8]) {
    let mut parts = input.split(|byte| *byte == SEPARATOR);
    let (Some(newest), Some(written)) = (parts.next().map(layout), parts.next().map(layout)) else { return };
    let payloads: Vec<&[u8]> = parts.take(8).collect();
    let decoder = newest.decoder(&written);
    let decode = |payloads: &[&[u8]]| -> Vec<ArrayRef> {
        let mut records = newest.records(|_| true);
        for payload in payloads {
            // A corrupt message is a row too.
            let _ = records.push(&decoder, Some(payload), Some(payload), &mut Effort::new(payload.len()));
        }
        records.finish().expect("no message fails a query").into_iter().flatten().collect()
    };
    let (together, columns) = (decode(&payloads), newest.columns());
    assert_eq!(together.len(), columns.len());
    for (array, (_, kind)) in together.iter().zip(columns) {
        assert_eq!((array.len(), array.data_type()), (payloads.len(), &kind.data_type()));
        array.to_data().validate_full().expect("the column is valid");
        to_text(array).expect("each value can be shown");
    }
    for (row, payload) in payloads.iter().enumerate() {
        for (alone, among_others) in decode(&[payload]).iter().zip(&together) {
            assert_eq!(alone.to_data(), among_others.slice(row, 1).to_data());
        }
    }
}

/// Reads the first line of the input as a PostgreSQL constant of each type, and with the pattern in the second line.
///
/// # Panics
/// An array, JSON or bytes do not survive being printed and read again.
pub fn postgres_constants(input: &[u8]) {
    let input = String::from_utf8_lossy(input);
    let (text, pattern) = input.split_once('\n').unwrap_or((&input, ""));
    let zone = Zone::parse(pattern).unwrap_or_default();
    let _ = postgres::format_time(postgres::parse_time(text, pattern).unwrap_or(0), 0, pattern);
    let _ = postgres::format_number("-12.50", pattern);
    let _ = Matcher::new(pattern, "g").and_then(|matcher| matcher.replace(text, r"\1"));
    let texts: ArrayRef = Arc::new(StringArray::from(vec![text]));
    for of in [
        DataType::new_list(DataType::Utf8, true),
        DataType::Binary,
        Json::Binary.data_type(),
        postgres::numeric_type(),
        DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
        DataType::Interval(IntervalUnit::MonthDayNano),
    ] {
        let Ok(value) = postgres::convert(&texts, &of, &zone) else { continue };
        let printed = postgres::convert(&value, &DataType::Utf8, &zone).expect("each value can be printed");
        assert!(of.is_temporal() || postgres::convert(&printed, &of, &zone).ok() == Some(value), "{text}");
    }
}

fn layout(bytes: &[u8]) -> Layout {
    let Some((kind, definition)) = bytes.split_first() else { return Layout::new(None) };
    let mut schema = Schema { r#type: (*kind).into(), schema_data: definition.to_vec().into(), ..Schema::default() };
    if schema.r#type() == SchemaType::Protobuf {
        let value = String::from_utf8_lossy(definition).into_owned();
        schema.properties.push(KeyValue { key: "__PARSING_INFO__".to_owned(), value });
    }
    Layout::new(Some(&schema))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    #[test]
    fn mutated_postgres_constants_are_read_or_refused() {
        let samples = [
            "{a, \"b\\\"ü\",NULL}\nFM9,990.09",
            "2026-03-29 02:30:00.5+05:30\nEurope/Berlin",
            "31 Jan 26 W\nFMDD Mon YY \"W\"",
            "-1 day +02:03:04\n%Y",
            "\\x00ff",
            "-012.3450e-12",
            "{\"ü\":[-1.50e1,\"\\n\",{}]}\n(1|1.5)[^]a-c]?",
            "a\\\\\\001",
        ];
        let (mut random, letters) = (SmallRng::seed_from_u64(1), samples.concat().into_bytes());
        for sample in samples.iter().cycle().take(12_000) {
            let mut input = sample.as_bytes().to_vec();
            for _ in 0..random.random_range(0..4) {
                let (at, letter) =
                    (random.random_range(0..input.len()), letters[random.random_range(0..letters.len())]);
                input.splice(at..=at, vec![letter; random.random_range(0..3)]);
            }
            super::postgres_constants(&input);
        }
    }
}
