//! Measures Hulse's resource use when no messages flow: empty, and with many topics.

use std::time::Duration;

use http_client::Method;

use super::case::Topology;
use super::figures::{Figures, ms};
use super::load::Plan;
use super::process::{Meter, rss_bytes};
use super::server::Server;
use super::{now, pulsar, with_timeout};
use crate::run::{Failed, block_on};

/// Measures an empty server. `healthy_after` is its startup time.
pub(crate) fn idle(plan: &Plan, healthy_after: Duration) -> Result<Figures, Failed> {
    let mut figures = Figures::default();
    figures.compare("healthy after ms", ms(healthy_after));
    figures.compare("idle CPU %", block_on(idle_cpu_percent(plan))?);
    figures.compare("RSS MB", rss_bytes(&plan.target.pids)? as f64 / 1e6);
    Ok(figures)
}

/// Measures creating `topics` topics and restarting with them. Each topic gets one message and keeps its producer, so
/// that it stays loaded.
pub(crate) fn create(plan: &Plan, topics: u64, server: &mut Server) -> Result<Figures, Failed> {
    let plan = Plan { topology: Topology { topics, ..plan.topology }, ..plan.clone() };
    let mut figures = Figures::default();
    block_on(async {
        let (empty_bytes, started) = (rss_bytes(&plan.target.pids)?, now());
        let _producers = with_timeout("creating the topics", pulsar::populate(&plan)).await?;
        figures.compare("created/s", topics as f64 / (now() - started).as_secs_f64());
        figures.show("idle CPU %", idle_cpu_percent(&plan).await?);
        figures
            .compare("KB each", rss_bytes(&plan.target.pids)?.saturating_sub(empty_bytes) as f64 / 1e3 / topics as f64);
        for (title, path) in [
            ("list ms", pulsar::TOPICS_PATH),
            ("stats ms", &pulsar::path(&plan, "stats")),
            ("/metrics ms", "/metrics/"),
        ] {
            let started = now();
            plan.target.request(Method::GET, path).await?;
            figures.show(title, ms(now() - started));
        }
        Ok(())
    })?;
    server.kill_and_restart()?;
    server.wait_until_healthy()?;
    figures.compare("first publish after kill -9 ms", ms(server.publish_to(&pulsar::topic(&plan, topics / 2))?));
    server.stop_and_restart()?;
    server.wait_until_healthy()?;
    figures.compare("after a stop ms", ms(server.publish_to(&pulsar::topic(&plan, topics / 3))?));
    Ok(figures)
}

/// Leaves the server idle for the plan's measured time and returns its CPU use in percent of a core.
async fn idle_cpu_percent(plan: &Plan) -> Result<f64, Failed> {
    tokio::time::sleep(plan.warmup).await;
    let meter = Meter::start(&plan.target.pids)?;
    tokio::time::sleep(plan.measured).await;
    let (window, usage) = meter.read()?;
    Ok(100.0 * usage.cpu.div_duration_f64(window))
}
