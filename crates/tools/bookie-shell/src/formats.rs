//! The text formats of ledger ids and entry payloads.

use bookkeeper_proto::LedgerId;

use crate::Failure;

/// The formats selected by `-ledgeridformat` and `-entryformat`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Formats {
    pub(crate) ledger: LedgerFormat,
    pub(crate) entry: EntryFormat,
}

/// The notation in which ledger ids are printed and parsed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum LedgerFormat {
    #[default]
    Long,
    Hex,
    /// A UUID whose upper half is zero.
    Uuid,
}

/// The notation in which entry payloads are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum EntryFormat {
    #[default]
    Text,
    Hex,
}

impl LedgerFormat {
    pub(crate) fn parse(name: &str) -> Result<LedgerFormat, Failure> {
        match name {
            "long" => Ok(LedgerFormat::Long),
            "hex" => Ok(LedgerFormat::Hex),
            "uuid" => Ok(LedgerFormat::Uuid),
            _ => Err(Failure::Usage(format!("invalid value in `-ledgeridformat {name}`: expected long, hex or uuid"))),
        }
    }

    pub(crate) fn show(self, ledger: LedgerId) -> String {
        match self {
            LedgerFormat::Long => ledger.to_string(),
            LedgerFormat::Hex => format!("{:x}", ledger.0),
            LedgerFormat::Uuid => {
                let digits = format!("{:016x}", ledger.0);
                format!("00000000-0000-0000-{}-{}", &digits[..4], &digits[4..])
            }
        }
    }

    /// Parses a ledger id.
    ///
    /// # Errors
    /// [`Failure::Usage`] if `text` is not an id in this format or is negative.
    pub(crate) fn read(self, text: &str) -> Result<LedgerId, Failure> {
        let text = text.trim();
        let id = match self {
            LedgerFormat::Long => text.parse().ok(),
            LedgerFormat::Hex => i64::from_str_radix(text, 16).ok(),
            LedgerFormat::Uuid => text
                .strip_prefix("00000000-0000-0000-")
                .and_then(|low| i64::from_str_radix(&low.replace('-', ""), 16).ok()),
        };
        let expected = match self {
            LedgerFormat::Long => "a whole number of at least 0",
            LedgerFormat::Hex => "hexadecimal digits",
            LedgerFormat::Uuid => "a UUID whose upper half is zero",
        };
        let wrong = || Failure::Usage(format!("invalid ledger id `{text}`: expected {expected}"));
        id.filter(|id| *id >= 0).map(LedgerId).ok_or_else(wrong)
    }
}

impl EntryFormat {
    pub(crate) fn parse(name: &str) -> Result<EntryFormat, Failure> {
        match name {
            "string" => Ok(EntryFormat::Text),
            "hex" => Ok(EntryFormat::Hex),
            _ => Err(Failure::Usage(format!("invalid value in `-entryformat {name}`: expected string or hex"))),
        }
    }

    pub(crate) fn show(self, bytes: &[u8]) -> String {
        match self {
            EntryFormat::Text => String::from_utf8_lossy(bytes).into_owned(),
            EntryFormat::Hex => bytes.chunks(16).zip(0usize..).map(hex_line).collect::<Vec<_>>().join("\n"),
        }
    }
}

/// Formats one line of a hex dump: the offset, sixteen bytes in hexadecimal, and their printable characters.
fn hex_line((bytes, line): (&[u8], usize)) -> String {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02X} ")).collect();
    let printable = |byte: &u8| if (32..127).contains(byte) { char::from(*byte) } else { '.' };
    let text: String = bytes.iter().map(printable).collect();
    format!("{:08X} {hex:<48}{text}", line * 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledger_ids_round_trip() {
        for (format, id, text) in [
            (LedgerFormat::Long, 4711, "4711"),
            (LedgerFormat::Hex, 4711, "1267"),
            (LedgerFormat::Uuid, 4711, "00000000-0000-0000-0000-000000001267"),
            (LedgerFormat::Uuid, 0x1234_5678_9abc_def0, "00000000-0000-0000-1234-56789abcdef0"),
        ] {
            assert_eq!(format.show(LedgerId(id)), text);
            assert_eq!(format.read(text).unwrap(), LedgerId(id));
        }
        for (format, text) in [(LedgerFormat::Long, "-1"), (LedgerFormat::Hex, "xyz"), (LedgerFormat::Uuid, "4711")] {
            assert!(format.read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn entries_as_text_and_in_hexadecimal() {
        assert_eq!(EntryFormat::Text.show(b"entry-1"), "entry-1");
        let hex = EntryFormat::Hex.show(b"0123456789abcdef\n!");
        assert_eq!(
            hex,
            "00000000 30 31 32 33 34 35 36 37 38 39 61 62 63 64 65 66 0123456789abcdef\n\
             00000010 0A 21                                           .!"
        );
    }
}
