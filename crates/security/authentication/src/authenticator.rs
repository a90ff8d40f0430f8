//! The enabled authentication providers, and the choice of the provider for a client's credentials.

mod revoking;
mod uses;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use runtime::clock;
use tls::Reloaded;
use tracing::info;

use crate::internal::{INTERNAL_ROLE_PREFIX, InternalKeySource, InternalTokens};
use crate::open_id::{OpenId, OpenIdSettings};
use crate::passwords::{self, Passwords};
use crate::proxies::{ProxySettings, SelfAsPrincipal};
use crate::scram::{self, Challenged, ClientFirst, Hash};
use crate::token::{IssueError, TokenProvider, TokenSettings, other_roles};
use crate::validity::Logins;
use crate::{
    AuthenticationError, BadSettings, Identity, MAX_CREDENTIALS, Origin, PresentedCredentials, UserStore, source,
};

/// The enabled providers and their settings.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// `authenticationProviders`: Pulsar's class names.
    pub providers: Vec<String>,
    /// `anonymousUserRole`: the role of clients that present no credentials.
    pub anonymous: Option<String>,
    pub token: TokenSettings,
    /// `basicAuthConf`: the password file's location, or its content.
    pub basic: String,
    pub open_id: OpenIdSettings,
    pub proxies: ProxySettings,
    /// The claim of a JWT or an OpenID Connect token in which every role counts. It is `tokenAuthClaim` under
    /// `MultiRolesTokenAuthorizationProvider`.
    pub roles_claim: Option<String>,
}

/// Authenticates clients with the enabled providers. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    inner: Arc<Inner>,
}

/// The number of authentication attempts that one provider has decided since startup.
#[derive(Clone, Copy, Debug)]
pub struct ProviderStats {
    /// Pulsar's class name of the provider, without its package.
    pub provider: &'static str,
    pub method: &'static str,
    pub accepted: u64,
    pub refused: u64,
}

/// The numbers of attempts that one provider has accepted and rejected.
#[derive(Default)]
struct Counts {
    accepted: AtomicU64,
    refused: AtomicU64,
}

struct Inner {
    providers: Vec<Provider>,
    /// The counters of the providers, by class name and method.
    counts: BTreeMap<(&'static str, &'static str), Counts>,
    anonymous: Option<Identity>,
    proxies: ProxySettings,
    roles_claim: Option<String>,
    internal: InternalTokens,
    users: OnceLock<Arc<UserStore>>,
    logins: Logins,
}

/// An authentication provider.
enum Provider {
    Token(Reloaded<TokenProvider>),
    Basic(Reloaded<Passwords>),
    Tls,
    OpenId(OpenId),
    /// The store of users. It is in no list of providers, and is asked for the users that it has.
    Stored(Arc<UserStore>),
}

const PACKAGE: &str = "org.apache.pulsar.broker.authentication.";

/// The class and the method under which passwords are counted.
const BASIC: (&str, &str) = ("AuthenticationProviderBasic", "basic");

impl Provider {
    /// Creates the provider that Pulsar's class name `class` stands for.
    fn new(class: &str, settings: &Settings) -> Result<Self, BadSettings> {
        let unsupported = |why| BadSettings::Provider(class.to_owned(), why);
        match class.strip_prefix(PACKAGE) {
            Some("AuthenticationProviderToken") => TokenProvider::reloaded(&settings.token).map(Self::Token),
            Some("AuthenticationProviderBasic") => {
                let value = source::pinned(&settings.basic);
                let files = Vec::from_iter(source::file(&value));
                Reloaded::new("password", files, None, move || Passwords::new(&value)).map(Self::Basic)
            }
            Some("AuthenticationProviderTls") => Ok(Self::Tls),
            Some("oidc.AuthenticationProviderOpenID") => OpenId::new(&settings.open_id).map(Self::OpenId),
            Some("AuthenticationProviderSasl") => Err(unsupported("Kerberos (SASL) is not supported")),
            Some("AuthenticationProviderAthenz") => Err(unsupported("Athenz is not supported")),
            _ => Err(unsupported(
                "unknown provider; expected the class name of Pulsar's provider for tokens (JWT), basic authentication, TLS or OpenID Connect",
            )),
        }
    }

    fn class(&self) -> &'static str {
        match self {
            Self::Token(_) => "AuthenticationProviderToken",
            Self::Basic(_) | Self::Stored(_) => BASIC.0,
            Self::Tls => "AuthenticationProviderTls",
            Self::OpenId(_) => "AuthenticationProviderOpenID",
        }
    }

    fn method(&self) -> &'static str {
        match self {
            Self::Token(_) | Self::OpenId(_) => "token",
            Self::Basic(_) | Self::Stored(_) => BASIC.1,
            Self::Tls => "tls",
        }
    }

    async fn authenticate(&self, presented: PresentedCredentials<'_>) -> Result<Identity, AuthenticationError> {
        match self {
            Self::Token(tokens) => tokens.get().check(presented.data, now()),
            Self::Basic(passwords) => passwords.get().check(presented.data).await,
            Self::Stored(users) => users.check(presented.data, presented.origin).await,
            Self::OpenId(issuers) => issuers.check(presented.data).await,
            Self::Tls => presented
                .certificate
                .and_then(tls::common_name)
                .map(|name| Identity::without_expiry(&name))
                .ok_or_else(|| AuthenticationError::new("there is no client certificate with a common name")),
        }
    }
}

impl Authenticator {
    /// Creates the providers, reading their keys and password files. These are read again when they change.
    ///
    /// # Errors
    /// No client could authenticate with these settings, or they cannot be applied as written. The process must not
    /// start.
    pub fn new(settings: &Settings) -> Result<Self, BadSettings> {
        let classes = settings.providers.iter().map(|class| class.trim()).filter(|class| !class.is_empty());
        let providers = classes.map(|class| Provider::new(class, settings)).collect::<Result<Vec<_>, _>>()?;
        let anonymous = settings.anonymous.as_deref().map(str::trim).filter(|role| !role.is_empty());
        if providers.is_empty() && anonymous.is_none() {
            return Err(BadSettings::NoProvider);
        }
        let methods: Vec<&str> = providers.iter().map(Provider::method).collect();
        info!(?methods, anonymous, "authentication is enabled");
        let counted = providers.iter().map(|one| (one.class(), one.method())).chain([BASIC]);
        Ok(Self {
            inner: Arc::new(Inner {
                counts: counted.map(|key| (key, Counts::default())).collect(),
                providers,
                anonymous: anonymous.map(Identity::without_expiry),
                proxies: settings.proxies.clone(),
                roles_claim: settings.roles_claim.clone(),
                internal: InternalTokens::default(),
                users: OnceLock::new(),
                logins: Logins::default(),
            }),
        })
    }

    /// Also accepts the tokens of functions and their workers, whose key `source` reads. Only the first call counts.
    pub fn accept_internal_tokens(&self, source: InternalKeySource) {
        self.inner.internal.source.get_or_init(|| source);
    }

    pub(crate) fn open_id(&self) -> Option<&OpenId> {
        self.inner
            .providers
            .iter()
            .find_map(|one| if let Provider::OpenId(open_id) = one { Some(open_id) } else { None })
    }

    /// Returns the identity of clients without credentials, or `None` if they are rejected.
    pub fn anonymous(&self) -> Option<&Identity> {
        self.inner.anonymous.as_ref()
    }

    /// Checks that a client with `role` may act on behalf of the original principal `original`.
    ///
    /// # Errors
    /// Only proxies may name another principal, and they must name one.
    pub fn check_original_principal(
        &self,
        role: &str,
        original: Option<&str>,
        self_as_principal: SelfAsPrincipal,
    ) -> Result<(), AuthenticationError> {
        self.inner.proxies.check(role, original, self_as_principal)
    }

    /// Returns `authenticateOriginalAuthData`: whether the clients behind a proxy must be authenticated too.
    pub fn authenticates_original_principal(&self) -> bool {
        self.inner.proxies.authenticate_original_principal
    }

    /// Returns whether proxy roles are enforced and `role` is not one of them.
    pub fn lacks_proxy_role(&self, role: &str) -> bool {
        self.inner.proxies.are_checked && !self.inner.proxies.is_proxy(role)
    }

    /// Authenticates a client. If no provider handles its method, or it names none, the client gets the anonymous role
    /// if there is one.
    ///
    /// # Errors
    /// The credentials are invalid, or their method is not enabled.
    pub async fn authenticate(&self, presented: PresentedCredentials<'_>) -> Result<Identity, AuthenticationError> {
        let is_internal = InternalTokens::is_one(presented.method, presented.data);
        if self.inner.anonymous.is_some() {
            self.catch_up_for(presented).await;
        }
        match &self.inner.anonymous {
            Some(anonymous)
                if !is_internal && !self.supports_method(presented.method) && !self.is_stored(presented) =>
            {
                Ok(anonymous.clone())
            }
            _ => self.authenticate_credentials(presented).await,
        }
    }

    /// Like [`Self::authenticate`], but never falls back to the anonymous role.
    ///
    /// # Errors
    /// The credentials are invalid, or their method is not enabled.
    pub async fn authenticate_credentials(
        &self,
        presented: PresentedCredentials<'_>,
    ) -> Result<Identity, AuthenticationError> {
        if presented.data.len() > MAX_CREDENTIALS {
            let reason =
                AuthenticationError::new(format!("credentials of {} bytes are too long", presented.data.len()));
            return conclude(presented.origin, "unknown", Err(reason));
        }
        if InternalTokens::is_one(presented.method, presented.data) {
            return conclude(presented.origin, "token", self.inner.internal.check(presented.data, now()).await);
        }
        self.catch_up_for(presented).await;
        let stored = self.store_for(presented);
        let is_in_file = || passwords::split(presented.data).is_ok_and(|(user, _)| self.is_in_file(user));
        let configured = if stored.is_none() || is_in_file() { &self.inner.providers[..] } else { &[] };
        let mut last = None;
        for provider in configured.iter().chain(&stored) {
            if provider.method() == presented.method && !matches!(last, Some((_, Ok(_)))) {
                last = Some((provider, provider.authenticate(presented).await));
            }
        }
        let Some((provider, found)) = last else {
            presented.origin.audit("unknown", Err("no provider has the client's method"));
            let method: String = presented.method.chars().take(32).collect();
            return Err(AuthenticationError::new(format!("no provider for the method `{}`", method.escape_debug())));
        };
        let outcome = found.and_then(|found| self.admit(self.with_other_roles(found, presented)?, presented.origin));
        let counts = &self.inner.counts[&(provider.class(), provider.method())];
        let count = if outcome.is_ok() { &counts.accepted } else { &counts.refused };
        count.fetch_add(1, Relaxed);
        conclude(presented.origin, provider.method(), outcome)
    }

    /// Answers the first message of a SCRAM client. An unknown user gets a salt too, and fails as with a wrong password.
    pub async fn begin_scram(&self, hash: Hash, message: &[u8]) -> Result<Challenged, AuthenticationError> {
        let first = ClientFirst::parse(message).map_err(AuthenticationError::new)?;
        let users = self.user_store().ok_or_else(|| AuthenticationError::new("there is no store of users"))?;
        users.users.catch_up().await;
        let verifiers = users.verifiers(&first.user, hash);
        Ok(Challenged::new(hash, first, verifiers, &scram::nonce()))
    }

    /// Checks the final message of a SCRAM client, and returns its identity and the final message of the server.
    pub fn finish_scram(
        &self,
        challenged: &Challenged,
        message: &[u8],
        origin: Origin,
    ) -> Result<(Identity, String), AuthenticationError> {
        let (outcome, answer) = match challenged.verify(message) {
            Ok((identity, answer)) => (self.admit(identity, origin), answer),
            Err(reason) => (Err(AuthenticationError::new(reason)), String::new()),
        };
        Ok((conclude(origin, "SCRAM", outcome)?, answer))
    }

    /// Verifies a token in order to revoke it. This is no login, and a revoked token passes.
    pub async fn holder_of(&self, token: &str) -> Result<Identity, AuthenticationError> {
        let presented = PresentedCredentials {
            method: "token",
            data: token.as_bytes(),
            certificate: None,
            origin: Origin::default(),
        };
        let mut outcome = Err(AuthenticationError::new("tokens are not enabled"));
        for provider in &self.inner.providers {
            if provider.method() == presented.method && outcome.is_err() {
                outcome = provider.authenticate(presented).await;
            }
        }
        outcome
    }

    /// Returns whether `role` is that of proxies, of anonymous clients, or of a user in the password file.
    pub fn is_configured_role(&self, role: &str) -> bool {
        self.inner.proxies.is_proxy(role)
            || self.anonymous().is_some_and(|one| &*one.role == role)
            || self.is_in_file(role)
    }

    /// Returns the counters of each provider. If several providers reject an attempt, only the last one counts it.
    pub fn provider_stats(&self) -> impl Iterator<Item = ProviderStats> {
        let all = self.inner.counts.iter().map(|(&(provider, method), counts)| ProviderStats {
            provider,
            method,
            accepted: counts.accepted.load(Relaxed),
            refused: counts.refused.load(Relaxed),
        });
        all.filter(|one| self.supports_method(one.method) || one.accepted + one.refused > 0)
    }

    /// Returns whether [`Self::issue_token`] has a key to sign with, which is `tokenSecretKey`.
    pub fn can_issue_tokens(&self) -> bool {
        self.token_provider().and_then(|tokens| tokens.signing_key()).is_some()
    }

    /// Creates a JWT for `role` that is accepted until `expires`.
    pub fn issue_token(&self, role: &str, expires: SystemTime) -> Result<String, IssueError> {
        if role.starts_with(INTERNAL_ROLE_PREFIX) {
            return Err(IssueError::ReservedRole);
        }
        self.token_provider().ok_or(IssueError::Disabled)?.issue(role, expires)
    }

    fn with_other_roles(
        &self,
        identity: Identity,
        presented: PresentedCredentials<'_>,
    ) -> Result<Identity, AuthenticationError> {
        let Some(claim) = self.inner.roles_claim.as_ref().filter(|_| presented.method == "token") else {
            return Ok(identity);
        };
        Ok(Identity { other_roles: other_roles(presented.data, claim, &identity.role)?, ..identity })
    }

    fn token_provider(&self) -> Option<Arc<TokenProvider>> {
        self.inner
            .providers
            .iter()
            .find_map(|one| if let Provider::Token(tokens) = one { Some(tokens.get()) } else { None })
    }

    fn password_file(&self) -> Option<Arc<Passwords>> {
        self.inner
            .providers
            .iter()
            .find_map(|one| if let Provider::Basic(file) = one { Some(file.get()) } else { None })
    }

    fn is_in_file(&self, user: &str) -> bool {
        self.password_file().is_some_and(|file| file.hash_of(user).is_some())
    }

    /// Returns the users, once [`Self::follow`] has read them.
    pub fn user_store(&self) -> Option<&Arc<UserStore>> {
        self.inner.users.get()
    }

    /// A password may just have been set through another server.
    async fn catch_up_for(&self, presented: PresentedCredentials<'_>) {
        if let Some(store) = self.user_store().filter(|_| presented.method == BASIC.1) {
            store.users.catch_up().await;
        }
    }

    fn is_stored(&self, presented: PresentedCredentials<'_>) -> bool {
        let has = |user| self.user_store().is_some_and(|store| store.users.get(user).is_some());
        presented.method == BASIC.1 && passwords::split(presented.data).is_ok_and(|(user, _)| has(user))
    }

    /// Without a password file, the store also refuses the unknown users, which then take as long as known ones.
    fn store_for(&self, presented: PresentedCredentials<'_>) -> Option<Provider> {
        let store = self.user_store().filter(|_| presented.method == BASIC.1)?;
        let is_alone = !self.supports_method(BASIC.1) && !store.users.records().is_empty();
        (is_alone || self.is_stored(presented)).then(|| Provider::Stored(store.clone()))
    }

    fn supports_method(&self, method: &str) -> bool {
        self.inner.providers.iter().any(|provider| provider.method() == method)
    }
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.inner.providers.iter().map(Provider::method)).finish()
    }
}

/// Reports the outcome of a login to the audit trail.
fn conclude(
    origin: Origin,
    method: &'static str,
    outcome: Result<Identity, AuthenticationError>,
) -> Result<Identity, AuthenticationError> {
    origin.audit(method, outcome.as_ref().map(|identity| &*identity.role).map_err(|reason| reason.0.as_str()));
    outcome
}

pub(crate) fn now() -> SystemTime {
    clock::wall()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The password of `user` is `secret`, and the secret key is `k` repeated 32 times.
    fn settings(providers: &[&str], anonymous: &str) -> Settings {
        Settings {
            providers: providers.iter().map(|name| format!("{PACKAGE}AuthenticationProvider{name}")).collect(),
            anonymous: Some(anonymous.to_owned()),
            token: TokenSettings { secret_key: format!("data:,{}", "k".repeat(32)), ..Default::default() },
            basic: "data:,user:abNANd1rDfiNc".to_owned(),
            open_id: OpenIdSettings::default(),
            proxies: ProxySettings::default(),
            roles_claim: None,
        }
    }

    #[tokio::test]
    async fn the_method_selects_the_provider() {
        let (all, some) = (["Token", "Basic", "Tls"], ["Basic"]);
        let unknown = "no provider for the method `token`";
        let long = "x".repeat(MAX_CREDENTIALS + 1);
        for (providers, anonymous, method, data, expected) in [
            (&all[..], "", "basic", "user:secret", Ok("user")),
            (&all, "", "token", "user:secret", Err("the token does not have three parts")),
            (&all, "", "tls", "user:secret", Err("there is no client certificate with a common name")),
            (&all, "", "", "", Err("no provider for the method ``")),
            (&all, "", "none", "", Err("no provider for the method `none`")),
            (&all, "guest", "none", "", Ok("guest")),
            (&all, "guest", "basic", "user:x", Err("unknown user or wrong password")),
            (&all, "guest", "basic", &long, Err("credentials of 65537 bytes are too long")),
            (&some, "", "token", "x", Err(unknown)),
            (&some, "guest", "token", "x", Ok("guest")),
            (&[], "guest", "token", "x", Ok("guest")),
        ] {
            let authenticator = Authenticator::new(&settings(providers, anonymous)).unwrap();
            let found = authenticator
                .authenticate(PresentedCredentials {
                    method,
                    data: data.as_bytes(),
                    certificate: None,
                    origin: Origin::default(),
                })
                .await;
            let found = found.map(|identity| identity.role.to_string()).map_err(|refused| refused.to_string());
            assert_eq!(found, expected.map(str::to_owned).map_err(str::to_owned), "{method} {providers:?}");
        }
    }

    #[test]
    fn unsupported_providers_are_rejected_by_name() {
        for (class, expected) in [
            ("org.apache.pulsar.broker.authentication.AuthenticationProviderSasl", "Kerberos (SASL) is not supported"),
            ("org.apache.pulsar.broker.authentication.AuthenticationProviderAthenz", "Athenz is not supported"),
            ("com.example.Mine", "unknown provider; expected"),
            ("AuthenticationProviderToken", "unknown provider; expected"),
        ] {
            let settings = Settings { providers: vec![class.to_owned()], ..settings(&[], "guest") };
            let error = Authenticator::new(&settings).err().unwrap().to_string();
            assert!(error.contains(class) && error.contains(expected), "{error}");
        }
        let nothing = Authenticator::new(&Settings::default()).err().unwrap();
        assert!(matches!(nothing, BadSettings::NoProvider));
    }
}
