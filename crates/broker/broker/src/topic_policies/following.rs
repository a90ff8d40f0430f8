//! Reads the policy events of a namespace from the beginning, and keeps following them for as long as the namespace has
//! topics on this broker.
//!
//! Each event is a message of the namespace's `__change_events` topic, and holds the topic-level policies of one topic.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use futures_util::future::BoxFuture;
use ledger::ErrorChain;
use managed_ledger::Position;
use policies::events::TopicPoliciesTable;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::BackgroundJob;
use tenancy::{NamespaceEphemeralData, Owner};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use topics::ConsumerHandle;

use super::events::{Schemas, StoredEvent};
use super::followed::{FollowedNamespace, Progress};
use super::{TopicPolicyStore, change_events_topic};
use crate::attaching::compacted_reader;
use crate::own_outbox::OwnOutbox;
use crate::peer_client::ScopedClient;
use crate::system_events::position;

/// The name of the local reader in the statistics.
const READER_NAME: &str = "topic-policies";

/// How often to check, while no event arrives, whether one can still arrive.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for reading a stored event, which normally takes milliseconds.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of messages in flight to the reader.
const PERMITS: u32 = 100;

impl TopicPolicyStore {
    /// Reads and applies the namespace's policy events until the namespace is deleted.
    pub(super) async fn follow(self: Arc<Self>, name: NamespaceName, followed: Arc<FollowedNamespace>) {
        // Both branches may be cancelled at any time: the policies that were read stay in effect.
        runtime::select! {
            () = self.keep_following(&name, &followed) => {}
            () = followed.deleted.notified() => {}
        }
    }

    /// Waits until all events that are stored by now are in effect on this broker.
    pub(super) fn catch_up<'a>(
        &'a self,
        name: &'a NamespaceName,
        followed: &'a FollowedNamespace,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let topic = change_events_topic(name)?;
            let knows_none = *followed.progress.borrow() == Progress::ReadTo(Position::EARLIEST);
            if knows_none && !self.tenancy.managed_ledger_exists(&topic).await? {
                return Ok(());
            }
            if let Ok(last) = timeout(READ_TIMEOUT, self.end_of_followed(&topic, followed)).await
                && self.reads_up_to(&topic, last, followed).await
            {
                return Ok(());
            }
            let message = format!("the latest policies in {topic} cannot be read, or have not been read yet");
            Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
        })
    }

    /// Asks for the last event on the connection by which the events arrive. Any other answer would not show a removal that
    /// compaction has dropped while that connection was broken.
    async fn end_of_followed(&self, topic: &TopicName, followed: &FollowedNamespace) -> Position {
        let mut sources = followed.source.subscribe();
        loop {
            let source = sources.borrow_and_update().upgrade();
            let asking = async {
                if let Some(source) = source
                    && let Ok(end) = source.end().await
                    && let Ok(true) = source.is_attached(self, topic).await
                {
                    return Some(end);
                }
                sleep(CHECK_INTERVAL).await;
                None
            };
            // An answer of a source that has been replaced is of no use.
            runtime::select! {
                end = asking => if let Some(end) = end { return end },
                _ = sources.changed() => {}
            }
        }
    }

    /// Returns whether the events up to `position` take effect within [`READ_TIMEOUT`].
    pub(super) async fn reads_up_to(
        &self,
        topic: &TopicName,
        mut position: Position,
        followed: &FollowedNamespace,
    ) -> bool {
        let reading = async {
            while position.entry.0 >= 0 && timeout(CHECK_INTERVAL, followed.wait_until_read(position)).await.is_err() {
                // A read from the beginning ends earlier if compaction has removed the last events.
                if let Ok(last) = timeout(CHECK_INTERVAL, Box::pin(self.end_of_followed(topic, followed))).await {
                    position = position.min(last);
                }
            }
        };
        timeout(READ_TIMEOUT, reading).await.is_ok()
    }

    async fn keep_following(&self, name: &NamespaceName, followed: &FollowedNamespace) {
        let Ok(topic) = change_events_topic(name) else { return };
        let mut job = BackgroundJob::new("read topic-level policies").about(name);
        loop {
            // Watch before checking, so that a creation of the topic after the check is noticed.
            let mut changes = self.tenancy.watch_topic(&topic);
            let result = match self.tenancy.managed_ledger_exists(&topic).await {
                Ok(true) => self.read_events(&topic, followed, &mut job).await,
                Ok(false) => {
                    // No topic-level policy was ever set in this namespace, which is the usual case.
                    self.replace_topic_policies(name, TopicPoliciesTable::default(), Position::EARLIEST, followed);
                    job.succeeded();
                    if changes.next().await.is_none() {
                        return;
                    }
                    continue;
                }
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                job.failed(&ErrorChain(&error));
            }
            // After a move, this gives the topic's next owner time to take it over.
            job.back_off().await;
        }
    }

    /// Replaces all topic-level policies with `table`, which was read from the beginning up to `read_to`.
    fn replace_topic_policies(
        &self,
        name: &NamespaceName,
        table: TopicPoliciesTable,
        read_to: Position,
        followed: &FollowedNamespace,
    ) {
        let has_changed = followed.effective.set_topics(table);
        followed.progress.send_replace(Progress::ReadTo(read_to));
        if has_changed {
            // Topics that opened without waiting for the policies are all notified at once.
            self.followed.request_refresh(name);
        }
    }

    /// Reads and applies events until the topic is closed or moves, or the connection to its owner is lost.
    async fn read_events(
        &self,
        topic: &TopicName,
        followed: &FollowedNamespace,
        job: &mut BackgroundJob,
    ) -> Result<(), BrokerError> {
        let name = topic.namespace();
        let source = Arc::new(match self.owners.owner(topic).await? {
            (_, Owner::Us { .. }) => EventSource::local(self, topic).await?,
            (_, Owner::Other(owner)) => EventSource::remote(self, topic, owner).await?,
        });
        let end = Some(source.end().await?).filter(|end| end.entry.0 >= 0).unwrap_or(Position::EARLIEST);
        let mut schemas = Schemas::default();
        // Until the end is reached, the previously known policies stay in effect.
        let mut table = Some(TopicPoliciesTable::default());
        let mut read_to = Position::EARLIEST;
        loop {
            if read_to >= end
                && let Some(table) = table.take()
            {
                self.replace_topic_policies(&name, table, read_to, followed);
                followed.source.send_replace(Arc::downgrade(&source));
                job.succeeded();
            }
            let Some((position, messages)) = source.next(self, topic).await? else { return Ok(()) };
            for message in messages {
                let schema = self.schema_of_events(topic, message.schema_version, &mut schemas).await?;
                let (key, value) = (message.key.as_str(), message.value.as_deref());
                let applied = match &mut table {
                    Some(table) => table.apply(key, value, &schema),
                    None => followed.effective.apply(key, value, &schema),
                };
                match applied {
                    Ok(Some(changed)) if table.is_none() => self.push_topic_policies(&changed, followed),
                    Ok(_) => {}
                    // One bad event must not affect other topics.
                    Err(error) => {
                        tracing::error!(%topic, %position, key, error = %ErrorChain(&error), "cannot decode a topic-level policy event: its topic discards nothing until its policies are set again");
                        if table.is_none() {
                            self.push_to_namespace(&name, None, followed);
                        }
                    }
                }
            }
            read_to = position;
            if table.is_none() {
                followed.progress.send_replace(Progress::ReadTo(read_to));
            }
        }
    }
}

/// The source of the events: the topic on this broker, or a reader connected to its owner.
pub(super) enum EventSource {
    Local {
        consumer: ConsumerHandle,
        outbox: Mutex<OwnOutbox>,
    },
    Remote {
        reader: client::Reader,
        connection: Option<u64>,
        owner: Arc<NamespaceEphemeralData>,
        _client: ScopedClient,
    },
}

impl EventSource {
    async fn local(store: &TopicPolicyStore, topic: &TopicName) -> Result<Self, BrokerError> {
        let outbox = OwnOutbox::new(store.shards.new_outbox());
        let consumer = store.clients.subscribe(compacted_reader(topic, READER_NAME, outbox.outbox())).await?;
        consumer.flow(PERMITS);
        Ok(EventSource::Local { consumer, outbox: Mutex::new(outbox) })
    }

    async fn remote(
        store: &TopicPolicyStore,
        topic: &TopicName,
        owner: Arc<NamespaceEphemeralData>,
    ) -> Result<Self, BrokerError> {
        let options = client::ReaderOptions { receiver_queue: PERMITS, read_compacted: true, ..Default::default() };
        let client = store.peers.client_of(&owner)?;
        let opened = client.reader(topic.as_str(), client::StartPosition::Earliest, options).await;
        let reader = opened.map_err(|error| cannot_read(&owner, &error))?;
        Ok(EventSource::Remote { connection: reader.connection(), reader, owner, _client: client })
    }

    /// Returns the position of the topic's current last message.
    async fn end(&self) -> Result<Position, BrokerError> {
        match self {
            EventSource::Local { consumer, .. } => Ok(consumer.last_message_id().await?.position),
            EventSource::Remote { reader, owner, .. } => {
                let last = reader.last_message_id().await;
                Ok(position(last.map_err(|error| cannot_read(owner, &error))?))
            }
        }
    }

    /// Whether the source has been connected all along, to the broker that owns the topic now.
    async fn is_attached(&self, store: &TopicPolicyStore, topic: &TopicName) -> Result<bool, BrokerError> {
        Ok(match (self, store.owners.owner(topic).await?.1) {
            (EventSource::Local { .. }, Owner::Us { .. }) => true,
            (EventSource::Remote { reader, connection, owner, .. }, Owner::Other(now)) => {
                now.native_url == owner.native_url && is_unbroken(reader, *connection)
            }
            (EventSource::Local { .. }, Owner::Other(_)) | (EventSource::Remote { .. }, Owner::Us { .. }) => false,
        })
    }

    /// Returns the messages of the next entry, or `None` if the events must be read from the beginning.
    async fn next(
        &self,
        store: &TopicPolicyStore,
        topic: &TopicName,
    ) -> Result<Option<(Position, Vec<StoredEvent>)>, BrokerError> {
        match self {
            EventSource::Local { consumer, outbox } => {
                let Ok(message) = outbox.lock().await.message().await else { return Ok(None) };
                consumer.flow(1);
                Ok(Some((message.position, store.events_in(topic, message.entry))))
            }
            EventSource::Remote { reader, connection, owner, .. } => loop {
                let received = timeout(CHECK_INTERVAL, reader.next()).await;
                if !is_unbroken(reader, *connection) {
                    return Ok(None);
                }
                if let Ok(message) = received {
                    let message = message.map_err(|error| cannot_read(owner, &error))?;
                    let at = position(message.id().id());
                    let (key, value) = (message.key, (!message.is_null).then_some(message.payload));
                    let event = key.map(|key| StoredEvent { key, value, schema_version: message.schema_version });
                    return Ok(Some((at, event.into_iter().collect())));
                }
                // Check the owner, because the reader would look the topic up at a broker that may be gone.
                if !self.is_attached(store, topic).await? {
                    return Ok(None);
                }
            },
        }
    }
}

/// A reader that resumes would miss the removals that compaction has dropped in between.
fn is_unbroken(reader: &client::Reader, first_connection: Option<u64>) -> bool {
    first_connection.is_some() && reader.connection() == first_connection
}

fn cannot_read(owner: &NamespaceEphemeralData, error: &dyn std::error::Error) -> BrokerError {
    let message = format!("cannot read the topic at {}: {}", owner.native_url, ErrorChain(error));
    BrokerError::new(BrokerErrorKind::Unknown, message)
}
