//! Publishes the outputs of a handler, and collects their receipts.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::schema::{self, Codec, Schema, SchemaType};
use client::{Client, Message, OpenError, OutgoingMessage, Producer, ProducerOptions, Receipt, SendError};
use function_model::{INPUT_MESSAGE_ID_PROPERTY, INPUT_TOPIC_PROPERTY};
use parking_lot::Mutex;
use pulsar_proto::TopicName;
use tokio::sync::Notify;

use crate::context::Output;
use crate::control::Start;
use crate::error::{Fatal, chain};
use crate::flow::{Attempt, Guarantee, Sent};
use crate::sequencer::Sequencer;
use crate::settings::Settings;

/// The limit on the topics that a handler publishes to.
const MAX_TOPICS: usize = 256;
/// The limit on the key and properties of one output. Brokers close a connection that sends much larger ones.
const MAX_METADATA_BYTES: usize = 1 << 20;
/// The property of a producer that makes the broker refuse all messages after a refused one. If it stored one, it would
/// take the repetition of the refused one for a duplicate.
const GAPLESS: &str = "hulse.gapless";

/// The receipts that have arrived since they were last taken. The state machine's window limits their number.
#[derive(Default)]
pub(crate) struct Receipts {
    pub(crate) queue: Mutex<Vec<Receipt>>,
    pub(crate) arrived: Notify,
}

/// Why the outputs of an attempt were not all sent.
pub(crate) enum OutputError {
    /// The attempt has failed for this reason.
    Attempt(String),
    /// A producer cannot be opened. Nothing has been sent, so the call can be repeated.
    Open(OpenError),
    Fatal(Fatal),
}

pub(crate) struct Outputs {
    client: Client,
    options: ProducerOptions,
    forwards_properties: bool,
    /// The topics so far. The first is the function's output topic, if it has one.
    topics: Vec<TopicName>,
    has_output: bool,
    /// The schema of the output topic, and the conversion from the JSON text that the handler emits, if there is one.
    schema: Option<Schema>,
    codec: Option<Codec>,
    /// The producers that all inputs share, unless processing is effectively once.
    shared: Producers,
    exact: Option<Exact>,
    /// The outputs of the current attempt, each with the index of its topic.
    prepared: Vec<(usize, OutgoingMessage)>,
    pub(crate) receipts: Arc<Receipts>,
}

/// The open producers, by the index of their topic.
type Producers = Vec<Option<Producer>>;

/// The state of effectively-once processing.
struct Exact {
    function: String,
    cluster: String,
    /// The producers of each input partition.
    inputs: Vec<ExactInput>,
    /// The size of the largest entry that each topic has stored, by its index.
    largest_bytes: BTreeMap<usize, usize>,
    /// A destination is the index of a topic and that of its partition.
    sequencer: Sequencer<(usize, usize), OutgoingMessage>,
}

struct ExactInput {
    topic: String,
    is_migrated: bool,
    producers: Producers,
}

impl Outputs {
    pub(crate) async fn open(client: &Client, start: &Start, settings: &Settings) -> Result<Self, Fatal> {
        let receipts = Arc::<Receipts>::default();
        let collected = receipts.clone();
        let on_receipt = move |receipt: &Receipt| {
            collected.queue.lock().push(receipt.clone());
            collected.arrived.notify_one();
        };
        let output = start.details.output().map(TopicName::parse).transpose().map_err(OpenError::from)?;
        let (schema, codec) = match &output {
            Some(topic) => output_schema(client, topic, settings.output_schema).await?,
            None => (None, None),
        };
        let mut outputs = Outputs {
            client: client.clone(),
            options: ProducerOptions { on_receipt: Some(Arc::new(on_receipt)), ..settings.producer.clone() },
            forwards_properties: settings.forwards_properties,
            has_output: output.is_some(),
            topics: output.into_iter().collect(),
            schema,
            codec,
            shared: Vec::new(),
            exact: (settings.rules.guarantee == Guarantee::EffectivelyOnce).then(|| Exact {
                function: settings.function.clone(),
                cluster: start.cluster.clone(),
                inputs: Vec::new(),
                largest_bytes: BTreeMap::new(),
                sequencer: Sequencer::new(),
            }),
            prepared: Vec::new(),
            receipts,
        };
        if outputs.has_output {
            // With effectively once this only shows that the output can be used.
            let producer = outputs.open_producer(0, None).await?;
            outputs.shared.push(outputs.exact.is_none().then_some(producer));
        }
        Ok(outputs)
    }

    /// Takes the outputs for `input`, and gives them their properties and their schema's encoding.
    pub(crate) fn prepare(&mut self, input: &Message, outputs: &mut Vec<Output>) -> Result<(), OutputError> {
        self.prepared.clear();
        for Output { topic, mut message } in outputs.drain(..) {
            let topic = match topic {
                Some(name) => self.topic_index(&name).map_err(OutputError::Attempt)?,
                None if self.has_output => 0,
                None => continue,
            };
            if let Some(codec) = self.codec.as_ref().filter(|_| topic == 0) {
                message.payload = encode(codec, &message.payload).map_err(OutputError::Attempt)?;
            }
            let own = std::mem::take(&mut message.properties);
            let is_kept = |(name, _): &&(String, String)| {
                (self.forwards_properties || name == values::change::AMBIGUOUS)
                    && name != INPUT_TOPIC_PROPERTY
                    && name != INPUT_MESSAGE_ID_PROPERTY
                    && own.iter().all(|(other, _)| other != name)
            };
            message.properties.extend(input.properties.iter().filter(is_kept).cloned());
            message.properties.extend(own);
            message.properties.extend([
                (INPUT_TOPIC_PROPERTY.to_owned(), input.topic().to_owned()),
                (INPUT_MESSAGE_ID_PROPERTY.to_owned(), STANDARD.encode(input.id().to_bytes())),
            ]);
            if size(&message) - message.payload.len() > MAX_METADATA_BYTES {
                return Err(OutputError::Attempt(
                    "the key and properties of an output are larger than 1 MiB".to_owned(),
                ));
            }
            self.prepared.push((topic, message));
        }
        Ok(())
    }

    fn topic_index(&mut self, name: &str) -> Result<usize, String> {
        let name = TopicName::parse(name).map_err(|error| chain(&error))?;
        if let Some(index) = self.topics.iter().position(|topic| *topic == name) {
            return Ok(index);
        }
        if self.topics.len() == MAX_TOPICS {
            return Err(format!("cannot publish to {name}: an instance publishes to at most {MAX_TOPICS} topics"));
        }
        self.topics.push(name);
        Ok(self.topics.len() - 1)
    }

    /// Sends the prepared outputs. With effectively once they wait for the last message of the input's entry.
    pub(crate) async fn send(&mut self, attempt: &Attempt<Message>) -> Result<Sent, OutputError> {
        let input = &attempt.job.message;
        for index in 0..self.prepared.len() {
            let topic = self.prepared[index].0;
            if self.producer_slot(input, topic).is_none() {
                let name = self.exact.as_ref().map(|exact| exact.producer_name(input));
                let producer = self.open_producer(topic, name).await.map_err(OutputError::Open)?;
                *self.producer_slot(input, topic) = Some(producer);
            }
        }
        if let Some(exact) = &mut self.exact {
            return exact.send(attempt, &mut self.prepared, &self.receipts).await.map_err(OutputError::Fatal);
        }
        let mut sent = Sent::default();
        for (topic, message) in self.prepared.drain(..) {
            sent.messages += 1;
            sent.bytes += size(&message);
            match opened(&self.shared, topic).queue(OutgoingMessage { tag: Some(attempt.ticket), ..message }).await {
                Ok(_) => {}
                Err(error @ SendError::TooLarge { .. }) => {
                    return Err(OutputError::Attempt(chain(&Fatal::Send(error))));
                }
                Err(error) => return Err(OutputError::Fatal(error.into())),
            }
        }
        Ok(sent)
    }

    fn producer_slot(&mut self, input: &Message, topic: usize) -> &mut Option<Producer> {
        let producers = match &mut self.exact {
            Some(exact) => {
                let index = exact.input_index(input);
                &mut exact.inputs[index].producers
            }
            None => &mut self.shared,
        };
        if producers.len() <= topic {
            producers.resize_with(topic + 1, || None);
        }
        &mut producers[topic]
    }

    async fn open_producer(&self, topic: usize, name: Option<String>) -> Result<Producer, OpenError> {
        let schema = self.schema.clone().filter(|_| topic == 0);
        let mut options = ProducerOptions { name, schema, ..self.options.clone() };
        options.properties.extend(self.exact.is_some().then(|| (GAPLESS.to_owned(), "true".to_owned())));
        self.client.producer(self.topics[topic].as_str(), options).await
    }

    /// Returns the input partitions whose producer names this instance holds or waits for.
    pub(crate) fn claimed_inputs(&self) -> impl Iterator<Item = &str> {
        self.exact.iter().flat_map(|exact| &exact.inputs).map(|input| input.topic.as_str())
    }

    /// Gives up all producer names, and the outputs that are not stored yet.
    pub(crate) fn start_over(&mut self) {
        if let Some(exact) = &mut self.exact {
            (exact.inputs, exact.sequencer) = (Vec::new(), Sequencer::new());
        }
    }

    /// Returns when every output that was sent has its receipt.
    pub(crate) async fn flush(&self) {
        let exact = self.exact.iter().flat_map(|exact| &exact.inputs).flat_map(|input| &input.producers);
        for producer in self.shared.iter().chain(exact).flatten() {
            producer.flush().await;
        }
    }
}

impl Exact {
    /// Positions are comparable only within a cluster, so each cluster has its own names. They are stored in the
    /// brokers' deduplication state and must never change.
    fn producer_name(&self, input: &Message) -> String {
        let migrated = if input.id().is_migrated() { "-migrated" } else { "" };
        format!("{}-{}{migrated}-{}", self.function, self.cluster, input.topic())
    }

    fn input_index(&mut self, input: &Message) -> usize {
        let (topic, is_migrated) = (input.topic(), input.id().is_migrated());
        let known = self.inputs.iter().position(|known| known.topic == topic && known.is_migrated == is_migrated);
        known.unwrap_or_else(|| {
            self.inputs.push(ExactInput { topic: topic.to_owned(), is_migrated, producers: Vec::new() });
            self.inputs.len() - 1
        })
    }

    async fn send(
        &mut self,
        attempt: &Attempt<Message>,
        prepared: &mut Vec<(usize, OutgoingMessage)>,
        receipts: &Receipts,
    ) -> Result<Sent, Fatal> {
        let input = &attempt.job.message;
        let (index, id) = (self.input_index(input), input.id().id());
        let producers = &self.inputs[index].producers;
        let failed = |error: &dyn std::error::Error| {
            Fatal::Other(format!("cannot publish the outputs for message {id} of {}: {}", input.topic(), chain(error)))
        };
        for (topic, message) in prepared.drain(..) {
            let producer = opened(producers, topic);
            // A repeated output must go to the same partition.
            let partition = match &message.key {
                Some(key) => producer.partition_for(Some(key)),
                None => id.ledger_id.wrapping_add(id.entry_id) as usize % producer.partitions(),
            };
            let bytes = size(&message);
            self.sequencer.add((topic, partition), message, bytes).map_err(|error| failed(&error))?;
        }
        let mut sent = Sent::default();
        if !attempt.job.ends_entry {
            return Ok(sent);
        }
        let next_id = |(topic, partition)| opened(producers, topic).next_sequence_id(partition);
        for mut part in self.sequencer.finish((id.ledger_id, id.entry_id), next_id).map_err(|error| failed(&error))? {
            part.outputs.iter_mut().for_each(|message| message.tag = Some(attempt.ticket));
            sent.messages += part.outputs.len() as u32;
            sent.bytes += part.bytes;
            let (topic, partition) = part.destination;
            opened(producers, topic)
                .queue_entry(partition, part.sequence_id, part.outputs)
                .map_err(|error| failed(&error))?;
            // The topic may have a size limit of its own, and an older broker does not know `GAPLESS`.
            let largest = self.largest_bytes.entry(topic).or_default();
            if part.bytes > *largest {
                opened(producers, topic).flush().await;
                if let Some(error) = receipts.queue.lock().iter().find_map(|receipt| receipt.outcome.as_ref().err()) {
                    return Err(failed(error));
                }
                *largest = part.bytes;
            }
        }
        Ok(sent)
    }
}

fn opened(producers: &Producers, topic: usize) -> &Producer {
    producers[topic].as_ref().expect("`Outputs::send` opens the producers of all prepared outputs first")
}

/// Returns about the number of bytes that a message takes in a batch.
fn size(message: &OutgoingMessage) -> usize {
    let properties: usize = message.properties.iter().map(|(name, value)| name.len() + value.len() + 8).sum();
    message.payload.len() + message.key.as_ref().map_or(0, String::len) + properties + 32
}

/// Returns the schema with which to publish, and the codec for the handler's JSON text unless that is sent as it is.
async fn output_schema(
    client: &Client,
    topic: &TopicName,
    kind: SchemaType,
) -> Result<(Option<Schema>, Option<Codec>), Fatal> {
    let schema = match kind {
        SchemaType::None => return Ok((None, None)),
        SchemaType::String => return Ok((Some(schema::of(kind, "")), None)),
        // A handler has no classes from which to derive a definition.
        SchemaType::Json | SchemaType::Avro => {
            let latest = client.schema(topic.as_str(), None).await?.filter(|schema| schema.r#type() == kind);
            latest.ok_or_else(|| {
                Fatal::Other(format!(
                    "{topic} has no schema of type {kind:?}: upload one with `hulse admin schemas upload`"
                ))
            })?
        }
        _ => schema::of(kind, ""),
    };
    let codec =
        Codec::new(&schema).map_err(|error| Fatal::Other(format!("cannot use the schema of {topic}: {error}")))?;
    Ok((Some(schema), Some(codec)))
}

fn encode(codec: &Codec, text: &[u8]) -> Result<Bytes, String> {
    let value =
        serde_json::from_slice(text).map_err(|error| format!("an output for a typed topic is not JSON: {error}"))?;
    // The reason may quote a value of any size.
    let mismatch =
        |error| crate::Context::text(format!("an output does not match the topic's schema: {error}").as_bytes());
    codec.encode(&value).map_err(mismatch)
}
