//! The members file (`storage.members`), which lists all log directories of a bookie. Each directory holds a copy, so
//! that a missing or foreign directory is detected at startup. A *member* is one such directory, and the *storage* is
//! the set of all of them.
//!
//! The file has two slots of [`SLOT_BYTES`] that are overwritten alternately, so that it can be changed on a full disk
//! and a torn write leaves the other slot intact. The valid slot with the higher revision wins. The layout of a slot,
//! little-endian:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | magic `HULSESET` |
//! | 8 | 4 | format version |
//! | 12 | 4 | CRC-32C of the slot from offset 16 to the end of the last member |
//! | 16 | 8 | storage id: a random number that all directories of the bookie share |
//! | 24 | 8 | the number of the directory that holds the file, which is also its log's number |
//! | 32 | 8 | revision |
//! | 40 | 8 | exclusive upper bound of the ledger ids in all directories |
//! | 48 | 2 | number of members |
//! | 50 | n | members |
//!
//! Each member consists of its number (u64); flags (u8: 1 = its log has a segment, 2 = lost); a bound (u64: for a lost
//! member, no ledger with this id or a higher one can have been in it, otherwise 0); the length of its path (u16); and
//! the path.

use std::io;
use std::path::Path;

use disk::{Disk, OpenMode, SyncPoint};

/// Makes a change of the members file durable before anything depends on it.
pub const SYNC_MEMBERS: SyncPoint = SyncPoint("storage-members");

/// The name of the members file, which is beside the log's directory.
pub(crate) const FILE: &str = "storage.members";
pub(crate) const SLOT_BYTES: usize = 64 << 10;
const FORMAT_VERSION: u32 = 1;
const MAGIC: [u8; 8] = *b"HULSESET";
const HEAD_LEN: usize = 50;
/// Paths are truncated to this length so that all members fit into a slot.
const MAX_PATH_BYTES: usize = 512;
/// The most members that fit into a slot.
const MAX_MEMBERS: usize = 100;
/// The most log directories that may be configured. The other half of a slot is left for lost members.
pub(crate) const MAX_FOLDERS: usize = MAX_MEMBERS / 2;

/// One log directory of the bookie.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Member {
    /// Identifies the directory and is never reused. It is also the number of the directory's log.
    pub(crate) number: u64,
    /// Whether the directory's log has had a segment, and must therefore still have one.
    pub(crate) has_had_segment: bool,
    /// Set if the directory is lost: it held no ledger with this id or a higher one.
    pub(crate) lost_below: Option<i64>,
    /// The path at which the directory was last seen.
    pub(crate) path: String,
}

/// The list of the bookie's log directories.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Members {
    /// A random id that all directories of the bookie share.
    pub(crate) storage: u64,
    /// The revision of the list. Of two copies, the one with the higher revision is newer.
    pub(crate) revision: u64,
    /// No directory holds a ledger with this id or a higher one.
    pub(crate) ids_below: i64,
    pub(crate) members: Vec<Member>,
}

/// The content of one directory's members file: the directory's own number and the list of all members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MembersFile {
    pub(crate) own: u64,
    pub(crate) all: Members,
}

/// The result of reading a members file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MembersFileFinding {
    Absent,
    Valid(MembersFile),
    Corrupt,
    OtherVersion(u32),
}

impl Members {
    pub(crate) fn get(&self, number: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.number == number)
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| member.number == number)
    }

    pub(crate) fn join(&mut self, number: u64, path: &str) {
        let mut end = path.len().min(MAX_PATH_BYTES);
        while !path.is_char_boundary(end) {
            end -= 1;
        }
        let path = path[..end].to_owned();
        self.members.push(Member { number, has_had_segment: false, lost_below: None, path });
    }
}

impl MembersFile {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; HEAD_LEN];
        bytes[0..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.all.storage.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.own.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.all.revision.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.all.ids_below.to_le_bytes());
        bytes[48..50].copy_from_slice(&(self.all.members.len() as u16).to_le_bytes());
        for member in &self.all.members {
            bytes.extend_from_slice(&member.number.to_le_bytes());
            bytes.push(u8::from(member.has_had_segment) | u8::from(member.lost_below.is_some()) << 1);
            bytes.extend_from_slice(&member.lost_below.unwrap_or(0).to_le_bytes());
            bytes.extend_from_slice(&(member.path.len() as u16).to_le_bytes());
            bytes.extend_from_slice(member.path.as_bytes());
        }
        assert!(bytes.len() <= SLOT_BYTES, "the number of members and the length of their paths are bounded");
        let checksum = crc32c::crc32c(&bytes[16..]);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns `Absent` if the slot was never written.
    pub(crate) fn decode(slot: &[u8]) -> MembersFileFinding {
        match Self::parse_slot(slot) {
            _ if slot.iter().all(|byte| *byte == 0) => MembersFileFinding::Absent,
            Some(Ok(file)) => MembersFileFinding::Valid(file),
            Some(Err(version)) => MembersFileFinding::OtherVersion(version),
            None => MembersFileFinding::Corrupt,
        }
    }

    /// Parses a slot. Returns `Err` with the version if the format version is unsupported, and `None` if the slot is
    /// corrupt.
    fn parse_slot(slot: &[u8]) -> Option<Result<MembersFile, u32>> {
        let mut rest = slot;
        let mut take = |len: usize| {
            let (taken, behind) = rest.split_at_checked(len)?;
            rest = behind;
            Some(taken)
        };
        if take(8)? != MAGIC {
            return None;
        }
        let version = u32::from_le_bytes(take(4)?.try_into().ok()?);
        if version != FORMAT_VERSION {
            return Some(Err(version));
        }
        let checksum = u32::from_le_bytes(take(4)?.try_into().ok()?);
        let word = |bytes: &[u8]| Some(u64::from_le_bytes(bytes.try_into().ok()?));
        let short = |bytes: &[u8]| Some(usize::from(u16::from_le_bytes(bytes.try_into().ok()?)));
        let (storage, own, revision) = (word(take(8)?)?, word(take(8)?)?, word(take(8)?)?);
        let ids_below = word(take(8)?)?.cast_signed();
        let count = short(take(2)?)?;
        let mut members = Vec::new();
        for _ in 0..count {
            let number = word(take(8)?)?;
            let flags = *take(1)?.first()?;
            let lost_below = word(take(8)?)?.cast_signed();
            let path_len = short(take(2)?)?;
            let path = String::from_utf8(take(path_len)?.to_vec()).ok()?;
            let lost_below = (flags & 2 != 0).then_some(lost_below);
            members.push(Member { number, has_had_segment: flags & 1 != 0, lost_below, path });
        }
        let len = slot.len() - rest.len();
        let is_whole = crc32c::crc32c(&slot[16..len]) == checksum;
        is_whole.then_some(Ok(MembersFile { own, all: Members { storage, revision, ids_below, members } }))
    }
}

/// Reads a directory's members file.
pub(crate) fn read(disk: &dyn Disk) -> io::Result<MembersFileFinding> {
    let file = match disk.open(Path::new(FILE), OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(MembersFileFinding::Absent),
        opened => opened?,
    };
    let mut bytes = vec![0; 2 * SLOT_BYTES];
    file.read_at(&mut bytes, 0)?;
    let (first, second) = bytes.split_at(SLOT_BYTES);
    Ok(match (MembersFile::decode(first), MembersFile::decode(second)) {
        (MembersFileFinding::OtherVersion(version), _) | (_, MembersFileFinding::OtherVersion(version)) => {
            MembersFileFinding::OtherVersion(version)
        }
        (MembersFileFinding::Valid(first), MembersFileFinding::Valid(second)) => {
            MembersFileFinding::Valid(if first.all.revision > second.all.revision { first } else { second })
        }
        (MembersFileFinding::Valid(mark), _) | (_, MembersFileFinding::Valid(mark)) => MembersFileFinding::Valid(mark),
        (MembersFileFinding::Corrupt, _) | (_, MembersFileFinding::Corrupt) => MembersFileFinding::Corrupt,
        (MembersFileFinding::Absent, MembersFileFinding::Absent) => MembersFileFinding::Absent,
    })
}

/// Writes a directory's members file. It is durable on return, except for the directory entry of a new file, which
/// becomes durable together with that of the log's directory before the log is first written. After an error, either
/// the old or the new content may be found.
pub(crate) fn write(disk: &dyn Disk, content: &MembersFile) -> io::Result<()> {
    let path = Path::new(FILE);
    let file = match disk.open(path, OpenMode::Write) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let file = disk.create(path, OpenMode::Write)?;
            // Allocate both slots now, so that later writes succeed on a full disk.
            file.write_all_at(&vec![0; 2 * SLOT_BYTES], 0)?;
            file
        }
        opened => opened?,
    };
    file.write_all_at(&content.encode(), content.all.revision % 2 * SLOT_BYTES as u64)?;
    file.sync(SYNC_MEMBERS)
}

#[cfg(test)]
mod tests {
    use disk::simulated::SimDisk;

    use super::*;

    fn members_file(revision: u64, paths: &[&str]) -> MembersFile {
        let mut all = Members { storage: 77, revision, ids_below: 1 << 40, members: Vec::new() };
        for (number, path) in paths.iter().enumerate() {
            all.join(number as u64 + 1, path);
        }
        if let Some(first) = all.members.first_mut() {
            *first = Member { has_had_segment: true, lost_below: Some(55), ..first.clone() };
        }
        MembersFile { own: 1, all }
    }

    #[test]
    fn what_is_written_is_read_back_and_the_newest_counts() {
        let disk = SimDisk::new(1);
        assert_eq!(read(&disk).unwrap(), MembersFileFinding::Absent);
        let long = "é".repeat(400);
        for (revision, paths) in [(1, vec!["/a"]), (2, vec!["/a", "/b"]), (3, vec![]), (4, vec![long.as_str()])] {
            let written = members_file(revision, &paths);
            write(&disk, &written).unwrap();
            assert_eq!(read(&disk).unwrap(), MembersFileFinding::Valid(written));
        }
        let many: Vec<String> = (0..MAX_MEMBERS).map(|i| format!("{i}{long}")).collect();
        let many = members_file(5, &many.iter().map(String::as_str).collect::<Vec<_>>());
        write(&disk, &many).unwrap();
        disk.sync_dir(Path::new(""), SyncPoint("test")).unwrap();
        assert_eq!(read(&disk.after_crash(3)).unwrap(), MembersFileFinding::Valid(many));
    }

    #[test]
    fn a_flipped_bit_is_always_detected() {
        let disk = SimDisk::new(1);
        let (older, newer) = (members_file(6, &["/a"]), members_file(7, &["/a", "/b"]));
        write(&disk, &older).unwrap();
        write(&disk, &newer).unwrap();
        disk.sync_dir(Path::new(""), SyncPoint("test")).unwrap();
        let disk = disk.after_crash(0);
        for offset in 0..newer.encode().len() as u64 {
            let disk = disk.after_crash(0);
            disk.flip_bit(Path::new(FILE), SLOT_BYTES as u64 + offset, (offset % 8) as u8).unwrap();
            match read(&disk).unwrap() {
                MembersFileFinding::Valid(found) => assert_eq!(found, older, "offset {offset}"),
                MembersFileFinding::OtherVersion(_) => assert!((8..12).contains(&offset)),
                other => panic!("offset {offset}: {other:?}"),
            }
            disk.flip_bit(Path::new(FILE), 20, 1).unwrap();
            assert!(
                !matches!(read(&disk).unwrap(), MembersFileFinding::Valid(_) | MembersFileFinding::Absent),
                "offset {offset}"
            );
        }
    }

    #[test]
    fn a_crash_during_a_write_leaves_the_old_or_the_new_content() {
        for cut in 0..8 {
            for seed in 0..20 {
                let disk = SimDisk::new(seed);
                write(&disk, &members_file(1, &["/a"])).unwrap();
                disk.sync_dir(Path::new(""), SyncPoint("test")).unwrap();
                let disk = disk.after_crash(seed);
                disk.crash_at(cut);
                let done = write(&disk, &members_file(2, &["/a", "/b"])).is_ok();
                disk.crash_now();
                match read(&disk.after_crash(seed)).unwrap() {
                    MembersFileFinding::Valid(found) => {
                        assert!(found.all.revision == 2 || !done && found.all.revision == 1, "cut {cut}, seed {seed}");
                    }
                    other => panic!("cut {cut}, seed {seed}: {other:?}"),
                }
            }
        }
    }
}
