//! The conformance suite of endpoints: every [`Caller`] meets every [`Fault`] at every [`Step`].
//!
//! Each request must be answered soon after the fault. Afterwards the callers must go on, no confirmed message may be
//! missing, and when they have left, the server must have no producer, consumer or memory of them.

mod callers;
mod faults;

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::timeout;

use self::callers::Caller;
use self::faults::{Fault, NEIGHBOUR, NEIGHBOURS_TOPIC, ROLE};
use crate::simulation::cluster::{NAMESPACE, TENANT};
use crate::simulation::protocols::mqtt::FallibleDevice;
use crate::simulation::protocols::{Access, Attempt, Client, Protocol, Violation};
use crate::simulation::script::*;

/// The publish buffer has 8 MiB.
const SETTINGS: &str = "--memory-limit=64M --kafka --mqtt --amqp rocketmqListeners=rocketmq://HOST:9876
backlogQuotaCheckIntervalInSeconds=1";

/// It is longer than any fault, and shorter than the timeouts of clients and of the server, which must not be needed.
const ANSWERED_WITHIN: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// A new client publishes.
    Opening,
    /// A new client consumes.
    Subscribing,
    Publishing,
    Consuming,
    /// The clients leave while a publish is on its way.
    Closing,
}

/// The clients of one caller, on a topic of their own.
struct Visit {
    caller: Caller,
    server: Server,
    /// The topic's name in [`NAMESPACE`].
    name: String,
    publisher: Box<dyn Client>,
    consumer: Box<dyn Client>,
    /// The number of the next message.
    next: usize,
    confirmed: BTreeSet<Bytes>,
}

impl Visit {
    /// Creates the topic, with a backlog in the subscription `audit`.
    async fn prepare(server: &Server, caller: Caller, name: String) -> Visit {
        let publisher = caller.client(server, &name);
        let consumer = caller.client(server, &name);
        let visit = Visit { caller, server: server.clone(), name, publisher, consumer, next: 0, confirmed: [].into() };
        server.put(&visit.path(), ()).await;
        server.subscribe(&visit.topic(), "audit").await.close().await;
        server.publish(&visit.topic(), ["a backlog"]).await;
        visit
    }

    fn topic(&self) -> String {
        format!("persistent://{NAMESPACE}/{}", self.name)
    }

    fn path(&self) -> String {
        format!("{}/{NAMESPACE}/{}", if self.caller == Caller::Relay { "scalable" } else { "persistent" }, self.name)
    }

    /// The step may fail, but it must end in time.
    async fn take(&mut self, step: Step) -> Attempt<()> {
        let what = format!("{:?} has no answer at {step:?} on {}", self.caller, self.name);
        let taking = async {
            match step {
                Step::Opening | Step::Publishing => self.publish().await.map(drop),
                Step::Subscribing | Step::Consuming => self.consumer.receive(self.server.host()).await.map(drop),
                Step::Closing => {
                    // The client does not wait for the outcome.
                    let _ = timeout(3 * MILLISECOND, self.publish()).await;
                    self.leave().await;
                    Ok(())
                }
            }
        };
        timeout(ANSWERED_WITHIN, taking).await.expect(&what)
    }

    /// Publishes a new message. An idempotent producer would give it the sequence number of a failed one, so the client is
    /// replaced after a failure.
    async fn publish(&mut self) -> Attempt<Bytes> {
        self.next += 1;
        let payload = Bytes::from(format!("{} {}", self.next, "x".repeat(self.next % 2 * 40_000)));
        if let Err(error) = self.publisher.publish(self.server.host(), &payload).await {
            self.publisher.close().await;
            self.publisher = self.caller.client(&self.server, &self.name);
            return Err(error);
        }
        self.confirmed.insert(payload.clone());
        Ok(payload)
    }

    /// Closes both clients. The next steps are those of new ones.
    async fn leave(&mut self) {
        for client in [&mut self.publisher, &mut self.consumer] {
            client.close().await;
            *client = self.caller.client(&self.server, &self.name);
        }
        if self.caller == Caller::Other(Protocol::Mqtt) {
            // A clean start ends the subscriber's session.
            until(async || FallibleDevice::connect(self.server.host(), "subscriber").await.is_ok()).await;
        }
    }

    /// Requires that a further message is confirmed and reaches the consumer.
    async fn check_goes_on(&mut self) {
        let what = format!("{:?} is stuck on {}", self.caller, self.name);
        let going_on = async {
            while self.receive().await.is_none() {}
            let payload = loop {
                match self.publish().await {
                    Ok(payload) => break payload,
                    Err(error) => pause_after(error.as_ref()).await,
                }
            };
            while self.caller.consumes() && !self.receive().await.is_some_and(|all| all.contains(&payload)) {}
        };
        timeout(ANSWERED_WITHIN, going_on).await.expect(&what);
    }

    async fn receive(&mut self) -> Option<Vec<Bytes>> {
        match self.consumer.receive(self.server.host()).await {
            Ok(received) => Some(received),
            Err(error) => {
                pause_after(error.as_ref()).await;
                None
            }
        }
    }

    async fn check_nothing_lost(&mut self) {
        let audit = self.server.subscribe(&self.topic(), "audit").await;
        while self.caller.stores_payloads() && !self.confirmed.is_empty() {
            self.confirmed.remove(audit.take(1).await[0].as_bytes());
        }
        audit.close().await;
    }

    /// Returns the producers and consumers that the topic has.
    async fn attached(&self) -> Vec<Value> {
        let path =
            if self.caller == Caller::Relay { format!("persistent/{NAMESPACE}/{}", self.name) } else { self.path() };
        let (status, stats) = self.server.call("GET", &format!("{path}/stats"), ()).await;
        assert!(matches!(status, 200 | 404), "{path}: {status} {stats}");
        let stats: Value = stats.parse().unwrap();
        let subscriptions = stats["subscriptions"].as_object().into_iter().flat_map(|all| all.values());
        let lists = subscriptions.map(|subscription| &subscription["consumers"]).chain([&stats["publishers"]]);
        lists.filter_map(Value::as_array).flatten().cloned().collect()
    }
}

async fn pause_after(error: &(dyn std::error::Error + Send + Sync + 'static)) {
    assert!(!error.is::<Violation>(), "{error}");
    tracing::info!(%error, "a simulated client has failed");
    wait(SECOND / 4).await;
}

/// Lets the fault reach all callers `delay` after they have begun a step. Returns how many of them it has disturbed.
async fn play(server: &Server, fault: Fault, step: Step, delay: Duration) -> usize {
    let name = |number| format!("{step:?}-{}-{number}", delay.as_millis());
    let preparing = Caller::ALL.into_iter().enumerate().map(|(at, caller)| Visit::prepare(server, caller, name(at)));
    let mut visits = join_all(preparing).await;
    let paths = Vec::from_iter(visits.iter().map(Visit::path));
    let steps = [Step::Opening, Step::Subscribing, Step::Publishing, Step::Consuming];
    let (earlier, later) = steps.split_at(steps.iter().position(|one| *one == step).unwrap_or(steps.len()));
    join_all(visits.iter_mut().map(async |visit| {
        for step in earlier {
            let outcome = visit.take(*step).await;
            outcome.unwrap_or_else(|error| panic!("{:?} fails at {step:?} without a fault: {error}", visit.caller));
        }
    }))
    .await;

    let visiting = join_all(visits.iter_mut().map(async |visit| {
        wait(fault.lead()).await;
        let mut is_disturbed = false;
        for step in if later.is_empty() { &[Step::Closing][..] } else { later } {
            let began = Instant::now();
            let has_failed = visit.take(*step).await.is_err();
            is_disturbed |= has_failed || matches!(step, Step::Opening | Step::Publishing) && began.elapsed() > SECOND;
        }
        is_disturbed
    }));
    let happening = async {
        wait(delay).await;
        fault.happen(server, &paths).await;
    };
    let (disturbed, ()) = tokio::join!(visiting, happening);

    join_all(visits.iter_mut().map(async |visit| {
        if fault == Fault::Revocation {
            // It has ended the consumers for good.
            visit.leave().await;
        }
        if fault != Fault::Deletion {
            visit.check_goes_on().await;
            visit.check_nothing_lost().await;
        }
        visit.take(Step::Closing).await.unwrap();
    }))
    .await;
    let all_have_left = async {
        for visit in &visits {
            until_equal(async || visit.attached().await, Vec::<Value>::new()).await;
        }
        until_equal(async || memory_in_use(server).await, Vec::<String>::new()).await;
    };
    let what = format!("something remains after {fault:?} at {step:?}");
    timeout(ANSWERED_WITHIN, all_have_left).await.expect(&what);
    Server::close_pulsar_clients().await;
    disturbed.into_iter().filter(|is_disturbed| *is_disturbed).count()
}

/// Returns the series of the publish buffer and of spilled output that are not 0.
async fn memory_in_use(server: &Server) -> Vec<String> {
    let page = server.call("GET", "/metrics/", ()).await.1;
    let is_memory =
        |line: &&str| line.starts_with("hulse_publish_buffer_bytes") || line.starts_with("hulse_spilled_bytes");
    let is_used = |line: &&str| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap() > 0.0;
    page.lines().filter(is_memory).filter(is_used).map(str::to_owned).collect()
}

/// Plays a fault at each step, with each of these delays.
fn check(fault: Fault, delays_ms: &'static [u32]) {
    script(async move || {
        runtime::simulation::speed_up_network();
        let is_secured = fault == Fault::Revocation;
        let server = standalone(&format!("{SETTINGS} {}", if is_secured { TOKENS } else { "" })).await;
        server.put(&format!("tenants/{TENANT}"), json!({"allowedClusters": server.get("clusters").await})).await;
        for namespace in [NAMESPACE, NEIGHBOUR] {
            server.put(&format!("namespaces/{namespace}"), ()).await;
        }
        if is_secured {
            Access::set_token(token(ROLE));
            for namespace in ["public/default", NAMESPACE, NEIGHBOUR] {
                server.post(&format!("namespaces/{namespace}/permissions/{ROLE}"), ["produce", "consume"]).await;
            }
        }
        server.subscribe(NEIGHBOURS_TOPIC, "audit").await.close().await;
        server.publish(NEIGHBOURS_TOPIC, ["a backlog"]).await;
        // A step takes several milliseconds, so that the fault can come in the middle of it.
        server.set_disk_speed(Speed { operations_per_second: 1000, ..Speed::CLOUD_VOLUME });
        let mut disturbed = 0;
        for step in [Step::Opening, Step::Subscribing, Step::Publishing, Step::Consuming, Step::Closing] {
            for delay_ms in delays_ms {
                disturbed += play(&server, fault, step, MILLISECOND * *delay_ms).await;
            }
        }
        match fault {
            // The server may hide these from all callers.
            Fault::Unload | Fault::Deletion => {}
            Fault::Revocation | Fault::Quota | Fault::FullPool => assert!(disturbed > 0, "no caller has met the fault"),
            Fault::SlowReader => assert_eq!(disturbed, 0),
        }
    });
}

#[test]
fn every_caller_outlasts_an_unload_at_each_step() {
    check(Fault::Unload, &[0, 6]);
}

#[test]
#[ignore = "long"]
fn every_caller_is_answered_after_a_deletion_at_each_step() {
    check(Fault::Deletion, &[0, 6]);
}

#[test]
fn every_caller_outlasts_a_revocation_at_each_step() {
    check(Fault::Revocation, &[0]);
}

#[test]
#[ignore = "long"]
fn every_caller_outlasts_a_backlog_quota_at_each_step() {
    check(Fault::Quota, &[0]);
}

#[test]
#[ignore = "long"]
fn every_caller_outlasts_a_full_publish_buffer_at_each_step() {
    check(Fault::FullPool, &[0]);
}

#[test]
#[ignore = "long"]
fn no_caller_is_disturbed_by_slow_readers_at_any_step() {
    check(Fault::SlowReader, &[0]);
}
