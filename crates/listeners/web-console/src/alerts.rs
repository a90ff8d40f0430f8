//! The open conditions of the cluster and the health of its servers, for the web console and `hulse health`. Pulsar does
//! not have these endpoints.
//!
//! Each broker contributes the findings of its [`Monitor`]. The one that is asked adds the conditions that are evaluated
//! [on request](conditions::Evaluation::OnRequest). Every step has a timeout, so it also answers while the metadata
//! store does not.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin::reply::{self, Answer};
use admin::{Admin, HttpPeerBrokers, Routes, get, in_time};
use authorization::{Caller, Permission};
use axum::Extension;
use axum::extract::{Path, State};
use broker::BrokerError;
use broker::api::{PeerBrokers as _, peer_url};
use broker_checks::stalls::{self, Silent};
use conditions::{BookieFigures, Findings, Monitor, list};
use futures_util::future::join_all;
use network::{Answers, Question};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::{Console, INSPECTOR, bookie_figures};

/// The question for a broker's findings, and the time for its answer. The broker that asks has checked the permission.
pub(crate) const VERB: &str = "conditions";
const PATIENCE: Duration = Duration::from_secs(4);

const NOTES_TIMEOUT: Duration = Duration::from_secs(1);

/// All callers get the same report for this long, so that more of them cause no more work.
const SHARED_FOR: Duration = Duration::from_secs(4);

/// The rate of a bookie's requests is taken between two reports that are at most this far apart.
const LONGEST_RATE_PERIOD: Duration = Duration::from_secs(300);

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/admin/v2/alerts", get(Permission::Monitor, of_cluster))
        .route("/admin/v2/alerts/{tenant}", get(Permission::TenantAdmin, of_tenant))
}

/// The last report, and when it was finished. The lock is held while the next is made, so that callers wait for that.
#[derive(Default)]
pub(crate) struct SharedReport(Mutex<Option<(Instant, Report)>>);

#[derive(Default, Serialize)]
struct Report {
    alerts: Findings,
    /// Why each registered broker is not healthy, or `None` if it is.
    brokers: BTreeMap<String, Option<String>>,
    /// The state of each bookie.
    bookies: BTreeMap<String, &'static str>,
    /// What could not be judged, and why.
    unanswered: BTreeMap<String, String>,
    /// Of the bookies that are not part of a node.
    #[serde(skip)]
    figures: BTreeMap<String, BookieFigures>,
}

/// Returns the name of this server with its findings. A tenant gets the last ones, so that it causes no work.
pub(crate) async fn own_findings(monitor: &Monitor, question: &Question) -> (String, Findings) {
    let found = match question.text("tenant") {
        Some(tenant) => monitor.latest().filtered(|case| case.tenant() == Some(tenant)),
        None => monitor.refresh().await,
    };
    (monitor.server().to_owned(), found)
}

async fn of_cluster(State(admin): State<Admin>, Extension(caller): Extension<Caller>) -> Answer {
    let mut last = Console::of(&admin).alerts.0.lock().await;
    if let Some((_, report)) = last.as_ref().filter(|(made_at, _)| made_at.elapsed() < SHARED_FOR) {
        return reply::json(report);
    }
    let earlier = last.as_ref().map(|(made_at, report)| (made_at.elapsed(), &report.figures));
    let report = Report::collect(&admin, &caller, earlier.filter(|(age, _)| *age <= LONGEST_RATE_PERIOD)).await;
    reply::json(&last.insert((Instant::now(), report)).1)
}

async fn of_tenant(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(tenant): Path<String>,
) -> Answer {
    let mut report = Report::default();
    report.ask_brokers(Console::of(&admin), &caller, Some(&tenant)).await;
    let mut alerts = report.alerts.filtered(|case| case.tenant() == Some(tenant.as_str()));
    // The names and errors of the brokers are not for tenants.
    let labels = [("server", "the cluster"), ("check", "all topics of the tenant")];
    alerts.judge(&list::CHECK_FAILED, (!report.unanswered.is_empty()).into(), &labels);
    reply::json(json!({ "alerts": alerts.without_details().explained() }))
}

impl Report {
    /// `earlier` has the age and the bookies' figures of the last report.
    async fn collect(
        admin: &Admin,
        caller: &Caller,
        earlier: Option<(Duration, &BTreeMap<String, BookieFigures>)>,
    ) -> Self {
        let (console, mut report) = (Console::of(admin), Self::default());
        let (servers, own_health, others, states, lacking) = tokio::join!(
            report.ask_brokers(console, caller, None),
            in_time(admin.broker.check_metadata()),
            ping_other_brokers(admin),
            in_time(bookie_figures::states_of_all(admin)),
            in_time(bookie_figures::under_replicated_ledgers(admin)),
        );
        report.brokers = report.answered("The list of brokers", others).unwrap_or_default();
        for (id, problem) in &report.brokers {
            report.alerts.judge(&list::SERVER_DOWN, problem.is_some().into(), &[("broker", id)]);
        }
        report.brokers.insert(admin.broker.config().broker_id.clone(), own_health.err().map(|error| error.message));

        report.bookies = report.answered("The list of bookies", states).unwrap_or_default();
        let registered = report.bookies.iter().filter(|(_, state)| ["writable", "readOnly"].contains(state));
        let separate = Vec::from_iter(registered.map(|(id, _)| id.clone()).filter(|id| !servers.contains(id)));
        report.figures = bookie_figures::ask_all(admin, separate).await;
        report.judge_bookies(earlier);
        let lacking = report.answered("The list of under-replicated ledgers", lacking).unwrap_or(0);
        report.alerts.judge(&list::UNDER_REPLICATED, lacking as f64, &[]);

        if report.alerts.count(&list::SERVER_DOWN) > 0 || !report.unanswered.is_empty() {
            let mut silent = Vec::new();
            for (bookie, state) in report.bookies.iter().filter(|(id, _)| !servers.contains(*id)) {
                silent.push(Silent { bookie, is_registered: *state != "down" });
            }
            let notes = stalls::add_to(&mut report.alerts, &**admin.broker.bookie_cluster().bookie_store(), &silent);
            // Without the notes, the servers are still reported as down.
            let _ = timeout(NOTES_TIMEOUT, notes).await;
        }
        for (what, reason) in &report.unanswered {
            let check = what[..1].to_lowercase() + &what[1..];
            report.alerts.open(&list::CHECK_FAILED, &[("server", console.monitor.server()), ("check", &check)], reason);
        }
        report.alerts = report.alerts.explained();
        report
    }

    /// Adds what all brokers know, and returns the names of the servers that have answered.
    async fn ask_brokers(&mut self, console: &Console, caller: &Caller, tenant: Option<&str>) -> BTreeSet<String> {
        let for_findings = Question::new(INSPECTOR, VERB, caller).with("tenant", tenant.unwrap_or_default());
        let for_groups =
            Question::new("kafka", "groups", caller).with("limit", Question::MAX_LIMIT).with("recent", true);
        let (Answers { given, failed }, groups, waits) = tokio::join!(
            console.network.inspect_all::<(String, Findings)>(&for_findings, PATIENCE),
            console.network.inspect_all::<Vec<Value>>(&for_groups, PATIENCE),
            console.network.buffer_waits(tenant),
        );
        let mut servers = BTreeSet::new();
        for (server, found) in given {
            servers.insert(server);
            self.alerts.merge(found);
        }
        for (tenant, of_buffer) in waits.iter().filter(|(tenant, _)| !tenant.is_empty()) {
            self.alerts.judge(&list::TENANT_BUFFER, of_buffer.is_reached.into(), &[("tenant", tenant)]);
        }
        groups.given.iter().flatten().for_each(|row| self.judge_group(row));
        for (broker, error) in groups.failed {
            if console.settings.protocols.contains(&"Kafka") && !failed.contains_key(&broker) {
                self.unanswered.insert(format!("The Kafka lag at {broker}"), error.message);
            }
        }
        for (broker, error) in failed {
            // If the brokers cannot be listed, that takes the place of an address.
            let what = if broker.starts_with("The ") { broker } else { format!("The broker at {broker}") };
            self.unanswered.insert(what, error.message);
        }
        servers
    }

    fn answered<T>(&mut self, what: &str, answer: Result<T, BrokerError>) -> Option<T> {
        answer.map_err(|error| self.unanswered.insert(what.to_owned(), error.message)).ok()
    }

    /// Judges a row of the list of Kafka groups.
    fn judge_group(&mut self, row: &Value) {
        let labels =
            ["tenant", "group", "topic", "stall"].map(|label| (label, row[label].as_str().unwrap_or_default()));
        self.alerts.judge(&list::KAFKA_LAG, row["lag"].as_f64().unwrap_or(0.0), &labels);
        if row["stall"].is_string() {
            self.alerts.judge(&list::KAFKA_STALL, row["lagSeconds"].as_f64().unwrap_or(0.0), &labels);
        }
    }

    fn judge_bookies(&mut self, earlier: Option<(Duration, &BTreeMap<String, BookieFigures>)>) {
        for (id, figures) in &self.figures {
            self.unanswered.extend(figures.error.clone().map(|error| (format!("Bookie {id}"), error)));
            self.alerts.merge(figures.reported.clone());
            figures.judge(&mut self.alerts, id, earlier.and_then(|(age, all)| Some((age, all.get(id)?))));
        }
        for (id, state) in &mut self.bookies {
            self.alerts.judge(&list::SERVER_DOWN, (*state == "down").into(), &[("bookie", id)]);
            self.alerts.judge(&list::NOT_WRITABLE, (*state == "readOnly").into(), &[("bookie", id)]);
            if *state == "running" && self.alerts.count(&list::STANDALONE_READ_ONLY) > 0 {
                *state = "readOnly";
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

    /// The bookies are `a`, `b` and so on. `page` has the metrics of `a`.
    fn check(states: &[&'static str], page: &str, expected: &[&str]) {
        let bookies = ('a'..).map(String::from).zip(states.iter().copied()).collect();
        let figures = [("a".to_owned(), BookieFigures::of(page))].into();
        let mut report = Report { bookies, figures, ..Report::default() };
        report.judge_bookies(None);
        assert_eq!(report.alerts.lines(), expected);
    }

    #[test]
    fn separate_bookies_are_judged_by_their_states_and_pages() {
        check(&["writable"; 2], "", &[]);
        check(&["running"], "", &[]);
        check(&["writable", "readOnly", "down"], "", &["BookieNotWritable warning b", "ServerDown critical c"]);
        check(&["writable"], "bookie_ledger_dir_x_usage 76.0", &["BookieDiskFilling warning a"]);
        let reported = r#"hulse_condition{condition="HulseCertificateExpired",file="f",server="a"} 1.0"#;
        check(&["writable"], reported, &["CertificateExpired critical f a"]);
    }
}
