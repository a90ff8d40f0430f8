//! The requests to a REST catalog, with its sign-in and its prefix.

use std::cell::RefCell;

use connector::{Config, Error, InvalidConfig, Key, Value};
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use reqwest::{Method, RequestBuilder, StatusCode};
use url::{Url, form_urlencoded};
use web_connectors::transport::{self, MAX_REPLY_BYTES, Reply, Transport};

use crate::REQUEST_TIME;
use crate::s3::{ENCRYPTION_PREFIX, Vended};
use crate::signing::{Signer, without_secret};

pub(crate) const KEYS: &[Key] = &[
    Key::text(
        "catalogUri",
        "The URL of a REST catalog, without `/v1`. Without it, the sink writes plain Parquet files.",
    ),
    Key::text("warehouse", "The warehouse, if the catalog has several."),
    Key::text("token", "A bearer token for the catalog.").secret(),
    Key::text("clientId", "The client that signs in to the catalog with OAuth2."),
    Key::text("clientSecret", "Its secret.").secret(),
    Key::text("oauth2ServerUri", "The token endpoint, if it is not the catalog's own."),
    Key::text("scope", "The scope of the token.").default("catalog"),
    Key::text(
        "catalogSigningName",
        "The service, such as `glue`, for which requests to the catalog are signed with SigV4 and the bucket's credentials.",
    ),
];

/// How much of the answer to an update is read. It has all snapshots of the table, and only its status or error is needed.
const UPDATE_REPLY_BYTES: usize = 16 << 10;

/// All tables of a sink share one client.
pub(crate) struct Client {
    transport: RefCell<Transport>,
    url: Url,
    warehouse: Option<String>,
    /// The token endpoint and the form for it.
    sign_in: Option<(Url, String)>,
    authorization: RefCell<Option<HeaderValue>>,
    signer: Option<Signer>,
    wants_credentials: bool,
    /// The URL with the catalog's prefix, once that is known.
    base: RefCell<Option<Url>>,
    /// What the catalog's configuration says about the encryption of all tables.
    encryption: RefCell<Vended>,
}

impl Client {
    pub(crate) fn new(config: &Config, wants_credentials: bool) -> Result<Option<Self>, InvalidConfig> {
        for (key, needed) in [
            ("warehouse", "catalogUri"),
            ("token", "catalogUri"),
            ("clientId", "catalogUri"),
            ("clientId", "clientSecret"),
            ("clientSecret", "clientId"),
            ("oauth2ServerUri", "clientId"),
            ("scope", "clientId"),
            ("catalogSigningName", "catalogUri"),
        ] {
            if config.is_set(key) && !config.is_set(needed) {
                return Err(format!("`{key}` needs `{needed}`").into());
            }
        }
        let service = config.optional("catalogSigningName");
        let signer = service.and_then(|service| Signer::of(config, service));
        if service.is_some() && signer.is_none() {
            return Err("`catalogSigningName` needs `accessKeyId` or `useMachineCredentials`".into());
        }
        if service.is_some() && (config.is_set("token") || config.is_set("clientId")) {
            return Err("a signed request has no token: remove `catalogSigningName`, or `token` and `clientId`".into());
        }
        if service.is_some_and(|name| !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')) {
            return Err("the key `catalogSigningName` must be a plain name".into());
        }
        let parse = |key| config.optional(key).map(|url| transport::parse_url(key, url)).transpose();
        let Some(url) = parse("catalogUri")?.map(|url| transport::join(&url, &["v1"])) else { return Ok(None) };
        let endpoint = parse("oauth2ServerUri")?.unwrap_or_else(|| transport::join(&url, &["oauth", "tokens"]));
        let mut form = form_urlencoded::Serializer::new("grant_type=client_credentials".to_owned());
        for (name, key) in [("client_id", "clientId"), ("client_secret", "clientSecret"), ("scope", "scope")] {
            form.append_pair(name, config.text(key));
        }
        Ok(Some(Client {
            transport: Transport::new(config)?.into(),
            url,
            warehouse: config.optional("warehouse").map(Into::into),
            sign_in: config.is_set("clientId").then(|| (endpoint, form.finish())),
            authorization: config.optional("token").map(bearer).transpose()?.into(),
            signer,
            wants_credentials,
            base: RefCell::default(),
            encryption: RefCell::default(),
        }))
    }

    pub(crate) fn connect(&self) -> Result<(), Error> {
        self.base.take();
        let secure = self.sign_in.as_ref().map(|(url, _)| url).filter(|url| url.scheme() == "https");
        self.transport.borrow_mut().reset(secure.unwrap_or(&self.url))
    }

    pub(super) async fn get(&self, path: &[&str], query: &str) -> Result<Reply, Error> {
        let mut url = self.url_of(path).await?;
        url.set_query(Some(query));
        self.send(&url, None, MAX_REPLY_BYTES).await
    }

    pub(super) async fn post(&self, path: &[&str], body: &Value) -> Result<Reply, Error> {
        self.send(&self.url_of(path).await?, Some(body), MAX_REPLY_BYTES).await
    }

    /// Like [`post`](Self::post), but a long answer is cut.
    pub(super) async fn update(&self, path: &[&str], body: &Value) -> Result<Reply, Error> {
        self.send(&self.url_of(path).await?, Some(body), UPDATE_REPLY_BYTES).await
    }

    /// Adds the catalog's own settings for files to those of a table, which win.
    pub(super) fn with_defaults(&self, of_table: Vended) -> Vended {
        self.encryption.borrow().clone().into_iter().chain(of_table).collect()
    }

    async fn url_of(&self, path: &[&str]) -> Result<Url, Error> {
        let base = match self.base.take() {
            Some(base) => base,
            None => self.find_base().await?,
        };
        Ok(transport::join(self.base.borrow_mut().insert(base), path))
    }

    async fn find_base(&self) -> Result<Url, Error> {
        let mut url = transport::join(&self.url, &["config"]);
        if let Some(warehouse) = &self.warehouse {
            url.query_pairs_mut().append_pair("warehouse", warehouse);
        }
        let config: Value = self.send(&url, None, MAX_REPLY_BYTES).await?.successful()?.json()?;
        let prefix = ["overrides", "defaults"].iter().find_map(|part| config[part]["prefix"].as_str());
        let settings = ["defaults", "overrides"].into_iter().filter_map(|part| config[part].as_object()).flatten();
        let settings = settings.filter(|(name, _)| name.starts_with(ENCRYPTION_PREFIX));
        self.encryption
            .replace(settings.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.into()))).collect());
        // The prefix is escaped already.
        let mut base = self.url.clone();
        base.set_path(&format!("{}/{}", self.url.path(), prefix.unwrap_or_default()));
        Ok(base)
    }

    async fn send_once(&self, url: &Url, body: Option<&Value>, max_bytes: usize) -> Result<Reply, Error> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let (url, body) = (url.clone(), body.map(Value::to_string).unwrap_or_default().into_bytes());
        let send = |mut request: RequestBuilder| {
            if self.wants_credentials {
                request = request.header("x-iceberg-access-delegation", "vended-credentials");
            }
            let request = request.header(CONTENT_TYPE, "application/json").timeout(REQUEST_TIME);
            transport::send_within(transport::authorized(request, self.authorization.borrow().as_ref()), max_bytes)
        };
        let Some(signer) = &self.signer else {
            let request = self.transport.borrow().request(method, url);
            return send(if body.is_empty() { request } else { request.body(body) }).await;
        };
        let credentials = signer.credentials().await?;
        let request = signer.request(&credentials, &self.transport.borrow(), method, url, &[], body)?;
        Ok(without_secret(send(request).await?, credentials.session_token()))
    }

    async fn send(&self, url: &Url, body: Option<&Value>, max_bytes: usize) -> Result<Reply, Error> {
        let send = async || self.send_once(url, body, max_bytes).await;
        let Some((endpoint, form)) = self.sign_in.clone() else { return send().await };
        let has_token = self.authorization.borrow().is_some();
        if has_token {
            let reply = send().await?;
            // The specification also has 419 for a token that has expired.
            if reply.status != StatusCode::UNAUTHORIZED && reply.status != 419 {
                return Ok(reply);
            }
        }
        let sign_in = self.transport.borrow().request(Method::POST, endpoint).body(form).timeout(REQUEST_TIME);
        let reply = transport::send(sign_in.header(CONTENT_TYPE, "application/x-www-form-urlencoded")).await?;
        // The answer is not quoted, because it may have a token.
        let token = reply.json::<Value>().ok().and_then(|answer| bearer(answer["access_token"].as_str()?).ok());
        let refused = || Error::Unavailable(format!("cannot sign in to the catalog: {} and no token", reply.status));
        self.authorization.replace(Some(token.ok_or_else(refused)?));
        send().await
    }
}

fn bearer(token: &str) -> Result<HeaderValue, InvalidConfig> {
    transport::secret_header("token", &format!("Bearer {token}"))
}
