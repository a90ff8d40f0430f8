//! The shards of a broker. A shard is a thread that serves a share of the topics and receives commands through its
//! mailbox. An outbox is the queue of what is to be sent to one connection.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pulsar_proto::{NamespaceName, TopicName};
use runtime::TaskKind;
use tokio::sync::oneshot;
use topics::{Command, Mailbox, OutboundBudget, Outbox};

/// The running shards, and the outboxes through which they reach connections.
pub(crate) struct Shards {
    mailboxes: Arc<[Arc<Mailbox>]>,
    threads: Vec<runtime::Thread>,
    /// The limit on the bytes that wait in all outboxes.
    outbound: Arc<OutboundBudget>,
    /// The id of the next outbox.
    next_outbox: AtomicU64,
}

impl Shards {
    pub(crate) fn new(
        mailboxes: Arc<[Arc<Mailbox>]>,
        threads: Vec<runtime::Thread>,
        outbound: Arc<OutboundBudget>,
    ) -> Self {
        assert_eq!(mailboxes.len(), threads.len(), "every shard has one thread");
        Self { mailboxes, threads, outbound, next_outbox: AtomicU64::new(0) }
    }

    pub(crate) fn all(&self) -> &[Arc<Mailbox>] {
        &self.mailboxes
    }

    /// Returns the mailbox of the shard that serves the topic.
    pub(crate) fn of(&self, topic: &TopicName) -> &Mailbox {
        &self.mailboxes[self.index_of(topic)]
    }

    pub(crate) fn index_of(&self, topic: &TopicName) -> usize {
        topic.bundle_hash() as usize % self.mailboxes.len()
    }

    pub(crate) fn busy_time(&self, shard: usize) -> Duration {
        self.threads[shard].busy_time().saturating_sub(self.mailboxes[shard].spare_time_used())
    }

    /// Starts a task on the thread of a shard. It ends with the shard at the latest.
    pub(crate) fn spawn_on<F>(&self, shard: usize, kind: TaskKind, make: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        self.mailboxes[shard]
            .post(Command::Spawn(kind, Box::new(move || Box::pin(make()) as Pin<Box<dyn Future<Output = ()>>>)));
    }

    pub(crate) fn outbound_bytes(&self) -> usize {
        self.outbound.used_bytes()
    }

    pub(crate) fn new_outbox(&self) -> Arc<Outbox> {
        let id = self.next_outbox.fetch_add(1, Ordering::Relaxed);
        Arc::new(Outbox::new(id, self.outbound.clone()))
    }

    /// Returns the open non-persistent topics of a namespace.
    pub(crate) async fn non_persistent_topics(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        let found = self.ask_all(|reply| Command::NonPersistentTopics { namespace: namespace.clone(), reply }).await;
        found.into_iter().flatten().collect()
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
        for thread in &self.threads {
            thread.ended().await;
        }
    }
}
