//! Signed requests to one bucket. Credentials come from the configuration or the catalog. Those of the machine
//! are used only on request and with the operator's consent, because its rights are not those of the sink's creator.

use std::cell::RefCell;
use std::collections::BTreeMap;

use aws_credential_types::Credentials;
use connector::{Config, Error, InvalidConfig, Key};
use reqwest::{Method, StatusCode};
use url::Url;
use web_connectors::transport::{self, Reply, Transport};

use crate::encryption::{self, Access, Encryption};
use crate::signing::{Signer, Source, without_secret};

pub(crate) const KEYS: &[Key] = &[
    Key::text("bucket", "The bucket of S3 that has the files."),
    Key::text("region", "The bucket's region.").default("us-east-1"),
    Key::text("endpoint", "The URL of the object store, if it is not Amazon's."),
    Key::text("accessKeyId", "The access key. Without one, the sink asks the catalog for credentials.").secret(),
    Key::text("secretAccessKey", "Its secret.").secret(),
    Key::text("sessionToken", "The token of temporary credentials.").secret(),
    Key::bool(
        "useMachineCredentials",
        "Whether the sink uses the AWS credentials of its machine, such as a role, instead of an access key.",
    )
    .default("false"),
    Key::choice(
        "sseType",
        encryption::TYPES,
        "The server-side encryption of new files. By default, that which the catalog names.",
    ),
    Key::text("sseKey", "For `kms` and `dsse-kms`, the id or ARN of the key. For `custom`, the AES-256 key in Base64.")
        .secret(),
];

/// How the names of a catalog's properties for server-side encryption begin.
pub(crate) const ENCRYPTION_PREFIX: &str = "s3.sse.";

const OWN_CREDENTIALS: &str = "`accessKeyId` and `secretAccessKey`, or `useMachineCredentials`";

/// The properties that a catalog sends with a table, such as `s3.access-key-id`.
pub(crate) type Vended = BTreeMap<String, String>;

pub(crate) struct Bucket {
    pub is_vended: bool,
    name: String,
    /// Without one, the bucket is at Amazon, in the signer's region.
    endpoint: Option<Url>,
    region: String,
    signer: RefCell<Option<Signer>>,
    encryption: RefCell<Encryption>,
    /// The configuration names the encryption, so the catalog's does not count.
    has_own_encryption: bool,
    transport: Transport,
}

impl Bucket {
    pub(crate) fn new(config: &Config) -> Result<Option<Self>, InvalidConfig> {
        let Some(name) = config.optional("bucket") else {
            let keys = [
                "region",
                "endpoint",
                "accessKeyId",
                "secretAccessKey",
                "sessionToken",
                "useMachineCredentials",
                "sseType",
                "sseKey",
            ];
            return keys
                .iter()
                .find(|key| config.is_set(key))
                .map_or(Ok(None), |key| Err(format!("`{key}` needs `bucket`").into()));
        };
        let region = config.text("region");
        if name.contains('/') || region.contains('/') || escaped(name) != name || escaped(region) != region {
            return Err("the keys `bucket` and `region` must be plain names".into());
        }
        let signer = Signer::of(config, "s3");
        let has_part = ["accessKeyId", "secretAccessKey", "sessionToken"].iter().any(|key| config.is_set(key));
        if has_part && config.bool("useMachineCredentials") {
            return Err("give either an access key or `useMachineCredentials`".into());
        }
        if signer.is_none() && (has_part || !config.is_set("catalogUri")) {
            return Err(format!("a bucket needs {OWN_CREDENTIALS}, or a catalog that vends credentials").into());
        }
        let (kind, key) = (config.optional("sseType").unwrap_or("none"), config.optional("sseKey"));
        if key.is_some() && matches!(kind, "none" | "s3") {
            return Err("`sseKey` needs the `sseType` kms, dsse-kms or custom".into());
        }
        let encryption = Encryption::new(kind, key).map_err(|reason| format!("`sseKey` is invalid: {reason}"))?;
        let endpoint = config.optional("endpoint").map(|url| transport::parse_url("endpoint", url)).transpose()?;
        if endpoint.is_none() {
            amazon(region)?;
        }
        Ok(Some(Bucket {
            is_vended: signer.is_none(),
            name: name.into(),
            endpoint,
            region: region.into(),
            signer: RefCell::new(signer),
            encryption: RefCell::new(encryption),
            has_own_encryption: config.is_set("sseType"),
            transport: Transport::new(config)?,
        }))
    }

    pub(crate) fn connect(&mut self) -> Result<(), Error> {
        let url = self.url()?;
        self.transport.reset(&url)
    }

    /// Amazon answers a request for a bucket of another region with a redirect, so the host follows a vended region.
    fn url(&self) -> Result<Url, Error> {
        let signer = self.signer.borrow();
        let region = signer.as_ref().map_or(&self.region, |signer| &signer.region);
        let endpoint = self.endpoint.clone().map_or_else(|| amazon(region), Ok).map_err(Error::Unavailable)?;
        Ok(transport::join(&endpoint, &[&self.name]))
    }

    pub(crate) fn accept(&self, vended: &Vended) -> Result<(), Error> {
        if !self.has_own_encryption {
            let [kind, key] =
                ["type", "key"].map(|name| vended.get(&format!("{ENCRYPTION_PREFIX}{name}")).map(String::as_str));
            let invalid = |reason| {
                Error::Unavailable(format!("the catalog's `s3.sse.type` cannot be used: {reason}; set `sseType`"))
            };
            self.encryption.replace(Encryption::new(kind.unwrap_or("none"), key).map_err(invalid)?);
        }
        if !self.is_vended {
            return Ok(());
        }
        let [key, secret, token] =
            ["s3.access-key-id", "s3.secret-access-key", "s3.session-token"].map(|name| vended.get(name).cloned());
        let (key, secret) = key.zip(secret).ok_or_else(no_credentials)?;
        let is_plain = |region: &&String| region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        let region = ["s3.region", "client.region"].iter().find_map(|name| vended.get(*name)).filter(is_plain);
        self.signer.replace(Some(Signer {
            service: "s3".into(),
            region: region.unwrap_or(&self.region).clone(),
            source: Source::Fixed(Credentials::new(key, secret, token, None, "catalog")),
        }));
        Ok(())
    }

    /// `method` is `GET` or `HEAD`.
    pub(crate) async fn read(&self, method: Method, key: &str) -> Result<Reply, Error> {
        let headers = self.encryption.borrow().headers(Access::Read);
        self.send(method, key, &headers, Vec::new()).await
    }

    pub(crate) async fn put(
        &self,
        key: &str,
        mut headers: Vec<(String, String)>,
        body: Vec<u8>,
    ) -> Result<Reply, Error> {
        headers.extend(self.encryption.borrow().headers(Access::Write));
        // A bucket with Object Lock refuses an upload without a checksum. Of those, only MD5 is known to every store.
        headers.extend((!body.is_empty()).then(|| ("content-md5".to_owned(), encryption::digest(&body))));
        self.send(Method::PUT, key, &headers, body).await
    }

    async fn send(
        &self,
        method: Method,
        key: &str,
        headers: &[(String, String)],
        body: Vec<u8>,
    ) -> Result<Reply, Error> {
        let mut url = self.url()?;
        url.set_path(&format!("{}/{}", url.path(), escaped(key)));
        self.send_to(method, url, headers, body).await
    }

    async fn send_to(
        &self,
        method: Method,
        url: Url,
        headers: &[(String, String)],
        body: Vec<u8>,
    ) -> Result<Reply, Error> {
        let signer = self.signer.borrow().clone().ok_or_else(no_credentials)?;
        let credentials = signer.credentials().await?;
        let request = signer.request(&credentials, &self.transport, method, url, headers, body)?;
        let reply = transport::send(request.timeout(crate::REQUEST_TIME)).await?;
        Ok(without_secret(without_secret(reply, credentials.session_token()), self.encryption.borrow().secret()))
    }

    pub(crate) async fn exists(&self, key: &str) -> Result<bool, Error> {
        let reply = self.read(Method::HEAD, key).await?;
        // S3 answers 403 for a missing object unless the client may list the bucket.
        let is_missing = matches!(reply.status, StatusCode::NOT_FOUND | StatusCode::FORBIDDEN);
        if is_missing { Ok(false) } else { reply.successful().map(|_| true) }
    }

    /// Returns whether no object is below a directory.
    pub(crate) async fn is_unused(&self, directory: &str) -> Result<bool, Error> {
        let mut url = self.url()?;
        url.set_query(Some(&format!("list-type=2&max-keys=1&prefix={}/", escaped(directory))));
        let reply = self.send_to(Method::GET, url, &[], Vec::new()).await?.successful()?;
        Ok(reply.contains("</ListBucketResult>") && !reply.contains("<Contents>") && !reply.contains("Truncated>true"))
    }

    /// Moves an object, unless it is gone.
    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        if self.read(Method::HEAD, from).await?.status == StatusCode::NOT_FOUND {
            return Ok(());
        }
        let mut headers = self.encryption.borrow().headers(Access::Copy);
        headers.push(("x-amz-copy-source".into(), format!("/{}/{}", self.name, escaped(from))));
        let reply = self.put(to, headers, Vec::new()).await?.successful()?;
        // A copy can fail after its status was sent.
        if !reply.contains("</CopyObjectResult>") {
            return Err(Error::Unavailable(reply.describe()));
        }
        self.send(Method::DELETE, from, &[], Vec::new()).await?.successful().map(drop)
    }
}

fn amazon(region: &str) -> Result<Url, String> {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    Url::parse(&format!("https://s3.{region}.{domain}")).map_err(|_| format!("`{region}` is not the name of a region"))
}

fn no_credentials() -> Error {
    Error::Unavailable(format!("the catalog has vended no credentials for S3: give {OWN_CREDENTIALS}"))
}

/// Escapes a key in the one way that signatures allow.
fn escaped(key: &str) -> String {
    key.split('/').map(url_encoding::escaped).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use connector::json;

    use super::*;
    use crate::sink::SINK;

    /// No request is sent.
    #[test]
    fn a_vended_region_chooses_the_host_unless_there_is_an_endpoint() {
        for (endpoint, region, expected) in [
            (None, "eu-west-1", "https://s3.eu-west-1.amazonaws.com/b"),
            (None, "cn-north-1", "https://s3.cn-north-1.amazonaws.com.cn/b"),
            (None, "x.test/", "https://s3.us-east-1.amazonaws.com/b"),
            (Some("http://127.0.0.1:1"), "eu-west-1", "http://127.0.0.1:1/b"),
        ] {
            let configs =
                json!({"tableName": "a.t", "catalogUri": "http://127.0.0.1:1", "bucket": "b", "endpoint": endpoint});
            let bucket = Bucket::new(&Config::for_test(&SINK, configs).unwrap()).unwrap().unwrap();
            let vended = [("s3.access-key-id", "k"), ("s3.secret-access-key", "s"), ("client.region", region)];
            bucket.accept(&vended.map(|(name, value)| (name.into(), value.into())).into()).unwrap();
            assert_eq!(bucket.url().unwrap().as_str(), expected);
        }
    }
}
