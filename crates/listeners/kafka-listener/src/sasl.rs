//! Authentication: which requests a client may send before it has a role, the SASL exchange, and its repetition before
//! credentials expire.
//!
//! Tokens, passwords and certificates go to the same providers as those of Pulsar clients, and so yield the same roles.
//! `anonymousUserRole` does not apply.

pub(crate) mod messages;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use authentication::{Authenticator, Identity, Origin, PresentedCredentials, SelfAsPrincipal, Validity, scram};
use authorization::{Caller, role_list};
use broker::api::NamespaceName;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kafka_protocol::messages::{
    ApiKey, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use runtime::clock;
use tracing::info;

use self::messages::Credentials;
use crate::{Api, Area, Call, Client, Code, ConnectionState, Reply, Settings, Shared, text};

/// What a client is told when its credentials are refused. The reason is only logged.
const REFUSED: &str = "Authentication failed: invalid credentials";

/// The challenge with which OAUTHBEARER reports a failure (RFC 7628).
const INVALID_TOKEN: &[u8] = br#"{"status":"invalid_token"}"#;

/// The longest session lifetime that a client is told. Java clients convert it to nanoseconds, which may overflow.
const MAX_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    Plain,
    ScramSha256,
    ScramSha512,
    OAuthBearer,
}

/// What the next frame of a connection is.
pub(crate) enum Admission {
    Request,
    /// A SASL token without a request around it, as it follows a handshake of version 0.
    Token,
}

pub(crate) struct Sasl;

/// The authentication state of one connection.
#[derive(Default)]
pub(crate) struct Login {
    /// The client's certificate, until it has been tried. `None` on ports that require SASL.
    pub(crate) certificate: Option<Vec<u8>>,
    identity: Option<Identity>,
    /// The validity of the last login, until the transport has it.
    pub(crate) new_validity: Option<Validity>,
    step: Step,
    /// The version of the SaslAuthenticate request that is being served. `None` if tokens come without requests.
    version: Option<i16>,
}

/// The progress of an exchange.
#[derive(Default)]
enum Step {
    #[default]
    Idle,
    AwaitingFirst(Mechanism),
    AwaitingProof(Box<scram::Challenged>),
    /// An OAUTHBEARER client acknowledges the challenge that reports its failure.
    AwaitingAcknowledgement,
    Checking(BoxFuture<'static, Outcome>),
    /// The client has been told, and the connection closes.
    Failed,
}

/// The result of checking one token.
enum Outcome {
    Challenge(Bytes, Step),
    Accepted { identity: Identity, namespace: Option<NamespaceName>, last_token: Bytes },
    Refused,
}

impl Mechanism {
    pub const ALL: [Mechanism; 4] =
        [Mechanism::Plain, Mechanism::ScramSha256, Mechanism::ScramSha512, Mechanism::OAuthBearer];

    pub fn name(self) -> &'static str {
        match self {
            Mechanism::Plain => "PLAIN",
            Mechanism::ScramSha256 => "SCRAM-SHA-256",
            Mechanism::ScramSha512 => "SCRAM-SHA-512",
            Mechanism::OAuthBearer => "OAUTHBEARER",
        }
    }
}

impl Area for Sasl {
    type Connection = Login;

    const APIS: &'static [Api] =
        &[Api::raw(ApiKey::SaslHandshake, 0..=1, handshake), Api::raw(ApiKey::SaslAuthenticate, 0..=2, authenticate)];

    fn new(_: &Settings) -> Sasl {
        Sasl
    }
}

/// Returns whether the client has authenticated, or need not.
#[inline]
pub(crate) fn is_admitted(state: &ConnectionState) -> bool {
    state.shared.settings.authenticator.is_none() || state.areas.sasl.identity.is_some()
}

/// Decides whether the next frame may be served. `key` is its API key, if that is one of a supported API. The error is
/// the reason to close the connection.
#[inline]
pub(crate) fn admit(
    state: &mut ConnectionState,
    key: Option<ApiKey>,
    cx: &mut Context<'_>,
) -> Poll<Result<Admission, &'static str>> {
    if state.shared.settings.authenticator.is_none() {
        return Poll::Ready(Ok(Admission::Request));
    }
    loop {
        let login = &mut state.areas.sasl;
        let verdict = match (&mut login.step, key) {
            (Step::Failed, _) => Err("authentication has failed"),
            // Only the check of a certificate is in progress while no request is.
            (Step::Checking(check), _) => {
                let outcome = std::task::ready!(check.as_mut().poll(cx));
                finish(state, outcome);
                continue;
            }
            (Step::Idle, Some(ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate)) => {
                Ok(Admission::Request)
            }
            (Step::Idle, _) => match (&login.identity, login.certificate.take()) {
                (Some(Identity { expires: Some(expires), .. }), _) if *expires <= now() => {
                    Err("the credentials have expired")
                }
                (Some(_), _) => Ok(Admission::Request),
                (None, Some(certificate)) => {
                    let shared = Arc::clone(&state.shared);
                    let origin = Origin::new("Kafka", state.client.address);
                    login.step = checking(&state.shared, "tls", async move {
                        check_certificate(&shared, &certificate, origin).await
                    });
                    continue;
                }
                (None, None) => {
                    info!("authentication failed: the Kafka client sent a request without authenticating");
                    Err("the client has not authenticated")
                }
            },
            _ if login.version.is_none() => Ok(Admission::Token),
            (_, Some(ApiKey::SaslAuthenticate)) => Ok(Admission::Request),
            _ => Err("the client sent another request in the middle of its authentication"),
        };
        return Poll::Ready(verdict);
    }
}

fn handshake(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let request: SaslHandshakeRequest = match call.decode(body) {
        Ok(request) => request,
        Err(close) => return close,
    };
    let (settings, response) = (&state.shared.settings, SaslHandshakeResponse::default());
    if settings.authenticator.is_none() {
        return Reply::of(&response.with_error_code(Code::IllegalSaslState.code()), call.version);
    }
    let response = response.with_mechanisms(settings.mechanisms.iter().map(|known| known.name().into()).collect());
    let Some(mechanism) = settings.mechanisms.iter().find(|known| request.mechanism == *known.name()) else {
        return Reply::of(&response.with_error_code(Code::UnsupportedSaslMechanism.code()), call.version);
    };
    let login = &mut state.areas.sasl;
    (login.step, login.version) = (Step::AwaitingFirst(*mechanism), (call.version > 0).then_some(0));
    Reply::of(&response, call.version)
}

fn authenticate(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let request: SaslAuthenticateRequest = match call.decode(body) {
        Ok(request) => request,
        Err(close) => return close,
    };
    if matches!(state.areas.sasl.step, Step::Idle) {
        let response = SaslAuthenticateResponse::default().with_error_code(Code::IllegalSaslState.code());
        return Reply::of(&response.with_error_message(Some("a SaslHandshake must come first".into())), call.version);
    }
    state.areas.sasl.version = Some(call.version);
    serve_token(state, request.auth_bytes)
}

/// Starts checking the next token of an exchange.
pub(crate) fn serve_token(state: &mut ConnectionState, token: Bytes) -> Reply {
    let shared = Arc::clone(&state.shared);
    let origin = Origin::new("Kafka", state.client.address);
    state.areas.sasl.step =
        match std::mem::take(&mut state.areas.sasl.step) {
            Step::AwaitingFirst(mechanism) => checking(&state.shared, mechanism.name(), async move {
                check_first(&shared, mechanism, &token, origin).await
            }),
            Step::AwaitingProof(challenged) => checking(&state.shared, "SCRAM", async move {
                let finished = authenticator(&shared)?.finish_scram(&challenged, &token, origin);
                let (identity, last_token) = finished.map_err(|error| error.to_string())?;
                accept(&shared, identity, None, last_token.into()).await
            }),
            Step::AwaitingAcknowledgement => Step::Checking(Box::pin(std::future::ready(Outcome::Refused))),
            Step::Idle | Step::Checking(_) | Step::Failed => return Reply::Close("a SASL token is out of order"),
        };
    Reply::Poll(poll_check)
}

/// Returns the step that runs a check. A failure is logged, and reported after a delay that slows guessing down.
fn checking(
    shared: &Shared,
    method: &'static str,
    check: impl Future<Output = Result<Outcome, String>> + Send + 'static,
) -> Step {
    let delay = shared.settings.failed_authentication_delay;
    Step::Checking(Box::pin(async move {
        let reason = match check.await {
            Ok(outcome) => return outcome,
            Err(reason) => reason,
        };
        info!(method, reason, "authentication failed");
        tokio::time::sleep(delay).await;
        if method == Mechanism::OAuthBearer.name() {
            return Outcome::Challenge(Bytes::from_static(INVALID_TOKEN), Step::AwaitingAcknowledgement);
        }
        Outcome::Refused
    }))
}

fn poll_check(state: &mut ConnectionState, cx: &mut Context<'_>) -> Poll<Reply> {
    let Step::Checking(check) = &mut state.areas.sasl.step else {
        return Poll::Ready(Reply::Close("a SASL token is out of order"));
    };
    let outcome = std::task::ready!(check.as_mut().poll(cx));
    if let (Outcome::Accepted { identity, .. }, Some(first)) = (&outcome, &state.areas.sasl.identity)
        && identity.role == first.role
        && identity.other_roles != first.other_roles
    {
        // Clients give up after a failed authentication, whereas after a close they connect again with their new roles.
        state.areas.sasl.step = Step::Failed;
        return Poll::Ready(Reply::Close("the roles have changed in a re-authentication"));
    }
    let token = finish(state, outcome);
    let (login, response) = (&state.areas.sasl, SaslAuthenticateResponse::default());
    Poll::Ready(match (token, login.version) {
        (Some(token), None) => Reply::Now(token.into()),
        (None, None) => Reply::Close("authentication has failed"),
        (Some(token), Some(version)) => {
            let expires =
                login.identity.as_ref().filter(|_| matches!(login.step, Step::Idle)).and_then(|of| of.expires);
            let lifetime =
                expires.map(|end| end.duration_since(now()).unwrap_or_default().max(Duration::from_millis(1)));
            let lifetime_ms = lifetime.map_or(0, |lifetime| lifetime.min(MAX_LIFETIME).as_millis() as i64);
            let response = response.with_error_message(None).with_auth_bytes(token);
            Reply::of(&response.with_session_lifetime_ms(lifetime_ms), version)
        }
        (None, Some(version)) => {
            let response = response.with_error_code(Code::SaslAuthenticationFailed.code());
            Reply::of(&response.with_error_message(Some(text(REFUSED))), version)
        }
    })
}

/// Applies the outcome of a check. Returns the token for the client, or `None` if it is refused.
fn finish(state: &mut ConnectionState, outcome: Outcome) -> Option<Bytes> {
    let (login, client) = (&mut state.areas.sasl, &state.client);
    login.step = Step::Failed;
    let (identity, namespace, last_token) = match outcome {
        Outcome::Refused => return None,
        Outcome::Challenge(token, next) => {
            login.step = next;
            return Some(token);
        }
        Outcome::Accepted { identity, namespace, last_token } => (identity, namespace, last_token),
    };
    match &login.identity {
        // The producers and readers of the connection were opened with the first role.
        Some(first) if first.role != identity.role => {
            let role = telemetry::logged_role(&first.role);
            info!(role, "authentication failed: the role has changed in a re-authentication");
            return None;
        }
        Some(_) => {}
        None => {
            let roles = role_list(&identity.role, &identity.other_roles);
            let caller = Caller::new(Some(roles), None, Some(client.address)).with_user(identity.user_node());
            let namespace = namespace.or_else(|| state.shared.broker.roles().home_of(&caller));
            let listener = client.listener.clone();
            state.client = Arc::new(Client::new(&state.shared, caller, client.address, listener, namespace));
        }
    }
    login.new_validity = Some(identity.validity.clone());
    (login.step, login.identity) = (Step::Idle, Some(identity));
    Some(last_token)
}

async fn check_first(shared: &Shared, mechanism: Mechanism, token: &[u8], origin: Origin) -> Result<Outcome, String> {
    let Credentials { method, data, namespace } = match mechanism {
        Mechanism::Plain => messages::plain(token)?,
        Mechanism::OAuthBearer => messages::oauth_bearer(token)?,
        Mechanism::ScramSha256 | Mechanism::ScramSha512 => {
            let hash = if mechanism == Mechanism::ScramSha256 { scram::Hash::Sha256 } else { scram::Hash::Sha512 };
            let challenged =
                authenticator(shared)?.begin_scram(hash, token).await.map_err(|error| error.to_string())?;
            return Ok(Outcome::Challenge(challenged.token().into(), Step::AwaitingProof(Box::new(challenged))));
        }
    };
    let identity =
        identify(shared, PresentedCredentials { method, data: data.as_bytes(), certificate: None, origin }).await?;
    accept(shared, identity, namespace, Bytes::new()).await
}

async fn check_certificate(shared: &Shared, certificate: &[u8], origin: Origin) -> Result<Outcome, String> {
    let presented = PresentedCredentials { method: "tls", data: &[], certificate: Some(certificate), origin };
    accept(shared, identify(shared, presented).await?, None, Bytes::new()).await
}

async fn identify(shared: &Shared, presented: PresentedCredentials<'_>) -> Result<Identity, String> {
    authenticator(shared)?.authenticate_credentials(presented).await.map_err(|error| error.to_string())
}

fn authenticator(shared: &Shared) -> Result<&Authenticator, &'static str> {
    shared.settings.authenticator.as_ref().ok_or("authentication is disabled")
}

/// Completes a successful check. `selected` is the `tenant` or `tenant/namespace` that the client has named.
async fn accept(
    shared: &Shared,
    identity: Identity,
    selected: Option<&str>,
    last_token: Bytes,
) -> Result<Outcome, String> {
    if let Some(authenticator) = &shared.settings.authenticator {
        // A proxy's role is valid only together with that of its client, which Kafka's protocol cannot carry.
        let checked = authenticator.check_original_principal(&identity.role, None, SelfAsPrincipal::Refused);
        checked.map_err(|error| error.to_string())?;
    }
    shared.broker.roles().until_home_is_known(Some(&identity.role)).await;
    let namespace = match selected {
        None => None,
        Some(namespace) if namespace.contains('/') => {
            let parsed = NamespaceName::parse(namespace).ok().filter(|name| name.cluster().is_none());
            Some(parsed.ok_or("the user name is not a valid `tenant/namespace`")?)
        }
        // Many clients insist on a user name, so one that is not a tenant selects nothing.
        Some(tenant) => match NamespaceName::parse(&format!("{tenant}/{}", shared.settings.namespace.local_name())) {
            Ok(namespace) => {
                shared.broker.roles().is_tenant(tenant).await.map_err(|error| error.message)?.then_some(namespace)
            }
            Err(_) => None,
        },
    };
    Ok(Outcome::Accepted { identity, namespace, last_token })
}

fn now() -> SystemTime {
    clock::wall()
}
