//! The headers of S3's server-side encryption. No I/O.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use md5::{Digest as _, Md5};

/// The values of Iceberg's property `s3.sse.type`.
pub(crate) const TYPES: &[&str] = &["none", "s3", "kms", "dsse-kms", "custom"];

const ENCRYPTION: &str = "x-amz-server-side-encryption";
const CUSTOM_KEY_BYTES: usize = 32;

#[derive(Clone, Default)]
pub(crate) enum Encryption {
    /// The bucket's default applies.
    #[default]
    None,
    /// The store has the key: its own, or one in KMS.
    Managed { algorithm: &'static str, key_id: Option<String> },
    /// Each request carries the key. Both fields are Base64.
    Custom { key: String, digest: String },
}

/// What a request does with an object.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Access {
    Read,
    Write,
    /// It is the source of a copy.
    Copy,
}

impl Encryption {
    /// `kind` is one of [`TYPES`]. The error never quotes the key.
    pub(crate) fn new(kind: &str, key: Option<&str>) -> Result<Self, &'static str> {
        let key = key.map(str::trim).filter(|key| !key.is_empty());
        if key.is_some_and(|key| !key.bytes().all(|byte| byte.is_ascii_graphic())) {
            return Err("the key has a character that an HTTP header cannot have");
        }
        let kms = |algorithm| Encryption::Managed { algorithm, key_id: key.map(Into::into) };
        Ok(match kind.trim().to_lowercase().as_str() {
            "none" => Encryption::None,
            "s3" => Encryption::Managed { algorithm: "AES256", key_id: None },
            "kms" => kms("aws:kms"),
            "dsse-kms" => kms("aws:kms:dsse"),
            "custom" => {
                let bytes = key.and_then(|key| BASE64_STANDARD.decode(key).ok());
                let bytes = bytes.filter(|bytes| bytes.len() == CUSTOM_KEY_BYTES);
                let bytes = bytes.ok_or("the type `custom` needs a key of 32 bytes in Base64")?;
                Encryption::Custom { key: BASE64_STANDARD.encode(&bytes), digest: digest(&bytes) }
            }
            _ => return Err("the type must be none, s3, kms, dsse-kms or custom"),
        })
    }

    pub(crate) fn headers(&self, access: Access) -> Vec<(String, String)> {
        match self {
            // S3 refuses these headers in a read.
            Encryption::Managed { algorithm, key_id } if access == Access::Write => {
                let key_id = key_id.clone().map(|id| (format!("{ENCRYPTION}-aws-kms-key-id"), id));
                [(ENCRYPTION.to_owned(), (*algorithm).to_owned())].into_iter().chain(key_id).collect()
            }
            Encryption::None | Encryption::Managed { .. } => Vec::new(),
            Encryption::Custom { key, digest } => {
                let prefix =
                    if access == Access::Copy { "x-amz-copy-source-server-side-encryption" } else { ENCRYPTION };
                let parts = [("algorithm", "AES256"), ("key", key.as_str()), ("key-md5", digest.as_str())];
                parts.map(|(name, value)| (format!("{prefix}-customer-{name}"), value.to_owned())).into()
            }
        }
    }

    pub(crate) fn secret(&self) -> Option<&str> {
        if let Encryption::Custom { key, .. } = self { Some(key) } else { None }
    }
}

/// Returns the MD5 in Base64, as S3's headers have it.
pub(crate) fn digest(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(Md5::digest(bytes))
}
