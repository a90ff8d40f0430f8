//! Makes the records of `hulse tail`, and decodes each value with the version of the schema that it carries.

use std::collections::BTreeMap;

use client::schema::SchemaType;
use client::{Client, Message};
use json_record::{Origin, Payloads, ProtobufUse, Record, SchemaName};

use crate::failure::Failure;
use crate::terminal::print_error;

/// Which records name their schema.
#[derive(Clone, Copy)]
pub(super) struct Naming {
    pub(super) is_raw: bool,
    pub(super) is_kafka: bool,
}

pub(super) struct Decoder {
    client: Client,
    naming: Naming,
    versions: BTreeMap<i64, Version>,
    has_warned: bool,
}

/// A version of the topic's schema.
struct Version {
    /// The error says why the schema cannot be used.
    payloads: Result<Payloads, String>,
    name: Option<SchemaName>,
    /// The name with the definition, until a record has had it.
    first_name: Option<SchemaName>,
}

impl Decoder {
    pub(super) fn new(client: Client, naming: Naming) -> Decoder {
        Decoder { client, naming, versions: BTreeMap::new(), has_warned: false }
    }

    pub(super) async fn record(&mut self, message: &Message) -> Result<Record, Failure> {
        let origin = Origin {
            topic: message.topic().to_owned(),
            id: message.id().to_string(),
            publish_time_ms: message.publish_time_ms(),
        };
        let content = message.to_outgoing();
        let mut record = Record::of(origin, &content);
        record.raw = self.naming.is_raw && message.schema_version.is_none();
        if message.encryption().is_some() {
            record.set_encrypted(&message.payload);
            return Ok(record);
        }
        let outcome = match message.schema_version {
            None => record.set_value(&content, &Payloads::Plain),
            Some(number) => {
                let version = self.version(message.topic(), number).await?;
                record.schema = version.first_name.take().or_else(|| version.name.clone());
                match &version.payloads {
                    Ok(payloads) => record.set_value(&content, payloads),
                    Err(_) if message.is_null => record.set_value(&content, &Payloads::Plain),
                    Err(reason) => {
                        record.set_bytes(&message.payload);
                        Err(reason.clone())
                    }
                }
            }
        };
        if let Err(reason) = outcome
            && !std::mem::replace(&mut self.has_warned, true)
        {
            let id = message.id();
            print_error(&format!("warning: cannot decode message {id}: {reason}; such values are in Base64"));
        }
        Ok(record)
    }

    async fn version(&mut self, topic: &str, number: i64) -> Result<&mut Version, Failure> {
        if !self.versions.contains_key(&number) {
            let schema = self.client.schema(topic, Some(number)).await?;
            let named = schema.as_ref().filter(|schema| self.naming.names(schema.r#type()));
            let defined = named
                .filter(|schema| self.naming.is_raw && SchemaName::may_define(schema.r#type(), self.naming.is_kafka));
            let version = Version {
                payloads: Payloads::of(schema.as_ref(), ProtobufUse::Json),
                name: named.map(|schema| SchemaName::of(schema, number)),
                first_name: defined.map(|schema| SchemaName::with_definition(schema, number)),
            };
            self.versions.insert(number, version);
        }
        Ok(self.versions.get_mut(&number).expect("the version has been added"))
    }
}

impl Naming {
    /// Text and JSON can be read without their schema, so they may be published to any topic that takes them.
    fn names(self, kind: SchemaType) -> bool {
        match kind {
            SchemaType::None => false,
            SchemaType::String => self.is_raw,
            SchemaType::Json => self.is_raw || self.is_kafka,
            _ => true,
        }
    }
}
