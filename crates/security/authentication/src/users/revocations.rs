//! The revoked tokens of a role, and their node `/hulse/revocations-1/role-<name>`. Another format gets another root.

use std::collections::BTreeMap;

use cluster_version::{ClusterVersion, Feature};
use metadata::Mirrored;
use serde::{Deserialize, Serialize};

use super::{name_in, node_name, warn_of_unreadable};
use crate::token::{encode, unix_ms};
use crate::validity::{Proof, TokenProof};
use crate::{Identity, UserError};

const PREFIX: &str = "role-";

const MAX_TOKENS: usize = 1000;

/// A revoked token is remembered for a day after its expiry, because the clocks of servers differ.
const KEPT_AFTER_EXPIRY_MS: u64 = 24 * 3600 * 1000;

/// Which tokens of one role are refused. Times are in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revocations {
    /// A token without the claim `iat` counts as older than any time.
    issued_before: Option<u64>,
    /// The expiry of each token, by its [`TokenProof::digest`] in Base64.
    tokens: BTreeMap<String, Option<u64>>,
}

impl Revocations {
    /// An earlier time than the stored one changes nothing.
    pub fn revoke_before(&mut self, time_ms: u64) {
        self.issued_before = self.issued_before.max(Some(time_ms));
    }

    /// Revokes the token that [`Authenticator::holder_of`](crate::Authenticator::holder_of) has verified.
    pub fn revoke_token(&mut self, holder: &Identity) -> Result<(), UserError> {
        let Proof::Token(token) = &holder.proof else { return Err(UserError::Invalid("this is not a JWT".into())) };
        self.tokens.insert(encode(&token.digest.0), holder.expires.map(unix_ms));
        if self.tokens.len() > MAX_TOKENS {
            return Err(UserError::Conflict(
                "too many single tokens of the role are revoked: revoke all before a time",
            ));
        }
        Ok(())
    }

    pub(crate) fn check(&self, token: &TokenProof) -> Result<(), &'static str> {
        match (self.issued_before, token.issued_ms) {
            _ if self.tokens.contains_key(&encode(&token.digest.0)) => Err("the token is revoked"),
            (Some(limit), Some(issued)) if issued < limit => Err("the token is revoked"),
            (Some(_), None) => Err(
                "the role's earlier tokens are revoked, and this one has no claim `iat`: create it with --issued-at",
            ),
            _ => Ok(()),
        }
    }

    pub(crate) fn forget_expired(&mut self, now_ms: u64) {
        self.tokens.retain(|_, expiry| expiry.is_none_or(|at_ms| now_ms.saturating_sub(at_ms) < KEPT_AFTER_EXPIRY_MS));
    }

    pub(super) fn encode(&self, in_force: ClusterVersion) -> Result<Vec<u8>, UserError> {
        in_force.require(Feature::Revocations, "revoking tokens")?;
        Ok(serde_json::to_vec(self).expect("a struct of strings and numbers encodes"))
    }
}

impl Mirrored for Revocations {
    const ROOT: &str = "/hulse/revocations-1";

    fn node_name(role: &str) -> String {
        node_name(PREFIX, role)
    }

    fn key_of(node_name: &str) -> Option<String> {
        name_in(PREFIX, node_name)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    fn unreadable(path: &str) -> Option<Self> {
        warn_of_unreadable(path);
        Some(Self { issued_before: Some(u64::MAX), tokens: BTreeMap::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validity::Fingerprint;

    /// The digest is that of `abc`.
    const GOLDEN: &str = r#"{"issuedBefore":1000,"tokens":{"ungWv48Bz-pBQUDeXa4iI7ADYaOWF3qctBD_YfIAFa0":5000}}"#;

    #[test]
    fn golden_revocations_refuse_their_tokens() {
        let mut revocations = Revocations::decode(GOLDEN.as_bytes()).unwrap();
        revocations.revoke_before(10);
        revocations.forget_expired(6000);
        assert_eq!(revocations.encode(ClusterVersion::V0_7).unwrap(), GOLDEN.as_bytes());
        assert!(revocations.encode(ClusterVersion::V0_6).is_err());
        for (signed, issued_ms, is_valid) in
            [("abc", Some(2000), false), ("x", Some(1000), true), ("x", Some(999), false), ("x", None, false)]
        {
            let token = TokenProof { digest: Fingerprint::of(signed.as_bytes()), issued_ms, key: None };
            assert_eq!(revocations.check(&token).is_ok(), is_valid, "{signed} {issued_ms:?}");
            assert!(Revocations::unreadable("/").unwrap().check(&token).is_err());
        }
        revocations.forget_expired(5000 + KEPT_AFTER_EXPIRY_MS);
        assert!(revocations.tokens.is_empty());
    }
}
