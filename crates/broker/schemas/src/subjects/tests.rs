use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use metadata::{Expected, MemoryStore};
use prost::Message as _;
use protox::prost_reflect::DescriptorPool;

use super::changes::{Changes, PAGED, WHOLE};
use super::definition::{Root, link_key};
use super::indexes::{Freshness, check_size};
use super::*;
use crate::avro::unify;

fn schema(format: Format, text: &str) -> Resolved {
    Resolved {
        definition: Definition { format, text: text.replace('\'', "\""), references: Vec::new() },
        imports: Vec::new(),
    }
}

fn record(fields: &str) -> String {
    format!("{{'type':'record','name':'R','fields':[{fields}]}}").replace('\'', "\"")
}

/// Each case has an old and a new schema, and says in which directions they are compatible.
fn check_evolution(format: Format, complete: impl Fn(&str) -> String, cases: &[(&str, &str, &str)]) {
    for case @ (old, new, expected) in cases {
        let [old, new] = [old, new].map(|text| schema(format, &complete(text)));
        assert_ne!(old.guid().unwrap(), new.guid().unwrap());
        let holds = |level| new.follows(&old, level, &mut Work::for_check()).is_ok();
        let verdict = match (holds(SchemaCompatibility::Backward), holds(SchemaCompatibility::Forward)) {
            (true, true) => "full",
            (true, false) => "backward",
            (false, true) => "forward",
            (false, false) => "none",
        };
        assert_eq!(verdict, *expected, "{case:?}");
    }
}

#[test]
fn avro_follows_the_specification() {
    let (one, two) = ("{'type':'enum','name':'E','symbols':['A']}", "{'type':'enum','name':'E','symbols':['A','B']}");
    let cases: [(&str, &str, &str); _] = [
        ("'int'", "'long'", "backward"),
        (one, two, "backward"),
        (&format!("['null',{one}]"), &format!("['null',{two}]"), "backward"),
        ("{'type':'enum','name':'E','symbols':['A'],'default':'A'}", two, "full"),
        (&record(""), "{'type':'record','name':'S','fields':[]}", "none"),
        (&record(""), "{'type':'record','name':'S','aliases':['R'],'fields':[]}", "backward"),
        (&record(""), &record("{'name':'a','type':'int'}"), "forward"),
    ];
    check_evolution(Format::Avro, str::to_owned, &cases);
}

#[test]
fn a_json_schema_reads_what_it_includes() {
    let cases = [
        ("'type':'integer'", "'type':'number'", "backward"),
        ("'type':['null','string']", "'oneOf':[{'type':'string'},{'type':'null'}]", "full"),
        ("'type':'string','maxLength':5", "'type':'string','maxLength':4", "forward"),
        ("'multipleOf':4", "'multipleOf':2", "backward"),
        ("'pattern':'a'", "'pattern':'b'", "none"),
        ("'const':1", "'enum':[1,'a']", "backward"),
        ("'properties':{}", "'properties':{'a':{'type':'string'}}", "forward"),
        ("'additionalProperties':false", "'additionalProperties':false,'properties':{'a':{}}", "backward"),
        ("'patternProperties':{'^a':{'const':1}}", "'properties':{'ab':{'type':'number'}}", "backward"),
        ("'properties':{'a':{}}", "'properties':{'a':{}},'required':['a']", "forward"),
        ("'properties':{'a':{}}", "'properties':{'a':{'default':1}},'required':['a']", "full"),
        ("'items':[{}],'additionalItems':false", "'prefixItems':[{},{}],'items':false", "backward"),
        ("'not':{'type':'number'}", "'not':{'type':'integer'}", "backward"),
        ("'allOf':[{'minimum':1},{'maximum':2}]", "'allOf':[{'maximum':2}]", "backward"),
        ("'dependencies':{'a':['b','c']}", "'dependencies':{'a':['b']}", "backward"),
        ("'items':{'$ref':'#'},'maxItems':1", "'items':{'$ref':'#'},'maxItems':2", "backward"),
        ("'$ref':'#/$defs/a','$defs':{'a':{'type':'null'}}", "'$ref':'#/$defs/a','$defs':{'a':{}}", "backward"),
    ];
    check_evolution(Format::Json, |members| format!("{{{members}}}"), &cases);
}

#[test]
fn protobuf_keeps_its_encodings() {
    let cases = [
        ("int32 a = 1;", "uint64 b = 1; string c = 2;", "full"),
        ("int32 a = 1;", "sint32 a = 1;", "none"),
        ("string a = 1;", "repeated bytes a = 1;", "full"),
        ("optional int32 a = 1;", "repeated int32 a = 1;", "none"),
        ("map<string, int32> a = 1;", "map<string, int64> b = 1;", "full"),
        ("map<string, int32> a = 1;", "map<string, string> a = 1;", "none"),
        ("M a = 1;", "M a = 1; message N {}", "backward"),
        ("M a = 1; message N {}", "N a = 1; message N {}", "none"),
        ("bool a = 1; bool b = 2;", "oneof o { bool a = 1; bool b = 2; }", "forward"),
        ("oneof o { bool a = 1; }", "oneof o { bool a = 1; bool b = 2; }", "backward"),
    ];
    check_evolution(Format::Protobuf, |body| format!("syntax = 'proto3'; message M {{ {body} }}"), &cases);
}

#[test]
fn a_protobuf_file_is_the_same_as_text_and_as_a_descriptor() {
    let names = include_str!("../protobuf/built_in.txt").lines().filter_map(|line| line.split('\t').next());
    let imports: String = names.map(|name| format!("import '{name}';")).collect();
    let text = format!(
        "syntax = 'proto2'; package p; {imports} option optimize_for = SPEED;
         message M {{ message A {{}} map<string, A> a_b = 2; message B {{}} optional group G = 1 {{ required E e = 1; }}
           oneof o {{ string s = 3 [default = 'é\\n', json_name = 'S']; bytes t = 4 [(confluent.field_meta) = {{ tags: 'x' }}]; }}
           reserved 7 to 9; reserved 'z'; extensions 100 to max; }}
         enum E {{ Y = 1; X = 0 [deprecated = true]; }} extend M {{ optional int32 x_y = 100; }}
         service S {{ rpc Call(stream M) returns (M) {{ option deprecated = true; }} }}"
    );
    let original = schema(Format::Protobuf, &text);
    let file = original.protobuf().unwrap();
    assert_eq!(schema(Format::Protobuf, &file.text()).protobuf().unwrap().serialized(), file.serialized());
    assert_eq!(schema(Format::Protobuf, &file.serialized()).guid(), original.guid());
}

#[test]
fn invalid_and_oversized_schemas_are_refused() {
    for (format, text, expected) in [
        (Format::Avro, "'Unknown'", "undefined name"),
        (Format::Json, "{'properties':{'a':{'type':'text'}}}", "is not a type"),
        (Format::Protobuf, "import 'a.proto'; message M { optional A a = 1; }", "not among the references"),
        (Format::Protobuf, "message M {} enum M { A = 0; }", "declared twice"),
        (Format::Protobuf, "service S { rpc C(A) returns (A); }", "`A` is not defined"),
        (Format::Protobuf, "message M { int32 a = 1; }", "must have a label"),
        (Format::Protobuf, "message M { map<float, M> a = 1; }", "key type"),
        (Format::Protobuf, "syntax = 'proto3'; message M { required M a = 1; }", "not allowed"),
        (Format::Protobuf, "message M;", "expected"),
        (Format::Protobuf, "int32 a = 1;", "expected"),
        (Format::Protobuf, "edition = '2023';", "expected"),
        (Format::Protobuf, "import 'default';", "imports itself"),
        (Format::Protobuf, &"message M { // }\n".repeat(10_000), "nested more than"),
        (Format::Protobuf, &format!("option (a){} = 1;", ".a".repeat(10_000)), "name is too long"),
        (Format::Protobuf, &format!("package {};", ["p"; 300].join(".")), "the limit is 512"),
        (Format::Protobuf, &format!("option a = {};", "1".repeat(100_000)), "the limit is 512"),
        (Format::Protobuf, &format!("option a = '{}';", "é".repeat(100_000)), "a string does not end"),
        (Format::Protobuf, &format!("//{}\n/* /* */ message", "é".repeat(100_000)), "end of file"),
    ] {
        let why = schema(format, text).guid().unwrap_err().into_text();
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn avro_values_of_two_versions_are_rewritten_into_one() {
    let (a, b) = ("{'name':'a','type':'int','default':1}", "{'name':'b','type':'string','default':'x'}");
    let map = |of| format!("{{'name':'m','type':{{'type':'map','values':{of}}}}}");
    // The newer and the older fields, a value of each, the chosen version, and the other value in that version.
    type Case<'a> = ([&'a str; 2], [&'a [u8]; 2], usize, Option<&'a [u8]>);
    let cases: [Case<'_>; _] = [
        ([&format!("{b},{a}"), a], [b"\0\0", b"\x08"], 0, Some(b"\x02x\x08")),
        ([a, &format!("{b},{a}")], [b"\x08", b"\x02y\0"], 1, Some(b"\x02x\x08")),
        ([b, a], [b"\0", b"\x02"], 0, Some(b"\x02x")),
        ([b, a], [b"\0", b"\x08"], 0, None),
        ([b, "{'name':'a','type':'int'}"], [b"\0", b"\x08"], 0, Some(b"\x02x")),
        (["{'name':'c','type':'long','aliases':['a']}", a], [b"\0", b"\x08"], 0, Some(b"\x08")),
        (
            [&map("['null','float']"), &map("'int'")],
            [b"\0", b"\x01\x06\x02k\x02\0"],
            0,
            Some(b"\x02\x02k\x02\0\0\x80\x3f\0"),
        ),
    ];
    for (fields, values, chosen, other) in cases {
        let schemas = fields.map(record);
        let found = unify(&schemas.each_ref().map(String::as_bytes), &[(0, values[0]), (1, values[1])]).unwrap();
        assert_eq!((found.0, found.1[1 - chosen].as_deref()), (chosen, other), "{fields:?}");
    }
}

fn stored(guid: u8, references: Vec<Reference>) -> StoredSchema {
    StoredSchema { guid: vec![guid], text: 7, format: Format::Json as i32, references }
}

#[test]
fn a_full_index_takes_no_version_but_can_be_emptied() {
    let mut full = Index::default();
    full.add(
        &"s".repeat(crate::limits::MAX_INDEX_BYTES),
        stored(1, Vec::new()),
        Imported::default(),
        Numbering::Sequential,
    )
    .unwrap();
    full.add("t", stored(1, Vec::new()), Imported::default(), Numbering::Sequential).unwrap();
    let (mut added, mut deleted) = (full.clone(), full.clone());
    added.add("t", stored(2, Vec::new()), Imported::default(), Numbering::Sequential).unwrap();
    deleted.delete("t", None, Removal::Soft).unwrap();
    for format in [WHOLE, PAGED] {
        assert!(check_size(&full, &added, format).is_err() && check_size(&full, &deleted, format).is_ok());
    }
}

#[tokio::test]
async fn the_stored_index_has_its_golden_bytes() {
    let golden = b"\x08\x01\x10\x01\x1a\x1c\x08\x01\x12\x18\x0a\x01g\x11\x07\0\0\0\0\0\0\0\x18\x01\x22\x08\x0a\x01n\x12\x01r\x18\x03\
        \x22\x1a\x0a\x01s\x12\x15\x0a\x06\x08\x01\x10\x01\x18\x01\x12\x0b\x09\x09\0\0\0\0\0\0\0\x10\x01\
        \x2a\x06\x12\x04FULL\x32\x05\x0a\x01s\x10\x02";
    let mut index = Index::default();
    let reference = Reference { name: "n".into(), subject: "r".into(), version: 3 };
    index.add("s", stored(b'g', vec![reference]), Imported::default(), Numbering::Sequential).unwrap();
    index.link("s", 9, 1);
    index.delete("s", None, Removal::Soft).unwrap();
    index.set_level("", Some(SchemaCompatibility::Full)).unwrap();
    index.set_mode("s", Some(Mode::Import), false).unwrap();
    let store = Arc::new(MemoryStore::new());
    let (indexes, namespace) = (Indexes::new(store.clone()), "t/n".parse().unwrap());
    let read = async || indexes.load(&namespace, Freshness::Current).await;
    assert!(indexes.write(&namespace, &read().await.unwrap(), &index, WHOLE).await.unwrap());
    assert_eq!(store.get(NODE).await.unwrap().unwrap().value, &golden[..]);
    assert_eq!(read().await.unwrap().index.encode(0), index.encode(0));

    // The same as a page, and a node that removes the level and sets `normalize`.
    let head = b"\x08\x02\x10\x01\x2a\0\x3a\x02\x10\x01\x41\x07\0\0\0\0\0\0\0\x48\x09";
    assert_eq!(Changes::decode(&head[..]).unwrap().encode_to_vec(), head);
    store.put(NODE, head[..].into(), Expected::Any).await.unwrap();
    assert!(read().await.is_err(), "the page is missing");
    let page = [&[0; 8], &golden[2..]].concat();
    store.put(&format!("{PAGES}/0000000000000007"), page.into(), Expected::Any).await.unwrap();
    index.set_level("", None).and(index.set_normalizing("", Some(true))).unwrap();
    assert_eq!(read().await.unwrap().index.encode(0), index.encode(0));
}

const NODE: &str = "/schema-subjects/t%2Fn";
const PAGES: &str = "/hulse/subject-pages-1/t%2Fn";

#[tokio::test]
async fn racing_brokers_move_an_index_into_pages_once_all_can_read_them() {
    let (store, namespace, mut model) = (Arc::new(MemoryStore::new()), &"t/n".parse().unwrap(), Index::default());
    let brokers = [Indexes::new(store.clone()), Indexes::new(store.clone())];
    for step in 0..400_usize {
        let registration = if step < 100 { "{}" } else { r#"{"formats":["pages-1"]}"# };
        store.put("/hulse/brokers/b", registration.into(), Expected::Any).await.unwrap();
        let name = format!("{:0300}", step * 7919 % 149);
        let change = |index: &mut Index, guid: u8| {
            index.add(&name, stored(guid, Vec::new()), Imported::default(), Numbering::Sequential).unwrap();
            index.set_normalizing(&name, Some(step.is_multiple_of(2))).unwrap();
            for removal in [Removal::Soft, Removal::Permanent].into_iter().take((step % 7).saturating_sub(4)) {
                index.delete(&name, None, removal).unwrap();
            }
        };
        change(&mut model, step as u8);
        let mut racers = Vec::new();
        for broker in [&brokers[step % 2], &brokers[1 - step % 2]] {
            racers.push((broker, broker.load(namespace, Freshness::Current).await.unwrap()));
        }
        // The loser leaves its pages behind, as a crash does.
        for (place, (broker, before)) in racers.into_iter().enumerate() {
            let mut index = Index::clone(&before.index);
            change(&mut index, (step + place) as u8);
            let format = broker.format_for(&before, &index).await.unwrap();
            assert_eq!(format, if step < 100 { WHOLE } else { PAGED });
            assert_eq!(broker.write(namespace, &before, &index, format).await.unwrap(), place == 0);
        }
        assert!(step < 100 || store.get(NODE).await.unwrap().unwrap().value.len() <= 2048);
        assert!(store.children(PAGES).await.unwrap().len() < 50);
        for reader in [&brokers[0], &Indexes::new(store.clone())].into_iter().filter(|_| step.is_multiple_of(21)) {
            let index = reader.load(namespace, Freshness::Current).await.unwrap().index;
            assert_eq!((index.encode(0), index.bytes), (model.encode(0), model.bytes));
            let all = Vec::from_iter(model.all_versions(String::new(), Visible::All));
            for id in 0..=model.last_id {
                assert!(index.uses(id).eq(all.iter().copied().filter(|(_, version)| version.id == id)));
                assert_eq!(index.guid(id).and_then(|guid| index.id_of(guid)), index.uses(id).next().map(|_| id));
            }
        }
    }
    brokers[0].delete(&metadata::Guard::unconditional(store.clone()), namespace).await.unwrap();
    assert!(!store.exists(PAGES).await.unwrap());
    assert_eq!(brokers[1].load(namespace, Freshness::Current).await.unwrap().index.bytes, 0);
}

#[test]
fn protobuf_needs_no_import_for_built_in_types_and_takes_any_option() {
    let fields = [
        "int32 a = 1;",
        "int32 a = 1 [(confluent.field_meta) = { params: [{ key: 'connect.type', value: 'int16' }] }];",
        ".confluent.type.Decimal a = 1 [(confluent.field_meta).params = { value: '2', key: 'scale' }];",
        "google.protobuf.Timestamp a = 1;",
        "int32 a = 1 [(confluent.field_meta).tags = ['x', 'y']];",
        "int32 a = 1 [(confluent.field_meta).tags = ['x']];",
        "E a = 1; enum E { X = 1; } enum F { Y = 1; Z = 0; }",
        "int32 a = 1 [(unknown.rule).min = 1];",
        "int32 a = 1 [(unknown.rule).min = 2];",
        "int32 a = 1 [unknown = true, (confluent.field_meta).unknown = 1];",
    ];
    let file = |field: &str| schema(Format::Protobuf, &format!("syntax = 'proto3'; message M {{ {field} }}"));
    let guids = fields.map(|field| {
        assert!(definition::convert(&file(field).for_topic(&Root::At(vec![0])).unwrap().unwrap()).is_some());
        assert_eq!(Ok(file(field).in_style(Style::Canonical).unwrap().1), file(field).guid());
        file(field).guid().unwrap()
    });
    assert_eq!(std::collections::BTreeSet::from(guids).len(), fields.len());
    assert!(file(fields[1]).protobuf().unwrap().text().contains("int16") && file("Unknown a = 1;").guid().is_err());
}

/// Each case has a file that `protoc` refuses, and the JSON of a message with the number 1 in its field 1.
#[test]
fn protobuf_needs_only_confluents_grammar_and_defined_types() {
    let proto3 = [
        ("import 'x.proto'; import public 'i'; message M { int32 a = 1 [(x.y) = 1]; }", "{'a':1}"),
        ("import 'i'; import 'i'; package p; package q-r.1; message M { int32 a-b.c = 1; }", "{'a_b_c':1}"),
        ("message M { reserved 1, 'a'; int32 a = 1 [default = 5]; oneof o {} int32 z = 0; }", "{'a':1}"),
        ("message M { reserved 1 to 5; reserved 'a'; int32 a = 1; optional bool z = 19000; }", "{'a':1}"),
        ("message M { int32 a = 1; oneof a { string b = 1; } }", "{'a':1}"),
        ("message M { int32 a_b = 1; int32 ab = 2; int32 a_b = 3; }", "{'a_b':1,'ab_2':0,'a_b_3':0}"),
        ("message M { int32 a = 1 [(r) = '\\d\n', packed = 3]; }", "{'a':1}"),
        ("message M { F a = 1; } enum E { Z = 0; X = 1; } enum F { Z = 0; X = 1; } enum G {}", "{'a':'X_2'}"),
        ("message M { E a = 1; enum E { reserved 1; Z = 0; Y = 0; X = 1; } }", "{'a':'X'}"),
        ("import 'i'; message M { I a = 1; } enum I { NONE = 0; OWN = 1; }", "{'a':'OWN'}"),
        ("package p; message M { message p {} p.E a = 1; } enum E { Z = 0; X = 1; }", "{'a':'X'}"),
    ];
    let proto2 = [
        ("message M { required int32 a = 1 [default = 'x']; extensions 1 to 9; }", "{'a':1}"),
        ("message M { required I a = 1 [default = X]; } extend M { optional M b = 7; }", "{'a':'ONE'}"),
    ];
    let file = |text: &str| Resolved {
        imports: vec![("i".into(), "enum I { NONE = 0; ONE = 1; }".into())],
        ..schema(Format::Protobuf, text)
    };
    let proto3 = proto3.map(|(text, json)| (format!("syntax = 'proto3'; {text}"), json));
    for (text, json) in proto3.iter().map(|(text, json)| (&**text, *json)).chain(proto2) {
        let (given, read) = (file(text), |one: &Resolved| one.protobuf().expect(text).to_json(&[0], b"\x08\x01"));
        assert_eq!(read(&given), Some(json.replace('\'', "\"")), "{text}");
        assert_eq!(Ok(given.in_style(Style::Canonical).expect(text).1), given.guid(), "{text}");
        assert_eq!(read(&given.in_style(Style::Normalized).expect(text).0), read(&given), "{text}");
        // Clients link the topic's schema without repairs.
        let native = definition::native(&given.for_topic(&Root::At(vec![0])).unwrap().unwrap()).unwrap();
        DescriptorPool::decode(&BASE64_STANDARD.decode(native.file_descriptor_set).unwrap()[..]).expect(text);
        for at in (0..text.len()).step_by(3) {
            drop(file(&[&text[..at], &text[at + 1..]].concat()).guid());
        }
    }
    let with_map = file("message M { map<int32, M> a-b = 1; message N {} }").protobuf().unwrap();
    assert_eq!(with_map.message_at(&[0, 0]).unwrap().name(), "N");
    let with_default = file("enum E { X = 1; } enum F { Y = 1; X = 2; } message M { optional F a = 1 [default = X]; }");
    assert!(with_default.protobuf().unwrap().text().contains("default = X_2"));
    // This descriptor imports `x`, and has the message `M`.
    assert!(file(&BASE64_STANDARD.encode(b"\x1a\x01x\x22\x03\x0a\x01M")).as_text().unwrap().contains("message M"));
}

/// Each case has a schema, its canonical text and its normalized text.
#[test]
fn schemas_are_written_as_confluent_writes_them() {
    let cases = [
        (
            Format::Json,
            [
                "{ 'type': 'number', 'maximum': 1.10 }",
                "{'type':'number','maximum':1.10}",
                "{'maximum':1.10,'type':'number'}",
            ],
        ),
        (
            Format::Avro,
            [
                "{'z':1, 'aliases':['Y','X'], 'b':2, 'fields':[{'type':[{'type':'int'},'n.R'],'name':'a'}], 'name':'n.R', 'type':'record'}",
                "{'type':'record','name':'R','namespace':'n','fields':[{'name':'a','type':['int','R']}],'z':1,'b':2,'aliases':['Y','X']}",
                "{'type':'record','name':'R','namespace':'n','fields':[{'name':'a','type':['int','R']}],'b':2,'z':1,'aliases':['X','Y']}",
            ],
        ),
        (
            Format::Protobuf,
            [
                "syntax='proto3'; package p; enum E {Z=0;} /* c */ message M { oneof o {E e=3;} map<string,M> b=0x2;
             bool a=1 [(confluent.field_meta).tags='t', (confluent.field_meta).doc='d']; reserved 9, 5 to 6; }",
                "syntax = 'proto3';\npackage p;\n\nmessage M {\n  reserved 9, 5 to 6;\n\n  map<string, M> b = 2;\n  \
             bool a = 1 [\n    (confluent.field_meta).tags = 't',\n    (confluent.field_meta).doc = 'd'\n  ];\n\n  \
             oneof o {\n    E e = 3;\n  }\n}\nenum E {\n  Z = 0;\n}\n",
                "syntax = 'proto3';\npackage p;\n\nmessage M {\n  reserved 5 to 6;\n  reserved 9;\n\n  \
             bool a = 1 [(confluent.field_meta) = {\n    doc: 'd',\n    tags: 't'\n  }];\n  map<string, .p.M> b = 2;\n\n  \
             oneof o {\n    .p.E e = 3;\n  }\n}\nenum E {\n  Z = 0;\n}\n",
            ],
        ),
    ];
    for (format, [given, canonical, normalized]) in cases {
        for (style, expected) in [(Style::Canonical, canonical), (Style::Normalized, normalized)] {
            let written = |text: &str| schema(format, text).in_style(style).map(|(one, _)| one.definition.text);
            assert_eq!(written(given).unwrap(), expected.replace('\'', "\""));
            assert_eq!(written(expected), written(given));
            // Whatever a missing character leaves is refused, or has a text that is written the same way again.
            for text in (0..given.len()).step_by(5).map(|at| [&given[..at], &given[at + 1..]].concat()) {
                assert!(written(&text).is_none_or(|once| written(&once) == Some(once.clone())), "{text}");
            }
        }
    }
}

#[test]
fn no_text_moves_a_nested_protobuf_type() {
    let given = schema(Format::Protobuf, "syntax = 'proto3'; message M { message N {} map<string, N> a_b = 1; }");
    assert!(given.in_style(Style::Canonical).is_none());
    let (served, guid) =
        schema(Format::Protobuf, &given.protobuf().unwrap().serialized()).in_style(Style::Canonical).unwrap();
    assert!(served.definition.text.contains("repeated .M.ABEntry a_b = 1;\n\n  message N {}\n  message ABEntry {\n"));
    assert_eq!(Ok(guid), given.guid());
}

/// The index stores both hashes, so a change would make registered schemas look new.
#[test]
fn guids_and_link_keys_are_stable() {
    let schemas = [
        schema(Format::Avro, &record("{'name':'a','type':{'type':'int'}}")),
        schema(Format::Json, "{'type':'object','properties':{'a':{'type':'integer'}}}"),
        schema(Format::Protobuf, "syntax = 'proto3'; message M { int32 a = 1; }"),
    ];
    let hashes = schemas.map(|schema| {
        let key = link_key(&schema.for_topic(&Root::At(vec![0])).unwrap().unwrap());
        format!("{:032x} {key:016x}", u128::from_be_bytes(schema.guid().unwrap()))
    });
    assert_eq!(
        hashes,
        [
            "c8e4704c08e73de6dc1d30a1851037f9 9875bda44ad6cdcd",
            "a4bb4a80f4fc4ddd0b090a4fd16044ba c13c437f98fea69c",
            "bedba78783ec8f836aa09ea9df11819e 6c79f09bed3ee874"
        ]
    );
}

/// The id that is derived for the GUID 1.
const DERIVED: i32 = 1_950_700_741;

fn add_derived(index: &mut Index, subject: &str, schema: StoredSchema) -> i32 {
    index.add(subject, schema, Imported::default(), Numbering::Derived).unwrap().id
}

#[test]
fn clusters_derive_one_id_for_one_schema_in_any_order() {
    let (mut east, mut west) = (Index::default(), Index::default());
    let ids = [1, 2].map(|guid| add_derived(&mut east, "s", stored(guid, Vec::new())));
    assert_eq!([2, 1].map(|guid| add_derived(&mut west, "s", stored(guid, Vec::new()))), [ids[1], ids[0]]);
    // Clusters of all releases must derive the same.
    assert_eq!((ids[0], east.last_id), (DERIVED, 0));

    // Version 1 of `s` is another schema in each.
    let referring = || stored(3, vec![Reference { name: "n".into(), subject: "s".into(), version: 1 }]);
    assert_ne!(add_derived(&mut east, "t", referring()), add_derived(&mut west, "t", referring()));
}

#[test]
fn an_earlier_id_is_kept_until_its_versions_are_deleted() {
    let mut index = Index::default();
    index.add("s", stored(1, Vec::new()), Imported::default(), Numbering::Sequential).unwrap();
    assert_eq!(add_derived(&mut index, "t", stored(1, Vec::new())), 1);
    for subject in ["s", "t"] {
        index.delete(subject, None, Removal::Soft).unwrap();
    }
    assert_eq!(add_derived(&mut index, "s", stored(1, Vec::new())), DERIVED);
}

#[test]
fn an_id_that_is_taken_is_passed_over() {
    let mut index = Index::default();
    let taken = |id| Version { number: 1, id, is_deleted: false };
    index.add_replica("a", stored(8, Vec::new()), taken(DERIVED), &[], None).unwrap();
    index.add_replica("a", stored(9, Vec::new()), taken(5), &[], None).unwrap();
    assert_eq!(index.version("a", 2, Visible::Live).unwrap().id, 5);
    assert_eq!(add_derived(&mut index, "s", stored(1, Vec::new())), DERIVED + 1);
    assert_eq!(index.add("s", stored(2, Vec::new()), Imported::default(), Numbering::Sequential).unwrap().id, 6);
}

#[test]
fn a_topic_offers_its_subjects_after_their_references() {
    let mut index = Index::default();
    let to_part = vec![Reference { name: "n".into(), subject: "u-value/part".into(), version: 1 }];
    let all = [("u-value/part", Vec::new()), ("t-value", to_part), ("t-key", Vec::new()), ("u-value", Vec::new())];
    for (guid, (subject, references)) in (1..).zip(all.into_iter().chain([("shop.Order", Vec::new())])) {
        add_derived(&mut index, subject, stored(guid, references));
    }
    let subjects = |offers: Vec<Offer>| Vec::from_iter(offers.into_iter().map(|offer| offer.subject));
    let topic = pulsar_proto::TopicName::parse("t-partition-1").unwrap();
    assert_eq!(subjects(index.offers_of(&topic)), ["u-value/part", "t-value", "t-key"]);
    assert_eq!(subjects(index.common_offers()), ["shop.Order"]);
}
