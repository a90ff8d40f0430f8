//! Credentials as the original's tools and files spell them: the name of a class, and a text that the class understands.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use serde_json::Value;
use thiserror::Error;

use super::oauth2::OAuth2;
use super::{Credentials, Proof, TokenSource};

/// Why a plugin and its parameters make no credentials. Never repeats the parameters: they are secret.
#[derive(Debug, Error)]
pub enum PluginError {
    #[error(
        "`{plugin}` is not an authentication that is known here: expected token, basic, tls or oauth2, or their classes"
    )]
    Unknown { plugin: String },
    #[error("{plugin} reads key stores, which are not read here: {way_out}")]
    KeyStore { plugin: String, way_out: &'static str },
    #[error("the parameters of `{plugin}` lack {missing}: expected {expected}")]
    Missing { plugin: &'static str, missing: &'static str, expected: &'static str },
    #[error("the parameter {name} of `{plugin}` is not supported: {way_out}")]
    Parameter { plugin: &'static str, name: String, way_out: &'static str },
    #[error("the parameter {name} of `{plugin}` is wrong: expected {expected}")]
    Value { plugin: &'static str, name: &'static str, expected: &'static str },
    #[error("cannot speak TLS with the issuer")]
    Tls(#[from] tls::TlsError),
}

const TOKEN: &str = "a token, file:///PATH, env:NAME, exec:PROGRAM ARGUMENT… or {\"token\":\"…\"}";
const BASIC: &str = "{\"userId\":\"…\",\"password\":\"…\"}";
const TLS: &str = "tlsCertFile:/PATH,tlsKeyFile:/PATH";

impl Credentials {
    /// `plugin`: the original's class or its short name (`token`, `basic`, `tls`, `oauth2`); empty: no credentials. `params`: what
    /// that class reads.
    ///
    /// # Errors
    /// [`PluginError`]: what is not supported is refused, so that nobody counts on it.
    pub fn from_plugin(plugin: &str, params: &str) -> Result<Self, PluginError> {
        let params = params.trim();
        let class = plugin.trim().rsplit('.').next().unwrap_or_default();
        let proof = match class.to_ascii_lowercase().as_str() {
            "" | "none" | "authenticationdisabled" => Proof::Nothing,
            "token" | "authenticationtoken" => Proof::Token(token(params)?),
            "basic" | "authenticationbasic" => {
                let params = pairs(params);
                let value = |missing: &'static str| {
                    let lacking = || PluginError::Missing { plugin: "basic", missing, expected: BASIC };
                    params.get(missing).cloned().ok_or_else(lacking)
                };
                Proof::Basic { user: value("userId")?, password: value("password")? }
            }
            "tls" | "authenticationtls" => {
                let params = pairs(params);
                let file = |missing: &'static str| {
                    let lacking = || PluginError::Missing { plugin: "tls", missing, expected: TLS };
                    params.get(missing).filter(|path| !path.is_empty()).map(PathBuf::from).ok_or_else(lacking)
                };
                Proof::Certificate(tls::Identity { certificates: file("tlsCertFile")?, key: file("tlsKeyFile")? })
            }
            "oauth2" | "authenticationoauth2" => Proof::OAuth2(Box::new(OAuth2::new(&pairs(params))?)),
            "authenticationkeystoretls" => {
                let way_out = "write certificate and key as PEM (`keytool -importkeystore … -deststoretype PKCS12`, then `openssl pkcs12 \
                               -nodes`), and use the authentication tls";
                return Err(PluginError::KeyStore { plugin: plugin.to_owned(), way_out });
            }
            _ => return Err(PluginError::Unknown { plugin: plugin.to_owned() }),
        };
        Ok(proof.into())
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

/// What follows `file:`, with two slashes or without.
pub(super) fn file(path: &str) -> PathBuf {
    let bytes = http_client::unescaped(path.strip_prefix("//").unwrap_or(path));
    OsString::from_vec(bytes).into()
}

/// A JSON object, or `key:value,key:value`.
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
