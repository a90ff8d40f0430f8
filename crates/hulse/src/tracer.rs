//! Starts the tracing of a broker or bookie, connects the bookie's commits to it, and reports its metrics.

use std::time::Duration;

use bookie::CommitReport;
use bookkeeper_proto::LedgersRoot;
use hulse_config::TracingKeys;
use metadata::{MetadataError, MetadataStore};
use telemetry::Sample;
use traces::{Commit, EntryKey, ExportSettings, Exporter, Node, Sampling, Settings, Tracer};
use tracing::warn;

/// The running export of spans, if there is one.
pub(crate) struct SpanExport(Option<Exporter>);

/// Starts tracing in a broker. Call this before its shards start. `bookie` is the id of a bookie in the same process.
pub(crate) async fn start_for_broker(
    keys: &TracingKeys,
    broker: &str,
    bookie: Option<&String>,
    store: &dyn MetadataStore,
) -> Result<SpanExport, MetadataError> {
    let stored = store.get(&LedgersRoot::default().instance_id()).await?;
    let instance_id = stored.map(|node| String::from_utf8_lossy(&node.value).into_owned()).unwrap_or_default();
    Ok(start(keys, Node { broker: Some(broker.to_owned()), bookie: bookie.cloned(), instance_id }))
}

/// Starts tracing, unless it is turned off. A problem with the export is only a warning.
pub(crate) fn start(keys: &TracingKeys, node: Node) -> SpanExport {
    if !keys.is_enabled {
        return SpanExport(None);
    }
    let mut problems = Vec::new();
    let export = ExportSettings::read(keys.otlp_endpoint.0.as_deref(), &|name| std::env::var(name).ok(), &mut problems);
    problems.iter().for_each(|problem| warn!("{problem}"));
    let export_ratio = keys.export_ratio.0.or_else(|| export.as_ref()?.ratio).unwrap_or(1.0);
    let settings = Settings {
        sampling: Sampling {
            traces_per_second: keys.traces_per_second,
            sample_ratio: keys.sample_ratio.0,
            export_ratio,
        },
        slow: Duration::from_millis(keys.slow_threshold_ms.0.into()),
        buffer_bytes: (keys.buffer_mb.0 as usize) << 20,
    };
    let tracer = Tracer::install(node, &settings);
    SpanExport(export.map(|export| Exporter::start(tracer, export)).transpose().unwrap_or_else(|error| {
        warn!(error = cli_common::chain(&error), "cannot set up TLS to the OTLP endpoint; no spans are exported");
        None
    }))
}

impl SpanExport {
    /// Exports the remaining spans, for at most two seconds.
    pub(crate) async fn stop(self) {
        if let Some(exporter) = self.0 {
            exporter.stop().await;
        }
    }
}

/// The value of `BookieConfig::on_commit`.
pub(crate) fn on_commit(report: &CommitReport<'_>) {
    if let Some(tracer) = Tracer::installed() {
        let CommitReport { write, sync, entries, bytes, is_durable, .. } = *report;
        let keys =
            report.entries().map(|(ledger, entry, queued)| (EntryKey { ledger: ledger.0, entry: entry.0 }, queued));
        tracer.on_commit(&Commit { write, sync, entries, bytes, is_durable }, keys);
    }
}

/// Returns the metrics of tracing. They are 0 if it is turned off.
pub(crate) fn samples() -> Vec<Sample> {
    let counts = Tracer::installed().map(Tracer::counts).unwrap_or_default();
    let sample = |kind, name, value: u64| Sample { name, kind, labels: Vec::new(), value: value as f64 };
    vec![
        sample("counter", "hulse_trace_spans_recorded_total", counts.spans_recorded),
        sample("counter", "hulse_trace_spans_exported_total", counts.spans_exported),
        sample("counter", "hulse_trace_spans_dropped_total", counts.spans_dropped),
        sample("gauge", "hulse_trace_buffer_bytes", counts.buffer_bytes),
    ]
}
