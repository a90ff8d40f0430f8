//! What happens to the topics of the callers, or to the memory that they need.

use crate::simulation::cluster::{NAMESPACE, TENANT};
use crate::simulation::protocols::mqtt::{Device, Login, Message};
use crate::simulation::script::*;

/// The role of all clients.
pub(super) const ROLE: &str = "app";

/// Another namespace of the callers' tenant, in which clients use up the tenant's memory.
pub(super) const NEIGHBOUR: &str = "acme/neighbour";
pub(super) const NEIGHBOURS_TOPIC: &str = "persistent://acme/neighbour/t";

/// How long a fault lasts that does not end by itself.
const LENGTH: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Of all topics, including system topics and logs.
    Unload,
    Deletion,
    Revocation,
    /// A backlog quota that holds producers.
    Quota,
    /// Blocked messages that cannot give way fill the tenant's share of the publish buffer.
    FullPool,
    /// Consumers of the tenant have large messages, and do not read them.
    SlowReader,
}

impl Fault {
    /// How long after its beginning the fault reaches the producers and consumers that are open.
    pub(super) fn lead(self) -> Duration {
        match self {
            Fault::Unload | Fault::Deletion => Duration::ZERO,
            Fault::Revocation | Fault::Quota => SECOND,
            Fault::FullPool | Fault::SlowReader => 2 * SECOND,
        }
    }

    /// Returns when the fault is over. `paths` are those of the callers' topics in the admin API.
    pub(super) async fn happen(self, server: &Server, paths: &[String]) {
        match self {
            Fault::Unload => {
                let path = format!("namespaces/{NAMESPACE}/unload");
                tokio::join!(server.put(&path, ()), unload_system_topics(server));
            }
            Fault::Deletion => {
                join_all(paths.iter().map(async |path| server.delete(&format!("{path}?force=true")).await)).await;
            }
            Fault::Revocation => {
                let path = format!("namespaces/{NAMESPACE}/permissions/{ROLE}");
                server.delete(&path).await;
                wait(LENGTH).await;
                server.post(&path, ["produce", "consume"]).await;
            }
            Fault::Quota => hold(server, NAMESPACE, wait(LENGTH)).await,
            Fault::FullPool => fill_publish_buffer(server).await,
            Fault::SlowReader => {
                let readers = join_all((0..4).map(|_| subscriber(server, NEIGHBOURS_TOPIC))).await;
                server.publish(NEIGHBOURS_TOPIC, vec!["x".repeat(1_500_000); 2]).await;
                wait(self.lead() + LENGTH).await;
                drop(readers);
            }
        }
    }
}

async fn unload_system_topics(server: &Server) {
    let mut namespaces = Vec::new();
    for tenant in ["public", "pulsar"] {
        let listed = server.get(&format!("namespaces/{tenant}")).await;
        namespaces.extend(listed.as_array().unwrap().iter().map(|name| name.as_str().unwrap().to_owned()));
    }
    let unloading = namespaces.iter().map(async |name| server.put(&format!("namespaces/{name}/unload"), ()).await);
    // This namespace is in no list, and its topic exists only after the first check.
    let health = format!("persistent/pulsar/{}:8080/healthcheck/unload", server.host());
    tokio::join!(join_all(unloading), server.call("PUT", &health, ()));
}

/// Holds the producers of all topics with a backlog in a namespace, until `meanwhile` has ended.
async fn hold(server: &Server, namespace: &str, meanwhile: impl Future<Output = ()>) {
    let path = format!("namespaces/{namespace}/backlogQuota");
    server.post(&path, json!({"limitSize": 1, "limitTime": -1, "policy": "producer_request_hold"})).await;
    meanwhile.await;
    server.delete(&path).await;
}

async fn fill_publish_buffer(server: &Server) {
    // The long messages of subscribers are read. Each of these takes about half of what is left, and the last ones wait.
    let kilobytes = [3000, 2000, 1000, 500, 250, 120, 70, 70, 70, 70, 70, 70, 70, 70, 30, 30, 30, 30, 500];
    let filling = kilobytes.into_iter().zip(0..).map(async |(kilobytes, turn)| {
        let mut device = subscriber(server, &format!("{NEIGHBOURS_TOPIC}-idle")).await;
        wait(MILLISECOND * (1500 + 20 * turn)).await;
        device.send(&Message { qos: 0, ..Message::new(NEIGHBOURS_TOPIC, &"x".repeat(kilobytes * 1000)) }).await;
        device
    });
    let watching = async {
        wait(Fault::FullPool.lead() + LENGTH).await;
        assert_eq!(server.get(&format!("tenants/{TENANT}/usage")).await["publishBufferBytes"]["isReached"], true);
    };
    tokio::join!(join_all(filling), hold(server, NEIGHBOUR, watching));
}

async fn subscriber(server: &Server, topic: &str) -> Device {
    let mut device = server.mqtt(Login::clean("")).await;
    device.subscribe(topic).await;
    device
}
