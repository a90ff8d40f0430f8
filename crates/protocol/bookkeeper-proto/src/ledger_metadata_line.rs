//! Formats ledger metadata as one line for tools, with BookKeeper's field names and order.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::{BookieId, DigestType, LedgerMetadata, LedgerState};

impl LedgerMetadata {
    /// Formats all fields, including the password. `format_version` is the version of the bytes that the metadata was
    /// decoded from.
    pub fn line_with_password(&self, format_version: &str) -> String {
        self.line(format_version, base64)
    }

    /// Formats the metadata with the password omitted, and with the format version that Hulse writes.
    pub fn public_line(&self) -> String {
        self.line("3", |_| "OMITTED".to_owned())
    }

    fn line(&self, format_version: &str, show_password: fn(&[u8]) -> String) -> String {
        let mut fields = vec![
            format!("formatVersion={format_version}"),
            format!("ensembleSize={}", self.ensemble_size),
            format!("writeQuorumSize={}", self.write_quorum),
            format!("ackQuorumSize={}", self.ack_quorum),
        ];
        match self.state {
            LedgerState::Open => fields.push("state=OPEN".to_owned()),
            LedgerState::InRecovery => fields.push("state=IN_RECOVERY".to_owned()),
            LedgerState::Closed { last_entry, length } => {
                fields.extend([
                    "state=CLOSED".to_owned(),
                    format!("length={length}"),
                    format!("lastEntryId={last_entry}"),
                ]);
            }
        }
        if let (Some(digest), Some(password)) = (self.digest, &self.password) {
            fields.push(format!("digestType={}", digest_name(digest)));
            fields.push(format!("password={}", show_password(password)));
        }
        let ensemble =
            |bookies: &[BookieId]| bookies.iter().map(|bookie| bookie.0.as_str()).collect::<Vec<_>>().join(", ");
        let segments: Vec<String> = self
            .segments
            .iter()
            .map(|segment| format!("{}=[{}]", segment.first_entry, ensemble(&segment.bookies)))
            .collect();
        fields.push(format!("ensembles={{{}}}", segments.join(", ")));
        let custom: Vec<String> = self.custom.iter().map(|(key, value)| format!("{key}={}", base64(value))).collect();
        fields.push(format!("customMetadata={{{}}}", custom.join(", ")));
        format!("LedgerMetadata{{{}}}", fields.join(", "))
    }
}

/// The digest names of BookKeeper's client, which calls HMAC `MAC`.
fn digest_name(digest: DigestType) -> &'static str {
    match digest {
        DigestType::Crc32 => "CRC32",
        DigestType::Hmac => "MAC",
        DigestType::Crc32c => "CRC32C",
        DigestType::Dummy => "DUMMY",
    }
}

fn base64(bytes: &[u8]) -> String {
    format!("base64:{}", BASE64_STANDARD.encode(bytes))
}
