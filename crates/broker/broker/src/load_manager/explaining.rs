//! Explains the load manager's decisions: in the log, in metrics, and on request.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, WebAddress, iso};
use leader_election::Role;
use load_balancer::{Action, Decision, Reason};
use runtime::clock::since_start;
use serde::Serialize;
use tokio::time::timeout;

use super::LoadManager;
use crate::peer_brokers::peer_url;
use crate::registration::unix_ms;

/// The number of moves and splits that are remembered.
const MAX_RECENT: usize = 100;

/// How long the leader may take to answer before a request is no longer redirected to it.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The decisions that this broker has made since its start.
#[derive(Default)]
pub(super) struct Journal {
    recent: VecDeque<ExplainedDecision>,
    /// The number of decisions by action, reason and success.
    counts: BTreeMap<(&'static str, &'static str, bool), u64>,
    /// The sum over all rounds of the number of brokers that gave up a bundle.
    pub(super) relieved_brokers: u64,
}

/// What the load manager sees, what it has done, and what it would do now.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadExplanation {
    leader: Option<String>,
    brokers: Vec<ExplainedBroker>,
    /// The last moves and splits, oldest first.
    recent: Vec<ExplainedDecision>,
    planned: Vec<ExplainedDecision>,
    remarks: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ExplainedBroker {
    broker: String,
    bundles: usize,
    topics: u64,
    msg_rate_in: f64,
    msg_rate_out: f64,
    msg_throughput_in: f64,
    msg_throughput_out: f64,
    /// Its traffic as a multiple of the average, or 0 if the cluster has none.
    relative_traffic: f64,
    /// The weighted usage of its most used resource, as a fraction.
    resource_usage: f64,
}

#[derive(Clone, Debug, Serialize)]
struct ExplainedDecision {
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    /// The same by [`since_start`].
    #[serde(skip)]
    at: Duration,
    action: &'static str,
    bundle: String,
    from: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    reason: &'static str,
    explanation: String,
    /// Why it was not carried out.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The load manager's values for `/metrics`.
#[derive(Debug)]
pub struct LoadManagerStats {
    pub is_leader: bool,
    pub decisions: Vec<DecisionCount>,
    /// The sum over all rounds of the number of brokers that gave up a bundle.
    pub relieved_brokers: u64,
}

/// The number of decisions of one kind.
#[derive(Debug)]
pub struct DecisionCount {
    /// `place`, `move` or `split`.
    pub action: &'static str,
    pub reason: &'static str,
    pub succeeded: bool,
    pub count: u64,
}

impl From<&Decision> for ExplainedDecision {
    fn from(decision: &Decision) -> Self {
        let (action, to) = match &decision.action {
            Action::Move { to } => ("move", Some(to.clone())),
            Action::Split { .. } => ("split", None),
        };
        Self {
            time: None,
            at: since_start(),
            action,
            bundle: decision.bundle.clone(),
            from: decision.owner.clone(),
            to,
            reason: decision.reason.label,
            explanation: decision.reason.text.clone(),
            error: None,
        }
    }
}

impl Journal {
    pub(super) fn record_placement(&mut self, bundle: &str, to: &str, reason: &Reason) {
        tracing::info!(bundle, to, reason = reason.label, explanation = reason.text, "load balancer placed a bundle");
        *self.counts.entry(("place", reason.label, true)).or_default() += 1;
    }

    pub(super) fn record(&mut self, decision: &Decision, result: Result<(), BrokerError>) {
        let error = result.err().map(|error| error.message);
        let entry = ExplainedDecision { time: Some(iso(unix_ms())), error, ..decision.into() };
        let ExplainedDecision { action, bundle, from, to, reason, explanation, error, .. } = &entry;
        match (error, to) {
            (None, Some(to)) => tracing::info!(bundle, from, to, reason, explanation, "load balancer moved a bundle"),
            (None, None) => tracing::info!(bundle, from, reason, explanation, "load balancer split a bundle"),
            (Some(error), _) => {
                tracing::warn!(bundle, from, to, reason, explanation, error, "load balancer cannot {action} a bundle");
            }
        }
        *self.counts.entry((action, reason, error.is_none())).or_default() += 1;
        if self.recent.len() == MAX_RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(entry);
    }
}

impl LoadManager {
    /// Returns the load manager's values for `/metrics`, or `None` for a standalone broker.
    pub fn load_manager_stats(&self) -> Option<LoadManagerStats> {
        self.registration.election.as_ref()?;
        let journal = self.view().journal.lock();
        let count = |(&(action, reason, succeeded), &count)| DecisionCount { action, reason, succeeded, count };
        Some(LoadManagerStats {
            is_leader: self.role() == Role::Leader,
            decisions: journal.counts.iter().map(count).collect(),
            relieved_brokers: journal.relieved_brokers,
        })
    }

    /// Returns the number of bundles that this broker has moved as the leader within `time`, of those that it remembers.
    pub fn moves_within(&self, time: Duration) -> usize {
        let counts =
            |one: &&ExplainedDecision| one.to.is_some() && one.error.is_none() && one.at + time > since_start();
        self.view.get().map_or(0, |view| view.journal.lock().recent.iter().filter(counts).count())
    }

    /// Returns the bytes a second that each broker receives. Only a leader that balances follows the reports, so on
    /// other brokers the result is empty.
    pub fn throughputs_in(&self) -> Vec<f64> {
        let is_following = self.role() == Role::Leader && self.settings.current().load_balancing.is_enabled;
        let Some(view) = self.view.get().filter(|_| is_following) else { return Vec::new() };
        view.balancer.lock().reports().map(|(_, report)| report.msg_throughput_in).collect()
    }

    /// Explains the load of the cluster.
    ///
    /// # Errors
    /// A redirect to the leader, if that is another Hulse broker that answers. `PreconditionFailed` for a standalone
    /// broker.
    pub async fn explain_load(&self) -> Result<LoadExplanation, BrokerError> {
        if self.config.initializes_cluster {
            let message = "a standalone server is a single broker, so it has no load to balance";
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        let (view, own_id) = (self.read_reports().await?, &self.config.broker_id);
        let leader = if self.role() == Role::Leader { Some(own_id.clone()) } else { self.other_leader() };
        let report = leader.as_ref().and_then(|leader| view.balancer.lock().report(leader).cloned());
        let remark = match report {
            Some(_) if leader.as_ref() == Some(own_id) => None,
            Some(report) if report.is_hulse() => {
                let address = super::web_address(&report);
                if self.answers(&address).await {
                    return Err(BrokerError::served_elsewhere("another broker is the leader", address));
                }
                Some(
                    "the leader does not answer: this is the view of the broker that was asked, without the last moves",
                )
            }
            Some(_) => {
                Some("the leader is a Java broker: it makes its own decisions, and the plan is what Hulse would do")
            }
            None => Some("no broker is the leader at the moment"),
        };
        let (rules, settings) = (self.balancing_rules().await?, self.settings.current());
        let (loads, plan) = {
            let (mut balancer, config) = (view.balancer.lock(), &settings.load_balancing);
            (balancer.loads(config, view.now()), balancer.preview(&rules, config, view.now()))
        };
        let average = loads.iter().map(|load| load.stats.traffic()).sum::<f64>() / loads.len() as f64;
        let brokers = loads.into_iter().map(|load| ExplainedBroker {
            broker: load.id,
            bundles: load.bundles,
            topics: load.stats.topics,
            msg_rate_in: load.stats.msg_rate_in,
            msg_rate_out: load.stats.msg_rate_out,
            msg_throughput_in: load.stats.msg_throughput_in,
            msg_throughput_out: load.stats.msg_throughput_out,
            relative_traffic: if average > 0.0 { load.stats.traffic() / average } else { 0.0 },
            resource_usage: load.usage,
        });
        Ok(LoadExplanation {
            leader,
            brokers: brokers.collect(),
            recent: view.journal.lock().recent.iter().cloned().collect(),
            planned: plan.decisions.iter().map(ExplainedDecision::from).collect(),
            remarks: remark.map(str::to_owned).into_iter().chain(plan.remarks).collect(),
        })
    }

    async fn answers(&self, broker: &WebAddress) -> bool {
        let Some(peers) = self.peers.get() else { return true };
        let Ok(url) = peer_url(&**peers, &broker.url, broker.url_tls.as_deref()) else { return true };
        matches!(timeout(PING_TIMEOUT, peers.ping(url)).await, Ok(Ok(())))
    }
}
