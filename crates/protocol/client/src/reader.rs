//! Readers: consumers with a non-durable subscription and an explicit start position.

use pulsar_proto::MessageId as Id;
use rand::RngExt;

use crate::client::{Client, random};
use crate::consumer::{Consumer, ConsumerOptions, Durability, OnEncrypted, SeekTarget, Start};
use crate::error::{OpenError, ReceiveError, RequestError};
use crate::message::Message;

/// The position at which a reader starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartPosition {
    Earliest,
    /// After the last existing message.
    Latest,
    /// After this message.
    After(Id),
    /// At this message, including it.
    At(Id),
}

/// The settings of a [`Reader`].
#[derive(Debug, Clone)]
pub struct ReaderOptions {
    /// The maximum number of messages per partition that are in flight or buffered in the client. At least 1.
    pub receiver_queue: u32,
    /// Whether no messages are requested before the first attempt to receive one.
    pub defers_prefetch: bool,
    /// Whether to read only the latest message of each key from the compacted part of the topic.
    pub read_compacted: bool,
    /// The reader name, or `None` for five random letters.
    pub name: Option<String>,
    /// The start of the generated subscription name. A namespace may require it to be the reader's role.
    pub subscription_prefix: Option<String>,
    pub on_encrypted: OnEncrypted,
    /// As [`ConsumerOptions::schema`].
    pub schema: Option<crate::schema::Schema>,
}

impl Default for ReaderOptions {
    fn default() -> Self {
        ReaderOptions {
            receiver_queue: 1000,
            defers_prefetch: false,
            read_compacted: false,
            name: None,
            subscription_prefix: None,
            on_encrypted: OnEncrypted::default(),
            schema: None,
        }
    }
}

/// Reads a topic from a given position. Its subscription ends when the reader is closed.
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
        let prefix = options.subscription_prefix.map(|prefix| prefix + "-").unwrap_or_default();
        let subscription = format!("{prefix}reader-{:010x}", random().random::<u64>() & 0xff_ffff_ffff);
        let options = ConsumerOptions {
            durability: Durability::NonDurable,
            receiver_queue: options.receiver_queue,
            defers_prefetch: options.defers_prefetch,
            read_compacted: options.read_compacted,
            name: options.name,
            on_encrypted: options.on_encrypted,
            schema: options.schema,
            ..Default::default()
        };
        let consumer = Consumer::open(client, &[topic.to_owned()], &subscription, options, Some(start)).await?;
        Ok(Reader { consumer })
    }

    /// Waits for the next message. This method is cancellation safe.
    ///
    /// # Errors
    /// [`ReceiveError::Unreadable`] affects a single message. After any other error, no more messages arrive.
    pub async fn next(&self) -> Result<Message, ReceiveError> {
        let message = self.consumer.receive().await?;
        // The acknowledgement shows the server the reader's progress. It fails only if the reader is closed, when that
        // no longer matters.
        let _ = self.consumer.acknowledge_cumulative(message.id());
        Ok(message)
    }

    /// Returns the id of the last message that the server would currently deliver to this reader. The entry id is -1 if
    /// there is none.
    ///
    /// # Errors
    /// [`RequestError`] if the request fails; it can be retried.
    pub async fn last_message_id(&self) -> Result<Id, RequestError> {
        self.consumer.last_message_id().await
    }

    /// Returns the number of the connection on which the reader of a single topic is subscribed now, as in
    /// [`Message::connection`]. Compaction may have removed messages between two connections.
    pub fn connection(&self) -> Option<u64> {
        self.consumer.first().active_turn()
    }

    /// Moves the reader.
    ///
    /// # Errors
    /// As [`Consumer::seek`].
    pub async fn seek(&self, target: SeekTarget) -> Result<(), RequestError> {
        self.consumer.seek(target).await
    }

    /// Returns whether the topic is terminated and its last message has arrived.
    pub fn has_ended(&self) -> bool {
        self.consumer.has_ended()
    }

    /// Closes the reader; the server forgets its position.
    pub async fn close(self) {
        self.consumer.close().await;
    }
}
