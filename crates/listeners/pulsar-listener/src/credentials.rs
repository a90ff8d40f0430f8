//! Client authentication: the credentials sent in CONNECT, and their refresh when they expire.
//!
//! `session` decides which step is allowed when. This module passes credentials to the authenticator and reports the
//! outcome to the client.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use authentication::{
    AuthenticationError, Authenticator, Identity, Origin, PresentedCredentials, SelfAsPrincipal, Validity,
};
use authorization::{Caller, first_role, role_list};
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::{Command, NO_REQUEST};
use runtime::clock;
use tokio::time::{Sleep, sleep};
use tracing::info;

use super::close_reason::CloseReason;
use super::connection::Connection;
use super::home::Home;
use super::replies;
use super::resources::RequestOutcome;
use super::session::{ExpiryAction, Peer, SessionViolation, Verdict};

/// Authentication settings of the listener.
#[derive(Debug, Clone)]
pub struct Authentication {
    pub authenticator: Authenticator,
    /// How long before its credentials expire a client is asked to refresh them (`authenticationRefreshCheckSeconds`).
    pub renewal_time: Duration,
}

/// The AUTH_CHALLENGE payload that client libraries recognize as a request to refresh their credentials.
const REFRESH_CHALLENGE: &[u8] = b"PulsarAuthRefresh";

/// Maximum interval between expiry checks. The system clock may be changed while the credentials are valid.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum grace period after expiry. Some clients fetch new credentials only once the old ones have expired.
const GRACE: Duration = Duration::from_secs(5);

/// The result of a successful authentication.
pub(super) struct Authenticated {
    /// The role list of the peer itself, which may be a proxy.
    role: Arc<str>,
    /// The role list of the client on whose behalf a proxy connects.
    original_principal: Option<Arc<str>>,
    /// The identity whose credentials are refreshed: the original principal's if it authenticates itself, otherwise the
    /// peer's.
    refreshable: Identity,
    /// The proxy's own identity, if the original principal's is the one refreshed.
    proxy: Option<Identity>,
}

/// Why authentication failed. The client receives only a generic error, and the detailed reason is logged.
pub(super) enum AuthenticationFailure {
    /// The authenticator rejected the credentials.
    Credentials(AuthenticationError),
    /// The combination of role and original principal is not allowed.
    Roles(AuthenticationError),
    /// The client set a proxy version, but its role is not in `proxyRoles`.
    Version,
    /// A frame exceeded the size limit for unauthenticated connections.
    TooLarge,
}

/// Credentials to pass to the authenticator. `data` holds the bytes that the client sent.
struct RawCredentials {
    method: String,
    data: Vec<u8>,
}

/// Tracks when the credentials of a connection expire and must be refreshed.
#[derive(Default)]
pub(super) struct Credentials {
    /// The authentication method of the credentials that may need a refresh. Refreshed credentials use the same method.
    method: String,
    expires: Option<SystemTime>,
    /// The credentials of [`Authenticated::proxy`] cannot be refreshed, so the connection closes at this time.
    proxy_expiry: Option<SystemTime>,
    pub(super) proxy_validity: Validity,
    /// When a refresh is due, or when the time allowed for a requested refresh runs out.
    deadline: Option<SystemTime>,
    next_check: Option<Pin<Box<Sleep>>>,
}

impl Credentials {
    fn set_deadline(&mut self, end: Option<SystemTime>) {
        self.deadline = end.into_iter().chain(self.proxy_expiry).min();
        self.next_check = None;
    }

    /// Schedules a refresh `lead` before `expires`, but no earlier than halfway through the remaining lifetime. A
    /// client that answered with its old credentials is asked once more when they expire.
    fn schedule_refresh(&mut self, expires: Option<SystemTime>, lead: Duration, now: SystemTime) {
        let lead = if expires == self.expires { Duration::ZERO } else { lead };
        self.expires = expires;
        self.set_deadline(expires.map(|end| end - lead.min(end.duration_since(now).unwrap_or_default() / 2)));
    }

    /// Ready when the deadline has passed. The caller must then set the next deadline.
    pub(super) fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(end) = self.deadline else { return Poll::Pending };
        loop {
            let Ok(left) = end.duration_since(clock::wall()) else { return Poll::Ready(()) };
            if left.is_zero() {
                return Poll::Ready(());
            }
            let next = self.next_check.get_or_insert_with(|| Box::pin(sleep(left.min(EXPIRY_CHECK_INTERVAL))));
            std::task::ready!(next.as_mut().poll(cx));
            self.next_check = None;
        }
    }
}

/// The first protocol version to which Pulsar sends broker entry metadata.
const ENTRY_METADATA_SINCE: i32 = 18;

impl Connection {
    pub(super) fn peer_of(&self, connect: &proto::CommandConnect) -> Peer {
        let flags = connect.feature_flags.unwrap_or_default();
        // An original principal that the proxy only named, without its credentials, cannot be asked for a refresh.
        let is_asserted_by_proxy = connect.original_principal.is_some() && !self.authenticates_original_principal();
        let version = connect.client_version.clone();
        Peer {
            renews_credentials: flags.supports_auth_refresh() && !is_asserted_by_proxy,
            sends_source_positions: flags.supports_repl_dedup_by_lid_and_eid(),
            reads_entry_metadata: flags.supports_broker_entry_metadata()
                && connect.protocol_version() >= ENTRY_METADATA_SINCE,
            ..Peer::new(connect.protocol_version(), version, flags.supports_partial_producer())
        }
    }

    fn authenticates_original_principal(&self) -> bool {
        let authentication = self.shared.config.authentication.as_ref();
        authentication.is_some_and(|authentication| authentication.authenticator.authenticates_original_principal())
    }

    /// Starts authenticating the credentials of a CONNECT or AUTH_RESPONSE. [`Self::finish_authentication`] handles the
    /// result.
    pub(super) fn start_authentication(&mut self, command: Command) -> Result<(), CloseReason> {
        let Some(Authentication { authenticator, .. }) = self.shared.config.authentication.clone() else {
            return Ok(());
        };
        let origin = Origin::new("Pulsar", self.transport.remote());
        match command {
            Command::Connect(connect) => {
                let certificate = self.transport.certificate().map(<[u8]>::to_vec);
                let method = method_of(&connect);
                let authenticates_original =
                    connect.original_principal.is_some() && authenticator.authenticates_original_principal();
                let original = connect.original_auth_method.clone().filter(|_| authenticates_original);
                self.credentials.method = original.unwrap_or_else(|| method.clone());
                let shared = Arc::clone(&self.shared);
                self.start(async move {
                    let result =
                        authenticate_connect(&authenticator, method, *connect, certificate.as_deref(), origin).await;
                    let roles = result.as_ref().ok().map(|it| &**it.original_principal.as_ref().unwrap_or(&it.role));
                    shared.broker.roles().until_home_is_known(roles).await;
                    RequestOutcome::Authenticated(Box::new(result))
                });
            }
            Command::AuthResponse(response) => {
                let auth_data = response.response.and_then(|response| response.auth_data);
                let data = auth_data.ok_or(CloseReason::MissingField(proto::base_command::Type::AuthResponse))?;
                let credentials = RawCredentials { method: self.credentials.method.clone(), data: data.to_vec() };
                let caller = self.broker_session.caller();
                let (role, original_principal) =
                    (caller.roles().map(Arc::from), caller.original_roles().map(Arc::from));
                self.start(async move {
                    // Certificates need no refresh, because TLS checks their validity period.
                    let renewed = credentials.identity(&authenticator, None, origin).await;
                    let authenticated = renewed.map(|refreshable| Authenticated {
                        role: role.unwrap_or_default(),
                        original_principal,
                        refreshable,
                        proxy: None,
                    });
                    RequestOutcome::Authenticated(Box::new(authenticated.map_err(AuthenticationFailure::Credentials)))
                });
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a finished authentication, if there is one: accepts the client, or refuses it and closes the connection.
    pub(super) fn finish_authentication(&mut self) -> Result<(), CloseReason> {
        let Some(result) = self.authentication_result.take() else { return Ok(()) };
        let authenticated = result.map_err(|why| self.reject_authentication(&why))?;
        let Identity { role, other_roles, .. } = &authenticated.refreshable;
        let verdict = self.session.on_authenticated(role_list(role, other_roles));
        if let Verdict::Close(violation) = verdict {
            info!(reason = %violation, "closing the connection: the client's credentials are no longer valid");
            return Err(CloseReason::Session(violation));
        }
        let supports_refresh = self.session.peer().is_some_and(|peer| peer.renews_credentials);
        let lead = if supports_refresh { self.renewal_time() } else { Duration::ZERO };
        if let Some(proxy) = &authenticated.proxy {
            self.credentials.proxy_expiry = proxy.expires;
            self.credentials.proxy_validity = proxy.validity.clone();
        }
        self.transport.close_on_revocation(&authenticated.refreshable.validity);
        self.credentials.schedule_refresh(authenticated.refreshable.expires, lead, clock::wall());
        if verdict == Verdict::SendConnected {
            self.peer.role =
                Some(first_role(authenticated.original_principal.as_ref().unwrap_or(&authenticated.role)).into());
            let caller =
                Caller::new(Some(authenticated.role), authenticated.original_principal, Some(self.transport.remote()))
                    .with_user(authenticated.refreshable.user_node());
            self.home = Home(self.shared.broker.roles().home_of(&caller));
            self.broker_session = self.shared.broker.session(caller);
            self.complete_handshake();
        }
        Ok(())
    }

    pub(super) fn reject_authentication(&mut self, why: &AuthenticationFailure) -> CloseReason {
        let method: String = self.credentials.method.escape_debug().take(32).collect();
        info!(cnx = %self.address, method, reason = %why.reason(), "authentication failed");
        self.answer(why.answer());
        CloseReason::AuthenticationFailed
    }

    fn renewal_time(&self) -> Duration {
        self.shared.config.authentication.as_ref().map_or(Duration::ZERO, |authentication| authentication.renewal_time)
    }

    /// Handles the credentials deadline: sends AUTH_CHALLENGE, or closes the connection if a refresh is impossible or
    /// overdue.
    pub(super) fn ask_for_credentials(&mut self) -> Result<(), CloseReason> {
        let action = match self.credentials.deadline == self.credentials.proxy_expiry {
            true => ExpiryAction::Close(SessionViolation::CredentialsExpired),
            false => self.session.on_credentials_deadline(),
        };
        match action {
            ExpiryAction::Challenge => {
                let grace = GRACE.min(self.renewal_time());
                self.credentials.set_deadline(self.credentials.expires.map(|end| end.max(clock::wall()) + grace));
                let challenge = proto::AuthData {
                    auth_method_name: Some(self.credentials.method.clone()),
                    auth_data: Some(REFRESH_CHALLENGE.into()),
                };
                self.answer(Command::AuthChallenge(proto::CommandAuthChallenge {
                    server_version: None,
                    challenge: Some(challenge),
                    protocol_version: self.session.peer().map(|peer| peer.protocol_version),
                }));
                Ok(())
            }
            ExpiryAction::Close(violation) => {
                info!(reason = %violation, "closing the connection: the client's credentials are no longer valid");
                Err(CloseReason::Session(violation))
            }
        }
    }
}

impl RawCredentials {
    async fn identity(
        &self,
        authenticator: &Authenticator,
        certificate: Option<&[u8]>,
        origin: Origin,
    ) -> Result<Identity, AuthenticationError> {
        authenticator
            .authenticate(PresentedCredentials { method: &self.method, data: &self.data, certificate, origin })
            .await
    }
}

impl AuthenticationFailure {
    fn answer(&self) -> Command {
        let (error, message) = match self {
            Self::Credentials(_) | Self::TooLarge => (ServerError::AuthenticationError, "Failed to authenticate"),
            Self::Roles(_) => (ServerError::AuthorizationError, "Invalid roles."),
            Self::Version => {
                (ServerError::AuthorizationError, "Must not set proxyVersion without connecting as a ProxyRole.")
            }
        };
        replies::error(NO_REQUEST, error, message)
    }

    fn reason(&self) -> String {
        match self {
            Self::Credentials(refused) | Self::Roles(refused) => refused.to_string(),
            Self::TooLarge => "the client sent a frame that is too large for an unauthenticated connection".to_owned(),
            Self::Version => "the client set a proxy version, but its role is not in proxyRoles".to_owned(),
        }
    }
}

/// The name of the authentication method. Old clients send an enum value instead of a name. If both are absent, the
/// method is `none`.
fn method_of(connect: &proto::CommandConnect) -> String {
    match (&connect.auth_method_name, connect.auth_method) {
        (Some(name), _) => name.clone(),
        (None, Some(_)) => match connect.auth_method() {
            proto::AuthMethod::None => "none",
            proto::AuthMethod::YcaV1 => "ycav1",
            proto::AuthMethod::Athens => "athens",
        }
        .to_owned(),
        (None, None) => "none".to_owned(),
    }
}

async fn authenticate_connect(
    authenticator: &Authenticator,
    method: String,
    connect: proto::CommandConnect,
    certificate: Option<&[u8]>,
    origin: Origin,
) -> Result<Authenticated, AuthenticationFailure> {
    let credentials = RawCredentials { method, data: connect.auth_data.unwrap_or_default().to_vec() };
    let identity =
        credentials.identity(authenticator, certificate, origin).await.map_err(AuthenticationFailure::Credentials)?;
    let (role, roles) = (identity.role.clone(), role_list(&identity.role, &identity.other_roles));
    let mut original_others = Vec::new();
    let (original_principal, refreshable, proxy) = match connect.original_principal {
        Some(_) if authenticator.authenticates_original_principal() => {
            let original = RawCredentials {
                method: connect.original_auth_method.unwrap_or_else(|| "none".to_owned()),
                data: connect.original_auth_data.unwrap_or_default().into_bytes(),
            };
            // The TLS certificate belongs to the proxy, not to the original principal.
            let original =
                original.identity(authenticator, None, origin).await.map_err(AuthenticationFailure::Credentials)?;
            original_others.clone_from(&original.other_roles);
            (Some(original.role.clone()), original, Some(identity))
        }
        original => (original.filter(|name| !name.is_empty()).map(Arc::from), identity, None),
    };
    authenticator
        .check_original_principal(&role, original_principal.as_deref(), SelfAsPrincipal::Refused)
        .map_err(AuthenticationFailure::Roles)?;
    if connect.proxy_version.is_some() && authenticator.lacks_proxy_role(&role) {
        return Err(AuthenticationFailure::Version);
    }
    let original_principal = original_principal.map(|first| role_list(&first, &original_others));
    Ok(Authenticated { role: roles, original_principal, refreshable, proxy })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refresh_is_due_before_the_credentials_expire() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let mut credentials = Credentials { proxy_expiry: Some(at(3000)), ..Credentials::default() };
        for (now, expires, due) in [(0, 1000, 940), (940, 1000, 1000), (1000, 1020, 1010), (1010, 9000, 3000)] {
            credentials.schedule_refresh(Some(at(expires)), Duration::from_secs(60), at(now));
            assert_eq!(credentials.deadline, Some(at(due)), "at {now}");
        }
    }
}
