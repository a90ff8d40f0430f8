//! The fuzz entry point of the decoders. `decode::properties` runs it on seeded mutations.
//!
//! It is not in the table of `cargo xtask fuzz`, which would have to build DataFusion in the first workspace.

use client::schema::{Schema, SchemaType};
use datafusion::arrow::array::ArrayRef;
use pulsar_proto::proto::KeyValue;

use crate::decode::{Effort, Layout};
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

fn layout(bytes: &[u8]) -> Layout {
    let Some((kind, definition)) = bytes.split_first() else { return Layout::new(None) };
    let mut schema = Schema { r#type: (*kind).into(), schema_data: definition.to_vec().into(), ..Schema::default() };
    if schema.r#type() == SchemaType::Protobuf {
        let value = String::from_utf8_lossy(definition).into_owned();
        schema.properties.push(KeyValue { key: "__PARSING_INFO__".to_owned(), value });
    }
    Layout::new(Some(&schema))
}
