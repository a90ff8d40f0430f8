//! Authorization in the binary protocol: every command with six roles, revoked permissions, and the table of commands
//! in `docs/security/rights.md`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use authentication::ProxySettings;
use authorization::{Authorization, Permission};
use broker::BrokerConfig;
use broker::api::{Grants, NamespaceName, Policies, TenantInfo};
use pulsar_proto::Command;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{self, ServerError};

use super::super::permission_checks::required_permission;
use super::client::{Client, Next, producer, subscribe};
use super::credentials::{config_with_authentication, connect, token};
use super::fixture::{Fixture, with_fixture};

const TOPIC: &str = "persistent://t/n/x";

/// Every command that clients send, with the permission that it requires.
fn commands() -> impl Iterator<Item = (Type, Permission)> {
    let kinds = (0..256).filter_map(|number| Type::try_from(number).ok());
    kinds.filter_map(|kind| Some((kind, required_permission(kind)?)))
}

/// Runs `test` with authorization enabled. Tenant `t` is administered by `admin` and tenant `o` by `other-admin`. In
/// `t/n`, the role `producer` may produce and the role `consumer` may consume. `consumer` may also use transactions.
fn with_authorization(test: impl AsyncFnOnce(Fixture)) {
    let authorization = Authorization {
        super_users: BTreeSet::from(["root".to_owned(), "proxy".to_owned()]),
        ..Authorization::default()
    };
    let transactions = Some(broker::TransactionsConfig { max_active: None });
    let config = BrokerConfig { authorization: Some(authorization), transactions, ..BrokerConfig::default() };
    let proxies =
        ProxySettings { roles: vec!["proxy".into()], are_checked: true, authenticate_original_principal: false };
    with_fixture(config, config_with_authentication(proxies), async |fixture| {
        let cluster = fixture.broker.config().cluster.clone();
        for (tenant, admin) in [("t", "admin"), ("o", "other-admin")] {
            let info = TenantInfo {
                admin_roles: Some(vec![admin.to_owned()]),
                allowed_clusters: vec![cluster.clone()],
                ..TenantInfo::default()
            };
            fixture.broker.create_tenant(tenant, info).await.unwrap();
        }
        let policies = Policies { replication_clusters: vec![cluster], ..Policies::default() };
        fixture.broker.create_namespace(&namespace(), Some(policies)).await.unwrap();
        grant(&fixture, &[("producer", "produce"), ("consumer", "consume")]).await;
        grant_in(&fixture, &NamespaceName::parse("pulsar/system").unwrap(), &[("consumer", "consume")]).await;
        test(fixture).await;
    });
}

fn namespace() -> NamespaceName {
    NamespaceName::parse("t/n").unwrap()
}

/// Replaces all grants of the namespace `t/n`.
async fn grant(fixture: &Fixture, all: &[(&str, &str)]) {
    grant_in(fixture, &namespace(), all).await;
}

async fn grant_in(fixture: &Fixture, namespace: &NamespaceName, all: &[(&str, &str)]) {
    let by_role = all.iter().map(|(role, action)| ((*role).to_owned(), vec![(*action).to_owned()])).collect();
    let grants = serde_json::to_value(Grants { namespace_auth: by_role, ..Grants::default() }).unwrap();
    let change = |policies: &mut Policies| {
        policies.rest.insert("auth_policies".to_owned(), grants.clone());
        Ok::<(), broker::BrokerError>(())
    };
    fixture.broker.update_namespace(namespace, change).await.unwrap();
}

async fn client(fixture: &Fixture, role: &str) -> Client {
    let mut client = Client::connect(fixture.address).await;
    let (original, role) = role.split_once('@').map_or((None, role), |(original, proxy)| (Some(original), proxy));
    let original_principal = original.map(str::to_owned);
    client.send_command(proto::CommandConnect { original_principal, ..connect("token", token(role, None)) }).await;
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
        Type::ScalableTopicLookup => proto::CommandScalableTopicLookup { topic, ..Default::default() }.into(),
        Type::ScalableTopicSubscribe => {
            proto::CommandScalableTopicSubscribe { topic, subscription: "s".into(), ..Default::default() }.into()
        }
        Type::WatchScalableTopics => {
            proto::CommandWatchScalableTopics { namespace: "t/n".into(), ..Default::default() }.into()
        }
        Type::WatchTcAssignments => Command::WatchTcAssignments(Default::default()),
        Type::Producer => producer(1, &topic),
        Type::Subscribe => subscribe(1, &topic),
        Type::GetSchema => Command::GetSchema(proto::CommandGetSchema { topic, request_id: 1, ..Default::default() }),
        Type::GetOrCreateSchema => {
            proto::CommandGetOrCreateSchema { topic, request_id: 1, schema, producer_name: None }.into()
        }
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
        Command::ScalableTopicUpdate(response) => (response.error, response.message.clone()),
        Command::ScalableTopicSubscribeResponse(response) => (response.error, response.message.clone()),
        Command::WatchScalableTopicsUpdate(response) => (response.error, response.message.clone()),
        Command::WatchTcAssignmentsUpdate(response) => (response.error, response.message.clone()),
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

async fn ask(fixture: &Fixture, role: &str, command: Command) -> Option<String> {
    let mut client = client(fixture, role).await;
    client.send_command(command).await;
    refusal(&client.next_command().await)
}

#[test]
fn every_command_is_allowed_only_with_its_permission() {
    with_authorization(async |fixture| {
        for (kind, permission) in
            commands().filter(|(_, permission)| !matches!(permission, Permission::Open | Permission::Public))
        {
            let command = sample(kind, TOPIC);
            let (who, what) = match kind {
                Type::Lookup => ("producer consumer admin root", "Lookup"),
                Type::PartitionedMetadata => ("producer consumer admin root", "Get Partition Metadata"),
                Type::Producer => ("producer admin root", "Produce"),
                Type::Subscribe | Type::ScalableTopicSubscribe => ("consumer admin root", "subscribe"),
                Type::GetSchema => ("producer consumer admin root", "Get Schema"),
                Type::GetOrCreateSchema => ("producer admin root", "Get or Create Schema"),
                Type::TcClientConnectRequest | Type::NewTxn | Type::WatchTcAssignments => {
                    ("consumer root", "use transactions")
                }
                Type::EndTxnOnPartition | Type::EndTxnOnSubscription => ("root", "take part in a transaction"),
                _ => ("producer consumer admin root", ""),
            };
            for role in ["nobody", "producer", "consumer", "other-admin", "admin", "root"] {
                let refused = ask(&fixture, role, command.clone()).await;
                let is_allowed = who.split(' ').any(|one| one == role);
                assert_eq!(refused.is_none(), is_allowed, "{role}: {kind:?} ({permission}): {refused:?}");
                if let Some(message) = refused {
                    assert!(message.starts_with(&format!("Client is not authorized to {what}")), "{message}");
                }
            }
        }
    });
}

#[test]
fn a_pattern_is_compiled_only_for_an_authorized_client() {
    with_authorization(async |fixture| {
        let (namespace, pattern) = ("t/n".to_owned(), "(".to_owned());
        let list = proto::CommandGetTopicsOfNamespace {
            namespace: namespace.clone(),
            topics_pattern: Some(pattern.clone()),
            ..Default::default()
        };
        let watch = proto::CommandWatchTopicList { namespace, topics_pattern: pattern, ..Default::default() };
        for command in [list.into(), Command::WatchTopicList(watch)] {
            assert!(ask(&fixture, "nobody", command).await.is_some());
        }
    });
}

#[test]
fn authorization_cannot_be_bypassed() {
    with_authorization(async |fixture| {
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
            let refused = ask(&fixture, role, command.clone()).await;
            assert_eq!(refused.is_some(), is_refused, "{role}: {command:?}: {refused:?}");
        }
    });
}

#[test]
fn revoking_a_permission_closes_producers_and_consumers() {
    with_authorization(async |fixture| {
        let (mut sender, mut reader) = (client(&fixture, "producer").await, client(&fixture, "consumer").await);
        let mut other = client(&fixture, "admin").await;
        sender.open_producer(1, TOPIC).await;
        other.open_producer(1, TOPIC).await;
        reader.open_consumer(1, TOPIC).await;
        sender.publish(1, 0, b"x").await;
        assert_eq!(sender.next_type().await, Some(Type::SendReceipt));

        #[expect(clippy::disallowed_methods, reason = "the test measures how long the revocation takes")]
        let begin = Instant::now();
        grant(&fixture, &[]).await;
        assert_eq!(sender.next_type().await, Some(Type::CloseProducer));
        assert_eq!(reader.next_type().await, Some(Type::CloseConsumer));
        assert!(begin.elapsed() < Duration::from_secs(5), "{:?}", begin.elapsed());

        // A publish in flight is ignored, and neither client can reconnect.
        sender.publish(1, 1, b"y").await;
        sender.send_command(producer(1, TOPIC)).await;
        let answer = sender.next_command().await;
        assert_eq!(refusal(&answer).as_deref(), Some("Client is not authorized to Produce"));
        reader.send_command(subscribe(1, TOPIC)).await;
        let answer = reader.next_command().await;
        assert_eq!(refusal(&answer).as_deref(), Some("Client is not authorized to subscribe"));
        assert_eq!(fixture.entries(TOPIC).await, 1);

        // Other clients are unaffected, and a restored permission takes effect.
        other.publish(1, 0, b"z").await;
        assert_eq!(other.next_type().await, Some(Type::SendReceipt));
        grant(&fixture, &[("producer", "produce")]).await;
        sender.open_producer(1, TOPIC).await;
        sender.publish(1, 0, b"x").await;
        assert_eq!(sender.next_type().await, Some(Type::SendReceipt));
    });
}

#[test]
fn revoking_a_permission_refuses_a_waiting_producer() {
    with_authorization(async |fixture| {
        let (mut first, mut second) = (client(&fixture, "admin").await, client(&fixture, "producer").await);
        let waiting = |request_id| -> Command {
            let producer_access_mode = Some(proto::ProducerAccessMode::WaitForExclusive as i32);
            proto::CommandProducer { topic: TOPIC.into(), request_id, producer_access_mode, ..Default::default() }
                .into()
        };
        first.send_command(waiting(1)).await;
        assert_eq!(first.next_type().await, Some(Type::ProducerSuccess));
        second.send_command(waiting(2)).await;
        let Command::ProducerSuccess(queued) = second.next_command().await else { panic!("not queued") };
        assert!(!queued.producer_ready());
        grant(&fixture, &[]).await;
        assert_eq!(refusal(&second.next_command().await).as_deref(), Some("Client is not authorized to Produce"));
        // The second producer is never granted access.
        first.finish().await;
        assert_eq!(first.next().await, Next::Closed);
        second.assert_alive().await;
        second.assert_silent(Duration::from_millis(300)).await;
    });
}

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/security/rights.md");

#[test]
fn the_permissions_page_is_current() {
    let mut table = "| Command | Required permission |\n|--|--|\n".to_owned();
    for (kind, permission) in commands() {
        table += &format!("| {} | {permission} |\n", kind.as_str_name());
    }
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (before, rest) = page.split_once("<!-- commands -->\n").unwrap();
    let (found, after) = rest.split_once("<!-- end of commands -->").unwrap();
    if found != table && std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(PAGE, format!("{before}<!-- commands -->\n{table}<!-- end of commands -->{after}")).unwrap();
        return;
    }
    assert!(found == table, "docs/security/rights.md is out of date: run this test with WRITE_DOCS=1");
}

#[test]
fn a_transaction_belongs_to_the_role_that_began_it() {
    use proto::TxnAction::{Abort, Commit};

    use super::transactions::{begin, connect, end, join, join_subscription};
    with_authorization(async |fixture| {
        let mut owner = client(&fixture, "consumer").await;
        assert_eq!(connect(&mut owner, 0).await, None);
        let id = begin(&mut owner).await;
        assert_eq!(join(&mut owner, id, TOPIC).await, Some(ServerError::NotAllowedError));
        assert_eq!(join_subscription(&mut owner, id, "persistent://o/n/x").await, Some(ServerError::NotAllowedError));
        assert_eq!(join_subscription(&mut owner, id, TOPIC).await, None);
        for role in ["admin", "admin@proxy"] {
            let (mut other, unknown) = (client(&fixture, role).await, Some(ServerError::TransactionNotFound));
            assert_eq!(join(&mut other, id, TOPIC).await, unknown, "{role}");
            assert_eq!(join_subscription(&mut other, id, TOPIC).await, unknown, "{role}");
            assert_eq!(end(&mut other, id, Abort).await, unknown, "{role}");
        }
        assert_eq!(end(&mut client(&fixture, "consumer@proxy").await, id, Commit).await, None);
        let id = begin(&mut owner).await;
        assert_eq!(end(&mut client(&fixture, "root").await, id, Abort).await, None);
    });
}
