//! What frameworks and monitors ask about the server: the overview, the health checks and the feature flags.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::to_bytes;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::listing::{CONCURRENCY, Kind};
use super::{Answer, Call, Selection};
use crate::exception::{Code, Exception};
use crate::listener::RABBITMQ_VERSION;

/// For how long the result of the broker's health check is used. Any role may ask for it, and it writes to the disk.
const HEALTH_TIME: Duration = Duration::from_secs(1);

const EXCHANGE_TYPES: [&str; 6] = ["direct", "fanout", "headers", "topic", "x-consistent-hash", "x-delayed-message"];

/// The time of the last health check, and why it has failed.
#[derive(Default)]
pub(crate) struct Health(Mutex<Option<(Instant, Option<String>)>>);

impl Call {
    /// The totals count what the caller may see.
    pub(super) async fn overview(&self, selection: &Selection) -> Result<String, Exception> {
        let (config, queues) = (self.session.broker().config(), self.objects(Kind::Queues, None).await?);
        let listeners = self.shared.settings.addresses.iter().map(|(address, has_tls)| {
            let protocol = if *has_tls { "amqp/ssl" } else { "amqp" };
            json!({ "node": config.broker_id, "protocol": protocol, "ip_address": address.ip(), "port": address.port() })
        });
        let mut view = json!({
            "product_name": "Hulse",
            "hulse_version": env!("CARGO_PKG_VERSION"),
            "product_version": RABBITMQ_VERSION,
            "rabbitmq_version": RABBITMQ_VERSION,
            "management_version": RABBITMQ_VERSION,
            "cluster_name": config.cluster,
            "node": config.broker_id,
            "disable_stats": selection.disable_stats,
            "exchange_types": EXCHANGE_TYPES.map(|name| json!({ "name": name, "enabled": true })),
            "listeners": Vec::from_iter(listeners),
            "object_totals": { "queues": queues.len(), "exchanges": self.objects(Kind::Exchanges, None).await?.len() },
        });
        // Applications ask for the version when they start, so a total that is unknown is left out instead of failing.
        if let Ok(connections) = self.shared.list_connections(&self.caller).await {
            view["object_totals"]["connections"] = connections.len().into();
            view["object_totals"]["channels"] = connections.iter().map(|one| one.channels).sum::<usize>().into();
        }
        let mut totals = (!selection.disable_stats).then(empty_totals);
        let mut answers =
            stream::iter(&queues).map(|queue| self.rows(Kind::Queues, queue, selection)).buffered(CONCURRENCY);
        while let Some(sums) = &mut totals
            && let Some(rows) = answers.next().await
        {
            match rows {
                Ok(rows) => rows.iter().for_each(|row| add(sums, row)),
                Err(_) => totals = None,
            }
        }
        if let Some(Value::Object(mut totals)) = totals {
            view["object_totals"]["consumers"] = totals.remove("consumers").into();
            view["message_stats"] = totals.remove("message_stats").into();
            view["queue_totals"] = totals.into();
        }
        Ok(selection.show(view))
    }

    /// Only a superuser sees the other brokers. Each broker has figures only of itself.
    pub(super) async fn nodes(&self, only: Option<&str>, selection: &Selection) -> Result<Vec<String>, Exception> {
        let (broker, mut rows) = (self.session.broker(), Vec::new());
        let mut names = BTreeSet::from([broker.config().broker_id.clone()]);
        if self.session.is_superuser().await {
            names.extend(broker.brokers().await?);
        }
        for name in names.iter().filter(|name| only.is_none_or(|only| only == *name)) {
            let mut view =
                json!({ "name": name, "type": "disc", "running": true, "being_drained": false, "partitions": [] });
            if *name == broker.config().broker_id {
                view["being_drained"] = broker.is_closing_clients().into();
                view["uptime"] = gateway::now_ms().saturating_sub(self.shared.started_ms).into();
                view["processors"] = broker.shards().into();
                view["mem_used"] = broker.memory().used().into();
                view["mem_limit"] = broker.memory().limit().into();
                view["mem_alarm"] = (broker.memory().used() >= broker.memory().limit()).into();
                view["disk_free_alarm"] = self.storage_failure().await.is_some().into();
            }
            rows.push(selection.show(view));
        }
        Ok(rows)
    }

    pub(super) async fn check_health(&self, check: &[&str]) -> Result<Answer, Exception> {
        let addresses = &self.shared.settings.addresses;
        let listens = |protocol: &str| match protocol.to_lowercase().as_str() {
            "amqp" | "amqp091" => addresses.iter().any(|(_, has_tls)| !has_tls),
            "amqps" | "amqp/ssl" => addresses.iter().any(|(_, has_tls)| *has_tls),
            _ => false,
        };
        let failure = match check {
            ["alarms" | "local-alarms"] | ["metadata-store", "initialized"] => self.storage_failure().await,
            ["is-in-service" | "ready-to-serve-clients"] if self.session.broker().proof().is_left_behind() => {
                Some("the broker is cut off from its cluster".to_owned())
            }
            ["is-in-service" | "ready-to-serve-clients"] => {
                self.session.broker().is_closing_clients().then(|| "the broker is stopping".to_owned())
            }
            ["virtual-hosts"] => self.objects(Kind::Exchanges, None).await.err().map(|error| error.text),
            ["port-listener", port] => {
                let is_open = addresses.iter().any(|(address, _)| port.parse() == Ok(address.port()));
                (!is_open).then(|| format!("AMQP is not served on port {port}"))
            }
            ["protocol-listener", protocols] => {
                protocols.split(',').find(|one| !listens(one)).map(|one| format!("{one} is not among amqpListeners"))
            }
            _ => return Err(Code::NotFound.because("this health check is not served")),
        };
        Ok(failure.map_or_else(|| Answer::Json(json!({ "status": "ok" }).to_string()), Answer::Unhealthy))
    }

    async fn storage_failure(&self) -> Option<String> {
        let mut last = self.shared.health.0.lock().await;
        if last.as_ref().is_none_or(|(at, _)| at.elapsed() > HEALTH_TIME) {
            let failure = match admin::check_health(self.session.broker()).await {
                Ok(()) => None,
                Err(refusal) => Some(reason_in(refusal.into_response()).await),
            };
            *last = Some((Instant::now(), failure));
        }
        last.as_ref()?.1.clone()
    }
}

/// Returns the flags for which frameworks look before they use a feature.
pub(super) fn feature_flags() -> String {
    let names = ["implicit_default_bindings", "quorum_queue", "stream_filtering", "stream_queue"];
    json!(names.map(|name| json!({ "name": name, "state": "enabled", "stability": "required" }))).to_string()
}

async fn reason_in(refusal: Response) -> String {
    let body = to_bytes(refusal.into_body(), usize::MAX).await.unwrap_or_default();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    body["reason"].as_str().unwrap_or("the broker cannot store a message").to_owned()
}

/// Returns the numbers of a queue that the overview adds up.
fn empty_totals() -> Value {
    let rate = json!({ "rate": 0.0 });
    json!({
        "messages": 0,
        "messages_ready": 0,
        "messages_unacknowledged": 0,
        "consumers": 0,
        "message_stats": {
            "publish": 0,
            "deliver_get": 0,
            "publish_details": rate,
            "deliver_get_details": rate,
            "ack_details": rate,
            "redeliver_details": rate,
        },
    })
}

fn add(sum: &mut Value, more: &Value) {
    match (sum.as_u64(), sum.as_f64()) {
        (Some(count), _) => *sum = (count + more.as_u64().unwrap_or(0)).into(),
        (None, Some(rate)) => *sum = (rate + more.as_f64().unwrap_or(0.0)).into(),
        (None, None) => sum.as_object_mut().into_iter().flatten().for_each(|(name, sum)| add(sum, &more[name])),
    }
}
