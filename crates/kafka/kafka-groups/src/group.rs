//! One group: its members under either protocol, its offsets, and the rules that involve both.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{Answer, Call, Commit, ConsumerHeartbeat, GroupError, Identity, Join, Listing, Membership, Partition};
use crate::classic::ClassicGroup;
use crate::committed::{StoredOffset, release_if_empty};
use crate::consumer::ConsumerGroup;
use crate::consumer_protocol::PROTOCOL_TYPE;
use crate::offsets::Offsets;
use crate::step::{Outcome, Step, Stop};

/// An estimate of the memory of a group without members and offsets, and of a member id that has been handed out.
const GROUP_BYTES: usize = 640;
const PENDING_BYTES: usize = 512;

/// An estimate of the memory that comes with the first member.
const ACTIVE_BYTES: usize = 2048;

/// The most protocols that a member may offer. Clients offer one to three, and choosing one takes quadratic time.
const MAX_PROTOCOLS: usize = 32;

const NO_SUCH_GROUP: GroupError = GroupError::GroupIdNotFound("the group does not exist");

#[derive(Default)]
pub(crate) struct Group {
    pub(crate) members: Members,
    pub(crate) offsets: Offsets,
    /// The member ids that have been handed out and not used yet, with the time at which they lapse.
    pending: BTreeMap<String, u64>,
}

/// The members, under the protocol that the group uses at the moment.
pub(crate) enum Members {
    Classic(ClassicGroup),
    Consumer(ConsumerGroup),
}

impl Default for Members {
    fn default() -> Self {
        Members::Classic(ClassicGroup::default())
    }
}

/// The topics that a group's members read.
enum Subscriptions {
    /// Full names, or names as clients write them.
    Known(BTreeSet<String>),
    /// The members are not consumers, or their subscriptions cannot be decoded.
    Unknown,
}

impl Subscriptions {
    /// A short name is taken to match in every namespace, which at worst keeps an offset for longer.
    fn may_include(&self, full_name: &str) -> bool {
        let Subscriptions::Known(names) = self else { return true };
        let path = full_name.split_once("://").map_or(full_name, |(_, path)| path);
        let local = path.splitn(3, '/').last().unwrap_or(path);
        [full_name, path, local].iter().any(|name| names.contains(*name))
    }
}

impl Group {
    pub(crate) fn new(members: Members, offsets: Offsets) -> Self {
        Self { members, offsets, pending: BTreeMap::new() }
    }

    /// Starts the timers of a replayed group.
    pub(crate) fn start(&mut self, step: &mut Step<'_>) {
        match &mut self.members {
            Members::Classic(classic) => classic.start(step),
            Members::Consumer(consumer) => {
                consumer.start(step);
                consumer.complete_rebalance(step);
            }
        }
    }

    pub(crate) fn on_call(&mut self, token: u64, call: Call, step: &mut Step<'_>) -> Outcome {
        let is_unused = self.is_unused();
        let outcome = match (call, &mut self.members) {
            (Call::Join(join), _) => self.join(token, join, step),
            (Call::Sync(sync), Members::Classic(classic)) => classic.sync(token, sync, step),
            (Call::Sync(sync), Members::Consumer(consumer)) => consumer.classic_sync(&sync, step),
            (Call::Heartbeat(member), Members::Classic(classic)) => classic.heartbeat(&member, step),
            (Call::Heartbeat(member), Members::Consumer(consumer)) => consumer.classic_heartbeat(&member, step),
            (Call::Leave(leaving), _) => Ok(self.leave(&leaving, step)),
            (Call::ConsumerHeartbeat(heartbeat), _) => self.consumer_heartbeat(heartbeat, step),
            (Call::Commit(commit), _) => self.commit(commit, step),
            (Call::Follow(copies), _) => self.follow(copies, step),
            (Call::Fetch { member, partitions }, members) => {
                if let (Some(member), Members::Consumer(consumer)) = (member, members) {
                    consumer.check_epoch(&member)?;
                }
                Ok(Answer::Offsets(self.offsets.fetch(partitions)))
            }
            (Call::DeleteOffsets(_) | Call::Delete | Call::Describe, _) if is_unused => Err(NO_SUCH_GROUP.into()),
            (Call::DeleteOffsets(partitions), _) => self.delete_offsets(&partitions, step),
            (Call::Delete, _) => self.delete(step),
            (Call::Describe, Members::Classic(classic)) => Ok(Answer::Description(classic.describe())),
            (Call::Describe, Members::Consumer(consumer)) => Ok(Answer::Description(consumer.describe())),
            (Call::Topics, members) => {
                let mut topics: BTreeSet<&str> = self.offsets.topics().collect();
                match members {
                    Members::Classic(classic) => {
                        topics.extend(classic.members.values().flat_map(|one| &one.topics).map(String::as_str))
                    }
                    Members::Consumer(consumer) => {
                        topics.extend(consumer.topics().map(|topic| topic.full_name.as_str()))
                    }
                }
                Ok(Answer::Topics(topics.into_iter().map(str::to_owned).collect()))
            }
        };
        self.downgrade_if_possible(step);
        outcome
    }

    pub(crate) fn on_tick(&mut self, step: &mut Step<'_>) {
        self.pending.retain(|_, lapses_at| !step.is_due(*lapses_at));
        match &mut self.members {
            Members::Classic(classic) => classic.on_tick(step),
            Members::Consumer(consumer) => consumer.on_tick(step),
        }
        self.downgrade_if_possible(step);
    }

    /// Deletes the offsets whose retention has passed, and the group if nothing is left of it.
    ///
    /// The offsets of a topic that members subscribe to never expire. Other offsets count from their commit, and in an
    /// empty group not from before it became empty.
    pub(crate) fn expire(&mut self, step: &mut Step<'_>) {
        let (subscriptions, empty_since_ms) = (self.subscriptions(), self.empty_since_ms());
        self.offsets.expire(|topic| subscriptions.may_include(topic), empty_since_ms, step);
        if empty_since_ms.is_some() && self.offsets.is_empty() {
            self.delete_members(step);
        }
    }

    /// Returns whether the group has no state at all, in memory or in the log.
    pub(crate) fn is_unused(&self) -> bool {
        let has_no_members = matches!(&self.members, Members::Classic(classic) if classic.is_unused());
        has_no_members && self.offsets.is_empty() && self.pending.is_empty()
    }

    pub(crate) fn bytes(&self, id: &str) -> usize {
        let members = if self.has_members() { 0 } else { self.members_bytes() };
        GROUP_BYTES + 3 * id.len() + members + self.active_bytes() + self.offsets.bytes()
    }

    /// Returns the part of [`Self::bytes`] that is freed when all clients have gone.
    pub(crate) fn active_bytes(&self) -> usize {
        self.pending.len() * PENDING_BYTES + if self.has_members() { ACTIVE_BYTES + self.members_bytes() } else { 0 }
    }

    pub(crate) fn has_members(&self) -> bool {
        self.empty_since_ms().is_none()
    }

    pub(crate) fn release_memory(&mut self) {
        release_if_empty(&mut self.pending);
        match &mut self.members {
            Members::Classic(classic) => release_if_empty(&mut classic.members),
            Members::Consumer(consumer) => consumer.release_memory(),
        }
    }

    pub(crate) fn listing(&self, id: &str) -> Listing {
        let (protocol_type, state, kind) = match &self.members {
            Members::Classic(classic) => (classic.protocol_type.as_str(), classic.state_name(), "classic"),
            Members::Consumer(consumer) => (PROTOCOL_TYPE, consumer.state_name(), "consumer"),
        };
        Listing { group: id.to_owned(), protocol_type: protocol_type.to_owned(), state, kind }
    }

    fn members_bytes(&self) -> usize {
        match &self.members {
            Members::Classic(classic) => classic.bytes(),
            Members::Consumer(consumer) => consumer.bytes(),
        }
    }

    /// Returns `None` while the group has members.
    fn empty_since_ms(&self) -> Option<i64> {
        match &self.members {
            Members::Classic(classic) => classic.members.is_empty().then_some(classic.changed_ms),
            Members::Consumer(consumer) => consumer.is_empty().then_some(consumer.changed_ms),
        }
    }

    fn subscriptions(&self) -> Subscriptions {
        match &self.members {
            Members::Classic(classic) => classic.subscriptions().map_or(Subscriptions::Unknown, Subscriptions::Known),
            Members::Consumer(consumer) => {
                Subscriptions::Known(consumer.topics().map(|topic| topic.full_name.clone()).collect())
            }
        }
    }

    fn join(&mut self, token: u64, mut join: Join, step: &mut Step<'_>) -> Outcome {
        if !step.config.session_timeouts_ms.contains(&join.session_timeout_ms) {
            return Err(GroupError::InvalidSessionTimeout.into());
        }
        if join.protocol_type.is_empty() || !(1..=MAX_PROTOCOLS).contains(&join.protocols.len()) {
            return Err(GroupError::InconsistentProtocol.into());
        }
        // A client that times out on its first join never learns its id, and would leave a member behind at each retry.
        if join.identity == Identity::default() && join.can_repeat {
            if step.room_bytes < PENDING_BYTES {
                return Err(GroupError::GroupTooLarge.into());
            }
            self.pending.insert(join.new_member_id.clone(), step.timer(join.session_timeout_ms));
            return Ok(Answer::MemberIdRequired(join.new_member_id));
        }
        let pending = self.pending.contains_key(&join.identity.member_id).then(|| {
            join.new_member_id = std::mem::take(&mut join.identity.member_id);
            join.new_member_id.clone()
        });
        if let Members::Consumer(consumer) = &self.members
            && consumer.is_empty()
        {
            self.members = Members::Classic(consumer.downgrade(step));
        }
        let outcome = match &mut self.members {
            Members::Classic(classic) => classic.join(token, join, step),
            Members::Consumer(consumer) => consumer.classic_join(join, step),
        };
        if let Some(id) = pending.filter(|_| !matches!(outcome, Err(Stop::Resolve { .. }))) {
            self.pending.remove(&id);
        }
        outcome
    }

    fn leave(&mut self, leaving: &[Identity], step: &mut Step<'_>) -> Answer {
        let mut results = match &mut self.members {
            Members::Classic(classic) => classic.leave(leaving, step),
            Members::Consumer(consumer) => consumer.leave(leaving, step),
        };
        for (identity, result) in leaving.iter().zip(&mut results) {
            if self.pending.remove(&identity.member_id).is_some() {
                *result = Ok(());
            }
        }
        Answer::Each(results)
    }

    fn consumer_heartbeat(&mut self, heartbeat: ConsumerHeartbeat, step: &mut Step<'_>) -> Outcome {
        crate::consumer::validate(&heartbeat)?;
        match &mut self.members {
            Members::Consumer(consumer) => consumer.heartbeat(heartbeat, step),
            Members::Classic(_) if heartbeat.member.generation != 0 => Err(GroupError::UnknownMember.into()),
            Members::Classic(classic) => {
                // The classic group stays as it is unless the new member is accepted.
                let mut consumer = ConsumerGroup::upgrade(classic, &heartbeat, step)?;
                let answer = consumer.heartbeat(heartbeat, step)?;
                classic.dissolve(step);
                self.members = Members::Consumer(consumer);
                Ok(answer)
            }
        }
    }

    fn downgrade_if_possible(&mut self, step: &mut Step<'_>) {
        if let Members::Consumer(consumer) = &self.members
            && consumer.can_downgrade(step)
        {
            self.members = Members::Classic(consumer.downgrade(step));
        }
    }

    fn commit(&mut self, commit: Commit, step: &mut Step<'_>) -> Outcome {
        let Membership { identity, generation } = &commit.member;
        let is_transactional = commit.staging.is_some();
        let is_anonymous = *generation < 0 && *identity == Identity::default();
        // Old transactional producers do not say for which member they commit.
        let needs_no_member =
            (*generation < 0 && self.empty_since_ms().is_some()) || (is_anonymous && is_transactional);
        let is_unused = self.is_unused();
        match &mut self.members {
            _ if needs_no_member => {}
            _ if is_unused => return Err(GroupError::IllegalGeneration.into()),
            Members::Classic(classic) if is_transactional => classic.check_generation(&commit.member, step)?,
            Members::Classic(classic) => classic.check_commit(&commit.member, step)?,
            Members::Consumer(consumer) => consumer.check_epoch(&commit.member).map_err(|error| match error {
                // Producers know only the errors of the classic protocol.
                GroupError::StaleMemberEpoch if is_transactional => GroupError::IllegalGeneration,
                error => error,
            })?,
        }
        self.offsets.commit(commit, step)?;
        Ok(Answer::Done)
    }

    fn follow(&mut self, copies: Vec<(Partition, StoredOffset)>, step: &mut Step<'_>) -> Outcome {
        if self.has_members() {
            return Err(GroupError::NonEmptyGroup.into());
        }
        self.offsets.follow(copies, step)?;
        Ok(Answer::Done)
    }

    fn delete_offsets(&mut self, partitions: &[Partition], step: &mut Step<'_>) -> Outcome {
        let subscriptions = self.subscriptions();
        if matches!(subscriptions, Subscriptions::Unknown) {
            return Err(GroupError::NonEmptyGroup.into());
        }
        let delete = |partition: &Partition| {
            if subscriptions.may_include(&partition.topic) {
                return Err(GroupError::SubscribedToTopic);
            }
            self.offsets.delete(partition, step);
            Ok(())
        };
        Ok(Answer::Each(partitions.iter().map(delete).collect()))
    }

    fn delete(&mut self, step: &mut Step<'_>) -> Outcome {
        if self.empty_since_ms().is_none() {
            return Err(GroupError::NonEmptyGroup.into());
        }
        self.offsets.delete_all(step);
        self.delete_members(step);
        self.pending.clear();
        Ok(Answer::Done)
    }

    fn delete_members(&mut self, step: &mut Step<'_>) {
        match std::mem::take(&mut self.members) {
            Members::Classic(mut classic) => classic.dissolve(step),
            Members::Consumer(consumer) => consumer.dissolve(step),
        }
    }
}
