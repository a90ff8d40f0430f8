//! Operations that disturb a running flow (a benchmark that produces and consumes at the same time), to measure their
//! effect on its latency. Unloads and rollovers affect the flow's own topic; all others use separate topics on the same
//! server.

use std::time::Duration;

use client::Producer;
use futures_util::future::try_join_all;
use http_client::Method;
use tokio::time::sleep;

use super::case::{Disturbance, Topology};
use super::load::Plan;
use super::raw_connection::RawConnection;
use super::{now, placement, pulsar, settling, with_timeout};
use crate::run::{Failed, failed};

/// A disturbance whose topics, data and connections have been set up, so that it is ready to run.
pub(crate) struct PreparedDisturbance<'a> {
    disturbance: Disturbance,
    plan: &'a Plan,
    /// The plan for the separate topics that the disturbance uses.
    side_plan: Plan,
    /// Producers that keep their topics loaded.
    producers: Vec<Producer>,
    clients: Vec<RawConnection>,
}

/// The interval between unloads. After this much uptime the client reconnects without backoff, so that only the server
/// is measured.
const BETWEEN_UNLOADS: Duration = Duration::from_millis(3500);
const BETWEEN_SCRAPES: Duration = Duration::from_millis(500);

impl<'a> PreparedDisturbance<'a> {
    pub(crate) async fn new(disturbance: Disturbance, plan: &'a Plan) -> Result<Self, Failed> {
        let mut side_plan = Plan {
            name: format!("{}-beside", plan.name),
            topic_numbers: Vec::new(),
            topology: Topology::PLAIN,
            ..plan.clone()
        };
        let (mut producers, mut connected) = (Vec::new(), Vec::new());
        match disturbance {
            Disturbance::Unload | Disturbance::UnloadBundles | Disturbance::Rollover { .. } => {}
            Disturbance::Compaction { megabytes } => {
                // A tenth of the messages survive compaction.
                side_plan.topology.keys = Some(plan.messages_of(megabytes).div_ceil(10));
                side_plan.fill(plan.messages_of(megabytes)).await?;
            }
            Disturbance::Trimming { megabytes } => side_plan.fill(plan.messages_of(megabytes)).await?,
            Disturbance::CatchUp { megabytes } => {
                side_plan.read_bytes_per_second = plan.catch_up_bytes_per_second;
                side_plan.topology.topics = plan.catch_up_topics;
                if plan.catch_up_topics > 1 && !plan.target.nodes.is_empty() && !plan.target.kind.is_kafka() {
                    side_plan.topic_numbers = placement::spread(&side_plan, &plan.target.nodes).await?;
                }
                side_plan.fill(plan.messages_of(megabytes)).await?;
                settling::empty_caches(&plan.target)?;
            }
            Disturbance::Scrapes { topics } => {
                side_plan.topology.topics = topics;
                producers = pulsar::populate(&side_plan).await?;
            }
            Disturbance::NewTopics { topics } => side_plan.topology.topics = topics,
            Disturbance::Reconnects { clients } => {
                side_plan.topology.topics = 100;
                // Raw connections do no lookup, so the first broker must already own the topics.
                if let Some(first) = plan.target.nodes.get(..1) {
                    side_plan.topic_numbers = placement::spread(&side_plan, first).await?;
                }
                producers = pulsar::populate(&side_plan).await?;
                connected = connect(&side_plan, clients).await?;
            }
        }
        Ok(PreparedDisturbance { disturbance, plan, side_plan, producers, clients: connected })
    }

    /// Returns how long the flow is measured before the disturbance. Returns `None` if the disturbance is a server
    /// setting that applies from the start.
    pub(crate) fn quiet_before(&self) -> Option<Duration> {
        match self.disturbance {
            Disturbance::Rollover { .. } => None,
            Disturbance::Unload | Disturbance::UnloadBundles => Some(self.plan.measured.max(BETWEEN_UNLOADS)),
            // The tail latency of a few seconds is not comparable with that of a minute, so lengthen the quiet window.
            Disturbance::CatchUp { megabytes } => {
                let seconds = self.plan.catch_up_bytes_per_second.map_or(0, |rate| megabytes * 1_000_000 / rate);
                Some(self.plan.measured.max(Duration::from_secs(seconds) / 4))
            }
            _ => Some(self.plan.measured),
        }
    }

    pub(crate) async fn run(&mut self) -> Result<(), Failed> {
        let (plan, side_plan) = (self.plan, &self.side_plan);
        match self.disturbance {
            Disturbance::Unload => repeat(plan, Method::PUT, &pulsar::path(plan, "unload"), BETWEEN_UNLOADS).await?,
            Disturbance::UnloadBundles => {
                repeat(plan, Method::PUT, "/admin/v2/namespaces/public/default/unload", BETWEEN_UNLOADS).await?
            }
            Disturbance::Rollover { .. } => await_rollover(plan).await?,
            Disturbance::Compaction { .. } => with_timeout("compaction", compact(side_plan)).await?,
            Disturbance::Trimming { .. } => {
                drop(plan.target.request(Method::DELETE, &pulsar::path(side_plan, "truncate")).await?)
            }
            Disturbance::CatchUp { megabytes } => {
                with_timeout("catching up", side_plan.drain(plan.messages_of(megabytes))).await?
            }
            Disturbance::Scrapes { .. } => repeat(plan, Method::GET, "/metrics/", BETWEEN_SCRAPES).await?,
            Disturbance::NewTopics { .. } => self.producers = pulsar::populate(side_plan).await?,
            Disturbance::Reconnects { clients } => {
                self.clients.clear();
                self.clients = with_timeout("reconnecting", connect(side_plan, clients)).await?;
            }
        }
        Ok(())
    }

    /// Removes the additional topics if the flow's own cleanup cannot find them by name.
    pub(crate) async fn remove(self) -> Result<(), Failed> {
        if self.plan.target.admin_url.is_none() { self.side_plan.remove().await } else { Ok(()) }
    }
}

/// Repeats a request, with `pause` in between, for the length of the measured window.
async fn repeat(plan: &Plan, method: Method, path: &str, pause: Duration) -> Result<(), Failed> {
    let end = now() + plan.measured;
    loop {
        plan.target.request(method.clone(), path).await?;
        if now() + pause >= end {
            return Ok(());
        }
        sleep(pause).await;
    }
}

/// Waits for one window and fails if no ledger rolled over, because the measurement would then be meaningless.
async fn await_rollover(plan: &Plan) -> Result<(), Failed> {
    let before = field(plan, "lastMessageId", "ledgerId").await?;
    sleep(plan.measured).await;
    let has_rolled = field(plan, "lastMessageId", "ledgerId").await? != before;
    if has_rolled { Ok(()) } else { Err(Failed("no ledger was closed within the window".to_owned())) }
}

async fn compact(plan: &Plan) -> Result<(), Failed> {
    plan.target.request(Method::PUT, &pulsar::path(plan, "compaction")).await?;
    loop {
        match field(plan, "compaction", "status").await?.as_str() {
            Some("RUNNING") => sleep(Duration::from_millis(100)).await,
            Some("SUCCESS") => return Ok(()),
            other => return Err(Failed(format!("compaction ended as {other:?}"))),
        }
    }
}

async fn field(plan: &Plan, verb: &str, name: &str) -> Result<serde_json::Value, Failed> {
    let answer = plan.target.request(Method::GET, &pulsar::path(plan, verb)).await?;
    Ok(serde_json::from_slice::<serde_json::Value>(&answer).map_err(failed)?[name].clone())
}

/// Connects all clients at once, each with a producer. A rejected client (for example by a handshake limit) retries
/// with backoff, like an official client.
async fn connect(plan: &Plan, clients: u64) -> Result<Vec<RawConnection>, Failed> {
    let one = async |index| {
        let mut backoff = Duration::from_millis(100);
        loop {
            match RawConnection::producing(&plan.target.address, pulsar::topic(plan, index % plan.topology.topics))
                .await
            {
                Err(_) if backoff < Duration::from_secs(5) => sleep(backoff).await,
                done => return done,
            }
            backoff *= 2;
        }
    };
    try_join_all((0..clients).map(&one)).await
}
