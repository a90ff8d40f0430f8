//! What a listener can ask of a topic beyond Pulsar's options. [`crate::formats`] has their wire and stored forms.

use managed_ledger::Position;

use crate::work_queue::Worker;

/// The options of a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscribeOptions {
    /// A Shared consumer also gets the messages which only the compacted ledger still has.
    pub reads_trimmed: bool,
    /// The consumer also gets the messages of open and aborted transactions, while all consumers of its subscription ask
    /// for them. This has no wire form.
    pub reads_uncommitted: bool,
    /// A non-durable consumer subscribes again at its last position when it is closed. The topic keeps what it has not
    /// acknowledged, also while it moves.
    pub resumes: bool,
    pub passive: Option<Passive>,
    /// The Unix time since which the client has been subscribed. If a restore of the metadata has lost the
    /// subscription, it begins again at that time.
    pub subscribed_since_ms: Option<u64>,
    /// A Shared consumer treats its subscription as a work queue.
    pub worker: Option<Worker>,
    /// A Shared consumer gets one entry in its turn, whatever `dispatcherMaxRoundRobinBatchSize` allows.
    pub has_short_turns: bool,
    /// A consumer on another broker learns the index of each entry, which travels in place of the consumer's epoch.
    pub gets_indexes: bool,
    /// The client follows the layout if its classic topic becomes scalable, so it needs no relay.
    pub follows_layout: bool,
    /// The name that a classic client has given the consumer, which its relay changes for each segment.
    pub classic_name: Option<String>,
    /// A number that all consumers of one relay share. The statistics tell them their [progress](crate::stats::Progress).
    pub relay: Option<u64>,
    /// Entries are sent with their broker entry metadata.
    pub wants_entry_metadata: bool,
}

/// A passive consumer subscribes from the first message when its topic is created again. While it has no backlog, it
/// does not keep a [disposable](TopicFlag::Disposable) topic from being deleted as inactive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passive {
    Always,
    /// The consumer is passive only on a [temporary](SubscriptionFlag::Temporary) subscription.
    IfTemporary,
}

/// The options of a producer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishOptions {
    /// The producer only asks for its last sequence id. A terminated topic admits it too.
    pub is_probe: bool,
    /// The producer relays a classic client to a segment. A seal need not wait for its resends.
    pub is_relayed: bool,
    /// See [`SubscribeOptions::follows_layout`].
    pub follows_layout: bool,
    /// A replicator puts the position of each message into a [property](replication::source_property).
    pub sends_source_positions: bool,
    /// Once the topic refuses a message, it refuses all later ones, so that the first can be sent again with its sequence id.
    pub is_gapless: bool,
    /// The producer stores dead letters, retries or due messages, without which its tenant could not consume. So the
    /// tenant's [storage limit](broker_types::Fullness) admits it for longer.
    pub stores_copies: bool,
    /// Another broker releases due messages. They count against the publish rates, but do not wait for them, because
    /// the due messages of other topics would wait too.
    pub releases_due: bool,
    /// The topic refuses the producer's first message if its log has grown beyond this position, or is about to. That
    /// makes the message a compare-and-set.
    pub only_after: Option<Position>,
}

/// An option that is stored with a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionFlag {
    /// The subscription serves only one session, or a listener itself; see [`crate::claims`].
    Private,
    /// Only consumers that ask for this flag have used the subscription. Their listener deletes it with the last one.
    Temporary,
    /// Only consumers that ask for this flag have used the subscription, because a wildcard matches its topic among all
    /// others. It does not keep the topic of a queue that is deleted.
    Incidental,
    /// The subscription was created as a work queue, so that its owner knows before the first worker joins.
    WorkQueue,
    /// The work queue has two priorities without [`Worker::max_priority`]. Every third delivery is the oldest message,
    /// whatever its priority.
    TwoPriorities,
    /// Without [`Worker::max_priority`], the work queue delivers returned messages first, and then the highest of 32
    /// priorities. This takes precedence over [`Self::TwoPriorities`].
    StrictPriorities,
    /// The work queue has had a chunked message, so its backlog may have more entries than messages.
    Chunks,
}

/// An option that is stored with a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicFlag {
    /// The topic exists only because a message was sent to its name.
    Disposable,
    /// The classic topic has become a sealed segment of a scalable one.
    LegacySegment,
    /// The segment was sealed while it had open transactions.
    Sealed,
    /// The topic has had a reader that [resumes](SubscribeOptions::resumes).
    ResumingReaders,
    /// The topic has received a dead letter while it had no subscription.
    DeadLetters,
}
