//! The classic protocol, in which one member, the leader, assigns the work.
//!
//! A rebalance has two phases. First all members join, and the last join starts a new generation. Then the leader sends
//! the assignments, which the others wait for. Cooperative consumers simply rebalance twice.
//!
//! The group is one record. It is written when a generation starts, when it becomes stable, and when a stable group
//! loses or replaces a member. A record with members and no leader is replayed as a rebalance in its first phase. So
//! every member id and generation that a client has learnt is known to the next coordinator.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::api::{
    Answer, ClassicMemberDescription, ClientInfo, Description, GroupError, Identity, Join, Joined, Membership,
    Protocol, SyncGroup,
};
use crate::consumer_protocol::{PROTOCOL_TYPE, Subscription};
use crate::format::{self, Key};
use crate::limits::{self, Grower, MemberMemory};
use crate::step::{Outcome, Step, Stop};

/// An estimate of the memory of a member without its strings, and of each string or protocol that it has a list of.
const MEMBER_BYTES: usize = 640;
const ITEM_BYTES: usize = 64;

/// What the numbers and lengths of a member take in the record.
const STORED_MEMBER_BYTES: usize = 24;

#[derive(Default)]
pub(crate) struct ClassicGroup {
    state: State,
    pub(crate) protocol_type: String,
    /// The protocol of the current generation.
    pub(crate) protocol: Option<String>,
    pub(crate) generation: i32,
    leader: Option<String>,
    pub(crate) members: BTreeMap<String, Member>,
    /// When the group was last stored, which for an empty group is when it became empty.
    pub(crate) changed_ms: i64,
    is_stored: bool,
    /// When the members that have not asked for their assignment in this generation are removed.
    sync_deadline: Option<u64>,
    memory: MemberMemory,
    /// What the tenant is charged. It does not fall during a rebalance, whose end may need it again.
    charged_bytes: usize,
    /// An upper bound of what the members take in the record.
    stored_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Empty,
    /// Waits for all members to join, at least until `not_before` and at most until `deadline`.
    Preparing {
        not_before: u64,
        deadline: u64,
    },
    /// Waits for the leader's assignments.
    Completing,
    Stable,
}

#[derive(Default)]
pub(crate) struct Member {
    pub(crate) instance_id: Option<String>,
    pub(crate) client: ClientInfo,
    pub(crate) session_timeout_ms: u32,
    pub(crate) rebalance_timeout_ms: u32,
    pub(crate) protocols: Vec<Protocol>,
    /// Of the last generation that became stable.
    pub(crate) assignment: Bytes,
    pub(crate) topics: Vec<String>,
    /// The member has not been part of a generation yet.
    pub(crate) is_new: bool,
    /// See [`limits::expected_bytes`].
    pub(crate) expected_bytes: usize,
    pub(crate) session: Session,
}

/// What is not stored about a member.
#[derive(Default)]
pub(crate) struct Session {
    /// A member cannot send heartbeats while it waits, so it does not expire then.
    waiting: Option<u64>,
    expires_at: u64,
    has_synced: bool,
}

impl Member {
    pub(crate) fn metadata(&self, protocol: Option<&str>) -> Bytes {
        let chosen = self.protocols.iter().find(|one| Some(one.name.as_str()) == protocol);
        chosen.or(self.protocols.first()).map(|one| one.metadata.clone()).unwrap_or_default()
    }

    fn stored_bytes(&self, id: &str) -> usize {
        let strings = id.len() + self.instance_id.as_ref().map_or(0, String::len);
        let metadata = self.protocols.iter().map(|one| one.metadata.len()).max().unwrap_or(0);
        STORED_MEMBER_BYTES + strings + self.client.id.len() + self.client.host.len() + metadata + self.assignment.len()
    }

    /// An upper bound of the member's memory.
    fn bytes(&self, id: &str) -> usize {
        let strings = 2 * id.len() + self.instance_id.as_ref().map_or(0, String::len);
        let protocols = self.protocols.iter().map(|one| ITEM_BYTES + 2 * one.name.len() + one.metadata.len());
        let topics = self.topics.iter().map(|topic| ITEM_BYTES + topic.len());
        let client = self.client.id.len() + self.client.host.len();
        MEMBER_BYTES + strings + client + self.assignment.len() + protocols.chain(topics).sum::<usize>()
    }

    /// Answers the request that the member waits with, if any, and starts its session timeout again.
    fn answer(&mut self, reply: impl FnOnce() -> Result<Answer, GroupError>, step: &mut Step<'_>) {
        if let Some(token) = self.session.waiting.take() {
            step.reply(token, reply());
            self.keep_alive(step);
        }
    }

    fn keep_alive(&mut self, step: &mut Step<'_>) {
        self.session.expires_at = step.timer(self.session_timeout_ms);
    }
}

/// Returns the [`limits::expected_bytes`] of a member with these protocols. Any of them may be the one that is stored.
fn expected_bytes(protocol_type: &str, protocols: &[Protocol]) -> usize {
    let subscriptions = protocols.iter().filter(|_| protocol_type == PROTOCOL_TYPE);
    let subscriptions = subscriptions.filter_map(|protocol| Subscription::decode(&protocol.metadata).ok());
    subscriptions.map(|one| limits::expected_bytes(&one.topics)).fold(limits::expected_bytes([]), usize::max)
}

/// Returns whether one of the protocols is supported by all others.
pub(crate) fn shares_protocol<'a>(own: &[Protocol], others: impl Iterator<Item = &'a Vec<Protocol>> + Clone) -> bool {
    own.iter().any(|own| others.clone().all(|other| other.iter().any(|one| one.name == own.name)))
}

/// Checks that a request comes from a current member. `instance_of` gives the instance id of a member, and `holder_of`
/// the member that has an instance id.
pub(crate) fn identify<'a>(
    identity: &Identity,
    instance_of: impl FnOnce(&str) -> Option<&'a Option<String>>,
    holder_of: impl FnOnce(&str) -> Option<&'a String>,
) -> Result<(), GroupError> {
    match (instance_of(&identity.member_id), &identity.instance_id) {
        (Some(_), None) => Ok(()),
        (Some(own), given) if own == given => Ok(()),
        (_, Some(instance_id)) if holder_of(instance_id).is_some() => Err(GroupError::FencedInstance),
        _ => Err(GroupError::UnknownMember),
    }
}

impl ClassicGroup {
    /// Builds a group from what is stored about it. [`Self::start`] must follow.
    pub(crate) fn restore(
        protocol_type: String,
        generation: i32,
        protocol: Option<String>,
        leader: Option<String>,
        changed_ms: i64,
        members: BTreeMap<String, Member>,
    ) -> Self {
        let leader = leader.filter(|leader| members.contains_key(leader));
        let state = match (members.is_empty(), &leader) {
            (true, _) => State::Empty,
            (false, Some(_)) => State::Stable,
            (false, None) => State::Preparing { not_before: 0, deadline: 0 },
        };
        Self {
            state,
            protocol_type,
            protocol,
            generation,
            leader,
            members,
            changed_ms,
            is_stored: true,
            ..Self::default()
        }
    }

    pub(crate) fn start(&mut self, step: &mut Step<'_>) {
        for member in self.members.values_mut() {
            member.expected_bytes = expected_bytes(&self.protocol_type, &member.protocols);
            member.keep_alive(step);
        }
        if let State::Preparing { .. } = self.state {
            self.state = State::Preparing { not_before: 0, deadline: step.timer(self.rebalance_timeout_ms()) };
        }
        self.weigh();
        self.charged_bytes = self.memory.charge();
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.members.is_empty() && !self.is_stored
    }

    pub(crate) fn bytes(&self) -> usize {
        self.charged_bytes
    }

    /// Returns the leader as it is stored: only while the group is stable.
    pub(crate) fn stable_leader(&self) -> Option<&str> {
        self.leader.as_deref().filter(|_| self.state == State::Stable)
    }

    pub(crate) fn state_name(&self) -> &'static str {
        match self.state {
            State::Empty => "Empty",
            State::Preparing { .. } => "PreparingRebalance",
            State::Completing => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }

    pub(crate) fn describe(&self) -> Description {
        let is_stable = self.state == State::Stable;
        let member = |(id, member): (&String, &Member)| ClassicMemberDescription {
            identity: Identity { member_id: id.clone(), instance_id: member.instance_id.clone() },
            client: member.client.clone(),
            metadata: if is_stable { member.metadata(self.protocol.as_deref()) } else { Bytes::new() },
            assignment: if is_stable { member.assignment.clone() } else { Bytes::new() },
        };
        Description::Classic {
            state: self.state_name(),
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone().filter(|_| is_stable).unwrap_or_default(),
            members: self.members.iter().map(member).collect(),
        }
    }

    /// Returns the names that the members subscribe to, or `None` if they cannot be known.
    pub(crate) fn subscriptions(&self) -> Option<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for member in self.members.values() {
            names.append(&mut self.subscription_of(member)?.topics);
        }
        Some(names)
    }

    pub(crate) fn subscription_of(&self, member: &Member) -> Option<Subscription> {
        let is_consumer = self.protocol_type == PROTOCOL_TYPE;
        is_consumer.then(|| Subscription::decode(&member.metadata(self.protocol.as_deref())).ok())?
    }

    pub(crate) fn join(&mut self, token: u64, join: Join, step: &mut Step<'_>) -> Outcome {
        let Identity { member_id, instance_id } = &join.identity;
        // `old_id` is the member that joins again, or the one that a restarted static member replaces.
        let (id, old_id) = if member_id.is_empty() {
            (join.new_member_id, instance_id.as_deref().and_then(|instance_id| self.holder_of(instance_id)).cloned())
        } else {
            self.identify(&join.identity)?;
            (member_id.clone(), Some(member_id.clone()))
        };
        let others = self.members.iter().filter(|(id, _)| Some(*id) != old_id.as_ref());
        let is_same_type = self.members.is_empty() || self.protocol_type == join.protocol_type;
        if !is_same_type || !shares_protocol(&join.protocols, others.map(|(_, other)| &other.protocols)) {
            return Err(GroupError::InconsistentProtocol.into());
        }
        let old = old_id.as_ref().and_then(|old_id| self.members.get_key_value(old_id));
        let member = Member {
            instance_id: old.map_or(join.identity.instance_id, |(_, old)| old.instance_id.clone()),
            client: join.client,
            session_timeout_ms: join.session_timeout_ms,
            rebalance_timeout_ms: join.rebalance_timeout_ms,
            expected_bytes: expected_bytes(&join.protocol_type, &join.protocols),
            protocols: join.protocols,
            assignment: old.map(|(_, old)| old.assignment.clone()).unwrap_or_default(),
            topics: join.topics,
            is_new: old.is_none_or(|(_, old)| old.is_new),
            session: Session { waiting: Some(token), expires_at: 0, has_synced: false },
        };
        let old_bytes = old.map_or(0, |(old_id, old)| old.bytes(old_id));
        let old_stored_bytes = old.map_or(0, |(old_id, old)| old.stored_bytes(old_id));
        let new_bytes = member.bytes(&id) + join.protocol_type.len();
        let old_expected_bytes = old.map_or(0, |(_, old)| old.expected_bytes);
        let memory = MemberMemory {
            bytes: self.memory.bytes + new_bytes - old_bytes - self.protocol_type.len(),
            expected_bytes: self.memory.expected_bytes + member.expected_bytes - old_expected_bytes,
        };
        let by = if old.is_some() { Grower::Admitted } else { Grower::Newcomer };
        self.resize(memory, self.stored_bytes + member.stored_bytes(&id) - old_stored_bytes, by, step)?;

        self.protocol_type = join.protocol_type;
        let mut old = old_id.as_ref().and_then(|old_id| self.members.remove(old_id));
        let is_replacement = old_id.as_ref().is_some_and(|old_id| *old_id != id);
        if let Some(old) = &mut old {
            let error = if is_replacement { GroupError::FencedInstance } else { GroupError::RebalanceInProgress };
            old.answer(|| Err(error), step);
        }
        let was_leader = old_id.is_some() && self.leader == old_id;
        if was_leader {
            self.leader = Some(id.clone());
        }
        let is_unchanged = match &old {
            // A restarted consumer owns no partitions, so only its topics can be compared.
            Some(old) if is_replacement => {
                let (before, after) = (self.subscription_of(old), self.subscription_of(&member));
                let was_revoking = before.as_ref().is_some_and(|before| before.has_to_revoke(&old.assignment));
                // The second rebalance of a cooperative member that has stopped in between must still take place.
                !was_revoking && before.map(|before| before.topics) == after.map(|after| after.topics)
            }
            Some(old) => old.protocols == member.protocols,
            None => false,
        };
        self.members.insert(id.clone(), member);

        let joined = match self.state {
            State::Stable if is_replacement && is_unchanged && self.choose_protocol() == self.protocol => {
                self.store(step);
                let mut joined = self.joined(&id);
                if was_leader && join.can_skip_assignment {
                    joined.skips_assignment = true;
                } else if was_leader {
                    // An assignment from this client would be ignored, so it must not take itself for the leader.
                    (joined.leader, joined.members) = (old_id.unwrap_or_default(), Vec::new());
                }
                Some(joined)
            }
            // The member has missed the answer to its join. The leader of a stable group joins to force a rebalance.
            State::Completing if is_unchanged && !is_replacement => Some(self.joined(&id)),
            State::Stable if is_unchanged && !is_replacement && !was_leader => Some(self.joined(&id)),
            State::Empty | State::Completing | State::Stable | State::Preparing { .. } => None,
        };
        let member = self.members.get_mut(&id).expect("the member was just inserted");
        match joined {
            Some(joined) => member.answer(|| Ok(Answer::Joined(joined)), step),
            None => {
                // In the second phase, waiting members wait for an assignment. This one must not be answered as such.
                member.session.waiting = None;
                self.prepare(old.is_none(), step);
                self.members.get_mut(&id).expect("the member was just inserted").session.waiting = Some(token);
                self.complete_join_if_ready(step);
            }
        }
        Err(Stop::Parked)
    }

    pub(crate) fn sync(&mut self, token: u64, sync: SyncGroup, step: &mut Step<'_>) -> Outcome {
        self.check_generation(&sync.member, step)?;
        if sync.protocol_type.is_some_and(|given| given != self.protocol_type)
            || sync.protocol.is_some_and(|given| Some(given) != self.protocol)
        {
            return Err(GroupError::InconsistentProtocol.into());
        }
        if !matches!(self.state, State::Completing | State::Stable) {
            return Err(GroupError::RebalanceInProgress.into());
        }
        let id = &sync.member.identity.member_id;
        if self.state == State::Completing && self.leader.as_ref() == Some(id) {
            let given = |id: &String| sync.assignments.get(id).cloned().unwrap_or_default();
            let sizes = self.members.iter().map(|(id, member)| (member.assignment.len(), given(id).len()));
            let (old_bytes, new_bytes) = sizes.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
            let [bytes, stored_bytes] = [self.memory.bytes, self.stored_bytes].map(|size| size - old_bytes + new_bytes);
            if let Err(error) = self.resize(MemberMemory { bytes, ..self.memory }, stored_bytes, Grower::Admitted, step)
            {
                self.prepare(false, step);
                return Err(error.into());
            }
            self.members.iter_mut().for_each(|(id, member)| member.assignment = given(id));
            self.charged_bytes = self.memory.charge();
            self.state = State::Stable;
            self.store(step);
            let ids: Vec<String> = self.members.keys().cloned().collect();
            ids.iter().for_each(|id| self.answer_sync(id, step));
        }
        let member = self.members.get_mut(id).expect("the member was checked");
        member.answer(|| Err(GroupError::RebalanceInProgress), step);
        (member.session.waiting, member.session.has_synced) = (Some(token), true);
        if self.state == State::Stable {
            self.answer_sync(id, step);
        }
        Err(Stop::Parked)
    }

    pub(crate) fn heartbeat(&mut self, member: &Membership, step: &mut Step<'_>) -> Outcome {
        self.check_generation(member, step)?;
        match self.state {
            State::Preparing { .. } => Err(GroupError::RebalanceInProgress.into()),
            State::Empty | State::Completing | State::Stable => Ok(Answer::Done),
        }
    }

    /// Checks that the member belongs to the current generation, which counts as a sign of life.
    pub(crate) fn check_generation(&mut self, member: &Membership, step: &mut Step<'_>) -> Result<(), GroupError> {
        self.identify(&member.identity)?;
        if member.generation != self.generation {
            return Err(GroupError::IllegalGeneration);
        }
        self.members.get_mut(&member.identity.member_id).expect("the member was checked").keep_alive(step);
        Ok(())
    }

    /// Members commit before they join again, so only the second phase of a rebalance refuses commits.
    pub(crate) fn check_commit(&mut self, member: &Membership, step: &mut Step<'_>) -> Result<(), GroupError> {
        self.check_generation(member, step)?;
        if self.state == State::Completing { Err(GroupError::RebalanceInProgress) } else { Ok(()) }
    }

    /// An administrator may name a static member by its instance id alone.
    pub(crate) fn leave(&mut self, leaving: &[Identity], step: &mut Step<'_>) -> Vec<Result<(), GroupError>> {
        let find = |identity: &Identity| match &identity.instance_id {
            Some(instance_id) if identity.member_id.is_empty() => {
                self.holder_of(instance_id).cloned().ok_or(GroupError::UnknownMember)
            }
            _ => self.identify(identity).map(|()| identity.member_id.clone()),
        };
        let found: Vec<_> = leaving.iter().map(find).collect();
        self.remove(found.iter().flatten(), step);
        found.into_iter().map(|found| found.map(drop)).collect()
    }

    pub(crate) fn on_tick(&mut self, step: &mut Step<'_>) {
        let is_sync_over = self.sync_deadline.take_if(|deadline| step.is_due(*deadline)).is_some();
        let is_gone = |(_, member): &(&String, &Member)| {
            let Session { waiting, expires_at, has_synced } = member.session;
            (waiting.is_none() && step.is_due(expires_at)) || (is_sync_over && !has_synced)
        };
        let gone: Vec<String> = self.members.iter().filter(is_gone).map(|(id, _)| id.clone()).collect();
        self.remove(gone.iter(), step);
        self.complete_join_if_ready(step);
    }

    /// Ends the group: answers waiting members, and deletes the record.
    pub(crate) fn dissolve(&mut self, step: &mut Step<'_>) {
        self.members.values_mut().for_each(|member| member.answer(|| Err(GroupError::RebalanceInProgress), step));
        if self.is_stored {
            step.delete(&Key::Classic);
        }
    }

    pub(crate) fn store(&mut self, step: &mut Step<'_>) {
        (self.is_stored, self.changed_ms) = (true, step.now.unix_ms);
        step.put(&Key::Classic, &format::encode_classic(self));
    }

    fn identify(&self, identity: &Identity) -> Result<(), GroupError> {
        identify(identity, |id| self.members.get(id).map(|one| &one.instance_id), |instance| self.holder_of(instance))
    }

    fn holder_of(&self, instance_id: &str) -> Option<&String> {
        self.members.iter().find(|(_, member)| member.instance_id.as_deref() == Some(instance_id)).map(|(id, _)| id)
    }

    /// Changes the sizes of the members in memory and in the record, if that is allowed.
    fn resize(
        &mut self,
        memory: MemberMemory,
        stored_bytes: usize,
        by: Grower,
        step: &Step<'_>,
    ) -> Result<(), GroupError> {
        let max_bytes = step.max_classic_bytes();
        let fits = match by {
            // Assignments repeat the subscriptions, and cooperative members report them once more. Kafka's whole record is
            // smaller than this quarter by default. Metadata that names few topics needs less headroom.
            Grower::Newcomer => stored_bytes <= max_bytes / 4 || memory.bytes <= step.config.max_batch_bytes / 2,
            Grower::Admitted => stored_bytes <= max_bytes.max(self.stored_bytes),
        };
        if !fits {
            return Err(GroupError::GroupTooLarge);
        }
        self.charged_bytes = step.admit(self.charged_bytes, memory, by)?.max(self.charged_bytes);
        self.memory = memory;
        self.stored_bytes = stored_bytes;
        Ok(())
    }

    fn weigh(&mut self) {
        self.memory = MemberMemory {
            bytes: self.protocol_type.len() + self.members.iter().map(|(id, one)| one.bytes(id)).sum::<usize>(),
            expected_bytes: self.members.values().map(|one| one.expected_bytes).sum(),
        };
        if self.members.is_empty() {
            self.charged_bytes = self.memory.charge();
        }
        self.stored_bytes = self.members.iter().map(|(id, one)| one.stored_bytes(id)).sum();
    }

    fn rebalance_timeout_ms(&self) -> u32 {
        self.members.values().map(|member| member.rebalance_timeout_ms).max().unwrap_or(0)
    }

    fn remove<'a>(&mut self, ids: impl Iterator<Item = &'a String>, step: &mut Step<'_>) {
        let before = self.members.len();
        for mut member in ids.filter_map(|id| self.members.remove(id)) {
            member.answer(|| Err(GroupError::UnknownMember), step);
        }
        if self.members.len() == before {
            return;
        }
        self.weigh();
        let was_stable = self.state == State::Stable;
        self.prepare(false, step);
        if was_stable && !self.members.is_empty() {
            self.store(step);
        }
        self.complete_join_if_ready(step);
    }

    /// Enters the first phase of a rebalance, unless the group is in it. Each new member prolongs the initial delay.
    fn prepare(&mut self, has_new_member: bool, step: &mut Step<'_>) {
        let now = step.now.monotonic_ms;
        let delayed = now.saturating_add(step.config.initial_rebalance_delay_ms);
        let deadline = now.saturating_add(self.rebalance_timeout_ms().into());
        self.state = match self.state {
            State::Empty => State::Preparing { not_before: delayed, deadline },
            State::Preparing { not_before, deadline } if has_new_member && now < not_before => {
                State::Preparing { not_before: delayed, deadline }
            }
            State::Preparing { .. } => return,
            State::Completing | State::Stable => {
                self.members.values_mut().for_each(|one| one.answer(|| Err(GroupError::RebalanceInProgress), step));
                State::Preparing { not_before: 0, deadline }
            }
        };
        self.sync_deadline = None;
        step.wake(deadline);
    }

    /// Starts the next generation if all members have joined or the time is up.
    fn complete_join_if_ready(&mut self, step: &mut Step<'_>) {
        let State::Preparing { not_before, deadline } = self.state else { return };
        let has_joined = |member: &Member| member.session.waiting.is_some();
        if step.is_due(deadline) {
            // A static member keeps its place until its session ends.
            self.members.retain(|_, member| has_joined(member) || member.instance_id.is_some());
            self.weigh();
        } else if !(self.members.is_empty() || (step.is_due(not_before) && self.members.values().all(has_joined))) {
            return;
        }
        let old_leader = self.leader.take().filter(|id| self.members.get(id).is_some_and(has_joined));
        self.leader =
            old_leader.or_else(|| self.members.iter().find(|(_, one)| has_joined(one)).map(|(id, _)| id.clone()));
        if self.leader.is_none() && !self.members.is_empty() {
            let deadline = step.timer(self.rebalance_timeout_ms().max(1000));
            self.state = State::Preparing { not_before: 0, deadline };
            return;
        }
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.choose_protocol();
        self.state = if self.members.is_empty() { State::Empty } else { State::Completing };
        self.sync_deadline = (!self.members.is_empty()).then(|| step.timer(self.rebalance_timeout_ms()));
        self.store(step);
        for id in self.members.keys().cloned().collect::<Vec<_>>() {
            let joined = self.joined(&id);
            let member = self.members.get_mut(&id).expect("the id was just listed");
            (member.is_new, member.session.has_synced) = (false, false);
            member.answer(|| Ok(Answer::Joined(joined)), step);
        }
    }

    /// Each member votes for its first protocol that all support. Of those with most votes, the first by name wins.
    pub(crate) fn choose_protocol(&self) -> Option<String> {
        let is_common =
            |name: &&String| self.members.values().all(|member| member.protocols.iter().any(|one| one.name == **name));
        let first = self.members.values().next()?;
        let common: BTreeSet<&String> = first.protocols.iter().map(|one| &one.name).filter(is_common).collect();
        let mut votes = BTreeMap::<&String, usize>::new();
        for member in self.members.values() {
            let choice = member.protocols.iter().map(|one| &one.name).find(|name| common.contains(name))?;
            *votes.entry(choice).or_default() += 1;
        }
        votes.into_iter().rev().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.clone())
    }

    fn joined(&self, id: &str) -> Joined {
        let entry = |(id, member): (&String, &Member)| {
            let identity = Identity { member_id: id.clone(), instance_id: member.instance_id.clone() };
            (identity, member.metadata(self.protocol.as_deref()))
        };
        let is_leader = self.leader.as_deref() == Some(id);
        Joined {
            member_id: id.to_owned(),
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone().unwrap_or_default(),
            leader: self.leader.clone().unwrap_or_default(),
            members: if is_leader { self.members.iter().map(entry).collect() } else { Vec::new() },
            skips_assignment: false,
        }
    }

    fn answer_sync(&mut self, id: &str, step: &mut Step<'_>) {
        let Some(member) = self.members.get_mut(id) else { return };
        let (protocol_type, protocol, assignment) = (&self.protocol_type, &self.protocol, member.assignment.clone());
        let synced = || Answer::Synced {
            protocol_type: protocol_type.clone(),
            protocol: protocol.clone().unwrap_or_default(),
            assignment,
        };
        member.answer(|| Ok(synced()), step);
    }
}
