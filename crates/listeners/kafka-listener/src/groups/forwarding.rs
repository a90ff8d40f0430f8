//! Passes a member's commit on to the broker to which its coordinator has moved.
//!
//! Most clients look for the new coordinator after `NOT_COORDINATOR`, and repeat the commit there. kafka-go does so only
//! after its next heartbeat, and fails the application's commits until then. It is known by its old version of
//! OffsetCommit. Newer clients are left alone, because a forwarded commit could land after their next one.

use std::sync::Arc;

use broker::api::TopicName;
use bytes::Bytes;
use kafka_groups::{Call, Commit, GroupError, Identity, Membership, Offset, Partition, Resolved, TopicId};
use peers::Owner;
use serde::{Deserialize, Serialize};

use super::{Group, OFFSETS_TOPIC, ask, code, to_group};
use crate::nodes::SERVICE;
use crate::{Code, Refusal, Shared};

/// The version of OffsetCommit that kafka-go's `Reader` sends. It has no instance id and no leader epoch.
const FORWARDED_VERSION: i16 = 2;

/// A commit whose permissions the caller has checked. The answer is Kafka's error code.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ForwardedCommit {
    log: String,
    group: String,
    member: String,
    generation: i32,
    retention_ms: Option<u64>,
    /// The topic, its id, the partition, the offset and its metadata.
    offsets: Vec<(String, TopicId, i32, i64, String)>,
}

impl Group<'_> {
    /// Has the coordinator store a validated commit.
    pub(super) async fn store_commit(&self, commit: Commit) -> Result<(), Refusal> {
        let may_forward = self.cx.version == FORWARDED_VERSION
            && self.cx.shared.nodes.peers.is_some()
            && commit.staging.is_none()
            && commit.member.generation >= 0;
        let copy = may_forward.then(|| commit.clone());
        match (self.ask(Call::Commit(commit)).await, copy) {
            (Err(refusal), Some(commit)) if refusal.code == Code::NotCoordinator => {
                let answer = Box::pin(self.forward(commit)).await.ok_or(refusal)?;
                Code::try_from_code(answer).map_or(Ok(()), |code| Err(Refusal::new(code, "the coordinator refuses it")))
            }
            (answer, _) => answer.map(drop),
        }
    }

    /// Returns `None` if no other broker answers, as one of 0.6.0 does not.
    async fn forward(&self, commit: Commit) -> Option<i16> {
        let owner = Owner::other(&self.cx.broker().lookup(&self.log).await.ok()?)?;
        let row = |(at, to): (Partition, Offset)| (at.topic, to.topic_id, at.index, to.offset, to.metadata);
        let request = ForwardedCommit {
            log: self.log.to_string(),
            group: self.id.to_owned(),
            member: commit.member.identity.member_id,
            generation: commit.member.generation,
            retention_ms: commit.retention_ms,
            offsets: commit.offsets.into_iter().map(row).collect(),
        };
        let request = serde_json::to_vec(&request).ok()?;
        let answer = self.cx.shared.nodes.peers.as_ref()?.call(&SERVICE, &owner, &request).await.ok()?;
        serde_json::from_slice(&answer).ok()
    }
}

/// Returns `None` if the request of another broker is not a commit.
pub(super) async fn answer_broker(shared: &Arc<Shared>, request: &[u8]) -> Option<Bytes> {
    let stored = store(shared, serde_json::from_slice(request).ok()?).await;
    Some(stored.err().map_or(0, |error| code(error).code()).to_string().into())
}

async fn store(shared: &Arc<Shared>, request: ForwardedCommit) -> Result<(), GroupError> {
    let ForwardedCommit { log, group, member, generation, retention_ms, offsets } = request;
    // Opening any other log would fence its writer.
    let log = TopicName::parse(&log).ok().filter(|log| log.partitioned_topic().local_name() == OFFSETS_TOPIC);
    let tenure = shared.areas.groups.coordinator(shared, &log.ok_or(GroupError::NotCoordinator)?);
    let offsets = offsets.into_iter().map(|(topic, topic_id, index, offset, metadata)| {
        (Partition { topic, index }, Offset { offset, leader_epoch: -1, metadata, topic_id })
    });
    let member = Membership { identity: Identity { member_id: member, instance_id: None }, generation };
    let commit = Commit { member, offsets: offsets.collect(), retention_ms, staging: None };
    ask(&tenure, to_group(&group, Call::Commit(commit), Resolved::default())).await.map(drop)
}

#[cfg(test)]
mod tests {
    /// Brokers of different releases exchange this during a rolling upgrade.
    #[test]
    fn the_request_is_stable() {
        let golden = r#"{"log":"l","group":"g","member":"m","generation":3,"retentionMs":null,"offsets":[["t",18446744073709551616,1,7,""]]}"#;
        let request: super::ForwardedCommit = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&request).unwrap(), golden);
    }
}
