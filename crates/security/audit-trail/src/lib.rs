//! The audit trail: keeps what a server reports through `telemetry`, and stores it in the metadata store.
//!
//! Each broker appends records to *pages* of its own in memory, and a background job stores them. A reader merges the
//! stored pages with those that the brokers have in memory. This crate knows no protocol and checks no permission.
//!
//! Read [`AuditTrail`] first, and then `page`. The tests of restarts and faults are in
//! `crates/hulse/src/simulation/scripted/audit.rs`.
//!
//! # Invariants
//!
//! - Reporting never waits for the store. Memory, stored bytes and the rate of writes are bounded.
//! - Logins and refusals have a bounded rate, and displace no change.
//! - What a role does beyond its daily allowance displaces only what is beyond an allowance too.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod page;
mod reading;
mod record;
mod sampling;
mod storing;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metadata::MetadataStore;
use parking_lot::Mutex;
use runtime::clock;
use telemetry::{AuditKind, AuditReport, AuditSink};
use tokio::sync::Notify;

use self::page::Page;
pub use self::reading::{Found, Query, ReadError};
pub use self::record::{Outcome, Record};
use self::sampling::{Allowances, Sampler, Verdict};
pub use self::storing::Writer;

/// The retention of a server with authentication unless one is set, and of the records that are only in memory.
pub const DEFAULT_RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The most pages of one stream in memory.
const MAX_PAGES_IN_MEMORY: usize = 16;

/// Returns the tenants that a report concerns. It is called on any thread, and must not wait.
pub type Attribution = Box<dyn Fn(&AuditReport<'_>) -> BTreeSet<String> + Send + Sync>;

/// The audit trail, as one broker writes and reads it.
pub struct AuditTrail {
    broker: String,
    store: Arc<dyn MetadataStore>,
    /// With `None`, this broker neither stores nor deletes records.
    retention: Option<Duration>,
    state: Mutex<State>,
    appended: Notify,
    attribution: OnceLock<Attribution>,
}

/// Records that displace only each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stream {
    Changes,
    /// The changes of roles that have used up their allowance.
    BulkChanges,
    RefusedChanges,
    Views,
    BulkViews,
    Logins,
    Refusals,
}

#[derive(Default)]
struct State {
    last_number: u64,
    buffers: [Buffer; Stream::ALL.len()],
}

/// What one stream has in memory.
#[derive(Default)]
struct Buffer {
    /// The last page takes new records. The others wait to be stored.
    pages: VecDeque<Page>,
    sampler: Sampler,
    allowances: Allowances,
    /// The number of records that newer ones have displaced before they were stored.
    displaced: u64,
}

impl AuditTrail {
    /// Creates the trail, which gets the reports of the calling server from now on. A [`Writer`] stores them.
    pub fn open(broker: String, store: Arc<dyn MetadataStore>, retention: Option<Duration>) -> Arc<Self> {
        let trail = Arc::new(Self {
            broker,
            store,
            retention,
            state: Mutex::default(),
            appended: Notify::new(),
            attribution: OnceLock::new(),
        });
        telemetry::set_audit_sink(Arc::<Self>::downgrade(&trail));
        trail
    }

    /// Gives the later records their tenants. Only the first call counts.
    pub fn attribute_with(&self, attribution: Attribution) {
        self.attribution.get_or_init(|| attribution);
    }

    /// Returns for how long records are stored, or `None` if this broker keeps them only in memory.
    pub fn retention(&self) -> Option<Duration> {
        self.retention
    }

    fn retention_us(&self) -> u64 {
        self.retention.unwrap_or(DEFAULT_RETENTION).as_micros().try_into().unwrap_or(u64::MAX)
    }

    fn append(&self, stream: Stream, mut record: Record) {
        let retention_us = self.retention_us();
        let mut state = self.state.lock();
        record.number = now_us().max(state.last_number + 1);
        state.last_number = record.number;
        let Buffer { pages, displaced, .. } = &mut state.buffers[stream as usize];
        pages.retain(|page| !page.outline.has_expired(record.number, retention_us));
        // A page expires with its last record, so it must not span much of the retention.
        let open = pages.pop_back_if(|page| !page.is_full() && record.number - page.outline.first < retention_us / 8);
        let mut page = open.unwrap_or_else(|| Page::new(self.broker.clone(), record.number));
        page.push(&record);
        pages.retain(|closed| closed.unstored() > 0);
        if pages.len() == MAX_PAGES_IN_MEMORY {
            *displaced += pages.pop_front().map_or(0, |oldest| oldest.unstored());
        }
        pages.push_back(page);
        drop(state);
        self.appended.notify_one();
    }
}

impl AuditSink for AuditTrail {
    fn keep(&self, report: &AuditReport<'_>) {
        // With 499 and above, a change may have taken effect.
        let is_refused = (400..499).contains(&report.status);
        let is_bulk =
            |usual: Stream| !self.state.lock().buffers[usual as usize].allowances.take(clock::since_start(), report);
        let stream = match (report.kind, is_refused) {
            (AuditKind::Change, false) if is_bulk(Stream::Changes) => Stream::BulkChanges,
            (AuditKind::Change, false) => Stream::Changes,
            (AuditKind::Change, true) => Stream::RefusedChanges,
            (AuditKind::View, _) if is_bulk(Stream::Views) => Stream::BulkViews,
            (AuditKind::View, _) => Stream::Views,
            (AuditKind::Access, false) => Stream::Logins,
            (AuditKind::Access, true) => Stream::Refusals,
        };
        let verdict = if is_refused || stream == Stream::Logins {
            self.state.lock().buffers[stream as usize].sampler.judge(clock::since_start(), report)
        } else {
            Verdict::First
        };
        let attributed = || {
            let tenants = self.attribution.get().map(|tenants_of| tenants_of(report)).unwrap_or_default();
            Record { tenants, ..Record::of(report) }
        };
        let record = match verdict {
            Verdict::First => attributed(),
            Verdict::Repeated(count) if is_refused => attributed().with_count(count),
            Verdict::LeftOut(count) => Record::left_out(report.status).with_count(count),
            Verdict::Repeated(_) | Verdict::Counted => return,
        };
        // Whoever reports anything else has logged it.
        if stream == Stream::Logins {
            let [role, from, protocol, method, count] =
                ["role", "from", "protocol", "method", "count"].map(|name| record.field(name));
            tracing::info!(target: "audit::access", role, from, protocol, method, count, "{}", record.message);
        }
        self.append(stream, record);
    }
}

impl Stream {
    const ALL: [Self; 7] = [
        Self::Changes,
        Self::BulkChanges,
        Self::RefusedChanges,
        Self::Views,
        Self::BulkViews,
        Self::Logins,
        Self::Refusals,
    ];

    fn of(kind: AuditKind) -> &'static [Self] {
        match kind {
            AuditKind::Change => &[Self::Changes, Self::BulkChanges, Self::RefusedChanges],
            AuditKind::View => &[Self::Views, Self::BulkViews],
            AuditKind::Access => &[Self::Logins, Self::Refusals],
        }
    }
}

fn now_us() -> u64 {
    clock::unix().as_micros() as u64
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn memory_is_bounded_and_paging_returns_each_stored_record_once() {
        let store = Arc::new(MemoryStore::new());
        let open = |broker: &str| AuditTrail::open(broker.to_owned(), store.clone(), Some(DEFAULT_RETENTION));
        let trails = [open("a"), open("b")];
        let kind = AuditKind::Change;
        // Eight records fill a page, and sixteen the allowance.
        let path = "x".repeat(8000);
        let fields = &[("path", Some(path.as_str()))];
        for trail in trails.iter().cycle().take(2 * (16 + 8 * (MAX_PAGES_IN_MEMORY + 1))) {
            trail.keep(&AuditReport { kind, role: None, original: None, from: None, status: 200, fields });
        }
        let mut query = Query::default();
        for trail in trails {
            trail.store_waiting(u64::MAX).await.unwrap();
            let found = trail.find_in_memory(kind, &query);
            assert_eq!((found.kept(), found.displaced), (0, 8));
        }
        let mut all = std::collections::BTreeSet::new();
        loop {
            let mut found = Found::default();
            open("c").find_stored(kind, &query, &mut found).await.unwrap();
            assert!(found.records.into_iter().all(|(broker, record)| all.insert((broker, record.number))));
            let Some(next) = found.next else { break };
            query.before = Some(next);
        }
        assert_eq!(all.len(), 2 * (16 + 8 * MAX_PAGES_IN_MEMORY));
    }

    #[tokio::test]
    async fn a_busy_role_displaces_no_record_of_another_and_is_stored_at_a_bounded_rate() {
        for kind in [AuditKind::Change, AuditKind::View] {
            let trail = AuditTrail::open("a".to_owned(), Arc::new(MemoryStore::new()), Some(DEFAULT_RETENTION));
            let keep = |role, path: &str| {
                let fields = &[("path", Some(path))];
                trail.keep(&AuditReport { kind, role: Some(role), original: None, from: None, status: 200, fields });
            };
            let flood = || (0..200).for_each(|_| keep("busy", &"x".repeat(8000)));
            keep("ann", "before");
            flood();
            keep("ann", "between");
            flood();
            let of_ann = Query { role: Some("ann".to_owned()), ..Query::default() };
            assert_eq!(trail.find_in_memory(kind, &of_ann).records.len(), 2);

            trail.store_waiting(1).await.unwrap();
            // One page of the usual stream, and one of the bulk stream.
            assert_eq!(page::list(&*trail.store, Stream::of(kind)).await.unwrap().len(), 2);
        }
    }
}
