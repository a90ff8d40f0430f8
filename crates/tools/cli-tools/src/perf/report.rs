//! Formats statistics as `pulsar-perf` 4.0.1 does, or as JSON.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::time::Duration;

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, IntervalLogWriterError};
use serde_json::json;

use super::meter::Counts;
use crate::failure::Failure;

/// The subcommand whose output format is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Produce,
    Consume,
    Read,
}

const QUANTILES: [(&str, f64); 6] =
    [("med", 0.5), ("95pct", 0.95), ("99pct", 0.99), ("99.9pct", 0.999), ("99.99pct", 0.9999), ("99.999pct", 0.99999)];

/// Formats the statistics of one interval. `total` is the number of messages since the start of the run.
pub(super) fn interval(kind: Kind, json: bool, counts: &Counts, total: u64, took: Duration) -> String {
    if json {
        return object("interval", counts, total, took);
    }
    let Rates { messages, mbit, failed, .. } = Rates::of(counts, took);
    let latency = latency(kind, &counts.latency, 5);
    match kind {
        Kind::Produce => format!(
            "Throughput produced: {total:7} msg --- {messages:8.1} msg/s --- {mbit:8.1} Mbit/s  \
             --- failure {failed:8.1} msg/s --- {latency}"
        ),
        Kind::Consume => {
            format!("Throughput received: {total:7} msg --- {messages:.3}  msg/s --- {mbit:.3} Mbit/s  --- {latency}")
        }
        Kind::Read => {
            format!("Read throughput: {total:7} msg --- {messages:.3}  msg/s --- {mbit:.3} Mbit/s  --- {latency}")
        }
    }
}

/// Formats the statistics of the whole run.
pub(super) fn aggregated(kind: Kind, json: bool, counts: &Counts, took: Duration) -> String {
    if json {
        return object("aggregated", counts, counts.messages, took);
    }
    let Rates { messages, mbit, acknowledged, .. } = Rates::of(counts, took);
    let total = counts.messages;
    let throughput = match kind {
        Kind::Produce => format!("{total} records sent --- {messages:.3} msg/s --- {mbit:.3} Mbit/s "),
        Kind::Consume => format!(
            "{total} records received --- {messages:.3} msg/s --- {mbit:.3} Mbit/s --- AckRate: {acknowledged:.3}  \
             msg/s --- ack failed {} msg",
            counts.failed
        ),
        Kind::Read => format!("{total} records received --- {messages:.3} msg/s --- {mbit:.3} Mbit/s"),
    };
    let latency = latency(kind, &counts.latency, 6);
    format!("Aggregated throughput stats --- {throughput}\nAggregated latency stats --- {latency}")
}

/// Throughput per second: successful messages, payload megabits, failed messages and acknowledgements.
struct Rates {
    messages: f64,
    mbit: f64,
    failed: f64,
    acknowledged: f64,
}

impl Rates {
    /// Computes per-second rates. As in `pulsar-perf`, a megabit is 1024² bits.
    fn of(counts: &Counts, took: Duration) -> Self {
        let per_second = |count: u64| count as f64 / took.as_secs_f64().max(1e-9);
        Rates {
            messages: per_second(counts.messages),
            mbit: per_second(counts.bytes) * 8.0 / (1024.0 * 1024.0),
            failed: per_second(counts.failed),
            acknowledged: per_second(counts.acknowledged),
        }
    }
}

/// Formats latencies in milliseconds. End-to-end latencies are whole milliseconds, because publish times have that
/// precision.
fn latency(kind: Kind, histogram: &Histogram<u64>, quantiles: usize) -> String {
    let ms = |us: u64| us as f64 / 1e3;
    let show = |us: u64| match kind {
        Kind::Produce => format!("{:7.3}", ms(us)),
        Kind::Consume | Kind::Read => format!("{:.0}", ms(us)),
    };
    let mean = match kind {
        Kind::Produce => format!("{:7.3}", histogram.mean() / 1e3),
        Kind::Consume | Kind::Read => format!("{:.3}", histogram.mean() / 1e3),
    };
    let mut text = format!("Latency: mean: {mean} ms");
    for (name, quantile) in &QUANTILES[..quantiles] {
        text += &format!(" - {name}: {}", show(histogram.value_at_quantile(*quantile)));
    }
    text + &format!(" - Max: {}", show(histogram.max()))
}

fn object(kind: &str, counts: &Counts, total: u64, took: Duration) -> String {
    let Rates { messages, failed, acknowledged, .. } = Rates::of(counts, took);
    let ms = |us: u64| us as f64 / 1e3;
    let mut latency = serde_json::Map::new();
    latency.insert("mean".to_owned(), json!(counts.latency.mean() / 1e3));
    for (name, quantile) in [("p50", 0.5), ("p95", 0.95), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999)] {
        latency.insert(name.to_owned(), json!(ms(counts.latency.value_at_quantile(quantile))));
    }
    latency.insert("max".to_owned(), json!(ms(counts.latency.max())));
    json!({
        "kind": kind,
        "seconds": took.as_secs_f64(),
        "messages": counts.messages,
        "totalMessages": total,
        "bytes": counts.bytes,
        "failed": counts.failed,
        "messagesPerSecond": messages,
        "bytesPerSecond": counts.bytes as f64 / took.as_secs_f64().max(1e-9),
        "failedPerSecond": failed,
        "acknowledgedPerSecond": acknowledged,
        "latencyMs": latency,
    })
    .to_string()
}

/// Writes the latencies of every interval to a file in the HdrHistogram log format.
pub(super) struct HistogramLog {
    path: String,
    out: BufWriter<File>,
}

impl HistogramLog {
    pub(super) fn create(path: &str) -> Result<Self, Failure> {
        let file = File::create(path).map_err(|source| failed(path, source))?;
        let mut log = HistogramLog { path: path.to_owned(), out: BufWriter::new(file) };
        let head = "#[Histogram log format version 1.3]\n\
                    \"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\"Interval_Compressed_Histogram\"\n";
        log.out.write_all(head.as_bytes()).map_err(|source| failed(path, source))?;
        Ok(log)
    }

    /// Writes one interval. `start` is its offset from the start of the run.
    pub(super) fn write(&mut self, counts: &Counts, start: Duration, took: Duration) -> Result<(), Failure> {
        let mut serializer = V2DeflateSerializer::new();
        let write = IntervalLogWriterBuilder::new()
            .begin_log_with(&mut self.out, &mut serializer)
            .map_err(IntervalLogWriterError::IoError)
            .and_then(|mut writer| writer.write_histogram(&counts.latency, start, took, None));
        write.map_err(|error| failed(&self.path, std::io::Error::other(error.to_string())))?;
        self.out.flush().map_err(|source| failed(&self.path, source))
    }
}

fn failed(path: &str, source: std::io::Error) -> Failure {
    Failure::File { doing: "write", path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Kind, aggregated, interval};
    use crate::perf::meter::Counts;

    fn counts() -> Counts {
        let mut counts = Counts { messages: 1000, bytes: 1 << 20, failed: 10, acknowledged: 900, ..Default::default() };
        counts.record(2500, 999);
        counts.record(40_000, 1);
        counts
    }

    #[test]
    fn lines_match_pulsar_perf() {
        let ten = Duration::from_secs(10);
        assert_eq!(
            interval(Kind::Produce, false, &counts(), 5000, ten),
            "Throughput produced:    5000 msg ---    100.0 msg/s ---      0.8 Mbit/s  --- failure      1.0 msg/s \
             --- Latency: mean:   2.539 ms - med:   2.501 - 95pct:   2.501 - 99pct:   2.501 - 99.9pct:   2.501 \
             - 99.99pct:  40.031 - Max:  40.031"
        );
        assert_eq!(
            interval(Kind::Consume, false, &counts(), 5000, ten),
            "Throughput received:    5000 msg --- 100.000  msg/s --- 0.800 Mbit/s  --- Latency: mean: 2.539 ms \
             - med: 3 - 95pct: 3 - 99pct: 3 - 99.9pct: 3 - 99.99pct: 40 - Max: 40"
        );
        assert_eq!(
            aggregated(Kind::Produce, false, &counts(), ten),
            "Aggregated throughput stats --- 1000 records sent --- 100.000 msg/s --- 0.800 Mbit/s \n\
             Aggregated latency stats --- Latency: mean:   2.539 ms - med:   2.501 - 95pct:   2.501 - 99pct:   2.501 \
             - 99.9pct:   2.501 - 99.99pct:  40.031 - 99.999pct:  40.031 - Max:  40.031"
        );
        assert!(aggregated(Kind::Consume, false, &counts(), ten).starts_with(
            "Aggregated throughput stats --- 1000 records received --- 100.000 msg/s --- 0.800 Mbit/s \
                              --- AckRate: 90.000  msg/s --- ack failed 10 msg\nAggregated latency stats --- "
        ));
    }

    #[test]
    fn json() {
        let text = aggregated(Kind::Produce, true, &counts(), Duration::from_secs(10));
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!((&value["messages"], &value["messagesPerSecond"]), (&1000.into(), &100.0.into()));
        assert_eq!(value["latencyMs"]["max"], 40.031);
    }

    #[test]
    fn histogram_logs_can_be_read_back() {
        use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log.hlog");
        let mut log = super::HistogramLog::create(path.to_str().unwrap()).unwrap();
        for second in 0..2 {
            log.write(&counts(), Duration::from_secs(second), Duration::from_secs(1)).unwrap();
        }
        let text = std::fs::read(&path).unwrap();
        // Remove the legend line, which Java's reader skips but this reader does not recognize.
        let text: Vec<u8> =
            text.split_inclusive(|byte| *byte == b'\n').filter(|line| line[0] != b'"').flatten().copied().collect();
        let intervals = IntervalLogIterator::new(&text).filter(|entry| matches!(entry, Ok(LogEntry::Interval(_))));
        assert_eq!(intervals.count(), 2);
    }
}
