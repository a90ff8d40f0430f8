//! The ways in which a deletion begins.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use metadata::{Event, Expected};

use super::freezing::Knowledge;
use super::things::{LIFETIME, SUBSCRIPTION, Thing, delete};
use crate::simulation::protocols::mqtt::Login;
use crate::simulation::script::*;

/// The wait for an expiry begins this much before the [`LIFETIME`] is over.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

/// The time within which a session that lasts for three seconds is removed.
const SESSION_END: Duration = Duration::from_secs(10);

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
    /// Nobody uses the thing for its [`LIFETIME`].
    Expiry,
}

/// How a deletion has ended for its client.
#[derive(Clone, Copy)]
pub(super) enum End {
    /// Whatever the client is told, the successor must stay.
    Any,
    /// A clean start was accepted at this time. It must end the session that exists then, even if that is the successor.
    Accepted(Instant),
}

impl Deletion {
    pub(super) fn knowledge(self, thing: &dyn Thing, name: &str) -> Knowledge {
        use Deletion::*;
        match self {
            Rest | DeleteTopics | ExchangeDelete => Knowledge::AfterReads(thing.records(name)),
            CleanStart => Knowledge::AfterCall,
            Unsubscribe | DeleteGroups | QueueDelete | QueuePurge | LastConsumer | Abandoned | SessionExpiry
            | Inactivity | Expiry => Knowledge::InMemory,
        }
    }

    /// Connects to the node. The result begins the deletion, and ends when that is over, whatever its outcome. It sends
    /// its request only once, because another one could rightly delete the successor.
    pub(super) async fn prepare<'a>(
        self,
        thing: &dyn Thing,
        node: &'a Server,
        name: &'a str,
    ) -> LocalBoxFuture<'a, End> {
        match self {
            Deletion::Rest => any_end(delete_once(node, thing.path(name))),
            Deletion::Unsubscribe => any_end(node.subscribe(name, SUBSCRIPTION).await.unsubscribe()),
            Deletion::DeleteTopics => {
                let mut connection = node.kafka().await;
                any_end(async move { connection.delete_topic(name).await })
            }
            Deletion::DeleteGroups => {
                let mut connection = node.kafka().await;
                any_end(async move { connection.delete_group(name).await })
            }
            Deletion::QueueDelete => {
                let mut channel = node.amqp().await;
                any_end(async move { channel.delete(name).await })
            }
            Deletion::QueuePurge => {
                let mut channel = node.amqp().await;
                any_end(async move { channel.try_purge(name).await })
            }
            Deletion::ExchangeDelete => {
                let mut channel = node.amqp().await;
                any_end(async move { channel.delete_exchange(name).await })
            }
            Deletion::LastConsumer => {
                let mut channel = node.amqp().await;
                channel.consume(name).await;
                channel.deliveries().await;
                let gone = end_of_record(thing, node, name);
                any_end(async move { tokio::join!(channel.cancel(name), gone) })
            }
            Deletion::Abandoned => {
                let (store, path) = (node.store(), thing.record(name).unwrap());
                let stored = store.get(&path).await.unwrap().unwrap();
                let mut record: Value = serde_json::from_slice(&stored.value).unwrap();
                record["deleting"] = json!(true);
                store.put(&path, record.to_string().into(), Expected::Any).await.unwrap();
                wait(SECOND).await;
                any_end(end_of_record(thing, node, name))
            }
            // The new session ends too, because the client vanishes.
            Deletion::CleanStart => node.mqtt(Login::clean(name)).map(|_| End::Accepted(Instant::now())).boxed_local(),
            Deletion::SessionExpiry => {
                node.mqtt(Login { expiry_s: 3, ..Login::lasting(name) }).await.disconnect().await;
                wait(SECOND).await;
                any_end(wait(SESSION_END))
            }
            Deletion::Inactivity => {
                delete(node, &topic(&format!("{name}/subscription/{SUBSCRIPTION}"))).await;
                any_end(end_of_record(thing, node, name))
            }
            Deletion::Expiry => {
                wait(LIFETIME - EXPIRY_MARGIN).await;
                any_end(end_of_record(thing, node, name))
            }
        }
    }
}

fn any_end<'a>(client: impl Future + 'a) -> LocalBoxFuture<'a, End> {
    client.map(|_| End::Any).boxed_local()
}

/// Follows no redirect, and waits for longer than any freeze.
async fn delete_once(node: &Server, path: String) {
    let url = format!("http://{}:8080{path}", node.host());
    let request = http_client::Request { method: "DELETE".parse().unwrap(), ..http_client::Request::get(&url) };
    drop(http_client::send(request, http_client::Limits { time: HOUR, response_bytes: 1 << 20 }, None).await);
}

/// Waits for the next deletion of the thing's record after this call.
fn end_of_record(thing: &dyn Thing, node: &Server, name: &str) -> impl Future<Output = ()> + use<> {
    let (store, record) = (node.store(), thing.record(name).unwrap());
    let mut changes = store.watch(&record);
    async move {
        while let Some(event) = changes.next().await {
            if matches!(event, Event::Deleted { .. }) && event.path() == Some(&record) {
                break;
            }
        }
        // The watch lasts as long as its session.
        drop(store);
    }
}
