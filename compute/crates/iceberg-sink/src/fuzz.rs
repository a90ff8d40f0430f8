//! Entry points for fuzzing the parsers of this crate. Each panics on a finding. The sink never calls them.

use connector::values::{Shape, Value, avro, json};

use crate::cell::Conversion;
use crate::codec;
use crate::columns::{Layout, Rows};
use crate::manifest::{Append, Listed};
use crate::schema::Schema;

/// Copies the input as the manifest list of a parent snapshot, and then the copy.
pub fn manifest_lists(input: &[u8]) {
    let append = Append { format_version: 3, ..Append::default() };
    if let Ok((copy, _)) = Listed::all(input).and_then(|listed| append.list(listed, "")) {
        assert!(Listed::all(&copy).and_then(|listed| append.list(listed, "")).is_ok());
    }
}

/// Writes a Parquet file. The first line of the input is an Avro schema, and the rest is a record in Avro or JSON.
pub fn parquet_rows(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let (Some(avro), Some(bytes)) = (parts.next().and_then(avro::Schema::parse), parts.next()) else { return };
    let Shape::Record(columns) = Shape::of_avro(&avro) else { return };
    let Ok(schema) = Schema::default().fitted(&columns) else { return };
    let layout = Layout::new(&schema.fields).expect("Parquet has the types of all new columns");
    let mut rows = Rows::new(&layout);
    for value in [avro.decode(bytes).ok(), json::parse(bytes).ok()] {
        if let Some(Value::Record(row)) = value {
            drop(rows.push(&layout, &row, Conversion::default()));
        }
    }
    rows.into_file(&layout, codec::default()).expect("all columns have the same rows");
}
