//! Taking a backup, and its file.
//!
//! | Bytes | Content |
//! |---|---|
//! | 8 | `HULSEMB` and a line feed |
//! | 4 | the version, big-endian |
//! | the rest | a [`Backup`], in protobuf |
//! | 4 | the CRC32C of all that, big-endian |

use std::collections::BTreeMap;
use std::sync::Arc;

use bookkeeper_proto::label::{LABEL_KEY_PATH, LabelKey};
use bookkeeper_proto::layout::LEDGERS_ROOT;
use bookkeeper_proto::ledger_path::parse_ledger_path;
use broker_types::FIRST_STORED_PROPERTY;
use bytes::Bytes;
use ledger::{Ledgers, LedgersConfig};
use managed_ledger::formats::{KeyValue, ManagedLedgerInfo, OffloadContext, THINNED_MAGIC, decode_node};
use managed_ledger::unknown::MANAGED_LEDGER_INFO;
use managed_ledger::{known_stores, stored_list};
use metadata::{CreateMode, Expected, MetadataStore};
use prost::Message;
use pulsar_proto::TopicName;
use runtime::{clock, random};
use schemas::subjects::SUBJECT_PAGES;
use tenancy::pages::{Page, Pages};
use tenancy::{ACL_PAGES, ROSTER};

use crate::{Error, Progress, for_each};

const MAGIC: &[u8; 8] = b"HULSEMB\n";
const VERSION: u32 = 1;

pub(crate) const TOPICS: &str = "/managed-ledgers";
pub(crate) const CLUSTERS: &str = "/admin/clusters";
/// ZooKeeper's own subtree.
pub(crate) const ZOOKEEPER: &str = "/zookeeper";
/// Exists while a restore writes.
pub(crate) const RESTORING: &str = "/hulse-restoring";

/// The values of nodes by their paths.
pub(crate) type Nodes = BTreeMap<String, Bytes>;

/// The persistent nodes of a store. They are read one after another, and a restore treats what changed meanwhile like
/// what changed afterwards.
#[derive(Clone, PartialEq, Message)]
pub struct Backup {
    /// When the backup began, in Unix milliseconds.
    #[prost(uint64, tag = "1")]
    pub taken_ms: u64,
    /// Ledger ids from this one on were issued after the backup began. `None` for a configuration store.
    #[prost(int64, optional, tag = "2")]
    pub first_new_ledger: Option<i64>,
    /// The counter from which each start of a broker takes the prefix of its producers' names.
    #[prost(int64, tag = "3")]
    pub broker_starts: i64,
    /// The node of a topic has its whole list of ledgers in Pulsar's form, however long it is.
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub nodes: BTreeMap<String, Bytes>,
    /// The versions of the nodes without a value that were rewritten, because some of them are counters.
    #[prost(btree_map = "string, int64", tag = "5")]
    pub versions: BTreeMap<String, i64>,
}

impl Backup {
    /// Copies a store that may be in use. This takes one number from two of its counters.
    pub async fn take(store: &Arc<dyn MetadataStore>, progress: Progress<'_>) -> Result<Backup, Error> {
        let mut backup = Backup { taken_ms: clock::unix().as_millis() as u64, ..Backup::default() };
        let has_clusters = store.exists(CLUSTERS).await?;
        match (store.exists(LEDGERS_ROOT).await?, store.exists(TOPICS).await?) {
            (false, false) if has_clusters => {}
            (false, false) => return Err(Error::NoCluster),
            (true, has_topics) if has_topics || has_clusters => {
                let ledgers = Ledgers::new(store.clone(), Vec::new(), LedgersConfig::default(), random::generator());
                backup.first_new_ledger = Some(ledgers.allocate_id().await.map_err(Box::new)?.0);
                backup.broker_starts = count_broker_start(&**store).await?;
                // Brokers that start or are upgraded later must use the key that the backup has.
                ledger::label_key(&**store, &random::uuid().to_string()).await.map_err(Box::new)?;
            }
            (true, _) | (_, true) => return Err(Error::SeparateBookKeeper),
        }
        let top = store.children("/").await?.into_iter().map(|name| format!("/{name}"));
        let (ledgers, others) = top.partition(|path| path == LEDGERS_ROOT);
        // A ledger exists before a node names it, so this order misses only those that are deleted.
        backup.copy_trees(&**store, others, progress).await?;
        backup.copy_trees(&**store, ledgers, progress).await?;
        Ok(backup)
    }

    /// Returns the content of the file.
    pub fn encode(&self) -> Vec<u8> {
        let mut file = [&MAGIC[..], &VERSION.to_be_bytes()].concat();
        self.encode_raw(&mut file);
        file.extend(crc32c::crc32c(&file).to_be_bytes());
        file
    }

    /// Reads the content of a file.
    pub fn decode(file: Bytes) -> Result<Backup, Error> {
        let (version, rest) = file.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk).ok_or(Error::NoBackup)?;
        if *version != VERSION.to_be_bytes() {
            return Err(Error::Version(u32::from_be_bytes(*version)));
        }
        let (message, checksum) = rest.split_last_chunk().ok_or(Error::Corrupt)?;
        if crc32c::crc32c(&file[..file.len() - 4]) != u32::from_be_bytes(*checksum) {
            return Err(Error::Corrupt);
        }
        Message::decode(file.slice_ref(message)).map_err(|_| Error::Corrupt)
    }

    /// Returns the offload stores that brokers have recorded or that hold ledgers, by their names.
    pub fn stores(&self) -> Result<BTreeMap<String, OffloadContext>, Error> {
        let named = |store: OffloadContext| Some((tiered_storage::store_name(&store)?, store));
        let mut stores = BTreeMap::new();
        for name in self.topics() {
            let ledgers = self.topic(name)?.unwrap_or_default().ledger_info.into_iter();
            stores.extend(
                ledgers.filter_map(|info| info.offload_context.filter(OffloadContext::names_objects).and_then(named)),
            );
        }
        for (name, value) in below(&self.nodes, known_stores::ROOT) {
            let unreadable = || Error::Node(format!("{}/{name}", known_stores::ROOT));
            stores.extend([known_stores::decode(value).and_then(named).ok_or_else(unreadable)?]);
        }
        Ok(stores)
    }

    pub(crate) fn label_key(&self) -> Option<LabelKey> {
        self.nodes.get(LABEL_KEY_PATH).map(|secret| LabelKey::new(secret))
    }

    pub(crate) fn is_new(&self, ledger: i64) -> bool {
        self.first_new_ledger.is_some_and(|first| ledger >= first)
    }

    /// Returns the names of all managed ledgers.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &str> {
        self.nodes.keys().filter_map(|path| topic_at(path))
    }

    pub(crate) fn topic(&self, name: &str) -> Result<Option<ManagedLedgerInfo>, Error> {
        let path = format!("{TOPICS}/{name}");
        self.nodes.get(&path).map(|value| decode_node(value).map_err(|_| Error::Node(path))).transpose()
    }

    async fn copy_trees(
        &mut self,
        store: &dyn MetadataStore,
        mut level: Vec<String>,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        let read = async |path: String| {
            let (mut node, pages) = read_with_pages(store, &path).await?;
            if let Some(name) = topic_at(&path)
                && node.as_ref().is_some_and(|node| stored_list::is_paged(&node.value))
            {
                let list = stored_list::read(store, name).await.map_err(Box::new)?;
                node = list.map(|list| metadata::Node { value: list.value, stat: list.stat });
            }
            let children = if parse_ledger_path(&path).is_some() { Vec::new() } else { store.children(&path).await? };
            Ok((path, node, children, pages))
        };
        while !level.is_empty() {
            level.retain(|path| {
                ![ZOOKEEPER, RESTORING, ROSTER, stored_list::PAGES_ROOT, SUBJECT_PAGES, ACL_PAGES].contains(&&**path)
            });
            for (path, node, children, pages) in
                for_each((progress, "reading nodes"), std::mem::take(&mut level), &read).await?
            {
                self.nodes.extend(pages.into_iter().map(|page| (page.path, page.value)));
                level.extend(children.iter().map(|child| format!("{path}/{child}")));
                let Some(node) = node.filter(|node| !node.stat.ephemeral) else { continue };
                if node.value.is_empty() && node.stat.version > 0 {
                    self.versions.insert(path.clone(), node.stat.version);
                }
                // A slice would keep the buffer of a whole response alive.
                let mut value = with_stored_time(&path, &node).unwrap_or_else(|| Bytes::copy_from_slice(&node.value));
                // A restore by an earlier release must fail too, because it would leave the remainders out.
                if topic_at(&path).is_some() && !value.starts_with(THINNED_MAGIC) && stored_list::has_thinned(&value) {
                    value = [THINNED_MAGIC, &value].concat().into();
                }
                self.nodes.insert(path, value);
            }
        }
        Ok(())
    }
}

/// Reads a node together with the pages of subjects or ACLs that it names, because a later write may delete them.
async fn read_with_pages(store: &dyn MetadataStore, path: &str) -> Result<(Option<metadata::Node>, Vec<Page>), Error> {
    let mut node = store.get(path).await?;
    while let Some(value) = node.as_ref().map(|node| &node.value) {
        let of_subjects = schemas::newest_subject_page(path, value).zip(Some(SUBJECT_PAGES));
        let newest = of_subjects.or_else(|| tenancy::newest_acl_page(path, value).zip(Some(ACL_PAGES)));
        let Some(((namespace, page), root)) = newest else { break };
        if let Some(pages) = Pages::new(store, root, &namespace).read(page, 0).await? {
            return Ok((node, pages));
        }
        // One corrupt namespace must not prevent the backup of the others. It is copied, and stays corrupt.
        if std::mem::replace(&mut node, store.get(path).await?) == node {
            break;
        }
    }
    Ok((node, Vec::new()))
}

/// Returns the node's value with [`FIRST_STORED_PROPERTY`], if it is that of a non-partitioned topic and lacks it.
fn with_stored_time(path: &str, node: &metadata::Node) -> Option<Bytes> {
    let topic = TopicName::from_managed_ledger_name(topic_at(path)?).ok()?;
    let mut info: ManagedLedgerInfo = decode_node(&node.value).ok()?;
    let has_it = info.properties.iter().any(|property| property.key == FIRST_STORED_PROPERTY);
    (is_non_partitioned(&topic) && !node.value.is_empty() && !has_it).then(|| {
        info.properties
            .push(KeyValue { key: FIRST_STORED_PROPERTY.to_owned(), value: node.stat.created_ms.to_string() });
        MANAGED_LEDGER_INFO.with_unknown(info.encode_to_vec(), &MANAGED_LEDGER_INFO.unknown(&node.value)).into()
    })
}

/// Whether clients use this managed ledger as a whole topic.
pub(crate) fn is_non_partitioned(topic: &TopicName) -> bool {
    topic.is_classic() && !topic.is_partition() && !broker_types::is_system(topic)
}

/// Takes the next number of the counter behind [`Backup::broker_starts`].
pub(crate) async fn count_broker_start(store: &dyn MetadataStore) -> Result<i64, Error> {
    let path = store.create("/counters/producer-name/-", Bytes::new(), CreateMode::EphemeralSequential).await?.path;
    store.delete(&path, Expected::Any).await?;
    path.rsplit('-').next().and_then(|digits| digits.parse().ok()).ok_or(Error::Node(path))
}

/// Returns the name of the managed ledger whose node is at `path`. Names of version 1 have one more part.
pub(crate) fn topic_at(path: &str) -> Option<&str> {
    let name = path.strip_prefix(TOPICS)?.strip_prefix('/')?;
    let below = name.split('/').skip(2).skip_while(|part| *part != "persistent").count();
    TopicName::from_managed_ledger_name(name).is_ok_and(|topic| below == 2 || topic.is_segment()).then_some(name)
}

/// Returns the descendants of a node, by their paths below it.
pub(crate) fn below<'a>(nodes: &'a Nodes, parent: &str) -> impl Iterator<Item = (&'a str, &'a Bytes)> + use<'a> {
    let prefix = format!("{parent}/");
    nodes.range(prefix.clone()..).map_while(move |(path, value)| Some((path.strip_prefix(&prefix)?, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8] = b"HULSEMB\x0a\x00\x00\x00\x01\x08\x01\x10\x02\x18\x03\x22\x07\x0a\x02/a\x12\x01v\x2a\x06\x0a\x02/b\x10\x04\xa4\x2d\x27\xc5";

    #[test]
    fn version_1_stays_readable_and_every_damage_is_noticed() {
        let (nodes, versions) = ([("/a".into(), "v".into())].into(), [("/b".into(), 4)].into());
        let backup = Backup { taken_ms: 1, first_new_ledger: Some(2), broker_starts: 3, nodes, versions };
        assert_eq!(backup.encode(), GOLDEN);
        assert_eq!(Backup::decode(GOLDEN.into()).unwrap(), backup);
        for at in 0..GOLDEN.len() {
            let mut changed = GOLDEN.to_vec();
            changed[at] ^= 1;
            assert!(Backup::decode(changed.into()).is_err() && Backup::decode(GOLDEN[..at].into()).is_err(), "{at}");
        }
    }

    #[test]
    fn cursors_and_parents_are_no_topics() {
        for (name, is_topic) in [
            ("t/n/persistent", false),
            ("t/n/persistent/a", true),
            ("t/n/segment/a", false),
            ("t/n/segment/a/0000-ffff-0", true),
            ("t/n/segment/a/0000-ffff-0/cursor", false),
            ("t/n/persistent/a/cursor", false),
            ("t/n/persistent/persistent/cursor", false),
            ("t/persistent/persistent/a", true),
            ("t/cluster/n/persistent/a", true),
        ] {
            assert_eq!(topic_at(&format!("{TOPICS}/{name}")).is_some(), is_topic, "{name}");
        }
    }
}
