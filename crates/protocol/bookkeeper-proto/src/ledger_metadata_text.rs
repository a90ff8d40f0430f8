//! Parses version 2 of BookKeeper's ledger metadata, which is the `LedgerMetadataFormat` message in protobuf text
//! format. Hulse reads this version but does not write it.

use crate::ledger_metadata::{
    CustomFormat, LedgerMetadataError, LedgerMetadataFormat, STATE_CLOSED, STATE_IN_RECOVERY, STATE_OPEN,
    SegmentFormat, malformed,
};
use crate::text_format::{Reader, TextError};

pub(crate) fn parse(text: &str) -> Result<LedgerMetadataFormat, LedgerMetadataError> {
    let mut reader = Reader::new(text);
    let mut message = LedgerMetadataFormat::default();
    while let Some(field) = reader.field()? {
        match field {
            "quorumSize" => message.quorum_size = reader.number()?,
            "ensembleSize" => message.ensemble_size = reader.number()?,
            "length" => message.length = reader.number()?,
            "lastEntryId" => message.last_entry_id = Some(reader.number()?),
            "state" => {
                message.state = reader.one_of(&[
                    ("OPEN", STATE_OPEN),
                    ("IN_RECOVERY", STATE_IN_RECOVERY),
                    ("CLOSED", STATE_CLOSED),
                ])?
            }
            "segment" => message.segment.push(segment(&mut reader)?),
            "digestType" => {
                let digest = reader.one_of(&[("CRC32", 1), ("HMAC", 2), ("CRC32C", 3), ("DUMMY", 4)])?;
                message.digest_type = Some(digest);
            }
            "password" => message.password = Some(reader.string()?),
            "ackQuorumSize" => message.ack_quorum_size = Some(reader.number()?),
            "ctime" => message.ctime = Some(reader.number()?),
            "customMetadata" => message.custom_metadata.push(custom(&mut reader)?),
            "cToken" => message.c_token = Some(reader.number()?),
            other => return Err(malformed(format!("unknown field `{other}`"))),
        }
    }
    Ok(message)
}

fn segment(reader: &mut Reader<'_>) -> Result<SegmentFormat, LedgerMetadataError> {
    let mut segment = SegmentFormat::default();
    reader.open()?;
    while let Some(field) = reader.field_inside()? {
        match field {
            "ensembleMember" => segment.ensemble_member.push(reader.utf8()?),
            "firstEntryId" => segment.first_entry_id = reader.number()?,
            other => return Err(malformed(format!("unknown field `{other}` in segment"))),
        }
    }
    Ok(segment)
}

fn custom(reader: &mut Reader<'_>) -> Result<CustomFormat, LedgerMetadataError> {
    let mut custom = CustomFormat::default();
    reader.open()?;
    while let Some(field) = reader.field_inside()? {
        match field {
            "key" => custom.key = Some(reader.utf8()?),
            "value" => custom.value = Some(reader.string()?),
            other => return Err(malformed(format!("unknown field `{other}` in customMetadata"))),
        }
    }
    Ok(custom)
}

impl From<TextError> for LedgerMetadataError {
    fn from(error: TextError) -> Self {
        malformed(error)
    }
}
