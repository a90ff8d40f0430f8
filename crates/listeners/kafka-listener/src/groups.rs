//! Consumer groups: finds and runs their coordinators, and translates the requests about them.
//!
//! A group belongs to one partition of `__consumer_offsets` in its client's metadata namespace, and the owner of that
//! partition is its coordinator. The decisions are made by `kafka-groups`. A partition is created and replayed when the
//! first request needs it, and then runs (`machine`) until the broker loses it.

mod access;
mod admin;
mod classic;
mod consumer;
mod deleted_topics;
mod forwarding;
mod lag;
mod machine;
mod offsets;
pub(crate) mod progress;
mod replication;
pub(crate) mod views;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use broker::api::{BrokerError, Domain, NamespaceName, TopicName};
use broker::coordinator::Coordinators;
use futures_util::future::BoxFuture;
use kafka_groups::{Answer, Call, ClientInfo, GroupError, Identity, MAX_STRING_BYTES, Request, Resolved, partition_of};
use kafka_protocol::protocol::StrBytes;
use parking_lot::Mutex;
use policies::acls::Operation;
use runtime::HashMap;
use tracing::{debug, warn};

pub(crate) use self::access::{check_group_id, may_on_configs};
pub(crate) use self::admin::authorized_operations;
pub(crate) use self::machine::Tenure;
use self::machine::{Machine, ask};
pub(crate) use self::replication::REPLICATE_OFFSETS;
use crate::rights::Admission;
use crate::{Api, Area, Code, Cx, FindCoordinator, Refusal, Sample, Settings, Shared, api};

pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// How often a call is repeated with the topics that it asks for. More than two rounds take a concurrent change.
const MAX_ROUNDS: usize = 5;

/// The group coordinators of this broker.
#[derive(Default)]
pub(crate) struct Groups {
    coordinators: Coordinators<Machine>,
    /// The offsets topic and its number of partitions, for the namespaces in which a coordinator has run since this was
    /// last read. An entry is dropped whenever a coordinator ends, because the topic may have been deleted.
    topics: Mutex<HashMap<NamespaceName, (TopicName, u32)>>,
    /// The members and commits that were refused because of a limit, by tenant.
    refusals: Mutex<HashMap<String, u64>>,
    searches: replication::Searches,
    known_times: progress::KnownTimes,
    /// When a scrape next looks for coordinators that do not run, in the time since the start.
    next_resume: Mutex<std::time::Duration>,
}

impl Area for Groups {
    type Connection = ();

    const APIS: &'static [Api] = &[
        api!(OffsetCommit, 2..=9, offsets::commit),
        api!(OffsetFetch, 1..=9, offsets::fetch),
        api!(JoinGroup, 0..=9, classic::join),
        api!(Heartbeat, 0..=4, classic::heartbeat),
        api!(LeaveGroup, 0..=5, classic::leave),
        api!(SyncGroup, 0..=5, classic::sync),
        api!(DescribeGroups, 0..=6, admin::describe),
        api!(ListGroups, 0..=5, admin::list),
        // Version 5 adds the group to the transaction by itself (KIP-890).
        api!(TxnOffsetCommit, 0..=5, offsets::commit_in_transaction),
        api!(DeleteGroups, 0..=2, admin::delete),
        api!(OffsetDelete, 0..=0, offsets::delete),
        api!(ConsumerGroupHeartbeat, 0..=1, consumer::heartbeat),
        api!(ConsumerGroupDescribe, 0..=1, consumer::describe),
    ];

    const COORDINATORS: &'static [(i8, FindCoordinator)] = &[(0, find_coordinator)];

    const FEATURES: &'static [(&'static str, i16)] = &[("group.version", 1)];

    fn new(_: &Settings) -> Self {
        Self::default()
    }

    fn start(shared: &Arc<Shared>) {
        replication::start(shared);
    }

    fn samples(&self, out: &mut Vec<Sample>) {
        let (running, mut tenants) = (self.coordinators.all(), BTreeMap::<&str, usize>::new());
        for tenure in &running {
            tenure.view().lag.samples(out);
            *tenants.entry(tenure.log().tenant()).or_default() += tenure.view().bytes.load(Relaxed);
        }
        let mut refusals = self.refusals.lock();
        refusals.retain(|tenant, _| tenants.contains_key(tenant.as_str()));
        for (tenant, bytes) in tenants {
            let (labels, refused) =
                (vec![("tenant", tenant.to_owned())], refusals.get(tenant).map_or(0.0, |n| *n as f64));
            out.push(Sample {
                name: "kop_server_GROUP_BYTES",
                kind: "gauge",
                labels: labels.clone(),
                value: bytes as f64,
            });
            out.push(Sample { name: "kop_server_GROUP_LIMIT_REFUSALS", kind: "counter", labels, value: refused });
        }
    }
}

impl Groups {
    /// Returns the partition whose owner coordinates the group. The offsets topic is created if it is missing.
    pub(crate) async fn log_of(
        &self,
        shared: &Arc<Shared>,
        namespace: &NamespaceName,
        group: &str,
    ) -> Result<TopicName, Refusal> {
        if group.len() > MAX_STRING_BYTES {
            return Err(GroupError::InvalidGroupId.into());
        }
        if let Some((topic, partitions)) = self.topics.lock().get(namespace) {
            return Ok(topic.partition(partition_of(group, *partitions)));
        }
        let topic = offsets_topic(namespace)?;
        let partitions = shared.ensure_internal_topic(&topic, shared.settings.groups.offsets_partitions).await?;
        let log = topic.partition(partition_of(group, partitions));
        // The lock is taken first, so that a coordinator that ends now removes the entry afterwards.
        let mut topics = self.topics.lock();
        if self.coordinators.get(&log).is_some_and(|tenure| tenure.is_serving()) {
            topics.insert(namespace.clone(), (topic, partitions));
        }
        Ok(log)
    }

    /// Commits or discards the offsets that a producer has staged in the groups of one partition. Returns when that is
    /// durable, and may be repeated. Fails with `NotCoordinator` unless this broker owns the partition.
    pub(crate) async fn end_transaction(
        &self,
        shared: &Arc<Shared>,
        log: &TopicName,
        producer_id: i64,
        is_committed: bool,
    ) -> Result<(), GroupError> {
        ask(&self.coordinator(shared, log), Request::EndTransaction { producer_id, is_committed }).await.map(drop)
    }

    /// Succeeds if this broker coordinates the group id, and no consumer group has it.
    pub(crate) async fn coordinate_share_group(
        &self,
        shared: &Arc<Shared>,
        namespace: &NamespaceName,
        group: &str,
    ) -> Result<Tenure, Refusal> {
        let tenure = self.coordinator(shared, &self.log_of(shared, namespace, group).await?);
        match ask(&tenure, to_group(group, Call::Describe, Resolved::default())).await {
            Ok(_) => Err(GroupError::GroupIdNotFound("the group is not a share group").into()),
            Err(GroupError::GroupIdNotFound(_)) => Ok(tenure),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the coordinator of a partition, and starts it if it does not run. Its requests wait for the replay, and
    /// fail if another broker owns the partition.
    fn coordinator(&self, shared: &Arc<Shared>, log: &TopicName) -> Tenure {
        self.coordinators.start(&shared.broker, shared, log)
    }

    fn count_refusal(&self, tenant: &str) {
        let refusals = *self.refusals.lock().entry(tenant.to_owned()).and_modify(|count| *count += 1).or_insert(1);
        if refusals.is_power_of_two() {
            warn!(
                tenant,
                refusals,
                "refused a member or offset of a Kafka group: the group is too large, or its tenant needs a higher --memory-limit"
            );
        }
    }
}

/// A group that a client has named, with its coordinator on this broker.
struct Group<'a> {
    cx: &'a Cx,
    id: &'a str,
    log: TopicName,
    tenure: Tenure,
    admission: Admission,
}

impl<'a> Group<'a> {
    /// Finds the group for a request of a member, which needs the Read operation on it.
    async fn find(cx: &'a Cx, id: &'a str) -> Result<Self, Refusal> {
        Self::find_for(cx, id, Operation::Read).await
    }

    async fn find_for(cx: &'a Cx, id: &'a str, operation: Operation) -> Result<Self, Refusal> {
        let admission = check_group_id(cx, id, operation).await?;
        let groups = &cx.shared.areas.groups;
        let log = groups.log_of(&cx.shared, &cx.client.metadata_namespace, id).await?;
        Ok(Self { cx, id, tenure: groups.coordinator(&cx.shared, &log), log, admission })
    }

    /// Fails with `code` if a share group has the id. Each call that can create a consumer group must pass this, because
    /// that group would lock the share group's members out.
    async fn check_not_share_group(&self, code: Code) -> Result<(), Refusal> {
        let exists = crate::share_groups::exists(self.cx, self.id).await;
        if matches!(exists, Ok(false)) {
            return Ok(());
        }
        match self.ask(Call::Describe).await {
            Err(Refusal { code: Code::GroupIdNotFound, .. }) => {
                exists?;
                Err(Refusal::new(code, "a share group has this id: choose another one, or delete that group"))
            }
            // A consumer group that has the id already keeps it.
            described => described.map(drop),
        }
    }

    /// Makes a call that needs no topics.
    async fn ask(&self, call: Call) -> Result<Answer, Refusal> {
        Ok(ask(&self.tenure, to_group(self.id, call, Resolved::default())).await?)
    }

    /// Makes a call, and looks up the topics that it turns out to need.
    async fn ask_with_topics(&self, call: Call) -> Result<Answer, Refusal> {
        let mut resolved = Resolved::default();
        for _ in 0..MAX_ROUNDS {
            match ask(&self.tenure, to_group(self.id, call.clone(), resolved)).await? {
                Answer::Resolve { names, regex } => resolved = self.resolve(names, regex).await.map_err(retriable)?,
                answer => return Ok(answer),
            }
        }
        Err(Refusal::new(Code::CoordinatorLoadInProgress, "the subscriptions of the group keep changing"))
    }
}

impl From<GroupError> for Refusal {
    fn from(error: GroupError) -> Refusal {
        Refusal::new(code(error), error.to_string())
    }
}

/// Returns `None` if the request of another broker is not about groups.
pub(crate) async fn answer_broker(shared: &Arc<Shared>, request: &[u8]) -> Option<bytes::Bytes> {
    match replication::answer_broker(shared, request).await {
        None => forwarding::answer_broker(shared, request).await,
        answer => answer,
    }
}

pub(crate) fn code(error: GroupError) -> Code {
    match error {
        GroupError::NotCoordinator => Code::NotCoordinator,
        GroupError::CoordinatorNotAvailable => Code::CoordinatorNotAvailable,
        GroupError::InvalidGroupId => Code::InvalidGroupId,
        GroupError::InvalidRequest(_) => Code::InvalidRequest,
        GroupError::InvalidSessionTimeout => Code::InvalidSessionTimeout,
        GroupError::InconsistentProtocol => Code::InconsistentGroupProtocol,
        GroupError::UnknownMember => Code::UnknownMemberId,
        GroupError::IllegalGeneration => Code::IllegalGeneration,
        GroupError::RebalanceInProgress => Code::RebalanceInProgress,
        GroupError::FencedInstance => Code::FencedInstanceId,
        GroupError::UnreleasedInstance => Code::UnreleasedInstanceId,
        GroupError::FencedMemberEpoch => Code::FencedMemberEpoch,
        GroupError::StaleMemberEpoch => Code::StaleMemberEpoch,
        GroupError::GroupTooLarge => Code::GroupMaxSizeReached,
        GroupError::TooManyOffsets => Code::InvalidCommitOffsetSize,
        GroupError::GroupIdNotFound(_) => Code::GroupIdNotFound,
        GroupError::NonEmptyGroup => Code::NonEmptyGroup,
        GroupError::SubscribedToTopic => Code::GroupSubscribedToTopic,
        // The client repeats the request, and then learns from its transaction's coordinator what has happened.
        GroupError::TransactionEnded => Code::CoordinatorLoadInProgress,
    }
}

fn find_coordinator(cx: Cx, group: StrBytes) -> BoxFuture<'static, Result<TopicName, Refusal>> {
    Box::pin(async move {
        check_group_id(&cx, &group, Operation::Describe).await?;
        cx.shared.areas.groups.log_of(&cx.shared, &cx.client.metadata_namespace, &group).await
    })
}

fn offsets_topic(namespace: &NamespaceName) -> Result<TopicName, GroupError> {
    TopicName::of(Domain::Persistent, namespace, OFFSETS_TOPIC).map_err(|_| GroupError::CoordinatorNotAvailable)
}

fn to_group(group: &str, call: Call, resolved: Resolved) -> Request {
    Request::Group { group: group.to_owned(), call: Box::new(call), resolved }
}

fn unavailable(error: BrokerError) -> GroupError {
    debug!(%error, "cannot find a group's coordinator");
    GroupError::CoordinatorNotAvailable
}

/// Gives a passing failure of the metadata store the code that clients retry in requests about groups.
pub(crate) fn retriable(refusal: Refusal) -> Refusal {
    match refusal.code {
        Code::NotLeaderOrFollower | Code::RequestTimedOut => {
            Refusal { code: Code::CoordinatorLoadInProgress, ..refusal }
        }
        _ => refusal,
    }
}

/// Reports an answer that does not belong to its call, which only a bug can cause.
fn mismatch() -> Refusal {
    Refusal::new(Code::UnknownServerError, "the coordinator's answer does not fit the request")
}

fn error_code<T>(result: &Result<T, Refusal>) -> i16 {
    result.as_ref().err().map_or(0, Refusal::code)
}

/// Copies a string out of a request. Flexible versions can carry longer strings than can be stored.
fn owned(text: &StrBytes) -> Result<String, Refusal> {
    if text.len() > MAX_STRING_BYTES {
        return Err(Refusal::new(Code::InvalidRequest, format!("a string is longer than {MAX_STRING_BYTES} bytes")));
    }
    Ok(text.as_str().to_owned())
}

fn identity(member_id: &StrBytes, instance_id: Option<&StrBytes>) -> Result<Identity, Refusal> {
    Ok(Identity { member_id: owned(member_id)?, instance_id: instance_id.map(owned).transpose()? })
}

fn client_info(cx: &Cx) -> Result<ClientInfo, Refusal> {
    Ok(ClientInfo { id: owned(&cx.client_id)?, host: format!("/{}", cx.client.address.ip()) })
}
