//! Tells a listener which topics get messages, so that it needs no consumer on the others.

use std::sync::atomic::{AtomicU64, Ordering};

use managed_ledger::Position;
use pulsar_proto::TopicName;

/// Receives a report of the first entry that each persistent topic of this broker stores in each *epoch*.
pub struct TrafficWatch {
    epoch: AtomicU64,
    pub(crate) report: Box<Report>,
}

type Report = dyn Fn(&TopicName, Traffic) -> bool + Send + Sync;

/// What a topic reports.
#[derive(Clone, Copy, Debug)]
pub enum Traffic {
    /// This is the first entry for those who began an epoch after `reported_epoch`. It is not confirmed yet.
    Began { first: Position, reported_epoch: u64 },
    /// The topic has no producer, and has stored nothing after this entry for a while. It reports the next one to all.
    Ended { last: Position },
}

impl TrafficWatch {
    /// `report` runs on the topic's shard and must not block. It returns whether a
    /// [resuming reader](crate::RESUMING_READER) will come for the entry.
    pub fn new(report: impl Fn(&TopicName, Traffic) -> bool + Send + Sync + 'static) -> TrafficWatch {
        TrafficWatch { epoch: AtomicU64::new(0), report: Box::new(report) }
    }

    /// Makes every topic report its next entry, and returns the new epoch. Nothing is reported before the first call.
    pub fn begin_epoch(&self) -> u64 {
        self.epoch.fetch_add(1, Ordering::SeqCst) + 1
    }

    #[inline]
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::SeqCst)
    }
}
