//! Sources: `output` publishes their records, `offsets` keeps their place, and this module runs them.

mod offsets;
mod output;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use client::schema::Schema;
use client::{Client, OutgoingMessage, ProducerOptions};
use instance::{Fatal, Process, STOP_STEP};
use pulsar_proto::TopicName;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tracing::info;

use self::offsets::OffsetTopic;
pub use self::output::Output;
use crate::status::Status;
use crate::{Error, Identity, backoff};

/// The time between two stores of the offsets. What was sent in that time is sent again after a crash.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// Reads records from an origin.
#[async_trait(?Send)]
pub trait Source {
    /// Connects, continues at [`Output::offset`], and sends records. It returns `Ok` only if there will be no more. The
    /// call is dropped when the instance stops.
    ///
    /// # Errors
    /// The error is shown in the status. The checkpoints so far are stored, and after a delay the call is repeated.
    async fn run(&mut self, output: &Output) -> Result<(), Error>;

    /// Returns the topic for the offsets, if it is not `NAME-source-offsets`.
    fn offset_topic(&self) -> Option<String> {
        None
    }

    /// Returns how the local names of the source's topics begin, if it chooses them itself. They must be in its
    /// namespace. Such a source needs no destination topic.
    fn topic_prefix(&self) -> Option<String> {
        None
    }

    /// Returns sentences that name what stays in the origin when the source is deleted, and how to remove it.
    fn leftovers(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A record to publish.
#[derive(Debug, Clone, Default)]
pub struct SourceRecord {
    /// The topic, or `None` for the destination topic. A name without a slash is in the source's namespace.
    pub topic: Option<Arc<str>>,
    /// The schema, or `None` for bytes. When that of a topic changes, its producer is flushed and replaced.
    pub schema: Option<Arc<Schema>>,
    pub message: OutgoingMessage,
}

/// What a source's instance is made of.
pub(crate) struct Parts {
    pub(crate) source: Box<dyn Source>,
    pub(crate) identity: Identity,
    pub(crate) offset_topic: TopicName,
    pub(crate) producer: ProducerOptions,
    pub(crate) status: Status,
}

/// Runs a source until SIGTERM or a fatal error.
pub(crate) async fn serve(process: &Process, client: Client, parts: Parts) -> Result<(), Fatal> {
    let Parts { mut source, identity, offset_topic, producer, status } = parts;
    let offsets = OffsetTopic::open(&client, &offset_topic, identity.id).await?;
    info!(source = identity.name, instance = identity.id, "instance started");
    let output = Output::new(client.clone(), identity, producer, offsets, status);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    process.report_ready();
    // What a dropped branch has not stored is read again by the next process.
    tokio::select! {
        error = read(source.as_mut(), &output) => return Err(Fatal::Other(error.to_string())),
        error = store(&output) => return Err(Fatal::Other(error.to_string())),
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    let _ = timeout(STOP_STEP, output.flush()).await;
    let _ = timeout(STOP_STEP, client.close()).await;
    Ok(())
}

/// Returns only if records are lost, so that the instance must start again at its stored offsets.
async fn read(source: &mut dyn Source, output: &Output) -> Error {
    loop {
        let outcome = source.run(output).await;
        if let Err(error) = &outcome {
            output.status.unavailable(&error.to_string());
        }
        if let Err(error) = output.flush().await {
            return error;
        }
        if outcome.is_ok() {
            info!("the source has no more records");
            return std::future::pending().await;
        }
        output.failures.set(output.failures.get().saturating_add(1));
        sleep(backoff::delay(output.failures.get())).await;
    }
}

async fn store(output: &Output) -> Error {
    loop {
        sleep(STORE_INTERVAL).await;
        if let Err(error) = output.store_if_needed().await {
            return error;
        }
    }
}
