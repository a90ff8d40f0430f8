//! Parses credentials in the form that Pulsar's tools and configuration files use: a plugin class name and a parameter
//! string.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use serde_json::Value;
use thiserror::Error;

use super::oauth2::OAuth2;
use super::{AuthMethod, Credentials, TokenSource};

/// An error in an authentication plugin's name or parameters. It never includes parameter values, because they are
/// secret.
#[derive(Debug, Error)]
pub enum PluginError {
    #[error("unknown authentication plugin `{plugin}`: expected token, basic, tls or oauth2, or their classes")]
    Unknown { plugin: String },
    #[error("{plugin} uses Java key stores, which are not supported: {hint}")]
    KeyStore { plugin: String, hint: &'static str },
    #[error("the parameters of `{plugin}` lack {missing}: expected {expected}")]
    Missing { plugin: &'static str, missing: &'static str, expected: &'static str },
    #[error("the parameter {name} of `{plugin}` is not supported: {hint}")]
    Parameter { plugin: &'static str, name: String, hint: &'static str },
    #[error("the parameter {name} of `{plugin}` is wrong: expected {expected}")]
    Value { plugin: &'static str, name: &'static str, expected: &'static str },
    #[error("cannot set up TLS for the OAuth2 issuer")]
    Tls(#[from] tls::TlsError),
}

const TOKEN: &str = "a token, file:///PATH, env:NAME, exec:PROGRAM ARGUMENT… or {\"token\":\"…\"}";
const BASIC: &str = "{\"userId\":\"…\",\"password\":\"…\"}";
const TLS: &str = "tlsCertFile:/PATH,tlsKeyFile:/PATH";

impl Credentials {
    /// Builds credentials from a plugin and its parameter string. `plugin` is Pulsar's class name or a short name
    /// (`token`, `basic`, `tls`, `oauth2`); if it is empty, there are no credentials.
    ///
    /// # Errors
    /// [`PluginError`] if the parameters are invalid. Unsupported plugins and parameters are rejected instead of
    /// ignored.
    pub fn from_plugin(plugin: &str, params: &str) -> Result<Self, PluginError> {
        let params = params.trim();
        let class = plugin.trim().rsplit('.').next().unwrap_or_default();
        let auth_method = match class.to_ascii_lowercase().as_str() {
            "" | "none" | "authenticationdisabled" => AuthMethod::Nothing,
            "token" | "authenticationtoken" => AuthMethod::Token(token(params)?),
            "basic" | "authenticationbasic" => {
                let params = pairs(params);
                let value = |missing: &'static str| {
                    let lacking = || PluginError::Missing { plugin: "basic", missing, expected: BASIC };
                    params.get(missing).cloned().ok_or_else(lacking)
                };
                AuthMethod::Basic { user: value("userId")?, password: value("password")? }
            }
            "tls" | "authenticationtls" => {
                let params = pairs(params);
                let file = |missing: &'static str| {
                    let lacking = || PluginError::Missing { plugin: "tls", missing, expected: TLS };
                    params.get(missing).filter(|path| !path.is_empty()).map(PathBuf::from).ok_or_else(lacking)
                };
                AuthMethod::Certificate(tls::Identity { certificates: file("tlsCertFile")?, key: file("tlsKeyFile")? })
            }
            "oauth2" | "authenticationoauth2" => AuthMethod::OAuth2(Box::new(OAuth2::new(&pairs(params))?)),
            "authenticationkeystoretls" => {
                let hint = "convert the certificate and key to PEM (`keytool -importkeystore … -deststoretype PKCS12`, then `openssl pkcs12 -nodes`), and use the `tls` authentication plugin";
                return Err(PluginError::KeyStore { plugin: plugin.to_owned(), hint });
            }
            _ => return Err(PluginError::Unknown { plugin: plugin.to_owned() }),
        };
        Ok(auth_method.into())
    }
}

fn token(params: &str) -> Result<TokenSource, PluginError> {
    let lacking = || PluginError::Missing { plugin: "token", missing: "a token", expected: TOKEN };
    let source = match params.split_once(':') {
        Some(("file", path)) => TokenSource::File(file(path)),
        Some(("token", token)) => TokenSource::Text(token.to_owned()),
        Some(("env", name)) => TokenSource::Variable(name.to_owned()),
        Some(("exec", command)) => {
            let command: Vec<String> = command.split_whitespace().map(str::to_owned).collect();
            if command.is_empty() {
                return Err(lacking());
            }
            TokenSource::Program(command)
        }
        _ if params.starts_with('{') => TokenSource::Text(pairs(params).remove("token").ok_or_else(lacking)?),
        _ => TokenSource::Text(params.to_owned()),
    };
    match &source {
        TokenSource::Text(token) if token.trim().is_empty() => Err(lacking()),
        _ => Ok(source),
    }
}

/// Converts the part of a URL after `file:` to a path. The leading `//` is optional.
pub(super) fn file(path: &str) -> PathBuf {
    let bytes = http_client::unescaped(path.strip_prefix("//").unwrap_or(path));
    OsString::from_vec(bytes).into()
}

/// Parses a JSON object or a list of the form `key:value,key:value`.
fn pairs(params: &str) -> BTreeMap<String, String> {
    if let Ok(Value::Object(values)) = serde_json::from_str(params) {
        let text = |value: Value| match value {
            Value::String(text) => text,
            other => other.to_string(),
        };
        return values.into_iter().map(|(key, value)| (key, text(value))).collect();
    }
    let pairs = params.split(',').filter_map(|pair| pair.split_once(':'));
    pairs.map(|(key, value)| (key.trim().to_owned(), value.to_owned())).collect()
}
