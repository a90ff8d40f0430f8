//! The members of one share group. This is a state machine without I/O.
//!
//! Every member is assigned all partitions of its topics, because the locks on records divide the work. So a member
//! never has to give a partition up, and no member waits for another one.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::api::TopicName;
use uuid::Uuid;

/// The epochs with which a member joins and leaves.
pub(super) const JOIN_EPOCH: i32 = 0;
pub(super) const LEAVE_EPOCH: i32 = -1;

pub(super) struct Membership {
    max_members: usize,
    /// Grows whenever a member joins, leaves or gets another assignment.
    pub(super) epoch: i32,
    pub(super) members: BTreeMap<String, Member>,
}

pub(super) struct Member {
    pub(super) epoch: i32,
    expires: Duration,
    pub(super) profile: Profile,
}

/// What a member has told about itself, and what its subscription amounts to.
#[derive(Clone, Default)]
pub(super) struct Profile {
    pub(super) client_id: String,
    pub(super) client_host: String,
    pub(super) rack: Option<String>,
    pub(super) subscribed: Vec<String>,
    /// The subscribed topics that exist.
    pub(super) assignment: Vec<AssignedTopic>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AssignedTopic {
    /// The name under which the member has subscribed.
    pub(super) name: String,
    pub(super) full_name: TopicName,
    pub(super) id: Uuid,
    pub(super) partitions: u32,
}

/// The answer to a heartbeat.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Beat {
    pub(super) epoch: i32,
    /// Whether the member does not know its assignment yet.
    pub(super) is_assignment_new: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeartbeatError {
    UnknownMember,
    /// The member claims an epoch that it was never given.
    Fenced,
    GroupFull {
        max_members: usize,
    },
}

impl Membership {
    pub(super) fn new(max_members: usize) -> Self {
        Self { max_members, epoch: 0, members: BTreeMap::new() }
    }

    /// Handles a heartbeat that does not leave. The member expires at `expires` unless it sends another one.
    pub(super) fn heartbeat(
        &mut self,
        id: &str,
        epoch: i32,
        profile: Profile,
        expires: Duration,
    ) -> Result<Beat, HeartbeatError> {
        let kept_epoch = match self.members.get(id) {
            None if epoch != JOIN_EPOCH => return Err(HeartbeatError::UnknownMember),
            None if self.members.len() >= self.max_members => {
                return Err(HeartbeatError::GroupFull { max_members: self.max_members });
            }
            None => None,
            Some(member) if epoch > member.epoch => return Err(HeartbeatError::Fenced),
            Some(member) => (member.profile.assignment == profile.assignment).then_some(member.epoch),
        };
        let current = kept_epoch.unwrap_or_else(|| self.next_epoch());
        self.members.insert(id.to_owned(), Member { epoch: current, expires, profile });
        // An older epoch means that the member has missed a response.
        Ok(Beat { epoch: current, is_assignment_new: current != epoch })
    }

    pub(super) fn leave(&mut self, id: &str) -> Result<(), HeartbeatError> {
        self.members.remove(id).ok_or(HeartbeatError::UnknownMember)?;
        self.next_epoch();
        Ok(())
    }

    /// Removes the members whose sessions have timed out.
    pub(super) fn expire(&mut self, now: Duration) {
        let before = self.members.len();
        self.members.retain(|_, member| member.expires > now);
        if self.members.len() < before {
            self.next_epoch();
        }
    }

    fn next_epoch(&mut self) -> i32 {
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        self.epoch
    }
}

impl Profile {
    /// An estimate of the memory that a member with this profile uses.
    pub(super) fn bytes(&self) -> usize {
        let topics: usize = self.subscribed.iter().map(|name| 128 + 2 * name.len()).sum();
        512 + self.client_id.len() + self.rack.as_ref().map_or(0, String::len) + topics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_MEMBERS: usize = 200;

    fn beat(group: &mut Membership, id: &str, epoch: i32, partitions: u32) -> Result<(i32, bool), HeartbeatError> {
        let full_name = TopicName::parse("t").unwrap();
        let assignment = vec![AssignedTopic { name: "t".to_owned(), full_name, id: Uuid::nil(), partitions }];
        let beat = group.heartbeat(id, epoch, Profile { assignment, ..Profile::default() }, Duration::from_secs(45))?;
        Ok((beat.epoch, beat.is_assignment_new))
    }

    #[test]
    fn a_member_is_sent_its_assignment_until_it_confirms_the_epoch() {
        let group = &mut Membership::new(MAX_MEMBERS);
        assert_eq!(beat(group, "a", 3, 1), Err(HeartbeatError::UnknownMember));
        assert_eq!(beat(group, "a", 0, 1), Ok((1, true)));
        assert_eq!(beat(group, "b", 0, 1), Ok((2, true)));
        assert_eq!(beat(group, "a", 1, 1), Ok((1, false)));
        assert_eq!(beat(group, "a", 1, 4), Ok((3, true)));
        assert_eq!(beat(group, "a", 1, 4), Ok((3, true)));
        assert_eq!(beat(group, "a", 3, 4), Ok((3, false)));
        assert_eq!(beat(group, "a", 4, 4), Err(HeartbeatError::Fenced));
        assert_eq!(beat(group, "a", 0, 4), Ok((3, true)));
    }

    #[test]
    fn members_that_leave_or_vanish_make_room() {
        let group = &mut Membership::new(MAX_MEMBERS);
        (0..MAX_MEMBERS).for_each(|index| _ = beat(group, &index.to_string(), 0, 1).unwrap());
        assert_eq!(beat(group, "late", 0, 1), Err(HeartbeatError::GroupFull { max_members: MAX_MEMBERS }));
        assert_eq!((group.leave("0"), group.leave("0")), (Ok(()), Err(HeartbeatError::UnknownMember)));
        assert_eq!(beat(group, "late", 0, 1), Ok((202, true)));
        group.expire(Duration::from_secs(44));
        assert_eq!(group.members.len(), MAX_MEMBERS);
        group.expire(Duration::from_secs(45));
        assert_eq!(beat(group, "late", 202, 1), Err(HeartbeatError::UnknownMember));
    }
}
