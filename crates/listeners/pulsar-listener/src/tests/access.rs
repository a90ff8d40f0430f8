//! Producer access modes, and conflicts over a producer name or a subscription.

use std::time::Duration;

use broker::BrokerConfig;
use pulsar_proto::Command;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{self, ProducerAccessMode, ServerError};

use super::super::PulsarListenerConfig;
use super::client::{Client, Next, block, send, subscribe};
use super::fixture::with_fixture;

fn named(producer_id: u64, name: &str, mode: ProducerAccessMode) -> Command {
    proto::CommandProducer {
        topic: "t".into(),
        producer_id,
        request_id: 100 + producer_id,
        producer_name: Some(name.into()),
        producer_access_mode: Some(mode as i32),
        ..Default::default()
    }
    .into()
}

/// Formats a response as one line, with `ready`, `queued` or the error code.
fn line(answer: Command) -> String {
    match answer {
        Command::ProducerSuccess(success) => {
            let state = if success.producer_ready() { "ready" } else { "queued" };
            format!("{} {state} {} {:?}", success.request_id, success.producer_name, success.topic_epoch)
        }
        Command::Error(error) => format!("{} {:?}", error.request_id, error.error()),
        other => format!("{:?}", other.command_type()),
    }
}

#[test]
fn a_waiting_producer_is_answered_when_queued_and_when_ready() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.send_command(named(1, "a", ProducerAccessMode::Exclusive)).await;
        assert_eq!(line(client.next_command().await), "101 ready a Some(0)");
        client.send_command(named(2, "b", ProducerAccessMode::Exclusive)).await;
        assert_eq!(line(client.next_command().await), format!("102 {:?}", ServerError::ProducerFenced));
        client.send_command(named(3, "c", ProducerAccessMode::Shared)).await;
        assert_eq!(line(client.next_command().await), format!("103 {:?}", ServerError::ProducerBusy));
        for (producer_id, name) in [(4, "d"), (5, "e")] {
            client.send_command(named(producer_id, name, ProducerAccessMode::WaitForExclusive)).await;
            assert_eq!(line(client.next_command().await), format!("10{producer_id} queued {name} None"));
        }
        // Producer 4 stops waiting.
        let close = |producer_id| proto::CommandCloseProducer { producer_id, request_id: 7, ..Default::default() };
        client.send_command(Command::CloseProducer(close(4))).await;
        assert_eq!(client.next_type().await, Some(Type::Success));
        client.send_command(Command::CloseProducer(close(1))).await;
        let mut responses = [line(client.next_command().await), line(client.next_command().await)];
        responses.sort();
        assert_eq!(responses, ["105 ready e Some(1)", "Success"]);
        client.publish(5, 0, b"x").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
    });
}

#[test]
fn a_name_is_free_when_the_connection_that_has_it_is_dead() {
    let config = BrokerConfig { connection_liveness_check_timeout: Duration::from_secs(2), ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let (mut old, mut new) = (Client::handshake(fixture.address).await, Client::handshake(fixture.address).await);
        old.send_command(named(1, "a", ProducerAccessMode::Shared)).await;
        assert_eq!(line(old.next_command().await), "101 ready a None");
        // The old connection answers the ping and keeps the name.
        new.send_command(named(2, "a", ProducerAccessMode::Shared)).await;
        assert_eq!(old.next_type().await, Some(Type::Ping));
        old.send_command(Command::Pong(proto::CommandPong {})).await;
        assert_eq!(line(new.next_command().await), format!("102 {:?}", ServerError::ProducerBusy));
        // The old connection does not answer and is closed.
        new.send_command(named(3, "a", ProducerAccessMode::Shared)).await;
        assert_eq!(old.next_type().await, Some(Type::Ping));
        assert_eq!(line(new.next_command().await), "103 ready a None");
        assert_eq!(old.next().await, Next::Closed);
        new.publish(3, 0, b"x").await;
        assert_eq!(new.next_type().await, Some(Type::SendReceipt));
    });
}

/// A dead connection does not block a subscription, whether its consumer is exclusive or holds sticky hash ranges.
#[test]
fn a_subscription_is_free_when_the_connection_that_has_it_is_dead() {
    use proto::command_subscribe::SubType;
    let config = BrokerConfig { connection_liveness_check_timeout: Duration::from_secs(2), ..BrokerConfig::default() };
    let of_type = |sub_type, consumer_id| {
        let Command::Subscribe(mut request) = subscribe(consumer_id, "t") else { panic!("not SUBSCRIBE") };
        request.sub_type = sub_type as i32;
        if sub_type == SubType::KeyShared {
            request.key_shared_meta = Some(proto::KeySharedMeta {
                key_shared_mode: proto::KeySharedMode::Sticky as i32,
                hash_ranges: vec![proto::IntRange { start: 0, end: 100 }],
                ..Default::default()
            });
        }
        Command::Subscribe(request)
    };
    for (sub_type, refusal) in
        [(SubType::Exclusive, ServerError::ConsumerBusy), (SubType::KeyShared, ServerError::ConsumerAssignError)]
    {
        with_fixture(config.clone(), PulsarListenerConfig::default(), async |fixture| {
            let (mut old, mut new) =
                (Client::handshake(fixture.address).await, Client::handshake(fixture.address).await);
            old.send_command(of_type(sub_type, 1)).await;
            assert_eq!(old.next_type().await, Some(Type::Success));
            // A conflict on the same connection needs no liveness check.
            old.send_command(of_type(sub_type, 9)).await;
            let Command::Error(error) = old.next_command().await else { panic!("not an error") };
            assert_eq!(error.error(), refusal, "{}", error.message);
            // The old connection answers the ping and stays.
            new.send_command(of_type(sub_type, 2)).await;
            assert_eq!(old.next_type().await, Some(Type::Ping));
            old.send_command(Command::Pong(proto::CommandPong {})).await;
            let Command::Error(error) = new.next_command().await else { panic!("not an error") };
            assert_eq!(error.error(), refusal, "{}", error.message);
            // The old connection does not answer and is closed.
            new.send_command(of_type(sub_type, 3)).await;
            assert_eq!(old.next_type().await, Some(Type::Ping));
            assert_eq!(new.next_type().await, Some(Type::Success));
            assert_eq!(old.next().await, Next::Closed);
        });
    }
}

#[test]
fn non_persistent_publishes_over_the_limit_are_dropped_in_order() {
    let config = BrokerConfig { max_non_persistent_pending_per_connection: 2, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "non-persistent://public/default/t").await;
        let mut burst = bytes::BytesMut::new();
        let block = block(b"x");
        for sequence_id in 0..100 {
            pulsar_proto::frame::encode_payload_command(send(1, sequence_id), block.bytes().len(), &mut burst);
            burst.extend_from_slice(block.bytes());
        }
        client.write(&burst).await;
        let mut dropped = 0;
        for sequence_id in 0..100 {
            let Command::SendReceipt(receipt) = client.next_command().await else { panic!("not a receipt") };
            assert_eq!(receipt.sequence_id, sequence_id);
            let id = receipt.message_id.unwrap();
            match (id.ledger_id, id.entry_id) {
                (0, 0) => {}
                (u64::MAX, u64::MAX) => dropped += 1,
                other => panic!("receipt names {other:?}"),
            }
        }
        // The exact number depends on timing, but a burst of 100 cannot fit completely.
        assert!((1..=97).contains(&dropped), "{dropped} dropped");
    });
}
