//! Reading a topic by offset, without a subscription, and publishing for idempotent producers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;

use broker_types::{BrokerError, BrokerErrorKind, is_coordinator_log};
use bytes::Bytes;
use managed_ledger::Position;
use pulsar_proto::TopicName;
use tenant_budget::Pool;
use topics::symptoms::Operation;
use topics::{
    Fetch, FetchError, Fetched, FetchedEntry, IsolationLevel, LogHandle, LogOffsets, Sequencing, SubscriptionRequest,
    TopicRequest, unpinned,
};

use crate::catalog::Creation;
use crate::publishing::ValidPublish;
use crate::serving::Broker;
use crate::session::{Access, Session};

/// The search for the chunks of a message reads at most this many times the limit of the message.
const MAX_CHUNK_SEARCH: usize = 8;

/// The bytes of one read of a search.
const SEARCH_READ_BYTES: usize = 2 << 20;

impl Session {
    /// Opens an existing topic or partition for reading by offset. If the session loses its permission, the handle
    /// behaves as if the topic had moved, and opening it again fails.
    ///
    /// # Errors
    /// `ServiceNotReady` if the topic is not served here; `TopicNotFound`; `Unauthorized`; `NotAllowed` for a topic
    /// without offsets, such as a non-persistent one.
    pub async fn open_log(&self, topic: &TopicName) -> Result<LogHandle, BrokerError> {
        self.broker().symptoms().observe(Operation::OpenReader, topic, pin!(self.open_handle(topic, true))).await
    }

    /// Like [`Self::open_log`], for an operator. The reads are not counted, and the topic can still be deleted for
    /// inactivity afterwards.
    pub async fn inspect_log(&self, topic: &TopicName) -> Result<LogHandle, BrokerError> {
        Ok(self.open_handle(topic, false).await?.uncounted())
    }

    async fn open_handle(&self, topic: &TopicName, keeps_offsets: bool) -> Result<LogHandle, BrokerError> {
        let access = Access::Consume { topic: topic.clone(), subscription: None };
        let grant = if keeps_offsets { self.grant(access).await? } else { self.grant_to_operator(access).await? };
        if is_coordinator_log(topic) {
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, format!("topic {topic} holds no messages")));
        }
        let broker = self.broker();
        let catalog = &broker.inner().catalog;
        catalog.check_served_here(topic, &*catalog.namespace_of(topic).await?)?;
        let opened =
            broker.ask_topic(topic, Creation::Never, |reply| TopicRequest::OpenLog { keeps_offsets, reply }).await?;
        Ok(opened.into_handle(broker.inner().storage.clone()).while_allowed(move || !grant.is_revoked()))
    }
}

impl Broker {
    /// Returns the permits for [`LogHandle::find_published`], which limit the memory of the reads for its indexes.
    pub fn indexing_permits(&self) -> &Pool {
        &self.inner().indexing
    }

    /// Returns the position of the entry that holds the message with this index, or of the first one after it that is
    /// still stored. Returns `None` if there is neither.
    pub async fn position_of_index(&self, topic: &TopicName, index: u64) -> Result<Option<Position>, BrokerError> {
        let opened = self
            .ask_topic(topic, Creation::Never, |reply| TopicRequest::OpenLog { keeps_offsets: false, reply })
            .await?;
        let mut log = opened.into_handle(self.inner().storage.clone()).uncounted();
        let failed = |error: FetchError| match error {
            FetchError::Unindexed(_) => BrokerError::new(BrokerErrorKind::PreconditionFailed, error.to_string()),
            _ => BrokerError::new(BrokerErrorKind::ServiceNotReady, error.to_string()),
        };
        let mut offset = index.max(log.earliest().await.map_err(failed)?);
        let end = log.offsets().map_err(failed)?.end;
        while offset < end {
            let fetched = search_from(&mut log, offset).await.map_err(failed)?;
            if let Some(entry) = fetched.entries.first() {
                return Ok(Some(entry.position));
            }
            offset = fetched.next_offset;
        }
        Ok(None)
    }

    /// Returns the offsets of the first entry that a subscription has not acknowledged, if there is one.
    ///
    /// # Errors
    /// `SubscriptionNotFound`; `ServiceNotReady` if the topic is not served here; `NotAllowed` if the entry has no offsets.
    pub async fn first_unacknowledged(
        &self,
        topic: &TopicName,
        subscription: &str,
    ) -> Result<Option<Range<u64>>, BrokerError> {
        let entry =
            self.ask_subscription(topic, subscription, |reply| SubscriptionRequest::Peek { n: 1, reply }).await?;
        let unindexed =
            |position| BrokerError::new(BrokerErrorKind::NotAllowed, FetchError::Unindexed(position).to_string());
        entry.map(|entry| entry.indexes().ok_or_else(|| unindexed(entry.position))).transpose()
    }
}

impl ValidPublish {
    /// Chooses how the topic decides whether this publish is a duplicate.
    #[must_use]
    #[inline]
    pub fn with_sequencing(mut self, sequencing: Sequencing) -> Self {
        self.0.sequencing = sequencing;
        self
    }
}

/// Reads on from an offset that the log has passed. It waits while a dispatch rate is exceeded.
pub async fn search_from(log: &mut LogHandle, offset: u64) -> Result<Fetched, FetchError> {
    let isolation = IsolationLevel::ReadUncommitted;
    loop {
        let fetched = log.fetch(Fetch { offset, max_bytes: SEARCH_READ_BYTES, isolation }).await?;
        if fetched.next_offset > offset {
            return Ok(fetched);
        }
        tokio::task::yield_now().await;
        log.wait_beyond(offset, isolation).await;
    }
}

/// Returns the entries of a message of `count` chunks in order, given its last one. `index_of` tells which chunk of that
/// message an entry is.
///
/// Like Pulsar's consumers, it gives nothing for a message whose first chunks are gone. For one above `limit_bytes` it
/// gives only the last entry.
pub async fn read_chunks(
    log: &mut LogHandle,
    last: &FetchedEntry,
    count: u32,
    limit_bytes: usize,
    index_of: impl Fn(&Bytes) -> Option<u32>,
) -> Result<Option<Vec<Bytes>>, FetchError> {
    let mut chunks = BTreeMap::from([(count - 1, last.payload.clone())]);
    let (mut chunk_bytes, mut searched_bytes) = (0, 0);
    // Messages of other producers may lie between the chunks, so ever larger ranges are searched backwards.
    let (mut end, mut range) = (last.first_offset, u64::from(count - 1));
    let is_within_limits = 'search: loop {
        let start = end.saturating_sub(range).max(log.offsets()?.start);
        if chunks.contains_key(&0) || start >= end {
            break true;
        }
        let mut offset = start;
        while offset < end {
            let fetched = match search_from(log, offset).await {
                // The range has been trimmed meanwhile.
                Err(FetchError::OutOfRange(LogOffsets { start, .. })) if start > offset => {
                    offset = start;
                    continue;
                }
                fetched => fetched?,
            };
            for entry in fetched.entries.into_iter().take_while(|entry| entry.first_offset < end) {
                searched_bytes += entry.payload.len();
                if let Some(index) = entry.facts.chunk.and_then(|_| index_of(&entry.payload)) {
                    chunk_bytes += entry.payload.len();
                    chunks.entry(index).or_insert_with(|| unpinned(entry.payload));
                }
            }
            if chunk_bytes > limit_bytes || searched_bytes > MAX_CHUNK_SEARCH * limit_bytes {
                break 'search false;
            }
            offset = fetched.next_offset;
        }
        (end, range) = (start, range.saturating_mul(4));
    };
    Ok(match is_within_limits {
        true if chunks.len() < count as usize => None,
        true => Some(chunks.into_values().collect()),
        false => Some(vec![last.payload.clone()]),
    })
}
