use base64::Engine as _;
use client::schema::{Codec, Schema, SchemaType, of};
use prost_reflect::prost::Message as _;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};
use pulsar_proto::proto::KeyValue;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::{Effort, Layout};
use crate::text::to_text;

/// Returns a line for each payload: its values, then `!` and the error if there is one.
fn decode(newest: &Schema, written: &Schema, payloads: &[&[u8]]) -> Vec<String> {
    let layout = Layout::new(Some(newest));
    let (decoder, mut records) = (layout.decoder(&Layout::new(Some(written))), layout.records(|_| true));
    let push = |payload: &&[u8]| {
        let mut effort = Effort::new(payload.len());
        let corrupt = records.push(&decoder, Some(b"\x07"), Some(payload), &mut effort).err();
        corrupt.map(str::to_owned).or(effort.mismatch)
    };
    let errors: Vec<Option<String>> = payloads.iter().map(push).collect();
    let arrays: Vec<_> = records.finish().unwrap().into_iter().flatten().collect();
    for (array, (_, kind)) in arrays.iter().zip(layout.columns()) {
        assert_eq!((array.len(), array.data_type()), (payloads.len(), &kind.data_type()));
    }
    let texts: Vec<_> = arrays.iter().map(|array| to_text(array).unwrap()).collect();
    let mut columns: Vec<_> = texts.iter().map(|texts| texts.iter()).collect();
    let line = |error: Option<String>| {
        let values: Vec<&str> = columns.iter_mut().map(|column| column.next().unwrap().unwrap_or("NULL")).collect();
        values.join(" ") + &error.map(|error| format!(" !{error}")).unwrap_or_default()
    };
    errors.into_iter().map(line).collect()
}

pub(super) fn record(kind: SchemaType, fields: Value) -> Schema {
    of(kind, &json!({"type": "record", "name": "n.R", "fields": fields}).to_string())
}

pub(super) fn with_properties(mut schema: Schema, properties: &[(&str, &str)]) -> Schema {
    schema.properties =
        properties.iter().map(|(key, value)| KeyValue { key: (*key).into(), value: (*value).into() }).collect();
    schema
}

pub(super) fn logical(of: &str, name: &str) -> Value {
    json!({"type": of, "logicalType": name, "precision": 5, "scale": 2})
}

#[test]
fn avro_types_become_columns() {
    let point = json!({"type": "record", "name": "P", "fields": [{"name": "x", "type": "int"}]});
    for (of, bytes, expected) in [
        (json!("long"), &b"\x81\x01"[..], "-65"),
        (json!("int"), b"\x80\x80\x80\x80\x10", "NULL !a is not a valid Int32"),
        (json!("float"), b"\0\0\xc0\x3f", "1.5"),
        (json!("string"), b"\x02\xff", "NULL !a is not a valid Utf8"),
        (json!("string"), b"\x06ab", "NULL !the Avro data ends too early"),
        (json!("boolean"), b"\x01\x01", "NULL !bytes follow the Avro data"),
        (json!(["null", "string"]), b"\0", "NULL"),
        (json!(["null", "int", "string"]), b"\x04\x02x", "\"x\""),
        (json!({"type": "enum", "name": "E", "symbols": ["A", "B"]}), b"\x02", "B"),
        (json!({"type": "fixed", "name": "F", "size": 2}), b"ab", "6162"),
        (json!({"type": "array", "items": point}), b"\x03\x04\x02\x04\x02\x06\0", r#"[{"x":1},{"x":2},{"x":3}]"#),
        (json!({"type": "map", "values": "string"}), b"\x02\x02k\x02\"\0", r#"{"k":"\""}"#),
        (json!(["null", "R"]), b"\x02\x02\0", r#"{"a":{"a":null}}"#),
        (json!("R"), b"", "NULL !the Avro data is nested too deeply"),
        (
            json!({"type": "array", "items": "null"}),
            b"\xfe\xff\xff\xff\xff\x0f\0",
            "NULL !the message expands to too many values",
        ),
        (logical("int", "date"), b"\x02", "1970-01-02"),
        (logical("int", "time-millis"), b"\xd0\x0f", "00:00:01"),
        (logical("long", "timestamp-micros"), b"\x02", "1970-01-01T00:00:00.000001Z"),
        (logical("bytes", "decimal"), b"\x04\xff\x6a", "-1.50"),
    ] {
        let schema = record(SchemaType::Avro, json!([{"name": "a", "type": of}]));
        assert_eq!(decode(&schema, &schema, &[bytes]), [expected], "{of}");
    }
}

#[test]
fn older_avro_versions_are_resolved() {
    let old = json!([
        {"name": "gone", "type": {"type": "array", "items": "string"}},
        {"name": "count", "type": "int"},
        {"name": "before", "type": "string"},
        {"name": "at", "type": logical("long", "timestamp-millis")},
    ]);
    let new = json!([
        {"name": "after", "aliases": ["before"], "type": ["null", "string"]},
        {"name": "count", "type": "double"},
        {"name": "at", "type": logical("long", "timestamp-micros")},
        {"name": "added", "type": "bytes", "default": "\u{ff}"},
        {"name": "unknown", "type": "int"},
    ]);
    let (old, new) = (record(SchemaType::Avro, old), record(SchemaType::Avro, new));
    let payload =
        Codec::new(&old).unwrap().encode(&json!({"gone": ["x"], "count": 3, "before": "b", "at": 1})).unwrap();
    assert_eq!(decode(&new, &old, &[&payload]), ["b 3.0 1970-01-01T00:00:00.001Z ff NULL"]);
}

fn json_schema() -> Schema {
    let inner = json!({"type": "record", "name": "I", "fields": [{"name": "x", "type": "long"}]});
    let fields = json!([
        {"name": "n", "type": "double"},
        {"name": "s", "type": ["null", "string"]},
        {"name": "l", "type": {"type": "array", "items": inner}},
        {"name": "m", "type": {"type": "map", "values": "int"}},
        {"name": "d", "type": logical("bytes", "decimal")},
    ]);
    record(SchemaType::Json, fields)
}

const JSON: &str =
    r#"{"d": 1.5, "other": [1], "n": 0.30000000000000004, "s": "\u00fc", "l": [{"x": 1}, null], "m": {"k":1}}"#;

#[test]
fn a_corrupt_json_message_leaves_its_neighbours_alone() {
    let payloads =
        [JSON, r#"{"s": "lost", "l": [{"x": 9}, {"x""#, r#"{"n": "x", "s": 1, "s": 2, "l": []}"#, "[]", "null"];
    assert_eq!(
        decode(&json_schema(), &json_schema(), &payloads.map(str::as_bytes)),
        [
            r#"0.30000000000000004 ü [{"x":1},null] {"k":1} 1.50"#,
            "NULL NULL NULL NULL NULL !the message is not valid JSON",
            "NULL 2 [] NULL NULL !n is not a valid Float64",
            "NULL NULL NULL NULL NULL !the value is not a valid record",
            "NULL NULL NULL NULL NULL",
        ]
    );
}

#[test]
fn bytes_in_json_are_read_as_their_client_writes_them() {
    let fields =
        json!([{"name": "a", "type": ["null", "bytes"]}, {"name": "l", "type": {"type": "array", "items": "bytes"}}]);
    let schema = record(SchemaType::Json, fields);
    // Python's client 3.13 writes the first for `test` and `é`. Java's writes the second, and Jackson can indent it.
    let payloads = [
        "{\n \"a\": \"test\",\n \"l\": [\n  \"\\u00e9\"\n ]\n}",
        r#"{"a":"dGVzdA==","l":["w6k="]}"#,
        "{\n  \"a\" : \"dGVzdA==\",\n  \"l\" : [ \"w6k=\" ]\n}",
    ];
    assert_eq!(decode(&schema, &schema, &payloads.map(str::as_bytes)), [r#"74657374 ["c3a9"]"#; 3]);
}

#[test]
fn a_number_of_json_is_exact_or_an_error() {
    for (of, number, expected) in [
        // The nearest double lies halfway between two floats.
        (json!("float"), "7.038531e-26", "7.038531e-26"),
        (json!("float"), "1e39", "NULL !a is not a valid Float32"),
        (json!("double"), "38.448624110701644", "38.448624110701644"),
        (json!({"type": "array", "items": "double"}), "[NaN,-Infinity,0.5]", r#"["NaN","-Infinity",0.5]"#),
        (json!("long"), "9007199254740993.0", "9007199254740993"),
        (json!("long"), "1.0000000000000000001", "NULL !a is not a valid Int64"),
        (logical("bytes", "decimal"), "1.25e1", "12.50"),
        (logical("bytes", "decimal"), "1.255", "NULL !a is not a valid Decimal128(5, 2)"),
        (logical("long", "timestamp-nanos"), r#""2026-01-31T00:00:00.000000001Z""#, "2026-01-31T00:00:00.000000001Z"),
    ] {
        let schema = record(SchemaType::Json, json!([{"name": "a", "type": of}]));
        assert_eq!(decode(&schema, &schema, &[format!(r#"{{"a":{number}}}"#).as_bytes()]), [expected], "{of}");
    }
}

#[test]
fn primitives_and_pairs_have_the_bytes_of_the_java_client() {
    for (kind, bytes, expected) in [
        (SchemaType::Int8, &b"\x80"[..], "-128"),
        (SchemaType::Int32, b"\x01", "NULL !the value is not a valid Int32"),
        (SchemaType::Double, b"\x3f\xf8\0\0\0\0\0\0", "1.5"),
        (SchemaType::Instant, b"\0\0\0\0\0\0\0\x01\0\0\x03\xe8", "1970-01-01T00:00:01.000001Z"),
        (SchemaType::LocalTime, b"\0\0\0\0\x3b\x9a\xca\x01", "00:00:01.000000001"),
        (SchemaType::LocalDateTime, b"\0\0\0\0\0\0\0\x01\0\0\0\0\x3b\x9a\xca\0", "1970-01-02T00:00:01"),
    ] {
        assert_eq!(decode(&of(kind, ""), &of(kind, ""), &[bytes]), [expected]);
    }
    for (encoding, bytes) in [("INLINE", &b"\0\0\0\x01\x07\0\0\0\x01v"[..]), ("SEPARATED", b"v")] {
        let properties = [("key.schema.type", "INT8"), ("value.schema.type", "STRING"), ("kv.encoding.type", encoding)];
        let schema = with_properties(of(SchemaType::KeyValue, "\0\0\0\0\0\0\0\0"), &properties);
        assert_eq!(decode(&schema, &schema, &[bytes]), ["v 7"]);
        assert_eq!(Layout::new(Some(&schema)).columns()[1].0, "__key.__value__");
    }
}

pub(super) fn protobuf_schema() -> Schema {
    let field = |name: &str, number, of: Type, label: Label| FieldDescriptorProto {
        name: Some(name.to_owned()),
        number: Some(number),
        r#type: Some(of.into()),
        label: Some(label.into()),
        type_name: (of == Type::Message).then(|| ".M".to_owned()),
        ..Default::default()
    };
    let field = vec![
        field("id", 1, Type::Uint64, Label::Optional),
        field("tags", 2, Type::String, Label::Repeated),
        field("next", 3, Type::Message, Label::Optional),
    ];
    let file = vec![FileDescriptorProto {
        name: Some("m.proto".to_owned()),
        syntax: Some("proto3".to_owned()),
        message_type: vec![DescriptorProto { name: Some("M".to_owned()), field, ..Default::default() }],
        ..Default::default()
    }];
    let files = base64::engine::general_purpose::STANDARD.encode(FileDescriptorSet { file }.encode_to_vec());
    of(SchemaType::ProtobufNative, &json!({"fileDescriptorSet": files, "rootMessageTypeName": "M"}).to_string())
}

pub(super) const PROTOBUF: &[u8] = b"\x08\x05\x12\x01a\x12\x01b\x1a\x02\x08\x06";

#[test]
fn protobuf_messages_become_columns() {
    let native = protobuf_schema();
    assert_eq!(
        decode(&native, &native, &[PROTOBUF, b"", b"\x12\x05"]),
        [r#"5 ["a","b"] {"id":6}"#, "0 [] NULL", "NULL NULL NULL !the message is not valid Protobuf"]
    );
    let info = r#"[{"number":1,"name":"id","type":"INT32","label":"LABEL_OPTIONAL","definition":null},
        {"number":3,"name":"next","type":"MESSAGE","label":"LABEL_OPTIONAL","definition":null}]"#;
    let flat = with_properties(of(SchemaType::Protobuf, "{}"), &[("__PARSING_INFO__", info)]);
    assert_eq!(decode(&flat, &flat, &[PROTOBUF]), ["5 0806"]);
}

#[test]
fn a_protobuf_schema_of_an_unknown_syntax_gives_bytes() {
    let file = vec![FileDescriptorProto { syntax: Some("editions".to_owned()), ..Default::default() }];
    let files = base64::engine::general_purpose::STANDARD.encode(FileDescriptorSet { file }.encode_to_vec());
    let definition = json!({"fileDescriptorSet": files, "rootMessageTypeName": "M"});
    assert!(Layout::new(Some(&of(SchemaType::ProtobufNative, &definition.to_string()))).is_bytes());
}

#[test]
fn a_schema_that_doubles_at_each_level_stays_small() {
    let mut inner = json!("null");
    for level in 0..30 {
        let again = if level == 0 { "null".to_owned() } else { format!("L{}", level - 1) };
        let fields = json!([{"name": "a", "type": inner}, {"name": "b", "type": again}]);
        inner = json!({"type": "record", "name": format!("L{level}"), "fields": fields});
    }
    let schema = of(SchemaType::Avro, &inner.to_string());
    assert_eq!(decode(&schema, &schema, &[b""]), ["NULL NULL !the message expands to too many values"]);
}

/// No payload panics or disturbs the next row, whichever schema it was written with.
#[test]
fn mutated_payloads_do_not_disturb_other_rows() {
    let avro = Schema { r#type: SchemaType::Avro as i32, ..json_schema() };
    let value = json!({"n": 1.5, "s": "text", "l": [{"x": 1}, {"x": -300}], "m": {"k": 1}, "d": "\u{1}"});
    let bytes = Codec::new(&avro).unwrap().encode(&value).unwrap();
    let samples = [
        (avro, &bytes[..]),
        (json_schema(), JSON.as_bytes()),
        (protobuf_schema(), PROTOBUF),
        (of(SchemaType::Int8, ""), b"a"),
    ];
    let mut random = SmallRng::seed_from_u64(1);
    for ((newest, _), (written, valid)) in samples.iter().flat_map(|one| samples.iter().map(move |other| (one, other)))
    {
        let mut mutate = |_| {
            let mut bytes = valid.to_vec();
            for _ in 0..random.random_range(1..4) {
                bytes[random.random_range(0..valid.len())] = random.random();
            }
            bytes.truncate(random.random_range(0..2 * valid.len()));
            bytes
        };
        let mutated: Vec<Vec<u8>> = (0..500).map(&mut mutate).collect();
        let payloads: Vec<&[u8]> = mutated.iter().flat_map(|bytes| [bytes.as_slice(), valid]).collect();
        let expected = decode(newest, written, &[valid]);
        assert!(decode(newest, written, &payloads).iter().skip(1).step_by(2).all(|line| *line == expected[0]));
    }
}
