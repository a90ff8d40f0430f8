//! Runs the upkeep of the etcd clusters that a process uses, and tells the operator if one is filling.

use std::sync::{Arc, Weak};
use std::time::Duration;

use conditions::{Check, Findings, Monitor, list, roughly};
use metadata::{Address, ConnectError, ConnectOptions};
use metadata_remote::{EtcdMembers, EtcdUpkeep, EtcdUsage, History};
use parking_lot::Mutex;
use runtime::clock::since_start;
use runtime::{BackgroundJob, Next, Stateful, TaskKind};
use serde::{Deserialize, Serialize};
use telemetry::Sample;
use tracing::{error, info, warn};

use super::{HOUR, Trend, seconds_sample};
use crate::monitoring::LONG_PERIOD;

/// The nodes at the top of the tree that Hulse, Pulsar and BookKeeper write.
const ROOTS: &str = "/admin /amqp /bookies /counters /function-state /functions /hulse* /kafka /ledgers /loadbalance
    /managed-ledgers /mqtt /namespace /packages /pulsar /rocketmq /schema-subjects /schemas /stream /topics";

/// Why the history is kept, if that is [`History::Refused`].
const REFUSED: &str = "etcd lets only the role `root` do that";

const WARNING_INTERVAL: Duration = HOUR;

/// A compacted history follows the load, and never fills the store. The growth of the keys themselves shows beside it only
/// over a long time, and once the history has reached its usual size after a start.
const COMPACTED_WINDOW: Duration = Duration::from_secs(86_400);
const SETTLING_TIME: Duration = Duration::from_secs(900);

/// The latest findings about one etcd cluster. Its upkeep ends when this is dropped.
pub(crate) struct EtcdForecast {
    outlook: Mutex<Option<Outlook>>,
    /// `None` if the store is not etcd.
    members: Option<EtcdMembers>,
}

struct EtcdCheck {
    server: String,
    forecast: Arc<EtcdForecast>,
    members: EtcdMembers,
    /// The members that did not serve when any last did, each with the reason.
    missing: Vec<(String, String)>,
    /// The members with known defects when any last told its version, each with that version.
    outdated: Vec<(String, String)>,
}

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
        let upkeep = EtcdUpkeep::new(address, options, compacts, &Vec::from_iter(ROOTS.split_whitespace()))?;
        let members = upkeep.as_ref().map(EtcdUpkeep::members);
        let forecast = Arc::new(EtcdForecast { outlook: Mutex::default(), members });
        if let Some(upkeep) = upkeep {
            runtime::spawn(TaskKind::Critical("upkeep of etcd"), run(upkeep, Arc::downgrade(&forecast)));
        }
        Ok(forecast)
    }

    pub(crate) fn outlook(&self) -> Option<Outlook> {
        self.outlook.lock().clone()
    }

    pub(crate) fn add_check_to(self: &Arc<Self>, monitor: &Monitor) {
        if let Some(members) = self.members.clone() {
            let server = monitor.server().to_owned();
            monitor.add(
                "etcd",
                LONG_PERIOD,
                EtcdCheck { server, forecast: self.clone(), members, missing: Vec::new(), outdated: Vec::new() },
            );
        }
    }
}

impl Check for EtcdCheck {
    async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
        // The defects concern the replication between members.
        let outdated = async { if self.members.are_several() { self.members.outdated().await } else { None } };
        let (missing, outdated) = tokio::join!(self.members.missing(), outdated);
        if let Some(missing) = missing {
            self.missing = missing;
        }
        if let Some(outdated) = outdated {
            self.outdated = outdated;
        }
        for (member, version) in &self.outdated {
            found.open(&list::ETCD_OUTDATED, &[("member", member)], version);
        }
        for (member, reason) in &self.missing {
            found.open(&list::ETCD_MEMBER_DOWN, &[("member", member)], reason);
        }
        let outlook = self.forecast.outlook().unwrap_or_default();
        outlook.judge(found);
        let is_refused = outlook.history_kept.as_deref() == Some(REFUSED);
        found.judge(&list::COMPACTION_REFUSED, is_refused.into(), &[("server", &self.server)]);
        Ok(())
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

    pub(crate) fn judge(&self, found: &mut Findings) {
        if let Some(case) = found.judge(&list::STORE_FILLING, self.used_percent() as f64, &[]) {
            case.cure = self.remedy();
        }
        let left = self.seconds_left.map_or(Duration::MAX, Duration::from_secs);
        if let Some(case) = found.judge_time_left(&list::STORE_FULL_SOON, left, &[]) {
            (case.cause, case.cure) = (self.summary(), self.remedy());
        }
    }

    fn is_alarming(&self) -> bool {
        let mut found = Findings::default();
        self.judge(&mut found);
        !found.is_empty()
    }

    pub(crate) fn summary(&self) -> String {
        let used = format!("etcd has used {} % of its {} MB", self.used_percent(), self.quota_bytes >> 20);
        match self.seconds_left.map(Duration::from_secs) {
            Some(Duration::ZERO) => format!("{used}, and is full"),
            Some(left) => format!("{used}, and will be full in {} at the present rate", roughly(left)),
            None => format!("{used}, and no growth has been measured"),
        }
    }

    fn remedy(&self) -> String {
        match self.history_kept.as_deref() {
            Some(REFUSED) => {
                format!("Hulse does not compact its history, because {REFUSED}. {}", list::COMPACTION_REFUSED.cure)
            }
            Some(why) => format!(
                "Hulse does not compact its history, because {why}. Run etcd with --auto-compaction-retention=15m, or \
                 set etcdCompactionEnabled=true. With authentication, a recent etcd lets only the role `root` compact."
            ),
            None => "Raise etcd's --quota-backend-bytes, or delete topics and shorten their retention.".to_owned(),
        }
    }

    fn used_percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100) / self.quota_bytes.max(1)
    }
}

async fn run(mut upkeep: EtcdUpkeep, forecast: Weak<EtcdForecast>) {
    let (mut trend, mut warned, began) = (Trend::over(HOUR), None, since_start());
    let measure = Stateful(async move || {
        if forecast.strong_count() == 0 {
            return Ok(Next::Never);
        }
        let usage = upkeep.check().await.map_err(|error| error.to_string())?;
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
                History::Refused => Some(REFUSED.to_owned()),
            },
        };
        let before = forecast.upgrade().and_then(|forecast| forecast.outlook.lock().replace(outlook.clone()));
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
        Ok::<_, String>(Next::Within(pause))
    });
    BackgroundJob::new("measure and compact etcd").run(futures_util::stream::pending::<()>(), measure).await;
}
