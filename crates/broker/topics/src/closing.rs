//! Closes a producer or consumer from outside its connection.

use std::sync::Arc;

use runtime::TaskKind;
use tokio::sync::oneshot;

use crate::consuming::ConsumerHandle;
use crate::mailbox::{Command, ConsumerCommand, Mailbox};
use crate::outbound::{Outbox, Outgoing, ReconnectHint};
use crate::producing::ProducerHandle;

/// The means to close one producer or consumer while its connection holds the handle.
pub struct Closer {
    mailbox: Arc<Mailbox>,
    outbox: Arc<Outbox>,
    /// The topic's key in its shard.
    topic: u64,
    client: Client,
}

/// A producer or consumer, with its key in the shard and its id on the connection.
#[derive(Clone, Copy)]
enum Client {
    Producer { key: u64, producer_id: u64 },
    Consumer { key: u64, consumer_id: u64 },
}

impl Closer {
    /// `producer_id` and `outbox` are those with which the producer was created.
    pub fn of_producer(handle: &ProducerHandle, producer_id: u64, outbox: Arc<Outbox>) -> Self {
        let client = Client::Producer { key: handle.producer, producer_id };
        Self { mailbox: Arc::clone(&handle.mailbox), outbox, topic: handle.topic, client }
    }

    pub fn of_consumer(handle: &ConsumerHandle) -> Self {
        let client = Client::Consumer { key: handle.consumer, consumer_id: handle.consumer_id };
        Self { mailbox: Arc::clone(&handle.mailbox), outbox: Arc::clone(&handle.outbox), topic: handle.topic, client }
    }

    /// Closes the producer or consumer, and then tells its connection as if the topic had closed it. The connection is
    /// told only if `is_held` says that it still holds the handle, because it may otherwise have reused the id.
    pub fn close(self, is_held: impl FnOnce() -> bool + Send + 'static) {
        let Self { mailbox, outbox, topic, client } = self;
        let (reply, closed) = oneshot::channel();
        let (reply, shard) = (Some(reply), Arc::clone(&mailbox));
        let (command, notice) = match client {
            Client::Producer { key, producer_id } => (
                Command::CloseProducer { topic, producer: key, reply },
                Outgoing::CloseProducer { producer_id, moved: None, is_sealed: false },
            ),
            Client::Consumer { key, consumer_id } => (
                Command::Consumer { topic, consumer: key, command: ConsumerCommand::Close { reply } },
                Outgoing::CloseConsumer { consumer_id, reconnect: ReconnectHint::LookUp, moved: None },
            ),
        };
        let close = async move {
            shard.post(command);
            // A dropped sender means that the topic or the connection has closed it in the meantime.
            if closed.await.is_ok() && is_held() {
                outbox.push_all(&mut vec![notice]);
            }
        };
        // The shard replies before it passes that iteration's receipts to the outbox. A task on its own thread runs
        // only after the iteration, so the notice cannot overtake them.
        mailbox.post(Command::Spawn(
            TaskKind::Critical("closing a producer or consumer"),
            Box::new(move || Box::pin(close)),
        ));
    }
}
