//! Status, statistics, log, start, stop and restart, of a function or of one instance.

use std::time::Duration;

use bytes::Bytes;
use function_model::proto::InstanceState;
use function_model::{
    FunctionStats, FunctionStatus, HIDDEN, InstanceMetrics, InstanceName, InstanceStatus, Kind, WorkerInfo,
};
use futures_util::StreamExt as _;
use http_client::Method;

use crate::http::{Body, parsed};
use crate::logs::Function;
use crate::member::Member;
use crate::refusal::{Answer, Refusal, json, no_content};
use crate::routes::Call;

/// The number of instances that are asked at once.
const CONCURRENCY: usize = 16;

const MAX_LOG_LINES: usize = 200;

impl Call {
    fn instance_id(&self, function: &Function) -> Result<Option<u32>, Refusal> {
        let Some(text) = self.parts.get("{instance}") else { return Ok(None) };
        let id = text.parse().ok().filter(|id| *id < function.details.instance_count());
        id.map(Some).ok_or_else(|| {
            Refusal::invalid(format!("{} {} doesn't have instance with id {text}", self.kind, function.name.name()))
        })
    }

    fn instances(&self, function: &Function) -> Result<Vec<InstanceName>, Refusal> {
        let id = self.instance_id(function)?;
        Ok(function.instances().filter(|instance| id.is_none_or(|id| id == instance.id)).collect())
    }

    /// Returns the worker to ask about an instance, unless it is this one. A forwarded request goes no further.
    fn other_worker(&self, member: &Member, instance: &InstanceName) -> Option<WorkerInfo> {
        member.worker_of(instance).filter(|worker| worker != member.own() && !self.query.contains_key("forwarded"))
    }

    async fn forward(
        &self,
        to: &WorkerInfo,
        method: Method,
        instance: &InstanceName,
        verb: &str,
    ) -> Result<Bytes, Refusal> {
        let path =
            format!("/admin/v3/{}s/{}/{}/{verb}?forwarded=true", self.kind.word(), instance.function, instance.id);
        let answer =
            tokio::time::timeout(Duration::from_secs(5), self.worker.ask(to, method, &path, Body::default())).await;
        answer.unwrap_or_else(|_| Err(Refusal::unavailable(format!("worker {} does not answer", to.worker_id))))
    }

    async fn instance_status(&self, member: &Member, function: &Function, instance: InstanceName) -> InstanceStatus {
        let not_running = |error: &str| InstanceStatus { error: error.to_owned(), ..InstanceStatus::default() };
        let assigned = member.worker_of(&instance).map(|worker| worker.worker_id);
        let status = match self.other_worker(member, &instance) {
            Some(other) => {
                let answer = self.forward(&other, Method::GET, &instance, "status").await;
                answer.and_then(|answer| parsed(&answer)).unwrap_or_else(|refusal| not_running(&refusal.reason))
            }
            None => match member.slots.lock().get(&instance) {
                Some(slot) => slot.report().0,
                None if function.stored.is_stopped(instance.id) => {
                    not_running(&format!("{} has been stopped", self.kind))
                }
                None if assigned.is_none() => not_running(&format!("{} has not been scheduled", self.kind)),
                None => not_running("The instance is waiting for its lease"),
            },
        };
        InstanceStatus { worker_id: assigned.unwrap_or_default(), ..status }
    }

    async fn instance_metrics(&self, member: &Member, instance: InstanceName) -> InstanceMetrics {
        match self.other_worker(member, &instance) {
            Some(other) => self
                .forward(&other, Method::GET, &instance, "stats")
                .await
                .and_then(|answer| parsed(&answer))
                .unwrap_or_default(),
            None => member.slots.lock().get(&instance).map(|slot| slot.report().1).unwrap_or_default(),
        }
    }

    pub(super) async fn statuses(&self, member: &Member, function: &Function) -> Result<Vec<InstanceStatus>, Refusal> {
        let all: Vec<_> = self
            .instances(function)?
            .into_iter()
            .map(|instance| self.instance_status(member, function, instance))
            .collect();
        Ok(futures_util::stream::iter(all).buffered(CONCURRENCY).collect().await)
    }
}

pub(crate) async fn status(call: Call) -> Answer {
    let (member, function) = call.function().await?;
    let mut all = call.statuses(&member, &function).await?;
    // Workers tell each other about every kind with the names of functions.
    let kind = if call.query.contains_key("forwarded") { Kind::Function } else { call.kind };
    match (call.instance_id(&function)?, kind) {
        (Some(_), Kind::Function) => json(all.pop()),
        (None, Kind::Function) => json(FunctionStatus::of(all)),
        (Some(_), _) => json(all.pop().map(|status| status.to_json(kind))),
        (None, _) => json(FunctionStatus::of(all).to_json(kind)),
    }
}

pub(crate) async fn stats(call: Call) -> Answer {
    let (member, function) = call.function().await?;
    let all: Vec<_> =
        call.instances(&function)?.into_iter().map(|instance| call.instance_metrics(&member, instance)).collect();
    let mut all: Vec<InstanceMetrics> = futures_util::stream::iter(all).buffered(CONCURRENCY).collect().await;
    if call.instance_id(&function)?.is_some() { json(all.pop()) } else { json(FunctionStats::of(all)) }
}

/// Responds with the newest lines of an instance's log, oldest first. Pulsar does not have this endpoint.
pub(crate) async fn log(call: Call) -> Answer {
    let (member, function) = call.function().await?;
    let instance = call.instances(&function)?.pop().ok_or_else(|| Refusal::not_found("There is no such instance"))?;
    if let Some(other) = call.other_worker(&member, &instance) {
        return json(parsed::<serde_json::Value>(&call.forward(&other, Method::GET, &instance, "log").await?)?);
    }
    let end = call.worker.supervisor.log_end(&instance.function, instance.id.cast_signed()).await;
    let hide = |text: String, secret: &String| text.replace(secret, HIDDEN);
    let end = function.details.secret_texts().iter().fold(end.map_err(Refusal::failed)?, hide);
    let mut lines: Vec<&str> = end.lines().rev().take(MAX_LOG_LINES).collect();
    lines.reverse();
    json(serde_json::json!({ "workerId": member.own().worker_id, "lines": lines }))
}

pub(crate) async fn start(call: Call) -> Answer {
    set_state(call, InstanceState::Running, "running").await
}

pub(crate) async fn stop(call: Call) -> Answer {
    set_state(call, InstanceState::Stopped, "stopped").await
}

async fn set_state(call: Call, state: InstanceState, word: &str) -> Answer {
    let (member, function) = call.function().await?;
    let (id, mut has_changed) = (call.instance_id(&function)?, false);
    let change = function.next_version(|stored| has_changed = stored.set_state(id, state));
    if !has_changed {
        return Err(Refusal::invalid(format!("Operation not permitted: it is already {word}")));
    }
    member.commit(&change).await?;
    no_content()
}

pub(crate) async fn restart(call: Call) -> Answer {
    let (member, function) = call.function().await?;
    for instance in call.instances(&function)? {
        match call.other_worker(&member, &instance) {
            Some(other) => _ = call.forward(&other, Method::POST, &instance, "restart").await?,
            None => _ = member.slots.lock().get(&instance).map(|slot| slot.restart()),
        }
    }
    no_content()
}
