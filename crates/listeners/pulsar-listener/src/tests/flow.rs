//! Message flow through the listener: publishing, delivery, back-pressure, keepalive and shutdown.

use std::time::Duration;

use broker::BrokerConfig;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::{Command, NO_REQUEST, proto};
use tokio::time::{sleep, timeout};

use super::super::NativeConfig;
use super::client::{Client, Next, block, flow, hello, producer, send, subscribe};
use super::stage::{Stage, on_stage, until};

#[test]
fn the_handshake_tells_what_the_original_tells() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        for (version, agreed) in [(21, 21), (22, 21), (4, 4), (0, 0)] {
            let mut client = Client::connect(stage.address).await;
            client.say(hello(version)).await;
            let Command::Connected(connected) = client.next_command().await else { panic!("not CONNECTED") };
            assert_eq!(connected.server_version, "Pulsar Server4.0.1");
            assert_eq!(connected.protocol_version, Some(agreed));
            assert_eq!(connected.max_message_size, Some(5 * 1024 * 1024));
            let flags = connected.feature_flags.unwrap();
            assert!(flags.supports_get_partitioned_metadata_without_auto_creation());
            assert!(flags.supports_topic_watchers());
        }
    });
}

#[test]
fn messages_of_every_size_come_back_as_they_were_sent() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let sizes = [0, 1, 100, 500, 600, 5_000, 70_000, 300_000, 5 * 1024 * 1024 - 100];
        let payloads: Vec<Vec<u8>> = sizes.iter().map(|size| (0..*size).map(|n| n as u8).collect()).collect();
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        for (sequence_id, payload) in payloads.iter().enumerate() {
            client.publish(1, sequence_id as u64, payload).await;
        }
        for sequence_id in 0..payloads.len() {
            let Command::SendReceipt(receipt) = client.next_command().await else { panic!("not a receipt") };
            assert_eq!((receipt.producer_id, receipt.sequence_id), (1, sequence_id as u64));
            assert_eq!(receipt.message_id.unwrap().entry_id, sequence_id as u64);
        }
        assert_eq!(stage.door.publish_buffer_bytes(), 0);

        let mut consumer = Client::hello(stage.address).await;
        consumer.open_consumer(5, "t").await;
        consumer.say(flow(5, 1000)).await;
        for (index, payload) in payloads.iter().enumerate() {
            let Next::Frame(frame) = consumer.next().await else { panic!("closed") };
            let Command::Message(message) = frame.command else { panic!("not a message") };
            assert_eq!((message.consumer_id, message.message_id.entry_id), (5, index as u64));
            assert_eq!(frame.payload.unwrap(), block(payload));
        }
        consumer.assert_alive().await;
        let stats = stage.door.stats();
        assert!(stats.bytes_in > 5 << 20 && stats.bytes_out > 5 << 20);
        assert_eq!((stats.opened, stats.active, stats.handshakes), (2, 2, 2));
    });
}

#[test]
fn peers_before_version_11_get_messages_without_checksum() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        client.publish(1, 0, b"hello").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        let mut old = Client::connect(stage.address).await;
        old.say(hello(10)).await;
        assert_eq!(old.next_type().await, Some(Type::Connected));
        old.open_consumer(1, "t").await;
        old.say(flow(1, 1)).await;
        let Next::Frame(frame) = old.next().await else { panic!("closed") };
        assert_eq!(frame.payload.unwrap().bytes(), &block(b"hello").without_checksum());
    });
}

#[test]
fn too_many_unanswered_publishes_stop_the_reading_and_half_of_them_start_it_again() {
    let config = BrokerConfig { max_pending_publishes_per_connection: 10, ..BrokerConfig::default() };
    on_stage(config, NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        let mut other = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        stage.bookie.hold(true);
        for sequence_id in 0..30 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("ten publishes wait", async || stage.bookie.held() == 10).await;
        until("the connection is paused", async || stage.door.stats().paused == 1).await;
        client.say(Command::Ping(proto::CommandPing {})).await;
        client.assert_silent(Duration::from_millis(50)).await;
        other.assert_alive().await;

        stage.bookie.release(4);
        for _ in 0..4 {
            assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        }
        assert_eq!(stage.bookie.held(), 6);
        stage.bookie.release(1);
        until("ten publishes wait again", async || stage.bookie.held() == 10).await;
        let mut receipts = 4;
        stage.bookie.hold(false);
        // The PONG comes when the connection is read again.
        let mut pongs = 0;
        while (receipts, pongs) != (30, 1) {
            match client.next_type().await {
                Some(Type::SendReceipt) => receipts += 1,
                Some(Type::Pong) => pongs += 1,
                other => panic!("unexpected {other:?}"),
            }
        }
        until("nothing is pending", async || stage.door.publish_buffer_bytes() == 0 && stage.door.stats().paused == 0)
            .await;
    });
}

/// Clients size chunks by the payload alone, so a chunk with its metadata may exceed the maximum message size.
#[test]
fn only_chunks_may_be_larger_than_a_message() {
    let config = BrokerConfig { max_message_bytes: 1000, ..BrokerConfig::default() };
    on_stage(config, NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        for (is_chunk, size, expected) in
            [(true, 1000, Type::SendReceipt), (false, 1000, Type::SendError), (false, 900, Type::SendReceipt)]
        {
            let send = proto::CommandSend { is_chunk: Some(is_chunk), ..send(1, 0) };
            client.say_with_payload(send, block(&vec![7; size]).bytes()).await;
            assert_eq!(client.next_type().await, Some(expected), "chunk {is_chunk}, {size} bytes");
        }
    });
}

#[test]
fn the_publish_buffer_stops_all_who_publish_until_there_is_room() {
    let config =
        BrokerConfig { max_publish_buffer_bytes: 400_000, max_message_bytes: 150_000, ..BrokerConfig::default() };
    on_stage(config, NativeConfig::default(), async |stage| {
        let mut clients = Vec::new();
        for _ in 0..8 {
            let mut client = Client::hello(stage.address).await;
            client.open_producer(1, "t").await;
            clients.push(client);
        }
        stage.bookie.hold(true);
        for (index, client) in clients.iter_mut().enumerate() {
            client.publish(1, 0, &vec![7; 140_000]).await;
            // Otherwise the partial frames of later clients could take the memory that the second one needs.
            if index < 2 {
                until("it is read whole", async || stage.bookie.held() == index + 1).await;
            }
        }
        until("the buffer is full", async || stage.bookie.held() == 2).await;
        until("the others are paused", async || stage.door.stats().paused == 7 || stage.door.stats().paused == 8).await;
        assert!(stage.door.publish_buffer_bytes() <= 400_000);
        // A connection without producers is not paused.
        Client::hello(stage.address).await.assert_alive().await;
        // Each receipt frees memory for the next client.
        for _ in 0..8 {
            until("one waits for its receipt", async || stage.bookie.held() > 0).await;
            stage.bookie.release(1);
        }
        for client in &mut clients {
            assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        }
        until("the buffer is empty", async || stage.door.publish_buffer_bytes() == 0).await;
    });
}

/// Peers that announce large frames and then stall hold almost no memory and do not block publishing.
#[test]
fn announced_frames_that_do_not_come_stop_nobody() {
    let config =
        BrokerConfig { max_publish_buffer_bytes: 400_000, max_message_bytes: 150_000, ..BrokerConfig::default() };
    on_stage(config, NativeConfig::default(), async |stage| {
        let mut honest = Client::hello(stage.address).await;
        honest.open_producer(1, "t").await;
        let mut silent = Vec::new();
        for sent in [4, 1000, 5000].repeat(5) {
            let mut client = Client::hello(stage.address).await;
            let mut bytes = 140_000u32.to_be_bytes().to_vec();
            bytes.resize(sent, 0);
            client.write(&bytes).await;
            client.assert_silent(Duration::from_millis(5)).await;
            silent.push(client);
        }
        for sequence_id in 0..10 {
            honest.publish(1, sequence_id, &vec![7; if sequence_id % 2 == 0 { 10 } else { 140_000 }]).await;
            let receipt = timeout(Duration::from_secs(1), honest.next_type()).await;
            assert_eq!(receipt.expect("publishing is stopped"), Some(Type::SendReceipt));
        }
    });
}

/// Peers that stall after most of a frame hold the memory for what they sent, and are disconnected when other
/// connections need it.
#[test]
fn half_frames_are_given_up_when_others_wait_for_their_memory() {
    let config =
        BrokerConfig { max_publish_buffer_bytes: 400_000, max_message_bytes: 150_000, ..BrokerConfig::default() };
    on_stage(config, NativeConfig::default(), async |stage| {
        let mut silent = Vec::new();
        for _ in 0..3 {
            let mut client = Client::hello(stage.address).await;
            let mut bytes = 140_000u32.to_be_bytes().to_vec();
            bytes.resize(130_000, 0);
            client.write(&bytes).await;
            silent.push(client);
        }
        until("the buffer is used up", async || stage.door.publish_buffer_bytes() >= 240_000).await;
        let mut honest = Client::hello(stage.address).await;
        honest.open_producer(1, "t").await;
        honest.publish(1, 0, &[7; 10]).await;
        assert_eq!(
            timeout(Duration::from_secs(15), honest.next_type()).await.expect("stopped"),
            Some(Type::SendReceipt)
        );
    });
}

#[test]
fn a_lost_connection_gives_back_what_it_held() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        client.open_consumer(2, "t").await;
        stage.bookie.hold(true);
        client.publish(1, 0, &[1; 1000]).await;
        until("a publish waits", async || stage.bookie.held() == 1).await;
        // The connection charges the publish at the end of its loop iteration, possibly on another thread.
        until("it is counted", async || stage.door.publish_buffer_bytes() > 1000).await;
        drop(client);
        until("the connection has ended", async || stage.door.stats().active == 0).await;
        assert_eq!(stage.door.publish_buffer_bytes(), 0);
        stage.bookie.hold(false); // The receipt has no connection to go to and is dropped.
        until("its producer and consumer are gone", async || {
            let stats = stage.stats("t").await;
            stats.publishers.is_empty() && stats.subscriptions["sub"].consumers.is_empty()
        })
        .await;
        assert_eq!(stage.entries("t").await, 1);
    });
}

#[test]
fn whoever_is_closed_by_the_broker_may_still_have_messages_on_the_way() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        client.open_consumer(2, "t").await;
        stage.unload("t").await;
        for _ in 0..2 {
            match client.next_command().await {
                Command::CloseProducer(close) => assert_eq!((close.producer_id, close.request_id), (1, NO_REQUEST)),
                Command::CloseConsumer(close) => assert_eq!((close.consumer_id, close.request_id), (2, NO_REQUEST)),
                other => panic!("unexpected {other:?}"),
            }
        }
        client.publish(1, 0, b"too late").await;
        client.say(flow(2, 10)).await;
        client.assert_alive().await;
        assert_eq!(stage.entries("t").await, 0);
        // The client may reopen the producer with the same id.
        client.open_producer(1, "t").await;
        client.publish(1, 0, b"again").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));

        let mut old = Client::connect(stage.address).await;
        old.say(hello(4)).await;
        assert_eq!(old.next_type().await, Some(Type::Connected));
        old.open_producer(1, "t").await;
        stage.unload("t").await;
        assert_eq!(old.next().await, Next::Closed);
    });
}

#[test]
fn receipts_come_before_a_topic_is_unloaded() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        client.publish(1, 0, b"x").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        stage.bookie.hold(true);
        for sequence_id in 1..5 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("all wait", async || stage.bookie.held() == 4).await;
        let broker = stage.broker.clone();
        let name = pulsar_proto::TopicName::parse("t").unwrap();
        let unloading = tokio::spawn(async move { broker.unload_topic(&name).await });
        // The topic accepts no more publishes, so the client resends this one after it reconnects.
        while takes_producers(&mut client).await {}
        client.publish(1, 5, b"x").await;
        stage.bookie.hold(false);
        for sequence_id in 1..5 {
            let Command::SendReceipt(receipt) = client.next_command().await else { panic!("not a receipt") };
            assert_eq!(receipt.sequence_id, sequence_id);
        }
        assert_eq!(client.next_type().await, Some(Type::CloseProducer));
        unloading.await.unwrap().unwrap();
        client.open_producer(1, "t").await;
        client.publish(1, 5, b"x").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
    });
}

/// Whether the topic accepts a new producer. It does not once it is closing.
async fn takes_producers(client: &mut Client) -> bool {
    client.say(producer(2, "t")).await;
    match client.next_command().await {
        Command::ProducerSuccess(_) => {
            let close = proto::CommandCloseProducer { producer_id: 2, request_id: 8, ..Default::default() };
            client.say(Command::CloseProducer(close)).await;
            assert_eq!(client.next_type().await, Some(Type::Success));
            true
        }
        Command::Error(refused) => {
            assert_eq!(refused.error(), proto::ServerError::ServiceNotReady);
            false
        }
        other => panic!("unexpected {other:?}"),
    }
}

#[test]
fn close_is_answered_after_the_receipts() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        stage.bookie.hold(true);
        for sequence_id in 0..5 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("all wait", async || stage.bookie.held() == 5).await;
        let close = proto::CommandCloseProducer { producer_id: 1, request_id: 9, ..Default::default() };
        client.say(Command::CloseProducer(close)).await;
        client.assert_silent(Duration::from_millis(50)).await;
        stage.bookie.hold(false);
        let mut got = Vec::new();
        while got.last() != Some(&Type::Success) {
            got.push(client.next_type().await.unwrap());
        }
        assert_eq!(got.len(), 6);
        // The producer id is now unknown.
        client.publish(1, 5, b"x").await;
        assert_eq!(client.next().await, Next::Closed);
    });
}

#[test]
fn two_requests_for_one_id() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        // Send everything in one write, so that each second request arrives while the first is in progress.
        let mut bytes = bytes::BytesMut::new();
        for command in [producer(1, "t"), producer(1, "t"), subscribe(2, "t"), subscribe(2, "t")] {
            pulsar_proto::frame::encode_command(command, &mut bytes);
        }
        client.write(&bytes).await;
        let mut got: Vec<String> = Vec::new();
        for _ in 0..4 {
            got.push(match client.next_command().await {
                Command::Error(error) => format!("{:?} {}", error.error(), error.message),
                other => format!("{:?}", other.command_type()),
            });
        }
        got.sort();
        assert_eq!(
            got,
            [
                "ProducerSuccess",
                "ServiceNotReady Consumer is already present on the connection",
                "ServiceNotReady Producer is already present on the connection",
                "Success",
            ]
        );
    });
}

fn impatient() -> BrokerConfig {
    BrokerConfig { keep_alive_interval: Duration::from_millis(1500), ..BrokerConfig::default() }
}

#[test]
fn silent_peers_are_given_up() {
    on_stage(impatient(), NativeConfig::default(), async |stage| {
        let mut mute = Client::connect(stage.address).await;
        assert_eq!(mute.next().await, Next::Closed);
        assert_eq!(stage.door.stats().refused, 1);

        let mut deaf = Client::hello(stage.address).await;
        assert_eq!(deaf.next_type().await, Some(Type::Ping));
        assert_eq!(deaf.next().await, Next::Closed);

        let mut alive = Client::hello(stage.address).await;
        for _ in 0..3 {
            assert_eq!(alive.next_type().await, Some(Type::Ping));
            alive.say(Command::Pong(proto::CommandPong {})).await;
        }
    });
}

#[test]
fn a_peer_we_do_not_read_is_not_called_silent() {
    let config = BrokerConfig { max_pending_publishes_per_connection: 1, ..impatient() };
    on_stage(config, NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        stage.bookie.hold(true);
        client.publish(1, 0, b"x").await;
        until("it is paused", async || stage.door.stats().paused == 1).await;
        sleep(impatient().keep_alive_interval * 9 / 2).await;
        stage.bookie.release(1);
        let mut got = Vec::new();
        while got.last() != Some(&Type::SendReceipt) {
            got.push(
                client
                    .next_type()
                    .await
                    .expect("the connection was closed although the broker was the one not reading"),
            );
        }
    });
}

#[test]
fn a_stop_does_not_wait_long_for_peers_that_do_not_hang_up() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let _deaf = Client::hello(stage.address).await;
        let stopped = timeout(Duration::from_millis(700), stage.door.stop()).await;
        stopped.expect("a peer must not delay shutdown by a second");
    });
}

#[test]
fn who_looks_for_a_coordinator_of_transactions_is_refused_at_once() {
    use proto::command_lookup_topic_response::LookupType;
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        let coordinators = "persistent://pulsar/system/transaction_coordinator_assign";
        for topic in [coordinators.to_owned(), format!("{coordinators}-partition-0")] {
            client.say(proto::CommandLookupTopic { topic, request_id: 7, ..Default::default() }).await;
            let Command::LookupTopicResponse(answer) = client.next_command().await else { panic!("not an answer") };
            assert_eq!((answer.request_id, answer.response()), (7, LookupType::Failed));
            // Clients retry after most other error codes.
            assert_eq!(answer.error(), proto::ServerError::NotAllowedError);
        }
        assert_eq!(
            stage.broker.owned_bundles(),
            [""; 0],
            "the coordinators' bundles must stay free for another broker"
        );
    });
}

#[test]
fn what_is_stored_when_the_broker_stops_has_its_receipt() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let mut client = Client::hello(stage.address).await;
        client.open_producer(1, "t").await;
        client.open_consumer(2, "t").await;
        // The consumer reads nothing yet, so more output than the socket accepts is queued ahead of the receipts.
        client.say(flow(2, 1000)).await;
        let large = vec![0; 1024 * 1024];
        for sequence_id in 0..10 {
            client.publish(1, sequence_id, &large).await;
        }
        // Otherwise some large messages would be held, and be counted as small ones that have not arrived yet.
        until("the large ones are stored", async || stage.entries("t").await == 10).await;
        let Stage { door: server, broker, bookie, .. } = stage;
        bookie.hold(true);
        for sequence_id in 10..20 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("they are on their way", async || bookie.held() >= 10).await;
        let stopping = tokio::spawn(async move {
            broker.send_clients_away().await;
            server.stop().await;
        });
        sleep(Duration::from_millis(50)).await;
        client.publish(1, 20, b"too late").await;
        bookie.hold(false);
        let mut heard = Vec::new();
        while let Next::Frame(frame) = client.next().await {
            match frame.command {
                Command::SendReceipt(receipt) => heard.push(receipt.sequence_id.to_string()),
                Command::CloseProducer(_) => heard.push("closed".to_owned()),
                Command::Message(_) | Command::CloseConsumer(_) => {}
                other => panic!("unexpected {other:?}"),
            }
        }
        let expected = (0..20).map(|id| id.to_string()).chain(["closed".to_owned()]);
        assert_eq!(heard, expected.collect::<Vec<_>>());
        drop(client);
        stopping.await.unwrap();
    });
}

#[test]
fn stopping_ends_every_connection() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let Stage { door: server, address, .. } = stage;
        let mut client = Client::hello(address).await;
        client.open_producer(1, "t").await;
        let idle = Client::connect(address).await;
        until("both are known", async || server.stats().active == 2).await;
        let stats = server.stats_source();
        let stopped = tokio::spawn(server.stop());
        assert_eq!(client.next().await, Next::Closed);
        drop((client, idle));
        stopped.await.unwrap();
        assert_eq!(stats().active, 0);
        assert!(tokio::net::TcpStream::connect(address).await.is_err());
    });
}

#[test]
fn who_is_active_is_told_to_peers_that_know_the_word() {
    use proto::command_subscribe::SubType;
    let config = BrokerConfig { active_consumer_failover_delay: Duration::ZERO, ..BrokerConfig::default() };
    on_stage(config, NativeConfig::default(), async |stage| {
        let subscribe = |consumer_id| {
            let Command::Subscribe(mut subscribe) = subscribe(consumer_id, "t") else { panic!("not SUBSCRIBE") };
            subscribe.sub_type = SubType::Failover as i32;
            Command::Subscribe(subscribe)
        };
        for (version, knows) in [(12, true), (11, false)] {
            let mut client = Client::connect(stage.address).await;
            client.say(hello(version)).await;
            assert_eq!(client.next_type().await, Some(Type::Connected));
            client.say(subscribe(3)).await;
            let mut got = vec![client.next_command().await];
            if knows {
                got.push(client.next_command().await);
            }
            let told = got.iter().find_map(|command| match command {
                Command::ActiveConsumerChange(change) => Some((change.consumer_id, change.is_active())),
                _ => None,
            });
            assert_eq!(told, knows.then_some((3, true)));
            client.assert_alive().await;
        }
    });
}

#[test]
fn after_a_seek_only_clients_that_can_are_told_to_come_back_at_once() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        for (client_version, at_once) in
            [("Pulsar-CPP-v4.2.0", true), ("Pulsar-Java-v4.0.1", false), ("Pulsar Go 0.14.0", false)]
        {
            let mut client = Client::connect(stage.address).await;
            let Command::Connect(mut connect) = hello(21).into() else { unreachable!("the command is a CONNECT") };
            connect.client_version = client_version.to_owned();
            client.say(Command::Connect(connect)).await;
            assert_eq!(client.next_type().await, Some(Type::Connected));
            client.open_consumer(5, "t").await;
            client.say(proto::CommandSeek { consumer_id: 5, request_id: 9, ..seek_to_start() }).await;
            let Command::CloseConsumer(close) = client.next_command().await else { panic!("not a close") };
            assert_eq!(close.request_id, NO_REQUEST);
            let url = at_once.then(|| BrokerConfig::default().service_url);
            assert_eq!(close.assigned_broker_service_url, url, "{client_version}");
            // The consumer resubscribes before the seek is answered. It is accepted after that response and starts at
            // the new position.
            client.say(subscribe(5, "t")).await;
            assert_eq!(client.next_type().await, Some(Type::Success));
            assert_eq!(client.next_type().await, Some(Type::Success));
        }
    });
}

fn seek_to_start() -> proto::CommandSeek {
    let start = proto::MessageIdData { ledger_id: u64::MAX, entry_id: u64::MAX, ..Default::default() };
    proto::CommandSeek { message_id: Some(start), ..Default::default() }
}
