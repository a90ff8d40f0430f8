//! The consumer protocol of KIP-848, in which the coordinator assigns the partitions.
//!
//! Every change of members or subscriptions raises the group epoch and gives each member a new target. Members then
//! move towards their targets independently, one heartbeat at a time: a member first gives up what is not in its target,
//! then reaches the group epoch, and then gets each missing partition as soon as no other member holds it.
//!
//! Invariant: no partition is in `assigned` or `revoking` of two members.

mod migration;

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{
    Answer, Assignment, ConsumerHeartbeat, ConsumerMember, Description, GroupError, Identity, Membership, Topic,
};
use crate::assignors::{self, Assignor};
use crate::format::{self, Key};
use crate::step::{Outcome, Step};

/// The epochs with which a member leaves for good, and for a restart under the same instance id.
const LEAVE: i32 = -1;
const LEAVE_STATIC: i32 = -2;

/// How long the lookup of a member's topics stays valid, by name and by regular expression.
const NAMES_REFRESH_MS: u64 = 2_000;
const REGEX_REFRESH_MS: u64 = 10_000;

/// The heartbeat interval of a member that waits for partitions.
const WAITING_INTERVAL_MS: u32 = 250;

/// Upper bounds of what a member, an item in one of its lists, and a partition take in memory and in the log.
const MEMBER_BYTES: usize = 1024;
const ITEM_BYTES: usize = 128;
const PARTITION_BYTES: usize = 96;

#[derive(Default)]
pub(crate) struct ConsumerGroup {
    pub(crate) epoch: i32,
    /// When the epoch was last raised, which for an empty group is when it became empty.
    pub(crate) changed_ms: i64,
    members: BTreeMap<String, Member>,
    /// The members whose records are out of date. It is empty between events.
    changed: BTreeSet<String>,
    /// The group has just been upgraded and has no record yet, so the next member rebalances it in any case.
    needs_rebalance: bool,
    bytes: usize,
}

#[derive(Default)]
struct Member {
    stored: ConsumerMember,
    expires_at: u64,
    /// When the member is removed unless it has given up its partitions or, under the classic protocol, has rebalanced.
    deadline: Option<u64>,
    /// When its topics must be looked up again.
    refresh_at: u64,
}

/// Checks the rules that a heartbeat must satisfy whatever the state of its group.
pub(crate) fn validate(heartbeat: &ConsumerHeartbeat) -> Result<(), GroupError> {
    let Membership { identity, generation: epoch } = &heartbeat.member;
    let is_joining = *epoch == 0;
    let rules = [
        (identity.member_id.is_empty(), "the member id is empty"),
        (identity.instance_id.as_deref() == Some(""), "the instance id is empty"),
        (*epoch < LEAVE_STATIC, "the member epoch is invalid"),
        (*epoch == LEAVE_STATIC && identity.instance_id.is_none(), "only a static member can leave with epoch -2"),
        (is_joining && heartbeat.rebalance_timeout_ms.is_none(), "a joining member must give its rebalance timeout"),
        (is_joining && heartbeat.names.is_none() && heartbeat.regex.is_none(), "a joining member must subscribe"),
        (is_joining && heartbeat.owned.iter().flatten().next().is_some(), "a joining member cannot own partitions"),
    ];
    rules.into_iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, why)| Err(GroupError::InvalidRequest(why)))
}

impl ConsumerMember {
    pub fn is_classic(&self) -> bool {
        !self.protocols.is_empty()
    }

    /// The size without partitions.
    fn bytes(&self, group: &str) -> usize {
        let optional = [&self.identity.instance_id, &self.rack_id, &self.regex].into_iter().flatten();
        let strings = optional.chain([&self.client.id, &self.client.host]).map(String::len);
        let names = self.names.iter().map(|name| ITEM_BYTES + name.len());
        let topics = self.topics.iter().map(|topic| ITEM_BYTES + topic.name.len() + topic.full_name.len());
        let protocols = self.protocols.iter().map(|one| ITEM_BYTES + one.name.len() + one.metadata.len());
        let key = 3 * (group.len() + self.identity.member_id.len());
        MEMBER_BYTES + key + strings.chain(names).chain(topics).chain(protocols).sum::<usize>()
    }
}

/// Returns an upper bound of the size of a group with these members, once all partitions are assigned.
fn bytes_of<'a>(members: impl Iterator<Item = &'a ConsumerMember> + Clone, group: &str) -> usize {
    let partitions = assignors::partition_counts(members.clone()).into_values().map(|count| count as usize);
    members.map(|member| member.bytes(group)).chain(partitions.map(|count| count * PARTITION_BYTES)).sum()
}

impl ConsumerGroup {
    /// Builds a group from what is stored about it. [`Self::start`] must follow.
    pub(crate) fn restore(epoch: i32, changed_ms: i64, members: impl Iterator<Item = ConsumerMember>) -> Self {
        let member =
            |stored: ConsumerMember| (stored.identity.member_id.clone(), Member { stored, ..Member::default() });
        Self { epoch, changed_ms, members: members.map(member).collect(), ..Self::default() }
    }

    pub(crate) fn start(&mut self, step: &mut Step<'_>) {
        for member in self.members.values_mut() {
            member.expires_at = step.timer(member.stored.session_timeout_ms);
            let is_revoking = !member.stored.revoking.is_empty();
            member.deadline = is_revoking.then(|| step.timer(member.stored.rebalance_timeout_ms));
        }
        self.bytes = bytes_of(self.stored(), step.group);
    }

    pub(crate) fn release_memory(&mut self) {
        crate::committed::release_if_empty(&mut self.members);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the topics of each member.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &Topic> {
        self.stored().flat_map(|member| &member.topics)
    }

    pub(crate) fn state_name(&self) -> &'static str {
        match self.members.len() {
            0 => "Empty",
            _ if self.stored().all(|one| one.epoch == self.epoch && one.assigned == one.target) => "Stable",
            _ => "Reconciling",
        }
    }

    pub(crate) fn describe(&self) -> Description {
        let members = self.stored().cloned().collect();
        Description::Consumer { state: self.state_name(), epoch: self.epoch, assignor: self.assignor(), members }
    }

    pub(crate) fn heartbeat(&mut self, heartbeat: ConsumerHeartbeat, step: &mut Step<'_>) -> Outcome {
        let Membership { identity, generation: epoch } = heartbeat.member.clone();
        let id = &identity.member_id;
        let old_id = match epoch {
            0 => self.predecessor_of(&identity)?,
            _ => Some(self.find(&identity)?.identity.member_id.clone()),
        };
        let old = old_id.as_ref().map(|old_id| self.members.get_mut(old_id).expect("the member was just found"));
        let mut is_refresh_due = true;
        if let Some(old) = old.filter(|_| epoch != 0) {
            let stored = &mut old.stored;
            // A member that has missed the answer with its new epoch may go on if it holds nothing that it should not.
            let has_missed_answer = epoch == stored.previous_epoch
                && stored.epoch > 0
                && heartbeat.owned.as_ref().is_some_and(|owned| owned.is_subset(&stored.assigned));
            match epoch {
                _ if stored.is_classic() => return Err(GroupError::UnknownMember.into()),
                LEAVE | LEAVE_STATIC => return Ok(self.leave_with(id, epoch, step)),
                _ if epoch == stored.epoch || has_missed_answer => {}
                _ => return Err(GroupError::FencedMemberEpoch.into()),
            }
            old.expires_at = step.timer(stored.session_timeout_ms);
            is_refresh_due = old.refresh_at <= step.now.monotonic_ms;
        }

        let ConsumerHeartbeat { rack_id, rebalance_timeout_ms, names, regex, assignor, owned, .. } = heartbeat;
        let has_fields = rack_id.is_some() || rebalance_timeout_ms.is_some() || assignor.is_some();
        if is_refresh_due || has_fields || names.is_some() || regex.is_some() {
            let mut new = old_id.as_ref().map(|old_id| self.members[old_id].stored.clone()).unwrap_or_default();
            if epoch == 0 {
                new = ConsumerMember {
                    identity: identity.clone(),
                    session_timeout_ms: heartbeat.session_timeout_ms,
                    heartbeat_interval_ms: heartbeat.heartbeat_interval_ms,
                    target: new.target,
                    assigned: new.assigned,
                    ..ConsumerMember::default()
                };
            }
            let is_same = names.as_ref().is_none_or(|names| *names == new.names)
                && regex.as_ref().is_none_or(|regex| regex == new.regex.as_deref().unwrap_or_default());
            new.client = heartbeat.client;
            new.rack_id = rack_id.or(new.rack_id);
            new.rebalance_timeout_ms = rebalance_timeout_ms.unwrap_or(new.rebalance_timeout_ms);
            new.assignor = assignor.or(new.assignor);
            new.names = names.unwrap_or(new.names);
            new.regex = regex.or(new.regex).filter(|regex| !regex.is_empty());
            let is_looked_up = is_refresh_due || !is_same;
            if is_looked_up {
                new.topics = step.topics(&new.names, new.regex.as_ref())?;
            }
            self.replace(old_id.as_ref(), new, is_looked_up, step)?;
        }

        let owned = if epoch == 0 { Some(Assignment::new()) } else { owned };
        let has_changed = self.reconcile(id, owned.as_ref(), step);
        self.flush(step);
        let member = &self.members[id].stored;
        let is_waiting = member.assigned != member.target && member.revoking.is_empty();
        let interval_ms = if is_waiting { WAITING_INTERVAL_MS } else { u32::MAX };
        Ok(Answer::Reconciled {
            epoch: member.epoch,
            heartbeat_interval_ms: member.heartbeat_interval_ms.min(interval_ms),
            // A client reports its partitions after any error, so it also gets an assignment that it may have missed.
            assignment: (has_changed || owned.is_some()).then(|| member.assigned.clone()),
        })
    }

    /// Checks the member and epoch of a request for offsets.
    pub(crate) fn check_epoch(&self, member: &Membership) -> Result<(), GroupError> {
        match self.find(&member.identity)? {
            stored if stored.epoch == member.generation && stored.epoch >= 0 => Ok(()),
            stored if stored.is_classic() => Err(GroupError::IllegalGeneration),
            _ => Err(GroupError::StaleMemberEpoch),
        }
    }

    /// Removes members of either protocol. An administrator may name a static member by its instance id alone.
    pub(crate) fn leave(&mut self, leaving: &[Identity], step: &mut Step<'_>) -> Vec<Result<(), GroupError>> {
        let find = |identity: &Identity| match &identity.instance_id {
            Some(instance_id) if identity.member_id.is_empty() => {
                self.holder_of(instance_id).cloned().ok_or(GroupError::UnknownMember)
            }
            _ => self.find(identity).map(|_| identity.member_id.clone()),
        };
        let found: Vec<_> = leaving.iter().map(find).collect();
        self.remove(found.iter().flatten().cloned().collect(), step);
        found.into_iter().map(|found| found.map(drop)).collect()
    }

    pub(crate) fn on_tick(&mut self, step: &mut Step<'_>) {
        let is_gone = |(_, member): &(&String, &Member)| {
            step.is_due(member.deadline.map_or(member.expires_at, |deadline| deadline.min(member.expires_at)))
        };
        let gone = self.members.iter().filter(is_gone).map(|(id, _)| id.clone()).collect();
        self.remove(gone, step);
    }

    /// Deletes the records of the group and its members.
    pub(crate) fn dissolve(&self, step: &mut Step<'_>) {
        self.members.keys().for_each(|id| step.delete(&Key::Member(id.clone())));
        step.delete(&Key::Consumer);
    }

    fn stored(&self) -> impl Iterator<Item = &ConsumerMember> + Clone {
        self.members.values().map(|member| &member.stored)
    }

    fn find(&self, identity: &Identity) -> Result<&ConsumerMember, GroupError> {
        let instance_of = |id: &str| self.members.get(id).map(|member| &member.stored.identity.instance_id);
        crate::classic::identify(identity, instance_of, |instance_id| self.holder_of(instance_id))?;
        Ok(&self.members[&identity.member_id].stored)
    }

    fn holder_of(&self, instance_id: &str) -> Option<&String> {
        let holder = self.stored().find(|member| member.identity.instance_id.as_deref() == Some(instance_id));
        holder.map(|member| &member.identity.member_id)
    }

    /// Returns the member whose place a joining member takes: itself, or the one that had its instance id.
    fn predecessor_of(&self, identity: &Identity) -> Result<Option<String>, GroupError> {
        let itself = self.members.contains_key(&identity.member_id);
        let Some(holder) = identity.instance_id.as_deref().and_then(|instance_id| self.holder_of(instance_id)) else {
            return Ok(itself.then(|| identity.member_id.clone()));
        };
        let stored = &self.members[holder].stored;
        // A classic static member never announces that it leaves.
        let is_released = !itself && (stored.epoch == LEAVE_STATIC || stored.is_classic());
        if *holder == identity.member_id || is_released {
            return Ok(Some(holder.clone()));
        }
        Err(GroupError::UnreleasedInstance)
    }

    fn leave_with(&mut self, id: &str, epoch: i32, step: &mut Step<'_>) -> Answer {
        match self.members.get_mut(id) {
            Some(member) if epoch == LEAVE_STATIC => {
                member.stored.epoch = LEAVE_STATIC;
                member.stored.revoking.clear();
                (member.deadline, member.expires_at) = (None, step.timer(member.stored.session_timeout_ms));
                self.changed.insert(id.to_owned());
                self.flush(step);
            }
            _ => self.remove(vec![id.to_owned()], step),
        }
        Answer::Reconciled { epoch, heartbeat_interval_ms: 0, assignment: None }
    }

    /// Adds a member or puts it in the place of `old_id`, and rebalances if that changes the input of the assignor.
    fn replace(
        &mut self,
        old_id: Option<&String>,
        new: ConsumerMember,
        is_looked_up: bool,
        step: &mut Step<'_>,
    ) -> Result<(), GroupError> {
        let id = new.identity.member_id.clone();
        let old = old_id.map(|old_id| &self.members[old_id].stored);
        let is_changed = old != Some(&new);
        let needs_rebalance = old.is_none_or(|old| old.topics != new.topics || old.assignor != new.assignor);
        if is_changed {
            let others = self.stored().filter(|other| Some(&other.identity.member_id) != old_id);
            let bytes = bytes_of(others.chain([&new]), step.group);
            step.allow_rejoining(old.map_or(0, |old| old.bytes(step.group)), new.bytes(step.group));
            step.admit_members(self.bytes, bytes)?;
            self.bytes = bytes;
            self.changed.extend(old_id.cloned().into_iter().chain([id.clone()]));
        }
        let mut member = old_id.and_then(|old_id| self.members.remove(old_id)).unwrap_or_default();
        if is_looked_up {
            let valid_ms = if new.regex.is_some() { REGEX_REFRESH_MS } else { NAMES_REFRESH_MS };
            member.refresh_at = step.now.monotonic_ms.saturating_add(valid_ms);
        }
        if new.epoch == 0 {
            member.deadline = None;
        }
        member.expires_at = step.timer(new.session_timeout_ms);
        member.stored = new;
        self.members.insert(id, member);
        if std::mem::take(&mut self.needs_rebalance) || needs_rebalance {
            self.rebalance(step);
        }
        Ok(())
    }

    fn remove(&mut self, ids: Vec<String>, step: &mut Step<'_>) {
        if ids.is_empty() {
            return;
        }
        ids.iter().for_each(|id| drop(self.members.remove(id)));
        self.changed.extend(ids);
        self.bytes = bytes_of(self.stored(), step.group);
        // The classic members that remain are about to rebalance under their own protocol.
        if !self.can_downgrade() {
            self.rebalance(step);
        }
        self.flush(step);
    }

    /// Returns the assignor that most members ask for.
    fn assignor(&self) -> Assignor {
        let votes = |assignor| self.stored().filter(|member| member.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    fn rebalance(&mut self, step: &mut Step<'_>) {
        (self.epoch, self.changed_ms) = (self.epoch.checked_add(1).unwrap_or(1), step.now.unix_ms);
        step.put(&Key::Consumer, &format::encode_consumer(self));
        let targets = self.assignor().assign(&self.stored().collect::<Vec<_>>());
        for ((id, member), target) in self.members.iter_mut().zip(targets) {
            if member.stored.target != target {
                member.stored.target = target;
                self.changed.insert(id.clone());
            }
        }
    }

    /// Returns the partitions of a member's target that it lacks and that nobody holds.
    fn available_for(&self, member: &ConsumerMember) -> Assignment {
        let mut available = &member.target - &member.assigned;
        if !available.is_empty() {
            for held in self.stored().flat_map(|other| other.assigned.iter().chain(&other.revoking)) {
                available.remove(held);
            }
        }
        available
    }

    /// Moves a member towards its target, and returns whether its assignment or epoch has changed. `owned` is what the
    /// member says that it holds.
    fn reconcile(&mut self, id: &str, owned: Option<&Assignment>, step: &mut Step<'_>) -> bool {
        let is_released = |partitions: &Assignment| owned.is_some_and(|owned| owned.is_disjoint(partitions));
        let member = self.members.get_mut(id).expect("the member was checked");
        let stored = &mut member.stored;
        let mut has_changed = !stored.revoking.is_empty();
        if has_changed && !is_released(&stored.revoking) {
            return false;
        }
        (stored.revoking, member.deadline) = (&stored.assigned - &stored.target, None);
        if !stored.revoking.is_empty() {
            stored.assigned = &stored.assigned & &stored.target;
            self.changed.insert(id.to_owned());
            if !is_released(&stored.revoking) {
                member.deadline = Some(step.timer(stored.rebalance_timeout_ms));
                return true;
            }
            stored.revoking.clear();
            has_changed = true;
        }
        if stored.epoch != self.epoch {
            (stored.previous_epoch, stored.epoch, has_changed) = (stored.epoch, self.epoch, true);
        }
        let mut available = self.available_for(&self.members[id].stored);
        if has_changed || !available.is_empty() {
            self.members.get_mut(id).expect("the member was checked").stored.assigned.append(&mut available);
            self.changed.insert(id.to_owned());
            return true;
        }
        false
    }

    /// Writes the records of the members that have changed.
    fn flush(&mut self, step: &mut Step<'_>) {
        for id in std::mem::take(&mut self.changed) {
            match self.members.get(&id) {
                Some(member) => step.put(&Key::Member(id), &format::encode_member(&member.stored)),
                None => step.delete(&Key::Member(id)),
            }
        }
    }
}
