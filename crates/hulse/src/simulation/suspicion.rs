//! Histories with one kind of fault each, which show how soon bundles leave a broken broker, and that they stay with a
//! slow one. No session expires. Clients of all protocols run and are judged as usual.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use metadata::{Event, MetadataStore as _, Watch};
use rand::RngExt as _;
use runtime::{random, simulation};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::clients::{Stream, Workload};
use super::cluster::{Cluster, NAMESPACE, Region};
use super::isolation::History;
use super::node::Node;
use super::protocols::Protocol;
use super::{Verdict, in_time, node_clusters, run_all};

/// The topic whose owner has the fault. It is an AMQP queue, which other brokers reach through a link.
const TOPIC: &str = "watched";

const SECOND: Duration = Duration::from_secs(1);

/// A cluster, the broker that has the fault, and another one.
struct Scene<'a> {
    home: &'a Region,
    victim: &'a Node,
    witness: &'a Node,
}

/// Injects a fault and judges its consequences. The result is a figure for the test's output.
type Fault = for<'a> fn(&'a Scene<'a>) -> LocalBoxFuture<'a, Result<String, String>>;

async fn history(home: Region, fault: Fault) -> Verdict {
    let cluster = Cluster::of(home);
    in_time("creating the namespace", cluster.create_namespace()).await?;
    let opening = Workload::ALL.map(|workload| Stream::open(&cluster, workload));
    let streams = in_time("subscribing", try_join_all(opening)).await??;
    let home = &cluster.home;
    let owner = owner_at(home, &home.brokers[0]).await.ok_or("no owner")?;
    let scene = Scene { home, victim: &home.brokers[owner], witness: &home.brokers[(owner + 1) % 3] };
    let is_calm = Cell::new(false);
    let faults = async {
        sleep(draw_ms(2000..4000)).await;
        in_time("the fault", fault(&scene)).await?.inspect(|_| is_calm.set(true))
    };
    let (figure, _) = tokio::try_join!(faults, run_all(streams.iter().map(|stream| stream.run(&is_calm))))?;
    run_all(streams.into_iter().map(Stream::audit)).await?;
    cluster.check_processes()?;
    Ok(BTreeSet::from([figure]))
}

impl Scene<'_> {
    /// Checks that the topic gets a new owner, which confirms a message of a connection that the witness already had.
    /// Then ends the fault, and checks that the victim can own bundles again.
    async fn moves_within(&self, limit: Duration, fault: impl FnOnce()) -> Result<String, String> {
        let (mut client, payload) = (Protocol::Amqp.client(TOPIC), "m".into());
        client.publish(self.witness.host, &payload).await.map_err(|error| error.to_string())?;
        let (before, began) = (owner_at(self.home, self.witness).await, Instant::now());
        fault();
        let published = timeout(limit, client.publish(self.witness.host, &payload)).await;
        let (took, after) = (began.elapsed(), owner_at(self.home, self.witness).await);
        if !matches!(published, Ok(Ok(()))) || after.is_none() || after == before {
            return Err(format!("after {took:?}: {published:?}, and owner {before:?} is followed by {after:?}"));
        }
        self.victim.process().resume();
        simulation::heal();
        sleep(5 * SECOND).await;
        let node = self.home.store.get(&format!("/loadbalance/brokers/{}:8080", self.victim.host)).await.unwrap();
        let report: Value = serde_json::from_slice(&node.ok_or("the victim is not registered")?.value).unwrap();
        if report["persistentTopicsEnabled"] != true {
            return Err(format!("the victim takes no bundles: {report}"));
        }
        Ok(format!("{took:?}"))
    }

    /// Checks that no bundle moves during or after `fault`, although clients keep asking for its owner.
    async fn is_steady(&self, max_challenges: usize, fault: impl Future) -> Result<String, String> {
        let watches = ["/loadbalance/brokers", "/namespace"].map(|path| self.home.store.watch(path));
        let asking = async {
            loop {
                owner_at(self.home, self.witness).await;
                sleep(SECOND / 4).await;
            }
        };
        runtime::select! {
            () = asking => {}
            () = async { fault.await; sleep(10 * SECOND).await } => {}
        }
        let [challenges, moves] = watches.map(deletions);
        let figure = format!("{challenges} challenges, {moves} moves");
        if challenges <= max_challenges && moves == 0 { Ok(figure) } else { Err(figure) }
    }
}

/// Gives a process the CPU only in short slices, as a machine under load does.
async fn starve(node: &Node, stall_ms: Range<u64>, stalls: usize) {
    for _ in 0..stalls {
        node.process().freeze();
        sleep(draw_ms(stall_ms.clone())).await;
        node.process().resume();
        sleep(draw_ms(20..200)).await;
    }
}

fn draw_ms(range: Range<u64>) -> Duration {
    Duration::from_millis(random::Source.random_range(range))
}

fn deletions(mut watch: Watch) -> usize {
    std::iter::from_fn(|| watch.try_next()).filter(|it| matches!(it, Event::Deleted { .. } | Event::Resync)).count()
}

/// Returns the index of the broker that a lookup at `asked` names.
async fn owner_at(home: &Region, asked: &Node) -> Option<usize> {
    let url = format!("http://{}:8080/lookup/v2/topic/persistent/{NAMESPACE}/{TOPIC}", asked.host);
    let limits = http_client::Limits { time: 10 * SECOND, response_bytes: 1 << 20 };
    let response = http_client::send(http_client::Request::get(&url), limits, None).await.ok()?;
    let found: Value = serde_json::from_slice(&response.body).ok()?;
    home.brokers.iter().position(|broker| found["brokerUrl"] == format!("pulsar://{}:6650", broker.host))
}

fn cut(one: &Node, others: &[Node]) {
    others.iter().for_each(|other| simulation::partition(one.host, other.host));
}

async fn heal_later() {
    sleep(20 * SECOND).await;
    simulation::heal();
}

/// Plays a fault on three brokers and four bookies.
fn check(fault: Fault) {
    let start = || Region::start("home", 0, (3, 4), "loadBalancerSheddingEnabled=false");
    History::new(async move |_| history(start().await, fault).await).check([0]);
}

#[test]
#[ignore = "long"]
fn a_frozen_broker_is_replaced_in_seconds() {
    check(|scene| Box::pin(scene.moves_within(5 * SECOND, || scene.victim.process().freeze())));
}

#[test]
#[ignore = "long"]
fn a_frozen_node_is_replaced_as_soon_as_a_broker() {
    let fault: Fault = |scene| Box::pin(scene.moves_within(5 * SECOND, || scene.victim.process().freeze()));
    History::new(async move |_| history(node_clusters::start(3).await, fault).await).check([0]);
}

#[test]
#[ignore = "long"]
fn a_broker_whose_machine_is_gone_is_replaced_in_seconds() {
    check(|scene| {
        Box::pin(scene.moves_within(5 * SECOND, || {
            scene.victim.process().freeze();
            cut(scene.victim, &scene.home.brokers);
        }))
    });
}

#[test]
#[ignore = "long"]
fn a_broker_that_reaches_no_bookie_is_replaced_in_seconds() {
    check(|scene| Box::pin(scene.moves_within(10 * SECOND, || cut(scene.victim, &scene.home.bookies))));
}

#[test]
#[ignore = "long"]
fn nothing_moves_if_no_broker_reaches_a_bookie() {
    check(|scene| {
        scene.home.brokers.iter().for_each(|broker| cut(broker, &scene.home.bookies));
        Box::pin(scene.is_steady(0, heal_later()))
    });
}

#[test]
#[ignore = "long"]
fn nothing_moves_if_a_broker_is_cut_only_from_the_others() {
    check(|scene| {
        cut(scene.victim, &scene.home.brokers);
        // Two brokers challenge the victim, and it challenges both.
        Box::pin(scene.is_steady(4, heal_later()))
    });
}

#[test]
#[ignore = "long"]
fn nothing_moves_in_short_outages_of_the_store() {
    check(|scene| {
        let suspend = |is_away| scene.home.nodes().for_each(|node| node.machine().store.0.suspend_session(is_away));
        Box::pin(scene.is_steady(0, async move {
            for _ in 0..4 {
                suspend(true);
                sleep(SECOND * 14 / 5).await;
                suspend(false);
                sleep(Duration::from_millis(1)).await;
            }
        }))
    });
}

#[test]
#[ignore = "long"]
fn nothing_moves_if_all_brokers_are_starved() {
    check(|scene| Box::pin(scene.is_steady(0, join_all(scene.home.brokers.iter().map(|it| starve(it, 0..1500, 60))))));
}

#[test]
#[ignore = "long"]
fn a_broker_that_keeps_stalling_loses_its_bundles_only_once() {
    check(|scene| {
        Box::pin(async move {
            // The first stall cannot be told from a freeze.
            scene.moves_within(5 * SECOND, || scene.victim.process().freeze()).await?;
            scene.is_steady(0, starve(scene.victim, 3000..6000, 12)).await
        })
    });
}
