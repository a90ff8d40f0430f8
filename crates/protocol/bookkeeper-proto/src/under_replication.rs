//! The paths and content of auto-recovery's nodes under the ledgers root.
//!
//! BookKeeper's and Hulse's daemons share these nodes. All are in protobuf text format, except the times of the last
//! checks, which are binary protobuf, and the recovery delay, which is a number in ASCII.

use bytes::Bytes;

use crate::text_format::{Reader, TextError, write_string};
use crate::{LedgerId, LedgersRoot};

/// The content of [`UnderReplicationPaths::layout`].
pub const UNDER_REPLICATION_LAYOUT: &str = "type: \"BASIC\"\nversion: 1\n";

/// The paths of auto-recovery's nodes.
///
/// ```text
/// <root>/underreplication/LAYOUT
/// <root>/underreplication/ledgers/0000/0000/0000/000c/urL0000000012   the four 16-bit parts of the id in hexadecimal
/// <root>/underreplication/locks/urL0000000012                         ephemeral
/// <root>/underreplication/auditorelection/V_0000000000                ephemeral, sequential
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnderReplicationPaths(String);

impl UnderReplicationPaths {
    pub fn new(root: &LedgersRoot) -> Self {
        Self(format!("{root}/underreplication"))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The node that holds [`UNDER_REPLICATION_LAYOUT`].
    pub fn layout(&self) -> String {
        format!("{}/LAYOUT", self.0)
    }

    /// The root of all under-replication markers.
    pub fn ledgers(&self) -> String {
        format!("{}/ledgers", self.0)
    }

    /// The under-replication marker of a ledger; see [`UnderReplicated`].
    pub fn ledger(&self, ledger: LedgerId) -> String {
        let LedgerId(id) = ledger;
        let part = |shift: u32| (id >> shift) & 0xffff;
        let directory = format!("{:04x}/{:04x}/{:04x}/{:04x}", part(48), part(32), part(16), part(0));
        format!("{}/ledgers/{directory}/urL{id:010}", self.0)
    }

    /// Returns the ledger whose marker belongs in this directory; see [`UnderReplicationPaths::ledger`].
    pub fn parse_directory(&self, path: &str) -> Option<LedgerId> {
        let parts = path.strip_prefix(&self.0)?.strip_prefix("/ledgers/")?;
        let is_part = |part: &str| part.len() == 4 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
        if parts.split('/').count() != 4 || !parts.split('/').all(is_part) {
            return None;
        }
        i64::from_str_radix(&parts.replace('/', ""), 16).ok().map(LedgerId)
    }

    /// Returns the ledger that the node name of a marker or a lock refers to.
    pub fn parse_name(name: &str) -> Option<LedgerId> {
        let digits = name.strip_prefix("urL")?;
        digits.parse().ok().filter(|id| *id >= 0).map(LedgerId)
    }

    /// The parent of all replication locks.
    pub fn locks(&self) -> String {
        format!("{}/locks", self.0)
    }

    /// The lock held by the replication worker that is currently replicating the ledger. It names the worker's host.
    pub fn lock(&self, ledger: LedgerId) -> String {
        format!("{}/locks/urL{:010}", self.0, ledger.0)
    }

    /// The node whose existence disables auto-recovery in the whole cluster.
    pub fn disable(&self) -> String {
        format!("{}/disable", self.0)
    }

    /// The node that holds how long a bookie may be gone before its ledgers are marked under-replicated, as seconds in
    /// ASCII. Writing the same value again triggers an immediate audit.
    pub fn lost_bookie_recovery_delay(&self) -> String {
        format!("{}/lostBookieRecoveryDelay", self.0)
    }

    /// The node that names the auditor. Its children are the candidates, and the one with the lowest number is the
    /// auditor.
    pub fn election(&self) -> String {
        format!("{}/auditorelection", self.0)
    }

    /// The prefix of a candidate's path, to which a sequence number is appended.
    pub fn candidate(&self) -> String {
        format!("{}/auditorelection/V_", self.0)
    }

    /// The node that names the auditor when a Pulsar distribution runs auto-recovery with a `metadata-store:` URI.
    pub fn leader(&self) -> String {
        format!("{}/leader", self.0)
    }

    /// The node with the time of the last check of all ledgers; see [`encode_check_time`].
    pub fn check_all_ledgers_time(&self) -> String {
        format!("{}/checkallledgersctime", self.0)
    }

    /// The node with the time of the last placement policy check.
    pub fn placement_check_time(&self) -> String {
        format!("{}/placementpolicycheckctime", self.0)
    }

    /// The node with the time of the last replicas check, which counts all entries of all ledgers.
    pub fn replicas_check_time(&self) -> String {
        format!("{}/replicascheckctime", self.0)
    }
}

/// The under-replication marker of a ledger in which some entries lack replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UnderReplicated {
    /// The bookies that should hold replicas but do not.
    pub missing: Vec<String>,
    /// When the under-replication was detected, in milliseconds since the Unix epoch, if that was recorded.
    pub noticed_ms: Option<i64>,
}

/// Why the content of an auto-recovery node cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UnderReplicationError {
    #[error("the node is not valid UTF-8: expected protobuf text format")]
    NotText,
    #[error("{0}")]
    Malformed(String),
    #[error("unknown field `{0}`")]
    UnknownField(String),
    #[error("the node does not hold a valid check timestamp")]
    NotATime,
}

impl From<TextError> for UnderReplicationError {
    fn from(error: TextError) -> Self {
        UnderReplicationError::Malformed(error.to_string())
    }
}

impl UnderReplicated {
    /// Encodes the marker in protobuf text format, as BookKeeper writes it.
    pub fn encode(&self) -> Bytes {
        let mut text = String::new();
        for bookie in &self.missing {
            write_string(&mut text, "replica", bookie);
        }
        if let Some(ms) = self.noticed_ms {
            text += &format!("ctime: {ms}\n");
        }
        text.into()
    }

    /// Decodes a marker from protobuf text format. Unknown fields are an error.
    pub fn decode(bytes: &[u8]) -> Result<Self, UnderReplicationError> {
        let mut found = UnderReplicated::default();
        let mut reader = Reader::new(text(bytes)?);
        while let Some(name) = reader.field()? {
            match name {
                "replica" => found.missing.push(reader.utf8()?),
                "ctime" => found.noticed_ms = Some(reader.number()?),
                other => return Err(UnderReplicationError::UnknownField(other.to_owned())),
            }
        }
        Ok(found)
    }
}

/// Encodes the content of a candidate's node or the election node: the id of an auditor.
pub fn encode_holder(name: &str) -> Bytes {
    let mut text = String::new();
    write_string(&mut text, "bookieId", name);
    text.into()
}

/// Encodes the content of a lock: the worker's host, as in [`encode_holder`], and a token that distinguishes the worker
/// from all others.
///
/// The token is a comment in protobuf text format, so that BookKeeper reads such a lock like one of its own.
pub fn encode_lock(host: &str, token: u64) -> Bytes {
    let mut text = String::new();
    write_string(&mut text, "bookieId", host);
    text += &format!("# {token:016x}\n");
    text.into()
}

/// Returns the token in a lock, or `None` for a lock written by BookKeeper, which has none.
pub fn lock_token(bytes: &[u8]) -> Option<u64> {
    let comment = text(bytes).ok()?.lines().find_map(|line| line.strip_prefix("# "))?;
    u64::from_str_radix(comment, 16).ok()
}

/// Returns the name in a lock, a candidate's node or the election node. Returns `None` if there is none, as in the
/// election node before the first vote.
pub fn decode_holder(bytes: &[u8]) -> Result<Option<String>, UnderReplicationError> {
    let mut reader = Reader::new(text(bytes)?);
    let mut found = None;
    while let Some(name) = reader.field()? {
        match name {
            "bookieId" => found = Some(reader.utf8()?),
            other => return Err(UnderReplicationError::UnknownField(other.to_owned())),
        }
    }
    Ok(found)
}

/// Encodes the time at which a check ended, in milliseconds since the Unix epoch, as field 1 of a protobuf message.
pub fn encode_check_time(ms: u64) -> Bytes {
    let mut bytes = vec![0x08];
    prost::encoding::encode_varint(ms, &mut bytes);
    bytes.into()
}

/// The inverse of [`encode_check_time`].
pub fn decode_check_time(bytes: &[u8]) -> Result<u64, UnderReplicationError> {
    match bytes {
        [0x08, rest @ ..] => {
            let mut rest = rest;
            prost::encoding::decode_varint(&mut rest).map_err(|_| UnderReplicationError::NotATime)
        }
        _ => Err(UnderReplicationError::NotATime),
    }
}

fn text(bytes: &[u8]) -> Result<&str, UnderReplicationError> {
    std::str::from_utf8(bytes).map_err(|_| UnderReplicationError::NotText)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_match_bookkeeper() {
        // BookKeeper 4.17.1.
        let text = "replica: \"127.0.0.1:23184\"\nctime: 1796006467049\n";
        let found = UnderReplicated::decode(text.as_bytes()).unwrap();
        assert_eq!(found.missing, ["127.0.0.1:23184"]);
        assert_eq!(found.noticed_ms, Some(1_796_006_467_049));
        assert_eq!(found.encode(), text);
        let several = UnderReplicated { missing: vec!["a:1".to_owned(), "b-2".to_owned()], noticed_ms: None };
        assert_eq!(several.encode(), "replica: \"a:1\"\nreplica: \"b-2\"\n");
        assert_eq!(UnderReplicated::decode(&several.encode()).unwrap(), several);
        for (text, expected) in [
            ("nonsense", "unknown field `nonsense`"),
            ("replica \"a:1\"", "expected `:`"),
            ("replica: 5", "a string"),
            ("ctime: \"x\"", "a name or a number"),
            ("other: 5", "unknown field `other`"),
        ] {
            let error = UnderReplicated::decode(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn holders_and_times_match_bookkeeper() {
        assert_eq!(encode_holder("127.0.0.1:23999"), "bookieId: \"127.0.0.1:23999\"\n");
        assert_eq!(decode_holder(b"bookieId: \"localhost\"\n"), Ok(Some("localhost".to_owned())));
        assert_eq!(decode_holder(b""), Ok(None));
        let bytes = [0x08, 0xac, 0xa2, 0xb1, 0xd2, 0xa2, 0x34];
        let ms = decode_check_time(&bytes).unwrap();
        assert_eq!(encode_check_time(ms), bytes[..]);
        for wrong in [&b""[..], b"\x10\x01", b"\x08", b"\x08\xff"] {
            assert_eq!(decode_check_time(wrong), Err(UnderReplicationError::NotATime), "{wrong:?}");
        }
    }

    #[test]
    fn a_lock_token_distinguishes_workers_on_one_host() {
        let lock = encode_lock("a#b", 0xc0ffee);
        assert_eq!(lock, "bookieId: \"a#b\"\n# 0000000000c0ffee\n");
        assert_eq!(decode_holder(&lock), Ok(Some("a#b".to_owned())));
        assert_eq!(lock_token(&lock), Some(0xc0ffee));
        assert_eq!(lock_token(&encode_lock("a", u64::MAX)), Some(u64::MAX));
        for other in [&b"bookieId: \"a\"\n"[..], b"# word\n", b"", b"\xff"] {
            assert_eq!(lock_token(other), None, "{other:?}");
        }
        assert_eq!(decode_holder(b"# first\nbookieId: # between\n\"a\" # last"), Ok(Some("a".to_owned())));
    }

    #[test]
    fn paths_match_bookkeeper() {
        let paths = UnderReplicationPaths::new(&LedgersRoot::default());
        let check = |id: i64, expected: &str| {
            let path = paths.ledger(LedgerId(id));
            assert_eq!(path, format!("/ledgers/underreplication/ledgers/{expected}"));
            let (directory, name) = path.rsplit_once('/').unwrap();
            assert_eq!(UnderReplicationPaths::parse_name(name), Some(LedgerId(id)));
            assert_eq!(paths.parse_directory(directory), Some(LedgerId(id)));
        };
        check(12, "0000/0000/0000/000c/urL0000000012");
        check(43, "0000/0000/0000/002b/urL0000000043");
        check(5_000_000_000, "0000/0001/2a05/f200/urL5000000000");
        check(i64::MAX, "7fff/ffff/ffff/ffff/urL9223372036854775807");
        assert_eq!(paths.lock(LedgerId(21)), "/ledgers/underreplication/locks/urL0000000021");
        for wrong in ["urL", "urL-5", "L0000000012", "urLx"] {
            assert_eq!(UnderReplicationPaths::parse_name(wrong), None, "{wrong}");
        }
        for wrong in
            ["", "0000/0000/0000", "0000/0000/0000/000c/urL0000000012", "0000/0000/0000/stray", "8000/0000/0000/0000"]
        {
            let path = format!("{}/{wrong}", paths.ledgers());
            assert_eq!(paths.parse_directory(&path), None, "{wrong}");
        }
    }
}
