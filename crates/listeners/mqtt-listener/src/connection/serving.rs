//! The part of a connection in the event loop of `network`: when it reads, what its timers do, and how it ends.

use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use mqtt_proto::{Packet, Reason};
use network::{Closed, Handler, Intake, Io, LONG_MESSAGE, Transport};
use tokio::time::Instant;

use super::{Cause, Connection, Ending, MAX_WINDOW, overtakes};
use crate::handshake::Packets;
use crate::session::Session;

/// Reading pauses after this many packets whose answers the client does not read.
const MAX_UNREAD_ANSWERS: u32 = 65_536;

/// A publisher that was silent for this long counts as quiet when its thread is chosen.
const PAUSE: Duration = Duration::from_millis(100);

/// With this many connections, the message of a quiet publisher waits for the timer's next millisecond. A fleet's
/// messages arrive one by one, and most would otherwise get a commit of their own, which costs more than all the rest.
const FLEET_CONNECTIONS: u64 = 500;

/// A larger acknowledgement has properties, and counts as a parked packet while its session is busy.
const MAX_ACK_BYTES: usize = 6;

pub(crate) enum Served {
    /// The connection continues on the thread of this shard.
    Move(usize),
    /// It continues after [`Connection::reroute`].
    Reroute,
    Ended(Cause),
}

enum Stop {
    /// The connection may still have work to finish.
    Transport(Closed),
    Served(Served),
}

/// A connection with its session.
struct Serving<'a> {
    connection: &'a mut Connection,
    session: &'a mut Session,
}

/// What has happened to a connection while its session was busy.
#[derive(Default)]
pub(super) struct Missed {
    acknowledgements: Vec<Packet>,
    closed: Option<Closed>,
}

/// A connection whose session is busy. It answers pings, and keeps the other packets.
struct Pinging<'a>(&'a mut Connection);

impl Connection {
    pub(crate) async fn serve(&mut self, session: &mut Session) -> Served {
        if let Some(missed) = self.missed.take() {
            self.catch_up(session, *missed);
        }
        loop {
            match network::drive(&mut Serving { connection: self, session }).await {
                Ok(shard) => return Served::Move(shard),
                Err(Stop::Served(served)) => return served,
                Err(Stop::Transport(closed)) => self.on_closed(session, &closed),
            }
        }
    }

    /// Awaits work that needs the session. Pings are answered and the output is written meanwhile. [`Self::serve`] then
    /// handles what it has missed.
    pub(super) async fn while_answering_pings<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        while self.ending.is_none() && self.missed().closed.is_none() {
            let mut pinging = Pinging(self);
            // The second branch is cancel-safe.
            runtime::select! {
                biased;
                outcome = &mut work => return outcome,
                waited = network::wait(&mut pinging) => self.missed().closed = waited.err(),
            }
        }
        work.await
    }

    fn missed(&mut self) -> &mut Missed {
        self.missed.get_or_insert_default()
    }

    #[cold]
    fn catch_up(&mut self, session: &mut Session, Missed { acknowledgements, closed }: Missed) {
        if let Err(violation) = acknowledgements.into_iter().try_for_each(|packet| self.handle(session, packet)) {
            self.end(Cause::Refused(violation));
        }
        if let Some(closed) = closed {
            self.on_closed(session, &closed);
        }
    }

    fn on_closed(&mut self, session: &mut Session, closed: &Closed) {
        self.is_gathering = false;
        match closed {
            Closed::Stopping => self.end(Cause::Unavailable),
            Closed::Revoked | Closed::Expired if self.ending.is_some() => {}
            Closed::Revoked => {
                session.forget_will();
                self.refuse(Reason::NOT_AUTHORIZED, "the credentials have been revoked");
            }
            Closed::Expired => self.refuse(Reason::MAXIMUM_CONNECT_TIME, "the credentials have expired"),
            Closed::NotReading => self.end(Cause::Lost),
            Closed::ByPeer | Closed::Lost(_) | Closed::NotSending | Closed::Evicted | Closed::LoginTimeout => {
                self.end(Cause::Lost);
                self.ending.iter_mut().for_each(|ending| ending.input.finish());
            }
        }
    }

    /// Notes that the client has been heard, or could not be until now.
    fn on_heard(&mut self, intake: Intake) {
        let before = std::mem::replace(&mut self.last_heard, Instant::now());
        let expects_ack = std::mem::take(&mut self.expects_ack);
        if intake == Intake::Publishes && self.last_heard - before >= PAUSE && self.feeds.is_unused() {
            self.transport.note_pause();
            self.is_gathering = !expects_ack && self.shared.counters.connected.load(Relaxed) >= FLEET_CONNECTIONS;
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let deadlines = match &self.ending {
            Some(ending) => [Some(ending.deadline), ending.input.deadline(), None],
            None => [
                self.client.max_silence.map(|silence| self.last_heard + silence),
                self.feeds.retry_at(),
                self.routed.as_ref().and_then(|routed| routed.report_at),
            ],
        };
        deadlines.into_iter().chain([self.publishing.throttled_until(), self.spilling.check_at]).flatten().min()
    }
}

impl Handler for Serving<'_> {
    type Framing = Packets;
    type Stop = Stop;

    fn transport(&mut self) -> &mut Transport<Packets> {
        &mut self.connection.transport
    }

    async fn advance(&mut self) -> Result<(), Stop> {
        let Serving { connection, session } = self;
        if connection.is_gathering {
            connection.transport.wake_at(connection.last_heard);
            return Ok(());
        }
        connection.work(session);
        if connection.must_reroute(session) {
            connection.spilling.leave_queue();
            return Err(Stop::Served(Served::Reroute));
        }
        if let Some(ending) = connection.ending.as_ref().filter(|ending| connection.is_drained(ending, session)) {
            return Err(Stop::Served(Served::Ended(ending.cause)));
        }
        if let Some(deadline) = connection.deadline() {
            connection.transport.wake_at(deadline);
        }
        Ok(())
    }

    fn shard_of_topics(&mut self) -> Option<usize> {
        self.connection.links.shard()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        if self.connection.is_gathering {
            return Poll::Pending;
        }
        self.connection.poll(self.session, cx).map(Ok)
    }

    fn intake(&mut self, cx: &mut Context<'_>) -> Intake {
        let connection = &mut *self.connection;
        if connection.is_gathering || connection.ending.as_ref().is_some_and(|ending| ending.input.is_finished()) {
            return Intake::Nothing;
        }
        if !connection.transport.is_backlogged() {
            connection.unread_answers = 0;
        }
        let is_checking = connection.transport.is_in_long_frame() && connection.poll_packet_checks(cx).is_pending();
        let is_full = connection.publishing.is_full(self.session, || connection.transport.unanswered_share());
        let is_held_up = is_checking || connection.is_stopped_by_parked() || is_full;
        match connection.publishing.has_published() {
            _ if is_held_up || connection.unread_answers > MAX_UNREAD_ANSWERS => Intake::Paused,
            true => Intake::Publishes,
            false => Intake::Requests,
        }
    }

    fn poll_after_io(&mut self, io: Io, _: &mut Context<'_>) -> Poll<Result<(), Stop>> {
        let connection = &mut *self.connection;
        if io.has_become_slow {
            connection.delivering.unpin();
        }
        if io.read_bytes > 0 || io.has_resumed {
            connection.on_heard(io.intake);
        }
        let mut has_news = connection.is_gathering && io.has_resumed;
        if let Some(Ending { input, .. }) = connection.ending.as_mut().filter(|_| io.intake != Intake::Nothing) {
            if io.read_bytes > 0 {
                input.on_read(io.read_bytes, connection.last_heard);
            } else if connection.transport.is_paused() {
                input.on_paused();
            } else {
                has_news |= input.on_pending(!connection.transport.input().is_empty(), Instant::now());
            }
        }
        if connection.transport.is_output_lost() {
            connection.end(Cause::Lost);
        }
        if has_news { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn on_timer(&mut self) {
        let connection = &mut *self.connection;
        let now = Instant::now();
        connection.is_gathering = false;
        connection.publishing.on_timer(now);
        connection.feeds.on_timer(now);
        connection.check_waiting(now);
        // Silence proves nothing while the broker is not reading.
        if connection.transport.is_paused() && connection.unread_answers <= MAX_UNREAD_ANSWERS {
            connection.last_heard = now;
        }
        if let Some(ending) = &mut connection.ending {
            ending.input.on_timer(now);
        } else if connection.client.max_silence.is_some_and(|silence| connection.last_heard + silence <= now) {
            let why = "nothing was received for one and a half times the keep-alive";
            connection.refuse(Reason::KEEP_ALIVE_TIMEOUT, why);
        }
    }

    fn on_tick(&mut self) -> Result<(), Stop> {
        let connection = &mut *self.connection;
        connection.tick_routed(self.session);
        connection.delivering.tick();
        connection.publishing.tick(&mut connection.links);
        connection.links.shrink();
        connection.effects = Vec::new();
        Ok(())
    }
}

impl Handler for Pinging<'_> {
    type Framing = Packets;
    type Stop = Closed;

    fn transport(&mut self) -> &mut Transport<Packets> {
        &mut self.0.transport
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        while self.may_take_packet() {
            match self.0.next_packet() {
                Ok(Some((Packet::PingReq, _))) => self.0.send(&Packet::PingResp),
                Ok(Some((packet, bytes))) if overtakes(&packet) && bytes <= MAX_ACK_BYTES => {
                    self.0.missed().acknowledgements.push(packet);
                }
                Ok(Some((packet, bytes))) => self.0.park(packet, bytes),
                Ok(None) => break,
                Err(violation) => self.0.end(Cause::Refused(violation)),
            }
        }
        if self.0.ending.is_some() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn intake(&mut self, _: &mut Context<'_>) -> Intake {
        if self.may_take_packet() { Intake::Requests } else { Intake::Paused }
    }

    fn poll_after_io(&mut self, io: Io, _: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        if io.has_become_slow {
            self.0.delivering.unpin();
        }
        Poll::Pending
    }
}

impl Pinging<'_> {
    /// A long packet stays in the socket, because its checks need the session.
    fn may_take_packet(&self) -> bool {
        let Pinging(connection) = self;
        connection.ending.is_none()
            && !connection.is_stopped_by_parked()
            && connection.missed.as_ref().is_none_or(|missed| missed.acknowledgements.len() <= MAX_WINDOW as usize)
            && !connection.transport.is_backlogged()
            && connection.transport.front_frame_len().is_none_or(|bytes| bytes <= LONG_MESSAGE)
    }
}

impl From<Closed> for Stop {
    fn from(closed: Closed) -> Stop {
        Stop::Transport(closed)
    }
}
