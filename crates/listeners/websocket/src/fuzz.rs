//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_types::iso;
use bytes::BytesMut;
use serde_json::json;

use crate::consuming::{self, MAX_PENDING, SHORTEST_ACK_TIMEOUT};
use crate::frames::{self, Command};
use crate::parameters::LONGEST_DELAY;
use crate::window::Flow;
use crate::wire::{Close, Decoder, Event};
use crate::{Parameters, dead_letter_topic, producing};

/// The start of the year 10000. A UTC offset can move a time past it, and such a time cannot be parsed again.
const YEAR_10000_MS: u64 = 253_402_300_800_000;

/// Parses a producer's WebSocket frame. An accepted message is unchanged by writing and parsing it again.
pub fn websocket_message(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    let (message, context) = match frames::message(text, 1000) {
        Ok(accepted) => accepted,
        Err(answer) => return assert_ne!(json!(answer)["errorCode"], 0),
    };
    let properties: serde_json::Map<_, _> =
        message.properties.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
    let frame = json!({
        "payload": STANDARD.encode(&message.payload),
        "properties": properties,
        "context": context,
        "key": message.key,
        "replicationClusters": message.replicate_to,
    });
    if let Some(time) = message.event_time_ms.filter(|time| *time < YEAR_10000_MS) {
        assert_eq!(frames::event_time(&iso(time)), Some(time));
    }
    let without_times = client::OutgoingMessage { event_time_ms: None, deliver_at_ms: None, ..message };
    assert_eq!(frames::message(&frame.to_string(), 1000), Ok((without_times, context)));
}

/// Parses a consumer's WebSocket frame. An accepted command is unchanged by writing and parsing it again.
pub fn websocket_command(input: &[u8]) {
    let Some(command) = str::from_utf8(input).ok().and_then(frames::command) else { return };
    let frame = match &command {
        Command::Acknowledge(id) => json!({"messageId": id}),
        Command::NegativeAcknowledge(id) => json!({"type": "negativeAcknowledge", "messageId": id}),
        Command::Permit(count) => json!({"type": "permit", "permitMessages": count}),
        Command::Unsubscribe => json!({"type": "unsubscribe"}),
        Command::IsEndOfTopic => json!({"type": "isEndOfTopic"}),
        Command::Next => json!({}),
    };
    assert_eq!(frames::command(&frame.to_string()), Some(command));
}

/// Reads the query parameters of a WebSocket URL. No value lifts a session's limits.
pub fn websocket_parameters(input: &[u8]) {
    let query = String::from_utf8_lossy(input);
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let parameters = Parameters::new(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect());
    if let Ok(options) = producing::options(&parameters) {
        assert!((1..=1000).contains(&options.max_pending_messages));
        assert!(options.batching.is_none_or(|batching| batching.max_messages > 0));
        assert!(options.send_timeout.is_none_or(|timeout| !timeout.is_zero()));
    }
    if let Ok(consumer) = consuming::consumer_parameters(&parameters) {
        let queue = consumer.options.receiver_queue;
        assert!((1..=MAX_PENDING).contains(&queue));
        assert!([Flow::Responses(queue), Flow::Permits(0)].contains(&consumer.flow));
        assert!(consumer.ack_timeout.is_none_or(|timeout| (SHORTEST_ACK_TIMEOUT..=LONGEST_DELAY).contains(&timeout)));
        assert!(consumer.redelivery_delay <= LONGEST_DELAY);
    }
    if let Ok((_, reader)) = consuming::reader_parameters(&parameters) {
        assert!((1..=MAX_PENDING).contains(&reader.receiver_queue));
    }
    let topics = parameters.topics();
    assert!(topics.iter().all(|topic| !topic.is_empty() && !topic.contains(',')));
    if let Ok(topic) = dead_letter_topic(&topics, "subscription", &parameters) {
        assert_eq!(topic.is_some(), parameters.text("maxRedeliverCount").is_some());
    }
}

/// Decodes a client's frames. The result does not depend on how the bytes arrive, and all text was announced.
pub fn websocket_wire(input: &[u8]) {
    const MAX_BYTES: usize = 300;
    let whole = decode_in_pieces(input, input.len().max(1), MAX_BYTES);
    assert_eq!(decode_in_pieces(input, 1, MAX_BYTES), whole);
    let mut announced = 0;
    for event in whole.0 {
        match event {
            Event::Announced(bytes) => announced += bytes,
            Event::Text(text) => assert_eq!(text.len(), std::mem::take(&mut announced)),
            Event::Ping(_) | Event::Close(_) | Event::Other => {}
        }
        assert!(announced <= MAX_BYTES);
    }
}

/// Returns the events in `bytes`, and the answer to the violation that ends them.
pub(crate) fn decode_in_pieces(bytes: &[u8], piece_bytes: usize, max_bytes: usize) -> (Vec<Event>, Option<Close>) {
    let (mut decoder, mut input, mut events) = (Decoder::new(max_bytes), BytesMut::new(), Vec::new());
    for piece in bytes.chunks(piece_bytes) {
        input.extend_from_slice(piece);
        while let Some(event) = decoder.next(&mut input).transpose() {
            match event {
                Ok(event) => events.push(event),
                Err(close) => return (events, Some(close)),
            }
        }
    }
    (events, None)
}
