//! How large the members of a group may become: in their tenant's memory, and in one atomic batch of the log.
//!
//! A limit refuses the newcomer. Those that were admitted must still be able to rebalance, although that makes their
//! metadata and their assignments grow, so they have headroom in both respects.

use crate::api::GroupError;
use crate::format::MAX_STRING_BYTES;
use crate::step::Step;

/// When their tenant has no room, admitted members may grow to this many times the size for which it last had some.
const HEADROOM: usize = 8;

/// An upper bound of what the record of a classic group takes besides its members: the group id in two keys, the
/// protocol with its type, and the leader.
const CLASSIC_HEAD_BYTES: usize = 6 * MAX_STRING_BYTES;

/// Who makes a group grow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grower {
    Newcomer,
    Admitted,
}

/// The memory of a group's members.
#[derive(Clone, Copy, Default)]
pub(crate) struct MemberMemory {
    bytes: usize,
    /// The size up to which admitted members need no room.
    assured_bytes: usize,
}

impl MemberMemory {
    /// Returns the memory of members that are not asked for room, as after a replay.
    pub(crate) fn granted(bytes: usize) -> Self {
        Self { bytes, assured_bytes: HEADROOM * bytes }
    }

    pub(crate) fn bytes(self) -> usize {
        self.bytes
    }

    /// Changes the size if that is allowed.
    pub(crate) fn resize(&mut self, bytes: usize, by: Grower, step: &Step<'_>) -> Result<(), GroupError> {
        match bytes.saturating_sub(self.bytes) {
            0 => self.shrink(bytes),
            growth if growth <= step.room_bytes => *self = Self::granted(bytes),
            _ if by == Grower::Admitted && bytes <= self.assured_bytes => self.bytes = bytes,
            _ => return Err(GroupError::GroupTooLarge),
        }
        Ok(())
    }

    pub(crate) fn shrink(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.assured_bytes = self.assured_bytes.min(HEADROOM * bytes);
    }
}

impl Step<'_> {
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
