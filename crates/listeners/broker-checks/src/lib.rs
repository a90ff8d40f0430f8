//! The [checks](conditions::Check) of one broker: what its clients experience, its topics, its publishes and reads, the
//! limits of tenants, the balance of the load, and whether it can create ledgers. [`stalls`] asks why a node is silent.
//!
//! They read the figures that the broker keeps anyway. They ask no other broker and open no topic, so no message waits
//! for them. Read [`add_to`] first. The tests are in the modules.

pub mod stalls;

mod balance;
mod symptoms;
mod topics;

use std::time::Duration;

use broker::Broker;
use broker::api::{ClusterVersion, ResourceUsage, TenantUsage};
use conditions::{Findings, Monitor, Recent, list};

pub use self::topics::is_internal;

const PERIOD: Duration = Duration::from_secs(10);
const PERIOD_OF_TOPICS: Duration = Duration::from_secs(60);

/// Hot bundles are judged only if `has_bundle_metrics`, as by their alert: a broker with few bundles always has one.
pub fn add_to(monitor: &Monitor, broker: &Broker, has_bundle_metrics: bool) {
    monitor.add("the topics", PERIOD_OF_TOPICS, topics::Topics::new(broker.clone()));
    let id = broker.config().broker_id.clone();
    let reads = Recent::default();
    monitor.add("the reads", PERIOD_OF_TOPICS, move |found: &mut Findings| {
        found.judge(&list::READ_P99, reads.p99_seconds("hulse_read_latency_seconds"), &[("broker", &id)]);
    });
    let broker = broker.clone();
    monitor.add("the broker", PERIOD, move |found: &mut Findings| {
        for symptom in broker.symptoms().lasting(list::SYMPTOM_PATIENCE) {
            symptoms::judge(found, &broker.config().broker_id, &symptom);
        }
        for (tenant, usage) in broker.usage_sharing().coordinated_usage() {
            judge_tenant(found, &tenant, &usage);
        }
        balance::judge_brokers(found, &broker);
        if has_bundle_metrics {
            balance::judge_bundles(found, &broker);
        }
        // This goes by the quorums that a new ledger would get, which nodes lower while one of them is away.
        let lacks_bookies = !broker.config().initializes_cluster && !broker.bookie_cluster().is_writable();
        found.judge(&list::TOO_FEW_WRITABLE, lacks_bookies.into(), &[]);
        found.judge(&list::UNPROMOTED_COPY, broker.copy_status().check().is_err().into(), &[]);
        found.judge(&list::NOT_FINALIZED, (broker.stored_cluster_version() < ClusterVersion::NEWEST).into(), &[]);
    });
}

fn judge_tenant(found: &mut Findings, tenant: &str, usage: &TenantUsage) {
    for (resource, ResourceUsage { limit, used, is_reached }) in usage {
        let labels = [("tenant", tenant), ("resource", resource.name())];
        if resource.is_rate() {
            found.judge(&list::TENANT_RATE, (*is_reached).into(), &labels);
        } else if *limit > 0 {
            found.judge(&list::TENANT_LIMIT, used.unwrap_or(0) as f64 / *limit as f64, &labels);
        }
    }
}
