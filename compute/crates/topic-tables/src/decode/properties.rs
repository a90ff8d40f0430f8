//! Seeded properties of the decoders. `PROPTEST_RNG_SEED` and `PROPTEST_CASES` choose other and more cases.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::schema::{Codec, Schema, SchemaType, of};
use datafusion::arrow::array::ArrayRef;
use prost_reflect::prost::encoding::{bool, double, encode_varint, message, sint64, string, uint64};
use prost_reflect::prost_types::Timestamp;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value, json};

use super::tests::{PROTOBUF, logical, protobuf_schema, record, with_properties};
use super::{Effort, Layout};
use crate::fuzz::{SEPARATOR, messages_to_columns};
use crate::text::{to_json, to_text};

const FLAT_FIELDS: &str = r#"[{"number":1,"name":"id","type":"UINT64"}, {"number":2,"name":"delta","type":"SINT64"},
    {"number":3,"name":"tags","type":"STRING","label":"LABEL_REPEATED"}, {"number":4,"name":"on","type":"BOOL"},
    {"number":5,"name":"levels","type":"DOUBLE","label":"LABEL_REPEATED"}]"#;

/// Runs `case` with a generator for each seed.
fn cases(count: u64, case: impl Fn(&mut SmallRng)) {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = variable("PROPTEST_RNG_SEED").unwrap_or(0);
    for seed in first..first + variable("PROPTEST_CASES").unwrap_or(count) {
        println!("seed {seed}");
        case(&mut SmallRng::seed_from_u64(seed));
    }
}

fn random_fields(random: &mut SmallRng, depth: u32) -> Vec<Value> {
    let count = random.random_range(1..5);
    (0..count).map(|index| json!({"name": format!("f{index}"), "type": random_type(random, depth)})).collect()
}

fn random_type(random: &mut SmallRng, depth: u32) -> Value {
    let name = format!("T{}", random.random::<u64>());
    let of = match random.random_range(0..if depth == 0 { 6 } else { 9 }) {
        index @ 0..5 => json!(["boolean", "int", "long", "double", "string"][index]),
        5 => json!({"type": "enum", "name": name, "symbols": ["A", "B"]}),
        6 => json!({"type": "array", "items": random_type(random, depth - 1)}),
        7 => json!({"type": "record", "name": name, "fields": random_fields(random, depth - 1)}),
        _ => json!({"type": "map", "values": random_type(random, depth - 1)}),
    };
    if random.random() { json!(["null", of]) } else { of }
}

fn random_record(random: &mut SmallRng, fields: &[Value]) -> Value {
    fields.iter().map(|field| (field["name"].as_str().unwrap(), random_value(random, &field["type"]))).collect()
}

fn random_value(random: &mut SmallRng, of: &Value) -> Value {
    let count = random.random_range(0..4);
    match of.as_str().or(of["type"].as_str()) {
        None if count == 0 => Value::Null,
        None => random_value(random, &of[1]),
        Some("boolean") => random.random::<bool>().into(),
        Some("int") => (random.random::<i32>() >> random.random_range(0..32)).into(),
        Some("long") => (random.random::<i64>() >> random.random_range(0..64)).into(),
        Some("double") => (f64::from(random.random::<i16>()) / 8.0 + 0.0625).into(),
        Some("string") => {
            (0..count).map(|_| *['a', 'ü', '"', '\\', '\n', '😀'].choose(random).unwrap()).collect::<String>().into()
        }
        Some("enum") => of["symbols"][count % 2].clone(),
        Some("array") => (0..count).map(|_| random_value(random, &of["items"])).collect(),
        Some("map") => (0..count).map(|key| (format!("k\"{key}"), random_value(random, &of["values"]))).collect(),
        Some(_) => random_record(random, of["fields"].as_array().unwrap()),
    }
}

/// Returns each row as an object of the wanted columns. No message may have an error.
fn rows(newest: &Schema, written: &Schema, payloads: &[Vec<u8>], is_wanted: impl Fn(usize) -> bool) -> Vec<Value> {
    let layout = Layout::new(Some(newest));
    let (decoder, mut records) = (layout.decoder(&Layout::new(Some(written))), layout.records(is_wanted));
    for payload in payloads {
        let mut effort = Effort::new(payload.len());
        assert_eq!((records.push(&decoder, None, Some(payload), &mut effort), effort.mismatch), (Ok(()), None));
    }
    let arrays: Vec<Option<ArrayRef>> = records.finish().unwrap();
    let mut rows = vec![Map::new(); payloads.len()];
    for (array, (name, _)) in arrays.iter().zip(layout.columns()) {
        let Some(array) = array else { continue };
        for (row, text) in rows.iter_mut().zip(&to_json(array).unwrap()) {
            row.insert(name.clone(), with_maps(serde_json::from_str(text.unwrap_or("null")).unwrap()));
        }
    }
    rows.into_iter().map(Value::Object).collect()
}

/// Parses the JSON text that stands for maps. No other text starts with a brace.
fn with_maps(value: Value) -> Value {
    match value {
        Value::String(text) if text.starts_with('{') => serde_json::from_str(&text).unwrap(),
        Value::Array(items) => items.into_iter().map(with_maps).collect(),
        Value::Object(members) => members.into_iter().map(|(name, value)| (name, with_maps(value))).collect(),
        other => other,
    }
}

/// The encoders are `apache-avro` and `serde_json`. The newest schema has some of the writer's fields in another order,
/// and one more.
#[test]
fn avro_and_json_records_keep_their_values_in_any_schema_version_and_projection() {
    cases(300, |random| {
        let fields = random_fields(random, 3);
        let values: Vec<Value> = (0..5).map(|_| random_record(random, &fields)).collect();
        let mut newest: Vec<Value> = fields.iter().filter(|_| random.random_bool(0.8)).cloned().collect();
        newest.push(json!({"name": "added", "type": ["null", "long"], "default": null}));
        newest.shuffle(random);
        let is_wanted: Vec<bool> = newest.iter().map(|_| random.random_bool(0.8)).collect();
        let wanted = newest.iter().zip(&is_wanted).filter(|(_, is_wanted)| **is_wanted);
        let names: Vec<&str> = wanted.map(|(field, _)| field["name"].as_str().unwrap()).collect();
        let expected: Vec<Value> =
            values.iter().map(|value| names.iter().map(|name| (*name, value[name].clone())).collect()).collect();
        for kind in [SchemaType::Avro, SchemaType::Json] {
            let (written, newest) = (record(kind, json!(fields)), record(kind, json!(newest)));
            let codec = Codec::new(&written).unwrap();
            let payloads: Vec<Vec<u8>> = values.iter().map(|value| codec.encode(value).unwrap().into()).collect();
            assert_eq!(rows(&newest, &written, &payloads, |index| is_wanted[index]), expected, "{kind:?}");
        }
    });
}

/// Each number goes in as JSON and as Avro, and comes out as the text and as the JSON of the terminal.
#[test]
fn drawn_numbers_keep_every_digit() {
    let money = json!({"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18});
    let types = [json!("float"), json!("double"), json!("long"), money];
    let fields: Value = types.iter().zip(0..).map(|(of, at)| json!({"name": format!("f{at}"), "type": of})).collect();
    let layouts = [SchemaType::Json, SchemaType::Avro].map(|kind| Layout::new(Some(&record(kind, fields.clone()))));
    cases(2000, |random| {
        let float = Some(f32::from_bits(random.random())).filter(|one| one.is_finite()).unwrap_or(0.1);
        let double = Some(f64::from_bits(random.random())).filter(|one| one.is_finite()).unwrap_or(0.1);
        let long = random.random::<i64>() >> random.random_range(0..64);
        let unscaled = (random.random::<i128>() % 10_i128.pow(38)) >> random.random_range(0..127);
        let decimal = values::decimal::from_unscaled(&unscaled.to_be_bytes(), 18).unwrap();
        let text = format!(r#"{{"f0":{float:e},"f1":{double:e},"f2":{long},"f3":{decimal}}}"#);
        let mut avro = [&float.to_le_bytes()[..], &double.to_le_bytes()].concat();
        encode_varint(((long << 1) ^ (long >> 63)).cast_unsigned(), &mut avro);
        avro.push(32);
        avro.extend(unscaled.to_be_bytes());
        for (layout, payload) in layouts.iter().zip([text.as_bytes(), &avro]) {
            let mut records = layout.records(|_| true);
            records.push(&layout.decoder(layout), None, Some(payload), &mut Effort::new(100)).unwrap();
            let arrays: Vec<ArrayRef> = records.finish().unwrap().into_iter().flatten().collect();
            for write in [to_text, to_json] {
                let texts: Vec<String> = arrays.iter().map(|array| write(array).unwrap().value(0).into()).collect();
                assert_eq!(texts[0].parse().map(f32::to_bits), Ok(float.to_bits()), "{text}");
                assert_eq!(texts[1].parse().map(f64::to_bits), Ok(double.to_bits()), "{text}");
                assert_eq!(texts[2..], [long.to_string(), decimal.clone()], "{text}");
            }
        }
    });
}

#[test]
fn protobuf_messages_keep_their_values_in_any_order_of_fields() {
    let schema = with_properties(of(SchemaType::Protobuf, "{}"), &[("__PARSING_INFO__", FLAT_FIELDS)]);
    cases(300, |random| {
        let (id, delta, on): (u64, i64, bool) = random.random();
        let tags: Vec<String> =
            serde_json::from_value(random_value(random, &json!({"type": "array", "items": "string"}))).unwrap();
        let levels: Vec<f64> =
            serde_json::from_value(random_value(random, &json!({"type": "array", "items": "double"}))).unwrap();
        let mut parts = vec![Vec::new(); 6];
        uint64::encode(1, &id, &mut parts[0]);
        sint64::encode(2, &delta, &mut parts[1]);
        string::encode_repeated(3, &tags, &mut parts[2]);
        bool::encode(4, &on, &mut parts[3]);
        match random.random() {
            true => double::encode_packed(5, &levels, &mut parts[4]),
            false => double::encode_repeated(5, &levels, &mut parts[4]),
        }
        // The schema does not know this field.
        message::encode(9, &Timestamp { seconds: delta, nanos: 1 }, &mut parts[5]);
        parts.shuffle(random);
        let expected = json!({"id": id, "delta": delta, "tags": tags, "on": on, "levels": levels});
        assert_eq!(rows(&schema, &schema, &[parts.concat()], |_| true), [expected]);
    });
}

/// Returns a schema as the fuzz entry point takes it, and a payload that was written with it.
fn sample(random: &mut SmallRng) -> (Vec<u8>, Vec<u8>) {
    let mut fields = random_fields(random, 2);
    let value = random_record(random, &fields);
    let (schema, payload) = match random.random_range(0..8) {
        choice @ 0..5 => {
            let kind = if choice < 3 { SchemaType::Avro } else { SchemaType::Json };
            let payload = Codec::new(&record(kind, json!(fields))).unwrap().encode(&value).unwrap();
            let times = ["date", "time-millis", "time-micros", "timestamp-millis", "local-timestamp-nanos"];
            match random.random_range(0..8) {
                0 => {
                    fields[0]["type"] = logical(["int", "long"].choose(random).unwrap(), times.choose(random).unwrap())
                }
                1 => fields[0]["type"] = logical("bytes", "decimal"),
                2 => fields[0]["type"] = json!(["null", "R", "string"]),
                3 => fields[0] = json!({"name": "other", "type": fields[0]["type"], "default": value["f0"]}),
                _ => {}
            }
            (record(kind, json!(fields)), payload.into())
        }
        5 => {
            let mut definition: Value = serde_json::from_slice(&protobuf_schema().schema_data).unwrap();
            let files = STANDARD.decode(definition["fileDescriptorSet"].as_str().unwrap()).unwrap();
            definition["fileDescriptorSet"] = STANDARD.encode(sometimes_mutated(random, &files)).into();
            (of(SchemaType::ProtobufNative, &definition.to_string()), PROTOBUF.to_vec())
        }
        6 => (of(SchemaType::Protobuf, FLAT_FIELDS), b"\x08\x05\x10\x03\x1a\x01a\x20\x01".to_vec()),
        _ => {
            let size = *[1, 2, 4, 8, 12, 16].choose(random).unwrap();
            (
                Schema { r#type: random.random_range(0..21), ..Schema::default() },
                (0..size).map(|_| random.random()).collect(),
            )
        }
    };
    ([&[schema.r#type as u8], &schema.schema_data[..]].concat(), payload)
}

fn sometimes_mutated(random: &mut SmallRng, bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    while !bytes.is_empty() && random.random_bool(0.4) {
        let at = random.random_range(0..bytes.len());
        match random.random_range(0..5) {
            0 => bytes.truncate(at),
            1 => drop(bytes.remove(at)),
            2 => drop(bytes.splice(at..at, [0xff; 8])),
            3 => bytes[at] ^= 1 << random.random_range(0..8),
            _ => bytes[at] = random.random(),
        }
    }
    bytes
}

#[test]
fn the_fuzz_entry_point_takes_mutated_schemas_and_payloads() {
    cases(3000, |random| {
        let (written, payload) = sample(random);
        let newest = if random.random() { sample(random).0 } else { written.clone() };
        let mut parts = [newest, written]
            .map(|schema| match random.random_bool(0.2) {
                true => sometimes_mutated(random, &schema),
                false => schema,
            })
            .to_vec();
        parts.extend((0..4).map(|_| sometimes_mutated(random, &payload)));
        messages_to_columns(&parts.join(&SEPARATOR));
    });
}
