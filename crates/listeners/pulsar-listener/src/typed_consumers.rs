//! Passes the messages of consumers with a schema through the broker's [`Translator`], so that they can read what
//! Confluent's serializers have written. Before that, [`KafkaBatches`] converts a stored Kafka batch for any consumer.
//!
//! A translation may have to wait for a schema. What the connection has queued behind the message then waits too, which
//! keeps the order of messages and answers.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::{Context, Poll};

use broker::api::{BrokerError, OutgoingMessage, Translator};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use kafka_records::is_as_produced;
use pulsar_proto::entry_metadata::prefix_len;
use rustc_hash::FxHashMap;

use crate::kafka_batches::KafkaBatches;

#[derive(Default)]
pub(super) struct TypedConsumers {
    /// By consumer id. Those of closed consumers are removed now and then.
    pub(super) translators: FxHashMap<u64, Arc<Translator>>,
    /// The translation of the first queued message.
    running: Option<Box<Translation>>,
    /// Whether the connection has used [`KafkaBatches`], and so must see to it that their memory is freed.
    pub(super) has_converted: bool,
}

type Translation = MaybeDone<BoxFuture<'static, Result<Bytes, BrokerError>>>;

impl TypedConsumers {
    /// Translates the first queued message if it needs that. After `Pending`, call it again with the same message.
    #[inline]
    pub(super) fn translate(
        &mut self,
        message: &mut OutgoingMessage,
        batches: &Arc<KafkaBatches>,
    ) -> Poll<Result<(), BrokerError>> {
        let running = match (&mut self.running, self.translators.get(&message.consumer_id)) {
            (Some(running), _) => running,
            (running, translator) if is_as_produced(&message.entry) => {
                self.has_converted = true;
                let work = convert(block_of(&message.entry).into_owned(), Arc::clone(batches), translator.cloned());
                running.insert(Box::new(maybe_done(work.boxed())))
            }
            (running, Some(translator)) if translator.concerns_pulsar(&block_of(&message.entry)) => running
                .insert(Box::new(maybe_done(translator.clone().for_pulsar(block_of(&message.entry).into_owned())))),
            (None, _) => return Poll::Ready(Ok(())),
        };
        // The connection registers its waker in `poll_ready` before it sleeps.
        running.as_mut().now_or_never();
        let Some(result) = std::pin::Pin::new(running.as_mut()).take_output() else { return Poll::Pending };
        self.running = None;
        let prefix = message.entry.slice(..prefix_len(&message.entry).unwrap_or(0));
        Poll::Ready(result.map(|block| {
            message.entry = if prefix.is_empty() { block } else { [prefix, block].concat().into() };
        }))
    }

    /// Holds back every further message of a connection that is closing and drops its queued messages. Otherwise the next
    /// one would get the translation of a dropped one.
    pub(super) fn stop(&mut self) {
        self.running = Some(Box::new(maybe_done(std::future::pending().boxed())));
    }

    /// Ready unless the first queued message waits for its translation.
    #[inline]
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.running.as_mut().map_or(Poll::Ready(()), |running| running.poll_unpin(cx))
    }
}

async fn convert(
    stored: Bytes,
    batches: Arc<KafkaBatches>,
    translator: Option<Arc<Translator>>,
) -> Result<Bytes, BrokerError> {
    let block = batches.convert(stored).await?;
    match translator.filter(|translator| translator.concerns_pulsar(&block)) {
        Some(translator) => translator.for_pulsar(block).await,
        None => Ok(block),
    }
}

/// Returns an entry without its broker entry metadata.
fn block_of(entry: &Bytes) -> Cow<'_, Bytes> {
    match prefix_len(entry) {
        Ok(0) | Err(_) => Cow::Borrowed(entry),
        Ok(length) => Cow::Owned(entry.slice(length..)),
    }
}
