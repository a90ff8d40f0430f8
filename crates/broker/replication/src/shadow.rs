//! The names by which a replicator to a shadow topic differs from one to a cluster, and the form in which its
//! announcements reach the shadow.
//!
//! A replicator's *destination* is a cluster's name, or the full name of a shadow topic in the local cluster.

use managed_ledger::Position;
use prost::Message;
use pulsar_proto::proto::{MessageIdData, MessageMetadata};
use pulsar_proto::topic_name::{decode_form, encode_form};
use pulsar_proto::{PayloadBlock, TopicName};

use crate::copy::{Header, SourcePosition, position_of};

/// The start of the names of these replicators' cursors and producers, as in Pulsar.
const PREFIX: &str = "pulsar.repl-";

/// Whether the destination is a shadow topic. The name of a cluster has no slash.
pub fn is_shadow(destination: &str) -> bool {
    destination.starts_with("persistent://")
}

pub(crate) fn cursor_name(shadow: &str) -> String {
    format!("{PREFIX}{}", encode_form(shadow))
}

pub(crate) fn of_cursor(cursor: &str) -> Option<String> {
    Some(decode_form(cursor.strip_prefix(PREFIX)?)?.into_owned()).filter(|shadow| is_shadow(shadow))
}

/// The name of the producer with which the topic `source` writes to its shadow.
pub fn producer_name(source: &str, shadow: &str) -> String {
    format!("{PREFIX}{source}-->{shadow}")
}

/// Whether the name is that of a producer that writes to a shadow topic.
pub fn is_producer(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(is_shadow)
}

/// The source in the name of a producer that writes to `shadow`.
pub fn source_of_producer(name: &str, shadow: &TopicName) -> Option<TopicName> {
    TopicName::parse(name.strip_prefix(PREFIX)?.strip_suffix(shadow.as_str())?.strip_suffix("-->")?).ok()
}

/// Turns the message id of an announcement into a block that is published like any other: a marker with a source
/// position. It is never stored.
pub fn announcement(id: &MessageIdData) -> PayloadBlock {
    let mut metadata = MessageMetadata { marker_type: Some(0), ..MessageMetadata::default() }.encode_to_vec();
    if let Some(position) = position_of(id.ledger_id, id.entry_id) {
        SourcePosition { epoch: 0, position }.encode(None, &mut metadata);
    }
    PayloadBlock::build_encoded(&metadata, &[])
}

/// The inverse of [`announcement`]. A source without entries announces no position.
pub fn announced(block: &PayloadBlock) -> Option<Position> {
    Some(Header::of(block)?.source?.position)
}

#[cfg(test)]
mod tests {
    use crate::{cursor_name, destination_of};

    #[test]
    fn cursors_have_pulsars_names() {
        for (destination, cursor) in
            [("east", "pulsar.repl.east"), ("persistent://t/n/a b", "pulsar.repl-persistent%3A%2F%2Ft%2Fn%2Fa+b")]
        {
            assert_eq!(
                (cursor_name(destination).as_str(), destination_of(cursor).as_deref()),
                (cursor, Some(destination))
            );
        }
        assert_eq!((destination_of("pulsar.repl-other"), destination_of("s")), (None, None));
    }
}
