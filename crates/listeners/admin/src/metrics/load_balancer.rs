//! The metrics of the load manager, which only a broker of a cluster has.

use broker::Broker;

use super::Page;

impl Page {
    pub(super) fn load_balancer(&mut self, broker: &Broker) {
        let (Some(report), Some(stats)) =
            (broker.load_manager().load_report(), broker.load_manager().load_manager_stats())
        else {
            return;
        };
        let (host, _) = broker.config().broker_id.rsplit_once(':').unwrap_or_default();
        for (name, resource) in [
            ("pulsar_lb_cpu_usage", report.cpu),
            ("pulsar_lb_memory_usage", report.memory),
            ("pulsar_lb_directMemory_usage", report.direct_memory),
            ("pulsar_lb_bandwidth_in_usage", report.bandwidth_in),
            ("pulsar_lb_bandwidth_out_usage", report.bandwidth_out),
        ] {
            self.family(name, "gauge");
            self.value(name, &[("broker", host), ("metric", "loadBalancing")], (100.0 * resource.fraction()).into());
        }
        let done = |action: &str| -> u64 {
            stats.decisions.iter().filter(|one| one.action == action && one.succeeded).map(|one| one.count).sum()
        };
        for (name, metric, count) in [
            ("pulsar_lb_unload_broker", "bundleUnloading", stats.relieved_brokers),
            ("pulsar_lb_unload_bundle", "bundleUnloading", done("move")),
            ("pulsar_lb_bundles_split", "bundlesSplit", done("split")),
        ] {
            // Dashboards also query the names that end in `_count`.
            for name in [format!("{name}_total"), format!("{name}_count")] {
                self.family(&name, "counter");
                self.value(&name, &[("metric", metric)], count.into());
            }
        }
        // Dashboards take the number of a broker's bundles from the size of this cache of Pulsar.
        self.family("caffeine_cache_estimated_size", "gauge");
        let owned = broker.owned_bundles().len() as u64;
        self.value("caffeine_cache_estimated_size", &[("cache", "owned-bundles")], owned.into());
        self.family("hulse_lb_leader", "gauge");
        self.value("hulse_lb_leader", &[], u64::from(stats.is_leader).into());
        self.family("hulse_lb_decisions_total", "counter");
        for one in &stats.decisions {
            let result = if one.succeeded { "success" } else { "failure" };
            let labels = [("action", one.action), ("reason", one.reason), ("result", result)];
            self.value("hulse_lb_decisions_total", &labels, one.count.into());
        }
    }
}
