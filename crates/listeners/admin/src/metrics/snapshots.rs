//! The metrics of replicated subscriptions, which Pulsar has only for the whole broker.

use broker::stats::SnapshotStats;

use super::Page;

impl Page {
    pub(super) fn snapshots(&mut self, stats: SnapshotStats) {
        for (name, kind, value) in [
            ("pulsar_replicated_subscriptions_pending_snapshots", "gauge", stats.pending),
            ("pulsar_replicated_subscriptions_timedout_snapshots", "counter", stats.timed_out),
        ] {
            self.family(name, kind);
            self.value(name, &[], value.into());
        }
        let name = "pulsar_replicated_subscriptions_snapshot_ms";
        self.family(name, "summary");
        self.value(&format!("{name}_count"), &[], stats.completed.into());
        self.value(&format!("{name}_sum"), &[], stats.completed_ms.into());
    }
}
