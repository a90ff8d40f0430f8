//! The versions that `kafka-protocol` does not have. Version 1 of DescribeShareGroupOffsets only adds the lag to the
//! response (KIP-1226).
//!
//! Version 2 of ShareFetch and ShareAcknowledge (KIP-1206 and KIP-1222) is version 1 with a few more fields in front of the topics. They are cut out of a request before the library decodes
//! it, and inserted into a response that the library has encoded.
//!
//! | Message | After | Version 2 has |
//! |---|---|---|
//! | ShareFetch request | the group, the member and six `i32` | the acquire mode and the renewal flag, a byte each |
//! | ShareFetch response | | nothing more |
//! | ShareAcknowledge request | the group, the member and one `i32` | the renewal flag |
//! | ShareAcknowledge response | the throttle time, the error code and its message | the lock duration, an `i32` |

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::{
    ApiKey, DescribeShareGroupOffsetsRequest, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest,
    ShareFetchResponse,
};
use kafka_protocol::protocol::Decodable;

use super::offsets::TopicOffsets;
use super::window::AcquireMode;
use crate::wire::{Decoder, Encoder};
use crate::{Body, Call, Refusal, Reply};

/// The only version of ShareFetch and ShareAcknowledge that the library has.
const LIBRARY_VERSION: i16 = 1;

const MALFORMED: &str = "a request is malformed";

/// The fields that version 2 adds to a request. Those of version 1 have the defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Additions {
    pub(super) mode: AcquireMode,
    /// Whether the acknowledgements may renew locks.
    pub(super) renews: bool,
}

/// The error is the reply that closes the connection.
pub(super) fn decode_fetch(call: &Call, body: Bytes) -> Result<(ShareFetchRequest, Additions), Reply> {
    let (request, [mode, renews]) = decode_without(call, body, 6 * size_of::<i32>())?;
    let mode = match mode {
        0 => AcquireMode::BatchOptimized,
        1 => AcquireMode::RecordLimit,
        _ => return Err(Reply::Close("a ShareFetch request has an unknown acquire mode")),
    };
    Ok((request, Additions { mode, renews: renews != 0 }))
}

/// The error is the reply that closes the connection.
pub(super) fn decode_acknowledge(call: &Call, body: Bytes) -> Result<(ShareAcknowledgeRequest, Additions), Reply> {
    let (request, [renews]) = decode_without(call, body, size_of::<i32>())?;
    Ok((request, Additions { renews: renews != 0, ..Additions::default() }))
}

pub(super) fn encode_fetch(response: &ShareFetchResponse) -> Reply {
    Reply::of(response, LIBRARY_VERSION)
}

pub(super) fn encode_acknowledge(response: &ShareAcknowledgeResponse, lock_ms: i32, version: i16) -> Reply {
    match Reply::of(response, LIBRARY_VERSION) {
        Reply::Now(Body::One(body)) if version > LIBRARY_VERSION => {
            let mut fields = Decoder::new(&body[size_of::<i32>() + size_of::<i16>()..], true);
            fields.nullable_string().expect("the library has written the error message");
            let head = &body[..body.len() - fields.rest.len()];
            Reply::Now(Body::One([head, &lock_ms.to_be_bytes(), fields.rest].concat().into()))
        }
        reply => reply,
    }
}

/// The error is the reply that closes the connection.
pub(super) fn decode_describe(call: &Call, body: Bytes) -> Result<DescribeShareGroupOffsetsRequest, Reply> {
    Call { key: call.key, version: 0, client_id: call.client_id.clone() }.decode(body)
}

/// Encodes the response of DescribeShareGroupOffsets.
pub(super) fn encode_offsets(groups: &[(String, Result<Vec<TopicOffsets>, Refusal>)], version: i16) -> Bytes {
    let end_with = |out: &mut Encoder, refusal: Option<&Refusal>| {
        out.bytes.put_i16(refusal.map_or(0, Refusal::code));
        match refusal {
            Some(refusal) => out.string(&refusal.message),
            None => out.null_string(),
        }
        out.no_tags();
    };
    let mut out = Encoder { bytes: BytesMut::new(), is_flexible: true };
    // The throttle time.
    out.bytes.put_i32(0);
    out.length(groups.len());
    for (group, topics) in groups {
        out.string(group);
        out.length(topics.as_ref().map_or(0, Vec::len));
        for TopicOffsets { name, id, partitions } in topics.iter().flatten() {
            out.string(name);
            out.bytes.put_u128(id.as_u128());
            out.length(partitions.len());
            for (index, start) in partitions {
                let known = start.as_ref().ok().copied().flatten();
                out.bytes.put_i32(*index);
                out.bytes.put_i64(known.map_or(-1, |start| start.offset as i64));
                // The leader epoch is unknown.
                out.bytes.put_i32(-1);
                if version >= 1 {
                    out.bytes.put_i64(known.map_or(-1, |start| start.lag as i64));
                }
                end_with(&mut out, start.as_ref().err());
            }
            out.no_tags();
        }
        end_with(&mut out, topics.as_ref().err());
    }
    out.no_tags();
    out.bytes.freeze()
}

/// Decodes the body as each request of version 2, for the fuzz target.
pub(crate) fn fuzz_requests(body: &Bytes) {
    let call = |key| Call { key, version: 2, client_id: "".into() };
    let _ = decode_fetch(&call(ApiKey::ShareFetch), body.clone());
    let _ = decode_acknowledge(&call(ApiKey::ShareAcknowledge), body.clone());
}

/// Decodes a request without the `N` bytes that version 2 has after the group, the member and `number_bytes` more. Also
/// returns those bytes, or zeros for version 1.
fn decode_without<R: Decodable, const N: usize>(
    call: &Call,
    body: Bytes,
    number_bytes: usize,
) -> Result<(R, [u8; N]), Reply> {
    if call.version == LIBRARY_VERSION {
        return Ok((call.decode(body)?, [0; N]));
    }
    let mut fields = Decoder::new(&body, true);
    let mut read_added = || {
        fields.nullable_string()?;
        fields.nullable_string()?;
        fields.take(number_bytes)?;
        fields.fixed()
    };
    let added = read_added().ok_or(Reply::Close(MALFORMED))?;
    let head = &body[..body.len() - fields.rest.len() - N];
    let older = Call { key: call.key, version: LIBRARY_VERSION, client_id: call.client_id.clone() };
    Ok((older.decode([head, fields.rest].concat().into())?, added))
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{DescribeShareGroupOffsetsResponse, GroupId};
    use kafka_protocol::protocol::Encodable as _;
    use proptest::prelude::*;

    use super::*;
    use crate::share_groups::start::Start;
    use crate::{Code, text};

    // The Java client 4.3.1 has encoded these requests, and the responses below.
    const LIMITED_FETCH: &[u8] = b"\x02g\x02m\0\0\0\x07\0\0\x01\xf4\0\0\0\x01\0\0\x04\0\0\0\0\x02\0\0\0\x03\x01\0\
        \x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09\x02\0\0\0\x05\x01\0\0\x01\0";
    const RENEWAL: &[u8] = b"\x02g\x02m\0\0\0\x07\x01\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09\
        \x02\0\0\0\x05\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\x02\x04\0\0\0\0";

    fn call(key: ApiKey) -> Call {
        Call { key, version: 2, client_id: "".into() }
    }

    #[test]
    fn a_fetch_of_the_java_client_is_read() {
        let decode = |body: &[u8]| decode_fetch(&call(ApiKey::ShareFetch), Bytes::copy_from_slice(body)).ok();
        let (request, added) = decode(LIMITED_FETCH).unwrap();
        assert_eq!(added, Additions { mode: AcquireMode::RecordLimit, renews: false });
        assert_eq!((request.max_records, request.batch_size), (2, 3));
        assert_eq!(request.topics[0].partitions[0].partition_index, 5);

        let with = |added: [u8; 2]| decode(&[&LIMITED_FETCH[..28], &added, &LIMITED_FETCH[30..]].concat());
        assert_eq!(with([0, 1]), Some((request, Additions { mode: AcquireMode::BatchOptimized, renews: true })));
        assert_eq!(with([2, 0]), None);
        assert!((0..LIMITED_FETCH.len()).all(|len| decode(&LIMITED_FETCH[..len]).is_none()));
    }

    #[test]
    fn a_renewal_of_the_java_client_is_read() {
        let (request, added) = decode_acknowledge(&call(ApiKey::ShareAcknowledge), RENEWAL.into()).ok().unwrap();
        assert_eq!((request.share_session_epoch, added.renews), (7, true));
        let batch = &request.topics[0].partitions[0].acknowledgement_batches[0];
        assert_eq!((batch.first_offset, batch.last_offset, &batch.acknowledge_types[..]), (1, 2, &[4][..]));
    }

    #[test]
    fn the_lock_duration_follows_the_error_message() {
        let response = ShareAcknowledgeResponse::default().with_error_code(42).with_error_message(Some("no".into()));
        for (version, expected) in
            [(1, &b"\0\0\0\0\0\x2a\x03no\x01\x01\0"[..]), (2, b"\0\0\0\0\0\x2a\x03no\0\0\0\x09\x01\x01\0")]
        {
            let Reply::Now(Body::One(body)) = encode_acknowledge(&response, 9, version) else { panic!("no body") };
            assert_eq!(body, expected);
        }
    }

    #[test]
    fn the_lag_follows_the_leader_epoch() {
        let start = Some(Start { offset: 7, lag: 9 });
        let topic =
            TopicOffsets { name: "t".to_owned(), id: uuid::Uuid::from_u128(1), partitions: vec![(5, Ok(start))] };
        let groups =
            [("g".to_owned(), Ok(vec![topic])), ("h".to_owned(), Err(Refusal::new(Code::InvalidRequest, "no")))];
        let old = encode_offsets(&groups, 0);
        let decoded = DescribeShareGroupOffsetsResponse::decode(&mut old.clone(), 0).unwrap();
        let partition = &decoded.groups[0].topics[0].partitions[0];
        assert_eq!((partition.partition_index, partition.start_offset, partition.leader_epoch), (5, 7, -1));
        assert_eq!((decoded.groups[1].error_code, decoded.groups[1].error_message.as_deref()), (42, Some("no")));
        let (head, rest) = old.split_at(43);
        assert_eq!(encode_offsets(&groups, 1), [head, &9_i64.to_be_bytes(), rest].concat());
    }

    proptest! {
        #[test]
        fn the_added_flag_is_found_after_names_of_any_length(
            group in prop::option::of(".{0,150}"),
            member in prop::option::of(".{0,150}"),
            renews: bool,
        ) {
            let request = ShareAcknowledgeRequest::default().with_group_id(group.map(|id| GroupId(text(id))));
            let request = request.with_member_id(member.map(text));
            let mut older = BytesMut::new();
            request.encode(&mut older, LIBRARY_VERSION).unwrap();
            // The last two bytes say that there are no topics and no tagged fields.
            let (head, rest) = older.split_at(older.len() - 2);
            let body = [head, &[u8::from(renews)], rest].concat();
            let decoded = decode_acknowledge(&call(ApiKey::ShareAcknowledge), body.into()).ok();
            prop_assert_eq!(decoded, Some((request, Additions { renews, ..Additions::default() })));
        }
    }
}
