//! Readers: a consumer that the server forgets, with a position of its own.

use pulsar_proto::MessageId as Id;
use rand::Rng;

use crate::client::{Client, random};
use crate::consumer::{Consumer, ConsumerOptions, Durability, Start};
use crate::error::{OpenError, ReceiveError, RequestError};
use crate::message::Message;

/// Where a reader begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartPosition {
    Earliest,
    /// Behind what there is.
    Latest,
    /// Behind this message.
    After(Id),
    /// With this message.
    At(Id),
}

/// How a reader receives.
#[derive(Debug, Clone)]
pub struct ReaderOptions {
    /// Messages of each partition that may be on their way or wait here. At least 1.
    pub receiver_queue: u32,
    /// Of each key only the last message, where the server has compacted the topic.
    pub read_compacted: bool,
    /// `None`: five random letters.
    pub name: Option<String>,
}

impl Default for ReaderOptions {
    fn default() -> Self {
        ReaderOptions { receiver_queue: 1000, read_compacted: false, name: None }
    }
}

/// Reads a topic from a position on, without a subscription that outlives it.
pub struct Reader {
    consumer: Consumer,
}

impl Reader {
    pub(crate) async fn open(
        client: &Client,
        topic: &str,
        from: StartPosition,
        options: ReaderOptions,
    ) -> Result<Self, OpenError> {
        let start = match from {
            StartPosition::Earliest => Start { id: Id::EARLIEST, inclusive: false },
            StartPosition::Latest => Start { id: Id::LATEST, inclusive: false },
            StartPosition::After(id) => Start { id, inclusive: false },
            StartPosition::At(id) => Start { id, inclusive: true },
        };
        let subscription = format!("reader-{:010x}", random().random::<u64>() & 0xff_ffff_ffff);
        let options = ConsumerOptions {
            durability: Durability::NonDurable,
            receiver_queue: options.receiver_queue,
            read_compacted: options.read_compacted,
            name: options.name,
            ..Default::default()
        };
        let consumer = Consumer::open(client, &[topic.to_owned()], &subscription, options, Some(start)).await?;
        Ok(Reader { consumer })
    }

    /// Waits for the next message. Nothing is lost when the future is dropped.
    ///
    /// # Errors
    /// [`ReceiveError::Unreadable`] is about one message; after the others there is nothing more.
    pub async fn next(&self) -> Result<Message, ReceiveError> {
        let message = self.consumer.receive().await?;
        // So that the server sees how far the reader is. If the reader is closed that does not matter any more.
        let _ = self.consumer.acknowledge_cumulative(message.id());
        Ok(message)
    }

    /// The last message that the server would give to this reader now; entry -1: there is none.
    ///
    /// # Errors
    /// [`RequestError`]: ask again.
    pub async fn last_message_id(&self) -> Result<Id, RequestError> {
        self.consumer.last_message_id().await
    }

    /// Whether the topic was terminated and its last message has come.
    pub fn has_ended(&self) -> bool {
        self.consumer.has_ended()
    }

    /// Closes the reader; the server forgets its position.
    pub async fn close(self) {
        self.consumer.close().await;
    }
}
