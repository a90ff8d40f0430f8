//! The fuzz target of this crate, which `cargo xtask fuzz` runs.

use crate::Backup;

/// Decodes a backup file, also with a right checksum. Whatever is accepted can be encoded and decoded again.
pub fn metadata_backup_file(input: &[u8]) {
    for file in [input.to_vec(), [input, &crc32c::crc32c(input).to_be_bytes()].concat()] {
        if let Ok(backup) = Backup::decode(file.into()) {
            assert_eq!(Backup::decode(backup.encode().into()).ok(), Some(backup));
        }
    }
}
