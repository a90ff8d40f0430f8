//! Decides at startup which of the configured log directories are used, and what is known about the others. This module
//! does no I/O.
//!
//! A *storage* is the set of one bookie's log directories, identified by a random number. A *member* is one of these
//! directories. Each holds a *members file* with the list of all members, so that a missing or foreign directory is
//! detected.

use std::sync::Arc;

use super::members::{Members, MembersFile, MembersFileFinding};
use crate::open::LogFinding;

/// Why a directory is not used. Its ledgers are neither served nor reported as absent, unless it never belonged to the
/// storage.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LostFolder {
    #[error("the directory cannot be used: {0}")]
    Unusable(Arc<str>),
    #[error("the directory is empty although it held ledgers: is its disk mounted?")]
    Empty,
    #[error("the directory has a storage.members file, but its log is missing")]
    NoLog,
    #[error("the directory is no longer in the configuration")]
    NotConfigured,
    #[error("the directory belongs to another bookie's storage")]
    OtherStorage,
    #[error("the directory holds a log that does not belong to this bookie's storage")]
    OtherLog,
    #[error("the directory was accepted as lost earlier and is no longer part of the storage")]
    GivenUp,
    #[error("the directory is a second copy of the log directory `{0}`")]
    Copy(Arc<str>),
    #[error("the directory's storage.members file has format version {0}, written by another version of hulse")]
    OtherVersion(u32),
}

impl LostFolder {
    /// What an operator can do about it.
    pub fn remedy(&self) -> &'static str {
        match self {
            LostFolder::Unusable(_) | LostFolder::Empty | LostFolder::NoLog => {
                "put the directory back and restart; if it is permanently lost, first re-replicate its ledgers from other bookies (bookie recovery), then start once with --accept-lost-folders"
            }
            LostFolder::NotConfigured => {
                "add the directory to the configuration again; to retire it, first re-replicate its ledgers to other bookies, then start once with --accept-lost-folders"
            }
            LostFolder::OtherStorage | LostFolder::OtherLog | LostFolder::Copy(_) => {
                "configure the correct directory, or empty this one if nothing in it is needed"
            }
            LostFolder::GivenUp => "empty the directory if nothing in it is needed; it is then used as a new one",
            LostFolder::OtherVersion(_) => "use the version of hulse that wrote the directory",
        }
    }
}

/// What was found in one configured directory.
#[derive(Clone, Debug)]
pub(super) struct FolderFinding {
    pub(super) path: String,
    pub(super) content: FolderContent,
}

/// What a directory holds.
#[derive(Clone, Debug)]
pub(super) enum FolderContent {
    /// The directory cannot be opened or read, for this reason.
    Unusable(Arc<str>),
    Found(MembersFileFinding, LogFinding),
}

impl FolderFinding {
    /// Returns the numbers of storages, directories and logs that this directory shows to be in use.
    pub(super) fn numbers(&self) -> Vec<u64> {
        let mut numbers = Vec::new();
        if let FolderContent::Found(members_file, log) = &self.content {
            if let MembersFileFinding::Valid(MembersFile { own, all }) = members_file {
                numbers.extend([*own, all.storage]);
                numbers.extend(all.members.iter().map(|member| member.number));
            }
            if let LogFinding::Number(number) = log {
                numbers.push(*number);
            }
        }
        numbers
    }

    /// Whether the directory's members file must be updated to this list.
    pub(super) fn needs_members_update(&self, members: &Members) -> bool {
        match &self.content {
            FolderContent::Found(MembersFileFinding::Valid(file), _) => {
                file.all.storage == members.storage && file.all != *members
            }
            FolderContent::Found(MembersFileFinding::Absent | MembersFileFinding::Corrupt, _) => true,
            FolderContent::Found(MembersFileFinding::OtherVersion(_), _) | FolderContent::Unusable(_) => false,
        }
    }
}

/// What is done with one configured directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum FolderDecision {
    /// The directory is the member with this number.
    Use(u64),
    /// The directory becomes a member. It is new, or holds a log that predates members files.
    Join(u64),
    Lost(LostFolder),
}

/// The result of [`reconcile`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Reconciled {
    /// The new member list, including joining directories and with lost ones flagged.
    pub(super) members: Members,
    /// The decision for each configured directory.
    pub(super) decisions: Vec<FolderDecision>,
    /// Numbers of the members that are lost, and why.
    pub(super) lost: Vec<(u64, LostFolder)>,
}

/// The configured directories belong to two storages, and neither has the stronger claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct MixedStorages;

/// Reconciles the configured directories with the member list. `new_number` must return unused numbers.
pub(super) fn reconcile(
    findings: &[FolderFinding],
    accept_lost: bool,
    new_number: &mut impl FnMut() -> u64,
) -> Result<Reconciled, MixedStorages> {
    let mut members = match newest_list(findings)? {
        Some(members) => members,
        None => Members { storage: new_number(), revision: 0, ids_below: 0, members: Vec::new() },
    };
    let is_new_storage = members.members.is_empty();
    let mut decisions: Vec<FolderDecision> = Vec::new();
    for finding in findings {
        let decision = match identify(finding, &members, is_new_storage) {
            FolderIdentity::Member(number) => {
                match decisions.iter().position(|earlier| *earlier == FolderDecision::Use(number)) {
                    Some(first) => FolderDecision::Lost(LostFolder::Copy(findings[first].path.as_str().into())),
                    None => FolderDecision::Use(number),
                }
            }
            FolderIdentity::Unassigned => FolderDecision::Join(new_number()),
            FolderIdentity::Adopted(number) => FolderDecision::Join(number),
            FolderIdentity::Rejected(why) => FolderDecision::Lost(why),
        };
        decisions.push(decision);
    }
    // Find the members that are missing, and the reason for each.
    let mut lost = Vec::new();
    for member in &members.members {
        if decisions.contains(&FolderDecision::Use(member.number)) {
            continue;
        }
        let at = findings.iter().position(|finding| finding.path == member.path);
        let why = match at.map(|at| &decisions[at]) {
            Some(FolderDecision::Lost(why)) => why.clone(),
            // The directory is empty: it was either wiped or never written to.
            Some(FolderDecision::Join(_)) => LostFolder::Empty,
            Some(FolderDecision::Use(_)) | None => LostFolder::NotConfigured,
        };
        lost.push((member.number, why));
    }
    // A member whose log never had a segment has lost nothing.
    lost.retain(|(number, _)| members.get(*number).is_some_and(|member| member.has_had_segment));
    if accept_lost {
        lost.clear();
    }
    let is_lost = |number: u64| lost.iter().any(|(lost, _)| *lost == number);
    let is_used = |number: u64| decisions.contains(&FolderDecision::Use(number));
    members.members.retain(|member| is_used(member.number) || is_lost(member.number));
    let ids_below = members.ids_below;
    for member in &mut members.members {
        let was_lost_below = member.lost_below.take();
        if is_lost(member.number) {
            member.lost_below = Some(was_lost_below.unwrap_or(ids_below));
        }
    }
    for (folder_decision, finding) in decisions.iter_mut().zip(findings) {
        match folder_decision {
            FolderDecision::Use(number) => {
                if let Some(member) = members.get_mut(*number) {
                    member.path.clone_from(&finding.path);
                }
            }
            // An empty directory at the path of a lost one may be a mount point without its disk.
            FolderDecision::Join(_)
                if members.members.iter().any(|member| is_lost(member.number) && member.path == finding.path) =>
            {
                *folder_decision = FolderDecision::Lost(LostFolder::Empty);
            }
            FolderDecision::Join(number) => members.join(*number, &finding.path),
            FolderDecision::Lost(_) => {}
        }
    }
    Ok(Reconciled { members, decisions, lost })
}

/// Which member a directory is, judging only by its own content.
enum FolderIdentity {
    /// The directory is the member with this number.
    Member(u64),
    /// The directory is empty.
    Unassigned,
    /// The directory holds a log but no members file, and no other directory has one either.
    Adopted(u64),
    Rejected(LostFolder),
}

fn identify(finding: &FolderFinding, members: &Members, is_new_storage: bool) -> FolderIdentity {
    let (members_file, log) = match &finding.content {
        FolderContent::Unusable(detail) => return FolderIdentity::Rejected(LostFolder::Unusable(detail.clone())),
        FolderContent::Found(members_file, log) => (members_file, log),
    };
    match (members_file, log) {
        (MembersFileFinding::OtherVersion(version), _) => FolderIdentity::Rejected(LostFolder::OtherVersion(*version)),
        (MembersFileFinding::Valid(file), _) if file.all.storage != members.storage => {
            FolderIdentity::Rejected(LostFolder::OtherStorage)
        }
        (MembersFileFinding::Valid(MembersFile { own, .. }), log) => match (members.get(*own), log) {
            (None, LogFinding::Empty) => FolderIdentity::Unassigned,
            (None, _) => FolderIdentity::Rejected(LostFolder::GivenUp),
            (Some(_), LogFinding::Number(number)) if number != own => FolderIdentity::Rejected(LostFolder::OtherLog),
            (Some(member), LogFinding::Empty) if member.has_had_segment => FolderIdentity::Rejected(LostFolder::NoLog),
            (Some(_), _) => FolderIdentity::Member(*own),
        },
        // The members file is lost, but the log's number identifies the member.
        (MembersFileFinding::Absent | MembersFileFinding::Corrupt, LogFinding::Number(number)) => {
            match members.get(*number) {
                Some(_) => FolderIdentity::Member(*number),
                None if is_new_storage => FolderIdentity::Adopted(*number),
                None => FolderIdentity::Rejected(LostFolder::OtherLog),
            }
        }
        (MembersFileFinding::Absent, LogFinding::Empty) => FolderIdentity::Unassigned,
        (MembersFileFinding::Corrupt, LogFinding::Empty) => FolderIdentity::Rejected(LostFolder::NoLog),
        (MembersFileFinding::Absent | MembersFileFinding::Corrupt, LogFinding::Unreadable) => {
            FolderIdentity::Rejected(LostFolder::OtherLog)
        }
    }
}

/// Returns the newest member list of the storage that most directories belong to. Ties go to the storage that lists
/// most of the configured paths.
fn newest_list(findings: &[FolderFinding]) -> Result<Option<Members>, MixedStorages> {
    let files: Vec<&MembersFile> = findings
        .iter()
        .filter_map(|finding| match &finding.content {
            FolderContent::Found(MembersFileFinding::Valid(file), _) => Some(file),
            _ => None,
        })
        .collect();
    let newest_of = |storage: u64| {
        let of_it = files.iter().filter(|file| file.all.storage == storage);
        of_it.max_by_key(|mark| mark.all.revision).map(|mark| &mark.all)
    };
    let claim = |storage: u64| {
        let folders = files.iter().filter(|file| file.all.storage == storage).count();
        let is_named = |finding: &&FolderFinding| {
            newest_of(storage).is_some_and(|all| all.members.iter().any(|member| member.path == finding.path))
        };
        (folders, findings.iter().filter(is_named).count())
    };
    let mut storages: Vec<u64> = files.iter().map(|file| file.all.storage).collect();
    storages.sort_unstable();
    storages.dedup();
    storages.sort_by_key(|storage| std::cmp::Reverse(claim(*storage)));
    match storages.as_slice() {
        [first, second, ..] if claim(*first) == claim(*second) => Err(MixedStorages),
        [first, ..] => {
            let mut newest = newest_of(*first).cloned();
            // One directory may have recorded a higher bound before the others.
            let ids_below = files.iter().filter(|mark| mark.all.storage == *first).map(|mark| mark.all.ids_below).max();
            if let (Some(newest), Some(ids_below)) = (&mut newest, ids_below) {
                newest.ids_below = ids_below;
            }
            Ok(newest)
        }
        [] => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::members::Member;

    fn list(storage: u64, members: &[(u64, &str)]) -> Members {
        let member = |(number, path): &(u64, &str)| Member {
            number: *number,
            has_had_segment: true,
            lost_below: None,
            path: (*path).to_owned(),
        };
        Members { storage, revision: 5, ids_below: 1000, members: members.iter().map(member).collect() }
    }

    fn valid(path: &str, own: u64, all: &Members) -> FolderFinding {
        let mark = MembersFileFinding::Valid(MembersFile { own, all: all.clone() });
        found(path, mark, LogFinding::Number(own))
    }

    fn found(path: &str, mark: MembersFileFinding, log: LogFinding) -> FolderFinding {
        FolderFinding { path: path.to_owned(), content: FolderContent::Found(mark, log) }
    }

    fn empty(path: &str) -> FolderFinding {
        found(path, MembersFileFinding::Absent, LogFinding::Empty)
    }

    fn unusable(path: &str) -> FolderFinding {
        FolderFinding { path: path.to_owned(), content: FolderContent::Unusable("input/output error".into()) }
    }

    /// Checks the decision for each directory, the lost members, and the resulting member list.
    fn check(
        findings: &[FolderFinding],
        accept: bool,
        fates: &[FolderDecision],
        lost: &[(u64, LostFolder)],
        members: &[u64],
    ) {
        let mut next = 900;
        let mut draw = || {
            next += 1;
            next
        };
        let settled = reconcile(findings, accept, &mut draw).unwrap();
        assert_eq!(settled.decisions, fates, "{findings:#?}");
        assert_eq!(settled.lost, lost, "{findings:#?}");
        assert_eq!(settled.members.members.iter().map(|member| member.number).collect::<Vec<_>>(), members);
        for (number, _) in lost {
            assert_eq!(settled.members.get(*number).unwrap().lost_below, Some(1000));
        }
    }

    #[test]
    fn decides_each_directory_at_startup() {
        use FolderDecision::*;
        use LostFolder::*;
        let both = list(1, &[(10, "/a"), (20, "/b")]);
        let (a, b) = (valid("/a", 10, &both), valid("/b", 20, &both));
        let io = Unusable("input/output error".into());
        // The first start.
        check(&[empty("/a"), empty("/b")], false, &[Join(902), Join(903)], &[], &[902, 903]);
        // A log that predates members files.
        let plain = found("/a", MembersFileFinding::Absent, LogFinding::Number(7));
        check(&[plain.clone(), empty("/b")], false, &[Join(7), Join(902)], &[], &[7, 902]);
        check(&[a.clone(), b.clone()], false, &[Use(10), Use(20)], &[], &[10, 20]);
        // Two disks that were swapped.
        let (c, d) = (valid("/b", 10, &both), valid("/a", 20, &both));
        check(&[c, d], false, &[Use(10), Use(20)], &[], &[10, 20]);
        check(&[a.clone(), b.clone(), empty("/c")], false, &[Use(10), Use(20), Join(901)], &[], &[10, 20, 901]);
        // Unreadable, wiped, or dropped from the configuration.
        check(&[a.clone(), unusable("/b")], false, &[Use(10), Lost(io.clone())], &[(20, io.clone())], &[10, 20]);
        check(&[a.clone(), empty("/b")], false, &[Use(10), Lost(Empty)], &[(20, Empty)], &[10, 20]);
        check(std::slice::from_ref(&a), false, &[Use(10)], &[(20, NotConfigured)], &[10, 20]);
        check(&[a.clone(), empty("/c")], false, &[Use(10), Join(901)], &[(20, NotConfigured)], &[10, 20, 901]);
        // The same cases with the loss accepted.
        check(&[a.clone(), unusable("/b")], true, &[Use(10), Lost(io)], &[], &[10]);
        check(&[a.clone(), empty("/b")], true, &[Use(10), Join(901)], &[], &[10, 901]);
        check(std::slice::from_ref(&a), true, &[Use(10)], &[], &[10]);
        let without_b = Members { revision: 6, ..list(1, &[(10, "/a")]) };
        check(&[valid("/a", 10, &without_b), b.clone()], false, &[Use(10), Lost(GivenUp)], &[], &[10]);
        // The members file is missing or corrupt but the log is intact, and the reverse.
        for mark in [MembersFileFinding::Absent, MembersFileFinding::Corrupt] {
            let unmarked = found("/b", mark, LogFinding::Number(20));
            check(&[a.clone(), unmarked], false, &[Use(10), Use(20)], &[], &[10, 20]);
        }
        let mark = MembersFileFinding::Valid(MembersFile { own: 20, all: both.clone() });
        let no_log = found("/b", mark.clone(), LogFinding::Empty);
        check(&[a.clone(), no_log], false, &[Use(10), Lost(NoLog)], &[(20, NoLog)], &[10, 20]);
        let other_log = found("/b", mark.clone(), LogFinding::Number(21));
        check(&[a.clone(), other_log], false, &[Use(10), Lost(OtherLog)], &[(20, OtherLog)], &[10, 20]);
        let headless = found("/b", mark, LogFinding::Unreadable);
        check(&[a.clone(), headless], false, &[Use(10), Use(20)], &[], &[10, 20]);
        // Directories of another storage.
        let foreign = valid("/b", 30, &list(2, &[(30, "/x")]));
        check(&[a.clone(), foreign], false, &[Use(10), Lost(OtherStorage)], &[(20, OtherStorage)], &[10, 20]);
        let foreign_log = found("/b", MembersFileFinding::Absent, LogFinding::Number(99));
        check(&[a.clone(), foreign_log], false, &[Use(10), Lost(OtherLog)], &[(20, OtherLog)], &[10, 20]);
        let copy = valid("/c", 10, &both);
        let second = Lost(Copy("/a".into()));
        check(&[a.clone(), b.clone(), copy], false, &[Use(10), Use(20), second], &[], &[10, 20]);
        let newer = found("/b", MembersFileFinding::OtherVersion(9), LogFinding::Number(20));
        check(&[a, newer], false, &[Use(10), Lost(OtherVersion(9))], &[(20, OtherVersion(9))], &[10, 20]);
    }

    #[test]
    fn two_storages_with_an_equal_claim_are_refused() {
        let (one, two) = (list(1, &[(10, "/a")]), list(2, &[(20, "/b")]));
        let findings = [valid("/a", 10, &one), valid("/b", 20, &two)];
        assert_eq!(reconcile(&findings, true, &mut || 0), Err(MixedStorages));
    }

    #[test]
    fn a_folder_that_returns_is_no_longer_lost() {
        let mut all = list(1, &[(10, "/a"), (20, "/b")]);
        let before = Members { revision: 4, ids_below: 500, ..all.clone() };
        all.members[1].lost_below = Some(700);
        let (a, b) = (valid("/a", 10, &all), valid("/b", 20, &before));
        let settled = reconcile(&[a.clone(), b], false, &mut || 0).unwrap();
        assert_eq!((settled.members.members[1].lost_below, settled.members.ids_below), (None, 1000));
        let still = reconcile(&[a, unusable("/b")], false, &mut || 0).unwrap();
        assert_eq!(still.members.members[1].lost_below, Some(700), "as it was when the folder was lost");
    }
}
