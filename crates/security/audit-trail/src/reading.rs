//! Finds the newest records that match a query.
//!
//! A record moves from a broker's memory to the store. So a reader that asks the brokers first misses none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::MetadataError;
use serde::{Deserialize, Serialize};
use telemetry::AuditKind;
use tokio::time::timeout;

use crate::page::{self, Outline};
use crate::{AuditTrail, Outcome, Record, Stream};

/// The time that the metadata store has for each request.
const PATIENCE: Duration = Duration::from_secs(3);

/// How often the pages are listed if nodes vanish before they are read.
const MAX_LISTINGS: usize = 5;

/// The size of the values at which a result ends before its limit.
const MAX_RESULT_BYTES: usize = 4 << 20;

/// Selects records. The names of its fields are those of the REST API.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// Text that the message or a field, as `name=value`, must contain, in any letter case.
    pub filter: String,
    pub result: Option<Outcome>,
    /// The role or the original principal.
    pub role: Option<String>,
    pub broker: Option<String>,
    /// One of [`Record::tenants`].
    pub tenant: Option<String>,
    /// The earliest time, in milliseconds since 1970.
    pub since: u64,
    /// The [`Found::next`] of the previous result.
    pub before: Option<u64>,
    pub limit: Option<usize>,
}

/// The result of a search so far. Brokers send it to each other.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Found {
    /// Each with its broker, newest first.
    pub records: Vec<(String, Record)>,
    /// The number of the last record, if older ones match too.
    pub next: Option<u64>,
    /// The number of records that running brokers have dropped before they were stored.
    pub displaced: u64,
    /// The number of all records in each page, by its id.
    counts: BTreeMap<String, u64>,
}

/// Why a result may lack stored records.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Store(#[from] MetadataError),
    #[error("no answer within {PATIENCE:?}")]
    Late(#[from] tokio::time::error::Elapsed),
    #[error("the node {0} is corrupt")]
    Corrupt(String),
    #[error("the records change faster than they are read: ask again")]
    Changing,
}

impl AuditTrail {
    /// Searches the pages that this broker has in memory.
    pub fn find_in_memory(&self, kind: AuditKind, query: &Query) -> Found {
        let mut found = Found::default();
        let mut pages = Vec::new();
        for stream in Stream::of(kind) {
            let state = self.state.lock();
            found.displaced += state.buffers[*stream as usize].displaced;
            pages.extend(state.buffers[*stream as usize].pages.iter().rev().cloned());
        }
        for page in pages.iter().filter(|page| !page.outline.has_expired(crate::now_us(), self.retention_us())) {
            if found.needs(&page.outline, query) {
                found.add(&page.outline, page.records(), query);
            }
        }
        found
    }

    /// Adds the stored records of all brokers. After an error, `found` has those that could be read.
    pub async fn find_stored(&self, kind: AuditKind, query: &Query, found: &mut Found) -> Result<(), ReadError> {
        // A page in memory is at least as new as its node was when the search began.
        let mut searched = BTreeSet::from_iter(found.counts.keys().cloned());
        let mut outcome = Ok(());
        for _ in 0..MAX_LISTINGS {
            let mut has_missed = false;
            for node in timeout(PATIENCE, page::list(&*self.store, Stream::of(kind))).await?? {
                if searched.contains(&node.outline.id()) || !found.needs(&node.outline, query) {
                    continue;
                }
                let Some(stored) = timeout(PATIENCE, self.store.get(&node.path)).await?? else {
                    has_missed = true;
                    continue;
                };
                searched.insert(node.outline.id());
                match page::decode(&stored.value) {
                    Ok(records) => found.add(&node.outline, records, query),
                    Err(_) => outcome = Err(ReadError::Corrupt(node.path)),
                }
                // The embedded store answers without waiting.
                tokio::task::yield_now().await;
            }
            if !has_missed {
                return outcome;
            }
        }
        Err(ReadError::Changing)
    }
}

impl Query {
    pub const MAX_LIMIT: usize = 5000;

    pub fn limit(&self) -> usize {
        self.limit.unwrap_or(100)
    }

    fn matches(&self, record: &Record) -> bool {
        let filter = self.filter.to_lowercase();
        let has_text = |text: &str| text.to_lowercase().contains(&filter);
        let is_by = |role: &str| [record.field("role"), record.field("original")].contains(&Some(role));
        self.overlaps(record.number, record.number)
            && self.tenant.as_ref().is_none_or(|tenant| record.tenants.contains(tenant))
            && self.role.as_deref().is_none_or(is_by)
            && self.result.is_none_or(|wanted| wanted == record.outcome())
            && (has_text(&record.message)
                || record.fields.iter().any(|(name, value)| has_text(&format!("{name}={value}"))))
    }

    fn overlaps(&self, first: u64, last: u64) -> bool {
        last / 1000 >= self.since && self.before.is_none_or(|before| first < before)
    }
}

impl Found {
    /// Returns the number of records in the trail, whether or not they match.
    pub fn kept(&self) -> u64 {
        self.counts.values().sum()
    }

    /// Adds what another broker has found in its memory.
    pub fn merge(&mut self, other: Found, query: &Query) {
        // A broker of an earlier release ignores the tenant in a query.
        self.records.extend(other.records.into_iter().filter(|(_, record)| query.matches(record)));
        self.next = self.next.max(other.next);
        self.displaced += other.displaced;
        self.counts.extend(other.counts);
        self.cut(query);
    }

    /// Counts a page, and returns whether it can have records for the result.
    fn needs(&mut self, page: &Outline, query: &Query) -> bool {
        self.counts.entry(page.id()).or_insert(page.count);
        query.broker.as_ref().is_none_or(|broker| *broker == page.broker)
            && query.overlaps(page.first, page.last)
            && self.next.is_none_or(|next| page.last >= next)
    }

    fn add(&mut self, page: &Outline, records: Vec<Record>, query: &Query) {
        let matching = records.into_iter().filter(|record| query.matches(record));
        self.records.extend(matching.map(|record| (page.broker.clone(), record)));
        self.cut(query);
    }

    /// Keeps the newest records. Those with one number stay together, because the next result begins below it.
    fn cut(&mut self, query: &Query) {
        self.records.sort_by_key(|(_, record)| std::cmp::Reverse(record.number));
        let mut bytes = 0;
        let fitting = self.records.iter().take(query.limit()).take_while(|(_, record)| {
            bytes += record.fields.values().map(String::len).sum::<usize>();
            bytes <= MAX_RESULT_BYTES
        });
        let least = fitting.last().map(|(_, record)| record.number).max(self.next);
        let count = self.records.partition_point(|(_, record)| Some(record.number) >= least);
        if count < self.records.len() {
            self.records.truncate(count);
            self.next = least;
        }
    }
}
