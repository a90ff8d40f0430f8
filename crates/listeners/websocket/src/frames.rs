//! The JSON frames of the WebSocket API, in Pulsar's format.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_types::iso;
use bytes::Bytes;
use client::{CompressionType, Encryption, OutgoingMessage};
use serde::{Deserialize, Serialize};

/// Pulsar's error codes for a failed publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    Json = 3,
    Payload = 7,
    Other = 8,
}

/// A publish request. Only the payload is required.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ProducerMessage {
    payload: Option<String>,
    properties: Option<BTreeMap<String, String>>,
    /// A value that the client chooses and that is returned unchanged in the response.
    context: Option<String>,
    key: Option<String>,
    replication_clusters: Option<Vec<String>>,
    disable_replication: bool,
    event_time: Option<String>,
    /// The delivery time in Unix milliseconds. It is ignored unless it is positive.
    deliver_at: i64,
    deliver_after_ms: i64,
    encryption_param: Option<String>,
}

/// A reserved cluster name that disables replication of a message.
const LOCAL_ONLY: &str = "__local__";

/// Parses a producer's frame into the message and its context. `now_ms` is the base for relative delivery times.
pub(crate) fn message(text: &str, now_ms: u64) -> Result<(OutgoingMessage, Option<String>), Answer> {
    let request: ProducerMessage =
        lenient_json::from_str(text).map_err(|error| Answer::failed(ErrorCode::Json, error.to_string(), None))?;
    let refuse = |why: String| Answer::failed(ErrorCode::Payload, why, request.context.clone());
    let payload = request.payload.as_deref().ok_or_else(|| refuse("the message has no payload".to_owned()))?;
    let payload = lenient_json::decode_base64(payload);
    let payload = payload.map_err(|error| refuse(format!("Invalid Base64 message-payload error={error}")))?;
    if request.encryption_param.is_some() {
        return Err(refuse("encryptionParam is not supported yet".to_owned()));
    }
    let event_time_ms = match request.event_time.as_deref() {
        Some(text) => Some(event_time(text).ok_or_else(|| refuse(format!("Text '{text}' could not be parsed")))?),
        None => None,
    };
    let at = u64::try_from(request.deliver_at).ok().filter(|at| *at > 0);
    let after = u64::try_from(request.deliver_after_ms).ok().filter(|after| *after > 0);
    let message = OutgoingMessage {
        payload: Bytes::from(payload),
        key: request.key,
        properties: request.properties.unwrap_or_default().into_iter().collect(),
        event_time_ms,
        deliver_at_ms: after.map(|after| now_ms.saturating_add(after)).or(at),
        replicate_to: match request.disable_replication {
            true => vec![LOCAL_ONLY.to_owned()],
            false => request.replication_clusters.unwrap_or_default(),
        },
        ..Default::default()
    };
    Ok((message, request.context))
}

/// Parses a time from 1970 on into Unix milliseconds. As in Pulsar, a space cannot stand for the `T`.
pub(crate) fn event_time(text: &str) -> Option<u64> {
    iso_time::parse(text).filter(|_| !text.contains(' '))?.try_into().ok()
}

/// The response that a producer receives for each message.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Answer {
    result: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error_msg: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    error_code: i32,
}

impl Answer {
    pub(crate) fn stored(id: &[u8], context: Option<String>) -> Self {
        Self { result: "ok".to_owned(), message_id: Some(STANDARD.encode(id)), error_msg: None, context, error_code: 0 }
    }

    pub(crate) fn failed(fault: ErrorCode, why: String, context: Option<String>) -> Self {
        let code = fault as i32;
        Self { result: format!("send-error:{code}"), message_id: None, error_msg: Some(why), context, error_code: code }
    }
}

/// A message for a consumer or reader, without its payload.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Delivery<'a> {
    message_id: String,
    properties: BTreeMap<&'a str, &'a str>,
    publish_time: String,
    redelivery_count: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    event_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption_context: Option<EncryptionContext<'a>>,
    /// Always empty. It is the last field, so that the real one can be written in its place.
    payload: &'static str,
}

/// What a client needs to decrypt a message that it gets with `cryptoFailureAction=CONSUME`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct EncryptionContext<'a> {
    keys: BTreeMap<&'a str, EncryptionKey<'a>>,
    param: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    algorithm: Option<&'a str>,
    compression_type: &'static str,
    uncompressed_message_size: u32,
    batch_size: Option<i32>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct EncryptionKey<'a> {
    key_value: String,
    metadata: BTreeMap<&'a str, &'a str>,
}

impl<'a> Delivery<'a> {
    pub(crate) fn new(message: &'a client::Message) -> Self {
        Self {
            message_id: STANDARD.encode(message.id().to_bytes()),
            properties: message.properties.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect(),
            publish_time: iso(message.publish_time_ms()),
            redelivery_count: message.redelivery_count(),
            event_time: (message.event_time_ms != 0).then(|| iso(message.event_time_ms)),
            key: message.key.as_deref(),
            encryption_context: message.encryption().map(EncryptionContext::new),
            payload: "",
        }
    }

    /// Returns the JSON text before and after the payload's Base64 form.
    pub(crate) fn around_payload(self) -> (Vec<u8>, &'static [u8]) {
        let tail = br#""}"#;
        let mut head = serde_json::to_vec(&self).expect("all keys are strings");
        head.truncate(head.len() - tail.len());
        (head, tail)
    }
}

impl<'a> EncryptionContext<'a> {
    fn new(encryption: &'a Encryption) -> Self {
        let keys = encryption.keys.iter().map(|key| {
            let metadata = key.metadata.iter().map(|pair| (pair.key.as_str(), pair.value.as_str())).collect();
            (key.key.as_str(), EncryptionKey { key_value: STANDARD.encode(&key.value), metadata })
        });
        Self {
            keys: keys.collect(),
            param: STANDARD.encode(&encryption.param),
            algorithm: encryption.algorithm.as_deref(),
            compression_type: match encryption.compression {
                CompressionType::None => "NONE",
                CompressionType::Lz4 => "LZ4",
                CompressionType::Zlib => "ZLIB",
                CompressionType::Zstd => "ZSTD",
                CompressionType::Snappy => "SNAPPY",
            },
            uncompressed_message_size: encryption.uncompressed_bytes,
            batch_size: encryption.batch_size,
        }
    }
}

/// A command from a consumer or reader.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Acknowledge(String),
    NegativeAcknowledge(String),
    /// Allows this many more messages to be delivered, in pull mode.
    Permit(u32),
    Unsubscribe,
    IsEndOfTopic,
    /// A response that names no message. Only a reader may send it.
    Next,
}

/// The JSON form of a [`Command`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConsumerCommand {
    #[serde(rename = "type")]
    kind: Option<String>,
    message_id: Option<String>,
    permit_messages: Option<u32>,
}

/// Parses a consumer's frame. `None` if it is not a valid command, which closes the session.
pub(crate) fn command(text: &str) -> Option<Command> {
    let ConsumerCommand { kind, message_id, permit_messages } = lenient_json::from_str(text).ok()?;
    Some(match kind.as_deref() {
        Some("permit") => Command::Permit(permit_messages?),
        Some("unsubscribe") => Command::Unsubscribe,
        Some("negativeAcknowledge") => Command::NegativeAcknowledge(message_id?),
        Some("isEndOfTopic") => Command::IsEndOfTopic,
        // Acknowledgements need no type.
        _ => message_id.map_or(Command::Next, Command::Acknowledge),
    })
}

/// The response to [`Command::IsEndOfTopic`].
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EndOfTopic {
    pub(crate) end_of_topic: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_producers_are_read() {
        let text = r#"{"payload":"SGVsbG8=","properties":{"a":"b"},"context":"7","key":"k","eventTime":"1970-01-01T00:00:01Z",
                       "deliverAfterMs":5,"replicationClusters":["east"],"sequenceId":9,"anything":null}"#;
        let expected = OutgoingMessage {
            payload: Bytes::from_static(b"Hello"),
            key: Some("k".to_owned()),
            properties: vec![("a".to_owned(), "b".to_owned())],
            event_time_ms: Some(1000),
            deliver_at_ms: Some(105),
            replicate_to: vec!["east".to_owned()],
            ..Default::default()
        };
        assert_eq!(message(text, 100), Ok((expected, Some("7".to_owned()))));
    }

    #[test]
    fn scalars_are_coerced_and_nulls_ignored_as_in_pulsar() {
        let text = r#"{"payload":"eA","context":5,"key":7,"properties":{"a":1,"b":true},"deliverAt":"9",
                       "deliverAfterMs":null,"disableReplication":null}"#;
        let expected = OutgoingMessage {
            payload: Bytes::from_static(b"x"),
            key: Some("7".to_owned()),
            properties: vec![("a".to_owned(), "1".to_owned()), ("b".to_owned(), "true".to_owned())],
            deliver_at_ms: Some(9),
            ..Default::default()
        };
        assert_eq!(message(text, 0), Ok((expected, Some("5".to_owned()))));
        assert_eq!(command(r#"{"type":"permit","permitMessages":"1"}"#), Some(Command::Permit(1)));
    }

    #[test]
    fn an_invalid_message_gets_an_error_code_and_its_context() {
        let cases = [
            ("{", 3, None),
            ("7", 3, None),
            (r#"{"context":"7"}"#, 7, Some("7")),
            (r#"{"payload":"?","context":"7"}"#, 7, Some("7")),
            (r#"{"payload":"","eventTime":"now"}"#, 7, None),
            (r#"{"payload":"","eventTime":"2026-02-31T00:00:00Z"}"#, 7, None),
            (r#"{"payload":"","eventTime":"2026-11-30 01:53:19Z"}"#, 7, None),
            (r#"{"payload":"","eventTime":"1970-01-01T00:00:00+01:00"}"#, 7, None),
            (r#"{"payload":"","encryptionParam":"x"}"#, 7, None),
        ];
        for (text, code, context) in cases {
            let answer = message(text, 0).unwrap_err();
            assert_eq!((answer.error_code, answer.context.as_deref()), (code, context), "{text}");
            assert_eq!(answer.result, format!("send-error:{code}"));
        }
    }

    #[test]
    fn responses_have_pulsars_fields() {
        let text = serde_json::to_string(&Answer::stored(&[8, 1, 16, 2], Some("c".to_owned()))).unwrap();
        assert_eq!(text, r#"{"result":"ok","messageId":"CAEQAg==","context":"c","errorCode":0}"#);
        let text = serde_json::to_string(&Answer::failed(ErrorCode::Other, "full".to_owned(), None)).unwrap();
        assert_eq!(text, r#"{"result":"send-error:8","errorMsg":"full","errorCode":8}"#);
    }

    #[test]
    fn commands_of_consumers_are_read() {
        let id = || "CAEQAg==".to_owned();
        let cases = [
            (r#"{"messageId":"CAEQAg=="}"#, Some(Command::Acknowledge(id()))),
            (r#"{"type":"ack","messageId":"CAEQAg=="}"#, Some(Command::Acknowledge(id()))),
            (r#"{"type":"negativeAcknowledge","messageId":"CAEQAg=="}"#, Some(Command::NegativeAcknowledge(id()))),
            (r#"{"type":"permit","permitMessages":3}"#, Some(Command::Permit(3))),
            (r#"{"type":"permit"}"#, None),
            (r#"{"type":"permit","permitMessages":-1}"#, None),
            (r#"{"type":"unsubscribe"}"#, Some(Command::Unsubscribe)),
            (r#"{"type":"isEndOfTopic"}"#, Some(Command::IsEndOfTopic)),
            ("{}", Some(Command::Next)),
            ("x", None),
        ];
        for (text, expected) in cases {
            assert_eq!(command(text), expected, "{text}");
        }
    }
}
