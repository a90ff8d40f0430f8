//! The data of a function: its package, its state, and `trigger`.

use std::time::Duration;

use authorization::{Permission, TopicOperation};
use axum::response::IntoResponse;
use broker::api::Resource;
use bytes::Bytes;
use client::{Message, ProducerOptions, Reader, ReaderOptions, ReceiveError, StartPosition};
use function_model::{FunctionState, INPUT_MESSAGE_ID_PROPERTY, INPUT_TOPIC_PROPERTY, Kind, PackageUrl};
use function_runtime::StateError;
use http_client::StatusCode;
use pulsar_proto::{MessageId, TopicName};
use tenant_budget::Grant;

use crate::logs::Function;
use crate::member::Member;
use crate::refusal::{Answer, Refusal, json, no_content};
use crate::rights;
use crate::routes::Call;

/// How long a running function has to answer a trigger.
const TRIGGER_TIME: Duration = Duration::from_secs(10);

/// How long a download waits for its turn.
const DOWNLOAD_WAIT: Duration = Duration::from_secs(3);

/// How many seconds a trigger waits for an instance to start.
const START_SECONDS: u32 = 20;

/// The most that the body of a trigger is charged for. A larger one is an upload, which has memory of its own.
const MAX_CHARGED_BYTES: usize = 5 << 20;

pub(crate) async fn download(call: Call) -> Answer {
    let function = call.function_or_connector().await?;
    if call.query.get("transform-function").is_some_and(|asked| asked == "true") {
        let transform = function.transform().ok_or_else(|| Refusal::not_found("It has no transform function"))?;
        return send_package(&call, Kind::Function, &PackageUrl::parse(&transform.package_path)?).await;
    }
    if function.details.native_connector().is_some() {
        return Err(Refusal::not_found("A native connector has no package"));
    }
    send_package(&call, function.details.kind(), &PackageUrl::parse(&function.package().package_path)?).await
}

/// A package that counts against the limit on downloads until its last byte has been sent.
struct Download {
    content: Bytes,
    _permit: Grant,
}

impl AsRef<[u8]> for Download {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

async fn send_package(call: &Call, kind: Kind, url: &PackageUrl) -> Answer {
    // Only the downloads of superusers name no tenant.
    let tenant = call.parts.get("{tenant}").map_or("", String::as_str);
    let Ok(_permit) = tokio::time::timeout(DOWNLOAD_WAIT, call.worker.download_permits.acquire(tenant, 1)).await else {
        return Err(Refusal::unavailable("Too many downloads at once. Please try again."));
    };
    Ok(Bytes::from_owner(Download { content: call.worker.fetch(kind, url).await?, _permit }).into_response())
}

/// Pulsar's paths are those of its DistributedLog, `tenant/namespace/file`. Here they name a package.
fn package_at(path: &str) -> Result<PackageUrl, Refusal> {
    Ok(PackageUrl::parse(&if PackageUrl::is_url(path) { path.to_owned() } else { format!("function://{path}") })?)
}

pub(crate) async fn download_path(call: Call) -> Answer {
    send_package(&call, Kind::Function, &package_at(call.query.get("path").map_or("", String::as_str))?).await
}

pub(crate) async fn upload(call: Call) -> Answer {
    let form = call.form()?;
    let (Some(path), Some(data)) = (form.get("path"), form.get("data")) else {
        return Err(Refusal::invalid("Function Package or its path is not provided"));
    };
    call.worker.store(&package_at(&String::from_utf8_lossy(path))?, call.body.slice_ref(data)).await?;
    no_content()
}

fn state_refusal(error: StateError) -> Refusal {
    if error.is_callers_fault() { Refusal::invalid(error.to_string()) } else { Refusal::failed(error) }
}

async fn state_of(call: &Call) -> Result<function_runtime::FunctionState, Refusal> {
    let function = call.function_or_connector().await?;
    Ok(call.worker.state.of(function.name.tenant(), function.name.namespace(), function.name.name()))
}

pub(crate) async fn get_state(call: Call) -> Answer {
    let key = &call.parts["{key}"];
    let value = state_of(&call).await?.get(key).await.map_err(state_refusal)?;
    json(FunctionState::of(key, &value.ok_or_else(|| Refusal::not_found(format!("key '{key}' doesn't exist.")))?))
}

pub(crate) async fn put_state(call: Call) -> Answer {
    let text = call.form()?.remove("state").ok_or_else(|| Refusal::invalid("The state is not provided"))?;
    let state: FunctionState =
        lenient_json::from_slice(text).map_err(|error| Refusal::invalid(format!("Invalid state: {error}")))?;
    if state.key != call.parts["{key}"] {
        return Err(Refusal::invalid("Path key doesn't match key in json"));
    }
    state_of(&call).await?.put(&state.key, state.value()?.into()).await.map_err(state_refusal)?;
    no_content()
}

/// Publishes one input and returns the output that the function made of it. The caller needs both rights itself.
pub(crate) async fn trigger(call: Call) -> Answer {
    let ((member, function), form) = (call.function().await?, call.form()?);
    let data =
        form.get("dataStream").or(form.get("data")).ok_or_else(|| Refusal::invalid("Trigger Data is not provided"))?;
    let scope = rights::scope(&function.details, &Default::default())?;
    let input = match (form.get("topic").filter(|topic| !topic.is_empty()), &scope.consume[..]) {
        (Some(named), _) => rights::topic(&String::from_utf8_lossy(named))?,
        (None, [only]) if scope.patterns.is_empty() => rights::topic(only)?,
        (None, _) => {
            return Err(Refusal::invalid("Function in trigger function has more than 1 input topics: name one"));
        }
    };
    if !scope.consumes(&input) {
        return Err(Refusal::invalid("Function in trigger function has unidentified topic"));
    }
    call.worker.require(&call.caller, Permission::Topic(TopicOperation::Produce), Resource::Topic(&input)).await?;
    let output = function.details.output().map(rights::topic).transpose()?;
    if let Some(output) = &output {
        call.worker.require(&call.caller, Permission::Topic(TopicOperation::Consume), Resource::Topic(output)).await?;
    }
    let (tenant, bytes) = (function.name.tenant(), call.body.len().min(MAX_CHARGED_BYTES));
    let charges = call.long_requests.as_ref().map(|requests| requests.admit(tenant, bytes));
    let _held_until_answered = charges.transpose().map_err(Refusal::failed)?;
    // A broker may stop reading the connection of a held producer, so that must not be the one of the worker's logs.
    let client = call.worker.new_client().await?;
    let answer: Answer = async {
        let mut reader = None;
        if let Some(output) = &output {
            let options = ReaderOptions { receiver_queue: 10, ..ReaderOptions::default() };
            reader =
                Some(client.reader(output.as_str(), StartPosition::Latest, options).await.map_err(Refusal::failed)?);
        }
        let options = ProducerOptions { batching: None, ..ProducerOptions::default() };
        let producer = client.producer(input.as_str(), options).await.map_err(Refusal::failed)?;
        let id = producer.send(call.body.slice_ref(data)).await.map_err(Refusal::failed)?;
        producer.close().await;
        let Some(reader) = reader else { return no_content() };
        // Dropping either branch loses nothing.
        let answer = runtime::select! {
            output = output_of(&reader, &input, id) => output.map(|output| String::from_utf8_lossy(&output.payload).into_owned()),
            refusal = time_out(&call, &member, &function) => Err(refusal),
        };
        reader.close().await;
        Ok(answer?.into_response())
    }
    .await;
    // This is always reached, because a POST request runs to its end even if its caller disconnects.
    client.close().await;
    answer
}

async fn output_of(reader: &Reader, input: &TopicName, id: MessageId) -> Result<Message, Refusal> {
    loop {
        let message = match reader.next().await {
            Err(ReceiveError::Unreadable { .. }) => continue,
            other => other.map_err(Refusal::failed)?,
        };
        let property =
            |name: &str| message.properties.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
        let topic = property(INPUT_TOPIC_PROPERTY).and_then(|topic| TopicName::parse(topic).ok());
        // Python uses the URL-safe alphabet.
        let bytes = property(INPUT_MESSAGE_ID_PROPERTY)
            .and_then(|id| lenient_json::decode_base64(id.replace('-', "+").replace('_', "/")).ok());
        let source = bytes.and_then(|bytes| MessageId::from_bytes(&bytes).ok());
        if topic.is_some_and(|topic| topic.partitioned_topic() == input.partitioned_topic())
            && source.is_some_and(|source| (source.ledger_id, source.entry_id) == (id.ledger_id, id.entry_id))
        {
            return Ok(message);
        }
    }
}

/// Waits for as long as an answer can be expected, and then says what is known about its absence.
async fn time_out(call: &Call, member: &Member, function: &Function) -> Refusal {
    for _ in 0..START_SECONDS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if call
            .statuses(member, function)
            .await
            .unwrap_or_default()
            .iter()
            .any(|status| status.running || !status.error.is_empty())
        {
            break;
        }
    }
    tokio::time::sleep(TRIGGER_TIME).await;
    let statuses = call.statuses(member, function).await.unwrap_or_default();
    let cause = statuses.into_iter().find_map(|mut status| match status.running {
        true => status.latest_user_exceptions.pop().map(|exception| exception.exception_string),
        false => Some(status.error),
    });
    Refusal::new(
        StatusCode::REQUEST_TIMEOUT,
        format!("Request Timed Out: {}", cause.unwrap_or_else(|| "the function gave no output".to_owned())),
    )
}
