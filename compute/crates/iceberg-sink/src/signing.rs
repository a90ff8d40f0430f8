//! Signs requests with Amazon's Signature Version 4.

use std::rc::Rc;

use aws_credential_types::Credentials;
use aws_credentials::Machine;
use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings, UriPathNormalizationMode,
    sign,
};
use aws_sigv4::sign::v4::SigningParams;
use connector::{Config, Error};
use reqwest::{Method, RequestBuilder};
use url::Url;
use web_connectors::transport::{Reply, Transport};

#[derive(Clone)]
pub(crate) struct Signer {
    pub service: String,
    pub region: String,
    pub source: Source,
}

/// Where the credentials come from.
#[derive(Clone)]
pub(crate) enum Source {
    Fixed(Credentials),
    Machine(Rc<Machine>),
}

impl Signer {
    /// Returns the signer with the credentials that the configuration names, if it names any.
    pub(crate) fn of(config: &Config, service: &str) -> Option<Self> {
        let region = config.text("region");
        let source = if config.bool("useMachineCredentials") {
            config.need_aws_credentials();
            Source::Machine(Rc::new(Machine::new(region)))
        } else {
            let (key, secret) = (config.optional("accessKeyId")?, config.optional("secretAccessKey")?);
            let token = config.optional("sessionToken").map(Into::into);
            Source::Fixed(Credentials::new(key, secret, token, None, "configuration"))
        };
        Some(Signer { service: service.into(), region: region.into(), source })
    }

    pub(crate) async fn credentials(&self) -> Result<Credentials, Error> {
        match &self.source {
            Source::Fixed(credentials) => Ok(credentials.clone()),
            Source::Machine(machine) => {
                let missing = |error| Error::unavailable("cannot get the machine's AWS credentials", &error);
                let found = machine.credential().await.map_err(missing)?;
                Ok(Credentials::new(&found.key_id, &found.secret_key, found.token.clone(), None, "machine"))
            }
        }
    }

    pub(crate) fn request(
        &self,
        credentials: &Credentials,
        transport: &Transport,
        method: Method,
        url: Url,
        headers: &[(String, String)],
        body: Vec<u8>,
    ) -> Result<RequestBuilder, Error> {
        let failed = |error: &dyn std::error::Error| Error::unavailable("cannot sign the request", error);
        let mut settings = SigningSettings::default();
        settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        if self.service == "s3" {
            settings.percent_encoding_mode = PercentEncodingMode::Single;
            settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        }
        let identity = credentials.clone().into();
        let params = SigningParams::builder().identity(&identity).region(&self.region).name(&self.service);
        let params = params.time(crate::now()).settings(settings).build().map_err(|error| failed(&error))?;
        let pairs = headers.iter().map(borrowed);
        let signable = SignableRequest::new(method.as_str(), url.as_str(), pairs, SignableBody::Bytes(&body));
        let signed = sign(signable.map_err(|error| failed(&error))?, &params.into()).map_err(|error| failed(&error))?;
        let mut request = transport.request(method, url).header(reqwest::header::CONTENT_LENGTH, body.len());
        for (name, value) in headers.iter().map(borrowed).chain(signed.output().headers()) {
            request = request.header(name, value);
        }
        Ok(request.body(body))
    }
}

fn borrowed((name, value): &(String, String)) -> (&str, &str) {
    (name, value)
}

/// Masks a secret in an error that quotes its request. The status masks only the secrets of the configuration.
pub(crate) fn without_secret(mut reply: Reply, secret: Option<&str>) -> Reply {
    if let Some(secret) = secret.filter(|secret| !secret.is_empty())
        && !reply.status.is_success()
    {
        reply.body = String::from_utf8_lossy(&reply.body).replace(secret, "********").into_bytes();
    }
    reply
}
