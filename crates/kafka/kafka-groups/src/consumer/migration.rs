//! Groups with members of both protocols, so that an application can change its protocol in a rolling restart.
//!
//! A classic group is upgraded when the first KIP-848 member joins, and downgraded when the last one has left. In
//! between the coordinator assigns the partitions of all members. A classic member learns of a change through
//! "rebalance in progress", reports what it owns when it joins, and gets its assignment when it syncs. Its generation
//! is its member epoch, and it is never the leader.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{ConsumerGroup, memory_of, stored_bytes_of};
use crate::api::{
    Answer, Assignment, ConsumerHeartbeat, ConsumerMember, GroupError, Identity, Join, Joined, Membership, SyncGroup,
    Topic,
};
use crate::classic::{self, ClassicGroup, shares_protocol};
use crate::consumer_protocol::{self, NamedPartitions, PROTOCOL_TYPE, Subscription};
use crate::limits::Grower;
use crate::step::{Outcome, Step, Stop};

const CANNOT_UPGRADE: GroupError = GroupError::GroupIdNotFound(
    "the group uses the classic protocol with members that are not consumers or have a custom assignor",
);

/// The most that a partition takes in a record, which is when it is the only one of its topic.
const LISTED_PARTITION_BYTES: usize = 24;

/// Translates partitions by topic name. Those of other topics are left out.
fn by_id<'a>(partitions: &NamedPartitions, topics: impl Iterator<Item = &'a Topic>) -> Assignment {
    let of_topic = |topic: &'a Topic| partitions.get(&topic.name).into_iter().flatten().map(|index| (topic.id, *index));
    topics.flat_map(of_topic).collect()
}

fn encode_assigned(member: &ConsumerMember) -> Bytes {
    let mut partitions = NamedPartitions::new();
    for topic in &member.topics {
        for (_, index) in member.assigned.range((topic.id, i32::MIN)..=(topic.id, i32::MAX)) {
            partitions.entry(topic.name.clone()).or_default().insert(*index);
        }
    }
    consumer_protocol::encode_assignment(&partitions)
}

impl ConsumerGroup {
    /// Returns the group that a classic one becomes when `joining` joins it. Nothing is written yet.
    pub(crate) fn upgrade(old: &ClassicGroup, joining: &ConsumerHeartbeat, step: &mut Step<'_>) -> Result<Self, Stop> {
        let mut decoded = Vec::new();
        let mut all_names = joining.names.clone().unwrap_or_default();
        // A new member may not know its id yet. It is told to join again.
        for (id, member) in old.members.iter().filter(|(_, member)| !member.is_new) {
            let subscription = old.subscription_of(member).ok_or(CANNOT_UPGRADE)?;
            let assignment = consumer_protocol::decode_assignment(&member.assignment).ok();
            let assignment = assignment.filter(|assignment| !assignment.has_user_data).ok_or(CANNOT_UPGRADE)?;
            all_names.extend(subscription.topics.iter().chain(assignment.partitions.keys()).cloned());
            decoded.push((id, member, subscription, assignment.partitions));
        }
        if old.protocol_type != PROTOCOL_TYPE && !old.members.is_empty() {
            return Err(CANNOT_UPGRADE.into());
        }
        // All lookups are asked for at once.
        step.topics(&all_names, joining.regex.as_ref().filter(|regex| !regex.is_empty()))?;
        let resolved = step.resolved;
        let known = || resolved.names.values().flatten();

        let mut members = Vec::new();
        for (id, member, subscription, assignment) in decoded {
            let assigned = by_id(&assignment, known());
            members.push(ConsumerMember {
                identity: Identity { member_id: id.clone(), instance_id: member.instance_id.clone() },
                client: member.client.clone(),
                session_timeout_ms: member.session_timeout_ms,
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                topics: step.topics(&subscription.topics, None)?,
                names: subscription.topics,
                protocols: member.protocols.clone(),
                epoch: old.generation,
                // A cooperative member may still be giving up what the last generation took from it.
                revoking: by_id(&subscription.owned, known()),
                target: assigned.clone(),
                assigned,
                ..ConsumerMember::default()
            });
        }
        // Neither the leader's assignment nor the members' claims are trusted to name each partition once.
        let mut held = Assignment::new();
        members.iter_mut().for_each(|member| member.assigned.retain(|partition| held.insert(*partition)));
        members.iter_mut().for_each(|member| member.revoking.retain(|partition| held.insert(*partition)));
        let listed = members.iter().map(|one| one.target.len() + one.revoking.len()).sum::<usize>();
        if listed * LISTED_PARTITION_BYTES > step.config.max_batch_bytes / 4 {
            return Err(GroupError::GroupTooLarge.into());
        }
        let mut memory = memory_of(members.iter(), step.group);
        memory.bytes += listed * super::PARTITION_BYTES;
        step.admit(old.bytes(), memory, Grower::Newcomer)?;

        let mut group = Self::restore(old.generation, step.now.unix_ms, members.into_iter());
        group.changed = group.members.keys().cloned().collect();
        group.upgrade_bytes = Some(listed * LISTED_PARTITION_BYTES);
        group.start(step);
        Ok(group)
    }

    /// Returns whether only classic members are left, they all have the same generation, and one batch can replace their
    /// records. A group that is too large for that keeps having its partitions assigned by the coordinator.
    pub(crate) fn can_downgrade(&self, step: &Step<'_>) -> bool {
        !self.is_empty()
            && self.stored().all(|member| member.is_classic() && member.epoch == self.epoch)
            && step.fits_batch(stored_bytes_of(self.stored(), step.group))
    }

    /// Replaces the group's records with that of a classic group, which rebalances at once, and returns that group.
    pub(crate) fn downgrade(&self, step: &mut Step<'_>) -> ClassicGroup {
        let member = |stored: &ConsumerMember| classic::Member {
            instance_id: stored.identity.instance_id.clone(),
            client: stored.client.clone(),
            session_timeout_ms: stored.session_timeout_ms,
            rebalance_timeout_ms: stored.rebalance_timeout_ms,
            protocols: stored.protocols.clone(),
            assignment: encode_assigned(stored),
            topics: stored.topics.iter().map(|topic| topic.full_name.clone()).collect(),
            ..classic::Member::default()
        };
        let members: BTreeMap<_, _> = self.members.iter().map(|(id, one)| (id.clone(), member(&one.stored))).collect();
        let mut group = ClassicGroup::restore(PROTOCOL_TYPE.to_owned(), self.epoch, None, None, 0, members);
        group.protocol = group.choose_protocol();
        self.dissolve(step);
        group.start(step);
        group.store(step);
        group
    }

    pub(crate) fn classic_join(&mut self, join: Join, step: &mut Step<'_>) -> Outcome {
        let Identity { member_id, instance_id } = join.identity.clone();
        let (id, old_id) = if member_id.is_empty() {
            (join.new_member_id, instance_id.as_deref().and_then(|instance_id| self.holder_of(instance_id)).cloned())
        } else {
            self.find_classic(&join.identity)?;
            (member_id.clone(), Some(member_id))
        };
        let others = self.stored().filter(|one| one.is_classic() && Some(&one.identity.member_id) != old_id.as_ref());
        let is_consistent =
            shares_protocol(&join.protocols, others.map(|one| &one.protocols)) && join.protocol_type == PROTOCOL_TYPE;
        let first = join.protocols.first().filter(|_| is_consistent).ok_or(GroupError::InconsistentProtocol)?;
        let subscription = Subscription::decode(&first.metadata).map_err(|_| GroupError::InconsistentProtocol)?;
        let protocol = first.name.clone();
        let topics = step.topics(&subscription.topics, None)?;

        let old = old_id.as_ref().map(|old_id| self.members[old_id].stored.clone()).unwrap_or_default();
        let owned = by_id(&subscription.owned, old.topics.iter().chain(&topics));
        let new = ConsumerMember {
            identity: Identity { member_id: id.clone(), instance_id: old.identity.instance_id.or(instance_id) },
            client: join.client,
            session_timeout_ms: join.session_timeout_ms,
            rebalance_timeout_ms: join.rebalance_timeout_ms,
            names: subscription.topics,
            regex: None,
            assignor: None,
            topics,
            protocols: join.protocols,
            epoch: old.epoch.max(0),
            ..old
        };
        self.replace(old_id.as_ref(), new, true, step)?;
        self.reconcile(&id, Some(&owned), step);
        self.flush(step);
        let member = self.members.get_mut(&id).expect("the member was just inserted");
        member.deadline = Some(step.timer(member.stored.rebalance_timeout_ms));
        let (generation, protocol_type) = (member.stored.epoch, PROTOCOL_TYPE.to_owned());
        Ok(Answer::Joined(Joined { member_id: id, generation, protocol_type, protocol, ..Joined::default() }))
    }

    pub(crate) fn classic_sync(&mut self, sync: &SyncGroup, step: &mut Step<'_>) -> Outcome {
        self.check_generation(&sync.member, step)?;
        let member = self.members.get_mut(&sync.member.identity.member_id).expect("the member was checked");
        let stored = &member.stored;
        // A member must learn what it has to give up before it joins again.
        if stored.epoch != self.epoch && stored.revoking.is_empty() {
            return Err(GroupError::RebalanceInProgress.into());
        }
        let protocol = sync.protocol.as_ref().unwrap_or(&stored.protocols[0].name);
        if sync.protocol_type.as_ref().is_some_and(|given| given != PROTOCOL_TYPE)
            || !stored.protocols.iter().any(|one| one.name == *protocol)
        {
            return Err(GroupError::InconsistentProtocol.into());
        }
        if stored.revoking.is_empty() {
            member.deadline = None;
        }
        let (protocol_type, protocol) = (PROTOCOL_TYPE.to_owned(), protocol.clone());
        Ok(Answer::Synced { protocol_type, protocol, assignment: encode_assigned(stored) })
    }

    pub(crate) fn classic_heartbeat(&mut self, membership: &Membership, step: &mut Step<'_>) -> Outcome {
        self.check_generation(membership, step)?;
        let id = &membership.identity.member_id;
        let member = &self.members[id];
        // Without a leader, no client notices that a topic has grown.
        if member.refresh_at <= step.now.monotonic_ms {
            let new = ConsumerMember { topics: step.topics(&member.stored.names, None)?, ..member.stored.clone() };
            self.replace(Some(id), new, true, step)?;
            self.flush(step);
        }
        let stored = &self.members[id].stored;
        if stored.epoch == self.epoch && stored.revoking.is_empty() && self.available_for(stored).is_empty() {
            return Ok(Answer::Done);
        }
        let member = self.members.get_mut(id).expect("the member was checked");
        if member.deadline.is_none() {
            member.deadline = Some(step.timer(member.stored.rebalance_timeout_ms));
        }
        Err(GroupError::RebalanceInProgress.into())
    }

    fn find_classic(&self, identity: &Identity) -> Result<&ConsumerMember, GroupError> {
        Some(self.find(identity)?).filter(|member| member.is_classic()).ok_or(GroupError::UnknownMember)
    }

    /// Checks the generation of a classic member, which counts as a sign of life.
    fn check_generation(&mut self, membership: &Membership, step: &mut Step<'_>) -> Result<(), GroupError> {
        if self.find_classic(&membership.identity)?.epoch != membership.generation {
            return Err(GroupError::IllegalGeneration);
        }
        let member = self.members.get_mut(&membership.identity.member_id).expect("the member was checked");
        member.expires_at = step.timer(member.stored.session_timeout_ms);
        Ok(())
    }
}
