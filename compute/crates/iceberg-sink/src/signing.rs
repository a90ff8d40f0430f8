//! Signs requests with Amazon's Signature Version 4.

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings, UriPathNormalizationMode,
    sign,
};
use aws_sigv4::sign::v4::SigningParams;
use connector::{Config, Error};
use reqwest::{Method, RequestBuilder};
use url::Url;
use web_connectors::transport::Transport;

#[derive(Clone)]
pub(crate) struct Signer {
    pub service: String,
    pub region: String,
    pub credentials: Credentials,
}

impl Signer {
    /// Returns the signer with the key of the configuration, if that has one.
    pub(crate) fn of(config: &Config, service: &str) -> Option<Self> {
        let (key, secret) = (config.optional("accessKeyId")?, config.optional("secretAccessKey")?);
        let token = config.optional("sessionToken").map(Into::into);
        let credentials = Credentials::new(key, secret, token, None, "configuration");
        Some(Signer { service: service.into(), region: config.text("region").into(), credentials })
    }

    pub(crate) fn request(
        &self,
        transport: &Transport,
        method: Method,
        url: Url,
        header: Option<(&str, &str)>,
        body: Vec<u8>,
    ) -> Result<RequestBuilder, Error> {
        let failed = |error: &dyn std::error::Error| Error::unavailable("cannot sign the request", error);
        let mut settings = SigningSettings::default();
        settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        if self.service == "s3" {
            settings.percent_encoding_mode = PercentEncodingMode::Single;
            settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        }
        let identity = self.credentials.clone().into();
        let params = SigningParams::builder().identity(&identity).region(&self.region).name(&self.service);
        let params = params.time(crate::now()).settings(settings).build().map_err(|error| failed(&error))?;
        let signable =
            SignableRequest::new(method.as_str(), url.as_str(), header.into_iter(), SignableBody::Bytes(&body));
        let signed = sign(signable.map_err(|error| failed(&error))?, &params.into()).map_err(|error| failed(&error))?;
        let mut request = transport.request(method, url).header(reqwest::header::CONTENT_LENGTH, body.len());
        for (name, value) in header.into_iter().chain(signed.output().headers()) {
            request = request.header(name, value);
        }
        Ok(request.body(body))
    }
}
