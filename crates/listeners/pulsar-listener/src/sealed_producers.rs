//! Closes the V5 client's producer on a sealed segment in a way that leaves none of its sends without an outcome.
//!
//! The Java client checks a producer's state before it locks it to add a message to a batch. If the producer fails its
//! pending sends in between, that message stays in the batch, without a timeout. The V5 client then holds back all later
//! sends to the topic, for ever. A producer that the broker has closed fails its sends only once, when the new layout
//! arrives. One that is still connected can be made to do it twice:
//!
//! | Event | The broker sends | The client |
//! |---|---|---|
//! | The segment is sealed. | Nothing, and it drops further sends. | Closes the producer when it has the new layout. |
//! | CLOSE_PRODUCER | `TopicTerminated` | Fails the pending sends, and repeats them on the children. |
//! | [`STRAGGLER_WAIT`] later | SUCCESS | Does the same for a message that has entered the batch since. |

use std::time::Duration;

use pulsar_proto::proto::ServerError;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::connection::Connection;
use super::replies;
use super::resources::RequestOutcome;

/// How long a client has for closing the producer. After that the broker does it.
const LAYOUT_WAIT: Duration = Duration::from_secs(10);

/// How long a thread of the client may be descheduled in the middle of a send.
const STRAGGLER_WAIT: Duration = Duration::from_secs(1);

/// Each waiting producer counts as a request, and a connection with too many of those is not read.
const MAX_WAITING: usize = 512;

impl Connection {
    /// Leaves it to the client to close a producer that its segment has dropped.
    pub(super) fn await_close(&mut self, producer_id: u64) {
        self.producers.sealed.retain(|_, waiting| !waiting.is_closed());
        if self.producers.sealed.len() >= MAX_WAITING {
            return self.answer(replies::close_producer(producer_id, None));
        }
        let (close, closed) = oneshot::channel();
        self.producers.sealed.insert(producer_id, close);
        self.start(async move {
            let Ok(Ok(request_id)) = timeout(LAYOUT_WAIT, closed).await else {
                return RequestOutcome::ProducerMoved { producer_id, to: None };
            };
            sleep(STRAGGLER_WAIT).await;
            RequestOutcome::Answer(replies::success(request_id))
        });
    }

    /// Answers CLOSE_PRODUCER for a producer that no topic has.
    pub(super) fn close_absent_producer(&mut self, producer_id: u64, request_id: u64) {
        if self.producers.sealed.remove(&producer_id).is_some_and(|close| close.send(request_id).is_ok()) {
            let why = "the segment is sealed, and its children take the messages";
            self.answer(replies::send_error(producer_id, 0, ServerError::TopicTerminatedError, why));
        } else {
            self.answer(replies::success(request_id));
        }
    }
}
