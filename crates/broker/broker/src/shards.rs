//! The shards of a broker. A shard is a thread that serves a share of the topics and receives commands through its
//! mailbox. An outbox is the queue of what is to be sent to one connection.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use pulsar_proto::{NamespaceName, TopicName};
use runtime::TaskKind;
use tokio::sync::oneshot;
use topics::{Command, Mailbox, OutboundBudget, Outbox, ShardPin, ShardPlacement};

/// The shard of the few background tasks that must not run at the same time as each other: those that follow the metadata
/// session, and those that derive the policies of namespaces from the settings.
pub(crate) const CONTROL_SHARD: usize = 0;

/// The running shards, and the outboxes through which they reach connections.
pub(crate) struct Shards {
    mailboxes: Arc<[Arc<Mailbox>]>,
    threads: Arc<[runtime::Thread]>,
    placement: Arc<ShardPlacement>,
    /// Decides whose turn it is to run a background task.
    next_background: AtomicUsize,
    /// The limit on the bytes that wait in all outboxes.
    outbound: Arc<OutboundBudget>,
    /// The id of the next outbox.
    next_outbox: AtomicU64,
}

impl Shards {
    pub(crate) fn new(
        mailboxes: Arc<[Arc<Mailbox>]>,
        threads: Arc<[runtime::Thread]>,
        placement: Arc<ShardPlacement>,
        outbound: Arc<OutboundBudget>,
    ) -> Self {
        assert_eq!(mailboxes.len(), threads.len(), "every shard has one thread");
        let (all_threads, all_mailboxes) = (threads.clone(), mailboxes.clone());
        placement.measure_with(move |shard| busy_time(&all_threads[shard], &all_mailboxes[shard]));
        let next_background = AtomicUsize::new(CONTROL_SHARD + 1);
        Self { mailboxes, threads, placement, next_background, outbound, next_outbox: AtomicU64::new(0) }
    }

    pub(crate) fn all(&self) -> &[Arc<Mailbox>] {
        &self.mailboxes
    }

    /// See [`ShardPlacement::pin`].
    pub(crate) fn pin(&self, topic: &TopicName) -> ShardPin {
        self.placement.pin(topic)
    }

    pub(crate) fn of(&self, pin: &ShardPin) -> &Mailbox {
        &self.mailboxes[pin.shard()]
    }

    /// Returns the mailbox of the shard that knows the topic, if any does. It serves only for commands that open nothing.
    pub(crate) fn find(&self, topic: &TopicName) -> Option<&Mailbox> {
        self.placement.find(topic).map(|pin| self.of(&pin))
    }

    pub(crate) fn busy_time(&self, shard: usize) -> Duration {
        busy_time(&self.threads[shard], &self.mailboxes[shard])
    }

    /// Starts a task on the thread of a shard. It ends with the shard at the latest.
    pub(crate) fn spawn_on<F>(&self, shard: usize, kind: TaskKind, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.mailboxes[shard]
            .post(Command::Spawn(kind, Box::new(move || Box::pin(make()) as Pin<Box<dyn Future<Output = ()>>>)));
    }

    /// Starts a task on the shard of a topic, and keeps the topic there until the task ends.
    pub(crate) fn spawn_beside<F>(&self, topic: &TopicName, kind: TaskKind, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let pin = self.pin(topic);
        self.spawn_on(pin.shard(), kind, move || async move {
            make().await;
            drop(pin);
        });
    }

    /// Starts a task on the next shard in turn. It must not rely on sharing a thread, or on the order in which tasks start.
    pub(crate) fn spawn<F>(&self, kind: TaskKind, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.spawn_on(self.next_background.fetch_add(1, Ordering::Relaxed) % self.mailboxes.len(), kind, make);
    }

    pub(crate) fn new_outbox(&self) -> Arc<Outbox> {
        let id = self.next_outbox.fetch_add(1, Ordering::Relaxed);
        Arc::new(Outbox::new(id, self.outbound.clone()))
    }

    /// Returns the open non-persistent topics of a namespace.
    pub(crate) async fn non_persistent_topics(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        let found = self.ask_all(|reply| Command::NonPersistentTopics { namespace: namespace.clone(), reply }).await;
        // A topic may have changed its shard between two answers.
        BTreeSet::from_iter(found.into_iter().flatten()).into_iter().collect()
    }

    /// Sends a command to each shard in turn, and collects the answers.
    pub(crate) async fn ask_all<T>(&self, command: impl Fn(oneshot::Sender<T>) -> Command) -> Vec<T> {
        let mut answers = Vec::new();
        for shard in self.all() {
            let (reply, answer) = oneshot::channel();
            shard.post(command(reply));
            // A shard that has stopped has no topics.
            answers.extend(answer.await);
        }
        answers
    }

    /// Waits until the threads of all shards have ended.
    pub(crate) async fn ended(&self) {
        for thread in self.threads.iter() {
            thread.ended().await;
        }
    }
}

fn busy_time(thread: &runtime::Thread, mailbox: &Mailbox) -> Duration {
    thread.busy_time().saturating_sub(mailbox.spare_time_used())
}
