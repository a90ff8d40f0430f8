//! The authenticated client of a connection, which all its handlers share, and the table of requests.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use broker::api::{NamespaceName, Outbox, Peer, Session};
use bytes::Bytes;
use gateway::Principal;
use network::{Network, PublishAccount};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

use crate::groups::Heartbeat;
use crate::listener::{RocketMqPort, Shared};
use crate::offsets::GroupQueues;
use crate::publisher::{Publisher, Receipt};
use crate::refusal::Refusal;
use crate::relays::Relays;
use crate::routes::KnownTopics;
use crate::wire::{Command, code, request};
use crate::{admin, groups, locks, offsets, pulling, routes, sending, transactions};

/// The limit for the decompressed messages of a connection that are not durable yet.
pub(crate) const MAX_UNCONFIRMED_BYTES: u32 = 16 << 20;

/// The limit for the requests of the server that wait for a connection.
const MAX_PUSHED_BYTES: usize = 8 << 20;

/// The number of pulls of a connection that read at the same time.
const MAX_READING: usize = 4;

/// What a client takes from its connection.
pub(crate) struct Origin {
    pub(crate) port: Arc<RocketMqPort>,
    /// The address that the client has connected to.
    pub(crate) host: SocketAddr,
    /// The connection is from another broker, on behalf of a client of that one.
    pub(crate) is_relayed: bool,
    /// The connection's own handle, so that the messages of a relay count against the buffer of the relays.
    pub(crate) network: Network,
    /// The account of the tenant of the latest send. The connection charges the bodies of all its requests to it.
    pub(crate) account: RefCell<PublishAccount>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) pusher: Pusher,
}

/// The state of a connection's client. Dropping it makes the client leave its groups.
pub(crate) struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) origin: Origin,
    pub(crate) session: Session,
    /// The namespace of names that select none.
    pub(crate) namespace: NamespaceName,
    pub(crate) peer: Peer,
    /// The language and the version of the client's library.
    pub(crate) library: (u8, i32),
    pub(crate) topics: KnownTopics,
    pub(crate) publisher: RefCell<Publisher<Receipt>>,
    /// Held by a send until its message is on its way, so that messages keep the order of their requests.
    pub(crate) send_order: Mutex<()>,
    /// Held by a commit of an offset, for the same reason.
    pub(crate) commit_order: Mutex<()>,
    /// Held while the client's groups change.
    pub(crate) heartbeat_order: Mutex<()>,
    /// One permit for each byte of [`MAX_UNCONFIRMED_BYTES`].
    pub(crate) unconfirmed: Semaphore,
    pub(crate) reading: Semaphore,
    pub(crate) group_queues: GroupQueues,
    /// The last heartbeat, and when it came.
    pub(crate) heartbeat: RefCell<Option<(Heartbeat, Instant)>>,
    pub(crate) relays: Relays,
    is_closing: watch::Sender<bool>,
}

/// Sends one-way requests to a client from any thread.
#[derive(Clone)]
pub(crate) struct Pusher {
    frames: mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
}

/// The connection's end of a [`Pusher`].
pub(crate) struct Pushed(mpsc::UnboundedReceiver<(Bytes, OwnedSemaphorePermit)>);

impl Client {
    pub(crate) fn new(origin: Origin, principal: &Principal, first: &Command) -> Client {
        let shared = Arc::clone(&origin.port.shared);
        let session = shared.broker.session(principal.caller.clone());
        let peer = principal.peer(&format!("RocketMQ-{}-{}", first.language_name(), first.version));
        let mut publisher = Publisher::new(&shared.gateway, session.clone(), peer.clone(), Arc::clone(&origin.outbox));
        publisher.links.set_publish_buffer(origin.network.publish_buffer());
        let home = shared.broker.roles().home_of(&principal.caller);
        Client {
            namespace: home.unwrap_or_else(|| shared.settings.namespace.clone()),
            shared,
            origin,
            session,
            peer,
            library: (first.language, first.version),
            topics: KnownTopics::default(),
            publisher: RefCell::new(publisher),
            send_order: Mutex::new(()),
            commit_order: Mutex::new(()),
            heartbeat_order: Mutex::new(()),
            unconfirmed: Semaphore::new(MAX_UNCONFIRMED_BYTES as usize),
            reading: Semaphore::new(MAX_READING),
            group_queues: GroupQueues::default(),
            heartbeat: RefCell::new(None),
            relays: Relays::default(),
            is_closing: watch::Sender::new(false),
        }
    }

    /// The connection's number, which is unique in this process.
    pub(crate) fn id(&self) -> u64 {
        self.origin.outbox.id()
    }

    /// Names the tenant for which the connection's sends wait from now on.
    pub(crate) fn sends_to(&self, tenant: &str) {
        let mut account = self.origin.account.borrow_mut();
        if account.tenant() != tenant {
            *account = self.origin.network.account(tenant);
        }
    }

    /// Returns the response to a request.
    pub(crate) async fn serve(&self, request: &mut Command) -> Result<Command, Refusal> {
        // Each handler is boxed, so that a request takes only the memory of its own.
        let handler: futures_util::future::LocalBoxFuture<'_, _> = match request.code {
            code if sending::is_send(code) => Box::pin(sending::send(self, request)),
            request::PULL_MESSAGE | request::LITE_PULL_MESSAGE => Box::pin(pulling::pull(self, request)),
            request::CONSUMER_SEND_MSG_BACK => Box::pin(sending::send_back(self, request)),
            request::END_TRANSACTION => Box::pin(transactions::end(self, request)),
            request::GET_ROUTEINFO_BY_TOPIC => Box::pin(routes::route(self, request)),
            request::UPDATE_AND_CREATE_TOPIC => Box::pin(admin::create_topic(self, request)),
            request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER => Box::pin(admin::list_topics(self)),
            request::QUERY_CONSUMER_OFFSET => Box::pin(offsets::query(self, request)),
            request::UPDATE_CONSUMER_OFFSET => Box::pin(offsets::update(self, request)),
            request::GET_MIN_OFFSET
            | request::GET_MAX_OFFSET
            | request::SEARCH_OFFSET_BY_TIMESTAMP
            | request::GET_EARLIEST_MSG_STORETIME => Box::pin(pulling::describe_queue(self, request)),
            request::VIEW_MESSAGE_BY_ID => Box::pin(pulling::view(self, request)),
            request::HEART_BEAT => Box::pin(groups::heartbeat(self, request)),
            request::UNREGISTER_CLIENT => Box::pin(groups::unregister(self, request)),
            request::GET_CONSUMER_LIST_BY_GROUP => Box::pin(groups::members(self, request)),
            request::LOCK_BATCH_MQ | request::UNLOCK_BATCH_MQ => Box::pin(locks::change(self, request)),
            request::CHECK_CLIENT_CONFIG => return pulling::check_subscription(request),
            other => {
                let remark = format!("request type {other} not supported");
                return Err(Refusal::new(code::REQUEST_CODE_NOT_SUPPORTED, remark));
            }
        };
        handler.await
    }

    /// Closes what has not been used for a while.
    pub(crate) fn tick(&self, now: Instant) {
        self.topics.clear();
        self.publisher.borrow_mut().close_idle(now);
        self.group_queues.close_idle(now);
        if self.heartbeat.borrow_mut().take_if(|(_, at)| now - *at >= self.shared.settings.max_idle).is_some() {
            self.shared.groups.set_consumer(self.id(), None);
        }
    }

    /// Ends the pulls that wait.
    pub(crate) fn begin_closing(&self) {
        self.is_closing.send_replace(true);
    }

    /// Resolves once the connection is closing. This is cancel-safe.
    pub(crate) async fn closing(&self) -> Refusal {
        // The sender is a field of `self`, so the channel is open.
        let _ = self.is_closing.subscribe().wait_for(|is_closing| *is_closing).await;
        Refusal::unavailable("the connection is closing")
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.groups.leave(self.id());
    }
}

impl Pusher {
    pub(crate) fn new() -> (Pusher, Pushed) {
        let (frames, receiver) = mpsc::unbounded_channel();
        (Pusher { frames, room: Arc::new(Semaphore::new(MAX_PUSHED_BYTES)) }, Pushed(receiver))
    }

    /// Queues a request, and returns false if the client is gone or too far behind.
    pub(crate) fn push(&self, request: Command) -> bool {
        let frame = Command { is_one_way: true, ..request }.encode();
        let permit = Arc::clone(&self.room).try_acquire_many_owned(frame.len() as u32);
        permit.is_ok_and(|permit| self.frames.send((frame, permit)).is_ok())
    }
}

impl Pushed {
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Bytes> {
        match self.0.poll_recv(cx) {
            Poll::Ready(Some((frame, _permit))) => Poll::Ready(frame),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}
