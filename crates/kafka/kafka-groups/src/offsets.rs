//! The committed offsets of one group, and those that open transactions have staged.
//!
//! Of two offsets for a partition, the one that arrived later wins, in whichever order their transactions end. So when
//! an offset takes effect, those that were staged before it are discarded.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{Commit, FetchedOffset, GroupError, Offset, Partition, TopicId};
use crate::committed::{Committed, StoredOffset, release_if_empty};
use crate::format::{self, Key};
use crate::step::Step;

/// An estimate of the memory of a staged offset without its strings.
const STAGED_BYTES: usize = 224;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StagedOffset {
    /// Orders the staged offsets of one partition by their arrival.
    pub(crate) sequence: i64,
    pub(crate) stored: StoredOffset,
}

#[derive(Default)]
pub(crate) struct Offsets {
    committed: Committed,
    /// The offsets of open transactions, by partition and producer id.
    staged: BTreeMap<(Partition, i64), StagedOffset>,
    staged_bytes: usize,
}

fn bytes_of(partition: &Partition, offset: &Offset) -> usize {
    STAGED_BYTES + partition.topic.len() + offset.metadata.len()
}

impl Offsets {
    pub(crate) fn is_empty(&self) -> bool {
        self.committed.is_empty() && self.staged.is_empty()
    }

    pub(crate) fn has_staged(&self) -> bool {
        !self.staged.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.committed.bytes() + self.staged_bytes
    }

    pub(crate) fn committed(&self) -> &Committed {
        &self.committed
    }

    /// Returns the topics of the offsets, some of them more than once.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &str> {
        let staged = self.staged.keys().map(|(partition, _)| partition.topic.as_str());
        self.committed.topics().map(|(topic, _)| topic).chain(staged)
    }

    /// Changes a committed offset in memory only.
    pub(crate) fn set(&mut self, partition: &Partition, stored: Option<StoredOffset>) {
        match stored {
            Some(stored) => self.committed.insert(partition, stored),
            None => self.committed.remove(partition),
        }
    }

    /// Changes a staged offset in memory only.
    pub(crate) fn set_staged(&mut self, partition: &Partition, producer_id: i64, staged: Option<StagedOffset>) {
        self.staged_bytes += staged.as_ref().map_or(0, |new| bytes_of(partition, &new.stored.offset));
        let key = (partition.clone(), producer_id);
        let old = match staged {
            Some(staged) => self.staged.insert(key, staged),
            None => self.staged.remove(&key),
        };
        release_if_empty(&mut self.staged);
        self.staged_bytes -= old.map_or(0, |old| bytes_of(partition, &old.stored.offset));
    }

    pub(crate) fn commit(&mut self, commit: Commit, step: &mut Step<'_>) -> Result<(), GroupError> {
        let commit_ms = step.now.unix_ms;
        let expire_ms = commit.retention_ms.map(|retention_ms| commit_ms.saturating_add_unsigned(retention_ms));
        let stored = |(partition, offset)| (partition, StoredOffset { offset, commit_ms, expire_ms, is_copy: false });
        let offsets: Vec<_> = commit.offsets.into_iter().map(stored).collect();
        // An offset that is staged for a partition with a committed one is charged only until its transaction ends.
        // It is always admitted once, so that transactional consumers go on when there is no room.
        let staged_growth = |(partition, new): &(Partition, StoredOffset)| {
            let old = self.committed.get(partition).filter(|_| self.staged_of(partition).nth(1).is_none());
            bytes_of(partition, &new.offset).saturating_sub(old.map_or(0, |old| bytes_of(partition, &old.offset)))
        };
        let growth = match commit.staging {
            Some(_) => offsets.iter().map(staged_growth).sum(),
            None => self.committed.growth(&offsets),
        };
        if growth > step.offset_room_bytes {
            return Err(GroupError::TooManyOffsets);
        }
        for (partition, stored) in offsets {
            let Some(staging) = commit.staging else {
                self.store(&partition, stored, step);
                self.unstage(&partition, |_, _| true, step);
                continue;
            };
            let last = self.staged_of(&partition).map(|(_, staged)| staged.sequence).max();
            let staged = StagedOffset { sequence: last.map_or(0, |last| last.saturating_add(1)), stored };
            step.put(&Key::Staged(partition.clone(), staging.producer_id), &format::encode_staged(&staged));
            self.set_staged(&partition, staging.producer_id, Some(staged));
        }
        Ok(())
    }

    pub(crate) fn follow(
        &mut self,
        mut copies: Vec<(Partition, StoredOffset)>,
        step: &mut Step<'_>,
    ) -> Result<(), GroupError> {
        copies
            .retain(|(at, new)| self.committed.get(at).is_none_or(|old| old.commit_ms <= new.commit_ms && old != *new));
        if self.committed.growth(&copies) > step.offset_room_bytes {
            return Err(GroupError::TooManyOffsets);
        }
        copies.into_iter().for_each(|(partition, stored)| self.store(&partition, stored, step));
        Ok(())
    }

    /// The producer's own record is deleted last, so that a repetition completes what a crash has interrupted.
    pub(crate) fn end_transaction(&mut self, producer_id: i64, is_committed: bool, step: &mut Step<'_>) {
        let own = self.staged.iter().filter(|((_, producer), _)| *producer == producer_id);
        let own: Vec<_> = own.map(|((partition, _), staged)| (partition.clone(), staged.clone())).collect();
        for (partition, StagedOffset { sequence, stored }) in own {
            if is_committed {
                self.unstage(&partition, |_, other| other.sequence < sequence, step);
                self.store(&partition, stored, step);
            }
            self.unstage(&partition, |producer, _| producer == producer_id, step);
        }
    }

    pub(crate) fn fetch(&self, partitions: Option<Vec<Partition>>) -> Vec<FetchedOffset> {
        let fetch = |partition: Partition| FetchedOffset {
            committed: self.committed.get(&partition).map(|stored| stored.offset),
            is_unstable: self.staged_of(&partition).next().is_some(),
            partition,
        };
        partitions.unwrap_or_else(|| self.committed.iter().map(|(at, _)| at).collect()).into_iter().map(fetch).collect()
    }

    pub(crate) fn delete(&mut self, partition: &Partition, step: &mut Step<'_>) {
        if self.committed.get(partition).is_some() {
            step.delete(&Key::Offset(partition.clone()));
            self.set(partition, None);
        }
        self.unstage(partition, |_, _| true, step);
    }

    /// Staged offsets stay, because they may be for a new topic of the same name.
    pub(crate) fn delete_topics(&mut self, topics: &BTreeSet<TopicId>, step: &mut Step<'_>) {
        let doomed = self.committed.iter().filter(|(_, stored)| topics.contains(&stored.offset.topic_id));
        for partition in doomed.map(|(partition, _)| partition).collect::<Vec<_>>() {
            self.set(&partition, None);
            step.delete(&Key::Offset(partition));
        }
    }

    pub(crate) fn delete_all(&mut self, step: &mut Step<'_>) {
        let Offsets { committed, staged, .. } = std::mem::take(self);
        committed.iter().for_each(|(partition, _)| step.delete(&Key::Offset(partition)));
        staged.into_keys().for_each(|(partition, producer_id)| step.delete(&Key::Staged(partition, producer_id)));
    }

    /// Deletes the offsets whose retention has passed, unless their topic is in use or a transaction is open for them.
    pub(crate) fn expire(&mut self, is_used: impl Fn(&str) -> bool, empty_since_ms: Option<i64>, step: &mut Step<'_>) {
        let has_expired = |partition: &Partition, stored: &StoredOffset| {
            let since_ms = stored.commit_ms.max(empty_since_ms.unwrap_or(i64::MIN));
            let retention_ms = match stored.expire_ms {
                Some(expire_ms) => expire_ms.saturating_sub(stored.commit_ms),
                None => i64::try_from(step.config.offsets_retention_ms).unwrap_or(i64::MAX),
            };
            since_ms.saturating_add(retention_ms) <= step.now.unix_ms - step.now.doubt_ms
                && !is_used(&partition.topic)
                && self.staged_of(partition).next().is_none()
        };
        let expired = self.committed.iter().filter(|(partition, stored)| has_expired(partition, stored));
        for partition in expired.map(|(partition, _)| partition).collect::<Vec<_>>() {
            self.delete(&partition, step);
        }
    }

    fn store(&mut self, partition: &Partition, stored: StoredOffset, step: &mut Step<'_>) {
        if !stored.is_copy && self.committed.get(partition).is_none_or(|old| old.offset != stored.offset) {
            step.moved_since_ms = Some(stored.commit_ms.min(step.moved_since_ms.unwrap_or(i64::MAX)));
        }
        step.put(&Key::Offset(partition.clone()), &format::encode_offset(&stored));
        self.set(partition, Some(stored));
    }

    fn staged_of(&self, partition: &Partition) -> impl Iterator<Item = (i64, &StagedOffset)> + use<'_> {
        let range =
            self.has_staged().then(|| self.staged.range((partition.clone(), i64::MIN)..=(partition.clone(), i64::MAX)));
        range.into_iter().flatten().map(|((_, producer_id), staged)| (*producer_id, staged))
    }

    fn unstage(&mut self, partition: &Partition, is_chosen: impl Fn(i64, &StagedOffset) -> bool, step: &mut Step<'_>) {
        let chosen = self.staged_of(partition).filter(|(producer_id, staged)| is_chosen(*producer_id, staged));
        for producer_id in chosen.map(|(producer_id, _)| producer_id).collect::<Vec<_>>() {
            step.delete(&Key::Staged(partition.clone(), producer_id));
            self.set_staged(partition, producer_id, None);
        }
    }
}
