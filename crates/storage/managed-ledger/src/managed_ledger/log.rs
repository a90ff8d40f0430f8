//! What a managed ledger consists of: its name, settings, ledgers and properties. All other parts read this.

use std::ops::Range;

use super::info::{LAST_LEDGER, NEXT_INDEX};
use super::*;
use crate::expired::{EXPIRED, Expired};
use crate::formats::OffloadContext;
use crate::ledger_list::LedgerIter;
use crate::next_index::{SKIPPED, before_skipped, parse_skipped};
use crate::source::LedgerLocations;
use crate::stored_list::path_of;

/// The description of a log. It follows the node, except for the confirmed entries of the open ledger.
pub(super) struct Log {
    pub name: Arc<str>,
    /// The topic's key in its shard; see [`OpenOptions::owner`].
    pub owner: u64,
    pub config: Arc<ManagedLedgerConfig>,
    /// When the managed ledger was created, in Unix milliseconds.
    pub created_ms: u64,
    pub ledger_list: LedgerList,
    pub properties: Properties,
    /// The position at which the topic was terminated, if it was.
    pub terminated: Option<Position>,
    /// Where a [shadow](super::shadow) borrows its ledgers.
    pub source: Option<Box<Source>>,
}

/// The source of a shadow.
pub(super) struct Source {
    /// The name of its managed ledger.
    pub name: Arc<str>,
    /// The newest ledger that belongs to the shadow itself. Only a shadow that once stored copies has any.
    pub last_own: Option<LedgerId>,
}

/// The properties in the node, other than those that each write generates.
///
/// Invariant: `skipped` and `expired` are the parsed values in `all`.
pub(super) struct Properties {
    all: OnDemand<Vec<KeyValue>>,
    /// The property [`SKIPPED`], which every append needs while the topic has readers by offset.
    skipped: OnDemand<Vec<Range<u64>>>,
    /// The property [`EXPIRED`], which every tick needs.
    pub(super) expired: Option<Box<Expired>>,
}

impl ManagedLedger {
    /// Returns the name under which the managed ledger was opened.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.log.name
    }

    /// Returns the creation time in Unix milliseconds, or 0 if it is unknown.
    #[must_use]
    pub fn created_ms(&self) -> u64 {
        self.log.created_ms
    }

    /// Returns the current settings.
    #[must_use]
    pub fn config(&self) -> &ManagedLedgerConfig {
        &self.log.config
    }

    /// Replaces the settings.
    pub fn set_config(&mut self, config: Arc<ManagedLedgerConfig>) {
        self.log.config = config;
    }

    /// Returns the last confirmed entry, up to which readers may read. Its entry id is -1 while there are no entries.
    #[must_use]
    pub fn last_confirmed(&self) -> Position {
        self.log.ledger_list.last()
    }

    /// Returns the position before the first entry that has not been trimmed.
    #[must_use]
    pub fn start(&self) -> Position {
        self.log.ledger_list.start()
    }

    /// Returns the first entry at or after `position`. Past the end, returns the position of the next entry to be
    /// added.
    #[must_use]
    #[inline]
    pub fn at_or_after(&self, position: Position) -> Position {
        self.log.ledger_list.at_or_after(position)
    }

    /// Whether there is a confirmed entry at `position`.
    #[must_use]
    pub fn contains(&self, position: Position) -> bool {
        self.log.ledger_list.contains(position)
    }

    /// Returns the `n`th entry that has not been trimmed, counted from 1.
    #[must_use]
    pub fn nth(&self, n: u64) -> Option<Position> {
        self.log.ledger_list.nth(n)
    }

    /// Returns the number of confirmed entries after `position`.
    #[must_use]
    pub fn entries_after(&self, position: Position) -> u64 {
        self.log.ledger_list.count(position, self.log.ledger_list.last())
    }

    /// The last position before `position`.
    #[must_use]
    pub fn preceding(&self, position: Position) -> Position {
        self.log.ledger_list.preceding(position)
    }

    /// Returns the position at which the topic was terminated, if it was.
    #[must_use]
    pub fn terminated(&self) -> Option<Position> {
        self.log.terminated
    }

    /// Returns the ledgers of [`Self::stats`] without copying the list.
    #[must_use]
    pub fn ledgers(&self) -> LedgerIter<'_> {
        self.log.ledger_list.stats()
    }

    /// Whether this ledger is listed and takes no more entries.
    #[must_use]
    pub fn has_closed(&self, ledger: LedgerId) -> bool {
        self.log.ledger_list.get(ledger).is_some_and(|part| part.closed_ms.is_some())
    }

    /// Returns the value of a user or system property of the topic.
    #[must_use]
    pub fn property(&self, key: &str) -> Option<&str> {
        self.log.properties.get(key)
    }

    /// Returns all properties of the topic, in no particular order.
    pub fn properties(&self) -> impl Iterator<Item = (&str, &str)> {
        self.log.properties.all.iter().map(|property| (property.key.as_str(), property.value.as_str()))
    }

    /// Returns how far records have expired, as far as that is durable.
    #[must_use]
    pub fn expired(&self) -> Expired {
        self.log.properties.expired.as_deref().copied().unwrap_or(Expired { through: Position::EARLIEST, offset: 0 })
    }

    /// Returns the start of the skipped range that ends at `index`, or else `index`; see [`crate::record_skipped`].
    #[must_use]
    pub fn before_skipped(&self, index: u64) -> u64 {
        before_skipped(self.log.properties.skipped(), index)
    }

    /// Whether confirmed entries may have been lost after the one that has this index and was stored at this time.
    #[must_use]
    pub fn may_have_lost_after(&self, index: u64, stored_ms: u64) -> bool {
        let lost_tails = self.write_cache_stats().and_then(|stats| stats.lost_tails);
        self.log.properties.skipped().iter().any(|range| index < range.end)
            || lost_tails.is_some_and(|lost| stored_ms < lost.noticed_unix_ms)
    }

    /// Whether this managed ledger was opened as a shadow's, and so takes announcements instead of entries.
    #[must_use]
    pub fn is_shadow(&self) -> bool {
        self.log.is_shadow()
    }

    /// Whether tiered storage has a complete copy of the ledger.
    #[must_use]
    pub fn is_offloaded(&self, ledger: LedgerId) -> bool {
        self.log.is_offloaded(ledger)
    }

    /// Returns where these ledgers are, which must be in order, for a task that reads them in the background.
    #[must_use]
    pub fn locations(&self, ledgers: impl IntoIterator<Item = LedgerId>) -> LedgerLocations {
        self.log.locations(ledgers)
    }
}

impl Log {
    /// Returns the path of the node.
    pub(super) fn path(&self) -> String {
        path_of(&self.name)
    }

    pub(super) fn is_shadow(&self) -> bool {
        self.source.is_some()
    }

    /// Whether the ledger belongs to the source of this shadow.
    pub(super) fn borrows(&self, ledger: LedgerId) -> bool {
        self.source.as_ref().is_some_and(|source| source.last_own.is_none_or(|own| ledger > own))
    }

    pub(super) fn is_offloaded(&self, ledger: LedgerId) -> bool {
        self.ledger_list.get(ledger).is_some_and(|part| part.offloaded().is_some())
    }

    /// See [`ManagedLedger::locations`].
    pub(super) fn locations(&self, ledgers: impl IntoIterator<Item = LedgerId>) -> LedgerLocations {
        let mut offloaded: Vec<(LedgerId, Arc<OffloadContext>)> = Vec::new();
        let (mut thinned, mut last) = (Vec::new(), None);
        for ledger in ledgers {
            if last.replace(ledger) != Some(ledger)
                && let Some(part) = self.ledger_list.get(ledger)
            {
                offloaded.extend(part.offloaded().map(|context| (ledger, context.clone())));
                thinned.extend(part.remainder.clone().map(|remainder| (ledger, remainder)));
            }
        }
        // The node of the source says where a borrowed ledger is.
        let source = self.source.as_ref().filter(|_| last.is_some_and(|ledger| self.borrows(ledger)));
        let name = source.map_or(&self.name, |source| &source.name).clone();
        LedgerLocations { name, config: self.config.clone(), offloaded, thinned }
    }

    /// Returns the number of thinned ledgers that the node lists.
    pub(super) fn own_thinned(&self) -> usize {
        if !self.is_shadow() {
            return self.ledger_list.thinned();
        }
        self.ledger_list.iter().filter(|(ledger, part)| part.remainder.is_some() && !self.borrows(*ledger)).count()
    }
}

impl Properties {
    pub(super) fn new(all: Vec<KeyValue>) -> Properties {
        let mut properties = Properties { all: all.into(), skipped: OnDemand::default(), expired: None };
        properties.skipped = parse_skipped(properties.get(SKIPPED).unwrap_or_default()).into();
        properties.expired = properties.get(EXPIRED).and_then(Expired::parse).map(Box::new);
        properties
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.all.iter().find(|property| property.key == key).map(|property| property.value.as_str())
    }

    pub(super) fn skipped(&self) -> &[Range<u64>] {
        &self.skipped
    }

    pub(super) fn to_vec(&self) -> Vec<KeyValue> {
        self.all.to_vec()
    }

    /// See [`change`].
    pub(super) fn change(&mut self, changes: &[(String, Option<String>)]) {
        let mut all = self.all.take_all();
        change(&mut all, changes);
        *self = Properties::new(all);
    }
}

/// Sets properties, and removes those without a value.
pub(super) fn change(properties: &mut Vec<KeyValue>, changes: &[(String, Option<String>)]) {
    for (key, value) in changes.iter().filter(|(key, _)| key != NEXT_INDEX && key != LAST_LEDGER) {
        match value {
            Some(value) => set(properties, key, value.clone()),
            None => properties.retain(|property| property.key != *key),
        }
    }
}

pub(super) fn set(properties: &mut Vec<KeyValue>, key: &str, value: String) {
    match properties.iter_mut().find(|property| property.key == key) {
        Some(property) => property.value = value,
        None => properties.push(KeyValue { key: key.to_owned(), value }),
    }
}
