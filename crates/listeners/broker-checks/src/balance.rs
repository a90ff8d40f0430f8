//! Judges how the traffic is spread over the brokers and their bundles.

use std::time::Duration;

use broker::Broker;
use conditions::{Findings, list};

/// A broker that receives less needs no balance.
const BUSY_BYTES_PER_SECOND: f64 = 10e6;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn judge_brokers(found: &mut Findings, broker: &Broker) {
    found.judge(&list::BUNDLES_MOVE, broker.load_manager().moves_within(DAY) as f64, &[]);
    let all = broker.load_manager().throughputs_in();
    let busiest = all.iter().copied().fold(0.0, f64::max);
    if busiest > BUSY_BYTES_PER_SECOND {
        found.judge(&list::UNBALANCED, busiest * all.len() as f64 / all.iter().sum::<f64>(), &[]);
    }
}

pub(crate) fn judge_bundles(found: &mut Findings, broker: &Broker) {
    let report = broker.load_manager().load_report();
    let Some(report) = report.filter(|report| report.msg_throughput_in > BUSY_BYTES_PER_SECOND) else { return };
    for (bundle, stats) in &report.last_stats {
        let labels = [("broker", broker.config().broker_id.as_str()), ("bundle", bundle)];
        found.judge(&list::BUNDLE_HOT, stats.msg_throughput_in / report.msg_throughput_in, &labels);
    }
}
