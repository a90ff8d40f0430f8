//! AMQP's queues and bindings. A declared queue is found, and a confirmed message is in every queue that was bound before
//! it was sent.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use runtime::clock;
use tokio::time::Instant;

use super::{Pool, Workload};
use crate::simulation::cluster::Region;
use crate::simulation::draw;
use crate::simulation::protocols::amqp::{Channel, FallibleChannel};
use crate::simulation::protocols::{Attempt, require};

const VIRTUAL_HOST: &str = "default";
const EXCHANGE: &str = "amq.direct";

/// A node looks into the store before it returns a message. So only a key that has a binding already shows whether the
/// node knows of another one.
const BINDINGS_PER_KEY: usize = 4;

/// A message that has not arrived after this time is missing.
const READING_TIME: Duration = Duration::from_secs(15);

/// Queues and keys are known by their numbers. All but the counters have only what was confirmed.
#[derive(Default)]
pub(super) struct Queues {
    sent_declarations: Cell<usize>,
    sent_bindings: Cell<usize>,
    sent_messages: Cell<usize>,
    declared: RefCell<Vec<usize>>,
    /// The queues of each key.
    bound: RefCell<BTreeMap<usize, BTreeSet<usize>>>,
    /// The bodies that each queue must have.
    expected: RefCell<BTreeMap<usize, BTreeSet<String>>>,
    channels: Pool<FallibleChannel>,
}

#[derive(Clone, Copy)]
pub(super) enum Subject {
    Queue(usize),
    Key(usize),
}

impl Workload for Queues {
    type Subject = Subject;

    const NAME: &str = "queues";
    const PAUSE_MS: Range<u64> = 300..2000;

    /// Binds a queue to the newest key. If there is no such queue, and now and then, it declares one instead.
    async fn change(&self, _: usize, node: IpAddr) -> Attempt<Subject> {
        let key = self.sent_bindings.get() / BINDINGS_PER_KEY;
        let bound = self.bound_to(key);
        let unbound = Vec::from_iter(self.declared.borrow().iter().copied().filter(|queue| !bound.contains(queue)));
        if unbound.is_empty() || draw(0..6) == 0 {
            let queue = next(&self.sent_declarations);
            self.call(node, async |channel| channel.declare(&queue_name(queue)).await).await?;
            self.declared.borrow_mut().push(queue);
            return Ok(Subject::Queue(queue));
        }
        next(&self.sent_bindings);
        let queue = unbound[draw(0..unbound.len())];
        self.call(node, async |channel| channel.bind(&queue_name(queue), EXCHANGE, &key_name(key)).await).await?;
        tracing::info!(%node, queue, key, "a simulated client has bound a queue");
        self.bound.borrow_mut().entry(key).or_default().insert(queue);
        Ok(Subject::Key(key))
    }

    async fn ask(&self, subject: Subject, node: IpAddr) -> Attempt<()> {
        let ask = async |channel: &mut FallibleChannel| match subject {
            Subject::Queue(queue) if draw(0..3) == 0 => {
                let name = queue_name(queue);
                require(channel.has_queue(&name).await?, format_args!("{name} is not found, but was declared"))
            }
            Subject::Queue(queue) => self.publish(channel, node, ("", &queue_name(queue)), [queue].into()).await,
            Subject::Key(key) => self.publish(channel, node, (EXCHANGE, &key_name(key)), self.bound_to(key)).await,
        };
        self.call(node, ask).await
    }

    fn subjects(&self) -> Vec<Subject> {
        self.declared.borrow().iter().copied().map(Subject::Queue).collect()
    }
}

impl Queues {
    /// Reads all queues, and describes each confirmed message that one of them lacks.
    pub(super) async fn missing_messages(&self, home: &Region) -> Vec<String> {
        let read = async |(queue, mut missing): (usize, BTreeSet<String>)| {
            let name = queue_name(queue);
            let mut channel = Channel::open(home.any_broker(), VIRTUAL_HOST).await;
            channel.consume(&name).await;
            let began = Instant::now();
            while !missing.is_empty() && began.elapsed() < READING_TIME {
                for delivery in channel.deliveries().await {
                    missing.remove(&delivery.content.body);
                }
            }
            Vec::from_iter(missing.iter().map(|body| format!("{name} lacks the confirmed {body}")))
        };
        join_all(self.expected.take().into_iter().map(read)).await.concat()
    }

    /// Sends a message that must reach these queues if it is confirmed.
    async fn publish(
        &self,
        channel: &mut FallibleChannel,
        node: IpAddr,
        (exchange, key): (&str, &str),
        queues: BTreeSet<usize>,
    ) -> Attempt<()> {
        let number = next(&self.sent_messages);
        let body = format!("message {number} to {key}, sent through {node} at {:.3?}", clock::since_start());
        let is_routed = channel.publish(exchange, key, &body).await?;
        require(is_routed, format_args!("{body} is returned, but has a route to the queues {queues:?}"))?;
        for queue in queues {
            self.expected.borrow_mut().entry(queue).or_default().insert(body.clone());
        }
        Ok(())
    }

    async fn call(&self, node: IpAddr, call: impl AsyncFnOnce(&mut FallibleChannel) -> Attempt<()>) -> Attempt<()> {
        self.channels.call(node, FallibleChannel::open(node, VIRTUAL_HOST), call).await
    }

    fn bound_to(&self, key: usize) -> BTreeSet<usize> {
        self.bound.borrow().get(&key).cloned().unwrap_or_default()
    }
}

/// Returns the value of a counter, and raises it.
fn next(counter: &Cell<usize>) -> usize {
    counter.replace(counter.get() + 1)
}

fn queue_name(number: usize) -> String {
    format!("queue-{number}")
}

fn key_name(number: usize) -> String {
    format!("key-{number}")
}
