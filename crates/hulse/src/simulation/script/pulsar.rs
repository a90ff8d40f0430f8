//! Pulsar's clients in a script. They are those of the crate `client`, with shorthands for messages that are texts.

use std::cell::RefCell;

use bytes::Bytes;
use client::{
    Client, Consumer, ConsumerOptions, Message, OutgoingMessage, Producer, ProducerOptions, ReaderOptions,
    StartPosition,
};
use tokio::time::timeout;

use super::Server;
use crate::simulation::protocols::{Access, POLL_TIME, patiently};

thread_local! {
    static CLIENTS: RefCell<Vec<Client>> = const { RefCell::new(Vec::new()) };
}

/// The clients of a topic, whose name may be as short as `t`.
impl Server {
    pub(crate) fn pulsar(&self) -> Client {
        let client = Access::pulsar_client(&format!("{}://{}:6650", Access::pulsar_scheme(), self.host()));
        CLIENTS.with_borrow_mut(|clients| clients.push(client.clone()));
        client
    }

    /// Closes the clients of all servers. One that is only dropped keeps its connections.
    pub(crate) async fn close_pulsar_clients() {
        for client in CLIENTS.take() {
            client.close().await;
        }
    }

    /// Its messages are not batched.
    pub(crate) async fn producer(&self, topic: &str) -> Producer {
        self.pulsar().producer(topic, ProducerOptions { batching: None, ..ProducerOptions::default() }).await.unwrap()
    }

    /// Sends the texts with a producer that is closed afterwards.
    pub(crate) async fn publish(&self, topic: &str, texts: impl IntoIterator<Item: AsRef<str>>) {
        let producer = self.producer(topic).await;
        producer.publish(texts).await;
        producer.close().await;
    }

    /// Subscribes exclusively. A new subscription begins at the end of the topic.
    pub(crate) async fn subscribe(&self, topic: &str, subscription: &str) -> Consumer {
        self.subscribe_with(topic, subscription, ConsumerOptions::default()).await
    }

    pub(crate) async fn subscribe_with(&self, topic: &str, subscription: &str, options: ConsumerOptions) -> Consumer {
        self.pulsar().subscribe(&[topic.to_owned()], subscription, options).await.unwrap()
    }

    /// Returns all messages that the topic still has.
    pub(crate) async fn read(&self, topic: &str) -> Vec<String> {
        self.read_with(topic, ReaderOptions::default()).await
    }

    pub(crate) async fn read_with(&self, topic: &str, options: ReaderOptions) -> Vec<String> {
        let (reader, mut texts) =
            (self.pulsar().reader(topic, StartPosition::Earliest, options).await.unwrap(), Vec::new());
        while let Ok(message) = timeout(POLL_TIME, reader.next()).await {
            texts.push(text_of(&message.unwrap()));
        }
        reader.close().await;
        texts
    }
}

pub(crate) trait Sending {
    /// Returns when all texts are confirmed.
    async fn publish(&self, texts: impl IntoIterator<Item: AsRef<str>>);
}

impl Sending for Producer {
    async fn publish(&self, texts: impl IntoIterator<Item: AsRef<str>>) {
        for text in texts {
            self.send(message(text.as_ref())).await.unwrap();
        }
    }
}

pub(crate) trait Receiving {
    /// Waits for the next message, and does not acknowledge it.
    async fn next_message(&self) -> Message;

    /// Waits for this many messages, and acknowledges them.
    async fn take(&self, count: usize) -> Vec<String>;
}

impl Receiving for Consumer {
    async fn next_message(&self) -> Message {
        patiently("a message of Pulsar", self.receive()).await.unwrap()
    }

    async fn take(&self, count: usize) -> Vec<String> {
        let mut texts = Vec::new();
        for _ in 0..count {
            let message = self.next_message().await;
            self.acknowledge(message.id()).unwrap();
            texts.push(text_of(&message));
        }
        texts
    }
}

pub(crate) fn message(text: &str) -> OutgoingMessage {
    Bytes::copy_from_slice(text.as_bytes()).into()
}

fn text_of(message: &Message) -> String {
    String::from_utf8_lossy(&message.payload).into_owned()
}
