//! Hulse's handshake on the bookie port, which establishes who answers and who may ask, and its metadata nodes.
//!
//! It travels in AUTH requests with the plugin name [`PLUGIN`]. A bookie that does not know it answers with another name.
//!
//! | Request | Response |
//! |---|---|
//! | Empty | A [`Greeting`] |
//! | [`PortKey::prove`] of that greeting, if it has a challenge | Empty |

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hmac::{Hmac, KeyInit as _, Mac as _};
use prost::Message;
use sha1::Sha1;

use crate::{BookieId, LedgersRoot};

/// Also the name of a property in the registration of every bookie that greets.
pub const PLUGIN: &str = "hulse-identity-1";

/// What a bookie says about itself on a new connection.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Greeting {
    /// The cluster's instance id.
    #[prost(string, tag = "1")]
    pub cluster: String,
    #[prost(string, tag = "2")]
    pub bookie: String,
    /// That of its [`Claim`], or 0 if it runs without metadata.
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    /// Random bytes if the client must authenticate, and otherwise empty.
    #[prost(bytes = "vec", tag = "4")]
    pub challenge: Vec<u8>,
}

/// Names the one directory that may serve under a bookie's id. Unlike the registration, it stays while the bookie is down.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claim {
    #[prost(string, tag = "1")]
    pub cluster: String,
    /// Every start raises it by compare-and-set, so two copies of a disk never have the same.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// The advertised `host:port`.
    #[prost(string, tag = "3")]
    pub address: String,
    /// Identifies the directory until its machine restarts. A copy has another value.
    #[prost(string, tag = "4")]
    pub directory: String,
    /// The newest cluster version that the process supports. Releases without a cluster version leave it empty.
    #[prost(string, tag = "5")]
    pub cluster_version: String,
}

/// What a client knows of the bookie that it wants to reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expectation {
    pub bookie: Option<BookieId>,
    pub cluster: Option<String>,
    /// The lowest generation that may still be current.
    pub generation: u64,
    /// False for Java bookies and earlier releases, which are known only by their address.
    pub greets: bool,
}

/// Why the answers on a connection would not be those of the expected bookie.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("a bookie answers that does not say who it is")]
    Anonymous,
    #[error("bookie {0:?} answers")]
    OtherBookie(String),
    #[error("a bookie of the cluster with instance id {0:?} answers")]
    OtherCluster(String),
    #[error("generation {found} of its disk answers, which generation {current} has replaced")]
    Replaced { found: u64, current: u64 },
}

/// The secret that admits a client to the bookies of one cluster. It is never sent to a bookie.
#[derive(Clone, PartialEq, Eq)]
pub struct PortKey(pub Bytes);

/// What a bearer token for the HTTP port of a bookie allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpRight {
    Metrics,
    /// The admin API and the metrics.
    Admin,
}

impl HttpRight {
    /// No [`Greeting`] begins with a zero byte, so a false bookie cannot make a client sign this.
    fn label(self) -> &'static [u8] {
        match self {
            HttpRight::Metrics => b"\0hulse-http-metrics-1",
            HttpRight::Admin => b"\0hulse-http-admin-1",
        }
    }
}

impl Greeting {
    pub fn parse(bytes: &[u8]) -> Option<Greeting> {
        Greeting::decode(bytes).ok().filter(|greeting| !greeting.bookie.is_empty())
    }

    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

impl Claim {
    pub fn path(root: &LedgersRoot, bookie: &BookieId) -> String {
        format!("{root}/underreplication/hulse-claims-1/{bookie}")
    }

    pub fn parse(bytes: &[u8]) -> Option<Claim> {
        Claim::decode(bytes).ok()
    }

    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

impl Expectation {
    /// `greeting` is `None` if the bookie does not know the handshake.
    pub fn check(&self, greeting: Option<&Greeting>) -> Result<(), Mismatch> {
        match greeting {
            None if self.greets => Err(Mismatch::Anonymous),
            Some(found) if self.cluster.as_ref().is_some_and(|cluster| *cluster != found.cluster) => {
                Err(Mismatch::OtherCluster(found.cluster.clone()))
            }
            Some(found) if self.bookie.as_ref().is_some_and(|bookie| bookie.0 != found.bookie) => {
                Err(Mismatch::OtherBookie(found.bookie.clone()))
            }
            Some(found) if found.generation < self.generation => {
                Err(Mismatch::Replaced { found: found.generation, current: self.generation })
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl PortKey {
    pub fn path(root: &LedgersRoot) -> String {
        format!("{root}/underreplication/hulse-port-key-1")
    }

    /// Signs an encoded greeting. The proof is valid for one connection to one bookie.
    pub fn prove(&self, greeting: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&self.mac(greeting).finalize().into_bytes())
    }

    /// Compares in constant time.
    pub fn accepts(&self, greeting: &[u8], proof: &[u8]) -> bool {
        self.mac(greeting).verify_slice(proof).is_ok()
    }

    /// Returns the bearer token for the HTTP ports of the cluster's bookies. It does not admit to the bookie port.
    pub fn http_token(&self, right: HttpRight) -> String {
        URL_SAFE_NO_PAD.encode(self.prove(right.label()))
    }

    /// Compares in constant time.
    pub fn accepts_http_token(&self, right: HttpRight, token: &str) -> bool {
        URL_SAFE_NO_PAD.decode(token).is_ok_and(|proof| self.accepts(right.label(), &proof))
    }

    fn mac(&self, greeting: &[u8]) -> Hmac<Sha1> {
        Hmac::<Sha1>::new_from_slice(&self.0).expect("HMAC takes a key of any length").chain_update(greeting)
    }
}

impl std::fmt::Debug for PortKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PortKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(cluster: &str, bookie: &str, generation: u64) -> Greeting {
        Greeting { cluster: cluster.into(), bookie: bookie.into(), generation, challenge: vec![9] }
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(Greeting::parse(b"\x0a\x01c\x12\x01b\x18\x07\x22\x01\x09"), Some(greeting("c", "b", 7)));
        let claim = Claim {
            cluster: "c".into(),
            generation: 7,
            address: "h:1".into(),
            directory: "d".into(),
            cluster_version: String::new(),
        };
        assert_eq!(Claim::parse(b"\x0a\x01c\x10\x07\x1a\x03h:1\x22\x01d"), Some(claim));
        // Test case 2 of RFC 2202.
        let proof = PortKey("Jefe".into()).prove(b"what do ya want for nothing?");
        assert_eq!(format!("{proof:x}"), "effcdf6ae5eb2fa2d27416d5f184df9c259a7c79");
    }

    #[test]
    fn an_http_token_has_one_right_and_is_no_proof_of_a_greeting() {
        let key = PortKey("key".into());
        let tokens = [HttpRight::Metrics, HttpRight::Admin].map(|right| key.http_token(right));
        // Operators keep these in the configuration of their scrapers.
        assert_eq!(tokens, ["HWhvyngOiKWIxh2fCWjIo9WaFs0", "uZiI31HY6Zn2bBajpcwBmg-ks2s"]);
        assert_eq!(tokens.map(|token| key.accepts_http_token(HttpRight::Admin, &token)), [false, true]);
        assert!(!key.accepts_http_token(HttpRight::Admin, ""));
        assert_eq!([HttpRight::Metrics, HttpRight::Admin].map(|right| Greeting::parse(right.label())), [None, None]);
    }

    #[test]
    fn only_the_current_disk_of_the_expected_bookie_passes() {
        let known = Expectation { bookie: Some("b".into()), cluster: Some("c".into()), generation: 7, greets: true };
        for (found, expected) in [
            (Some(greeting("c", "b", 7)), Ok(())),
            (Some(greeting("c", "b", 8)), Ok(())),
            (Some(greeting("c", "b", 6)), Err(Mismatch::Replaced { found: 6, current: 7 })),
            (Some(greeting("c", "x", 7)), Err(Mismatch::OtherBookie("x".into()))),
            (Some(greeting("x", "b", 7)), Err(Mismatch::OtherCluster("x".into()))),
            (None, Err(Mismatch::Anonymous)),
        ] {
            assert_eq!(known.check(found.as_ref()), expected);
        }
        assert_eq!(Expectation { greets: false, ..known }.check(None), Ok(()));
    }

    proptest::proptest! {
        #[test]
        fn a_proof_fits_only_its_greeting(bookie in ".+", generation: u64) {
            let (key, sent) = (PortKey("key".into()), greeting("c", &bookie, generation));
            assert_eq!(Greeting::parse(&sent.to_bytes()).as_ref(), Some(&sent));
            let proof = key.prove(&sent.to_bytes());
            assert!(key.accepts(&sent.to_bytes(), &proof) && !key.accepts(&sent.to_bytes(), &proof[..1]));
            assert!(!key.accepts(&Greeting { challenge: vec![8], ..sent }.to_bytes(), &proof));
        }
    }
}
