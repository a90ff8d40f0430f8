//! Turns the messages of typed inputs into the JSON text that a handler gets.

use std::collections::HashMap;

use bytes::Bytes;
use client::schema::{Decoder, SchemaError, SchemaType};
use client::{Client, Message};
use values::Times;
use values::protobuf::{self, MessageDescriptor};

use crate::chain;

/// The number of cached descriptors beyond which all are forgotten.
const MAX_DESCRIPTORS: usize = 256;

/// Adds Protobuf to the formats that the client decodes.
pub(crate) struct JsonDecoder {
    client: Client,
    decoder: Decoder,
    /// The keys are topics with a schema version.
    descriptors: HashMap<(String, Option<i64>), MessageDescriptor>,
}

impl JsonDecoder {
    pub(crate) fn new(client: &Client) -> Self {
        JsonDecoder { client: client.clone(), decoder: Decoder::new(client.clone()), descriptors: HashMap::new() }
    }

    /// Returns `None` for a null, and for a message without a schema.
    pub(crate) async fn decode(&mut self, message: &Message) -> Result<Option<Bytes>, String> {
        match self.decoder.decode(message).await {
            Ok(value) => Ok(value.filter(|value| !value.is_null()).map(|value| value.to_string().into())),
            Err(SchemaError::Unsupported(SchemaType::ProtobufNative)) => {
                let value = protobuf::decode(&self.descriptor(message).await?, &message.payload)?;
                Ok(Some(value.to_json(Times::Text).into()))
            }
            Err(error) => Err(chain(&error)),
        }
    }

    async fn descriptor(&mut self, message: &Message) -> Result<MessageDescriptor, String> {
        let key = (message.topic().to_owned(), message.schema_version);
        if let Some(known) = self.descriptors.get(&key) {
            return Ok(known.clone());
        }
        let schema = self.client.schema(&key.0, key.1).await.map_err(|error| chain(&error))?;
        let descriptor = schema.and_then(|schema| protobuf::native_descriptor(&schema.schema_data));
        let descriptor = descriptor.ok_or("its Protobuf schema is invalid, uses editions, or is part of a pair")?;
        if self.descriptors.len() == MAX_DESCRIPTORS {
            self.descriptors.clear();
        }
        self.descriptors.insert(key, descriptor.clone());
        Ok(descriptor)
    }
}
