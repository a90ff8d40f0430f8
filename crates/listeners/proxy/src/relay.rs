//! A client and its broker after the handshake. Bytes pass as they are, and no faster than the other side takes them; the proxy
//! reads only what is about addresses of brokers or about credentials.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use authentication::Presented;
use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use pulsar_proto::Command;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::command_lookup_topic_response::LookupType;
use pulsar_proto::proto::{
    AuthData, CommandAuthChallenge, CommandAuthResponse, CommandLookupTopic, CommandLookupTopicResponse, ServerError,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::{Notify, SemaphorePermit, mpsc};
use tokio::time::{sleep, timeout};

use crate::binary::{Guest, Refusal};
use crate::brokers::DialError;
use crate::counters::Sent;
use crate::frames::{Frames, Step};
use crate::link::{Link, Stream, decoder, encoded};
use crate::renewal::{Effect, Event, Renewal, due};
use crate::{Authentication, Door, Place, Shared};

/// A read takes twice as much as the last one brought, within these bounds.
const MIN_READ_BYTES: usize = 4 << 10;
const MAX_READ_BYTES: usize = 64 << 10;

/// When one side has ended, what is under way from the other one has this long to arrive.
const LINGER: Duration = Duration::from_secs(5);

/// How long and how far a lookup is followed from broker to broker; clients give up after as much.
const LOOKUP_TIME: Duration = Duration::from_secs(30);
const MAX_REDIRECTS: usize = 20;

/// Of one connection, so that a client which reads no answers cannot take all. Clients keep to this by default.
const MAX_LOOKUPS: usize = 5000;

/// How often the clock is asked whether credentials have ended: it may be set while they hold.
const LOOK: Duration = Duration::from_secs(60);

/// Some clients fetch new credentials only when the old ones have ended. They have so long for it, as at a broker.
const GRACE: Duration = Duration::from_secs(5);

/// Why the proxy ends a connection, for the log.
type Breach = String;

#[derive(Clone, Copy)]
enum Side {
    Client,
    Broker,
}

struct Relay<'a> {
    shared: &'a Shared,
    state: Mutex<State<'a>>,
    /// Frames of the proxy's own. Who finds it full waits.
    to_client: mpsc::Sender<BytesMut>,
    redirected: Notify,
    end_moved: Notify,
    sent: Option<Sent>,
}

struct State<'a> {
    guest: Guest,
    renewal: Renewal,
    /// When new credentials are due, or the time for them is over.
    end: Option<SystemTime>,
    /// By request id.
    lookups: BTreeMap<u64, Lookup<'a>>,
    /// Each with the answer that sends it elsewhere.
    redirects: Vec<(Lookup<'a>, CommandLookupTopicResponse)>,
}

/// One that is not answered yet.
struct Lookup<'a> {
    /// Encoded, so that it takes no more memory than was counted.
    frame: BytesMut,
    _room: SemaphorePermit<'a>,
}

/// Until either side ends.
pub(crate) async fn run(
    shared: &Shared,
    guest: Guest,
    client: Link,
    broker: Link,
    sent: Option<Sent>,
) -> Result<(), Breach> {
    let renews = guest.connect.feature_flags.is_some_and(|flags| flags.supports_auth_refresh());
    let lead =
        shared.settings.authentication.as_ref().filter(|_| renews).map_or(Duration::ZERO, |one| one.renewal_time);
    let state = State {
        renewal: if renews { Renewal::Held } else { Renewal::Impossible },
        end: due(guest.expires(), lead, now()),
        guest,
        lookups: BTreeMap::new(),
        redirects: Vec::new(),
    };
    let (to_client, own) = mpsc::channel(16);
    let relay = Relay {
        shared,
        state: Mutex::new(state),
        to_client,
        redirected: Notify::new(),
        end_moved: Notify::new(),
        sent,
    };
    let (from_client, to_client) = tokio::io::split(client.stream);
    let (from_broker, to_broker) = tokio::io::split(broker.stream);
    let mut up = Box::pin(relay.carry(Side::Client, from_client, client.buffer, to_broker, None));
    let mut down = Box::pin(relay.carry(Side::Broker, from_broker, broker.buffer, to_client, Some(own)));
    // In no order, so that neither direction starves the other. Only a breach drops what is under way.
    let other = tokio::select! {
        ended = &mut up => ended.map(|()| down)?,
        ended = &mut down => ended.map(|()| up)?,
        ended = relay.watch_credentials() => return ended,
        ended = relay.follow_redirects() => return ended,
    };
    timeout(LINGER, other).await.unwrap_or(Ok(()))
}

impl Relay<'_> {
    /// One direction. `own`: frames to be put in between.
    async fn carry(
        &self,
        side: Side,
        mut from: ReadHalf<Stream>,
        mut buffer: BytesMut,
        mut to: WriteHalf<Stream>,
        mut own: Option<mpsc::Receiver<BytesMut>>,
    ) -> Result<(), Breach> {
        let counters = &self.shared.counters;
        let mut frames = Frames::new(match side {
            Side::Client => &[Type::Lookup, Type::AuthResponse, Type::PartitionedMetadata, Type::GetTopicsOfNamespace],
            Side::Broker => &[Type::LookupResponse, Type::AuthChallenge, Type::CloseProducer, Type::CloseConsumer],
        });
        let mut read_bytes = MIN_READ_BYTES;
        let mut is_heard = true;
        while is_heard {
            let needs_gap = own.as_ref().is_some_and(|own| !own.is_empty());
            let step = if needs_gap && frames.is_between() { Step::Read } else { frames.step(&buffer, needs_gap) };
            let frame = match step {
                Step::Pass { bytes, frames } => {
                    counters.frames.add(frames);
                    counters.bytes.add(bytes as u64);
                    if let (Side::Client, Some(sent)) = (side, &self.sent) {
                        self.shared.connections.count(sent, frames, bytes);
                    }
                    is_heard = write(&mut to, &buffer[..bytes]).await;
                    buffer.advance(bytes);
                    continue;
                }
                Step::Take => decoder().decode(&mut buffer).map_err(|error| error.to_string())?,
                Step::Read => None,
            };
            if let Some(frame) = frame {
                let passed = match side {
                    Side::Client => Box::pin(self.client_says(frame.command)).await?,
                    Side::Broker => self.broker_says(frame.command)?,
                };
                if let Some(command) = passed {
                    is_heard = write(&mut to, &encoded(command)).await;
                }
                continue;
            }
            buffer.reserve(read_bytes);
            // The proxy's own first: they are few. A read that is dropped has taken nothing.
            tokio::select! {
                biased;
                Some(frame) = async { own.as_mut()?.recv().await }, if frames.is_between() => {
                    is_heard = write(&mut to, &frame).await;
                }
                read = from.read_buf(&mut buffer) => match read {
                    Ok(0) | Err(_) => break,
                    Ok(bytes) => read_bytes = (2 * bytes).clamp(MIN_READ_BYTES, MAX_READ_BYTES),
                },
            }
        }
        let _ = timeout(LINGER, to.shutdown()).await;
        if !is_heard {
            // A socket that is closed with unread bytes is reset, and its peer loses the last that it was sent: receipts, mostly.
            let _ = timeout(LINGER, tokio::io::copy(&mut from, &mut tokio::io::sink())).await;
        }
        Ok(())
    }

    /// What the broker gets for it.
    async fn client_says(&self, command: Command) -> Result<Option<Command>, Breach> {
        let counters = &self.shared.counters;
        match (&command, &self.shared.settings.authentication) {
            (Command::LookupTopic(request), _) => {
                counters.lookups.add(1);
                if !self.remember(request.request_id, encoded(command.clone())) {
                    counters.rejected_lookups.add(1);
                    let message = "too many lookups wait at the proxy (maxConcurrentLookupRequests)".to_owned();
                    self.tell(failed(request.request_id, Refusal { code: ServerError::TooManyRequests, message }))
                        .await;
                    return Ok(None);
                }
            }
            (Command::AuthResponse(response), Some(authentication)) => {
                let effect = self.renewal(Event::ClientAnswers, authentication)?;
                self.check(response, authentication).await?;
                return Ok((effect == Effect::CheckAndPassOn).then_some(command));
            }
            _ if command.command_type() == Type::PartitionedMetadata => counters.partition_requests.add(1),
            _ if command.command_type() == Type::GetTopicsOfNamespace => counters.listings.add(1),
            _ => {}
        }
        Ok(Some(command))
    }

    /// What the client gets for it.
    fn broker_says(&self, mut command: Command) -> Result<Option<Command>, Breach> {
        match (&mut command, &self.shared.settings.authentication) {
            (Command::LookupTopicResponse(answer), _) => {
                let answer = CommandLookupTopicResponse::clone(answer);
                let mut state = self.state.lock();
                match state.lookups.remove(&answer.request_id) {
                    // Clients would follow it past the proxy.
                    Some(lookup) if answer.response() == LookupType::Redirect => state.redirects.push((lookup, answer)),
                    Some(_) | None => return Ok(Some(self.through_proxy(answer))),
                }
                self.redirected.notify_one();
                return Ok(None);
            }
            (Command::AuthChallenge(_), Some(authentication)) => {
                if !authentication.forwards_credentials {
                    return Err("the proxy's own credentials have ended; a new connection shows new ones".to_owned());
                }
                let effect = self.renewal(Event::BrokerAsks, authentication)?;
                return Ok((effect == Effect::AskClient).then_some(command));
            }
            // Without a hint at the next owner the client looks it up, through the proxy.
            (Command::CloseProducer(close), _) => {
                (close.assigned_broker_service_url, close.assigned_broker_service_url_tls) = (None, None);
            }
            (Command::CloseConsumer(close), _) => {
                (close.assigned_broker_service_url, close.assigned_broker_service_url_tls) = (None, None);
            }
            _ => {}
        }
        Ok(Some(command))
    }

    async fn tell(&self, command: Command) {
        // Without a receiver the connection is ending.
        let _ = self.to_client.send(encoded(command)).await;
    }

    /// `false`: there is no room for it.
    fn remember(&self, request_id: u64, frame: BytesMut) -> bool {
        let Ok(room) = self.shared.lookups.try_acquire_many(frame.len().div_ceil(1024) as u32) else { return false };
        let mut state = self.state.lock();
        let fits = state.lookups.len() + state.redirects.len() < MAX_LOOKUPS;
        if fits {
            state.lookups.insert(request_id, Lookup { frame, _room: room });
        }
        fits
    }

    /// The broker that an answer names.
    fn named(&self, answer: &CommandLookupTopicResponse) -> Result<Place, Refusal> {
        let brokers = &self.shared.brokers;
        let (clear, secured) = (answer.broker_service_url.as_deref(), answer.broker_service_url_tls.as_deref());
        let place = brokers.place(Door::Binary, clear, secured).ok_or_else(|| {
            let scheme = Door::Binary.scheme(brokers.is_tls());
            Refusal::not_ready(format!("the topic's broker has no {scheme}:// address: see tlsEnabledWithBroker"))
        })?;
        brokers.named(Door::Binary, &place);
        Ok(place)
    }

    /// Whether the client speaks TLS or not, it is to name the address that the proxy dials.
    fn through_proxy(&self, mut answer: CommandLookupTopicResponse) -> Command {
        let owner = match answer.response() {
            LookupType::Failed => return answer.into(),
            LookupType::Redirect => Err(Refusal::not_ready("the brokers do not agree on the owner of the topic")),
            LookupType::Connect => self.named(&answer),
        };
        match owner {
            Ok(owner) => {
                answer.broker_service_url = Some(format!("pulsar://{owner}"));
                answer.broker_service_url_tls = Some(format!("pulsar+ssl://{owner}"));
                answer.proxy_through_service_url = Some(true);
                answer.into()
            }
            Err(refusal) => failed(answer.request_id, refusal),
        }
    }

    /// Brokers of the original redirect while a bundle has no owner. Never ends.
    async fn follow_redirects(&self) -> Result<(), Breach> {
        loop {
            self.redirected.notified().await;
            // The partitions of a topic come together, and share these.
            let mut links = Vec::new();
            let redirects = std::mem::take(&mut self.state.lock().redirects);
            for (mut lookup, answer) in redirects {
                let frame = decoder().decode(&mut lookup.frame).ok().flatten();
                let Some(Command::LookupTopic(request)) = frame.map(|frame| frame.command) else { continue };
                let answer = match timeout(LOOKUP_TIME, Box::pin(self.follow(&request, answer, &mut links))).await {
                    Ok(Ok(answer)) => self.through_proxy(answer),
                    Ok(Err(refusal)) => failed(request.request_id, refusal),
                    Err(_) => failed(request.request_id, Refusal::not_ready("no broker has answered in time")),
                };
                self.tell(answer).await;
            }
        }
    }

    async fn follow(
        &self,
        request: &CommandLookupTopic,
        mut answer: CommandLookupTopicResponse,
        links: &mut Vec<(Place, Link)>,
    ) -> Result<CommandLookupTopicResponse, Refusal> {
        for _ in 0..MAX_REDIRECTS {
            let place = self.named(&answer)?;
            // Taken out, so that one whose answer is still to come is not used again.
            let open = links.iter().position(|(known, _)| *known == place);
            let mut link = match open {
                Some(at) => links.swap_remove(at).1,
                None => {
                    let guest = self.state.lock().guest.clone();
                    guest.introduce(self.shared, Some(&place)).await?.0
                }
            };
            let lost = |error| DialError::Unreachable(place.clone(), error);
            let again = CommandLookupTopic { authoritative: answer.authoritative, ..request.clone() };
            link.say(again.into()).await.map_err(lost)?;
            let Command::LookupTopicResponse(next) = link.hear().await.map_err(lost)? else {
                return Err(Refusal::not_ready(format!("broker {place} does not answer the lookup")));
            };
            links.push((place, link));
            answer = CommandLookupTopicResponse::clone(&next);
            if answer.response() != LookupType::Redirect {
                break;
            }
        }
        Ok(answer)
    }

    /// Ends when the client has no credentials any more. A broker that only has the proxy's word cannot see to that.
    async fn watch_credentials(&self) -> Result<(), Breach> {
        let Some(authentication) = &self.shared.settings.authentication else { return std::future::pending().await };
        loop {
            let end = self.state.lock().end;
            let left = end.map_or(LOOK, |end| end.duration_since(now()).unwrap_or_default());
            if !left.is_zero() {
                // Either is a reason to look again.
                tokio::select! {
                    () = sleep(left.min(LOOK)) => {}
                    () = self.end_moved.notified() => {}
                }
                continue;
            }
            self.renewal(Event::TimeOver, authentication)?;
            let guest = self.state.lock().guest.clone();
            let challenge = CommandAuthChallenge {
                server_version: None,
                protocol_version: guest.connect.protocol_version,
                challenge: Some(AuthData {
                    auth_method_name: Some(guest.method().to_owned()),
                    auth_data: Some("PulsarAuthRefresh".into()),
                }),
            };
            // A client that does not read must not stop the clock.
            let _ = timeout(GRACE, self.tell(challenge.into())).await;
        }
    }

    fn renewal(&self, event: Event, authentication: &Authentication) -> Result<Effect, Breach> {
        let mut state = self.state.lock();
        let effect = state.renewal.on_event(event);
        match effect {
            Effect::Close(reason) => return Err(reason.to_owned()),
            Effect::AskClient => {
                state.end = state.guest.expires().map(|end| end.max(now()) + GRACE.min(authentication.renewal_time));
                self.end_moved.notify_one();
            }
            Effect::Wait | Effect::Check | Effect::CheckAndPassOn => {}
        }
        Ok(effect)
    }

    /// New credentials have to be of the same role: the broker goes on with the one that it was told.
    async fn check(&self, response: &CommandAuthResponse, authentication: &Authentication) -> Result<(), Breach> {
        let data = response.response.as_ref().and_then(|shown| shown.auth_data.clone()).unwrap_or_default();
        let method = self.state.lock().guest.method().to_owned();
        let presented = Presented { method: &method, data: &data, certificate: None };
        let renewed = authentication.authenticator.prove(presented).await.map_err(|refused| refused.to_string())?;
        let mut state = self.state.lock();
        if state.guest.identity.as_ref().is_none_or(|identity| identity.role != renewed.role) {
            return Err("its new credentials are those of another role".to_owned());
        }
        state.guest.connect.auth_data = Some(data);
        // Who has answered with the old ones is asked once more at their end.
        let lead = if renewed.expires == state.guest.expires() { Duration::ZERO } else { authentication.renewal_time };
        state.end = due(renewed.expires, lead, now());
        state.guest.identity = Some(renewed);
        self.end_moved.notify_one();
        Ok(())
    }
}

/// `false`: nobody reads there any more.
async fn write(to: &mut WriteHalf<Stream>, bytes: &[u8]) -> bool {
    to.write_all(bytes).await.is_ok() && to.flush().await.is_ok()
}

fn failed(request_id: u64, Refusal { code, message }: Refusal) -> Command {
    let (response, error) = (Some(LookupType::Failed as i32), Some(code as i32));
    CommandLookupTopicResponse { request_id, response, error, message: Some(message), ..Default::default() }.into()
}

#[expect(clippy::disallowed_methods, reason = "the shell reads the clock")]
pub(crate) fn now() -> SystemTime {
    SystemTime::now()
}
