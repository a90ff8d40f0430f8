//! Malformed and invalid input from untrusted or broken clients, and the expected response to each.

use std::time::Duration;

use broker::BrokerConfig;
use bytes::BytesMut;
use network::ConnectionLimits;
use pulsar_proto::frame::{encode_command, encode_payload_command};
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::{Command, NO_REQUEST, PayloadBlock};

use super::super::PulsarListenerConfig;
use super::client::{Client, Next, block, connect_command, flow, producer, send, subscribe};
use super::fixture::{until, with_fixture, with_limits};

/// When the bytes are sent.
#[derive(Clone, Copy, PartialEq)]
enum When {
    /// As the first thing on the connection.
    AtOnce,
    /// After the handshake, with producer 1 and consumer 1 open.
    Connected,
}

use When::{AtOnce, Connected};

/// Builds a WATCH_TOPIC_LIST command.
fn watcher(namespace: &str, pattern: &str) -> Command {
    Command::WatchTopicList(proto::CommandWatchTopicList {
        request_id: 1,
        watcher_id: 1,
        namespace: namespace.into(),
        topics_pattern: pattern.into(),
        topics_hash: None,
    })
}

/// Sends `bytes` and compares the responses with `expected`: `Type` for each response, `Type:ServerError` for an error,
/// and finally `closed` or `open`.
async fn check(address: std::net::SocketAddr, what: &str, when: When, bytes: &[u8], expected: &str) {
    let mut client = match when {
        AtOnce => Client::connect(address).await,
        Connected => {
            let mut client = Client::handshake(address).await;
            client.open_producer(1, "hostile").await;
            client.open_consumer(1, "hostile").await;
            client
        }
    };
    client.write(bytes).await;
    // A connection that is still open answers this, because PING is accepted in every state.
    client.send_command(Command::Ping(proto::CommandPing {})).await;
    // Responses from a shard may arrive before or after the PONG.
    let (mut got, mut end) = (Vec::new(), None);
    while end.is_none() || got.len() + 1 < expected.split(' ').count() {
        match client.next().await {
            Next::Closed => {
                end = Some("closed");
                break;
            }
            Next::Frame(frame) if matches!(frame.command, Command::Pong(_)) => end = Some("open"),
            Next::Frame(frame) => got.push(name(&frame.command)),
        }
    }
    got.extend(end.map(str::to_owned));
    assert_eq!(got.join(" "), expected, "{what}");
}

fn name(command: &Command) -> String {
    let error = match command {
        Command::Error(error) => Some(error.error),
        Command::SendError(error) => Some(error.error),
        Command::LookupTopicResponse(response) => response.error,
        Command::PartitionMetadataResponse(response) => response.error,
        Command::ConsumerStatsResponse(response) => response.error_code,
        Command::GetSchemaResponse(response) => response.error_code,
        Command::GetOrCreateSchemaResponse(response) => response.error_code,
        Command::AckResponse(response) => response.error,
        _ => None,
    };
    let command = command.command_type();
    match error.map(|code| ServerError::try_from(code).unwrap()) {
        Some(error) => format!("{command:?}:{error:?}"),
        None => format!("{command:?}"),
    }
}

fn named_producer(name: &str, topic: &str) -> Command {
    proto::CommandProducer {
        topic: topic.into(),
        producer_id: 9,
        request_id: 1,
        producer_name: Some(name.into()),
        ..Default::default()
    }
    .into()
}

fn schema(schema_type: i32) -> proto::Schema {
    proto::Schema { r#type: schema_type, ..Default::default() }
}

fn with_schema(schema_type: i32) -> Command {
    proto::CommandProducer {
        topic: format!("typed-{schema_type}"),
        producer_id: 2,
        request_id: 1,
        schema: Some(schema(schema_type)),
        ..Default::default()
    }
    .into()
}

fn store_schema(schema_type: i32) -> Command {
    let topic = "typed-0".into();
    proto::CommandGetOrCreateSchema { request_id: 1, topic, schema: schema(schema_type), producer_name: None }.into()
}

fn second_consumer() -> proto::CommandSubscribe {
    proto::CommandSubscribe {
        topic: "typed".into(),
        subscription: "s".into(),
        sub_type: proto::command_subscribe::SubType::Shared as i32,
        consumer_id: 2,
        request_id: 1,
        ..Default::default()
    }
}

fn encoded(command: impl Into<Command>) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    encode_command(command, &mut bytes);
    bytes.to_vec()
}

fn message(send: proto::CommandSend, payload: &[u8]) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    encode_payload_command(send, payload.len(), &mut bytes);
    bytes.extend_from_slice(payload);
    bytes.to_vec()
}

/// Wraps the bytes of a command in a frame.
fn framed(command: &[u8]) -> Vec<u8> {
    let size = command.len() as u32;
    [&(size + 4).to_be_bytes()[..], &size.to_be_bytes(), command].concat()
}

fn corrupt_block() -> PayloadBlock {
    let mut bytes = block(b"hello").bytes().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    PayloadBlock::parse(bytes.into()).unwrap()
}

fn batch_block(messages: i32) -> PayloadBlock {
    let metadata = proto::MessageMetadata { num_messages_in_batch: Some(messages), ..Default::default() };
    PayloadBlock::build(&metadata, b"x")
}

fn wrong_metadata_size() -> Vec<u8> {
    let body = [&1000u32.to_be_bytes()[..], b"x"].concat();
    [&[0x0e, 0x01][..], &crc32c::crc32c(&body).to_be_bytes(), &body].concat()
}

fn cases() -> Vec<(&'static str, When, Vec<u8>, &'static str)> {
    let http = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec();
    let good = block(b"hello").bytes().to_vec();
    let long = "x".repeat(2000);
    let pair = proto::KeyValue { key: "k".into(), value: long };
    let seek = |consumer_id, message_publish_time| proto::CommandSeek {
        consumer_id,
        request_id: 1,
        message_publish_time,
        ..Default::default()
    };
    let none = proto::schema::Type::None as i32;
    let json = proto::schema::Type::Json as i32;
    let text = proto::schema::Type::String as i32;
    let any = proto::schema::Type::AutoConsume as i32;
    let id = proto::MessageIdData { ledger_id: 1, entry_id: 1, ..Default::default() };
    let ack = |consumer_id, ids: usize, ack_type: i32| proto::CommandAck {
        consumer_id,
        ack_type,
        message_id: vec![id.clone(); ids],
        request_id: Some(1),
        ..Default::default()
    };
    vec![
        // ---- frames
        ("another protocol", AtOnce, http.clone(), "closed"),
        ("another protocol later", Connected, http, "closed"),
        ("all ones", AtOnce, vec![0xff; 100], "closed"),
        ("all zeros", AtOnce, vec![0; 100], "closed"),
        ("frame of 100 MiB", Connected, (100u32 << 20).to_be_bytes().to_vec(), "closed"),
        ("frame one byte too large", Connected, (5_242_880u32 + 10_240 + 1).to_be_bytes().to_vec(), "closed"),
        (
            "command longer than its frame",
            Connected,
            [&8u32.to_be_bytes()[..], &100u32.to_be_bytes(), b"abcd"].concat(),
            "closed",
        ),
        ("frame too short for a command size", Connected, vec![0, 0, 0, 2, 0, 0], "closed"),
        ("empty command", Connected, framed(b""), "closed"),
        ("not a command", Connected, framed(b"\xff\xff\xff\xff"), "closed"),
        // ---- commands
        ("unknown command", Connected, framed(&[0x08, 100]), "Error:NotAllowedError closed"),
        ("unused number", Connected, framed(&[0x08, 45]), "Error:NotAllowedError closed"),
        ("command of a later version", Connected, framed(&[0x08, 90]), "Error:NotAllowedError closed"),
        ("FLOW without its sub-message", Connected, framed(&[0x08, 11]), "closed"),
        ("FLOW with an empty sub-message", Connected, framed(&[0x08, 11, 0x5a, 0]), "closed"),
        (
            "a broker's command",
            Connected,
            encoded(Command::Success(Box::new(proto::CommandSuccess { request_id: 1, schema: None }))),
            "closed",
        ),
        (
            "answer to a challenge nobody sent",
            Connected,
            encoded(Command::AuthResponse(proto::CommandAuthResponse::default())),
            "closed",
        ),
        // ---- handshake
        (
            "LOOKUP before CONNECT",
            AtOnce,
            encoded(proto::CommandLookupTopic { topic: "t".into(), request_id: 1, ..Default::default() }),
            "closed",
        ),
        ("SEND before CONNECT", AtOnce, message(send(1, 0), &good), "closed"),
        ("PING before CONNECT", AtOnce, encoded(Command::Ping(proto::CommandPing {})), "open"),
        ("second CONNECT", Connected, encoded(connect_command(21)), "closed"),
        ("version from the future", AtOnce, encoded(connect_command(1000)), "Connected open"),
        ("negative version", AtOnce, encoded(connect_command(-1)), "Connected open"),
        // ---- publishing
        (
            "checksum does not match",
            Connected,
            message(send(1, 0), corrupt_block().bytes()),
            "SendError:ChecksumError open",
        ),
        ("no checksum at all", Connected, message(send(1, 0), &block(b"hello").without_checksum()), "SendReceipt open"),
        (
            "metadata size beyond the message",
            Connected,
            message(send(1, 0), &wrong_metadata_size()),
            "SendError:MetadataError open",
        ),
        ("payload too short for a checksum", Connected, message(send(1, 0), &[0x0e, 0x01, 1]), "closed"),
        ("no payload", Connected, encoded(send(1, 0)), "SendError:MetadataError open"),
        ("producer never opened", Connected, message(send(7, 0), &good), "closed"),
        (
            "no messages in it",
            Connected,
            message(proto::CommandSend { num_messages: Some(0), ..send(1, 0) }, &good),
            "SendError:NotAllowedError open",
        ),
        (
            "fewer than no messages",
            Connected,
            message(proto::CommandSend { num_messages: Some(-5), ..send(1, 0) }, &good),
            "SendError:NotAllowedError open",
        ),
        (
            "more messages than a batch can have",
            Connected,
            message(proto::CommandSend { num_messages: Some(i32::MAX), ..send(1, 0) }, &good),
            "SendError:NotAllowedError open",
        ),
        (
            "more messages in the metadata than a batch can have",
            Connected,
            message(send(1, 0), batch_block(i32::MAX).bytes()),
            "SendError:NotAllowedError open",
        ),
        (
            "acknowledgement for more messages than a batch can have",
            Connected,
            encoded(proto::CommandAck {
                message_id: vec![proto::MessageIdData { ack_set: vec![1; 16_385], ..id.clone() }],
                ..ack(1, 0, 0)
            }),
            "closed",
        ),
        (
            "too many properties",
            Connected,
            encoded(proto::CommandSubscribe {
                subscription_properties: vec![proto::KeyValue::default(); 10_001],
                ..second_consumer()
            }),
            "Error:NotAllowedError open",
        ),
        (
            "more hash ranges than hashes",
            Connected,
            encoded(proto::CommandSubscribe {
                key_shared_meta: Some(proto::KeySharedMeta {
                    hash_ranges: vec![proto::IntRange::default(); 65_537],
                    ..Default::default()
                }),
                ..second_consumer()
            }),
            "Error:NotAllowedError open",
        ),
        (
            "highest below lowest",
            Connected,
            message(proto::CommandSend { highest_sequence_id: Some(1), ..send(1, 5) }, &good),
            "SendReceipt open",
        ),
        (
            "in a transaction",
            Connected,
            message(proto::CommandSend { txnid_least_bits: Some(1), txnid_most_bits: Some(0), ..send(1, 0) }, &good),
            "SendError:NotAllowedError open",
        ),
        (
            "to a shadow topic",
            Connected,
            message(proto::CommandSend { message_id: Some(Box::new(id.clone())), ..send(1, 0) }, &good),
            "SendError:NotAllowedError open",
        ),
        // ---- producers
        ("producer again", Connected, encoded(producer(1, "hostile")), "ProducerSuccess open"),
        ("name in use", Connected, encoded(named_producer("bystander", "bystander")), "Error:ProducerBusy open"),
        (
            "producer, bad domain",
            Connected,
            encoded(producer(2, "http://public/default/t")),
            "Error:InvalidTopicName open",
        ),
        ("producer, two parts", Connected, encoded(producer(2, "a/b")), "Error:InvalidTopicName open"),
        ("producer, no name", Connected, encoded(producer(2, "")), "Error:InvalidTopicName open"),
        (
            "producer, bad tenant",
            Connected,
            encoded(producer(2, "persistent://a b/default/t")),
            "Error:InvalidTopicName open",
        ),
        (
            "close a producer never opened",
            Connected,
            encoded(Command::CloseProducer(proto::CommandCloseProducer {
                producer_id: 7,
                request_id: 1,
                ..Default::default()
            })),
            "Success open",
        ),
        // ---- consumers
        ("consumer again", Connected, encoded(subscribe(1, "hostile")), "Success open"),
        ("consumer, no topic", Connected, encoded(subscribe(2, "")), "Error:InvalidTopicName open"),
        (
            "unknown subscription type",
            Connected,
            encoded(proto::CommandSubscribe {
                topic: "t".into(),
                subscription: "s".into(),
                sub_type: 9,
                ..Default::default()
            }),
            "Error:NotAllowedError open",
        ),
        (
            "large consumer metadata",
            Connected,
            encoded(proto::CommandSubscribe {
                topic: "t".into(),
                subscription: "s".into(),
                consumer_id: 2,
                metadata: vec![pair],
                ..Default::default()
            }),
            "Error:MetadataError open",
        ),
        ("FLOW of nothing", Connected, encoded(flow(1, 0)), "closed"),
        ("FLOW for nobody", Connected, encoded(flow(7, 0)), "open"),
        ("ACK for nobody", Connected, encoded(Command::Ack(ack(7, 1, 0))), "AckResponse:ServiceNotReady open"),
        ("ACK of nothing", Connected, encoded(Command::Ack(ack(1, 0, 0))), "AckResponse open"),
        ("ACK of an unknown kind", Connected, encoded(Command::Ack(ack(1, 1, 5))), "closed"),
        ("cumulative ACK of two", Connected, encoded(Command::Ack(ack(1, 2, 1))), "AckResponse open"),
        (
            "ACK in a transaction",
            Connected,
            encoded(Command::Ack(proto::CommandAck {
                txnid_least_bits: Some(1),
                txnid_most_bits: Some(0),
                ..ack(1, 1, 0)
            })),
            "AckResponse:NotAllowedError open",
        ),
        (
            "redelivery for nobody",
            Connected,
            encoded(Command::RedeliverUnacknowledgedMessages(proto::CommandRedeliverUnacknowledgedMessages {
                consumer_id: 7,
                ..Default::default()
            })),
            "open",
        ),
        (
            "unsubscribe nobody",
            Connected,
            encoded(Command::Unsubscribe(proto::CommandUnsubscribe { consumer_id: 7, request_id: 1, force: None })),
            "Error:MetadataError open",
        ),
        ("seek nobody", Connected, encoded(seek(7, Some(1))), "Error:MetadataError open"),
        ("seek before all time", Connected, encoded(seek(1, Some(0))), "CloseConsumer Success open"),
        ("seek to the end of time", Connected, encoded(seek(1, Some(u64::MAX))), "CloseConsumer Success open"),
        ("seek nowhere", Connected, encoded(seek(1, None)), "Error:MetadataError open"),
        (
            "last message of nobody",
            Connected,
            encoded(Command::GetLastMessageId(proto::CommandGetLastMessageId {
                consumer_id: 7,
                request_id: 1,
                published: None,
            })),
            "Error:MetadataError open",
        ),
        (
            "stats of nobody",
            Connected,
            encoded(Command::ConsumerStats(proto::CommandConsumerStats { consumer_id: 7, request_id: 1 })),
            "ConsumerStatsResponse:ConsumerNotFound open",
        ),
        (
            "close a consumer never opened",
            Connected,
            encoded(Command::CloseConsumer(proto::CommandCloseConsumer {
                consumer_id: 7,
                request_id: 1,
                ..Default::default()
            })),
            "Success open",
        ),
        // ---- topic discovery
        (
            "lookup, bad name",
            Connected,
            encoded(proto::CommandLookupTopic { topic: "a/b".into(), request_id: 1, ..Default::default() }),
            "LookupResponse:InvalidTopicName open",
        ),
        (
            "partitions, bad name",
            Connected,
            encoded(proto::CommandPartitionedTopicMetadata {
                topic: "persistent://x".into(),
                request_id: 1,
                ..Default::default()
            }),
            "PartitionedMetadataResponse:InvalidTopicName open",
        ),
        (
            "topics of a bad name",
            Connected,
            encoded(proto::CommandGetTopicsOfNamespace { request_id: 1, namespace: "a".into(), ..Default::default() }),
            "closed",
        ),
        (
            "lookup through a listener",
            Connected,
            encoded(proto::CommandLookupTopic {
                topic: "t".into(),
                request_id: 1,
                advertised_listener_name: Some("external".into()),
                ..Default::default()
            }),
            "LookupResponse:ServiceNotReady open",
        ),
        // ---- schemas, unsupported features and watchers
        ("producer with a schema", Connected, encoded(with_schema(text)), "ProducerSuccess open"),
        (
            "producer with a schema without its text",
            Connected,
            encoded(with_schema(json)),
            "Error:IncompatibleSchema open",
        ),
        ("producer of bytes", Connected, encoded(with_schema(none)), "ProducerSuccess open"),
        (
            "producer with a schema of a later version",
            Connected,
            encoded(with_schema(1000)),
            "Error:NotAllowedError open",
        ),
        ("producer for all schemas", Connected, encoded(with_schema(any)), "Error:IncompatibleSchema open"),
        (
            "consumer with a schema of an unused topic",
            Connected,
            encoded(proto::CommandSubscribe { schema: Some(schema(text)), ..second_consumer() }),
            "Success open",
        ),
        (
            "consumer of all schemas",
            Connected,
            encoded(proto::CommandSubscribe { schema: Some(schema(any)), ..second_consumer() }),
            "Success open",
        ),
        (
            "consumer from an hour ago",
            Connected,
            encoded(proto::CommandSubscribe { start_message_rollback_duration_sec: Some(3600), ..second_consumer() }),
            "Success open",
        ),
        (
            "cumulative ACK with properties",
            Connected,
            encoded(Command::Ack(proto::CommandAck {
                properties: vec![proto::KeyLongValue { key: "k".into(), value: 1 }],
                ..ack(1, 1, 1)
            })),
            "AckResponse:NotAllowedError open",
        ),
        (
            "schema",
            Connected,
            encoded(Command::GetSchema(proto::CommandGetSchema {
                request_id: 1,
                topic: "t".into(),
                schema_version: None,
            })),
            "GetSchemaResponse:TopicNotFound open",
        ),
        (
            "a schema to be stored without its text",
            Connected,
            encoded(store_schema(json)),
            "GetOrCreateSchemaResponse:IncompatibleSchema open",
        ),
        ("bytes to be stored as a schema", Connected, encoded(store_schema(none)), "GetOrCreateSchemaResponse open"),
        (
            "schema of a version that is none",
            Connected,
            encoded(Command::GetSchema(proto::CommandGetSchema {
                request_id: 1,
                topic: "t".into(),
                schema_version: Some(Default::default()),
            })),
            "GetSchemaResponse:IncompatibleSchema open",
        ),
        (
            "transaction",
            Connected,
            encoded(Command::NewTxn(proto::CommandNewTxn { request_id: 1, ..Default::default() })),
            "Error:NotAllowedError open",
        ),
        (
            "coordinator",
            Connected,
            encoded(Command::TcClientConnectRequest(proto::CommandTcClientConnectRequest { request_id: 1, tc_id: 0 })),
            "Error:NotAllowedError open",
        ),
        ("topic list watcher", Connected, encoded(watcher("public/default", ".*")), "WatchTopicListSuccess open"),
        ("watcher, bad pattern", Connected, encoded(watcher("public/default", "(")), "Error:NotAllowedError open"),
        (
            "watcher, large pattern",
            Connected,
            encoded(watcher("public/default", r"(\pL{99}){99}")),
            "Error:NotAllowedError open",
        ),
        (
            "watcher, long pattern",
            Connected,
            encoded(watcher("public/default", &"a".repeat(51))),
            "Error:NotAllowedError open",
        ),
        (
            "watcher, no such namespace",
            Connected,
            encoded(watcher("public/nowhere", ".*")),
            "WatchTopicListSuccess open",
        ),
        ("watcher, bad namespace", Connected, encoded(watcher("a", ".*")), "closed"),
    ]
}

#[test]
fn invalid_input_is_refused_without_affecting_other_clients() {
    // The bystander does not answer pings, so liveness checks are disabled.
    let config = BrokerConfig { connection_liveness_check_timeout: Duration::ZERO, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut bystander = Client::handshake(fixture.address).await;
        bystander.send_command(named_producer("bystander", "bystander")).await;
        assert_eq!(bystander.next_type().await, Some(Type::ProducerSuccess));
        let cases = cases();
        for (index, (what, when, bytes, expected)) in cases.iter().enumerate() {
            check(fixture.address, what, *when, bytes, expected).await;
            bystander.publish(9, index as u64, b"still here").await;
            assert_eq!(bystander.next_type().await, Some(Type::SendReceipt), "after {what}");
        }
        assert_eq!(fixture.entries("bystander").await, cases.len() as u64);
        // Only what was answered with a receipt was stored.
        let stored = cases.iter().filter(|case| case.3.starts_with("SendReceipt")).count();
        assert_eq!(fixture.entries("hostile").await, stored as u64);
        assert_eq!(fixture.listener.stats().checksum_errors, 1);
    });
}

#[test]
fn where_encryption_is_required_plain_messages_are_refused() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let namespace = pulsar_proto::NamespaceName::parse("public/default").unwrap();
        fixture
            .broker
            .update_namespace(&namespace, |policies| {
                policies.encryption_required = true;
                Ok::<(), broker::api::BrokerError>(())
            })
            .await
            .unwrap();
        let mut client = Client::handshake(fixture.address).await;
        client.send_command(producer(1, "secret")).await;
        assert_eq!(client.next_type().await, Some(Type::Error), "a producer that does not encrypt");
        let request = |encrypted| proto::CommandProducer {
            topic: "secret".into(),
            producer_id: 1,
            request_id: 1,
            encrypted: Some(encrypted),
            ..Default::default()
        };
        client.send_command(request(true)).await;
        assert_eq!(client.next_type().await, Some(Type::ProducerSuccess));
        client.publish(1, 0, b"plain").await;
        assert_eq!(name(&client.next_command().await), "SendError:MetadataError");
        let metadata = proto::MessageMetadata {
            producer_name: "p".into(),
            encryption_keys: vec![proto::EncryptionKeys { key: "k".into(), ..Default::default() }],
            ..Default::default()
        };
        let block = PayloadBlock::build(&metadata, b"cipher");
        client.send_with_payload(send(1, 1), block.bytes()).await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
    });
}

#[test]
fn a_frame_truncated_at_any_byte_is_harmless() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let whole =
            [encoded(connect_command(21)), encoded(producer(1, "cut")), message(send(1, 0), block(b"hello").bytes())]
                .concat();
        for cut in 0..whole.len() {
            let mut client = Client::connect(fixture.address).await;
            client.write(&whole[..cut]).await;
            client.finish().await;
            while client.next().await != Next::Closed {}
        }
        assert_eq!(fixture.entries("cut").await, 0);
        // Sending the same bytes one at a time works like sending them all at once.
        let mut client = Client::connect(fixture.address).await;
        for byte in &whole {
            client.write(&[*byte]).await;
        }
        assert_eq!(client.next_type().await, Some(Type::Connected));
        // A SEND that arrives before the producer is open is a protocol violation.
        assert!(matches!(client.next_type().await, Some(Type::ProducerSuccess) | None));
    });
}

#[test]
fn the_connection_limit_is_reported_and_permits_are_released() {
    let limits = ConnectionLimits { total: Some(1), ..ConnectionLimits::default() };
    with_limits(BrokerConfig::default(), PulsarListenerConfig::default(), limits, async |fixture| {
        let mut first = Client::handshake(fixture.address).await;
        let mut second = Client::connect(fixture.address).await;
        second.send_command(connect_command(21)).await;
        match second.next_command().await {
            Command::Error(error) => {
                assert_eq!(error.request_id, NO_REQUEST);
                assert_eq!(error.error, ServerError::NotAllowedError as i32);
                assert_eq!(error.message, "Reached the maximum number of connections");
            }
            other => panic!("expected an error, got {other:?}"),
        }
        assert_eq!(second.next().await, Next::Closed);
        first.assert_alive().await;
        first.finish().await;
        assert_eq!(first.next().await, Next::Closed);
        let _third = Client::handshake(fixture.address).await;
    });
}

#[test]
fn silent_connections_do_not_lock_out_clients() {
    const HALF_OPEN: usize = 20;
    let limits = ConnectionLimits { total: Some(30), per_ip: None, half_open: Some(HALF_OPEN) };
    with_limits(BrokerConfig::default(), PulsarListenerConfig::default(), limits, async |fixture| {
        let mut first = Client::handshake(fixture.address).await;
        let mut silent = Vec::new();
        for count in 0..500 {
            let mut client = Client::connect(fixture.address).await;
            // Some of them send the start of a CONNECT.
            client.write(&encoded(connect_command(21))[..count % 10]).await;
            silent.push(client);
        }
        let mut second = Client::handshake(fixture.address).await;
        first.open_producer(1, "among-strangers").await;
        second.open_consumer(1, "among-strangers").await;
        // The oldest connections were evicted for the newest.
        for client in &mut silent[..500 - HALF_OPEN] {
            assert_eq!(client.next().await, Next::Closed);
        }
        let few = || async { fixture.listener.stats().active <= 2 + HALF_OPEN as u64 };
        until("only the newest are left", few).await;
        // The newest connection has already sent nine bytes.
        let last = silent.last_mut().unwrap();
        last.write(&encoded(connect_command(21))[9..]).await;
        assert_eq!(last.next_type().await, Some(Type::Connected));
    });
}
