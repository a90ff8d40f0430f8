//! The enabled authentication providers, and the choice of the provider for a client's credentials.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use runtime::clock;
use tls::Reloaded;
use tracing::info;

use crate::internal::{INTERNAL_ROLE_PREFIX, InternalKeySource, InternalTokens};
use crate::open_id::{OpenId, OpenIdSettings};
use crate::passwords::Passwords;
use crate::proxies::{ProxySettings, SelfAsPrincipal};
use crate::token::{IssueError, TokenProvider, TokenSettings, other_roles};
use crate::{AuthenticationError, BadSettings, Identity, MAX_CREDENTIALS, PresentedCredentials, source};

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
}

/// An authentication provider.
enum Provider {
    Token(Reloaded<TokenProvider>),
    Basic(Reloaded<Passwords>),
    Tls,
    OpenId(OpenId),
}

const PACKAGE: &str = "org.apache.pulsar.broker.authentication.";

impl Provider {
    /// Creates the provider that Pulsar's class name `class` stands for.
    fn new(class: &str, settings: &Settings) -> Result<Self, BadSettings> {
        let unsupported = |why| BadSettings::Provider(class.to_owned(), why);
        match class.strip_prefix(PACKAGE) {
            Some("AuthenticationProviderToken") => {
                let mut token = settings.token.clone();
                token.secret_key = source::pinned(&token.secret_key);
                token.public_key = source::pinned(&token.public_key);
                let files =
                    source::file(&token.secret_key).into_iter().chain(source::file(&token.public_key)).collect();
                Reloaded::new("token key", files, None, move || TokenProvider::new(&token)).map(Self::Token)
            }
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
            Self::Basic(_) => "AuthenticationProviderBasic",
            Self::Tls => "AuthenticationProviderTls",
            Self::OpenId(_) => "AuthenticationProviderOpenID",
        }
    }

    fn method(&self) -> &'static str {
        match self {
            Self::Token(_) | Self::OpenId(_) => "token",
            Self::Basic(_) => "basic",
            Self::Tls => "tls",
        }
    }

    async fn authenticate(&self, presented: PresentedCredentials<'_>) -> Result<Identity, AuthenticationError> {
        match self {
            Self::Token(tokens) => tokens.get().check(presented.data, now()),
            Self::Basic(passwords) => passwords.get().check(presented.data).await,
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
        Ok(Self {
            inner: Arc::new(Inner {
                counts: providers.iter().map(|one| ((one.class(), one.method()), Counts::default())).collect(),
                providers,
                anonymous: anonymous.map(Identity::without_expiry),
                proxies: settings.proxies.clone(),
                roles_claim: settings.roles_claim.clone(),
                internal: InternalTokens::default(),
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
        match &self.inner.anonymous {
            Some(anonymous) if !is_internal && !self.supports_method(presented.method) => Ok(anonymous.clone()),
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
            return Err(AuthenticationError::new(format!(
                "credentials of {} bytes are too long",
                presented.data.len()
            )));
        }
        if InternalTokens::is_one(presented.method, presented.data) {
            return self.inner.internal.check(presented.data, now()).await;
        }
        let mut refused = None;
        for provider in self.inner.providers.iter().filter(|provider| provider.method() == presented.method) {
            let counts = &self.inner.counts[&(provider.class(), provider.method())];
            match provider.authenticate(presented).await.and_then(|found| self.with_other_roles(found, presented)) {
                Ok(identity) if identity.role.starts_with(INTERNAL_ROLE_PREFIX) => {
                    refused = Some((AuthenticationError::new("the role is reserved for internal tokens"), counts));
                }
                Ok(identity) => {
                    counts.accepted.fetch_add(1, Relaxed);
                    return Ok(identity);
                }
                Err(reason) => refused = Some((reason, counts)),
            }
        }
        let Some((reason, counts)) = refused else {
            let method: String = presented.method.chars().take(32).collect();
            return Err(AuthenticationError::new(format!("no provider for the method `{}`", method.escape_debug())));
        };
        counts.refused.fetch_add(1, Relaxed);
        Err(reason)
    }

    /// Returns the counters of each provider. If several providers reject an attempt, only the last one counts it.
    pub fn provider_stats(&self) -> impl Iterator<Item = ProviderStats> {
        self.inner.counts.iter().map(|(&(provider, method), counts)| ProviderStats {
            provider,
            method,
            accepted: counts.accepted.load(Relaxed),
            refused: counts.refused.load(Relaxed),
        })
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

    fn supports_method(&self, method: &str) -> bool {
        self.inner.providers.iter().any(|provider| provider.method() == method)
    }
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.inner.providers.iter().map(Provider::method)).finish()
    }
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
                .authenticate(PresentedCredentials { method, data: data.as_bytes(), certificate: None })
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
