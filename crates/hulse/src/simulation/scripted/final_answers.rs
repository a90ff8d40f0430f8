//! Random histories in which nodes have different views of the cluster. They have one rule: a request may wait or fail,
//! but a final answer contradicts nothing that any node had confirmed before the request was sent.
//!
//! Each [`Workload`] changes something through a drawn node, and then asks all nodes at once. Meanwhile the [`faults`]
//! cut nodes from each other or from the store, freeze them with or without their clocks, and make their watches late. Clients reach every node.

mod faults;
mod offsets;
mod queues;
mod register;
mod retained;
mod topics;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use runtime::{clock, simulation};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use self::offsets::Offsets;
use self::queues::Queues;
use self::retained::Retained;
use self::topics::Topics;
use crate::simulation::cluster::Region;
use crate::simulation::isolation::{History, chosen_seeds};
use crate::simulation::node::Node;
use crate::simulation::protocols::{Attempt, Violation};
use crate::simulation::{Verdict, draw, in_time, node_clusters, pause, store};

const KEYS: &str = "metadataStoreUrl=zk:never-dialled.invalid:2181 tracingEnabled=false
    transactionCoordinatorEnabled=false brokerDeleteInactiveTopicsEnabled=false
    kafkaListeners=PLAINTEXT://HOST:9092 offsetsTopicNumPartitions=1 mqttListeners=mqtt://HOST:1883
    mqttSessionLogPartitions=2 amqpListeners=amqp://HOST:5672";

/// The number of clients of each workload that make changes. The first one avoids a faulty node, so that this has changes
/// to miss.
const WRITERS: usize = 2;

/// A change that takes longer has an unknown outcome. This is enough to go on without a node that is cut off.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A question outlasts a fault, so that the first answers of a node that returns are judged.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(12);

/// Clients of one kind, with a model of what they have been confirmed. A call returns a [`Violation`] for an answer that
/// contradicts the model, and another error if it has got no final answer. It may be dropped at any point.
trait Workload {
    /// What a change has changed.
    type Subject: Copy;

    const NAME: &str;

    /// Whether the answers come from the view's lease instead of a proof, and so need a clock that runs.
    const RESTS_ON_LEASE: bool = false;

    /// The pause of a writer between two changes.
    const PAUSE_MS: Range<u64>;

    /// Returns when the change is confirmed. Each of the [`WRITERS`] makes one call at a time.
    async fn change(&self, writer: usize, node: IpAddr) -> Attempt<Self::Subject>;

    async fn ask(&self, subject: Self::Subject, node: IpAddr) -> Attempt<()>;

    /// Returns what is asked about once more after the faults.
    fn subjects(&self) -> Vec<Self::Subject>;
}

struct Scene {
    home: Region,
    /// The node that the present fault is about.
    victim: Cell<Option<IpAddr>>,
    /// The times in which a node may have a lease only because its clock has stood still.
    false_leases: RefCell<Vec<(IpAddr, Range<Duration>)>>,
    is_calm: Cell<bool>,
    /// By workload, the number of final answers that were right, to questions from before the end of the faults.
    right_answers: RefCell<BTreeMap<&'static str, u32>>,
    /// By workload, the answers that were wrong.
    violations: RefCell<BTreeMap<&'static str, Vec<String>>>,
}

/// The idle connections of a workload. They are kept, because a node that is cut off may accept no new ones.
struct Pool<C>(RefCell<BTreeMap<IpAddr, Vec<C>>>);

#[test]
fn no_final_answer_contradicts_what_was_confirmed() {
    check_seeds(&[2]);
}

#[test]
#[ignore = "long"]
fn final_answers_hold_with_the_seeds_that_have_failed() {
    check_seeds(&[0, 3, 5, 7, 127, 211, 1000, 1014, 1019, 1045, 1106, 3116, 3169, 360_922_745]);
}

fn check_seeds(fixed: &[u64]) {
    let history = History::new(async |_| Box::pin(history()).await);
    let has_failed = |seed: &u64| {
        let outcome = history.play(*seed, "");
        println!("seed {seed}: {outcome:?}");
        outcome.result.is_err() || !outcome.failures.is_empty()
    };
    let seeds = chosen_seeds().map_or_else(|| fixed.to_vec(), Vec::from_iter);
    let failed = Vec::from_iter(seeds.into_iter().filter(has_failed));
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

async fn history() -> Verdict {
    store::delay_watches();
    simulation::speed_up_network();
    let count = if draw(0..5) == 0 { 5 } else { 3 };
    // The faults are drawn first, so that a change of the servers does not change those of a seed.
    let faults = faults::draw_all(count.into());
    let home = node_clusters::start_with(count, 1, KEYS).await;
    home.nodes().try_for_each(Node::check)?;
    let offsets = in_time("creating the logs", Offsets::create(&home)).await?;
    let (queues, topics, retained) = (Queues::default(), Topics::new(&home), Retained::default());
    let scene = Scene {
        home,
        victim: Cell::default(),
        false_leases: RefCell::default(),
        is_calm: Cell::default(),
        right_answers: RefCell::default(),
        violations: RefCell::default(),
    };

    let disturbing = async {
        let timeline = faults::inject(&faults, &scene).await;
        scene.is_calm.set(true);
        timeline
    };
    let (timeline, ..) =
        tokio::join!(disturbing, scene.run(&queues), scene.run(&topics), scene.run(&offsets), scene.run(&retained));
    let ending = async {
        scene.home.nodes().try_for_each(Node::check)?;
        tokio::try_join!(
            scene.review(&queues),
            scene.review(&topics),
            scene.review(&offsets),
            scene.review(&retained)
        )?;
        let missing = in_time("reading the queues", queues.missing_messages(&scene.home)).await?;
        missing.into_iter().for_each(|text| scene.report(Queues::NAME, text));
        scene.home.nodes().try_for_each(Node::check)
    };
    let mut errors = Vec::from_iter(ending.await.err());
    let summarize = |(name, all): (&str, Vec<String>)| format!("{name}, first of {}: {}", all.len(), all[0]);
    errors.extend(scene.violations.take().into_iter().map(summarize));
    let right_answers = scene.right_answers.take();
    let names = [Queues::NAME, Topics::NAME, Offsets::NAME, Retained::NAME];
    let unchecked = names.into_iter().filter(|name| !right_answers.contains_key(name));
    errors.extend(unchecked.map(|name| format!("{name}: no answer was checked")));
    errors.extend(timeline.is_empty().then(|| "no fault was drawn".to_owned()));
    if !errors.is_empty() {
        return Err(format!("{}; the faults of {count} nodes: {}", errors.join("; "), timeline.join(", ")));
    }
    let counts = right_answers.iter().map(|(name, answers)| format!("{name}: {answers} answers"));
    Ok(BTreeSet::from_iter(counts.chain(timeline)))
}

impl Scene {
    /// Makes changes until the faults are over. The questions about a change do not hold up the next one.
    async fn run<W: Workload>(&self, workload: &W) {
        let (sender, mut changed) = mpsc::unbounded_channel();
        let write = |writer| {
            let sender = sender.clone();
            async move {
                while !self.is_calm.get() {
                    let node = self.node_for(writer);
                    if let Some(subject) =
                        self.attempt::<W, _>(node, CHANGE_TIMEOUT, workload.change(writer, node)).await
                    {
                        sender.send(subject).expect("the questions end after the writers");
                    }
                    pause(W::PAUSE_MS).await;
                }
            }
        };
        let writing = join_all((0..WRITERS).map(write));
        drop(sender);
        let subjects = stream::poll_fn(|cx| changed.poll_recv(cx));
        tokio::join!(writing, subjects.for_each_concurrent(None, |subject| self.ask_all(workload, subject)));
    }

    fn node_for(&self, writer: usize) -> IpAddr {
        loop {
            let node = self.home.any_broker();
            if writer > 0 || self.victim.get() != Some(node) {
                return node;
            }
        }
    }

    /// Asks each node at once, and one of them again a little later.
    async fn ask_all<W: Workload>(&self, workload: &W, subject: W::Subject) {
        let ask = async |node| {
            let is_in_time = !self.is_calm.get();
            if self.attempt::<W, _>(node, QUESTION_TIMEOUT, workload.ask(subject, node)).await.is_some() && is_in_time {
                *self.right_answers.borrow_mut().entry(W::NAME).or_default() += 1;
            }
        };
        let later = async {
            pause(0..3000).await;
            ask(self.home.any_broker()).await;
        };
        tokio::join!(join_all(self.home.nodes().map(|node| ask(node.host))), later);
    }

    /// Requires a final answer about each subject, so that a cluster cannot pass by giving none.
    async fn review<W: Workload>(&self, workload: &W) -> Result<(), String> {
        let insist = async |subject| {
            loop {
                let node = self.home.any_broker();
                let answer = self.attempt::<W, _>(node, QUESTION_TIMEOUT, workload.ask(subject, node)).await;
                if answer.is_some() || self.violations.borrow().contains_key(W::NAME) {
                    return;
                }
                sleep(Duration::from_millis(200)).await;
            }
        };
        let step = format!("the last questions about {}", W::NAME);
        in_time(&step, join_all(workload.subjects().into_iter().map(insist))).await.map(drop)
    }

    /// Returns the result of a call that succeeds in time, and records a violation.
    async fn attempt<W: Workload, T>(
        &self,
        node: IpAddr,
        limit: Duration,
        call: impl Future<Output = Attempt<T>>,
    ) -> Option<T> {
        let sent_at = clock::since_start();
        let error = match timeout(limit, Box::pin(call)).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(result) => return Some(result),
            Err(error) => error,
        };
        let overlaps = |time: &Range<Duration>| sent_at < time.end && time.start <= clock::since_start();
        let has_false_lease = self.false_leases.borrow().iter().any(|(host, time)| *host == node && overlaps(time));
        if error.is::<Violation>() && !(W::RESTS_ON_LEASE && has_false_lease) {
            self.report(W::NAME, format!("{node} from {sent_at:.3?} to {:.3?}: {error}", clock::since_start()));
        } else {
            tracing::info!(workload = W::NAME, %node, %error, "a simulated client has failed");
        }
        None
    }

    fn report(&self, workload: &'static str, violation: String) {
        tracing::error!(workload, violation, "a final answer is wrong");
        self.violations.borrow_mut().entry(workload).or_default().push(violation);
    }
}

impl<C> Default for Pool<C> {
    fn default() -> Self {
        Pool(RefCell::default())
    }
}

impl<C> Pool<C> {
    /// Makes a call on an idle connection, or on that of `open`. The connection is kept only if the call succeeds.
    async fn call<T>(
        &self,
        node: IpAddr,
        open: impl Future<Output = Attempt<C>>,
        call: impl AsyncFnOnce(&mut C) -> Attempt<T>,
    ) -> Attempt<T> {
        let idle = self.0.borrow_mut().entry(node).or_default().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => open.await?,
        };
        let result = call(&mut connection).await?;
        self.0.borrow_mut().entry(node).or_default().push(connection);
        Ok(result)
    }
}
