//! The requests that a coordinator takes, and its answers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::assignors::Assignor;
use crate::committed::StoredOffset;

/// The time of an event.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The time of a monotonic clock, against which timeouts are measured.
    pub monotonic_ms: u64,
    /// For what is stored, such as the times of commits.
    pub unix_ms: i64,
    /// By how much `unix_ms` may be ahead of the true time. Offsets expire that much later.
    pub doubt_ms: i64,
}

/// The settings of a coordinator.
#[derive(Clone, Debug)]
pub struct Config {
    /// The session timeouts that a classic member may ask for.
    pub session_timeouts_ms: std::ops::RangeInclusive<u32>,
    /// How long the first rebalance of an empty classic group waits for further members.
    pub initial_rebalance_delay_ms: u64,
    pub offsets_retention_ms: u64,
    pub retention_check_interval_ms: u64,
    /// The size limit of an atomic batch, at least 1 MiB. It also limits the members of a classic group.
    pub max_batch_bytes: usize,
    /// Whether committed offsets are answered only after a write has proved that no other broker has taken the log.
    pub confirms_reads: bool,
}

/// A request to a coordinator.
#[derive(Clone, Debug)]
pub enum Request {
    Group {
        group: String,
        call: Box<Call>,
        /// Empty at first; see [`Answer::Resolve`].
        resolved: Resolved,
    },
    /// Asks for [`Answer::Groups`].
    List,
    /// Asks for [`Answer::Outcomes`].
    CountOutcomes,
    /// Deletes the committed offsets of these topics, which no longer exist, in all groups.
    DeleteTopics(BTreeSet<TopicId>),
    /// Commits or discards what the producer has staged in any group.
    EndTransaction { producer_id: i64, is_committed: bool },
}

/// A request to one group. No string may be longer than [`crate::MAX_STRING_BYTES`].
#[derive(Clone, Debug)]
pub enum Call {
    Join(Join),
    Sync(SyncGroup),
    Heartbeat(Membership),
    Leave(Vec<Identity>),
    ConsumerHeartbeat(ConsumerHeartbeat),
    Commit(Commit),
    /// Stores the copies of offsets from another cluster, except where a commit is newer. The group must be empty.
    Follow(Vec<(Partition, StoredOffset)>),
    /// `None` asks for all partitions that have an offset.
    Fetch {
        member: Option<Membership>,
        partitions: Option<Vec<Partition>>,
    },
    DeleteOffsets(Vec<Partition>),
    Delete,
    Describe,
    /// Asks for the full names of the topics that the group's members subscribe to or that it has offsets for.
    Topics,
}

pub type Reply = Result<Answer, GroupError>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Done,
    /// The call needs these topics. Look them up with the caller's rights, and repeat it with the result.
    Resolve {
        names: BTreeSet<String>,
        regex: Option<String>,
    },
    /// The client must join again with this member id.
    MemberIdRequired(String),
    Joined(Joined),
    Synced {
        protocol_type: String,
        protocol: String,
        assignment: Bytes,
    },
    /// One result for each member that was to leave, or each offset that was to be deleted.
    Each(Vec<Result<(), GroupError>>),
    /// `assignment` is `None` if the member knows it.
    Reconciled {
        epoch: i32,
        heartbeat_interval_ms: u32,
        assignment: Option<Assignment>,
    },
    Offsets(Vec<FetchedOffset>),
    Description(Description),
    Topics(BTreeSet<String>),
    Groups(Vec<Listing>),
    /// The number of transaction outcomes that the coordinator has received; see [`Staging::outcomes`].
    Outcomes(u64),
}

/// Why a request was refused. Most variants have the names of Kafka's errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    #[error("this broker is not the group's coordinator")]
    NotCoordinator,
    #[error("the group's coordinator is not available")]
    CoordinatorNotAvailable,
    #[error("the group id is empty or too long")]
    InvalidGroupId,
    #[error("{0}")]
    InvalidRequest(&'static str),
    #[error("the session timeout is outside the range that the broker allows")]
    InvalidSessionTimeout,
    #[error("the member's protocols do not match those of the group")]
    InconsistentProtocol,
    #[error("the group has no such member")]
    UnknownMember,
    #[error("the generation is not the current one")]
    IllegalGeneration,
    #[error("the group is rebalancing")]
    RebalanceInProgress,
    #[error("another member has taken over the instance id")]
    FencedInstance,
    #[error("a member that has not left still uses the instance id")]
    UnreleasedInstance,
    #[error("the member epoch is not the current one: give up all partitions and join again")]
    FencedMemberEpoch,
    #[error("the member epoch is not the current one")]
    StaleMemberEpoch,
    #[error("the group, or all groups of its tenant, have reached their size limit")]
    GroupTooLarge,
    #[error("the groups of the tenant have reached their size limit")]
    TooManyOffsets,
    #[error("{0}")]
    GroupIdNotFound(&'static str),
    #[error("the group has members")]
    NonEmptyGroup,
    #[error("the group subscribes to the topic")]
    SubscribedToTopic,
    #[error("the transaction has ended")]
    TransactionEnded,
}

/// How a request names a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub member_id: String,
    /// `group.instance.id` of a static member.
    pub instance_id: Option<String>,
}

/// A member together with the generation, or the member epoch, that it believes to be current.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub identity: Identity,
    pub generation: i32,
}

/// The client behind a member, for descriptions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    pub id: String,
    pub host: String,
}

/// One way of assigning work that a classic member supports, and its input for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    pub name: String,
    pub metadata: Bytes,
}

#[derive(Clone, Debug, Default)]
pub struct Join {
    /// The member id is empty for a new member.
    pub identity: Identity,
    /// The id for a new member. It must be unique and hard to guess.
    pub new_member_id: String,
    pub client: ClientInfo,
    pub session_timeout_ms: u32,
    pub rebalance_timeout_ms: u32,
    pub protocol_type: String,
    /// In order of preference.
    pub protocols: Vec<Protocol>,
    /// The full names of the topics that the member subscribes to, for [`Call::Topics`].
    pub topics: Vec<String>,
    /// Whether the client understands [`Answer::MemberIdRequired`].
    pub can_repeat: bool,
    /// Whether the client understands [`Joined::skips_assignment`].
    pub can_skip_assignment: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Joined {
    pub member_id: String,
    pub generation: i32,
    pub protocol_type: String,
    pub protocol: String,
    /// Empty if the coordinator assigns the partitions.
    pub leader: String,
    /// All members with their metadata, for the leader only.
    pub members: Vec<(Identity, Bytes)>,
    /// The leader is a static member that has come back, and the current assignment stays.
    pub skips_assignment: bool,
}

#[derive(Clone, Debug, Default)]
pub struct SyncGroup {
    pub member: Membership,
    pub protocol_type: Option<String>,
    pub protocol: Option<String>,
    /// The leader's assignment for each member id.
    pub assignments: BTreeMap<String, Bytes>,
}

/// The heartbeat of KIP-848. A field that is `None` has not changed.
#[derive(Clone, Debug, Default)]
pub struct ConsumerHeartbeat {
    /// Epoch 0 joins, -1 leaves, and -2 leaves in order to come back with the same instance id.
    pub member: Membership,
    pub client: ClientInfo,
    pub rack_id: Option<String>,
    pub rebalance_timeout_ms: Option<u32>,
    pub names: Option<BTreeSet<String>>,
    /// An empty one ends the subscription by regular expression.
    pub regex: Option<String>,
    pub assignor: Option<Assignor>,
    pub owned: Option<Assignment>,
    /// The group's settings. They are used when the member joins.
    pub session_timeout_ms: u32,
    pub heartbeat_interval_ms: u32,
}

/// Kafka's UUID of a topic. Zero means unknown.
pub type TopicId = u128;

/// A set of partitions, each as its topic and index.
pub type Assignment = BTreeSet<(TopicId, i32)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The name as the client writes it.
    pub name: String,
    /// Pulsar's name.
    pub full_name: String,
    pub id: TopicId,
    pub partitions: u32,
}

/// The result of the lookups that [`Answer::Resolve`] has asked for.
#[derive(Clone, Debug, Default)]
pub struct Resolved {
    /// `None` for a topic that does not exist.
    pub names: BTreeMap<String, Option<Topic>>,
    pub regex: Option<(String, Vec<Topic>)>,
}

/// A partition that a group may have an offset for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    /// Pulsar's full name of the topic, without a partition suffix.
    pub topic: String,
    pub index: i32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offset {
    /// The next offset to read.
    pub offset: i64,
    pub leader_epoch: i32,
    pub metadata: String,
    /// Tells the topic from a later one of the same name.
    pub topic_id: TopicId,
}

#[derive(Clone, Debug, Default)]
pub struct Commit {
    /// A client that assigns partitions itself has an empty member id and generation -1.
    pub member: Membership,
    pub offsets: Vec<(Partition, Offset)>,
    /// Replaces the configured retention.
    pub retention_ms: Option<u64>,
    /// Set if the offsets take effect only when a transaction commits.
    pub staging: Option<Staging>,
}

#[derive(Clone, Copy, Debug)]
pub struct Staging {
    pub producer_id: i64,
    /// [`Answer::Outcomes`] from before the caller checked that the transaction is open. If an outcome for the producer
    /// has arrived since, the commit is refused, because nothing would ever end it.
    pub outcomes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchedOffset {
    pub partition: Partition,
    pub committed: Option<Offset>,
    /// An open transaction has staged another offset.
    pub is_unstable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    pub group: String,
    pub protocol_type: String,
    /// Kafka's name of the state, such as `Stable`.
    pub state: &'static str,
    /// `classic`, `consumer` or `share`.
    pub kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Description {
    Classic { state: &'static str, protocol_type: String, protocol: String, members: Vec<ClassicMemberDescription> },
    Consumer { state: &'static str, epoch: i32, assignor: Assignor, members: Vec<ConsumerMember> },
}

/// Metadata and assignment are empty unless the group is stable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassicMemberDescription {
    pub identity: Identity,
    pub client: ClientInfo,
    pub metadata: Bytes,
    pub assignment: Bytes,
}

/// Everything that is stored about a member of a KIP-848 group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerMember {
    pub identity: Identity,
    pub client: ClientInfo,
    pub rack_id: Option<String>,
    pub session_timeout_ms: u32,
    pub heartbeat_interval_ms: u32,
    pub rebalance_timeout_ms: u32,
    pub names: BTreeSet<String>,
    pub regex: Option<String>,
    pub assignor: Option<Assignor>,
    /// The existing topics that `names` and `regex` stood for at the last lookup.
    pub topics: Vec<Topic>,
    /// Not empty if the member speaks the classic protocol.
    pub protocols: Vec<Protocol>,
    pub epoch: i32,
    pub previous_epoch: i32,
    /// What the assignor wants the member to have.
    pub target: Assignment,
    /// What the member has been told to have.
    pub assigned: Assignment,
    /// What the member has been told to give up, and may still be reading.
    pub revoking: Assignment,
}
