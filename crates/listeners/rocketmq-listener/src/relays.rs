//! Passes requests on to the broker that owns their topic.
//!
//! A route names each broker once, with one address and queues that count from 0, so it cannot follow partitions that
//! move one by one. Instead, a client's connection has a *relay* to each other broker that it needs: a stream in the same
//! protocol, which is opened with the client's role.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use broker::api::TopicName;
use bytes::BytesMut;
use futures_util::future::LocalBoxFuture;
use network::{Framing as _, SizePrefixed};
use peers::{Owner, Service, Socket};
use runtime::HashMap;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::{Mutex, Notify, OnceCell, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::debug;

use crate::client::{Client, Pusher};
use crate::login::CREDENTIAL_FIELDS;
use crate::refusal::Refusal;
use crate::wire::{Command, MAX_FRAME_BYTES, request};

pub(crate) const RELAYS: Service =
    Service { name: "rocketmq", version: 1, key: "rocketmqListeners", allows_plaintext: true };

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A relay is closed if a request is not written or answered within this time. No pull waits as long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);

/// The relays of one client.
#[derive(Default)]
pub(crate) struct Relays {
    by_owner: RefCell<HashMap<Owner, Rc<Opening>>>,
    /// The futures that read from new relays, until the connection takes them.
    readers: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
}

/// A connection to another broker on behalf of one client.
pub(crate) struct Relay {
    output: Mutex<WriteHalf<Box<dyn Socket>>>,
    last_opaque: Cell<i32>,
    /// `None` once the relay is closed.
    unanswered: RefCell<Option<HashMap<i32, oneshot::Sender<Command>>>>,
    on_close: Notify,
}

/// The outcome of opening a relay, which all requests that wait for it share.
type Opening = OnceCell<Result<Rc<Relay>, Refusal>>;

impl Relays {
    pub(crate) fn take_readers(&self) -> Vec<LocalBoxFuture<'static, ()>> {
        self.readers.take()
    }

    /// Returns the brokers to which the client has a relay, or is getting one.
    pub(crate) fn owners(&self) -> Vec<Owner> {
        let mut by_owner = self.by_owner.borrow_mut();
        by_owner.retain(|_, relay| !is_closed(relay));
        by_owner.keys().cloned().collect()
    }
}

impl Client {
    /// Returns the owner of a topic unless that is this broker. A topic without an owner gets one.
    pub(crate) async fn other_owner(&self, topic: &TopicName) -> Result<Option<Owner>, Refusal> {
        let broker = &self.shared.broker;
        if self.shared.network.peers().is_none() {
            return Ok(None);
        }
        if self.origin.is_relayed {
            // A request is passed on only once, so that two brokers with different views cannot make it circle.
            return match Box::pin(broker.lookup_authoritative(topic)).await?.local {
                true => Ok(None),
                false => Err(Refusal::unavailable(format!("{topic} is moving to another broker"))),
            };
        }
        Ok(Owner::other(&Box::pin(broker.lookup(topic)).await?))
    }

    /// Has another broker serve a request.
    pub(crate) async fn forward(&self, owner: &Owner, request: &Command) -> Result<Command, Refusal> {
        Box::pin(async { self.relay_to(owner).await?.ask(request).await }).await
    }

    pub(crate) async fn relay_to(&self, owner: &Owner) -> Result<Rc<Relay>, Refusal> {
        let slot = {
            let mut by_owner = self.relays.by_owner.borrow_mut();
            by_owner.retain(|_, relay| !is_closed(relay));
            Rc::clone(by_owner.entry(owner.clone()).or_default())
        };
        let open = || async {
            let unreachable = |error| Refusal::unavailable(format!("cannot reach the owner of the topic: {error}"));
            self.open_relay(owner).await.map_err(unreachable)
        };
        slot.get_or_init(open).await.clone()
    }

    async fn open_relay(&self, owner: &Owner) -> io::Result<Rc<Relay>> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let peers = self.shared.network.peers().expect("only a broker of a cluster finds other owners");
        let socket = timeout_at(deadline, peers.open(&RELAYS, owner, &self.introduction().encode())).await?;
        let (input, output) = tokio::io::split(socket.map_err(io::Error::other)?);
        let (output, unanswered) = (Mutex::new(output), RefCell::new(Some(HashMap::default())));
        let relay = Rc::new(Relay { output, last_opaque: Cell::new(0), unanswered, on_close: Notify::new() });
        self.relays.readers.borrow_mut().push(Box::pin(Rc::clone(&relay).read(input, self.origin.pusher.clone())));
        // A broker that has just taken over the groups thus knows their members without waiting for heartbeats.
        let heartbeat = self.heartbeat.borrow().as_ref().map(|(heartbeat, _)| heartbeat.request());
        if let Some(heartbeat) = heartbeat {
            let answer = timeout_at(deadline, relay.ask(&heartbeat)).await.unwrap_or_else(|_| Err(lost()));
            // A relay that is not used must not keep the client in its groups.
            answer.inspect_err(|_| relay.close()).map_err(io::Error::other)?;
        }
        Ok(relay)
    }

    /// The request that opens a relay. `Connection::run_relayed` reads it.
    fn introduction(&self) -> Command {
        let ((language, version), caller) = (self.library, self.session.caller());
        let mut hello = Command { language, version, ..Command::new(request::ACT_FOR_CLIENT) }
            .with("address", caller.address().unwrap_or(self.origin.host))
            .with("host", self.origin.host);
        caller.roles().into_iter().for_each(|role| hello.fields.push("role", role));
        if let Some(user) = caller.user() {
            hello = hello.with("userPath", &user.path).with("userIncarnation", user.incarnation);
        }
        hello
    }
}

impl Relay {
    async fn ask(&self, request: &Command) -> Result<Command, Refusal> {
        self.send(request).await?.await
    }

    /// Writes a request, and returns a future of its response. Dropping the first future corrupts the relay's stream, so
    /// only a closing connection may do that.
    pub(crate) async fn send(
        &self,
        request: &Command,
    ) -> Result<impl Future<Output = Result<Command, Refusal>> + use<'_>, Refusal> {
        let opaque = self.last_opaque.get().wrapping_add(1);
        self.last_opaque.set(opaque);
        let fields = request.fields.iter().filter(|(name, _)| !CREDENTIAL_FIELDS.contains(name)).collect();
        let frame = Command { opaque, is_one_way: false, fields, ..request.clone() }.encode();
        let (sender, response) = oneshot::channel();
        self.unanswered.borrow_mut().as_mut().ok_or_else(lost)?.insert(opaque, sender);
        let write = async {
            let mut output = self.output.lock().await;
            output.write_all(&frame).await?;
            output.flush().await
        };
        self.unless_stalled(write).await?;
        Ok(self.unless_stalled(response))
    }

    async fn unless_stalled<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, Refusal> {
        timeout(REQUEST_TIMEOUT, work).await.ok().and_then(Result::ok).ok_or_else(|| {
            self.close();
            lost()
        })
    }

    fn close(&self) {
        self.unanswered.take();
        self.on_close.notify_one();
    }

    async fn read(self: Rc<Self>, input: ReadHalf<Box<dyn Socket>>, client: Pusher) {
        // Nothing that is read after the close has a receiver.
        runtime::select! {
            () = self.on_close.notified() => {}
            Err(error) = self.read_frames(input, client) => debug!(%error, "the relay to another broker is closed"),
        }
        self.unanswered.take();
    }

    async fn read_frames(&self, mut input: ReadHalf<Box<dyn Socket>>, client: Pusher) -> io::Result<()> {
        let mut buffer = BytesMut::new();
        loop {
            let frame_bytes = SizePrefixed::frame_len(&buffer);
            if frame_bytes > Some(MAX_FRAME_BYTES) {
                return Err(io::Error::other("a frame is too large"));
            }
            let Some(frame_bytes) = frame_bytes.filter(|bytes| *bytes <= buffer.len()) else {
                buffer.reserve(frame_bytes.map_or(0, |bytes| bytes - buffer.len()).max(4096));
                if input.read_buf(&mut buffer).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                continue;
            };
            let command = Command::decode_relayed(&buffer.split_to(frame_bytes).freeze()).map_err(io::Error::other)?;
            if !command.is_response {
                // A lost check is repeated, and clients ask for the members of their groups periodically too.
                client.push(command);
            } else if let Some(asker) =
                self.unanswered.borrow_mut().as_mut().and_then(|all| all.remove(&command.opaque))
            {
                // A pull stops waiting when its connection closes.
                let _ = asker.send(command);
            }
            if frame_bytes > network::SMALL_FRAME {
                // The response goes to the client's output first, which may pause this task.
                tokio::task::yield_now().await;
            }
        }
    }
}

fn is_closed(relay: &Opening) -> bool {
    relay.get().is_some_and(|opened| !opened.as_ref().is_ok_and(|relay| relay.unanswered.borrow().is_some()))
}

fn lost() -> Refusal {
    Refusal::unavailable("the connection to the broker that owns the topic is lost, so the outcome is unknown")
}
