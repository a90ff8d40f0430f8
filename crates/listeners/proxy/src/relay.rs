//! Relays a connection between a client and its broker after the handshake. Bytes pass unchanged, and no faster than
//! the other side accepts them. The proxy decodes only the frames that concern broker addresses or credentials.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use authentication::PresentedCredentials;
use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use pulsar_proto::Command;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::command_lookup_topic_response::LookupType;
use pulsar_proto::proto::{
    AuthData, CommandAuthChallenge, CommandAuthResponse, CommandLookupTopic, CommandLookupTopicResponse, ServerError,
};
use runtime::clock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::{Notify, SemaphorePermit, mpsc};
use tokio::time::{sleep, timeout};

use crate::binary::{AdmittedClient, Refusal};
use crate::brokers::ConnectError;
use crate::counters::Sent;
use crate::frames::{FrameScanner, Step};
use crate::link::{Link, Stream, decoder, encoded};
use crate::renewal::{Effect, Event, Renewal, due};
use crate::{Authentication, BrokerAddress, Protocol, Shared};

/// The bounds of the read size, which is twice what the previous read returned.
const MIN_READ_BYTES: usize = 4 << 10;
const MAX_READ_BYTES: usize = 64 << 10;

/// After one side has closed, the time allowed for data in flight from the other side to arrive.
const LINGER: Duration = Duration::from_secs(5);

/// The limits on time and redirects for following a lookup from broker to broker. Clients use the same limits.
const LOOKUP_TIME: Duration = Duration::from_secs(30);
const MAX_REDIRECTS: usize = 20;

/// The maximum number of pending lookups per connection, so that a client that reads no responses cannot use up the
/// shared limit. It matches the clients' default.
const MAX_LOOKUPS: usize = 5000;

/// The interval at which credentials are checked for expiry, because the system clock may be changed while they are
/// valid.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The grace period after credentials expire, the same as on a broker. Some clients fetch new credentials only after
/// the old ones have expired.
const GRACE: Duration = Duration::from_secs(5);

/// The reason why the proxy closes a connection, for the log.
type CloseReason = String;

/// The peer from which one direction of the relay reads.
#[derive(Clone, Copy)]
enum Side {
    Client,
    Broker,
}

/// The state that both directions of one relayed connection share.
struct Relay<'a> {
    shared: &'a Shared,
    state: Mutex<State<'a>>,
    /// The proxy's own frames for the client. Senders wait if the channel is full.
    to_client: mpsc::Sender<BytesMut>,
    /// Signals that `State::redirects` has new lookups to follow.
    redirected: Notify,
    deadline_changed: Notify,
    /// The counter of the client's traffic. `None` for a connection that is only for lookups.
    sent: Option<Sent>,
}

struct State<'a> {
    client: AdmittedClient,
    renewal: Renewal,
    /// The time at which new credentials must be requested or, if they were, must have arrived.
    deadline: Option<SystemTime>,
    /// The pending lookups, by request id.
    lookups: BTreeMap<u64, Lookup<'a>>,
    /// The lookups that the proxy must follow, each with the response that redirected it.
    redirects: Vec<(Lookup<'a>, CommandLookupTopicResponse)>,
}

/// A lookup that has no response yet.
struct Lookup<'a> {
    /// The request in encoded form, so that it takes no more memory than was accounted for.
    frame: BytesMut,
    _permit: SemaphorePermit<'a>,
}

/// Relays the connection until either side closes it.
pub(crate) async fn run(
    shared: &Shared,
    admitted: AdmittedClient,
    client: Link,
    broker: Link,
    sent: Option<Sent>,
) -> Result<(), CloseReason> {
    let renews = admitted.connect.feature_flags.is_some_and(|flags| flags.supports_auth_refresh());
    let lead =
        shared.settings.authentication.as_ref().filter(|_| renews).map_or(Duration::ZERO, |one| one.renewal_time);
    let is_for_lookups = admitted.connect.proxy_to_broker_url().is_empty();
    let state = State {
        renewal: if renews { Renewal::Valid } else { Renewal::Unsupported },
        deadline: due(admitted.expires(), lead, now()),
        client: admitted,
        lookups: BTreeMap::new(),
        redirects: Vec::new(),
    };
    let (to_client, own) = mpsc::channel(16);
    let relay = Relay {
        shared,
        state: Mutex::new(state),
        to_client,
        redirected: Notify::new(),
        deadline_changed: Notify::new(),
        sent,
    };
    let (from_client, to_client) = tokio::io::split(client.stream);
    let (from_broker, to_broker) = tokio::io::split(broker.stream);
    let mut up = Box::pin(relay.relay_direction(Side::Client, from_client, client.buffer, to_broker, None));
    let mut down = Box::pin(relay.relay_direction(Side::Broker, from_broker, broker.buffer, to_client, Some(own)));
    // The branches are polled in random order, so that neither direction starves the other. Data in flight is dropped
    // only when the proxy closes the connection with an error, or gives up on its broker.
    let other = runtime::select! {
        ended = &mut up => ended.map(|()| down)?,
        ended = &mut down => ended.map(|()| up)?,
        ended = relay.watch_credentials() => return ended,
        ended = relay.follow_redirects() => return ended,
        () = shared.brokers.until_entry_is_in_doubt(), if is_for_lookups => return Ok(()),
    };
    timeout(LINGER, other).await.unwrap_or(Ok(()))
}

impl Relay<'_> {
    /// Relays one direction. `own` supplies the proxy's own frames, which are inserted between relayed ones.
    async fn relay_direction(
        &self,
        side: Side,
        mut from: ReadHalf<Stream>,
        mut buffer: BytesMut,
        mut to: WriteHalf<Stream>,
        mut own: Option<mpsc::Receiver<BytesMut>>,
    ) -> Result<(), CloseReason> {
        let counters = &self.shared.counters;
        let mut frames = FrameScanner::new(match side {
            Side::Client => &[Type::Lookup, Type::AuthResponse, Type::PartitionedMetadata, Type::GetTopicsOfNamespace],
            Side::Broker => &[
                Type::LookupResponse,
                Type::AuthChallenge,
                Type::CloseProducer,
                Type::CloseConsumer,
                Type::WatchTcAssignmentsUpdate,
            ],
        });
        let mut read_bytes = MIN_READ_BYTES;
        let mut is_writable = true;
        while is_writable {
            let needs_gap = own.as_ref().is_some_and(|own| !own.is_empty());
            let step = if needs_gap && frames.is_between() { Step::Read } else { frames.step(&buffer, needs_gap) };
            let frame = match step {
                Step::Pass { bytes, frames } => {
                    counters.frames.add(frames);
                    counters.bytes.add(bytes as u64);
                    if let (Side::Client, Some(sent)) = (side, &self.sent) {
                        self.shared.connections.count(sent, frames, bytes);
                    }
                    is_writable = write(&mut to, &buffer[..bytes]).await;
                    buffer.advance(bytes);
                    continue;
                }
                Step::Intercept => decoder().decode(&mut buffer).map_err(|error| error.to_string())?,
                Step::Read => None,
            };
            if let Some(frame) = frame {
                let passed = match side {
                    Side::Client => Box::pin(self.on_client_command(frame.command)).await?,
                    Side::Broker => self.on_broker_command(frame.command)?,
                };
                if let Some(command) = passed {
                    is_writable = write(&mut to, &encoded(command)).await;
                }
                continue;
            }
            buffer.reserve(read_bytes);
            // The proxy's own frames have priority, because there are few of them. A dropped read has consumed no
            // bytes.
            runtime::select! {
                biased;
                Some(frame) = async { own.as_mut()?.recv().await }, if frames.is_between() => {
                    is_writable = write(&mut to, &frame).await;
                }
                read = from.read_buf(&mut buffer) => match read {
                    Ok(0) | Err(_) => break,
                    Ok(bytes) => read_bytes = (2 * bytes).clamp(MIN_READ_BYTES, MAX_READ_BYTES),
                },
            }
        }
        let _ = timeout(LINGER, to.shutdown()).await;
        if !is_writable {
            // Drain the socket. Closing it with unread bytes would reset it, and the peer would lose the last data sent
            // to it, usually receipts.
            let _ = timeout(LINGER, tokio::io::copy(&mut from, &mut tokio::io::sink())).await;
        }
        Ok(())
    }

    /// Handles an intercepted command from the client. Returns the command to forward to the broker, if any.
    async fn on_client_command(&self, command: Command) -> Result<Option<Command>, CloseReason> {
        let counters = &self.shared.counters;
        match (&command, &self.shared.settings.authentication) {
            (Command::LookupTopic(request), _) => {
                counters.lookups.add(1);
                if !self.track_lookup(request.request_id, encoded(command.clone())) {
                    counters.rejected_lookups.add(1);
                    let message = "too many lookups are pending at the proxy (maxConcurrentLookupRequests)".to_owned();
                    self.send_to_client(failed(
                        request.request_id,
                        Refusal { code: ServerError::TooManyRequests, message },
                    ))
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

    /// Handles an intercepted command from the broker. Returns the command to forward to the client, if any.
    fn on_broker_command(&self, mut command: Command) -> Result<Option<Command>, CloseReason> {
        match (&mut command, &self.shared.settings.authentication) {
            (Command::LookupTopicResponse(answer), _) => {
                let answer = CommandLookupTopicResponse::clone(answer);
                let mut state = self.state.lock();
                match state.lookups.remove(&answer.request_id) {
                    // The proxy follows redirects itself, because a client would follow them past the proxy.
                    Some(lookup) if answer.response() == LookupType::Redirect => state.redirects.push((lookup, answer)),
                    Some(_) | None => return Ok(Some(self.through_proxy(answer))),
                }
                self.redirected.notify_one();
                return Ok(None);
            }
            (Command::AuthChallenge(_), Some(authentication)) => {
                if !authentication.forwards_credentials {
                    return Err("the proxy's own credentials have expired; the client must reconnect so that the proxy can present new ones".to_owned());
                }
                let effect = self.renewal(Event::BrokerAsks, authentication)?;
                return Ok((effect == Effect::AskClient).then_some(command));
            }
            // The client names these addresses as its targets without a lookup.
            (Command::WatchTcAssignmentsUpdate(update), _) => {
                for one in update.snapshot.iter_mut().flat_map(|snapshot| &mut snapshot.assignments) {
                    let (url, tls_url) = (one.broker_service_url.as_deref(), one.broker_service_url_tls.as_deref());
                    if let Some(owner) = self.shared.brokers.select_address(Protocol::Binary, url, tls_url) {
                        self.shared.brokers.record_named(Protocol::Binary, &owner);
                        one.broker_service_url = Some(format!("pulsar://{owner}"));
                        one.broker_service_url_tls = Some(format!("pulsar+ssl://{owner}"));
                    }
                }
            }
            // Remove the address of the next owner, so that the client looks it up through the proxy.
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

    async fn send_to_client(&self, command: Command) {
        // If the receiver is gone, the connection is closing.
        let _ = self.to_client.send(encoded(command)).await;
    }

    /// Records a pending lookup. Returns `false` if a limit on pending lookups is reached.
    fn track_lookup(&self, request_id: u64, frame: BytesMut) -> bool {
        let Ok(permit) = self.shared.lookups.try_acquire_many(frame.len().div_ceil(1024) as u32) else { return false };
        let mut state = self.state.lock();
        let fits = state.lookups.len() + state.redirects.len() < MAX_LOOKUPS;
        if fits {
            state.lookups.insert(request_id, Lookup { frame, _permit: permit });
        }
        fits
    }

    /// Returns the broker that a lookup response names, and records it as a known broker.
    fn broker_in_response(&self, answer: &CommandLookupTopicResponse) -> Result<BrokerAddress, Refusal> {
        let brokers = &self.shared.brokers;
        let (plaintext_url, tls_url) = (answer.broker_service_url.as_deref(), answer.broker_service_url_tls.as_deref());
        let address = brokers.select_address(Protocol::Binary, plaintext_url, tls_url).ok_or_else(|| {
            let scheme = Protocol::Binary.scheme(brokers.is_tls());
            Refusal::not_ready(format!("the topic's broker has no {scheme}:// address: see tlsEnabledWithBroker"))
        })?;
        brokers.record_named(Protocol::Binary, &address);
        Ok(address)
    }

    /// Rewrites a lookup response so that the client connects through the proxy. Whether or not the client uses TLS, it
    /// must name the address that the proxy connects to.
    fn through_proxy(&self, mut answer: CommandLookupTopicResponse) -> Command {
        let owner = match answer.response() {
            LookupType::Failed => return answer.into(),
            LookupType::Redirect => Err(Refusal::not_ready("the brokers do not agree on the owner of the topic")),
            LookupType::Connect => self.broker_in_response(&answer),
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

    /// Follows the redirects of lookups, which Pulsar brokers send while a bundle has no owner. Never returns.
    async fn follow_redirects(&self) -> Result<(), CloseReason> {
        loop {
            self.redirected.notified().await;
            // The lookups for a topic's partitions arrive together and share these connections.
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
                self.send_to_client(answer).await;
            }
        }
    }

    async fn follow(
        &self,
        request: &CommandLookupTopic,
        mut answer: CommandLookupTopicResponse,
        links: &mut Vec<(BrokerAddress, Link)>,
    ) -> Result<CommandLookupTopicResponse, Refusal> {
        for _ in 0..MAX_REDIRECTS {
            let address = self.broker_in_response(&answer)?;
            // Take the connection out of the list, so that it is not reused while a response is outstanding.
            let open = links.iter().position(|(known, _)| *known == address);
            let mut link = match open {
                Some(at) => links.swap_remove(at).1,
                None => {
                    let client = self.state.lock().client.clone();
                    client.connect_to_broker(self.shared, Some(&address)).await?.0
                }
            };
            let lost = |error| ConnectError::Unreachable(address.clone(), error);
            let again = CommandLookupTopic { authoritative: answer.authoritative, ..request.clone() };
            link.send(again.into()).await.map_err(lost)?;
            let Command::LookupTopicResponse(next) = link.receive().await.map_err(lost)? else {
                return Err(Refusal::not_ready(format!("broker {address} sent an unexpected response to the lookup")));
            };
            links.push((address, link));
            answer = CommandLookupTopicResponse::clone(&next);
            if answer.response() != LookupType::Redirect {
                break;
            }
        }
        Ok(answer)
    }

    /// Asks the client for new credentials in time, and returns an error once they have expired. A broker that only
    /// gets the role from the proxy cannot enforce this.
    async fn watch_credentials(&self) -> Result<(), CloseReason> {
        let Some(authentication) = &self.shared.settings.authentication else { return std::future::pending().await };
        loop {
            let end = self.state.lock().deadline;
            let left = end.map_or(EXPIRY_CHECK_INTERVAL, |end| end.duration_since(now()).unwrap_or_default());
            if !left.is_zero() {
                let validity = self.state.lock().client.identity.as_ref().map(|one| one.validity.clone());
                let validity = validity.unwrap_or_default();
                // The last two branches just restart the check.
                runtime::select! {
                    () = validity.revoked() => return Err("the client's credentials have been revoked".to_owned()),
                    () = sleep(left.min(EXPIRY_CHECK_INTERVAL)) => {}
                    () = self.deadline_changed.notified() => {}
                }
                continue;
            }
            self.renewal(Event::TimeOver, authentication)?;
            let client = self.state.lock().client.clone();
            let challenge = CommandAuthChallenge {
                server_version: None,
                protocol_version: client.connect.protocol_version,
                challenge: Some(AuthData {
                    auth_method_name: Some(client.method().to_owned()),
                    auth_data: Some("PulsarAuthRefresh".into()),
                }),
            };
            // A client that does not read must not be able to block the expiry check.
            let _ = timeout(GRACE, self.send_to_client(challenge.into())).await;
        }
    }

    fn renewal(&self, event: Event, authentication: &Authentication) -> Result<Effect, CloseReason> {
        let mut state = self.state.lock();
        let effect = state.renewal.on_event(event);
        match effect {
            Effect::Close(reason) => return Err(reason.to_owned()),
            Effect::AskClient => {
                state.deadline =
                    state.client.expires().map(|end| end.max(now()) + GRACE.min(authentication.renewal_time));
                self.deadline_changed.notify_one();
            }
            Effect::Wait | Effect::Check | Effect::CheckAndPassOn => {}
        }
        Ok(effect)
    }

    /// Authenticates refreshed credentials. They must be for the same role, because the broker keeps the role that it
    /// was given at the handshake.
    async fn check(&self, response: &CommandAuthResponse, authentication: &Authentication) -> Result<(), CloseReason> {
        let data = response.response.as_ref().and_then(|auth| auth.auth_data.clone()).unwrap_or_default();
        let method = self.state.lock().client.method().to_owned();
        let origin = self.state.lock().client.origin;
        let presented = PresentedCredentials { method: &method, data: &data, certificate: None, origin };
        let renewed = authentication
            .authenticator
            .authenticate_credentials(presented)
            .await
            .map_err(|refused| refused.to_string())?;
        let mut state = self.state.lock();
        if state.client.identity.as_ref().is_none_or(|identity| identity.role != renewed.role) {
            return Err("the client's new credentials are for a different role".to_owned());
        }
        state.client.connect.auth_data = Some(data);
        // A client that responded with its old credentials is asked once more when they expire.
        let lead = if renewed.expires == state.client.expires() { Duration::ZERO } else { authentication.renewal_time };
        state.deadline = due(renewed.expires, lead, now());
        state.client.identity = Some(renewed);
        self.deadline_changed.notify_one();
        Ok(())
    }
}

/// Writes and flushes `bytes`. Returns `false` if the peer no longer reads.
async fn write(to: &mut WriteHalf<Stream>, bytes: &[u8]) -> bool {
    to.write_all(bytes).await.is_ok() && to.flush().await.is_ok()
}

fn failed(request_id: u64, Refusal { code, message }: Refusal) -> Command {
    let (response, error) = (Some(LookupType::Failed as i32), Some(code as i32));
    CommandLookupTopicResponse { request_id, response, error, message: Some(message), ..Default::default() }.into()
}

pub(crate) fn now() -> SystemTime {
    clock::wall()
}
