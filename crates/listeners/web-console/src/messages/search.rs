//! One step of a search through a topic, from older messages to newer ones. It moves no subscription.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::{Broker, BrokerError, FetchError, FetchedEntry, IsolationLevel, LogHandle, Translator, read_chunks};
use bytes::Bytes;
use gateway::{Message, Unpacked, join_chunks, names, unpack};
use network::Question;
use regex::bytes::{Regex, RegexBuilder};
use runtime::HashMap;
use runtime::clock::since_start;
use serde_json::{Value, json};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::{AvroSchemas, MAX_EXPANSION, MAX_SHOWN, preview, read_error};

/// A step ends with the entry during which this time is up.
const STEP_TIME: Duration = Duration::from_millis(250);

/// Reads are small, so that a publish never waits for long behind one, on the shard or for a core.
const READ_BYTES: usize = 128 << 10;
const READ_ENTRIES: usize = 256;

/// A step pauses between reads, for up to this share of its time, so that publishes find an idle core and disk.
const PAUSE: Duration = Duration::from_millis(1);
const PAUSED_SHARE: f64 = 0.25;

/// The kernel lets a busy thread finish its time slice, so the search offers its core after this many messages.
const YIELD_AFTER: u64 = 128;

const MAX_TEXT_BYTES: usize = 1000;

/// Bounds what all searches take from a broker: one read for each tenant, and one thread in all.
#[derive(Default)]
pub(crate) struct Turns {
    tenants: Mutex<HashMap<String, Weak<Mutex<()>>>>,
    thread: Arc<Mutex<()>>,
}

/// A message matches if it meets all that are given.
pub(crate) struct Criteria {
    key: Option<String>,
    /// It occurs in the value, the key or a property, in any letter case.
    text: Option<Regex>,
    field: Option<Field>,
}

/// A property, or a field of a JSON or Avro value, and what it must equal.
struct Field {
    /// Dots separate the names of nested fields.
    path: String,
    value: String,
    /// JSON in which this is not found cannot match, and is not parsed.
    hint: Regex,
}

struct Step {
    criteria: Criteria,
    schemas: AvroSchemas,
    /// The offsets that have not been searched.
    left: Range<u64>,
    deadline: Duration,
    limit: usize,
    limit_bytes: usize,
    found: Vec<Value>,
    /// The entries whose content could not be searched, such as encrypted ones.
    unreadable: u64,
}

pub(crate) async fn step(broker: &Broker, turns: &Turns, question: &Question) -> Result<Value, BrokerError> {
    let (topic, criteria) = (question.topic("topic")?, Criteria::of(question)?);
    let _turn = turns.of_tenant(topic.tenant()).await;
    let mut log = broker.session(question.caller()).inspect_log(&topic).await?;
    let range = range_of(&mut log, question).await?;
    // Only the fields of a value are hidden behind the prefix of Confluent's serializers.
    let translator = criteria.field.is_some().then(|| broker.topic_schemas().translator(&topic));
    if let Some(translator) = &translator {
        translator.prepare().await?;
    }
    let mut step = Step {
        criteria,
        schemas: AvroSchemas::of(broker, &topic).await?,
        left: range.clone(),
        deadline: since_start() + STEP_TIME,
        limit: question.limit()?.min(MAX_SHOWN),
        limit_bytes: MAX_EXPANSION * broker.config().max_message_bytes,
        found: Vec::new(),
        unreadable: 0,
    };
    let (began, mut paused) = (since_start(), Duration::ZERO);
    while !step.is_over() {
        let (offset, isolation) = (step.left.start, IsolationLevel::ReadUncommitted);
        let mut fetched = match log.scan(offset, READ_ENTRIES, READ_BYTES).await {
            Err(FetchError::OutOfRange(trimmed)) if trimmed.start > offset => {
                step.left.start = trimmed.start;
                continue;
            }
            fetched => fetched.map_err(read_error)?,
        };
        if fetched.next_offset <= offset {
            // The topic's consumers have used up its dispatch rate.
            let _ = tokio::time::timeout(STEP_TIME, log.wait_beyond(offset, isolation)).await;
            continue;
        }
        let (count, chunks) = prepare(&mut log, &mut fetched.entries, translator.as_ref(), step.limit_bytes).await?;
        let next = fetched.entries.get(count).map_or(fetched.next_offset, |entry| entry.first_offset);
        let thread = Arc::clone(&turns.thread).lock_owned().await;
        if offset == range.start {
            // Finding the first entry in tiered storage can take longer than a step.
            step.deadline = since_start() + STEP_TIME;
        }
        let searching = runtime::blocking("message search", move || {
            step.search(&fetched.entries[..count], &chunks, next);
            drop(thread);
            step
        });
        step = searching.await.map_err(|_| BrokerError::stopping())?;
        let now = since_start();
        if paused < (now - began).mul_f64(PAUSED_SHARE) {
            tokio::time::sleep(PAUSE).await;
            paused += since_start() - now;
        }
    }
    let next = (!step.left.is_empty()).then_some(step.left.start);
    Ok(
        json!({ "messages": step.found, "from": range.start, "next": next, "end": range.end, "unreadable": step.unreadable }),
    )
}

/// The first step turns the times into offsets. The later ones are given `from` and `end`.
async fn range_of(log: &mut LogHandle, question: &Question) -> Result<Range<u64>, BrokerError> {
    let start = log.earliest().await.map_err(read_error)?;
    let end = log.offsets().map_err(read_error)?.end;
    let mut bounds = [start, end];
    for (bound, (offset, time)) in bounds.iter_mut().zip([("from", "since"), ("end", "before")]) {
        *bound = match (question.number::<u64>(offset)?, question.number(time)?) {
            (Some(offset), _) => offset.max(start).min(end),
            (None, Some(time_ms)) => log.offset_at_time(time_ms).await.map_err(read_error)?.unwrap_or(end),
            (None, None) => *bound,
        };
    }
    Ok(bounds[0]..bounds[1])
}

/// Does what needs I/O for the first entries, and returns their number. If the last of them completes a chunked
/// message, it also returns the chunks.
async fn prepare(
    log: &mut LogHandle,
    entries: &mut [FetchedEntry],
    translator: Option<&Arc<Translator>>,
    limit_bytes: usize,
) -> Result<(usize, Vec<Bytes>), BrokerError> {
    let chunk_of = |entry: &Bytes| if let Unpacked::Chunk(chunk) = unpack(entry, 0) { Some(chunk) } else { None };
    let mut translated_bytes = 0;
    for (index, entry) in entries.iter_mut().enumerate() {
        let chunk = entry.facts.chunk.and_then(|_| chunk_of(&entry.payload));
        if let Some(last) = chunk.filter(|chunk| chunk.index + 1 == chunk.count) {
            let index_of = |other: &Bytes| chunk_of(other).filter(|one| one.uuid == last.uuid).map(|one| one.index);
            let chunks = read_chunks(log, entry, last.count, limit_bytes, index_of).await.map_err(read_error)?;
            let mut chunks = chunks.unwrap_or_default();
            if let Some(translator) = translator {
                for chunk in &mut chunks {
                    *chunk = Arc::clone(translator).for_pulsar(chunk.clone()).await?;
                }
            }
            return Ok((index + 1, chunks));
        }
        if let Some(translator) = translator.filter(|translator| translator.concerns_pulsar(&entry.payload)) {
            entry.payload = Arc::clone(translator).for_pulsar(entry.payload.clone()).await?;
            translated_bytes += entry.payload.len();
            if translated_bytes > MAX_EXPANSION * READ_BYTES {
                return Ok((index + 1, Vec::new()));
            }
        }
    }
    Ok((entries.len(), Vec::new()))
}

impl Turns {
    /// Waits until the tenant has no other step in progress.
    pub(super) async fn of_tenant(&self, tenant: &str) -> OwnedMutexGuard<()> {
        let mut tenants = self.tenants.lock().await;
        tenants.retain(|_, turn| turn.strong_count() > 0);
        let turn = tenants.get(tenant).and_then(Weak::upgrade).unwrap_or_default();
        tenants.insert(tenant.to_owned(), Arc::downgrade(&turn));
        drop(tenants);
        turn.lock_owned().await
    }
}

impl Step {
    fn is_over(&self) -> bool {
        self.left.is_empty() || self.found.len() >= self.limit || since_start() >= self.deadline
    }

    /// Searches at least one of the entries. `next` is the offset after them.
    fn search(&mut self, entries: &[FetchedEntry], chunks: &[Bytes], next: u64) {
        for entry in entries {
            let messages = match unpack(&entry.payload, self.limit_bytes) {
                Unpacked::Messages(messages) => messages,
                Unpacked::Chunk(chunk) if chunk.index + 1 == chunk.count => join_chunks(chunks, self.limit_bytes),
                Unpacked::Chunk(_) => continue,
            };
            let schema = self.schemas.of_entry(&entry.payload);
            for (index, message) in messages {
                let offset = entry.first_offset + u64::from(index);
                if offset.is_multiple_of(YIELD_AFTER) {
                    std::thread::yield_now();
                }
                self.unreadable += u64::from(message.property(names::UNDECODED).is_some());
                if self.left.contains(&offset) && self.criteria.match_with(&message, schema) {
                    self.found.push(preview(entry, index, &message, schema));
                    if self.found.len() >= self.limit {
                        self.left.start = offset + 1;
                        return;
                    }
                }
            }
            self.left.start = self.left.start.max(entry.next_offset());
            if self.is_over() {
                return;
            }
        }
        self.left.start = self.left.start.max(next);
    }
}

impl Criteria {
    pub(crate) fn of(question: &Question) -> Result<Criteria, BrokerError> {
        let pattern = |name: &str, text: &str, alternative: &str| {
            let too_long = || Question::invalid(name, &format!("at most {MAX_TEXT_BYTES} bytes"));
            let text = Some(text).filter(|text| text.len() <= MAX_TEXT_BYTES).ok_or_else(too_long)?;
            RegexBuilder::new(&(regex::escape(text) + alternative))
                .case_insensitive(true)
                .build()
                .map_err(|_| too_long())
        };
        let field = question.text("field").map(|field| -> Result<Field, BrokerError> {
            let invalid = || Question::invalid("field", "the form NAME=VALUE, such as customer.id=42");
            let (path, value) = field.split_once('=').ok_or_else(invalid)?;
            // A string with a backslash may spell the value differently.
            Ok(Field { path: path.to_owned(), value: value.to_owned(), hint: pattern("field", value, r"|\\")? })
        });
        Ok(Criteria {
            key: question.text("key").map(str::to_owned),
            text: question.text("text").map(|text| pattern("text", text, "")).transpose()?,
            field: field.transpose()?,
        })
    }

    fn match_with(&self, message: &Message, schema: Option<&avro::Schema>) -> bool {
        let mut parts =
            [&message.body].into_iter().chain(&message.key).chain(message.properties.iter().map(|one| &one.value));
        self.key.as_ref().is_none_or(|key| message.key.as_deref() == Some(key.as_bytes()))
            && self.text.as_ref().is_none_or(|text| parts.any(|part| text.is_match(part)))
            && self.field.as_ref().is_none_or(|field| field.is_in_message(message, schema))
    }
}

impl Field {
    fn is_in_message(&self, message: &Message, schema: Option<&avro::Schema>) -> bool {
        let value = || match schema {
            Some(schema) => schema.decode_with_nulls(&message.body).ok(),
            None if self.hint.is_match(&message.body) => lenient_json::parse(&message.body).ok(),
            None => None,
        };
        message.text(&self.path) == Some(self.value.as_str())
            || value().is_some_and(|value| self.is_in(&value, &self.path))
    }

    /// An array matches if one of its items does.
    fn is_in(&self, value: &Value, path: &str) -> bool {
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        match value {
            Value::Array(items) => items.iter().any(|item| self.is_in(item, path)),
            Value::Object(fields) => fields.get(name).is_some_and(|field| self.is_in(field, rest)),
            _ if !path.is_empty() => false,
            Value::String(text) => *text == self.value,
            other => self.value.parse::<Value>().is_ok_and(|wanted| wanted == *other),
        }
    }
}
