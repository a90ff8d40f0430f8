//! Encodes the answer to a Produce straight from the outcomes of its batches.

use bytes::{BufMut as _, Bytes, BytesMut};

use super::appending::{Part, Stage};
use super::requests::FLEXIBLE_PRODUCE;
use crate::wire::Encoder;

/// Returns the body in one of the versions 3 to 13.
pub(super) fn encode(parts: &[Part], throttle_ms: i32, version: i16) -> Bytes {
    let bytes = BytesMut::with_capacity(128 + 36 * parts.len());
    let (mut out, mut leaders) = (Encoder { bytes, is_flexible: version >= FLEXIBLE_PRODUCE }, Vec::new());
    let topics = || parts.chunk_by(|one, other| one.key.topic == other.key.topic);
    out.length(topics().count());
    for parts in topics() {
        parts[0].key.topic.encode(&mut out);
        out.length(parts.len());
        for part in parts {
            let (base_offset, append_time_ms, failure) = match &part.stage {
                Stage::Stored { base_offset } => (*base_offset, part.append_time_ms, None),
                Stage::Failed(failure) => (-1, None, Some(failure)),
                Stage::Received { .. } | Stage::Ready(_) | Stage::Sent => {
                    unreachable!("a request is answered only when all its parts have an outcome")
                }
            };
            out.bytes.put_i32(part.key.index);
            out.bytes.put_i16(failure.map_or(0, |failure| failure.refusal.code()));
            out.bytes.put_i64(base_offset);
            out.bytes.put_i64(append_time_ms.map_or(-1, |time| time as i64));
            if version >= 5 {
                // The log start is unknown.
                out.bytes.put_i64(-1);
            }
            if version >= 8 {
                let invalid_records = failure.map_or(&[][..], |failure| &failure.invalid_records);
                out.length(invalid_records.len());
                for record in invalid_records {
                    out.bytes.put_u32(record.index);
                    out.string(&record.error.to_string());
                    out.no_tags();
                }
                match failure.and_then(|failure| failure.refusal.text()).filter(|text| !text.is_empty()) {
                    Some(text) => out.string(&text),
                    None => out.null_string(),
                }
            }
            let leader = failure.and_then(|failure| failure.leader.as_ref()).filter(|_| version >= 10);
            out.end_partition(0, leader, &mut leaders);
        }
        out.no_tags();
    }
    out.bytes.put_i32(throttle_ms);
    out.end_response(&leaders);
    out.bytes.freeze()
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::ProduceResponse;
    use kafka_protocol::messages::produce_response::{
        BatchIndexAndErrorMessage, NodeEndpoint, PartitionProduceResponse, TopicProduceResponse,
    };
    use kafka_protocol::protocol::Encodable as _;
    use kafka_records::{BatchError, InvalidRecord};
    use uuid::Uuid;

    use super::super::partition::{Failure, PartitionKey, TopicKey};
    use super::*;
    use crate::{Code, Node, text};

    #[test]
    fn every_version_is_written_as_the_library_writes_it() {
        let leader = Node { id: 7, host: "there".into(), port: 9092, is_local: false };
        let invalid_records = [InvalidRecord { index: 2, error: BatchError::Record { index: 2, reason: "no" } }].into();
        let moved = Failure { leader: Some(leader), invalid_records, ..Failure::new(Code::NotLeaderOrFollower, "why") };
        for version in 3..=13 {
            let part = |id: u128, stage| {
                let topic = TopicKey::of(&text(id.to_string()), Uuid::from_u128(id), version);
                let mut part = Part::new(PartitionKey { topic, index: 3 }, 0, Bytes::new(), version);
                (part.stage, part.append_time_ms) = (stage, Some(5));
                part
            };
            let failed = || Stage::failed(moved.clone());
            let parts = [part(1, Stage::Stored { base_offset: 4 }), part(1, failed()), part(2, failed())];

            let mut response = ProduceResponse::default().with_throttle_time_ms(8);
            let answer = PartitionProduceResponse::default().with_index(3);
            let stored = answer.clone().with_base_offset(4).with_log_append_time_ms(5);
            let mut refused = answer.with_base_offset(-1).with_error_code(6).with_error_message(Some(text("why")));
            if version >= 8 {
                let record = BatchIndexAndErrorMessage::default().with_batch_index(2);
                let message = text("invalid record 2 of the batch: no");
                refused.record_errors.push(record.with_batch_index_error_message(Some(message)));
            }
            if version >= 10 {
                refused.current_leader.leader_id = 7.into();
                let endpoint = NodeEndpoint::default().with_node_id(7.into());
                response.node_endpoints.push(endpoint.with_host(text("there")).with_port(9092));
            }
            for (id, answers) in [(1_u128, vec![stored, refused.clone()]), (2, vec![refused])] {
                let topic = TopicProduceResponse::default().with_name(text(id.to_string()).into());
                response.responses.push(topic.with_topic_id(Uuid::from_u128(id)).with_partition_responses(answers));
            }
            let mut expected = Vec::new();
            response.encode(&mut expected, version).unwrap();
            assert_eq!(encode(&parts, 8, version), expected, "version {version}");
        }
    }
}
