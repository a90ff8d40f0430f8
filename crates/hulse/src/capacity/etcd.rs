//! Runs the upkeep of the etcd clusters that a process uses, and tells the operator if one is filling.

use std::sync::{Arc, Weak};
use std::time::Duration;

use metadata::{Address, ConnectError, ConnectOptions};
use metadata_remote::{EtcdUpkeep, EtcdUsage, History};
use parking_lot::Mutex;
use runtime::TaskKind;
use runtime::clock::since_start;
use serde::{Deserialize, Serialize};
use telemetry::Sample;
use tracing::{error, info, warn};

use super::{HOUR, Trend, roughly, seconds_sample};

/// The nodes at the top of the tree that Hulse, Pulsar and BookKeeper write.
const ROOTS: &str = "/admin /amqp /bookies /counters /function-state /functions /hulse* /kafka /ledgers /loadbalance
    /managed-ledgers /mqtt /namespace /packages /pulsar /rocketmq /schema-subjects /schemas /stream /topics";

/// The thresholds of the warnings in `alerts.yaml`.
const NEARLY_FULL_PERCENT: u64 = 75;
const SOON: Duration = Duration::from_secs(30 * 86_400);

const WARNING_INTERVAL: Duration = HOUR;

/// A compacted history follows the load, and never fills the store. The growth of the keys themselves shows beside it only
/// over a long time, and once the history has reached its usual size after a start.
const COMPACTED_WINDOW: Duration = Duration::from_secs(86_400);
const SETTLING_TIME: Duration = Duration::from_secs(900);

/// The delay after a check that got no answer.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The latest findings about one etcd cluster. Its upkeep ends when this is dropped.
#[derive(Default)]
pub(crate) struct EtcdForecast(Mutex<Option<Outlook>>);

/// How full an etcd cluster is, and how long it will last. Nodes send it to `hulse node status`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Outlook {
    pub(crate) used_bytes: u64,
    pub(crate) quota_bytes: u64,
    /// It is 0 while etcd refuses writes, and `None` if no growth is known.
    pub(crate) seconds_left: Option<u64>,
    /// Why Hulse does not compact the history. `None` if it does.
    pub(crate) history_kept: Option<String>,
}

impl EtcdForecast {
    /// Starts the upkeep if the store is etcd. Call this before connecting, because a full etcd grants no session.
    pub(crate) fn start(
        address: &Address,
        options: &ConnectOptions,
        compacts: Option<bool>,
    ) -> Result<Arc<EtcdForecast>, ConnectError> {
        let forecast = Arc::<EtcdForecast>::default();
        if let Some(upkeep) = EtcdUpkeep::new(address, options, compacts, &Vec::from_iter(ROOTS.split_whitespace()))? {
            runtime::spawn(TaskKind::Critical("upkeep of etcd"), run(upkeep, Arc::downgrade(&forecast)));
        }
        Ok(forecast)
    }

    pub(crate) fn outlook(&self) -> Option<Outlook> {
        self.0.lock().clone()
    }
}

/// Returns the metrics of the store that will be full first.
pub(crate) fn samples(forecasts: &[Arc<EtcdForecast>]) -> Vec<Sample> {
    let Some(worst) = forecasts.iter().filter_map(|it| it.outlook()).min_by_key(Outlook::rank) else {
        return Vec::new();
    };
    vec![
        Sample::gauge("hulse_metadata_store_used_bytes", worst.used_bytes),
        Sample::gauge("hulse_metadata_store_quota_bytes", worst.quota_bytes),
        seconds_sample("hulse_metadata_store_seconds_until_full", worst.seconds_left.map(Duration::from_secs)),
    ]
}

impl Outlook {
    /// Orders outlooks from the worst to the best.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        (!self.is_alarming(), self.seconds_left.unwrap_or(u64::MAX), std::cmp::Reverse(self.used_percent()))
    }

    pub(crate) fn is_alarming(&self) -> bool {
        self.used_percent() > NEARLY_FULL_PERCENT || self.seconds_left.is_some_and(|left| left < SOON.as_secs())
    }

    pub(crate) fn summary(&self) -> String {
        let used = format!("etcd has used {} % of its {} MB", self.used_percent(), self.quota_bytes >> 20);
        match self.seconds_left.map(Duration::from_secs) {
            Some(Duration::ZERO) => format!("{used}, and is full"),
            Some(left) => format!("{used}, and will be full in {} at the present rate", roughly(left)),
            None => format!("{used}, and no growth has been measured"),
        }
    }

    pub(crate) fn remedy(&self) -> String {
        match &self.history_kept {
            Some(why) => format!(
                "Hulse does not compact its history, because {why}. Set etcdCompactionEnabled=true, or run etcd with \
                 --auto-compaction-retention=15m"
            ),
            None => "Raise etcd's --quota-backend-bytes, or delete topics and shorten their retention".to_owned(),
        }
    }

    fn used_percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100) / self.quota_bytes.max(1)
    }
}

async fn run(mut upkeep: EtcdUpkeep, forecast: Weak<EtcdForecast>) {
    let (mut trend, mut warned, began) = (Trend::over(HOUR), None, since_start());
    while forecast.strong_count() > 0 {
        let Some(usage) = upkeep.check().await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let (pause, now) = (usage.pause(), since_start());
        let EtcdUsage { used_bytes, quota_bytes, is_full, history } = usage;
        let is_compacted = history == History::Compacted;
        let window = if is_compacted { COMPACTED_WINDOW } else { HOUR };
        if trend.window != window || is_compacted && now - began < SETTLING_TIME {
            trend = Trend::over(window);
        }
        let left = trend.time_left(now, used_bytes, quota_bytes);
        let outlook = Outlook {
            used_bytes,
            quota_bytes,
            seconds_left: if is_full { Some(0) } else { left.map(|left| left.as_secs()) },
            history_kept: match history {
                History::Compacted => None,
                History::Kept(why) => Some(why),
                History::Refused => Some("etcd lets only the role `root` compact".to_owned()),
            },
        };
        let before = forecast.upgrade().and_then(|forecast| forecast.0.lock().replace(outlook.clone()));
        if let Some(why) = &outlook.history_kept
            && before.is_none_or(|before| before.history_kept.is_none())
        {
            info!(why, "the history of etcd is not compacted by Hulse; see etcdCompactionEnabled");
        }
        let has_warned = warned.is_some_and(|(at, was_full)| now - at < WARNING_INTERVAL && (was_full || !is_full));
        if outlook.is_alarming() && !has_warned {
            let (state, remedy) = (outlook.summary(), outlook.remedy());
            match is_full {
                true => error!(state, remedy, "the metadata store is full and refuses writes"),
                false => warn!(state, remedy, "the metadata store is filling"),
            }
            warned = Some((now, is_full));
        }
        tokio::time::sleep(pause).await;
    }
}
