//! The transaction commands of the binary protocol.

use broker::{BrokerConfig, TransactionsConfig};
use pulsar_proto::proto::{self, ServerError, TxnAction};
use pulsar_proto::{Command, PayloadBlock};

use super::super::PulsarListenerConfig;
use super::client::{Client, Next, flow, send};
use super::fixture::with_fixture;

fn with_coordinators() -> BrokerConfig {
    BrokerConfig { transactions: Some(TransactionsConfig { max_active: Some(1) }), ..BrokerConfig::default() }
}

pub(super) async fn connect(client: &mut Client, tc_id: u64) -> Option<ServerError> {
    client
        .send_command(Command::TcClientConnectRequest(proto::CommandTcClientConnectRequest { request_id: 1, tc_id }))
        .await;
    let Command::TcClientConnectResponse(answer) = client.next_command().await else { panic!("not an answer") };
    answer.error.is_some().then(|| answer.error())
}

pub(super) async fn begin(client: &mut Client) -> u64 {
    let begin = proto::CommandNewTxn { request_id: 2, txn_ttl_millis: Some(60_000), tc_id: Some(0) };
    client.send_command(Command::NewTxn(begin)).await;
    let Command::NewTxnResponse(answer) = client.next_command().await else { panic!("not an answer") };
    assert_eq!((answer.request_id, answer.txnid_most_bits, answer.error), (2, Some(0), None));
    answer.txnid_least_bits.unwrap()
}

pub(super) async fn join(client: &mut Client, id: u64, topic: &str) -> Option<ServerError> {
    let join = proto::CommandAddPartitionToTxn {
        request_id: 3,
        txnid_least_bits: Some(id),
        txnid_most_bits: Some(0),
        partitions: vec![topic.to_owned()],
    };
    client.send_command(Command::AddPartitionToTxn(join)).await;
    let Command::AddPartitionToTxnResponse(answer) = client.next_command().await else { panic!("not an answer") };
    answer.error.is_some().then(|| answer.error())
}

pub(super) async fn join_subscription(client: &mut Client, id: u64, topic: &str) -> Option<ServerError> {
    let join = proto::CommandAddSubscriptionToTxn {
        request_id: 10,
        txnid_least_bits: Some(id),
        txnid_most_bits: Some(0),
        subscription: vec![proto::Subscription { topic: topic.to_owned(), subscription: "s".to_owned() }],
    };
    client.send_command(Command::AddSubscriptionToTxn(join)).await;
    let Command::AddSubscriptionToTxnResponse(answer) = client.next_command().await else { panic!("not an answer") };
    assert_eq!(answer.request_id, 10);
    answer.error.is_some().then(|| answer.error())
}

pub(super) async fn end(client: &mut Client, id: u64, action: TxnAction) -> Option<ServerError> {
    let end = proto::CommandEndTxn {
        request_id: 4,
        txnid_least_bits: Some(id),
        txnid_most_bits: Some(0),
        txn_action: Some(action as i32),
    };
    client.send_command(Command::EndTxn(end)).await;
    let Command::EndTxnResponse(answer) = client.next_command().await else { panic!("not an answer") };
    answer.error.is_some().then(|| answer.error())
}

/// Where a client puts the transaction id of a message.
#[derive(Clone, Copy, PartialEq)]
enum TxnIdLocation {
    Everywhere,
    /// Only in the SEND command and not in the message metadata, as the Go client does.
    InCommandOnly,
}

async fn publish(client: &mut Client, id: u64, payload: &[u8], named: TxnIdLocation) -> Command {
    let ids = (Some(0), Some(id));
    let metadata = proto::MessageMetadata {
        producer_name: "p".into(),
        txnid_most_bits: ids.0.filter(|_| named == TxnIdLocation::Everywhere),
        txnid_least_bits: ids.1.filter(|_| named == TxnIdLocation::Everywhere),
        ..Default::default()
    };
    let block = PayloadBlock::build(&metadata, payload);
    let send = proto::CommandSend { txnid_most_bits: ids.0, txnid_least_bits: ids.1, ..send(1, 0) };
    client.send_with_payload(send, block.bytes()).await;
    client.next_command().await
}

#[test]
fn a_client_goes_through_a_transaction() {
    go_through(TxnIdLocation::Everywhere);
    go_through(TxnIdLocation::InCommandOnly);
}

fn go_through(named: TxnIdLocation) {
    with_fixture(with_coordinators(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        let assign = "persistent://pulsar/system/transaction_coordinator_assign".to_owned();
        client.send_command(proto::CommandLookupTopic { topic: assign, request_id: 7, ..Default::default() }).await;
        let Command::LookupTopicResponse(found) = client.next_command().await else { panic!("not an answer") };
        assert_eq!(found.response(), proto::command_lookup_topic_response::LookupType::Connect);
        assert_eq!(connect(&mut client, 0).await, None);

        let topic = "persistent://public/default/t";
        client.open_producer(1, topic).await;
        client.open_consumer(2, topic).await;
        client.send_command(flow(2, 10)).await;
        for (payload, action) in [(b"a", TxnAction::Abort), (b"b", TxnAction::Commit)] {
            let id = begin(&mut client).await;
            assert_eq!(join(&mut client, id, topic).await, None);
            let Command::SendReceipt(_) = publish(&mut client, id, payload, named).await else {
                panic!("not a receipt")
            };
            if action == TxnAction::Commit {
                break;
            }
            assert_eq!(end(&mut client, id, action).await, None);
            let Command::SendError(late) = publish(&mut client, id, b"late", named).await else {
                panic!("not refused")
            };
            assert_eq!(late.error(), ServerError::NotAllowedError);
        }
        // The message may come before the answer.
        let end = proto::CommandEndTxn {
            request_id: 4,
            txnid_least_bits: Some(1),
            txnid_most_bits: Some(0),
            txn_action: Some(TxnAction::Commit as i32),
        };
        client.send_command(Command::EndTxn(end)).await;
        let (mut seen, mut ended) = (Vec::new(), false);
        while seen.is_empty() || !ended {
            let Next::Frame(frame) = client.next().await else { panic!("closed") };
            match frame.command {
                Command::EndTxnResponse(answer) => ended = answer.error.is_none(),
                Command::Message(_) => seen.push(frame.payload.unwrap().payload().unwrap()),
                other => panic!("unexpected {other:?}"),
            }
        }
        assert_eq!(seen, [&b"b"[..]]);
    });
}

#[test]
fn errors_have_the_codes_that_clients_act_on() {
    with_fixture(with_coordinators(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        assert_eq!(end(&mut client, 0, TxnAction::Commit).await, Some(ServerError::TransactionCoordinatorNotFound));
        assert_eq!(connect(&mut client, 5).await, Some(ServerError::TransactionCoordinatorNotFound));
        assert_eq!(connect(&mut client, 0).await, None);
        assert_eq!(end(&mut client, 9, TxnAction::Commit).await, Some(ServerError::TransactionNotFound));
        let id = begin(&mut client).await;
        assert_eq!(join(&mut client, id, "non-persistent://a/b/c").await, Some(ServerError::InvalidTopicName));
        let gone = "persistent://public/default/gone";
        assert_eq!(join(&mut client, id, gone).await, None);
        // A NEW_TXN over the limit of open transactions gets no response, but the next command does.
        client.send_command(Command::NewTxn(proto::CommandNewTxn { request_id: 9, ..Default::default() })).await;
        assert_eq!(join_subscription(&mut client, id, gone).await, None);
        let log = "persistent://pulsar/system/__transaction_log_0";
        assert_eq!(join(&mut client, id, log).await, Some(ServerError::InvalidTopicName));
        assert_eq!(
            end(&mut client, id, TxnAction::Commit).await,
            None,
            "a topic that was never created does not block the commit"
        );
    });
}

#[test]
fn metadata_alone_neither_join_nor_end_a_transaction() {
    use pulsar_proto::transaction::{Outcome, TxnId, in_transaction, marker};
    for config in [with_coordinators(), BrokerConfig::default()] {
        with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
            let (mut client, id) = (Client::handshake(fixture.address).await, TxnId::new(0, 0));
            client.open_producer(1, "t").await;
            for forged in [marker(id, Outcome::Aborted, 1), in_transaction(&super::client::block(b"x"), id).unwrap()] {
                client.send_with_payload(super::client::send(1, 0), forged.bytes()).await;
                let Command::SendError(refusal) = client.next_command().await else { panic!("stored") };
                assert_eq!(refusal.error(), ServerError::NotAllowedError);
            }
        });
    }
}

#[test]
fn an_unknown_transaction_id_is_refused() {
    with_fixture(with_coordinators(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        client.open_consumer(2, "t").await;
        assert_eq!(connect(&mut client, 0).await, None);
        let unknown = begin(&mut client).await + 1;
        let why = "no coordinator has begun a transaction with this id";
        let Command::SendError(refusal) = publish(&mut client, unknown, b"x", TxnIdLocation::Everywhere).await else {
            panic!("stored")
        };
        assert_eq!((refusal.error(), &*refusal.message), (ServerError::NotAllowedError, why));
        let ack = proto::CommandAck {
            consumer_id: 2,
            request_id: Some(5),
            txnid_most_bits: Some(0),
            txnid_least_bits: Some(unknown),
            ..Default::default()
        };
        client.send_command(ack).await;
        let Command::AckResponse(refusal) = client.next_command().await else { panic!("not an answer") };
        assert_eq!((refusal.error(), refusal.message()), (ServerError::NotAllowedError, why));
    });
}
