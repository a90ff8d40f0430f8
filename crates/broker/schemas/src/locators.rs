//! The nodes of schemas and subjects, for the tools that check and restore metadata.

use bookkeeper_proto::LedgerId;
use bytes::Bytes;
use prost::Message;
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::decode_form;
use sha2::{Digest, Sha256};

use crate::formats::{IndexEntry, PositionInfo, SchemaEntry, SchemaInfo, SchemaLocator};
use crate::subjects::changes::{Changes, PAGED};

/// Returns the ledgers that the node of a schema names, or `None` if the value is no such node.
pub fn ledgers_of_locator(value: &[u8]) -> Option<Vec<LedgerId>> {
    let SchemaLocator { info, index, .. } = SchemaLocator::decode(value).ok().filter(|_| !value.is_empty())?;
    Some(index.iter().chain([&info]).map(|version| LedgerId(version.position.ledger_id)).collect())
}

/// Returns the node that a schema had when the only entry of `ledger` was its newest version.
pub fn locator_of_entry(ledger: LedgerId, entry: Bytes) -> Option<Bytes> {
    let SchemaEntry { schema_data, mut index } = SchemaEntry::decode(entry).ok()?;
    let schema = SchemaInfo::decode(schema_data).ok()?;
    let version = match index.pop_if(|itself| itself.position.ledger_id < 0) {
        Some(itself) => itself.version,
        None => index.last()?.version.checked_add(1)?,
    };
    let hash = if schema.deleted { Bytes::new() } else { Sha256::digest(&schema.schema).to_vec().into() };
    let info = IndexEntry { version, position: PositionInfo { ledger_id: ledger.0, entry_id: 0 }, hash };
    index.push(info.clone());
    Some(SchemaLocator { info, index }.encode_to_vec().into())
}

/// Returns the node of a namespace's subjects with the next `count` ids marked as used.
pub fn skip_subject_ids(value: &[u8], count: i32) -> Option<Bytes> {
    let mut index = Changes::decode(value).ok().filter(|_| !value.is_empty())?;
    index.last_id = index.last_id.checked_add(count)?;
    Some(index.encode_to_vec().into())
}

/// Returns the namespace and the newest page, if the node is that of subjects with pages.
pub fn newest_subject_page(path: &str, value: &[u8]) -> Option<(NamespaceName, u64)> {
    let namespace = NamespaceName::parse(&decode_form(path.strip_prefix("/schema-subjects/")?)?).ok()?;
    Some((namespace, Changes::decode(value).ok().filter(|head| head.format_version == PAGED)?.page))
}
