//! One connection: its socket, its loop, and what it writes.
//!
//! A turn of the loop takes what shards left in the outbox, serves the frames that are there, and waits. Waiting polls
//! everything at once, so that one wake-up costs at most one read and as many writes as the socket takes.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use authorization::Caller;
use broker::door::{Chain, Comeback, Outbox, Outgoing, Peer, TxnId};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use pulsar_proto::frame::{MessageHeader, SendReceipt, encode_command, encode_message_header, encode_send_receipt};
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::{Command, FrameDecoder, PayloadBlock};
use rustc_hash::FxHashMap;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep, timeout};
use tracing::{Instrument as _, debug, info_span, warn};

use super::admission::{Refused, Seat};
use super::arrival::Arrival;
use super::close_reason::CloseReason;
use super::credentials::{Credentials, NotLetIn, Proved};
use super::input::{Input, SMALL_FRAME};
use super::listings::Asker;
use super::liveness::Liveness;
use super::lodging::Lodging;
use super::output::{MAX_SLICES, Output};
use super::resources::{Consumers, Done, ProducerSlot, Producers};
use super::resting::Resting;
use super::rights::Guests;
use super::session::{Breach, Probe, Reading, Session, Tick};
use super::slowness::{DOUBTFUL_MS, Look, STOPPED_MS, Slowness};
use super::stream::Stream;
use super::throttle::Throttle;
use super::turnstile::Toll;
use super::{Shared, replies};

/// Requests of one connection that the broker works on at the same time; beyond, the connection is not read.
const MAX_REQUESTS: usize = 1024;

/// Nothing more is encoded while this many bytes wait for the socket.
const OUTPUT_MARK: usize = 512 * 1024;

/// A peer that has this much more of its answers unread is not read either.
const MAX_UNREAD_ANSWERS: usize = 1024 * 1024;

/// Room for this many items is kept between two looks into the outbox.
const KEPT_BATCH: usize = 1024;

/// How long a peer may take to hear why it is sent away.
const FAREWELL: Duration = Duration::from_secs(1);

/// The same when the broker stops. Peers hang up within milliseconds; whoever does not is not worth a slower restart.
const LAST_FAREWELL: Duration = Duration::from_millis(250);

/// The same for one that has sent messages. Were it cut off before it has read all receipts, it would send again what is stored;
/// a busy machine may keep it from reading for a while.
const LAST_RECEIPTS: Duration = Duration::from_secs(3);

/// The oldest protocol version that knows each of these.
const CLOSES_PARTS: i32 = 5;
const END_OF_TOPIC: i32 = 9;
const CHECKSUMS_IN_MESSAGES: i32 = 11;
const ACTIVE_CONSUMER: i32 = 12;

pub(super) struct Connection {
    pub(super) shared: Arc<Shared>,
    pub(super) session: Session,
    pub(super) producers: Producers,
    /// Of the producers, those that rest.
    pub(super) resting: Resting,
    pub(super) consumers: Consumers,
    /// Watchers of topics by the ids the client chose; dropping one ends it.
    pub(super) watchers: FxHashMap<u64, oneshot::Sender<()>>,
    pub(super) outbox: Arc<Outbox>,
    /// `/ip:port`
    pub(super) address: Arc<str>,
    host: IpAddr,
    /// Who this is, for statistics; complete after the handshake.
    pub(super) peer: Peer,
    /// Who asks for everything that comes over this connection; complete after the handshake.
    pub(super) caller: Caller,
    pub(super) guests: Guests,
    pub(super) credentials: Credentials,
    /// Who has shown credentials, as soon as that is known.
    pub(super) proved: Option<Result<Proved, NotLetIn>>,
    requests: FuturesUnordered<BoxFuture<'static, Done>>,
    /// Taken from the outbox and not encoded yet, and answers that must not overtake what is there.
    taken: VecDeque<Said>,
    /// Reused for taking.
    batch: Vec<Outgoing>,
    output: Output,
    /// Ends of taken batches within everything ever encoded, with the weight each has in the outbox.
    unwritten: VecDeque<(u64, usize)>,
    encoded_bytes: u64,
    written_bytes: u64,
    /// Of what was taken, how many items were encoded.
    encoded_items: u64,
    slowness: Slowness,
    /// The next look at it, while something waits for the socket.
    next_look: Option<Pin<Box<Sleep>>>,
    pub(super) liveness: Liveness,
    /// It was refused, and somebody told.
    pub(super) asked_for_transactions: bool,
    /// It was found to exist, and need not be looked up for each message.
    pub(super) last_transaction: Option<TxnId>,

    /// Its place among the connections: before the socket, so that whoever sees this one closed finds its place free.
    pub(super) seat: Option<Seat>,
    pub(super) stream: Stream,
    pub(super) lodging: Lodging,
    opened: Instant,
    input: Input,
    decoder: FrameDecoder,
    keepalive: Interval,
    throttle: Throttle,
    /// Bytes of unanswered publishes, charged to the budget.
    charged: usize,
    /// Those that came and went in this turn, of which the budget does not know yet.
    uncharged: usize,
    unreleased: usize,
    /// Acquired for the part of a large frame that is there.
    reserved: usize,
    /// Looks whether the rest of it comes, while it is waited for.
    arrival: Arrival,
    /// Serving has stopped with whole frames perhaps left in `input`.
    stalled: bool,
    paused: bool,
    paused_since_tick: bool,
}

/// In the order of being said.
pub(super) enum Said {
    ByShard(Outgoing),
    Answer(Command),
}

/// What may be written and read now.
enum Waited {
    Progress,
    Tick,
    CredentialsEnd,
    Closed(CloseReason),
}

impl Connection {
    pub(super) fn new(
        shared: Arc<Shared>,
        stream: Stream,
        remote: SocketAddr,
        seat: Option<Seat>,
        shard: usize,
    ) -> Self {
        let config = shared.broker.config();
        let address: Arc<str> = format!("/{remote}").into();
        Self {
            session: Session::new(shared.config.guard()),
            producers: Producers::default(),
            resting: Resting::new(shard),
            consumers: Consumers::default(),
            watchers: FxHashMap::default(),
            outbox: shared.broker.new_outbox(),
            peer: Peer { address: Arc::clone(&address), ..Peer::default() },
            address,
            caller: Caller::new(None, None, Some(remote)),
            guests: Guests::default(),
            credentials: Credentials::default(),
            proved: None,
            host: remote.ip(),
            requests: FuturesUnordered::new(),
            taken: VecDeque::new(),
            batch: Vec::new(),
            output: Output::default(),
            unwritten: VecDeque::new(),
            encoded_bytes: 0,
            written_bytes: 0,
            encoded_items: 0,
            slowness: Slowness::default(),
            next_look: None,
            liveness: Liveness::default(),
            asked_for_transactions: false,
            last_transaction: None,
            stream,
            lodging: Lodging::new(shard),
            opened: Instant::now(),
            input: Input::new(),
            decoder: FrameDecoder::new(config.max_message_bytes),
            keepalive: keepalive(config.keep_alive_interval),
            throttle: Throttle::new(config.max_pending_publishes_per_connection),
            charged: 0,
            uncharged: 0,
            unreleased: 0,
            reserved: 0,
            arrival: Arrival::default(),
            stalled: false,
            paused: false,
            paused_since_tick: false,
            seat,
            shared,
        }
    }

    /// Serves the connection to its end, or until another thread does.
    pub(super) async fn run(mut self: Box<Self>) {
        let span = info_span!("connection", cnx = %self.address);
        match self.serve().instrument(span.clone()).await {
            Ok(shard) => self.move_to(shard),
            Err(reason) => {
                // Others have given their places up, which bound the open sockets.
                let has_seat = !matches!(reason, CloseReason::Replaced);
                self.leave(reason).instrument(span).await;
                if has_seat {
                    self.close_parts();
                    // Closing the socket is most of the work.
                    self.shared.turnstiles[self.lodging.shard()].pass(Toll::Plain).await;
                }
            }
        }
    }

    /// Producers and consumers close with their handles, after nobody listens any more.
    fn close_parts(&mut self) {
        self.outbox.close();
        self.producers = Producers::default();
        self.consumers = Consumers::default();
        self.requests.clear();
    }

    fn move_to(mut self: Box<Self>, shard: usize) {
        debug!(cnx = %self.address, shard, "connection changes threads");
        self.shared.counters.moved();
        self.shared.broker.clone().spawn_on(shard, move || async move {
            if let Err(error) = self.stream.watch_from_here() {
                debug!(cnx = %self.address, %error, "the thread before goes on watching the socket");
            }
            self.keepalive = keepalive(self.keepalive.period());
            self.run().await;
        });
    }

    /// Tells a peer that there is no place for it.
    pub(super) async fn refuse(mut self: Box<Self>, refused: Refused) {
        self.answer(replies::error(pulsar_proto::NO_REQUEST, ServerError::NotAllowedError, refused.to_string()));
        self.leave(CloseReason::Refused(refused)).await;
    }

    async fn leave(&mut self, reason: CloseReason) {
        // Who has said all he had to say has it stored. Others come back, and send again what they have no receipt for.
        if matches!(reason, CloseReason::ByPeer) {
            let producers: Vec<u64> = self.producers.slots.keys().copied().collect();
            producers.into_iter().for_each(|producer_id| self.pass_on_all(producer_id));
        }
        if reason.is_polite() {
            let patience = match reason {
                CloseReason::Stopping if self.producers.were_there() => LAST_RECEIPTS,
                CloseReason::Stopping => LAST_FAREWELL,
                _ => FAREWELL,
            };
            // Best effort: a peer that does not read is not waited for.
            let _ = timeout(patience, self.say_farewell()).await;
        } else {
            // What was answered before the offence still goes out, if the socket takes it at once.
            poll_fn(|cx| {
                let _ = self.poll_write(cx);
                Poll::Ready(())
            })
            .await;
        }
        match reason {
            CloseReason::NotReading | CloseReason::NotSending => {
                warn!(cnx = %self.address, reason = %reason, "connection closed")
            }
            reason => debug!(cnx = %self.address, reason = %Chain(&reason), "connection closed"),
        }
    }

    /// Returns with the shard on whose thread it is to go on.
    async fn serve(&mut self) -> Result<usize, CloseReason> {
        loop {
            if self.shared.is_stopping() {
                return Err(CloseReason::Stopping);
            }
            if let Some(shard) = self.better_thread() {
                return Ok(shard);
            }
            self.pass_on_rested();
            self.let_in()?;
            self.encode_taken()?;
            self.serve_frames()?;
            self.encode_taken()?;
            let waited = if self.has_parts() {
                self.wait().await
            } else {
                Arc::clone(&self.shared).turnstiles[self.lodging.shard()].in_turns(Toll::Plain, self.wait()).await
            };
            match waited {
                Waited::Progress => {}
                Waited::Tick => self.tick()?,
                Waited::CredentialsEnd => self.ask_for_credentials()?,
                Waited::Closed(reason) => return Err(reason),
            }
        }
    }

    /// Whether it has producers or consumers.
    pub(super) fn has_parts(&self) -> bool {
        !self.producers.slots.is_empty() || !self.consumers.slots.is_empty()
    }

    /// Answers now, before whatever shards may have left in the outbox.
    pub(super) fn answer(&mut self, command: Command) {
        self.encode(|out| encode_command(command, out));
    }

    /// Answers after everything that shards have said until now.
    pub(super) fn answer_in_turn(&mut self, command: Command) {
        self.take_outbox();
        self.taken.push_back(Said::Answer(command));
    }

    /// Who asks for lists of topics.
    pub(super) fn asker(&self) -> Asker {
        let library = self.peer.client_version.clone().unwrap_or_default();
        Asker { connection: self.outbox.id(), host: self.host, library }
    }

    /// Those that end with the connection.
    fn lasting_requests(&self) -> usize {
        self.watchers.len() + usize::from(self.guests.is_followed)
    }

    /// Works on `request` beside everything else; its result is served by [`Self::on_done`].
    pub(super) fn start(&mut self, request: impl Future<Output = Done> + Send + 'static) {
        self.requests.push(Box::pin(request));
    }

    /// A publish was read that will hold `bytes` of memory.
    pub(super) fn take_up(&mut self, bytes: usize) {
        self.uncharged += bytes;
    }

    /// They are free again.
    pub(super) fn give_back(&mut self, bytes: usize) {
        self.unreleased += bytes;
    }

    /// A shard will answer a publish.
    pub(super) fn published(&mut self) {
        self.throttle.published();
    }

    /// `count` publishes of `bytes` together need no memory any more.
    pub(super) fn settle(&mut self, count: usize, bytes: usize) {
        self.throttle.answered(count);
        self.unreleased += bytes;
    }

    /// Tells the budget once a turn what has come and gone.
    fn balance(&mut self) {
        let (come, gone) = (std::mem::take(&mut self.uncharged), std::mem::take(&mut self.unreleased));
        self.charged = self.charged + come - gone;
        if come > 0 {
            self.shared.budget.charge(come);
        }
        self.shared.budget.release(gone);
    }

    // ---- reading

    /// Serves whole frames for as long as nothing asks to stop.
    fn serve_frames(&mut self) -> Result<(), CloseReason> {
        while self.may_serve() {
            // Large frames take memory that is meant for messages.
            if self.session.is_stranger() && self.input.front_frame_len().is_some_and(|len| len > SMALL_FRAME) {
                return Err(self.turn_away(&NotLetIn::TooLarge));
            }
            let Some(frame) = self.decoder.decode(&mut self.input.bytes)? else { break };
            self.serve_command(frame)?;
            if self.reserved > 0 {
                // It was for this frame. The message, if it was one, is charged by itself from now on.
                self.balance();
                self.shared.budget.release_frame(self.outbox.id(), std::mem::take(&mut self.reserved));
                self.arrival = Arrival::default();
            }
        }
        self.stalled = !self.may_serve();
        self.balance();
        Ok(())
    }

    /// Whether what is in memory already may be served.
    fn may_serve(&self) -> bool {
        !self.throttle.is_stopped()
            && !self.resting.is_full(&self.shared)
            && self.requests.len() < MAX_REQUESTS + self.lasting_requests()
            && self.output.len() < OUTPUT_MARK + MAX_UNREAD_ANSWERS + self.shared.broker.config().max_message_bytes
    }

    /// Whether a large frame that has just begun stays in the socket while a producer rests: it might have to wait, and others
    /// need its memory.
    fn keeps_large_frame_out(&self) -> bool {
        self.reserved == 0 && self.resting.somebody_rests() && self.input.large_frame_bytes().is_some()
    }

    /// Ready when the socket may be looked at.
    fn poll_may_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.may_serve() {
            return Poll::Pending; // What ends this wakes the task.
        }
        if self.keeps_large_frame_out() {
            return Poll::Pending; // The end of the rest wakes it.
        }
        // Consumers and newcomers add nothing to the budget: their acknowledgements and requests go on. A large frame asks
        // by itself.
        if self.producers.slots.is_empty() || self.input.large_frame_bytes().is_some() {
            return Poll::Ready(());
        }
        self.shared.budget.poll_open(cx)
    }

    /// Ready when what has arrived of a large frame has its memory.
    fn poll_memory(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(wanted) = self.input.large_frame_bytes().filter(|wanted| *wanted > self.reserved) else {
            return Poll::Ready(());
        };
        std::task::ready!(self.shared.budget.poll_acquire(self.outbox.id(), wanted - self.reserved, cx));
        self.reserved = wanted;
        Poll::Ready(())
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        if self.poll_may_read(cx).is_pending() {
            self.note_paused(true);
            return Poll::Pending;
        }
        // First whether there is something, then the memory for it.
        if self.stream.poll_read_ready(cx).map_err(CloseReason::Lost)?.is_pending() {
            self.note_paused(false);
            self.input.before_wait();
            return self.poll_arrival(cx).map(Err);
        }
        let has_memory = self.poll_memory(cx).is_ready();
        self.note_paused(!has_memory);
        if !has_memory {
            self.arrival.not_waited_for();
            return Poll::Pending;
        }
        self.input.prepare();
        let room = self.input.bytes.capacity() - self.input.bytes.len();
        let read = pin!(self.stream.read_buf(&mut self.input.bytes)).poll(cx);
        match std::task::ready!(read).map_err(CloseReason::Lost)? {
            0 => Poll::Ready(Err(CloseReason::ByPeer)),
            read => {
                self.shared.counters.received(read);
                self.input.on_read(read, room, self.shared.block_share());
                if !self.producers.slots.is_empty() {
                    self.input.compact();
                }
                Poll::Ready(Ok(()))
            }
        }
    }

    /// While nothing arrives: ready when the connection has to go, because it holds memory for a frame whose rest does not
    /// come, and others wait for memory.
    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        if self.reserved == 0 {
            return Poll::Pending;
        }
        loop {
            let has_come = std::task::ready!(self.arrival.poll_look(self.input.bytes.len(), cx));
            if !has_come && self.shared.budget.is_contended() {
                return Poll::Ready(CloseReason::NotSending);
            }
        }
    }

    fn note_paused(&mut self, paused: bool) {
        if paused != self.paused {
            self.paused = paused;
            if paused {
                self.shared.counters.paused();
            } else {
                self.shared.counters.resumed();
            }
        }
        self.paused_since_tick |= paused;
    }

    // ---- waiting

    /// Asks the peer for those who want to know whether it is there.
    fn ask_peer(&mut self) {
        let probes = self.outbox.take_probes();
        if probes.is_empty() {
            return;
        }
        self.liveness.ask(probes, self.shared.broker.config().connection_liveness_check_timeout);
        match self.session.probe() {
            // The keepalive does not count it: its next look may come before the answer can.
            Some(Probe::SendPing) => self.answer(Command::Ping(proto::CommandPing {})),
            Some(Probe::UnderWay) => {}
            None => self.liveness.heard(),
        }
    }

    /// Ready when the peer was asked and has not answered.
    fn poll_silent(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        std::task::ready!(self.liveness.poll_silent(cx));
        if self.paused && !self.has_hung_up() {
            // Its answer may lie unread in the socket.
            self.liveness.heard();
            return Poll::Pending;
        }
        Poll::Ready(CloseReason::Session(Breach::PeerSilent))
    }

    /// Whether the peer has closed its side, behind whatever lies unread. A connection whose producers rest is not read for long.
    fn has_hung_up(&self) -> bool {
        self.stream.has_hung_up()
    }

    /// Returns when there is something to do.
    async fn wait(&mut self) -> Waited {
        let outbox = Arc::clone(&self.outbox);
        let mut ready = pin!(outbox.ready());
        poll_fn(|cx| {
            let mut progress = false;
            // Answers of the broker first, so that they leave with this turn's writes.
            while let Poll::Ready(Some(done)) = self.requests.poll_next_unpin(cx) {
                progress = true;
                self.on_done(done);
            }
            match self.poll_write(cx) {
                Ok(may_encode) => progress |= may_encode && !self.taken.is_empty(),
                Err(reason) => return Poll::Ready(Waited::Closed(reason)),
            }
            if let Poll::Ready(reason) = self.poll_slowness(cx) {
                return Poll::Ready(Waited::Closed(reason));
            }
            if let Poll::Ready(reason) = self.poll_silent(cx) {
                return Poll::Ready(Waited::Closed(reason));
            }
            if let Some(seat) = &mut self.seat
                && seat.poll_replaced(cx).is_ready()
            {
                return Poll::Ready(Waited::Closed(CloseReason::Replaced));
            }
            progress |= ready.as_mut().poll(cx).is_ready();
            progress |= self.resting.poll_rested(self.keeps_large_frame_out(), cx).is_ready();
            // Frames that are in memory already are served without waiting for a read that may never come.
            progress |= self.stalled && self.may_serve();
            match self.poll_read(cx) {
                Poll::Ready(Ok(())) => progress = true,
                Poll::Ready(Err(reason)) => return Poll::Ready(Waited::Closed(reason)),
                Poll::Pending => {}
            }
            if self.credentials.poll_end(cx).is_ready() {
                return Poll::Ready(Waited::CredentialsEnd);
            }
            if self.keepalive.poll_tick(cx).is_ready() {
                return Poll::Ready(Waited::Tick);
            }
            if progress { Poll::Ready(Waited::Progress) } else { Poll::Pending }
        })
        .await
    }

    fn tick(&mut self) -> Result<(), CloseReason> {
        let suspended = std::mem::take(&mut self.paused_since_tick) || self.paused;
        let reading = if suspended { Reading::Suspended } else { Reading::Open };
        match self.session.tick(reading) {
            Tick::SendPing => self.answer(Command::Ping(proto::CommandPing {})),
            Tick::Nothing => {}
            Tick::Close(breach) => return Err(CloseReason::Session(breach)),
        }
        self.producers.forget_old_closings();
        self.input.tick();
        self.lodging.tick();
        self.output.release_memory();
        self.taken.shrink_to(KEPT_BATCH);
        Ok(())
    }

    // ---- writing

    fn take_outbox(&mut self) {
        self.outbox.take(&mut self.batch);
        self.taken.extend(self.batch.drain(..).map(Said::ByShard));
        if self.batch.capacity() > KEPT_BATCH {
            self.batch = Vec::new();
        }
    }

    /// Encodes what shards have said, as far as the socket may soon take it.
    fn encode_taken(&mut self) -> Result<(), CloseReason> {
        self.ask_peer();
        self.take_outbox();
        let mut weight = 0;
        while self.output.len() < OUTPUT_MARK {
            let Some(said) = self.taken.pop_front() else { break };
            self.encoded_items += 1;
            match said {
                Said::ByShard(outgoing) => {
                    weight += outgoing.weight();
                    self.encode_outgoing(outgoing)?;
                }
                Said::Answer(command) => self.answer(command),
            }
        }
        if weight > 0 {
            self.unwritten.push_back((self.encoded_bytes, weight));
            // Not everything that is taken is something to write.
            self.tell_written();
        }
        self.balance();
        Ok(())
    }

    fn encode_outgoing(&mut self, outgoing: Outgoing) -> Result<(), CloseReason> {
        let version = self.session.peer().map_or(0, |peer| peer.protocol_version);
        match outgoing {
            Outgoing::Receipt { producer_id, sequence_id, highest_sequence_id, position } => {
                let (ledger_id, entry_id) = replies::wire_ids(position);
                let highest_sequence_id = Some(highest_sequence_id);
                let receipt = SendReceipt { producer_id, sequence_id, highest_sequence_id, ledger_id, entry_id };
                self.encode(|out| encode_send_receipt(&receipt, out));
                self.on_publish_answered(producer_id);
            }
            Outgoing::SendError { producer_id, sequence_id, kind, message } => {
                let error = replies::server_error(kind);
                self.answer(replies::send_error(producer_id, sequence_id, error, &*message));
                self.on_publish_answered(producer_id);
            }
            Outgoing::Message(message) => {
                let (ledger_id, entry_id) = replies::wire_ids(message.position);
                let header = MessageHeader {
                    consumer_id: message.consumer_id,
                    ledger_id,
                    entry_id,
                    partition: message.partition,
                    redelivery_count: message.redelivery_count,
                    ack_set: message.ack_set.as_deref().unwrap_or_default(),
                    consumer_epoch: message.consumer_epoch,
                };
                let mut entry = message.entry;
                if version < CHECKSUMS_IN_MESSAGES
                    && let Ok(block) = PayloadBlock::parse(entry.clone())
                {
                    entry = block.without_checksum();
                }
                self.encode(|out| encode_message_header(&header, entry.len(), out));
                self.encoded_bytes += entry.len() as u64;
                self.output.payload(entry);
            }
            Outgoing::AckResponse { consumer_id, request_id, error } => {
                let error = error.map(|(kind, message)| (replies::server_error(kind), message.to_string()));
                self.answer(replies::ack_response(consumer_id, request_id, error));
            }
            Outgoing::Limits { producer_id, limits } => self.set_limits(producer_id, limits),
            Outgoing::CloseProducer { producer_id, moved } => {
                let is_open = matches!(self.producers.slots.get(&producer_id), Some(ProducerSlot::Open(_)));
                self.forget_held(producer_id);
                let (count, bytes) = self.producers.closed_by_broker(producer_id);
                self.settle(count, bytes);
                if version < CLOSES_PARTS {
                    return Err(CloseReason::TooOldToClosePart(version));
                }
                match moved.filter(|_| is_open) {
                    Some(moved) => {
                        let broker = self.shared.broker.clone();
                        self.start(
                            async move { Done::ProducerMoved { producer_id, to: broker.owner_after(*moved).await } },
                        );
                    }
                    None => self.answer(replies::close_producer(producer_id, None)),
                }
                self.finish_closing(producer_id);
            }
            Outgoing::CloseConsumer { consumer_id, comeback } => {
                self.consumers.closed_by_broker(consumer_id);
                if version < CLOSES_PARTS {
                    return Err(CloseReason::TooOldToClosePart(version));
                }
                let at_once = self.session.peer().is_some_and(|peer| peer.may_return_at_once());
                let config = self.shared.broker.config();
                let here = match comeback {
                    Comeback::AtOnce if at_once => Some((config.service_url.clone(), config.service_url_tls.clone())),
                    Comeback::AtOnce | Comeback::LookUp => None,
                };
                self.answer(replies::close_consumer(consumer_id, here));
            }
            Outgoing::ActiveConsumerChange { consumer_id, is_active } => {
                if version >= ACTIVE_CONSUMER {
                    let is_active = Some(is_active);
                    let change = proto::CommandActiveConsumerChange { consumer_id, is_active };
                    self.answer(Command::ActiveConsumerChange(change));
                }
            }
            Outgoing::ReachedEnd { consumer_id } => {
                if version >= END_OF_TOPIC {
                    self.answer(Command::ReachedEndOfTopic(proto::CommandReachedEndOfTopic { consumer_id }));
                }
            }
        }
        Ok(())
    }

    fn encode(&mut self, encode: impl FnOnce(&mut bytes::BytesMut)) {
        let before = self.output.len();
        self.output.encode(encode);
        self.encoded_bytes += (self.output.len() - before) as u64;
    }

    /// Writes what the socket takes. Answers whether there is room to encode more.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        while !self.output.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let used = self.output.slices(&mut slices);
            match Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..used]) {
                Poll::Ready(Ok(0)) => return Err(CloseReason::Lost(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(written)) => self.on_written(written),
                Poll::Ready(Err(error)) => return Err(CloseReason::Lost(error)),
                Poll::Pending => break,
            }
        }
        // TLS has taken more than its socket. Were it not asked again, the end of an answer could stay behind.
        let _ = Pin::new(&mut self.stream).poll_flush(cx).map_err(CloseReason::Lost)?;
        Ok(self.output.len() < OUTPUT_MARK / 2)
    }

    /// Looks now and then whether what waits for the socket waits long. Ready when the connection has to go.
    fn poll_slowness(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        if self.output.is_empty() {
            if self.slowness.is_slow() {
                self.slowness = Slowness::default();
                self.outbox.set_slow(false);
            }
            self.next_look = None;
            return Poll::Pending;
        }
        loop {
            let next = self.next_look.get_or_insert_with(|| Box::pin(sleep(self.slowness.pause())));
            std::task::ready!(next.as_mut().poll(cx));
            self.next_look = None;
            let was_slow = self.slowness.is_slow();
            let look = Look {
                now_ms: self.opened.elapsed().as_millis() as u64,
                written_bytes: self.written_bytes,
                encoded_bytes: self.encoded_bytes,
                encoded_items: self.encoded_items,
                taken_items: self.encoded_items + self.taken.len() as u64,
            };
            let nothing_ms = self.slowness.look(look);
            if nothing_ms >= DOUBTFUL_MS {
                self.outbox.doubt();
            }
            if nothing_ms >= STOPPED_MS && self.outbox.is_in_the_way() {
                return Poll::Ready(CloseReason::NotReading);
            }
            let is_slow = self.slowness.is_slow();
            if is_slow != was_slow {
                self.outbox.set_slow(is_slow);
            }
            if is_slow && !was_slow {
                // Shards copy what comes from now on; this is what came before.
                self.take_outbox();
                self.output.unpin();
                for said in &mut self.taken {
                    if let Said::ByShard(outgoing) = said {
                        outgoing.unpin();
                    }
                }
            }
        }
    }

    fn on_written(&mut self, written: usize) {
        self.output.advance(written);
        self.shared.counters.sent(written);
        self.written_bytes += written as u64;
        self.tell_written();
    }

    fn tell_written(&mut self) {
        let mut weight = 0;
        while let Some((end, batch)) = self.unwritten.front()
            && *end <= self.written_bytes
        {
            weight += batch;
            self.unwritten.pop_front();
        }
        if weight > 0 {
            self.outbox.written(weight);
        }
    }

    /// Says all there is to say, and waits for the peer to hang up: closing with unread bytes would make the system throw away
    /// what we have just written.
    async fn say_farewell(&mut self) -> io::Result<()> {
        poll_fn(|cx| {
            // Requests come to their end now that the topics are closed, except for those that watch.
            while let Poll::Ready(Some(done)) = self.requests.poll_next_unpin(cx) {
                self.on_done(done);
            }
            loop {
                self.take_outbox();
                // Messages come again, to whoever consumes them next. Receipts do not.
                self.taken.retain(|said| !matches!(said, Said::ByShard(Outgoing::Message(_))));
                // What an old client does not understand is left out: it hears the end of the connection.
                let _ = self.encode_taken();
                if self.poll_write(cx).is_err() {
                    return Poll::Ready(());
                }
                if !self.output.is_empty() {
                    return Poll::Pending;
                }
                if self.taken.is_empty() {
                    let is_done = self.requests.len() <= self.lasting_requests();
                    return if is_done { Poll::Ready(()) } else { Poll::Pending };
                }
            }
        })
        .await;
        self.stream.shutdown().await?;
        let mut unread = vec![0; 64 * 1024];
        while self.stream.read(&mut unread).await? > 0 {}
        Ok(())
    }
}

fn keepalive(period: Duration) -> Interval {
    let mut keepalive = interval_at(Instant::now() + period, period);
    keepalive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    keepalive
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close_parts();
        self.shared.listings.closed(&self.asker());
        self.shared.budget.release_frame(self.outbox.id(), self.charged + self.reserved);
        self.note_paused(false);
        self.shared.on_connection_closed(self.outbox.id(), self.session.peer().is_some());
    }
}

/// Requests keep the consumer they are about alive.
pub(super) type SharedConsumer = Arc<broker::door::ConsumerHandle>;
