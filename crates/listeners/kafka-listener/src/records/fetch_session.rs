//! Fetch sessions (KIP-227): requests and answers name only the partitions that have changed.
//!
//! A session ends with its connection. A client that comes back is told so, and sends a full request.

use std::collections::BTreeMap;

use broker::api::{Charge, LogOffsets, NO_TENANT, Purpose};
use runtime::random;

use super::fetch_response::PartitionAnswer;
use super::partition::{PartitionKey, TopicKey};
use super::requests::{FetchPartition, FetchRequest};
use crate::{Code, Cx};

/// The epochs of full requests: one that opens a session, and one that wants none.
const OPENING: i32 = 0;
const SESSIONLESS: i32 = -1;

/// Estimates of memory. They include what a request of the session takes while it waits.
const TOPIC_BYTES: usize = 2048;
const PARTITION_BYTES: usize = 640;

/// About as many as one full request can name.
const MAX_PARTITIONS: usize = 50_000;

pub(super) struct Session {
    pub(super) id: i32,
    next_epoch: i32,
    version: i16,
    pub(super) is_incremental: bool,
    pub(super) partitions: usize,
    topics: BTreeMap<TopicKey, BTreeMap<i32, Followed>>,
    memory: Charge,
}

struct Followed {
    wanted: FetchPartition,
    /// The offsets in the last answer for the partition, unless that was an error.
    told: Option<LogOffsets>,
}

/// Applies a request to the session of its connection.
pub(super) fn apply(slot: &mut Option<Session>, cx: &Cx, request: &FetchRequest) -> Result<(), Code> {
    let mut session = match (request.session_epoch, slot.take().filter(|session| session.id == request.session_id)) {
        (SESSIONLESS, _) => return Ok(()),
        (OPENING, _) => Session::new(cx),
        (_, None) => return Err(Code::FetchSessionIdNotFound),
        (_, Some(session)) if session.version != cx.version => return Err(Code::FetchSessionIdNotFound),
        (epoch, Some(session)) if epoch != session.next_epoch => return Err(Code::InvalidFetchSessionEpoch),
        (_, Some(session)) => Session { is_incremental: true, ..session },
    };
    let fits = session.update(request);
    if session.is_incremental && !fits {
        return Err(Code::FetchSessionIdNotFound);
    }
    *slot = Some(session).filter(|session| fits && !session.topics.is_empty());
    Ok(())
}

impl Session {
    fn new(cx: &Cx) -> Session {
        // A client can name any tenant, so none is charged. It does not matter much who goes without a session.
        let memory = cx.broker().memory().account(NO_TENANT, Purpose::Deliveries).empty_charge();
        let id = (random::value::<i32>() & i32::MAX).max(1);
        Session {
            id,
            next_epoch: OPENING,
            version: cx.version,
            is_incremental: false,
            partitions: 0,
            topics: BTreeMap::new(),
            memory,
        }
    }

    /// Returns whether the client must get this part of an answer, and notes that it has.
    pub(super) fn tell(&mut self, answer: &PartitionAnswer<'_>) -> bool {
        let followed = self.topics.get_mut(&answer.key.topic).and_then(|topic| topic.get_mut(&answer.key.index));
        let offsets = answer.offsets.filter(|_| answer.failure.is_none());
        let is_changed = followed.is_some_and(|followed| std::mem::replace(&mut followed.told, offsets) != offsets);
        is_changed || !self.is_incremental || answer.failure.is_some() || !answer.batches.is_empty()
    }

    /// Returns whether the session still fits its limits.
    fn update(&mut self, request: &FetchRequest) -> bool {
        self.next_epoch = self.next_epoch.checked_add(1).unwrap_or(1);
        // Each topic allocates far more than it takes in the request.
        if request.topics.len() > self.topics.len() && request.topics.len() * TOPIC_BYTES > self.room() {
            return false;
        }
        for (key, named) in &request.topics {
            let partitions = match self.topics.get_mut(key) {
                Some(known) => known,
                None => self.topics.entry(key.detached()).or_default(),
            };
            for &wanted in named {
                partitions.entry(wanted.index).or_insert(Followed { wanted, told: None }).wanted = wanted;
            }
        }
        for (key, indexes) in request.forgotten.iter().filter(|_| self.is_incremental) {
            if let Some(partitions) = self.topics.get_mut(key) {
                indexes.iter().for_each(|index| _ = partitions.remove(index));
            }
        }
        self.topics.retain(|_, partitions| !partitions.is_empty());
        self.partitions = self.topics.values().map(BTreeMap::len).sum::<usize>();
        let bytes = self.topics.len() * TOPIC_BYTES + self.partitions * PARTITION_BYTES;
        bytes == self.memory.amount()
            || self.partitions <= MAX_PARTITIONS && bytes <= self.room() && self.memory.try_resize(bytes).is_ok()
    }

    /// Sessions only save traffic, so together they take at most a quarter of what their account could.
    fn room(&self) -> usize {
        let (used, room) = (self.memory.account().used(), self.memory.account().room());
        self.memory.amount() + ((used + room) / 4).saturating_sub(used)
    }

    pub(super) fn wanted_of(&self, key: &PartitionKey) -> Option<FetchPartition> {
        Some(self.topics.get(&key.topic)?.get(&key.index)?.wanted)
    }

    pub(super) fn wanted(&self) -> Vec<(TopicKey, Vec<FetchPartition>)> {
        let topics = self.topics.iter();
        topics.map(|(key, partitions)| (key.clone(), partitions.values().map(|one| one.wanted).collect())).collect()
    }
}
