//! Formats the results of the bookie benchmark.

use std::time::Duration;

use super::fio::SyncLatency;
use super::{Case, Figures};
use crate::bench::figures::median;

/// One case with the runs of each target.
pub(super) struct Row {
    pub(super) case: Case,
    pub(super) runs: Vec<Vec<Figures>>,
    /// The results of `fio` for this case, one per round, if it was run.
    pub(super) syncs: Vec<SyncLatency>,
}

/// A column of the table. Its value is NaN if it was not measured.
struct Column {
    title: &'static str,
    decimals: usize,
    value: fn(&Figures) -> f64,
}

const COLUMNS: [Column; 15] = [
    Column { title: "adds/s", decimals: 0, value: |run| per_second(run, run.adds.entries as f64) },
    Column { title: "MB/s", decimals: 1, value: |run| per_second(run, run.adds.bytes as f64 / 1e6) },
    Column { title: "p50 µs", decimals: 0, value: |run| us(run.adds.latencies.quantile(0.5)) },
    Column { title: "p99 µs", decimals: 0, value: |run| us(run.adds.latencies.quantile(0.99)) },
    Column { title: "p99.9 µs", decimals: 0, value: |run| us(run.adds.latencies.quantile(0.999)) },
    Column { title: "max µs", decimals: 0, value: |run| us(run.adds.latencies.max()) },
    Column { title: "CPU µs/add", decimals: 2, value: |run| us(run.server.cpu) / run.adds.entries as f64 },
    Column { title: "CPU s/GB", decimals: 2, value: |run| run.server.cpu.as_secs_f64() / gigabytes(run) },
    Column {
        title: "written/added",
        decimals: 3,
        value: |run| run.server.written_bytes as f64 / run.adds.bytes as f64,
    },
    Column {
        title: "device/added",
        decimals: 3,
        value: |run| run.device_bytes.map_or(f64::NAN, |bytes| bytes as f64 / run.adds.bytes as f64),
    },
    Column { title: "RSS MB", decimals: 1, value: |run| run.rss_bytes as f64 / 1e6 },
    Column {
        title: "read beside MB/s",
        decimals: 1,
        value: |run| if run.read_bytes == 0 { f64::NAN } else { per_second(run, run.read_bytes as f64 / 1e6) },
    },
    Column {
        title: "catch-up MB/s",
        decimals: 1,
        value: |run| run.catch_up.map_or(f64::NAN, |read| read.bytes as f64 / 1e6 / read.took.as_secs_f64()),
    },
    Column {
        title: "catch-up CPU s/GB",
        decimals: 2,
        value: |run| run.catch_up.map_or(f64::NAN, |read| read.cpu.as_secs_f64() / (read.bytes as f64 / 1e9)),
    },
    Column {
        title: "generator CPU µs/add", decimals: 2, value: |run| us(run.generator.cpu) / run.adds.entries as f64
    },
];

/// Formats a one-line progress summary of a run.
pub(super) fn line(run: &Figures) -> String {
    let [rate, p50, p99] = [0, 2, 3].map(|column: usize| (COLUMNS[column].value)(run));
    format!("{rate:.0} adds/s, p50 {p50:.0} µs, p99 {p99:.0} µs")
}

/// Formats a Markdown table with one row per case and target. Cells show the median over the runs and, in parentheses,
/// its ratio to the first target. Columns that were not measured are omitted.
pub(super) fn table(labels: &[&str], rows: &[Row]) -> String {
    let is_known = |column: &&Column| {
        rows.iter().flat_map(|row| row.runs.iter().flatten()).any(|run| !(column.value)(run).is_nan())
    };
    let columns: Vec<&Column> = COLUMNS.iter().filter(is_known).collect();
    let mut text = String::from("| writers × bytes | server |");
    columns.iter().for_each(|column| text += &format!(" {} |", column.title));
    text += "\n|---|---|";
    columns.iter().for_each(|_| text += "--:|");
    for row in rows {
        let case = format!("{} × {}", row.case.writers, row.case.size);
        for (index, (label, runs)) in labels.iter().zip(&row.runs).enumerate() {
            text += &format!("\n| {case} | {label} |");
            for column in &columns {
                let of = |runs: &[Figures]| median(runs.iter().map(column.value).collect());
                let value = of(runs);
                text += &format!(" {value:.*}", column.decimals);
                if index > 0 {
                    text += &format!(" ({:.2}×)", value / of(&row.runs[0]));
                }
                text += " |";
            }
        }
    }
    for row in rows.iter().filter(|row| !row.syncs.is_empty()) {
        let of = |value: fn(&SyncLatency) -> f64| median(row.syncs.iter().map(value).collect());
        let (p50, p99) = (of(|sync| us(sync.p50)), of(|sync| us(sync.p99)));
        let (writers, size, bytes) = (row.case.writers, row.case.size, row.syncs[0].bytes);
        text += &format!(
            "\n\nfio --fdatasync=1, {bytes} bytes per sync (as {writers} × {size}): p50 {p50:.0} µs, p99 {p99:.0} µs"
        );
        for (label, runs) in labels.iter().zip(&row.runs) {
            let ratio = |share: f64, sync: f64| {
                median(runs.iter().map(|run| us(run.adds.latencies.quantile(share))).collect()) / sync
            };
            text += &format!("; {label} {:.2}× and {:.2}×", ratio(0.5, p50), ratio(0.99, p99));
        }
    }
    text
}

fn per_second(run: &Figures, amount: f64) -> f64 {
    amount / run.adds.window.as_secs_f64()
}

fn gigabytes(run: &Figures) -> f64 {
    run.adds.bytes as f64 / 1e9
}

fn us(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e6
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::bookie::adds::Outcome;
    use crate::bench::latencies::Latencies;
    use crate::bench::process::Usage;

    #[test]
    fn targets_are_compared_with_the_first_one_and_with_the_disk() {
        let run = |cpu_ms, latency_us| {
            let mut latencies = Latencies::default();
            latencies.record(latency_us, 20_000);
            let cpu = |ms| Usage { cpu: Duration::from_millis(ms), written_bytes: 22_000_000 };
            Figures {
                adds: Outcome { latencies, entries: 20_000, bytes: 20_000_000, window: Duration::from_secs(2) },
                server: cpu(cpu_ms),
                generator: cpu(100),
                rss_bytes: 30_000_000,
                device_bytes: None,
                read_bytes: 0,
                catch_up: None,
            }
        };
        let syncs = vec![SyncLatency { bytes: 4096, p50: Duration::from_micros(100), p99: Duration::from_micros(200) }];
        let runs = vec![vec![run(200, 200)], vec![run(500, 400)]];
        let text = table(&["a", "b"], &[Row { case: Case { size: 1000, writers: 8 }, runs, syncs }]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[2],
            "| 8 × 1000 | a | 10000 | 10.0 | 200 | 200 | 200 | 200 | 10.00 | 10.00 | 1.100 | 30.0 | 5.00 |"
        );
        assert!(lines[3].starts_with("| 8 × 1000 | b | 10000 (1.00×) | 10.0 (1.00×) | 400 (2.00×) |"), "{text}");
        assert!(!lines[0].contains("catch-up"), "{text}");
        let fio = "fio --fdatasync=1, 4096 bytes per sync (as 8 × 1000): p50 100 µs, p99 200 µs; a 2.00× and 1.00×; \
                   b 4.00× and 2.00×";
        assert_eq!(lines[5], fio);
    }
}
