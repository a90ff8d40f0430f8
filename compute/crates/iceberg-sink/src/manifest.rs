//! The manifests and manifest lists of Iceberg's format versions 2 and 3. Names and ids are those of its specification.
//!
//! **Invariant:** a merged manifest has each live entry of its sources, with the snapshot id, the sequence numbers and
//! the row ids that it has inherited there. So delete files apply to the same rows as before.

use connector::values::avro::Corrupt;
use connector::values::{Fields, Value};
use serde_json::{Value as Json, json};

use crate::avro::{Reader, Writer};
use crate::cell::decimal_bytes;
use crate::metrics::Metrics;
use crate::partition::{Bound, Partition, Spec};
use crate::scalar::{Extent, Scalar};
use crate::schema::Primitive;
use crate::table::DataFile;

const EXISTING: i64 = 0;
const ADDED: i64 = 1;
const DELETED: i64 = 2;
/// The entry in the header of a manifest list that has the positions of the sink at that snapshot.
const POSITIONS: &str = "hulse.positions";
const INCOMPLETE: Corrupt = "a field is missing, or has another type";

/// A snapshot that appends files.
#[derive(Default)]
pub(crate) struct Append {
    pub format_version: u32,
    pub id: i64,
    pub parent: Option<i64>,
    pub sequence_number: i64,
    /// The table's next row id. Only format version 3 has row ids.
    pub first_row_id: i64,
    pub schema: Json,
    pub spec_id: i64,
    pub spec: Spec,
}

/// A manifest that is being written. Its entries are all added, or all existing.
pub(crate) struct Manifest<'a> {
    append: &'a Append,
    writer: Writer,
    status: i64,
    files: usize,
    rows: i64,
    min_sequence_number: i64,
    partitions: Vec<Extent<'static>>,
}

/// An entry of a manifest list.
pub(crate) struct Listed(Fields<'static>);

impl Append {
    /// Returns the manifest of new files. They inherit their sequence numbers and row ids from the manifest list.
    pub(crate) fn manifest_of(&self, files: &[DataFile]) -> Manifest<'_> {
        let mut manifest = self.manifest(ADDED);
        for file in files {
            let by_column = |value: &dyn Fn(&Metrics) -> Option<Value<'static>>| {
                let pair = |one: &Metrics| Some(record([("key", Value::Int(one.id.into())), ("value", value(one)?)]));
                Value::Array(file.metrics.iter().filter_map(pair).collect())
            };
            let data_file = fields([
                ("file_path", Value::Text(file.location.as_str().into())),
                ("file_format", Value::Text("PARQUET".into())),
                ("record_count", count(file.rows)),
                ("file_size_in_bytes", count(file.bytes)),
                ("value_counts", by_column(&|_| Some(count(file.rows)))),
                ("null_value_counts", by_column(&|column| Some(count(column.nulls)))),
                ("nan_value_counts", by_column(&|column| column.nans.map(count))),
                ("lower_bounds", by_column(&|column| column.lower.clone().map(bytes))),
                ("upper_bounds", by_column(&|column| column.upper.clone().map(bytes))),
            ]);
            let entry = fields([("snapshot_id", Value::Int(self.id))]);
            manifest.push(entry, data_file, &file.partition).expect("the entry has the fields of its schema");
        }
        manifest
    }

    /// Returns an empty manifest that takes the entries of others.
    pub(crate) fn merged(&self) -> Manifest<'_> {
        self.manifest(EXISTING)
    }

    fn manifest(&self, status: i64) -> Manifest<'_> {
        Manifest {
            append: self,
            writer: Writer::new(&entry_schema(self)),
            status,
            files: 0,
            rows: 0,
            min_sequence_number: self.sequence_number,
            partitions: vec![Extent::default(); self.spec.0.len()],
        }
    }

    /// Returns the manifest list, and the number of row ids that it assigns.
    pub(crate) fn list(&self, manifests: Vec<Listed>, positions: &str) -> Result<(Vec<u8>, i64), Corrupt> {
        let (mut writer, mut next_row_id) = (Writer::new(&list_schema(self)), self.first_row_id);
        for mut manifest in manifests {
            // After an upgrade of the table, its former manifests have no row ids either.
            if self.has_row_ids() && manifest.has_data() && int(&manifest.0, "first_row_id").is_none() {
                manifest.0.0.push(("first_row_id".into(), Value::Int(next_row_id)));
                for name in ["added_rows_count", "existing_rows_count"] {
                    next_row_id = int(&manifest.0, name).and_then(|rows| after(next_row_id, rows)).ok_or(INCOMPLETE)?;
                }
            }
            writer.push(&Value::Record(manifest.0))?;
        }
        let mut metadata = vec![
            ("snapshot-id", self.id.to_string()),
            ("parent-snapshot-id", json!(self.parent).to_string()),
            ("sequence-number", self.sequence_number.to_string()),
            ("format-version", self.format_version.to_string()),
            (POSITIONS, positions.into()),
        ];
        metadata.extend(self.has_row_ids().then(|| ("first-row-id", self.first_row_id.to_string())));
        Ok((writer.finish(&metadata), next_row_id - self.first_row_id))
    }

    pub(crate) fn has_row_ids(&self) -> bool {
        self.format_version >= 3
    }
}

impl Manifest<'_> {
    /// Adds the live entries of a manifest of data files that has the same spec. After an error this one is invalid.
    pub(crate) fn merge(&mut self, listed: &Listed, file: &[u8]) -> Result<(), Corrupt> {
        let (inherited, before) = (int(&listed.0, "sequence_number").unwrap_or(0), self.files);
        let mut next_row_id = int(&listed.0, "first_row_id");
        Reader::new(file)?.read(|mut entry| {
            let status = int(&entry, "status").ok_or(INCOMPLETE)?;
            if status == DELETED {
                return Ok(());
            }
            let (mut data_file, spec) = (take_record(&mut entry, "data_file")?, &self.append.spec.0);
            // Writers differ in the names of these fields, but not in their order.
            let values = take_record(&mut data_file, "partition")?.0;
            let part = |((_, value), bound): (&(_, Value<'_>), &Bound)| match value {
                Value::Null => Some(None),
                _ => Scalar::of_avro(value, bound.result).map(|value| Some(value.into_owned())),
            };
            let partition: Option<Partition> = values.iter().zip(spec).map(part).collect();
            let partition = partition.filter(|_| values.len() == spec.len()).ok_or(INCOMPLETE)?;

            let snapshot_id = int(&entry, "snapshot_id").or(int(&listed.0, "added_snapshot_id")).ok_or(INCOMPLETE)?;
            // The manifests of format version 1 have the sequence number 0.
            let number = |name| int(&entry, name).or((status == ADDED || inherited == 0).then_some(inherited));
            let kept = fields([
                ("snapshot_id", Value::Int(snapshot_id)),
                ("sequence_number", Value::Int(number("sequence_number").ok_or(INCOMPLETE)?)),
                ("file_sequence_number", number("file_sequence_number").map_or(Value::Null, Value::Int)),
            ]);
            if let Some(row_id) = next_row_id.filter(|_| int(&data_file, "first_row_id").is_none()) {
                data_file.0.push(("first_row_id".into(), Value::Int(row_id)));
                let rows = int(&data_file, "record_count");
                next_row_id = Some(rows.and_then(|rows| after(row_id, rows)).ok_or(INCOMPLETE)?);
            }
            self.push(kept, data_file, &partition)
        })?;
        if self.files - before == listed.files() { Ok(()) } else { Err("its list has another number of files") }
    }

    fn push(&mut self, entry: Fields<'_>, data_file: Fields<'_>, partition: &Partition) -> Result<(), Corrupt> {
        self.files += 1;
        self.rows = int(&data_file, "record_count").and_then(|rows| after(self.rows, rows)).ok_or(INCOMPLETE)?;
        self.min_sequence_number = self.min_sequence_number.min(int(&entry, "sequence_number").unwrap_or(i64::MAX));
        let mut values = Fields::default();
        for ((bound, value), extent) in self.append.spec.0.iter().zip(partition).zip(&mut self.partitions) {
            if let Some(value) = value {
                values.0.push((bound.plain_name.as_str().into(), value.to_avro(bound.result)));
                extent.add(value.clone());
            }
        }
        let (mut entry, mut data_file) = (entry.0, data_file.0);
        data_file.push(("partition".into(), Value::Record(values)));
        entry.push(("status".into(), Value::Int(self.status)));
        entry.push(("data_file".into(), Value::Record(Fields(data_file))));
        self.writer.push(&Value::Record(Fields(entry)))
    }

    /// Returns the file and its entry in the manifest list, or `None` if it is empty.
    pub(crate) fn finish(self, location: &str) -> Option<(Vec<u8>, Listed)> {
        let Manifest { append, writer, status, files, rows, min_sequence_number, partitions } = self;
        let spec: Vec<_> = append.spec.0.iter().map(|bound| &bound.field).collect();
        let file = writer.finish(&[
            ("schema", append.schema.to_string()),
            ("schema-id", append.schema["schema-id"].to_string()),
            ("partition-spec", json!(spec).to_string()),
            ("partition-spec-id", append.spec_id.to_string()),
            ("format-version", append.format_version.to_string()),
            ("content", "data".into()),
        ]);
        let summary = |(extent, field): (&Extent<'_>, &Bound)| {
            let bound = |index: usize| extent.bounds.as_ref().map(|both| bytes(both[index].serialized(field.result)));
            record([
                ("contains_null", Value::Bool(extent.count < files)),
                ("contains_nan", Value::Bool(extent.nans > 0)),
                ("lower_bound", bound(0).unwrap_or(Value::Null)),
                ("upper_bound", bound(1).unwrap_or(Value::Null)),
            ])
        };
        let only = |wanted: i64, number: i64| Value::Int(if status == wanted { number } else { 0 });
        let listed = Listed(fields([
            ("manifest_path", Value::Text(location.to_owned().into())),
            ("manifest_length", count(file.len())),
            ("partition_spec_id", Value::Int(append.spec_id)),
            ("sequence_number", Value::Int(append.sequence_number)),
            ("min_sequence_number", Value::Int(min_sequence_number)),
            ("added_snapshot_id", Value::Int(append.id)),
            ("added_files_count", only(ADDED, files as i64)),
            ("existing_files_count", only(EXISTING, files as i64)),
            ("deleted_files_count", count(0)),
            ("added_rows_count", only(ADDED, rows)),
            ("existing_rows_count", only(EXISTING, rows)),
            ("deleted_rows_count", count(0)),
            ("partitions", Value::Array(partitions.iter().zip(&append.spec.0).map(summary).collect())),
        ]));
        (files > 0).then_some((file, listed))
    }
}

impl Listed {
    /// Reads a manifest list.
    pub(crate) fn all(list: &[u8]) -> Result<Vec<Listed>, Corrupt> {
        let mut all = Vec::new();
        Reader::new(list)?.read(|entry| {
            // Records without fields take no bytes, so a short file could have any number of them.
            entry.get("manifest_path").filter(|path| matches!(path, Value::Text(_))).ok_or(INCOMPLETE)?;
            all.push(Listed(owned(entry)?));
            Ok(())
        })?;
        Ok(all)
    }

    pub(crate) fn location(&self) -> &str {
        if let Some(Value::Text(location)) = self.0.get("manifest_path") { location } else { "" }
    }

    pub(crate) fn has_data(&self) -> bool {
        int(&self.0, "content").unwrap_or(0) == 0
    }

    pub(crate) fn spec_id(&self) -> Option<i64> {
        int(&self.0, "partition_spec_id")
    }

    pub(crate) fn bytes(&self) -> usize {
        int(&self.0, "manifest_length").and_then(|bytes| bytes.try_into().ok()).unwrap_or(usize::MAX)
    }

    /// Returns the number of live files.
    pub(crate) fn files(&self) -> usize {
        let names =
            ["added_files_count", "existing_files_count", "added_data_files_count", "existing_data_files_count"];
        names.iter().filter_map(|name| u32::try_from(int(&self.0, name)?).ok()).map(|files| files as usize).sum()
    }
}

/// Returns the positions that a sink has stored in the manifest list of its snapshot.
pub(crate) fn positions_in(list: &[u8]) -> Option<&str> {
    std::str::from_utf8(Reader::new(list).ok()?.metadata(POSITIONS)?).ok()
}

fn entry_schema(append: &Append) -> Json {
    let partition = |bound: &Bound| optional(bound.field.field_id, &bound.plain_name, avro_type(bound));
    let partition: Vec<_> = append.spec.0.iter().map(partition).collect();
    let map = |key: i32, of: &str| {
        let pair =
            structure(&format!("k{key}_v{}", key + 1), &[required(key, "key", "int"), required(key + 1, "value", of)]);
        json!({"type": "array", "logicalType": "map", "items": pair})
    };
    let mut data_file = vec![
        zero_by_default(134, "content", "int"),
        required(100, "file_path", "string"),
        required(101, "file_format", "string"),
        required(102, "partition", structure("r102", &partition)),
        required(103, "record_count", "long"),
        required(104, "file_size_in_bytes", "long"),
        optional(108, "column_sizes", map(117, "long")),
        optional(109, "value_counts", map(119, "long")),
        optional(110, "null_value_counts", map(121, "long")),
        optional(137, "nan_value_counts", map(138, "long")),
        optional(125, "lower_bounds", map(126, "bytes")),
        optional(128, "upper_bounds", map(129, "bytes")),
        optional(131, "key_metadata", "bytes"),
        optional(132, "split_offsets", json!({"type": "array", "element-id": 133, "items": "long"})),
        optional(140, "sort_order_id", "int"),
    ];
    data_file.extend(append.has_row_ids().then(|| optional(142, "first_row_id", "long")));
    let fields = [
        required(0, "status", "int"),
        optional(1, "snapshot_id", "long"),
        optional(3, "sequence_number", "long"),
        optional(4, "file_sequence_number", "long"),
        required(2, "data_file", structure("r2", &data_file)),
    ];
    structure("manifest_entry", &fields)
}

/// Returns the type of a partition field, as in appendix A of the specification.
fn avro_type(bound: &Bound) -> Json {
    use Primitive as P;
    let name = format!("f{}", bound.field.field_id);
    let timestamp = |unit: &str| {
        let is_utc = matches!(bound.result, P::Timestamptz | P::TimestamptzNs);
        json!({"type": "long", "logicalType": format!("timestamp-{unit}"), "adjust-to-utc": is_utc})
    };
    match bound.result {
        P::Boolean | P::Int | P::Long | P::Float | P::Double | P::String => String::from(bound.result).into(),
        P::Decimal { precision, scale } => json!({
            "type": "fixed", "name": name, "size": decimal_bytes(precision),
            "logicalType": "decimal", "precision": precision, "scale": scale,
        }),
        P::Date => json!({"type": "int", "logicalType": "date"}),
        P::Time => json!({"type": "long", "logicalType": "time-micros"}),
        P::Timestamp | P::Timestamptz => timestamp("micros"),
        P::TimestampNs | P::TimestamptzNs => timestamp("nanos"),
        P::Uuid => json!({"type": "fixed", "name": name, "size": 16, "logicalType": "uuid"}),
        P::Fixed(size) => json!({"type": "fixed", "name": name, "size": size}),
        P::Binary => "bytes".into(),
    }
}

fn list_schema(append: &Append) -> Json {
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
    let mut fields = vec![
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
    fields.extend(append.has_row_ids().then(|| optional(520, "first_row_id", "long")));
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

fn fields<'a, const N: usize>(fields: [(&'a str, Value<'a>); N]) -> Fields<'a> {
    Fields(fields.map(|(name, value)| (name.into(), value)).into())
}

fn record<'a, const N: usize>(all: [(&'a str, Value<'a>); N]) -> Value<'a> {
    Value::Record(fields(all))
}

fn count(number: usize) -> Value<'static> {
    Value::Int(number as i64)
}

fn bytes(bytes: Vec<u8>) -> Value<'static> {
    Value::Bytes(bytes.into())
}

fn int(fields: &Fields<'_>, name: &str) -> Option<i64> {
    if let Value::Int(number) = fields.get(name)? { Some(*number) } else { None }
}

/// Adds a number of rows that a file has stated.
fn after(first: i64, rows: i64) -> Option<i64> {
    first.checked_add(rows).filter(|_| rows >= 0)
}

fn take_record<'a>(fields: &mut Fields<'a>, name: &str) -> Result<Fields<'a>, Corrupt> {
    let index = fields.0.iter().position(|(other, _)| other == name).ok_or(INCOMPLETE)?;
    if let Value::Record(inner) = fields.0.remove(index).1 { Ok(inner) } else { Err(INCOMPLETE) }
}

/// Copies an entry of a manifest list out of its file.
fn owned(fields: Fields<'_>) -> Result<Fields<'static>, Corrupt> {
    fn copy(value: Value<'_>) -> Result<Value<'static>, Corrupt> {
        Ok(match value {
            Value::Null => Value::Null,
            Value::Bool(flag) => Value::Bool(flag),
            Value::Int(number) => Value::Int(number),
            Value::Text(text) => Value::Text(text.into_owned().into()),
            Value::Bytes(all) => bytes(all.into_owned()),
            Value::Array(items) => Value::Array(items.into_iter().map(copy).collect::<Result<_, _>>()?),
            Value::Record(fields) => Value::Record(owned(fields)?),
            _ => return Err(INCOMPLETE),
        })
    }
    fields
        .0
        .into_iter()
        .map(|(name, value)| Ok((name.into_owned().into(), copy(value)?)))
        .collect::<Result<_, _>>()
        .map(Fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifests_in_a_list_of_pyiceberg_0_12_are_kept() {
        let entries = |list: &[u8]| Listed::all(list).map(|all| all.into_iter().map(|one| one.0).collect::<Vec<_>>());
        let golden = include_bytes!("../golden/manifest-list.avro");
        let (copy, _) = Append::default().list(Listed::all(golden).unwrap(), "{}").unwrap();
        assert_eq!((entries(&copy), entries(golden).unwrap().len()), (entries(golden), 1));
        assert_eq!((positions_in(&copy), positions_in(golden)), (Some("{}"), None));
        assert!(entries(&golden[..golden.len() - 1]).is_err());
    }
}
