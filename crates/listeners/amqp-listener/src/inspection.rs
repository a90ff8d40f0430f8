//! What only one broker knows, and tells the others: its connections, and the offsets of the streams that it owns.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use amq_protocol::protocol::connection::TuneOk;
use authorization::Caller;
use broker::api::{BrokerError, NamespaceName, Outbox};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use network::{Inspector, Question, json_answer};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::admission::role_of;
use crate::exception::{Code, Exception};
use crate::listener::Shared;
use crate::queue::{Queue, patiently};
use crate::streams::{Located, Start};

/// The name of the inspector, and its verbs.
pub(crate) const NAME: &str = "amqp";
const LIST: &str = "connections";
const CLOSE: &str = "close-connection";
const LOCATE: &str = "locate";

const PATIENCE: Duration = Duration::from_secs(5);

/// The open connections of this broker, by the ids of their outboxes.
#[derive(Default)]
pub(crate) struct Connections(Mutex<BTreeMap<u64, Arc<Entry>>>);

/// What does not change while a connection is open.
pub(crate) struct Client {
    pub(crate) namespace: NamespaceName,
    pub(crate) role: Option<Arc<str>>,
    pub(crate) user: String,
    pub(crate) product: String,
    pub(crate) label: String,
    pub(crate) peer: SocketAddr,
    pub(crate) local: Option<SocketAddr>,
    pub(crate) tuning: TuneOk,
    pub(crate) connected_ms: u64,
}

/// Keeps a connection in [`Connections`] until it is dropped.
pub(crate) struct Listed {
    shared: Arc<Shared>,
    entry: Arc<Entry>,
}

/// A connection, with the fields of RabbitMQ's management API.
#[derive(Serialize, Deserialize)]
pub(crate) struct ConnectionView {
    pub(crate) name: String,
    pub(crate) vhost: String,
    pub(crate) channels: usize,
    pub(crate) product: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user_provided_name: Option<String>,
    user: String,
    node: String,
    peer_host: String,
    peer_port: u16,
    host: Option<String>,
    port: Option<u16>,
    ssl: bool,
    channel_max: u16,
    frame_max: u32,
    /// The heartbeat interval in seconds.
    timeout: u16,
    connected_at: u64,
}

struct Entry {
    client: Client,
    channels: AtomicUsize,
    must_close: AtomicBool,
    outbox: Arc<Outbox>,
}

impl Listed {
    pub(crate) fn new(shared: &Arc<Shared>, client: Client, outbox: &Arc<Outbox>) -> Listed {
        let entry = Arc::new(Entry { client, channels: 0.into(), must_close: false.into(), outbox: outbox.clone() });
        shared.connections.0.lock().insert(outbox.id(), entry.clone());
        Listed { shared: shared.clone(), entry }
    }

    pub(crate) fn set_channels(&self, count: usize) {
        self.entry.channels.store(count, Relaxed);
    }

    /// The outbox becomes ready when this changes.
    pub(crate) fn must_close(&self) -> bool {
        self.entry.must_close.load(Relaxed)
    }

    pub(crate) fn remove(&self) {
        self.shared.connections.0.lock().remove(&self.entry.outbox.id());
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.remove();
    }
}

impl Shared {
    /// Asks the owner of a stream where a consumer starts.
    pub(crate) async fn locate(&self, caller: &Caller, queue: &Queue, start: Start) -> Result<Located, BrokerError> {
        let has_chunks = queue.depth(self.gateway.broker()).await?.has_chunks;
        let question = Question::new(NAME, LOCATE, caller).with("topic", &queue.topic);
        let question = question.with("start", serde_json::json!(start)).with("chunks", has_chunks);
        patiently(|| self.network.inspect_owner(&queue.topic, &question)).await
    }

    /// Returns the connections of all brokers that have the caller's role, or whose tenant it administers.
    pub(crate) async fn list_connections(&self, caller: &Caller) -> Result<Vec<ConnectionView>, Exception> {
        self.ask_all(&Question::new(NAME, LIST, caller)).await
    }

    /// Closes one of [`Self::list_connections`], and returns whether there is one of this name.
    pub(crate) async fn close_connection(&self, caller: &Caller, name: &str) -> Result<bool, Exception> {
        Ok(!self.ask_all(&Question::new(NAME, CLOSE, caller).with("name", name)).await?.is_empty())
    }

    async fn ask_all(&self, question: &Question) -> Result<Vec<ConnectionView>, Exception> {
        let mut answers = self.network.inspect_all::<Vec<ConnectionView>>(question, PATIENCE).await;
        match answers.failed.pop_first() {
            Some((broker, error)) => {
                Err(Code::InternalError.because(format!("{broker} does not list its connections: {error}")))
            }
            None => Ok(answers.given.into_iter().flatten().collect()),
        }
    }

    async fn connections_of(&self, caller: &Caller) -> Result<Vec<Arc<Entry>>, BrokerError> {
        let all = Vec::from_iter(self.connections.0.lock().values().cloned());
        let (mut visible, mut administered) = (Vec::new(), BTreeMap::new());
        for entry in &all {
            let (role, tenant) = (entry.client.role.as_deref(), entry.client.namespace.tenant());
            if !administered.contains_key(tenant) {
                administered.insert(tenant, self.administers(caller, tenant).await?);
            }
            if administered[tenant] || role.is_some() && role == role_of(caller) {
                visible.push(entry.clone());
            }
        }
        Ok(visible)
    }

    fn view(&self, Entry { client, channels, .. }: &Entry) -> ConnectionView {
        let (peer, port) = (client.peer, client.local.map(|local| local.port()));
        ConnectionView {
            name: client.local.map_or_else(|| peer.to_string(), |local| format!("{peer} -> {local}")),
            vhost: self.name_of(&client.namespace).to_owned(),
            channels: channels.load(Relaxed),
            product: client.product.clone(),
            user_provided_name: Some(client.label.clone()).filter(|label| !label.is_empty()),
            user: client.user.clone(),
            node: self.gateway.broker().config().broker_id.clone(),
            peer_host: peer.ip().to_string(),
            peer_port: peer.port(),
            host: client.local.map(|local| local.ip().to_string()),
            port,
            ssl: self.settings.addresses.iter().any(|(address, has_tls)| *has_tls && Some(address.port()) == port),
            channel_max: client.tuning.channel_max,
            frame_max: client.tuning.frame_max,
            timeout: client.tuning.heartbeat,
            connected_at: client.connected_ms,
        }
    }
}

impl Inspector for Shared {
    fn answer(self: Arc<Self>, question: Question) -> BoxFuture<'static, Result<Bytes, BrokerError>> {
        Box::pin(async move {
            let caller = question.caller();
            match question.verb.as_str() {
                LIST => {
                    let visible = self.connections_of(&caller).await?;
                    json_answer(&Vec::from_iter(visible.iter().map(|entry| self.view(entry))))
                }
                CLOSE => {
                    let (name, mut closed) = (question.required("name")?, Vec::new());
                    for entry in self.connections_of(&caller).await? {
                        let view = self.view(&entry);
                        if view.name == name {
                            entry.must_close.store(true, Relaxed);
                            entry.outbox.wake();
                            closed.push(view);
                        }
                    }
                    json_answer(&closed)
                }
                LOCATE => {
                    let start = serde_json::from_str::<Start>(question.required("start")?);
                    let start = start.map_err(|_| Question::invalid("start", "a place in a stream"))?;
                    let (session, topic) = (self.gateway.broker().session(caller), question.topic("topic")?);
                    json_answer(&start.locate(&session, &topic, question.text("chunks") == Some("true")).await?)
                }
                _ => Err(question.unknown()),
            }
        })
    }
}
