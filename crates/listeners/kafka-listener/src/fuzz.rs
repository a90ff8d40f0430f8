//! Fuzz targets: no input may cause a panic or an allocation out of proportion.

use authentication::scram::{Challenged, ClientFirst, Hash, Verifier};
use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::{self, ApiKey};

use crate::decode::decode;
use crate::records::{FetchRequest, OversizedRequest, ProduceRequest};
use crate::{names, sasl, share_groups, wire};

/// Decodes a request without its size field.
pub fn kafka_request(input: &[u8]) {
    let _ = OversizedRequest::new(input.len()).feed(&mut &*input);
    let Some(&[key_high, key_low, version_high, version_low]) = input.first_chunk() else { return };
    let Ok(key) = ApiKey::try_from(i16::from_be_bytes([key_high, key_low])) else { return };
    let (version, mut bytes) = (i16::from_be_bytes([version_high, version_low]), Bytes::copy_from_slice(input));
    let Some((_, header_bytes)) = wire::request_header(&bytes, key.request_header_version(version)) else { return };
    bytes.advance(header_bytes);
    let _ = (ProduceRequest::decode(&bytes, version), FetchRequest::decode(&bytes, version));
    share_groups::fuzz_requests(&bytes);
    macro_rules! decode_body {
        ($($key:ident $request:ident),*) => {
            match key {
                $(ApiKey::$key => drop(decode::<messages::$request>(&mut bytes, version)),)*
                _ => {}
            }
        };
    }
    // These have all kinds of fields between them: nested arrays, bytes, booleans, ids and tagged structs.
    decode_body!(
        Produce ProduceRequest, Fetch FetchRequest, Metadata MetadataRequest, JoinGroup JoinGroupRequest,
        OffsetFetch OffsetFetchRequest, ApiVersions ApiVersionsRequest, CreateTopics CreateTopicsRequest,
        SaslAuthenticate SaslAuthenticateRequest, AlterClientQuotas AlterClientQuotasRequest,
        ConsumerGroupHeartbeat ConsumerGroupHeartbeatRequest, ShareFetch ShareFetchRequest
    );
}

/// Parses the input as each SASL token, as a topic name, and as the start of a share group.
pub fn kafka_text(input: &[u8]) {
    let _ = (sasl::messages::plain(input), sasl::messages::oauth_bearer(input), ClientFirst::parse(input));
    let _ = str::from_utf8(input).map(share_groups::OffsetReset::parse);
    if let Ok(first) = ClientFirst::parse(b"n,,n=user,r=a") {
        let challenged =
            Challenged::new(Hash::Sha256, first, vec![Verifier::new(Hash::Sha256, 1, b"salt", b"key")], "b");
        assert!(challenged.verify(input).is_err(), "a proof was guessed");
    }
    if let (Ok(name), Ok(namespace)) = (str::from_utf8(input), "a/b".parse()) {
        let namespaces = names::Namespaces { default: &namespace, metadata: &namespace };
        if let Ok(topic) = names::to_pulsar(name, namespaces) {
            assert_eq!(names::to_pulsar(&names::to_kafka(&topic, namespaces), namespaces).ok(), Some(topic));
        }
    }
}
