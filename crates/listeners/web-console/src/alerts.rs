//! The open alerts and the health of the nodes, for the web console. Pulsar does not have this endpoint.
//!
//! The rules are judged when somebody asks, from present figures. Nothing runs in between.

mod rules;

use std::collections::BTreeMap;
use std::time::Duration;

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, HttpPeerBrokers, Routes, get, in_time};
use authorization::{Caller, Permission};
use axum::Extension;
use axum::extract::State;
use broker::BrokerError;
use broker::api::{ClusterVersion, PeerBrokers as _, peer_url};
use futures_util::future::join_all;
use network::Question;
use runtime::clock::unix_ms;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

pub(crate) use self::rules::OpenAlerts;
use crate::bookie_figures::{self, Figures, StoreFigures};
use crate::{Console, topic_list};

/// All callers get the same report for this long, so that more of them cause no more work.
const SHARED_FOR: Duration = Duration::from_secs(4);

/// The rate of a bookie's requests is taken between two reports that are at most this far apart.
const LONGEST_RATE_PERIOD: Duration = Duration::from_secs(300);

pub(crate) fn routes() -> Routes {
    Routes::new().route("/admin/v2/alerts", get(Permission::SuperUser, alerts))
}

/// The last report, and when it was finished. The lock is held while the next is made, so that callers wait for that.
#[derive(Default)]
pub(crate) struct SharedReport(Mutex<Option<(Instant, Report)>>);

#[derive(Default, Serialize)]
struct Report {
    alerts: OpenAlerts,
    /// Why each registered broker is not healthy, or `None` if it is.
    brokers: BTreeMap<String, Option<String>>,
    /// The state of each bookie.
    bookies: BTreeMap<String, &'static str>,
    /// What could not be judged, and why.
    unanswered: BTreeMap<String, String>,
    #[serde(skip)]
    figures: BTreeMap<String, Figures>,
}

async fn alerts(State(admin): State<Admin>, Extension(caller): Extension<Caller>) -> Answer {
    let mut last = Console::of(&admin).alerts.0.lock().await;
    if let Some((_, report)) = last.as_ref().filter(|(made_at, _)| made_at.elapsed() < SHARED_FOR) {
        return reply::json(report);
    }
    let earlier = last.as_ref().map(|(made_at, report)| (made_at.elapsed(), &report.figures));
    let report = Report::collect(&admin, &caller, earlier.filter(|(age, _)| *age <= LONGEST_RATE_PERIOD)).await?;
    reply::json(&last.insert((Instant::now(), report)).1)
}

impl Report {
    /// `earlier` has the age and the bookies' figures of the last report.
    async fn collect(
        admin: &Admin,
        caller: &Caller,
        earlier: Option<(Duration, &BTreeMap<String, Figures>)>,
    ) -> Result<Self, Refusal> {
        let broker = &admin.broker;
        let (console, question) = (Console::of(admin), Question::new("kafka", "groups", caller));
        let (has_kafka, question) =
            (console.settings.protocols.contains(&"Kafka"), question.with("limit", Question::MAX_LIMIT));
        let (waits, groups, of_topics, own_health, others, states, figures, lacking) = tokio::join!(
            console.network.buffer_waits(None),
            console.network.inspect_all::<Vec<serde_json::Value>>(&question, SHARED_FOR),
            topic_list::alerts(admin, unix_ms().saturating_sub(SHARED_FOR.as_millis() as u64)),
            in_time(broker.check_metadata()),
            ping_other_brokers(admin),
            in_time(bookie_figures::states_of_all(admin)),
            bookie_figures::figures_of_running(admin, caller),
            in_time(bookie_figures::under_replicated_ledgers(admin)),
        );
        let (mut report, own) = (Self { alerts: of_topics?, ..Self::default() }, &broker.config().broker_id);
        for (tenant, usage) in broker.usage_sharing().usage(None).await {
            report.alerts.judge_tenant(&tenant, &usage);
        }
        for (tenant, of_buffer) in waits.iter().filter(|(tenant, _)| !tenant.is_empty()) {
            report.alerts.judge(&rules::TENANT_BUFFER, of_buffer.is_reached.into(), &[("tenant", tenant.as_str())]);
        }
        groups.given.iter().flatten().for_each(|row| report.alerts.judge_group(row));
        if has_kafka {
            let missing = groups.failed.into_iter();
            report
                .unanswered
                .extend(missing.map(|(broker, error)| (format!("The Kafka lag at {broker}"), error.message)));
        }
        report.brokers = report.answered("The list of brokers", others).unwrap_or_default();
        for (id, problem) in &report.brokers {
            report.alerts.judge(&rules::SERVER_DOWN, problem.is_some().into(), &[("broker", id)]);
        }
        report.brokers.insert(own.clone(), own_health.err().map(|error| error.message));

        report.figures = report.answered("The list of bookies", figures).unwrap_or_default();
        if let Some(states) = report.answered("The list of bookies", states) {
            report.bookies = states;
            report.judge_bookies(broker.bookie_cluster().default_ensemble_size(), earlier);
        }
        let lacking = report.answered("The list of under-replicated ledgers", lacking).unwrap_or(0);
        report.alerts.judge(&rules::UNDER_REPLICATED, lacking as f64, &[]);
        if let Some(store) = StoreFigures::of(&admin.samples()) {
            report.alerts.judge(&rules::STORE, store.usage_percent, &[]);
            report.alerts.judge_time_left(&rules::STORE_TIME, store.seconds_left, &[]);
        }
        let is_open = broker.stored_cluster_version() < ClusterVersion::NEWEST;
        report.alerts.judge(&rules::NOT_FINALIZED, is_open.into(), &[]);
        Ok(report)
    }

    fn answered<T>(&mut self, what: &str, answer: Result<T, BrokerError>) -> Option<T> {
        answer.map_err(|error| self.unanswered.insert(what.to_owned(), error.message)).ok()
    }

    fn judge_bookies(&mut self, ensemble_size: usize, earlier: Option<(Duration, &BTreeMap<String, Figures>)>) {
        let alerts = &mut self.alerts;
        let writable = self.bookies.values().filter(|state| **state == "writable").count();
        if !self.bookies.values().any(|state| *state == "running") {
            alerts.judge(&rules::TOO_FEW_WRITABLE, ensemble_size.saturating_sub(writable) as f64, &[]);
        }
        for (id, state) in &mut self.bookies {
            let labels = [("bookie", id.as_str())];
            alerts.judge(&rules::SERVER_DOWN, (*state == "down").into(), &labels);
            alerts.judge(&rules::NOT_WRITABLE, (*state == "readOnly").into(), &labels);
            let Some(now) = self.figures.get(id) else { continue };
            if *state == "running" && now.is_log_read_only {
                *state = "readOnly";
                alerts.judge(&rules::STANDALONE_READ_ONLY, 1.0, &labels);
            }
            self.unanswered.extend(now.error.clone().map(|error| (format!("Bookie {id}"), error)));
            alerts.judge(&rules::DISK, now.disk_usage_percent.unwrap_or(0.0), &labels);
            alerts.judge_time_left(&rules::DISK_TIME, now.disk_seconds_left, &labels);
            alerts.judge(&rules::REPLICA_LAG, now.missing_replica_bytes.unwrap_or(0.0), &labels);
            let Some((age, before)) = earlier.and_then(|(age, all)| Some((age, all.get(id)?))) else { continue };
            for (rule, p99_ms, requests) in [
                (rules::JOURNAL_SYNC, now.journal_sync_p99_ms, now.adds.zip(before.adds)),
                (rules::BOOKIE_ADD, now.add_p99_ms, now.adds.zip(before.adds)),
                (rules::BOOKIE_READ, now.read_p99_ms, now.reads.zip(before.reads)),
            ] {
                if requests.is_some_and(|(now, before)| rules::has_enough_samples((now - before) / age.as_secs_f64())) {
                    alerts.judge(&rule, p99_ms.unwrap_or(0.0), &labels);
                }
            }
        }
    }
}

/// Returns for each other broker why it does not answer, or `None` if it does.
async fn ping_other_brokers(admin: &Admin) -> Result<BTreeMap<String, Option<String>>, BrokerError> {
    let peers = &HttpPeerBrokers { options: admin.settings().broker_client.clone() };
    let pinging =
        in_time(admin.broker.load_manager().other_brokers()).await?.into_iter().map(|(id, address)| async move {
            let ping = async { peers.ping(peer_url(peers, &address.url, address.url_tls.as_deref())?).await };
            (id, in_time(ping).await.err().map(|error| error.message))
        });
    Ok(join_all(pinging).await.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bookies are `a`, `b` and so on. `now` has the figures of `a`, which had served 100 adds 6 seconds earlier.
    fn check(states: &[&'static str], now: Figures, expected: &[&str]) {
        let bookies = ('a'..).map(String::from).zip(states.iter().copied()).collect();
        let mut report = Report { bookies, figures: [("a".to_owned(), now)].into(), ..Report::default() };
        let earlier = [("a".to_owned(), Figures { adds: Some(100.0), ..Figures::default() })].into();
        report.judge_bookies(2, Some((Duration::from_secs(6), &earlier)));
        assert_eq!(report.alerts.lines(), expected);
    }

    #[test]
    fn bookies_are_judged_by_their_states_and_figures() {
        let (idle, two) = (Figures::default, ["writable"; 2]);
        check(&two, idle(), &[]);
        check(&["running"], idle(), &[]);
        check(&["running"], Figures { is_log_read_only: true, ..idle() }, &["StandaloneReadOnly critical a"]);
        check(
            &["writable", "readOnly", "down"],
            idle(),
            &["BookieNotWritable warning b", "ServerDown critical c", "TooFewWritableBookies critical"],
        );
        check(&two, Figures { disk_usage_percent: Some(76.0), ..idle() }, &["BookieDiskFilling warning a"]);
        check(&two, Figures { missing_replica_bytes: Some(2e6), ..idle() }, &["ReplicaLagging warning a"]);
        let lasting = |days: f64| Figures { disk_seconds_left: Some(days * 86_400.0), ..idle() };
        check(&two, lasting(8.0), &[]);
        check(&two, lasting(6.0), &["DiskFullSoon warning a"]);
        check(&two, lasting(0.0), &["DiskFullSoon critical a"]);
        let slow =
            |adds| Figures { adds: Some(adds), add_p99_ms: Some(501.0), journal_sync_p99_ms: Some(21.0), ..idle() };
        check(&two, slow(109.0), &[]);
        check(&two, slow(111.0), &["BookieAddLatencyHigh critical a", "JournalSyncSlow warning a"]);
    }
}
