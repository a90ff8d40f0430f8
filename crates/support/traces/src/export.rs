//! Sends spans to a collector by OTLP over HTTP, from a bounded queue. Nothing is sent twice: what does not fit into
//! the queue or is not accepted is dropped and counted.

use std::collections::VecDeque;
use std::io::Write as _;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use http_client::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use http_client::{Limits, Method, Request};
use parking_lot::Mutex;
use prost::Message as _;
use runtime::TaskKind;
use tls::{ClientTls, TlsError};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::environment::ExportSettings;
use crate::otlp::{ExportRequest, ExportResponse};
use crate::record::Record;
use crate::sampling::Threshold;
use crate::span::spans_of;
use crate::tracer::Tracer;

/// The longest time that the last export may add to a shutdown.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// The least time between two warnings about the collector.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The records that wait for their export.
pub(crate) struct ExportQueue {
    /// The records, and the number of spans that they become.
    waiting: Mutex<(VecDeque<Record>, usize)>,
    max_spans: usize,
    batch_spans: usize,
    /// Signalled when the queue gets its first span, and when it gets a full batch.
    filled: Notify,
    exported: AtomicU64,
    dropped: AtomicU64,
}

/// The task that exports spans.
pub struct Exporter {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

struct Sender {
    tracer: &'static Tracer,
    queue: &'static ExportQueue,
    settings: ExportSettings,
    tls: Option<ClientTls>,
    warned: Option<Instant>,
}

impl ExportQueue {
    fn new(max_spans: usize, batch_spans: usize) -> ExportQueue {
        let (exported, dropped) = (AtomicU64::new(0), AtomicU64::new(0));
        ExportQueue { waiting: Mutex::default(), max_spans, batch_spans, filled: Notify::new(), exported, dropped }
    }

    /// Queues copies of the records that the second level of sampling keeps. It uses the same randomness as the first,
    /// so all nodes keep or drop the spans of an entry together.
    pub(crate) fn offer(&self, records: &[Record], ratio: f64) {
        let threshold = Threshold::of(ratio);
        let (waiting, spans) = &mut *self.waiting.lock();
        let before = *spans;
        for record in records.iter().filter(|record| record.subject.is_notable || threshold.keeps(record.subject.key)) {
            if *spans >= self.max_spans {
                self.dropped.fetch_add(record.spans() as u64, Relaxed);
                continue;
            }
            let mut record = record.clone();
            // A collector derives from the threshold how many entries a trace stands for. A slow one stands for itself.
            let subject = &mut record.subject;
            subject.threshold =
                subject.threshold.filter(|_| threshold.keeps(subject.key)).map(|own| own.max(threshold));
            *spans += record.spans();
            waiting.push_back(record);
        }
        if [1, self.batch_spans].iter().any(|mark| before < *mark && *spans >= *mark) {
            self.filled.notify_one();
        }
    }

    /// The spans that were exported, and those that were dropped.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.exported.load(Relaxed), self.dropped.load(Relaxed))
    }

    /// Waits until this many spans are queued. Cancel-safe.
    async fn has(&self, spans: usize) {
        while self.spans() < spans {
            self.filled.notified().await;
        }
    }

    fn spans(&self) -> usize {
        self.waiting.lock().1
    }

    fn take_batch(&self) -> Vec<Record> {
        let ((waiting, spans), mut taken) = (&mut *self.waiting.lock(), 0);
        let batch = std::iter::from_fn(|| {
            let record = waiting.pop_front_if(|next| taken == 0 || taken + next.spans() <= self.batch_spans)?;
            taken += record.spans();
            Some(record)
        });
        let batch = batch.collect();
        *spans -= taken;
        batch
    }
}

impl Exporter {
    /// Starts to export what the tracer records from now on, in a task on the current runtime.
    ///
    /// # Errors
    /// The certificates for an `https` endpoint cannot be read.
    pub fn start(tracer: &'static Tracer, mut settings: ExportSettings) -> Result<Exporter, TlsError> {
        let tls = settings.tls.take().map(ClientTls::new).transpose()?;
        let queue = tracer.export.get_or_init(|| ExportQueue::new(settings.max_queued_spans, settings.max_batch_spans));
        let (stop, stopped) = oneshot::channel();
        Ok(Exporter {
            stop,
            task: runtime::spawn(
                TaskKind::Critical("trace export"),
                Sender { tracer, queue, settings, tls, warned: None }.run(stopped),
            ),
        })
    }

    /// Exports what is queued, for at most two seconds.
    pub async fn stop(mut self) {
        drop(self.stop);
        if timeout(FLUSH_TIME, &mut self.task).await.is_err() {
            self.task.abort();
        }
    }
}

impl Sender {
    async fn run(mut self, mut stopped: oneshot::Receiver<()>) {
        let (queue, delay) = (self.queue, self.settings.delay);
        loop {
            let due = async {
                queue.has(1).await;
                // Whichever comes first makes the batch due.
                runtime::select! {
                    () = queue.has(queue.batch_spans) => {}
                    () = sleep(delay) => {}
                }
            };
            // Both branches only wait, so nothing is lost with the one that is dropped.
            runtime::select! {
                () = due => self.send_batch().await,
                _ = &mut stopped => break,
            }
        }
        while queue.spans() > 0 {
            self.send_batch().await;
        }
    }

    async fn send_batch(&mut self) {
        let records = self.queue.take_batch();
        let spans = records.iter().map(Record::spans).sum::<usize>() as u64;
        let sent = self.send(&records).await;
        let dropped = sent.as_ref().map_or(spans, |rejected| spans.min(*rejected));
        self.queue.exported.fetch_add(spans - dropped, Relaxed);
        let spans_dropped = self.queue.dropped.fetch_add(dropped, Relaxed) + dropped;
        if dropped > 0 && self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            let error = sent.err().unwrap_or_else(|| "the collector rejected some spans".to_owned());
            tracing::warn!(
                error,
                spans_dropped,
                "cannot export spans; they are dropped, and messages are not affected"
            );
        }
    }

    /// Returns the number of spans that the collector has rejected.
    async fn send(&self, records: &[Record]) -> Result<u64, String> {
        let settings = &self.settings;
        let mut headers = settings.headers.clone();
        let content_type = if settings.is_json { "application/json" } else { "application/x-protobuf" };
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        if settings.is_gzip {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let body = self.encode(records).map_err(|error| error.to_string())?.into();
        let request = Request { method: Method::POST, url: &settings.url, headers, body };
        let limits = Limits { time: settings.timeout, response_bytes: MAX_RESPONSE_BYTES };
        let response = http_client::send(request, limits, self.tls.as_ref())
            .await
            .map_err(|error| runtime::ErrorChain(&error).to_string())?;
        if !response.status.is_success() {
            return Err(format!("the collector responded with status {}", response.status));
        }
        let rejected = if settings.is_json {
            let answer: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let count = &answer["partialSuccess"]["rejectedSpans"];
            count.as_u64().or_else(|| count.as_str()?.parse().ok())
        } else {
            let partial = ExportResponse::decode(response.body).ok().and_then(|answer| answer.partial_success);
            partial.and_then(|partial| u64::try_from(partial.rejected_spans).ok())
        };
        Ok(rejected.unwrap_or(0))
    }

    fn encode(&self, records: &[Record]) -> std::io::Result<Vec<u8>> {
        let spans = records.iter().flat_map(|record| {
            // The threshold applies to the end of a derived trace id, and says nothing about a producer's.
            let threshold = record.subject.threshold.filter(|_| record.subject.parent.is_none());
            spans_of(record, self.tracer).into_iter().map(move |span| (span, threshold))
        });
        let request = ExportRequest::new(spans, &self.settings.resource);
        let plain = if self.settings.is_json { serde_json::to_vec(&request)? } else { request.encode_to_vec() };
        if !self.settings.is_gzip {
            return Ok(plain);
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&plain)?;
        encoder.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_and_counts() {
        let queue = ExportQueue::new(10, 4);
        queue.offer(&(0..8).map(Record::example).collect::<Vec<_>>(), 1.0);
        assert_eq!(queue.counts(), (0, 6));
        assert_eq!([(); 4].map(|()| queue.take_batch().len()), [2, 2, 1, 0]);
        assert_eq!(queue.spans(), 0);
    }

    #[test]
    fn the_second_level_keeps_whole_traces_and_all_slow_ones() {
        let kept = |ratio| {
            let queue = ExportQueue::new(usize::MAX, usize::MAX);
            let mut records: Vec<Record> = (0..1000).map(Record::example).collect();
            records[0].subject.is_notable = true;
            queue.offer(&records, ratio);
            queue.take_batch().iter().map(|record| record.subject.key.entry).collect::<Vec<_>>()
        };
        let (quarter, half) = (kept(0.25), kept(0.5));
        assert!((200..300).contains(&quarter.len()) && quarter.iter().all(|entry| half.contains(entry)));
        assert_eq!(kept(0.0), [0]);
    }
}
