//! Authorization in the binary protocol: every command with six roles, revoked permissions, and the table of commands
//! in `docs/rights.md`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use authentication::ProxySettings;
use authorization::{Authorization, Right};
use broker::BrokerConfig;
use broker::door::{Grants, NamespaceName, Policies, TenantInfo};
use pulsar_proto::Command;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{self, ServerError};

use super::super::rights::right_of;
use super::client::{Client, Next, producer, subscribe};
use super::credentials::{connect, guarded, token};
use super::stage::{Stage, on_stage};

const TOPIC: &str = "persistent://t/n/x";

/// Every command that clients send, with the permission that it requires.
fn commands() -> impl Iterator<Item = (Type, Right)> {
    let kinds = (0..256).filter_map(|number| Type::try_from(number).ok());
    kinds.filter_map(|kind| Some((kind, right_of(kind)?)))
}

/// Runs `test` with authorization enabled. Tenant `t` is administered by `admin` and tenant `o` by `other-admin`. In
/// `t/n`, the role `producer` may produce and the role `consumer` may consume. `consumer` may also use transactions.
fn with_rights(test: impl AsyncFnOnce(Stage)) {
    let authorization =
        Authorization { super_users: BTreeSet::from(["root".to_owned(), "proxy".to_owned()]), wildcards: false };
    let transactions = Some(broker::TransactionsConfig { max_active: None });
    let config = BrokerConfig { authorization: Some(authorization), transactions, ..BrokerConfig::default() };
    let proxies = ProxySettings { roles: vec!["proxy".into()], are_checked: true, original_proves_itself: false };
    on_stage(config, guarded(proxies), async |stage| {
        let cluster = stage.broker.config().cluster.clone();
        for (tenant, admin) in [("t", "admin"), ("o", "other-admin")] {
            let info = TenantInfo {
                admin_roles: Some(vec![admin.to_owned()]),
                allowed_clusters: vec![cluster.clone()],
                ..TenantInfo::default()
            };
            stage.broker.create_tenant(tenant, info).await.unwrap();
        }
        let policies = Policies { replication_clusters: vec![cluster], ..Policies::default() };
        stage.broker.create_namespace(&namespace(), Some(policies)).await.unwrap();
        grant(&stage, &[("producer", "produce"), ("consumer", "consume")]).await;
        grant_in(&stage, &NamespaceName::parse("pulsar/system").unwrap(), &[("consumer", "consume")]).await;
        test(stage).await;
    });
}

fn namespace() -> NamespaceName {
    NamespaceName::parse("t/n").unwrap()
}

/// Replaces all grants of the namespace `t/n`.
async fn grant(stage: &Stage, all: &[(&str, &str)]) {
    grant_in(stage, &namespace(), all).await;
}

async fn grant_in(stage: &Stage, namespace: &NamespaceName, all: &[(&str, &str)]) {
    let by_role = all.iter().map(|(role, action)| ((*role).to_owned(), vec![(*action).to_owned()])).collect();
    let grants = serde_json::to_value(Grants { namespace_auth: by_role, ..Grants::default() }).unwrap();
    let change = |policies: &mut Policies| {
        policies.rest.insert("auth_policies".to_owned(), grants.clone());
        Ok::<(), broker::BrokerError>(())
    };
    stage.broker.update_namespace(namespace, change).await.unwrap();
}

async fn client(stage: &Stage, role: &str) -> Client {
    let mut client = Client::connect(stage.address).await;
    let (original, role) = role.split_once('@').map_or((None, role), |(original, proxy)| (Some(original), proxy));
    let original_principal = original.map(str::to_owned);
    client.say(proto::CommandConnect { original_principal, ..connect("token", token(role, None)) }).await;
    assert_eq!(client.next_type().await, Some(Type::Connected));
    client
}

/// Builds a command of this type for `topic` or its namespace.
fn sample(kind: Type, topic: &str) -> Command {
    let schema = proto::Schema { r#type: proto::schema::Type::String as i32, ..Default::default() };
    let topic = topic.to_owned();
    match kind {
        Type::Lookup => proto::CommandLookupTopic { topic, request_id: 1, ..Default::default() }.into(),
        Type::PartitionedMetadata => {
            proto::CommandPartitionedTopicMetadata { topic, request_id: 1, ..Default::default() }.into()
        }
        Type::Producer => producer(1, &topic),
        Type::Subscribe => subscribe(1, &topic),
        Type::GetSchema => Command::GetSchema(proto::CommandGetSchema { topic, request_id: 1, ..Default::default() }),
        Type::GetOrCreateSchema => proto::CommandGetOrCreateSchema { topic, request_id: 1, schema }.into(),
        Type::GetTopicsOfNamespace => {
            proto::CommandGetTopicsOfNamespace { namespace: "t/n".into(), request_id: 1, ..Default::default() }.into()
        }
        Type::WatchTopicList => Command::WatchTopicList(proto::CommandWatchTopicList {
            namespace: "t/n".into(),
            request_id: 1,
            topics_pattern: ".*".into(),
            ..Default::default()
        }),
        Type::TcClientConnectRequest => Command::TcClientConnectRequest(Default::default()),
        Type::NewTxn => Command::NewTxn(Default::default()),
        Type::EndTxnOnPartition => Command::EndTxnOnPartition(
            proto::CommandEndTxnOnPartition { topic: Some(topic), ..Default::default() }.into(),
        ),
        Type::EndTxnOnSubscription => Command::EndTxnOnSubscription(
            proto::CommandEndTxnOnSubscription {
                subscription: Some(proto::Subscription { topic, subscription: "s".into() }),
                ..Default::default()
            }
            .into(),
        ),
        kind => panic!("{kind:?} requires a permission but has no sample command"),
    }
}

/// Returns the error message if the response is an authorization failure.
fn refusal(answer: &Command) -> Option<String> {
    let (error, message) = match answer {
        Command::Error(error) => (Some(error.error), Some(error.message.clone())),
        Command::LookupTopicResponse(response) => (response.error, response.message.clone()),
        Command::PartitionMetadataResponse(response) => (response.error, response.message.clone()),
        Command::GetSchemaResponse(response) => (response.error_code, response.error_message.clone()),
        Command::GetOrCreateSchemaResponse(response) => (response.error_code, response.error_message.clone()),
        Command::TcClientConnectResponse(response) => (response.error, response.message.clone()),
        Command::NewTxnResponse(response) => (response.error, response.message.clone()),
        Command::EndTxnOnPartitionResponse(proto::CommandEndTxnOnPartitionResponse { message, .. })
        | Command::EndTxnOnSubscriptionResponse(proto::CommandEndTxnOnSubscriptionResponse { message, .. }) => {
            return message.clone().filter(|message| message.contains("not authorized"));
        }
        _ => (None, None),
    };
    error.filter(|error| *error == ServerError::AuthorizationError as i32).and(message)
}

async fn ask(stage: &Stage, role: &str, command: Command) -> Option<String> {
    let mut client = client(stage, role).await;
    client.say(command).await;
    refusal(&client.next_command().await)
}

#[test]
fn every_command_lets_in_who_has_its_right_and_nobody_else() {
    with_rights(async |stage| {
        for (kind, right) in commands().filter(|(_, right)| !matches!(right, Right::Open | Right::Public)) {
            let command = sample(kind, TOPIC);
            let (who, what) = match kind {
                Type::Lookup => ("producer consumer admin root", "Lookup"),
                Type::PartitionedMetadata => ("producer consumer admin root", "Get Partition Metadata"),
                Type::Producer => ("producer admin root", "Produce"),
                Type::Subscribe => ("consumer admin root", "subscribe"),
                Type::GetSchema => ("producer consumer admin root", "Get Schema"),
                Type::GetOrCreateSchema => ("producer admin root", "Get or Create Schema"),
                Type::TcClientConnectRequest | Type::NewTxn => ("consumer root", "use transactions"),
                Type::EndTxnOnPartition | Type::EndTxnOnSubscription => ("root", "take part in a transaction"),
                _ => ("producer consumer admin root", ""),
            };
            for role in ["nobody", "producer", "consumer", "other-admin", "admin", "root"] {
                let refused = ask(&stage, role, command.clone()).await;
                let may = who.split(' ').any(|one| one == role);
                assert_eq!(refused.is_none(), may, "{role}: {kind:?} ({right}): {refused:?}");
                if let Some(message) = refused {
                    assert!(message.starts_with(&format!("Client is not authorized to {what}")), "{message}");
                }
            }
        }
    });
}

#[test]
fn there_is_no_way_around() {
    with_rights(async |stage| {
        let first = |initial: &str| -> Command {
            let initial_subscription_name = Some(initial.to_owned());
            let topic = TOPIC.to_owned();
            proto::CommandProducer { topic, request_id: 1, initial_subscription_name, ..Default::default() }.into()
        };
        let events = "persistent://t/n/__change_events";
        for (role, command, is_refused) in [
            // A producer with an initial subscription.
            ("producer", first("s"), true),
            ("producer", first(""), false),
            ("admin", first("s"), false),
            // System topics.
            ("producer", producer(1, events), true),
            ("admin", producer(1, events), true),
            ("consumer", subscribe(1, events), true),
            ("admin", subscribe(1, "persistent://t/n/__transaction_buffer_snapshot"), false),
            ("producer", producer(1, "persistent://t/n/x-y__transaction_pending_ack"), true),
            // Partitions, non-persistent topics and V1 topic names.
            ("nobody", producer(1, "persistent://t/n/x-partition-0"), true),
            ("producer", producer(1, "non-persistent://t/n/y"), false),
            ("nobody", producer(1, "non-persistent://t/n/y"), true),
            ("other-admin", producer(1, "persistent://o/t/n/x"), false),
            ("producer", producer(1, "persistent://t/standalone/n/x"), true),
            // The refusal does not reveal that a tenant or namespace is missing.
            ("nobody", subscribe(1, "persistent://none/n/x"), true),
            ("nobody", subscribe(1, "persistent://t/none/x"), true),
            // Both the proxy and the original principal need the permission.
            ("producer@proxy", producer(1, TOPIC), false),
            ("nobody@proxy", producer(1, TOPIC), true),
        ] {
            let refused = ask(&stage, role, command.clone()).await;
            assert_eq!(refused.is_some(), is_refused, "{role}: {command:?}: {refused:?}");
        }
    });
}

#[test]
fn whoever_loses_a_right_has_to_go() {
    with_rights(async |stage| {
        let (mut sender, mut reader) = (client(&stage, "producer").await, client(&stage, "consumer").await);
        let mut other = client(&stage, "admin").await;
        sender.open_producer(1, TOPIC).await;
        other.open_producer(1, TOPIC).await;
        reader.open_consumer(1, TOPIC).await;
        sender.publish(1, 0, b"x").await;
        assert_eq!(sender.next_type().await, Some(Type::SendReceipt));

        #[expect(clippy::disallowed_methods, reason = "the test measures how long the revocation takes")]
        let begin = Instant::now();
        grant(&stage, &[]).await;
        assert_eq!(sender.next_type().await, Some(Type::CloseProducer));
        assert_eq!(reader.next_type().await, Some(Type::CloseConsumer));
        assert!(begin.elapsed() < Duration::from_secs(5), "{:?}", begin.elapsed());

        // A publish in flight is ignored, and neither client can reconnect.
        sender.publish(1, 1, b"y").await;
        sender.say(producer(1, TOPIC)).await;
        let answer = sender.next_command().await;
        assert_eq!(refusal(&answer).as_deref(), Some("Client is not authorized to Produce"));
        reader.say(subscribe(1, TOPIC)).await;
        let answer = reader.next_command().await;
        assert_eq!(refusal(&answer).as_deref(), Some("Client is not authorized to subscribe"));
        assert_eq!(stage.entries(TOPIC).await, 1);

        // Other clients are unaffected, and a restored permission takes effect.
        other.publish(1, 0, b"z").await;
        assert_eq!(other.next_type().await, Some(Type::SendReceipt));
        grant(&stage, &[("producer", "produce")]).await;
        sender.open_producer(1, TOPIC).await;
        sender.publish(1, 0, b"x").await;
        assert_eq!(sender.next_type().await, Some(Type::SendReceipt));
    });
}

#[test]
fn whoever_waits_for_his_turn_goes_as_well() {
    with_rights(async |stage| {
        let (mut first, mut second) = (client(&stage, "admin").await, client(&stage, "producer").await);
        let waiting = |request_id| -> Command {
            let producer_access_mode = Some(proto::ProducerAccessMode::WaitForExclusive as i32);
            proto::CommandProducer { topic: TOPIC.into(), request_id, producer_access_mode, ..Default::default() }
                .into()
        };
        first.say(waiting(1)).await;
        assert_eq!(first.next_type().await, Some(Type::ProducerSuccess));
        second.say(waiting(2)).await;
        let Command::ProducerSuccess(queued) = second.next_command().await else { panic!("not queued") };
        assert!(!queued.producer_ready());
        grant(&stage, &[]).await;
        assert_eq!(refusal(&second.next_command().await).as_deref(), Some("Client is not authorized to Produce"));
        // The second producer is never granted access.
        first.finish().await;
        assert_eq!(first.next().await, Next::Closed);
        second.assert_alive().await;
        second.assert_silent(Duration::from_millis(300)).await;
    });
}

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/rights.md");

#[test]
fn the_page_of_rights_is_current() {
    let mut table = "| Command | Required permission |\n|--|--|\n".to_owned();
    for (kind, right) in commands() {
        table += &format!("| {} | {right} |\n", kind.as_str_name());
    }
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (before, rest) = page.split_once("<!-- commands -->\n").unwrap();
    let (found, after) = rest.split_once("<!-- end of commands -->").unwrap();
    if found != table && std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(PAGE, format!("{before}<!-- commands -->\n{table}<!-- end of commands -->{after}")).unwrap();
        return;
    }
    assert!(found == table, "docs/rights.md is out of date: run this test with WRITE_DOCS=1");
}

#[test]
fn a_transaction_is_his_who_began_it() {
    use proto::TxnAction::{Abort, Commit};

    use super::transactions::{begin, connect, end, join, join_subscription};
    with_rights(async |stage| {
        let mut owner = client(&stage, "consumer").await;
        assert_eq!(connect(&mut owner, 0).await, None);
        let id = begin(&mut owner).await;
        assert_eq!(join(&mut owner, id, TOPIC).await, Some(ServerError::NotAllowedError));
        assert_eq!(join_subscription(&mut owner, id, "persistent://o/n/x").await, Some(ServerError::NotAllowedError));
        assert_eq!(join_subscription(&mut owner, id, TOPIC).await, None);
        for role in ["admin", "admin@proxy"] {
            let (mut other, unknown) = (client(&stage, role).await, Some(ServerError::TransactionNotFound));
            assert_eq!(join(&mut other, id, TOPIC).await, unknown, "{role}");
            assert_eq!(join_subscription(&mut other, id, TOPIC).await, unknown, "{role}");
            assert_eq!(end(&mut other, id, Abort).await, unknown, "{role}");
        }
        assert_eq!(end(&mut client(&stage, "consumer@proxy").await, id, Commit).await, None);
        let id = begin(&mut owner).await;
        assert_eq!(end(&mut client(&stage, "root").await, id, Abort).await, None);
    });
}
