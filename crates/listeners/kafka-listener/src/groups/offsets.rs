//! OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete.
//!
//! Offsets are stored under Pulsar's full topic name together with the topic's id. An offset of a topic that has been
//! deleted is never answered, also if there is a new topic of that name.

use std::collections::{BTreeMap, BTreeSet};

use broker::api::TopicName;
use kafka_groups::{
    Answer, Call, Commit, FetchedOffset, GroupError, Identity, MAX_STRING_BYTES, Membership, Offset, Partition,
    Request, Staging,
};
use kafka_protocol::messages::offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic};
use kafka_protocol::messages::offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{
    self, OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use kafka_protocol::protocol::StrBytes;
use policies::acls::Operation;

use super::{Group, code, error_code, identity, mismatch, owned};
use crate::repeated::{merge_repeated, widen};
use crate::{Code, Cx, Refusal, text};

/// The most memory that the partitions of one OffsetFetch may take, and what one takes without its topic's name.
const MAX_FETCH_BYTES: usize = 32 << 20;
const FETCHED_BYTES: usize = 256;

/// Items by topic, under the name that the client uses.
type ByTopic<T> = Vec<(messages::TopicName, Vec<T>)>;

/// One partition of a request that changes offsets.
#[derive(Default)]
struct Change {
    index: i32,
    offset: i64,
    leader_epoch: i32,
    metadata: Option<StrBytes>,
    /// 0 until the change has been refused.
    error_code: i16,
}

/// One partition of a response to OffsetFetch.
struct Fetched {
    index: i32,
    offset: Offset,
    error_code: i16,
}

impl Change {
    fn new(index: i32, offset: i64, leader_epoch: i32, metadata: &Option<StrBytes>) -> Self {
        Self { index, offset, leader_epoch, metadata: metadata.clone(), error_code: 0 }
    }
}

impl Fetched {
    fn without_offset(index: i32, error_code: i16) -> Self {
        Self { index, offset: Offset { offset: -1, leader_epoch: -1, ..Offset::default() }, error_code }
    }
}

pub(super) async fn commit(cx: Cx, request: OffsetCommitRequest) -> OffsetCommitResponse {
    let mut topics: ByTopic<Change> = Vec::new();
    for topic in &request.topics {
        let changes = topic.partitions.iter().map(|one| {
            Change::new(one.partition_index, one.committed_offset, one.committed_leader_epoch, &one.committed_metadata)
        });
        topics.push((topic.name.clone(), changes.collect()));
    }
    let result = async {
        let identity = identity(&request.member_id, request.group_instance_id.as_ref())?;
        let member = Membership { identity, generation: request.generation_id_or_member_epoch };
        let commit =
            Commit { member, retention_ms: u64::try_from(request.retention_time_ms).ok(), ..Commit::default() };
        Group::find(&cx, &request.group_id).await?.commit(commit, &mut topics).await
    };
    let failure = match error_code(&result.await) {
        code if runtime::has_injected_bug("former members commit") && code == Code::UnknownMemberId.code() => 0,
        code => code,
    };
    let topics = topics.into_iter().map(|(name, changes)| {
        let partitions = outcomes(changes, failure).map(|(index, error_code)| {
            OffsetCommitResponsePartition::default().with_partition_index(index).with_error_code(error_code)
        });
        OffsetCommitResponseTopic::default().with_name(name).with_partitions(partitions.collect())
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

pub(super) async fn commit_in_transaction(cx: Cx, request: TxnOffsetCommitRequest) -> TxnOffsetCommitResponse {
    let mut topics: ByTopic<Change> = Vec::new();
    for topic in &request.topics {
        let changes = topic.partitions.iter().map(|one| {
            Change::new(one.partition_index, one.committed_offset, one.committed_leader_epoch, &one.committed_metadata)
        });
        topics.push((topic.name.clone(), changes.collect()));
    }
    let result = async {
        let identity = identity(&request.member_id, request.group_instance_id.as_ref())?;
        let group = Group::find(&cx, &request.group_id).await?;
        let Answer::Outcomes(outcomes) = super::ask(&group.tenure, Request::CountOutcomes).await? else {
            return Err(mismatch());
        };
        verify_transaction(&cx, &request, &group.log).await?;
        let member = Membership { identity, generation: request.generation_id_or_member_epoch };
        let staging = Some(Staging { producer_id: request.producer_id.0, outcomes });
        group.commit(Commit { member, staging, ..Commit::default() }, &mut topics).await
    };
    let failure = error_code(&result.await);
    let topics = topics.into_iter().map(|(name, changes)| {
        let partitions = outcomes(changes, failure).map(|(index, error_code)| {
            TxnOffsetCommitResponsePartition::default().with_partition_index(index).with_error_code(error_code)
        });
        TxnOffsetCommitResponseTopic::default().with_name(name).with_partitions(partitions.collect())
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}

/// Succeeds if the producer's transaction is open and will report its outcome to `log`.
async fn verify_transaction(cx: &Cx, request: &TxnOffsetCommitRequest, log: &TopicName) -> Result<(), Refusal> {
    let (producer_id, epoch) = (request.producer_id.0, request.producer_epoch);
    crate::transactions::verify_offsets(cx, &request.transactional_id, producer_id, epoch, log).await
}

pub(super) async fn delete(cx: Cx, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    let mut topics: ByTopic<Change> = Vec::new();
    for topic in &request.topics {
        let changes = topic.partitions.iter().map(|one| Change { index: one.partition_index, ..Change::default() });
        topics.push((topic.name.clone(), changes.collect()));
    }
    let result =
        async { Group::find_for(&cx, &request.group_id, Operation::Delete).await?.delete_offsets(&mut topics).await };
    if let Err(refusal) = cx.audit_group("OffsetDelete", &request.group_id).end(result.await) {
        return OffsetDeleteResponse::default().with_error_code(refusal.code());
    }
    let topics = topics.into_iter().map(|(name, changes)| {
        let partitions = outcomes(changes, 0).map(|(index, error_code)| {
            OffsetDeleteResponsePartition::default().with_partition_index(index).with_error_code(error_code)
        });
        OffsetDeleteResponseTopic::default().with_name(name).with_partitions(partitions.collect())
    });
    OffsetDeleteResponse::default().with_topics(topics.collect())
}

/// Returns the index and error code of each change. `failure` applies to those that were not refused on their own.
fn outcomes(changes: Vec<Change>, failure: i16) -> impl Iterator<Item = (i32, i16)> {
    changes.into_iter().map(move |one| (one.index, if one.error_code == 0 { failure } else { one.error_code }))
}

pub(super) async fn fetch(cx: Cx, request: OffsetFetchRequest) -> OffsetFetchResponse {
    if cx.version < 8 {
        return fetch_one_group(&cx, request).await;
    }
    let mut groups = Vec::new();
    let wanted = merge_repeated(
        request.groups,
        |asked| asked.group_id.clone(),
        |first, other| widen(&mut first.topics, other.topics),
    );
    for asked in wanted {
        let topics =
            asked.topics.map(|topics| topics.into_iter().map(|one| (one.name, one.partition_indexes)).collect());
        let result = async {
            let member_id = asked.member_id.as_ref().filter(|id| !id.is_empty()).map(owned).transpose()?;
            let member = member_id.filter(|_| asked.member_epoch >= 0).map(|member_id| Membership {
                identity: Identity { member_id, instance_id: None },
                generation: asked.member_epoch,
            });
            Group::find_for(&cx, &asked.group_id, Operation::Describe)
                .await?
                .fetch(member, topics.as_ref(), request.require_stable)
                .await
        };
        let result = result.await;
        let group =
            OffsetFetchResponseGroup::default().with_group_id(asked.group_id).with_error_code(error_code(&result));
        let topics = result.unwrap_or_default().into_iter().map(|(name, fetched)| {
            let partitions = fetched.into_iter().map(|one| {
                OffsetFetchResponsePartitions::default()
                    .with_partition_index(one.index)
                    .with_committed_offset(one.offset.offset)
                    .with_committed_leader_epoch(one.offset.leader_epoch)
                    .with_metadata(Some(text(one.offset.metadata)))
                    .with_error_code(one.error_code)
            });
            OffsetFetchResponseTopics::default().with_name(name).with_partitions(partitions.collect())
        });
        groups.push(group.with_topics(topics.collect()));
    }
    OffsetFetchResponse::default().with_groups(groups)
}

async fn fetch_one_group(cx: &Cx, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let asked: Option<ByTopic<i32>> =
        request.topics.map(|topics| topics.into_iter().map(|one| (one.name, one.partition_indexes)).collect());
    let result = async {
        Group::find_for(cx, &request.group_id, Operation::Describe)
            .await?
            .fetch(None, asked.as_ref(), request.require_stable)
            .await
    };
    let result = result.await;
    let failure = error_code(&result);
    // Version 1 has no error code but those of the partitions, and some clients look only there in later versions too.
    let refuse = |(name, indexes): (_, Vec<i32>)| {
        (name, indexes.into_iter().map(|index| Fetched::without_offset(index, failure)).collect())
    };
    let topics = result.unwrap_or_else(|_| asked.into_iter().flatten().map(refuse).collect());
    let topics = topics.into_iter().map(|(name, fetched)| {
        let partitions = fetched.into_iter().map(|one| {
            OffsetFetchResponsePartition::default()
                .with_partition_index(one.index)
                .with_committed_offset(one.offset.offset)
                .with_committed_leader_epoch(one.offset.leader_epoch)
                .with_metadata(Some(text(one.offset.metadata)))
                .with_error_code(one.error_code)
        });
        OffsetFetchResponseTopic::default().with_name(name).with_partitions(partitions.collect())
    });
    OffsetFetchResponse::default().with_topics(topics.collect()).with_error_code(if cx.version >= 2 {
        failure
    } else {
        0
    })
}

impl Group<'_> {
    /// Returns the topic that a name stands for, or the error code for its partitions. The outer error is that of the
    /// whole request.
    async fn permitted(&self, name: &str) -> Result<Result<TopicName, Code>, Refusal> {
        let Ok(topic) = self.cx.topic_name(name) else { return Ok(Err(Code::UnknownTopicOrPartition)) };
        match self.check_topic(&topic).await {
            Ok(()) => Ok(Ok(topic)),
            Err(refusal) if refusal.code == Code::TopicAuthorizationFailed => Ok(Err(refusal.code)),
            Err(refusal) => Err(refusal),
        }
    }

    /// Refuses the changes that are not valid, and returns the others. Of two for one partition, the last counts.
    async fn validate(&self, topics: &mut ByTopic<Change>) -> Result<BTreeMap<Partition, Offset>, Refusal> {
        let max_metadata_bytes = self.cx.shared.settings.groups.max_metadata_bytes.min(MAX_STRING_BYTES);
        let mut valid = BTreeMap::new();
        for (name, changes) in topics {
            let topic = match self.permitted(name).await? {
                Ok(topic) => self.existing(&topic).await?.ok_or(Code::UnknownTopicOrPartition),
                Err(code) => Err(code),
            };
            for change in changes {
                let metadata = change.metadata.as_ref().map_or("", StrBytes::as_str);
                change.error_code = match &topic {
                    Err(code) => code.code(),
                    Ok(topic) if !u32::try_from(change.index).is_ok_and(|index| index < topic.partitions) => {
                        Code::UnknownTopicOrPartition.code()
                    }
                    Ok(_) if metadata.len() > max_metadata_bytes => Code::OffsetMetadataTooLarge.code(),
                    Ok(topic) => {
                        let (offset, leader_epoch, topic_id) = (change.offset, change.leader_epoch, topic.id.as_u128());
                        let partition = Partition { topic: topic.name.to_string(), index: change.index };
                        valid.insert(
                            partition,
                            Offset { offset, leader_epoch, metadata: metadata.to_owned(), topic_id },
                        );
                        0
                    }
                };
            }
        }
        Ok(valid)
    }

    async fn commit(&self, mut commit: Commit, topics: &mut ByTopic<Change>) -> Result<(), Refusal> {
        commit.offsets = self.validate(topics).await?.into_iter().collect();
        if commit.offsets.is_empty() {
            return Ok(());
        }
        if commit.member.generation < 0 {
            self.check_any_topic().await?;
            self.check_not_share_group(Code::GroupIdNotFound).await?;
        }
        let timeout = self.cx.shared.settings.groups.commit_timeout;
        let answer = tokio::time::timeout(timeout, self.store_commit(commit)).await;
        answer.map_err(|_| GroupError::CoordinatorNotAvailable)?
    }

    async fn delete_offsets(&self, topics: &mut ByTopic<Change>) -> Result<(), Refusal> {
        let partitions: Vec<Partition> = self.validate(topics).await?.into_keys().collect();
        let answer = self.ask(Call::DeleteOffsets(partitions.clone())).await?;
        let Answer::Each(results) = answer else { return Err(mismatch()) };
        let results: BTreeMap<_, _> = partitions.into_iter().zip(results).collect();
        for (name, changes) in topics {
            let Ok(topic) = self.cx.topic_name(name) else { continue };
            for change in changes.iter_mut().filter(|change| change.error_code == 0) {
                if let Some(Err(error)) = results.get(&Partition { topic: topic.to_string(), index: change.index }) {
                    change.error_code = code(*error).code();
                }
            }
        }
        Ok(())
    }

    /// `asked` is `None` for all offsets that the client may see.
    async fn fetch(
        &self,
        member: Option<Membership>,
        asked: Option<&ByTopic<i32>>,
        requires_stable: bool,
    ) -> Result<ByTopic<Fetched>, Refusal> {
        let proven = self.cx.broker().owners().prove_ownership(&self.log).await;
        proven.map_err(|doubt| Refusal::new(Code::NotCoordinator, doubt.message))?;
        let Some(asked) = asked else { return self.fetch_all(member, requires_stable).await };
        let mut merged = BTreeMap::<&messages::TopicName, BTreeSet<i32>>::new();
        asked.iter().for_each(|(name, indexes)| merged.entry(name).or_default().extend(indexes));
        let (mut topics, mut partitions, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (name, indexes) in merged {
            let topic = match self.cx.topic_name(name) {
                Ok(topic) if self.may_monitor(&topic).await? => Ok(topic),
                Ok(topic) if self.is_hidden(&topic).await? => Err(Code::TopicAuthorizationFailed),
                Ok(_) | Err(_) => self.permitted(name).await?,
            };
            bytes += indexes.len() * (FETCHED_BYTES + topic.as_ref().map_or(0, |topic| topic.as_str().len()));
            if bytes > MAX_FETCH_BYTES {
                return Err(Refusal::new(Code::InvalidRequest, "too many partitions"));
            }
            if let Ok(topic) = &topic {
                partitions.extend(indexes.iter().map(|index| Partition { topic: topic.to_string(), index: *index }));
            }
            topics.push((name, topic, indexes));
        }
        let answer = self.ask(Call::Fetch { member, partitions: Some(partitions) }).await?;
        let Answer::Offsets(offsets) = answer else { return Err(mismatch()) };
        let (mut offsets, mut response) = (offsets.into_iter(), Vec::new());
        for (name, topic, indexes) in topics {
            let fetched = match topic {
                Ok(topic) => {
                    self.current(&topic, offsets.by_ref().take(indexes.len()).collect(), requires_stable).await?
                }
                Err(code) => {
                    // A name that no topic can have has no offsets, which is not an error.
                    let error_code = if code == Code::UnknownTopicOrPartition { 0 } else { code.code() };
                    indexes.into_iter().map(|index| Fetched::without_offset(index, error_code)).collect()
                }
            };
            response.push((name.clone(), fetched));
        }
        Ok(response)
    }

    async fn fetch_all(&self, member: Option<Membership>, requires_stable: bool) -> Result<ByTopic<Fetched>, Refusal> {
        let Answer::Offsets(offsets) = self.ask(Call::Fetch { member, partitions: None }).await? else {
            return Err(mismatch());
        };
        let mut topics = BTreeMap::<String, Vec<FetchedOffset>>::new();
        offsets.into_iter().for_each(|one| topics.entry(one.partition.topic.clone()).or_default().push(one));
        let mut response = Vec::new();
        for (name, offsets) in topics {
            let Ok(topic) = TopicName::parse(&name) else { continue };
            if !self.may_monitor(&topic).await? && (self.is_hidden(&topic).await? || !self.may_consume(&topic).await?) {
                continue;
            }
            let mut fetched = self.current(&topic, offsets, requires_stable).await?;
            fetched.retain(|one| one.offset.offset != -1 || one.error_code != 0);
            if !fetched.is_empty() {
                response.push((messages::TopicName(text(self.cx.kafka_name(&topic))), fetched));
            }
        }
        Ok(response)
    }

    /// Converts the offsets of one topic, and hides those of an earlier topic of that name.
    async fn current(
        &self,
        topic: &TopicName,
        offsets: Vec<FetchedOffset>,
        requires_stable: bool,
    ) -> Result<Vec<Fetched>, Refusal> {
        let mut id = None;
        if offsets.iter().any(|one| one.committed.is_some()) {
            // The cache is bypassed, because a wrong "no offset" makes a consumer skip or repeat a whole partition.
            id = match self.cx.shared.current_topic(topic).await {
                Ok(topic) => Some(topic.id.as_u128()),
                Err(refusal) if refusal.code == Code::UnknownTopicOrPartition => None,
                Err(refusal) => return Err(super::retriable(refusal)),
            };
        }
        let is_current = |offset: &Offset| id.is_some_and(|id| [0, id].contains(&offset.topic_id));
        let has_others = offsets.iter().filter_map(|one| one.committed.as_ref()).any(|offset| !is_current(offset));
        let takes_all = has_others && self.cx.shared.has_lost_its_id(topic).await.map_err(super::retriable)?;
        let convert = |one: FetchedOffset| match one.committed.filter(|offset| takes_all || is_current(offset)) {
            _ if one.is_unstable && requires_stable => {
                Fetched::without_offset(one.partition.index, Code::UnstableOffsetCommit.code())
            }
            Some(offset) => Fetched { index: one.partition.index, offset, error_code: 0 },
            None => Fetched::without_offset(one.partition.index, 0),
        };
        Ok(offsets.into_iter().map(convert).collect())
    }
}
