//! Sets up tiered storage for `hulse standalone` and `hulse broker`, and turns its counters into metrics.

use std::sync::Arc;

use broker::api::{Offload, TopicName};
use hulse_config::OffloadKeys;
use hulse_config::memory::Budget;
use managed_ledger::{StorageError, StoreSettings, TieredStorage};
use runtime::TaskKind;
use telemetry::Sample;
use tiered_storage::{Config, Latencies, ObjectStorage, TopicMetrics};

use crate::machine::Machine;

/// The reason why the keys of tiered storage were rejected.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the settings of tiered storage")]
pub(crate) struct BadSettings(#[from] StorageError);

/// The tiered storage of a process.
#[derive(Clone)]
pub(crate) struct Offloading {
    storage: Arc<ObjectStorage>,
    /// The settings of namespaces without policies. They have no credentials.
    pub(crate) defaults: Offload,
    /// Whether the operator has named or allowed any store.
    pub(crate) is_usable: bool,
}

/// Builds and validates the settings, without contacting any store.
pub(crate) fn config(keys: &OffloadKeys) -> Result<Config, BadSettings> {
    let own = StoreSettings(keys.settings().store);
    // Policies inherit these, even if the broker has no driver of its own.
    let inherited = [own.get("endpoint"), own.get("directory").filter(|url| url.starts_with("file:"))];
    let allowed = keys.allowed_endpoints.0.iter().cloned().chain(inherited.into_iter().flatten().map(str::to_owned));
    let config = Config {
        allowed: allowed.collect(),
        own,
        key_prefix: keys.key_prefix.trim_matches('/').to_owned(),
        max_transfers: keys.max_transfers.0 as usize,
        bytes_per_second: u64::try_from(keys.max_bytes_per_second).ok().filter(|rate| *rate > 0),
        memory_bytes: 0,
        simulated: None,
    };
    config.check()?;
    Ok(config)
}

impl Offloading {
    /// Also returns the memory budget, in which tiered storage has a share if any store can be used.
    pub(crate) fn new(
        keys: &OffloadKeys,
        budget: Budget,
        machine: &dyn Machine,
    ) -> Result<(Offloading, Budget), BadSettings> {
        let config = config(keys)?;
        let is_usable = config.own.has_driver() || !config.allowed.is_empty();
        let budget = if is_usable { budget.with_tiered_storage() } else { budget };
        let config = Config { memory_bytes: budget.tiered_storage, simulated: machine.object_store(), ..config };
        let storage = Arc::new(ObjectStorage::new(config));
        Ok((Offloading { storage, defaults: keys.settings().without_credentials(), is_usable }, budget))
    }

    pub(crate) fn storage(&self) -> Option<Arc<dyn TieredStorage>> {
        Some(self.storage.clone())
    }

    /// Checks and records the broker's own store. The server starts without waiting for that, and also if the store is unusable,
    /// because most topics do not need it.
    pub(crate) fn start(&self, broker: broker::Broker) {
        let (storage, own) = (self.storage.clone(), StoreSettings(self.defaults.store.clone()));
        // The task ends by itself or with the process.
        runtime::spawn(TaskKind::Job("checking the object store"), async move {
            if !own.has_driver() {
                return;
            }
            if let Err(error) = broker.tiered_storage().record_store(&own).await {
                tracing::warn!(%error, "cannot record the offload store: take backups of the metadata with --conf");
            }
            drop(broker);
            match storage.check(&own).await {
                Ok(()) => {
                    tracing::info!(driver = own.get("driver"), bucket = own.get("bucket"), "tiered storage is ready")
                }
                Err(error) => {
                    tracing::error!(%error, "tiered storage is unusable: check the bucket, the endpoint and the credentials; until then nothing is offloaded, and offloaded ledgers cannot be read")
                }
            }
        });
    }

    /// Returns Pulsar's metrics of offloading: by topic, or else summed by namespace.
    pub(crate) fn samples(&self, by_topic: bool) -> Vec<Sample> {
        let mut rows: Vec<(Labels, TopicMetrics)> = Vec::new();
        for (name, metrics) in self.storage.metrics() {
            let Ok(topic) = TopicName::from_managed_ledger_name(&name) else { continue };
            let mut labels = vec![("namespace", topic.namespace_str().to_owned())];
            labels.extend(by_topic.then(|| ("topic", topic.to_string())));
            match rows.last_mut().filter(|(last, _)| *last == labels) {
                Some((_, sum)) => sum.add(&metrics),
                None => rows.push((labels, metrics)),
            }
        }
        let mut samples = Vec::new();
        for prefix in 0..2 {
            let mut push = |name, kind, labels: &Labels, more: Option<(&'static str, &str)>, value| {
                let labels = labels.iter().cloned().chain(more.map(|(name, text)| (name, text.to_owned()))).collect();
                samples.push(Sample { name, kind, labels, value });
            };
            for (names, kind, status, value) in NUMBERS {
                for (labels, metrics) in &rows {
                    push(names[prefix], kind, labels, status.map(|status| ("status", status)), value(metrics));
                }
            }
            for ([names, counts, sums], latencies) in SUMMARIES {
                for (labels, metrics) in &rows {
                    let latencies = latencies(metrics);
                    for (label, quantile) in [("0.5", 0.5), ("0.95", 0.95), ("0.99", 0.99), ("1.0", 1.0)] {
                        let micros = latencies.quantile(quantile).map_or(f64::NAN, |time| time.as_micros() as f64);
                        push(names[prefix], "summary", labels, Some(("quantile", label)), micros);
                    }
                    push(counts[prefix], "", labels, None, latencies.count as f64);
                    push(sums[prefix], "", labels, None, latencies.sum.as_micros() as f64);
                }
            }
        }
        for (old, current) in OLD_NAMES {
            let renamed = |sample: &Sample| Sample { name: old, kind: "gauge", ..sample.clone() };
            let copies: Vec<Sample> = samples.iter().filter(|sample| sample.name == current).map(renamed).collect();
            samples.extend(copies);
        }
        samples
    }
}

type Labels = Vec<(&'static str, String)>;

/// A metric's name as Pulsar exports it, and as its dashboards ask for it.
type Names = [&'static str; 2];

macro_rules! names {
    ($($part:literal),*) => {
        [concat!("brk_ledgeroffloader_", $($part),*), concat!("pulsar_ledgeroffloader_", $($part),*)]
    };
}

macro_rules! summary {
    ($name:literal) => {
        [names!($name), names!($name, "_count"), names!($name, "_sum")]
    };
}

/// A counter or gauge: its names, its type, its `status` label and its value.
type Number = (Names, &'static str, Option<&'static str>, fn(&TopicMetrics) -> f64);

const NUMBERS: [Number; 8] = [
    (names!("offload_rate"), "gauge", None, |topic| topic.offload_rate),
    (names!("read_offload_rate"), "gauge", None, |topic| topic.read_rate),
    (names!("offload_error_total"), "counter", None, |topic| topic.offload_errors as f64),
    (names!("write_storage_error_total"), "counter", None, |topic| topic.write_errors as f64),
    (names!("read_offload_error_total"), "counter", None, |topic| topic.read_errors as f64),
    (names!("read_bytes_total"), "counter", None, |topic| topic.read_bytes as f64),
    (names!("delete_offload_ops_total"), "counter", Some("succeed"), |topic| topic.deletions as f64),
    (names!("delete_offload_ops_total"), "counter", Some("failed"), |topic| topic.failed_deletions as f64),
];

/// Names that only dashboards use, each with the metric that it stands for.
const OLD_NAMES: [(&str, &str); 9] = [
    ("pulsar_ledgeroffloader_offload_error", "brk_ledgeroffloader_offload_error_total"),
    ("pulsar_ledgeroffloader_offloadError", "brk_ledgeroffloader_offload_error_total"),
    ("pulsar_ledgeroffloader_write_storage_error", "brk_ledgeroffloader_write_storage_error_total"),
    ("pulsar_ledgeroffloader_writeError", "brk_ledgeroffloader_write_storage_error_total"),
    ("pulsar_ledgeroffloader_read_offload_error", "brk_ledgeroffloader_read_offload_error_total"),
    ("pulsar_ledgeroffloader_readOffloadError", "brk_ledgeroffloader_read_offload_error_total"),
    ("pulsar_ledgeroffloader_writeRate", "brk_ledgeroffloader_offload_rate"),
    ("pulsar_ledgeroffloader_readOffloadRate", "brk_ledgeroffloader_read_offload_rate"),
    ("pulsar_ledgeroffloader_readLedgerLatencyBuckets", "brk_ledgeroffloader_read_ledger_latency"),
];

/// A summary in microseconds: the names of its quantiles, count and sum, and its values.
type Summary = ([Names; 3], fn(&TopicMetrics) -> &Latencies);

const SUMMARIES: [Summary; 3] = [
    (summary!("read_ledger_latency"), |topic| &topic.bookie_reads),
    (summary!("read_offload_data_latency"), |topic| &topic.data_reads),
    (summary!("read_offload_index_latency"), |topic| &topic.index_reads),
];
