//! The rules of a record as tables, and the round trip as a property.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use client::schema::{Schema, SchemaType, of};
use client::{Native, OutgoingMessage};
use proptest::prelude::*;
use prost::Message as _;
use prost_reflect::prost_types::FileDescriptorSet;
use protox::file::{File, FileResolver as _, GoogleFileResolver};
use pulsar_proto::HulseField;
use pulsar_proto::proto::KeyValue;

use crate::{Origin, Payloads, ProtobufUse, Publication, Record, SchemaName, Schemas};

const UNIONS: &str = r#"{"type":"record","name":"R","fields":[{"name":"a","type":["int","long"]}]}"#;

/// Returns the line of a message that was written with `schema`, as `hulse tail --raw` prints it.
fn line(message: &OutgoingMessage, schema: Option<&Schema>) -> String {
    let mut record = Record::of(Origin { topic: "t".into(), id: "1:2".into(), publish_time_ms: 0 }, message);
    record.schema = schema.map(|schema| SchemaName::with_definition(schema, 3));
    let _ = record.set_value(message, &Payloads::of(schema, ProtobufUse::Json).unwrap());
    record.to_line()
}

/// Reads a line for a topic whose schema is `latest`.
fn publication(line: &str, latest: Option<&Schema>) -> Result<Publication, String> {
    Schemas::new(latest.cloned(), ProtobufUse::Json)?.publication(Record::parse(line.as_bytes())?)
}

fn message(line: &str, latest: Option<&Schema>) -> Result<OutgoingMessage, String> {
    publication(line, latest).map(|publication| publication.message)
}

fn protobuf() -> Schema {
    let text = r#"syntax = "proto3"; import "google/protobuf/any.proto"; enum Size { S = 0; L = 1; }
        message Order { string item_name = 1; int64 count = 2; Size size = 3; bytes code = 4; google.protobuf.Any more = 5;
            double weight = 6; }"#;
    let any = GoogleFileResolver::new().open_file("google/protobuf/any.proto").unwrap();
    let files = FileDescriptorSet { file: vec![any.into(), File::from_source("o.proto", text).unwrap().into()] };
    let files = BASE64_STANDARD.encode(files.encode_to_vec());
    of(SchemaType::ProtobufNative, &format!(r#"{{"fileDescriptorSet":"{files}","rootMessageTypeName":"Order"}}"#))
}

fn every_kind_of_schema() -> Vec<Option<Schema>> {
    let pair = |encoding| {
        let layout = [("key.schema.type", "STRING"), ("kv.encoding.type", encoding), ("value.schema.type", "INT8")];
        let properties = layout.map(|(key, value)| KeyValue { key: key.into(), value: value.into() }).into();
        Schema { properties, ..of(SchemaType::KeyValue, "\0\0\0\0\0\0\0\0") }
    };
    let kinds = (1..=20).filter_map(|number| SchemaType::try_from(number).ok());
    let simple = kinds.filter(|kind| *kind != SchemaType::KeyValue).map(|kind| of(kind, UNIONS));
    let others = [protobuf(), pair("INLINE"), pair("SEPARATED"), of(SchemaType::Avro, r#""double""#)];
    simple.chain(others).map(Some).chain([None]).collect()
}

fn any_payload() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(any::<u8>(), 0..10),
        prop::collection::vec(prop::sample::select(vec![0, 1, 2, 8, 10, 16, 24, 0xff]), 0..10),
        any::<[u8; 8]>().prop_map(Vec::from),
        r#"[ \n]?(\{[ \n]?"a":[ \n]?1\.10\}|\[\]|null|"é"|7|\PC{0,3})[ \n]?"#.prop_map(String::into_bytes),
    ]
}

prop_compose! {
    fn any_message()(
        payload in prop::option::weighted(0.9, any_payload()),
        key in prop::option::of(".{0,4}"),
        is_binary in any::<bool>(),
        ordering_key in prop::option::of(any_payload()),
        properties in prop::collection::vec(("[ab]", ".{0,4}"), 0..4),
        event_time_ms in prop::option::of(prop_oneof![1..u64::MAX, 1..1_u64 << 42]),
        deliver_at_ms in prop::option::of(0..1_u64 << 42),
        native in prop::option::of(prop_oneof![
            any_payload().prop_map(|data| Native { field: HulseField::Amqp, bytes: data.into() }),
            any::<u8>().prop_map(|flags| Native { field: HulseField::Mqtt, bytes: vec![flags].into() }),
        ]),
    ) -> OutgoingMessage {
        OutgoingMessage {
            is_null: payload.is_none(),
            payload: payload.unwrap_or_default().into(),
            key_is_base64: is_binary && key.is_some(),
            key: key.map(|key| if is_binary { BASE64_STANDARD.encode(key) } else { key }),
            ordering_key: ordering_key.map(Bytes::from),
            properties,
            event_time_ms,
            deliver_at_ms,
            native: native.map(Box::new),
            ..OutgoingMessage::default()
        }
    }
}

#[test]
fn a_copy_has_the_same_message_and_schema() {
    let schemas = every_kind_of_schema();
    proptest!(|(original in any_message())| {
        for schema in &schemas {
            let line = line(&original, schema.as_ref());
            let copy = publication(&line, None).unwrap();
            prop_assert_eq!((&copy.message, copy.schema.as_deref()), (&original, schema.as_ref()), "{}", line);
        }
    });
}

#[test]
fn printed_records_stay_valid() {
    let int8 = r#"{"schema":{"type":"Int8","version":3,"hash":"68f0686878fc0dca"},"value":7}"#;
    assert_eq!(message(int8, Some(&of(SchemaType::Int8, ""))).unwrap().payload, "\x07");
    let amqp =
        r#"{"amqp":{"dataBase64":"AQ==","hash":"f1de1e42a8d4e044"},"key":"k","headers":{"b":"1","a":"2"},"value":""}"#;
    assert_eq!(message(amqp, None).unwrap().native.unwrap().bytes, "\x01");
}

#[test]
fn changed_fields_of_an_amqp_message_replace_its_native_data() {
    let native = Some(Box::new(Native { field: HulseField::Amqp, bytes: "n".into() }));
    let properties = vec![("a".to_owned(), "one".to_owned())];
    let line = line(&OutgoingMessage { native, properties, payload: "body".into(), ..Default::default() }, None);
    for (line, key, header, is_lost) in [
        (line.replace("body", "other"), None, "a", false),
        (line.replace("one", "two"), None, "a", true),
        (line.clone(), Some("k"), "a", true),
        (line.clone(), None, "b", true),
    ] {
        let mut copy = publication(&line, None).unwrap();
        copy.add_missing(key, &[(header.to_owned(), String::new())]);
        assert_eq!((copy.has_lost_amqp_types, copy.message.native.is_none()), (is_lost, is_lost), "{line} {header}");
    }
}

#[test]
fn a_named_schema_must_be_one_of_the_topic() {
    let (old, new) = (of(SchemaType::Avro, r#""int""#), of(SchemaType::Avro, r#""long""#));
    let text = format!(r#"{{"schema":{},"value":1}}"#, serde_json::to_string(&SchemaName::of(&old, 0)).unwrap());
    for latest in [None, Some(&new)] {
        assert!(message(&text, latest).unwrap_err().contains("a schema that this topic lacks"));
    }
    let mut schemas = Schemas::new(Some(new), ProtobufUse::Json).unwrap();
    schemas.extend([old.clone()]);
    assert_eq!(schemas.publication(Record::parse(text.as_bytes()).unwrap()).unwrap().schema.as_deref(), Some(&old));
}

#[test]
fn protobuf_has_its_canonical_json() {
    let (schema, payload) = (protobuf(), Bytes::from_static(b"\x0a\x03tea\x10\x02\x18\x01\x22\x01\xff"));
    let value = r#""value":{"itemName":"tea","count":"2","size":"L","code":"/w=="}"#;
    let line = line(&payload.clone().into(), Some(&schema));
    assert!(line.ends_with(&format!(r#"{value},"valueBase64":"CgN0ZWEQAhgBIgH/"}}"#)), "{line}");
    assert_eq!(message(&format!("{{{value}}}"), Some(&schema)).unwrap().payload, payload);
    assert_eq!(message(&line.replace(r#""tea""#, r#""ale""#), None).unwrap().payload[2..5], *b"ale");
    assert!(message(r#"{"value":{"item":1}}"#, Some(&schema)).unwrap_err().contains("does not match"));
}

#[test]
fn protobuf_that_is_nested_too_deep_stays_bytes() {
    let wrap = |inner: Vec<u8>, _| {
        let any = prost_reflect::prost_types::Any { type_url: "type.googleapis.com/Order".into(), value: inner };
        let mut order = Vec::new();
        prost::encoding::message::encode(5, &any, &mut order);
        order
    };
    let has_value =
        |depth| line(&Bytes::from((0..depth).fold(Vec::new(), wrap)).into(), Some(&protobuf())).contains(r#""value":"#);
    assert_eq!([3, 2000].map(has_value), [true, false]);
}

#[test]
fn payloads_come_back_byte_for_byte() {
    for (payload, shown) in [
        (Some(&b"hello"[..]), r#""value":"hello""#),
        (Some(b""), r#""value":"""#),
        (None, r#""value":null"#),
        (Some(b"null"), r#""value":"null""#),
        (Some(b"21.50"), r#""value":"21.50""#),
        (Some(br#""quoted""#), r#""value":"\"quoted\"""#),
        (Some(br#"{"b": 1.10, "a": 123456789012345678901}"#), r#""value":{"b": 1.10, "a": 123456789012345678901}"#),
        (Some(b"[1]\n"), r#""value":"[1]\n""#),
        (Some(b"{\n}"), r#""value":"{\n}""#),
        (Some(b"{} {}"), r#""value":"{} {}""#),
        (Some(b"\x1b[2J"), r#""value":"\u001b[2J""#),
        (Some(b"\xff\0"), r#""valueBase64":"/wA=""#),
    ] {
        let original =
            OutgoingMessage { is_null: payload.is_none(), ..Bytes::from_static(payload.unwrap_or_default()).into() };
        let text = line(&original, None);
        assert_eq!(text, format!(r#"{{"topic":"t","id":"1:2","time":"1970-01-01T00:00:00.000Z",{shown}}}"#));
        let back = message(&text, None).unwrap();
        assert_eq!((!back.is_null).then_some(&back.payload[..]), payload);
    }
}

#[test]
fn a_line_has_no_control_characters() {
    let text = "\x7f\u{9b}\u{200f}\u{202e}";
    let schemas = [None, Some(of(SchemaType::String, "")), Some(of(SchemaType::Json, ""))];
    for payload in [text.to_owned(), format!(r#"{{"a":"{text}"}}"#)] {
        let properties = vec![(text.to_owned(), text.to_owned())];
        let original = OutgoingMessage { key: Some(text.to_owned()), properties, ..Bytes::from(payload).into() };
        for schema in &schemas {
            let line = line(&original, schema.as_ref());
            assert!(line.is_ascii() && line.contains(r#""key":"\u007f\u009b\u200f\u202e""#), "{line}");
            assert_eq!(message(&line, None).unwrap(), original, "{line}");
        }
    }
}

/// Publishes the text of a number, and checks the stored bytes and what is printed of them.
fn check_number(kind: SchemaType, definition: &str, text: &str, stored: &[u8]) {
    let schema = of(kind, definition);
    let published = message(&format!(r#"{{"value":{text}}}"#), Some(&schema)).unwrap();
    assert_eq!(published.payload, stored, "{text} as {kind:?} {definition}");
    let line = line(&published, Some(&schema));
    assert!(line.ends_with(&format!(r#""value":{text}}}"#)), "{text}: {line}");
    assert_eq!(message(&line, None).unwrap().payload, stored, "{line}");
}

#[test]
fn drawn_numbers_survive_publishing_and_printing() {
    let doubles = prop_oneof![-180.0..180.0_f64, any::<u64>().prop_map(f64::from_bits), Just(38.448_624_110_701_644)];
    let floats =
        prop_oneof![any::<u32>().prop_map(f32::from_bits), prop::sample::select(&[7.038_531e-26, f32::MAX, -0.0])];
    let config = ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() };
    proptest!(config, |(double in doubles, float in floats, long in any::<i64>())| {
        prop_assume!(f64::is_finite(double) && f32::is_finite(float));
        let text = serde_json::to_string(&double).unwrap();
        check_number(SchemaType::Double, "", &text, &double.to_be_bytes());
        check_number(SchemaType::Avro, r#""double""#, &text, &double.to_le_bytes());
        // The digits are those of the float, and their layout is that of a double.
        let text = serde_json::to_string(&float.to_string().parse::<f64>().unwrap()).unwrap();
        check_number(SchemaType::Float, "", &text, &float.to_be_bytes());
        check_number(SchemaType::Avro, r#""float""#, &text, &float.to_le_bytes());
        let mut zigzag = Vec::new();
        prost::encoding::encode_varint((long << 1 ^ long >> 63).cast_unsigned(), &mut zigzag);
        check_number(SchemaType::Int64, "", &long.to_string(), &long.to_be_bytes());
        check_number(SchemaType::Avro, r#""long""#, &long.to_string(), &zigzag);
        let document = format!(r#"{{"a":{long}{}.10,"b":{double:e}}}"#, long.unsigned_abs());
        check_number(SchemaType::Json, "", &document, document.as_bytes());
    });
    for (text, number) in [("NaN", f64::NAN), ("Infinity", f64::INFINITY), ("-Infinity", f64::NEG_INFINITY)] {
        check_number(SchemaType::Double, "", &format!("{text:?}"), &number.to_be_bytes());
        check_number(SchemaType::Avro, r#""double""#, &format!("{text:?}"), &number.to_le_bytes());
    }
}

#[test]
fn drawn_numbers_survive_protobuf() {
    let schema = protobuf();
    let config = ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() };
    proptest!(config, |(count in 1..=i64::MAX, weight in prop_oneof![-180.0..180.0_f64, prop::num::f64::NORMAL])| {
        let mut stored = Vec::new();
        prost::encoding::int64::encode(2, &count, &mut stored);
        prost::encoding::double::encode(6, &weight, &mut stored);
        let typed = format!(r#"{{"value":{{"count":{count},"weight":{weight:e}}}}}"#);
        let published = message(&typed, Some(&schema)).unwrap();
        prop_assert_eq!(&published.payload, &stored, "{}", typed);
        let printed: serde_json::Value = line(&published, Some(&schema)).parse().unwrap();
        prop_assert_eq!(&printed["value"], &serde_json::json!({ "count": count.to_string(), "weight": weight }));
    });
}

#[test]
fn indented_json_of_a_json_schema_becomes_one_line() {
    let payload = Bytes::from("{\r\n \"a\": \" x \",\n \"b\": 1\n}\n");
    let line = line(&payload.into(), Some(&of(SchemaType::Json, "")));
    assert!(line.contains(r#""value":{"a": " x ","b": 1},"valueBase64":"#), "{line}");
}

#[test]
fn keys_headers_and_times_are_read() {
    let line = r#"{"key":7,"headers":{"b":"1","a":2,"b":true},"eventTime":"1970-01-01T00:00:05Z","value":1.50}"#;
    let expected = OutgoingMessage {
        payload: "1.50".into(),
        key: Some("7".to_owned()),
        properties: [("b", "1"), ("a", "2"), ("b", "true")].map(|(name, value)| (name.into(), value.into())).into(),
        event_time_ms: Some(5000),
        ..OutgoingMessage::default()
    };
    assert_eq!(message(line, None), Ok(expected));
    let bare = message(r#"{"key":null,"headers":null,"value":"v"}"#, None);
    assert_eq!(bare, Ok(Bytes::from("v").into()));
}

#[test]
fn wrong_lines_are_refused() {
    for (line, expected) in [
        ("[]", "one JSON object"),
        ("{", "EOF"),
        (r#"{"vaule":1}"#, "unknown field `vaule`"),
        (r#"{"key":"k"}"#, "`value` is missing"),
        (r#"{"key":{},"value":1}"#, "a string or a number"),
        (r#"{"key":"k","keyBase64":"aw==","value":1}"#, "both given"),
        (r#"{"valueBase64":"?"}"#, "not Base64"),
        (r#"{"eventTime":"today","value":1}"#, "`eventTime`"),
        (r#"{"decodedBy":"registry","value":{"a":1}}"#, "`hulse tail --raw`"),
        (r#"{"deliverAt":"soon","value":1}"#, "`deliverAt`"),
        (r#"{"encrypted":true,"valueBase64":""}"#, "encrypted"),
    ] {
        let error = message(line, None).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn values_must_match_the_schema() {
    let record = r#"{"type":"record","name":"R","fields":[{"name":"a","type":["null","int"]}]}"#;
    for (kind, line, expected) in [
        (SchemaType::Avro, r#"{"value":{"a":1}}"#, Ok(&b"\x02\x02"[..])),
        (SchemaType::Avro, r#"{"decodedBy":"registry","value":{"a":1}}"#, Err("--raw")),
        (SchemaType::Avro, r#"{"raw":true,"valueBase64":"/w=="}"#, Ok(&b"\xff"[..])),
        (SchemaType::Avro, r#"{"value":{"A":1}}"#, Err("no field `A`")),
        (SchemaType::Avro, r#"{"value":{"a":"x"}}"#, Err("does not match")),
        (SchemaType::Avro, r#"{"valueBase64":"/w=="}"#, Err("does not match")),
        (SchemaType::Json, r#"{"value":"{"}"#, Err("does not match")),
        (SchemaType::String, r#"{"valueBase64":"/w=="}"#, Err("does not match")),
        (SchemaType::ProtobufNative, r#"{"valueBase64":"/w=="}"#, Ok(&b"\xff"[..])),
        (SchemaType::ProtobufNative, r#"{"value":{}}"#, Err("`valueBase64`")),
    ] {
        match (message(line, Some(&of(kind, record))), expected) {
            (Ok(message), Ok(expected)) => assert_eq!(message.payload, expected, "{line}"),
            (Err(error), Err(expected)) => assert!(error.contains(expected), "{line}: {error}"),
            (got, expected) => panic!("{line}: {got:?} instead of {expected:?}"),
        }
    }
}

#[test]
fn the_stored_bytes_are_published_unless_the_value_has_changed() {
    for (line, expected) in [
        (r#"{"value":{"a":1},"valueBase64":"AgI="}"#, b"\x02\x02"),
        (r#"{"value":{"a":2},"valueBase64":"AgI="}"#, b"\x00\x04"),
    ] {
        assert_eq!(message(line, Some(&of(SchemaType::Avro, UNIONS))).unwrap().payload, expected[..], "{line}");
    }
}

#[test]
fn no_schema_publishes_the_old_bytes_for_an_edited_value() {
    let schemas = every_kind_of_schema();
    proptest!(|(payload in any_payload(), edit in r#"5|"five"|\{"a":5\}|\{"count":"5"\}|\{"key":"k","value":5\}"#)| {
        let original = OutgoingMessage { key: Some("k".into()), ..Bytes::from(payload).into() };
        let edit: serde_json::Value = edit.parse().unwrap();
        for (schema, protobuf) in schemas.iter().flat_map(|one| [(one, ProtobufUse::Json), (one, ProtobufUse::Bytes)]) {
            let mut fields: serde_json::Value = line(&original, schema.as_ref()).parse().unwrap();
            prop_assume!(std::mem::replace(&mut fields["value"], edit.clone()) != edit);
            let record = Record::parse(fields.to_string().as_bytes()).unwrap();
            let copy = Schemas::new(None, protobuf).unwrap().publication(record);
            prop_assert!(copy.is_err() || copy.unwrap().message.payload != original.payload, "{}", fields);
        }
    });
}

#[test]
fn an_edited_pair_is_refused_and_a_reformatted_one_is_not() {
    let layout = [("key.schema.type", "STRING"), ("kv.encoding.type", "SEPARATED"), ("value.schema.type", "DOUBLE")];
    let properties = layout.map(|(key, value)| KeyValue { key: key.into(), value: value.into() }).into();
    let pair = Schema { properties, ..of(SchemaType::KeyValue, "\0\0\0\0\0\0\0\0") };
    let with =
        |value: &str| message(&format!(r#"{{"key":"k","value":{value},"valueBase64":"P/AAAAAAAAA="}}"#), Some(&pair));
    assert_eq!(with(r#"{"value":1,"key":"k"}"#).unwrap().payload, 1_f64.to_be_bytes()[..]);
    for edited in [r#"{"key":"k","value":2}"#, r#"{"key":"other","value":1.0}"#] {
        assert!(with(edited).unwrap_err().contains("only its bytes"), "{edited}");
    }
}

#[test]
fn only_the_output_of_tail_is_taken_for_it() {
    assert!(Record::is_from_tail(br#"{"topic":"persistent://a/b/c","id":"1:2","time":"x","value":null}"#));
    assert!(!Record::is_from_tail(br#"{"topic":"sports","id":"7","time":"noon","value":1}"#));
    assert!(!Record::is_from_tail(br#"{"key":"k","value":1}"#));
    // A damaged line must be refused, not published as text.
    assert!(Record::is_from_tail(br#"{"topic":"persistent://a/b/c","id":"1:2","time":"x","value":NaN}"#));
}
