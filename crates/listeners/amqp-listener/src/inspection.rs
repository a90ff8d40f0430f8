//! What only one broker knows, and tells the others: its connections, and the offsets and the overdue messages of the
//! queues that it owns.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use amq_protocol::protocol::connection::TuneOk;
use authorization::Caller;
use broker::api::{Access, BrokerError, BrokerErrorKind, NamespaceName, Outbox, TopicName};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use network::{Inspector, Question, json_answer};
use parking_lot::Mutex;
use runtime::TaskKind;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::admission::role_of;
use crate::exception::{Code, Exception};
use crate::listener::Shared;
use crate::queue::{Queue, SUBSCRIPTION, patiently};
use crate::streams::{Located, Start};
use crate::sweeping;
use crate::vhost::VirtualHost;

/// The name of the inspector, and its verbs.
pub(crate) const NAME: &str = "amqp";
const LIST: &str = "connections";
const CLOSE: &str = "close-connection";
const CLOSE_ALL: &str = "close-connections";
const LOCATE: &str = "locate";
const SWEEP: &str = "sweep";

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
    /// Releases up to 0.6.0 do not tell it.
    pub(crate) state: Option<String>,
    /// Only [`Shared::list_channels`] asks for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) channel_views: Vec<ChannelView>,
    pub(crate) user: String,
    pub(crate) node: String,
    pub(crate) peer_host: String,
    pub(crate) peer_port: u16,
    host: Option<String>,
    port: Option<u16>,
    ssl: bool,
    channel_max: u16,
    frame_max: u32,
    /// The heartbeat interval in seconds.
    timeout: u16,
    connected_at: u64,
}

/// A channel, with the fields of RabbitMQ's management API.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ChannelView {
    pub(crate) number: u16,
    pub(crate) confirm: bool,
    pub(crate) transactional: bool,
    pub(crate) consumer_count: usize,
    pub(crate) prefetch_count: u16,
    pub(crate) global_prefetch_count: u16,
    pub(crate) messages_unacknowledged: usize,
    pub(crate) messages_uncommitted: usize,
    pub(crate) acks_uncommitted: usize,
}

struct Entry {
    client: Client,
    channels: Mutex<BTreeMap<u16, ChannelView>>,
    is_blocked: AtomicBool,
    must_close: AtomicBool,
    outbox: Arc<Outbox>,
}

impl Listed {
    pub(crate) fn new(shared: &Arc<Shared>, client: Client, outbox: &Arc<Outbox>) -> Listed {
        let entry = Arc::new(Entry {
            client,
            channels: Mutex::default(),
            is_blocked: false.into(),
            must_close: false.into(),
            outbox: outbox.clone(),
        });
        shared.connections.0.lock().insert(outbox.id(), entry.clone());
        Listed { shared: shared.clone(), entry }
    }

    pub(crate) fn set_channel(&self, view: ChannelView) {
        self.entry.channels.lock().insert(view.number, view);
    }

    pub(crate) fn remove_channel(&self, number: u16) {
        self.entry.channels.lock().remove(&number);
    }

    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        self.entry.is_blocked.store(is_blocked, Relaxed);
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

/// Asks the owner of a queue to [remove all that is overdue](sweeping::remove_all_overdue). That needs cluster version 0.7.
pub(crate) async fn sweep_at_owner(vhost: &VirtualHost, caller: &Caller, queue: &Queue) -> Result<(), BrokerError> {
    let question = Question::new(NAME, SWEEP, caller).with("topic", &queue.topic).with("queue", &queue.name);
    patiently(|| vhost.network.inspect_owner::<bool>(&queue.topic, &question)).await.map(drop)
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

    /// Like [`Self::list_connections`], with their channels. A broker of 0.6.0 or earlier lists none.
    pub(crate) async fn list_channels(&self, caller: &Caller) -> Result<Vec<ConnectionView>, Exception> {
        self.ask_all(&Question::new(NAME, LIST, caller).with("channels", true)).await
    }

    /// Closes those of [`Self::list_connections`] that have a virtual host. That needs cluster version 0.7.
    pub(crate) async fn close_connections_to(
        &self,
        caller: &Caller,
        namespace: &NamespaceName,
    ) -> Result<(), Exception> {
        self.ask_all(&Question::new(NAME, CLOSE_ALL, caller).with("namespace", namespace)).await.map(drop)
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

    /// Closes the chosen ones among the connections that the caller may see, and returns them.
    async fn close(
        &self,
        caller: &Caller,
        is_chosen: impl Fn(&Entry) -> bool,
    ) -> Result<Vec<ConnectionView>, BrokerError> {
        let mut chosen = self.connections_of(caller).await?;
        chosen.retain(|entry| is_chosen(entry));
        for entry in &chosen {
            entry.must_close.store(true, Relaxed);
            entry.outbox.wake();
        }
        Ok(chosen.iter().map(|entry| self.view(entry)).collect())
    }

    /// The sweep is a task of its own, because one that is dropped would have its dead letters repeated.
    async fn sweep(self: Arc<Self>, topic: TopicName, name: String) -> Result<(), BrokerError> {
        let broker = self.gateway.broker().clone();
        let (reply, answer) = oneshot::channel();
        let shard = topic.bundle_hash() as usize % broker.shards();
        broker.spawn_on(shard, TaskKind::Job("AMQP queue sweep"), move || async move {
            let swept = async {
                let vhost = self.vhost(topic.namespace()).await?;
                vhost.catch_up().await?;
                match vhost.queue(&name).filter(|queue| queue.topic == topic) {
                    Some(queue) => sweeping::remove_all_overdue(&vhost, &queue).await,
                    None => Err(Code::NotFound.because(format!("{topic} is no queue"))),
                }
            };
            drop(reply.send(swept.await));
        });
        let swept = answer.await.unwrap_or_else(|_| Err(Code::InternalError.because("the broker is stopping")));
        swept.map_err(|Exception { code, text }| match code {
            Code::InternalError => BrokerError::new(BrokerErrorKind::ServiceNotReady, text),
            Code::NotFound => BrokerError::new(BrokerErrorKind::NotFound, text),
            _ => BrokerError::new(BrokerErrorKind::PreconditionFailed, text),
        })
    }

    fn view(&self, Entry { client, channels, is_blocked, .. }: &Entry) -> ConnectionView {
        let (peer, port) = (client.peer, client.local.map(|local| local.port()));
        ConnectionView {
            name: client.local.map_or_else(|| peer.to_string(), |local| format!("{peer} -> {local}")),
            vhost: self.name_of(&client.namespace),
            channels: channels.lock().len(),
            state: Some(if is_blocked.load(Relaxed) { "blocked" } else { "running" }.to_owned()),
            channel_views: Vec::new(),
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
                    let mut views = Vec::new();
                    for entry in self.connections_of(&caller).await? {
                        let mut view = self.view(&entry);
                        if question.text("channels").is_some() {
                            view.channel_views.extend(entry.channels.lock().values());
                        }
                        views.push(view);
                    }
                    json_answer(&views)
                }
                CLOSE => {
                    let name = question.required("name")?;
                    json_answer(&self.close(&caller, |entry| self.view(entry).name == name).await?)
                }
                CLOSE_ALL => {
                    let namespace = question.required("namespace")?;
                    json_answer(&self.close(&caller, |entry| entry.client.namespace.as_str() == namespace).await?)
                }
                SWEEP => {
                    let topic = question.topic("topic")?;
                    let access = Access::Consume { topic: topic.clone(), subscription: Some(SUBSCRIPTION.to_owned()) };
                    self.gateway.broker().session(caller).authorize(&access).await?;
                    self.sweep(topic, question.required("queue")?.to_owned()).await?;
                    json_answer(&true)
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
