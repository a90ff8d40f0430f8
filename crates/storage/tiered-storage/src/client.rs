//! Builds the `object_store` client of each driver.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_credentials::Chain;
use ledger::ErrorChain;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpClient, HttpConnector, HttpRequest, HttpRequestBody};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};
use reqwest::{StatusCode, Url};
use runtime::Backoff;

use crate::aws;
use crate::settings::{Credentials, Driver, Location};
use crate::throttling::PatientConnector;
use crate::unfinished::{Signer, Unfinished};

/// The retries of one request. If three requests in ten fail, one in six million fails every time.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(50), max_backoff: Duration::from_secs(1), base: 2.0 },
    max_retries: 12,
    retry_timeout: Duration::from_secs(30),
};

/// The time for one attempt, which transfers at most one part.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The connection to one bucket or directory.
pub(crate) struct Client {
    pub objects: Arc<dyn ObjectStore>,
    pub unfinished: Unfinished,
}

/// Wraps an error that does not come from `object_store`.
pub(crate) fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic { store: "store", source: error.into() }
}

impl Client {
    /// Wraps a store whose unfinished uploads need no removal.
    pub(crate) fn of(objects: Arc<dyn ObjectStore>) -> Client {
        Client { objects, unfinished: Unfinished::Expiring }
    }

    /// Builds a client. This reads files, but contacts no server.
    pub(crate) fn new(location: &Location, credentials: &Credentials) -> object_store::Result<Client> {
        // This fails only if the process has a provider already.
        #[expect(deprecated, reason = "`ring` is the one cryptographic library, as in the crate `tls`")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let is_plaintext = location.endpoint.starts_with("http://");
        let options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT).with_allow_http(is_plaintext);
        let mut client = match location.driver {
            Driver::AwsS3 | Driver::S3 | Driver::Aliyun => s3(location, credentials, options),
            Driver::Google => google(location, credentials, options),
            Driver::Azure => azure(location, options),
            Driver::Directory => {
                let path = PathBuf::from(location.endpoint.trim_start_matches("file://"));
                let objects = Arc::new(LocalFileSystem::new_with_prefix(&path)?.with_fsync(true));
                Ok(Client { objects, unfinished: Unfinished::Files(path.join(&location.prefix)) })
            }
        }?;
        if !location.prefix.is_empty() {
            client.objects = Arc::new(PrefixStore::new(client.objects, location.prefix.as_str()));
        }
        Ok(client)
    }
}

fn s3(location: &Location, credentials: &Credentials, mut options: ClientOptions) -> object_store::Result<Client> {
    let region = if location.region.is_empty() { "us-east-1" } else { &location.region };
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    let is_virtual_host = location.driver == Driver::Aliyun;
    let endpoint = match location.endpoint.as_str() {
        "" => format!("https://s3.{region}.{domain}"),
        endpoint if is_virtual_host => endpoint.replacen("://", &format!("://{}.", location.bucket), 1),
        endpoint => endpoint.to_owned(),
    };
    let bucket_url = if is_virtual_host { endpoint.clone() } else { format!("{endpoint}/{}", location.bucket) };
    let chain = Chain::new(aws::given_key(location.driver, credentials));
    if chain.has_key() && credentials.role.is_none() && endpoint.starts_with("http://") {
        // No TLS is needed, and a container image may have no certificates.
        options = options.with_no_system_certificates(true);
    }
    let http = PatientConnector.connect(&options)?;
    let mut builder = AmazonS3Builder::from_env()
        .with_client_options(options)
        .with_retry(RETRY)
        .with_http_connector(PatientConnector)
        .with_config(AmazonS3ConfigKey::S3Endpoint, endpoint.clone())
        .with_virtual_hosted_style_request(is_virtual_host)
        .with_region(region)
        .with_bucket_name(&location.bucket)
        .with_disable_bulk_delete(true);
    let is_amazon = Url::parse(&endpoint).is_ok_and(|url| url.host_str().is_some_and(|host| host.ends_with(domain)));
    // A bucket with Object Lock refuses uploads without a checksum. Some other servers that speak S3 refuse those with
    // one, so they get it only with `AWS_CHECKSUM_ALGORITHM`. Signing computes the SHA-256 anyway.
    if is_amazon && builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let mut store = chain.build(builder.clone())?;
    if let Some(role) = credentials.role.clone() {
        // Other servers that speak S3 answer STS requests at the same address.
        let usual = if is_amazon { format!("https://sts.{region}.{domain}") } else { endpoint };
        let sts = std::env::var("AWS_ENDPOINT_URL_STS").unwrap_or(usual);
        let assumed = aws::AssumedRole::new(store.credentials().clone(), role, sts, region.to_owned(), http.clone());
        store = builder.with_credentials(Arc::new(assumed) as AwsCredentialProvider).build()?;
    }
    let signer = Signer::Aws { credentials: store.credentials().clone(), region: region.to_owned() };
    let store = Arc::new(store);
    let folder = location.prefix.clone();
    Ok(Client { objects: store.clone(), unfinished: Unfinished::Multipart { store, bucket_url, folder, signer, http } })
}

fn google(location: &Location, credentials: &Credentials, options: ClientOptions) -> object_store::Result<Client> {
    let endpoint = if location.endpoint.is_empty() { "https://storage.googleapis.com" } else { &location.endpoint };
    let http = PatientConnector.connect(&options)?;
    let builder = match &credentials.key_file {
        Some(file) => GoogleCloudStorageBuilder::new().with_service_account_path(file),
        None => GoogleCloudStorageBuilder::from_env(),
    };
    let builder = builder
        .with_client_options(options)
        .with_retry(RETRY)
        .with_http_connector(PatientConnector)
        .with_base_url(endpoint);
    let store = Arc::new(builder.with_bucket_name(&location.bucket).build()?);
    let (bucket_url, signer) = (format!("{endpoint}/{}", location.bucket), Signer::Google(store.credentials().clone()));
    let folder = location.prefix.clone();
    Ok(Client { objects: store.clone(), unfinished: Unfinished::Multipart { store, bucket_url, folder, signer, http } })
}

fn azure(location: &Location, options: ClientOptions) -> object_store::Result<Client> {
    let mut builder = MicrosoftAzureBuilder::from_env()
        .with_client_options(options)
        .with_retry(RETRY)
        .with_http_connector(PatientConnector);
    // This is the name that Pulsar reads. The library knows Pulsar's name for the key.
    if let Ok(account) = std::env::var("AZURE_STORAGE_ACCOUNT") {
        builder = builder.with_account(account);
    }
    if !location.endpoint.is_empty() {
        builder = builder.with_endpoint(location.endpoint.clone());
    }
    Ok(Client::of(Arc::new(builder.with_container_name(&location.bucket).build()?)))
}

/// Sends a GET request that `object_store` has no call for, with retries. Returns the status and the body.
pub(crate) async fn get(
    http: &HttpClient,
    url: &Url,
    sign: &(dyn Fn(&mut HttpRequest) -> object_store::Result<()> + Sync),
) -> object_store::Result<(StatusCode, String)> {
    let deadline = tokio::time::Instant::now() + RETRY.retry_timeout;
    let mut backoff = Backoff::new(RETRY.backoff.init_backoff, RETRY.backoff.max_backoff);
    let mut retries = 0..RETRY.max_retries;
    loop {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = url.as_str().parse().map_err(other)?;
        sign(&mut request)?;
        let answer = async {
            let response = http.execute(request).await?;
            let status = response.status();
            response.into_body().bytes().await.map(|body| (status, String::from_utf8_lossy(&body).into_owned()))
        };
        let answer = answer.await.map_err(|error| other(ErrorChain(&error).to_string()));
        let is_settled = answer.as_ref().is_ok_and(|(status, _)| !matches!(status.as_u16(), 408 | 429 | 500 | 502..));
        if is_settled || retries.next().is_none() || tokio::time::Instant::now() > deadline {
            return answer;
        }
        backoff.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_to_amazon_have_a_checksum() {
        for (endpoint, expected) in [("", "checksum: Some(SHA256)"), ("http://127.0.0.1:1", "checksum: None")] {
            let (bucket, region, endpoint) = ("b".to_owned(), "eu-west-1".to_owned(), endpoint.to_owned());
            let location = Location { driver: Driver::AwsS3, bucket, region, endpoint, prefix: String::new() };
            let credentials = Credentials { key: Some(("id".into(), "secret".into())), ..Credentials::default() };
            // The library shows its settings in no other way.
            let client = format!("{:?}", Client::new(&location, &credentials).unwrap().objects);
            assert!(client.contains(expected), "{location:?} lacks `{expected}`");
        }
    }
}
