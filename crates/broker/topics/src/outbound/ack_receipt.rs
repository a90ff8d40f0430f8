//! The receipt that a consumer requested for an acknowledgement.

use std::sync::Arc;

use broker_types::BrokerErrorKind;

use crate::outbound::{Outbox, Outgoing};

/// A pending response to an acknowledgement. The client always gets a response: dropping this sends an error that says
/// the outcome is unknown. Otherwise the client would wait for 30 seconds.
pub struct AckReceipt {
    consumer_id: u64,
    request_id: u64,
    /// `None` once the response has been produced.
    outbox: Option<Arc<Outbox>>,
}

impl AckReceipt {
    pub fn new(consumer_id: u64, request_id: u64, outbox: &Arc<Outbox>) -> Self {
        Self { consumer_id, request_id, outbox: Some(outbox.clone()) }
    }

    /// Returns the outbox and the response to push to it.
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
