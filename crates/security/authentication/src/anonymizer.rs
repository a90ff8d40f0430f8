//! Pulsar's replacements for roles in logs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use ring::digest::{SHA256, digest};

/// Turns a role into the text that is logged for it.
#[derive(Clone, Copy, Debug)]
pub struct RoleAnonymizer(pub fn(&str) -> String);

impl RoleAnonymizer {
    /// Parses a value of `authenticationRoleLoggingAnonymizer`.
    pub fn from_name(name: &str) -> Option<Self> {
        match name.to_ascii_uppercase().as_str() {
            "NONE" => Some(Self(str::to_owned)),
            "REDACTED" => Some(Self(|_| "[REDACTED]".to_owned())),
            "SHA256" => Some(Self(|role| format!("SHA-256:{}", STANDARD.encode(digest(&SHA256, role.as_bytes()))))),
            "MD5" => Some(Self(|role| format!("MD5:{}", STANDARD.encode(Md5::digest(role))))),
            _ => None,
        }
    }
}
