//! The endpoints about workers: members, leader, assignments, draining and statistics.

use std::collections::BTreeMap;
use std::sync::Arc;

use admin::Extension as _;
use function_model::WorkerInfo;
use http_client::Method;
use serde_json::{Value, json};

use crate::Worker;
use crate::http::Body;
use crate::leases::Wish;
use crate::logs::{Change, Function};
use crate::member::Member;
use crate::refusal::{Answer, Refusal, json, no_content};
use crate::routes::Call;

/// The pages that a worker in its own process has besides the API. A broker serves these paths itself.
pub(crate) fn process_page(worker: &Worker, path: &str) -> Option<String> {
    match path {
        "/metrics" => {
            let mut page = (worker.settings.process_metrics)();
            worker.write_metrics(&mut page);
            Some(page)
        }
        "/version" => Some(env!("CARGO_PKG_VERSION").to_owned()),
        "/initialized" => Some(worker.member.initialized().to_string()),
        _ => None,
    }
}

pub(crate) async fn builtins(call: Call) -> Answer {
    json(call.worker.builtins().await.into_iter().map(|(_, definition)| definition).collect::<Vec<_>>())
}

/// The directories of built-in functions and connectors are read whenever they are needed, so there is nothing to reload.
pub(crate) async fn reload(_: Call) -> Answer {
    no_content()
}

pub(crate) async fn commit(call: Call) -> Answer {
    let (form, name) = (call.form()?, call.function_name()?);
    let stored = form.get("functionMetaData").and_then(|bytes| Function::decode(bytes));
    let function = stored.filter(|function| function.name == name);
    let function = function.ok_or_else(|| Refusal::invalid("Corrupt Function MetaData"))?;
    let is_deletion = form.get("delete").is_some_and(|text| text.eq_ignore_ascii_case(b"true"));
    call.worker.join().await?.commit_as_leader(&Change { function, is_deletion }).await?;
    no_content()
}

pub(crate) async fn cluster(call: Call) -> Answer {
    let Some(member) = call.worker.current().await? else { return json([&call.worker.settings.own]) };
    json(member.peers.borrow().values().map(|peer| &peer.info).collect::<Vec<_>>())
}

pub(crate) async fn leader(call: Call) -> Answer {
    let Some(member) = call.worker.current().await? else { return json(&call.worker.settings.own) };
    json(member.leader.borrow().clone().ok_or_else(|| Refusal::unavailable("Leader cannot be determined"))?)
}

pub(crate) async fn leader_ready(call: Call) -> Answer {
    match call.worker.current().await? {
        Some(member) if !member.is_leader() => Err(Refusal::unavailable("Leader not yet ready. Please retry again")),
        _ => json(true),
    }
}

pub(crate) async fn assignments(call: Call) -> Answer {
    let mut by_worker = BTreeMap::<String, Vec<String>>::new();
    if let Some(member) = call.worker.current().await? {
        for (instance, (worker, _)) in &member.logs.tables.borrow().assignments {
            by_worker.entry(worker.clone()).or_default().push(instance.to_string());
        }
    }
    json(by_worker)
}

/// The leader rebalances by itself, so this only tells whether it can.
pub(crate) async fn rebalance(call: Call) -> Answer {
    match call.worker.current().await? {
        Some(member) if member.peers.borrow().len() > 1 => no_content(),
        _ => Err(Refusal::invalid("Too few workers (need at least 2)")),
    }
}

/// Returns the worker that the query names, or this one.
async fn drained_worker(call: &Call) -> Result<(Arc<Member>, WorkerInfo), Refusal> {
    let member =
        call.worker.current().await?.ok_or_else(|| Refusal::invalid("Too few workers (need at least 2)"))?.clone();
    let id = call.query.get("workerId").filter(|id| !id.is_empty()).unwrap_or(&member.own().worker_id).clone();
    let info = member.peers.borrow().get(&id).map(|peer| peer.info.clone());
    Ok((member, info.ok_or_else(|| Refusal::invalid(format!("Worker {id} is not among the current workers")))?))
}

pub(crate) async fn drain(call: Call) -> Answer {
    let (member, worker) = drained_worker(&call).await?;
    if member.peers.borrow().values().all(|peer| peer.is_draining || peer.info == worker) {
        return Err(Refusal::invalid("Too few workers (need at least 2)"));
    }
    if worker == *member.own() {
        member.wish.send_modify(|wish| *wish = if *wish == Wish::Leave { Wish::Leave } else { Wish::Drain });
    } else {
        call.worker.ask(&worker, Method::PUT, "/admin/v2/worker/drain", Body::default()).await?;
    }
    no_content()
}

pub(crate) async fn drain_status(call: Call) -> Answer {
    let (member, worker) = drained_worker(&call).await?;
    let status = match member.peers.borrow().get(&worker.worker_id).filter(|peer| peer.is_draining) {
        None => "NOT_RUN",
        Some(peer) if peer.claims.is_empty() => "SUCCESS",
        Some(_) => "RUNNING",
    };
    json(json!({"status": status, "lastError": ""}))
}

pub(crate) async fn function_metrics(call: Call) -> Answer {
    let Some(member) = call.worker.member.get() else { return json([""; 0]) };
    let slots = member.slots.lock();
    json(
        slots
            .iter()
            .map(|(name, slot)| json!({"name": name.to_string(), "metrics": slot.report().1}))
            .collect::<Vec<Value>>(),
    )
}

pub(crate) async fn metrics(call: Call) -> Answer {
    let member = call.worker.member.get();
    let (instances, is_leader) =
        (member.map_or(0, |member| member.slots.lock().len()), member.is_none_or(|member| member.is_leader()));
    let metrics = json!({"fun_instance_count": instances, "fun_is_leader": u8::from(is_leader)});
    json(json!([{"metrics": metrics, "dimensions": {"metric": "worker_metrics"}}]))
}
