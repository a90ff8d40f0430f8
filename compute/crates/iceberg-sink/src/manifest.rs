//! The manifests and manifest lists of Iceberg's format version 2. Names and ids are those of its specification.

use connector::values::avro::Corrupt;
use connector::values::{Fields, Value};
use serde_json::{Value as Json, json};

use crate::avro::{self, Writer};
use crate::partition::{Partitioning, Period};
use crate::table::{DataFile, Metrics};

const ADDED: i64 = 1;

/// A snapshot that appends files.
#[derive(Default)]
pub(crate) struct Append<'a> {
    pub id: i64,
    pub parent: Option<i64>,
    pub sequence_number: i64,
    pub spec_id: i64,
    pub partitioning: Option<&'a Partitioning>,
    pub files: &'a [DataFile],
}

impl Append<'_> {
    pub(crate) fn rows(&self) -> usize {
        self.files.iter().map(|file| file.rows).sum()
    }

    /// Returns the manifest of the files. They inherit their sequence number from the manifest list.
    pub(crate) fn manifest(&self, schema: &Json) -> Vec<u8> {
        let mut writer = Writer::new(&entry_schema(self.partitioning));
        let partition_name = self.partitioning.map(Partitioning::plain_name).unwrap_or_default();
        for file in self.files {
            let by_column = |value: &dyn Fn(&Metrics) -> Value<'static>| {
                let pair = |column: &Metrics| record([("key", Value::Int(column.id.into())), ("value", value(column))]);
                Value::Array(file.metrics.iter().map(pair).collect())
            };
            let partition = file.partition.map_or(Value::Null, |number| Value::Int(number.into()));
            let data_file = record([
                ("file_path", Value::Text(file.location.as_str().into())),
                ("file_format", Value::Text("PARQUET".into())),
                ("partition", record([(&partition_name, partition)])),
                ("record_count", count(file.rows)),
                ("file_size_in_bytes", count(file.bytes)),
                ("value_counts", by_column(&|_| count(file.rows))),
                ("null_value_counts", by_column(&|column| count(column.nulls))),
                ("lower_bounds", by_column(&|column| Value::Bytes(column.bounds[0].clone().into()))),
                ("upper_bounds", by_column(&|column| Value::Bytes(column.bounds[1].clone().into()))),
            ]);
            let entry =
                record([("status", Value::Int(ADDED)), ("snapshot_id", Value::Int(self.id)), ("data_file", data_file)]);
            writer.push(&entry).expect("the entry has the fields of its schema");
        }
        writer.finish(&[
            ("schema", schema.to_string()),
            ("schema-id", schema["schema-id"].to_string()),
            ("partition-spec", json!(self.partitioning.as_slice()).to_string()),
            ("partition-spec-id", self.spec_id.to_string()),
            ("format-version", "2".into()),
            ("content", "data".into()),
        ])
    }

    /// Returns the list of the new manifest, given by its location and size, and of those in the parent's list.
    pub(crate) fn list(&self, manifest: Option<(&str, usize)>, former: Option<&[u8]>) -> Result<Vec<u8>, Corrupt> {
        let mut writer = Writer::new(&list_schema());
        if let Some((location, bytes)) = manifest {
            let partitions = || self.files.iter().map(|file| file.partition);
            let bound =
                |bound: Option<i32>| bound.map_or(Value::Null, |one| Value::Bytes(one.to_le_bytes().to_vec().into()));
            let summary = record([
                ("contains_null", Value::Bool(partitions().any(|partition| partition.is_none()))),
                ("contains_nan", Value::Bool(false)),
                ("lower_bound", bound(partitions().flatten().min())),
                ("upper_bound", bound(partitions().flatten().max())),
            ]);
            writer.push(&record([
                ("manifest_path", Value::Text(location.into())),
                ("manifest_length", count(bytes)),
                ("partition_spec_id", Value::Int(self.spec_id)),
                ("sequence_number", Value::Int(self.sequence_number)),
                ("min_sequence_number", Value::Int(self.sequence_number)),
                ("added_snapshot_id", Value::Int(self.id)),
                ("added_files_count", count(self.files.len())),
                ("existing_files_count", count(0)),
                ("deleted_files_count", count(0)),
                ("added_rows_count", count(self.rows())),
                ("existing_rows_count", count(0)),
                ("deleted_rows_count", count(0)),
                ("partitions", Value::Array(self.partitioning.map(|_| summary).into_iter().collect())),
            ]))?;
        }
        if let Some(former) = former {
            avro::read(former, |manifest| writer.push(manifest))?;
        }
        Ok(writer.finish(&[
            ("snapshot-id", self.id.to_string()),
            ("parent-snapshot-id", json!(self.parent).to_string()),
            ("sequence-number", self.sequence_number.to_string()),
            ("format-version", "2".into()),
        ]))
    }
}

fn entry_schema(partitioning: Option<&Partitioning>) -> Json {
    let partition = partitioning.map(|field| {
        let of =
            if field.transform == Period::Day { json!({"type": "int", "logicalType": "date"}) } else { "int".into() };
        optional(field.field_id, &field.plain_name(), of)
    });
    let map = |key: i32, of: &str| {
        let pair =
            structure(&format!("k{key}_v{}", key + 1), &[required(key, "key", "int"), required(key + 1, "value", of)]);
        json!({"type": "array", "logicalType": "map", "items": pair})
    };
    let data_file = [
        zero_by_default(134, "content", "int"),
        required(100, "file_path", "string"),
        required(101, "file_format", "string"),
        required(102, "partition", structure("r102", partition.as_slice())),
        required(103, "record_count", "long"),
        required(104, "file_size_in_bytes", "long"),
        optional(109, "value_counts", map(119, "long")),
        optional(110, "null_value_counts", map(121, "long")),
        optional(125, "lower_bounds", map(126, "bytes")),
        optional(128, "upper_bounds", map(129, "bytes")),
    ];
    let fields = [
        required(0, "status", "int"),
        optional(1, "snapshot_id", "long"),
        optional(3, "sequence_number", "long"),
        optional(4, "file_sequence_number", "long"),
        required(2, "data_file", structure("r2", &data_file)),
    ];
    structure("manifest_entry", &fields)
}

fn list_schema() -> Json {
    // Older versions of the Java library have other names.
    let files = |id: i32, state: &str| {
        let mut field = required(id, &format!("{state}_files_count"), "int");
        field["aliases"] = json!([format!("{state}_data_files_count")]);
        field
    };
    let summary = [
        required(509, "contains_null", "boolean"),
        optional(518, "contains_nan", "boolean"),
        optional(510, "lower_bound", "bytes"),
        optional(511, "upper_bound", "bytes"),
    ];
    let fields = [
        required(500, "manifest_path", "string"),
        required(501, "manifest_length", "long"),
        required(502, "partition_spec_id", "int"),
        zero_by_default(517, "content", "int"),
        zero_by_default(515, "sequence_number", "long"),
        zero_by_default(516, "min_sequence_number", "long"),
        required(503, "added_snapshot_id", "long"),
        files(504, "added"),
        files(505, "existing"),
        files(506, "deleted"),
        required(512, "added_rows_count", "long"),
        required(513, "existing_rows_count", "long"),
        required(514, "deleted_rows_count", "long"),
        optional(507, "partitions", json!({"type": "array", "element-id": 508, "items": structure("r508", &summary)})),
        optional(519, "key_metadata", "bytes"),
    ];
    structure("manifest_file", &fields)
}

fn required(id: i32, name: &str, of: impl Into<Json>) -> Json {
    json!({"name": name, "field-id": id, "type": of.into()})
}

fn optional(id: i32, name: &str, of: impl Into<Json>) -> Json {
    json!({"name": name, "field-id": id, "type": ["null", of.into()], "default": null})
}

/// Returns a field that the files of format version 1 lack.
fn zero_by_default(id: i32, name: &str, of: &str) -> Json {
    json!({"name": name, "field-id": id, "type": of, "default": 0})
}

fn structure(name: &str, fields: &[Json]) -> Json {
    json!({"type": "record", "name": name, "fields": fields})
}

fn record<'a, const N: usize>(fields: [(&'a str, Value<'a>); N]) -> Value<'a> {
    Value::Record(Fields(fields.map(|(name, value)| (name.into(), value)).into()))
}

fn count(number: usize) -> Value<'static> {
    Value::Int(number as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifests_in_a_list_of_pyiceberg_0_12_are_kept() {
        let entries = |list: &[u8]| {
            let mut all = Vec::new();
            let take = |entry: &Value<'_>| {
                all.push(entry.text().into_owned());
                Ok(())
            };
            avro::read(list, take).map(|()| all)
        };
        let golden = include_bytes!("../golden/manifest-list.avro");
        let list = entries(&Append::default().list(Some(("new", 1)), Some(golden)).unwrap()).unwrap();
        assert_eq!((list.len(), &list[1..]), (2, &entries(golden).unwrap()[..]));
        assert!(entries(&golden[..golden.len() - 1]).is_err());
    }
}
