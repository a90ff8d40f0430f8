//! The ways in which a deletion begins.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use metadata::Expected;

use super::freezing::Knowledge;
use super::things::{SUBSCRIPTION, Thing, delete};
use crate::simulation::protocols::mqtt::Login;
use crate::simulation::script::*;

/// Everything that expires here lasts for an hour.
const BEYOND_EXPIRY: Duration = Duration::from_secs(2 * 60 * 60);

/// The time within which a session that lasts for three seconds is removed.
const SESSION_END: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
pub(super) enum Deletion {
    /// A `DELETE` of the thing's [path](Thing::path).
    Rest,
    /// Pulsar's command.
    Unsubscribe,
    /// Kafka's requests.
    DeleteTopics,
    DeleteGroups,
    /// AMQP's methods.
    QueueDelete,
    QueuePurge,
    ExchangeDelete,
    /// The last consumer of an auto-delete queue is cancelled.
    LastConsumer,
    /// The record of a queue is marked, as by a node that has crashed then. The clean-up of any node finishes the deletion.
    Abandoned,
    /// An MQTT client connects with a clean start.
    CleanStart,
    /// An MQTT client leaves a session that lasts for three seconds.
    SessionExpiry,
    /// The topic loses its subscription.
    Inactivity,
    /// Two hours pass.
    Expiry,
}

impl Deletion {
    pub(super) fn knowledge(self, thing: &dyn Thing, name: &str) -> Knowledge {
        use Deletion::*;
        match self {
            Rest | DeleteTopics | ExchangeDelete => Knowledge::FromRecord(thing.record(name).unwrap()),
            CleanStart => Knowledge::FromOwner,
            Unsubscribe | DeleteGroups | QueueDelete | QueuePurge | LastConsumer | Abandoned | SessionExpiry
            | Inactivity | Expiry => Knowledge::FromMemory,
        }
    }

    /// Connects to the node. The result begins the deletion, and ends when that is over, whatever its outcome. It sends
    /// its request only once, because another one could rightly delete the successor.
    pub(super) async fn prepare<'a>(
        self,
        thing: &'a dyn Thing,
        node: &'a Server,
        name: &'a str,
    ) -> LocalBoxFuture<'a, ()> {
        match self {
            Deletion::Rest => delete_once(node, thing.path(name)).boxed_local(),
            Deletion::Unsubscribe => {
                let consumer = node.subscribe(name, SUBSCRIPTION).await;
                consumer.unsubscribe().map(drop).boxed_local()
            }
            Deletion::DeleteTopics => {
                let mut connection = node.kafka().await;
                async move { connection.delete_topic(name).await }.map(drop).boxed_local()
            }
            Deletion::DeleteGroups => {
                let mut connection = node.kafka().await;
                async move { connection.delete_group(name).await }.map(drop).boxed_local()
            }
            Deletion::QueueDelete => {
                let mut channel = node.amqp().await;
                async move { channel.delete(name).await }.map(drop).boxed_local()
            }
            Deletion::QueuePurge => {
                let mut channel = node.amqp().await;
                async move { channel.try_purge(name).await }.map(drop).boxed_local()
            }
            Deletion::ExchangeDelete => {
                let mut channel = node.amqp().await;
                async move { channel.delete_exchange(name).await }.map(drop).boxed_local()
            }
            Deletion::LastConsumer => {
                let mut channel = node.amqp().await;
                channel.consume(name).await;
                channel.deliveries().await;
                let cancelling = async move {
                    channel.cancel(name).await;
                    until_gone(thing, node, name).await;
                };
                cancelling.boxed_local()
            }
            Deletion::Abandoned => {
                let (store, path) = (node.store(), thing.record(name).unwrap());
                let mut record: Value =
                    serde_json::from_slice(&store.get(&path).await.unwrap().unwrap().value).unwrap();
                record["deleting"] = json!(true);
                store.put(&path, record.to_string().into(), Expected::Any).await.unwrap();
                wait(SECOND).await;
                until_gone(thing, node, name).boxed_local()
            }
            Deletion::CleanStart => {
                let connecting = async move { node.mqtt(Login::clean(name)).await.disconnect().await };
                connecting.boxed_local()
            }
            Deletion::SessionExpiry => {
                node.mqtt(Login { expiry_s: 3, ..Login::lasting(name) }).await.disconnect().await;
                wait(SECOND).await;
                wait(SESSION_END).boxed_local()
            }
            Deletion::Inactivity => {
                delete(node, &topic(&format!("{name}/subscription/{SUBSCRIPTION}"))).await;
                until_gone(thing, node, name).boxed_local()
            }
            Deletion::Expiry => {
                // A subscription counts as unused from the first check that finds it so.
                leap(2 * MINUTE).await;
                runtime::simulation::leap(BEYOND_EXPIRY);
                until_gone(thing, node, name).boxed_local()
            }
        }
    }
}

/// Follows no redirect, and waits for longer than any freeze.
async fn delete_once(node: &Server, path: String) {
    let url = format!("http://{}:8080{path}", node.host());
    let request = http_client::Request { method: "DELETE".parse().unwrap(), ..http_client::Request::get(&url) };
    drop(http_client::send(request, http_client::Limits { time: HOUR, response_bytes: 1 << 20 }, None).await);
}

async fn until_gone(thing: &dyn Thing, node: &Server, name: &str) {
    let record = thing.record(name).unwrap();
    // The successor may be there some milliseconds later.
    while node.has_record(&record).await {
        wait(5 * MILLISECOND).await;
    }
}
