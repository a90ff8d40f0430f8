//! The member's side of Kafka's two group protocols.

use kafka_protocol::ResponseError::{FencedMemberEpoch, IllegalGeneration, RebalanceInProgress, UnknownMemberId};
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, GroupId, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;
use runtime::random;

use super::{Kafka, call};
use crate::simulation::protocols::{Attempt, Socket, expect};

pub(super) const GROUP: StrBytes = StrBytes::from_static_str("members");
pub(super) const TOPIC: &str = "clicks";
pub(super) const PARTITIONS: usize = 2;

const SESSION_TIMEOUT_MS: i32 = 6000;
const REBALANCE_TIMEOUT_MS: i32 = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupProtocol {
    Classic,
    /// KIP-848, in which the member's epoch takes the place of the generation.
    Consumer,
}

pub(super) struct Member {
    protocol: GroupProtocol,
    pub(super) coordinator: Option<Socket>,
    pub(super) id: StrBytes,
    /// It is 0 while the member has to join.
    pub(super) generation: i32,
    pub(super) partitions: Vec<usize>,
    /// The partitions as KIP-848 names them.
    owned: Vec<TopicPartitions>,
}

impl Member {
    pub(super) fn new(protocol: GroupProtocol) -> Self {
        let id = match protocol {
            GroupProtocol::Classic => StrBytes::default(),
            GroupProtocol::Consumer => random::uuid().to_string().into(),
        };
        Member { protocol, coordinator: None, id, generation: 0, partitions: Vec::new(), owned: Vec::new() }
    }

    /// Stays in the group or joins it. On success, the generation and the partitions are those that the coordinator knows.
    pub(super) async fn heartbeat(&mut self, coordinator: &mut Socket) -> Attempt<()> {
        if self.protocol == GroupProtocol::Consumer {
            return self.reconcile(coordinator).await;
        }
        if self.generation > 0 {
            let request = HeartbeatRequest::default().with_group_id(GroupId(GROUP)).with_member_id(self.id.clone());
            let code = call(coordinator, 3, request.with_generation_id(self.generation)).await?.error_code;
            if code != RebalanceInProgress.code() && code != IllegalGeneration.code() {
                return self.accept(code);
            }
        }
        self.join(coordinator).await
    }

    pub(super) async fn leave(&mut self) -> Attempt<()> {
        let mut coordinator = self.coordinator.take().ok_or("the member has no connection")?;
        if self.protocol == GroupProtocol::Consumer {
            self.generation = -1;
            return self.reconcile(&mut coordinator).await;
        }
        let request = LeaveGroupRequest::default().with_group_id(GroupId(GROUP)).with_member_id(self.id.clone());
        call(&mut coordinator, 2, request).await.map(drop)
    }

    /// An assignment has one byte for each partition. The leader moves the partitions in every generation.
    async fn join(&mut self, coordinator: &mut Socket) -> Attempt<()> {
        self.generation = 0;
        let request = JoinGroupRequest::default()
            .with_group_id(GroupId(GROUP))
            .with_member_id(self.id.clone())
            .with_session_timeout_ms(SESSION_TIMEOUT_MS)
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_protocol_type("simulated".into())
            .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("rotating".into())]);
        let joined = call(coordinator, 5, request).await?;
        self.id = joined.member_id;
        self.accept(joined.error_code)?;
        let assignments = joined.members.iter().enumerate().map(|(place, member)| {
            let is_own = |index: &usize| (index + joined.generation_id as usize) % joined.members.len() == place;
            let own = (0..PARTITIONS).filter(is_own).map(|index| index as u8).collect();
            SyncGroupRequestAssignment::default().with_member_id(member.member_id.clone()).with_assignment(own)
        });
        let request = SyncGroupRequest::default()
            .with_group_id(GroupId(GROUP))
            .with_member_id(self.id.clone())
            .with_generation_id(joined.generation_id)
            .with_assignments(assignments.collect());
        let synced = call(coordinator, 3, request).await?;
        self.accept(synced.error_code)?;
        self.generation = joined.generation_id;
        self.partitions = synced.assignment.into_iter().map(usize::from).collect();
        Ok(())
    }

    async fn reconcile(&mut self, coordinator: &mut Socket) -> Attempt<()> {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(GroupId(GROUP))
            .with_member_id(self.id.clone())
            .with_member_epoch(self.generation)
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_subscribed_topic_names(Some(vec![Kafka::new(TOPIC).topic]))
            .with_topic_partitions(Some(self.owned.clone()));
        let response = call(coordinator, 1, request).await?;
        self.accept(response.error_code)?;
        self.generation = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            let owned =
                topics.map(|of| TopicPartitions::default().with_topic_id(of.topic_id).with_partitions(of.partitions));
            self.owned = owned.collect();
            self.partitions = self.owned.iter().flat_map(|of| &of.partitions).map(|index| *index as usize).collect();
        }
        Ok(())
    }

    /// Fails for any error code. A member that the group has dropped starts over.
    fn accept(&mut self, code: i16) -> Attempt<()> {
        if code == UnknownMemberId.code() || code == FencedMemberEpoch.code() {
            *self = Member::new(self.protocol);
        }
        expect(code == 0, kafka_protocol::ResponseError::try_from_code(code))
    }
}
