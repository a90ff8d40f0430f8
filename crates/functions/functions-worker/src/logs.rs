//! The metadata and assignments topics, in Pulsar's formats, and the tables that result from reading them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::unknown::{Fields, PAIR, Shape, put_message};
use client::{Client, Message, OutgoingMessage, Reader, ReaderOptions, ReceiveError, StartPosition};
use function_model::proto::{
    Assignment, FunctionDetails, FunctionMetaData, Instance, PackageLocationMetaData, ServiceRequest,
    ServiceRequestType,
};
use function_model::{FunctionName, InstanceName};
use prost::Message as _;
use runtime::{BackgroundJob, random};
use tokio::sync::watch;
use tracing::warn;

use crate::Settings;
use crate::refusal::Refusal;

/// The known fields of `FunctionMetaData`, and of the messages in it.
const KNOWN_FIELDS: Shape = {
    const fn one(last: u32, inner: &'static [(u32, Shape)]) -> Shape {
        Shape { last, id: 0, inner }
    }
    const CRYPTO: Shape = one(5, &[]);
    const TWO: Shape = one(2, &[]);
    const CONSUMER: Shape = one(8, &[(7, CRYPTO)]);
    const PRODUCER: Shape = one(6, &[(4, CRYPTO)]);
    const SOURCE: Shape = one(14, &[(10, Shape { inner: &[(2, CONSUMER)], ..PAIR })]);
    const SINK: Shape = one(11, &[(11, PRODUCER)]);
    const RESOURCES: Shape = one(3, &[]);
    const DETAILS: Shape = one(23, &[(11, SOURCE), (12, SINK), (13, RESOURCES), (15, TWO)]);
    one(7, &[(1, DETAILS), (2, TWO), (6, TWO), (7, TWO)])
};

/// A stored function whose name is valid.
#[derive(Debug, PartialEq)]
pub(crate) struct Function {
    pub(crate) name: FunctionName,
    pub(crate) details: FunctionDetails,
    pub(crate) stored: FunctionMetaData,
    /// The fields of `stored` that only a newer worker knows.
    pub(crate) unknown: Vec<u8>,
}

/// What the leader is asked to write. The version of the function must be the one after the stored version.
pub(crate) struct Change {
    pub(crate) function: Function,
    pub(crate) is_deletion: bool,
}

#[derive(Default)]
pub(crate) struct Tables {
    /// Sources and sinks share these names; see [`FunctionDetails::kind`].
    pub(crate) functions: BTreeMap<FunctionName, Arc<Function>>,
    /// The id of each instance's worker, and the version of the function in the assignment.
    pub(crate) assignments: BTreeMap<InstanceName, (String, u64)>,
    /// The ledger and entry of the last message that was read, by [`Log`].
    read: [Option<(i64, i64)>; 2],
}

#[derive(Clone, Copy)]
pub(crate) enum Log {
    Metadata,
    Assignments,
}

pub(crate) struct Logs {
    pub(crate) tables: watch::Sender<Tables>,
    readers: parking_lot::Mutex<[Arc<Reader>; 2]>,
}

impl Function {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = FunctionMetaData::decode(bytes).ok()?;
        let details = stored.function_details.clone()?;
        Some(Self { name: details.function_name().ok()?, details, stored, unknown: KNOWN_FIELDS.unknown_fields(bytes) })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut known = self.stored.encode_to_vec();
        if !self.unknown.is_empty() {
            // `prost` leaves out the value of an input that has only defaults, where unknown fields may belong.
            known = edited(&known, &[1, 11, 10], &|input| {
                let has_value = Fields(input).any(|field| field.tag == 2);
                if has_value { input.to_vec() } else { [input, &[0x12, 0][..]].concat() }
            });
        }
        KNOWN_FIELDS.with_unknown(known, &self.unknown)
    }

    pub(crate) fn package(&self) -> PackageLocationMetaData {
        self.stored.package_location.clone().unwrap_or_default()
    }

    pub(crate) fn transform(&self) -> Option<&PackageLocationMetaData> {
        self.stored.transform_function_package_location.as_ref().filter(|location| !location.package_path.is_empty())
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = InstanceName> {
        (0..self.details.instance_count()).map(|id| self.name.instance(id))
    }

    /// Whether instances of `other` can go on running as instances of this version.
    pub(crate) fn has_same_code(&self, other: &Function) -> bool {
        (&self.details, self.package(), self.stored.create_time)
            == (&other.details, other.package(), other.stored.create_time)
            && self.stored.function_auth_spec == other.stored.function_auth_spec
    }
}

impl Change {
    pub(crate) fn message(&self, settings: &Settings) -> OutgoingMessage {
        let Function { name, stored, .. } = &self.function;
        let kind = if self.is_deletion { ServiceRequestType::Delete } else { ServiceRequestType::Update };
        let payload = match (settings.compacts_metadata, self.is_deletion) {
            (true, true) => Vec::new(),
            (true, false) => self.function.encode(),
            (false, _) => {
                let request = ServiceRequest {
                    service_request_type: kind.into(),
                    request_id: random::uuid().to_string(),
                    function_meta_data: Some(FunctionMetaData::default()),
                    worker_id: settings.own.worker_id.clone(),
                };
                edited(&request.encode_to_vec(), &[3], &|_| self.function.encode())
            }
        };
        OutgoingMessage {
            payload: payload.into(),
            key: settings.compacts_metadata.then(|| name.to_string()),
            properties: vec![("version".to_owned(), stored.version.to_string())],
            ..OutgoingMessage::default()
        }
    }
}

/// Returns the message that assigns an instance to a worker, or that removes its assignment.
pub(crate) fn assignment(instance: &InstanceName, to: Option<(&Function, &str)>) -> OutgoingMessage {
    let encode = |(function, worker): (&Function, &str)| {
        let instance =
            Instance { function_meta_data: Some(FunctionMetaData::default()), instance_id: instance.id.cast_signed() };
        let assignment = Assignment { instance: Some(instance), worker_id: worker.to_owned() };
        edited(&assignment.encode_to_vec(), &[1, 1], &|_| function.encode())
    };
    OutgoingMessage {
        payload: to.map(encode).unwrap_or_default().into(),
        key: Some(instance.to_string()),
        ..OutgoingMessage::default()
    }
}

/// Replaces the nested messages to which a path of field numbers leads.
fn edited(message: &[u8], path: &[u32], edit: &dyn Fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let Some((&tag, below)) = path.split_first() else { return edit(message) };
    let mut whole = Vec::new();
    for field in Fields(message) {
        if field.tag == tag {
            put_message(tag, &[&edited(field.value, below, edit)], &mut whole)
        } else {
            whole.extend_from_slice(field.raw)
        }
    }
    whole
}

impl Tables {
    /// Whether the function is as `change` leaves it.
    pub(crate) fn has(&self, change: &Change) -> bool {
        let expected = (!change.is_deletion).then_some(&change.function.stored);
        self.functions.get(&change.function.name).map(|function| &function.stored) == expected
    }

    /// Returns `None` if the message cannot be understood.
    fn apply(&mut self, log: Log, message: &Message) -> Option<()> {
        let payload = &message.payload[..];
        match (log, message.key.as_deref()) {
            (Log::Assignments, key) if payload.is_empty() => {
                _ = self.assignments.remove(&key?.parse::<InstanceName>().ok()?)
            }
            (Log::Assignments, key) => {
                let Assignment { instance, worker_id } = Assignment::decode(payload).ok()?;
                self.assignments.insert(key?.parse().ok()?, (worker_id, instance?.function_meta_data?.version));
            }
            (Log::Metadata, Some(key)) if payload.is_empty() => {
                _ = self.functions.remove(&key.parse::<FunctionName>().ok()?)
            }
            (Log::Metadata, Some(_)) => self.change(Function::decode(payload)?, ServiceRequestType::Update),
            (Log::Metadata, None) => {
                let request = ServiceRequest::decode(payload).ok()?;
                let kind = request.service_request_type();
                if kind != ServiceRequestType::Initialize {
                    self.change(Function::decode(Fields(payload).find(|field| field.tag == 3)?.value)?, kind);
                }
            }
        }
        Some(())
    }

    fn change(&mut self, function: Function, kind: ServiceRequestType) {
        if self.functions.get(&function.name).is_some_and(|old| old.stored.version >= function.stored.version) {
            return;
        }
        match kind {
            ServiceRequestType::Delete => _ = self.functions.remove(&function.name),
            _ => _ = self.functions.insert(function.name.clone(), Arc::new(function)),
        }
    }
}

impl Logs {
    pub(crate) async fn open(client: &Client, settings: &Settings) -> Result<Self, Refusal> {
        let metadata = reader(client, settings, Log::Metadata, StartPosition::Earliest).await?;
        let assignments = reader(client, settings, Log::Assignments, StartPosition::Earliest).await?;
        Ok(Self { tables: watch::Sender::default(), readers: [metadata, assignments].into() })
    }

    /// Applies the messages of one topic to the tables, for ever.
    pub(crate) async fn follow(&self, client: &Client, settings: &Settings, log: Log) {
        let mut resume_at = StartPosition::Earliest;
        let mut job = BackgroundJob::new("read a topic of the functions workers").urgent();
        loop {
            let current = self.readers.lock()[log as usize].clone();
            let (id, message) = match current.next().await {
                Ok(message) => (message.id().id(), Some(message)),
                Err(ReceiveError::Unreadable { id, .. }) => (id, None),
                Err(error) => {
                    job.failed(&error);
                    job.back_off().await;
                    let reopen = || async { reader(client, settings, log, resume_at).await.map_err(|it| it.reason) };
                    let new = job.retry(reopen).await;
                    self.readers.lock()[log as usize] = new;
                    continue;
                }
            };
            resume_at = StartPosition::After(id);
            self.tables.send_modify(|tables| {
                tables.read[log as usize] = Some((id.ledger_id, id.entry_id));
                if message.and_then(|message| tables.apply(log, &message)).is_none() {
                    warn!(%id, "skipped a message of the functions workers that cannot be read");
                }
            });
        }
    }

    /// Waits until the tables hold every message that was stored before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Refusal> {
        for log in [Log::Metadata, Log::Assignments] {
            let reader = self.readers.lock()[log as usize].clone();
            let last = reader.last_message_id().await.map_err(Refusal::failed)?;
            let is_read = |tables: &Tables| {
                last.entry_id < 0 || tables.read[log as usize] >= Some((last.ledger_id, last.entry_id))
            };
            let mut tables = self.tables.subscribe();
            if tokio::time::timeout(Duration::from_secs(30), tables.wait_for(is_read)).await.is_err() {
                return Err(Refusal::unavailable(
                    "The functions worker is still reading its topics. Please try again.",
                ));
            }
        }
        Ok(())
    }
}

async fn reader(client: &Client, settings: &Settings, log: Log, from: StartPosition) -> Result<Arc<Reader>, Refusal> {
    let (topic, what, read_compacted) = match log {
        Log::Metadata => (&settings.metadata_topic, "metadata", settings.compacts_metadata),
        Log::Assignments => (&settings.assignments_topic, "assignment", true),
    };
    let name = Some(format!("{}-function-{what}-tailer", settings.own.worker_id));
    let options = ReaderOptions { name, read_compacted, ..ReaderOptions::default() };
    client.reader(topic.as_str(), from, options).await.map(Arc::new).map_err(Refusal::failed)
}
