//! Names, creates and checks the topics of a failover. They take the namespaces in turn, and the namespaces the nodes.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, ClientOptions, Producer, ProducerOptions, ReaderOptions, StartPosition};
use http_client::Method;
use metadata::{ConnectOptions, Expected, MetadataStore, WatchScope};

use crate::bench::incompressible;
use crate::bench::load::Plan;
use crate::bench::server::ServerResources;
use crate::run::{Failed, failed};

/// Keeps the listing of a namespace small.
const MAX_TOPICS_PER_NAMESPACE: u64 = 10_000;
/// The order in which each client tries the nodes. The node that is asked for a bundle takes it, so the nodes own
/// equal shares, and the survivors are asked equally often.
const NODE_ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [1, 2, 0], [2, 0, 1], [0, 2, 1], [1, 0, 2], [2, 1, 0]];
/// A longer back-off would measure the client.
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);

/// The topics of one run, by index.
pub(super) struct Topics {
    /// The payload of every message.
    pub(super) payload: Bytes,
    /// A multiple of the number of clients, so that one client uses all topics of a namespace.
    namespaces: u64,
    clients: Vec<Client>,
    store: Arc<dyn MetadataStore>,
}

impl Topics {
    pub(super) async fn create_namespaces(plan: &Plan, topics: u64, nodes: &ServerResources) -> Result<Self, Failed> {
        let namespaces = topics.div_ceil(MAX_TOPICS_PER_NAMESPACE).next_multiple_of(NODE_ORDERS.len() as u64);
        for index in 0..namespaces {
            plan.target.request(Method::PUT, &format!("/admin/v2/namespaces/{}", namespace(index))).await?;
        }
        let mut clients = Vec::new();
        for order in NODE_ORDERS {
            let hosts = order.map(|node| format!("127.0.0.1:{}", nodes.service_ports[node]));
            let url = format!("pulsar://{}", hosts.join(",")).parse().map_err(failed)?;
            clients.push(Client::new(url, ClientOptions { longest_backoff: LONGEST_BACKOFF, ..Default::default() }));
        }
        let options = ConnectOptions { watch_scope: WatchScope::ON_DEMAND, ..Default::default() };
        let store =
            metadata_remote::connect(&nodes.store_url.parse().map_err(failed)?, &options).await.map_err(failed)?;
        Ok(Topics { payload: incompressible(plan.size as usize), namespaces, clients, store })
    }

    pub(super) fn name(&self, index: u64) -> String {
        format!("persistent://{}/topic-{index}", namespace(index % self.namespaces))
    }

    pub(super) fn client(&self, index: u64) -> &Client {
        &self.clients[index as usize % self.clients.len()]
    }

    pub(super) async fn producer(&self, index: u64) -> Result<Producer, Failed> {
        let options = ProducerOptions { batching: None, send_timeout: None, ..Default::default() };
        self.client(index).producer(&self.name(index), options).await.map_err(failed)
    }

    /// Stores the record that a broker stores for a new partition. Opening the topic would take far longer.
    pub(super) async fn create_empty(&self, index: u64) -> Result<(), Failed> {
        let path = format!("/managed-ledgers/{}/persistent/topic-{index}", namespace(index % self.namespaces));
        self.store.put(&path, Bytes::new(), Expected::Absent).await.map(drop).map_err(failed)
    }

    /// Stores one message and disconnects. The owner decides how long the topic stays open.
    pub(super) async fn write_once(&self, index: u64) -> Result<(), Failed> {
        let producer = self.producer(index).await?;
        producer.send(self.payload.clone()).await.map_err(failed)?;
        producer.close().await;
        Ok(())
    }

    /// Reads a topic from its start, and fails unless it has its first `confirmed` messages in order.
    pub(super) async fn check_messages(&self, index: u64, confirmed: u64) -> Result<(), Failed> {
        let name = self.name(index);
        let reader = self.client(index).reader(&name, StartPosition::Earliest, ReaderOptions::default());
        let (reader, mut expected) = (reader.await.map_err(failed)?, 0);
        while expected < confirmed {
            let message = reader.next().await.map_err(failed)?;
            if message.payload != self.payload {
                return Err(Failed(format!("message {} of {name} is corrupt", message.sequence_id)));
            }
            expected += u64::from(is_next(&name, message.sequence_id, expected)?);
        }
        reader.close().await;
        Ok(())
    }

    /// Fails unless the namespaces together list `expected` topics.
    pub(super) async fn check_count(&self, expected: u64) -> Result<(), Failed> {
        let mut listed = 0;
        for index in 0..self.namespaces {
            let names = self.client(index).topics_of(&namespace(index)).await.map_err(failed)?;
            listed += names.iter().filter(|name| name.contains("/topic-")).count() as u64;
        }
        if listed == expected { Ok(()) } else { Err(Failed(format!("the nodes list {listed} of {expected} topics"))) }
    }
}

/// Returns whether a message is the expected one or a duplicate, which a failover may cause. A gap is a failure.
pub(super) fn is_next(topic: &str, sequence_id: u64, expected: u64) -> Result<bool, Failed> {
    match sequence_id.cmp(&expected) {
        Ordering::Less => Ok(false),
        Ordering::Equal => Ok(true),
        Ordering::Greater => Err(Failed(format!("{topic} has lost the confirmed message {expected}"))),
    }
}

fn namespace(index: u64) -> String {
    format!("public/bench-{index}")
}

#[cfg(test)]
mod tests {
    use super::is_next;

    #[test]
    fn a_duplicate_is_skipped_and_a_gap_is_a_loss() {
        assert_eq!([4, 5, 6].map(|received| is_next("t", received, 5).ok()), [Some(false), Some(true), None]);
    }
}
