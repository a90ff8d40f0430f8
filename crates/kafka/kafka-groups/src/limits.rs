//! How large the members of a group may become: in their tenant's memory, and in one atomic batch of the log.
//!
//! A limit refuses the newcomer. Those that were admitted must still be able to rebalance, although that makes their
//! metadata and their assignments grow, so they have headroom in both respects. In memory, it is charged when they join.
//! It depends only on their number and their subscriptions, so neither a rebalance nor a replay adds to it.

use crate::api::GroupError;
use crate::format::MAX_STRING_BYTES;
use crate::step::Step;

/// What a member is expected to take without its topics, and what each topic adds besides the copies of its name.
const EXPECTED_MEMBER_BYTES: usize = 1536;
const EXPECTED_TOPIC_BYTES: usize = 160;

/// A topic is named by the member itself, by its assignment, and twice by each of the two protocols of Java's consumer.
const COPIES_OF_A_NAME: usize = 6;

/// What the partitions of a group are expected to take.
const EXPECTED_PARTITIONS_BYTES: usize = 4096;

/// An upper bound of what the record of a classic group takes besides its members: the group id in two keys, the
/// protocol with its type, and the leader.
const CLASSIC_HEAD_BYTES: usize = 6 * MAX_STRING_BYTES;

/// Who makes a group grow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grower {
    Newcomer,
    Admitted,
}

/// The memory of one member, or the sum for several.
#[derive(Clone, Copy, Default)]
pub(crate) struct MemberMemory {
    pub(crate) bytes: usize,
    /// See [`expected_bytes`].
    pub(crate) expected_bytes: usize,
}

impl MemberMemory {
    /// Returns what the tenant is charged for a group with these members.
    pub(crate) fn charge(self) -> usize {
        match self.expected_bytes {
            0 => self.bytes,
            expected_bytes => self.bytes.max(expected_bytes + EXPECTED_PARTITIONS_BYTES),
        }
    }
}

/// Returns the memory that a member of these topics is expected to stay below in all its rebalances.
pub(crate) fn expected_bytes<'a>(topics: impl IntoIterator<Item = &'a String>) -> usize {
    let of_topic = |name: &String| EXPECTED_TOPIC_BYTES + COPIES_OF_A_NAME * name.len();
    EXPECTED_MEMBER_BYTES + topics.into_iter().map(of_topic).sum::<usize>()
}

impl Step<'_> {
    /// Checks that a group which is charged `charged_bytes` has room for these members, and returns their charge.
    pub(crate) fn admit(&self, charged_bytes: usize, members: MemberMemory, by: Grower) -> Result<usize, GroupError> {
        let room_bytes = match by {
            Grower::Newcomer => self.room_bytes,
            Grower::Admitted => self.admitted_room_bytes,
        };
        let charge = members.charge();
        if charge.saturating_sub(charged_bytes) <= room_bytes { Ok(charge) } else { Err(GroupError::GroupTooLarge) }
    }

    /// Returns the most that the members of a classic group may take in its record.
    pub(crate) fn max_classic_bytes(&self) -> usize {
        self.config.max_batch_bytes.saturating_sub(CLASSIC_HEAD_BYTES)
    }

    /// Returns whether records of this size are sure to be in one batch with those that the event has produced so far.
    pub(crate) fn fits_batch(&self, bytes: usize) -> bool {
        let so_far: usize = self.output.records.iter().map(|record| record.stored_bytes()).sum();
        so_far + bytes <= self.max_classic_bytes()
    }
}
