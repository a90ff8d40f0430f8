//! Message flow through the listener: publishing, delivery, back-pressure, keepalive and shutdown.

use std::time::Duration;

use broker::BrokerConfig;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::{Command, NO_REQUEST, proto};
use tokio::time::{sleep, timeout};

use super::super::PulsarListenerConfig;
use super::client::{Client, Next, block, connect_command, flow, producer, send, subscribe};
use super::fixture::{Fixture, until, with_fixture};

#[test]
fn the_handshake_matches_pulsar() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        for (version, agreed) in [(21, 21), (22, 21), (4, 4), (0, 0)] {
            let mut client = Client::connect(fixture.address).await;
            client.send_command(connect_command(version)).await;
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
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let sizes = [0, 1, 100, 500, 600, 5_000, 70_000, 300_000, 5 * 1024 * 1024 - 100];
        let payloads: Vec<Vec<u8>> = sizes.iter().map(|size| (0..*size).map(|n| n as u8).collect()).collect();
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        for (sequence_id, payload) in payloads.iter().enumerate() {
            client.publish(1, sequence_id as u64, payload).await;
        }
        for sequence_id in 0..payloads.len() {
            let Command::SendReceipt(receipt) = client.next_command().await else { panic!("not a receipt") };
            assert_eq!((receipt.producer_id, receipt.sequence_id), (1, sequence_id as u64));
            assert_eq!(receipt.message_id.unwrap().entry_id, sequence_id as u64);
        }
        assert_eq!(fixture.network.used_bytes(), 0);

        let mut consumer = Client::handshake(fixture.address).await;
        consumer.open_consumer(5, "t").await;
        consumer.send_command(flow(5, 1000)).await;
        for (index, payload) in payloads.iter().enumerate() {
            let Next::Frame(frame) = consumer.next().await else { panic!("closed") };
            let Command::Message(message) = frame.command else { panic!("not a message") };
            assert_eq!((message.consumer_id, message.message_id.entry_id), (5, index as u64));
            assert_eq!(frame.payload.unwrap(), block(payload));
        }
        consumer.assert_alive().await;
        let stats = fixture.listener.stats();
        assert!(stats.bytes_in > 5 << 20 && stats.bytes_out > 5 << 20);
        assert_eq!((stats.opened, stats.active, stats.handshakes), (2, 2, 2));
    });
}

#[test]
fn peers_before_version_11_get_messages_without_checksum() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        client.publish(1, 0, b"hello").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        let mut old = Client::connect(fixture.address).await;
        old.send_command(connect_command(10)).await;
        assert_eq!(old.next_type().await, Some(Type::Connected));
        old.open_consumer(1, "t").await;
        old.send_command(flow(1, 1)).await;
        let Next::Frame(frame) = old.next().await else { panic!("closed") };
        assert_eq!(frame.payload.unwrap().bytes(), &block(b"hello").without_checksum());
    });
}

#[test]
fn too_many_unanswered_publishes_stop_the_reading_and_half_of_them_start_it_again() {
    let config = BrokerConfig { max_pending_publishes_per_connection: 10, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        let mut other = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        fixture.bookie.hold_adds();
        for sequence_id in 0..30 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("ten publishes wait", async || fixture.bookie.held_adds() == 10).await;
        until("the connection is paused", async || fixture.listener.stats().paused == 1).await;
        client.send_command(Command::Ping(proto::CommandPing {})).await;
        client.assert_silent(Duration::from_millis(50)).await;
        other.assert_alive().await;

        fixture.bookie.release_adds(4);
        for _ in 0..4 {
            assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        }
        assert_eq!(fixture.bookie.held_adds(), 6);
        fixture.bookie.release_adds(1);
        until("ten publishes wait again", async || fixture.bookie.held_adds() == 10).await;
        let mut receipts = 4;
        fixture.bookie.resume_adds();
        // The PONG comes when the connection is read again.
        let mut pongs = 0;
        while (receipts, pongs) != (30, 1) {
            match client.next_type().await {
                Some(Type::SendReceipt) => receipts += 1,
                Some(Type::Pong) => pongs += 1,
                other => panic!("unexpected {other:?}"),
            }
        }
        until("nothing is pending", async || fixture.network.used_bytes() == 0 && fixture.listener.stats().paused == 0)
            .await;
    });
}

/// Clients size chunks by the payload alone, so a chunk with its metadata may exceed the maximum message size.
#[test]
fn only_chunks_may_be_larger_than_a_message() {
    let config = BrokerConfig { max_message_bytes: 1000, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        for (is_chunk, size, expected) in
            [(true, 1000, Type::SendReceipt), (false, 1000, Type::SendError), (false, 900, Type::SendReceipt)]
        {
            let send = proto::CommandSend { is_chunk: Some(is_chunk), ..send(1, 0) };
            client.send_with_payload(send, block(&vec![7; size]).bytes()).await;
            assert_eq!(client.next_type().await, Some(expected), "chunk {is_chunk}, {size} bytes");
        }
    });
}

#[test]
fn a_full_publish_buffer_pauses_all_producers() {
    let config =
        BrokerConfig { max_publish_buffer_bytes: 400_000, max_message_bytes: 150_000, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut clients = Vec::new();
        for _ in 0..8 {
            let mut client = Client::handshake(fixture.address).await;
            client.open_producer(1, "t").await;
            clients.push(client);
        }
        fixture.bookie.hold_adds();
        for (index, client) in clients.iter_mut().enumerate() {
            client.publish(1, 0, &vec![7; 140_000]).await;
            // Otherwise the partial frames of later clients could take the memory that the second one needs.
            if index < 2 {
                until("it is read whole", async || fixture.bookie.held_adds() == index + 1).await;
            }
        }
        until("the buffer is full", async || fixture.bookie.held_adds() == 2).await;
        until("the others are paused", async || {
            fixture.listener.stats().paused == 7 || fixture.listener.stats().paused == 8
        })
        .await;
        assert!(fixture.network.used_bytes() <= 400_000);
        // A connection without producers is not paused.
        Client::handshake(fixture.address).await.assert_alive().await;
        // Each receipt frees memory for the next client.
        for _ in 0..8 {
            until("one waits for its receipt", async || fixture.bookie.held_adds() > 0).await;
            fixture.bookie.release_adds(1);
        }
        for client in &mut clients {
            assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        }
        until("the buffer is empty", async || fixture.network.used_bytes() == 0).await;
    });
}

#[test]
fn listeners_share_one_publish_buffer() {
    let config =
        BrokerConfig { max_publish_buffer_bytes: 400_000, max_message_bytes: 150_000, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let other = super::fixture::listen(&fixture.network, PulsarListenerConfig::default());
        let mut firsts = [Client::handshake(fixture.address).await, Client::handshake(fixture.address).await];
        let mut second = Client::handshake(other.local_addresses()[0]).await;
        for first in &mut firsts {
            first.open_producer(1, "t").await;
        }
        second.open_producer(1, "t").await;
        fixture.bookie.hold_adds();
        // One listener can use more than half of the buffer, and then the other one waits.
        for first in &mut firsts {
            first.publish(1, 0, &vec![7; 140_000]).await;
        }
        until("both are read", async || fixture.bookie.held_adds() == 2).await;
        second.publish(1, 0, &vec![7; 140_000]).await;
        until("the other listener pauses", async || other.stats().paused == 1).await;
        assert_eq!(fixture.bookie.held_adds(), 2);
        fixture.bookie.resume_adds();
        assert_eq!(second.next_type().await, Some(Type::SendReceipt));
    });
}

/// Peers that announce large frames and then stall hold almost no memory and do not block publishing.
#[test]
fn announced_frames_that_never_arrive_block_no_producer() {
    let config =
        BrokerConfig { max_publish_buffer_bytes: 400_000, max_message_bytes: 150_000, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut honest = Client::handshake(fixture.address).await;
        honest.open_producer(1, "t").await;
        let mut silent = Vec::new();
        for sent in [4, 1000, 5000].repeat(5) {
            let mut client = Client::handshake(fixture.address).await;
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
fn partial_frames_are_dropped_when_others_wait_for_their_memory() {
    let config =
        BrokerConfig { max_publish_buffer_bytes: 400_000, max_message_bytes: 150_000, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut silent = Vec::new();
        for _ in 0..3 {
            let mut client = Client::handshake(fixture.address).await;
            let mut bytes = 140_000u32.to_be_bytes().to_vec();
            bytes.resize(130_000, 0);
            client.write(&bytes).await;
            silent.push(client);
        }
        until("the buffer is used up", async || fixture.network.used_bytes() >= 240_000).await;
        let mut honest = Client::handshake(fixture.address).await;
        honest.open_producer(1, "t").await;
        honest.publish(1, 0, &[7; 10]).await;
        assert_eq!(
            timeout(Duration::from_secs(15), honest.next_type()).await.expect("stopped"),
            Some(Type::SendReceipt)
        );
    });
}

#[test]
fn a_lost_connection_releases_its_resources() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        client.open_consumer(2, "t").await;
        fixture.bookie.hold_adds();
        client.publish(1, 0, &[1; 1000]).await;
        until("a publish waits", async || fixture.bookie.held_adds() == 1).await;
        // The connection charges the publish at the end of its loop iteration, possibly on another thread.
        until("it is counted", async || fixture.network.used_bytes() > 1000).await;
        drop(client);
        until("the connection has ended", async || fixture.listener.stats().active == 0).await;
        assert_eq!(fixture.network.used_bytes(), 0);
        fixture.bookie.resume_adds(); // The receipt has no connection to go to and is dropped.
        until("its producer and consumer are gone", async || {
            let stats = fixture.stats("t").await;
            stats.publishers.is_empty() && stats.subscriptions["sub"].consumers.is_empty()
        })
        .await;
        assert_eq!(fixture.entries("t").await, 1);
    });
}

#[test]
fn commands_in_flight_after_a_close_by_the_broker_are_ignored() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        client.open_consumer(2, "t").await;
        fixture.unload("t").await;
        for _ in 0..2 {
            match client.next_command().await {
                Command::CloseProducer(close) => assert_eq!((close.producer_id, close.request_id), (1, NO_REQUEST)),
                Command::CloseConsumer(close) => assert_eq!((close.consumer_id, close.request_id), (2, NO_REQUEST)),
                other => panic!("unexpected {other:?}"),
            }
        }
        client.publish(1, 0, b"too late").await;
        client.send_command(flow(2, 10)).await;
        client.assert_alive().await;
        assert_eq!(fixture.entries("t").await, 0);
        // The client may reopen the producer with the same id.
        client.open_producer(1, "t").await;
        client.publish(1, 0, b"again").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));

        let mut old = Client::connect(fixture.address).await;
        old.send_command(connect_command(4)).await;
        assert_eq!(old.next_type().await, Some(Type::Connected));
        old.open_producer(1, "t").await;
        fixture.unload("t").await;
        assert_eq!(old.next().await, Next::Closed);
    });
}

#[test]
fn receipts_come_before_a_topic_is_unloaded() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        client.publish(1, 0, b"x").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        fixture.bookie.hold_adds();
        for sequence_id in 1..5 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("all wait", async || fixture.bookie.held_adds() == 4).await;
        let broker = fixture.broker.clone();
        let name = pulsar_proto::TopicName::parse("t").unwrap();
        let unloading = tokio::spawn(async move { broker.unload_topic(&name).await });
        // The topic accepts no more publishes, so the client resends this one after it reconnects.
        while takes_producers(&mut client).await {}
        client.publish(1, 5, b"x").await;
        fixture.bookie.resume_adds();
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

#[test]
fn a_close_is_answered_although_a_closing_topic_has_ignored_the_last_publish() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut other = Client::handshake(fixture.address).await;
        other.open_producer(1, "t").await;
        other.publish(1, 0, b"x").await;
        assert_eq!(other.next_type().await, Some(Type::SendReceipt));
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        // The topic keeps its producers until this publish is answered.
        fixture.bookie.hold_adds();
        other.publish(1, 1, b"x").await;
        until("it waits", async || fixture.bookie.held_adds() == 1).await;
        let closing = async {
            while takes_producers(&mut client).await {}
            client.publish(1, 0, b"ignored").await;
            let close = proto::CommandCloseProducer { producer_id: 1, request_id: 9, ..Default::default() };
            client.send_command(Command::CloseProducer(close)).await;
            assert_eq!(client.next_type().await, Some(Type::Success));
            fixture.bookie.resume_adds();
        };
        tokio::join!(fixture.unload("t"), closing);
        until("all memory is free", async || fixture.network.used_bytes() == 0).await;
    });
}

/// Whether the topic accepts a new producer. It does not once it is closing.
async fn takes_producers(client: &mut Client) -> bool {
    client.send_command(producer(2, "t")).await;
    match client.next_command().await {
        Command::ProducerSuccess(_) => {
            let close = proto::CommandCloseProducer { producer_id: 2, request_id: 8, ..Default::default() };
            client.send_command(Command::CloseProducer(close)).await;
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
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        fixture.bookie.hold_adds();
        for sequence_id in 0..5 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("all wait", async || fixture.bookie.held_adds() == 5).await;
        let close = proto::CommandCloseProducer { producer_id: 1, request_id: 9, ..Default::default() };
        client.send_command(Command::CloseProducer(close)).await;
        client.assert_silent(Duration::from_millis(50)).await;
        fixture.bookie.resume_adds();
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
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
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

fn short_keepalive() -> BrokerConfig {
    BrokerConfig { keep_alive_interval: Duration::from_millis(1500), ..BrokerConfig::default() }
}

#[test]
fn silent_peers_are_disconnected() {
    with_fixture(short_keepalive(), PulsarListenerConfig::default(), async |fixture| {
        let mut mute = Client::connect(fixture.address).await;
        assert_eq!(mute.next().await, Next::Closed);
        assert_eq!(fixture.listener.stats().refused, 1);

        let mut deaf = Client::handshake(fixture.address).await;
        assert_eq!(deaf.next_type().await, Some(Type::Ping));
        assert_eq!(deaf.next().await, Next::Closed);

        let mut alive = Client::handshake(fixture.address).await;
        for _ in 0..3 {
            assert_eq!(alive.next_type().await, Some(Type::Ping));
            alive.send_command(Command::Pong(proto::CommandPong {})).await;
        }
    });
}

#[test]
fn a_paused_connection_does_not_time_out() {
    let config = BrokerConfig { max_pending_publishes_per_connection: 1, ..short_keepalive() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        fixture.bookie.hold_adds();
        client.publish(1, 0, b"x").await;
        until("it is paused", async || fixture.listener.stats().paused == 1).await;
        sleep(short_keepalive().keep_alive_interval * 9 / 2).await;
        fixture.bookie.release_adds(1);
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
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let _deaf = Client::handshake(fixture.address).await;
        let stopped = timeout(Duration::from_millis(700), fixture.listener.stop()).await;
        stopped.expect("a peer must not delay shutdown by a second");
    });
}

#[test]
fn a_coordinator_lookup_is_refused_when_transactions_are_disabled() {
    use proto::command_lookup_topic_response::LookupType;
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        let coordinators = "persistent://pulsar/system/transaction_coordinator_assign";
        for topic in [coordinators.to_owned(), format!("{coordinators}-partition-0")] {
            client.send_command(proto::CommandLookupTopic { topic, request_id: 7, ..Default::default() }).await;
            let Command::LookupTopicResponse(answer) = client.next_command().await else { panic!("not an answer") };
            assert_eq!((answer.request_id, answer.response()), (7, LookupType::Failed));
            // Clients retry after most other error codes.
            assert_eq!(answer.error(), proto::ServerError::NotAllowedError);
        }
        assert_eq!(
            fixture.broker.owned_bundles(),
            [""; 0],
            "the coordinators' bundles must stay free for another broker"
        );
    });
}

#[test]
fn messages_stored_during_shutdown_get_their_receipts() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        client.open_consumer(2, "t").await;
        // The consumer reads nothing yet, so more output than the socket accepts is queued ahead of the receipts.
        client.send_command(flow(2, 1000)).await;
        let large = vec![0; 1024 * 1024];
        for sequence_id in 0..10 {
            client.publish(1, sequence_id, &large).await;
        }
        // Otherwise some large messages would be held, and be counted as small ones that have not arrived yet.
        until("the large ones are stored", async || fixture.entries("t").await == 10).await;
        let Fixture { listener: server, broker, bookie, .. } = fixture;
        bookie.hold_adds();
        for sequence_id in 10..20 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("they are on their way", async || bookie.held_adds() >= 10).await;
        let stopping = tokio::spawn(async move {
            broker.close_clients().await;
            server.stop().await;
        });
        sleep(Duration::from_millis(50)).await;
        client.publish(1, 20, b"too late").await;
        bookie.resume_adds();
        let mut received = Vec::new();
        while let Next::Frame(frame) = client.next().await {
            match frame.command {
                Command::SendReceipt(receipt) => received.push(receipt.sequence_id.to_string()),
                Command::CloseProducer(_) => received.push("closed".to_owned()),
                Command::Message(_) | Command::CloseConsumer(_) => {}
                other => panic!("unexpected {other:?}"),
            }
        }
        let expected = (0..20).map(|id| id.to_string()).chain(["closed".to_owned()]);
        assert_eq!(received, expected.collect::<Vec<_>>());
        drop(client);
        stopping.await.unwrap();
    });
}

#[test]
fn stopping_ends_every_connection() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let Fixture { listener: server, address, .. } = fixture;
        let mut client = Client::handshake(address).await;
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
fn active_consumer_changes_are_sent_only_to_clients_that_support_them() {
    use proto::command_subscribe::SubType;
    let config = BrokerConfig { active_consumer_failover_delay: Duration::ZERO, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let subscribe = |consumer_id| {
            let Command::Subscribe(mut subscribe) = subscribe(consumer_id, "t") else { panic!("not SUBSCRIBE") };
            subscribe.sub_type = SubType::Failover as i32;
            Command::Subscribe(subscribe)
        };
        for (version, knows) in [(12, true), (11, false)] {
            let mut client = Client::connect(fixture.address).await;
            client.send_command(connect_command(version)).await;
            assert_eq!(client.next_type().await, Some(Type::Connected));
            client.send_command(subscribe(3)).await;
            let mut got = vec![client.next_command().await];
            if knows {
                got.push(client.next_command().await);
            }
            let notified = got.iter().find_map(|command| match command {
                Command::ActiveConsumerChange(change) => Some((change.consumer_id, change.is_active())),
                _ => None,
            });
            assert_eq!(notified, knows.then_some((3, true)));
            client.assert_alive().await;
        }
    });
}

#[test]
fn after_a_seek_no_client_is_asked_to_reconnect_immediately() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        for client_version in ["Pulsar-CPP-v4.2.0", "Pulsar-Java-v4.0.1", "Pulsar Go 0.14.0"] {
            let mut client = Client::connect(fixture.address).await;
            let Command::Connect(mut connect) = connect_command(21).into() else {
                unreachable!("the command is a CONNECT")
            };
            connect.client_version = client_version.to_owned();
            client.send_command(Command::Connect(connect)).await;
            assert_eq!(client.next_type().await, Some(Type::Connected));
            client.open_consumer(5, "t").await;
            client.send_command(proto::CommandSeek { consumer_id: 5, request_id: 9, ..seek_to_start() }).await;
            let Command::CloseConsumer(close) = client.next_command().await else { panic!("not a close") };
            assert_eq!(close.request_id, NO_REQUEST);
            assert_eq!(close.assigned_broker_service_url, None, "{client_version}");
            // The consumer resubscribes before the seek is answered. It is accepted after that response and starts at
            // the new position.
            client.send_command(subscribe(5, "t")).await;
            assert_eq!(client.next_type().await, Some(Type::Success));
            assert_eq!(client.next_type().await, Some(Type::Success));
        }
    });
}

fn seek_to_start() -> proto::CommandSeek {
    let start = proto::MessageIdData { ledger_id: u64::MAX, entry_id: u64::MAX, ..Default::default() };
    proto::CommandSeek { message_id: Some(start), ..Default::default() }
}
