//! The table of all fuzz targets, with valid inputs from which the fuzzer starts.
//!
//! A target is a function `pub fn NAME(input: &[u8])` in the `src/fuzz.rs` of the crate whose parser it tests, and it
//! panics on a finding. This crate contains no checks of its own. `cargo xtask fuzz` runs the targets under libFuzzer
//! (`main.rs`), and the test in `mutations.rs` runs them briefly without it.
//!
//! To add a target, write the function and add a row to [`targets`]. The first sentence of its doc comment appears in
//! `cargo xtask fuzz --list`.

#[cfg(test)]
mod mutations;
#[cfg(test)]
mod tests;

use pulsar_proto::PayloadBlock;
use pulsar_proto::fuzz::{DECOMPRESS, compressed, valid_frame};
use pulsar_proto::proto::MessageMetadata;
use transactions::coordinator::{Record, Step};
use transactions::formats::{snapshots, transaction_log};
use transactions::{Position, TxnId};

/// A fuzz target.
pub struct Target {
    /// The name of the function, which is unique in the workspace.
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// Valid inputs. There is at least one.
    pub seeds: Vec<Vec<u8>>,
}

/// Builds a [`Target`] from its crate, its function and its seeds, each of which is text or bytes.
macro_rules! target {
    ($krate:ident :: $name:ident, $($seed:expr),+ $(,)?) => {
        Target { name: stringify!($name), run: $krate::fuzz::$name, seeds: vec![$(Vec::<u8>::from($seed)),+] }
    };
}

/// An Avro schema that uses every kind of type.
const AVRO: &str = r#"{"type":"record","name":"R","namespace":"n","doc":"d","aliases":["Q"],"fields":[
    {"name":"a","type":["null","int","R"],"default":null,"aliases":["z"]},
    {"name":"b","type":{"type":"array","items":{"type":"map","values":"string"}}},
    {"name":"c","type":{"type":"enum","name":"E","symbols":["X","Y"],"default":"X"}},
    {"name":"d","type":{"type":"fixed","name":"F","size":2}}]}"#;

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Returns all targets.
#[rustfmt::skip]
pub fn targets() -> Vec<Target> {
    let certificate = tls::fuzz::sample_certificate;
    let native = br#"{"fileDescriptorSet":"","rootMessageTypeName":"a.B"}"#;
    let key_value = b"\0\0\0\x05\"int\"\0\0\0\x06\"long\"";
    vec![
        target!(admin::multipart_form,
            "multipart/form-data; boundary=x\n--x\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n--x--\r\n"),
        target!(authentication::certificate_common_name, certificate()),
        target!(authentication::credentials,
            certificate(), "user:password",
            "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhIn0.XFqqB3hufk-MUHeH7Ql-AyAekAizDKKZR08bn36eIxw"),
        target!(bookie::bookie_damaged_log, b"", b"\0\0\x10\x60\x01\0", b"\x02\x02\x20\0\0\0", b"\x03\0\x10\0\x01\x01",
            b"\x02\x15\x2b\x1c\x14\x0e\0\xe4\xe4\xe4\x2d\x5a\x2b\xdd"),
        target!(bookie::bookie_index,
            b"\x01\0\0\0\0\0\0\0\0\x01\x01\0\0\0\0\0\0\0\x01\x05\0\0\0\0\0\0\0", padded(b"\x01\0\0\0\x01", 95)),
        target!(bookie::bookie_members,
            padded(b"HULSESET\x01", 50), [padded(b"HULSESET\x01", 48), padded(b"\x01", 19), b"\x01\0/".into()].concat()),
        target!(bookie::bookie_records,
            padded(b"HULSELOG\x03", 96), padded(b"HULSEIDX\x03\0\0\0\0\0\0\0\x01", 64), padded(b"HULSESRT\x03", 96),
            padded(b"HCMT\0\0\0\0\x01", 40), padded(b"\x01", 31)),
        target!(bookie::bookie_segment, bookie::fuzz::sample_segment()),
        target!(bookkeeper_proto::bookkeeper_formats,
            "BookieMetadataFormatVersion\t1\n2\n3\n0\n0\ta:3181\tb:3181\tc:3181\n",
            "quorumSize: 1\nensembleSize: 1\nlength: 0\nstate: OPEN\nsegment {\n  ensembleMember: \"a:1\"\n  firstEntryId: 0\n}\n",
            "5\nbookieHost: \"a:3181\"\njournalDir: \"/j\"\nledgerDirs: \"1\\t/l\"\ninstanceId: \"i\"\n",
            "2\norg.apache.bookkeeper.meta.HierarchicalLedgerManagerFactory:1", "00/0000/L0001", [0; 60],
            padded(b"\xb2\xbe\x17\x18", 28)),
        target!(bookkeeper_proto::bookkeeper_wire,
            [&b"\x0a\x06\x08\x03\x10\x02\x18\x04\xaa\x06\x44\x08\x01\x10\x01\x1a\x14"[..], &[7; 20], b"\x22\x28", &[0; 40]].concat(),
            b"\x0a\x06\x08\x03\x10\x02\x18\x04\x10\0\xaa\x06\x06\x08\0\x10\x01\x18\0", padded(b"\x02\x02", 20)),
        target!(client::client_settings,
            "\0pulsar+ssl://a:6651,[::1]:6651", "\x01brokerServiceUrl=pulsar://a:6650\n", "\x02token:a.b.c"),
        target!(client::typed_values, "\x04\"long\"\n\x02", "\x0f\0\0\0\0\0\0\0\0\n\0\0\0\x01k\0\0\0\x01v", "\x02\n{}"),
        target!(json_record::json_records,
            r#"{"key":"k","headers":{"a":"1"},"eventTime":"2030-06-28T16:53:08Z","mqttFlags":1,"value":{"a":1}}"#,
            r#"{"schema":{"type":"Int8","hash":"","definition":{"dataBase64":""}},"valueBase64":"AQ=="}"#),
        target!(compaction::topic_compaction, [vec![entry().len() as u8], entry()].concat().repeat(2)),
        target!(delayed_delivery::delayed_buckets,
            b"HDs\x01\xd0\x0f\x07\x04\0\0\0\0", b"HDb\x01\x02\x02\xe8\x07\xe8\x07\x07\x04\x02\x02\xac\x02\x01"),
        Target { seeds: amqp_listener::fuzz::seeds(), ..target!(amqp_listener::amqp_frames, b"") },
        Target { seeds: kafka_groups::fuzz::seeds(), ..target!(kafka_groups::kafka_group_records, b"") },
        target!(function_runtime::archive, function_runtime::fuzz::sample_archive(&[("a/b.py", b"pass")]),
            function_runtime::fuzz::sample_archive(&[("deps/a-1-2-py3-none-any.whl", b""), ("a-1.data/purelib/b.py", b"")])),
        target!(function_runtime::control_messages, function_runtime::fuzz::CONTROL_MESSAGES.join("\n")),
        target!(kafka_records::kafka_records, entry(), kafka_records::fuzz::seed(0), kafka_records::fuzz::seed(1),
            kafka_records::fuzz::seed(2), kafka_records::fuzz::seed(3), kafka_records::fuzz::seed(4)),
        target!(kafka_transactions::kafka_transaction_records, b"H\x01\0\0\x01\0\0\0\x03\0\0\0\0\0\0\x10\0",
            [&b"H\x02id\x01"[..], &[0; 36], &[1], &[0; 27], b"\x01\0\0\0\0\x01t"].concat()),
        target!(function_model::function_formats,
            function_model::fuzz::GOLDEN[0], function_model::fuzz::GOLDEN[1], function_model::fuzz::GOLDEN[2],
            function_model::fuzz::GOLDEN[3], function_model::fuzz::GOLDEN_CONNECTORS[0][0],
            function_model::fuzz::GOLDEN_CONNECTORS[1][0], function_model::fuzz::GOLDEN_CONNECTORS[1][1],
            "function://t/n/p@1", "file:///a/b%20c", "http://host:1/a?b"),
        Target { seeds: gateway::fuzz::seeds(), ..target!(gateway::plain_messages, b"") },
        Target { seeds: mqtt_proto::fuzz::seeds(), ..target!(mqtt_proto::mqtt_packets, b"") },
        Target { seeds: mqtt_listener::fuzz::record_seeds(), ..target!(mqtt_listener::mqtt_record, b"") },
        Target { seeds: mqtt_listener::fuzz::websocket_seeds(), ..target!(mqtt_listener::mqtt_websocket, b"") },
        target!(mqtt_listener::mqtt_rules, mqtt_listener::fuzz::ACL, mqtt_listener::fuzz::STORED_RULES, "s/#=s,persistent://t/n/+/a=a"),
        target!(peers::peer_messages, b"\xb7HP\x01\0\0\0\x08\x0a\x01a\x12\x01s\x18\x01", b"\0\0\0\x03\x01no",
            r#"{"version":1,"webServiceUrl":"u","publicKey":"AQID","services":{"s":{"version":1,"ports":[{"address":"b:1","tls":true}],"advertised":{}}}}"#),
        target!(kafka_listener::kafka_request, b"\0\x03\0\x04\0\0\0\x07\xff\xff\0\0\0\x01\0\x01t\x01",
            b"\0\0\0\x09\0\0\0\x07\0\x01c\0\0\xff\xff\0\0\x75\x30\x02\x02t\x02\0\0\0\0\x03ab\0\0\0",
            include_bytes!("../../../listeners/kafka-listener/tests/golden/kafka-python-3.0.13.fetch"),
            include_bytes!("../../../listeners/kafka-listener/tests/golden/librdkafka-2.16.fetch")),
        target!(kafka_listener::kafka_text, "\0a/b\0token:x", "n,,\x01auth=Bearer x\x01\x01", "n,,n=user,r=a", "c=biws,r=ab,p=AAAA",
            "persistent://a/b/t"),
        target!(rocketmq_listener::rocketmq_frame, rocketmq_listener::fuzz::JSON_FRAME, rocketmq_listener::fuzz::BINARY_FRAME),
        target!(rocketmq_listener::rocketmq_body, rocketmq_listener::fuzz::BATCH, b"\x78\x9c\xab\0\0\0\x79\0\x79",
            r#"{"clientID":"c","consumerDataSet":[{"groupName":"g","subscriptionDataSet":[{"topic":"t","subVersion":1}]}]}"#),
        target!(rocketmq_listener::rocketmq_selector, "NOT (a BETWEEN -1 AND 2e3) or b in ('x''y', '') and c is not null"),
        target!(lenient_json::lenient_documents,
            r#"{"small":"6","large":1.5,"ratio":"2","flag":1,"text":5,"list":[null,{}],"map":{"a":true},"any":[1]}"#, "eA"),
        target!(scalable::layout, scalable::fuzz::LAYOUT),
        target!(load_balancer::load_report, load_balancer::fuzz::PULSAR_REPORT),
        target!(managed_ledger::managed_ledger_nodes, b"\x0a\x0a\x08\x3b\x20\0\x32\x04\x0a\0\x12\0\x4a\x01\x07",
            b"\x07hulse-pages\x01\x22\x06\x08\x05\x12\x02\x08\x05\x28\x80\x01\x30\x01",
            b"\x47\x78\0\0\0\x04\x08\x01\x10\x06\x60\x0a\x04\x08\x05\x20\0"),
        target!(metadata_backup::metadata_backup_file, b"HULSEMB\n\0\0\0\x01\x10\x02\x22\x07\x0a\x02/a\x12\x01v"),
        target!(metadata_remote::metadata_addresses,
            "zk:a:2181,b:2181/root", "zk+hierarchical://a:2181;b:2181/ledgers", "etcd:http://a:2379",
            "useTls: true\nuser: 'a'\npassword: \"b\"\n", "Client { Module required username=a password=\"b\"; };"),
        target!(policies::policy_formats,
            format!("\x01{AVRO}"), format!("\x02{}\n\0\0\0ab", AVRO.replace('\n', "")),
            "\x03{\"message_ttl_in_seconds\":5,\"messageTTLInSeconds\":5}", [0; 40]),
        target!(proxy_protocol::proxy_header, "PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0cabcdefghijkl"),
        target!(pulsar_proto::pulsar_wire,
            selected(0, &valid_frame(true)), selected(0, &valid_frame(false)), selected(2, &entry()),
            "\x06persistent://t/n/x-partition-1", compressed_by(0), compressed_by(1), compressed_by(2), compressed_by(3)),
        target!(replication::replicated_metadata,
            b"\x0a\x01p\x10\x07\x18\0\x3a\x01b\x82\x01\x01v\xb0\x01\x01\xca\x3e\x03\x01\x02\x03"),
        target!(replication::replication_markers,
            b"\x0a\x0a\x01i\x12\x01a", b"\x0c\x0a\x01i\x12\x04\x08\x02\x10\x09\x1a\x09\x0a\x01b\x12\x04\x08\x0e\x10\x05",
            b"\x0d\x0a\x01s\x12\x09\x0a\x01a\x12\x04\x08\x02\x10\x01\xca\x3e\x0b\x0a\x01a\x10\x07\x1a\x04\x02\x03\x04\x05"),
        target!(schemas::schema_formats,
            b"\x0a\x0b\x08\0\x12\x04\x08\x0e\x10\0\x1a\x01h", b"\x0a\x01i\x12\x01u\x18\x05\x22\x01s\x28\x01\x30\0"),
        target!(schemas::schema_rules,
            schema_pair(4, AVRO.as_bytes(), AVRO.replace("int", "long").as_bytes()),
            schema_pair(2, b"{}", AVRO.as_bytes()), schema_pair(15, key_value, key_value), schema_pair(20, native, native)),
        target!(schemas::schema_subjects,
            b"\0{\"type\":\"map\",\"values\":\"int\"}\xff{\"type\":\"map\",\"values\":[\"long\"]}\xff\0\0\0\0\x01\x02\0\x02\0\xff\0\0\0\0\x02\0",
            b"\x01{\"properties\":{\"a\":{\"$ref\":\"#\"}}}\xff{\"anyOf\":[{\"enum\":[1]},{\"items\":[{}]}]}\xff\0\0\0\0\x01{}",
            b"\x02message M{map<bool,M>a=1;oneof o{E e=2[default=A];}reserved 3 to 5;}enum E{A=0;}\xffmessage M{}\xff\0\0\0\0\x01\x02\0",
            b"\x03\x22\x20\x0a\x01M\x12\x0e\x0a\x01a\x18\x01\x20\x03\x28\x0b\x32\x01M\x48\0\x42\x03\x0a\x01o\x3a\x02\x38\0\x4a\x02\x08\x05\x2a\x0a\x0a\x01E\x12\x05\x0a\x01A\x10\0"),
        target!(tiered_storage::object_store_texts,
            "403: <Error><Code>A</Code><Message>b&amp;</Message></Error>", "<Upload><Key>k</Key></Upload>",
            "[default]\naws_access_key_id=a\naws_secret_access_key=b", "00000000-0000-4000-8000-000000000000-ledger-7-index"),
        target!(tiered_storage::offload_index,
            padded(b"\xde\x47\xde\x47\0\0\0\x36\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x80\0\0\0\x01\0\0\0\x02\x20\x05", 54)),
        target!(tls::client_certificate, certificate()),
        target!(tls::key_store, tls::fuzz::SAMPLE_STORES[0], tls::fuzz::SAMPLE_STORES[1]),
        target!(topics::attempts, "3,0,5,2,1,0,1800000000;3,7,1,0,0,1;3,8,2,1,0,0,0,4,6"),
        target!(topics::sequence_snapshot, "1 p\n1 hulse.dedup.ids-1:2,2+3,:p\n7 hulse.dedup.end-1:3:4"),
        target!(topics::trimmed_backlog,
            "hulse.reads-compacted\nhulse.compacted-unacked.-1:-1..3:4\nhulse.compacted-unacked.3:6..7:0"),
        target!(traces::trace_context, TRACEPARENT,
            format!("\0\0\0\x48\x22\x46\x0a\x0btraceparent\x12\x37{TRACEPARENT}")),
        target!(transactions::transaction_formats, selected(0, &transaction_record()), selected(2, &snapshot())),
        target!(web_console::console_session, "a=b; hulse-session-1=BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc\nAAAAAAAAAAAAAAAAAAAAAAAA"),
        target!(web_console::inspection_messages, "\x03no such topic",
            r#"{"inspector":"console","verb":"search","parameters":{"topic":"t","limit":"5","field":"a.b=1"},"role":"r"}"#,
            "\0[[],{\"HulseBacklogHigh\":{\"count\":1,\"worst\":[{\"severity\":\"warning\",\"value\":6e3,\"topic\":\"t\"}]}}]"),
        target!(websocket::websocket_command,
            r#"{"type":"negativeAcknowledge","messageId":"CAEQAg=="}"#, r#"{"type":"permit","permitMessages":3}"#),
        target!(websocket::websocket_message,
            r#"{"payload":"SGk=","properties":{"a":"b"},"context":"7","key":"k","deliverAfterMs":5}"#,
            r#"{"payload":"","eventTime":"2024-02-29T12:00:01.5+01:00","replicationClusters":["east"]}"#),
        target!(websocket::websocket_parameters,
            "batchingEnabled=true&batchingMaxMessages=5&compressionType=LZ4&maxPendingMessages=9&sendTimeoutMillis=1",
            "topics=a,b&maxRedeliverCount=3&deadLetterTopic=d",
            "ackTimeoutMillis=1000&negativeAckRedeliveryDelay=5&receiverQueueSize=7&pullMode=true&subscriptionType=Shared",
            "messageId=CAEQAg==&readerName=r&cryptoFailureAction=CONSUME&hashingScheme=Murmur3_32Hash"),
        target!(websocket::websocket_wire,
            b"\x81\x85\x37\xfa\x21\x3d\x7f\x9f\x4d\x51\x58", b"\x01\x81\0\0\0\0a\x89\x80\0\0\0\0\x80\x80\0\0\0\0\x88\x82\0\0\0\0\x03\xe8"),
    ]
}

/// Appends zeros to `start` until it has `len` bytes.
fn padded(start: &[u8], len: usize) -> Vec<u8> {
    [start, &vec![0; len - start.len()]].concat()
}

/// Builds an input for a target whose first byte selects the parser.
fn selected(parser: u8, bytes: &[u8]) -> Vec<u8> {
    [&[parser], bytes].concat()
}

fn compressed_by(codec: usize) -> Vec<u8> {
    selected(DECOMPRESS, &compressed(codec, b"ab".repeat(50)))
}

fn entry() -> Vec<u8> {
    let metadata = MessageMetadata { partition_key: Some("key".to_owned()), ..Default::default() };
    PayloadBlock::build(&metadata, b"value").bytes().to_vec()
}

/// Builds an input for `schema_rules`. `kind` is the schema type's number in the protocol, and 4 is Avro.
fn schema_pair(kind: u8, old: &[u8], new: &[u8]) -> Vec<u8> {
    [&[kind, 4], old, &[schemas::fuzz::SEPARATOR], new].concat()
}

fn transaction_record() -> Vec<u8> {
    let what = Step::JoinSubscriptions(vec![("t".into(), "s".into())]);
    transaction_log::write(&Record { id: TxnId::new(1, 2), written_ms: 1, newest: 2, what })
}

fn snapshot() -> Vec<u8> {
    snapshots::write_snapshot("t", Position::new(1, -1), [(TxnId::new(1, 2), Position::new(1, 2))].into_iter())
}
