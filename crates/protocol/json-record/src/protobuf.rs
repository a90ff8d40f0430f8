//! Converts between Protobuf messages and JSON, by the canonical mapping that `rpk` uses too.

use std::io::{self, Write};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::prost_types::{FileDescriptorProto, FileDescriptorSet};
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use serde::Serialize as _;
use serde_json::ser::Formatter;

/// The library limits the depth of a message, but begins to count again within each `Any`.
const MAX_DEPTH: usize = 100;

/// The message type of a `PROTOBUF_NATIVE` schema.
pub struct Protobuf(MessageDescriptor);

/// Writes compact JSON, and fails beyond [`MAX_DEPTH`].
struct DepthLimit {
    depth: usize,
}

impl Protobuf {
    pub(crate) fn parse(definition: &[u8]) -> Option<Protobuf> {
        let definition: serde_json::Value = serde_json::from_slice(definition).ok()?;
        let files = BASE64_STANDARD.decode(definition["fileDescriptorSet"].as_str()?).ok()?;
        // The library panics on an unknown syntax, such as `editions`, and trusts other parts of a descriptor too.
        let is_known = |file: &FileDescriptorProto| matches!(file.syntax.as_deref(), None | Some("proto2" | "proto3"));
        if !FileDescriptorSet::decode(&files[..]).ok()?.file.iter().all(is_known) {
            return None;
        }
        let pool = std::panic::catch_unwind(|| DescriptorPool::decode(&files[..])).ok()?.ok()?;
        pool.get_message_by_name(definition["rootMessageTypeName"].as_str()?).map(Protobuf)
    }

    pub(crate) fn decode(&self, payload: &[u8]) -> Result<String, String> {
        let mut serializer = serde_json::Serializer::with_formatter(Vec::new(), DepthLimit { depth: 0 });
        self.message(payload)?.serialize(&mut serializer).map_err(|error| error.to_string())?;
        String::from_utf8(serializer.into_inner()).map_err(|error| error.to_string())
    }

    pub(crate) fn encode(&self, json: &str) -> Result<Bytes, serde_json::Error> {
        let message = DynamicMessage::deserialize(self.0.clone(), &mut serde_json::Deserializer::from_str(json))?;
        Ok(message.encode_to_vec().into())
    }

    pub(crate) fn check(&self, payload: &[u8]) -> Result<(), String> {
        self.message(payload).map(drop)
    }

    fn message(&self, payload: &[u8]) -> Result<DynamicMessage, String> {
        DynamicMessage::decode(self.0.clone(), payload).map_err(|error| error.to_string())
    }
}

impl Formatter for DepthLimit {
    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(io::Error::other(format!("it is nested more than {MAX_DEPTH} deep")));
        }
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(b"}")
    }
}
