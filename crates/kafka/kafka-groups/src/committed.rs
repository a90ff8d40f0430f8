//! The committed offsets of one group in memory. Abandoned groups keep theirs for days, so most take only 24 bytes.

use std::collections::BTreeMap;

use crate::api::{Offset, Partition, TopicId};

/// Estimates of memory without strings. That of a row includes the spare capacity of its vector.
const ROW_BYTES: usize = 27;
const DETAILS_BYTES: usize = 112;
const TABLE_BYTES: usize = 192;

/// The first node of a map of details.
const DETAILS_MAP_BYTES: usize = 400;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredOffset {
    pub offset: Offset,
    pub commit_ms: i64,
    /// When the offset may expire, if the client has asked for a retention of its own.
    pub expire_ms: Option<i64>,
    /// Whether it was translated from a commit in another cluster.
    pub is_copy: bool,
}

/// Invariant: the tables are sorted by their keys, none is empty, and a partition is in at most one of them.
#[derive(Default)]
pub(crate) struct Committed {
    tables: Vec<Table>,
    bytes: usize,
}

/// The offsets that agree in the first three fields, which are usually all those of a topic.
#[derive(Default)]
struct Table {
    topic: Box<str>,
    topic_id: TopicId,
    is_copy: bool,
    /// Sorted by index.
    rows: Vec<Row>,
    /// The metadata and the expiry time of the partitions that have either.
    details: BTreeMap<i32, (Box<str>, Option<i64>)>,
    metadata_bytes: usize,
}

struct Row {
    index: i32,
    leader_epoch: i32,
    offset: i64,
    commit_ms: i64,
}

impl StoredOffset {
    fn has_details(&self) -> bool {
        !self.offset.metadata.is_empty() || self.expire_ms.is_some()
    }

    fn bytes(&self) -> usize {
        ROW_BYTES + if self.has_details() { DETAILS_BYTES + self.offset.metadata.len() } else { 0 }
    }
}

impl Committed {
    pub(crate) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Estimates by how much [`Self::bytes`] grows with these offsets.
    pub(crate) fn growth(&self, offsets: &[(Partition, StoredOffset)]) -> usize {
        let topics = offsets.chunk_by(|one, next| one.0.topic == next.0.topic).map(|all| all[0].0.topic.as_str());
        let tables = topics.filter(|topic| self.tables_of(topic).next().is_none());
        let rows =
            offsets.iter().map(|(at, new)| new.bytes().saturating_sub(self.get(at).map_or(0, |old| old.bytes())));
        tables.map(|topic| TABLE_BYTES + topic.len()).chain(rows).sum()
    }

    /// A topic may be returned more than once.
    pub(crate) fn topics(&self) -> impl Iterator<Item = (&str, TopicId)> {
        self.tables.iter().map(|table| (&*table.topic, table.topic_id))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Partition, StoredOffset)> {
        self.tables.iter().flat_map(|table| {
            let partition = |row: &Row| Partition { topic: table.topic.to_string(), index: row.index };
            table.rows.iter().map(move |row| (partition(row), table.stored(row)))
        })
    }

    pub(crate) fn get(&self, partition: &Partition) -> Option<StoredOffset> {
        self.find(partition).map(|(table, row)| self.tables[table].stored(&self.tables[table].rows[row]))
    }

    pub(crate) fn insert(&mut self, partition: &Partition, stored: StoredOffset) {
        let key = (partition.topic.as_str(), stored.offset.topic_id, stored.is_copy);
        if self.find(partition).is_some_and(|(table, _)| self.tables[table].key() != key) {
            self.remove(partition);
        }
        let at = self.tables.binary_search_by(|table| table.key().cmp(&key)).unwrap_or_else(|at| {
            let table = Table { topic: key.0.into(), topic_id: key.1, is_copy: key.2, ..Table::default() };
            insert_tightly(&mut self.tables, at, table);
            at
        });
        let (table, index, has_details) = (&mut self.tables[at], partition.index, stored.has_details());
        self.bytes -= table.bytes();
        let StoredOffset { offset: Offset { offset, leader_epoch, metadata, .. }, commit_ms, expire_ms, .. } = stored;
        let row = Row { index, leader_epoch, offset, commit_ms };
        match table.search(index) {
            Ok(at) => table.rows[at] = row,
            Err(at) => insert_tightly(&mut table.rows, at, row),
        }
        table.remove_details(index);
        if has_details {
            table.metadata_bytes += metadata.len();
            table.details.insert(index, (metadata.into(), expire_ms));
        }
        self.bytes += table.bytes();
    }

    pub(crate) fn remove(&mut self, partition: &Partition) {
        let Some((at, row)) = self.find(partition) else { return };
        let table = &mut self.tables[at];
        self.bytes -= table.bytes();
        remove_tightly(&mut table.rows, row);
        table.remove_details(partition.index);
        self.bytes += table.bytes();
        if table.rows.is_empty() {
            remove_tightly(&mut self.tables, at);
        }
    }

    fn tables_of(&self, topic: &str) -> impl Iterator<Item = usize> {
        let first = self.tables.partition_point(|table| &*table.topic < topic);
        (first..self.tables.len()).take_while(move |at| &*self.tables[*at].topic == topic)
    }

    /// Returns the places of the table and of the row.
    fn find(&self, partition: &Partition) -> Option<(usize, usize)> {
        self.tables_of(&partition.topic).find_map(|at| Some((at, self.tables[at].search(partition.index).ok()?)))
    }
}

impl Table {
    fn key(&self) -> (&str, TopicId, bool) {
        (&self.topic, self.topic_id, self.is_copy)
    }

    fn bytes(&self) -> usize {
        if self.rows.is_empty() {
            return 0;
        }
        let details = self.details.len().min(1) * DETAILS_MAP_BYTES + self.details.len() * DETAILS_BYTES;
        TABLE_BYTES + self.topic.len() + self.rows.len() * ROW_BYTES + details + self.metadata_bytes
    }

    fn search(&self, index: i32) -> Result<usize, usize> {
        self.rows.binary_search_by_key(&index, |row| row.index)
    }

    fn stored(&self, &Row { index, leader_epoch, offset, commit_ms }: &Row) -> StoredOffset {
        let (metadata, expire_ms) = self.details.get(&index).cloned().unwrap_or_default();
        let offset = Offset { offset, leader_epoch, metadata: metadata.into(), topic_id: self.topic_id };
        StoredOffset { offset, commit_ms, expire_ms, is_copy: self.is_copy }
    }

    fn remove_details(&mut self, index: i32) {
        self.metadata_bytes -= self.details.remove(&index).map_or(0, |(metadata, _)| metadata.len());
        release_if_empty(&mut self.details);
    }
}

/// Frees the node that a map keeps after its last entry has been removed.
pub(crate) fn release_if_empty<K, V>(map: &mut BTreeMap<K, V>) {
    if map.is_empty() {
        *map = BTreeMap::new();
    }
}

/// Grows the vector by an eighth instead of doubling it.
fn insert_tightly<T>(items: &mut Vec<T>, at: usize, item: T) {
    if items.len() == items.capacity() {
        items.reserve_exact(1 + items.len() / 8);
    }
    items.insert(at, item);
}

fn remove_tightly<T>(items: &mut Vec<T>, at: usize) {
    items.remove(at);
    if items.capacity() > items.len() + items.len() / 8 {
        items.shrink_to_fit();
    }
}
