//! The answer that an acknowledgement was promised.

use std::sync::Arc;

use broker_types::BrokerErrorKind;

use crate::outbound::{Outbox, Outgoing};

/// Somebody waits to hear what became of an acknowledgement. He hears something in any case: if this is dropped, that nobody
/// knows. Clients would else wait for half a minute.
pub struct AckReceipt {
    consumer_id: u64,
    request_id: u64,
    /// `None`: he has his answer.
    outbox: Option<Arc<Outbox>>,
}

impl AckReceipt {
    pub fn new(consumer_id: u64, request_id: u64, outbox: &Arc<Outbox>) -> Self {
        Self { consumer_id, request_id, outbox: Some(outbox.clone()) }
    }

    /// The answer, and where to put it.
    pub fn answer(mut self, error: Option<(BrokerErrorKind, Arc<str>)>) -> Option<(Arc<Outbox>, Outgoing)> {
        let response = self.response(error);
        self.outbox.take().map(|outbox| (outbox, response))
    }

    fn response(&self, error: Option<(BrokerErrorKind, Arc<str>)>) -> Outgoing {
        Outgoing::AckResponse { consumer_id: self.consumer_id, request_id: self.request_id, error }
    }
}

impl Drop for AckReceipt {
    fn drop(&mut self) {
        if let Some(outbox) = self.outbox.take() {
            let message = "the consumer was closed before its acknowledgement was stored: the message may come again";
            outbox.push_all(&mut vec![self.response(Some((BrokerErrorKind::ServiceNotReady, message.into())))]);
        }
    }
}
