//! The outbox of a task that has no connection, such as a health check or the writer of a system log.

use std::collections::VecDeque;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use topics::{Outbox, Outgoing, OutgoingMessage};

/// Waits for what a topic sends to one producer, one consumer, or both. Once the topic has closed either, every wait ends
/// at once with a [transient](BrokerError::is_transient) error. All waits are cancel-safe.
///
/// Dropping it returns the memory of what is queued, and tells the topic that its owner is gone.
pub struct OwnOutbox {
    outbox: Arc<Outbox>,
    arrived: VecDeque<Outgoing>,
    is_closed: bool,
}

/// Says that a publish is durable.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    pub sequence_id: u64,
    pub position: Position,
}

impl OwnOutbox {
    pub fn new(outbox: Arc<Outbox>) -> Self {
        Self { outbox, arrived: VecDeque::new(), is_closed: false }
    }

    /// Returns the outbox for the request that opens the producer or consumer.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }

    /// Returns the outcome of the oldest unanswered publish. After a transient error it is unknown.
    pub async fn receipt(&mut self) -> Result<Receipt, BrokerError> {
        let outcome = |item| match item {
            Outgoing::Receipt { sequence_id, position, .. } => Some(Ok(Receipt { sequence_id, position })),
            Outgoing::SendError { error, .. } => Some(Err(error)),
            _ => None,
        };
        self.find(outcome).await?
    }

    /// Returns the consumer's next entry.
    pub async fn message(&mut self) -> Result<OutgoingMessage, BrokerError> {
        self.find(|item| if let Outgoing::Message(message) = item { Some(message) } else { None }).await
    }

    /// Returns when the oldest acknowledgement with a request id is durable.
    pub async fn ack_response(&mut self) -> Result<(), BrokerError> {
        let error = self.find(|item| if let Outgoing::AckResponse { error, .. } = item { Some(error) } else { None });
        error.await?.map_or(Ok(()), |(kind, message)| Err(BrokerError::new(kind, &*message)))
    }

    /// Whether a wait has ended with the close.
    pub fn has_ended(&self) -> bool {
        self.is_closed
    }

    /// Drops what has arrived, and returns whether the topic has closed the producer or consumer.
    pub fn skip_to_close(&mut self) -> bool {
        while self.try_next().is_some() {}
        self.is_closed
    }

    /// Drops the items before the first one for which `pick` returns something.
    async fn find<T>(&mut self, mut pick: impl FnMut(Outgoing) -> Option<T>) -> Result<T, BrokerError> {
        loop {
            match self.try_next() {
                Some(item) => {
                    if let Some(found) = pick(item) {
                        return Ok(found);
                    }
                }
                None if self.is_closed => {
                    return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, "the topic was closed"));
                }
                None => self.outbox.ready().await,
            }
        }
    }

    fn try_next(&mut self) -> Option<Outgoing> {
        if self.is_closed {
            return None;
        }
        if self.arrived.is_empty() {
            let mut items = Vec::new();
            self.outbox.take(&mut items);
            self.arrived = items.into();
        }
        let item = self.arrived.pop_front()?;
        self.outbox.written(item.weight());
        self.is_closed = matches!(item, Outgoing::CloseProducer { .. } | Outgoing::CloseConsumer { .. });
        Some(item)
    }
}

impl Drop for OwnOutbox {
    fn drop(&mut self) {
        self.outbox.close();
    }
}
