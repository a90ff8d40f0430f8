//! The consumer protocol of KIP-848, in which the coordinator assigns the partitions.
//!
//! Every change of members or subscriptions raises the group epoch and gives each member a new target. Members then
//! move towards their targets independently, one heartbeat at a time: a member first gives up what is not in its target,
//! then reaches the group epoch, and then gets each missing partition as soon as no other member holds it.
//!
//! Invariant: no partition is in `assigned` or `revoking` of two members.
//!
//! Each member is a record, and those of a rebalance may need several batches. If a crash leaves only the first of them,
//! the replay finds that the targets do not match, and rebalances again.

mod migration;

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{
    Answer, Assignment, ConsumerHeartbeat, ConsumerMember, Description, GroupError, Identity, Membership, Topic,
};
use crate::assignors::{self, Assignor};
use crate::format::{self, Key};
use crate::limits::{self, Grower, MemberMemory};
use crate::step::{Outcome, Step};

/// The epochs with which a member leaves for good, and for a restart under the same instance id.
const LEAVE: i32 = -1;
const LEAVE_STATIC: i32 = -2;

/// How long the lookup of a member's topics stays valid, by name and by regular expression.
const NAMES_REFRESH_MS: u64 = 2_000;
const REGEX_REFRESH_MS: u64 = 10_000;

/// The heartbeat interval of a member that waits for partitions.
const WAITING_INTERVAL_MS: u32 = 250;

/// Upper bounds of what a member, an item in one of its lists, and a partition take in memory.
const MEMBER_BYTES: usize = 1024;
const ITEM_BYTES: usize = 128;
const PARTITION_BYTES: usize = 96;

/// The same in the log. A topic and a partition may be in all three lists of partitions.
const STORED_MEMBER_BYTES: usize = 256;
const STORED_TOPIC_BYTES: usize = 24 + 3 * 20;
const STORED_PARTITION_BYTES: usize = 3 * 4;

#[derive(Default)]
pub(crate) struct ConsumerGroup {
    pub(crate) epoch: i32,
    /// When the epoch was last raised, which for an empty group is when it became empty.
    pub(crate) changed_ms: i64,
    members: BTreeMap<String, Member>,
    /// The members whose records are out of date. It is empty between events.
    changed: BTreeSet<String>,
    /// Set if the group has just been upgraded and has no record yet, so that the next member rebalances it in any case.
    /// It is what the partitions that the classic members hold take in the log.
    upgrade_bytes: Option<usize>,
    charged_bytes: usize,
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

    /// The memory without partitions.
    fn bytes(&self, group: &str) -> usize {
        MEMBER_BYTES
            + self.text_bytes(group)
            + ITEM_BYTES * (self.names.len() + self.topics.len() + self.protocols.len())
    }

    /// The size of the record without partitions.
    fn stored_bytes(&self, group: &str) -> usize {
        let lengths = 2 * self.names.len() + 6 * self.protocols.len();
        STORED_MEMBER_BYTES + self.text_bytes(group) + lengths + STORED_TOPIC_BYTES * self.topics.len()
    }

    fn text_bytes(&self, group: &str) -> usize {
        let optional = [&self.identity.instance_id, &self.rack_id, &self.regex].into_iter().flatten();
        let strings = optional.chain([&self.client.id, &self.client.host]).chain(&self.names).map(String::len);
        let topics = self.topics.iter().map(|topic| topic.name.len() + topic.full_name.len());
        let protocols = self.protocols.iter().map(|one| one.name.len() + one.metadata.len());
        let key = 3 * (group.len() + self.identity.member_id.len());
        key + strings.chain(topics).chain(protocols).sum::<usize>()
    }
}

fn partitions_of<'a>(members: impl Iterator<Item = &'a ConsumerMember>) -> usize {
    assignors::partition_counts(members).into_values().map(|count| count as usize).sum()
}

/// Returns an upper bound of the memory of a group with these members, once all partitions are assigned.
fn memory_of<'a>(members: impl Iterator<Item = &'a ConsumerMember> + Clone, group: &str) -> MemberMemory {
    memory_with_partitions(members.clone(), partitions_of(members), group)
}

fn memory_with_partitions<'a>(
    members: impl Iterator<Item = &'a ConsumerMember> + Clone,
    partitions: usize,
    group: &str,
) -> MemberMemory {
    MemberMemory {
        bytes: partitions * PARTITION_BYTES + members.clone().map(|member| member.bytes(group)).sum::<usize>(),
        expected_bytes: members.map(|member| limits::expected_bytes(&member.names)).sum(),
    }
}

/// Like [`memory_of`], for their records.
fn stored_bytes_of<'a>(members: impl Iterator<Item = &'a ConsumerMember> + Clone, group: &str) -> usize {
    partitions_of(members.clone()) * STORED_PARTITION_BYTES + members.map(|one| one.stored_bytes(group)).sum::<usize>()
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
        self.charged_bytes = memory_of(self.stored(), step.group).charge();
    }

    /// Repeats a rebalance whose records were not all stored.
    pub(crate) fn complete_rebalance(&mut self, step: &mut Step<'_>) {
        let members = Vec::from_iter(self.stored());
        if self.assignor().assign(&members).iter().ne(members.iter().map(|member| &member.target)) {
            self.rebalance(step);
            self.flush(step);
        }
    }

    pub(crate) fn release_memory(&mut self) {
        crate::committed::release_if_empty(&mut self.members);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.charged_bytes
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
        mut new: ConsumerMember,
        is_looked_up: bool,
        step: &mut Step<'_>,
    ) -> Result<(), GroupError> {
        let id = new.identity.member_id.clone();
        let old = old_id.map(|old_id| &self.members[old_id].stored);
        if old != Some(&new) {
            self.charged_bytes = match (self.charge_with(old_id, &new, step), old) {
                // The topics have grown by themselves. The member goes on with what it had, unless that is gone.
                (Err(_), Some(old)) if old.names == new.names && old.regex == new.regex => {
                    let is_left = |topic: &&Topic| new.topics.binary_search_by_key(&topic.id, |now| now.id).is_ok();
                    new.topics = old.topics.iter().filter(is_left).cloned().collect();
                    step.output.is_withholding = true;
                    self.charge_with(old_id, &new, step)?
                }
                (charge, _) => charge?,
            };
        }
        let needs_rebalance = old.is_none_or(|old| old.topics != new.topics || old.assignor != new.assignor);
        if old != Some(&new) {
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
        if self.upgrade_bytes.take().is_some() || needs_rebalance {
            self.rebalance(step);
        }
        Ok(())
    }

    /// Returns the charge for the group with `new` in the place of `old_id`, if it may be that large.
    fn charge_with(&self, old_id: Option<&String>, new: &ConsumerMember, step: &Step<'_>) -> Result<usize, GroupError> {
        let members = self.stored().filter(|other| Some(&other.identity.member_id) != old_id).chain([new]);
        let batch = step.config.max_batch_bytes;
        let partitions = partitions_of(members.clone());
        // One member may come to have all partitions. The last quarter is for those of the topics that it had before.
        let fits = new.stored_bytes(step.group) <= batch / 2
            && partitions * STORED_PARTITION_BYTES <= batch / 4
            && self
                .upgrade_bytes
                .is_none_or(|bytes| step.fits_batch(bytes + stored_bytes_of(members.clone(), step.group)));
        if !fits {
            return Err(GroupError::GroupTooLarge);
        }
        let by = if old_id.is_some() { Grower::Admitted } else { Grower::Newcomer };
        step.admit(self.charged_bytes, memory_with_partitions(members, partitions, step.group), by)
    }

    fn remove(&mut self, ids: Vec<String>, step: &mut Step<'_>) {
        if ids.is_empty() {
            return;
        }
        ids.iter().for_each(|id| drop(self.members.remove(id)));
        self.changed.extend(ids);
        self.charged_bytes = memory_of(self.stored(), step.group).charge();
        // The classic members that remain are about to rebalance under their own protocol.
        if !self.can_downgrade(step) {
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

    /// Writes the records of the members that have changed. Deletions come first, because a static member's successor has
    /// the same partitions.
    fn flush(&mut self, step: &mut Step<'_>) {
        let changed = std::mem::take(&mut self.changed).into_iter();
        let (present, gone): (Vec<_>, Vec<_>) = changed.partition(|id| self.members.contains_key(id));
        gone.into_iter().for_each(|id| step.delete(&Key::Member(id)));
        for id in present {
            let value = format::encode_member(&self.members[&id].stored);
            step.put(&Key::Member(id), &value);
        }
    }
}
